//! Reads raw items by key, which `kinfold table copy` uses to compare changed items.
//!
//! Guarantees: the response has one record per requested key, in order, until it reaches its size
//! limit. A missing item is returned with the empty state hash.

use std::sync::Arc;

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_protocol::format::backup_stream::{self, BackupRecord, strip_table_id};
use kinfold_protocol::message::{ItemOperation, Response};
use kinfold_protocol::replica::large_rows::max_row_bytes;
use kinfold_protocol::scan::{KeyRange, SortKeyBounds};
use kinfold_protocol::strict_tables::{StrictItemRequest, conversions};
use kinfold_strict::request::{
    RangeScan, RequestKind as StrictRequestKind, Response as StrictResponse, ScanProjection,
};

use super::{
    BACKGROUND_PARAM, backup_response, is_in_background, item_request, parse_quorum,
    unexpected_response,
};
use crate::access::rate_limits::{RateLimitScope, usage};
use crate::limiter::RequestPermit;
use crate::problem::{ErrorCode, Problem};
use crate::query::{Query, QuorumOptions};
use crate::{ApiRequest, ApiResult};

/// Number of items that are read concurrently. More would delay client requests.
const CHUNK_SIZE: usize = 20;

/// No more items are added once the response reaches this size.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Returns the item keys listed in a request body, or `None` if the body is empty or contains a
/// record other than `ItemHash`.
pub fn requested_keys(body: &[BackupRecord]) -> Option<Vec<&ItemKey>> {
    let keys = body.iter().map(|record| match record {
        BackupRecord::ItemHash(key, _) => Some(key),
        _ => None,
    });
    keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty())
}

/// Reads the items with the given keys, which do not include a table id.
pub async fn read(
    node: &Node,
    table: &Arc<Table>,
    keys: Vec<&ItemKey>,
    request: &ApiRequest<'_>,
    permit: &mut RequestPermit<'_>,
) -> ApiResult {
    let parameters = ["r", "quorum", "timeout_ms", BACKGROUND_PARAM];
    let query = Query::parse(request.parts.uri.query(), &parameters)?;
    let mut quorum = parse_quorum(&query, table)?;
    let in_background = is_in_background(&query)?;
    request.caller.authorize_copy(&table.name)?;
    let rate_limits = RateLimitScope::for_background_work(request.caller, table);
    rate_limits.admit(node, usage::SINGLE_READ)?;
    let largest_item_bytes = node.storage.max_large_item_bytes(table.id);
    permit.reserve_large_item(largest_item_bytes, &mut quorum.timeout_ms).await?;
    let (mut document, mut count) = (Vec::new(), 0);
    'chunks: for chunk in keys.chunks(CHUNK_SIZE) {
        if document.len() >= MAX_RESPONSE_BYTES {
            break;
        }
        let sibling_sets = if table.definition.is_strict() {
            read_strict(node, table, chunk, quorum, in_background).await?
        } else {
            read_eventual(node, table, chunk, quorum).await?
        };
        for (key, set) in chunk.iter().copied().zip(sibling_sets) {
            // Several large items would exceed the client's limit on responses.
            let item_bytes = set.as_ref().map_or(0, SiblingSet::max_encoded_bytes);
            if count > 0 && document.len() + item_bytes > max_row_bytes() {
                break 'chunks;
            }
            count += 1;
            let record = match set {
                Some(set) => BackupRecord::Item(key.clone(), set.hash(), set),
                None => BackupRecord::ItemHash(key.clone(), StateHash::EMPTY),
            };
            backup_stream::write(record, &mut document);
        }
        if in_background {
            node.storage.throttle_restore(chunk.len()).await;
        }
    }
    backup_stream::write(BackupRecord::End(None), &mut document);
    rate_limits.charge(node, usage::for_page(count, document.len()));
    Ok(backup_response(document))
}

async fn read_eventual(
    node: &Node,
    table: &Table,
    keys: &[&ItemKey],
    quorum: QuorumOptions,
) -> Result<Vec<Option<SiblingSet>>, Problem> {
    // A copy must not be compared with what a sloppy quorum returns in an outage.
    let quorum = QuorumOptions { strict: true, ..quorum };
    let to_request =
        |key: &&ItemKey| item_request(node, table, key, ItemOperation::Get { raw: true }, quorum);
    let requests = keys.iter().map(to_request).collect::<Result<_, _>>()?;
    let response = node.requests.execute_items(requests).await.into_iter();
    let sibling_sets = response.map(|response| match response {
        Response::Siblings { set, .. } => Ok(Some(set).filter(|set| !set.is_absent())),
        Response::Absent { .. } => Ok(None),
        Response::Rejected(rejection) => Err(rejection.into()),
        other => Err(unexpected_response(&other)),
    });
    sibling_sets.collect()
}

/// Reads items from a strict table with one-item scans, because a get would return a data type's
/// rendered view instead of its raw state.
async fn read_strict(
    node: &Node,
    table: &Table,
    keys: &[&ItemKey],
    quorum: QuorumOptions,
    background: bool,
) -> Result<Vec<Option<SiblingSet>>, Problem> {
    let to_request = |key: &&ItemKey| {
        let (_, partition_key, sort_key) = key.parts();
        let sort_keys = SortKeyBounds {
            prefix: sort_key.unwrap_or_default().to_vec(),
            ..SortKeyBounds::default()
        };
        let range = KeyRange::for_partition_key(table.id, &partition_key, &sort_keys);
        let projection = ScanProjection::ValuesAndState;
        let scan = RangeScan { projection, background, ..RangeScan::new(range, 1, 1) };
        let key = ItemKey::new(table.id, &partition_key, None);
        let request = node.strict().item_request(table, &key, StrictRequestKind::Scan(scan));
        StrictItemRequest { timeout_ms: quorum.timeout_ms, ..request }
    };
    let response = node.requests.execute_strict_batch(keys.iter().map(to_request).collect()).await;
    let sibling_sets = keys.iter().zip(response).map(|(key, response)| match response {
        StrictResponse::ScanPage(scan_page) => {
            // If the item exists, it is the first result of the prefix scan.
            let first = scan_page.items.into_iter().next();
            let exact_match = first.filter(|(found_key, _)| strip_table_id(found_key) == **key);
            Ok(exact_match.map(|(_, item)| conversions::to_sibling_set(&item)))
        }
        StrictResponse::Rejected(rejection) => Err(rejection.into()),
        other => {
            tracing::error!(?other, "unexpected response to a one-item scan");
            let detail = "the node failed to read the item";
            Err(Problem::new(ErrorCode::StorageFailed, detail))
        }
    });
    sibling_sets.collect()
}
