//! Reads a table's history per Raft group, for backups.
//!
//! A transaction takes effect when it commits, but each item's history record is written only when
//! its write intent is resolved. A backup that has read the items must therefore wait for those
//! intents to be resolved.

use kinfold_base::backoff::Backoff;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::range::{KeyRange, SortKeyBounds};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::KeyPrefix;
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, RequestKind, Response, Version,
};
use kinfold_strict::transactions::{TRANSACTION_RECORD_TABLE, participant};

use crate::strict_client::{PageOptions, Pager, StrictClient, table_request};

/// Maximum number of transaction records or history records read from a Raft group per request.
const SCAN_PAGE_SIZE: usize = 4_096;
const MAX_GROUP_RESPONSE_BYTES: u32 = 256 << 10;
/// Number of Raft groups read in parallel.
const MAX_CONCURRENT_GROUPS: usize = 8;
const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Maximum number of polls for unresolved write intents. The total wait exceeds the time needed to
/// clean up after a crashed coordinator.
const MAX_INTENT_POLLS: usize = 100;
const INTENT_POLL_DELAYS: Backoff = Backoff::from_millis(25, 100);

fn history_request(prefix: KeyPrefix, start: ChangeQueryStart) -> RequestKind {
    let feed_request = ChangeQuery {
        start,
        limit: SCAN_PAGE_SIZE as u32,
        max_bytes: MAX_GROUP_RESPONSE_BYTES,
        until: None,
    };
    RequestKind::ReadHistory(prefix, feed_request)
}

fn into_feed_page(response: Response) -> Option<ChangeBatch> {
    match response {
        Response::Changes(page) => Some(page),
        _ => None,
    }
}

impl StrictClient<'_> {
    /// Scans `groups` for committed transactions that may still have write intents. Returns the key
    /// of each one's record.
    async fn unresolved_transactions(
        self,
        groups: Vec<Partition>,
        range: KeyRange,
    ) -> Result<Vec<(Partition, ItemKey)>, Rejection> {
        let mut pager = Pager::new(TRANSACTION_RECORD_TABLE, range, groups);
        let options = PageOptions {
            groups: MAX_CONCURRENT_GROUPS,
            rows: SCAN_PAGE_SIZE,
            ..PageOptions::default()
        };
        let mut unresolved = Vec::new();
        while !pager.is_done() {
            for page in pager.next(self, options).await? {
                let records = page.items.into_iter().filter(|(_, record)| {
                    participant::decode_record(Some(record))
                        .is_some_and(|transaction| !transaction.unresolved_items.is_empty())
                });
                unresolved.extend(records.map(|(key, _)| (page.group, key)));
            }
        }
        Ok(unresolved)
    }

    /// Returns one history position per Raft group. Every write committed before this call appears
    /// in the table's history at or before its group's position.
    pub async fn history_barrier(
        self,
        table: &Table,
        prefix: KeyPrefix,
    ) -> Result<Vec<Version>, Rejection> {
        let groups = self.groups();
        let all_records = KeyRange::for_table(TRANSACTION_RECORD_TABLE);
        let mut delays = INTENT_POLL_DELAYS.take(MAX_INTENT_POLLS);
        for (group, key) in self.unresolved_transactions(groups.clone(), all_records).await? {
            let record = KeyRange::for_partition_key(
                TRANSACTION_RECORD_TABLE,
                &key.parts().1,
                &SortKeyBounds::default(),
            );
            while !self.unresolved_transactions(vec![group], record.clone()).await?.is_empty() {
                let reason =
                    "some transactions are not finished, since nodes of their items are down";
                tokio::time::sleep(delays.next().ok_or(Rejection::NotReady(reason.to_owned()))?)
                    .await;
            }
        }
        let kind = history_request(prefix, ChangeQueryStart::Now);
        let requests = groups.iter().map(|group| table_request(table.id, *group, kind.clone()));
        self.request_all(requests.collect(), |response| Some(into_feed_page(response)?.cursor))
            .await
    }

    /// Reads the history records after each group's position, until the response size limit is
    /// reached. Skips groups whose position is `None`.
    pub async fn read_history_records(
        self,
        table: &Table,
        prefix: KeyPrefix,
        positions: &[Option<Version>],
    ) -> Result<Vec<(Partition, ChangeBatch)>, Rejection> {
        let requested_groups = self.groups().into_iter().zip(positions);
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
                batch.iter().zip(self.request_all(requests.collect(), into_feed_page).await?)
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
