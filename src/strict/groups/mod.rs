//! Multi-Raft: the state machine for all Raft groups of a node. It takes client requests and peer
//! messages, and emits network and store effects.
//!
//! # The write path
//!
//! The node that receives a request forwards it to the leader of the item's group. After a leader
//! change it retries with the same request id, until the client's deadline. The leader serializes
//! the requests for each item. It reads the item and the deduplication record from its in-flight
//! entries or from the store, calls [`evaluate`](super::evaluate), and proposes the result. It
//! responds once the entry is committed.
//!
//! | module | contents |
//! | --- | --- |
//! | `router` | routing and retries of client requests |
//! | `requests` | request handling on a group member |
//! | `overlay` | writes that store reads may not reflect yet |
//! | `response_queue` | responses that wait for a commit or a ReadIndex round |
//! | `read_index` | ReadIndex batched across groups |
//! | `dedup` | expiry and size limit of deduplication tables |
//! | `group` | one group member, which executes Raft's actions |
//! | `commits` | pipelining and retry of store commits |
//! | `layout` | reconciliation of memberships with the cluster layout |
//! | `witness` | witnesses that replace members that are down |
//! | `snapshot` | snapshot transfer |
//! | `row_repair` | repair of corrupt rows from other replicas |
//! | `scrub` | background scan for corrupt rows |
//! | `audit` | consistency check between replicas |
//! | `bootstrap`, `bootstrap_driver` | the Paxos decision that creates all groups, and its execution |
//! | `operations` | operations that run in a data type module |
//! | `expiry` | TTL expiry |
//! | `drop_table` | purging of dropped tables |
//! | `scan`, `change_feed` | range scans and the change feed |
//! | `derived`, `outbox` | histories, indexes and delivery of global index updates |
//! | `coordinators` | transaction coordinators |
//! | `single_group` | transactions within one group |
//! | `intents` | handling of write intents on the leader |
//! | `clocks` | cluster time |
//! | `recovery` | forced reconfiguration after the permanent loss of a majority |
//! | `store_replies` | dispatch of store replies |
//! | `status` | reports of under-replicated and leaderless partitions |
//! | `messages` | messages between nodes |
//! | `context` | state shared by all groups: store jobs and outgoing messages |
//! | `tests` | simulation of whole nodes in virtual time |
//!
//! # Bootstrap
//!
//! The groups are created with the first strict table, by a single Paxos decision. *Every* node of
//! the layout must take part in both phases, so no two nodes can learn different decisions. Each
//! node persists its Paxos state before responding.

mod absent;
mod asking;
mod audit;
mod begin;
mod claims;
mod clocks;
mod commits;
mod copying;
mod deriving;
mod dropping;
mod ends;
mod following;
mod founding;
mod group;
mod layout;
mod listing;
mod looks;
mod mending;
mod messages;
mod operating;
mod overlay;
pub(crate) mod polls;
mod post;
mod recovering;
mod remembered;
mod scrub;
mod serving;
mod shell;
mod stored;
mod together;
mod transacting;
mod waits;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::derived::Derivation;
use super::entry::Member;
use super::id::{NodeId, Partition};
use super::judge::Made;
use super::raft::Raft;
use super::request::{Refusal, Request, Response};
use super::storage::{Kept, Saved, StrictReply, StrictRequest};
use super::time::Now;
use asking::{Asking, Origin};
use audit::Audit;
use begin::Stranger;
use clocks::Clocks;
use dropping::Drops;
use founding::{Founding, Wish};
use group::Group;
use layout::Layout;
use looks::Looks;
pub use looks::Poor;
pub use messages::Message;
use messages::{Ask, Call, Reply};
pub use operating::Run;
use recovering::{Anew, Renewal};
use scrub::Scrub;
use shell::{Asker, Job, Served, Shell};
use transacting::Transacting;

