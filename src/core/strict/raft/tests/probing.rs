//! Tests how a new leader finds the position of a follower that reports too short a log.

use kinfold_causality::id::Partition;

use super::violations::member;
use crate::entry::{Index, Membership};
use crate::raft::{Action, Message, MessageBody, Raft};
use crate::storage::{HardState, StoredGroup};

/// A time after the first election timeout.
const NOW_MS: u64 = 10_000;

/// Returns a leader with the entries from 20 on, whose follower has rejected entry 30.
fn leader_that_probes_its_first_entry() -> Raft {
    let stored_group = StoredGroup {
        group: Partition(0),
        hard_state: HardState { term: 1, voted_for: None },
        members: Membership::from_voters((0..3).map(member).collect()),
        version_offset: 0,
        dedup_horizon_us: 0,
        applied: (30, 1),
        unapplied_entries: Vec::new(),
        first_index: 20,
        missing_state: None,
        tracked_tables: Default::default(),
        dropped_tables: Default::default(),
        derivations: Default::default(),
    };
    let (mut raft, mut actions) = (Raft::new(member(0), &stored_group, 0, 1), Vec::new());
    raft.wake(0, &mut actions);
    raft.tick(NOW_MS, &mut actions);
    let rejection = MessageBody::AppendResponse {
        match_index: 6,
        rejected_index: Some(30),
        read_round: 0,
        has_full_state: true,
        compaction_index: 0,
    };
    let vote = |pre_vote| MessageBody::VoteResponse { pre_vote, granted: true };
    for body in [vote(true), vote(false), rejection] {
        raft.on_message(NOW_MS, member(1), Message { term: 2, body }, &mut actions);
        raft.on_persisted(NOW_MS, raft.pending_writes.last_requested_write_id, &mut actions);
    }
    assert_eq!(fetched_indexes(&actions), [20], "{actions:?}");
    raft
}

fn fetched_indexes(actions: &[Action]) -> Vec<Index> {
    let index = |action: &Action| match action {
        Action::FetchEntries { from } => Some(*from),
        _ => None,
    };
    actions.iter().filter_map(index).collect()
}

#[test]
fn probe_follows_a_compaction_until_it_reaches_the_rejected_entry() {
    for (compaction_index, fetched) in [(21, vec![21]), (30, vec![])] {
        let (mut raft, mut actions) = (leader_that_probes_its_first_entry(), Vec::new());
        raft.log.compact_to(compaction_index);
        raft.on_entries(NOW_MS, 20, Vec::new(), &mut actions);
        assert_eq!(fetched_indexes(&actions), fetched);
        assert_eq!(raft.lacks_entries_for(member(1).node), fetched.is_empty());
    }
}
