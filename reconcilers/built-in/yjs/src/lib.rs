//! `yjs`: a Yjs document. States, views and operations are all Yjs updates in the v1 encoding.
//!
//! A merge takes the union of the updates, and discards deleted content. An update whose
//! dependencies are missing stays in the state until they arrive. The `yrs` library is the reference
//! for the tests.

mod block;
mod compact;
mod document;
mod encode;
mod json;
mod samples;
#[cfg(test)]
mod tests;
mod tree;
mod update;
mod value;
mod wire;
mod xml;

use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, Sibling, Strict, Syncable, View,
};

use crate::update::Update;

/// The built-in `yjs` data type.
pub struct Yjs;

/// Returns the state that contains all of `updates`.
fn merge(updates: &[&[u8]]) -> Result<Vec<u8>, String> {
    let (state, _) = compact::compact(Update::union(updates.iter().copied())?);
    Ok(encode::update(&state))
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

    /// `summary` is a state vector. An update with deletions that the copy has may follow it.
    fn diff(view: &[u8], summary: &[u8]) -> Result<Vec<u8>, String> {
        let (state_vector, known) = wire::decode_state_vector(summary)?;
        let mut update = Update::union([view])?;
        update.subtract(&state_vector);
        if !known.is_empty() {
            update.subtract_deletions(&Update::union([known])?.deletions);
        }
        Ok(encode::update(&update))
    }

    fn inspect(view: &[u8]) -> Result<Vec<u8>, String> {
        json::view(view).map(String::into_bytes)
    }
}

/// Applying an update twice has no effect.
impl Deduplicating for Yjs {}
impl Strict for Yjs {}

kinfold_reconciler::export_data_type!(Yjs);
kinfold_reconciler::export_once!(Yjs);
kinfold_reconciler::export_strict!(Yjs);
kinfold_reconciler::export_sync!(Yjs);
