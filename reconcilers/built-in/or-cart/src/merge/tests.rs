//! The cart against the plainest model there is: every replica keeps every
//! operation that it has heard of and, of each, whether somebody removed it.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_histories::{Histories, Model, crowd};
use kinfold_reconciler::testing::{Replica, event, item, meet, view};
use proptest::prelude::*;

use super::*;
use crate::state::MAX_ADDITIONS;

mod refusals;

fn two() -> (Replica<OrCart>, Replica<OrCart>) {
    (Replica::new(1), Replica::new(2))
}

#[test]
fn one_replica_is_a_plain_cart() {
    let (mut a, _) = two();
    assert_eq!(a.does(r#"{"add":"pear"}"#).view(), r#"{"pear":1}"#);
    assert_eq!(a.does(r#"{"quantity":2,"add":"apple"}"#).view(), r#"{"apple":2,"pear":1}"#);
    assert_eq!(a.does(r#"{"add":"apple","quantity":3}"#).view(), r#"{"apple":5,"pear":1}"#);
    assert_eq!(a.does(r#"{"set":"apple","quantity":4}"#).view(), r#"{"apple":4,"pear":1}"#);
    assert_eq!(a.does(r#"{"add":"apple"}"#).view(), r#"{"apple":5,"pear":1}"#);
    assert_eq!(a.does(r#"{"remove":"apple"}"#).view(), r#"{"pear":1}"#);
    assert_eq!(a.does(r#"{"set":"pear","quantity":0}"#).view(), "{}");
    assert_eq!(a.does(r#"{"remove":"pear"}"#).view(), "{}");
}

/// What `cart-union` gets wrong.
#[test]
fn a_removed_item_stays_removed() {
    let (mut a, mut b) = two();
    a.does(r#"{"add":"apple"}"#).does(r#"{"add":"pear"}"#);
    b.receive(&a);
    a.does(r#"{"remove":"pear"}"#);
    b.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":1,"fig":1}"#);
}

#[test]
fn a_removal_removes_what_it_saw_and_nothing_else() {
    let (mut a, mut b) = two();
    a.does(r#"{"add":"apple","quantity":3}"#);
    b.receive(&a).does(r#"{"remove":"apple"}"#);
    // The same actor's next addition, which the removal did not see: one apple
    // stays, not four.
    a.does(r#"{"add":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":1}"#);

    let (mut a, mut b) = two();
    a.does(r#"{"add":"apple","quantity":3}"#);
    b.does(r#"{"remove":"apple"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":3}"#, "it saw no apple");
}

#[test]
fn concurrent_additions_add_up_and_a_setting_replaces_what_it_saw() {
    let (mut a, mut b) = two();
    a.does(r#"{"add":"apple","quantity":2}"#);
    b.does(r#"{"add":"apple","quantity":3}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":5}"#);
    a.does(r#"{"set":"apple","quantity":1}"#);
    b.does(r#"{"add":"apple","quantity":7}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":8}"#);
    a.does(r#"{"set":"apple","quantity":4}"#);
    b.does(r#"{"set":"apple","quantity":6}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":6}"#, "settings do not add up");
}

/// The item was deleted at `a`, whose next operation starts from nothing, while
/// `b` went on with what it had heard of `a` before.
#[test]
fn an_operation_after_a_deletion_removes_what_the_deletion_saw() {
    let (mut a, mut b) = two();
    a.does(r#"{"add":"apple"}"#);
    b.receive(&a).does(r#"{"add":"pear"}"#);
    a.forget();
    a.does(r#"{"add":"fig"}"#);
    assert_eq!(meet(&mut a, &mut b), r#"{"fig":1,"pear":1}"#);
}

#[test]
fn sums_are_exact_and_bounded_work_never_fails_a_view() {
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

/// The older of two summed additions follows the newer: what the top of
/// `state.rs` tells. Up to the bound a late removal is exact.
#[test]
fn a_removal_is_exact_up_to_the_bound_and_then_errs_towards_keeping() {
    for (later, stays) in [(MAX_ADDITIONS - 1, MAX_ADDITIONS - 1), (MAX_ADDITIONS, 9)] {
        let (mut a, mut b) = two();
        a.does(r#"{"add":"apple"}"#);
        b.receive(&a).does(r#"{"remove":"apple"}"#);
        for _ in 0..later {
            a.does(r#"{"add":"apple"}"#);
        }
        assert_eq!(meet(&mut a, &mut b), format!("{{\"apple\":{stays}}}"));
    }
}

/// 10,000 operations on 10 items at five replicas: no state is ever over 2 KiB,
/// whatever the mix of operations.
#[test]
fn states_stay_small() {
    for (mix, adds_in_8) in [("as many adds as removes", 4), ("adds alone", 8)] {
        let (_, largest) = crowd::<OrCart>(|dice, _| {
            let item = dice.below(10);
            if dice.below(8) < adds_in_8 {
                format!(r#"{{"add":"item {item}","quantity":2}}"#)
            } else {
                format!(r#"{{"remove":"item {item}"}}"#)
            }
        });
        println!("{mix}: at most {largest} bytes");
        assert!(largest < 2048, "{mix}: {largest} bytes");
    }
}

/// Everything that a replica has heard of.
#[derive(Clone, Default)]
struct Quantities {
    heard: BTreeSet<Happened>,
    removed: BTreeSet<Happened>,
    /// The names of what was carried out under one.
    names: BTreeSet<u64>,
    /// How often each actor has added.
    additions: BTreeMap<Vec<u8>, BTreeSet<u64>>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Happened {
    item: u8,
    is_set: bool,
    quantity: u64,
    actor: Vec<u8>,
    counter: u64,
}

/// What happens to an item.
#[derive(Clone, Debug)]
enum Step {
    Add(u8, u64),
    Set(u8, u64),
    Remove(u8),
    /// One of [`AGAIN`], which clients send again.
    Again(u64),
}

/// Their places are their names.
const AGAIN: [Step; 5] =
    [Step::Add(0, 10), Step::Add(1, 20), Step::Add(0, 40), Step::Set(1, 80), Step::Remove(0)];

impl Quantities {
    fn remove(&mut self, item: u8) {
        let seen = self.heard.iter().filter(|it| it.item == item);
        self.removed.extend(seen.cloned());
    }

    /// Something was written, by the replica's newest dot; it is known by its name if it has one.
    fn quantity(
        &mut self,
        (item, is_set, quantity): (u8, bool, u64),
        replica: &Replica<OrCart>,
        name: Option<u64>,
    ) {
        let mut dot = replica.dot();
        if !is_set {
            let additions = self.additions.entry(dot.actor.clone()).or_default();
            additions.insert(dot.counter);
        }
        if let Some(name) = name {
            (dot.actor, dot.counter) = (Vec::new(), name);
        }
        self.heard.insert(Happened {
            item,
            is_set,
            quantity,
            actor: dot.actor,
            counter: dot.counter,
        });
    }
}

impl Model<OrCart> for Quantities {
    type Step = Step;

    fn step(&mut self, replica: &mut Replica<OrCart>, step: &Step) {
        let (step, name) = match step {
            Step::Again(name) => (&AGAIN[*name as usize], Some(*name)),
            step => (step, None),
        };
        let operation = match step {
            Step::Add(item, quantity) => format!(r#"{{"add":"i{item}","quantity":{quantity}}}"#),
            Step::Set(item, quantity) => format!(r#"{{"set":"i{item}","quantity":{quantity}}}"#),
            Step::Remove(item) => format!(r#"{{"remove":"i{item}"}}"#),
            Step::Again(_) => unreachable!("it stands for one of the others"),
        };
        match name {
            Some(name) => replica.does_once(&operation, name),
            None => replica.does(&operation),
        };
        if name.is_some_and(|name| !self.names.insert(name)) {
            return;
        }
        match *step {
            Step::Add(item, quantity) => self.quantity((item, false, quantity), replica, name),
            Step::Set(item, quantity) => {
                self.remove(item);
                if quantity > 0 {
                    self.quantity((item, true, quantity), replica, name);
                }
            }
            Step::Remove(item) => self.remove(item),
            Step::Again(_) => {}
        }
    }

    fn hear(&mut self, other: &Quantities) {
        self.heard.extend(other.heard.iter().cloned());
        self.removed.extend(other.removed.iter().cloned());
        self.names.extend(&other.names);
        for (actor, counters) in &other.additions {
            let additions = self.additions.entry(actor.clone()).or_default();
            additions.extend(counters);
        }
    }

    /// Nothing where an actor added so often that the cart may have summed up what
    /// a late removal saw a part of: the top of `state.rs` tells.
    fn view(&self) -> Option<String> {
        let mut additions = self.additions.values();
        if additions.any(|counters| counters.len() > MAX_ADDITIONS) {
            return None;
        }
        let mut carts: BTreeMap<String, (u64, u64)> = BTreeMap::new();
        for it in self.heard.difference(&self.removed) {
            let (set, added) = carts.entry(format!("i{}", it.item)).or_default();
            if it.is_set {
                *set = it.quantity.max(*set);
            } else {
                *added += it.quantity;
            }
        }
        let sums: BTreeMap<_, _> =
            carts.into_iter().map(|(item, (set, added))| (item, set + added)).collect();
        serde_json::to_string(&sums).ok()
    }
}

fn histories() -> Histories<OrCart, Quantities> {
    let item = 0..2u8;
    Histories::new(prop_oneof![
        3 => (item.clone(), 1..4u64).prop_map(|(item, quantity)| Step::Add(item, quantity)),
        1 => (item.clone(), 0..4u64).prop_map(|(item, quantity)| Step::Set(item, quantity)),
        2 => item.prop_map(Step::Remove),
    ])
}

kinfold_histories::tests!(OrCart, histories(), r#"{"add":"a"}"#);

#[test]
fn what_is_sent_again_happens_once_wherever_it_is_carried_out() {
    let item = 0..2u8;
    let histories = Histories::<OrCart, Quantities>::new(prop_oneof![
        2 => (item.clone(), 1..4u64).prop_map(|(item, quantity)| Step::Add(item, quantity)),
        1 => item.prop_map(Step::Remove),
        3 => (0..AGAIN.len() as u64).prop_map(Step::Again),
    ]);
    histories.do_as_the_model();
    histories.are_lawful_as_a_data_type();
}

/// However much else each node adds of the same thing, up to what is remembered.
#[test]
fn three_that_were_apart_agree_on_the_sum_of_distinct_additions() {
    let mut replicas: Vec<Replica<OrCart>> = (1..=3).map(Replica::new).collect();
    for (at, replica) in (1..).zip(&mut replicas) {
        replica.does_once(r#"{"add":"fig"}"#, 7);
        for other in 0..100 {
            replica.does_once(r#"{"add":"fig"}"#, at << 32 | other);
        }
    }
    let mut whole = replicas.remove(0);
    for replica in &replicas {
        whole.receive(replica);
    }
    assert_eq!(whole.view(), r#"{"fig":301}"#);
    // All three go on, until what was sent again is long forgotten.
    for round in 0..300 {
        for (at, replica) in (4..).zip(&mut replicas) {
            replica.receive(&whole);
            replica.does_once(r#"{"add":"fig"}"#, at << 32 | round);
            whole.receive(replica);
        }
        whole.does_once(r#"{"add":"fig"}"#, 9 << 32 | round);
    }
    assert_eq!(whole.view(), r#"{"fig":1201}"#);
}
