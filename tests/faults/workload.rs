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

use kinfold::clock::{Clock, SystemClock};
use kinfold_client::ClientError;
use serde_json::{Value, json};

use super::judge::{Addition, Count, Final, History, Outcome, SetRead, Verdict, Write, judge};
use crate::common::http::values;
use crate::common::{Cluster, Expect, Http, Reply, Request, item, until};

/// Config of the tables that the workload uses.
pub const TABLES: &str = "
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
const PATIENCE: Duration = Duration::from_secs(4);
const TIMEOUT: &str = "timeout_ms=2500";
const CLIENTS: usize = 4;
const ITEMS: usize = 2;
/// Clients move to a new item after adding this many elements. Replication sends full states, and
/// these tests are not about large items.
const ELEMENTS_PER_ITEM: usize = 150;

/// Lets the fault-injecting thread wait for clients to make progress.
pub struct Progress<'w> {
    acknowledged: &'w AtomicUsize,
    broken: &'w AtomicBool,
}

impl Progress<'_> {
    /// Waits until the given number of additional operations has succeeded.
    #[track_caller]
    pub fn wait_for(&self, more: usize) {
        let enough = self.acknowledged.load(Ordering::Relaxed) + more;
        until("operations go well", || {
            assert!(!self.broken.load(Ordering::Relaxed), "a client broke");
            self.acknowledged.load(Ordering::Relaxed) >= enough
        });
    }
}

/// Runs the client workload until `inject_faults` returns. Returns the operation history.
pub fn work_under(cluster: &Cluster, disturb: impl FnOnce(&Progress)) -> History {
    work_on("k", cluster, disturb)
}

/// Runs the client workload on keys with the given prefix until `inject_faults` returns.
pub fn work_on(keys: &str, cluster: &Cluster, disturb: impl FnOnce(&Progress)) -> History {
    let (acknowledged, broken) = (AtomicUsize::new(0), AtomicBool::new(false));
    let stop = AtomicBool::new(false);
    let clock = SystemClock::new();
    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let client = Client {
                    keys,
                    number,
                    nodes: cluster
                        .nodes
                        .iter()
                        .map(|node| Http::with_timeout(&node.address(), PATIENCE))
                        .collect(),
                    at: number % cluster.nodes.len(),
                    clock: &clock,
                    acknowledged: &acknowledged,
                    history: History::default(),
                    registers: BTreeMap::new(),
                };
                let (stop, broken) = (&stop, &broken);
                scope.spawn(move || {
                    let _alarm = Alarm(broken);
                    client.work(stop)
                })
            })
            .collect();
        // The guard stops the clients even if `inject_faults` panics.
        let stopping = Stop(&stop);
        disturb(&Progress { acknowledged: &acknowledged, broken: &broken });
        drop(stopping);
        let mut history = History::default();
        for client in clients {
            history.extend(client.join().expect("a client"));
        }
        history
    })
}

struct Stop<'s>(&'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sets a flag if a client thread panics, so that the test stops waiting for progress.
struct Alarm<'s>(&'s AtomicBool);

impl Drop for Alarm<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.store(true, Ordering::Relaxed);
        }
    }
}

/// A client's causal context for a register, and the values that the context covers.
#[derive(Clone, Default)]
struct Known {
    token: Option<String>,
    saw: BTreeSet<String>,
}

struct Client<'w> {
    keys: &'w str,
    number: usize,
    nodes: Vec<Http>,
    at: usize,
    clock: &'w SystemClock,
    acknowledged: &'w AtomicUsize,
    history: History,
    registers: BTreeMap<String, Known>,
}

