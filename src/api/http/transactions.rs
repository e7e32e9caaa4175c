//! `POST /v1/transaction`: executes up to 100 requests on strict tables atomically.
//!
//! Requests and responses use the [batch](crate::batches) format and validation.
//!
//! Guarantees: an error that can be detected from the body and the table definitions rejects the
//! transaction before anything runs. An aborted transaction reports which requests caused the
//! abort.

use hyper::Method;
use kinfold_node::Node;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{Rejection, RequestAttempt, RequestKind, Response as NodeResponse};
use kinfold_strict::transactions::{MAX_TRANSACTION_ITEMS, Transaction, TransactionPart};

use crate::access::RequiredPermission;
use crate::batches::request::{BatchBody, BatchMode, EntryKind, NodeRequest, ValidatedEntry};
use crate::batches::response::{EntryResponse, EntryResult};
use crate::batches::{self, BatchUsage};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::headers::{self, JSON};
use crate::limiter::RequestPermit;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_TIMEOUT_MS, Query};
use crate::response_body::ok_response;
use crate::strict::attempt::RetryInfo;
use crate::strict::without_view;
use crate::{ApiRequest, Body, idempotency, index_warnings, items, json_body};

/// Maximum size of a transaction's request body.
const MAX_BODY_BYTES: u64 = 4 << 20;
/// Maximum size of a transaction's response, the same as for a batch.
const MAX_RESPONSE_BYTES: usize = batches::MAX_BATCH_BYTES as usize;
/// Number of writes and checks in a transaction per concurrency permit. This many cost about as
/// much as one standalone request. Gets take read slots instead.
const REQUESTS_PER_PERMIT: usize = 2;

impl Endpoint {
    /// Executes multiple requests atomically.
    pub const TRANSACTION: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Authenticated,
        metric_label: "transaction",
        handler: Handler::Function(|api, _, request| {
            buffered(async move {
                let mut permit = api.limiter.try_acquire()?;
                handle(&api.node, request, &mut permit).await
            })
        }),
        paths: &[(
            "/v1/transaction",
            r#"{
  "post": {
    "tags": ["items"], "operationId": "transact",
    "summary": "Run a transaction on strict tables",
    "description": [
      "Atomic for every reader of single items, of lists of a partition key and for other",
      "transactions. Either all requests are gets, or none is. An item may appear only once."
    ],
    "parameters": ["timeout_ms", "Idempotency-Key", "Kinfold-Attempt", "Kinfold-Sent"],
    "requestBody": {"required": true, "content": {"application/json": "Transaction"}},
    "responses": {
      "200": {
        "description": "Committed. Some gets may have found nothing (404).",
        "content": {"application/json": "BatchAnswers"}
      },
      "400": [
        "`bad_request`, `not_strict`, `invalid_context`, `invalid_quorum`, with `request`: nothing",
        "was done"
      ],
      "401": "Unauthenticated", "403": "Forbidden",
      "409": [
        "`transaction_refused`, with `answers`: each failed request has its 412, 409 or 503, and",
        "the rest 424 `not_done`; nothing was done. Or `outcome_forgotten`: it may have committed.",
        "Or `read_only`"
      ],
      "413": "`too_large`, `answer_too_large`", "415": "`unsupported_media_type`",
      "422": "`idempotency_key_reused`", "429": "Throttled",
      "503": "`busy`: other transactions held the items until the timeout. Or `Unavailable`",
      "504": "`quorum_unmet`: it may have committed. Retry the same request",
      "507": "`storage_full`"
    }
  },
  "schemas": {
    "Transaction": {
      "type": "object",
      "properties": {
        "requests": {
          "type": "array", "items": {"$ref": "TransactionRequest"}, "minItems": 1, "maxItems": 100
        }
      },
      "required": ["requests"], "additionalProperties": false
    },
    "TransactionRequest": {
      "type": "object", "description": "One of get, put, delete, operation and check.",
      "properties": {
        "get": {"$ref": "BatchGet"}, "put": {"$ref": "BatchPut"},
        "delete": {"$ref": "BatchDelete"}, "operation": {"$ref": "BatchOperation"},
        "check": {"$ref": "TransactionCheck"}
      },
      "minProperties": 1, "maxProperties": 1, "additionalProperties": false
    },
    "TransactionCheck": {
      "like": "BatchGet",
      "description": "A condition that must hold for the transaction to commit.",
      "properties": {
        "base64": null,
        "context": {"type": ["string", "null"]},
        "if_match": {"$ref": "BatchIfMatch"}, "if_none_match": {"$ref": "BatchIfNoneMatch"}
      }
    }
  }
}"#,
        )],
    };
}

