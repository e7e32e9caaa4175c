//! Diffs two versions of a document in bounded time and memory.
//!
//! A diff is always correct: its hunks turn the old version into the new one. When a bound is
//! reached, the hunks become larger than necessary.

mod align;
mod text;
mod tokens;

use std::ops::Range;

use self::align::Aligner;
pub use self::align::longest_increasing_subsequence;
pub use self::text::diff_texts;
use self::tokens::Tokens;
pub use self::tokens::{ends_with_word, is_word_boundary, starts_with_word, would_join};

/// The maximum number of hunks in a diff. They take 1 MiB of the sandbox's 16 MiB.
const MAX_HUNKS: usize = 1 << 16;

/// A range of the old document and the range of the new document that replaces it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hunk {
    pub old: Range<usize>,
    pub new: Range<usize>,
}

/// An offset in the old document and an offset in the new document.
type Point = [usize; 2];

impl Hunk {
    fn between(start: Point, end: Point) -> Hunk {
        Hunk { old: start[0]..end[0], new: start[1]..end[1] }
    }

    fn start(&self) -> Point {
        [self.old.start, self.new.start]
    }

    fn end(&self) -> Point {
        [self.old.end, self.new.end]
    }

    fn size(&self) -> usize {
        self.old.len() + self.new.len()
    }

    fn is_replacement(&self) -> bool {
        !self.old.is_empty() && !self.new.is_empty()
    }
}

/// Appends a hunk, or extends the last one if the two are adjacent.
fn push_joined(hunks: &mut Vec<Hunk>, hunk: Hunk) {
    match hunks.last_mut() {
        Some(last) if last.end() == hunk.start() => *last = Hunk::between(last.start(), hunk.end()),
        _ => push_bounded(hunks, hunk),
    }
}

/// Appends a hunk unless it is empty, and enforces [`MAX_HUNKS`].
pub fn push_bounded(hunks: &mut Vec<Hunk>, hunk: Hunk) {
    if hunks.len() == MAX_HUNKS {
        coarsen(hunks);
    }
    if hunk.size() > 0 {
        hunks.push(hunk);
    }
}

/// Joins each hunk with its predecessor if `should_join` accepts the unchanged region between them.
fn join_across(hunks: &mut Vec<Hunk>, should_join: impl Fn(Hunk) -> bool) {
    hunks.dedup_by(|next, last| {
        let joins = should_join(Hunk::between(last.end(), next.start()));
        if joins {
            *last = Hunk::between(last.start(), next.end());
        }
        joins
    });
}

/// Joins the closest hunks until at most a quarter of them remain, or only one.
pub fn coarsen(hunks: &mut Vec<Hunk>) {
    let (target, mut max_gap) = (hunks.len().div_ceil(4), 1);
    while hunks.len() > target {
        join_across(hunks, |gap| gap.old.len() <= max_gap);
        max_gap *= 2;
    }
}

/// Diffs two lists that have one value per line. The hunks are byte ranges.
pub fn diff_lists(old: &str, new: &str) -> Vec<Hunk> {
    let whole = Hunk::between([0, 0], [old.len(), new.len()]);
    let mut hunks = Vec::new();
    Aligner::new().align([&Tokens::lines(old), &Tokens::lines(new)], whole, &mut hunks);
    hunks
}
