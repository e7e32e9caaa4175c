//! Tests the checker with linearizable and non-linearizable histories.

use super::*;

fn bytes(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

fn operation(begun: u64, ended: u64, ask: Asked, told: Told) -> Operation {
    Operation { client: "someone".into(), begun, ask, answer: Some((ended, told)) }
}

fn put_if(condition: Condition, value: &str) -> Asked {
    Asked::Put { value: bytes(value), condition }
}

fn put(begun: u64, ended: u64, value: &str, version: u64) -> Operation {
    operation(begun, ended, put_if(Condition::None, value), done(version))
}

fn done(version: u64) -> Told {
    Told::Verdict(Verdict::Done { version: Version(version) })
}

fn unmet(version: Option<u64>) -> Told {
    Told::Verdict(Verdict::Unmet { version: version.map(Version) })
}

fn delete(begun: u64, ended: u64, version: u64) -> Operation {
    let ask = Asked::Delete { condition: Condition::None };
    operation(begun, ended, ask, done(version))
}

fn get(begun: u64, ended: u64, seen: Option<(&str, u64)>) -> Operation {
    let item = seen.map(|(value, version)| (Version(version), bytes(value)));
    operation(begun, ended, Asked::Get, Told::Item(item))
}

fn lost(begun: u64, ask: Asked) -> Operation {
    Operation { client: "someone".into(), begun, ask, answer: None }
}

#[track_caller]
fn possible(operations: &[Operation]) {
    if let Err(impossible) = check(operations) {
        panic!("{impossible}");
    }
}

/// Asserts that the history is not linearizable, and that the minimal counterexample has this many
/// operations.
#[track_caller]
fn impossible(operations: &[Operation], shown: usize) {
    let found = check(operations).expect_err("no order explains this");
    assert_eq!(found.operations.len(), shown, "{found}");
}

#[test]
fn what_overlaps_may_be_in_either_order() {
    possible(&[
        get(0, 9, None),
        put(1, 5, "a", 3),
        put(2, 6, "b", 2),
        get(3, 9, Some(("b", 2))),
        get(3, 9, Some(("a", 3))),
    ]);
    possible(&[put(1, 2, "a", 1), delete(3, 4, 2), get(5, 6, None)]);
    possible(&[get(0, 50, None), put(0, 100, "a", 1), get(51, 52, None)]);
}

#[test]
fn reads_are_neither_old_nor_from_the_future() {
    impossible(&[put(1, 2, "a", 1), get(3, 4, None)], 2);
    let old = [put(1, 2, "a", 1), put(3, 4, "b", 2), get(5, 6, Some(("a", 1)))];
    impossible(&old, 3);
    impossible(&[get(1, 2, Some(("a", 1))), put(3, 4, "a", 1)], 1);
    let back = [put(1, 9, "a", 1), get(2, 3, Some(("a", 1))), get(4, 5, None)];
    impossible(&back, 3);
    // A stale read may return an earlier state, but not a value that was never written.
    possible(&[put(1, 2, "a", 1), get(0, 4, None)]);
    impossible(&[put(1, 2, "a", 1), get(0, 4, Some(("b", 1)))], 1);
}

#[test]
fn versions_only_rise() {
    impossible(&[put(1, 2, "a", 5), put(3, 4, "b", 4)], 2);
    impossible(&[put(1, 4, "a", 5), put(3, 6, "b", 5)], 2);
    let deleted = [put(1, 2, "a", 5), delete(3, 4, 6), put(5, 6, "b", 6)];
    impossible(&deleted, 2);
}

#[test]
fn conditions_hold_when_they_are_said_to() {
    let absent =
        |begun, value, told| operation(begun, begun + 10, put_if(Condition::Absent, value), told);
    possible(&[absent(1, "a", done(1)), absent(2, "b", unmet(Some(1)))]);
    impossible(&[absent(1, "a", done(1)), absent(2, "b", done(2))], 2);
    impossible(&[absent(1, "a", unmet(None))], 1);
    let is = |version: u64| Condition::Is(vec![Version(version)]);
    let swap = |version, told| operation(5, 6, put_if(is(version), "b"), told);
    possible(&[put(1, 2, "a", 1), swap(1, done(2))]);
    impossible(&[put(1, 2, "a", 1), swap(1, unmet(Some(1)))], 1);
    impossible(&[put(1, 2, "a", 1), put(3, 4, "c", 2), swap(1, done(3))], 2);
}

#[test]
fn what_got_no_answer_may_have_happened() {
    let lost_put = lost(1, put_if(Condition::None, "a"));
    let lost_delete = |begun| {
        let condition = Condition::None;
        lost(begun, Asked::Delete { condition })
    };
    possible(&[lost_put.clone(), get(2, 3, None), get(4, 5, Some(("a", 7)))]);
    // The indeterminate put may have been applied and then overwritten.
    let refused = operation(3, 4, put_if(Condition::Absent, "b"), unmet(Some(7)));
    possible(&[lost_put.clone(), refused.clone()]);
    impossible(std::slice::from_ref(&refused), 1);
    let delete_something = delete(3, 4, 9);
    possible(&[lost_put.clone(), delete_something.clone()]);
    impossible(&[delete_something], 1);
    possible(&[put(1, 2, "b", 1), lost_delete(3), get(4, 5, None)]);
    // An indeterminate write takes effect at most once, and not before its invocation.
    let twice =
        [put(0, 1, "b", 1), lost_delete(2), get(3, 4, None), put(5, 6, "c", 2), get(7, 8, None)];
    assert!(check(&twice).is_err());
    assert!(check(&[put(1, 2, "b", 1), get(3, 4, None), lost_delete(5)]).is_err());
}

#[test]
fn long_histories_take_no_time() {
    let mut operations = Vec::new();
    for round in 0..3_000_u64 {
        let (at, value) = (round * 10, format!("{round}"));
        let put = |value: &str| put_if(Condition::None, value);
        operations.push(operation(at, at + 12, put(&value), done(2 * round + 1)));
        operations.push(get(at + 1, at + 14, Some((&value, 2 * round + 1))));
        operations.push(get(at + 12, at + 14, Some((&value, 2 * round + 1))));
        if round % 10 == 0 {
            operations.push(lost(at, put("lost")));
        }
    }
    possible(&operations);
    operations.push(get(20_000, 20_001, Some(("7", 15))));
    // The counterexample consists of two reads and the writes that they observed.
    impossible(&operations, 4);
}

#[test]
fn one_lost_write_may_have_made_way_for_another() {
    let first = put(1, 2, "a", 1);
    let condition = Condition::None;
    let delete = lost(3, Asked::Delete { condition });
    let create = lost(4, put_if(Condition::Absent, "b"));
    let seen = get(5, 6, Some(("b", 3)));
    possible(&[first.clone(), delete, create.clone(), seen.clone()]);
    impossible(&[first.clone(), create, seen.clone()], 3);
    let unseen = lost(3, put_if(Condition::None, "x"));
    let swap = lost(4, put_if(Condition::Is(vec![Version(2)]), "b"));
    possible(&[first.clone(), unseen, swap.clone(), seen.clone()]);
    impossible(&[first, swap, seen], 3);
}

#[test]
fn a_lost_write_that_somebody_saw_is_kept_for_its_place() {
    possible(&[
        lost(1, put_if(Condition::None, "a")),
        lost(2, put_if(Condition::None, "b")),
        operation(3, 4, put_if(Condition::Exists, "c"), done(4)),
        get(5, 6, Some(("a", 5))),
    ]);
}
