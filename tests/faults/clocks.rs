//! Tests clock skew of an hour or more, and clock jumps.

use super::shim::{Shim, available};
use super::workload::{TABLES, heal_and_judge, work_under};
use crate::common::{Cluster, Expect, Plan, item, until};

const HOUR: i64 = 3_600;
/// Number of operations that must succeed between two clock jumps.
const BETWEEN: usize = 60;

fn lied_to(plan: Plan) -> (Cluster, Vec<Shim>) {
    let cluster = Cluster::prepare(3, plan);
    let shims: Vec<Shim> =
        cluster.nodes.iter().map(|node| Shim::under(node, cluster.dir())).collect();
    (cluster, shims)
}

#[test]
fn clocks_are_an_hour_off_and_step() {
    if !available() {
        return;
    }
    let profiles = "[tables.profiles]\nreconciler = \"lww\"\n";
    let (cluster, shims) = lied_to(Plan::with(&format!("{TABLES}\n{profiles}")));
    shims[0].clock_off_by(HOUR);
    shims[1].clock_off_by(-HOUR);
    cluster.start_all();

    // A causally later write wins, regardless of the clocks.
    let path = item("profiles", "p");
    let first = cluster.at(0).put(&format!("{path}?w=all"), "ahead").is(204);
    let read = cluster.at(1).get(&path).is(200);
    assert_eq!(read.text(), "ahead");
    cluster.at(1).put_with(&format!("{path}?w=all"), "behind", &read.token()).is(204);
    assert_eq!(cluster.at(2).get(&path).is(200).text(), "behind");
    drop(first);
    let written = |node: usize| {
        let siblings = cluster.at(node).siblings(&path);
        assert_eq!(siblings.len(), 1);
        siblings[0].written_at.clone()
    };
    let before = written(1);

    let history = work_under(&cluster, |progress| {
        for (step, offsets) in
            [[-HOUR, HOUR, 0], [0, 0, HOUR], [HOUR, -24 * HOUR, -HOUR]].into_iter().enumerate()
        {
            progress.wait_for(BETWEEN);
            for (shim, offset) in shims.iter().zip(offsets) {
                shim.clock_off_by(offset + step as i64);
            }
            // A clock jump must not affect failure detection.
            for seen in 0..3 {
                for by in 0..3 {
                    cluster.wait_seen(by, seen, true);
                }
            }
        }
        progress.wait_for(BETWEEN);
        cluster.nodes[1].kill9();
        cluster.restart(1);
        progress.wait_for(BETWEEN);
    });
    heal_and_judge("clocks an hour off", &cluster, &history);

    // The node's clock is now a day behind its last write, but the new timestamp must still be
    // greater.
    let read = cluster.at(1).get(&path).is(200);
    cluster.at(1).put_with(&format!("{path}?w=all"), "last", &read.token()).is(204);
    assert!(written(1) > before, "{} after {before}", written(1));
    for node in &cluster.nodes {
        assert_eq!(node.http().get(&path).is(200).text(), "last");
    }
}

#[test]
fn a_clock_that_is_ahead_ends_nothing() {
    if !available() {
        return;
    }
    let (cluster, shims) = lied_to(Plan::with("exchange_interval = \"1s\"\n\n[tables.raw]\n"));
    shims[0].clock_off_by(2 * HOUR);
    cluster.start_all();
    let path = item("raw", "lasting");
    for node in 0..3 {
        let wanted = format!("{path}{node}?expires=1h&w=all");
        cluster.at(node).put(&wanted, "value").is(204);
    }
    // Wait for each node's background scan, which would remove any rows that it considers expired.
    let looked_at = |node: usize| {
        let metrics = cluster.at(node).get("/metrics").is(200).text();
        let mut lines = metrics.lines();
        let count = lines.find_map(|line| line.strip_prefix("kinfold_partitions_derived_total "));
        count.map_or(0, |count| count.parse::<u64>().expect("a number"))
    };
    let partitions = cluster.nodes[0].try_view().expect("a view")["members"][0]["partitions"]
        .as_u64()
        .expect("a number");
    let before: Vec<u64> = (0..3).map(looked_at).collect();
    until("all rows were looked at everywhere", || {
        (0..3).all(|node| looked_at(node) >= before[node] + partitions)
    });
    for (node, key) in (0..3).flat_map(|node| (0..3).map(move |key| (node, key))) {
        let reply = cluster.at(node).get(&format!("{path}{key}")).is(200);
        assert!(reply.header("kinfold-expires").is_some());
    }
}
