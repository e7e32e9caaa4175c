//! Keeps concurrent edits from forming a word or number that nobody wrote.
//!
//! An edit puts a *separator* at both ends of the words that it inserts. A separator shows as a space
//! only while the characters around it would otherwise join, so "2" and "3" merge to "3 2". Of
//! several adjacent separators, only the first one shows.
//!
//! A separator is stored as a character that its own edit deleted, with an `origin`. Earlier releases
//! therefore keep it and never show it. A second deletion disables it.

use super::{Draft, Visibility};
use crate::diff::{ends_with_word, starts_with_word, would_join};
use crate::run::{Deletion, ElementId, Run};

/// The maximum number of separators per edit. Each adds a run to the state.
const MAX_SEPARATORS: usize = 2_000;

impl<'a> Draft<'a> {
    /// Like [`Draft::replace`], with separators around `content`.
    pub fn replace_words(&mut self, position: u32, count: u32, content: &'a str) {
        self.seek(position);
        let extends_word =
            self.before.back().is_some_and(|(run, _)| would_join(run.content, content));
        self.delete_at_cursor(count.min(1));
        self.insert_words(content, extends_word);
        self.delete_at_cursor(count - count.min(1));
    }

    /// Inserts text at the cursor, with separators unless it only adds letters to a word.
    pub(super) fn insert_words(&mut self, content: &'a str, extends_word: bool) {
        if starts_with_word(content) && !extends_word {
            self.insert_separator();
        }
        self.insert_at_cursor(content, Deletion::Live);
        if ends_with_word(content) && (!extends_word || content.contains(char::is_whitespace)) {
            self.insert_separator();
        }
    }

    fn insert_separator(&mut self) {
        if self.separator_count == MAX_SEPARATORS {
            return;
        }
        let (first, deletion) = (self.next_id, self.own_deletion());
        let origin = Some(Box::new(ElementId { offset: 0, ..first }));
        let run = Run { first, len: 1, is_keystrokes: false, deletion, origin, content: "" };
        self.push_before_cursor(run, Visibility::Hidden);
        self.next_id.offset += 1;
        self.separator_count += 1;
    }

    /// Returns whether `run` is a separator that is not disabled in the client's version.
    fn is_active_separator(&self, run: &Run<'_>) -> bool {
        let is_seen = |stamp| stamp == self.next_id.stamp || self.unseen.has_seen(stamp);
        let mut deletions = run.deletion.stamps().iter();
        run.origin.is_some()
            && is_seen(run.first.stamp)
            && deletions.all(|stamp| *stamp == run.first.stamp || !is_seen(*stamp))
    }

    /// Returns the client's text without separators, and the run index, the offset in that text and
    /// the visibility of each active separator. The cursor must be at the start.
    fn active_separators(&self) -> (String, Vec<(usize, usize, Visibility)>) {
        let (mut text, mut separators) = (String::new(), Vec::new());
        if !self.after.iter().any(|(run, _)| run.origin.is_some()) {
            return (text, separators);
        }
        for (index, (run, visibility)) in self.after.iter().enumerate() {
            if self.is_active_separator(run) {
                separators.push((index, text.len(), *visibility));
            } else if *visibility == Visibility::Visible {
                text.push_str(if run.content.is_empty() { "\u{ffff}" } else { run.content });
            }
        }
        (text, separators)
    }

    /// Turns the separators that the client saw into spaces, for the duration of the edit.
    pub(super) fn show_separators(&mut self) {
        let (text, mut shown) = self.active_separators();
        shown.dedup_by_key(|(_, offset, _)| *offset);
        shown.retain(|(_, offset, _)| would_join(&text[..*offset], &text[*offset..]));
        self.len += shown.len() as u32;
        let (mut runs, mut skipped) = (self.after.iter_mut(), 0);
        for (index, ..) in shown {
            let (run, visibility) = runs.nth(index - skipped).expect("the separator is a run");
            skipped = index + 1;
            let others = run.deletion.stamps().iter().filter(|stamp| **stamp != run.first.stamp);
            run.deletion =
                others.fold(Deletion::Live, |all, stamp| all.union(Deletion::Single(*stamp, 0)));
            (run.content, *visibility) = (" ", Visibility::Visible);
        }
    }

    /// Disables the separators that would make the result differ from the client's copy, and puts a
    /// real space in place of those that the client saw.
    pub(super) fn settle_separators(&mut self) {
        self.seek(0);
        let (text, separators) = self.active_separators();
        let mut disabled = Vec::new();
        for adjacent in separators.chunk_by(|one, other| one.1 == other.1) {
            let (before, after) = text.split_at(adjacent[0].1);
            let shown =
                adjacent.iter().filter(|(.., visibility)| *visibility == Visibility::Visible);
            if shown.count() != usize::from(would_join(before, after)) {
                disabled.extend(adjacent.iter().map(|(index, ..)| *index));
            }
        }
        let mut index = 0;
        for disabled_index in disabled {
            for _ in index..disabled_index {
                let (run, visibility) = self.split_after_cursor(u32::MAX);
                self.push_before_cursor(run, visibility);
            }
            index = disabled_index + 1;
            let (mut separator, visibility) = self.split_after_cursor(1);
            if !self.has_inserted(&separator) {
                separator.deletion = separator.deletion.union(self.own_deletion());
                self.push_before_cursor(separator, Visibility::Hidden);
            }
            if visibility == Visibility::Visible {
                self.len -= 1;
                self.insert_at_cursor(" ", Deletion::Live);
            }
        }
        self.seek(0);
        for (run, _) in self.after.iter_mut() {
            if run.origin.is_some() && !run.content.is_empty() {
                run.deletion = run.deletion.clone().union(Deletion::Single(run.first.stamp, 0));
                run.content = "";
            }
        }
    }
}
