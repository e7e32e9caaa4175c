//! The [planted bugs](kinfold_causality::planted_bugs) of this crate.

use kinfold_causality::planted_bugs::Bug;
pub(crate) use kinfold_causality::planted_bugs::is_planted;

/// A bug of this crate that tests can enable. Each variant describes the incorrect behaviour.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlantedBug {
    /// After a change of `n`, reads use the new primaries at once.
    NewPrimariesReadEarly,
    /// During a change of `n`, writes need no quorum of the old primaries.
    OldPrimariesNotWritten,
    /// A change of `n` ends while some nodes still read from the old primaries.
    OldPrimariesDroppedEarly,
    /// A rebuild is planned once, for the tables that the node knows at that moment.
    RebuildIgnoresLateTables,
    /// A node starts on another node's data directory.
    ForeignDataDirAccepted,
    /// A starting node ignores a running node that has the same name.
    DuplicateNodeNameIgnored,
    /// A node does not detect that its disk was rolled back to a snapshot taken while it was
    /// running.
    DiskRollbackUndetected,
    /// A node restored from a backup older than the last tombstone GC replicates its stale rows,
    /// which can resurrect deleted items.
    StaleDiskMerged,
    /// The first seed bootstraps a cluster although another seed has not answered.
    BootstrapWithoutSeeds,
    /// A node completes an upgrade from the releases in its stored entries, without hearing from the peers.
    UpgradeTrustsStoredEntries,
}

impl Bug for PlantedBug {
    fn index(self) -> u8 {
        self as u8
    }
}
