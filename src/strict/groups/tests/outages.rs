//! Tests of client-visible behaviour during shutdowns, crashes, disk failures and network
//! partitions.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::id::{ItemKey, Partition};
use super::super::super::request::{
    Ask, Attempt, Condition, Ends, Name, Refusal, Request, Response,
};
use super::super::super::request::{Item, Verdict};
use super::super::super::sabotage::{self, Variant};
use super::super::{Event, Groups};
use super::clients::key;
use super::world::{Happening, Plan, World};
use crate::tests::seeded_tests;

/// Returns a three-node cluster with one group, led by node 0.
pub fn three() -> World {
    let plan = Plan { partitions: 1, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    assert!(is_done(&ask(&mut world, 1, &put("first"), 5_000)));
    assert!(leads(&world, 0), "the first owner leads");
    world
}

pub fn leads(world: &World, node: usize) -> bool {
    let groups = world.nodes[node].groups.as_ref();
    groups.is_some_and(|groups| groups.groups.values().any(|group| group.leads))
}

pub fn put(value: &str) -> Ask {
    Ask::Put {
        value: Bytes::copy_from_slice(value.as_bytes()),
        content_type: Arc::from("text/plain"),
        ends: Ends::Never,
        condition: Condition::None,
    }
}

pub fn is_done(response: &Response) -> bool {
    matches!(
        response,
        Response::Written { verdict: Verdict::Done { .. } | Verdict::Operated { .. }, .. }
    )
}

/// Sends a request for item 0 to a node, and waits for the response.
pub fn ask(world: &mut World, node: usize, ask: &Ask, timeout_ms: u64) -> Response {
    let name = Name(u128::from(world.dice.roll()).to_be_bytes());
    ask_named(world, node, ask, timeout_ms, (name, true))
}

pub fn ask_named(
    world: &mut World,
    node: usize,
    ask: &Ask,
    timeout_ms: u64,
    named: (Name, bool),
) -> Response {
    ask_of(world, node, (&key(0), ask), timeout_ms, named)
}

/// Sends a request with the given key and request id to a node, and waits for the response.
pub fn ask_of(
    world: &mut World,
    node: usize,
    (key, ask): (&ItemKey, &Ask),
    timeout_ms: u64,
    (name, is_first): (Name, bool),
) -> Response {
    let request = world.dice.roll();
    let ask = Request {
        partition: Partition(0),
        key: key.clone(),
        ask: ask.clone(),
        attempt: Attempt { name, digest: 1, sent_us: 0, is_first },
    };
    let event = Event::Client { request, ask: Arc::new(ask), timeout_ms };
    world.step(node, event);
    let until_ms = world.now_ms + timeout_ms + 100;
    while world.now_ms < until_ms {
        if let Some(response) = world.responses.remove(&request) {
            return response;
        }
        world.run_until(world.now_ms + 1);
    }
    panic!("no response within the client's time");
}

pub fn value(response: Response) -> Option<Bytes> {
    match response {
        Response::Item(item) => item.map(|item: Item| item.value),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_leader_that_fails_costs_a_pause() {
    let mut world = three();
    world.crash(0);
    let before_ms = world.now_ms;
    assert!(is_done(&ask(&mut world, 1, &put("second"), 5_000)));
    assert!(world.now_ms < before_ms + 1_500, "{}", world.now_ms - before_ms);
    world.start(0);
    let seen = ask(&mut world, 0, &Ask::Get, 5_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"second")));
}

#[test]
fn a_group_that_nobody_uses_elects_at_its_next_request() {
    let mut world = three();
    world.run_until(world.now_ms + 600_000);
    let messages = world.messages;
    world.crash(0);
    world.run_until(world.now_ms + 10_000);
    assert_eq!(world.messages, messages, "nobody needs a leader yet");
    let before_ms = world.now_ms;
    let seen = ask(&mut world, 1, &Ask::Get, 5_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"first")));
    assert!(world.now_ms < before_ms + 1_500, "{}", world.now_ms - before_ms);
}

