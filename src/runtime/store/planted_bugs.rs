//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// A store does not journal row changes, so its Merkle trees are stale after a crash.
    LeafJournalSkipped,
    /// Rows transferred from a peer are not added to the change log.
    TransferUnlogged,
    /// A change feed cursor advances past the last committed change.
    CursorAheadOfCommit,
    /// A failed read from the disk counts as corruption.
    ReadErrorTakenForCorruption,
    /// A page that keeps failing is retried indefinitely, like a disk that is unavailable.
    BadPageRetried,
    /// A commit that SQLite rejects after a corrupt read stops the node.
    CorruptPageIsFatal,
    /// A corrupt database file is replaced without copying its readable rows.
    CorruptFileNotSalvaged,
    /// An old copy of one database file goes unnoticed.
    OutdatedFileUndetected,
    /// The SQLite store does not fsync its commits.
    CommitSkipsFsync,
    /// The SQLite store acknowledges a batch of writes before its COMMIT.
    StoreAcksBeforeCommit,
    /// The stored indexing progress omits a row that is not in the key index yet.
    UnindexedRowLost,
    /// A commit is acknowledged before it is published to the readers.
    AckBeforePublication,
    /// After a failed fsync, startup reads pages that are only in the OS page cache.
    PageCacheTrusted,
    /// A salvaged copy replaces the corrupt file without an fsync.
    SalvagedCopyNotSynced,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
