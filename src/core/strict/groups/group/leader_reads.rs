//! Store reads whose result is valid only if leadership has not changed since they began.

use std::collections::BTreeSet;

use kinfold_causality::id::{ItemKey, TableId};

use crate::derived::KeyPrefix;
use crate::groups::context::{GroupContext, PendingRequest};
use crate::groups::group::RaftGroup;
use crate::groups::requests::response_queue::ReadRound;
use crate::groups::requests::{reject, scan};
use crate::request::StrictRequestId;
use crate::storage::{StorageResult, StrictStoreReply};

/// What a leader reads from the store.
#[derive(Debug)]
pub(crate) enum LeaderRead {
    Client(PendingRequest, ClientRead),
    /// A page of the outbox of undelivered global index updates.
    Outbox,
    /// The trim state or the oldest records of a table's history, in order to trim it.
    TrimHistory(TableId),
    /// The next items to delete from a dropped table, with the drop request if a client is waiting.
    DroppedTable(TableId, Option<PendingRequest>),
    /// A corrupt row that no other member has, before it is given up.
    LostRow(ItemKey),
}

/// What a leader reads for a client request.
#[derive(Debug)]
pub(crate) enum ClientRead {
    /// An item, with the ReadIndex round to wait for, or `None` if it uses batched ReadIndex.
    Item(Option<ReadRound>),
    /// A key range, with the transactions known to have committed before the read began.
    Scan(ReadRound, BTreeSet<StrictRequestId>),
    /// A batch of the change feed or of a table's history.
    Changes,
    /// The last record or the trim state of a table's history.
    HistoryEnd(TableId, KeyPrefix),
    /// The item and deduplication record needed to evaluate a write.
    WriteState,
}

impl RaftGroup {
    /// Handles the store's reply to a read that began in `leadership_epoch`. If the result is
    /// stale, discards it and dispatches the waiting request again.
    pub fn on_leader_read(
        &mut self,
        ctx: &mut GroupContext,
        job_id: u64,
        leadership_epoch: u64,
        read: LeaderRead,
        reply: StorageResult,
    ) {
        use ClientRead::{Changes, HistoryEnd, Item, Scan, WriteState};
        use LeaderRead::{Client, DroppedTable, LostRow, Outbox, TrimHistory};

        if let (TrimHistory(_), Ok(StrictStoreReply::Unreadable(_))) = (&read, &reply) {
            self.on_corruption(ctx, None);
        }
        let must_propose = matches!(read, Client(_, WriteState) | DroppedTable(..) | LostRow(_));
        let is_stale = leadership_epoch != self.core.leadership_epoch
            || (must_propose && !self.core.raft.can_serve());

        match (read, reply) {
            // Corruption and timeouts do not depend on leadership.
            (Client(pending, _), Ok(StrictStoreReply::Unreadable(reason))) => {
                self.on_unreadable(ctx, job_id, pending, reason)
            }
            (Client(pending, WriteState), _) if pending.deadline_ms <= ctx.now_ms() => {
                self.reject_late_write(ctx, &pending)
            }

            (Client(pending, _) | DroppedTable(_, Some(pending)), _) if is_stale => {
                self.dispatch_request(ctx, pending)
            }
            _ if is_stale => {}

            (Client(pending, _), Err(error)) => reject(ctx, &pending, error.into()),
            (Client(pending, Item(round)), Ok(reply)) => {
                self.on_item_read(ctx, pending, round, reply)
            }
            (Client(pending, Scan(round, committed_txns)), Ok(reply)) => {
                if let StrictStoreReply::ScanPage(page) = reply {
                    let proposer = &mut self.proposer();
                    scan::complete_scan_page(proposer, ctx, pending, round, (page, committed_txns));
                }
            }
            (Client(pending, Changes), Ok(reply)) => self.on_changes_read(ctx, pending, reply),
            (Client(pending, HistoryEnd(table, prefix)), Ok(reply)) => self
                .history_ends
                .on_store_reply(&mut self.core, ctx, pending, (table, prefix), reply),
            (Client(pending, WriteState), Ok(reply)) => {
                // The evaluation ends this read, which must stay open during a module call.
                self.on_write_state_read(ctx, job_id, pending, reply);
                return self.execute_actions(ctx);
            }
            (LostRow(key), reply) => self.on_lost_row_read(ctx, key, &reply),
            (Outbox, reply) => self.on_outbox_page_read(ctx, reply),
            (TrimHistory(table), reply) => {
                let (trimmer, mut proposer) = self.trimmer_and_proposer();
                trimmer.on_store_reply(&mut proposer, ctx, table, reply.ok());
            }
            (DroppedTable(table, pending), reply) => {
                self.purge.on_scanned(&mut self.core, ctx, table, pending, reply)
            }
        }
        self.core.overlay.end_read(job_id);
        self.execute_actions(ctx);
    }
}
