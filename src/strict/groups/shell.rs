//! What all groups of a node share: its clock and dice, its store, and the way to other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::super::derived::Derivation;
use super::super::entry::{Answer, Index, Member};
use super::super::id::{ItemKey, NodeId, Partition, TableId};
use super::super::pending::Pending;
use super::super::raft;
use super::super::request::{self, Item, Name, Request, Response, Version};
use super::super::sabotage::{Variant, broken};
use super::super::storage::{Commit, StrictReply, StrictRequest};
use super::super::time::Now;
use super::super::transactions::{Decision, Try};
use super::asking::Origin;
use super::claims::Errand;
use super::copying::AT_ONCE;
use super::dropping::Drops;
use super::ends::Sweep;
use super::founding::Founded;
use super::messages::Talk;
use super::operating::Matter;
use super::polls::{Polls, Terms};
use super::waits::Round;
use super::{Ask, Call, Effect, Message, Reply, founding};

/// How many questions of other nodes this node remembers, in case the network repeats them.
/// Repetitions come within milliseconds, and this covers at least a second.
const MAX_TAKEN: usize = 65_536;
/// How many bytes of other nodes' requests this node has in hand at most, while its store reads for
/// them or they wait for a leader. It refuses more at once, but takes a single one of any size.
const MAX_SERVED_BYTES: usize = 256 << 20;
/// What a request counts for beside its value and key, in bytes: it has some buffers and mostly an
/// answer. This bounds the number of requests in hand to 8,192, as in other tables.
const OVERHEAD_BYTES: usize = 32 << 10;
/// How often the shell reports that the store fails, in milliseconds: all groups notice it at once,
/// again and again.
const REPORT_EVERY_MS: u64 = 10_000;

/// How much room a request takes in memory.
pub(super) fn size_bytes(request: &Request) -> usize {
    let value = match &request.ask {
        request::Ask::Put { value, .. } | request::Ask::Edit(value) => value.len(),
        request::Ask::Operate { operation, .. } => operation.len(),
        request::Ask::Restore { item, .. } => item.value.len(),
        // Their answers are as long.
        request::Ask::List(listing) => listing.max_bytes as usize,
        request::Ask::Chore(chore) => chore.size_bytes(),
        request::Ask::Follow(following) | request::Ask::History(_, following) => {
            following.max_bytes as usize
        }
        request::Ask::Step(step) => step.value_bytes(),
        // Its parts are counted when their leaders are asked.
        request::Ask::Transact(_)
        | request::Ask::Get
        | request::Ask::GetStale
        | request::Ask::Check { .. }
        | request::Ask::Delete { .. }
        | request::Ask::Drop => 0,
    };
    OVERHEAD_BYTES + value + request.key.as_bytes().len()
}

/// Room that a request of another node takes, until it is dropped.
#[derive(Debug)]
pub(super) struct Room {
    taken: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.taken.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Who asked something of a group: a node, and the number that it gave the question. This node asks
/// itself in the same way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Asker {
    pub node: NodeId,
    pub question: u64,
}

/// A request that a group has in hand.
#[derive(Debug)]
pub(super) struct Served {
    pub asker: Asker,
    pub request: Arc<Request>,
    /// When its client gives up, by this node's steady clock.
    pub deadline_ms: u64,
    /// None for this node's own questions, whose room is counted with their clients' requests.
    pub _room: Option<Room>,
}

