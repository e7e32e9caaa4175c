//! The transitions of a write that waits for a [group](crate::item::group_commit), or is its member.

use std::mem;
use std::sync::Arc;

use kinfold_causality::siblings::SiblingSet;

use super::{Ack, Next, SharedState, Stage, Write};
use crate::io::Io;
use crate::item::claims::lease_ms;
use crate::item::envelope::{PendingRequestId, Target};
use crate::item::operations::Operation;
use crate::item::replication::{Plan, unknown_ring};
use crate::message::{Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::AppliedWrite;

/// Maximum compare-and-swap attempts for a merge or an operation that conflicts with other
/// coordinators. After that, the write or the operation's result is stored as a sibling.
const MAX_SWAP_ATTEMPTS: u32 = 8;
/// Maximum number of attempts before a CRDT operation is rejected. Rarely reached, because the
/// request usually times out first.
const MAX_OPERATION_ATTEMPTS: u32 = 256;

impl Write {
    pub fn is_queued(&self) -> bool {
        matches!(self.stage, Stage::Queued)
    }

    /// Returns the write's group, or `None` if it is not a member.
    pub fn group(&self) -> Option<PendingRequestId> {
        match self.stage {
            Stage::InGroup { group, .. } => Some(group),
            _ => None,
        }
    }

    /// Returns the write's operation on a data type, or `None` if it is a put, delete or restore.
    pub fn operation(&self) -> Option<Operation<'_>> {
        Operation::new(&self.change, &self.envelope.target)
    }

    /// Returns what the module applies for this write: its operation, or the `clear` that stands for a delete.
    pub fn module_operation(&self) -> Operation<'_> {
        self.operation()
            .unwrap_or_else(|| Operation::clear_for_delete(&self.change, &self.envelope.target))
    }

    /// Returns whether this is an operation whose retries the table's module detects.
    pub fn is_deduplicated_by_module(&self, io: &Io<'_>) -> bool {
        self.operation().is_some_and(|operation| operation.is_deduplicated_by_module(io))
    }

    /// Returns whether the write's group runs an [attempt](crate::item::attempt). That needs a key, and
    /// quorums that include another replica.
    pub fn is_proposed(&self) -> bool {
        let target = &self.envelope.target;
        let bug = if self.change.reads_item() {
            PlantedBug::OperationStoredLocallyFirst
        } else {
            PlantedBug::MergeStoredLocallyFirst
        };
        self.change.idempotency.is_some()
            && target.r.min(target.w) > 1
            && !target.is_read_optional()
            && !is_planted(bug)
    }

    /// Returns whether at most one attempt is stored, whichever nodes coordinate them.
    pub fn is_exactly_once(&self) -> bool {
        let target = &self.envelope.target;
        self.is_proposed() && 2 * target.r > target.table.replicas.read()
    }

    /// Returns whether this is an operation that has conflicted so often that it is now stored beside
    /// the writes of other coordinators.
    pub fn is_starving(&self) -> bool {
        self.change.reads_item() && self.conflict_count + 1 >= MAX_SWAP_ATTEMPTS
    }

    /// Returns whether one read and one write can serve both writes, and still detect their retries.
    pub fn can_share_commit(&self, io: &Io<'_>, other: &Write) -> bool {
        // Without a proposal or the module's help, replicas can drop a duplicate operation only if it
        // is the sole new write in its version.
        let is_groupable = |write: &Write| {
            write.change.idempotency.is_none()
                || !write.change.reads_item()
                || write.is_proposed()
                || write.is_deduplicated_by_module(io)
        };
        let needs = |write: &Write| {
            let target = &write.envelope.target;
            (
                Arc::as_ptr(&target.table),
                target.r,
                target.w,
                target.strict_quorum,
                write.change.reads_item(),
                write.change.reads_item() && write.is_proposed(),
            )
        };
        needs(self) == needs(other) && is_groupable(self) && is_groupable(other)
    }

    pub fn on_queued(&mut self) {
        self.stage = Stage::Queued;
    }

    pub fn on_joined(&mut self, group: PendingRequestId) {
        assert!(matches!(self.stage, Stage::Idle | Stage::Queued), "the write is in progress");
        self.stage = Stage::InGroup { group, ack: None, is_submitted: false };
    }

    /// Records that the group's row includes the write.
    pub fn on_planned(&mut self, new_ack: Ack) {
        let Stage::InGroup { ack: ack @ None, .. } = &mut self.stage else {
            unreachable!("a member is applied once");
        };
        *ack = Some(new_ack);
    }

    /// Records that the group's row is being stored. Returns the payload bytes, which stay in memory
    /// until the slowest replica has responded to the group.
    pub fn on_submitted(&mut self) -> usize {
        let Stage::InGroup { ack: Some(_), is_submitted, .. } = &mut self.stage else {
            unreachable!("only a planned member is submitted");
        };
        *is_submitted = true;
        mem::take(&mut self.payload_bytes)
    }

    /// Responds to a member whose group has reached its quorum.
    pub fn on_group_quorum(&mut self, io: &mut Io<'_>) -> Next {
        let Stage::InGroup { ack: Some(ack), is_submitted: true, .. } =
            mem::replace(&mut self.stage, Stage::Idle)
        else {
            unreachable!("only a submitted member has a quorum");
        };
        self.stage = Stage::Stored { replication: None, ack };
        self.acknowledge(io);
        Next::Wait
    }

    /// Leaves the group, and discards the response that it has planned.
    pub fn leave_group(&mut self) {
        assert!(self.group().is_some(), "the write is not a member");
        self.stage = Stage::Idle;
    }

    /// Retries a former member whose group has conflicted with another coordinator.
    pub fn on_conflict(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Next {
        self.conflict_count += 1;
        if !self.change.reads_item() && self.conflict_count >= MAX_SWAP_ATTEMPTS {
            self.store_unmerged(io, shared)
        } else if self.conflict_count >= MAX_OPERATION_ATTEMPTS {
            self.reject(io, Rejection::Overloaded)
        } else {
            Next::JoinGroup
        }
    }

    /// Records that another replica may have the write, whatever its response.
    pub fn mark_possibly_applied(&mut self) {
        self.routing.may_be_applied = true;
    }

    /// Makes a former member wait for another attempt to finish, or to lose its lease. The delay
    /// is random, so that two such attempts do not block each other again.
    pub fn back_off(&mut self, io: &mut Io<'_>) -> Next {
        let Target { table, partition, .. } = &self.envelope.target;
        let lease_ms = lease_ms(io.cluster, table.id, *partition);
        self.envelope.set_timer(io.now.monotonic_ms + lease_ms + (io.rng)() % (lease_ms / 2));
        self.stage = Stage::BackingOff;
        self.mark_possibly_applied();
        Next::Wait
    }

    /// Stores a former member as an additional sibling. Accepting the write takes priority over
    /// keeping the sibling count below the merge threshold.
    pub fn store_unmerged(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Next {
        self.envelope.rearm_hedge(io);
        self.store(io, shared, false)
    }

    /// Replicates `set`, which has this former member's write already, and then responds.
    pub fn store_duplicate(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        set: SiblingSet,
    ) -> Next {
        self.mark_possibly_applied();
        let Some(plan) = Plan::new(io, &self.envelope.target) else {
            return self.fail(io, shared, unknown_ring());
        };
        let key = self.change.idempotency.expect("only a keyed write has duplicates");
        let ack = match self
            .operation()
            .map(|operation| operation.context_after_retry(key, set.context()))
        {
            Some(Some(context)) => Ack::Ready(Response::Written { context }),
            Some(None) => Ack::Duplicate,
            None => self.ack_for(&AppliedWrite::of_retry(set.clone(), key)),
        };
        self.envelope.rearm_hedge(io);
        self.sync(io, plan, set, ack);
        Next::Wait
    }
}
