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
//! about 40 steps. Larger searches have names ending in `at_length`.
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
//! [`MemoryStore`]: kinfold_store::memory::MemoryStore
//! [`QuorumWrite`]: kinfold_protocol::put::QuorumWrite

mod actions;
mod expiry;
mod ghost;
mod node;
mod state;
mod tests;
mod tombstone_gc;
mod writes;

use kinfold_causality::context::Context;
use kinfold_causality::siblings::SiblingSet;
use stateright::Property;

use self::ghost::WriteMask;
use self::node::{FALLBACK, ModelNode, NODES, PRIMARIES};
use self::state::{ModelAction, ModelState};

/// Returns the model checker's `target_max_depth` that covers all paths of `actions` actions. Adds
/// 2 because the checker counts the initial state as depth 1 and skips states at the target depth.
pub(crate) fn depth_covering(actions: usize) -> usize {
    actions + 2
}

/// Limits on the model checker's state space. All models use n = 3 and w = 2.
#[derive(Clone, Debug)]
pub struct ModelBounds {
    /// Total number of client writes.
    pub writes: u32,
    /// Maximum number of writes being replicated concurrently.
    pub concurrent_puts: usize,
    /// Number of clients that keep a causal context across their writes.
    pub sessions: usize,
    /// Whether session clients also read, from any node at any time.
    pub allows_reads: bool,
    /// Whether an additional client writes without a causal context.
    pub blind_writes: bool,
    /// Nodes that may coordinate writes.
    pub coordinators: &'static [usize],
    /// Sets of peers that a coordinator may consider down.
    pub down_sets: &'static [&'static [usize]],
    /// Maximum number of messages in flight.
    pub max_in_flight_messages: usize,
    /// Maximum number of duplicated messages.
    pub duplicates: u32,
    /// Maximum number of lost messages. Any message may also be delayed indefinitely.
    pub losses: u32,
    /// Whether a replica's acknowledgement may be lost.
    pub lost_acks: bool,
    /// Whether coordinators may time out.
    pub timeouts: bool,
    /// Whether coordinators may send hedged writes.
    pub allows_hedging: bool,
    /// Maximum number of full-state transfers between primaries.
    pub anti_entropy_syncs: u32,
    /// Maximum number of node crashes.
    pub max_crashes: u32,
    /// The kinds of crash to explore.
    pub crash_kinds: &'static [CrashKind],
    /// Maximum number of tombstone GC proposals.
    pub gc_rounds: u32,
    /// Orders in which members vote on tombstone GC. Consecutive votes commute, so a few orders
    /// cover all cases.
    pub gc_vote_orders: &'static [[usize; NODES]],
    /// Maximum number of times that the item expires.
    pub max_expirations: u32,
    /// Whether the coordinator merges siblings before storing a write.
    pub merges_siblings: bool,
}

/// The effect of a crash on a node's store.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum CrashKind {
    /// The node restarts with its store intact.
    Restart,
    /// The node restarts with an empty store.
    Wipe,
    /// The node restarts from an old backup of its store.
    Restore,
}

