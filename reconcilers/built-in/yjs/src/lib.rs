//! `yjs`: a Yjs document. States, views and operations are all Yjs updates in the v1 encoding.
//!
//! A merge takes the union of the updates, and discards deleted content. An update whose
//! dependencies are missing stays in the state until they arrive. The `yrs` library provides the
//! JSON view and the samples, and is the reference for the tests.

mod block;
mod compact;
mod document;
mod encode;
mod samples;
#[cfg(test)]
mod tests;
mod update;
mod wire;

use std::collections::HashMap;

use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, Sibling, Strict, Syncable, View,
};
use yrs::types::ToJson;
use yrs::updates::decoder::Decode;
use yrs::{
    Any, ArrayRef, ClientID, Doc, GetString, Map, MapRef, OffsetKind, Options, Out, ReadTxn,
    TextRef, Transact,
};

use crate::update::Update;

/// The built-in `yjs` data type.
pub struct Yjs;

/// Creates a document without a random id, which would be the library's default.
fn new_document(client: u64) -> Doc {
    let options = Options::with_guid_and_client_id("".into(), ClientID::new(client));
    Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..options })
}

/// Returns the state that contains all of `updates`.
fn merge(updates: &[&[u8]]) -> Result<Vec<u8>, String> {
    Ok(encode::update(&compact::compact(Update::union(updates.iter().copied())?)))
}

impl DataType for Yjs {
    const SUMMARY: &str = "A Yjs document, which several people edit";
    /// A mutated update can give an item's id a second content.
    const MUTATE_SAMPLES: bool = false;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let states = Vec::from_iter(siblings.iter().filter_map(|sibling| sibling.value.as_deref()));
        if states.is_empty() { Ok(Outcome::Deleted) } else { merge(&states).map(Outcome::Merged) }
    }

    fn apply(_: &Item, state: Option<&[u8]>, update: &[u8], _: &Event) -> Result<Vec<u8>, String> {
        merge(&Vec::from_iter(state.into_iter().chain([update])))
    }

    fn render(state: &[u8]) -> Result<View, String> {
        wire::validate(state)?;
        Ok(View { body: state.to_vec(), content_type: "application/octet-stream" })
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        samples::session(seed, count)
    }
}

impl Syncable for Yjs {
    fn combine(updates: &[Vec<u8>]) -> Result<Vec<u8>, String> {
        Ok(encode::update(&Update::union(updates.iter().map(Vec::as_slice))?))
    }

    fn summarize(view: &[u8]) -> Result<Vec<u8>, String> {
        Ok(encode::state_vector(&Update::union([view])?.state_vector()))
    }

    fn diff(view: &[u8], state_vector: &[u8]) -> Result<Vec<u8>, String> {
        let state_vector = wire::decode_state_vector(state_vector)?;
        let mut update = Update::union([view])?;
        update.subtract(&state_vector);
        Ok(encode::update(&update))
    }

    fn inspect(view: &[u8]) -> Result<Vec<u8>, String> {
        wire::validate(view)?;
        let (document, update) =
            (new_document(0), yrs::Update::decode_v1(view).map_err(wire::malformed)?);
        let mut transaction = document.transact_mut();
        transaction.apply_update(update).map_err(wire::malformed)?;
        let roots = transaction.root_refs();
        let roots = roots.map(|(name, root)| (name.to_owned(), root_to_json(root, &transaction)));
        let mut json = String::new();
        Any::from(HashMap::from_iter(roots)).to_json(&mut json);
        // The instance ends with this call, and a commit can take quadratic memory to join blocks.
        #[cfg(target_arch = "wasm32")]
        {
            std::mem::forget(transaction);
            std::mem::forget(document);
        }
        Ok(json.into_bytes())
    }
}

/// Converts a root, whose type is known only to the clients and must be inferred from its content.
fn root_to_json(root: Out, transaction: &impl ReadTxn) -> Any {
    let Out::UndefinedRef(branch) = root else { return root.to_json(transaction) };
    let (map, text) = (MapRef::from(branch), TextRef::from(branch).get_string(transaction));
    if !text.is_empty() {
        text.into()
    } else if map.len(transaction) > 0 {
        map.to_json(transaction)
    } else {
        ArrayRef::from(branch).to_json(transaction)
    }
}

/// Applying an update twice has no effect.
impl Deduplicating for Yjs {}
impl Strict for Yjs {}

kinfold_reconciler::export_data_type!(Yjs);
kinfold_reconciler::export_once!(Yjs);
kinfold_reconciler::export_strict!(Yjs);
kinfold_reconciler::export_sync!(Yjs);
