//! Deduplicates a saved text's changes against the concurrent changes in the state.
//!
//! A duplicate insertion becomes a [shadow](super). Each piece of the shadow directly follows the
//! piece of the original that it duplicates, so the client's later edits apply at the right place.

use std::collections::VecDeque;
use std::ops::Range;

use super::{Draft, Visibility, is_concurrent};
use crate::diff::is_word_boundary;
use crate::run::{Deletion, EditStamp, Run};

/// The number of shadow pieces per edit that are single characters. A piece adds two runs to the
/// state, so further pieces are words.
const MAX_CHAR_PIECES: usize = 1_000;
/// The number of shadow pieces per edit after which a piece is a whole run.
const MAX_WORD_PIECES: usize = 4_000;
/// The number of concurrent insertions that a hunk is compared with. Each comparison may read the
/// whole hunk.
const MAX_COMPARISONS: usize = 16;

/// Text that a concurrent edit inserted at one position.
struct ConcurrentInsertion {
    /// The number of runs between the cursor and the text.
    distance: usize,
    text: String,
}

impl<'a> Draft<'a> {
    /// Like [`Draft::replace`], but does not repeat text that a concurrent edit inserted there.
    pub fn replace_deduplicated(&mut self, position: u32, count: u32, content: &'a str) {
        self.seek(position);
        if self.has_base && count == 0 && content == "\r" {
            return self.insert_carriage_return();
        }
        if self.unseen_stamp.is_none() || !self.has_base {
            return self.replace_words(position, count, content);
        }
        let previous = self.before.back().map(|(run, _)| run);
        let extends_word = previous.is_some_and(|run| run.content.ends_with(char::is_alphanumeric))
            && content.starts_with(char::is_alphanumeric);
        // Stay behind the text that concurrently replaced the previous character, but before a CR.
        if let Some(previous) = previous.filter(|run| run.shadowed_edit().is_none()) {
            let deletion = previous.deletion.clone();
            self.skip_hidden_while(|run| {
                deletion.stamps().contains(&run.first.stamp) && !run.content.ends_with('\r')
            });
        }
        let insertions = self.concurrent_insertions(count);
        let duplicate = insertions.iter().find_map(|insertion| {
            // A trailing CR may belong to the next line ending.
            let mut texts =
                [&insertion.text, insertion.text.strip_suffix('\r').unwrap_or("")].into_iter();
            let shared =
                texts.find_map(|theirs| overlap(content, theirs, count > 0 || extends_word))?;
            Some((insertion.distance, shared))
        });
        let mut remaining = count;
        if let Some((distance, (shared, offset))) = duplicate {
            (0..distance).for_each(|_| self.advance_deleting(&mut remaining));
            self.insert_at_cursor(&content[..shared.start], Deletion::Live);
            self.insert_shadow(offset, shared.len());
            self.insert_at_cursor(&content[shared.end..], Deletion::Live);
        } else if let Some(theirs) =
            insertions.iter().find(|theirs| have_same_lines(content, &theirs.text))
        {
            (0..theirs.distance).for_each(|_| self.advance_deleting(&mut remaining));
            self.insert_shadow_lines(content, &theirs.text);
        } else {
            self.delete_with_line_endings(count.min(1));
            self.insert_words(content, extends_word);
            remaining -= count.min(1);
        }
        self.delete_with_line_endings(remaining);
    }

