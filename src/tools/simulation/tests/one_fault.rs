//! Checks that a keyed request takes effect exactly once through any one fault.
//!
//! Each seed chooses a table, a fault, a cluster size and whether the clients share one item. They use
//! the real built-in modules, default quorums and the libraries' retry policy, and see the API's status.
//! The check has no exemptions: every request must get its expected status, and the final value must be
//! exactly the expected one.

mod clients;
mod workload;

use kinfold_causality::evicted_keys::RETENTION_MS;
use kinfold_causality::planted_bugs::{Bug, PlantedBug as CausalityBug, with_bug};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_protocol::planted_bugs::PlantedBug;
use serde_json::{Value, json};

use self::clients::{Clients, Quorums};
use self::workload::Workload;
use super::item_cluster::{self, KEY, add_one};
use crate::event_loop::ScheduledCrash;
use crate::random::Choose;
use crate::{NORMAL_REPAIR, SimEvent, SimSettings, Simulation};

const TABLE: &str = "items";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    Crash,
    Pause,
    SlowDisk,
    /// The disk stalls until the clients have finished.
    HungDisk,
    /// The node's messages are lost.
    Isolation,
    /// The node's messages arrive when the fault ends.
    Congestion,
    RollingRestart,
    Join,
    /// The cluster splits into two sides, and clients reach both.
    Partition,
    /// A crash, and an outage that exceeds the retention of evicted keys.
    LongOutage,
}

const FAULTS: [Fault; 10] = [
    Fault::None,
    Fault::Crash,
    Fault::Pause,
    Fault::SlowDisk,
    Fault::Isolation,
    Fault::Congestion,
    Fault::RollingRestart,
    Fault::Join,
    Fault::Partition,
    Fault::HungDisk,
];

/// Returns the settings and the workload of each table under test.
fn tables() -> [(Value, Workload); 21] {
    [
        (json!({"reconciler": "pn-counter"}), Workload::Counter),
        (json!({"reconciler": "or-set"}), Workload::Set),
        (json!({"reconciler": "lww-map"}), Workload::Map),
        (json!({"reconciler": "or-cart"}), Workload::Cart),
        (json!({"reconciler": "list"}), Workload::List),
        (json!({"reconciler": "text"}), Workload::Text),
        (json!({"reconciler": "lww"}), Workload::Overwrite),
        (json!({"reconciler": "lww", "fold_above": 4}), Workload::Overwrite),
        (json!({"reconciler": "lww", "w": 1}), Workload::Overwrite),
        (json!({}), Workload::Update),
        (json!({"reconciler": "json"}), Workload::Append),
        (json!({"reconciler": "json"}), Workload::Fields),
        (json!({"reconciler": "json"}), Workload::Guarded),
        (json!({"reconciler": "lww"}), Workload::Reset),
        (json!({"reconciler": "cart-union", "fold_above": 2}), Workload::Union),
        (json!({"reconciler": "or-cart", "expire_after": "1h"}), Workload::Cart),
        (json!({"reconciler": "lww", "expire_after": "1h"}), Workload::Reset),
        (json!({"reconciler": "pn-counter", "n": 2}), Workload::Counter),
        (json!({"reconciler": "list", "n": 2}), Workload::List),
        (json!({"reconciler": "lww", "n": 2}), Workload::Overwrite),
        (json!({"reconciler": "json", "n": 2}), Workload::Append),
    ]
}

fn resume_disk(sim: &mut Simulation, node: usize) {
    if std::mem::take(&mut sim.nodes[node].disk.is_stalled) {
        (0..sim.nodes[node].disk.write_queue.len())
            .for_each(|_| sim.schedule(1, node, SimEvent::Commit));
    }
}

