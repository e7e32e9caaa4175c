//! `POST /v1/transaction`: executes up to 100 requests on strict tables atomically.
//!
//! Requests and responses use the [batch](super::batches) format and validation.
//!
//! Guarantees: an error that can be detected from the body and the table definitions rejects the
//! transaction before anything runs. An aborted transaction reports which requests caused the
//! abort.

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response};

use super::access::Right;
use super::batches::answer::{Answer, Told};
use super::batches::request::{Asked, Checked, Form, Requests, Verb};
use super::batches::{self, Used};
use super::dispatch::hold;
use super::endpoint::{About, Endpoint, Handler, whole};
use super::gate::Pass;
use super::headers::{self, JSON};
use super::problem::{Code, Problem};
use super::query::{DEFAULT_TIMEOUT_MS, Query};
use super::room::Room;
use super::strict::attempt::Sent;
use super::strict::without_view;
use super::{Body, Call, document, items, once};
use crate::node::Node;
use crate::protocol::groups::StrictItem;
use crate::protocol::strict::request::{Ask, Attempt, Refusal, Response as NodeResponse};
use crate::protocol::strict::transactions::{MAX_PARTS, Part, Transaction};

/// Maximum size of a transaction's request body.
const MAX_BYTES: u64 = 4 << 20;
/// Maximum size of a transaction's response, the same as for a batch.
const MAX_ANSWER_BYTES: usize = batches::MAX_BYTES as usize;
/// For concurrency limiting, this many requests in a transaction count as one single request, which
/// costs about the same.
const AS_ONE: usize = 2;

