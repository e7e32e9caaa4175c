//! The entries of a Raft group's log.
//!
//! Invariants: an entry holds the result of a request, not the request, so followers only copy
//! bytes and never run a module. New enum variants go at the end, because their position is their
//! tag on disk and on the wire.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::derived::Adopted;
use super::id::{ItemKey, NodeId, TableId};
use super::request::{Item, Name, Verdict, Version};

/// A Raft log index. The first entry has index 1.
pub type Index = u64;

/// A Raft term. Each term has at most one leader.
pub type Term = u64;

/// A member of a Raft group: a node and its store id. The store id is chosen at random when the
/// store is created, so a node that lost its disk is a different member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub life: u64,
}

/// The membership configuration of a Raft group.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Members {
    /// The voting members. A majority of them forms a quorum.
    pub voters: Vec<Member>,
    /// The previous voters during joint consensus (thesis §4.3), of whom a majority is also
    /// required. Empty otherwise.
    pub outgoing: Vec<Member>,
    /// Non-voting members that receive the log: new members, and members that are temporarily down.
    pub learners: Vec<Member>,
    /// The members that store only the log and no items, each voting in place of a member that is
    /// down. A witness listed as both voter and learner is receiving the items to become a full
    /// replica.
    pub logs: Vec<Member>,
}

impl Members {
    /// Creates a membership that consists of these voters only.
    pub fn of(voters: Vec<Member>) -> Self {
        Members { voters, ..Members::default() }
    }

    /// Returns all members. A member with several roles appears more than once.
    pub fn all(&self) -> impl Iterator<Item = Member> {
        let Members { voters, outgoing, learners, logs: _ } = self;
        voters.iter().chain(outgoing).chain(learners).copied()
    }

    /// Returns true if both memberships have the same voters, learners and witnesses, in any order.
    pub fn are(&self, others: &Members) -> bool {
        let same = |ours: &[Member], theirs: &[Member]| {
            ours.len() == theirs.len() && ours.iter().all(|member| theirs.contains(member))
        };
        same(&self.voters, &others.voters)
            && same(&self.learners, &others.learners)
            && same(&self.logs, &others.logs)
    }

    /// Returns true if the member is a witness that is not being promoted to a full replica.
    pub fn keeps_log_alone(&self, member: Member) -> bool {
        let gets_items = self.voters.contains(&member) && self.learners.contains(&member);
        self.logs.contains(&member) && !gets_items
    }
}

/// A Raft log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub term: Term,
    pub index: Index,
    pub command: Command,
}

impl Entry {
    /// Returns the earliest expiry time of the items that the entry writes, or `None` if none has a
    /// TTL.
    pub fn ends_us(&self) -> Option<u64> {
        let writes = self.command.writes().iter();
        writes.filter_map(|write| write.change.ends_us()).min()
    }
}

impl Command {
    /// Returns the command's writes in version order.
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

    /// Returns how much the command increases the version offset. Each write after the first uses
    /// one extra version.
    pub fn raises(&self) -> u64 {
        (self.writes().len() as u64).saturating_sub(1)
    }
}

impl Change {
    /// Returns the expiry time of the written item, or `None` if no item with a TTL is written.
    pub fn ends_us(&self) -> Option<u64> {
        match self {
            Change::Put { ends_us, .. } => *ends_us,
            Change::Restore(item) => item.ends_us,
            Change::Keep | Change::Delete | Change::End => None,
        }
    }

    /// Returns the size of the written value and data type state, in bytes.
    pub fn value_bytes(&self) -> usize {
        let (value, state) = match self {
            Change::Put { value, state, .. } => (value, state),
            Change::Restore(item) => (&item.value, &item.state),
            Change::Keep | Change::Delete | Change::End => return 0,
        };
        value.len() + state.as_ref().map_or(0, Bytes::len)
    }
}

/// Hashes only term and index, which identify an entry within its group (Log Matching, thesis
/// §3.5).
impl Hash for Entry {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.term, self.index).hash(state);
    }
}

/// The state machine command in a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of a term. A leader serves no requests until this entry is committed (thesis
    /// §6.4).
    Begin,
    /// Changes the membership. Takes effect on each member when appended, even before it is
    /// committed (thesis §4.1).
    Members(Members),
    /// The result of a request that changed an item or needs a deduplication record.
    Write(Arc<Write>),
    /// Expires the deduplication records of requests first sent before this time. Retries of those
    /// requests are rejected from then on.
    Forget { before_us: u64 },
    /// Starts recording which items of this table change, for the change feed.
    Follow(TableId),
    /// Increases the offset between log indexes and item versions, because a restored item has a
    /// version that the group has not reached.
    Raise { offset: u64 },
    /// Atomic writes with consecutive versions: a single-group transaction, or a write with its
    /// history and index rows.
    Together(Vec<Arc<Write>>),
    /// Marks a table as dropped and deletes a batch of its items.
    Drop(Arc<Dropped>),
    /// Sets the history and index definitions that apply to later writes of a table.
    Adopt(Arc<Adopted>),
}

/// One batch of deletions for a dropped table. The group rejects all later requests for the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dropped {
    pub table: TableId,
    /// When the leader proposed the entry, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The keys of the items that this entry deletes.
    pub keys: Vec<ItemKey>,
    /// True if the group holds no further items of the table.
    pub is_last: bool,
}

/// The evaluated result of a write request, as stored in the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    pub key: ItemKey,
    pub change: Change,
    /// When the leader evaluated the write, in microseconds since the Unix epoch.
    pub at_us: u64,
    /// The record from which retries of the request get their response.
    pub answer: Answer,
}

/// The effect of a write on its item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Leaves the item unchanged, for example when only a rejection is recorded for deduplication.
    Keep,
    /// Sets the item's value. The version is derived from the log index.
    Put {
        value: Bytes,
        content_type: Arc<str>,
        /// The expiry time in microseconds since the Unix epoch, or `None` if the item has no TTL.
        ends_us: Option<u64>,
        /// The data type's internal state, see [`Item::state`](super::request::Item::state).
        state: Option<Bytes>,
    },
    /// Deletes the item.
    Delete,
    /// Deletes the item because its TTL has expired.
    End,
    /// Stores the item as given, including its version. Used for restores and to resolve write
    /// intents.
    Restore(Box<Item>),
}

impl Write {
    /// Returns the deduplication record to store, or `None` for internal writes, which no client
    /// retries.
    pub fn remembered(&self) -> Option<&Answer> {
        (self.answer.sent_us != 0).then_some(&self.answer)
    }

    /// Returns the item after this write at `version`: `Some(None)` if it is deleted, and `None` if
    /// it is unchanged.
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

/// An entry of the deduplication table: the outcome of a request, kept for retries (thesis §6.3).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Answer {
    pub name: Name,
    /// A hash of the request's contents, which distinguishes a retry from a different request with
    /// the same id.
    pub digest: u64,
    /// When the request was first sent, in microseconds since the Unix epoch.
    pub sent_us: u64,
    pub verdict: Verdict,
}