/// Handles `POST /v1/transaction`.
async fn handle(
    node: &Node,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> crate::ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    headers::require_content_type(&request.parts.headers, &[JSON])?;
    items::reject_partial_content(request.header_flags)?;
    let retry_info = RetryInfo::from_request(node, request)?;
    let idempotency_key =
        idempotency::key_from_headers(request.header_flags, &request.parts.headers)?;
    let body = permit.read_body(&mut request.body, MAX_BODY_BYTES).await?;
    let body = json_body::as_text(&body)?;
    let idempotency_key_text = idempotency_key.map(String::from_utf8_lossy);
    let mode = BatchMode::Transaction(idempotency_key_text.as_deref());
    let requests = BatchBody::parse(&body)?;
    let entries = requests.validate(node, request.caller, (retry_info, mode))?;
    validate_transaction(&entries)?;
    batches::record_key_accesses(node, &entries);
    let cost = BatchUsage::new(request.caller, &entries);
    cost.admit(node)?;
    let gets = entries.iter().filter(|entry| entry.kind == EntryKind::Get);
    let read_tables = Vec::from_iter(gets.map(|entry| entry.table.id));
    let slots = (entries.len() - read_tables.len()).div_ceil(REQUESTS_PER_PERMIT);
    permit.acquire_more(slots.saturating_sub(1) as u64).await?;
    let mut remaining_ms = timeout_ms;
    let large_item_sizes = entries.iter().map(|entry| batches::large_item_size(node, entry));
    permit.reserve_large_item(large_item_sizes.sum(), &mut remaining_ms).await?;
    let _reads = permit.reserve_reads(&read_tables, &mut remaining_ms).await?;
    let attempt = transaction_attempt(retry_info, idempotency_key, &entries)?;
    let result =
        node.requests.execute_strict(build_transaction(&entries, attempt, remaining_ms)).await;
    if let NodeResponse::Transaction { responses, .. } = &result {
        for (table, response) in read_tables.iter().zip(responses) {
            if let Some(NodeResponse::Item(item)) = response {
                permit.record_value(*table, item.as_ref().map_or(0, |item| item.value.len()));
            }
        }
    }
    entries.iter().try_for_each(|entry| entry.check_still_writable(node))?;
    to_http_response(node, &entries, &cost, result)
}

/// Rejects a transaction that has too many requests or mixes reads and writes.
fn validate_transaction(entries: &[ValidatedEntry]) -> Result<(), Problem> {
    if entries.len() > MAX_TRANSACTION_ITEMS {
        return Err(Problem::bad_request(format_args!(
            "a transaction has {MAX_TRANSACTION_ITEMS} requests at most, and this one has {}",
            entries.len()
        )));
    }
    let is_get = |entry: &ValidatedEntry| entry.kind == EntryKind::Get;
    if entries.iter().any(is_get) && !entries.iter().all(is_get) {
        Err(Problem::bad_request(
            "a transaction either reads or writes: send its gets alone, and guard the writes \
             with if_match or check",
        ))
    } else {
        Ok(())
    }
}

