//! `POST /v1/batch`: executes up to 1,000 item requests in one HTTP request.
//!
//! Guarantees: an error that can be detected from the body and the table definitions rejects the
//! entire batch before anything runs, and names the offending request. An error from a replica or
//! module fails only its own request, and is reflected in the batch's status. Requests in the same
//! chunk share peer messages and commits. Batches are not atomic.
//!
//! A chunk has up to [`CHUNK_SIZE`] requests. It returns at most [`FEW_READS`] values, unless their tables'
//! last values were small and the node has room for more. Puts and deletes return none.

pub(super) mod request;
pub(super) mod response;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::{Method, Response};
use kinfold_base::clock::Stopwatch;
use kinfold_causality::expiry::RequestedExpiry;
use kinfold_causality::id::TableId;
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::catalog::Table;
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::editing::removal_scope::Removal;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response as NodeResponse};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::RequestKind as StrictRequestKind;
use serde_json::json;

use self::request::{BatchBody, BatchMode, EntryKind, NodeRequest, ValidatedEntry};
use self::response::{EntryResponse, EntryResult};
use crate::access::rate_limits::{self, RateLimitScope, usage};
use crate::access::{Caller, RequiredPermission};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::headers::{self, JSON};
use crate::held_bytes::{HeldBytes, Hold, Purpose};
use crate::items::keep_expiry;
use crate::items::removal_check::{self, CheckedRemoval};
use crate::items::removals;
use crate::limiter::{FEW_READS, RequestPermit};
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_TIMEOUT_MS, Query, QuorumOptions};
use crate::response_body::ok_response;
use crate::strict::attempt::RetryInfo;
use crate::strict::without_view as strict_without_view;
use crate::{ApiRequest, Body, NoEffect, index_warnings, items, json_body};

/// Maximum number of requests in a batch, equal to the maximum page size.
pub const MAX_BATCH_REQUESTS: usize = 1_000;
/// Maximum size of a batch's request body and of its response.
pub const MAX_BATCH_BYTES: u64 = 16 << 20;
/// How many requests of one batch run concurrently: enough to share a commit, but within the
/// per-core limit for single requests (`ITEM_REQUESTS_PER_CORE`).
const CHUNK_SIZE: usize = 100;
/// Number of batched writes per concurrency permit. This many cost about as much as one standalone
/// request. Gets take read slots instead.
const REQUESTS_PER_PERMIT: usize = 3;

/// Maximum total size of the large items in one concurrently executed chunk of a batch. An item
/// above this limit is the only large item in its chunk.
const MAX_CHUNK_LARGE_ITEM_BYTES: u64 = MAX_BATCH_BYTES;

