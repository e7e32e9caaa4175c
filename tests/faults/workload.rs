//! The client workload for the fault tests, which records an operation history.
//!
//! Each client thread uses one node and fails over to the next on errors, like an application with
//! a list of endpoints. It keeps the causal context of its latest read or write. Requests are never
//! retried, so a request without a response stays indeterminate. Clients cycle through: adding to
//! an `or-cart`, writing blindly to a `cart-union`, incrementing a `pn-counter`, writing with a
//! context to a table without a reconciler, and reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use kinfold_base::clock::{Clock, SystemClock};
use kinfold_client::ClientError;
use serde_json::{Value, json};

use super::checker::{
    CheckReport, CounterIncrement, FinalState, History, RegisterWrite, SetAddition, SetRead,
    WriteOutcome, check_history,
};
use crate::common::http::values;
use crate::common::{
    Cluster, HttpClient, Reply, Request, ResponseExt, StopOnDrop, item_url, wait_until,
};

/// Config of the tables that the workload uses.
pub const WORKLOAD_TABLES: &str = "
[tables.carts]
reconciler = \"or-cart\"

[tables.baskets]
reconciler = \"cart-union\"

[tables.counters]
reconciler = \"pn-counter\"

[tables.raw]
max_siblings = 10000
";

/// Client-side timeout, which is longer than the server-side `timeout_ms`.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(4);
const TIMEOUT_PARAM: &str = "timeout_ms=2500";
const CLIENT_COUNT: usize = 4;
const ITEMS_PER_TABLE: usize = 2;
/// Clients move to a new item after adding this many elements. This keeps items small, because
/// replication sends an item's full state.
const ELEMENTS_PER_ITEM: usize = 150;

/// Lets the fault-injecting thread wait for clients to make progress.
pub struct WorkloadProgress<'w> {
    success_count: &'w AtomicUsize,
    client_panicked: &'w AtomicBool,
}

impl WorkloadProgress<'_> {
    /// Waits until the given number of additional operations has succeeded.
    #[track_caller]
    pub fn wait_for(&self, operation_count: usize) {
        let target = self.success_count.load(Ordering::Relaxed) + operation_count;
        wait_until("operations succeed", || {
            assert!(!self.client_panicked.load(Ordering::Relaxed), "a client panicked");
            self.success_count.load(Ordering::Relaxed) >= target
        });
    }
}

/// Runs the client workload until `inject_faults` returns. Returns the operation history.
pub fn run_workload(cluster: &Cluster, inject_faults: impl FnOnce(&WorkloadProgress)) -> History {
    run_workload_with_prefix("k", cluster, inject_faults)
}

/// Runs the client workload on keys with the given prefix until `inject_faults` returns.
pub fn run_workload_with_prefix(
    key_prefix: &str,
    cluster: &Cluster,
    inject_faults: impl FnOnce(&WorkloadProgress),
) -> History {
    let (success_count, client_panicked) = (AtomicUsize::new(0), AtomicBool::new(false));
    let stop = AtomicBool::new(false);
    let clock = SystemClock::new();
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|id| {
                let client = Client {
                    key_prefix,
                    id,
                    nodes: cluster
                        .nodes
                        .iter()
                        .map(|node| HttpClient::with_timeout(&node.address(), CLIENT_TIMEOUT))
                        .collect(),
                    current_node: id % cluster.nodes.len(),
                    clock: &clock,
                    success_count: &success_count,
                    history: History::default(),
                    registers: BTreeMap::new(),
                };
                let (stop, client_panicked) = (&stop, &client_panicked);
                scope.spawn(move || {
                    let _panic_guard = PanicGuard(client_panicked);
                    client.run(stop)
                })
            })
            .collect();
        // The guard stops the clients even if `inject_faults` panics.
        let stop_guard = StopOnDrop(&stop);
        inject_faults(&WorkloadProgress {
            success_count: &success_count,
            client_panicked: &client_panicked,
        });
        drop(stop_guard);
        let mut history = History::default();
        for client in clients {
            history.extend(client.join().expect("a client"));
        }
        history
    })
}

/// Sets a flag if a client thread panics, so that the test stops waiting for progress.
struct PanicGuard<'s>(&'s AtomicBool);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

/// A client's causal context for a register, and the values that the context covers.
#[derive(Clone, Default)]
struct RegisterContext {
    token: Option<String>,
    observed_values: BTreeSet<String>,
}

