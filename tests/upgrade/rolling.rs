//! Tests a rolling upgrade from the previous release under load, with a step back.
//!
//! Nodes are restarted one at a time, each once the cluster is healthy, fully replicated and has no
//! hints. Throughout, clients use eventual, `json` and strict tables through all nodes, and a linked
//! site follows. In each mixed state, tables are created, updated and dropped through both releases.
//! At the end, no acknowledged write may be missing at either site, no request may have failed its
//! retry, and no node may have logged an error.

use serde_json::{Value, json};

use super::catalog::{self, ExpectedCatalog};
use super::clients::{self, CLIENT_COUNT, run_workload};
use super::release::{PREVIOUS_VERSION, Release};
use super::rounds::{self, run_rounds};
use crate::common::{
    Cluster, ClusterConfig, DEFAULT_PARTITIONS, Node, ResponseExt, assert_no_logged_errors,
    eventually, wait_fully_replicated,
};
use crate::faults::heal;
use crate::identity::dir_contents;
use crate::replication::{Link, add, prepare_site, wait_caught_up};

/// Minimum number of client requests that must succeed after each node is restarted.
const MIN_REQUESTS_PER_STEP: usize = 200;

/// Restarts a node with another release's binary, and waits until the cluster is healthy and has no
/// hints.
#[track_caller]
pub fn restart_with_release(cluster: &Cluster, index: usize, release: &Release) {
    let node = &cluster.nodes[index];
    assert!(node.stop().success(), "node {} must exit cleanly", node.name);
    release.install_on(node);
    node.start();
    assert!(cluster.wait_healthy(), "another process took a node's port");
    cluster.wait_no_hints();
}

/// Waits until a node reports that the upgrade waits for these members, or is complete if `None`.
#[track_caller]
fn wait_for_upgrade_status(node: &Node, awaited: Option<&[&str]>) {
    let release = awaited.map_or(env!("CARGO_PKG_VERSION"), |_| PREVIOUS_VERSION);
    eventually("the node reports the state of the upgrade", || {
        let status = node.try_cluster_status().expect("the node runs");
        let oldest = status["oldest_release"]["release"].as_str().expect("a release");
        let is_expected =
            status["upgrade_waits_for"] == json!(awaited) && release.starts_with(oldest);
        if is_expected { Ok(()) } else { Err(status.to_string()) }
    });
}

/// Uploads a module that the previous release cannot compile, and returns the error code. The module
/// has none of the required exports, so no release stores it.
fn upload_wide_arithmetic(node: &Node) -> Value {
    let module = wat::parse_str(
        "(module (func (param i64 i64) (result i64 i64) (i64.mul_wide_u (local.get 0) (local.get 1))))",
    );
    let mut component = wasm_encoder::ComponentBuilder::default();
    component.core_module_raw(None, &module.expect("a valid module"));
    let reply = node.http().put("/v1/reconcilers/wide", component.finish());
    assert!(!reply.text().contains("wide arithmetic support is not enabled"), "{}", reply.text());
    reply.json_body()["code"].clone()
}

/// Checks that the previous release refuses a node's directory, and changes none of its files.
fn assert_cannot_go_back(cluster: &Cluster, old: &Release) {
    let node = &cluster.nodes[0];
    assert!(node.stop().success());
    let files = dir_contents(&node.data_dir());
    old.install_on(node);
    node.start();
    assert!(!node.wait_for_exit().success());
    assert!(node.log_text().contains("features of a newer kinfold"), "{}", node.log_text());
    assert!(dir_contents(&node.data_dir()) == files, "the directory was changed");
}

#[test]
fn rolling_upgrade_with_a_step_back_loses_nothing() {
    let Some(old) = Release::previous() else { return };
    let new = Release::under_test();
    let tables = [clients::TABLE_CONFIG, catalog::TABLE_CONFIG].concat();
    let cluster =
        old.start_cluster(ClusterConfig::from_toml(&tables).with_partitions(DEFAULT_PARTITIONS));
    rounds::create_tables(&cluster);
    let (site, link) = (prepare_site(1, 2, ""), Link::to(&cluster));
    old.install_on(&site.nodes[0]);
    site.start_all();
    add(site.client(0), "dr", &link, &rounds::LINKED_TABLES).assert_status(201);

    // The node to restart, its release, whether it loses its disk, and the members awaited afterwards.
    let steps: [(usize, &Release, bool, &[&str]); 4] = [
        (0, &new, false, &["b", "c"]),
        (1, &new, true, &["c"]),
        (0, &old, false, &["a", "c"]),
        (2, &new, false, &["a"]),
    ];
    let mut catalog = ExpectedCatalog::from_cluster(&cluster);
    let history = run_workload(&cluster, |progress| {
        run_rounds(&cluster, |wait_for_rounds| {
            let wait_for_clients = || {
                progress.wait_for(MIN_REQUESTS_PER_STEP);
                wait_for_rounds();
            };
            wait_for_clients();
            for (index, release, is_wiped, awaited) in steps {
                let node = &cluster.nodes[index];
                if is_wiped {
                    assert!(node.stop().success());
                    node.wipe_data();
                    release.install_on(node);
                    node.start();
                    assert!(cluster.wait_healthy(), "another process took the node's port");
                } else {
                    restart_with_release(&cluster, index, release);
                }
                cluster.nodes.iter().for_each(wait_fully_replicated);
                let upgraded = cluster.nodes.iter().find(|it| !awaited.contains(&&*it.name));
                let upgraded = upgraded.expect("an upgraded node");
                wait_for_upgrade_status(upgraded, Some(awaited));
                assert_eq!(upload_wide_arithmetic(upgraded), "nodes_too_old");
                catalog.change_tables_on(&cluster, index);
                catalog.change_tables_on(&cluster, (index + 1) % 3);
                wait_for_clients();
            }
            catalog.upload_module_on(&cluster, 2);
            let status = cluster.nodes[1].cli(&["cluster", "status"]).assert_exit_code(0).text();
            assert!(status.contains("the upgrade waits for a;"), "{status}");

            restart_with_release(&cluster, 0, &new);
            cluster.nodes.iter().for_each(|node| wait_for_upgrade_status(node, None));
            assert_eq!(upload_wide_arithmetic(&cluster.nodes[0]), "invalid_module");
            wait_for_clients();
            wait_caught_up(site.client(0), "dr");
            restart_with_release(&site, 0, &new);
            wait_for_clients();
        });
    });

    // Each node shutdown may interrupt one in-flight request per client.
    assert!(history.indeterminate_errors.len() <= CLIENT_COUNT * (steps.len() + 1));
    heal::wait_for_convergence(&cluster, history.items());
    history.assert_consistent(&cluster);
    catalog.wait_for_tables(&cluster);
    catalog.wait_for_modules(&cluster);
    wait_caught_up(site.client(0), "dr");
    rounds::assert_site_has_the_last_round(&cluster, &site);
    assert_no_logged_errors(&cluster);
    assert_no_logged_errors(&site);
    assert_cannot_go_back(&cluster, &old);
}
