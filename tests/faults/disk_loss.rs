//! Tests nodes that restart under the same name with an empty data directory.

use std::fs;

use rusqlite::{Connection, OpenFlags};

use super::workload::{WORKLOAD_TABLES, converge_and_check, run_workload};
use crate::common::{Cluster, ClusterConfig, Node, ResponseExt, eventually, item_url};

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

#[test]
fn wiped_node_rebuilds_without_read_repair() {
    const ITEM_COUNT: usize = 200;
    let cluster = Cluster::start(3, ClusterConfig::from_toml(WORKLOAD_TABLES));
    for key in 0..ITEM_COUNT {
        let path = item_url("raw", format!("k{key}"));
        cluster.client(key % 3).put(&format!("{path}?w=all"), "v").assert_status(204);
    }
    for wiped_index in 0..3 {
        cluster.nodes[wiped_index].kill9();
        cluster.nodes[wiped_index].wipe_data();
        cluster.restart(wiped_index);
        eventually("the wiped node holds every item again", || {
            match items_on_disk(&cluster.nodes[wiped_index])? {
                count if count >= ITEM_COUNT as u64 => Ok(()),
                count => Err(format!("{count} of {ITEM_COUNT}")),
            }
        });
    }
    // Every disk has now been wiped once, and all items must have survived.
    assert!(cluster.wait_healthy());
    for key in 0..ITEM_COUNT {
        let path = item_url("raw", format!("k{key}"));
        let text = cluster.client(key % 3).get(&format!("{path}?r=all")).assert_status(200).text();
        assert_eq!(text, "v");
    }
}
