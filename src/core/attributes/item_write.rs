//! Conditional writes to a DynamoDB item, evaluated by the Raft leader.
//!
//! Guarantees: the outcome depends only on the write, the stored item and the time. A rejected
//! write changes nothing.

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::path::project;
use crate::schema::{Index, ItemSchema};
use crate::update::Update;
use crate::{AttributeError, Attributes, MAX_ITEM_BYTES, json, size_of_item};

/// Bytes per write capacity unit.
const WRITE_UNIT_BYTES: usize = 1 << 10;

/// A conditional write to one item.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ItemWrite {
    pub schema: ItemSchema,
    pub condition: Option<Condition>,
    pub action: WriteAction,
    pub return_values: ReturnValues,
    /// Whether the client requested the consumed capacity ([`WriteCapacity`]).
    pub returns_capacity: bool,
}

/// The action that a write performs if its condition is true.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteAction {
    Put(Attributes),
    /// Updates the item. A missing item is created from these key attributes, unless the update
    /// only removes data.
    Update(Attributes, Update),
    Delete,
    /// Evaluates the write's condition without changing the item.
    ConditionCheck,
    /// Recomputes the item's expiry time from the table's current TTL setting.
    RecomputeExpiry,
}

/// DynamoDB's `ReturnValues`: the attributes to include in the response.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ReturnValues {
    #[default]
    Nothing,
    AllOld,
    UpdatedOld,
    AllNew,
    UpdatedNew,
}

/// Consumed write capacity units, by DynamoDB's rules.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WriteCapacity {
    pub table: usize,
    /// Consumed write capacity units per index name. Omits indexes that the write did not change.
    pub indexes: Vec<(String, usize)>,
}

/// The return values and consumed capacity of a write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WriteReport {
    /// The attributes selected by `ReturnValues`, as JSON; `None` if there are none.
    pub attributes: Option<String>,
    pub consumed_capacity: WriteCapacity,
}

/// The effect of a write on the stored item.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ItemChange {
    Unchanged,
    Deleted,
    /// The new item as JSON, and its expiry time in microseconds since the Unix epoch.
    Written(String, Option<u64>),
}

/// The outcome of a conditional write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ItemWriteOutcome {
    /// The write succeeded. Includes an encoded [`WriteReport`] if the client requested one.
    Applied(ItemChange, Option<Vec<u8>>),
    /// The condition evaluated to false.
    ConditionFailed,
    /// The write is invalid. [`AttributeError::decode`] decodes the reason.
    Rejected(String),
}

impl AttributeError {
    /// Decodes the error of a rejected write.
    pub fn decode(encoded: &str) -> Self {
        serde_json::from_str(encoded)
            .unwrap_or_else(|_| AttributeError::Malformed(encoded.to_owned()))
    }
}

impl WriteReport {
    /// Decodes the write report that the Raft leader returned. Returns `None` if the bytes are
    /// malformed.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}

/// Decodes a write encoded by [`ItemWrite::encode`] and executes the write against the stored item,
/// `stored_json`.
pub fn execute(write: &[u8], stored_json: Option<&[u8]>, now_us: u64) -> ItemWriteOutcome {
    let write = postcard::from_bytes::<ItemWrite>(write);
    let write = write.map_err(|error| AttributeError::Malformed(error.to_string()));
    let outcome = write.and_then(|write| write.execute(stored_json, now_us));
    outcome.unwrap_or_else(|error| {
        ItemWriteOutcome::Rejected(serde_json::to_string(&error).expect("the error serializes"))
    })
}

impl ItemWrite {
    /// Encodes the write for sending to the Raft leader.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("serializing to a Vec cannot fail")
    }

    /// Returns whether an encoded write is a [`WriteAction::RecomputeExpiry`], which no client sends.
    pub fn recomputes_expiry(encoded: &[u8]) -> bool {
        postcard::from_bytes::<ItemWrite>(encoded)
            .is_ok_and(|write| write.action == WriteAction::RecomputeExpiry)
    }

    /// Returns whether the client requested return values or consumed capacity.
    pub fn needs_report(&self) -> bool {
        self.returns_capacity || self.return_values != ReturnValues::Nothing
    }

