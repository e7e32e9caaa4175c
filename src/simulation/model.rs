//! An exhaustive model checker for the eventual consistency protocol. It drives the same code as
//! the server and the simulator.
//!
//! The model has one item, three primaries and one fallback node. A state consists of four real
//! stores ([`MemoryStore`]), the real write state machines in progress ([`QuorumWrite`]), the
//! messages in flight, the clients' causal contexts and at most one tombstone GC vote. `stateright`
//! explores every state reachable within the [`ModelBounds`], checks the invariants in each, and
//! reports the shortest path to any violation.
//!
//! # Actions
//!
//! - A client reads from any node, or writes or deletes with or without its causal context, while
//!   the coordinator considers any set of peers down.
//! - A message is delivered in any order, delivered with its acknowledgement lost, duplicated, lost
//!   with an error to the sender, or delayed until the sender times out or hedges.
//! - A hint is delivered, and acknowledged at any later time.
//! - A primary sends its full state to another (anti-entropy or read repair).
//! - A node restarts and loses its writes in progress, is wiped, or is rolled back to any earlier
//!   backup.
//! - Siblings are merged in two steps, which interleave with other actions.
//! - A tombstone is collected, step by step (see `tombstone_gc`).
//! - A state held by a majority expires and is removed (see `expiry`).
//!
//! # Invariants
//!
//! - Unique dots (5): no dot is assigned twice.
//! - Durability (1): an acknowledged write is stored on some node, has expired, or is superseded by
//!   a surviving write. This assumes w = 2 and at most one lost disk.
//! - No resurrection (3): the merge of all nodes' states has no write that an acknowledged or
//!   garbage-collected write superseded.
//! - Convergence (2): nodes that received the same writes have equal states, and merging is
//!   order-independent. If a primary missed a completed write, a node with that write has a hint
//!   for it. After a crash, this is left to anti-entropy.
//! - Exact contexts: the causal context of a node or client covers exactly the writes that it has
//!   observed.
//!
//! # Search depth
//!
//! The tests set the bounds: one to three writes, at most four messages in flight, one crash and
//! one tombstone GC. Within them the search is complete, with no depth limit. It reaches a depth of
//! 37 steps and about 100,000 states in total. Larger searches have names ending in `at_length`.
//! With the same bounds, the search must detect every planted [`ModelBug`].
//!
//! # Not covered
//!
//! The model omits multiple items, more nodes, context truncation (`max_actors`), data type
//! operations, quorum reads (clients read one replica and so see staler states), gossip, layouts,
//! membership, Merkle trees and time. Two assumptions replace time: no message outlives the
//! tombstone grace period, and no backup from before a tombstone GC is restored. The tests show
//! that tombstone GC is unsafe without either.
//!
//! [`MemoryStore`]: crate::store::memory::MemoryStore
//! [`QuorumWrite`]: crate::protocol::put::QuorumWrite

mod actions;
mod expiring;
mod ghost;
mod node;
mod reaping;
mod state;
mod tests;
mod writes;

use stateright::Property;

use self::ghost::Known;
use self::node::{FALLBACK, NODES, Node, PRIMARIES};
use self::state::{Action, State};
use crate::protocol::context::Context;
use crate::protocol::siblings::SiblingSet;

/// Returns the `target_max_depth` that covers all paths of this many actions. The checker counts the
/// initial state as depth 1, and skips the states at the target depth.
pub(super) fn depth_covering(actions: usize) -> usize {
    actions + 2
}

