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

use std::fmt::Display;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER,
};
use hyper::{Method, Response, StatusCode};
use serde_json::{Map, Value, json};

use super::Body;
use crate::protocol::effect::StoreError;
use crate::protocol::message::Refusal;

/// The default `Retry-After` value. It is the minimum, because conditions such as a full queue or a
/// starting node clear quickly.
const RETRY_AFTER_SECONDS: &str = "1";

/// The stable, machine-readable error codes of the HTTP API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Code {
    BadRequest,
    InvalidContext,
    InvalidQuorum,
    InvalidCursor,
    CursorExpired,
    NoChangesKept,
    NoSuchIndex,
    IndexBuilding,
    BadOperation,
    Unauthenticated,
    Expired,
    Revoked,
    Forbidden,
    CrossSite,
    WrongHost,
    NotFound,
    NoSuchPath,
    NoSuchTable,
    NoSuchReconciler,
    NoSuchMember,
    MethodNotAllowed,
    OperationsOnly,
    NotAcceptable,
    RequestTimeout,
    TooManySiblings,
    OutcomeForgotten,
    OperationRefused,
    StoredBefore,
    BatchIncomplete,
    NotStrict,
    TransactionRefused,
    NotDone,
    Busy,
    MemberIsUp,
    LastMember,
    ReconcilerInUse,
    NeedsConfirm,
    BuiltIn,
    NoEarlierVersion,
    NodesTooOld,
    NoSuchKey,
    TooManyKeys,
    KeyExists,
    PreconditionFailed,
    TooLarge,
    AnswerTooLarge,
    UnsupportedMediaType,
    InvalidTable,
    InvalidModule,
    LawViolated,
    KeyReused,
    ValueRefused,
    Throttled,
    ReconcileFailed,
    StorageFailed,
    QuorumUnmet,
    /// A write missed its quorum, but some replicas may have stored it.
    QuorumUnmetOfWrite,
    Overloaded,
    NotReady,
    Moved,
    Quarantined,
    StorageFull,
}

