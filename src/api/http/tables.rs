//! `/v1/tables`: reads, creates, updates and deletes tables at runtime.
//!
//! A definition is the JSON form of a table's config file settings, and PUT accepts the output of
//! GET. PUT replaces the definition, resetting omitted settings to their defaults. PATCH changes
//! only the given settings, and `null` resets one. A table with deletion protection keeps whatever
//! a PUT omits.
//!
//! Guarantees: concurrent requests take effect one after the other, through any nodes. A change
//! that would make stored items unreadable or invalid requires confirmation, and so does a PUT that
//! would reset a setting or drop an index.

mod omitted;

use std::future::ready;
use std::time::Duration;

use hyper::header::IF_NONE_MATCH;
use hyper::{Method, StatusCode};
use kinfold_cluster::access::{Action, Scope};
use kinfold_cluster::catalog::settings::DELETION_PROTECTION_SETTING;
use kinfold_cluster::catalog::table_spec;
use kinfold_cluster::catalog::{
    CatalogChange, CatalogChangeError, ChangeOutcome, Table, TableDefinition, consistency,
    table_changes,
};
use kinfold_cluster::config_file::TableSection;
use kinfold_node::{AdminError, Node, cluster_events};
use kinfold_replication::successor;
use serde_json::{Map, Value, json};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::access::{RequiredPermission, audit};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS, buffered};
use crate::lookup_errors::{no_such_table, require_catalog};
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use crate::replication::description::promotion_change;
use crate::{ApiRequest, ApiResult, dry_run, headers, json_body, path};

/// The header by which `kinfold import` distinguishes a table from an earlier one of the same name.
pub const TABLE_ID_HEADER: &str = "x-kinfold-table-id";
/// Maximum size of a table definition, enough for the largest `json_schema` with indentation.
const MAX_DEFINITION_BYTES: u64 = 512 << 10;

/// Converts a table's name and definition to JSON.
fn table_to_json(name: &str, definition: &TableDefinition) -> Map<String, Value> {
    let mut table = Map::new();
    table.insert("name".into(), json!(name));
    table.extend(definition.to_json());
    table
}

/// Like [`table_to_json`], but also shows the protection of a DynamoDB table as a setting. The
/// table list does not, because `kinfold backup` stores it, and the schema has the same flag.
fn describe_table(name: &str, definition: &TableDefinition) -> Map<String, Value> {
    let mut table = table_to_json(name, definition);
    if definition.is_deletion_protected() {
        table.insert(DELETION_PROTECTION_SETTING.into(), true.into());
    }
    table
}

impl Endpoint {
    /// Lists the tables visible to the caller.
    pub const TABLES: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Authenticated,
        metric_label: "table",
        handler: Handler::Function(|api, _, request| buffered(ready(list(&api.node, request)))),
        paths: &[(
            "/v1/tables",
            r#"{
  "get": {
    "tags": ["tables"], "operationId": "listTables", "summary": "List tables",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Tables"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden", "503": "`not_ready`"
    }
  },
  "schemas": {
    "Tables": {
      "type": "object", "properties": {"tables": {"type": "array", "items": {"$ref": "Table"}}},
      "required": ["tables"]
    }
  }
}"#,
        )],
    };
}

/// Handles `GET /v1/tables`.
fn list(node: &Node, request: &ApiRequest<'_>) -> ApiResult {
    Query::parse(request.parts.uri.query(), &[])?;
    require_catalog(node)?;
    let tables: Vec<Value> = node
        .tables()
        .iter()
        .filter(|(name, _)| request.caller.can_see_table(name))
        .map(|(name, table)| {
            if request.caller.is_allowed(Action::Observe, Scope::Table(name)) {
                let mut document = table_to_json(name, &table.definition);
                document.extend(declaration_field(node, name, request));
                Value::Object(document)
            } else {
                json!({ "name": name })
            }
        })
        .collect();
    Ok(crate::json_response(StatusCode::OK, &json!({ "tables": tables })))
}

