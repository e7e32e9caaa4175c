//! Builder for typed requests, which are sent when awaited.

use std::fmt::Display;
use std::pin::Pin;

use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};
use hyper::{Method, StatusCode};
use serde::Serialize;

use crate::headers::{IDEMPOTENCY_KEY, PREFER};
use crate::request::IdempotencyKeySource;
use crate::table::parse_write_reply;
use crate::{Client, ClientError, Context, Item, Reply, Request, json, simulated};

/// Largest value size for which a conditional write asks the node to return the item, which saves a
/// read if the precondition fails. Larger writes do not ask, because a successful response would
/// echo the value.
const MAX_ECHOED_VALUE_BYTES: usize = 4096;

/// A request that is sent when awaited and retried when that is safe (see
/// [`MAX_TRIES`](crate::MAX_TRIES)).
#[must_use = "calls do nothing unless awaited"]
pub struct Call<T> {
    client: Client,
    request: Result<Request, ClientError>,
    /// Idempotency key of a write. `None` for reads.
    idempotency_key: Option<String>,
    /// Whether the idempotency key was generated for this call rather than supplied by the caller.
    is_key_generated: bool,
    /// Whether the call has no effect and need not be sent.
    is_no_op: bool,
    parse_reply: fn(Reply) -> Result<T, ClientError>,
}

/// Generates a random 128-bit idempotency key.
pub(crate) fn new_idempotency_key() -> String {
    let mut bytes = [0; 16];
    simulated::fill_random(&mut bytes).expect("the system has entropy");
    format!("{:032x}", u128::from_ne_bytes(bytes))
}

impl<T> Call<T> {
    /// Creates a call. `parse_reply` converts the HTTP response to the typed result.
    pub(crate) fn new(
        client: &Client,
        request: Request,
        parse_reply: fn(Reply) -> Result<T, ClientError>,
    ) -> Self {
        let is_write = request.method != Method::GET;
        Call {
            client: client.clone(),
            request: Ok(request),
            idempotency_key: is_write.then(new_idempotency_key),
            is_key_generated: true,
            is_no_op: false,
            parse_reply,
        }
    }

    /// Splits the call into its client and raw request.
    pub(crate) fn into_parts(self) -> (Client, Result<Request, ClientError>) {
        (self.client, self.request)
    }

    /// Adds a query parameter, such as `("r", 1)` or `("w", "all")`. Nodes reject unknown
    /// parameters.
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        let value = value.to_string();
        self.request = self.request.map(|request| request.query(name, &value));
        self
    }

    /// Adds a query parameter whose value is JSON. The call fails if `value` has no JSON form.
    pub(crate) fn json_parameter(mut self, name: &str, value: &impl Serialize) -> Self {
        self.request =
            self.request.and_then(|request| Ok(request.query(name, &json::to_text(value)?)));
        self
    }

    /// Adds a query parameter with a binary value.
    pub(crate) fn bytes_parameter(mut self, name: &str, value: &[u8]) -> Self {
        self.request = self.request.map(|request| request.query_bytes(name, value));
        self
    }

    /// Sets when the item expires: a TTL such as `30d`, a time such as `2027-01-31T12:00:00Z`, or
    /// `never`. Overrides the table's default. With `keep`, an existing item keeps its own.
    pub fn expires(self, expiry: &str) -> Self {
        self.parameter("expires", expiry)
    }

    /// Sets the item's expiry if one is given.
    pub(crate) fn expires_if_set(self, expiry: Option<&str>) -> Self {
        match expiry {
            Some(expiry) => self.expires(expiry),
            None => self,
        }
    }

    /// Sets the write's idempotency key, which is random by default. An application that supplies
    /// the idempotency key can safely retry the write after a restart. Reads need no idempotency
    /// key.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.idempotency_key = Some(key.into());
        self.is_key_generated = false;
        self
    }

    /// Long-polls for a change, for a duration such as `30s` (at most one minute). Applies to the
    /// change feed, the history and [`Table::get_if_changed`](crate::Table::get_if_changed).
    pub fn wait(self, duration: &str) -> Self {
        self.parameter("wait", duration)
    }

    /// Changes the result type of the call.
    pub(crate) fn parse_with<U>(self, parse_reply: fn(Reply) -> Result<U, ClientError>) -> Call<U> {
        let Call { client, request, idempotency_key, is_key_generated, is_no_op, .. } = self;
        Call { client, request, idempotency_key, is_key_generated, is_no_op, parse_reply }
    }

    /// Sets a header, replacing any earlier value.
    pub(crate) fn header(mut self, name: HeaderName, value: &str) -> Self {
        self.request = self.request.and_then(|mut request| {
            request.headers.retain(|(other, _)| *other != name);
            request.header(name, value)
        });
        self
    }

    /// Sets the causal context. The write replaces exactly the item versions that the context
    /// covers. Without a context, a `put` replaces nothing and a `delete` removes all current item
    /// versions. The positions in an operation on a text or list refer to the context's version.
    pub fn context(mut self, context: &Context) -> Self {
        match self.request {
            // Skip a delete whose causal context is empty: sent without a context, the delete would
            // remove item versions that the caller has not seen.
            Ok(request) if context.is_empty() && request.method == Method::DELETE => {
                self.is_no_op = true;
                self.request = Ok(request);
            }
            Ok(request) if !context.is_empty() => self.request = request.context(context.as_str()),
            request => self.request = request,
        }
        self
    }

    /// Makes the call conditional on the item's ETag, taken from an [`Item`](crate::Item) or from
    /// the [`Context`] of an earlier write. `*` matches any existing item. A mismatch fails with
    /// [`PreconditionFailed`](crate::ErrorKind::PreconditionFailed). Strict tables only.
    pub fn if_match(self, etag: impl AsRef<str>) -> Self {
        self.with_precondition(IF_MATCH, etag.as_ref())
    }

    /// Makes the write conditional on the item not existing. See [`Call::if_match`].
    pub fn if_absent(self) -> Self {
        self.with_precondition(IF_NONE_MATCH, "*")
    }

    fn with_precondition(mut self, name: HeaderName, value: &str) -> Self {
        self.request = self.request.and_then(|request| {
            let wants_item = request.body.len() <= MAX_ECHOED_VALUE_BYTES
                && request.headers.iter().all(|(other, _)| *other != PREFER);
            let request = request.header(name, value)?;
            if wants_item { request.header(PREFER, "return=representation") } else { Ok(request) }
        });
        self
    }
}

