//! A state while one edit changes it. Positions count the units that the edit's client saw, and those
//! that the edit has made so far; what others did meanwhile stays where it is.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span};

use crate::run::{Deletion, EditStamp, ElementId, ElementKind, Run};
use crate::state::{StateReader, StateWriter, union_of_actors};

/// How many bytes of deleted content a state keeps at least. A copy that still has a deleted passage is
/// compared with it, so that the passage does not count as new. A larger state keeps an eighth of its view.
const MIN_RETAINED_BYTES: usize = 8 << 10;
/// The deletions of so many edits are kept beyond that, so that a deleted chapter is not forgotten with
/// the next letter.
const RECENT_EDITS: u32 = 1_000;
/// But no more than a quarter of what a table usually takes.
const MAX_RECENTLY_DELETED_BYTES: usize = 256 << 10;

/// What stands for a forgotten letter, and for a forgotten value. No text should have it, and no list can.
const PURGED_PLACEHOLDERS: [&str; 2] = ["\u{ffff}", "\u{ffff}\n"];

/// What the client knows of a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Visibility {
    Visible,
    /// It is not there yet, or not any more.
    Hidden,
    /// It is a value that is shown at the place of a newer move.
    Superseded,
}

/// The counters that the client has not seen, ascending, for each actor.
struct UnseenWrites(Vec<Vec<RangeInclusive<u64>>>);

impl UnseenWrites {
    fn has_seen(&self, stamp: EditStamp) -> bool {
        let spans = &self.0[stamp.actor as usize];
        let next = spans.partition_point(|span| *span.end() < stamp.counter);
        !spans.get(next).is_some_and(|span| span.contains(&stamp.counter))
    }

    /// Whether the client saw the unit at this place of a run.
    fn is_visible(&self, run: &Run<'_>, index: u32) -> bool {
        let edits = i64::from(run.deletion.step()) * i64::from(index);
        let mut deletions = run.deletion.stamps().iter();
        self.has_seen(run.id_at(index).stamp)
            && !deletions.any(|stamp| self.has_seen(stamp.plus(edits)))
    }

    /// How many of a run's first units the client saw, or did not see.
    fn uniform_prefix(&self, run: &Run<'_>) -> (u32, bool) {
        let is_seen = |stamp: &EditStamp| {
            let first = self.0[stamp.actor as usize].first();
            first.is_none_or(|span| stamp.counter.saturating_add(run.len.into()) <= *span.start())
        };
        if is_seen(&run.first.stamp) && run.deletion.stamps().iter().all(is_seen) {
            return (run.len, run.deletion == Deletion::Live);
        }
        let is_visible = self.is_visible(run, 0);
        let other = (1..run.len).find(|index| self.is_visible(run, *index) != is_visible);
        (other.unwrap_or(run.len), is_visible)
    }
}

/// A state with a cursor.
pub struct Draft<'a> {
    kind: ElementKind,
    actors: Vec<&'a [u8]>,
    /// The runs behind the cursor, then the `passed` ones before it. So a change costs as much as the
    /// way to it.
    runs: VecDeque<(Run<'a>, Visibility)>,
    runs_before_cursor: usize,
    position: u32,
    /// How many units the client sees.
    pub len: u32,
    /// The id of the next unit that this edit makes.
    next_id: ElementId,
}

