//! Tests tables' change histories and secondary indexes in a simulated cluster with injected
//! faults.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::planted_bugs::assert_found;
use kinfold_causality::range::KeyRange;

use super::test_cluster::{SimulationConfig, TestCluster};
use crate::derived::history::{HistoryDefinition, HistoryRecord};
use crate::derived::index::{IndexEntry, SecondaryIndex, entry_partition};
use crate::derived::outbox::OutboxRecord;
use crate::derived::{Derivation, KeyPrefix};
use crate::groups::Event;
use crate::planted_bugs::PlantedBug;
use crate::request::{
    ChangeQuery, ChangeQueryStart, Condition, ExpiryPolicy, Item, ItemAfterChange, RangeScan,
    Request, RequestAttempt, RequestKind, Response, StrictRequestId,
};
use crate::tests::seeded_tests;
use crate::transactions::{Transaction, TransactionPart};

pub const TABLE: TableId = TableId(44);
const ITEM_COUNT: u64 = 6;
const PARTITIONS: u32 = 4;
pub const HISTORY_PREFIX: KeyPrefix = KeyPrefix([1; 8]);

const BASE_CONFIG: SimulationConfig =
    SimulationConfig { partitions: PARTITIONS, clients: 0, ..SimulationConfig::WITH_FAULTS };

fn index(is_local: bool) -> SecondaryIndex {
    SecondaryIndex {
        name: "by_colour".into(),
        key_prefix: KeyPrefix([2 + u8::from(is_local); 8]),
        lookup_field: "/colour".into(),
        sort_field: None,
        is_local,
        created_with_table: true,
    }
}

pub fn derivation() -> Arc<Derivation> {
    Arc::new(Derivation {
        table: TABLE,
        revision: 1,
        history: Some(HistoryDefinition {
            key_prefix: HISTORY_PREFIX,
            retention_us: 3_600_000_000,
        }),
        indexes: vec![index(false), index(true)],
    })
}

