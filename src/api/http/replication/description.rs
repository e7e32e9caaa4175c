//! `GET /v1/tables/{table}/replication`: describes a source table to a destination cluster.
//! Also checks the headers with which the destination refers to that description.

use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use kinfold_node::Node;
use kinfold_protocol::format::{NEWEST, OLDEST_PEER, release_name};
use kinfold_protocol::replication::wire;
use kinfold_replication::Error;
use kinfold_replication::description::{
    self, IDENTITY_HEADER, READ_ONLY_VERSION_HEADER, SUCCESSOR_HEADER,
};
use kinfold_replication::successor::{Change, UNKNOWN_CLUSTER};
use kinfold_strict::standby::promotion::ReadOnly;

use crate::access::RequiredPermission;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::no_such_table;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::{Api, ApiRequest, ApiResult, path};

impl Endpoint {
    /// Describes a table to a destination cluster, or returns one of its modules (`?module=DIGEST`).
    pub const REPLICATION_SOURCE: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| auth.authorize_copy()),
        metric_label: "replication",
        handler: Handler::Function(|api, path_params, request| {
            buffered(describe(api, path_params[0], request))
        }),
        paths: &[("/v1/tables/{table}/replication", "")],
    };
}

async fn describe(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let node = &api.node;
    let query = Query::parse(request.parts.uri.query(), &["format", "module"])?;
    description::check_format(query.get("format"))?;
    // A node that is not ready must not report the table as missing.
    node.replication.cluster_id()?;
    let name = path::decode_string(name)?.unwrap_or_default();
    let table = node.tables().get(name.as_str()).cloned().ok_or_else(|| no_such_table(node))?;
    // `kinfold backup` reads the description too, and states no format.
    if let Some(version) = stated_format(request.parts) {
        require_destination(version, OLDEST_PEER, "replication")?;
        if let Some(setting) = table.definition.new_setting() {
            require_destination(version, NEWEST, &format!("the table's {setting}"))?;
        }
    }
    if let Some(digest) = query.get("module") {
        let mut modules = table.module.iter().chain(&table.validator);
        let module = modules.find(|module| digest.parse() == Ok(module.digest));
        let bytes =
            module.and_then(|module| node.modules.bytes(module.digest)).ok_or_else(|| {
                Problem::new(
                    ErrorCode::NotReady,
                    "the table does not use this module on this node; retry",
                )
            })?;
        return Ok(Response::new(bytes.into()));
    }
    Ok(crate::json_response(StatusCode::OK, &api.replicator.describe(node, &name).await?))
}

/// Returns the newest format of the destination that has sent a request, if it states one.
pub(super) fn stated_format(parts: &Parts) -> Option<u32> {
    parts.headers.get(wire::FORMAT_HEADER)?.to_str().ok()?.parse().ok()
}

/// Rejects a destination whose format is older than the one that `feature` needs.
fn require_destination(format: u32, needed: u32, feature: &str) -> Result<(), Problem> {
    if format >= needed {
        return Ok(());
    }
    Err(Problem::bad_request(format_args!(
        "{feature} needs release {} or later at the destination; upgrade that cluster",
        release_name(needed)
    )))
}

/// Rejects a request whose [`IDENTITY_HEADER`] does not match the table in its path, or whose
/// sender is older than the previous release.
pub fn check_identity(node: &Node, parts: &Parts) -> Result<(), Problem> {
    let Some(header) = parts.headers.get(IDENTITY_HEADER) else { return Ok(()) };
    require_destination(stated_format(parts).unwrap_or(0), OLDEST_PEER, "replication")?;
    let ["v1", "tables", name, ..] = *path::segments(parts.uri.path()) else { return Ok(()) };
    Ok(description::check_identity(node, name, header.to_str().unwrap_or_default())?)
}

/// Returns the change of a promotion that sets `read_only` to `is_set`, or `None` if the request is
/// from an ordinary client.
pub fn promotion_change(parts: &Parts, is_set: bool) -> Result<Option<Change>, Error> {
    let header = |name| parts.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let version = header(READ_ONLY_VERSION_HEADER).map(str::parse).transpose();
    let version = version.or(Err(Error::Malformed(READ_ONLY_VERSION_HEADER)))?;
    let (cluster, is_successor) = match header(SUCCESSOR_HEADER) {
        Some(value) => value
            .split_once(' ')
            .filter(|(cluster, _)| description::is_successor_id(cluster))
            .and_then(|(cluster, is_successor)| Some((cluster, is_successor.parse().ok()?)))
            .ok_or(Error::Malformed(SUCCESSOR_HEADER))?,
        None if version.is_some() || header(IDENTITY_HEADER).is_some() => (UNKNOWN_CLUSTER, is_set),
        None => return Ok(None),
    };
    Ok(Some(Change {
        cluster: cluster.to_owned(),
        setting: ReadOnly { is_set, is_successor, version },
    }))
}