/// An input to the state machine of a node's Raft groups.
#[derive(Debug)]
pub enum Event {
    /// A client request arrived. The client waits for `timeout_ms`.
    Client { request: u64, ask: Arc<Request>, timeout_ms: u64 },
    /// A message arrived from the Raft groups of another node.
    Peer { from: NodeId, message: Message },
    /// The transport could not send a message, so the peer certainly did not receive it.
    Undelivered { to: NodeId, message: Message },
    /// The store has completed a request.
    Stored { job: u64, reply: Result<StrictReply, String> },
    /// A data type module has run an operation, or failed to.
    Ran { job: u64, made: Made },
    /// A peer stopped responding, or its connection broke.
    Suspected { node: NodeId },
    /// A suspected peer is responding again.
    Back { node: NodeId },
    /// Strict tables exist, and `primaries` lists the nodes that should hold each partition,
    /// preferred leader first. `nodes` includes leaving nodes, which may know of a bootstrap that
    /// the others missed. The runtime sends this on every layout change.
    Wanted {
        owners: Vec<(Partition, Vec<NodeId>)>,
        nodes: Vec<NodeId>,
        cluster: u64,
        /// True if this node is the first seed, which initiates the recovery of a cloned cluster.
        is_first: bool,
    },
    /// The catalog's definitions for tables that have or had a history or indexes. The runtime
    /// sends them before any request for these tables.
    Derive(Vec<Arc<Derivation>>),
    /// Starts a replication status check, see [`RaftGroups::under_replicated`].
    Look,
    /// Declares nodes permanently lost, and forces a reconfiguration of the groups that have no
    /// quorum without them. `None` cancels the recovery. [`RaftGroups::recovered_partitions`]
    /// returns the result.
    Recover { lost: Option<Vec<NodeId>> },
    /// The node is shutting down, so its leaders transfer leadership.
    Stopping,
    /// The event queue is empty, so the accumulated reads are confirmed in one ReadIndex batch.
    /// Needed only while [`RaftGroups::has_batched_reads`].
    Pause,
    /// A timer tick: every 10 ms while [`RaftGroups::is_busy`], and otherwise at least every 100
    /// ms.
    Tick,
}

/// An effect that a node's Raft groups request from the runtime.
#[derive(Debug)]
pub enum Effect {
    /// Send a message. Each step emits at most one message per peer, which covers all groups.
    Send { to: NodeId, message: Message },
    /// Submit a store request, and return its reply with this job id.
    Store { job: u64, request: StrictRequest },
    /// Run an operation in the table's data type module, and return its result with this job id.
    Run { job: u64, run: Box<Run> },
    /// Send a response to a client.
    Respond { request: u64, response: Response },
    /// Log a problem for the operator.
    Fault { text: String },
}

/// The state machine for all Raft groups of a node.
#[derive(Debug)]
pub struct Groups {
    /// The error from decoding the stored bootstrap record. If set, the node stays passive, since
    /// it could otherwise take part in a second bootstrap.
    damage: Option<String>,
    shell: Shell,
    clocks: Clocks,
    founding: Founding,
    /// Peers whose bootstrap id differs from this node's.
    strangers: BTreeMap<NodeId, Stranger>,
    /// Messages received before this node learned the bootstrap decision, with their arrival times.
    early: Vec<(u64, NodeId, Message)>,
    /// The bootstrap record most recently submitted to the store.
    noted: Bytes,
    notes: usize,
    /// Groups that have not been used since startup, and so have no running Raft instance.
    resting: BTreeMap<Partition, Saved>,
    groups: BTreeMap<Partition, Group>,
    /// Groups whose forced reconfiguration is not yet persisted.
    renewing: BTreeMap<Partition, Renewal>,
    /// Groups cloned from another cluster's disk. They stay inactive until a forced
    /// reconfiguration.
    copies: BTreeMap<Partition, Saved>,
    /// When to retry reloading the groups from the store. `None` unless a reload is pending.
    reading_ms: Option<u64>,
    /// The forced reconfigurations that preceded the latest recovery request.
    anew_before: Vec<Anew>,
    layout: Layout,
    asking: Asking,
    transacting: Transacting,
    looks: Looks,
    scrub: Scrub,
    audit: Audit,
    /// The groups that this node led when shutdown began, each with its leadership epoch.
    handed_over: Option<Vec<(Partition, u64)>>,
    /// The size limit for the deduplication records of all groups on this node.
    max_answer_bytes: usize,
    look_at_answers_ms: u64,
}

