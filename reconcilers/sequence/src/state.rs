//! Encodes, joins and renders states. Each function streams over the runs in a single pass.
//!
//! ```text
//! state = 1, element kind, actor count, actors (sorted), content of all runs, run count, runs
//! run   = flags, [length], stamp, [offset], [deletions], [origin]
//! stamp = time delta and a flag bit, [actor, lag delta]
//! ```
//!
//! Numbers are varints. A run's stamp is delta-encoded against the previous run, and a deletion's
//! against its own run or the previous deletion, whichever is closer. The actor and its lag (time
//! minus counter) are written only when they change.
//!
//! Equal states have equal encodings, and malformed input never causes a panic.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use kinfold_reconciler::varint::{self, Fault, Reader};

use crate::diff::would_join;
use crate::run::{Deletion, EditStamp, ElementId, ElementKind, Run};

const FORMAT_VERSION: u8 = 1;

/// Selects the deletion code in a run's flags: 0 if the run is live; 1, 2 or 3 if it was deleted by
/// backspace, as a selection or by the delete key ([`Deletion::Single`]); or a `DELETED_*` code.
const DELETION_MASK: u8 = 0b111;
const DELETED_BY_MULTIPLE: u8 = 4;
/// The deletion code of a run that was deleted as a selection, if the deletion's stamp is
/// delta-encoded against the previous deletion. The corresponding code for backspace is one less.
const DELETED_NEAR_PREVIOUS: u8 = 6;
/// The run was deleted by the same edit as the previous deleted run.
const DELETED_BY_PREVIOUS: u8 = 7;
const FLAG_PURGED: u8 = 1 << 3;
const FLAG_KEYSTROKES: u8 = 1 << 4;
const FLAG_HAS_OFFSET: u8 = 1 << 5;
const FLAG_HAS_ORIGIN: u8 = 1 << 6;
const FLAG_SINGLE_ELEMENT: u8 = 1 << 7;

/// A streaming decoder for the runs of a state.
pub struct StateReader<'a> {
    /// The state's actors, sorted.
    pub actors: Vec<&'a [u8]>,
    /// The number of runs left to read.
    count: usize,
    kind: ElementKind,
    content: &'a str,
    runs: Reader<'a>,
    /// Per actor: its index in returned stamps, and its latest lag (Lamport time minus counter).
    actor_map: Vec<(u32, u64)>,
    last: EditStamp,
    last_deletion: EditStamp,
}

fn to_u32(number: u64) -> Result<u32, Fault> {
    u32::try_from(number).map_err(|_| "a number is too large")
}

