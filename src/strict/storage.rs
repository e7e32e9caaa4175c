//! The persistent state of a node's Raft groups, and the interface to the store that holds it.
//!
//! Every store guarantees the following. Each request gets exactly one reply, and writes take
//! effect in submission order. A [`Commit`] is atomic across crashes and is acknowledged only after
//! fsync, regardless of the durability setting of other tables. A read sees every commit
//! acknowledged before the read was submitted. Unreadable data is reported as corrupt, never as
//! absent.
//!
//! The store batches waiting commits into one transaction (group commit).
//!
//! A failed commit changes nothing, and the store rejects the commits that
//! [depend](Commit::depends_on_previous) on it. The store also rejects a commit that would leave a
//! gap in the log or in the applied entries, and skips entries that it has already applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::derived::Adoptions;
use super::entry::{Answer, Change, Dropped, Entry, Index, Member, Members, Term, Write};
use super::id::{ItemKey, Partition, TableId};
use super::request::{Followed, Item, Listed, Listing, Name, Version};

/// A member's current term and vote, which must survive restarts (thesis §3.8).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Vote {
    pub term: Term,
    pub given_to: Option<Member>,
}

/// The stored state of a Raft group, excluding its items: everything a member needs at startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved {
    pub group: Partition,
    pub vote: Vote,
    /// The membership as of `applied`. Later membership changes are in `unapplied_entries`.
    pub members: Members,
    /// The difference between an item version and the log index of its write.
    pub offset: u64,
    /// Requests first sent before this time, in microseconds since the Unix epoch, are rejected
    /// because their deduplication records may have expired.
    pub forgotten_us: u64,
    /// The index and term of the last entry applied to the items.
    pub applied: (Index, Term),
    /// The log entries after `applied`.
    pub tail: Vec<Entry>,
    /// The index of the oldest retained log entry, or of the next entry if the log is empty.
    pub first: Index,
    /// The data that this replica still needs from a snapshot, or `None` if it has full state.
    pub lack: Option<Lack>,
    pub followed: Followings,
    pub ended: Ended,
    /// The history and index definitions in effect, by table.
    pub adopted: Adoptions,
}

/// How many fully purged dropped tables a group remembers. For older ones, no request can still be
/// in flight, or the receiving node's catalog rejects it.
const MAX_ENDED: usize = 64;

/// The tables that a Raft group has dropped, oldest first.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Ended(Vec<EndedTable>);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
struct EndedTable {
    table: TableId,
    /// When the drop was logged, in microseconds since the Unix epoch.
    at_us: u64,
    has_items: bool,
}

impl Ended {
    /// Records an applied `DropTable` entry, evicting the oldest purged table if the list is full.
    pub fn take(&mut self, dropped: &Dropped) {
        let table = dropped.table;
        let mut known = self.0.iter_mut();
        if let Some(known) = known.find(|known| known.table == table) {
            known.has_items &= !dropped.is_last;
            return;
        }
        if self.0.len() >= MAX_ENDED
            && let Some(first) = self.0.iter().position(|known| !known.has_items)
        {
            self.0.remove(first);
        }
        self.0.push(EndedTable { table, at_us: dropped.at_us, has_items: !dropped.is_last });
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn has(&self, table: TableId) -> bool {
        self.0.iter().any(|known| known.table == table)
    }

    /// Returns a dropped table that still has items, or `None` if all are purged.
    pub fn unfinished(&self) -> Option<TableId> {
        let unfinished = self.0.iter().find(|known| known.has_items);
        unfinished.map(|known| known.table)
    }

    /// Returns the time of the most recent drop, or 0 if no table was dropped.
    pub fn last_us(&self) -> u64 {
        let ends = self.0.iter().map(|known| known.at_us);
        ends.max().unwrap_or(0)
    }
}

/// The tables for which a group keeps change records, each with the version after which the records
/// are complete.
pub type Followings = BTreeMap<TableId, Version>;

/// The record of an item's latest change, from which the change feed is served.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    pub key: ItemKey,
    /// The group version of the change.
    pub at: Version,
    /// The time of the change, in microseconds since the Unix epoch.
    pub at_us: u64,
    pub fate: Fate,
}

