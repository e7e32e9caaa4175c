//! The items that a run writes, and the states in which the store may return each.

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::{ItemKey, NodeId, Partition, TableId};
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_protocol::effect::{StoreReply, StoreRequest};
use kinfold_strict::storage::{StrictStoreReply, StrictStoreRequest};

pub const TABLE: TableId = TableId(1);
/// Number of partitions, and of Raft groups: enough for one in each file.
pub const PARTITIONS: u32 = 3;

/// What damage to the disk may have done to an item, in order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Exposure {
    None,
    /// The row is intact, but reads may miss it until its file is salvaged.
    Hidden,
    /// The row may be gone. The store must then report a loss.
    Lost,
}

#[derive(Clone)]
pub struct Item {
    /// Occurs in the key and throughout each value, so that a page shows which items it holds.
    pub name: String,
    pub key: ItemKey,
    pub partition: Partition,
    pub is_strict: bool,
    /// The value of each write in submission order, after the initial absence. `None` is a deletion.
    pub values: Vec<Option<Bytes>>,
    /// The position in `values` of the latest write that the store must have.
    pub acknowledged: usize,
    pub exposure: Exposure,
    /// Whether the page with the item's index entry is damaged.
    pub has_damaged_entry: bool,
}

impl Item {
    pub fn new(number: u32, is_strict: bool, key_bytes: usize) -> Self {
        let name = format!("<{number:03}>");
        Item {
            key: ItemKey::new(TABLE, format!("{name:.<key_bytes$}").as_bytes(), None),
            name,
            partition: Partition(number % PARTITIONS),
            is_strict,
            values: vec![None],
            acknowledged: 0,
            exposure: Exposure::None,
            has_damaged_entry: false,
        }
    }

    /// Adds a write of about this size, or a deletion, and returns its position.
    pub fn push_write(&mut self, size_bytes: Option<usize>) -> usize {
        let position = self.values.len();
        let pattern = format!("{}{position}", self.name);
        self.values
            .push(size_bytes.map(|size| pattern.repeat(size.div_ceil(pattern.len())).into()));
        position
    }

    /// Returns the state of an eventual item after a write, which supersedes all earlier ones.
    pub fn sibling_set(&self, position: usize) -> SiblingSet {
        let dot = |counter| Dot { actor: Actor { node: NodeId(1), epoch: Epoch(1) }, counter };
        let (counter, mut context) = (position as u64, Context::new());
        (1..counter).for_each(|earlier| context.add(dot(earlier), earlier));
        let version = Version::new(self.values[position].clone(), "text/plain".into(), counter);
        SiblingSet::delta(&context, dot(counter), version)
    }

    pub fn read_request(&self) -> StoreRequest {
        let (partition, key) = (self.partition, self.key.clone());
        if self.is_strict {
            StoreRequest::Strict(StrictStoreRequest::Read {
                group: partition,
                key,
                request_id: None,
            })
        } else {
            StoreRequest::Read { partition, key }
        }
    }

    /// Returns the item's value in the reply to a read or to a scan of its partition.
    pub fn value_in(&self, reply: &StoreReply) -> Option<Bytes> {
        let value_of = |set: &SiblingSet| set.siblings().next()?.1.value.clone();
        match reply {
            StoreReply::Row(row) => value_of(&row.as_ref()?.0.set),
            StoreReply::ScanBatch(batch) => {
                value_of(batch.rows.iter().find(|row| row.key == self.key)?.set.as_ref()?)
            }
            StoreReply::Strict(StrictStoreReply::Item { item, .. }) => {
                Some(item.as_ref()?.value.clone())
            }
            StoreReply::Strict(StrictStoreReply::ScanPage(page)) => {
                Some(page.items.iter().find(|(key, _)| *key == self.key)?.1.value.clone())
            }
            other => panic!("a read gave {other:?}"),
        }
    }

    /// Returns the position of the latest write with this value. Panics if there is none.
    pub fn position_of(&self, value: &Option<Bytes>) -> usize {
        let position = self.values.iter().rposition(|written| written == value);
        position.unwrap_or_else(|| panic!("{} has a value that was never written", self.name))
    }
}
