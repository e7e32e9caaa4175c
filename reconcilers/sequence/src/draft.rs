//! A decoded state to which one edit is being applied. Positions count the elements that the client
//! saw and those inserted by this edit, so concurrent edits are unaffected.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span};

use crate::run::{Deletion, EditStamp, ElementId, ElementKind, Run};
use crate::state::{StateReader, StateWriter, union_of_actors};

/// How much deleted content a state retains: this many bytes, or an eighth of its live content if
/// that is more. A diff against an old version needs the content that was deleted since.
const MIN_RETAINED_BYTES: usize = 8 << 10;
/// Content deleted within this many edits may be retained in excess of [`MIN_RETAINED_BYTES`], so
/// that the next keystroke does not discard the content of a large deletion.
const RECENT_EDITS: u32 = 1_000;
/// The limit on recently deleted content: a quarter of the default maximum value size.
const MAX_RECENTLY_DELETED_BYTES: usize = 256 << 10;

/// Placeholders for a deleted character and a deleted value whose content was discarded (purged).
/// U+FFFF is a noncharacter in text and is not a JSON value.
const PURGED_PLACEHOLDERS: [&str; 2] = ["\u{ffff}", "\u{ffff}\n"];

/// Whether a run is visible in the version that the client read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Visibility {
    Visible,
    /// The run was not yet inserted, or already deleted.
    Hidden,
    /// A newer move placed this value at another position.
    Superseded,
}

/// The counter ranges that the client has not seen, per actor and in ascending order.
struct UnseenWrites(Vec<Vec<RangeInclusive<u64>>>);

impl UnseenWrites {
    fn has_seen(&self, stamp: EditStamp) -> bool {
        let spans = &self.0[stamp.actor as usize];
        let next = spans.partition_point(|span| *span.end() < stamp.counter);
        !spans.get(next).is_some_and(|span| span.contains(&stamp.counter))
    }

    /// Returns whether the element at `index` in `run` was visible to the client.
    fn is_visible(&self, run: &Run<'_>, index: u32) -> bool {
        let edits = i64::from(run.deletion.step()) * i64::from(index);
        let mut deletions = run.deletion.stamps().iter();
        self.has_seen(run.id_at(index).stamp)
            && !deletions.any(|stamp| self.has_seen(stamp.plus(edits)))
    }

    /// Returns the length of the longest prefix of `run` with uniform visibility, and whether that
    /// prefix is visible.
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

/// An editable sequence with a cursor.
pub struct Draft<'a> {
    kind: ElementKind,
    actors: Vec<&'a [u8]>,
    /// The runs after the cursor, followed by those before it. As in a gap buffer, an edit costs
    /// time proportional to its distance from the cursor.
    runs: VecDeque<(Run<'a>, Visibility)>,
    runs_before_cursor: usize,
    position: u32,
    /// The number of elements visible to the client.
    pub len: u32,
    /// The id of the next element that this edit inserts.
    next_id: ElementId,
}

impl<'a> Draft<'a> {
    /// Starts an edit with the given dot, for a client that had not seen the writes in `unseen`.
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
            time: time.checked_add(1).ok_or("the edit counter overflowed")?,
            actor: actors.partition_point(|actor| *actor < &dot.actor[..]) as u32,
            counter: dot.counter,
        };
        Ok(Draft {
            kind,
            actors,
            runs,
            runs_before_cursor: 0,
            position: 0,
            len: len.ok_or("the sequence is too long")?,
            next_id: ElementId { stamp, offset: 0 },
        })
    }

    /// Returns the content visible to the client.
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

    /// Removes the run after the cursor. A visible run is split after `max_len` elements.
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

    /// Moves the cursor directly after the element that precedes `position`, which must be at most
    /// `len`.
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

    /// Inserts a run at the cursor and assigns it new ids.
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

    /// Replaces `count` elements. The new content goes after the first deleted element, so that
    /// concurrent insertions before or after the range stay before or after the new content.
    pub fn replace(&mut self, position: u32, count: u32, content: &'a str) {
        let first = count.min(1);
        self.insert(position + first, content);
        self.delete(position + first + self.kind.count(content), count - first);
        self.delete(position, first);
    }

    /// Deletes elements and returns their runs as they were before the deletion.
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

    /// Completes a move by reinserting runs returned by [`Draft::delete`]. A concurrently deleted
    /// character stays deleted, but such a list value is restored if its content is still stored. A
    /// value records its original id, so that it appears only once after concurrent moves.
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

    /// Discards (purges) the content of the oldest deleted elements, and encodes the new state.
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

    /// Returns the Lamport time up to which deleted content is purged.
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

/// Returns the Lamport time of the latest deletion in `run`, or 0 if there is none.
fn deleted_at(run: &Run<'_>) -> u32 {
    let later = i64::from(run.deletion.step().max(0)) * i64::from(run.len - 1);
    let last = run.deletion.stamps().last();
    last.map_or(0, |stamp| stamp.plus(later).time)
}

/// Hides all but the newest destination of each concurrently moved value.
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