impl<'a> StateReader<'a> {
    pub fn open(bytes: &'a [u8], kind: ElementKind) -> Result<Self, Fault> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != [FORMAT_VERSION, kind as u8] {
            return Err("unknown format");
        }
        let actors = (0..reader.number()?).map(|_| reader.bytes());
        let actors = actors.collect::<Result<Vec<_>, _>>()?;
        if !actors.is_sorted_by(|one, next| one < next) {
            return Err("actors are not in order");
        }
        Ok(StateReader {
            content: str::from_utf8(reader.bytes()?).map_err(|_| "content is not UTF-8")?,
            count: (to_u32(reader.number()?)? as usize).min(bytes.len()),
            runs: reader,
            actor_map: (0..actors.len() as u32).map(|index| (index, 0)).collect(),
            last: EditStamp::default(),
            last_deletion: EditStamp::default(),
            actors,
            kind,
        })
    }

    /// Makes returned stamps index into `actors`, a sorted superset of this state's actors.
    pub fn remap_actors(&mut self, actors: &[&[u8]]) {
        for (own_actor, (index, _)) in self.actors.iter().zip(&mut self.actor_map) {
            *index = actors.partition_point(|actor| actor < own_actor) as u32;
        }
    }

    /// Reads a stamp that is delta-encoded against `base`. Both use this state's own actor indexes.
    fn read_stamp(&mut self, base: EditStamp) -> Result<EditStamp, Fault> {
        let number = self.runs.number()?;
        let (zigzag, has_actor) = (to_u32(number >> 1)?, number & 1 == 1);
        let time = (base.time).wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        let (actor, lag_delta) = match has_actor {
            true => (to_u32(self.runs.number()?)?, self.runs.signed()?),
            false => (base.actor, 0),
        };
        let (_, lag) = (self.actor_map.get_mut(actor as usize)).ok_or("an actor is unknown")?;
        *lag = lag.wrapping_add_signed(lag_delta);
        Ok(EditStamp { time, actor, counter: u64::from(time).wrapping_sub(*lag) })
    }

    fn remap_stamp(&self, stamp: EditStamp) -> EditStamp {
        let (actor, _) = self.actor_map[stamp.actor as usize];
        EditStamp { actor, ..stamp }
    }

    /// Reads a stamp that is delta-encoded against the current run.
    fn read_relative_stamp(&mut self) -> Result<EditStamp, Fault> {
        self.read_stamp(self.last).map(|stamp| self.remap_stamp(stamp))
    }

    fn read_u32_if(&mut self, is_present: bool, default: u32) -> Result<u32, Fault> {
        match is_present {
            true => to_u32(self.runs.number()?),
            false => Ok(default),
        }
    }

    fn read_deletion(&mut self, code: u8) -> Result<Deletion, Fault> {
        let (stamp, step) = match code {
            0 => return Ok(Deletion::Live),
            DELETED_BY_MULTIPLE => {
                let stamps = (0..self.runs.number()?).map(|_| self.read_relative_stamp());
                return stamps.collect::<Result<_, _>>().map(Deletion::Multiple);
            }
            DELETED_BY_PREVIOUS => (self.last_deletion, 0),
            1..DELETED_BY_MULTIPLE => (self.read_stamp(self.last)?, code as i8 - 2),
            _ => (self.read_stamp(self.last_deletion)?, code as i8 - DELETED_NEAR_PREVIOUS as i8),
        };
        self.last_deletion = stamp;
        Ok(Deletion::Single(self.remap_stamp(stamp), step))
    }

    /// Decodes the next run, or returns `None` at the end of the state.
    pub fn next_run(&mut self) -> Result<Option<Run<'a>>, Fault> {
        if self.count == 0 {
            let is_done = self.runs.is_done() && self.content.is_empty();
            return is_done.then_some(None).ok_or("trailing bytes");
        }
        self.count -= 1;
        let flags = self.runs.byte()?;
        let len = self.read_u32_if(flags & FLAG_SINGLE_ELEMENT == 0, 1)?;
        if len == 0 || (len > 1 && flags & FLAG_HAS_ORIGIN != 0) {
            return Err("invalid run length");
        }
        self.last = self.read_stamp(self.last)?;
        let first = ElementId {
            stamp: self.remap_stamp(self.last),
            offset: self.read_u32_if(flags & FLAG_HAS_OFFSET != 0, 0)?,
        };
        let deletion = self.read_deletion(flags & DELETION_MASK)?;
        if flags & FLAG_PURGED != 0 && deletion == Deletion::Live {
            return Err("a live run has no content");
        }
        let mut origin = None;
        if flags & FLAG_HAS_ORIGIN != 0 {
            let (stamp, offset) = (self.read_relative_stamp()?, to_u32(self.runs.number()?)?);
            origin = Some(Box::new(ElementId { stamp, offset }));
        }
        let mut content = "";
        if flags & FLAG_PURGED == 0 {
            let parts = self.kind.split(self.content, len);
            (content, self.content) = parts.ok_or("content is truncated")?;
        }
        Ok(Some(Run {
            first,
            len,
            is_keystrokes: flags & FLAG_KEYSTROKES != 0,
            deletion,
            origin,
            content,
        }))
    }

    /// Returns the live text, with a space for each separator between characters that would join.
    pub fn text(mut self) -> Result<String, Fault> {
        let (mut text, mut offsets) = (String::with_capacity(self.content.len()), Vec::new());
        while let Some(run) = self.next_run()? {
            if run.deletion == Deletion::Live {
                text.push_str(run.content);
            } else if run.origin.is_some() && run.deletion.stamps() == [run.first.stamp] {
                offsets.push(text.len());
            }
        }
        offsets.dedup();
        offsets.retain(|offset| would_join(&text[..*offset], &text[*offset..]));
        if offsets.is_empty() {
            return Ok(text);
        }
        let bounds = [&[0], &offsets[..], &[text.len()]].concat();
        Ok(Vec::from_iter(bounds.windows(2).map(|part| &text[part[0]..part[1]])).join(" "))
    }

    /// Returns the live values. A concurrently moved value appears at its newest destination.
    pub fn values(mut self) -> Result<String, Fault> {
        let (mut parts, mut newest) =
            (Vec::new(), BTreeMap::<ElementId, (ElementId, usize)>::new());
        while let Some(run) = self.next_run()? {
            if run.deletion != Deletion::Live {
                continue;
            }
            let candidate = (run.first, parts.len());
            parts.push(run.content);
            if let Some(origin) = run.origin
                && let Some(other) = newest.insert(*origin, candidate)
            {
                newest.insert(*origin, candidate.max(other));
                parts[candidate.min(other).1] = "";
            }
        }
        Ok(parts.concat())
    }
}

