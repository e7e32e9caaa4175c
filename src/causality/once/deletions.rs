//! Tests deletes of items whose module deduplicates operations. A duplicate attempt must not
//! resurrect deleted data, and additions concurrent with the delete must survive.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::id::TableId;
use crate::replica::{Draft, Minting, Row, plan_event, plan_named_operation, plan_write};
use crate::siblings::SiblingSet;

/// One node's replica of a set of numbers.
#[derive(Clone, Debug)]
struct Replica {
    name: &'static str,
    row: Row,
}

fn replicas() -> [Replica; 3] {
    ["a", "b", "c"].map(|name| Replica { name, row: Row::default() })
}

impl Replica {
    fn minting(&self) -> Minting {
        Minting { node: NodeId::of(self.name), incarnation: 1, now_us: 1, fresh_epoch: Epoch(5) }
    }

    fn numbers(&self) -> BTreeSet<u8> {
        let versions = self.row.set.siblings();
        let states = versions.filter_map(|(_, version)| version.value.clone());
        states.flatten().collect()
    }

    /// Adds an element, using the element as the idempotency key.
    fn add(&mut self, number: u8) {
        let item = ItemKey::new(TableId(1), b"cart", None);
        let once = Once::new(&item, &[number], &[b"add"]);
        if once.recall(self.row.set.context()) == Recall::Done {
            return;
        }
        let state: Bytes = self.numbers().into_iter().chain([number]).collect();
        let (planned, dot, at_us) = plan_event(self.row.clone(), &self.minting());
        let state = (state, "application/octet-stream".into());
        self.row = plan_named_operation(planned, (dot, at_us), state, None, once, 10);
    }

    /// Deletes the item with this replica's context. Returns the delta to replicate.
    fn delete(&mut self) -> SiblingSet {
        let draft = Draft {
            client: self.row.set.context().clone(),
            value: None,
            content_type: "".into(),
            once: None,
            ends_us: None,
            now_us: 0,
            #[cfg(feature = "next-release")]
            next_release: None,
        };
        let (row, written) = plan_write(self.row.clone(), &draft, &self.minting());
        self.row = row;
        written.delta
    }

    fn hear(&mut self, other: &Replica) {
        self.row.set.sync(&other.row.set);
    }
}

/// Returns two replicas that share `element_count` elements and then each applied the same
/// addition: one just before crashing, the other on the retry.
fn cart_with_a_lost_attempt(things: u8) -> (Replica, Replica) {
    let [mut dies, mut lives, _] = replicas();
    (0..things).for_each(|number| dies.add(number));
    lives.hear(&dies);
    dies.add(100);
    lives.add(100);
    (dies, lives)
}

#[test]
fn a_deletion_takes_the_attempt_along_that_a_dead_node_had() {
    for things in [0, 1, 2 * MAX_KEYS as u8] {
        let (dies, mut lives) = cart_with_a_lost_attempt(things);
        lives.add(101);
        let delta = lives.delete();
        let (mut here, mut there, mut by_delta) = (dies.clone(), lives.clone(), dies.clone());
        here.hear(&lives);
        there.hear(&dies);
        by_delta.row.set.sync(&delta);
        assert_eq!(here.row.set, there.row.set);
        assert!(here.row.set.is_absent(), "{things}: {here:?}");
        assert!(by_delta.row.set.is_absent(), "{things}: {by_delta:?}");
    }
}

#[test]
fn both_attempts_stay_while_the_item_lives() {
    let (mut dies, lives) = cart_with_a_lost_attempt(1);
    dies.hear(&lives);
    assert_eq!(dies.row.set.len(), 2, "the module may rely on either");
}

#[derive(Clone, Debug)]
enum Step {
    Add(usize),
    /// A client retries one of its recent additions.
    Again(usize, u8),
    Delete(usize),
    Hear(usize, usize),
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn what_no_deletion_saw_stays(
        steps in prop::collection::vec(prop_oneof![
            (0..3usize).prop_map(Step::Add),
            (0..3usize, 0..2u8).prop_map(|(node, back)| Step::Again(node, back)),
            (0..3usize).prop_map(Step::Delete),
            (0..3usize, 0..3usize).prop_map(|(to, from)| Step::Hear(to, from)),
        ], 1..24),
    ) {
        let mut nodes = replicas();
        let (mut sent, mut deleted) = (0, BTreeSet::new());
        let all_hear = [(0, 1), (0, 2), (1, 0), (2, 0)].map(|(to, from)| Step::Hear(to, from));
        for step in steps.iter().chain(&all_hear).chain(&all_hear) {
            match *step {
                Step::Add(node) => {
                    sent += 1;
                    nodes[node].add(sent);
                }
                Step::Again(node, back) if back < sent => nodes[node].add(sent - back),
                Step::Again(..) => {}
                Step::Delete(node) => {
                    deleted.extend(nodes[node].numbers());
                    nodes[node].delete();
                }
                Step::Hear(to, from) => {
                    let heard = nodes[from].clone();
                    nodes[to].hear(&heard);
                }
            }
        }
        prop_assert_eq!(&nodes[0].row.set, &nodes[1].row.set);
        prop_assert_eq!(&nodes[0].row.set, &nodes[2].row.set);
        let found = nodes[0].numbers();
        let lost = (1..=sent).find(|number| !found.contains(number) && !deleted.contains(number));
        prop_assert_eq!(lost, None);
    }
}
