//! Writes updates and state vectors in the v1 encoding.

use kinfold_reconciler::varint::{put, put_bytes};

use crate::block::{Block, Id, Parent, Position};
use crate::update::Update;
use crate::wire::{
    COLLECTED, DELETED, HAS_KEY, HAS_ORIGIN, HAS_RIGHT_ORIGIN, SKIP, STRING, VALUES,
};

/// What Yjs substitutes for each half of a surrogate pair that it splits.
const REPLACEMENT_CHARACTER: &[u8] = "\u{fffd}".as_bytes();

/// Encodes a state vector.
pub fn state_vector(ids: &[Id]) -> Vec<u8> {
    let mut output = Vec::new();
    put(&mut output, ids.len() as u64);
    ids.iter().rev().for_each(|id| put_id(&mut output, *id));
    output
}

/// Encodes an update.
pub fn update(update: &Update<'_>) -> Vec<u8> {
    let mut output = Vec::new();
    put(&mut output, update.clients().count() as u64);
    update.clients().rev().for_each(|blocks| put_client(&mut output, blocks));

    let clients = || update.deletions.chunk_by(|one, next| one.start.client == next.start.client);
    put(&mut output, clients().count() as u64);
    for ranges in clients() {
        put(&mut output, ranges[0].start.client);
        put(&mut output, ranges.len() as u64);
        for range in ranges {
            put(&mut output, range.start.clock.into());
            put(&mut output, (range.end.clock - range.start.clock).into());
        }
    }
    output
}

fn put_id(output: &mut Vec<u8>, id: Id) {
    put(output, id.client);
    put(output, id.clock.into());
}

/// Writes the blocks of one client, and the gaps between them.
fn put_client(output: &mut Vec<u8>, blocks: &[Block<'_>]) {
    let joined = || blocks.chunk_by(|_, next| next.joins_previous);
    let gap_count = blocks.windows(2).filter(|pair| pair[0].end() != pair[1].id).count();
    put(output, (joined().count() + gap_count) as u64);
    put_id(output, blocks[0].id);
    let mut end = blocks[0].id.clock;
    for parts in joined() {
        let start = parts[0].id.clock;
        if end < start {
            output.push(SKIP);
            put(output, (start - end).into());
        }
        end = parts[parts.len() - 1].end().clock;
        put_header(output, &parts[0]);
        put_content(output, parts, end - start);
    }
}

fn put_header(output: &mut Vec<u8>, block: &Block<'_>) {
    let flag = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
    match block.position {
        Position::Between(left, right) => {
            let origins =
                flag(HAS_ORIGIN, left.is_some()) | flag(HAS_RIGHT_ORIGIN, right.is_some());
            output.push(block.kind | origins | flag(HAS_KEY, block.has_key_flag));
            left.into_iter().chain(right).for_each(|id| put_id(output, id));
        }
        Position::First(parent, key) => {
            output.push(block.kind | flag(HAS_KEY, key.is_some()));
            output.push(matches!(parent, Parent::Root(_)).into());
            match parent {
                Parent::Root(name) => put_bytes(output, name.as_bytes()),
                Parent::Nested(id) => put_id(output, id),
            }
            if let Some(key) = key {
                put_bytes(output, key.as_bytes());
            }
        }
    }
}

/// Writes the concatenated content of `parts`, which have `len` elements in total.
fn put_content(output: &mut Vec<u8>, parts: &[Block<'_>], len: u32) {
    let slices = parts.iter().flat_map(|part| {
        let [before, after] =
            part.lone_surrogates.map(|is_lone| if is_lone { REPLACEMENT_CHARACTER } else { &[] });
        [before, part.content, after]
    });
    match parts[0].kind {
        COLLECTED | DELETED => return put(output, len.into()),
        VALUES => put(output, len.into()),
        STRING => put(output, slices.clone().map(|slice| slice.len() as u64).sum()),
        _ => {}
    }
    slices.for_each(|slice| output.extend_from_slice(slice));
}
