//! The log as release 0.7 stores it, with a complete record for each edit. An edit collects its removals in
//! this form too.
//!
//! ```text
//! record = length, stamp, client's copy, (path, removed tree)…
//! ```
//!
//! Records are sorted by time.

use std::borrow::Cow;

use kinfold_reconciler::varint::{self, Fault, Reader};

use super::MAX_BYTES;
use super::edits::{ClientCopy, Edit};
use crate::codec::{self, Decoder};
use crate::digests::Retention;
use crate::tree::{Key, Node, Stamp};

/// How a record with a compact log starts: with actor 0 and counter 0, which no edit has. Its time follows.
const WRAPPER_DOT: [u8; 2] = [0, 0];
/// The record has edited the client's copy, and has removed one entry at the empty path, which is a text.
const WRAPPER_REMOVAL: [u8; 4] = [0, 0, 1, 6];
/// What follows the text: the entry has no children.
const WRAPPER_END: [u8; 1] = [0];

/// Appends a log whose only record holds these bytes. Release 0.7 drops that record, and makes its `time` the
/// horizon.
pub fn put_wrapped(out: &mut Vec<u8>, time: u64, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let mut start = WRAPPER_DOT.to_vec();
    varint::put_signed(&mut start, time as i64);
    start.extend(WRAPPER_REMOVAL);
    varint::put(&mut start, length as u64);
    let (mut prefix, record_length) = (Vec::new(), start.len() + length + WRAPPER_END.len());
    varint::put(&mut prefix, record_length as u64);
    varint::put(out, (prefix.len() + record_length) as u64);
    for part in [&prefix[..], &start].iter().chain(parts).chain([&&WRAPPER_END[..]]) {
        out.extend_from_slice(part);
    }
}

/// Returns the bytes that [`put_wrapped`] has put into a log, or `None` if that has ordinary records.
pub fn unwrap(log: &[u8]) -> Result<Option<&[u8]>, Fault> {
    let first = if log.is_empty() { log } else { Reader::new(log).bytes()? };
    let Some(mut record) = first.strip_prefix(&WRAPPER_DOT).map(Reader::new) else {
        return Ok(None);
    };
    record.signed()?;
    if record.array()? != WRAPPER_REMOVAL {
        return Err("a record has no edit");
    }
    record.bytes().map(Some)
}

/// Encodes the record of one edit.
pub struct RecordWriter {
    stamp: Stamp,
    bytes: Vec<u8>,
    retention: Retention,
}

impl RecordWriter {
    /// Starts a record. `retention` says what the log keeps of removed values.
    pub fn new(Edit { stamp, copy }: &Edit, retention: Retention) -> Self {
        let mut bytes = Vec::new();
        codec::put_stamp(&mut bytes, *stamp, Stamp::default());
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
        RecordWriter { stamp: *stamp, bytes, retention }
    }

    pub(super) fn retention(&self) -> Retention {
        self.retention
    }

    /// Returns whether the log must drop the record at once. It then lacks some removals.
    pub(super) fn is_too_large(&self) -> bool {
        self.bytes.len() > MAX_BYTES
    }

    pub(super) fn decode(&self, actor_count: usize) -> Result<Record<'_>, Fault> {
        Record::decode(&self.bytes, actor_count)
    }

    /// Records that the edit has removed these entries.
    pub fn add<'k>(
        &mut self,
        path: impl ExactSizeIterator<Item = &'k Key<'k>> + Clone,
        mut removed: Node<'_>,
    ) {
        if !removed.is_empty() && !self.is_too_large() {
            self.retention.apply(&mut removed, path.clone().any(Key::is_element));
            codec::put_path(&mut self.bytes, path);
            codec::put_tree(&mut self.bytes, &removed, self.stamp);
        }
    }
}

/// One edit in the log.
pub struct Record<'a> {
    pub edit: Edit,
    removals: Decoder<'a>,
}

impl<'a> Record<'a> {
    fn decode(bytes: &'a [u8], actor_count: usize) -> Result<Self, Fault> {
        let mut decoder = Decoder::new(bytes, actor_count);
        let stamp = decoder.stamp(Stamp::default())?;
        let copy = match decoder.reader.number()? {
            0 => ClientCopy::Edited,
            1 => ClientCopy::Rewritten,
            kind => {
                let counters = (2..kind).map(|_| Ok((decoder.actor()?, decoder.reader.number()?)));
                ClientCopy::Complete(counters.collect::<Result<_, Fault>>()?)
            }
        };
        Ok(Record { edit: Edit { stamp, copy }, removals: decoder })
    }

    /// Returns the next tree that the edit has removed, with its path.
    pub fn next_removal(&mut self) -> Result<Option<(Vec<Key<'a>>, Node<'a>)>, Fault> {
        if self.removals.reader.is_done() {
            return Ok(None);
        }
        Ok(Some((self.removals.path()?, self.removals.tree(self.edit.stamp)?)))
    }
}

/// The records of all edits after a horizon.
#[derive(Clone, Debug, Default)]
pub struct Records<'a> {
    /// The time of the newest record that was dropped.
    pub horizon: u64,
    pub count: u64,
    pub bytes: Cow<'a, [u8]>,
}

impl Records<'_> {
    /// Returns the records, oldest first.
    pub fn decode(&self, actor_count: usize) -> Result<Vec<Record<'_>>, Fault> {
        let (mut log, mut records) = (Reader::new(&self.bytes), Vec::new());
        while !log.is_done() {
            records.push(Record::decode(log.bytes()?, actor_count)?);
        }
        Ok(records)
    }
}
