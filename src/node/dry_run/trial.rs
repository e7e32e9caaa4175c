//! Preflight check for table and module changes: a short dry run on sampled items that detects
//! reads that would fail or change.
//!
//! Guarantees: nothing is written. Items are sampled from across the ring, and conflicts are tested
//! first. The check takes at most [`SAMPLING_TIMEOUT`] plus [`MERGE_TIMEOUT`] plus one merge. It
//! may cover only part of a large table, and skips unavailable partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::super::{AdminError, Modules, Node};
use super::tally::{MAX_EXAMPLES, Pair, Tally};
use super::{Report, Rest, Stopped, invalid, since, stored};
use crate::clock::Clock;
use crate::protocol::catalog::{Catalog, CatalogChange, Digest, Stamp, Table};
use crate::protocol::effect::{PageAsk, Place};
use crate::protocol::id::{ItemKey, NodeId, Partition, TableId};
use crate::protocol::message::{Refusal, Response};
use crate::protocol::siblings::SiblingSet;
use crate::reconcile::trial::Trial;

/// Time budget for sampling items, shared by all tables that a change affects.
const LOOK_TIME: Duration = Duration::from_secs(3);
/// Time budget for merging the sampled items, shared by all affected tables.
const FOLD_TIME: Duration = Duration::from_secs(5);
/// Maximum wait for another preflight check to finish. Longer than one check takes.
const TURN_TIME: Duration = Duration::from_secs(30);
/// Number of ring segments sampled round-robin: enough to reach every node of a typical cluster.
const STRETCHES: u32 = 16;
/// Maximum number of items per sampled page.
const PAGE_ITEMS: u32 = 256;
/// Maximum number of conflicting items sampled. A module that fails on one value in a thousand is
/// detected more than half of the time.
const MAX_CONFLICTS: usize = 1_000;
const MAX_OTHERS: usize = 1_000;
/// Maximum number of conflict-free items taken from one page, which spreads the sample over the
/// ring.
const OTHERS_OF_A_PAGE: usize = 64;
/// Approximate memory limit for the sampled items.
const MAX_SAMPLE_BYTES: u64 = 32 << 20;

/// A table before and after a catalog change.
struct Change {
    present: Arc<Table>,
    after: Arc<Table>,
}

type Row = (NodeId, ItemKey, SiblingSet);

/// The items sampled from one table for a preflight check.
#[derive(Default)]
struct Sample {
    conflicts: Vec<Row>,
    others: Vec<Row>,
    bytes: u64,
    /// Number of items scanned, including those left out of the sample.
    items: u64,
    /// Whether the scan reached the end of every ring segment.
    is_whole: bool,
}

impl Sample {
    fn is_full(&self) -> bool {
        self.conflicts.len() >= MAX_CONFLICTS || self.bytes >= MAX_SAMPLE_BYTES
    }

    fn add(&mut self, from: NodeId, rows: impl Iterator<Item = (ItemKey, SiblingSet)>) {
        let mut others = 0;
        for (key, set) in rows {
            self.items += 1;
            if set.is_absent() || self.is_full() {
                continue;
            }
            let values = set.siblings().filter_map(|(_, one)| one.value.as_ref());
            let bytes: u64 = values.map(|value| value.len() as u64).sum();
            if set.len() > 1 {
                self.conflicts.push((from, key, set));
            } else if others < OTHERS_OF_A_PAGE && self.others.len() < MAX_OTHERS {
                others += 1;
                self.others.push((from, key, set));
            } else {
                continue;
            }
            self.bytes += bytes;
        }
    }
}

/// The part of a contiguous partition range that has not been sampled yet.
struct Stretch {
    place: Place,
    last: Partition,
}

impl Node {
    /// Rejects a catalog change that would make reads of stored items fail or return different
    /// values. `name` is the value that the operator must pass to confirm it anyway.
    pub async fn try_change(&self, change: &CatalogChange, name: &str) -> Result<(), AdminError> {
        let stamp = Stamp { at_us: self.ports.clock.now().wall_us, by: self.name.clone() };
        let changes = Change::of(&self.catalog(), change, &stamp);
        for change in changes.iter().filter(|change| change.is_of_other_kind()) {
            if self.may_hold_items(change.present.id).await {
                return Err(AdminError::NeedsConfirm(format!(
                    "either this module or the present one is a data type, so the items of the \
                     table {} could not be read any more; nothing was changed. Upload it under \
                     another name, or add ?confirm={name} if this is what you want",
                    change.present.name
                )));
            }
        }
        let trials = self.try_changes(changes).await?;
        if trials.is_empty() {
            return Ok(());
        }
        let found: Vec<String> = trials.iter().map(tell).collect();
        Err(AdminError::WouldHarm {
            found: found.join("; "),
            name: name.to_owned(),
            trials: trials.into(),
        })
    }

