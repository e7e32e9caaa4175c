//! Tests how the `text` and `list` data types use causal contexts over HTTP, and a module whose
//! merge results are equivalent but not byte-identical. The edit semantics are tested in
//! `reconcilers/sequence`.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::common::http::with;
use crate::common::{
    Cluster, Expect, Plan, Reply, Request, Shared, SharedCluster, eventually, item, until,
};

const SETTINGS: &str = r#"
[tables.notes]
reconciler = "text"

[tables.forgetful]
reconciler = "text"
max_actors = 2

[tables.plans]
reconciler = "list"

[tables.minutes]
reconciler = "text"
consistency = "strict"
"#;

fn cluster() -> Shared {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, Plan::with(SETTINGS)))
}

fn operation(path: &str, operation: Value, context: &str) -> Request {
    let request = Request::post(format!("{path}/operations"), operation.to_string());
    with(request, "kinfold-context", context)
}

/// Reads an item's merged value and context from all replicas.
fn read(cluster: &Cluster, path: &str) -> Reply {
    cluster.at(0).get(&format!("{path}?r=all")).is(200)
}

#[test]
fn two_people_save_again_and_again_and_keep_each_others_changes() {
    let (cluster, path) = (cluster(), item("notes", "saved"));
    cluster.at(0).put(&path, "tea\n").is(204);
    let start = read(&cluster, &path);
    assert_eq!(start.header("content-type"), Some("text/plain; charset=utf-8"));
    let (mut top, mut bottom) = (String::new(), String::new());
    let mut contexts = [start.token(), start.token()];
    // Interleave more saves than the context token of an ordinary write can list.
    for number in 0..70 {
        top += &format!("a{number}\n");
        bottom += &format!("b{number}\n");
        for (copy, context) in
            [format!("{top}tea\n"), format!("tea\n{bottom}")].into_iter().zip(&mut contexts)
        {
            *context = cluster.at(1).put_with(&path, copy, context).is(204).token();
        }
    }
    assert_eq!(read(&cluster, &path).text(), format!("{top}tea\n{bottom}"));

    let request = Request::put(&path, format!("{top}coffee\n"));
    let request = with(request, "kinfold-context", &contexts[0]);
    let shown = cluster.at(2).send(with(request, "prefer", "return=representation")).is(200);
    assert_eq!(shown.text(), format!("{top}coffee\n{bottom}"));
    cluster.at(0).put_with(&path, "", &shown.token()).is(204);
    assert_eq!(read(&cluster, &path).text(), "");
}

#[test]
fn positions_are_those_of_the_version_that_the_context_names() {
    let (cluster, path) = (cluster(), item("notes", "typed"));
    let old = cluster.at(0).put(&path, "añ fox").is(204).token();
    let first = json!({"at": 0, "insert": "Look: "}).to_string();
    cluster.at(1).post(&format!("{path}/operations"), first).is(200);

    let typed = operation(&path, json!({"at": 3, "insert": "old"}), &old);
    let own = cluster.at(2).send(with(typed, "prefer", "return=minimal")).is(204);
    let typed = operation(&path, json!({"at": 6, "insert": " "}), &own.token());
    assert_eq!(cluster.at(0).send(typed).is(200).text(), "Look: añ old fox");

    let beyond = operation(&path, json!({"at": 7, "delete": 1}), &old);
    let refusal = cluster.at(0).send(beyond).refused(400, "bad_operation");
    assert!(refusal.contains("there are 6 code points"), "{refusal}");
    let refusal = cluster.at(0).put(&path, &b"caf\xe9"[..]).refused(400, "bad_operation");
    assert!(refusal.contains("save it as UTF-8"), "{refusal}");
    // A write without a context inserts its text and deletes nothing.
    cluster.at(0).put(&path, "1. ").is(204);
    assert_eq!(read(&cluster, &path).text(), "1. Look: añ old fox");
}

#[test]
fn a_save_that_is_sent_again_counts_once() {
    let (cluster, path) = (cluster(), item("notes", "again"));
    let save = |node: usize, text: &str, context: &str| {
        let request = with(Request::put(&path, text.to_owned()), "idempotency-key", text);
        cluster.at(node).send(with(request, "kinfold-context", context))
    };
    let start = cluster.at(0).put(&path, "b").is(204).token();
    save(0, "a-b", &start).is(204);
    let first = save(1, "b-c", &start).is(204).token();
    assert_eq!(save(2, "b-c", &start).is(204).token(), first);
    save(0, "b-c-d", &first).is(204);
    save(1, "b-c", &start).refused(409, "stored_before");
    assert_eq!(read(&cluster, &path).text(), "a-b-c-d");
}

