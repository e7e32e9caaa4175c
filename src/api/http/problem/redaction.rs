//! Removes information about the stored item from the errors of clients that may not see it.
//!
//! Guarantees: a redacted error depends only on its code and on whether the write may be stored.

use super::{ErrorCode, Problem};
use crate::access::StateAccess;
use crate::headers::{self, RECONCILE_ERROR};

impl Problem {
    /// Records that the detail has the module's own message, if the error is a module's failure.
    pub(crate) fn quoting_failed_module(self) -> Self {
        let quotes_module =
            matches!(self.code, ErrorCode::ReconcileFailed | ErrorCode::Quarantined);
        Problem { quotes_module, ..self }
    }

    /// Returns the error as a client with this access to stored states may see it.
    pub fn for_state_access(self, access: StateAccess) -> Self {
        if !self.quotes_module || access == StateAccess::Allowed {
            return self;
        }
        let header = self.headers.iter().find(|(name, _)| name == RECONCILE_ERROR);
        let message = header.and_then(|(_, value)| value.to_str().ok()).unwrap_or_default();
        let message = access.module_message(message);
        let detail = format!("the table's reconciler failed; fix it or roll it back: {message}");
        Problem { stored: self.stored, ..Problem::new(self.code, detail) }
            .with_header(RECONCILE_ERROR, headers::sanitized_value(&message))
    }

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
