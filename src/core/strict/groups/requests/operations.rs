//! Data type operations, which the leader runs in the table's module against the item's latest
//! state.
//!
//! The runtime calls the module asynchronously, so the operations on one item are queued and run
//! one at a time. If another write changes the item meanwhile, the operation is run again on the
//! new state. Only its result is logged.

use std::collections::VecDeque;

use bytes::Bytes;
use kinfold_causality::id::ItemKey;

use crate::entry::DedupRecord;
use crate::evaluate::{OperationResult, OperationRun};
use crate::groups::RaftGroups;
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group::RaftGroup;
use crate::request::Item;

/// An operation for the runtime to run in a data type module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OperationCall {
    pub key: ItemKey,
    pub operation: Bytes,
    /// The item's current state, or `None` if the item does not exist.
    pub state: Option<Bytes>,
    /// An id that is unique among the item's operations, and the cluster time in microseconds since
    /// the Unix epoch.
    pub event: (u64, u64),
}

/// A request together with the stored state needed to evaluate it.
#[derive(Debug)]
pub(crate) struct LoadedRequest {
    pub pending: PendingRequest,
    /// The item as read from the store.
    pub stored_item: Option<Item>,
    pub dedup_record: Option<DedupRecord>,
    /// The job id of the store read, or 0 if there was none. The in-memory overlay of recent writes
    /// retains later writes until this read has ended.
    pub read_job: u64,
}

impl LoadedRequest {
    /// Wraps a request that holds no store read open and has no stored deduplication record.
    pub fn without_read(pending: PendingRequest, stored_item: Option<Item>) -> Self {
        LoadedRequest { pending, stored_item, dedup_record: None, read_job: 0 }
    }
}

impl RaftGroup {
    /// Runs the request's operation in the module, or queues it behind the item's running
    /// operation.
    pub(super) fn run_operation(
        &mut self,
        ctx: &mut GroupContext,
        loaded_request: LoadedRequest,
        item: Option<&Item>,
    ) {
        let request = &loaded_request.pending.request;
        let Some(operation) = request.kind.operation() else {
            return;
        };
        let key = request.key.clone();
        if let Some(queued_operations) = self.operation_queues.get_mut(&key) {
            return queued_operations.push_back(loaded_request);
        }
        let call = OperationCall {
            operation: operation.clone(),
            state: item.map(|item| item.state.as_ref().unwrap_or(&item.value).clone()),
            event: (self.core.next_version().0, ctx.time_us),
            key: key.clone(),
        };
        self.operation_queues.insert(key, VecDeque::new());
        let (epoch, base_version) = (self.core.epoch, item.map(|item| item.version));
        ctx.call_module(
            call,
            Job::RunOperation { epoch, base_version, loaded: Box::new(loaded_request) },
        );
    }

    /// Evaluates a request with its module result, and starts the item's next queued operation.
    pub(super) fn on_operation_result(
        &mut self,
        ctx: &mut GroupContext,
        epoch: u64,
        loaded_request: LoadedRequest,
        module_run: &OperationRun,
    ) {
        let key = loaded_request.pending.request.key.clone();
        let mut queued_operations = self.operation_queues.remove(&key).unwrap_or_default();
        if epoch != self.core.epoch {
            for loaded_request in std::iter::once(loaded_request).chain(queued_operations) {
                self.core.overlay.end_read(loaded_request.read_job);
                self.dispatch_request(ctx, loaded_request.pending);
            }
            return self.execute_actions(ctx);
        }
        if loaded_request.pending.deadline_ms > ctx.now_ms() {
            self.evaluate_request(ctx, loaded_request, Some(module_run));
        } else {
            self.core.overlay.end_read(loaded_request.read_job);
        }
        while !self.operation_queues.contains_key(&key)
            && let Some(next) = queued_operations.pop_front()
        {
            self.evaluate_request(ctx, next, None);
        }
        if let Some(queue) = self.operation_queues.get_mut(&key) {
            // Requeue the remaining operations. The operations are concurrent, so reordering them
            // is harmless.
            queue.extend(queued_operations);
        }
        self.execute_actions(ctx);
    }
}

impl RaftGroups {
    /// Passes the result of a module call to the group that requested it.
    pub(crate) fn on_operation_finished(&mut self, job: u64, result: OperationResult) {
        if let Some(Job::RunOperation { epoch, base_version, loaded: loaded_request }) =
            self.ctx.jobs.remove(&job)
        {
            let partition = loaded_request.pending.request.partition;
            let module_run = OperationRun { base_version, result };
            self.with_group(partition, |group, ctx| {
                group.on_operation_result(ctx, epoch, *loaded_request, &module_run);
            });
        }
    }
}
