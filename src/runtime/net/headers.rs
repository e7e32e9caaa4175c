//! HTTP header names shared by nodes and clients.

use hyper::header::HeaderName;

/// The causal context, which identifies the item versions that the client has seen.
pub const CONTEXT: HeaderName = HeaderName::from_static("kinfold-context");
/// Number of siblings that the response was built from.
pub const SIBLINGS: HeaderName = HeaderName::from_static("kinfold-siblings");
/// Number of a document's fields that have a conflict. Absent if there is none.
pub const CONFLICTS: HeaderName = HeaderName::from_static("kinfold-conflicts");
/// The module that merged the siblings, as `name@sha256:…`.
pub const RECONCILER: HeaderName = HeaderName::from_static("kinfold-reconciler");
/// Reason why the module failed to merge the siblings.
pub const RECONCILE_ERROR: HeaderName = HeaderName::from_static("kinfold-reconcile-error");
/// The item's expiry time. Absent if the item has no TTL.
pub const EXPIRES: HeaderName = HeaderName::from_static("kinfold-expires");
/// A warning about a request that was executed anyway.
pub const WARNING: HeaderName = HeaderName::from_static("kinfold-warning");
/// Client-chosen id of a write. Retries with the same key are deduplicated.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// Version of an item in a strict table: an integer that increases with every change.
pub const VERSION: HeaderName = HeaderName::from_static("kinfold-version");
/// Attempt number of a write, starting at 1.
pub const ATTEMPT: HeaderName = HeaderName::from_static("kinfold-attempt");
/// Time of a write's first attempt, by the cluster's clock as estimated from `Date` headers.
pub const SENT: HeaderName = HeaderName::from_static("kinfold-sent");
/// The client's response preferences (RFC 7240).
pub const PREFER: HeaderName = HeaderName::from_static("prefer");
/// Identifies a request in logs. Nodes set it on every response.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The media type of RFC 7396.
pub const MERGE_PATCH: &str = "application/merge-patch+json";
/// The media type of RFC 6902.
pub const JSON_PATCH: &str = "application/json-patch+json";

/// Returns the type and subtype of a `Content-Type`. Its parameters need not be well-formed, because a
/// stored value can have any.
pub fn media_type(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

/// Returns true for `application/json` and for media types with the `+json` suffix (RFC 6839).
pub fn is_json(content_type: &str) -> bool {
    let media_type = media_type(content_type);
    let ends_with = |suffix: &str| {
        let start = media_type.len().checked_sub(suffix.len());
        start
            .and_then(|start| media_type.get(start..))
            .is_some_and(|tail| tail.eq_ignore_ascii_case(suffix))
    };
    media_type.eq_ignore_ascii_case("application/json") || ends_with("+json")
}
