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
//! `KINFOLD_FAULTS_MINUTES=60 cargo test --test program -- faults::strict --nocapture` runs for an
//! hour. `KINFOLD_FAULTS_SEED` overrides the default seed of 1.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use kinfold::clock::{Clock, Dice, SystemClock};
use kinfold::protocol::sabotage;
use kinfold_strict::history::{Asked, Operation, Told, check};
use kinfold_strict::request::{Condition, Verdict, Version};

use super::isolation::isolated;
use super::network::{NEEDS, Network};
use super::shim::{Shim, available};
use super::strict_faults::{CHAPTER, Fault, Faults, NODES};
use crate::common::http::with;
use crate::common::{
    Expect, Http, Launch, Node, Plan, Reply, Request, eventually, item, skipped, until,
};

/// Number of concurrent clients. It exceeds the number of items, so that clients contend.
const CLIENTS: usize = 6;
const ITEMS: u64 = 3;
/// Client-side timeout, which is longer than the server-side `timeout_ms`.
const PATIENCE: Duration = Duration::from_secs(4);
const TIMEOUT: &str = "timeout_ms=2500";
/// Number of requests that must complete during each fault that leaves a majority, and again after
/// it.
const BETWEEN: usize = 40;

/// State shared by all client threads in a round.
pub struct Shared {
    clock: SystemClock,
    known: AtomicUsize,
    /// The round number, which is part of each item's key.
    chapter: u64,
    is_over: AtomicBool,
}

impl Shared {
    /// Returns the time in microseconds, precise enough that sequential operations rarely appear
    /// concurrent.
    fn now(&self) -> u64 {
        self.clock.now().wall_us
    }

    /// Waits until clients have completed [`OPS_BETWEEN_FAULTS`] more requests.
    #[track_caller]
    pub fn get_on(&self) {
        let enough = self.known.load(Ordering::Relaxed) + BETWEEN;
        until("clients get on", || self.known.load(Ordering::Relaxed) >= enough);
    }
}

/// A client that records its history, and fails over to the next node when a request has no
/// definite result.
struct Client<'s> {
    shared: &'s Shared,
    number: usize,
    at: usize,
    dice: Dice,
    /// The latest version and ETag that this client observed for each item.
    seen: BTreeMap<String, (Version, String)>,
    histories: Histories,
}

fn version(reply: &Reply) -> Option<Version> {
    let version = reply.header("kinfold-version")?;
    Some(Version(version.parse().expect("a whole number")))
}

