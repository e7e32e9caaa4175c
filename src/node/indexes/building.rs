//! Background task that backfills new secondary indexes and deletes the rows of dropped indexes and
//! histories.
//!
//! It runs on the live node with the lowest id. Each Raft group records its complete indexes, so
//! another node can resume the work.
//!
//! Guarantees: a group marks an index as complete only after all its items' entries have been
//! delivered. Every step is idempotent and safe to run on two nodes concurrently.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::{about, at_once, chore, question, upkeep};
use crate::Node;
use crate::protocol::catalog::Table;
use crate::protocol::groups::derivations;
use crate::protocol::id::{Partition, TableId};
use crate::protocol::message::Refusal;
use crate::protocol::scan::KeyRange;
use crate::protocol::strict::derived::history::place;
use crate::protocol::strict::derived::index::Index;
use crate::protocol::strict::derived::outbox::Letter;
use crate::protocol::strict::derived::{Chore, Derivation};
use crate::protocol::strict::request::{Listed, Part, Response as Told, Verdict, Version};

/// Interval between checks for changed table definitions and for delivered index entries.
const LOOK: Duration = Duration::from_millis(200);
/// Delay before index maintenance is retried after a failed request.
const AGAIN: Duration = Duration::from_secs(2);
/// Number of Raft groups processed in parallel.
const GROUPS: usize = 16;
/// Number of rows deleted per Raft log entry, which takes a millisecond or two of disk time.
const REMOVED: usize = 500;

/// Keeps secondary indexes in sync with the table definitions, until the node is dropped.
pub async fn build(node: Weak<Node>) {
    // The definition revision of each table that all Raft groups have fully applied.
    let mut done: BTreeMap<TableId, u64> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOOK).await;
        let Some(node) = node.upgrade() else { return };
        let tables = node.tables();
        let revision = |table: &Table| Some((table.id, table.births.as_ref()?.revision));
        let now: BTreeMap<TableId, u64> = tables.values().filter_map(|it| revision(it)).collect();
        done.retain(|table, revision| now.get(table) == Some(revision));
        if done.len() == now.len() || !node.is_first_up() {
            continue;
        }
        for table in tables.values().filter(|table| now.contains_key(&table.id)) {
            if done.contains_key(&table.id) {
                continue;
            }
            match node.follow_definition(table).await {
                Ok(()) => done.extend(revision(table)),
                Err(error) => {
                    tracing::debug!(table = %table.name, %error, "its indexes are looked after later");
                    tokio::time::sleep(AGAIN).await;
                }
            }
        }
    }
}

/// Returns the part of `range` after this page, or `None` if the scan is complete.
pub(super) fn rest(range: KeyRange, listed: &Listed) -> Option<KeyRange> {
    let reached = listed.reached.as_ref();
    reached.map(|key| range.beyond(key, false))
}

impl Node {
    /// Sends the table's definition to all Raft groups, backfills incomplete indexes and deletes
    /// dropped ones.
    async fn follow_definition(&self, table: &Arc<Table>) -> Result<(), Refusal> {
        let Some(derivation) = derivations::all(table) else {
            return Ok(());
        };
        let built = self.adopt(table, self.all_groups(), None).await?;
        for index in &derivation.indexes {
            let groups = self.all_groups().into_iter().zip(&built);
            let lacking = groups.filter(|(_, built)| !built.contains(&index.shelf));
            let lacking: Vec<Partition> = lacking.map(|(group, _)| group).collect();
            if !lacking.is_empty() {
                self.fill(table, index, lacking).await?;
                tracing::info!(table = %table.name, index = %index.name, "an index is complete");
            }
        }
        self.remove_unused(table, &derivation).await
    }

    /// Fails if the table was dropped, or its indexes or history were redefined, since `table` was
    /// read.
    pub(super) fn is_unchanged(&self, table: &Table) -> Result<(), Refusal> {
        let tables = self.tables();
        let now = tables.get(&table.name);
        match now.is_some_and(|now| now.id == table.id && now.births == table.births) {
            true => Ok(()),
            false => Err(Refusal::NotReady("the table has changed".to_owned())),
        }
    }

