//! Sample Raft group and bootstrap messages, whose encodings [`crate::tests::pins`] compares with
//! those of the released format.

use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};

use crate::groups::membership::bootstrap::{self, Ballot, BootstrapDecision, BootstrapRecord};
use crate::groups::membership::recovery::GroupReset;
use crate::groups::membership::row_repair::FetchedRow;
use crate::groups::membership::status::{ReplicaHealth, ReplicaReport, StoreFault};
use crate::groups::messages::{
    ControlMessage, ForwardedRequest, MemberReply, Message, SnapshotMessage,
};
use crate::groups::requests::read_index::ReadIndexHeader;
use crate::tests::pins::{
    PinnedSamples, derivation, item, key, member, page, request, responses, snapshot_cursor,
};
use crate::{raft, request};

const GROUP: Partition = Partition(3);

fn ballot(number: u64) -> Ballot {
    Ballot { previous_id: 21, number, proposer: 22 }
}

fn bootstrap_decision() -> BootstrapDecision {
    BootstrapDecision {
        id: 23,
        previous_id: 21,
        cluster: 24,
        is_clone: true,
        version_offset: 25,
        members: vec![member(1), member(2)],
        groups: vec![(GROUP, vec![1, 0])],
        resets: vec![GroupReset {
            group: GROUP,
            sole_voter: member(2),
            log_start: (26, 27),
            version_offset: 28,
        }],
    }
}

fn replica_report() -> ReplicaReport {
    ReplicaReport {
        group: GROUP,
        last_log: (2, 10),
        voters: vec![member(1), member(2)],
        outgoing_voters: vec![member(3)],
        witnesses: vec![member(2)],
        has_full_state: true,
        health: None,
    }
}

fn bootstrap_messages() -> Vec<bootstrap::BootstrapMessage> {
    use bootstrap::BootstrapMessage::*;

    let reports = || vec![replica_report()];
    vec![
        Prepare { ballot: ballot(2) },
        Promise {
            ballot: ballot(2),
            store_id: 29,
            accepted: Some((ballot(1), bootstrap_decision())),
            reports: reports(),
        },
        Accept { ballot: ballot(2), decision: bootstrap_decision() },
        Accepted { ballot: ballot(2) },
        BallotRejected { promised: ballot(3) },
        Decided { decision: bootstrap_decision() },
        StatusRequest { check_id: 30 },
        StatusResponse { check_id: 30, bootstrap_id: 23, store_id: 29, reports: reports() },
    ]
}

fn snapshot_messages() -> Vec<SnapshotMessage> {
    vec![
        SnapshotMessage::NeedsSnapshot { applied: (10, 2), is_witness: true },
        SnapshotMessage::PageRequest {
            rpc_id: 31,
            from: snapshot_cursor(),
            applied: 10,
            accepts_partial: false,
        },
        SnapshotMessage::PageResponse {
            rpc_id: 31,
            page: Box::new(page()),
            group_bytes: None,
            is_partial: false,
        },
        SnapshotMessage::RowRequest { rpc_id: 32, key: key(), applied: 10 },
        SnapshotMessage::RowResponse { rpc_id: 32, row: FetchedRow::Absent, has_no_copy: false },
    ]
}

fn control_messages() -> Vec<ControlMessage> {
    vec![
        ControlMessage::Campaign,
        ControlMessage::Wake,
        ControlMessage::ExpireResponses { before_us: 33 },
    ]
}

fn replies() -> Vec<MemberReply> {
    vec![
        MemberReply::Response(responses().remove(0)),
        MemberReply::NotLeader { leader: Some(NodeId(2)), may_have_applied: true },
        MemberReply::NoLeader,
    ]
}

fn with_partition<T>(parts: Vec<T>) -> Vec<(Partition, T)> {
    parts.into_iter().map(|part| (GROUP, part)).collect()
}

