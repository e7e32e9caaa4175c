//! Tests the checker with linearizable and non-linearizable histories.

mod exhaustive;

use super::*;

fn bytes(value: &str) -> Bytes {
    Bytes::copy_from_slice(value.as_bytes())
}

fn operation(
    invoked_at: u64,
    completed_at: u64,
    request: RegisterRequest,
    response: RegisterResponse,
) -> Operation {
    Operation {
        client: "someone".into(),
        invoked_at,
        request,
        response: Some((completed_at, response)),
    }
}

fn put_if(condition: Condition, value: &str) -> RegisterRequest {
    RegisterRequest::Put { value: bytes(value), condition }
}

fn put(invoked_at: u64, completed_at: u64, value: &str, version: u64) -> Operation {
    operation(invoked_at, completed_at, put_if(Condition::None, value), write_succeeded(version))
}

fn write_succeeded(version: u64) -> RegisterResponse {
    RegisterResponse::Write(WriteOutcome::Done { version: Version(version) })
}

fn condition_failed(version: Option<u64>) -> RegisterResponse {
    RegisterResponse::Write(WriteOutcome::ConditionFailed { version: version.map(Version) })
}

fn delete(invoked_at: u64, completed_at: u64, version: u64) -> Operation {
    let request = RegisterRequest::Delete { condition: Condition::None };
    operation(invoked_at, completed_at, request, write_succeeded(version))
}

fn get(invoked_at: u64, completed_at: u64, read: Option<(&str, u64)>) -> Operation {
    let item = read.map(|(value, version)| (Version(version), bytes(value)));
    operation(invoked_at, completed_at, RegisterRequest::Get, RegisterResponse::Item(item))
}

fn indeterminate_operation(invoked_at: u64, request: RegisterRequest) -> Operation {
    Operation { client: "someone".into(), invoked_at, request, response: None }
}

#[track_caller]
fn assert_linearizable(operations: &[Operation]) {
    if let Err(violation) = check(operations) {
        panic!("{violation}");
    }
}

/// Asserts that the history is not linearizable, and that the minimal counterexample has
/// `counterexample_len` operations.
#[track_caller]
fn assert_violation(operations: &[Operation], counterexample_len: usize) {
    let violation = check(operations).expect_err("history should not be linearizable");
    assert_eq!(violation.operations.len(), counterexample_len, "{violation}");
}

#[test]
fn concurrent_operations_may_linearize_in_either_order() {
    assert_linearizable(&[
        get(0, 9, None),
        put(1, 5, "a", 3),
        put(2, 6, "b", 2),
        get(3, 9, Some(("b", 2))),
        get(3, 9, Some(("a", 3))),
    ]);
    assert_linearizable(&[put(1, 2, "a", 1), delete(3, 4, 2), get(5, 6, None)]);
    assert_linearizable(&[get(0, 50, None), put(0, 100, "a", 1), get(51, 52, None)]);
}

#[test]
fn stale_and_future_reads_are_violations() {
    assert_violation(&[put(1, 2, "a", 1), get(3, 4, None)], 2);
    let stale_read_history = [put(1, 2, "a", 1), put(3, 4, "b", 2), get(5, 6, Some(("a", 1)))];
    assert_violation(&stale_read_history, 3);
    assert_violation(&[get(1, 2, Some(("a", 1))), put(3, 4, "a", 1)], 1);
    let non_monotonic_history = [put(1, 9, "a", 1), get(2, 3, Some(("a", 1))), get(4, 5, None)];
    assert_violation(&non_monotonic_history, 3);
    // A stale read may return an earlier state, but not a value that was never written.
    assert_linearizable(&[put(1, 2, "a", 1), get(0, 4, None)]);
    assert_violation(&[put(1, 2, "a", 1), get(0, 4, Some(("b", 1)))], 1);
}

#[test]
fn non_increasing_versions_are_violations() {
    assert_violation(&[put(1, 2, "a", 5), put(3, 4, "b", 4)], 2);
    assert_violation(&[put(1, 4, "a", 5), put(3, 6, "b", 5)], 2);
    let history_with_delete = [put(1, 2, "a", 5), delete(3, 4, 6), put(5, 6, "b", 6)];
    assert_violation(&history_with_delete, 2);
}

