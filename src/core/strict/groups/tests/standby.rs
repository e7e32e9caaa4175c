//! Tests how Raft groups apply replicated batches.

use super::clients::key;
use super::outages::{call_node, is_success, three_node_cluster};
use super::recovery::{force_reconfiguration, item_version};
use super::test_cluster::{START_TIME_US, TestCluster};
use crate::groups::Event;
use crate::groups::requests::overlay::WriteOverlay;
use crate::request::{Condition, Item, ItemAfterChange, RequestKind, Response, Version};
use crate::standby::batch::{GroupBatch, ItemChange};
use crate::tests::requests::put;

fn send(cluster: &mut TestCluster, batch: GroupBatch) -> Response {
    assert!(is_success(&call_node(cluster, 1, &RequestKind::Replicate(Box::new(batch)), 1_000)));
    call_node(cluster, 2, &RequestKind::Get, 1_000)
}

#[test]
fn standby_expires_nothing_and_ignores_stale_batches() {
    let mut cluster = three_node_cluster();
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 1, &delete, 1_000)));
    (0..3).for_each(|node| cluster.step(node, Event::SetStandbyTables([key(0).table()].into())));
    let item = Item {
        version: Version(5),
        expires_at_us: Some(1),
        written_us: 1,
        state: None,
        ..crate::tests::pins::item()
    };
    let batch =
        |sequence, change| GroupBatch { sequence, changes: vec![change], ..GroupBatch::default() };
    let insert = |sequence| batch(sequence, ItemChange::copy_of(key(0), item.clone()));
    assert_eq!(send(&mut cluster, insert(1)), Response::Item(Some(item.clone())));
    let expiry = ItemChange::new(key(0), Version(6), ItemAfterChange::Expired);
    for batch in [batch(2, expiry), insert(1), GroupBatch::seal(0, Version(7)), insert(3)] {
        assert_eq!(send(&mut cluster, batch), Response::Item(None));
    }
}

#[test]
fn versions_stay_above_a_promotion_after_forced_reconfiguration() {
    let (mut cluster, promoted) = (three_node_cluster(), Version(START_TIME_US + (1 << 40)));
    send(&mut cluster, GroupBatch::seal(0, promoted));
    let first = item_version(&call_node(&mut cluster, 1, &put("first"), 1_000));
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.crash(0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 2_000);
    force_reconfiguration(&mut cluster, 1, &[0, 2]).expect("the group recovers");
    let second = item_version(&call_node(&mut cluster, 1, &put("second"), 1_000));
    assert!(promoted.0 < first && first < second, "{first}, {second}");
}

#[test]
fn standby_in_a_recovered_group_has_the_versions_of_its_source() {
    let mut cluster = three_node_cluster();
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 1, &delete, 1_000)));
    cluster.run_until(cluster.now_ms + 1_000);
    cluster.crash(0);
    cluster.crash(2);
    cluster.run_until(cluster.now_ms + 2_000);
    force_reconfiguration(&mut cluster, 1, &[0, 2]).expect("the group recovers");

    cluster.step(1, Event::SetStandbyTables([key(0).table()].into()));
    for sequence in 1..=2 {
        let version = Version(sequence);
        let item = Item { version, expires_at_us: None, ..crate::tests::pins::item() };
        let changes = vec![ItemChange::copy_of(key(0), item)];
        let batch = Box::new(GroupBatch { sequence, changes, ..GroupBatch::default() });
        assert!(is_success(&call_node(&mut cluster, 1, &RequestKind::Replicate(batch), 1_000)));
        // Let the item move from the overlay to the store.
        cluster.run_until(cluster.now_ms + 1_000);
        for read in [RequestKind::Get, RequestKind::GetStale] {
            assert_eq!(item_version(&call_node(&mut cluster, 1, &read, 1_000)), version.0);
        }
    }

    cluster.step(1, Event::SetStandbyTables([].into()));
    let promoted = item_version(&call_node(&mut cluster, 1, &RequestKind::Get, 1_000));
    let written = item_version(&call_node(&mut cluster, 1, &put("next"), 1_000));
    assert!(2 <= promoted && promoted < written, "{promoted}, {written}");
}

#[test]
fn commit_of_version_bump_keeps_the_versions_of_later_proposals() {
    let mut overlay = WriteOverlay::new(0);
    overlay.set_version_offset(1, 100);
    overlay.reserve_versions(2, 5);
    overlay.set_version_offset(1, 100);
    assert_eq!(overlay.version(3), Version(108));
}