#[test]
fn a_text_outlives_the_nodes_that_its_context_forgets() {
    let (cluster, path) = (cluster(), item("forgetful", "long"));
    let oldest = cluster.at(0).put(&path, "start").is(204).token();
    for node in [1, 2, 0, 1] {
        let now = read(&cluster, &path);
        let copy = format!("{} {node}", now.text());
        cluster.at(node).put_with(&path, copy, &now.token()).is(204);
    }
    let refusal = cluster.at(0).put_with(&path, "start!", &oldest).refused(400, "bad_operation");
    assert!(refusal.contains("read the item again"), "{refusal}");
    assert_eq!(read(&cluster, &path).text(), "start 1 2 0 1");
}

#[test]
fn a_list_is_saved_alone_and_in_a_batch() {
    let (cluster, path) = (cluster(), item("plans", "today"));
    let start = cluster.at(0).put(&path, r#"["wash", {"buy": 1}, "rest"]"#).is(204).token();
    let moved = operation(&path, json!({"at": 2, "move": 1, "to": 0}), &start);
    cluster.at(1).send(moved).is(200);
    let copy = json!(["wash", "rest", {"buy": 1}, "cook"]);
    let put = json!({"table": "plans", "partition_key": "today", "value": copy, "context": start});
    let batch = json!({"requests": [{"put": put}]}).to_string();
    cluster.at(2).post("/v1/batch", batch).is(200);
    let merged = read(&cluster, &path).document();
    let mut values: Vec<String> =
        merged.as_array().expect("a list").iter().map(Value::to_string).collect();
    assert_eq!(values.pop().as_deref(), Some("\"cook\""));
    values.sort();
    assert_eq!(values, ["\"rest\"", "\"wash\"", "{\"buy\":1}"], "each once");
}

#[test]
fn a_strict_text_takes_operations_only() {
    let (cluster, path) = (cluster(), item("minutes", "one"));
    let operate = |body: Value| cluster.at(0).post(&format!("{path}/operations"), body.to_string());
    until("it has a leader", || cluster.at(0).get(&path).status.as_u16() == 404);
    operate(json!({"insert": "ac"})).is(200);
    assert_eq!(operate(json!({"at": 1, "insert": "b"})).is(200).text(), "abc");
    operate(json!({"at": 9, "insert": "b"})).refused(409, "operation_refused");
    operate(json!({"at": 9})).refused(400, "bad_operation");
    cluster.at(0).put(&path, "abcd").refused(405, "operations_only");
}

/// Two nodes merge the same words in different orders while they cannot communicate.
#[test]
fn replicas_whose_folds_differ_in_bytes_come_to_rest() {
    let cluster = Cluster::start(3, Plan::with(""));
    let module =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("reconcilers/prebuilt/test/unsorted.wasm");
    let told =
        cluster.at(0).put("/v1/reconcilers/words", fs::read(module).expect("it is prebuilt"));
    assert_eq!(told.is(201).document()["laws"]["verdict"], "no counterexample");
    let definition = json!({"reconciler": "words", "r": 1, "w": 1}).to_string();
    cluster.at(0).put("/v1/tables/words", definition).is(201);
    let path = item("words", "colours");
    for node in &cluster.nodes {
        until("it knows the table", || node.http().put(&item("words", "other"), "").status == 204);
    }
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].kill9());
    for (node, words) in [(0, ["red", "blue"]), (1, ["blue", "red"])] {
        if node == 1 {
            cluster.nodes[0].kill9();
            cluster.nodes[1].start();
        }
        for word in words {
            let put = || cluster.at(node).try_send(Request::put(&path, word));
            until("it is written", || put().is_ok_and(|reply| reply.status == 204));
        }
        assert_eq!(cluster.at(node).get(&path).is(200).text(), words.join(" "));
    }
    [0, 2].into_iter().for_each(|node| cluster.nodes[node].start());
    // With `r = 1`, each node reads only its own replica, so convergence does not depend on read
    // repair.
    let shown = eventually("all have the same versions", || {
        let get = |node| {
            cluster.at(node).try_send(Request::get(&path)).ok().filter(|it| it.status == 200)
        };
        let shown =
            |reply: Reply| (reply.token(), reply.header("etag").map(str::to_owned), reply.text());
        let all: Vec<_> = (0..3).filter_map(get).map(shown).collect();
        let is_one = all.len() == 3 && all.iter().all(|one| *one == all[0]);
        is_one.then(|| all[0].2.clone()).ok_or(format!("{all:?}"))
    });
    assert!(["red blue", "blue red"].contains(&&shown[..]), "{shown}");
}
