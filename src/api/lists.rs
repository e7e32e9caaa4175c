//! Table scans (`GET /v1/tables/{table}/items`) and range queries (`…/items/{partition_key}` in
//! tables with sort keys).
//!
//! Guarantees: each item on a page is what a GET would return. A cursor covers exactly the items
//! already sent. A failed read is an error, never a truncated page. A JSON response is one page. An
//! NDJSON response streams all pages, and its last line is always the cursor at which to resume.

use std::borrow::Cow;
use std::sync::Arc;

use hyper::Response;
use hyper::http::request::Parts;
use tokio::sync::mpsc;

use super::access::shares::{Share, usage};
use super::access::{Caller, Right, Standing};
use super::cursor::Scope;
use super::endpoint::{About, Endpoint, Handler, READ};
use super::gate::Gate;
use super::in_json::Item;
use super::paged::{NDJSON, Stream};
use super::problem::Problem;
use super::query::{Query, Quorum, number};
use super::room::Room;
use super::sent::Sent;
use super::unknown::unless_early;
use super::{items, paged, path, strict};
use crate::node::Node;
use crate::protocol::access::Action;
use crate::protocol::catalog::{Table, TableDefinition};
use crate::protocol::effect::{Page, PageAsk, Place};
use crate::protocol::id::Partition;
use crate::protocol::scan::{KeyRange, SortKeys};
use crate::protocol::strict::derived::hidden;
use crate::protocol::strict::derived::index::Index;

/// The default number of items per page.
pub const DEFAULT_LIMIT: u32 = 100;
/// Maximum number of items per page. Pages are built in memory.
pub const MAX_LIMIT: u32 = 1_000;
/// The number of pages buffered for a slow client, so that the next page is fetched while it reads.
const MAX_WAITING_PAGES: usize = 1;

/// How long a stream waits for large-item memory, which is freed as clients consume earlier pages.
const PATIENCE_MS: u64 = 60_000;

/// A paginated scan of a table, a partition key or a secondary index.
pub struct List {
    table: Arc<Table>,
    /// The secondary index to scan, or `None` to scan the table itself.
    index: Option<Index>,
    /// The node request for the next page.
    ask: PageAsk,
    /// The query parameters to which this scan's cursors are bound. See [`CursorScope`].
    words: Vec<Vec<u8>>,
    keys_only: bool,
    /// The number of items that a stream may still send; `None` for no limit.
    total: Option<u64>,
    share: Share,
}