impl Note {
    /// Creates the change record for a write that changed its item.
    pub fn of(write: &Write, at: Version) -> Self {
        Note {
            key: write.key.clone(),
            at,
            at_us: write.at_us,
            fate: match &write.change {
                Change::End => Fate::Ended,
                Change::Delete | Change::Keep => Fate::Deleted,
                Change::Restore(item) => Fate::Lives(item.version),
                Change::Put { .. } => Fate::Lives(at),
            },
        }
    }
}

/// Whether a change wrote, deleted or expired its item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fate {
    /// The item exists and has this version.
    Lives(Version),
    Deleted,
    Ended,
}

/// The data that a replica is still missing during a snapshot transfer.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Lack {
    /// The local rows are unusable and must be deleted first. Meanwhile, applied entries write
    /// neither items nor deduplication records.
    Everything,
    /// The replica needs the items after this key, the deduplication records, and the log up to
    /// `catch_up_index`.
    Items { after: Option<ItemKey>, until: Index },
    /// The replica needs deduplication records, and the log up to `catch_up_index`.
    Answers { until: Index },
    /// The replica has all snapshot pages, but its items are not mutually consistent until it has
    /// applied the log up to `catch_up_index`.
    Entries { until: Index },
}

/// The replicated state of a Raft group at one log index, excluding items and deduplication
/// records.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct State {
    pub members: Members,
    pub offset: u64,
    pub forgotten_us: u64,
    pub applied: (Index, Term),
    pub followed: Followings,
    pub ended: Ended,
    pub adopted: Adoptions,
}

/// The position at which a snapshot page starts. Positions among deduplication and change records
/// are specific to the source store.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Mark {
    Items {
        after: Option<ItemKey>,
    },
    Answers {
        after: u128,
    },
    /// Requests only the group state, without rows.
    State,
}

/// One page of a snapshot: a batch of a group's items, deduplication records or change records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The group state just before the page was read. The page's rows are at least this recent.
    pub state: State,
    pub items: Vec<(ItemKey, Item)>,
    pub answers: Vec<Answer>,
    pub notes: Vec<Note>,
    /// The cursor of the next page, or `None` if this is the last page.
    pub next: Option<Mark>,
    /// No row in the page is newer than this log index.
    pub until: Index,
}

/// Snapshot data that a [`Commit`] installs before its other changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copied {
    /// Replaces the group state, and restarts the log after its applied index. If the flag is true,
    /// later log entries are retained.
    pub state: Option<(State, bool)>,
    /// The keys of the items to delete.
    pub gone: Vec<ItemKey>,
    pub items: Vec<(ItemKey, Item)>,
    pub answers: Vec<Answer>,
    pub notes: Vec<Note>,
    /// The tables whose changes the source replica tracks, see [`StoredGroup::tracked_tables`].
    pub followed: Followings,
    /// The data that is still missing after this update.
    pub lack: Option<Lack>,
}

/// An atomic batch of store changes for one Raft group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commit {
    pub group: Partition,
    /// The sequence number among the group's commits in this process, or 0 if no later commit
    /// depends on this one.
    pub number: u64,
    /// True if the commit was submitted before its predecessor was acknowledged. The commit then
    /// fails unless the store knows that the predecessor succeeded.
    pub follows: bool,
    /// Snapshot data or a repaired row, received from another replica.
    pub copied: Option<Box<Copied>>,
    /// The new term and vote, if they changed.
    pub vote: Option<Vote>,
    /// Entries to append, in order. They replace any existing log suffix from the first entry's
    /// index on.
    pub append: Vec<Arc<Entry>>,
    /// Committed entries to apply to the items, in order. They are already in the log, or appended
    /// by this commit.
    pub apply: Vec<Arc<Entry>>,
    /// True if the commit may wait some tens of milliseconds to share a later fsync. Set for
    /// commits that only apply entries.
    pub may_wait: bool,
    /// The store may delete the log entries before this index.
    pub trim_before: Index,
}

