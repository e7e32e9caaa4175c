//! Table scans (`GET /v1/tables/{table}/items`) and range queries (`…/items/{partition_key}` in
//! tables with sort keys).
//!
//! Guarantees: each item on a page is what a GET would return. A cursor covers exactly the items
//! already sent. A failed read is an error, never a truncated page. A JSON response is one page. An
//! NDJSON response streams all pages, and its last line is always the cursor at which to resume.

mod selection;

use std::borrow::Cow;
use std::mem;
use std::sync::Arc;

use hyper::Response;
use hyper::http::request::Parts;
use kinfold_causality::id::Partition;
use kinfold_cluster::access::Action;
use kinfold_cluster::catalog::{Table, TableDefinition};
use kinfold_node::{KeyAccess, Node};
use kinfold_protocol::effect::{ScanPageRequest, ScanPosition};
use kinfold_protocol::scan::{KeyRange, SortKeyBounds};
use kinfold_strict::derived::hidden_table_id;
use kinfold_strict::derived::index::SecondaryIndex;
use tokio::sync::mpsc;

use self::selection::{SelectedPage, Selection};
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::access::{Caller, ReadAuthorization, RequiredPermission, StateAccess};
use crate::cursor::CursorScope;
use crate::endpoint::{Endpoint, EndpointCategory, Handler, READ_METHODS};
use crate::item_json::ItemJson;
use crate::limiter::{ConcurrencyLimiter, RequestPermit};
use crate::lookup_errors::or_not_ready;
use crate::pagination::{self, NDJSON, PageStream, StreamPage};
use crate::problem::{ErrorCode, Problem};
use crate::query::{Query, QuorumOptions, parse_u64};
use crate::response_body::ResponseBody;
use crate::siblings::views::{self, ReadForm, SiblingViews};
use crate::{items, path, strict};

/// The default number of items per page.
pub const DEFAULT_LIMIT: u32 = 100;
/// Maximum number of items per page. Pages are built in memory.
pub const MAX_LIMIT: u32 = 1_000;
/// Number of scan pages buffered per client, so that the next page can be fetched while the client
/// reads the current one.
const MAX_BUFFERED_PAGES: usize = 1;

/// How long a streaming scan waits to reserve memory for large items, in milliseconds. The memory
/// is freed as clients consume earlier pages.
const STREAM_MEMORY_WAIT_MS: u64 = 60_000;

/// A paginated scan of a table, a partition key or a secondary index.
pub struct Scan {
    table: Arc<Table>,
    /// The secondary index to scan, or `None` to scan the table itself.
    index: Option<SecondaryIndex>,
    /// The node request for the next page.
    page_request: ScanPageRequest,
    /// The query parameters to which this scan's cursors are bound. See [`CursorScope`].
    cursor_scope: Vec<Vec<u8>>,
    selection: Selection,
    keys_only: bool,
    form: ReadForm,
    state_access: StateAccess,
    /// The number of items that a stream may still send; `None` for no limit.
    remaining_items: Option<u64>,
    rate_limits: RateLimitScope,
}

/// A page whose items are ready to be shown to the client.
struct RenderedPage {
    page: SelectedPage,
    /// The views of each item's siblings, by position. Empty for a keys-only scan.
    views: Vec<Option<SiblingViews>>,
}

impl Endpoint {
    /// Scans the items of a table.
    pub const SCAN: Self = Endpoint {
        methods: READ_METHODS,
        category: EndpointCategory::Items,
        permission: RequiredPermission::Table(Action::Read),
        metric_label: "list",
        handler: Handler::Function(|api, path_params, request| {
            let limiter = api.scan_limiter(request.parts);
            Box::pin(handle_table_scan(
                &api.node,
                limiter,
                path_params[0],
                request.parts,
                request.caller,
            ))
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
      "limit", "cursor", "keys_only", "siblings", "states", "segment", "r", "quorum",
      "timeout_ms", "background", "filter", "params", "count"
    ],
    "responses": {
      "200": {
        "description": [
          "A page. As x-ndjson: all items, one per line, and after each page a line",
          "`{\"cursor\"}` that covers all above it."
        ],
        "content": {"application/json": "ItemPage", "application/x-ndjson": {"type": "string"}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "406": "`not_acceptable`", "429": "Throttled",
      "500": "`reconcile_failed`: the table's data type cannot read an item", "503": "Unavailable"
    }
  }
}"#,
        )],
    };
}

