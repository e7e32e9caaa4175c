//! Deterministic simulation of a cluster in virtual time, with fault injection in nodes, stores,
//! clocks and the network. The seed determines the run.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::super::super::id::{NodeId, Partition};
use super::super::super::judge::Made;
use super::super::super::request::Response;
use super::super::super::storage::{StrictReply, StrictRequest};
use super::super::super::time::Now;
use super::super::{Effect, Event, Groups, Message, Run};
use super::clients::{Clients, Doing};
use super::dice::Dice;
use super::malformed::Mutator;
use super::store::Store;

/// Wall clock time at which simulations start, in microseconds since the Unix epoch.
pub const BEGINNING_US: u64 = 1_700_000_000_000_000;

/// Cluster size, workload and fault rates of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub nodes: usize,
    pub copies: usize,
    pub partitions: u32,
    pub keys: u32,
    pub clients: usize,
    /// Messages dropped per thousand sent.
    pub loss: u64,
    pub duplication: u64,
    /// Maximum network delay.
    pub delay_ms: u64,
    /// Maximum latency of a store read.
    pub read_ms: u64,
    /// Time between injected faults; 0 disables them.
    pub faults_ms: u64,
    /// Maximum clock skew.
    pub skew_ms: u64,
    /// Maximum time that a client waits before a retry.
    pub pause_ms: u64,
    /// Maximum time that a client idles between requests.
    pub rest_ms: u64,
    /// Maximum duration of an injected fault.
    pub broken_ms: u64,
    /// Whether nodes join and leave the cluster.
    pub moves: bool,
    /// Whether disks are wiped or restored from old snapshots. Each partition then has at least
    /// three replicas.
    pub losses: bool,
    /// Whether stored rows are corrupted.
    pub rots: bool,
}

impl Plan {
    /// Three nodes without faults.
    pub const CALM: Plan = Plan {
        nodes: 3,
        copies: 3,
        partitions: 2,
        keys: 3,
        clients: 5,
        loss: 0,
        duplication: 0,
        delay_ms: 3,
        read_ms: 3,
        faults_ms: 0,
        skew_ms: 0,
        pause_ms: 100,
        rest_ms: 40,
        broken_ms: 1_000,
        moves: false,
        losses: false,
        rots: false,
    };

    /// Four nodes with injected faults, clock skew, and message loss, duplication and delay.
    pub const ROUGH: Plan = Plan {
        nodes: 4,
        clients: 8,
        loss: 20,
        duplication: 50,
        delay_ms: 12,
        read_ms: 25,
        faults_ms: 400,
        skew_ms: 3_000,
        ..Plan::CALM
    };
}

/// Simulates a counter module that adds the operand to the state and rejects a negative result.
fn add(run: &Run) -> Made {
    let number = |bytes: &Bytes| -> i64 {
        let text = std::str::from_utf8(bytes).expect("it is text");
        text.parse().expect("it is a number")
    };
    let sum = run.state.as_ref().map_or(0, number) + number(&run.operation);
    match sum < 0 {
        true => Made::Refused { why: "that would be below zero".into(), is_wrong: false },
        false => Made::Item {
            value: sum.to_string().into(),
            content_type: "text/plain".into(),
            state: None,
        },
    }
}

pub fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

#[derive(Debug)]
pub struct Node {
    pub groups: Option<Groups>,
    pub store: Store,
    /// Incremented at each start and crash. Events scheduled for an earlier incarnation are
    /// dropped.
    process: u64,
    skew_ms: u64,
    paused_until_ms: u64,
    /// Peers that this node's failure detector considers down.
    suspects: BTreeSet<usize>,
    /// A snapshot of the node's disk, for simulating a restore.
    pub copy: Option<Store>,
}

#[derive(Debug)]
pub enum Happening {
    Arrives {
        from: usize,
        sent_ms: u64,
        bytes: Vec<u8>,
    },
    /// The transport reports that a message was never sent.
    Returns {
        to: usize,
        bytes: Vec<u8>,
    },
    Read {
        job: u64,
        request: Box<StrictRequest>,
        /// The result if the read ran at submission; `None` if it runs at completion.
        result: Option<Result<StrictReply, String>>,
    },
    Ran {
        job: u64,
        made: Made,
    },
    Synced,
    Tick,
    Detects,
}

