//! What the log of a group holds.
//!
//! Promises: an entry says what came out of a request, and not how, so that members only copy
//! bytes and never run a module. Variants are only ever added at the end of an enum, because their
//! place is their number on disk and on the wire.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::derived::Adopted;
use super::id::{ItemKey, NodeId, TableId};
use super::request::{Item, Name, Verdict, Version};

/// The place of an entry in its group's log; the first is 1.
pub type Index = u64;

/// The number of a leader's time in office. Each term has one leader at most.
pub type Term = u64;

/// A node in the life of its strict store. A life is a random number that a store draws when it is
/// made, so a node that lost its disk is another member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub life: u64,
}

/// Who belongs to a group.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// A majority of them decides.
    pub voters: Vec<Member>,
    /// The voters before the present change. A majority of them is needed as well until the change
    /// is complete; empty while none is under way.
    pub outgoing: Vec<Member>,
    /// These members get the log, and do not count: they are new, or away for a while.
    pub learners: Vec<Member>,
    /// Those of the above that keep the log alone, each with the vote of a member that is away. They
    /// have no items. A voter that is also a learner gets these to become a whole member.
    pub logs: Vec<Member>,
}

impl Members {
    /// These voters, and nobody else.
    pub fn of(voters: Vec<Member>) -> Self {
        Members { voters, ..Members::default() }
    }

    /// All members, some perhaps twice.
    pub fn all(&self) -> impl Iterator<Item = Member> {
        let Members { voters, outgoing, learners, logs: _ } = self;
        voters.iter().chain(outgoing).chain(learners).copied()
    }

    /// Whether these are the same members in the same roles, in any order.
    pub fn are(&self, others: &Members) -> bool {
        let same = |ours: &[Member], theirs: &[Member]| {
            ours.len() == theirs.len() && ours.iter().all(|member| theirs.contains(member))
        };
        same(&self.voters, &others.voters)
            && same(&self.learners, &others.learners)
            && same(&self.logs, &others.logs)
    }

    /// Whether this member has no items, and shall have none.
    pub fn keeps_log_alone(&self, member: Member) -> bool {
        let gets_items = self.voters.contains(&member) && self.learners.contains(&member);
        self.logs.contains(&member) && !gets_items
    }
}

/// One entry of a log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub term: Term,
    pub index: Index,
    pub command: Command,
}

impl Entry {
    /// The first end of an item that it writes.
    pub fn ends_us(&self) -> Option<u64> {
        let writes = self.command.writes().iter();
        writes.filter_map(|write| write.change.ends_us()).min()
    }
}

impl Command {
    /// The writes that it brings, in the order of their versions.
    pub fn writes(&self) -> &[Arc<Write>] {
        match self {
            Command::Write(write) => std::slice::from_ref(write),
            Command::Together(writes) => writes,
            Command::Begin
            | Command::Members(_)
            | Command::Forget { .. }
            | Command::Follow(_)
            | Command::Raise { .. }
            | Command::Drop(_)
            | Command::Adopt(_) => &[],
        }
    }

    /// By how much it raises the versions that follow: each of its writes has its own.
    pub fn raises(&self) -> u64 {
        (self.writes().len() as u64).saturating_sub(1)
    }
}

impl Change {
    /// The end of the item that it makes, if that ends.
    pub fn ends_us(&self) -> Option<u64> {
        match self {
            Change::Put { ends_us, .. } => *ends_us,
            Change::Restore(item) => item.ends_us,
            Change::Keep | Change::Delete | Change::End => None,
        }
    }

    /// How many bytes of values it has.
    pub fn value_bytes(&self) -> usize {
        let (value, state) = match self {
            Change::Put { value, state, .. } => (value, state),
            Change::Restore(item) => (&item.value, &item.state),
            Change::Keep | Change::Delete | Change::End => return 0,
        };
        value.len() + state.as_ref().map_or(0, Bytes::len)
    }
}

/// Entries of one group with the same term and index are the same, as each term has one leader.
impl Hash for Entry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.term, self.index).hash(state);
    }
}

/// What an entry does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of a term. A leader serves nobody before it is committed.
    Begin,
    /// The group has these members as soon as a member has this entry, committed or not.
    Members(Members),
    /// The outcome of a request that changed an item, or that must be remembered.
    Write(Arc<Write>),
    /// The group forgets its answers to requests that were first sent before this time, and refuses
    /// those requests from now on.
    Forget { before_us: u64 },
    /// From now on the group notes which items of this table change.
    Follow(TableId),
    /// From now on every version exceeds the index of its entry by this much, which is more than
    /// before: an item came back with a version that the group had not reached.
    Raise { offset: u64 },
    /// Writes of several items, each with a version of its own: the outcome of a transaction within the
    /// group, or a write with the rows that are derived from it.
    Together(Vec<Arc<Write>>),
    /// A table was deleted.
    Drop(Arc<Dropped>),
    /// From now on the group derives this from the writes of a table.
    Adopt(Arc<Adopted>),
}

/// What goes of a table that was deleted. The group takes no requests for it any more.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dropped {
    pub table: TableId,
    /// When the leader logged this, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// These items go with this entry.
    pub keys: Vec<ItemKey>,
    /// Whether the group has no others of the table.
    pub is_last: bool,
}

/// The outcome of a client's write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    pub key: ItemKey,
    pub change: Change,
    /// When the leader decided it, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The answer for the same request when it comes again.
    pub answer: Answer,
}

/// What becomes of an item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// It stays as it is: the request was refused, and the refusal is remembered.
    Keep,
    /// It has this value now. Its version follows from the entry's index.
    Put {
        value: Bytes,
        content_type: Arc<str>,
        /// When it ends, in microseconds since the Unix epoch; none if it does not end.
        ends_us: Option<u64>,
        /// See [`Item::state`](super::request::Item::state).
        state: Option<Bytes>,
    },
    /// It is gone.
    Delete,
    /// It is gone, because its time is over.
    End,
    /// It is as in a backup, with that version.
    Restore(Box<Item>),
}

impl Write {
    /// Its answer, if the group keeps that: no client sends a derived row again.
    pub fn remembered(&self) -> Option<&Answer> {
        (self.answer.sent_us != 0).then_some(&self.answer)
    }

    /// What it makes of its item, which gets this version; the outer none if it stays as it is.
    pub fn made(&self, version: Version) -> Option<Option<Item>> {
        match &self.change {
            Change::Keep => None,
            Change::Delete | Change::End => Some(None),
            Change::Restore(item) => Some(Some(Item::clone(item))),
            Change::Put { value, content_type, ends_us, state } => Some(Some(Item {
                version,
                value: value.clone(),
                content_type: content_type.clone(),
                ends_us: *ends_us,
                written_us: self.at_us,
                state: state.clone(),
            })),
        }
    }
}

/// What a group remembers of a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Answer {
    pub name: Name,
    /// A hash of what was asked, which tells a repetition from another request of the same name.
    pub digest: u64,
    /// When the request was first sent, in microseconds since the Unix epoch.
    pub sent_us: u64,
    pub verdict: Verdict,
}
