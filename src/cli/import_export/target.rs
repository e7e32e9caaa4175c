//! Checks records against the table that they are imported into, and converts them to writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_api::{expires, indexes, item_json};
use kinfold_attributes::schema::{ItemSchema, KeyAttribute, MAX_KEY_BYTES};
use kinfold_attributes::{Attributes, MAX_ITEM_BYTES, Value, json};
use kinfold_base::clock::{Clock, SystemClock};
use kinfold_causality::id::{MAX_PARTITION_KEY_BYTES, MAX_SORT_KEY_BYTES};

use super::csv_cells;
use super::diagnostics::Diagnostics;
use super::item_type::ItemType;
use super::plain_json::{self, Members};
use super::pointer::{self, Pointer};
use super::read::{Entry, Record};
use crate::cli::output::preview;

/// The fields of the native API's JSON item format that an import copies.
const ITEM_FIELDS: [&str; 8] = [
    "partition_key",
    "partition_key_base64",
    "sort_key",
    "sort_key_base64",
    "value",
    "value_base64",
    "content_type",
    "expires",
];

/// The other fields of an item in a scan. They describe the table that it was read from.
const METADATA_FIELDS: [&str; 6] =
    ["conflicts", "context", "etag", "siblings", "version", "written_at"];

/// The table that items are imported into.
pub enum Target {
    DynamoDb(DynamoDbTarget),
    Native(NativeTarget),
}

/// A table of the DynamoDB API.
pub struct DynamoDbTarget {
    pub schema: ItemSchema,
    /// Whether the import creates the table, and can therefore add global indexes after the items.
    pub is_new: bool,
}

/// A table of the native API.
pub struct NativeTarget {
    /// The key fields. Empty if the input is in the JSON item format.
    pub key_fields: Vec<Pointer>,
    pub has_sort_keys: bool,
    pub has_indexes: bool,
    /// Whether the table has `expire_after`.
    pub has_default_ttl: bool,
    pub max_value_bytes: u64,
    pub records: RecordKind,
}

/// What the records of an import into a native table are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RecordKind {
    /// Operations of the table's data type, which are sent as they are.
    Operations,
    /// Values, which replace items of this type.
    Values(ItemType),
}

/// An item that is ready to be sent.
#[derive(Default)]
pub struct PreparedItem {
    /// The parts of the primary key, in a canonical form.
    pub key: Vec<Vec<u8>>,
    /// A DynamoDB item, or the members of a native write request. These lack the value if the
    /// [item type](ItemType::operations) turns it into operations.
    pub json: String,
    /// The value that a native item gets. `None` for an operation.
    pub value: Option<Bytes>,
    /// The absolute expiry time of a native item.
    pub expires_at_us: Option<u64>,
    /// Whether the item can only be written before the table has its global indexes.
    pub violates_index: bool,
}

fn now_us() -> u64 {
    SystemClock::new().now().wall_us
}

impl PreparedItem {
    /// Returns the key for messages.
    pub fn name(&self) -> String {
        preview(&self.key.join(&b'/'))
    }

    /// Returns whether the item has expired, so that a node would reject it.
    pub fn is_expired(&self) -> bool {
        self.expires_at_us.is_some_and(|expires_at_us| expires_at_us <= now_us())
    }
}

fn missing_key_error<'n>(name: &str, present_names: impl Iterator<Item = &'n String>) -> String {
    let present_names: Vec<&str> = present_names.map(String::as_str).take(20).collect();
    format!("the item is missing the key {name:?}; it has {present_names:?}")
}

impl Target {
    /// Returns the name of the input's top-level field that is or contains the partition key.
    pub fn partition_key(&self) -> &str {
        match self {
            Target::DynamoDb(target) => &target.schema.keys.partition.name,
            Target::Native(target) => {
                target.key_fields.first().map_or("partition_key", |field| &field.path()[0])
            }
        }
    }

    /// Returns whether `name` is a key of the table or of an index.
    pub fn is_key(&self, name: &str) -> bool {
        match self {
            Target::DynamoDb(target) => target.all_keys().any(|key| key.name == name),
            Target::Native(target) => target.key_fields.iter().any(|field| field.path() == [name]),
        }
    }

    /// Returns whether `name` is a key of the table or of an index, and is declared as a number.
    pub fn is_number_key(&self, name: &str) -> bool {
        matches!(self, Target::DynamoDb(target)
            if target.all_keys().any(|key| key.name == name && key.type_name == "N"))
    }