pub struct World {
    pub plan: Plan,
    pub dice: Dice,
    pub now_ms: u64,
    /// Incremented at every event. Orders the operations in client histories.
    pub moment: u64,
    queue: BTreeMap<(u64, u64), (usize, u64, Happening)>,
    /// Pending client and fault-injection actions, ordered by time.
    agenda: BTreeMap<(u64, u64), Doing>,
    pub nodes: Vec<Node>,
    /// The nodes that partitions are assigned to.
    pub layout: Vec<usize>,
    /// All cluster members, including those without partitions.
    pub known: Vec<usize>,
    pub cluster: u64,
    /// Directed links `(from, to)` that drop all messages.
    pub cuts: BTreeSet<(usize, usize)>,
    pub clients: Clients,
    /// Responses to requests that the test sent directly, not through a simulated client.
    pub responses: BTreeMap<u64, Response>,
    pub messages: u64,
    pub faults: Vec<String>,
    /// Whether the test made replicas diverge on purpose. Otherwise a divergence report fails the
    /// test.
    pub may_differ: bool,
    /// Mutates messages in flight, if set.
    pub mutator: Option<Mutator>,
    pub trace: Option<Vec<String>>,
}

impl World {
    pub fn new(plan: Plan, seed: u64) -> Self {
        let mut dice = Dice(seed);
        let nodes = (0..plan.nodes).map(|_| Node {
            groups: None,
            store: Store::new(dice.roll()),
            process: 0,
            skew_ms: dice.below(plan.skew_ms + 1),
            paused_until_ms: 0,
            suspects: BTreeSet::new(),
            copy: None,
        });
        let nodes = nodes.collect();
        let mut world = World {
            clients: Clients::new(&plan),
            plan,
            dice,
            now_ms: 1,
            moment: 0,
            queue: BTreeMap::new(),
            agenda: BTreeMap::new(),
            nodes,
            layout: (0..plan.nodes).collect(),
            known: (0..plan.nodes).collect(),
            cluster: 1,
            cuts: BTreeSet::new(),
            responses: BTreeMap::new(),
            messages: 0,
            faults: Vec::new(),
            may_differ: false,
            mutator: None,
            trace: std::env::var_os("KINFOLD_TRACE").map(|_| Vec::new()),
        };
        for node in 0..plan.nodes {
            world.start(node);
        }
        world
    }

