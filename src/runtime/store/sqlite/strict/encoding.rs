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
use kinfold_causality::id::ItemKey;
use kinfold_protocol::format;
use kinfold_strict::request::{Item, Version};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::row::RowDecodeError;

/// The format version that introduced strict tables.
const MIN_FORMAT_VERSION: u32 = 5;
/// Size of the header: format version and checksum.
const HEADER_BYTES: usize = 5;

fn checksum(context: &[u8], version: u8, value: &[u8]) -> u32 {
    let crc = crc32c::crc32c(context);
    let crc = crc32c::crc32c_append(crc, &[version]);
    crc32c::crc32c_append(crc, value)
}

/// Encodes a value with its header, replacing the contents of `buffer`. `context` is checksummed
/// but not stored.
pub fn encode<T: Serialize>(context: &[u8], value: &T, buffer: &mut Vec<u8>) {
    let mut format_version = MIN_FORMAT_VERSION;
    loop {
        buffer.clear();
        buffer.extend_from_slice(&[format_version as u8, 0, 0, 0, 0]);
        let result = format::with_version(format_version, || {
            postcard::to_extend(value, buffer).expect("encoding into a Vec cannot fail");
        });
        match result {
            Ok(()) => break,
            Err(version_error) => format_version = version_error.since,
        }
    }
    let crc = checksum(context, buffer[0], &buffer[HEADER_BYTES..]);
    buffer[1..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies the checksum and decodes a value written by [`encode`] with the same `context`.
pub fn decode<T: DeserializeOwned>(context: &[u8], bytes: &[u8]) -> Result<T, RowDecodeError> {
    let Some((&[version, a, b, c, d], value)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(RowDecodeError::TooShort(bytes.len()));
    };
    let stored_crc = u32::from_le_bytes([a, b, c, d]);
    let computed_crc = checksum(context, version, value);
    if stored_crc != computed_crc {
        return Err(RowDecodeError::ChecksumMismatch { found: stored_crc, expected: computed_crc });
    }
    match u32::from(version) {
        0..MIN_FORMAT_VERSION => Err(RowDecodeError::UnknownVersion(version)),
        newer_version if newer_version > format::NEWEST => {
            Err(RowDecodeError::NewerFormat(version))
        }
        supported_version => Ok(format::decode(value, supported_version)?),
    }
}

/// On-disk field order of an [`Item`], with the value last.
#[derive(Serialize)]
struct StoredItemRef<'a> {
    version: Version,
    expires_at_us: Option<u64>,
    written_us: u64,
    content_type: &'a str,
    state: &'a Option<Bytes>,
    value: &'a Bytes,
}

#[derive(Deserialize)]
struct StoredItem {
    version: Version,
    expires_at_us: Option<u64>,
    written_us: u64,
    content_type: Arc<str>,
    state: Option<Bytes>,
    value: Bytes,
}

/// Encodes a strict-table item into `buffer`, with a checksum that also covers its key.
pub fn encode_item(key: &ItemKey, item: &Item, buffer: &mut Vec<u8>) {
    let stored_item = StoredItemRef {
        version: item.version,
        expires_at_us: item.expires_at_us,
        written_us: item.written_us,
        content_type: &item.content_type,
        state: &item.state,
        value: &item.value,
    };
    encode(key.as_bytes(), &stored_item, buffer);
}

/// Decodes the stored row of the strict-table item `key`.
pub fn decode_item(key: &ItemKey, bytes: &[u8]) -> Result<Item, RowDecodeError> {
    let stored_item: StoredItem = decode(key.as_bytes(), bytes)?;
    Ok(Item {
        version: stored_item.version,
        value: stored_item.value,
        content_type: stored_item.content_type,
        expires_at_us: stored_item.expires_at_us,
        written_us: stored_item.written_us,
        state: stored_item.state,
    })
}
