//! The JSON representation of items in scans and batches.
//!
//! Guarantees: values round-trip with their content type, and numbers keep their exact digits. A
//! value that could break a typical JSON parser is base64-encoded.

use std::borrow::Cow;

use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, GeneralPurposeConfig, STANDARD};
use base64::{Engine, alphabet};
use bytes::Bytes;
use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::Table;
use kinfold_net::headers::is_json;
use kinfold_protocol::effect::PageItem;
use kinfold_protocol::message::{Response, ValueResponse};
use kinfold_protocol::strict_tables::conversions;
use kinfold_strict::request::{Item as StrictItem, Version};
use schemars::JsonSchema;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use crate::context_token;
use crate::etag::EntityTag;
use crate::headers::{JSON, MAX_CONTENT_TYPE_BYTES, OCTET_STREAM, content_type_text};
use crate::siblings::views::{SiblingViews, shown_siblings};
use crate::siblings::{Base64, format_expiry, rfc3339};

/// Maximum nesting depth of a value embedded as JSON. Some parsers allow little more than 100
/// levels, and one item must not make an entire page unparseable.
const MAX_JSON_DEPTH: usize = 64;

/// Standard base64 with optional padding, which many encoders omit.
const LENIENT_BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Returns false if `json` could break a typical parser, by being nested too deeply or containing
/// an unpaired surrogate.
fn is_safe_to_embed(json: &str) -> bool {
    let bytes = json.as_bytes();
    let (mut depth, mut in_string, mut offset) = (0_usize, false, 0);
    while let Some(byte) = bytes.get(offset) {
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => {
                offset += 1;
                // On a possible UTF-16 surrogate escape, parse the whole value to detect unpaired
                // surrogates. Such escapes are rare, so the cost is acceptable.
                if let Some([b'u', b'd' | b'D', b'8'..=b'f', ..]) = bytes.get(offset..)
                    && serde_json::from_str::<serde_json::Value>(json).is_err()
                {
                    return false;
                }
            }
            b'{' | b'[' if !in_string => {
                depth += 1;
                if depth > MAX_JSON_DEPTH {
                    return false;
                }
            }
            b'}' | b']' if !in_string => depth = depth.saturating_sub(1),
            _ => {}
        }
        offset += 1;
    }
    true
}

/// An item's value, embedded in a JSON response without base64.
#[derive(Debug, JsonSchema)]
#[schemars(inline, with = "serde_json::Value")]
pub enum InlineValue<'a> {
    /// Raw JSON, with its original digits and possibly line breaks. `stored` also has the whitespace
    /// around it.
    Json {
        json: &'a RawValue,
        stored: &'a str,
    },
    Text(&'a str),
}

impl<'a> InlineValue<'a> {
    fn into_base64(self) -> Base64<'a> {
        let (InlineValue::Json { stored, .. } | InlineValue::Text(stored)) = self;
        Base64(stored.as_bytes())
    }
}

impl Serialize for InlineValue<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            InlineValue::Json { json, .. } => json.serialize(serializer),
            InlineValue::Text(text) => serializer.serialize_str(text),
        }
    }
}

/// Returns a value's `value` and `value_base64` fields, exactly one of which is set.
fn inline_or_base64<'a>(
    bytes: &'a [u8],
    content_type: &str,
) -> (Option<InlineValue<'a>>, Option<Base64<'a>>) {
    let value = match std::str::from_utf8(bytes) {
        Ok(text) if is_json(content_type) => serde_json::from_str::<&RawValue>(text)
            .ok()
            .filter(|json| is_safe_to_embed(json.get()))
            .map(|json| InlineValue::Json { json, stored: text }),
        Ok(text) => Some(InlineValue::Text(text)),
        Err(_) => None,
    };
    let base64 = value.is_none().then_some(Base64(bytes));
    (value, base64)
}

