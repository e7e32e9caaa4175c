//! Tests arrays of operations, whose contributions share a dot.

use kinfold_histories::scoped;
use kinfold_reconciler::names::{KEPT_US, MAX_NAMES};

use super::*;

const GUEST_CART: &str =
    r#"[{"add":"apple","quantity":2},{"add":"fig","quantity":30},{"add":"pear"}]"#;

/// Returns two replicas that have each applied an attempt of one request.
fn both_apply(request: &str) -> (Replica<OrCart>, Replica<OrCart>) {
    let (mut a, mut b) = two_replicas();
    a.does_once(request, 7);
    b.does_once(request, 7);
    (a, b)
}

/// Lets the replicas resolve their duplicates and drop all earlier records. Returns their view.
fn view_after_eviction(a: &mut Replica<OrCart>, b: &mut Replica<OrCart>) -> String {
    for day in [2, 4] {
        a.at(day * KEPT_US).does_once("[]", 1 << 32 | day);
        b.at(day * KEPT_US).does_once("[]", 2 << 32 | day);
        meet(a, b);
    }
    a.view()
}

#[test]
fn array_applies_its_operations_in_order() {
    histories().check_arrays();
}

#[test]
fn array_of_one_operation_leaves_the_same_state_as_that_operation() {
    let operation = r#"{"add":"apple","quantity":2}"#;
    assert_eq!(both_apply(&array(&[operation])).0.state(), both_apply(operation).0.state());
}

#[test]
fn retried_array_counts_once_before_and_after_eviction() {
    let (mut a, mut b) = both_apply(GUEST_CART);
    let once = r#"{"apple":2,"fig":30,"pear":1}"#;
    assert_eq!(a.does_once(GUEST_CART, 7).view(), once);
    assert_eq!(meet(&mut a, &mut b), once);
    let size = a.state().unwrap().len();
    assert_eq!(view_after_eviction(&mut a, &mut b), once);
    assert!(a.state().unwrap().len() < size - 80, "the records remain");
}

#[test]
fn removal_takes_both_attempts_of_one_item_and_no_other_item() {
    for (item, expected) in
        [("apple", r#"{"fig":30,"pear":1}"#), ("pear", r#"{"apple":2,"fig":30}"#)]
    {
        for is_lower_actor in [true, false] {
            let (mut a, mut b) = both_apply(GUEST_CART);
            let remover = if is_lower_actor { &mut a } else { &mut b };
            remover.does(&format!(r#"{{"remove":"{item}"}}"#));
            assert_eq!(meet(&mut a, &mut b), expected);
            assert_eq!(view_after_eviction(&mut a, &mut b), expected);
        }
    }
}

#[test]
fn duplicate_that_is_compacted_into_an_array_affects_only_its_item() {
    let (mut a, mut b) = both_apply(r#"{"add":"apple","quantity":5}"#);
    b.does(GUEST_CART);
    for _ in 1..MAX_ADDITIONS {
        b.does(r#"{"add":"apple"}"#);
    }
    let expected = r#"{"apple":14,"fig":30,"pear":1}"#;
    assert_eq!(meet(&mut a, &mut b), expected);
    assert_eq!(view_after_eviction(&mut a, &mut b), expected);
}

#[test]
fn longest_array_is_deduplicated_for_the_whole_window() {
    let additions = (0..MAX_OPERATIONS).map(|item| format!(r#"{{"add":"{item}"}}"#));
    let (mut a, mut b) = both_apply(&array(&Vec::from_iter(additions)));
    let once = a.view();
    for other in 1..MAX_NAMES as u64 {
        b.does_once("[]", 1_000 + other);
    }
    assert_eq!(meet(&mut a, &mut b), once);
    assert_eq!(view_after_eviction(&mut a, &mut b), once);
}

/// Without removals, the view is exact even when additions are compacted and records are evicted.
#[test]
fn retried_additions_count_once_in_long_histories() {
    let additions_of = |id: u64| {
        let mut rng = SampleRng::new(id);
        let count = 1 + rng.below(2) * rng.below(4);
        Vec::from_iter((0..count).map(|_| (rng.below(4) as u8, 1 + rng.below(9))))
    };
    for seed in 0..4 {
        let mut rng = SampleRng::new(seed);
        let mut replicas = [1, 2, 3].map(|actor| (Replica::<OrCart>::new(actor), BTreeSet::new()));
        for step in 0..6 * MAX_NAMES as u64 {
            let (other, other_ids) = replicas[rng.below(3) as usize].clone();
            let (replica, ids) = &mut replicas[rng.below(3) as usize];
            if rng.below(10) == 0 {
                replica.receive(&other);
                ids.extend(other_ids);
            }
            let id = step + rng.below(4);
            let additions = additions_of(id).into_iter().map(|(item, n)| Add(item, n).json());
            replica.does_once(&array(&Vec::from_iter(additions)), id);
            ids.insert(id);
            if step % 16 == 0 {
                let mut expected = BTreeMap::<String, u64>::new();
                for (item, quantity) in ids.iter().flat_map(|id| additions_of(*id)) {
                    *expected.entry(format!("i{item}")).or_default() += quantity;
                }
                let expected = serde_json::to_string(&expected).unwrap();
                assert_eq!(replica.view(), expected, "seed {seed}, step {step}");
            }
        }
    }
}

#[test]
fn array_with_a_scope_removes_what_was_read_and_its_own_additions() {
    let (mut a, mut b) = two_replicas();
    let read = a.does(GUEST_CART).dot();
    a.receive(b.does(r#"[{"add":"apple","quantity":100},{"add":"pear","quantity":100}]"#));
    let operations = r#"[
        {"add":"apple"}, {"remove":"apple"},
        {"remove":"fig"}, {"add":"fig","quantity":4},
        {"add":"pear"}, {"set":"pear","quantity":5}, {"add":"pear","quantity":2},
        {"add":"plum"}
    ]"#;
    a.does(&scoped(&read, operations));
    assert_eq!(meet(&mut a, &mut b), r#"{"apple":100,"fig":4,"pear":107,"plum":1}"#);
}

/// The node recognizes this error by its prefix.
#[test]
fn inseparable_removal_keeps_its_prefix() {
    let (mut a, _) = two_replicas();
    let read = a.does(GUEST_CART).dot();
    for _ in 0..MAX_ADDITIONS {
        a.does(GUEST_CART);
    }
    let error = a.apply(&scoped(&read, r#"[{"add":"plum"},{"remove":"fig"}]"#)).unwrap_err();
    assert!(error.starts_with("inseparable: "), "{error}");
}
