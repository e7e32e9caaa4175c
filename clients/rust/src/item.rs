//! Items, siblings and causal contexts, as returned by reads.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, ETAG};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use crate::headers::{CONFLICTS, CONTEXT, EXPIRES, SIBLINGS, VERSION};
use crate::{ClientError, Problem, Reply};

/// A causal context: the versions of an item that a client has seen. A write with this context
/// replaces exactly those versions. The token is opaque and valid only for this item. The default
/// context covers no versions.
///
/// For strict tables, the context also carries the item's ETag and version, which are not part of
/// the token.
#[derive(Clone, Debug, Default)]
pub struct Context {
    token: String,
    etag: String,
    version: Option<u64>,
    warning: Option<Box<str>>,
}

impl Context {
    /// Returns the opaque token, which can be stored or passed to another process.
    pub fn as_str(&self) -> &str {
        &self.token
    }

    /// Returns true if the causal context covers no item versions.
    pub fn is_empty(&self) -> bool {
        self.token.is_empty()
    }

    /// Returns the item's ETag, for [`Call::if_match`](crate::Call::if_match). Empty if the
    /// response had none, as after a write to an eventual table.
    pub fn etag(&self) -> &str {
        &self.etag
    }

    /// Returns the item's version in a strict table. It increases with every change, so it can
    /// serve as a fencing token.
    pub fn version(&self) -> Option<u64> {
        self.version
    }

    /// Returns the warning about the write that produced this context, if any. It starts with a
    /// code that has the prefix `not_`, and a colon. Later releases may add codes.
    ///
    /// - `not_indexed`: the value was stored, but is missing from the table's indexes.
    /// - `not_deleted`: a concurrent operation may have limited a delete or a clear.
    /// - `not_current`: the write has seen only what the reachable nodes had, during an outage.
    /// - `not_changed`: a field of a JSON document kept its value because of its policy.
    pub fn warning(&self) -> Option<&str> {
        self.warning.as_deref()
    }

    pub(crate) fn new(token: String, etag: String, version: Option<u64>) -> Self {
        Context { token, etag, version, warning: None }
    }

    pub(crate) fn with_warning(self, warning: Option<&str>) -> Self {
        Context { warning: warning.map(Box::from), ..self }
    }

    pub(crate) fn from_reply(reply: &Reply) -> Self {
        let text = |name: &str| reply.header(name).unwrap_or_default().to_owned();
        let version = reply.header(VERSION.as_str());
        Context::new(
            text(CONTEXT.as_str()),
            text(ETAG.as_str()),
            version.and_then(|version| version.parse().ok()),
        )
        .with_warning(reply.write_warning())
    }
}

/// Compares only the causal context tokens, ignoring the ETags and item versions.
impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.token == other.token
    }
}

impl Eq for Context {}

/// Creates a context from a stored token.
impl From<String> for Context {
    fn from(token: String) -> Self {
        Context::new(token, String::new(), None)
    }
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub found: Found,
    /// The item's expiry time (RFC 3339), if it has one.
    pub expires: Option<String>,
    /// The number of a JSON document's conflicts, which [`Table::conflicts`](crate::Table::conflicts)
    /// lists.
    pub conflicts: u32,
    pub(crate) context: Context,
}

/// The contents of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// A single value: there was no conflict, or the table's reconciler merged it.
    Value(Value),
    /// Concurrent versions that no reconciler merged. To resolve the conflict, write the merged
    /// value with this item's context.
    Siblings(Vec<Sibling>),
    /// The item does not exist, or was deleted.
    Absent,
}

/// A value, with its media type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    pub bytes: Bytes,
    pub content_type: String,
}

/// One of several concurrent versions of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The sibling's value, or `None` if the sibling is a tombstone (a delete that was concurrent
    /// with other writes).
    pub value: Option<Value>,
    /// Write time (RFC 3339), by the clock of the coordinating node.
    pub written_at: String,
    /// Unique id of the write that created this sibling.
    pub dot: String,
}

