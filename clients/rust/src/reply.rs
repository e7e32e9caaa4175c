//! Raw HTTP responses and error documents.

use std::fmt;

use bytes::Bytes;
use hyper::{HeaderMap, StatusCode};
use serde::Deserialize;

use crate::headers::{CONTEXT, WARNING, is_write_warning};
use crate::item_json::ItemJson;
use crate::{ClientError, Context, Found, Item};

/// A buffered HTTP response with any status.
#[derive(Clone, Debug)]
pub struct Reply {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The problem details of an error response (RFC 9457).
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The HTTP status.
    pub status: u16,
    /// A stable, machine-readable error code.
    pub code: String,
    /// A human-readable explanation.
    pub detail: String,
    pub title: String,
    /// Whether a write may have been stored: `no` or `maybe`.
    stored: String,
    #[serde(skip)]
    current_item: Option<Box<CurrentItem>>,
}

/// The item's state when a conditional write failed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CurrentItem {
    context: Context,
    item: Option<Item>,
}

impl Problem {
    /// Creates a client-side `bad_request` error in the same form as a node's.
    pub(crate) fn bad_request(detail: &str) -> Self {
        Problem::new(StatusCode::BAD_REQUEST, "bad_request", detail.to_owned())
    }

    /// Creates an error that the client has found, in the same form as a node's.
    pub(crate) fn new(status: StatusCode, code: &str, detail: String) -> Self {
        Problem { status: status.as_u16(), code: code.to_owned(), detail, ..Problem::default() }
    }

    /// Records that no write was applied.
    pub(crate) fn with_nothing_stored(self) -> Self {
        Problem { stored: "no".to_owned(), ..self }
    }

    /// Creates a `precondition_failed` error for an item with the current state `context`.
    pub(crate) fn precondition_failed(detail: String, context: Context) -> Self {
        Problem {
            status: StatusCode::PRECONDITION_FAILED.as_u16(),
            code: "precondition_failed".to_owned(),
            detail,
            stored: "no".to_owned(),
            current_item: Some(Box::new(CurrentItem { context, item: None })),
            ..Problem::default()
        }
    }

    /// Returns true if the error is transient, so that a retry may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(self.status, 429 | 502..=504)
    }

    /// For `precondition_failed`, returns the item's current causal context, with its ETag and
    /// version if it exists. A write with this context replaces the item. Returns `None` for other
    /// errors.
    pub fn context(&self) -> Option<&Context> {
        self.current_item.as_ref().map(|current_item| &current_item.context)
    }

    /// For `precondition_failed`, returns the current item if the response included it. If not,
    /// read the item.
    pub fn item(&self) -> Option<&Item> {
        self.current_item.as_ref()?.item.as_ref()
    }

    /// Returns true if this response leaves open whether the write was applied. That includes a 5xx
    /// without the `stored` field, which may come from a proxy.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        match &*self.stored {
            "" => self.status >= 500,
            stored => stored == "maybe",
        }
    }

    /// Sets the problem's `stored` field to describe all attempts of the write. `may_be_stored`
    /// says whether any attempt may have been applied.
    pub(crate) fn with_write_outcome(mut self, may_be_stored: bool) -> Self {
        let may_be_stored = match &*self.code {
            // Ignore earlier attempts for these error codes: the node's response already accounts
            // for all attempts of the write.
            "precondition_failed" | "operation_refused" => false,
            "outcome_forgotten" => true,
            _ => may_be_stored || self.may_be_stored(),
        };
        if may_be_stored && self.stored == "no" {
            self.detail.insert_str(
                0,
                "another attempt of this write may have been stored; this one failed: ",
            );
        }
        let stored = if may_be_stored { "maybe" } else { "no" };
        stored.clone_into(&mut self.stored);
        self
    }

    /// Returns true if the write may have been applied despite this error.
    pub fn may_be_stored(&self) -> bool {
        // Treat a missing `stored` field as "maybe", because the response may come from a proxy.
        self.stored != "no"
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.code.as_str() {
            "" => write!(formatter, "rejected with HTTP {}", self.status),
            code => write!(formatter, "{} ({code})", self.detail),
        }
    }
}

impl Reply {
    /// Returns a header value, or `None` if it is absent or not visible ASCII.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// Returns the causal context token, if the response has one.
    pub fn context(&self) -> Option<&str> {
        self.header(CONTEXT.as_str())
    }

    /// Iterates over the `Kinfold-Warning` headers.
    pub fn warnings(&self) -> impl Iterator<Item = &str> {
        self.headers.get_all(WARNING).iter().filter_map(|warning| warning.to_str().ok())
    }

    /// Returns the warning about a write, if the response has one.
    pub(crate) fn write_warning(&self) -> Option<&str> {
        self.warnings().find(|warning| is_write_warning(warning.as_bytes()))
    }

    /// Logs the warning about a write, for callers whose result has no place for it.
    pub(crate) fn log_write_warning(&self) {
        if let Some(warning) = self.write_warning() {
            tracing::warn!("{warning}");
        }
    }

    /// Parses a successful response as JSON. Fails with the problem of any other response.
    pub(crate) fn success_json<T: for<'de> Deserialize<'de>>(&self) -> Result<T, ClientError> {
        if self.status.is_success() {
            self.json()
        } else {
            Err(ClientError::Refused(self.problem()))
        }
    }

    /// Parses the body as JSON.
    pub fn json<T: for<'de> Deserialize<'de>>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|source| ClientError::NotJson { source })
    }

    /// Parses the problem details of an error response. The text fields are empty if the body is
    /// not a problem document.
    pub fn problem(&self) -> Problem {
        let parsed: Problem = serde_json::from_slice(&self.body).unwrap_or_default();
        let precondition_failed = self.status == StatusCode::PRECONDITION_FAILED;
        Problem {
            status: self.status.as_u16(),
            current_item: precondition_failed.then(|| Box::new(self.current_item())),
            ..parsed
        }
    }

    /// Extracts the item's current state from a 412 response.
    fn current_item(&self) -> CurrentItem {
        #[derive(Default, Deserialize)]
        struct ProblemBody {
            item: Option<ItemJson>,
        }
        let context = Context::from_reply(self);
        let body: ProblemBody = serde_json::from_slice(&self.body).unwrap_or_default();
        let item = match body.item {
            Some(item) => item.item().ok(),
            // A missing ETag means that the item does not exist.
            None => context.etag().is_empty().then(|| Item {
                found: Found::Absent,
                expires: None,
                conflicts: 0,
                context: context.clone(),
            }),
        };
        CurrentItem { context, item }
    }
}