impl Endpoint {
    /// Executes multiple item requests in one HTTP request.
    pub const BATCH: Self = Endpoint {
        methods: "POST",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Authenticated,
        metric_label: "batch",
        handler: Handler::Function(|api, _, request| {
            buffered(async move {
                let mut permit = api.limiter.try_acquire()?;
                handle(&api.node, request, &mut permit, &api.limiter.held_bytes).await
            })
        }),
        paths: &[(
            "/v1/batch",
            r#"{
  "post": {
    "tags": ["items"], "operationId": "batch",
    "summary": "Send a batch of item requests",
    "description": [
      "The requests share round trips and commits. A batch is not atomic: each has its own",
      "response. An item may appear only once."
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
      "409": "`batch_incomplete`, with `failed` and `answers`; `read_only`", "413": "`too_large`",
      "415": "`unsupported_media_type`", "429": "Throttled", "503": "Unavailable"
    }
  },
  "schemas": {
    "Batch": {
      "type": "object",
      "properties": {
        "requests": {
          "type": "array", "items": {"$ref": "BatchEntry"}, "minItems": 1, "maxItems": 1000
        }
      },
      "required": ["requests"], "additionalProperties": false
    },
    "BatchEntry": {
      "title": "BatchRequest",
      "$comment": "OpenAPI Generator's TypeScript client uses the name BatchRequest for parameters.",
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
          "description": "The key in base64, when it is not UTF-8."
        },
        "sort_key": {"type": "string"},
        "sort_key_base64": {"like": "partition_key_base64"},
        "r": {"$ref": "QuorumSize"}, "w": {"$ref": "QuorumSize"},
        "quorum": {"type": "string", "enum": ["sloppy", "strict"]},
        "base64": {
          "type": "boolean",
          "description": "Returns value_base64 for any value. Inline JSON loses its line breaks."
        }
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
            "application/json, or application/octet-stream with value_base64, unless set",
            "so."
          ]
        },
        "replace": {
          "type": "boolean",
          "description": "Instead of context, for json, text and list: save from the version that the node reads."
        },
        "expires": {
          "type": "string",
          "description": "The TTL: a duration with its unit, a time, never or keep.",
          "examples": ["30d"]
        }
      }
    },
    "BatchDelete": {
      "like": "BatchGet", "description": "Deletes an item.",
      "properties": {
        "base64": null,
        "context": {"type": ["string", "null"]},
        "idempotency_key": {"type": "string", "maxLength": 255},
        "if_match": {"$ref": "BatchIfMatch"}, "if_none_match": {"$ref": "BatchIfNoneMatch"}
      }
    },
    "BatchOperation": {
      "like": "BatchGet", "description": "Applies an operation to an item of a data type.",
      "properties": {
        "base64": null,
        "body": {"description": "The operation, in the module's format."},
        "body_base64": {"type": "string", "description": "A binary operation, instead of `body`."},
        "content_type": {
          "type": "string",
          "description": "The type of the body. Only its parameter `numbers=decimal` has an effect."
        },
        "context": {
          "type": ["string", "null"],
          "description": "The read whose contents a removal takes away. In strict tables, a condition."
        },
        "idempotency_key": {"type": "string", "maxLength": 255},
        "if_match": {"$ref": "BatchIfMatch"}, "if_none_match": {"$ref": "BatchIfNoneMatch"},
        "expires": {
          "type": "string",
          "description": "The TTL: a duration with its unit, a time, never or keep.",
          "examples": ["30d"]
        }
      },
      "required": ["table"]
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
      "description": "The status that the request would have on its own.",
      "properties": {
        "status": {"type": "integer"}, "code": {"type": "string"}, "detail": {"type": "string"},
        "stored": {"type": "string", "enum": ["no", "maybe"]},
        "warning": {"type": "string", "description": "As the Kinfold-Warning header of a write."}
      },
      "required": ["status"]
    }
  }
}"#,
        )],
    };
}

