//! Tests of dropping tables and purging their data.

use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::planted_bugs::assert_detects;
use kinfold_causality::range::KeyRange;

use super::outages::{call_with_key, is_success, item_value, send, three_node_cluster};
use super::test_cluster::TestCluster;
use crate::planted_bugs::PlantedBug;
use crate::request::{
    ChangeQuery, ChangeQueryStart, RangeScan, RangeScanPage, Rejection, RequestKind, Response,
};
use crate::tests::requests::put;

/// The number of items in the dropped table, chosen so that purging them takes several batches.
const ITEM_COUNT: u32 = 1_200;

fn key(table: u64, number: u32) -> ItemKey {
    ItemKey::new(TableId(table), &number.to_be_bytes(), None)
}

/// Sends a request with a fresh id for one item of a table, and waits for the response.
fn call_for_item(
    cluster: &mut TestCluster,
    node: usize,
    (table, number): (u64, u32),
    kind: &RequestKind,
) -> Response {
    let request_id = cluster.random_request_id();
    call_with_key(cluster, node, (&key(table, number), kind), 5_000, (request_id, true))
}

/// Returns the number of items and change records of the table on each node.
fn remaining_rows(cluster: &TestCluster, table: u64) -> [(usize, usize); 3] {
    [0, 1, 2].map(|node| {
        let mut replicas = cluster.nodes[node].store.groups.values();
        let replica = replicas.next().expect("one group");
        let items = replica.items.keys();
        let items = items.filter(|key| key.table() == TableId(table));
        let change_records = replica.change_records.to_vec();
        let change_records =
            change_records.iter().filter(|record| record.key.table() == TableId(table));
        (items.count(), change_records.count())
    })
}

/// Returns a three-node cluster with two tables. Change tracking is enabled for the first.
fn populated_cluster() -> TestCluster {
    let mut cluster = three_node_cluster();
    let read_changes = RequestKind::ReadChanges(ChangeQuery {
        start: ChangeQueryStart::Now,
        limit: 1,
        max_bytes: 1,
        until: None,
    });
    assert!(matches!(call_for_item(&mut cluster, 0, (1, 0), &read_changes), Response::Changes(_)));
    for number in 0..ITEM_COUNT {
        assert!(is_success(&call_for_item(&mut cluster, 0, (1, number), &put("old"))));
    }
    assert!(is_success(&call_for_item(&mut cluster, 0, (2, 0), &put("other"))));
    cluster.run_until(cluster.now_ms + 1_000);
    assert_eq!(remaining_rows(&cluster, 1), [(ITEM_COUNT as usize, ITEM_COUNT as usize); 3]);
    cluster
}

/// Fills these nodes' disks, with a write that they cannot store.
fn fill_disks(cluster: &mut TestCluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster.nodes[*node].store.is_nearly_full = true);
    call_for_item(cluster, 0, (1, 0), &put("pending"));
    cluster.run_until(cluster.now_ms + 3_000);
}

#[test]
fn table_is_purged_from_full_disks_despite_a_pending_write() {
    assert_detects(PlantedBug::RemedyWaitsForSpace, "rows remain", || {
        for full_nodes in [&[0, 1, 2][..], &[1, 2], &[2]] {
            let mut cluster = populated_cluster();
            fill_disks(&mut cluster, full_nodes);
            call_for_item(&mut cluster, 1, (1, 0), &RequestKind::DropTable);
            cluster.run_until(cluster.now_ms + 10_000);
            assert_eq!(
                remaining_rows(&cluster, 1),
                [(0, 0); 3],
                "rows remain with {full_nodes:?} full"
            );
        }
    });
}

/// Returns a cluster in which these nodes' disks fill up before 1.4 MB of writes to table 1, which
/// exceeds the flow control window.
fn cluster_with_backlog(full_nodes: &[usize]) -> TestCluster {
    let mut cluster = three_node_cluster();
    for table in [1, 2] {
        assert!(is_success(&call_for_item(&mut cluster, 0, (table, 0), &put("old"))));
    }
    cluster.run_until(cluster.now_ms + 1_000);
    full_nodes.iter().for_each(|node| cluster.nodes[*node].store.is_nearly_full = true);
    // Keep the followers from reporting their disks until the leader has proposed all writes.
    full_nodes.iter().for_each(|node| cluster.pause(*node, 250));
    let write = put(&"x".repeat(55_000));
    for number in 0..25 {
        send(&mut cluster, 0, &key(1, number), &write);
        // Space the writes, because a reordered append would reset the window.
        cluster.run_until(cluster.now_ms + 8);
    }
    cluster.run_until(cluster.now_ms + 10_000);
    cluster
}