    /// Tests each table change on sampled items, and returns the reports of those that would break
    /// or alter reads.
    async fn try_changes(&self, changes: Vec<Change>) -> Result<Vec<Report>, AdminError> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        let turn = tokio::time::timeout(TURN_TIME, self.trying.lock()).await;
        let _turn = turn.map_err(|_| {
            AdminError::Busy(
                "other changes are being tried on this node, and nothing was changed; try again, \
                 or ask another node",
            )
        })?;
        let count = changes.len() as u32;
        let mut begun: Option<Begun> = None;
        let mut reports = Vec::new();
        for change in changes {
            let sample = self.sample(change.present.id, LOOK_TIME / count).await;
            if sample.conflicts.is_empty() && sample.others.is_empty() {
                continue;
            }
            let (modules, clock) = (self.ports.modules.clone(), self.ports.clock.clone());
            let folding = self.runtime.spawn_blocking(move || {
                let begun = match begun {
                    Some(begun) => begun,
                    None => (modules.new_trial()?, BTreeSet::new()),
                };
                let time = (&*clock, FOLD_TIME / count);
                fold(&*modules, begun, &change, &sample, time)
            });
            let (used, report) = super::super::admin::joined(folding.await)??;
            begun = Some(used);
            reports.extend(report.tally.harms().then_some(report));
        }
        Ok(reports)
    }

    /// Samples a table's items round-robin from all ring segments.
    async fn sample(&self, table: TableId, time: Duration) -> Sample {
        let clock = self.ports.clock.clone();
        let deadline_ms = clock.now().monotonic_ms + time.as_millis() as u64;
        let partitions = self.partition_count();
        let width = partitions.div_ceil(STRETCHES).max(1);
        let mut stretches: Vec<Stretch> = (0..partitions)
            .step_by(width as usize)
            .map(|first| Stretch {
                place: Place { partition: Partition(first), after: None },
                last: Partition((first + width - 1).min(partitions - 1)),
            })
            .collect();
        let mut sample = Sample::default();
        while !stretches.is_empty() {
            let mut left = Vec::new();
            for stretch in stretches {
                let now_ms = clock.now().monotonic_ms;
                if now_ms >= deadline_ms || sample.is_full() {
                    return sample;
                }
                let next =
                    self.sample_stretch(table, stretch, deadline_ms - now_ms, &mut sample).await;
                left.extend(next);
            }
            stretches = left;
        }
        sample.is_whole = true;
        sample
    }

    /// Adds one page of a ring segment to the sample. Returns the rest of the segment, or `None`
    /// once it is exhausted.
    async fn sample_stretch(
        &self,
        table: TableId,
        stretch: Stretch,
        timeout_ms: u64,
        sample: &mut Sample,
    ) -> Option<Stretch> {
        let Stretch { place, last } = stretch;
        let partition = place.partition;
        let ask = self.raw_page(table, place, Some(last), PAGE_ITEMS);
        let next = match self.page(PageAsk { timeout_ms, ..ask }).await {
            Ok(page) => {
                let from = page.from.unwrap_or(NodeId::NOBODY);
                let rows = page.items.into_iter();
                let sets = rows.filter_map(|item| match item.response {
                    Response::Siblings { set, .. } => Some((item.key, set)),
                    _ => None,
                });
                sample.add(from, sets);
                page.next
            }
            Err(Refusal::NoSuchTable) => None,
            Err(error) => {
                tracing::debug!(partition = partition.0, %error, "no page for a trial");
                Some(Place { partition: Partition(partition.0 + 1), after: None })
            }
        };
        let place = next.filter(|place| place.partition <= last)?;
        Some(Stretch { place, last })
    }
}

