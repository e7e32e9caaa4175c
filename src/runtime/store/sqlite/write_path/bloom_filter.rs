//! Bloom filter (Bloom, 1970) over the on-disk key index, which saves the lookups of missing keys.
//!
//! Looking up a missing key costs as much as writing a row, because in a large store the index's
//! leaf page is rarely in SQLite's cache. LSM stores use such filters too (Bigtable, 2006).
//!
//! Guarantees: there are no false negatives. The filter excludes no key until it has loaded the
//! entire index, one batch after each transaction with an index miss. Newly indexed keys are added
//! as they are indexed. Memory use is [`FILTER_BYTES`] per file.
//!
//! Keys are not removed until the store is reopened. The false positive rate is one in ten thousand
//! with a million keys per file, and over one in four with ten million.
//!
//! The filter is blocked: all bits of a key are in one CPU cache line, so a lookup costs one memory
//! access (Putze, Sanders and Singler, *Cache-, Hash- and Space-Efficient Bloom Filters*, 2007).
//!
//! Only the writer thread modifies the filter. Point reads also query it.

use kinfold_causality::id::Partition;
use rusqlite::{Connection, ffi};

use crate::sqlite::hasher::KeyedHasher;

/// Size of one Bloom filter: ten bits per key for three million keys.
pub const FILTER_BYTES: usize = 4 << 20;

/// Number of bits set per key. More bits lower the false positive rate of a sparse filter and raise
/// that of a full one.
const BITS_PER_KEY: u32 = 5;

/// One 512-bit block of the Bloom filter, the size of a CPU cache line.
type CacheLine = [u64; 8];
const CACHE_LINE_COUNT: usize = FILTER_BYTES / size_of::<CacheLine>();

/// Checks that a 64-bit hash has enough bits to select a cache line and `BITS_PER_KEY` positions (9
/// bits each) within that line.
const _: () = assert!(
    CACHE_LINE_COUNT.is_power_of_two()
        && CACHE_LINE_COUNT.trailing_zeros() + 9 * BITS_PER_KEY <= 64
);

/// Number of keys loaded into the filter per batch: four or five index pages, which take tens of
/// microseconds if cached.
const LOAD_BATCH_SIZE: usize = 256;

/// Progress of loading the key index into the Bloom filter.
enum LoadState {
    /// The index has been loaded up to and including this partition and key.
    LoadedThrough(i64, Vec<u8>),
    /// The entire index has been loaded, so a key missing from the filter is not in the index.
    Complete,
    /// Reading the index failed, so the filter never excludes a key.
    Failed,
}

/// A blocked Bloom filter over the key index of one database file.
pub struct BloomFilter {
    cache_lines: Vec<CacheLine>,
    hasher: KeyedHasher,
    load_state: LoadState,
}

impl Default for BloomFilter {
    fn default() -> Self {
        BloomFilter {
            // The OS allocates zeroed pages lazily, so unused parts of the filter cost no memory.
            cache_lines: vec![[0; 8]; CACHE_LINE_COUNT],
            hasher: KeyedHasher::default(),
            // Item keys are never empty, so this cursor precedes all of them.
            load_state: LoadState::LoadedThrough(0, Vec::new()),
        }
    }
}

impl BloomFilter {
    /// Returns the index of the key's cache line and the key's bit mask within it.
    fn line_and_mask(&self, partition: u32, key: &[u8]) -> (usize, CacheLine) {
        let hash = self.hasher.hash_one((partition, key));
        let mut bits = [0; 8];
        for probe in 0..BITS_PER_KEY {
            let bit = (hash >> (9 * probe)) as usize % 512;
            bits[bit / 64] |= 1 << (bit % 64);
        }
        let line = hash >> (64 - CACHE_LINE_COUNT.trailing_zeros());
        (line as usize, bits)
    }

    fn insert(&mut self, partition: u32, key: &[u8]) {
        let (line, bits) = self.line_and_mask(partition, key);
        let words = self.cache_lines[line].iter_mut().zip(bits);
        words.for_each(|(word, bits)| *word |= bits);
    }

    fn contains(&self, partition: u32, key: &[u8]) -> bool {
        let (line, bits) = self.line_and_mask(partition, key);
        let mut words = self.cache_lines[line].iter().zip(bits);
        words.all(|(word, bits)| word & bits == bits)
    }