/// A planted bug that disables one rule of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ModelBug {
    /// The unmodified protocol.
    NoBug,
    /// Planted bug: a node that has no row for an item restarts its write counter without picking a
    /// new epoch, and so can give two writes the same id (dot).
    ReusedEpoch,
    /// Planted bug: a wiped node reuses its old epochs, so new writes get the same ids (dots) as
    /// writes from before the wipe.
    WipedNodeReusesEpoch,
    /// Planted bug: a store restored from a backup keeps its old incarnation id, and so can reuse
    /// write ids.
    RestoreKeepsIncarnation,
    /// Planted bug: a replicated write's causal context covers every counter up to the highest one,
    /// including writes that were never observed.
    ContextCoversGaps,
    /// Planted bug: the causal context returned for a write covers siblings that the client has not
    /// seen.
    TokenCoversUnseen,
    /// Planted bug: a replicated write replaces all siblings on the receiving node, including
    /// concurrent ones.
    SyncDropsUnseen,
    /// Planted bug: a hint is deleted when the handoff is sent instead of when the target
    /// acknowledges the handoff.
    HintDroppedBeforeAck,
    /// Planted bug: a handoff acknowledgement deletes the target's hint even if the item was
    /// written again after the handoff was sent.
    HintDroppedByTarget,
    /// Planted bug: a coordinator stores a hint for a slow replica but not the hinted write. The
    /// hint then has no data if the local row was already handed off and deleted.
    HintWithoutWrite,
    /// Planted bug: a tombstone is garbage-collected without the members' agreement.
    GcWithoutVote,
    /// Planted bug: the tombstone GC vote compares only the primaries' states and ignores pending
    /// hints.
    GcIgnoresHints,
    /// Planted bug: a tombstone is purged after one vote, while the deleted value may be in flight.
    GcInOneRound,
    /// Planted bug: a tombstone is purged after two votes. During the second, a fallback node may
    /// hand the deleted value to a primary that has voted and then lost its disk.
    GcInTwoRounds,
    /// Planted bug: a tombstone GC vote does not wait for requests from before the previous one.
    GcIgnoresLateMessages,
    /// Planted bug: a node purges a tombstone without checking that the row is unchanged since the
    /// GC vote.
    GcWithoutCompare,
    /// Planted bug: a store may be restored from a backup taken before a tombstone GC.
    RestoreFromBeforeGc,
    /// Planted bug: removing an item's expired versions also supersedes writes that the removing
    /// node has not seen.
    RemovalCoversUnseen,
}

/// The replication protocol with search bounds and an optional planted bug.
#[derive(Clone, Debug)]
pub struct ReplicationModel {
    pub bounds: ModelBounds,
    pub bug: ModelBug,
}

impl ReplicationModel {
    fn has_bug(&self, bug: ModelBug) -> bool {
        self.bug == bug
    }
}

impl stateright::Model for ReplicationModel {
    type State = ModelState;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<ModelState> {
        vec![ModelState::new(&self.bounds)]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        self.enabled_actions(state, actions);
    }

    fn next_state(&self, previous_state: &ModelState, action: ModelAction) -> Option<ModelState> {
        self.apply_action(previous_state, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(UNIQUE_DOTS, |_, state: &ModelState| {
                !state.ghost_history.has_duplicate_dot
            }),
            Property::always(NO_LOST_WRITES, |_, state: &ModelState| {
                state.invariants().no_lost_writes
            }),
            Property::always(NO_RESURRECTION, |_, state: &ModelState| {
                state.invariants().no_resurrection
            }),
            Property::always(CONVERGENCE, |_, state: &ModelState| state.invariants().converges),
            Property::always(EXACT_CONTEXTS, |_, state: &ModelState| {
                state.invariants().contexts_are_exact
            }),
            Property::always(HINTS_COVER_PRIMARIES, |_, state: &ModelState| {
                state.has_crashed
                    || (0..state.ghost_history.writes.len())
                        .all(|write| state.will_reach_all_primaries(write))
            }),
        ];
        let has_collected = |_: &ReplicationModel, state: &ModelState| state.purged_rows > 0;
        if self.bounds.gc_rounds > 0 {
            properties.push(Property::sometimes(GC_IS_REACHABLE, has_collected));
        }
        properties
    }
}

pub const UNIQUE_DOTS: &str = "no dot is minted twice";
pub const NO_LOST_WRITES: &str = "acknowledged writes survive or are superseded";
pub const NO_RESURRECTION: &str = "superseded writes do not reappear";
pub const CONVERGENCE: &str = "nodes that received the same writes have equal states";
pub const EXACT_CONTEXTS: &str = "a context covers exactly the observed writes";
pub const HINTS_COVER_PRIMARIES: &str = "each primary has every write or a pending hint for it";
pub const GC_IS_REACHABLE: &str = "some primary purges a tombstone";

