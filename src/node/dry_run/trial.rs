//! Trials: try a change of tables or modules on a sample of the items before it is made, to find
//! out what it would do to clients' reads.
//!
//! Promises: nothing is written; items in conflict come before others, from all over the ring, and
//! so from all nodes; a trial ends after [`LOOK_TIME`] and [`FOLD_TIME`], and one fold more. Not
//! promised: that all of a large table is tried, nor anything about partitions that no node gives
//! at the moment.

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

/// How long items are collected from all tables of a change, while the operator waits.
const LOOK_TIME: Duration = Duration::from_secs(3);
/// How long the collected items are folded.
const FOLD_TIME: Duration = Duration::from_secs(5);
/// How long to wait for another trial: longer than one takes.
const TURN_TIME: Duration = Duration::from_secs(30);
/// From how many places of the ring pages are read in turn: enough to cover each node of a usual
/// cluster.
const STRETCHES: u32 = 16;
/// How many items a page has at most.
const PAGE_ITEMS: u32 = 256;
/// How many items in conflict are tried, and how many others. With so many, a module that fails for
/// one value in a thousand is found more than half of the time.
const MAX_CONFLICTS: usize = 1_000;
const MAX_OTHERS: usize = 1_000;
/// The most items without a conflict that one page gives, so that they come from many places.
const OTHERS_OF_A_PAGE: usize = 64;
/// About how many bytes of items are held.
const MAX_SAMPLE_BYTES: u64 = 32 << 20;

/// A table before a change and after it.
struct Change {
    present: Arc<Table>,
    after: Arc<Table>,
}

type Row = (NodeId, ItemKey, SiblingSet);

/// Items to be tried.
#[derive(Default)]
struct Sample {
    conflicts: Vec<Row>,
    others: Vec<Row>,
    bytes: u64,
    /// Items that were read.
    items: u64,
    /// Whether all items were read.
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

/// The unread rest of one part of the ring.
struct Stretch {
    place: Place,
    last: Partition,
}

impl Node {
    /// Refuses a change of the catalog after which clients would lose something that they get at
    /// present, or would get something else. `name` is what an operator repeats to make the change
    /// all the same.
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

    /// Tries changes on the tables' items. Returns the reports of those that would make reads fail
    /// or change.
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

    /// Collects items of a table from all over the ring, in turn.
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

    /// Reads one page, and returns what is left of the stretch.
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
    /// The tables that a change of the catalog would alter.
    fn of(catalog: &Catalog, change: &CatalogChange, stamp: &Stamp) -> Vec<Self> {
        if matches!(change, CatalogChange::SetTable { name, .. } if catalog.table(name).is_none()) {
            // A new table has no items, and changes no other one.
            return Vec::new();
        }
        let mut after = catalog.clone();
        if after.apply(change, stamp).is_err() {
            // The caller that makes the change is told why it is refused.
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

    /// Whether clients may get something else for the same items.
    fn matters(&self) -> bool {
        let digest = |table: &Table| table.module.as_ref().map(|module| module.digest);
        let most = |table: &Table| table.definition.max_value_bytes;
        let is_narrower = self.after.module.is_some() && most(&self.after) < most(&self.present);
        digest(&self.present) != digest(&self.after) || is_narrower
    }

    /// Whether one of the two stores states, and the other the clients' values.
    fn is_of_other_kind(&self) -> bool {
        // The kind of a deleted reconciler is unknown; the new one may be the same again.
        self.present.module.is_some()
            && self.after.module.is_some()
            && self.present.is_data_type() != self.after.is_data_type()
    }
}

/// A sandbox, and what is ready in it.
type Begun = (Trial, BTreeSet<Digest>);

/// Tries a sample. Blocks.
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

/// What the change would do to the items of a table, for the operator.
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
