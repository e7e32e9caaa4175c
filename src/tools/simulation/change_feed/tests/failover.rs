//! Tests that a change feed fails over when its primary hangs or crashes.

use crate::change_feed::tests::expiry::{put, start_cluster, start_cluster_with_retention};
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

#[test]
fn old_consumer_fails_over_although_most_partitions_are_idle() {
    const RETENTION_MS: u64 = 600_000;
    const WRITE_INTERVAL_MS: u64 = RETENTION_MS / 10;
    let mut sim = start_cluster_with_retention(RETENTION_MS);
    let mut cursor = read_changes(&mut sim, 1, ChangeFeedStart::Now, 10_000).cursor;
    // Only one store file changes, for twice the retention time.
    for _ in 0..2 * RETENTION_MS / WRITE_INTERVAL_MS {
        put(&mut sim, 0, ("raw", "hot"), None);
        sim.run(WRITE_INTERVAL_MS);
        let page = read_changes(&mut sim, 1, ChangeFeedStart::After(cursor), 10_000);
        assert_eq!(page.items.len(), 1);
        cursor = page.cursor;
    }
    sim.run(3 * sim.settings.repair.anti_entropy_interval_ms);
    sim.crash(1);
    let page = read_changes(&mut sim, 0, ChangeFeedStart::After(cursor), 10_000);
    assert_eq!(page.items, []);
}

#[test]
fn node_without_a_quorum_does_not_claim_that_there_are_no_changes() {
    let mut sim = start_cluster();
    let cursor = read_changes(&mut sim, 0, ChangeFeedStart::Now, 10_000).cursor;
    put(&mut sim, 0, ("raw", "new"), None);
    sim.pause(1);
    sim.pause(2);
    sim.run(30_000);
    let page = read_changes(&mut sim, 0, ChangeFeedStart::After(cursor), 10_000);
    assert_eq!(page.items.len(), 1, "the node returns the changes that it has");

    let (table, start) =
        (sim.table_id("raw").expect("table exists"), ChangeFeedStart::After(page.cursor));
    let id = sim.request_changes(
        0,
        ChangeFeedRequest { table, start, limit: 10, wait_ms: 1_000, raw: false },
    );
    assert!(sim.run_until(10_000, |sim| sim.change_feed_responses.contains_key(&id)));
    let response = sim.change_feed_responses.remove(&id).expect("response arrived");
    assert_eq!(response.err(), Some(Rejection::quorum_unmet(2, 1, false)));
}
