//! Tests deletes of items whose module deduplicates operations. A duplicate attempt must not
//! resurrect deleted data, and additions concurrent with the delete must survive.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use crate::context::ContextLimits;
use crate::dot::Epoch;
use crate::id::NodeId;
use crate::id::TableId;
use crate::idempotency::*;
use crate::replica::{
    ClientWrite, MintParams, OperationKey, Row, mint_operation_dot, plan_operation, plan_write,
};
use crate::siblings::SiblingSet;
use crate::siblings::Version;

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
    fn mint_params(&self) -> MintParams {
        MintParams {
            node: NodeId::from_name(self.name),
            incarnation: 1,
            now_us: 1,
            fresh_epoch: Epoch(5),
        }
    }

    fn elements(&self) -> BTreeSet<u8> {
        let versions = self.row.set.siblings();
        let states = versions.filter_map(|(_, version)| version.value.clone());
        states.flatten().collect()
    }

    /// Adds an element, using the element as the idempotency key.
    fn add(&mut self, element: u8) {
        let item_key = ItemKey::new(TableId(1), b"cart", None);
        let idempotency = IdempotencyRecord::new(&item_key, &[element], &[b"add"]);
        if idempotency.status_in(self.row.set.context()) == IdempotencyStatus::AlreadyApplied {
            return;
        }
        let state: Bytes = self.elements().into_iter().chain([element]).collect();
        let (planned_row, dot, at_us) = mint_operation_dot(self.row.clone(), &self.mint_params());
        let version = Version::new(Some(state), "application/octet-stream".into(), at_us);
        self.row = plan_operation(
            planned_row,
            (dot, version),
            OperationKey::CheckedByModule(idempotency),
            ContextLimits::new(10),
        );
    }

    /// Deletes the item, using this replica's causal context. Returns the delta to replicate.
    fn delete(&mut self) -> SiblingSet {
        let write = ClientWrite::new(self.row.set.context().clone(), None, "".into());
        let (row, write_result) = plan_write(self.row.clone(), &write, &self.mint_params());
        self.row = row;
        write_result.delta
    }

    fn sync_from(&mut self, other: &Replica) {
        self.row.set.sync(&other.row.set);
    }
}

/// Returns two replicas of a set with `element_count` elements, after both applied the same add
/// operation independently. The first replica crashed before replicating, and the second handled
/// the client's retry.
fn carts_with_unreplicated_attempt(element_count: u8) -> (Replica, Replica) {
    let [mut crashed_replica, mut survivor, _] = replicas();
    (0..element_count).for_each(|number| crashed_replica.add(number));
    survivor.sync_from(&crashed_replica);
    crashed_replica.add(100);
    survivor.add(100);
    (crashed_replica, survivor)
}

#[test]
fn delete_supersedes_duplicate_attempt_on_crashed_node() {
    for element_count in [0, 1, 2 * MAX_IDEMPOTENCY_KEYS as u8] {
        let (crashed_replica, mut survivor) = carts_with_unreplicated_attempt(element_count);
        survivor.add(101);
        let delta = survivor.delete();
        let (mut local, mut remote, mut synced_by_delta) =
            (crashed_replica.clone(), survivor.clone(), crashed_replica.clone());
        local.sync_from(&survivor);
        remote.sync_from(&crashed_replica);
        synced_by_delta.row.set.sync(&delta);
        assert_eq!(local.row.set, remote.row.set);
        assert!(local.row.set.is_absent(), "{element_count}: {local:?}");
        assert!(synced_by_delta.row.set.is_absent(), "{element_count}: {synced_by_delta:?}");
    }
}

#[test]
fn both_attempts_are_kept_unless_item_is_deleted() {
    let (mut crashed_replica, survivor) = carts_with_unreplicated_attempt(1);
    crashed_replica.sync_from(&survivor);
    assert_eq!(crashed_replica.row.set.len(), 2, "the module may rely on either");
}

#[derive(Clone, Debug)]
enum Step {
    Add(usize),
    /// A client retries one of its recent additions.
    Retry(usize, u8),
    Delete(usize),
    Sync(usize, usize),
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 2_000,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn additions_concurrent_with_delete_survive(
        steps in prop::collection::vec(prop_oneof![
            (0..3usize).prop_map(Step::Add),
            (0..3usize, 0..2u8).prop_map(|(node, age)| Step::Retry(node, age)),
            (0..3usize).prop_map(Step::Delete),
            (0..3usize, 0..3usize).prop_map(|(to, from)| Step::Sync(to, from)),
        ], 1..24),
    ) {
        let mut nodes = replicas();
        let (mut sent, mut deleted) = (0, BTreeSet::new());
        let full_sync = [(0, 1), (0, 2), (1, 0), (2, 0)].map(|(to, from)| Step::Sync(to, from));
        for step in steps.iter().chain(&full_sync).chain(&full_sync) {
            match *step {
                Step::Add(node) => {
                    sent += 1;
                    nodes[node].add(sent);
                }
                Step::Retry(node, age) if age < sent => nodes[node].add(sent - age),
                Step::Retry(..) => {}
                Step::Delete(node) => {
                    deleted.extend(nodes[node].elements());
                    nodes[node].delete();
                }
                Step::Sync(to, from) => {
                    let source = nodes[from].clone();
                    nodes[to].sync_from(&source);
                }
            }
        }
        prop_assert_eq!(&nodes[0].row.set, &nodes[1].row.set);
        prop_assert_eq!(&nodes[0].row.set, &nodes[2].row.set);
        let remaining = nodes[0].elements();
        let lost = (1..=sent).find(|number| !remaining.contains(number) && !deleted.contains(number));
        prop_assert_eq!(lost, None);
    }
}
