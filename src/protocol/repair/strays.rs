//! Hands off misplaced rows (rows of partitions that this node does not own) to their primaries.
//!
//! This one mechanism cleans up after joins, departures, lost gossip and lost hints.
//!
//! Guarantees:
//!
//! - A misplaced row is deleted only after every primary has stored its state durably, and only if
//!   it has not changed since.
//! - No row is moved during a layout change or while one of its primaries is down.
//! - One batch is in flight at a time, and each is followed by a delay proportional to the bytes
//!   moved.

use std::collections::VecDeque;

use super::super::cluster::{Cluster, owners};
use super::super::effect::{Leaf, StoreReply, StoreRequest, Stored};
use super::super::exchange::{
    ANSWER_TIMEOUT_MS, Answer, Answered, Ask, Asker, BYTES_PER_SECOND, bytes_of,
};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::sabotage::{Variant, broken};
use super::super::siblings::{SiblingSet, StateHash};
use super::super::trees::{Class, Trees};
use super::budget::{Chore, Took};

/// Number of misplaced items offered to the primaries per batch.
pub const SWEEP_BATCH: usize = 128;
/// Delay before the next check after a handoff failed or found no misplaced rows.
const PAUSE_MS: u64 = 1_000;

/// The operation that a handoff of misplaced rows is waiting for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Listing,
    Asking,
    Reading,
    Giving,
    Dropping,
}

#[derive(Debug)]
struct Work {
    partition: Partition,
    class: Class,
    /// The primaries that have not confirmed the batch yet. The front one is being contacted.
    owners: VecDeque<NodeId>,
    after: Option<ItemKey>,
    /// Whether this is the partition's last batch.
    last: bool,
    items: Vec<(ItemKey, StateHash)>,
    /// Keys that the current primary does not hold in the offered state.
    lacking: Vec<ItemKey>,
    stage: Stage,
    /// Identifies the current step, so that responses to earlier steps are ignored.
    step: u64,
    due_ms: u64,
    bytes: u64,
}

/// Counts the local items in partitions that this node does not own, including those held as a
/// fallback for a primary that is down.
pub(crate) fn count(cluster: &Cluster, trees: &Trees) -> u64 {
    let present = trees.present();
    present
        .filter(|(partition, class, _)| cluster.is_stray(*partition, *class))
        .map(|(_, _, items)| items)
        .sum()
}

/// Hands off this node's misplaced rows, one partition at a time.
#[derive(Default)]
pub(crate) struct Sweep {
    work: Option<Work>,
    not_before_ms: u64,
    /// The partition and replication factor last attempted. Round-robin order keeps a failing one
    /// from starving the others.
    last: Option<(Partition, Class)>,
}

impl Sweep {
    /// Returns whether a handoff of `partition` is in progress.
    pub fn is_at(&self, partition: Partition) -> bool {
        let here = |work: &Work| work.partition == partition;
        self.work.as_ref().is_some_and(here)
    }

    /// Returns whether no handoff is in progress.
    pub fn is_at_rest(&self) -> bool {
        self.work.is_none()
    }

    /// Returns the current stage, or `None` if `step_id` is stale.
    fn stage(&self, step: u64) -> Option<Stage> {
        let work = self.work.as_ref();
        work.filter(|work| work.step == step).map(|work| work.stage)
    }

    /// Times out the current handoff or starts the next one. Waits while `has_pending_hints`
    /// returns true, because hinted handoff moves rows more cheaply.
    pub fn tick(&mut self, io: &mut Io<'_>, trees: &Trees, hints_wait: impl FnOnce() -> bool) {
        let now_ms = io.now.monotonic_ms;
        if let Some(work) = &self.work {
            if now_ms >= work.due_ms {
                self.stop(io);
            }
            return;
        }
        if now_ms < self.not_before_ms {
            return;
        }
        self.not_before_ms = now_ms + PAUSE_MS;
        let cluster = io.cluster;
        let Some(ring) = cluster.only_ring().filter(|_| !hints_wait()) else {
            return;
        };
        let candidates: Vec<(Partition, Class)> = trees
            .present()
            .map(|(partition, class, _)| (partition, class))
            .filter(|&(partition, class)| cluster.is_stray(partition, class))
            .filter(|&(partition, class)| {
                let mut owners = owners(ring, partition, class).iter();
                owners.all(|&owner| cluster.is_up(owner))
            })
            .collect();
        if candidates.is_empty() {
            return;
        }
        if !io.budget.may_begin(Chore::Sweeping, now_ms) {
            self.not_before_ms = now_ms;
            return;
        }
        let next = candidates
            .iter()
            .find(|place| Some(**place) > self.last)
            .or_else(|| candidates.first());
        let Some(&(partition, class)) = next else {
            return;
        };
        self.last = Some((partition, class));
        self.work = Some(Work {
            partition,
            class,
            owners: VecDeque::new(),
            after: None,
            last: false,
            items: Vec::new(),
            lacking: Vec::new(),
            stage: Stage::Listing,
            step: 0,
            due_ms: now_ms + ANSWER_TIMEOUT_MS,
            bytes: 0,
        });
        self.list(io);
    }

