//! `POST /v1/batch`: executes up to 1,000 item requests in one HTTP request.
//!
//! Guarantees: an error that can be detected from the body and the table definitions rejects the
//! entire batch before anything runs, and names the offending request. An error from a replica or
//! module fails only its own request, and is reflected in the batch's status. Requests in the same
//! chunk share peer messages and commits. Batches are not atomic.

pub(super) mod answer;
pub(super) mod request;

use std::collections::BTreeMap;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response};
use serde_json::json;

use self::answer::{Answer, Told};
use self::request::{Asked, Checked, Form, Requests, Verb};
use super::access::shares::{self, Share, usage};
use super::access::{Caller, Right};
use super::dispatch::hold;
use super::endpoint::{About, Endpoint, Handler, whole};
use super::gate::Pass;
use super::headers::{self, JSON};
use super::problem::{Code, Problem};
use super::query::{DEFAULT_TIMEOUT_MS, Query};
use super::room::Room;
use super::strict::attempt::Sent;
use super::strict::without_view as without_view_of_strict;
use super::{Body, Call, document, items};
use crate::clock::Stopwatch;
use crate::node::Node;
use crate::protocol::access::limits::Usage;
use crate::protocol::groups::StrictItem;
use crate::protocol::id::TableId;
use crate::protocol::message::{Ask, ItemRequest, Response as NodeResponse};
use crate::protocol::strict::request::{Ask as StrictAsk, Response as StrictResponse};

/// Maximum number of requests in a batch, equal to the maximum page size.
pub const MAX_REQUESTS: usize = 1_000;
/// Maximum size of a batch's request body and of its response.
pub const MAX_BYTES: u64 = 16 << 20;
/// The number of batch requests executed concurrently: enough to share a commit, but within the
/// per-core limit for single requests (`ITEM_REQUESTS_PER_CORE`).
const TOGETHER: usize = 100;
/// For concurrency limiting, this many batched requests count as one single request, which costs
/// about the same.
const AS_ONE: usize = 3;

/// Maximum total size of the large items in one chunk. An item above this limit is the only large
/// item in its chunk.
const MAX_HEAVY_BYTES: u64 = MAX_BYTES;

