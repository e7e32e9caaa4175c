//! ETags, which are identical in GET, scan and batch responses.
//!
//! Guarantees: ETags are strong. The same state, rendered by the same module with the same
//! options in the same media type, always gives the same bytes.

use hyper::HeaderMap;
use hyper::header::{HeaderValue, IF_NONE_MATCH};
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{Digest, ModuleOptions, Table};
use kinfold_protocol::message::ValueResponse;
use kinfold_strict::request::Version;
use sha2::{Digest as _, Sha256};

const HEX_DIGITS: &[u8; 16] = b"0123456789abcdef";

/// An ETag, stored with its quotes as it appears in the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntityTag([u8; 2 + 2 * 16]);

impl EntityTag {
    /// Computes the ETag of a stored or merged value.
    pub fn for_value(table: &Table, value: &ValueResponse) -> Self {
        // Include the module's digest in the ETag if the module merged the value, or if the table
        // has a data type, whose module renders every value.
        let module_digest = match &value.merged_by {
            Some((_, digest)) => Some(*digest),
            None => {
                table.module.as_ref().map(|module| module.digest).filter(|_| table.is_data_type())
            }
        };
        let options =
            table.definition.reconciler_options.as_ref().filter(|_| module_digest.is_some());
        Self::new(&value.hash.0, module_digest, options.map_or(&[], ModuleOptions::as_bytes))
    }

    /// Computes the ETag of unmerged siblings returned as `media_type`.
    pub fn for_siblings(table: &Table, set: &SiblingSet, media_type: &str) -> Self {
        // What the siblings of a data type read as depends on its module and options.
        let module = table.module.as_ref().filter(|_| table.is_data_type());
        let options = table.definition.reconciler_options.as_ref().filter(|_| module.is_some());
        let variant = [media_type.as_bytes(), options.map_or(&[], ModuleOptions::as_bytes)];
        Self::new(&set.hash().0, module.map(|module| module.digest), &variant.concat())
    }

    /// Computes the ETag of a strict item from its version and a hash of its key, so that it never
    /// matches another item.
    pub fn for_version(key: &ItemKey, version: Version) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&Sha256::digest(key.as_bytes())[..8]);
        bytes[8..].copy_from_slice(&version.0.to_be_bytes());
        Self::from_bytes(&bytes)
    }

    /// Extracts the item version from an ETag, quoted or not. Returns `None` if it is not an ETag
    /// of this item.
    pub fn parse_version(key: &ItemKey, text: &[u8]) -> Option<Version> {
        let unquoted = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\""));
        let digits = unquoted.unwrap_or(text).get(16..)?;
        let version = u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
        let version = Version(version);
        let etag = Self::for_version(key, version);
        (etag.as_str().as_bytes()[1..33] == *unquoted.unwrap_or(text)).then_some(version)
    }

    fn new(state_hash: &[u8; 16], module_digest: Option<Digest>, variant: &[u8]) -> Self {
        let mut hash = Sha256::new();
        hash.update(state_hash);
        hash.update(module_digest.map_or([0; 32], |digest| digest.0));
        hash.update(variant);
        let mut truncated_hash = [0; 16];
        truncated_hash.copy_from_slice(&hash.finalize()[..16]);
        Self::from_bytes(&truncated_hash)
    }

    fn from_bytes(bytes: &[u8; 16]) -> Self {
        let mut text = [b'"'; 2 + 2 * 16];
        let digits = text[1..].as_chunks_mut::<2>().0.iter_mut();
        for (digits, byte) in digits.zip(bytes) {
            digits[0] = HEX_DIGITS[usize::from(byte >> 4)];
            digits[1] = HEX_DIGITS[usize::from(byte & 15)];
        }
        EntityTag(text)
    }

    /// Returns the ETag as a string, including its quotes.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("hex digits in quotes are ASCII")
    }

    /// Returns the ETag as a header value.
    pub fn to_header_value(&self) -> HeaderValue {
        HeaderValue::from_bytes(&self.0).expect("hex digits in quotes are visible ASCII")
    }

    /// Returns true if `If-None-Match` matches this ETag (RFC 9110, section 13.1.2). Uses weak
    /// comparison, because a cache may have weakened the ETag.
    pub fn matches_if_none_match(&self, request_headers: &HeaderMap) -> bool {
        request_headers
            .get_all(IF_NONE_MATCH)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
            .any(|candidate| {
                candidate == b"*" || candidate.strip_prefix(b"W/").unwrap_or(candidate) == self.0
            })
    }
}

impl serde::Serialize for EntityTag {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
