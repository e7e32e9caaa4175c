//! Context tokens: the encoding of a causal context in the `Kinfold-Context` header.
//!
//! ```text
//! ┌─────────┬──────────┬──────────┬─────────────────────────┐
//! │ version │ crc32c   │ key hash │ context                 │
//! │ 1 byte  │ 4, BE    │ 8 bytes  │ postcard                │   base64url, no padding
//! └─────────┴──────────┴──────────┴─────────────────────────┘
//! ```
//!
//! The checksum covers all other fields. The key hash is a truncated SHA-256 of the [`ItemKey`].
//! That includes the table id, so a token from a dropped table is invalid in a new table of the
//! same name.
//!
//! Guarantees: a token that is truncated, modified or from another item is rejected. The encoding
//! is canonical. Decoding never panics, and allocates at most a small multiple of the input size.
//!
//! Tokens are neither encrypted nor authenticated. Forging one allows nothing beyond normal write
//! access.

use std::borrow::Cow;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use crate::context::Context;
use crate::id::ItemKey;

/// Version of the token format.
const VERSION: u8 = 1;
/// Offset of the first byte after the checksum.
const CHECKSUM_END: usize = 1 + 4;
/// Size of the header: version, checksum and key hash.
const HEADER_BYTES: usize = CHECKSUM_END + KEY_HASH_BYTES;
/// Size of the truncated item key hash in a context token; large enough to detect a token that is
/// accidentally used for another item.
const KEY_HASH_BYTES: usize = 8;

/// Tokens up to this size are built on the stack. A context with three actors takes about 100
/// bytes.
const STACK_BUFFER_BYTES: usize = 255;
/// Number of base64 characters needed to encode [`STACK_BUFFER_BYTES`] bytes.
const STACK_BUFFER_CHARS: usize = STACK_BUFFER_BYTES.div_ceil(3) * 4;

/// Maximum size of each actor's dot cloud in the token that a write returns.
///
/// A client that reuses the token of its last write, interleaved with other writers, accumulates
/// one dot per write. All but the last few are long superseded. Dropping one can leave an extra
/// sibling, but never loses a write.
pub const MAX_TOKEN_CLOUD_DOTS: usize = 64;

/// Maximum token length, so that a token fits in a request header. 20 actors with small dot clouds
/// take about 1 KiB, and 100 siblings from different actors about 4 KiB.
pub const MAX_TOKEN_CHARS: usize = 64 << 10;

fn hash_key(key: &ItemKey) -> [u8; KEY_HASH_BYTES] {
    let mut key_hash = [0; KEY_HASH_BYTES];
    key_hash.copy_from_slice(&Sha256::digest(key.as_bytes())[..KEY_HASH_BYTES]);
    key_hash
}

/// Computes the checksum over the version byte and `payload` (key hash and context).
fn checksum(payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&[VERSION]), payload)
}

/// Encodes a token and passes its base64 text to `consume`. Does not allocate for typical sizes.
fn with_encoded_token<T>(key: &ItemKey, context: &Context, consume: impl FnOnce(&[u8]) -> T) -> T {
    let mut stack_buffer = [0; STACK_BUFFER_BYTES];
    // Write the header last, since its checksum covers the context.
    if let Ok(encoded) = postcard::to_slice(context, &mut stack_buffer[HEADER_BYTES..]) {
        let length = HEADER_BYTES + encoded.len();
        write_header(key, &mut stack_buffer[..length]);
        let mut text = [0; STACK_BUFFER_CHARS];
        let text_len = URL_SAFE_NO_PAD.encode_slice(&stack_buffer[..length], &mut text);
        return consume(&text[..text_len.expect("the buffer fits the longest encoding")]);
    }
    let heap_buffer = vec![0; HEADER_BYTES];
    let mut heap_buffer =
        postcard::to_extend(context, heap_buffer).expect("a context encodes into memory");
    write_header(key, &mut heap_buffer);
    consume(URL_SAFE_NO_PAD.encode(heap_buffer).as_bytes())
}

/// Fills in the header of a token whose context is already encoded.
fn write_header(key: &ItemKey, token: &mut [u8]) {
    token[0] = VERSION;
    token[CHECKSUM_END..HEADER_BYTES].copy_from_slice(&hash_key(key));
    let crc = checksum(&token[CHECKSUM_END..]);
    token[1..CHECKSUM_END].copy_from_slice(&crc.to_be_bytes());
}

/// Encodes the causal context token for a read response and passes the token to `consume`. Drops
/// the oldest out-of-order write counters only if the token would exceed [`MAX_TOKEN_CHARS`].
pub fn with_read_token<T>(key: &ItemKey, context: &Context, consume: impl Fn(&[u8]) -> T) -> T {
    let consume_if_fits = |token: &[u8]| (token.len() <= MAX_TOKEN_CHARS).then(|| consume(token));
    with_encoded_token(key, context, consume_if_fits)
        .unwrap_or_else(|| with_write_token(key, context, consume))
}

