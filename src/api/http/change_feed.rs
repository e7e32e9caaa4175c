//! `GET /v1/tables/{table}/changes`: the change feed, which returns changed items in their current
//! state.
//!
//! Guarantees: a consumer receives every write acknowledged after its cursor was issued, or a later
//! state that supersedes it. A cursor covers exactly the changes already sent. An NDJSON response
//! streams until the client disconnects, with a new cursor at least every ten seconds. There is no
//! ordering between items.
//!
//! With `every=true`, the feed returns a strict table's history instead: every change, ordered per
//! item.

use std::mem;
use std::sync::Arc;

use hyper::Response;
use hyper::http::request::Parts;
use kinfold_causality::duration;
use kinfold_causality::id::Partition;
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::Table;
use kinfold_node::{HistoryEvent, Node};
use kinfold_protocol::changes::{
    ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart, MAX_PAGE_ITEMS,
};
use kinfold_protocol::format;
use kinfold_protocol::message::{Rejection, Response as NodeResponse};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::history::HistoryDefinition;
use tokio::sync::{SemaphorePermit, mpsc};

use crate::access::rate_limits::{RateLimitScope, usage};
use crate::access::{Caller, RequiredPermission, StateAccess};
use crate::cursor::{self, CursorScope};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS};
use crate::held_bytes::Purpose;
use crate::item_json::ItemJson;
use crate::limiter::{ConcurrencyLimiter, RequestPermit};
use crate::lookup_errors::or_not_ready;
use crate::pagination::{self, PageStream, StreamPage};
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_TIMEOUT_MS, Query, parse_u64};
use crate::response_body::ResponseBody;
use crate::siblings::views;
use crate::{items, path};

/// The default number of items per response.
const DEFAULT_LIMIT: u32 = 100;
/// Maximum long-poll duration. Proxies often close connections that are idle for longer.
const MAX_WAIT_MS: u64 = 60_000;
/// The interval at which an idle stream sends a cursor. It leaves a margin below the documented ten
/// seconds.
const HEARTBEAT_MS: u64 = 9_000;
/// The serialization format version that introduced change feed cursors.
const MIN_CURSOR_FORMAT: u32 = 4;
/// Included in the cursor's checksum to distinguish change feed cursors from other cursors.
const CURSOR_SCOPE_PARTS: &[&[u8]] = &[b"changes"];

/// One client's position and settings for reading a table's change feed.
struct ChangeFeedReader {
    table: Arc<Table>,
    /// The table's history settings if the client requested every change (`every=true`); `None` if
    /// the client wants only each item's latest state.
    history: Option<HistoryDefinition>,
    feed_request: ChangeFeedRequest,
    rate_limits: RateLimitScope,
    state_access: StateAccess,
}

/// One page of changes and the cursor at which to resume.
struct ChangePage {
    changes: Vec<HistoryEvent>,
    cursor: ChangeFeedCursor,
}

impl ChangePage {
    /// Readers can share one fetch, so far more pages can be ready than fit into memory as JSON.
    fn check_room(&self, limiter: &ConcurrencyLimiter) -> Result<(), Problem> {
        let sizes = self.changes.iter().map(|change| match &change.new_item.response {
            NodeResponse::Value(value) => value.value.len() as u64,
            _ => 0,
        });
        limiter.held_bytes.hold(Purpose::Other).check_room(sizes.sum())
    }
}