impl Endpoint {
    /// Scans the items of a table.
    pub const LIST: Self = Endpoint {
        methods: READ,
        about: About::Items,
        right: Right::Table(Action::Read),
        metric: "list",
        handler: Handler::Call(|api, names, call| {
            let gate = api.gate_of_list(call.parts);
            Box::pin(of_table(&api.service, gate, names[0], call.parts, call.caller))
        }),
        paths: &[(
            "/v1/tables/{table}/items",
            r#"{
  "get": {
    "tags": ["items"], "operationId": "listItems", "summary": "List the items of a table",
    "description": [
      "By partition of the ring; the items of one partition key follow each other, in the",
      "order of their sort keys. In tables with sort keys the same with a partition key lists",
      "its items."
    ],
    "parameters": [
      "limit", "cursor", "keys_only", "siblings", "segment", "r", "quorum", "timeout_ms",
      "background"
    ],
    "responses": {
      "200": {
        "description": [
          "A page. As x-ndjson all items, one a line, and after each page a line",
          "`{\"cursor\"}` that covers all above it."
        ],
        "content": {"application/json": "ItemPage", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "406": "`not_acceptable`", "429": "Throttled",
      "503": "Unavailable"
    }
  },
  "schemas": {
    "ItemPage": {
      "type": "object",
      "properties": {
        "items": {"type": "array", "items": {"$ref": "ListedItem"}},
        "cursor": {
          "type": ["string", "null"],
          "description": [
            "Where to go on; null when nothing follows. A page may be empty and have one."
          ]
        }
      },
      "required": ["items", "cursor"]
    },
    "ListedItem": {
      "type": "object",
      "properties": {
        "partition_key": {"type": "string"},
        "partition_key_base64": {
          "type": "string", "contentEncoding": "base64",
          "description": "Instead, when the key is not UTF-8."
        },
        "sort_key": {"type": "string"},
        "sort_key_base64": {"like": "partition_key_base64"},
        "value": {"description": "The JSON itself when the content type is JSON, else text."},
        "value_base64": {
          "type": "string", "contentEncoding": "base64",
          "description": "Instead, when the bytes are neither."
        },
        "content_type": {"type": "string"},
        "conflict": {
          "type": "array", "items": {"$ref": "Version"},
          "description": [
            "Instead of a value: siblings that nothing folded, or all with siblings=true."
          ]
        },
        "reason": {"type": "string", "description": "Why the reconciler did not fold them."},
        "context": {"type": "string"}, "etag": {"type": "string"},
        "siblings": {"type": "integer", "description": "How many went into the value."},
        "version": {"type": "integer", "description": "Of an item in a strict table."},
        "written_at": {"type": "string", "format": "date-time"},
        "expires": {
          "type": "string", "format": "date-time", "description": "When it ends, if it does."
        }
      },
      "description": "All but the keys of an index across partitions have context and etag."
    }
  }
}"#,
        )],
    };
}

/// Handles `GET /v1/tables/{table}/items`.
async fn of_table(
    service: &Arc<Node>,
    gate: &Arc<Gate>,
    table: &str,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<Sent>, Problem> {
    let _pass = gate.enter()?;
    let table = items::table(service, table)?;
    answer(service, gate, table, None, parts, caller).await
}

/// Returns true if a query string has parameters that only scans accept.
pub fn wanted(query: &str) -> bool {
    let of_lists = ["limit", "cursor", "prefix", "start", "end", "reverse"];
    let mut names = query.split('&').filter_map(|part| part.split('=').next());
    names.any(|name| of_lists.contains(&name))
}

/// Returns true if the query has `background=true`, as exports and console searches do. Such scans
/// have separate limits and do not compete with client traffic.
pub fn is_upkeep(query: Option<&str>) -> bool {
    query.is_some_and(|query| query.split('&').any(|part| part == "background=true"))
}

/// Handles a scan of a table, or of one partition key if given.
pub async fn answer(
    service: &Arc<Node>,
    gate: &Arc<Gate>,
    table: Arc<Table>,
    partition_key: Option<&str>,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<Sent>, Problem> {
    let streams = streams(parts)?;
    let partition_key = partition_key.map(path::partition_key).transpose()?;
    let standing = caller.standing(&table.name, partition_key.as_deref());
    let list = List::new(service, table, partition_key, parts, streams);
    let list = list.map_err(|problem| unless_early(service, problem))?;
    list.answer(service, gate, (caller, standing), streams).await
}

/// Returns true if the client accepts an NDJSON stream in preference to one JSON page.
pub fn streams(parts: &Parts) -> Result<bool, Problem> {
    let advice = "a list is sent as application/json page by page, or as application/x-ndjson";
    paged::streams(parts, advice)
}

/// Parses the query string, allowing the common scan parameters and `extra_params`.
pub fn query(parts: &Parts, more: &[&str]) -> Result<Query, Problem> {
    const OF_ALL: [&str; 8] =
        ["limit", "cursor", "keys_only", "siblings", "r", "quorum", "timeout_ms", "background"];
    Query::parse(parts.uri.query(), &[&OF_ALL, more].concat())
}

/// The partitions and key range that a scan covers.
pub struct Extent {
    pub first: Partition,
    pub last: Partition,
    pub range: KeyRange,
    /// The query parameters to which the scan's cursors are bound.
    pub words: Vec<Vec<u8>>,
    /// The secondary index whose entries are in `range`, or `None` for table items.
    pub index: Option<Index>,
}

impl Extent {
    /// Builds the range for one partition key, narrowed by any sort key bounds.
    fn of_key(service: &Node, table: &Table, key: &[u8], query: &Query) -> Result<Self, Problem> {
        let reverse = query.flag("reverse")?;
        let given = |name| query.bytes(name).filter(|given| !given.is_empty());
        let sort_keys = SortKeys {
            prefix: given("prefix").unwrap_or_default().to_vec(),
            start: given("start").map(<[u8]>::to_vec),
            end: given("end").map(<[u8]>::to_vec),
        };
        let partition = service.partition(&table.name, key);
        let range = KeyRange::of_partition_key(table.id, key, &sort_keys);
        let mut words = vec![key.to_vec(), sort_keys.prefix];
        words.extend([sort_keys.start, sort_keys.end].map(Option::unwrap_or_default));
        words.push(vec![u8::from(reverse)]);
        Ok(Extent { first: partition, last: partition, range, words, index: None })
    }

    /// Builds the range for an entire table, or for one segment of a parallel scan.
    fn of_segment(service: &Node, table: &Table, query: &Query) -> Result<Self, Problem> {
        let (at, of) = segment(query, service.partition_count())?;
        let border = |at: u64| at * u64::from(service.partition_count()) / of;
        let (first, end) = (border(at - 1) as u32, border(at) as u32);
        Ok(Extent {
            first: Partition(first),
            last: Partition(end.saturating_sub(1)),
            range: KeyRange::of_table(table.id),
            words: vec![at.to_be_bytes().to_vec(), of.to_be_bytes().to_vec()],
            index: None,
        })
    }
}

impl List {
    fn new(
        service: &Node,
        table: Arc<Table>,
        partition_key: Option<Cow<'_, [u8]>>,
        parts: &Parts,
        streams: bool,
    ) -> Result<Self, Problem> {
        const OF_KEY: [&str; 4] = ["prefix", "start", "end", "reverse"];
        let more: &[&str] = match partition_key {
            Some(_) => &OF_KEY,
            None => &["segment"],
        };
        let query = query(parts, more)?;
        let extent = match &partition_key {
            Some(key) => Extent::of_key(service, &table, key, &query)?,
            None => Extent::of_segment(service, &table, &query)?,
        };
        List::of(table, extent, &query, streams)
    }

    /// Creates a scan of `scan_range` with the options in `query`.
    pub fn of(
        table: Arc<Table>,
        extent: Extent,
        query: &Query,
        streams: bool,
    ) -> Result<Self, Problem> {
        let is_strict = table.definition.is_strict();
        let quorum = quorum(query, &table.definition)?;
        let (keys_only, raw) = (query.flag("keys_only")?, query.flag("siblings")?);
        if keys_only && raw {
            return Err(Problem::bad_request(
                "keys_only=true and siblings=true do not go together: one leaves values out, the \
                 other gives all of them",
            ));
        }
        let first = extent.first;
        let (limit, total) = limit(query, streams)?;
        let mut list = List {
            ask: PageAsk {
                table: table.id,
                place: Place { partition: first, after: None },
                last: extent.last,
                range: extent.range,
                buckets: None,
                reverse: query.flag("reverse")?,
                limit,
                raw,
                // For a keys-only scan of a strict table, leaders need not send the values.
                brief: keys_only && is_strict,
                deleted: false,
                r: quorum.r,
                strict: quorum.strict,
                background: query.flag("background")?,
                timeout_ms: quorum.timeout_ms,
            },
            table,
            index: extent.index,
            words: extent.words,
            keys_only,
            total,
            share: Share::default(),
        };
        if let Some(cursor) = query.get("cursor").filter(|cursor| !cursor.is_empty()) {
            list.ask.place = list.place(cursor, first)?;
        }
        Ok(list)
    }

    /// Responds with the first page, or starts an NDJSON stream.
    pub async fn answer(
        mut self,
        service: &Arc<Node>,
        gate: &Arc<Gate>,
        (caller, standing): (&Caller<'_>, Standing),
        streams: bool,
    ) -> Result<Response<Sent>, Problem> {
        service.offers("lists and batches")?;
        self.share = match self.ask.background {
            true => Share::of_upkeep(caller, &self.table),
            false => Share::of(caller, &self.table),
        };
        self.share.admit(service, usage::READ)?;
        let (page, room) = self.page(service, gate, self.ask.timeout_ms).await?;
        let body = if streams {
            let (lines, sent) = mpsc::channel(MAX_WAITING_PAGES);
            let client = Stream {
                service: service.clone(),
                gate: gate.clone(),
                share: self.share.clone(),
                standing,
                what: format!("a list of {}", self.table.name),
                sent: lines,
            };
            tokio::spawn(stream(client, self, page, room));
            Sent::Lines(sent)
        } else {
            let text = paged::document(self.items(&page), self.cursor(page.next.as_ref()));
            let used = usage::of_page(page.items.len(), text.len());
            self.share.charge(service, used);
            Sent::Whole(gate.hold_in(text, room).into())
        };
        Ok(paged::answer(body))
    }

    /// Fetches the next page. First reserves memory for the table's largest item, because a page's
    /// last item may exceed its size limit.
    async fn page(
        &self,
        service: &Node,
        gate: &Gate,
        mut patience_ms: u64,
    ) -> Result<(Page, Room), Problem> {
        let mut ask = self.ask.clone();
        let weight = service.heaviest(ask.table);
        let room = gate.rooms.wait(weight, &mut patience_ms).await?;
        ask.timeout_ms = ask.timeout_ms.min(patience_ms);
        let page = match &self.index {
            Some(index) => Box::pin(service.index_page(&self.table, index, ask)).await,
            None => service.page(ask).await,
        };
        Ok((page?, room))
    }

    fn with_scope<T>(&self, work: impl FnOnce(Scope<'_>) -> T) -> T {
        let words: Vec<&[u8]> = self.words.iter().map(Vec::as_slice).collect();
        let table = self.table.id;
        work(Scope { table: self.index.as_ref().map_or(table, |_| hidden(table)), words: &words })
    }

    /// Decodes a cursor and checks that it lies within the scan's range, because clients can forge
    /// cursors.
    fn place(&self, cursor: &str, first: Partition) -> Result<Place, Problem> {
        let place = self.with_scope(|scope| scope.read(cursor))?;
        let is_inside = (first..=self.ask.last).contains(&place.partition)
            && place.after.as_ref().is_none_or(|key| self.ask.range.contains(key));
        if !is_inside {
            return Err(super::cursor::invalid());
        }
        Ok(place)
    }

    fn cursor(&self, place: Option<&Place>) -> Option<String> {
        place.map(|place| self.with_scope(|scope| scope.write(place)))
    }

    fn items<'a>(&'a self, page: &'a Page) -> impl Iterator<Item = Item<'a>> {
        let items = page.items.iter();
        items.map(|item| Item::of_page(&self.table, item, self.keys_only))
    }
}

/// Parses a scan's quorum parameters according to the table's consistency mode.
fn quorum(query: &Query, table: &TableDefinition) -> Result<Quorum, Problem> {
    match table.is_strict() {
        true => strict::quorum_of_list(query, table),
        false => Quorum::of(query, table),
    }
}

/// Parses `segment=i/n` for a parallel scan. Defaults to `1/1`.
pub fn segment(query: &Query, partitions: u32) -> Result<(u64, u64), Problem> {
    // An empty value is an error, because defaulting would make every parallel reader scan the
    // entire table.
    let Some(text) = query.get("segment") else {
        return Ok((1, 1));
    };
    text.split_once('/')
        .and_then(|(at, of)| Some((number(at)?, number(of)?)))
        .filter(|(at, of)| (1..=*of).contains(at) && *of <= u64::from(partitions.max(1)))
        .ok_or_else(|| {
            Problem::bad_request(format_args!(
                "segment is {:?}; it is the second of eight as 2/8, and there are {partitions} at \
                 most",
                path::shorten(text)
            ))
        })
}

/// Parses `limit` into the size of the first page and the total number of items requested.
fn limit(query: &Query, streams: bool) -> Result<(u32, Option<u64>), Problem> {
    let given = query.get("limit").filter(|text| !text.is_empty());
    let Some(text) = given else {
        return Ok((if streams { MAX_LIMIT } else { DEFAULT_LIMIT }, None));
    };
    let most = if streams { u64::MAX } else { MAX_LIMIT.into() };
    let limit = number(text).filter(|limit| (1..=most).contains(limit)).ok_or_else(|| {
        Problem::bad_request(format_args!(
            "limit is {:?}; a page holds 1..={MAX_LIMIT} items. The cursor leads on, and \
                 Accept: {NDJSON} gives any number",
            path::shorten(text)
        ))
    })?;
    Ok((limit.min(MAX_LIMIT.into()) as u32, Some(limit)))
}

/// Streams pages until the scan or its limit is exhausted, the client disconnects, or a read fails.
/// The last line contains the cursor at which to resume.
async fn stream(client: Stream, mut list: List, mut page: Page, mut room: Room) {
    loop {
        let lines = paged::lines(list.items(&page), list.cursor(page.next.as_ref()));
        if !client.send_in(lines, page.items.len(), room).await {
            return;
        }
        if let Some(total) = &mut list.total {
            *total -= (page.items.len() as u64).min(*total);
            if *total == 0 {
                return;
            }
            list.ask.limit = (*total).min(MAX_LIMIT.into()) as u32;
        }
        let Some(next) = page.next else {
            return;
        };
        list.ask.place = next;
        let Some(_pass) = client.admitted().await else {
            return;
        };
        (page, room) = match list.page(&client.service, &client.gate, PATIENCE_MS).await {
            Ok(made) => made,
            Err(problem) => return client.end(format_args!("{:?}", problem.code())),
        };
    }
}
