//! Bank test: clients transfer money between accounts while nodes fail.
//!
//! Every read-only transaction, scan and point-in-time restore must show the same total balance. An
//! acknowledged transfer is applied exactly once, and a rejected transfer is never applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::derived::history::{History, Record};
use super::super::super::derived::{Derivation, Shelf};
use super::super::super::id::{ItemKey, Partition, TableId};
use super::super::super::range::KeyRange;
use super::super::super::request::{
    Ask, Attempt, Begin, Condition, Ends, Following, Item, Left, Listing, Name, Part as Shown,
    Refusal, Request, Response, Version,
};
use super::super::super::sabotage::Variant;
use super::super::super::transactions::{HOMES, MAX_PARTS, Part, Transaction};
use super::super::Event;
use super::outages::{is_done, put};
use super::rewinding::rewound;
use super::world::{BEGINNING_US, Plan, World};
use crate::tests::{assert_found, seeded_tests};

const TABLE: TableId = TableId(7);
const HISTORY: Shelf = Shelf([1; 8]);
const ACCOUNTS: u32 = 4;
const EACH: i64 = 100;
/// Time after which a client retries on another node, in milliseconds.
const TIMEOUT_MS: u64 = 2_000;

const PLAN: Plan = Plan { clients: 0, ..Plan::ROUGH };

fn account(number: u32) -> ItemKey {
    ItemKey::new(TABLE, format!("account {number}").as_bytes(), None)
}

fn write(value: &str, condition: Condition) -> Ask {
    Ask::Put {
        value: Bytes::copy_from_slice(value.as_bytes()),
        content_type: Arc::from("text/plain"),
        ends: Ends::Never,
        condition,
    }
}

fn amount(item: &Item) -> i64 {
    let text = std::str::from_utf8(&item.value).expect("it is text");
    text.parse().expect("it is a number")
}

/// The operation that a bank client is running.
#[derive(Clone, Debug)]
enum Task {
    /// Reads the two accounts of a planned transfer, or all accounts.
    Look(Vec<u32>),
    Move {
        number: u64,
    },
}

/// A client request that is retried until its outcome is known.
#[derive(Clone, Debug)]
struct Asked {
    task: Task,
    ask: Ask,
    partition: Partition,
    key: ItemKey,
    name: Name,
    sent_us: u64,
    attempts: u32,
    request: u64,
    until_ms: u64,
}

struct Bank {
    world: World,
    tellers: Vec<Option<Asked>>,
    moved: u64,
    done: BTreeSet<u64>,
    refused: BTreeSet<u64>,
    pictures: u64,
}

impl Bank {
    fn new(plan: Plan, seed: u64) -> Self {
        let mut bank = Bank {
            world: World::new(plan, seed),
            tellers: vec![None; 5],
            moved: 0,
            done: BTreeSet::new(),
            refused: BTreeSet::new(),
            pictures: 0,
        };
        loop {
            let parts = (0..ACCOUNTS).map(|number| {
                let put = write(&EACH.to_string(), Condition::None);
                bank.part(account(number), number, put)
            });
            let parts = parts.collect();
            let opening = bank.transaction(parts);
            if let Response::Transacted { is_done: true, .. } = bank.ask(opening, 20_000) {
                return bank;
            }
            assert!(bank.world.now_ms < 20_000, "the bank does not open");
        }
    }

    fn part(&self, key: ItemKey, number: u32, ask: Ask) -> Part {
        Part { partition: Partition(number % self.world.plan.partitions), key, ask }
    }

    fn transaction(&mut self, parts: Vec<Part>) -> Asked {
        let (partition, key) = (parts[0].partition, parts[0].key.clone());
        let ask = Ask::Transact(Box::new(Transaction { parts }));
        self.asked(Task::Look(Vec::new()), ask, partition, key)
    }

    fn asked(&mut self, task: Task, ask: Ask, partition: Partition, key: ItemKey) -> Asked {
        let name = u128::from(self.world.now_ms) << 64 | u128::from(self.world.dice.roll());
        Asked {
            task,
            ask,
            partition,
            key,
            name: Name(name.to_be_bytes()),
            sent_us: BEGINNING_US + self.world.now_ms * 1_000,
            attempts: 0,
            request: 0,
            until_ms: 0,
        }
    }

