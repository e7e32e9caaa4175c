//! The bytes of a state, the join of two, and the view of one. Each goes through the runs once, and holds
//! none of them.
//!
//! ```text
//! state = 1, the unit, count of actors, actors (sorted), content of all runs, count of runs, runs
//! run   = flags, [length], stamp, [offset], [deletions], [origin]
//! stamp = difference of times and a bit, [actor, difference of its lag]
//! ```
//!
//! Numbers are varints. A run's stamp is told from that of the run before it, and a deletion's from its
//! run's or from the last deletion's, whichever is nearer. The actor, and the lag of its counter behind the
//! time, are only told if they have changed.
//!
//! Promises: equal sets of units are equal bytes; no bytes make these functions panic.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use kinfold_reconciler::varint::{self, Fault, Reader};

use crate::run::{Gone, Id, Run, Stamp, Unit};

const FORMAT: u8 = 1;

/// The flags of a run. The lowest three bits say how it is deleted: not at all (0), by one edit with a
/// step (2 + the step), or as follows.
const GONE: u8 = 0b111;
const BY_SEVERAL: u8 = 4;
/// By an edit that is told from the last deletion, with a step of 0, or one less for -1.
const BY_NEAR: u8 = 6;
/// By the edit of the last deletion.
const BY_SAME: u8 = 7;
const FORGOTTEN: u8 = 1 << 3;
const TYPED: u8 = 1 << 4;
const HAS_OFFSET: u8 = 1 << 5;
const HAS_ORIGIN: u8 = 1 << 6;
const SINGLE: u8 = 1 << 7;

/// A state whose runs have not been read yet.
pub struct State<'a> {
    /// Sorted.
    pub actors: Vec<&'a [u8]>,
    /// How many runs are left.
    pub count: usize,
    unit: Unit,
    content: &'a str,
    runs: Reader<'a>,
    /// For each actor: its place in the list that stamps go by, and its last lag.
    places: Vec<(u32, u64)>,
    last: Stamp,
    last_deletion: Stamp,
}

fn small(number: u64) -> Result<u32, Fault> {
    u32::try_from(number).map_err(|_| "a number is too large")
}

impl<'a> State<'a> {
    pub fn open(bytes: &'a [u8], unit: Unit) -> Result<Self, Fault> {
        let mut reader = Reader::new(bytes);
        if reader.array()? != [FORMAT, unit as u8] {
            return Err("it has another format");
        }
        let actors = (0..reader.number()?).map(|_| reader.bytes());
        let actors = actors.collect::<Result<Vec<_>, _>>()?;
        if !actors.is_sorted_by(|one, next| one < next) {
            return Err("its actors are out of order");
        }
        Ok(State {
            content: str::from_utf8(reader.bytes()?).map_err(|_| "its content is no UTF-8")?,
            count: (small(reader.number()?)? as usize).min(bytes.len()),
            runs: reader,
            places: (0..actors.len() as u32).map(|place| (place, 0)).collect(),
            last: Stamp::default(),
            last_deletion: Stamp::default(),
            actors,
            unit,
        })
    }

    /// Has stamps go by a sorted list that has this state's actors and more.
    pub fn among(&mut self, actors: &[&[u8]]) {
        for (own, (place, _)) in self.actors.iter().zip(&mut self.places) {
            *place = actors.partition_point(|actor| actor < own) as u32;
        }
    }

    /// Reads a stamp that is told from `base`. Both have the state's own places of actors.
    fn stamp(&mut self, base: Stamp) -> Result<Stamp, Fault> {
        let number = self.runs.number()?;
        let (zigzag, is_told) = (small(number >> 1)?, number & 1 == 1);
        let time = (base.time).wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
        let (actor, change) = match is_told {
            true => (small(self.runs.number()?)?, self.runs.signed()?),
            false => (base.actor, 0),
        };
        let (_, lag) = (self.places.get_mut(actor as usize)).ok_or("an actor is unknown")?;
        *lag = lag.wrapping_add_signed(change);
        Ok(Stamp { time, actor, counter: u64::from(time).wrapping_sub(*lag) })
    }

    fn placed(&self, stamp: Stamp) -> Stamp {
        let (actor, _) = self.places[stamp.actor as usize];
        Stamp { actor, ..stamp }
    }

    /// Reads a stamp that is told from that of the present run.
    fn other_stamp(&mut self) -> Result<Stamp, Fault> {
        self.stamp(self.last).map(|stamp| self.placed(stamp))
    }

    fn small_if(&mut self, is_there: bool, otherwise: u32) -> Result<u32, Fault> {
        match is_there {
            true => small(self.runs.number()?),
            false => Ok(otherwise),
        }
    }

