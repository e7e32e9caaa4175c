//! The state shared by all Raft groups of a node: clocks, random numbers, store jobs and outgoing
//! messages.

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

/// How many forwarded requests a node remembers to detect network duplicates. Duplicates arrive
/// within milliseconds, and this covers at least a second.
const MAX_TAKEN: usize = 65_536;
/// The size limit of the forwarded requests that are waiting for the store or a leader. Further
/// requests are rejected immediately, but a single request may have any size.
const MAX_SERVED_BYTES: usize = 256 << 20;
/// The size charged per request in addition to its key and value, for buffers and the response.
/// Limits the pending requests to 8,192, as for eventual tables.
const OVERHEAD_BYTES: usize = 32 << 10;
/// The minimum interval between log lines about store failures, in milliseconds. All groups hit the
/// same failure repeatedly.
const REPORT_EVERY_MS: u64 = 10_000;

/// Returns the estimated memory use of a request, in bytes.
pub(super) fn size_bytes(request: &Request) -> usize {
    let value = match &request.ask {
        request::Ask::Put { value, .. } | request::Ask::Edit(value) => value.len(),
        request::Ask::Operate { operation, .. } => operation.len(),
        request::Ask::Restore { item, .. } => item.value.len(),
        // Range reads are charged for the maximum size of their response.
        request::Ask::List(listing) => listing.max_bytes as usize,
        request::Ask::Chore(chore) => chore.size_bytes(),
        request::Ask::Follow(following) | request::Ask::History(_, following) => {
            following.max_bytes as usize
        }
        request::Ask::Step(step) => step.value_bytes(),
        // The parts of a transaction are charged when they are sent to their leaders.
        request::Ask::Transact(_)
        | request::Ask::Get
        | request::Ask::GetStale
        | request::Ask::Check { .. }
        | request::Ask::Delete { .. }
        | request::Ask::Drop => 0,
    };
    OVERHEAD_BYTES + value + request.key.as_bytes().len()
}

/// Reserves memory for a forwarded request, and releases it when dropped.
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

/// The reply address of a request: the sending node, which may be this one, and its RPC id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Asker {
    pub node: NodeId,
    pub question: u64,
}

/// A request that a group member is processing.
#[derive(Debug)]
pub(super) struct Served {
    pub asker: Asker,
    pub request: Arc<Request>,
    /// The client's deadline, on this node's monotonic clock.
    pub deadline_ms: u64,
    /// `None` for local requests, whose memory the request router accounts for.
    pub _room: Option<Room>,
}