impl Change {
    /// Returns the tables whose reads a catalog change could affect.
    fn of(catalog: &Catalog, change: &CatalogChange, stamp: &Stamp) -> Vec<Self> {
        if matches!(change, CatalogChange::SetTable { name, .. } if catalog.table(name).is_none()) {
            // A new table has no items and does not affect other tables.
            return Vec::new();
        }
        let mut after = catalog.clone();
        if after.apply(change, stamp).is_err() {
            // An invalid change needs no check. The error is reported when the caller applies it.
            return Vec::new();
        }
        let mut after = after.resolve();
        let tables = catalog.resolve().into_iter();
        let changes = tables.filter_map(|(name, present)| {
            let after = after.remove(&name)?;
            Some(Change { present, after })
        });
        changes.filter(Change::matters).collect()
    }

    /// Returns whether read results may change, because of a different module or a lower value size
    /// limit.
    fn matters(&self) -> bool {
        let digest = |table: &Table| table.module.as_ref().map(|module| module.digest);
        let most = |table: &Table| table.definition.max_value_bytes;
        let is_narrower = self.after.module.is_some() && most(&self.after) < most(&self.present);
        digest(&self.present) != digest(&self.after) || is_narrower
    }

    /// Returns whether the table switches between plain values and data type states.
    fn is_of_other_kind(&self) -> bool {
        // The format of a deleted reconciler is unknown, so it is not treated as a mismatch.
        self.present.module.is_some()
            && self.after.module.is_some()
            && self.present.is_data_type() != self.after.is_data_type()
    }
}

/// A dry run sandbox and the digests of the modules compiled in it.
type Begun = (Trial, BTreeSet<Digest>);

/// Runs the old and the new module on the sampled items. Blocks.
fn fold(
    modules: &dyn Modules,
    (mut trial, mut ready): Begun,
    Change { present, after }: &Change,
    sample: &Sample,
    (clock, time): (&dyn Clock, Duration),
) -> Result<(Begun, Report), AdminError> {
    let begun_ms = clock.now().monotonic_ms;
    for module in [&present.module, &after.module].into_iter().flatten() {
        if ready.insert(module.digest) {
            let bytes = stored(modules, module.digest)?;
            trial.prepare(&bytes).map_err(invalid)?;
        }
    }
    let pair = Pair {
        trial,
        present: present.clone(),
        candidate: after.clone(),
        tries_values: true,
        examples: MAX_EXAMPLES,
    };
    let mut tally = Tally::default();
    let mut rest = Rest::default();
    let deadline_ms = clock.now().monotonic_ms + time.as_millis() as u64;
    let mut stopped = (!sample.is_whole).then_some(Stopped::Limit);
    for (from, key, set) in sample.conflicts.iter().chain(&sample.others) {
        if clock.now().monotonic_ms >= deadline_ms {
            stopped = Some(Stopped::Time);
            break;
        }
        let begun_us = clock.now().wall_us;
        pair.try_item(key, set, *from, &mut tally);
        rest.after(since(clock, begun_us));
    }
    let report = Report {
        table: present.clone(),
        candidate: after.module.clone(),
        is_upload: false,
        is_sample: true,
        limit: (MAX_CONFLICTS + MAX_OTHERS) as u64,
        partitions: 0,
        partitions_read: 0,
        partitions_unread: 0,
        replicas: BTreeMap::new(),
        items: sample.items,
        tally,
        stopped,
        elapsed_ms: clock.now().monotonic_ms.saturating_sub(begun_ms),
    };
    Ok(((pair.trial, ready), report))
}

/// Summarizes for the operator how many items would become unreadable or change.
fn tell(report: &Report) -> String {
    let Tally { lost, failures, .. } = &report.tally;
    let changed = report.tally.changed();
    let reason = failures.iter().max_by_key(|(_, failures)| failures.count);
    let reason = reason.map_or_else(String::new, |(reason, _)| format!(" ({reason})"));
    let parts = [
        (*lost, format!("{lost} could not be read any more{reason}")),
        (changed, format!("{changed} would be read as something else")),
    ];
    let parts = parts.into_iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(_, text)| text).collect();
    format!(
        "of {} items tried in the table {}, {}",
        report.tally.tried(),
        report.table.name,
        parts.join(", and ")
    )
}
