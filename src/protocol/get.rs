//! The state machine of a quorum read (Dynamo, section 4.5; modelled on `riak_kv_get_core`).
//!
//! The coordinator queries the first N reachable nodes of the preference list: one for the full
//! state, and the others for a hash (digest reads). It responds once the joined state includes R
//! replicas. It then waits for the remaining responses, and read-repairs every primary that
//! differs.
//!
//! Guarantees: the result is the join of at least R replicas. A failed read never counts as an
//! absent item, and neither does an empty fallback. Replicas that agree cause no writes.

use super::id::NodeId;
use super::message::ReadAnswer;
use super::sabotage::{Variant, broken};
use super::siblings::{SiblingSet, StateHash};

/// The progress of a quorum read on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Known {
    Nothing,
    /// A request for the hash or the full state is in flight.
    Asked { hash_only: bool },
    /// The replica returned this state hash.
    Hash(StateHash),
    /// The replica returned its full state, which has this hash and has been joined.
    Joined(StateHash),
    /// The replica's hash matched no joined state, so its full state was requested.
    AskedAgain(StateHash),
    /// The node is a fallback that does not have the item.
    Empty,
    /// The node could not be reached, or could not read its store.
    Failed,
}

struct Replica {
    node: NodeId,
    primary: bool,
    /// Whether the failure detector considered the node up when the read started.
    up: bool,
    known: Known,
}

/// An action that the coordinator of a quorum read must perform.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GetAction {
    /// Request a replica's state, or only its hash.
    Ask { node: NodeId, hash_only: bool },
    /// The quorum is met: respond with this state and its hash.
    Answer { set: SiblingSet, hash: StateHash },
    /// Fail the read, because fewer than R replicas responded.
    Unmet { got: u32 },
    /// Read repair: send the joined state to a stale primary.
    Repair { node: NodeId, set: SiblingSet },
}

/// The coordinator's state for one quorum read.
pub struct Get {
    replicas: Vec<Replica>,
    r: usize,
    n: usize,
    joined: SiblingSet,
    /// Cached hash of `joined`, since hashing costs more than joining equal states. Undefined while
    /// `joined` is empty.
    joined_hash: StateHash,
    answered: bool,
    finished: bool,
}

