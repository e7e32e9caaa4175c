//! Rust types for the records and function signatures of the reconciler WIT interface.
//!
//! Argument records borrow the host's bytes, so each value is copied only once, into the module's
//! memory.

use kinfold_protocol::editing::{self, EditBase};
use kinfold_protocol::effect::ModuleSibling;
use wasmtime::component::{ComponentType, Lift, Lower};

/// The WIT interface that every module except a validator must export.
pub const RECONCILE_INTERFACE: &str = "kinfold:reconciler/reconcile@1.0.0";
/// The optional WIT interface that generates sample values for property tests of the merge
/// function.
pub const SAMPLES_INTERFACE: &str = "kinfold:reconciler/samples@1.0.0";
/// The optional WIT interface of data types, which apply operations and render their state.
pub const DATA_TYPE_INTERFACE: &str = "kinfold:reconciler/data-type@1.0.0";

/// The optional WIT interface with which a data type deduplicates retried operations.
pub const IDEMPOTENCY_INTERFACE: &str = "kinfold:reconciler/once@1.0.0";

/// The optional WIT interface for data types in strict tables.
pub const STRICT_INTERFACE: &str = "kinfold:reconciler/strict@1.0.0";

/// The optional WIT interface for data types that apply a client's edit relative to the item
/// version that the client read.
pub const EDITING_INTERFACE: &str = "kinfold:reconciler/editing@1.0.0";

/// The optional WIT interface that tests two values for semantic equality.
pub const EQUIVALENCE_INTERFACE: &str = "kinfold:reconciler/meaning@1.0.0";

/// The WIT interface that accepts or rejects client writes.
pub const VALIDATE_INTERFACE: &str = "kinfold:reconciler/validate@1.0.0";

/// The optional WIT interface that validates writes with a TTL.
pub const VALIDATE_TTL_INTERFACE: &str = "kinfold:reconciler/validate-ttl@1.0.0";

/// The optional WIT interface with which a module configures the law check.
pub const SAMPLING_INTERFACE: &str = "kinfold:reconciler/sampling@1.0.0";

/// The optional WIT interface that keeps clients' copies of a data type's view up to date.
pub const SYNC_INTERFACE: &str = "kinfold:reconciler/sync@1.0.0";

/// The optional WIT interface with which a data type converts the states of its other versions.
pub const MIGRATION_INTERFACE: &str = "kinfold:reconciler/migration@1.0.0";

/// The optional WIT interface that receives a table's `reconciler_options`.
pub const OPTIONS_INTERFACE: &str = "kinfold:reconciler/options@1.0.0";

/// The optional interface through which a module declares the memory that it needs.
pub const LIMITS_INTERFACE: &str = "kinfold:reconciler/limits@1.0.0";

/// The optional WIT interface of data types whose view is a JSON document.
pub const DOCUMENT_INTERFACE: &str = "kinfold:reconciler/document@1.0.0";
/// The optional WIT interface for writes to a document that have details.
pub const DOCUMENT_DETAILS_INTERFACE: &str = "kinfold:reconciler/document-details@1.0.0";
/// The optional interface that disables a document type's rule.
pub const RULE_INTERFACE: &str = "kinfold:reconciler/rule@1.0.0";

/// The unique id of a write: an actor and its sequence number.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Dot<'a> {
    pub actor: &'a [u8],
    pub counter: u64,
}

/// The table and key of the item that a module call operates on.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Item<'a> {
    pub table: &'a str,
    #[component(name = "partition-key")]
    pub partition_key: &'a [u8],
    #[component(name = "sort-key")]
    pub sort_key: Option<&'a [u8]>,
}

/// One of several concurrent versions of an item.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct Sibling<'a> {
    pub value: Option<&'a [u8]>,
    #[component(name = "content-type")]
    pub content_type: &'a str,
    #[component(name = "written-at")]
    pub written_at: u64,
    pub dot: Dot<'a>,
}

impl<'a> Sibling<'a> {
    /// Converts a sibling to its WIT form. `actor` is the serialized id of the actor that wrote the
    /// sibling.
    pub fn new(sibling: &'a ModuleSibling, actor: &'a [u8]) -> Self {
        Sibling {
            value: sibling.version.value.as_deref(),
            content_type: &sibling.version.content_type,
            written_at: sibling.version.written_at_us,
            dot: Dot { actor, counter: sibling.dot.counter },
        }
    }
}

