//! The entries of a Raft group's log.
//!
//! Invariants: an entry holds the result of a request, not the request, so followers only copy
//! bytes and never run a module. New enum variants go at the end, because their position is their
//! tag on disk and on the wire.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use serde::{Deserialize, Serialize};

use crate::derived::ActiveDerivation;
use crate::request::Response;
use crate::request::{Item, StrictRequestId, Version, WriteOutcome};
use crate::transactions::intent::{IntentEffect, WriteIntent};
use crate::well_formed::are_within_peer_limit;

/// A Raft log index. The first entry has index 1.
pub type Index = u64;

/// A Raft term. Each term has at most one leader.
pub type Term = u64;

/// A member of a Raft group: a node and its store id. The store id is chosen at random when the
/// store is created, so a node that lost its disk is a different member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    pub store_id: u64,
}

/// The membership configuration of a Raft group.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The voting members. A majority of them forms a quorum.
    pub voters: Vec<Member>,
    /// The previous voters during joint consensus (thesis §4.3), of whom a majority is also
    /// required. Empty otherwise.
    pub outgoing_voters: Vec<Member>,
    /// Non-voting members that receive the log: new members, and members that are temporarily down.
    pub learners: Vec<Member>,
    /// The witnesses: members that store the Raft log but no items, each voting in place of a
    /// member that is down. A witness that appears in both `voters` and `learners` is being
    /// promoted to a full replica.
    pub witnesses: Vec<Member>,
}

impl Membership {
    /// Creates a membership that consists of these voters only.
    pub fn from_voters(voters: Vec<Member>) -> Self {
        Membership { voters, ..Membership::default() }
    }

    /// Returns all members. A member with several roles appears more than once.
    pub fn all_members(&self) -> impl Iterator<Item = Member> {
        let Membership { voters, outgoing_voters, learners, witnesses: _ } = self;
        voters.iter().chain(outgoing_voters).chain(learners).copied()
    }

    /// Returns true if both memberships have the same voters, learners and witnesses, in any order.
    pub fn has_same_roles(&self, other: &Membership) -> bool {
        let is_same_set = |a: &[Member], b: &[Member]| {
            a.len() == b.len() && a.iter().all(|member| b.contains(member))
        };
        is_same_set(&self.voters, &other.voters)
            && is_same_set(&self.learners, &other.learners)
            && is_same_set(&self.witnesses, &other.witnesses)
    }

    /// Returns true if the member is a witness that is not being promoted to a full replica.
    pub fn is_witness(&self, member: Member) -> bool {
        let is_being_promoted = self.voters.contains(&member) && self.learners.contains(&member);
        self.witnesses.contains(&member) && !is_being_promoted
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
    /// Returns true if the entry's numbers and membership are within bounds.
    pub(crate) fn is_well_formed(&self) -> bool {
        are_within_peer_limit(&[self.index, self.term])
            && match &self.command {
                Command::SetMembership(members) => members.is_well_formed(),
                Command::BumpVersions { offset } => are_within_peer_limit(&[*offset]),
                Command::Noop
                | Command::Write(_)
                | Command::ExpireResponses { .. }
                | Command::TrackChanges(_)
                | Command::WriteBatch(_)
                | Command::DropTable(_)
                | Command::SetDerivation(_) => true,
            }
    }

    /// Returns the earliest expiry time of the items that the entry writes, or `None` if none has a
    /// TTL.
    pub fn earliest_expiry_us(&self) -> Option<u64> {
        let writes = self.command.writes().iter();
        writes.filter_map(|write| write.change.expires_at_us()).min()
    }
}

impl Command {
    /// Returns the command's writes, in the order in which they are assigned item versions.
    pub fn writes(&self) -> &[Arc<Write>] {
        match self {
            Command::Write(write) => std::slice::from_ref(write),
            Command::WriteBatch(writes) => writes,
            Command::Noop
            | Command::SetMembership(_)
            | Command::ExpireResponses { .. }
            | Command::TrackChanges(_)
            | Command::BumpVersions { .. }
            | Command::DropTable(_)
            | Command::SetDerivation(_) => &[],
        }
    }

    /// Returns how much the command increases the offset between log indexes and item versions: one
    /// for each write after the first.
    pub fn version_offset_increment(&self) -> u64 {
        (self.writes().len() as u64).saturating_sub(1)
    }
}

impl Change {
    /// Returns the expiry time of the written item, or `None` if no item with a TTL is written.
    pub fn expires_at_us(&self) -> Option<u64> {
        match self {
            Change::Put { expires_at_us, .. } => *expires_at_us,
            Change::Restore(item) => item.expires_at_us,
            Change::Keep | Change::Delete | Change::Expire => None,
        }
    }