/// What a reply of the store is for.
#[derive(Debug)]
pub(super) enum Job {
    /// Letters that may go when the note about the founding is on disk.
    Note(founding::Letters),
    Commit(Partition, Box<Work>),
    /// A leader reads an item for a client, in a reign of its own that must not end meanwhile.
    Get {
        reign: u64,
        /// None if a node can say for all groups that they have no newer leader.
        round: Option<Round>,
        served: Served,
    },
    /// A leader reads a list in the same way. It knows before that these transactions are committed.
    List {
        reign: u64,
        round: Round,
        served: Served,
        committed: BTreeSet<Name>,
    },
    /// A leader reads a page of its outbox.
    Letters {
        group: Partition,
        reign: u64,
    },
    /// A leader reads which items changed, or their history.
    Follow {
        reign: u64,
        served: Served,
    },
    /// A leader reads what it needs to decide on a write.
    Judge {
        reign: u64,
        served: Served,
    },
    /// A leader reads an item of a transaction, by its place.
    Part {
        group: Partition,
        transaction: u64,
        place: usize,
    },
    /// A member reads what it has, for a client who does not mind its age.
    Stale(Served),
    Entries {
        group: Partition,
        from: Index,
    },
    /// A leader reads what is left of a deleted table, perhaps for the node that deletes it.
    Drop {
        group: Partition,
        reign: u64,
        table: TableId,
        served: Option<Served>,
    },
    /// The store deletes what belongs to nobody any more.
    Clean,
    /// The node looks for items that have ended.
    Ends,
    /// The node looks for damage in rows that no client has asked for.
    Scrub(Partition),
    /// A leader reads a page for the audit, under this number.
    Audit(Partition, u64),
    /// A data type carries out an operation on an item of this version.
    Run {
        reign: u64,
        on: Option<Version>,
        matter: Box<Matter>,
    },
    /// A member lists items that have to go, in this step of its copy.
    Keys(Partition, u64),
    /// A member reads a page for another one, which gave it this number.
    Page {
        group: Partition,
        to: NodeId,
        number: u64,
    },
    /// A member looks for rows that it cannot read, or has written one anew, in this step of that.
    Damaged(Partition, u64),
    Mended(Partition, u64),
    /// A member reads an item for another one that cannot.
    Row {
        group: Partition,
        key: ItemKey,
        to: Asker,
    },
    /// This node joins a group.
    Join(Partition),
    /// The groups begin again with what the store has.
    Kept,
    /// A group is founded anew.
    Renew(Partition),
    /// A group asked about a transaction.
    Errand(Partition, Errand),
}

/// A commit that is under way, and what it means to the group.
#[derive(Clone, Debug)]
pub(super) struct Work {
    pub commit: Commit,
    /// The number that the agreement gave to what is saved.
    pub saved: Option<u64>,
    /// The step of a copy that it is, if it has something copied.
    pub step: u64,
}

pub(super) struct Shell {
    pub me: Member,
    pub now: Now,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The id of the founding, 0 before it.
    pub founding: u64,
    /// The groups that were founded anew, with the least version of their items.
    anew: BTreeMap<Partition, Version>,
    /// How many partitions the cluster has; 0 until the node says so.
    pub partitions: u32,
    /// What tables derive, by the newest that this node has heard.
    pub wished: BTreeMap<TableId, Arc<Derivation>>,
    pub dice: Box<dyn FnMut() -> u64 + Send>,
    pub effects: Vec<Effect>,
    /// What goes to each node at the end of the step.
    post: Vec<(NodeId, Message)>,
    pub polls: Polls,
    pub terms: Terms,
    last_job: u64,
    pub jobs: Pending<u64, Job>,
    /// Replies to this node's own questions.
    pub replies: Vec<(u64, Reply)>,
    /// When groups want to be called.
    pub deadlines: BTreeSet<(u64, Partition)>,
    /// How this node finds items that have ended.
    pub sweep: Sweep,
    /// What is left of deleted tables.
    pub drops: Drops,
    /// The nodes that seem to be down.
    pub down: BTreeSet<NodeId>,
    /// The groups whose items are being copied to this node.
    pub copying: BTreeSet<Partition>,
    /// The groups that this node has let go of in this step.
    pub left: Vec<Partition>,
    /// When one of the groups last committed a write.
    pub written_ms: Option<u64>,
    /// Whether the node is about to stop.
    pub stops: bool,
    /// Whether groups may have other members than the layout wants.
    pub compare_members: bool,
    /// The last questions of other nodes that may change something.
    taken: BTreeSet<Asker>,
    taken_in_order: VecDeque<Asker>,
    /// How many bytes of other nodes' requests are in hand.
    served: Arc<AtomicUsize>,
    /// When the next failure of the store is reported.
    report_ms: u64,
    /// What groups ask of others in this step.
    pub errands: Vec<(u64, Arc<Request>, u64)>,
    /// Answers to questions that are no client's.
    pub told: Vec<(Origin, Response)>,
    /// Committed transactions whose coordinators seem to be gone.
    pub unreleased: Vec<(Try, Decision)>,
}

