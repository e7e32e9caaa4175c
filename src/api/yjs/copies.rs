//! Recognizes a client's local copy of a document that was deleted or has expired.
//!
//! Every copy has the document's first edits. A room therefore records their authors in the item's
//! [past](kinfold_causality::past), which outlives the document. A copy with the edits of such an author
//! is of an earlier document, unless the current one has them too.
//!
//! Limits: a document that no room has served has no record.

use std::collections::BTreeSet;

use bytes::Bytes;
use kinfold_causality::incarnation::ItemIncarnation;
use kinfold_causality::past::ItemPast;
use kinfold_causality::siblings::SiblingSet;

use crate::frames::take_number;
use crate::outbox::{Close, CloseCause};

/// Maximum number of authors that a room records for one incarnation. A new document has only one.
const MAX_RECORDED_EDITORS: usize = 16;

impl Close {
    /// Returns the reason for disconnecting a client that has a copy of a deleted document.
    pub fn for_deleted_copy() -> Self {
        Close::new(
            CloseCause::Deleted,
            "this copy is of a document that was deleted or has expired",
        )
    }
}

/// Returns the client ids that have edits in a state vector. Stops at malformed input.
pub fn editors_in(state_vector: &Bytes) -> impl Iterator<Item = u64> + use<> {
    let mut input = state_vector.clone();
    let count = take_number(&mut input).unwrap_or(0);
    let entries =
        (0..count).map_while(move |_| Some((take_number(&mut input)?, take_number(&mut input)?)));
    entries.filter(|(_, clock)| *clock > 0).map(|(client, _)| client)
}

/// Returns whether a state vector has edits of one of these authors.
pub fn has_edits_of(state_vector: &Bytes, editors: &BTreeSet<u64>) -> bool {
    !editors.is_empty() && editors_in(state_vector).any(|editor| editors.contains(&editor))
}

/// Returns the recorded authors whose last incarnation satisfies `is_wanted`.
pub fn recorded_editors(
    set: &SiblingSet,
    is_wanted: impl Fn(ItemIncarnation) -> bool,
) -> BTreeSet<u64> {
    let editors = set.past().into_iter().flat_map(|past| &past.editors);
    editors.filter(|(_, incarnation)| is_wanted(**incarnation)).map(|(editor, _)| *editor).collect()
}

/// Returns the record of a document with this state vector, or `None` if it is empty.
pub fn record(state_vector: &Bytes, incarnation: ItemIncarnation) -> Option<ItemPast> {
    let editors = editors_in(state_vector).take(MAX_RECORDED_EDITORS);
    let past =
        ItemPast { editors: editors.map(|it| (it, incarnation)).collect(), ..ItemPast::default() };
    (!past.editors.is_empty()).then_some(past)
}
