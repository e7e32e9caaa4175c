//! Handles the requests under `/v1/replications`.

use hyper::{Method, Response, StatusCode};
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::{ChangeOutcome, table_spec};
use kinfold_node::{AdminError, Node};
use kinfold_replication::definition::{Definitions, Replication};
use kinfold_replication::setup::{self, Requester};
use kinfold_replication::{Error, ReplicationStatus, resync, settings, standby};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{invalid, request};
use crate::access::audit;
use crate::problem::{ErrorCode, Problem};
use crate::query::Query;
use crate::siblings::rfc3339;
use crate::{Api, ApiRequest, ApiResult, json_body, json_response, path, tables};

/// Maximum size of a request body, which fits the longest table list and `ca`.
const MAX_BODY_BYTES: u64 = 512 << 10;

/// The replications into this cluster.
#[derive(Serialize, JsonSchema)]
pub struct Replications {
    replications: Vec<ReplicationStatus>,
}

/// Pauses or resumes a replication.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicationChange {
    paused: bool,
}

/// The settings that differ from the source's.
#[derive(Serialize, JsonSchema)]
pub struct SettingDifferences {
    /// The names of the settings, by table.
    differences: settings::Differences,
}

/// Handles `GET /v1/replications`.
pub async fn list(api: &Api, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let definitions = api.replicator.definitions(&api.node).await?;
    let replications = definitions
        .iter()
        .map(|(name, replication)| api.replicator.status(&api.node, name, replication))
        .collect();
    Ok(json_response(StatusCode::OK, &Replications { replications }))
}

/// Handles `GET`, `PUT`, `PATCH` and `DELETE /v1/replications/{name}`.
pub async fn handle(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let name = &path::decode_string(name)?.unwrap_or_default();
    let definitions = api.replicator.definitions(&api.node).await?;
    if request.parts.method == Method::PUT {
        return put(api, name, definitions.get(name), request).await;
    }
    let replication = find(&definitions, name)?;
    match request.parts.method {
        Method::PATCH => patch(api, name, request).await,
        Method::DELETE => delete(api, name, request).await,
        _ => {
            Ok(json_response(StatusCode::OK, &api.replicator.status(&api.node, name, replication)))
        }
    }
}

fn find<'a>(definitions: &'a Definitions, name: &str) -> Result<&'a Replication, Problem> {
    Ok(definitions.get(name).ok_or(Error::NoSuchReplication)?)
}

/// Reads a replication without the cache, and checks that the caller may change it.
async fn load_authorized(
    api: &Api,
    name: &str,
    request: &ApiRequest<'_>,
) -> Result<Replication, Problem> {
    let replication = api.replicator.load_replication(&api.node, name).await?;
    authorize(request, &replication)?;
    Ok(replication)
}

fn authorize_table(request: &ApiRequest<'_>, table: &str) -> Result<(), Problem> {
    request.caller.authorize(Action::Define, Scope::Table(table))?;
    request.caller.authorize(Action::Write, Scope::Table(table))
}

/// Requires `define` and `write` on all tables of a replication. The route requires `operate`.
fn authorize(request: &ApiRequest<'_>, replication: &Replication) -> Result<(), Problem> {
    replication.tables.iter().try_for_each(|entry| authorize_table(request, &entry.name))
}

/// Records a change in the audit log, and waits until the other nodes have applied it.
async fn finish_change(api: &Api, request: &ApiRequest<'_>, name: &str, change: &str) {
    audit::record_change(request, api.node.name(), &format!("replication {name}: {change}"));
    api.replicator.wait_for_propagation(&api.node).await;
}

impl Requester for ApiRequest<'_> {
    fn may_define(&self, table: &str) -> bool {
        self.caller.authorize(Action::Define, Scope::Table(table)).is_ok()
    }

    fn log_change(&self, node: &Node, change: &str, result: &Result<ChangeOutcome, AdminError>) {
        tables::log_change(node, self, change, result);
    }
}

