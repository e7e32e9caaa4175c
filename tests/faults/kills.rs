//! Tests killing nodes with SIGKILL while clients are writing.

use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{Cluster, ClusterConfig};

const KILL_COUNT: usize = 6;
/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;

#[test]
fn killing_any_node_loses_no_acknowledged_write() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let history = run_workload(&cluster, |progress| {
        for kill in 0..KILL_COUNT {
            progress.wait_for(OPS_BETWEEN_FAULTS);
            let node = kill % 3;
            cluster.nodes[node].kill9();
            // On every second kill, leave the node down for a while.
            if kill % 2 == 0 {
                progress.wait_for(OPS_BETWEEN_FAULTS);
            }
            cluster.restart(node);
        }
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    let report = converge_and_check("kill -9", &cluster, &history);
    assert!(report.acknowledged_writes >= KILL_COUNT * OPS_BETWEEN_FAULTS / 2);
}

#[test]
fn killing_all_nodes_loses_no_acknowledged_write() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let history = run_workload(&cluster, |progress| {
        for _ in 0..2 {
            progress.wait_for(OPS_BETWEEN_FAULTS);
            cluster.nodes.iter().for_each(|node| node.kill9());
            cluster.nodes.iter().for_each(|node| node.start());
        }
        progress.wait_for(OPS_BETWEEN_FAULTS);
    });
    converge_and_check("kill -9 of all", &cluster, &history);
}
