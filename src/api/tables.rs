//! `/v1/tables`: reads, creates, updates and deletes tables at runtime.
//!
//! A definition is the JSON form of a table's config file settings, and PUT accepts the output of
//! GET. PUT replaces the definition, resetting omitted settings to their defaults. PATCH changes
//! only the given settings, and `null` resets one.
//!
//! Guarantees: concurrent PATCH requests through one node do not overwrite each other. A change
//! that would make stored items unreadable requires confirmation.

use std::future::ready;
use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tokio::sync::OwnedMutexGuard;

use super::access::{Right, audit};
use super::endpoint::{About, Endpoint, Handler, READ, whole};
use super::problem::{Code, Problem};
use super::query::{DEFAULT_CHANGE_TIMEOUT_MS, Query};
use super::unknown::no_such_table;
use super::{Answer, Call, document, dry_run, path};
use crate::node::{Node, changes};
use crate::protocol::access::{Action, Scope};
use crate::protocol::catalog::{Applied, CatalogChange, Table, TableDefinition, consistency};
use crate::table_changes;
use crate::table_spec::{self, TableSpecError};

/// Maximum size of a table definition, about a hundred times a typical one.
const MAX_DEFINITION_BYTES: u64 = 64 << 10;

/// Converts a table's name and definition to JSON.
fn describe(name: &str, definition: &TableDefinition) -> Map<String, Value> {
    let mut table = Map::new();
    table.insert("name".into(), json!(name));
    table.extend(definition.to_json());
    table
}

