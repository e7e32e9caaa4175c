//! Builds the requests that tests send.

use crate::request::{Condition, ExpiryPolicy, RequestAttempt, RequestKind, StrictRequestId};

/// Creates an attempt without a client timestamp.
pub fn attempt(request_id: StrictRequestId, is_first: bool) -> RequestAttempt {
    RequestAttempt { request_id, digest: 1, sent_us: 0, is_first }
}

pub fn put(value: &str) -> RequestKind {
    put_if(value, Condition::None)
}

pub fn put_if(value: &str, condition: Condition) -> RequestKind {
    put_text(value, ExpiryPolicy::Never, condition)
}

pub fn put_with_expiry(expiry: ExpiryPolicy) -> RequestKind {
    put_text("mine", expiry, Condition::None)
}

fn put_text(value: &str, expiry: ExpiryPolicy, condition: Condition) -> RequestKind {
    let value = value.to_owned().into();
    RequestKind::Put { value, content_type: "text/plain".into(), expiry, condition }
}
