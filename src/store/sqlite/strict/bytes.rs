//! On-disk encoding of strict-table data.
//!
//! Layout: a one-byte [format version](format), a four-byte little-endian CRC32C, and the
//! postcard-encoded value. The checksum covers a context (the item key or log position), the
//! version and the value, so it also detects a value stored under the wrong key.
//!
//! Guarantees: every version ever written stays readable. A value is written in the oldest version
//! that can represent it. A value from a newer release is not reported as corrupt.

use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::format;
use crate::protocol::id::ItemKey;
use crate::protocol::strict::request::{Item, Version};
use crate::row::Damage;

/// The format version that introduced strict tables.
const FIRST: u32 = 5;
/// Size of the header: format version and checksum.
const HEADER_BYTES: usize = 5;

fn checksum(about: &[u8], version: u8, value: &[u8]) -> u32 {
    let sum = crc32c::crc32c(about);
    let sum = crc32c::crc32c_append(sum, &[version]);
    crc32c::crc32c_append(sum, value)
}

/// Encodes a value with its header, replacing the contents of `buffer`. `context` is checksummed
/// but not stored.
pub fn encode<T: Serialize>(about: &[u8], value: &T, buffer: &mut Vec<u8>) {
    let mut version = FIRST;
    loop {
        buffer.clear();
        buffer.extend_from_slice(&[version as u8, 0, 0, 0, 0]);
        let written = format::in_version(version, || {
            let encoded = postcard::to_extend(value, std::mem::take(buffer));
            *buffer = encoded.expect("what is kept encodes into memory");
        });
        match written {
            Ok(()) => break,
            Err(newer) => version = newer.since,
        }
    }
    let sum = checksum(about, buffer[0], &buffer[HEADER_BYTES..]);
    buffer[1..HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
}

/// Verifies the checksum and decodes a value written by [`encode`] with the same `context`.
pub fn decode<T: DeserializeOwned>(about: &[u8], bytes: &[u8]) -> Result<T, Damage> {
    let Some((&[version, a, b, c, d], value)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(Damage::Short(bytes.len()));
    };
    let found = u32::from_le_bytes([a, b, c, d]);
    let wanted = checksum(about, version, value);
    if found != wanted {
        return Err(Damage::Checksum { found, wanted });
    }
    match u32::from(version) {
        0..FIRST => Err(Damage::Version(version)),
        newer if newer > format::NEWEST => Err(Damage::Newer(version)),
        known => Ok(format::decode(value, known)?),
    }
}

/// On-disk field order of an [`Item`], with the value last.
#[derive(Serialize)]
struct Stored<'a> {
    version: Version,
    ends_us: Option<u64>,
    written_us: u64,
    content_type: &'a str,
    state: &'a Option<Bytes>,
    value: &'a Bytes,
}

#[derive(Deserialize)]
struct Found {
    version: Version,
    ends_us: Option<u64>,
    written_us: u64,
    content_type: Arc<str>,
    state: Option<Bytes>,
    value: Bytes,
}

/// Encodes a strict-table item into `buffer`, with a checksum that also covers its key.
pub fn encode_item(key: &ItemKey, item: &Item, buffer: &mut Vec<u8>) {
    let stored = Stored {
        version: item.version,
        ends_us: item.ends_us,
        written_us: item.written_us,
        content_type: &item.content_type,
        state: &item.state,
        value: &item.value,
    };
    encode(key.as_bytes(), &stored, buffer);
}

/// Decodes the stored row of the strict-table item `key`.
pub fn decode_item(key: &ItemKey, bytes: &[u8]) -> Result<Item, Damage> {
    let found: Found = decode(key.as_bytes(), bytes)?;
    Ok(Item {
        version: found.version,
        value: found.value,
        content_type: found.content_type,
        ends_us: found.ends_us,
        written_us: found.written_us,
        state: found.state,
    })
}
