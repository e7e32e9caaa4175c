//! The JSON representation of items in scans and batches.
//!
//! Guarantees: values round-trip with their content type, and numbers keep their exact digits. A
//! value that could break a typical JSON parser is base64-encoded.

use std::borrow::Cow;

use base64::Engine;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use bytes::Bytes;
use kinfold_client::headers::is_json;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::etag::EntityTag;
use super::headers::{JSON, MAX_CONTENT_TYPE_BYTES, OCTET_STREAM, content_type_text};
use super::siblings::{Base64, end, rfc3339};
use super::token;
use crate::protocol::catalog::Table;
use crate::protocol::effect::PageItem;
use crate::protocol::groups::forms;
use crate::protocol::id::ItemKey;
use crate::protocol::message::{Response, ValueResponse};
use crate::protocol::siblings::SiblingSet;
use crate::protocol::strict::request::{Item as StrictItem, Version};

/// Maximum nesting depth of a value embedded as JSON. Some parsers allow little more than 100
/// levels, and one item must not make an entire page unparseable.
const MAX_DEPTH: usize = 64;

/// Standard base64 with optional padding, which many encoders omit.
const LENIENT: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Returns false if `json` could break a typical parser, by being nested too deeply or containing
/// an unpaired surrogate.
fn is_plain(json: &str) -> bool {
    let bytes = json.as_bytes();
    let (mut depth, mut in_string, mut at) = (0_usize, false, 0);
    while let Some(byte) = bytes.get(at) {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => {
                at += 1;
                // Surrogate escapes are rare, so a full parse to validate them is affordable.
                if let Some([b'u', b'd' | b'D', b'8'..=b'f', ..]) = bytes.get(at..)
                    && serde_json::from_str::<serde_json::Value>(json).is_err()
                {
                    return false;
                }
            }
            b'{' | b'[' if !in_string => {
                depth += 1;
                if depth > MAX_DEPTH {
                    return false;
                }
            }
            b'}' | b']' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        at += 1;
    }
    true
}

/// An item's value, embedded in a JSON response without base64.
#[derive(Debug)]
pub enum Value<'a> {
    /// Raw JSON, with its original digits and possibly line breaks.
    Json(&'a RawValue),
    Text(&'a str),
}

impl Serialize for Value<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Value::Json(json) => json.serialize(serializer),
            Value::Text(text) => serializer.serialize_str(text),
        }
    }
}

/// Returns a value's `value` and `value_base64` fields, exactly one of which is set.
fn split<'a>(bytes: &'a [u8], content_type: &str) -> (Option<Value<'a>>, Option<Base64<'a>>) {
    let value = match std::str::from_utf8(bytes) {
        Ok(text) if is_json(content_type) => serde_json::from_str::<&RawValue>(text)
            .ok()
            .filter(|json| is_plain(json.get()))
            .map(Value::Json),
        Ok(text) => Some(Value::Text(text)),
        Err(_) => None,
    };
    let base64 = value.is_none().then_some(Base64(bytes));
    (value, base64)
}

/// Returns a key as a string if it is valid UTF-8, and otherwise as base64.
fn split_key(key: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(key) {
        Ok(text) => (Some(text), None),
        Err(bytes) => (None, Some(STANDARD.encode(bytes.as_bytes()))),
    }
}

/// The JSON form of one concurrent version of an item.
#[derive(Serialize, Debug)]
struct Sibling<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Value<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    dot: String,
    written_at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
}

fn conflict(set: &SiblingSet) -> Vec<Sibling<'_>> {
    let siblings = set.siblings();
    siblings
        .map(|(dot, version)| {
            let bytes = version.value.as_ref();
            let (value, value_base64) =
                bytes.map(|value| split(value, &version.content_type)).unwrap_or_default();
            Sibling {
                value,
                value_base64,
                content_type: bytes.map(|_| content_type_text(&version.content_type)),
                deleted: bytes.is_none(),
                dot: dot.to_string(),
                written_at: rfc3339(version.written_at_us),
                expires: end(version.ends_us()),
            }
        })
        .collect()
}

/// Serializes an item's unmerged siblings in the format used by scans.
pub fn conflict_text(set: &SiblingSet) -> String {
    serde_json::to_string(&conflict(set)).expect("names are text, and memory does not fail")
}

/// The JSON form of an item in scan, batch and change feed responses.
#[derive(Serialize, Default, Debug)]
pub struct Item<'a> {
    /// Batches only: the HTTP status of the equivalent single request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Value<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    conflict: Option<Vec<Sibling<'a>>>,
    /// Change feed only: whether the item was deleted. `expired` is also set if its TTL caused
    /// that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    expired: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<EntityTag>,
    /// Strict tables only: the item's version.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    written_at: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    /// History only: the item before the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub old: Option<Box<Item<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub transaction: Option<String>,
}

