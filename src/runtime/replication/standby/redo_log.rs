//! Stores and applies the batches of a standby table's redo log. All operations are idempotent.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::id::{ItemKey, Partition};
use kinfold_cluster::catalog::Table;
use kinfold_jobs::Throttle;
use kinfold_node::Node;
use kinfold_node::strict_client::{PageOptions, Pager, background_request, table_request};
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::derived::{hidden_table_id, outbox};
use kinfold_strict::request::{Condition, ExpiryPolicy, RequestKind, Response, ScanProjection};
use kinfold_strict::standby::batch::{BatchId, GroupBatch, ItemChange};

/// Number of Raft groups written at the same time: a small part of a node's request limit.
const MAX_CONCURRENT_GROUPS: usize = 512;
/// Number of batches deleted at the same time. The leader reads each one first.
const MAX_CONCURRENT_DELETES: usize = 8;

/// Accesses the redo logs through a node.
pub struct RedoLog<'a>(pub &'a Node);

impl RedoLog<'_> {
    fn group(&self, standby_id: u64) -> Partition {
        self.0.cluster.partition("", &standby_id.to_be_bytes())
    }

    async fn write_all(&self, mut requests: Vec<StrictItemRequest>) -> Result<(), Rejection> {
        let written = |response| matches!(response, Response::Written { .. }).then_some(());
        while !requests.is_empty() {
            let chunk = requests.split_off(requests.len().saturating_sub(MAX_CONCURRENT_GROUPS));
            self.0.strict().request_all(chunk, written).await?;
        }
        Ok(())
    }

    /// Stores an encoded batch in the table's redo log.
    pub async fn store(&self, table: &Table, id: BatchId, value: Bytes) -> Result<(), Rejection> {
        let put = RequestKind::Put {
            value,
            content_type: "application/octet-stream".into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        };
        let group = self.group(id.standby_id);
        self.write_all(vec![background_request(group, id.row_key(table.id), put)]).await
    }

    /// Reads an encoded batch. Returns `None` if it has been trimmed.
    pub async fn load(&self, table: &Table, id: BatchId) -> Result<Option<Bytes>, Rejection> {
        let group = self.group(id.standby_id);
        let get = background_request(group, id.row_key(table.id), RequestKind::Get);
        Ok(self.0.strict().get_all(vec![get]).await?.pop().flatten().map(|row| row.value))
    }

    /// Deletes the batches before sequence number `end`, including those of stale workers.
    pub async fn trim(&self, table: &Table, standby_id: u64, end: u64) -> Result<(), Rejection> {
        let group = self.group(standby_id);
        let range = BatchId::range_before(table.id, standby_id, end);
        let mut pager = Pager::new(hidden_table_id(table.id), range, [group]);
        let options = PageOptions {
            rows: MAX_CONCURRENT_DELETES,
            projection: ScanProjection::Metadata,
            background: false,
            ..PageOptions::default()
        };
        while !pager.is_done() {
            let page = pager.next(self.0.strict(), options).await?.remove(0);
            let deletes = page.items.into_iter().map(|(key, _)| {
                background_request(group, key, RequestKind::Delete { condition: Condition::None })
            });
            self.write_all(deletes.collect()).await?;
        }
        Ok(())
    }

    /// Applies a committed batch, whose keys have the source's table id. All earlier batches must
    /// have been applied. Spreads the writes over `period`, and returns the groups that got one.
    pub async fn apply(
        &self,
        table: &Table,
        BatchId { standby_id, sequence, .. }: BatchId,
        changes: Vec<ItemChange>,
        period: Duration,
    ) -> Result<Vec<Partition>, Rejection> {
        let mut parts = BTreeMap::new();
        for change in changes {
            let (_, partition_key, sort_key) = change.key.parts();
            let part = parts
                .entry(self.0.cluster.partition(&table.name, &partition_key))
                .or_insert_with(|| GroupBatch { standby_id, sequence, ..GroupBatch::default() });
            part.min_version = part.min_version.max(change.version);
            let key = ItemKey::new(table.id, &partition_key, sort_key.as_deref());
            part.changes.push(ItemChange { key, ..change });
        }
        let groups = parts.keys().copied().collect();
        let requests = parts.into_iter().map(|(group, part)| {
            table_request(table.id, group, RequestKind::Replicate(Box::new(part)))
        });
        let mut throttle = Throttle::new(requests.collect(), period);
        while let Some(requests) = throttle.next().await {
            self.write_all(requests).await?;
        }
        Ok(groups)
    }

    /// Returns the last batch that each Raft group has applied.
    pub async fn watermarks(
        &self,
        table: &Table,
        standby_id: u64,
    ) -> Result<Vec<(Partition, u64)>, Rejection> {
        let key = GroupBatch { standby_id, ..GroupBatch::default() }.watermark_key(table.id);
        let mut watermarks = Vec::new();
        for groups in self.0.strict().groups().chunks(MAX_CONCURRENT_GROUPS) {
            let gets = groups
                .iter()
                .map(|group| background_request(*group, key.clone(), RequestKind::Get));
            let rows = self.0.strict().get_all(gets.collect()).await?;
            let sequences = rows.iter().map(|row| outbox::watermark(row.as_ref()).0);
            watermarks.extend(groups.iter().copied().zip(sequences));
        }
        Ok(watermarks)
    }
}

/// Sends a batch without changes to every Raft group, to raise its versions or to seal it.
pub async fn broadcast_batch(
    node: &Node,
    table: &Table,
    batch: GroupBatch,
) -> Result<(), Rejection> {
    let (kind, groups) = (RequestKind::Replicate(Box::new(batch)), node.strict().groups());
    let requests = groups.into_iter().map(|group| table_request(table.id, group, kind.clone()));
    RedoLog(node).write_all(requests.collect()).await
}