/// Returns a random write of one item: a put of a colour, sometimes with a short TTL, or a delete.
fn random_write(cluster: &mut TestCluster, item: u64) -> TransactionPart {
    let condition = Condition::None;
    let kind = match cluster.rng.below(6) {
        0 => RequestKind::Delete { condition },
        choice => RequestKind::Put {
            value: Bytes::from(format!(r#"{{"colour":{}}}"#, cluster.rng.below(5))),
            content_type: "application/json".into(),
            expiry: if choice == 1 { ExpiryPolicy::After(300_000) } else { ExpiryPolicy::Never },
            condition,
        },
    };
    TransactionPart {
        partition: Partition(item as u32 % PARTITIONS),
        key: ItemKey::new(TABLE, format!("item {item}").as_bytes(), None),
        kind,
    }
}

/// Combines writes, usually to different groups, into one transaction request.
fn transaction(parts: Vec<TransactionPart>) -> TransactionPart {
    TransactionPart {
        partition: parts[0].partition,
        key: parts[0].key.clone(),
        kind: RequestKind::Transact(Box::new(Transaction { parts })),
    }
}

/// Sends a request to node 0, the only node that knows the table's history and index definitions.
fn send(
    cluster: &mut TestCluster,
    TransactionPart { partition, key, kind }: TransactionPart,
) -> u64 {
    let client_request_id = 1 + cluster.rng.next_u64() / 2;
    let attempt = RequestAttempt {
        request_id: StrictRequestId((u128::from(client_request_id) << 32).to_be_bytes()),
        digest: 1,
        ..RequestAttempt::WITHOUT_ID
    };
    let request = Request { partition, key, kind, attempt };
    cluster.step(0, Event::SetDerivations(vec![derivation()]));
    let timeout_ms = 2_000;
    cluster.submit(0, client_request_id, request, timeout_ms);
    client_request_id
}

pub fn call_partition(
    cluster: &mut TestCluster,
    partition: Partition,
    kind: RequestKind,
) -> Response {
    let key = ItemKey::new(TABLE, b"any", None);
    call_and_wait(cluster, TransactionPart { partition, key, kind })
}

pub fn call_and_wait(cluster: &mut TestCluster, part: TransactionPart) -> Response {
    let client_request_id = send(cluster, part);
    cluster.await_response(client_request_id, 10_000)
}

fn scan_range(
    cluster: &mut TestCluster,
    partition: Partition,
    range: KeyRange,
) -> BTreeMap<ItemKey, Item> {
    let scan = RangeScan::new(range, 100, 10_000);
    match call_partition(cluster, partition, RequestKind::Scan(scan)) {
        Response::ScanPage(page) => page.items.into_iter().collect(),
        other => panic!("{other:?}"),
    }
}

/// Rebuilds a partition's items by replaying its change history. Fails if a record's old item
/// differs from the item replayed so far.
pub fn replay_history(
    cluster: &mut TestCluster,
    partition: Partition,
) -> Result<BTreeMap<ItemKey, Item>, String> {
    let (mut items, mut start) = (BTreeMap::new(), ChangeQueryStart::Oldest);
    loop {
        let query = ChangeQuery { start, limit: 7, max_bytes: 10_000, until: None };
        let page = match call_partition(
            cluster,
            partition,
            RequestKind::ReadHistory(HISTORY_PREFIX, query),
        ) {
            Response::Changes(page) => page,
            other => return Err(format!("the history of {partition:?} cannot be read: {other:?}")),
        };
        for change in page.changes {
            let ItemAfterChange::Item(row) = change.new_state else { panic!("{change:?}") };
            let record = HistoryRecord::decode(&row.value).expect("a record");
            let previous_item = match record.new.clone() {
                ItemAfterChange::Item(item) => items.insert(record.key.clone(), *item),
                ItemAfterChange::Deleted | ItemAfterChange::Expired => items.remove(&record.key),
            };
            if previous_item != record.old {
                return Err(format!(
                    "{record:?} does not match the previous item {previous_item:?}"
                ));
            }
        }
        if page.is_caught_up {
            return Ok(items);
        }
        start = ChangeQueryStart::After(page.cursor);
    }
}

/// The entries of an index, by partition and key.
type IndexEntries = BTreeMap<(Partition, ItemKey), Option<IndexEntry>>;

fn read_index_entries(
    cluster: &mut TestCluster,
    index: &SecondaryIndex,
    partition: Partition,
) -> IndexEntries {
    let rows = scan_range(cluster, partition, index.key_prefix.range(TABLE)).into_iter();
    rows.map(|(key, row)| ((partition, key), IndexEntry::decode(&row.value))).collect()
}

/// Computes the index entries that a group's items should have.
fn expected_entries(
    index: &SecondaryIndex,
    partition: Partition,
    items: &BTreeMap<ItemKey, Item>,
) -> IndexEntries {
    let entry = |(key, item)| {
        let entry =
            index.entry_key(key, item).ok().flatten().expect("the item has the indexed field");
        let group = if index.is_local { partition } else { entry_partition(&entry, PARTITIONS) };
        ((group, entry), IndexEntry::decode(&index.entry_value(key, item)))
    };
    items.iter().map(entry).collect()
}

fn run_simulation(config: SimulationConfig, seed: u64) -> Result<TestCluster, String> {
    let mut cluster = TestCluster::new(config, seed);
    cluster.start_workload();
    while cluster.now_ms < 6_000 {
        let item = cluster.rng.below(ITEM_COUNT);
        let mut write = random_write(&mut cluster, item);
        if cluster.rng.chance(300) {
            let other = (item + 1 + cluster.rng.below(ITEM_COUNT - 1)) % ITEM_COUNT;
            write = transaction(vec![write, random_write(&mut cluster, other)]);
        }
        send(&mut cluster, write);
        let pause_ms = cluster.rng.below(80);
        cluster.run_until(cluster.now_ms + pause_ms);
    }
    cluster.heal_and_drain();
    let (mut actual, mut expected) = (IndexEntries::new(), IndexEntries::new());
    for partition in (0..PARTITIONS).map(Partition) {
        let items = scan_range(&mut cluster, partition, KeyRange::for_table(TABLE));
        if replay_history(&mut cluster, partition)? != items {
            return Err(format!("the history of {partition:?} does not end with its items"));
        }
        if !scan_range(&mut cluster, partition, OutboxRecord::key_range()).is_empty() {
            return Err(format!("{partition:?} has undelivered outbox records"));
        }
        for index in [index(false), index(true)] {
            actual.extend(read_index_entries(&mut cluster, &index, partition));
            expected.extend(expected_entries(&index, partition, &items));
        }
    }
    if actual == expected {
        Ok(cluster)
    } else {
        Err(format!("the entries are {actual:#?}, and not {expected:#?}"))
    }
}

fn histories_and_indexes_are_complete_under_faults(seeds: Range<u64>) {
    for seed in seeds {
        let config = SimulationConfig {
            nodes: 3 + (seed % 3) as usize,
            changes_membership: seed % 2 == 0,
            loses_disks: seed % 4 == 0,
            ..BASE_CONFIG
        };
        run_simulation(config, seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}
seeded_tests!(histories_and_indexes_are_complete_under_faults, quick: 2, full: 20);

#[test]
fn derived_rows_survive_a_leader_that_is_still_receiving_a_snapshot() {
    // Regression seed: two Raft members, one of them the leader, both receive a snapshot from the
    // third member.
    histories_and_indexes_are_complete_under_faults(549..550);
}

#[test]
#[ignore = "planted bug"]
fn detects_request_forwarded_without_index_definitions() {
    assert_found(
        PlantedBug::RequestOmitsDerivation,
        "cannot be read: Rejected(CursorExpired)",
        0..20,
        |seed| run_simulation(BASE_CONFIG, seed).err(),
    );
}

#[test]
fn local_index_reflects_transaction_once_acknowledged() {
    let config = SimulationConfig {
        partitions: PARTITIONS,
        max_read_latency_ms: 30,
        ..SimulationConfig::NO_FAULTS
    };
    let (mut cluster, local_index) = (TestCluster::new(config, 1), index(true));
    for _ in 0..40 {
        let mut parts = vec![random_write(&mut cluster, 0), random_write(&mut cluster, 1)];
        if let RequestKind::Put { expiry, .. } = &mut parts[1].kind {
            *expiry = ExpiryPolicy::Never;
        }
        let response = call_and_wait(&mut cluster, transaction(parts));
        assert!(
            matches!(response, Response::Transaction { is_committed: true, .. }),
            "{response:?}"
        );
        let actual = read_index_entries(&mut cluster, &local_index, Partition(1));
        let items = scan_range(&mut cluster, Partition(1), KeyRange::for_table(TABLE));
        assert_eq!(actual, expected_entries(&local_index, Partition(1), &items));
    }
    // Check that the groups go quiet. The check ends long before transaction records expire (twenty
    // minutes), which would cause traffic.
    cluster.run_until(cluster.now_ms + 30_000);
    let messages_before = cluster.message_count;
    cluster.run_until(cluster.now_ms + 60_000);
    assert_eq!(cluster.message_count, messages_before, "quiescent groups send nothing");
}

/// Returns a put in partition 0 that adds one entry to the global index.
fn indexed_put(item: u64) -> TransactionPart {
    TransactionPart {
        partition: Partition(0),
        key: ItemKey::new(TABLE, &item.to_be_bytes(), None),
        kind: RequestKind::Put {
            value: Bytes::from_static(br#"{"colour":1}"#),
            content_type: "application/json".into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        },
    }
}

/// Advances time by one tick of a real node. The simulator itself ticks idle nodes less often.
fn run_one_tick(cluster: &mut TestCluster) {
    cluster.run_until(cluster.now_ms + 10);
    for node in 0..cluster.nodes.len() {
        cluster.step(node, Event::Tick);
    }
}

/// Writes an item, calls `after_write`, and returns the time until the item is in the global index.
fn index_lag_ms(cluster: &mut TestCluster, item: u64, after_write: fn(&mut TestCluster)) -> u64 {
    let put = indexed_put(item);
    call_and_wait(cluster, put.clone());
    let written_ms = cluster.now_ms;
    after_write(cluster);
    let get = TransactionPart { kind: RequestKind::Get, ..put.clone() };
    let Response::Item(Some(stored)) = call_and_wait(cluster, get) else {
        panic!("item {item} was not written")
    };
    let key = index(false).entry_key(&put.key, &stored).ok().flatten().expect("an index entry");
    let get_entry = TransactionPart {
        partition: entry_partition(&key, PARTITIONS),
        key,
        kind: RequestKind::Get,
    };
    while !matches!(call_and_wait(cluster, get_entry.clone()), Response::Item(Some(_))) {
        assert!(cluster.now_ms < written_ms + 1_000, "item {item} is not indexed after a second");
        run_one_tick(cluster);
    }
    cluster.now_ms - written_ms
}

#[test]
fn global_index_updates_are_batched_only_under_load() {
    let config =
        SimulationConfig { partitions: PARTITIONS, max_delay_ms: 1, ..SimulationConfig::NO_FAULTS };
    let mut cluster = TestCluster::new(config, 1);
    for partition in (0..PARTITIONS).map(Partition) {
        call_partition(&mut cluster, partition, RequestKind::Get);
    }
    let assert_low_lag = |cluster: &mut TestCluster, items: Range<u64>| {
        for item in items {
            let lag_ms = index_lag_ms(cluster, item, |_| {});
            assert!(lag_ms < 100, "item {item} took {lag_ms} ms");
        }
    };
    assert_low_lag(&mut cluster, 0..10);

    for first_item in (100..1_100).step_by(50) {
        let puts = (first_item..first_item + 50).map(indexed_put);
        call_and_wait(&mut cluster, transaction(puts.collect()));
    }
    let flush = |cluster: &mut TestCluster| {
        scan_range(cluster, Partition(0), OutboxRecord::key_range());
    };
    let flushed_lag_ms = index_lag_ms(&mut cluster, 10, flush);
    assert!(flushed_lag_ms < 100, "a waiting reader ends the batch: {flushed_lag_ms} ms");
    let batched_lag_ms = index_lag_ms(&mut cluster, 11, |_| {});
    assert!(batched_lag_ms > 300, "updates are batched under load: {batched_lag_ms} ms");

    assert_low_lag(&mut cluster, 12..20);
}