impl Groups {
    /// Restores a node's groups from the stored state.
    pub fn new(me: NodeId, kept: Kept, now: Now, mut dice: Box<dyn FnMut() -> u64 + Send>) -> Self {
        let me = Member { node: me, life: kept.life };
        let (founding, damage) = match Founding::new(me, kept.founding.as_ref()) {
            Ok(founding) => (founding, None),
            Err(error) => (Founding::unknown(me), Some(error)),
        };
        // Clear the top bit, so that incrementing the id cannot overflow.
        let first_question = dice() >> 1;
        let mut shell = Shell::new(me, now, dice);
        shell.know(founding.founded());
        let mut clocks = Clocks::default();
        clocks.on_time(now, me.node, now.wall_us);
        let groups = kept.groups.into_iter();
        let mut resting = groups.map(|saved| (saved.group, saved)).collect();
        let (renewing, copies) = recovering::take_old(me, founding.founded(), &mut resting);
        shell.drops = Drops::new(resting.values());
        Groups {
            layout: Layout::new(&mut resting),
            resting,
            damage,
            clocks,
            strangers: BTreeMap::new(),
            renewing,
            copies,
            reading_ms: None,
            anew_before: Vec::new(),
            early: Vec::new(),
            noted: founding.note(),
            notes: 0,
            founding,
            groups: BTreeMap::new(),
            asking: Asking::new(first_question),
            transacting: Transacting::default(),
            looks: Looks::default(),
            scrub: Scrub::default(),
            audit: Audit::default(),
            handed_over: None,
            max_answer_bytes: remembered::MAX_BYTES,
            look_at_answers_ms: 0,
            shell,
        }
    }

    /// Handles one event, and appends the resulting effects to `effects`.
    pub fn step(&mut self, now: Now, event: Event, effects: &mut Vec<Effect>) {
        if self.damage.is_some() && !matches!(event, Event::Client { .. } | Event::Tick) {
            return;
        }
        self.shell.now = now;
        self.shell.terms.begin_step();
        if matches!(event, Event::Tick) {
            self.clocks.on_time(now, self.shell.me.node, now.wall_us);
        }
        self.shell.time_us = self.clocks.now_us(now);
        std::mem::swap(&mut self.shell.effects, effects);
        match event {
            Event::Client { request, ask, timeout_ms } => self.on_client(request, ask, timeout_ms),
            Event::Peer { from, message } => self.on_peer(from, message),
            Event::Undelivered { to, message } => {
                for ask in message.asks {
                    self.on_unasked(to, ask.question);
                }
                self.poll_in_vain(to);
            }
            Event::Stored { job, reply } => self.on_stored(job, reply),
            Event::Ran { job, made } => self.on_made(job, made),
            Event::Suspected { node } => self.on_suspected(node),
            Event::Back { node } => self.on_back(node),
            Event::Wanted { owners, nodes, cluster, is_first } => {
                let wish = Wish { owners, nodes, cluster };
                self.on_wish(wish, is_first);
            }
            Event::Derive(all) => all.into_iter().for_each(|it| self.shell.wish(it)),
            Event::Look => self.on_look(),
            Event::Recover { lost } => self.on_recover(lost),
            Event::Stopping => self.on_stopping(),
            Event::Pause => self.shell.begin_polls(),
            Event::Tick => self.on_tick(),
        }
        self.forget_left();
        self.settle();
        self.shell.flush();
        std::mem::swap(&mut self.shell.effects, effects);
    }

    /// Processes the messages and replies that this node addressed to itself, until none remain.
    fn settle(&mut self) {
        loop {
            while let Some((question, reply)) = self.shell.replies.pop() {
                self.on_reply(self.shell.me.node, question, reply);
            }
            if self.run_errands() {
                continue;
            }
            let Some(message) = self.shell.own_post() else {
                return;
            };
            self.on_letters(self.shell.me.node, message.founding_talk);
            self.on_calls(message.calls);
        }
    }

