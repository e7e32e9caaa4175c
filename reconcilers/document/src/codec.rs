//! Encodes trees.
//!
//! ```text
//! node  = entry count, entries, child count, children
//! entry = kind, [actor, counter, time], content
//! child = kind of key, key, node or JSON
//! ```
//!
//! An entry omits a stamp that equals its parent's, and a position omits what it shares with the
//! previous one. An unchanged field or element thus takes about as much space as its JSON.

use kinfold_reconciler::json::text::MAX_DEPTH;
use kinfold_reconciler::varint::{self, Fault, Reader};

use crate::digests::Digest;
use crate::position::{self, ORIGIN, Position};
use crate::sum::{Amount, ONE, Part, Sum};
use crate::tree::{Container, Content, Entry, Key, Node, Stamp};

/// Set in an entry's kind if a stamp follows.
const HAS_STAMP: u8 = 0x80;
/// Set in a key's kind if the child is only JSON with its parent's stamp.
const IS_LEAF: u8 = 0x80;
/// The kind of a slot whose position is the previous one with the next ordinal.
const NEXT_SLOT: u8 = 4;
/// The depth of the deepest document's values, if it has become a predecessor.
const MAX_TREE_DEPTH: usize = MAX_DEPTH + 3;

/// Appends a stamp, whose time is relative to `base`.
pub fn put_stamp(out: &mut Vec<u8>, stamp: Stamp, base: Stamp) {
    varint::put(out, stamp.actor as u64);
    varint::put(out, stamp.counter);
    varint::put_signed(out, stamp.time.wrapping_sub(base.time) as i64);
}

/// The position that the next one is encoded against.
type Previous = Option<Position>;

fn put_position(out: &mut Vec<u8>, position: &Position, previous: &mut Previous) {
    let pairs = position.segments().zip(previous.iter().flat_map(Position::segments));
    let shared = pairs.take_while(|(a, b)| a == b).count();
    varint::put(out, shared as u64);
    varint::put(out, (position.segments().count() - shared) as u64);
    for segment in position.segments().skip(shared) {
        varint::put_signed(out, i64::from(position::ordinal(segment)) - i64::from(ORIGIN));
        varint::put(out, u64::from(segment as u32));
    }
    *previous = Some(position.clone());
}

/// Writes an amount, in a short form if it is an integer.
fn put_amount(out: &mut Vec<u8>, amount: Amount) {
    match i64::try_from(amount / ONE) {
        Ok(integer) if amount % ONE == 0 => {
            out.push(0);
            varint::put_signed(out, integer);
        }
        _ => {
            out.push(1);
            out.extend_from_slice(&amount.to_le_bytes());
        }
    }
}

fn put_entry(out: &mut Vec<u8>, entry: &Entry<'_>, base: Stamp, previous: &mut Previous) {
    let start = out.len();
    out.push(0);
    if entry.stamp != base {
        out[start] = HAS_STAMP;
        put_stamp(out, entry.stamp, base);
    }
    let kind = match &entry.content {
        Content::Json(json) | Content::Whole(json) => {
            varint::put_bytes(out, json.as_bytes());
            u8::from(matches!(entry.content, Content::Whole(_)))
        }
        Content::Container(Container::Object) => 2,
        Content::Container(Container::Array) => 3,
        Content::Position(position) => {
            put_position(out, position, previous);
            4
        }
        Content::Removed => 5,
        Content::Text(state) => {
            varint::put_bytes(out, state);
            6
        }
        Content::Sum(sum) => {
            varint::put(out, sum.parts.len() as u64);
            for part in &sum.parts {
                varint::put(out, part.actor as u64);
                varint::put(out, part.counter);
                put_amount(out, part.amount);
            }
            if let Some((stamp, amount)) = sum.missed {
                put_stamp(out, stamp, entry.stamp);
                put_amount(out, amount);
            }
            7 + u8::from(sum.missed.is_some())
        }
        Content::Digest(digest) => {
            out.extend_from_slice(&digest.bytes);
            9 + u8::from(digest.is_container)
        }
    };
    out[start] |= kind;
}

fn put_key(out: &mut Vec<u8>, key: &Key<'_>, flags: u8, previous: &mut Previous) {
    let (kind, text) = match key {
        Key::Field(name) => (0, &**name),
        Key::Id(id) => (1, &**id),
        Key::Member(value) => (2, *value),
        Key::Slot(position)
            if previous.as_ref().is_some_and(|it| it.next().cmp(position).is_eq()) =>
        {
            *previous = Some(position.clone());
            return out.push(NEXT_SLOT | flags);
        }
        Key::Slot(position) => {
            out.push(3 | flags);
            return put_position(out, position, previous);
        }
    };
    out.push(kind | flags);
    varint::put_bytes(out, text.as_bytes());
}

