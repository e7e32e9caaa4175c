//! Items, as a client reads them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, ETAG};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};

use crate::headers::{CONTEXT, EXPIRES, SIBLINGS, VERSION};
use crate::{ClientError, Problem, Reply};

/// The versions of an item that a client has seen: its next write replaces these, and nothing else.
/// The token is opaque, and valid for this item only. The default context has seen nothing.
///
/// In strict tables it also has the item's tag and version. These are not part of the token.
#[derive(Clone, Debug, Default)]
pub struct Context {
    token: String,
    etag: String,
    version: Option<u64>,
}

impl Context {
    /// The token, for storing or passing on.
    pub fn as_str(&self) -> &str {
        &self.token
    }

    /// Whether the context has seen nothing.
    pub fn is_empty(&self) -> bool {
        self.token.is_empty()
    }

    /// The item's entity tag, for [`Call::if_match`](crate::Call::if_match); empty if the answer
    /// had none, as after a write to an eventual table.
    pub fn etag(&self) -> &str {
        &self.etag
    }

    /// The item's version, in strict tables. Every change has a greater one: send it along to
    /// whatever a lock guards.
    pub fn version(&self) -> Option<u64> {
        self.version
    }

    pub(crate) fn new(token: String, etag: String, version: Option<u64>) -> Self {
        Context { token, etag, version }
    }

    pub(crate) fn of(reply: &Reply) -> Self {
        let text = |name: &str| reply.header(name).unwrap_or_default().to_owned();
        let version = reply.header(VERSION.as_str());
        Context::new(
            text(CONTEXT.as_str()),
            text(ETAG.as_str()),
            version.and_then(|version| version.parse().ok()),
        )
    }
}

/// Contexts are equal if they have seen the same.
impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.token == other.token
    }
}

impl Eq for Context {}

/// Makes a context from a stored token.
impl From<String> for Context {
    fn from(token: String) -> Self {
        Context::new(token, String::new(), None)
    }
}

/// The result of a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub found: Found,
    /// When the item ends (RFC 3339), if it does.
    pub expires: Option<String>,
    pub(crate) context: Context,
}

/// The contents of an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    /// A single value: there was no conflict, or the table's reconciler merged it.
    Value(Value),
    /// Several versions that no reconciler merged. To settle the conflict, write the merged value
    /// with this item's context.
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

/// One of several concurrent versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// None if this version is a deletion, while other clients wrote values.
    pub value: Option<Value>,
    /// When it was written, by the clock of the node that coordinated the write (RFC 3339).
    pub written_at: String,
    /// Identifies the version.
    pub dot: String,
}

impl Item {
    /// The context of this read.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The entity tag, which changes with the item's state.
    pub fn etag(&self) -> &str {
        self.context.etag()
    }

    /// The version, in strict tables: see [`Context::version`].
    pub fn version(&self) -> Option<u64> {
        self.context.version()
    }

    /// All values: none, one, or those of the siblings.
    pub fn values(&self) -> impl Iterator<Item = &Value> {
        let (one, siblings) = match &self.found {
            Found::Value(value) => (Some(value), &[][..]),
            Found::Siblings(siblings) => (None, &siblings[..]),
            Found::Absent => (None, &[][..]),
        };
        let of_siblings = siblings.iter().filter_map(|sibling| sibling.value.as_ref());
        one.into_iter().chain(of_siblings)
    }

    /// Reads the answer to a GET. In a table with sort keys, the answer for a partition key alone
    /// is a page of a list.
    pub(crate) fn read(reply: Reply) -> Result<Self, ClientError> {
        if reply.status == StatusCode::OK && reply.header(SIBLINGS.as_str()).is_none() {
            return Err(ClientError::Refused(Problem::bad_request(
                "the table has sort keys, so a key is Key::sorted(partition, sort); list() has all \
                 items of a partition key",
            )));
        }
        Item::of(reply)
    }

    /// Reads the answer to a GET or to an operation.
    pub(crate) fn of(reply: Reply) -> Result<Self, ClientError> {
        let found = match reply.status {
            StatusCode::OK => Found::Value(Value {
                content_type: reply.header(CONTENT_TYPE.as_str()).unwrap_or_default().to_owned(),
                bytes: reply.body.clone(),
            }),
            StatusCode::MULTIPLE_CHOICES => {
                Found::Siblings(reply.json::<Siblings>()?.siblings.into_iter().collect())
            }
            _ if is_absent(&reply) => Found::Absent,
            _ => return Err(ClientError::Refused(reply.problem())),
        };
        let expires = reply.header(EXPIRES.as_str()).map(str::to_owned);
        Ok(Item { found, expires, context: Context::of(&reply) })
    }
}

/// Whether the item does not exist; any other 404 means a mistake, such as a wrong table.
pub(crate) fn is_absent(reply: &Reply) -> bool {
    reply.status == StatusCode::NOT_FOUND && reply.problem().code == "not_found"
}

impl Value {
    /// Reads the value as JSON.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.bytes).map_err(|source| ClientError::NotJson { source })
    }
}

#[derive(Deserialize)]
struct Siblings {
    siblings: Vec<Sibling>,
}

impl<'de> Deserialize<'de> for Sibling {
    fn deserialize<D: Deserializer<'de>>(source: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Written {
            /// In base64.
            value: Option<String>,
            content_type: String,
            written_at: String,
            dot: String,
        }
        let written = Written::deserialize(source)?;
        let bytes = written.value.map(|text| STANDARD.decode(text)).transpose();
        let bytes = bytes.map_err(D::Error::custom)?;
        Ok(Sibling {
            value: bytes
                .map(|bytes| Value { bytes: bytes.into(), content_type: written.content_type }),
            written_at: written.written_at,
            dot: written.dot,
        })
    }
}
