//! `BatchGetItem` and `BatchWriteItem`.
//!
//! Guarantees: the whole request is validated before any of it is executed. Each item then succeeds
//! or fails independently, and failed or throttled items are returned as unprocessed. If no item
//! succeeds, the request returns an error.

use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::{json, size_of_item};
use kinfold_strict::request::{RequestKind, Response, WriteOutcome};
use serde_json::value::RawValue;

use crate::context::RequestContext;
use crate::cost::ConsumedCapacity;
use crate::error::{self, Error, ErrorKind, Result};
use crate::keys::{ItemLocation, has_duplicates};
use crate::params::{ParamValidator, Params, parse_table_name, truncate_list};
use crate::reads::{ReadOptions, decode_attributes, item_from_response};
use crate::reply::JsonObject;
use crate::retries;
use crate::writes::{WriteKind, WriteRequest, collection_metrics_by_table, wants_metrics};

/// Maximum number of keys in a `BatchGetItem` request.
const MAX_BATCH_GETS: usize = 100;
const MAX_BATCH_WRITES: usize = 25;
/// Maximum total size of the items in a `BatchGetItem` response, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

/// Returns the `RequestItems` parameter. Fails if it names no table.
fn request_items<'j>(request: &Params<'j>, operation: &str) -> Result<Params<'j>> {
    let tables = request.object("RequestItems")?.unwrap_or_default();
    let is_empty = tables.names().next().is_none();
    if is_empty { Err(error::no_request_items(operation)) } else { Ok(tables) }
}

/// Returns whether `error` is transient, so that the client can retry the item.
fn is_retryable(error: &Error) -> bool {
    matches!(
        error.kind,
        ErrorKind::Throttling | ErrorKind::Internal | ErrorKind::TransactionConflict
    )
}

/// Keeps the items that the rate limits admitted.
fn only_admitted<T>(items: Vec<T>, admitted: &[bool]) -> Vec<T> {
    items
        .into_iter()
        .zip(admitted)
        .filter_map(|(item, is_admitted)| is_admitted.then_some(item))
        .collect()
}

/// The part of a `BatchGetItem` request that addresses one table.
struct TableGetRequests<'j> {
    /// The table name or ARN, exactly as given in the request.
    table_ref: String,
    request: Params<'j>,
    read_options: ReadOptions,
    keys: Vec<&'j RawValue>,
}

fn parse_gets<'j>(
    request: &Params<'j>,
    mut validator: ParamValidator,
) -> Result<Vec<TableGetRequests<'j>>> {
    let tables = request_items(request, "BatchGetItem")?;
    let (mut by_table, mut total_count) = (Vec::new(), 0);
    for table_ref in tables.names() {
        parse_table_name(table_ref, "requestItems")?;
        let request = tables.object(table_ref)?.unwrap_or_default();
        let key_count = request.list_len("Keys")?;
        let param_path = format!("RequestItems.{table_ref}.member.Keys");
        match key_count {
            0 => validator
                .add_violation_without_value(&param_path, error::below_minimum("length", 1)),
            1..=MAX_BATCH_GETS => {}
            _ => validator.add_violation_without_value(
                &param_path,
                error::above_maximum("length", MAX_BATCH_GETS),
            ),
        }
        total_count += key_count;
        if key_count > 0 && total_count <= MAX_BATCH_GETS {
            by_table.push(TableGetRequests {
                table_ref: table_ref.to_owned(),
                read_options: ReadOptions::from_request(&request)?,
                keys: request.get("Keys")?.unwrap_or_default(),
                request,
            });
        }
    }
    validator.finish()?;
    match total_count {
        0..=MAX_BATCH_GETS => Ok(by_table),
        _ => Err(error::too_many_items("BatchGetItem")),
    }
}

