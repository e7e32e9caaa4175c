//! Serves a strict table's items and history to a standby.

use std::collections::{BTreeSet, VecDeque};

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_cluster::catalog::Table;
use kinfold_node::Node;
use kinfold_node::strict_client::{
    PageOptions, Pager, background_request, read_batch_size, table_request,
};
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::derivations::history_definition;
use kinfold_strict::derived::{KeyPrefix, hidden_table_id};
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, Item, RequestKind, Response, ScanProjection,
    StrictRequestId, Version, size_bytes,
};
use kinfold_strict::standby::batch::ItemChange;
use kinfold_strict::standby::messages::{
    PullRequest, PullResponse, Scan, ScanTarget, SourceRecord, TransactionRef,
};
use kinfold_strict::transactions::{TRANSACTION_RECORD_TABLE, TransactionStep, participant};

use super::anchors::{History, rolled_back};
use crate::Error;

/// No further history pages or scan pages are read for a response once they reach this size. Large
/// enough that a round trip between sites takes less time than applying the response.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// Size limit of one Raft group's page.
const MAX_PAGE_BYTES: u32 = 128 << 10;
/// Maximum number of rows in one Raft group's page, so that no read delays clients for long.
const MAX_PAGE_ROWS: u32 = 256;
/// Maximum number of pages read at the same time, which together fill one response.
const MAX_CONCURRENT_PAGES: usize = 32;
/// Number of small reads in flight: a small part of a node's limit, which clients share.
pub(super) const MAX_CONCURRENT_READS: usize = 256;

fn has_intents(transaction_record: Option<&Item>) -> bool {
    participant::decode_record(transaction_record)
        .is_some_and(|record| record.committed && !record.unresolved_items.is_empty())
}

/// Returns how many pages to read at the same time. A page includes its first item, however large.
fn concurrent_pages(table: &Table) -> usize {
    read_batch_size(table).div_ceil(2).min(MAX_CONCURRENT_PAGES)
}

/// Responds to a standby. Fails with `CursorExpired` if the history has a gap after the
/// request's positions, of which there must be one per partition, and with a mismatch if they are on
/// another timeline.
pub async fn export(
    node: &Node,
    table: &Table,
    request: PullRequest,
) -> Result<PullResponse, Error> {
    let prefix = history_definition(table).ok_or(Rejection::CursorExpired)?.key_prefix;
    let mut response = PullResponse {
        history: Some(prefix),
        started_us: node.cluster.cluster_time_us(),
        is_read_only: table.definition.read_only,
        ..PullResponse::default()
    };
    let ends = group_versions(node, table.id, &node.strict().groups()).await?;
    let history = History { node, table, prefix, ends: &ends };
    match request.history {
        None => {
            for groups in node.strict().groups().chunks(MAX_CONCURRENT_READS) {
                let starts = groups.iter().map(|group| (*group, ChangeQueryStart::Now));
                let pages = history_pages(node, table.id, prefix, starts.collect()).await?;
                let ends = pages.iter().map(|page| page.cursor);
                response.positions.extend(groups.iter().copied().zip(ends));
            }
        }
        Some(requested) if requested != prefix => return Err(Rejection::CursorExpired.into()),
        Some(_) if request.positions.iter().zip(&ends).any(|(position, end)| position > end) => {
            return Err(rolled_back());
        }
        Some(_) => export_history(&history, request.positions, &mut response).await?,
    }
    let mut transactions = request.unresolved;
    transactions.extend(response.records.iter().filter_map(|record| record.transaction));
    response.unresolved = filter_unresolved(node, transactions).await?;
    if let Some(scan) = request.scan {
        export_scan(node, table, scan, &mut response).await?;
    }
    if let Some(check) = request.timeline {
        response.timeline = Some(history.check_timeline(check, &response).await?);
    }
    Ok(PullResponse { finished_us: node.cluster.cluster_time_us(), ..response })
}

async fn history_pages(
    node: &Node,
    table: TableId,
    prefix: KeyPrefix,
    starts: Vec<(Partition, ChangeQueryStart)>,
) -> Result<Vec<ChangeBatch>, Rejection> {
    let requests = starts.into_iter().map(|(group, start)| {
        let query =
            ChangeQuery { start, limit: MAX_PAGE_ROWS, max_bytes: MAX_PAGE_BYTES, until: None };
        table_request(table, group, RequestKind::ReadHistory(prefix, query))
    });
    let page = |response| match response {
        Response::Changes(page) => Some(page),
        _ => None,
    };
    node.strict().request_all(requests.collect(), page).await
}

