//! `or-set`: an observed-remove set. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

kinfold_reconciler::export_data_type!(merge::OrSet);
kinfold_reconciler::export_once!(merge::OrSet);
kinfold_reconciler::export_strict!(merge::OrSet);
kinfold_reconciler::use_arena_allocator!();