/// Limits on the model checker's state space. All models use n = 3 and w = 2.
#[derive(Clone, Debug)]
pub struct Bounds {
    /// Total number of client writes.
    pub writes: u32,
    /// Maximum number of writes being replicated concurrently.
    pub puts: usize,
    /// Number of clients that keep a causal context across their writes.
    pub sessions: usize,
    /// Whether session clients also read, from any node at any time.
    pub reads: bool,
    /// Whether an additional client writes without a causal context.
    pub blind: bool,
    /// Nodes that may coordinate writes.
    pub coordinators: &'static [usize],
    /// Sets of peers that a coordinator may consider down.
    pub down: &'static [&'static [usize]],
    /// Maximum number of messages in flight.
    pub in_flight: usize,
    /// Maximum number of duplicated messages.
    pub repeats: u32,
    /// Maximum number of lost messages. Any message may also be delayed indefinitely.
    pub losses: u32,
    /// Whether a replica's acknowledgement may be lost.
    pub lost_acks: bool,
    /// Whether coordinators may time out.
    pub give_ups: bool,
    /// Whether coordinators may send hedged writes.
    pub hedges: bool,
    /// Maximum number of full-state transfers between primaries.
    pub exchanges: u32,
    /// Maximum number of node crashes.
    pub crashes: u32,
    /// The kinds of crash to explore.
    pub crash_kinds: &'static [Crash],
    /// Maximum number of tombstone GC proposals.
    pub reaps: u32,
    /// Orders in which members vote on tombstone GC. Consecutive votes commute, so a few orders
    /// cover all cases.
    pub reap_orders: &'static [[usize; NODES]],
    /// Maximum number of times that the item expires.
    pub ends: u32,
    /// Whether the coordinator merges siblings before storing a write.
    pub folds: bool,
}

/// The effect of a crash on a node's store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Crash {
    /// The node restarts with its store intact.
    Restart,
    /// The node restarts with an empty store.
    Wipe,
    /// The node restarts from an old backup of its store.
    Restore,
}

/// A planted bug that disables one rule of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Broken {
    /// The unmodified protocol.
    Nothing,
    /// A node that has no row for an item always creates dots in the same epoch.
    ReusedEpoch,
    /// A wiped node reuses the dot epochs that it used before the wipe.
    WipedNodeGoesOn,
    /// A store restored from a backup keeps its old incarnation.
    RestoredNodeGoesOn,
    /// A delta's causal context covers all counters up to its highest, including gaps.
    VectorCoversCloud,
    /// The context returned for a write covers siblings that the client has not seen.
    TokenCoversUnseen,
    /// A delta supersedes all versions on the receiver, including concurrent ones.
    SyncDropsUnseen,
    /// A hint is deleted when it is sent instead of when it is acknowledged.
    HintDroppedBeforeAck,
    /// An acknowledgement deletes the target's hint even if newer writes have renewed it.
    HintDroppedByTarget,
    /// A coordinator adds a late hint without storing the write again, although it may have handed
    /// off and deleted the row.
    HintWithoutWrite,
    /// A tombstone is collected without a vote.
    ReapByTimeAlone,
    /// The tombstone GC vote compares only the primaries' states and ignores hints.
    ReapIgnoresHints,
    /// The tombstone GC vote does not check hints again after in-flight writes have finished.
    ReapInOneRound,
    /// Tombstone GC does not wait for messages sent before the vote.
    ReapAmongLateMessages,
    /// A node executes a tombstone GC command without checking that its row is unchanged.
    ReapUncompared,
    /// A store may be restored from a backup taken before a tombstone GC.
    RestorePastReap,
    /// Removing expired versions also supersedes writes that the removing node has not seen.
    RemovalCoversUnseen,
}

/// The replication protocol with search bounds and an optional planted bug.
#[derive(Clone, Debug)]
pub struct Model {
    pub bounds: Bounds,
    pub broken: Broken,
}

impl Model {
    fn is(&self, broken: Broken) -> bool {
        self.broken == broken
    }
}

impl stateright::Model for Model {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(&self.bounds)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.possible(state, actions);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        self.take(last, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(MINTED_ONCE, |_, state: &State| !state.ghost.minted_twice),
            Property::always(NOTHING_LOST, |_, state: &State| state.verdict().nothing_lost),
            Property::always(NOTHING_BACK, |_, state: &State| state.verdict().nothing_back),
            Property::always(SAME_HEARD_SAME_HELD, |_, state: &State| state.verdict().same_held),
            Property::always(COVERS_WHAT_WAS_SEEN, |_, state: &State| {
                state.verdict().covers_what_was_seen
            }),
            Property::always(NOBODY_FORGOTTEN, |_, state: &State| {
                state.crashed || (0..state.ghost.writes.len()).all(|write| state.is_spread(write))
            }),
        ];
        let reaped = |_: &Model, state: &State| state.reaped_rows > 0;
        if self.bounds.reaps > 0 {
            properties.push(Property::sometimes(A_REAP, reaped));
        }
        properties
    }
}

