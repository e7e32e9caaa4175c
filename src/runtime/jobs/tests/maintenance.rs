//! Tests each maintenance job while its leader keeps crashing.

use std::sync::Arc;

use kinfold_causality::id::{NodeId, TableId};
use kinfold_cluster::catalog::{HOLD_TTL_MS, HoldAction, HolderId};
use kinfold_memory_cluster::{START_TIME_MS, VirtualClock, modules};
use kinfold_node::strict_client::{SystemTable, table_request};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::IndexTask;

use super::*;
use crate::maintenance::module_migration::{
    MigrationProgress, MigrationStatus, migration_statuses,
};

const ITEMS: u32 = 40;
const DAY_MS: u64 = 24 * 3_600_000;

fn indexed_table() -> TableDefinition {
    definition(json!({"indexes": {"by_n": "/n"}}))
}

async fn add_filled_table(
    cluster: &MemoryCluster,
    name: &str,
    definition: TableDefinition,
    items: u32,
) {
    cluster.set_table(name, definition).await;
    write_items(&cluster.nodes[0], name, 0..items, |number| put(json!({"n": number}))).await;
}

/// Returns whether the index of `orders` is available and has exactly the entries of the items.
async fn index_is_correct(node: &Node) -> bool {
    let table = &node.tables()["orders"];
    let index = derivations::index_definition(table, "by_n").expect("the index");
    let entries = read_rows(node, index.key_prefix.range(table.id)).await;
    let items = read_rows(node, KeyRange::for_table(table.id)).await;
    let has_entry = |(_, key, item): &(_, _, _)| {
        entries
            .iter()
            .any(|(_, entry, _)| index.entry_key(key, item).ok().flatten().as_ref() == Some(entry))
    };
    entries.len() == items.len()
        && items.iter().all(has_entry)
        && node.indexes.backfill_progress(table, &index).await == Ok(None)
}

fn index_range(node: &Node) -> KeyRange {
    let table = &node.tables()["orders"];
    derivations::index_definition(table, "by_n").expect("the index").key_prefix.range(table.id)
}

/// Returns the definition of a DynamoDB table whose TTL attribute was set at `changed_us`, if not 0.
fn dynamodb_table(changed_us: u64, stream: Value) -> TableDefinition {
    let keys = json!({"partition": {"name": "id", "type": "S"}});
    let schema = json!({
        "shape": {"keys": keys, "indexes": [], "expires_by": (changed_us > 0).then_some("ttl")},
        "created_us": 0, "is_protected": false, "tags": {}, "shown": {},
        "expiry_changed_us": changed_us, "stream": stream,
    });
    let schema = Some(Arc::new(serde_json::from_value(schema).expect("a schema")));
    TableDefinition { schema, ..definition(json!({"history": "24h"})) }
}

#[test]
fn index_is_built_and_deleted() {
    for_each_seed(async |seed| {
        let mut cluster = MemoryCluster::start(setup(seed)).await;
        add_filled_table(&cluster, "orders", definition(json!({})), ITEMS).await;
        cluster.set_table("orders", indexed_table()).await;
        finish_despite_crashes(&mut cluster, "index_backfill", seed).await;
        assert!(index_is_correct(&cluster.nodes[0]).await);

        let range = index_range(&cluster.nodes[0]);
        cluster.wait_for_job("index_cleanup", |job| job.state == JobState::Idle).await;
        cluster.set_table("orders", definition(json!({}))).await;
        finish_despite_crashes(&mut cluster, "index_cleanup", seed).await;
        assert_eq!(read_rows(&cluster.nodes[0], range).await, []);
    });
}

