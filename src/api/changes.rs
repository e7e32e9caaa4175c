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

use std::sync::Arc;

use hyper::Response;
use hyper::http::request::Parts;
use tokio::sync::mpsc;

use super::access::shares::{Share, usage};
use super::access::{Caller, Right};
use super::cursor::{self, Scope};
use super::endpoint::{About, Endpoint, Handler, READ};
use super::gate::Gate;
use super::in_json::Item;
use super::paged::Stream;
use super::problem::{Code, Problem};
use super::query::{Query, number};
use super::sent::Sent;
use super::unknown::unless_early;
use super::{items, paged, path};
use crate::format;
use crate::node::{Node, Recorded};
use crate::protocol::access::Action;
use crate::protocol::catalog::Table;
use crate::protocol::changes::{Begin, Changes, ChangesAsk, Cursor, MAX_ITEMS};
use crate::protocol::expiry::span_ms;
use crate::protocol::groups::derivations;
use crate::protocol::message::Refusal;
use crate::protocol::strict::derived::history::History;

/// The default number of items per response.
const DEFAULT_LIMIT: u32 = 100;
/// Maximum long-poll duration. Proxies often close connections that are idle for longer.
const MAX_WAIT_MS: u64 = 60_000;
/// The interval at which an idle stream sends a cursor. It leaves a margin below the documented ten
/// seconds.
const HEARTBEAT_MS: u64 = 9_000;
/// The format version that introduced change feed cursors.
const FIRST_FORMAT: u32 = 4;
/// Included in the cursor's checksum to distinguish change feed cursors from other cursors.
const WORDS: &[&[u8]] = &[b"changes"];

/// One client's position and settings for reading a table's change feed.
struct Reader {
    table: Arc<Table>,
    /// The table's history settings, if the client requested every change.
    history: Option<History>,
    ask: ChangesAsk,
    share: Share,
}

/// One page of changes and the cursor at which to resume.
struct Told {
    changes: Vec<Recorded>,
    cursor: Cursor,
}

