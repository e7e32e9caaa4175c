//! Client-facing errors, and the HTTP status and title of each error code.
//!
//! Every error is `application/problem+json` (RFC 9457) with `type`, `title`, `status`, `detail`
//! and a stable `code`.
//!
//! Guarantees: a released code never changes its meaning. `detail` says what the client can do. For
//! a write, `stored` says whether it may have been applied. The status alone is enough to decide on
//! a retry: 503 and 429 mean that nothing was done and carry `Retry-After`, whereas 504 means that
//! a write may have been applied and does not.

mod admin;
mod message;
mod redaction;

use std::fmt::Display;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER,
};
use hyper::{Method, Response, StatusCode};
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::message::Rejection;
use serde_json::{Map, Value, json};

pub use self::message::bounded_message;
use crate::Body;

/// The default `Retry-After` value, in seconds. Kept at the minimum, because conditions such as a
/// full queue or a starting node clear quickly.
const RETRY_AFTER_SECONDS: &str = "1";

/// Defines [`ErrorCode`] from each variant's HTTP status, code string and title.
macro_rules! error_codes {
    ($($(#[$doc:meta])* $variant:ident => $status:ident, $code:literal, $title:literal;)*) => {
        /// The stable, machine-readable error codes of the HTTP API.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum ErrorCode {
            $($(#[$doc])* $variant,)*
        }

        impl ErrorCode {
            /// Returns this error's HTTP status, code string and title.
            pub fn status_code_title(self) -> (StatusCode, &'static str, &'static str) {
                match self {
                    $(ErrorCode::$variant => (StatusCode::$status, $code, $title),)*
                }
            }
        }
    };
}

error_codes! {
    BadRequest => BAD_REQUEST, "bad_request", "Invalid request";
    InvalidContext => BAD_REQUEST, "invalid_context", "Invalid context token for this item";
    InvalidQuorum => BAD_REQUEST, "invalid_quorum", "Invalid quorum for this table";
    InvalidCursor => BAD_REQUEST, "invalid_cursor", "Invalid cursor";
    CursorExpired => GONE, "cursor_expired", "The cursor is too old";
    ChangeFeedDisabled => CONFLICT, "no_changes_kept", "The table has no change feed";
    NoSuchIndex => NOT_FOUND, "no_such_index", "The table has no such index";
    IndexBuilding => SERVICE_UNAVAILABLE, "index_building", "The index is still being built";
    BadOperation => BAD_REQUEST, "bad_operation", "The reconciler rejected the operation";
    Unauthenticated => UNAUTHORIZED, "unauthenticated", "Authentication required";
    AccessKeyExpired => UNAUTHORIZED, "expired", "The key has expired";
    AccessKeyRevoked => UNAUTHORIZED, "revoked", "The key was revoked";
    Forbidden => FORBIDDEN, "forbidden", "Permission denied";
    CrossSite => FORBIDDEN, "cross_site", "Cross-origin request not allowed";
    WrongHost => MISDIRECTED_REQUEST, "wrong_host", "Host not allowed";
    NotFound => NOT_FOUND, "not_found", "Not found";
    NoSuchPath => NOT_FOUND, "no_such_path", "No resource has this path";
    NoSuchTable => NOT_FOUND, "no_such_table", "No such table";
    NoSuchReconciler => NOT_FOUND, "no_such_reconciler", "No such reconciler";
    NoSuchMember => NOT_FOUND, "no_such_member", "No such member";
    MethodNotAllowed => METHOD_NOT_ALLOWED, "method_not_allowed", "Method not allowed";
    OperationsOnly => METHOD_NOT_ALLOWED, "operations_only",
        "The table takes operations, not values";
    NotAcceptable => NOT_ACCEPTABLE, "not_acceptable", "No acceptable representation";
    RequestTimeout => REQUEST_TIMEOUT, "request_timeout", "Timed out reading the request body";
    TooManySiblings => CONFLICT, "too_many_siblings", "Too many siblings";
    IdempotencyRecordExpired => CONFLICT, "outcome_forgotten",
        "The outcome of the request is no longer known";
    OperationRejected => CONFLICT, "operation_refused",
        "The item's state does not allow the operation";
    VersionTooOld => CONFLICT, "version_too_old", "The version that was read is no longer available";
    EditAlreadyApplied => CONFLICT, "stored_before",
        "The edit is stored, but its context is not available";
    BatchIncomplete => CONFLICT, "batch_incomplete", "Some requests of the batch failed";
    NotStrict => BAD_REQUEST, "not_strict", "Transactions require strict tables";
    TransactionRejected => CONFLICT, "transaction_refused", "The transaction was aborted";
    Aborted => FAILED_DEPENDENCY, "not_done", "Another part of the transaction was rejected";
    TransactionContention => SERVICE_UNAVAILABLE, "busy", "Conflict with other transactions";
    MemberIsUp => CONFLICT, "member_is_up", "The member is up";
    LastMember => CONFLICT, "last_member", "No node can take over this node's data";
    ReconcilerInUse => CONFLICT, "reconciler_in_use", "The reconciler is in use";
    DeletionProtected => CONFLICT, "deletion_protected", "The table has deletion protection";
    ReadOnly => CONFLICT, "read_only", "The table is read-only";
    NeedsConfirm => CONFLICT, "needs_confirm", "The change needs confirmation";
    BuiltIn => CONFLICT, "built_in", "The reconciler is built in";
    NoEarlierVersion => CONFLICT, "no_earlier_version", "No previous version to roll back to";
    NodesTooOld => CONFLICT, "nodes_too_old", "Not supported by nodes on an older release";
    NoSuchAccessKey => NOT_FOUND, "no_such_key", "No such key";
    TooManyAccessKeys => CONFLICT, "too_many_keys", "There are too many keys";
    AccessKeyExists => CONFLICT, "key_exists", "The access key already exists or was revoked";
    PreconditionFailed => PRECONDITION_FAILED, "precondition_failed", "Precondition failed";
    TooLarge => PAYLOAD_TOO_LARGE, "too_large", "Too large";
    ResponseTooLarge => PAYLOAD_TOO_LARGE, "answer_too_large",
        "The item exceeds the batch response limit";
    UnsupportedMediaType => UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type",
        "Unsupported media type";
    InvalidTable => UNPROCESSABLE_ENTITY, "invalid_table", "Invalid table definition";
    InvalidModule => UNPROCESSABLE_ENTITY, "invalid_module", "The module was rejected";
    LawViolated => UNPROCESSABLE_ENTITY, "law_violated", "The module violates a merge law";
    PreconditionRequired => PRECONDITION_REQUIRED, "precondition_required",
        "The write needs a context or an idempotency key";
    IdempotencyKeyReused => UNPROCESSABLE_ENTITY, "idempotency_key_reused",
        "The idempotency key was used for a different request";
    ValueRejected => UNPROCESSABLE_ENTITY, "value_refused", "The write failed validation";
    Throttled => TOO_MANY_REQUESTS, "throttled", "Rate limit exceeded";
    ReconcileFailed => INTERNAL_SERVER_ERROR, "reconcile_failed", "The reconciler failed";
    StorageFailed => INTERNAL_SERVER_ERROR, "storage_failed", "The store failed";
    QuorumUnmet => SERVICE_UNAVAILABLE, "quorum_unmet", "Too few replicas responded";
    /// A write missed its quorum, but some replicas may have stored it.
    WriteOutcomeUnknown => GATEWAY_TIMEOUT, "quorum_unmet",
        "Too few replicas responded, and the write may be stored";
    Overloaded => SERVICE_UNAVAILABLE, "overloaded", "The node is overloaded";
    NotReady => SERVICE_UNAVAILABLE, "not_ready", "The node is not ready";
    TableMoved => SERVICE_UNAVAILABLE, "moved", "The table was replaced by another table";
    Quarantined => SERVICE_UNAVAILABLE, "quarantined", "The reconciler is quarantined";
    StorageFull => INSUFFICIENT_STORAGE, "storage_full", "The disk is full";
    InvalidReplication => UNPROCESSABLE_ENTITY, "invalid_replication", "Invalid replication";
    NoSuchReplication => NOT_FOUND, "no_such_replication", "No such replication";
    ReplicationConflict => CONFLICT, "replication_conflict",
        "The replication's state does not allow the request";
    SourceUnavailable => SERVICE_UNAVAILABLE, "source_unavailable",
        "The source cluster is unavailable";
}

/// An HTTP response extension that carries the error code and, for access errors, the missing
/// permission. Read by logging and metrics.
#[derive(Clone, Debug)]
pub struct ProblemCode(pub &'static str, pub Option<String>);

/// Whether a failed write may still have been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteApplied {
    No,
    /// A replica may have stored the write and may propagate it.
    Maybe,
}

/// An HTTP API error, sent as `application/problem+json` (RFC 9457).
#[derive(Debug)]
pub struct Problem {
    code: ErrorCode,
    /// Whether the write may have been applied; `None` for reads.
    stored: Option<WriteApplied>,
    /// Whether the detail has the message of a module that failed.
    quotes_module: bool,
    detail: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    extra_fields: Map<String, Value>,
}

impl Problem {
    /// Creates an error. `detail` should say what is wrong and what the client can do.
    pub fn new(code: ErrorCode, detail: impl Display) -> Self {
        Problem {
            code,
            stored: None,
            quotes_module: false,
            detail: bounded_message(detail),
            headers: Vec::new(),
            extra_fields: Map::new(),
        }
    }

    /// Creates a 400 `bad_request` error.
    pub fn bad_request(detail: impl Display) -> Self {
        Self::new(ErrorCode::BadRequest, detail)
    }

    /// Creates a 404 `not_found` error.
    pub fn not_found(detail: impl Display) -> Self {
        Self::new(ErrorCode::NotFound, detail)
    }

    /// Creates a 404 `no_such_table` error.
    pub fn no_such_table() -> Self {
        Self::from(Rejection::NoSuchTable)
    }

    /// Creates a 404 `no_such_reconciler` error.
    pub fn no_such_reconciler() -> Self {
        Self::from(kinfold_node::AdminError::NoSuchReconciler)
    }

    /// Creates a 405 error with an `Allow` header.
    pub fn method_not_allowed(allow: &'static str, detail: impl Display) -> Self {
        Self::new(ErrorCode::MethodNotAllowed, detail)
            .with_header(ALLOW, HeaderValue::from_static(allow))
    }

    /// Creates a 413 error that closes the connection, because the rest of the body will not be
    /// read.
    pub fn body_too_large(detail: impl Display) -> Self {
        Self::new(ErrorCode::TooLarge, detail)
            .with_header(CONNECTION, HeaderValue::from_static("close"))
    }

    /// Returns the error code.
    pub fn code(&self) -> ErrorCode {
        self.code
    }

    /// Prepends `prefix` to the detail message.
    pub fn with_prefix(mut self, prefix: impl Display) -> Self {
        self.detail = format!("{prefix}{}", self.detail);
        self
    }

    /// Creates the error for an item key without the sort key that its table requires.
    pub fn missing_sort_key(advice: &str) -> Self {
        Problem::bad_request(format_args!("the table has sort keys: {advice}"))
            .with_field("missing_sort_key", true.into())
    }

    /// Replaces the message, and keeps the other fields.
    pub fn with_detail(mut self, detail: impl Display) -> Self {
        self.detail = message::bounded_message(detail);
        self
    }

    /// Replaces the error code.
    pub fn with_code(mut self, code: ErrorCode) -> Self {
        self.code = code;
        self
    }

    /// Marks the failed write as possibly applied.
    pub fn with_unknown_outcome(mut self) -> Self {
        self.stored = Some(WriteApplied::Maybe);
        self
    }

    /// Returns true if the failed write may have been applied.
    pub fn may_be_stored(&self) -> bool {
        matches!(self.stored, Some(WriteApplied::Maybe))
    }

    /// Sets the `stored` field for the request's method: omitted for reads, and `no` by default for
    /// writes.
    pub fn for_method(mut self, method: &Method) -> Self {
        self.stored = match *method {
            Method::GET | Method::HEAD => None,
            _ => self.stored.or(Some(WriteApplied::No)),
        };
        self
    }

    /// Adds a response header.
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Adds a field to the JSON body.
    pub fn with_field(mut self, name: &str, value: Value) -> Self {
        self.extra_fields.insert(name.to_owned(), value);
        self
    }

    /// Returns the human-readable detail message.
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Returns the error body as JSON.
    pub fn to_json(&self) -> Value {
        Value::Object(self.to_json_map())
    }

    /// Returns the fields of the JSON error body.
    pub fn to_json_map(&self) -> Map<String, Value> {
        let (status, code, title) = self.code.status_code_title();
        let mut body = Map::new();
        body.insert("type".into(), json!(format!("urn:kinfold:problem:{code}")));
        body.insert("title".into(), json!(title));
        body.insert("status".into(), json!(status.as_u16()));
        body.insert("detail".into(), json!(self.detail));
        body.insert("code".into(), json!(code));
        if let Some(stored) = self.stored {
            let text = match stored {
                WriteApplied::No => "no",
                WriteApplied::Maybe => "maybe",
            };
            body.insert("stored".into(), json!(text));
        }
        body.extend(self.extra_fields.clone());
        body
    }

    /// Converts the error to an HTTP response.
    pub fn into_response(self) -> Response<Body> {
        self.into_response_with(b"")
    }

    /// Converts the error to an HTTP response, appending already serialized JSON fields.
    pub fn into_response_with(self, raw_fields: &[u8]) -> Response<Body> {
        let (status, code, _) = self.code.status_code_title();
        let mut text = self.to_json().to_string().into_bytes();
        if !raw_fields.is_empty() {
            text.pop();
            text.push(b',');
            text.extend_from_slice(raw_fields);
            text.push(b'}');
        }
        text.push(b'\n');
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = status;
        let missing_grant = self.extra_fields.get("missing").and_then(Value::as_str);
        let code = ProblemCode(code, missing_grant.map(str::to_owned));
        response.extensions_mut().insert(code);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(CACHE_CONTROL, crate::NO_STORE);
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        for (name, value) in self.headers {
            headers.insert(name, value);
        }
        response
    }
}

impl Problem {
    /// Like [`Problem::new`], and adds the remedy if a store has failed.
    pub(crate) fn with_storage_remedy(code: ErrorCode, cause: &dyn std::fmt::Display) -> Self {
        let remedy = match code {
            ErrorCode::StorageFailed => "; retry, and check the disks that GET /v1/cluster names",
            _ => "",
        };
        Problem::new(code, format_args!("{cause}{remedy}"))
    }
}

impl From<Rejection> for Problem {
    fn from(rejection: Rejection) -> Self {
        let code = match &rejection {
            Rejection::NoSuchTable => ErrorCode::NoSuchTable,
            Rejection::QuorumUnmet { may_be_stored: true, .. } => ErrorCode::WriteOutcomeUnknown,
            Rejection::QuorumUnmet { .. } => ErrorCode::QuorumUnmet,
            Rejection::Overloaded | Rejection::MergeTimedOut => ErrorCode::Overloaded,
            Rejection::Storage(StoreError::Overloaded) => ErrorCode::Overloaded,
            Rejection::NotReady(_) => ErrorCode::NotReady,
            Rejection::TooManySiblings { .. } => ErrorCode::TooManySiblings,
            Rejection::BadOperation(_) => ErrorCode::BadOperation,
            Rejection::PatchConflict(_) => ErrorCode::OperationRejected,
            Rejection::VersionTooOld => ErrorCode::VersionTooOld,
            Rejection::ItemDeleted => ErrorCode::NotFound,
            Rejection::PreconditionRequired(_) => ErrorCode::PreconditionRequired,
            Rejection::ReconcileFailed(_) => ErrorCode::ReconcileFailed,
            Rejection::Quarantined(_) => ErrorCode::Quarantined,
            Rejection::KeyReused => ErrorCode::IdempotencyKeyReused,
            Rejection::CursorExpired => ErrorCode::CursorExpired,
            Rejection::ValueRejected(_) => ErrorCode::ValueRejected,
            Rejection::Storage(StoreError::Full) => ErrorCode::StorageFull,
            Rejection::Storage(StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Closed) => {
                ErrorCode::StorageFailed
            }
        };
        let problem = Problem::with_storage_remedy(code, &rejection).quoting_failed_module();
        match &rejection {
            // Mark the write's outcome as unknown: some replicas may have stored the write, and a
            // commit that reported an I/O error may still have reached the disk.
            Rejection::QuorumUnmet { may_be_stored: true, .. }
            | Rejection::Storage(StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Closed) => {
                problem.with_unknown_outcome()
            }
            Rejection::ReconcileFailed(reason)
            | Rejection::Quarantined(reason)
            | Rejection::ValueRejected(reason) => problem.with_header(
                crate::headers::RECONCILE_ERROR,
                crate::headers::sanitized_value(reason),
            ),
            _ => problem,
        }
    }
}