/// An outstanding store request, module call or internal request, with the state needed to handle
/// its result.
#[derive(Debug)]
pub(super) enum Job {
    /// Writes the bootstrap record. The messages are sent once it is durable.
    Note(founding::Letters),
    Commit(Partition, Box<Work>),
    /// Reads an item for a client. The result is valid only if the leadership epoch has not
    /// changed.
    Get {
        reign: u64,
        /// The ReadIndex round to wait for, or `None` if the read uses batched ReadIndex.
        round: Option<Round>,
        served: Served,
    },
    /// Reads a range for a client. `committed_txns` were known to be committed before the read.
    List {
        reign: u64,
        round: Round,
        served: Served,
        committed: BTreeSet<Name>,
    },
    /// Reads a page of the leader's outbox.
    Letters {
        group: Partition,
        reign: u64,
    },
    /// Reads a batch of the change feed or of a table's history.
    Follow {
        reign: u64,
        served: Served,
    },
    /// Reads the item and deduplication record needed to evaluate a write.
    Judge {
        reign: u64,
        served: Served,
    },
    /// Reads the item at this position of a single-group transaction.
    Part {
        group: Partition,
        transaction: u64,
        place: usize,
    },
    /// Reads an item from the local replica for a client that accepts stale data.
    Stale(Served),
    Entries {
        group: Partition,
        from: Index,
    },
    /// Reads the next items of a dropped table. `pending` is the drop request, if one is waiting.
    Drop {
        group: Partition,
        reign: u64,
        table: TableId,
        served: Option<Served>,
    },
    /// Deletes expired deduplication records, and change records of dropped tables.
    Clean,
    /// Queries the store for expired items.
    Ends,
    /// Checks a batch of rows for corruption in the background.
    Scrub(Partition),
    /// Reads the leader's page for the replica audit with this id.
    Audit(Partition, u64),
    /// Runs an operation in a data type module, on the item at `base_version`.
    Run {
        reign: u64,
        on: Option<Version>,
        matter: Box<Matter>,
    },
    /// Lists the old items to delete, for the snapshot step with this id.
    Keys(Partition, u64),
    /// Reads a snapshot or audit page that another member has requested.
    Page {
        group: Partition,
        to: NodeId,
        number: u64,
    },
    /// Scans for corrupt rows, for the row repair step with this id.
    Damaged(Partition, u64),
    Mended(Partition, u64),
    /// Reads an item for a replica whose own row is corrupt.
    Row {
        group: Partition,
        key: ItemKey,
        to: Asker,
    },
    /// Creates a group in the store so that this node can join it.
    Join(Partition),
    /// Reloads all groups from the store after a new bootstrap decision.
    Kept,
    /// Persists a step of a group's forced reconfiguration.
    Renew(Partition),
    /// A request from this group to another, about a transaction or an outbox delivery.
    Errand(Partition, Errand),
}

/// A store commit, with the ids needed to handle its completion.
#[derive(Clone, Debug)]
pub(super) struct Work {
    pub commit: Commit,
    /// The write id to pass to Raft once the commit is durable.
    pub saved: Option<u64>,
    /// The id of the snapshot step, if the commit contains a snapshot update.
    pub step: u64,
}

pub(super) struct Shell {
    pub me: Member,
    pub now: Now,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// The id of the active bootstrap decision, or 0 before the bootstrap.
    pub founding: u64,
    /// The minimum item version of each group that was forcibly reconfigured.
    anew: BTreeMap<Partition, Version>,
    /// The number of partitions in the cluster, or 0 until the layout is known.
    pub partitions: u32,
    /// The latest history and index definitions that this node has learned, by table.
    pub wished: BTreeMap<TableId, Arc<Derivation>>,
    pub dice: Box<dyn FnMut() -> u64 + Send>,
    pub effects: Vec<Effect>,
    /// The message to send to each peer at the end of the step.
    post: Vec<(NodeId, Message)>,
    pub polls: Polls,
    pub terms: Terms,
    last_job: u64,
    pub jobs: Pending<u64, Job>,
    /// Replies to requests that this node sent to its own members, by RPC id.
    pub replies: Vec<(u64, Reply)>,
    /// The timer deadlines of all groups, earliest first.
    pub deadlines: BTreeSet<(u64, Partition)>,
    /// The background search for expired items.
    pub sweep: Sweep,
    /// The groups that still hold data of dropped tables.
    pub drops: Drops,
    /// The nodes that the failure detector suspects.
    pub down: BTreeSet<NodeId>,
    /// The groups that hold one of this node's snapshot transfer slots.
    pub copying: BTreeSet<Partition>,
    /// The groups that this node has left and has yet to remove from memory.
    pub left: Vec<Partition>,
    /// When any local group last committed a write.
    pub written_ms: Option<u64>,
    /// True if the node is shutting down.
    pub stops: bool,
    /// True if some group's membership may differ from the layout.
    pub compare_members: bool,
    /// The most recent forwarded writes, used to drop network duplicates.
    taken: BTreeSet<Asker>,
    taken_in_order: VecDeque<Asker>,
    /// The total size of the forwarded requests being processed.
    served: Arc<AtomicUsize>,
    /// The earliest time at which another store failure is logged.
    report_ms: u64,
    /// The requests between groups queued in this step, as job id, request and timeout.
    pub errands: Vec<(u64, Arc<Request>, u64)>,
    /// The queued responses for local groups and transaction coordinators.
    pub told: Vec<(Origin, Response)>,
    /// Committed transactions with unresolved intents, whose coordinators appear to have failed.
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

