//! A typed request that has not been sent yet: its options, and how its answer is read.

use std::fmt::Display;
use std::pin::Pin;

use hyper::Method;
use hyper::header::{HeaderName, IF_MATCH, IF_NONE_MATCH};

use crate::headers::{IDEMPOTENCY_KEY, PREFER};
use crate::request::Named;
use crate::{Client, ClientError, Context, Reply, Request};

/// Up to this size of the written value, in bytes, a conditional write asks for the present item if
/// it is refused: if it succeeds, the answer repeats the value.
const MAX_SHOWN: usize = 4096;

/// A request that is sent when it is awaited, and again where that is safe (see
/// [`MAX_TRIES`](crate::MAX_TRIES)).
#[must_use = "it is sent when it is awaited"]
pub struct Call<T> {
    client: Client,
    request: Result<Request, ClientError>,
    /// The idempotency key of a write.
    once: Option<String>,
    /// Whether that key was drawn for this call.
    is_new: bool,
    /// The result, if no node needs to be asked.
    known: Option<T>,
    read: fn(Reply) -> Result<T, ClientError>,
}

/// A random idempotency key.
pub(crate) fn fresh_key() -> String {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system has entropy");
    format!("{:032x}", u128::from_ne_bytes(bytes))
}

impl<T> Call<T> {
    /// `read` turns the answer into the result.
    pub(crate) fn new(
        client: &Client,
        request: Request,
        read: fn(Reply) -> Result<T, ClientError>,
    ) -> Self {
        let is_write = request.method != Method::GET;
        Call {
            client: client.clone(),
            request: Ok(request),
            once: is_write.then(fresh_key),
            is_new: true,
            known: None,
            read,
        }
    }

    /// The client and the request.
    pub(crate) fn into_parts(self) -> (Client, Result<Request, ClientError>) {
        (self.client, self.request)
    }

    /// Adds a parameter of the HTTP API, such as `("r", 1)` or `("w", "all")`. The node refuses
    /// unknown ones.
    pub fn parameter(mut self, name: &str, value: impl Display) -> Self {
        let value = value.to_string();
        self.request = self.request.map(|request| request.query(name, &value));
        self
    }

    /// Adds a parameter whose value may be any bytes.
    pub(crate) fn bytes(mut self, name: &str, value: &[u8]) -> Self {
        self.request = self.request.map(|request| request.query_bytes(name, value));
        self
    }

    /// Sets when the written item ends: after a span like `30d`, at a time like
    /// `2027-01-31T12:00:00Z`, or `never`. This overrides the table's setting.
    pub fn expires(self, end: &str) -> Self {
        self.parameter("expires", end)
    }

    /// Sets when the written item ends, if an end is given.
    pub(crate) fn ending(self, end: Option<&str>) -> Self {
        match end {
            Some(end) => self.expires(end),
            None => self,
        }
    }

    /// Sets the idempotency key of the write, which is random otherwise. With a key of its own, a
    /// program can repeat after a restart what it may have sent before. Reads need none.
    pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
        self.once = Some(key.into());
        self.is_new = false;
        self
    }
}

/// Options of writes of whole values, and of deletions.
impl Call<Context> {
    /// The write replaces the versions that this context has seen, and nothing else. Without a
    /// context, a `put` replaces nothing, and a `delete` deletes the present versions.
    pub fn context(mut self, seen: &Context) -> Self {
        match self.request {
            // Without a token the node would delete versions that the caller has not seen.
            Ok(request) if seen.is_empty() && request.method == Method::DELETE => {
                self.known = Some(Context::default());
                self.request = Ok(request);
            }
            Ok(request) if !seen.is_empty() => self.request = request.context(seen.as_str()),
            request => self.request = request,
        }
        self
    }

    /// The write is only done if the item still has this entity tag, which an [`Item`](crate::Item)
    /// or the [`Context`] of an earlier write has; `*` is any item. Otherwise it fails with
    /// [`PreconditionFailed`](crate::ErrorKind::PreconditionFailed). Only strict tables offer this.
    pub fn if_match(self, tag: impl AsRef<str>) -> Self {
        self.only_if(IF_MATCH, tag.as_ref())
    }

    /// The write is only done if there is no such item: see [`Call::if_match`].
    pub fn if_absent(self) -> Self {
        self.only_if(IF_NONE_MATCH, "*")
    }

    fn only_if(mut self, name: HeaderName, said: &str) -> Self {
        self.request = self.request.and_then(|request| {
            let is_small = request.body.len() <= MAX_SHOWN;
            let request = request.header(name, said)?;
            match is_small {
                true => request.header(PREFER, "return=representation"),
                false => Ok(request),
            }
        });
        self
    }

    /// Sets the media type of the value, which readers get with it.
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
            if let Some(known) = self.known {
                return Ok(known);
            }
            let mut request = self.request?;
            let Some(key) = self.once else {
                return (self.read)(self.client.send_until_final(&request).await?);
            };
            request = request.header(IDEMPOTENCY_KEY, &key)?;
            request.named = match self.is_new {
                true => Named::Anew,
                false => Named::ByCaller,
            };
            let delivered = self.client.deliver(&request, true).await;
            delivered.answer.and_then(self.read).map_err(|error| match error {
                ClientError::Refused(problem) => {
                    ClientError::Refused(problem.of_write(delivered.may_be_stored))
                }
                error => error,
            })
        })
    }
}