impl Code {
    /// Returns this error's HTTP status, code string and title.
    pub fn row(self) -> (StatusCode, &'static str, &'static str) {
        use StatusCode as S;
        match self {
            Code::BadRequest => (S::BAD_REQUEST, "bad_request", "The request is wrong"),
            Code::InvalidContext => {
                (S::BAD_REQUEST, "invalid_context", "The context token is not one for this item")
            }
            Code::InvalidQuorum => {
                (S::BAD_REQUEST, "invalid_quorum", "The quorum cannot be had in this table")
            }
            Code::InvalidCursor => {
                (S::BAD_REQUEST, "invalid_cursor", "The cursor is not one of this list")
            }
            Code::CursorExpired => {
                (S::GONE, "cursor_expired", "What follows the cursor is not kept any more")
            }
            Code::NoSuchIndex => (S::NOT_FOUND, "no_such_index", "The table has no such index"),
            Code::IndexBuilding => {
                (S::SERVICE_UNAVAILABLE, "index_building", "The index is not complete yet")
            }
            Code::NoChangesKept => {
                (S::CONFLICT, "no_changes_kept", "The table does not keep which items changed")
            }
            Code::BadOperation => {
                (S::BAD_REQUEST, "bad_operation", "The reconciler refuses the operation")
            }
            Code::Unauthenticated => (S::UNAUTHORIZED, "unauthenticated", "A key is needed"),
            Code::Expired => (S::UNAUTHORIZED, "expired", "The key has expired"),
            Code::Revoked => (S::UNAUTHORIZED, "revoked", "The key was revoked"),
            Code::Forbidden => (S::FORBIDDEN, "forbidden", "The key does not allow this"),
            Code::CrossSite => {
                (S::FORBIDDEN, "cross_site", "A page of another site sent the request")
            }
            Code::WrongHost => {
                (S::MISDIRECTED_REQUEST, "wrong_host", "The node is not called this")
            }
            Code::NotFound => (S::NOT_FOUND, "not_found", "Nothing is here"),
            Code::NoSuchPath => (S::NOT_FOUND, "no_such_path", "No resource has this path"),
            Code::NoSuchTable => (S::NOT_FOUND, "no_such_table", "No such table"),
            Code::NoSuchReconciler => (S::NOT_FOUND, "no_such_reconciler", "No such reconciler"),
            Code::NoSuchMember => (S::NOT_FOUND, "no_such_member", "No such member"),
            Code::MethodNotAllowed => (
                S::METHOD_NOT_ALLOWED,
                "method_not_allowed",
                "The method does not go with this path",
            ),
            Code::OperationsOnly => {
                (S::METHOD_NOT_ALLOWED, "operations_only", "The table takes operations, not values")
            }
            Code::NotAcceptable => {
                (S::NOT_ACCEPTABLE, "not_acceptable", "No acceptable representation")
            }
            Code::RequestTimeout => {
                (S::REQUEST_TIMEOUT, "request_timeout", "The request's body did not come in time")
            }
            Code::TooManySiblings => (S::CONFLICT, "too_many_siblings", "Too many siblings"),
            Code::OutcomeForgotten => (
                S::CONFLICT,
                "outcome_forgotten",
                "Nobody knows any more what became of the request",
            ),
            Code::OperationRefused => {
                (S::CONFLICT, "operation_refused", "The item's state does not allow the operation")
            }
            Code::StoredBefore => (
                S::CONFLICT,
                "stored_before",
                "The edit was stored before, and its context is not known",
            ),
            Code::BatchIncomplete => {
                (S::CONFLICT, "batch_incomplete", "Some requests of the batch failed")
            }
            Code::NotStrict => (S::BAD_REQUEST, "not_strict", "Transactions are for strict tables"),
            Code::TransactionRefused => (
                S::CONFLICT,
                "transaction_refused",
                "Something stood in the way of the transaction",
            ),
            Code::NotDone => {
                (S::FAILED_DEPENDENCY, "not_done", "Another part of the transaction was refused")
            }
            Code::Busy => (S::SERVICE_UNAVAILABLE, "busy", "Other transactions use the items"),
            Code::MemberIsUp => (S::CONFLICT, "member_is_up", "The member is up"),
            Code::LastMember => {
                (S::CONFLICT, "last_member", "Nobody could take over the node's data")
            }
            Code::ReconcilerInUse => {
                (S::CONFLICT, "reconciler_in_use", "Tables use the reconciler")
            }
            Code::NeedsConfirm => {
                (S::CONFLICT, "needs_confirm", "Clients would not get what they get now")
            }
            Code::BuiltIn => (S::CONFLICT, "built_in", "The reconciler is built in"),
            Code::NoEarlierVersion => {
                (S::CONFLICT, "no_earlier_version", "There is nothing to go back to")
            }
            Code::NodesTooOld => {
                (S::CONFLICT, "nodes_too_old", "Nodes of an older release do not know this")
            }
            Code::NoSuchKey => (S::NOT_FOUND, "no_such_key", "No such key"),
            Code::TooManyKeys => (S::CONFLICT, "too_many_keys", "There are too many keys"),
            Code::KeyExists => (S::CONFLICT, "key_exists", "There is or was such a key"),
            Code::PreconditionFailed => (
                S::PRECONDITION_FAILED,
                "precondition_failed",
                "The item is not as the request wants it",
            ),
            Code::TooLarge => (S::PAYLOAD_TOO_LARGE, "too_large", "Too large"),
            Code::AnswerTooLarge => (
                S::PAYLOAD_TOO_LARGE,
                "answer_too_large",
                "The item does not fit into the batch's answer",
            ),
            Code::UnsupportedMediaType => {
                (S::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", "Unsupported media type")
            }
            Code::InvalidTable => {
                (S::UNPROCESSABLE_ENTITY, "invalid_table", "The table's definition is refused")
            }
            Code::InvalidModule => {
                (S::UNPROCESSABLE_ENTITY, "invalid_module", "The module is refused")
            }
            Code::LawViolated => {
                (S::UNPROCESSABLE_ENTITY, "law_violated", "The module breaks a law of folding")
            }
            Code::KeyReused => (
                S::UNPROCESSABLE_ENTITY,
                "idempotency_key_reused",
                "The key came with another request before",
            ),
            Code::ValueRefused => (
                S::UNPROCESSABLE_ENTITY,
                "value_refused",
                "The table's reconciler or one of its indexes refuses the value",
            ),
            Code::Throttled => (S::TOO_MANY_REQUESTS, "throttled", "The rate is spent"),
            Code::ReconcileFailed => {
                (S::INTERNAL_SERVER_ERROR, "reconcile_failed", "The reconciler failed")
            }
            Code::StorageFailed => (S::INTERNAL_SERVER_ERROR, "storage_failed", "The store failed"),
            Code::QuorumUnmet => {
                (S::SERVICE_UNAVAILABLE, "quorum_unmet", "Too few replicas answered")
            }
            Code::QuorumUnmetOfWrite => (
                S::GATEWAY_TIMEOUT,
                "quorum_unmet",
                "Too few replicas answered, and the write may be stored",
            ),
            Code::Overloaded => (S::SERVICE_UNAVAILABLE, "overloaded", "The node is overloaded"),
            Code::NotReady => (S::SERVICE_UNAVAILABLE, "not_ready", "The node is not ready"),
            Code::Moved => {
                (S::SERVICE_UNAVAILABLE, "moved", "Another table has taken this one's place")
            }
            Code::Quarantined => {
                (S::SERVICE_UNAVAILABLE, "quarantined", "The reconciler is quarantined")
            }
            Code::StorageFull => (S::INSUFFICIENT_STORAGE, "storage_full", "The disk is full"),
        }
    }
}

/// A response extension with the error code and any missing grant, for logs and metrics.
#[derive(Clone, Debug)]
pub struct ProblemCode(pub &'static str, pub Option<String>);

/// Whether a failed write may still have been applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stored {
    No,
    /// A replica may have stored the write and may propagate it.
    Maybe,
}

/// An HTTP API error, sent as `application/problem+json` (RFC 9457).
#[derive(Debug)]
pub struct Problem {
    code: Code,
    /// Whether the write may have been applied; `None` for reads.
    stored: Option<Stored>,
    detail: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    members: Map<String, Value>,
}

impl Problem {
    /// Creates an error. `detail` should say what is wrong and what the client can do.
    pub fn new(code: Code, detail: impl Display) -> Self {
        Problem {
            code,
            stored: None,
            detail: detail.to_string(),
            headers: Vec::new(),
            members: Map::new(),
        }
    }

