//! Tests that a table's rate limit applies across all nodes.

use crate::common::{Cluster, ClusterConfig, ResponseExt, item_url, wait_until};

/// The table's rate limit. The burst capacity is ten seconds' worth.
const BYTES_PER_SECOND: usize = 10_000;
const TABLE_CONFIG: &str =
    "[tables.limited]\nlimits = { bytes_per_second = 10000 }\n\n[tables.raw]\n";

#[test]
fn rate_limit_exhausted_on_one_node_throttles_all_nodes() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let put = |node: usize, bytes: usize| {
        let path = item_url("limited", format!("{node}"));
        cluster.client(node).put(&path, vec![b'x'; bytes])
    };
    // Write 25 seconds' worth of bytes through one node. The full token bucket admits the oversized
    // request, and the deficit then blocks writes for fifteen seconds.
    put(0, 25 * BYTES_PER_SECOND).assert_status(204);
    let throttled_response = put(0, 1);
    assert!(throttled_response.header("retry-after").is_some());
    let detail = throttled_response.assert_error(429, "throttled");
    assert!(detail.contains("bytes_per_second"), "{detail}");
    // The other nodes throttle too, although they have had no traffic.
    for node in [1, 2] {
        wait_until("the other nodes throttle", || put(node, 1).status.as_u16() == 429);
    }
    // Other tables are not throttled.
    for node in 0..3 {
        cluster.client(node).put(&item_url("raw", "a"), "value").assert_status(204);
    }
    wait_until("the token bucket has refilled", || put(1, 1).status == 204);
}
