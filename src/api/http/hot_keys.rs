//! `GET /v1/tables/{table}/hot-keys`: a table's busiest partition keys, counted on all nodes.
//!
//! Guarantees: a caller sees only the partition keys that it may read.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::StatusCode;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::Table;
use kinfold_node::{HotKey, Node};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::explain::NodeNames;
use crate::query::{DEFAULT_TIMEOUT_MS, Query};
use crate::{ApiRequest, ApiResult, items};

/// Maximum number of keys in a response, so that the list fits on a screen.
const MAX_LISTED_KEYS: usize = 20;

impl Endpoint {
    /// Returns a table's hot keys. Takes no concurrency permit, so that it works during overload.
    pub const HOT_KEYS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_partial_read()),
        metric_label: "table",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/tables/{table}/hot-keys",
            r#"{
  "get": {
    "tags": ["tables"], "operationId": "getHotKeys",
    "summary": "Show a table's busiest partition keys across all nodes",
    "description": [
      "Lists the partition keys that got at least 1% of the table's client requests in the last",
      "15 to 30 seconds. The rates are lower bounds, and include throttled requests."
    ],
    "parameters": ["timeout_ms"],
    "responses": {
      "200": {
        "description": "The hot keys that the caller may read.",
        "content": {"application/json": "HotKeys"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// A table's busiest partition keys.
#[derive(Serialize, JsonSchema)]
pub struct HotKeys {
    /// At most 20 keys, busiest first.
    keys: Vec<HotKeyJson>,
    /// Nodes that did not respond, so their requests are not counted.
    unreachable_nodes: Vec<Arc<str>>,
    /// Always empty.
    outdated_nodes: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(rename = "HotKey")]
struct HotKeyJson {
    /// May contain control characters.
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key: Option<String>,
    /// Replaces `partition_key` if the key is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key_base64: Option<String>,
    /// Only for DynamoDB tables: the partition key attribute in DynamoDB JSON.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("type" = "object"))]
    dynamodb_key: Option<Value>,
    reads_per_second: f64,
    writes_per_second: f64,
    partition: u32,
    /// The nodes that store the key, in preference order.
    primaries: Vec<Arc<str>>,
    /// Only for strict tables: the partition's Raft leader, or null if it is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("nullable" = true))]
    leader: Option<Option<String>>,
}

async fn handle(node: &Node, table: &str, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout = Duration::from_millis(query.timeout_ms(DEFAULT_TIMEOUT_MS)?);
    let table = items::resolve_table(node, table)?;
    let hot_keys = node.diagnostics.hot_keys(table.id, timeout).await;
    let may_read = |key: &&HotKey| {
        request.caller.is_allowed(Action::Read, Scope::Items(&table.name, &key.partition_key))
    };
    let visible_keys = hot_keys.keys.iter().filter(may_read).take(MAX_LISTED_KEYS);
    let names = NodeNames::from_cluster(node);
    let document = HotKeys {
        keys: visible_keys.map(|key| key_to_json(node, &table, &names, key)).collect(),
        unreachable_nodes: hot_keys.missing_nodes.unreachable,
        outdated_nodes: Vec::new(),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}

fn key_to_json(node: &Node, table: &Table, names: &NodeNames, key: &HotKey) -> HotKeyJson {
    let is_strict = table.definition.is_strict();
    let replica_count = if is_strict {
        node.cluster.strict_replica_counts().0 as usize
    } else {
        table.definition.n as usize
    };
    let placement = node.cluster.ring_view(&table.name, &key.partition_key);
    let replicas = placement.into_iter().flat_map(|placement| placement.preference_list);
    let (text, base64) =
        (str::from_utf8(&key.partition_key).ok(), STANDARD.encode(&key.partition_key));
    let dynamodb_key = table.definition.schema.as_ref().map(|schema| {
        // String and number keys are stored as their text.
        let attribute = &schema.shape.keys.partition;
        let value = text.filter(|_| attribute.type_name != "B").unwrap_or(&base64);
        json!({&attribute.name: {&attribute.type_name: value}})
    });
    HotKeyJson {
        partition_key: text.map(str::to_owned),
        partition_key_base64: text.is_none().then_some(base64),
        dynamodb_key,
        reads_per_second: key.reads_per_second,
        writes_per_second: key.writes_per_second,
        partition: node.cluster.partition(&table.name, &key.partition_key).0,
        primaries: replicas.take(replica_count).map(|replica| replica.node).collect(),
        leader: is_strict.then(|| key.leader.map(|leader| names.name_of(leader))),
    }
}