/// Returns a partition key or sort key as a string if it is valid UTF-8, and otherwise as base64.
pub(crate) fn key_as_text_or_base64(key: Vec<u8>) -> (Option<String>, Option<String>) {
    match String::from_utf8(key) {
        Ok(text) => (Some(text), None),
        Err(bytes) => (None, Some(STANDARD.encode(bytes.as_bytes()))),
    }
}

/// One of several concurrent versions of an item.
#[derive(Serialize, Debug, JsonSchema)]
#[schemars(rename = "Version")]
struct SiblingJson<'a> {
    /// The JSON itself when the content type is JSON, else text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<InlineValue<'a>>,
    /// The value in base64, when it is neither JSON nor text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    dot: String,
    #[schemars(extend("format" = "date-time"))]
    written_at: String,
    /// The expiry time, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    expires: Option<String>,
}

fn siblings_to_json<'a>(
    set: &'a SiblingSet,
    views: Option<&'a SiblingViews>,
) -> Vec<SiblingJson<'a>> {
    shown_siblings(set, views)
        .into_iter()
        .map(|(dot, version)| {
            let bytes = version.value.as_ref();
            let (value, value_base64) = bytes
                .map(|value| inline_or_base64(value, &version.content_type))
                .unwrap_or_default();
            SiblingJson {
                value,
                value_base64,
                content_type: bytes.map(|_| content_type_text(&version.content_type)),
                deleted: bytes.is_none(),
                dot: dot.to_string(),
                written_at: rfc3339(version.written_at_us),
                expires: format_expiry(version.expires_at_us()),
            }
        })
        .collect()
}

/// Serializes an item's unmerged siblings in the format used by scans.
pub fn siblings_json_string(set: &SiblingSet) -> String {
    serde_json::to_string(&siblings_to_json(set, None)).expect("all map keys are strings")
}

/// The JSON form of an item in scan, batch and change feed responses. The schemas `BatchAnswer` and
/// `ChangedItem` add the fields that this one skips.
#[derive(Serialize, Default, Debug, JsonSchema)]
#[schemars(
    rename = "ListedItem",
    description = "Has context and etag, except in keys-only results of a global index."
)]
pub struct ItemJson<'a> {
    /// Batches only: the HTTP status of the equivalent single request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub status: Option<u16>,
    /// Batches only: the `Kinfold-Warning` header of the equivalent single request.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub warning: Option<Cow<'static, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition_key: Option<String>,
    /// The key in base64, when it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("contentEncoding" = "base64"))]
    partition_key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort_key: Option<String>,
    /// The key in base64, when it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("contentEncoding" = "base64"))]
    sort_key_base64: Option<String>,
    /// The JSON itself when the content type is JSON, else text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<InlineValue<'a>>,
    /// The value in base64, when it is neither JSON nor text.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    /// Instead of a value: unmerged siblings, or all with siblings=true or states=true.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflict: Option<Vec<SiblingJson<'a>>>,
    /// Change feed only: whether the item was deleted. If TTL expiry caused the deletion, `expired`
    /// is also set.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(skip)]
    deleted: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schemars(skip)]
    expired: bool,
    /// Why the reconciler did not merge them.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    etag: Option<EntityTag>,
    /// Strict tables only: the item's version.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// The number of siblings merged into the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<u32>,
    /// How many fields of a JSON document have a conflict.
    #[serde(skip_serializing_if = "Option::is_none")]
    conflicts: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    written_at: Option<String>,
    /// The expiry time, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(extend("format" = "date-time"))]
    expires: Option<String>,
    /// History only: the item before the change.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub old: Option<Box<ItemJson<'a>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub transaction: Option<String>,
}

impl<'a> ItemJson<'a> {
    /// Creates an entry that contains only the item's keys.
    pub fn from_key(key: &ItemKey) -> Self {
        let (_, partition_key, sort_key) = key.parts();
        let (partition_key, partition_key_base64) = key_as_text_or_base64(partition_key);
        let (sort_key, sort_key_base64) = sort_key.map(key_as_text_or_base64).unwrap_or_default();
        ItemJson {
            partition_key,
            partition_key_base64,
            sort_key,
            sort_key_base64,
            ..ItemJson::default()
        }
    }

