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

    /// Returns the document. A node calls this instead of [`DataType::render`].
    fn read(state: &[u8]) -> Result<DocumentView, String>;

    /// Returns the conflicts as a JSON array.
    fn conflicts(state: &[u8]) -> Result<Vec<u8>, String>;
}
