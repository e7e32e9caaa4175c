//! Broken local invariants cause a panic. Impossible messages are rejected, and never do.

use std::collections::HashSet;
use std::mem::discriminant;
use std::ops::Range;
use std::sync::Arc;

use kinfold_causality::id::{NodeId, Partition};
use kinfold_causality::random::Rng;

use crate::entry::{Command, Entry, Index, Member, Membership, Term};
use crate::raft::{Action, Message, MessageBody, Raft};
use crate::storage::{HardState, StoredGroup};
use crate::tests::seeded_tests;

pub(super) fn member(number: u64) -> Member {
    Member { node: NodeId(number), store_id: number }
}

fn entry(index: Index, term: Term) -> Arc<Entry> {
    Arc::new(Entry { index, term, command: Command::Noop })
}

/// Returns member 0 of three, whose log ends with the committed entry 2.
fn follower() -> Raft {
    let stored_group = StoredGroup {
        group: Partition(0),
        hard_state: HardState { term: 1, voted_for: None },
        members: Membership::from_voters((0..3).map(member).collect()),
        version_offset: 0,
        dedup_horizon_us: 0,
        applied: (2, 1),
        unapplied_entries: Vec::new(),
        first_index: 1,
        missing_state: None,
        tracked_tables: Default::default(),
        dropped_tables: Default::default(),
        derivations: Default::default(),
    };
    Raft::new(member(0), &stored_group, 0, 1)
}

#[test]
#[should_panic(expected = "must be contiguous")]
fn gap_in_the_log_panics() {
    follower().log.push(entry(4, 1));
}

#[test]
#[should_panic(expected = "cannot truncate committed entry 2")]
fn truncating_a_committed_entry_panics() {
    follower().log.truncate(2);
}

#[test]
#[should_panic(expected = "cannot commit entry 3")]
fn commit_beyond_the_log_panics() {
    follower().log.commit(3);
}

/// Returns an arbitrary message whose numbers are close to the receiver's.
fn random_message(rng: &mut Rng, raft: &Raft) -> Message {
    let near = |rng: &mut Rng, number: u64| {
        if rng.chance(700) { number } else { (number + rng.below(5)).saturating_sub(3) }
    };
    let term = near(rng, raft.hard_state.term);
    let position = (near(rng, raft.last_log().0), near(rng, raft.last_log().1));
    let index = near(rng, position.0 + 1);
    let body = match rng.below(12) {
        0..2 => MessageBody::AppendEntries {
            prev_log: position,
            entries: (1..=rng.below(3))
                .map(|offset| entry(position.0 + offset, near(rng, term)))
                .collect(),
            commit_index: index,
            compaction_index: rng.below(index + 2),
            read_round: rng.below(2),
            quiesce: rng.chance(200),
        },
        2..5 => MessageBody::AppendResponse {
            match_index: position.0,
            rejected_index: rng.chance(300).then_some(index),
            read_round: rng.below(2),
            has_full_state: rng.chance(900),
            compaction_index: index,
        },
        5..8 => MessageBody::VoteResponse { pre_vote: rng.chance(300), granted: rng.chance(900) },
        8 => MessageBody::RequestVote {
            last_log: position,
            pre_vote: rng.chance(500),
            transfer: rng.chance(500),
        },
        9 => MessageBody::TimeoutNow,
        10 => MessageBody::ProbeLeader,
        _ => MessageBody::Removed { member: member(rng.below(4)), as_of: position },
    };
    Message { term, body }
}

fn arbitrary_messages_cause_no_panic(seeds: Range<u64>) {
    let mut violation_kinds = HashSet::new();
    for seed in seeds {
        println!("seed {seed}");
        let (mut rng, mut raft) = (Rng(seed), follower());
        for now_ms in (0..100_000).step_by(50) {
            let (before, mut actions) = (raft.clone(), Vec::new());
            let message = random_message(&mut rng, &raft);
            raft.on_message(now_ms, member(rng.below(4)), message, &mut actions);
            if let [Action::ReportViolation { violation, .. }] = &actions[..] {
                violation_kinds.insert(discriminant(violation));
                assert_eq!((&raft.log, raft.hard_state), (&before.log, before.hard_state));
                assert_eq!(raft.leader(), before.leader());
            }
            assert!(raft.hard_state.term >= before.hard_state.term);
            assert!(raft.log.commit_index() >= before.log.commit_index());

            raft.tick(now_ms, &mut actions);
            raft.propose(now_ms, Command::Noop, &mut actions);
            if rng.chance(500) {
                raft.on_persisted(
                    now_ms,
                    raft.pending_writes.last_requested_write_id,
                    &mut actions,
                );
            }
        }
    }
    assert_eq!(violation_kinds.len(), 5, "every kind of violation is detected");
}
seeded_tests!(arbitrary_messages_cause_no_panic, quick: 20, full: 300);
