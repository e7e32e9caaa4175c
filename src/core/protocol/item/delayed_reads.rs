//! Delays a read until this node has stored the operations on its item that it has begun.
//!
//! An operation that read the item before a delete or a clear arrived writes back what that removed.
//! The removal's warning must therefore wait for it; see [`ItemOperation::GetAfterOperations`].
//!
//! [`ItemOperation::GetAfterOperations`]: crate::message::ItemOperation::GetAfterOperations

use kinfold_causality::id::{ItemKey, Partition};

use super::envelope::PendingRequestId;
use crate::effect::StoreRequest;
use crate::io::{Io, Job};

/// Maximum number of waiting reads, which accumulate only while the disk is stalled. More are
/// dropped, and time out like those that wait.
const MAX_DELAYED_READS: usize = 1_024;

/// A read of the local row, for a peer or for this node.
#[derive(Debug)]
pub(crate) struct DelayedRead {
    pub job: Job,
    pub partition: Partition,
    pub key: ItemKey,
    pub hash_only: bool,
}

/// The waiting reads, each with the groups that have yet to commit.
#[derive(Default)]
pub(super) struct DelayedReads(Vec<(DelayedRead, Vec<PendingRequestId>)>);

impl DelayedReads {
    /// Submits `read` once each of `groups` has committed or ended.
    pub fn add(&mut self, io: &mut Io<'_>, read: DelayedRead, groups: Vec<PendingRequestId>) {
        if groups.is_empty() {
            submit(io, read);
        } else if self.0.len() < MAX_DELAYED_READS {
            self.0.push((read, groups));
        }
    }

    /// Records that `group` will store nothing more.
    pub fn on_committed(&mut self, io: &mut Io<'_>, group: PendingRequestId) {
        let is_due = |(_, groups): &mut (_, Vec<_>)| {
            groups.retain(|id| *id != group);
            groups.is_empty()
        };
        self.0.extract_if(.., is_due).for_each(|(read, _)| submit(io, read));
    }
}

fn submit(io: &mut Io<'_>, DelayedRead { job, partition, key, hash_only }: DelayedRead) {
    io.store(job, StoreRequest::read(partition, key, &[], hash_only));
}
