//! Seeded random choices.

use kinfold_base::clock::SeededRng;

/// Random choices on top of a seeded generator.
pub(crate) trait Choose {
    /// Returns one of the options, of which there must be at least one.
    fn choose<T: Clone>(&mut self, options: &[T]) -> T;

    /// Returns the items in random order.
    fn shuffled<T>(&mut self, items: Vec<T>) -> Vec<T>;
}

impl Choose for SeededRng {
    fn choose<T: Clone>(&mut self, options: &[T]) -> T {
        options[(self.next_u64() % options.len() as u64) as usize].clone()
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        items.sort_by_cached_key(|_| self.next_u64());
        items
    }
}
