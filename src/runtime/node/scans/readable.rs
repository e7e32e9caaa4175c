//! Scans past the unreadable rows of a cluster's only node, so that the others can be backed up.
//!
//! Guarantees: each row that a page omits is returned as unreadable.

use kinfold_causality::id::{ItemKey, Partition};
use kinfold_protocol::effect::{
    ScanPage, ScanPageRequest, ScanPosition, StoreReply, StoreRequest, StoreResult,
};
use kinfold_protocol::message::Rejection;
use kinfold_strict::storage::{StrictStoreReply, StrictStoreRequest};

use crate::Scans;

/// Number of rows that are checked for one page, which has at most as many.
const CHECKED_ROWS: usize = 512;

/// Where a run of readable rows ends.
enum RunEnd {
    Unreadable(ItemKey),
    /// The rows after this one were not checked.
    Checked(ItemKey),
    EndOfPartition,
}

impl Scans {
    /// Like [`Scans::scan_page`], in ascending order. If the page ends at a row that the only replica
    /// cannot read, also returns its key, and the next page starts after it.
    pub async fn scan_readable_page(
        &self,
        query: ScanPageRequest,
    ) -> Result<(ScanPage, Option<ItemKey>), Rejection> {
        if !self.is_only_replica_failing() {
            match self.scan_page(query.clone()).await {
                Err(_) if self.is_only_replica_failing() => {}
                result => return result.map(|page| (page, None)),
            }
        }
        let (partition, last_partition) = (query.position.partition, query.last_partition);
        let (end, is_unreadable) = match self.find_run_end(&query).await? {
            RunEnd::Unreadable(key) if query.range.contains(&key) => (Some(key), true),
            RunEnd::Checked(key) if query.range.contains(&key) => (Some(key), false),
            _ => (None, false),
        };
        let range = match &end {
            Some(key) if is_unreadable => query.range.clone().advance_past(key, true),
            Some(key) => query.range.clone().up_to(key),
            None => query.range.clone(),
        };
        let mut page =
            self.scan_page(ScanPageRequest { last_partition: partition, range, ..query }).await?;
        if page.next_position.is_some() {
            return Ok((page, None));
        }
        let partition = Partition(partition.0 + u32::from(end.is_none()));
        page.next_position =
            (partition <= last_partition).then(|| ScanPosition { partition, after: end.clone() });
        Ok((page, end.filter(|_| is_unreadable)))
    }

    fn is_only_replica_failing(&self) -> bool {
        let machine = self.cluster.machine();
        let me = machine.membership().local_member().node;
        machine.has_read_errors()
            && machine.read_ring().is_some_and(|ring| ring.layout().nodes() == [me])
    }

    /// Checks the local rows that follow the position of `query`.
    async fn find_run_end(&self, query: &ScanPageRequest) -> StoreResult<RunEnd> {
        let partition = query.position.partition;
        let after = query.position.after.clone().or_else(|| ItemKey::before_table(query.table));
        let request = if self.cluster.strict_table(query.table).is_some() {
            StoreRequest::Strict(StrictStoreRequest::FindCorruptRows { group: partition, after })
        } else {
            StoreRequest::ScanLeaves { partition, after, table: None, limit: CHECKED_ROWS }
        };
        let (unreadable, last_checked) = match self.driver.call_store(request).await? {
            StoreReply::Strict(StrictStoreReply::CorruptRows { keys, resume_after, .. }) => {
                (keys.into_iter().next(), resume_after)
            }
            StoreReply::MerkleLeaves { leaves, done } => {
                let unreadable = leaves.iter().find(|leaf| leaf.hash.is_none());
                let last = leaves.last().filter(|_| !done);
                (unreadable.map(|leaf| leaf.key.clone()), last.map(|leaf| leaf.key.clone()))
            }
            other => unreachable!("unexpected reply to a check of rows: {other:?}"),
        };
        Ok(unreadable
            .map(RunEnd::Unreadable)
            .or(last_checked.map(RunEnd::Checked))
            .unwrap_or(RunEnd::EndOfPartition))
    }
}
