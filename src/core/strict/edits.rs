//! Evaluates DynamoDB API writes, whose condition and update expressions depend on the item's
//! contents.
//!
//! The guarantees of [`evaluate`](crate::evaluate) apply. Return values of up to
//! [`MAX_DEDUP_VALUE_BYTES`] are stored in the deduplication record. Longer ones are sent only in
//! the first response, wrapped in an item.

use std::panic::catch_unwind;

use bytes::Bytes;
use kinfold_attributes::item_write::{self, ItemChange, ItemWriteOutcome};
use kinfold_attributes::json::CONTENT_TYPE;

use crate::entry::Change;
use crate::evaluate::EvaluationContext;
use crate::request::{Item, MAX_DEDUP_VALUE_BYTES, WriteOutcome};

/// Evaluates a DynamoDB write. Returns the write's outcome, the change to the item, and an optional
/// item for the client, which is not replayed to retries.
pub(super) fn evaluate_dynamodb_write(
    encoded_write: &[u8],
    context: &EvaluationContext<'_>,
) -> (WriteOutcome, Change, Option<Item>) {
    let stored_value = context.item.map(|item| &item.value[..]);
    let now_us = context.now_us;
    // Turn a panic during evaluation into a rejection; otherwise retries of a malformed write would
    // crash one leader after another. Message validation does not inspect the encoded write, and
    // evaluation changes no state.
    let result = catch_unwind(|| item_write::execute(encoded_write, stored_value, now_us));
    let result = result.unwrap_or_else(|_| {
        ItemWriteOutcome::Rejected("the write could not be evaluated".to_owned())
    });
    let (new_state, return_values) = match result {
        ItemWriteOutcome::Applied(new_state, return_values) => {
            (new_state, return_values.map(Bytes::from))
        }
        ItemWriteOutcome::ConditionFailed => {
            let version = context.item.map(|item| item.version);
            return (
                WriteOutcome::ConditionFailed { version },
                Change::Keep,
                context.item.cloned(),
            );
        }
        ItemWriteOutcome::Rejected(reason) => {
            let (reason, is_invalid) = (reason.into(), false);
            return (WriteOutcome::OperationRejected { reason, is_invalid }, Change::Keep, None);
        }
    };
    let change = match new_state {
        ItemChange::Unchanged => Change::Keep,
        ItemChange::Deleted => Change::Delete,
        ItemChange::Written(json, expires_at_us) => Change::Put {
            value: json.into(),
            content_type: CONTENT_TYPE.into(),
            expires_at_us,
            state: None,
        },
    };
    let (version, content_type) = (context.next_version, "".into());
    match return_values {
        Some(value) if value.len() <= MAX_DEDUP_VALUE_BYTES => {
            let outcome = WriteOutcome::OperationApplied { version, value, content_type };
            (outcome, change, None)
        }
        return_values => {
            let returned_item = return_values.map(|value| Item {
                version,
                value,
                content_type,
                expires_at_us: None,
                written_us: 0,
                state: None,
            });
            (WriteOutcome::Done { version }, change, returned_item)
        }
    }
}