pub const MINTED_ONCE: &str = "no dot is minted twice";
pub const NOTHING_LOST: &str = "what was acknowledged lives or was superseded";
pub const NOTHING_BACK: &str = "nothing superseded comes back";
pub const SAME_HEARD_SAME_HELD: &str = "who heard the same holds the same";
pub const COVERS_WHAT_WAS_SEEN: &str = "a context covers what was heard of and no more";
pub const NOBODY_FORGOTTEN: &str = "each primary has a write or is named by a hint beside it";
pub const A_REAP: &str = "some primary forgets a tombstone";

/// Results of the invariant checks for one state, computed together because they share the merged
/// state.
#[derive(Clone, Debug)]
pub struct Verdict {
    nothing_lost: bool,
    nothing_back: bool,
    same_held: bool,
    covers_what_was_seen: bool,
}

impl State {
    fn verdict(&self) -> &Verdict {
        self.verdict.get_or_init(|| self.judge())
    }

    fn judge(&self) -> Verdict {
        let joined = self.joined(0..NODES);
        let writes = &self.ghost.writes;
        let places = 0..writes.len();
        let lives: Vec<bool> =
            writes.iter().map(|write| joined.siblings().any(|(dot, _)| dot == write.dot)).collect();
        let lost = |place: usize| writes[place].acked && !self.ghost.is_safe(place, &lives);
        let came_back = |place: usize| lives[place] && self.ghost.is_over(place);
        let same = |one: &Node| {
            let mut others = self.nodes.iter();
            // Expiry is not tracked as a write, so nodes with the same writes can differ after one.
            let has_ended = writes.iter().any(|write| write.ended);
            has_ended
                || others.all(|other| one.known != other.known || one.held.hash == other.held.hash)
        };
        let exact = |known: Known, context: &Context| {
            places.clone().all(|place| known.has(place) == context.covers(writes[place].dot))
        };
        Verdict {
            nothing_lost: !places.clone().any(lost),
            nothing_back: !places.clone().any(came_back),
            same_held: joined == self.joined((0..NODES).rev()) && self.nodes.iter().all(same),
            covers_what_was_seen: self
                .nodes
                .iter()
                .map(|node| (node.known, node.set().context()))
                .chain(self.sessions.iter().map(|held| (held.known, &held.token)))
                .all(|(known, context)| exact(known, context)),
        }
    }

    /// Merges the states of the given nodes, in order.
    fn joined(&self, nodes: impl Iterator<Item = usize>) -> SiblingSet {
        let mut joined = SiblingSet::new();
        let mut last = None;
        for node in nodes {
            let held = &self.nodes[node].held;
            // Skip a state that equals the previous one, since merging is idempotent.
            if last.replace(held.hash) != Some(held.hash) {
                joined.sync(&held.set);
            }
        }
        joined
    }

    /// Returns true if every primary has the write, or will get it from a hint or from replication
    /// in progress.
    fn is_spread(&self, write: usize) -> bool {
        let reaping = self.ghost.writes.iter().any(|write| write.reaped);
        let under_way = self.puts.iter().any(|put| put.carries.has(write));
        let cared_for = |primary: usize| {
            let beside =
                |node: &Node| node.known.has(write) && node.hints.contains(&node::id(primary));
            self.nodes[primary].known.has(write) || self.nodes.iter().any(beside)
        };
        let stray = self.nodes[FALLBACK].row.is_some() && self.nodes[FALLBACK].hints.is_empty();
        reaping || under_way || (!stray && (0..PRIMARIES).all(cared_for))
    }
}
