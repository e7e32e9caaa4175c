//! Tests the type `json` as nodes and clients use it.

mod growth;
mod histories;
mod merges;
mod patches;
mod replica;

use kinfold_document::{Document, Json};
use kinfold_reconciler::{options, testing};

#[test]
fn obeys_the_laws() {
    testing::check_editable_by_meaning::<Document<Json>>();
}

#[test]
fn obeys_the_laws_with_policies() {
    options::set(br#"{"on_delete":"delete-wins","fields":{"/a":"set","/b":"text","/c":"sum","/a/a":"max","/b/b":"whole"}}"#);
    testing::check_editable_by_meaning::<Document<Json>>();
}