struct Client<'w> {
    key_prefix: &'w str,
    id: usize,
    nodes: Vec<HttpClient>,
    current_node: usize,
    clock: &'w SystemClock,
    success_count: &'w AtomicUsize,
    history: History,
    registers: BTreeMap<String, RegisterContext>,
}

impl Client<'_> {
    fn run(mut self, stop: &AtomicBool) -> History {
        let mut round = 0;
        while !stop.load(Ordering::Relaxed) {
            self.run_operation(round);
            round += 1;
        }
        self.history
    }

    fn run_operation(&mut self, round: usize) {
        let item_number =
            round / 7 % ITEMS_PER_TABLE + round / 7 / ELEMENTS_PER_ITEM * ITEMS_PER_TABLE;
        let key = format!("{}{item_number}", self.key_prefix);
        match round % 7 {
            0 => self.add_to_cart(&item_url("carts", &key), round),
            1 => self.put_basket(&item_url("baskets", &key), round),
            2 => self.increment_counter(&item_url("counters", &key)),
            3 | 4 => self.write_register(&item_url("raw", &key), round),
            5 => self.read_set(&item_url(["carts", "baskets"][round / 7 % 2], &key)),
            _ => self.read_register(&item_url("raw", &key)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.clock.now().monotonic_ms
    }

    /// Sends a request to the current node, skipping unreachable nodes. After a failure, later
    /// requests go to the next node.
    fn send(&mut self, kind: &'static str, request: Request) -> (WriteOutcome, Option<Reply>) {
        let mut response = self.nodes[self.current_node].try_send(request.clone());
        for _ in 1..self.nodes.len() {
            if !matches!(response, Err(ClientError::Unreachable { .. })) {
                break;
            }
            self.current_node = (self.current_node + 1) % self.nodes.len();
            response = self.nodes[self.current_node].try_send(request.clone());
        }
        let (outcome, reply) = match response {
            Ok(reply) => match reply.status.as_u16() {
                200 | 204 => (WriteOutcome::Acknowledged, Some(reply)),
                404 if kind == "read" && reply.problem().code == "not_found" => {
                    (WriteOutcome::Acknowledged, Some(reply))
                }
                // The request failed, but the write may still have been stored.
                503 | 504 | 507 | 500 => (WriteOutcome::Unknown, Some(reply)),
                other => panic!("{other}: {:?}", reply.problem()),
            },
            Err(ClientError::Unreachable { .. }) => (WriteOutcome::Failed, None),
            Err(_) => (WriteOutcome::Unknown, None),
        };
        let counts = self.history.operation_counts.entry(kind).or_default();
        if outcome == WriteOutcome::Acknowledged {
            counts.0 += 1;
            self.success_count.fetch_add(1, Ordering::Relaxed);
        } else {
            counts.1 += 1;
            self.current_node = (self.current_node + 1) % self.nodes.len();
            // Back off briefly after a failure.
            thread::sleep(Duration::from_millis(5));
        }
        (outcome, reply)
    }

    fn add_to_cart(&mut self, path: &str, round: usize) {
        let element = format!("c{}-{round}", self.id);
        let body = json!({ "add": element }).to_string();
        let request = Request::post(format!("{path}/operations?{TIMEOUT_PARAM}"), body);
        let (outcome, _) = self.send("cart", request);
        self.record_addition(path, element, outcome);
    }

    fn put_basket(&mut self, path: &str, round: usize) {
        let element = format!("b{}-{round}", self.id);
        let body = json!({ &element: 1 }).to_string();
        let (outcome, _) =
            self.send("basket", Request::put(format!("{path}?{TIMEOUT_PARAM}"), body));
        self.record_addition(path, element, outcome);
    }

    fn record_addition(&mut self, path: &str, element: String, outcome: WriteOutcome) {
        let completed_ms = self.now_ms();
        self.history.additions.push(SetAddition {
            path: path.to_owned(),
            element,
            outcome,
            completed_ms,
        });
    }

    fn increment_counter(&mut self, path: &str) {
        let request = Request::post(format!("{path}/operations?{TIMEOUT_PARAM}"), r#"{"add":1}"#);
        let (outcome, _) = self.send("count", request);
        self.history.increments.push(CounterIncrement { path: path.to_owned(), outcome });
    }

    fn write_register(&mut self, path: &str, round: usize) {
        let value = format!("w{}-{round}", self.id);
        let context = self.registers.get(path).cloned().unwrap_or_default();
        let mut request = Request::put(format!("{path}?{TIMEOUT_PARAM}"), value.clone());
        if let Some(token) = &context.token {
            request = request.context(token).expect("a token");
        }
        let (outcome, reply) = self.send("write", request);
        if let (WriteOutcome::Acknowledged, Some(reply)) = (outcome, reply) {
            let mut observed_values = context.observed_values.clone();
            observed_values.insert(value.clone());
            let token = Some(reply.context_token());
            self.registers.insert(path.to_owned(), RegisterContext { token, observed_values });
        }
        self.history.writes.push(RegisterWrite {
            path: path.to_owned(),
            value,
            superseded_values: context.observed_values,
            outcome,
        });
    }

    fn read_set(&mut self, path: &str) {
        let started_ms = self.now_ms();
        let (outcome, reply) = self.send("read", Request::get(format!("{path}?{TIMEOUT_PARAM}")));
        if let (WriteOutcome::Acknowledged, Some(reply)) = (outcome, reply) {
            self.history.set_reads.push(SetRead {
                path: path.to_owned(),
                started_ms,
                elements: set_elements(&reply),
            });
        }
    }

    fn read_register(&mut self, path: &str) {
        let request = Request::get(format!("{path}?siblings=true&{TIMEOUT_PARAM}"));
        let (outcome, reply) = self.send("read", request);
        if let (WriteOutcome::Acknowledged, Some(reply)) = (outcome, reply)
            && reply.status == 200
        {
            let context = RegisterContext {
                token: Some(reply.context_token()),
                observed_values: register_values(&reply),
            };
            self.registers.insert(path.to_owned(), context);
        }
    }
}

/// Parses the elements of a set from a read response. A 404 is an empty set.
fn set_elements(reply: &Reply) -> BTreeSet<String> {
    match reply.status.as_u16() {
        404 => BTreeSet::new(),
        200 => match reply.json_body() {
            Value::Object(object) => object.keys().cloned().collect(),
            other => panic!("a cart is an object, not {other}"),
        },
        other => panic!("{other}: expected a merged cart; {:?}", reply.headers),
    }
}

/// Returns a register's sibling values, and asserts that their dots are unique.
fn register_values(reply: &Reply) -> BTreeSet<String> {
    let siblings = reply.siblings();
    let dots: BTreeSet<&str> = siblings.iter().map(|sibling| &*sibling.dot).collect();
    assert_eq!(dots.len(), siblings.len(), "duplicate dot");
    values(&siblings)
        .into_iter()
        .map(|value| String::from_utf8(value.to_vec()).expect("text"))
        .collect()
}

/// Reads the final value of every item in the history through one node, with `r=all`.
pub fn read_final_state(http: &HttpClient, history: &History) -> FinalState {
    let get = |path: &str, query: &str| http.get(&format!("{path}?r=all{query}"));
    let mut final_state = FinalState::default();
    for path in history.sets() {
        final_state.sets.insert(path.to_owned(), set_elements(&get(path, "")));
    }
    for path in history.registers() {
        let reply = get(path, "&siblings=true");
        let values = match reply.status.as_u16() {
            404 => BTreeSet::new(),
            _ => register_values(&reply.assert_status(200)),
        };
        final_state.registers.insert(path.to_owned(), values);
    }
    for path in history.counters() {
        let reply = get(path, "");
        let total = match reply.status.as_u16() {
            404 => 0,
            _ => reply.assert_status(200).json_body().as_i64().expect("a number"),
        };
        final_state.counters.insert(path.to_owned(), total);
    }
    final_state
}

/// Waits for convergence, checks the history against the state read through each node, and prints a
/// summary.
#[track_caller]
pub fn converge_and_check(name: &str, cluster: &Cluster, history: &History) -> CheckReport {
    let convergence_time = super::heal::wait_for_convergence(cluster, history.paths());
    let mut report = CheckReport::default();
    for node in &cluster.nodes {
        report = check_history(history, &read_final_state(node.http(), history));
        assert!(
            report.violations.is_empty(),
            "{}, as node {} sees it:\n{}",
            report,
            node.name,
            report.violations.join("\n")
        );
    }
    let (operations, availability) = history.availability();
    println!(
        "{name}: {operations} operations, {:.2} % succeeded; healed → converged {convergence_time:?}; \
         {report}; {:?}",
        availability * 100.0,
        history.operation_counts
    );
    report
}
