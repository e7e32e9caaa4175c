//! Removes information about the stored item from the errors of writes.
//!
//! Guarantees: a redacted error depends only on its code and on whether the write may be stored.

use super::{ErrorCode, Problem};

impl Problem {
    /// Returns the error as a client without read permission may see it. An error that can quote a
    /// module or describe the item gets a fixed message, and loses its headers and extra fields.
    pub(crate) fn redacted(self) -> Self {
        let summary = match self.code {
            ErrorCode::BadOperation | ErrorCode::OperationRejected => "the operation was rejected",
            ErrorCode::ValueRejected => "the value was rejected",
            ErrorCode::ReconcileFailed => "the table's reconciler failed",
            ErrorCode::Quarantined => "the table's reconciler is quarantined",
            ErrorCode::TooManySiblings => "the item would have too many siblings",
            ErrorCode::PreconditionFailed => "the precondition does not hold",
            _ => return self,
        };
        let detail =
            format!("{summary}; details are shown only to an access key with read permission");
        Problem { stored: self.stored, ..Problem::new(self.code, detail) }
    }
}