/// Appends the keys that lead to a node.
pub fn put_path<'k>(out: &mut Vec<u8>, path: impl ExactSizeIterator<Item = &'k Key<'k>>) {
    varint::put(out, path.len() as u64);
    path.for_each(|key| put_key(out, key, 0, &mut None));
}

/// Appends a path in a sorted sequence, without the keys and segments that it shares with the `previous` one.
pub fn put_next_path(out: &mut Vec<u8>, path: &[Key<'_>], previous: &[Key<'_>]) {
    let shared = path.iter().zip(previous).take_while(|(one, other)| one == other).count();
    varint::put(out, shared as u64);
    varint::put(out, (path.len() - shared) as u64);
    let position = &mut previous.get(shared).and_then(Key::slot).cloned();
    path[shared..].iter().for_each(|key| put_key(out, key, 0, position));
}

/// Appends the content of an entry with this stamp.
pub fn put_content(out: &mut Vec<u8>, content: Content<'_>, stamp: Stamp) {
    put_entry(out, &Entry { stamp, content }, stamp, &mut None);
}

/// Appends a tree. Its stamps are relative to `base`.
pub fn put_tree(out: &mut Vec<u8>, root: &Node<'_>, base: Stamp) {
    put_node(out, root, base, &mut None);
}

fn put_node(out: &mut Vec<u8>, node: &Node<'_>, base: Stamp, previous: &mut Previous) {
    varint::put(out, node.entries.len() as u64);
    node.entries.iter().for_each(|entry| put_entry(out, entry, base, previous));
    let base = node.entries.first().map_or(base, |entry| entry.stamp);
    varint::put(out, node.children.len() as u64);
    let previous = &mut None;
    for (key, child) in &node.children {
        match (&child.entries[..], &child.children[..]) {
            ([Entry { stamp, content: Content::Json(json) }], []) if *stamp == base => {
                put_key(out, key, IS_LEAF, previous);
                varint::put_bytes(out, json.as_bytes());
            }
            _ => {
                put_key(out, key, 0, previous);
                put_node(out, child, base, previous);
            }
        }
    }
}

/// Reads what the functions of this module have written.
pub struct Decoder<'a> {
    pub reader: Reader<'a>,
    pub actor_count: usize,
}

impl<'a> Decoder<'a> {
    pub fn new(bytes: &'a [u8], actor_count: usize) -> Self {
        Decoder { reader: Reader::new(bytes), actor_count }
    }

