//! PartiQL: `ExecuteStatement`, `BatchExecuteStatement` and `ExecuteTransaction`.
//!
//! Statements are translated into the same reads and writes that the other operations use.
//! `statements` is the parser, and `select` executes paginated reads.
//!
//! Guarantees: `INSERT` never overwrites an item, and `UPDATE` never creates one.

mod select;
pub mod statements;

use kinfold_attributes::condition::Condition;
use kinfold_attributes::item_write::ReturnValues;
use kinfold_attributes::path::Path;
use kinfold_attributes::{Attributes, json};
use kinfold_cluster::access::Action;

use self::select::{PageTokens, possible_values, project_selection};
use self::statements::{Statement, StatementKind};
use crate::context::RequestContext;
use crate::cost::ConsumedCapacity;
use crate::error::{self, Error, ErrorKind, Result};
use crate::params::{ParamValidator, Params, parse_table_name};
use crate::query::ScanParams;
use crate::reads::ReadOptions;
use crate::reply::JsonObject;
use crate::retries;
use crate::transactions::{
    IdempotencyToken, build_response, parse_actions, read_snapshot, write_atomically,
};
use crate::writes::{WriteKind, WriteRequest, wants_item_on_failure};

/// Maximum length of a PartiQL statement, in characters.
const MAX_STATEMENT_CHARS: i64 = 8_192;
const MAX_BATCH_STATEMENTS: i64 = 25;

/// A parsed PartiQL statement and its per-statement options.
struct StatementRequest {
    statement: Statement,
    is_consistent: bool,
    return_item_on_failure: bool,
}

impl StatementRequest {
    fn from_request(request: &Params<'_>, validator: ParamValidator) -> Result<Self> {
        Self::from_batch_entry(request, validator)?
    }

    /// Parses one statement of a batch. The outer error is a violation of the API model, which
    /// rejects the whole request. The inner error affects only this statement.
    fn from_batch_entry(
        request: &Params<'_>,
        mut validator: ParamValidator,
    ) -> Result<Result<Self>> {
        let text = validator.required_string(request, "Statement", 1..=MAX_STATEMENT_CHARS)?;
        let return_item_on_failure = wants_item_on_failure(&mut validator, request)?;
        if request.has("Parameters") {
            validator.check_length(
                "Parameters",
                "[]",
                request.list_len("Parameters")?,
                1..=i64::MAX,
            );
        }
        validator.finish()?;
        let is_consistent = request.get("ConsistentRead")?.unwrap_or(false);
        match request.values("Parameters") {
            Err(error) if error.kind == ErrorKind::Serialization => Err(error),
            parameters => Ok(parameters.and_then(|parameters| {
                let mut statement = Statement::parse(&text, parameters)?;
                statement.table = parse_table_name(&statement.table, "tableName")?;
                Ok(StatementRequest { statement, is_consistent, return_item_on_failure })
            })),
        }
    }

    fn is_read(&self) -> bool {
        matches!(self.statement.kind, StatementKind::Select { .. })
    }

    fn is_insert(&self) -> bool {
        matches!(self.statement.kind, StatementKind::Insert(_))
    }

    fn returns_item(&self) -> bool {
        matches!(
            self.statement.kind,
            StatementKind::Update(_, returned) | StatementKind::Delete(returned)
                if returned != ReturnValues::Nothing
        )
    }

    /// Extracts the primary key from the `WHERE` clause. Fails unless the clause identifies exactly
    /// one item.
    fn primary_key(&self, context: &RequestContext<'_>, action: Action) -> Result<Attributes> {
        let table = context.table(&self.statement.table, action)?;
        let condition =
            self.statement.condition.as_ref().filter(|_| self.statement.index.is_none());
        let single_value = |name: &String| match possible_values(condition?, name)?[..] {
            [value] => Some((name.clone(), value.clone())),
            _ => None,
        };
        let key: Option<Attributes> =
            table.shape().keys.iter().map(|key| single_value(&key.name)).collect();
        key.ok_or_else(error::where_missing_key)
    }

    /// Converts a single-item `SELECT` into the table name, key and options of a point read.
    fn to_point_read(
        &self,
        context: &RequestContext<'_>,
        is_consistent: bool,
    ) -> Result<(String, Attributes, ReadOptions)> {
        let read_options = ReadOptions { projection: None, is_consistent };
        Ok((self.statement.table.clone(), self.primary_key(context, Action::Read)?, read_options))
    }

