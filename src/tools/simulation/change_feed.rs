//! A simulated change feed consumer that mirrors a table during writes and faults.
//!
//! Invariants:
//! - Once the faults have ended and the consumer has caught up, the mirror equals the table, except
//!   for the documented cases in [`Exemption`].
//! - The cursor stays valid as long as a primary retains the changes after it.
//! - If the node being read crashes, the consumer resumes on another node without replaying old
//!   changes.

use std::collections::BTreeMap;

use kinfold_base::clock::SeededRng;
use kinfold_causality::context::Context;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::changes::{
    ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart,
};
use kinfold_protocol::effect::{Input, RequestId};
use kinfold_protocol::machine::CLOCK_STEP_DELAY_MS;
use kinfold_protocol::message::{Rejection, Response};

use crate::coverage::{Check, Exemption};
use crate::faults::FaultKind;
use crate::history::ItemHistory;
use crate::plan::SimulationPlan;
use crate::random::Choose;
use crate::{NO_REPAIR, Simulation, Violation};

/// Tables with a change feed. The consumer reads one of them.
pub const TABLES: [&str; 2] = ["raw", "cold"];
/// Time after which the consumer retries on another node.
const REQUEST_TIMEOUT_MS: u64 = 12_000;
/// Time allowed in a healthy cluster for getting the first cursor or for catching up.
const CATCH_UP_TIMEOUT_MS: u64 = 120_000;

/// A simulated client that mirrors a table from its change feed.
pub struct FeedConsumer {
    rng: SeededRng,
    table: &'static str,
    pending_request: Option<(RequestId, u64)>,
    cursor: Option<ChangeFeedCursor>,
    /// The latest state hash (`None` if absent) and causal context received for each item.
    mirrored_items: BTreeMap<ItemKey, (Option<StateHash>, Context)>,
    /// Whether a node reported that the changes after the cursor are no longer retained.
    cursor_expired: bool,
}

impl FeedConsumer {
    /// Creates a change feed consumer and runs the simulation until the consumer has received its
    /// first cursor.
    pub fn new(seed: u64, sim: &mut Simulation) -> Result<Self, String> {
        let mut consumer = FeedConsumer {
            rng: SeededRng::from_seed(seed ^ 0x6665_6564_6665_6564),
            table: TABLES[(seed / 2 % 2) as usize],
            pending_request: None,
            cursor: None,
            mirrored_items: BTreeMap::new(),
            cursor_expired: false,
        };
        let deadline_ms = sim.now_ms + CATCH_UP_TIMEOUT_MS;
        while consumer.cursor.is_none() && sim.now_ms < deadline_ms {
            consumer.step(sim);
            sim.run(sim.settings.tick_ms);
        }
        match consumer.cursor {
            Some(_) => Ok(consumer),
            None => Err("no node returned a change feed cursor".to_owned()),
        }
    }

    /// Applies the pending response and polls again. Returns the number of changes received, or
    /// `None` if there was no response or the chosen node is down.
    pub fn step(&mut self, sim: &mut Simulation) -> Option<usize> {
        let mut received_count = None;
        if let Some((id, sent_at_ms)) = self.pending_request.take() {
            match sim.change_feed_responses.remove(&id) {
                // Keep waiting for the change feed response, but only until a timeout, because a
                // crashed node never responds.
                None if sim.now_ms < sent_at_ms + REQUEST_TIMEOUT_MS => {
                    self.pending_request = Some((id, sent_at_ms));
                    return None;
                }
                Some(Ok(changes)) => received_count = Some(self.apply_changes(changes)),
                Some(Err(Rejection::CursorExpired)) => self.cursor_expired = true,
                // Retry on a random node.
                Some(Err(_)) | None => {}
            }
        }
        let node = self.rng.index(sim.len());
        let table = sim.table_id(self.table).filter(|_| sim.is_up(node))?;
        let query = ChangeFeedRequest {
            table,
            start: self.cursor.clone().map_or(ChangeFeedStart::Now, ChangeFeedStart::After),
            limit: 1 + self.rng.below(6) as u32,
            wait_ms: self.rng.below(3) * 100,
            raw: false,
        };
        let id = sim.request_changes(node, query);
        self.pending_request = Some((id, sim.now_ms));
        received_count
    }

