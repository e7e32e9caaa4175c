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
//! With default settings, an issued token has at most [`MAX_ISSUED_CHARS`], and covers no write
//! that its context does not.
//!
//! Tokens are neither encrypted nor authenticated. Forging one allows nothing beyond normal write
//! access.

use std::borrow::Cow;
use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::context::{Context, MAX_CLOUD_DOTS};
use crate::dot::Actor;
use crate::id::ItemKey;
use crate::idempotency::MAX_IDEMPOTENCY_KEYS;
use crate::sha256;
use crate::siblings::SiblingSet;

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

/// The length to which tokens are shortened, so that all headers of a response fit the 4 kB buffer of
/// a proxy. A context with 20 actors and 16 idempotency keys takes about 1,500 characters.
pub const MAX_ISSUED_CHARS: usize = 1_900;

/// Maximum length of a token in a request. It allows the largest `max_actors`, and the tokens of
/// earlier releases.
pub const MAX_TOKEN_CHARS: usize = 64 << 10;

fn hash_key(key: &ItemKey) -> [u8; KEY_HASH_BYTES] {
    let mut key_hash = [0; KEY_HASH_BYTES];
    key_hash.copy_from_slice(&sha256::hash(key.as_bytes())[..KEY_HASH_BYTES]);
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
    let mut heap_buffer = vec![0; HEADER_BYTES];
    postcard::to_extend(context, &mut heap_buffer).expect("a context encodes into memory");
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

/// Returns the length of a context's token.
fn token_chars(context: &Context) -> usize {
    let size = postcard::serialized_size(context);
    ((HEADER_BYTES + size.expect("a context has a size")) * 4).div_ceil(3)
}

/// Returns whether a context's token fits [`MAX_ISSUED_CHARS`], based on a cheap upper bound.
fn is_surely_short(context: &Context) -> bool {
    (HEADER_BYTES + context.max_encoded_bytes()) * 4 <= MAX_ISSUED_CHARS * 3
}

/// Drops the oldest entries for which `may_drop` returns true, until the token fits
/// [`MAX_ISSUED_CHARS`].
fn drop_oldest(context: &mut Context, may_drop: impl Fn(Actor) -> bool) {
    let candidates = context.iter().filter(|(actor, _)| may_drop(*actor));
    let mut candidates = Vec::from_iter(candidates.map(|(actor, entry)| (entry.newest_us, actor)));
    candidates.sort_unstable();
    let without_oldest = |count: usize| {
        let dropped = BTreeSet::from_iter(candidates[..count].iter().map(|(_, actor)| *actor));
        let mut shortened = context.clone();
        shortened.retain(|actor| !dropped.contains(&actor));
        shortened
    };
    let counts = Vec::from_iter(0..candidates.len());
    let count =
        counts.partition_point(|count| token_chars(&without_oldest(*count)) > MAX_ISSUED_CHARS);
    *context = without_oldest(count);
}

/// Returns the length of the shortest token that covers all writes in `context`.
pub fn min_token_chars(context: &Context) -> usize {
    let mut context = context.clone();
    context.retain(|actor| !actor.is_idempotency_key());
    token_chars(&context)
}

/// Returns a context with a short token for a client that replaces or deletes these siblings, or
/// `None` if their own context will do.
///
/// It omits superseded writes, which the replicas remember themselves. If that is not enough, it
/// omits the oldest siblings, which then survive one more write.
pub fn shortened_context(set: &SiblingSet) -> Option<Context> {
    if is_surely_short(set.context()) || min_token_chars(set.context()) <= MAX_ISSUED_CHARS {
        return None;
    }
    let mut context = set.context().clone();
    context.retain(|actor| !actor.is_idempotency_key());
    context.truncate_dot_clouds(1, |dot| set.is_live(dot));
    drop_oldest(&mut context, |actor| set.siblings().all(|(dot, _)| dot.actor != actor));
    drop_oldest(&mut context, |_| true);
    Some(context)
}

/// Returns the token for a read that has returned these siblings unmerged.
pub fn encode_for_siblings(key: &ItemKey, set: &SiblingSet) -> String {
    encode_for_read(key, shortened_context(set).as_ref().unwrap_or(set.context()))
}

/// Encodes the token for a read response and passes it to `consume`.
///
/// The token covers every write in `context`, because edits and `clear` rely on that, unless no
/// request could carry it. A long one omits old idempotency keys, which matter only to a second
/// attempt of a write that the replicas have forgotten too.
pub fn with_read_token<T>(key: &ItemKey, context: &Context, consume: impl Fn(&[u8]) -> T) -> T {
    let consume_if_short = |token: &[u8]| (token.len() <= MAX_ISSUED_CHARS).then(|| consume(token));
    with_encoded_token(key, context, consume_if_short).unwrap_or_else(|| {
        let mut context = context.clone();
        drop_oldest(&mut context, Actor::is_idempotency_key);
        if token_chars(&context) > MAX_TOKEN_CHARS {
            context.truncate_dot_clouds(MAX_CLOUD_DOTS, |_| false);
        }
        with_encoded_token(key, &context, &consume)
    })
}

/// Encodes the token for the response to a put or a delete, and passes it to `consume`.
///
/// The write has superseded everything else in `context`, so the token needs only its newest dot and
/// idempotency key. Recent ones help a replica that has missed the write.
pub fn with_write_token<T>(
    key: &ItemKey,
    context: &Context,
    consume: impl FnOnce(&[u8]) -> T,
) -> T {
    if context.len() <= MAX_IDEMPOTENCY_KEYS && is_surely_short(context) {
        return with_encoded_token(key, context, consume);
    }
    let mut context = context.clone();
    context.truncate(usize::MAX, |_| false);
    context.truncate_dot_clouds(MAX_CLOUD_DOTS, |_| false);
    if token_chars(&context) > MAX_ISSUED_CHARS {
        drop_oldest(&mut context, |_| true);
    }
    with_encoded_token(key, &context, consume)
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
        None => postcard::to_vec(&context).is_ok_and(|reencoded| reencoded == encoded_context),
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
    use crate::dot::{Dot, Epoch};
    use crate::id::{NodeId, TableId};
    use crate::idempotency::IdempotencyRecord;
    use crate::siblings::Version;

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

    /// Returns the dot and the idempotency key of a write by a node that has restarted before it.
    fn keyed_write(number: u64) -> (Dot, Dot, u64) {
        let actor = Actor { node: NodeId(1), epoch: Epoch(number) };
        let key = IdempotencyRecord::from_hashes(number, u64::MAX - number);
        (Dot { actor, counter: 1 }, key.dot(), (1 << 51) + number)
    }

    #[test]
    fn write_token_of_any_history_is_short_and_covers_the_last_write() {
        let (key, mut context) = (key(1, b"a"), Context::new());
        for number in 1..1_000 {
            let (dot, key_dot, written_at_us) = keyed_write(number);
            context.add(dot, written_at_us);
            context.add(key_dot, written_at_us);
            let token = encode_for_write(&key, &context);
            assert!(token.len() <= MAX_ISSUED_CHARS, "{} after {number} writes", token.len());
            let issued = decode(&key, &token).unwrap();
            assert!(issued.covers(dot) && issued.covers(key_dot));
            assert!(!context.clone().join(&issued), "it covers nothing else");
        }
    }

    #[test]
    fn short_tokens_resolve_any_siblings() {
        let (key, mut set) = (key(1, b"a"), SiblingSet::new());
        let mut write = |number: u64, context: &Context| {
            let (dot, key_dot, written_at_us) = keyed_write(number);
            let version = Version::new(Some("value".into()), "".into(), written_at_us);
            set.put(context, dot, Version { origin_dot: Some(key_dot), ..version });
            let token = encode_for_siblings(&key, &set);
            assert!(token.len() <= MAX_ISSUED_CHARS, "{} after {number} writes", token.len());
            (decode(&key, &token).unwrap(), set.len())
        };
        let (context, _) = (1..=100).map(|number| write(number, &Context::new())).last().unwrap();
        let (context, sibling_count) = write(101, &context);
        assert!(sibling_count < 50, "{sibling_count}");
        assert_eq!(write(102, &context).1, 1);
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
