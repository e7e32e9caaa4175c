//! What the leaf index needs from a store file, and the layout of its records.
//!
//! ```text
//! key                        value
//! 0                          the manifest
//! 1                          the checksum of each block of row ids
//! 2, partition, table        a stored Merkle tree
//! 3, run, last entry's key   a chunk of a run
//! ```
//!
//! A value is the postcard encoding of its record, followed by a CRC32C of the key and the record.

use std::ops::Range;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::entry::{RowFacts, RowId};

pub(super) const MANIFEST_KEY: &[u8] = &[0];
pub(super) const BLOCK_SUMS_KEY: &[u8] = &[1];
pub(super) const TREE_PREFIX: u8 = 2;
pub(super) const CHUNK_PREFIX: u8 = 3;

/// The reason why an operation on the index failed.
#[derive(Debug, PartialEq, Eq)]
pub enum IndexError<E> {
    /// The storage failed.
    Storage(E),
    /// A record is corrupt, or the index does not cover all rows yet.
    Unavailable,
}

pub(super) type IndexResult<T, S> = Result<T, IndexError<<S as Storage>::Error>>;

/// A key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// Read access to the records of the index.
pub trait Storage {
    type Error;

    /// Returns the first record in a range of keys, if any.
    fn first_in(&self, keys: Range<&[u8]>) -> Result<Option<Record>, Self::Error>;
}

/// A row that was read in the order of row ids.
#[derive(Clone, Debug)]
pub struct ScannedRow {
    pub id: RowId,
    /// The item that the row belongs to, or `None` if even that is unreadable.
    pub item: Option<(Partition, ItemKey)>,
    /// `None` if the row is corrupt.
    pub facts: Option<RowFacts>,
}

/// Write access to the records and the journal, within a transaction.
pub trait StorageMut: Storage {
    /// Inserts or replaces a record.
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), Self::Error>;

    /// Deletes the records in a range of keys.
    fn delete(&mut self, keys: Range<&[u8]>) -> Result<(), Self::Error>;

    /// Adds a record to the journal.
    fn append_to_journal(&mut self, record: &[u8]) -> Result<(), Self::Error>;

    /// Returns all records of the journal.
    fn read_journal(&self) -> Result<Vec<Vec<u8>>, Self::Error>;

    /// Deletes all records of the journal.
    fn clear_journal(&mut self) -> Result<(), Self::Error>;

    /// Deletes all records and the journal.
    fn clear(&mut self) -> Result<(), Self::Error> {
        self.delete(MANIFEST_KEY..&[CHUNK_PREFIX + 1])?;
        self.clear_journal()
    }
}

/// Access to the rows, within the same transaction.
pub trait RowStorage: StorageMut {
    /// Reads rows from id `from` on, until `max_rows` or `max_bytes` is reached. Returns none only at
    /// the end of the file. The store remembers corrupt rows for [`RowStorage::corrupt_rows`].
    fn read_rows(
        &mut self,
        from: RowId,
        max_rows: usize,
        max_bytes: usize,
    ) -> Result<Vec<ScannedRow>, Self::Error>;

    /// Returns the highest row id, or 0 if there are no rows.
    fn last_row_id(&self) -> Result<RowId, Self::Error>;

    /// Returns the id of the row that a read of this item finds, if any.
    fn find_row(&self, partition: Partition, key: &ItemKey) -> Result<Option<RowId>, Self::Error>;

    /// Returns the rows of a partition that a read has found corrupt, and that still are.
    fn corrupt_rows(&mut self, partition: Partition) -> Result<Vec<(ItemKey, RowId)>, Self::Error>;

    /// Returns the size of the file.
    fn size_bytes(&self) -> Result<u64, Self::Error>;

    /// Reports a row that the key index does not list.
    fn on_unlisted_row(&mut self) {}

    /// Reports the size of a large row, which is identified by the low bits of its key's hash.
    fn on_large_row(&self, _table: TableId, _key_hash: u64, _size_bytes: u64) {}
}

/// Encodes a record for storage under `key`.
pub fn encode(key: &[u8], record: &impl Serialize) -> Vec<u8> {
    let mut value = postcard::to_vec(record).expect("records always encode into memory");
    let checksum = crc32c::crc32c_append(crc32c::crc32c(key), &value);
    value.extend_from_slice(&checksum.to_le_bytes());
    value
}

/// Decodes the record stored under `key`. Fails if it is corrupt.
pub fn decode<T: DeserializeOwned, E>(key: &[u8], value: &[u8]) -> Result<T, IndexError<E>> {
    let (body, checksum) = value.split_last_chunk().ok_or(IndexError::Unavailable)?;
    if u32::from_le_bytes(*checksum) != crc32c::crc32c_append(crc32c::crc32c(key), body) {
        return Err(IndexError::Unavailable);
    }
    postcard::from_bytes(body).map_err(|_| IndexError::Unavailable)
}

/// Returns the smallest key that is greater than `key`.
pub fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Reads the first record in a range of keys, if any.
pub(super) fn first_in<S: Storage, T: DeserializeOwned>(
    storage: &S,
    keys: Range<&[u8]>,
) -> IndexResult<Option<T>, S> {
    let record = storage.first_in(keys).map_err(IndexError::Storage)?;
    record.map(|(key, value)| decode(&key, &value)).transpose()
}

/// Reads a record, or returns `None` if it does not exist.
pub(super) fn get<S: Storage, T: DeserializeOwned>(
    storage: &S,
    key: &[u8],
) -> IndexResult<Option<T>, S> {
    first_in(storage, key..&successor(key))
}

/// Inserts or replaces a record.
pub(super) fn put<S: StorageMut>(
    storage: &mut S,
    key: &[u8],
    record: &impl Serialize,
) -> IndexResult<(), S> {
    storage.put(key, &encode(key, record)).map_err(IndexError::Storage)
}

/// Returns whether there is any record besides the manifest.
pub(super) fn has_data<S: Storage>(storage: &S) -> IndexResult<bool, S> {
    let record = storage.first_in(BLOCK_SUMS_KEY..&[CHUNK_PREFIX + 1]);
    Ok(record.map_err(IndexError::Storage)?.is_some())
}
