//! `/v1/reconcilers`: uploads, lists, downloads, rolls back and deletes modules.
//!
//! Guarantees: a change that returns 200, 201 or 204 is durable on a majority of the layout's
//! nodes. Module statistics and quarantine status are local to the responding node, and law violations
//! come from all nodes.

mod endpoints;
mod logs;
pub(crate) mod violations;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::{Method, Response, StatusCode};
use kinfold_causality::id::ItemKey;
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, DeployAction, Digest, LawCheckResult, MAX_RECONCILERS, ModuleInfo,
    ModuleKind, ReconcilerDefinition, table_spec,
};
use kinfold_jobs::Cluster;
use kinfold_jobs::maintenance::module_migration::{MigrationStatus, migration_statuses};
use kinfold_node::dry_run::Coverage;
use kinfold_node::{LastFailure, ModuleStatus, Node, UploadOptions};
use kinfold_reconcile::wasm::MAX_MODULE_BYTES;
use serde_json::{Value, json};

use self::violations::Violations;
use crate::access::Caller;
use crate::lookup_errors::require_catalog;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use crate::response_body::no_content;
use crate::siblings::rfc3339;
use crate::{ApiRequest, ApiResult, accept, dry_run, headers, json_body, path, tables};

/// Maximum size of a JSON request body.
const MAX_JSON_BYTES: u64 = 4 << 10;

const WASM_MEDIA_TYPE: &str = "application/wasm";
const JSON: &str = "application/json";

pub(super) fn kind_label(kind: ModuleKind) -> &'static str {
    match kind {
        ModuleKind::Reconciler => "reconciler",
        ModuleKind::Validator => "validator",
        // Report all three data type kinds as `data-type`, because existing clients know only that
        // label and `reconciler`. The `strict_only` and `editable` JSON fields tell the three
        // apart.
        ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditableType => "data-type",
    }
}

/// Converts a module's law check result to JSON.
pub(super) fn law_check_to_json(module: &ModuleInfo) -> Value {
    let mut laws = match &module.law_check {
        LawCheckResult::NoCounterexample { cases } => json!({
            "verdict": "no counterexample",
            "cases": cases,
            "text": format!("no counterexample in {cases} cases"),
        }),
        LawCheckResult::Unchecked => json!({
            "verdict": "unchecked",
            "text": "the module accepted none of the samples; let it export samples in its format",
        }),
        LawCheckResult::BuiltIn => json!({
            "verdict": "built in",
            "text": "compiled into the server, whose tests check its laws",
        }),
        LawCheckResult::Unlawful { law, counterexample } => json!({
            "verdict": "unlawful",
            "law": law.as_ref(),
            "counterexample": counterexample.as_ref(),
            "text": "accepted despite a law violation; writes merge siblings only if a table sets fold_above",
        }),
    };
    if module.is_law_check_cut_short {
        let text = laws["text"].as_str().unwrap_or_default();
        laws["text"] = format!("{text}; the check was cut short by its fuel or time limit").into();
        laws["cut_short"] = true.into();
    }
    laws
}

fn digest_to_json(digest: Option<Digest>) -> Value {
    digest.map_or(Value::Null, |digest| json!(digest.to_string()))
}

/// Returns a module's statistics and quarantine status on this node as JSON.
fn health_to_json(catalog: &Catalog, status: &ModuleStatus) -> Value {
    let ModuleStatus { stats, health: status, .. } = status;
    let mut document = json!({
        "folds": stats.calls,
        "failures": stats.failures,
        "refusals": stats.rejections,
        "validator_rejections": stats.validator_rejections,
        "fuel": stats.fuel,
        "audits": stats.audits,
        "spared": status.short_circuit_count,
        "failing_items": status.failing_item_count,
        "regressed_items": status.regressed_items.len(),
        "quarantined_since": status.quarantined_since_us.map(rfc3339),
    });
    if let Some(failure) = &status.last_failure {
        document["last_failure"] = describe_failure(catalog, failure);
    }
    let latest_regression = status.regressed_items.iter().max_by_key(|failure| failure.at_us);
    if let Some(failure) = latest_regression {
        document["last_regression"] = describe_failure(catalog, failure);
    }
    document
}