#[test]
fn table_is_purged_from_a_full_member_that_is_far_behind() {
    for changes_term in [false, true] {
        let mut cluster = cluster_with_backlog(&[2]);
        if changes_term {
            cluster.crash(0);
            cluster.start(0);
            assert!(is_success(&call_for_item(&mut cluster, 0, (2, 0), &put("new"))));
            cluster.run_until(cluster.now_ms + 10_000);
        }
        assert_eq!(remaining_rows(&cluster, 1), [(25, 0), (25, 0), (1, 0)]);
        assert!(is_success(&call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable)));
        cluster.run_until(cluster.now_ms + 10_000);
        assert_eq!(remaining_rows(&cluster, 1), [(0, 0); 3]);
        assert_eq!(remaining_rows(&cluster, 2), [(1, 0); 3]);
        assert_eq!(cluster.check_placement(), Ok(()));
    }
}

#[test]
fn table_is_purged_from_a_full_majority_despite_large_pending_writes() {
    let mut cluster = cluster_with_backlog(&[1, 2]);
    assert_eq!(remaining_rows(&cluster, 1), [(1, 0); 3]);
    call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable);
    cluster.run_until(cluster.now_ms + 10_000);
    assert_eq!(remaining_rows(&cluster, 1), [(0, 0); 3]);
    assert_eq!(remaining_rows(&cluster, 2), [(1, 0); 3]);
}

#[test]
fn removed_member_deletes_its_replica_from_a_full_disk() {
    assert_detects(PlantedBug::RemedyWaitsForSpace, "the removed member keeps its replica", || {
        let mut cluster = populated_cluster();
        fill_disks(&mut cluster, &[2]);
        // The member falls so far behind that it never receives the new membership.
        for number in 0..200 {
            assert!(is_success(&call_for_item(&mut cluster, 0, (1, number), &put("new"))));
        }
        cluster.layout_nodes = vec![0, 1];
        (0..3).for_each(|node| cluster.send_layout(node));
        // The leader first verifies its rows, which this store lists one at a time.
        cluster.run_until(cluster.now_ms + 60_000);
        assert_eq!(
            (cluster.check_placement(), remaining_rows(&cluster, 1)[2].0),
            (Ok(()), 0),
            "the removed member keeps its replica"
        );
    });
}

#[test]
fn dropped_table_rejects_requests_and_is_purged() {
    let mut cluster = populated_cluster();
    assert!(is_success(&call_for_item(&mut cluster, 1, (1, 0), &RequestKind::DropTable)));
    let scan_request =
        RequestKind::Scan(RangeScan::new(KeyRange::for_table(TableId(1)), 10, 1_000));
    let assert_table_dropped = |response: Response| {
        assert_eq!(response, Response::Rejected(Rejection::TableDropped));
    };
    for node in 0..3 {
        for request in [
            &put("late"),
            &RequestKind::Get,
            &scan_request,
            &RequestKind::Delete { condition: crate::request::Condition::None },
        ] {
            assert_table_dropped(call_for_item(&mut cluster, node, (1, 7), request));
        }
    }
    // Crash the leader in the middle of the purge.
    assert_ne!(remaining_rows(&cluster, 1)[1].0, 0, "there is more than one step");
    cluster.crash(0);
    assert_table_dropped(call_for_item(&mut cluster, 1, (1, 7), &put("late")));
    cluster.start(0);
    cluster.run_until(cluster.now_ms + 3_000);
    assert_eq!(remaining_rows(&cluster, 1), [(0, 0); 3]);
    assert_eq!(remaining_rows(&cluster, 2), [(1, 0); 3]);
    // Use table id 3 to model a table that is recreated under the same name. The new table must be
    // empty and writable.
    assert_eq!(item_value(call_for_item(&mut cluster, 2, (3, 7), &RequestKind::Get)), None);
    assert!(is_success(&call_for_item(&mut cluster, 2, (3, 7), &put("new"))));
    assert!(
        is_success(&call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable)),
        "dropping is idempotent"
    );

    // The drop survives a restart of every node.
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
    }
    assert_table_dropped(call_for_item(&mut cluster, 2, (1, 7), &put("late")));
    let Response::ScanPage(RangeScanPage { items, .. }) = call_for_item(
        &mut cluster,
        0,
        (2, 0),
        &match scan_request {
            RequestKind::Scan(scan) => {
                RequestKind::Scan(RangeScan { range: KeyRange::for_table(TableId(2)), ..scan })
            }
            _ => unreachable!("the request is a scan"),
        },
    ) else {
        panic!("not a list");
    };
    assert_eq!(items.len(), 1);
}