/// Returns a message in which every field is populated.
fn full_message() -> Message {
    let forwarded_request = ForwardedRequest {
        rpc_id: 34,
        request: Arc::new(request(request::RequestKind::Get)),
        timeout_ms: 5_000,
        should_relay: true,
        derivations: vec![Arc::new(derivation())],
    };
    Message {
        bootstrap_id: 23,
        store_id: 29,
        wall_us: 1_000_000,
        bootstrap: bootstrap_messages(),
        raft: with_partition(raft::tests::samples::messages()),
        snapshot: with_partition(snapshot_messages()),
        hello: true,
        controls: with_partition(control_messages()),
        requests: vec![forwarded_request],
        replies: (35..).zip(replies()).collect(),
        read_index: ReadIndexHeader { term_changes: 40, probe_id: 41, acked_probe_id: 42 },
        is_disk_full: false,
        leader_rate: None,
    }
}

/// Returns one message with all fields populated, plus one short message for each embedded
/// sub-message. The short messages make better fuzzer seeds.
fn messages() -> Vec<Message> {
    let full = full_message();
    let mut messages = vec![full.clone()];
    macro_rules! one_for_each {
        ($($field:ident),*) => {
            $(messages.extend(full.$field.into_iter().map(|part| Message {
                $field: vec![part],
                ..Message::default()
            }));)*
        };
    }
    one_for_each!(bootstrap, raft, snapshot, controls, requests, replies);
    messages
}

pub(crate) fn add_samples(golden_samples: &mut PinnedSamples) {
    golden_samples.add_variants("bootstrap-message", &bootstrap_messages());
    let acceptor_state = BootstrapRecord {
        last_decision: Some(bootstrap_decision()),
        promised: ballot(3),
        accepted: Some((ballot(2), bootstrap_decision())),
    };
    golden_samples.add_value("bootstrap-state", &acceptor_state);
    let rows = [FetchedRow::Unavailable, FetchedRow::Absent, FetchedRow::Present(Box::new(item()))];
    golden_samples.add_variants("repair-row", &rows);
    golden_samples.add_variants("snapshot-message", &snapshot_messages());
    golden_samples.add_variants("group-call", &control_messages());
    golden_samples.add_variants("forward-reply", &replies());
    golden_samples.add_values("group-message", &messages());
}

/// Adds samples of the fields that format version 6 introduced.
pub(crate) fn add_format_6_samples(golden_samples: &mut PinnedSamples) {
    let faults = [StoreFault::DiskFull, StoreFault::Stalled, StoreFault::Failing];
    golden_samples.add_variants("store-fault", &faults);
    let health = ReplicaHealth {
        commit_index: 9,
        applied_index: 8,
        is_leader: true,
        store_fault: Some(StoreFault::Failing),
    };
    let report = ReplicaReport { health: Some(health), ..replica_report() };
    golden_samples.add_value("replica-report", &report);
    let message = Message { is_disk_full: true, ..Message::default() };
    golden_samples.add_value("disk-full-message", &message);
}

/// Returns a message with the field that format version 7 introduced.
pub(crate) fn message_with_leader_rate(rate: u32) -> Message {
    Message { leader_rate: Some(rate), ..Message::default() }
}

/// Returns a snapshot page with the field that format version 7 introduced.
pub(crate) fn page_with_group_size(bytes: u64) -> SnapshotMessage {
    // Change records have a new field too.
    let page = Box::new(crate::storage::SnapshotPage { change_records: Vec::new(), ..page() });
    SnapshotMessage::PageResponse { rpc_id: 31, page, group_bytes: Some(bytes), is_partial: false }
}

/// Returns the messages with a flag that format version 8 introduced, set to `flag`.
pub(crate) fn messages_with_format_8_flag(flag: bool) -> [SnapshotMessage; 3] {
    let (from, page) = (snapshot_cursor(), Box::new(page()));
    [
        SnapshotMessage::PageRequest { rpc_id: 31, from, applied: 10, accepts_partial: flag },
        SnapshotMessage::PageResponse { rpc_id: 31, page, group_bytes: Some(99), is_partial: flag },
        SnapshotMessage::RowResponse {
            rpc_id: 32,
            row: FetchedRow::Unavailable,
            has_no_copy: flag,
        },
    ]
}
