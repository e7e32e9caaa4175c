//! Simulated clients that contend for a few items, retry on timeout and record their histories, and
//! the fault injector.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::super::super::history::{Asked, Operation, Told};
use super::super::super::id::{ItemKey, Partition, TableId};
use super::super::super::request::{
    Ask, Attempt, Condition, Ends, Name, Refusal, Request, Response,
};
use super::super::super::request::{Verdict, Version};
use super::super::Event;
use super::world::{BEGINNING_US, Plan, World};

/// How long a client waits for a node, in milliseconds.
const TIMEOUT_MS: u64 = 2_000;

/// A scheduled client, fault or recovery event in the simulation.
#[derive(Debug)]
pub enum Doing {
    /// A client starts its next operation, or retries the current one.
    Client(usize),
    /// The client's timeout for this request fires.
    Patience(u64),
    Fault,
    Restart(usize),
    /// A node that is shutting down exits, and restarts shortly afterwards.
    End(usize),
    Mend(usize, usize),
    Empty(usize),
    /// A node learns the current layout.
    Hear(usize),
}

/// A client's current operation, across its retries.
#[derive(Clone, Debug)]
struct Task {
    key: u32,
    ask: Ask,
    name: Name,
    begun: u64,
    sent_us: u64,
    attempts: u32,
    /// The id of the latest attempt. Rejections of earlier attempts are ignored.
    request: u64,
    /// True if an attempt may have been executed, or may still be.
    may_be_done: bool,
}

#[derive(Debug, Default)]
struct Client {
    task: Option<Task>,
    /// The version of each item that this client last observed.
    seen: BTreeMap<u32, Version>,
}

#[derive(Debug)]
pub struct Clients {
    clients: Vec<Client>,
    /// The client of each outstanding request.
    requests: BTreeMap<u64, usize>,
    last: u64,
    pub histories: BTreeMap<u32, Vec<Operation>>,
    pub answered: u64,
    pub is_over: bool,
}

impl Clients {
    pub fn new(plan: &Plan) -> Self {
        Clients {
            clients: (0..plan.clients).map(|_| Client::default()).collect(),
            requests: BTreeMap::new(),
            last: 0,
            histories: BTreeMap::new(),
            answered: 0,
            is_over: false,
        }
    }
}

pub fn key(number: u32) -> ItemKey {
    ItemKey::new(TableId(7), format!("item {number}").as_bytes(), None)
}

impl World {
    pub fn begin(&mut self) {
        for client in 0..self.plan.clients {
            self.plan_in(client as u64, Doing::Client(client));
        }
        if self.plan.faults_ms > 0 {
            self.plan_in(self.plan.faults_ms, Doing::Fault);
        }
    }

    pub fn act(&mut self, doing: Doing) {
        match doing {
            Doing::Client(client) => {
                if self.clients.clients[client].task.is_none() {
                    if self.clients.is_over {
                        return;
                    }
                    let task = self.new_task(client);
                    self.clients.clients[client].task = Some(task);
                }
                self.send_task(client);
            }
            Doing::Patience(request) => {
                // The node did not respond, so the client retries on a random node.
                let Some(client) = self.clients.requests.get(&request).copied() else {
                    return;
                };
                let task = self.clients.clients[client].task.as_mut();
                if let Some(task) = task.filter(|task| task.request == request) {
                    task.may_be_done = true;
                    let in_ms = self.dice.below(self.plan.pause_ms);
                    self.plan_in(in_ms, Doing::Client(client));
                }
            }
            Doing::Fault => self.fault(),
            Doing::Restart(node) => {
                if !self.is_up(node) {
                    self.start(node);
                }
            }
            Doing::End(node) => {
                self.crash(node);
                self.plan_in(50, Doing::Restart(node));
            }
            Doing::Mend(from, to) => {
                self.cuts.remove(&(from, to));
            }
            Doing::Empty(node) => self.nodes[node].store.is_full = false,
            Doing::Hear(node) => self.tell_layout(node),
        }
    }