/// Rejects headers that batches do not support, then reads the request body.
async fn read_body(
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> Result<Bytes, Problem> {
    headers::require_content_type(&request.parts.headers, &[JSON])?;
    items::reject_partial_content(request.header_flags)?;
    if request.parts.headers.contains_key(headers::IDEMPOTENCY_KEY) {
        return Err(Problem::bad_request(
            "Idempotency-Key identifies one write, and a batch has many; give each of them an \
             idempotency_key of its own",
        ));
    }
    permit.read_body(&mut request.body, MAX_BATCH_BYTES).await
}

/// Handles `POST /v1/batch`: validates all requests, then executes them in chunks.
async fn handle(
    node: &Node,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
    held_bytes: &Arc<HeldBytes>,
) -> crate::ApiResult {
    let query = Query::parse(request.parts.uri.query(), &["timeout_ms"])?;
    let timeout_ms = query.timeout_ms(DEFAULT_TIMEOUT_MS)?;
    let body = read_body(request, permit).await?;
    let stopwatch = Stopwatch::start();
    let body = json_body::as_text(&body)?;
    let retry_info = RetryInfo::from_request(node, request)?;
    let entries =
        BatchBody::parse(&body)?.validate(node, request.caller, (retry_info, BatchMode::Batch))?;
    record_key_accesses(node, &entries);
    let cost = BatchUsage::new(request.caller, &entries);
    cost.admit(node)?;
    let write_count = entries.iter().filter(|entry| entry.kind != EntryKind::Get).count();
    let slots = write_count.min(CHUNK_SIZE).div_ceil(REQUESTS_PER_PERMIT);
    permit.acquire_more(slots.saturating_sub(1) as u64).await?;
    let mut responses = BatchResponseBuilder::new(held_bytes.hold(Purpose::Other));
    let mut remaining = &entries[..];
    while !remaining.is_empty() {
        // Skip reads once the response has reached its size limit.
        let allow_reads = !responses.is_full;
        let returns_value = |entry: &ValidatedEntry| {
            entry.kind == EntryKind::Operation || entry.kind == EntryKind::Get && allow_reads
        };
        let read_tables = |entries: &[ValidatedEntry]| {
            let entries = entries.iter().take(CHUNK_SIZE).filter(|entry| returns_value(entry));
            Vec::from_iter(entries.map(|entry| entry.table.id))
        };
        let spare_reads = permit.try_reserve_spare_reads(&read_tables(remaining));
        let max_values = if spare_reads.is_some() { CHUNK_SIZE } else { FEW_READS };
        let (chunk, large_bytes) = next_chunk(node, &mut remaining, max_values, returns_value);
        let elapsed_ms = || stopwatch.elapsed_ns() / 1_000_000;
        let remaining_ms = timeout_ms.saturating_sub(elapsed_ms());
        if remaining_ms == 0 {
            chunk.iter().for_each(|entry| responses.push(&EntryResponse::not_started(entry)));
            continue;
        }
        let mut remaining_ms = remaining_ms;
        let has_large_items =
            permit.reserve_large_item(large_bytes, &mut remaining_ms).await.is_ok();
        let reads = match spare_reads {
            Some(reads) => Ok(reads),
            None => permit.reserve_reads(&read_tables(chunk), &mut remaining_ms).await,
        };
        let has_memory = |entry: &ValidatedEntry| {
            let can_return = reads.is_ok() && !responses.is_out_of_memory;
            (has_large_items || large_item_size(node, entry) == 0)
                && (can_return || !returns_value(entry))
        };
        let has_memory: Vec<bool> = chunk.iter().map(has_memory).collect();
        let to_execute: Vec<&ValidatedEntry> = chunk
            .iter()
            .zip(&has_memory)
            .filter(|(entry, has_memory)| {
                **has_memory && (allow_reads || entry.kind != EntryKind::Get)
            })
            .map(|(entry, _)| entry)
            .collect();
        let mut result = execute_chunk(node, &to_execute, remaining_ms).await;
        cost.charge(node, to_execute.iter().copied().zip(&result));
        let timed_out = elapsed_ms() >= timeout_ms;
        let remaining_ms = timeout_ms.saturating_sub(elapsed_ms());
        let warnings = check_removals(node, &to_execute, &mut result, remaining_ms).await;
        let mut result = result.iter().zip(warnings);

        for (entry, has_memory) in chunk.iter().zip(has_memory) {
            match (has_memory, allow_reads || entry.kind != EntryKind::Get) {
                (false, _) => responses.push(&EntryResponse::overloaded(entry)),
                (true, false) => responses.push(&EntryResponse::too_large(entry)),
                (true, true) => {
                    let (result, warning) =
                        result.next().expect("each executed request has a result");
                    if let Err(problem) = entry.check_still_writable(node) {
                        responses.push(&EntryResponse::problem(entry, problem));
                        continue;
                    }
                    let bytes = responses.push_result(entry, result, warning, timed_out);
                    if returns_value(entry) && !result.is_rejected() {
                        permit.record_value(entry.table.id, bytes);
                    }
                }
            }
        }
    }
    Ok(responses.into_response(entries.len()))
}

/// Counts the requests of a batch or transaction for their tables' hot keys.
pub(super) fn record_key_accesses(node: &Node, entries: &[ValidatedEntry]) {
    for entry in entries {
        let access = if entry.kind.is_read_only() { KeyAccess::Read } else { KeyAccess::Write };
        node.hot_keys.record(entry.table.id, &entry.key.partition_key(), access);
    }
}

/// Executes requests concurrently and returns their results in order. Omits values that the client
/// may not read.
async fn execute_chunk(
    node: &Node,
    to_execute: &[&ValidatedEntry],
    timeout_ms: u64,
) -> Vec<EntryResult> {
    let (mut eventual, mut after_read, mut strict) = (Vec::new(), Vec::new(), Vec::new());
    let mut needs_read = vec![false; to_execute.len()];
    for (entry, needs_read) in to_execute.iter().zip(&mut needs_read) {
        match &entry.node_request {
            NodeRequest::Eventual(item) => {
                let item = ItemRequest { timeout_ms, ..item.clone() };
                *needs_read = keep_expiry::needs_read(&item);
                if *needs_read {
                    after_read.push(keep_expiry::read_and_write(node, &entry.table, item));
                } else {
                    eventual.push(item);
                }
            }
            NodeRequest::Strict(item, _) => {
                strict.push(StrictItemRequest { timeout_ms, ..item.clone() })
            }
        }
    }
    let (eventual, after_read, strict) = tokio::join!(
        node.requests.execute_items(eventual),
        join_all(after_read),
        node.requests.execute_strict_batch(strict)
    );
    let (mut eventual, mut after_read) = (eventual.into_iter(), after_read.into_iter());
    let mut next_eventual =
        |needs_read| if needs_read { after_read.next() } else { eventual.next() };
    let mut strict = strict.into_iter();
    let result =
        to_execute.iter().zip(needs_read).map(|(entry, needs_read)| match &entry.node_request {
            NodeRequest::Eventual(_) => next_eventual(needs_read).map(|result| {
                let (mut result, warnings) = result.split_warnings();
                let is_own_write = entry.kind != EntryKind::Operation
                    && matches!(result, NodeResponse::Written { .. });
                if !entry.may_read_value && !is_own_write {
                    result = items::without_view(result);
                }
                EntryResult::Eventual(result.with_warnings(warnings))
            }),
            NodeRequest::Strict(_, precondition) => strict.next().map(|result| {
                if entry.may_read_value {
                    EntryResult::Strict(result, precondition.clone())
                } else {
                    EntryResult::Strict(strict_without_view(result), precondition.clone())
                }
            }),
        });
    result.map(|result| result.expect("each request has a result")).collect()
}

/// Returns the warning of each executed clear and delete, from concurrent reads. Replaces the result of a
/// delete that has lost to a concurrent write.
async fn check_removals(
    node: &Node,
    executed: &[&ValidatedEntry],
    results: &mut [EntryResult],
    timeout_ms: u64,
) -> Vec<Option<&'static str>> {
    let (mut checks, mut warnings) = (Vec::new(), vec![None; results.len()]);
    for (index, (entry, result)) in executed.iter().zip(&*results).enumerate() {
        let (NodeRequest::Eventual(item), EntryResult::Eventual(result)) =
            (&entry.node_request, result)
        else {
            continue;
        };
        let removal = match &item.operation {
            ItemOperation::Delete { .. } => CheckedRemoval::Delete,
            ItemOperation::Edit(edit)
                if removals::recognize(&entry.table, &edit.body) == Some(Removal::Everything) =>
            {
                CheckedRemoval::Clear(&edit.client_context)
            }
            _ => continue,
        };
        let quorum = QuorumOptions { r: item.r, w: item.w, strict: item.strict_quorum, timeout_ms };
        let item = (&*entry.table, &entry.key);
        checks.push((index, removal_check::start_check(node, item, quorum, removal, result)));
    }
    let mut outcomes = Vec::with_capacity(checks.len());
    for (index, check) in checks {
        outcomes.push((index, check.await));
    }
    for (index, outcome) in outcomes {
        match outcome {
            Ok(warning) => warnings[index] = warning,
            Err(rejection) => {
                results[index] = EntryResult::Eventual(NodeResponse::Rejected(rejection))
            }
        }
    }
    warnings
}

