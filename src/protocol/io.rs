//! The context passed to every component of the node state machine: node id, time, RNG, id
//! allocation, effect output and tracking of pending requests.
//!
//! Components never call each other. They queue an [`InternalEvent`], which the [state
//! machine](super::machine) dispatches before the step ends.
//!
//! Guarantees: each response reaches the requesting component once, and internal events are
//! dispatched in FIFO order.

#[cfg(test)]
pub(super) mod alone;

use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};

use super::changes::Agreed;
use super::cluster::Cluster;
use super::counters::Counters;
use super::dot::Epoch;
use super::effect::RequestId;
use super::effect::{Effect, GuestRequest, JobId, StoreRequest, Stored};
use super::exchange::{Difference, RootVerdict};
use super::expiry::SharedClock;
use super::hint::Delivered;
use super::id::{ItemKey, NodeId, Partition};
use super::item::SlotId;
use super::message::{Message, MessageId, Refusal, Response};
use super::pending::Pending;
use super::questions::{Asker, Listed};
use super::repair::Upkeep;
use super::repair::budget::Budget;
use super::repair::intake::Bringer;
use super::repair::rounds::SessionId;
use super::replica::Minting;
use super::sabotage::{Variant, broken};
use super::siblings::SiblingSet;
use super::time::Now;
use super::trees::Class;

/// The random number generator that the runtime injects.
pub type Dice = Box<dyn FnMut() -> u64 + Send>;

/// The purpose of an outstanding request to a peer, used to route its response.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    /// A replica read for a client request.
    Read(SlotId),
    /// A replica write for a client request.
    Write(SlotId),
    /// A client request that was forwarded to another coordinator.
    Forward(SlotId),
    /// A hint delivery.
    Hint(Delivered),
    /// A read repair write. The response is ignored, but a failure indicates the peer's health.
    Nothing,
    /// A generic peer request; see [`rpc`](super::rpc).
    Question(Asker),
}

/// The purpose of an outstanding store or module request, used to route its result.
#[derive(Clone, Debug)]
pub(super) enum Job {
    /// Reads the local row for a client request.
    SlotRead(SlotId),
    /// Updates the local row for a client request.
    SlotStore(SlotId),
    /// Calls a module for a client request.
    SlotGuest(SlotId),
    /// Merges the siblings of an item in a scan page: page id and item index.
    PageGuest(u64, usize),
    /// Merges the siblings of an item in a change feed page: consumer id and item index.
    ChangeGuest(u64, usize),
    /// Stores a hint for a primary that did not acknowledge a write.
    SlotHint(NodeId),
    PeerRead {
        from: NodeId,
        id: MessageId,
        partition: Partition,
    },
    PeerWrite {
        from: NodeId,
        id: MessageId,
        partition: Partition,
        hint_for: Option<NodeId>,
    },
    /// Read-repairs the local row.
    RepairHere,
    /// Scans a partition's rows to build its Merkle trees.
    Derive(Partition),
    ForgetDamaged,
    /// Deletes the rows of dropped tables.
    ForgetEnded,
    /// Reads leaves or rows for an anti-entropy session.
    Session(SessionId),
    /// Stores a row received from a peer.
    Mend(Bringer),
    /// Reads rows or leaves to serve a peer's request.
    Answer(u64),
    /// A step in handing off misplaced rows.
    Sweep(u64),
    /// Reads or deletes a batch of expired items.
    Expiring(u64),
    HintBatch(NodeId),
    HintDrop,
    HintCount,
    /// Persists this revision of the membership record.
    Persist {
        revision: u64,
    },
    Lease,
    /// Updates the store's change log retention.
    Keep,
    /// Records a peer's change log positions, for change feed failover.
    Agreed,
    /// Deletes expired idempotency keys.
    AgeKeys,
    /// A store request from the Raft groups, with their own job id.
    Strict(u64),
    /// A module call from the Raft groups, with their own job id.
    StrictGuest(u64),
}

