//! Bloom filter (Bloom, 1970) over the on-disk key index, which lets inserts skip the index lookup.
//!
//! Looking up a missing key costs as much as writing a row, because in a large store the index's
//! leaf page is rarely in SQLite's cache. LSM stores use such filters for reads (Bigtable, 2006);
//! here they speed up the read that precedes each write.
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
//! Only the writer thread modifies the filter. Raft leaders also query it when they read an item
//! before writing it.

use std::hash::BuildHasher;

use foldhash::quality::RandomState;
use rusqlite::{Connection, ffi};

use crate::protocol::id::Partition;

/// Size of one Bloom filter: ten bits per key for three million keys.
pub const BYTES: usize = 4 << 20;

/// Number of bits set per key. More bits lower the false positive rate of a sparse filter and raise
/// that of a full one.
const BITS_A_KEY: u32 = 5;

/// One 512-bit block of the Bloom filter, the size of a CPU cache line.
type Line = [u64; 8];
const LINES: usize = BYTES / size_of::<Line>();

/// The 64-bit hash must suffice: its top bits select the cache line, and nine further bits select
/// each bit in it.
const _: () = assert!(LINES.is_power_of_two() && LINES.trailing_zeros() + 9 * BITS_A_KEY <= 64);

/// Number of keys loaded into the filter per batch: four or five index pages, which take tens of
/// microseconds if cached.
const READ_TOGETHER: usize = 256;

/// Progress of loading the key index into the Bloom filter.
enum Reading {
    /// The index has been loaded up to and including this partition and key.
    After(i64, Vec<u8>),
    /// The entire index has been loaded, so a key missing from the filter is not in the index.
    Done,
    /// Reading the index failed, so the filter never excludes a key.
    GivenUp,
}

/// A blocked Bloom filter over the key index of one database file.
pub struct Filter {
    lines: Vec<Line>,
    hasher: RandomState,
    reading: Reading,
}

impl Default for Filter {
    fn default() -> Self {
        Filter {
            // The OS allocates zeroed pages lazily, so unused parts of the filter cost no memory.
            lines: vec![[0; 8]; LINES],
            hasher: RandomState::default(),
            // Item keys are never empty, so this cursor precedes all of them.
            reading: Reading::After(0, Vec::new()),
        }
    }
}

impl Filter {
    /// Returns the index of the key's cache line and the key's bit mask within it.
    fn bits(&self, partition: u32, key: &[u8]) -> (usize, Line) {
        let hash = self.hasher.hash_one((partition, key));
        let mut bits = [0; 8];
        for number in 0..BITS_A_KEY {
            let bit = (hash >> (9 * number)) as usize % 512;
            bits[bit / 64] |= 1 << (bit % 64);
        }
        let line = hash >> (64 - LINES.trailing_zeros());
        (line as usize, bits)
    }

    fn insert(&mut self, partition: u32, key: &[u8]) {
        let (line, bits) = self.bits(partition, key);
        let words = self.lines[line].iter_mut().zip(bits);
        words.for_each(|(word, bits)| *word |= bits);
    }

    fn contains(&self, partition: u32, key: &[u8]) -> bool {
        let (line, bits) = self.bits(partition, key);
        let mut words = self.lines[line].iter().zip(bits);
        words.all(|(word, bits)| word & bits == bits)
    }

    /// Returns true if the key is definitely not in the index. Always false until the filter is
    /// fully loaded.
    pub fn rules_out(&self, partition: Partition, key: &[u8]) -> bool {
        matches!(self.reading, Reading::Done) && !self.contains(partition.0, key)
    }

    /// Returns whether part of the index remains to be loaded.
    #[cfg(test)]
    fn can_learn(&self) -> bool {
        matches!(self.reading, Reading::After(..))
    }

    /// Adds a key that is about to be indexed. A rollback afterwards only causes a false positive.
    pub fn add(&mut self, partition: Partition, key: &[u8]) {
        self.insert(partition.0, key);
    }

    /// Loads the next batch of index keys into the filter. Must be called outside a transaction. An
    /// error disables the filter.
    pub fn learn(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let Reading::After(partition, key) = &self.reading else {
            return Ok(());
        };
        let (partition, key) = (*partition, key.clone());
        // Assume failure, so that any early return below disables the filter.
        self.reading = Reading::GivenUp;
        let mut select = connection.prepare_cached(
            "SELECT partition, key FROM places WHERE (partition, key) > (?1, ?2)
             ORDER BY partition, key LIMIT ?3",
        )?;
        let mut found = select.query((partition, &key, READ_TOGETHER as i64))?;
        let mut read = 0;
        let mut last = (partition, key);
        let mut last_but_one = last.clone();
        while let Some(columns) = found.next()? {
            let (partition, key) = (columns.get(0)?, columns.get_ref(1)?.as_blob()?);
            if (partition, key) <= (last.0, &last.1[..]) {
                return Err(out_of_order());
            }
            // Skip out-of-range partition numbers, which cannot belong to an item.
            if let Ok(partition) = u32::try_from(partition) {
                self.insert(partition, key);
            }
            std::mem::swap(&mut last, &mut last_but_one);
            last.0 = partition;
            last.1.clear();
            last.1.extend_from_slice(key);
            read += 1;
        }
        // Resume from the second-to-last key. If corruption made the last key too large, resuming
        // from it would skip keys, whereas rereading it exposes the bad order.
        self.reading = match read {
            READ_TOGETHER => Reading::After(last_but_one.0, last_but_one.1),
            _ => Reading::Done,
        };
        Ok(())
    }
}