/// Returns the size in bytes of the entry's item if the node tracks the item as large and the
/// request must read it. Otherwise returns 0.
pub(super) fn large_item_size(node: &Node, entry: &ValidatedEntry) -> u64 {
    let keeps_expiry = matches!(&entry.node_request,
        NodeRequest::Eventual(item) if item.expires == RequestedExpiry::Keep);
    match entry.kind {
        EntryKind::Put if entry.table.module.is_none() && !keeps_expiry => 0,
        EntryKind::Check => 0,
        _ => node.storage.large_item_bytes(&entry.key),
    }
}

/// Removes from `remaining` the next chunk of requests to execute concurrently, of which at most
/// `max_values` return a value. Returns the chunk and the total size of its large items.
fn next_chunk<'c>(
    node: &Node,
    remaining: &mut &'c [ValidatedEntry],
    max_values: usize,
    returns_value: impl Fn(&ValidatedEntry) -> bool,
) -> (&'c [ValidatedEntry], u64) {
    let (mut value_count, mut total_large_bytes) = (0, 0);
    let fits = |entry: &&ValidatedEntry| {
        value_count += usize::from(returns_value(entry));
        if value_count > max_values {
            return false;
        }
        let large_bytes = large_item_size(node, entry);
        let fits = total_large_bytes == 0
            || large_bytes == 0
            || total_large_bytes + large_bytes <= MAX_CHUNK_LARGE_ITEM_BYTES;
        total_large_bytes += if fits { large_bytes } else { 0 };
        fits
    };
    let count = remaining.iter().take(CHUNK_SIZE).take_while(fits).count();
    let (chunk, tail) = remaining.split_at(count);
    *remaining = tail;
    (chunk, total_large_bytes)
}