impl<'a> Item<'a> {
    /// Creates an entry that contains only the item's keys.
    pub fn of_key(key: &ItemKey) -> Self {
        let (_, partition_key, sort_key) = key.parts();
        let (partition_key, partition_key_base64) = split_key(partition_key);
        let (sort_key, sort_key_base64) = sort_key.map(split_key).unwrap_or_default();
        Item { partition_key, partition_key_base64, sort_key, sort_key_base64, ..Item::default() }
    }

    /// Converts an item of a strict table, with its causal context token.
    pub fn of_strict(key: &ItemKey, item: &'a StrictItem, context: String) -> Self {
        let (value, value_base64) = split(&item.value, &item.content_type);
        Item {
            value,
            value_base64,
            content_type: Some(content_type_text(&item.content_type)),
            context: Some(context),
            etag: Some(EntityTag::of_version(key, item.version)),
            version: Some(item.version.0),
            written_at: Some(rfc3339(item.written_us)),
            expires: item.ends_us.and_then(end),
            ..Item::of_key(key)
        }
    }

    /// Builds the result of a write to a strict table. `returned_value` is the value and content
    /// type produced by an operation, if any.
    pub fn of_written(
        key: &ItemKey,
        version: Version,
        context: String,
        shown: Option<(&'a Bytes, &'a str)>,
    ) -> Self {
        let mut item = match shown {
            None => Item { status: Some(204), ..Item::default() },
            Some((bytes, content_type)) => {
                let (value, value_base64) = split(bytes, content_type);
                Item {
                    status: Some(200),
                    value,
                    value_base64,
                    content_type: Some(content_type_text(content_type)),
                    ..Item::of_key(key)
                }
            }
        };
        item.context = Some(context);
        item.etag = Some(EntityTag::of_version(key, version));
        item.version = Some(version.0);
        item
    }

    /// Converts a scanned item. Omits its value if `keys_only` is set.
    pub fn of_page(table: &Table, item: &'a PageItem, keys_only: bool) -> Self {
        let mut shown = Self::of_key(&item.key);
        match &item.response {
            Response::Value(value) => shown.put_value(table, &item.key, value),
            Response::Siblings { set, reason, .. } => {
                shown.put_siblings(&item.key, set, reason.as_deref());
            }
            // Other response kinds carry no value.
            _ => {}
        }
        shown.written_at = Some(rfc3339(item.written_at_us));
        if table.definition.is_strict() {
            shown.put_version(&item.key, &item.response);
        }
        match keys_only {
            true => Item {
                partition_key: shown.partition_key,
                partition_key_base64: shown.partition_key_base64,
                sort_key: shown.sort_key,
                sort_key_base64: shown.sort_key_base64,
                context: shown.context,
                etag: shown.etag,
                version: shown.version,
                ..Item::default()
            },
            false => shown,
        }
    }

    /// Converts a change feed entry, which is an item or a deletion.
    pub fn of_change(table: &Table, item: &'a PageItem) -> Self {
        let mut shown = Self::of_page(table, item, false);
        if let Response::Absent { context } = &item.response {
            shown.deleted = true;
            shown.expired = item.expired;
            let context = match table.definition.is_strict() {
                // This context makes the next write conditional on the item being absent.
                true => Some(forms::context(None)),
                false => context.clone(),
            };
            shown.context = context.as_ref().map(|it| token::of_read(&item.key, it));
            if context.is_none() {
                // Without a tombstone, the deletion time is unknown.
                shown.written_at = None;
            }
        }
        shown
    }

    /// Sets a strict item's version and version-based ETag, and clears the sibling count.
    fn put_version(&mut self, key: &ItemKey, told: &Response) {
        let (context, is_there) = match told {
            Response::Value(value) => (Some(&value.context), true),
            Response::Absent { context } => (context.as_ref(), false),
            _ => (None, false),
        };
        let version = context.and_then(forms::version);
        self.version = version.map(|version| version.0);
        let version = version.filter(|_| is_there);
        self.etag = version.map(|version| EntityTag::of_version(key, version));
        self.siblings = None;
    }

