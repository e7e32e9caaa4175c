//! Tests the trimming of table histories in virtual time.

use std::sync::Arc;

use kinfold_causality::id::Partition;

use super::derived::{HISTORY_PREFIX, TABLE, call_and_wait, call_partition, derivation};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::derived::history::{HistoryDefinition, TrimState};
use crate::derived::{Derivation, IndexTask};
use crate::groups::Event;
use crate::request::{ChangeQuery, ChangeQueryStart, Rejection, RequestKind, Response, Version};
use crate::tests::requests::put;
use crate::transactions::TransactionPart;

const GROUP: Partition = Partition(0);
const MINUTE_MS: u64 = 60_000;

/// A table with one partition, whose history initially has a retention period of 60 minutes.
struct History(TestCluster);

impl History {
    fn new() -> Self {
        let config = SimulationConfig { partitions: 1, clients: 0, ..SimulationConfig::NO_FAULTS };
        let mut history = History(TestCluster::new(config, 1));
        history.wait_minutes(0);
        history
    }

    fn wait_minutes(&mut self, minutes: u64) {
        self.0.advance_wall_clocks(minutes * MINUTE_MS);
        // Nodes learn the cluster time from each other's messages.
        call_partition(&mut self.0, GROUP, RequestKind::Get);
        self.0.run_until(self.0.now_ms + 5_000);
    }

    fn put(&mut self, value: u32) {
        let put = put(&value.to_string());
        let response = call_partition(&mut self.0, GROUP, put);
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
    }

    fn set_retention(&mut self, minutes: u64) {
        let history = HistoryDefinition {
            key_prefix: HISTORY_PREFIX,
            retention_us: minutes * MINUTE_MS * 1_000,
        };
        let derivation = Derivation {
            revision: self.0.now_ms,
            history: Some(history),
            ..Derivation::clone(&derivation())
        };
        self.0.step(0, Event::SetDerivations(vec![Arc::new(derivation)]));
        self.records();
    }

    /// Returns the sequence numbers after `cursor`, or `None` if the group reports a gap.
    fn read(&mut self, cursor: Version) -> Option<Vec<Version>> {
        let query = ChangeQuery {
            start: ChangeQueryStart::After(cursor),
            limit: 1_000,
            max_bytes: 1 << 20,
            until: None,
        };
        match call_partition(&mut self.0, GROUP, RequestKind::ReadHistory(HISTORY_PREFIX, query)) {
            Response::Changes(batch) => Some(batch.changes.iter().map(|row| row.version).collect()),
            Response::Rejected(Rejection::CursorExpired) => None,
            other => panic!("{other:?}"),
        }
    }

    fn records(&mut self) -> Vec<Version> {
        self.read(Version(0)).expect("the oldest record is always readable")
    }

    fn end(&mut self) -> Option<Version> {
        match call_partition(&mut self.0, GROUP, RequestKind::ReadHistoryEnds) {
            Response::HistoryEnds(ends) => ends.first().map(|end| end.version),
            other => panic!("{other:?}"),
        }
    }

    fn trim_state(&mut self) -> TrimState {
        let key = HISTORY_PREFIX.trim_state_key(TABLE);
        match call_and_wait(
            &mut self.0,
            TransactionPart { partition: GROUP, key, kind: RequestKind::Get },
        ) {
            Response::Item(Some(row)) => TrimState::from_row(&row).expect("a trim state"),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn end_of_a_history_survives_leader_changes_and_trimming() {
    let mut history = History::new();
    assert!(history.records().is_empty());
    assert_eq!(history.end(), None);
    for minutes in [0, 30, 61, 0] {
        history.put(1);
        history.put(2);
        let last = history.records().pop();
        assert_eq!(history.end(), last);
        history.wait_minutes(minutes);
        assert_eq!(history.records().is_empty(), minutes > 60);
        for node in 0..history.0.nodes.len() {
            history.0.crash(node);
            history.0.start(node);
            history.wait_minutes(0);
            assert_eq!(history.end(), last);
        }
    }
}

#[test]
fn only_real_gaps_are_reported_also_after_a_restart() {
    let mut history = History::new();
    [1, 2, 2].into_iter().for_each(|value| history.put(value));
    history.wait_minutes(30);
    history.put(3);
    let records = history.records();
    history.wait_minutes(31);
    for node in 0..history.0.nodes.len() {
        history.0.crash(node);
        history.0.start(node);
    }
    history.wait_minutes(0);
    assert_eq!(history.read(records[1]), None);
    assert_eq!(history.read(records[2]), Some(vec![records[3]]));
    let state = history.trim_state();
    assert_eq!((state.last_trimmed_change, state.has_untracked_past), (records[1], false));
    history.wait_minutes(600);
    assert_eq!(history.read(records[3]), Some(vec![]));
}

#[test]
fn retention_changes_apply_to_existing_records() {
    let mut history = History::new();
    (0..200).for_each(|value| history.put(value));
    history.set_retention(600);
    history.wait_minutes(120);
    history.put(200);
    let records = history.records();
    assert_eq!(records.len(), 201);
    history.set_retention(30);
    history.wait_minutes(0);
    assert_eq!(history.records(), records[200..]);
    history.wait_minutes(30);
    assert_eq!(history.records(), []);
}

#[test]
fn records_from_a_clock_that_was_ahead_are_trimmed() {
    let mut history = History::new();
    history.wait_minutes(100_000);
    (0..20).for_each(|value| history.put(value));
    history.0.rewind_wall_clocks(100_000 * MINUTE_MS);
    history.wait_minutes(0);
    for (minutes, expected_count) in [(0, 20), (59, 20), (2, 0)] {
        history.wait_minutes(minutes);
        assert_eq!(history.records().len(), expected_count);
    }
}

#[test]
fn history_of_an_older_release_gets_a_trim_state() {
    let mut history = History::new();
    (0..2).for_each(|value| history.put(value));
    let records = history.records();
    let remove = IndexTask::RemoveRows {
        keys: vec![HISTORY_PREFIX.trim_state_key(TABLE)],
        revision: u64::MAX,
    };
    call_partition(&mut history.0, GROUP, RequestKind::IndexTask(Box::new(remove)));
    history.wait_minutes(61);
    assert!(history.trim_state().has_untracked_past);
    assert_eq!(history.read(records[0]), None);
}