async fn put(
    api: &Api,
    name: &str,
    old: Option<&Replication>,
    request: &mut ApiRequest<'_>,
) -> ApiResult {
    if !table_spec::is_valid_name(name) {
        return Err(invalid(format_args!("a replication's name has {}", table_spec::NAME_RULE)));
    }
    let body = request::parse(json_body::read_object(request, MAX_BODY_BYTES).await?)?;
    body.tables.iter().try_for_each(|table| authorize_table(request, table))?;
    old.map_or(Ok(()), |old| authorize(request, old))?;
    let change = format!("{} from {}", body.tables.join(", "), body.source.urls.join(", "));
    let result = setup::put(&api.replicator, &api.node, request, name, body).await;
    if let Err(Error::MayNotDefine(table)) = &result {
        // Respond with the standard error, which has the missing permission as a field.
        request.caller.authorize(Action::Define, Scope::Table(table))?;
    }
    let (definitions, was_created) = result?;
    finish_change(api, request, name, &change).await;
    let status = if was_created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(json_response(status, &api.replicator.status(&api.node, name, find(&definitions, name)?)))
}

async fn patch(api: &Api, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let body = json_body::read_object(request, MAX_BODY_BYTES).await?;
    let ReplicationChange { paused } = serde_json::from_value(body.into()).map_err(|_| {
        invalid("expected only the boolean field `paused`; use PUT to change other fields")
    })?;
    let update = api.replicator.update(&api.node, |definitions| {
        authorize(request, find(definitions, name)?)?;
        definitions.entry(name.to_owned()).and_modify(|replication| replication.paused = paused);
        Ok::<(), Problem>(())
    });
    let definitions = update.await?;
    finish_change(api, request, name, if paused { "paused" } else { "resumed" }).await;
    Ok(json_response(
        StatusCode::OK,
        &api.replicator.status(&api.node, name, find(&definitions, name)?),
    ))
}

async fn delete(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let update = api.replicator.update(&api.node, |definitions| {
        let replication = find(definitions, name)?;
        authorize(request, replication)?;
        if let Some(entry) = replication.standby_tables(&api.node).first() {
            let detail = format!(
                "the table {} is a standby; run `kinfold replication promote {name}` or delete \
                 the standby tables first",
                entry.name
            );
            return Err(Problem::new(ErrorCode::ReplicationConflict, detail));
        }
        definitions.remove(name);
        Ok(())
    });
    update.await?;
    finish_change(api, request, name, "removed").await;
    let mut response = Response::new(crate::Body::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}

/// Handles `POST /v1/replications/{name}/promote`.
pub async fn promote(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let force = Query::parse(request.parts.uri.query(), &["force"])?.flag("force")?;
    let name = &path::decode_string(name)?.unwrap_or_default();
    let replication = load_authorized(api, name, request).await?;
    let promoted = standby::promote(&api.replicator, &api.node, name, &replication, force).await?;
    let document = json!({
        "name": name,
        "tables": promoted.tables,
        "forced": promoted.is_forced,
        "cut": rfc3339(promoted.cut_us),
        "lossless": promoted.is_lossless,
        "warnings": promoted.warnings,
    });
    finish_change(api, request, name, if force { "promoted by force" } else { "promoted" }).await;
    Ok(json_response(StatusCode::OK, &document))
}

/// Handles `POST /v1/replications/{name}/resync`.
pub async fn resync(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["confirm", "tables"])?;
    let name = &path::decode_string(name)?.unwrap_or_default();
    let tables = query.get("tables").into_iter().flat_map(|tables| tables.split(','));
    let tables: Vec<String> = tables.map(str::to_owned).collect();
    if query.bytes("tables").is_some() && tables.is_empty()
        || !tables.iter().all(|table| table_spec::is_valid_long_name(table))
    {
        return Err(invalid(format_args!("tables: a name has {}", table_spec::NAME_RULE)));
    }
    load_authorized(api, name, request).await?;
    let (node, replicator) = (&api.node, &api.replicator);
    let is_confirmed = query.get("confirm") == Some(name);
    let definitions =
        resync::resync(replicator, node, request, name, &tables, is_confirmed).await?;
    finish_change(api, request, name, "resynchronized").await;
    Ok(json_response(StatusCode::OK, &replicator.status(node, name, find(&definitions, name)?)))
}

/// Handles `GET` and `POST /v1/replications/{name}/settings`.
pub async fn settings(api: &Api, name: &str, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    let name = &path::decode_string(name)?.unwrap_or_default();
    let differences = if request.parts.method == Method::POST {
        load_authorized(api, name, request).await?;
        settings::sync(&api.replicator, &api.node, request, name).await?
    } else {
        settings::compare(&api.replicator, &api.node, name).await?
    };
    Ok(json_response(StatusCode::OK, &SettingDifferences { differences }))
}
