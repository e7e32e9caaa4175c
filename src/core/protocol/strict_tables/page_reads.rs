//! Delays the reads of Raft snapshot pages, so that they stay within the node's transfer rate and
//! background budget.
//!
//! Guarantees: reads start in the order of their requests, and each gets one reply.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::Partition;
use kinfold_strict::storage::{
    SnapshotCursor, StorageResult, StrictStoreReply, StrictStoreRequest,
};

use crate::effect::StoreRequest;
use crate::io::{Io, Job};
use crate::repair::budget::{BackgroundTask, StepTiming};

/// Maximum number of reads that wait or run: those of eight nodes that rebuild from this one.
const MAX_PAGE_READS: usize = 128;

/// A request of the Raft groups for a page.
pub(super) struct PageRead {
    pub job: u64,
    pub group: Partition,
    pub from: SnapshotCursor,
    pub max_bytes: usize,
}

/// The page reads that wait or run.
#[derive(Default)]
pub(super) struct PageReads {
    waiting: VecDeque<PageRead>,
    /// When each running read started, by the Raft groups' job id.
    started_ms: BTreeMap<u64, u64>,
}

impl PageReads {
    /// Starts a read as soon as that is allowed. Returns false if there are too many.
    pub fn submit(&mut self, io: &mut Io<'_>, read: PageRead) -> bool {
        let is_accepted = self.waiting.len() + self.started_ms.len() < MAX_PAGE_READS;
        self.waiting.extend(is_accepted.then_some(read));
        self.tick(io);
        is_accepted
    }

    /// Starts the waiting reads that the budget allows.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let now_ms = io.now.monotonic_ms;
        while let Some(PageRead { job, group, from, max_bytes }) = self
            .waiting
            .pop_front_if(|_| io.budget.may_start_step(BackgroundTask::RebuildRead, now_ms))
        {
            io.budget.start_step(BackgroundTask::RebuildRead, now_ms);
            self.started_ms.insert(job, now_ms);
            let max_bytes = max_bytes.min(io.budget.batch_bytes());
            let request = StrictStoreRequest::ReadSnapshotPage { group, from, max_bytes };
            io.store(Job::Strict(job), StoreRequest::Strict(request));
        }
    }

    /// Charges the budget if `job` is a page read.
    pub fn on_reply(&mut self, io: &mut Io<'_>, job: u64, reply: &StorageResult) {
        let Some(started_ms) = self.started_ms.remove(&job) else {
            return;
        };
        let (row_count, bytes) = match reply {
            Ok(StrictStoreReply::SnapshotPage(page)) => (page.items.len(), page.size_bytes()),
            _ => (0, 0),
        };
        let timing = StepTiming { started_ms, now_ms: io.now.monotonic_ms };
        io.budget.finish_step(BackgroundTask::RebuildRead, row_count, bytes, timing);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::tests::test_node::TestNode;

    #[test]
    fn reads_wait_for_the_transfer_rate_and_are_bounded() {
        let (mut node, mut reads) = (TestNode::new(), PageReads::default());
        node.node_state.budget.set_transfer_rate(1_600);
        node.node_state.budget.sent.charge(1_600, 0);
        let accepted_jobs = (0..2 * MAX_PAGE_READS as u64).filter(|&job| {
            let (group, from) = (Partition(0), SnapshotCursor::StateOnly);
            reads.submit(&mut node.io(), PageRead { job, group, from, max_bytes: 1 << 20 })
        });
        assert_eq!(accepted_jobs.count(), MAX_PAGE_READS);
        assert!(node.take_store_requests().is_empty());

        node.advance_time(1_000);
        reads.tick(&mut node.io());
        assert!(matches!(
            node.take_store_requests()[0],
            (
                Job::Strict(0),
                StoreRequest::Strict(StrictStoreRequest::ReadSnapshotPage { max_bytes: 100, .. })
            )
        ));
    }
}
