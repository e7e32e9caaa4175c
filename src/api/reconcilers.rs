//! `/v1/reconcilers`: uploads, lists, downloads, rolls back and deletes modules.
//!
//! Guarantees: a change that returns 200, 201 or 204 is durable on a majority of the layout's
//! nodes. Module statistics and quarantine status are local to the responding node.

mod endpoints;

use std::collections::BTreeMap;

use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};

use super::problem::{Code, Problem};
use super::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use super::siblings::rfc3339;
use super::{Answer, Call, accept, document, dry_run, headers, path, tables};
use crate::node::{LastFailure, Node, Trouble, UploadTerms};
use crate::protocol::catalog::{
    Catalog, CatalogChange, Deed, Digest, Lawfulness, MAX_RECONCILERS, ModuleInfo, ModuleKind,
    ReconcilerDefinition,
};
use crate::table_spec;

/// Maximum upload size. Every node compiles each module and receives it in one message. The
/// built-ins are a few hundred kilobytes.
pub const MAX_MODULE_BYTES: u64 = 8 << 20;
/// Maximum size of a JSON request body.
const MAX_JSON_BYTES: u64 = 4 << 10;

const WASM: &str = "application/wasm";
const JSON: &str = "application/json";

pub(super) fn kind(kind: ModuleKind) -> &'static str {
    match kind {
        ModuleKind::Reconciler => "reconciler",
        // Existing clients know only two kinds. The `strict_only` and `editable` fields distinguish
        // these three.
        ModuleKind::DataType | ModuleKind::StrictType | ModuleKind::EditedType => "data-type",
    }
}

/// Converts a module's law check result to JSON.
pub(super) fn laws(lawfulness: &Lawfulness) -> Value {
    match lawfulness {
        Lawfulness::NoCounterexample { cases } => json!({
            "verdict": "no counterexample",
            "cases": cases,
            "text": format!("no counterexample in {cases} cases"),
        }),
        Lawfulness::Unchecked => json!({
            "verdict": "unchecked",
            "text": "the module accepted none of the samples",
        }),
        Lawfulness::BuiltIn => json!({
            "verdict": "built in",
            "text": "compiled into the server, whose tests check its laws",
        }),
        Lawfulness::Unlawful { law, counterexample } => json!({
            "verdict": "unlawful",
            "law": law.as_ref(),
            "counterexample": counterexample.as_ref(),
            "text": "admitted though it breaks a law; never folded eagerly",
        }),
    }
}

fn digest_text(digest: Option<Digest>) -> Value {
    digest.map_or(Value::Null, |digest| json!(digest.to_string()))
}

/// Returns a module's statistics and quarantine status on this node as JSON.
fn health(
    service: &Node,
    catalog: &Catalog,
    troubles: &BTreeMap<Digest, Trouble>,
    digest: Digest,
) -> Value {
    let figures = service.module_health(digest);
    let trouble = troubles.get(&digest).cloned().unwrap_or_default();
    let mut document = json!({
        "folds": figures.folds,
        "failures": figures.failures,
        "refusals": figures.refusals,
        "fuel": figures.fuel,
        "spared": trouble.spared,
        "failing_items": trouble.failing_items,
        "regressed_items": trouble.regressed.len(),
        "quarantined_since": trouble.quarantined_since_us.map(rfc3339),
    });
    if let Some(failure) = &trouble.last_failure {
        document["last_failure"] = describe_failure(catalog, failure);
    }
    let newest = trouble.regressed.iter().max_by_key(|failure| failure.at_us);
    if let Some(failure) = newest {
        document["last_regression"] = describe_failure(catalog, failure);
    }
    document
}

/// Converts a module failure to JSON, including the affected item's path.
fn describe_failure(catalog: &Catalog, failure: &LastFailure) -> Value {
    let (_, partition_key, sort_key) = failure.key.parts();
    let table = catalog.table(&failure.table);
    let sort_key = sort_key.filter(|_| table.is_some_and(|table| table.sort_keys));
    let item = path::item_path(&failure.table, &partition_key, sort_key.as_deref());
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
        "kind": kind(module.kind),
        "strict_only": module.kind == ModuleKind::StrictType,
        "editable": module.kind == ModuleKind::EditedType,
        "eager": module.folds_eagerly(),
        "summary": module.summary.as_ref(),
        "version": module.version.as_ref(),
        "built_in": module.built_in,
        "laws": laws(&module.lawfulness),
        "folds": health["folds"],
        "failures": health["failures"],
        "health": health,
    })
}

