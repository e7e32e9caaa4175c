//! Tests that concurrent changes of a table lose no acknowledged change, under crashes and partitions.

use kinfold_protocol::effect::RequestId;
use serde_json::json;

use super::*;

const TABLE: &str = "shared";
const CHANGE_TIMEOUT_MS: u64 = 8_000;

/// Returns the numbers that changes have appended to one setting of the table, as they add indexes.
fn numbers(definition: &TableDefinition) -> Vec<u64> {
    serde_json::from_value(definition.to_json()["json_schema"]["enum"].clone()).expect("numbers")
}

/// Returns the change with which a node appends `number` to what it knows, or creates the table.
fn append_change(sim: &Simulation, node: usize, number: u64) -> Option<CatalogChange> {
    let base = sim.machine(node)?.catalog().table(TABLE).cloned();
    let numbers = Vec::from_iter(base.iter().flat_map(numbers).chain([number]));
    let settings = json!({"json_schema": {"enum": numbers}}).as_object().cloned()?;
    let definition = TableDefinition::from_json(settings).expect("a definition");
    Some(CatalogChange::SetTable {
        name: TABLE.into(),
        definition,
        base: base.map(Box::new),
        file_edit: None,
    })
}

fn wait_for_outcomes(sim: &mut Simulation, requests: &[RequestId]) -> Vec<PublishResult> {
    let are_done =
        |sim: &Simulation| requests.iter().all(|it| sim.publish_outcomes.contains_key(it));
    assert!(sim.run_until(WAIT_TIMEOUT_MS, are_done));
    requests.iter().map(|request| sim.publish_outcomes[request].clone()).collect()
}

/// Appends numbers through random nodes, with faults in the middle of the changes.
fn run_concurrent_changes(seed: u64) -> Option<String> {
    let mut rng = SeededRng::from_seed(seed);
    let node_count = 3 + seed as usize % 3;
    let mut sim = start_cluster(seed, node_count, 3);
    let creation = append_change(&sim, 0, 0)?;
    publish_ok(&mut sim, 0, &creation);
    let mut requests = Vec::new();
    for number in 1..120 {
        let mut pick = |bound: usize| rng.next_u64() as usize % bound;
        let node = pick(node_count);
        if let Some(change) = append_change(&sim, node, number) {
            requests.push((number, sim.publish(node, change, CHANGE_TIMEOUT_MS)));
        }
        sim.run(pick(45) as u64);
        match pick(12) {
            0 | 1 => {
                sim.restore_links();
                isolate_nodes(&mut sim, &[node]);
                sim.run(pick(3_500) as u64);
            }
            2 if sim.is_up(node) => sim.crash(node),
            3 => sim.cut_link(node, (node + 1) % node_count),
            4..=6 => sim.heal(),
            7 => sim.run(600),
            _ => {}
        }
    }
    sim.heal();
    sim.run(WAIT_TIMEOUT_MS);

    let is_acknowledged = |request| sim.publish_outcomes.get(request).is_some_and(Result::is_ok);
    let acknowledged = requests.iter().filter(|(_, request)| is_acknowledged(request));
    let acknowledged = Vec::from_iter(acknowledged.map(|(number, _)| *number));
    assert!(acknowledged.len() > 2, "seed {seed} acknowledged only {acknowledged:?}");
    (0..node_count).find_map(|node| {
        let stored = numbers(stored_catalog(&sim, node).table(TABLE).expect("the table"));
        let lost = acknowledged.iter().find(|number| !stored.contains(number))?;
        Some(format!("the acknowledged change {lost} is lost: n{node} has {stored:?}"))
    })
}

#[test]
fn no_acknowledged_change_is_lost() {
    for seed in 0..SEED_COUNT {
        assert_eq!(run_concurrent_changes(seed), None, "seed {seed}");
    }
}

/// Lets a change's commit reach a member that has since granted its turn to another change.
fn run_overtaken_change(seed: u64) -> Option<String> {
    let mut sim = start_cluster(seed, 3, 0);
    let creation = append_change(&sim, 0, 0)?;
    publish_ok(&mut sim, 0, &creation);
    let slow = sim.publish(0, append_change(&sim, 0, 1)?, WAIT_TIMEOUT_MS);
    let has_change = |sim: &Simulation, node, number| {
        let table = sim.machine(node).and_then(|machine| machine.catalog().table(TABLE));
        table.is_some_and(|table| numbers(table).contains(&number))
    };
    sim.run(seed);
    isolate_nodes(&mut sim, &[0]);
    sim.run(100);
    let fast = sim.publish(1, append_change(&sim, 1, 2)?, CHANGE_TIMEOUT_MS);
    let fast_outcome = wait_for_outcomes(&mut sim, &[fast]).remove(0);
    sim.restore_links();
    sim.run(WAIT_TIMEOUT_MS);
    let outcomes = [(1, &sim.publish_outcomes[&slow]), (2, &fast_outcome)];
    let lost =
        outcomes.iter().find(|(number, outcome)| outcome.is_ok() && !has_change(&sim, 2, *number));
    lost.map(|(number, _)| format!("the acknowledged change {number} is lost"))
}

#[test]
fn change_that_lost_its_turn_neither_succeeds_nor_replaces_a_later_one() {
    for seed in 0..SEED_COUNT {
        assert_eq!(run_overtaken_change(seed), None, "seed {seed}");
    }
}

#[test]
#[ignore = "planted bug"]
fn planted_turn_bugs_are_detected() {
    for bug in [PlantedBug::CatalogBaseIgnored, PlantedBug::GrantOmitsCatalog] {
        assert_found(bug, "is lost", 0..4 * SEED_COUNT, run_concurrent_changes);
    }
    assert_found(
        PlantedBug::StaleCommitAcknowledged,
        "is lost",
        0..SEED_COUNT,
        run_overtaken_change,
    );
}

#[test]
fn one_of_simultaneous_creations_succeeds_and_the_others_conflict() {
    for (seed, (node_count, down_count)) in (0..4)
        .flat_map(|seed| [(2, 0), (3, 0), (3, 1), (4, 1), (5, 0), (5, 2)].map(|case| (seed, case)))
    {
        let mut sim = start_cluster(seed, node_count, 0);
        (0..down_count).for_each(|node| sim.crash(node));
        let requests = Vec::from_iter((down_count..node_count).map(|node| {
            let change = append_change(&sim, node, node as u64).expect("the node is up");
            sim.publish(node, change, CHANGE_TIMEOUT_MS)
        }));
        let conflict = PublishError::Change(CatalogChangeError::Conflict { name: TABLE.into() });
        let outcomes = wait_for_outcomes(&mut sim, &requests);
        let errors = Vec::from_iter(outcomes.into_iter().filter_map(Result::err));
        assert_eq!(errors, vec![conflict; requests.len() - 1], "seed {seed}, {node_count} nodes");
    }
}