    /// Returns true if the key is definitely not in the index. Always false until the filter is
    /// fully loaded.
    pub fn excludes(&self, partition: Partition, key: &[u8]) -> bool {
        matches!(self.load_state, LoadState::Complete) && !self.contains(partition.0, key)
    }

    /// Returns whether part of the index remains to be loaded.
    #[cfg(test)]
    fn is_loading(&self) -> bool {
        matches!(self.load_state, LoadState::LoadedThrough(..))
    }

    /// Adds a key that is about to be indexed. A rollback afterwards only causes a false positive.
    pub fn add(&mut self, partition: Partition, key: &[u8]) {
        self.insert(partition.0, key);
    }

    /// Loads the next batch of index keys into the filter. Must be called outside a transaction. An
    /// error disables the filter.
    pub fn load_next_batch(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let LoadState::LoadedThrough(partition, key) = &self.load_state else {
            return Ok(());
        };
        let (partition, key) = (*partition, key.clone());
        // Assume failure, so that any early return below disables the filter.
        self.load_state = LoadState::Failed;
        let mut select = connection.prepare_cached(
            "SELECT partition, key FROM places WHERE (partition, key) > (?1, ?2)
             ORDER BY partition, key LIMIT ?3",
        )?;
        let mut rows = select.query((partition, &key, LOAD_BATCH_SIZE as i64))?;
        let mut key_count = 0;
        let mut last_key = (partition, key);
        let mut second_last_key = last_key.clone();
        while let Some(columns) = rows.next()? {
            let (partition, key) = (columns.get(0)?, columns.get_ref(1)?.as_blob()?);
            if (partition, key) <= (last_key.0, &last_key.1[..]) {
                return Err(out_of_order_error());
            }
            // Skip out-of-range partition numbers, which cannot belong to an item.
            if let Ok(partition) = u32::try_from(partition) {
                self.insert(partition, key);
            }
            std::mem::swap(&mut last_key, &mut second_last_key);
            last_key.0 = partition;
            last_key.1.clear();
            last_key.1.extend_from_slice(key);
            key_count += 1;
        }
        // Resume the next batch after the second-to-last key, so that the last key is read again.
        // If corruption made the last key too large, the reread detects the wrong order instead of
        // silently skipping keys.
        self.load_state = match key_count {
            LOAD_BATCH_SIZE => LoadState::LoadedThrough(second_last_key.0, second_last_key.1),
            _ => LoadState::Complete,
        };
        Ok(())
    }
}

