//! Initial scenarios for the Raft model checker, and the planted bugs that each must detect.

use std::sync::Arc;

use stateright::{Checker, Model};

use super::super::super::Body;
use super::{Action, Bounds, Flying, Letter, Machine, NOW_MS, State};
use crate::entry::Members;
use crate::sabotage::Variant;

/// Leaves the group in its initial state.
fn nothing(_: &mut State) {}

/// Elects node 0 and replicates its first entry to all members.
fn settled(state: &mut State) {
    state.happen(&Action::Stand(0));
    state.run(&[0, 1, 2], |_| false);
}

/// Makes node 0 and then node 2 lead and persist an entry that no other member has, and re-elects
/// node 0.
fn leaders_took_turns(state: &mut State) {
    settled(state);
    state.happen(&Action::Propose(0));
    state.happen(&Action::Write(0));
    state.network.clear();
    state.happen(&Action::Stand(2));
    state.run(&[1, 2], |state| state.promises.leaders() == 2);
    state.happen(&Action::Write(2));
    state.network.clear();
    state.happen(&Action::Crash(2));
    state.happen(&Action::Crash(0));
    // The first campaign fails, because the others have already voted in that term.
    state.happen(&Action::Stand(0));
    state.happen(&Action::Stand(0));
    state.run(&[0, 1], |state| state.promises.leaders() == 3);
    // Node 2 learns of the new term, but does not receive the new entries.
    let is_entry = |it: &Arc<Flying>| match &it.3 {
        Letter::Raft(message, _) => matches!(message.body, Body::Append { .. }),
        Letter::Poll | Letter::Polled(_) => false,
    };
    state.network.retain(|it| it.2 != 2 || !is_entry(it));
}

/// Makes node 0 start a change to a single-voter membership, and crash before replicating it.
fn change_began(state: &mut State) {
    settled(state);
    let mut deeds = Vec::new();
    let place = Arc::make_mut(&mut state.places[0]);
    place.raft.change_members(NOW_MS, &Members::of(vec![place.me]), &mut deeds);
    state.act(0, deeds);
    state.happen(&Action::Write(0));
    state.network.clear();
    state.happen(&Action::Crash(0));
}

/// Elects node 0, and requests a membership in which node 3 votes in place of node 2, with the
/// given witnesses.
fn lend_vote(state: &mut State, logs: &[usize]) {
    let left = state.left;
    state.left.votes_alone = false;
    settled(state);
    let member = |at: &usize| state.places[*at].me;
    let wish = Members {
        voters: [0, 1, 3].iter().map(member).collect(),
        outgoing: Vec::new(),
        learners: vec![member(&2)],
        logs: logs.iter().map(member).collect(),
    };
    let mut deeds = Vec::new();
    let place = Arc::make_mut(&mut state.places[0]);
    place.raft.change_members(NOW_MS, &wish, &mut deeds);
    // The model has no heartbeats, so use a ReadIndex round to make the leader contact the new
    // member.
    place.raft.confirm(NOW_MS, &mut deeds);
    state.act(0, deeds);
    state.run(&[0, 1, 3], |_| false);
    state.left.votes_alone = left.votes_alone;
}

/// Replaces node 2 with a witness, then crashes the leader so that a new election is needed.
fn vote_was_lent(state: &mut State) {
    lend_vote(state, &[3]);
    let members = state.places[0].raft.members();
    assert!(members.outgoing.is_empty() && members.logs.len() == 1, "{members:?}");
    state.network.clear();
    state.happen(&Action::Crash(0));
}

/// Requests an invalid membership in which two of three voters are witnesses.
fn two_votes_were_lent(state: &mut State) {
    lend_vote(state, &[1, 3]);
}