/// Crashes a node within its next few steps, between any two of their effects. Its last messages to
/// some peers never leave its buffers.
fn crash(sim: &mut Simulation, clients: &mut Clients, node: usize) -> Result<(), String> {
    for peer in (0..sim.len()).filter(|peer| *peer != node) {
        if sim.rng.below(4) > 0 {
            sim.cut_link(node, peer);
        }
    }
    let unsent_ms = sim.rng.below(20);
    clients.run(sim, unsent_ms)?;
    let (events_until_crash, drops_packets) = (1 + sim.rng.below(40), sim.rng.below(2) == 0);
    sim.nodes[node].scheduled_crash =
        Some(ScheduledCrash { events_until_crash, drops_packets, tears_writes: false });
    while sim.is_up(node) {
        clients.run(sim, 1)?;
    }
    sim.restore_links();
    Ok(())
}

/// Injects the fault, and runs the clients until it has ended.
fn inject(sim: &mut Simulation, clients: &mut Clients, fault: Fault) -> Result<(), String> {
    let victim = clients.first_primary(sim);
    let victim = if sim.rng.below(2) == 0 { victim } else { sim.rng.index(sim.len()) };
    let duration_ms = sim.rng.choose(&[60, 300, 700, 1_800, 4_000]);
    let links = (0..sim.len())
        .filter(|peer| *peer != victim)
        .flat_map(|peer| [(victim, peer), (peer, victim)]);
    let links = Vec::from_iter(links);
    match fault {
        Fault::None => {}
        Fault::Crash | Fault::LongOutage => crash(sim, clients, victim)?,
        Fault::Pause => {
            sim.pause(victim);
            links
                .iter()
                .filter(|(_, to)| *to == victim)
                .for_each(|(from, to)| sim.network.stall_link(*from, *to));
        }
        Fault::SlowDisk | Fault::HungDisk => sim.nodes[victim].disk.is_stalled = true,
        Fault::Isolation => item_cluster::isolate(sim, victim),
        Fault::Congestion => links.iter().for_each(|(from, to)| sim.network.stall_link(*from, *to)),
        Fault::Join => _ = sim.join_node(),
        Fault::Partition => {
            let side = [victim, (victim + 1 + sim.rng.index(sim.len() - 1)) % sim.len()];
            // The links do not all fail at the same moment.
            for node in side {
                for peer in (0..sim.len()).filter(|peer| !side.contains(peer)) {
                    sim.cut_link(node, peer);
                    sim.cut_link(peer, node);
                }
                let lag_ms = sim.rng.below(30);
                clients.run(sim, lag_ms)?;
            }
        }
        Fault::RollingRestart => {
            for node in 0..sim.len() {
                crash(sim, clients, node)?;
                clients.run(sim, duration_ms / 4)?;
                sim.start(node);
                // A request that spans two crashes meets two faults.
                let restarted_ms = sim.now_ms;
                while !sim.is_stable() || clients.has_request_older_than(restarted_ms) {
                    clients.run(sim, 10)?;
                }
            }
        }
    }
    // A late attempt is visible only if no write follows it, so the clients often finish early.
    let remaining = match fault {
        Fault::LongOutage => 20,
        Fault::HungDisk => 3,
        _ => sim.rng.choose(&[2, 3, 20, 80]),
    };
    clients.limit_remaining_requests(remaining);
    clients.run(sim, duration_ms)?;
    if matches!(fault, Fault::LongOutage | Fault::HungDisk) {
        clients.finish(sim)?;
    }
    if fault == Fault::LongOutage {
        sim.run(2 * RETENTION_MS);
    }

    // A node that resumes may read from its clients before its peers.
    sim.resume(victim);
    let lag_ms = sim.rng.below(30);
    clients.run(sim, lag_ms)?;
    resume_disk(sim, victim);
    for (from, to) in links {
        let frames = sim.network.resume_link(from, to);
        sim.release_frames(frames);
    }
    sim.heal();
    Ok(())
}

