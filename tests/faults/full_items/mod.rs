//! Property test: with default sandbox settings, whatever a table accepted can be merged, read,
//! shrunk, replicated and backed up.
//!
//! Each of three isolated replicas fills the same items to the table's limit, so most merged values
//! are far above it. `KINFOLD_SEED` selects the sizes of the elements.

mod encoding;
mod item;

use kinfold_cluster::catalog::TableDefinition;

use self::encoding::BUILT_INS;
use self::item::{Item, Shape};
use super::heal::wait_for_convergence;
use crate::common::{Cluster, ClusterConfig, Node, use_batch_scheduling, wait_until};

/// The `max_value_bytes` and `max_siblings` of every table.
#[derive(Clone, Copy)]
struct Limits {
    value_bytes: usize,
    siblings: usize,
}

#[test]
fn full_items_stay_usable_with_small_limits() {
    check_full_items(Limits { value_bytes: 4_096, siblings: 20 });
}

#[test]
#[ignore = "long tier"]
fn full_items_stay_usable_with_default_limits() {
    let defaults = TableDefinition::default();
    check_full_items(Limits {
        value_bytes: defaults.max_value_bytes as usize,
        siblings: defaults.max_siblings as usize,
    });
}

fn check_full_items(limits: Limits) {
    use_batch_scheduling();
    let seed = kinfold_test_support::seed().unwrap_or(1);
    println!("KINFOLD_SEED={seed}");
    let shapes = [Shape::SmallElements, Shape::LargeElements, Shape::ManyWriters];
    let new_items = |module| shapes.map(|shape| Item::new(module, shape, limits, seed));
    let mut items: Vec<Item> = BUILT_INS.into_iter().flat_map(new_items).collect();
    let cluster = Cluster::start(3, cluster_config(limits));

    // Isolate the replicas by running one at a time.
    cluster.nodes.iter().for_each(stop);
    for node in &cluster.nodes {
        node.start();
        wait_until("the node has started", || node.try_cluster_status().is_ok());
        items.iter_mut().for_each(|item| item.fill(node));
        stop(node);
    }
    start_stopped_nodes(&cluster);

    println!("the items have unmerged siblings");
    check_reads(&cluster, &items);
    check_rebuild(&cluster, 0, &items);
    check_restore(&cluster, &items);

    println!("the items have one value that is over the limit");
    items.iter_mut().for_each(|item| item.shrink_slightly(&cluster.nodes[0]));
    check_reads(&cluster, &items);
    check_rebuild(&cluster, 1, &items);
    check_restore(&cluster, &items);

    println!("the items are below the limit");
    items.iter_mut().for_each(|item| item.shrink_below_limit(&cluster.nodes[1]));
    check_reads(&cluster, &items);
}

fn cluster_config(Limits { value_bytes, siblings }: Limits) -> ClusterConfig {
    let tables = BUILT_INS.map(|(module, name)| {
        // Keep writes from merging whole values before they reach `max_siblings`.
        let fold_above =
            if module.is_data_type() { String::new() } else { format!("fold_above = {siblings}") };
        format!(
            "[tables.{name}]\nreconciler = \"{name}\"\nmax_value_bytes = {value_bytes}\n\
             max_siblings = {siblings}\n{fold_above}\n"
        )
    });
    ClusterConfig::from_toml(&tables.concat())
}

fn stop(node: &Node) {
    assert_eq!(node.stop().code(), Some(0));
}

fn start_stopped_nodes(cluster: &Cluster) {
    cluster.nodes.iter().filter(|node| node.has_exited()).for_each(Node::start);
    assert!(cluster.wait_healthy(), "another process took a node's port");
}

/// Asserts that all nodes return the same bytes, with the expected elements.
fn check_reads(cluster: &Cluster, items: &[Item]) {
    for item in items {
        let bodies: Vec<_> =
            cluster.nodes.iter().map(|node| item.verify(node, "all").body).collect();
        assert!(bodies.iter().all(|body| *body == bodies[0]), "nodes disagree on {}", item.path);
    }
}

/// Wipes a node, and asserts that it can serve the items alone once it is rebuilt.
fn check_rebuild(cluster: &Cluster, index: usize, items: &[Item]) {
    wait_for_convergence(cluster, items.iter().map(|item| item.path.as_str()));
    let node = &cluster.nodes[index];
    node.kill9();
    node.wipe_data();
    start_stopped_nodes(cluster);
    cluster.nodes.iter().filter(|peer| peer.name != node.name).for_each(stop);
    for item in items {
        item.verify(node, "1");
    }
    start_stopped_nodes(cluster);
}

/// Restores a backup into a new cluster, and asserts that it has the items.
fn check_restore(cluster: &Cluster, items: &[Item]) {
    let file = cluster.dir().join("all.backup");
    let file = file.to_str().expect("a UTF-8 path");
    cluster.nodes[2].cli(&["backup", file]).assert_code_only(0);
    let target = Cluster::start(1, ClusterConfig::default());
    target.nodes[0].cli(&["restore", file, "--all"]).assert_code_only(0);
    for item in items {
        item.verify(&target.nodes[0], "1");
    }
}