    /// Returns whether the records are operations, which count again if they are repeated.
    pub fn has_operations(&self) -> bool {
        matches!(self, Target::Native(target) if target.records == RecordKind::Operations)
    }

    /// Returns the table's TTL attribute, if it has one.
    pub fn ttl_attribute(&self) -> Option<&str> {
        match self {
            Target::DynamoDb(target) => target.schema.expires_by.as_deref(),
            Target::Native(_) => None,
        }
    }

    /// Returns an item's value as a JSON Schema sees it, or `None` for an operation.
    pub fn plain_value(&self, item: &PreparedItem) -> Option<Bytes> {
        match self {
            Target::DynamoDb(_) => {
                let attributes = json::parse_item(item.json.as_bytes()).ok()?;
                Some(kinfold_attributes::plain_json::format_item(&attributes).into())
            }
            Target::Native(_) => item.value.clone(),
        }
    }

    /// Converts an entry to a write. Fails if the table would reject it.
    pub fn prepare(
        &self,
        entry: Entry<'_>,
        diagnostics: &mut Diagnostics,
    ) -> Result<PreparedItem, String> {
        match self {
            Target::DynamoDb(target) => target.prepare(entry, diagnostics),
            Target::Native(target) => target.prepare(entry.record, diagnostics),
        }
    }
}

impl DynamoDbTarget {
    fn all_keys(&self) -> impl Iterator<Item = &KeyAttribute> {
        self.schema
            .keys
            .iter()
            .chain(self.schema.indexes.iter().flat_map(|index| index.keys.iter()))
    }

    /// Returns an entry's attributes, with keys converted to their declared types where possible.
    fn convert_keys(
        &self,
        entry: Entry<'_>,
        diagnostics: &mut Diagnostics,
    ) -> Result<Attributes, String> {
        // An index key in DynamoDB JSON may have another type because it predates the index.
        let keeps_index_keys = self.is_new && entry.has_dynamodb_types();
        if let Record::Json(json) = &entry.record {
            plain_json::check_element_count([json.as_str()])?;
        }
        let mut item = entry.record.into_attributes()?;
        for key in
            self.all_keys().filter(|key| !keeps_index_keys || self.schema.keys.contains(&key.name))
        {
            if let Some(value) = item.get_mut(&key.name)
                && matches!((value.type_name(), &*key.type_name), ("S", "N" | "B") | ("N", "S"))
                && let Some(converted) =
                    csv_cells::parse_as(&key.type_name, &plain_json::to_text(value))
            {
                *value = converted;
                if !entry.is_untyped {
                    diagnostics.record_loss(
                        "key attributes are converted to their declared types",
                        &key.name,
                    );
                }
            }
        }
        Ok(item)
    }

    fn prepare(
        &self,
        entry: Entry<'_>,
        diagnostics: &mut Diagnostics,
    ) -> Result<PreparedItem, String> {
        let has_dynamodb_types = entry.has_dynamodb_types();
        let item = self.convert_keys(entry, diagnostics)?;
        let mut key = Vec::new();
        for (KeyAttribute { name, type_name }, max_bytes) in
            self.schema.keys.iter().zip(MAX_KEY_BYTES)
        {
            let value = item.get(name).ok_or_else(|| missing_key_error(name, item.keys()))?;
            let text = plain_json::to_text(value);
            if value.type_name() != type_name {
                return Err(format!("{name} is {text:.100}, but the key type is {type_name}"));
            }
            if !(1..=max_bytes).contains(&value.size()) {
                return Err(format!("the key {name} must have 1 to {max_bytes} bytes"));
            }
            key.push(text.into_bytes());
        }
        let bytes = self.schema.size_with_local_index(&item);
        if bytes > MAX_ITEM_BYTES {
            return Err(format!("the item has {bytes} bytes, but the limit is {MAX_ITEM_BYTES}"));
        }
        if item.keys().any(|name| !(1..=usize::from(u16::MAX)).contains(&name.len())) {
            return Err(format!("an attribute name must have 1 to {} bytes", u16::MAX));
        }
        self.check_ttl(&item, has_dynamodb_types, diagnostics);
        let violates_index = self.violates_index(&item)?;
        if violates_index {
            diagnostics.warn("items with an invalid key for a global index are imported, but are not in that index", "");
        }
        Ok(PreparedItem {
            key,
            json: json::serialize_item(&item),
            value: None,
            expires_at_us: None,
            violates_index,
        })
    }

