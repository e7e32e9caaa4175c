//! `GET /v1/reconcilers/{name}/logs`: a module's recent failures and messages from all nodes.
//!
//! Guarantees: a message can quote stored values, so a caller sees only the messages about items
//! that it may read, and needs `define` for those of a data type. Messages about dropped tables are
//! not shown, because the name may be reused.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::{Catalog, Digest};
use kinfold_node::{ModuleStatus, Node, uses_other_name};
use kinfold_protocol::module_logs::LogEntry;
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::{Caller, RequiredPermission, StateAccess};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::json_fields::{DigestText, Timestamp};
use crate::lookup_errors::or_not_ready;
use crate::problem::Problem;
use crate::query::Query;
use crate::{ApiRequest, ApiResult, path};

/// How long a peer has to respond by default, the same as for item requests.
const DEFAULT_PEER_TIMEOUT_MS: u64 = 5_000;

impl Endpoint {
    /// Returns a module's recent log entries.
    pub const MODULE_LOGS: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Custom(|auth| auth.authorize_module_logs()),
        metric_label: "reconciler",
        handler: Handler::Function(|api, path_params, request| {
            buffered(get_logs(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/reconcilers/{name}/logs",
            r#"{
  "get": {
    "tags": ["reconcilers"], "operationId": "getReconcilerLogs",
    "summary": "Show a module's recent failures and messages from all nodes",
    "parameters": ["timeout_ms"],
    "responses": {
      "200": {
        "description": "The entries about items that the caller may read.",
        "content": {"application/json": "ModuleLogs"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_reconciler`", "503": "`not_ready`"
    }
  }
}"#,
        )],
    };
}

/// A module's recent failures and messages.
#[derive(Serialize, JsonSchema)]
pub struct ModuleLogs {
    /// The newest 100 entries of each kind, oldest first.
    entries: Vec<ModuleLogEntry>,
    /// Nodes that did not respond, so their entries are missing.
    unreachable_nodes: Vec<Arc<str>>,
    /// Always empty.
    outdated_nodes: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
struct ModuleLogEntry {
    at: Timestamp,
    node: Arc<str>,
    digest: DigestText,
    #[schemars(extend("enum" = ["failure", "rejection", "output"]))]
    kind: &'static str,
    table: Arc<str>,
    /// The path of the item.
    item: String,
    /// May contain stored values and control characters. For a data type, it needs `define`.
    text: String,
}

async fn get_logs(node: &Node, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout = Duration::from_millis(query.timeout_ms(DEFAULT_PEER_TIMEOUT_MS)?);
    let name = path::decode_string(name)?.ok_or_else(Problem::no_such_reconciler)?;
    let (catalog, tables, caller) = (node.catalog(), node.tables(), request.caller);
    let definition = catalog
        .reconciler(&name)
        .ok_or_else(|| or_not_ready(node, Problem::no_such_reconciler()))?;
    let digests: Vec<Digest> = definition.modules.iter().map(|module| module.digest).collect();
    let is_visible = |entry: &LogEntry| {
        tables.get(&entry.table).is_some_and(|table| table.id == entry.key.table())
            && may_read(caller, &entry.table, &entry.key)
            && !uses_other_name(&catalog, &entry.table, &name, entry.digest)
    };
    let log = node.diagnostics.module_logs(&digests, timeout, is_visible).await;
    let entries = log.entries.into_iter().map(|(author, entry)| {
        let access = state_access(node, caller, &entry.table, &entry.key);
        ModuleLogEntry {
            at: Timestamp(entry.at_us),
            node: author,
            digest: DigestText(entry.digest),
            kind: entry.kind.as_str(),
            item: super::item_path(&catalog, &entry.table, &entry.key),
            table: entry.table,
            text: access.module_message(&entry.text).into_owned(),
        }
    });
    let document = ModuleLogs {
        entries: entries.collect(),
        unreachable_nodes: log.missing_nodes.unreachable,
        outdated_nodes: Vec::new(),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}

pub(super) fn may_read(caller: &Caller<'_>, table: &str, key: &ItemKey) -> bool {
    caller.is_allowed(Action::Read, Scope::Items(table, &key.partition_key()))
}

/// Returns whether the caller may see how an item is stored. If its table was dropped, it may have
/// had a data type.
pub(super) fn state_access(
    node: &Node,
    caller: &Caller<'_>,
    table: &str,
    key: &ItemKey,
) -> StateAccess {
    match node.tables().get(table).filter(|current| current.id == key.table()) {
        Some(table) => caller.state_access(table),
        None if caller.is_allowed(Action::Define, Scope::Table(table)) => StateAccess::Allowed,
        None => StateAccess::Denied,
    }
}

/// Returns the status of a module's versions on this node, without the messages about items that the
/// caller may not read.
pub(super) fn redacted_status(
    node: &Node,
    catalog: &Catalog,
    caller: &Caller<'_>,
    name: &str,
) -> BTreeMap<Digest, ModuleStatus> {
    let mut status = node.modules.status(catalog, name);
    for ModuleStatus { health, .. } in status.values_mut() {
        for failure in health.last_failure.iter_mut().chain(&mut health.regressed_items) {
            failure.error = if may_read(caller, &failure.table, &failure.key) {
                let access = state_access(node, caller, &failure.table, &failure.key);
                access.module_message(&failure.error).into_owned()
            } else {
                "the message is shown only to an access key with read permission".to_owned()
            };
        }
    }
    status
}
