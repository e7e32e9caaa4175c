//! Background task that verifies secondary indexes against their items and repairs mismatches.
//!
//! Entries diverge only through a bug, or when writes are lost in `kinfold cluster recover`, which
//! removes members.
//!
//! Guarantees: verification is read-only. The item's Raft leader repairs a mismatch from the item's
//! current state, so a false positive caused by an in-flight entry is harmless.

use std::sync::Weak;
use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_cluster::catalog::Table;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::scan::KeyRange;
use kinfold_protocol::strict_tables::{StrictItemRequest, derivations};
use kinfold_strict::derived::IndexTask;
use kinfold_strict::derived::index::{IndexEntry, SecondaryIndex, entry_partition};
use kinfold_strict::request::{Item, RequestKind, ScanProjection};
use tokio::time::Instant;

use super::backfill::remaining_range;
use super::{
    background_request, background_scan, maintenance_request, read_batch_size, table_request,
};
use crate::Node;

/// Interval between full verifications of all secondary indexes.
const VERIFICATION_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
const INITIAL_DELAY: Duration = Duration::from_secs(3_600);
/// Interval between checks for a scheduled verification or a removed member.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// After each page, verification sleeps for this multiple of the page's duration, to give clients
/// priority.
const THROTTLE_FACTOR: u32 = 2;

/// Verifies all indexes periodically and after a member is removed, until the node is dropped. Runs
/// only on the live node with the lowest id.
pub async fn run_index_verification(node: Weak<Node>) {
    let (mut next_run, mut last_removed_count) = (Instant::now() + INITIAL_DELAY, None);
    loop {
        let Some(node) = node.upgrade() else { return };
        let removed_count = Some(node.removed_member_count());
        if std::mem::replace(&mut last_removed_count, removed_count)
            .is_some_and(|previous_count| Some(previous_count) != removed_count)
        {
            next_run = Instant::now();
        }
        if Instant::now() >= next_run && node.is_maintenance_leader() {
            next_run = Instant::now() + VERIFICATION_INTERVAL;
            for table in node.tables().values() {
                if let Err(error) = node.verify_indexes(table).await {
                    tracing::warn!(table = %table.name, %error, "index verification failed; will retry");
                    next_run = next_run.min(Instant::now() + INITIAL_DELAY);
                }
            }
        }
        drop(node);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Node {
    fn removed_member_count(&self) -> usize {
        let machine = self.machine.lock();
        let members = machine.membership().members();
        members.filter(|member| member.status == MemberStatus::Removed).count()
    }

    /// Verifies a table's complete indexes against its items, and returns the number of entries
    /// repaired.
    pub async fn verify_indexes(&self, table: &Table) -> Result<usize, Rejection> {
        let Some(derivation) = derivations::for_table(table) else {
            return Ok(0);
        };
        let mut repaired = 0;
        for index in &derivation.indexes {
            if self.backfill_progress(table, index).await?.is_none() {
                for group in self.all_groups() {
                    repaired += self.verify_group(table, index, group).await?;
                }
            }
        }
        if repaired > 0 {
            tracing::info!(table = %table.name, repaired, "repaired delayed or incorrect index entries");
        }
        self.delete_dropped_derived_rows(table, &derivation).await?;
        Ok(repaired)
    }

    /// Checks that each item in a Raft group has its index entry, and that each entry has its item.
    /// Returns the number of repairs.
    async fn verify_group(
        &self,
        table: &Table,
        index: &SecondaryIndex,
        group: Partition,
    ) -> Result<usize, Rejection> {
        let mut repaired_count = 0;
        let ranges = [KeyRange::for_table(table.id), index.key_prefix.range(table.id)];
        for (range, is_item_range) in ranges.into_iter().zip([true, false]) {
            let mut next_range = Some(range);
            while let Some(range) = next_range {
                self.ensure_definition_unchanged(table)?;
                let started_at = Instant::now();
                let scan_request = table_request(
                    table.id,
                    group,
                    background_scan(range.clone(), read_batch_size(table), ScanProjection::Values),
                );
                let page = self.scan_all(vec![scan_request]).await?.remove(0);
                next_range = remaining_range(range, &page);
                let repairs = if is_item_range {
                    self.find_missing_entries(table, index, group, &page.items).await?
                } else {
                    self.find_stale_entries(table, index, &page.items).await?
                };
                repaired_count += self.request_all(repairs.into_iter(), Some).await?.len();
                if !page.items.is_empty() {
                    tokio::time::sleep(started_at.elapsed() * THROTTLE_FACTOR).await;
                }
            }
        }
        Ok(repaired_count)
    }

    fn index_repair_request(
        &self,
        table: &Table,
        index: &SecondaryIndex,
        key: &ItemKey,
        stale_entry: Option<ItemKey>,
    ) -> StrictItemRequest {
        let index = index.key_prefix;
        self.item_request(
            table,
            key,
            maintenance_request(IndexTask::RepairEntry { index, stale_entry }),
        )
    }

    /// Returns repair requests for the items whose index entries are missing or incorrect.
    async fn find_missing_entries(
        &self,
        table: &Table,
        index: &SecondaryIndex,
        group: Partition,
        items: &[(ItemKey, Item)],
    ) -> Result<Vec<StrictItemRequest>, Rejection> {
        let (mut get_requests, mut expected_entries) = (Vec::new(), Vec::new());
        for (key, item) in items {
            if let Ok(Some(entry)) = index.entry_key(key, item) {
                let entry_partition = if index.is_local {
                    group
                } else {
                    entry_partition(&entry, self.partition_count())
                };
                get_requests.push(background_request(entry_partition, entry, RequestKind::Get));
                expected_entries.push((key, index.entry_value(key, item)));
            }
        }
        let stored_and_expected =
            self.get_all(get_requests).await?.into_iter().zip(expected_entries);
        let mismatches = stored_and_expected
            .filter(|(row, (_, value))| row.as_ref().is_none_or(|row| row.value != *value));
        Ok(mismatches
            .map(|(_, (key, _))| self.index_repair_request(table, index, key, None))
            .collect())
    }

    /// Returns repair requests for the index entries whose items were deleted or no longer match.
    async fn find_stale_entries(
        &self,
        table: &Table,
        index: &SecondaryIndex,
        rows: &[(ItemKey, Item)],
    ) -> Result<Vec<StrictItemRequest>, Rejection> {
        let decode_entry = |(entry_key, entry): &(ItemKey, Item)| {
            Some((entry_key.clone(), IndexEntry::decode(&entry.value)?.key))
        };
        let entries: Vec<(ItemKey, ItemKey)> = rows.iter().filter_map(decode_entry).collect();
        let get_requests =
            entries.iter().map(|(_, key)| self.item_request(table, key, RequestKind::Get));
        let items = self.get_all(get_requests.collect()).await?;
        let mut repairs = Vec::new();
        for ((entry_key, key), item) in entries.into_iter().zip(items) {
            let entry = item.and_then(|item| index.entry_key(&key, &item).ok().flatten());
            if entry.as_ref() != Some(&entry_key) {
                repairs.push(self.index_repair_request(table, index, &key, Some(entry_key)));
            }
        }
        Ok(repairs)
    }
}
