//! `POST /v1/history-holds`: makes strict tables record their history during a backup.
//!
//! The route is internal to `kinfold backup`, and needs only the permissions of a backup.

use std::sync::Arc;

use kinfold_cluster::catalog::{CatalogChange, HoldAction, MAX_TABLES};
use kinfold_node::Node;
use serde::{Deserialize, Serialize};

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::problem::Problem;
use crate::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use crate::response_body::no_content;
use crate::{ApiRequest, ApiResult, json_body};

/// Maximum request body size, enough for the names of all tables.
const MAX_BODY_BYTES: u64 = 512 << 10;

/// The body of a request.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HoldRequest {
    /// The names of the tables. Those that are not strict tables are ignored.
    pub tables: Vec<Arc<str>>,
    /// What to do to their holds.
    pub action: HoldAction,
}

impl Endpoint {
    /// Starts, renews or releases history holds.
    pub const HISTORY_HOLDS: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Authenticated,
        metric_label: "copies",
        handler: Handler::Function(|api, _, request| buffered(handle(&api.node, request))),
        paths: &[("/v1/history-holds", "")],
    };
}

async fn handle(node: &Node, request: &mut ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let body = json_body::read_object(request, MAX_BODY_BYTES).await?;
    let HoldRequest { tables, action } =
        serde_json::from_value(body.into()).map_err(Problem::bad_request)?;
    if !(1..=MAX_TABLES).contains(&tables.len()) {
        return Err(Problem::bad_request(format_args!("name 1 to {MAX_TABLES} tables")));
    }
    for table in &tables {
        request.caller.authorize_copy(table)?;
    }
    let change = CatalogChange::HoldHistories { tables, action };
    node.admin.publish_catalog_change(change, DEFAULT_CHANGE_TIMEOUT_MS).await?;
    Ok(no_content())
}
