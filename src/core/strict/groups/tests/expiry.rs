//! Tests that TTL expiry is linearizable, happens without client requests, and is never early.

use kinfold_causality::planted_bugs::{self, PlantedBug};

use super::outages::{call_node, is_leader, is_success, item_value, put, three_node_cluster};
use super::test_cluster::{START_TIME_US, TestCluster};
use crate::request::{ExpiryPolicy, RequestKind};

const HOUR_MS: u64 = 3_600_000;

fn put_with_expiry(expiry: ExpiryPolicy) -> RequestKind {
    match put("mine") {
        RequestKind::Put { value, content_type, condition, .. } => {
            RequestKind::Put { value, content_type, condition, expiry }
        }
        other => other,
    }
}

fn item_exists(cluster: &mut TestCluster, node: usize) -> bool {
    item_value(call_node(cluster, node, &RequestKind::Get, 5_000)).is_some()
}

#[test]
fn expired_item_is_absent_on_all_nodes() {
    let mut cluster = three_node_cluster();
    let expires_at_us = START_TIME_US + (cluster.now_ms + 1_000) * 1_000;
    assert!(is_success(&call_node(
        &mut cluster,
        1,
        &put_with_expiry(ExpiryPolicy::At(expires_at_us)),
        1_000
    )));
    assert!(item_exists(&mut cluster, 2));
    cluster.run_until(cluster.now_ms + 1_000);
    assert!(!item_exists(&mut cluster, 2));
    cluster.run_until(cluster.now_ms + 100);
    assert_eq!(item_value(call_node(&mut cluster, 0, &RequestKind::GetStale, 1_000)), None);
}

#[test]
fn expired_item_is_deleted_without_requests() {
    let mut cluster = three_node_cluster();
    let stored_item_count = |cluster: &TestCluster| -> usize {
        let groups = cluster.nodes.iter().flat_map(|node| node.store.groups.values());
        groups.map(|replica| replica.items.len()).sum()
    };
    for expiry in [ExpiryPolicy::After(2_000_000), ExpiryPolicy::After(2 * HOUR_MS * 1_000)] {
        assert!(is_success(&call_node(&mut cluster, 1, &put_with_expiry(expiry), 1_000)));
        cluster.run_until(cluster.now_ms + 500);
        assert_eq!(stored_item_count(&cluster), 3);
        let ttl_ms = expiry.resolve_expiry_us(0, None).unwrap_or_default() / 1_000;
        cluster.run_until(cluster.now_ms + ttl_ms + 500);
        assert_eq!(stored_item_count(&cluster), 0, "{expiry:?}");
    }
    // Expiry must also work after a full restart, when the group has no leader.
    let expiry = ExpiryPolicy::At(START_TIME_US + (cluster.now_ms + HOUR_MS) * 1_000);
    assert!(is_success(&call_node(&mut cluster, 1, &put_with_expiry(expiry), 1_000)));
    (0..3).for_each(|node| cluster.crash(node));
    cluster.run_until(cluster.now_ms + HOUR_MS);
    (0..3).for_each(|node| cluster.start(node));
    cluster.run_until(cluster.now_ms + 3_000);
    assert_eq!(stored_item_count(&cluster), 0);
}

/// Returns true if a lock lasts its full TTL despite a clock jump and a leader failure.
fn lock_lasts_full_ttl() -> bool {
    let mut cluster = three_node_cluster();
    let acquire_lock_request = put_with_expiry(ExpiryPolicy::After(5_000_000));
    assert!(is_success(&call_node(&mut cluster, 1, &acquire_lock_request, 1_000)));
    let expires_at_ms = cluster.now_ms + 5_000;
    cluster.advance_wall_clocks(HOUR_MS);
    let mut is_held = true;
    for _ in 0..5 {
        cluster.run_until(cluster.now_ms + 100);
        is_held &= item_exists(&mut cluster, 2);
    }
    cluster.crash(0);
    while cluster.now_ms + 500 < expires_at_ms {
        is_held &= item_exists(&mut cluster, 2);
        cluster.run_until(cluster.now_ms + 100);
    }
    assert!(!is_leader(&cluster, 0), "there is another leader");
    cluster.run_until(expires_at_ms + 5_000);
    assert!(!item_exists(&mut cluster, 1), "the lock expires eventually");
    is_held
}

#[test]
fn lock_may_expire_late_but_never_early() {
    assert!(lock_lasts_full_ttl());
}

#[test]
#[ignore = "full tier"]
fn detects_early_lock_expiry() {
    assert!(lock_lasts_full_ttl());
    for bug in [PlantedBug::LockExpiresByWallClock, PlantedBug::LockTtlNotRestarted] {
        assert!(!planted_bugs::with_bug(bug, lock_lasts_full_ttl), "{bug:?} was not detected");
    }
}