pub async fn batch_get_item(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    let by_table = parse_gets(request, validator)?;
    let mut locations: Vec<ItemLocation> = Vec::new();
    for table_gets in &by_table {
        let table = parse_table_name(&table_gets.table_ref, "requestItems")?;
        for key in &table_gets.keys {
            locations
                .push(context.authorize_read(&table, &json::parse_item(key.get().as_bytes())?)?);
        }
    }
    if has_duplicates(locations.iter()) {
        return Err(error::duplicate_keys());
    }
    let admitted = context
        .admit_each(locations.iter().map(|location| (&*location.table, usage::SINGLE_READ)))?;
    let locations = only_admitted(locations, &admitted);
    let tables = Vec::from_iter(locations.iter().map(|location| location.table.id));
    let _reads = context.reserve_reads(&tables).await?;
    let results = context.node.requests.execute_strict_batch(
        locations.iter().map(|location| location.request(RequestKind::Get)).collect(),
    );
    let (mut results, mut admitted) = (locations.iter().zip(results.await), admitted.into_iter());
    let (mut responses, mut unprocessed) = (JsonObject::default(), JsonObject::default());
    let (mut bytes, mut failures) = (0, Vec::new());
    for table_gets in by_table {
        let (mut items, mut unprocessed_keys) = (Vec::new(), Vec::new());
        for (key, is_admitted) in table_gets.keys.iter().zip(admitted.by_ref()) {
            if !is_admitted {
                unprocessed_keys.push(key.get().to_owned());
                continue;
            }
            let (location, response) = results.next().expect("one response per request");
            match item_from_response(response) {
                Ok(item) => {
                    bytes += item
                        .as_ref()
                        .map(decode_attributes)
                        .transpose()?
                        .as_ref()
                        .map_or(0, size_of_item);
                    match bytes {
                        0..=MAX_RESPONSE_BYTES => {
                            items.extend(table_gets.read_options.render_item(
                                context,
                                &mut capacity,
                                location,
                                item.as_ref(),
                            )?);
                        }
                        _ => unprocessed_keys.push(key.get().to_owned()),
                    }
                }
                Err(error) => {
                    unprocessed_keys.push(key.get().to_owned());
                    failures.push(error);
                }
            }
        }
        responses = responses.with_list(&table_gets.table_ref, items);
        if !unprocessed_keys.is_empty() {
            let echoed_params = [
                "AttributesToGet",
                "ConsistentRead",
                "ExpressionAttributeNames",
                "ProjectionExpression",
            ];
            let echo_param = |retry_request: JsonObject, name| {
                retry_request.with_json(name, table_gets.request.raw_json(name))
            };
            let retry_request = echoed_params.into_iter().fold(JsonObject::default(), echo_param);
            unprocessed = unprocessed.with_object(
                &table_gets.table_ref,
                retry_request.with_list("Keys", unprocessed_keys),
            );
        }
    }
    check_failures(failures, locations.len())?;
    let reply = JsonObject::default().with_object("Responses", responses);
    Ok(capacity.add_list_to_response(reply.with_object("UnprocessedKeys", unprocessed)))
}

/// Returns an error if all `item_count` items failed or if any failure is not retryable.
fn check_failures(failures: Vec<Error>, item_count: usize) -> Result<()> {
    let all_failed = failures.len() == item_count;
    let fatal_error = failures.into_iter().find(|error| all_failed || !is_retryable(error));
    fatal_error.map_or(Ok(()), Err)
}

/// Parses the requests of a `BatchWriteItem`, grouped by table name or ARN.
fn parse_writes<'j>(
    request: &Params<'j>,
    mut validator: ParamValidator,
) -> Result<Vec<(String, Vec<&'j RawValue>)>> {
    let tables = request_items(request, "BatchWriteItem")?;
    let (mut by_table, mut total_count) = (Vec::new(), 0);
    for table_ref in tables.names() {
        parse_table_name(table_ref, "requestItems")?;
        let write_count = tables.list_len(table_ref)?;
        if !(1..=MAX_BATCH_WRITES).contains(&write_count) {
            let displayed_value = format!(
                "{{{table_ref}={}}}",
                truncate_list(tables.raw_json(table_ref).unwrap_or("[]"))
            );
            let (too_long, too_short) = (
                error::above_maximum("length", MAX_BATCH_WRITES),
                error::below_minimum("length", 1),
            );
            validator.add_violation(
                Some(displayed_value),
                "requestItems",
                error::map_value_constraint(too_long.message, too_short.message),
            );
        }
        total_count += write_count;
        if write_count > 0 && total_count <= MAX_BATCH_WRITES {
            by_table.push((table_ref.to_owned(), tables.get(table_ref)?.unwrap_or_default()));
        }
    }
    validator.finish()?;
    match total_count {
        0..=MAX_BATCH_WRITES => Ok(by_table),
        _ => Err(error::too_many_items("BatchWriteItem")),
    }
}

