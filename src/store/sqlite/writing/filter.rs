//! A Bloom filter (Bloom, 1970) of the keys in the index: it spares the writer the search for a new
//! item's row where it says that the index lacks the key.
//!
//! Searching for a row that does not exist costs as much as writing one: each level of the index is
//! a page, and in a large store the last one comes from the system every time. Stores that keep
//! their rows in many sorted runs have such filters for their reads (Bigtable, 2006); here the
//! writes of new items look for rows that do not exist.
//!
//! Promises: a key that is in the index is never ruled out. To ensure this, no key is ruled out
//! until the whole index was read once: some keys after each transaction that has looked up a key
//! in vain. Keys that are filed meanwhile and afterwards are added when they are filed. Memory is
//! [`BYTES`] for each file and no more. Not promised: that all other keys are ruled out. Added keys
//! stay until the store is opened again, and the fuller the filter, the more often it cannot rule
//! out a new key: one in ten thousand with a million keys in a file, more than one in four with ten
//! million.
//!
//! All bits of a key lie in one line of the processor's cache (Putze, Sanders and Singler, *Cache-,
//! Hash- and Space-Efficient Bloom Filters*, 2007): the cost of a lookup is the access to memory,
//! and bits all over the filter would need one each.
//!
//! Only the file's writer changes the filter and the index. The leader of a strict item reads it
//! before each write, and asks the filter first, too.

use std::hash::BuildHasher;

use foldhash::quality::RandomState;
use rusqlite::{Connection, ffi};

use crate::protocol::id::Partition;

/// How much memory a filter takes: ten bits for each of three million keys.
pub const BYTES: usize = 4 << 20;

/// How many bits a key sets, all in one line. With more bits the filter rules out more while there
/// are few keys, and less when there are many.
const BITS_A_KEY: u32 = 5;

/// A line of the processor's cache.
type Line = [u64; 8];
const LINES: usize = BYTES / size_of::<Line>();

/// The highest bits of a key's hash select the line, and nine other bits each bit in it.
const _: () = assert!(LINES.is_power_of_two() && LINES.trailing_zeros() + 9 * BITS_A_KEY <= 64);

/// How many keys are read at once: four or five pages of the index, which take some tens of
/// microseconds where the system has them in memory.
const READ_TOGETHER: usize = 256;

/// How far the index has been read.
enum Reading {
    /// Up to this key of this partition.
    After(i64, Vec<u8>),
    /// To its end: a key that is not in the filter is not in the index.
    Done,
    /// The index cannot be read, so no key is ever ruled out.
    GivenUp,
}

/// The keys that may be in the index of one file.
pub struct Filter {
    lines: Vec<Line>,
    hasher: RandomState,
    reading: Reading,
}

impl Default for Filter {
    fn default() -> Self {
        Filter {
            // The system gives zeroed memory when it is touched.
            lines: vec![[0; 8]; LINES],
            hasher: RandomState::default(),
            // No item has an empty key.
            reading: Reading::After(0, Vec::new()),
        }
    }
}

impl Filter {
    /// The line of a key, and its bits in that line.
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

    /// Whether the index certainly lacks this key.
    pub fn rules_out(&self, partition: Partition, key: &[u8]) -> bool {
        matches!(self.reading, Reading::Done) && !self.contains(partition.0, key)
    }

    /// Whether reading more of the index would help.
    #[cfg(test)]
    fn can_learn(&self) -> bool {
        matches!(self.reading, Reading::After(..))
    }

    /// Adds a key before it is filed. It does no harm if the key is not filed after all.
    pub fn add(&mut self, partition: Partition, key: &[u8]) {
        self.insert(partition.0, key);
    }

    /// Reads some more keys of the index. No transaction may be under way. After an error it reads
    /// no more.
    pub fn learn(&mut self, connection: &Connection) -> rusqlite::Result<()> {
        let Reading::After(partition, key) = &self.reading else {
            return Ok(());
        };
        let (partition, key) = (*partition, key.clone());
        // This stays so unless the read succeeds.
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
            // A number that is no partition belongs to no item's key.
            if let Ok(partition) = u32::try_from(partition) {
                self.insert(partition, key);
            }
            std::mem::swap(&mut last, &mut last_but_one);
            last.0 = partition;
            last.1.clear();
            last.1.extend_from_slice(key);
            read += 1;
        }
        // Reading continues after the last key but one. If the last key is damaged and looks larger
        // than it is, all keys up to that value would be skipped; its neighbour in the next read
        // shows this.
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

    /// An index of this many keys, and a filter that has read none of them.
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

    /// How many of two hundred thousand keys that were never filed a filter of this many keys does
    /// not rule out.
    fn let_through(keys: u32) -> usize {
        let mut filter = Filter { reading: Reading::Done, ..Filter::default() };
        (0..keys).for_each(|number| filter.insert(number % 256, &number.to_be_bytes()));
        let unknown = (keys..keys + 200_000).map(|number| (number % 256, number.to_be_bytes()));
        let asked_for = unknown.filter(|(of, key)| !filter.rules_out(Partition(*of), key));
        asked_for.count()
    }

    #[test]
    fn a_million_keys_leave_little_to_be_asked_for() {
        // In theory evenly spread bits let one in ten thousand through.
        let asked_for = let_through(1_000_000);
        assert!(asked_for <= 40, "{asked_for} of 200,000");
    }

    #[test]
    fn what_is_filed_meanwhile_and_later_is_known_on_both_sides_of_where_it_reads() {
        let (connection, mut filter) = index(2_000);
        let mut next = 2_000;
        for _ in 0..20 {
            filter.learn(&connection).expect("reads");
            // One key in each partition.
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
            // Pages keep copies of cells that have moved, too.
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
