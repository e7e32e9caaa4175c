//! Evaluates DynamoDB API writes, whose condition and update expressions depend on the item's
//! contents.
//!
//! The guarantees of [`evaluate`](crate::evaluate) apply. Return values of up to
//! [`MAX_DEDUP_VALUE_BYTES`] are stored in the deduplication record. Longer ones are sent only in
//! the first response, wrapped in an item.

use std::panic::catch_unwind;

use bytes::Bytes;
use kinfold_attributes::edit::{self, Edited, Left};
use kinfold_attributes::json::CONTENT_TYPE;

use super::entry::Change;
use super::judge::Present;
use super::request::{Item, MAX_REMEMBERED_BYTES, Verdict};

/// Evaluates a DynamoDB write. Returns the outcome, the change, and the item to include in the
/// first response.
pub(super) fn judge(edit: &[u8], present: &Present<'_>) -> (Verdict, Change, Option<Item>) {
    let stored = present.item.map(|item| &item.value[..]);
    let now_us = present.now_us;
    // The edit is opaque to message validation, and evaluating it changes no state. A panic therefore only
    // rejects the request. Otherwise its retries would stop one leader after the other.
    let edited = catch_unwind(|| edit::carry_out(edit, stored, now_us));
    let edited =
        edited.unwrap_or_else(|_| Edited::Refused("the write could not be evaluated".to_owned()));
    let (left, report) = match edited {
        Edited::Done(left, report) => (left, report.map(Bytes::from)),
        Edited::Unmet => {
            let version = present.item.map(|item| item.version);
            return (Verdict::Unmet { version }, Change::Keep, present.item.cloned());
        }
        Edited::Refused(why) => {
            let (why, is_wrong) = (why.into(), false);
            return (Verdict::NotOperated { why, is_wrong }, Change::Keep, None);
        }
    };
    let change = match left {
        Left::Same => Change::Keep,
        Left::Gone => Change::Delete,
        Left::Item(json, ends_us) => Change::Put {
            value: json.into(),
            content_type: CONTENT_TYPE.into(),
            ends_us,
            state: None,
        },
    };
    let (version, content_type) = (present.next, "".into());
    match report {
        Some(value) if value.len() <= MAX_REMEMBERED_BYTES => {
            let verdict = Verdict::Operated { version, value, content_type };
            (verdict, change, None)
        }
        report => {
            let shown = report.map(|value| Item {
                version,
                value,
                content_type,
                ends_us: None,
                written_us: 0,
                state: None,
            });
            (Verdict::Done { version }, change, shown)
        }
    }
}
