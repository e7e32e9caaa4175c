//! Tests that a witness (log-only voter) replaces a node that has been down for a few seconds, so
//! that a second failure is tolerated.

use std::time::Duration;

use super::leader_failover::increment_during_faults;
use super::*;

/// Sleeps between the two failures, because the API does not show when a witness (log-only Raft
/// voter) has replaced the dead node. The Raft unit tests cover this scenario in virtual time.
#[test]
#[ignore = "long tier"]
fn five_nodes_tolerate_two_sequential_failures() {
    let cluster = Cluster::start(5, ClusterConfig::default());
    cluster.client(0).create_table("locks", json!({"consistency": "strict"}));
    wait_fully_replicated(&cluster.nodes[0]);
    increment_during_faults(&cluster, [0, 1], |wait_for_progress| {
        cluster.nodes[4].kill9();
        wait_for_progress();
        // Wait twice as long as the Raft groups need to replace the dead node with witnesses
        // (log-only voters).
        std::thread::sleep(Duration::from_secs(15));
        cluster.nodes[3].kill9();
        wait_for_progress();
        cluster.restart(3);
        cluster.restart(4);
        wait_fully_replicated(&cluster.nodes[0]);
        wait_for_progress();
    });
}
