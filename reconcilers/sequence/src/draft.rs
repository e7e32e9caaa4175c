//! A state while one edit changes it. Positions count the units that the edit's client saw, and those
//! that the edit has made so far; what others did meanwhile stays where it is.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span};

use crate::run::{Gone, Id, Run, Stamp, Unit};
use crate::state::{State, Writer, united};

/// How many bytes of deleted content a state keeps at least. A copy that still has a deleted passage is
/// compared with it, so that the passage does not count as new. A larger state keeps an eighth of its view.
const KEPT_BYTES: usize = 8 << 10;
/// The deletions of so many edits are kept beyond that, so that a deleted chapter is not forgotten with
/// the next letter.
const RECENT_EDITS: u32 = 1_000;
/// But no more than a quarter of what a table usually takes.
const RECENT_BYTES: usize = 256 << 10;

/// What stands for a forgotten letter, and for a forgotten value. No text should have it, and no list can.
const FORGOTTEN: [&str; 2] = ["\u{ffff}", "\u{ffff}\n"];

/// What the client knows of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Sight {
    Shown,
    /// It is not there yet, or not any more.
    Hidden,
    /// It is a value that is shown at the place of a newer move.
    Elsewhere,
}

/// The counters that the client has not seen, ascending, for each actor.
struct Unseen(Vec<Vec<RangeInclusive<u64>>>);

impl Unseen {
    fn sees(&self, stamp: Stamp) -> bool {
        let spans = &self.0[stamp.actor as usize];
        let next = spans.partition_point(|span| *span.end() < stamp.counter);
        !spans.get(next).is_some_and(|it| it.contains(&stamp.counter))
    }

    /// Whether the client saw the unit at this place of a run.
    fn shows(&self, run: &Run<'_>, place: u32) -> bool {
        let edits = i64::from(run.gone.step()) * i64::from(place);
        let mut deletions = run.gone.stamps().iter();
        self.sees(run.id_at(place).stamp) && !deletions.any(|stamp| self.sees(stamp.plus(edits)))
    }

    /// How many of a run's first units the client saw, or did not see.
    fn alike(&self, run: &Run<'_>) -> (u32, bool) {
        let is_old = |stamp: &Stamp| {
            let first = self.0[stamp.actor as usize].first();
            first.is_none_or(|span| stamp.counter.saturating_add(run.len.into()) <= *span.start())
        };
        if is_old(&run.first.stamp) && run.gone.stamps().iter().all(is_old) {
            return (run.len, run.gone == Gone::No);
        }
        let is_shown = self.shows(run, 0);
        let other = (1..run.len).find(|place| self.shows(run, *place) != is_shown);
        (other.unwrap_or(run.len), is_shown)
    }
}

/// A state with a cursor.
pub struct Draft<'a> {
    unit: Unit,
    actors: Vec<&'a [u8]>,
    /// The runs behind the cursor, then the `passed` ones before it. So a change costs as much as the
    /// way to it.
    runs: VecDeque<(Run<'a>, Sight)>,
    passed: usize,
    position: u32,
    /// How many units the client sees.
    pub len: u32,
    /// The id of the next unit that this edit makes.
    next: Id,
}

