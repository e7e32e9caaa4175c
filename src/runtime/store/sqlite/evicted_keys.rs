//! Stores the idempotency keys that were evicted from items' causal contexts, in
//! [packed rows](super::packed_rows):
//!
//! ```text
//! evicted_keys(id, generation, keys)     key hashes, request hashes and write times
//! older_keys(turn, key, request, at_us)  the same, from releases before 0.7; emptied at startup
//! ```
//!
//! The tables are created on first use.
//!
//! Guarantees: a key is stored in the same commit as the write that evicted it. Each file holds at
//! most [`MAX_KEYS_PER_GENERATION`] keys per generation. Beyond that, the next generation starts
//! early and a warning is logged, because retention becomes shorter.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use kinfold_causality::evicted_keys::{EvictedKey, RETENTION_PERIODS};
use kinfold_causality::idempotency::IdempotencyRecord;
use rusqlite::{Connection, OptionalExtension};

use super::files::corruption::is_corruption;
use super::files::file;
use super::hasher::KeyedHasher;
use super::packed_rows::{self, MAX_RECORDS_PER_ROW, RowIndex};
use super::write_path::statements::WriterState;

/// Maximum number of keys per generation (time bucket) and file, which fill a hash table of 19 MB.
/// The retained generations then take 57 MB of memory, and startup reads 170 MB. This sustains 6,000
/// evictions per second.
const MAX_KEYS_PER_GENERATION: usize = if cfg!(test) { 1 << 12 } else { 7 << 18 };

/// Number of expired rows deleted per batch, once a second. A batch takes the writer a few
/// milliseconds, and deletes more rows than can be inserted in a second.
const EXPIRY_BATCH_SIZE: i64 = 8_192;

/// Name of the store property that holds the current generation.
const GENERATION_PROPERTY: &str = "older_keys_turn";

/// Release 0.8 continues to count the generations only if `older_keys` exists.
pub const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS evicted_keys(
        id INTEGER PRIMARY KEY,
        generation INTEGER NOT NULL,
        keys BLOB NOT NULL);
    CREATE TABLE IF NOT EXISTS older_keys(
        turn INTEGER NOT NULL,
        key INTEGER NOT NULL,
        request INTEGER NOT NULL,
        at_us INTEGER NOT NULL,
        PRIMARY KEY(turn, key, request)) WITHOUT ROWID";

/// A key's hash, the hash of its request, and the time of the write.
type Record = (u64, u64, u64);

fn to_evicted_key((key_hash, request_hash, written_at_us): Record) -> EvictedKey {
    EvictedKey {
        idempotency: IdempotencyRecord::from_hashes(key_hash, request_hash),
        written_at_us,
    }
}

/// The keys of one generation.
#[derive(Default)]
struct Generation {
    /// The low halves of the row ids, from which the highest id gives the rest.
    rows: RowIndex<u32, u32>,
    highest_row_id: i64,
    key_count: usize,
}

#[derive(Default)]
struct Index {
    /// The generation that receives keys, or 0 if the file has never had one.
    current_generation: u64,
    generations: BTreeMap<u64, Generation>,
}

impl Index {
    fn oldest_generation(&self) -> u64 {
        self.current_generation.saturating_sub(RETENTION_PERIODS)
    }

    fn start_generation(&mut self) {
        self.current_generation += 1;
        self.generations = self.generations.split_off(&self.oldest_generation());
    }
}

/// The evicted keys of one file. Only its writer modifies them.
///
/// A rollback changes nothing here. Lookups of its keys then miss, and the next append records
/// the generation.
#[derive(Default)]
pub struct EvictedKeyLog {
    hasher: KeyedHasher,
    index: RwLock<Index>,
}

impl EvictedKeyLog {
    /// Reads the retained keys. Skips corrupt ones, whose retries are then not detected here.
    pub fn load(connection: &Connection) -> rusqlite::Result<Self> {
        let log = EvictedKeyLog::default();
        match log.load_index(connection).and_then(|()| log.adopt_older_keys(connection)) {
            Err(error) if is_corruption(&error) => report_loss(&error),
            result => result?,
        }
        Ok(log)
    }