/// The dot (unique write id) and timestamp of an operation.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct OperationMetadata<'a> {
    pub dot: Dot<'a>,
    #[component(name = "written-at")]
    pub written_at: u64,
}

/// The dot (unique write id), timestamp and idempotency key (the `name` field) of an operation.
#[derive(ComponentType, Lower, Clone, Copy)]
#[component(record)]
pub struct IdempotentOperationMetadata<'a> {
    pub dot: Dot<'a>,
    #[component(name = "written-at")]
    pub written_at: u64,
    pub name: u64,
}

/// An inclusive range of one actor's write sequence numbers.
#[derive(ComponentType, Lower, Clone)]
#[component(record)]
pub struct DotRange {
    pub actor: Vec<u8>,
    pub first: u64,
    pub last: u64,
}

/// A client's edit, with the ranges of writes that the client had not seen when making it.
#[derive(ComponentType, Lower, Clone)]
#[component(record)]
pub struct ClientEdit<'a> {
    pub body: &'a [u8],
    #[component(name = "is-whole")]
    pub is_whole: bool,
    pub unseen: Vec<DotRange>,
}

impl<'a> ClientEdit<'a> {
    pub fn new(body: &'a [u8], edit_base: &EditBase) -> Self {
        ClientEdit {
            body,
            is_whole: edit_base.is_full_document,
            unseen: to_ranges(&edit_base.unseen_writes),
        }
    }
}

/// Converts ranges of writes.
pub fn to_ranges(writes: &[editing::DotRange]) -> Vec<DotRange> {
    let ranges = writes.iter().map(|range| DotRange {
        actor: range.actor.to_bytes().into(),
        first: range.first_counter,
        last: range.last_counter,
    });
    ranges.collect()
}

/// The result of merging siblings.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(variant)]
pub enum MergeOutcome {
    #[component(name = "merged")]
    Merged(Vec<u8>),
    #[component(name = "deleted")]
    Deleted,
    #[component(name = "unresolved")]
    Unresolved,
}

/// The metadata returned by a module's `describe` export.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(record)]
pub struct ModuleDescription {
    /// A one-line, human-readable summary.
    pub summary: String,
    /// The version string declared by the module.
    pub version: String,
    /// Whether siblings may be merged as soon as they arise, instead of only on reads.
    pub eager: bool,
}

/// The client-facing representation of a data type's state.
#[derive(ComponentType, Lift, Clone, PartialEq, Eq, Debug)]
#[component(record)]
pub struct RenderedView {
    pub body: Vec<u8>,
    #[component(name = "content-type")]
    pub content_type: String,
}

pub type DescribeParams = ();
pub type DescribeResult = (ModuleDescription,);
pub type FoldParams<'a> = (Item<'a>, &'a [Sibling<'a>]);
pub type FoldResult = (Result<MergeOutcome, String>,);
pub type GenerateParams = (u64, u32);
pub type GenerateResult = (Vec<Vec<u8>>,);
pub type ApplyParams<'a> = (Item<'a>, Option<&'a [u8]>, &'a [u8], OperationMetadata<'a>);
pub type ApplyIdempotentParams<'a> =
    (Item<'a>, Option<&'a [u8]>, &'a [u8], IdempotentOperationMetadata<'a>);
pub type EditParams<'a> = (Item<'a>, Option<&'a [u8]>, ClientEdit<'a>, Dot<'a>, u64);
pub type EqualParams<'a> = (&'a [u8], &'a [u8]);
pub type EqualResult = (bool,);
pub type ApplyResult = (Result<Vec<u8>, String>,);
pub type FlagParams = ();
pub type FlagResult = (bool,);
pub type CheckParams<'a> = (&'a [u8],);
pub type CheckResult = (Result<(), String>,);
pub type ValidateParams<'a> = (Item<'a>, Option<&'a [u8]>, Option<&'a [u8]>);
pub type ValidateTtlParams<'a> = (Item<'a>, Option<&'a [u8]>, &'a [u8], u64);
pub type CombineParams<'a> = (&'a [&'a [u8]],);
pub type DiffParams<'a> = (&'a [u8], &'a [u8]);
pub type MigrateParams<'a> = (Item<'a>, &'a [u8]);
pub type RenderParams<'a> = (&'a [u8],);
pub type RenderResult = (Result<RenderedView, String>,);
