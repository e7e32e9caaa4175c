//! Orders array elements without tombstones.
//!
//! A position is a path in a tree, and positions compare lexicographically. A new element becomes the
//! first child of its predecessor, so what different clients insert at one place does not interleave.
//! A write without a tag derives its positions from the values, so repeating it inserts nothing more.
//!
//! Packed arrays do not store their positions, which makes [`allocate`] part of the state format.

use std::cmp::Ordering;
use std::rc::Rc;

use kinfold_reconciler::bytes::hash;

/// The ordinal of the first child that is inserted. Earlier ones count down from it.
pub const ORIGIN: u32 = 1 << 31;
/// The length from which a position is not extended if a shorter one fits. Endless appending then takes
/// constant space, but consecutive saves of two clients can interleave at that point.
const MAX_SEGMENTS: usize = 32;
/// The number of leading values that two concurrent insertions share, as far as they are equal.
pub const SHARED_VALUES: usize = 8;
/// The ordinal of the first [place](places). It is far beyond those that [`allocate`] counts up to.
const FIRST_PLACE: u32 = ORIGIN + (1 << 30);
/// The number of leading zero bits of a [`Family`]. Counting down from [`ORIGIN`] never gets that low.
const FAMILY_ZEROS: u32 = 2;
/// The lowest ordinal of a segment that is no family.
const LOWEST_ORDINAL: u32 = 1 << (32 - FAMILY_ZEROS);
/// The first ten bits of a [family](Family::of_attempt) that joins the attempts of a request.
const ATTEMPT_PREFIX: u64 = 0xa5;

/// Identifies an element together with all that have replaced it. It is a position's last segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Family(u64);

impl Family {
    pub fn from_hash(hash: u64) -> Self {
        Family(hash >> FAMILY_ZEROS)
    }

    /// Returns the family of an element that another attempt of its request may insert elsewhere. `salt`
    /// separates requests with the same tag. Returns `None` far into a long insertion.
    ///
    /// The bits are `ATTEMPT_PREFIX`, then 14 of the salt, 32 of the tag and 8 of the index.
    pub fn of_attempt(Origin { tag, index }: Origin, salt: u32) -> Option<Self> {
        let (salt, index) = (u64::from(salt) & 0x3fff, u64::from(u8::try_from(index).ok()?));
        Some(Family(ATTEMPT_PREFIX << 54 | salt << 40 | u64::from(tag) << 8 | index))
    }

    /// Returns what [`Self::of_attempt`] has received. Another family rarely seems to have that too.
    pub fn origin(self) -> Option<Origin> {
        let origin = Origin { tag: (self.0 >> 8) as u32, index: u32::from(self.0 as u8) };
        (self.0 >> 54 == ATTEMPT_PREFIX).then_some(origin)
    }
}

/// The tag of the insertion that has allocated a position, and the position's index in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Origin {
    tag: u32,
    index: u32,
}

/// One or more segments. Each has an ordinal in its high half, and a tag that separates concurrent
/// insertions. The elements of one insertion share their parent, so a long array needs little memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Position {
    parent: Rc<[u64]>,
    last: u64,
}

impl Position {
    /// Returns `None` if there is no segment.
    pub fn from_segments(segments: &[u64]) -> Option<Self> {
        segments.split_last().map(|(last, parent)| Position { parent: parent.into(), last: *last })
    }

    pub fn segments(&self) -> impl Iterator<Item = u64> {
        self.parent.iter().copied().chain([self.last])
    }

    pub fn child(&self, last: u64) -> Self {
        Position { parent: self.segments().collect(), last }
    }

    /// Returns the position with the next ordinal.
    pub fn next(&self) -> Self {
        Position { parent: self.parent.clone(), last: self.last.wrapping_add(segment(1, 0)) }
    }

    /// Returns a position in the same place, which names the family of its element.
    pub fn with_family(&self, family: Family) -> Self {
        self.child(family.0)
    }

    /// Returns a position in the same place and family that differs for each `tag`.
    pub fn tagged(&self, tag: u32) -> Self {
        let tagged = self.child(segment(LOWEST_ORDINAL, tag));
        self.family().map_or(tagged.clone(), |family| tagged.with_family(family))
    }

    /// Returns the family that [`Self::with_family`] has added.
    pub fn family(&self) -> Option<Family> {
        (self.last.leading_zeros() >= FAMILY_ZEROS).then_some(Family(self.last))
    }

    /// Reverses what [`allocate`] has done with a tag.
    pub fn origin(&self) -> Origin {
        match (self.last as u32, self.parent.last()) {
            (0, Some(head)) => {
                Origin { tag: *head as u32, index: ordinal(self.last).wrapping_sub(ORIGIN) }
            }
            (tag, _) => Origin { tag, index: 0 },
        }
    }

