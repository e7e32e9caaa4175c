//! Orders array elements without tombstones.
//!
//! A position is a path in a tree, and positions compare lexicographically. A new element becomes the
//! first child of its predecessor, so what different clients insert at one place does not interleave.
//! A saved document derives its positions from the values, so equal concurrent insertions count once.
//!
//! Packed arrays do not store their positions, which makes [`allocate`] part of the state format.

use kinfold_reconciler::bytes::hash;

/// Each segment has an ordinal in its high half, and a tag that separates concurrent insertions.
pub type Position = Vec<u64>;

/// The ordinal of the first child that is inserted. Earlier ones count down from it.
pub const ORIGIN: u32 = 1 << 31;
/// The length from which a position is not extended if a shorter one fits. Endless appending then takes
/// constant space, but consecutive saves of two clients can interleave at that point.
const MAX_SEGMENTS: usize = 32;
/// The number of leading values that two concurrent insertions share, as far as they are equal.
const SHARED_VALUES: usize = 8;

/// A place between two elements.
#[derive(Clone, Copy)]
pub struct Gap<'p> {
    /// Empty at the start of the array.
    pub left: &'p [u64],
    pub right: Option<&'p [u64]>,
    /// Whether the new elements replace `left`, and so precede what others insert after it.
    pub replaces_left: bool,
}

impl Gap<'_> {
    pub const EMPTY_ARRAY: Gap<'static> = Gap { left: &[], right: None, replaces_left: false };

    /// Returns the parent and the ordinal of a position in the gap.
    fn parent_and_ordinal(&self) -> (&[u64], u32) {
        let next_ordinal = |depth: usize| {
            let right = self.right.filter(|right| right.starts_with(&self.left[..depth]))?;
            right.get(depth).map(|segment| ordinal(*segment))
        };
        if self.left.len() >= MAX_SEGMENTS {
            for (depth, segment) in self.left.iter().enumerate() {
                let candidate = ordinal(*segment).wrapping_add(1);
                if next_ordinal(depth).is_none_or(|next| candidate < next) {
                    return (&self.left[..depth], candidate);
                }
            }
        }
        let next = next_ordinal(self.left.len()).unwrap_or(ORIGIN + 1);
        (self.left, next.wrapping_sub(1 + u32::from(self.replaces_left)))
    }
}

pub fn segment(ordinal: u32, tag: u32) -> u64 {
    u64::from(ordinal) << 32 | u64::from(tag)
}

pub fn ordinal(segment: u64) -> u32 {
    (segment >> 32) as u32
}

/// Returns ascending positions for `values`. With a `tag`, they differ from those of any other edit.
pub fn allocate(gap: Gap<'_>, values: &[&str], tag: Option<u32>) -> Vec<Position> {
    let (parent, mut next_ordinal) = gap.parent_and_ordinal();
    let (mut position, mut positions) = (parent.to_vec(), Vec::with_capacity(values.len()));
    let mut extend = |tag: u32| {
        position.push(segment(std::mem::replace(&mut next_ordinal, ORIGIN), tag));
        position.clone()
    };
    let hash_all =
        |values: &[&str]| values.iter().fold(0, |seed, value| hash(seed, value.as_bytes())) as u32;
    let (shared, rest) =
        values.split_at(if tag.is_some() { 0 } else { SHARED_VALUES.min(values.len()) });
    positions.extend(shared.iter().map(|value| extend(hash_all(&[value]))));
    if !rest.is_empty() {
        let head = extend(tag.unwrap_or_else(|| hash_all(rest)));
        let children =
            (1..rest.len() as u32).map(|index| [&head[..], &[segment(ORIGIN + index, 0)]].concat());
        positions.push(head.clone());
        positions.extend(children);
    }
    positions
}
