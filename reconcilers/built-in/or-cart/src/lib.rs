//! `or-cart`: an observed-remove shopping cart. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

mod state;

kinfold_reconciler::export_data_type!(merge::OrCart);
kinfold_reconciler::export_once!(merge::OrCart);
kinfold_reconciler::export_strict!(merge::OrCart);
kinfold_reconciler::use_arena_allocator!();