#[test]
fn what_was_answered_survives_a_power_cut() {
    let mut world = three();
    for node in 0..3 {
        world.crash(node);
    }
    for node in 0..3 {
        world.start(node);
    }
    let before_ms = world.now_ms;
    let seen = ask(&mut world, 2, &Ask::Get, 5_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"first")));
    assert!(world.now_ms < before_ms + 1_500, "{}", world.now_ms - before_ms);
}

#[test]
fn a_planned_stop_costs_next_to_nothing() {
    let mut world = three();
    world.step(0, Event::Stopping);
    let before_ms = world.now_ms;
    assert!(is_done(&ask(&mut world, 1, &put("second"), 5_000)));
    assert!(world.now_ms < before_ms + 200, "{}", world.now_ms - before_ms);
    assert!(!leads(&world, 0));
    let stopping = world.nodes[0].groups.as_ref();
    assert!(stopping.is_some_and(Groups::may_stop));
}

/// Repeatedly restarts the leader's node, as in a rolling upgrade, while a client writes through
/// another node.
fn no_write_waits_long_while_leaders_stop_in_turn(seeds: Range<u64>) {
    for seed in seeds {
        let plan = Plan { partitions: 1, ..Plan::CALM };
        let mut world = World::new(plan, seed);
        assert!(is_done(&ask(&mut world, 1, &put("first"), 5_000)));
        for turn in 0..6 {
            let leader = (0..3).find(|node| leads(&world, *node)).expect("one leads");
            let other = (leader + 1 + world.dice.below(2) as usize) % 3;
            let write_for = |world: &mut World, for_ms: u64| {
                let until_ms = world.now_ms + for_ms;
                while world.now_ms < until_ms {
                    let before_ms = world.now_ms;
                    assert!(is_done(&ask(world, other, &put("more"), 5_000)));
                    let took_ms = world.now_ms - before_ms;
                    assert!(took_ms < 300, "seed {seed}, turn {turn}: {took_ms} ms");
                }
            };
            world.step(leader, Event::Stopping);
            write_for(&mut world, 500);
            assert!(!leads(&world, leader), "seed {seed}, turn {turn}");
            world.crash(leader);
            write_for(&mut world, 500);
            world.start(leader);
            write_for(&mut world, 300);
        }
    }
}
seeded_tests!(no_write_waits_long_while_leaders_stop_in_turn, quick: 2, full: 20);

#[test]
fn a_node_alone_changes_nothing_and_says_so() {
    let mut world = three();
    world.run_until(world.now_ms + 500);
    for other in [0, 1] {
        world.cuts.extend([(2, other), (other, 2)]);
    }
    world.run_until(world.now_ms + 500);
    let refused = ask(&mut world, 2, &put("lost"), 1_000);
    let unmet = |may_be_done| Response::Refused(Refusal::QuorumUnmet { may_be_done });
    assert_eq!(refused, unmet(false));
    assert_eq!(ask(&mut world, 2, &Ask::Get, 1_000), unmet(false));
    // The isolated node still serves stale reads of committed data.
    let stale = ask(&mut world, 2, &Ask::GetStale, 1_000);
    assert_eq!(value(stale), Some(Bytes::from_static(b"first")));
    assert!(is_done(&ask(&mut world, 1, &put("second"), 1_000)));
    // An isolated leader may append the write before it notices, so the outcome is unknown.
    world.cuts.clear();
    world.run_until(world.now_ms + 1_000);
    world.cuts.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    assert_eq!(ask(&mut world, 0, &put("third"), 500), unmet(true));
}

