//! Runs the follower against a model source, with crashes, stale workers, partial pages, clock skew
//! and buffer overflows. Each run checks a forced and a planned promotion.

use std::collections::BTreeMap;

use kinfold_causality::id::ItemKey;

use super::source::{Source, TABLES};
use crate::entry::Change;
use crate::request::{Item, ItemAfterChange, Version};
use crate::standby::batch::{BatchId, GroupBatch, ItemChange};
use crate::standby::checkpoint::Checkpoint;
use crate::standby::follower::{Batches, Follower};
use crate::standby::messages::SourceRecord;

/// A planted bug: one rule that the source or the driver breaks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    IntentsIgnored,
    TransactionsNotScanned,
    PartialPageIsCaughtUp,
    BufferedRecordsForgotten,
    UnresolvedTransactionsForgotten,
    BatchesAfterCutApplied,
    EpochReused,
    WatermarkIgnored,
}

struct Model {
    bug: Option<Bug>,
    source: Source,
    follower: Follower,
    stale_follower: Option<Follower>,
    checkpoint: Checkpoint,
    redo_log: Batches,
    /// The batches that were sent, and may arrive again.
    sent: Vec<BatchId>,
    watermarks: [u64; 2],
    items: BTreeMap<ItemKey, Item>,
    /// The version of each item's latest applied change, including deletions.
    versions: BTreeMap<ItemKey, Version>,
}

fn pull(source: &mut Source, follower: &mut Follower) -> Batches {
    let (sent_us, requests) = (source.now, follower.requests().into_iter());
    let responses = requests.map(|(table, request)| (table, source.pull(table, request)));
    follower.on_responses(sent_us, responses.collect())
}

impl Model {
    fn restart(&mut self, tables: &[u64]) {
        let checkpoint = &mut self.checkpoint;
        let progress = checkpoint.tables.values_mut();
        match self.bug {
            Some(Bug::BufferedRecordsForgotten) => progress.for_each(|table| table.missing.clear()),
            Some(Bug::BatchesAfterCutApplied) => {
                progress.for_each(|table| table.committed = table.stored)
            }
            Some(Bug::UnresolvedTransactionsForgotten) => checkpoint.unresolved.clear(),
            Some(Bug::EpochReused) => checkpoint.epoch = 0,
            _ => {}
        }
        let mut follower = Follower::new(checkpoint.clone(), tables);
        follower.max_buffered_records = [3, 8, 100][self.source.rng.below(3) as usize];
        self.checkpoint = follower.checkpoint(0);
        self.stale_follower = Some(std::mem::replace(&mut self.follower, follower));
    }

    fn round(&mut self) {
        self.redo_log.extend(pull(&mut self.source, &mut self.follower));
        self.checkpoint = self.follower.checkpoint(0);
    }

    fn deliver(&mut self, id: BatchId) {
        let changes = self.redo_log[&id].clone();
        let batch = GroupBatch { sequence: id.sequence, changes, ..GroupBatch::default() };
        let watermark = &mut self.watermarks[id.standby_id as usize];
        if self.bug == Some(Bug::WatermarkIgnored) {
            *watermark = 0;
        }
        let Some(writes) = batch.evaluate(*watermark, self.items.clone()) else { return };
        *watermark = id.sequence;
        for (ItemChange { key, .. }, change, _) in writes {
            match change {
                Change::Restore(item) => self.items.insert(key.clone(), *item),
                _ => self.items.remove(key),
            };
        }
        for ItemChange { key, version, .. } in batch.changes {
            let latest = self.versions.entry(key).or_default();
            *latest = version.max(*latest);
        }
    }

    /// Applies one batch of each table. Returns false if there was none.
    fn apply(&mut self) -> bool {
        let batches = self.follower.state().next_batches();
        for id in &batches {
            self.deliver(*id);
            self.sent.push(*id);
            self.follower.on_applied(*id, &[]);
        }
        !batches.is_empty()
    }

    fn random_step(&mut self, tables: &[u64]) {
        match self.source.rng.below(12) {
            0 | 1 => self.restart(tables),
            2 => {
                // A stale worker can store batches, but no checkpoint.
                if let Some(stale) = &mut self.stale_follower {
                    self.redo_log.extend(pull(&mut self.source, stale));
                }
            }
            3 if !self.sent.is_empty() => {
                let index = self.source.rng.below(self.sent.len() as u64);
                self.deliver(self.sent[index as usize]);
            }
            4..=6 => _ = self.apply(),
            _ => self.round(),
        }
    }

