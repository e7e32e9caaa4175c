//! Policies of fields that were removed or rewritten while another client changed them.

use kinfold_reconciler::document::{Format, WriteError};
use serde_json::{Value, json};

use crate::replica::{Replica, set_fields};

/// Applies `writes` without a context, and a concurrent save of `stale`, through each assignment of the
/// writes to two replicas. Returns the document and its conflicts.
#[track_caller]
fn race(base: &Value, writes: &[(Format, Value)], stale: &Value) -> (Value, Value) {
    let mut results = Vec::new();
    for choices in 0..4 << writes.len() {
        let first = Replica::with(&base.to_string());
        let (seen, mut replicas) = (first.context.clone(), [first.fork(2), first]);
        let (is_isolated, mut stale_replica) =
            (choices & 1 == 1, replicas[choices >> 1 & 1].fork(3));
        for (index, (format, body)) in writes.iter().enumerate() {
            let target = choices >> (index + 2) & 1;
            replicas[target].write(*format, &body.to_string(), None).unwrap();
            let written = replicas[target].clone();
            replicas[1 - target].receive(&written);
        }
        if !is_isolated {
            stale_replica = replicas[choices >> 1 & 1].clone();
        }
        stale_replica.put(&stale.to_string(), &seen);
        stale_replica.receive(&replicas[0]);
        results.push((stale_replica.json(), stale_replica.conflicts()));
    }
    results.dedup();
    assert_eq!(results.len(), 1, "{results:?}");
    results.remove(0)
}

#[test]
fn sum_counts_each_change_once() {
    set_fields(r#"{"/n":"sum","/o/n":"sum","/l/*/n":"sum"}"#);
    let patch = |body| (Format::MergePatch, body);
    let writes = [patch(json!({"n": null})), patch(json!({"n": 20}))];
    assert_eq!(race(&json!({"n": 10}), &writes, &json!({"n": 7})), (json!({"n": 17}), json!([])));
    let twice = [writes.clone(), writes].concat();
    assert_eq!(race(&json!({"n": 10}), &twice, &json!({"n": 7})).0, json!({"n": 17}));

    let nested = |n: u8| json!({"o": {"n": n}});
    let writes = [patch(json!({"o": null})), patch(nested(20))];
    assert_eq!(race(&nested(10), &writes, &nested(7)).0, nested(17));

    let lines = |n: u8| json!([{"id": 1, "n": n}]);
    let writes = [(Format::Whole, json!({"l": lines(10), "x": 1}))];
    let result = race(&json!({"l": lines(10), "x": 1}), &writes, &json!({"l": lines(15), "x": 1}));
    assert_eq!(result, (json!({"l": lines(15), "x": 1}), json!([])));
}

#[test]
fn two_clients_that_write_a_removed_sum_cancel_it_once() {
    set_fields(r#"{"/n":"sum"}"#);
    let mut one = Replica::with(r#"{"n":100}"#);
    one.patch(r#"{"n":null}"#);
    let mut other = one.fork(2);
    one.patch(r#"{"n":7}"#);
    other.patch(r#"{"n":8}"#);
    one.receive(&other);
    assert_eq!(one.json(), json!({"n": 15}));
}

#[test]
fn edit_of_a_replaced_text_is_a_conflict() {
    set_fields(r#"{"/t":"text"}"#);
    let writes = [json!("old one"), Value::Null, json!("new"), json!("new text")];
    let writes = writes.map(|text| (Format::MergePatch, json!({"t": text})));
    let (document, conflicts) = race(&json!({"t": "old"}), &writes[1..], &json!({"t": "very old"}));
    assert_eq!(document, json!({"t": "very old"}));
    assert_eq!(conflicts, json!([{"path": "/t", "values": ["very old", "new text"]}]));
    let untouched = race(&json!({"t": "old"}), &writes, &json!({"t": "old", "x": 1}));
    assert_eq!(untouched, (json!({"t": "new text", "x": 1}), json!([])));
}

#[test]
fn client_whose_restored_item_has_lost_cannot_edit_the_successor() {
    let mut one = Replica::with(r#"{"old":1}"#);
    let seen = one.context.clone();
    one.delete();
    let mut other = one.fork(2);
    one.put(r#"{"old":2}"#, &seen);
    let restored = one.context.clone();
    other.write(Format::Whole, r#"{"new":1}"#, None).unwrap();
    one.receive(&other);
    assert_eq!(one.conflicts(), json!([{"path": "", "values": [{"new": 1}, {"old": 2}]}]));
    assert_eq!(
        one.write(Format::Whole, r#"{"old":3}"#, Some(&restored)),
        Err(WriteError::VersionTooOld)
    );
}

#[test]
fn client_that_has_not_read_the_item_cannot_misapply_a_change() {
    let mut replica = Replica::with(r#"{"n":10,"name":"Ada"}"#);
    let patched = [replica.write(Format::MergePatch, r#"{"name":"Bob"}"#, None).unwrap()].into();
    for (format, body) in [(Format::MergePatch, r#"{"b":1}"#), (Format::Whole, r#"{"name":"Cy"}"#)]
    {
        assert_eq!(
            replica.write(format, body, Some(&patched)),
            Err(WriteError::VersionTooOld),
            "{body}"
        );
    }
}
