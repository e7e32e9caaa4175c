//! `BatchGetItem` and `BatchWriteItem`.
//!
//! Guarantees: the whole request is validated before any of it is executed. Each item then succeeds
//! or fails independently, and failed items are returned as unprocessed. If all items fail, the
//! request returns an error.

use kinfold_attributes::{json, size_of_item};
use kinfold_protocol::strict::request::{Ask, Refusal, Response};
use serde_json::value::RawValue;

use crate::context::Context;
use crate::cost::Bill;
use crate::error::{self, Error, Kind, Result};
use crate::keys::{Place, has_twice};
use crate::members::{Bounds, Members, shortened, table_name};
use crate::reads::{Showing, attributes, found};
use crate::reply::Reply;
use crate::writes::{Verb, Wish, metrics_of, wants_metrics};

/// Maximum number of keys in a `BatchGetItem` request.
const MAX_GETS: usize = 100;
const MAX_WRITES: usize = 25;
/// Maximum total size of the items in a `BatchGetItem` response, in bytes.
const MAX_ANSWER_BYTES: usize = 16 << 20;

/// Returns the `RequestItems` parameter. Fails if it names no table.
fn tables<'j>(request: &Members<'j>, operation: &str) -> Result<Members<'j>> {
    let tables = request.object("RequestItems")?.unwrap_or_default();
    let is_empty = tables.names().next().is_none();
    match is_empty {
        true => Err(error::no_request_items(operation)),
        false => Ok(tables),
    }
}

/// Returns whether `error` is transient, so that the client can retry the item.
fn is_passing(error: &Error) -> bool {
    matches!(error.kind, Kind::Throttling | Kind::Internal | Kind::Conflict)
}

/// The part of a `BatchGetItem` request that addresses one table.
struct Gets<'j> {
    /// The table name or ARN, exactly as given in the request.
    named: String,
    request: Members<'j>,
    showing: Showing,
    keys: Vec<&'j RawValue>,
}

fn read_gets<'j>(request: &Members<'j>, mut bounds: Bounds) -> Result<Vec<Gets<'j>>> {
    let tables = tables(request, "BatchGetItem")?;
    let mut all = Vec::new();
    for named in tables.names() {
        table_name(named, "requestItems")?;
        let request = tables.object(named)?.unwrap_or_default();
        let keys: Vec<&RawValue> = request.get("Keys")?.unwrap_or_default();
        let place = format!("RequestItems.{named}.member.Keys");
        match keys.len() {
            0 => bounds.add_unshown(&place, error::below("length", 1)),
            1..=MAX_GETS => {}
            _ => bounds.add_unshown(&place, error::above("length", MAX_GETS)),
        }
        all.push(Gets { named: named.to_owned(), showing: Showing::of(&request)?, request, keys });
    }
    bounds.done()?;
    match all.iter().map(|gets| gets.keys.len()).sum() {
        0..=MAX_GETS => Ok(all),
        _ => Err(error::too_many_items("BatchGetItem")),
    }
}

pub async fn get(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let mut bill = Bill::of(&mut bounds, request)?;
    let all = read_gets(request, bounds)?;
    let mut places: Vec<Place> = Vec::new();
    for gets in &all {
        let table = table_name(&gets.named, "requestItems")?;
        for key in &gets.keys {
            places.push(context.readable(&table, &json::read_item(key.get().as_bytes())?)?);
        }
    }
    if has_twice(places.iter()) {
        return Err(error::key_twice());
    }
    let told = context.node.stricts(places.iter().map(|it| it.ask(Ask::Get)).collect());
    let mut told = places.iter().zip(told.await);
    let (mut responses, mut unprocessed) = (Reply::default(), Reply::default());
    let (mut bytes, mut failures) = (0, Vec::new());
    for gets in all {
        let (mut items, mut left) = (Vec::new(), Vec::new());
        for (key, (place, response)) in gets.keys.iter().zip(told.by_ref()) {
            match found(response) {
                Ok(item) => {
                    bytes +=
                        item.as_ref().map(attributes).transpose()?.as_ref().map_or(0, size_of_item);
                    match bytes {
                        0..=MAX_ANSWER_BYTES => {
                            items.extend(gets.showing.show(
                                context,
                                &mut bill,
                                place,
                                item.as_ref(),
                            )?);
                        }
                        _ => left.push(key.get().to_owned()),
                    }
                }
                Err(error) => {
                    left.push(key.get().to_owned());
                    failures.push(error);
                }
            }
        }
        responses = responses.with_list(&gets.named, items);
        if !left.is_empty() {
            let kept = [
                "AttributesToGet",
                "ConsistentRead",
                "ExpressionAttributeNames",
                "ProjectionExpression",
            ];
            let keep = |again: Reply, name| again.with_json(name, gets.request.json(name));
            let again = kept.into_iter().fold(Reply::default(), keep);
            unprocessed = unprocessed.with_object(&gets.named, again.with_list("Keys", left));
        }
    }
    give_up(failures, places.len())?;
    let reply = Reply::default().with_object("Responses", responses);
    Ok(bill.list_in(reply.with_object("UnprocessedKeys", unprocessed)))
}