    fn load_index(&self, connection: &Connection) -> rusqlite::Result<()> {
        self.write().current_generation =
            file::get_property(connection, GENERATION_PROPERTY)?.unwrap_or(0);
        if !connection.table_exists(None, "evicted_keys")? {
            return Ok(());
        }
        let mut select = connection
            .prepare("SELECT id, generation, keys FROM evicted_keys WHERE generation >= ?1")?;
        let mut rows = select.query([self.read().oldest_generation().cast_signed()])?;
        while let Some(row) = rows.next()? {
            let (row_id, generation) = (row.get(0)?, row.get::<_, i64>(1).unwrap_or_default());
            let generation = generation.cast_unsigned().min(self.read().current_generation);
            match packed_rows::decode(row_id, row.get_ref(2)?.as_bytes().unwrap_or_default()) {
                Ok(records) => self.add_row(generation, row_id, &records),
                Err(corruption) => report_loss(&corruption),
            }
        }
        Ok(())
    }

    /// Moves the keys of a release before 0.7 into the current generation.
    fn adopt_older_keys(&self, connection: &Connection) -> rusqlite::Result<()> {
        if !connection.table_exists(None, "older_keys")?
            || !connection.prepare("SELECT 1 FROM older_keys")?.exists([])?
        {
            return Ok(());
        }
        let transaction = connection.unchecked_transaction()?;
        let mut select =
            connection.prepare("SELECT key, request, at_us FROM older_keys ORDER BY turn")?;
        let mut records = select.query_map([], |row| {
            let column = |index| row.get::<_, i64>(index).map(i64::cast_unsigned);
            Ok(to_evicted_key((column(0)?, column(1)?, column(2)?)))
        })?;
        let mut writer = WriterState::new(connection, 1, 0);
        loop {
            let mut keys = PendingKeys::default();
            keys.extend(records.by_ref().take(MAX_RECORDS_PER_ROW).collect::<Result<_, _>>()?);
            if keys.0.is_empty() {
                break;
            }
            self.append(&mut writer, keys)?;
        }
        connection.execute("DELETE FROM older_keys", [])?;
        transaction.commit()
    }