fn parse_write_request(table: &str, request: &RawValue) -> Result<WriteRequest> {
    let request = Params::parse(request.get().as_bytes())?;
    let (write_kind, request, param) =
        match (request.object("PutRequest")?, request.object("DeleteRequest")?) {
            (Some(put), None) => (WriteKind::Put, put, "Item"),
            (None, Some(delete)) => (WriteKind::Delete, delete, "Key"),
            _ => return Err(error::exactly_one_action("PutRequest and DeleteRequest")),
        };
    let attributes = request.item(param)?.ok_or_else(|| error::required(param))?;
    WriteRequest::unconditional(&parse_table_name(table, "requestItems")?, write_kind, attributes)
}

pub async fn batch_write_item(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let mut capacity = ConsumedCapacity::from_request(&mut validator, request)?;
    let wants_metrics = wants_metrics(&mut validator, request)?;
    let entries = parse_writes(request, validator)?;
    let write_requests = entries
        .iter()
        .flat_map(|(table, entries)| entries.iter().map(|entry| parse_write_request(table, entry)));
    let write_requests = write_requests.collect::<Result<Vec<WriteRequest>>>()?;
    let writes = write_requests
        .into_iter()
        .map(|write_request| context.prepare_write(write_request, &capacity));
    let writes = writes.collect::<Result<Vec<_>>>()?;
    if has_duplicates(writes.iter().map(|write| &write.location)) {
        return Err(error::duplicate_keys());
    }
    // As on AWS, a malformed item fails the batch before anything is written.
    if !retries::is_retry(context.call) {
        for write in &writes {
            write.check_json_schema(context).await?;
        }
    }
    let invocation = context.invocation();
    let admitted = context.admit_batch_writes(&writes, invocation.as_ref())?;
    let writes = only_admitted(writes, &admitted);
    let strict_requests =
        writes.iter().map(|entry| entry.to_strict_request(context, invocation.as_ref()));
    let results = context.node.requests.execute_strict_batch(strict_requests.collect()).await;
    // A write with an unknown outcome must not be reported as unprocessed. Fail the call instead:
    // the SDK's retry is deduplicated and returns the outcome.
    for result in &results {
        if let Response::Rejected(rejection) = result
            && rejection.may_have_applied()
        {
            return Err(rejection.clone().into());
        }
    }
    let (mut results, mut admitted) = (writes.iter().zip(results), admitted.into_iter());
    let (mut unprocessed, mut failures) = (JsonObject::default(), Vec::new());
    for (table_ref, requests) in entries {
        let mut unprocessed_requests = Vec::new();
        for (request, is_admitted) in requests.into_iter().zip(admitted.by_ref()) {
            if !is_admitted {
                unprocessed_requests.push(request.get().to_owned());
                continue;
            }
            let (write, response) = results.next().expect("one response per request");
            let is_invalid = matches!(
                response,
                Response::Written { outcome: WriteOutcome::ValueRejected { .. }, .. }
            );
            if let Err(error) = write.handle_response(context, response, &mut capacity).await {
                if is_invalid {
                    return Err(error::batch_write_rejected(error.message));
                }
                unprocessed_requests.push(request.get().to_owned());
                failures.push(error);
            }
        }
        if !unprocessed_requests.is_empty() {
            unprocessed = unprocessed.with_list(&table_ref, unprocessed_requests);
        }
    }
    // A rejection of the whole call would hide the writes that were applied, so failed items are
    // returned as unprocessed. But an earlier attempt may have applied those of a retry.
    let (all_failed, is_retry) = (failures.len() == writes.len(), retries::is_retry(context.call));
    let fails_call = |error: &Error| all_failed || (is_retry && is_retryable(error));
    if let Some(error) = failures.into_iter().find(fails_call) {
        return Err(error);
    }
    let metrics = wants_metrics.then(|| collection_metrics_by_table(&writes)).flatten();
    let reply = JsonObject::default().with_object("UnprocessedItems", unprocessed);
    Ok(capacity.add_list_to_response(reply.with_json("ItemCollectionMetrics", metrics)))
}
