//! Verifies secondary indexes against their items daily and after a member is removed, and repairs
//! mismatches.
//!
//! Entries diverge only through a bug, or when writes are lost in `kinfold cluster recover`.
//!
//! Guarantees: the item's Raft leader repairs a mismatch from the item's current state, so a false
//! positive caused by an in-flight entry is harmless.

use std::time::Duration;

use anyhow::Context;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_node::strict_client::{GroupPage, Pager, background_request};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::IndexTask;
use kinfold_strict::derived::index::{IndexEntry, SecondaryIndex, entry_partition};
use kinfold_strict::request::RequestKind;
use serde::{Deserialize, Serialize};

use crate::{Cluster, JobProgress, Policy, Step, TableJob};

/// Time between two verifications of a table.
const INTERVAL_US: u64 = 24 * 3_600_000_000;
/// Time before the first verification of a table's indexes.
const INITIAL_DELAY_US: u64 = 3_600_000_000;
/// Interval between checks of the cluster time, which can jump, and of unfinished backfills.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Number of rows verified per step: enough to share messages.
const BATCH_SIZE: usize = 512;

/// An item whose entry must be rewritten, and the key of an entry that it should not have.
type Mismatch = (ItemKey, Option<ItemKey>);

/// The position of the job.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub enum IndexVerification {
    #[default]
    Unscheduled,
    Scheduled {
        at_us: u64,
    },
    /// Each index has two scans: one of the items, and then one of the entries.
    Scanning {
        number: usize,
        pager: Pager,
        repaired: usize,
    },
}

impl TableJob for IndexVerification {
    const NAME: &'static str = "index_verification";
    const POLICY: Policy =
        Policy { throttle_factor: 2, poll_interval: Duration::from_secs(5), ..Policy::DEFAULT };

    fn revision(_: &Cluster, table: &Table) -> Option<String> {
        let indexes = derivations::for_table(table)?.indexes;
        let prefixes = indexes.iter().map(|index| u64::from_be_bytes(index.key_prefix.0));
        prefixes.reduce(|all, prefix| all ^ prefix).map(|all| all.to_string())
    }

    async fn step(&mut self, cluster: &Cluster, table: &Table) -> anyhow::Result<Step> {
        let indexes = derivations::for_table(table).context("the table has no indexes")?.indexes;
        let (strict, now_us) = (cluster.strict(), cluster.now_us());
        let item_scan = || Pager::for_table(table.id, strict.groups());
        match self {
            // The removal of a member resets the position.
            Self::Unscheduled if cluster.removed_member_count() == 0 => {
                *self = Self::Scheduled { at_us: now_us + INITIAL_DELAY_US };
            }
            // A time that is further away was set by a clock that was ahead.
            Self::Scheduled { at_us } if (now_us..now_us + 2 * INTERVAL_US).contains(at_us) => {}
            Self::Unscheduled | Self::Scheduled { .. } => {
                *self = Self::Scanning { number: 0, pager: item_scan(), repaired: 0 };
            }
            Self::Scanning { number, pager, repaired } => {
                let (index, is_item_scan) = (&indexes[*number / 2], number.is_multiple_of(2));
                if cluster.indexes().backfill_progress(table, index).await?.is_some() {
                    return Ok(Step::Idle(POLL_INTERVAL));
                }
                let pages =
                    pager.next(strict, cluster.batch_options(table, pager, BATCH_SIZE)).await?;
                let mismatches = if is_item_scan {
                    missing_entries(cluster, index, pages).await?
                } else {
                    stale_entries(cluster, table, index, pages).await?
                };
                let repairs = mismatches.into_iter().map(|(key, stale_entry)| {
                    let task = IndexTask::RepairEntry { index: index.key_prefix, stale_entry };
                    strict.item_request(table, &key, RequestKind::IndexTask(Box::new(task)))
                });
                *repaired += strict.request_all(repairs.collect(), Some).await?.len();
                if pager.is_done() {
                    let entry_scan =
                        Pager::new(table.id, index.key_prefix.range(table.id), strict.groups());
                    *pager = if is_item_scan { entry_scan } else { item_scan() };
                    *number += 1;
                }
                if *number == 2 * indexes.len() {
                    if *repaired > 0 {
                        tracing::info!(table = %table.name, repaired, "repaired delayed or incorrect index entries");
                    }
                    *self = Self::Scheduled { at_us: now_us + INTERVAL_US };
                }
            }
        }
        Ok(if matches!(self, Self::Scanning { .. }) {
            Step::Continue
        } else {
            Step::Idle(POLL_INTERVAL)
        })
    }

    fn progress(&self, cluster: &Cluster, table: &Table) -> Option<JobProgress> {
        let Self::Scanning { number, pager, .. } = self else { return None };
        Some(cluster.scan_progress(pager, *number, 2 * table.definition.indexes.0.len()))
    }
}

/// Finds the items whose index entries are missing or incorrect.
async fn missing_entries(
    cluster: &Cluster,
    index: &SecondaryIndex,
    item_pages: Vec<GroupPage>,
) -> anyhow::Result<Vec<Mismatch>> {
    let (mut requests, mut expected) = (Vec::new(), Vec::new());
    let partition_count = cluster.partition_count();
    for page in item_pages {
        for (key, item) in page.items {
            let Ok(Some(entry)) = index.entry_key(&key, &item) else { continue };
            let group =
                if index.is_local { page.group } else { entry_partition(&entry, partition_count) };
            requests.push(background_request(group, entry, RequestKind::Get));
            expected.push((index.entry_value(&key, &item), key));
        }
    }
    let rows = cluster.strict().get_all(requests).await?;
    let mismatches = rows.into_iter().zip(expected).filter_map(|(row, (value, key))| {
        row.is_none_or(|row| row.value != value).then_some((key, None))
    });
    Ok(mismatches.collect())
}

/// Finds the index entries whose items were deleted or no longer match.
async fn stale_entries(
    cluster: &Cluster,
    table: &Table,
    index: &SecondaryIndex,
    entry_pages: Vec<GroupPage>,
) -> anyhow::Result<Vec<Mismatch>> {
    let rows = entry_pages.into_iter().flat_map(|page| page.items);
    let entries: Vec<Mismatch> = rows
        .filter_map(|(entry, row)| Some((IndexEntry::decode(&row.value)?.key, Some(entry))))
        .collect();
    let strict = cluster.strict();
    let requests = entries.iter().map(|(key, _)| strict.item_request(table, key, RequestKind::Get));
    let items = strict.get_all(requests.collect()).await?;
    let mismatches = entries.into_iter().zip(items).filter(|((key, entry), item)| {
        item.as_ref().and_then(|item| index.entry_key(key, item).ok().flatten()) != *entry
    });
    Ok(mismatches.map(|(mismatch, _)| mismatch).collect())
}
