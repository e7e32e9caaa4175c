//! The blocks of a Yjs update. They borrow their content, so splitting one copies nothing.

use crate::wire::{self, COLLECTED, DELETED, STRING, VALUES};

/// The id of an element. It is packed because a document can have millions of blocks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(Rust, packed(4))]
pub struct Id {
    pub client: u64,
    pub clock: u32,
}

impl Id {
    /// Returns the id that the same client assigns `count` elements later.
    pub fn plus(self, count: u32) -> Id {
        Id { clock: self.clock + count, ..self }
    }
}

/// The shared type that contains a block.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Parent<'a> {
    Root(&'a str),
    Nested(Id),
}

/// Where a block was inserted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Position<'a> {
    /// Between two elements, its origins. Only a collected block has neither.
    Between(Option<Id>, Option<Id>),
    /// In an empty sequence, or under a new key of a map.
    First(Parent<'a>, Option<&'a str>),
}

/// Consecutive elements of one client.
#[derive(Clone, Copy)]
pub struct Block<'a> {
    pub id: Id,
    /// The number of elements. Those of a string are UTF-16 code units.
    pub len: u32,
    pub kind: u8,
    pub position: Position<'a>,
    /// The encoded content, without the length prefix of a string or of values.
    pub content: &'a [u8],
    /// Whether a string starts and ends with half of a surrogate pair, which `content` omits.
    pub lone_surrogates: [bool; 2],
    /// Whether to encode the flag of map entries even if the block has an origin.
    pub has_key_flag: bool,
    /// Whether to encode this block as part of the previous one.
    pub joins_previous: bool,
}

impl<'a> Block<'a> {
    /// Creates a block that only occupies its ids, like the children of a deleted shared type.
    pub fn collected(id: Id, len: u32) -> Self {
        Block {
            id,
            len,
            kind: COLLECTED,
            position: Position::Between(None, None),
            content: &[],
            lone_surrogates: [false; 2],
            has_key_flag: false,
            joins_previous: false,
        }
    }

    /// Returns the id after the last element.
    pub fn end(&self) -> Id {
        self.id.plus(self.len)
    }

    /// Returns the left and the right origin.
    pub fn origins(&self) -> [Option<Id>; 2] {
        match self.position {
            Position::Between(left, right) => [left, right],
            Position::First(..) => [None; 2],
        }
    }

    /// Returns the elements that must be integrated before this block.
    pub fn dependencies(&self) -> [Option<Id>; 2] {
        match self.position {
            Position::First(Parent::Nested(parent), _) => [Some(parent), None],
            _ => self.origins(),
        }
    }

    /// Returns whether the content has been discarded.
    pub fn is_deleted(&self) -> bool {
        matches!(self.kind, COLLECTED | DELETED)
    }

    /// Returns whether splitting a single block could have produced this block and `next`.
    pub fn is_continued_by(&self, next: &Block<'_>) -> bool {
        self.kind == next.kind
            && matches!(self.kind, COLLECTED | DELETED | STRING | VALUES)
            && self.end() == next.id
            && self.next_position() == next.position
    }

    fn next_position(&self) -> Position<'a> {
        let last = (self.kind != COLLECTED).then(|| self.id.plus(self.len - 1));
        Position::Between(last, self.origins()[1])
    }

    /// Removes and returns the elements before `id`, in time proportional to their size.
    pub fn take_before(&mut self, id: Id) -> Self {
        assert!(self.id < id && id < self.end(), "both parts of a block must have elements");
        let len = id.clock - self.id.clock;
        let (front_end, back_start) = match self.kind {
            STRING => utf16_boundary(self.content, len - u32::from(self.lone_surrogates[0])),
            VALUES => {
                let size = wire::size_of_values(self.content, len);
                (size, size)
            }
            _ => (0, 0),
        };
        let mut front = Block { len, content: &self.content[..front_end], ..*self };
        *self = Block {
            id,
            len: self.len - len,
            position: front.next_position(),
            content: &self.content[back_start..],
            ..*self
        };
        front.lone_surrogates[1] = front_end < back_start;
        self.lone_surrogates[0] = front_end < back_start;
        front
    }

    /// Returns the elements from `id` on, or `None` if there are none.
    pub fn starting_at(mut self, id: Id) -> Option<Self> {
        if self.end() <= id {
            return None;
        }
        if self.id < id {
            self.take_before(id);
        }
        Some(self)
    }
}

/// Returns the offsets in UTF-8 `text` where its first `units` UTF-16 code units end, and where the
/// others start. They differ if the boundary splits a surrogate pair.
fn utf16_boundary(text: &[u8], units: u32) -> (usize, usize) {
    let (mut offset, mut units) = (0, units as usize);
    if text[..units].is_ascii() {
        return (units, units);
    }
    while units > 0 {
        let size = text[offset].leading_ones().max(1) as usize;
        if size == 4 && units == 1 {
            return (offset, offset + size);
        }
        offset += size;
        units -= if size == 4 { 2 } else { 1 };
    }
    (offset, offset)
}
