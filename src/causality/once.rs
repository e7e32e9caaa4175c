//! Deduplication of retried writes, even when the attempts reach different nodes.
//!
//! A client retries with the same `Idempotency-Key`, from which every node derives the same
//! synthetic [`Dot`]. That dot is added to the item's [`Context`] and stored in the version, which
//! also has a regular dot that contexts cover permanently. When replicas merge two versions of the
//! same write, the one with the lower dot survives, and a context that covers either covers both.
//!
//! Guarantees: an item retains its latest [`MAX_IDEMPOTENCY_KEYS`] keys regardless of other writes,
//! and for a day after its deletion. Stores retain [evicted keys](super::evicted_keys) for a
//! limited time. Reusing a key for a different request is detected.
//!
//! # Operations
//!
//! A CRDT operation updates the state in place and records its key in the context. All attempts go
//! to the item's first live primary, which detects the retry. If that primary stored the operation
//! but crashed before replicating it, the next primary applies it again. A replica that merges both
//! results drops the older one, provided that it has seen everything else in it. The newer one is
//! always kept, because the module may have discarded the contribution that its node made to the
//! older one.
//!
//! A module that deduplicates by operation id merges both states itself and may depend on either,
//! so neither is dropped. A tombstone, however, has no state in which to record the id. Such a
//! version therefore carries the key's [marker dot](IdempotencyRecord::marker_dot), and is dropped
//! on merging with a tombstone that has seen another attempt and everything else in the version.
//!
//! # Limits
//!
//! An operation can be applied twice if its key was purged, if the recovering primary has other
//! unreplicated writes, or if its clock was ahead by more than the client's retry delay. Keys are
//! ignored while the cluster includes a node of release 0.1.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::context::Context;
use super::dot::{Actor, Dot, Epoch};
use super::id::{ItemKey, NodeId};
use super::sabotage::{Variant, broken};

/// Maximum number of idempotency keys in an item's context. Each adds about 40 bytes to every row,
/// message and token. Clients usually retry only their last write, so this covers as many
/// concurrent clients, and lookups of evicted keys are rare.
pub const MAX_KEYS: usize = 16;

/// Minimum time that a deleted item retains its idempotency keys, in microseconds: one day, as in
/// other services.
pub const KEPT_US: u64 = 24 * 3600 * 1_000_000;

/// Lower bound for a request hash. The hash serves as a dot counter, and must not be taken for the
/// start of a contiguous range.
const LOWEST: u64 = 2;

/// The reserved counter of marker dots. No context ever covers it.
const MARK: u64 = LOWEST - 1;

/// 64-bit hashes of a write's idempotency key and of its request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Once {
    key: u64,
    request: u64,
}

/// The result of looking up an idempotency key in an item's context.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recall {
    New,
    /// The same request has already been applied.
    Done,
    /// The key was already used for a different request.
    Reused,
}

fn short(parts: &[&[u8]]) -> u64 {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    let mut first = [0; 8];
    first.copy_from_slice(&hash.finalize()[..8]);
    u64::from_be_bytes(first)
}

impl Once {
    /// Hashes an idempotency key, scoped to `item`. `request` holds all fields that must be
    /// identical in a retry.
    pub fn new(item: &ItemKey, key: &[u8], request: &[&[u8]]) -> Self {
        Once { key: short(&[item.as_bytes(), key]), request: short(request).max(LOWEST) }
    }

    /// Rebuilds a record from its stored hashes.
    pub fn of_numbers(key: u64, request: u64) -> Self {
        Once { key, request }
    }

    /// Returns the hash of the item key and the idempotency key.
    pub fn key(self) -> u64 {
        self.key
    }

    /// Returns the hash of the request.
    pub fn request(self) -> u64 {
        self.request
    }

    fn actor(self) -> Actor {
        Actor { node: NodeId::NOBODY, epoch: Epoch(self.key) }
    }

    /// Returns the synthetic dot that records this key and request in a causal context.
    pub fn dot(self) -> Dot {
        Dot { actor: self.actor(), counter: self.request }
    }

    /// Returns the dot that tags a version as the result of an operation that the module itself
    /// deduplicates.
    pub fn mark(self) -> Dot {
        Dot { actor: self.actor(), counter: MARK }
    }

    /// Returns whether `context` has this idempotency key, for any request.
    pub fn is_known(self, seen: &Context) -> bool {
        seen.highest(self.actor()) > 0
    }

    /// Returns the id that modules use to deduplicate the operation. It depends on both key and
    /// request.
    pub fn name(self) -> u64 {
        self.key ^ self.request.rotate_left(32)
    }

    /// Looks up the idempotency key in `context` to classify the request as new, a retry or a
    /// conflicting reuse.
    pub fn recall(self, seen: &Context) -> Recall {
        if broken(Variant::KeysForgotten) || !self.is_known(seen) {
            Recall::New
        } else if seen.covers(self.dot()) {
            Recall::Done
        } else {
            Recall::Reused
        }
    }
}