/// Encodes runs into a canonical state, regardless of where they were split.
pub struct StateWriter<'a> {
    header: Vec<u8>,
    content: String,
    runs: Vec<u8>,
    count: u64,
    kind: ElementKind,
    /// The last run, not yet written because the next one may extend it.
    pending: Option<Run<'a>>,
    lags: Vec<u64>,
    last: EditStamp,
    last_deletion: EditStamp,
}

impl<'a> StateWriter<'a> {
    pub fn new(actors: &[&[u8]], kind: ElementKind) -> Self {
        let mut header = vec![FORMAT_VERSION, kind as u8];
        varint::put(&mut header, actors.len() as u64);
        for actor in actors {
            varint::put_bytes(&mut header, actor);
        }
        StateWriter {
            header,
            content: String::new(),
            runs: Vec::new(),
            count: 0,
            kind,
            pending: None,
            lags: vec![0; actors.len()],
            last: EditStamp::default(),
            last_deletion: EditStamp::default(),
        }
    }

    /// Reserves memory for `bytes` of content.
    pub fn reserve(&mut self, bytes: usize) {
        self.content.reserve_exact(bytes);
    }

    pub fn push(&mut self, run: Run<'a>) {
        self.content.push_str(run.content);
        let rest = match &mut self.pending {
            Some(pending) => pending.coalesce(run, self.kind),
            None => Some(run),
        };
        if let Some(closed) = rest.and_then(|rest| self.pending.replace(rest)) {
            self.write(&closed);
        }
    }

    fn write_stamp(&mut self, stamp: EditStamp, base: EditStamp) {
        let lag = u64::from(stamp.time).wrapping_sub(stamp.counter);
        let previous = std::mem::replace(&mut self.lags[stamp.actor as usize], lag);
        let has_actor = stamp.actor != base.actor || lag != previous;
        let time_delta = stamp.time.wrapping_sub(base.time) as i32;
        let zigzag = ((time_delta << 1) ^ (time_delta >> 31)) as u32;
        varint::put(&mut self.runs, u64::from(zigzag) << 1 | u64::from(has_actor));
        if has_actor {
            varint::put(&mut self.runs, stamp.actor.into());
            varint::put_signed(&mut self.runs, lag.wrapping_sub(previous) as i64);
        }
    }

