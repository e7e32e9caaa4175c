//! Converts between the responses that change nothing and their stored
//! [outcomes](kinfold_causality::outcomes).

use kinfold_causality::outcomes::Outcome;
use kinfold_causality::siblings::SiblingSet;

use crate::message::{Rejection, Response};

/// Replaces the reason of a rejection, which is not stored.
const REPEATED: &str = "an earlier attempt with this Idempotency-Key was rejected, and a retry gets \
    the same outcome; to have the request evaluated again, send it with a new key";

/// Returns the outcome that a retry must get too, or `None` if a retry may succeed.
pub(super) fn final_outcome(response: &Response) -> Option<Outcome> {
    match response {
        Response::Absent { .. } => Some(Outcome::Absent),
        Response::Rejected(Rejection::BadOperation(_)) => Some(Outcome::BadOperation),
        Response::Rejected(Rejection::PatchConflict(_)) => Some(Outcome::PatchConflict),
        Response::Rejected(Rejection::ValueRejected(_)) => Some(Outcome::ValueRejected),
        Response::Rejected(Rejection::VersionTooOld) => Some(Outcome::VersionTooOld),
        Response::Rejected(Rejection::ItemDeleted) => Some(Outcome::ItemDeleted),
        Response::Rejected(Rejection::PreconditionRequired(_)) => {
            Some(Outcome::PreconditionRequired)
        }
        _ => None,
    }
}

/// Returns the response to the retry of a request with this outcome. `set` is the item now.
pub(super) fn repeated_response(outcome: Outcome, set: &SiblingSet) -> Response {
    Response::Rejected(match outcome {
        // The context must not cover a write that has followed.
        Outcome::Absent => {
            let is_deleted = set.is_absent() && !set.is_empty();
            return Response::Absent { context: is_deleted.then(|| set.context().clone()) };
        }
        Outcome::BadOperation => Rejection::BadOperation(REPEATED.to_owned()),
        Outcome::PatchConflict => Rejection::PatchConflict(REPEATED.to_owned()),
        Outcome::ValueRejected => Rejection::ValueRejected(REPEATED.to_owned()),
        Outcome::VersionTooOld => Rejection::VersionTooOld,
        Outcome::ItemDeleted => Rejection::ItemDeleted,
        Outcome::PreconditionRequired => Rejection::PreconditionRequired(REPEATED.to_owned()),
    })
}
