//! `TransactWriteItems` and `TransactGetItems`, built on strict-table transactions.
//!
//! The idempotency token is written as an extra put-if-absent in the same transaction, to a hidden
//! table with a ten-minute TTL. During that time the token item exists if and only if the
//! transaction committed, regardless of node failures.
//!
//! Guarantees: a committed transaction is not applied again under the same token. A cancelled
//! transaction is re-evaluated when the application submits it again. All attempts of one SDK call
//! share a request id, so none commits after a retry was cancelled.

use bytes::Bytes;
use kinfold_api::access::rate_limits::usage;
use kinfold_attributes::{Attributes, size_of_item};
use kinfold_causality::sha256::hash_parts;
use kinfold_node::strict_client::SystemTable;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_protocol::strict_tables::promotion::may_predate_promotion;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Rejection, RequestAttempt, RequestKind, Response,
};
use kinfold_strict::transactions::{MAX_TRANSACTION_ITEMS, Transaction, TransactionPart};

use crate::canonical_json::canonicalize;
use crate::context::{RequestContext, response_error, strict_request};
use crate::cost::ConsumedCapacity;
use crate::error::{self, Error, ErrorKind, Result};
use crate::keys::{ItemLocation, has_duplicates};
use crate::params::{ParamValidator, Params};
use crate::reads::{ReadOptions, decode_attributes, item_from_response};
use crate::reply::JsonObject;
use crate::retries;
use crate::writes::{
    PreparedWrite, WriteKind, WriteRequest, collection_metrics_by_table, wants_metrics,
};

/// Maximum total size of the items in a transaction, in bytes.
const MAX_TRANSACTION_BYTES: usize = 4 << 20;
/// How long a transaction's idempotency token is retained, in microseconds.
const IDEMPOTENCY_TOKEN_TTL_US: u64 = 10 * 60 * 1_000_000;
/// The action types of `TransactWriteItems`, by parameter name.
const WRITE_ACTIONS: [(&str, WriteKind); 4] = [
    ("ConditionCheck", WriteKind::ConditionCheck),
    ("Put", WriteKind::Put),
    ("Update", WriteKind::Update),
    ("Delete", WriteKind::Delete),
];

/// Identifies a transaction, so that its retries can be deduplicated.
pub struct IdempotencyToken {
    id: [u8; 32],
    /// Hash of the transaction's actions. Detects reuse of the token for a different request.
    request_hash: [u8; 32],
    /// Whether the token is a `ClientRequestToken`, which an earlier SDK call may have used too.
    is_client_token: bool,
}

impl IdempotencyToken {
    /// Derives the token from `ClientRequestToken`, or else from the SDK invocation id. Returns
    /// `None` if the request has neither or is invalid. `actions` names the parameter that lists
    /// the actions.
    pub fn from_request(
        context: &RequestContext<'_>,
        validator: &mut ParamValidator,
        request: &Params<'_>,
        actions: &str,
    ) -> Result<Option<Self>> {
        let is_client_token = request.has("ClientRequestToken");
        let id = if is_client_token {
            let token = validator.required_string(request, "ClientRequestToken", 1..=36)?;
            Some(hash_parts(&[&context.account_id(), token.as_bytes()]))
        } else {
            context.invocation().map(|invocation| invocation.hash)
        };
        let Some(id) = id.filter(|_| validator.is_valid()) else {
            return Ok(None);
        };
        // Normalize the JSON before hashing, because a retry may order its fields differently.
        let request_hash =
            hash_parts(&[&canonicalize(request.raw_json(actions).unwrap_or("null"))?]);
        Ok(Some(IdempotencyToken { id, request_hash, is_client_token }))
    }

    fn put_if_absent(&self, context: &RequestContext<'_>) -> TransactionPart {
        let record = context.node.strict().record(SystemTable::TransactionTokens, self.id);
        TransactionPart {
            partition: record.partition,
            key: record.key,
            kind: RequestKind::Put {
                value: Bytes::copy_from_slice(&self.request_hash),
                content_type: "application/octet-stream".into(),
                expiry: ExpiryPolicy::After(IDEMPOTENCY_TOKEN_TTL_US),
                condition: Condition::Absent,
            },
        }
    }

