//! The internal routes with which backups and restores keep the guarantees of strict tables.

use std::sync::Arc;

use hyper::{Method, StatusCode};
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_replication::standby;
use kinfold_strict::request::Version;
use serde_json::json;

use super::import::raise_versions;
use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::lookup_errors::no_such_table;
use crate::problem::{ErrorCode, Problem};
use crate::{Api, ApiRequest, ApiResult, json_response, path};

/// Maximum size of a request body, which is one JSON number.
const MAX_BODY_BYTES: u64 = 64;

impl Endpoint {
    /// Applies the rest of a standby's last cut. Responds with false if the table has no cut.
    pub const STANDBY_BARRIER: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Table(Action::Read),
        metric_label: "copies",
        handler: Handler::Function(|api, path_params, _| buffered(barrier(api, path_params[0]))),
        paths: &[("/v1/tables/{table}/standby-barrier", "")],
    };

    /// `GET` returns the highest version that any Raft group has assigned. `PUT` makes all groups
    /// continue above the version in the body.
    pub const VERSION_COUNTER: Self = Endpoint {
        methods: "GET, PUT",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| {
            if auth.is_read() {
                return auth.authorize_table(Action::Read);
            }
            auth.authorize_table(Action::Define)?;
            auth.authorize_table(Action::Write)
        }),
        metric_label: "copies",
        handler: Handler::Function(|api, path_params, request| {
            buffered(version_counter(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/version-counter", "")],
    };
}

/// Returns a strict table, even if it is being restored.
fn strict_table(node: &Node, name: &str) -> Result<Arc<Table>, Problem> {
    let table = path::decode_utf8(name)?.and_then(|name| node.tables().get(&*name).cloned());
    let table = table.ok_or_else(|| no_such_table(node))?;
    if !table.definition.is_strict() {
        return Err(Problem::bad_request("the table is not a strict table"));
    }
    Ok(table)
}

async fn barrier(api: &Api, name: &str) -> ApiResult {
    let _permit = api.background_limiter.try_acquire()?;
    let table = strict_table(&api.node, name)?;
    let has_cut = standby::apply_last_cut(&api.replicator, &api.node, &table).await;
    let has_cut = has_cut.map_err(|error| Problem::new(ErrorCode::NotReady, error))?;
    Ok(json_response(StatusCode::OK, &json!(has_cut)))
}

async fn version_counter(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let _permit = api.background_limiter.try_acquire()?;
    let table = strict_table(&api.node, name)?;
    if request.parts.method == Method::PUT {
        let body = request.body.read(MAX_BODY_BYTES).await?;
        let version: Version = serde_json::from_slice(&body).map_err(Problem::bad_request)?;
        raise_versions(&api.node, &table, version).await?;
        return Ok(json_response(StatusCode::OK, &json!(version)));
    }
    let versions =
        standby::group_versions(&api.node, table.id, &api.node.strict().groups()).await?;
    Ok(json_response(StatusCode::OK, &json!(versions.iter().max())))
}
