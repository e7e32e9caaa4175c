//! Generates the updates of an editing session, for the law check.

use kinfold_reconciler::SampleRng;

use crate::block::{Block, Id, Parent, Position};
use crate::tree::Tree;
use crate::update::Update;
use crate::wire::{ARRAY_TYPE, INTEGER_TAG, SHARED_TYPE, STRING, VALUES};
use crate::{encode, merge};

const TEXT: Parent<'static> = Parent::Root("text");
const MAP: Parent<'static> = Parent::Root("map");

/// Returns the updates of three clients, which edit a text and a map and sometimes synchronize.
pub fn session(seed: u64, count: u32) -> Vec<Vec<u8>> {
    let mut rng = SampleRng::new(seed);
    // An empty update has no blocks and no deletions.
    let mut states = [(); 3].map(|()| vec![0, 0]);
    let mut next_update = || {
        let [client, other] = [(); 2].map(|()| rng.below(3) as usize);
        if rng.below(4) == 0 {
            states[client] = merge(&[&states[client], &states[other]]).expect("states are valid");
        }
        let update = encode::update(&edit(&states[client], client as u64 + 1, &mut rng));
        states[client] = merge(&[&states[client], &update]).expect("the update is valid");
        update
    };
    (0..count).map(|_| next_update()).collect()
}

/// Returns a random edit by the client that has this state.
fn edit(state: &[u8], client: u64, rng: &mut SampleRng) -> Update<'static> {
    let state = Update::union([state]).expect("states are valid");
    let id = state.state_vector().into_iter().find(|id| id.client == client);
    let id = id.unwrap_or(Id { client, clock: 0 });
    let tree = Tree::new(state);
    let ids_in = |parent, key| {
        let blocks = tree.list(parent, key);
        Vec::from_iter(blocks.flat_map(|block| (0..block.len).map(|index| block.id.plus(index))))
    };
    let position = |parent, key, ids: &[Id], at: usize| match ids {
        [] => Position::First(parent, key),
        _ => Position::Between(ids[..at].last().copied(), ids.get(at).copied()),
    };
    let block = |id, len, kind, position, content| Block {
        kind,
        position,
        content,
        ..Block::collected(id, len)
    };

    let key = Some(rng.pick(&["a", "b"]));
    let (text, entries) = (ids_in(TEXT, None), ids_in(MAP, key));
    let at = rng.below(text.len() as u64 + 1) as usize;
    let entry = |kind, content| Block {
        has_key_flag: true,
        ..block(id, 1, kind, position(MAP, key, &entries, entries.len()), content)
    };
    let (blocks, deleted) = match rng.below(6) {
        0 if at < text.len() => (Vec::new(), text.get(at)),
        1 => (vec![entry(VALUES, &[INTEGER_TAG, 7][..])], entries.last()),
        2 => {
            let in_array = Position::First(Parent::Nested(id), None);
            let elements =
                block(id.plus(1), 2, VALUES, in_array, &[INTEGER_TAG, 1, INTEGER_TAG, 2]);
            (vec![entry(SHARED_TYPE, &[ARRAY_TYPE]), elements], entries.last())
        }
        _ => {
            let word = rng.pick(&["a", "bc", "ñ"]);
            let len = word.encode_utf16().count() as u32;
            (vec![block(id, len, STRING, position(TEXT, None, &text, at), word.as_bytes())], None)
        }
    };
    Update { blocks, deletions: Vec::from_iter(deleted.map(|id| *id..id.plus(1))) }
}