    /// Returns whether a transaction with this token has committed. Fails if that transaction had
    /// different actions.
    async fn is_committed(&self, context: &RequestContext<'_>) -> Result<bool> {
        let TransactionPart { partition, key, .. } = self.put_if_absent(context);
        // Unlike a read, a condition check waits until an undecided transaction commits or aborts.
        let check = RequestKind::Check { condition: Condition::Absent };
        match context
            .node
            .requests
            .execute_strict(strict_request(partition, key.clone(), check))
            .await
        {
            Response::Written { outcome, .. } if !outcome.is_rejection() => return Ok(false),
            Response::Written { .. } => {}
            Response::Rejected(Rejection::TransactionConflict) => {
                return Err(error::outcome_unknown());
            }
            other => return Err(response_error(other)),
        }
        match item_from_response(
            context
                .node
                .requests
                .execute_strict(strict_request(partition, key, RequestKind::Get))
                .await,
        )? {
            Some(item) if item.value != self.request_hash[..] => Err(error::token_mismatch()),
            item => Ok(item.is_some()),
        }
    }
}

/// Builds a `TransactionCanceledException` with one cancellation reason per action.
fn cancellation_error(outcomes: impl IntoIterator<Item = Option<Error>>) -> Error {
    let (mut codes, mut reasons) = (Vec::new(), Vec::new());
    for outcome in outcomes {
        let (code, reason) = match outcome {
            None => ("None", JsonObject::default()),
            Some(error) => {
                (error.kind.reason_code(), error.extra_fields.with("Message", error.message))
            }
        };
        codes.push(code);
        reasons.push(reason.with("Code", code).into_json());
    }
    let reasons = format!("[{}]", reasons.join(","));
    error::canceled(codes.join(", ")).with_json_field("CancellationReasons", Some(&reasons))
}

/// Collects the results of validating a transaction's actions. Returns
/// `TransactionCanceledException` if an action does not match its table's schema; other errors are
/// returned unchanged. As on AWS, only the first such action gets a cancellation reason.
fn collect_or_cancel<T>(actions: impl Iterator<Item = Result<T>>) -> Result<Vec<T>> {
    let mut results = Vec::new();
    for action in actions {
        results.push(match action {
            Err(error) if error.kind != ErrorKind::ItemValidation => return Err(error),
            action => action,
        });
    }
    let Some(first_invalid) = results.iter().position(Result::is_err) else {
        return results.into_iter().collect();
    };
    let errors = results.into_iter().map(Result::err).enumerate();
    Err(cancellation_error(errors.map(|(index, error)| error.filter(|_| index == first_invalid))))
}

/// The result of executing a transaction.
struct TransactionResult {
    is_committed: bool,
    /// The response to each part.
    responses: Vec<Option<Response>>,
    /// True if the transaction ran under a new request id, so its abort does not stop earlier
    /// attempts from committing.
    was_restarted: bool,
}

/// Executes a transaction. The first `action_count` entries of `parts` are the client's actions,
/// optionally followed by the write of the idempotency token.
async fn transact(
    context: &RequestContext<'_>,
    parts: Vec<TransactionPart>,
    action_count: usize,
    (attempt, may_restart): (Option<RequestAttempt>, bool),
) -> Result<TransactionResult> {
    let (partition, key) = (parts[0].partition, parts[0].key.clone());
    let kind = RequestKind::Transact(Box::new(Transaction { parts }));
    let request = strict_request(partition, key, kind);
    let mut response = context
        .node
        .requests
        .execute_strict(StrictItemRequest { attempt, ..request.clone() })
        .await;
    let was_restarted =
        may_restart && response == Response::Rejected(Rejection::DedupRecordExpired);
    if was_restarted {
        // Start over with a new request id. The idempotency token still prevents a second commit.
        response = context.node.requests.execute_strict(request).await;
    }
    let (is_committed, responses) = match response {
        Response::Transaction { is_committed, responses } => (is_committed, responses),
        Response::Rejected(Rejection::TransactionConflict) => {
            (false, vec![Some(response); action_count])
        }
        other => return Err(response_error(other)),
    };
    Ok(TransactionResult { is_committed, responses, was_restarted })
}

fn transaction_part(location: &ItemLocation, kind: RequestKind) -> TransactionPart {
    TransactionPart { partition: location.partition, key: location.key.clone(), kind }
}

