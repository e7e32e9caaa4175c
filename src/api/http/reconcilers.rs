//! `/v1/reconcilers`: uploads, lists, downloads, rolls back and deletes modules.
//!
//! Guarantees: a change that returns 200, 201 or 204 is durable on a majority of the layout's
//! nodes. Module statistics and quarantine status are local to the responding node, and law violations
//! come from all nodes.

mod endpoints;
mod logs;
pub(crate) mod module_json;
mod responses;
pub(crate) mod violations;

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::{Method, Response, StatusCode};
use kinfold_causality::id::ItemKey;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::{Catalog, CatalogChange, Digest, MAX_RECONCILERS, table_spec};
use kinfold_jobs::Cluster;
use kinfold_jobs::maintenance::module_migration::migration_statuses;
use kinfold_node::dry_run::Coverage;
use kinfold_node::{Node, UploadOptions};
use kinfold_reconcile::wasm::MAX_MODULE_BYTES;
use serde_json::Value;

pub(crate) use self::logs::ModuleLogs;
use self::module_json::Laws;
use self::responses::{Reconciler, VersionChange};
pub(crate) use self::responses::{Reconcilers, Rollback, Upload};
use self::violations::Violations;
use crate::json_fields::DigestText;
use crate::lookup_errors::require_catalog;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use crate::response_body::no_content;
use crate::{ApiRequest, ApiResult, accept, dry_run, headers, json_body, path, tables};

/// Maximum size of a JSON request body.
const MAX_JSON_BYTES: u64 = 4 << 10;

const WASM_MEDIA_TYPE: &str = "application/wasm";
const JSON: &str = "application/json";

/// Returns the HTTP path of the item `key`.
fn item_path(catalog: &Catalog, table: &str, key: &ItemKey) -> String {
    let (_, partition_key, sort_key) = key.parts();
    let sort_key = sort_key.filter(|_| catalog.table(table).is_some_and(|table| table.sort_keys));
    path::item_path(table, &partition_key, sort_key.as_deref())
}

/// Handles `GET /v1/reconcilers`.
async fn list(node: &Arc<Node>, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    require_catalog(node)?;
    let catalog = node.catalog();
    let migrations = migration_statuses(&Cluster::new(node)).await;
    let violations = Violations::collect(node, Vec::new()).await;
    let reconcilers = catalog.reconcilers().map(|(name, definition)| {
        let reconciler = Reconciler::new(node, &catalog, request.caller, name, definition);
        reconciler.with_reports(node, request.caller, &migrations, &violations)
    });
    Ok(crate::json_response(StatusCode::OK, &Reconcilers { reconcilers: reconcilers.collect() }))
}

/// Handles `GET`, `PUT` and `DELETE /v1/reconcilers/{name}`.
async fn handle(node: &Arc<Node>, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let name = path::decode_string(name)?;
    match request.parts.method {
        Method::PUT => put(node, name, request).await,
        Method::DELETE => delete(node, name, request).await,
        _ => get(node, name, request).await,
    }
}

