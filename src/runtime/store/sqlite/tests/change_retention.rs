//! Tests the pruning of change records, with a node's state machine on a real store in virtual time.

use std::collections::VecDeque;

use bytes::Bytes;
use kinfold_causality::random::Rng;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::{Consistency, TableDefinition};
use kinfold_cluster::membership::{GossipTiming, NodeIdentity};
use kinfold_protocol::effect::{Effect, Input, RequestId};
use kinfold_protocol::machine::Machine;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    ChangeQuery, ChangeQueryStart, Condition, ExpiryPolicy, Rejection, RequestKind, Response,
};

use super::*;
use crate::sqlite::strict::store_dir;

const DAY_MS: u64 = 86_400_000;
/// Several times the number of change records that one request deletes.
const BACKLOG_RECORDS: u32 = 20_000;

/// A single-node cluster with one table. Store requests complete before virtual time advances.
struct TestNode {
    store: Arc<SqliteStore>,
    dir: TempDir,
    machine: Machine,
    now: Now,
    consistency: Consistency,
    strict_response: Option<Response>,
    retention_request_count: usize,
}

impl TestNode {
    /// Starts a node whose table has a change feed with a retention of one day.
    fn new(consistency: Consistency) -> Self {
        let identity = NodeIdentity {
            name: "a".into(),
            node: NodeId::from_name("a"),
            address: "a:1".into(),
            weight_milli: 1000,
            zone: "z".into(),
            wire_version: 1,
            seeds: vec!["a:1".into()],
            partitions: 8,
            replicas: 1,
        };
        let (dir, store) = new_store(1);
        let now = Now { wall_us: 1_700_000_000_000_000, monotonic_ms: 0 };
        let mut rng = Rng(1);
        let rng = Box::new(move || rng.next_u64());
        let (mut machine, mut effects) =
            Machine::new(identity, GossipTiming::new(100), None, 7, now, rng);
        effects.extend(machine.load_raft_state(store.load_strict_state().expect("reads")));
        let mut node = TestNode {
            store,
            dir,
            machine,
            now,
            consistency,
            strict_response: None,
            retention_request_count: 0,
        };
        node.execute_effects(effects);
        while node.machine.readiness().is_err() {
            assert!(node.now.monotonic_ms < 60_000, "the node did not become ready");
            node.run_ticks(1, 100);
        }
        node.set_retention(Some(DAY_MS));
        node
    }

    fn execute_effects(&mut self, effects: Vec<Effect>) {
        let mut effects = VecDeque::from(effects);
        while let Some(effect) = effects.pop_front() {
            match effect {
                // Leave the scrub pending, because these tests do not need it.
                Effect::Store { request: StoreRequest::Scrub { .. }, .. } => {}
                Effect::Store { job, request } => {
                    self.retention_request_count +=
                        usize::from(matches!(request, StoreRequest::SetChangeRetention(_)));
                    let reply = execute(&*self.store, request);
                    self.store.strict_store.wait_until_created();
                    effects.extend(self.machine.step(self.now, Input::StoreResult { job, reply }));
                }
                Effect::Strict { response, .. } => self.strict_response = Some(*response),
                _ => {}
            }
        }
    }

    fn step(&mut self, input: Input) {
        let effects = self.machine.step(self.now, input);
        self.execute_effects(effects);
    }

    fn run_ticks(&mut self, count: u32, interval_ms: u64) {
        for _ in 0..count {
            self.now.monotonic_ms += interval_ms;
            self.now.wall_us += interval_ms * 1_000;
            self.step(Input::Tick);
        }
    }

    /// Sets the table's `changes` setting, in milliseconds.
    fn set_retention(&mut self, changes: Option<u64>) {
        let consistency = self.consistency;
        let definition = TableDefinition { consistency, changes, ..TableDefinition::default() };
        let (_, effects) =
            self.machine.change_catalog(self.now, |catalog| catalog.set_table("t", definition));
        self.execute_effects(effects);
    }

    fn item_key(&self) -> ItemKey {
        ItemKey::new(self.machine.tables()["t"].id, b"k", None)
    }

    /// Sends a request for the strict table to partition 0, and waits for the response.
    fn call(&mut self, kind: RequestKind) -> Response {
        let (partition, key) = (Partition(0), self.item_key());
        let item = StrictItemRequest { partition, key, kind, attempt: None, timeout_ms: 5_000 };
        let request = RequestId(self.now.monotonic_ms);
        self.step(Input::Strict { request, item: Box::new(item) });
        loop {
            self.run_ticks(1, 10);
            if let Some(response) = self.strict_response.take() {
                return response;
            }
        }
    }

