//! Simulated clients of the strict table. Register clients read and conditionally write single
//! items; bank clients transfer money between accounts in transactions. A request without a
//! response is retried on a random node.
//!
//! Checked guarantees: the history of each item is linearizable; the balances in every read-only
//! transaction sum to zero; a healed cluster responds to every request and accepts a write to every
//! item.

use bytes::Bytes;

use super::super::coverage::Check;
use super::super::{Violation, World};
use super::{ACCOUNTS, Place, REGISTERS};
use crate::clock::Dice;
use crate::protocol::effect::RequestId;
use crate::protocol::groups::StrictItem;
use crate::protocol::strict::history::{self, Asked, Operation, Told};
use crate::protocol::strict::request::{
    Ask, Attempt, Condition, Ends, Item, Name, Refusal, Response, Verdict, Version,
};
use crate::protocol::strict::transactions::{Part, Transaction};

/// Number of clients that read and write single items.
const WRITERS: usize = 4;
/// Number of clients that transfer money between accounts.
const TELLERS: usize = 2;
/// Server-side request timeout. The client waits slightly longer.
const TIMEOUT_MS: u64 = 2_000;
const PATIENCE_MS: u64 = TIMEOUT_MS + 200;
/// The client abandons one in this many attempts early, while the attempt is still in flight.
const IMPATIENT_ONE_IN: u64 = 10;
/// Maximum time that a healed cluster may take to respond.
const ANSWERS_WITHIN_MS: u64 = 60_000;
const STEP_MS: u64 = 20;

/// Invariant number under which strict-table consistency violations are reported.
const ONE_ORDER: u8 = 11;

/// A request that a client retries until it gets a response.
struct Task {
    /// Index of the target item, or of a transaction's first item.
    item: usize,
    ask: Ask,
    attempt: Attempt,
    begun: u64,
    /// Request id and client-side deadline of the latest attempt.
    awaited: Option<(RequestId, u64)>,
    /// Whether an earlier attempt may have been applied or may still be in flight.
    may_be_done: bool,
}

#[derive(Default)]
struct Client {
    task: Option<Task>,
    /// The latest version that this client observed for each register.
    seen: [Option<Version>; REGISTERS],
    /// The accounts as returned by this bank client's latest read-only transaction.
    picture: Option<Vec<Option<Item>>>,
}

/// All simulated clients of the strict table, with the operation history of each register.
pub struct StrictClients {
    dice: Dice,
    clients: Vec<Client>,
    histories: [Vec<Operation>; REGISTERS],
    /// Logical clock that gives every invocation and response a unique timestamp.
    moment: u64,
    /// Describes the first snapshot whose account balances did not sum to zero.
    wrong_picture: Option<String>,
    /// Number of requests that completed with a definite read or write result.
    pub answered: u64,
}

fn put(value: String, condition: Condition) -> Ask {
    Ask::Put {
        value: Bytes::from(value),
        content_type: "text/plain".into(),
        ends: Ends::Never,
        condition,
    }
}

fn unchanged(version: Option<Version>) -> Condition {
    version.map_or(Condition::Absent, |version| Condition::Is(vec![version]))
}

/// Returns an account's balance, which may be negative. An unwritten account has balance 0.
fn balance(account: Option<&Item>) -> i64 {
    account.map_or(0, |item| {
        let text = String::from_utf8_lossy(&item.value);
        text.parse().expect("tellers write numbers")
    })
}

fn transaction(places: &[Place], parts: impl Iterator<Item = (usize, Ask)>) -> Ask {
    let part = |(account, ask): (usize, Ask)| {
        let (partition, key) = places[REGISTERS + account].clone();
        Part { partition, key, ask }
    };
    let parts = parts.map(part).collect();
    Ask::Transact(Box::new(Transaction { parts }))
}

fn picture(places: &[Place]) -> Ask {
    transaction(places, (0..ACCOUNTS).map(|account| (account, Ask::Get)))
}