    /// Converts an item of a strict table, with its causal context token.
    pub fn from_strict_item(key: &ItemKey, item: &'a StrictItem, context: String) -> Self {
        let (value, value_base64) = inline_or_base64(&item.value, &item.content_type);
        ItemJson {
            value,
            value_base64,
            content_type: Some(content_type_text(&item.content_type)),
            context: Some(context),
            etag: Some(EntityTag::for_version(key, item.version)),
            version: Some(item.version.0),
            written_at: Some(rfc3339(item.written_us)),
            expires: item.expires_at_us.and_then(format_expiry),
            ..ItemJson::from_key(key)
        }
    }

    /// Builds the result of a write to a strict table. `returned_value` is the value and content
    /// type produced by an operation, if any.
    pub fn from_strict_write(
        key: &ItemKey,
        version: Version,
        context: String,
        expires_at_us: Option<u64>,
        returned_value: Option<(&'a Bytes, &'a str)>,
    ) -> Self {
        let mut item = match returned_value {
            None => ItemJson { status: Some(204), ..ItemJson::default() },
            Some((bytes, content_type)) => {
                let (value, value_base64) = inline_or_base64(bytes, content_type);
                ItemJson {
                    status: Some(200),
                    value,
                    value_base64,
                    content_type: Some(content_type_text(content_type)),
                    ..ItemJson::from_key(key)
                }
            }
        };
        item.context = Some(context);
        item.etag = Some(EntityTag::for_version(key, version));
        item.version = Some(version.0);
        item.expires = expires_at_us.and_then(format_expiry);
        item
    }

    /// Converts a scanned item, with `views` in place of its siblings. Omits its value if
    /// `keys_only` is set.
    pub(crate) fn from_page_item(
        table: &Table,
        item: &'a PageItem,
        views: Option<&'a SiblingViews>,
        keys_only: bool,
    ) -> Self {
        let mut item_json = Self::from_key(&item.key);
        match &item.response {
            Response::Value(value) => item_json.set_value(table, &item.key, value),
            Response::Siblings { set, reason, .. } => {
                item_json.set_siblings(table, &item.key, set, views, reason.as_deref());
            }
            // Other response kinds carry no value.
            _ => {}
        }
        item_json.written_at = Some(rfc3339(item.written_at_us));
        if table.definition.is_strict() {
            item_json.set_strict_version(&item.key, &item.response);
        }
        if keys_only {
            ItemJson {
                partition_key: item_json.partition_key,
                partition_key_base64: item_json.partition_key_base64,
                sort_key: item_json.sort_key,
                sort_key_base64: item_json.sort_key_base64,
                context: item_json.context,
                etag: item_json.etag,
                version: item_json.version,
                ..ItemJson::default()
            }
        } else {
            item_json
        }
    }

    /// Converts a change feed entry, which is an item or a deletion.
    pub fn from_change(table: &Table, item: &'a PageItem) -> Self {
        let mut item_json = Self::from_page_item(table, item, None, false);
        if let Response::Absent { context } = &item.response {
            item_json.deleted = true;
            item_json.expired = item.is_expired;
            let context = if table.definition.is_strict() {
                // Give the client a context token that makes its next write conditional on the item
                // being absent.
                Some(conversions::version_to_context(None))
            } else {
                context.clone()
            };
            item_json.context =
                context.as_ref().map(|context| context_token::encode_for_read(&item.key, context));
            if context.is_none() {
                // Omit `written_at`: without a tombstone, the deletion time is unknown.
                item_json.written_at = None;
            }
        }
        item_json
    }