/// Encodes the causal context token for a write response and passes the token to `consume`. Keeps
/// at most [`MAX_TOKEN_CLOUD_DOTS`] out-of-order write counters per actor.
pub fn with_write_token<T>(
    key: &ItemKey,
    context: &Context,
    consume: impl FnOnce(&[u8]) -> T,
) -> T {
    if context.iter().all(|(_, counters)| counters.dot_cloud.len() <= MAX_TOKEN_CLOUD_DOTS) {
        return with_encoded_token(key, context, consume);
    }
    let mut truncated_context = context.clone();
    truncated_context.truncate_dot_clouds(MAX_TOKEN_CLOUD_DOTS);
    with_encoded_token(key, &truncated_context, consume)
}

fn token_to_string(token: &[u8]) -> String {
    String::from_utf8(token.to_vec()).expect("base64url is ASCII")
}

/// Returns the context token for a read response.
pub fn encode_for_read(key: &ItemKey, context: &Context) -> String {
    with_read_token(key, context, token_to_string)
}

/// Returns the context token for a write response.
pub fn encode_for_write(key: &ItemKey, context: &Context) -> String {
    with_write_token(key, context, token_to_string)
}

/// Decodes a context token for item `key`, or returns the reason why it is invalid.
pub fn decode(key: &ItemKey, token: &str) -> Result<Context, &'static str> {
    if token.len() > MAX_TOKEN_CHARS {
        return Err("the token is too long");
    }
    let mut stack_buffer = [0; STACK_BUFFER_BYTES];
    let bytes = match URL_SAFE_NO_PAD.decode_slice(token, &mut stack_buffer) {
        Ok(length) => Cow::Borrowed(&stack_buffer[..length]),
        // Retry on the heap, in case the token is valid but too long for the stack buffer.
        Err(_) => URL_SAFE_NO_PAD
            .decode(token)
            .map(Cow::Owned)
            .map_err(|_| "the token is not base64url without padding")?,
    };
    if bytes.len() < HEADER_BYTES {
        return Err("the token is too short");
    }
    let (header, encoded_context) = bytes.split_at(HEADER_BYTES);
    let (version, crc, key_hash) = (header[0], &header[1..CHECKSUM_END], &header[CHECKSUM_END..]);
    if version != VERSION {
        return Err("the token has an unknown format version");
    }
    if crc != checksum(&bytes[CHECKSUM_END..]).to_be_bytes() {
        return Err("the token's checksum does not match: it was truncated or modified");
    }
    if key_hash != hash_key(key) {
        return Err("the token belongs to another item");
    }
    let (context, trailing_bytes) = postcard::take_from_bytes::<Context>(encoded_context)
        .map_err(|_| "the token does not hold a context")?;
    // Varints have overlong encodings. Re-encode the context to accept only the canonical one.
    let mut reencoded = [0; STACK_BUFFER_BYTES];
    let is_canonical = match reencoded.get_mut(..encoded_context.len()) {
        Some(reencoded) => postcard::to_slice(&context, reencoded)
            .is_ok_and(|reencoded| reencoded == encoded_context),
        None => postcard::to_stdvec(&context).is_ok_and(|reencoded| reencoded == encoded_context),
    };
    if !trailing_bytes.is_empty() || !is_canonical || !context.is_well_formed() {
        return Err("the token does not hold a context that a node issued");
    }
    Ok(context)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::dot::{Actor, Dot, Epoch};
    use crate::id::{NodeId, TableId};

    fn key(table: u64, name: &[u8]) -> ItemKey {
        ItemKey::new(TableId(table), name, None)
    }

    fn context(dots: &[(u64, u64)]) -> Context {
        let mut context = Context::new();
        for &(node, counter) in dots {
            let actor = Actor { node: NodeId(node), epoch: Epoch(node * 3) };
            context.add(Dot { actor, counter }, counter * 7);
        }
        context
    }

    fn dots() -> impl Strategy<Value = Vec<(u64, u64)>> {
        prop::collection::vec((0u64..5, 1u64..90), 0..40)
    }

    proptest! {
        #[test]
        fn token_round_trips_only_for_its_item(dots in dots()) {
            let context = context(&dots);
            let token = encode_for_read(&key(1, b"a"), &context);
            prop_assert_eq!(decode(&key(1, b"a"), &token), Ok(context));
            for other_key in [key(1, b"b"), key(2, b"a")] {
                prop_assert!(decode(&other_key, &token).is_err());
            }
            let with_sort_key = ItemKey::new(TableId(1), b"a", Some(b"x"));
            prop_assert!(decode(&with_sort_key, &token).is_err());
        }

        #[test]
        fn arbitrary_text_is_rejected(text in "[A-Za-z0-9_-]{0,200}|\\PC{0,40}") {
            prop_assert!(decode(&key(1, b"a"), &text).is_err());
        }

        #[test]
        fn arbitrary_payload_with_valid_checksum_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let key_hash = hash_key(&key(1, b"a"));
            let mut token = vec![VERSION];
            token.extend_from_slice(&checksum(&[&key_hash, &bytes[..]].concat()).to_be_bytes());
            token.extend_from_slice(&key_hash);
            token.extend_from_slice(&bytes);
            if let Ok(context) = decode(&key(1, b"a"), &URL_SAFE_NO_PAD.encode(&token)) {
                prop_assert!(context.is_well_formed());
                prop_assert_eq!(encode_for_read(&key(1, b"a"), &context), URL_SAFE_NO_PAD.encode(&token));
            }
        }

        #[test]
        fn modified_or_truncated_token_is_rejected(dots in dots(), index in any::<prop::sample::Index>(), other in "[A-Za-z0-9_=+/ -]") {
            let token = encode_for_read(&key(1, b"a"), &context(&dots));
            let index = index.index(token.len());
            prop_assume!(token[index..=index] != other);
            let mut changed = token.clone();
            changed.replace_range(index..=index, &other);
            prop_assert!(decode(&key(1, b"a"), &changed).is_err());
            prop_assert!(decode(&key(1, b"a"), &token[..index]).is_err());
        }
    }

    #[test]
    fn tokens_round_trip_on_stack_and_heap() {
        let key = key(1, b"a");
        let mut lengths = std::collections::BTreeSet::new();
        for actors in 0..60 {
            let dots: Vec<(u64, u64)> = (0..actors).map(|actor| (actor, 1 + actor)).collect();
            let context = context(&dots);
            let token = encode_for_read(&key, &context);
            assert_eq!(encode_for_write(&key, &context), token);
            assert_eq!(decode(&key, &token), Ok(context));
            lengths.insert(token.len());
        }
        assert!(
            lengths.first() < Some(&STACK_BUFFER_CHARS)
                && lengths.last() > Some(&STACK_BUFFER_CHARS)
        );
    }

    #[test]
    fn non_canonical_encoding_is_rejected() {
        let key = key(1, b"a");
        let key_hash = hash_key(&key);
        let build_token = |context: &[u8]| {
            let mut token = vec![VERSION];
            token.extend_from_slice(&checksum(&[&key_hash, context].concat()).to_be_bytes());
            token.extend_from_slice(&key_hash);
            token.extend_from_slice(context);
            URL_SAFE_NO_PAD.encode(&token)
        };
        assert_eq!(decode(&key, &build_token(&[0])), Ok(Context::new()));
        // Two non-canonical encodings of an empty context: an overlong varint, and a trailing byte.
        assert!(decode(&key, &build_token(&[0x80, 0])).is_err());
        assert!(decode(&key, &build_token(&[0, 0])).is_err());
    }

    #[test]
    fn huge_length_prefix_is_rejected() {
        // A context with a length prefix of 2^63 actors.
        let bytes = [0xff; 9];
        let key_hash = hash_key(&key(1, b"a"));
        let mut token = vec![VERSION];
        token.extend_from_slice(&checksum(&[&key_hash[..], &bytes].concat()).to_be_bytes());
        token.extend_from_slice(&key_hash);
        token.extend_from_slice(&bytes);
        assert!(decode(&key(1, b"a"), &URL_SAFE_NO_PAD.encode(&token)).is_err());
    }

    #[test]
    fn write_token_drops_oldest_dots_of_large_cloud() {
        let even_dots: Vec<(u64, u64)> = (1..=500).map(|n| (1, n * 2)).collect();
        let full_context = context(&even_dots);
        let key = key(1, b"a");
        let truncated_context = decode(&key, &encode_for_write(&key, &full_context)).unwrap();
        let actor = Actor { node: NodeId(1), epoch: Epoch(3) };
        assert!(truncated_context.covers(Dot { actor, counter: 1000 }));
        assert!(!truncated_context.covers(Dot { actor, counter: 2 }));
        assert_eq!(decode(&key, &encode_for_read(&key, &full_context)), Ok(full_context));
    }

    #[test]
    fn read_token_fits_in_header() {
        let even_dots: Vec<(u64, u64)> = (1..=60_000).map(|n| (1, n * 2)).collect();
        let key = key(1, b"a");
        let token = encode_for_read(&key, &context(&even_dots));
        assert!(token.len() <= MAX_TOKEN_CHARS);
        assert!(decode(&key, &token).is_ok());
    }
}
