//! Texts and diffs for a data type that contains them, such as JSON documents.

use std::ops::Range;

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span};

pub use crate::diff::longest_increasing_subsequence;
use crate::draft::Draft;
pub use crate::entry::id as entry_id;
use crate::run::ElementKind;
use crate::state::{StateReader, join};
use crate::{diff, save};

/// Joins two states of a text.
pub fn join_texts(one: &[u8], other: &[u8]) -> Result<Vec<u8>, Fault> {
    join(one, other, ElementKind::Char)
}

/// Returns the actors that have edited a text, or none if its state is malformed.
pub fn actors(state: &[u8]) -> Vec<&[u8]> {
    StateReader::open(state, ElementKind::Char).map(|reader| reader.actors).unwrap_or_default()
}

/// Returns the text of a client that has not seen these writes.
pub fn text(state: &[u8], unseen: &[Span]) -> Result<String, Fault> {
    if unseen.is_empty() {
        return StateReader::open(state, ElementKind::Char)?.text();
    }
    let reader = Dot { actor: Vec::new(), counter: 0 };
    Ok(Draft::open(Some(state), ElementKind::Char, &reader, unseen)?.visible_content())
}

/// Returns the state after such a client has saved `new`.
pub fn save_text(
    state: Option<&[u8]>,
    new: &str,
    unseen: &[Span],
    dot: &Dot,
) -> Result<Vec<u8>, Fault> {
    let open = || Draft::open(state, ElementKind::Char, dot, unseen);
    Ok(save::apply_document::<false>(open, new)?.finish_text(true))
}

/// Returns the ranges of line numbers that differ, in the old and in the new lines.
pub fn diff_lines(old: &str, new: &str) -> Vec<(Range<usize>, Range<usize>)> {
    let mut cursors = [(0, 0); 2];
    let mut lines = |side: usize, bytes: Range<usize>| {
        let (offset, line) = &mut cursors[side];
        let count =
            |range: Range<usize>| ElementKind::Value.count(&[old, new][side][range]) as usize;
        let start = *line + count(*offset..bytes.start);
        (*offset, *line) = (bytes.end, start + count(bytes));
        start..*line
    };
    diff::diff_lists(old, new)
        .into_iter()
        .map(|hunk| (lines(0, hunk.old), lines(1, hunk.new)))
        .collect()
}
