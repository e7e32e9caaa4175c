//! Simulation tests of whole nodes with concurrent clients in virtual time. Every history must be
//! linearizable.

use std::ops::Range;
use std::panic::catch_unwind;

mod absent;
mod audit;
mod clients;
mod damage;
mod derived;
mod dice;
mod dropping;
mod ends;
mod founding;
mod looks;
mod malformed;
mod moves;
mod operations;
mod outages;
mod reading;
mod recovering;
mod remembered;
mod rewinding;
pub(crate) mod samples;
mod store;
mod transactions;
mod world;

use super::super::history;
use super::super::sabotage::Variant;
use crate::tests::{assert_found, seeded_tests};
use clients::key;
use world::{Plan, World};

/// Runs one simulation. Fails if a history is not linearizable or the replicas diverge.
fn play(plan: Plan, seed: u64, for_ms: u64) -> Result<World, String> {
    let mut world = World::new(plan, seed);
    world.begin();
    world.run_until(for_ms);
    world.finish();
    world.read_all();
    judge(world, seed)
}

fn judge(mut world: World, seed: u64) -> Result<World, String> {
    let wrong = (world.clients.histories.iter())
        .find_map(|(key, history)| Some((*key, history::check(history).err()?)));
    let differs = (0..world.plan.keys).find(|number| {
        let copies = world.nodes.iter().flat_map(|node| node.store.groups.values());
        let mut items = copies
            .filter(|copy| copy.state.applied.0 > 0 && copy.lack.is_none())
            .filter_map(|copy| copy.items.get(&key(*number)));
        let first = items.next();
        first.is_some_and(|first| items.any(|item| item != first))
    });
    let error = match (wrong.clone(), differs) {
        (Some((key, wrong)), _) => format!("seed {seed}, item {key}: {wrong}"),
        (None, Some(key)) => format!("seed {seed}: the copies of item {key} differ"),
        (None, None) => return Ok(world),
    };
    if let (Some((key, _)), true) = (&wrong, world.trace.is_some()) {
        println!("HISTORY {:#?}", world.clients.histories[key]);
    }
    if let Some(trace) = world.trace.take() {
        println!("{}", trace.join("\n"));
    }
    Err(error)
}

#[test]
fn a_lone_node_serves_at_once() {
    let plan = Plan { nodes: 1, copies: 1, ..Plan::CALM };
    let world = play(plan, 1, 500).unwrap();
    assert!(world.clients.answered > 20, "{}", world.clients.answered);
    assert_eq!(world.messages, 0);
}

#[test]
fn three_nodes_agree_and_are_quiet_afterwards() {
    let mut world = play(Plan::CALM, 2, 2_000).unwrap();
    assert!(world.clients.answered > 100, "{}", world.clients.answered);
    world.run_until(world.now_ms + 10_000);
    let messages = world.messages;
    world.run_until(world.now_ms + 60_000);
    assert_eq!(world.messages, messages, "quiet groups send nothing");
}

fn no_fault_makes_answers_contradict_each_other(seeds: Range<u64>) {
    let (mut answered, mut faults) = (0, 0);
    for seed in seeds.clone() {
        let plan = Plan {
            nodes: 3 + (seed % 3) as usize,
            copies: if seed % 7 == 0 { 2 } else { 3 },
            ..Plan::ROUGH
        };
        let world = play(plan, seed, 6_000).unwrap_or_else(|error| panic!("{error}"));
        answered += world.clients.answered;
        faults += world.faults.len();
    }
    println!("{faults} reports");
    println!("{} answers a run", answered / seeds.count() as u64);
}
seeded_tests!(no_fault_makes_answers_contradict_each_other, quick: 3, full: 20);

/// Asserts that one of the first `runs` seeds finds a planted bug.
fn is_found(variant: Variant, plan: Plan, runs: u64, for_ms: u64) {
    assert_found(variant, 0..runs, |seed| {
        // Some checks, such as that every request gets a response, are assertions of the simulator.
        let run = catch_unwind(|| play(plan, seed, for_ms).err());
        run.unwrap_or_else(|_| Some("the simulator panicked".to_owned()))
    });
}

#[test]
#[ignore = "full tier"]
fn broken_variants_are_found() {
    use Variant::{AnsweredUncommitted, FirstJudgedAnew, ReadOvertakesEntry};
    use Variant::{RefusalNotKept, RefusalUnconfirmed, VersionGoesBack};
    for variant in [
        RefusalUnconfirmed,
        AnsweredUncommitted,
        RefusalNotKept,
        FirstJudgedAnew,
        ReadOvertakesEntry,
        VersionGoesBack,
    ] {
        is_found(variant, Plan::ROUGH, 500, 6_000);
    }
}

/// Slow clients, some of which retry after half an hour.
const SLOW: Plan = Plan {
    pause_ms: 30 * 60 * 1_000,
    rest_ms: 60_000,
    faults_ms: 30_000,
    broken_ms: 20_000,
    ..Plan::ROUGH
};

#[test]
fn what_is_forgotten_is_not_done_again() {
    let world = play(SLOW, 1, 3_600_000).unwrap_or_else(|error| panic!("{error}"));
    println!("{} messages {} moments {} ms", world.messages, world.moment, world.now_ms);
}

#[test]
#[ignore = "full tier"]
fn expiring_responses_without_a_log_entry_is_found() {
    is_found(Variant::ForgottenAlone, SLOW, 20, 3_600_000);
}