    /// Sets a strict item's version and version-based ETag, and clears the sibling count.
    fn set_strict_version(&mut self, key: &ItemKey, response: &Response) {
        let (context, exists) = match response {
            Response::Value(value) => (Some(&value.context), true),
            Response::Absent { context } => (context.as_ref(), false),
            _ => (None, false),
        };
        let version = context.and_then(conversions::version_from_context);
        self.version = version.map(|version| version.0);
        let version = version.filter(|_| exists);
        self.etag = version.map(|version| EntityTag::for_version(key, version));
        self.siblings = None;
    }

    /// Replaces `value` with `value_base64`, which has the exact bytes, in the item and its siblings.
    pub fn encode_values_as_base64(&mut self) {
        let siblings = self.conflict.iter_mut().flatten();
        let siblings = siblings.map(|sibling| (&mut sibling.value, &mut sibling.value_base64));
        for (value, base64) in siblings.chain([(&mut self.value, &mut self.value_base64)]) {
            if let Some(inline) = value.take() {
                *base64 = Some(inline.into_base64());
            }
        }
    }

    /// Sets the value and the metadata that a GET would return.
    pub fn set_value(&mut self, table: &Table, key: &ItemKey, value: &'a ValueResponse) {
        (self.value, self.value_base64) = inline_or_base64(&value.value, &value.content_type);
        self.content_type = Some(content_type_text(&value.content_type));
        self.context = Some(context_token::encode_for_read(key, &value.context));
        self.etag = Some(EntityTag::for_value(table, value));
        self.siblings = Some(value.siblings);
        self.conflicts = Some(value.conflicts).filter(|conflicts| *conflicts > 0);
        self.written_at = value.written_at_us.map(rfc3339);
        self.expires = value.expires_at_us.and_then(format_expiry);
    }

    /// Sets the unmerged siblings, or their `views`, and the reason that they were not merged.
    pub(crate) fn set_siblings(
        &mut self,
        table: &Table,
        key: &ItemKey,
        set: &'a SiblingSet,
        views: Option<&'a SiblingViews>,
        reason: Option<&'a str>,
    ) {
        self.conflict = Some(siblings_to_json(set, views));
        self.reason = reason;
        self.context = Some(context_token::encode_for_siblings(key, set));
        self.etag = Some(EntityTag::for_siblings(table, set, JSON));
        self.siblings = Some(set.len() as u32);
        self.written_at = Some(rfc3339(set.newest_us()));
        self.expires = set.expires_at_us().and_then(format_expiry);
    }
}

/// The estimated JSON size of an item, used to preallocate buffers.
const ESTIMATED_ITEM_BYTES: usize = 512;

/// Serializes `document` on a single line. `item_count` sizes the buffer.
pub fn to_json_line(document: &impl Serialize, item_count: usize) -> Vec<u8> {
    let mut text = Vec::with_capacity(item_count * ESTIMATED_ITEM_BYTES);
    serde_json::to_writer(&mut text, document).expect("all map keys are strings");
    // Raw JSON values may contain line breaks. Replacing them is safe, because inside strings they
    // are always escaped.
    for byte in &mut text {
        if matches!(byte, b'\n' | b'\r') {
            *byte = b' ';
        }
    }
    text
}

/// An error from decoding the key or value fields of an item.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub enum FieldError {
    #[error("{name} and {name}_base64 are both given; send one of them")]
    BothEncodings { name: String },
    #[error("{name} is not base64 in the standard alphabet: {error}")]
    InvalidBase64 { name: String, error: base64::DecodeError },
    #[error("content_type is longer than {MAX_CONTENT_TYPE_BYTES} bytes")]
    ContentTypeTooLong,
    #[error("content_type is not visible ASCII")]
    ContentTypeNotAscii,
    #[error("value and value_base64 are both given; send one of them")]
    BothValueEncodings,
    #[error("a put requires a value: any JSON as value, or bytes as value_base64")]
    MissingValue,
    #[error(
        "the value's content_type is {declared}, which is not JSON: its value is a \
         string, or bytes as value_base64"
    )]
    ValueNotString { declared: String },
}

