//! The log of what recent edits have removed.
//!
//! Writes and joins produce a compact [`Log`]. They convert the [`records`] that release 0.7 has stored.
//!
//! A compact log is stored inside a record that has already expired, and the state's header says that all edits
//! are forgotten. That is the format of release 0.8, which 0.7 could still open.
//!
//! ```text
//! history = horizon, record count, records
//! compact = conflict values, log
//! ```
//!
//! A compact log has one record, so its count is the log's *revision* instead, which release 0.8 ignores.

mod edits;
mod log;
mod records;
mod removals;

use std::borrow::Cow;
use std::cell::OnceCell;

use kinfold_reconciler::varint::{self, Fault, Reader};

use self::edits::Edits;
pub use self::edits::{ClientCopy, Edit, UNKNOWN_TIME};
pub use self::log::{Log, LogReader};
pub use self::records::RecordWriter;
use self::records::Records;
pub use self::removals::{Removal, Summary};
use crate::digests::Retention;
use crate::state::Actor;

/// The number of edits after which a version can no longer be restored.
const MAX_EDITS: u64 = 1_000;
/// The size of the log, which every write stores again. It fits all edits if each replaces 30 values.
const MAX_BYTES: usize = 512 << 10;

/// The revision of a compact log that has an edit of release 0.9 or later. That of any other is 1.
const CURRENT_REVISION: u64 = 2;

/// The removals of all edits after a horizon.
#[derive(Clone, Debug, Default)]
pub struct History<'a> {
    /// The time of the newest edit that was dropped.
    pub horizon: u64,
    /// The removed values that conflicts show, and of which the log has only digests. It is empty, or a JSON
    /// array.
    pub conflict_values: Cow<'a, str>,
    /// Whether release 0.9 or later has edited the state, which then has no [tuples](crate::old_tuples).
    pub is_current_revision: bool,
    form: Form<'a>,
}

#[derive(Clone, Debug)]
enum Form<'a> {
    /// The cell has the same as a [`Log`], once that has been needed.
    Records(Records<'a>, OnceCell<Vec<u8>>),
    Compact(Cow<'a, [u8]>),
}

impl Default for Form<'_> {
    fn default() -> Self {
        Form::Records(Records::default(), OnceCell::new())
    }
}

impl<'a> History<'a> {
    fn from_records(records: Records<'a>) -> Self {
        let (horizon, form) = (records.horizon, Form::Records(records, OnceCell::new()));
        History { horizon, form, ..History::default() }
    }

    /// Wraps an encoded [`Log`], and notes in `actors` which edits it has dropped.
    fn from_log(log: Cow<'a, [u8]>, actors: &mut [Actor<'_>]) -> Result<Self, Fault> {
        let edits = Edits::decode(&mut Reader::new(&log), actors.len())?;
        for (index, actor) in actors.iter_mut().enumerate() {
            actor.forgotten = edits.forgotten(index);
        }
        Ok(History { horizon: edits.horizon(), form: Form::Compact(log), ..History::default() })
    }

    /// Reads a history, and corrects `actors` if it is compact.
    pub fn decode(reader: &mut Reader<'a>, actors: &mut [Actor<'_>]) -> Result<Self, Fault> {
        let (horizon, count, bytes) = (reader.number()?, reader.number()?, reader.bytes()?);
        let Some(compact) = records::unwrap(bytes)? else {
            let count = count.min(bytes.len() as u64);
            return Ok(History::from_records(Records { horizon, count, bytes: bytes.into() }));
        };
        let mut compact = Reader::new(compact);
        let values = str::from_utf8(compact.bytes()?).map_err(|_| "a value is not UTF-8")?;
        let history = History::from_log(compact.rest().into(), actors)?;
        let is_current_revision = count == CURRENT_REVISION;
        Ok(History { conflict_values: values.into(), is_current_revision, ..history })
    }

    /// Appends the history of a state whose newest edit has the time `clock`.
    pub fn encode(&self, out: &mut Vec<u8>, clock: u64) {
        match &self.form {
            Form::Records(records, _) => {
                varint::put(out, records.horizon);
                varint::put(out, records.count);
                varint::put_bytes(out, &records.bytes);
            }
            Form::Compact(log) => {
                varint::put(out, clock);
                varint::put(out, if self.is_current_revision { CURRENT_REVISION } else { 1 });
                let mut values = Vec::new();
                varint::put_bytes(&mut values, self.conflict_values.as_bytes());
                records::put_wrapped(out, clock, &[&values, log]);
            }
        }
    }

    /// Returns the highest counter of an actor that release 0.7 must regard as forgotten.
    pub fn forgotten_by_old_release(&self, actor: &Actor<'_>) -> u64 {
        if self.is_compact() && !actor.is_import() { actor.last } else { actor.forgotten }
    }

    pub fn is_compact(&self) -> bool {
        matches!(self.form, Form::Compact(_))
    }

    /// Returns the size of the log in bytes.
    pub fn size(&self) -> usize {
        match &self.form {
            Form::Records(records, _) => records.bytes.len(),
            Form::Compact(log) => log.len(),
        }
    }

    /// Decodes the edits and the paths of the log.
    pub fn open(&self, actors: &[Actor<'_>]) -> Result<LogReader<'_>, Fault> {
        let log = match &self.form {
            Form::Compact(log) => &log[..],
            Form::Records(records, log) => match log.get() {
                Some(log) => log,
                None => {
                    let converted = Log::convert(records, actors, Retention::Values)?;
                    log.get_or_init(|| converted)
                }
            },
        };
        LogReader::new(Log::decode(log, actors.len())?)
    }

    /// Returns the history as an encoded [`Log`].
    fn to_log(&self, actors: &[Actor<'_>], retention: Retention) -> Result<Cow<'_, [u8]>, Fault> {
        Ok(match &self.form {
            Form::Compact(log) => Cow::Borrowed(log),
            Form::Records(records, _) => Log::convert(records, actors, retention)?.into(),
        })
    }

    /// Returns the log with the newest edit's record, and without the edits beyond its limits. It has no
    /// conflict values.
    pub fn append(
        &self,
        record: RecordWriter,
        actors: &mut [Actor<'_>],
    ) -> Result<History<'static>, Fault> {
        let log = self.to_log(actors, record.retention())?;
        let log = Log::decode(&log, actors.len())?.append(&record)?;
        Ok(History { is_current_revision: true, ..History::from_log(log.into(), actors)? })
    }

    /// Returns the union of two logs, without conflict values. `indexes` maps `their_actors` to `actors`.
    pub fn join(
        &self,
        (other, their_actors): (&History<'_>, &[Actor<'_>]),
        indexes: &[usize],
        actors: &mut [Actor<'_>],
        retention: Retention,
    ) -> Result<History<'static>, Fault> {
        let (ours, theirs) =
            (self.to_log(actors, retention)?, other.to_log(their_actors, retention)?);
        let theirs = LogReader::new(Log::decode(&theirs, their_actors.len())?)?;
        let log = Log::decode(&ours, actors.len())?.join(&theirs, indexes, actors)?;
        let is_current_revision = self.is_current_revision || other.is_current_revision;
        Ok(History { is_current_revision, ..History::from_log(log.into(), actors)? })
    }
}
