//! `TransactWriteItems` and `TransactGetItems`, built on strict-table transactions.
//!
//! The idempotency token is written as an extra put-if-absent in the same transaction, to a hidden
//! table with a ten-minute TTL. During that time the token item exists if and only if the
//! transaction committed, regardless of node failures.
//!
//! Guarantees: a committed transaction is not applied again under the same token. A cancelled
//! transaction is re-evaluated on retry.

use bytes::Bytes;
use kinfold_attributes::Attributes;
use kinfold_protocol::id::{ItemKey, TableId};
use kinfold_protocol::strict::request::{Ask, Condition, Ends, Refusal, Response};
use kinfold_protocol::strict::transactions::{MAX_PARTS, Part, Transaction};

use crate::context::{Context, hash, question, refused};
use crate::cost::Bill;
use crate::error::{self, Error, Kind, Result};
use crate::keys::{Place, has_twice};
use crate::members::{Bounds, Members};
use crate::reads::{Showing, found};
use crate::reply::Reply;
use crate::writes::{Verb, Wish, Write, metrics_of, wants_metrics};

/// Maximum total size of the items in a transaction, in bytes.
const MAX_BYTES: usize = 4 << 20;
/// How long a transaction's idempotency token is retained, in microseconds.
const TOKEN_US: u64 = 10 * 60 * 1_000_000;
/// The action types of `TransactWriteItems`, by parameter name.
const ACTIONS: [(&str, Verb); 4] = [
    ("ConditionCheck", Verb::Check),
    ("Put", Verb::Put),
    ("Update", Verb::Update),
    ("Delete", Verb::Delete),
];

/// Identifies a transaction, so that its retries can be deduplicated.
pub struct Token {
    name: [u8; 32],
    /// Hash of the transaction's actions. Detects reuse of the token for a different request.
    request: [u8; 32],
}

impl Token {
    /// Derives the token from `ClientRequestToken`, or else from the SDK invocation id. Returns
    /// `None` if the request has neither. `actions` names the parameter that lists the actions.
    pub fn of(
        context: &Context<'_>,
        bounds: &mut Bounds,
        request: &Members<'_>,
        actions: &str,
    ) -> Result<Option<Self>> {
        let name = match request.has("ClientRequestToken") {
            true => {
                let token = bounds.text(request, "ClientRequestToken", 1..=36)?;
                Some(hash(&[&context.account(), token.as_bytes()]))
            }
            false => context.invocation().map(|invocation| invocation.hash),
        };
        // Normalize the JSON before hashing, because a retry may order its fields differently.
        let actions: Option<serde_json::Value> = request.get(actions)?;
        let request = hash(&[actions.unwrap_or_default().to_string().as_bytes()]);
        Ok(name.map(|name| Token { name, request }))
    }

    fn part(&self, context: &Context<'_>) -> Part {
        Part {
            partition: context.node.partition("", &self.name),
            // The empty table name is reserved for system tables. Number 1 registers table names,
            // and number 2 stores these tokens.
            key: ItemKey::new(TableId::of("", 2), &self.name, None),
            ask: Ask::Put {
                value: Bytes::copy_from_slice(&self.request),
                content_type: "application/octet-stream".into(),
                ends: Ends::After(TOKEN_US),
                condition: Condition::Absent,
            },
        }
    }

    /// Returns whether a transaction with this token has committed. Fails if that transaction had
    /// different actions.
    async fn is_spent(&self, context: &Context<'_>) -> Result<bool> {
        let Part { partition, key, .. } = self.part(context);
        match found(context.node.strict(question(partition, key, Ask::Get)).await)? {
            Some(item) if item.value != self.request[..] => Err(error::token_mismatch()),
            item => Ok(item.is_some()),
        }
    }
}