#[test]
fn conditional_write_outcomes_must_match_state() {
    let put_if_absent = |invoked_at, value, response| {
        operation(invoked_at, invoked_at + 10, put_if(Condition::Absent, value), response)
    };
    assert_linearizable(&[
        put_if_absent(1, "a", write_succeeded(1)),
        put_if_absent(2, "b", condition_failed(Some(1))),
    ]);
    assert_violation(
        &[put_if_absent(1, "a", write_succeeded(1)), put_if_absent(2, "b", write_succeeded(2))],
        2,
    );
    assert_violation(&[put_if_absent(1, "a", condition_failed(None))], 1);
    let version_is = |version: u64| Condition::VersionIn(vec![Version(version)]);
    let compare_and_swap =
        |version, response| operation(5, 6, put_if(version_is(version), "b"), response);
    assert_linearizable(&[put(1, 2, "a", 1), compare_and_swap(1, write_succeeded(2))]);
    assert_violation(&[put(1, 2, "a", 1), compare_and_swap(1, condition_failed(Some(1)))], 1);
    assert_violation(
        &[put(1, 2, "a", 1), put(3, 4, "c", 2), compare_and_swap(1, write_succeeded(3))],
        2,
    );
}

#[test]
fn indeterminate_write_takes_effect_at_most_once() {
    let indeterminate_put = indeterminate_operation(1, put_if(Condition::None, "a"));
    let indeterminate_delete = |invoked_at| {
        let condition = Condition::None;
        indeterminate_operation(invoked_at, RegisterRequest::Delete { condition })
    };
    assert_linearizable(&[indeterminate_put.clone(), get(2, 3, None), get(4, 5, Some(("a", 7)))]);
    // The indeterminate put may have been applied and then overwritten.
    let rejected_put = operation(3, 4, put_if(Condition::Absent, "b"), condition_failed(Some(7)));
    assert_linearizable(&[indeterminate_put.clone(), rejected_put.clone()]);
    assert_violation(std::slice::from_ref(&rejected_put), 1);
    let successful_delete = delete(3, 4, 9);
    assert_linearizable(&[indeterminate_put.clone(), successful_delete.clone()]);
    assert_violation(&[successful_delete], 1);
    assert_linearizable(&[put(1, 2, "b", 1), indeterminate_delete(3), get(4, 5, None)]);
    // An indeterminate write takes effect at most once, and not before its invocation.
    let delete_applied_twice = [
        put(0, 1, "b", 1),
        indeterminate_delete(2),
        get(3, 4, None),
        put(5, 6, "c", 2),
        get(7, 8, None),
    ];
    assert!(check(&delete_applied_twice).is_err());
    assert!(check(&[put(1, 2, "b", 1), get(3, 4, None), indeterminate_delete(5)]).is_err());
}

#[test]
fn long_history_is_checked_quickly() {
    let mut operations = Vec::new();
    for round in 0..3_000_u64 {
        let (start_time, value) = (round * 10, format!("{round}"));
        let put = |value: &str| put_if(Condition::None, value);
        operations.push(operation(
            start_time,
            start_time + 12,
            put(&value),
            write_succeeded(2 * round + 1),
        ));
        operations.push(get(start_time + 1, start_time + 14, Some((&value, 2 * round + 1))));
        operations.push(get(start_time + 12, start_time + 14, Some((&value, 2 * round + 1))));
        if round % 10 == 0 {
            operations.push(indeterminate_operation(start_time, put("lost")));
        }
    }
    assert_linearizable(&operations);
    operations.push(get(20_000, 20_001, Some(("7", 15))));
    // The counterexample consists of two reads and the writes that they observed.
    assert_violation(&operations, 4);
}

#[test]
fn indeterminate_write_may_satisfy_condition_of_another() {
    let initial_put = put(1, 2, "a", 1);
    let condition = Condition::None;
    let delete = indeterminate_operation(3, RegisterRequest::Delete { condition });
    let put_if_absent = indeterminate_operation(4, put_if(Condition::Absent, "b"));
    let read = get(5, 6, Some(("b", 3)));
    assert_linearizable(&[initial_put.clone(), delete, put_if_absent.clone(), read.clone()]);
    assert_violation(&[initial_put.clone(), put_if_absent, read.clone()], 3);
    let unobserved_put = indeterminate_operation(3, put_if(Condition::None, "x"));
    let compare_and_swap =
        indeterminate_operation(4, put_if(Condition::VersionIn(vec![Version(2)]), "b"));
    assert_linearizable(&[
        initial_put.clone(),
        unobserved_put,
        compare_and_swap.clone(),
        read.clone(),
    ]);
    assert_violation(&[initial_put, compare_and_swap, read], 3);
}

#[test]
fn observed_indeterminate_write_is_reserved_for_its_read() {
    assert_linearizable(&[
        indeterminate_operation(1, put_if(Condition::None, "a")),
        indeterminate_operation(2, put_if(Condition::None, "b")),
        operation(3, 4, put_if(Condition::Exists, "c"), write_succeeded(4)),
        get(5, 6, Some(("a", 5))),
    ]);
}