impl Endpoint {
    /// Executes multiple item requests in one HTTP request.
    pub const BATCH: Self = Endpoint {
        methods: "POST",
        about: About::Items,
        right: Right::Known,
        metric: "batch",
        handler: Handler::Call(|api, _, call| {
            whole(async move {
                let mut pass = api.gate.enter()?;
                let answer = handle(&api.service, call, &mut pass).await?;
                Ok(hold(&api.gate, answer, Room::default()).await)
            })
        }),
        paths: &[(
            "/v1/batch",
            r#"{
  "post": {
    "tags": ["items"], "operationId": "batch",
    "summary": "Send many requests for items at once",
    "description": [
      "They share their way to the owners and their commits. Not all or none: each has its own",
      "answer. An item may come once."
    ],
    "parameters": ["timeout_ms", "Kinfold-Attempt", "Kinfold-Sent"],
    "requestBody": {"required": true, "content": {"application/json": "Batch"}},
    "responses": {
      "200": {
        "description": "None failed. A get may have found siblings (300) or nothing (404).",
        "content": {"application/json": "BatchAnswers"}
      },
      "400": [
        "`bad_request`, `invalid_context`, `invalid_quorum`, with `request`: nothing was done"
      ],
      "401": "Unauthenticated", "403": "Forbidden",
      "409": "`batch_incomplete`, with `failed` and `answers`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "429": "Throttled", "503": "Unavailable"
    }
  },
  "schemas": {
    "Batch": {
      "type": "object",
      "properties": {
        "requests": {
          "type": "array", "items": {"$ref": "BatchRequest"}, "minItems": 1, "maxItems": 1000
        }
      },
      "required": ["requests"], "additionalProperties": false
    },
    "BatchRequest": {
      "type": "object", "description": "One of get, put, delete and operation.",
      "properties": {
        "get": {"$ref": "BatchGet"}, "put": {"$ref": "BatchPut"},
        "delete": {"$ref": "BatchDelete"}, "operation": {"$ref": "BatchOperation"}
      },
      "minProperties": 1, "maxProperties": 1, "additionalProperties": false
    },
    "BatchGet": {
      "type": "object", "description": "Reads an item.",
      "properties": {
        "table": {"type": "string"}, "partition_key": {"type": "string"},
        "partition_key_base64": {
          "type": "string", "contentEncoding": "base64",
          "description": "Instead, when the key is not UTF-8."
        },
        "sort_key": {"type": "string"},
        "sort_key_base64": {"like": "partition_key_base64"},
        "r": {"$ref": "QuorumSize"}, "w": {"$ref": "QuorumSize"},
        "quorum": {"type": "string", "enum": ["sloppy", "strict"]}
      },
      "required": ["table"], "additionalProperties": false
    },
    "BatchPut": {
      "like": "BatchDelete", "description": "Writes a value.",
      "properties": {
        "value": {"description": "Any JSON; a string when content_type is not JSON."},
        "value_base64": {
          "type": "string", "contentEncoding": "base64",
          "description": "Instead of value: any bytes."
        },
        "content_type": {
          "type": "string",
          "description": [
            "application/json, or application/octet-stream with value_base64, unless you say",
            "so."
          ]
        },
        "expires": {
          "type": "string",
          "description": "When it ends: a span with its unit, a time or never.",
          "examples": ["30d"]
        }
      }
    },
    "BatchDelete": {
      "like": "BatchGet", "description": "Deletes an item.",
      "properties": {
        "context": {"type": ["string", "null"]},
        "idempotency_key": {"type": "string", "maxLength": 255},
        "if_match": {"$ref": "BatchIfMatch"}, "if_none_match": {"$ref": "BatchIfNoneMatch"}
      }
    },
    "BatchOperation": {
      "like": "BatchGet", "description": "Applies an operation to an item of a data type.",
      "properties": {
        "body": {"description": "The operation, as its module takes it."},
        "idempotency_key": {"type": "string", "maxLength": 255},
        "if_match": {"$ref": "BatchIfMatch"}, "if_none_match": {"$ref": "BatchIfNoneMatch"},
        "expires": {
          "type": "string",
          "description": "When it ends: a span with its unit, a time or never.",
          "examples": ["30d"]
        }
      },
      "required": ["table", "body"]
    },
    "BatchIfMatch": {
      "type": "string",
      "description": "In strict tables, as the header: the `etag` that the item must have."
    },
    "BatchIfNoneMatch": {
      "type": "string", "enum": ["*"],
      "description": "In strict tables: write only if there is no such item."
    },
    "BatchAnswers": {
      "type": "object",
      "properties": {
        "answers": {
          "type": "array", "items": {"$ref": "BatchAnswer"},
          "description": "In the order of the requests."
        }
      },
      "required": ["answers"]
    },
    "BatchAnswer": {
      "like": "ListedItem",
      "description": "What the request alone would have been answered.",
      "properties": {
        "status": {"type": "integer"}, "code": {"type": "string"}, "detail": {"type": "string"},
        "stored": {"type": "string", "enum": ["no", "maybe"]}
      },
      "required": ["status"]
    }
  }
}"#,
        )],
    };
}

/// Rejects headers that batches do not support, then reads the request body.
async fn read(call: &mut Call<'_>, pass: &mut Pass<'_>) -> Result<Bytes, Problem> {
    headers::require_content_type(&call.parts.headers, &[JSON])?;
    items::refuse_partial_content(call.said, &call.parts.headers)?;
    if call.parts.headers.contains_key(headers::IDEMPOTENCY_KEY) {
        return Err(Problem::bad_request(
            "Idempotency-Key names one write, and a batch has many; give each of them an \
             idempotency_key of its own",
        ));
    }
    pass.admit_body(call.body.expected_bytes(MAX_BYTES))?;
    call.body.read(MAX_BYTES).await
}