    /// Returns the size of the written value and data type state, in bytes.
    pub fn value_bytes(&self) -> usize {
        let (value, state) = match self {
            Change::Put { value, state, .. } => (value, state),
            Change::Restore(item) => (&item.value, &item.state),
            Change::Keep | Change::Delete | Change::Expire => return 0,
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
    Noop,
    /// Changes the membership. Takes effect on each member when appended, even before it is
    /// committed (thesis §4.1).
    SetMembership(Membership),
    /// The result of a request that changed an item or needs a deduplication record.
    Write(Arc<Write>),
    /// Expires the deduplication records of requests first sent before this time. Retries of those
    /// requests are rejected from then on.
    ExpireResponses { before_us: u64 },
    /// Starts recording which items of this table change, for the change feed.
    TrackChanges(TableId),
    /// Increases the offset between log indexes and item versions, so that later writes get higher
    /// versions than an item restored from a backup.
    BumpVersions { offset: u64 },
    /// Writes that are applied atomically and get consecutive item versions. Used for a transaction
    /// within one Raft group, and for a write with its history and index rows.
    WriteBatch(Vec<Arc<Write>>),
    /// Marks a table as dropped and deletes a batch of its items.
    DropTable(Arc<TableDrop>),
    /// Sets the history and index definitions that apply to later writes of a table.
    SetDerivation(Arc<ActiveDerivation>),
}

/// One batch of deletions for a dropped table. The group rejects all later requests for the table.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TableDrop {
    pub table: TableId,
    /// When the leader proposed the entry, in microseconds since the Unix epoch.
    pub dropped_at_us: u64,
    /// The keys of the items that this entry deletes.
    pub keys: Vec<ItemKey>,
    /// True if the group holds no further items of the table.
    pub is_last_batch: bool,
}

/// The evaluated result of a write request, as stored in the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Write {
    pub key: ItemKey,
    pub change: Change,
    /// When the leader evaluated the write, in microseconds since the Unix epoch.
    pub written_at_us: u64,
    /// The record from which retries of the request get their response.
    pub dedup_record: DedupRecord,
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
        expires_at_us: Option<u64>,
        /// The data type's internal state, see [`Item::state`](crate::request::Item::state).
        state: Option<Bytes>,
    },
    /// Deletes the item.
    Delete,
    /// Deletes the item because its TTL has expired.
    Expire,
    /// Stores the item as given, including its version. Used for restores and to resolve write
    /// intents.
    Restore(Box<Item>),
}

impl Write {
    /// Returns the deduplication record to store, or `None` for internal writes, which no client
    /// retries.
    pub fn record_to_store(&self) -> Option<&DedupRecord> {
        (self.dedup_record.sent_us != 0).then_some(&self.dedup_record)
    }

    /// Returns the version that a replicated deletion had at its source, or `None` for any other
    /// write. `version` is the one that this group assigned.
    ///
    /// The source's version is in the outcome, which release 0.4 ignores for internal writes.
    pub fn source_version(&self, version: Version) -> Option<Version> {
        let WriteOutcome::Done { version: source } = self.dedup_record.outcome else { return None };
        let is_internal_deletion = matches!(self.change, Change::Delete | Change::Expire)
            && self.record_to_store().is_none();
        (is_internal_deletion && Version(0) < source && source < version).then_some(source)
    }

    /// Returns the item after this write, with item version `version`. Returns `Some(None)` if the
    /// write deletes the item, and `None` if the write leaves the item unchanged.
    pub fn resulting_item(&self, version: Version) -> Option<Option<Item>> {
        match &self.change {
            Change::Keep => None,
            Change::Delete | Change::Expire => Some(None),
            Change::Restore(item) => Some(Some(Item::clone(item))),
            Change::Put { value, content_type, expires_at_us, state } => Some(Some(Item {
                version,
                value: value.clone(),
                content_type: content_type.clone(),
                expires_at_us: *expires_at_us,
                written_us: self.written_at_us,
                state: state.clone(),
            })),
        }
    }

    /// Returns the response to send once this write is committed.
    pub fn response(&self, returned_item: Option<Item>) -> Response {
        let stored_item = self.resulting_item(Version(0)).flatten();
        let expires_at_us = match stored_item.as_ref().and_then(WriteIntent::from_row) {
            Some(WriteIntent { after: IntentEffect::Put(item), .. }) => item.expires_at_us,
            Some(_) => None,
            None => stored_item.and_then(|item| item.expires_at_us),
        };
        let outcome = self.dedup_record.outcome.clone();
        Response::Written { outcome, returned_item, expires_at_us }
    }
}

/// An entry of the deduplication table: the outcome of a request, kept for retries (thesis §6.3).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DedupRecord {
    pub request_id: StrictRequestId,
    /// A hash of the request's contents, which distinguishes a retry from a different request with
    /// the same id.
    pub digest: u64,
    /// When the request was first sent, in microseconds since the Unix epoch.
    pub sent_us: u64,
    pub outcome: WriteOutcome,
}