    /// Sets the value and the metadata that a GET would return.
    pub fn put_value(&mut self, table: &Table, key: &ItemKey, value: &'a ValueResponse) {
        (self.value, self.value_base64) = split(&value.value, &value.content_type);
        self.content_type = Some(content_type_text(&value.content_type));
        self.context = Some(token::of_read(key, &value.context));
        self.etag = Some(EntityTag::of_value(table, value));
        self.siblings = Some(value.siblings);
        self.written_at = value.written_at_us.map(rfc3339);
        self.expires = value.ends_us.and_then(end);
    }

    /// Sets the unmerged siblings and the reason that they were not merged.
    pub fn put_siblings(&mut self, key: &ItemKey, set: &'a SiblingSet, reason: Option<&'a str>) {
        self.conflict = Some(conflict(set));
        self.reason = reason;
        self.context = Some(token::of_read(key, set.context()));
        self.etag = Some(EntityTag::of_siblings(set, JSON));
        self.siblings = Some(set.len() as u32);
        self.written_at = Some(rfc3339(set.newest_us()));
        self.expires = set.ends_us().and_then(end);
    }
}

/// The estimated JSON size of an item, used to preallocate buffers.
const ITEM_BYTES: usize = 512;

/// Serializes `document` on a single line. `item_count` sizes the buffer.
pub fn write(document: &impl Serialize, items: usize) -> Vec<u8> {
    let mut text = Vec::with_capacity(items * ITEM_BYTES);
    serde_json::to_writer(&mut text, document).expect("names are text, and memory does not fail");
    // Raw JSON values may contain line breaks. Replacing them is safe, because inside strings they
    // are always escaped.
    for byte in &mut text {
        if matches!(byte, b'\n' | b'\r') {
            *byte = b' ';
        }
    }
    text
}

/// Decodes a field supplied either as text or as base64. Returns `None` if both are absent.
pub fn bytes_of<'a>(
    name: &str,
    text: Option<&'a str>,
    base64: Option<&str>,
) -> Result<Option<Cow<'a, [u8]>>, String> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(Cow::Borrowed(text.as_bytes()))),
        (None, Some(base64)) => Ok(Some(Cow::Owned(decode(&format!("{name}_base64"), base64)?))),
        (Some(_), Some(_)) => {
            Err(format!("{name} and {name}_base64 are both given; send one of them"))
        }
    }
}

/// Decodes base64, ignoring whitespace and missing padding.
fn decode(name: &str, base64: &str) -> Result<Vec<u8>, String> {
    let decoded = match base64.bytes().any(|byte| byte.is_ascii_whitespace()) {
        true => {
            let without = base64.split_ascii_whitespace().collect::<String>();
            LENIENT.decode(without)
        }
        false => LENIENT.decode(base64),
    };
    decoded.map_err(|error| format!("{name} is not base64 in the standard alphabet: {error}"))
}