    fn new_task(&mut self, client: usize) -> Task {
        let key = self.dice.below(u64::from(self.plan.keys)) as u32;
        let seen = self.clients.clients[client].seen.get(&key).copied();
        let condition = match self.dice.below(6) {
            0 | 1 => Condition::None,
            2 => Condition::Exists,
            3 => Condition::Absent,
            _ => seen.map_or(Condition::Absent, |version| Condition::Is(vec![version])),
        };
        self.clients.last += 1;
        let value = format!("{client}/{}", self.clients.last);
        let ask = match self.dice.below(10) {
            0..4 => Ask::Get,
            4 => Ask::GetStale,
            5 | 6 => Ask::Delete { condition },
            _ => Ask::Put {
                value: Bytes::from(value),
                content_type: Arc::from("text/plain"),
                ends: Ends::Never,
                condition,
            },
        };
        let name = u128::from(self.clients.last) << 64 | u128::from(self.dice.roll());
        Task {
            key,
            ask,
            name: Name(name.to_be_bytes()),
            begun: self.moment,
            sent_us: BEGINNING_US + self.now_ms * 1_000,
            attempts: 0,
            request: 0,
            may_be_done: false,
        }
    }

    /// Sends the next attempt of a client's operation to a random node.
    fn send_task(&mut self, client: usize) {
        self.clients.last += 1;
        let request = self.clients.last;
        let node = self.dice.below(self.plan.nodes as u64) as usize;
        let Some(task) = &mut self.clients.clients[client].task else {
            return;
        };
        task.request = request;
        task.attempts += 1;
        let is_first = task.attempts == 1;
        let ask = Request {
            partition: Partition(task.key % self.plan.partitions),
            key: key(task.key),
            ask: task.ask.clone(),
            attempt: Attempt {
                name: task.name,
                digest: 1,
                sent_us: if is_first { 0 } else { task.sent_us },
                is_first,
            },
        };
        self.tell(|| format!("client {client} asks {node} ({request}): {ask:?}"));
        if !self.is_up(node) {
            // The node is down, so the connection is refused.
            return self.plan_in(20, Doing::Client(client));
        }
        self.clients.requests.insert(request, client);
        // One attempt in ten uses a very short timeout.
        let patience_ms =
            if self.dice.happens(100) { self.dice.below(100) } else { TIMEOUT_MS + 200 };
        self.plan_in(patience_ms, Doing::Patience(request));
        let event = Event::Client { request, ask: Arc::new(ask), timeout_ms: TIMEOUT_MS };
        self.step(node, event);
    }

    pub fn on_response(&mut self, request: u64, response: Response) {
        self.tell(|| format!("response to {request}: {response:?}"));
        let Some(client) = self.clients.requests.remove(&request) else {
            let earlier = self.responses.insert(request, response);
            assert!(earlier.is_none() && request > self.clients.last, "a second response");
            return;
        };
        let Some(mut task) = self.clients.clients[client].task.clone() else {
            return;
        };
        let done = matches!(response, Response::Written { verdict: Verdict::Done { .. }, .. });
        if !self.concerns(&task, request) || (task.request != request && !done) {
            // Ignore responses to earlier operations, and rejections of earlier attempts.
            return;
        }
        match response {
            Response::Refused(refusal) => {
                assert_ne!(refusal, Refusal::KeyReused, "no name was used twice");
                task.may_be_done |= refusal == Refusal::QuorumUnmet { may_be_done: true };
                if task.may_be_done && refusal != Refusal::OutcomeForgotten && task.attempts < 6 {
                    let in_ms = self.dice.below(self.plan.pause_ms);
                    self.clients.clients[client].task = Some(task);
                    return self.plan_in(in_ms, Doing::Client(client));
                }
                if task.may_be_done {
                    self.record(client, &task, None);
                }
            }
            Response::Item(item) => {
                let item = item.map(|item| (item.version, item.value));
                self.record(client, &task, Some(Told::Item(item)));
            }
            Response::Written { verdict, present } => {
                if let Some(item) = present.filter(|_| task.attempts == 1) {
                    let get = Task { ask: Ask::Get, ..task.clone() };
                    let item = Some((item.version, item.value));
                    self.record(client, &get, Some(Told::Item(item)));
                }
                self.record(client, &task, Some(Told::Verdict(verdict)));
            }
            other => unreachable!("nobody asked for {other:?}"),
        }
        self.clients.answered += 1;
        self.clients.clients[client].task = None;
        let in_ms = self.dice.below(self.plan.rest_ms);
        self.plan_in(in_ms, Doing::Client(client));
    }

