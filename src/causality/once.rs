//! Writes that clients repeat: they count as one write, whichever nodes the attempts reached.
//!
//! A client that got no answer repeats its request with the same key (`Idempotency-Key`). Every
//! node derives the same [`Dot`] from a key. This dot names no version: versions have dots that
//! were minted for them, which contexts cover for ever. The key's dot goes into the item's
//! [`Context`], which so remembers the keys, and into the version (`Version::key`), so that
//! replicas recognise two versions of one write when they meet: the one with the lower dot stays,
//! and a context that has seen either has seen both.
//!
//! Promises: an item remembers its latest [`MAX_KEYS`] keys, whatever else was written, and for a
//! day after it was deleted; stores remember older ones for a time ([`older`](super::older)); a key
//! that comes with another request is distinguished from a repetition. An operation changes a state
//! in place and leaves its key in the context. All attempts go to the item's first live owner,
//! which finds the key there. If that owner stored the operation and died before it told another
//! node, the next owner carries the operation out anew. Of two states that two nodes made by one
//! operation, a replica drops the older one if it has seen everything else that this state holds.
//! (The newer one always stays: a module may have dropped what its node counted in the older one.)
//!
//! A module that knows operations by name joins both states itself, and may then rely on either, so
//! neither is dropped. But a deletion leaves no state that could know the name. So such a version has
//! the key's [mark](Once::mark), and goes when it meets a deletion that has seen another attempt and
//! everything else that the version holds.
//!
//! Not promised: that such an operation counts once if its key was forgotten meanwhile, if the
//! owner that comes back brings something else that no other node had heard of, or if its clock was
//! ahead by more than the time after which the client asked the next one. Nor anything while a node
//! of 0.1 is in the cluster, which does not know keys: they are ignored then.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::context::Context;
use super::dot::{Actor, Dot, Epoch};
use super::id::{ItemKey, NodeId};
use super::sabotage::{Variant, broken};

/// How many keys an item's context names: each takes some forty bytes in every row, message and
/// token. Clients mostly repeat their last write, so this is enough for as many clients at once,
/// and stores seldom have to look for an older key.
pub const MAX_KEYS: usize = 16;

/// How long a deleted item remembers its keys at least, in microseconds: a day, as clients of other
/// services expect.
pub const KEPT_US: u64 = 24 * 3600 * 1_000_000;

/// The lowest counter of a key's dot, so that it does not count as the first of a sequence.
const LOWEST: u64 = 2;

/// The counter of a key's mark, which no context covers.
const MARK: u64 = LOWEST - 1;

/// Short hashes of a write's key and of its request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Once {
    key: u64,
    request: u64,
}

/// What an item knows of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Recall {
    New,
    /// The same request was carried out before.
    Done,
    /// The key came with another request before.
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
    /// The write of an item with this key; `request` is everything that must be the same in a
    /// repetition.
    pub fn new(item: &ItemKey, key: &[u8], request: &[&[u8]]) -> Self {
        Once { key: short(&[item.as_bytes(), key]), request: short(request).max(LOWEST) }
    }

    /// Puts the two numbers together again.
    pub fn of_numbers(key: u64, request: u64) -> Self {
        Once { key, request }
    }

    /// The key's number.
    pub fn key(self) -> u64 {
        self.key
    }

    /// The number of the request.
    pub fn request(self) -> u64 {
        self.request
    }

    fn actor(self) -> Actor {
        Actor { node: NodeId::NOBODY, epoch: Epoch(self.key) }
    }

    /// The dot of the key.
    pub fn dot(self) -> Dot {
        Dot { actor: self.actor(), counter: self.request }
    }

    /// What the version stands for that an operation made which its module knows by name.
    pub fn mark(self) -> Dot {
        Dot { actor: self.actor(), counter: MARK }
    }

    /// Whether this context knows the key, with any request.
    pub fn is_known(self, seen: &Context) -> bool {
        seen.highest(self.actor()) > 0
    }

    /// The name by which modules recognise the operation: it depends on the key and the request.
    pub fn name(self) -> u64 {
        self.key ^ self.request.rotate_left(32)
    }

    /// What this context knows of the key.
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

/// Whether an actor is a client's key, and not a node that mints.
pub fn is_key(actor: Actor) -> bool {
    actor.node == NodeId::NOBODY
}

/// Whether a dot is the [mark](Once::mark) of a key.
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
            // The same holds on a replica that only gets the delta.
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

    /// Carries out an operation on a node's own row. For each node, a state lists the latest
    /// counter and all operations that the node had counted by then, as `pn-counter` sums them.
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

    /// The numbers of all operations that a client would see.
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
        /// A client's operation is carried out at this node, with a key if the flag is set.
        Operate(usize, bool),
        /// A client repeats the last operation with a key at this node.
        Again(usize),
        /// One node gets everything that another one knows.
        Hear(usize, usize),
    }

    proptest! {
        /// Whichever nodes the attempts reach, and in whatever order nodes hear of one another,
        /// each operation counts, and replicas end equal.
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
