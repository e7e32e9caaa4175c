//! Initial scenarios for the Raft model checker, and the planted bugs that each must detect.

use std::sync::Arc;

use stateright::{Checker, Model};

use super::{InFlightMessage, ModelAction, ModelBounds, ModelMessage, NOW_MS, RaftModel, State};
use crate::entry::Membership;
use crate::planted_bugs::PlantedBug;
use crate::raft::MessageBody;
use crate::raft::tests::disk::DiskWrite;

/// Leaves the group in its initial state.
fn no_setup(_: &mut State) {}

/// Elects node 0 and replicates its first entry to all members.
fn stable_leader(state: &mut State) {
    state.apply_action(&ModelAction::Campaign(0));
    state.run(&[0, 1, 2], |_| false);
}

/// Creates divergent logs: node 0 and then node 2 each become leader and persist an entry that no
/// other member has. Then re-elects node 0.
fn divergent_logs(state: &mut State) {
    stable_leader(state);
    state.apply_action(&ModelAction::Propose(0));
    state.apply_action(&ModelAction::CompleteWrites(0));
    state.in_flight_messages.clear();
    state.apply_action(&ModelAction::Campaign(2));
    state.run(&[1, 2], |state| state.invariants.leader_count() == 2);
    state.apply_action(&ModelAction::CompleteWrites(2));
    state.in_flight_messages.clear();
    state.apply_action(&ModelAction::Crash(2));
    state.apply_action(&ModelAction::Crash(0));
    // Campaign twice: the first election fails, because the other nodes have already voted in that
    // term.
    state.apply_action(&ModelAction::Campaign(0));
    state.apply_action(&ModelAction::Campaign(0));
    state.run(&[0, 1], |state| state.invariants.leader_count() == 3);
    // Node 2 learns of the new term, but does not receive the new entries.
    let is_append = |in_flight: &Arc<InFlightMessage>| match &in_flight.3 {
        ModelMessage::Raft(message, _) => matches!(message.body, MessageBody::AppendEntries { .. }),
        ModelMessage::Probe | ModelMessage::ProbeAck(_) => false,
    };
    state.in_flight_messages.retain(|in_flight| in_flight.2 != 2 || !is_append(in_flight));
}

/// Makes node 0 start a change to a single-voter membership, and crash before replicating the
/// change.
fn unreplicated_membership_change(state: &mut State) {
    stable_leader(state);
    change_voters(state, &[0]);
    state.apply_action(&ModelAction::CompleteWrites(0));
    state.in_flight_messages.clear();
    state.apply_action(&ModelAction::Crash(0));
}

/// Makes node 0 the only member, with an acknowledged write, and restarts it.
fn restarted_sole_member(state: &mut State) {
    stable_leader(state);
    change_voters(state, &[0]);
    state.run(&[0, 1, 2], |_| false);
    let disk = &mut Arc::make_mut(&mut state.nodes[0]).disk;
    let entries_to_apply = disk.log.iter().cloned().collect();
    disk.pending_writes.push_back(DiskWrite { entries_to_apply, ..DiskWrite::default() });
    disk.complete_next_write();
    state.apply_action(&ModelAction::Propose(0));
    state.apply_action(&ModelAction::CompleteWrites(0));
    state.apply_action(&ModelAction::Crash(0));
}

fn change_voters(state: &mut State, voters: &[usize]) {
    let target = Membership::from_voters(voters.iter().map(|node| state.nodes[*node].me).collect());
    let mut actions = Vec::new();
    Arc::make_mut(&mut state.nodes[0]).raft.change_members(NOW_MS, &target, &mut actions);
    state.execute_actions(0, actions);
}

