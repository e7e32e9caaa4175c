//! Tests that hot counters are exact when nodes are killed and clients retry.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::heal::wait_for_recovery;
use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, Request, ResponseExt, concurrently, item_url, wait_for_more,
    wait_for_response, wait_until,
};

const CLIENT_COUNT: usize = 32;
/// Operations between two faults: more than two nodes' `pn-counter` modules remember.
const OPS_BETWEEN_FAULTS: usize = 800;

/// Adds 1, trying each node in turn until one acknowledges it.
fn add_until_acknowledged(cluster: &Cluster, item: &str, number: usize) {
    let mut node = number;
    wait_until("an addition is acknowledged", || {
        node += 1;
        let request = Request::post(format!("{item}/operations"), r#"{"add":1}"#);
        let request = with_header(request, "idempotency-key", &number.to_string());
        let request = with_header(request, "prefer", "return=minimal");
        match cluster.client(node % cluster.nodes.len()).try_send(request) {
            Ok(reply) if !reply.status.is_server_error() => {
                reply.assert_status(204).body.is_empty()
            }
            _ => false,
        }
    });
}

/// Kills each node once while clients add to one item, and compares the total with their count.
fn assert_total_is_exact(table_settings: &str, read_query: &str) {
    let config = ClusterConfig::from_toml(&format!("[tables.counts]\n{table_settings}"));
    let cluster = Cluster::start(3, config);
    let item = item_url("counts", "hot");
    let (started, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scopeguard::defer!(is_done.store(true, Ordering::Relaxed));
        scope.spawn(|| {
            concurrently(0..CLIENT_COUNT, |_| {
                while !is_done.load(Ordering::Relaxed) {
                    add_until_acknowledged(
                        &cluster,
                        &item,
                        started.fetch_add(1, Ordering::Relaxed),
                    );
                }
            })
        });
        for (index, node) in cluster.nodes.iter().enumerate() {
            wait_for_more(&started, OPS_BETWEEN_FAULTS / 4);
            node.kill9();
            wait_for_more(&started, OPS_BETWEEN_FAULTS);
            cluster.restart(index);
        }
    });
    wait_for_recovery(&cluster);
    let total = wait_for_response(200, || cluster.client(0).get(&format!("{item}{read_query}")));
    assert_eq!(total.json_body(), started.into_inner());
}

#[test]
fn hot_eventual_counter_is_exact_while_nodes_are_killed() {
    assert_total_is_exact("reconciler = 'pn-counter'\n", "?r=3");
}

#[test]
fn hot_strict_counter_is_exact_while_nodes_are_killed() {
    assert_total_is_exact("consistency = 'strict'\nreconciler = 'counter'\n", "");
}
