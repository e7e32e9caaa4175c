//! What the edits of a compact log have removed at one path, latest arrival first.
//!
//! ```text
//! list = dot of the last item's edit, length, item…
//! item = actor and flags, [dot of the edit], counter, content
//! ```
//!
//! The actor and the counter are those of the first removed entry. An item omits its edit if that wrote the
//! previous item's entry, as it has in a field that is overwritten repeatedly.
//!
//! Most items have one value of one field. They omit its time, which is that of the edit that wrote it, so a
//! replaced string takes about nine bytes. A sum has only the parts that differ from the previous item's.

use kinfold_reconciler::varint::{self, Fault};

use super::edits::{Edits, UNKNOWN_TIME};
use crate::codec::{self, Decoder};
use crate::digests::{DIGEST_BYTES, Digest};
use crate::sum::Sum;
use crate::tree::{Container, Content, Entry, Key, Node, Stamp};

/// The bits of an item's first number below its actor. The lowest two are its [`Kind`].
const FLAG_BITS: u32 = 3;
const HAS_EDIT: u64 = 4;

/// A tree that an edit has removed.
pub struct Removal<'a> {
    pub edit: Stamp,
    pub tree: Node<'a>,
}

/// What is known of a removal without decoding it. Its stamps have no time.
#[derive(Clone, Copy)]
pub struct Summary {
    pub edit: Stamp,
    /// The write of the removed entry, if there is only one.
    pub sole_write: Option<Stamp>,
}

/// How an item stores its content. All but a tree are the only entry of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Digest,
    Scalar,
    /// A flag that says whether it is relative to the previous item, and the entry.
    Sum,
    Tree,
}

/// An item whose content is not decoded.
#[derive(Clone, Copy)]
struct Item<'a> {
    edit: Stamp,
    write: Stamp,
    kind: Kind,
    content: &'a [u8],
}

fn put_dot(out: &mut Vec<u8>, dot: Stamp) {
    varint::put(out, dot.actor as u64);
    varint::put(out, dot.counter);
}

fn read_dot(decoder: &mut Decoder<'_>) -> Result<Stamp, Fault> {
    Ok(Stamp { actor: decoder.actor()?, counter: decoder.reader.number()?, time: 0 })
}

impl<'a> Item<'a> {
    /// `previous` is the write of the previous item.
    fn put(&self, out: &mut Vec<u8>, previous: Option<Stamp>) {
        let has_edit = !previous.is_some_and(|write| write.is_same_write(self.edit));
        let flags = self.kind as u64 | if has_edit { HAS_EDIT } else { 0 };
        varint::put(out, (self.write.actor as u64) << FLAG_BITS | flags);
        if has_edit {
            put_dot(out, self.edit);
        }
        varint::put_signed(out, self.edit.counter.wrapping_sub(self.write.counter) as i64);
        match self.kind {
            Kind::Digest => out.extend_from_slice(self.content),
            _ => varint::put_bytes(out, self.content),
        }
    }

    #[inline(always)]
    fn read(decoder: &mut Decoder<'a>, previous: Option<Stamp>) -> Result<Self, Fault> {
        let head = decoder.reader.number()?;
        let edit = match head & HAS_EDIT {
            0 => previous.ok_or("a removal has no edit")?,
            _ => read_dot(decoder)?,
        };
        let counter = edit.counter.wrapping_sub(decoder.reader.signed()? as u64);
        let write = Stamp { actor: decoder.checked_actor(head >> FLAG_BITS)?, counter, time: 0 };
        let kind =
            [Kind::Digest, Kind::Scalar, Kind::Sum, Kind::Tree][(head & (HAS_EDIT - 1)) as usize];
        let content = match kind {
            Kind::Digest => decoder.take(DIGEST_BYTES)?,
            _ => decoder.reader.bytes()?,
        };
        Ok(Item { edit, write, kind, content })
    }

    /// Decodes the entry of a [`Kind::Sum`]. `previous` is the sum of the previous item.
    fn sum(&self, previous: Option<&Sum>, actor_count: usize) -> Result<Sum, Fault> {
        let mut decoder = Decoder::new(self.content, actor_count);
        let is_relative = decoder.reader.byte()? != 0;
        let Content::Sum(sum) = decoder.content(Stamp::default())? else {
            return Err("a sum is missing");
        };
        match previous {
            _ if !is_relative => Ok(*sum),
            Some(previous) => Ok(previous.with_changes(*sum)),
            None => Err("a sum is incomplete"),
        }
    }
}

/// Writes the items of a list in order.
struct Writer<'o> {
    out: &'o mut Vec<u8>,
    previous_write: Option<Stamp>,
    previous_sum: Option<Sum>,
    last_edit: Stamp,
}

