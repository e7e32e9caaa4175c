//! Serves range scan requests from scan coordinators.
//!
//! Guarantees: the number of pending scans and the rows read by each are bounded. Background scans
//! are charged to the background budget.

use kinfold_causality::id::Partition;
use kinfold_causality::limits::Limit;

use super::{PeerRequestHandler, PendingOperation, RequestSender};
use crate::effect::{StoreRequest, StoreResult};
use crate::io::Io;
use crate::message::Rejection;
use crate::repair::budget::BackgroundTask;
use crate::scan::{self, StoreScan};

/// Maximum number of pending scans for other nodes. Each holds at most `MAX_SCAN_BYTES` plus one
/// row.
const MAX_PENDING_SCANS: usize = 512;
/// Soft limit on value bytes read per scan: enough for a hundred typical items.
const MAX_SCAN_BYTES: usize = 256 << 10;
/// Maximum rows visited per scan, including tombstones: a few milliseconds on a reader thread.
const MAX_SCAN_ROWS: usize = 2_048;

impl PeerRequestHandler {
    /// Handles a range scan request from a scan coordinator.
    pub fn on_scan(
        &mut self,
        io: &mut Io<'_>,
        sender: RequestSender,
        scan_request: scan::ScanRequest,
    ) {
        let partition = scan_request.partition;
        let table = scan_request.range.first_table();
        let rejection =
            if !table.is_some_and(|table| io.cluster.has_complete_replica(table, partition)) {
                // Reject scans of a partition that is being rebuilt: a row not copied yet would be
                // reported as absent.
                Some(Rejection::NotReady("the replica does not hold its data yet".to_owned()))
            } else if self.pending_scans >= MAX_PENDING_SCANS && sender.0 != io.me {
                Some(Rejection::Overloaded)
            } else {
                None
            };
        if let Some(rejection) = rejection {
            return send_scan_response(io, sender, Err(rejection));
        }
        self.pending_scans += 1;
        let is_background = scan_request.background;
        let scan = StoreScan {
            range: scan_request.range,
            buckets: scan_request.buckets,
            reverse: scan_request.reverse,
            max_rows: Limit::RangeScanRows.or(MAX_SCAN_ROWS),
            max_live_rows: scan_request.limit as usize,
            max_bytes: if is_background {
                io.budget.batch_bytes().min(MAX_SCAN_BYTES)
            } else {
                MAX_SCAN_BYTES
            },
            stop_at_corruption: true,
            hashes_only: scan_request.hashes_only,
            high_priority: !is_background,
        };
        let request = StoreRequest::Scan { partition, scan };
        let background_task = match (is_background, scan_request.hashes_only) {
            (true, false) => Some(BackgroundTask::BackgroundScan),
            (true, true) => Some(BackgroundTask::PeerRead),
            (false, _) => None,
        };
        let operation = PendingOperation::Scan { partition, background_task };
        if is_background {
            self.defer_request(io, sender, operation, request)
        } else {
            self.submit_to_store(io, sender, operation, request)
        }
    }
}

/// Converts the store's reply into a scan response. On corruption, has anti-entropy replace the
/// row.
pub(super) fn scan_response(
    io: &mut Io<'_>,
    partition: Partition,
    store_reply: StoreResult<scan::ScanResponse>,
) -> Result<scan::ScanResponse, Rejection> {
    store_reply.map_err(|error| {
        io.reload_trees_if_corrupt(partition, &error);
        Rejection::from(error)
    })
}

pub(super) fn send_scan_response(
    io: &mut Io<'_>,
    sender: RequestSender,
    response: Result<scan::ScanResponse, Rejection>,
) {
    let response = response.and_then(|batch| {
        for row in &batch.rows {
            if let Some(set) = &row.set {
                io.check_row_size(sender.0, &row.key, set)?;
            }
        }
        Ok(batch)
    });
    io.send_response::<scan::ScanRequest>(sender, response);
}
