//! HTTP header names shared by nodes and clients.

pub use kinfold_net::headers::{
    ATTEMPT, CONFLICTS, CONTEXT, EXPIRES, IDEMPOTENCY_KEY, PREFER, RECONCILE_ERROR, RECONCILER,
    REQUEST_ID, SENT, SIBLINGS, VERSION, WARNING, is_json,
};

/// Returns true if a `Kinfold-Warning` value is about the effect of a write.
pub(crate) fn is_write_warning(warning: &[u8]) -> bool {
    warning.starts_with(b"not_")
}
