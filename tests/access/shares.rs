//! Tests that a table's rate limit applies across all nodes.

use crate::common::{Cluster, Expect, Plan, item, until};

/// The table's rate limit. The burst capacity is ten seconds' worth.
const RATE: usize = 10_000;
const TABLES: &str = "[tables.limited]\nlimits = { bytes_per_second = 10000 }\n\n[tables.raw]\n";

#[test]
fn who_has_used_its_share_at_one_node_has_used_it_at_all() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let put = |node: usize, bytes: usize| {
        let path = item("limited", format!("{node}"));
        cluster.at(node).put(&path, vec![b'x'; bytes])
    };
    // One node may use the whole budget, and a full token bucket admits an oversized request. The
    // resulting debt blocks writes for fifteen seconds.
    put(0, 25 * RATE).is(204);
    let refused = put(0, 1);
    assert!(refused.header("retry-after").is_some());
    let detail = refused.refused(429, "throttled");
    assert!(detail.contains("bytes_per_second"), "{detail}");
    // The other nodes throttle too, although they have had no traffic.
    for node in [1, 2] {
        until("the others have heard of it", || put(node, 1).status.as_u16() == 429);
    }
    // Other tables are not throttled.
    for node in 0..3 {
        cluster.at(node).put(&item("raw", "a"), "value").is(204);
    }
    until("there is a share again", || put(1, 1).status == 204);
}
