//! The log of what recent edits have removed.
//!
//! ```text
//! record = length, stamp, base, (path, removed tree)…
//! ```
//!
//! Records are sorted by time. Reads, and edits of the current version, decode none of them.

use std::borrow::Cow;

use kinfold_reconciler::varint::{self, Fault, Reader};

use crate::codec::{self, Decoder};
use crate::state::Actor;
use crate::tree::{Key, Node, Stamp};

/// The number of edits after which a version can no longer be restored.
const MAX_RECORDS: u64 = 1_000;
/// The size of the log, which every write stores again. It fits 256 KiB of replaced values, with their
/// paths and stamps.
const MAX_BYTES: usize = 512 << 10;

/// What the client of an edit has afterwards, apart from the writes in its context.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientCopy {
    /// Nothing else.
    Edited,
    /// A PUT without a context has written each of its fields, and the client has no others.
    Rewritten,
    /// A PUT without a context had all fields, so the client has each actor's writes up to a counter.
    Complete(Vec<(usize, u64)>),
}

/// Encodes the record of one edit.
pub struct RecordWriter {
    stamp: Stamp,
    bytes: Vec<u8>,
    /// Whether the record already has all that the edit is removing.
    pub is_paused: bool,
}

impl RecordWriter {
    pub fn new(stamp: Stamp, copy: &ClientCopy) -> Self {
        let mut bytes = Vec::new();
        codec::put_stamp(&mut bytes, stamp, Stamp::default());
        match copy {
            ClientCopy::Edited => bytes.push(0),
            ClientCopy::Rewritten => bytes.push(1),
            ClientCopy::Complete(counters) => {
                varint::put(&mut bytes, 2 + counters.len() as u64);
                for (actor, counter) in counters {
                    varint::put(&mut bytes, *actor as u64);
                    varint::put(&mut bytes, *counter);
                }
            }
        }
        RecordWriter { stamp, bytes, is_paused: false }
    }

    /// Records that the edit has removed these entries.
    pub fn add<'k>(
        &mut self,
        path: impl ExactSizeIterator<Item = &'k Key<'k>>,
        removed: &Node<'_>,
    ) {
        // The log drops a larger record anyway.
        if !removed.is_empty() && !self.is_paused && self.bytes.len() <= MAX_BYTES {
            codec::put_path(&mut self.bytes, path);
            codec::put_tree(&mut self.bytes, removed, self.stamp);
        }
    }
}

/// One edit in the log.
pub struct Record<'a> {
    pub stamp: Stamp,
    pub copy: ClientCopy,
    bytes: &'a [u8],
    removals: Decoder<'a>,
}

impl<'a> Record<'a> {
    fn read(log: &mut Reader<'a>, actor_count: usize) -> Result<Self, Fault> {
        let bytes = log.bytes()?;
        let mut decoder = Decoder { reader: Reader::new(bytes), actor_count };
        let stamp = decoder.stamp(Stamp::default())?;
        let copy = match decoder.reader.number()? {
            0 => ClientCopy::Edited,
            1 => ClientCopy::Rewritten,
            kind => {
                let counters = (2..kind).map(|_| Ok((decoder.actor()?, decoder.reader.number()?)));
                ClientCopy::Complete(counters.collect::<Result<_, Fault>>()?)
            }
        };
        Ok(Record { stamp, copy, bytes, removals: decoder })
    }

    /// Returns the next tree that the edit has removed, with its path.
    pub fn next_removal(&mut self) -> Result<Option<(Vec<Key<'a>>, Node<'a>)>, Fault> {
        if self.removals.reader.is_done() {
            return Ok(None);
        }
        Ok(Some((self.removals.path()?, self.removals.tree(self.stamp)?)))
    }

