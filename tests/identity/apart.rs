//! Tests `--as-new-cluster`, which starts an independent cluster from copied data directories.

use super::{copy, logs};
use crate::common::{Cluster, Expect, Launch, Plan, Reply, item};

fn version(reply: &Reply) -> u64 {
    let version = reply.header("kinfold-version").expect("a version");
    version.parse().expect("a whole number")
}

const TABLES: &str = "[tables.raw]\n[tables.sets]\nreconciler = \"or-set\"\n";

#[test]
fn copies_become_a_cluster_of_their_own_beside_the_original() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    for key in 0..20 {
        let path = format!("{}?w=3", item("raw", format!("k{key}")));
        cluster.at(key % 3).put(&path, format!("v{key}")).is(204);
    }
    let copies = Cluster::prepare(3, Plan::with(TABLES));
    for (node, twin) in cluster.nodes.iter().zip(&copies.nodes) {
        node.stop();
        copy(&node.data_dir(), &twin.data_dir());
        node.start();
        node.wait_ready();
    }
    // Restarting with the same `--as-new-cluster` value keeps the same cluster.
    for _ in 0..2 {
        for twin in &copies.nodes {
            twin.set_launch(Launch {
                args: vec!["--as-new-cluster".to_owned(), "rehearsal".to_owned()],
                ..Launch::default()
            });
            twin.start();
        }
        assert!(copies.settle());
        for key in 0..20 {
            let path = format!("{}?r=3", item("raw", format!("k{key}")));
            let reply = copies.at(key % 3).get(&path).is(200);
            assert_eq!(reply.text(), format!("v{key}"));
        }
        for twin in &copies.nodes {
            assert_eq!(twin.stop().code(), Some(0));
        }
    }
    // The clone also stays separate once the option is dropped.
    for twin in &copies.nodes {
        twin.set_launch(Launch::default());
        twin.start();
    }
    assert!(copies.settle());
    copies.at(0).delete("/v1/tables/raw?confirm=raw").is(204);
    for node in &cluster.nodes {
        assert_eq!(node.members(), ["a", "b", "c"]);
        assert_eq!(node.http().get(&item("raw", "k1")).is(200).text(), "v1");
    }
}

#[test]
fn copies_of_strict_tables_go_on_without_the_original() {
    let cluster = Cluster::start(3, Plan::default());
    let strict = r#"{"consistency":"strict"}"#;
    cluster.at(0).put("/v1/tables/locks", strict).is(201);
    let path = |key: usize| format!("{}?timeout_ms=20000", item("locks", format!("k{key}")));
    let put = |key: usize| cluster.at(key % 3).put(&path(key), format!("v{key}")).is(204);
    let versions: Vec<u64> = (0..20).map(|key| version(&put(key))).collect();
    // Create one clone from a single data directory and one from all three.
    let copies = [1, 3].map(|count| Cluster::prepare(count, Plan::default()));
    for (place, node) in cluster.nodes.iter().enumerate() {
        node.stop();
        for twins in copies.iter().filter(|twins| place < twins.nodes.len()) {
            copy(&node.data_dir(), &twins.nodes[place].data_dir());
        }
        node.start();
        node.wait_ready();
    }
    for twins in &copies {
        for twin in &twins.nodes {
            twin.set_launch(Launch {
                args: vec!["--as-new-cluster".to_owned(), "rehearsal".to_owned()],
                ..Launch::default()
            });
            twin.start();
        }
        assert!(twins.settle());
        let last = twins.nodes.len() - 1;
        for (key, before) in versions.iter().enumerate() {
            let read = twins.at(last).get(&path(key)).is(200);
            assert_eq!(read.text(), format!("v{key}"));
            assert!(version(&read) > *before);
            twins.at(0).put(&path(key), "theirs").is(204);
        }
        logs(&twins.nodes[0], "strict tables go on with what this node has");
    }
    for (key, made) in versions.iter().enumerate() {
        let read = cluster.at(0).get(&path(key)).is(200);
        assert_eq!((read.text(), version(&read)), (format!("v{key}"), *made));
    }
}

#[test]
fn an_empty_directory_is_no_copy() {
    let cluster = Cluster::prepare(1, Plan::default());
    let node = &cluster.nodes[0];
    node.set_launch(Launch {
        args: vec!["--as-new-cluster".to_owned(), "rehearsal".to_owned()],
        ..Launch::default()
    });
    node.start();
    assert!(!node.wait_end().success());
    assert!(node.said().contains("no cluster in it"), "{}", node.said());
    assert!(!node.data_dir().join("items-00.db").exists());
}
