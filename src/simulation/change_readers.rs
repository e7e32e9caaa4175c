//! A simulated change feed consumer that mirrors a table during writes and faults.
//!
//! Invariants:
//! - Once the faults have ended and the consumer has caught up, the mirror equals the table, except
//!   for the documented cases in [`Exemption`].
//! - The cursor stays valid as long as a primary retains the changes after it.
//! - If the node being read crashes, the consumer resumes on another node without replaying old
//!   changes.

#[cfg(test)]
pub(super) mod ends;
#[cfg(test)]
mod hangs;
#[cfg(test)]
mod model;

use std::collections::BTreeMap;

use super::coverage::{Check, Exemption};
use super::history::History;
use super::plan::SimulationPlan;
use super::{NO_UPKEEP, Violation, World};
use crate::clock::Dice;
use crate::protocol::changes::{Begin, Changes, ChangesAsk, Cursor};
use crate::protocol::context::Context;
use crate::protocol::dot::Dot;
use crate::protocol::effect::{Input, RequestId};
use crate::protocol::id::ItemKey;
use crate::protocol::message::{Refusal, Response};
use crate::protocol::once::is_key;
use crate::protocol::siblings::{SiblingSet, StateHash};

/// Tables with a change feed. The consumer reads one of them.
pub const TABLES: [&str; 2] = ["raw", "cold"];
/// Time after which the consumer retries on another node.
const PATIENCE_MS: u64 = 12_000;
/// Time allowed in a healthy cluster for getting the first cursor or for catching up.
const CAUGHT_UP_WITHIN_MS: u64 = 120_000;

/// A simulated client that mirrors a table from its change feed.
pub struct Follower {
    dice: Dice,
    table: &'static str,
    asked: Option<(RequestId, u64)>,
    cursor: Option<Cursor>,
    /// The latest state hash (`None` if absent) and causal context received for each item.
    copy: BTreeMap<ItemKey, (Option<StateHash>, Context)>,
    /// Whether a node reported that the changes after the cursor are no longer retained.
    is_broken: bool,
}

impl Follower {
    /// Creates a consumer and runs the simulation until it has its first cursor.
    pub fn new(seed: u64, world: &mut World) -> Result<Self, String> {
        let mut follower = Follower {
            dice: Dice::from_seed(seed ^ 0x6665_6564_6665_6564),
            table: TABLES[(seed / 2 % 2) as usize],
            asked: None,
            cursor: None,
            copy: BTreeMap::new(),
            is_broken: false,
        };
        let until_ms = world.now_ms + CAUGHT_UP_WITHIN_MS;
        while follower.cursor.is_none() && world.now_ms < until_ms {
            follower.step(world);
            world.run(world.settings.tick_ms);
        }
        match follower.cursor {
            Some(_) => Ok(follower),
            None => Err("nobody tells what changes".to_owned()),
        }
    }

    /// Applies the pending response and polls again. Returns the number of changes received, or
    /// `None` if there was no response or the chosen node is down.
    pub fn step(&mut self, world: &mut World) -> Option<usize> {
        let mut came = None;
        if let Some((id, asked_ms)) = self.asked.take() {
            match world.changes.remove(&id) {
                // Wait only until a timeout, because a crashed node never responds.
                None if world.now_ms < asked_ms + PATIENCE_MS => {
                    self.asked = Some((id, asked_ms));
                    return None;
                }
                Some(Ok(changes)) => came = Some(self.take(changes)),
                Some(Err(Refusal::ChangesGone)) => self.is_broken = true,
                // Retry on a random node.
                Some(Err(_)) | None => {}
            }
        }
        let mut below = |bound: u64| self.dice.next_u64() % bound;
        let node = below(world.len() as u64) as usize;
        let table = world.table_id(self.table).filter(|_| world.is_up(node))?;
        let ask = ChangesAsk {
            table,
            begin: self.cursor.clone().map_or(Begin::Now, Begin::After),
            limit: 1 + below(6) as u32,
            wait_ms: below(3) * 100,
        };
        let id = world.follow(node, ask);
        self.asked = Some((id, world.now_ms));
        came
    }

    fn take(&mut self, changes: Changes) -> usize {
        let count = changes.items.len();
        for item in changes.items {
            let (state, context) = match item.response {
                Response::Absent { context } => (None, context.unwrap_or_default()),
                Response::Value(value) => (Some(item.state), value.context),
                Response::Siblings { set, .. } => (Some(item.state), set.context().clone()),
                other => unreachable!("a change feed returned {other:?}"),
            };
            self.copy.insert(item.key, (state, context));
        }
        self.cursor = Some(changes.cursor);
        count
    }

    /// Polls until two consecutive responses are empty. Returns false on timeout or if the cursor
    /// expires.
    fn catch_up(&mut self, world: &mut World) -> bool {
        let until_ms = world.now_ms + CAUGHT_UP_WITHIN_MS;
        let mut quiet = 0;
        while quiet < 2 && world.now_ms < until_ms && !self.is_broken {
            quiet = match self.step(world) {
                Some(0) => quiet + 1,
                Some(_) => 0,
                None => quiet,
            };
            world.run(world.settings.tick_ms);
        }
        quiet == 2
    }

