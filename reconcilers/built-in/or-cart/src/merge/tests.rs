//! Tests `or-cart` with examples and against a reference model that keeps every operation and a
//! tombstone for each removed one.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_histories::{Histories, Model, array, run_workload};
use kinfold_reconciler::testing::{Replica, event, item, meet, view};
use proptest::collection::vec;
use proptest::prelude::*;

use self::Operation::{Add, Remove, Set};
use super::*;
use crate::state::MAX_ADDITIONS;

mod arrays;
mod validation;

fn two_replicas() -> (Replica<OrCart>, Replica<OrCart>) {
    (Replica::new(1), Replica::new(2))
}

#[test]
fn single_replica_behaves_as_ordinary_cart() {
    let (mut a, _) = two_replicas();
    assert_eq!(a.does(r#"{"add":"pear"}"#).view(), r#"{"pear":1}"#);
    assert_eq!(a.does(r#"{"quantity":2,"add":"apple"}"#).view(), r#"{"apple":2,"pear":1}"#);
    assert_eq!(a.does(r#"{"add":"apple","quantity":3}"#).view(), r#"{"apple":5,"pear":1}"#);
    assert_eq!(a.does(r#"{"set":"apple","quantity":4}"#).view(), r#"{"apple":4,"pear":1}"#);
    assert_eq!(a.does(r#"{"add":"apple"}"#).view(), r#"{"apple":5,"pear":1}"#);
    assert_eq!(a.does(r#"{"remove":"apple"}"#).view(), r#"{"pear":1}"#);
    assert_eq!(a.does(r#"{"set":"pear","quantity":0}"#).view(), "{}");
    assert_eq!(a.does(r#"{"remove":"pear"}"#).view(), "{}");
}

/// With `cart-union`, the removed item would reappear.
#[test]
fn removed_item_stays_removed() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple"}"#).does(r#"{"add":"pear"}"#);
    b.receive(&a);
    a.does(r#"{"remove":"pear"}"#);
    b.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":1,"fig":1}"#);
}

#[test]
fn remove_affects_only_observed_additions() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple","quantity":3}"#);
    b.receive(&a).does(r#"{"remove":"apple"}"#);
    // The removal did not observe this addition by the same actor, so one apple survives, not four.
    a.does(r#"{"add":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":1}"#);

    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple","quantity":3}"#);
    b.does(r#"{"remove":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":3}"#, "the removal did not observe the apple");
}

#[test]
fn concurrent_adds_are_summed_and_set_replaces_observed_adds() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple","quantity":2}"#);
    b.does(r#"{"add":"apple","quantity":3}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":5}"#);
    a.does(r#"{"set":"apple","quantity":1}"#);
    b.does(r#"{"add":"apple","quantity":7}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":8}"#);
    a.does(r#"{"set":"apple","quantity":4}"#);
    b.does(r#"{"set":"apple","quantity":6}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":6}"#, "concurrent sets are not summed");
}

/// Replica `a` deletes the item and starts from an empty state, while `b` continues from `a`'s
/// earlier state.
#[test]
fn operation_after_delete_does_not_restore_deleted_writes() {
    let (mut a, mut b) = two_replicas();
    a.does(r#"{"add":"apple"}"#);
    b.receive(&a).does(r#"{"add":"pear"}"#);
    a.forget();
    a.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"fig":1,"pear":1}"#);
}

#[test]
fn large_sums_render_exactly() {
    let mut replicas: Vec<Replica<OrCart>> = (1..=4).map(Replica::new).collect();
    for replica in &mut replicas {
        for _ in 0..20 {
            replica.does(r#"{"add":"a","quantity":9007199254740991}"#);
        }
    }
    let mut first = replicas.remove(0);
    for replica in &replicas {
        first.receive(replica);
    }
    assert_eq!(first.view(), format!("{{\"a\":{}}}", 80 * 9_007_199_254_740_991_u128));
}

/// A delayed removal is exact until the addition that it observed is compacted into a newer one.
#[test]
fn delayed_removal_is_exact_until_compaction() {
    for (later, expected) in [(MAX_ADDITIONS - 1, MAX_ADDITIONS - 1), (MAX_ADDITIONS, 9)] {
        let (mut a, mut b) = two_replicas();
        a.does(r#"{"add":"apple"}"#);
        b.receive(&a).does(r#"{"remove":"apple"}"#);
        for _ in 0..later {
            a.does(r#"{"add":"apple"}"#);
        }
        assert_eq!(meet(&mut a, &mut b), format!("{{\"apple\":{expected}}}"));
    }
}

/// The state stays under 2 KiB over 10,000 operations on 10 items at five replicas.
#[test]
fn states_stay_small() {
    for (mix, adds_in_8) in [("as many adds as removes", 4), ("adds alone", 8)] {
        let (_, largest) = run_workload::<OrCart>(|rng, _| {
            let item = rng.below(10);
            if rng.below(8) < adds_in_8 {
                format!(r#"{{"add":"item {item}","quantity":2}}"#)
            } else {
                format!(r#"{{"remove":"item {item}"}}"#)
            }
        });
        println!("{mix}: at most {largest} bytes");
        assert!(largest < 2048, "{mix}: {largest} bytes");
    }
}

/// A reference model that stores every operation that a replica has seen.
#[derive(Clone, Default)]
struct CartModel {
    observed: BTreeSet<QuantityWrite>,
    removed: BTreeSet<QuantityWrite>,
    /// The ids of the retryable operations applied so far.
    operation_ids: BTreeSet<u64>,
    /// The dot counters of each actor's additions.
    additions: BTreeMap<Vec<u8>, BTreeSet<u64>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct QuantityWrite {
    item: u8,
    is_set: bool,
    quantity: u64,
    actor: Vec<u8>,
    counter: u64,
}

/// An operation on one item of the cart.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Add(u8, u64),
    Set(u8, u64),
    Remove(u8),
}

impl Operation {
    fn json(&self) -> String {
        match self {
            Add(item, quantity) => format!(r#"{{"add":"i{item}","quantity":{quantity}}}"#),
            Set(item, quantity) => format!(r#"{{"set":"i{item}","quantity":{quantity}}}"#),
            Remove(item) => format!(r#"{{"remove":"i{item}"}}"#),
        }
    }
}

/// A request. Several operations are sent as an array.
#[derive(Clone, Debug)]
enum Step {
    Once(Vec<Operation>),
    /// The request with this index in [`RETRYABLE_REQUESTS`].
    Retryable(u64),
}

/// Requests that clients retry. The index is the operation id.
const RETRYABLE_REQUESTS: [&[Operation]; 8] = [
    &[Add(0, 10)],
    &[Add(1, 20)],
    &[Add(0, 40)],
    &[Set(1, 80)],
    &[Remove(0)],
    &[Add(0, 100), Add(1, 200), Add(2, 400)],
    &[Add(1, 1_000), Remove(0), Add(0, 2_000), Add(1, 4_000)],
    &[Set(2, 10_000), Add(2, 20_000), Add(0, 40_000), Remove(1)],
];

impl CartModel {
    fn remove(&mut self, item: u8) {
        let seen = self.observed.iter().filter(|write| write.item == item);
        self.removed.extend(seen.cloned());
    }

    /// Records a write, identified by its operation id if it has one and otherwise by the replica's
    /// latest dot.
    fn record_write(
        &mut self,
        (item, is_set, quantity): (u8, bool, u64),
        replica: &Replica<OrCart>,
        operation_id: Option<u64>,
    ) {
        let mut dot = replica.dot();
        if !is_set {
            let additions = self.additions.entry(dot.actor.clone()).or_default();
            additions.insert(dot.counter);
        }
        if let Some(operation_id) = operation_id {
            (dot.actor, dot.counter) = (Vec::new(), operation_id);
        }
        self.observed.insert(QuantityWrite {
            item,
            is_set,
            quantity,
            actor: dot.actor,
            counter: dot.counter,
        });
    }
}

impl Model<OrCart> for CartModel {
    type Step = Step;

    fn step(&mut self, replica: &mut Replica<OrCart>, step: &Step) {
        let (operations, operation_id) = match step {
            Step::Once(operations) => (&operations[..], None),
            Step::Retryable(id) => (RETRYABLE_REQUESTS[*id as usize], Some(*id)),
        };
        let body = match operations {
            [operation] => operation.json(),
            _ => array(&Vec::from_iter(operations.iter().map(Operation::json))),
        };
        match operation_id {
            Some(operation_id) => replica.does_once(&body, operation_id),
            None => replica.does(&body),
        };
        if operation_id.is_some_and(|operation_id| !self.operation_ids.insert(operation_id)) {
            return;
        }
        // For each item, whether the request has set it, and the quantity that it has written.
        let mut writes = BTreeMap::<u8, (bool, u64)>::new();
        for operation in operations {
            match *operation {
                Add(item, quantity) => writes.entry(item).or_default().1 += quantity,
                Set(item, 0) | Remove(item) => {
                    self.remove(item);
                    writes.remove(&item);
                }
                Set(item, quantity) => {
                    self.remove(item);
                    writes.insert(item, (true, quantity));
                }
            }
        }
        for (item, (is_set, quantity)) in writes {
            self.record_write((item, is_set, quantity), replica, operation_id);
        }
    }

    fn merge_from(&mut self, other: &CartModel) {
        self.observed.extend(other.observed.iter().cloned());
        self.removed.extend(other.removed.iter().cloned());
        self.operation_ids.extend(&other.operation_ids);
        for (actor, counters) in &other.additions {
            let additions = self.additions.entry(actor.clone()).or_default();
            additions.extend(counters);
        }
    }

    /// Returns `None` if an actor has enough additions to trigger compaction, after which delayed
    /// removals are inexact.
    fn view(&self) -> Option<String> {
        let mut additions = self.additions.values();
        if additions.any(|counters| counters.len() > MAX_ADDITIONS) {
            return None;
        }
        let mut carts: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        for write in self.observed.difference(&self.removed) {
            let (set, added) = carts.entry(format!("i{}", write.item)).or_default();
            if write.is_set {
                *set = write.quantity.max(*set);
            } else {
                *added += write.quantity;
            }
        }
        let sums: BTreeMap<_, _> =
            carts.into_iter().map(|(item, (set, added))| (item, set + added)).collect();
        serde_json::to_string(&sums).ok()
    }
}

/// Generates requests without an operation id, a quarter of which are arrays.
fn requests() -> impl Strategy<Value = Step> {
    let item = 0..3u8;
    let operation = prop_oneof![
        3 => (item.clone(), 1..4u64).prop_map(|(item, quantity)| Add(item, quantity)),
        1 => (item.clone(), 0..4u64).prop_map(|(item, quantity)| Set(item, quantity)),
        2 => item.prop_map(Remove),
    ];
    prop_oneof![3 => vec(operation.clone(), 1), 1 => vec(operation, 2..5)].prop_map(Step::Once)
}

fn histories() -> Histories<OrCart, CartModel> {
    Histories::new(requests())
}

kinfold_histories::tests!(OrCart, histories(), r#"{"add":"a"}"#);

#[test]
fn retries_are_deduplicated_across_replicas() {
    let retries = (0..RETRYABLE_REQUESTS.len() as u64).prop_map(Step::Retryable);
    let histories = Histories::<OrCart, CartModel>::new(prop_oneof![requests(), retries]);
    histories.check_against_model();
    histories.check_data_type_law();
}

/// A retry across a partition counts once despite many other additions of the same item.
#[test]
fn retry_on_three_partitioned_replicas_counts_once() {
    let mut replicas: Vec<Replica<OrCart>> = (1..=3).map(Replica::new).collect();
    for (at, replica) in (1..).zip(&mut replicas) {
        replica.does_once(r#"{"add":"fig"}"#, 7);
        for other in 0..100 {
            replica.does_once(r#"{"add":"fig"}"#, at << 32 | other);
        }
    }
    let mut merged = replicas.remove(0);
    for replica in &replicas {
        merged.receive(replica);
    }
    assert_eq!(merged.view(), r#"{"fig":301}"#);
    // Continue on all replicas until the retried operation's id has been evicted.
    for round in 0..300 {
        for (at, replica) in (4..).zip(&mut replicas) {
            replica.receive(&merged);
            replica.does_once(r#"{"add":"fig"}"#, at << 32 | round);
            merged.receive(replica);
        }
        merged.does_once(r#"{"add":"fig"}"#, 9 << 32 | round);
    }
    assert_eq!(merged.view(), r#"{"fig":1201}"#);
}
