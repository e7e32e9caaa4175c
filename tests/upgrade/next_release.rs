//! Tests upgrading to a simulated next release, which adds a table setting and a sibling field that
//! no earlier release knows.
//!
//! The new release must start on old data directories, join old nodes and allow a downgrade. The
//! new setting is rejected, with the names of the outdated nodes, until all are upgraded. It then
//! takes effect on every node, and the new field survives restarts. From then on, older binaries
//! reject the data directory with a version error, not a corruption error.

use serde_json::{Value, json};

use super::catalog;
use super::release::Release;
use super::rolling::{replace, there_and_back};
use crate::common::http::with;
use crate::common::{
    Cluster, Expect, Plan, Reply, Request, assert_untroubled, eventually, item, until,
};

/// The table that receives the new setting.
const TABLE: &str = "changing";

fn define(cluster: &Cluster, node: usize) -> Reply {
    let path = format!("/v1/tables/{TABLE}?timeout_ms=60000");
    let definition = json!({"max_siblings": 50, "next_release": "a word"});
    cluster.at(node).put(&path, definition.to_string())
}

/// Returns the value of the new field in each sibling of an item.
fn said(cluster: &Cluster, node: usize, key: &str) -> Vec<Value> {
    let path = format!("{}?siblings=true", item(TABLE, key));
    let request = with(Request::get(path), "accept", "application/json");
    let shown = cluster.at(node).send(request).is(200).document();
    let siblings = shown["siblings"].as_array().expect("siblings").iter();
    siblings.map(|sibling| sibling["next_release"].clone()).collect()
}

/// Upgrades a cluster from `previous` to `next` and enables the new table setting.
fn upgrade_and_use(before: &Release, next: &Release) {
    let cluster = Cluster::prepare(3, Plan::with(catalog::TABLES));
    for node in &cluster.nodes {
        before.takes(node);
        node.start();
    }
    assert!(cluster.settle(), "ports stay theirs");
    cluster.at(0).put(&item(TABLE, "old"), "value").is(204);
    for (index, too_old) in [(0, "nodes b, c are"), (1, "node c is")] {
        replace(&cluster, index, next);
        let refused = define(&cluster, index).refused(409, "nodes_too_old");
        for words in ["\"next_release\"", too_old] {
            assert!(refused.contains(words), "{words:?} is not in {refused}");
        }
        // Other requests still work in the mixed-version cluster.
        cluster.at(index).put(&item(TABLE, "mixed"), "value").is(204);
    }
    replace(&cluster, 2, next);
    eventually("b knows that all are upgraded", || {
        let reply = define(&cluster, 1);
        (reply.status == 200).then_some(()).ok_or_else(|| reply.text())
    });
    until("all know the setting", || {
        (0..cluster.nodes.len()).all(|node| {
            let table = cluster.at(node).get(&format!("/v1/tables/{TABLE}"));
            table.is(200).document()["next_release"] == "a word"
        })
    });
    cluster.at(2).put(&item(TABLE, "new"), "value").is(204);
    for turn in 0..2 {
        for node in 0..cluster.nodes.len() {
            let table = cluster.at(node).get(&format!("/v1/tables/{TABLE}"));
            assert_eq!(table.is(200).document()["next_release"], "a word", "turn {turn}");
            assert_eq!(said(&cluster, node, "new"), [json!("a word")], "turn {turn}");
            assert_eq!(said(&cluster, node, "old"), [Value::Null], "turn {turn}");
        }
        if turn == 0 {
            (0..cluster.nodes.len()).for_each(|index| replace(&cluster, index, next));
        }
    }
    assert_untroubled(&cluster);

    // A downgrade now fails with a version error.
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    before.takes(node);
    node.start();
    assert!(!node.wait_end().success(), "it must not open this");
    let last = node.said().lines().last().map(str::to_owned).expect("it says why");
    let is_named = ["newer kinfold", "later release"].iter().any(|words| last.contains(words));
    assert!(is_named, "{last}");
    assert!(!last.contains("damaged"), "{last}");
    next.takes(node);
    node.start();
    assert!(cluster.settle(), "ports stay theirs");
    assert_eq!(said(&cluster, 0, "new"), [json!("a word")]);
}

#[test]
#[ignore = "long tier"]
fn the_next_release_can_follow_this_one() {
    let next = Release::next();
    there_and_back(&Release::under_test(), &next);
    upgrade_and_use(&Release::under_test(), &next);
}

#[test]
#[ignore = "long tier"]
fn the_next_release_can_follow_0_1() {
    let Some(first) = Release::earlier("0.1") else {
        return;
    };
    let next = Release::next();
    there_and_back(&first, &next);
    upgrade_and_use(&first, &next);
}
