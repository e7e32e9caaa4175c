//! `/v1/tables/{table}/copies`: reads and writes raw items with all their siblings, for backup and
//! restore. See [`backup_stream`] for the encoding.
//!
//! GET returns a page of items, only their state hashes (`states=true`), or partition checksums
//! (`sums=true`). POST reads the buckets or keys listed in its body. PUT stores items in a table
//! that is being restored.
//!
//! With `Prefer: return=readable`, a page of items ends with a state hash record for a row that the
//! cluster's only node cannot read, instead of failing.
//!
//! Guarantees: pages are read from a majority of the primaries, unless `r` overrides that. Reads
//! are throttled as background work, unless `background=false`. PUT is idempotent. Backups and
//! restores do not count against a table's rate limits ([`RateLimitScope::for_background_work`]).

mod by_key;

use std::collections::BTreeSet;
use std::sync::Arc;

use hyper::{Method, Response};
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::merkle::MerkleHash;
use kinfold_causality::restore::rewrite_for_restore;
use kinfold_causality::siblings::StateHash;
use kinfold_cluster::access::Action;
use kinfold_cluster::access::limits::Usage;
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::effect::{
    BucketHashRequest, BucketHashes, PageItem, ScanPage, ScanPageRequest, ScanPosition,
};
use kinfold_protocol::format::backup_stream::{
    self, BackupRecord, MEDIA_TYPE, PartitionHashes, strip_table_id,
};
use kinfold_protocol::format::frame::MAX_FRAME_BYTES;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response as NodeResponse};
use kinfold_protocol::scan::{BucketFilter, KeyRange};

use crate::access::RequiredPermission;
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::cursor::CursorScope;
use crate::dispatch::{NoEffect, with_reservation};
use crate::endpoint::{Endpoint, EndpointCategory, Handler, buffered};
use crate::items::prefers_return;
use crate::limiter::RequestPermit;
use crate::lookup_errors::no_such_table;
use crate::problem::{ErrorCode, Problem};
use crate::query::{DEFAULT_TIMEOUT_MS, Query, QuorumOptions};
use crate::response_body::{no_content, ok_response};
use crate::scans::parse_segment;
use crate::{ApiRequest, ApiResult, Body, headers, path, strict};

/// Maximum number of items in a page of state hashes or in a request body.
const MAX_ITEMS: u32 = 10_000;
/// Maximum number of items in a backup page that includes values. A page of this size takes 1 to 2
/// ms to produce.
const MAX_ITEMS_WITH_VALUES: u32 = 512;
/// The number of items encoded before yielding to other tasks.
const YIELD_INTERVAL_ITEMS: usize = 32;
/// Maximum body size of any other request with records.
const MAX_KEY_LIST_BYTES: u64 = 64 << 20;
/// Maximum body size of a restore, equal to the largest peer message.
const MAX_BODY_BYTES: u64 = MAX_FRAME_BYTES as u64;
/// The size at which a chunk of concurrently restored items ends, whatever their number.
const MAX_CHUNK_BYTES: usize = 1 << 20;