/// Converts a response to an operation result, or `None` for an error. The flag is true if the
/// error guarantees that the request was not applied.
fn told(asked: &Asked, reply: &Reply) -> (Option<Told>, bool) {
    let made = || version(reply).expect("an answer names the version");
    let told = match (asked, reply.status.as_u16()) {
        (Asked::Get, 200) => Told::Item(Some((made(), reply.body.clone()))),
        (_, 404) if reply.text().contains("no_such_table") => {
            panic!("a node that is ready does not know the table: {}", reply.text())
        }
        (Asked::Get, 404) => Told::Item(None),
        (_, 200 | 204) => Told::Verdict(Verdict::Done { version: made() }),
        (_, 404) => Told::Verdict(Verdict::NotFound),
        (_, 412) => Told::Verdict(Verdict::Unmet { version: version(reply) }),
        (_, 503) => return (None, reply.text().contains(r#""stored":"no""#)),
        (_, 504) => return (None, false),
        // After a clock jump, the node may consider the request too old to deduplicate.
        (_, 409) if reply.text().contains("outcome_forgotten") => return (None, false),
        // The leader's disk is full and no new leader has been elected yet.
        (_, 507) => return (None, reply.text().contains(r#""stored":"no""#)),
        (_, other) => panic!("{other}: {}", reply.text()),
    };
    (Some(told), false)
}

impl Client<'_> {
    fn work(mut self, nodes: &[Http]) -> Histories {
        let mut turn = 0;
        while !self.shared.is_over.load(Ordering::Relaxed) {
            turn += 1;
            let key = format!("{}-{}", self.shared.chapter, self.dice.next_u64() % ITEMS);
            let (asked, request) = self.next(&key, turn);
            let begun = self.shared.now();
            let answer = nodes[self.at].try_send(request);
            let ended = self.shared.now();
            let (told, is_undone) = match &answer {
                Ok(reply) => told(&asked, reply),
                Err(_) => (None, false),
            };
            match &told {
                Some(_) => {
                    self.shared.known.fetch_add(1, Ordering::Relaxed);
                    self.remember(&key, answer.as_ref().expect("it was read"));
                }
                None => {
                    self.at = (self.at + 1) % nodes.len();
                    thread::sleep(Duration::from_millis(5));
                }
            }
            if told.is_some() || !is_undone && asked != Asked::Get {
                self.histories.entry(key).or_default().push(Operation {
                    client: format!("client {}", self.number),
                    begun,
                    ask: asked,
                    answer: told.map(|told| (ended, told)),
                });
            }
        }
        self.histories
    }

    /// Picks a random operation on an item and builds its HTTP request.
    fn next(&mut self, key: &str, turn: usize) -> (Asked, Request) {
        let path = format!("{}?{TIMEOUT}", item("stock", key));
        let roll = self.dice.next_u64() % 20;
        let (condition, header) = match (roll % 4, self.seen.get(key)) {
            (0, Some((version, tag))) => {
                (Condition::Is(vec![*version]), Some(("if-match", tag.clone())))
            }
            (1, _) => (Condition::Absent, Some(("if-none-match", "*".to_owned()))),
            (2, _) => (Condition::Exists, Some(("if-match", "*".to_owned()))),
            _ => (Condition::None, None),
        };
        let (asked, request) = match roll {
            0..8 => return (Asked::Get, Request::get(path)),
            8..16 => {
                let value = format!("{}-{turn}", self.number);
                let request = Request::put(path, value.clone());
                let value = Bytes::from(value);
                (Asked::Put { value, condition }, request)
            }
            _ if condition == Condition::Absent => return (Asked::Get, Request::get(path)),
            _ => (Asked::Delete { condition }, Request::delete(path)),
        };
        match header {
            Some((name, value)) => (asked, with(request, name, &value)),
            None => (asked, request),
        }
    }

    fn remember(&mut self, key: &str, reply: &Reply) {
        if let (Some(version), Some(tag)) = (version(reply), reply.header("etag")) {
            self.seen.insert(key.to_owned(), (version, tag.to_owned()));
        }
    }
}

/// The operation history of each item, keyed by item key.
type Histories = BTreeMap<String, Vec<Operation>>;

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn seed() -> u64 {
    let seed = number_in("KINFOLD_FAULTS_SEED").unwrap_or(1);
    println!("KINFOLD_FAULTS_SEED={seed}");
    seed
}

/// Runs clients on new items while injecting the scheduled faults, then reads each item once more.
/// Returns the histories.
fn play(faults: &mut Faults<'_>, chapter: u64, what: &[Fault]) -> Histories {
    let cluster = faults.cluster;
    let shared = Shared {
        clock: SystemClock::new(),
        known: AtomicUsize::new(0),
        chapter,
        is_over: AtomicBool::new(false),
    };
    let mut histories = Histories::new();
    thread::scope(|scope| {
        let start = |number: usize| {
            let client = Client {
                shared: &shared,
                number,
                at: number % NODES,
                dice: Dice::from_seed(faults.dice.next_u64()),
                seen: BTreeMap::new(),
                histories: BTreeMap::new(),
            };
            let http = |node: &Node| Http::with_timeout(&node.address(), PATIENCE);
            let nodes: Vec<Http> = cluster.nodes.iter().map(http).collect();
            scope.spawn(move || client.work(&nodes))
        };
        let clients: Vec<_> = (0..CLIENTS).map(start).collect();
        let over = Over(&shared.is_over);
        shared.get_on();
        what.iter().for_each(|fault| faults.play(&shared, *fault));
        drop(over);
        for client in clients {
            for (key, operations) in client.join().expect("a client") {
                histories.entry(key).or_default().extend(operations);
            }
        }
    });
    for (key, operations) in &mut histories {
        let begun = shared.now();
        let told = eventually("the item is read", || {
            let reply = cluster.at(0).try_send(Request::get(item("stock", key)));
            let reply = reply.map_err(|error| error.to_string())?;
            told(&Asked::Get, &reply).0.ok_or_else(|| reply.text())
        });
        operations.push(Operation {
            client: "the last reader".to_owned(),
            begun,
            ask: Asked::Get,
            answer: Some((shared.now(), told)),
        });
    }
    histories
}

/// Returns an error naming the first item whose history is not linearizable.
fn judge(histories: &Histories) -> Result<(), String> {
    histories.iter().try_for_each(|(key, operations)| {
        let unknown = operations.iter().filter(|one| one.answer.is_none()).count();
        println!("{key}: {} operations, {unknown} unknown", operations.len());
        check(operations).map_err(|impossible| format!("item {key}: {impossible}"))
    })
}

#[test]
fn one_order_explains_all_answers() {
    const TEST: &str = "strict::one_order_explains_all_answers";
    if !isolated(TEST, NEEDS) {
        return;
    }
    let network = Network::new(NODES);
    let cluster = network.prepare(Plan::default());
    let mut shims = Vec::new();
    if available() {
        for (index, node) in cluster.nodes.iter().enumerate() {
            shims.push(Shim::with(node, cluster.dir(), network.under(index)));
        }
    }
    let mut faults = Faults::new(&cluster, network, shims, seed());
    let clock = SystemClock::new();
    let until_ms = number_in("KINFOLD_FAULTS_MINUTES").unwrap_or(0) * 60_000;
    for chapter in 0.. {
        let histories = play(&mut faults, chapter, &CHAPTER);
        judge(&histories).unwrap_or_else(|error| panic!("{error}"));
        if clock.now().monotonic_ms >= until_ms {
            break;
        }
    }
}

/// With the planted bug, a leader acknowledges writes before they are committed, and loses them
/// when it is partitioned.
#[test]
fn a_broken_build_is_found() {
    const TEST: &str = "strict::a_broken_build_is_found";
    /// Roughly one partition in three isolates a leader that has a write in flight.
    const MOST_CUTS: u64 = 100;
    if !sabotage::ARE_BUILT_IN {
        return skipped("planted bugs need debug assertions");
    }
    if !isolated(TEST, NEEDS) {
        return;
    }
    let network = Network::new(NODES);
    let cluster = network.prepare(Plan::default());
    for (index, node) in cluster.nodes.iter().enumerate() {
        node.set_launch(Launch {
            under: network.under(index),
            env: vec![("KINFOLD_BROKEN".into(), "AnsweredUncommitted".into())],
            ..Launch::default()
        });
    }
    let mut faults = Faults::new(&cluster, network, Vec::new(), seed());
    let cut = |chapter| judge(&play(&mut faults, chapter, &[Fault::Alone])).err();
    let found = (0..MOST_CUTS).find_map(cut);
    println!("{}", found.expect("the check finds a lost write"));
}

/// Stops the client threads when dropped, including on panic.
struct Over<'s>(&'s AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