/// Results of the invariant checks for one model state. Computed together, so that the replicas'
/// sibling sets are merged only once.
#[derive(Clone, Debug)]
pub struct InvariantResults {
    no_lost_writes: bool,
    no_resurrection: bool,
    converges: bool,
    contexts_are_exact: bool,
}

impl ModelState {
    fn invariants(&self) -> &InvariantResults {
        self.cached_invariants.get_or_init(|| self.evaluate_invariants())
    }

    fn evaluate_invariants(&self) -> InvariantResults {
        let merged_state = self.merged_state(0..NODES);
        let writes = &self.ghost_history.writes;
        let indices = 0..writes.len();
        let is_live: Vec<bool> = writes
            .iter()
            .map(|write| merged_state.siblings().any(|(dot, _)| dot == write.dot))
            .collect();
        let is_lost =
            |index: usize| writes[index].acked && !self.ghost_history.is_preserved(index, &is_live);
        let is_resurrected =
            |index: usize| is_live[index] && self.ghost_history.is_superseded(index);
        let agrees_with_peers = |node: &ModelNode| {
            let mut peers = self.nodes.iter();
            // Skip the comparison once any write has expired: expiry is not tracked as a write, so
            // nodes that received the same writes may then differ.
            let has_expired = writes.iter().any(|write| write.expired);
            has_expired
                || peers.all(|other| {
                    node.observed_writes != other.observed_writes
                        || node.replica_state.hash == other.replica_state.hash
                })
        };
        let is_context_exact = |observed_writes: WriteMask, context: &Context| {
            indices
                .clone()
                .all(|index| observed_writes.contains(index) == context.covers(writes[index].dot))
        };
        InvariantResults {
            no_lost_writes: !indices.clone().any(is_lost),
            no_resurrection: !indices.clone().any(is_resurrected),
            converges: merged_state == self.merged_state((0..NODES).rev())
                && self.nodes.iter().all(agrees_with_peers),
            contexts_are_exact: self
                .nodes
                .iter()
                .map(|node| (node.observed_writes, node.set().context()))
                .chain(
                    self.sessions
                        .iter()
                        .map(|session| (session.observed_writes, &session.causal_context)),
                )
                .all(|(observed_writes, context)| is_context_exact(observed_writes, context)),
        }
    }

    /// Merges the states of the given nodes, in order.
    fn merged_state(&self, nodes: impl Iterator<Item = usize>) -> SiblingSet {
        let mut merged_state = SiblingSet::new();
        let mut previous_hash = None;
        for node in nodes {
            let replica = &self.nodes[node].replica_state;
            // Skip a state that equals the previous one, since merging is idempotent.
            if previous_hash.replace(replica.hash) != Some(replica.hash) {
                merged_state.sync(&replica.set);
            }
        }
        merged_state
    }

    /// Returns true if every primary has the write, or will get it from a hint or from replication
    /// in progress.
    fn will_reach_all_primaries(&self, write: usize) -> bool {
        let gc_happened = self.ghost_history.writes.iter().any(|write| write.garbage_collected);
        let is_replicating = self.pending_puts.iter().any(|put| put.covered_writes.contains(write));
        let has_write_or_hint = |primary: usize| {
            let has_hint = |node: &ModelNode| {
                node.observed_writes.contains(write) && node.hints.contains(&node::id(primary))
            };
            self.nodes[primary].observed_writes.contains(write) || self.nodes.iter().any(has_hint)
        };
        let has_misplaced_row =
            self.nodes[FALLBACK].row.is_some() && self.nodes[FALLBACK].hints.is_empty();
        gc_happened
            || is_replicating
            || (!has_misplaced_row && (0..PRIMARIES).all(has_write_or_hint))
    }
}
