//! Checks that the fuel and memory of a `yjs` merge are proportional to the number of blocks.

use bytes::Bytes;

use super::Build;
use crate::wasm::thread_fuel_consumed;

/// The number of edits in each case: enough for a quadratic cost to exceed the bounds.
const EDITS: u32 = 10_000;
const MAX_FUEL_PER_EDIT: u64 = 10_000;
const MAX_MEMORY_BYTES: u64 = 6 << 20;

// An update is written as a list of varints, except that a block starts with one raw byte.
const STRING: u8 = 4;
const SHARED_TYPE: u8 = 7;
const VALUES: u8 = 8;
const HAS_KEY: u8 = 0x20;
const HAS_RIGHT_ORIGIN: u8 = 0x40;
const HAS_ORIGIN: u8 = 0x80;
/// The letter `x` in a string, and the value `true` in an array.
const X: u32 = 120;
/// The position of the first block in the root named `x`.
const ROOT: &[u32] = &[1, 1, X];

fn varints(numbers: &[u32]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut number in numbers.iter().copied() {
        while number >= 0x80 {
            bytes.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        bytes.push(number.to_le_bytes()[0]);
    }
    bytes
}

fn block(info: u8, position: &[u32], content: &[u32]) -> Vec<u8> {
    [vec![info], varints(position), varints(content)].concat()
}

/// Returns an update with the first `count` blocks of a client.
fn insertions(client: u32, count: u32, block_at: impl Fn(u32) -> Vec<u8>) -> Bytes {
    let blocks = (0..count).flat_map(block_at);
    varints(&[1, count, client, 0]).into_iter().chain(blocks).chain([0]).collect()
}

/// Returns an update in which client 1 inserts each element next to its previous one.
fn chain(kind: u8, side: u8) -> Bytes {
    insertions(1, EDITS, |clock| match clock {
        0 => block(kind, ROOT, &[1, X]),
        _ => block(kind | side, &[1, clock - 1], &[1, X]),
    })
}

/// Returns an update in which client 1 inserts `len` elements as one block.
fn paste(kind: u8, len: u32) -> Bytes {
    insertions(1, 1, |_| block(kind, ROOT, &[vec![len], vec![X; len as usize]].concat()))
}

/// Returns an update that deletes every tenth element of client 1, `count` times.
fn deletions(count: u32) -> Bytes {
    let ranges = (0..count).flat_map(|index| varints(&[10 * index, 1]));
    varints(&[0, 1, 1, count]).into_iter().chain(ranges).collect()
}

#[test]
fn merge_cost_is_linear() {
    let build = Build::latest("yjs");
    let merge = |case: &str, updates: &[Bytes]| {
        let before = thread_fuel_consumed();
        let state = build.fold(&Vec::from_iter(updates.iter().cloned().map(Some)));
        let (fuel, (_, memory)) = (thread_fuel_consumed() - before, build.module.peak_usage());
        assert!(fuel <= MAX_FUEL_PER_EDIT * u64::from(EDITS), "{case} took {fuel} fuel");
        assert!(memory <= MAX_MEMORY_BYTES, "{case} took {memory} bytes of memory");
        state.expect("the updates are valid").expect("a state")
    };

    for kind in [STRING, VALUES] {
        assert_eq!(merge("appends", &[chain(kind, HAS_ORIGIN)]), paste(kind, EDITS));
        merge("prepends", &[chain(kind, HAS_RIGHT_ORIGIN)]);
        merge("scattered deletions", &[paste(kind, 10 * EDITS), deletions(EDITS)]);
        let scattered = insertions(2, EDITS, |clock| {
            block(kind | HAS_ORIGIN | HAS_RIGHT_ORIGIN, &[1, clock, 1, clock + 1], &[1, X])
        });
        merge("scattered insertions", &[paste(kind, 10 * EDITS), scattered]);
    }

    let entry = block(VALUES | HAS_KEY, &[ROOT, &[1, X]].concat(), &[1, X]);
    let writers = (0..EDITS).map(|client| insertions(client, 1, |_| entry.clone()));
    merge("many writers of one key", &Vec::from_iter(writers));

    let nested_arrays = insertions(1, EDITS, |clock| match clock {
        0 => block(SHARED_TYPE, ROOT, &[0]),
        _ => block(SHARED_TYPE, &[0, 1, clock - 1], &[0]),
    });
    assert!(merge("deleting nested arrays", &[nested_arrays, deletions(1)]).len() < 30);
}