    /// Applies a `SELECT`'s filter and projection to the item that was read. Returns `None` if the
    /// item is absent or does not match.
    fn filter_and_project(&self, found_item: Option<String>) -> Result<Option<String>> {
        let (Some(found_item), StatementKind::Select { paths, .. }) =
            (found_item, &self.statement.kind)
        else {
            return Ok(None);
        };
        let item = json::parse_item(found_item.as_bytes())?;
        let matches =
            self.statement.condition.as_ref().is_none_or(|condition| condition.evaluate(&item));
        Ok(matches.then(|| project_selection(paths.as_deref(), &item)))
    }

    /// Converts an `INSERT`, `UPDATE`, `DELETE` or `EXISTS` statement into a write request.
    fn into_write_request(self, context: &RequestContext<'_>) -> Result<WriteRequest> {
        let table = context.table(&self.statement.table, Action::Write)?;
        let not_exists_condition =
            Condition::Exists(Path::top_level(&table.shape().keys.partition.name)).negated();
        let key = self.primary_key(context, Action::Write);
        let unconditional_write = |write_kind, attributes| {
            WriteRequest::unconditional(&table.name, write_kind, attributes)
        };
        // Use the `WHERE` clause as the write condition. The clause tests the key attributes, so
        // the condition fails if the item does not exist.
        let condition = self.statement.condition;
        let (request, condition) = match self.statement.kind {
            StatementKind::Insert(item) => {
                (unconditional_write(WriteKind::Put, item)?, Some(not_exists_condition))
            }
            StatementKind::Update(update, return_values) => (
                WriteRequest {
                    update,
                    return_values,
                    ..unconditional_write(WriteKind::Update, key?)?
                },
                condition,
            ),
            StatementKind::Delete(
                return_values @ (ReturnValues::Nothing | ReturnValues::AllOld),
            ) => {
                let absent_or_matches =
                    Condition::Any([not_exists_condition].into_iter().chain(condition).collect());
                (
                    WriteRequest { return_values, ..unconditional_write(WriteKind::Delete, key?)? },
                    Some(absent_or_matches),
                )
            }
            StatementKind::Delete(_) => return Err(error::bad_return_values()),
            StatementKind::Exists | StatementKind::Select { .. } => {
                (unconditional_write(WriteKind::ConditionCheck, key?)?, condition)
            }
        };
        Ok(WriteRequest {
            condition,
            return_item_on_failure: self.return_item_on_failure,
            ..request
        })
    }

    /// Executes a single-item statement outside a transaction. Returns the JSON of the item to
    /// return, if any.
    async fn execute(
        self,
        context: &RequestContext<'_>,
        capacity: &mut ConsumedCapacity,
    ) -> Result<Option<String>> {
        if self.is_read() {
            let (table, key, read_options) = self.to_point_read(context, self.is_consistent)?;
            let location = context.prepare_read(&table, &key)?;
            let found_item = context.read_item(&location).await?;
            return self.filter_and_project(read_options.render_item(
                context,
                capacity,
                &location,
                found_item.as_ref(),
            )?);
        }
        if matches!(self.statement.kind, StatementKind::Exists) {
            return Err(error::exists_outside_transaction());
        }
        let is_insert = self.is_insert();
        let write = context.prepare_write(self.into_write_request(context)?, capacity)?;
        context
            .execute_write(&write, capacity)
            .await
            .map_err(|error| map_insert_error(is_insert, error))
    }
}

/// Maps the failed condition of an `INSERT` to `DuplicateItemException`.
fn map_insert_error(is_insert: bool, error: Error) -> Error {
    match error.kind {
        ErrorKind::ConditionFailed if is_insert => error::duplicate_item(),
        _ => error,
    }
}

/// Returns true if all statements are reads and false if all are writes. Fails on a mix of both.
fn is_read_only<'a>(requests: impl Iterator<Item = &'a StatementRequest>) -> Result<bool> {
    let is_read: Vec<bool> = requests.map(StatementRequest::is_read).collect();
    match (is_read.contains(&true), is_read.contains(&false)) {
        (true, true) => Err(error::reads_and_writes()),
        (is_read, _) => Ok(is_read),
    }
}