/// Returns the version counter of each Raft group. Unlike a history read, this is linearizable.
pub async fn group_versions(
    node: &Node,
    table: TableId,
    groups: &[Partition],
) -> Result<Vec<Version>, Rejection> {
    let read = RequestKind::TransactionStep(Box::new(TransactionStep::Read));
    let version = |response| match response {
        Response::VersionedRead { group_version, .. } => Some(group_version),
        _ => None,
    };
    let mut versions = Vec::new();
    for groups in groups.chunks(MAX_CONCURRENT_READS) {
        let requests =
            groups.iter().map(|group| table_request(hidden_table_id(table), *group, read.clone()));
        versions.extend(node.strict().request_all(requests.collect(), version).await?);
    }
    Ok(versions)
}

/// Adds history records to the response until it is full or caught up.
async fn export_history(
    &History { node, table, prefix, ends }: &History<'_>,
    positions: Vec<Version>,
    response: &mut PullResponse,
) -> Result<(), Rejection> {
    let is_behind = |(group, position): &(Partition, Version)| *position < ends[group.0 as usize];
    let mut pending: VecDeque<_> = node.strict().groups().into_iter().zip(positions).collect();
    pending.retain(is_behind);
    // Vary the first group, so that a backlog does not starve the others until they are trimmed.
    pending.rotate_left((response.started_us / 1_000) as usize % pending.len().max(1));
    let mut bytes = 0;
    while !pending.is_empty() && bytes < MAX_RESPONSE_BYTES {
        let reads: Vec<_> = pending.drain(..pending.len().min(concurrent_pages(table))).collect();
        let starts = reads.iter().map(|(group, after)| (*group, ChangeQueryStart::After(*after)));
        let pages = history_pages(node, table.id, prefix, starts.collect()).await?;
        for ((group, after), page) in reads.into_iter().zip(pages) {
            if page.cursor <= after {
                return Err(Rejection::NotReady("a partition changed its leader".to_owned()));
            }
            for row in &page.changes {
                let record = SourceRecord::from_row(group, row).ok_or(Rejection::CursorExpired)?;
                bytes += record.size_bytes();
                response.records.push(record);
            }
            response.positions.push((group, page.cursor));
            pending.extend(Some((group, page.cursor)).filter(is_behind));
        }
    }
    response.is_caught_up = pending.is_empty();
    Ok(())
}

/// Returns those of the committed `transactions` that may still have write intents.
async fn filter_unresolved(
    node: &Node,
    transactions: BTreeSet<TransactionRef>,
) -> Result<BTreeSet<TransactionRef>, Rejection> {
    let with_record = transactions.into_iter();
    let with_record: Vec<_> = with_record
        .filter_map(|transaction| Some((transaction, transaction.record_partition?)))
        .collect();
    let mut unresolved = BTreeSet::new();
    for chunk in with_record.chunks(MAX_CONCURRENT_READS) {
        let requests = chunk.iter().map(|(transaction, group)| {
            let key = ItemKey::new(TRANSACTION_RECORD_TABLE, &transaction.id.0, None);
            background_request(*group, key, RequestKind::Get)
        });
        let records = node.strict().get_all(requests.collect()).await?;
        for ((transaction, _), record) in chunk.iter().zip(records) {
            if has_intents(record.as_ref()) {
                unresolved.insert(*transaction);
            }
        }
    }
    Ok(unresolved)
}

/// Continues a scan until the response is full.
async fn export_scan(
    node: &Node,
    table: &Table,
    Scan { target, pending }: Scan,
    response: &mut PullResponse,
) -> Result<(), Rejection> {
    let is_copy = target == ScanTarget::Items;
    let scanned_table = if is_copy { table.id } else { TRANSACTION_RECORD_TABLE };
    let mut bytes = 0;
    let mut pager = Pager::for_table(scanned_table, []);
    // `Scan` lists the groups in reverse reading order.
    pager.pending.extend(pending.into_iter().rev());
    while !pager.is_done() && bytes < MAX_RESPONSE_BYTES {
        let groups = concurrent_pages(table).min(pager.pending.len());
        let options = PageOptions {
            groups,
            rows: MAX_PAGE_ROWS as usize,
            bytes: groups as u32 * MAX_PAGE_BYTES,
            projection: ScanProjection::ValuesAndState,
            // Clients cannot write while a promotion scans the transactions.
            background: is_copy,
            ..PageOptions::default()
        };
        for page in pager.next(node.strict(), options).await? {
            for (key, row) in page.items {
                bytes += size_bytes(&key, &row);
                if is_copy {
                    response.items.push(ItemChange::copy_of(key, row));
                } else if has_intents(Some(&row))
                    && let Ok(id) = key.parts().1.try_into()
                {
                    let (id, record_partition) = (StrictRequestId(id), Some(page.group));
                    response.unresolved.insert(TransactionRef { id, record_partition });
                }
            }
        }
    }
    let pending: Vec<_> = pager.pending.into_iter().rev().collect();
    response.scan = (!pending.is_empty()).then_some(Scan { target, pending });
    Ok(())
}