impl Client<'_> {
    fn work(mut self, stop: &AtomicBool) -> History {
        let mut round = 0;
        while !stop.load(Ordering::Relaxed) {
            self.turn(round);
            round += 1;
        }
        self.history
    }

    fn turn(&mut self, round: usize) {
        let item_number = round / 7 % ITEMS + round / 7 / ELEMENTS_PER_ITEM * ITEMS;
        let key = format!("{}{item_number}", self.keys);
        match round % 7 {
            0 => self.add_to_cart(&item("carts", &key), round),
            1 => self.put_basket(&item("baskets", &key), round),
            2 => self.count(&item("counters", &key)),
            3 | 4 => self.write(&item("raw", &key), round),
            5 => self.read_set(&item(["carts", "baskets"][round / 7 % 2], &key)),
            _ => self.read_register(&item("raw", &key)),
        }
    }

    fn now_ms(&self) -> u64 {
        self.clock.now().monotonic_ms
    }

    /// Sends a request to the current node, skipping unreachable nodes. After a failure, later
    /// requests go to the next node.
    fn ask(&mut self, kind: &'static str, request: Request) -> (Outcome, Option<Reply>) {
        let mut answer = self.nodes[self.at].try_send(request.clone());
        for _ in 1..self.nodes.len() {
            if !matches!(answer, Err(ClientError::Unreachable { .. })) {
                break;
            }
            self.at = (self.at + 1) % self.nodes.len();
            answer = self.nodes[self.at].try_send(request.clone());
        }
        let (outcome, reply) = match answer {
            Ok(reply) => match reply.status.as_u16() {
                200 | 204 => (Outcome::Acknowledged, Some(reply)),
                404 if kind == "read" && reply.problem().code == "not_found" => {
                    (Outcome::Acknowledged, Some(reply))
                }
                // The request failed, but the write may still have been stored.
                503 | 504 | 507 | 500 => (Outcome::Unknown, Some(reply)),
                other => panic!("{other}: {:?}", reply.problem()),
            },
            Err(ClientError::Unreachable { .. }) => (Outcome::Failed, None),
            Err(_) => (Outcome::Unknown, None),
        };
        let tally = self.history.tally.entry(kind).or_default();
        if outcome == Outcome::Acknowledged {
            tally.0 += 1;
            self.acknowledged.fetch_add(1, Ordering::Relaxed);
        } else {
            tally.1 += 1;
            self.at = (self.at + 1) % self.nodes.len();
            // Back off briefly after a failure.
            thread::sleep(Duration::from_millis(5));
        }
        (outcome, reply)
    }

    fn add_to_cart(&mut self, path: &str, round: usize) {
        let element = format!("c{}-{round}", self.number);
        let body = json!({ "add": element }).to_string();
        let request = Request::post(format!("{path}/operations?{TIMEOUT}"), body);
        let (outcome, _) = self.ask("cart", request);
        self.note_addition(path, element, outcome);
    }

    fn put_basket(&mut self, path: &str, round: usize) {
        let element = format!("b{}-{round}", self.number);
        let body = json!({ &element: 1 }).to_string();
        let (outcome, _) = self.ask("basket", Request::put(format!("{path}?{TIMEOUT}"), body));
        self.note_addition(path, element, outcome);
    }

    fn note_addition(&mut self, path: &str, element: String, outcome: Outcome) {
        let ended_ms = self.now_ms();
        self.history.additions.push(Addition { path: path.to_owned(), element, outcome, ended_ms });
    }

    fn count(&mut self, path: &str) {
        let request = Request::post(format!("{path}/operations?{TIMEOUT}"), r#"{"add":1}"#);
        let (outcome, _) = self.ask("count", request);
        self.history.counts.push(Count { path: path.to_owned(), outcome });
    }

    fn write(&mut self, path: &str, round: usize) {
        let value = format!("w{}-{round}", self.number);
        let known = self.registers.get(path).cloned().unwrap_or_default();
        let mut request = Request::put(format!("{path}?{TIMEOUT}"), value.clone());
        if let Some(token) = &known.token {
            request = request.context(token).expect("a token");
        }
        let (outcome, reply) = self.ask("write", request);
        if let (Outcome::Acknowledged, Some(reply)) = (outcome, reply) {
            let mut saw = known.saw.clone();
            saw.insert(value.clone());
            let token = Some(reply.token());
            self.registers.insert(path.to_owned(), Known { token, saw });
        }
        self.history.writes.push(Write { path: path.to_owned(), value, saw: known.saw, outcome });
    }

    fn read_set(&mut self, path: &str) {
        let begun_ms = self.now_ms();
        let (outcome, reply) = self.ask("read", Request::get(format!("{path}?{TIMEOUT}")));
        if let (Outcome::Acknowledged, Some(reply)) = (outcome, reply) {
            self.history.set_reads.push(SetRead {
                path: path.to_owned(),
                begun_ms,
                found: elements(&reply),
            });
        }
    }

    fn read_register(&mut self, path: &str) {
        let request = Request::get(format!("{path}?siblings=true&{TIMEOUT}"));
        let (outcome, reply) = self.ask("read", request);
        if let (Outcome::Acknowledged, Some(reply)) = (outcome, reply)
            && reply.status == 200
        {
            let known = Known { token: Some(reply.token()), saw: register(&reply) };
            self.registers.insert(path.to_owned(), known);
        }
    }
}