    /// Creates a 400 `bad_request` error.
    pub fn bad_request(detail: impl Display) -> Self {
        Self::new(Code::BadRequest, detail)
    }

    /// Creates a 404 `not_found` error.
    pub fn not_found(detail: impl Display) -> Self {
        Self::new(Code::NotFound, detail)
    }

    /// Creates a 404 `no_such_table` error.
    pub fn no_such_table() -> Self {
        Self::from(Refusal::NoSuchTable)
    }

    /// Creates a 404 `no_such_reconciler` error.
    pub fn no_such_reconciler() -> Self {
        Self::from(crate::node::AdminError::NoSuchReconciler)
    }

    /// Creates a 405 error with an `Allow` header.
    pub fn method_not_allowed(allow: &'static str, detail: impl Display) -> Self {
        Self::new(Code::MethodNotAllowed, detail).with(ALLOW, HeaderValue::from_static(allow))
    }

    /// Creates a 413 error that closes the connection, because the rest of the body will not be
    /// read.
    pub fn body_too_large(detail: impl Display) -> Self {
        Self::new(Code::TooLarge, detail).with(CONNECTION, HeaderValue::from_static("close"))
    }

    /// Returns the error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Prepends `prefix` to the detail message.
    pub fn with_prefix(mut self, words: impl Display) -> Self {
        self.detail = format!("{words}{}", self.detail);
        self
    }

    /// Replaces the error code.
    pub fn under(mut self, code: Code) -> Self {
        self.code = code;
        self
    }

    /// Marks the failed write as possibly applied.
    pub fn perhaps_stored(mut self) -> Self {
        self.stored = Some(Stored::Maybe);
        self
    }

    /// Returns true if the failed write may have been applied.
    pub fn may_be_stored(&self) -> bool {
        matches!(self.stored, Some(Stored::Maybe))
    }