    pub fn tell(&mut self, what: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{} ms: {}", self.now_ms, what()));
        }
    }

    pub fn now(&self, node: usize) -> Now {
        let skew_ms = self.nodes[node].skew_ms;
        Now { wall_us: BEGINNING_US + (self.now_ms + skew_ms) * 1_000, monotonic_ms: self.now_ms }
    }

    pub fn later(&mut self, in_ms: u64, node: usize, happening: Happening) {
        self.moment += 1;
        let process = self.nodes[node].process;
        let at = (self.now_ms + in_ms, self.moment);
        self.queue.insert(at, (node, process, happening));
    }

    pub fn plan_in(&mut self, in_ms: u64, doing: Doing) {
        self.moment += 1;
        let at = (self.now_ms + in_ms, self.moment);
        self.agenda.insert(at, doing);
    }

    /// Steps the wall clocks of all nodes forward.
    pub fn set_clocks(&mut self, ahead_ms: u64) {
        for node in &mut self.nodes {
            node.skew_ms += ahead_ms;
        }
    }

    /// Starts a node's process.
    pub fn start(&mut self, node: usize) {
        let now = self.now(node);
        let mut dice = Dice(self.dice.roll());
        let kept = self.nodes[node].store.kept();
        let mut groups = Groups::new(id(node), kept, now, Box::new(move || dice.roll()));
        groups.audit.every_ms = 100;
        self.nodes[node].groups = Some(groups);
        self.nodes[node].process += 1;
        self.nodes[node].suspects.clear();
        self.tell(|| format!("node {node} starts"));
        self.tell_layout(node);
        self.later(1, node, Happening::Tick);
        self.later(50, node, Happening::Detects);
    }

    /// Returns the nodes that the layout assigns a partition to.
    pub fn owners(&self, partition: u32) -> Vec<NodeId> {
        let count = self.layout.len();
        let place = |copy: usize| self.layout[(partition as usize + copy) % count];
        let copies = 0..self.plan.copies.min(count);
        copies.map(|copy| id(place(copy))).collect()
    }

    /// Sends the current layout to a node.
    pub fn tell_layout(&mut self, node: usize) {
        let partitions = 0..self.plan.partitions;
        let wanted = Event::Wanted {
            owners: partitions
                .map(|partition| (Partition(partition), self.owners(partition)))
                .collect(),
            nodes: self.known.iter().copied().map(id).collect(),
            cluster: self.cluster,
            is_first: node == 0,
        };
        self.step(node, wanted);
    }

    /// Kills a node's process without a clean shutdown.
    pub fn crash(&mut self, node: usize) {
        self.tell(|| format!("node {node} crashes"));
        self.nodes[node].groups = None;
        self.nodes[node].process += 1;
        self.nodes[node].paused_until_ms = 0;
        self.nodes[node].store.crash(&mut self.dice);
    }

    pub fn pause(&mut self, node: usize, for_ms: u64) {
        self.nodes[node].paused_until_ms = self.now_ms + for_ms;
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].groups.is_some()
    }

    /// Delivers an event to a node and executes the resulting effects.
    pub fn step(&mut self, node: usize, event: Event) {
        let now = self.now(node);
        let Some(groups) = &mut self.nodes[node].groups else {
            return;
        };
        let mut effects = Vec::new();
        groups.step(now, event, &mut effects);
        if groups.has_gathered() {
            groups.step(now, Event::Pause, &mut effects);
        }
        self.carry_out(node, effects);
    }

    /// Executes the effects that a node's Raft groups emitted.
    pub fn carry_out(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                // A mutated message can name a node that does not exist.
                Effect::Send { to, .. }
                    if self.mutator.is_some() && !(0..self.plan.nodes).any(|it| id(it) == to) => {}
                Effect::Send { to, message } => self.send(node, to.0 as usize - 1, &message),
                Effect::Store { job, request } => self.store(node, job, request),
                Effect::Run { job, run } => {
                    let in_ms = self.dice.below(5);
                    let made = if self.mutator.is_some() {
                        Made::Refused { why: "no".into(), is_wrong: false }
                    } else {
                        add(&run)
                    };
                    self.later(in_ms, node, Happening::Ran { job, made });
                }
                Effect::Respond { request, response } => self.on_response(request, response),
                Effect::Fault { text } => {
                    self.tell(|| format!("node {node} reports: {text}"));
                    assert!(self.may_differ || !text.contains("items differ"), "{text}");
                    assert!(self.mutator.is_some() || !text.contains("does not match"), "{text}");
                    self.faults.push(text);
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: usize, message: &Message) {
        assert_ne!(from, to, "a node needs no network to talk to itself");
        assert!(
            self.mutator.is_some() || message.is_well_formed(),
            "a correct node's message is rejected: {message:?}"
        );
        self.messages += 1;
        if self.messages > 10_000 + 5 * self.now_ms {
            if self.mutator.is_some() {
                // Nodes that received mutated messages may never converge.
                return;
            }
            let trace = self.trace.take().unwrap_or_default();
            let last = &trace[trace.len().saturating_sub(50)..];
            panic!("the nodes send without end:\n{}", last.join("\n"));
        }
        let bytes = postcard::to_stdvec(message).expect("messages can be written");
        // A leader sends up to 256 KiB of entries at a time.
        assert!(bytes.len() < 300_000, "a message has {} bytes: {message:?}", bytes.len());
        self.tell(|| format!("{from} -> {to}: {message:?}"));
        if !self.is_up(to) && self.dice.happens(500) {
            return self.later(1, from, Happening::Returns { to, bytes });
        }
        let twice = self.dice.happens(self.plan.duplication);
        for _ in 0..=u8::from(twice) {
            if self.dice.happens(self.plan.loss) || self.cuts.contains(&(from, to)) {
                continue;
            }
            let arrives = Happening::Arrives { from, sent_ms: self.now_ms, bytes: bytes.clone() };
            let slow = if twice { 20 } else { 1 };
            let delay_ms = self.dice.between(1, self.plan.delay_ms * slow);
            self.later(delay_ms, to, arrives);
        }
    }

    fn store(&mut self, node: usize, job: u64, request: StrictRequest) {
        let is_read = matches!(
            request,
            StrictRequest::Read { .. }
                | StrictRequest::Entries { .. }
                | StrictRequest::Page { .. }
                | StrictRequest::Keys { .. }
                | StrictRequest::Damaged { .. }
                | StrictRequest::List { .. }
                | StrictRequest::Changes { .. }
        );
        if matches!(request, StrictRequest::Ends { .. }) {
            let result = Some(self.nodes[node].store.read(&request));
            let read = Happening::Read { job, request: Box::new(request), result };
            return self.later(1, node, read);
        }
        if is_read {
            let looks_at_once = self.dice.happens(500);
            let result = looks_at_once.then(|| self.nodes[node].store.read(&request));
            let in_ms = self.dice.below(self.plan.read_ms + 1);
            let read = Happening::Read { job, request: Box::new(request), result };
            return self.later(in_ms, node, read);
        }
        let is_urgent = self.nodes[node].store.submit(job, request);
        let in_ms = self.dice.between(1, if is_urgent { 4 } else { 20 });
        self.later(in_ms, node, Happening::Synced);
    }

    /// Processes events and actions until virtual time reaches `until_ms`.
    pub fn run_until(&mut self, until_ms: u64) {
        loop {
            let event_ms = self.queue.first_key_value().map(|((at_ms, _), _)| *at_ms);
            let doing_ms = self.agenda.first_key_value().map(|((at_ms, _), _)| *at_ms);
            let next_ms = [event_ms, doing_ms].into_iter().flatten().min();
            let Some(next_ms) = next_ms.filter(|next_ms| *next_ms <= until_ms) else {
                break;
            };
            self.now_ms = self.now_ms.max(next_ms);
            self.moment += 1;
            if doing_ms == Some(next_ms) {
                let (_, doing) = self.agenda.pop_first().expect("it has this entry");
                self.act(doing);
                continue;
            }
            let (_, (node, process, happening)) = self.queue.pop_first().expect("it has one");
            let paused_until_ms = self.nodes[node].paused_until_ms;
            if self.nodes[node].process != process {
                continue;
            }
            if paused_until_ms > self.now_ms {
                self.later(paused_until_ms - self.now_ms, node, happening);
                continue;
            }
            self.happen(node, happening);
        }
        self.now_ms = self.now_ms.max(until_ms);
    }

    fn happen(&mut self, node: usize, happening: Happening) {
        let read = |bytes: &[u8]| -> Message {
            postcard::from_bytes(bytes).expect("messages can be read")
        };
        match happening {
            Happening::Arrives { from, sent_ms, bytes } => {
                let mut message = read(&bytes);
                if let Some(mutator) = &mut self.mutator {
                    message = mutator.mutate(message);
                }
                message.spend(self.now_ms - sent_ms);
                let from = id(from);
                self.step(node, Event::Peer { from, message });
            }
            Happening::Returns { to, bytes } => {
                let (to, message) = (id(to), read(&bytes));
                self.step(node, Event::Undelivered { to, message });
            }
            Happening::Read { job, request, result } => {
                let reply = result.unwrap_or_else(|| self.nodes[node].store.read(&request));
                self.step(node, Event::Stored { job, reply });
            }
            Happening::Ran { job, made } => self.step(node, Event::Ran { job, made }),
            Happening::Synced => {
                for (job, reply) in self.nodes[node].store.sync(usize::MAX) {
                    self.step(node, Event::Stored { job, reply });
                }
            }
            Happening::Tick => {
                self.step(node, Event::Tick);
                let groups = self.nodes[node].groups.as_ref();
                let is_busy = groups.is_some_and(Groups::is_busy);
                self.later(if is_busy { 10 } else { 100 }, node, Happening::Tick);
            }
            Happening::Detects => self.detect(node),
        }
    }

    /// Simulates a node's failure detector: reports peers that became unreachable or recovered.
    fn detect(&mut self, node: usize) {
        for other in (0..self.plan.nodes).filter(|other| *other != node) {
            let is_heard = self.is_up(other) && !self.cuts.contains(&(other, node));
            let is_heard = is_heard && self.nodes[other].paused_until_ms <= self.now_ms;
            let suspects = &mut self.nodes[node].suspects;
            if is_heard && suspects.remove(&other) {
                self.step(node, Event::Back { node: id(other) });
            } else if !is_heard && suspects.insert(other) {
                self.step(node, Event::Suspected { node: id(other) });
            }
        }
        let in_ms = self.dice.between(100, 300);
        self.later(in_ms, node, Happening::Detects);
    }
}