/// Returns whether the actor represents an idempotency key instead of a node.
pub fn is_key(actor: Actor) -> bool {
    actor.node == NodeId::NOBODY
}

/// Returns whether `dot` is the [marker dot](IdempotencyRecord::marker_dot) of an idempotency key.
pub fn is_mark(dot: Dot) -> bool {
    is_key(dot.actor) && dot.counter == MARK
}

#[cfg(test)]
mod deletions;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::id::TableId;
    use crate::replica::{
        Draft, Minting, Mutation, Outcome, Row, SiblingLimits, Written, apply, plan_event,
        plan_operation,
    };
    use crate::siblings::SiblingSet;

    fn item() -> ItemKey {
        ItemKey::new(TableId(1), b"cart", None)
    }

    fn once(key: &str, request: &str) -> Option<Once> {
        Some(Once::new(&item(), key.as_bytes(), &[request.as_bytes()]))
    }

    fn write(row: &Row, node: &str, client: &Context, value: &str, once: Option<Once>) -> Mutation {
        Mutation::Write {
            draft: Draft {
                client: client.clone(),
                value: Some(Bytes::from(value.to_owned())),
                content_type: "text/plain".into(),
                once,
                ends_us: None,
                now_us: 0,
                #[cfg(feature = "next-release")]
                next_release: None,
            },
            minting: Minting {
                node: NodeId::of(node),
                incarnation: 1,
                now_us: row.set.newest_us() + 1,
                fresh_epoch: Epoch(5),
            },
            limits: SiblingLimits { fold_above: None, max_siblings: 100, max_actors: 4 },
        }
    }

    fn put(
        row: &mut Row,
        node: &str,
        client: &Context,
        value: &str,
        once: Option<Once>,
    ) -> Written {
        let (after, outcome) = apply(Some(row.clone()), write(row, node, client, value, once));
        if let Some(after) = after {
            *row = after;
        }
        match outcome {
            Outcome::Written(written) => written,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn two_nodes_that_take_one_write_store_one_version() {
        let (mut a, mut b) = (Row::default(), Row::default());
        put(&mut b, "b", &Context::new(), "earlier", None);
        let nothing = Context::new();
        let first = put(&mut a, "a", &nothing, "milk", once("k", "milk"));
        let again = put(&mut b, "b", &nothing, "milk", once("k", "milk"));
        assert_ne!(first.dot, again.dot);
        a.set.sync(&b.set);
        b.set.sync(&a.set);
        assert_eq!(a.set, b.set);
        assert_eq!(a.set.len(), 2);
        // The token of either attempt covers the version.
        for seen in [first.delta.context(), again.delta.context()] {
            let mut after = a.clone();
            let next = put(&mut after, "a", seen, "bread", None);
            assert_eq!(after.set.len(), 2, "milk is gone, the earlier one is not");
            // A replica that receives only the delta reaches the same state.
            let mut elsewhere = b.clone();
            elsewhere.set.sync(&next.delta);
            assert_eq!(elsewhere.set, after.set);
        }
    }

    #[test]
    fn a_write_that_was_replaced_does_not_come_back() {
        let mut row = Row::default();
        let first = put(&mut row, "a", &Context::new(), "milk", once("k", "milk"));
        put(&mut row, "a", first.delta.context(), "bread", None);
        let before = row.clone();
        let again = put(&mut row, "a", &Context::new(), "milk", once("k", "milk"));
        assert_eq!(row, before);
        assert_eq!(again.delta, before.set, "the replicas get what is here");
    }

    #[test]
    fn a_key_with_another_request_is_told() {
        let mut row = Row::default();
        put(&mut row, "a", &Context::new(), "milk", once("k", "milk"));
        let other = write(&row, "a", &Context::new(), "bread", once("k", "bread"));
        assert_eq!(apply(Some(row.clone()), other), (None, Outcome::KeyReused));
    }

    #[test]
    fn the_newest_keys_are_remembered_beside_all_actors() {
        let mut row = Row::default();
        let mut seen = Context::new();
        for number in 0..3 * MAX_KEYS {
            let key = number.to_string();
            seen.join(put(&mut row, "a", &seen, &key, once(&key, &key)).delta.context());
            let node = format!("n{}", number % 4);
            seen.join(put(&mut row, &node, &seen, &key, None).delta.context());
        }
        let remembered = |number: usize| {
            let key = number.to_string();
            once(&key, &key).expect("a key").recall(row.set.context()) == Recall::Done
        };
        assert!((2 * MAX_KEYS..3 * MAX_KEYS).all(remembered));
        assert!(!remembered(0));
        assert_eq!(row.set.context().len(), MAX_KEYS + 4);
    }

    /// Applies an operation to a node's row. As in `pn-counter`, the state has one entry per actor:
    /// its latest counter and all operations that it has applied.
    fn operate(row: &mut Row, node: &str, now_us: u64, number: u8, once: Option<Once>) {
        if once.is_some_and(|once| once.recall(row.set.context()) == Recall::Done) {
            return;
        }
        let minting =
            Minting { node: NodeId::of(node), incarnation: 1, now_us, fresh_epoch: Epoch(5) };
        let mut counted = counted(&row.set);
        let (planned, dot, at_us) = plan_event(row.clone(), &minting);
        let (counter, numbers) = counted.entry(dot.actor).or_default();
        *counter = dot.counter;
        numbers.push(number);
        let state = Bytes::from(postcard::to_stdvec(&counted).expect("it fits into memory"));
        let state = (state, "application/octet-stream".into());
        *row = plan_operation(planned, (dot, at_us), state, None, once, 10);
    }

    type Counted = BTreeMap<Actor, (u64, Vec<u8>)>;

    fn counted(set: &SiblingSet) -> Counted {
        let mut all = Counted::new();
        for (_, version) in set.siblings() {
            let state = version.value.as_ref().expect("nothing is deleted");
            let state: Counted = postcard::from_bytes(state).expect("a state");
            for (actor, theirs) in state {
                let ours = all.entry(actor).or_default();
                *ours = theirs.max(std::mem::take(ours));
            }
        }
        all
    }

    /// Returns the sorted numbers of all operations that a read would reflect.
    fn numbers(set: &SiblingSet) -> Vec<u8> {
        let counted = counted(set).into_values();
        let mut numbers: Vec<u8> = counted.flat_map(|(_, numbers)| numbers).collect();
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn an_operation_counts_once_whose_owner_died_and_had_told_nobody() {
        for (first, next) in [("a", "b"), ("b", "a")] {
            let mut dies = Row::default();
            operate(&mut dies, first, 1, 1, once("1", "+1"));
            let mut lives = Row::default();
            lives.set.sync(&dies.set);
            operate(&mut dies, first, 2, 2, once("2", "+2"));
            operate(&mut lives, next, 3, 2, once("2", "+2"));
            let mut later = lives.clone();
            operate(&mut later, next, 4, 3, once("3", "+3"));
            for (elsewhere, expected) in [(lives, vec![1, 2]), (later, vec![1, 2, 3])] {
                let (mut here, mut there) = (dies.clone(), elsewhere.clone());
                assert!(here.set.sync(&elsewhere.set));
                assert!(there.set.sync(&dies.set));
                assert_eq!(here.set, there.set);
                assert_eq!(numbers(&here.set), expected);
                operate(&mut here, first, 5, 4, None);
                there.set.sync(&here.set);
                assert_eq!(numbers(&there.set), [expected, vec![4]].concat());
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Applies a new operation at this node, with an idempotency key if the flag is set.
        Operate(usize, bool),
        /// Retries, at this node, the last operation that had an idempotency key.
        Again(usize),
        /// The first node merges the full state of the second.
        Hear(usize, usize),
    }

    proptest! {
        /// No operation is lost and replicas converge, for any routing of attempts and any sync
        /// order.
        #[test]
        fn no_operation_is_lost_by_being_sent_again(
            steps in prop::collection::vec(prop_oneof![
                (0..3usize, any::<bool>()).prop_map(|(node, keyed)| Step::Operate(node, keyed)),
                (0..3usize).prop_map(Step::Again),
                (0..3usize, 0..3usize).prop_map(|(to, from)| Step::Hear(to, from)),
            ], 1..20),
            ticks in prop::collection::vec(0..2u64, 20),
        ) {
            let mut rows = [Row::default(), Row::default(), Row::default()];
            let (mut sent, mut last, mut now_us) = (0, None, 1);
            for (step, ticks) in steps.into_iter().zip(ticks) {
                now_us += ticks;
                match step {
                    Step::Operate(node, keyed) => {
                        sent += 1;
                        let key = sent.to_string();
                        let once = once(&key, &key).filter(|_| keyed);
                        last = once.map(|once| (sent, once)).or(last);
                        operate(&mut rows[node], ["a", "b", "c"][node], now_us, sent, once);
                    }
                    Step::Again(node) => if let Some((number, once)) = last {
                        operate(&mut rows[node], ["a", "b", "c"][node], now_us, number, Some(once));
                    }
                    Step::Hear(to, from) => {
                        let heard = rows[from].set.clone();
                        rows[to].set.sync(&heard);
                    }
                }
            }
            for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0), (0, 1), (0, 2), (1, 0), (2, 0)] {
                let heard = rows[from].set.clone();
                rows[to].set.sync(&heard);
            }
            prop_assert_eq!(&rows[0].set, &rows[1].set);
            prop_assert_eq!(&rows[0].set, &rows[2].set);
            let mut found = numbers(&rows[0].set);
            found.dedup();
            prop_assert_eq!(found, (1..=sent).collect::<Vec<u8>>());
        }
    }
}