/// An event that one component of the node queues for another.
#[derive(Debug)]
pub(super) enum Errand {
    /// A request could not be sent, because the recipient's address is unknown.
    Unsendable(MessageId),
    /// A message from this node to itself, which lets it be queried like any other replica.
    ToMyself(Message),
    /// A queued request has acquired its item lock.
    Resume(SlotId),
    /// A peer did not respond before the request's deadline.
    Silent(NodeId),
    /// The store has new hints for these nodes.
    HintsNoted(Vec<NodeId>),
    /// A row in this partition was unreadable or may have been repaired, so its Merkle trees must
    /// be rebuilt soon.
    Suspect(Partition),
    /// A full scan of the partition found these corrupt rows.
    Damaged(Partition, Vec<ItemKey>),
    /// Rows received from a peer must be stored.
    TakeIn(Bringer, Partition, Vec<(ItemKey, SiblingSet)>),
    /// The queued rows from this source are no longer needed.
    ForgetBrought(Bringer),
    /// The result of storing a row that a peer sent.
    TakenIn(Bringer, Stored),
    /// A rebuild needs these Merkle trees compared with the peer's, at high priority.
    Compare(NodeId, Vec<(Partition, Class)>),
    /// A tree is in sync with the peer as of this time, or `None` if the sync failed.
    Compared(Difference, Option<u64>),
    /// Anti-entropy found sync points between the local change log and the peer's log with this id.
    Agreed(u64, Vec<Agreed>),
}

/// How long the disk counts as full after a write failed for lack of space. Gives peers time to
/// resend the missed writes.
const FULL_MS: u64 = 30_000;

/// The mutable node-wide state that all components share.
pub(super) struct Desk {
    pub me: NodeId,
    pub now: Now,
    /// The cluster clock, which determines item expiry.
    pub clock: SharedClock,
    pub dice: Dice,
    /// The store's incarnation mixed with a per-process random number. When it changes, writes
    /// start new actor epochs.
    pub incarnation: u64,
    /// Whether the node is shutting down. It then rejects forwarded requests, so that senders retry
    /// elsewhere.
    pub draining: bool,
    /// When a write last failed because the disk was full.
    pub full_ms: Option<u64>,
    pub upkeep: Upkeep,
    /// The time budget that throttles background work.
    pub budget: Budget,
    pub counters: Counters,
    pub effects: Vec<Effect>,
    errands: VecDeque<Errand>,
    asked: Pending<MessageId, (NodeId, Asked)>,
    jobs: Pending<JobId, Job>,
    last_id: u64,
}

impl Desk {
    /// Creates the state of a starting node.
    pub fn new(me: NodeId, now: Now, incarnation: u64, first_id: u64, dice: Dice) -> Self {
        Desk {
            me,
            now,
            clock: SharedClock::default(),
            dice,
            incarnation,
            draining: false,
            full_ms: None,
            upkeep: Upkeep::default(),
            budget: Budget::default(),
            counters: Counters::default(),
            effects: Vec::new(),
            errands: VecDeque::new(),
            asked: Pending::new(),
            jobs: Pending::new(),
            last_id: first_id,
        }
    }

    /// Returns whether a write recently failed because the disk was full. Other primaries resend
    /// the missed writes once there is space.
    pub fn is_full(&self) -> bool {
        self.full_ms.is_some_and(|full_ms| self.now.monotonic_ms < full_ms + FULL_MS)
    }

    /// Allocates an id that is unique within this process.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the cluster time that determines expiry, in microseconds since the Unix epoch, or 0
    /// if it is unknown.
    pub fn shared_us(&self) -> u64 {
        match broken(Variant::OwnClockExpires) {
            true => self.now.wall_us,
            false => self.clock.at(self.now),
        }
    }

    /// Returns the parameters for minting a dot, including a new random epoch.
    pub fn fresh_minting(&mut self) -> Minting {
        Minting {
            node: self.me,
            incarnation: self.incarnation,
            now_us: self.now.wall_us,
            fresh_epoch: Epoch((self.dice)()),
        }
    }

