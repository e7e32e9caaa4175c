//! JSON documents that merge by field: the engine of the built-in type `json`.
//!
//! To decide conflicts yourself, implement [`Rule`] and export it with [`export_document!`].
//!
//! A state is a tree with a multi-value register per field. A write adds an entry and removes those
//! that its client saw, and a version vector separates removed entries from unreceived ones, so
//! the tree needs no tombstones. Beside it, a bounded log of what each edit removed restores the version
//! that a client read.
//!
//! | module | contents |
//! | --- | --- |
//! | `tree` | registers, and the join of two trees |
//! | `position` | the order of array elements |
//! | `sum` | fields whose changes add up |
//! | `history` | the log of removed entries |
//! | `state`, `codec` | whole states, their join and their encoding |
//! | `version` | the version that a client read |
//! | `options` | the table's policies |
//! | `view`, `conflicts` | what a read returns |
//! | `patch` | JSON Merge Patch and JSON Patch |
//! | `edit` | records the difference between two versions |
//! | `write` | the steps of one write |
//! | `types` | the module's interface |
//!
//! The merge laws hold because trees form a join semilattice, as in an observed-remove map, and logs
//! are joined by union above the later horizon. Options and rules affect only edits and views.

#![forbid(unsafe_code)]

mod codec;
mod conflicts;
mod edit;
mod history;
mod options;
mod patch;
mod position;
mod state;
mod sum;
mod tree;
mod types;
mod version;
mod view;
mod write;

#[doc(hidden)]
pub use kinfold_reconciler as sdk;
pub use types::{Document, Json, Rule};

/// Exports a [`Rule`] as this crate's module, which is the type `json` with that rule.
#[macro_export]
macro_rules! export_document {
    ($rule:ty) => {
        $crate::sdk::export_data_type!($crate::Document<$rule>);
        $crate::sdk::export_document_type!($crate::Document<$rule>);
        $crate::sdk::export_meaning!($crate::Document<$rule>);
        $crate::sdk::export_options!($crate::Document<$rule>);
        $crate::sdk::use_arena_allocator!();
    };
}