/// Handles `POST /v1/batch`: validates all requests, then executes them in chunks.
async fn handle(service: &Node, call: &mut Call<'_>, pass: &mut Pass<'_>) -> super::Answer {
    let query = Query::parse(call.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    service.offers("lists and batches")?;
    let body = read(call, pass).await?;
    let begun = Stopwatch::start();
    let body = document::as_text(&body)?;
    let sent = Sent::of_request(service, call)?;
    let checked = Requests::parse(&body)?.check(service, call.caller, (sent, Form::Batch))?;
    let used = Used::new(call.caller, &checked);
    used.admit(service)?;
    let together = checked.len().min(TOGETHER).div_ceil(AS_ONE);
    pass.admit_requests(together as u64 - 1).await?;
    let mut answers = Answers::default();
    let mut rest = &checked[..];
    while !rest.is_empty() {
        let (some, weight) = take_together(service, &mut rest);
        let elapsed_ms = || begun.elapsed_ns() / 1_000_000;
        let left_ms = timeout_ms.saturating_sub(elapsed_ms());
        if left_ms == 0 {
            some.iter().for_each(|one| answers.push(&Answer::not_begun(one)));
            continue;
        }
        let mut left_ms = left_ms;
        let has_room = pass.admit_heavy(weight, &mut left_ms).await.is_ok();
        let has_room = |one: &Checked| has_room || weight_of(service, one) == 0;
        let has_room: Vec<bool> = some.iter().map(has_room).collect();
        // Skip reads once the response has reached its size limit.
        let reads = !answers.is_full;
        let asked: Vec<&Checked> = some
            .iter()
            .zip(&has_room)
            .filter(|(one, has_room)| **has_room && (reads || one.verb != Verb::Get))
            .map(|(one, _)| one)
            .collect();
        let told = carry_out(service, &asked, left_ms).await;
        used.charge(service, asked.iter().copied().zip(&told));
        let is_late = elapsed_ms() >= timeout_ms;
        let mut told = told.iter();
        for (one, has_room) in some.iter().zip(has_room) {
            match (has_room, reads || one.verb != Verb::Get) {
                (false, _) => answers.push(&Answer::without_room(one)),
                (true, false) => answers.push(&Answer::too_large(one)),
                (true, true) => {
                    let told = told.next().expect("each that was asked has an answer");
                    match one.still(service) {
                        Ok(()) => answers.push_told(one, told, is_late),
                        Err(moved) => answers.push(&Answer::problem(one, moved)),
                    }
                }
            }
        }
    }
    Ok(answers.into_response(checked.len()))
}

/// Executes requests concurrently and returns their results in order. Omits values that the client
/// may not read.
async fn carry_out(service: &Node, asked: &[&Checked], timeout_ms: u64) -> Vec<Told> {
    let (mut eventual, mut strict) = (Vec::new(), Vec::new());
    for one in asked {
        match &one.asked {
            Asked::Eventual(item) => eventual.push(ItemRequest { timeout_ms, ..item.clone() }),
            Asked::Strict(item, _) => strict.push(StrictItem { timeout_ms, ..item.clone() }),
        }
    }
    let (eventual, strict) = tokio::join!(service.items(eventual), service.stricts(strict));
    let (mut eventual, mut strict) = (eventual.into_iter(), strict.into_iter());
    let told = asked.iter().map(|one| match &one.asked {
        Asked::Eventual(_) => eventual.next().map(|told| match one.is_shown {
            true => Told::Eventual(told),
            false => Told::Eventual(items::without_view(told)),
        }),
        Asked::Strict(_, wish) => strict.next().map(|told| match one.is_shown {
            true => Told::Strict(told, wish.clone()),
            false => Told::Strict(without_view_of_strict(told), wish.clone()),
        }),
    });
    told.map(|told| told.expect("each request has an answer")).collect()
}

/// Returns the size of the request's item if it is large and must be read, and otherwise 0.
pub(super) fn weight_of(service: &Node, one: &Checked) -> u64 {
    match one.verb {
        Verb::Put if one.table.module.is_none() => 0,
        Verb::Check => 0,
        _ => service.weight(&one.key),
    }
}

/// Splits the next chunk off `remaining`. Also returns the total size of its large items.
fn take_together<'c>(service: &Node, rest: &mut &'c [Checked]) -> (&'c [Checked], u64) {
    let mut total = 0;
    let fits = |one: &&Checked| {
        let weight = weight_of(service, one);
        let fits = total == 0 || weight == 0 || total + weight <= MAX_HEAVY_BYTES;
        total += if fits { weight } else { 0 };
        fits
    };
    let count = rest.iter().take(TOGETHER).take_while(fits).count();
    let (some, others) = rest.split_at(count);
    *rest = others;
    (some, total)
}

/// A batch's usage, charged against the rate limits of its tables and of the client's access key.
pub(super) struct Used {
    tables: BTreeMap<TableId, (Share, Usage)>,
    key: Share,
}