/// Builds the id that detects retries of this transaction, from its item keys and a hash of each
/// write. Returns `None` if the request has no idempotency key.
fn transaction_attempt(
    retry_info: RetryInfo,
    idempotency_key: Option<&[u8]>,
    entries: &[ValidatedEntry],
) -> Result<Option<RequestAttempt>, Problem> {
    let parts = entries.iter().flat_map(|entry| {
        let digest = match &entry.node_request {
            NodeRequest::Strict(item, _) => item.attempt.map_or(0, |attempt| attempt.digest),
            NodeRequest::Eventual(_) => 0,
        };
        [entry.key.as_bytes().to_vec(), digest.to_be_bytes().to_vec()]
    });
    let parts: Vec<Vec<u8>> = parts.collect();
    let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
    retry_info.attempt(&entries[0].key, idempotency_key, &parts)
}

/// Combines the entries into one transaction request, routed to the first item's partition.
fn build_transaction(
    entries: &[ValidatedEntry],
    attempt: Option<RequestAttempt>,
    timeout_ms: u64,
) -> StrictItemRequest {
    let parts = entries.iter().filter_map(|entry| match &entry.node_request {
        NodeRequest::Strict(item, _) => Some(TransactionPart {
            partition: item.partition,
            key: item.key.clone(),
            kind: item.kind.clone(),
        }),
        NodeRequest::Eventual(_) => None,
    });
    let parts: Vec<TransactionPart> = parts.collect();
    StrictItemRequest {
        partition: parts[0].partition,
        key: parts[0].key.clone(),
        kind: RequestKind::Transact(Box::new(Transaction { parts })),
        attempt,
        timeout_ms,
    }
}

/// Converts a transaction's result to an HTTP response.
fn to_http_response(
    node: &Node,
    entries: &[ValidatedEntry],
    cost: &BatchUsage,
    result: NodeResponse,
) -> crate::ApiResult {
    let (committed, result) = match result {
        NodeResponse::Transaction { is_committed: committed, responses: results } => {
            (committed, results)
        }
        NodeResponse::Rejected(rejection) => {
            let problem = entries.iter().fold(rejection_to_problem(rejection), |problem, entry| {
                problem.for_state_access(entry.state_access)
            });
            let may_read = entries.iter().all(|entry| entry.may_read_value);
            return Err(if may_read { problem } else { problem.redacted() });
        }
        other => unreachable!("unexpected response to a transaction: {other:?}"),
    };
    let result = entries.iter().zip(result).map(|(entry, result)| {
        let precondition = match &entry.node_request {
            NodeRequest::Strict(_, precondition) => precondition.clone(),
            NodeRequest::Eventual(_) => Default::default(),
        };
        result.map(|result| {
            if entry.may_read_value {
                EntryResult::Strict(result, precondition)
            } else {
                EntryResult::Strict(without_view(result), precondition)
            }
        })
    });
    let result: Vec<Option<EntryResult>> = result.collect();
    let entry_results = entries.iter().zip(&result);
    cost.charge(node, entry_results.filter_map(|(entry, result)| Some((entry, result.as_ref()?))));
    let mut text = b"\"answers\":[".to_vec();
    let mut warning = None;
    for (index, (entry, result)) in entries.iter().zip(&result).enumerate() {
        let response = match result {
            Some(result) => EntryResponse::new(entry, result, false),
            None => EntryResponse::aborted(entry),
        };
        warning = warning.or(response.warning());
        if index > 0 {
            text.push(b',');
        }
        text.extend_from_slice(&response.to_json());
        if text.len() > MAX_RESPONSE_BYTES && entry.kind == EntryKind::Get {
            return Err(Problem::new(
                ErrorCode::ResponseTooLarge,
                format_args!(
                    "these items exceed the transaction response limit of {MAX_RESPONSE_BYTES} \
                     bytes; request fewer"
                ),
            ));
        }
    }
    text.push(b']');
    if !committed {
        let problem = Problem::new(
            ErrorCode::TransactionRejected,
            "nothing was changed; the responses with a status other than 424 give the cause: \
             read those items again, then retry",
        );
        return Ok(problem.for_method(&Method::POST).into_response_with(&text));
    }
    let text = [b"{", &text[..], b"}\n"].concat();
    let response = ok_response(JSON, Body::from(text));
    Ok(index_warnings::attach(response, warning))
}

fn rejection_to_problem(rejection: Rejection) -> Problem {
    Problem::from(rejection).for_method(&Method::POST)
}
