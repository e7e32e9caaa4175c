//! Recognizes the updates that typing produces, so that they need no module call before they are relayed.
//!
//! Guarantees: the `yjs` module accepts every update that is recognized here.

use bytes::Bytes;

use crate::frames::take_number;

/// The first byte of a string that has a left neighbour, a right neighbour, or both.
const STRING_KINDS: [u8; 3] = [0x84, 0x44, 0xc4];

/// Returns whether an update inserts one string beside existing text, or deletes one range.
pub fn is_keystroke(update: &Bytes) -> bool {
    let rest = match update[..] {
        [1, 1, ..] => insertion(update.slice(2..)),
        [0, 1, ..] => deletion(update.slice(2..)),
        _ => None,
    };
    rest.is_some()
}

/// Reads a number of at most four bytes, so that the sum of two fits in 31 bits.
fn take_clock(input: &mut Bytes) -> Option<u64> {
    let len = input.len();
    take_number(input).filter(|_| len - input.len() <= 4)
}

fn insertion(mut input: Bytes) -> Option<()> {
    let (client, clock) = (take_number(&mut input)?, take_clock(&mut input)?);
    let kind = *input.first().filter(|kind| STRING_KINDS.contains(kind))?;
    input = input.slice(1..);
    for _ in 0..(kind >> 6).count_ones() {
        let (origin_client, origin_clock) = (take_number(&mut input)?, take_clock(&mut input)?);
        (origin_client != client || origin_clock < clock).then_some(())?;
    }
    let len = take_clock(&mut input)? as usize;
    let (text, deletions) = input.split_at_checked(len)?;
    (len > 0 && str::from_utf8(text).is_ok() && deletions == [0]).then_some(())
}

fn deletion(mut input: Bytes) -> Option<()> {
    take_number(&mut input)?;
    let (range_count, _start, len) =
        (take_clock(&mut input)?, take_clock(&mut input)?, take_clock(&mut input)?);
    (range_count == 1 && len > 0 && input.is_empty()).then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_insertions_and_deletions_are_recognized() {
        let (insertion, deletion) =
            (&[1, 1, 7, 3, 0xc4, 7, 2, 9, 5, 1, b'x', 0][..], &[0, 1, 7, 1, 4, 2][..]);
        for update in [insertion, deletion] {
            assert!(is_keystroke(&update.to_vec().into()));
            assert!(!is_keystroke(&[update, &[0]].concat().into()));
            assert!((0..update.len()).all(|len| !is_keystroke(&update[..len].to_vec().into())));
        }
        // An origin that is not older than the item, invalid UTF-8, and an empty range.
        for (update, index, byte) in [(insertion, 6, 3), (insertion, 10, 0xff), (deletion, 5, 0)] {
            let mut update = update.to_vec();
            update[index] = byte;
            assert!(!is_keystroke(&update.into()));
        }
    }
}
