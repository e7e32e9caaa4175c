//! `GET /v1/tables/{table}/capabilities`: what a client must know to use a table.
//!
//! Guarantees: any permission on the table, or on some of its items, shows its capabilities. The
//! other settings, such as module options, schemas and tags, need `observe`.

use std::future::ready;
use std::sync::Arc;

use hyper::StatusCode;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::{Value, json};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::no_such_table;
use crate::query::Query;
use crate::{ApiRequest, ApiResult, path, write_checks};

impl Endpoint {
    /// Returns a table's capabilities.
    pub const CAPABILITIES: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_any_action()),
        metric_label: "table",
        handler: Handler::Function(|api, path_params, request| {
            buffered(ready(handle(&api.node, path_params[0], request)))
        }),
        paths: &[(
            "/v1/tables/{table}/capabilities",
            r#"{
  "get": {
    "tags": ["tables"], "operationId": "getCapabilities",
    "summary": "Show what a client must know to use a table",
    "description": "Needs any permission on the table, or on some of its items.",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Capabilities"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// What a client must know to use a table.
#[derive(Serialize, JsonSchema)]
pub struct Capabilities {
    name: Arc<str>,
    #[schemars(extend("enum" = ["eventual", "strict"]))]
    consistency: &'static str,
    sort_keys: bool,
    /// The requests that change its items. Empty if it is read-only, moved, being restored or a
    /// DynamoDB table.
    writes: Vec<WriteKind>,
    max_value_bytes: u64,
    /// The name of its reconciler or data type.
    reconciler: Option<Arc<str>>,
    /// The name of its validator.
    validator: Option<Arc<str>>,
    /// Whether its items are JSON documents.
    document: bool,
    /// Whether it keeps a history.
    history: bool,
    /// Its secondary indexes, as in the table's definition.
    #[schemars(extend("type" = "object"))]
    indexes: Value,
}

/// A kind of request that changes an item.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
enum WriteKind {
    Put,
    Operation,
    Delete,
}

/// Returns the kinds of writes that pass the table's [`write_checks`].
fn accepted_writes(table: &Table) -> Vec<WriteKind> {
    if write_checks::ensure_not_restoring(table).and(write_checks::ensure_writable(table)).is_err()
    {
        return Vec::new();
    }
    let put = write_checks::ensure_accepts_values(table).map(|()| WriteKind::Put);
    let operation = write_checks::ensure_accepts_operations(table).map(|()| WriteKind::Operation);
    [put, operation, Ok(WriteKind::Delete)].into_iter().flatten().collect()
}

fn handle(node: &Node, table: &str, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let table = path::decode_utf8(table)?.and_then(|name| node.tables().get(&*name).cloned());
    let table = table.ok_or_else(|| no_such_table(node))?;
    let definition = &table.definition;
    let capabilities = Capabilities {
        name: table.name.clone(),
        consistency: if definition.is_strict() { "strict" } else { "eventual" },
        sort_keys: definition.sort_keys,
        writes: accepted_writes(&table),
        max_value_bytes: definition.max_value_bytes,
        reconciler: definition.reconciler.clone(),
        validator: definition.validator.clone(),
        document: table.has_documents(),
        history: definition.history.is_some(),
        indexes: definition.to_json().remove("indexes").unwrap_or_else(|| json!({})),
    };
    Ok(crate::json_response(StatusCode::OK, &capabilities))
}
