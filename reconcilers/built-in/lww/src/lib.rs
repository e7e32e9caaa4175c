//! `lww`: last-write-wins. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

kinfold_reconciler::export!(merge::Lww);
kinfold_reconciler::use_arena_allocator!();
