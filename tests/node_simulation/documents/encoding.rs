//! The subset of the Yjs v1 encoding that simulated tabs need.
//!
//! Each edit inserts one word into the text `t`, under a Yjs client id of its own. A document is
//! therefore a set of edits, and merging is their union.

use std::collections::BTreeSet;

/// A document or update, as the client ids of its edits.
pub type Edits = BTreeSet<u64>;

/// Starts a message that has a state vector, and asks for the edits that it lacks.
pub const SYNC_REQUEST: [u8; 2] = [0, 0];
/// Starts the response to a [`SYNC_REQUEST`].
pub const SYNC_RESPONSE: [u8; 2] = [0, 1];
/// Starts a message with new edits.
pub const UPDATE: [u8; 2] = [0, 2];

/// Clock 0, a string without neighbours, and its parent, the root `t`.
const INSERTION_HEADER: [u8; 5] = [0, 4, 1, 1, b't'];

fn word(edit: u64) -> String {
    format!("{edit} ")
}

/// Encodes a message of the `y-websocket` protocol.
pub fn encode_message(kind: [u8; 2], payload: &[u8]) -> Vec<u8> {
    [&kind[..], &encode_number(payload.len() as u64), payload].concat()
}

/// Returns the kind and the payload of a sync message, or `None` for any other message.
pub fn decode_message(message: &[u8]) -> Option<([u8; 2], &[u8])> {
    let (kind @ [0, _], mut payload) = message.split_first_chunk()? else { return None };
    let len = take_number(&mut payload);
    assert_eq!(len, payload.len() as u64, "a message has the wrong length");
    Some((*kind, payload))
}

/// Encodes an update without deletions.
pub fn encode_update(edits: &Edits) -> Vec<u8> {
    let mut update = encode_number(edits.len() as u64);
    for &edit in edits.iter().rev() {
        update.extend([vec![1], encode_number(edit), encode_insertion(edit)].concat());
    }
    update.push(0);
    update
}

/// Decodes an update. Panics unless it consists of intact edits.
pub fn decode_update(mut input: &[u8]) -> Edits {
    let edits = Edits::from_iter((0..take_number(&mut input)).map(|_| {
        assert_eq!(take_number(&mut input), 1, "a client has one insertion");
        let edit = take_number(&mut input);
        input = input.strip_prefix(&encode_insertion(edit)[..]).expect("the edit is intact");
        edit
    }));
    assert_eq!(input, [0], "nothing was deleted");
    edits
}

/// Encodes the state vector of a document.
pub fn encode_state_vector(edits: &Edits) -> Vec<u8> {
    let clocks = edits.iter().rev().flat_map(|&edit| [edit, word(edit).len() as u64]);
    [edits.len() as u64].into_iter().chain(clocks).flat_map(encode_number).collect()
}

/// Returns the edits that a state vector covers.
pub fn decode_state_vector(mut input: &[u8]) -> Edits {
    Edits::from_iter((0..take_number(&mut input)).map(|_| {
        let (edit, clock) = (take_number(&mut input), take_number(&mut input));
        assert_eq!(clock, word(edit).len() as u64, "edit {edit} is incomplete");
        edit
    }))
}

fn encode_insertion(edit: u64) -> Vec<u8> {
    let word = word(edit);
    [&INSERTION_HEADER[..], &encode_number(word.len() as u64), word.as_bytes()].concat()
}

fn encode_number(number: u64) -> Vec<u8> {
    match number {
        ..0x80 => vec![number as u8],
        _ => [vec![number as u8 | 0x80], encode_number(number >> 7)].concat(),
    }
}

fn take_number(input: &mut &[u8]) -> u64 {
    let byte = u64::from(*input.split_off_first().expect("the number is complete"));
    if byte < 0x80 { byte } else { byte & 0x7f | take_number(input) << 7 }
}
