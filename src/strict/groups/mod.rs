//! All groups of a node: takes requests of clients and messages of peers, and has the store work.
//!
//! # The way of a write
//!
//! The node that gets a client's request sends it to the leader of the item's group, and again to
//! the next leader if that one goes, always under the same name, until the client's time is over.
//! The leader takes requests on one item one after the other: it reads the item and the remembered
//! answer, from the entries under way or else from the store, lets [`judge`](super::judge) decide,
//! and proposes the outcome. When the entry is committed, it answers.
//!
//! | file | what is in it |
//! | --- | --- |
//! | `asking.rs` | what a node does for a client until it has an answer |
//! | `serving.rs` | what a member does with requests, and how its leader decides |
//! | `overlay.rs` | the writes that the store may not show yet |
//! | `waits.rs` | answers that wait for a commit, or for a confirmation |
//! | `polls.rs` | how one question confirms for many groups that they are still led |
//! | `group.rs` | one group: carries out what the agreement asks for |
//! | `commits.rs` | how its commits get to the store, also when that fails |
//! | `layout.rs` | has groups follow the cluster's layout |
//! | `absent.rs` | has other nodes keep the log for members that are away |
//! | `copying.rs` | how a member gets a group's items from another one |
//! | `mending.rs` | how it gets back rows that it cannot read |
//! | `scrub.rs` | finds such rows before a client does |
//! | `audit.rs` | compares the rows of members |
//! | `founding.rs`, `begin.rs` | the decision that founds all groups, and what comes of it |
//! | `operating.rs` | operations, which the table's data type carries out |
//! | `ends.rs` | items that end |
//! | `dropping.rs` | what becomes of deleted tables |
//! | `listing.rs`, `following.rs` | lists of items, and which of them changed |
//! | `deriving.rs`, `post.rs` | histories and indexes, and how entries get to other groups |
//! | `transacting.rs` | the coordinators of transactions |
//! | `together.rs` | transactions whose items belong to one group |
//! | `claims.rs` | what leaders do about the claims of transactions |
//! | `clocks.rs` | the cluster's time |
//! | `recovering.rs` | founds groups anew when a majority is gone for good |
//! | `stored.rs` | what the store's replies are for |
//! | `looks.rs` | what operators see: partitions that lack copies, or a leader |
//! | `messages.rs` | what the groups of two nodes say to each other |
//! | `shell.rs` | what the groups share: the store's jobs and the way to other nodes |
//! | `tests/` | whole nodes in virtual time |
//!
//! # Founding
//!
//! Groups begin to exist with the first strict table. One decision founds all of them: a round of
//! Paxos in which *every* node of the layout must take part in both phases, so that no node can
//! ever know another founding. Each node puts its answers on disk before it gives them.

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

/// What happens to a node's groups.
#[derive(Debug)]
pub enum Event {
    /// A client asks something of this node, and waits for this many milliseconds.
    Client { request: u64, ask: Arc<Request>, timeout_ms: u64 },
    /// A message of another node's groups.
    Peer { from: NodeId, message: Message },
    /// A message never left this node.
    Undelivered { to: NodeId, message: Message },
    /// A store effect is done.
    Stored { job: u64, reply: Result<StrictReply, String> },
    /// A data type has carried out an operation, or says why it did not.
    Ran { job: u64, made: Made },
    /// This node stopped answering, or its connection broke.
    Suspected { node: NodeId },
    /// This node answers again.
    Back { node: NodeId },
    /// Strict tables exist, and these nodes should hold each partition, the first one preferred as
    /// its leader. `nodes` are all nodes of the cluster, with those that are leaving: they may know
    /// of a founding that others have not heard of. The node repeats this whenever it changes.
    Wanted {
        owners: Vec<(Partition, Vec<NodeId>)>,
        nodes: Vec<NodeId>,
        cluster: u64,
        /// Whether this node begins what others wait for: it is the first seed.
        is_first: bool,
    },
    /// These tables have histories or indexes, or had some. The node says so before any request for them.
    Derive(Vec<Arc<Derivation>>),
    /// Somebody wants to know how strict tables are, see [`Groups::seen`].
    Look,
    /// These nodes are gone for good: the others found anew what cannot go on without them. With
    /// none, this node gives that up. [`Groups::recovered`] says what became of it.
    Recover { lost: Option<Vec<NodeId>> },
    /// The node is about to stop: its groups hand over their leadership.
    Stopping,
    /// No further event is waiting, so the reads that have gathered are confirmed together. Needed only
    /// while [`Groups::has_gathered`].
    Pause,
    /// Time passed: every 10 ms while [`Groups::is_busy`], and at least every 100 ms.
    Tick,
}

