//! Tests cluster bootstrap when nodes start in the wrong order or with the wrong seeds.

use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, item_url};

const TABLE_CONFIG: &str = "[tables.raw]\n";

/// Waits until `/readyz` and the log of a first seed ask the operator to start `silent_seeds`.
#[track_caller]
fn wait_until_awaiting(first_seed: &Node, silent_seeds: &[&Node]) {
    let addresses = Vec::from_iter(silent_seeds.iter().map(|seed| seed.address()));
    let remedy = format!("start {}, or correct node.seeds", addresses.join(", "));
    first_seed.wait_for_readiness_error(&remedy);
    first_seed.wait_for_log(&remedy);
}

/// Returns a stopped cluster that has the item `old`, and whose first seed has lost its disk.
fn cluster_with_wiped_first_seed() -> Cluster {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).put(&format!("{}?w=3", item_url("raw", "old")), "v").assert_status(204);
    cluster.nodes.iter().for_each(|node| assert!(node.stop().success()));
    cluster.nodes[0].wipe_data();
    cluster
}

#[test]
fn first_seed_bootstraps_only_after_all_other_seeds_have_answered() {
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    a.start();
    wait_until_awaiting(a, &[b, c]);
    b.start();
    wait_until_awaiting(a, &[c]);
    c.start();
    assert!(cluster.wait_healthy());
}

#[test]
fn wiped_first_seed_waits_for_its_cluster_and_joins_through_any_seed() {
    let cluster = cluster_with_wiped_first_seed();
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    a.start();
    wait_until_awaiting(a, &[b, c]);
    a.http().put(&format!("{}?w=1", item_url("raw", "new")), "v").assert_error(503, "not_ready");

    b.start();
    cluster.wait_for_peer_status(0, 1, true);
    c.start();
    assert!(cluster.wait_healthy());
    assert_eq!(a.http().get_text(&item_url("raw", "old")), "v");
}

#[test]
fn cluster_bootstrapped_without_all_seeds_never_merges() {
    let cluster = cluster_with_wiped_first_seed();
    cluster.expect_errors(&["belongs to cluster"]);
    let [a, b, c] = &cluster.nodes[..] else { unreachable!("three nodes") };
    let [old_item, new_item] = ["old", "new"].map(|key| item_url("raw", key));
    a.set_args(&["--require-all-seeds=false"]);
    a.start_and_wait();
    a.http().put(&format!("{new_item}?w=1"), "v").assert_status(204);
    a.http().put("/v1/tables/locks", r#"{"consistency":"strict"}"#).assert_status(201);

    // The node stops serving when the earlier cluster, which expects it as a member, returns.
    b.start();
    c.start();
    a.wait_for_readiness_error("Clusters never merge");
    b.wait_ready();
    c.wait_ready();
    assert_eq!(b.http().get_text(&format!("{old_item}?r=1")), "v");
    b.http().get(&format!("{new_item}?r=1")).assert_error(404, "not_found");

    a.stop();
    a.configure(&[], TABLE_CONFIG);
    a.start_and_wait();
    assert_eq!(a.http().get_text(&format!("{new_item}?r=1")), "v");
}

/// If a staging node is given production's seeds by mistake, none of its data may reach production.
#[test]
fn standalone_node_does_not_merge_into_another_cluster() {
    let standalone = Cluster::prepare(1, ClusterConfig::from_toml(TABLE_CONFIG));
    standalone.expect_errors(&["belongs to cluster"]);
    let staging = &standalone.nodes[0];
    staging.configure(&[], TABLE_CONFIG);
    staging.start_and_wait();
    let write_url = format!("{}?w=1", item_url("raw", "staging"));
    staging.http().put(&write_url, "v").assert_status(204);
    staging.stop();
    let production = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    staging.configure(&production.seeds(), TABLE_CONFIG);
    staging.start();
    staging.wait_for_readiness_error("Clusters never merge");
    staging.stop();
    for node in &production.nodes {
        node.http().get(&item_url("raw", "staging")).assert_status(404);
    }
    // Removing the seeds, as the error message advises, lets the node start again.
    staging.configure(&[], TABLE_CONFIG);
    staging.start_and_wait();
    let read = format!("{}?r=1", item_url("raw", "staging"));
    assert_eq!(staging.http().get_text(&read), "v");
}

#[test]
fn single_node_cluster_can_grow_and_add_seeds() {
    let cluster = Cluster::prepare(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let first_seed = &cluster.nodes[0];
    first_seed.configure(&[], TABLE_CONFIG);
    first_seed.start_and_wait();
    let write_url = format!("{}?w=1", item_url("raw", "old"));
    first_seed.http().put(&write_url, "v").assert_status(204);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    assert!(cluster.wait_healthy());
    first_seed.stop();
    first_seed.configure(&cluster.seeds(), TABLE_CONFIG);
    first_seed.start();
    assert!(cluster.wait_healthy());
    for node in &cluster.nodes {
        assert_eq!(node.members(), ["a", "b", "c"]);
        assert_eq!(node.http().get_text(&item_url("raw", "old")), "v");
    }
}