/// Parses the elements of a set from a read response. A 404 is an empty set.
fn elements(reply: &Reply) -> BTreeSet<String> {
    match reply.status.as_u16() {
        404 => BTreeSet::new(),
        200 => match reply.document() {
            Value::Object(object) => object.keys().cloned().collect(),
            other => panic!("a cart is an object, not {other}"),
        },
        other => panic!("{other}: a cart folds; {:?}", reply.headers),
    }
}

/// Returns a register's sibling values, and asserts that their dots are unique.
fn register(reply: &Reply) -> BTreeSet<String> {
    let siblings = reply.siblings();
    let dots: BTreeSet<&str> = siblings.iter().map(|sibling| &*sibling.dot).collect();
    assert_eq!(dots.len(), siblings.len(), "a dot names two writes");
    values(&siblings)
        .into_iter()
        .map(|value| String::from_utf8(value.to_vec()).expect("text"))
        .collect()
}

/// Reads the final value of every item in the history through one node, with `r=all`.
pub fn read_all(http: &Http, history: &History) -> Final {
    let get = |path: &str, query: &str| http.get(&format!("{path}?r=all{query}"));
    let mut end = Final::default();
    for path in history.sets() {
        end.sets.insert(path.to_owned(), elements(&get(path, "")));
    }
    for path in history.registers() {
        let reply = get(path, "&siblings=true");
        let values = match reply.status.as_u16() {
            404 => BTreeSet::new(),
            _ => register(&reply.is(200)),
        };
        end.registers.insert(path.to_owned(), values);
    }
    for path in history.counters() {
        let reply = get(path, "");
        let counted = match reply.status.as_u16() {
            404 => 0,
            _ => reply.is(200).document().as_i64().expect("a number"),
        };
        end.counters.insert(path.to_owned(), counted);
    }
    end
}

/// Waits for convergence, checks the history against the state read through each node, and prints a
/// summary.
#[track_caller]
pub fn heal_and_judge(name: &str, cluster: &Cluster, history: &History) -> Verdict {
    let converged = super::heal::converge(cluster, history.paths());
    let mut verdict = Verdict::default();
    for node in &cluster.nodes {
        verdict = judge(history, &read_all(node.http(), history));
        assert!(
            verdict.wrong.is_empty(),
            "{}, as node {} sees it:\n{}",
            verdict,
            node.name,
            verdict.wrong.join("\n")
        );
    }
    let (operations, available) = history.availability();
    println!(
        "{name}: {operations} operations, {:.2} % went well; healed → converged {converged:?}; \
         {verdict}; {:?}",
        available * 100.0,
        history.tally
    );
    verdict
}