/// What the groups of a node ask of their shell.
#[derive(Debug)]
pub enum Effect {
    /// Hand the message to the network. There is at most one for each node and step, however many
    /// groups it concerns.
    Send { to: NodeId, message: Message },
    /// Have the store work, and bring back its reply under this number.
    Store { job: u64, request: StrictRequest },
    /// Have the table's data type carry out an operation, and bring back what it made under this
    /// number.
    Run { job: u64, run: Box<Run> },
    /// Answer a client.
    Respond { request: u64, response: Response },
    /// Something that an operator should see.
    Fault { text: String },
}

/// All groups of a node.
#[derive(Debug)]
pub struct Groups {
    /// Why the note about the founding cannot be read. This node then takes no part: it could help
    /// to found groups a second time.
    damage: Option<String>,
    shell: Shell,
    clocks: Clocks,
    founding: Founding,
    /// Nodes that know another founding.
    strangers: BTreeMap<NodeId, Stranger>,
    /// Messages about groups that this node does not know yet, and when they came.
    early: Vec<(u64, NodeId, Message)>,
    /// The note about the founding that the store got last, and how many notes it still writes.
    noted: Bytes,
    notes: usize,
    /// Groups that nobody has used since this node started.
    resting: BTreeMap<Partition, Saved>,
    groups: BTreeMap<Partition, Group>,
    /// Groups that were founded anew, until the store knows that.
    renewing: BTreeMap<Partition, Renewal>,
    /// Groups of another cluster, of which this node has a copy: they wait until they are founded anew.
    copies: BTreeMap<Partition, Saved>,
    /// When the store is asked anew what it has, while the groups wait for that.
    reading_ms: Option<u64>,
    /// The groups that had been founded anew before the last recovery began.
    anew_before: Vec<Anew>,
    layout: Layout,
    asking: Asking,
    transacting: Transacting,
    looks: Looks,
    scrub: Scrub,
    audit: Audit,
    /// The groups that a stopping node led, each with its reign.
    handed_over: Option<Vec<(Partition, u64)>>,
    /// How many bytes of remembered answers this node keeps, and when it counts them again.
    max_answer_bytes: usize,
    look_at_answers_ms: u64,
}

impl Groups {
    /// A node as it starts, with what its store kept. `dice` gives random numbers.
    pub fn new(me: NodeId, kept: Kept, now: Now, mut dice: Box<dyn FnMut() -> u64 + Send>) -> Self {
        let me = Member { node: me, life: kept.life };
        let (founding, damage) = match Founding::new(me, kept.founding.as_ref()) {
            Ok(founding) => (founding, None),
            Err(error) => (Founding::unknown(me), Some(error)),
        };
        // Half of the numbers is left to count on.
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

    /// Takes one event, and appends what it asks for to `effects`.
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

    /// Takes what this node said to itself.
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

    /// The group of a partition, if this node is a member. It is made when it is first used.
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

    /// Calls a group, if this node is a member.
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

    /// Another node has a request for this one.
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

    /// Has this node's member take a request.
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

    /// Whether this node has a partition's items, though perhaps old ones.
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
        // Each group is called once. One that is still due then, such as one whose store has yet to
        // answer before it can try again, is called with the next tick.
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

    /// Whether something is under way that needs a tick soon.
    pub fn is_busy(&self) -> bool {
        let is_new = self.shell.founding == 0 && self.founding.is_wanted();
        let founds = is_new || self.founding.is_open() || self.is_renewing();
        let asks = self.asking.is_busy() || self.shell.polls.is_busy();
        let works = asks || self.transacting.is_busy();
        founds || works || !self.shell.deadlines.is_empty()
    }

    /// Whether reads wait for [`Event::Pause`].
    pub fn has_gathered(&self) -> bool {
        self.shell.polls.has_gathered()
    }

    /// Whether the groups handed over all leaderships after [`Event::Stopping`], or found nobody to
    /// take them.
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
