//! `/v1/tables/{table}/copies`: reads and writes raw items with all their siblings, for backup and
//! restore. See [`backup_stream`] for the encoding.
//!
//! GET returns a page of items, only their state hashes (`states=true`), or partition checksums
//! (`sums=true`). POST reads the buckets or keys listed in its body. PUT stores items in a table
//! that is being restored.
//!
//! Guarantees: pages are read from a majority of the primaries, unless `r` overrides that. Reads
//! are throttled as background work, unless `background=false`. PUT is idempotent. Backups and
//! restores do not count against a table's rate limits ([`RateLimitScope::for_background_work`]).

mod named;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Response};

use super::access::Right;
use super::access::shares::{Share, usage};
use super::cursor::Scope;
use super::dispatch::hold;
use super::endpoint::{About, Endpoint, Handler, whole};
use super::gate::Pass;
use super::lists::segment;
use super::problem::{Code, Problem};
use super::query::{DEFAULT_TIMEOUT_MS, Query, Quorum};
use super::unknown::no_such_table;
use super::{Answer, Body, Call, headers, path, strict};
use crate::node::Node;
use crate::protocol::access::limits::Usage;
use crate::protocol::access::{Action, Scope as AccessScope};
use crate::protocol::catalog::Table;
use crate::protocol::effect::{Page, PageAsk, Place, Sums, SumsAsk};
use crate::protocol::format::copies::{self, MEDIA_TYPE, PartitionSums, Piece, key_of};
use crate::protocol::format::frame::MAX_FRAME_BYTES;
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::merkle::Sum;
use crate::protocol::message::{Ask, ItemRequest, Response as NodeResponse};
use crate::protocol::restored::restored;
use crate::protocol::scan::{Buckets, KeyRange};

/// Maximum number of items in a page of state hashes or in a request body.
const MAX_ITEMS: u32 = 10_000;
/// Maximum number of items in a page with values, which then takes one or two milliseconds.
const MAX_WHOLE_ITEMS: u32 = 512;
/// The number of items encoded before yielding to other tasks.
const AT_A_STRETCH: usize = 32;
/// Maximum request body size, equal to the largest peer message.
const MAX_BYTES: u64 = MAX_FRAME_BYTES as u64;
/// The number of items restored concurrently, which share commits. A hundred would delay client
/// requests by tens of milliseconds.
const TOGETHER: usize = 20;