/// Applies all writes in one transaction. `map_error` can replace an action's error, given the
/// action's index.
pub async fn write_atomically(
    context: &RequestContext<'_>,
    write_requests: Vec<WriteRequest>,
    (token, capacity): (Option<IdempotencyToken>, &mut ConsumedCapacity),
    map_error: impl Fn(usize, Error) -> Error,
) -> Result<Vec<PreparedWrite>> {
    if write_requests.iter().map(WriteRequest::size).sum::<usize>() > MAX_TRANSACTION_BYTES {
        return Err(error::transaction_too_large());
    }
    let writes = collect_or_cancel(
        write_requests
            .into_iter()
            .map(|write_request| context.prepare_write(write_request, capacity)),
    )?;
    if has_duplicates(writes.iter().map(|write| &write.location)) {
        return Err(error::duplicate_transaction_item());
    }
    context.admit_all(writes.iter().map(PreparedWrite::cost))?;
    let now_us = context.node.cluster.cluster_time_us();
    let parts =
        writes.iter().map(|write| transaction_part(&write.location, write.request_kind(now_us)));
    let parts = parts.chain(token.as_ref().map(|token| token.put_if_absent(context)));
    let attempt =
        context.invocation().map(|invocation| invocation.attempt(&writes[0].location.key));
    // A promoted standby lacks the tokens of its source's transactions.
    let may_restart = attempt.is_some()
        && !writes.iter().any(|write| may_predate_promotion(&write.location.table, 0, now_us));
    let may_be_resubmitted = token.as_ref().is_some_and(|token| token.is_client_token);
    let call_error =
        |error| if may_be_resubmitted { retries::with_unknown_outcome(error) } else { error };
    let TransactionResult { is_committed, mut responses, was_restarted } =
        transact(context, parts.collect(), writes.len(), (attempt, may_restart))
            .await
            .map_err(call_error)?;
    let check_still_writable =
        || writes.iter().try_for_each(|write| write.check_still_writable(context));
    if let (false, Some(token)) = (is_committed, token)
        && token.is_committed(context).await.map_err(call_error)?
    {
        check_still_writable()?;
        capacity.record_replayed_transaction(writes.iter().map(|write| &write.location.table));
        return Ok(writes);
    }
    check_still_writable()?;
    if was_restarted && !is_committed {
        return Err(error::outcome_unknown());
    }
    let token_responses = responses.split_off(writes.len());
    let mut outcomes = Vec::new();
    for (index, (write, response)) in writes.iter().zip(responses).enumerate() {
        let outcome = match response {
            Some(response) => write.handle_response(context, response, capacity).await.err(),
            None => None,
        };
        outcomes.push(match outcome.filter(|_| !is_committed) {
            Some(error)
                if matches!(
                    error.kind,
                    ErrorKind::Internal | ErrorKind::Unavailable | ErrorKind::NotFound
                ) =>
            {
                return Err(call_error(error));
            }
            outcome => outcome.map(|error| map_error(index, error)),
        });
    }
    match (is_committed, outcomes.iter().any(Option::is_some)) {
        (true, _) => Ok(writes),
        (false, true) => Err(cancellation_error(outcomes)),
        (false, false) => Err(call_error(
            token_responses
                .into_iter()
                .flatten()
                .next()
                .map_or_else(error::no_quorum, response_error),
        )),
    }
}

/// Fails if the items that a read-only transaction read exceed [`MAX_TRANSACTION_BYTES`].
fn check_snapshot_size(responses: &[Option<Response>]) -> Result<()> {
    let items = responses.iter().filter_map(|response| match response {
        Some(Response::Item(item)) => item.as_ref(),
        _ => None,
    });
    // An item's JSON is longer than its size, so most transactions need no decoding.
    if items.clone().map(|item| item.value.len()).sum::<usize>() <= MAX_TRANSACTION_BYTES {
        return Ok(());
    }
    let sizes = items.map(|item| decode_attributes(item).map(|item| size_of_item(&item)));
    match sizes.sum::<Result<usize>>()? {
        0..=MAX_TRANSACTION_BYTES => Ok(()),
        _ => Err(error::transaction_too_large()),
    }
}

