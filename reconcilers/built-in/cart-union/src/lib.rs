//! `cart-union`: the shopping cart of the Dynamo paper. See [`merge`] for its semantics.

#[forbid(unsafe_code)]
pub mod merge;

kinfold_reconciler::export!(merge::CartUnion);
kinfold_reconciler::use_arena_allocator!();