/// Builds a `TransactionCanceledException` with one cancellation reason per action.
fn canceled(outcomes: impl IntoIterator<Item = Option<Error>>) -> Error {
    let (mut codes, mut reasons) = (Vec::new(), Vec::new());
    for outcome in outcomes {
        let (code, reason) = match outcome {
            None => ("None", Reply::default()),
            Some(error) => (error.kind.code(), error.more.with("Message", error.message)),
        };
        codes.push(code);
        reasons.push(reason.with("Code", code).json());
    }
    let reasons = format!("[{}]", reasons.join(","));
    error::canceled(codes.join(", ")).showing("CancellationReasons", Some(&reasons))
}

/// Collects the prepared actions. A schema mismatch in any of them cancels the transaction; other
/// errors are returned unchanged.
fn all_fit<T>(actions: impl Iterator<Item = Result<T>>) -> Result<Vec<T>> {
    let mut all = Vec::new();
    for action in actions {
        all.push(match action {
            Err(error) if error.kind != Kind::Misfit => return Err(error),
            action => action,
        });
    }
    match all.iter().all(Result::is_ok) {
        true => all.into_iter().collect(),
        false => Err(canceled(all.into_iter().map(Result::err))),
    }
}

/// Executes a transaction whose first `action_count` parts are the client's actions. Returns
/// whether it committed, and the response for each part.
async fn transact(
    context: &Context<'_>,
    parts: Vec<Part>,
    actions: usize,
) -> Result<(bool, Vec<Option<Response>>)> {
    let (partition, key) = (parts[0].partition, parts[0].key.clone());
    let ask = Ask::Transact(Box::new(Transaction { parts }));
    match context.node.strict(question(partition, key, ask)).await {
        Response::Transacted { is_done, answers } => Ok((is_done, answers)),
        Response::Refused(Refusal::Busy) => {
            Ok((false, vec![Some(Response::Refused(Refusal::Busy)); actions]))
        }
        other => Err(refused(other)),
    }
}

fn part(place: &Place, ask: Ask) -> Part {
    Part { partition: place.partition, key: place.key.clone(), ask }
}

/// Applies all writes in one transaction. `map_error` can replace an action's error, given the
/// action's index.
pub async fn write_all(
    context: &Context<'_>,
    wishes: Vec<Wish>,
    (token, bill): (Option<Token>, &mut Bill),
    reason: impl Fn(usize, Error) -> Error,
) -> Result<Vec<Write>> {
    if wishes.iter().map(Wish::size).sum::<usize>() > MAX_BYTES {
        return Err(error::transaction_too_large());
    }
    let writes = all_fit(wishes.into_iter().map(|wish| context.prepare(wish, bill)))?;
    if has_twice(writes.iter().map(|write| &write.place)) {
        return Err(error::item_twice());
    }
    let now_us = context.node.shared_us();
    let parts = writes.iter().map(|write| part(&write.place, write.ask(now_us)));
    let parts = parts.chain(token.as_ref().map(|token| token.part(context)));
    let (is_done, mut answers) = transact(context, parts.collect(), writes.len()).await?;
    if let (false, Some(token)) = (is_done, token)
        && token.is_spent(context).await?
    {
        bill.again(writes.iter().map(|write| &write.place.table));
        return Ok(writes);
    }
    let of_token = answers.split_off(writes.len());
    let mut outcomes = Vec::new();
    for (place, (write, answer)) in writes.iter().zip(answers).enumerate() {
        let outcome = match answer {
            Some(answer) => write.outcome(context, answer, bill).await.err(),
            None => None,
        };
        outcomes.push(match outcome {
            Some(error) if matches!(error.kind, Kind::Internal | Kind::NotFound) => {
                return Err(error);
            }
            outcome => outcome.map(|error| reason(place, error)),
        });
    }
    match (is_done, outcomes.iter().any(Option::is_some)) {
        (true, _) => Ok(writes),
        (false, true) => Err(canceled(outcomes)),
        (false, false) => {
            Err(of_token.into_iter().flatten().next().map_or_else(error::no_majority, refused))
        }
    }
}