impl Item {
    /// Returns the causal context to pass to the next write of this item.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the ETag, which changes whenever the item does.
    pub fn etag(&self) -> &str {
        self.context.etag()
    }

    /// Returns the item's version in a strict table. See [`Context::version`].
    pub fn version(&self) -> Option<u64> {
        self.context.version()
    }

    /// Iterates over the item's value, or over the values of all its siblings.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        let (single, siblings) = match &self.found {
            Found::Value(value) => (Some(value), &[][..]),
            Found::Siblings(siblings) => (None, &siblings[..]),
            Found::Absent => (None, &[][..]),
        };
        let sibling_values = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
        single.into_iter().chain(sibling_values)
    }

    /// Parses the response to a single-item GET. Fails if the response is a range query page, which
    /// happens when the table has sort keys and no sort key was given.
    pub(crate) fn from_get_reply(reply: Reply) -> Result<Self, ClientError> {
        if reply.status == StatusCode::OK && reply.header(SIBLINGS.as_str()).is_none() {
            return Err(ClientError::Refused(Problem::bad_request(
                "the table has sort keys, so use Key::sorted(partition, sort); list() returns \
                 all items of a partition key",
            )));
        }
        Item::from_reply(reply)
    }

    /// Parses the response to a GET with `siblings=true`, which has the body of a 300 response.
    pub(crate) fn from_siblings_reply(mut reply: Reply) -> Result<Self, ClientError> {
        if reply.status == StatusCode::OK && reply.context().is_some() {
            reply.status = StatusCode::MULTIPLE_CHOICES;
        }
        Item::from_get_reply(reply)
    }

    /// Parses the response to a GET or to a data type operation.
    pub(crate) fn from_reply(reply: Reply) -> Result<Self, ClientError> {
        let found = match reply.status {
            StatusCode::OK => Found::Value(Value {
                content_type: reply.header(CONTENT_TYPE.as_str()).unwrap_or_default().to_owned(),
                bytes: reply.body.clone(),
            }),
            StatusCode::MULTIPLE_CHOICES => {
                Found::Siblings(reply.json::<SiblingsJson>()?.siblings.into_iter().collect())
            }
            // The write was applied, but the access key may not read the value.
            StatusCode::NO_CONTENT => Found::Absent,
            _ if is_absent(&reply) => Found::Absent,
            _ => return Err(ClientError::Refused(reply.problem())),
        };
        let expires = reply.header(EXPIRES.as_str()).map(str::to_owned);
        let conflicts = reply.header(CONFLICTS.as_str()).and_then(|count| count.parse().ok());
        Ok(Item {
            found,
            expires,
            conflicts: conflicts.unwrap_or(0),
            context: Context::from_reply(&reply),
        })
    }
}

/// Returns true if the response means that the item does not exist. Other 404s, such as an unknown
/// table, are errors.
pub(crate) fn is_absent(reply: &Reply) -> bool {
    reply.status == StatusCode::NOT_FOUND && reply.problem().code == "not_found"
}

impl Value {
    /// Parses the value as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.bytes).map_err(|source| ClientError::NotJson { source })
    }
}

#[derive(Deserialize)]
struct SiblingsJson {
    siblings: Vec<Sibling>,
}

impl<'de> Deserialize<'de> for Sibling {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct SiblingJson {
            /// The value in base64, or `None` for a tombstone.
            value: Option<String>,
            content_type: String,
            written_at: String,
            dot: String,
        }
        let parsed = SiblingJson::deserialize(source)?;
        let bytes = parsed.value.map(|text| STANDARD.decode(text)).transpose();
        let bytes = bytes.map_err(D::Error::custom)?;
        Ok(Sibling {
            value: bytes
                .map(|bytes| Value { bytes: bytes.into(), content_type: parsed.content_type }),
            written_at: parsed.written_at,
            dot: parsed.dot,
        })
    }
}
