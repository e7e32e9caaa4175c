//! The client workload of a simulation run. Clients write, read, delete, update and recreate a few
//! items through random nodes, reusing the causal contexts that they receive, while a [`Nemesis`]
//! injects faults.
//!
//! Every register value is unique within a run, so a value identifies the write that produced it.
//! Requests and responses are recorded in a [`ItemHistory`] per item; checks that need only one
//! response run immediately.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::backup::Backup;
use super::change_readers::Follower;
use super::check::{on_absent, on_shown};
use super::faults::Nemesis;
use super::history::{History, LateRetry, Seen, Write};
use super::lists::Reader;
use super::plan::{SURVIVES_A_DISK, SimulationPlan};
use super::strict::StrictClients;
use super::tables::Kind;
use super::{World, expiry};
use crate::clock::Dice;
use crate::protocol::context::Context;
use crate::protocol::effect::RequestId;
use crate::protocol::id::NodeId;
use crate::protocol::message::{Ask, ItemRequest, Refusal, Response};
use crate::protocol::once::Once;

const FORMS_WITHIN_MS: u64 = 60_000;
/// One in this many operations targets the hot item, in addition to its share of the uniformly
/// chosen ones.
const HEAT: usize = 4;

/// Number of client requests sent while a node starts rebuilding its store.
const ASKED_WHILE_FILLED: usize = 60;

/// Items are cold (rarely accessed) if their table has at least this many keys.
const MANY_KEYS: usize = 10;

/// A client's state for one item: its causal context and the writes that the context covers.
#[derive(Clone, Debug, Default)]
struct Holding {
    context: Context,
    seen: Seen,
    lines: String,
}

impl Holding {
    /// Creates the client state for an item that is not a set of lines.
    fn of(context: Context, seen: Seen) -> Self {
        Holding { context, seen, lines: String::new() }
    }
}

#[derive(Clone)]
struct Pending {
    item: usize,
    client: usize,
    asked_ms: u64,
    r: u32,
    w: u32,
    strict: bool,
    of: Asked,
}

#[derive(Clone)]
enum Asked {
    Write {
        write: usize,
        seen: Seen,
    },
    Read,
    Line {
        line: String,
    },
    Add {
        amount: i64,
        /// The operation's sequence number, if the client sends it twice.
        twice: Option<u64>,
    },
}

/// A client request, with everything needed to retry it later.
#[derive(Clone)]
struct Late {
    due: u64,
    pending: Pending,
    ask: Ask,
    once: Option<Once>,
    ends_us: Option<u64>,
}

/// Number of operations between a write and its late retry. In that time, the hot item receives
/// more writes than its context retains idempotency keys for.
const LATE_BY: u64 = 150;

/// The state of one simulation run: cluster, clients, fault injector and item histories.
pub struct Run {
    pub plan: SimulationPlan,
    pub world: World,
    pub items: Vec<History>,
    pub nemesis: Nemesis,
    pub operations: u64,
    pub acknowledged: u64,
    pub unavailable: u64,
    dice: Dice,
    /// Index of the most frequently accessed item.
    hot: usize,
    /// Indexes of the items in small tables, which are accessed often.
    warm: Vec<usize>,
    cold: Vec<usize>,
    holdings: Vec<Vec<Holding>>,
    pending: BTreeMap<RequestId, Pending>,
    /// Writes queued for a late retry, each with the disks of the item's primaries at the first
    /// attempt.
    late: VecDeque<(Late, BTreeSet<(NodeId, u64)>)>,
    reader: Reader,
    pub follower: Option<Follower>,
    pub backup: Option<Backup>,
    pub strict: Option<StrictClients>,
}