/// Converts a reconciler to JSON: its current and earlier modules, its history and the tables that
/// use it.
fn describe(
    service: &Node,
    catalog: &Catalog,
    troubles: &BTreeMap<Digest, Trouble>,
    name: &str,
    definition: &ReconcilerDefinition,
) -> Value {
    let describe_one = |module: &ModuleInfo| {
        let health = health(service, catalog, troubles, module.digest);
        describe_module(module, &health)
    };
    let mut document = match definition.module(definition.current) {
        Some(module) => describe_one(module),
        None => json!({ "digest": definition.current.to_string() }),
    };
    let tables: Vec<&str> = catalog.tables_of(name).map(AsRef::as_ref).collect();
    let pinned_by = |digest: Digest| -> Vec<&str> {
        let pins = |table: &&str| {
            let table = catalog.table(table);
            table.is_some_and(|table| table.reconciler_digest == Some(digest))
        };
        tables.iter().copied().filter(pins).collect()
    };
    let versions: Vec<Value> = definition
        .modules
        .iter()
        .map(|module| {
            let mut version = describe_one(module);
            let uploaded = catalog
                .history(name)
                .find(|entry| entry.digest == module.digest && entry.deed == Deed::Uploaded);
            version["current"] = json!(module.digest == definition.current);
            version["uploaded_at"] = json!(uploaded.map(|entry| rfc3339(entry.at_us)));
            version["uploaded_on"] = json!(uploaded.map(|entry| entry.by.as_ref()));
            version["pinned_by"] = json!(pinned_by(module.digest));
            version
        })
        .collect();
    let history: Vec<Value> = catalog
        .history(name)
        .map(|entry| {
            json!({
                "at": rfc3339(entry.at_us),
                "node": entry.by.as_ref(),
                "deed": entry.deed.as_str(),
                "digest": entry.digest.to_string(),
            })
        })
        .collect();
    document["name"] = json!(name);
    document["versions"] = json!(versions);
    document["history"] = json!(history);
    document["previous"] = digest_text(catalog.previous(name));
    document["tables"] = json!(tables);
    document
}

/// Handles `GET /v1/reconcilers`.
fn list(service: &Node, call: &Call<'_>) -> Answer {
    Query::parse(call.parts.uri.query(), &[])?;
    let catalog = service.catalog();
    let troubles = service.troubles();
    let reconcilers: Vec<Value> = catalog
        .reconcilers()
        .map(|(name, definition)| describe(service, &catalog, &troubles, name, definition))
        .collect();
    Ok(super::json(StatusCode::OK, &json!({ "reconcilers": reconcilers })))
}

/// Handles `GET`, `PUT` and `DELETE /v1/reconcilers/{name}`.
async fn handle(service: &Node, name: &str, call: &mut Call<'_>) -> Answer {
    let name = path::name(name)?;
    match call.parts.method {
        Method::PUT => put(service, name, call).await,
        Method::DELETE => delete(service, name, call).await,
        _ => get(service, name, call),
    }
}