    fn write(&mut self, run: &Run<'_>) {
        let is_single = run.len == 1;
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let (run_stamp, previous) = (run.first.stamp, self.last_deletion);
        // A single element has no deletion direction. Write 0 to keep the encoding canonical.
        let step = if is_single { 0 } else { run.deletion.step() };
        let is_near = |stamp: EditStamp| {
            stamp.time.abs_diff(previous.time) < stamp.time.abs_diff(run_stamp.time)
        };
        let (deletion, base) = match run.deletion {
            Deletion::Live => (0, None),
            Deletion::Single(stamp, _) if stamp == previous && step == 0 => {
                (DELETED_BY_PREVIOUS, None)
            }
            Deletion::Single(stamp, _) if is_near(stamp) && step <= 0 => {
                (DELETED_NEAR_PREVIOUS.wrapping_add_signed(step), Some(previous))
            }
            Deletion::Single(..) => ((step + 2) as u8, Some(run_stamp)),
            Deletion::Multiple(_) => (DELETED_BY_MULTIPLE, Some(run_stamp)),
        };
        self.count += 1;
        self.runs.push(
            deletion
                | flag(FLAG_PURGED, run.content.is_empty())
                | flag(FLAG_KEYSTROKES, run.is_keystrokes && !is_single)
                | flag(FLAG_HAS_OFFSET, run.first.offset > 0)
                | flag(FLAG_HAS_ORIGIN, run.origin.is_some())
                | flag(FLAG_SINGLE_ELEMENT, is_single),
        );
        if !is_single {
            varint::put(&mut self.runs, run.len.into());
        }
        self.write_stamp(run_stamp, self.last);
        self.last = run_stamp;
        if run.first.offset > 0 {
            varint::put(&mut self.runs, run.first.offset.into());
        }
        match &run.deletion {
            Deletion::Live => {}
            Deletion::Single(stamp, _) => self.last_deletion = *stamp,
            Deletion::Multiple(stamps) => varint::put(&mut self.runs, stamps.len() as u64),
        }
        if let Some(base) = base {
            (run.deletion.stamps().iter()).for_each(|stamp| self.write_stamp(*stamp, base));
        }
        if let Some(origin) = &run.origin {
            self.write_stamp(origin.stamp, run_stamp);
            varint::put(&mut self.runs, origin.offset.into());
        }
    }

    pub fn finish(mut self) -> Vec<u8> {
        if let Some(last) = self.pending.take() {
            self.write(&last);
        }
        let mut bytes = self.header;
        bytes.reserve_exact(self.content.len() + self.runs.len() + 20);
        varint::put_bytes(&mut bytes, self.content.as_bytes());
        varint::put(&mut bytes, self.count);
        bytes.extend_from_slice(&self.runs);
        bytes
    }
}

/// Returns the sorted union of two actor lists.
pub fn union_of_actors<'a>(one: &[&'a [u8]], other: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut actors = [one, other].concat();
    actors.sort_unstable();
    actors.dedup();
    actors
}

/// Joins two encoded states.
///
/// Where the states' next elements differ, the one with the greater id comes first: it is either
/// the newer insertion after the same predecessor, or was inserted behind that insertion.
pub fn join(one: &[u8], other: &[u8], kind: ElementKind) -> Result<Vec<u8>, Fault> {
    let (mut one, mut other) = (StateReader::open(one, kind)?, StateReader::open(other, kind)?);
    let actors = union_of_actors(&one.actors, &other.actors);
    one.remap_actors(&actors);
    other.remap_actors(&actors);
    let mut joined = StateWriter::new(&actors, kind);
    let (mut left, mut right) = (None, None);
    loop {
        if left.is_none() {
            left = one.next_run()?;
        }
        if right.is_none() {
            right = other.next_run()?;
        }
        let first = |run: &Option<Run<'_>>| run.as_ref().map(|run| run.first);
        let next = match first(&left).cmp(&first(&right)) {
            Ordering::Greater => left.take(),
            Ordering::Less => right.take(),
            Ordering::Equal => left.take().zip(right.take()).map(|(ours, theirs)| {
                let is_compatible = ours.is_keystrokes == theirs.is_keystrokes
                    && ours.deletion.is_compatible(&theirs.deletion);
                let count = if is_compatible { ours.len.min(theirs.len) } else { 1 };
                let (ours, theirs) = (ours.split(count, kind), theirs.split(count, kind));
                (left, right) = (ours.1, theirs.1);
                Run {
                    deletion: ours.0.deletion.union(theirs.0.deletion),
                    content: if theirs.0.content.is_empty() { "" } else { ours.0.content },
                    ..ours.0
                }
            }),
        };
        match next {
            Some(run) => joined.push(run),
            None => return Ok(joined.finish()),
        }
    }
}