impl Run {
    /// Creates a simulated cluster, waits for it to form and sets up the clients.
    pub fn new(seed: u64, plan: SimulationPlan) -> Result<Self, String> {
        let mut world = World::new(seed, plan.settings);
        if plan.story {
            world.keep_story();
        }
        if !world.run_until(FORMS_WITHIN_MS, World::is_settled) {
            return Err(format!("no cluster formed within {FORMS_WITHIN_MS} ms"));
        }
        let items = History::of_all(&world);
        let (warm, cold): (Vec<usize>, Vec<usize>) =
            (0..items.len()).partition(|&item| items[item].table.keys < MANY_KEYS);
        let follower = match plan.follows {
            true => Some(Follower::new(seed, &mut world)?),
            false => None,
        };
        let strict = plan.strict.then(|| StrictClients::new(seed, &mut world));
        let strict = strict.transpose()?;
        let nemesis = Nemesis::new(seed, plan.faults, plan.pace_ms(), &mut world);
        Ok(Run {
            plan,
            world,
            nemesis,
            operations: 0,
            acknowledged: 0,
            unavailable: 0,
            dice: Dice::from_seed(seed ^ 0x6b69_6e66_6f6c_6421),
            hot: warm[(seed % warm.len() as u64) as usize],
            warm,
            cold,
            holdings: vec![vec![Holding::default(); items.len()]; plan.clients],
            items,
            pending: BTreeMap::new(),
            late: VecDeque::new(),
            reader: Reader::new(seed),
            follower,
            backup: plan.backs_up.then(|| Backup::new(seed)),
            strict,
        })
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.dice.next_u64() % bound as u64) as usize
    }

    /// Runs the workload until the planned duration elapses or an invariant is violated. Then heals
    /// all faults and lets in-flight requests finish.
    pub fn play(&mut self) {
        let until_ms = self.world.now_ms + self.plan.lasts_ms;
        // In the last quarter, clients stop while faults continue, so nodes must finish their
        // background work without being triggered by requests.
        let quiet_ms = until_ms - self.plan.lasts_ms / 4;
        while self.world.now_ms < until_ms && self.world.violation.is_none() {
            self.nemesis.act(&mut self.world);
            if self.nemesis.wants_refill() {
                self.refill();
                continue;
            }
            if self.world.now_ms < quiet_ms {
                self.ask();
            }
            self.use_strict(self.world.now_ms < quiet_ms);
            if self.plan.lists {
                self.reader.step(&mut self.world, &self.plan, &self.items);
            }
            if let Some(follower) = &mut self.follower {
                follower.step(&mut self.world);
            }
            if let Some(backup) = &mut self.backup {
                backup.step(&mut self.world, &self.plan, &self.items);
            }
            let dice = self.dice.next_u64();
            self.world.run(self.plan.gap_ms(dice));
            self.collect();
        }
        self.nemesis.end_all(&mut self.world);
        self.world.heal();
        self.world.run(2_000);
        self.collect();
    }

    /// Advances the strict table's clients, if any. They only start requests if
    /// `start_new_requests` is set.
    fn use_strict(&mut self, begins: bool) {
        if let Some(clients) = &mut self.strict {
            clients.step(&mut self.world, begins);
        }
    }

    /// Heals all faults and lets a node that lost data rebuild from its peers. Clients send
    /// requests at the start of the rebuild, then wait for it to finish.
    fn refill(&mut self) {
        self.nemesis.end_all(&mut self.world);
        self.world.heal();
        // These requests overlap with the start of the rebuild.
        for _ in 0..ASKED_WHILE_FILLED {
            self.ask();
            self.use_strict(true);
            let dice = self.dice.next_u64();
            self.world.run(self.plan.gap_ms(dice));
            self.collect();
        }
        self.world.run(2_000);
        self.collect();
        let may_forget = super::check::members_may_forget(self);
        match super::check::settle(&mut self.world, may_forget) {
            Ok(()) => self.nemesis.refilled(),
            Err(violation) => {
                let violation = super::check::name_difference(self, violation);
                self.world.violation = self.world.violation.take().or(Some(violation))
            }
        }
        self.world.settings = self.plan.settings;
        self.world.set_upkeep(self.plan.settings.upkeep);
    }

    /// Picks the item for the next request. One item is hot, to provoke write conflicts; all cold
    /// items together get about as many requests.
    fn draw(&mut self) -> usize {
        match self.below(HEAT) {
            // Favor cold items, so that they change while a client is scanning them.
            heat if self.plan.lists && heat % 2 == 1 => {
                let place = self.below(self.cold.len());
                self.cold[place]
            }
            0 => self.hot,
            1 => self.below(self.items.len()),
            _ => {
                let place = self.below(self.warm.len());
                self.warm[place]
            }
        }
    }

    /// Sends a random request from a random client to a random node, unless that node is down.
    fn ask(&mut self) {
        let client = self.below(self.plan.clients);
        let item = self.draw();
        let node = self.below(self.world.len());
        if !self.world.is_up(node) {
            return;
        }
        let n = self.items[item].table.n.min(self.plan.settings.nodes as u32) as usize;
        let (r, w) = (1 + self.below(n) as u32, 1 + self.below(n) as u32);
        let strict = self.below(3) == 0;
        self.operations += 1;
        let (ask, of) = match self.items[item].table.kind {
            Kind::Register { .. } => self.ask_register(client, item),
            Kind::Lines => self.ask_lines(client, item),
            Kind::Set => {
                let line = format!("{client}.{}", self.operations);
                self.items[item].lines_asked.insert(line.clone());
                let operation = Bytes::from(line.clone());
                (Ask::Operate { operation }, Asked::Line { line })
            }
            Kind::Counter => self.ask_counter(),
        };
        let asked_ms = self.world.now_ms;
        let once = self.once(item, &of);
        let pending = Pending { item, client, asked_ms, r, w, strict, of };
        // Send the retry concurrently to another node, like a client that never saw the first
        // response.
        let again = once.map(|_| (node + 1) % self.world.len());
        let ends_us = match pending.of {
            Asked::Write { write, .. } if self.plan.expires => {
                Some(expiry::end_us(self.items[item].writes[write].ends_ms))
            }
            _ => None,
        };
        let sent = Late { due: self.operations + LATE_BY, pending, ask, once, ends_us };
        for node in again.into_iter().chain([node]) {
            self.send(node, sent.clone());
        }
        if self.plan.sends_late && once.is_some() {
            self.late.push_back((sent, self.owning_disks(item)));
        }
        self.repeat_late(node);
    }

    fn owning_disks(&self, item: usize) -> BTreeSet<(NodeId, u64)> {
        let history = &self.items[item];
        self.world.owning_disks(history.table, &history.key)
    }

    /// Retries the oldest queued write on `node`, if the retry is due.
    fn repeat_late(&mut self, node: usize) {
        let now = self.operations;
        let Some((late, owners)) = self.late.pop_front_if(|(late, _)| late.due <= now) else {
            return;
        };
        let item = late.pending.item;
        if let Asked::Write { write, .. } = late.pending.of {
            self.items[item].writes[write].late_retry = Some(LateRetry {
                sent_ms: self.world.now_ms,
                has_new_primaries: owners.is_disjoint(&self.owning_disks(item)),
            });
        }
        self.send(node, late);
    }

    /// Sends the first attempt or a retry of a request to a node.
    fn send(&mut self, node: usize, sent: Late) {
        let history = &self.items[sent.pending.item];
        let (table, key) = (history.table.name, history.key.clone());
        let Pending { r, w, strict, .. } = sent.pending;
        let id = self.world.ask(node, table, &key, |request| ItemRequest {
            ask: sent.ask,
            r,
            w,
            strict,
            once: sent.once,
            ends_us: sent.ends_us,
            ..request
        });
        self.pending.insert(id, sent.pending);
    }

    /// Returns true if the current operation is to be sent twice: every third one, if the plan
    /// enables retries.
    fn is_sent_again(&self) -> bool {
        self.plan.sends_again && self.operations.is_multiple_of(3)
    }

    /// Returns the idempotency record for a write that will be retried, or `None` for other
    /// requests.
    fn once(&self, item: usize, of: &Asked) -> Option<Once> {
        let sends = match of {
            Asked::Write { .. } | Asked::Line { .. } => {
                self.plan.sends_late || self.is_sent_again()
            }
            Asked::Add { .. } => self.is_sent_again(),
            Asked::Read => false,
        };
        let key = self.operations.to_be_bytes();
        sends.then(|| Once::new(&self.items[item].item, &key, &[b"write"]))
    }

    fn ask_register(&mut self, client: usize, item: usize) -> (Ask, Asked) {
        if self.below(5) < 2 {
            return (Ask::Get { raw: true }, Asked::Read);
        }
        let held = match self.below(4) {
            0 => Holding::default(),
            _ => self.holdings[client][item].clone(),
        };
        // Delete more often in runs with scans, which need many deletions that a replica has
        // missed.
        let one_in = if self.plan.lists { 2 } else { 8 };
        let value = (self.below(one_in) > 0).then(|| format!("{client}.{}", self.operations));
        let value = value.map(Bytes::from);
        let ends_ms = match self.plan.expires {
            true => expiry::end_ms(self.world.now_ms, self.dice.next_u64()),
            false => None,
        };
        let write = self.items[item].add_write(Write {
            value: value.clone(),
            seen: held.seen.clone(),
            acknowledged: false,
            survives: false,
            asked_ms: self.world.now_ms,
            ends_ms,
            late_retry: None,
        });
        let seen = held.seen;
        let ask = match value {
            Some(value) => Ask::Put {
                client: held.context,
                value,
                content_type: "text/plain".into(),
                representation: false,
            },
            None => Ask::Delete { client: Some(held.context) },
        };
        (ask, Asked::Write { write, seen })
    }

    /// Picks a read, or a write that adds a line either blindly or to the lines that the client
    /// last read.
    fn ask_lines(&mut self, client: usize, item: usize) -> (Ask, Asked) {
        if self.below(4) == 0 {
            return (Ask::Get { raw: false }, Asked::Read);
        }
        let held = match self.below(2) {
            0 => Holding::default(),
            _ => self.holdings[client][item].clone(),
        };
        let line = format!("{client}.{}", self.operations);
        self.items[item].lines_asked.insert(line.clone());
        let value = Bytes::from(format!("{}\n{line}", held.lines));
        let ask = Ask::Put {
            client: held.context,
            value,
            content_type: "text/plain".into(),
            representation: false,
        };
        (ask, Asked::Line { line })
    }

    fn ask_counter(&mut self) -> (Ask, Asked) {
        let amount = self.below(20) as i64 - 5;
        let operation = Bytes::from(amount.to_string());
        let twice = self.is_sent_again().then_some(self.operations);
        let of = Asked::Add { amount, twice };
        match self.below(4) {
            0 => (Ask::Get { raw: false }, Asked::Read),
            _ => (Ask::Operate { operation }, of),
        }
    }

    fn collect(&mut self) {
        for (id, response) in std::mem::take(&mut self.world.responses) {
            if let Some(pending) = self.pending.remove(&id) {
                self.on_response(pending, response);
            }
        }
    }

    fn on_refusal(&mut self, pending: &Pending, refusal: &Refusal) {
        self.unavailable += 1;
        if let Asked::Add { amount, twice } = pending.of
            && may_be_stored(refusal)
        {
            self.items[pending.item].on_addition(amount, twice, false);
        }
    }

    fn on_response(&mut self, pending: Pending, response: Response) {
        if let Response::Refused(refusal) = &response {
            return self.on_refusal(&pending, refusal);
        }
        let history = &mut self.items[pending.item];
        let held = &mut self.holdings[pending.client][pending.item];
        let survives = !self.plan.destroys() || pending.w >= SURVIVES_A_DISK;
        match (pending.of, response) {
            (Asked::Write { write, mut seen }, Response::Written { context }) => {
                self.acknowledged += 1;
                history.writes[write].acknowledged = true;
                history.writes[write].survives = survives;
                if pending.strict {
                    let (w, at_ms) = (pending.w, self.world.now_ms);
                    history.note_strict(write, w, at_ms);
                }
                seen.insert(write);
                *held = Holding::of(context, seen);
            }
            (Asked::Read, Response::Siblings { set, raw: true, .. }) => {
                let (r, strict, asked_ms) = (pending.r, pending.strict, pending.asked_ms);
                on_shown(&mut self.world, &self.plan, history, &set, r, strict, asked_ms);
                let seen = history.seen_in(&set);
                *held = Holding::of(set.context().clone(), seen);
            }
            (Asked::Read, Response::Value(value)) if history.table.kind == Kind::Lines => {
                *held = Holding {
                    context: value.context,
                    seen: Seen::default(),
                    lines: String::from_utf8_lossy(&value.value).into_owned(),
                };
            }
            (Asked::Read, Response::Absent { context: None }) => {
                on_absent(&mut self.world, &self.plan, history, pending.asked_ms);
            }
            (Asked::Read, Response::Absent { context: Some(context) })
                if matches!(history.table.kind, Kind::Register { .. }) =>
            {
                let seen = expiry::covered(&self.world, history, &context);
                expiry::on_ended(&mut self.world, history, &seen, pending.asked_ms);
                *held = Holding::of(context, seen);
            }
            (Asked::Line { line }, Response::Written { .. } | Response::Value(_)) => {
                self.acknowledged += 1;
                if survives {
                    history.lines_acknowledged.insert(line);
                }
            }
            // A retry returns unmerged siblings if the node's modules are failing.
            (Asked::Add { amount, twice }, Response::Value(_) | Response::Siblings { .. }) => {
                self.acknowledged += 1;
                history.on_addition(amount, twice, survives);
            }
            _ => {}
        }
    }

    /// Records the requests still pending at the end of the run as indeterminate.
    pub fn give_up(&mut self) {
        for (_, pending) in std::mem::take(&mut self.pending) {
            if let Asked::Add { amount, twice } = pending.of {
                self.items[pending.item].on_addition(amount, twice, false);
            }
        }
        self.items.iter_mut().for_each(History::count_twice);
    }
}

/// Returns true if a write may have been stored despite being rejected.
fn may_be_stored(refusal: &Refusal) -> bool {
    match refusal {
        Refusal::QuorumUnmet { may_be_stored, .. } => *may_be_stored,
        Refusal::NoSuchTable
        | Refusal::Overloaded
        | Refusal::NotReady(_)
        | Refusal::TooManySiblings { .. }
        | Refusal::BadOperation(_)
        | Refusal::ReconcileFailed(_)
        | Refusal::Quarantined(_)
        | Refusal::KeyReused
        | Refusal::ChangesGone
        | Refusal::StillFolding
        | Refusal::ValueRefused(_)
        | Refusal::Storage(_) => false,
    }
}