    fn gone(&mut self, how: u8) -> Result<Gone, Fault> {
        let (stamp, step) = match how {
            0 => return Ok(Gone::No),
            BY_SEVERAL => {
                let stamps = (0..self.runs.number()?).map(|_| self.other_stamp());
                return stamps.collect::<Result<_, _>>().map(Gone::BySeveral);
            }
            BY_SAME => (self.last_deletion, 0),
            1..BY_SEVERAL => (self.stamp(self.last)?, how as i8 - 2),
            _ => (self.stamp(self.last_deletion)?, how as i8 - BY_NEAR as i8),
        };
        self.last_deletion = stamp;
        Ok(Gone::By(self.placed(stamp), step))
    }

    /// The next run.
    pub fn run(&mut self) -> Result<Option<Run<'a>>, Fault> {
        if self.count == 0 {
            let is_done = self.runs.is_done() && self.content.is_empty();
            return is_done.then_some(None).ok_or("bytes are left over");
        }
        self.count -= 1;
        let flags = self.runs.byte()?;
        let len = self.small_if(flags & SINGLE == 0, 1)?;
        if len == 0 || (len > 1 && flags & HAS_ORIGIN != 0) {
            return Err("a run has a wrong length");
        }
        self.last = self.stamp(self.last)?;
        let first = Id {
            stamp: self.placed(self.last),
            offset: self.small_if(flags & HAS_OFFSET != 0, 0)?,
        };
        let gone = self.gone(flags & GONE)?;
        if flags & FORGOTTEN != 0 && gone == Gone::No {
            return Err("a run is forgotten and not deleted");
        }
        let mut origin = None;
        if flags & HAS_ORIGIN != 0 {
            let (stamp, offset) = (self.other_stamp()?, small(self.runs.number()?)?);
            origin = Some(Box::new(Id { stamp, offset }));
        }
        let mut content = "";
        if flags & FORGOTTEN == 0 {
            let parts = self.unit.split(self.content, len);
            (content, self.content) = parts.ok_or("its content ends too early")?;
        }
        Ok(Some(Run { first, len, is_typed: flags & TYPED != 0, gone, origin, content }))
    }

    /// The content that is not deleted. A value that was moved to several places is at the newest.
    pub fn view(mut self) -> Result<String, Fault> {
        let (mut parts, mut newest) = (Vec::new(), BTreeMap::<Id, (Id, usize)>::new());
        while let Some(run) = self.run()? {
            if run.gone != Gone::No {
                continue;
            }
            let here = (run.first, parts.len());
            parts.push(run.content);
            if let Some(origin) = run.origin
                && let Some(other) = newest.insert(*origin, here)
            {
                newest.insert(*origin, here.max(other));
                parts[here.min(other).1] = "";
            }
        }
        Ok(parts.concat())
    }
}

/// Makes a state of runs, which may be cut anywhere.
pub struct Writer<'a> {
    head: Vec<u8>,
    content: String,
    runs: Vec<u8>,
    count: u64,
    unit: Unit,
    /// The run that the next one may continue.
    open: Option<Run<'a>>,
    lags: Vec<u64>,
    last: Stamp,
    last_deletion: Stamp,
}

impl<'a> Writer<'a> {
    pub fn new(actors: &[&[u8]], unit: Unit) -> Self {
        let mut head = vec![FORMAT, unit as u8];
        varint::put(&mut head, actors.len() as u64);
        for actor in actors {
            varint::put_bytes(&mut head, actor);
        }
        Writer {
            head,
            content: String::new(),
            runs: Vec::new(),
            count: 0,
            unit,
            open: None,
            lags: vec![0; actors.len()],
            last: Stamp::default(),
            last_deletion: Stamp::default(),
        }
    }

    pub fn push(&mut self, run: Run<'a>) {
        self.content.push_str(run.content);
        let rest = match &mut self.open {
            Some(open) => open.absorb(run, self.unit),
            None => Some(run),
        };
        if let Some(closed) = rest.and_then(|rest| self.open.replace(rest)) {
            self.write(&closed);
        }
    }

    fn stamp(&mut self, stamp: Stamp, base: Stamp) {
        let lag = u64::from(stamp.time).wrapping_sub(stamp.counter);
        let before = std::mem::replace(&mut self.lags[stamp.actor as usize], lag);
        let is_told = stamp.actor != base.actor || lag != before;
        let later = stamp.time.wrapping_sub(base.time) as i32;
        let zigzag = ((later << 1) ^ (later >> 31)) as u32;
        varint::put(&mut self.runs, u64::from(zigzag) << 1 | u64::from(is_told));
        if is_told {
            varint::put(&mut self.runs, stamp.actor.into());
            varint::put_signed(&mut self.runs, lag.wrapping_sub(before) as i64);
        }
    }

