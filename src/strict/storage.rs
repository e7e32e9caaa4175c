//! What a node keeps on disk for its groups, and how the machine asks for it.
//!
//! Promises of every such store: a request is answered exactly once, and changes take effect in the
//! order in which they were submitted; a [`Commit`] is answered when it is on disk, synced, whatever
//! the durability of other tables is; all of a commit is there after a crash, or nothing of it. A
//! read sees every commit that was answered before the read was submitted. What cannot be read is
//! reported as damaged, never as absent.
//!
//! The store gathers the commits that wait and makes one transaction of them.
//!
//! A commit that failed changed nothing, and the store refuses those that [follow](Commit::follows)
//! it. It also refuses what would leave a gap in a group's log or among the entries that it applied,
//! and skips entries that it has applied before.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::derived::Adoptions;
use super::entry::{Answer, Change, Dropped, Entry, Index, Member, Members, Term, Write};
use super::id::{ItemKey, Partition, TableId};
use super::request::{Followed, Item, Listed, Listing, Name, Version};

/// Whom a member has voted for: it must never forget that.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Vote {
    pub term: Term,
    pub given_to: Option<Member>,
}

/// What a store holds for a group, but for its items: all that a member needs when it starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved {
    pub group: Partition,
    pub vote: Vote,
    /// The members as of `applied`. Later changes of them are in `tail`.
    pub members: Members,
    /// Every version exceeds the index of its entry by this much.
    pub offset: u64,
    /// Requests that were first sent before this time, in microseconds since the Unix epoch, are
    /// refused, because their answers may be forgotten.
    pub forgotten_us: u64,
    /// The last entry whose outcome is in the items, and its term.
    pub applied: (Index, Term),
    /// The entries after it.
    pub tail: Vec<Entry>,
    /// The first entry that the log still has, or the one that it gets next.
    pub first: Index,
    /// What the items lack; none if they are whole.
    pub lack: Option<Lack>,
    pub followed: Followings,
    pub ended: Ended,
    /// What the group derives from the writes of tables.
    pub adopted: Adoptions,
}

/// How many deleted tables a group knows whose items are gone. Requests for others may be under way no
/// more, or the catalog of the node that gets them knows better.
const MAX_ENDED: usize = 64;

/// Tables that were deleted, in the order of their ends.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Ended(Vec<EndedTable>);

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
struct EndedTable {
    table: TableId,
    /// When that was logged, in microseconds since the Unix epoch.
    at_us: u64,
    has_items: bool,
}

impl Ended {
    /// Takes what an entry says.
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

    /// A table that still has items.
    pub fn unfinished(&self) -> Option<TableId> {
        let unfinished = self.0.iter().find(|known| known.has_items);
        unfinished.map(|known| known.table)
    }

    /// When the last of them was deleted; 0 if none was.
    pub fn last_us(&self) -> u64 {
        let ends = self.0.iter().map(|known| known.at_us);
        ends.max().unwrap_or(0)
    }
}

/// The tables whose changed items a group notes, each with the version after which no note is
/// missing.
pub type Followings = BTreeMap<TableId, Version>;

/// That an item changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    pub key: ItemKey,
    /// The version that the group gave the change.
    pub at: Version,
    /// When that was, in microseconds since the Unix epoch.
    pub at_us: u64,
    pub fate: Fate,
}

impl Note {
    /// The note of a write that changed its item.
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

/// What became of an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Fate {
    /// It has this version.
    Lives(Version),
    Deleted,
    Ended,
}

/// What a member's items lack while it copies them from another member.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Lack {
    /// Nothing of them is of use, and all of them go first. Entries change no items meanwhile, and leave
    /// no answers.
    Everything,
    /// Those after this key, the remembered answers, and entries up to this index.
    Items { after: Option<ItemKey>, until: Index },
    /// Remembered answers, and entries up to this index.
    Answers { until: Index },
    /// Entries up to this index: some items may be newer than others.
    Entries { until: Index },
}

/// What a group is like at one entry of its log, but for its items and answers.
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

/// Where a page of a group's items and answers begins. Each store counts answers, and the notes of
/// changes that come with or after them, in its own way.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Mark {
    Items {
        after: Option<ItemKey>,
    },
    Answers {
        after: u128,
    },
    /// Nothing but the group's state is wanted.
    State,
}

/// A part of a group's items, or of its answers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Page {
    /// The group before the page was read: what the page has is as old as this, or newer.
    pub state: State,
    pub items: Vec<(ItemKey, Item)>,
    pub answers: Vec<Answer>,
    pub notes: Vec<Note>,
    /// Where the next page begins; none after the last answer and note.
    pub next: Option<Mark>,
    /// Nothing in the page is newer than this entry.
    pub until: Index,
}

