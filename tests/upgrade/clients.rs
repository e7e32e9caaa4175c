//! The client workload that runs during a rolling upgrade.
//!
//! Each client rotates through all nodes. A failed request is retried once on another node; a
//! non-idempotent operation is only retried if it was definitely not stored. Reads are checked
//! against the client's acknowledged writes. A request that also fails on retry is a violation in
//! the [`ClientHistory`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use kinfold_client::ClientError;
use kinfold_client::path::item_path;
use serde_json::json;

use super::history::{ClientHistory, ItemFormat, WriteOutcome};
use crate::common::{Cluster, HttpClient, Reply, Request, item_url, wait_for_more};

/// Config of the tables that the workload uses.
pub const TABLE_CONFIG: &str = "
[tables.carts]
reconciler = \"or-cart\"

[tables.baskets]
reconciler = \"cart-union\"

[tables.raw]

[tables.profiles]
reconciler = \"lww\"

[tables.events]
sort_keys = true
";

pub const CLIENT_COUNT: usize = 3;
/// Number of values that each client adds to a shared item before moving to the next item.
const VALUES_PER_ITEM: usize = 15;
/// Number of private registers that each client has in each table.
const REGISTERS_PER_CLIENT: usize = 6;
/// Delay between requests. The workload must cover every phase of a restart, but need not be fast.
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// Lets the upgrading thread wait for clients to make progress.
pub struct WorkloadProgress<'w> {
    completed_requests: &'w AtomicUsize,
}

impl WorkloadProgress<'_> {
    /// Waits until the given number of additional requests has succeeded.
    #[track_caller]
    pub fn wait_for(&self, request_count: usize) {
        wait_for_more(self.completed_requests, request_count);
    }
}

/// Runs the client workload until `upgrade` returns. Returns the clients' combined history.
pub fn run_workload(cluster: &Cluster, upgrade: impl FnOnce(&WorkloadProgress)) -> ClientHistory {
    let completed_requests = AtomicUsize::new(0);
    thread::scope(|scope| {
        // Clients stop when this `Arc` is dropped, including on panic.
        let keep_running = Arc::new(());
        let clients: Vec<_> = (0..CLIENT_COUNT)
            .map(|id| {
                let client = Client {
                    id,
                    nodes: cluster.nodes.iter().map(|node| node.http()).collect(),
                    next_node: id,
                    completed_requests: &completed_requests,
                    history: ClientHistory::default(),
                };
                let keep_running = Arc::downgrade(&keep_running);
                scope.spawn(move || client.run(&keep_running))
            })
            .collect();
        upgrade(&WorkloadProgress { completed_requests: &completed_requests });
        drop(keep_running);
        let mut history = ClientHistory::default();
        for client in clients {
            history.extend(client.join().expect("a client"));
        }
        history
    })
}

/// The result of sending a request to one node.
enum AttemptResult {
    Success(Reply),
    /// The request was definitely not applied: the node rejected it or was unreachable.
    Rejected(String),
    /// The request failed but may have been applied.
    Indeterminate(String),
}

fn classify_response(response: Result<Reply, ClientError>) -> AttemptResult {
    let reply = match response {
        Ok(reply) => reply,
        Err(error @ ClientError::Unreachable { .. }) => {
            return AttemptResult::Rejected(error.to_string());
        }
        Err(error) => return AttemptResult::Indeterminate(error.to_string()),
    };
    let problem = reply.problem();
    let description = format!("{}: {}: {}", reply.status, problem.code, problem.detail);
    match (reply.status.as_u16(), problem.code.as_str()) {
        (200 | 204, _) | (404, "not_found") => AttemptResult::Success(reply),
        (503, "not_ready" | "overloaded") => AttemptResult::Rejected(description),
        _ => AttemptResult::Indeterminate(description),
    }
}

/// Whether a request can safely be retried after an indeterminate result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RetrySafety {
    Idempotent,
    NotIdempotent,
}

struct Client<'w> {
    id: usize,
    nodes: Vec<&'w HttpClient>,
    /// Round-robin index of the node that gets the next request.
    next_node: usize,
    completed_requests: &'w AtomicUsize,
    history: ClientHistory,
}