    fn read(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_row(&self, generation: u64, row_id: i64, records: &[Record]) {
        let mut index = self.write();
        let generation = index.generations.entry(generation).or_default();
        generation.highest_row_id = generation.highest_row_id.max(row_id);
        generation.key_count += records.len();
        for (key_hash, ..) in records {
            generation.rows.add(self.hasher.hash_one(key_hash) as u32, row_id as u32);
        }
    }

    fn row_ids(&self, index: &Index, key_hash: u64) -> impl Iterator<Item = i64> {
        let hash = self.hasher.hash_one(key_hash) as u32;
        index.generations.values().flat_map(move |Generation { rows, highest_row_id, .. }| {
            let distance = |low_half| (*highest_row_id as u32).wrapping_sub(low_half);
            rows.find(hash).map(move |low_half| highest_row_id - i64::from(distance(low_half)))
        })
    }

    /// Returns false if none of the keys is stored. Reads no page.
    pub fn may_contain(&self, keys: &[IdempotencyRecord]) -> bool {
        let index = self.read();
        keys.iter().any(|key| self.row_ids(&index, key.key_hash()).next().is_some())
    }

    /// Returns the records with these key hashes. Read the item first, so that a key that is evicted
    /// meanwhile is not missed.
    pub fn find(
        &self,
        connection: &Connection,
        key_hashes: &[u64],
    ) -> rusqlite::Result<Vec<EvictedKey>> {
        let index = self.read();
        let mut row_ids =
            Vec::from_iter(key_hashes.iter().flat_map(|key| self.row_ids(&index, *key)));
        drop(index);
        let mut found = Vec::new();
        if !row_ids.is_empty() && connection.table_exists(None, "evicted_keys")? {
            row_ids.sort_unstable();
            row_ids.dedup();
            let mut select =
                connection.prepare_cached("SELECT keys FROM evicted_keys WHERE id = ?1")?;
            for row_id in row_ids {
                let records = packed_rows::read::<Record>(&mut select, row_id)?;
                let records = records.inspect_err(|error| report_loss(error)).unwrap_or_default();
                found.extend(records.into_iter().filter(|(key, ..)| key_hashes.contains(key)));
            }
        }
        Ok(found.into_iter().map(to_evicted_key).collect())
    }

    /// Appends the keys that a transaction has evicted.
    pub fn append(&self, writer: &mut WriterState<'_>, keys: PendingKeys) -> rusqlite::Result<()> {
        if keys.0.is_empty() {
            return Ok(());
        }
        let mut index = self.write();
        let key_count = index.generations.get(&index.current_generation).map(|g| g.key_count);
        let is_full = key_count.unwrap_or(0) + keys.0.len() > MAX_KEYS_PER_GENERATION;
        if is_full {
            tracing::warn!("too many idempotency keys on hot items: the oldest will expire early");
        }
        if is_full || index.current_generation == 0 {
            index.start_generation();
            writer.next_evicted_keys_id = None;
        }
        let (generation, connection) = (index.current_generation, writer.statements.connection);
        drop(index);
        let mut row_id = match writer.next_evicted_keys_id {
            Some(row_id) => row_id,
            None => {
                connection.execute_batch(SCHEMA)?;
                file::set_property(connection, GENERATION_PROPERTY, generation)?;
                let sql = "SELECT coalesce(max(id), 0) + 1 FROM evicted_keys";
                connection.query_row(sql, [], |row| row.get(0))?
            }
        };
        let records =
            Vec::from_iter(keys.0.into_iter().map(|((key, request), at)| (key, request, at)));
        for records in records.chunks(MAX_RECORDS_PER_ROW) {
            packed_rows::encode(row_id, records, &mut writer.encode_buffer);
            let row = (row_id, generation.cast_signed(), &writer.encode_buffer[..]);
            writer.statements.insert_evicted_keys.get()?.execute(row)?;
            self.add_row(generation, row_id, records);
            row_id += 1;
        }
        writer.next_evicted_keys_id = Some(row_id);
        Ok(())
    }

    /// Deletes one batch of expired keys, first starting a new generation if `rotate` is set. Returns
    /// whether more expired keys remain.
    pub fn expire(&self, connection: &Connection, rotate: bool) -> rusqlite::Result<bool> {
        if self.read().current_generation == 0 {
            return Ok(false);
        }
        if rotate {
            self.write().start_generation();
            file::set_property(connection, GENERATION_PROPERTY, self.read().current_generation)?;
        }
        let oldest_generation = self.read().oldest_generation().cast_signed();
        if !connection.table_exists(None, "evicted_keys")? {
            return Ok(false);
        }
        connection.execute(
            "DELETE FROM evicted_keys
             WHERE id < (SELECT min(id) FROM evicted_keys) + ?2 AND generation < ?1",
            (oldest_generation, EXPIRY_BATCH_SIZE),
        )?;
        let sql = "SELECT generation < ?1 FROM evicted_keys ORDER BY id LIMIT 1";
        let has_more = connection.query_row(sql, [oldest_generation], |row| row.get(0));
        Ok(has_more.optional()?.unwrap_or(false))
    }
}

fn report_loss(error: &dyn std::fmt::Display) {
    tracing::error!(%error, "idempotency keys are corrupt; only other replicas detect their retries");
}

/// The write times of the keys that a transaction has evicted, by key hash and request hash.
#[derive(Default)]
pub struct PendingKeys(BTreeMap<(u64, u64), u64>);

impl PendingKeys {
    /// Adds keys, and keeps the latest time of each.
    pub fn extend(&mut self, keys: Vec<EvictedKey>) {
        for EvictedKey { idempotency, written_at_us } in keys {
            let at_us =
                self.0.entry((idempotency.key_hash(), idempotency.request_hash())).or_default();
            *at_us = written_at_us.max(*at_us);
        }
    }

