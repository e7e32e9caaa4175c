//! Tests node names. If two nodes claim the same name, the running member keeps it.

use super::{copy, logs, says};
use crate::common::{Cluster, Expect, Launch, Plan, free_port, item, until};

const TABLES: &str = "[tables.raw]\n";

#[test]
fn a_newcomer_with_a_taken_name_waits_and_says_why() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let other = Cluster::prepare(1, Plan::default());
    let newcomer = &other.nodes[0];
    newcomer.configure(&cluster.seeds(), TABLES);
    newcomer.start();
    says(newcomer, &cluster.nodes[0].address());
    says(newcomer, "--as-new-cluster");
    // The duplicate stays excluded while the original restarts, and never becomes a member.
    cluster.nodes[0].stop();
    cluster.wait_seen(1, 0, false);
    cluster.restart(0);
    says(newcomer, "keeps it");
    for index in 0..3 {
        let key = item("raw", format!("k{index}"));
        cluster.at(index).put(&format!("{key}?w=3"), "v").is(204);
    }
    assert!(!newcomer.data_dir().join("items-00.db").exists());
}

#[test]
fn copies_of_a_running_cluster_change_nothing_in_it() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    cluster.at(0).put(&format!("{}?w=3", item("raw", "k")), "v").is(204);
    let copies = Cluster::prepare(3, Plan::with(TABLES));
    for (node, twin) in cluster.nodes.iter().zip(&copies.nodes) {
        node.stop();
        copy(&node.data_dir(), &twin.data_dir());
        node.start();
        node.wait_ready();
    }
    assert!(cluster.settle());
    for (node, twin) in cluster.nodes.iter().zip(&copies.nodes) {
        twin.start();
        says(twin, &node.address());
    }
    for twin in &copies.nodes {
        let reply = twin.http().delete("/v1/tables/raw?confirm=raw");
        assert!(reply.status.as_u16() >= 400, "{reply:?}");
    }
    for node in &cluster.nodes {
        assert_eq!(node.http().get(&item("raw", "k")).is(200).text(), "v");
        assert_eq!(node.members(), ["a", "b", "c"]);
    }
}

/// The original is paused while its copy starts, so the cluster cannot detect the duplicate at
/// first.
#[test]
fn when_two_lives_meet_the_moved_one_stays_out() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let original = &cluster.nodes[2];
    let copies = Cluster::prepare(3, Plan::with(TABLES));
    let twin = &copies.nodes[2];
    original.pause();
    copy(&original.data_dir(), &twin.data_dir());
    cluster.wait_seen(0, 2, false);
    cluster.wait_seen(1, 2, false);
    twin.configure(&cluster.seeds(), TABLES);
    twin.start();
    twin.wait_ready();
    original.resume();
    says(twin, &original.address());
    until("the original is back", || {
        let view = cluster.nodes[0].try_view().expect("it runs");
        let members = view["members"].as_array().expect("members");
        members.iter().any(|member| {
            member["node"] == "c" && member["up"] == true && member["address"] == original.address()
        })
    });
    original.wait_ready();
    logs(twin, "keeps it");
}

#[test]
fn seeds_may_be_names_and_a_node_knows_itself() {
    let cluster = Cluster::prepare(2, Plan::with(TABLES));
    let seeds: Vec<String> =
        cluster.nodes.iter().map(|node| format!("localhost:{}", node.port)).collect();
    for node in &cluster.nodes {
        node.configure(&seeds, TABLES);
        node.start();
    }
    assert!(cluster.settle());
    logs(&cluster.nodes[0], "founded a new, empty cluster");
}

#[test]
fn a_name_is_no_path() {
    let cluster = Cluster::prepare(1, Plan::default());
    let node = &cluster.nodes[0];
    let port = free_port();
    node.write_config(&format!("[node]\nlisten = \"127.0.0.1:{port}\"\n"));
    for name in [".", ".."] {
        node.set_launch(Launch {
            args: vec!["--name".to_owned(), name.to_owned()],
            ..Launch::default()
        });
        node.start();
        assert!(!node.wait_end().success());
        assert!(node.said().contains("node.name"), "{}", node.said());
    }
}