    /// Sends one attempt of the request to a random node. Schedules a retry if that node is down.
    fn send(&mut self, asked: &mut Asked) {
        let world = &mut self.world;
        asked.request = 1 + world.dice.roll() / 2;
        asked.until_ms = world.now_ms + TIMEOUT_MS + 500;
        let node = world.dice.below(world.plan.nodes as u64) as usize;
        if !world.is_up(node) {
            asked.until_ms = world.now_ms + 20;
            return;
        }
        asked.attempts += 1;
        let request = Request {
            partition: asked.partition,
            key: asked.key.clone(),
            ask: asked.ask.clone(),
            attempt: Attempt {
                name: asked.name,
                digest: 1,
                sent_us: asked.sent_us,
                is_first: asked.attempts == 1,
            },
        };
        let event = Event::Client {
            request: asked.request,
            ask: Arc::new(request),
            timeout_ms: TIMEOUT_MS,
        };
        let derivation = Derivation {
            table: TABLE,
            revision: 1,
            history: Some(History { shelf: HISTORY, for_us: 3_600_000_000 }),
            indexes: Vec::new(),
        };
        world.step(node, Event::Derive(vec![Arc::new(derivation)]));
        world.step(node, event);
    }

    /// Retries the request until it is not rejected, and returns the response. Panics after
    /// `timeout_ms`.
    fn ask(&mut self, mut asked: Asked, for_ms: u64) -> Response {
        let until_ms = self.world.now_ms + for_ms;
        while self.world.now_ms < until_ms {
            self.send(&mut asked);
            while self.world.now_ms < asked.until_ms {
                self.world.run_until(self.world.now_ms + 1);
                match self.world.responses.remove(&asked.request) {
                    None => {}
                    Some(Response::Refused(_)) => break,
                    Some(response) => return response,
                }
            }
        }
        panic!("there is no answer to {asked:?}");
    }

    /// Generates a client's next read: a scan, or a read-only transaction on two or all accounts.
    fn next(&mut self) -> Asked {
        let partitions = self.world.plan.partitions;
        let lot = self.world.dice.below(10);
        if lot == 0 && partitions == 1 {
            let list = Ask::List(Listing {
                range: KeyRange::of_table(TABLE),
                reverse: false,
                limit: 100,
                max_bytes: 10_000,
                part: Shown::Values,
                background: false,
            });
            return self.asked(Task::Look(Vec::new()), list, Partition(0), account(0));
        }
        let first = self.world.dice.below(u64::from(ACCOUNTS)) as u32;
        let second = (first + 1 + self.world.dice.below(u64::from(ACCOUNTS) - 1) as u32) % ACCOUNTS;
        let looked_at = match lot {
            0..5 => (0..ACCOUNTS).collect(),
            _ => vec![first, second],
        };
        let gets = looked_at.iter();
        let gets = gets.map(|number| self.part(account(*number), *number, Ask::Get));
        let mut asked = self.transaction(gets.collect());
        asked.task = Task::Look(looked_at);
        asked
    }

    /// Records or checks a response. Returns the transfer that follows a read of two accounts, and
    /// otherwise `None`.
    fn take(&mut self, asked: &Asked, response: Response) -> Result<Option<Asked>, String> {
        let items = match (&asked.task, response) {
            (_, Response::Refused(refusal)) => {
                if let Task::Move { number } = &asked.task {
                    let is_known = refusal == Refusal::Busy && asked.attempts == 1;
                    is_known.then(|| self.refused.insert(*number));
                }
                return Ok(None);
            }
            (Task::Move { number }, Response::Transacted { is_done, .. }) => {
                match is_done {
                    true => self.done.insert(*number),
                    false if asked.attempts == 1 => self.refused.insert(*number),
                    false => false,
                };
                return Ok(None);
            }
            (_, Response::Listed(listed)) => {
                let items = listed.items.into_iter();
                let accounts = (0..ACCOUNTS).map(account).collect::<BTreeSet<ItemKey>>();
                let items = items.filter(|(key, _)| accounts.contains(key));
                items.map(|(_, item)| item).collect()
            }
            (_, Response::Transacted { answers, .. }) => {
                let items = answers.into_iter().map(|answer| match answer {
                    Some(Response::Item(Some(item))) => Ok(item),
                    other => Err(format!("an account is {other:?}")),
                });
                items.collect::<Result<Vec<Item>, String>>()?
            }
            (_, other) => return Err(format!("{other:?}")),
        };
        if items.len() == ACCOUNTS as usize {
            self.pictures += 1;
            let sum: i64 = items.iter().map(amount).sum();
            return match sum == EACH * i64::from(ACCOUNTS) {
                true => Ok(None),
                false => Err(format!("the accounts add up to {sum}: {items:?}")),
            };
        }
        let Task::Look(accounts) = &asked.task else {
            return Ok(None);
        };
        let (&[from, to], [first, second]) = (&accounts[..], &items[..]) else {
            return Err(format!("a list has {} accounts", items.len()));
        };
        self.moved += 1;
        let (number, by) = (self.moved, 1 + self.world.dice.below(30) as i64);
        let is = |version: Version| Condition::Is(vec![version]);
        let moved =
            |item: &Item, by: i64| write(&(amount(item) + by).to_string(), is(item.version));
        let journal = ItemKey::new(TABLE, format!("move {number}").as_bytes(), None);
        let parts = vec![
            self.part(account(from), from, moved(first, -by)),
            self.part(account(to), to, moved(second, by)),
            self.part(journal, number as u32, write("done", Condition::Absent)),
        ];
        let mut asked = self.transaction(parts);
        asked.task = Task::Move { number };
        Ok(Some(asked))
    }