    /// Returns the concurrent replacements within the next `count` characters, or the concurrent
    /// insertions at the cursor if `count` is 0.
    fn concurrent_insertions(&self, count: u32) -> Vec<ConcurrentInsertion> {
        let mut insertions = Vec::<ConcurrentInsertion>::new();
        let (mut remaining, mut is_candidate, mut edit) = (count, count == 0, None);
        // The index of the first insertion since the last visible run.
        let mut first_adjacent = 0;
        for (distance, (run, visibility)) in self.after.iter().enumerate() {
            if *visibility == Visibility::Visible {
                let Some(rest) = remaining.checked_sub(run.len) else { break };
                (remaining, is_candidate, edit) = (rest, run.deletion != Deletion::Live, None);
            } else if is_candidate && is_concurrent(run, *visibility) {
                if edit != Some(run.first.stamp) {
                    if insertions.len() == MAX_COMPARISONS {
                        break;
                    }
                    if edit.is_none() {
                        first_adjacent = insertions.len();
                    }
                    insertions.push(ConcurrentInsertion { distance, text: String::new() });
                    edit = Some(run.first.stamp);
                }
                insertions.last_mut().expect("one was pushed").text.push_str(run.content);
            }
        }
        // One user may have typed the text in several edits.
        if let adjacent @ [first, _, ..] = &insertions[first_adjacent..] {
            let text = adjacent.iter().map(|insertion| &insertion.text[..]).collect();
            insertions.insert(0, ConcurrentInsertion { distance: first.distance, text });
        }
        insertions
    }

    /// Skips `offset` bytes of concurrently inserted text, and shadows the next `len` bytes.
    fn insert_shadow(&mut self, mut offset: usize, mut len: usize) {
        while len > 0 {
            self.skip_hidden_while(|run| run.deletion != Deletion::Live);
            let (run, _) = self.after.front().expect("the duplicate follows the cursor");
            let text = &run.content[..run.content.len().min(if offset > 0 { offset } else { len })];
            let piece = match self.shadow_pieces {
                _ if offset > 0 => text,
                ..MAX_CHAR_PIECES => &text[..text.ceil_char_boundary(1)],
                MAX_CHAR_PIECES..MAX_WORD_PIECES => {
                    text.split_inclusive([' ', '\n']).next().unwrap_or(text)
                }
                _ => text,
            };
            let (run, visibility) = self.split_after_cursor(self.kind.count(piece));
            let original = run.last_stamp();
            self.push_before_cursor(run, visibility);
            if offset > 0 {
                offset -= piece.len();
            } else {
                self.insert_at_cursor(piece, Deletion::Single(original, 0));
                self.shadow_pieces += 1;
                len -= piece.len();
            }
        }
    }

    /// Shadows concurrently inserted text that differs from `ours` only in its line endings.
    fn insert_shadow_lines(&mut self, ours: &'a str, theirs: &str) {
        let mut extra_bytes = None;
        for (ours, theirs) in ours.split('\n').zip(theirs.split('\n')) {
            if let Some(extra_bytes) = extra_bytes {
                self.insert_shadow(extra_bytes, "\n".len());
            }
            let shared = ours.len().min(theirs.len());
            self.insert_shadow(0, shared);
            self.insert_at_cursor(&ours[shared..], Deletion::Live);
            extra_bytes = Some(theirs.len() - shared);
        }
    }

    /// Inserts a CR directly before the next visible character, normally an LF. The CR is a shadow
    /// if a concurrent edit inserted one too, or deleted the LF.
    fn insert_carriage_return(&mut self) {
        let hidden =
            self.after.iter().take_while(|(_, visibility)| *visibility != Visibility::Visible);
        let last = hidden.filter(|(run, visibility)| is_concurrent(run, *visibility)).last();
        let inserted_by =
            last.filter(|(run, _)| run.content.ends_with('\r')).map(|(run, _)| run.last_stamp());
        self.skip_hidden_while(|_| true);
        let deleted_by =
            self.after.front().and_then(|(run, _)| run.deletion.stamps().first().copied());
        let deletion =
            inserted_by.or(deleted_by).map_or(Deletion::Live, |edit| Deletion::Single(edit, 0));
        self.insert_at_cursor("\r", deletion);
    }

    /// Deletes `count` characters at the cursor, and each CR that a concurrent edit inserted before
    /// a deleted LF.
    fn delete_with_line_endings(&mut self, mut count: u32) {
        while count > 0 {
            let is_cr = self.after.front().is_some_and(|(run, visibility)| {
                is_concurrent(run, *visibility) && run.content == "\r"
            });
            let next_visible =
                || self.after.iter().find(|(_, visibility)| *visibility == Visibility::Visible);
            if is_cr && next_visible().is_some_and(|(run, _)| run.content.starts_with('\n')) {
                let (run, visibility) = self.split_after_cursor(1);
                self.push_before_cursor(Run { deletion: self.own_deletion(), ..run }, visibility);
            } else {
                self.advance_deleting(&mut count);
            }
        }
    }

