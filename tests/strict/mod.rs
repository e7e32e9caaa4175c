//! Integration tests of strict (linearizable, Raft-replicated) tables on real nodes.

mod absent;
mod bank;
mod copying;
mod counters;
mod damage;
mod indexes;
mod leaders;
mod members;
mod names;
mod past;
mod racing;
mod recovering;
mod status;
mod stock;

use hyper::Method;
use serde_json::{Value, json};

use crate::common::http::with;
use crate::common::{
    Cluster, Expect, Http, KINFOLD, Node, Plan, Reply, Request, eventually, item, until,
};

/// Config of the strict table that most tests use.
const LOCKS: &str = "[tables.locks]\nconsistency = \"strict\"\n";

fn version(reply: &Reply) -> u64 {
    let version = reply.header("kinfold-version").expect("a version");
    version.parse().expect("a whole number")
}

fn tag(reply: &Reply) -> String {
    reply.header("etag").expect("a tag").to_owned()
}

/// Starts three nodes and then creates a strict table, so that it has three replicas from the start
/// and tolerates one failure.
fn with_copies() -> Cluster {
    let cluster = Cluster::start(3, Plan::default());
    let strict = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", strict).is(201);
    until("strict tables have begun", || cluster.at(0).get(&item("locks", "none")).status == 404);
    cluster
}

/// Waits until a node reports that all strict tables are fully replicated.
pub fn wait_whole(node: &Node) {
    until("strict tables lack nothing", || {
        let view = node.try_view().unwrap_or_default();
        view["strict"]["says"] == json!([])
    });
}

/// Builds a PUT request with one extra header.
fn put(path: &str, value: &str, name: &'static str, said: &str) -> Request {
    with(Request::put(path, value.to_owned()), name, said)
}

/// Creates, conditionally updates, deletes and recreates an item, sending each request to the next
/// node.
fn use_an_item(nodes: &[&Http], path: &str) {
    let mut turns = nodes.iter().cycle();
    let mut next = || *turns.next().expect("there is a node");
    next().get(path).refused(404, "not_found");
    let made = next().send(put(path, "a", "if-none-match", "*")).is(204);
    let refused = next().send(put(path, "b", "if-none-match", "*"));
    assert_eq!((version(&refused), tag(&refused)), (version(&made), tag(&made)));
    refused.refused(412, "precondition_failed");
    let read = next().get(path).is(200);
    assert_eq!((read.text(), version(&read)), ("a".to_owned(), version(&made)));
    let changed = next().put_with(path, "c", &read.token()).is(204);
    assert!(version(&changed) > version(&made));
    let late = next().put_with(path, "d", &read.token());
    late.refused(412, "precondition_failed");
    assert_eq!(next().get(path).is(200).text(), "c");
    let delete = with(Request::delete(path), "if-match", &tag(&changed));
    let deleted = next().send(delete).is(204);
    assert!(version(&deleted) > version(&changed));
    next().delete(path).refused(404, "not_found");
    let anew = next().put(path, "e").is(204);
    assert!(version(&anew) > version(&deleted));
}

#[test]
fn one_node_keeps_strict_items_over_a_restart() {
    let cluster = Cluster::start(1, Plan::with(LOCKS));
    let node = cluster.at(0);
    use_an_item(&[node], &item("locks", "a"));
    let keyed = || put(&item("locks", "b"), "first", "idempotency-key", "5c1d");
    let first = node.send(keyed()).is(204);
    let second = node.put(&item("locks", "b"), "second").is(204);
    for restart in [false, true] {
        if restart {
            cluster.nodes[0].kill9();
            cluster.restart(0);
        }
        let again = node.send(keyed()).is(204);
        assert_eq!(version(&again), version(&first));
        let read = node.get(&item("locks", "b")).is(200);
        assert_eq!((read.text(), version(&read)), ("second".to_owned(), version(&second)));
        assert_eq!(node.get(&item("locks", "a")).is(200).text(), "e");
    }
}

#[test]
fn three_nodes_have_one_value_at_every_moment() {
    let cluster = Cluster::start(3, Plan::default());
    let made = cluster.at(0).put("/v1/tables/locks", r#"{"consistency":"strict"}"#);
    made.is(201);
    let nodes: Vec<&Http> = (0..3).map(|node| cluster.at(node)).collect();
    // Use enough items that every node is the Raft leader for some of them.
    for number in 0..12 {
        use_an_item(&nodes, &item("locks", format!("k{number}")));
    }
    let path = item("locks", "counted");
    let mut last = 0;
    for number in 0..30 {
        let written = nodes[number % 3].put(&path, number.to_string()).is(204);
        assert!(version(&written) > last);
        last = version(&written);
        let read = nodes[(number + 1) % 3].get(&path).is(200);
        assert_eq!((read.text(), version(&read)), (number.to_string(), last));
    }
    // Stale reads may lag, but eventually return the latest value.
    until("every member has the last value", || {
        let stale = |node: &&Http| node.get(&format!("{path}?stale=true"));
        nodes.iter().all(|node| stale(node).text() == "29")
    });
}

#[test]
fn a_definition_says_what_is_so_and_stays() {
    let cluster = Cluster::start(1, Plan::with(LOCKS));
    let node = cluster.at(0);
    let path = "/v1/tables/locks";
    let shown = node.get(path).is(200).document();
    assert_eq!(shown["consistency"], "strict");
    for gone in ["n", "r", "w", "quorum", "fold_above", "max_siblings", "max_actors"] {
        assert_eq!(shown[gone], Value::Null, "{gone}");
    }
    node.put(path, shown.to_string()).is(200);
    node.put(path, json!({"consistency": "strict", "n": 1}).to_string()).is(200);
    let refuse = |method: Method, body: Value| {
        let request = Request::new(method, path).body(body.to_string());
        node.send(request).refused(422, "invalid_table");
    };
    refuse(Method::PUT, json!({"consistency": "strict", "n": 3}));
    refuse(Method::PUT, json!({}));
    refuse(Method::PATCH, json!({"consistency": "eventual"}));
    refuse(Method::PATCH, json!({"reconciler": "lww"}));
    let run = |arguments: &[&str]| {
        let mut command = std::process::Command::new(KINFOLD);
        command.args(arguments).env("KINFOLD_ENDPOINT", cluster.nodes[0].endpoint());
        let output = command.output().expect("it runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    };
    run(&["table", "set", "names", "--consistency", "strict"]);
    assert!(run(&["table", "show", "names"]).contains("strict"));
    assert_eq!(node.get("/v1/tables/names").document()["consistency"], "strict");
}