impl<'a> Draft<'a> {
    /// Begins the edit with this dot, whose client had not seen these writes.
    pub fn open(
        state: Option<&'a [u8]>,
        kind: ElementKind,
        dot: &'a Dot,
        unseen: &[Span],
    ) -> Result<Self, Fault> {
        let mut state = state.map(|bytes| StateReader::open(bytes, kind)).transpose()?;
        let state_actors = state.as_ref().map_or(&[][..], |state| &state.actors);
        let actors = union_of_actors(state_actors, &[&dot.actor]);
        let spans = |actor: &&[u8]| {
            let actor_spans = unseen.iter().filter(|span| span.actor == *actor);
            actor_spans.map(|span| span.first..=span.last).collect()
        };
        let unseen = UnseenWrites(actors.iter().map(spans).collect());
        let (mut runs, mut time) = (VecDeque::new(), 0);
        if let Some(state) = &mut state {
            state.remap_actors(&actors);
            runs.reserve_exact(state.count + state.count / 8 + 8);
            let mut remaining = state.next_run()?;
            while let Some(run) = remaining {
                time = time.max(run.id_at(run.len - 1).stamp.time);
                time = time.max(deleted_at(&run));
                let (count, is_visible) = unseen.uniform_prefix(&run);
                let (run, rest) = run.split(count, kind);
                runs.push_back((
                    run,
                    if is_visible { Visibility::Visible } else { Visibility::Hidden },
                ));
                remaining = if rest.is_some() { rest } else { state.next_run()? };
            }
        }
        keep_newest_moves(&mut runs);
        let mut visible = runs.iter().filter(|(_, visibility)| *visibility == Visibility::Visible);
        let len = visible.try_fold(0_u32, |len, (run, _)| len.checked_add(run.len));
        let stamp = EditStamp {
            time: time.checked_add(1).ok_or("it has had all its edits")?,
            actor: actors.partition_point(|actor| *actor < &dot.actor[..]) as u32,
            counter: dot.counter,
        };
        Ok(Draft {
            kind,
            actors,
            runs,
            runs_before_cursor: 0,
            position: 0,
            len: len.ok_or("it is too long")?,
            next_id: ElementId { stamp, offset: 0 },
        })
    }

    /// What the client sees.
    pub fn visible_content(&mut self) -> String {
        self.seek(0);
        let mut content = String::new();
        for (run, _) in
            self.runs.iter().filter(|(_, visibility)| *visibility == Visibility::Visible)
        {
            match run.content {
                "" => content.extend((0..run.len).map(|_| PURGED_PLACEHOLDERS[self.kind as usize])),
                text => content.push_str(text),
            }
        }
        content
    }

    /// Puts a run before the cursor.
    fn push_before_cursor(&mut self, run: Run<'a>, visibility: Visibility) {
        self.position += if visibility == Visibility::Visible { run.len } else { 0 };
        self.runs_before_cursor += 1;
        self.runs.push_back((run, visibility));
    }

    /// Takes the run behind the cursor; of one that is shown, `most` units at most.
    fn pop_after_cursor(&mut self, max_len: u32) -> (Run<'a>, Visibility) {
        let (run, visibility) = self.runs.pop_front().expect("positions are checked");
        if visibility != Visibility::Visible {
            return (run, visibility);
        }
        let (run, rest) = run.split(max_len, self.kind);
        if let Some(rest) = rest {
            self.runs.push_front((rest, visibility));
        }
        (run, visibility)
    }

    /// Moves the cursor right behind the unit before this position, which is `len` at most.
    fn seek(&mut self, position: u32) {
        while self.runs_before_cursor > 0 && self.position >= position {
            self.runs.rotate_right(1);
            self.runs_before_cursor -= 1;
            if let Some((run, Visibility::Visible)) = self.runs.front() {
                self.position -= run.len;
            }
        }
        while self.position < position {
            let (run, visibility) = self.pop_after_cursor(position - self.position);
            self.push_before_cursor(run, visibility);
        }
    }

    /// Puts units at the cursor, under new ids.
    fn insert_run(&mut self, run: Run<'a>) {
        let (first, is_keystrokes) = (self.next_id, false);
        self.next_id.offset += run.len;
        self.len += run.len;
        let run = Run { first, is_keystrokes, ..run };
        self.push_before_cursor(run, Visibility::Visible);
    }

    pub fn insert(&mut self, position: u32, content: &'a str) {
        if content.is_empty() {
            return;
        }
        self.seek(position);
        self.insert_run(Run {
            first: self.next_id,
            len: self.kind.count(content),
            is_keystrokes: false,
            deletion: Deletion::Live,
            origin: None,
            content,
        });
    }

    /// Deletes units and puts others in their midst, so that what others put before and behind the old ones
    /// is before and behind the new ones.
    pub fn replace(&mut self, position: u32, count: u32, content: &'a str) {
        let first = count.min(1);
        self.insert(position + first, content);
        self.delete(position + first + self.kind.count(content), count - first);
        self.delete(position, first);
    }

