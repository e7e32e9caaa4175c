//! Both patch formats, and bad input.

use kinfold_reconciler::SampleRng;
use kinfold_reconciler::document::{DocumentType, Format, Write, WriteError};
use serde_json::{Value, json};

use crate::histories::random_value;
use crate::replica::{Doc, Replica, parse, seeds};

/// The algorithm of RFC 7396, section 2.
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else { return *target = patch.clone() };
    if !target.is_object() {
        *target = json!({});
    }
    let object = target.as_object_mut().unwrap();
    for (name, value) in fields {
        if value.is_null() {
            object.remove(name);
        } else {
            merge(object.entry(name).or_insert(Value::Null), value);
        }
    }
}

#[test]
fn merge_patch_follows_the_rfc() {
    let rng = &mut SampleRng::new(1);
    for _ in 0..300 {
        let mut expected = random_value(rng, 3);
        let mut replica = Replica::with(&expected.to_string());
        for _ in 0..5 {
            let patch = random_value(rng, 3);
            merge(&mut expected, &patch);
            replica.write(Format::MergePatch, &patch.to_string(), None).unwrap();
            assert_eq!(
                (replica.json(), replica.conflicts()),
                (expected.clone(), json!([])),
                "{patch}"
            );
        }
    }
}

/// Returns the JSON Pointer of a random value in a document.
fn random_pointer(rng: &mut SampleRng, value: &Value) -> String {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), value)).collect(),
        Value::Array(values) => {
            values.iter().zip(0..).map(|(value, n)| (format!("{n}"), value)).collect()
        }
        _ => Vec::new(),
    };
    if children.is_empty() || rng.below(4) == 0 {
        return String::new();
    }
    let (token, child) = &children[rng.below(children.len() as u64) as usize];
    format!("/{token}{}", random_pointer(rng, child))
}

#[test]
fn json_patch_has_the_same_result_as_on_plain_json() {
    for seed in seeds(150) {
        let rng = &mut SampleRng::new(seed);
        let mut replica =
            Replica::with(&json!({"a": [random_value(rng, 3), 1, {"id": 1}], "b": []}).to_string());
        for _ in 0..20 {
            // Each operation is applied alone to a new document, which has no history.
            let (mut expected, mut patch) = (replica.json(), Vec::new());
            for _ in 0..=rng.below(4) {
                let op = rng.pick(&["add", "add", "remove", "replace", "move", "move", "copy"]);
                let (path, from) = (random_pointer(rng, &expected), random_pointer(rng, &expected));
                let path = path + rng.pick(&["", "", "/-", "/0", "/id"]);
                let operation =
                    json!({"op": op, "path": path, "from": from, "value": random_value(rng, 2)});
                let mut plain = Replica::with(&expected.to_string());
                if !path.is_empty()
                    && plain.write(Format::JsonPatch, &json!([operation]).to_string(), None).is_ok()
                {
                    expected = plain.json();
                    patch.push(operation);
                }
            }
            let (before, seen) = (replica.text(), replica.context.clone());
            replica.patch(&json!(patch).to_string());
            replica.put(&before, &seen);
            assert_eq!(
                (replica.json(), replica.conflicts()),
                (expected, json!([])),
                "seed {seed}: {before} {patch:?}"
            );
        }
    }
}

#[test]
fn json_patch_has_all_six_operations() {
    let mut replica = Replica::with(r#"{"a":[1,2],"m~/":{"x":1}}"#);
    replica.patch(
        r#"[{"op":"test","path":"/a","value":[1.0,2]},{"op":"add","path":"/a/-","value":3},
            {"op":"remove","path":"/a/0"},{"op":"copy","from":"/m~0~1","path":"/a/1"},
            {"op":"move","from":"/m~0~1/x","path":"/y"},{"op":"replace","path":"/a/1/x","value":null}]"#,
    );
    assert_eq!(replica.json(), json!({"a": [2, {"x": null}, 3], "m~/": {}, "y": 1}));
}

