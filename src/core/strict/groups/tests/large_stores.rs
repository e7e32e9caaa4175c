//! Tests snapshots from slow disks, and the background checks of stores that report a terabyte.

use kinfold_causality::id::{ItemKey, Partition};

use super::clients::key;
use super::outages::{call_node, is_success, three_node_cluster};
use super::store::SimulatedStore;
use super::test_cluster::TestCluster;
use crate::groups::RaftGroups;
use crate::tests::requests::put;

const TERABYTE: u64 = 1_000_000_000_000;
const WEEK_MS: u64 = 7 * 24 * 3_600_000;

/// Returns three nodes with one group, whose replicas have this many more items of this size.
fn filled_cluster(item_count: u32, value_bytes: usize) -> TestCluster {
    let mut cluster = three_node_cluster();
    cluster.run_until(cluster.now_ms + 1_000);
    let value = bytes::Bytes::from(vec![0; value_bytes]);
    for node in &mut cluster.nodes {
        let items = &mut node.store.groups.get_mut(&Partition(0)).expect("a replica").items;
        let mut item = items[&key(0)].clone();
        item.value = value.clone();
        items.extend((1..=item_count).map(|number| (key(number), item.clone())));
    }
    cluster
}

fn groups(cluster: &mut TestCluster, node: usize) -> &mut RaftGroups {
    cluster.nodes[node].groups.as_mut().expect("the node is running")
}

/// Returns how many of the leader's items the scrub and the audit have passed.
fn checked_counts(cluster: &mut TestCluster) -> [u64; 2] {
    let cursors = groups(cluster, 0).check_cursors();
    let items = &cluster.nodes[0].store.groups[&Partition(0)].items;
    let position = |after: Option<ItemKey>| after.map_or(0, |key| items.range(..=key).count());
    [cursors.scrub.1, cursors.audit.1].map(|after| position(after) as u64)
}

#[test]
fn checks_of_a_terabyte_take_under_a_week_without_writes_and_resume() {
    // In this store, a batch of the scrub is one item and counts as a mebibyte.
    const ITEM_BYTES: [u64; 2] = [1 << 20, 256 << 10];
    let mut cluster = filled_cluster(400, ITEM_BYTES[1] as usize);
    cluster.nodes.iter_mut().for_each(|node| node.store.reported_bytes = TERABYTE);
    groups(&mut cluster, 0).audit.interval_ms = 10_000;
    cluster.run_until(cluster.now_ms + 5_000);
    let before = checked_counts(&mut cluster);
    cluster.run_until(cluster.now_ms + 20_000);
    let after = checked_counts(&mut cluster);
    for check in 0..2 {
        let bytes = (after[check] - before[check]) * ITEM_BYTES[check];
        let bytes_per_week = bytes * WEEK_MS / 20_000;
        assert!((TERABYTE..2 * TERABYTE).contains(&bytes_per_week), "{check}: {bytes_per_week}");
    }

    let cursors = groups(&mut cluster, 0).check_cursors();
    cluster.crash(0);
    cluster.start(0);
    groups(&mut cluster, 0).audit.interval_ms = 10_000;
    groups(&mut cluster, 0).resume_checks(cursors);
    cluster.run_until(cluster.now_ms + 5_000);
    assert!(is_success(&call_node(&mut cluster, 0, &put("more"), 5_000)));
    cluster.run_until(cluster.now_ms + 5_000);
    let resumed = checked_counts(&mut cluster);
    assert!(resumed[0] > after[0] && resumed[1] > after[1], "{after:?}, then {resumed:?}");
    assert_eq!(cluster.logged_faults, [""; 0]);
}

#[test]
fn snapshot_finishes_although_each_page_takes_longer_than_the_timeout() {
    for page_read_ms in [1_500, 12_000] {
        let mut cluster = filled_cluster(5, 10);
        cluster.nodes.iter_mut().for_each(|node| node.store.page_read_ms = page_read_ms);
        cluster.crash(2);
        cluster.nodes[2].store = SimulatedStore::default().with_store_id(77);
        cluster.start(2);
        assert!(is_success(&call_node(&mut cluster, 1, &put("more"), 5_000)));
        cluster.run_until(cluster.now_ms + 10_000 + 20 * page_read_ms);
        assert_eq!(cluster.check_placement(), Ok(()), "{page_read_ms} ms");
    }
}
