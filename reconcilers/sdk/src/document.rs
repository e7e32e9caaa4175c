//! Data types whose view is a JSON document that clients PUT and PATCH. The crate `kinfold-document`
//! implements this interface.

use std::fmt;

use crate::{DataType, Event, Span};

/// What the body of a write is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// The document.
    Whole,
    /// RFC 7396.
    MergePatch,
    /// RFC 6902.
    JsonPatch,
    /// A merge patch if it is an object, and a JSON Patch if it is an array.
    #[default]
    Patch,
}

/// The version to which a write refers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Base {
    /// The write has no context.
    #[default]
    Current,
    /// The client has read a version without these writes, which are ascending.
    Read(Vec<Span>),
    /// The client has read a version that the item's context no longer describes.
    Lost,
}

/// A PUT, a PATCH or an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    pub body: Vec<u8>,
    pub format: Format,
    pub base: Base,
    /// Rises with each deletion or expiry of the item that the node knows of; 0 before the first.
    pub incarnation: u64,
    /// Whether the client has read the item before the latest of those.
    pub predates_deletion: bool,
    /// Whether the table is strict, so that the state is never merged, and a PUT replaces the document.
    pub is_strict: bool,
}

/// What a node of release 0.8 or later adds to a [`Write`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Details {
    /// The same in all attempts of a request that has an idempotency key.
    pub operation_id: Option<u64>,
    /// The writes that the request's context lists, in ascending order.
    pub seen: Vec<Span>,
    /// Whether the client may also have seen older writes, which its context no longer lists.
    pub is_truncated: bool,
    /// A format version that all nodes of the cluster support: 10 is release 0.8. 0 if unknown.
    pub format_version: u32,
    /// Whether the node has missed its read quorum, so that another attempt of the request may be stored too.
    pub may_be_duplicate: bool,
}

/// The result of a write, with what its client should know.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub state: Vec<u8>,
    /// The JSON Pointer of a field whose policy has ignored the write.
    pub kept_field: Option<String>,
    /// Whether the write has changed a sum. A node rejects it if a retry could do so again.
    pub changes_sum: bool,
    /// Whether a PUT without a context had all fields of the document. A node rejects any other.
    pub is_copy_complete: bool,
}

/// Why a write is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteError {
    /// The body is malformed (400).
    Invalid(String),
    /// The patch does not apply to this version (409).
    Conflict(String),
    /// The table's options forbid a value (422).
    Unprocessable(String),
    /// The client's version cannot be restored (409).
    VersionTooOld,
    /// The item was deleted (404).
    Deleted,
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WriteError::Invalid(reason)
            | WriteError::Conflict(reason)
            | WriteError::Unprocessable(reason) => reason,
            WriteError::VersionTooOld => "the edited version is too old",
            WriteError::Deleted => "the item was deleted",
        })
    }
}

/// A document, and the number of its fields that have a conflict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentView {
    pub body: Vec<u8>,
    pub conflicts: u32,
}

/// A [`DataType`] of JSON documents. Its `fold` and these functions also accept a plain JSON value as a
/// state. Export it with [`export_document_type!`](crate::export_document_type).
pub trait DocumentType: DataType {
    /// Applies a write and returns the new state. A node calls this instead of [`DataType::apply`].
    fn write(state: Option<&[u8]>, write: &Write, event: &Event) -> Result<Vec<u8>, WriteError>;

    /// Like [`Self::write`], which it replaces on nodes of release 0.8 and later.
    fn write_with_details(
        state: Option<&[u8]>,
        write: &Write,
        _details: &Details,
        event: &Event,
    ) -> Result<Report, WriteError> {
        Ok(Report { state: Self::write(state, write, event)?, ..Report::default() })
    }

    /// Returns the document. A node calls this instead of [`DataType::render`].
    fn read(state: &[u8]) -> Result<DocumentView, String>;

    /// Returns the conflicts as a JSON array.
    fn conflicts(state: &[u8]) -> Result<Vec<u8>, String>;
}
