//! A Yjs update as a set of elements and a set of deletions.

use std::ops::Range;

use crate::block::{Block, Id};
use crate::wire;

/// A decoded update.
pub struct Update<'a> {
    /// Disjoint blocks, sorted by id.
    pub blocks: Vec<Block<'a>>,
    /// Sorted ranges of ids, which neither overlap nor touch.
    pub deletions: Vec<Range<Id>>,
}

impl<'a> Update<'a> {
    /// Validates some encoded updates, and returns their union.
    pub fn union(updates: impl IntoIterator<Item = &'a [u8]>) -> Result<Self, String> {
        let (mut decoded, mut deletions) = (Vec::new(), Vec::new());
        for update in updates {
            let mut blocks = Vec::new();
            wire::decode(update, |block| blocks.push(block), |range| deletions.push(range))?;
            blocks.shrink_to_fit();
            decoded.push(blocks);
        }
        coalesce(&mut deletions);

        // Sorting whole runs, stably, keeps an update from replacing the elements of a state.
        let is_contiguous = |one: &Block<'_>, next: &Block<'_>| one.end() == next.id;
        let mut runs = Vec::from_iter(decoded.iter().flat_map(|all| all.chunk_by(is_contiguous)));
        runs.sort_by_key(|run| run[0].id);
        let mut blocks = Vec::with_capacity(decoded.iter().map(Vec::len).sum());
        for block in runs.into_iter().flatten() {
            blocks.extend(block.starting_at(blocks.last().map_or(block.id, Block::end)));
        }
        blocks.shrink_to_fit();
        Ok(Update { blocks, deletions })
    }

    /// Returns the blocks of each client, in ascending order.
    pub fn clients(&self) -> impl DoubleEndedIterator<Item = &[Block<'a>]> {
        self.blocks.chunk_by(|one, next| one.id.client == next.id.client)
    }

    /// Returns the first missing id of each client whose first element is present.
    pub fn state_vector(&self) -> Vec<Id> {
        let runs = self.blocks.chunk_by(|one, next| one.end() == next.id);
        runs.filter(|run| run[0].id.clock == 0).map(|run| run[run.len() - 1].end()).collect()
    }

    /// Removes the elements that a sorted state vector covers. Keeps all deletions.
    pub fn subtract(&mut self, state_vector: &[Id]) {
        let missing_part = |block: Block<'a>| {
            let client = block.id.client;
            let index = state_vector.binary_search_by_key(&client, |id| id.client);
            block.starting_at(index.map_or(block.id, |index| state_vector[index]))
        };
        self.blocks =
            std::mem::take(&mut self.blocks).into_iter().filter_map(missing_part).collect();
    }

    /// Removes the deleted ranges that one of the sorted `known` ranges contains.
    pub fn subtract_deletions(&mut self, known: &[Range<Id>]) {
        self.deletions.retain(|range| {
            let earlier = &known[..known.partition_point(|known| known.start <= range.start)];
            earlier.last().is_none_or(|known| known.end < range.end)
        });
    }
}

/// Sorts ranges, and joins those that overlap or touch.
pub fn coalesce(ranges: &mut Vec<Range<Id>>) {
    ranges.sort_by_key(|range| range.start);
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
}