    /// Ends the current handoff. A later one picks up any remaining rows.
    fn stop(&mut self, io: &Io<'_>) {
        self.work = None;
        self.not_before_ms = io.now.monotonic_ms + PAUSE_MS;
    }

    /// Moves the handoff to `stage` with a new step id and deadline. Returns `None` if no handoff
    /// is in progress.
    fn step(&mut self, io: &mut Io<'_>, stage: Stage) -> Option<(u64, &mut Work)> {
        let now_ms = io.now.monotonic_ms;
        let work = self.work.as_mut()?;
        if matches!(stage, Stage::Listing | Stage::Reading | Stage::Dropping) {
            // Only local store work is charged to the budget; the other stages run on the
            // primaries.
            io.budget.begin(Chore::Sweeping, now_ms);
        }
        work.stage = stage;
        work.step = io.next_id();
        work.due_ms = now_ms + ANSWER_TIMEOUT_MS;
        Some((work.step, work))
    }

    fn list(&mut self, io: &mut Io<'_>) {
        let Some((step, work)) = self.step(io, Stage::Listing) else {
            return;
        };
        let request = StoreRequest::Derive {
            partition: work.partition,
            after: work.after.clone(),
            limit: SWEEP_BATCH,
        };
        io.store(Job::Sweep(step), request);
    }

    /// Advances the handoff with the store's reply to the current step.
    pub fn on_stored(&mut self, io: &mut Io<'_>, step: u64, reply: Stored) {
        let work = self.work.as_ref().filter(|work| work.step == step);
        let Some((stage, due_ms)) = work.map(|work| (work.stage, work.due_ms)) else {
            return;
        };
        let took = Took { begun_ms: due_ms - ANSWER_TIMEOUT_MS, now_ms: io.now.monotonic_ms };
        let (items, bytes) = match &reply {
            Ok(reply) => reply.extent(),
            Err(_) => (0, 0),
        };
        io.budget.on_done(Chore::Sweeping, items, bytes, took);
        match (stage, reply) {
            (Stage::Listing, Ok(StoreReply::Leaves { leaves, done })) => {
                self.on_listed(io, leaves, done);
            }
            (Stage::Reading, Ok(StoreReply::Rows { rows, done })) => self.give(io, rows, done),
            (Stage::Dropping, Ok(StoreReply::Dropped(dropped))) => {
                io.counters.strays_moved += dropped.len() as u64;
                self.rest(io);
            }
            (_, _) => self.stop(io),
        }
    }

    fn on_listed(&mut self, io: &mut Io<'_>, leaves: Vec<Leaf>, done: bool) {
        let Some(mut work) = self.work.take() else {
            return;
        };
        let cluster = io.cluster;
        work.after = leaves.last().map(|leaf| leaf.key.clone()).or(work.after);
        work.last = done;
        if leaves.iter().any(|leaf| leaf.hash.is_none()) {
            // A corrupt row cannot be handed off. Request a partition scrub, which deals with it.
            io.errand(Errand::Suspect(work.partition));
        }
        work.items = leaves
            .into_iter()
            .filter(|leaf| cluster.class_of(leaf.key.table()) == work.class)
            .filter_map(|leaf| leaf.hash.map(|hash| (leaf.key, hash)))
            .collect();
        let ring = cluster.only_ring();
        let owners = ring.map(|ring| owners(ring, work.partition, work.class));
        work.owners = owners.into_iter().flatten().copied().collect();
        // The layout may have changed in the meantime, so this node may now own the partition.
        let is_stray = !work.owners.is_empty() && !work.owners.contains(&io.me);
        let (empty, last) = (work.items.is_empty(), work.last);
        self.work = is_stray.then_some(work);
        match (empty, last) {
            (false, _) => self.ask_owner(io),
            (true, false) => self.list(io),
            (true, true) => self.stop(io),
        }
    }