    fn apply_changes(&mut self, changes: ChangeFeedPage) -> usize {
        let count = changes.items.len();
        for item in changes.items {
            let (state, context) = match item.response {
                Response::Absent { context } => (None, context.unwrap_or_default()),
                Response::Value(value) => (Some(item.state_hash), value.context),
                Response::Siblings { set, .. } => (Some(item.state_hash), set.context().clone()),
                other => unreachable!("a change feed returned {other:?}"),
            };
            self.mirrored_items.insert(item.key, (state, context));
        }
        self.cursor = Some(changes.cursor);
        count
    }

    /// Polls until two consecutive responses are empty. Returns false on timeout or if the cursor
    /// expires.
    fn catch_up(&mut self, sim: &mut Simulation) -> bool {
        let deadline_ms = sim.now_ms + CATCH_UP_TIMEOUT_MS;
        let mut empty_polls = 0;
        while empty_polls < 2 && sim.now_ms < deadline_ms && !self.cursor_expired {
            empty_polls = match self.step(sim) {
                Some(0) => empty_polls + 1,
                Some(_) => 0,
                None => empty_polls,
            };
            sim.run(sim.settings.tick_ms);
        }
        empty_polls == 2
    }

    /// Checks that the consumer's copy of the table equals the converged table, and that the
    /// consumer can fail over to another node.
    pub fn check_mirror(
        mut self,
        sim: &mut Simulation,
        plan: &SimulationPlan,
        items: &[ItemHistory],
    ) -> Result<(), Violation> {
        let caught_up = self.catch_up(sim);
        if self.cursor_expired {
            let message = "a change feed reader's cursor expired within the retention time";
            return Err(sim.new_violation(1, None, message.to_owned()));
        }
        if !caught_up {
            let message = "a change feed reader did not catch up".to_owned();
            return Err(sim.new_violation(1, None, message));
        }
        sim.coverage.record(Check::ChangeFeed);
        for history in items.iter().filter(|history| history.table.name == self.table) {
            let primary = sim.preference_list(self.table, &history.key)[0];
            let node = (0..sim.len()).find(|node| sim.node_id(*node) == primary);
            let sibling_set = sim.stored_state(node.unwrap_or_default(), self.table, &history.key);
            let exists = !sibling_set.is_absent() && !sibling_set.is_expired(sim.true_time_us());
            let stored_hash = exists.then(|| sibling_set.hash());
            let (mirrored_hash, reader_context) =
                self.mirrored_items.remove(&history.item_key).unwrap_or_default();
            if mirrored_hash == stored_hash {
                continue;
            }
            let exemption = if plan.may_lose_data() && saw_lost_write(&reader_context, &sibling_set)
            {
                Exemption::FeedSawLostWrite
            } else if sim.audit.has_reused_sequence(&history.item_key) {
                Exemption::FeedSequenceReused
            } else {
                let message = format!(
                    "a change feed reader has {mirrored_hash:?} of {} with {reader_context:?}, but {stored_hash:?} is \
                     stored: {sibling_set:?}",
                    history.name()
                );
                return Err(sim.new_violation(1, Some(&history.item_key), message));
            };
            sim.coverage.record_exemption(exemption);
        }
        self.check_failover(sim, plan)
    }