impl Client<'_> {
    fn run(mut self, keep_running: &Weak<()>) -> ClientHistory {
        let mut round = 0;
        while keep_running.strong_count() > 0 {
            self.run_operation(round % 7, round / 7);
            round += 1;
            thread::sleep(REQUEST_INTERVAL);
        }
        self.history
    }

    fn run_operation(&mut self, kind: usize, round: usize) {
        let value = format!("{}-{round}", self.id);
        // Clients advance at similar rates, so they mostly write to the same shared item.
        let shared_key = format!("s{}", round / VALUES_PER_ITEM);
        let private_key = format!("{}-{}", self.id, round % REGISTERS_PER_CLIENT);
        match kind {
            0 => self.add_to_cart(&item_url("carts", shared_key), value),
            1 => {
                let body = json!({ &value: 1 }).to_string();
                self.write_blind(&item_url("baskets", shared_key), ItemFormat::Cart, value, body);
            }
            2 => {
                let body = value.clone();
                self.write_blind(&item_url("raw", shared_key), ItemFormat::Siblings, value, body);
            }
            3 => {
                self.check_shared_item(&item_url("carts", &shared_key), ItemFormat::Cart);
                self.check_shared_item(&item_url("baskets", &shared_key), ItemFormat::Cart);
                self.check_shared_item(&item_url("raw", &shared_key), ItemFormat::Siblings);
            }
            4 => self.read_modify_write(&item_url("raw", private_key), round, value),
            5 => self.read_modify_write(&item_url("profiles", private_key), round, value),
            _ => {
                let sort_key = format!("{:04}", round % REGISTERS_PER_CLIENT);
                let partition_key = format!("user{}", self.id);
                let event =
                    item_path("events", partition_key.as_bytes(), Some(sort_key.as_bytes()));
                self.read_modify_write(&event, round, value);
            }
        }
    }

    /// Sends a request to the next node, and retries it once on the following node if that is safe.
    fn send_with_retry(
        &mut self,
        retry_safety: RetrySafety,
        request: Request,
    ) -> (WriteOutcome, Option<Reply>) {
        let request_text = format!("{request:?}");
        let mut errors = Vec::new();
        let mut outcome = WriteOutcome::Acknowledged;
        for _ in 0..2 {
            let node = self.nodes[self.next_node % self.nodes.len()];
            self.next_node += 1;
            match classify_response(node.try_send(request.clone())) {
                AttemptResult::Success(reply) => {
                    self.history.completed_requests += 1;
                    self.history.successful_retries += errors.len();
                    self.completed_requests.fetch_add(1, Ordering::Relaxed);
                    return (outcome, Some(reply));
                }
                AttemptResult::Rejected(reason) => errors.push(reason),
                AttemptResult::Indeterminate(reason)
                    if retry_safety == RetrySafety::NotIdempotent =>
                {
                    self.history.indeterminate_errors.push(reason);
                    return (WriteOutcome::Indeterminate, None);
                }
                AttemptResult::Indeterminate(reason) => {
                    outcome = WriteOutcome::AcknowledgedOnRetry;
                    errors.push(reason);
                }
            }
        }
        let errors = errors.join("; then ");
        self.history.violations.push(format!("both attempts failed: {errors}\n  {request_text}"));
        (WriteOutcome::Indeterminate, None)
    }

    fn add_to_cart(&mut self, cart: &str, value: String) {
        let operation = json!({ "add": value }).to_string();
        let request = Request::post(format!("{cart}/operations"), operation);
        let (outcome, _) = self.send_with_retry(RetrySafety::NotIdempotent, request);
        self.history.record_add(cart, ItemFormat::Cart, value, outcome);
    }

    /// Writes without a causal context, so that the value is added alongside other clients' values.
    fn write_blind(&mut self, item: &str, format: ItemFormat, value: String, body: String) {
        let (outcome, _) = self.send_with_retry(RetrySafety::Idempotent, Request::put(item, body));
        self.history.record_add(item, format, value, outcome);
    }

    /// Reads a shared item and checks that it contains this client's acknowledged writes.
    fn check_shared_item(&mut self, item: &str, format: ItemFormat) {
        let request = Request::get(format.path(item, "r=quorum"));
        if let (_, Some(reply)) = self.send_with_retry(RetrySafety::Idempotent, request) {
            self.history.check_read(item, &format.values(&reply), true);
        }
    }

    /// Reads and checks one of this client's private items, then overwrites or occasionally deletes
    /// it.
    fn read_modify_write(&mut self, item: &str, round: usize, value: String) {
        let format = ItemFormat::Siblings;
        let request = Request::get(format.path(item, "r=quorum"));
        let (_, Some(read)) = self.send_with_retry(RetrySafety::Idempotent, request) else {
            return;
        };
        self.history.check_read(item, &format.values(&read), false);
        let is_deleted = round / REGISTERS_PER_CLIENT % 5 == 4;
        let mut request =
            if is_deleted { Request::delete(item) } else { Request::put(item, value.clone()) };
        if let Some(token) = read.context() {
            request = request.context(token).expect("a token");
        }
        let (outcome, _) = self.send_with_retry(RetrySafety::Idempotent, request);
        let value = (!is_deleted).then_some(value);
        self.history.record_overwrite(item, value, outcome);
    }
}