fn get(service: &Node, name: Option<String>, call: &Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["digest"])?;
    let catalog = service.catalog();
    let name = name.ok_or_else(Problem::no_such_reconciler)?;
    let definition = catalog.reconciler(&name).ok_or_else(Problem::no_such_reconciler)?;
    let digest = match query.get("digest") {
        None => definition.current,
        Some(text) => {
            let digest: Result<Digest, _> = text.parse();
            let digest =
                digest.map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?;
            let known = definition.module(digest).map(|module| module.digest);
            known.ok_or_else(Problem::no_such_reconciler)?
        }
    };
    let mut response = match accept::best(&call.parts.headers, &[JSON, WASM]) {
        Some(JSON) => super::json(
            StatusCode::OK,
            &describe(service, &catalog, &service.troubles(), &name, definition),
        ),
        Some(_) => {
            let bytes = service.module_bytes(digest).ok_or_else(|| {
                Problem::new(
                    Code::NotReady,
                    "this node is still fetching the module; ask again, or ask another node",
                )
            })?;
            let mut response = Response::new(Full::new(bytes));
            let fields = response.headers_mut();
            fields.insert(CONTENT_TYPE, HeaderValue::from_static(WASM));
            headers::tag(fields, headers::text(&format!("\"{digest}\"")));
            response
        }
        None => {
            return Err(Problem::new(
                Code::NotAcceptable,
                "a reconciler is shown as application/json or application/wasm",
            ));
        }
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

/// Returns true if the upload has `accept=unlawful`, which admits a module that fails the law
/// check.
fn accepts_unlawful(query: &Query) -> Result<bool, Problem> {
    match query.get("accept") {
        None => Ok(false),
        Some("unlawful") => Ok(true),
        Some(other) => Err(Problem::bad_request(format_args!(
            "accept is {:?}; it is unlawful, or left out",
            path::shorten(other)
        ))),
    }
}

async fn put(service: &Node, name: Option<String>, call: &mut Call<'_>) -> Answer {
    let known = ["accept", "confirm", "current", "timeout_ms"];
    let query = Query::parse(call.parts.uri.query(), &known)?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let accept_unlawful = accepts_unlawful(&query)?;
    let invalid = |detail: &dyn std::fmt::Display| Problem::new(Code::InvalidModule, detail);
    let name = name.filter(|name| table_spec::is_name(name)).ok_or_else(|| {
        invalid(&format_args!("a reconciler's name has {}", table_spec::NAME_RULE))
    })?;
    if name == table_spec::NO_RECONCILER {
        return Err(invalid(&format_args!(
            "{name:?} is how a table says that it has no reconciler"
        )));
    }
    let catalog = service.catalog();
    if catalog.reconciler(&name).is_none() && catalog.reconcilers().count() >= MAX_RECONCILERS {
        return Err(invalid(&format_args!("there are {MAX_RECONCILERS} reconcilers already")));
    }
    headers::require_content_type(&call.parts.headers, &[WASM])?;
    let bytes = call.body.read(MAX_MODULE_BYTES).await?;
    if bytes.is_empty() {
        return Err(invalid(&"the body is empty; send the module's bytes"));
    }
    let terms = UploadTerms {
        accept_unlawful,
        confirmed: query.get("confirm") == Some(name.as_str()),
        aside: query.get("current").is_some() && !query.flag("current")?,
    };
    let upload = service
        .add_reconciler(&name, bytes, terms, timeout_ms)
        .await
        .map_err(|error| dry_run::refused(service, error))?;
    if upload.created {
        let digest = upload.module.digest;
        tracing::info!(by = call.sender(), "a client uploaded {digest} as reconciler {name}");
    }
    let status = if upload.created { StatusCode::CREATED } else { StatusCode::OK };
    let module = &upload.module;
    Ok(super::json(
        status,
        &json!({
            "name": name,
            "digest": module.digest.to_string(),
            "size_bytes": module.size_bytes,
            "kind": kind(module.kind),
            "laws": laws(&module.lawfulness),
        }),
    ))
}

/// Handles `POST /v1/reconcilers/{name}/rollback`. The body names a `digest`, or is `{}` for the
/// previous version.
async fn roll_back(service: &Node, name: &str, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = path::name(name)?
        .filter(|name| service.catalog().reconciler(name).is_some())
        .ok_or_else(Problem::no_such_reconciler)?;
    let mut body = document::object(call, MAX_JSON_BYTES).await?;
    let digest: Option<Digest> = match body.remove("digest") {
        None | Some(Value::Null) => None,
        Some(Value::String(text)) => Some(
            text.parse().map_err(|error| Problem::bad_request(format_args!("digest: {error}")))?,
        ),
        Some(_) => {
            return Err(Problem::bad_request(
                "the body is {\"digest\": \"sha256:…\"}, or {} for the version before",
            ));
        }
    };
    if let Some(key) = body.keys().next() {
        return Err(Problem::bad_request(format_args!(
            "the key {key:?} is not known here; the body is {{\"digest\": \"sha256:…\"}}"
        )));
    }
    let change = CatalogChange::RollBack { name: name.as_str().into(), digest };
    if query.get("confirm") != Some(name.as_str()) {
        let tried = service.try_change(&change, &name).await;
        tried.map_err(|error| dry_run::refused(service, error))?;
    }
    let applied = tables::publish(service, call, change, timeout_ms).await?;
    let catalog = service.catalog();
    let definition = catalog.reconciler(&name).ok_or_else(Problem::no_such_reconciler)?;
    let mut document = describe(service, &catalog, &service.troubles(), &name, definition);
    document["rolled_back"] = json!({
        "from": digest_text(applied.before),
        "to": digest_text(applied.current),
        "changed": applied.changed,
    });
    Ok(super::json(StatusCode::OK, &document))
}

async fn delete(service: &Node, name: Option<String>, call: &Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name
        .filter(|name| service.catalog().reconciler(name).is_some())
        .ok_or_else(Problem::no_such_reconciler)?;
    if query.get("confirm") != Some(name.as_str()) {
        return Err(Problem::bad_request(format_args!(
            "deleting a reconciler deletes all of its versions; add ?confirm={name} if that is \
             what you want"
        )));
    }
    let change = CatalogChange::DeleteReconciler { name: name.as_str().into() };
    tables::publish(service, call, change, timeout_ms).await?;
    let mut response = Response::new(super::Body::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}
