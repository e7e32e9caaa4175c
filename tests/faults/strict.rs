//! Checks that strict tables stay linearizable under crashes, pauses, partitions, membership
//! changes, full disks and clock skew.
//!
//! Clients read and conditionally write a few items through all nodes, and record each request and
//! response. Faults are injected one after another, each until the clients have made progress or
//! for a few seconds. Requests are never retried, so a request without a response stays
//! indeterminate. After each round of faults, the items are read once more and their histories are
//! checked. Every round uses new items, because indeterminate operations make long histories very
//! expensive to check.
//!
//! `KINFOLD_MINUTES=60 cargo test --test program -- faults::strict --nocapture` runs for an
//! hour. `KINFOLD_SEED` overrides the default seed of 1.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kinfold_base::clock::{Clock, SeededRng, SystemClock};
use kinfold_causality::planted_bugs;
use kinfold_strict::linearizability::{Operation, RegisterRequest, RegisterResponse, check};
use kinfold_strict::request::{Condition, Version, WriteOutcome};

use super::isolation::enter_namespaces;
use super::network::{NETWORK_PROBE_COMMANDS, TestNetwork};
use super::shim::{FaultShim, shim_available};
use super::strict_faults::{FAULT_SCHEDULE, Fault, FaultInjector, NODE_COUNT};
use crate::common::http::with_header;
use crate::common::{
    ClusterConfig, HttpClient, LaunchOptions, Node, Reply, Request, ResponseExt, StopOnDrop,
    eventually, item_url, report_skipped, wait_for_more,
};

/// Number of concurrent clients. It exceeds the number of items, so that clients contend.
const CLIENT_COUNT: usize = 6;
const ITEM_COUNT: u64 = 3;
/// Client-side timeout, which is longer than the server-side `timeout_ms`.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);
const TIMEOUT_PARAM: &str = "timeout_ms=2500";
/// Number of client requests that must complete while a fault is active, and again after the fault
/// is healed.
const OPS_BETWEEN_FAULTS: usize = 40;

/// State shared by all client threads in a round.
pub struct WorkloadState {
    clock: SystemClock,
    completed_requests: AtomicUsize,
    /// The round number, which is part of each item's key.
    round: u64,
    stop: AtomicBool,
}

impl WorkloadState {
    /// Returns the time in microseconds, precise enough that sequential operations rarely appear
    /// concurrent.
    fn now(&self) -> u64 {
        self.clock.now().wall_us
    }

    /// Waits until clients have completed [`OPS_BETWEEN_FAULTS`] more requests.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        wait_for_more(&self.completed_requests, OPS_BETWEEN_FAULTS);
    }
}

/// A client that records its history, and fails over to the next node when a request has no
/// definite result.
struct Client<'s> {
    shared: &'s WorkloadState,
    id: usize,
    current_node: usize,
    rng: SeededRng,
    /// The latest version and ETag that this client observed for each item.
    last_seen_versions: BTreeMap<String, (Version, String)>,
    histories: Histories,
}

fn item_version(reply: &Reply) -> Option<Version> {
    let version = reply.header("kinfold-version")?;
    Some(Version(version.parse().expect("an integer")))
}

