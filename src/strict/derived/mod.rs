//! What a table derives from its writes: its history, and the entries of its indexes.
//!
//! All of it is *rows*: items of hidden tables, which the leader writes in the same entry of the log as
//! the item that they follow from. So they are copied, mended and listed as all items are.
//!
//! | rows | where they lie | file |
//! | --- | --- | --- |
//! | a record of each change, which ends by itself | with the item | `history.rs` |
//! | entries of an index within a partition key | with the item | `index.rs` |
//! | entries of any other index | in the group of their value | `index.rs` |
//! | changes of those that are still to be delivered | with the item | `outbox.rs` |
//!
//! `field.rs` reads the values that indexes sort by, and `rows.rs` says which rows come of a write.
//!
//! # Promises
//!
//! 1. From the entry with which a group adopts a [`Derivation`], every write of the table in that group
//!    has its rows, whatever later leaders know of the table.
//! 2. An index within a partition key shows a write at the moment at which the item does.
//! 3. Any other index gets the changes of an item in their order, and misses none.

pub mod field;
pub mod history;
pub mod index;
pub mod outbox;
pub mod rows;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::history::History;
use self::index::Index;
use self::outbox::Letter;
use super::id::{ItemKey, Partition, TableId};
use super::range::KeyRange;

/// What a table wants derived.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Derivation {
    pub table: TableId,
    /// Rises with each change of the table's definition.
    pub revision: u64,
    pub history: Option<History>,
    pub indexes: Vec<Index>,
}

/// The first bytes of all keys of one history or index. One that is dropped and made again has others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Shelf(pub [u8; 8]);

/// The hidden table with the history and the indexes of this one.
pub fn hidden(table: TableId) -> TableId {
    TableId(!table.0)
}

impl Shelf {
    /// The rows of this table that lie on it.
    pub fn range(self, table: TableId) -> KeyRange {
        KeyRange::of_partition_keys(hidden(table), &self.0, None, None)
    }
}

impl Derivation {
    /// The index that lies on this shelf.
    pub fn index(&self, shelf: Shelf) -> Option<&Index> {
        self.indexes.iter().find(|index| index.shelf == shelf)
    }

    /// Where rows of histories and indexes may lie that the table does not have any more.
    pub fn unused(&self) -> Vec<KeyRange> {
        let history = self.history.iter().map(|history| history.shelf);
        let indexes = self.indexes.iter().map(|index| index.shelf);
        let used: BTreeSet<Shelf> = history.chain(indexes).collect();
        let range = |from: Option<&[u8]>, until: Option<&[u8]>| {
            KeyRange::of_partition_keys(hidden(self.table), &[], from, until)
        };
        let (mut ranges, mut from) = (Vec::new(), [0; 8]);
        for Shelf(shelf) in used {
            ranges.push(range(Some(&from), Some(&shelf)));
            match u64::from_be_bytes(shelf).checked_add(1) {
                Some(next) => from = next.to_be_bytes(),
                None => return ranges,
            }
        }
        ranges.push(range(Some(&from), None));
        ranges
    }
}

/// What a group derives for a table.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Adopted {
    pub derivation: Arc<Derivation>,
    /// The indexes that have entries for all items of the group.
    pub built: BTreeSet<Shelf>,
}

/// What a group derives, by tables.
pub type Adoptions = BTreeMap<TableId, Arc<Adopted>>;

impl Adopted {
    /// What a group has that adopts this derivation after that one.
    pub fn after(before: Option<&Adopted>, derivation: Arc<Derivation>) -> Self {
        let is_built = |index: &&Index| match before {
            Some(before) => before.built.contains(&index.shelf),
            // Every write of the table has brought a derivation along, so there was none.
            None => index.is_born_with_table,
        };
        let built = derivation.indexes.iter().filter(is_built);
        Adopted { built: built.map(|index| index.shelf).collect(), derivation }
    }
}

/// Work on derived rows that no client asks for. Each may be done any number of times.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Chore {
    /// Has the group adopt what is known of the table of the request's key, and say which indexes are
    /// built. With a shelf, that index is built from now on.
    Adopt { built: Option<Shelf> },
    /// Writes the entry of the request's item anew, and removes the `stale` one unless that is it.
    Mend { index: Shelf, stale: Option<ItemKey> },
    /// Brings changes of entries from another group. The request's key is that group's mark.
    Deliver { from: Partition, letters: Vec<Letter> },
    /// Removes rows, unless the group knows a later revision of the table of the request's key.
    Remove { keys: Vec<ItemKey>, revision: u64 },
}

impl Chore {
    /// About how many bytes it has.
    pub fn size_bytes(&self) -> usize {
        match self {
            Chore::Adopt { .. } | Chore::Mend { .. } => 0,
            Chore::Deliver { letters, .. } => letters.iter().map(Letter::size_bytes).sum(),
            Chore::Remove { keys, .. } => keys.iter().map(|key| key.as_bytes().len()).sum(),
        }
    }
}
