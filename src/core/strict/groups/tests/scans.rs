//! Tests that range scans are linearizable and that the change feed misses no change, under faults.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::planted_bugs::assert_found;
use kinfold_causality::range::KeyRange;

use super::clients::key;
use super::outages::{call_node, is_success, item_value, three_node_cluster};
use super::test_cluster::{START_TIME_US, SimulationConfig, TestCluster};
use crate::planted_bugs::PlantedBug;
use crate::request::{
    ChangeQuery, ChangeQueryStart, ChangedItem, Condition, ExpiryPolicy, ItemAfterChange,
    RangeScan, RangeScanPage, Request, RequestKind, Response, StrictRequestId, Version,
    WriteOutcome,
};
use crate::tests::requests::{attempt, put, put_with_expiry};

const TABLE: TableId = TableId(7);

fn scan_request(limit: u32, reverse: bool) -> RequestKind {
    RequestKind::Scan(RangeScan {
        reverse,
        ..RangeScan::new(KeyRange::for_table(TABLE), limit, 10_000)
    })
}

/// Sends a request to a random node, and returns the id under which the response arrives.
fn send(
    cluster: &mut TestCluster,
    partition: u32,
    key: &ItemKey,
    kind: RequestKind,
    (request_id, is_first): (StrictRequestId, bool),
) -> u64 {
    let client_request_id = 1 + cluster.rng.next_u64() / 2;
    let request = Request {
        partition: Partition(partition),
        key: key.clone(),
        kind,
        attempt: attempt(request_id, is_first),
    };
    let timeout_ms = 2_000;
    let node = cluster.rng.below(cluster.config.nodes as u64) as usize;
    if cluster.is_up(node) {
        cluster.submit(node, client_request_id, request, timeout_ms);
    }
    client_request_id
}

/// Increments two items alternately while scans read both. Returns the number of scans checked.
fn run_concurrent_scans(seed: u64) -> Result<usize, String> {
    let config =
        SimulationConfig { nodes: 3, partitions: 1, clients: 0, ..SimulationConfig::WITH_FAULTS };
    let mut cluster = TestCluster::new(config, seed);
    cluster.start_workload();
    cluster.run_until(500);
    // The scans in flight, each with the number of writes completed before it began.
    let mut pending_scans: BTreeMap<u64, u64> = BTreeMap::new();
    let mut scan_count = 0;
    for write_index in 0..60 {
        let (item_key, counter_value) = (key(write_index % 2), write_index / 2 + 1);
        let (request_id, mut is_first) = (cluster.random_request_id(), true);
        let write = put(&counter_value.to_string());
        'tries: loop {
            let request = send(&mut cluster, 0, &item_key, write.clone(), (request_id, is_first));
            is_first = false;
            for _ in 0..100 {
                let until_ms = cluster.now_ms + cluster.rng.below(20);
                cluster.run_until(until_ms);
                if cluster.rng.chance(300) {
                    let reverse = cluster.rng.chance(500);
                    let request_id = StrictRequestId([0; 16]);
                    let scan_id = send(
                        &mut cluster,
                        0,
                        &item_key,
                        scan_request(9, reverse),
                        (request_id, true),
                    );
                    pending_scans.insert(scan_id, u64::from(write_index));
                }
                for (request, response) in std::mem::take(&mut cluster.responses) {
                    if let (Some(write_index), Response::ScanPage(page)) =
                        (pending_scans.remove(&request), &response)
                    {
                        check_scan(write_index, page)
                            .map_err(|reason| format!("seed {seed}: {reason}"))?;
                        scan_count += 1;
                    } else if !matches!(response, Response::ScanPage(_)) {
                        cluster.responses.insert(request, response);
                    }
                }
                if let Some(response) = cluster.responses.remove(&request) {
                    if is_success(&response) {
                        break 'tries;
                    }
                    break;
                }
            }
        }
    }
    Ok(scan_count)
}

/// Checks that a scan is a consistent snapshot and includes all writes completed before it began.
fn check_scan(completed_writes: u64, page: &RangeScanPage) -> Result<(), String> {
    let counter_of = |wanted_key: &ItemKey| -> u64 {
        let matching_item = page.items.iter().find(|(key, _)| key == wanted_key);
        matching_item.map_or(0, |(_, item)| {
            let text = std::str::from_utf8(&item.value).expect("the value is UTF-8");
            text.parse().expect("the value is a number")
        })
    };
    let (first_counter, second_counter) = (counter_of(&key(0)), counter_of(&key(1)));
    if (first_counter == second_counter || first_counter == second_counter + 1)
        && first_counter + second_counter >= completed_writes
    {
        Ok(())
    } else {
        Err(format!(
            "the scan returned {first_counter} and {second_counter} after {completed_writes} steps"
        ))
    }
}

