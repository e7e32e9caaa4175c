//! `lww-map`: a JSON object with last-write-wins per field. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

kinfold_reconciler::export_data_type!(merge::LwwMap);
kinfold_reconciler::export_once!(merge::LwwMap);
kinfold_reconciler::export_strict!(merge::LwwMap);
kinfold_reconciler::use_arena_allocator!();