    /// Reads exactly `length` bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Result<&'a [u8], Fault> {
        let split = self.reader.rest().split_at_checked(length);
        let (bytes, rest) = split.ok_or("unexpected end of input")?;
        self.reader = Reader::new(rest);
        Ok(bytes)
    }

    /// Reads a count, which cannot exceed the number of remaining bytes.
    pub fn count(&mut self) -> Result<usize, Fault> {
        let count = self.reader.number()?;
        (count <= self.reader.rest().len() as u64)
            .then_some(count as usize)
            .ok_or("a count is too large")
    }

    pub fn actor(&mut self) -> Result<usize, Fault> {
        let actor = self.reader.number()?;
        self.checked_actor(actor)
    }

    #[inline]
    pub fn checked_actor(&self, actor: u64) -> Result<usize, Fault> {
        (actor < self.actor_count as u64).then_some(actor as usize).ok_or("an actor is unknown")
    }

    pub fn stamp(&mut self, base: Stamp) -> Result<Stamp, Fault> {
        let (actor, counter) = (self.actor()?, self.reader.number()?);
        Ok(Stamp { actor, counter, time: base.time.wrapping_add_signed(self.reader.signed()?) })
    }

    fn text(&mut self) -> Result<&'a str, Fault> {
        str::from_utf8(self.reader.bytes()?).map_err(|_| "a value is not UTF-8")
    }

    fn position(&mut self, previous: &mut Previous) -> Result<Position, Fault> {
        let shared = usize::try_from(self.reader.number()?).unwrap_or(usize::MAX);
        let mut segments =
            Vec::from_iter(previous.iter().flat_map(Position::segments).take(shared));
        for _ in 0..self.count()? {
            let ordinal = ORIGIN.wrapping_add(self.reader.signed()? as u32);
            segments.push(position::segment(ordinal, self.reader.number()? as u32));
        }
        // The next position shares its parent, which saves memory.
        let next = previous.as_ref().map(Position::next);
        let next = next.filter(|next| next.segments().eq(segments.iter().copied()));
        *previous = next.or_else(|| Position::from_segments(&segments));
        previous.clone().ok_or("a position is empty")
    }

    fn amount(&mut self) -> Result<Amount, Fault> {
        Ok(match self.reader.byte()? {
            0 => Amount::from(self.reader.signed()?) * ONE,
            _ => Amount::from_le_bytes(self.reader.array()?),
        })
    }

    fn sum(&mut self, stamp: Stamp, has_missed: bool) -> Result<Sum, Fault> {
        let mut sum = Sum::default();
        for _ in 0..self.count()? {
            let (actor, counter) = (self.actor()?, self.reader.number()?);
            sum.include(Part { actor, counter, amount: self.amount()? });
        }
        if has_missed {
            sum.missed = Some((self.stamp(stamp)?, self.amount()?));
        }
        Ok(sum)
    }

    fn entry(&mut self, base: Stamp, previous: &mut Previous) -> Result<Entry<'a>, Fault> {
        let kind = self.reader.byte()?;
        let stamp = if kind & HAS_STAMP == 0 { base } else { self.stamp(base)? };
        let content = match kind & !HAS_STAMP {
            0 => Content::Json(self.text()?),
            1 => Content::Whole(self.text()?),
            2 => Content::Container(Container::Object),
            3 => Content::Container(Container::Array),
            4 => Content::Position(self.position(previous)?),
            5 => Content::Removed,
            6 => Content::Text(self.reader.bytes()?.into()),
            kind @ (7 | 8) => Content::Sum(Box::new(self.sum(stamp, kind == 8)?)),
            kind @ (9 | 10) => {
                Content::Digest(Digest { bytes: self.reader.array()?, is_container: kind == 10 })
            }
            _ => return Err("an entry has an unknown kind"),
        };
        Ok(Entry { stamp, content })
    }

    fn key(&mut self, kind: u8, previous: &mut Previous) -> Result<Key<'a>, Fault> {
        Ok(match kind {
            0 => Key::Field(self.text()?.into()),
            1 => Key::Id(self.text()?.into()),
            2 => Key::Member(self.text()?),
            3 => Key::Slot(self.position(previous)?),
            NEXT_SLOT => {
                *previous = previous.as_ref().map(Position::next);
                Key::Slot(previous.clone().ok_or("a position is empty")?)
            }
            _ => return Err("a key has an unknown kind"),
        })
    }

    pub fn path(&mut self) -> Result<Vec<Key<'a>>, Fault> {
        let mut path = Vec::new();
        for _ in 0..self.count()?.min(MAX_TREE_DEPTH) {
            let kind = self.reader.byte()?;
            path.push(self.key(kind, &mut None)?);
        }
        Ok(path)
    }

    pub fn next_path(&mut self, previous: &[Key<'a>]) -> Result<Vec<Key<'a>>, Fault> {
        let shared = usize::try_from(self.reader.number()?).unwrap_or(usize::MAX);
        let (prefix, count) =
            (previous.get(..shared).ok_or("a path is incomplete")?, self.count()?);
        if shared + count > MAX_TREE_DEPTH {
            return Err("the tree is too deep");
        }
        let mut path = Vec::with_capacity(shared + count);
        path.extend_from_slice(prefix);
        let position = &mut previous.get(shared).and_then(Key::slot).cloned();
        for _ in 0..count {
            let kind = self.reader.byte()?;
            path.push(self.key(kind, position)?);
        }
        Ok(path)
    }

    pub fn content(&mut self, stamp: Stamp) -> Result<Content<'a>, Fault> {
        Ok(self.entry(stamp, &mut None)?.content)
    }

    pub fn tree(&mut self, base: Stamp) -> Result<Node<'a>, Fault> {
        self.node(base, &mut None, 0)
    }

    fn node(
        &mut self,
        base: Stamp,
        previous: &mut Previous,
        depth: usize,
    ) -> Result<Node<'a>, Fault> {
        if depth > MAX_TREE_DEPTH {
            return Err("the tree is too deep");
        }
        let count = self.count()?;
        let mut entries = Vec::with_capacity(count);
        for _ in 0..count {
            entries.push(self.entry(base, previous)?);
        }
        let base = entries.first().map_or(base, |entry: &Entry<'_>| entry.stamp);
        let count = self.count()?;
        let (mut children, previous) = (Vec::with_capacity(count), &mut None);
        for _ in 0..count {
            let kind = self.reader.byte()?;
            let key = self.key(kind & !IS_LEAF, previous)?;
            let child = match kind & IS_LEAF {
                0 => self.node(base, previous, depth + 1)?,
                _ => Node::new(base, Content::Json(self.text()?)),
            };
            children.push((key, child));
        }
        Ok(Node { entries, children })
    }
}