#[test]
fn scan_returns_consistent_snapshot() {
    let scan_count: usize = (0..10)
        .map(|seed| run_concurrent_scans(seed).unwrap_or_else(|error| panic!("{error}")))
        .sum();
    assert!(scan_count > 300, "{scan_count}");
}

#[test]
#[ignore = "planted bug"]
fn detects_scan_that_misses_an_applied_entry() {
    assert_found(PlantedBug::StaleStoreReadUsed, "the scan returned", 0..10, |seed| {
        run_concurrent_scans(seed).err()
    });
}

#[test]
fn scan_omits_expired_items() {
    let mut cluster = three_node_cluster();
    let expires_at_us = START_TIME_US + (cluster.now_ms + 300) * 1_000;
    let expiring_put = put_with_expiry(ExpiryPolicy::At(expires_at_us));
    assert!(is_success(&call_node(&mut cluster, 1, &expiring_put, 1_000)));
    let count_items =
        |cluster: &mut TestCluster| match call_node(cluster, 2, &scan_request(9, false), 1_000) {
            Response::ScanPage(page) => page.items.len(),
            other => panic!("{other:?}"),
        };
    assert_eq!(count_items(&mut cluster), 1);
    while cluster.now_ms * 1_000 + START_TIME_US < expires_at_us {
        cluster.run_until(cluster.now_ms + 1);
    }
    assert_eq!(count_items(&mut cluster), 0);
    assert_eq!(item_value(call_node(&mut cluster, 1, &RequestKind::Get, 1_000)), None);
}

/// A change feed consumer, with its cursors and the latest change of each item.
#[derive(Default)]
struct ChangeFeedReader {
    cursors: BTreeMap<u32, Version>,
    latest_changes: BTreeMap<ItemKey, ChangedItem>,
}

impl ChangeFeedReader {
    /// Reads a partition's changes until caught up. Returns false if a request fails or times out.
    fn read(&mut self, cluster: &mut TestCluster, partition: u32) -> bool {
        loop {
            let cursor = self.cursors.get(&partition);
            let query = RequestKind::ReadChanges(ChangeQuery {
                start: cursor
                    .map_or(ChangeQueryStart::Now, |cursor| ChangeQueryStart::After(*cursor)),
                limit: 2,
                max_bytes: 1_000,
                until: None,
            });
            let request =
                send(cluster, partition, &key(0), query, (StrictRequestId([0; 16]), true));
            let until_ms = cluster.now_ms + 2_500;
            while cluster.now_ms < until_ms && !cluster.responses.contains_key(&request) {
                cluster.run_until(cluster.now_ms + 1);
            }
            let batch = match cluster.responses.remove(&request) {
                Some(Response::Changes(batch)) => batch,
                Some(Response::Rejected(rejection)) => {
                    assert_ne!(rejection.to_string(), "", "{rejection:?}");
                    let cursor_expired = crate::request::Rejection::CursorExpired;
                    assert_ne!(rejection, cursor_expired, "all changes are retained in this test");
                    return false;
                }
                other => {
                    assert!(other.is_none(), "{other:?}");
                    return false;
                }
            };
            let previous_cursor = self.cursors.insert(partition, batch.cursor);
            assert!(previous_cursor <= Some(batch.cursor), "cursors are monotonic");
            for change in batch.changes {
                let latest_change = self.latest_changes.get(&change.key);
                assert!(
                    latest_change
                        .is_none_or(|latest_change| latest_change.version < change.version),
                    "{change:?}"
                );
                self.latest_changes.insert(change.key.clone(), change);
            }
            if batch.is_caught_up {
                return true;
            }
        }
    }
}

