//! A deterministic simulation of one Raft group, with disks, a network and clients, driven by one
//! seeded RNG.

mod copies;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::super::{Deed, Message, Raft, Role};
use super::disk::{Disk, Write};
use super::promises::Promises;
use crate::entry::{self, Answer, Change, Command, Entry, Index, Member, Term};
use crate::id::{ItemKey, NodeId, TableId};
use crate::request::{Name, Verdict};

static LARGE: [u8; 300 * 1024] = [0; 300 * 1024];

/// Creates a write command of the given size, made unique by `number`.
pub fn put(number: u64, size: usize) -> Command {
    let name = Name([0; 16]);
    let key = ItemKey::new(TableId(1), b"key", None);
    Command::Write(Arc::new(entry::Write {
        key,
        change: Change::Put {
            value: Bytes::from_static(&LARGE[..size]),
            content_type: Arc::default(),
            ends_us: None,
            state: None,
        },
        at_us: number,
        answer: Answer { name, digest: 0, sent_us: 0, verdict: Verdict::NotFound },
    }))
}

/// A simulated node with its Raft member and disk.
pub struct Node {
    pub me: Member,
    pub raft: Option<Raft>,
    pub disk: Disk,
    /// Incremented on each restart, so that local events from before the restart are dropped.
    run: u64,
    pub is_up: bool,
    /// The node is paused until this time.
    pub frozen_until: u64,
    /// The maximum latency of a disk write.
    pub disk_ms: u64,
    disk_free_at: u64,
    tick_at: Option<u64>,
    applied: Index,
    /// The index of the last installed snapshot.
    filled_to: Index,
    /// Whether the leader has designated this member a witness, or `None` if unknown.
    keeps_log: Option<bool>,
    /// The number of snapshot transfers that this node has started.
    copies: u64,
    /// The log indexes of this member's pending proposals.
    proposed: BTreeSet<Index>,
    /// The pending reads: each ReadIndex round with the lowest index that the read must observe.
    reads: VecDeque<(u64, Index)>,
}

#[derive(Debug)]
pub enum Event {
    Message {
        from: Member,
        message: Message,
    },
    Disk,
    Fetched {
        from: Index,
    },
    Tick,
    Suspect(NodeId),
    Back(NodeId),
    /// The node starts fetching a snapshot from `from`, unless its log has reached `required_entry`
    /// by now.
    Fill {
        from: usize,
        unless: (Index, Term),
    },
    /// The node's snapshot transfer with this number completes.
    Filled {
        copies: u64,
    },
    /// The node deletes its replica after being removed from the group.
    Leave,
}

/// A discrete-event simulation of one Raft group.
pub struct World {
    pub now: u64,
    dice: u64,
    events: BTreeMap<(u64, u64), (usize, u64, Event)>,
    count: u64,
    pub nodes: Vec<Node>,
    /// The directed links, as sender and receiver, that drop all messages.
    pub cuts: BTreeSet<(usize, usize)>,
    /// The percentage of messages that are dropped, and also the percentage that are duplicated.
    pub losses: u64,
    pub promises: Promises,
    lives: u64,
    next_value: u64,
    pub messages: u64,
    /// True to print every event and action.
    pub is_loud: bool,
}

impl World {
    /// Creates a freshly bootstrapped group on the first `voters` of `nodes` nodes.
    pub fn new(seed: u64, nodes: usize, voters: usize) -> Self {
        let member =
            |place: usize| Member { node: NodeId(place as u64 + 1), life: place as u64 + 1 };
        let founders: Vec<Member> = (0..voters).map(member).collect();
        let mut world = World {
            now: 0,
            dice: seed,
            events: BTreeMap::new(),
            count: 0,
            nodes: Vec::new(),
            cuts: BTreeSet::new(),
            losses: 0,
            promises: Promises::default(),
            lives: nodes as u64,
            next_value: 0,
            messages: 0,
            is_loud: false,
        };
        for place in 0..nodes {
            let is_founder = place < voters;
            world.nodes.push(Node {
                me: member(place),
                raft: None,
                disk: Disk::new(if is_founder { founders.clone() } else { Vec::new() }),
                run: 0,
                is_up: true,
                frozen_until: 0,
                disk_ms: 3,
                disk_free_at: 0,
                tick_at: None,
                applied: 0,
                filled_to: 0,
                keeps_log: None,
                copies: 0,
                proposed: BTreeSet::new(),
                reads: VecDeque::new(),
            });
            if is_founder {
                world.start(place);
            }
        }
        world
    }

