//! The headers that both nodes and clients use.

use hyper::header::HeaderName;

/// The context: the versions that the client has seen.
pub const CONTEXT: HeaderName = HeaderName::from_static("kinfold-context");
/// How many siblings the answer was made from.
pub const SIBLINGS: HeaderName = HeaderName::from_static("kinfold-siblings");
/// The module that folded them: `name@sha256:…`.
pub const RECONCILER: HeaderName = HeaderName::from_static("kinfold-reconciler");
/// Why the module did not fold them.
pub const RECONCILE_ERROR: HeaderName = HeaderName::from_static("kinfold-reconcile-error");
/// When the item ends, as a time; missing if it does not.
pub const EXPIRES: HeaderName = HeaderName::from_static("kinfold-expires");
/// A warning about a request that was carried out all the same.
pub const WARNING: HeaderName = HeaderName::from_static("kinfold-warning");
/// The client's key for a write: a repeated write with the same key counts once.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
/// The version of an item in a strict table: a whole number that rises with every change.
pub const VERSION: HeaderName = HeaderName::from_static("kinfold-version");
/// Which attempt of a write this is, from 1.
pub const ATTEMPT: HeaderName = HeaderName::from_static("kinfold-attempt");
/// When a write was first sent, by the time of the cluster's answers.
pub const SENT: HeaderName = HeaderName::from_static("kinfold-sent");
/// What a client prefers in an answer (RFC 7240).
pub const PREFER: HeaderName = HeaderName::from_static("prefer");
/// Identifies a request in logs. Every answer of a node has it.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Whether a media type says that the bytes are JSON (RFC 6839 for `+json`).
pub fn is_json(content_type: &str) -> bool {
    let essence = content_type.split(';').next().unwrap_or_default().trim();
    let ends_with = |end: &str| {
        let at = essence.len().checked_sub(end.len());
        at.and_then(|at| essence.get(at..)).is_some_and(|found| found.eq_ignore_ascii_case(end))
    };
    essence.eq_ignore_ascii_case("application/json") || ends_with("+json")
}