/// Consumes the change feed during a workload, and checks that the result matches the final items.
fn check_change_feed(config: SimulationConfig, seed: u64) {
    let mut cluster = TestCluster::new(config, seed);
    let mut reader = ChangeFeedReader::default();
    for partition in 0..config.partitions {
        while !reader.read(&mut cluster, partition) {}
    }
    cluster.start_workload();
    while cluster.now_ms < 6_000 {
        let until_ms = cluster.now_ms + cluster.rng.below(300);
        cluster.run_until(until_ms);
        let partition = cluster.rng.below(u64::from(config.partitions)) as u32;
        reader.read(&mut cluster, partition);
    }
    cluster.heal_and_drain();
    for partition in 0..config.partitions {
        assert!(reader.read(&mut cluster, partition));
    }
    cluster.run_until(cluster.now_ms + 1_000);
    for number in 0..config.item_count {
        let partition = Partition(number % config.partitions);
        let replicas = cluster.nodes.iter().filter_map(|node| node.store.groups.get(&partition));
        let freshest_replica = replicas
            .filter(|replica| replica.missing_state.is_none())
            .max_by_key(|replica| replica.state.applied)
            .expect("a full replica exists");
        let latest_change = reader.latest_changes.get(&key(number)).map(|change| &change.new_state);
        let item_from_feed = match latest_change {
            Some(ItemAfterChange::Item(item)) => Some(&**item),
            Some(ItemAfterChange::Deleted | ItemAfterChange::Expired) | None => None,
        };
        assert_eq!(
            item_from_feed,
            freshest_replica.items.get(&key(number)),
            "seed {seed}, item {number}"
        );
    }
}

#[test]
fn change_feed_misses_no_change() {
    for seed in 0..10 {
        check_change_feed(SimulationConfig::WITH_FAULTS, seed);
    }
    for seed in 0..10 {
        let config = SimulationConfig {
            nodes: 5,
            changes_membership: true,
            ..SimulationConfig::WITH_FAULTS
        };
        check_change_feed(config, seed);
    }
}

#[test]
fn restored_item_keeps_its_version_or_gets_a_newer_one() {
    let mut cluster = three_node_cluster();
    let put_response = call_node(&mut cluster, 1, &put("old"), 1_000);
    let version = |response: &Response| match response {
        Response::Written { outcome: WriteOutcome::Done { version }, .. } => *version,
        other => panic!("{other:?}"),
    };
    let original_version = version(&put_response);
    let Response::Item(Some(mut item)) = call_node(&mut cluster, 1, &RequestKind::Get, 1_000)
    else {
        panic!("the item exists");
    };
    let delete = RequestKind::Delete { condition: Condition::None };
    assert!(is_success(&call_node(&mut cluster, 1, &delete, 1_000)));
    item.written_us = 7;
    let restore = |item: &crate::request::Item, keeps_version| RequestKind::Restore {
        item: Box::new(item.clone()),
        keeps_version,
    };
    let restore_response = call_node(&mut cluster, 2, &restore(&item, true), 1_000);
    assert_eq!(version(&restore_response), original_version);
    let read_response = call_node(&mut cluster, 1, &RequestKind::Get, 1_000);
    assert_eq!(read_response, Response::Item(Some(item.clone())));
    let raised_version = version(&call_node(&mut cluster, 2, &restore(&item, false), 1_000));
    assert!(raised_version > original_version);
    // Restore an item with a version above this group's latest, as if it came from another Raft
    // group.
    item.version = Version(raised_version.0 + 9);
    let restore_ahead_response = call_node(&mut cluster, 0, &restore(&item, true), 1_000);
    assert_eq!(version(&restore_ahead_response), item.version);
    let next_version = version(&call_node(&mut cluster, 0, &put("next"), 1_000));
    assert!(next_version > item.version);
    // Item versions must stay above the restored version across leader changes and restarts.
    cluster.run_until(cluster.now_ms + 500);
    for node in 0..3 {
        cluster.crash(node);
        cluster.start(node);
        let later_version = version(&call_node(&mut cluster, 1, &put("later"), 5_000));
        assert!(later_version > next_version, "{later_version:?} after {next_version:?}");
    }
    // An item that gets a new version does not fall below the backup's either.
    item.version = Version(next_version.0 + 600_000_000);
    assert!(version(&call_node(&mut cluster, 0, &restore(&item, false), 5_000)) > item.version);
    item.version = Version(u64::MAX / 2);
    let rejection = call_node(&mut cluster, 0, &restore(&item, true), 1_000);
    assert!(matches!(rejection, Response::Rejected(_)), "{rejection:?}");
}
