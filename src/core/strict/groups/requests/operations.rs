//! Data type operations, which the leader runs in the table's module against the item's latest
//! state.
//!
//! The runtime calls the module asynchronously, so the operations on one item are queued and run
//! one at a time. If another write changes the item meanwhile, the operation is run again on the
//! new state. Only its result is logged. Writes that a module must validate use the same queues.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::ItemKey;

use crate::entry::DedupRecord;
use crate::evaluate::VersionedOperationResult;
use crate::groups::context::{GroupContext, Job, PendingRequest};
use crate::groups::group_core::GroupCore;
use crate::request::{Item, RequestKind};
use crate::validation::{ValidationResult, ValueChange};

/// How a data type module changes an item's state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StateUpdate {
    /// Applies a client's operation.
    Apply(Bytes),
    /// Converts the state for this module version; see [`RequestKind::Migrate`].
    Migrate { module_digest: [u8; 32] },
}

/// An operation for the runtime to run in a data type module.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OperationCall {
    pub key: ItemKey,
    pub update: StateUpdate,
    /// The item's current state and the media type of its value, or `None` if the item does not exist.
    pub state: Option<(Bytes, Arc<str>)>,
    /// An id that is unique among the item's operations, and the cluster time in microseconds since
    /// the Unix epoch.
    pub id_and_timestamp: (u64, u64),
}

/// A request together with the stored state needed to evaluate it.
#[derive(Debug)]
pub(crate) struct LoadedRequest {
    pub pending_request: PendingRequest,
    /// The item as read from the store.
    pub stored_item: Option<Item>,
    pub dedup_record: Option<DedupRecord>,
    /// The job id of the store read, or 0 if there was none. Until this read has ended, newer
    /// writes stay in memory so that they can be merged with its result.
    pub read_job_id: u64,
    /// The change that the table's modules last validated for this request, and their decision.
    pub validation_result: Option<Box<(ValueChange, ValidationResult)>>,
}

/// A write that the table's modules are validating.
#[derive(Debug)]
pub(crate) struct PendingValidation {
    pub leadership_epoch: u64,
    pub loaded_request: LoadedRequest,
    /// The result of the request's operation, if it has one.
    pub module_run: Option<VersionedOperationResult>,
    pub change: ValueChange,
}

impl LoadedRequest {
    /// Wraps a request that holds no store read open and has no stored deduplication record.
    pub fn without_read(pending_request: PendingRequest, stored_item: Option<Item>) -> Self {
        LoadedRequest {
            pending_request,
            stored_item,
            dedup_record: None,
            read_job_id: 0,
            validation_result: None,
        }
    }
}

/// A leader's running and queued data type operations.
#[derive(Debug, Default)]
pub(crate) struct OperationQueues {
    /// The items with an operation running in a module, each with its queued operations.
    queues: BTreeMap<ItemKey, VecDeque<LoadedRequest>>,
}

impl OperationQueues {
    /// Runs the request's operation in the module, or queues it behind the item's running
    /// operation.
    pub fn run_operation(
        &mut self,
        core: &GroupCore,
        ctx: &mut GroupContext,
        loaded_request: LoadedRequest,
        item: Option<&Item>,
    ) {
        let request = &loaded_request.pending_request.request;
        let update = match (&request.kind, request.kind.operation()) {
            (&RequestKind::Migrate { module_digest }, _) => StateUpdate::Migrate { module_digest },
            (_, Some(operation)) => StateUpdate::Apply(operation.clone()),
            (_, None) => return,
        };
        let key = request.key.clone();
        if let Some(queued_operations) = self.queues.get_mut(&key) {
            return queued_operations.push_back(loaded_request);
        }
        let call = OperationCall {
            update,
            state: item.map(|item| {
                (item.state.as_ref().unwrap_or(&item.value).clone(), item.content_type.clone())
            }),
            id_and_timestamp: (core.next_version().0, ctx.cluster_time_us),
            key: key.clone(),
        };
        self.queues.insert(key, VecDeque::new());
        let (leadership_epoch, base_version) =
            (core.leadership_epoch, item.map(|item| item.version));
        ctx.call_module(
            call,
            Job::RunOperation {
                leadership_epoch,
                base_version,
                loaded_request: Box::new(loaded_request),
            },
        );
    }

    /// Validates a write in the table's modules, or queues it behind the item's running module call.
    pub fn run_validator(&mut self, ctx: &mut GroupContext, pending: PendingValidation) {
        let key = &pending.loaded_request.pending_request.request.key;
        if let Some(queue) = self.queues.get_mut(key) {
            return queue.push_back(pending.loaded_request);
        }
        self.queues.insert(key.clone(), VecDeque::new());
        ctx.call_validator(pending);
    }

    /// Marks the item's running operation as finished, and returns the operations queued behind it.
    pub fn finish(&mut self, key: &ItemKey) -> VecDeque<LoadedRequest> {
        self.queues.remove(key).unwrap_or_default()
    }

    /// Returns true if an operation on the item is running in a module.
    pub fn is_running(&self, key: &ItemKey) -> bool {
        self.queues.contains_key(key)
    }

    /// Queues operations behind the item's running operation, if there is one. The operations are
    /// concurrent, so reordering them is harmless.
    pub fn requeue(&mut self, key: &ItemKey, operations: VecDeque<LoadedRequest>) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.extend(operations);
        }
    }
}