    /// Completes the edit and encodes the new state. `is_document` is false for an operation.
    pub fn finish_text(mut self, is_document: bool) -> Vec<u8> {
        if is_document && self.has_deleted_shadow {
            self.delete_shadowed_text();
        }
        self.settle_separators();
        self.encode()
    }

    /// Deletes the originals of the shadow characters that this edit deleted.
    fn delete_shadowed_text(&mut self) {
        self.seek(self.len);
        self.skip_hidden_while(|_| true);
        // The client's shadows whose originals the backward scan has not reached yet: the original
        // edit, the text, and whether this edit deleted it.
        let mut shadows = VecDeque::<(EditStamp, &str, bool)>::new();
        while let Some((mut run, visibility)) = self.before.pop_back() {
            if let Some(original) = run.shadowed_edit()
                && self.unseen.has_seen(run.first.stamp)
                && !self.unseen.has_seen(original)
            {
                if shadows.front().is_some_and(|(edit, ..)| *edit != original) {
                    shadows.clear();
                }
                shadows.push_back((original, run.content, self.has_deleted(&run)));
            } else if let Some((edit, text, is_deleted)) =
                shadows.pop_front_if(|(edit, ..)| *edit == run.last_stamp() && run.origin.is_none())
            {
                let len = text.len().min(run.content.len());
                if len > 0 && (text.ends_with(run.content) || run.content.ends_with(text)) {
                    if len < text.len() {
                        shadows.push_front((edit, &text[..text.len() - len], is_deleted));
                    } else if len < run.content.len() {
                        let front_len = run.len - self.kind.count(text);
                        let (front, back) = run.split(front_len, self.kind);
                        self.before.push_back((front, visibility));
                        run = back.expect("the shadow is not empty");
                    }
                    if is_deleted && is_concurrent(&run, visibility) {
                        run.deletion = self.own_deletion();
                    }
                } else {
                    shadows.clear();
                }
            } else if visibility == Visibility::Visible
                && run.deletion == Deletion::Live
                && shadows.front().is_some_and(|(edit, ..)| run.first.stamp < *edit)
            {
                // Only newer text can separate a shadow from its original.
                shadows.clear();
            }
            self.after.push_front((run, visibility));
        }
        self.position = 0;
    }
}

/// Returns whether two texts of several lines are equal except for their line endings. Returns
/// false if they have too many lines to shadow one by one.
fn have_same_lines(ours: &str, theirs: &str) -> bool {
    let [ours, theirs] =
        [ours, theirs].map(|text| text.split('\n').map(|line| line.trim_end_matches('\r')));
    ours.clone().eq(theirs) && (2..MAX_WORD_PIECES).contains(&ours.count())
}

/// Returns the range of `ours` that duplicates `theirs`, and the range's offset in `theirs`.
///
/// One text must equal the other, or be its first or last lines. For a correction, the first or
/// last words suffice. New text needs whole lines, because "milk" does not duplicate "oat milk".
fn overlap(ours: &str, theirs: &str, is_correction: bool) -> Option<(Range<usize>, usize)> {
    let is_shorter = ours.len() <= theirs.len();
    let (short, long) = if is_shorter { (ours, theirs) } else { (theirs, ours) };
    let extra = long.len() - short.len();
    if short.is_empty() || (extra > 0 && short.trim_ascii().is_empty()) {
        return None;
    }
    let can_split = |offset: usize| {
        extra == 0
            || long[..offset].ends_with('\n')
            || long[offset..].starts_with(['\r', '\n'])
            || (is_correction && is_word_boundary(long, offset))
    };
    let offset = if long.starts_with(short) && can_split(short.len()) {
        0
    } else if long.ends_with(short) && can_split(extra) {
        extra
    } else {
        return None;
    };
    Some(if is_shorter { (0..short.len(), offset) } else { (offset..offset + short.len(), 0) })
}