/// Elects node 0, and requests a membership in which node 3 votes in place of node 2, with the
/// given witnesses.
fn add_witnesses(state: &mut State, witnesses: &[usize]) {
    let budget = state.remaining_events;
    state.remaining_events.elections_only = false;
    stable_leader(state);
    let member = |node_index: &usize| state.nodes[*node_index].me;
    let target_membership = Membership {
        voters: [0, 1, 3].iter().map(member).collect(),
        outgoing_voters: Vec::new(),
        learners: vec![member(&2)],
        witnesses: witnesses.iter().map(member).collect(),
    };
    let mut actions = Vec::new();
    let node = Arc::make_mut(&mut state.nodes[0]);
    node.raft.change_members(NOW_MS, &target_membership, &mut actions);
    // The model has no heartbeats, so use a ReadIndex round to make the leader contact the new
    // member.
    node.raft.request_read_index(NOW_MS, &mut actions);
    state.execute_actions(0, actions);
    state.run(&[0, 1, 3], |_| false);
    state.remaining_events.elections_only = budget.elections_only;
}

/// Replaces node 2 with a witness, then crashes the leader so that a new election is needed.
fn witness_after_leader_crash(state: &mut State) {
    add_witnesses(state, &[3]);
    let members = state.nodes[0].raft.members();
    assert!(members.outgoing_voters.is_empty() && members.witnesses.len() == 1, "{members:?}");
    state.in_flight_messages.clear();
    state.apply_action(&ModelAction::Crash(0));
}

/// Requests an invalid membership in which two of three voters are witnesses.
fn witness_majority_requested(state: &mut State) {
    add_witnesses(state, &[1, 3]);
}

/// Explores all states breadth-first, and returns the first invariant violation, or `None` if there
/// is none.
fn find_violation(
    bounds: ModelBounds,
    setup: fn(&mut State),
    planted_bug: Option<PlantedBug>,
) -> Option<String> {
    let model = RaftModel { bounds, setup, planted_bug };
    let checker = model.checker().spawn_bfs().join();
    println!(
        "{bounds:?}, {planted_bug:?}: {} states, {} deep",
        checker.unique_state_count(),
        checker.max_depth()
    );
    let trace = checker.discovery("invariants hold")?;
    trace.last_state().invariants.violation.clone()
}

/// Asserts that the invariants hold within the bounds, and that each planted bug violates the one whose
/// message has the given text.
fn assert_invariants_and_detect_bugs(
    bounds: ModelBounds,
    setup: fn(&mut State),
    bugs: &[(PlantedBug, &str)],
) {
    assert_eq!(find_violation(bounds, setup, None), None);
    for (bug, check) in bugs {
        let violation = find_violation(bounds, setup, Some(*bug));
        assert!(
            violation.as_ref().is_some_and(|text| text.contains(check)),
            "{bug:?}: {violation:?}"
        );
    }
}

const NO_CLIENTS: ModelBounds = ModelBounds {
    campaign_order: &[0, 1],
    node_count: 3,
    isolated_node: None,
    elections_only: false,
    max_crashes: 0,
    writer_node: None,
    reader_node: None,
    batched_reader_node: None,
};

#[test]
#[ignore = "full tier"]
fn crashes_preserve_invariants() {
    let bounds = ModelBounds { max_crashes: 1, ..NO_CLIENTS };
    let bugs = [
        (PlantedBug::VoteBeforeSync, "lead in term"),
        (PlantedBug::EntryBeforeSync, "was committed"),
    ];
    assert_invariants_and_detect_bugs(bounds, no_setup, &bugs);
}

#[test]
#[ignore = "full tier"]
fn new_leader_reads_acknowledged_writes() {
    let bounds = ModelBounds { writer_node: Some(0), reader_node: Some(1), ..NO_CLIENTS };
    assert_invariants_and_detect_bugs(
        bounds,
        stable_leader,
        &[(PlantedBug::LeaderServesEarly, "was answered")],
    );
}

#[test]
#[ignore = "full tier"]
fn deposed_leader_serves_no_stale_read() {
    let bounds = ModelBounds { writer_node: Some(1), reader_node: Some(0), ..NO_CLIENTS };
    assert_invariants_and_detect_bugs(
        bounds,
        stable_leader,
        &[(PlantedBug::ReadIndexSkipped, "was answered")],
    );
}