fn run(seed: u64, (settings, workload): &(Value, Workload), fault: Fault) -> Result<(), String> {
    let node_counts = if fault == Fault::Partition { [4, 5, 4, 5] } else { [3, 3, 4, 5] };
    let node_count = node_counts[seed as usize / 3 % 4];
    let mut sim_settings =
        SimSettings { repair: NORMAL_REPAIR, ..item_cluster::settings(seed, node_count) };
    if fault == Fault::LongOutage {
        (sim_settings.tick_ms, sim_settings.gossip_interval_ms) = (50, 1_000);
    }
    let mut sim = item_cluster::start(seed, sim_settings, &[(TABLE, settings.clone())]);
    let [n, w] = [("n", 3), ("w", 2)]
        .map(|(name, default)| settings[name].as_u64().unwrap_or(default) as u32);
    // Both sides of a partition accept writes with a sloppy quorum, and only some types cancel a duplicate.
    let is_strict = fault == Fault::Partition && !workload.cancels_duplicates();
    let mut clients = Clients::new(&mut sim, *workload, Quorums { w, is_strict });
    let warm_up_ms = 20 + sim.rng.below(150);
    clients.run(&mut sim, warm_up_ms)?;
    inject(&mut sim, &mut clients, fault)?;
    clients.finish(&mut sim)?;
    if let Some(violation) = sim.violation.take() {
        return Err(violation.message);
    }

    // Check first before the replicas have converged, except where a read may be stale.
    assert!(sim.run_until(120_000, Simulation::is_stable));
    if sim.len() == n as usize && w == 2 {
        clients.check(&mut sim, 2)?;
    }
    sim.run(2 * item_cluster::TIMEOUT_MS);
    assert!(sim.run_until(240_000, |sim| sim.is_stable() && sim.pending_hints() == 0));
    clients.check(&mut sim, n)?;
    for machine in (0..sim.len()).filter_map(|node| sim.machine(node)) {
        assert_eq!(machine.counters().requests_in_flight, 0, "a request or group has leaked");
    }
    sim.violation.map_or(Ok(()), |violation| Err(violation.message))
}

