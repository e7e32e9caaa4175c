//! The results of concurrent saves.

use kinfold_document::{Document, Rule};
use kinfold_reconciler::document::{Base, DocumentType, Format, Write, WriteError};
use kinfold_reconciler::json::text;
use kinfold_reconciler::options::{self, Configurable};
use kinfold_reconciler::{DataType, Outcome, testing};
use serde_json::{Value, json};

use crate::replica::{Doc, Replica, parse, set_fields};

/// Two clients read `base`, and send `first` and then `second`, each a document or a JSON Patch: through
/// one replica, and through two.
#[track_caller]
pub fn check([base, first, second]: [&str; 3], expected: &str, conflicts: &str) -> Replica {
    let mut one = Replica::with(base);
    let (seen, mut other) = (one.context.clone(), one.fork(2));
    let send = |replica: &mut Replica, body: &str| {
        let format = if body.starts_with(r#"[{"op":"#) { Format::JsonPatch } else { Format::Whole };
        replica.write(format, body, Some(&seen)).unwrap();
    };
    send(&mut one, first);
    let (mut same, mut reversed) = (one.clone(), one.clone());
    send(&mut same, second);
    send(&mut other, second);
    reversed.receive(&other);
    other.receive(&one);
    for (replica, way) in
        [(&same, "one replica"), (&reversed, "two replicas"), (&other, "the other replica")]
    {
        assert_eq!(
            (replica.json(), replica.conflicts()),
            (parse(expected), parse(conflicts)),
            "{way}"
        );
    }
    same
}

#[test]
fn different_fields_merge_at_any_depth() {
    check(
        [
            r#"{"a":1,"b":1,"o":{"x":1,"y":1,"z":1}}"#,
            r#"{"a":2,"o":{"x":2,"y":1,"z":1}}"#,
            r#"{ "o": {"y":2, "x":1, "n":null}, "b":1, "a":1.0 }"#,
        ],
        r#"{"a":2,"o":{"n":null,"x":2,"y":2}}"#,
        "[]",
    );
    check(["{}", r#"{"o":{"a":1}}"#, r#"{"o":{"b":1}}"#], r#"{"o":{"a":1,"b":1}}"#, "[]");
    check([r#"{"a":1}"#, r#"{"a":2}"#, r#"{"a":2}"#], r#"{"a":2}"#, "[]");
}

#[test]
fn later_write_wins_and_writing_the_field_resolves_the_conflict() {
    let documents = [r#"{"a/b":1,"c":1}"#, r#"{"a/b":{"x":1},"c":1}"#, r#"{"a/b":"s","c":1}"#];
    let conflicts = r#"[{"path":"/a~1b","values":["s",{"x":1}]}]"#;
    let mut replica = check(documents, documents[2], conflicts);
    replica.save(r#"{"a/b":"s","c":2}"#);
    assert_eq!(replica.conflicts(), parse(conflicts));
    replica.patch(r#"{"a/b":"s"}"#);
    assert_eq!((replica.json(), replica.conflicts()), (json!({"a/b": "s", "c": 2}), json!([])));
}

#[test]
fn change_wins_over_the_removal_of_its_field() {
    let conflicts = r#"[{"path":"/a","removed":1,"values":[2,null]}]"#;
    check([r#"{"a":1}"#, r#"{"a":2}"#, "{}"], r#"{"a":2}"#, conflicts);
    check([r#"{"a":1}"#, "{}", r#"{"a":2}"#], r#"{"a":2}"#, conflicts);
}

#[test]
fn null_that_replaced_nothing_loses() {
    let documents = [r#"{"a":1,"b":null}"#, r#"{"a":null,"b":{"c":1}}"#];
    check(["{}", documents[0], documents[1]], r#"{"a":1,"b":{"c":1}}"#, "[]");
    let [first, second] = documents.map(|document| format!(r#"{{"o":{document}}}"#));
    check(["{}", &first, &second], r#"{"o":{"a":1,"b":{"c":1}}}"#, "[]");
    check([r#"{"o":{}}"#, "{}", r#"{"o":{"a":null}}"#], "{}", "[]");
    let cleared = r#"{"a":null}"#;
    check([r#"{"a":1}"#, r#"{"a":2}"#, cleared], cleared, r#"[{"path":"/a","values":[null,2]}]"#);

    set_fields(r#"{"/a":"sum","/b":{"order":[1,2]}}"#);
    check(["{}", r#"{"a":5,"b":1}"#, r#"{"a":null,"b":null}"#], r#"{"a":5,"b":1}"#, "[]");
}

#[test]
fn sum_rounds_floating_point_residue() {
    set_fields(r#"{"/n":"sum"}"#);
    for (saved, read) in [
        ("-3.552713678800501e-15", "-3.553e-15"),
        ("0.30000000000000004", "0.30000000000000004"),
        ("0.0000000000000000005", "1e-18"),
        ("-1e-300", "0"),
        ("9999999999999999999.0000000000000000004", "9999999999999999999"),
    ] {
        let mut replica = Replica::with(r#"{"n":10}"#);
        replica.save(&format!(r#"{{"n":{saved}}}"#));
        assert_eq!(replica.json(), parse(&format!(r#"{{"n":{read}}}"#)), "{saved}");
    }
    for number in ["1e19", "-1e300", "9999999999999999999.9999999999999999995"] {
        let result =
            Replica::with("{}").write(Format::Patch, &format!(r#"{{"n":{number}}}"#), None);
        assert!(matches!(result, Err(WriteError::Unprocessable(_))), "{number}");
    }
}

#[test]
fn removed_object_leaves_no_fragment() {
    let (base, changed) = (r#"{"o":{"x":1,"y":1}}"#, r#"{"o":{"x":2,"y":1}}"#);
    let conflicts = r#"[{"path":"/o","removed":0,"values":[null,{"x":2,"y":1}]}]"#;
    check([base, changed, "{}"], "{}", conflicts);
    let mut replica = check([base, "{}", changed], "{}", conflicts);
    replica.patch(r#"{"o":null}"#);
    assert_eq!((replica.json(), replica.conflicts()), (json!({}), json!([])));
}

#[test]
fn arrays_merge_by_id_or_position() {
    check(["[1,2,3]", "[0,1,2,3]", "[1,3,4]"], "[0,1,3,4]", "[]");
    check(["[1]", "[1,2]", "[1,2]"], "[1,2]", "[]");
    check(
        [
            r#"[{"id":1,"a":1,"b":1},{"id":2}]"#,
            r#"[{"id":2},{"id":1,"a":2,"b":1}]"#,
            r#"[{"id":1,"a":1,"b":2},{"id":2}]"#,
        ],
        r#"[{"id":2},{"id":1,"a":2,"b":2}]"#,
        "[]",
    );
    check(
        [r#"[{"a":1,"b":1}]"#, r#"[{"a":2,"b":1}]"#, r#"[{"a":1,"b":2}]"#],
        r#"[{"a":1,"b":2}]"#,
        r#"[{"path":"/0","values":[{"a":1,"b":2},{"a":2,"b":1}]}]"#,
    );
}

#[test]
fn concurrent_insertions_do_not_interleave() {
    let mut one = Replica::with("[0,9]");
    let mut other = one.fork(2);
    for (replica, first) in [(&mut one, 10), (&mut other, 20)] {
        for last in first..first + 3 {
            replica.save(
                &json!(Vec::from_iter([0].into_iter().chain(first..=last).chain([9]))).to_string(),
            );
        }
    }
    one.receive(&other);
    let orders = [json!([0, 10, 11, 12, 20, 21, 22, 9]), json!([0, 20, 21, 22, 10, 11, 12, 9])];
    assert!(orders.contains(&one.json()), "{}", one.text());
}

#[test]
fn policies_merge_without_a_conflict() {
    set_fields(
        r#"{"/n":"sum","/l":"index","/l/*/s":"max","/low":"min","/tags":"set","/bio":"text","/status":{"order":["a","b","c"]}}"#,
    );
    for (field, [base, first, second], expected) in [
        ("n", ["10", "15", "7"], "12"),
        ("n", ["0.1", "0.2", "0.2"], "0.3"),
        ("l", [r#"[{"s":1}]"#, r#"[{"s":10}]"#, r#"[{"s":9}]"#], r#"[{"s":10}]"#),
        ("low", ["5", "1", "3"], "1"),
        ("tags", [r#"["a","b"]"#, r#"["c","b","c"]"#, r#"["d","a","b"]"#], r#"["b","c","d"]"#),
        (
            "bio",
            [r#""one two""#, r#""zero one two""#, r#""one two three""#],
            r#""zero one two three""#,
        ),
        ("status", [r#""a""#, r#""c""#, r#""b""#], r#""c""#),
    ] {
        let document = |value| format!(r#"{{"{field}":{value}}}"#);
        check([&document(base), &document(first), &document(second)], &document(expected), "[]");
    }
}

#[test]
fn whole_value_is_replaced_as_one() {
    set_fields(r#"{"/p":"whole"}"#);
    check(
        [r#"{"p":{"x":0,"y":0}}"#, r#"{"p":{"x":1,"y":0}}"#, r#"{"p":{"x":0,"y":1}}"#],
        r#"{"p":{"x":0,"y":1}}"#,
        r#"[{"path":"/p","values":[{"x":0,"y":1},{"x":1,"y":0}]}]"#,
    );
}

#[test]
fn later_write_may_lower_a_maximum_but_not_an_order() {
    set_fields(r#"{"/m":"max","/o":{"order":["a","b"]},"/n":"sum"}"#);
    let mut replica = Replica::with(r#"{"m":9,"o":"b"}"#);
    replica.save(r#"{"m":1,"o":"a"}"#);
    assert_eq!(replica.json(), json!({"m": 1, "o": "b"}));
    assert_eq!(replica.report.kept_field.as_deref(), Some("/o"));
    for (patch, path) in [(r#"{"o":"z"}"#, "/o"), (r#"{"n":"1"}"#, "/n")] {
        let error = replica.write(Format::Patch, patch, None).unwrap_err();
        assert!(
            matches!(&error, WriteError::Unprocessable(message) if message.contains(path)),
            "{error:?}"
        );
    }
}

#[test]
fn states_merge_whatever_their_options_were() {
    let mut one = Replica::with(r#"{"n":10,"s":[1],"t":"a"}"#);
    let mut other = one.fork(2);
    other.save(r#"{"n":20,"s":[1,3],"t":"b"}"#);
    set_fields(r#"{"/n":"sum","/s":"set","/t":"text"}"#);
    one.save(r#"{"n":11,"s":[1,2],"t":"a c"}"#);
    let mut with_options = one.clone();
    with_options.receive(&other);
    set_fields("{}");
    one.receive(&other);
    assert_eq!(one.state, with_options.state);
    assert_eq!(one.json(), json!({"n": 11, "s": [1, 2, 3], "t": "a c"}));
    assert_eq!(
        one.conflicts(),
        json!([{"path": "/n", "values": [11, 20]}, {"path": "/t", "values": ["a c", "b"]}])
    );
}

#[test]
fn numbers_are_read_as_they_were_written() {
    let json = r#"{"a":18446744073709551617,"b":[0.1000000000000000000001,1.0,1E2,-0.0],"c":2.50}"#;
    assert_eq!(Replica::with(json).text(), json);
    let mut imported = Replica::new(1);
    imported.state = Some(json.into());
    imported.patch(r#"{"d":3.0}"#);
    assert_eq!(imported.text(), json.replace('}', r#","d":3.0}"#));
}

#[test]
fn saving_an_equal_number_is_no_change() {
    set_fields(r#"{"/s":"set","/w":"whole","/o":{"order":[1,2]},"/n":"sum"}"#);
    let document = |one: &str, two: &str| {
        let long = "x".repeat(50);
        format!(
            r#"{{"a":{one},"l":[{one},{{"id":{two},"x":{one}}},[{one}]],"n":{two},"o":{two},"s":[{one}],"w":{{"{long}":{one}}}}}"#
        )
    };
    let mut replica = Replica::with(&document("1.0", "2.0"));
    let (seen, before) = (replica.context.clone(), replica.text());
    replica.save(&document("1", "20e-1"));
    assert_eq!((replica.text(), replica.report.changes_sum), (before, false));
    replica.save(&document("7.0", "2"));
    let changed = replica.text();
    replica.put(&document("1", "2"), &seen);
    replica.put(&document("7", "2").replace(r#""id":2"#, r#""id":2.00"#), &seen);
    assert_eq!(replica.conflicts(), json!([]));
    let normalized = |json: &str| text::normalized(json).into_owned();
    assert_eq!(normalized(&replica.text()), normalized(&changed));
}

#[test]
fn imports_of_one_value_merge_whatever_its_spelling() {
    let imports = [r#"{"l":[1.0,2]}"#, r#"{"l":[1,2]}"#].map(|json| {
        let mut replica = Replica::new(1);
        replica.state = Some(json.into());
        replica
    });
    for [first, second] in [[0, 1], [1, 0]] {
        let mut edited = imports[first].clone();
        edited.patch(r#"[{"op":"remove","path":"/l/1"}]"#);
        let joined = testing::join::<Doc>(&[edited.bytes(), imports[second].bytes()]);
        assert_eq!(testing::view::<Doc>(&joined), r#"{"l":[1.0]}"#);
    }
}

#[test]
fn put_without_a_context_reports_whether_it_has_all_fields() {
    for (saved, has_all) in [
        (r#"{"a":2,"l":[{}],"o":{"x":1,"y":1}}"#, true),
        (r#"{"a":1,"l":[],"o":null}"#, true),
        (r#"{"l":[{"x":1}],"o":{"x":1}}"#, false),
        (r#"{"a":1,"l":[{"x":1}],"o":{"y":1}}"#, false),
    ] {
        let mut replica = Replica::with(r#"{"a":1,"l":[{"x":1}],"o":{"x":1}}"#);
        replica.write(Format::Whole, saved, None).unwrap();
        assert_eq!((replica.text(), replica.report.is_copy_complete), (saved.into(), has_all));
    }
}

#[test]
fn plain_siblings_become_one_document() {
    let siblings = [(br#"{"a":1,"b":1}"#, 2), (br#"{"a":2,"c":1}"#, 1)];
    let siblings = siblings.map(|(value, time)| testing::sibling(Some(value), time, time as u8, 1));
    let mut replica = Replica::new(3);
    replica.state = Doc::fold(&testing::item(), &siblings).unwrap().into_value();
    assert_eq!(replica.json(), json!({"a": 1, "b": 1, "c": 1}));
    assert_eq!(replica.conflicts(), json!([{"path": "/a", "values": [1, 2]}]));
    assert!(Doc::read(b"not JSON").is_err());
}

#[test]
fn delete_wins_only_if_the_table_says_so() {
    let mut replica = Replica::with(r#"{"a":1}"#);
    let siblings =
        [testing::sibling(None, 1, 1, 2), testing::sibling(Some(replica.bytes()), 2, 2, 1)];
    assert!(matches!(Doc::fold(&testing::item(), &siblings), Ok(Outcome::Merged(_))));

    options::set(br#"{"on_delete":"delete-wins"}"#);
    assert_eq!(Doc::fold(&testing::item(), &siblings), Ok(Outcome::Deleted));
    let create = Write {
        body: br#"{"b":1}"#.into(),
        format: Format::Whole,
        incarnation: 1,
        ..Write::default()
    };
    let stale = Write { base: Base::Read(Vec::new()), predates_deletion: true, ..create.clone() };
    let mut other = Replica::new(2);
    assert_eq!(other.submit(&stale), Err(WriteError::Deleted));
    other.submit(&create).unwrap();
    replica.patch(r#"{"c":1}"#);
    replica.receive(&other);
    assert_eq!(replica.json(), json!({"b": 1}));
}

#[test]
fn bad_options_name_their_place() {
    for (options, place) in [
        (r#"{"fields":{"coins":"sum"}}"#, "\"coins\": a JSON Pointer starts with /"),
        (r#"{"fields":{"/a":"add"}}"#, "\"/a\": \"add\" is no policy"),
        (r#"{"fields":{"/a":{"order":[1,1]}}}"#, "each once"),
        (r#"{"fields":{"/a":{"key":"/sku"}}}"#, "the name of one field"),
        (r#"{"on_delete":1}"#, "on_delete is 1"),
        (r#"{"field":{}}"#, "unknown key \"field\""),
    ] {
        let error = Doc::check_options(options.as_bytes()).unwrap_err();
        assert!(error.contains(place), "{error}");
    }
}

struct Longest;

impl Rule for Longest {
    const SUMMARY: &str = "The longest title wins";

    fn resolve(path: &str, values: &[Value]) -> Option<Value> {
        let longest = values.iter().max_by_key(|value| value.as_str().map(str::len));
        longest.filter(|_| path == "/title").cloned()
    }
}

#[test]
fn rule_decides_only_the_view() {
    let mut replica = Replica::with("{}");
    let seen = replica.context.clone();
    replica.put(r#"{"n":1,"title":"long"}"#, &seen);
    replica.put(r#"{"n":2,"title":"a"}"#, &seen);
    let view = Document::<Longest>::read(replica.bytes()).unwrap();
    assert_eq!((&view.body[..], view.conflicts), (&br#"{"n":2,"title":"long"}"#[..], 1));
    testing::check_editable_by_meaning::<Document<Longest>>();
}

#[test]
fn max_and_min_compare_timestamps_as_times() {
    set_fields(r#"{"/last":"max","/first":"min"}"#);
    for [earlier, later] in [
        ["2027-01-05T12:00:00Z", "2027-01-05T12:00:00.500000Z"],
        ["2027-01-05T12:00:00.25Z", "2027-01-05T12:00:00.3+00:00"],
        ["2027-01-05T12:00:00+01:00", "2027-01-05T11:30:00Z"],
        ["2028-03-01T00:30:00+01:00", "2028-02-29 23:45:00Z"],
        ["2027-01-01T01:00:00Z", "2026-12-31T20:30:00-05:00"],
        // Other strings are compared as text.
        ["2027-01-05T12:00:00Z", "never"],
        ["2027-01-05", "2027-01-06"],
    ] {
        let [one, other] = [earlier, later].map(|it| json!({"first": it, "last": it}).to_string());
        let expected = json!({"first": earlier, "last": later}).to_string();
        check(["{}", &one, &other], &expected, "[]");
        check(["{}", &other, &one], &expected, "[]");
    }
}

#[test]
fn removal_after_an_own_edit_conflicts_with_an_unseen_edit_of_a_text_or_sum() {
    set_fields(r#"{"/cell/text":"text","/cell/sum":"sum"}"#);
    for (field, [base, unseen, own, merged]) in [
        (
            "text",
            ["one two", "one two three", "zero one two", "zero one two three"].map(Value::from),
        ),
        ("sum", [10, 15, 7, 12].map(Value::from)),
    ] {
        let document = |value: &Value| json!({"cell": {field: value}}).to_string();
        let mut replica = Replica::with(&document(&base));
        let mut seen = replica.context.clone();
        replica.put(&document(&unseen), &seen);
        seen.insert(replica.put(&document(&own), &seen));
        replica.put("{}", &seen);
        let conflict = json!({"path": "/cell", "removed": 0, "values": [null, {field: merged}]});
        assert_eq!((replica.json(), replica.conflicts()), (json!({}), json!([conflict])));
    }
}

#[test]
fn stale_saves_of_a_text_stay_small_and_each_version_stays_usable() {
    set_fields(r#"{"/t":"text"}"#);
    let base = "word ".repeat(2_000);
    let document = |text: &str| json!({"t": text}).to_string();
    let mut replica = Replica::with(&document(&base));
    let (first, mut reads) = (replica.context.clone(), Vec::new());
    for number in 0..20 {
        replica.put(&document(&format!("{base}<{number}> ")), &first);
        reads.push((replica.context.clone(), replica.json()));
    }
    for (number, (seen, read)) in reads.iter().enumerate() {
        replica.put(&document(&format!("[{number}] {}", read["t"].as_str().unwrap())), seen);
    }
    let text = replica.text();
    for mark in (0..20).flat_map(|number| [format!("<{number}>"), format!("[{number}]")]) {
        assert_eq!(text.matches(&mark).count(), 1, "{mark}");
    }
    assert!(replica.bytes().len() < 5 * base.len(), "{}", replica.bytes().len());
}