impl Used {
    pub fn new(caller: &Caller<'_>, checked: &[Checked]) -> Self {
        let mut tables: BTreeMap<TableId, (Share, Usage)> = BTreeMap::new();
        for one in checked {
            let used = match &one.asked {
                Asked::Eventual(item) => match &item.ask {
                    Ask::Put { value, .. } => usage::of_write(value.len()),
                    Ask::Operate { operation } => usage::of_write(operation.len()),
                    Ask::Edit(edit) => usage::of_write(edit.body.len()),
                    Ask::Delete { .. } | Ask::Restore { .. } => usage::of_write(0),
                    Ask::Get { .. } | Ask::Explain => usage::READ,
                },
                Asked::Strict(item, _) => match &item.ask {
                    StrictAsk::Put { value, .. } => usage::of_write(value.len()),
                    StrictAsk::Operate { operation, .. } => usage::of_write(operation.len()),
                    StrictAsk::Delete { .. } => usage::of_write(0),
                    _ => usage::READ,
                },
            };
            let table = tables.entry(one.table.id);
            let known = table.or_insert_with(|| (Share::of_table(&one.table), Usage::default()));
            known.1.add(used);
        }
        Used { tables, key: Share::of_key(caller) }
    }

    pub fn admit(&self, service: &Node) -> Result<(), Problem> {
        let tables = self.tables.values();
        let mut all: Vec<(&Share, Usage)> = tables.map(|(share, used)| (share, *used)).collect();
        let mut total = Usage::default();
        all.iter().for_each(|(_, used)| total.add(*used));
        all.push((&self.key, total));
        shares::admit(service, &all)
    }

    /// Charges the bytes of the values that were read.
    pub fn charge<'a>(&self, service: &Node, told: impl Iterator<Item = (&'a Checked, &'a Told)>) {
        for (one, told) in told.filter(|(one, _)| one.verb == Verb::Get) {
            let (share, _) = &self.tables[&one.table.id];
            let value = match told {
                Told::Eventual(NodeResponse::Value(value)) => &value.value,
                Told::Strict(StrictResponse::Item(Some(item)), _) => &item.value,
                _ => continue,
            };
            if !(share.is_free() && self.key.is_free()) {
                let used = usage::of_page(1, value.len());
                share.charge(service, used);
                self.key.charge(service, used);
            }
        }
    }
}

/// Accumulates the per-request responses of a batch as JSON.
#[derive(Default)]
struct Answers {
    /// The serialized responses, separated by commas.
    text: Vec<u8>,
    failed: usize,
    /// Whether any write was applied or may have been.
    has_written: bool,
    /// Whether the response has reached its size limit.
    is_full: bool,
}

impl Answers {
    fn push(&mut self, answer: &Answer<'_>) {
        self.push_text(answer, &answer.text());
    }

    fn push_text(&mut self, answer: &Answer<'_>, text: &[u8]) {
        self.failed += usize::from(answer.has_failed);
        self.has_written |= answer.has_written;
        if !self.text.is_empty() {
            self.text.push(b',');
        }
        self.text.extend_from_slice(text);
    }

    fn push_told(&mut self, one: &Checked, told: &Told, is_late: bool) {
        let answer = Answer::new(one, told, is_late);
        let text = answer.text();
        if (self.text.len() + text.len()) as u64 <= MAX_BYTES {
            return self.push_text(&answer, &text);
        }
        self.is_full = true;
        self.push(&match one.verb {
            Verb::Get => Answer::too_large(one),
            _ => Answer::without_value(one, told),
        });
    }

    fn into_response(self, requests: usize) -> Response<Body> {
        let answers = [b"\"answers\":[", &self.text[..], b"]"].concat();
        if self.failed > 0 {
            let detail = format_args!(
                "{} of {requests} requests failed; each answer has its status, and a write that is \
                 stored \"no\" can be sent again",
                self.failed
            );
            let problem = Problem::new(Code::BatchIncomplete, detail);
            let problem = match self.has_written {
                true => problem.perhaps_stored(),
                false => problem,
            };
            return problem
                .to(&Method::POST)
                .with_member("failed", json!(self.failed))
                .into_response_with(&answers);
        }
        let text = [b"{", &answers[..], b"}\n"].concat();
        let mut response = Response::new(Body::from(Bytes::from(text)));
        let json = HeaderValue::from_static(JSON);
        response.headers_mut().insert(CONTENT_TYPE, json);
        response
    }
}
