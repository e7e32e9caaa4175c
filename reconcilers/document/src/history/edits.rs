//! The edits of a compact log, oldest first.
//!
//! ```text
//! edits = horizon, newest time, count, actor count, (forgotten counter, newest counter)…, length, edit…
//! edit  = actor and flags, [counter], time, [count, (actor, counter)…]
//! ```
//!
//! An edit's time is relative to the previous edit's, and it omits a counter that follows its actor's previous
//! one. The header has both ends of those chains, so adding or dropping an edit decodes no other.

use kinfold_reconciler::varint::{self, Fault, Reader};

use crate::codec::Decoder;
use crate::tree::Stamp;

/// The time of a removed entry whose edit the log has dropped. It is only known to be at most the horizon.
pub const UNKNOWN_TIME: u64 = 1;

/// The bits of an edit's first number below its actor. The lowest two are the kind of its [`ClientCopy`].
const FLAG_BITS: u32 = 3;
const HAS_COUNTER: u64 = 4;

/// What the client of an edit has afterwards, apart from the writes in its context.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientCopy {
    /// Nothing else.
    Edited,
    /// Only some fields, which a PUT without a context has set. Releases before 0.9 logged this.
    Rewritten,
    /// A PUT without a context had all fields, so the client has each actor's writes up to a counter.
    Complete(Vec<(usize, u64)>),
}

/// One edit in the log.
#[derive(Clone, Debug)]
pub struct Edit {
    pub stamp: Stamp,
    pub copy: ClientCopy,
}

impl Edit {
    /// Replaces each actor index `i` by `indexes[i]`.
    pub fn remap(&mut self, indexes: &[usize]) {
        self.stamp.actor = indexes[self.stamp.actor];
        if let ClientCopy::Complete(counters) = &mut self.copy {
            counters.iter_mut().for_each(|(actor, _)| *actor = indexes[*actor]);
        }
    }
}

/// A place between two edits: the time before it, and each actor's counter.
#[derive(Clone)]
struct Cursor {
    time: u64,
    counters: Vec<u64>,
}

impl Cursor {
    fn put(&mut self, out: &mut Vec<u8>, Edit { stamp, copy }: &Edit) {
        let has_counter = stamp.counter != self.counters[stamp.actor].wrapping_add(1);
        let kind = match copy {
            ClientCopy::Edited => 0,
            ClientCopy::Rewritten => 1,
            ClientCopy::Complete(_) => 2,
        };
        let flags = kind | if has_counter { HAS_COUNTER } else { 0 };
        varint::put(out, (stamp.actor as u64) << FLAG_BITS | flags);
        if has_counter {
            varint::put(out, stamp.counter);
        }
        varint::put(out, stamp.time.wrapping_sub(self.time));
        if let ClientCopy::Complete(counters) = copy {
            // The client mostly has exactly the earlier edits, so list only the other counters.
            let mut all = vec![0; self.counters.len()];
            counters.iter().for_each(|(actor, counter)| all[*actor] = *counter);
            let others = all.into_iter().enumerate().filter(|(at, it)| *it != self.counters[*at]);
            varint::put(out, others.clone().count() as u64);
            for (actor, counter) in others {
                varint::put(out, actor as u64);
                varint::put(out, counter);
            }
        }
        (self.time, self.counters[stamp.actor]) = (stamp.time, stamp.counter);
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<Edit, Fault> {
        let head = decoder.reader.number()?;
        let actor = decoder.checked_actor(head >> FLAG_BITS)?;
        let counter = match head & HAS_COUNTER {
            0 => self.counters[actor].wrapping_add(1),
            _ => decoder.reader.number()?,
        };
        let time = self.time.wrapping_add(decoder.reader.number()?);
        let copy = match head & (HAS_COUNTER - 1) {
            0 => ClientCopy::Edited,
            1 => ClientCopy::Rewritten,
            _ => {
                let mut counters = Vec::from_iter(self.counters.iter().copied().enumerate());
                for _ in 0..decoder.count()? {
                    let actor = decoder.actor()?;
                    counters[actor].1 = decoder.reader.number()?;
                }
                ClientCopy::Complete(counters)
            }
        };
        (self.time, self.counters[actor]) = (time, counter);
        Ok(Edit { stamp: Stamp { time, actor, counter }, copy })
    }
}

/// A queue of encoded edits.
#[derive(Clone)]
pub struct Edits<'a> {
    start: Cursor,
    end: Cursor,
    count: u64,
    stored: &'a [u8],
    /// What follows `stored`.
    added: Vec<u8>,
}

