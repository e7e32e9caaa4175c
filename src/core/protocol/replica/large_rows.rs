//! The size limit on rows that nodes exchange, and the record of the items that exceed it.
//!
//! Each side of a network partition accepts
//! [`MAX_SIBLING_SET_BYTES`](crate::replica::MAX_SIBLING_SET_BYTES) of siblings, so a healed row can be
//! several times as large. A row is always sent in one frame. One that does not fit is *oversized*.
//!
//! Guarantees: repair skips an oversized row and continues, and never deletes it. A read, scan or change
//! feed request that needs the row is rejected instead of omitting it. The log and the storage report
//! name the item.

use std::collections::BTreeMap;

use kinfold_causality::id::{ItemKey, NodeId};
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::SiblingSet;

use crate::effect::Effect;
use crate::format::frame::MAX_FRAME_BYTES;
use crate::io::Io;
use crate::message::Rejection;

/// Maximum number of oversized items that a node reports. Others take their place once they are
/// resolved.
pub const MAX_OVERSIZED_ITEMS: usize = 16;
/// The part of a frame that is reserved for the smaller rows of a page, which precede a large one.
const PAGE_RESERVE_BYTES: usize = 6 << 20;
/// The lowest rate at which a large row is read, sent and stored without a timeout.
const MIN_BYTES_PER_SECOND: usize = 2 << 20;
/// Minimum time for which a node remembers a large row that it has not seen again.
const MIN_RETENTION_MS: u64 = 600_000;

/// Returns the size of the largest sibling set that can be sent to a peer.
pub fn max_row_bytes() -> usize {
    Limit::RowBytes.or(MAX_FRAME_BYTES - PAGE_RESERVE_BYTES)
}

/// Returns the time that a request needs in addition to its usual timeout, to transfer a row of this
/// size. It is 0 for ordinary rows.
pub(crate) fn transfer_time_ms(row_bytes: usize) -> u64 {
    (row_bytes / MIN_BYTES_PER_SECOND) as u64 * 1_000
}

/// The latest failure to send an oversized row.
struct FailedTransfer {
    expires_ms: u64,
}

/// The large rows that this node has recently tried to transfer.
#[derive(Default)]
pub(crate) struct LargeRows {
    oversized: BTreeMap<ItemKey, FailedTransfer>,
    /// The [`transfer_time_ms`] of the largest recent row.
    extra_timeout_ms: u64,
    extra_timeout_expires_ms: u64,
}

impl LargeRows {
    /// Stops reporting an item whose row has changed. The next transfer checks it again.
    pub fn on_row_changed(&mut self, key: &ItemKey) {
        self.oversized.remove(key);
    }
}

impl Io<'_> {
    /// Checks that a row can be sent to `peer`, and reports the item if it cannot.
    pub(crate) fn check_row_size(
        &mut self,
        peer: NodeId,
        key: &ItemKey,
        set: &SiblingSet,
    ) -> Result<(), Rejection> {
        let row_bytes = set.max_encoded_bytes();
        if row_bytes <= max_row_bytes() || peer == self.me {
            self.record_row_transfer(row_bytes);
            return Ok(());
        }
        self.report_oversized(key, row_bytes);
        Err(Rejection::NotReady(
            "an item is too large to transfer; see `kinfold cluster status`".to_owned(),
        ))
    }

    /// Removes and reports the rows that cannot be sent to `peer`. Returns their keys.
    pub(crate) fn remove_oversized_rows(
        &mut self,
        peer: NodeId,
        rows: &mut Vec<(ItemKey, SiblingSet)>,
    ) -> Vec<ItemKey> {
        rows.extract_if(.., |(key, set)| self.check_row_size(peer, key, set).is_err())
            .map(|(key, _)| key)
            .collect()
    }

    /// Records that a row is sent or received, for [`Io::extra_repair_timeout_ms`].
    pub(crate) fn record_row_transfer(&mut self, row_bytes: usize) {
        let transfer_ms = transfer_time_ms(row_bytes);
        if transfer_ms > 0 && transfer_ms >= self.extra_repair_timeout_ms() {
            self.large_rows.extra_timeout_ms = transfer_ms;
            self.large_rows.extra_timeout_expires_ms = self.large_row_expiry_ms();
        }
    }

    /// Returns the time by which recent large rows extend the timeouts of repair. It applies to all
    /// requests, because they share connections and the size of a response is not known in advance.
    pub(crate) fn extra_repair_timeout_ms(&self) -> u64 {
        let is_recent = self.now.monotonic_ms < self.large_rows.extra_timeout_expires_ms;
        if is_recent { self.large_rows.extra_timeout_ms } else { 0 }
    }

    /// Returns the items that this node cannot send to some peer.
    pub(crate) fn oversized_items(&mut self) -> Vec<ItemKey> {
        self.prune_oversized_items();
        self.large_rows.oversized.keys().cloned().collect()
    }

    /// Returns a time by which anti-entropy has retried a transfer that is still needed.
    fn large_row_expiry_ms(&self) -> u64 {
        let rounds_ms = self.repair_settings.anti_entropy_interval_ms.saturating_mul(3);
        self.now.monotonic_ms.saturating_add(rounds_ms.max(MIN_RETENTION_MS))
    }

    fn prune_oversized_items(&mut self) {
        let (cluster, now_ms) = (self.cluster, self.now.monotonic_ms);
        self.large_rows.oversized.retain(|key, transfer| {
            now_ms < transfer.expires_ms && cluster.table(key.table()).is_some()
        });
    }

    fn report_oversized(&mut self, key: &ItemKey, row_bytes: usize) {
        self.prune_oversized_items();
        let transfer = FailedTransfer { expires_ms: self.large_row_expiry_ms() };
        let oversized = &mut self.large_rows.oversized;
        let has_capacity = oversized.len() < MAX_OVERSIZED_ITEMS || oversized.contains_key(key);
        if has_capacity && oversized.insert(key.clone(), transfer).is_none() {
            let text = format!(
                "the item {key:?} of table {} is too large to transfer ({} MiB), so some replicas \
                 may lack it; see `kinfold cluster status`",
                self.table_name(key.table()),
                row_bytes >> 20
            );
            self.effects.push(Effect::ReportFault { text });
        }
    }
}