    /// Sends the current primary the rows that it is missing.
    fn give(&mut self, io: &mut Io<'_>, rows: Vec<(ItemKey, SiblingSet)>, done: bool) {
        let Some(work) = &mut self.work else {
            return;
        };
        match rows.last() {
            Some((last, _)) if !done => {
                let read = work.lacking.iter().position(|key| key == last);
                work.lacking.drain(..read.map_or(work.lacking.len(), |at| at + 1));
            }
            _ => work.lacking.clear(),
        }
        if rows.is_empty() {
            return self.on_owner_has_all(io);
        }
        let Some(&owner) = work.owners.front() else {
            return self.stop(io);
        };
        work.bytes += bytes_of(&rows);
        let partition = work.partition;
        io.counters.rows_given += rows.len() as u64;
        if let Some((step, _)) = self.step(io, Stage::Giving) {
            let ask = Ask::Give { partition, rows };
            io.question(owner, Asker::Sweep(step), ask);
        }
    }

    /// Continues after a completed batch, with a delay proportional to the bytes sent.
    fn rest(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        let Some(work) = &mut self.work else {
            return;
        };
        let rest_ms = std::mem::take(&mut work.bytes) * 1000 / BYTES_PER_SECOND;
        if work.last {
            self.stop(io);
            self.not_before_ms = now_ms + rest_ms;
        } else if rest_ms > 0 || !io.budget.may_begin(Chore::Sweeping, now_ms) {
            // A new handoff picks up the remaining rows after the delay.
            self.work = None;
            self.not_before_ms = now_ms + rest_ms;
        } else {
            self.list(io);
        }
    }

    fn ask_owner(&mut self, io: &mut Io<'_>) {
        let Some(work) = &self.work else {
            return;
        };
        let partition = work.partition;
        let items = work.items.clone();
        let unasked = broken(Variant::StrayDroppedEarly);
        let owner = work.owners.front().copied().filter(|_| !unasked);
        let stage = owner.map_or(Stage::Dropping, |_| Stage::Asking);
        let Some((step, _)) = self.step(io, stage) else {
            return;
        };
        match owner {
            Some(owner) => {
                let ask = Ask::Holds { partition, items };
                io.question(owner, Asker::Sweep(step), ask);
            }
            // Every primary has confirmed the batch, so delete the local rows.
            None => {
                let request = StoreRequest::Forget { partition, items, hints: true };
                io.store(Job::Sweep(step), request);
            }
        }
    }

    fn on_owner_has_all(&mut self, io: &mut Io<'_>) {
        if let Some(work) = &mut self.work {
            work.owners.pop_front();
        }
        self.ask_owner(io);
    }

    fn give_lacking(&mut self, io: &mut Io<'_>) {
        let lacks = |work: &Work| !work.lacking.is_empty();
        if !self.work.as_ref().is_some_and(lacks) {
            return self.on_owner_has_all(io);
        }
        let max_bytes = io.budget.batch_bytes();
        let Some((step, work)) = self.step(io, Stage::Reading) else {
            return;
        };
        let request = StoreRequest::ReadMany {
            partition: work.partition,
            keys: work.lacking.clone(),
            max_bytes,
        };
        io.store(Job::Sweep(step), request);
    }

    /// Advances the handoff with a primary's response to the current step.
    pub fn on_answer(&mut self, io: &mut Io<'_>, step: u64, answer: Answered) {
        let stage = self.stage(step);
        let (Some(stage), Some(work)) = (stage, &mut self.work) else {
            return;
        };
        match (stage, answer) {
            (Stage::Asking, Ok(Answer::Lacking(places))) => {
                work.lacking = places
                    .into_iter()
                    .filter_map(|place| work.items.get(place as usize))
                    .map(|(key, _)| key.clone())
                    .collect();
                self.give_lacking(io);
            }
            (Stage::Giving, Ok(Answer::Given)) => self.give_lacking(io),
            _ => self.stop(io),
        }
    }

    /// Aborts the handoff if the current step's request or response was lost.
    pub fn on_lost(&mut self, io: &mut Io<'_>, step: u64) {
        if self.stage(step).is_some() {
            self.stop(io);
        }
    }
}