impl<'a> Edits<'a> {
    /// Creates an empty queue, which has dropped each actor's edits up to its counter in `forgotten`.
    pub fn new(horizon: u64, forgotten: Vec<u64>) -> Self {
        let start = Cursor { time: horizon, counters: forgotten };
        Edits { end: start.clone(), start, count: 0, stored: &[], added: Vec::new() }
    }

    /// Reads a queue. The state may have gained actors since it was written.
    pub fn decode(reader: &mut Reader<'a>, actor_count: usize) -> Result<Self, Fault> {
        let mut edits = Edits::new(reader.number()?, vec![0; actor_count]);
        (edits.end.time, edits.count) = (reader.number()?, reader.number()?);
        let stored_actors = usize::try_from(reader.number()?).ok().filter(|it| *it <= actor_count);
        for actor in 0..stored_actors.ok_or("an actor is unknown")? {
            edits.start.counters[actor] = reader.number()?;
            edits.end.counters[actor] = reader.number()?;
        }
        edits.stored = reader.bytes()?;
        Ok(edits)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        for number in [self.start.time, self.end.time, self.count, self.actor_count() as u64] {
            varint::put(out, number);
        }
        for (forgotten, newest) in self.start.counters.iter().zip(&self.end.counters) {
            varint::put(out, *forgotten);
            varint::put(out, *newest);
        }
        varint::put(out, (self.stored.len() + self.added.len()) as u64);
        out.extend_from_slice(self.stored);
        out.extend_from_slice(&self.added);
    }

    pub fn actor_count(&self) -> usize {
        self.start.counters.len()
    }

    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the time of the newest edit that was dropped.
    pub fn horizon(&self) -> u64 {
        self.start.time
    }

    /// Returns an actor's highest counter that was dropped, or 0.
    pub fn forgotten(&self, actor: usize) -> u64 {
        self.start.counters[actor]
    }

    pub fn is_forgotten(&self, edit: Stamp) -> bool {
        edit.counter <= self.forgotten(edit.actor)
    }

    /// Adds an edit that is not older than any other.
    pub fn push(&mut self, edit: &Edit) {
        self.end.put(&mut self.added, edit);
        self.count = self.count.saturating_add(1);
    }

    /// Drops the oldest edits, until at most `limit` remain and all are later than the horizon.
    pub fn truncate(&mut self, limit: u64) -> Result<(), Fault> {
        let mut stored = self.stored;
        self.drop_from(&mut stored, limit)?;
        self.stored = stored;
        if stored.is_empty() {
            let added = std::mem::take(&mut self.added);
            let mut rest = &added[..];
            self.drop_from(&mut rest, limit)?;
            self.added = rest.to_vec();
        }
        Ok(())
    }

    fn drop_from(&mut self, bytes: &mut &[u8], limit: u64) -> Result<(), Fault> {
        while !bytes.is_empty() {
            let mut decoder = Decoder::new(bytes, self.actor_count());
            let mut next = self.start.clone();
            next.read(&mut decoder)?;
            if self.count <= limit && next.time > self.start.time {
                break;
            }
            (self.start, self.count) = (next, self.count.saturating_sub(1));
            *bytes = decoder.reader.rest();
        }
        Ok(())
    }

    /// Decodes all edits, oldest first.
    pub fn to_vec(&self) -> Result<Vec<Edit>, Fault> {
        let mut edits = Vec::with_capacity(self.stored.len().min(self.count as usize));
        let mut cursor = self.start.clone();
        for bytes in [self.stored, &self.added] {
            let mut decoder = Decoder::new(bytes, self.actor_count());
            while !decoder.reader.is_done() {
                edits.push(cursor.read(&mut decoder)?);
            }
        }
        Ok(edits)
    }
}
