//! Tests that TTL expiry is linearizable, happens without client requests, and is never early.

use std::sync::Arc;

use kinfold_causality::planted_bugs;
use kinfold_causality::range::KeyRange;
use serde_json::json;

use super::clients::key;
use super::outages::{call_node, is_leader, is_success, item_value, three_node_cluster};
use super::test_cluster::{START_TIME_US, TestCluster};
use crate::derived::history::HistoryDefinition;
use crate::derived::{Derivation, KeyPrefix};
use crate::groups::Event;
use crate::planted_bugs::PlantedBug;
use crate::request::{Condition, ExpiryPolicy, RangeScan, RequestKind, ScanProjection};
use crate::tests::requests::put_with_expiry;

const HOUR_MS: u64 = 3_600_000;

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

fn set_ttl_attribute(cluster: &mut TestCluster, attribute: Option<&str>) {
    let keys = json!({"partition": {"name": "pk", "type": "S"}});
    let schema = json!({
        "shape": {"keys": keys, "indexes": [], "expires_by": attribute},
        "created_us": 1, "is_protected": false, "tags": {}, "expiry_changed_us": 1, "shown": {},
    });
    for node in 0..3 {
        let schema = Arc::new(serde_json::from_value(schema.clone()).expect("a valid schema"));
        cluster.step(node, Event::SetSchemas([(key(0).table(), schema)].into()));
    }
}

#[test]
fn dynamodb_item_expires_only_under_the_current_ttl_setting() {
    let mut cluster = three_node_cluster();
    set_ttl_attribute(&mut cluster, Some("until"));
    let until_s = cluster.now(0).wall_us / 1_000_000 + 10;
    let item =
        json!({"until": {"N": until_s.to_string()}, "later": {"N": (until_s + 999).to_string()}});
    let write = RequestKind::Put {
        value: item.to_string().into(),
        content_type: "application/json".into(),
        expiry: ExpiryPolicy::At(until_s * 1_000_000),
        condition: Condition::None,
    };
    assert!(is_success(&call_node(&mut cluster, 1, &write, 1_000)));
    for attribute in [None, Some("later"), Some("missing"), Some("until")] {
        set_ttl_attribute(&mut cluster, attribute);
        cluster.run_until(cluster.now_ms + 20_000);
        assert_eq!(item_exists(&mut cluster, 2), attribute != Some("until"), "{attribute:?}");
    }
}

#[test]
fn expiry_during_keys_only_scan_records_the_old_value() {
    let (mut cluster, table) = (three_node_cluster(), key(0).table());
    let write = put_with_expiry(ExpiryPolicy::After(HOUR_MS * 1_000));
    assert!(is_success(&call_node(&mut cluster, 0, &write, 1_000)));
    cluster.run_until(cluster.now_ms + 5_000);
    let history =
        HistoryDefinition { key_prefix: KeyPrefix([1; 8]), retention_us: HOUR_MS * 1_000 };
    let derivation = Derivation { table, revision: 1, history: Some(history), indexes: Vec::new() };
    cluster.step(0, Event::SetDerivations(vec![Arc::new(derivation)]));
    // Hide the item from the background sweep, so that only the scan can expire it.
    let groups = cluster.nodes[0].groups.as_mut().expect("the leader is up");
    groups.ctx.expiry_sweep.next_query_ms = u64::MAX;
    cluster.run_until(cluster.now_ms + HOUR_MS);
    let scan = RangeScan {
        projection: ScanProjection::Metadata,
        ..RangeScan::new(KeyRange::for_table(table), 9, 1 << 20)
    };
    call_node(&mut cluster, 0, &RequestKind::Scan(scan), 1_000);
    cluster.run_until(cluster.now_ms + 1_000);
    let mut rows = cluster.nodes[0].store.groups.values().flat_map(|replica| &replica.items);
    assert!(rows.any(
        |(key, row)| key.table() != table && row.value.windows(4).any(|bytes| bytes == b"mine")
    ));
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
#[ignore = "planted bug"]
fn detects_early_lock_expiry() {
    assert!(lock_lasts_full_ttl());
    for bug in [PlantedBug::LockExpiresByWallClock, PlantedBug::LockTtlNotRestarted] {
        assert!(!planted_bugs::with_bug(bug, lock_lasts_full_ttl), "{bug:?} was not detected");
    }
}
