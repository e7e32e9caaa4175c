//! Samples of Raft log entries, of a group's persistent state, and of snapshot pages.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::NodeId;

use super::PinnedSamples;
use super::requests::{KEY_PREFIX, TABLE, item, key, outcomes, value};
use super::rows::derivation;
use crate::derived::ActiveDerivation;
use crate::entry::{Change, Command, DedupRecord, Entry, Member, Membership, TableDrop, Write};
use crate::request::{StrictRequestId, Version};
use crate::storage::{
    ChangeKind, ChangeRecord, DroppedTables, GroupState, HardState, MissingState, SnapshotCursor,
    SnapshotPage,
};

pub(crate) fn member(node: u64) -> Member {
    Member { node: NodeId(node), store_id: 1_000 + node }
}

fn members() -> Membership {
    Membership {
        voters: vec![member(1), member(2)],
        outgoing_voters: vec![member(3)],
        learners: vec![member(4)],
        witnesses: vec![member(2)],
    }
}

fn dedup_record() -> DedupRecord {
    DedupRecord {
        request_id: StrictRequestId(*b"request-id-00001"),
        digest: 77,
        sent_us: 2_000_000,
        outcome: outcomes().remove(0),
    }
}

fn changes() -> Vec<Change> {
    vec![
        Change::Keep,
        Change::Put {
            value: value(),
            content_type: "text/plain".into(),
            expires_at_us: Some(5_000_000),
            state: Some(Bytes::from_static(b"state")),
        },
        Change::Delete,
        Change::Expire,
        Change::Restore(Box::new(item())),
    ]
}

fn write(change: Change) -> Arc<Write> {
    Arc::new(Write { key: key(), change, written_at_us: 3_000_000, dedup_record: dedup_record() })
}

fn table_drop() -> TableDrop {
    TableDrop { table: TABLE, dropped_at_us: 4_000_000, keys: vec![key()], is_last_batch: false }
}

fn active_derivation() -> Arc<ActiveDerivation> {
    Arc::new(ActiveDerivation {
        derivation: Arc::new(derivation()),
        built_indexes: [KEY_PREFIX].into(),
    })
}

fn commands() -> Vec<Command> {
    vec![
        Command::Noop,
        Command::SetMembership(members()),
        Command::Write(write(changes().remove(1))),
        Command::ExpireResponses { before_us: 6 },
        Command::TrackChanges(TABLE),
        Command::BumpVersions { offset: 7 },
        Command::WriteBatch(changes().into_iter().map(write).collect()),
        Command::DropTable(Arc::new(table_drop())),
        Command::SetDerivation(active_derivation()),
    ]
}

/// Returns one log entry for each command, at consecutive indexes from 11 in term 2.
pub(crate) fn entries() -> Vec<Entry> {
    let entry = |(index, command)| Entry { term: 2, index, command };
    (11..).zip(commands()).map(entry).collect()
}

fn group_state() -> GroupState {
    let mut dropped_tables = DroppedTables::default();
    dropped_tables.record_drop(&table_drop());
    GroupState {
        members: members(),
        version_offset: 8,
        dedup_horizon_us: 9,
        applied: (10, 2),
        tracked_tables: [(TABLE, Version(12))].into(),
        dropped_tables,
        derivations: [(TABLE, active_derivation())].into(),
    }
}

pub(crate) fn snapshot_cursor() -> SnapshotCursor {
    SnapshotCursor::Items { after: Some(key()) }
}

pub(crate) fn page() -> SnapshotPage {
    let change_record = ChangeRecord {
        key: key(),
        version: Version(301),
        changed_at_us: 1_000_000,
        kind: ChangeKind::Written(Version(300)),
        source_version: None,
    };
    SnapshotPage {
        state: group_state(),
        items: vec![(key(), item())],
        dedup_records: vec![dedup_record()],
        change_records: vec![change_record],
        next: Some(snapshot_cursor()),
        catch_up_index: 13,
    }
}

pub(super) fn add_samples(golden_samples: &mut PinnedSamples) {
    golden_samples.add_variants("change", &changes());
    golden_samples.add_variants("command", &commands());
    golden_samples.add_values("entry", &entries());
    let hard_state = HardState { term: 2, voted_for: Some(member(1)) };
    golden_samples.add_value("hard-state", &hard_state);
    golden_samples.add_value("group-state", &group_state());
    let kinds = [ChangeKind::Written(Version(300)), ChangeKind::Deleted, ChangeKind::Expired];
    golden_samples.add_variants("change-kind", &kinds);
    let progress = [
        MissingState::Everything,
        MissingState::Items { after: Some(key()), catch_up_index: 1 },
        MissingState::DedupRecords { catch_up_index: 2 },
        MissingState::Entries { catch_up_index: 3 },
    ];
    golden_samples.add_variants("snapshot-progress", &progress);
    let cursors = [
        snapshot_cursor(),
        SnapshotCursor::DedupRecords { after: 1 << 100 },
        SnapshotCursor::StateOnly,
    ];
    golden_samples.add_variants("snapshot-cursor", &cursors);
    golden_samples.add_value("snapshot-page", &page());
}