#[test]
fn dedup_records_of_dropped_table_expire_after_retention() {
    let mut cluster = populated_cluster();
    assert!(is_success(&call_for_item(&mut cluster, 1, (1, 0), &RequestKind::DropTable)));
    let dedup_record_count = |cluster: &TestCluster| {
        let replicas = cluster.nodes.iter().flat_map(|node| node.store.groups.values());
        replicas.map(|replica| replica.dedup_records.len()).max()
    };
    cluster.run_until(cluster.now_ms + 10 * 60_000);
    assert!(
        dedup_record_count(&cluster) > Some(ITEM_COUNT as usize),
        "records are retained for ten minutes"
    );
    // Restart all nodes: the deduplication records must expire one retention period later.
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
    }
    cluster.run_until(cluster.now_ms + 13 * 60_000);
    assert_eq!(dedup_record_count(&cluster), Some(0));
    let messages_before = cluster.message_count;
    cluster.run_until(cluster.now_ms + 60_000);
    assert_eq!(cluster.message_count, messages_before, "nothing is left to do");
}

#[test]
fn purge_is_rate_limited_from_the_first_entry() {
    let mut cluster = populated_cluster();
    assert!(is_success(&call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable)));
    let (mut remaining, mut batch_sizes) = (ITEM_COUNT as usize, Vec::new());
    for _ in 0..5_000 {
        let previous = std::mem::replace(&mut remaining, remaining_rows(&cluster, 1)[0].0);
        batch_sizes.extend((remaining < previous).then_some(previous - remaining));
        cluster.run_until(cluster.now_ms + 1);
    }
    assert_eq!(remaining, 0);
    assert!(batch_sizes[0] <= 4, "all groups delete their first batch at once: {batch_sizes:?}");
    assert!(batch_sizes.iter().all(|size| *size <= 128), "{batch_sizes:?}");
}

#[test]
fn purge_resumes_after_failed_scans() {
    let mut cluster = populated_cluster();
    assert!(is_success(&call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable)));
    cluster.nodes[0].store.fails_scans = true;
    cluster.run_until(cluster.now_ms + 20_000);
    assert_ne!(remaining_rows(&cluster, 1)[0].0, 0);
    cluster.nodes[0].store.fails_scans = false;
    cluster.run_until(cluster.now_ms + 20_000);
    assert_eq!(remaining_rows(&cluster, 1), [(0, 0); 3]);
    let faults = cluster.logged_faults.iter().filter(|text| text.contains("dropped table"));
    assert_eq!(faults.count(), 1);
}

#[test]
fn table_with_unrepairable_rows_is_dropped_and_purged() {
    let mut cluster = populated_cluster();
    for replica in cluster.nodes.iter_mut().flat_map(|node| node.store.groups.values_mut()) {
        replica.corrupt_keys.extend([key(1, 0), key(1, 700)]);
    }
    assert!(is_success(&call_for_item(&mut cluster, 0, (1, 0), &RequestKind::DropTable)));
    cluster.run_until(cluster.now_ms + 30_000);
    assert_eq!(remaining_rows(&cluster, 1), [(0, 0); 3]);
    assert_eq!(remaining_rows(&cluster, 2), [(1, 0); 3]);
}
