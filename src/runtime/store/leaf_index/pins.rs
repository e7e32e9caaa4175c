//! Pins the records of the leaf index. To change one, increase
//! [`FORMAT_VERSION`], which makes upgraded nodes rebuild their index.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Range;

use kinfold_causality::expiry::ItemExpiry;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::siblings::StateHash;

use super::entry::{self, Entry, Key, Kind, RowFacts, RowKeys};
use super::storage::{self, MANIFEST_KEY, Record, Storage, StorageMut};
use super::{FORMAT_VERSION, Manifest, scrub, trees};

/// Collects the written records, without their checksums. Reads find nothing.
#[derive(Default)]
struct WrittenRecords(BTreeMap<Vec<u8>, Vec<u8>>);

impl Storage for WrittenRecords {
    type Error = Infallible;

    fn first_in(&self, _: Range<&[u8]>) -> Result<Option<Record>, Infallible> {
        Ok(None)
    }
}

impl StorageMut for WrittenRecords {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Infallible> {
        self.0.insert(key.to_vec(), value[..value.len() - size_of::<u32>()].to_vec());
        Ok(())
    }

    fn delete(&mut self, _: Range<&[u8]>) -> Result<(), Infallible> {
        unreachable!("the samples only add entries")
    }

    fn append_to_journal(&mut self, _: &[u8]) -> Result<(), Infallible> {
        unreachable!("the samples have no journal")
    }

    fn read_journal(&self) -> Result<Vec<Vec<u8>>, Infallible> {
        unreachable!("the samples have no journal")
    }

    fn clear_journal(&mut self) -> Result<(), Infallible> {
        unreachable!("the samples have no journal")
    }
}

fn sample_entry(kind: Kind, position: u64, sum: u128) -> Entry {
    let key = Key { partition: Partition(5), table: TableId(2), kind, position, row_id: 30 };
    Entry { key, count: 1, sum }
}

#[test]
fn manifest_keeps_its_encoding() {
    let body: [u8; 19] = [2, 2, 1, 3, 4, 1, 1, 5, 6, 7, 2, 8, 9, 10, 22, 12, 13, 14, 15];
    let checksum: [u8; 4] = [12, 13, 101, 157];
    let pinned = [&body[..], &checksum[..]].concat();
    let manifest = storage::decode::<Manifest, ()>(MANIFEST_KEY, &pinned).expect("a manifest");
    assert_eq!(manifest.format_version, FORMAT_VERSION);
    assert_eq!(storage::encode(MANIFEST_KEY, &manifest), pinned);

    // Some fields are private to other modules. Their names show whether any were swapped.
    let start = Key {
        partition: Partition(6),
        table: TableId(7),
        kind: Kind::Tombstone,
        position: 8,
        row_id: 9,
    };
    let expected = format!(
        "Manifest {{ format_version: 2, flushed_below: 2, runs: [Run {{ id: 3, entry_count: 4, \
         is_recent: true, output: Some(5), start: {start:?} }}], next_run_id: 10, live_entries: 11, \
         block_rows: 12, scrub_position: ScrubPosition {{ pass: 13, next_id: 14, end_id: 15 }} }}"
    );
    assert_eq!(format!("{manifest:?}"), expected);
}

#[test]
fn entries_of_a_row_keep_their_positions_and_sums() {
    let facts = RowFacts {
        state_hash: StateHash([9; 16]),
        deleted_at_us: Some(6),
        expiry: ItemExpiry {
            latest_expiry_us: Some(8),
            last_write_expiry_us: Some(7),
            ..Default::default()
        },
        size_bytes: 1 << 20,
    };
    let keys = RowKeys::new(Partition(5), &ItemKey::new(TableId(2), b"k", None), 30);
    let mut entries = Vec::new();
    keys.push_difference(None, Some(facts), &mut entries);
    let expected = [
        sample_entry(Kind::Leaf, 0x6380_3988, 0x6260_e49e_ee3d_bf67_2cc5_15f5_985a_d976),
        sample_entry(Kind::Expiry, 8, 0),
        sample_entry(Kind::Expiry, 7, 0),
        sample_entry(Kind::Tombstone, 6, 0),
        sample_entry(Kind::LargeRow, 0xca98_62f0_119c_01c6, 1 << 20),
    ];
    assert_eq!(entries, expected);
}

#[test]
fn chunks_and_journal_records_keep_their_encoding() {
    let entries = [
        sample_entry(Kind::Leaf, 6, 7),
        sample_entry(Kind::Expiry, 8, 0),
        sample_entry(Kind::Expiry, 17, 0).negated(),
        sample_entry(Kind::Tombstone, 10, 0),
        sample_entry(Kind::LargeRow, 11, 0),
    ];
    let pinned: [&[u8]; 5] = [
        &[4, 5, 2, 0, 1, 6, 30, 2, 1],
        &7_u128.to_le_bytes(),
        &[5, 2, 1, 2, 8, 30, 2, 0, 9, 30, 1, 0],
        &[5, 2, 2, 1, 10, 30, 2, 0],
        &[5, 2, 3, 1, 11, 30, 2, 0],
    ];
    let pinned = pinned.concat();
    assert_eq!(postcard::to_vec(&entry::to_groups(&entries)).expect("bytes"), pinned);
    assert_eq!(entry::from_groups(postcard::from_bytes(&pinned).expect("groups")), entries);

    let mut key = Vec::new();
    entries[4].key.append_to(&mut key);
    let expected: [&[u8]; 5] = [
        &5_u32.to_be_bytes(),
        &2_u64.to_be_bytes(),
        &[3],
        &11_u64.to_be_bytes(),
        &30_u64.to_be_bytes(),
    ];
    assert_eq!(key, expected.concat());
}

#[test]
fn trees_and_block_sums_keep_their_encoding() {
    // The leaf is in bucket 6 and block 3.
    let entries = [sample_entry(Kind::Leaf, 0x6000_0000, 7), sample_entry(Kind::Tombstone, 8, 0)];
    let mut records = WrittenRecords::default();
    trees::add_to_stored_trees(&mut records, &entries).expect("the tree is written");
    scrub::add_to_block_sums(&mut records, &entries, 10).expect("the sums are written");

    let with_hash = |prefix: &[u8]| [prefix, &7_u128.to_be_bytes()[..]].concat();
    let expected: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::from([
        (vec![1], with_hash(&[1, 3])),
        (vec![2, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 2], with_hash(&[2, 2, 0, 2, 0, 1, 6])),
    ]);
    assert_eq!(records.0, expected);
}