    fn put(&mut self) {
        let response = self.call(RequestKind::Put {
            value: Bytes::from_static(b"value"),
            content_type: "a/b".into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        });
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
    }

    fn read_changes(&mut self, start: ChangeQueryStart) -> Response {
        let query = ChangeQuery { start, limit: 9, max_bytes: 1_000, until: None };
        self.call(RequestKind::ReadChanges(query))
    }

    /// Returns a connection to the file that holds the table's change records, and their SQL table.
    fn change_records(&self) -> (Connection, &'static str) {
        match self.consistency {
            Consistency::Eventual => (external_connection(&self.dir, 0), "changes"),
            Consistency::Strict => {
                (external_connection_at(&store_dir(self.dir.path()), 0), "notes")
            }
        }
    }

    fn record_count(&self) -> u32 {
        let (connection, sql_table) = self.change_records();
        let count_sql = format!("SELECT count(*) FROM {sql_table}");
        connection.query_row(&count_sql, [], |row| row.get(0)).expect("counts")
    }

    /// Inserts [`BACKLOG_RECORDS`] expired change records for partition 0.
    fn insert_backlog(&self) {
        let (connection, sql_table) = self.change_records();
        let columns = match self.consistency {
            Consistency::Eventual => "?2, n, n, 0, 0, ?3",
            Consistency::Strict => "?2, 0, n, 1, 0, n, ?3",
        };
        let insert_sql = format!(
            "WITH RECURSIVE numbers(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?1)
             INSERT INTO {sql_table} SELECT {columns} FROM numbers"
        );
        let key = self.item_key();
        let params = (BACKLOG_RECORDS, key.table().0.cast_signed(), key.as_bytes());
        assert_eq!(connection.execute(&insert_sql, params), Ok(BACKLOG_RECORDS as usize));
    }
}

#[test]
fn disabled_eventual_feed_is_pruned_completely() {
    let mut node = TestNode::new(Consistency::Eventual);
    node.insert_backlog();
    node.set_retention(None);
    assert!(node.record_count() > 0, "one request deletes only a batch");
    node.run_ticks(10, 1_000);
    assert_eq!(node.record_count(), 0);

    let request_count = node.retention_request_count;
    node.run_ticks(10, 1_000);
    assert_eq!(node.retention_request_count, request_count, "pruning stops without a backlog");
}

#[test]
fn disabled_strict_feed_is_pruned_and_its_cursors_expire() {
    let mut node = TestNode::new(Consistency::Strict);
    let cursor = match node.read_changes(ChangeQueryStart::Now) {
        Response::Changes(batch) => batch.cursor,
        other => panic!("not changes: {other:?}"),
    };
    node.put();
    node.run_ticks(10, 10_000);
    assert_eq!(node.record_count(), 1, "an enabled feed keeps its records");

    node.set_retention(None);
    node.put();
    node.run_ticks(10, 10_000);
    assert_eq!(node.record_count(), 0);

    node.set_retention(Some(DAY_MS));
    let response = node.read_changes(ChangeQueryStart::After(cursor));
    assert_eq!(response, Response::Rejected(Rejection::CursorExpired));
}

/// Checks that a backlog is deleted in batches, within less than the regular pruning interval.
fn check_backlog_is_pruned(mut node: TestNode) {
    node.run_ticks(3, 10_000);
    node.insert_backlog();
    node.run_ticks(1, 1_000);
    let remaining_count = node.record_count();
    assert!((BACKLOG_RECORDS / 2..BACKLOG_RECORDS).contains(&remaining_count), "{remaining_count}");
    node.run_ticks(50, 10);
    assert_eq!(node.record_count(), 0);
}

#[test]
fn backlog_of_eventual_changes_is_pruned_without_delay() {
    check_backlog_is_pruned(TestNode::new(Consistency::Eventual));
}

#[test]
fn backlog_of_strict_changes_is_pruned_without_delay() {
    let mut node = TestNode::new(Consistency::Strict);
    // The first read makes the Raft group track the table.
    let response = node.read_changes(ChangeQueryStart::Now);
    assert!(matches!(response, Response::Changes(_)), "{response:?}");
    check_backlog_is_pruned(node);
}