/// Converts a response to an operation result, or `None` for an error. The flag is true if the
/// error guarantees that the request was not applied.
fn classify_response(
    operation: &RegisterRequest,
    reply: &Reply,
) -> (Option<RegisterResponse>, bool) {
    let response_version = || item_version(reply).expect("the response has a version");
    let outcome = match (operation, reply.status.as_u16()) {
        (RegisterRequest::Get, 200) => {
            RegisterResponse::Item(Some((response_version(), reply.body.clone())))
        }
        (_, 404) if reply.text().contains("no_such_table") => {
            panic!("a node that is ready does not know the table: {}", reply.text())
        }
        (RegisterRequest::Get, 404) => RegisterResponse::Item(None),
        (_, 200 | 204) => {
            RegisterResponse::Write(WriteOutcome::Done { version: response_version() })
        }
        (_, 404) => RegisterResponse::Write(WriteOutcome::NotFound),
        (_, 412) => {
            RegisterResponse::Write(WriteOutcome::ConditionFailed { version: item_version(reply) })
        }
        (_, 503) => return (None, reply.text().contains(r#""stored":"no""#)),
        (_, 504) => return (None, false),
        // Treat the outcome as unknown: after a clock jump, the node may consider the request too
        // old to deduplicate.
        (_, 409) if reply.text().contains("outcome_forgotten") => return (None, false),
        // The leader's disk is full and no new leader has been elected yet.
        (_, 507) => return (None, reply.text().contains(r#""stored":"no""#)),
        (_, other) => panic!("{other}: {}", reply.text()),
    };
    (Some(outcome), false)
}

impl Client<'_> {
    fn run(mut self, nodes: &[HttpClient]) -> Histories {
        let mut sequence = 0;
        while !self.shared.stop.load(Ordering::Relaxed) {
            sequence += 1;
            let key = format!("{}-{}", self.shared.round, self.rng.next_u64() % ITEM_COUNT);
            let (operation, request) = self.next_request(&key, sequence);
            let started_at = self.shared.now();
            let response = nodes[self.current_node].try_send(request);
            let completed_at = self.shared.now();
            let (outcome, not_applied) = match &response {
                Ok(reply) => classify_response(&operation, reply),
                Err(_) => (None, false),
            };
            match &outcome {
                Some(_) => {
                    self.shared.completed_requests.fetch_add(1, Ordering::Relaxed);
                    self.record_version(
                        &key,
                        response.as_ref().expect("an outcome implies a response"),
                    );
                }
                None => {
                    self.current_node = (self.current_node + 1) % nodes.len();
                    thread::sleep(Duration::from_millis(5));
                }
            }
            if outcome.is_some() || !not_applied && operation != RegisterRequest::Get {
                self.histories.entry(key).or_default().push(Operation {
                    client: format!("client {}", self.id),
                    invoked_at: started_at,
                    request: operation,
                    response: outcome.map(|outcome| (completed_at, outcome)),
                });
            }
        }
        self.histories
    }

    /// Picks a random operation on an item and builds its HTTP request.
    fn next_request(&mut self, key: &str, sequence: usize) -> (RegisterRequest, Request) {
        let path = format!("{}?{TIMEOUT_PARAM}", item_url("stock", key));
        let roll = self.rng.next_u64() % 20;
        let (condition, header) = match (roll % 4, self.last_seen_versions.get(key)) {
            (0, Some((version, etag))) => {
                (Condition::VersionIn(vec![*version]), Some(("if-match", etag.clone())))
            }
            (1, _) => (Condition::Absent, Some(("if-none-match", "*".to_owned()))),
            (2, _) => (Condition::Exists, Some(("if-match", "*".to_owned()))),
            _ => (Condition::None, None),
        };
        let (operation, request) = match roll {
            0..8 => return (RegisterRequest::Get, Request::get(path)),
            8..16 => {
                let value = format!("{}-{sequence}", self.id);
                let request = Request::put(path, value.clone());
                let value = Bytes::from(value);
                (RegisterRequest::Put { value, condition }, request)
            }
            _ if condition == Condition::Absent => {
                return (RegisterRequest::Get, Request::get(path));
            }
            _ => (RegisterRequest::Delete { condition }, Request::delete(path)),
        };
        match header {
            Some((name, value)) => (operation, with_header(request, name, &value)),
            None => (operation, request),
        }
    }

    fn record_version(&mut self, key: &str, reply: &Reply) {
        if let (Some(version), Some(etag)) = (item_version(reply), reply.header("etag")) {
            self.last_seen_versions.insert(key.to_owned(), (version, etag.to_owned()));
        }
    }
}

/// The operation history of each item, keyed by item key.
type Histories = BTreeMap<String, Vec<Operation>>;

fn seed() -> u64 {
    let seed = kinfold_test_support::seed().unwrap_or(1);
    println!("KINFOLD_SEED={seed}");
    seed
}

/// Runs clients on new items while injecting the scheduled faults, then reads each item once more.
/// Returns the histories.
fn run_round(injector: &mut FaultInjector<'_>, round: u64, schedule: &[Fault]) -> Histories {
    let cluster = injector.cluster;
    let shared = WorkloadState {
        clock: SystemClock::new(),
        completed_requests: AtomicUsize::new(0),
        round,
        stop: AtomicBool::new(false),
    };
    let mut histories = Histories::new();
    thread::scope(|scope| {
        let start = |id: usize| {
            let client = Client {
                shared: &shared,
                id,
                current_node: id % NODE_COUNT,
                rng: SeededRng::from_seed(injector.rng.next_u64()),
                last_seen_versions: BTreeMap::new(),
                histories: BTreeMap::new(),
            };
            let http = |node: &Node| HttpClient::with_timeout(&node.address(), CLIENT_TIMEOUT);
            let nodes: Vec<HttpClient> = cluster.nodes.iter().map(http).collect();
            scope.spawn(move || client.run(&nodes))
        };
        let clients: Vec<_> = (0..CLIENT_COUNT).map(start).collect();
        let stop_guard = StopOnDrop(&shared.stop);
        shared.wait_for_progress();
        schedule.iter().for_each(|fault| injector.run_fault(&shared, *fault));
        drop(stop_guard);
        for client in clients {
            for (key, operations) in client.join().expect("a client") {
                histories.entry(key).or_default().extend(operations);
            }
        }
    });
    for (key, operations) in &mut histories {
        let started_at = shared.now();
        let outcome = eventually("the item is read", || {
            let reply = cluster.client(0).try_send(Request::get(item_url("stock", key)));
            let reply = reply.map_err(|error| error.to_string())?;
            classify_response(&RegisterRequest::Get, &reply).0.ok_or_else(|| reply.text())
        });
        operations.push(Operation {
            client: "the last reader".to_owned(),
            invoked_at: started_at,
            request: RegisterRequest::Get,
            response: Some((shared.now(), outcome)),
        });
    }
    histories
}

/// Returns an error naming the first item whose history is not linearizable.
fn check_linearizability(histories: &Histories) -> Result<(), String> {
    histories.iter().try_for_each(|(key, operations)| {
        let indeterminate_count =
            operations.iter().filter(|operation| operation.response.is_none()).count();
        println!("{key}: {} operations, {indeterminate_count} unknown", operations.len());
        check(operations).map_err(|violation| format!("item {key}: {violation}"))
    })
}

#[test]
fn strict_tables_are_linearizable_under_faults() {
    const TEST_NAME: &str = "strict::strict_tables_are_linearizable_under_faults";
    if !enter_namespaces(TEST_NAME, NETWORK_PROBE_COMMANDS) {
        return;
    }
    let network = TestNetwork::new(NODE_COUNT);
    let cluster = network.prepare(ClusterConfig::default());
    let mut shims = Vec::new();
    if shim_available() {
        for (index, node) in cluster.nodes.iter().enumerate() {
            shims.push(FaultShim::attach_with_wrapper(
                node,
                cluster.dir(),
                network.nsenter_command(index),
            ));
        }
    }
    let mut injector = FaultInjector::new(&cluster, network, shims, seed());
    let clock = SystemClock::new();
    let deadline_ms = kinfold_test_support::duration().unwrap_or_default().as_millis() as u64;
    for round in 0.. {
        let histories = run_round(&mut injector, round, &FAULT_SCHEDULE);
        check_linearizability(&histories).unwrap_or_else(|error| panic!("{error}"));
        if clock.now().monotonic_ms >= deadline_ms {
            break;
        }
    }
}

/// With the planted bug, a leader acknowledges writes before they are committed, and loses them
/// when it is partitioned.
#[test]
fn checker_detects_acknowledged_uncommitted_write() {
    const TEST_NAME: &str = "strict::checker_detects_acknowledged_uncommitted_write";
    /// Maximum number of network partitions to try. About one in three isolates a leader that has a
    /// write in flight.
    const MAX_PARTITION_ATTEMPTS: u64 = 100;
    /// Makes this test run as a node, because the `kinfold` binary cannot serve with a planted bug.
    const BUG_ENV_VAR: &str = "PLANTED_BUG";
    if let Ok(bug) = std::env::var(BUG_ENV_VAR) {
        planted_bugs::enable_for_process(bug);
        let arguments = std::env::args_os().skip_while(|argument| argument != "--").skip(1);
        assert_eq!(kinfold::cli::run(arguments), std::process::ExitCode::SUCCESS);
        return;
    }
    if !planted_bugs::ARE_COMPILED_IN {
        return report_skipped("planted bugs need debug assertions");
    }
    if !enter_namespaces(TEST_NAME, NETWORK_PROBE_COMMANDS) {
        return;
    }
    let network = TestNetwork::new(NODE_COUNT);
    let cluster = network.prepare(ClusterConfig::default());
    let test_binary = std::env::current_exe().expect("the path of this program");
    let test_command = [
        &*test_binary.to_string_lossy(),
        "--exact",
        &format!("faults::{TEST_NAME}"),
        "--nocapture",
        "--",
    ]
    .map(String::from);
    for (index, node) in cluster.nodes.iter().enumerate() {
        node.set_launch(LaunchOptions {
            wrapper: [&network.nsenter_command(index)[..], &test_command].concat(),
            env: vec![(BUG_ENV_VAR.into(), "AnsweredUncommitted".into())],
            ..LaunchOptions::default()
        });
    }
    let mut injector = FaultInjector::new(&cluster, network, Vec::new(), seed());
    let run_partition_round = |round| {
        check_linearizability(&run_round(&mut injector, round, &[Fault::IsolateNode])).err()
    };
    let violation = (0..MAX_PARTITION_ATTEMPTS).find_map(run_partition_round);
    println!("{}", violation.expect("the check finds a lost write"));
}