    /// Creates the index entries for all items in the given Raft groups.
    async fn fill(
        &self,
        table: &Table,
        index: &Index,
        groups: Vec<Partition>,
    ) -> Result<(), Refusal> {
        let begin = |group| (group, KeyRange::of_table(table.id), Version(0));
        let mut left: VecDeque<_> = groups.into_iter().map(begin).collect();
        // Raft groups whose items have all been reindexed, each with the version of its last
        // backfill write.
        let mut filled = Vec::new();
        while !left.is_empty() || !filled.is_empty() {
            self.is_unchanged(table)?;
            if left.is_empty() {
                tokio::time::sleep(LOOK).await;
            }
            let turn: Vec<_> = left.drain(..GROUPS.min(left.len())).collect();
            let limit = at_once(table).div_ceil(turn.len().max(1));
            let list = |(group, range, _): &(Partition, KeyRange, Version)| {
                about(table.id, *group, upkeep(range.clone(), limit, Part::Heads))
            };
            let lists = self.lists(turn.iter().map(list).collect()).await?;
            let mut mends = Vec::new();
            for ((group, ..), listed) in turn.iter().zip(&lists) {
                let (index, keys) = (index.shelf, listed.items.iter().map(|(key, _)| key.clone()));
                let mend = |key| question(*group, key, chore(Chore::Mend { index, stale: None }));
                mends.extend(keys.map(mend));
            }
            let mut written = self.ask_all(mends.into_iter(), version).await?.into_iter();
            for ((group, range, last), listed) in turn.into_iter().zip(&lists) {
                let last = written.by_ref().take(listed.items.len()).fold(last, Version::max);
                match rest(range, listed) {
                    Some(range) => left.push_front((group, range, last)),
                    None => filled.push((group, last)),
                }
            }
            filled = self.finish(table, index, filled).await?;
        }
        Ok(())
    }

    /// Marks the index as complete in the groups whose outbox has delivered all backfill entries.
    /// Returns the other groups.
    async fn finish(
        &self,
        table: &Table,
        index: &Index,
        filled: Vec<(Partition, Version)>,
    ) -> Result<Vec<(Partition, Version)>, Refusal> {
        let first = |(group, _): &(Partition, Version)| {
            about(table.id, *group, upkeep(Letter::all(), 1, Part::Heads))
        };
        let outboxes = self.lists(filled.iter().map(first).collect()).await?;
        let (mut done, mut waiting) = (Vec::new(), Vec::new());
        for ((group, last), outbox) in filled.into_iter().zip(outboxes) {
            // An outbox record has the version that follows the write that produced it.
            match outbox
                .items
                .first()
                .is_some_and(|(key, _)| place(key).0 <= last.0.saturating_add(1))
            {
                true => waiting.push((group, last)),
                false => done.push(group),
            }
        }
        self.adopt(table, done, Some(index.shelf)).await?;
        Ok(waiting)
    }

    /// Deletes the rows of the table's dropped indexes and histories.
    pub(super) async fn remove_unused(
        &self,
        table: &Table,
        derivation: &Derivation,
    ) -> Result<(), Refusal> {
        if !table.births.as_ref().is_some_and(|births| births.has_changed) {
            return Ok(());
        }
        let (unused, revision) = (derivation.unused(), derivation.revision);
        let of_group = |group| unused.iter().map(move |range| (group, range.clone()));
        let mut left: VecDeque<_> = self.all_groups().into_iter().flat_map(of_group).collect();
        while !left.is_empty() {
            self.is_unchanged(table)?;
            let turn: Vec<_> = left.drain(..GROUPS.min(left.len())).collect();
            let list = |(group, range): &(Partition, KeyRange)| {
                about(table.id, *group, upkeep(range.clone(), REMOVED, Part::Heads))
            };
            let lists = self.lists(turn.iter().map(list).collect()).await?;
            let mut removals = Vec::new();
            for ((group, range), listed) in turn.into_iter().zip(lists) {
                left.extend(rest(range, &listed).map(|range| (group, range)));
                let keys: Vec<_> = listed.items.into_iter().map(|(key, _)| key).collect();
                if !keys.is_empty() {
                    removals.push(about(table.id, group, chore(Chore::Remove { keys, revision })));
                }
            }
            self.ask_all(removals.into_iter(), Some).await?;
        }
        Ok(())
    }
}

/// Returns the version of a successful write, or `None` for any other response.
fn version(told: Told) -> Option<Version> {
    match told {
        Told::Written { verdict: Verdict::Done { version }, .. } => Some(version),
        _ => None,
    }
}
