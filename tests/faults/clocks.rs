//! Tests clock skew of an hour or more, and clock jumps.

use super::shim::{FaultShim, shim_available};
use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::http::with_header;
use crate::common::{Cluster, ClusterConfig, Request, ResponseExt, item_url, wait_until};

const HOUR_S: i64 = 3_600;
/// Number of operations that must succeed between two clock jumps.
const OPS_BETWEEN_JUMPS: usize = 60;

fn prepare_cluster_with_shims(config: ClusterConfig) -> (Cluster, Vec<FaultShim>) {
    let cluster = Cluster::prepare(3, config);
    let shims: Vec<FaultShim> =
        cluster.nodes.iter().map(|node| FaultShim::attach(node, cluster.dir())).collect();
    (cluster, shims)
}

#[test]
fn clock_skew_and_jumps_lose_no_writes() {
    if !shim_available() {
        return;
    }
    let profiles = "[tables.profiles]\nreconciler = \"lww\"\n";
    let (cluster, shims) = prepare_cluster_with_shims(ClusterConfig::from_toml(&format!(
        "{WORKLOAD_TABLES}\n{profiles}"
    )));
    shims[0].set_clock_offset(HOUR_S);
    shims[1].set_clock_offset(-HOUR_S);
    cluster.start_all();

    // A causally later write wins, regardless of the clocks.
    let path = item_url("profiles", "p");
    let first = cluster.client(0).put(&format!("{path}?w=all"), "ahead").assert_status(204);
    let read = cluster.client(1).get(&path).assert_status(200);
    assert_eq!(read.text(), "ahead");
    cluster
        .client(1)
        .put_with_context(&format!("{path}?w=all"), "behind", &read.context_token())
        .assert_status(204);
    assert_eq!(cluster.client(2).get_text(&path), "behind");
    drop(first);
    let written_at = |node: usize| {
        let siblings = cluster.client(node).siblings(&path);
        assert_eq!(siblings.len(), 1);
        siblings[0].written_at.clone()
    };
    let before = written_at(1);

    let history = run_workload(&cluster, |progress| {
        for (step, offsets) in
            [[-HOUR_S, HOUR_S, 0], [0, 0, HOUR_S], [HOUR_S, -24 * HOUR_S, -HOUR_S]]
                .into_iter()
                .enumerate()
        {
            progress.wait_for(OPS_BETWEEN_JUMPS);
            for (shim, offset) in shims.iter().zip(offsets) {
                shim.set_clock_offset(offset + step as i64);
            }
            // A clock jump must not affect failure detection.
            for target in 0..3 {
                for observer in 0..3 {
                    cluster.wait_for_peer_status(observer, target, true);
                }
            }
        }
        progress.wait_for(OPS_BETWEEN_JUMPS);
        cluster.nodes[1].kill9();
        cluster.restart(1);
        progress.wait_for(OPS_BETWEEN_JUMPS);
    });
    converge_and_check("clocks an hour off", &cluster, &history);

    // The node's clock is now a day behind its last write, but the new timestamp must still be
    // greater.
    let read = cluster.client(1).get(&path).assert_status(200);
    cluster
        .client(1)
        .put_with_context(&format!("{path}?w=all"), "last", &read.context_token())
        .assert_status(204);
    assert!(written_at(1) > before, "{} after {before}", written_at(1));
    for node in &cluster.nodes {
        assert_eq!(node.http().get_text(&path), "last");
    }
}