    fn write(&mut self, run: &Run<'_>) {
        let is_single = run.len == 1;
        let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        let (own, before) = (run.first.stamp, self.last_deletion);
        // A single unit has no steps.
        let step = if is_single { 0 } else { run.gone.step() };
        let is_near = |it: Stamp| it.time.abs_diff(before.time) < it.time.abs_diff(own.time);
        let (gone, base) = match run.gone {
            Gone::No => (0, None),
            Gone::By(stamp, _) if stamp == before && step == 0 => (BY_SAME, None),
            Gone::By(stamp, _) if is_near(stamp) && step <= 0 => {
                (BY_NEAR.wrapping_add_signed(step), Some(before))
            }
            Gone::By(..) => ((step + 2) as u8, Some(own)),
            Gone::BySeveral(_) => (BY_SEVERAL, Some(own)),
        };
        self.count += 1;
        self.runs.push(
            gone | flag(FORGOTTEN, run.content.is_empty())
                | flag(TYPED, run.is_typed && !is_single)
                | flag(HAS_OFFSET, run.first.offset > 0)
                | flag(HAS_ORIGIN, run.origin.is_some())
                | flag(SINGLE, is_single),
        );
        if !is_single {
            varint::put(&mut self.runs, run.len.into());
        }
        self.stamp(own, self.last);
        self.last = own;
        if run.first.offset > 0 {
            varint::put(&mut self.runs, run.first.offset.into());
        }
        match &run.gone {
            Gone::No => {}
            Gone::By(stamp, _) => self.last_deletion = *stamp,
            Gone::BySeveral(stamps) => varint::put(&mut self.runs, stamps.len() as u64),
        }
        if let Some(base) = base {
            (run.gone.stamps().iter()).for_each(|stamp| self.stamp(*stamp, base));
        }
        if let Some(origin) = &run.origin {
            self.stamp(origin.stamp, own);
            varint::put(&mut self.runs, origin.offset.into());
        }
    }

    pub fn finish(mut self) -> Vec<u8> {
        if let Some(last) = self.open.take() {
            self.write(&last);
        }
        let mut bytes = self.head;
        bytes.reserve_exact(self.content.len() + self.runs.len() + 20);
        varint::put_bytes(&mut bytes, self.content.as_bytes());
        varint::put(&mut bytes, self.count);
        bytes.extend_from_slice(&self.runs);
        bytes
    }
}

/// The actors of both lists, sorted.
pub fn united<'a>(one: &[&'a [u8]], other: &[&'a [u8]]) -> Vec<&'a [u8]> {
    let mut actors = [one, other].concat();
    actors.sort_unstable();
    actors.dedup();
    actors
}

/// The state that has all of two states.
///
/// Where they differ, the unit with the greater id comes first: it was typed behind the same unit as the
/// other one and is newer, or it belongs to what follows such a newer one.
pub fn join(one: &[u8], other: &[u8], unit: Unit) -> Result<Vec<u8>, Fault> {
    let (mut one, mut other) = (State::open(one, unit)?, State::open(other, unit)?);
    let actors = united(&one.actors, &other.actors);
    one.among(&actors);
    other.among(&actors);
    let mut joined = Writer::new(&actors, unit);
    let (mut left, mut right) = (None, None);
    loop {
        if left.is_none() {
            left = one.run()?;
        }
        if right.is_none() {
            right = other.run()?;
        }
        let first = |run: &Option<Run<'_>>| run.as_ref().map(|run| run.first);
        let next = match first(&left).cmp(&first(&right)) {
            Ordering::Greater => left.take(),
            Ordering::Less => right.take(),
            Ordering::Equal => left.take().zip(right.take()).map(|(mine, theirs)| {
                let is_alike =
                    mine.is_typed == theirs.is_typed && mine.gone.goes_with(&theirs.gone);
                let count = if is_alike { mine.len.min(theirs.len) } else { 1 };
                let (mine, theirs) = (mine.split(count, unit), theirs.split(count, unit));
                (left, right) = (mine.1, theirs.1);
                Run {
                    gone: mine.0.gone.and(theirs.0.gone),
                    content: if theirs.0.content.is_empty() { "" } else { mine.0.content },
                    ..mine.0
                }
            }),
        };
        match next {
            Some(run) => joined.push(run),
            None => return Ok(joined.finish()),
        }
    }
}