    /// Runs all clients until `until_ms`. Idle clients start new requests only if `starts_requests`
    /// is set.
    fn work(&mut self, until_ms: u64, begins: bool) -> Result<(), String> {
        while self.world.now_ms < until_ms {
            self.world.run_until(self.world.now_ms + 1);
            for teller in 0..self.tellers.len() {
                let Some(mut asked) = self.tellers[teller].take() else {
                    if begins && self.world.dice.happens(50) {
                        let mut asked = self.next();
                        self.send(&mut asked);
                        self.tellers[teller] = Some(asked);
                    }
                    continue;
                };
                let response = self.world.responses.remove(&asked.request);
                let maybe = Refusal::QuorumUnmet { may_be_done: true };
                let is_open = match &response {
                    None => self.world.now_ms >= asked.until_ms,
                    Some(Response::Refused(refusal)) => *refusal == maybe,
                    Some(_) => false,
                };
                if is_open {
                    self.send(&mut asked);
                    self.tellers[teller] = Some(asked);
                    continue;
                }
                let Some(response) = response else {
                    self.tellers[teller] = Some(asked);
                    continue;
                };
                if let Some(mut next) = self.take(&asked, response)? {
                    self.send(&mut next);
                    self.tellers[teller] = Some(next);
                }
            }
        }
        Ok(())
    }

    /// Heals all faults, then checks the final state against the responses that clients received.
    fn close(&mut self) -> Result<(), String> {
        self.world.finish();
        self.work(self.world.now_ms + 10_000, false)?;
        let left = self.tellers.iter().flatten().next();
        if let Some(left) = left {
            return Err(format!("a teller still waits: {left:?}"));
        }
        let mut journal = BTreeMap::new();
        for partition in 0..self.world.plan.partitions {
            let copies = self.world.nodes.iter();
            let copies = copies.filter_map(|node| node.store.groups.get(&Partition(partition)));
            let newest = copies
                .filter(|copy| copy.lack.is_none())
                .max_by_key(|copy| copy.state.applied)
                .ok_or("there is no copy")?;
            for (key, item) in &newest.items {
                let (_, name, _) = key.parts();
                if item.content_type.starts_with('\u{1}') {
                    return Err(format!("a claim is left: {key:?}"));
                }
                if key.table() != HOMES {
                    journal.insert(String::from_utf8_lossy(&name).into_owned(), item.clone());
                }
            }
        }
        let accounts = journal.iter().filter(|(key, _)| key.starts_with("account"));
        let sum: i64 = accounts.map(|(_, item)| amount(item)).sum();
        if sum != EACH * i64::from(ACCOUNTS) {
            return Err(format!("in the end there is {sum}"));
        }
        let has = |number: &&u64| journal.contains_key(&format!("move {number}"));
        if let Some(lost) = self.done.iter().find(|number| !has(number)) {
            return Err(format!("move {lost} was called done, and is not"));
        }
        if let Some(done) = self.refused.iter().find(has) {
            return Err(format!("move {done} was refused, and is done"));
        }
        let now = |number| (account(number), journal[&format!("account {number}")].clone());
        self.restore_each_moment(&(0..ACCOUNTS).map(now).collect())
    }

    /// Reads all history records of a Raft group, with their timestamps.
    fn history(&mut self, partition: Partition) -> Vec<(u64, Record)> {
        let (mut records, mut begin) = (Vec::new(), Begin::Start);
        loop {
            let following = Following { begin, limit: 100, max_bytes: 100_000 };
            let ask = Ask::History(HISTORY, following);
            let asked = self.asked(Task::Look(Vec::new()), ask, partition, account(0));
            let Response::Followed(page) = self.ask(asked, 20_000) else {
                panic!("the history of {partition:?} cannot be read");
            };
            for changed in page.changes {
                let Left::Item(row) = changed.left else { panic!("{changed:?}") };
                records.push((changed.at_us, Record::read(&row.value).expect("a record")));
            }
            if page.done {
                return records;
            }
            begin = Begin::After(page.reached);
        }
    }

