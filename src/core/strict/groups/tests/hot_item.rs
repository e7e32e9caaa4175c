//! Runs many clients against one counter without pauses, and compares every response with a
//! sequential counter.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_causality::planted_bugs::assert_found;

use super::derived::{TABLE, call_and_wait, derivation, replay_history};
use super::operations::{add_request, counter_value};
use super::test_cluster::{SimulationConfig, TestCluster};
use crate::groups::Event;
use crate::planted_bugs::PlantedBug;
use crate::request::{
    Condition, Item, Request, RequestAttempt, RequestKind, Response, Version, WriteOutcome,
};
use crate::tests::requests::{put, put_if};
use crate::tests::seeded_tests;
use crate::transactions::{Transaction, TransactionPart};

const CLIENTS: usize = 32;
const TIMEOUT_MS: u64 = 1_000;

/// Generates a request, and the amount that it adds if it succeeds.
type Workload = fn(&mut TestCluster) -> (RequestKind, i64);

/// A client's request, across its retries.
#[derive(Debug)]
struct Call {
    request: Request,
    amount: i64,
    invoked_ms: u64,
    attempt_id: u64,
    retry_ms: u64,
}

/// A call with a definite result.
#[derive(Debug)]
struct CompletedCall {
    amount: i64,
    invoked_ms: u64,
    completed_ms: u64,
    response: Response,
}

/// Addresses a request to the partition's only item. That of partition 0 is the counter.
fn part(partition: u8, kind: RequestKind) -> TransactionPart {
    let key = ItemKey::new(TABLE, &[b'a' + partition], None);
    TransactionPart { partition: Partition(partition.into()), key, kind }
}

fn mixed_workload(cluster: &mut TestCluster) -> (RequestKind, i64) {
    match cluster.rng.below(200) {
        0 => {
            let parts = vec![part(0, add_request(1)), part(1, put("order"))];
            (RequestKind::Transact(Box::new(Transaction { parts })), 1)
        }
        1..30 => (RequestKind::Get, 0),
        // The condition fails, and the response reveals the version that the leader used.
        30..50 => (put_if("0", Condition::Absent), 0),
        50..80 => (add_request(-5), -5),
        _ => (add_request(1), 1),
    }
}

impl Call {
    fn new(cluster: &mut TestCluster, workload: Workload) -> Self {
        let (kind, amount) = workload(cluster);
        let TransactionPart { partition, key, kind } = part(0, kind);
        let (request_id, sent_us) = (cluster.random_request_id(), cluster.now(0).wall_us);
        let attempt = RequestAttempt { request_id, digest: 1, sent_us, is_first: true };
        let request = Request { partition, key, kind, attempt };
        Call { request, amount, invoked_ms: cluster.now_ms, attempt_id: 0, retry_ms: 0 }
    }

    /// Sends an attempt if one is due. Returns the response once it is definite.
    fn poll(&mut self, cluster: &mut TestCluster) -> Option<Response> {
        match cluster.responses.remove(&self.attempt_id) {
            Some(Response::Rejected(_)) => self.retry_ms = cluster.now_ms + 20,
            Some(Response::Transaction { is_committed: true, mut responses }) => {
                return responses.swap_remove(0);
            }
            Some(response) => return Some(response),
            None => {}
        }
        let node = cluster.rng.below(cluster.config.nodes as u64) as usize;
        if cluster.now_ms >= self.retry_ms && cluster.is_up(node) {
            // An impatient client's retry can be in the same batch as its first attempt.
            let is_impatient = cluster.config.fault_interval_ms > 0 && cluster.rng.chance(100);
            self.retry_ms = cluster.now_ms + if is_impatient { 1 } else { TIMEOUT_MS };
            self.attempt_id = cluster.rng.next_u64();
            cluster.step(node, Event::SetDerivations(vec![derivation()]));
            cluster.submit(node, self.attempt_id, self.request.clone(), TIMEOUT_MS);
            self.request.attempt.is_first = false;
        }
        None
    }
}

/// Starts calls for `duration_ms`, then stops the faults and waits for all results.
fn run_clients(
    cluster: &mut TestCluster,
    workload: Workload,
    duration_ms: u64,
) -> Vec<CompletedCall> {
    let end_ms = cluster.now_ms + duration_ms;
    let (mut calls, mut completed) = (Vec::new(), Vec::new());
    cluster.start_workload();
    while cluster.now_ms < end_ms || !calls.is_empty() {
        assert!(cluster.now_ms < end_ms + 60_000, "calls still wait: {calls:?}");
        cluster.clients.is_stopped = cluster.now_ms >= end_ms;
        if !cluster.clients.is_stopped {
            calls.resize_with(CLIENTS, || Call::new(cluster, workload));
        }
        calls.retain_mut(|call| {
            let Some(response) = call.poll(cluster) else { return true };
            let Call { amount, invoked_ms, .. } = *call;
            completed.push(CompletedCall {
                amount,
                invoked_ms,
                completed_ms: cluster.now_ms,
                response,
            });
            false
        });
        cluster.run_until(cluster.now_ms + 1);
    }
    cluster.heal_and_drain();
    completed
}