#[test]
fn increment_is_exact_and_needs_a_sum() {
    crate::replica::set_fields(r#"{"/n":"sum","/l/*":"sum","/o/n":"sum"}"#);
    let increment =
        |path: &str, value: &str| format!(r#"{{"op":"incr","path":"{path}","value":{value}}}"#);
    let mut one = Replica::with(r#"{"l":[1],"x":1}"#);
    let mut other = one.fork(2);
    let operations =
        [increment("/n", "0.1"), increment("/n", "9007199254740993"), increment("/l/0", "-3")];
    for replica in [&mut one, &mut other] {
        replica.patch(&format!("[{}]", operations.join(",")));
    }
    one.receive(&other);
    assert_eq!(one.text(), r#"{"l":[-5],"n":18014398509481986.2,"x":1}"#);

    for (path, value, expected) in [
        ("/x", "1", "needs the policy \"sum\""),
        ("/n", "1e-19", "at most 18 decimals"),
        ("/n", "9999999999999999999", "below 10^19"),
        ("/n", "\"1\"", "must be a number"),
        ("/l/1", "1", "is not in an object"),
        ("/o/n", "1", "is not in an object"),
    ] {
        let error =
            one.write(Format::Patch, &format!("[{}]", increment(path, value)), None).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn indexes_refer_to_the_clients_version() {
    let mut replica = Replica::with(r#"["a","b"]"#);
    let seen = replica.context.clone();
    replica.patch(r#"[{"op":"add","path":"/0","value":"new"}]"#);
    replica.write(Format::JsonPatch, r#"[{"op":"remove","path":"/1"}]"#, Some(&seen)).unwrap();
    assert_eq!(replica.json(), json!(["new", "a"]));
}

#[test]
fn equal_concurrent_appends_both_stay() {
    let mut one = Replica::with("[]");
    let mut other = one.fork(2);
    for replica in [&mut one, &mut other] {
        replica.patch(r#"[{"op":"add","path":"/-","value":"click"}]"#);
    }
    one.receive(&other);
    assert_eq!(one.json(), json!(["click", "click"]));
}

#[test]
fn strict_table_stores_plain_json() {
    let mut replica = Replica::new(1);
    for (format, body) in [
        (Format::Whole, r#"{"z":1}"#),
        (Format::Whole, r#"{"b":1}"#),
        (Format::Patch, r#"{"a":2}"#),
    ] {
        replica
            .submit(&Write { body: body.into(), format, is_strict: true, ..Write::default() })
            .unwrap();
    }
    assert_eq!(replica.bytes(), br#"{"a":2,"b":1}"#);
}

#[test]
fn errors_name_their_place() {
    let mut replica = Replica::with("\u{feff}{\"a\":[1]}");
    let (deep, copies) =
        ("[".repeat(10_000), [r#"{"op":"copy","from":"/a","path":"/a/-"}"#; 25].join(","));
    let many = format!("[{}]", [r#"{"op":"test","path":"/a/0","value":1}"#; 1_001].join(","));
    for (format, body, is_conflict, expected) in [
        (Format::Whole, r#"{"a":1,}"#, false, "at byte 7"),
        (Format::Whole, r#"{"a":1,"a":2}"#, false, "\"a\""),
        (Format::Whole, &deep, false, "deep"),
        (Format::Patch, "1", false, "merge patch"),
        (
            Format::JsonPatch,
            r#"[{"op":"add","path":"a","value":1}]"#,
            false,
            "operation 0 of the patch: path \"a\"",
        ),
        (
            Format::JsonPatch,
            r#"[{"op":"remove","path":"/a/0"},{"op":"add","path":"/a"}]"#,
            false,
            "operation 1",
        ),
        (Format::JsonPatch, &format!("[{copies}]"), false, "2 MiB"),
        (Format::JsonPatch, &many, false, "at most 1000"),
        (
            Format::JsonPatch,
            r#"[{"op":"remove","path":"/a/01"}]"#,
            true,
            "\"/a/01\" does not exist",
        ),
        (Format::JsonPatch, r#"[{"op":"test","path":"/a/0","value":2}]"#, true, "fails its test"),
    ] {
        let message = match replica.write(format, body, None).unwrap_err() {
            WriteError::Conflict(message) if is_conflict => message,
            WriteError::Invalid(message) if !is_conflict => message,
            error => panic!("{expected}: {error:?}"),
        };
        assert!(message.contains(expected), "{message}");
    }
}

fn mutate(rng: &mut SampleRng, bytes: &mut Vec<u8>) {
    for _ in 0..=rng.below(2) {
        let (at, from) =
            (rng.below(bytes.len() as u64) as usize, rng.below(bytes.len() as u64) as usize);
        match rng.below(4) {
            0 => drop(bytes.remove(at)),
            1 => bytes.insert(at, bytes[from]),
            2 => bytes[at] = bytes[from],
            _ => bytes[at] = rng.below(256) as u8,
        }
    }
}

#[test]
fn damaged_patch_is_rejected_or_leaves_a_document() {
    let (rng, mut accepted) = (&mut SampleRng::new(2), 0);
    let base = Replica::with(r#"{"a":[1,{"id":1},[2]],"b":{"~":"é"}}"#);
    let patches = [
        r#"[{"op":"move","from":"/a/1","path":"/b/~0"},{"op":"copy","from":"/b","path":"/a/1/0"}]"#,
        r#"[{"op":"test","path":"/a/0","value":1e0},{"op":"replace","path":"/a/2/0","value":[{"id":1}]}]"#,
        r#"{"a":[-0.10,{"id":"\u00e9"}],"b":{"~":null,"c":{"\ud83d\ude00":12E+3}}}"#,
    ];
    for round in 0..20_000 {
        let (mut replica, mut body) = (base.clone(), patches[round % 3].as_bytes().to_vec());
        mutate(rng, &mut body);
        if replica.submit(&Write { body, ..Write::default() }).is_ok() {
            accepted += 1;
            assert!(!replica.text().is_empty() && replica.conflicts() == parse("[]"));
        }
    }
    assert!(accepted > 500, "{accepted}");
}

#[test]
fn damaged_state_is_an_error_and_no_panic() {
    crate::replica::set_fields(r#"{"/n":"sum","/s":"set","/t":"text"}"#);
    let mut base = Replica::with(r#"{"a":[1,{"id":1}],"n":1,"s":[1],"t":"a"}"#);
    let seen = base.context.clone();
    base.put(r#"{"a":[{"id":1,"x":1},2],"n":2,"s":[2],"t":"a b"}"#, &seen);
    base.put(r#"{"n":3,"s":[1],"t":"c a"}"#, &seen);
    let (rng, mut rejected) = (&mut SampleRng::new(3), 0);
    for _ in 0..10_000 {
        let mut replica = base.clone();
        mutate(rng, replica.state.as_mut().unwrap());
        let failures = [
            Doc::read(replica.bytes()).is_err(),
            Doc::conflicts(replica.bytes()).is_err(),
            replica
                .write(Format::Whole, r#"{"a":[3],"n":5,"s":[3],"t":"a d"}"#, Some(&seen))
                .is_err(),
        ];
        rejected += usize::from(failures.contains(&true));
    }
    assert!(rejected > 5_000, "{rejected}");
}