fn out_of_order_error() -> rusqlite::Error {
    let corruption_error = ffi::Error::new(ffi::SQLITE_CORRUPT);
    rusqlite::Error::SqliteFailure(corruption_error, Some("the index is out of order".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an index with `key_count` keys and an empty Bloom filter.
    fn create_index(key_count: u32) -> (Connection, BloomFilter) {
        let connection = Connection::open_in_memory().expect("opens");
        connection
            .execute_batch(
                "CREATE TABLE places(partition INTEGER NOT NULL, key BLOB NOT NULL,
                 id INTEGER NOT NULL, PRIMARY KEY(partition, key)) WITHOUT ROWID",
            )
            .expect("create table");
        for number in 0..key_count {
            index_key(&connection, number);
        }
        (connection, BloomFilter::default())
    }

    fn test_key(number: u32) -> (Partition, [u8; 4]) {
        (Partition(number % 3), (number / 3).to_be_bytes())
    }

    fn index_key(connection: &Connection, number: u32) {
        let (partition, key) = test_key(number);
        connection
            .execute("INSERT INTO places VALUES(?1, ?2, 0)", (partition.0, key))
            .expect("insert index entry");
    }

    fn excludes(filter: &BloomFilter, number: u32) -> bool {
        let (partition, key) = test_key(number);
        filter.excludes(partition, &key)
    }

    #[test]
    fn excludes_no_key_until_fully_loaded() {
        for key_count in [0, 1, 255, 256, 257, 2_000] {
            let (connection, mut filter) = create_index(key_count);
            for _ in 0..=key_count as usize / LOAD_BATCH_SIZE {
                assert!(filter.is_loading());
                assert!(!excludes(&filter, key_count + 1));
                filter.load_next_batch(&connection).expect("reads");
            }
            assert!(!filter.is_loading(), "{key_count} keys");
            assert!((0..key_count).all(|number| !excludes(&filter, number)));
            let absent_keys =
                (key_count..key_count + 1_000).filter(|number| excludes(&filter, *number));
            assert!(absent_keys.count() > 950, "{key_count} keys");
        }
    }

    /// Counts the false positives among 200,000 absent keys, for a filter that contains `key_count`
    /// keys.
    fn count_false_positives(key_count: u32) -> usize {
        let mut filter = BloomFilter { load_state: LoadState::Complete, ..BloomFilter::default() };
        (0..key_count).for_each(|number| filter.insert(number % 256, &number.to_be_bytes()));
        let absent_keys =
            (key_count..key_count + 200_000).map(|number| (number % 256, number.to_be_bytes()));
        let false_positives =
            absent_keys.filter(|(partition, key)| !filter.excludes(Partition(*partition), key));
        false_positives.count()
    }

    #[test]
    fn false_positive_rate_is_low_with_a_million_keys() {
        // The theoretical false positive rate is one in ten thousand.
        let false_positives = count_false_positives(1_000_000);
        assert!(false_positives <= 40, "{false_positives} of 200,000");
    }

    #[test]
    fn keys_indexed_during_and_after_loading_are_never_excluded() {
        let (connection, mut filter) = create_index(2_000);
        let mut next_key_number = 2_000;
        for _ in 0..20 {
            filter.load_next_batch(&connection).expect("reads");
            // Add one key per partition, so that keys land both before and after the load cursor.
            for _ in 0..3 {
                let (partition, key) = test_key(next_key_number);
                filter.add(partition, &key);
                index_key(&connection, next_key_number);
                next_key_number += 1;
            }
        }
        assert!(!filter.is_loading());
        assert!((0..next_key_number).all(|number| !excludes(&filter, number)));
        assert!(excludes(&filter, next_key_number) || excludes(&filter, next_key_number + 1));
    }

    #[test]
    fn corrupt_index_key_causes_no_false_negatives() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("index.db");
        let key = |number: usize| [&b"key-"[..], &(number as u32).to_be_bytes()].concat();
        for corrupt_key_number in LOAD_BATCH_SIZE - 3..LOAD_BATCH_SIZE + 3 {
            let (source_db, _) = create_index(0);
            for number in 0..1_000 {
                source_db
                    .execute("INSERT INTO places VALUES(0, ?1, 0)", [key(number)])
                    .expect("insert index entry");
            }
            source_db.execute("VACUUM INTO ?1", [path.to_str().expect("text")]).expect("copies");
            let mut bytes = std::fs::read(&path).expect("reads");
            // Corrupt every occurrence of the key, because SQLite pages can retain stale copies of
            // moved cells.
            let key_offsets = bytes.windows(8).enumerate();
            let key_offsets = key_offsets.filter(|(_, bytes)| *bytes == key(corrupt_key_number));
            let key_offsets: Vec<usize> = key_offsets.map(|(offset, _)| offset).collect();
            key_offsets.iter().for_each(|offset| bytes[*offset] = b'z');
            std::fs::write(&path, bytes).expect("writes");
            let connection = Connection::open(&path).expect("opens");
            let mut filter = BloomFilter::default();
            let result = (0..10).try_for_each(|_| filter.load_next_batch(&connection));
            let error = result.expect_err("the index is out of order");
            assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DatabaseCorrupt));
            let false_negative =
                (0..1_000).find(|number| filter.excludes(Partition(0), &key(*number)));
            assert_eq!(false_negative, None);
            drop(connection);
            std::fs::remove_file(&path).expect("removes");
        }
    }

    #[test]
    fn unreadable_index_disables_filter() {
        let (connection, mut filter) = create_index(300);
        filter.load_next_batch(&connection).expect("reads");
        connection.execute_batch("DROP TABLE places").expect("drop table");
        filter.load_next_batch(&connection).expect_err("the index table is missing");
        assert!(!filter.is_loading());
        filter.load_next_batch(&connection).expect("loading is not retried");
        assert!(!excludes(&filter, 1_000));
    }
}
