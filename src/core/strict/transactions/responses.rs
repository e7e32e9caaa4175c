//! Prepares a transaction's per-item responses for the client and for the transaction record.

use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{MAX_DEDUP_VALUE_BYTES, Response, WriteOutcome};

/// Clears the responses of the parts of an aborted transaction that would have succeeded.
pub(crate) fn only_rejections(mut responses: Vec<Option<Response>>) -> Vec<Option<Response>> {
    for response in &mut responses {
        response.take_if(|response| {
            matches!(response, Response::Written { outcome, .. } if !outcome.is_rejection())
                && !is_planted(PlantedBug::AbortReportsProvisionalWrites)
        });
    }
    responses
}

/// Trims responses for storage in the transaction record: removes returned items and
/// expiry times, and also
/// operation results if their total size is too large.
pub(crate) fn trim_for_record(mut responses: Vec<Option<Response>>) -> Vec<Option<Response>> {
    let value_bytes = |response: &Option<Response>| match response {
        Some(Response::Written {
            outcome: WriteOutcome::OperationApplied { value, .. }, ..
        }) => value.len(),
        _ => 0,
    };
    let is_too_large = responses.iter().map(value_bytes).sum::<usize>() > MAX_DEDUP_VALUE_BYTES;
    for response in responses.iter_mut().flatten() {
        if let Response::Written { outcome, returned_item, expires_at_us } = response {
            (*returned_item, *expires_at_us) = (None, None);
            if let (true, WriteOutcome::OperationApplied { version, .. }) =
                (is_too_large, &*outcome)
            {
                *outcome = WriteOutcome::Done { version: *version };
            }
        }
    }
    responses
}
