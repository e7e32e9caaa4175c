//! Orders blocks as every Yjs client does, with the YATA algorithm.
//!
//! The order is never stored. It determines which value of a map key is current, and which blocks
//! are adjacent. Blocks are identified by their indexes.

use std::collections::HashMap;

use crate::block::{Block, Id, Parent, Position};
use crate::wire::SHARED_TYPE;

/// A linked list of blocks: the elements of a sequence, or the successive values of a map key.
pub struct List {
    /// The block of the shared type, or `None` for a root.
    pub parent: Option<usize>,
    pub is_map_entry: bool,
    /// The first block.
    pub head: Option<usize>,
}

#[derive(Clone, Copy, Default)]
struct Node {
    list: Option<usize>,
    /// The block that ends with the left origin.
    origin: Option<usize>,
    right: Option<usize>,
    /// The value of [`Document::visits`] when a scan last reached this block.
    visited_at: u64,
}

/// The lists of a document, and the place of each block in them.
pub struct Document {
    lists: Vec<List>,
    nodes: Vec<Node>,
    /// The number of steps of all scans for conflicts.
    visits: u64,
}

impl Document {
    /// Links the blocks in the causal `order`. They must be sorted, and split at all origins.
    pub fn integrate(blocks: &[Block<'_>], order: &[usize]) -> Self {
        let nodes = vec![Node::default(); blocks.len()];
        let mut document = Document { lists: Vec::new(), nodes, visits: 0 };
        let mut lists_by_key = HashMap::new();
        let find = |id: Id| blocks.partition_point(|block| block.id <= id) - 1;
        for &index in order {
            let linked = |id: Option<Id>| id.map(find).filter(|at| document.list_of(*at).is_some());
            let [origin, right_origin] = blocks[index].origins();
            let origin = linked(origin);
            let list = if let Position::First(name, key) = blocks[index].position {
                let parent = match name {
                    Parent::Root(_) => None,
                    Parent::Nested(id) => match linked(Some(id)) {
                        Some(parent) if blocks[parent].kind == SHARED_TYPE => Some(parent),
                        // Yjs discards a block whose parent is deleted or is not a shared type.
                        _ => continue,
                    },
                };
                Some(*lists_by_key.entry((name, key)).or_insert_with(|| {
                    document.lists.push(List { parent, is_map_entry: key.is_some(), head: None });
                    document.lists.len() - 1
                }))
            } else {
                let neighbour = origin.or_else(|| linked(right_origin));
                neighbour.and_then(|neighbour| document.nodes[neighbour].list)
            };
            let Some(list) = list else { continue };

            let left = document.skip_conflicts(blocks, &blocks[index], list, origin);
            let right = document.link_after(list, left).replace(index);
            document.nodes[index] = Node { list: Some(list), origin, right, visited_at: 0 };
        }
        document
    }

    /// Returns the list of a block, or `None` if it has no shared type to belong to.
    pub fn list_of(&self, index: usize) -> Option<&List> {
        self.nodes[index].list.map(|list| &self.lists[list])
    }

    /// Returns the next block in the same list, or `None` for the last.
    pub fn right_of(&self, index: usize) -> Option<usize> {
        self.nodes[index].right
    }

    fn link_after(&mut self, list: usize, left: Option<usize>) -> &mut Option<usize> {
        match left {
            Some(left) => &mut self.nodes[left].right,
            None => &mut self.lists[list].head,
        }
    }

    /// Scans the concurrent insertions between the origins of `block`. Returns its left neighbour,
    /// or `None` if it comes first.
    fn skip_conflicts(
        &mut self,
        blocks: &[Block<'_>],
        block: &Block<'_>,
        list: usize,
        origin: Option<usize>,
    ) -> Option<usize> {
        let (origins, started_at) = (block.origins(), self.visits);
        let (mut left, mut left_visited_at) = (origin, started_at);
        let mut next = *self.link_after(list, origin);
        while let Some(index) = next
            && Some(blocks[index].id) != origins[1]
        {
            self.visits += 1;
            self.nodes[index].visited_at = self.visits;
            let other = &blocks[index];
            let precedes = if other.origins()[0] == origins[0] {
                // Insertions after the same element are ordered by client.
                let is_lower = other.id.client < block.id.client;
                if !is_lower && other.origins() == origins {
                    break;
                }
                is_lower
            } else {
                // An insertion after a scanned block stays on the same side as that block.
                match self.nodes[index].origin.map(|origin| self.nodes[origin].visited_at) {
                    Some(visited_at) if visited_at > started_at => visited_at <= left_visited_at,
                    _ => break,
                }
            };
            if precedes {
                (left, left_visited_at) = (next, self.visits);
            }
            next = self.right_of(index);
        }
        left
    }
}