impl Endpoint {
    /// Reads a table's change feed.
    pub const CHANGES: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Table(Action::Read),
        metric_label: "changes",
        handler: Handler::Function(|api, path_params, request| {
            Box::pin(handle(&api.node, &api.limiter, path_params[0], request.parts, request.caller))
        }),
        paths: &[(
            "/v1/tables/{table}/changes",
            r#"{
  "get": {
    "tags": ["items"], "operationId": "listChanges", "summary": "Read the change feed",
    "description": [
      "Returns current states, in no defined order; an item that changed twice appears",
      "once. Every write that was acknowledged since the cursor was issued appears, or a later",
      "state that covers it."
    ],
    "parameters": [
      {
        "name": "cursor", "in": "query",
        "description": [
          "The cursor of an earlier response, or `start` for the oldest retained change. Without one,",
          "only a cursor for future changes is returned."
        ],
        "schema": {"type": "string"}
      },
      {
        "name": "every", "in": "query", "schema": {"type": "boolean", "default": false},
        "description": [
          "Every change from the `history` of a strict table, with the item before it. The changes of an",
          "item are ordered. A cursor is only valid with the value of this parameter that produced it."
        ]
      },
      {
        "name": "limit", "in": "query", "description": "Maximum number of items.",
        "schema": {"type": "integer", "minimum": 0, "maximum": 1000, "default": 100}
      },
      {
        "name": "wait", "in": "query",
        "description": [
          "How long to wait for a change, up to a minute, like 30s. As x-ndjson the response",
          "streams indefinitely."
        ],
        "schema": {"type": "string", "default": "0s"}
      }
    ],
    "responses": {
      "200": {
        "description": [
          "The changes. As x-ndjson: one item per line, and at least every ten seconds a line",
          "`{\"cursor\"}` that covers all above it."
        ],
        "content": {"application/json": "Changes", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "406": "`not_acceptable`",
      "409": "`no_changes_kept`: set `changes` or `history` of the table",
      "410": [
        "`cursor_expired`: take a fresh cursor, list the table, then follow from that cursor"
      ],
      "429": "Throttled", "500": "`reconcile_failed`: the table's data type cannot read an item",
      "503": "Unavailable"
    }
  },
  "schemas": {
    "Changes": {
      "type": "object",
      "properties": {
        "items": {"type": "array", "items": {"$ref": "ChangedItem"}},
        "cursor": {"type": "string", "description": "The cursor to resume from."}
      },
      "required": ["items", "cursor"]
    },
    "ChangedItem": {
      "like": "ListedItem",
      "properties": {
        "deleted": {"type": "boolean", "description": "The item was deleted and has no value."},
        "expired": {"type": "boolean", "description": "The item expired."},
        "old": {"$ref": "ListedItem"},
        "transaction": {"type": "string", "description": "The same for all changes of one transaction."}
      }
    }
  }
}"#,
        )],
    };
}

/// Handles a change feed request, as a long poll or an NDJSON stream.
async fn handle(
    node: &Arc<Node>,
    limiter: &Arc<ConcurrencyLimiter>,
    table: &str,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let advice = "changes are sent as application/json, or streamed as application/x-ndjson";
    let is_streaming = pagination::wants_stream(parts, advice)?;
    let table = items::resolve_table(node, table)?;
    let reader = ChangeFeedReader::new(node, table, parts, is_streaming, caller);
    let mut reader = reader.map_err(|problem| or_not_ready(node, problem))?;
    reader.rate_limits.admit(node, usage::SINGLE_READ)?;
    let permit = limiter.try_acquire()?;
    let (page, _turn) = reader.first_page(node, &permit).await?;
    if let Some(NodeResponse::Value(value)) = page.changes.first().map(|it| &it.new_item.response) {
        permit.record_value(reader.table.id, value.value.len());
    }
    let authorization = caller.read_authorization(&reader.table.name, None);
    // Recheck authorization, because the long poll may have taken a minute.
    authorization.check(node)?;
    let body = if is_streaming {
        let page = reader.advance(page, limiter)?;
        let (line_sender, rx) = mpsc::channel(1);
        let page_stream = PageStream {
            node: node.clone(),
            limiter: limiter.clone(),
            rate_limits: reader.rate_limits.clone(),
            authorization,
            description: format!("the changes of {}", reader.table.name),
            sender: line_sender,
        };
        tokio::spawn(stream_changes(page_stream, reader, page));
        ResponseBody::Streaming(rx)
    } else {
        page.check_room(limiter)?;
        let text =
            pagination::to_json_page(reader.items(&page), reader.encode_cursor(&page.cursor));
        let cost = usage::for_page(page.changes.len(), text.len());
        reader.rate_limits.charge(node, cost);
        ResponseBody::Buffered(text.into())
    };
    Ok(pagination::page_response(body))
}

impl ChangeFeedReader {
    fn new(
        node: &Node,
        table: Arc<Table>,
        parts: &Parts,
        is_streaming: bool,
        caller: &Caller<'_>,
    ) -> Result<Self, Problem> {
        let query = Query::parse(parts.uri.query(), &["cursor", "every", "limit", "wait"])?;
        let history = resolve_history(&table, query.flag("every")?)?;
        let limit = parse_limit(&query)?;
        if is_streaming && limit == Some(0) {
            return Err(Problem::bad_request(
                "limit is 0, and a stream sends items; omit limit, or request application/json",
            ));
        }
        // Do not long-poll for the first page of a streaming response, so that the client gets its
        // initial cursor immediately.
        let wait_ms = if is_streaming { 0 } else { parse_wait_ms(&query)? };
        let feed_request = ChangeFeedRequest {
            table: table.id,
            start: ChangeFeedStart::Now,
            limit: limit.unwrap_or(if is_streaming { MAX_PAGE_ITEMS } else { DEFAULT_LIMIT }),
            wait_ms,
            raw: false,
        };
        let (rate_limits, state_access) =
            (RateLimitScope::new(caller, &table), caller.state_access(&table));
        let mut reader =
            ChangeFeedReader { table, history, feed_request, rate_limits, state_access };
        reader.feed_request.start = match query.get("cursor") {
            None | Some("") => ChangeFeedStart::Now,
            Some("start") => ChangeFeedStart::Start,
            Some(cursor) => ChangeFeedStart::After(
                reader.decode_cursor(node.cluster.partition_count(), cursor)?,
            ),
        };
        Ok(reader)
    }