    /// Encodes the record with each actor index `i` replaced by `indexes[i]`.
    fn remap(mut self, indexes: &[usize]) -> Result<Vec<u8>, Fault> {
        if let ClientCopy::Complete(counters) = &mut self.copy {
            counters.iter_mut().for_each(|(actor, _)| *actor = indexes[*actor]);
        }
        let stamp = Stamp { actor: indexes[self.stamp.actor], ..self.stamp };
        let mut writer = RecordWriter::new(stamp, &self.copy);
        while let Some((path, mut removed)) = self.next_removal()? {
            removed.remap(indexes);
            writer.add(path.iter(), &removed);
        }
        Ok(writer.bytes)
    }
}

/// The records of all edits after a horizon.
#[derive(Clone, Debug, Default)]
pub struct History<'a> {
    /// The time of the newest record that was dropped.
    pub horizon: u64,
    pub count: u64,
    pub bytes: Cow<'a, [u8]>,
}

impl History<'_> {
    /// Returns the records, oldest first.
    pub fn records(&self, actor_count: usize) -> Result<Vec<Record<'_>>, Fault> {
        let (mut log, mut records) = (Reader::new(&self.bytes), Vec::new());
        while !log.is_done() {
            records.push(Record::read(&mut log, actor_count)?);
        }
        Ok(records)
    }

    /// Returns the log with the newest edit's record, and without the records beyond its limits.
    pub fn append(
        &self,
        record: RecordWriter,
        actors: &mut [Actor<'_>],
    ) -> Result<History<'static>, Fault> {
        let (mut horizon, mut count, mut rest) = (self.horizon, self.count + 1, &self.bytes[..]);
        while !rest.is_empty() {
            let mut log = Reader::new(rest);
            let Stamp { time, actor, counter } = Record::read(&mut log, actors.len())?.stamp;
            if time > horizon
                && count <= MAX_RECORDS
                && rest.len() + record.bytes.len() <= MAX_BYTES
            {
                break;
            }
            actors[actor].forget(counter);
            (horizon, count, rest) = (time, count.saturating_sub(1), log.rest());
        }
        if record.bytes.len() > MAX_BYTES {
            actors[record.stamp.actor].forget(record.stamp.counter);
            return Ok(History { horizon: record.stamp.time, ..History::default() });
        }
        let mut bytes = Vec::with_capacity(rest.len() + record.bytes.len() + 4);
        bytes.extend_from_slice(rest);
        varint::put_bytes(&mut bytes, &record.bytes);
        Ok(History { horizon, count, bytes: bytes.into() })
    }

    /// Returns the union of two logs. `indexes` maps the actors of `other` to `actors`.
    pub fn join(
        &self,
        other: &History<'_>,
        indexes: &[usize],
        actors: &mut [Actor<'_>],
    ) -> Result<History<'static>, Fault> {
        let ours =
            self.records(actors.len())?.into_iter().map(|record| (record.stamp, false, record));
        let theirs = other.records(indexes.len())?.into_iter().map(|record| {
            (Stamp { actor: indexes[record.stamp.actor], ..record.stamp }, true, record)
        });
        let mut records = Vec::from_iter(ours.chain(theirs));
        let order = |stamp: &Stamp| (stamp.time, stamp.counter, actors[stamp.actor].key());
        records.sort_by(|one, next| order(&one.0).cmp(&order(&next.0)));
        records.dedup_by_key(|(stamp, ..)| *stamp);

        let (horizon, mut count) = (self.horizon.max(other.horizon), 0);
        let mut bytes = Vec::with_capacity(self.bytes.len().max(other.bytes.len()));
        for (stamp, is_theirs, record) in records {
            if stamp.time <= horizon {
                actors[stamp.actor].forget(stamp.counter);
                continue;
            }
            count += 1;
            let encoded: Cow<'_, [u8]> =
                if is_theirs { record.remap(indexes)?.into() } else { record.bytes.into() };
            varint::put_bytes(&mut bytes, &encoded);
        }
        Ok(History { horizon, count, bytes: bytes.into() })
    }
}
