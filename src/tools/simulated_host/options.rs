//! Draws a store's options from a seed.

use std::path::PathBuf;

use kinfold_base::clock::SeededRng;
use kinfold_store::sqlite::StoreOptions;

/// Draws the number of files, and limits that a short run usually exceeds, so that it includes
/// deferred indexing, merges of the leaf index, checkpoints and vacuums.
pub fn random_options(rng: &mut SeededRng, dir: impl Into<PathBuf>) -> StoreOptions {
    let defaults = StoreOptions::new(dir, rng.next_u64());
    let mut index = || (rng.next_u64() % 4) as usize;
    StoreOptions {
        file_count: Some([1, 1, 2, 3][index()]),
        max_unindexed_rows: [1, 3, 8, defaults.max_unindexed_rows][index()],
        max_buffered_leaves: [4, 8, 32, defaults.max_buffered_leaves][index()],
        checkpoint_pages: [4, 16, 64, 512][index()],
        ..defaults
    }
}