/// Handles `GET /v1/tables/{table}/items`.
async fn handle_table_scan(
    node: &Arc<Node>,
    limiter: &Arc<ConcurrencyLimiter>,
    table: &str,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let mut permit = limiter.try_acquire()?;
    let table = items::resolve_table(node, table)?;
    handle_scan(node, (limiter, &mut permit), table, None, parts, caller).await
}

/// Returns true if a query string has parameters that only scans accept.
pub fn has_scan_params(query: &str) -> bool {
    let scan_params = ["limit", "cursor", "prefix", "start", "end", "reverse", "filter", "count"];
    let mut param_names = query.split('&').filter_map(|part| part.split('=').next());
    param_names.any(|name| scan_params.contains(&name))
}

/// Returns true if the query has `background=true`, as exports and console searches do. Such scans
/// have separate limits and do not compete with client traffic.
pub fn is_background_scan(query: Option<&str>) -> bool {
    query.is_some_and(|query| query.split('&').any(|part| part == "background=true"))
}

/// Handles a scan of a table, or of one partition key if given.
pub async fn handle_scan(
    node: &Arc<Node>,
    admission: (&Arc<ConcurrencyLimiter>, &mut RequestPermit<'_>),
    table: Arc<Table>,
    partition_key: Option<&str>,
    parts: &Parts,
    caller: &Caller<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let is_streaming = wants_stream(parts)?;
    let partition_key = partition_key.map(path::partition_key).transpose()?;
    if let Some(partition_key) = &partition_key {
        node.hot_keys.record(table.id, partition_key, KeyAccess::Read);
    }
    let authorization = caller.read_authorization(&table.name, partition_key.as_deref());
    let scan = Scan::new(node, table, partition_key, parts, is_streaming);
    let scan = scan.map_err(|problem| or_not_ready(node, problem))?;
    scan.respond(node, admission, (caller, authorization), is_streaming).await
}

/// Returns true if the client accepts an NDJSON stream in preference to one JSON page.
pub fn wants_stream(parts: &Parts) -> Result<bool, Problem> {
    let advice = "a scan is sent as application/json page by page, or as application/x-ndjson";
    pagination::wants_stream(parts, advice)
}

/// Parses the query string, allowing the common scan parameters and `extra_params`.
pub fn parse_query(parts: &Parts, extra_params: &[&str]) -> Result<Query, Problem> {
    const COMMON_PARAMS: [&str; 12] = [
        "limit",
        "cursor",
        "keys_only",
        "siblings",
        "states",
        "r",
        "quorum",
        "timeout_ms",
        "background",
        "filter",
        "params",
        "count",
    ];
    Query::parse(parts.uri.query(), &[&COMMON_PARAMS, extra_params].concat())
}

/// The partitions and key range that a scan covers.
pub struct ScanRange {
    pub first_partition: Partition,
    pub last_partition: Partition,
    pub range: KeyRange,
    /// The query parameters to which the scan's cursors are bound.
    pub cursor_scope: Vec<Vec<u8>>,
    /// The secondary index whose entries are in `range`, or `None` for table items.
    pub index: Option<SecondaryIndex>,
}

impl ScanRange {
    /// Builds the range for one partition key, narrowed by any sort key bounds.
    fn for_partition_key(
        node: &Node,
        table: &Table,
        key: &[u8],
        query: &Query,
    ) -> Result<Self, Problem> {
        let reverse = query.flag("reverse")?;
        let param = |name| query.bytes(name).filter(|param| !param.is_empty());
        let sort_keys = SortKeyBounds {
            prefix: param("prefix").unwrap_or_default().to_vec(),
            start: param("start").map(<[u8]>::to_vec),
            end: param("end").map(<[u8]>::to_vec),
        };
        let partition = node.cluster.partition(&table.name, key);
        let range = KeyRange::for_partition_key(table.id, key, &sort_keys);
        let mut cursor_scope = vec![key.to_vec(), sort_keys.prefix];
        cursor_scope.extend([sort_keys.start, sort_keys.end].map(Option::unwrap_or_default));
        cursor_scope.push(vec![u8::from(reverse)]);
        Ok(ScanRange {
            first_partition: partition,
            last_partition: partition,
            range,
            cursor_scope,
            index: None,
        })
    }

    /// Builds the range for an entire table, or for one segment of a parallel scan.
    fn for_segment(node: &Node, table: &Table, query: &Query) -> Result<Self, Problem> {
        let (segment_number, segment_count) = parse_segment(query, node.cluster.partition_count())?;
        let segment_boundary = |segment_number: u64| {
            segment_number * u64::from(node.cluster.partition_count()) / segment_count
        };
        let (first_partition, end) =
            (segment_boundary(segment_number - 1) as u32, segment_boundary(segment_number) as u32);
        Ok(ScanRange {
            first_partition: Partition(first_partition),
            last_partition: Partition(end.saturating_sub(1)),
            range: KeyRange::for_table(table.id),
            cursor_scope: vec![
                segment_number.to_be_bytes().to_vec(),
                segment_count.to_be_bytes().to_vec(),
            ],
            index: None,
        })
    }
}

impl Scan {
    fn new(
        node: &Node,
        table: Arc<Table>,
        partition_key: Option<Cow<'_, [u8]>>,
        parts: &Parts,
        is_streaming: bool,
    ) -> Result<Self, Problem> {
        const RANGE_QUERY_PARAMS: [&str; 4] = ["prefix", "start", "end", "reverse"];
        let extra_params: &[&str] = match partition_key {
            Some(_) => &RANGE_QUERY_PARAMS,
            None => &["segment"],
        };
        let query = parse_query(parts, extra_params)?;
        let scan_range = match &partition_key {
            Some(key) => ScanRange::for_partition_key(node, &table, key, &query)?,
            None => ScanRange::for_segment(node, &table, &query)?,
        };
        Scan::from_range(table, scan_range, &query, is_streaming)
    }

    /// Creates a scan of `scan_range` with the options in `query`.
    pub fn from_range(
        table: Arc<Table>,
        scan_range: ScanRange,
        query: &Query,
        is_streaming: bool,
    ) -> Result<Self, Problem> {
        let is_strict = table.definition.is_strict();
        let quorum = parse_quorum(query, &table.definition)?;
        let (keys_only, form) = (query.flag("keys_only")?, ReadForm::from_query(query)?);
        if keys_only && let Some(parameter) = form.parameter() {
            return Err(Problem::bad_request(format_args!(
                "keys_only=true and {parameter} cannot be combined: one leaves values out, the \
                 other gives all of them"
            )));
        }
        let selection = Selection::from_query(query, form)?;
        if selection.is_count && is_streaming {
            let advice = "a count is sent as application/json, page by page; accept that";
            return Err(Problem::new(ErrorCode::NotAcceptable, advice));
        }
        // Only a module can merge siblings into a deletion, and only an item says whether its index
        // entry is current.
        let counts_rows = selection.is_count
            && scan_range.index.is_none()
            && (is_strict || table.definition.reconciler.is_none());
        let hash_only = selection.filter.is_none() && (counts_rows || keys_only && is_strict);
        let first_partition = scan_range.first_partition;
        let (limit, remaining_items) = parse_limit(query, is_streaming)?;
        let mut scan = Scan {
            page_request: ScanPageRequest {
                table: table.id,
                position: ScanPosition { partition: first_partition, after: None },
                last_partition: scan_range.last_partition,
                range: scan_range.range,
                buckets: None,
                reverse: query.flag("reverse")?,
                limit,
                raw: form != ReadForm::Value || hash_only && !is_strict,
                hash_only,
                include_deleted: false,
                r: quorum.r,
                strict_quorum: quorum.strict,
                low_priority: query.flag("background")?,
                timeout_ms: quorum.timeout_ms,
            },
            table,
            index: scan_range.index,
            cursor_scope: scan_range.cursor_scope,
            selection,
            keys_only,
            form,
            state_access: StateAccess::Denied,
            remaining_items,
            rate_limits: RateLimitScope::default(),
        };
        if let Some(cursor) = query.get("cursor").filter(|cursor| !cursor.is_empty()) {
            scan.page_request.position = scan.decode_cursor(cursor, first_partition)?;
        }
        Ok(scan)
    }

    /// Responds with the first page, or starts an NDJSON stream.
    pub async fn respond(
        mut self,
        node: &Arc<Node>,
        (limiter, permit): (&Arc<ConcurrencyLimiter>, &mut RequestPermit<'_>),
        (caller, mut authorization): (&Caller<'_>, ReadAuthorization),
        is_streaming: bool,
    ) -> Result<Response<ResponseBody>, Problem> {
        if self.form == ReadForm::States {
            caller.authorize_states(&self.table.name)?;
            authorization = authorization.with_states();
        }
        self.state_access = caller.state_access(&self.table);
        self.rate_limits = if self.page_request.low_priority {
            RateLimitScope::for_background_work(caller, &self.table)
        } else {
            RateLimitScope::new(caller, &self.table)
        };
        self.rate_limits.admit(node, usage::SINGLE_READ)?;
        let page = self.fetch_page(node, permit, self.page_request.timeout_ms).await?;
        let body = if is_streaming {
            let page = self.advance(page, limiter, permit)?;
            let (line_sender, rx) = mpsc::channel(MAX_BUFFERED_PAGES);
            let page_stream = PageStream {
                node: node.clone(),
                limiter: limiter.clone(),
                rate_limits: self.rate_limits.clone(),
                authorization,
                description: format!("a list of {}", self.table.name),
                sender: line_sender,
            };
            tokio::spawn(stream_pages(page_stream, self, page));
            ResponseBody::Streaming(rx)
        } else if self.selection.is_count {
            let cursor = self.encode_cursor(page.page.next_position.as_ref());
            ResponseBody::Buffered(pagination::to_count_page(page.page.count, cursor).into())
        } else {
            let text = pagination::to_json_page(
                self.items(&page),
                self.encode_cursor(page.page.next_position.as_ref()),
            );
            let cost = usage::for_page(page.page.items.len(), text.len());
            self.rate_limits.charge(node, cost);
            ResponseBody::Buffered(mem::take(&mut permit.reservation).attach_to(text).into())
        };
        Ok(pagination::page_response(body))
    }

    /// Fetches the next scan page. First reserves memory for the table's largest item, because the
    /// last item may push a page over the page size limit.
    async fn fetch_page(
        &self,
        node: &Node,
        permit: &mut RequestPermit<'_>,
        mut timeout_ms: u64,
    ) -> Result<RenderedPage, Problem> {
        let largest_item_bytes = node.storage.max_large_item_bytes(self.table.id);
        permit.reserve_large_item(largest_item_bytes, &mut timeout_ms).await?;
        let page = self.select_page(node, permit, timeout_ms).await?;
        if self.keys_only {
            return Ok(RenderedPage { page, views: Vec::new() });
        }
        let table = views::current_table(node, &self.table);
        let views =
            views::render_page(node, &table, &page.items, self.form, self.state_access).await?;
        Ok(RenderedPage { page, views })
    }

    /// Serializes a page of a stream, and moves the scan past it. Changes nothing if there is no memory.
    fn advance(
        &mut self,
        page: RenderedPage,
        limiter: &ConcurrencyLimiter,
        permit: &mut RequestPermit<'_>,
    ) -> Result<StreamPage, Problem> {
        let cursor = self.encode_cursor(page.page.next_position.as_ref());
        let lines = pagination::to_ndjson(self.items(&page), cursor);
        let RenderedPage { page, .. } = page;
        let lines = mem::take(&mut permit.reservation).attach_to(lines);
        let stream_page = StreamPage::new(limiter, lines, page.items.len())?;
        if let Some(remaining_items) = &mut self.remaining_items {
            *remaining_items = remaining_items.saturating_sub(page.items.len() as u64);
            self.page_request.limit = (*remaining_items).min(MAX_LIMIT.into()) as u32;
        }
        match page.next_position {
            Some(position) => self.page_request.position = position,
            None => self.remaining_items = Some(0),
        }
        Ok(stream_page)
    }

    fn with_scope<T>(&self, f: impl FnOnce(CursorScope<'_>) -> T) -> T {
        let cursor_scope: Vec<&[u8]> = self.cursor_scope.iter().map(Vec::as_slice).collect();
        let table = self.table.id;
        f(CursorScope {
            table: self.index.as_ref().map_or(table, |_| hidden_table_id(table)),
            query_parts: &cursor_scope,
        })
    }

    /// Decodes a cursor and checks that it lies within the scan's range, because clients can forge
    /// cursors.
    fn decode_cursor(
        &self,
        cursor: &str,
        first_partition: Partition,
    ) -> Result<ScanPosition, Problem> {
        let position = self.with_scope(|scope| scope.decode(cursor))?;
        let in_range = (first_partition..=self.page_request.last_partition)
            .contains(&position.partition)
            && position.after.as_ref().is_none_or(|key| self.page_request.range.contains(key));
        if !in_range {
            return Err(crate::cursor::invalid_cursor());
        }
        Ok(position)
    }

    fn encode_cursor(&self, position: Option<&ScanPosition>) -> Option<String> {
        position.map(|position| self.with_scope(|scope| scope.encode(position)))
    }

    fn items<'a>(&'a self, page: &'a RenderedPage) -> impl Iterator<Item = ItemJson<'a>> {
        page.page.items.iter().enumerate().map(|(position, item)| {
            let views = page.views.get(position).and_then(Option::as_ref);
            ItemJson::from_page_item(&self.table, item, views, self.keys_only)
        })
    }
}

/// Parses a scan's quorum parameters according to the table's consistency mode.
fn parse_quorum(query: &Query, table: &TableDefinition) -> Result<QuorumOptions, Problem> {
    if table.is_strict() {
        strict::scan_quorum(query, table)
    } else {
        QuorumOptions::from_query(query, table)
    }
}

/// Parses `segment=i/n` for a parallel scan. Defaults to `1/1`.
pub fn parse_segment(query: &Query, partition_count: u32) -> Result<(u64, u64), Problem> {
    // Default only if `segment` is absent, and reject an empty value: otherwise every parallel
    // reader would scan the entire table.
    let Some(text) = query.get("segment") else {
        return Ok((1, 1));
    };
    text.split_once('/')
        .and_then(|(segment_number, segment_count)| {
            Some((parse_u64(segment_number)?, parse_u64(segment_count)?))
        })
        .filter(|(segment_number, segment_count)| {
            (1..=*segment_count).contains(segment_number)
                && *segment_count <= u64::from(partition_count.max(1))
        })
        .ok_or_else(|| {
            Problem::bad_request(format_args!(
                "segment is {:?}; write 2/8 for the second of eight segments, with {partition_count} \
                 at most",
                path::truncate(text)
            ))
        })
}

/// Parses `limit` into the size of the first page and the total number of items requested.
fn parse_limit(query: &Query, is_streaming: bool) -> Result<(u32, Option<u64>), Problem> {
    let param = query.get("limit").filter(|text| !text.is_empty());
    let Some(text) = param else {
        return Ok((if is_streaming { MAX_LIMIT } else { DEFAULT_LIMIT }, None));
    };
    let max_limit = if is_streaming { u64::MAX } else { MAX_LIMIT.into() };
    let limit =
        parse_u64(text).filter(|limit| (1..=max_limit).contains(limit)).ok_or_else(|| {
            Problem::bad_request(format_args!(
                "limit is {:?}; a page holds 1..={MAX_LIMIT} items. Use the cursor for the next \
                 page; Accept: {NDJSON} streams any number",
                path::truncate(text)
            ))
        })?;
    Ok((limit.min(MAX_LIMIT.into()) as u32, Some(limit)))
}

/// Streams pages until the scan or its limit is exhausted, the client disconnects, or a read fails.
/// The last line contains the cursor at which to resume.
async fn stream_pages(stream: PageStream, mut scan: Scan, mut page: StreamPage) {
    loop {
        let mut failures = 0;
        if !stream.send(page).await || scan.remaining_items == Some(0) {
            return;
        }
        page = loop {
            let Some(mut permit) = stream.wait_for_admission().await else { return };
            let fetched = scan.fetch_page(&stream.node, &mut permit, STREAM_MEMORY_WAIT_MS).await;
            let problem =
                match fetched.and_then(|it| scan.advance(it, &stream.limiter, &mut permit)) {
                    Ok(page) => break page,
                    Err(problem) => problem,
                };
            drop(permit);
            failures += 1;
            if !stream.should_retry(&problem, failures).await {
                return;
            }
        };
    }
}
