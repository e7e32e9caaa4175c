//! `pn-counter`: a counter CRDT with increments and decrements. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

kinfold_reconciler::export_data_type!(merge::PnCounter);
kinfold_reconciler::export_once!(merge::PnCounter);
kinfold_reconciler::export_strict!(merge::PnCounter);
kinfold_reconciler::use_arena_allocator!();