impl Endpoint {
    /// Reads, creates, updates or deletes a table.
    pub const TABLE: Self = Endpoint {
        methods: "GET, HEAD, PUT, PATCH, DELETE",
        category: EndpointCategory::Cluster,
        permission: RequiredPermission::Custom(|auth| {
            if auth.is_read() {
                auth.authorize_table(Action::Observe)
            } else {
                auth.authorize_table(Action::Define)
            }
        }),
        metric_label: "table",
        handler: Handler::Function(|api, path_params, request| {
            buffered(handle(&api.node, path_params[0], request))
        }),
        paths: &[(
            "/v1/tables/{table}",
            r#"{
  "get": {
    "tags": ["tables"], "operationId": "getTable", "summary": "Read a table's definition",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Table"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`"
    }
  },
  "put": {
    "tags": ["tables"], "operationId": "putTable", "summary": "Create or change a table",
    "description": "Needs `confirm` to reset a setting or drop an index. A table with `deletion_protection` keeps omitted ones.",
    "requestBody": {"required": true, "content": {"application/json": "Table"}},
    "responses": {
      "200": {"description": "Changed.", "content": {"application/json": "TableWithWarnings"}},
      "201": {"description": "Made.", "content": {"application/json": "TableWithWarnings"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "409": [
        "`needs_confirm`: the change would alter the read result of an item,",
        "stored items fail the new `json_schema` or `validator`,",
        "or a PUT would reset a setting or drop an index;",
        "`nodes_too_old`"
      ],
      "412": "`precondition_failed`: the table exists",
      "413": "`too_large`", "415": "`unsupported_media_type`", "422": "`invalid_table`",
      "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": [
      "confirm", "change_timeout_ms",
      {
        "name": "check_only", "in": "query", "schema": {"type": "boolean"},
        "description": "Runs the checks and changes nothing, as `kinfold config apply` does first."
      },
      {
        "name": "If-None-Match", "in": "header", "schema": {"type": "string", "enum": ["*"]},
        "description": "Fail if the table exists."
      },
      {
        "name": "Prefer", "in": "header", "schema": {"type": "string", "examples": ["keep-indexes"]},
        "description": [
          "With `keep-indexes`, `indexes` adds to the table's indexes and drops none.",
          "`config-file` is for `kinfold config apply`."
        ]
      }
    ]
  },
  "patch": {
    "like": "put", "operationId": "patchTable", "summary": "Change some settings of a table",
    "description": "Changes only the given settings. `null` resets a setting to its default.",
    "responses": {"201": null, "404": "`no_such_table`"}
  },
  "delete": {
    "tags": ["tables"], "operationId": "deleteTable", "summary": "Delete a table and its items",
    "parameters": [
      {
        "name": "confirm", "in": "query", "required": true,
        "description": "The table's name, as confirmation.", "schema": {"type": "string"}
      },
      "change_timeout_ms"
    ],
    "responses": {
      "204": {"description": "Deleted."}, "400": "BadRequest", "401": "Unauthenticated",
      "403": "Forbidden", "404": "`no_such_table`", "409": "`deletion_protected`",
      "503": "Unavailable", "504": "MaybeStored"
    }
  },
  "schemas": {
    "Table": {
      "type": "object",
      "properties": {
        "name": {"type": "string"},
        "config_file": {
          "type": "object", "readOnly": true,
          "description": "What config files have declared, for `kinfold config apply`; in the response to a GET with `Prefer: config-file`."
        },
        "folds_with": {
          "type": ["object", "null"], "readOnly": true,
          "description": "The current merge module; in the response to a GET of one table.",
          "properties": {
            "reconciler": {"type": "string"}, "digest": {"$ref": "Digest"},
            "pinned": {"type": "boolean"}
          }
        }
      },
      "additionalProperties": false
    },
    "TableWithWarnings": {
      "type": "object",
      "properties": {
        "name": {"type": "string"}, "warnings": {"type": "array", "items": {"type": "string"}},
        "coverage": {"$ref": "Coverage"},
        "unconfirmed": {
          "type": "array", "items": {"type": "string"},
          "description": [
            "With `moved_to` or `read_only`: nodes that have not stored it yet, and may still",
            "accept writes."
          ]
        }
      }
    }
  }
}"#,
        )],
    };
}

/// Handles `GET`, `PUT`, `PATCH` and `DELETE /v1/tables/{table}`.
async fn handle(node: &Node, name: &str, request: &mut ApiRequest<'_>) -> ApiResult {
    let name = path::decode_string(name)?;
    match request.parts.method {
        Method::PUT | Method::PATCH => create_or_update(node, name, request).await,
        Method::DELETE => delete(node, name, request).await,
        _ => {
            Query::parse(request.parts.uri.query(), &[])?;
            let name = name.ok_or_else(|| no_such_table(node))?;
            let tables = node.tables();
            let table = tables.get(name.as_str()).ok_or_else(|| no_such_table(node))?;
            let mut document = describe_table(&name, &table.definition);
            document.insert("folds_with".into(), active_module_json(table));
            document.extend(declaration_field(node, &name, request));
            let mut response = crate::json_response(StatusCode::OK, &Value::Object(document));
            response.headers_mut().insert(TABLE_ID_HEADER, table.id.0.into());
            Ok(response)
        }
    }
}

/// Returns the field `config_file` if the request is from `kinfold config diff` or `apply`.
fn declaration_field(node: &Node, name: &str, request: &ApiRequest<'_>) -> Option<(String, Value)> {
    omitted::config_file_deployment(&request.parts.headers)?;
    Some(("config_file".to_owned(), json!(node.readiness.table_declaration(name))))
}

/// Describes the module that currently merges the table's siblings. Returns null if the table has
/// no reconciler or the reconciler was deleted.
fn active_module_json(table: &Table) -> Value {
    let Some(module) = &table.module else {
        return Value::Null;
    };
    json!({
        "reconciler": table.definition.reconciler.as_deref(),
        "digest": module.digest.to_string(),
        "pinned": table.definition.reconciler_digest.is_some(),
    })
}

fn invalid_table(detail: impl std::fmt::Display) -> Problem {
    Problem::new(ErrorCode::InvalidTable, detail)
}

fn invalid_name() -> Problem {
    invalid_table(format_args!("a table's name has {}", table_spec::NAME_RULE))
}

/// Creates or replaces a table definition (PUT), or updates some of its settings (PATCH).
async fn create_or_update(
    node: &Node,
    name: Option<String>,
    request: &mut ApiRequest<'_>,
) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["check_only", "confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name.filter(|name| table_spec::is_valid_long_name(name)).ok_or_else(invalid_name)?;
    let mut body = json_body::read_object(request, MAX_DEFINITION_BYTES).await?;
    if let Some(body_name) = body.remove("name")
        && body_name != json!(name)
    {
        return Err(invalid_table(format_args!("name is {body_name}, but the path says {name:?}")));
    }
    // The `from_dict` of OpenAPI Generator's Python client sets each nullable field that it is not
    // given to null. The output of a GET can have this one too, but always has `sort_keys`.
    let has_generated_nulls =
        body.get("folds_with").is_some_and(Value::is_null) && !body.contains_key("sort_keys");
    if request.parts.method == Method::PATCH && has_generated_nulls {
        return Err(invalid_table(
            "the read-only field folds_with is null, so the client seems to send null for every \
             omitted setting, which would reset it; send only the settings to change, as \
             Table(…) does in a generated client and Table.from_dict does not",
        ));
    }
    // Ignore read-only fields, so that PUT accepts the output of GET and of an earlier change.
    body.remove("coverage");
    body.remove("folds_with");

    if request.parts.method == Method::PUT {
        node.admin.wait_for_missed_table(&name, timeout_ms).await?;
    }
    let _guard = lock_table_changes(node, timeout_ms).await?;
    let started = Instant::now();
    while let remaining_ms @ 1.. = timeout_ms.saturating_sub(started.elapsed().as_millis() as u64) {
        let attempt = try_change(node, request, &query, name.clone(), body.clone(), remaining_ms);
        if let Some(response) = attempt.await? {
            return Ok(response);
        }
    }
    Err(AdminError::Catalog(CatalogChangeError::Conflict { name: name.into() }).into())
}

/// Computes a change from the table's current definition, and publishes it. Returns `None` if
/// another change of the table came first.
async fn try_change(
    node: &Node,
    request: &ApiRequest<'_>,
    query: &Query,
    name: String,
    mut body: Map<String, Value>,
    timeout_ms: u64,
) -> Result<Option<hyper::Response<crate::Body>>, Problem> {
    let read_only = body.get("read_only").and_then(Value::as_bool);
    let existing_table = node.tables().get(name.as_str()).cloned();
    let current = existing_table.as_ref().map(|table| &table.definition);
    if is_create_only(request)? && current.is_some() {
        let detail = "the table exists, and nothing was changed; use PATCH to change its settings";
        return Err(Problem::new(ErrorCode::PreconditionFailed, detail));
    }

    preserve_standby(existing_table.as_deref(), &mut body)?;
    let specified = body.iter().filter(|(_, value)| !value.is_null());
    let specified = specified.map(|(name, _)| name.clone()).collect();
    let (definition, omission_warning) = new_definition(node, request, current, body.clone())?;
    if definition.schema.is_none() && !table_spec::is_valid_name(&name) {
        return Err(invalid_name());
    }

    let file_edit = omitted::config_file_deployment(&request.parts.headers).map(|deployment| {
        let section = TableSection::new(definition.clone(), &specified);
        deployment.file_edit(&node.cluster.catalog(), &name, section.settings())
    });
    // Publish even an unchanged definition: this may be the retry of a change whose response was
    // lost.
    let change = CatalogChange::SetTable {
        name: name.as_str().into(),
        definition: definition.clone(),
        base: current.cloned().map(Box::new),
        file_edit,
    };
    let is_confirmed = query.get("confirm") == Some(name.as_str());
    let may_read = request.caller.is_allowed(Action::Read, Scope::Table(&name));
    let resets = current
        .filter(|_| request.parts.method == Method::PUT && !is_confirmed)
        .map_or_default(|current| omitted::resets(current, &definition, &body));
    let checked = node
        .admin
        .check_table_change(&change, is_confirmed, may_read)
        .await
        .map_err(|error| dry_run::rejection_with_reports(node, request.caller, error));
    let (mut warnings, coverage) = omitted::reject_resets(&name, &resets, checked)?;
    warnings.extend(omission_warning);
    if query.flag("check_only")? {
        node.admin.check_publishable(&change)?;
        let outcome = ChangeOutcome::default();
        return Ok(Some(change_response(&name, &definition, &outcome, &warnings, None)));
    }
    let promotion =
        match read_only.map(|is_set| promotion_change(request.parts, is_set)).transpose()? {
            Some(Some(change)) => Some(successor::prepare(node, &name, &change).await?),
            _ => None,
        };
    let change_outcome = match publish_and_log(node, request, change, timeout_ms).await {
        Err(error) if error.is_conflict() => return Ok(None),
        // Another request has created the same table.
        Ok(outcome) if current.is_none() && !outcome.was_created => return Ok(None),
        result => result?,
    };
    if let Some(promotion) = promotion {
        promotion.finish(node).await?;
    } else if read_only == Some(false)
        && current.is_some()
        && let Err(error) = successor::clear(node, &name).await
    {
        warnings
            .push(format!("standbys may not follow the table yet; repeat the request: {error}"));
    }
    let coverage = dry_run::coverage_to_json(request.caller, &coverage);
    Ok(Some(change_response(&name, &definition, &change_outcome, &warnings, coverage)))
}

/// Returns whether the request has `If-None-Match: *`.
fn is_create_only(request: &ApiRequest<'_>) -> Result<bool, Problem> {
    let condition = headers::get_single(&request.parts.headers, &IF_NONE_MATCH)?;
    // No other value can match, because a table has no entity tag.
    Ok(condition.is_some_and(|condition| condition == "*"))
}

/// Applies a PUT or PATCH to a table's current definition. Also returns a warning about what a
/// protected table has kept.
fn new_definition(
    node: &Node,
    request: &ApiRequest<'_>,
    current: Option<&TableDefinition>,
    mut body: Map<String, Value>,
) -> Result<(TableDefinition, Option<String>), Problem> {
    let is_put = request.parts.method == Method::PUT;
    if current.is_none() && !is_put {
        return Err(no_such_table(node));
    }
    let keeps_omitted = !is_put || current.is_some_and(TableDefinition::is_deletion_protected);
    let is_strict = match current {
        Some(current) if keeps_omitted => current.is_strict(),
        _ => body.get(consistency::CONSISTENCY_SETTING) == Some(&json!("strict")),
    };
    if is_strict {
        strip_redundant_n(node, &mut body)?;
    }
    let Some(current) = current else {
        return Ok((TableDefinition::from_json(body).map_err(invalid_table)?, None));
    };

    if omitted::prefers_keeping_indexes(&request.parts.headers) {
        omitted::keep_indexes(current, &mut body);
    }
    if !is_put {
        Ok((table_changes::apply(current, body).map_err(invalid_table)?, None))
    } else if keeps_omitted {
        let kept_indexes = omitted::keep_indexes(current, &mut body);
        let definition = table_changes::apply(current, body.clone()).map_err(invalid_table)?;
        let warning = omitted::kept_warning(&definition, &body, &kept_indexes);
        Ok((definition, warning))
    } else {
        omitted::keep_safeguards(current, &mut body);
        Ok((TableDefinition::from_json(body).map_err(invalid_table)?, None))
    }
}

/// Builds the response to a table creation or update.
fn change_response(
    name: &str,
    definition: &TableDefinition,
    change_outcome: &ChangeOutcome,
    warnings: &[String],
    coverage: Option<dry_run::CoverageJson>,
) -> hyper::Response<crate::Body> {
    let mut document = describe_table(name, definition);
    if definition.moved_to.is_some() || definition.read_only {
        document.insert("unconfirmed".into(), json!(change_outcome.unconfirmed_nodes));
    }
    document.extend(coverage.map(|coverage| ("coverage".into(), json!(coverage))));
    if !warnings.is_empty() {
        document.insert("warnings".into(), json!(warnings));
    }
    let status = if change_outcome.was_created { StatusCode::CREATED } else { StatusCode::OK };
    crate::json_response(status, &Value::Object(document))
}

/// Keeps the `standby` setting, which only a replication may change. A definition that was taken
/// from a standby, for example by a backup, describes an ordinary writable table.
fn preserve_standby(table: Option<&Table>, body: &mut Map<String, Value>) -> Result<(), Problem> {
    let Some(replication) = table.and_then(|table| table.definition.standby.as_deref()) else {
        if body.remove("standby").is_some_and(|name| name.is_string()) {
            body.remove("read_only");
        }
        return Ok(());
    };
    if *body.entry("standby").or_insert(json!(replication)) != json!(replication)
        || body.get("restoring").is_some_and(Value::is_string)
    {
        return Err(invalid_table(format_args!(
            "standby: the table is a standby until `kinfold replication promote {replication}`"
        )));
    }
    Ok(())
}

/// Removes the replication factor `n` from a strict table's definition if `n` equals the cluster's
/// current replica count, and rejects any other value. Strict tables have no per-table replication
/// factor.
fn strip_redundant_n(node: &Node, body: &mut Map<String, Value>) -> Result<(), Problem> {
    let (replica_count, _) = node.cluster.strict_replica_counts();
    match body.remove("n") {
        None | Some(Value::Null) => Ok(()),
        Some(n) if n == json!(replica_count) => Ok(()),
        Some(n) => Err(invalid_table(format_args!(
            "n: {n} has no effect in a strict table, which uses the cluster's replica count (or \
             its node count, if lower): {replica_count} now; leave it out"
        ))),
    }
}

/// Acquires the lock that serializes table changes on this node. Fails with `overloaded` on
/// timeout.
pub async fn lock_table_changes(
    node: &Node,
    timeout_ms: u64,
) -> Result<OwnedMutexGuard<()>, Problem> {
    let max_wait = Duration::from_millis(timeout_ms);
    let lock_future = tokio::time::timeout(max_wait, node.admin.table_edit_lock().lock_owned());
    lock_future.await.map_err(|_| {
        Problem::new(
            ErrorCode::Overloaded,
            "other table changes are in progress on this node; nothing was changed; try again, \
             or use another node",
        )
    })
}

/// Publishes a catalog change and records it in the audit log.
pub async fn publish(
    node: &Node,
    request: &ApiRequest<'_>,
    change: CatalogChange,
    timeout_ms: u64,
) -> Result<ChangeOutcome, Problem> {
    Ok(publish_and_log(node, request, change, timeout_ms).await?)
}

async fn publish_and_log(
    node: &Node,
    request: &ApiRequest<'_>,
    change: CatalogChange,
    timeout_ms: u64,
) -> Result<ChangeOutcome, AdminError> {
    let description = cluster_events::describe_catalog_change(&node.catalog(), &change);
    let publish_result = node.admin.publish_catalog_change(change, timeout_ms).await;
    log_change(node, request, &description, &publish_result);
    publish_result
}

/// Logs the result of a catalog change, and records an effective one in the audit log.
pub fn log_change(
    node: &Node,
    request: &ApiRequest<'_>,
    description: &str,
    publish_result: &Result<ChangeOutcome, AdminError>,
) {
    let by = request.describe_client();
    match publish_result {
        Ok(change_outcome) if change_outcome.was_changed => {
            audit::record_change(request, node.name(), description)
        }
        Ok(_) => {
            tracing::debug!(by, "requested catalog change is already in effect: {description}")
        }
        Err(error) if error.is_conflict() => tracing::debug!(by, "{error}"),
        Err(error) => tracing::warn!(by, %error, "catalog change failed: {description}"),
    }
}

async fn delete(node: &Node, name: Option<String>, request: &ApiRequest<'_>) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name
        .filter(|name| node.tables().contains_key(name.as_str()))
        .ok_or_else(|| no_such_table(node))?;
    if query.get("confirm") != Some(name.as_str()) {
        return Err(Problem::bad_request(format_args!(
            "deleting a table deletes its items; add ?confirm={name} if that is what you want"
        )));
    }
    let change = CatalogChange::DeleteTable { name: name.as_str().into() };
    publish(node, request, change, timeout_ms).await?;
    let mut response = hyper::Response::new(crate::Body::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}
