//! `yjs`: a Yjs document. States, views and operations are all Yjs updates in the v1 encoding.
//!
//! A merge loads the updates into a new `yrs` document, which discards deleted content. An update
//! whose dependencies are missing stays in the state until they arrive.

mod samples;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::HashMap;
use std::error::Error;

use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, Sibling, Strict, Syncable, View,
};
use yrs::types::ToJson;
use yrs::updates::decoder::Decode;
use yrs::updates::encoder::Encode;
use yrs::{
    Any, ArrayRef, ClientID, Doc, GetString, Map, MapRef, OffsetKind, Options, Out, ReadTxn,
    StateVector, TextRef, Transact, Update,
};

/// The number of updates that `yrs` merges at once, because it sorts them again for every block.
const MERGE_WIDTH: usize = 16;

/// The built-in `yjs` data type.
pub struct Yjs;

/// Creates a document without a random id, which would be the library's default.
fn new_document(client: u64) -> Doc {
    let options = Options::with_guid_and_client_id("".into(), ClientID::new(client));
    Doc::with_options(Options { offset_kind: OffsetKind::Utf16, ..options })
}

/// Validates an update, and decodes it with opaque values.
fn decode(update: &[u8]) -> Result<Update, String> {
    Update::decode_v1(&wire::wrap_values(update)?).map_err(wire::malformed)
}

/// Returns the union of some updates. It does not depend on their order or grouping.
fn union<'a>(updates: impl IntoIterator<Item = &'a [u8]>) -> Result<Update, String> {
    let mut updates = updates.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?;
    while updates.len() > 1 {
        let mut rest = std::mem::take(&mut updates).into_iter().peekable();
        while rest.peek().is_some() {
            updates.push(Update::merge_updates(rest.by_ref().take(MERGE_WIDTH)));
        }
    }
    Ok(updates.pop().unwrap_or_default())
}

/// Returns the state that contains all of `updates`.
fn merge(updates: &[&[u8]]) -> Result<Vec<u8>, String> {
    let state = match collect_garbage(union(updates.iter().copied())?) {
        Ok(state) => state,
        // Yjs ignores an item whose parent is not a shared type, but `yrs` stops there. Rejecting it
        // could block the update that supplies the parent, so keep everything.
        Err(_) => union(updates.iter().copied())?.encode_v1(),
    };
    wire::unwrap_values(&state)
}

/// Encodes an update without the content that it deletes.
fn collect_garbage(update: Update) -> Result<Vec<u8>, Box<dyn Error>> {
    let (state_vector, ids) = (update.state_vector(), update.insertions(true));
    let has_gaps = ids
        .iter()
        .any(|(client, ranges)| ranges.iter().any(|range| range.end > state_vector.get(client)));
    if !has_gaps {
        return load_and_encode(update);
    }
    // `yrs` applies the blocks after a gap in some orders but not in others. Let them wait.
    let update = update.encode_v1();
    let applied = load_and_encode(Update::decode_v1(&wire::before_gaps(&update)?)?)?;
    let waiting = yrs::diff_updates_v1(&update, &state_vector.encode_v1())?;
    Ok(yrs::merge_updates_v1([applied, waiting])?)
}

fn load_and_encode(update: Update) -> Result<Vec<u8>, Box<dyn Error>> {
    let document = new_document(0);
    document.transact_mut().apply_update(update)?;
    let state = document.transact().encode_state_as_update_v1(&StateVector::default());
    // The instance ends with this call, so freeing each block would only waste fuel.
    #[cfg(target_arch = "wasm32")]
    std::mem::forget(document);
    Ok(state)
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
        wire::unwrap_values(&union(updates.iter().map(Vec::as_slice))?.encode_v1())
    }

    fn summarize(view: &[u8]) -> Result<Vec<u8>, String> {
        Ok(decode(view)?.state_vector().encode_v1())
    }

    fn diff(view: &[u8], state_vector: &[u8]) -> Result<Vec<u8>, String> {
        wire::validate_state_vector(state_vector)?;
        let diff = yrs::diff_updates_v1(&wire::wrap_values(view)?, state_vector);
        wire::unwrap_values(&diff.map_err(wire::malformed)?)
    }

    fn inspect(view: &[u8]) -> Result<Vec<u8>, String> {
        wire::validate(view)?;
        let (document, update) =
            (new_document(0), Update::decode_v1(view).map_err(wire::malformed)?);
        let mut transaction = document.transact_mut();
        transaction.apply_update(update).map_err(wire::malformed)?;
        let roots = transaction.root_refs();
        let roots = roots.map(|(name, root)| (name.to_owned(), root_to_json(root, &transaction)));
        let mut json = String::new();
        Any::from(HashMap::from_iter(roots)).to_json(&mut json);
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