/// What a [`Commit`] does to the items of a member that copies them, before anything else.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Copied {
    /// The group is in this state now, and its log begins after it. With `true` the log keeps its
    /// later entries.
    pub state: Option<(State, bool)>,
    /// These items go.
    pub gone: Vec<ItemKey>,
    pub items: Vec<(ItemKey, Item)>,
    pub answers: Vec<Answer>,
    pub notes: Vec<Note>,
    /// What the other member has noted; see [`Saved::followed`].
    pub followed: Followings,
    /// What the items lack from now on.
    pub lack: Option<Lack>,
}

/// Changes of one group that belong together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Commit {
    pub group: Partition,
    /// Its place among the commits of the group in this process; 0 if no other one follows it.
    pub number: u64,
    /// Whether it was sent before the commit with the number before was answered. Then it fails
    /// unless the store knows that that one took effect.
    pub follows: bool,
    /// What was copied from another member.
    pub copied: Option<Box<Copied>>,
    /// The new vote, if it changed.
    pub vote: Option<Vote>,
    /// New entries, in their order. They replace whatever the log has from the first one's index on.
    pub append: Vec<Arc<Entry>>,
    /// Entries whose outcome becomes part of the items now, in their order. The log has them, or
    /// gets them with this commit.
    pub apply: Vec<Arc<Entry>>,
    /// Whether the answer may wait for a later commit that has to be synced anyway, or some
    /// hundredths of a second: for commits that only apply.
    pub may_wait: bool,
    /// The log may forget what is before this index.
    pub trim_before: Index,
}

/// What a store has when a node starts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Kept {
    /// The life of the store, see [`Member::life`]: drawn when its strict part was made.
    pub life: u64,
    /// What the node knows of the founding of all groups, as [`StrictRequest::Note`] wrote it.
    pub founding: Option<Bytes>,
    pub groups: Vec<Saved>,
}

/// What the machine asks of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictRequest {
    /// Replaces the note about the founding, and founds the groups that it brings, before their
    /// first entry; all in one commit, synced. Groups that exist stay as they are.
    Note {
        founding: Bytes,
        groups: Vec<(Partition, Members)>,
        /// The offset of these groups, see [`Saved::offset`].
        offset: u64,
    },
    Commit(Commit),
    /// Reads an item, and with a name also what the group remembers of that request.
    Read {
        group: Partition,
        key: ItemKey,
        name: Option<Name>,
    },
    /// Reads entries from this index on, for a member that lacks them: as many as `max_bytes` hold,
    /// but at least one.
    Entries {
        group: Partition,
        from: Index,
        max_bytes: usize,
    },
    /// Asks which items end next, from this time on, in microseconds since the Unix epoch.
    Ends {
        from_us: u64,
        limit: usize,
    },
    /// Reads items or answers for a member that copies them: as many as `max_bytes` hold, but at
    /// least one if there is any.
    Page {
        group: Partition,
        from: Mark,
        max_bytes: usize,
    },
    /// Asks for all that a node needs when it starts, as of the changes before this.
    Kept,
    /// Lists keys of the group's items, up to `limit` of them, also of those that cannot be read.
    Keys {
        group: Partition,
        limit: usize,
    },
    /// Looks through some of the group's rows after this key, and names the items whose rows cannot be
    /// read.
    Damaged {
        group: Partition,
        after: Option<ItemKey>,
    },
    /// Reads a list in one read, so that it is as the items are at one moment.
    List {
        group: Partition,
        listing: Listing,
    },
    /// Reads which items of a table changed after this version, or since the oldest note.
    Changes {
        group: Partition,
        table: TableId,
        after: Option<Version>,
        limit: u32,
        max_bytes: u32,
    },
    /// Deletes some of what no group needs any more, and no entry names: forgotten answers, and notes
    /// of deleted tables.
    Clean,
}

/// The answer to a [`StrictRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictReply {
    /// To `Note` and `Commit`, and to `Clean` if nothing is left.
    Done,
    /// To `Read`. The item is there until its end is applied as a write, whatever time it is.
    Item {
        item: Option<Item>,
        answer: Option<Answer>,
    },
    /// To `Entries`. Empty if the log does not reach back to this index any more.
    Entries(Vec<Entry>),
    /// To `Ends`: each with its end, in the order of these.
    Ends(Vec<(u64, Partition, ItemKey)>),
    Page(Box<Page>),
    Keys(Vec<ItemKey>),
    /// To `Damaged`: these rows cannot be read, and after this key there may be more of them.
    Damaged {
        keys: Vec<ItemKey>,
        reached: Option<ItemKey>,
    },
    /// To any read, by the node instead of its store: what was asked for is damaged on this disk, and
    /// other members have it.
    Unreadable(String),
    Kept(Box<Kept>),
    Listed(Listed),
    /// To `Changes`; none if some notes after that version are gone.
    Changes(Option<Followed>),
    /// To `Clean`, if there may be more.
    More,
}
