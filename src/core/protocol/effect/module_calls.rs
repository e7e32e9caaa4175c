//! Requests to a table's WASM module, and its responses.

use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::dot::Dot;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::Version;
use kinfold_cluster::catalog::{Digest, ModuleOptions, Table};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::editing::EditBase;
use crate::editing::documents::WriteReport;

/// How many times larger than the stored values their merge or view may be. A compact state, such as
/// a bitmap, can have a much larger view.
const MAX_READ_EXPANSION: u64 = 64;
/// Maximum size of a merge or view. It fits the siblings of six isolated replicas.
const MAX_READ_OUTPUT_BYTES: u64 = 256 << 20;

/// A sibling as it is passed to a reconciler.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModuleSibling {
    /// The sibling's own dot (write id) or, for a merge result, the dot of the newest merged
    /// sibling.
    pub dot: Dot,
    pub version: Version,
}

impl ModuleSibling {
    /// Returns the size of the value, or 0 for a tombstone.
    pub fn value_bytes(&self) -> usize {
        self.version.value.as_ref().map_or(0, Bytes::len)
    }
}

/// A call to a table's module: merge the siblings and, for a CRDT, optionally apply an operation
/// and render the result. Each call runs in a fresh instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ModuleRequest {
    pub digest: Digest,
    /// The table's name.
    pub table: Arc<str>,
    /// The table's `reconciler_options`.
    pub options: Option<ModuleOptions>,
    pub key: ItemKey,
    /// The siblings in dot order; empty for a new item. The module's `fold` export is not called
    /// for a single sibling.
    pub siblings: Vec<ModuleSibling>,
    pub operation: Option<Operation>,
    pub task: ModuleTask,
    /// Whether to render the CRDT state into the value that clients see.
    pub render: bool,
    /// The largest output allowed, in bytes.
    pub max_output_bytes: u64,
    /// Other versions of the module, in order of preference, to try on siblings that this version
    /// rejects.
    pub fallback_digests: Arc<[Digest]>,
    /// Whether this call uses a fallback version of the table's module instead of the current
    /// version. A fallback CRDT module accepts only states that it could have produced itself.
    pub is_fallback_module: bool,
    /// Whether the module's merge is known to be associative, so that it may run in steps.
    pub is_associative: bool,
}

impl ModuleRequest {
    /// Returns the total size of the siblings' values.
    pub fn stored_bytes(&self) -> usize {
        self.siblings.iter().map(ModuleSibling::value_bytes).sum()
    }

    /// Returns the total size of the values that this request passes to its module.
    pub fn input_bytes(&self) -> usize {
        let task_bytes = match &self.task {
            ModuleTask::Merge
            | ModuleTask::Migrate
            | ModuleTask::Conflicts
            | ModuleTask::CheckValue => 0,
            ModuleTask::Validate(write) => write.old.iter().chain(&write.new).map(Bytes::len).sum(),
            ModuleTask::Sync(call) => call.input_bytes(),
        };
        let operation_bytes = self.operation.as_ref().map_or(0, |operation| operation.body.len());
        task_bytes + operation_bytes + self.stored_bytes()
    }

    /// Returns the output limit for reading the siblings. It can exceed the table's limit, because
    /// concurrent writes add up, and because that limit may have been lowered.
    pub fn max_read_bytes(&self) -> u64 {
        let expanded_bytes = MAX_READ_EXPANSION * self.stored_bytes() as u64;
        self.max_output_bytes.max(expanded_bytes.min(MAX_READ_OUTPUT_BYTES))
    }

    /// Creates a request to a table's validator; see [`ModuleTask::Validate`].
    pub fn validate(digest: Digest, table: Arc<str>, key: ItemKey, write: ValidatedWrite) -> Self {
        ModuleRequest::without_siblings(digest, table, key, ModuleTask::Validate(write))
    }

    /// Creates a request for a task that holds its own inputs.
    pub fn without_siblings(
        digest: Digest,
        table: Arc<str>,
        key: ItemKey,
        task: ModuleTask,
    ) -> Self {
        ModuleRequest {
            digest,
            table,
            options: None,
            key,
            siblings: Vec::new(),
            operation: None,
            task,
            render: false,
            max_output_bytes: 0,
            fallback_digests: Arc::default(),
            is_fallback_module: false,
            is_associative: false,
        }
    }
}

/// The purpose of a [`ModuleRequest`].
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum ModuleTask {
    /// Merges the siblings, then applies the operation and renders the result if requested.
    Merge,
    /// Like `Merge`, but returns the state in the module's current format even without an
    /// operation.
    Migrate,
    /// Like `Merge`, but the view lists the conflicts of a document.
    Conflicts,
    /// Checks that the module's merge function accepts the single sibling as a valid value.
    CheckValue,
    /// Validates a write. The response is `Done` without a value, or `Rejected` with the module's
    /// message.
    Validate(ValidatedWrite),
    /// Calls the module's `sync` interface. The response is `Done` with the function's result as its
    /// value, or `BadOperation` if the module rejects the input or lacks the interface.
    Sync(SyncCall),
}

