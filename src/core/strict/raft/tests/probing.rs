//! Tests how a leader treats a follower that seems to need compacted entries.

use kinfold_causality::id::Partition;

use super::violations::member;
use crate::entry::{Command, Entry, Index, Membership};
use crate::raft::{Action, Message, MessageBody, Raft};
use crate::storage::{HardState, StoredGroup};

/// A time after the first election timeout.
const NOW_MS: u64 = 10_000;

/// Returns member 0, which has the entries 20 to 30 and has started an election.
fn candidate(members: Membership) -> Raft {
    let stored_group = StoredGroup {
        group: Partition(0),
        hard_state: HardState { term: 1, voted_for: None },
        members,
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
    raft.on_persisted(NOW_MS, raft.pending_writes.last_requested_write_id, &mut actions);
    raft
}

/// Delivers a message from member 1, and completes the disk writes.
fn deliver(raft: &mut Raft, body: MessageBody, actions: &mut Vec<Action>) {
    raft.on_message(NOW_MS, member(1), Message { term: 2, body }, actions);
    raft.on_persisted(NOW_MS, raft.pending_writes.last_requested_write_id, actions);
}

fn append_response(match_index: Index, rejected_index: Option<Index>) -> MessageBody {
    MessageBody::AppendResponse {
        match_index,
        rejected_index,
        read_round: 0,
        has_full_state: true,
        compaction_index: 0,
    }
}

/// Returns a leader whose follower has rejected entry 30.
fn leader_that_probes_its_first_entry() -> Raft {
    let members = Membership::from_voters((0..3).map(member).collect());
    let (mut raft, mut actions) = (candidate(members), Vec::new());
    let vote = |pre_vote| MessageBody::VoteResponse { pre_vote, granted: true };
    for body in [vote(true), vote(false), append_response(6, Some(30))] {
        deliver(&mut raft, body, &mut actions);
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

#[test]
fn compaction_that_overtakes_a_matched_follower_causes_one_probe_before_a_snapshot() {
    let (mut raft, mut actions) = (leader_that_probes_its_first_entry(), Vec::new());
    let entry = |index| Entry { index, term: 1, command: Command::Noop };
    raft.on_entries(NOW_MS, 20, vec![entry(20), entry(21)], &mut actions);
    deliver(&mut raft, append_response(21, None), &mut actions);
    // The follower may have any entry before 30, although it has acknowledged only 21.
    raft.log.compact_to(25);
    raft.on_entries(NOW_MS, 22, Vec::new(), &mut actions);
    assert_eq!(fetched_indexes(&actions), [22, 25]);
    assert!(!raft.lacks_entries_for(member(1).node));

    raft.on_entries(NOW_MS, 25, vec![entry(25), entry(26)], &mut actions);
    deliver(&mut raft, append_response(21, Some(25)), &mut actions);
    raft.on_entries(NOW_MS, 21, Vec::new(), &mut actions);
    assert!(raft.lacks_entries_for(member(1).node), "{actions:?}");
}

#[test]
fn learner_is_not_promoted_while_a_snapshot_request_could_discard_its_replica() {
    let members =
        Membership { learners: vec![member(1)], ..Membership::from_voters(vec![member(0)]) };
    let (mut raft, mut actions) = (candidate(members), Vec::new());
    deliver(&mut raft, append_response(6, Some(30)), &mut actions);
    raft.propose(NOW_MS, Command::Noop, &mut actions);
    deliver(&mut raft, append_response(6, Some(30)), &mut actions);
    raft.change_members(NOW_MS, &Membership::from_voters(vec![member(0), member(1)]), &mut actions);
    raft.on_entries(NOW_MS, 20, Vec::new(), &mut actions);
    assert!(raft.lacks_entries_for(member(1).node), "{actions:?}");
    assert_eq!(raft.log.commit_index(), 32);

    // A learner ignores the request only if it has the entries that were committed by then.
    for (match_index, is_promoted) in [(31, false), (32, true)] {
        deliver(&mut raft, append_response(match_index, None), &mut actions);
        assert_eq!(raft.members().voters.contains(&member(1)), is_promoted, "{match_index}");
    }
}
