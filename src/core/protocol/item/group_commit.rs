//! Group commit: the requests that wait for an item's lock share one quorum read, one local commit
//! and one quorum write.
//!
//! A group consists of either [operations](super::operations) or writes that need a
//! [merge](super::merge); an uncontended request is a group of one. The group runs as an internal
//! request that holds the lock and has the latest deadline of its *members*. A group never retries:
//! after a conflict, its members return to the front of the queue and form a new one.
//!
//! Guarantees: the members are fixed before the read begins, so each sees what its own read would
//! have seen. Each keeps its own result, validation and idempotency key, and none is submitted to
//! the store after its own deadline. No response reveals a state that is not yet stored.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::replica::LastMintedDot;
use kinfold_causality::siblings::SiblingSet;

use super::{ItemCoordinator, PendingRequest, PendingRequestId, RequestOrigin, RequestStage};
use crate::effect::{StoreError, StoreRequest};
use crate::io::{Io, Job};
use crate::message::{ItemRequest, MAX_GROUP_SIZE, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{Mutation, Row};

/// Maximum total payload of a group with several members. Larger writes gain little from sharing a
/// commit, and merging them at once could exceed the limits of one module call.
const MAX_GROUP_BYTES: usize = 64 << 10;
/// Maximum compare-and-swap attempts for a merge or an operation that conflicts with other
/// coordinators. After that, the write or the operation's result is stored as a sibling.
const MAX_SWAP_ATTEMPTS: u32 = 8;
/// Maximum number of attempts before a CRDT operation is rejected. Rarely reached, because the
/// request usually times out first.
const MAX_OPERATION_ATTEMPTS: u32 = 256;
/// The first format version whose reads can look up several idempotency keys.
pub(super) const GROUP_READ_MIN_VERSION: u32 = 8;

/// The state of a group commit.
#[derive(Default)]
pub(super) struct Group {
    /// The members that `row` does not include yet, oldest first.
    pub waiting: VecDeque<PendingRequestId>,
    /// The members whose response is valid once `row` is stored, oldest first.
    pub planned: Vec<PendingRequestId>,
    /// The idempotency keys of all members.
    pub keys: Vec<IdempotencyRecord>,
    /// The keys and timestamps of the writes in `row`, whose context may be too small for all.
    pub applied_keys: Vec<(IdempotencyRecord, u64)>,
    /// Hashes of the keys that another coordinator has [claimed](super::retries).
    pub contested_keys: BTreeSet<u64>,
    /// The last dot of the item's [retry actor](super::retries) in `row`.
    pub retry_dot: Option<LastMintedDot>,
    /// Whether the group started with several members.
    pub is_contended: bool,
    /// Whether the members are operations that the module deduplicates.
    pub module_deduplicates: bool,
    /// Whether other replicas were asked for `keys` before a merge.
    pub has_looked_up_keys: bool,
    /// Whether the group continues without its quorum read, so that a member may be an unnoticed
    /// retry.
    pub has_abandoned_read: bool,
    /// The result of the quorum read, until it is joined with the local row.
    pub quorum_state: SiblingSet,
    /// The wall clock before the read began.
    pub started_at_us: u64,
    /// When the local row was read, on the monotonic clock.
    pub loaded_at_ms: u64,
    /// The local row as it was read.
    pub base_row: Row,
    /// The local row, joined with the quorum read and updated by the planned members.
    pub row: Row,
}

impl PendingRequest {
    /// Returns the state of a request that runs a group.
    pub(super) fn group_mut(&mut self) -> &mut Group {
        self.group.as_mut().expect("only a group reaches this stage")
    }

    /// Returns whether retries of this request are still detected if it shares a commit.
    fn is_groupable(&self, io: &Io<'_>) -> bool {
        // Without the module's help, replicas can drop a duplicate operation only if it is the sole
        // new write in its version.
        self.item.idempotency.is_none()
            || io.cluster.membership.all_support_format(GROUP_READ_MIN_VERSION)
                && (!self.item.operation.is_operation() || self.is_deduplicated_by_module(io))
    }

    /// Returns whether one read and one write can serve both requests.
    fn can_share_with(&self, other: &PendingRequest) -> bool {
        let needs = |item: &ItemRequest| {
            (item.r, item.w, item.strict_quorum, item.operation.is_operation())
        };
        Arc::ptr_eq(&self.table, &other.table) && needs(&self.item) == needs(&other.item)
    }
}

impl ItemCoordinator {
    /// Starts a group with request `first` and those queued behind it, or queues that request if
    /// the item is locked.
    pub(super) fn start_group(&mut self, io: &mut Io<'_>, first: PendingRequestId) {
        if !self.check_deadline(io, first) || !self.lock_item(io, first) {
            return;
        }
        let mut group = Box::new(Group { started_at_us: io.now.wall_us, ..Group::default() });
        let id = PendingRequestId(io.next_id());
        let (mut started_ms, mut deadline_ms) = (io.now.monotonic_ms, 0);
        for member_id in [first].into_iter().chain(self.take_compatible_waiters(io, first)) {
            let Some(member) = self.requests.get_mut(&member_id) else { continue };
            member.stage = RequestStage::InGroup { group: id, is_submitted: false };
            started_ms = started_ms.min(member.started_ms);
            deadline_ms = deadline_ms.max(member.deadline_ms);
            group.module_deduplicates |= member.is_deduplicated_by_module(io);
            group.keys.extend(member.item.idempotency);
            group.waiting.push_back(member_id);
        }
        group.is_contended = group.waiting.len() > 1;
        if group.module_deduplicates {
            group.contested_keys.extend(self.key_claims.claim(io.me, &group.keys));
        }

        // Pass the lock to the request that runs the group.
        let Some(first) = self.requests.get(&first) else { return };
        let timeout_ms = deadline_ms - io.now.monotonic_ms;
        let item = ItemRequest { timeout_ms, idempotency: None, ..first.item.clone() };
        let mut request = PendingRequest::new(io, RequestOrigin::Group, item, first.table.clone());
        request.started_ms = started_ms;
        request.cas_attempts = first.cas_attempts;
        self.item_locks.get_mut(&request.item.key).expect("the item is locked").holder = id;
        request.group = Some(group);
        let is_operation = request.item.operation.is_operation();
        self.insert_request(io, id, request);
        if is_operation {
            self.read_for_operations(io, id);
        } else {
            self.read_for_merge(io, id);
        }
    }

    /// Removes and returns the requests at the front of the item's queue that can join `first`.
    fn take_compatible_waiters(
        &mut self,
        io: &Io<'_>,
        first: PendingRequestId,
    ) -> Vec<PendingRequestId> {
        let Some(first) = self.requests.get(&first) else { return Vec::new() };
        let lock = self.item_locks.get_mut(&first.item.key).expect("the item is locked");
        let waiters = &mut lock.waiters;
        if waiters.is_empty() || !first.is_groupable(io) {
            return Vec::new();
        }
        let max_size = if first.item.operation.is_operation() {
            MAX_GROUP_SIZE
        } else {
            // Each write is one more sibling in the module's input.
            MAX_GROUP_SIZE.min(first.table.definition.max_siblings as usize / 2)
        };
        let key_hash =
            |request: &PendingRequest| request.item.idempotency.map(IdempotencyRecord::key_hash);
        let mut key_hashes: BTreeSet<u64> = key_hash(first).into_iter().collect();
        let mut bytes = first.item.operation.size_bytes();
        let candidates = waiters.iter().take(max_size.saturating_sub(1));
        let joining = candidates.map_while(|id| self.requests.get(id)).take_while(|waiter| {
            bytes += waiter.item.operation.size_bytes();
            bytes <= MAX_GROUP_BYTES
                && waiter.group.is_none()
                && waiter.can_share_with(first)
                && waiter.is_groupable(io)
                // A second attempt waits for the next group, which finds the first one's key.
                && key_hash(waiter).is_none_or(|hash| key_hashes.insert(hash))
        });
        let count = joining.count();
        waiters.drain(..count).collect()
    }

    /// Reads the local row for a group, once it has the lock. `quorum_state` is the result of its
    /// quorum read, if any.
    pub(super) fn load_row(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        quorum_state: SiblingSet,
    ) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.quorum_read = None;
        request.group_mut().quorum_state = quorum_state;
        if self.lock_item(io, id) {
            self.read_local_row(io, id);
        }
    }

    /// Reads the local row for a group that holds the lock.
    pub(super) fn read_local_row(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        if is_planted(PlantedBug::LateRequestSharesRead) {
            self.add_late_members(io, id);
        }
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.start_job(RequestStage::LoadingRow);
        let (partition, key) = (request.item.partition, request.item.key.clone());
        let read = StoreRequest::read(partition, key, request.keys_to_look_up(), false);
        io.store(Job::CoordinatorRead(id), read);
    }

    /// Implements [`PlantedBug::LateRequestSharesRead`].
    fn add_late_members(&mut self, io: &Io<'_>, id: PendingRequestId) {
        let late_members = self.take_compatible_waiters(io, id);
        if let Some(request) = self.requests.get_mut(&id) {
            request.group_mut().waiting.extend(late_members);
        }
    }

    /// Applies the members of a group, once its local row has been read.
    pub(super) fn on_row_loaded(&mut self, io: &mut Io<'_>, id: PendingRequestId, base_row: Row) {
        if !self.check_deadline(io, id) {
            return;
        }
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.has_pending_job = false;
        request.stage = RequestStage::AwaitingReplicas;
        let group = request.group_mut();
        group.loaded_at_ms = io.now.monotonic_ms;
        group.row = base_row.clone();
        group.row.set.sync(&std::mem::take(&mut group.quorum_state));
        group.base_row = base_row;
        if request.item.operation.is_operation() {
            self.apply_operations(io, id);
        } else if !self.look_up_missed_keys(io, id) {
            self.merge_writes(io, id);
        }
    }

    /// Submits a group's row to the store. The members that it does not include return to the queue.
    pub(super) fn commit_group(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let group = request.group_mut();
        let (planned, waiting) = (group.planned.clone(), std::mem::take(&mut group.waiting));
        self.requeue(waiting.into());
        let is_in_time = planned.iter().all(|member| self.check_deadline(io, *member))
            || is_planted(PlantedBug::GroupIgnoresDeadlines);
        if planned.is_empty() || !is_in_time {
            return self.restart_group(io, id);
        }
        // Select the replicas only now, since nodes may have gone up or down while the module ran.
        if !self.plan_replication_or_fail(io, id) {
            return;
        }

        // The payload stays in memory until the slowest replica has responded.
        let mut payload_bytes = 0;
        for member in planned {
            let Some(member) = self.requests.get_mut(&member) else { continue };
            member.stage = RequestStage::InGroup { group: id, is_submitted: true };
            payload_bytes += std::mem::take(&mut member.payload_bytes);
        }
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.payload_bytes = payload_bytes;
        request.start_job(RequestStage::StoringGroup);
        let limits = io.cluster.context_limits(&request.item.key);
        let update = StoreRequest::Update {
            partition: request.item.partition,
            key: request.item.key.clone(),
            mutation: group_mutation(request, limits),
            hints: request.hint_targets.clone(),
        };
        io.store(Job::CoordinatorWrite(id), update);
    }

    /// Replicates a group's row after the local commit.
    pub(super) fn on_group_stored(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        let group = request.group_mut();
        let set = std::mem::take(&mut group.row).set;
        if let Some(retry_dot) = group.retry_dot {
            self.retry_actors.record(&request.item.key, retry_dot);
        }
        self.key_claims.release(set.context());
        self.replicate(io, id, set);
    }

    /// Retries the members of a group whose row was changed concurrently.
    pub(super) fn on_conflict(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let mut retrying = Vec::new();
        for member_id in self.take_members(id) {
            let Some(member) = self.requests.get_mut(&member_id) else { continue };
            member.cas_attempts += 1;
            if !member.item.operation.is_operation() && member.cas_attempts >= MAX_SWAP_ATTEMPTS {
                self.store_unmerged(io, member_id);
            } else if member.cas_attempts >= MAX_OPERATION_ATTEMPTS {
                self.reject(io, member_id, Rejection::Overloaded);
            } else {
                retrying.push(member_id);
            }
        }
        self.requeue(retrying);
        self.remove_request(io, id);
    }

    /// Ends a group that has stored nothing, and returns its members to the queue.
    fn restart_group(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let members = self.take_members(id);
        self.requeue(members);
        self.remove_request(io, id);
    }

    /// Ends a group after a local store failure. Each member may try another coordinator.
    pub(super) fn fail_group(&mut self, io: &mut Io<'_>, id: PendingRequestId, error: &StoreError) {
        for member in self.take_members(id) {
            self.fail_write(io, member, error.clone());
        }
        self.remove_request(io, id);
    }

    /// Sends a group's failure to all its members.
    pub(super) fn respond_to_members(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        response: &Response,
    ) {
        for member in self.take_members(id) {
            self.respond_once(io, member, response.clone());
            self.remove_if_finished(io, member);
        }
    }

    /// Completes the members of a group that has reached its write quorum.
    pub(super) fn complete_members(&mut self, io: &mut Io<'_>, id: PendingRequestId) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        request.has_responded = true;
        for member in std::mem::take(&mut request.group_mut().planned) {
            self.on_write_quorum(io, member);
            self.remove_if_finished(io, member);
        }
    }

    /// Removes all members from a group and discards their planned responses. Returns them oldest
    /// first.
    pub(super) fn take_members(&mut self, id: PendingRequestId) -> Vec<PendingRequestId> {
        let Some(request) = self.requests.get_mut(&id) else { return Vec::new() };
        let group = request.group_mut();
        let members: Vec<_> = group.planned.drain(..).chain(group.waiting.drain(..)).collect();
        for member in &members {
            if let Some(member) = self.requests.get_mut(member) {
                member.stage = RequestStage::AwaitingReplicas;
                member.success_response = None;
            }
        }
        members
    }
}

/// Builds the mutation that stores a group's row.
///
/// A compare-and-swap leaves a single version, but rarely succeeds while peers write the item too.
/// The row is then joined with the current one, and their writes remain as siblings.
fn group_mutation(request: &mut PendingRequest, limits: ContextLimits) -> Mutation {
    let is_starving =
        request.item.operation.is_operation() && request.cas_attempts + 1 >= MAX_SWAP_ATTEMPTS;
    let group = request.group_mut();
    let base_row = std::mem::take(&mut group.base_row);
    if !group.is_contended && !is_starving && !group.has_abandoned_read {
        return Mutation::Replace { expected: base_row.set.hash(), row: group.row.clone() };
    }
    // Exceed the context's limit, so that each replica's store evicts the oldest keys and retains them.
    if !is_planted(PlantedBug::GroupKeysDropped) {
        for &(key, written_at_us) in &group.applied_keys {
            group.row.set.record_idempotency_key(key, written_at_us);
        }
    }
    Mutation::Join { last_minted: base_row.last_minted, planned: group.row.clone(), limits }
}