/// A batch's usage, charged against the rate limits of its tables and of the client's access key.
pub struct BatchUsage {
    tables: BTreeMap<TableId, (RateLimitScope, Usage)>,
    access_key_scope: RateLimitScope,
}

impl BatchUsage {
    pub(super) fn new(caller: &Caller<'_>, entries: &[ValidatedEntry]) -> Self {
        let costs = entries.iter().map(|entry| {
            let cost = match &entry.node_request {
                NodeRequest::Eventual(item) => match &item.operation {
                    ItemOperation::Put { value, .. } => usage::for_write(value.len()),
                    ItemOperation::ApplyOperation { operation, .. } => {
                        usage::for_write(operation.len())
                    }
                    ItemOperation::Edit(edit) => usage::for_write(edit.body.len()),
                    ItemOperation::Delete { .. } | ItemOperation::Restore { .. } => {
                        usage::for_write(0)
                    }
                    ItemOperation::Get { .. }
                    | ItemOperation::GetAfterOperations
                    | ItemOperation::GetStoredState
                    | ItemOperation::Explain => usage::SINGLE_READ,
                },
                NodeRequest::Strict(item, _) => match &item.kind {
                    StrictRequestKind::Put { value, .. } => usage::for_write(value.len()),
                    StrictRequestKind::ApplyOperation { operation, .. } => {
                        usage::for_write(operation.len())
                    }
                    StrictRequestKind::Delete { .. } => usage::for_write(0),
                    _ => usage::SINGLE_READ,
                },
            };
            (&*entry.table, cost)
        });
        Self::from_costs(caller, costs)
    }

    /// Sums the usage of a batch's items by table.
    pub fn from_costs<'t>(
        caller: &Caller<'_>,
        costs: impl Iterator<Item = (&'t Table, Usage)>,
    ) -> Self {
        let mut tables: BTreeMap<TableId, (RateLimitScope, Usage)> = BTreeMap::new();
        for (table, cost) in costs {
            let table_usage = tables
                .entry(table.id)
                .or_insert_with(|| (RateLimitScope::for_table(table), Usage::default()));
            table_usage.1.add(cost);
        }
        BatchUsage { tables, access_key_scope: RateLimitScope::for_access_key(caller) }
    }

    /// Charges the whole batch, or fails with 429 and charges nothing.
    pub fn admit(&self, node: &Node) -> Result<(), Problem> {
        let tables = self.tables.values();
        let mut charges: Vec<(&RateLimitScope, Usage)> =
            tables.map(|(scope, cost)| (scope, *cost)).collect();
        let mut total = Usage::default();
        charges.iter().for_each(|(_, cost)| total.add(*cost));
        charges.push((&self.access_key_scope, total));
        rate_limits::admit(node, &charges)
    }

    /// Charges the size of each value read to the rate limits of its table and of the access key.
    pub(super) fn charge<'a>(
        &self,
        node: &Node,
        result: impl Iterator<Item = (&'a ValidatedEntry, &'a EntryResult)>,
    ) {
        for (entry, result) in result.filter(|(entry, _)| entry.kind == EntryKind::Get) {
            let (scope, _) = &self.tables[&entry.table.id];
            let Some(value_bytes) = result.value_bytes() else { continue };
            if !(scope.is_unlimited() && self.access_key_scope.is_unlimited()) {
                let cost = usage::for_page(1, value_bytes);
                scope.charge(node, cost);
                self.access_key_scope.charge(node, cost);
            }
        }
    }
}