    /// Returns whether the item has an invalid index key. Fails if the index cannot be added later.
    fn violates_index(&self, item: &Attributes) -> Result<bool, String> {
        let Err(error) = self.schema.validate_index_keys(item, None) else {
            return Ok(false);
        };
        let mut initial_schema = self.schema.clone();
        initial_schema.indexes.retain(|index| index.is_local);
        initial_schema.validate_index_keys(item, None).map_err(kinfold_dynamodb::error_message)?;
        if self.is_new {
            return Ok(true);
        }
        Err(format!(
            "{}; if the item predates the index, let the import create the table, or add \
             the index after the import",
            kinfold_dynamodb::error_message(error)
        ))
    }

    fn check_ttl(
        &self,
        item: &Attributes,
        has_dynamodb_types: bool,
        diagnostics: &mut Diagnostics,
    ) {
        const NEVER_EXPIRES: &str = "items whose TTL attribute is not a number never expire";
        match self.schema.expires_by.as_ref().and_then(|name| item.get_key_value(name)) {
            None | Some((_, Value::Null)) => {}
            Some((name, Value::Number(seconds))) => {
                let now_us = now_us();
                if self.schema.expiry_time_us(item, now_us).is_some()
                    && seconds.to_millionths() < Some(now_us)
                {
                    diagnostics.record_loss(
                        "items whose TTL has passed will expire right after the import",
                        name,
                    );
                }
            }
            // The item did not expire in the exported table either.
            Some((name, _)) if has_dynamodb_types => diagnostics.warn(NEVER_EXPIRES, name),
            Some((name, _)) => diagnostics.record_loss(NEVER_EXPIRES, name),
        }
    }
}

/// Returns the JSON string for the key in `field` of a record.
fn find_key(field: &Pointer, members: &Members<'_>) -> Result<String, String> {
    let Some(key) = field.find(members) else {
        return Err(format!(
            "{}; --partition-key and --sort-key take a field, or a JSON Pointer like /doc/_id",
            missing_key_error(&field.to_string(), members.keys())
        ));
    };
    match key.as_bytes() {
        [b'"', _, _, ..] => Ok(key.to_owned()),
        [b'-' | b'0'..=b'9', ..] => Ok(plain_json::quote_json_string(key)),
        _ => {
            let inner_name = plain_json::parse_members(key).unwrap_or_default().into_keys().next();
            let advice = inner_name.map(|name| {
                let path = field.path().iter().chain([&name]);
                let pointer =
                    path.fold(String::new(), |parent, name| pointer::append(&parent, name));
                format!(", so pass --partition-key or --sort-key a JSON Pointer like '{pointer}'")
            });
            Err(format!(
                "{field} is {key:.100}; a key must be a number or a non-empty string{}",
                advice.unwrap_or_default()
            ))
        }
    }
}

