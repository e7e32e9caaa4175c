//! Compares and copies byte strings a word at a time.
//!
//! In WebAssembly, the standard library compares slices byte by byte, and every copy of a variable
//! length is a call into the host. Both dominate a loop over short keys.

use std::cmp::Ordering;
use std::mem::MaybeUninit;

/// Returns the eight bytes at `offset` as a little-endian word.
#[inline(always)]
pub(crate) fn word_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(*bytes[offset..].first_chunk().expect("eight bytes remain"))
}

/// Returns the length of the longest common prefix.
#[inline]
pub(crate) fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let length = one.len().min(other.len());
    let (one, other) = (&one[..length], &other[..length]);
    if length < 8 {
        return (0..length).find(|&at| one[at] != other[at]).unwrap_or(length);
    }
    let (ours, theirs) = (one.as_chunks::<8>().0, other.as_chunks::<8>().0);
    for (index, (ours, theirs)) in ours.iter().zip(theirs).enumerate() {
        let difference = u64::from_le_bytes(*ours) ^ u64::from_le_bytes(*theirs);
        if difference != 0 {
            return index * 8 + difference.trailing_zeros() as usize / 8;
        }
    }
    // The last word overlaps the previous one.
    let difference = word_at(one, length - 8) ^ word_at(other, length - 8);
    length - 8 + difference.trailing_zeros() as usize / 8
}

/// Compares two byte strings lexicographically, like [`Ord::cmp`].
#[inline(always)]
pub fn compare(one: &[u8], other: &[u8]) -> Ordering {
    let length = one.len().min(other.len());
    if !(8..=40).contains(&length) {
        return compare_any(one, other);
    }
    // The compiler unrolls the loop, so that typical keys need no counter.
    let words = |at| (word_at(&one[..length], at), word_at(&other[..length], at));
    let (ours, theirs) = 'differing: {
        for index in 0..4 {
            if length <= index * 8 + 8 {
                break;
            }
            let (ours, theirs) = words(index * 8);
            if ours != theirs {
                break 'differing (ours, theirs);
            }
        }
        match words(length - 8) {
            (ours, theirs) if ours == theirs => return one.len().cmp(&other.len()),
            last => last,
        }
    };
    let first_difference = 0xff << ((ours ^ theirs).trailing_zeros() & 56);
    if ours & first_difference < theirs & first_difference {
        Ordering::Less
    } else {
        Ordering::Greater
    }
}

#[inline(never)]
fn compare_any(one: &[u8], other: &[u8]) -> Ordering {
    let at = common_prefix(one, other);
    match (one.get(at), other.get(at)) {
        (Some(ours), Some(theirs)) if ours < theirs => Ordering::Less,
        (None, Some(_)) => Ordering::Less,
        (Some(_), _) => Ordering::Greater,
        (None, None) => Ordering::Equal,
    }
}

/// Appends `bytes`, like [`Vec::extend_from_slice`].
#[inline(always)]
pub fn append(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len());
    let new_len = out.len() + bytes.len();
    let target = &mut out.spare_capacity_mut()[..bytes.len()];
    match bytes.len() {
        16..=32 => copy_ends::<16>(target, bytes),
        8..16 => copy_ends::<8>(target, bytes),
        4..8 => copy_ends::<4>(target, bytes),
        _ => {
            target.write_copy_of_slice(bytes);
        }
    }
    // SAFETY: every branch has initialized all of `target`.
    unsafe { out.set_len(new_len) };
}

/// Copies the first and the last `N` bytes, which cover any length from `N` to `2 * N`.
#[inline(always)]
fn copy_ends<const N: usize>(target: &mut [MaybeUninit<u8>], bytes: &[u8]) {
    let tail = bytes.len() - N;
    target[..N].write_copy_of_slice(&bytes[..N]);
    target[tail..].write_copy_of_slice(&bytes[tail..]);
}

/// Returns a hash that is the same in every release, so that states may depend on it. It does not
/// resist deliberate collisions.
pub fn hash(seed: u64, bytes: &[u8]) -> u64 {
    let mix = |state: u64, word: u64| {
        let product = (state ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (product ^ product >> 32).wrapping_mul(0xbf58_476d_1ce4_e5b9).rotate_left(32)
    };
    let (words, rest) = bytes.as_chunks::<8>();
    let state = words
        .iter()
        .fold(mix(seed, bytes.len() as u64), |state, word| mix(state, u64::from_le_bytes(*word)));
    mix(state, rest.iter().fold(1, |word, byte| word << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_the_standard_library_at_every_length_and_position() {
        for length in 0..60 {
            let one = Vec::from_iter(100..100 + length);
            let mut out = vec![7];
            append(&mut out, &one);
            assert_eq!(out, [&[7], &one[..]].concat());
            for at in 0..one.len() {
                for byte in [0, one[at], 255] {
                    let mut other = one.clone();
                    other[at] = byte;
                    for other in [&other[..], &other[..at], &other[..=at]] {
                        assert_eq!(compare(&one, other), one[..].cmp(other));
                        assert_eq!(compare(other, &one), other.cmp(&one));
                    }
                }
            }
        }
    }
}
