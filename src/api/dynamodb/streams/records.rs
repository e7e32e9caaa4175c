//! Formats history records as stream records.

use kinfold_attributes::{Attributes, size_of_item};
use kinfold_strict::derived::history::HistoryRecord;
use kinfold_strict::request::{ChangedItem, ItemAfterChange};
use serde_json::json;

use super::Stream;
use super::history::PartitionHistory;
use crate::context::RequestContext;
use crate::error::{self, Result};
use crate::keys::key_attributes;
use crate::reads::decode_attributes;
use crate::reply::JsonObject;
use crate::signature::region;

/// A write that changed an item while the stream was enabled. It has at least one image.
pub struct Record {
    pub sequence_number: String,
    pub old_image: Option<Attributes>,
    pub new_image: Option<Attributes>,
    is_expiry: bool,
    partition: u32,
    version: u64,
    changed_at_us: u64,
}

/// A page of a shard.
#[derive(Default)]
pub struct RecordPage {
    pub records: Vec<Record>,
    /// Whether the shard is closed, and has no further records.
    pub has_ended: bool,
}

impl Record {
    /// Decodes a history row. Returns `None` if it is not a record of the stream.
    pub fn from_row(
        history: PartitionHistory<'_>,
        row: &ChangedItem,
        sequence_number: String,
    ) -> Result<Option<Self>> {
        if !history.contains(row) {
            return Ok(None);
        }
        let record = match &row.new_state {
            ItemAfterChange::Item(row) => HistoryRecord::decode(&row.value),
            _ => None,
        };
        let record = record.ok_or_else(|| error::internal("a record cannot be read"))?;
        let old_image = record.old.as_ref().map(decode_attributes).transpose()?;
        let new_image = match &record.new {
            ItemAfterChange::Item(item) => Some(decode_attributes(item)?),
            ItemAfterChange::Deleted | ItemAfterChange::Expired => None,
        };
        Ok((old_image != new_image).then(|| Record {
            sequence_number,
            old_image,
            new_image,
            is_expiry: record.new == ItemAfterChange::Expired,
            partition: history.partition,
            version: row.version.0,
            changed_at_us: row.changed_at_us,
        }))
    }
}

/// Returns the JSON of a record.
pub fn format_record(context: &RequestContext<'_>, stream: &Stream<'_>, record: &Record) -> String {
    let Stream { table, settings: stream, .. } = stream;
    let Record { old_image, new_image, partition, version, .. } = record;
    let (event_name, item) = match (old_image, new_image) {
        (None, Some(item)) => ("INSERT", item),
        (_, Some(item)) => ("MODIFY", item),
        (Some(item), None) => ("REMOVE", item),
        (None, None) => unreachable!("the images of a record differ"),
    };
    let keys = key_attributes(item, table.shape().keys.iter());
    let old_image = old_image.as_ref().filter(|_| stream.view.contains("OLD"));
    let new_image = new_image.as_ref().filter(|_| stream.view.contains("NEW"));
    let change =
        JsonObject::from_field("ApproximateCreationDateTime", record.changed_at_us / 1_000_000)
            .with_item("Keys", Some(&keys))
            .with_item("NewImage", new_image)
            .with_item("OldImage", old_image)
            .with("SequenceNumber", &record.sequence_number)
            .with(
                "SizeBytes",
                [Some(&keys), old_image, new_image]
                    .into_iter()
                    .flatten()
                    .map(size_of_item)
                    .sum::<usize>(),
            )
            .with("StreamViewType", &stream.view);
    // SDKs expect capitalized field names, while the developer guide and Lambda events use lower
    // camel case. Send both.
    let (principal, service) = ("dynamodb.amazonaws.com", "Service");
    let identity = record.is_expiry
        .then(|| json!({"Type": service, "PrincipalId": principal, "type": service, "principalId": principal}));
    let record = JsonObject::from_field(
        "eventID",
        format!("{:08x}{partition:08x}{version:016x}", table.id.0 as u32),
    )
    .with("eventName", event_name)
    .with("eventVersion", "1.1")
    .with("eventSource", "aws:dynamodb")
    .with("awsRegion", region(context.call))
    .with_object("dynamodb", change)
    .with("userIdentity", identity);
    record.into_json()
}
