//! Tests nodes that restart under the same name with an empty data directory.

use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{Cluster, ClusterConfig, wait_until};

/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;

#[test]
fn wiped_node_reuses_no_dots_and_loses_no_writes() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    let history = run_workload(&cluster, |progress| {
        progress.wait_for(2 * OPS_BETWEEN_FAULTS);
        cluster.nodes[0].kill9();
        cluster.nodes[0].wipe_data();
        cluster.restart(0);
        progress.wait_for(2 * OPS_BETWEEN_FAULTS);
    });
    converge_and_check("a wiped data directory", &cluster, &history);
}

#[test]
fn node_without_the_catalog_does_not_report_that_it_is_empty() {
    let cluster = Cluster::prepare(2, ClusterConfig::default());
    let node = &cluster.nodes[1];
    node.start();
    wait_until("the node looks for its cluster", || node.try_cluster_status().is_ok());
    for path in [
        "/v1/tables",
        "/v1/tables/orders",
        "/v1/tables/orders/items/a",
        "/v1/cluster/ring/orders/a",
        "/v1/reconcilers",
        "/v1/reconcilers/custom",
        "/v1/access/keys?hashes=true",
        "/v1/replications",
    ] {
        let response = node.http().get(path);
        assert_eq!(response.status, 503, "{path}");
        assert_eq!(response.problem().code, "not_ready", "{path}");
    }
}
