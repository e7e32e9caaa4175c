//! ETags, which are identical in GET, scan and batch responses.
//!
//! Guarantees: ETags are strong. The same state, rendered by the same module in the same media
//! type, always gives the same bytes.

use hyper::HeaderMap;
use hyper::header::{HeaderValue, IF_NONE_MATCH};
use sha2::{Digest as _, Sha256};

use crate::protocol::catalog::{Digest, Table};
use crate::protocol::id::ItemKey;
use crate::protocol::message::ValueResponse;
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::Version;

const HEX: &[u8; 16] = b"0123456789abcdef";

/// An ETag, stored with its quotes as it appears in the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntityTag([u8; 2 + 2 * 16]);

impl EntityTag {
    /// Computes the ETag of a stored or merged value.
    pub fn of_value(table: &Table, value: &ValueResponse) -> Self {
        // A data type's view depends on its module even without a merge, so include the digest.
        let made_by = match &value.folded_by {
            Some((_, digest)) => Some(*digest),
            None => {
                table.module.as_ref().map(|module| module.digest).filter(|_| table.is_data_type())
            }
        };
        Self::new(&value.hash.0, made_by, "")
    }

    /// Computes the ETag of unmerged siblings returned as `media_type`.
    pub fn of_siblings(set: &SiblingSet, form: &str) -> Self {
        Self::new(&set.hash().0, None, form)
    }

    /// Computes the ETag of a strict item from its version and a hash of its key, so that it never
    /// matches another item.
    pub fn of_version(key: &ItemKey, version: Version) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&Sha256::digest(key.as_bytes())[..8]);
        bytes[8..].copy_from_slice(&version.0.to_be_bytes());
        Self::of_bytes(&bytes)
    }

    /// Extracts the item version from an ETag, quoted or not. Returns `None` if it is not an ETag
    /// of this item.
    pub fn version_in(key: &ItemKey, text: &[u8]) -> Option<Version> {
        let unquoted = text.strip_prefix(b"\"").and_then(|text| text.strip_suffix(b"\""));
        let digits = unquoted.unwrap_or(text).get(16..)?;
        let version = u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
        let version = Version(version);
        let tag = Self::of_version(key, version);
        (tag.as_str().as_bytes()[1..33] == *unquoted.unwrap_or(text)).then_some(version)
    }

    fn new(state: &[u8; 16], made_by: Option<Digest>, form: &str) -> Self {
        let mut hash = Sha256::new();
        hash.update(state);
        hash.update(made_by.map_or([0; 32], |digest| digest.0));
        hash.update(form.as_bytes());
        let mut first = [0; 16];
        first.copy_from_slice(&hash.finalize()[..16]);
        Self::of_bytes(&first)
    }

    fn of_bytes(bytes: &[u8; 16]) -> Self {
        let mut text = [b'"'; 2 + 2 * 16];
        let digits = text[1..].chunks_exact_mut(2);
        for (digits, byte) in digits.zip(bytes) {
            digits[0] = HEX[usize::from(byte >> 4)];
            digits[1] = HEX[usize::from(byte & 15)];
        }
        EntityTag(text)
    }

    /// Returns the ETag as a string, including its quotes.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("hex digits in quotes are ASCII")
    }

    /// Returns the ETag as a header value.
    pub fn header(&self) -> HeaderValue {
        HeaderValue::from_bytes(&self.0).expect("hex digits in quotes are visible ASCII")
    }

    /// Returns true if `If-None-Match` matches this ETag (RFC 9110, section 13.1.2). Uses weak
    /// comparison, because a cache may have weakened the ETag.
    pub fn is_named_by(&self, request: &HeaderMap) -> bool {
        request
            .get_all(IF_NONE_MATCH)
            .iter()
            .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
            .map(<[u8]>::trim_ascii)
            .any(|one| one == b"*" || one.strip_prefix(b"W/").unwrap_or(one) == self.0)
    }
}

impl serde::Serialize for EntityTag {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}
