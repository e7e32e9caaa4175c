//! Delivers hints to the nodes for which this node holds writes.
//!
//! [`hint`](super::super::hint) decides which target is next. Promises: a hint is forgotten only
//! after its target has stored the item durably; while the node serves clients, it delivers one
//! batch at a time.

use std::collections::BTreeMap;

use super::super::effect::{Hint, StoreReply, StoreRequest, Stored};
use super::super::hint::{Delivered, Deliveries, HINT_BATCH, HINT_INTERVAL_MS};
use super::super::id::NodeId;
use super::super::io::{Asked, Io, Job};
use super::super::message::{Message, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::time::Now;
use super::budget::{Chore, Took};

/// The hints that this node holds for other nodes.
#[derive(Default)]
pub(crate) struct Hints {
    deliveries: Deliveries,
    looked_ms: u64,
    /// Whether hints wait only until work without a client may go on.
    is_due: bool,
    /// How many requests to forget hints the store has not answered.
    drops: usize,
    /// Whether the store has said how many hints it holds.
    is_counted: bool,
    /// Since when this node has held hints without a break, in milliseconds.
    since_ms: Option<u64>,
}

impl Hints {
    /// About how many hints this node holds for another one.
    pub fn held(&self, node: NodeId) -> u64 {
        self.deliveries.held(node)
    }

    /// About how many hints this node holds in all.
    pub fn total(&self) -> u64 {
        self.deliveries.total()
    }

    /// For how long this node has held hints without a break, in milliseconds.
    pub fn waiting_ms(&self, now: Now) -> u64 {
        self.since_ms.map_or(0, |since_ms| now.monotonic_ms.saturating_sub(since_ms))
    }

    /// The store has new hints for these nodes.
    pub fn on_noted(&mut self, io: &mut Io<'_>, targets: &[NodeId]) {
        io.counters.hints_noted += targets.len() as u64;
        self.deliveries.on_added(targets);
    }

    /// A node came up.
    pub fn on_up(&mut self, node: NodeId) {
        self.deliveries.on_up(node);
    }

    /// A damaged row was replaced. Its hints were passed over while it could not be read, and may
    /// not have been counted, so the store is asked for their number again.
    pub fn on_mended(&mut self) {
        self.is_counted = false;
    }

    /// Time passed. Returns true once in each interval, when it looks for hints to deliver.
    pub fn tick(&mut self, io: &mut Io<'_>) -> bool {
        let now_ms = io.now.monotonic_ms;
        let looks = now_ms >= self.looked_ms + HINT_INTERVAL_MS;
        if looks {
            self.looked_ms = now_ms;
            self.since_ms = match self.total() {
                0 => None,
                _ => self.since_ms.or(Some(now_ms)),
            };
            if !self.is_counted && !io.is_under_way(|job| matches!(job, Job::HintCount)) {
                self.count(io);
            }
        }
        if looks || self.is_due {
            self.deliver(io);
        }
        self.finish(io);
        looks
    }

    /// Asks the store how many hints it holds for each node.
    pub fn count(&self, io: &mut Io<'_>) {
        io.store(Job::HintCount, StoreRequest::CountHints);
    }

    /// The store has counted its hints. If it failed, it is asked again: uncounted hints would stay
    /// until the next start.
    pub fn on_count(&mut self, reply: Stored) {
        if let Ok(StoreReply::HintCounts(counts)) = reply {
            self.is_counted = true;
            self.deliveries.on_counts(&counts);
        }
    }

    /// Loads the next batch of hints for every target that is up; while the node serves clients,
    /// for one target at a time and only if the budget allows it.
    fn deliver(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        self.is_due = false;
        if self.deliveries.total() == 0 {
            return;
        }
        if !io.budget.may_begin(Chore::Hinting, now_ms) {
            self.is_due = true;
            return;
        }
        let membership = &io.cluster.membership;
        let most = io.budget.step_size(usize::MAX, 1);
        // Hints for a removed node are loaded, too, so that they can be forgotten.
        let due = self.deliveries.due(now_ms, most, |node| {
            membership.is_removed(node)
                || membership.is_up(node) && membership.address(node).is_some()
        });
        // There may be more targets.
        self.is_due = !due.is_empty() && due.len() == most;
        for target in due {
            io.budget.begin(Chore::Hinting, now_ms);
            let request = StoreRequest::Hints { target, limit: HINT_BATCH };
            io.store(Job::HintBatch(target), request);
        }
    }

    /// The store has loaded a batch for this node.
    pub fn on_loaded(&mut self, io: &mut Io<'_>, target: NodeId, reply: Stored) {
        let mut hints = match reply {
            Ok(StoreReply::Hints(hints)) => hints,
            Ok(other) => unreachable!("hints were asked for, not {other:?}"),
            Err(_) => return self.deliveries.on_failed(target, None),
        };
        if io.cluster.membership.is_removed(target) {
            // The new owners of its partitions get the items by transfer, and rows that this node
            // does not own are strays.
            hints.iter_mut().for_each(|hint| hint.row = None);
        }
        let gone = self.deliveries.on_loaded(target, &hints);
        self.forget(io, gone);
        for Hint { id: hint, partition, key, row } in hints {
            let Some(row) = row else { continue };
            let delivered =
                Delivered { id: hint, partition, key: key.clone(), hash: Some(row.set.hash()) };
            if broken(Variant::HintDroppedEarly) {
                self.forget(io, vec![delivered.clone()]);
            }
            io.ask(target, Asked::Hint(delivered), |id| Message::Write {
                id,
                partition,
                key,
                set: row.set,
                hint_for: None,
            });
        }
        self.finish(io);
    }

    /// The target has stored the item, or says why it did not.
    pub fn on_answer(
        &mut self,
        io: &mut Io<'_>,
        target: NodeId,
        delivered: Delivered,
        answer: Result<(), Refusal>,
    ) {
        match answer {
            Ok(()) => {
                io.counters.hints_delivered += 1;
                self.deliveries.on_delivered(target, delivered);
            }
            Err(_) => self.on_lost(target, &delivered),
        }
        self.finish(io);
    }

    /// The target will not answer.
    pub fn on_lost(&mut self, target: NodeId, delivered: &Delivered) {
        self.deliveries.on_failed(target, Some(delivered.id));
    }

    /// Forgets delivered hints. The next batch follows when the store has done that.
    fn finish(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        for (begun_ms, delivered) in self.deliveries.take_done(now_ms) {
            let took = Took { begun_ms, now_ms };
            io.budget.on_done(Chore::Hinting, delivered.len(), 0, took);
            self.forget(io, delivered);
        }
    }

    /// Forgets hints. If this node does not own the item by any layout that writes must reach, its
    /// row goes with the last hint.
    fn forget(&mut self, io: &mut Io<'_>, delivered: Vec<Delivered>) {
        let mut by_file = BTreeMap::<u32, Vec<_>>::new();
        for Delivered { id, partition, key, hash } in delivered {
            let cluster = io.cluster;
            // The row stays if its table or the ring is not known.
            let is_stray = !cluster.writing_rings().is_empty()
                && cluster.is_stray(partition, cluster.class_of(key.table()));
            let hint = (id, partition, key, hash.filter(|_| is_stray));
            by_file.entry(id.file).or_default().push(hint);
        }
        for hints in by_file.into_values() {
            self.drops += 1;
            io.store(Job::HintDrop, StoreRequest::DropHints { hints });
        }
    }

    /// The store has forgotten hints. The next batch is loaded only when it has forgotten all, or
    /// it would be the same batch.
    pub fn on_forgotten(&mut self, io: &mut Io<'_>) {
        self.drops -= 1;
        if self.drops == 0 {
            self.deliver(io);
        }
    }
}