    /// Checks that the mirror equals the converged table, then checks failover.
    pub fn check(
        mut self,
        world: &mut World,
        plan: &SimulationPlan,
        items: &[History],
    ) -> Result<(), Violation> {
        let violation = |world: &World, item: Option<&ItemKey>, what: String| Violation {
            invariant: 1,
            item: item.cloned(),
            at_ms: world.now_ms,
            what,
        };
        let is_through = self.catch_up(world);
        if self.is_broken {
            let what = "a change feed reader's cursor expired within the retention time";
            return Err(violation(world, None, what.to_owned()));
        }
        if !is_through {
            let what = "a reader of changes does not catch up".to_owned();
            return Err(violation(world, None, what));
        }
        world.coverage.record(Check::ChangeFeed);
        for history in items.iter().filter(|history| history.table.name == self.table) {
            let owner = world.preference(self.table, &history.key)[0];
            let node = (0..world.len()).find(|node| world.node_id(*node) == owner);
            let set = world.stored(node.unwrap_or_default(), self.table, &history.key);
            let is_there = !set.is_absent() && !set.has_ended(world.true_us());
            let stored = is_there.then(|| set.hash());
            let (told, seen) = self.copy.remove(&history.item).unwrap_or_default();
            if told == stored {
                continue;
            }
            let exemption = if plan.destroys() && saw_lost_write(&seen, &set) {
                Exemption::FeedSawLostWrite
            } else if world.audit.has_reused_sequence(&history.item) {
                Exemption::FeedSequenceReused
            } else {
                let what = format!(
                    "a change feed reader has {told:?} of {} with {seen:?}, but {stored:?} is \
                     stored: {set:?}",
                    history.name()
                );
                return Err(violation(world, Some(&history.item), what));
            };
            world.coverage.exempt(exemption);
        }
        self.check_death(world, plan)
    }

    /// Crashes the node that the consumer reads from and checks that the other nodes replay no
    /// changes.
    fn check_death(&mut self, world: &mut World, plan: &SimulationPlan) -> Result<(), Violation> {
        let upkeep = world.settings.upkeep;
        if plan.settings.upkeep == NO_UPKEEP || world.members().len() < 3 {
            return Ok(());
        }
        // Let anti-entropy confirm that the primaries are in sync, which maps positions between
        // their change logs.
        world.run(3 * upkeep.exchange_interval_ms);
        self.catch_up(world);
        let followed = self.cursor.iter().flat_map(|cursor| &cursor.followed).next();
        let followed = followed.map(|followed| followed.node);
        let node = (0..world.len()).find(|node| Some(world.node_id(*node)) == followed);
        let Some(node) = node.filter(|node| world.is_up(*node)) else {
            return Ok(());
        };
        world.coverage.record(Check::ChangeFeedFailover);
        world.crash(node);
        let until_ms = world.now_ms + CAUGHT_UP_WITHIN_MS;
        let mut came = None;
        while came.is_none() && world.now_ms < until_ms && !self.is_broken {
            came = self.step(world);
            world.run(world.settings.tick_ms);
        }
        match came {
            Some(0) => Ok(()),
            came => Err(Violation {
                invariant: 1,
                item: None,
                at_ms: world.now_ms,
                what: format!(
                    "nothing is new, and a reader whose node died is told {came:?} items"
                ),
            }),
        }
    }
}

/// Returns whether a reader is strictly ahead of the table: it saw every stored write, and also one
/// that no replica has any more.
fn saw_lost_write(seen: &Context, stored: &SiblingSet) -> bool {
    let covers = |one: &Context, other: &Context| {
        let mut writers = other.iter().filter(|(actor, _)| !is_key(*actor));
        writers.all(|(actor, theirs)| {
            let dots = (1..=theirs.highest()).map(|counter| Dot { actor, counter });
            dots.filter(|dot| other.covers(*dot)).all(|dot| one.covers(dot))
        })
    };
    covers(seen, stored.context()) && !covers(stored.context(), seen)
}

impl World {
    /// Sends a change feed request to a node.
    fn follow(&mut self, node: usize, ask: ChangesAsk) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        self.step(node, Input::Changes { request, ask });
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::dot::{Actor, Epoch};
    use crate::protocol::id::NodeId;
    use crate::protocol::siblings::Version;

    /// Returns the state after one write at each of these nodes.
    fn written_at(nodes: &[u64]) -> SiblingSet {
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
        let is_exempt = |seen: &[u64], stored: &[u64]| {
            saw_lost_write(written_at(seen).context(), &written_at(stored))
        };
        assert!(is_exempt(&[1], &[]));
        assert!(is_exempt(&[1, 2], &[1]));
        assert!(!is_exempt(&[1], &[1]));
        assert!(!is_exempt(&[1], &[1, 2]));
        assert!(!is_exempt(&[1, 2], &[1, 3]));
    }
}