/// Accumulates the per-request responses of a batch as JSON.
struct BatchResponseBuilder {
    hold: Hold,
    /// Whether the node has had no memory for a value.
    is_out_of_memory: bool,
    /// The serialized responses, separated by commas.
    text: Vec<u8>,
    failed_count: usize,
    /// Whether any write was applied or may have been.
    may_have_written: bool,
    /// Whether the response has reached its size limit.
    is_full: bool,
    /// The first warning of any response.
    warning: Option<index_warnings::Warning>,
}

impl BatchResponseBuilder {
    fn new(hold: Hold) -> Self {
        BatchResponseBuilder {
            hold,
            is_out_of_memory: false,
            text: Vec::new(),
            failed_count: 0,
            may_have_written: false,
            is_full: false,
            warning: None,
        }
    }

    fn push(&mut self, response: &EntryResponse<'_>) {
        self.push_text(response, &response.to_json());
    }

    fn push_text(&mut self, response: &EntryResponse<'_>, text: &[u8]) {
        self.failed_count += usize::from(response.has_failed);
        self.may_have_written |= response.may_have_written;
        self.warning = self.warning.take().or_else(|| response.warning());
        if !self.text.is_empty() {
            self.text.push(b',');
        }
        self.text.extend_from_slice(text);
    }

    /// Adds a result, without its value if that does not fit. Returns its size with the value.
    fn push_result(
        &mut self,
        entry: &ValidatedEntry,
        result: &EntryResult,
        warning: Option<&'static str>,
        timed_out: bool,
    ) -> usize {
        // Serializing a chunk of large values that are then omitted would block the thread for long.
        let value_bytes = result.value_bytes().unwrap_or(0);
        if entry.kind == EntryKind::Get && (self.text.len() + value_bytes) as u64 > MAX_BATCH_BYTES
        {
            self.is_full = true;
            self.push(&EntryResponse::too_large(entry));
            return value_bytes;
        }
        let response =
            EntryResponse::new(entry, result, timed_out).with_warning(warning.map(Into::into));
        let text = response.to_json();
        let total_bytes = (self.text.len() + text.len()) as u64;
        let omission = if total_bytes > MAX_BATCH_BYTES {
            self.is_full = true;
            EntryResponse::too_large(entry)
        } else if self.hold.resize(total_bytes).is_err() {
            self.is_out_of_memory = true;
            EntryResponse::overloaded(entry)
        } else {
            self.push_text(&response, &text);
            return text.len();
        };
        match result.without_value() {
            _ if entry.kind == EntryKind::Get => self.push(&omission),
            // A write has already been executed, so report its outcome even beyond the size limit.
            Some(result) => self.push(&EntryResponse::new(entry, &result, timed_out)),
            None => self.push_text(&response, &text),
        }
        text.len()
    }

    fn into_response(self, request_count: usize) -> Response<Body> {
        let may_have_written = self.may_have_written;
        let mut response = self.serialize(request_count);
        if !may_have_written {
            response.extensions_mut().insert(NoEffect);
        }
        response
    }

    fn serialize(self, request_count: usize) -> Response<Body> {
        let responses = [b"\"answers\":[", &self.text[..], b"]"].concat();
        if self.failed_count > 0 {
            let detail = format_args!(
                "{} of {request_count} requests failed; each response has its status, and a write \
                 that is stored \"no\" can be retried",
                self.failed_count
            );
            let problem = Problem::new(ErrorCode::BatchIncomplete, detail);
            let problem =
                if self.may_have_written { problem.with_unknown_outcome() } else { problem };
            return problem
                .for_method(&Method::POST)
                .with_field("failed", json!(self.failed_count))
                .into_response_with(&responses);
        }
        let text = [b"{", &responses[..], b"}\n"].concat();
        let response = ok_response(JSON, Body::from(text));
        index_warnings::attach(response, self.warning)
    }
}
