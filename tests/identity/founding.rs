//! Tests cluster bootstrap when nodes start in the wrong order or with the wrong seeds.

use std::fs;

use super::{logs, says};
use crate::common::{Cluster, Expect, Plan, item, until};

const TABLES: &str = "[tables.raw]\n";

#[test]
fn a_first_seed_on_an_empty_disk_founds_no_cluster_that_stays() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    cluster.at(0).put(&format!("{}?w=3", item("raw", "old")), "v").is(204);
    cluster.at(0).put("/v1/tables/gone", "{}").is(201);
    cluster.at(0).delete("/v1/tables/gone?confirm=gone").is(204);
    for node in &cluster.nodes {
        node.stop();
    }
    let first = &cluster.nodes[0];
    first.forget();
    first.start();
    first.wait_ready();
    // Writes that the wiped seed accepts before it finds the old cluster must survive.
    for table in ["mine", "gone"] {
        let path = format!("/v1/tables/{table}");
        first.http().put(&path, r#"{"n":1}"#).is(201);
        first.http().put(&item(table, "k"), "taken").is(204);
    }
    first.http().put(&format!("{}?w=1", item("raw", "new")), "taken").is(204);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    logs(first, "it joins that one");
    assert!(cluster.settle());
    for node in &cluster.nodes {
        until("both values are there", || {
            let get = |key| node.http().get(&format!("{}?r=3", item("raw", key)));
            get("old").status == 200
                && get("new").status == 200
                && node.http().get(&item("mine", "k")).status == 200
        });
        assert_eq!(node.members(), ["a", "b", "c"]);
    }
    // A table that the old cluster had dropped stays dropped.
    first.http().get(&item("gone", "k")).refused(404, "no_such_table");
    logs(first, "values stay where they are");
    let mut entries = fs::read_dir(first.data_dir()).expect("a data directory");
    assert!(entries.any(|entry| {
        let name = entry.expect("an entry").file_name();
        name.to_str().expect("a name").starts_with("done-left-cluster-")
    }));
}

/// If a staging node is given production's seeds by mistake, none of its data may reach production.
#[test]
fn a_cluster_that_was_founded_alone_stays_what_it_is() {
    let alone = Cluster::prepare(1, Plan::with(TABLES));
    let staging = &alone.nodes[0];
    staging.configure(&[], TABLES);
    staging.start();
    staging.wait_ready();
    let kept = format!("{}?w=1", item("raw", "staging"));
    staging.http().put(&kept, "v").is(204);
    staging.stop();
    let production = Cluster::start(3, Plan::with(TABLES));
    staging.configure(&production.seeds(), TABLES);
    staging.start();
    says(staging, "which was founded without other seeds");
    staging.stop();
    for node in &production.nodes {
        node.http().get(&item("raw", "staging")).is(404);
    }
    // Removing the seeds, as the error message advises, lets the node start again.
    staging.configure(&[], TABLES);
    staging.start();
    staging.wait_ready();
    let read = format!("{}?r=1", item("raw", "staging"));
    assert_eq!(staging.http().get(&read).is(200).text(), "v");
}

#[test]
fn a_cluster_of_one_grows_and_may_name_the_new_ones_as_seeds() {
    let cluster = Cluster::prepare(3, Plan::with(TABLES));
    let first = &cluster.nodes[0];
    first.configure(&[], TABLES);
    first.start();
    first.wait_ready();
    let old = format!("{}?w=1", item("raw", "old"));
    first.http().put(&old, "v").is(204);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    assert!(cluster.settle());
    first.stop();
    first.configure(&cluster.seeds(), TABLES);
    first.start();
    assert!(cluster.settle());
    for node in &cluster.nodes {
        assert_eq!(node.members(), ["a", "b", "c"]);
        assert_eq!(node.http().get(&item("raw", "old")).is(200).text(), "v");
    }
}