impl Shell {
    pub fn new(me: Member, now: Now, mut dice: Box<dyn FnMut() -> u64 + Send>) -> Self {
        Shell {
            me,
            now,
            time_us: now.wall_us,
            founding: 0,
            anew: BTreeMap::new(),
            partitions: 0,
            wished: BTreeMap::new(),
            polls: Polls::new(dice()),
            terms: Terms::new(dice()),
            dice,
            effects: Vec::new(),
            post: Vec::new(),
            last_job: 0,
            jobs: Pending::new(),
            replies: Vec::new(),
            deadlines: BTreeSet::new(),
            sweep: Sweep::default(),
            drops: Drops::default(),
            down: BTreeSet::new(),
            copying: BTreeSet::new(),
            left: Vec::new(),
            written_ms: None,
            stops: false,
            compare_members: true,
            taken: BTreeSet::new(),
            taken_in_order: VecDeque::new(),
            served: Arc::default(),
            report_ms: 0,
            errands: Vec::new(),
            told: Vec::new(),
            unreleased: Vec::new(),
        }
    }

    /// This founding counts from now on.
    pub fn know(&mut self, founded: Option<&Founded>) {
        self.founding = founded.map_or(0, |founded| founded.id);
        let anew = founded.into_iter().flat_map(|founded| &founded.anew);
        self.anew = anew.map(|anew| (anew.group, anew.version())).collect();
        self.compare_members = true;
    }

    /// The least version that items of a group have: more than 0 if it was founded anew.
    pub fn least_version(&self, group: Partition) -> Version {
        self.anew.get(&group).copied().unwrap_or(Version(0))
    }

    /// All groups begin again: nothing counts that was under way for them.
    pub fn begin_again(&mut self) {
        self.founding = 0;
        let others = self.jobs.iter();
        let others = others.filter(|(_, job)| !matches!(job, Job::Note(_)));
        for number in others.map(|(number, _)| *number).collect::<Vec<u64>>() {
            self.jobs.remove(&number);
        }
        self.deadlines.clear();
        self.copying.clear();
        self.left.clear();
        self.polls = Polls::new((self.dice)());
        self.sweep = Sweep::default();
        self.drops = Drops::default();
    }

    pub fn now_ms(&self) -> u64 {
        self.now.monotonic_ms
    }

    /// Has the store work, and returns the number of the job.
    pub fn store(&mut self, request: StrictRequest, job: Job) -> u64 {
        let job = self.note(job);
        self.effects.push(Effect::Store { job, request });
        job
    }

    /// Notes what a reply will be for, and returns its number.
    pub fn note(&mut self, job: Job) -> u64 {
        self.last_job += 1;
        self.jobs.insert(self.last_job, job);
        self.last_job
    }

    /// Asks the leader of an item about a transaction, and notes what the answer will be for.
    pub fn send(&mut self, errand: Job, request: Request, timeout_ms: u64) {
        let job = self.note(errand);
        self.errands.push((job, Arc::new(request), timeout_ms));
    }

    /// The number of the last job that the store got.
    pub fn last_job(&self) -> u64 {
        self.last_job
    }

    fn letter(&mut self, to: NodeId) -> &mut Message {
        let known = self.post.iter().position(|(node, _)| *node == to);
        let place = known.unwrap_or_else(|| {
            self.post.push((to, Message::default()));
            self.post.len() - 1
        });
        &mut self.post[place].1
    }

    pub fn send_raft(&mut self, to: NodeId, group: Partition, message: raft::Message) {
        self.letter(to).raft.push((group, message));
    }

    pub fn talk(&mut self, to: NodeId, group: Partition, talk: Talk) {
        self.letter(to).talk.push((group, talk));
    }

    /// Asks a node to say something, so that this one learns of its life.
    pub fn greet(&mut self, to: NodeId) {
        self.letter(to).greets = true;
    }

    /// Answers such a question.
    pub fn greet_back(&mut self, to: NodeId) {
        self.letter(to);
    }