impl Endpoint {
    /// Reads and writes raw items for backup and restore.
    pub const COPIES: Self = Endpoint {
        methods: "GET, POST, PUT",
        about: About::Items,
        right: Right::Checked(|asked| {
            let stores = || asked.may(Action::Define).and_then(|()| asked.may(Action::Write));
            if asked.is(&Method::PUT) {
                return stores();
            }
            // A restore may verify its items without read permission. `read_page` then returns only
            // state hashes.
            asked.may(Action::Read).or_else(|lacking| stores().map_err(|_| lacking))
        }),
        metric: "copies",
        handler: Handler::Call(|api, names, call| {
            whole(async move {
                let mut pass = api.upkeep.enter()?;
                let answer = handle(&api.service, names[0], call, &mut pass).await?;
                let room = std::mem::take(&mut pass.room);
                Ok(hold(&api.upkeep, answer, room).await)
            })
        }),
        paths: &[(
            "/v1/tables/{table}/copies",
            r#"{
  "get": {
    "tags": ["backups"], "operationId": "readCopies",
    "summary": "Read stored items, a page at a time, as `kinfold backup` does",
    "description": [
      "Goes at the background's pace. The last piece of a page has the cursor of the next."
    ],
    "parameters": [
      "segment", "cursor",
      {
        "name": "states", "in": "query",
        "description": "Say only which items are there, and in which state.",
        "schema": {"type": "boolean", "default": false}
      },
      {
        "name": "sums", "in": "query",
        "description": [
          "Say what the partitions add up to, as far as this node is one of their owners."
        ],
        "schema": {"type": "boolean", "default": false}
      },
      "r", "quorum", "timeout_ms",
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients go first.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "responses": {
      "200": {"description": "A page.", "content": {"application/vnd.kinfold.copies": {}}},
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "429": "Throttled", "503": "Unavailable"
    }
  },
  "post": {
    "tags": ["backups"], "operationId": "readChangedCopies",
    "summary": "Read the stored items that the body names, or those of some buckets of a partition",
    "parameters": [
      "segment", "cursor",
      {
        "name": "states", "in": "query",
        "description": "Say only which items are there, and in which state.",
        "schema": {"type": "boolean", "default": false}
      },
      "r", "quorum", "timeout_ms",
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients go first.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "requestBody": {"required": true, "content": {"application/vnd.kinfold.copies": {}}},
    "responses": {
      "200": {
        "description": "Those that are there.",
        "content": {"application/vnd.kinfold.copies": {}}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "413": "`too_large`", "415": "`unsupported_media_type`",
      "429": "Throttled", "503": "Unavailable"
    }
  },
  "put": {
    "tags": ["backups"], "operationId": "storeCopies",
    "summary": "Bring items to a table that is being filled",
    "description": [
      "May be sent again. In a strict table, an item without versions is deleted."
    ],
    "parameters": [
      "w", "quorum", "timeout_ms",
      {
        "name": "run", "in": "query",
        "description": "Store them only while the table's `restoring` is this.",
        "schema": {"type": "string"}
      },
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients go first.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "requestBody": {"required": true, "content": {"application/vnd.kinfold.copies": {}}},
    "responses": {
      "204": {"description": "Stored."}, "400": "BadRequest", "401": "Unauthenticated",
      "403": "Forbidden", "404": "`no_such_table`", "413": "`too_large`",
      "415": "`unsupported_media_type`",
      "422": "`invalid_table`: the table is not being restored", "429": "Throttled",
      "503": "Unavailable", "504": "MaybeStored", "507": "`storage_full`"
    }
  }
}"#,
        )],
    };
}

/// Dispatches a backup or restore request by HTTP method.
async fn handle(service: &Node, table: &str, call: &mut Call<'_>, pass: &mut Pass<'_>) -> Answer {
    let name = path::name(table)?.unwrap_or_default();
    let table = service.tables().get(&*name).cloned();
    let table = table.ok_or_else(|| no_such_table(service))?;
    service.offers("backups")?;
    match call.parts.method {
        Method::POST => some(service, &table, call, pass).await,
        Method::PUT => store(service, &table, call, pass).await,
        _ => page(service, &table, call, pass, None).await,
    }
}

/// The query parameters allowed when reading a page.
const OF_PAGE: [&str; 8] =
    ["segment", "cursor", "states", "sums", "r", "quorum", "timeout_ms", BACKGROUND];
/// The query parameters allowed when restoring items.
const OF_STORE: [&str; 6] = ["r", "w", "quorum", "timeout_ms", "run", BACKGROUND];
/// The query parameter that gives client traffic priority over this request.
const BACKGROUND: &str = "background";

/// Parses the `background` parameter, which defaults to true.
fn is_in_background(query: &Query) -> Result<bool, Problem> {
    match query.get(BACKGROUND) {
        None => Ok(true),
        Some(_) => query.flag(BACKGROUND),
    }
}

async fn page(
    service: &Node,
    table: &Arc<Table>,
    call: &Call<'_>,
    pass: &mut Pass<'_>,
    buckets: Option<Buckets>,
) -> Answer {
    let query = Query::parse(call.parts.uri.query(), &OF_PAGE)?;
    let quorum = quorum(&query, table)?;
    let share = Share::of_upkeep(call.caller, table);
    share.admit(service, usage::READ)?;
    let (at, of) = segment(&query, service.partition_count())?;
    let border = |at: u64| (at * u64::from(service.partition_count()) / of) as u32;
    let (first, last) = (Partition(border(at - 1)), border(at).saturating_sub(1));
    if query.flag("sums")? {
        call.caller.may(Action::Read, AccessScope::Table(&table.name))?;
        return sums(service, table, first.0..=last, quorum).await;
    }
    let words = [b"copies".to_vec(), at.to_be_bytes().to_vec(), of.to_be_bytes().to_vec()];
    let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
    let scope = Scope { table: table.id, words: &words };
    let place = match query.get("cursor").filter(|cursor| !cursor.is_empty()) {
        Some(cursor) => scope.read(cursor)?,
        None => Place { partition: first, after: None },
    };
    let brief = query.flag("states")?;
    let is_restored = brief && table.definition.restoring.is_some();
    if !is_restored {
        call.caller.may(Action::Read, AccessScope::Table(&table.name))?;
    }
    let mut ask = PageAsk {
        table: table.id,
        place,
        last: Partition(last),
        range: KeyRange::of_table(table.id),
        buckets,
        reverse: false,
        limit: if brief { MAX_ITEMS } else { MAX_WHOLE_ITEMS },
        raw: true,
        brief,
        deleted: false,
        r: quorum.r,
        strict: quorum.strict,
        background: is_in_background(&query)?,
        timeout_ms: quorum.timeout_ms,
    };
    if !brief {
        let weight = service.heaviest(table.id);
        pass.admit_heavy(weight, &mut ask.timeout_ms).await?;
    }
    let page = service.page(ask).await?;
    let count = page.items.len();
    let document = write(page, brief, &scope).await;
    share.charge(service, usage::of_page(count, document.len()));
    Ok(answer(document))
}

/// Encodes a page in the backup format, followed by the next page's cursor.
async fn write(page: Page, brief: bool, scope: &Scope<'_>) -> Vec<u8> {
    let mut document = Vec::new();
    for (place, item) in page.items.into_iter().enumerate() {
        if place % AT_A_STRETCH == AT_A_STRETCH - 1 {
            tokio::task::yield_now().await;
        }
        let key = key_of(&item.key);
        let piece = match item.response {
            NodeResponse::Siblings { set, .. } if !brief => Piece::Item(key, item.state, set),
            _ => Piece::State(key, item.state),
        };
        copies::write(piece, &mut document);
    }
    let cursor = page.next.as_ref().map(|place| scope.write(place));
    copies::write(Piece::End(cursor), &mut document);
    document
}

/// Reads the keys or buckets listed in the request body.
async fn some(
    service: &Node,
    table: &Arc<Table>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let pieces = body(call, pass).await?;
    if let Some(keys) = named::keys(&pieces) {
        return named::read(service, table, keys, call, pass).await;
    }
    let mut pieces = pieces.into_iter();
    let (Some(Piece::Buckets(width, wanted)), None) = (pieces.next(), pieces.next()) else {
        return Err(Problem::bad_request(
            "the body names the items or the buckets that are wanted, and nothing else",
        ));
    };
    let buckets = Buckets::new(width, wanted);
    if !buckets.is_well_formed() {
        return Err(Problem::bad_request("there are no such buckets"));
    }
    page(service, table, call, pass, Some(buckets)).await
}

/// Returns the checksums of the given partitions, omitting those for which the quorum read fails.
async fn sums(
    service: &Node,
    table: &Table,
    partitions: std::ops::RangeInclusive<u32>,
    quorum: Quorum,
) -> Answer {
    let mut document = Vec::new();
    if table.definition.is_strict() {
        // Strict tables have no partition checksums, so report them as unknown. The backup still
        // needs these records for the table id.
        for partition in partitions {
            let sums = Sums { sums: vec![Sum::default()], unsure: BTreeSet::from([0]) };
            let sums = PartitionSums::new(table.id, partition, sums);
            copies::write(Piece::Sums(sums), &mut document);
        }
        copies::write(Piece::End(None), &mut document);
        return Ok(answer(document));
    }
    for partition in partitions {
        let ask = SumsAsk {
            table: table.id,
            partition: Partition(partition),
            r: quorum.r,
            timeout_ms: quorum.timeout_ms,
        };
        if let Ok(sums) = service.sums(ask).await {
            let sums = PartitionSums::new(table.id, partition, sums);
            copies::write(Piece::Sums(sums), &mut document);
        }
    }
    copies::write(Piece::End(None), &mut document);
    Ok(answer(document))
}

/// Rejects writes from a restore that a newer restore has superseded.
fn check_run(query: &Query, table: &Table, run: &str) -> Result<(), Problem> {
    match query.get("run") {
        Some(asked) if *asked != *run => Err(Problem::new(
            Code::InvalidTable,
            format_args!("another command fills {} by now, and nothing was stored", table.name),
        )),
        _ => Ok(()),
    }
}

/// Stores the items in the request body in a table that is being restored.
async fn store(
    service: &Node,
    table: &Arc<Table>,
    call: &mut Call<'_>,
    pass: &mut Pass<'_>,
) -> Answer {
    let Some(run) = table.definition.restoring.clone() else {
        return Err(Problem::new(
            Code::InvalidTable,
            format_args!(
                "{} is not being restored, and nothing was done: old states beside live ones would \
                 bring back what was deleted; `kinfold restore` makes a new table, or writes items \
                 with --into",
                table.name
            ),
        ));
    };
    let query = Query::parse(call.parts.uri.query(), &OF_STORE)?;
    check_run(&query, table, &run)?;
    let in_background = is_in_background(&query)?;
    let quorum = quorum(&query, table)?;
    let pieces = body(call, pass).await?;
    let items = pieces.iter().filter_map(|piece| match piece {
        Piece::Item(key, _, set) => Some((key, set)),
        _ => None,
    });
    // Charge the rate limit for all items up front, because a rejection halfway would force the
    // client to resend everything.
    let mut used = Usage::default();
    for (_, set) in items.clone() {
        used.add(usage::of_write(set.room_bytes()));
    }
    Share::of_upkeep(call.caller, table).admit(service, used)?;
    let mut items = items;
    loop {
        let some: Vec<_> = items.by_ref().take(TOGETHER).collect();
        if some.is_empty() {
            break;
        }
        if table.definition.is_strict() {
            strict::restore(service, table, &some, quorum.timeout_ms).await?;
            if in_background {
                service.rest_after_restoring(some.len()).await;
            }
            continue;
        }
        let ask = |(key, set): &(&ItemKey, &_)| {
            let set = restored(set, &run);
            request(service, table, key, Ask::Restore { set }, quorum)
        };
        let asked: Vec<ItemRequest> = some.iter().map(ask).collect::<Result<_, _>>()?;
        let count = asked.len();
        for told in service.items(asked).await {
            match told {
                NodeResponse::Written { .. } => {}
                NodeResponse::Refused(refusal) => return Err(refusal.into()),
                other => return Err(unexpected(&other)),
            }
        }
        service.rest_after_restoring(count).await;
    }
    let mut response = Response::new(Body::default());
    *response.status_mut() = hyper::StatusCode::NO_CONTENT;
    Ok(response)
}

/// Parses the request's quorum parameters according to the table's consistency mode.
fn quorum(query: &Query, table: &Table) -> Result<Quorum, Problem> {
    match table.definition.is_strict() {
        true => strict::quorum_of_upkeep(query, &table.definition),
        false => Quorum::of(query, &table.definition),
    }
}

fn unexpected(told: &NodeResponse) -> Problem {
    tracing::error!(?told, "a copy was answered by something else");
    Problem::new(Code::StorageFailed, "the node cannot say what became of it")
}

/// Reads the request body and decodes its backup records.
async fn body(call: &mut Call<'_>, pass: &mut Pass<'_>) -> Result<Vec<Piece>, Problem> {
    headers::require_content_type(&call.parts.headers, &[MEDIA_TYPE])?;
    pass.admit_body(call.body.expected_bytes(MAX_BYTES))?;
    let body: Bytes = call.body.read(MAX_BYTES).await?;
    let mut rest = &body[..];
    let mut pieces = Vec::new();
    while let Some(piece) = copies::read(&mut rest).map_err(|error| {
        Problem::bad_request(format_args!("the body is no {MEDIA_TYPE}: {error}"))
    })? {
        pieces.push(piece);
        if pieces.len() > MAX_ITEMS as usize {
            return Err(Problem::bad_request(format_args!(
                "the body names more than {MAX_ITEMS} items"
            )));
        }
    }
    Ok(pieces)
}

/// Builds the node request for one item, adding the table id to `key`.
fn request(
    service: &Node,
    table: &Table,
    key: &ItemKey,
    ask: Ask,
    quorum: Quorum,
) -> Result<ItemRequest, Problem> {
    let (_, partition_key, sort_key) = key.parts();
    if sort_key.is_some() != table.definition.sort_keys {
        return Err(Problem::bad_request(
            "an item has a sort key and the table has none, or the other way round",
        ));
    }
    Ok(ItemRequest {
        table: table.id,
        partition: service.partition(&table.name, &partition_key),
        key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
        ask,
        r: quorum.r,
        w: quorum.w,
        strict: quorum.strict,
        timeout_ms: quorum.timeout_ms.max(DEFAULT_TIMEOUT_MS),
        once: None,
        ends_us: None,
    })
}

fn answer(document: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(Bytes::from(document)));
    let fields = response.headers_mut();
    fields.insert(CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}