    /// Restores the accounts to the timestamp of every history record, and checks the total
    /// balance.
    fn restore_each_moment(&mut self, accounts: &BTreeMap<ItemKey, Item>) -> Result<(), String> {
        let groups = (0..self.world.plan.partitions).map(Partition);
        let records: Vec<_> = groups.flat_map(|group| self.history(group)).collect();
        // Each transfer writes three records, and the initial deposit writes one per account.
        if records.len() < 3 * self.done.len() + ACCOUNTS as usize {
            return Err(format!("the history has only {} records", records.len()));
        }
        for at_us in records.iter().map(|(at_us, _)| *at_us).collect::<BTreeSet<_>>() {
            let then = rewound(accounts, &records, at_us);
            let sum: i64 = then.values().map(amount).sum();
            // With clock skew a transfer can predate the initial deposit. Both are then undone,
            // leaving no accounts.
            if sum != EACH * i64::from(ACCOUNTS) && !then.is_empty() {
                return Err(format!("as of {at_us} the accounts add up to {sum}: {then:?}"));
            }
        }
        Ok(())
    }
}

/// Runs one simulation. Returns the numbers of committed transfers and snapshot reads, or the
/// violation.
fn play(plan: Plan, seed: u64) -> Result<(usize, u64), String> {
    let mut bank = Bank::new(plan, seed);
    bank.world.begin();
    let until_ms = bank.world.now_ms + 5_000;
    let result = bank.work(until_ms, true).and_then(|()| bank.close());
    if let (Err(_), Some(trace)) = (&result, bank.world.trace.take()) {
        println!("{}", trace.join("\n"));
    }
    result.map_err(|why| format!("seed {seed}: {why}"))?;
    Ok((bank.done.len(), bank.pictures))
}

fn plan_of(seed: u64) -> Plan {
    Plan {
        partitions: 1 + (seed % 3) as u32,
        // Write intents must survive when a Raft group moves to other nodes.
        nodes: if seed % 4 == 3 { 5 } else { 4 },
        moves: seed % 4 == 3,
        ..PLAN
    }
}

fn no_fault_makes_or_loses_money(seeds: Range<u64>) {
    let (mut done, mut pictures) = (0, 0);
    for seed in seeds.clone() {
        let of_run = play(plan_of(seed), seed).unwrap_or_else(|error| panic!("{error}"));
        (done, pictures) = (done + of_run.0, pictures + of_run.1);
    }
    let runs = seeds.count();
    println!("{done} moves and {pictures} pictures in {runs} runs");
    assert!(done > 5 * runs && pictures > 10 * runs as u64);
}
seeded_tests!(no_fault_makes_or_loses_money, quick: 2, full: 20);

#[test]
fn a_quiet_bank_moves_much() {
    let plan = Plan { partitions: 2, ..Plan::CALM };
    let plan = Plan { clients: 0, ..plan };
    let (done, pictures) = play(plan, 1).unwrap_or_else(|error| panic!("{error}"));
    assert!(done > 50 && pictures > 100, "{done} moves, {pictures} pictures");
}

#[test]
#[ignore = "full tier"]
fn broken_transactions_are_noticed() {
    for variant in [
        Variant::PictureTakenOnce,
        Variant::PictureIgnoresClaims,
        Variant::ClaimDroppedUndecided,
        Variant::ClaimSettledBlindly,
    ] {
        assert_found(variant, 0..100, |seed| play(plan_of(seed), seed).err());
    }
}

#[test]
fn a_write_waits_for_a_claim_and_then_comes_through() {
    let mut bank = Bank::new(Plan { clients: 0, ..Plan::CALM }, 3);
    // Crash the coordinator in the middle of a transaction.
    let parts = (0..ACCOUNTS).map(|number| bank.part(account(number), number, put("0")));
    let parts = parts.collect();
    let mut asked = bank.transaction(parts);
    bank.send(&mut asked);
    let has_claim = |world: &World| {
        let copies = world.nodes.iter().flat_map(|node| node.store.groups.values());
        let mut items = copies.flat_map(|copy| copy.items.values());
        items.any(|item| item.content_type.starts_with('\u{1}'))
    };
    while !has_claim(&bank.world) {
        bank.world.run_until(bank.world.now_ms + 1);
    }
    let coordinates = |world: &World, node: usize| {
        let groups = world.nodes[node].groups.as_ref();
        groups.is_some_and(|groups| groups.transacting.is_busy())
    };
    let node = (0..3).find(|node| coordinates(&bank.world, *node)).expect("somebody is at it");
    bank.world.crash(node);
    let begun_ms = bank.world.now_ms;
    let key = account(1);
    let put = write("7", Condition::None);
    let asked = bank.asked(Task::Look(Vec::new()), put, Partition(1), key);
    let told = bank.ask(asked, 20_000);
    assert!(is_done(&told), "{told:?}");
    let for_ms = bank.world.now_ms - begun_ms;
    assert!(for_ms < 5_000, "it took {for_ms} ms");
    assert_eq!(MAX_PARTS, 100);
}
