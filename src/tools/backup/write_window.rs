//! Groups the items of a restore or a copy into batches, by the partition that will store them.
//!
//! An item's partition depends on the table's name, so the order of the source is random in a table
//! of another name. Rows that arrive together for one partition share its Raft messages and commits,
//! and lie next to each other on disk, where scans read them faster.

use kinfold_causality::id::{ItemKey, Partition, RingPosition};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::format::backup_stream::{self, BackupRecord};

/// Maximum number of items in a batch.
const MAX_BATCH_ITEMS: usize = 500;
/// Maximum size of a batch with several items.
pub const MAX_BATCH_BYTES: usize = 4 << 20;
/// The number of items that fills a window: 128 for each of the default 256 partitions.
const WINDOW_ITEMS: usize = 32 << 10;
/// The size that fills a window. Larger items gain less from sharing.
const WINDOW_BYTES: usize = 16 << 20;

/// A batch of items in wire format.
#[derive(Default)]
pub struct ItemBatch {
    pub body: Vec<u8>,
    /// End offset of each item in `body`.
    pub end_offsets: Vec<usize>,
}

impl ItemBatch {
    /// Returns whether an item of this size fits. An empty batch takes any item.
    fn has_room_for(&self, item_bytes: usize) -> bool {
        let is_within_limits = self.end_offsets.len() < MAX_BATCH_ITEMS
            && self.body.len() + item_bytes <= MAX_BATCH_BYTES;
        is_within_limits || self.end_offsets.is_empty()
    }
}

struct EncodedItem {
    position: (Partition, ItemKey),
    record: Vec<u8>,
}

/// The items that wait to be written to one table. Their keys must be distinct.
pub struct WriteWindow<'a> {
    table: &'a str,
    partition_count: u32,
    items: Vec<EncodedItem>,
    bytes: usize,
}

impl<'a> WriteWindow<'a> {
    /// Returns an empty window for the destination table.
    pub fn new(table: &'a str, partition_count: u32) -> Self {
        WriteWindow { table, partition_count, items: Vec::new(), bytes: 0 }
    }

    /// Adds an item, even if the window is full.
    pub fn add(&mut self, key: ItemKey, set: SiblingSet) {
        let ring_position = RingPosition::from_key(self.table, &key.partition_key());
        let position = (ring_position.partition(self.partition_count), key.clone());
        let mut record = Vec::new();
        backup_stream::write(BackupRecord::Item(key, set.hash(), set), &mut record);
        self.bytes += record.len();
        self.items.push(EncodedItem { position, record });
    }

    /// Returns whether the caller should take the batches before it adds more.
    pub fn is_full(&self) -> bool {
        self.items.len() >= WINDOW_ITEMS || self.bytes >= WINDOW_BYTES
    }

    /// Empties the window into batches, in the order of partitions and keys.
    pub fn take_batches(&mut self) -> impl Iterator<Item = ItemBatch> + use<> {
        self.bytes = 0;
        self.items.sort_unstable_by(|first, second| first.position.cmp(&second.position));
        let mut items = std::mem::take(&mut self.items).into_iter().peekable();
        std::iter::from_fn(move || {
            let mut batch = ItemBatch::default();
            while let Some(item) = items.next_if(|item| batch.has_room_for(item.record.len())) {
                batch.body.extend_from_slice(&item.record);
                batch.end_offsets.push(batch.body.len());
            }
            (!batch.body.is_empty()).then_some(batch)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kinfold_causality::context::Context;
    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::{NodeId, TableId};
    use kinfold_causality::siblings::Version;

    use super::*;

    const PARTITIONS: u32 = 256;

    fn add(window: &mut WriteWindow<'_>, number: usize, value_bytes: usize) {
        let dot =
            Dot { actor: Actor { node: NodeId::from_name("a"), epoch: Epoch(0) }, counter: 1 };
        let version = Version::new(Some(vec![7; value_bytes].into()), "text/plain".into(), 1);
        let key = ItemKey::new(TableId(0), number.to_string().as_bytes(), None);
        window.add(key, SiblingSet::delta(&Context::new(), dot, version));
    }

    fn keys(batch: &ItemBatch) -> Vec<ItemKey> {
        let mut rest = &batch.body[..];
        let records = std::iter::from_fn(|| backup_stream::read(&mut rest).expect("valid"));
        let keys = records.map(|record| match record {
            BackupRecord::Item(key, ..) => key,
            other => panic!("{other:?}"),
        });
        keys.collect()
    }

    #[test]
    fn batches_have_every_item_once_and_few_partitions() {
        let (mut window, mut count) = (WriteWindow::new("copy", PARTITIONS), 0);
        while !window.is_full() {
            add(&mut window, count, 10);
            count += 1;
        }
        let batches = Vec::from_iter(window.take_batches().map(|batch| keys(&batch)));
        let partition = |key: &ItemKey| {
            RingPosition::from_key("copy", &key.partition_key()).partition(PARTITIONS)
        };
        for keys in &batches {
            assert!(keys.len() <= MAX_BATCH_ITEMS);
            assert!(BTreeSet::from_iter(keys.iter().map(partition)).len() <= 6);
        }
        let keys = batches.concat();
        assert_eq!((keys.len(), BTreeSet::from_iter(keys).len()), (count, count));
        assert!(!window.is_full() && window.take_batches().next().is_none());
    }

    #[test]
    fn only_a_single_item_exceeds_the_size_of_a_batch() {
        let mut window = WriteWindow::new("copy", PARTITIONS);
        (0..10).for_each(|number| add(&mut window, number, MAX_BATCH_BYTES / 4));
        assert!(!window.is_full());
        add(&mut window, 10, 2 * MAX_BATCH_BYTES);
        assert!(window.is_full());
        let batches = Vec::from_iter(window.take_batches());
        assert_eq!(batches.iter().map(|batch| keys(batch).len()).sum::<usize>(), 11);
        for batch in batches {
            assert!(batch.body.len() <= MAX_BATCH_BYTES || batch.end_offsets.len() == 1);
        }
    }
}