/// Explores all states breadth-first, and returns the first invariant violation, or `None` if there
/// is none.
fn search(bounds: Bounds, prologue: fn(&mut State), broken: Option<Variant>) -> Option<String> {
    let machine = Machine { bounds, prologue, broken };
    let checker = machine.checker().spawn_bfs().join();
    println!(
        "{bounds:?}, {broken:?}: {} states, {} deep",
        checker.unique_state_count(),
        checker.max_depth()
    );
    let wrong = checker.discovery("all is well")?;
    wrong.last_state().promises.wrong.clone()
}

/// Asserts that the invariants hold within the bounds, and that each planted bug violates them.
fn check(bounds: Bounds, prologue: fn(&mut State), variants: &[Variant]) {
    assert_eq!(search(bounds, prologue, None), None);
    for variant in variants {
        let found = search(bounds, prologue, Some(*variant));
        assert!(found.is_some(), "{variant:?} was not found");
    }
}

const NO_CLIENTS: Bounds = Bounds {
    elections: &[0, 1],
    nodes: 3,
    away: None,
    votes_alone: false,
    crashes: 0,
    writer: None,
    reader: None,
    poller: None,
};

#[test]
#[ignore = "full tier"]
fn members_that_crash_break_no_promise() {
    let bounds = Bounds { crashes: 1, ..NO_CLIENTS };
    let variants = [Variant::VoteBeforeSync, Variant::EntryBeforeSync];
    check(bounds, nothing, &variants);
}

#[test]
#[ignore = "full tier"]
fn what_was_answered_is_seen_by_the_next_leader() {
    let bounds = Bounds { writer: Some(0), reader: Some(1), ..NO_CLIENTS };
    check(bounds, settled, &[Variant::LeaderServesEarly]);
}

#[test]
#[ignore = "full tier"]
fn what_was_answered_is_seen_by_the_last_leader() {
    let bounds = Bounds { writer: Some(1), reader: Some(0), ..NO_CLIENTS };
    check(bounds, settled, &[Variant::ReadUnconfirmed]);
}

#[test]
#[ignore = "full tier"]
fn one_poll_is_enough_for_what_was_answered() {
    let bounds = Bounds { crashes: 1, writer: Some(1), poller: Some(0), ..NO_CLIENTS };
    check(bounds, settled, &[Variant::TermsUncounted]);
}

/// Reproduces the scenario in figure 3.7 of Ongaro's thesis.
#[test]
#[ignore = "full tier"]
fn old_entries_are_committed_by_new_ones() {
    let bounds = Bounds { elections: &[0, 2, 0, 0, 2], crashes: 2, writer: Some(0), ..NO_CLIENTS };
    check(bounds, leaders_took_turns, &[Variant::OldTermCounted]);
}

#[test]
#[ignore = "full tier"]
fn members_change_by_the_will_of_the_old_and_the_new() {
    let bounds = Bounds { elections: &[0, 0, 2], crashes: 1, ..NO_CLIENTS };
    let variants = [Variant::NewVotersAlone, Variant::ChangeBeforeTerm];
    check(bounds, change_began, &variants);
}

#[test]
#[ignore = "full tier"]
fn a_vote_that_is_lent_counts_once() {
    let bounds =
        Bounds { elections: &[0, 0, 1], votes_alone: true, crashes: 1, nodes: 4, ..NO_CLIENTS };
    check(bounds, vote_was_lent, &[Variant::VoteCountsTwice]);
}

#[test]
#[ignore = "full tier"]
fn who_keeps_the_log_alone_serves_nobody() {
    let bounds = Bounds {
        elections: &[0, 3],
        away: Some(2),
        crashes: 1,
        nodes: 4,
        reader: Some(3),
        ..NO_CLIENTS
    };
    check(bounds, vote_was_lent, &[Variant::UnfilledServes]);
}

#[test]
#[ignore = "full tier"]
fn a_majority_has_items() {
    let bounds = Bounds { elections: &[0, 1], nodes: 4, ..NO_CLIENTS };
    check(bounds, two_votes_were_lent, &[Variant::LogMajority]);
}
