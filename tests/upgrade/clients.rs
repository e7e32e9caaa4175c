//! Clients that work while nodes are replaced under them, as ordinary ones do.
//!
//! Promises: each client goes through all nodes in turn; a request that fails is sent
//! once more, to another node, and an operation only where the answer says that
//! nothing was stored; whoever reads looks for what it had been told before. What a
//! second node does not cure is in the [`Record`] as wrong.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use kinfold_client::ClientError;
use kinfold_client::path::item_path;
use serde_json::json;

use super::record::{Record, Shape, Written};
use crate::common::{Cluster, Http, Reply, Request, item, until};

/// The tables that the clients use.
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

/// How many client threads there are.
pub const CLIENTS: usize = 3;
/// How many values each of them adds to an item before it goes on to the next one.
const VALUES_PER_ITEM: usize = 15;
/// How many registers of each kind a client has.
const REGISTERS: usize = 6;
/// Between two turns: clients are there to meet every moment of a replacement, not
/// to be fast.
const PAUSE: Duration = Duration::from_millis(5);

/// How far clients have come.
pub struct Progress<'w> {
    served: &'w AtomicUsize,
}

impl Progress<'_> {
    /// Waits until so many more requests were served.
    #[track_caller]
    pub fn wait_for(&self, more: usize) {
        let enough = self.served.load(Ordering::Relaxed) + more;
        until("clients are served", || self.served.load(Ordering::Relaxed) >= enough);
    }
}

/// Lets clients work while `disturb` runs. Returns what they were told.
pub fn work_under(cluster: &Cluster, disturb: impl FnOnce(&Progress)) -> Record {
    let served = AtomicUsize::new(0);
    thread::scope(|scope| {
        // Clients end when this is gone, however that comes about.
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

/// What came of asking one node.
enum Heard {
    Served(Reply),
    /// Nothing was stored, says the node, or there was none.
    Refused(String),
    /// It may have been stored.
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

/// Whether a request may be sent again when it may have been stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Twice {
    Harmless,
    Counts,
}

struct Client<'w> {
    number: usize,
    nodes: Vec<&'w Http>,
    /// Whom to ask next.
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
        // Shared by all clients, more or less.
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

    /// Asks the next node, and where that fails the one after it.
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

    /// Writes without having read: next to what others write.
    fn add(&mut self, item: &str, shape: Shape, value: String, body: String) {
        let (written, _) = self.ask(Twice::Harmless, Request::put(item, body));
        self.record.added(item, shape, value, written);
    }

    /// Reads what others write too.
    fn look(&mut self, item: &str, shape: Shape) {
        let request = Request::get(shape.path(item, "r=quorum"));
        if let (_, Some(reply)) = self.ask(Twice::Harmless, request) {
            self.record.read(item, &shape.values(&reply), true);
        }
    }

    /// Reads an item that is this client's own, and replaces what it has read, now and
    /// then by nothing.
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
