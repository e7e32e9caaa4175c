//! Describes a write to a document type: the format of its body, and the version that it refers to.
//!
//! A format travels as the first byte of an operation, which no JSON text starts with. Eventual and
//! strict tables, transactions and retries therefore need no field for it.

use bytes::Bytes;
use kinfold_causality::context::Context;
use kinfold_causality::incarnation::ItemIncarnation;

use super::{DocumentEdit, EditBase, has_unseen_writes};
use crate::message::Rejection;

/// What the body of an operation on a document is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BodyFormat {
    /// The document.
    Whole = 0xf6,
    /// RFC 7396.
    MergePatch = 0xf7,
    /// RFC 6902.
    JsonPatch = 0xf8,
}

impl BodyFormat {
    /// Returns the operation for a body of this format.
    pub fn tag(self, body: &[u8]) -> Bytes {
        [&[self as u8], body].concat().into()
    }

    /// Splits an operation into its format, if it has one, and its body.
    pub fn split(operation: &[u8]) -> (Option<Self>, &[u8]) {
        let mut formats = [Self::Whole, Self::MergePatch, Self::JsonPatch].into_iter();
        let format = formats.find(|format| operation.first() == Some(&(*format as u8)));
        (format, &operation[usize::from(format.is_some())..])
    }
}

/// The version to which a write refers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
pub enum BaseVersion {
    /// The one that lacks [`EditBase::unseen_writes`].
    #[default]
    Read,
    /// The write has no context.
    Current,
    /// The item's context no longer describes it.
    Lost,
}

/// The part of an [`EditBase`] that only document types receive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Default)]
pub struct DocumentBase {
    pub version: BaseVersion,
    /// The item's [`ItemIncarnation`].
    pub incarnation: u64,
    /// Whether the client has read an earlier incarnation.
    pub predates_deletion: bool,
}

/// Returns the base of an edit, or of an operation without a context. `resolve` is
/// [`DocumentEdit::resolve_base`]. The module decides whether the write needs a version that is lost.
pub(crate) fn resolve_base(
    edit: Option<&DocumentEdit>,
    item_context: &Context,
    incarnation: ItemIncarnation,
    resolve: impl FnOnce(&DocumentEdit) -> Result<EditBase, Rejection>,
) -> Result<EditBase, Rejection> {
    let is_full_document = edit.is_some_and(|edit| edit.is_full_document);
    let edit = edit.filter(|edit| !edit.client_context.is_empty());
    let (version, unseen_writes) = match edit.map(resolve) {
        None => (BaseVersion::Current, Vec::new()),
        Some(Ok(base)) => (BaseVersion::Read, base.unseen_writes),
        Some(Err(Rejection::BadOperation(_))) => (BaseVersion::Lost, Vec::new()),
        Some(Err(rejection)) => return Err(rejection),
    };
    // A client that has read the absent item has no record of the incarnation yet. After an expiry, its
    // context is one microsecond newer than the item's.
    let has_read_absence =
        |read| matches!(ItemIncarnation::after(read).0.checked_sub(incarnation.0), Some(0 | 1));
    let predates_deletion = edit.is_some_and(|DocumentEdit { client_context: read, .. }| {
        ItemIncarnation::recorded_in(read) < incarnation
            && !has_read_absence(read)
            && has_unseen_writes(read, item_context)
    });
    let document = DocumentBase { version, incarnation: incarnation.0, predates_deletion };
    Ok(EditBase { is_full_document, unseen_writes, document })
}