impl Endpoint {
    /// Reads and writes raw items for backup and restore.
    pub const BACKUP_ITEMS: Self = Endpoint {
        methods: "GET, POST, PUT",
        category: EndpointCategory::Items,
        permission: RequiredPermission::Custom(|auth| {
            let authorize_restore = || {
                auth.authorize_table(Action::Define)
                    .and_then(|()| auth.authorize_table(Action::Write))
            };
            if auth.has_method(&Method::PUT) {
                return authorize_restore();
            }
            // Also admit callers that may restore but not read the table, so that they can verify a
            // restore. `read_page` returns only state hashes to such callers.
            auth.authorize_copy().or_else(|read_error| authorize_restore().map_err(|_| read_error))
        }),
        metric_label: "copies",
        handler: Handler::Function(|api, path_params, request| {
            buffered(async move {
                let mut permit = api.background_limiter.try_acquire()?;
                let response = handle(&api.node, path_params[0], request, &mut permit).await?;
                let mut response = with_reservation(response, &mut permit);
                if request.parts.method != Method::PUT {
                    response.extensions_mut().insert(NoEffect);
                }
                Ok(response)
            })
        }),
        paths: &[(
            "/v1/tables/{table}/copies",
            r#"{
  "get": {
    "tags": ["backups"], "operationId": "readCopies",
    "summary": "Read stored items, a page at a time, as `kinfold backup` does",
    "description": [
      "Needs `read` and `observe`. Throttled as background work. A page's last record has the",
      "next page's cursor."
    ],
    "parameters": [
      "segment", "cursor",
      {
        "name": "states", "in": "query",
        "description": "Return only which items exist, and in which state.",
        "schema": {"type": "boolean", "default": false}
      },
      {
        "name": "sums", "in": "query",
        "description": [
          "Return the checksums of the partitions for which this node is a primary."
        ],
        "schema": {"type": "boolean", "default": false}
      },
      "r", "quorum", "timeout_ms",
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients have priority.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "responses": {
      "200": {"description": "A page.", "content": {"application/vnd.kinfold.copies": "binary"}},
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
        "description": "Return only which items exist, and in which state.",
        "schema": {"type": "boolean", "default": false}
      },
      "r", "quorum", "timeout_ms",
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients have priority.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "requestBody": {"required": true, "content": {"application/vnd.kinfold.copies": "binary"}},
    "responses": {
      "200": {
        "description": "The items that exist.",
        "content": {"application/vnd.kinfold.copies": "binary"}
      },
      "400": "BadRequest", "401": "Unauthenticated", "403": "Forbidden",
      "404": "`no_such_table`", "413": "`too_large`", "415": "`unsupported_media_type`",
      "429": "Throttled", "503": "Unavailable"
    }
  },
  "put": {
    "tags": ["backups"], "operationId": "storeCopies",
    "summary": "Import items into a table that is being restored",
    "description": [
      "Safe to retry. In a strict table, an item without versions is deleted."
    ],
    "parameters": [
      "w", "quorum", "timeout_ms",
      {
        "name": "run", "in": "query",
        "description": "Import only if the table's `restoring` setting has this value.",
        "schema": {"type": "string"}
      },
      {
        "name": "background", "in": "query",
        "description": "Whether the requests of clients have priority.",
        "schema": {"type": "boolean", "default": true}
      }
    ],
    "requestBody": {"required": true, "content": {"application/vnd.kinfold.copies": "binary"}},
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
async fn handle(
    node: &Node,
    table: &str,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let name = path::decode_string(table)?.unwrap_or_default();
    let table = node.tables().get(&*name).cloned();
    let table = table.ok_or_else(|| no_such_table(node))?;
    match request.parts.method {
        Method::POST => read_selected(node, &table, request, permit).await,
        Method::PUT => restore_items(node, &table, request, permit).await,
        _ => read_page(node, &table, request, permit, None).await,
    }
}

/// The query parameters allowed when reading a page.
const READ_PARAMS: [&str; 8] =
    ["segment", "cursor", "states", "sums", "r", "quorum", "timeout_ms", BACKGROUND_PARAM];
/// The query parameters allowed when restoring items.
const RESTORE_PARAMS: [&str; 6] = ["r", "w", "quorum", "timeout_ms", "run", BACKGROUND_PARAM];
/// The query parameter that gives client traffic priority over this request.
const BACKGROUND_PARAM: &str = "background";

/// Parses the `background` parameter, which defaults to true.
fn is_in_background(query: &Query) -> Result<bool, Problem> {
    match query.get(BACKGROUND_PARAM) {
        None => Ok(true),
        Some(_) => query.flag(BACKGROUND_PARAM),
    }
}

async fn read_page(
    node: &Node,
    table: &Arc<Table>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
    buckets: Option<BucketFilter>,
) -> ApiResult {
    let query = Query::parse(request.parts.uri.query(), &READ_PARAMS)?;
    let quorum = parse_quorum(&query, table)?;
    let rate_limits = RateLimitScope::for_background_work(request.caller, table);
    rate_limits.admit(node, usage::SINGLE_READ)?;
    let (segment_number, segment_count) = parse_segment(&query, node.cluster.partition_count())?;
    let segment_boundary = |segment_number: u64| {
        (segment_number * u64::from(node.cluster.partition_count()) / segment_count) as u32
    };
    let (first_partition, last_partition) = (
        Partition(segment_boundary(segment_number - 1)),
        segment_boundary(segment_number).saturating_sub(1),
    );
    if query.flag("sums")? {
        request.caller.authorize_copy(&table.name)?;
        return checksums(node, table, first_partition.0..=last_partition, quorum).await;
    }
    let scope_parts = [
        b"copies".to_vec(),
        segment_number.to_be_bytes().to_vec(),
        segment_count.to_be_bytes().to_vec(),
    ];
    let scope_parts: Vec<&[u8]> = scope_parts.iter().map(Vec::as_slice).collect();
    let scope = CursorScope { table: table.id, query_parts: &scope_parts };
    let position = match query.get("cursor").filter(|cursor| !cursor.is_empty()) {
        Some(cursor) => scope.decode(cursor)?,
        None => ScanPosition { partition: first_partition, after: None },
    };
    let hashes_only = query.flag("states")?;
    let is_restore_check = hashes_only && table.definition.restoring.is_some();
    if !is_restore_check {
        request.caller.authorize_copy(&table.name)?;
    }
    let mut scan_request = ScanPageRequest {
        table: table.id,
        position,
        last_partition: Partition(last_partition),
        range: KeyRange::for_table(table.id),
        buckets,
        reverse: false,
        limit: if hashes_only { MAX_ITEMS } else { MAX_ITEMS_WITH_VALUES },
        raw: true,
        hash_only: hashes_only,
        include_deleted: false,
        r: quorum.r,
        strict_quorum: quorum.strict,
        low_priority: is_in_background(&query)?,
        timeout_ms: quorum.timeout_ms,
    };
    if !hashes_only {
        let largest_item_bytes = node.storage.max_large_item_bytes(table.id);
        permit.reserve_large_item(largest_item_bytes, &mut scan_request.timeout_ms).await?;
    }
    let (mut page, unreadable_key) = if !hashes_only
        && prefers_return(request.header_flags, &request.parts.headers, "readable")
    {
        node.scans.scan_readable_page(scan_request).await?
    } else {
        (node.scans.scan_page(scan_request).await?, None)
    };
    page.items.extend(unreadable_key.map(|key| PageItem {
        key,
        written_at_us: 0,
        state_hash: StateHash::EMPTY,
        response: NodeResponse::Absent { context: None },
        is_expired: false,
    }));
    let count = page.items.len();
    let document = encode_page(page, hashes_only, &scope).await;
    rate_limits.charge(node, usage::for_page(count, document.len()));
    Ok(backup_response(document))
}

/// Encodes a page in the backup format, followed by the next page's cursor.
async fn encode_page(page: ScanPage, hashes_only: bool, scope: &CursorScope<'_>) -> Vec<u8> {
    let mut document = Vec::new();
    for (position, item) in page.items.into_iter().enumerate() {
        if position % YIELD_INTERVAL_ITEMS == YIELD_INTERVAL_ITEMS - 1 {
            tokio::task::yield_now().await;
        }
        let key = strip_table_id(&item.key);
        let record = match item.response {
            NodeResponse::Siblings { set, .. } if !hashes_only => {
                BackupRecord::Item(key, item.state_hash, set)
            }
            _ => BackupRecord::ItemHash(key, item.state_hash),
        };
        backup_stream::write(record, &mut document);
    }
    let cursor = page.next_position.as_ref().map(|position| scope.encode(position));
    backup_stream::write(BackupRecord::End(cursor), &mut document);
    document
}

/// Reads the keys or buckets listed in the request body.
async fn read_selected(
    node: &Node,
    table: &Arc<Table>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let records = read_records(request, permit).await?;
    if let Some(keys) = by_key::requested_keys(&records) {
        return by_key::read(node, table, keys, request, permit).await;
    }
    let mut records = records.into_iter();
    let (Some(BackupRecord::BucketFilter(bucket_count, requested_buckets)), None) =
        (records.next(), records.next())
    else {
        return Err(Problem::bad_request("the body must list only the requested items or buckets"));
    };
    let buckets = BucketFilter::new(bucket_count, requested_buckets);
    if !buckets.is_well_formed() {
        return Err(Problem::bad_request("invalid bucket selection"));
    }
    read_page(node, table, request, permit, Some(buckets)).await
}

/// Returns the checksums of the given partitions, omitting those for which the quorum read fails.
async fn checksums(
    node: &Node,
    table: &Table,
    partitions: std::ops::RangeInclusive<u32>,
    quorum: QuorumOptions,
) -> ApiResult {
    let mut document = Vec::new();
    if table.definition.is_strict() {
        // Strict tables have no partition checksums, so send a placeholder record per partition:
        // the backup client reads the table id from these records.
        for partition in partitions {
            let checksums = BucketHashes {
                hashes: vec![MerkleHash::default()],
                divergent_buckets: BTreeSet::from([0]),
            };
            let checksums = PartitionHashes::new(table.id, partition, checksums);
            backup_stream::write(BackupRecord::BucketHashes(checksums), &mut document);
        }
        backup_stream::write(BackupRecord::End(None), &mut document);
        return Ok(backup_response(document));
    }
    for partition in partitions {
        let checksum_request = BucketHashRequest {
            table: table.id,
            partition: Partition(partition),
            r: quorum.r,
            timeout_ms: quorum.timeout_ms,
        };
        if let Ok(checksums) = node.requests.partition_checksums(checksum_request).await {
            let checksums = PartitionHashes::new(table.id, partition, checksums);
            backup_stream::write(BackupRecord::BucketHashes(checksums), &mut document);
        }
    }
    backup_stream::write(BackupRecord::End(None), &mut document);
    Ok(backup_response(document))
}

/// Rejects writes from a restore that a newer restore has superseded.
fn check_restore_id(query: &Query, table: &Table, restore_id: &str) -> Result<(), Problem> {
    match query.get("run") {
        Some(requested_id) if *requested_id != *restore_id => Err(Problem::new(
            ErrorCode::InvalidTable,
            format_args!(
                "another command has taken over the restore of {}; nothing was stored",
                table.name
            ),
        )),
        _ => Ok(()),
    }
}

/// Stores the items in the request body in a table that is being restored.
async fn restore_items(
    node: &Node,
    table: &Arc<Table>,
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let Some(restore_id) = table.definition.restoring.clone() else {
        return Err(Problem::new(
            ErrorCode::InvalidTable,
            format_args!(
                "{} is not being restored, and nothing was done: merging old state into a live \
                 table would resurrect deleted items; `kinfold restore` creates a new table, or \
                 writes items with --into",
                table.name
            ),
        ));
    };
    let query = Query::parse(request.parts.uri.query(), &RESTORE_PARAMS)?;
    check_restore_id(&query, table, &restore_id)?;
    let in_background = is_in_background(&query)?;
    let quorum = parse_quorum(&query, table)?;
    let records = read_records(request, permit).await?;
    let items = records.iter().filter_map(|record| match record {
        BackupRecord::Item(key, _, set) => Some((key, set)),
        _ => None,
    });
    // Charge the rate limit for all items up front, because a rejection halfway would force the
    // client to resend everything.
    let mut cost = Usage::default();
    for (_, set) in items.clone() {
        cost.add(usage::for_write(set.max_encoded_bytes()));
    }
    RateLimitScope::for_background_work(request.caller, table).admit(node, cost)?;
    let mut items = items;
    loop {
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        let max_items = node.storage.restore_chunk_items();
        while chunk.len() < max_items
            && chunk_bytes < MAX_CHUNK_BYTES
            && let Some((key, set)) = items.next()
        {
            chunk_bytes += set.max_encoded_bytes();
            chunk.push((key, set));
        }
        if chunk.is_empty() {
            break;
        }
        if table.definition.is_strict() {
            strict::restore(node, table, &chunk, quorum.timeout_ms).await?;
            if in_background {
                node.storage.throttle_restore(chunk.len()).await;
            }
            continue;
        }
        let to_request = |(key, set): &(&ItemKey, &_)| {
            let set = rewrite_for_restore(set, &restore_id);
            item_request(node, table, key, ItemOperation::Restore { set }, quorum)
        };
        let requests: Vec<ItemRequest> = chunk.iter().map(to_request).collect::<Result<_, _>>()?;
        let count = requests.len();
        for response in node.requests.execute_items(requests).await {
            match response {
                NodeResponse::Written { .. } => {}
                NodeResponse::Rejected(rejection) => return Err(rejection.into()),
                other => return Err(unexpected_response(&other)),
            }
        }
        node.storage.throttle_restore(count).await;
    }
    Ok(no_content())
}

/// Parses the request's quorum parameters according to the table's consistency mode.
fn parse_quorum(query: &Query, table: &Table) -> Result<QuorumOptions, Problem> {
    if table.definition.is_strict() {
        strict::backup_quorum(query, &table.definition)
    } else {
        QuorumOptions::from_query(query, &table.definition)
    }
}

fn unexpected_response(response: &NodeResponse) -> Problem {
    tracing::error!(?response, "unexpected response to a backup or restore request");
    Problem::new(ErrorCode::StorageFailed, "the outcome of the request is unknown")
}

/// Reads the request body and decodes its backup records.
async fn read_records(
    request: &mut ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> Result<Vec<BackupRecord>, Problem> {
    headers::require_content_type(&request.parts.headers, &[MEDIA_TYPE])?;
    let is_restore = request.parts.method == Method::PUT;
    let max_bytes = if is_restore { MAX_BODY_BYTES } else { MAX_KEY_LIST_BYTES };
    let body = permit.read_body(&mut request.body, max_bytes).await?;
    let mut rest = &body[..];
    let mut records = Vec::new();
    while let Some(record) = backup_stream::read(&mut rest).map_err(|error| {
        Problem::bad_request(format_args!("the body is not valid {MEDIA_TYPE}: {error}"))
    })? {
        records.push(record);
        if records.len() > MAX_ITEMS as usize {
            return Err(Problem::bad_request(format_args!(
                "the body names more than {MAX_ITEMS} items"
            )));
        }
    }
    Ok(records)
}

/// Builds the node request for one item, adding the table id to `key`.
fn item_request(
    node: &Node,
    table: &Table,
    key: &ItemKey,
    operation: ItemOperation,
    quorum: QuorumOptions,
) -> Result<ItemRequest, Problem> {
    let (_, partition_key, sort_key) = key.parts();
    if sort_key.is_some() != table.definition.sort_keys {
        return Err(Problem::bad_request(
            "an item has a sort key and the table has none, or the other way round",
        ));
    }
    Ok(ItemRequest {
        table: table.id,
        partition: node.cluster.partition(&table.name, &partition_key),
        key: ItemKey::new(table.id, &partition_key, sort_key.as_deref()),
        operation,
        r: quorum.r,
        w: quorum.w,
        strict_quorum: quorum.strict,
        timeout_ms: quorum.timeout_ms.max(DEFAULT_TIMEOUT_MS),
        idempotency: None,
        expires: Default::default(),
    })
}

fn backup_response(document: Vec<u8>) -> Response<Body> {
    ok_response(MEDIA_TYPE, Body::from(document))
}