    /// Returns the group of a partition, starting it on first use. Returns `None` if this node is
    /// not a member.
    fn group(&mut self, partition: Partition) -> Option<&mut Group> {
        if let Some(saved) = self.resting.remove(&partition) {
            let group = Group::new(&mut self.shell, &saved);
            self.groups.insert(partition, group);
        }
        self.groups.get_mut(&partition)
    }

    fn is_member(&self, partition: Partition) -> bool {
        self.groups.contains_key(&partition) || self.resting.contains_key(&partition)
    }

    /// Runs `callback` on a partition's group. Returns false if this node is not a member.
    fn with(&mut self, partition: Partition, what: impl FnOnce(&mut Group, &mut Shell)) -> bool {
        if !self.resting.is_empty() {
            self.group(partition);
        }
        let group = self.groups.get_mut(&partition);
        group.map(|group| what(group, &mut self.shell)).is_some()
    }

    fn on_peer(&mut self, from: NodeId, message: Message) {
        if self.shell.founding == 0 && message.founding != 0 {
            return self.on_early(from, message);
        }
        let Message {
            founding,
            life,
            wall_us,
            founding_talk,
            raft,
            talk,
            greets,
            calls,
            asks,
            replies,
            polls,
        } = message;
        self.clocks.on_time(self.shell.now, from, wall_us);
        self.on_letters(from, founding_talk);
        if founding != self.shell.founding {
            return self.on_stranger(from, founding);
        }
        self.strangers.remove(&from);
        let from = Member { node: from, life };
        self.on_heard(from);
        if greets {
            self.on_greeted(from.node);
        }
        for (partition, message) in raft {
            if !self.is_member(partition) && !self.join(partition, &message) {
                continue;
            }
            self.with(partition, |group, shell| {
                group.on_message(shell, from, message, polls.terms);
            });
        }
        self.on_polls(from.node, polls);
        for (partition, talk) in talk {
            self.with(partition, |group, shell| {
                group.on_talk(shell, from.node, talk);
            });
        }
        self.on_calls(calls);
        for ask in asks {
            self.on_ask(from.node, ask);
        }
        for (question, reply) in replies {
            self.on_reply(from.node, question, reply);
        }
    }

    fn on_calls(&mut self, calls: Vec<(Partition, Call)>) {
        for (partition, call) in calls {
            self.with(partition, |group, shell| {
                if group.leaves {
                    return;
                }
                match call {
                    Call::Lead => group.call(shell, Raft::campaign),
                    Call::Wake => group.call(shell, Raft::wake),
                    Call::Forget { before_us } => group.forget_before(shell, before_us),
                }
            });
        }
    }

    /// Handles a request forwarded by another node.
    fn on_ask(&mut self, from: NodeId, ask: Ask) {
        let asker = Asker { node: from, question: ask.question };
        if !ask.request.ask.is_read() && !self.shell.is_new(asker) {
            return;
        }
        for derivation in ask.derivations {
            self.shell.wish(derivation);
        }
        if ask.relays {
            return self.begin(Origin::Node(asker), ask.request, ask.timeout_ms);
        }
        let room = self.shell.room(&ask.request);
        if room.is_none() {
            let response = Response::Refused(Refusal::Overloaded);
            return self.shell.respond(asker, response);
        }
        self.serve(Served {
            asker,
            request: ask.request,
            deadline_ms: self.shell.now_ms() + ask.timeout_ms,
            _room: room,
        });
    }

    /// Passes a request to the local member of its group, or redirects the sender if there is none.
    fn serve(&mut self, served: Served) {
        let partition = served.request.partition;
        let asker = served.asker;
        if matches!(served.request.ask, super::request::Ask::GetStale) {
            let read = StrictRequest::Read {
                group: partition,
                key: served.request.key.clone(),
                name: None,
            };
            if self.may_show(partition) {
                self.shell.store(read, Job::Stale(served));
                return;
            }
        } else if self.with(partition, |group, shell| group.serve(shell, served)) {
            return;
        }
        let reply = Reply::Elsewhere { leader: None, may_be_done: false };
        self.shell.reply(asker, reply);
    }