#[test]
fn fast_clock_does_not_expire_items_early() {
    if !shim_available() {
        return;
    }
    let (cluster, shims) = prepare_cluster_with_shims(ClusterConfig::from_toml(
        "exchange_interval = \"1s\"\n\n[tables.raw]\n",
    ));
    shims[0].set_clock_offset(2 * HOUR_S);
    cluster.start_all();
    let path = item_url("raw", "lasting");
    for node in 0..3 {
        let url = format!("{path}{node}?expires=1h&w=all");
        cluster.client(node).put(&url, "value").assert_status(204);
    }
    // Wait for each node to reload its trees, after which it looks for rows that it considers expired.
    let partitions_scanned =
        |node: usize| cluster.nodes[node].metric("kinfold_partitions_derived_total") as u64;
    let partitions =
        cluster.nodes[0].try_cluster_status().expect("a view")["members"][0]["partitions"]
            .as_u64()
            .expect("a number");
    let before: Vec<u64> = (0..3).map(partitions_scanned).collect();
    wait_until("every node has reloaded all partitions", || {
        (0..3).all(|node| partitions_scanned(node) >= before[node] + partitions)
    });
    for (node, key) in (0..3).flat_map(|node| (0..3).map(move |key| (node, key))) {
        let response = cluster.client(node).get(&format!("{path}{key}")).assert_status(200);
        assert!(response.header("kinfold-expires").is_some());
    }
}

/// Starts one node, and returns it with a function that steps its clock and waits for the effect.
fn node_with_adjustable_clock(tables: &str) -> (Cluster, impl Fn(&Cluster, i64)) {
    let tables = format!("{tables}\n[tables.probe]\nn = 1\nreconciler = \"lww\"\n");
    let cluster = Cluster::prepare(1, ClusterConfig::from_toml(&tables));
    let shim = FaultShim::attach(&cluster.nodes[0], cluster.dir());
    cluster.start_all();
    let probe_count = std::cell::Cell::new(0);
    // An expiry time shows the cluster time, which follows the wall clock with a delay.
    let cluster_year = move |cluster: &Cluster| {
        let path = item_url("probe", probe_count.replace(probe_count.get() + 1).to_string());
        cluster.client(0).put(&format!("{path}?expires=1000d"), "").assert_status(204);
        let read = cluster.client(0).get(&path).assert_status(200);
        read.header("kinfold-expires").expect("an expiry time")[..4].to_owned()
    };
    (cluster, move |cluster: &Cluster, years: i64| {
        let previous_year = cluster_year(cluster);
        shim.set_clock_offset(years * 731 * 12 * HOUR_S);
        wait_until("the cluster time follows", || cluster_year(cluster) != previous_year);
    })
}

#[test]
fn strict_writes_are_applied_once_across_a_corrected_step() {
    if !shim_available() {
        return;
    }
    let (cluster, set_years_ahead) = node_with_adjustable_clock(
        "[tables.stock]\nconsistency = \"strict\"\nreconciler = \"counter\"\n",
    );
    let path = item_url("stock", "lamp");
    let increment = |key: &str| {
        let request = Request::new(hyper::Method::POST, format!("{path}/operations"));
        let request = with_header(request.body(r#"{"add":1}"#), "idempotency-key", key);
        cluster.client(0).send(request).assert_status(200).text()
    };
    assert_eq!(increment("before"), "1");

    set_years_ahead(&cluster, 2);
    cluster.nodes[0].kill9();
    cluster.restart(0);
    assert_eq!(["during", "before"].map(increment), ["2", "1"]);

    set_years_ahead(&cluster, 0);
    assert_eq!(["before", "during", "after"].map(increment), ["1", "2", "3"]);
}

#[test]
fn items_created_during_a_step_keep_later_writes() {
    if !shim_available() {
        return;
    }
    let (cluster, set_years_ahead) = node_with_adjustable_clock(
        "[tables.hits]\nn = 1\nreconciler = \"pn-counter\"\nexpire_after = \"1h\"\n\n\
         [tables.sessions]\nn = 1\nreconciler = \"lww\"\nexpire_after = \"1h\"\n",
    );
    let node = cluster.client(0);
    let (counter, session) = (item_url("hits", "a"), item_url("sessions", "a"));
    let increment =
        || node.post(&format!("{counter}/operations"), r#"{"add":1}"#).assert_status(200);
    set_years_ahead(&cluster, 2);
    increment();
    node.put(&session, "old").assert_status(204);
    node.delete(&session).assert_status(204);

    set_years_ahead(&cluster, 0);
    increment();
    node.put(&session, "new").assert_status(204);
    assert_eq!([&counter, &session].map(|path| node.get(path).text()), ["2", "new"]);
}
