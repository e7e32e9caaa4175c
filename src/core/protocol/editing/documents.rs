//! Describes a write to a document type: the format of its body, and the version that it refers to.

use kinfold_causality::context::{Context, MAX_CLOUD_DOTS};
use kinfold_causality::dot::Actor;
use kinfold_causality::lifecycle::Lifecycle;
use serde::{Deserialize, Serialize};

use super::{DocumentEdit, DotRange, EditBase, has_unseen_writes};
use crate::message::Rejection;

/// What the body of an operation on a document is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BodyFormat {
    /// The document.
    Whole,
    /// RFC 7396.
    MergePatch,
    /// RFC 6902.
    JsonPatch,
}

/// The body of a write to a document.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DocumentBody<'a> {
    /// `None` if the body's shape decides: an object is a merge patch, and an array a JSON Patch.
    pub format: Option<BodyFormat>,
    /// Whether the write has the parameter [`numbers=decimal`](super::decimals).
    pub has_decimals: bool,
    /// The text that the client has sent.
    pub json: &'a [u8],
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
#[derive(Clone, PartialEq, Eq, Debug, Hash, Default)]
pub struct DocumentBase {
    pub version: BaseVersion,
    /// The item's [incarnation](kinfold_causality::incarnation).
    pub incarnation: u64,
    /// Whether the client has read an earlier incarnation.
    pub predates_deletion: bool,
    /// The writes that the client's context lists, in ascending order.
    pub seen_writes: Vec<DotRange>,
    /// Whether the client may also have seen writes that its context has dropped.
    pub is_truncated: bool,
    /// A format version that all members support, or 0.
    pub format_version: u32,
    /// Whether the node has missed its read quorum, so that another attempt of the request may be stored too.
    pub may_be_duplicate: bool,
}

/// What a document type says about a write that it has applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WriteReport {
    /// The JSON Pointer of a field whose policy has ignored the write.
    pub kept_field: Option<String>,
    /// Whether the write has changed a sum, and would do so again if it were applied twice.
    pub changes_sum: bool,
    /// Whether a PUT without a context had all fields of the document.
    pub is_copy_complete: bool,
}

/// Something that the client of a successful write should know.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WriteWarning {
    /// The field with this JSON Pointer has kept its value.
    FieldKept(String),
    /// Only release 0.8 sends this, and it is ignored. It keeps the next variant's index on the wire.
    Unused,
    /// The write has proceeded without its read quorum. This can happen in any table, and to a get too.
    PartialRead,
}

/// Returns the writes that a context lists.
fn listed_writes(context: &Context) -> Vec<DotRange> {
    let mut ranges: Vec<DotRange> = Vec::new();
    for (actor, counters) in context.writers() {
        let contiguous = (counters.contiguous > 0).then_some((1, counters.contiguous));
        let cloud = counters.dot_cloud.iter().map(|counter| (*counter, *counter));
        for (first_counter, last_counter) in contiguous.into_iter().chain(cloud) {
            match ranges.last_mut() {
                Some(last) if last.actor == actor && last.last_counter + 1 == first_counter => {
                    last.last_counter = last_counter;
                }
                _ => ranges.push(DotRange { actor, first_counter, last_counter }),
            }
        }
    }
    ranges
}

/// Returns whether a context has reached a limit, beyond which it drops its oldest writes.
fn may_be_truncated(context: &Context, max_actors: usize) -> bool {
    context.writers().count() >= max_actors
        || context.writers().any(|(_, counters)| counters.dot_cloud.len() >= MAX_CLOUD_DOTS)
}

/// Returns the item's actors that a client has not seen, if its context is full after one more write.
///
/// A full context implies that its client has seen every actor that the item has truncated, so it becomes
/// wrong when the item truncates one of these.
pub(crate) fn unseen_actors_of_full_context(
    client: &Context,
    item: &Context,
    max_actors: usize,
) -> Vec<Actor> {
    if client.is_empty() || client.writers().count() + 1 < max_actors {
        return Vec::new();
    }
    item.writers().map(|(actor, _)| actor).filter(|actor| client.max_counter(*actor) == 0).collect()
}

/// Returns the base of an edit, or of an operation without a context. `resolve` is
/// [`DocumentEdit::resolve_base`]. The module decides whether the write needs a version that is lost.
pub(crate) fn resolve_base(
    edit: Option<&DocumentEdit>,
    item: &Lifecycle<'_>,
    (max_actors, format_version): (usize, u32),
    resolve: impl FnOnce(&DocumentEdit) -> Result<EditBase, Rejection>,
) -> Result<EditBase, Rejection> {
    let is_full_document = edit.is_some_and(|edit| edit.is_full_document);
    let edit = edit.filter(|edit| !edit.client_context.is_empty());
    let (version, unseen_writes) = match edit.map(resolve) {
        None => (BaseVersion::Current, Vec::new()),
        Some(Ok(base)) => (BaseVersion::Read, base.unseen_writes),
        Some(Err(Rejection::VersionTooOld)) => (BaseVersion::Lost, Vec::new()),
        Some(Err(rejection)) => return Err(rejection),
    };
    let predates_deletion = edit.is_some_and(|DocumentEdit { client_context: read, .. }| {
        item.is_from_earlier_item(read)
            && (!item.exists() || has_unseen_writes(read, item.context()))
    });
    let read = edit.map(|edit| &edit.client_context);
    let document = DocumentBase {
        version,
        incarnation: item.incarnation().0,
        predates_deletion,
        seen_writes: read.map(listed_writes).unwrap_or_default(),
        is_truncated: read.is_some_and(|read| may_be_truncated(read, max_actors)),
        format_version,
        may_be_duplicate: false,
    };
    Ok(EditBase { is_full_document, unseen_writes, document })
}
