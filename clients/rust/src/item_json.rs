//! Parses the JSON representation of items in scan, change feed and batch responses.
//!
//! Guarantees: JSON values keep their original text, so numbers lose no precision.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::headers::is_json;
use crate::{ClientError, Context, Found, Item, Key, Reply, Sibling, Value};

/// The JSON fields of an item, a sibling or a batch result.
#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct ItemJson {
    pub status: u16,
    partition_key: Option<String>,
    partition_key_base64: Option<String>,
    sort_key: Option<String>,
    sort_key_base64: Option<String>,
    #[serde(deserialize_with = "even_null")]
    value: Option<Box<RawValue>>,
    value_base64: Option<String>,
    content_type: String,
    conflict: Option<Vec<ItemJson>>,
    /// The number of a JSON document's conflicts.
    conflicts: u32,
    context: Option<String>,
    pub etag: String,
    /// The item version. Strict tables only.
    version: Option<u64>,
    pub written_at: String,
    expires: Option<String>,
    /// Whether the item expired. Change feeds only.
    pub expired: bool,
    dot: String,
    /// The item before the change. History only.
    pub old: Option<Box<ItemJson>>,
    /// The id of the change's transaction. History only.
    pub transaction: Option<String>,
    warning: Option<String>,
}

/// Parses a paginated response into its items and cursor.
pub(crate) fn parse_page<T, C: DeserializeOwned>(
    reply: &Reply,
    convert: impl Fn(ItemJson) -> Result<T, ClientError>,
) -> Result<(Vec<T>, C), ClientError> {
    #[derive(Deserialize)]
    struct PageJson<C> {
        items: Vec<ItemJson>,
        cursor: C,
    }
    let PageJson { items, cursor } = reply.success_json()?;
    let items = items.into_iter().map(convert).collect::<Result<_, _>>()?;
    Ok((items, cursor))
}

/// Deserializes JSON `null` as a present value rather than as a missing field.
fn even_null<'de, D: Deserializer<'de>>(source: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Deserialize::deserialize(source).map(Some)
}

pub(crate) fn not_json(error: impl std::fmt::Display) -> ClientError {
    ClientError::NotJson { source: serde::de::Error::custom(error) }
}

fn decode(text: &str) -> Result<Vec<u8>, ClientError> {
    STANDARD.decode(text).map_err(not_json)
}

pub(crate) fn decode_key(
    text: Option<&str>,
    base64: Option<&str>,
) -> Result<Option<Vec<u8>>, ClientError> {
    match (text, base64) {
        (Some(text), _) => Ok(Some(text.into())),
        (None, Some(base64)) => decode(base64).map(Some),
        (None, None) => Ok(None),
    }
}

impl ItemJson {
    pub fn key(&self) -> Result<Key, ClientError> {
        let partition =
            decode_key(self.partition_key.as_deref(), self.partition_key_base64.as_deref())?;
        let sort = decode_key(self.sort_key.as_deref(), self.sort_key_base64.as_deref())?;
        Ok(Key { partition: partition.ok_or_else(|| not_json("an item has no key"))?, sort })
    }

    fn value(&self) -> Result<Option<Value>, ClientError> {
        let bytes: Bytes = match (&self.value, &self.value_base64) {
            (Some(json), _) if is_json(&self.content_type) => json.get().to_owned().into(),
            (Some(text), _) => {
                let text: String = serde_json::from_str(text.get()).map_err(not_json)?;
                text.into()
            }
            (None, Some(base64)) => decode(base64)?.into(),
            (None, None) => return Ok(None),
        };
        Ok(Some(Value { bytes, content_type: self.content_type.clone() }))
    }

    pub fn item(&self) -> Result<Item, ClientError> {
        let found = match &self.conflict {
            Some(siblings) => {
                let siblings = siblings.iter().map(|sibling| {
                    Ok(Sibling {
                        value: sibling.value()?,
                        written_at: sibling.written_at.clone(),
                        dot: sibling.dot.clone(),
                    })
                });
                Found::Siblings(siblings.collect::<Result<_, ClientError>>()?)
            }
            None => self.value()?.map_or(Found::Absent, Found::Value),
        };
        Ok(Item {
            found,
            expires: self.expires.clone(),
            conflicts: self.conflicts,
            context: self.context(),
        })
    }

    pub fn context(&self) -> Context {
        let token = self.context.clone().unwrap_or_default();
        Context::new(token, self.etag.clone(), self.version).with_warning(self.warning.as_deref())
    }
}