impl NativeTarget {
    /// Returns the JSON of each field of the write request for an object.
    fn request_fields(
        &self,
        json: &str,
        members: &Members<'_>,
    ) -> Result<BTreeMap<&'static str, String>, String> {
        if self.key_fields.is_empty() {
            return Ok(ITEM_FIELDS
                .into_iter()
                .filter_map(|name| Some((name, members.get(name)?.get().to_owned())))
                .collect());
        }
        // The keys are neither fields of an operation nor products of a cart.
        let omits_keys =
            matches!(self.records, RecordKind::Operations | RecordKind::Values(ItemType::Cart));
        let value = if omits_keys {
            let mut rest = members.clone();
            rest.retain(|name, _| {
                !self.key_fields.iter().any(|field| field.path() == [name.as_str()])
            });
            serde_json::to_string(&rest).map_err(|error| error.to_string())?
        } else {
            json.to_owned()
        };
        let mut fields = BTreeMap::from([("value", value)]);
        for (field, name) in self.key_fields.iter().zip(["partition_key", "sort_key"]) {
            fields.insert(name, find_key(field, members)?);
        }
        Ok(fields)
    }

    fn prepare(
        &self,
        record: Record,
        diagnostics: &mut Diagnostics,
    ) -> Result<PreparedItem, String> {
        if let Record::Attributes(item) = &record {
            plain_json::warn_about_lost_types(item, diagnostics);
        }
        let json = record.into_json();
        let members = plain_json::parse_members(&json).map_err(|error| error.to_string())?;
        let mut fields = self.request_fields(&json, &members)?;
        let text = |name: &str| -> Result<Option<String>, String> {
            serde_json::from_str(fields.get(name).map_or("null", String::as_str))
                .map_err(|_| format!("{name} must be a string"))
        };
        let mut item = PreparedItem::default();
        for (name, max_bytes) in
            [("partition_key", MAX_PARTITION_KEY_BYTES), ("sort_key", MAX_SORT_KEY_BYTES)]
        {
            let (plain, base64) = (text(name)?, text(&format!("{name}_base64"))?);
            match item_json::parse_bytes_field(name, plain.as_deref(), base64.as_deref())
                .map_err(|error| error.to_string())?
            {
                Some(key) if (1..=max_bytes).contains(&key.len()) => {
                    item.key.push(key.into_owned())
                }
                Some(_) => return Err(format!("{name} must have 1 to {max_bytes} bytes")),
                None => break,
            }
        }
        self.check_key_count(item.key.len())?;
        self.check_for_ignored_fields(&members, diagnostics);
        let value = fields.get("value").and_then(|json| serde_json::from_str(json).ok());
        let (value, content_type) = item_json::parse_value(
            value,
            text("value_base64")?.as_deref(),
            text("content_type")?.as_deref(),
        )
        .map_err(|error| error.to_string())?;
        if self.has_indexes && self.records == RecordKind::Values(ItemType::StrictValue) {
            indexes::check_value(&value, &content_type)
                .map_err(|problem| problem.detail().to_owned())?;
        }
        if value.len() as u64 > self.max_value_bytes {
            return Err(format!(
                "the value has {} bytes, but the limit is {}; raise it with `kinfold table set \
                 --max-value-bytes`",
                value.len(),
                self.max_value_bytes
            ));
        }
        let expiry = text("expires")?;
        if let Some(expiry) = &expiry {
            item.expires_at_us = expires::parse_timestamp(expiry);
            match expires::parse(expiry, now_us()) {
                Ok(_) => {}
                Err(_) if item.is_expired() => {
                    diagnostics.record_loss("items that have expired are skipped", &item.name())
                }
                Err(problem) => return Err(problem.detail().to_owned()),
            }
        }
        if let RecordKind::Values(item_type) = self.records {
            item_type.check(&value, self.max_value_bytes)?;
            // Without `expires`, a write to a data type would keep the TTL of the item that it replaces.
            if expiry.is_none() && !self.has_default_ttl {
                fields.insert("expires", r#""never""#.to_owned());
            }
            item.value = Some(value);
        }
        let members = fields
            .iter()
            .filter_map(|(name, json)| Some(format!("\"{}\":{json}", self.request_member(name)?)));
        item.json = Vec::from_iter(members).join(",");
        Ok(item)
    }

    /// Returns the name that a field of the JSON item format has in a write request, or `None` if the
    /// request omits it.
    fn request_member(&self, field: &'static str) -> Option<&'static str> {
        match (self.records, field) {
            (RecordKind::Values(ItemType::EventualValue | ItemType::StrictValue), _) => Some(field),
            (RecordKind::Operations, "value") => Some("body"),
            (RecordKind::Operations, "value_base64") => Some("body_base64"),
            (_, "value" | "value_base64" | "content_type") => None,
            _ => Some(field),
        }
    }

    /// Records a loss for each field of a record that is no part of the JSON item format.
    fn check_for_ignored_fields(&self, members: &Members<'_>, diagnostics: &mut Diagnostics) {
        let is_known = |name: &str| ITEM_FIELDS.contains(&name) || METADATA_FIELDS.contains(&name);
        for name in members.keys().filter(|name| self.key_fields.is_empty() && !is_known(name)) {
            diagnostics.record_loss(
                "fields outside the JSON item format are omitted; --partition-key stores whole records",
                name,
            );
        }
    }

    fn check_key_count(&self, count: usize) -> Result<(), &'static str> {
        match (count, self.has_sort_keys) {
            (0, _) => Err("specify the key's field or JSON Pointer with --partition-key"),
            (1, true) => Err("the table has sort keys; specify their field with --sort-key"),
            (2, false) => Err("the items have sort keys: create the table with --sort-keys"),
            _ => Ok(()),
        }
    }
}
