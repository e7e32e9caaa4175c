//! Seeded random choices.

use kinfold_base::clock::SeededRng;

/// Random choices on top of a seeded generator.
pub(crate) trait Choose {
    /// Returns a number below `bound`, or 0 if `bound` is 0.
    fn below(&mut self, bound: u64) -> u64;

    /// Returns an index into a collection of `len` elements.
    fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns one of the options, of which there must be at least one.
    fn choose<T: Clone>(&mut self, options: &[T]) -> T;

    /// Returns the items in random order.
    fn shuffled<T>(&mut self, items: Vec<T>) -> Vec<T>;
}

impl Choose for SeededRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    fn choose<T: Clone>(&mut self, options: &[T]) -> T {
        options[self.index(options.len())].clone()
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        items.sort_by_cached_key(|_| self.next_u64());
        items
    }
}
