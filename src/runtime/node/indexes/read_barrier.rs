//! Makes global index reads strongly consistent in `kinfold dynamodb`.
//!
//! An acknowledged write that is missing from an index is either an unresolved write intent or an
//! outbox record. The barrier waits for both, in that order. It works only on a single node, which
//! coordinates every transaction.
//!
//! Guarantees: concurrent writes cannot starve a reader, because it waits only for the transactions
//! and outbox records that it finds at first.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_protocol::message::Rejection;
use kinfold_strict::derived::index::SecondaryIndex;
use kinfold_strict::derived::outbox::OutboxRecord;
use kinfold_strict::request::ScanProjection;

use crate::Indexes;
use crate::strict_client::{PageOptions, Pager};

/// Interval between checks for progress: about the duration of a delivery on a single node.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time limit of the barrier. Allows several retries of a failed delivery.
const TIMEOUT: Duration = Duration::from_secs(10);

impl Indexes {
    /// Sets whether the node is `kinfold dynamodb`. Must be called before it serves requests.
    pub fn set_emulator(&self, is_emulator: bool) {
        self.is_emulator.store(is_emulator, Ordering::Relaxed);
    }

    /// Returns whether the node is `kinfold dynamodb`.
    pub fn is_emulator(&self) -> bool {
        self.is_emulator.load(Ordering::Relaxed)
    }

    /// In `kinfold dynamodb`, waits until the index reflects every acknowledged write. Returns
    /// immediately on other nodes.
    pub async fn read_barrier(
        &self,
        table: TableId,
        index: &SecondaryIndex,
    ) -> Result<(), Rejection> {
        if index.is_local || !self.is_emulator() {
            return Ok(());
        }
        let barrier = Box::pin(async {
            self.wait_for_running_transactions().await;
            for group in self.requests.strict().groups() {
                self.flush_outbox(table, group).await?;
            }
            Ok(())
        });
        tokio::time::timeout(TIMEOUT, barrier).await.unwrap_or(Err(Rejection::Overloaded))
    }

    async fn wait_for_running_transactions(&self) {
        let running_ids = || self.cluster.machine().running_coordinator_ids();
        let Some(initial_ids) = running_ids() else { return };
        while running_ids().is_some_and(|ids| ids.start() <= initial_ids.end()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a Raft group has delivered the records that are now in its outbox.
    async fn flush_outbox(&self, table: TableId, group: Partition) -> Result<(), Rejection> {
        let Some(newest) = self.peek_outbox(table, group, true).await? else { return Ok(()) };
        while self.peek_outbox(table, group, false).await?.is_some_and(|oldest| oldest <= newest) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the key of the oldest outbox record, or of the newest if `reverse` is set. Returns
    /// `None` if the outbox is empty. The foreground scan also makes the leader start a delivery.
    async fn peek_outbox(
        &self,
        table: TableId,
        group: Partition,
        reverse: bool,
    ) -> Result<Option<ItemKey>, Rejection> {
        let projection = ScanProjection::Metadata;
        let options =
            PageOptions { projection, reverse, background: false, ..PageOptions::default() };
        let mut pager = Pager::new(table, OutboxRecord::key_range(), [group]);
        let page = pager.next(self.requests.strict(), options).await?.remove(0);
        // If the record was deleted during the scan, the page is empty but more records may follow.
        Ok(page.items.into_iter().next().map(|(key, _)| key).or(page.resume_after))
    }
}