#[test]
fn a_lone_node_with_a_full_disk_says_so() {
    let plan = Plan { nodes: 1, copies: 1, partitions: 1, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    assert!(is_done(&ask(&mut world, 0, &put("first"), 1_000)));
    world.nodes[0].store.is_full = true;
    // The first write after the disk fills up may still be persisted by a retry.
    let unknown = Response::Refused(Refusal::QuorumUnmet { may_be_done: true });
    assert_eq!(ask(&mut world, 0, &put("second"), 500), unknown);
    let refused = ask(&mut world, 0, &put("third"), 500);
    let full = Refusal::Storage("the disk is full".into());
    assert_eq!(refused, Response::Refused(full));
    world.nodes[0].store.is_full = false;
    world.run_until(world.now_ms + 2_000);
    let seen = ask(&mut world, 0, &Ask::Get, 1_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"second")));
}

#[test]
fn who_does_not_reach_the_leader_asks_through_another() {
    let mut world = three();
    world.cuts.extend([(0, 2), (2, 0)]);
    world.run_until(world.now_ms + 1_000);
    assert!(is_done(&ask(&mut world, 2, &put("second"), 5_000)));
    let seen = ask(&mut world, 2, &Ask::Get, 5_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"second")));
    assert!(leads(&world, 0), "the others go on as before");
}

/// Returns what a deposed leader reads after its followers have elected another one.
fn read_after_vote() -> Option<Bytes> {
    let mut world = three();
    let seen = ask(&mut world, 0, &Ask::Get, 1_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"first")));
    world.run_until(world.now_ms + 600_000);
    // Pause and isolate the leader, so that it misses the election.
    let until_ms = world.now_ms + 4_000;
    world.pause(0, 4_000);
    world.cuts.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    assert!(is_done(&ask(&mut world, 2, &put("second"), 3_900)));
    world.run_until(until_ms);
    world.cuts.clear();
    // The deposed leader's failure detector has not fired yet either.
    let leader = world.nodes[0].groups.as_mut().expect("it runs");
    leader.shell.down.clear();
    value(ask(&mut world, 0, &Ask::Get, 5_000))
}

#[test]
fn who_votes_for_another_leader_vouches_no_more() {
    assert_eq!(read_after_vote(), Some(Bytes::from_static(b"second")));
}

#[test]
#[ignore = "full tier"]
fn uncounted_term_changes_are_found() {
    assert_eq!(read_after_vote(), Some(Bytes::from_static(b"second")));
    let old = sabotage::with(Variant::TermsUncounted, read_after_vote);
    assert_eq!(old, Some(Bytes::from_static(b"first")));
}

#[test]
fn a_repetition_gets_the_first_answer() {
    let mut world = three();
    let name = Name([7; 16]);
    let first = ask_named(&mut world, 1, &put("second"), 1_000, (name, true));
    assert!(is_done(&ask(&mut world, 1, &put("third"), 1_000)));
    let again = ask_named(&mut world, 2, &put("second"), 1_000, (name, false));
    assert_eq!(first, again);
    let seen = ask(&mut world, 2, &Ask::Get, 1_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"third")));
    // The rejection of a retried request is also recorded for deduplication.
    let name = Name([8; 16]);
    let create = Ask::Put {
        value: Bytes::new(),
        content_type: Arc::from("text/plain"),
        ends: Ends::Never,
        condition: Condition::Absent,
    };
    let refused = ask_named(&mut world, 1, &create, 1_000, (name, false));
    let delete = Ask::Delete { condition: Condition::None };
    assert!(is_done(&ask(&mut world, 1, &delete, 1_000)));
    let again = ask_named(&mut world, 1, &create, 1_000, (name, false));
    match (refused, again) {
        (Response::Written { verdict, .. }, Response::Written { verdict: again, .. }) => {
            assert_eq!(verdict, again);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_full_disk_of_one_node_stops_nobody() {
    let mut world = three();
    world.nodes[0].store.is_full = true;
    assert!(is_done(&ask(&mut world, 1, &put("second"), 5_000)));
    assert!(is_done(&ask(&mut world, 1, &put("third"), 5_000)));
    assert!(!leads(&world, 0), "it hands the leadership over");
    world.nodes[0].store.is_full = false;
    world.run_until(world.now_ms + 3_000);
    let seen = ask(&mut world, 0, &Ask::GetStale, 1_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"third")));
    let copy = |node: usize| &world.nodes[node].store.groups[&Partition(0)];
    assert_eq!(copy(0).state.applied, copy(1).state.applied);
    assert_eq!(copy(0).answers, copy(1).answers);
}

