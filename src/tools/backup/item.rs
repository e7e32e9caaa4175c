//! An item in a backup: the columns that users query, plus the data that a restore needs.
//!
//! Guarantees:
//! - Text and JSON are stored byte for byte. Binary data goes into separate columns, so that every
//!   column has a single type.
//! - Items round-trip exactly: values, content types, timestamps, expiry times and all siblings in
//!   order.

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::expiry::Expiry;
use kinfold_causality::id::{ItemKey, NodeId, TableId};
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::format::backup_stream;
use rusqlite::{Row, Statement};

/// Checksum of one item, or the order-independent wrapping sum of many item checksums.
pub type Checksum = u128;

/// A row of the backup's `items` table.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BackupItem {
    pub table: String,
    pub partition_key: TextOrBytes,
    /// The item's sort key, or `None` in a table without sort keys.
    pub sort_key: Option<TextOrBytes>,
    /// The merged value, or `None` if the siblings could not be merged.
    pub value: Option<TextOrBytes>,
    pub content_type: Option<String>,
    pub written_at: String,
    /// The expiry time in RFC 3339 format, or `None` if the item has no TTL.
    pub expires_at: Option<String>,
    pub siblings: u32,
    pub conflict: Option<String>,
    /// The sibling set in storage format. `None` if the other fields are enough to rebuild it.
    pub encoded_siblings: Option<Vec<u8>>,
}

/// A key or value, stored as text if it is valid UTF-8 without NUL bytes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TextOrBytes {
    Text(String),
    Bytes(Vec<u8>),
}

impl Default for TextOrBytes {
    fn default() -> Self {
        TextOrBytes::Text(String::new())
    }
}

impl TextOrBytes {
    pub fn new(bytes: Vec<u8>) -> Self {
        // Store text that contains a NUL byte as binary, because C programs would truncate it at
        // the NUL.
        match String::from_utf8(bytes) {
            Ok(text) if !text.contains('\0') => TextOrBytes::Text(text),
            Ok(text) => TextOrBytes::Bytes(text.into_bytes()),
            Err(error) => TextOrBytes::Bytes(error.into_bytes()),
        }
    }

    pub fn as_bytes(&self) -> &[u8] {
        match self {
            TextOrBytes::Text(text) => text.as_bytes(),
            TextOrBytes::Bytes(bytes) => bytes,
        }
    }

    fn text(&self) -> Option<&str> {
        match self {
            TextOrBytes::Text(text) => Some(text),
            TextOrBytes::Bytes(_) => None,
        }
    }

    fn bytes(&self) -> Option<&[u8]> {
        match self {
            TextOrBytes::Text(_) => None,
            TextOrBytes::Bytes(bytes) => Some(bytes),
        }
    }

    fn from_row(row: &Row<'_>, text: usize, bytes: usize) -> rusqlite::Result<Option<Self>> {
        let bytes: Option<Vec<u8>> = row.get(bytes)?;
        let text: Option<String> = row.get(text)?;
        Ok(text.map(TextOrBytes::Text).or(bytes.map(TextOrBytes::Bytes)))
    }
}

impl BackupItem {
    /// Returns the item's key, with a placeholder table id.
    pub fn key(&self) -> ItemKey {
        let sort_key = self.sort_key.as_ref().map(TextOrBytes::as_bytes);
        ItemKey::new(TableId(0), self.partition_key.as_bytes(), sort_key)
    }

    /// Returns the item's display name, such as `carts/alice`.
    pub fn name(&self) -> String {
        item_name(&self.table, &self.key())
    }

    /// Computes a checksum over all fields of the item.
    pub fn checksum(&self) -> Checksum {
        fn untagged_field(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            Some((&[], bytes))
        }
        fn text(text: &str) -> Option<(&[u8], &[u8])> {
            untagged_field(text.as_bytes())
        }
        // The type tag gives text and bytes with equal content different checksums.
        fn tagged_field(field: &TextOrBytes) -> Option<(&[u8], &[u8])> {
            let type_tag: &[u8] = if field.text().is_some() { &[1] } else { &[0] };
            Some((type_tag, field.as_bytes()))
        }
        let siblings = self.siblings.to_string();
        let fields = [
            text(&self.table),
            tagged_field(&self.partition_key),
            self.sort_key.as_ref().and_then(tagged_field),
            self.value.as_ref().and_then(tagged_field),
            self.content_type.as_deref().and_then(text),
            text(&self.written_at),
            self.expires_at.as_deref().and_then(text),
            text(&siblings),
            self.conflict.as_deref().and_then(text),
            self.encoded_siblings.as_deref().and_then(untagged_field),
        ];
        let mut buffer = Vec::new();
        for tagged_field in fields {
            let length = tagged_field
                .map_or(u64::MAX, |(type_tag, content)| (type_tag.len() + content.len()) as u64);
            let (type_tag, content) = tagged_field.unwrap_or_default();
            buffer.extend_from_slice(&length.to_le_bytes());
            buffer.extend_from_slice(type_tag);
            buffer.extend_from_slice(content);
        }
        let mut checksum_bytes = [0; 16];
        checksum_bytes.copy_from_slice(&Digest::of(&buffer).0[..16]);
        Checksum::from_le_bytes(checksum_bytes)
    }

