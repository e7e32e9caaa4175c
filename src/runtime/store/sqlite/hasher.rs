//! The hash function of the store's in-memory filters and caches.

use std::hash::{BuildHasher, Hash};

use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use kinfold_base::simulated;

/// A hash function with a random key, so that clients cannot cause collisions. In a simulation, the
/// key follows from the seed.
pub struct KeyedHasher(SeedableRandomState);

impl Default for KeyedHasher {
    fn default() -> Self {
        KeyedHasher(simulated::next_seed().map_or_else(SeedableRandomState::random, |seed| {
            SeedableRandomState::with_seed(seed, SharedSeed::global_fixed())
        }))
    }
}

impl KeyedHasher {
    /// Returns the hash of `value`.
    pub fn hash_one(&self, value: impl Hash) -> u64 {
        self.0.hash_one(value)
    }
}
