//! JSON documents that merge by field: the engine of the built-in type `json`.
//!
//! To decide conflicts yourself, implement [`Rule`] and export it with [`export_document!`].
//!
//! A state is a tree with a multi-value register per field. A write adds an entry and removes those
//! that its client saw, and a version vector separates removed entries from unreceived ones, so
//! the tree needs no tombstones. Beside it, a bounded log of what each edit removed restores the version
//! that a client read.
//!
//! # An example
//!
//! Actor A creates `{"city":"Rome","name":"Ada"}` with its first write, A1. Two clients read that. One saves
//! the city Oslo, which becomes A2. The write unpacks the object, replaces one entry, and logs the old one:
//!
//! ```text
//! tree   {} A1 ─┬─ city   "Oslo" A2          log   A1: nothing
//!               └─ name   "Ada"  A1                A2: city "Rome" A1
//! ```
//!
//! The other client then saves `{"city":"Graz","name":"Ada"}` through actor B. Its context lacks A2.
//!
//! 1. `version` restores its tree: it drops `"Oslo" A2`, and takes `"Rome" A1` from A2's record.
//! 2. `edit` compares that tree with the document. The name is equal, so it gets no entry. Without the log,
//!    an unchanged `"Rome"` would look like a change too. The city becomes `"Graz" B1`.
//! 3. `write` joins the result with the current tree. `"Oslo" A2` stays, because the client has not seen it.
//!
//! ```text
//! tree   {} A1 ─┬─ city   "Oslo" A2, "Graz" B1      log   A1: nothing
//!               └─ name   "Ada"  A1                       A2: city "Rome" A1
//!                                                         B1: city "Rome" A1
//! ```
//!
//! `view` shows the later entry, `{"city":"Graz","name":"Ada"}`, and `conflicts` lists both cities. If B had
//! not yet received A2, a join of the two states would give the same tree: A's state keeps `"Graz" B1`
//! because its version vector lacks B1, and both have removed `"Rome" A1`.
//!
//! | module | contents |
//! | --- | --- |
//! | `tree` | registers, and the join of two trees |
//! | `position`, `elements` | the order of array elements, and concurrent copies of one |
//! | `sum`, `texts` | fields whose changes add up, or merge as text |
//! | `history`, `digests` | the log of removed entries, and what it keeps of their values |
//! | `state`, `codec` | whole states, their join and their encoding |
//! | `base`, `version` | the version that a client read |
//! | `options` | the table's policies |
//! | `view`, `conflicts`, `orphans`, `variants`, `old_tuples` | what a read returns |
//! | `change`, `patch`, `scope` | the kinds of request, and the fields that they name |
//! | `edit` | records the difference between two versions |
//! | `write`, `limits` | the steps of one write, and how many conflicts it may leave |
//! | `types` | the module's interface |
//!
//! The merge laws hold because trees form a join semilattice, as in an observed-remove map, and logs
//! are joined by union above the later horizon. Policies and rules affect only edits and views.

#![forbid(unsafe_code)]

mod base;
mod change;
mod codec;
mod conflicts;
mod digests;
mod edit;
mod elements;
mod history;
mod instant;
mod limits;
mod old_tuples;
mod options;
mod orphans;
mod patch;
mod position;
mod scope;
mod state;
mod sum;
mod texts;
mod tree;
mod types;
mod variants;
mod version;
mod view;
mod write;

#[doc(hidden)]
pub use kinfold_reconciler as sdk;
#[doc(hidden)]
pub use types::disable_rule;
pub use types::{Document, Json, Rule};

/// Exports a [`Rule`] as this crate's module, which is the type `json` with that rule.
#[macro_export]
macro_rules! export_document {
    ($rule:ty) => {
        $crate::export_document!($rule, without_rule);

        #[cfg(target_arch = "wasm32")]
        const _: () = {
            struct Exported;

            impl $crate::sdk::bindings::rule::exports::kinfold::reconciler::rule::Guest for Exported {
                fn disable() {
                    $crate::disable_rule();
                }
            }

            $crate::sdk::bindings::rule::export_rule!(
                Exported with_types_in $crate::sdk::bindings::rule
            );
        };
    };
    ($rule:ty, without_rule) => {
        $crate::sdk::export_data_type!($crate::Document<$rule>);
        $crate::sdk::export_document_type!($crate::Document<$rule>);
        $crate::sdk::export_meaning!($crate::Document<$rule>);
        $crate::sdk::export_options!($crate::Document<$rule>);
        $crate::sdk::use_arena_allocator!();
    };
}