    /// Inserts the item with a statement that has one parameter for each of
    /// [`ITEM_COLUMNS`](crate::file::ITEM_COLUMNS).
    pub fn insert(
        &self,
        insert: &mut Statement<'_>,
        run_number: i64,
        id: i64,
    ) -> rusqlite::Result<()> {
        let (sort_key, value) = (self.sort_key.as_ref(), self.value.as_ref());
        insert
            .execute((
                &self.table,
                self.partition_key.text(),
                sort_key.and_then(TextOrBytes::text),
                value.and_then(TextOrBytes::text),
                &self.content_type,
                &self.written_at,
                &self.expires_at,
                self.siblings,
                &self.conflict,
                self.partition_key.bytes(),
                sort_key.and_then(TextOrBytes::bytes),
                value.and_then(TextOrBytes::bytes),
                run_number,
                id,
            ))
            .map(drop)
    }

    /// Reads an item from a row that has [`ITEM_COLUMNS`](crate::file::ITEM_COLUMNS) followed by
    /// the encoded siblings.
    pub fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(BackupItem {
            table: row.get(0)?,
            partition_key: TextOrBytes::from_row(row, 1, 9)?.unwrap_or_default(),
            sort_key: TextOrBytes::from_row(row, 2, 10)?,
            value: TextOrBytes::from_row(row, 3, 11)?,
            content_type: row.get(4)?,
            written_at: row.get(5)?,
            expires_at: row.get(6)?,
            siblings: row.get(7)?,
            conflict: row.get(8)?,
            encoded_siblings: row.get(14)?,
        })
    }

    /// Rebuilds the item's sibling set. Returns `None` if the stored data cannot be decoded.
    pub fn sibling_set(&self) -> Option<SiblingSet> {
        if let Some(encoded_siblings) = &self.encoded_siblings {
            let decoded_row = backup_stream::decode_row(&self.key(), encoded_siblings);
            return decoded_row.ok().map(|(sibling_set, _)| sibling_set);
        }
        let value = Bytes::copy_from_slice(self.value.as_ref()?.as_bytes());
        let content_type = self.content_type.as_deref().unwrap_or_default();
        let written_at_us = parse_time_us(&self.written_at)?;
        let mut version = Version::new(Some(value), content_type.into(), written_at_us);
        if let Some(expires_at) = &self.expires_at {
            version.expires =
                Some(Expiry { at_us: parse_time_us(expires_at)?, created_at_us: 0, change: None });
        }
        let mut sibling_set = SiblingSet::new();
        sibling_set.put(&Context::new(), placeholder_dot(), version);
        Some(sibling_set)
    }
}

/// Returns the display name of an item, such as `carts/alice`.
pub fn item_name(table: &str, key: &ItemKey) -> String {
    let (_, partition_key, sort_key) = key.parts();
    let sort_key = sort_key.map(|key| format!("/{}", key.escape_ascii()));
    let partition_key = partition_key.escape_ascii();
    format!("{table}/{partition_key}{}", sort_key.unwrap_or_default())
}

/// Returns a placeholder dot (unique write id) for an item that was backed up without its sibling
/// set. A restore assigns a new dot.
fn placeholder_dot() -> Dot {
    let actor = Actor { node: NodeId::from_name("a backup"), epoch: Epoch(0) };
    Dot { actor, counter: 1 }
}

/// Parses a timestamp column into microseconds since the Unix epoch. Returns `None` if it is
/// malformed.
pub fn parse_time_us(text: &str) -> Option<u64> {
    kinfold_api::expires::parse_timestamp(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_checksum_is_stable() {
        let item = BackupItem {
            table: "events".to_owned(),
            partition_key: TextOrBytes::new(b"alice".to_vec()),
            sort_key: Some(TextOrBytes::new(b"\xff".to_vec())),
            content_type: Some("text/plain".to_owned()),
            written_at: "2026-12-18T03:39:16.123456Z".to_owned(),
            siblings: 2,
            encoded_siblings: Some(b"row".to_vec()),
            ..BackupItem::default()
        };
        let checksum_hex = format!("{:032x}", item.checksum());
        assert_eq!(checksum_hex, "6bb34aef1ed3c38c6eccfea43cc02f23");
    }
}