impl<'a> Draft<'a> {
    /// Begins the edit with this dot, whose client had not seen these writes.
    pub fn open(
        state: Option<&'a [u8]>,
        unit: Unit,
        dot: &'a Dot,
        unseen: &[Span],
    ) -> Result<Self, Fault> {
        let mut state = state.map(|bytes| State::open(bytes, unit)).transpose()?;
        let known = state.as_ref().map_or(&[][..], |state| &state.actors);
        let actors = united(known, &[&dot.actor]);
        let spans = |actor: &&[u8]| {
            let own = unseen.iter().filter(|span| span.actor == *actor);
            own.map(|span| span.first..=span.last).collect()
        };
        let unseen = Unseen(actors.iter().map(spans).collect());
        let (mut runs, mut time) = (VecDeque::new(), 0);
        if let Some(state) = &mut state {
            state.among(&actors);
            runs.reserve_exact(state.count + state.count / 8 + 8);
            let mut left = state.run()?;
            while let Some(run) = left {
                time = time.max(run.id_at(run.len - 1).stamp.time);
                time = time.max(deleted_at(&run));
                let (count, is_shown) = unseen.alike(&run);
                let (run, rest) = run.split(count, unit);
                runs.push_back((run, if is_shown { Sight::Shown } else { Sight::Hidden }));
                left = if rest.is_some() { rest } else { state.run()? };
            }
        }
        keep_newest_moves(&mut runs);
        let mut shown = runs.iter().filter(|(_, sight)| *sight == Sight::Shown);
        let len = shown.try_fold(0_u32, |len, (run, _)| len.checked_add(run.len));
        let stamp = Stamp {
            time: time.checked_add(1).ok_or("it has had all its edits")?,
            actor: actors.partition_point(|actor| *actor < &dot.actor[..]) as u32,
            counter: dot.counter,
        };
        Ok(Draft {
            unit,
            actors,
            runs,
            passed: 0,
            position: 0,
            len: len.ok_or("it is too long")?,
            next: Id { stamp, offset: 0 },
        })
    }

    /// What the client sees.
    pub fn shown(&mut self) -> String {
        self.seek(0);
        let mut content = String::new();
        for (run, _) in self.runs.iter().filter(|(_, it)| *it == Sight::Shown) {
            match run.content {
                "" => content.extend((0..run.len).map(|_| FORGOTTEN[self.unit as usize])),
                known => content.push_str(known),
            }
        }
        content
    }

    /// Puts a run before the cursor.
    fn pass(&mut self, run: Run<'a>, sight: Sight) {
        self.position += if sight == Sight::Shown { run.len } else { 0 };
        self.passed += 1;
        self.runs.push_back((run, sight));
    }

    /// Takes the run behind the cursor; of one that is shown, `most` units at most.
    fn take(&mut self, most: u32) -> (Run<'a>, Sight) {
        let (run, sight) = self.runs.pop_front().expect("positions are checked");
        if sight != Sight::Shown {
            return (run, sight);
        }
        let (run, rest) = run.split(most, self.unit);
        if let Some(rest) = rest {
            self.runs.push_front((rest, sight));
        }
        (run, sight)
    }

    /// Moves the cursor right behind the unit before this position, which is `len` at most.
    fn seek(&mut self, position: u32) {
        while self.passed > 0 && self.position >= position {
            self.runs.rotate_right(1);
            self.passed -= 1;
            if let Some((run, Sight::Shown)) = self.runs.front() {
                self.position -= run.len;
            }
        }
        while self.position < position {
            let (run, sight) = self.take(position - self.position);
            self.pass(run, sight);
        }
    }

    /// Puts units at the cursor, under new ids.
    fn put(&mut self, run: Run<'a>) {
        let (first, is_typed) = (self.next, false);
        self.next.offset += run.len;
        self.len += run.len;
        let run = Run { first, is_typed, ..run };
        self.pass(run, Sight::Shown);
    }

    pub fn insert(&mut self, position: u32, content: &'a str) {
        if content.is_empty() {
            return;
        }
        self.seek(position);
        self.put(Run {
            first: self.next,
            len: self.unit.count(content),
            is_typed: false,
            gone: Gone::No,
            origin: None,
            content,
        });
    }

    /// Deletes units and puts others in their midst, so that what others put before and behind the old ones
    /// is before and behind the new ones.
    pub fn replace(&mut self, position: u32, count: u32, content: &'a str) {
        let first = count.min(1);
        self.insert(position + first, content);
        self.delete(position + first + self.unit.count(content), count - first);
        self.delete(position, first);
    }