pub async fn execute_statement(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    let limit = validator.integer(request, "Limit", 1..=i64::MAX)?;
    let statement_request = StatementRequest::from_request(request, validator)?;
    let next_token = request.string("NextToken")?;
    let Statement { table, index, condition, kind: StatementKind::Select { paths, order } } =
        statement_request.statement
    else {
        if next_token.is_some() {
            return Err(error::bad_next_token());
        }
        let item_json = statement_request.execute(context, &mut capacity).await?;
        return Ok(capacity.add_to_response(JsonObject::default().with_list("Items", item_json)));
    };
    let text = request.string("Statement")?.unwrap_or_default();
    let tokens = PageTokens::new(&text, request.values("Parameters")?);
    let scan_params = ScanParams {
        table,
        index,
        select: None,
        limit,
        exclusive_start_key: next_token.map(|token| tokens.decode(&token)).transpose()?,
        filter: condition,
        read_options: ReadOptions {
            projection: paths,
            is_consistent: statement_request.is_consistent,
        },
        capacity,
    };
    select::select(context, scan_params, &order, &tokens).await
}

pub async fn batch_execute_statement(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let statements = validator.required_list(request, "Statements", 1..=MAX_BATCH_STATEMENTS)?;
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    validator.finish()?;
    let requests: Vec<Result<StatementRequest>> = statements
        .iter()
        .map(|entry| StatementRequest::from_batch_entry(entry, ParamValidator::default()))
        .collect::<Result<_>>()?;
    let is_write_retry =
        !is_read_only(requests.iter().flatten())? && retries::is_retry(context.call);
    let mut written_keys = std::collections::BTreeSet::new();
    for statement_request in
        requests.iter().flatten().filter(|statement_request| !statement_request.is_read())
    {
        let table = context.find_table(&statement_request.statement.table);
        let key = match (&statement_request.statement.kind, table) {
            (StatementKind::Insert(item), Some(table)) => {
                Some(crate::keys::key_attributes(item, table.shape().keys.iter()))
            }
            _ => statement_request.primary_key(context, Action::Write).ok(),
        };
        if key.is_some_and(|key| {
            !written_keys.insert((&statement_request.statement.table, json::serialize_item(&key)))
        }) {
            return Err(error::duplicate_keys());
        }
    }
    let mut responses = Vec::new();
    for statement_request in requests {
        let table = statement_request
            .as_ref()
            .ok()
            .map(|statement_request| statement_request.statement.table.clone());
        let outcome = match statement_request {
            Ok(statement_request) => statement_request.execute(context, &mut capacity).await,
            Err(error) => Err(error),
        };
        let outcome = outcome.map_err(|error| match error.kind {
            // Applications resubmit throttled statements, which an earlier attempt may have applied.
            ErrorKind::Throttling | ErrorKind::Internal if is_write_retry => {
                Error { kind: ErrorKind::Internal, ..retries::with_unknown_outcome(error) }
            }
            _ => error,
        });
        let reply = JsonObject::from_field("TableName", table);
        responses.push(match outcome {
            Ok(item_json) => reply.with_json("Item", item_json),
            Err(Error { kind, message, extra_fields, .. }) => reply.with_object(
                "Error",
                extra_fields.with("Code", kind.reason_code()).with("Message", message),
            ),
        });
    }
    Ok(capacity.add_list_to_response(
        JsonObject::default()
            .with_list("Responses", responses.into_iter().map(JsonObject::into_json)),
    ))
}

pub async fn execute_transaction(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let (statements, capacity) = parse_actions(&mut validator, request, "TransactStatements")?;
    let token =
        IdempotencyToken::from_request(context, &mut validator, request, "TransactStatements")?;
    validator.finish()?;
    let requests = statements
        .iter()
        .map(|entry| StatementRequest::from_request(entry, ParamValidator::default()));
    let requests = requests.collect::<Result<Vec<StatementRequest>>>()?;
    if requests.iter().any(StatementRequest::returns_item) {
        return Err(error::returning_in_transaction());
    }
    let is_read = is_read_only(requests.iter())?;
    let mut capacity = capacity.for_transaction(!is_read);
    if is_read {
        let gets = requests
            .iter()
            .map(|entry| entry.to_point_read(context, true))
            .collect::<Result<Vec<_>>>()?;
        let fetched_json = read_snapshot(context, &gets, &mut capacity).await?;
        let item_json =
            requests.iter().zip(fetched_json).map(|(statement_request, fetched_json)| {
                statement_request.filter_and_project(fetched_json)
            });
        return Ok(build_response(item_json.collect::<Result<_>>()?, &capacity));
    }
    let is_insert: Vec<bool> = requests.iter().map(StatementRequest::is_insert).collect();
    let write_requests = requests
        .into_iter()
        .map(|entry| entry.into_write_request(context))
        .collect::<Result<_>>()?;
    let map_error = |index: usize, error| map_insert_error(is_insert[index], error);
    write_atomically(context, write_requests, (token, &mut capacity), map_error).await?;
    Ok(build_response(Vec::new(), &capacity))
}
