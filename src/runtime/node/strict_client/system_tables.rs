//! The registry of system tables: hidden strict tables for the cluster's own records.
//!
//! They are not in the catalog or in backups. Their ids and the locations of their records are part
//! of the stored format.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Item, Rejection, RequestKind, Response, Version, WriteOutcome,
};

use super::{BACKGROUND_TIMEOUT_MS, StrictClient};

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
}

impl SystemTable {
    /// Returns the name and the generation. No user table can have one of these names.
    fn name_and_generation(self) -> (&'static str, u64) {
        match self {
            SystemTable::TableNames => ("", 1),
            SystemTable::TransactionTokens => ("", 2),
            SystemTable::TtlBackfills => ("", 3),
            SystemTable::Migrations | SystemTable::JobPositions => ("/migrations", 1),
            SystemTable::Replications => ("/replications", 1),
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            SystemTable::TableNames | SystemTable::Migrations | SystemTable::JobPositions => {
                "application/json"
            }
            _ => "application/octet-stream",
        }
    }
}

/// The location of one record in a system table. All operations on it are linearizable.
pub struct SystemRecord<'a> {
    client: StrictClient<'a>,
    table: SystemTable,
    timeout_ms: u64,
    pub partition: Partition,
    pub key: ItemKey,
}

impl<'a> StrictClient<'a> {
    /// Locates a record, which need not exist. `key` must not be empty.
    pub fn record(self, table: SystemTable, key: impl AsRef<[u8]>) -> SystemRecord<'a> {
        let (name, generation) = table.name_and_generation();
        let (partition_key, sort_key) = match table {
            SystemTable::TableNames => (&b"names"[..], Some(key.as_ref())),
            _ => (key.as_ref(), None),
        };
        let partition = match table {
            SystemTable::Migrations => Partition(0),
            _ => self.0.partition(name, partition_key),
        };
        let key = ItemKey::new(TableId::from_name(name, generation), partition_key, sort_key);
        SystemRecord { client: self, table, timeout_ms: BACKGROUND_TIMEOUT_MS, partition, key }
    }
}

impl SystemRecord<'_> {
    /// Sets the timeout of each request.
    pub fn with_timeout_ms(self, timeout_ms: u64) -> Self {
        SystemRecord { timeout_ms, ..self }
    }

    /// Builds a request for the record, to send in a batch.
    pub fn request(&self, kind: RequestKind) -> StrictItemRequest {
        let SystemRecord { partition, timeout_ms, .. } = *self;
        StrictItemRequest { partition, key: self.key.clone(), kind, attempt: None, timeout_ms }
    }

    /// Reads the record. Returns `None` if it does not exist.
    pub async fn get(&self) -> Result<Option<Item>, Rejection> {
        match self.client.0.execute_strict(self.request(RequestKind::Get)).await {
            Response::Item(item) => Ok(item),
            Response::Rejected(rejection) => Err(rejection),
            _ => Err(Rejection::NotReady("unexpected response to a read".to_owned())),
        }
    }

    /// Writes the record unconditionally.
    pub async fn put(&self, value: Bytes) -> Result<(), Rejection> {
        self.write(self.put_request(value, Condition::None)).await.map(drop)
    }

    /// Replaces the record if it has `version`, or creates it if `version` is `None`. Returns the
    /// new version, or `None` if the record has changed.
    pub async fn compare_and_set(
        &self,
        version: Option<Version>,
        value: Bytes,
    ) -> Result<Option<Version>, Rejection> {
        let condition =
            version.map_or(Condition::Absent, |version| Condition::VersionIn(vec![version]));
        self.write(self.put_request(value, condition)).await
    }

    /// Deletes the record if it satisfies `condition`.
    pub async fn delete(&self, condition: Condition) -> Result<(), Rejection> {
        self.write(RequestKind::Delete { condition }).await.map(drop)
    }

    fn put_request(&self, value: Bytes, condition: Condition) -> RequestKind {
        let content_type = self.table.content_type().into();
        RequestKind::Put { value, content_type, expiry: ExpiryPolicy::Never, condition }
    }

    async fn write(&self, kind: RequestKind) -> Result<Option<Version>, Rejection> {
        match self.client.0.execute_strict(self.request(kind)).await {
            Response::Written { outcome: WriteOutcome::Done { version }, .. } => Ok(Some(version)),
            Response::Rejected(rejection) => Err(rejection),
            _ => Ok(None),
        }
    }
}