impl StrictClients {
    /// Creates the strict table and its clients. The cluster must already have formed.
    pub fn new(seed: u64, world: &mut World) -> Result<Self, String> {
        world.make_strict_table()?;
        Ok(StrictClients {
            dice: Dice::from_seed(seed ^ 0x7374_7269_6374_2121),
            clients: (0..WRITERS + TELLERS).map(|_| Client::default()).collect(),
            histories: Default::default(),
            moment: 0,
            wrong_picture: None,
            answered: 0,
        })
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.dice.next_u64() % bound as u64) as usize
    }

    /// Handles received responses and retries timed-out requests. With `start_new_requests`, idle
    /// clients may also start a request.
    pub fn step(&mut self, world: &mut World, begins: bool) {
        let mut responses = std::mem::take(&mut world.strict_responses);
        for client in 0..self.clients.len() {
            let Some(mut task) = self.clients[client].task.take() else {
                if begins && self.below(2) == 0 {
                    let (item, ask) = self.choose(client, &world.strict_places);
                    self.begin(world, client, item, ask);
                }
                continue;
            };
            if let Some((request, until_ms)) = task.awaited {
                let response = responses.remove(&request);
                if response.is_some() || world.now_ms >= until_ms {
                    task.awaited = None;
                }
                match response {
                    Some(response) if self.ends(client, &mut task, &response) => continue,
                    Some(_) => {}
                    None => task.may_be_done |= task.awaited.is_none(),
                }
            }
            if task.awaited.is_none() {
                self.send(world, &mut task);
            }
            self.clients[client].task = Some(task);
        }
    }

    /// Picks a client's next request at random. Returns the item index and the request.
    fn choose(&mut self, client: usize, places: &[Place]) -> (usize, Ask) {
        if client >= WRITERS {
            let Some(seen) = self.clients[client].picture.take() else {
                return (REGISTERS, picture(places));
            };
            let from = self.below(ACCOUNTS);
            let to = (from + 1 + self.below(ACCOUNTS - 1)) % ACCOUNTS;
            let amount = 1 + self.below(100) as i64;
            let parts = [(from, -amount), (to, amount)].map(|(account, more)| {
                let item = seen[account].as_ref();
                let condition = unchanged(item.map(|item| item.version));
                (account, put((balance(item) + more).to_string(), condition))
            });
            return (REGISTERS + from, transaction(places, parts.into_iter()));
        }
        let item = self.below(REGISTERS);
        let condition = match self.below(6) {
            0 | 1 => Condition::None,
            2 => Condition::Exists,
            3 => Condition::Absent,
            _ => unchanged(self.clients[client].seen[item]),
        };
        let ask = match self.below(10) {
            0..4 => Ask::Get,
            4 => Ask::GetStale,
            5 => Ask::Delete { condition },
            _ => put(format!("{client}/{}", self.moment), condition),
        };
        (item, ask)
    }

    fn begin(&mut self, world: &mut World, client: usize, item: usize, ask: Ask) {
        self.moment += 1;
        let name = u128::from(self.moment) << 64 | u128::from(self.dice.next_u64());
        let mut task = Task {
            item,
            ask,
            attempt: Attempt {
                name: Name(name.to_be_bytes()),
                digest: 1,
                sent_us: 0,
                is_first: true,
            },
            begun: self.moment,
            awaited: None,
            may_be_done: false,
        };
        self.send(world, &mut task);
        self.clients[client].task = Some(task);
    }

    /// Sends or retries a request on a random node. Does nothing if that node is down.
    fn send(&mut self, world: &mut World, task: &mut Task) {
        let node = self.below(world.len());
        let Some(machine) = world.machine(node) else {
            return;
        };
        if task.attempt.is_first {
            // Use the node's cluster time, which real clients learn from responses.
            task.attempt.sent_us = machine.shared_us(world.now(node));
        }
        let (partition, key) = world.strict_places[task.item].clone();
        let item = StrictItem {
            partition,
            key,
            ask: task.ask.clone(),
            attempt: Some(task.attempt),
            timeout_ms: TIMEOUT_MS,
        };
        let Some(request) = world.ask_strict(node, item) else {
            return;
        };
        task.attempt.is_first = false;
        let patience_ms = match self.dice.next_u64() % IMPATIENT_ONE_IN {
            0 => self.below(100) as u64,
            _ => PATIENCE_MS,
        };
        task.awaited = Some((request, world.now_ms + patience_ms));
    }

    /// Handles the response to a request's latest attempt. Returns false if the request must be
    /// retried.
    fn ends(&mut self, client: usize, task: &mut Task, response: &Response) -> bool {
        let told = match response {
            Response::Refused(Refusal::OutcomeForgotten) => None,
            Response::Refused(refusal) => {
                assert_ne!(*refusal, Refusal::KeyReused, "no name is used twice");
                task.may_be_done |= *refusal == Refusal::QuorumUnmet { may_be_done: true };
                // After a definite rejection, the client gives up half of the time instead of
                // retrying.
                return !task.may_be_done && self.below(2) == 0;
            }
            Response::Item(item) => {
                let item = item.clone().map(|item| (item.version, item.value));
                Some(Told::Item(item))
            }
            Response::Written { verdict, .. } => Some(Told::Verdict(verdict.clone())),
            Response::Transacted { answers, .. } => {
                if task.ask.is_read() {
                    self.on_picture(client, answers);
                }
                self.answered += 1;
                return true;
            }
            other => unreachable!("nobody asked for {other:?}"),
        };
        self.record(client, task, told);
        true
    }

    fn on_picture(&mut self, client: usize, answers: &[Option<Response>]) {
        let item = |answer: &Option<Response>| match answer {
            Some(Response::Item(item)) => item.clone(),
            other => unreachable!("a picture has items, not {other:?}"),
        };
        let accounts: Vec<Option<Item>> = answers.iter().map(item).collect();
        if accounts.iter().map(|it| balance(it.as_ref())).sum::<i64>() != 0 {
            let wrong = || format!("the accounts do not add up: {accounts:?}");
            self.wrong_picture.get_or_insert_with(wrong);
        }
        self.clients[client].picture = Some(accounts);
    }

    /// Appends a single-item operation to the item's history. `outcome` is `None` if the result is
    /// indeterminate.
    fn record(&mut self, client: usize, task: &Task, told: Option<Told>) {
        let ask = match task.ask.clone() {
            Ask::Get | Ask::GetStale => Asked::Get,
            Ask::Put { value, condition, .. } => Asked::Put { value, condition },
            Ask::Delete { condition } => Asked::Delete { condition },
            _ => return,
        };
        self.moment += 1;
        self.answered += u64::from(told.is_some());
        self.clients[client].seen[task.item] = match &told {
            Some(Told::Item(Some((version, _))) | Told::Verdict(Verdict::Done { version })) => {
                Some(*version)
            }
            Some(Told::Verdict(Verdict::Unmet { version })) => *version,
            _ => None,
        };
        let is_stale = task.ask == Ask::GetStale;
        self.histories[task.item].push(Operation {
            client: format!("client {client}"),
            begun: if is_stale { 0 } else { task.begun },
            ask,
            answer: told.map(|told| (self.moment, told)),
        });
    }

    /// Runs the simulation until no client has a pending request. Fails on timeout.
    fn finish(&mut self, world: &mut World) -> Result<(), String> {
        let until_ms = world.now_ms + ANSWERS_WITHIN_MS;
        while let Some(task) = self.clients.iter().find_map(|it| it.task.as_ref()) {
            if world.now_ms >= until_ms {
                return Err(format!("a healed cluster does not answer {:?}", task.ask));
            }
            world.run(STEP_MS);
            self.step(world, false);
        }
        Ok(())
    }

    /// Retries a request on a healed cluster until it is not rejected. Fails on timeout.
    fn insist(&mut self, world: &mut World, item: usize, ask: &Ask) -> Result<(), String> {
        let (answered, until_ms) = (self.answered, world.now_ms + ANSWERS_WITHIN_MS);
        while self.answered == answered {
            if world.now_ms >= until_ms {
                return Err(format!("a healed cluster refuses {ask:?}"));
            }
            self.begin(world, 0, item, ask.clone());
            self.finish(world)?;
        }
        Ok(())
    }

    /// Reads all registers and accounts in a healed cluster. With `include_writes`, also writes
    /// each register.
    fn use_all(&mut self, world: &mut World, writes: bool) -> Result<(), String> {
        self.finish(world)?;
        for item in 0..REGISTERS {
            self.insist(world, item, &Ask::Get)?;
            if writes {
                self.insist(world, item, &put("last".to_owned(), Condition::None))?;
            }
        }
        self.insist(world, REGISTERS, &picture(&world.strict_places))
    }

    /// Checks availability, linearizability, account balances and replica equality in a healed
    /// cluster.
    ///
    /// Set `expect_linearizable` if no disk has silently lost data, and `clocks_are_accurate` if
    /// most clocks were correct, so that no write is rejected as too old.
    pub fn check(
        &mut self,
        world: &mut World,
        has_order: bool,
        has_time: bool,
    ) -> Result<(), Violation> {
        let served = self.use_all(world, has_time);
        world.coverage.record(Check::StrictAvailability);
        if has_order {
            world.coverage.record(Check::Linearizability);
            world.coverage.record(Check::Transactions);
            world.coverage.record(Check::StrictReplicas);
        }
        let violation = |invariant, item: Option<usize>, what| Violation {
            invariant,
            item: item.map(|item| world.strict_places[item].1.clone()),
            at_ms: world.now_ms,
            what,
        };
        served.map_err(|what| violation(0, None, what))?;
        if !has_order {
            return Ok(());
        }
        for (item, operations) in self.histories.iter().enumerate() {
            let checked = history::check(operations);
            checked.map_err(|wrong| violation(ONE_ORDER, Some(item), wrong.to_string()))?;
        }
        let pictures = self.wrong_picture.take().map_or(Ok(()), Err);
        let checked = pictures.and_then(|()| world.compare_strict_copies());
        checked.map_err(|what| violation(ONE_ORDER, None, what))
    }
}