    /// Sets the `stored` field for the request's method: omitted for reads, and `no` by default for
    /// writes.
    pub fn to(mut self, method: &Method) -> Self {
        self.stored = match *method {
            Method::GET | Method::HEAD => None,
            _ => self.stored.or(Some(Stored::No)),
        };
        self
    }

    /// Adds a response header.
    pub fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Adds a field to the JSON body.
    pub fn with_member(mut self, name: &str, value: Value) -> Self {
        self.members.insert(name.to_owned(), value);
        self
    }

    /// Returns the human-readable detail message.
    pub fn detail(&self) -> &str {
        &self.detail
    }

    /// Returns the error body as JSON.
    pub fn document(&self) -> Value {
        Value::Object(self.as_members())
    }

    /// Returns the fields of the JSON error body.
    pub fn as_members(&self) -> Map<String, Value> {
        let (status, code, title) = self.code.row();
        let mut body = Map::new();
        body.insert("type".into(), json!(format!("urn:kinfold:problem:{code}")));
        body.insert("title".into(), json!(title));
        body.insert("status".into(), json!(status.as_u16()));
        body.insert("detail".into(), json!(self.detail));
        body.insert("code".into(), json!(code));
        if let Some(stored) = self.stored {
            let text = match stored {
                Stored::No => "no",
                Stored::Maybe => "maybe",
            };
            body.insert("stored".into(), json!(text));
        }
        body.extend(self.members.clone());
        body
    }

    /// Converts the error to an HTTP response.
    pub fn into_response(self) -> Response<Body> {
        self.into_response_with(b"")
    }

    /// Converts the error to an HTTP response, appending already serialized JSON fields.
    pub fn into_response_with(self, more: &[u8]) -> Response<Body> {
        let (status, code, _) = self.code.row();
        let mut text = self.document().to_string().into_bytes();
        if !more.is_empty() {
            text.pop();
            text.push(b',');
            text.extend_from_slice(more);
            text.push(b'}');
        }
        text.push(b'\n');
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = status;
        let missing = self.members.get("missing").and_then(Value::as_str);
        let code = ProblemCode(code, missing.map(str::to_owned));
        response.extensions_mut().insert(code);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(CACHE_CONTROL, super::NO_STORE);
        if matches!(status, StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
            headers.insert(RETRY_AFTER, HeaderValue::from_static(RETRY_AFTER_SECONDS));
        }
        for (name, value) in self.headers {
            headers.insert(name, value);
        }
        response
    }
}

impl From<Refusal> for Problem {
    fn from(refusal: Refusal) -> Self {
        let code = match &refusal {
            Refusal::NoSuchTable => Code::NoSuchTable,
            Refusal::QuorumUnmet { may_be_stored: true, .. } => Code::QuorumUnmetOfWrite,
            Refusal::QuorumUnmet { .. } => Code::QuorumUnmet,
            Refusal::Overloaded | Refusal::StillFolding => Code::Overloaded,
            Refusal::Storage(StoreError::Overloaded) => Code::Overloaded,
            Refusal::NotReady(_) => Code::NotReady,
            Refusal::TooManySiblings { .. } => Code::TooManySiblings,
            Refusal::BadOperation(_) => Code::BadOperation,
            Refusal::ReconcileFailed(_) => Code::ReconcileFailed,
            Refusal::Quarantined(_) => Code::Quarantined,
            Refusal::KeyReused => Code::KeyReused,
            Refusal::ChangesGone => Code::CursorExpired,
            Refusal::ValueRefused(_) => Code::ValueRefused,
            Refusal::Storage(StoreError::Full) => Code::StorageFull,
            Refusal::Storage(StoreError::Corrupt(_) | StoreError::Io(_)) => Code::StorageFailed,
        };
        let problem = Problem::new(code, &refusal);
        match &refusal {
            // A commit that reported an I/O error may still have reached the disk.
            Refusal::QuorumUnmet { may_be_stored: true, .. }
            | Refusal::Storage(StoreError::Corrupt(_) | StoreError::Io(_)) => {
                problem.perhaps_stored()
            }
            Refusal::ReconcileFailed(reason)
            | Refusal::Quarantined(reason)
            | Refusal::ValueRefused(reason) => {
                problem.with(super::headers::RECONCILE_ERROR, super::headers::text(reason))
            }
            _ => problem,
        }
    }
}