impl Endpoint {
    /// Reads a table's change feed.
    pub const CHANGES: Self = Endpoint {
        methods: READ,
        about: About::Items,
        right: Right::Table(Action::Read),
        metric: "changes",
        handler: Handler::Call(|api, names, call| {
            Box::pin(handle(&api.service, &api.gate, names[0], call.parts, call.caller))
        }),
        paths: &[(
            "/v1/tables/{table}/changes",
            r#"{
  "get": {
    "tags": ["items"], "operationId": "listChanges", "summary": "Tell which items changed",
    "description": [
      "Each as it is now, in no order that says anything; an item that changed twice comes",
      "once. Every write that was acknowledged since the cursor was made comes, or a later",
      "state that covers it."
    ],
    "parameters": [
      {
        "name": "cursor", "in": "query",
        "description": [
          "Where another answer ended; `start` for the oldest change that is kept. Without one",
          "only the cursor comes, of what changes from now on."
        ],
        "schema": {"type": "string"}
      },
      {
        "name": "every", "in": "query", "schema": {"type": "boolean", "default": false},
        "description": [
          "Every change from the `history` of a strict table, with the item before it. The changes of an",
          "item come in their order. Cursors go with this parameter as they came."
        ]
      },
      {
        "name": "limit", "in": "query", "description": "How many items come at most.",
        "schema": {"type": "integer", "minimum": 0, "maximum": 1000, "default": 100}
      },
      {
        "name": "wait", "in": "query",
        "description": [
          "For how long to wait for a change, up to a minute, like 30s. As x-ndjson the answer",
          "goes on without an end."
        ],
        "schema": {"type": "string", "default": "0s"}
      }
    ],
    "responses": {
      "200": {
        "description": [
          "What changed. As x-ndjson an item a line, and at least every ten seconds a line",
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
      "429": "Throttled", "503": "Unavailable"
    }
  },
  "schemas": {
    "Changes": {
      "type": "object",
      "properties": {
        "items": {"type": "array", "items": {"$ref": "ChangedItem"}},
        "cursor": {"type": "string", "description": "Where to go on."}
      },
      "required": ["items", "cursor"]
    },
    "ChangedItem": {
      "like": "ListedItem",
      "properties": {
        "deleted": {"type": "boolean", "description": "It is gone; there is no value then."},
        "expired": {"type": "boolean", "description": "It is gone because its time was over."},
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
    service: &Arc<Node>,
    gate: &Arc<Gate>,
    table: &str,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<Sent>, Problem> {
    let advice = "changes are sent as application/json, or without an end as application/x-ndjson";
    let streams = paged::streams(parts, advice)?;
    let table = items::table(service, table)?;
    let share = Share::of(caller, &table);
    let reader = Reader::new(service, table, parts, streams, share);
    let reader = reader.map_err(|problem| unless_early(service, problem))?;
    reader.share.admit(service, usage::READ)?;
    // Check for overload, but do not keep the permit: a waiting long poll holds no data.
    drop(gate.enter()?);
    let told = reader.next(service).await?;
    let standing = caller.standing(&reader.table.name, None);
    // Recheck authorization, because the long poll may have taken a minute.
    standing.check(service)?;
    let body = if streams {
        let (lines, sent) = mpsc::channel(1);
        let client = Stream {
            service: service.clone(),
            gate: gate.clone(),
            share: reader.share.clone(),
            standing,
            what: format!("the changes of {}", reader.table.name),
            sent: lines,
        };
        tokio::spawn(stream(client, reader, told));
        Sent::Lines(sent)
    } else {
        let text = paged::document(reader.items(&told), reader.write(&told.cursor));
        let used = usage::of_page(told.changes.len(), text.len());
        reader.share.charge(service, used);
        Sent::Whole(gate.hold(text).into())
    };
    Ok(paged::answer(body))
}

impl Reader {
    fn new(
        service: &Node,
        table: Arc<Table>,
        parts: &Parts,
        streams: bool,
        share: Share,
    ) -> Result<Self, Problem> {
        let query = Query::parse(parts.uri.query(), &["cursor", "every", "limit", "wait"])?;
        let history = kept(&table, query.flag("every")?)?;
        service.offers("changes")?;
        let limit = limit(&query)?;
        if streams && limit == Some(0) {
            return Err(Problem::bad_request(
                "limit is 0, and a stream sends items; leave it out, or ask for application/json",
            ));
        }
        // A stream sends its initial cursor immediately.
        let wait_ms = if streams { 0 } else { wait_ms(&query)? };
        let ask = ChangesAsk {
            table: table.id,
            begin: Begin::Now,
            limit: limit.unwrap_or(if streams { MAX_ITEMS } else { DEFAULT_LIMIT }),
            wait_ms,
        };
        let mut reader = Reader { table, history, ask, share };
        reader.ask.begin = match query.get("cursor") {
            None | Some("") => Begin::Now,
            Some("start") => Begin::Start,
            Some(cursor) => Begin::After(reader.read(service.partition_count(), cursor)?),
        };
        Ok(reader)
    }

    /// Fetches the next page of changes after the reader's position.
    async fn next(&self, service: &Node) -> Result<Told, Refusal> {
        let ask = self.ask.clone();
        let Some(history) = self.history else {
            let Changes { items, cursor, .. } = service.changes(ask).await?;
            let alone = |new| Recorded { new, old: None, transaction: None };
            let changes = items.into_iter().map(alone).collect();
            return Ok(Told { changes, cursor });
        };
        if let Begin::After(cursor) = &ask.begin
            && cursor.since_us.saturating_add(history.for_us) <= service.shared_us()
        {
            return Err(Refusal::ChangesGone);
        }
        let (changes, cursor) = service.history(&self.table, history.shelf, ask).await?;
        Ok(Told { changes, cursor })
    }

    fn items<'a>(&'a self, told: &'a Told) -> impl Iterator<Item = Item<'a>> {
        told.changes.iter().map(|change| {
            let mut item = Item::of_change(&self.table, &change.new);
            let old = change.old.as_ref();
            item.old = old.map(|old| Box::new(Item::of_page(&self.table, old, false)));
            let name = change.transaction.map(|name| u128::from_be_bytes(name.0));
            item.transaction = name.map(|name| format!("{name:032x}"));
            item
        })
    }

    fn with_scope<T>(&self, work: impl FnOnce(Scope<'_>) -> T) -> T {
        let shelf = self.history.as_ref().map(|history| [&history.shelf.0[..]]);
        work(Scope { table: self.table.id, words: shelf.as_ref().map_or(WORDS, |words| words) })
    }

    /// Encodes a feed position as an opaque cursor.
    fn write(&self, place: &Cursor) -> String {
        // Use the oldest possible format, named in the first byte, because the next request may go
        // to a node with an older release.
        let (version, place) = format::encode_oldest(place, FIRST_FORMAT);
        let mut bytes = vec![version as u8];
        bytes.extend(place);
        // Include the current retention period: history records expire by the setting in effect
        // when they were written.
        bytes.extend(self.history.iter().flat_map(|history| history.for_us.to_be_bytes()));
        self.with_scope(|scope| scope.seal(bytes))
    }

    /// Decodes and validates a cursor. For a history, caps the assumed retention at its value when
    /// the cursor was issued.
    fn read(&mut self, partitions: u32, cursor: &str) -> Result<Cursor, Problem> {
        let mut place = || -> Option<Cursor> {
            let bytes = self.with_scope(|scope| scope.open(cursor))?;
            let (version, mut place) = bytes.split_first()?;
            if let Some(history) = &mut self.history {
                let (rest, for_us) = place.split_last_chunk()?;
                history.for_us = history.for_us.min(u64::from_be_bytes(*for_us));
                place = rest;
            }
            let place: Cursor = format::decode(place, (*version).into()).ok()?;
            place.is_whole(partitions).then_some(place)
        };
        place().ok_or_else(cursor::invalid_of_changes)
    }
}

/// Returns the table's history settings if `every` is set, and otherwise `None`. Fails if the table
/// does not retain the requested kind of changes.
fn kept(table: &Table, every: bool) -> Result<Option<History>, Problem> {
    let history = derivations::history(table).filter(|_| every);
    let (what, flag) = match (every, table.definition.is_strict()) {
        (true, _) if history.is_some() => return Ok(history),
        (false, _) if table.definition.changes.is_some() => return Ok(None),
        (false, _) => ("which items changed", "changes"),
        (true, true) => ("every change", "history"),
        (true, false) => {
            let why = "only a strict table keeps every change; leave out every=true";
            return Err(Problem::new(Code::NoChangesKept, why));
        }
    };
    let name = &table.name;
    let why = format_args!(
        "{name} does not keep {what}; `kinfold table set {name} --{flag} 7d` has it do so from then on"
    );
    Err(Problem::new(Code::NoChangesKept, why))
}

/// Parses the `limit` parameter. Returns `None` if it is absent.
fn limit(query: &Query) -> Result<Option<u32>, Problem> {
    let Some(text) = query.get("limit").filter(|text| !text.is_empty()) else {
        return Ok(None);
    };
    let limit = number(text).filter(|limit| *limit <= MAX_ITEMS.into());
    limit.map(|limit| Some(limit as u32)).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "limit is {:?}; an answer has 0..={MAX_ITEMS} items, and its cursor leads on",
            path::shorten(text)
        ))
    })
}

/// Parses the `wait` parameter, the long-poll duration in milliseconds. Defaults to 0.
pub fn wait_ms(query: &Query) -> Result<u64, Problem> {
    let Some(text) = query.get("wait").filter(|text| !text.is_empty()) else {
        return Ok(0);
    };
    let wait_ms = span_ms(text).filter(|ms| *ms <= MAX_WAIT_MS);
    wait_ms.ok_or_else(|| {
        Problem::bad_request(format_args!(
            "wait is {:?}; it is a span of time up to a minute, like 30s",
            path::shorten(text)
        ))
    })
}

/// Streams changes until the client disconnects or a read fails. The last line contains the cursor
/// at which to resume.
async fn stream(client: Stream, mut reader: Reader, mut told: Told) {
    loop {
        let lines = paged::lines(reader.items(&told), reader.write(&told.cursor));
        if !client.send(lines, told.changes.len()).await {
            return;
        }
        reader.ask.begin = Begin::After(told.cursor);
        reader.ask.wait_ms = HEARTBEAT_MS;
        // Wait for admission, but do not keep the permit: a waiting long poll holds no data.
        if client.admitted().await.is_none() {
            return;
        }
        let next = tokio::select! {
            next = reader.next(&client.service) => next,
            () = client.sent.closed() => return,
        };
        told = match next {
            Ok(told) => told,
            Err(refusal) => return client.end(refusal),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_are_spans_up_to_a_minute() {
        let wait = |text: &str| {
            let query = Query::parse(Some(&format!("wait={text}")), &["wait"]).expect("a query");
            wait_ms(&query).ok()
        };
        for (text, ms) in [("30s", 30_000), ("0s", 0), ("1m", 60_000), ("1%20Min", 60_000)] {
            assert_eq!(wait(text), Some(ms), "{text}");
        }
        for text in ["30", "61s", "-1s", "soon"] {
            assert_eq!(wait(text), None, "{text}");
        }
    }
}
