//! A node's own requests to the Raft groups, for indexes, history and background jobs.

mod pager;
mod system_records;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_cluster::catalog::Table;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::StrictItemRequest;
pub use kinfold_protocol::strict_tables::system_tables::SystemTable;
use kinfold_strict::derived::{IndexTask, KeyPrefix};
use kinfold_strict::request::{Item, RequestKind, Response};

pub use self::pager::{GroupPage, PageOptions, Pager};
pub use self::system_records::SystemRecord;
use crate::Requests;

/// Timeout of a request that no client waits for. It covers a leader election.
const BACKGROUND_TIMEOUT_MS: u64 = 10_000;
/// Memory limit for one batch of item reads, assuming that every item has the table's maximum size.
const MAX_READ_BYTES: u64 = 128 << 20;

/// Returns the number of items to read per batch, based on the table's maximum value size.
pub fn read_batch_size(table: &Table) -> usize {
    (MAX_READ_BYTES / table.definition.max_value_bytes.max(1)).clamp(1, 512) as usize
}

/// Builds a request for a row of a Raft group.
pub fn background_request(
    partition: Partition,
    key: ItemKey,
    kind: RequestKind,
) -> StrictItemRequest {
    StrictItemRequest { partition, key, kind, attempt: None, timeout_ms: BACKGROUND_TIMEOUT_MS }
}

/// Builds a request to a Raft group that concerns an entire table rather than one item.
pub fn table_request(table: TableId, partition: Partition, kind: RequestKind) -> StrictItemRequest {
    // Use a placeholder item key: the Raft group reads only the table id from the key.
    background_request(partition, ItemKey::new(table, &[0], None), kind)
}

/// Sends requests to the Raft groups through a node. See [`Requests::strict`].
#[derive(Clone, Copy)]
pub struct StrictClient<'a>(pub(crate) &'a Requests);

impl StrictClient<'_> {
    /// Returns all Raft groups in order.
    pub fn groups(self) -> Vec<Partition> {
        (0..self.0.cluster.partition_count()).map(Partition).collect()
    }

    /// Builds a request for an item, addressed to the partition that stores its key.
    pub fn item_request(
        self,
        table: &Table,
        key: &ItemKey,
        kind: RequestKind,
    ) -> StrictItemRequest {
        let (_, partition_key, _) = key.parts();
        background_request(self.0.cluster.partition(&table.name, &partition_key), key.clone(), kind)
    }

    /// Sends the requests concurrently, and returns the responses in request order.
    pub async fn execute(self, requests: Vec<StrictItemRequest>) -> Vec<Response> {
        self.0.execute_strict_batch(requests).await
    }

    /// Sends the requests concurrently and applies `extract` to each response. Fails with the first
    /// rejection.
    pub async fn request_all<T>(
        self,
        requests: Vec<StrictItemRequest>,
        extract: impl Fn(Response) -> Option<T>,
    ) -> Result<Vec<T>, Rejection> {
        let results = self.execute(requests).await.into_iter().map(|response| match response {
            Response::Rejected(rejection) => Err(self.0.to_scan_rejection(rejection)),
            response => extract(response).ok_or(Rejection::Overloaded),
        });
        results.collect()
    }

    /// Sends [`RequestKind::Get`] requests concurrently, and returns the items.
    pub async fn get_all(
        self,
        requests: Vec<StrictItemRequest>,
    ) -> Result<Vec<Option<Item>>, Rejection> {
        let extract = |response| match response {
            Response::Item(item) => Some(item),
            _ => None,
        };
        self.request_all(requests, extract).await
    }

    /// Makes the Raft groups apply the table's current secondary index and history definitions, and
    /// marks `built_index`, if given, as backfilled. Returns each group's backfilled indexes.
    pub async fn sync_index_definitions(
        self,
        table: &Table,
        groups: Vec<Partition>,
        built_index: Option<KeyPrefix>,
    ) -> Result<Vec<Vec<KeyPrefix>>, Rejection> {
        let kind = RequestKind::IndexTask(Box::new(IndexTask::SetDerivation { built_index }));
        let requests = groups.into_iter().map(|group| table_request(table.id, group, kind.clone()));
        let extract = |response| match response {
            Response::BuiltIndexes(built_indexes) => Some(built_indexes),
            _ => None,
        };
        self.request_all(requests.collect(), extract).await
    }
}