/// Decodes a put's `value` or `value_base64` field into the bytes and content type to store.
pub fn value_in(
    value: Option<&RawValue>,
    base64: Option<&str>,
    content_type: Option<&str>,
) -> Result<(Bytes, String), String> {
    let content_type = content_type.map(str::trim).filter(|given| !given.is_empty());
    if let Some(given) = content_type {
        if given.len() > MAX_CONTENT_TYPE_BYTES {
            return Err(format!("content_type is longer than {MAX_CONTENT_TYPE_BYTES} bytes"));
        }
        if !given.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err("content_type is not visible ASCII".to_owned());
        }
    }
    let bytes = match (value, base64) {
        (Some(_), Some(_)) => {
            return Err("value and value_base64 are both given; send one of them".to_owned());
        }
        (None, None) => {
            return Err("a put has a value: any JSON as value, or bytes as value_base64".to_owned());
        }
        (None, Some(base64)) => {
            let bytes = decode("value_base64", base64)?;
            return Ok((bytes.into(), content_type.unwrap_or(OCTET_STREAM).to_owned()));
        }
        (Some(json), None) if content_type.is_none_or(is_json) => {
            Bytes::copy_from_slice(json.get().as_bytes())
        }
        (Some(json), None) => {
            let text: Result<String, _> = serde_json::from_str(json.get());
            let given = content_type.unwrap_or_default();
            text.map_err(|_| {
                format!(
                    "the value's content_type is {given}, which is not JSON: its value is a \
                     string, or bytes as value_base64"
                )
            })?
            .into()
        }
    };
    Ok((bytes, content_type.unwrap_or(JSON).to_owned()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Decodes an item's JSON into the value bytes, as a client would.
    fn read_back(shown: &serde_json::Value, content_type: &str) -> Vec<u8> {
        match (&shown["value"], &shown["value_base64"]) {
            (serde_json::Value::Null, serde_json::Value::String(base64)) => {
                STANDARD.decode(base64).unwrap()
            }
            (serde_json::Value::String(text), _) if !is_json(content_type) => text.clone().into(),
            (value, _) => value.to_string().into_bytes(),
        }
    }

    fn show(bytes: &[u8], content_type: &str) -> Vec<u8> {
        let (value, value_base64) = split(bytes, content_type);
        let item = Item { value, value_base64, ..Item::default() };
        write(&item, 1)
    }

    proptest! {
        #[test]
        fn all_bytes_go_out_and_come_in_again(
            bytes in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..60),
                "\\PC{0,30}".prop_map(String::into_bytes),
                "[\\[\\]{}\",:0-9eE.+\\-\\\\ud ]{0,12}".prop_map(String::into_bytes),
            ],
            content_type in prop::sample::select(vec![
                "application/json", "text/plain", "application/ld+JSON ; a=b", "image/png", "",
            ]),
        ) {
            let shown = show(&bytes, content_type);
            let parsed: serde_json::Value = match serde_json::from_slice(&shown) {
                Ok(parsed) => parsed,
                // Numbers are embedded verbatim, so one may exceed this parser's range.
                Err(error) => {
                    prop_assert!(error.to_string().contains("number out of range"), "{error}");
                    return Ok(());
                }
            };
            let back = read_back(&parsed, content_type);
            let is_same = back == bytes
                || is_json(content_type)
                    && serde_json::from_slice::<serde_json::Value>(&bytes).unwrap()
                        == serde_json::from_slice::<serde_json::Value>(&back).unwrap();
            prop_assert!(is_same, "{:?} became {:?}", bytes, back);

            // The encoded item must also be accepted as the input of a put.
            #[derive(serde::Deserialize)]
            struct Fields<'a> {
                #[serde(borrow, default)]
                value: Option<&'a RawValue>,
                value_base64: Option<String>,
            }
            let Fields { value, value_base64 } = serde_json::from_slice(&shown).unwrap();
            if value.is_some() || value_base64.is_some() {
                let typed = Some(content_type_text(content_type));
                let (stored, _) = value_in(value, value_base64.as_deref(), typed).unwrap();
                let as_json = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).ok();
                prop_assert!(stored == bytes || as_json(&stored) == as_json(&bytes));
            }
        }
    }

    #[test]
    fn digits_stay_as_they_were_written() {
        let shown =
            show(b" {\"a\" : 1.10, \"b\":123456789012345678901234567890,\n\"c\":1e999}\n", JSON);
        let text = String::from_utf8(shown).unwrap();
        let expected =
            "{\"value\":{\"a\" : 1.10, \"b\":123456789012345678901234567890, \"c\":1e999}}";
        assert_eq!(text, expected);
    }

    #[test]
    fn what_would_break_the_page_goes_in_base64() {
        let deep = |levels: usize| ["[".repeat(levels), "]".repeat(levels)].concat();
        let is_base64 = |value: &str| {
            let shown: serde_json::Value =
                serde_json::from_slice(&show(value.as_bytes(), JSON)).unwrap();
            shown.get("value_base64").is_some()
        };
        assert!(!is_base64(&deep(MAX_DEPTH)));
        assert!(is_base64(&deep(MAX_DEPTH + 1)));
        assert!(is_base64("\"\\ud800\""));
        assert!(!is_base64("\"\\ud83d\\ude00 [[ \\\\ud800\""));
        assert!(is_base64("{\"a\":1"));
        assert!(is_base64("\u{feff}1"));
    }

    #[test]
    fn a_key_is_given_once_as_text_or_in_base64() {
        assert_eq!(bytes_of("k", Some("a"), None), Ok(Some(Cow::Borrowed(&b"a"[..]))));
        assert_eq!(bytes_of("k", None, Some("/w==")), Ok(Some(Cow::Borrowed(&[255][..]))));
        assert_eq!(bytes_of("k", None, None), Ok(None));
        assert!(bytes_of("k", Some("a"), Some("/w==")).is_err());
        assert!(bytes_of("k", None, Some("_w==")).is_err());
    }

    #[test]
    fn lines_of_base64_are_joined() {
        let wrapped = "AAEC\r\nAwQ=\n";
        let (bytes, content_type) = value_in(None, Some(wrapped), None).unwrap();
        assert_eq!((&bytes[..], &*content_type), (&[0, 1, 2, 3, 4][..], OCTET_STREAM));
        let null = serde_json::from_str("null").unwrap();
        let (bytes, content_type) = value_in(Some(null), None, None).unwrap();
        assert_eq!((&bytes[..], &*content_type), (&b"null"[..], JSON));
    }
}
