//! Tests cluster bootstrap when nodes start in the wrong order or with the wrong seeds.

use std::fs;

use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, wait_until};

const TABLE_CONFIG: &str = "[tables.raw]\n";

#[test]
fn wiped_first_seed_rejoins_existing_cluster() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    cluster.client(0).put(&format!("{}?w=3", item_url("raw", "old")), "v").assert_status(204);
    cluster.client(0).put("/v1/tables/gone", "{}").assert_status(201);
    cluster.client(0).delete("/v1/tables/gone?confirm=gone").assert_status(204);
    for node in &cluster.nodes {
        node.stop();
    }
    let first_seed = &cluster.nodes[0];
    first_seed.wipe_data();
    first_seed.start_and_wait();
    let provisional_id = first_seed.try_cluster_status().expect("a status")["cluster"].clone();
    // Writes that the wiped seed accepts before it finds the old cluster must survive.
    for table in ["mine", "gone"] {
        let path = format!("/v1/tables/{table}");
        first_seed.http().put(&path, r#"{"n":1}"#).assert_status(201);
        first_seed.http().put(&item_url(table, "k"), "taken").assert_status(204);
    }
    first_seed.http().put(&format!("{}?w=1", item_url("raw", "new")), "taken").assert_status(204);
    first_seed
        .http()
        .put("/v1/tables/sessions", r#"{"n":1,"expire_after":"1h"}"#)
        .assert_status(201);
    let expiries =
        [("mine", "2h"), ("sessions", "3h"), ("sessions", "never")].map(|(table, ttl)| {
            let url = item_url(table, ttl);
            first_seed.http().put(&format!("{url}?expires={ttl}"), "v").assert_status(204);
            let expiry = first_seed.http().get(&url).header("kinfold-expires").map(str::to_owned);
            (url, expiry)
        });
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    first_seed.wait_for_log("joining that cluster");
    assert!(cluster.wait_healthy());
    for node in &cluster.nodes {
        wait_until("both values are there", || {
            let get = |key| node.http().get(&format!("{}?r=3", item_url("raw", key)));
            get("old").status == 200
                && get("new").status == 200
                && node.http().get(&item_url("mine", "k")).status == 200
        });
        assert_eq!(node.members(), ["a", "b", "c"]);
    }
    // A table that the old cluster had dropped stays dropped. Its items move to a new table.
    first_seed.http().get(&item_url("gone", "k")).assert_error(404, "no_such_table");
    first_seed.wait_for_log("imported the items");
    let new_table = format!("gone-from-{}", provisional_id.as_str().expect("an id"));
    assert_eq!(first_seed.http().get_text(&item_url(&new_table, "k")), "taken");
    for (url, expiry) in expiries {
        let response = first_seed.http().get(&url);
        assert_eq!(
            response.assert_status(200).header("kinfold-expires"),
            expiry.as_deref(),
            "{url}"
        );
    }
    let mut entries = fs::read_dir(first_seed.data_dir()).expect("a data directory");
    assert!(entries.any(|entry| {
        let name = entry.expect("an entry").file_name();
        name.to_str().expect("a name").starts_with("done-left-cluster-")
    }));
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
    staging.wait_for_readiness_error("cluster that was bootstrapped without other seeds");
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