    /// Deletes units, and returns them as they were.
    pub fn delete(&mut self, position: u32, count: u32) -> Vec<Run<'a>> {
        if count == 0 {
            return Vec::new();
        }
        self.seek(position);
        let (deletion, mut deleted, mut remaining) =
            (Deletion::Single(self.next_id.stamp, 0), Vec::new(), count);
        while remaining > 0 {
            let is_uniform = self.runs[0].0.deletion.is_compatible(&deletion);
            let (mut run, mut visibility) =
                self.pop_after_cursor(if is_uniform { remaining } else { 1 });
            if visibility == Visibility::Visible {
                remaining -= run.len;
                deleted.push(run.clone());
                (run.deletion, visibility) =
                    (run.deletion.union(deletion.clone()), Visibility::Hidden);
            }
            self.push_before_cursor(run, visibility);
        }
        self.len -= count;
        let origins: Vec<_> = deleted.iter().filter_map(|run| run.origin.as_ref()).collect();
        if !origins.is_empty() {
            for (run, visibility) in &mut self.runs {
                let is_deleted = |origin| origins.contains(&origin);
                if *visibility == Visibility::Superseded
                    && run.origin.as_ref().is_some_and(is_deleted)
                {
                    (run.deletion, *visibility) =
                        (run.deletion.clone().union(deletion.clone()), Visibility::Hidden);
                }
            }
        }
        deleted
    }

    /// Puts units back that [`Draft::delete`] returned. Letters that another edit has deleted stay so. A
    /// value comes back unless it is forgotten, and names its origin, so that it is shown once.
    pub fn reinsert(&mut self, position: u32, runs: Vec<Run<'a>>) {
        self.seek(position);
        for run in runs {
            if self.kind == ElementKind::Char {
                self.insert_run(run);
                continue;
            }
            let mut remaining = Some(run);
            while let Some(run) = remaining {
                let (mut value, rest) = run.split(1, self.kind);
                value.origin.get_or_insert(Box::new(value.first));
                if !value.content.is_empty() {
                    value.deletion = Deletion::Live;
                }
                self.insert_run(value);
                remaining = rest;
            }
        }
    }

    /// The new state.
    pub fn finish(mut self) -> Vec<u8> {
        self.runs.rotate_right(self.runs_before_cursor);
        let purge_horizon = self.purge_horizon();
        let mut state = StateWriter::new(&self.actors, self.kind);
        for (mut run, _) in self.runs {
            if run.deletion != Deletion::Live && deleted_at(&run) <= purge_horizon {
                run.content = "";
            }
            state.push(run);
        }
        state.finish()
    }

    /// The time up to which deleted content is forgotten.
    fn purge_horizon(&self) -> u32 {
        let (mut live_bytes, mut deleted) = (0, Vec::new());
        for (run, _) in &self.runs {
            match run.deletion {
                Deletion::Live => live_bytes += run.content.len(),
                _ if run.content.is_empty() => {}
                _ => deleted.push((deleted_at(run), run.content.len())),
            }
        }
        deleted.sort_unstable();
        let (now, mut retained_bytes) = (self.next_id.stamp.time, 0);
        let first_over_budget = deleted.into_iter().rev().find(|(time, bytes)| {
            retained_bytes += bytes;
            let is_recent = now.saturating_sub(*time) < RECENT_EDITS
                && retained_bytes <= MAX_RECENTLY_DELETED_BYTES;
            !is_recent && retained_bytes > MIN_RETAINED_BYTES.max(live_bytes / 8)
        });
        first_over_budget.map_or(0, |(time, _)| time)
    }
}

/// The time of the last deletion in a run; 0 if there is none.
fn deleted_at(run: &Run<'_>) -> u32 {
    let later = i64::from(run.deletion.step().max(0)) * i64::from(run.len - 1);
    let last = run.deletion.stamps().last();
    last.map_or(0, |stamp| stamp.plus(later).time)
}

/// Of the places to which one value was moved, leaves the newest one shown.
fn keep_newest_moves(runs: &mut VecDeque<(Run<'_>, Visibility)>) {
    let mut newest = BTreeMap::<ElementId, (ElementId, usize)>::new();
    for index in 0..runs.len() {
        let (run, visibility) = &runs[index];
        let (Some(origin), Visibility::Visible) = (&run.origin, visibility) else {
            continue;
        };
        let candidate = (run.first, index);
        let other = newest.entry(**origin).or_insert(candidate);
        if *other != candidate {
            let older = std::mem::replace(other, candidate.max(*other)).min(candidate);
            runs[older.1].1 = Visibility::Superseded;
        }
    }
}