#[tokio::test(start_paused = true)]
async fn completion_record_of_release_0_6_keeps_its_encoding() {
    let _simulation = enter_simulation(0);
    let cluster = MemoryCluster::start(setup(0)).await;
    cluster.set_table("orders", definition(json!({}))).await;
    cluster.set_table("orders", definition(json!({"history": "1h"}))).await;
    cluster.wait_for_job("index_cleanup", |job| job.state == JobState::Done).await;

    let node = &cluster.nodes[0];
    let record = node.strict().record(SystemTable::JobPositions, "index_cleanup/orders");
    let item = record.get().await.expect("a read").expect("a record");
    let table = &node.tables()["orders"];
    let (table_id, version) =
        (table.id.0, table.creation_versions.as_ref().expect("a history").entry_version);
    assert_eq!(item.value, format!(r#"[["{table_id:016x}/0/{version}",null],"completed"]"#));
}

#[tokio::test(start_paused = true)]
async fn each_node_backfills_its_share_and_a_peer_adopts_that_of_a_failed_node() {
    let _simulation = enter_simulation(0);
    for has_failure in [false, true] {
        let mut cluster = MemoryCluster::start(setup(2)).await;
        add_filled_table(&cluster, "orders", definition(json!({})), 400).await;
        cluster.set_table("orders", indexed_table()).await;
        cluster.wait_for_job("index_backfill", |job| job.steps > 3).await;
        if has_failure {
            cluster.kill(2);
        }
        wait_until("the index is correct", async || index_is_correct(&cluster.nodes[0]).await)
            .await;
        let jobs = local_statuses(&cluster, "index_backfill");
        let total_steps: u64 = jobs.iter().map(|(_, job)| job.steps).sum();
        assert_eq!(jobs.len(), 3, "{jobs:?}");
        assert!(jobs.iter().all(|(_, job)| job.steps < total_steps / 2), "{jobs:?}");
        assert_eq!(jobs.iter().any(|(_, job)| job.subject == "orders/c"), has_failure);
    }
}

#[tokio::test(start_paused = true)]
async fn small_backfill_overtakes_a_large_one_that_clients_write_to() {
    let _simulation = enter_simulation(0);
    let cluster = MemoryCluster::start(setup(6)).await;
    add_filled_table(&cluster, "orders", definition(json!({})), 400).await;
    add_filled_table(&cluster, "small", definition(json!({})), 1).await;
    cluster.set_table("orders", indexed_table()).await;
    cluster.wait_for_job("index_backfill", |job| job.remaining_seconds.is_some()).await;
    cluster.set_table("small", indexed_table()).await;
    let (_, first) =
        cluster.wait_for_job("index_backfill", |job| job.state == JobState::Done).await;
    assert_eq!(first.subject, "small");
    write_items(&cluster.nodes[1], "orders", 380..420, |_| put(json!({"n": "new"}))).await;
    wait_until("the index is correct", async || index_is_correct(&cluster.nodes[0]).await).await;
}

#[tokio::test(start_paused = true)]
async fn joining_node_with_the_lowest_id_does_not_stop_jobs() {
    let _simulation = enter_simulation(0);
    let mut names = vec!["a", "b", "c", "d", "e"];
    names.sort_by_key(|name| NodeId::from_name(name));
    let lowest = names.remove(0);
    let mut cluster = MemoryCluster::start(Setup { names, ..setup(0) }).await;
    add_filled_table(&cluster, "orders", definition(json!({})), 1).await;
    cluster.add_node(lowest);
    wait_until("the node has joined", async || {
        assert!(
            cluster.nodes[0].readiness.may_run_jobs(true)
                || cluster.nodes[4].readiness.may_run_jobs(true)
        );
        cluster.is_ready()
    })
    .await;
    let nodes_with_job =
        || local_statuses(&cluster, "table_name_sync").into_iter().map(|(node, _)| node);
    wait_until("the job has moved", async || nodes_with_job().eq([4])).await;
}

#[test]
fn index_is_repaired_daily_and_after_a_member_is_removed() {
    for_each_seed(async |seed| {
        let clock = VirtualClock::default();
        let mut cluster =
            MemoryCluster::start(Setup { clock: Arc::new(clock.clone()), ..setup(seed) }).await;
        add_filled_table(&cluster, "orders", indexed_table(), ITEMS).await;
        let node = cluster.nodes[0].clone();
        wait_until("the index is correct", async || index_is_correct(&node).await).await;
        let table = node.tables()["orders"].id;
        for (range, step) in [(index_range(&node), 3), (KeyRange::for_table(table), 7)] {
            let removals =
                read_rows(&node, range).await.into_iter().step_by(step).map(|(group, key, _)| {
                    let task = IndexTask::RemoveRows { keys: vec![key], revision: u64::MAX };
                    table_request(table, group, RequestKind::IndexTask(Box::new(task)))
                });
            node.strict().request_all(removals.collect(), Some).await.expect("rows are removed");
        }
        cluster.wait_for_job("index_verification", |job| job.state == JobState::Idle).await;
        assert!(!index_is_correct(&node).await);
        if cluster.nodes.len() > 3 {
            cluster.kill(3);
            wait_until("d is removed", async || node.members.remove("d").await.is_ok()).await;
        } else {
            clock.step_ms(DAY_MS as i64);
            finish_despite_crashes(&mut cluster, "index_verification", seed).await;
        }
        wait_until("the index is correct", async || index_is_correct(&cluster.nodes[0]).await)
            .await;
    });
}

#[test]
fn migration_visits_each_item_once() {
    for_each_seed(async |seed| {
        let mut cluster = MemoryCluster::start(setup(seed)).await;
        cluster.set_table("counters", definition(json!({"reconciler": "sum"}))).await;
        let (expiry, condition) = (ExpiryPolicy::Never, Condition::None);
        let add = RequestKind::ApplyOperation { operation: "1".into(), expiry, condition };
        write_items(&cluster.nodes[0], "counters", 0..ITEMS, |_| add.clone()).await;
        // The new version renders the raw state instead of the sum.
        let [(_, mut module), (_, sum)] =
            modules::built_in_modules().try_into().expect("two modules");
        module.kind = sum.kind;
        let push = CatalogChange::SetReconciler { name: "sum".into(), module };
        Cluster::new(&cluster.nodes[0]).publish(push).await.expect("a new version");
        finish_despite_crashes(&mut cluster, "module_migration", seed).await;

        let node = &cluster.nodes[1];
        let items = read_rows(node, KeyRange::for_table(node.tables()["counters"].id)).await;
        assert_eq!(
            items.iter().filter(|(.., item)| item.value.ends_with(b" 1\n")).count(),
            ITEMS as usize
        );
        let progress = MigrationProgress {
            partitions_done: node.cluster.partition_count(),
            items: ITEMS.into(),
            failed_items: 0,
        };
        assert_eq!(
            migration_statuses(&Cluster::new(node)).await["counters"],
            MigrationStatus::Done(progress)
        );
    });
}

/// Creates a DynamoDB table with items, of which the first `invalid` are unreadable, and enables TTL.
async fn enable_ttl(cluster: &MemoryCluster, invalid: u32) {
    cluster.set_table("sessions", dynamodb_table(0, Value::Null)).await;
    let ttl = ((START_TIME_MS + DAY_MS) / 1_000).to_string();
    let item = |number: u32| put(json!({"id": {"S": number.to_string()}, "ttl": {"N": ttl}}));
    write_items(&cluster.nodes[0], "sessions", 0..invalid, |_| put(json!("not an item"))).await;
    write_items(&cluster.nodes[0], "sessions", invalid..ITEMS, item).await;
    cluster.set_table("sessions", dynamodb_table(1, Value::Null)).await;
}

async fn count_expiring_items(node: &Node) -> u32 {
    let items = read_rows(node, KeyRange::for_table(node.tables()["sessions"].id)).await;
    items.iter().filter(|(.., item)| item.expires_at_us.is_some()).count() as u32
}

#[test]
fn ttl_reaches_all_items_and_is_not_backfilled_again() {
    for_each_seed(async |seed| {
        let mut cluster = MemoryCluster::start(setup(seed)).await;
        enable_ttl(&cluster, 0).await;
        finish_despite_crashes(&mut cluster, "ttl_backfill", seed).await;
        assert_eq!(count_expiring_items(&cluster.nodes[0]).await, ITEMS);
        let (node, _) = cluster.wait_for_job("ttl_backfill", |_| true).await;
        cluster.kill(node);
        let is_adopted = |job: &JobStatus| job.subject.contains('/') && job.state == JobState::Done;
        assert_eq!(cluster.wait_for_job("ttl_backfill", is_adopted).await.1.steps, 1);
    });
}

#[tokio::test(start_paused = true)]
async fn failing_item_blocks_no_other_and_is_reported_by_every_node() {
    let _simulation = enter_simulation(0);
    let cluster = MemoryCluster::start(setup(0)).await;
    enable_ttl(&cluster, 2).await;
    let (leader, _) = cluster.wait_for_job("ttl_backfill", |job| job.stalled_seconds == 20).await;
    let metric = r#"kinfold_job_stalled_seconds{task="ttl_backfill",subject="sessions"} 20"#;
    assert!(cluster.nodes[leader].exporter.render().contains(metric));
    assert_eq!(count_expiring_items(&cluster.nodes[0]).await, ITEMS - 2);
    for node in &cluster.nodes {
        let (owner, job) = node.diagnostics.jobs(Duration::from_secs(1)).await.0.remove(0);
        assert_eq!((&*owner, job.state), (cluster.nodes[leader].name(), JobState::Failing));
        assert!(job.last_error.is_some_and(|error| error.contains("cannot be updated")));
    }
    let delete = |_| RequestKind::Delete { condition: Condition::None };
    write_items(&cluster.nodes[0], "sessions", 0..2, delete).await;
    cluster.wait_for_job("ttl_backfill", |job| job.state == JobState::Done).await;
}

#[tokio::test(start_paused = true)]
async fn expired_stream_is_removed() {
    let _simulation = enter_simulation(0);
    let mut cluster = MemoryCluster::start(setup(0)).await;
    let stream = json!({"view": "KEYS_ONLY", "begun_us": 0, "is_on": false, "is_late": false, "ended_us": 1});
    cluster.set_table("sessions", dynamodb_table(0, stream)).await;
    let (leader, _) = cluster.wait_for_job("stream_cleanup", |_| true).await;
    cluster.kill(leader);
    let history = || cluster.nodes[(leader + 1) % 3].tables()["sessions"].definition.history;
    assert!(history().is_some());
    wait_until("the stream's history is disabled", async || history().is_none()).await;
}

#[test]
fn tables_that_predate_the_raft_groups_get_reservations() {
    for_each_seed(async |seed| {
        let mut cluster = MemoryCluster::start(setup(seed)).await;
        for name in ["one", "two", "three"] {
            cluster.set_table(name, TableDefinition::default()).await;
        }
        cluster.set_table("strict", definition(json!({}))).await;
        finish_despite_crashes(&mut cluster, "table_name_sync", seed).await;
        let records = KeyRange::for_table(TableId::from_name("", 1));
        assert_eq!(read_rows(&cluster.nodes[0], records).await.len(), 4);
    });
}

#[tokio::test(start_paused = true)]
async fn system_records_are_where_earlier_releases_stored_them() {
    let _simulation = enter_simulation(0);
    let cluster = MemoryCluster::start(setup(2)).await;
    let node = &cluster.nodes[0];
    let key = |name, generation| ItemKey::new(TableId::from_name(name, generation), b"k", None);
    let name_key = ItemKey::new(TableId::from_name("", 1), b"names", Some(b"k"));
    for (table, partition, key) in [
        (SystemTable::TableNames, node.cluster.partition("", b"names"), name_key),
        (SystemTable::TransactionTokens, node.cluster.partition("", b"k"), key("", 2)),
        (SystemTable::TtlBackfills, node.cluster.partition("", b"k"), key("", 3)),
        (SystemTable::Migrations, Partition(0), key("/migrations", 1)),
        (
            SystemTable::Replications,
            node.cluster.partition("/replications", b"k"),
            key("/replications", 1),
        ),
    ] {
        let record = node.strict().record(table, "k");
        assert_eq!((record.partition, record.key), (partition, key), "{table:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn hold_of_a_dead_backup_ends_and_its_records_are_deleted() {
    let _simulation = enter_simulation(0);
    let cluster = MemoryCluster::start(setup(0)).await;
    let node = &cluster.nodes[1];
    cluster.set_table("orders", definition(json!({}))).await;
    let (tables, action) = (vec!["orders".into()], HoldAction::Hold(HolderId(1)));
    let hold = CatalogChange::HoldHistories { tables, action };
    node.admin.publish_catalog_change(hold, 10_000).await.expect("a hold");
    write_items(node, "orders", 0..ITEMS, |number| put(json!({"n": number}))).await;
    let table = node.tables()["orders"].clone();
    let records =
        derivations::recorded_history(&table).expect("a history").key_prefix.range(table.id);

    tokio::time::sleep(std::time::Duration::from_millis(HOLD_TTL_MS / 2)).await;
    assert_eq!(read_rows(node, records.clone()).await.len(), ITEMS as usize);
    tokio::time::sleep(std::time::Duration::from_millis(HOLD_TTL_MS)).await;
    assert_eq!(derivations::recorded_history(&node.tables()["orders"]), None);
    assert_eq!(read_rows(node, records).await, []);
}