    /// Submits a store request whose result is routed by `job`.
    pub fn store(&mut self, job: Job, request: StoreRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::Store { job: id, request });
    }

    /// Submits a module request whose result is routed by `job`.
    pub fn run_guest(&mut self, job: Job, request: GuestRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::Guest { job: id, request });
    }

    /// Returns whether any pending job matches `predicate`.
    pub fn is_under_way(&self, is_it: impl Fn(&Job) -> bool) -> bool {
        self.jobs.values().any(is_it)
    }

    /// Removes and returns the pending job with this id, if any.
    pub fn take_job(&mut self, id: JobId) -> Option<Job> {
        self.jobs.remove(&id)
    }

    /// Removes a pending peer request and returns its target and purpose, or `None` if the id is
    /// unknown.
    pub fn take_asked(&mut self, id: MessageId) -> Option<(NodeId, Asked)> {
        self.asked.remove(&id)
    }

    /// Returns the target of a peer request, or `None` if it is no longer pending.
    pub fn awaited_node(&self, id: MessageId) -> Option<NodeId> {
        self.asked.get(&id).map(|(node, _)| *node)
    }

    /// Returns the sorted ids of all pending requests to `peer`.
    pub fn awaited_from(&self, peer: NodeId) -> Vec<MessageId> {
        let from_it = |(_, (node, _)): &(&MessageId, &(NodeId, Asked))| *node == peer;
        let mut ids: Vec<MessageId> =
            self.asked.iter().filter(from_it).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Records the time of a Merkle root comparison, unless none of the trees could be compared.
    pub fn note_compared(&mut self, verdicts: &[RootVerdict]) {
        if verdicts.iter().any(|one| *one != RootVerdict::Unknown) {
            self.counters.compared_ms = self.now.monotonic_ms;
        }
    }

    /// Queues an event for another component, to be dispatched before this step ends.
    pub fn errand(&mut self, errand: Errand) {
        self.errands.push_back(errand);
    }

    /// Dequeues the oldest internal event, if any.
    pub fn next_errand(&mut self) -> Option<Errand> {
        self.errands.pop_front()
    }

    /// Responds to a client.
    pub fn respond(&mut self, request: RequestId, response: Response) {
        self.effects.push(Effect::Respond { request, response });
    }
}

/// The context for a call to a component: mutable node state and a read-only cluster view.
pub(super) struct Io<'a> {
    desk: &'a mut Desk,
    pub cluster: &'a Cluster,
}

impl<'a> Io<'a> {
    /// Borrows the node state and cluster view for one call.
    pub fn new(desk: &'a mut Desk, cluster: &'a Cluster) -> Self {
        Io { desk, cluster }
    }

    /// Sends a message. Returns false if the recipient's address is unknown.
    pub fn send(&mut self, to: NodeId, message: Message) -> bool {
        if to == self.me {
            self.errand(Errand::ToMyself(message));
            return true;
        }
        let Some(address) = self.cluster.membership.address(to).cloned() else {
            return false;
        };
        self.effects.push(Effect::Send { to, address, message });
        true
    }

    /// Sends a message with a new id, and registers `caller` to receive the response.
    pub fn ask(
        &mut self,
        node: NodeId,
        of: Asked,
        message: impl FnOnce(MessageId) -> Message,
    ) -> MessageId {
        let id = MessageId(self.next_id());
        self.asked.insert(id, (node, of));
        if !self.send(node, message(id)) {
            self.errand(Errand::Unsendable(id));
        }
        id
    }
}

impl Io<'_> {
    /// Sends a typed request to a peer or to this node, on behalf of `caller`.
    pub fn question<Q: Listed>(&mut self, node: NodeId, of: Q::Asker, question: Q) -> MessageId {
        let (question, asker) = question.listed(of);
        self.ask(node, Asked::Question(asker), |id| Message::Ask { id, question: question.into() })
    }

    /// Sends the response to a typed peer request.
    pub fn answer<Q: Listed>(
        &mut self,
        (node, id): (NodeId, MessageId),
        answer: Result<Q::Answer, Refusal>,
    ) {
        let answer = Q::listed_answer(answer);
        self.send(node, Message::Answer { id, answer });
    }
}

impl Deref for Io<'_> {
    type Target = Desk;

    fn deref(&self) -> &Desk {
        self.desk
    }
}

impl DerefMut for Io<'_> {
    fn deref_mut(&mut self) -> &mut Desk {
        self.desk
    }
}