impl Writer<'_> {
    fn put_item(&mut self, item: Item<'_>) {
        item.put(self.out, self.previous_write);
        (self.previous_write, self.previous_sum) = (Some(item.write), None);
        self.last_edit = item.edit;
    }

    fn put_sum(&mut self, edit: Stamp, write: Stamp, sum: Sum) {
        let changes = self.previous_sum.as_ref().map(|previous| previous.changes_to(&sum));
        let mut content = vec![u8::from(changes.is_some())];
        let stored = Content::Sum(Box::new(changes.unwrap_or_else(|| sum.clone())));
        codec::put_content(&mut content, stored, Stamp::default());
        self.put_item(Item { edit, write, kind: Kind::Sum, content: &content });
        self.previous_sum = Some(sum);
    }

    fn put_removal(&mut self, Removal { edit, tree }: &Removal<'_>, is_field: bool) {
        let edit = *edit;
        let has_no_time = |entry: &Entry<'_>| entry.stamp.time == 0;
        if is_field && tree.children.is_empty() && !tree.entries.iter().any(has_no_time) {
            if let [Entry { stamp: write, content }] = &tree.entries[..] {
                let item = |kind, content| Item { edit, write: *write, kind, content };
                match content {
                    Content::Digest(digest) if !digest.is_container => {
                        return self.put_item(item(Kind::Digest, &digest.bytes));
                    }
                    Content::Json(json) if Container::of(json).is_none() => {
                        return self.put_item(item(Kind::Scalar, json.as_bytes()));
                    }
                    _ => {}
                }
            }
            let sums = tree.entries.iter().map(|entry| match &entry.content {
                Content::Sum(sum) => Some((entry.stamp, sum)),
                _ => None,
            });
            if let Some(sums) = sums.collect::<Option<Vec<_>>>() {
                return sums
                    .into_iter()
                    .for_each(|(write, sum)| self.put_sum(edit, write, (**sum).clone()));
            }
        }
        let mut content = Vec::new();
        codec::put_tree(&mut content, tree, edit);
        let write = tree.entries.first().map_or(edit, |entry| entry.stamp);
        self.put_item(Item { edit, write, kind: Kind::Tree, content: &content });
    }
}

/// The encoded removals at one path. Those of forgotten edits stay until they are last.
#[derive(Clone, Copy, Default)]
pub struct Removals<'a> {
    last_edit: Stamp,
    items: &'a [u8],
}

impl<'a> Removals<'a> {
    pub fn decode(decoder: &mut Decoder<'a>) -> Result<Self, Fault> {
        Ok(Removals { last_edit: read_dot(decoder)?, items: decoder.reader.bytes()? })
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        put_dot(out, self.last_edit);
        varint::put_bytes(out, self.items);
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the list without its last items, as far as their edits are forgotten.
    pub fn trimmed(self, edits: &Edits<'_>) -> Result<Self, Fault> {
        if self.is_empty() || !edits.is_forgotten(self.last_edit) {
            return Ok(self);
        }
        let mut decoder = Decoder::new(self.items, edits.actor_count());
        let (mut previous, mut last_edit, mut dropped) = (None, self.last_edit, self.items.len());
        while !decoder.reader.is_done() {
            let item = Item::read(&mut decoder, previous)?;
            previous = Some(item.write);
            if !edits.is_forgotten(item.edit) {
                (last_edit, dropped) = (item.edit, decoder.reader.rest().len());
            }
        }
        Ok(Removals { last_edit, items: &self.items[..self.items.len() - dropped] })
    }

    /// Returns the list with further removals at `path`, which are sorted by time. It is stored in `buffer`.
    pub fn extended<'b>(
        self,
        path: &[Key<'_>],
        added: &[Removal<'_>],
        edits: &Edits<'_>,
        buffer: &'b mut Vec<u8>,
    ) -> Result<Removals<'b>, Fault> {
        buffer.clear();
        let last_edit = self.last_edit;
        let mut writer =
            Writer { out: buffer, previous_write: None, previous_sum: None, last_edit };
        for removal in added.iter().rev().filter(|removal| !edits.is_forgotten(removal.edit)) {
            writer.put_removal(removal, matches!(path.last(), Some(Key::Field(_))));
        }
        if self.is_empty() {
            return Ok(Removals { last_edit: writer.last_edit, items: buffer });
        }
        // The first item now has a previous one.
        let mut decoder = Decoder::new(self.items, edits.actor_count());
        match Item::read(&mut decoder, None)? {
            first if first.kind == Kind::Sum => {
                writer.put_sum(first.edit, first.write, first.sum(None, edits.actor_count())?)
            }
            first => writer.put_item(first),
        }
        buffer.extend_from_slice(decoder.reader.rest());
        Ok(Removals { last_edit, items: buffer })
    }

    /// Decodes the selected removals. `time_of` returns the time of a logged edit.
    pub fn select(
        self,
        actor_count: usize,
        time_of: &dyn Fn(Stamp) -> Option<u64>,
        is_selected: &dyn Fn(Summary) -> bool,
    ) -> Result<Vec<Removal<'a>>, Fault> {
        let (mut decoder, mut previous) = (Decoder::new(self.items, actor_count), None);
        // A sum depends on all sums directly before it. Those that are not selected are decoded only then.
        let (mut sum, mut pending_sums) = (None, Vec::new());
        let mut removals = Vec::new();
        while !decoder.reader.is_done() {
            let item = Item::read(&mut decoder, previous)?;
            previous = Some(item.write);
            if item.kind == Kind::Sum {
                pending_sums.push(item);
            }
            let sole_write = (item.kind != Kind::Tree).then_some(item.write);
            if !is_selected(Summary { edit: item.edit, sole_write }) {
                continue;
            }
            let Some(time) = time_of(item.edit) else { continue };
            let (edit, mut content) =
                (Stamp { time, ..item.edit }, Decoder::new(item.content, actor_count));
            let content = match item.kind {
                Kind::Tree => {
                    removals.push(Removal { edit, tree: content.tree(edit)? });
                    continue;
                }
                Kind::Digest => {
                    Content::Digest(Digest { bytes: content.reader.array()?, is_container: false })
                }
                Kind::Scalar => {
                    Content::Json(str::from_utf8(item.content).map_err(|_| "a value is not UTF-8")?)
                }
                Kind::Sum => {
                    for item in pending_sums.drain(..) {
                        sum = Some(item.sum(sum.as_ref(), actor_count)?);
                    }
                    Content::Sum(Box::new(sum.clone().unwrap_or_default()))
                }
            };
            let write = Stamp { time: time_of(item.write).unwrap_or(UNKNOWN_TIME), ..item.write };
            removals.push(Removal { edit, tree: Node::new(write, content) });
        }
        Ok(removals)
    }
}