impl Endpoint {
    /// Lists the tables visible to the caller.
    pub const TABLES: Self = Endpoint {
        methods: READ,
        about: About::Cluster,
        right: Right::Known,
        metric: "table",
        handler: Handler::Call(|api, _, call| whole(ready(list(&api.service, call)))),
        paths: &[(
            "/v1/tables",
            r#"{
  "get": {
    "tags": ["tables"], "operationId": "listTables", "summary": "List tables",
    "responses": {
      "200": {
        "description": "As seen from this node.", "content": {"application/json": "Tables"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden"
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
fn list(service: &Node, call: &Call<'_>) -> Answer {
    Query::parse(call.parts.uri.query(), &[])?;
    let tables: Vec<Value> = service
        .tables()
        .iter()
        .filter(|(name, _)| call.caller.sees(name))
        .map(|(name, table)| match call.caller.is_allowed(Action::Observe, Scope::Table(name)) {
            true => Value::Object(describe(name, &table.definition)),
            false => json!({ "name": name }),
        })
        .collect();
    Ok(super::json(StatusCode::OK, &json!({ "tables": tables })))
}

impl Endpoint {
    /// Reads, creates, updates or deletes a table.
    pub const TABLE: Self = Endpoint {
        methods: "GET, HEAD, PUT, PATCH, DELETE",
        about: About::Cluster,
        right: Right::Checked(|asked| match asked.reads() {
            true => asked.may(Action::Observe),
            false => asked.may(Action::Define),
        }),
        metric: "table",
        handler: Handler::Call(|api, names, call| whole(handle(&api.service, names[0], call))),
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
    "tags": ["tables"], "operationId": "putTable", "summary": "Make or change a table",
    "requestBody": {"required": true, "content": {"application/json": "Table"}},
    "responses": {
      "200": {"description": "Changed.", "content": {"application/json": "TableWithWarnings"}},
      "201": {"description": "Made.", "content": {"application/json": "TableWithWarnings"}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "409": [
        "`needs_confirm`: clients would not get what they get now of some item,",
        "`nodes_too_old`"
      ],
      "413": "`too_large`", "415": "`unsupported_media_type`", "422": "`invalid_table`",
      "503": "Unavailable", "504": "MaybeStored"
    },
    "parameters": ["confirm", "change_timeout_ms"]
  },
  "patch": {
    "like": "put", "operationId": "patchTable", "summary": "Change some settings of a table",
    "description": "Changes the settings that it names. `null` is a setting's default.",
    "responses": {"201": null, "404": "`no_such_table`"}
  },
  "delete": {
    "tags": ["tables"], "operationId": "deleteTable", "summary": "Delete a table and its items",
    "parameters": [
      {
        "name": "confirm", "in": "query", "required": true,
        "description": "The table's name again.", "schema": {"type": "string"}
      },
      "change_timeout_ms"
    ],
    "responses": {
      "204": {"description": "Deleted."}, "400": "BadRequest", "401": "Unauthenticated",
      "403": "Forbidden", "404": "`no_such_table`", "503": "Unavailable", "504": "MaybeStored"
    }
  },
  "schemas": {
    "Table": {
      "type": "object",
      "properties": {
        "name": {"type": "string"},
        "folds_with": {
          "type": ["object", "null"], "readOnly": true,
          "description": "What folds the siblings now; in the answer to a GET of one table.",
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
        "unconfirmed": {
          "type": "array", "items": {"type": "string"},
          "description": [
            "With `moved_to`: nodes that have not stored it yet, and may still take writes."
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
async fn handle(service: &Node, name: &str, call: &mut Call<'_>) -> Answer {
    let name = path::name(name)?;
    match call.parts.method {
        Method::PUT | Method::PATCH => set(service, name, call).await,
        Method::DELETE => delete(service, name, call).await,
        _ => {
            Query::parse(call.parts.uri.query(), &[])?;
            let name = name.ok_or_else(|| no_such_table(service))?;
            let tables = service.tables();
            let table = tables.get(name.as_str()).ok_or_else(|| no_such_table(service))?;
            let mut document = describe(&name, &table.definition);
            document.insert("folds_with".into(), folds_with(table));
            Ok(super::json(StatusCode::OK, &Value::Object(document)))
        }
    }
}

/// Describes the module that currently merges the table's siblings. Returns null if the table has
/// no reconciler or it was deleted.
fn folds_with(table: &Table) -> Value {
    let Some(module) = &table.module else {
        return Value::Null;
    };
    json!({
        "reconciler": table.definition.reconciler.as_deref(),
        "digest": module.digest.to_string(),
        "pinned": table.definition.reconciler_digest.is_some(),
    })
}

fn invalid(detail: impl std::fmt::Display) -> Problem {
    Problem::new(Code::InvalidTable, detail)
}

fn no_name() -> Problem {
    invalid(format_args!("a table's name has {}", table_spec::NAME_RULE))
}

/// Creates or replaces a table definition (PUT), or updates some of its settings (PATCH).
async fn set(service: &Node, name: Option<String>, call: &mut Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name.filter(|name| table_spec::is_long_name(name)).ok_or_else(no_name)?;
    let mut body = document::object(call, MAX_DEFINITION_BYTES).await?;
    if let Some(given) = body.remove("name")
        && given != json!(name)
    {
        return Err(invalid(format_args!("name is {given}, but the path says {name:?}")));
    }
    // Ignore this read-only field, so that PUT accepts the output of GET.
    body.remove("folds_with");
    let named: Vec<String> = body.keys().cloned().collect();
    let _turn = turn(service, timeout_ms).await?;
    let existing = service.tables().get(name.as_str()).cloned();
    if let (&Method::PUT, Some(table)) = (&call.parts.method, &existing) {
        keep_under_way(&table.definition, &mut body);
    }
    let is_strict = match (&call.parts.method, &existing) {
        (&Method::PATCH, Some(table)) => table.definition.is_strict(),
        _ => body.get(consistency::NAME) == Some(&json!("strict")),
    };
    if is_strict {
        take_present_n(service, &mut body)?;
    }
    let definition = match (&call.parts.method, &existing) {
        (&Method::PATCH, None) => return Err(no_such_table(service)),
        (&Method::PATCH, Some(table)) => table_changes::apply(&table.definition, body),
        _ => TableDefinition::from_json(body),
    };
    let definition = definition.map_err(invalid)?;
    check(service, &name, existing.as_deref(), &definition)?;
    let mut warnings = warnings(service, &definition);
    let is_confirmed = query.get("confirm") == Some(name.as_str());
    if let Some(table) = &existing {
        if call.parts.method == Method::PUT {
            warnings.extend(warning_of_defaults(&table.definition, &definition, &named));
        }
        let warning = check_items(service, table, &definition, is_confirmed).await?;
        warnings.extend(warning);
    }
    // Publish even an unchanged definition: this may be the retry of a change whose response was
    // lost.
    let change = CatalogChange::SetTable {
        name: name.as_str().into(),
        definition: definition.clone(),
        seen: existing
            .filter(|_| call.parts.method == Method::PATCH || definition.schema.is_some())
            .map(|table| Box::new(table.definition.clone())),
    };
    if !is_confirmed {
        let tried = service.try_change(&change, &name).await;
        tried.map_err(|error| dry_run::refused(service, error))?;
    }
    let applied = publish(service, call, change, timeout_ms).await?;
    Ok(changed(&name, &definition, &applied, &warnings))
}

/// Builds the response to a table creation or update.
fn changed(
    name: &str,
    definition: &TableDefinition,
    applied: &Applied,
    warnings: &[String],
) -> hyper::Response<super::Body> {
    let mut document = describe(name, definition);
    if definition.moved_to.is_some() {
        document.insert("unconfirmed".into(), json!(applied.unconfirmed));
    }
    if !warnings.is_empty() {
        document.insert("warnings".into(), json!(warnings));
    }
    let status = if applied.created { StatusCode::CREATED } else { StatusCode::OK };
    super::json(status, &Value::Object(document))
}

/// Preserves `restoring` and `moved_to` in a PUT that omits them. Applications often redefine their
/// tables at startup, which must not cancel a restore or migration.
fn keep_under_way(present: &TableDefinition, body: &mut Map<String, Value>) {
    let mut present = present.to_json();
    for key in ["restoring", "moved_to"] {
        if let (false, Some(value)) = (body.contains_key(key), present.remove(key)) {
            body.insert(key.to_owned(), value);
        }
    }
}

/// Removes `n` from a strict table's definition if it equals the current replica count, and rejects
/// any other value. Strict tables have no per-table `n`.
fn take_present_n(service: &Node, body: &mut Map<String, Value>) -> Result<(), Problem> {
    let (present, _) = service.strict_copies();
    match body.remove("n") {
        None | Some(Value::Null) => Ok(()),
        Some(n) if n == json!(present) => Ok(()),
        Some(n) => Err(invalid(format_args!(
            "n: {n} means nothing in a strict table, which has as many copies as the cluster has \
             replicas, or nodes if there are fewer, and that is {present} now; leave it out"
        ))),
    }
}

/// Returns a warning if a PUT reset any settings by omitting them.
fn warning_of_defaults(
    before: &TableDefinition,
    after: &TableDefinition,
    named: &[String],
) -> Option<String> {
    let edits = table_changes::edits(before, after);
    let unnamed: Vec<&str> = edits
        .keys()
        .map(String::as_str)
        .filter(|key| !named.iter().any(|named| named == key))
        .collect();
    (!unnamed.is_empty()).then(|| {
        format!(
            "a PUT names all settings, and these went back to their defaults: {}; a PATCH leaves \
             alone what it does not name",
            unnamed.join(", ")
        )
    })
}

/// Acquires the lock that serializes table changes on this node. Fails with `overloaded` on
/// timeout.
pub async fn turn(service: &Node, timeout_ms: u64) -> Result<OwnedMutexGuard<()>, Problem> {
    let patience = Duration::from_millis(timeout_ms);
    let turn = tokio::time::timeout(patience, service.editing().lock_owned());
    turn.await.map_err(|_| {
        Problem::new(
            Code::Overloaded,
            "other changes of tables are under way on this node, and nothing was changed; try \
             again, or ask another node",
        )
    })
}

/// Publishes a catalog change and records it in the audit log.
pub async fn publish(
    service: &Node,
    call: &Call<'_>,
    change: CatalogChange,
    timeout_ms: u64,
) -> Result<Applied, Problem> {
    let told = changes::tell_request(&service.catalog(), &change);
    let published = service.publish(change, timeout_ms).await;
    let by = call.sender();
    match &published {
        Ok(applied) if applied.changed => audit::note(call, service.name(), &told),
        Ok(_) => tracing::debug!(by, "a client asked for what is so already: {told}"),
        Err(error) => tracing::warn!(by, %error, "a client wanted a change in vain: {told}"),
    }
    Ok(published?)
}

/// Checks a definition change against the stored items. Rejects an unconfirmed change that would
/// make them unreadable, and returns a warning if `n` changes.
async fn check_items(
    service: &Node,
    table: &Table,
    definition: &TableDefinition,
    is_confirmed: bool,
) -> Result<Option<String>, Problem> {
    let name = &table.name;
    let before = &table.definition;
    let reconciler = |definition: &TableDefinition| {
        let name = definition.reconciler.as_deref();
        name.unwrap_or(table_spec::NO_RECONCILER).to_owned()
    };
    let is_lost = changes::makes_unreadable(&service.catalog(), before, definition);
    if !is_lost && before.n == definition.n {
        return Ok(None);
    }
    if !service.may_hold_items(table.id).await {
        return Ok(None);
    }
    if is_lost && !is_confirmed {
        let (from, to) = (reconciler(before), reconciler(definition));
        let detail = format!(
            "the items of {name} are stored as {from} keeps them, and could not be read with \
             {to}; nothing was changed. To change other settings only, PATCH them; to do this all \
             the same, add ?confirm={name}"
        );
        return Err(Problem::new(Code::NeedsConfirm, detail));
    }
    Ok((before.n != definition.n).then(|| {
        format!(
            "n goes from {} to {} while the table holds items: until their copies have moved, \
             some seconds for a small table, reads may miss items",
            before.n, definition.n
        )
    }))
}

/// Validates a definition against the existing table and the catalog's reconcilers.
fn check(
    service: &Node,
    name: &str,
    existing: Option<&Table>,
    definition: &TableDefinition,
) -> Result<(), Problem> {
    if definition.schema.is_none() && !table_spec::is_name(name) {
        return Err(no_name());
    }
    if existing.is_some_and(|existing| existing.definition.schema != definition.schema) {
        return Err(invalid(
            "schema: only the DynamoDB API changes it, by UpdateTable; PATCH changes only what it \
             names, and leaves this as it is",
        ));
    }
    if existing.is_some_and(|existing| existing.definition.sort_keys != definition.sort_keys) {
        return Err(invalid(
            "sort_keys is fixed when a table is made: the items that are there would lose \
             their names; PATCH changes only what it names, and leaves this as it is",
        ));
    }
    if let Some(existing) = existing
        && existing.definition.consistency != definition.consistency
    {
        return Err(invalid(TableSpecError::fixed(&existing.definition)));
    }
    if existing.is_some_and(|existing| definition.moved_to.as_ref() == Some(&existing.name)) {
        return Err(invalid("moved_to: a table cannot take its own place"));
    }
    let catalog = service.catalog();
    let Some(reconciler) = &definition.reconciler else {
        return Ok(());
    };
    let known = catalog.reconciler(reconciler).ok_or_else(|| {
        invalid(format_args!(
            "reconciler is {reconciler:?}, which nobody uploaded; GET /v1/reconcilers lists them"
        ))
    })?;
    let digest = definition.reconciler_digest.unwrap_or(known.current);
    match known.module(digest) {
        None if definition.reconciler_digest.is_some() => Err(invalid(format_args!(
            "reconciler_digest is {digest}, which {reconciler:?} never had"
        ))),
        Some(module) => match module.misfit(reconciler, definition) {
            None => Ok(()),
            Some((why, advice)) => Err(invalid(format_args!("reconciler: {why}; {advice}"))),
        },
        None => Ok(()),
    }
}

/// Returns warnings about settings that are valid but probably unintended.
fn warnings(service: &Node, definition: &TableDefinition) -> Vec<String> {
    if definition.is_strict() {
        return warnings_of_strict(service);
    }
    let view = service.cluster_view();
    let members = view.members.iter();
    let members = members.filter(|member| member.status != "removed").count();
    let n = definition.n;
    let mut warnings = Vec::new();
    if n as usize > members {
        warnings.push(format!(
            "n is {n}, but the cluster has {members} members: items have fewer replicas until \
             more join"
        ));
    }
    if definition.reads_need_all() && members > 1 {
        warnings.push(format!(
            "reads need all {n} copies of an item: while a node restarts, those of which it has one \
             are answered 503; with n = 3, or r = 1 and w = {n}, they are not"
        ));
    }
    for (what, key, size) in [("writes", "w", definition.w), ("reads", "r", definition.r)] {
        let needed = size.resolve(n).unwrap_or(n);
        if needed as usize > members {
            warnings.push(format!(
                "{key} needs {needed} nodes and there is {members}: {what} are refused until more \
                 join; a table for a single node has n = 1"
            ));
        }
    }
    warnings
}

/// Returns a warning if the cluster has too few nodes to replicate strict tables fully.
fn warnings_of_strict(service: &Node) -> Vec<String> {
    let (copies, wanted) = service.strict_copies();
    let warning = match copies {
        _ if copies >= wanted => return Vec::new(),
        2 => {
            "the cluster has two nodes, and strict tables need both of them: while one is away, none \
             can be used, until a third one joins"
        }
        _ => {
            "the cluster has fewer nodes than replicas, so items have fewer copies until more nodes \
             join"
        }
    };
    vec![warning.to_owned()]
}

async fn delete(service: &Node, name: Option<String>, call: &Call<'_>) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &["confirm", "timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_CHANGE_TIMEOUT_MS)?;
    let name = name
        .filter(|name| service.tables().contains_key(name.as_str()))
        .ok_or_else(|| no_such_table(service))?;
    if query.get("confirm") != Some(name.as_str()) {
        return Err(Problem::bad_request(format_args!(
            "deleting a table deletes its items; add ?confirm={name} if that is what you want"
        )));
    }
    let change = CatalogChange::DeleteTable { name: name.as_str().into() };
    publish(service, call, change, timeout_ms).await?;
    let mut response = hyper::Response::new(super::Body::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    Ok(response)
}