    fn execute(
        &self,
        stored_json: Option<&[u8]>,
        now_us: u64,
    ) -> Result<ItemWriteOutcome, AttributeError> {
        let old_item = stored_json.map(json::parse_item).transpose()?;
        let (old_item, empty_item) = (old_item.as_ref(), Attributes::new());
        let is_satisfied =
            |condition: &Condition| condition.evaluate(old_item.unwrap_or(&empty_item));
        if !self.condition.as_ref().is_none_or(is_satisfied) {
            return Ok(ItemWriteOutcome::ConditionFailed);
        }
        let updated_item;
        let new_item = match &self.action {
            WriteAction::Put(item) => Some(item),
            WriteAction::Update(_, update) if old_item.is_none() && !update.creates_item() => None,
            WriteAction::Update(key, update) => {
                updated_item = update.apply(old_item.unwrap_or(key))?;
                self.schema.validate_index_keys(&updated_item, old_item)?;
                // Items written by release 0.3 can exceed the limit, so only growth is rejected.
                let bytes = self.schema.size_with_local_index(&updated_item);
                if bytes > MAX_ITEM_BYTES
                    && old_item.is_none_or(|old| bytes > self.schema.size_with_local_index(old))
                {
                    return Err(AttributeError::GrewTooLarge);
                }
                Some(&updated_item)
            }
            WriteAction::Delete => None,
            WriteAction::ConditionCheck | WriteAction::RecomputeExpiry => old_item,
        };
        let change = match (&self.action, old_item, new_item) {
            (WriteAction::ConditionCheck, ..) | (_, None, None) => ItemChange::Unchanged,
            (_, _, None) => ItemChange::Deleted,
            (_, _, Some(new_item)) => ItemChange::Written(
                json::serialize_item(new_item),
                self.schema.expiry_time_us(new_item, now_us),
            ),
        };
        let report = self.needs_report().then(|| {
            let report = WriteReport {
                attributes: self.returned_attributes(old_item, new_item),
                consumed_capacity: self.consumed_capacity(old_item, new_item),
            };
            postcard::to_vec(&report).expect("a report encodes into memory")
        });
        Ok(ItemWriteOutcome::Applied(change, report))
    }

    /// Returns the attributes that `ReturnValues` selects from the old or new item, as JSON, or
    /// `None` if there are none.
    pub fn returned_attributes(
        &self,
        old_item: Option<&Attributes>,
        new_item: Option<&Attributes>,
    ) -> Option<String> {
        let changes = match &self.action {
            WriteAction::Update(_, update) => &update.0[..],
            _ => &[],
        };
        let returned_attributes = match self.return_values {
            ReturnValues::Nothing => return None,
            ReturnValues::AllOld => return old_item.map(json::serialize_item),
            ReturnValues::AllNew => return new_item.map(json::serialize_item),
            ReturnValues::UpdatedOld => project(old_item?, changes.iter().map(|(path, _)| path)),
            ReturnValues::UpdatedNew => project(new_item?, changes.iter().map(|(path, _)| path)),
        };
        (!returned_attributes.is_empty()).then(|| json::serialize_item(&returned_attributes))
    }

    fn consumed_capacity(
        &self,
        old: Option<&Attributes>,
        new: Option<&Attributes>,
    ) -> WriteCapacity {
        if !self.returns_capacity {
            return WriteCapacity::default();
        }
        let capacity_units = |item: Option<&Attributes>| {
            item.map_or(0, |item| size_of_item(item).div_ceil(WRITE_UNIT_BYTES))
        };
        let index_capacity_units = |index: &Index| {
            let entries = [old, new].map(|item| self.schema.index_entry(index, item?));
            let [old, new] = entries.each_ref().map(Option::as_ref);
            let key_changed =
                |(old, new)| index.keys.iter().any(|key| key.value_in(old) != key.value_in(new));
            let capacity_units = if old.zip(new).is_some_and(key_changed) {
                capacity_units(old) + capacity_units(new)
            } else {
                capacity_units(old).max(capacity_units(new))
            };
            (old != new).then(|| (index.name.clone(), capacity_units))
        };
        WriteCapacity {
            table: capacity_units(old).max(capacity_units(new)).max(1),
            indexes: self.schema.indexes.iter().filter_map(index_capacity_units).collect(),
        }
    }
}
