//! Tests nodes that restart under the same name with an empty data directory.

use std::fs;
use std::time::Duration;

use rusqlite::{Connection, OpenFlags};

use super::latency::add_latency;
use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, item_url, wait_until};

/// Number of operations that must succeed between two faults.
const OPS_BETWEEN_FAULTS: usize = 60;

/// Counts the item rows in a node's database files.
fn items_on_disk(node: &Node) -> Result<u64, String> {
    let describe_error = |error: rusqlite::Error| format!("{}: {error}", node.name);
    let mut count = 0;
    for entry in fs::read_dir(node.data_dir()).map_err(|error| error.to_string())? {
        let path = entry.map_err(|error| error.to_string())?.path();
        if path.extension().is_some_and(|extension| extension == "db") {
            let flags = OpenFlags::SQLITE_OPEN_READ_ONLY;
            let connection = Connection::open_with_flags(path, flags).map_err(describe_error)?;
            let row_count: i64 = connection
                .query_row("SELECT count(*) FROM items", [], |row| row.get(0))
                .map_err(describe_error)?;
            count += row_count.unsigned_abs();
        }
    }
    Ok(count)
}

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

/// The config files declare no tables, and neither reads nor anti-entropy repair the wiped nodes.
#[test]
fn replacing_every_disk_in_turn_loses_no_item() {
    const ITEM_COUNT: usize = 50;
    let cluster = Cluster::prepare(3, ClusterConfig::default());
    add_latency(&cluster, "exchange_interval = \"1day\"", Duration::from_millis(10));
    cluster.start_all();
    let settings = r#"{"reconciler":"cart-union"}"#;
    cluster.client(0).put("/v1/tables/baskets", settings).assert_status(201);
    let path = |key: usize| item_url("baskets", format!("k{key}"));
    for key in 0..ITEM_COUNT {
        for basket in [r#"{"apple":1}"#, r#"{"pear":2}"#] {
            cluster.client(0).put(&format!("{}?w=all", path(key)), basket).assert_status(204);
        }
    }

    for node in cluster.nodes.iter().rev() {
        node.kill9();
        node.wipe_data();
        node.start();
        node.wait_ready();
        assert_eq!(items_on_disk(node), Ok(ITEM_COUNT as u64), "{} is ready", node.name);
        assert!(cluster.wait_healthy());
    }
    for key in 0..ITEM_COUNT {
        let basket = cluster.client(key % 3).get(&path(key)).assert_status(200).text();
        assert_eq!(basket, r#"{"apple":1,"pear":2}"#);
    }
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
