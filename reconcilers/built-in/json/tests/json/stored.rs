//! Conflicts in states that a node of release 0.8 has stored.

use serde_json::json;

use crate::replica::Replica;

/// Two clients have created `at`, as `[9.1,47.1]` and `[9.2,47.2]`.
const TWO_CREATIONS: &str = "\
    f50100f7a7e3add69599030110cb2e5bb70337b32093bc81f24f51a966010303f7a7e3add695990301302f0000ee\
    cfc6dbacabb206000001061f0000f7a7e3add6959903030100031002a38be2add695990300008f4700c555000182\
    0001c696c4dbacabb2060100026174028300029e8e01830003a8b90204830001008baff6f00503392e3183010100\
    d5d4a8a0020434372e3103000100e9f9caec0b018000038aab0103392e32000301010082d3deaa06018000038aab\
    010434372e3200";
/// One client has removed the first element of `l`, and another has set its `done`.
const REMOVED_ELEMENT: &str = "\
    f50100d1e2e4add69599030110cb2e5bb70337b320717061f00e5758d1010303d1e2e4add6959903017d7c0000a2\
    c5c9dbacabb206000001066c115b2262757920736f6d65206d696c6b225d00d1e2e4add6959903030100031002e5\
    e1e3add69599030000c24d00aa33000200016c010131000231070002022c02820001839b01840001839b01000100\
    89faf8c3090280026964013100047768617401091f3c1bc7433c79000001820001cac3c7dbacabb2060100016c01\
    030201013101850002849b01010004646f6e6501800003d4660474727565008300020089faf8c3090087e591ba0f\
    0132";

fn open(hex: &str) -> Replica {
    let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
    let mut replica = Replica::new(1);
    replica.state = Some((0..hex.len()).step_by(2).map(byte).collect());
    replica.context.insert((9, 1));
    replica
}

#[test]
fn two_creations_of_a_tuple_stay_a_conflict_until_the_next_edit() {
    let (mut replica, at) = (open(TWO_CREATIONS), json!([9.1, 47.1, 9.2, 47.2]));
    replica.receive(&open(TWO_CREATIONS));
    let conflict = json!({"path": "/at", "values": [at, [9.2, 47.2], [9.1, 47.1]]});
    assert_eq!((replica.json(), replica.conflicts()), (json!({"at": at}), json!([conflict])));
    replica.patch(r#"{"other":1}"#);
    assert_eq!((replica.json(), replica.conflicts()), (json!({"at": at, "other": 1}), json!([])));
}

#[test]
fn change_of_a_removed_element_is_listed_at_that_element() {
    let replica = open(REMOVED_ELEMENT);
    let values = json!([null, {"done": true, "id": 1, "what": "buy some milk"}]);
    let conflict = json!({"path": "/l/0", "removed": 0, "values": values});
    assert_eq!((replica.json(), replica.conflicts()), (json!({"l": [2]}), json!([conflict])));
}