/// Returns the HTTP path of the item `key`.
fn item_path(catalog: &Catalog, table: &str, key: &ItemKey) -> String {
    let (_, partition_key, sort_key) = key.parts();
    let sort_key = sort_key.filter(|_| catalog.table(table).is_some_and(|table| table.sort_keys));
    path::item_path(table, &partition_key, sort_key.as_deref())
}

/// Converts a module failure to JSON, including the affected item's path.
fn describe_failure(catalog: &Catalog, failure: &LastFailure) -> Value {
    let item = item_path(catalog, &failure.table, &failure.key);
    json!({
        "error": failure.error,
        "at": rfc3339(failure.at_us),
        "table": failure.table.as_ref(),
        "item": item,
    })
}

fn describe_module(module: &ModuleInfo, health: &Value) -> Value {
    json!({
        "digest": module.digest.to_string(),
        "size_bytes": module.size_bytes,
        "kind": kind_label(module.kind),
        "strict_only": module.kind == ModuleKind::StrictType,
        "editable": module.kind == ModuleKind::EditableType,
        "validates": module.interfaces.validate,
        "migrates": module.interfaces.migration,
        "takes_options": module.interfaces.options,
        "document": module.interfaces.document,
        "eager": module.merges_eagerly(),
        "summary": module.summary.as_ref(),
        "version": module.version.as_ref(),
        "built_in": module.built_in,
        "laws": law_check_to_json(module),
        "folds": health["folds"],
        "failures": health["failures"],
        "health": health,
    })
}

/// Converts a reconciler to JSON: its current and earlier modules, its history and the tables that
/// use it.
fn describe_reconciler(
    node: &Node,
    catalog: &Catalog,
    caller: &Caller<'_>,
    name: &str,
    definition: &ReconcilerDefinition,
) -> Value {
    let status = logs::redacted_status(node, catalog, caller, name);
    let describe_version = |module: &ModuleInfo| {
        describe_module(module, &health_to_json(catalog, &status[&module.digest]))
    };
    let mut document = match definition.module(definition.current) {
        Some(module) => describe_version(module),
        None => json!({ "digest": definition.current.to_string() }),
    };
    let tables: Vec<&str> = catalog.tables_using(name).map(AsRef::as_ref).collect();
    let tables_pinning = |digest: Digest| -> Vec<&str> {
        let pins_digest = |table: &&str| {
            let table = catalog.table(table);
            table.is_some_and(|table| table.reconciler_digest == Some(digest))
        };
        tables.iter().copied().filter(pins_digest).collect()
    };
    let versions: Vec<Value> = definition
        .modules
        .iter()
        .map(|module| {
            let mut version = describe_version(module);
            let upload_entry = catalog.history(name).find(|entry| {
                entry.digest == module.digest && entry.action == DeployAction::Uploaded
            });
            version["current"] = json!(module.digest == definition.current);
            version["uploaded_at"] = json!(upload_entry.map(|entry| rfc3339(entry.at_us)));
            version["uploaded_on"] = json!(upload_entry.map(|entry| entry.node_name.as_ref()));
            version["pinned_by"] = json!(tables_pinning(module.digest));
            version
        })
        .collect();
    let history: Vec<Value> = catalog
        .history(name)
        .map(|entry| {
            json!({
                "at": rfc3339(entry.at_us),
                "node": entry.node_name.as_ref(),
                "deed": entry.action.as_str(),
                "digest": entry.digest.to_string(),
            })
        })
        .collect();
    document["name"] = json!(name);
    document["versions"] = json!(versions);
    document["history"] = json!(history);
    document["previous"] = digest_to_json(catalog.previous_digest(name));
    document["tables"] = json!(tables);
    document
}

