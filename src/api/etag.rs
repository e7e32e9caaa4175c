//! Entity tags, which are the same for a GET as in lists and batches.
//!
//! Promises: tags are strong: equal states, rendered by the same module in the same form, give
//! equal bytes.

use hyper::HeaderMap;
use hyper::header::{HeaderValue, IF_NONE_MATCH};
use sha2::{Digest as _, Sha256};

use crate::protocol::catalog::{Digest, Table};
use crate::protocol::id::ItemKey;
use crate::protocol::message::ValueResponse;
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::Version;

const HEX: &[u8; 16] = b"0123456789abcdef";

/// A tag in its quotes, as in the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EntityTag([u8; 2 + 2 * 16]);

impl EntityTag {
    /// The tag of a value that was read or folded.
    pub fn of_value(table: &Table, value: &ValueResponse) -> Self {
        // The module of a data type renders its view even when nothing was folded.
        let made_by = match &value.folded_by {
            Some((_, digest)) => Some(*digest),
            None => {
                table.module.as_ref().map(|module| module.digest).filter(|_| table.is_data_type())
            }
        };
        Self::new(&value.hash.0, made_by, "")
    }

    /// The tag of unfolded siblings in this form.
    pub fn of_siblings(set: &SiblingSet, form: &str) -> Self {
        Self::new(&set.hash().0, None, form)
    }

    /// The tag of an item in a strict table: a hash of its key, so that the tag of another item
    /// never counts for this one, and the version.
    pub fn of_version(key: &ItemKey, version: Version) -> Self {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&Sha256::digest(key.as_bytes())[..8]);
        bytes[8..].copy_from_slice(&version.0.to_be_bytes());
        Self::of_bytes(&bytes)
    }

    /// The version that this text names, if it is a tag of this item; with or without its quotes.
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

    /// The tag as text, with its quotes.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("hex digits in quotes are ASCII")
    }

    /// The tag as a header.
    pub fn header(&self) -> HeaderValue {
        HeaderValue::from_bytes(&self.0).expect("hex digits in quotes are visible ASCII")
    }

    /// Whether `If-None-Match` has this tag (RFC 9110, section 13.1.2). The comparison is the weak
    /// one: a cache may have weakened the tag.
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