    /// Checks that the standby's items are the result of a set of whole commits.
    fn check_cut(&self) -> Result<(), &'static str> {
        let (mut versions, mut expected) = (self.versions.clone(), BTreeMap::new());
        for commit in self.source.commits.iter().rev() {
            let is_applied =
                |change: &ItemChange| versions.get(&change.key) >= Some(&change.version);
            if commit.iter().any(is_applied) {
                for change in commit {
                    let latest = versions.entry(change.key.clone()).or_default();
                    *latest = change.version.max(*latest);
                    expected.entry(&change.key).or_insert(change);
                }
            }
        }
        let matches = |change: &&ItemChange| match &change.new {
            // An item that was never replicated may have been deleted before the copy.
            ItemAfterChange::Item(_) if !self.versions.contains_key(&change.key) => {
                let later = self.source.commits.iter().flatten();
                let mut later = later.filter(|later| later.version > change.version);
                later.any(|later| later.key == change.key && later.new == ItemAfterChange::Deleted)
            }
            ItemAfterChange::Item(item) => self.items.get(&change.key) == Some(item),
            _ => !self.items.contains_key(&change.key),
        };
        expected.values().all(matches).then_some(()).ok_or("the cut is inconsistent")
    }

    /// Checks that the standby has each change from after `since` that is older than its reported lag.
    fn check_lag(&self, since: u64) -> Result<(), &'static str> {
        let is_missing = |SourceRecord { position, change, .. }: &SourceRecord| {
            let table = &self.follower.state().tables[&change.key.table().0];
            (since..table.applied_until_us.unwrap_or(0)).contains(&position.0)
                && self.versions.get(&change.key) < Some(&change.version)
        };
        if self.source.history.iter().any(is_missing) { Err("the lag is too low") } else { Ok(()) }
    }

    fn run_until(&mut self, is_done: impl Fn(&Follower) -> bool) -> Result<(), &'static str> {
        for _ in 0..1_000 {
            if is_done(&self.follower) {
                return Ok(());
            }
            self.round();
        }
        Err("the follower makes no progress")
    }
}

fn run(seed: u64, bug: Option<Bug>) -> Result<(), &'static str> {
    let mut model = Model {
        bug,
        source: Source::new(seed, bug),
        follower: Follower::new(Checkpoint::default(), &[]),
        stale_follower: None,
        checkpoint: Checkpoint::default(),
        redo_log: Batches::new(),
        sent: Vec::new(),
        watermarks: [0; 2],
        items: BTreeMap::new(),
        versions: BTreeMap::new(),
    };
    (0..50).for_each(|_| model.source.step());
    // The second table joins the replication later.
    for tables in [&TABLES[..1], &TABLES] {
        model.restart(tables);
        (0..model.source.rng.below(50)).for_each(|_| model.random_step(tables));
    }
    model.follower.max_buffered_records = 100;
    model.run_until(|follower| TABLES.iter().all(|table| follower.state().is_copied(*table)))?;

    model.restart(&TABLES);
    while model.apply() {}
    model.check_cut()?;
    let highest = model.versions.values().max().copied().unwrap_or_default();
    assert!(model.checkpoint.promoted_version(0).0 >= highest.0 + (1 << 40));

    let copied_at = model.source.now + 1;
    for _ in 0..20 {
        model.random_step(&TABLES);
        model.check_lag(copied_at)?;
    }

    (0..20).for_each(|_| model.source.step());
    model.source.is_read_only = true;
    model.follower.start_drain();
    model.run_until(Follower::is_drained)?;
    while model.apply() {}
    (model.items == model.source.items).then_some(()).ok_or("the planned promotion lost a write")
}

#[test]
fn forced_promotion_is_consistent_and_planned_promotion_is_complete() {
    (0..500).for_each(|seed| assert_eq!(run(seed, None), Ok(()), "seed {seed}"));
}

#[test]
#[ignore = "long tier"]
fn promotions_are_correct_for_many_seeds() {
    (500..30_000).for_each(|seed| assert_eq!(run(seed, None), Ok(()), "seed {seed}"));
}

#[test]
fn planted_bugs_are_detected() {
    for bug in [
        Bug::IntentsIgnored,
        Bug::TransactionsNotScanned,
        Bug::PartialPageIsCaughtUp,
        Bug::BufferedRecordsForgotten,
        Bug::UnresolvedTransactionsForgotten,
        Bug::BatchesAfterCutApplied,
        Bug::EpochReused,
        Bug::WatermarkIgnored,
    ] {
        let seed = (0..3_000).find(|seed| run(*seed, Some(bug)) == Err("the cut is inconsistent"));
        assert_eq!(seed.map(|seed| run(seed, None)), Some(Ok(())), "{bug:?}");
    }
}