impl Endpoint {
    /// Executes multiple requests atomically.
    pub const TRANSACTION: Self = Endpoint {
        methods: "POST",
        about: About::Items,
        right: Right::Known,
        metric: "transaction",
        handler: Handler::Call(|api, _, call| {
            whole(async move {
                let mut pass = api.gate.enter()?;
                let answer = handle(&api.service, call, &mut pass).await?;
                Ok(hold(&api.gate, answer, Room::default()).await)
            })
        }),
        paths: &[(
            "/v1/transaction",
            r#"{
  "post": {
    "tags": ["items"], "operationId": "transact",
    "summary": "Write several items of strict tables at one moment, or read them",
    "description": [
      "All or none, for every reader of single items, of lists of a partition key and for other",
      "transactions. Either all requests are gets, or none is. An item may come once."
    ],
    "parameters": ["timeout_ms", "Idempotency-Key", "Kinfold-Attempt", "Kinfold-Sent"],
    "requestBody": {"required": true, "content": {"application/json": "Transaction"}},
    "responses": {
      "200": {
        "description": "All is done. Of gets, some may have found nothing (404).",
        "content": {"application/json": "BatchAnswers"}
      },
      "400": [
        "`bad_request`, `not_strict`, `invalid_context`, `invalid_quorum`, with `request`: nothing",
        "was done"
      ],
      "401": "Unauthenticated", "403": "Forbidden",
      "409": [
        "`transaction_refused`, with `answers`: what stood in the way has its 412, 409 or 503, and",
        "the rest 424 `not_done`. Or `outcome_forgotten`. Nothing was done"
      ],
      "413": "`too_large`, `answer_too_large`", "415": "`unsupported_media_type`",
      "422": "`idempotency_key_reused`", "429": "Throttled",
      "503": "`busy`: other transactions had the items for all of the time. Or `Unavailable`",
      "504": "`quorum_unmet`: it may have been done. Send the same again"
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
      "description": "Changes nothing: the rest is done only if this is so.",
      "properties": {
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
async fn handle(service: &Node, call: &mut Call<'_>, pass: &mut Pass<'_>) -> super::Answer {
    let query = Query::parse(call.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    headers::require_content_type(&call.parts.headers, &[JSON])?;
    items::refuse_partial_content(call.said, &call.parts.headers)?;
    let sent = Sent::of_request(service, call)?;
    let name = once::key_of_request(call.said, &call.parts.headers)?;
    pass.admit_body(call.body.expected_bytes(MAX_BYTES))?;
    let body = call.body.read(MAX_BYTES).await?;
    let body = document::as_text(&body)?;
    let text = name.map(String::from_utf8_lossy);
    let form = Form::Transaction(text.as_deref());
    let requests = Requests::parse(&body)?;
    let checked = requests.check(service, call.caller, (sent, form))?;
    check_whole(&checked)?;
    let used = Used::new(call.caller, &checked);
    used.admit(service)?;
    pass.admit_requests(checked.len().div_ceil(AS_ONE) as u64 - 1).await?;
    let mut left_ms = timeout_ms;
    let weights = checked.iter().map(|one| batches::weight_of(service, one));
    pass.admit_heavy(weights.sum(), &mut left_ms).await?;
    let attempt = attempt(sent, name, &checked)?;
    let told = service.strict(whole_of(&checked, attempt, left_ms)).await;
    checked.iter().try_for_each(|one| one.still(service))?;
    answer(service, &checked, &used, told)
}

/// Rejects a transaction that has too many requests or mixes reads and writes.
fn check_whole(checked: &[Checked]) -> Result<(), Problem> {
    if checked.len() > MAX_PARTS {
        return Err(Problem::bad_request(format_args!(
            "a transaction has {MAX_PARTS} requests at most, and this one has {}",
            checked.len()
        )));
    }
    let is_get = |one: &Checked| one.verb == Verb::Get;
    match checked.iter().any(is_get) && !checked.iter().all(is_get) {
        true => Err(Problem::bad_request(
            "a transaction either reads or writes: send its gets alone, and have the writes say \
             with if_match or check what they rely on",
        )),
        false => Ok(()),
    }
}

/// Builds the transaction's deduplication identity from its item keys and write fingerprints.
/// Returns `None` without an idempotency key.
fn attempt(
    sent: Sent,
    name: Option<&[u8]>,
    checked: &[Checked],
) -> Result<Option<Attempt>, Problem> {
    let parts = checked.iter().flat_map(|one| {
        let digest = match &one.asked {
            Asked::Strict(item, _) => item.attempt.map_or(0, |attempt| attempt.digest),
            Asked::Eventual(_) => 0,
        };
        [one.key.as_bytes().to_vec(), digest.to_be_bytes().to_vec()]
    });
    let parts: Vec<Vec<u8>> = parts.collect();
    let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
    sent.attempt(&checked[0].key, name, &parts)
}

/// Combines the entries into one transaction request, routed to the first item's partition.
fn whole_of(checked: &[Checked], attempt: Option<Attempt>, timeout_ms: u64) -> StrictItem {
    let parts = checked.iter().filter_map(|one| match &one.asked {
        Asked::Strict(item, _) => {
            Some(Part { partition: item.partition, key: item.key.clone(), ask: item.ask.clone() })
        }
        Asked::Eventual(_) => None,
    });
    let parts: Vec<Part> = parts.collect();
    StrictItem {
        partition: parts[0].partition,
        key: parts[0].key.clone(),
        ask: Ask::Transact(Box::new(Transaction { parts })),
        attempt,
        timeout_ms,
    }
}

/// Converts a transaction's result to an HTTP response.
fn answer(service: &Node, checked: &[Checked], used: &Used, told: NodeResponse) -> super::Answer {
    let (is_done, told) = match told {
        NodeResponse::Transacted { is_done, answers } => (is_done, answers),
        NodeResponse::Refused(refusal) => return Err(refused(refusal)),
        other => unreachable!("a transaction is not answered by {other:?}"),
    };
    let told = checked.iter().zip(told).map(|(one, told)| {
        let wish = match &one.asked {
            Asked::Strict(_, wish) => wish.clone(),
            Asked::Eventual(_) => Default::default(),
        };
        told.map(|told| match one.is_shown {
            true => Told::Strict(told, wish),
            false => Told::Strict(without_view(told), wish),
        })
    });
    let told: Vec<Option<Told>> = told.collect();
    let read = checked.iter().zip(&told);
    used.charge(service, read.filter_map(|(one, told)| Some((one, told.as_ref()?))));
    let mut text = b"\"answers\":[".to_vec();
    for (place, (one, told)) in checked.iter().zip(&told).enumerate() {
        let answer = match told {
            Some(told) => Answer::new(one, told, false),
            None => Answer::not_done(one),
        };
        if place > 0 {
            text.push(b',');
        }
        text.extend_from_slice(&answer.text());
        if text.len() > MAX_ANSWER_BYTES && one.verb == Verb::Get {
            return Err(Problem::new(
                Code::AnswerTooLarge,
                format_args!(
                    "a transaction is answered with {MAX_ANSWER_BYTES} bytes at most, and these \
                     items would pass them; ask for fewer"
                ),
            ));
        }
    }
    text.push(b']');
    if !is_done {
        let problem = Problem::new(
            Code::TransactionRefused,
            "nothing was changed; of the answers, those with another status than 424 say what stood \
             in the way: read these items, and decide anew",
        );
        return Ok(problem.to(&Method::POST).into_response_with(&text));
    }
    let text = [b"{", &text[..], b"}\n"].concat();
    let mut response = Response::new(Body::from(Bytes::from(text)));
    let json = HeaderValue::from_static(JSON);
    response.headers_mut().insert(CONTENT_TYPE, json);
    Ok(response)
}

fn refused(refusal: Refusal) -> Problem {
    Problem::from(refusal).to(&Method::POST)
}
