//! Serves range scan requests from scan coordinators.
//!
//! Guarantees: the number of pending scans and the rows read by each are bounded. Background scans
//! are charged to the background budget.

use super::super::super::effect::{StoreError, StoreReply, StoreRequest, Stored};
use super::super::super::id::Partition;
use super::super::super::io::{Errand, Io};
use super::super::super::message::Refusal;
use super::super::super::repair::budget::Chore;
use super::super::super::scan::{self, Scan};
use super::{Asker, PeerRequests, What, refusal};

/// Maximum number of pending scans for other nodes. Each holds at most `MAX_SCAN_BYTES` plus one
/// row.
const MAX_SCANS: usize = 512;
/// Soft limit on value bytes read per scan: enough for a hundred typical items.
const MAX_SCAN_BYTES: usize = 256 << 10;
/// Maximum rows visited per scan, including tombstones: a few milliseconds on a reader thread.
const MAX_SCAN_ROWS: usize = 2_048;

impl PeerRequests {
    /// Handles a range scan request from a scan coordinator.
    pub fn on_scan(&mut self, io: &mut Io<'_>, asker: Asker, ask: scan::Ask) {
        let partition = ask.partition;
        let refusal = if !io.cluster.is_filled(partition) {
            // The partition is being rebuilt, so a row not copied yet would be reported as absent.
            Some(Refusal::NotReady("it does not hold its data yet".to_owned()))
        } else if self.scans >= MAX_SCANS && asker.0 != io.me {
            Some(Refusal::Overloaded)
        } else {
            None
        };
        if let Some(refusal) = refusal {
            return tell_rows(io, asker, Err(refusal));
        }
        self.scans += 1;
        let background = ask.background;
        let scan = Scan {
            range: ask.range,
            buckets: ask.buckets,
            reverse: ask.reverse,
            max_rows: MAX_SCAN_ROWS,
            max_live: ask.limit as usize,
            max_bytes: match background {
                true => io.budget.batch_bytes().min(MAX_SCAN_BYTES),
                false => MAX_SCAN_BYTES,
            },
            gapless: true,
            brief: ask.brief,
            urgent: !background,
        };
        let request = StoreRequest::Scan { partition, scan };
        let chore = match (background, ask.brief) {
            (true, false) => Some(Chore::Paging),
            (true, true) => Some(Chore::Reading),
            (false, _) => None,
        };
        let what = What::Scan { partition, chore };
        match background {
            true => self.defer(io, asker, what, request),
            false => self.look_up(io, asker, what, request),
        }
    }
}

/// Converts the store's reply into a scan response. On corruption, schedules a partition scrub so
/// that anti-entropy replaces the row.
pub(super) fn rows_of(
    io: &mut Io<'_>,
    partition: Partition,
    stored: Stored,
) -> Result<scan::Rows, Refusal> {
    match stored {
        Ok(StoreReply::Stretch(rows)) => Ok(rows),
        Ok(other) => unreachable!("rows were asked for, not {other:?}"),
        Err(error) => {
            if matches!(error, StoreError::Corrupt(_)) {
                io.errand(Errand::Suspect(partition));
            }
            Err(refusal(error))
        }
    }
}

pub(super) fn tell_rows(io: &mut Io<'_>, asker: Asker, answer: Result<scan::Rows, Refusal>) {
    io.answer::<scan::Ask>(asker, answer);
}
