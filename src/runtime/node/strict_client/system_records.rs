//! Reads and writes the records of system tables.

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_protocol::strict_tables::system_tables::SystemTable;
use kinfold_strict::request::{
    Condition, ExpiryPolicy, Item, Rejection, RequestKind, Response, Version, WriteOutcome,
};

use super::{BACKGROUND_TIMEOUT_MS, StrictClient};

/// The location of one record in a system table. All operations on it are linearizable.
pub struct SystemRecord<'a> {
    client: StrictClient<'a>,
    table: SystemTable,
    timeout_ms: u64,
    expiry: ExpiryPolicy,
    pub partition: Partition,
    pub key: ItemKey,
}

impl<'a> StrictClient<'a> {
    /// Locates a record, which need not exist. `key` must not be empty.
    pub fn record(self, table: SystemTable, key: impl AsRef<[u8]>) -> SystemRecord<'a> {
        let (partition, key) =
            table.locate(key.as_ref(), |name, key| self.0.cluster.partition(name, key));
        let (timeout_ms, expiry) = (BACKGROUND_TIMEOUT_MS, ExpiryPolicy::Never);
        SystemRecord { client: self, table, timeout_ms, expiry, partition, key }
    }
}

impl SystemRecord<'_> {
    /// Sets the timeout of each request.
    pub fn with_timeout_ms(self, timeout_ms: u64) -> Self {
        SystemRecord { timeout_ms, ..self }
    }

    /// Makes the record expire this long after each write.
    pub fn with_ttl_us(self, ttl_us: u64) -> Self {
        SystemRecord { expiry: ExpiryPolicy::After(ttl_us), ..self }
    }

    /// Makes the record expire at this time, in microseconds since the Unix epoch.
    pub fn with_expiry_us(self, expires_at_us: u64) -> Self {
        SystemRecord { expiry: ExpiryPolicy::At(expires_at_us), ..self }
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
        RequestKind::Put { value, content_type, expiry: self.expiry, condition }
    }

    async fn write(&self, kind: RequestKind) -> Result<Option<Version>, Rejection> {
        match self.client.0.execute_strict(self.request(kind)).await {
            Response::Written { outcome: WriteOutcome::Done { version }, .. } => Ok(Some(version)),
            Response::Rejected(rejection) => Err(rejection),
            _ => Ok(None),
        }
    }
}