    /// Returns true if this node is a voter with a complete, possibly stale, replica of the
    /// partition.
    fn may_show(&self, partition: Partition) -> bool {
        let me = self.shell.me;
        let group = self.groups.get(&partition);
        let is_shown = |group: &Group| {
            group.is_whole() && !group.leaves && group.raft.members().voters.contains(&me)
        };
        let rests = self.resting.get(&partition);
        let is_there = |saved: &Saved| saved.lack.is_none() && saved.members.voters.contains(&me);
        group.is_some_and(is_shown) || rests.is_some_and(is_there)
    }

    fn on_suspected(&mut self, node: NodeId) {
        self.shell.down.insert(node);
        let now_ms = self.shell.now_ms();
        self.layout.note_presence(node, false, now_ms);
        self.shell.compare_members = true;
        for group in self.groups.values_mut() {
            group.on_suspected(&mut self.shell, node);
        }
        self.poll_in_vain(node);
        self.ask_elsewhere(node);
        self.end_look();
    }

    fn on_back(&mut self, node: NodeId) {
        self.shell.down.remove(&node);
        let now_ms = self.shell.now_ms();
        self.layout.note_presence(node, true, now_ms);
        self.shell.compare_members = true;
        for group in self.groups.values_mut() {
            group.call(&mut self.shell, |raft, now_ms, deeds| {
                raft.back(now_ms, node, deeds);
            });
        }
    }

    fn on_stopping(&mut self) {
        let mut handed_over = Vec::new();
        self.shell.stops = true;
        for group in self.groups.values_mut() {
            group.raft.retire();
            if group.leads && group.raft.members().voters.len() > 1 {
                handed_over.push((group.id, group.reign));
                group.call(&mut self.shell, |raft, now_ms, deeds| {
                    raft.hand_over(now_ms, None, deeds);
                });
            }
        }
        self.handed_over = Some(handed_over);
    }

    fn on_tick(&mut self) {
        let now_ms = self.shell.now_ms();
        self.begin_founding();
        self.renew();
        // Each deadline fires once. A group that is still due afterwards, for example while waiting
        // for the store before a retry, runs on the next tick.
        let later = self.shell.deadlines.split_off(&(now_ms + 1, Partition(0)));
        for (due_ms, partition) in std::mem::replace(&mut self.shell.deadlines, later) {
            self.with(partition, |group, shell| group.on_deadline(shell, due_ms));
        }
        self.end_late_polls();
        self.attend();
        self.attend_transactions();
        self.sweep();
        self.scrub();
        self.audit();
        self.go_on_dropping();
        self.bound_answers();
        self.end_look();
        self.follow_layout();
    }

    /// Returns true if work is in progress that needs frequent ticks.
    pub fn is_busy(&self) -> bool {
        let is_new = self.shell.founding == 0 && self.founding.is_wanted();
        let founds = is_new || self.founding.is_open() || self.is_renewing();
        let asks = self.asking.is_busy() || self.shell.polls.is_busy();
        let works = asks || self.transacting.is_busy();
        founds || works || !self.shell.deadlines.is_empty()
    }

    /// Returns true if reads are waiting for [`Event::Idle`] to start their ReadIndex batch.
    pub fn has_gathered(&self) -> bool {
        self.shell.polls.has_gathered()
    }

    /// Returns true once every leadership transfer started by [`Event::Stopping`] has completed or
    /// been aborted.
    pub fn may_stop(&self) -> bool {
        let is_over = |(partition, reign): &(Partition, u64)| {
            let group = self.groups.get(partition);
            group.is_none_or(|group| group.reign != *reign)
        };
        (self.handed_over.as_ref()).is_some_and(|handed_over| handed_over.iter().all(is_over))
    }
}

#[cfg(test)]
pub(crate) mod tests;
