//! One actor's deduplication records, kept in their encoded form.

use std::borrow::Cow;

use super::{Named, QUALIFIED};
use crate::bytes::{compare, word_at};
use crate::varint::{self, Fault, Reader};

/// The size of a record whose three varints have one byte each.
const MIN_RECORD_BYTES: usize = 11;
/// The size of a record whose three varints have ten bytes each.
const MAX_RECORD_BYTES: usize = 38;

/// Valid records, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordList<'a> {
    bytes: Cow<'a, [u8]>,
    /// The operation id of each record. Most calls need no other field.
    ids: Vec<u64>,
    last_applied_at: u64,
    qualified_count: usize,
}

impl<'a> RecordList<'a> {
    /// Validates encoded records.
    #[inline]
    pub fn decode(bytes: &'a [u8]) -> Result<Self, Fault> {
        let mut ids = Vec::with_capacity(bytes.len() / MIN_RECORD_BYTES + 1);
        let (mut rest, mut last_applied_at, mut qualified_count) = (bytes, 0, 0);
        while !rest.is_empty() {
            // A busy counter has long runs of minimal records with a time delta of zero.
            let records = rest.as_chunks::<MIN_RECORD_BYTES>().0;
            let is_minimal = |record: &[u8]| word_at(record, 3) & (0xff_80_80 << 40) == 0;
            let run = records.iter().take_while(|record| is_minimal(*record)).count();
            if run > 0 {
                ids.extend(records[..run].iter().map(|record| word_at(record, 0)));
                rest = &rest[run * MIN_RECORD_BYTES..];
            } else {
                let mut reader = Reader::new(rest);
                let record = read_record(&mut reader, &mut last_applied_at)?;
                ids.push(record.name);
                qualified_count += usize::from(record.counter >= QUALIFIED);
                rest = reader.rest();
            }
        }
        Ok(RecordList { bytes: Cow::Borrowed(bytes), ids, last_applied_at, qualified_count })
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn ids(&self) -> &[u64] {
        &self.ids
    }

    /// Returns the time of the newest record, or 0 if there is none.
    pub fn last_applied_at(&self) -> u64 {
        self.last_applied_at
    }

    /// Returns the number of records with a [`QUALIFIED`] counter.
    pub fn qualified_count(&self) -> usize {
        self.qualified_count
    }

    pub fn records(&self) -> Records<'_> {
        Records { reader: Reader::new(&self.bytes), applied_at: 0 }
    }

    /// Appends a record, which must not be older than the last.
    pub fn push(&mut self, record: Named) {
        let out = self.bytes.to_mut();
        out.extend_from_slice(&record.name.to_le_bytes());
        varint::put(out, record.counter);
        varint::put_signed(out, record.amount);
        varint::put(out, record.applied_at - self.last_applied_at);
        self.ids.push(record.name);
        self.last_applied_at = record.applied_at;
        self.qualified_count += usize::from(record.counter >= QUALIFIED);
    }

    /// Visits the oldest records until `decide` returns [`Eviction::Stop`], and copies the rest
    /// without decoding them.
    pub fn evict(&mut self, mut decide: impl FnMut(&Named) -> Eviction) {
        let bytes = Cow::Owned(Vec::with_capacity(self.bytes.len() + MAX_RECORD_BYTES));
        let ids = Vec::with_capacity(self.ids.len() + 1);
        let mut kept = RecordList { bytes, ids, ..RecordList::default() };
        let (mut records, mut visited) = (self.records(), 0);
        let mut unvisited_qualified = self.qualified_count;
        while let Some(record) = records.next() {
            visited += 1;
            unvisited_qualified -= usize::from(record.counter >= QUALIFIED);
            match decide(&record) {
                Eviction::Evict => {}
                Eviction::Keep => kept.push(record),
                Eviction::Stop => {
                    kept.push(record);
                    kept.bytes.to_mut().extend_from_slice(records.reader.rest());
                    kept.ids.extend_from_slice(&self.ids[visited..]);
                    kept.last_applied_at = self.last_applied_at;
                    kept.qualified_count += unvisited_qualified;
                    break;
                }
            }
        }
        *self = kept;
    }

    /// Changes each counter for which `target` returns another.
    #[inline]
    pub fn replace_counters(&mut self, target: impl Fn(u64) -> Option<u64>) {
        let bytes = self.bytes.to_mut();
        let (mut at, mut applied_at, mut encoded) = (0, 0, Vec::new());
        while at < bytes.len() {
            let mut reader = Reader::new(&bytes[at..]);
            let record = read_record(&mut reader, &mut applied_at).expect("the list is valid");
            let remaining = reader.rest().len();
            if let Some(to) = target(record.counter) {
                self.qualified_count -= usize::from(record.counter >= QUALIFIED);
                self.qualified_count += usize::from(to >= QUALIFIED);
                encoded.clear();
                varint::put(&mut encoded, record.counter);
                let counter = at + 8..at + 8 + encoded.len();
                encoded.clear();
                varint::put(&mut encoded, to);
                if counter.len() == encoded.len() {
                    bytes[counter].copy_from_slice(&encoded);
                } else {
                    bytes.splice(counter, encoded.iter().copied());
                }
            }
            at = bytes.len() - remaining;
        }
    }

    /// Returns the shorter list, or the one with the smaller records if they have equal lengths.
    pub fn shorter(self, other: Self) -> Self {
        let keeps_ours = if self.ids.len() == other.ids.len() {
            compare(&self.bytes, &other.bytes).is_eq() || self.records().lt(other.records())
        } else {
            self.ids.len() < other.ids.len()
        };
        if keeps_ours { self } else { other }
    }
}

/// What [`RecordList::evict`] does with a record.
pub(super) enum Eviction {
    Evict,
    Keep,
    /// Keeps this record and all newer ones.
    Stop,
}

/// Decodes the records of a valid list.
pub(super) struct Records<'a> {
    reader: Reader<'a>,
    applied_at: u64,
}

impl Iterator for Records<'_> {
    type Item = Named;

    fn next(&mut self) -> Option<Named> {
        read_record(&mut self.reader, &mut self.applied_at).ok()
    }
}

/// Reads a record, and advances `applied_at` from the previous record's time to its own.
#[inline(always)]
fn read_record(reader: &mut Reader, applied_at: &mut u64) -> Result<Named, Fault> {
    let name = u64::from_le_bytes(reader.array()?);
    let (counter, amount) = (reader.number()?, reader.signed()?);
    *applied_at = applied_at.checked_add(reader.number()?).ok_or("timestamp overflow")?;
    Ok(Named { name, counter, amount, applied_at: *applied_at })
}