    /// Answers a poll.
    pub fn answer_poll(&mut self, to: NodeId, number: u64) {
        self.letter(to).polls.answered = number;
    }

    /// Whether a group may copy items now.
    pub fn begins_copy(&mut self, group: Partition) -> bool {
        let has_room = self.copying.len() < AT_ONCE || self.copying.contains(&group);
        if has_room {
            self.copying.insert(group);
        }
        has_room
    }

    pub fn send_letters(&mut self, letters: founding::Letters) {
        for (to, message) in letters {
            self.letter(to).founding_talk.push(message);
        }
    }

    /// Takes room for another node's request, if there is some.
    pub fn room(&self, request: &Request) -> Option<Room> {
        let bytes = size_bytes(request);
        let before = self.served.load(Ordering::Relaxed);
        if before > 0 && before + bytes > MAX_SERVED_BYTES {
            return None;
        }
        self.served.fetch_add(bytes, Ordering::Relaxed);
        let taken = self.served.clone();
        Some(Room { taken, bytes })
    }

    pub fn ask(&mut self, to: NodeId, ask: Ask) {
        self.letter(to).asks.push(ask);
    }

    /// Tells a member to see to a group's leader.
    pub fn call(&mut self, to: NodeId, group: Partition, call: Call) {
        self.letter(to).calls.push((group, call));
    }

    pub fn reply(&mut self, to: Asker, reply: Reply) {
        if to.node == self.me.node {
            self.replies.push((to.question, reply));
            return;
        }
        self.letter(to.node).replies.push((to.question, reply));
    }

    /// Takes note of another node's question; false if the network has repeated it. Of two copies one
    /// could be refused and the other carried out, and its client be told that nothing happened.
    pub fn is_new(&mut self, asker: Asker) -> bool {
        if !self.taken.insert(asker) {
            return broken(Variant::AskedTwice);
        }
        self.taken_in_order.push_back(asker);
        if self.taken_in_order.len() > MAX_TAKEN
            && let Some(oldest) = self.taken_in_order.pop_front()
        {
            self.taken.remove(&oldest);
        }
        true
    }

    pub fn respond(&mut self, to: Asker, response: Response) {
        self.reply(to, Reply::Told(response));
    }

    /// Messages of this node to itself, which go no way.
    pub fn own_post(&mut self) -> Option<Message> {
        let place = self.post.iter().position(|(node, _)| *node == self.me.node)?;
        Some(self.post.swap_remove(place).1)
    }

    /// Asks the nodes for which reads have gathered.
    pub fn begin_polls(&mut self) {
        let mut polls = Vec::new();
        let now_ms = self.now_ms();
        self.polls.begin(now_ms, |node, number| polls.push((node, number)));
        for (node, number) in polls {
            self.letter(node).polls.asked = number;
        }
    }

    /// Sends what the step has for other nodes.
    pub fn flush(&mut self) {
        for (to, mut message) in self.post.drain(..) {
            message.polls.terms = self.terms.said();
            message.founding = self.founding;
            message.life = self.me.life;
            message.wall_us = self.now.wall_us;
            self.effects.push(Effect::Send { to, message });
        }
    }

    /// Reports a failure of the store, unless another one was reported just now.
    pub fn report(&mut self, error: &str) {
        let now_ms = self.now_ms();
        if now_ms >= self.report_ms {
            self.report_ms = now_ms + REPORT_EVERY_MS;
            self.fault(format!(
                "the store could not write for strict tables, and this node tries again every \
                 second: {error}"
            ));
        }
    }

    pub fn fault(&mut self, text: String) {
        self.effects.push(Effect::Fault { text });
    }
}

impl fmt::Debug for Shell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shell")
            .field("me", &self.me)
            .field("now", &self.now)
            .field("jobs", &self.jobs)
            .finish_non_exhaustive()
    }
}

impl StrictReply {
    /// The item and the remembered answer that a read returned.
    pub(super) fn into_item(self) -> (Option<Item>, Option<Answer>) {
        match self {
            StrictReply::Item { item, answer } => (item, answer),
            _ => (None, None),
        }
    }
}