/// Reads the items in a read-only transaction. Returns the JSON of each item, or `None` for a
/// missing one.
pub async fn read_snapshot(
    context: &RequestContext<'_>,
    gets: &[(String, Attributes, ReadOptions)],
    capacity: &mut ConsumedCapacity,
) -> Result<Vec<Option<String>>> {
    let locations =
        collect_or_cancel(gets.iter().map(|(table, key, _)| context.authorize_read(table, key)))?;
    if has_duplicates(locations.iter()) {
        return Err(error::duplicate_transaction_item());
    }
    context.admit_all(locations.iter().map(|location| (&*location.table, usage::SINGLE_READ)))?;
    let tables = Vec::from_iter(locations.iter().map(|location| location.table.id));
    let _reads = context.reserve_reads(&tables).await?;
    let parts = locations.iter().map(|location| transaction_part(location, RequestKind::Get));
    let TransactionResult { is_committed, responses, .. } =
        transact(context, parts.collect(), locations.len(), (None, false)).await?;
    if !is_committed {
        return Err(cancellation_error(
            responses.into_iter().map(|response| response.map(response_error)),
        ));
    }
    check_snapshot_size(&responses)?;
    let results = gets.iter().zip(&locations).zip(responses.into_iter().flatten());
    results
        .map(|(((.., read_options), location), response)| {
            read_options.render_item(
                context,
                capacity,
                location,
                item_from_response(response)?.as_ref(),
            )
        })
        .collect()
}

/// Parses a transaction's action list and its `ReturnConsumedCapacity` setting.
pub fn parse_actions<'j>(
    validator: &mut ParamValidator,
    request: &Params<'j>,
    param: &str,
) -> Result<(Vec<Params<'j>>, ConsumedCapacity)> {
    let actions = validator.required_list(request, param, 1..=MAX_TRANSACTION_ITEMS as i64)?;
    Ok((actions, ConsumedCapacity::from_request(validator, request)?))
}

/// Builds a transaction response that lists `items` in request order.
pub fn build_response(items: Vec<Option<String>>, capacity: &ConsumedCapacity) -> JsonObject {
    let items =
        items.into_iter().map(|item| JsonObject::default().with_json("Item", item).into_json());
    capacity.add_list_to_response(JsonObject::default().with_list("Responses", items))
}

fn parse_write_action(
    action: &Params<'_>,
    capacity: &mut ConsumedCapacity,
) -> Result<WriteRequest> {
    let mut present_actions = WRITE_ACTIONS.into_iter().filter(|(name, _)| action.has(name));
    let (Some((name, write_kind)), None) = (present_actions.next(), present_actions.next()) else {
        return Err(error::exactly_one_action("ConditionCheck, Put, Update and Delete"));
    };
    let (action, mut validator) =
        (action.object(name)?.unwrap_or_default(), ParamValidator::default());
    match write_kind {
        WriteKind::ConditionCheck => validator.require(&action, "ConditionExpression"),
        WriteKind::Update => validator.require(&action, "UpdateExpression"),
        WriteKind::Put | WriteKind::Delete => {}
    }
    capacity.record_table_arns(&action);
    WriteRequest::from_request(&action.table_name()?, write_kind, &action, validator)
}

pub async fn transact_write_items(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let (actions, capacity) = parse_actions(&mut validator, request, "TransactItems")?;
    let wants_metrics = wants_metrics(&mut validator, request)?;
    let token = IdempotencyToken::from_request(context, &mut validator, request, "TransactItems")?;
    validator.finish()?;
    let mut capacity = capacity.for_transaction(true);
    let write_requests = actions
        .iter()
        .map(|action| parse_write_action(action, &mut capacity))
        .collect::<Result<_>>()?;
    let writes =
        write_atomically(context, write_requests, (token, &mut capacity), |_, error| error).await?;
    let metrics = wants_metrics.then(|| collection_metrics_by_table(&writes)).flatten();
    Ok(capacity
        .add_list_to_response(JsonObject::default().with_json("ItemCollectionMetrics", metrics)))
}

pub async fn transact_get_items(
    context: &RequestContext<'_>,
    request: &Params<'_>,
) -> Result<JsonObject> {
    let mut validator = ParamValidator::default();
    let (actions, capacity) = parse_actions(&mut validator, request, "TransactItems")?;
    validator.finish()?;
    let mut capacity = capacity.for_transaction(false);
    let get = |action: &Params<'_>| {
        let get = action.object("Get")?.ok_or_else(|| error::required("Get"))?;
        let key = get.item("Key")?.ok_or_else(|| error::required("Key"))?;
        let read_options = ReadOptions { is_consistent: true, ..ReadOptions::from_request(&get)? };
        capacity.record_table_arns(&get);
        Ok((get.table_name()?, key, read_options))
    };
    let gets = actions.iter().map(get).collect::<Result<Vec<_>>>()?;
    let items = read_snapshot(context, &gets, &mut capacity).await?;
    Ok(build_response(items, &capacity))
}