/// Options for reads and operations.
impl Call<Item> {
    /// Reads only the nearest replica, which needs no quorum but may be stale. Strict tables only.
    pub fn stale(self) -> Self {
        self.parameter("stale", true)
    }

    /// Reads each of the item's siblings on its own, without merging them. Eventual tables only.
    pub fn siblings(self) -> Self {
        self.parameter("siblings", true).parse_with(Item::from_siblings_reply)
    }

    /// Omits the new value from the response to an operation, which saves rendering and sending it.
    /// For a text or list, the returned context describes the caller's edited copy; see
    /// [`Table::put`](crate::Table::put) for `stored_before`. For other data types, it covers
    /// nothing that the caller has not read, so read the item before a `clear` or a delete.
    pub fn minimal(self) -> Call<Context> {
        self.header(PREFER, "return=minimal").parse_with(parse_write_reply)
    }
}

/// Options for puts.
impl Call<Context> {
    /// Returns the item after the put, merged with any concurrent writes.
    pub fn return_item(self) -> Call<Item> {
        self.header(PREFER, "return=representation").parse_with(Item::from_reply)
    }

    /// Replaces the document, text or list that the node reads. Excludes a [context](Call::context).
    /// With neither, a put to an existing text or list, or one that omits a field of a JSON document,
    /// fails with the code `precondition_required`.
    pub fn replace(self) -> Self {
        self.parameter("replace", true)
    }

    /// Sets the value's media type, which is returned to readers.
    pub fn content_type(mut self, media_type: &str) -> Self {
        self.request = self.request.and_then(|request| request.content_type(media_type));
        self
    }
}

impl<T: Send + 'static> IntoFuture for Call<T> {
    type Output = Result<T, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            if self.is_no_op {
                let (headers, body) = Default::default();
                return (self.parse_reply)(Reply { status: StatusCode::NO_CONTENT, headers, body });
            }
            let mut request = self.request?;
            let Some(key) = self.idempotency_key else {
                return (self.parse_reply)(self.client.send_with_retries(&request).await?);
            };
            request = request.header(IDEMPOTENCY_KEY, &key)?;
            request.key_source = if self.is_key_generated {
                IdempotencyKeySource::Generated
            } else {
                IdempotencyKeySource::Caller
            };
            let outcome = self.client.run_attempts(&request, true).await;
            let result = outcome.result.inspect(Reply::log_write_warning).and_then(|reply| {
                // Only a read or a delete may find no item. For any other request, 404 is a rejection.
                let may_find_nothing = matches!(request.method, Method::GET | Method::DELETE);
                if reply.status == StatusCode::NOT_FOUND && !may_find_nothing {
                    return Err(ClientError::Refused(reply.problem()));
                }
                Ok(reply)
            });
            result.and_then(self.parse_reply).map_err(|error| match error {
                ClientError::Refused(problem) => {
                    ClientError::Refused(problem.with_write_outcome(outcome.may_be_stored))
                }
                error => error,
            })
        })
    }
}