async fn get(node: &Arc<Node>, name: Option<String>, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["digest", "siblings"])?;
    let has_siblings = query.flag("siblings")?;
    require_catalog(node)?;
    let catalog = node.catalog();
    let name = name.ok_or_else(Problem::no_such_reconciler)?;
    let definition = catalog.reconciler(&name).ok_or_else(Problem::no_such_reconciler)?;
    let digest = match query.get("digest") {
        None => definition.current,
        Some(text) => {
            let digest: Result<Digest, _> = text.parse();
            let digest =
                digest.map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?;
            let found_digest = definition.module(digest).map(|module| module.digest);
            found_digest.ok_or_else(Problem::no_such_reconciler)?
        }
    };
    let mut response = match accept::best_match(&request.parts.headers, &[JSON, WASM_MEDIA_TYPE]) {
        Some(JSON) => {
            let reconciler = Reconciler::new(node, &catalog, request.caller, &name, definition);
            let migrations = migration_statuses(&Cluster::new(node)).await;
            let digests = definition.modules.iter().map(|module| module.digest);
            let with_siblings = digests.filter(|_| has_siblings).collect();
            let violations = Violations::collect(node, with_siblings).await;
            let document = reconciler.with_reports(node, request.caller, &migrations, &violations);
            crate::json_response(StatusCode::OK, &document)
        }
        Some(_) => {
            let bytes = node.modules.bytes(digest).ok_or_else(|| {
                Problem::new(
                    ErrorCode::NotReady,
                    "this node is still fetching the module; retry, or use another node",
                )
            })?;
            let mut response = Response::new(Full::new(bytes));
            let response_headers = response.headers_mut();
            response_headers.insert(CONTENT_TYPE, HeaderValue::from_static(WASM_MEDIA_TYPE));
            headers::set_etag(response_headers, headers::sanitized_value(&format!("\"{digest}\"")));
            response
        }
        None => {
            return Err(Problem::new(
                ErrorCode::NotAcceptable,
                "a reconciler is shown as application/json or application/wasm",
            ));
        }
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Returns true if the upload has `accept=unlawful`, which admits a module that fails the law
/// check.
fn allows_law_violations(query: &Query) -> Result<bool, Problem> {
    match query.get("accept") {
        None => Ok(false),
        Some("unlawful") => Ok(true),
        Some(other) => Err(Problem::bad_request(format_args!(
            "accept is {:?}; the only valid value is unlawful",
            path::truncate(other)
        ))),
    }
}

/// Reads a body that may be a module.
pub(super) async fn read_module(request: &mut ApiRequest<'_>) -> Result<Bytes, Problem> {
    request.body.read(MAX_MODULE_BYTES).await.map_err(|problem| {
        if problem.code() != ErrorCode::TooLarge {
            return problem;
        }
        let detail = format_args!(
            "a module may have at most {MAX_MODULE_BYTES} bytes; strip its debug information, or import \
             fewer libraries"
        );
        problem.with_detail(detail)
    })
}

/// Rejects a module file that was sent as text.
pub(super) fn require_binary(body: &[u8]) -> Result<(), Problem> {
    // `curl -d @FILE` drops zero bytes and line breaks, or the rest of a line after a zero byte.
    let problem = match body {
        [] => "the body is empty",
        _ if !body.contains(&0) => "the body is neither a WebAssembly component nor a core module",
        _ => return Ok(()),
    };
    let detail = format!("{problem}; send the module's bytes, in curl with --data-binary @FILE");
    Err(Problem::new(ErrorCode::InvalidModule, detail))
}

async fn put(node: &Node, name: Option<String>, request: &mut ApiRequest<'_>) -> ApiResult {
    let allowed_params = ["accept", "confirm", "current", "timeout_ms"];
    let query = Query::parse(request.parts.uri.query(), &allowed_params)?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let accept_unlawful = allows_law_violations(&query)?;
    let invalid_module_error =
        |detail: &dyn std::fmt::Display| Problem::new(ErrorCode::InvalidModule, detail);
    let name = name.filter(|name| table_spec::is_valid_name(name)).ok_or_else(|| {
        invalid_module_error(&format_args!("a reconciler's name has {}", table_spec::NAME_RULE))
    })?;
    if name == table_spec::NO_RECONCILER {
        return Err(invalid_module_error(&format_args!(
            "{name:?} is reserved for tables that have no reconciler"
        )));
    }
    let catalog = node.catalog();
    if catalog.reconciler(&name).is_none() && catalog.reconcilers().count() >= MAX_RECONCILERS {
        return Err(invalid_module_error(&format_args!(
            "there are {MAX_RECONCILERS} reconcilers already"
        )));
    }
    headers::require_content_type(&request.parts.headers, &[WASM_MEDIA_TYPE])?;
    let bytes = read_module(request).await?;
    require_binary(&bytes)?;
    let may_quote_items = catalog.tables().all(|(table, definition)| {
        definition.reconciler.as_deref() != Some(name.as_str())
            || request.caller.is_allowed(Action::Read, Scope::Table(table))
    });
    let options = UploadOptions {
        accept_unlawful,
        may_quote_items,
        is_confirmed: query.get("confirm") == Some(name.as_str()),
        keep_current_version: query.get("current").is_some() && !query.flag("current")?,
    };
    let upload = node
        .admin
        .add_reconciler(&name, bytes, options, timeout_ms)
        .await
        .map_err(|error| dry_run::rejection_with_reports(node, request.caller, error))?;
    if upload.was_changed {
        let digest = upload.module.digest;
        tracing::info!(
            by = request.describe_client(),
            "a client uploaded {digest} as reconciler {name}"
        );
    }
    let status = if upload.was_changed { StatusCode::CREATED } else { StatusCode::OK };
    let module = &upload.module;
    let document = Upload {
        name,
        digest: DigestText(module.digest),
        size_bytes: module.size_bytes,
        kind: module.kind.into(),
        laws: Laws::new(module, upload.notes),
        coverage: dry_run::coverage_to_json(request.caller, &upload.coverage),
        stubbed_imports: Vec::from_iter(upload.linked.stubbed_imports),
        warnings: Vec::from_iter(upload.coverage.warning()),
    };
    Ok(crate::json_response(status, &document))
}

/// Handles `POST /v1/reconcilers/{name}/rollback`. The body names a `digest`, or is empty or `{}`
/// for the previous version.
async fn roll_back(node: &Node, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = path::decode_string(name)?
        .filter(|name| node.catalog().reconciler(name).is_some())
        .ok_or_else(Problem::no_such_reconciler)?;
    headers::require_content_type(&request.parts.headers, &[JSON])?;
    let body = request.body.read(MAX_JSON_BYTES).await?;
    let mut body = json_body::parse_object(if body.is_empty() { b"{}" } else { &body })?;
    let digest: Option<Digest> = match body.remove("digest") {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) => Some(
            text.parse().map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?,
        ),
        Some(_) => {
            return Err(Problem::bad_request(
                "the body is {\"digest\": \"sha256:…\"}, or {} for the previous version",
            ));
        }
    };
    if let Some(key) = body.keys().next() {
        return Err(Problem::bad_request(format_args!(
            "the key {key:?} is unknown; the body is {{\"digest\": \"sha256:…\"}}"
        )));
    }
    let change = CatalogChange::RollBack { name: name.as_str().into(), digest };
    let mut coverage = Coverage::default();
    if query.get("confirm") != Some(name.as_str()) {
        let dry_run_result = node.preflight.check(&change, &name).await;
        coverage = dry_run_result
            .map_err(|error| dry_run::rejection_with_reports(node, request.caller, error))?;
    }
    let change_outcome = tables::publish(node, request, change, timeout_ms).await?;
    let catalog = node.catalog();
    let definition = catalog.reconciler(&name).ok_or_else(Problem::no_such_reconciler)?;
    let reconciler = Reconciler::new(node, &catalog, request.caller, &name, definition);
    // A rollback runs no law check, because it must work in an emergency.
    let known = Violations::collect(node, Vec::new()).await.warnings(node, Some(&name));
    let document = Rollback {
        reconciler,
        rolled_back: VersionChange {
            from: change_outcome.previous_digest.map(DigestText),
            to: change_outcome.current_digest.map(DigestText),
            changed: change_outcome.was_changed,
        },
        coverage: dry_run::coverage_to_json(request.caller, &coverage),
        warnings: coverage.warning().into_iter().chain(known).collect(),
    };
    Ok(crate::json_response(StatusCode::OK, &document))
}

async fn delete(node: &Node, name: Option<String>, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name
        .filter(|name| node.catalog().reconciler(name).is_some())
        .ok_or_else(Problem::no_such_reconciler)?;
    if query.get("confirm") != Some(name.as_str()) {
        return Err(Problem::bad_request(format_args!(
            "deleting a reconciler deletes all of its versions; add ?confirm={name} if that is \
             what you want"
        )));
    }
    let change = CatalogChange::DeleteReconciler { name: name.as_str().into() };
    tables::publish(node, request, change, timeout_ms).await?;
    Ok(no_content())
}