    /// Deletes units, and returns them as they were.
    pub fn delete(&mut self, position: u32, count: u32) -> Vec<Run<'a>> {
        if count == 0 {
            return Vec::new();
        }
        self.seek(position);
        let (by_this, mut deleted, mut left) = (Gone::By(self.next.stamp, 0), Vec::new(), count);
        while left > 0 {
            let is_even = self.runs[0].0.gone.goes_with(&by_this);
            let (mut run, mut sight) = self.take(if is_even { left } else { 1 });
            if sight == Sight::Shown {
                left -= run.len;
                deleted.push(run.clone());
                (run.gone, sight) = (run.gone.and(by_this.clone()), Sight::Hidden);
            }
            self.pass(run, sight);
        }
        self.len -= count;
        let origins: Vec<_> = deleted.iter().filter_map(|it| it.origin.as_ref()).collect();
        if !origins.is_empty() {
            for (run, sight) in &mut self.runs {
                let is_meant = |origin| origins.contains(&origin);
                if *sight == Sight::Elsewhere && run.origin.as_ref().is_some_and(is_meant) {
                    (run.gone, *sight) = (run.gone.clone().and(by_this.clone()), Sight::Hidden);
                }
            }
        }
        deleted
    }

    /// Puts units back that [`Draft::delete`] returned. Letters that another edit has deleted stay so. A
    /// value comes back unless it is forgotten, and names its origin, so that it is shown once.
    pub fn put_back(&mut self, position: u32, runs: Vec<Run<'a>>) {
        self.seek(position);
        for run in runs {
            if self.unit == Unit::Letter {
                self.put(run);
                continue;
            }
            let mut left = Some(run);
            while let Some(run) = left {
                let (mut value, rest) = run.split(1, self.unit);
                value.origin.get_or_insert(Box::new(value.first));
                if !value.content.is_empty() {
                    value.gone = Gone::No;
                }
                self.put(value);
                left = rest;
            }
        }
    }

    /// The new state.
    pub fn finish(mut self) -> Vec<u8> {
        self.runs.rotate_right(self.passed);
        let horizon = self.horizon();
        let mut state = Writer::new(&self.actors, self.unit);
        for (mut run, _) in self.runs {
            if run.gone != Gone::No && deleted_at(&run) <= horizon {
                run.content = "";
            }
            state.push(run);
        }
        state.finish()
    }

    /// The time up to which deleted content is forgotten.
    fn horizon(&self) -> u32 {
        let (mut live_bytes, mut deleted) = (0, Vec::new());
        for (run, _) in &self.runs {
            match run.gone {
                Gone::No => live_bytes += run.content.len(),
                _ if run.content.is_empty() => {}
                _ => deleted.push((deleted_at(run), run.content.len())),
            }
        }
        deleted.sort_unstable();
        let (now, mut kept) = (self.next.stamp.time, 0);
        let too_much = deleted.into_iter().rev().find(|(time, bytes)| {
            kept += bytes;
            let is_recent = now.saturating_sub(*time) < RECENT_EDITS && kept <= RECENT_BYTES;
            !is_recent && kept > KEPT_BYTES.max(live_bytes / 8)
        });
        too_much.map_or(0, |(time, _)| time)
    }
}

/// The time of the last deletion in a run; 0 if there is none.
fn deleted_at(run: &Run<'_>) -> u32 {
    let later = i64::from(run.gone.step().max(0)) * i64::from(run.len - 1);
    let last = run.gone.stamps().last();
    last.map_or(0, |stamp| stamp.plus(later).time)
}

/// Of the places to which one value was moved, leaves the newest one shown.
fn keep_newest_moves(runs: &mut VecDeque<(Run<'_>, Sight)>) {
    let mut newest = BTreeMap::<Id, (Id, usize)>::new();
    for place in 0..runs.len() {
        let (run, sight) = &runs[place];
        let (Some(origin), Sight::Shown) = (&run.origin, sight) else {
            continue;
        };
        let here = (run.first, place);
        let other = newest.entry(**origin).or_insert(here);
        if *other != here {
            let older = std::mem::replace(other, here.max(*other)).min(here);
            runs[older.1].1 = Sight::Elsewhere;
        }
    }
}