/// Lists the latest migration of each strict table whose data type is the reconciler `name`.
fn migrations_to_json(
    node: &Node,
    statuses: &BTreeMap<Arc<str>, MigrationStatus>,
    name: &str,
) -> Value {
    let catalog = node.catalog();
    let uses_module = |table: &str| {
        catalog.table(table).is_some_and(|table| table.reconciler.as_deref() == Some(name))
    };
    let migrations =
        statuses.iter().filter(|(table, _)| uses_module(table)).map(|(table, status)| {
            let (state, progress) = match status {
                MigrationStatus::Waiting => ("waiting", None),
                MigrationStatus::Running(progress) => ("running", Some(progress)),
                MigrationStatus::Done(progress) => ("done", Some(progress)),
                MigrationStatus::Unknown => ("unknown", None),
            };
            json!({
                "table": table.as_ref(),
                "state": state,
                "partitions": node.cluster.partition_count(),
                "partitions_done": progress.map(|progress| progress.partitions_done),
                "items": progress.map(|progress| progress.items),
                "failed": progress.map(|progress| progress.failed_items),
            })
        });
    migrations.collect()
}

/// Handles `GET /v1/reconcilers`.
async fn list(node: &Arc<Node>, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    require_catalog(node)?;
    let catalog = node.catalog();
    let migrations = migration_statuses(&Cluster::new(node)).await;
    let violations = Violations::collect(node, Vec::new()).await;
    let reconcilers: Vec<Value> = catalog
        .reconcilers()
        .map(|(name, definition)| {
            let mut document =
                describe_reconciler(node, &catalog, request.caller, name, definition);
            document["migrations"] = migrations_to_json(node, &migrations, name);
            document["violations"] = violations.to_json(node, request.caller, name);
            document["unreachable_nodes"] = json!(violations.unreachable_nodes);
            document
        })
        .collect();
    Ok(crate::json_response(StatusCode::OK, &json!({ "reconcilers": reconcilers })))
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
            let mut document =
                describe_reconciler(node, &catalog, request.caller, &name, definition);
            document["migrations"] =
                migrations_to_json(node, &migration_statuses(&Cluster::new(node)).await, &name);
            let digests = definition.modules.iter().map(|module| module.digest);
            let with_siblings = digests.filter(|_| has_siblings).collect();
            let violations = Violations::collect(node, with_siblings).await;
            document["violations"] = violations.to_json(node, request.caller, &name);
            document["unreachable_nodes"] = json!(violations.unreachable_nodes);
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
    let mut document = json!({
        "name": name,
        "digest": module.digest.to_string(),
        "size_bytes": module.size_bytes,
        "kind": kind_label(module.kind),
        "laws": law_check_to_json(module),
    });
    if !upload.notes.is_empty() {
        document["laws"]["notes"] = json!(upload.notes);
    }
    add_coverage(&mut document, request, &upload.coverage);
    if !upload.linked.stubbed_imports.is_empty() {
        document["stubbed_imports"] = json!(upload.linked.stubbed_imports);
    }
    Ok(crate::json_response(status, &document))
}

/// Adds the coverage of a preflight check to a response, with a warning if it is incomplete.
fn add_coverage(document: &mut Value, request: &ApiRequest<'_>, coverage: &Coverage) {
    if let Some(coverage) = dry_run::coverage_to_json(request.caller, coverage) {
        document["coverage"] = coverage;
    }
    if let Some(warning) = coverage.warning() {
        document["warnings"] = json!([warning]);
    }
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
    let mut document = describe_reconciler(node, &catalog, request.caller, &name, definition);
    document["rolled_back"] = json!({
        "from": digest_to_json(change_outcome.previous_digest),
        "to": digest_to_json(change_outcome.current_digest),
        "changed": change_outcome.was_changed,
    });
    add_coverage(&mut document, request, &coverage);
    // A rollback runs no law check, because it must work in an emergency.
    let known = Violations::collect(node, Vec::new()).await.warnings(node, Some(&name));
    if !known.is_empty() {
        document["warnings"] = coverage.warning().into_iter().chain(known).collect();
    }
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
