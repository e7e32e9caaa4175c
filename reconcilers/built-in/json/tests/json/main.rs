//! Tests the type `json` as nodes and clients use it.

mod arrays;
mod digests;
mod growth;
mod histories;
mod intent;
mod logs;
mod merges;
mod patches;
mod replica;
mod rewrites;
mod stored;

use kinfold_document::{Document, Json};
use kinfold_reconciler::{
    Change, DataType, Editable, Event, Item, Outcome, SemanticEq, Sibling, View, options, testing,
};

use crate::replica::Doc;

#[test]
fn obeys_the_laws() {
    testing::check_editable_by_meaning::<Document<Json>>();
}

#[test]
fn obeys_the_laws_with_policies() {
    options::set(br#"{"on_delete":"delete-wins","fields":{"/a":"set","/b":"text","/c":"sum","/a/a":"max","/b/b":"whole"}}"#);
    testing::check_editable_by_meaning::<Document<Json>>();
}

/// Saves a document as if the item were new, which forgets the state.
struct Forgetful;

impl DataType for Forgetful {
    const SUMMARY: &str = "A type with a planted bug";

    fn fold(item: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Doc::fold(item, siblings)
    }

    fn apply(
        item: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        Doc::apply(item, state, operation, event)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        Doc::render(state)
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        Doc::operations(seed, count)
    }
}

impl Editable for Forgetful {
    fn edit(
        item: &Item,
        _: Option<&[u8]>,
        change: &Change,
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        Doc::edit(item, None, change, event)
    }
}

impl SemanticEq for Forgetful {
    fn equal(one: &[u8], other: &[u8]) -> bool {
        Doc::equal(one, other)
    }
}

#[test]
#[should_panic(expected = "edit(a, ")]
fn law_check_finds_a_bug_in_edit() {
    testing::check_editable_by_meaning::<Forgetful>();
}
