//! What every part of a machine gets with each call: who this node is, what time it is, random
//! numbers and ids, the way out for messages and effects, and which part waits for which answer.
//!
//! Parts do not call one another. Work that one part has for another is an [`Errand`], which the
//! [machine](super::machine) runs before the step ends. Promises: every answer reaches the part
//! that asked, once; errands run in the order in which they were given.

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

/// A source of random numbers, which the shell passes in.
pub type Dice = Box<dyn FnMut() -> u64 + Send>;

/// The part that waits for a peer's answer, and what it asked.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    /// A request reads a replica.
    Read(SlotId),
    /// A request asks a replica to store its write.
    Write(SlotId),
    /// Another node carries out a request.
    Forward(SlotId),
    /// The node delivers a hint to its target.
    Hint(Delivered),
    /// Read repair: no part waits, but a failure says something about the peer.
    Nothing,
    /// A feature asked a question, see [`questions`](super::questions).
    Question(Asker),
}

/// The part that waits for the store or a module, and what it asked.
#[derive(Clone, Debug)]
pub(super) enum Job {
    /// A request reads this node's row.
    SlotRead(SlotId),
    /// A request changes this node's row.
    SlotStore(SlotId),
    /// A module works for a request.
    SlotGuest(SlotId),
    /// A module folds the item at this place in a page.
    PageGuest(u64, usize),
    /// A module folds the item at this place in a page of changes.
    ChangeGuest(u64, usize),
    /// A request notes a hint after its write was stored.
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
    /// Read repair of this node's own row.
    RepairHere,
    /// Leaves for the trees of this partition.
    Derive(Partition),
    ForgetDamaged,
    /// Rows of deleted tables are forgotten.
    ForgetEnded,
    /// Leaves or rows that an exchange session needs.
    Session(SessionId),
    /// A row that a peer sent is stored.
    Mend(Bringer),
    /// Rows or leaves for the answer to a peer's question.
    Answer(u64),
    /// A step of the sweep of strays.
    Sweep(u64),
    /// Expired items are read or forgotten.
    Expiring(u64),
    HintBatch(NodeId),
    HintDrop,
    HintCount,
    /// The membership record, as of this revision.
    Persist {
        revision: u64,
    },
    Lease,
    /// The store is told which tables' changes to keep.
    Keep,
    /// The store notes how far another owner's log had come.
    Agreed,
    /// Old keys of writes are forgotten.
    AgeKeys,
    /// What the groups of strict tables keep, under their own number.
    Strict(u64),
    /// A data type carries out an operation for them.
    StrictGuest(u64),
}

/// Work that one part has for another.
#[derive(Debug)]
pub(super) enum Errand {
    /// This message had no address to go to: the part that waits for its answer is told so.
    Unsendable(MessageId),
    /// A message of this node to itself. It is an owner like any other, and is asked like one.
    ToMyself(Message),
    /// A queued request got its turn at its item.
    Resume(SlotId),
    /// A peer left a request unanswered for as long as its client waited.
    Silent(NodeId),
    /// The store has new hints for these nodes.
    HintsNoted(Vec<NodeId>),
    /// A row of this partition could not be read, or may have been replaced by a sound one: the
    /// partition's trees are built again soon.
    Suspect(Partition),
    /// These rows cannot be read. The whole partition has been checked.
    Damaged(Partition, Vec<ItemKey>),
    /// Store these rows, which a peer sent.
    TakeIn(Bringer, Partition, Vec<(ItemKey, SiblingSet)>),
    /// Drop the waiting rows from this source, which does not need them any more.
    ForgetBrought(Bringer),
    /// The result of storing a row that a peer sent.
    TakenIn(Bringer, Stored),
    /// The refill needs these trees compared with the peer's, before others.
    Compare(NodeId, Vec<(Partition, Class)>),
    /// The peer and this node agree as of this time; none: they could not be made to agree.
    Compared(Difference, Option<u64>),
    /// How far this node's log and the log with this id had come when trees were the same.
    Agreed(u64, Vec<Agreed>),
}

/// How long a disk counts as full after a change for which it had no room: until peers have sent
/// what it missed.
const FULL_MS: u64 = 30_000;

/// The state that belongs to the node as a whole and changes with every step.
pub(super) struct Desk {
    pub me: NodeId,
    pub now: Now,
    /// The time by which items expire.
    pub clock: SharedClock,
    pub dice: Dice,
    /// The store's incarnation combined with a number of this life; part of every dot that the node
    /// mints.
    pub incarnation: u64,
    /// Whether the node is about to stop. It then refuses forwarded requests, so that their senders
    /// ask another node.
    pub draining: bool,
    /// When the store last had no room for a change.
    pub full_ms: Option<u64>,
    pub upkeep: Upkeep,
    /// The time that work without a client may take.
    pub budget: Budget,
    pub counters: Counters,
    pub effects: Vec<Effect>,
    errands: VecDeque<Errand>,
    asked: Pending<MessageId, (NodeId, Asked)>,
    jobs: Pending<JobId, Job>,
    last_id: u64,
}