impl Get {
    /// Starts a read. The first `n` nodes of `preference` are the primaries. The full state is read
    /// locally if possible, which saves a transfer. `is_up` queries the failure detector.
    pub fn new(
        preference: &[NodeId],
        n: usize,
        r: usize,
        strict: bool,
        me: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> (Self, Vec<GetAction>) {
        let usable = if strict { n.min(preference.len()) } else { preference.len() };
        let mut replicas: Vec<Replica> = preference[..usable]
            .iter()
            .enumerate()
            .map(|(place, &node)| Replica {
                node,
                primary: place < n,
                up: node == me || is_up(node),
                known: Known::Nothing,
            })
            .collect();
        let live = replicas.iter().filter(|replica| replica.up).count();
        if live < replicas.len() {
            // Try nodes that seem down last, but do try them: the failure detector may be stale.
            replicas.sort_by_key(|replica| !replica.up);
        }
        let mut get = Get {
            replicas,
            r,
            n,
            joined: SiblingSet::new(),
            joined_hash: StateHash([0; 16]),
            answered: false,
            finished: false,
        };
        let ask = get.n.min(live.max(get.r)).min(get.replicas.len());
        let first = get.replicas[..ask].iter().position(|replica| replica.node == me).unwrap_or(0);
        let mut actions = Vec::with_capacity(ask);
        for place in 0..ask {
            get.ask(place, place != first, &mut actions);
        }
        // With fewer than R candidates, the read may already have failed.
        if ask < r {
            get.advance(&mut actions);
        }
        (get, actions)
    }

    fn ask(&mut self, place: usize, hash_only: bool, actions: &mut Vec<GetAction>) {
        let replica = &mut self.replicas[place];
        replica.known = match replica.known {
            Known::Hash(hash) => Known::AskedAgain(hash),
            _ => Known::Asked { hash_only },
        };
        actions.push(GetAction::Ask { node: replica.node, hash_only });
    }

    /// Returns whether the read, including read repair, is finished.
    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Handles a replica's response.
    pub fn on_answer(&mut self, node: NodeId, answer: ReadAnswer) -> Vec<GetAction> {
        let hash = match &answer {
            ReadAnswer::State(set) => set.hash(),
            ReadAnswer::Hash { hash, .. } => *hash,
        };
        self.on_hashed_answer(node, answer, hash)
    }

    /// Handles a response whose state hash is already known, as it is for a row from the local
    /// store.
    pub fn on_hashed_answer(
        &mut self,
        node: NodeId,
        answer: ReadAnswer,
        hash: StateHash,
    ) -> Vec<GetAction> {
        debug_assert!(
            !matches!(&answer, ReadAnswer::State(set) if set.hash() != hash),
            "it is the hash of this very state"
        );
        let mut actions = Vec::new();
        let Some(replica) = self.replicas.iter_mut().find(|replica| replica.node == node) else {
            return actions;
        };
        match (answer, replica.known) {
            // Ignore duplicate and late responses.
            (_, Known::Nothing | Known::Joined(_) | Known::Empty)
            | (ReadAnswer::Hash { .. }, Known::Hash(_) | Known::AskedAgain(_)) => return actions,
            (ReadAnswer::State(set), _)
                if set.is_empty() && !replica.primary && !broken(Variant::EmptyFallbackCounts) =>
            {
                replica.known = Known::Empty;
            }
            (ReadAnswer::Hash { is_empty: true, .. }, _)
                if !replica.primary && !broken(Variant::EmptyFallbackCounts) =>
            {
                replica.known = Known::Empty;
            }
            (ReadAnswer::State(set), _) => {
                replica.known = Known::Joined(hash);
                if self.joined.is_empty() {
                    self.joined = set;
                    self.joined_hash = hash;
                } else if hash != self.joined_hash && self.joined.sync(&set) {
                    self.joined_hash = self.joined.hash();
                }
            }
            (ReadAnswer::Hash { .. }, _) => replica.known = Known::Hash(hash),
        }
        self.advance(&mut actions);
        actions
    }

    /// Handles a replica that is unreachable or failed to read.
    pub fn on_failure(&mut self, node: NodeId) -> Vec<GetAction> {
        let mut actions = Vec::new();
        if let Some(replica) = self.replicas.iter_mut().find(|replica| replica.node == node)
            && matches!(replica.known, Known::Asked { .. } | Known::AskedAgain(_))
        {
            replica.known = Known::Failed;
            self.advance(&mut actions);
        }
        actions
    }

    /// Hedges a slow read: queries one more node and, if no full state has arrived, requests it
    /// from a replica that returned a hash.
    pub fn on_hedge(&mut self) -> Vec<GetAction> {
        let mut actions = Vec::new();
        if self.answered || self.finished {
            return actions;
        }
        if !self.replicas.iter().any(|replica| matches!(replica.known, Known::Joined(_)))
            && let Some(place) =
                self.replicas.iter().position(|replica| matches!(replica.known, Known::Hash(_)))
        {
            self.ask(place, false, &mut actions);
        }
        if let Some(place) = self.idle() {
            self.ask(place, false, &mut actions);
        }
        actions
    }

    /// Fails all outstanding replica reads at the deadline, and repairs the replicas known to be
    /// stale.
    pub fn on_timeout(&mut self) -> Vec<GetAction> {
        let mut actions = Vec::new();
        for replica in &mut self.replicas {
            if matches!(replica.known, Known::Asked { .. } | Known::AskedAgain(_)) {
                replica.known = Known::Failed;
            }
        }
        if !self.answered && !self.finished {
            self.answered = true;
            actions.push(GetAction::Unmet { got: self.counted() as u32 });
        }
        self.finish(&mut actions);
        actions
    }

    fn idle(&self) -> Option<usize> {
        self.replicas.iter().position(|replica| replica.known == Known::Nothing)
    }

    /// Returns whether a state with this hash has been joined.
    fn has_joined(&self, hash: StateHash) -> bool {
        self.replicas.iter().any(|replica| replica.known == Known::Joined(hash))
    }

    /// Returns the number of replicas whose state is included in the join.
    fn counted(&self) -> usize {
        let counts = |replica: &&Replica| match replica.known {
            Known::Joined(_) => true,
            Known::Hash(hash) => self.has_joined(hash) || broken(Variant::StrangeHashCounts),
            _ => false,
        };
        self.replicas.iter().filter(counts).count()
    }

    fn outstanding(&self) -> usize {
        let open = |replica: &&Replica| {
            matches!(replica.known, Known::Asked { .. } | Known::AskedAgain(_))
        };
        self.replicas.iter().filter(open).count()
    }

    /// Returns the number of replicas whose hash matches no joined state yet. Hashes often arrive
    /// before the full state; once it arrives, each of these replicas either counts or is read in
    /// full.
    fn waiting(&self) -> usize {
        let waits = |replica: &&Replica| match replica.known {
            Known::Hash(hash) => !self.has_joined(hash) && !broken(Variant::StrangeHashCounts),
            _ => false,
        };
        self.replicas.iter().filter(waits).count()
    }

    fn advance(&mut self, actions: &mut Vec<GetAction>) {
        if self.finished {
            return;
        }
        let joined_any =
            self.replicas.iter().any(|replica| matches!(replica.known, Known::Joined(_)));
        let state_coming = self.replicas.iter().any(|replica| {
            matches!(replica.known, Known::Asked { hash_only: false } | Known::AskedAgain(_))
        });
        // On a digest mismatch, fetch that replica's full state. If there is no full state yet,
        // fetch just one.
        if joined_any || !state_coming {
            for place in 0..self.replicas.len() {
                if let Known::Hash(hash) = self.replicas[place].known
                    && !self.has_joined(hash)
                {
                    self.ask(place, false, actions);
                    if !joined_any {
                        break;
                    }
                }
            }
        }
        if !self.answered {
            if self.counted() >= self.r {
                self.answered = true;
                let hash =
                    if self.joined.is_empty() { StateHash::OF_NOTHING } else { self.joined_hash };
                let set = self.joined.clone();
                actions.push(GetAction::Answer { set, hash });
            } else {
                self.widen(actions);
            }
        }
        if self.outstanding() == 0 {
            self.finish(actions);
        }
    }

    /// Queries more nodes until R is attainable. Fails the read if none are left or in flight.
    fn widen(&mut self, actions: &mut Vec<GetAction>) {
        loop {
            if self.counted() + self.outstanding() + self.waiting() >= self.r {
                return;
            }
            let Some(place) = self.idle() else { break };
            self.ask(place, false, actions);
        }
        if self.outstanding() == 0 {
            self.answered = true;
            actions.push(GetAction::Unmet { got: self.counted() as u32 });
        }
    }

    fn finish(&mut self, actions: &mut Vec<GetAction>) {
        if self.finished {
            return;
        }
        self.finished = true;
        if self.joined.is_empty() {
            return;
        }
        let joined = self.joined_hash;
        for replica in self.replicas.iter().filter(|replica| replica.primary) {
            let differs = match replica.known {
                Known::Joined(hash) | Known::Hash(hash) => hash != joined,
                _ => false,
            };
            if differs {
                actions.push(GetAction::Repair { node: replica.node, set: self.joined.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::Context;
    use crate::dot::{Actor, Dot, Epoch};
    use crate::siblings::Version;

    fn state(counters: &[u64]) -> SiblingSet {
        let mut set = SiblingSet::new();
        for &counter in counters {
            let actor = Actor { node: NodeId(9), epoch: Epoch(1) };
            let version = Version {
                value: Some(bytes::Bytes::from_static(b"v")),
                content_type: "text/plain".into(),
                written_at_us: counter,
                stands_for: None,
                expires: None,
            };
            set.put(&Context::new(), Dot { actor, counter }, version);
        }
        set
    }

    fn hash(set: &SiblingSet) -> ReadAnswer {
        ReadAnswer::Hash { hash: set.hash(), is_empty: set.is_empty() }
    }

    fn answer(set: &SiblingSet) -> GetAction {
        GetAction::Answer { set: set.clone(), hash: set.hash() }
    }

    fn ask(node: u64, hash_only: bool) -> GetAction {
        GetAction::Ask { node: NodeId(node), hash_only }
    }

    /// Starts a read coordinated by node 1, the first of three primaries.
    fn get(nodes: u64, r: usize, strict: bool, down: &[u64]) -> (Get, Vec<GetAction>) {
        let preference: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        Get::new(&preference, 3, r, strict, NodeId(1), |node| !down.contains(&node.0))
    }

    #[test]
    fn one_state_and_equal_hashes_are_enough_and_repair_nothing() {
        let set = state(&[1]);
        let (mut get, actions) = get(3, 2, false, &[]);
        assert_eq!(actions, [ask(1, false), ask(2, true), ask(3, true)]);
        assert_eq!(get.on_answer(NodeId(2), hash(&set)), []);
        assert_eq!(get.on_answer(NodeId(1), ReadAnswer::State(set.clone())), [answer(&set)]);
        assert_eq!(get.on_answer(NodeId(3), hash(&set)), []);
        assert!(get.is_finished());
    }

    #[test]
    fn a_differing_hash_is_not_counted_before_its_state_is_joined() {
        let (old, new) = (state(&[1]), state(&[1, 2]));
        let (mut get, _) = get(3, 2, false, &[]);
        assert_eq!(get.on_answer(NodeId(1), ReadAnswer::State(old.clone())), []);
        assert_eq!(get.on_answer(NodeId(2), hash(&new)), [ask(2, false)]);
        assert_eq!(get.on_answer(NodeId(2), ReadAnswer::State(new.clone())), [answer(&new)]);
        // The last response triggers read repair of both stale replicas.
        let repair = |node| GetAction::Repair { node: NodeId(node), set: new.clone() };
        assert_eq!(get.on_answer(NodeId(3), hash(&old)), [repair(1), repair(3)]);
    }

    #[test]
    fn hashes_alone_are_no_answer() {
        let set = state(&[1]);
        let (mut get, _) = get(3, 2, false, &[]);
        assert_eq!(get.on_answer(NodeId(2), hash(&set)), []);
        assert_eq!(get.on_answer(NodeId(3), hash(&set)), []);
        // The full read fails, so the state is requested from another replica.
        assert_eq!(get.on_failure(NodeId(1)), [ask(2, false)]);
        assert_eq!(get.on_answer(NodeId(2), ReadAnswer::State(set.clone())), [answer(&set)]);
    }

    #[test]
    fn a_fallback_that_holds_nothing_does_not_count() {
        let (mut get, actions) = get(5, 2, false, &[2, 3]);
        assert_eq!(actions, [ask(1, false), ask(4, true), ask(5, true)]);
        let nothing = SiblingSet::new();
        assert_eq!(get.on_answer(NodeId(1), ReadAnswer::State(nothing.clone())), []);
        assert_eq!(get.on_answer(NodeId(4), hash(&nothing)), []);
        // An empty full state does not count either, so the primaries that seem down are tried.
        let actions = get.on_answer(NodeId(5), ReadAnswer::State(nothing));
        assert_eq!(actions, [ask(2, false)]);
        assert_eq!(get.on_failure(NodeId(2)), [ask(3, false)]);
        assert_eq!(get.on_failure(NodeId(3)), [GetAction::Unmet { got: 1 }]);
    }

    #[test]
    fn a_fallback_that_holds_something_counts() {
        let set = state(&[1]);
        let (mut get, _) = get(4, 2, false, &[2]);
        get.on_answer(NodeId(1), ReadAnswer::State(set.clone()));
        assert_eq!(get.on_answer(NodeId(4), hash(&set)), [answer(&set)]);
    }

    #[test]
    fn a_failed_read_is_never_absent() {
        let (mut get, _) = get(3, 3, false, &[]);
        let nothing = SiblingSet::new();
        get.on_answer(NodeId(1), ReadAnswer::State(nothing.clone()));
        get.on_answer(NodeId(2), hash(&nothing));
        assert_eq!(get.on_failure(NodeId(3)), [GetAction::Unmet { got: 2 }]);
    }

    #[test]
    fn strict_asks_primaries_only() {
        let (mut get, actions) = get(5, 2, true, &[2]);
        assert_eq!(actions, [ask(1, false), ask(3, true)]);
        assert_eq!(get.on_failure(NodeId(3)), [ask(2, false)]);
        assert_eq!(get.on_failure(NodeId(2)), []);
    }

    #[test]
    fn hashes_that_come_before_the_state_make_nobody_else_be_asked() {
        let set = state(&[1]);
        let (mut get, actions) = get(5, 2, false, &[]);
        assert_eq!(actions, [ask(1, false), ask(2, true), ask(3, true)]);
        assert_eq!(get.on_answer(NodeId(2), hash(&set)), []);
        assert_eq!(get.on_answer(NodeId(3), hash(&set)), []);
        // When the full read fails, it is retried on a replica that sent a hash, not on a new node.
        assert_eq!(get.on_failure(NodeId(1)), [ask(2, false)]);
        assert_eq!(get.on_answer(NodeId(2), ReadAnswer::State(set.clone())), [answer(&set)]);
    }

    #[test]
    fn a_hedge_asks_for_a_state_where_none_came() {
        let set = state(&[1]);
        let (mut get, _) = get(4, 2, false, &[]);
        assert_eq!(get.on_answer(NodeId(2), hash(&set)), []);
        assert_eq!(get.on_hedge(), [ask(2, false), ask(4, false)]);
        assert_eq!(get.on_answer(NodeId(2), ReadAnswer::State(set.clone())), []);
        assert_eq!(get.on_answer(NodeId(3), hash(&set)), [answer(&set)]);
    }

    #[test]
    fn time_ends_it_with_what_is_known() {
        let (mut get, _) = get(3, 3, false, &[]);
        get.on_answer(NodeId(1), ReadAnswer::State(state(&[1])));
        assert_eq!(get.on_timeout(), [GetAction::Unmet { got: 1 }]);
        assert!(get.is_finished());
        assert_eq!(get.on_answer(NodeId(2), hash(&state(&[1]))), []);
    }
}