/// Returns an error if all `item_count` items failed or if any failure is not retryable.
fn give_up(failures: Vec<Error>, items: usize) -> Result<()> {
    let is_all = failures.len() == items;
    let fatal = failures.into_iter().find(|error| is_all || !is_passing(error));
    fatal.map_or(Ok(()), Err)
}

/// Parses the requests of a `BatchWriteItem`, grouped by table name or ARN.
fn read_writes<'j>(
    request: &Members<'j>,
    mut bounds: Bounds,
) -> Result<Vec<(String, Vec<&'j RawValue>)>> {
    let tables = tables(request, "BatchWriteItem")?;
    let mut all = Vec::new();
    for named in tables.names() {
        table_name(named, "requestItems")?;
        let requests: Vec<&RawValue> = tables.get(named)?.unwrap_or_default();
        if !(1..=MAX_WRITES).contains(&requests.len()) {
            let shown = format!("{{{named}={}}}", shortened(tables.json(named).unwrap_or("[]")));
            let (most, least) = (error::above("length", MAX_WRITES), error::below("length", 1));
            bounds.add(Some(shown), "requestItems", error::map_value(most.message, least.message));
        }
        all.push((named.to_owned(), requests));
    }
    bounds.done()?;
    match all.iter().map(|(_, requests)| requests.len()).sum() {
        0..=MAX_WRITES => Ok(all),
        _ => Err(error::too_many_items("BatchWriteItem")),
    }
}

fn wish(table: &str, request: &RawValue) -> Result<Wish> {
    let request = Members::parse(request.get().as_bytes())?;
    let (verb, request, member) =
        match (request.object("PutRequest")?, request.object("DeleteRequest")?) {
            (Some(put), None) => (Verb::Put, put, "Item"),
            (None, Some(delete)) => (Verb::Delete, delete, "Key"),
            _ => return Err(error::one_action("PutRequest and DeleteRequest")),
        };
    let attributes = request.item(member)?.ok_or_else(|| error::required(member))?;
    Wish::plain(&table_name(table, "requestItems")?, verb, attributes)
}

pub async fn write(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let mut bill = Bill::of(&mut bounds, request)?;
    let wants_metrics = wants_metrics(&mut bounds, request)?;
    let all = read_writes(request, bounds)?;
    let wishes = all.iter().flat_map(|(table, all)| all.iter().map(|it| wish(table, it)));
    let wishes = wishes.collect::<Result<Vec<Wish>>>()?;
    let writes = wishes.into_iter().map(|wish| context.prepare(wish, &bill));
    let writes = writes.collect::<Result<Vec<_>>>()?;
    if has_twice(writes.iter().map(|write| &write.place)) {
        return Err(error::key_twice());
    }
    let invocation = context.invocation();
    let questions = writes.iter().map(|it| it.question(context, invocation.as_ref()));
    let told = context.node.stricts(questions.collect()).await;
    // A write with an unknown outcome must not be reported as unprocessed. Fail the call instead:
    // the SDK's retry is deduplicated and returns the outcome.
    if told.contains(&Response::Refused(Refusal::QuorumUnmet { may_be_done: true })) {
        return Err(error::outcome_unknown());
    }
    let mut told = writes.iter().zip(told);
    let (mut unprocessed, mut failures) = (Reply::default(), Vec::new());
    for (named, requests) in all {
        let mut left = Vec::new();
        for request in requests {
            let (write, response) = told.next().expect("each request is answered");
            if let Err(error) = write.outcome(context, response, &mut bill).await {
                left.push(request.get().to_owned());
                failures.push(error);
            }
        }
        if !left.is_empty() {
            unprocessed = unprocessed.with_list(&named, left);
        }
    }
    give_up(failures, writes.len())?;
    let metrics = wants_metrics.then(|| metrics_of(&writes)).flatten();
    let reply = Reply::default().with_object("UnprocessedItems", unprocessed);
    Ok(bill.list_in(reply.with_json("ItemCollectionMetrics", metrics)))
}
