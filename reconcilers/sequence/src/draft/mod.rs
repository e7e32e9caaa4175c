//! A decoded state to which one edit is being applied. Positions count the elements that the client
//! saw and those inserted by this edit, so concurrent edits are unaffected.
//!
//! A client may keep editing its own copy, so the writes that it has seen must reproduce that copy
//! exactly. An insertion that duplicates a concurrent one therefore cannot be skipped. It is stored
//! as a *shadow*: a run that is marked as deleted by the concurrent edit. Only a client that has
//! not seen that edit sees the shadow. A save that deletes a shadow also deletes its original.

mod deque;
mod list_dedup;
mod separators;
mod text_dedup;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span};

use self::deque::ChunkedDeque;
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
    /// The runs before the cursor. As in a gap buffer, an edit costs time proportional to its
    /// distance from the cursor.
    before: ChunkedDeque<(Run<'a>, Visibility)>,
    /// The runs after the cursor.
    after: ChunkedDeque<(Run<'a>, Visibility)>,
    position: u32,
    /// The number of elements visible to the client.
    pub len: u32,
    /// The id of the next element that this edit inserts.
    next_id: ElementId,
    unseen: UnseenWrites,
    /// The newest insertion or deletion in the state that the client has not seen.
    unseen_stamp: Option<EditStamp>,
    /// Whether the client has seen any write. False for a PUT without a causal context.
    has_base: bool,
    /// The origins of the superseded runs, except those of values that this edit deleted.
    superseded_origins: BTreeSet<ElementId>,
    has_deleted_shadow: bool,
    /// The number of shadow runs that this edit inserted into a text.
    shadow_pieces: usize,
    /// The number of separators that this edit inserted into a text.
    separator_count: usize,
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
        let is_stale = !unseen.is_empty();
        let unseen = UnseenWrites(actors.iter().map(spans).collect());
        let (mut runs, mut time) = (ChunkedDeque::new(), 0);
        let mut unseen_stamp = None;
        let mut has_base = actors.iter().zip(0..).any(|(id, actor)| {
            state_actors.contains(id) && unseen.has_seen(EditStamp { time: 0, actor, counter: 1 })
        });
        if let Some(state) = &mut state {
            state.remap_actors(&actors);
            let mut remaining = state.next_run()?;
            while let Some(run) = remaining {
                time = time.max(run.last_stamp().time);
                time = time.max(deleted_at(&run));
                let (count, is_visible) = unseen.uniform_prefix(&run);
                let (run, rest) = run.split(count, kind);
                has_base |= is_visible;
                if is_stale {
                    let stamps = run.deletion.stamps().iter().copied().chain([run.first.stamp]);
                    unseen_stamp =
                        unseen_stamp.max(stamps.filter(|stamp| !unseen.has_seen(*stamp)).max());
                }
                runs.push_back((
                    run,
                    if is_visible { Visibility::Visible } else { Visibility::Hidden },
                ));
                remaining = if rest.is_some() { rest } else { state.next_run()? };
            }
        }
        let superseded_origins = keep_newest_moves(&mut runs);
        let len = runs
            .iter()
            .filter(|(_, visibility)| *visibility == Visibility::Visible)
            .try_fold(0_u32, |len, (run, _)| len.checked_add(run.len));
        let stamp = EditStamp {
            time: time.checked_add(1).ok_or("the edit counter overflowed")?,
            actor: actors.partition_point(|actor| *actor < &dot.actor[..]) as u32,
            counter: dot.counter,
        };
        let mut draft = Draft {
            kind,
            actors,
            before: ChunkedDeque::new(),
            after: runs,
            position: 0,
            len: len.ok_or("the sequence is too long")?,
            next_id: ElementId { stamp, offset: 0 },
            unseen,
            unseen_stamp,
            has_base,
            superseded_origins,
            has_deleted_shadow: false,
            shadow_pieces: 0,
            separator_count: 0,
        };
        if kind == ElementKind::Char {
            draft.show_separators();
        }
        Ok(draft)
    }

    /// Returns the content visible to the client, or `None` if some of that was purged.
    pub fn visible_content(&mut self) -> Option<String> {
        self.seek(0);
        let visible =
            self.after.iter().filter(|(_, visibility)| *visibility == Visibility::Visible);
        let parts = visible.map(|(run, _)| Some(run.content).filter(|it| !it.is_empty()));
        Some(parts.collect::<Option<Vec<_>>>()?.concat())
    }

    pub fn run_count(&self) -> usize {
        self.before.len() + self.after.len()
    }

    fn own_deletion(&self) -> Deletion {
        Deletion::Single(self.next_id.stamp, 0)
    }

    fn has_inserted(&self, run: &Run<'_>) -> bool {
        run.first.stamp == self.next_id.stamp
    }

    fn has_deleted(&self, run: &Run<'_>) -> bool {
        run.deletion.stamps().last() == Some(&self.next_id.stamp)
    }

    /// Puts a run before the cursor.
    fn push_before_cursor(&mut self, run: Run<'a>, visibility: Visibility) {
        self.position += if visibility == Visibility::Visible { run.len } else { 0 };
        self.before.push_back((run, visibility));
    }

    /// Removes the run after the cursor. A visible run is split after `max_len` elements.
    fn pop_after_cursor(&mut self, max_len: u32) -> (Run<'a>, Visibility) {
        let is_visible = matches!(self.after.front(), Some((_, Visibility::Visible)));
        self.split_after_cursor(if is_visible { max_len } else { u32::MAX })
    }

    /// Removes up to `max_len` elements of the run after the cursor, even if it is hidden.
    fn split_after_cursor(&mut self, max_len: u32) -> (Run<'a>, Visibility) {
        let (run, visibility) = self.after.pop_front().expect("positions are checked");
        let (run, rest) = run.split(max_len, self.kind);
        if let Some(rest) = rest {
            self.after.push_front((rest, visibility));
        }
        (run, visibility)
    }

    /// Moves the cursor directly after the element that precedes `position`, which must be at most
    /// `len`.
    pub fn seek(&mut self, position: u32) {
        if position == 0 {
            self.after.prepend(&mut self.before);
            self.position = 0;
        }
        while self.position >= position
            && let Some((run, visibility)) = self.before.pop_back()
        {
            self.position -= if visibility == Visibility::Visible { run.len } else { 0 };
            self.after.push_front((run, visibility));
        }
        while self.position < position {
            let (run, visibility) = self.pop_after_cursor(position - self.position);
            self.push_before_cursor(run, visibility);
        }
    }

    /// Moves the cursor past the runs that the client does not see, while `should_skip` holds.
    pub fn skip_hidden_while(&mut self, should_skip: impl Fn(&Run<'a>) -> bool) {
        while self
            .after
            .front()
            .is_some_and(|(run, visibility)| *visibility != Visibility::Visible && should_skip(run))
        {
            let hidden = self.split_after_cursor(u32::MAX);
            self.before.push_back(hidden);
        }
    }

    /// Returns the id that the value at `position` had before any moves. Does not split runs, and
    /// only scans forward: `position` must not be before the cursor.
    pub fn origin_at(&mut self, position: u32) -> ElementId {
        loop {
            if let Some((run, Visibility::Visible)) = self.after.front()
                && position - self.position < run.len
            {
                return run
                    .origin
                    .as_deref()
                    .copied()
                    .unwrap_or(run.id_at(position - self.position));
            }
            let (run, visibility) = self.split_after_cursor(u32::MAX);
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

    /// Inserts new elements at the cursor. They are a shadow unless `deletion` is `Live`.
    pub fn insert_at_cursor(&mut self, content: &'a str, deletion: Deletion) {
        if !content.is_empty() {
            let (first, len) = (self.next_id, self.kind.count(content));
            self.insert_run(Run {
                first,
                len,
                is_keystrokes: false,
                deletion,
                origin: None,
                content,
            });
        }
    }

    /// Inserts one value at the cursor as the destination of a move.
    pub fn insert_moved(&mut self, content: &'a str, origin: ElementId) {
        let (first, deletion, origin) = (self.next_id, Deletion::Live, Some(Box::new(origin)));
        self.insert_run(Run { first, len: 1, is_keystrokes: false, deletion, origin, content });
    }

    /// Replaces `count` elements. The new content goes after the first deleted element, so that
    /// concurrent insertions before or after the range stay before or after the new content.
    pub fn replace(&mut self, position: u32, count: u32, content: &'a str) {
        let first = count.min(1);
        self.delete(position, first);
        self.insert_at_cursor(content, Deletion::Live);
        self.delete_at_cursor(count - first);
    }

    /// Deletes elements, and leaves the cursor directly after them.
    pub fn delete(&mut self, position: u32, count: u32) {
        self.seek(position);
        self.delete_at_cursor(count);
    }

    fn delete_at_cursor(&mut self, mut count: u32) {
        while count > 0 {
            self.advance_deleting(&mut count);
        }
    }

    /// Deletes elements and returns their runs as they were before the deletion.
    pub fn cut(&mut self, position: u32, mut count: u32) -> Vec<Run<'a>> {
        self.seek(position);
        let mut deleted = Vec::new();
        while count > 0 {
            self.skip_hidden_while(|_| true);
            let (run, _) = self.after.front().expect("positions are checked");
            deleted.push(run.clone().split(count, self.kind).0);
            self.advance_deleting(&mut count);
        }
        deleted
    }

    /// Moves the cursor past one run. If the run is visible, deletes up to `remaining` of its
    /// elements, stops after them and subtracts their number.
    fn advance_deleting(&mut self, remaining: &mut u32) {
        let (run, visibility) = self.pop_after_cursor(*remaining);
        if visibility != Visibility::Visible {
            return self.before.push_back((run, visibility));
        }
        *remaining -= run.len;
        self.len -= run.len;
        self.has_deleted_shadow |= run.shadowed_edit().is_some();
        if let Some(origin) = &run.origin {
            self.superseded_origins.remove(origin);
        }
        let piece_len = if run.deletion.is_compatible(&self.own_deletion()) { run.len } else { 1 };
        let mut rest = Some(run);
        while let Some(mut run) = rest {
            (run, rest) = run.split(piece_len, self.kind);
            run.deletion = run.deletion.union(self.own_deletion());
            self.before.push_back((run, Visibility::Hidden));
        }
    }

    /// Completes a move by reinserting runs returned by [`Draft::cut`]. A concurrently deleted
    /// character stays deleted, but such a list value is restored if its content is still stored. A
    /// value records its original id, so that it appears only once after concurrent moves.
    pub fn reinsert(&mut self, position: u32, runs: Vec<Run<'a>>) {
        self.seek(position);
        for run in runs {
            if self.kind == ElementKind::Char {
                // A moved separator becomes a space.
                self.insert_run(Run { origin: None, ..run });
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

    /// Deletes the superseded copies of deleted values, discards (purges) the content of the oldest
    /// deleted elements, and encodes the new state.
    fn encode(mut self) -> Vec<u8> {
        self.seek(0);
        let (deletion, mut content_bytes) = (self.own_deletion(), 0);
        for (run, visibility) in self.after.iter_mut() {
            if *visibility == Visibility::Superseded
                && run
                    .origin
                    .as_ref()
                    .is_some_and(|origin| !self.superseded_origins.contains(origin))
            {
                run.deletion = run.deletion.clone().union(deletion.clone());
            }
        }
        let purge_horizon = self.purge_horizon();
        for (run, _) in self.after.iter_mut() {
            if run.deletion != Deletion::Live && deleted_at(run) <= purge_horizon {
                run.content = "";
            }
            content_bytes += run.content.len();
        }
        let mut state = StateWriter::new(&self.actors, self.kind);
        state.reserve(content_bytes);
        self.after.into_items().for_each(|(run, _)| state.push(run));
        state.finish()
    }

    /// Returns the Lamport time up to which deleted content is purged.
    fn purge_horizon(&self) -> u32 {
        let (mut live_bytes, mut deleted) = (0, Vec::new());
        for (run, _) in self.after.iter() {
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

/// Returns whether `run` is live and was inserted by an edit that the client has not seen.
fn is_concurrent(run: &Run<'_>, visibility: Visibility) -> bool {
    visibility == Visibility::Hidden && run.deletion == Deletion::Live
}

/// Hides all but the newest destination of each concurrently moved value, and returns the origins
/// of those values.
fn keep_newest_moves(runs: &mut ChunkedDeque<(Run<'_>, Visibility)>) -> BTreeSet<ElementId> {
    let moved = runs
        .iter_mut()
        .filter(|(run, visibility)| run.origin.is_some() && *visibility == Visibility::Visible);
    let mut moved: Vec<_> = moved.collect();
    moved.sort_unstable_by(|(one, _), (other, _)| {
        (&one.origin, other.first).cmp(&(&other.origin, one.first))
    });
    let mut origins = BTreeSet::new();
    for destinations in moved.chunk_by_mut(|one, other| one.0.origin == other.0.origin) {
        for (run, visibility) in &mut destinations[1..] {
            *visibility = Visibility::Superseded;
            origins.extend(run.origin.as_deref());
        }
    }
    origins
}