    /// Fetches the first page, and returns its turn if it needed one. A long poll buffers no data, so it
    /// holds neither a turn nor a slot.
    async fn first_page<'p>(
        &mut self,
        node: &Node,
        permit: &RequestPermit<'p>,
    ) -> Result<(ChangePage, Option<SemaphorePermit<'p>>), Problem> {
        if let Some(turn) = permit.wait_for_turn(self.table.id, &mut { DEFAULT_TIMEOUT_MS }).await?
        {
            let wait_ms = mem::take(&mut self.feed_request.wait_ms);
            let page = self.next_page(node).await?;
            if wait_ms == 0 || !page.changes.is_empty() {
                return Ok((page, Some(turn)));
            }
            self.feed_request.start = ChangeFeedStart::After(page.cursor);
            self.feed_request.wait_ms = wait_ms;
        }
        permit.suspend();
        Ok((self.next_page(node).await?, None))
    }

    /// Fetches the next page of changes after the reader's position.
    async fn next_page(&self, node: &Node) -> Result<ChangePage, Problem> {
        let feed_request = self.feed_request.clone();
        let Some(history) = self.history else {
            let ChangeFeedPage { items, cursor, .. } =
                node.feeds.read_changes(feed_request).await?;
            let table = views::current_table(node, &self.table);
            for item in &items {
                views::ensure_no_states(&table, &item.key, &item.response, self.state_access)?;
            }
            let without_history =
                |new_item| HistoryEvent { new_item, old_item: None, transaction_id: None };
            let changes = items.into_iter().map(without_history).collect();
            return Ok(ChangePage { changes, cursor });
        };
        if let ChangeFeedStart::After(cursor) = &feed_request.start {
            let expires_at_us = cursor.subscribed_at_us.saturating_add(history.retention_us);
            // In a cursor of kinfold 0.3, position 0 stands for whichever record is the oldest, so
            // only the cursor's age can reveal a gap.
            let lacks_position = cursor.sources.iter().any(|source| source.position.log_id == 0);
            let groups: Vec<Partition> =
                (0..node.cluster.partition_count()).map(Partition).collect();
            if lacks_position && expires_at_us <= node.cluster.cluster_time_us()
                || node.strict().may_have_untracked_gap(&self.table, &groups, expires_at_us).await?
            {
                return Err(Rejection::CursorExpired.into());
            }
        }
        let (changes, cursor) =
            node.feeds.history(&self.table, history.key_prefix, feed_request).await?;
        Ok(ChangePage { changes, cursor })
    }

    /// Serializes a page of a stream, and moves the reader past it. Changes nothing if there is no memory.
    fn advance(
        &mut self,
        page: ChangePage,
        limiter: &ConcurrencyLimiter,
    ) -> Result<StreamPage, Problem> {
        page.check_room(limiter)?;
        let lines = pagination::to_ndjson(self.items(&page), self.encode_cursor(&page.cursor));
        let stream_page = StreamPage::new(limiter, lines, page.changes.len())?;
        self.feed_request.start = ChangeFeedStart::After(page.cursor);
        self.feed_request.wait_ms = HEARTBEAT_MS;
        Ok(stream_page)
    }

    fn items<'a>(&'a self, page: &'a ChangePage) -> impl Iterator<Item = ItemJson<'a>> {
        page.changes.iter().map(|change| {
            let mut item = ItemJson::from_change(&self.table, &change.new_item);
            let old = change.old_item.as_ref();
            item.old =
                old.map(|old| Box::new(ItemJson::from_page_item(&self.table, old, None, false)));
            let transaction_id =
                change.transaction_id.map(|transaction_id| u128::from_be_bytes(transaction_id.0));
            item.transaction =
                transaction_id.map(|transaction_id| format!("{transaction_id:032x}"));
            item
        })
    }

    fn with_scope<T>(&self, f: impl FnOnce(CursorScope<'_>) -> T) -> T {
        let key_prefix = self.history.as_ref().map(|history| [&history.key_prefix.0[..]]);
        f(CursorScope {
            table: self.table.id,
            query_parts: key_prefix.as_ref().map_or(CURSOR_SCOPE_PARTS, |parts| parts),
        })
    }

    /// Encodes a feed position as an opaque cursor.
    fn encode_cursor(&self, position: &ChangeFeedCursor) -> String {
        // Encode the cursor in the oldest format version that can represent it, because the next
        // request may reach a node running an older release. The first byte stores the format
        // version.
        let (version, position) = format::encode_oldest(position, MIN_CURSOR_FORMAT);
        let mut bytes = vec![version as u8];
        bytes.extend(position);
        // Include the current retention period: kinfold 0.3 expires history records by the setting
        // in effect when they were written.
        bytes.extend(self.history.iter().flat_map(|history| history.retention_us.to_be_bytes()));
        self.with_scope(|scope| scope.encode_bytes(bytes))
    }

    /// Decodes and validates a change feed cursor. When reading a table's history, lowers the
    /// reader's retention period to the one stored in the cursor, if that is shorter.
    fn decode_cursor(
        &mut self,
        partitions: u32,
        cursor: &str,
    ) -> Result<ChangeFeedCursor, Problem> {
        let mut position = || -> Option<ChangeFeedCursor> {
            let bytes = self.with_scope(|scope| scope.decode_bytes(cursor))?;
            let (version, mut position) = bytes.split_first()?;
            if let Some(history) = &mut self.history {
                let (rest, retention_us) = position.split_last_chunk()?;
                history.retention_us = history.retention_us.min(u64::from_be_bytes(*retention_us));
                position = rest;
            }
            let position: ChangeFeedCursor = format::decode(position, (*version).into()).ok()?;
            position.covers_all_partitions(partitions).then_some(position)
        };
        position().ok_or_else(cursor::invalid_change_feed_cursor)
    }
}

