//! Tests that a change feed fails over when its primary hangs.

use crate::change_feed::tests::expiry::{put, start_cluster};
use crate::change_feed::*;

/// Time allowed for a response while the primary being read is hung.
const FAILOVER_TIMEOUT_MS: u64 = 2_000;

fn read_changes(
    sim: &mut Simulation,
    node: usize,
    start: ChangeFeedStart,
    timeout_ms: u64,
) -> ChangeFeedPage {
    let query = ChangeFeedRequest {
        table: sim.table_id("raw").expect("table exists"),
        start,
        limit: 1_000,
        wait_ms: 0,
        raw: false,
    };
    let id = sim.request_changes(node, query);
    let has_response = sim.run_until(timeout_ms, |sim| sim.change_feed_responses.contains_key(&id));
    assert!(has_response, "no answer within {timeout_ms} ms");
    let changes = sim.change_feed_responses.remove(&id).expect("response arrived");
    changes.expect("the owners keep the table's changes")
}

#[test]
fn change_feed_fails_over_from_hung_primary() {
    let mut sim = start_cluster();
    let reads_from = |changes: &ChangeFeedPage, node| {
        let mut reads_from = changes.cursor.sources.iter();
        reads_from.all(|reads_from| reads_from.node == node)
    };
    let initial_page = read_changes(&mut sim, 1, ChangeFeedStart::Now, 10_000);
    assert!(reads_from(&initial_page, sim.node_id(1)), "a node reads its own log");
    // Run anti-entropy, so that another primary can translate the cursor to its own log.
    sim.run(3 * sim.settings.repair.anti_entropy_interval_ms);
    sim.pause(1);
    put(&mut sim, 0, ("raw", "new"), None);
    let changes =
        read_changes(&mut sim, 0, ChangeFeedStart::After(initial_page.cursor), FAILOVER_TIMEOUT_MS);
    assert_eq!(changes.items.len(), 1, "only the new item is returned");
    assert!(reads_from(&changes, sim.node_id(0)));
}