impl CompletedCall {
    /// Returns the version that the call wrote, or `None` if it changed nothing.
    fn written_version(&self) -> Option<Version> {
        match self.response {
            Response::Written {
                outcome: WriteOutcome::OperationApplied { version, .. }, ..
            } => Some(version),
            _ => None,
        }
    }

    /// Returns true if the counter can have this version and value directly after the call.
    fn is_consistent_with(&self, version: Version, value: i64) -> bool {
        match &self.response {
            Response::Item(Some(item)) => {
                item.version == version && item.value == value.to_string()
            }
            Response::Written {
                outcome: WriteOutcome::ConditionFailed { version: seen }, ..
            } => *seen == Some(version),
            Response::Written { outcome: WriteOutcome::OperationRejected { .. }, .. } => {
                value + self.amount < 0
            }
            response => {
                self.written_version() == Some(version) && counter_value(response) == Some(value)
            }
        }
    }
}

/// Checks that the calls, which are in order of completion, are linearizable, and that the counter
/// went from zero at `first_version` to exactly their total.
fn check(calls: &[CompletedCall], first_version: Version, last: &Item) -> Result<(), String> {
    let mut writes: Vec<_> =
        calls.iter().filter_map(|call| Some((call.written_version()?, call.amount))).collect();
    writes.sort_unstable();
    let (mut values, mut total) = (BTreeMap::from([(first_version, 0)]), 0);
    for (version, amount) in writes {
        total += amount;
        values.insert(version, total);
    }
    if last.value != total.to_string() {
        return Err(format!("the counter is {:?}, but the clients added {total}", last.value));
    }

    // Place each call at the earliest version that follows all calls completed before it began.
    let mut newest_version = first_version;
    let mut newest_by_time = BTreeMap::from([(0, first_version)]);
    for call in calls {
        let (_, seen) = newest_by_time.range(..call.invoked_ms).next_back().expect("time 0 is set");
        let (version, _) = values
            .range(seen..)
            .skip(usize::from(call.written_version().is_some()))
            .find(|(version, value)| call.is_consistent_with(**version, **value))
            .ok_or_else(|| format!("{call:?} is impossible after {seen:?}"))?;
        newest_version = newest_version.max(*version);
        newest_by_time.insert(call.completed_ms, newest_version);
    }
    Ok(())
}

/// Runs a workload, checks the responses and the table's history, and returns the number of calls.
fn run(cluster: &mut TestCluster, workload: Workload, duration_ms: u64) -> Result<usize, String> {
    let read_counter =
        |cluster: &mut TestCluster| match call_and_wait(cluster, part(0, RequestKind::Get)) {
            Response::Item(Some(item)) => item,
            other => panic!("{other:?}"),
        };
    cluster.run_until(3_000);
    call_and_wait(cluster, part(0, put("0")));
    cluster.run_until(cluster.now_ms + 1_000);
    let first_version = read_counter(cluster).version;
    cluster.append_sizes.clear();
    let calls = run_clients(cluster, workload, duration_ms);
    let last = read_counter(cluster);
    check(&calls, first_version, &last)?;
    if !replay_history(cluster, Partition(0))?.into_values().eq([last]) {
        return Err("the history does not end with the counter's value".to_owned());
    }
    Ok(calls.len())
}

fn run_with_faults(seed: u64) -> Result<usize, String> {
    let config = SimulationConfig {
        nodes: 3 + (seed % 2) as usize,
        clients: 0,
        max_read_latency_ms: 3,
        fault_interval_ms: 250,
        max_fault_duration_ms: 600,
        ..SimulationConfig::WITH_FAULTS
    };
    let mut cluster = TestCluster::new(config, seed);
    cluster.operation_latency_ms = (0, seed % 3);
    run(&mut cluster, mixed_workload, 3_000)
}

fn hot_counter_is_exact_under_faults(seeds: Range<u64>) {
    for seed in seeds {
        let count = run_with_faults(seed).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert!(count > CLIENTS, "seed {seed}: only {count} calls");
    }
}
seeded_tests!(hot_counter_is_exact_under_faults, quick: 2, full: 12);

#[test]
#[ignore = "planted bug"]
fn detects_misuse_of_uncommitted_state() {
    use PlantedBug::{AnsweredUncommitted, RejectionPrecedesCommit, UncommittedAttemptIgnored};
    for (bug, check) in [
        (AnsweredUncommitted, "is impossible after"),
        (RejectionPrecedesCommit, "is impossible after"),
        (UncommittedAttemptIgnored, "but the clients added"),
    ] {
        assert_found(bug, check, 0..50, |seed| run_with_faults(seed).err());
    }
}

#[test]
fn operations_on_a_hot_counter_share_commits() {
    let config = SimulationConfig {
        clients: 0,
        max_delay_ms: 1,
        max_read_latency_ms: 0,
        ..SimulationConfig::NO_FAULTS
    };
    let operations_per_commit = [0, 1].map(|max_latency_ms| {
        let mut cluster = TestCluster::new(config, 1);
        cluster.operation_latency_ms = (0, max_latency_ms);
        let operations = run(&mut cluster, |_| (add_request(1), 1), 300).unwrap();
        let commits = cluster.append_sizes.len() / config.replicas;
        println!("{operations} operations, {commits} log commits per replica");
        operations / commits
    });
    assert!(operations_per_commit.iter().all(|count| *count >= 5), "{operations_per_commit:?}");
}