    /// Activates a bootstrap decision.
    pub fn know(&mut self, founded: Option<&Founded>) {
        self.founding = founded.map_or(0, |founded| founded.id);
        let anew = founded.into_iter().flat_map(|founded| &founded.anew);
        self.anew = anew.map(|anew| (anew.group, anew.version())).collect();
        self.compare_members = true;
    }

    /// Returns the minimum version of a group's items, which is 0 unless it was forcibly
    /// reconfigured.
    pub fn least_version(&self, group: Partition) -> Version {
        self.anew.get(&group).copied().unwrap_or(Version(0))
    }

    /// Cancels all timers and jobs except bootstrap writes, before the groups are reloaded.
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

    /// Submits a store request, and returns its job id.
    pub fn store(&mut self, request: StrictRequest, job: Job) -> u64 {
        let job = self.note(job);
        self.effects.push(Effect::Store { job, request });
        job
    }

    /// Registers an outstanding job, and returns its id.
    pub fn note(&mut self, job: Job) -> u64 {
        self.last_job += 1;
        self.jobs.insert(self.last_job, job);
        self.last_job
    }

    /// Queues a request to another group's leader, and registers the job that handles the response.
    pub fn send(&mut self, errand: Job, request: Request, timeout_ms: u64) {
        let job = self.note(errand);
        self.errands.push((job, Arc::new(request), timeout_ms));
    }

    /// Returns the id of the most recently registered job.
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

    /// Asks a peer to reply, so that this node learns its store id.
    pub fn greet(&mut self, to: NodeId) {
        self.letter(to).greets = true;
    }

    /// Ensures that a message, which carries this node's store id, goes to the peer in this step.
    pub fn greet_back(&mut self, to: NodeId) {
        self.letter(to);
    }

    /// Acknowledges a peer's ReadIndex probe.
    pub fn answer_poll(&mut self, to: NodeId, number: u64) {
        self.letter(to).polls.answered = number;
    }

    /// Acquires or keeps a snapshot transfer slot for the group. Returns false if all slots are
    /// taken.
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

    /// Reserves memory for a forwarded request. Returns `None` if the node is overloaded.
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

    /// Queues a control message for a group's member on node `to`.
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

    /// Records a forwarded request, and returns false if it is a network duplicate. Otherwise one
    /// copy could be rejected and the other executed, while the client sees only the rejection.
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

    /// Removes and returns the message that this node has addressed to itself, if any.
    pub fn own_post(&mut self) -> Option<Message> {
        let place = self.post.iter().position(|(node, _)| *node == self.me.node)?;
        Some(self.post.swap_remove(place).1)
    }

    /// Sends a ReadIndex probe to each peer for which reads are waiting.
    pub fn begin_polls(&mut self) {
        let mut polls = Vec::new();
        let now_ms = self.now_ms();
        self.polls.begin(now_ms, |node, number| polls.push((node, number)));
        for (node, number) in polls {
            self.letter(node).polls.asked = number;
        }
    }

    /// Emits this step's outgoing messages, one per peer.
    pub fn flush(&mut self) {
        for (to, mut message) in self.post.drain(..) {
            message.polls.terms = self.terms.said();
            message.founding = self.founding;
            message.life = self.me.life;
            message.wall_us = self.now.wall_us;
            self.effects.push(Effect::Send { to, message });
        }
    }

    /// Logs a store failure, at most once per [`STORE_ERROR_LOG_INTERVAL_MS`].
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
    /// Extracts the item and the deduplication record from the reply to a read.
    pub(super) fn into_item(self) -> (Option<Item>, Option<Answer>) {
        match self {
            StrictReply::Item { item, answer } => (item, answer),
            _ => (None, None),
        }
    }
}