    /// Returns a random number below `bound`.
    pub fn roll(&mut self, below: u64) -> u64 {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005);
        self.dice = self.dice.wrapping_add(1_442_695_040_888_963_407);
        (self.dice >> 33) % below
    }

    pub fn pick(&mut self) -> usize {
        let count = self.nodes.len() as u64;
        self.roll(count) as usize
    }

    /// Returns all unordered pairs of nodes.
    pub fn pairs(&self) -> Vec<(usize, usize)> {
        let count = self.nodes.len();
        let pairs = (0..count).flat_map(|one| (0..one).map(move |other| (one, other)));
        pairs.collect()
    }

    fn tell(&self, place: usize, what: &impl std::fmt::Debug) {
        if self.is_loud {
            let text: String = format!("{what:?}").chars().take(500).collect();
            println!("{} ms, node {place}: {text}", self.now);
        }
    }

    fn plan(&mut self, after: u64, node: usize, event: Event) {
        self.count += 1;
        let run = self.nodes[node].run;
        self.events.insert((self.now + after, self.count), (node, run, event));
    }

    /// Starts a node's Raft member from the state on its disk.
    fn start(&mut self, place: usize) {
        let dice = self.roll(u64::MAX);
        let now = self.now;
        let node = &mut self.nodes[place];
        node.raft = Some(Raft::new(node.me, &node.disk.saved(), now, dice));
        node.applied = node.disk.applied.0;
        if !node.disk.whole {
            let from = self.pick();
            let unless = (0, 0);
            self.plan(50, place, Event::Fill { from, unless });
        }
        self.act(place, Vec::new());
    }

    /// Crashes a node. Peers detect it either quickly, as with a broken connection, or slowly, as
    /// with a timeout.
    pub fn crash(&mut self, place: usize) {
        self.stop(place);
        let late = if self.roll(4) == 0 { 3000 } else { 30 };
        self.tell_all(place, late, Event::Suspect);
    }

    /// Crashes a node so that its peers detect it quickly.
    pub fn kill(&mut self, place: usize) {
        self.stop(place);
        self.tell_all(place, 30, Event::Suspect);
    }

    /// Cuts a node's power without notifying its peers.
    fn stop(&mut self, place: usize) {
        let waiting = self.nodes[place].disk.waiting.len() as u64;
        let done = self.roll(waiting + 1) as usize;
        let node = &mut self.nodes[place];
        node.disk.crash(done);
        node.raft = None;
        node.run += 1;
        node.is_up = false;
        node.tick_at = None;
        node.frozen_until = 0;
        node.proposed.clear();
        node.reads.clear();
    }

    /// Delivers a failure detector event about `subject` to all other nodes, after random delays.
    pub fn tell_all(&mut self, about: usize, within: u64, event: fn(NodeId) -> Event) {
        for other in 0..self.nodes.len() {
            if other != about {
                let after = self.roll(within);
                let id = self.nodes[about].me.node;
                self.plan(after, other, event(id));
            }
        }
    }

    /// Drops all messages between two nodes, which then suspect each other.
    pub fn cut(&mut self, one: usize, other: usize) {
        self.cuts.insert((one, other));
        self.cuts.insert((other, one));
        let ids = [one, other].map(|place| self.nodes[place].me.node);
        let after = self.roll(2000);
        self.plan(after, one, Event::Suspect(ids[1]));
        self.plan(after, other, Event::Suspect(ids[0]));
    }

    /// Makes one node wrongly suspect `subject` for a random duration.
    pub fn suspect(&mut self, place: usize, about: usize) {
        let id = self.nodes[about].me.node;
        let until = self.roll(3000);
        self.plan(0, place, Event::Suspect(id));
        self.plan(until, place, Event::Back(id));
    }

    /// Restarts a node if it is down.
    pub fn restart(&mut self, place: usize) {
        if self.nodes[place].is_up {
            return;
        }
        self.nodes[place].is_up = true;
        self.nodes[place].disk_free_at = 0;
        if self.nodes[place].disk != Disk::new(Vec::new()) {
            self.start(place);
        }
        self.tell_all(place, 500, Event::Back);
    }

    /// Restores all failed links.
    pub fn mend(&mut self) {
        for (from, to) in std::mem::take(&mut self.cuts) {
            let id = self.nodes[from].me.node;
            let after = self.roll(500);
            self.plan(after, to, Event::Back(id));
        }
    }

    /// Clears all faults and restarts all crashed nodes.
    pub fn heal(&mut self) {
        self.mend();
        self.losses = 0;
        for place in 0..self.nodes.len() {
            self.nodes[place].disk_ms = 3;
            self.nodes[place].frozen_until = 0;
            self.restart(place);
            self.tell_all(place, 500, Event::Back);
        }
    }

    /// Restarts a node with an empty disk, unless that could destroy a majority of the replicas.
    pub fn wipe(&mut self, place: usize) {
        let whole = self.nodes.iter().filter(|node| node.disk.whole);
        let alive: Vec<Member> = whole.map(|node| node.me).collect();
        let gone = self.nodes[place].me;
        let survives = |voters: &Vec<Member>| {
            let lost = |voter: &&Member| **voter == gone || !alive.contains(voter);
            voters.iter().filter(lost).count() * 2 < voters.len().max(1)
        };
        let is_safe = self.nodes.iter().all(|node| {
            let newest = node.raft.iter().map(Raft::members);
            newest.chain([&node.disk.members]).all(|members| {
                // A learner may be promoted to voter at any moment.
                !members.learners.contains(&gone)
                    && survives(&members.voters)
                    && survives(&members.outgoing)
            })
        });
        let is_wish_safe =
            self.nodes.iter().all(|node| match node.raft.as_ref().map(|raft| &raft.role) {
                Some(Role::Leader(leading)) => {
                    leading.wish.iter().all(|wish| survives(&wish.voters))
                }
                _ => true,
            });
        let is_known = self.nodes.iter().all(|node| node.is_up);
        if !is_safe || !is_wish_safe || !is_known {
            return;
        }
        self.crash(place);
        self.lives += 1;
        let node = &mut self.nodes[place];
        node.me.life = self.lives;
        node.disk = Disk::new(Vec::new());
        node.filled_to = 0;
        self.restart(place);
    }

    /// Processes events until time `end`, or until an invariant is violated.
    pub fn run_until(&mut self, end: u64) {
        while self.promises.wrong.is_none() {
            let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) else {
                break;
            };
            let ((at, _), (place, run, event)) = next.remove_entry();
            self.now = at;
            let node = &self.nodes[place];
            if node.run != run && !matches!(event, Event::Message { .. }) || !node.is_up {
                continue;
            }
            if node.frozen_until > at {
                let after = node.frozen_until - at;
                self.plan(after, place, event);
                continue;
            }
            self.happen(place, event);
        }
        self.now = end;
    }

    fn happen(&mut self, place: usize, event: Event) {
        self.tell(place, &event);
        let now = self.now;
        if let (Event::Message { .. }, None) = (&event, &self.nodes[place].raft) {
            self.start(place);
        }
        match event {
            Event::Fill { from, unless } => return self.fill(place, from, unless),
            Event::Filled { copies } => return self.on_filled(place, copies),
            Event::Leave => return self.leave(place),
            _ => {}
        }
        let node = &mut self.nodes[place];
        let Some(raft) = &mut node.raft else { return };
        let mut deeds = Vec::new();
        match event {
            Event::Message { from, message } => raft.on_message(now, from, message, &mut deeds),
            Event::Disk => {
                let was_whole = node.disk.whole;
                if let Some(number) = node.disk.write() {
                    raft.on_saved(now, number, &mut deeds);
                }
                // The node may have started another snapshot transfer in the meantime.
                let mut waiting = node.disk.waiting.iter();
                let begins_anew = waiting.any(|write| write.whole == Some(false));
                if node.disk.whole && !was_whole && !begins_anew {
                    raft.set_whole(now, true, &mut deeds);
                }
            }
            Event::Fetched { from } => {
                let entries = node.disk.read(from, 3);
                raft.on_entries(now, from, entries, &mut deeds);
            }
            Event::Tick => {
                node.tick_at = None;
                raft.tick(now, &mut deeds);
            }
            Event::Suspect(id) => {
                raft.suspect(now, id, &mut deeds);
                // The failure detector eventually clears a false suspicion.
                if self.nodes[(id.0 - 1) as usize].is_up {
                    self.plan(1000, place, Event::Back(id));
                }
            }
            Event::Back(id) => raft.back(now, id, &mut deeds),
            Event::Fill { .. } | Event::Filled { .. } | Event::Leave => {}
        }
        self.act(place, deeds);
    }

    /// Proposes a client write on a node. Returns false if the node does not accept it.
    pub fn propose(&mut self, place: usize) -> bool {
        self.next_value += 1;
        // Some values are large enough to need their own message and to overflow the log cache.
        let size = if self.roll(4) == 0 { 200 * 1024 } else { 0 };
        let command = put(self.next_value, size);
        let now = self.now;
        let mut deeds = Vec::new();
        let node = &mut self.nodes[place];
        let may_serve = node.frozen_until <= now && node.disk.whole;
        let raft = node.raft.as_mut().filter(|_| may_serve);
        let index = raft.and_then(|raft| raft.propose(now, command, &mut deeds));
        node.proposed.extend(index);
        self.act(place, deeds);
        index.is_some()
    }

    /// Starts a ReadIndex read on a node, if it can serve.
    pub fn read(&mut self, place: usize) {
        let now = self.now;
        let answered = self.promises.answered();
        let mut deeds = Vec::new();
        let node = &mut self.nodes[place];
        let may_serve = node.frozen_until <= now && node.disk.whole;
        let raft = node.raft.as_mut().filter(|_| may_serve);
        if let Some(round) = raft.and_then(|raft| raft.confirm(now, &mut deeds)) {
            node.reads.push_back((round, answered));
        }
        self.act(place, deeds);
    }

    /// Runs `callback` on a node's Raft member and executes the resulting actions, unless the node
    /// is down or paused.
    pub fn with(&mut self, place: usize, act: impl FnOnce(&mut Raft, u64, &mut Vec<Deed>)) {
        let now = self.now;
        let node = &mut self.nodes[place];
        let mut deeds = Vec::new();
        if let Some(raft) = node.raft.as_mut().filter(|_| node.frozen_until <= now) {
            act(raft, now, &mut deeds);
            self.act(place, deeds);
        }
    }

    /// Executes a member's Raft actions against the simulated disk and network.
    fn act(&mut self, place: usize, deeds: Vec<Deed>) {
        for deed in deeds {
            self.tell(place, &deed);
            match deed {
                Deed::Save { number, vote, append } => {
                    let write = Write { number: Some(number), vote, append, ..Write::default() };
                    self.write(place, write);
                }
                Deed::Send { to, message } => self.send(place, to, message),
                Deed::Apply { entries } => {
                    for entry in &entries {
                        self.on_applied(place, entry);
                    }
                    let raft = self.nodes[place].raft.as_ref();
                    let write = Write {
                        apply: entries,
                        trim_before: raft.map_or(0, Raft::trim_before),
                        ..Write::default()
                    };
                    self.write(place, write);
                }
                Deed::Lead { .. } if !self.nodes[place].disk.whole => {
                    self.with(place, |raft, now, deeds| raft.hand_over(now, None, deeds));
                }
                Deed::Lead { .. } => {}
                Deed::Follow { .. } => {
                    self.nodes[place].proposed.clear();
                    self.nodes[place].reads.clear();
                }
                Deed::Confirmed { round, index } => self.on_confirmed(place, round, index),
                Deed::Fetch { from } => {
                    let after = self.roll(5);
                    self.plan(after, place, Event::Fetched { from });
                }
                Deed::Behind { member } => self.on_behind(place, member),
            }
        }
        self.on_state(place);
    }

    fn write(&mut self, place: usize, write: Write) {
        let slowest = self.nodes[place].disk_ms;
        let takes = self.roll(slowest) + 1;
        let node = &mut self.nodes[place];
        node.disk.waiting.push_back(write);
        node.disk_free_at = node.disk_free_at.max(self.now + takes);
        let after = node.disk_free_at - self.now;
        self.plan(after, place, Event::Disk);
    }

    fn send(&mut self, place: usize, to: Member, message: Message) {
        let from = self.nodes[place].me;
        let target = (to.node.0 - 1) as usize;
        self.messages += 1;
        let is_lost = self.roll(100) < self.losses;
        if is_lost || self.cuts.contains(&(place, target)) {
            return;
        }
        // Messages are reordered only while the network is lossy.
        let spread = if self.losses > 0 { 20 } else { 1 };
        let after = 1 + self.roll(spread);
        if self.roll(100) < self.losses {
            let message = message.clone();
            self.plan(after * 7, target, Event::Message { from, message });
        }
        self.plan(after, target, Event::Message { from, message });
    }

    fn on_applied(&mut self, place: usize, entry: &Arc<Entry>) {
        let node = &mut self.nodes[place];
        let expected = node.applied + 1;
        node.applied = entry.index;
        if node.proposed.remove(&entry.index) {
            self.promises.on_answered(entry.index);
        }
        let whole: Vec<Member> =
            (self.nodes.iter()).filter(|node| node.disk.whole).map(|node| node.me).collect();
        self.promises.on_voters(entry, &whole);
        self.promises.check(entry.index == expected, || {
            format!("node {place} applies {entry:?} instead of {expected}")
        });
        self.promises.on_applied(self.nodes[place].me, entry);
    }

    fn on_confirmed(&mut self, place: usize, round: u64, index: Index) {
        let node = &mut self.nodes[place];
        let applied = node.applied;
        while let Some((_, answered)) = node.reads.pop_front_if(|(asked, _)| *asked <= round) {
            self.promises.on_read(node.me, index.min(applied), answered);
        }
    }

    /// Checks Election Safety after a step, and schedules the member's next tick or its removal.
    fn on_state(&mut self, place: usize) {
        let node = &self.nodes[place];
        let Some(raft) = &node.raft else { return };
        let deadline = raft.next_deadline_ms();
        let is_sooner = deadline.is_some_and(|at| node.tick_at.is_none_or(|known| at < known));
        if matches!(raft.role, Role::Leader(_)) {
            self.promises.on_leader(raft.vote.term, node.me);
        }
        if raft.is_dismissed() {
            self.plan(20, place, Event::Leave);
        }
        if let Some(at) = deadline.filter(|_| is_sooner) {
            self.nodes[place].tick_at = deadline;
            let after = at.saturating_sub(self.now);
            self.plan(after, place, Event::Tick);
        }
    }

    /// Returns true if all members are quiescent.
    pub fn is_quiet(&self) -> bool {
        let rafts = self.nodes.iter().filter_map(|node| node.raft.as_ref());
        rafts.into_iter().all(Raft::is_quiet)
    }

    /// Returns the applied index of a node.
    pub fn applied(&self, place: usize) -> Index {
        self.nodes[place].applied
    }
}