/// Returns the table's history settings if `every` is set, and otherwise `None`. Fails if the table
/// does not retain the requested kind of changes.
fn resolve_history(table: &Table, every: bool) -> Result<Option<HistoryDefinition>, Problem> {
    let history = derivations::history_definition(table).filter(|_| every);
    let (description, flag) = match (every, table.definition.is_strict()) {
        (true, _) if history.is_some() => return Ok(history),
        (false, _) if table.definition.changes.is_some() => return Ok(None),
        (false, _) => ("which items changed", "changes"),
        (true, true) => ("every change", "history"),
        (true, false) => {
            let detail = "only a strict table keeps every change; leave out every=true";
            return Err(Problem::new(ErrorCode::ChangeFeedDisabled, detail));
        }
    };
    let name = &table.name;
    let detail = format_args!(
        "{name} does not keep {description}; `kinfold table set {name} --{flag} 7d` enables this \
         for future writes"
    );
    Err(Problem::new(ErrorCode::ChangeFeedDisabled, detail))
}

/// Parses the `limit` parameter. Returns `None` if it is absent.
fn parse_limit(query: &Query) -> Result<Option<u32>, Problem> {
    let Some(text) = query.get("limit").filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let limit = parse_u64(text).filter(|limit| *limit <= MAX_PAGE_ITEMS.into());
    limit.map(|limit| Some(limit as u32)).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "limit is {:?}; a page has 0..={MAX_PAGE_ITEMS} items, and its cursor points to the \
             next page",
            path::truncate(text)
        ))
    })
}

/// Parses the `wait` parameter, the long-poll duration in milliseconds. Defaults to 0.
pub fn parse_wait_ms(query: &Query) -> Result<u64, Problem> {
    let Some(text) = query.get("wait").filter(|text| !text.is_empty()) else {
        return Ok(0);
    };
    let wait_ms = duration::parse_ms(text).filter(|ms| *ms <= MAX_WAIT_MS);
    wait_ms.ok_or_else(|| {
        Problem::bad_request(format_args!(
            "wait is {:?}; expected a duration of up to a minute, like 30s",
            path::truncate(text)
        ))
    })
}

/// Streams changes until the client disconnects or a read fails. The last line contains the cursor
/// at which to resume.
async fn stream_changes(stream: PageStream, mut reader: ChangeFeedReader, mut page: StreamPage) {
    while stream.send(page).await {
        let mut failures = 0;
        page = loop {
            // Release the permit at once, because a waiting long poll buffers no data.
            if stream.wait_for_admission().await.is_none() {
                return;
            }
            let fetched = tokio::select! {
                biased;
                () = stream.sender.closed() => return,
                fetched = reader.next_page(&stream.node) => fetched,
            };
            let problem = match fetched.and_then(|page| reader.advance(page, &stream.limiter)) {
                Ok(page) => break page,
                Err(problem) => problem,
            };
            failures += 1;
            if !stream.should_retry(&problem, failures).await {
                return;
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_accepts_durations_up_to_one_minute() {
        let wait = |text: &str| {
            let query = Query::parse(Some(&format!("wait={text}")), &["wait"]).expect("a query");
            parse_wait_ms(&query).ok()
        };
        for (text, ms) in [("30s", 30_000), ("0s", 0), ("1m", 60_000), ("1%20Min", 60_000)] {
            assert_eq!(wait(text), Some(ms), "{text}");
        }
        for text in ["30", "61s", "-1s", "soon"] {
            assert_eq!(wait(text), None, "{text}");
        }
    }
}
