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

use super::record::{Record, Shape, Written};
use crate::common::{Cluster, Http, Reply, Request, item, until};

/// Config of the tables that the workload uses.
pub const TABLES: &str = "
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

pub const CLIENTS: usize = 3;
/// Number of values that each client adds to a shared item before moving to the next item.
const VALUES_PER_ITEM: usize = 15;
/// Number of private registers that each client has in each table.
const REGISTERS: usize = 6;
/// Delay between requests. The workload must cover every phase of a restart, but need not be fast.
const PAUSE: Duration = Duration::from_millis(5);

/// Lets the upgrading thread wait for clients to make progress.
pub struct Progress<'w> {
    served: &'w AtomicUsize,
}

impl Progress<'_> {
    /// Waits until the given number of additional requests has succeeded.
    #[track_caller]
    pub fn wait_for(&self, more: usize) {
        let enough = self.served.load(Ordering::Relaxed) + more;
        until("clients are served", || self.served.load(Ordering::Relaxed) >= enough);
    }
}

/// Runs the client workload until `upgrade` returns. Returns the clients' combined history.
pub fn work_under(cluster: &Cluster, disturb: impl FnOnce(&Progress)) -> Record {
    let served = AtomicUsize::new(0);
    thread::scope(|scope| {
        // Clients stop when this `Arc` is dropped, including on panic.
        let shift = Arc::new(());
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let client = Client {
                    number,
                    nodes: cluster.nodes.iter().map(|node| node.http()).collect(),
                    at: number,
                    served: &served,
                    record: Record::default(),
                };
                let shift = Arc::downgrade(&shift);
                scope.spawn(move || client.work(&shift))
            })
            .collect();
        disturb(&Progress { served: &served });
        drop(shift);
        let mut record = Record::default();
        for client in clients {
            record.extend(client.join().expect("a client"));
        }
        record
    })
}

/// The result of sending a request to one node.
enum Heard {
    Served(Reply),
    /// The request was definitely not applied: the node rejected it or was unreachable.
    Refused(String),
    /// The request failed but may have been applied.
    Unclear(String),
}

fn hear(answer: Result<Reply, ClientError>) -> Heard {
    let reply = match answer {
        Ok(reply) => reply,
        Err(error @ ClientError::Unreachable { .. }) => return Heard::Refused(error.to_string()),
        Err(error) => return Heard::Unclear(error.to_string()),
    };
    let problem = reply.problem();
    let told = format!("{}: {}: {}", reply.status, problem.code, problem.detail);
    match (reply.status.as_u16(), problem.code.as_str()) {
        (200 | 204, _) | (404, "not_found") => Heard::Served(reply),
        (503, "not_ready" | "overloaded") => Heard::Refused(told),
        _ => Heard::Unclear(told),
    }
}

/// Whether a request can safely be retried after an indeterminate result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Twice {
    Harmless,
    Counts,
}

struct Client<'w> {
    number: usize,
    nodes: Vec<&'w Http>,
    /// Round-robin index of the node that gets the next request.
    at: usize,
    served: &'w AtomicUsize,
    record: Record,
}

impl Client<'_> {
    fn work(mut self, shift: &Weak<()>) -> Record {
        let mut round = 0;
        while shift.strong_count() > 0 {
            self.turn(round % 7, round / 7);
            round += 1;
            thread::sleep(PAUSE);
        }
        self.record
    }

    fn turn(&mut self, kind: usize, round: usize) {
        let value = format!("{}-{round}", self.number);
        // Clients advance at similar rates, so they mostly write to the same shared item.
        let shared = format!("s{}", round / VALUES_PER_ITEM);
        let own = format!("{}-{}", self.number, round % REGISTERS);
        match kind {
            0 => self.add_to_cart(&item("carts", shared), value),
            1 => {
                let body = json!({ &value: 1 }).to_string();
                self.add(&item("baskets", shared), Shape::Cart, value, body);
            }
            2 => {
                let body = value.clone();
                self.add(&item("raw", shared), Shape::Siblings, value, body);
            }
            3 => {
                self.look(&item("carts", &shared), Shape::Cart);
                self.look(&item("baskets", &shared), Shape::Cart);
                self.look(&item("raw", &shared), Shape::Siblings);
            }
            4 => self.write(&item("raw", own), round, value),
            5 => self.write(&item("profiles", own), round, value),
            _ => {
                let sort_key = format!("{:04}", round % REGISTERS);
                let owner = format!("user{}", self.number);
                let event = item_path("events", owner.as_bytes(), Some(sort_key.as_bytes()));
                self.write(&event, round, value);
            }
        }
    }

    /// Sends a request to the next node, and retries it once on the following node if that is safe.
    fn ask(&mut self, twice: Twice, request: Request) -> (Written, Option<Reply>) {
        let asked = format!("{request:?}");
        let mut why = Vec::new();
        let mut written = Written::Acknowledged;
        for _ in 0..2 {
            let node = self.nodes[self.at % self.nodes.len()];
            self.at += 1;
            match hear(node.try_send(request.clone())) {
                Heard::Served(reply) => {
                    self.record.served += 1;
                    self.record.cured += why.len();
                    self.served.fetch_add(1, Ordering::Relaxed);
                    return (written, Some(reply));
                }
                Heard::Refused(reason) => why.push(reason),
                Heard::Unclear(reason) if twice == Twice::Counts => {
                    self.record.unclear.push(reason);
                    return (Written::Perhaps, None);
                }
                Heard::Unclear(reason) => {
                    written = Written::Repeated;
                    why.push(reason);
                }
            }
        }
        let why = why.join("; then ");
        self.record.wrong.push(format!("no node serves: {why}\n  {asked}"));
        (Written::Perhaps, None)
    }

    fn add_to_cart(&mut self, cart: &str, value: String) {
        let operation = json!({ "add": value }).to_string();
        let request = Request::post(format!("{cart}/operations"), operation);
        let (written, _) = self.ask(Twice::Counts, request);
        self.record.added(cart, Shape::Cart, value, written);
    }

    /// Writes without a causal context, so that the value is added alongside other clients' values.
    fn add(&mut self, item: &str, shape: Shape, value: String, body: String) {
        let (written, _) = self.ask(Twice::Harmless, Request::put(item, body));
        self.record.added(item, shape, value, written);
    }

    /// Reads a shared item and checks that it contains this client's acknowledged writes.
    fn look(&mut self, item: &str, shape: Shape) {
        let request = Request::get(shape.path(item, "r=quorum"));
        if let (_, Some(reply)) = self.ask(Twice::Harmless, request) {
            self.record.read(item, &shape.values(&reply), true);
        }
    }

    /// Reads and checks one of this client's private items, then overwrites or occasionally deletes
    /// it.
    fn write(&mut self, item: &str, round: usize, value: String) {
        let shape = Shape::Siblings;
        let request = Request::get(shape.path(item, "r=quorum"));
        let (_, Some(read)) = self.ask(Twice::Harmless, request) else {
            return;
        };
        self.record.read(item, &shape.values(&read), false);
        let is_deleted = round / REGISTERS % 5 == 4;
        let mut request =
            if is_deleted { Request::delete(item) } else { Request::put(item, value.clone()) };
        if let Some(token) = read.context() {
            request = request.context(token).expect("a token");
        }
        let (written, _) = self.ask(Twice::Harmless, request);
        let value = (!is_deleted).then_some(value);
        self.record.replaced(item, value, written);
    }
}
