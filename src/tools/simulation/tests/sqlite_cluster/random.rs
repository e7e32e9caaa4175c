//! Seeded random choices.

use std::cell::RefCell;

use kinfold_base::clock::SeededRng;

/// A seeded generator that needs no exclusive access.
pub struct Random(RefCell<SeededRng>);

impl Random {
    pub fn new(seed: u64) -> Self {
        Random(SeededRng::from_seed(seed).into())
    }

    /// Returns a seed for another generator.
    pub fn seed(&self) -> u64 {
        self.0.borrow_mut().next_u64()
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.seed() % bound
    }

    pub fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns one of the options, of which there must be at least one.
    pub fn choose<T: Clone>(&self, options: &[T]) -> T {
        options[self.below(options.len() as u64) as usize].clone()
    }
}