fn out_of_order() -> rusqlite::Error {
    let corrupt = ffi::Error::new(ffi::SQLITE_CORRUPT);
    rusqlite::Error::SqliteFailure(corrupt, Some("the index is out of order".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates an index with `key_count` keys and an empty Bloom filter.
    fn index(keys: u32) -> (Connection, Filter) {
        let connection = Connection::open_in_memory().expect("opens");
        connection
            .execute_batch(
                "CREATE TABLE places(partition INTEGER NOT NULL, key BLOB NOT NULL,
                 id INTEGER NOT NULL, PRIMARY KEY(partition, key)) WITHOUT ROWID",
            )
            .expect("makes");
        for number in 0..keys {
            file(&connection, number);
        }
        (connection, Filter::default())
    }

    fn place(number: u32) -> (Partition, [u8; 4]) {
        (Partition(number % 3), (number / 3).to_be_bytes())
    }

    fn file(connection: &Connection, number: u32) {
        let (partition, key) = place(number);
        connection
            .execute("INSERT INTO places VALUES(?1, ?2, 0)", (partition.0, key))
            .expect("files");
    }

    fn rules_out(filter: &Filter, number: u32) -> bool {
        let (partition, key) = place(number);
        filter.rules_out(partition, &key)
    }

    #[test]
    fn nothing_is_ruled_out_before_the_index_was_read_to_its_end() {
        for keys in [0, 1, 255, 256, 257, 2_000] {
            let (connection, mut filter) = index(keys);
            for _ in 0..=keys as usize / READ_TOGETHER {
                assert!(filter.can_learn());
                assert!(!rules_out(&filter, keys + 1));
                filter.learn(&connection).expect("reads");
            }
            assert!(!filter.can_learn(), "{keys} keys");
            assert!((0..keys).all(|number| !rules_out(&filter, number)));
            let unknown = (keys..keys + 1_000).filter(|number| rules_out(&filter, *number));
            assert!(unknown.count() > 950, "{keys} keys");
        }
    }

    /// Counts the false positives among 200,000 absent keys, for a filter that contains `key_count`
    /// keys.
    fn let_through(keys: u32) -> usize {
        let mut filter = Filter { reading: Reading::Done, ..Filter::default() };
        (0..keys).for_each(|number| filter.insert(number % 256, &number.to_be_bytes()));
        let unknown = (keys..keys + 200_000).map(|number| (number % 256, number.to_be_bytes()));
        let asked_for = unknown.filter(|(of, key)| !filter.rules_out(Partition(*of), key));
        asked_for.count()
    }

    #[test]
    fn a_million_keys_leave_little_to_be_asked_for() {
        // The theoretical false positive rate is one in ten thousand.
        let asked_for = let_through(1_000_000);
        assert!(asked_for <= 40, "{asked_for} of 200,000");
    }

    #[test]
    fn what_is_filed_meanwhile_and_later_is_known_on_both_sides_of_where_it_reads() {
        let (connection, mut filter) = index(2_000);
        let mut next = 2_000;
        for _ in 0..20 {
            filter.learn(&connection).expect("reads");
            // Add one key per partition, so that keys land both before and after the load cursor.
            for _ in 0..3 {
                let (partition, key) = place(next);
                filter.add(partition, &key);
                file(&connection, next);
                next += 1;
            }
        }
        assert!(!filter.can_learn());
        assert!((0..next).all(|number| !rules_out(&filter, number)));
        assert!(rules_out(&filter, next) || rules_out(&filter, next + 1));
    }

    #[test]
    fn a_key_that_has_rotted_does_not_hide_those_behind_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("index.db");
        let key = |number: usize| [&b"key-"[..], &(number as u32).to_be_bytes()].concat();
        for rotten in READ_TOGETHER - 3..READ_TOGETHER + 3 {
            let (made, _) = index(0);
            for number in 0..1_000 {
                made.execute("INSERT INTO places VALUES(0, ?1, 0)", [key(number)]).expect("files");
            }
            made.execute("VACUUM INTO ?1", [path.to_str().expect("text")]).expect("copies");
            let mut bytes = std::fs::read(&path).expect("reads");
            // Corrupt every occurrence of the key, because SQLite pages can retain stale copies of
            // moved cells.
            let copies = bytes.windows(8).enumerate();
            let copies = copies.filter(|(_, bytes)| *bytes == key(rotten));
            let copies: Vec<usize> = copies.map(|(at, _)| at).collect();
            copies.iter().for_each(|at| bytes[*at] = b'z');
            std::fs::write(&path, bytes).expect("writes");
            let connection = Connection::open(&path).expect("opens");
            let mut filter = Filter::default();
            let learned = (0..10).try_for_each(|_| filter.learn(&connection));
            let error = learned.expect_err("it is out of order");
            assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DatabaseCorrupt));
            let hidden = (0..1_000).find(|number| filter.rules_out(Partition(0), &key(*number)));
            assert_eq!(hidden, None);
            drop(connection);
            std::fs::remove_file(&path).expect("removes");
        }
    }

    #[test]
    fn an_index_that_cannot_be_read_rules_nothing_out() {
        let (connection, mut filter) = index(300);
        filter.learn(&connection).expect("reads");
        connection.execute_batch("DROP TABLE places").expect("gone");
        filter.learn(&connection).expect_err("there is none");
        assert!(!filter.can_learn());
        filter.learn(&connection).expect("it does not try again");
        assert!(!rules_out(&filter, 1_000));
    }
}