/// The strict-table state that a node loads from its store at startup.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Kept {
    /// The random id chosen when the strict store was created, see [`Member::store_id`].
    pub life: u64,
    /// The node's encoded bootstrap state, as written by [`StrictStoreRequest::SaveBootstrap`].
    pub founding: Option<Bytes>,
    pub groups: Vec<Saved>,
}

/// A request from the Raft groups to the node's store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictRequest {
    /// Replaces the bootstrap record and creates the given groups with empty logs, in one durable
    /// transaction. Existing groups are unchanged.
    Note {
        founding: Bytes,
        groups: Vec<(Partition, Members)>,
        /// The version offset of the new groups, see [`StoredGroup::version_offset`].
        offset: u64,
    },
    Commit(Commit),
    /// Reads an item and, if a request id is given, its deduplication record.
    Read {
        group: Partition,
        key: ItemKey,
        name: Option<Name>,
    },
    /// Reads log entries for a lagging follower, starting at `from`: up to `max_bytes`, but at
    /// least one.
    Entries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Lists the items that expire next, starting at `from_us`, in microseconds since the Unix
    /// epoch.
    Ends {
        from_us: u64,
        limit: usize,
    },
    /// Reads a snapshot page of up to `max_bytes`, with at least one row if any remains.
    Page {
        group: Partition,
        from: Mark,
        max_bytes: usize,
    },
    /// Reloads the node's startup state, including all previously submitted changes.
    Kept,
    /// Lists up to `limit` item keys of the group, including the keys of corrupt rows.
    Keys {
        group: Partition,
        limit: usize,
    },
    /// Checks a batch of the group's rows after this key, and returns the keys of the corrupt ones.
    Damaged {
        group: Partition,
        after: Option<ItemKey>,
    },
    /// Executes a range scan against one consistent snapshot of the store.
    List {
        group: Partition,
        listing: Listing,
    },
    /// Reads a table's changes after this version, or from the oldest change record.
    Changes {
        group: Partition,
        table: TableId,
        after: Option<Version>,
        limit: u32,
        max_bytes: u32,
    },
    /// Deletes a batch of expired deduplication records and of change records of dropped tables.
    /// Needs no log entry.
    Clean,
}

/// The store's reply to a [`StrictStoreRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictReply {
    /// The reply to `SaveBootstrap` and `Commit`, and to `CollectGarbage` when no garbage remains.
    Done,
    /// The reply to `Read`. An expired item is still returned until its expiry is applied as a
    /// write.
    Item {
        item: Option<Item>,
        answer: Option<Answer>,
    },
    /// The reply to `ReadEntries`. Empty if the requested index has been compacted.
    Entries(Vec<Entry>),
    /// The reply to `NextExpiries`: items with their expiry times, earliest first.
    Ends(Vec<(u64, Partition, ItemKey)>),
    Page(Box<Page>),
    Keys(Vec<ItemKey>),
    /// The reply to `FindCorruptRows`: the corrupt keys, and the key after which to continue
    /// checking.
    Damaged {
        keys: Vec<ItemKey>,
        reached: Option<ItemKey>,
    },
    /// Generated by the node in reply to any read when the data is corrupt locally and other
    /// replicas have it.
    Unreadable(String),
    Kept(Box<Kept>),
    Listed(Listed),
    /// The reply to `ReadChanges`. `None` if some change records after the cursor are no longer
    /// retained.
    Changes(Option<Followed>),
    /// The reply to `CollectGarbage` when more garbage may remain.
    More,
}