#[test]
#[ignore = "full tier"]
fn batched_read_index_serves_no_stale_read() {
    let bounds = ModelBounds {
        max_crashes: 1,
        writer_node: Some(1),
        batched_reader_node: Some(0),
        ..NO_CLIENTS
    };
    assert_invariants_and_detect_bugs(
        bounds,
        stable_leader,
        &[(PlantedBug::TermChangeIgnored, "was answered")],
    );
}

/// Reproduces the scenario in figure 3.7 of Ongaro's thesis.
#[test]
#[ignore = "full tier"]
fn old_term_entries_commit_only_through_current_term() {
    let bounds = ModelBounds {
        campaign_order: &[0, 2, 0, 0, 2],
        max_crashes: 2,
        writer_node: Some(0),
        ..NO_CLIENTS
    };
    assert_invariants_and_detect_bugs(
        bounds,
        divergent_logs,
        &[(PlantedBug::OldTermCounted, "was committed")],
    );
}

#[test]
#[ignore = "full tier"]
fn joint_consensus_requires_both_majorities() {
    let bounds = ModelBounds { campaign_order: &[0, 0, 2], max_crashes: 1, ..NO_CLIENTS };
    let bugs = [
        (PlantedBug::JointQuorumIgnoresOldVoters, "lead in term"),
        (PlantedBug::InheritedConfigAssumedCommitted, "was committed"),
    ];
    assert_invariants_and_detect_bugs(bounds, unreplicated_membership_change, &bugs);
}

#[test]
#[ignore = "full tier"]
fn witness_vote_is_counted_once() {
    let bounds = ModelBounds {
        campaign_order: &[0, 0, 1],
        elections_only: true,
        max_crashes: 1,
        node_count: 4,
        ..NO_CLIENTS
    };
    assert_invariants_and_detect_bugs(
        bounds,
        witness_after_leader_crash,
        &[(PlantedBug::VoteCountsTwice, "lead in term")],
    );
}

#[test]
#[ignore = "full tier"]
fn witness_leader_serves_no_reads() {
    let bounds = ModelBounds {
        campaign_order: &[0, 3],
        isolated_node: Some(2),
        max_crashes: 1,
        node_count: 4,
        reader_node: Some(3),
        ..NO_CLIENTS
    };
    assert_invariants_and_detect_bugs(
        bounds,
        witness_after_leader_crash,
        &[(PlantedBug::ServesWithoutFullState, "serves without items")],
    );
}

#[test]
#[ignore = "full tier"]
fn witnesses_never_form_a_majority() {
    let bounds = ModelBounds { campaign_order: &[0, 1], node_count: 4, ..NO_CLIENTS };
    assert_invariants_and_detect_bugs(
        bounds,
        witness_majority_requested,
        &[(PlantedBug::WitnessMajorityAllowed, "no majority of")],
    );
}

#[test]
fn sole_member_reads_acknowledged_writes() {
    let bounds = ModelBounds {
        campaign_order: &[0, 0, 0],
        max_crashes: 2,
        writer_node: Some(0),
        reader_node: Some(0),
        ..NO_CLIENTS
    };
    assert_invariants_and_detect_bugs(bounds, restarted_sole_member, &[]);
}

#[test]
fn sole_member_serves_without_a_disk_write_but_adds_no_peer() {
    let mut state =
        State::new(ModelBounds { campaign_order: &[0, 0], max_crashes: 1, ..NO_CLIENTS });
    restarted_sole_member(&mut state);
    state.apply_action(&ModelAction::Campaign(0));
    assert!(state.nodes[0].raft.can_serve());
    assert_eq!(state.nodes[0].raft.log.commit_index(), state.invariants.acknowledged_index());

    change_voters(&mut state, &[0, 1]);
    assert_eq!(state.nodes[0].raft.members().all_members().count(), 1);
    state.apply_action(&ModelAction::CompleteWrites(0));
    assert_eq!(state.nodes[0].raft.members().all_members().count(), 2);
}