/// Decodes a field supplied either as text or as base64. Returns `None` if both are absent.
pub fn parse_bytes_field<'a>(
    name: &str,
    text: Option<&'a str>,
    base64: Option<&str>,
) -> Result<Option<Cow<'a, [u8]>>, FieldError> {
    match (text, base64) {
        (None, None) => Ok(None),
        (Some(text), None) => Ok(Some(Cow::Borrowed(text.as_bytes()))),
        (None, Some(base64)) => {
            Ok(Some(Cow::Owned(decode_base64(&format!("{name}_base64"), base64)?)))
        }
        (Some(_), Some(_)) => Err(FieldError::BothEncodings { name: name.to_owned() }),
    }
}

/// Decodes base64, ignoring whitespace and missing padding.
fn decode_base64(name: &str, base64: &str) -> Result<Vec<u8>, FieldError> {
    let decoded = if base64.bytes().any(|byte| byte.is_ascii_whitespace()) {
        let stripped = base64.split_ascii_whitespace().collect::<String>();
        LENIENT_BASE64.decode(stripped)
    } else {
        LENIENT_BASE64.decode(base64)
    };
    decoded.map_err(|error| FieldError::InvalidBase64 { name: name.to_owned(), error })
}

/// Decodes a put's `value` or `value_base64` field into the bytes and content type to store.
pub fn parse_value(
    value: Option<&RawValue>,
    base64: Option<&str>,
    content_type: Option<&str>,
) -> Result<(Bytes, String), FieldError> {
    let content_type =
        content_type.map(str::trim).filter(|declared_type| !declared_type.is_empty());
    if let Some(declared_type) = content_type {
        if declared_type.len() > MAX_CONTENT_TYPE_BYTES {
            return Err(FieldError::ContentTypeTooLong);
        }
        if !declared_type.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err(FieldError::ContentTypeNotAscii);
        }
    }
    let bytes = match (value, base64) {
        (Some(_), Some(_)) => {
            return Err(FieldError::BothValueEncodings);
        }
        (None, None) => {
            return Err(FieldError::MissingValue);
        }
        (None, Some(base64)) => {
            let bytes = decode_base64("value_base64", base64)?;
            return Ok((bytes.into(), content_type.unwrap_or(OCTET_STREAM).to_owned()));
        }
        (Some(json), None) if content_type.is_none_or(is_json) => {
            Bytes::copy_from_slice(json.get().as_bytes())
        }
        (Some(json), None) => {
            let text: Result<String, _> = serde_json::from_str(json.get());
            let declared_type = content_type.unwrap_or_default();
            text.map_err(|_| FieldError::ValueNotString { declared: declared_type.to_owned() })?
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
    fn read_back(item_json: &serde_json::Value, content_type: &str) -> Vec<u8> {
        match (&item_json["value"], &item_json["value_base64"]) {
            (serde_json::Value::Null, serde_json::Value::String(base64)) => {
                STANDARD.decode(base64).unwrap()
            }
            (serde_json::Value::String(text), _) if !is_json(content_type) => text.clone().into(),
            (value, _) => value.to_string().into_bytes(),
        }
    }

    fn encode_value(bytes: &[u8], content_type: &str) -> Vec<u8> {
        let (value, value_base64) = inline_or_base64(bytes, content_type);
        let item = ItemJson { value, value_base64, ..ItemJson::default() };
        to_json_line(&item, 1)
    }

    proptest! {
        #[test]
        fn any_value_round_trips(
            bytes in prop_oneof![
                prop::collection::vec(any::<u8>(), 0..60),
                "\\PC{0,30}".prop_map(String::into_bytes),
                "[\\[\\]{}\",:0-9eE.+\\-\\\\ud ]{0,12}".prop_map(String::into_bytes),
            ],
            content_type in prop::sample::select(vec![
                "application/json", "text/plain", "application/ld+JSON ; a=b", "image/png", "",
            ]),
        ) {
            let item_json = encode_value(&bytes, content_type);
            let parsed: serde_json::Value = match serde_json::from_slice(&item_json) {
                Ok(parsed) => parsed,
                // Tolerate only out-of-range errors: numbers are embedded verbatim, so a number may
                // exceed the test parser's range.
                Err(error) => {
                    prop_assert!(error.to_string().contains("number out of range"), "{error}");
                    return Ok(());
                }
            };
            let decoded = read_back(&parsed, content_type);
            let is_same = decoded == bytes
                || is_json(content_type)
                    && serde_json::from_slice::<serde_json::Value>(&bytes).unwrap()
                        == serde_json::from_slice::<serde_json::Value>(&decoded).unwrap();
            prop_assert!(is_same, "{:?} became {:?}", bytes, decoded);

            // The encoded item must also be accepted as the input of a put.
            #[derive(serde::Deserialize)]
            struct Fields<'a> {
                #[serde(borrow, default)]
                value: Option<&'a RawValue>,
                value_base64: Option<String>,
            }
            let Fields { value, value_base64 } = serde_json::from_slice(&item_json).unwrap();
            if value.is_some() || value_base64.is_some() {
                let typed = Some(content_type_text(content_type));
                let (stored, _) = parse_value(value, value_base64.as_deref(), typed).unwrap();
                let as_json = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).ok();
                prop_assert!(stored == bytes || as_json(&stored) == as_json(&bytes));
            }
        }
    }

    #[test]
    fn json_numbers_keep_exact_digits() {
        let item_json = encode_value(
            b" {\"a\" : 1.10, \"b\":123456789012345678901234567890,\n\"c\":1e999}\n",
            JSON,
        );
        let text = String::from_utf8(item_json).unwrap();
        let expected =
            "{\"value\":{\"a\" : 1.10, \"b\":123456789012345678901234567890, \"c\":1e999}}";
        assert_eq!(text, expected);
    }

    #[test]
    fn deeply_nested_or_invalid_json_is_base64_encoded() {
        let nested_arrays = |levels: usize| ["[".repeat(levels), "]".repeat(levels)].concat();
        let is_base64 = |value: &str| {
            let item_json: serde_json::Value =
                serde_json::from_slice(&encode_value(value.as_bytes(), JSON)).unwrap();
            item_json.get("value_base64").is_some()
        };
        assert!(!is_base64(&nested_arrays(MAX_JSON_DEPTH)));
        assert!(is_base64(&nested_arrays(MAX_JSON_DEPTH + 1)));
        assert!(is_base64("\"\\ud800\""));
        assert!(!is_base64("\"\\ud83d\\ude00 [[ \\\\ud800\""));
        assert!(is_base64("{\"a\":1"));
        assert!(is_base64("\u{feff}1"));
    }

    #[test]
    fn key_is_accepted_as_text_or_base64_but_not_both() {
        assert_eq!(parse_bytes_field("k", Some("a"), None), Ok(Some(Cow::Borrowed(&b"a"[..]))));
        assert_eq!(parse_bytes_field("k", None, Some("/w==")), Ok(Some(Cow::Borrowed(&[255][..]))));
        assert_eq!(parse_bytes_field("k", None, None), Ok(None));
        assert!(parse_bytes_field("k", Some("a"), Some("/w==")).is_err());
        assert!(parse_bytes_field("k", None, Some("_w==")).is_err());
    }

    #[test]
    fn line_wrapped_base64_is_accepted() {
        let wrapped = "AAEC\r\nAwQ=\n";
        let (bytes, content_type) = parse_value(None, Some(wrapped), None).unwrap();
        assert_eq!((&bytes[..], &*content_type), (&[0, 1, 2, 3, 4][..], OCTET_STREAM));
        let null = serde_json::from_str("null").unwrap();
        let (bytes, content_type) = parse_value(Some(null), None, None).unwrap();
        assert_eq!((&bytes[..], &*content_type), (&b"null"[..], JSON));
    }
}