    pub fn hash(&self) -> u64 {
        Hasher::default().hash(self)
    }
}

/// Hashes positions. Consecutive ones mostly have the same parent, whose hash it keeps.
#[derive(Default)]
pub struct Hasher<'p> {
    parent: Option<(&'p Rc<[u64]>, u64)>,
}

impl<'p> Hasher<'p> {
    pub fn hash(&mut self, Position { parent, last }: &'p Position) -> u64 {
        let add = |seed, segment: &u64| hash(seed, &segment.to_le_bytes());
        let known = self.parent.filter(|(other, _)| Rc::ptr_eq(other, parent));
        let seed = known.map_or_else(|| parent.iter().fold(0, add), |(_, seed)| seed);
        self.parent = Some((parent, seed));
        add(seed, last)
    }
}

impl Ord for Position {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        if Rc::ptr_eq(&self.parent, &other.parent) {
            return self.last.cmp(&other.last);
        }
        self.segments().cmp(other.segments())
    }
}

impl PartialOrd for Position {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A place between two elements.
#[derive(Clone, Copy)]
pub struct Gap<'p> {
    /// `None` at the start of the array.
    pub left: Option<&'p Position>,
    pub right: Option<&'p Position>,
    /// Whether the new elements replace `left`, and so precede what others insert after it.
    pub replaces_left: bool,
}

impl Gap<'_> {
    pub const EMPTY_ARRAY: Gap<'static> = Gap { left: None, right: None, replaces_left: false };

    /// Returns the parent and the ordinal of a position in the gap.
    fn parent_and_ordinal(&self) -> (Vec<u64>, u32) {
        let [mut left, right] = [self.left, self.right]
            .map(|position| Vec::from_iter(position.into_iter().flat_map(Position::segments)));
        let next_ordinal = |depth: usize| {
            let segment = right.get(depth).filter(|_| right.starts_with(&left[..depth]));
            segment.map(|segment| ordinal(*segment))
        };
        if left.len() >= MAX_SEGMENTS {
            for (depth, segment) in left.iter().enumerate() {
                let candidate = ordinal(*segment).wrapping_add(1);
                if next_ordinal(depth).is_none_or(|next| candidate < next) {
                    left.truncate(depth);
                    return (left, candidate);
                }
            }
        }
        let next = next_ordinal(left.len()).unwrap_or(ORIGIN + 1);
        (left, next.wrapping_sub(1 + u32::from(self.replaces_left)))
    }
}

pub fn segment(ordinal: u32, tag: u32) -> u64 {
    u64::from(ordinal) << 32 | u64::from(tag)
}

pub fn ordinal(segment: u64) -> u32 {
    (segment >> 32) as u32
}

/// Returns ascending positions for `values`. With a `tag`, they differ from those of any other tag.
pub fn allocate(gap: Gap<'_>, values: &[&str], tag: Option<u32>) -> Vec<Position> {
    let (mut parent, mut next_ordinal) = gap.parent_and_ordinal();
    let mut positions = Vec::with_capacity(values.len());
    let mut extend = |tag: u32| {
        let last = segment(std::mem::replace(&mut next_ordinal, ORIGIN), tag);
        let position = Position { parent: parent[..].into(), last };
        parent.push(last);
        position
    };
    let hash_all =
        |values: &[&str]| values.iter().fold(0, |seed, value| hash(seed, value.as_bytes())) as u32;
    let (shared, rest) =
        values.split_at(if tag.is_some() { 0 } else { SHARED_VALUES.min(values.len()) });
    positions.extend(shared.iter().map(|value| extend(hash_all(&[value]))));
    if !rest.is_empty() {
        let head = extend(tag.unwrap_or_else(|| hash_all(rest)));
        let first_child = head.child(segment(ORIGIN + 1, 0));
        let children = std::iter::successors(Some(first_child), |child| Some(child.next()));
        positions.push(head);
        positions.extend(children.take(rest.len() - 1));
    }
    positions
}

/// Returns the positions for appending to an array with the policy `index`, whose `last` element precedes
/// `index`. Concurrent writes get the same position for the same index.
pub fn places(index: usize, last: Option<&Position>) -> impl Iterator<Item = Position> + use<> {
    let after_last = last.and_then(|it| it.segments().next()).map_or(0, |it| ordinal(it) + 1);
    let first = segment(after_last.max(FIRST_PLACE + index as u32), 0);
    std::iter::successors(Position::from_segments(&[first]), |place| Some(place.next()))
}