    /// Crashes the node that the consumer reads from and checks that the other nodes replay no
    /// changes.
    fn check_failover(
        &mut self,
        sim: &mut Simulation,
        plan: &SimulationPlan,
    ) -> Result<(), Violation> {
        let repair_settings = sim.settings.repair;
        if plan.settings.repair == NO_REPAIR || sim.members().len() < 3 {
            return Ok(());
        }
        if plan.faults.contains_any(&[FaultKind::ClockStep, FaultKind::ClockDrift]) {
            // A node learns the log positions of idle partitions when it prunes, which a step delays.
            sim.run(CLOCK_STEP_DELAY_MS);
        }
        // Wait for anti-entropy to find the replicas in sync. Only then can a cursor position be
        // translated from one replica's change log to another's.
        sim.run(3 * repair_settings.anti_entropy_interval_ms);
        self.catch_up(sim);
        let source = self.cursor.iter().flat_map(|cursor| &cursor.sources).next();
        let source = source.map(|source| source.node);
        let node = (0..sim.len()).find(|node| Some(sim.node_id(*node)) == source);
        let Some(node) = node.filter(|node| sim.is_up(*node)) else {
            return Ok(());
        };
        sim.coverage.record(Check::ChangeFeedFailover);
        sim.crash(node);
        let deadline_ms = sim.now_ms + CATCH_UP_TIMEOUT_MS;
        let mut received_count = None;
        while received_count.is_none() && sim.now_ms < deadline_ms && !self.cursor_expired {
            received_count = self.step(sim);
            sim.run(sim.settings.tick_ms);
        }
        match received_count {
            Some(0) => Ok(()),
            received_count => Err(Violation {
                invariant: 1,
                item: None,
                at_ms: sim.now_ms,
                message: format!(
                    "expected no changes after a failover, but the reader got {received_count:?}"
                ),
            }),
        }
    }
}

/// Returns true if a change feed reader has seen every stored write of an item, plus at least one
/// write that all replicas have since lost.
fn saw_lost_write(reader_context: &Context, stored_siblings: &SiblingSet) -> bool {
    let covers = |context: &Context, other: &Context| {
        let mut writers = other.iter().filter(|(actor, _)| !actor.is_idempotency_key());
        writers.all(|(actor, counters)| {
            let dots = (1..=counters.max_counter()).map(|counter| Dot { actor, counter });
            dots.filter(|dot| other.covers(*dot)).all(|dot| context.covers(dot))
        })
    };
    covers(reader_context, stored_siblings.context())
        && !covers(stored_siblings.context(), reader_context)
}

impl Simulation {
    /// Sends a change feed request to a node.
    pub(crate) fn request_changes(&mut self, node: usize, query: ChangeFeedRequest) -> RequestId {
        let request = self.next_request_id();
        self.step(node, Input::Changes { request, params: query });
        request
    }
}

#[cfg(test)]
pub(crate) mod tests {
    pub(crate) mod expiry;
    mod failover;
    mod model;
    mod tombstone_holds;

    use kinfold_causality::dot::{Actor, Epoch};
    use kinfold_causality::id::NodeId;
    use kinfold_causality::siblings::Version;

    use super::*;

    /// Returns an item's sibling set after one concurrent write at each of `nodes`.
    fn state_after_writes_at(nodes: &[u64]) -> SiblingSet {
        let mut set = SiblingSet::new();
        for &node in nodes {
            let (node, epoch) = (NodeId(node), Epoch(1));
            let actor = Actor { node, epoch };
            let version = Version::new(Some("value".into()), "text/plain".into(), 1);
            set.put(&Context::new(), Dot { actor, counter: 1 }, version);
        }
        set
    }

    #[test]
    fn lost_write_does_not_excuse_a_missed_one() {
        let is_exempt = |observed_writers: &[u64], stored_writers: &[u64]| {
            saw_lost_write(
                state_after_writes_at(observed_writers).context(),
                &state_after_writes_at(stored_writers),
            )
        };
        assert!(is_exempt(&[1], &[]));
        assert!(is_exempt(&[1, 2], &[1]));
        assert!(!is_exempt(&[1], &[1]));
        assert!(!is_exempt(&[1], &[1, 2]));
        assert!(!is_exempt(&[1, 2], &[1, 3]));
    }
}
