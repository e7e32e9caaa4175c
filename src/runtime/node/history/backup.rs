//! Reads a table's history per Raft group, for backups.
//!
//! A transaction takes effect when it commits, but each item's history record is written only when
//! its write intent is resolved. A backup that has read the items must therefore wait for those
//! intents to be resolved.

use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::range::{KeyRange, SortKeyBounds};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, RangeScanPage, RequestKind, Response,
    ScanProjection, Version,
};
use kinfold_strict::transactions::{TRANSACTION_RECORD_TABLE, participant};

use crate::Node;
use crate::indexes::{background_scan, table_request};

/// Maximum number of transaction records or history records read from a Raft group per request.
const SCAN_PAGE_SIZE: usize = 4_096;
const MAX_GROUP_RESPONSE_BYTES: u32 = 256 << 10;
/// Number of Raft groups read in parallel.
const MAX_CONCURRENT_GROUPS: usize = 8;
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Maximum number of polls for unresolved write intents. The total wait exceeds the time needed to
/// clean up after a crashed coordinator.
const MAX_INTENT_POLLS: usize = 100;
const INTENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn history_request(prefix: KeyPrefix, start: ChangeQueryStart) -> RequestKind {
    let feed_request =
        ChangeQuery { start, limit: SCAN_PAGE_SIZE as u32, max_bytes: MAX_GROUP_RESPONSE_BYTES };
    RequestKind::ReadHistory(prefix, feed_request)
}

fn into_feed_page(response: Response) -> Option<ChangeBatch> {
    match response {
        Response::Changes(page) => Some(page),
        _ => None,
    }
}

impl Node {
    /// Scans the given key ranges for committed transactions that may still have write intents.
    /// Returns a single-key range for each such transaction's record.
    async fn unresolved_transactions(
        &self,
        mut remaining_ranges: Vec<(Partition, KeyRange)>,
    ) -> Result<Vec<(Partition, KeyRange)>, Rejection> {
        let single_key_range = |key: &ItemKey| {
            KeyRange::for_partition_key(
                TRANSACTION_RECORD_TABLE,
                &key.parts().1,
                &SortKeyBounds::default(),
            )
        };
        let mut unresolved_ranges = Vec::new();
        while !remaining_ranges.is_empty() {
            let batch = remaining_ranges
                .split_off(remaining_ranges.len().saturating_sub(MAX_CONCURRENT_GROUPS));
            let scan_request = |(group, range): &(_, KeyRange)| {
                table_request(
                    TRANSACTION_RECORD_TABLE,
                    *group,
                    background_scan(range.clone(), SCAN_PAGE_SIZE, ScanProjection::Values),
                )
            };
            let pages = self.scan_all(batch.iter().map(scan_request).collect()).await?;
            for ((group, range), RangeScanPage { items, resume_after }) in
                batch.into_iter().zip(pages)
            {
                let has_intents = |record| {
                    participant::decode_record(Some(record))
                        .is_some_and(|transaction| !transaction.unresolved_items.is_empty())
                };
                let pending_records = items.iter().filter(|(_, record)| has_intents(record));
                unresolved_ranges
                    .extend(pending_records.map(|(key, _)| (group, single_key_range(key))));
                remaining_ranges
                    .extend(resume_after.map(|key| (group, range.advance_past(&key, false))));
            }
        }
        Ok(unresolved_ranges)
    }

    /// Returns one history position per Raft group. Every write committed before this call appears
    /// in the table's history at or before its group's position.
    pub async fn history_barrier(
        &self,
        table: &Table,
        prefix: KeyPrefix,
    ) -> Result<Vec<Version>, Rejection> {
        let groups = self.all_groups();
        let mut pending_ranges = groups
            .iter()
            .map(|group| (*group, KeyRange::for_table(TRANSACTION_RECORD_TABLE)))
            .collect();
        for _ in 0..MAX_INTENT_POLLS {
            pending_ranges = self.unresolved_transactions(pending_ranges).await?;
            if pending_ranges.is_empty() {
                let requests = groups.iter().map(|group| {
                    table_request(table.id, *group, history_request(prefix, ChangeQueryStart::Now))
                });
                return self
                    .request_all(requests, |response| Some(into_feed_page(response)?.cursor))
                    .await;
            }
            tokio::time::sleep(INTENT_POLL_INTERVAL).await;
        }
        let reason = "some transactions are not finished, since nodes of their items are down";
        Err(Rejection::NotReady(reason.to_owned()))
    }

    /// Reads the history records after each group's position, until the response size limit is
    /// reached. Skips groups whose position is `None`.
    pub async fn read_history_records(
        &self,
        table: &Table,
        prefix: KeyPrefix,
        positions: &[Option<Version>],
    ) -> Result<Vec<(Partition, ChangeBatch)>, Rejection> {
        let requested_groups = self.all_groups().into_iter().zip(positions);
        let requested_groups: Vec<_> =
            requested_groups.filter_map(|(group, position)| Some((group, (*position)?))).collect();
        let (mut pages, mut bytes) = (Vec::new(), 0);
        for batch in requested_groups.chunks(MAX_CONCURRENT_GROUPS) {
            let requests = batch.iter().map(|(group, position)| {
                table_request(
                    table.id,
                    *group,
                    history_request(prefix, ChangeQueryStart::After(*position)),
                )
            });
            for ((group, _), page) in
                batch.iter().zip(self.request_all(requests, into_feed_page).await?)
            {
                bytes += page
                    .changes
                    .iter()
                    .filter_map(super::record_bytes)
                    .map(|record| record.len())
                    .sum::<usize>();
                pages.push((*group, page));
            }
            if bytes >= MAX_RESPONSE_BYTES {
                break;
            }
        }
        Ok(pages)
    }
}