    /// Returns the records with these key hashes.
    pub fn find(&self, key_hashes: &[u64]) -> impl Iterator<Item = EvictedKey> {
        let entries = key_hashes.iter().flat_map(|key| self.0.range((*key, 0)..=(*key, u64::MAX)));
        entries.map(|((key, request), at_us)| to_evicted_key((*key, *request, *at_us)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open() -> Connection {
        let connection = Connection::open_in_memory().unwrap();
        connection.execute_batch(file::SCHEMA).unwrap();
        connection
    }

    fn append(log: &EvictedKeyLog, connection: &Connection, hashes: std::ops::Range<u64>) {
        let mut keys = PendingKeys::default();
        keys.extend(hashes.map(|hash| to_evicted_key((hash, 2, 3))).collect());
        log.append(&mut WriterState::new(connection, 1, 0), keys).unwrap();
    }

    fn has(log: &EvictedKeyLog, connection: &Connection, hash: u64) -> bool {
        let found = log.find(connection, &[hash]).unwrap();
        assert!(found.iter().all(|key| *key == to_evicted_key((hash, 2, 3))));
        assert!(found.is_empty() || log.may_contain(&[found[0].idempotency]));
        !found.is_empty()
    }

    #[test]
    fn keys_survive_a_restart_but_not_a_rollback() {
        let (connection, log) = (open(), EvictedKeyLog::default());
        connection.execute_batch("BEGIN").unwrap();
        append(&log, &connection, 100..101);
        connection.execute_batch("ROLLBACK").unwrap();
        assert!(!has(&log, &connection, 100));

        append(&log, &connection, 0..40);
        for log in [log, EvictedKeyLog::load(&connection).unwrap()] {
            assert!((0..40).all(|hash| has(&log, &connection, hash)));
            assert!(!has(&log, &connection, 100));
        }
    }

    #[test]
    fn corrupt_row_loses_only_its_own_keys() {
        let connection = open();
        append(&EvictedKeyLog::default(), &connection, 0..40);
        connection.execute_batch("UPDATE evicted_keys SET keys = x'00' WHERE id = 1").unwrap();
        let log = EvictedKeyLog::load(&connection).unwrap();
        assert!((0..40).all(|hash| has(&log, &connection, hash) == (hash >= 16)));
    }

    #[test]
    fn oldest_keys_expire_early_at_the_limit() {
        let (connection, log) = (open(), EvictedKeyLog::default());
        let limit = MAX_KEYS_PER_GENERATION as u64;
        for generation in 0..=RETENTION_PERIODS {
            append(&log, &connection, generation * limit..(generation + 1) * limit);
        }
        assert!(has(&log, &connection, 0));
        append(&log, &connection, u64::MAX - 1..u64::MAX);
        assert!(!log.expire(&connection, false).unwrap());
        for log in [log, EvictedKeyLog::load(&connection).unwrap()] {
            assert!(!has(&log, &connection, 0) && has(&log, &connection, limit));
        }
        let sql = "SELECT min(generation) FROM evicted_keys";
        assert_eq!(connection.query_row(sql, [], |row| row.get(0)), Ok(2));
    }

    #[test]
    fn keys_of_release_0_6_are_found_until_they_expire() {
        let connection = open();
        connection.execute_batch(SCHEMA.split_once(';').unwrap().1).unwrap();
        connection.execute_batch("INSERT INTO older_keys VALUES(7, 1, 2, 3)").unwrap();
        file::set_property(&connection, GENERATION_PROPERTY, 7).unwrap();
        // The second start finds the keys where the first has moved them.
        EvictedKeyLog::load(&connection).unwrap();
        let log = EvictedKeyLog::load(&connection).unwrap();
        for _ in 0..=RETENTION_PERIODS {
            assert!(has(&log, &connection, 1));
            log.expire(&connection, true).unwrap();
        }
        assert!(!has(&log, &connection, 1));
        log.expire(&connection, false).unwrap();
        assert!(!log.may_contain(&[IdempotencyRecord::from_hashes(1, 2)]));
    }
}
