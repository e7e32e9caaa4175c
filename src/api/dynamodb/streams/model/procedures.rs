//! Explores a log through a recovery and raises of `history`, with writers whose catalog may be stale.
//!
//! A head that readers may use has all its pages. They last for the longest retention period that a
//! writer has committed, or await their extension. A span index never names two different spans.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_strict::request::Version;

use crate::streams::log::{Head, HistoryState, Retention, ShardPolicy, Span};

const MAX_ROWS: u64 = 3;
/// The last revision of the table. Each has a retention period equal to its number.
const MAX_REVISION: u64 = 2;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Bug {
    /// A head stays in use after a recovery.
    RecoveryIgnored,
    /// A rebuilt log continues at the end of the surviving head.
    IndexesReused,
    /// A raise applies only to new pages.
    RaiseIgnored,
    /// A page gets the retention period in its writer's catalog.
    StaleRetention,
    /// An extension counts although the retention period was raised again.
    OutdatedExtension,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    rows: u64,
    timeline: u64,
    /// The latest revision that a writer has committed.
    revision: u64,
    head: Option<Head>,
    /// The head on the replica that survives the recovery.
    surviving_head: Option<Head>,
    /// The retention period of each page. A page has one span.
    pages: BTreeMap<u64, u64>,
    /// An extension whose progress is not in the head yet.
    extension: Option<(Range<u64>, u64)>,
    /// The span that readers first saw at each index.
    observed: BTreeMap<u64, Span>,
}

fn policy(revision: u64) -> ShardPolicy {
    ShardPolicy { shard_count: 1, rollover_ms: 0, retention_ms: revision }
}

impl World {
    fn history(&self, revision: u64) -> HistoryState {
        HistoryState {
            timeline: self.timeline,
            retention: Retention { revision, duration_ms: revision },
        }
    }

    fn usable_head(&self, bug: Option<Bug>) -> Option<Head> {
        self.head.clone().filter(|head| {
            bug == Some(Bug::RecoveryIgnored) || !head.predates_recovery(self.history(0))
        })
    }

    fn rebuild(&mut self, revision: u64, bug: Option<Bug>) {
        let now_ms = self.rows + self.timeline;
        let begun_ms = if bug == Some(Bug::IndexesReused) { now_ms } else { 0 };
        let mut head = Head::new(1, 1, now_ms);
        head.succeed(self.head.as_ref(), begun_ms, self.history(revision));
        (self.head, self.revision) = (Some(head), revision);
    }

    fn append(&mut self, mut head: Head, revision: u64, bug: Option<Bug>) {
        let is_stale = bug == Some(Bug::StaleRetention);
        let retention = if is_stale { revision } else { head.retention_ms(policy(revision)) };
        self.pages.extend(head.take_full_pages().iter().map(|(page, _)| (*page, retention)));
        head.append(0, (Version(0), Version(self.rows)), 0);
        if bug != Some(Bug::RaiseIgnored) {
            head.record_history(self.history(revision));
        }
        if let Some(span) = head.spans.first() {
            self.observed.entry(head.paged_count).or_insert(*span);
        }
        (self.head, self.revision) = (Some(head), self.revision.max(revision));
    }

    /// Extends a page, or commits the progress of the previous extension.
    fn extend(&mut self, mut head: Head, bug: Option<Bug>) {
        if let Some((pages, retention)) = self.extension.take() {
            let is_unchecked = bug == Some(Bug::OutdatedExtension);
            head.mark_extended(&pages, if is_unchecked { u64::MAX } else { retention });
            self.head = Some(head);
        } else if let Some(page) = head.pages_to_extend().next() {
            let retention = head.retention_ms(policy(0));
            self.pages.entry(page).and_modify(|stored| *stored = retention.max(*stored));
            self.extension = Some((page..page + 1, retention));
        }
    }

    fn successors(&self, bug: Option<Bug>) -> Vec<World> {
        let mut successors = Vec::new();
        let mut step = |change: &dyn Fn(&mut World)| {
            successors.push(self.clone());
            change(successors.last_mut().expect("a world"));
        };
        let Some(head) = self.usable_head(bug) else {
            (0..=MAX_REVISION).for_each(|revision| step(&|world| world.rebuild(revision, bug)));
            return successors;
        };
        step(&|world| world.rows = MAX_ROWS.min(world.rows + 1));
        step(&|world| world.extend(head.clone(), bug));
        for revision in 0..=MAX_REVISION {
            step(&|world| world.append(head.clone(), revision, bug));
        }
        if self.timeline == 0 {
            step(&|world| world.surviving_head.clone_from(&world.head));
            step(&|world| {
                (world.timeline, world.revision) = (1, 0);
                world.head = world.surviving_head.take();
                world.pages.clear();
            });
        }
        successors
    }

    fn is_valid(&self, bug: Option<Bug>) -> bool {
        let Some(head) = self.usable_head(bug) else { return true };
        let lasts = |page| {
            self.pages.get(&page).is_some_and(|retention| {
                *retention >= self.revision || head.pages_to_extend().contains(&page)
            })
        };
        (head.epochs[0].start..head.paged_count).all(lasts)
            && head.spans.first().is_none_or(|span| self.observed[&head.paged_count] == *span)
    }
}

/// Returns the number of reachable states, or `None` if one is invalid.
fn explore(bug: Option<Bug>) -> Option<usize> {
    let initial = World {
        rows: 0,
        timeline: 0,
        revision: 0,
        head: None,
        surviving_head: None,
        pages: BTreeMap::new(),
        extension: None,
        observed: BTreeMap::new(),
    };
    super::count_states(initial, |world| world.successors(bug), |world, _| world.is_valid(bug))
}

#[test]
fn log_outlasts_recoveries_and_raises() {
    assert!(explore(None).is_some_and(|states| states > 1_000));
}

#[test]
fn planted_bugs_are_found() {
    use Bug::*;
    for bug in [RecoveryIgnored, IndexesReused, RaiseIgnored, StaleRetention, OutdatedExtension] {
        assert_eq!(explore(Some(bug)), None, "{bug:?}");
    }
}
