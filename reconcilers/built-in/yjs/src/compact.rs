//! Discards the deleted content of an update, and joins its adjacent blocks.
//!
//! The result is what `yrs` encodes after loading the update into an empty document. However, `yrs`
//! copies a block whenever it splits or joins one, which takes quadratic time and memory. Here one
//! pass makes all splits, the encoder makes all joins, and nothing is recursive.
//!
//! A block is *pending* while a dependency or an earlier block of its client is missing or pending.
//! Pending blocks stay unchanged.

use std::ops::Range;

use crate::block::{Block, Id};
use crate::document::Document;
use crate::update::{Update, coalesce};
use crate::wire::{COLLECTED, DELETED};

/// Returns the compacted form of `update`, and the order of its blocks.
pub fn compact(update: Update<'_>) -> (Update<'_>, Document) {
    let order = causal_order(&update);
    let is_complete = order.len() == update.blocks.len() && !has_pending_deletions(&update);
    let (mut blocks, order) = split(&update, &order);
    let mut deletions = update.deletions;
    drop(update.blocks);
    let document = Document::integrate(&blocks, &order);

    // The order visits a block after its parent, and after the previous block of its client.
    for &index in &order {
        let live_list = document
            .list_of(index)
            .filter(|list| list.parent.is_none_or(|parent| !blocks[parent].is_deleted()));
        let block = &mut blocks[index];
        if let Some(list) = live_list {
            let is_overwritten = list.is_map_entry && document.right_of(index).is_some();
            if is_overwritten || contains(&deletions, block.id) {
                block.kind = DELETED;
            }
            // Decoders ignore this flag. Set it when `yrs` does, so that all releases agree.
            block.has_key_flag = list.is_map_entry && is_complete;
        } else {
            *block = Block::collected(block.id, block.len);
        }
        blocks[index].joins_previous = index > 0
            && blocks[index - 1].is_continued_by(&blocks[index])
            && (blocks[index].kind == COLLECTED || document.right_of(index - 1) == Some(index));
    }

    let deleted = order.iter().map(|index| &blocks[*index]).filter(|block| block.is_deleted());
    deletions.extend(deleted.map(|block| block.id..block.end()));
    coalesce(&mut deletions);
    (Update { blocks, deletions }, document)
}

fn contains(ranges: &[Range<Id>], id: Id) -> bool {
    let index = ranges.partition_point(|range| range.end <= id);
    ranges.get(index).is_some_and(|range| range.start <= id)
}

/// Returns whether the update deletes an element that its state vector does not cover.
fn has_pending_deletions(update: &Update<'_>) -> bool {
    let state_vector = update.state_vector();
    update.deletions.iter().any(|range| {
        let index = state_vector.partition_point(|end| *end < range.end);
        state_vector.get(index).is_none_or(|end| end.client != range.end.client)
    })
}

/// The progress of [`causal_order`] through one client's blocks.
struct Cursor {
    /// The id that the next block must have.
    id: Id,
    index: usize,
    /// Whether the next block waits for another client.
    is_waiting: bool,
}

/// Returns the indexes of the blocks that are not pending, each after its dependencies.
fn causal_order(update: &Update<'_>) -> Vec<usize> {
    let (mut cursors, mut index) = (Vec::new(), 0);
    for blocks in update.clients() {
        cursors.push(Cursor { id: Id { clock: 0, ..blocks[0].id }, index, is_waiting: false });
        index += blocks.len();
    }

    // Start with the highest client, as Yjs does: a lower one then wins a conflict without a scan.
    let mut order = Vec::with_capacity(update.blocks.len());
    for mut current in (0..cursors.len()).rev() {
        let mut dependents = Vec::new();
        while let Some(block) = update.blocks.get(cursors[current].index)
            && block.id == cursors[current].id
        {
            let awaited =
                block.dependencies().into_iter().flatten().find_map(|Id { client, clock }| {
                    let other = cursors.binary_search_by_key(&client, |cursor| cursor.id.client);
                    (!other.is_ok_and(|other| clock < cursors[other].id.clock)).then_some(other)
                });
            cursors[current].is_waiting = awaited.is_some();
            match awaited {
                None => {
                    order.push(cursors[current].index);
                    cursors[current].index += 1;
                    cursors[current].id = block.end();
                    current = dependents.pop().unwrap_or(current);
                }
                Some(Ok(other)) if !cursors[other].is_waiting => {
                    dependents.push(current);
                    current = other;
                }
                // The dependency is missing, pending or cyclic.
                Some(_) => break,
            }
        }
    }
    order
}

/// Splits the blocks in `order` wherever one of them was inserted, or a deletion starts or ends.
/// Returns all blocks, and the order with their new indexes.
fn split<'a>(update: &Update<'a>, order: &[usize]) -> (Vec<Block<'a>>, Vec<usize>) {
    let mut is_pending = vec![true; update.blocks.len()];
    let mut cuts = Vec::from_iter(update.deletions.iter().flat_map(|ids| [ids.start, ids.end]));
    for &index in order {
        is_pending[index] = false;
        let [left, right] = update.blocks[index].origins();
        cuts.extend(left.map(|id| id.plus(1)).into_iter().chain(right));
    }
    cuts.sort_unstable();

    // Keep only the cuts inside a block, to allocate the result exactly.
    cuts.dedup();
    let mut index = 0;
    cuts.retain(|cut| {
        index += update.blocks[index..].iter().take_while(|block| block.end() <= *cut).count();
        update.blocks.get(index).is_some_and(|block| block.id < *cut && !is_pending[index])
    });

    let mut blocks = Vec::with_capacity(update.blocks.len() + cuts.len());
    let (mut cuts, mut starts) = (cuts.into_iter().peekable(), vec![0]);
    for mut block in update.blocks.iter().copied() {
        while let Some(cut) = cuts.next_if(|cut| *cut < block.end()) {
            blocks.push(block.take_before(cut));
        }
        blocks.push(block);
        starts.push(blocks.len());
    }
    (blocks, order.iter().flat_map(|&index| starts[index]..starts[index + 1]).collect())
}
