//! Lists a conflict that only states of release 0.8 have, until they are next edited.
//!
//! That release took two concurrent creations of an array for versions of one *tuple* if they had equally many
//! numbers, or values among vacancies, or sums. It joined their elements like any others, and listed both.

use std::collections::BTreeSet;

use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;

use crate::options::Policy;
use crate::tree::{Container, Node};
use crate::view::View;

/// Returns the concurrent creations of an array, newest first, or nothing unless they are tuples.
pub fn creations<'a>(view: &mut View<'a, '_>, node: &Node<'a>) -> Result<Vec<String>, Fault> {
    let creations = view.creations(node);
    if creations.len() < 2
        || *view.policy() == Policy::Set
        || view.resolve(node)?.container() != Some(Container::Array)
    {
        return Ok(Vec::new());
    }
    let mut arrays = Vec::new();
    for creation in creations.into_iter().rev() {
        let mut created = node.clone();
        created.retain(&|entry| entry.stamp.is_same_write(creation));
        arrays.extend(view.json(&created)?.filter(|json| json != "[]" && !arrays.contains(json)));
    }
    let lengths = BTreeSet::from_iter(arrays.iter().map(|json| text::items(json).count()));
    let are_numbers = arrays
        .iter()
        .flat_map(|json| json.bytes())
        .all(|byte| b"[],+-.0123456789e".contains(&byte));
    let is_vacancy = |json: &str| matches!(json, "null" | r#""""#);
    let has_vacancy = arrays.iter().any(|json| text::items(json).any(is_vacancy));
    let have_one_shape = lengths.len() == 1 && !lengths.contains(&1);
    let are_sums = are_numbers && view.options.has_below(&view.path, |it| *it == Policy::Sum);
    let are_tuples =
        arrays.len() > 1 && (are_sums || have_one_shape && (are_numbers || has_vacancy));
    Ok(if are_tuples { arrays } else { Vec::new() })
}