/// A function of the WIT interface `sync`, with its arguments.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum SyncCall {
    Combine { operations: Vec<Bytes> },
    Summarize { view: Bytes },
    Diff { view: Bytes, summary: Bytes },
    Inspect { view: Bytes },
}

impl SyncCall {
    /// Returns the total size of the arguments.
    pub fn input_bytes(&self) -> usize {
        match self {
            SyncCall::Combine { operations } => operations.iter().map(Bytes::len).sum(),
            SyncCall::Summarize { view } | SyncCall::Inspect { view } => view.len(),
            SyncCall::Diff { view, summary } => view.len() + summary.len(),
        }
    }
}

/// A write as a validator sees it.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct ValidatedWrite {
    /// `None` if there is no item.
    pub old: Option<Bytes>,
    /// `None` for a delete.
    pub new: Option<Bytes>,
    /// The time until the new value expires, or `None` if it does not.
    pub ttl_ms: Option<u64>,
}

/// The validation of a value against its table's JSON Schema, which can take a second.
#[derive(Clone, Debug)]
pub struct SchemaCheck {
    pub table: Arc<Table>,
    /// The value in its stored form.
    pub value: Bytes,
    /// The value before an operation. The new value may keep its violations, but not worsen them.
    pub previous: Option<Bytes>,
}

impl SchemaCheck {
    /// Validates the value, and responds as a validator would.
    pub fn run(&self) -> ModuleResponse {
        let definition = &self.table.definition;
        let is_no_worse = || {
            let comparison = definition.json_schema.as_ref().zip(self.previous.as_ref());
            comparison.is_some_and(|(schema, previous)| schema.is_no_worse(&self.value, previous))
        };
        match definition.check_json_schema(&self.value) {
            Err(reason) if !is_no_worse() => ModuleResponse::Rejected(reason),
            _ => ModuleResponse::Done { value: None, view: None, report: None },
        }
    }
}

impl ModuleTask {
    /// Returns whether the task only accepts or rejects a client's write.
    pub fn is_write_check(&self) -> bool {
        matches!(self, ModuleTask::CheckValue | ModuleTask::Validate(_))
    }
}

/// A CRDT operation and the dot (write id) assigned to it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    pub body: Bytes,
    /// Describes the document state that the client edited; `None` unless the operation is a
    /// document edit.
    pub edit_base: Option<EditBase>,
    pub dot: Dot,
    pub written_at_us: u64,
    /// An id that is stable across retries, for document types and modules that deduplicate operations.
    pub operation_id: Option<u64>,
}

/// The resources that a module request consumed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ModuleCost {
    /// Total WASM fuel; about one unit per instruction.
    pub fuel: u64,
    /// Latency including queueing, in microseconds.
    pub time_us: u64,
}

/// A limit of the sandbox that a module call can exceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(inline)]
pub enum ResourceLimit {
    Fuel,
    Time,
    Memory,
    Output,
}

impl ResourceLimit {
    /// Decodes the limit from the failure reason in a coordinator's response, or returns `None` if
    /// it names none. These prefixes are part of the wire format of all releases.
    pub fn from_wire_reason(reason: &str) -> Option<Self> {
        let prefixes = [
            ("ran out of fuel", ResourceLimit::Fuel),
            ("ran out of time", ResourceLimit::Time),
            ("ran out of memory", ResourceLimit::Memory),
            ("gave more than", ResourceLimit::Output),
        ];
        prefixes.into_iter().find(|(prefix, _)| reason.starts_with(prefix)).map(|(_, limit)| limit)
    }
}

/// The result of a module request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ModuleResponse {
    /// The merged or updated value (`None` means deleted), and its rendered view if requested.
    Done {
        value: Option<Bytes>,
        view: Option<RenderedView>,
        /// What a document type says about the operation, if anything.
        report: Option<Box<WriteReport>>,
    },
    /// The module declined to resolve the conflict.
    Unresolved,
    /// The module rejected the operation.
    BadOperation { reason: String, fault: OperationFault },
    /// This node does not have the module yet.
    Missing,
    /// The module rejected a sibling or a write as invalid. This does not count as a module failure.
    Rejected(String),
    /// The module trapped, exceeded a fuel, memory or output limit, or violated its interface.
    /// Holds the reason, and the limit if this call exceeded one.
    Failed(String, Option<ResourceLimit>),
    /// The queue of module requests is full.
    Overloaded,
    /// The module was not run, because it has failed too often on this node. Holds the failure
    /// reason.
    Quarantined(String),
}

/// Why a module has rejected an operation. Only document types report the last four.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationFault {
    /// The operation is invalid whatever the item's state.
    Malformed,
    /// The operation may be valid for another state.
    Other,
    /// The patch does not apply to the client's version.
    Conflict,
    /// The table's options forbid a value.
    Unprocessable,
    /// The module can no longer restore the client's version.
    VersionTooOld,
    /// The item was deleted, and the table's deletes win.
    Deleted,
}

/// The client-facing representation of a CRDT state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RenderedView {
    pub body: Bytes,
    pub content_type: Arc<str>,
    /// The number of a document's fields that have a conflict.
    pub conflicts: u32,
}