/// Runs each table with each fault, for these seeds.
fn assert_exactly_once(seeds: std::ops::Range<u64>) {
    let mut failures = Vec::new();
    for round in seeds {
        for (index, table) in (0..).zip(&tables()) {
            for (offset, fault) in (0..).zip(FAULTS) {
                // With two replicas, a strict quorum cannot outlast a partition between them.
                if fault == Fault::Partition && table.0["n"] == 2 && !table.1.cancels_duplicates() {
                    continue;
                }
                let seed = (round * tables().len() as u64 + index) * 10 + offset;
                let failure = run(seed, table, fault).err();
                failures.extend(
                    failure.map(|error| format!("seed {seed}, {}, {fault:?}: {error}", table.0)),
                );
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_table_is_exact_through_every_fault() {
    assert_exactly_once(0..1);
}

#[test]
#[ignore = "long tier"]
fn every_table_is_exact_with_more_seeds() {
    assert_exactly_once(1..kinfold_test_support::runs().unwrap_or(4));
}

/// Asserts that a seed fails with `bug`, with an error that contains `expected`, and passes without.
#[track_caller]
fn assert_finds(bug: impl Bug, table: usize, fault: Fault, expected: &str) {
    let table = &tables()[table];
    let is_found = |seed: &u64| {
        with_bug(bug, || run(*seed, table, fault)).is_err_and(|error| error.contains(expected))
    };
    let seed =
        (0..200).find(is_found).unwrap_or_else(|| panic!("{bug:?} was not found in {table:?}"));
    println!("{bug:?} in {}: seed {seed}", table.0);
    assert_eq!(run(seed, table, fault), Ok(()), "seed {seed}");
}

#[test]
#[ignore = "planted bug"]
fn finds_operations_that_are_applied_twice() {
    let bug = PlantedBug::OperationStoredLocallyFirst;
    for table in [1, 2, 3, 4] {
        assert_finds(bug, table, Fault::Crash, "unexpected");
    }
    assert_finds(bug, 0, Fault::SlowDisk, "the counter is");
}

/// Asserts that a delete and an operation on one node get different dots, unless `bug` is planted.
/// `race` sends both, and its last argument varies their timing. The delete has no key, because the
/// audit would identify it by that.
fn assert_dots_differ(bug: PlantedBug, race: fn(&mut Simulation, ItemOperation, u64)) {
    let violation = |delay_ms| {
        let mut sim =
            item_cluster::start(0, item_cluster::settings(0, 3), &[(TABLE, tables()[1].0.clone())]);
        let Response::Value(read) =
            item_cluster::execute(&mut sim, (0, TABLE), (0, add_one()), |request| request)
        else {
            panic!("the addition has failed");
        };
        race(&mut sim, ItemOperation::Delete { client_context: Some(read.context) }, delay_ms);
        sim.run(2 * item_cluster::TIMEOUT_MS);
        sim.violation.map(|violation| violation.message)
    };
    assert_eq!((0..12).find_map(violation), None);
    let found = (0..12).find_map(|delay_ms| with_bug(bug, || violation(delay_ms)));
    assert!(found.is_some_and(|message| message.contains("assigned to two writes")));
}

#[test]
fn dot_of_an_unanswered_proposal_is_not_reused() {
    assert_dots_differ(PlantedBug::ProposedDotReused, |sim, delete, delay_ms| {
        let id = item_cluster::send(sim, 0, TABLE, 1, add_one());
        sim.run(delay_ms);
        [1, 2].into_iter().for_each(|peer| sim.cut_link(peer, 0));
        item_cluster::wait_for(sim, id);
        sim.send_request(0, TABLE, KEY, |request| ItemRequest { operation: delete, ..request });
    });
}

#[test]
fn operation_waits_for_a_delete_that_the_store_is_minting() {
    assert_dots_differ(PlantedBug::OperationOvertakesPlainWrite, |sim, delete, delay_ms| {
        sim.nodes[0].disk.is_stalled = true;
        sim.send_request(0, TABLE, KEY, |request| ItemRequest { operation: delete, ..request });
        item_cluster::send(sim, 0, TABLE, 2, add_one());
        sim.run(delay_ms);
        resume_disk(sim, 0);
    });
}

/// Only one replica learns of a group before its coordinator crashes. The retries find the
/// coordinator running again, and that replica slower than the others.
#[test]
fn retry_after_a_restart_finds_an_attempt_on_the_slowest_replica() {
    let is_exact = |delay_ms| {
        let mut sim =
            item_cluster::start(0, item_cluster::settings(0, 3), &[(TABLE, tables()[4].0.clone())]);
        let primaries = sim.preference_list(TABLE, KEY);
        let [coordinator, holder, other] = [0, 1, 2]
            .map(|rank| (0..3).find(|node| sim.node_id(*node) == primaries[rank]).unwrap());
        let insert =
            |element: u64| item_cluster::operation(&json!({"insert": element}).to_string());
        sim.cut_link(coordinator, other);
        for number in 0..3 {
            item_cluster::send(&mut sim, coordinator, TABLE, number, insert(number));
        }
        sim.run(delay_ms);
        sim.crash(coordinator);
        sim.heal();
        assert!(sim.run_until(10_000, Simulation::is_stable));
        sim.nodes[holder].slowdown_factor = 20;
        for number in 0..3 {
            item_cluster::execute(
                &mut sim,
                (coordinator, TABLE),
                (number, insert(number)),
                |request| request,
            );
        }
        item_cluster::final_value(&mut sim, TABLE).len() == "[0,1,2]".len()
    };
    assert!((0..24).all(is_exact));
    assert!(
        !(0..24).all(|delay_ms| with_bug(PlantedBug::LostClaimsIgnored, || is_exact(delay_ms)))
    );
}

/// Retries overtake a group's proposal, which therefore reaches only a replica that hangs.
#[test]
fn retry_waits_for_a_replica_that_may_have_another_nodes_proposal() {
    let is_exact = |delay_ms| {
        let mut sim =
            item_cluster::start(0, item_cluster::settings(0, 3), &[(TABLE, tables()[4].0.clone())]);
        let insert_all = |sim: &mut Simulation, node| {
            Vec::from_iter((0..3).map(|element| {
                let insert = item_cluster::operation(&json!({"insert": element}).to_string());
                item_cluster::send(sim, node, TABLE, element, insert)
            }))
        };
        sim.pause(2);
        insert_all(&mut sim, 0);
        sim.run(delay_ms);
        sim.network.stall_link(0, 1);
        sim.run(10);
        let proposal = sim.network.resume_link(0, 1);
        sim.run(300);
        insert_all(&mut sim, 1);
        sim.run(10);
        sim.release_frames(proposal);
        sim.run(item_cluster::TIMEOUT_MS);
        insert_all(&mut sim, 1);
        sim.run(item_cluster::TIMEOUT_MS);
        sim.resume(2);
        for id in insert_all(&mut sim, 1) {
            let response = item_cluster::wait_for(&mut sim, id);
            assert!(!matches!(response, Response::Rejected(_)), "{response:?}");
        }
        item_cluster::final_value(&mut sim, TABLE).len() == "[0,1,2]".len()
    };
    assert!((0..16).all(is_exact));
    assert!(!with_bug(PlantedBug::DoubtHandedOverSilently, || (0..16).all(is_exact)));
}

/// A node crashes before it replicates a put, whose retry is then deleted. After its restart, each merge
/// takes its keys over, and so receives the state of every replica.
#[test]
fn merge_after_a_restart_does_not_keep_a_stale_attempt() {
    let keeps_attempt = |(crashed, coordinator): (usize, usize)| {
        let mut sim = item_cluster::start(
            0,
            item_cluster::settings(0, 3),
            &[(TABLE, tables()[14].0.clone())],
        );
        let put = |name: &str| item_cluster::put(&json!({name: 1}).to_string());
        let execute = |sim: &mut Simulation, number, operation| {
            item_cluster::execute(sim, (coordinator, TABLE), (number, operation), |request| request)
        };
        item_cluster::isolate(&mut sim, crashed);
        item_cluster::send(&mut sim, crashed, TABLE, 0, put("deleted"));
        sim.run(10);
        sim.crash(crashed);
        sim.restore_links();
        execute(&mut sim, 0, put("deleted"));
        execute(&mut sim, 1, ItemOperation::Delete { client_context: None });
        for number in 2..40 {
            execute(&mut sim, number, put("kept"));
        }
        // The coordinator's own restart makes it contest the keys without a response from the other.
        sim.crash(coordinator);
        sim.heal();
        sim.nodes[crashed].slowdown_factor = 20;
        sim.run(100);
        for number in 40..44 {
            execute(&mut sim, number, put("kept"));
        }
        item_cluster::final_value(&mut sim, TABLE).contains("deleted")
    };
    let any_keeps_attempt = || [(0, 1), (1, 2), (2, 0)].into_iter().any(keeps_attempt);
    assert!(!any_keeps_attempt());
    assert!(with_bug(PlantedBug::EveryHandoverJoined, any_keeps_attempt));
}

/// The other replicas have evicted the key, and have not yet stored the attempt and dropped it.
#[test]
fn read_does_not_return_a_stale_attempt_that_is_being_replicated() {
    let read = || {
        let mut sim =
            item_cluster::start(0, item_cluster::settings(0, 3), &[(TABLE, tables()[7].0.clone())]);
        let put = |number: u64| item_cluster::put(&number.to_string());
        sim.pause(2);
        item_cluster::send(&mut sim, 2, TABLE, 0, put(0));
        sim.cut_link(0, 2);
        for number in 0..=24 {
            item_cluster::execute(&mut sim, (0, TABLE), (number, put(number)), |request| request);
        }
        sim.restore_links();
        (0..2).for_each(|node| sim.nodes[node].disk.is_stalled = true);
        sim.resume(2);
        sim.run(10);
        item_cluster::text(item_cluster::execute(
            &mut sim,
            (2, TABLE),
            (0, ItemOperation::Get { raw: false }),
            |request| request,
        ))
    };
    assert_eq!(read(), "24");
    assert_eq!(with_bug(PlantedBug::ReadIgnoresEvictedKeys, read), "0");
}

/// The operation's coordinator is slow, and the delete and its check go through another node.
#[test]
fn read_after_a_delete_finds_every_operation_that_undoes_it() {
    let is_reported = |variant: u64| {
        let mut sim = item_cluster::start(
            variant,
            item_cluster::settings(variant, 3),
            &[(TABLE, tables()[0].0.clone())],
        );
        let Response::Value(read) =
            item_cluster::execute(&mut sim, (0, TABLE), (0, add_one()), |request| request)
        else {
            panic!("the addition has failed");
        };
        sim.run(100);
        sim.nodes[1].slowdown_factor = 1 + variant % 5 * 5;
        let addition = sim.send_request(1, TABLE, KEY, |request| match variant % 2 {
            0 => item_cluster::keyed(request, 1, add_one()),
            _ => ItemRequest { operation: add_one(), ..request },
        });
        sim.run(variant / 2);
        let delete = ItemOperation::Delete { client_context: Some(read.context) };
        let [_, check] = [delete, ItemOperation::GetAfterOperations].map(|operation| {
            item_cluster::execute(&mut sim, (0, TABLE), (2, operation), |request| request)
        });
        let has_kept_contents = matches!(
            item_cluster::wait_for(&mut sim, addition),
            Response::Value(sum) if sum.value == "2"
        );
        let is_kept = |set: &SiblingSet| set.siblings().any(|(_, version)| !version.is_tombstone());
        !has_kept_contents || matches!(check, Response::Siblings { set, .. } if is_kept(&set))
    };
    assert!((0..40).all(is_reported));
    let bug = PlantedBug::RemovalCheckOvertakesOperation;
    assert!(!(0..40).all(|variant| with_bug(bug, || is_reported(variant))));
}

#[test]
fn retry_of_an_operation_succeeds_after_a_delete() {
    let mut sim =
        item_cluster::start(0, item_cluster::settings(0, 3), &[(TABLE, tables()[0].0.clone())]);
    let mut execute = |number, operation| {
        item_cluster::execute(&mut sim, (0, TABLE), (number, operation), |request| request)
    };
    execute(0, add_one());
    execute(1, ItemOperation::Delete { client_context: None });
    assert!(matches!(execute(0, add_one()), Response::Written { .. }));
    assert!(matches!(execute(2, ItemOperation::Get { raw: false }), Response::Absent { .. }));
}

#[test]
#[ignore = "planted bug"]
fn finds_deletes_that_keep_what_was_read() {
    for table in [1, 2, 3] {
        assert_finds(PlantedBug::TombstoneRemovesNothing, table, Fault::None, "unexpected");
    }
}

#[test]
#[ignore = "planted bug"]
fn finds_stale_attempts_that_overwrite_later_writes() {
    assert_finds(CausalityBug::LateAttemptKeepsTimestamp, 7, Fault::Pause, "the value is");
    assert_finds(PlantedBug::MergeSkipsKeyLookup, 8, Fault::Pause, "the value is");
}

#[test]
#[ignore = "planted bug"]
fn finds_writes_that_return_after_an_outage() {
    assert_finds(PlantedBug::KeysExpireDuringOutage, 9, Fault::LongOutage, "the value is");
    assert_finds(PlantedBug::ReadIgnoresEvictedKeys, 9, Fault::LongOutage, "the value is");
    assert_finds(PlantedBug::OperationStoredLocallyFirst, 3, Fault::LongOutage, "unexpected");
}

#[test]
#[ignore = "planted bug"]
fn finds_late_attempts_of_requests_that_changed_nothing() {
    assert_finds(PlantedBug::OutcomeNotRecorded, 13, Fault::Pause, "the value is");
    assert_finds(PlantedBug::OutcomeNotRecorded, 12, Fault::Pause, "unexpected");
}

#[test]
#[ignore = "planted bug"]
fn finds_merges_that_return_after_a_delete() {
    for fault in [Fault::Crash, Fault::SlowDisk] {
        assert_finds(PlantedBug::MergeStoredLocallyFirst, 14, fault, "unexpected");
    }
}

#[test]
#[ignore = "planted bug"]
fn finds_requests_that_fail_through_one_fault() {
    assert_finds(PlantedBug::ProposalNotHedged, 17, Fault::HungDisk, "has failed after");
    assert_finds(PlantedBug::StoredSaveRejected, 11, Fault::Crash, "has returned 409");
}