    /// Returns true if the request is an attempt of this operation rather than of an earlier one.
    fn concerns(&self, task: &Task, request: u64) -> bool {
        request > u128::from_be_bytes(task.name.0).wrapping_shr(64) as u64
    }

    /// Appends an operation to its item's history. `response` is `None` if the outcome is unknown.
    fn record(&mut self, client: usize, task: &Task, told: Option<Told>) {
        self.moment += 1;
        let seen = match &told {
            Some(Told::Item(Some((version, _)))) => Some(*version),
            Some(Told::Verdict(Verdict::Done { version })) => Some(*version),
            Some(Told::Verdict(Verdict::Unmet { version })) => *version,
            _ => None,
        };
        if let Some(version) = seen {
            self.clients.clients[client].seen.insert(task.key, version);
        }
        let ask = match task.ask.clone() {
            Ask::Get | Ask::GetStale => Asked::Get,
            Ask::Put { value, condition, .. } => Asked::Put { value, condition },
            Ask::Delete { condition } => Asked::Delete { condition },
            other => unreachable!("these clients do not ask for {other:?}"),
        };
        let is_stale = task.ask == Ask::GetStale;
        let operation = Operation {
            client: format!("client {client}"),
            begun: if is_stale { 0 } else { task.begun },
            ask,
            answer: told.map(|told| (self.moment, told)),
        };
        let history = self.clients.histories.entry(task.key).or_default();
        history.push(operation);
    }

    /// Injects a random fault, and schedules its recovery and the next fault.
    fn fault(&mut self) {
        if self.clients.is_over {
            return;
        }
        let nodes = self.plan.nodes as u64;
        let node = self.dice.below(nodes) as usize;
        let other = (node + 1 + self.dice.below(nodes - 1) as usize) % self.plan.nodes;
        let for_ms = self.dice.between(20, self.plan.broken_ms);
        if self.plan.rots {
            self.rot(node);
        }
        match self.dice.below(if self.plan.moves { 10 } else { 6 }) {
            6 | 7 => self.lay_out(),
            8 | 9 => self.lose_disk(node, for_ms),
            0 if self.is_up(node) => {
                self.crash(node);
                self.plan_in(for_ms, Doing::Restart(node));
            }
            1 => {
                self.cuts.insert((node, other));
                self.plan_in(for_ms, Doing::Mend(node, other));
            }
            2 => {
                for from in (0..self.plan.nodes).filter(|from| *from != node) {
                    self.cuts.extend([(from, node), (node, from)]);
                    self.plan_in(for_ms, Doing::Mend(from, node));
                    self.plan_in(for_ms, Doing::Mend(node, from));
                }
            }
            3 => self.pause(node, for_ms),
            4 => {
                self.nodes[node].store.is_full = true;
                self.plan_in(for_ms, Doing::Empty(node));
            }
            _ => {
                self.step(node, Event::Stopping);
                self.plan_in(for_ms, Doing::End(node));
            }
        }
        let in_ms = self.dice.between(1, 2 * self.plan.faults_ms);
        self.plan_in(in_ms, Doing::Fault);
    }

    /// Heals all faults, and waits for the clients to complete their current operations.
    pub fn finish(&mut self) {
        self.clients.is_over = true;
        self.cuts.clear();
        for node in 0..self.plan.nodes {
            self.nodes[node].store.is_full = false;
            if !self.is_up(node) {
                self.start(node);
            }
        }
        self.plan.loss = 0;
        self.layout = (0..self.plan.nodes).collect();
        for node in 0..self.plan.nodes {
            self.tell_layout(node);
        }
        self.run_until(self.now_ms + 20_000 + 6 * self.plan.pause_ms);
        for client in &self.clients.clients {
            assert!(client.task.is_none(), "a client still waits: {client:?}");
        }
    }

    /// Adds a final read of every item to the histories.
    pub fn read_all(&mut self) {
        for key in 0..self.plan.keys {
            let mut task = self.new_task(0);
            task.key = key;
            task.ask = Ask::Get;
            self.clients.clients[0].task = Some(task);
            self.send_task(0);
            self.run_until(self.now_ms + 3_000);
            assert!(self.clients.clients[0].task.is_none(), "a read has no answer");
        }
    }
}