/// Reads the items in a read-only transaction. Returns the JSON of each item, or `None` for a
/// missing one.
pub async fn read_all(
    context: &Context<'_>,
    gets: &[(String, Attributes, Showing)],
    bill: &mut Bill,
) -> Result<Vec<Option<String>>> {
    let places = all_fit(gets.iter().map(|(table, key, _)| context.readable(table, key)))?;
    if has_twice(places.iter()) {
        return Err(error::item_twice());
    }
    let parts = places.iter().map(|place| part(place, Ask::Get));
    let (is_done, answers) = transact(context, parts.collect(), places.len()).await?;
    if !is_done {
        return Err(canceled(answers.into_iter().map(|answer| answer.map(refused))));
    }
    let all = gets.iter().zip(&places).zip(answers.into_iter().flatten());
    all.map(|(((.., showing), place), answer)| {
        showing.show(context, bill, place, found(answer)?.as_ref())
    })
    .collect()
}

/// Parses a transaction's action list and its `ReturnConsumedCapacity` setting.
pub fn actions<'j>(
    bounds: &mut Bounds,
    request: &Members<'j>,
    member: &str,
) -> Result<(Vec<Members<'j>>, Bill)> {
    let actions = bounds.list(request, member, 1..=MAX_PARTS as i64)?;
    Ok((actions, Bill::of(bounds, request)?))
}

/// Builds a transaction response that lists `items` in request order.
pub fn responses(items: Vec<Option<String>>, bill: &Bill) -> Reply {
    let items = items.into_iter().map(|item| Reply::default().with_json("Item", item).json());
    bill.list_in(Reply::default().with_list("Responses", items))
}

fn wish(action: &Members<'_>) -> Result<Wish> {
    let mut given = ACTIONS.into_iter().filter(|(name, _)| action.has(name));
    let (Some((name, verb)), None) = (given.next(), given.next()) else {
        return Err(error::one_action("ConditionCheck, Put, Update and Delete"));
    };
    let (action, mut bounds) = (action.object(name)?.unwrap_or_default(), Bounds::default());
    match verb {
        Verb::Check => bounds.require(&action, "ConditionExpression"),
        Verb::Update => bounds.require(&action, "UpdateExpression"),
        Verb::Put | Verb::Delete => {}
    }
    Wish::of(&action.table()?, verb, &action, bounds)
}

pub async fn write_items(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let (actions, bill) = actions(&mut bounds, request, "TransactItems")?;
    let wants_metrics = wants_metrics(&mut bounds, request)?;
    let token = Token::of(context, &mut bounds, request, "TransactItems")?;
    bounds.done()?;
    let wishes = actions.iter().map(wish).collect::<Result<_>>()?;
    let mut bill = bill.of_transaction(true);
    let writes = write_all(context, wishes, (token, &mut bill), |_, error| error).await?;
    let metrics = wants_metrics.then(|| metrics_of(&writes)).flatten();
    Ok(bill.list_in(Reply::default().with_json("ItemCollectionMetrics", metrics)))
}

pub async fn get_items(context: &Context<'_>, request: &Members<'_>) -> Result<Reply> {
    let mut bounds = Bounds::default();
    let (actions, bill) = actions(&mut bounds, request, "TransactItems")?;
    bounds.done()?;
    let get = |action: &Members<'_>| {
        let get = action.object("Get")?.ok_or_else(|| error::required("Get"))?;
        let key = get.item("Key")?.ok_or_else(|| error::required("Key"))?;
        let showing = Showing { is_strong: true, ..Showing::of(&get)? };
        Ok((get.table()?, key, showing))
    };
    let gets = actions.iter().map(get).collect::<Result<Vec<_>>>()?;
    let mut bill = bill.of_transaction(false);
    let items = read_all(context, &gets, &mut bill).await?;
    Ok(responses(items, &bill))
}
