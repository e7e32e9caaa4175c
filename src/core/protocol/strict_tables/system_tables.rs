//! The registry of system tables: hidden strict tables for the cluster's own records.
//!
//! They are not in the catalog or in backups. Their ids and the locations of their records are part
//! of the stored format.

use kinfold_causality::id::{ItemKey, Partition, TableId};

/// A system table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SystemTable {
    /// The reservation of each table name. One Raft group stores all of them.
    TableNames,
    /// The request hash of each DynamoDB transaction, by its `ClientRequestToken`.
    TransactionTokens,
    /// The latest completed TTL backfill, by table name.
    TtlBackfills,
    /// The progress of the latest module migration, by table name.
    Migrations,
    /// The definitions and checkpoints of replications between clusters.
    Replications,
    /// The position of each unfinished job, by `job/table`. Losing one only repeats work. It shares
    /// the id of `Migrations`, because 0.4 leaders accept no writes to a new system table.
    JobPositions,
    /// The logs of DynamoDB streams. Requires format version 7 on all nodes.
    StreamLogs,
}

impl SystemTable {
    /// All system tables. Raft leaders accept no writes to one that is missing here.
    pub const ALL: [Self; 7] = [
        Self::TableNames,
        Self::TransactionTokens,
        Self::TtlBackfills,
        Self::Migrations,
        Self::Replications,
        Self::JobPositions,
        Self::StreamLogs,
    ];

    /// Returns the name and the generation. No user table can have one of these names.
    fn name_and_generation(self) -> (&'static str, u64) {
        match self {
            SystemTable::TableNames => ("", 1),
            SystemTable::TransactionTokens => ("", 2),
            SystemTable::TtlBackfills => ("", 3),
            SystemTable::Migrations | SystemTable::JobPositions => ("/migrations", 1),
            SystemTable::Replications => ("/replications", 1),
            SystemTable::StreamLogs => ("/streams", 1),
        }
    }

    /// Returns the table's id.
    pub fn id(self) -> TableId {
        let (name, generation) = self.name_and_generation();
        TableId::from_name(name, generation)
    }

    /// Returns the partition and the item key of the record `key`. `partition_of` hashes a table
    /// name and a partition key.
    pub fn locate(
        self,
        key: &[u8],
        partition_of: impl Fn(&str, &[u8]) -> Partition,
    ) -> (Partition, ItemKey) {
        let (partition_key, sort_key) = match self {
            SystemTable::TableNames => (&b"names"[..], Some(key)),
            _ => (key, None),
        };
        let partition = match self {
            SystemTable::Migrations => Partition(0),
            _ => partition_of(self.name_and_generation().0, partition_key),
        };
        (partition, ItemKey::new(self.id(), partition_key, sort_key))
    }

    /// Returns the media type of the records.
    pub fn content_type(self) -> &'static str {
        match self {
            SystemTable::TableNames | SystemTable::Migrations | SystemTable::JobPositions => {
                "application/json"
            }
            _ => "application/octet-stream",
        }
    }
}