impl Desk {
    /// The desk of a node that starts.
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

    /// Whether the disk is full, as far as the last changes have shown. Other owners have what this
    /// node could not store, and send it when there is room.
    pub fn is_full(&self) -> bool {
        self.full_ms.is_some_and(|full_ms| self.now.monotonic_ms < full_ms + FULL_MS)
    }

    /// A number that this node uses once in this life.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The members' shared time, in microseconds since the Unix epoch. It decides which items have
    /// expired.
    pub fn shared_us(&self) -> u64 {
        match broken(Variant::OwnClockExpires) {
            true => self.now.wall_us,
            false => self.clock.at(self.now),
        }
    }

    /// What a write needs to get a dot of its own.
    pub fn fresh_minting(&mut self) -> Minting {
        Minting {
            node: self.me,
            incarnation: self.incarnation,
            now_us: self.now.wall_us,
            fresh_epoch: Epoch((self.dice)()),
        }
    }

    /// Asks the store for something; the answer goes to `job`.
    pub fn store(&mut self, job: Job, request: StoreRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::Store { job: id, request });
    }

    /// Has a module work; the answer goes to `job`.
    pub fn run_guest(&mut self, job: Job, request: GuestRequest) {
        let id = JobId(self.next_id());
        self.jobs.insert(id, job);
        self.effects.push(Effect::Guest { job: id, request });
    }

    /// Whether the store works on a job like this.
    pub fn is_under_way(&self, is_it: impl Fn(&Job) -> bool) -> bool {
        self.jobs.values().any(is_it)
    }

    /// The job that waits for the answer to this effect. Forgets it.
    pub fn take_job(&mut self, id: JobId) -> Option<Job> {
        self.jobs.remove(&id)
    }

    /// The node that was asked by this message, and the part that waits for the answer. Forgets
    /// both.
    pub fn take_asked(&mut self, id: MessageId) -> Option<(NodeId, Asked)> {
        self.asked.remove(&id)
    }

    /// The node that was asked by this message, if it has not answered.
    pub fn awaited_node(&self, id: MessageId) -> Option<NodeId> {
        self.asked.get(&id).map(|(node, _)| *node)
    }

    /// The messages to this peer that have no answer yet, in the order of their numbers.
    pub fn awaited_from(&self, peer: NodeId) -> Vec<MessageId> {
        let from_it = |(_, (node, _)): &(&MessageId, &(NodeId, Asked))| *node == peer;
        let mut ids: Vec<MessageId> =
            self.asked.iter().filter(from_it).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Notes that trees were compared with a peer's, unless the result is unknown for all of them.
    pub fn note_compared(&mut self, verdicts: &[RootVerdict]) {
        if verdicts.iter().any(|one| *one != RootVerdict::Unknown) {
            self.counters.compared_ms = self.now.monotonic_ms;
        }
    }

    /// Has another part do something before this step ends.
    pub fn errand(&mut self, errand: Errand) {
        self.errands.push_back(errand);
    }

    /// Takes the errand that was given first.
    pub fn next_errand(&mut self) -> Option<Errand> {
        self.errands.pop_front()
    }

    /// Answers a client.
    pub fn respond(&mut self, request: RequestId, response: Response) {
        self.effects.push(Effect::Respond { request, response });
    }
}

/// What a part gets with each call: the desk, and what this node knows of the cluster.
pub(super) struct Io<'a> {
    desk: &'a mut Desk,
    pub cluster: &'a Cluster,
}

impl<'a> Io<'a> {
    /// The argument for one call of a part.
    pub fn new(desk: &'a mut Desk, cluster: &'a Cluster) -> Self {
        Io { desk, cluster }
    }

    /// Sends a message. Returns false when this node does not know an address for the receiver.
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

    /// Sends a message and notes which part waits for its answer.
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
    /// Asks a node, which may be this one, on behalf of the part `of`.
    pub fn question<Q: Listed>(&mut self, node: NodeId, of: Q::Asker, question: Q) -> MessageId {
        let (question, asker) = question.listed(of);
        self.ask(node, Asked::Question(asker), |id| Message::Ask { id, question: question.into() })
    }

    /// Answers a question of another node, or of this one.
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