#[test]
fn a_node_goes_on_whose_disk_fails_a_commit_and_then_stands_still() {
    let mut world = three();
    world.run_until(world.now_ms + 1_000);
    world.nodes[2].store.is_full = true;
    for (value, answers) in [("second", 0), ("third", 1)] {
        world.nodes[2].store.stalls_after = Some(answers);
        assert!(is_done(&ask(&mut world, 0, &put(value), 5_000)));
    }
    // The retry deadline passes while a commit is still in flight.
    world.run_until(world.now_ms + 3_000);
    let store = &mut world.nodes[2].store;
    (store.is_full, store.stalls_after) = (false, None);
    world.later(1, 2, Happening::Synced);
    world.run_until(world.now_ms + 3_000);
    let seen = ask(&mut world, 2, &Ask::GetStale, 1_000);
    assert_eq!(value(seen), Some(Bytes::from_static(b"third")));
}

#[test]
fn a_node_goes_on_whose_disk_fails_one_of_several_commits_under_way() {
    let plan = Plan { nodes: 5, copies: 5, partitions: 1, ..Plan::CALM };
    let mut world = World::new(plan, 1);
    assert!(is_done(&ask(&mut world, 1, &put("first"), 5_000)));
    world.run_until(world.now_ms + 1_000);
    // The commit of a vote fails. The later commits with the new leader's entries would leave no
    // log gap, but must fail too.
    world.nodes[4].store.stalls_after = Some(0);
    world.crash(0);
    assert!(is_done(&ask(&mut world, 1, &put("second"), 10_000)));
    world.run_until(world.now_ms + 1_000);
    for (is_full, stalls_after) in [(true, Some(1)), (false, None)] {
        let store = &mut world.nodes[4].store;
        (store.is_full, store.stalls_after) = (is_full, stalls_after);
        world.later(1, 4, Happening::Synced);
        world.run_until(world.now_ms + 10);
    }
    assert!(is_done(&ask(&mut world, 1, &put("third"), 5_000)));
    world.run_until(world.now_ms + 5_000);
    let groups = world.nodes[4].groups.as_ref().expect("it runs");
    assert!(groups.groups.values().all(|group| group.is_idle()));
    let copy = |node: usize| &world.nodes[node].store.groups[&Partition(0)];
    assert_eq!(copy(4).items, copy(1).items);
}

#[test]
fn a_member_that_starts_again_unnoticed_hears_of_groups_that_rest() {
    let mut world = three();
    world.run_until(world.now_ms + 5_000);
    let before = world.nodes[2].store.clone();
    assert!(is_done(&ask(&mut world, 0, &put("second"), 5_000)));
    world.run_until(world.now_ms + 5_000);
    world.crash(2);
    world.nodes[2].store = before;
    world.start(2);
    world.run_until(world.now_ms + 10_000);
    let copy = |node: usize| &world.nodes[node].store.groups[&Partition(0)];
    assert_eq!(copy(2).items, copy(0).items);
}

#[test]
fn a_group_that_rests_does_not_wait_for_a_leader_that_has_forgotten_it() {
    let mut world = three();
    world.run_until(world.now_ms + 5_000);
    world.crash(0);
    world.nodes[0].store.groups.clear();
    world.start(0);
    world.run_until(world.now_ms + 20_000);
    let items = |node: usize| Some(&world.nodes[node].store.groups.get(&Partition(0))?.items);
    assert_eq!(items(0), items(1));
}
