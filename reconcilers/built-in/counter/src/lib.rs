//! `counter`: an integer with an optional lower bound, for strict tables. See [`counter`] for its
//! semantics.

#[forbid(unsafe_code)]
pub mod counter;

kinfold_reconciler::export_strict_type!(counter::Counter);
kinfold_reconciler::use_arena_allocator!();
