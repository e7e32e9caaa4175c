//! Texts for a data type that contains them, such as JSON documents.

use kinfold_reconciler::varint::Fault;
use kinfold_reconciler::{Dot, Span, VERSION_TOO_OLD};

pub use crate::diff::longest_increasing_subsequence;
use crate::draft::Draft;
pub use crate::entry::id as entry_id;
use crate::run::ElementKind;
use crate::save;
use crate::state::{StateReader, join};

/// Joins two states of a text.
pub fn join_texts(one: &[u8], other: &[u8]) -> Result<Vec<u8>, Fault> {
    join(one, other, ElementKind::Char)
}

/// Returns the actors that have edited a text, or none if its state is malformed.
pub fn actors(state: &[u8]) -> Vec<&[u8]> {
    StateReader::open(state, ElementKind::Char).map(|reader| reader.actors).unwrap_or_default()
}

/// Returns the text of a client that has not seen these writes. Fails with [`VERSION_TOO_OLD`] if the
/// state no longer has all of it.
pub fn text(state: &[u8], unseen: &[Span]) -> Result<String, Fault> {
    if unseen.is_empty() {
        return StateReader::open(state, ElementKind::Char)?.text();
    }
    let reader = Dot { actor: Vec::new(), counter: 0 };
    Draft::open(Some(state), ElementKind::Char, &reader, unseen)?
        .visible_content()
        .ok_or(VERSION_TOO_OLD)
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
