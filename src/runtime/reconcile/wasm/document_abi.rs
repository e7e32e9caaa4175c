//! Rust types for the WIT interfaces `document` and `document-details`, and their conversions.

use kinfold_protocol::editing::documents::{BaseVersion, BodyFormat, DocumentBody, WriteReport};
use kinfold_protocol::effect::{Operation, OperationFault};
use kinfold_protocol::strict_tables::conversions::STRICT_ITEM_ACTOR;
use wasmtime::component::{ComponentType, Lift, Lower};

use super::abi::{Dot, DotRange, to_ranges};
use super::failure::{CallError, to_single_line};

#[derive(ComponentType, Lower, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
pub enum Format {
    #[component(name = "whole")]
    Whole,
    #[component(name = "merge-patch")]
    MergePatch,
    #[component(name = "json-patch")]
    JsonPatch,
    #[component(name = "patch")]
    Patch,
}

#[derive(ComponentType, Lower)]
#[component(variant)]
pub enum Base {
    #[component(name = "current")]
    Current,
    #[component(name = "read")]
    Read(Vec<DotRange>),
    #[component(name = "lost")]
    Lost,
}

/// A PUT, a PATCH or an operation.
#[derive(ComponentType, Lower)]
#[component(record)]
pub struct Request<'a> {
    body: &'a [u8],
    format: Format,
    base: Base,
    incarnation: u64,
    #[component(name = "predates-deletion")]
    predates_deletion: bool,
    #[component(name = "is-strict")]
    is_strict: bool,
}

impl<'a> Request<'a> {
    pub fn new(operation: &'a Operation) -> Self {
        let edit = operation.edit_base.as_ref();
        let DocumentBody { format, json: body, .. } = DocumentBody::decode(&operation.body);
        let format = match format {
            _ if edit.is_some_and(|edit| edit.is_full_document) => Format::Whole,
            Some(BodyFormat::Whole) => Format::Whole,
            Some(BodyFormat::MergePatch) => Format::MergePatch,
            Some(BodyFormat::JsonPatch) => Format::JsonPatch,
            None => Format::Patch,
        };
        let base = edit.map_or(Base::Current, |edit| match edit.document.version {
            BaseVersion::Current => Base::Current,
            BaseVersion::Read => Base::Read(to_ranges(&edit.unseen_writes)),
            BaseVersion::Lost => Base::Lost,
        });
        let document = edit.map(|edit| &edit.document);
        Request {
            body,
            format,
            base,
            incarnation: document.map_or(0, |document| document.incarnation),
            predates_deletion: document.is_some_and(|document| document.predates_deletion),
            is_strict: operation.dot.actor == STRICT_ITEM_ACTOR,
        }
    }
}

/// What `document-details` adds to a request.
#[derive(ComponentType, Lower)]
#[component(record)]
pub struct Details {
    #[component(name = "operation-id")]
    operation_id: Option<u64>,
    seen: Vec<DotRange>,
    #[component(name = "is-truncated")]
    is_truncated: bool,
    #[component(name = "format-version")]
    format_version: u32,
    #[component(name = "may-be-duplicate")]
    may_be_duplicate: bool,
}

impl Details {
    pub fn new(operation: &Operation) -> Self {
        let document = operation.edit_base.as_ref().map(|edit| &edit.document);
        Details {
            operation_id: operation.operation_id,
            seen: document.map_or_else(Vec::new, |document| to_ranges(&document.seen_writes)),
            is_truncated: document.is_some_and(|document| document.is_truncated),
            format_version: document.map_or(0, |document| document.format_version),
            may_be_duplicate: document.is_some_and(|document| document.may_be_duplicate),
        }
    }
}

/// The result of a write with details.
#[derive(ComponentType, Lift)]
#[component(record)]
pub struct Report {
    state: Vec<u8>,
    #[component(name = "kept-field")]
    kept_field: Option<String>,
    #[component(name = "changes-sum")]
    changes_sum: bool,
    #[component(name = "is-copy-complete")]
    is_copy_complete: bool,
}

impl Report {
    /// Returns the state, and the rest unless it says nothing.
    pub fn split(self) -> (Vec<u8>, Option<Box<WriteReport>>) {
        let Report { state, kept_field, changes_sum, is_copy_complete } = self;
        let kept_field = kept_field.as_deref().map(to_single_line);
        let report = WriteReport { kept_field, changes_sum, is_copy_complete };
        (state, (report != WriteReport::default()).then(|| Box::new(report)))
    }
}

/// Why a module has rejected a write.
#[derive(ComponentType, Lift)]
#[component(variant)]
pub enum Failure {
    #[component(name = "invalid")]
    Invalid(String),
    #[component(name = "conflict")]
    Conflict(String),
    #[component(name = "unprocessable")]
    Unprocessable(String),
    #[component(name = "version-too-old")]
    VersionTooOld,
    #[component(name = "deleted")]
    Deleted,
}

impl From<Failure> for CallError {
    fn from(failure: Failure) -> Self {
        let (fault, reason) = match &failure {
            Failure::Invalid(reason) => (OperationFault::Malformed, &reason[..]),
            Failure::Conflict(reason) => (OperationFault::Conflict, &reason[..]),
            Failure::Unprocessable(reason) => (OperationFault::Unprocessable, &reason[..]),
            Failure::VersionTooOld => {
                (OperationFault::VersionTooOld, "the edited version is too old")
            }
            Failure::Deleted => (OperationFault::Deleted, "the item was deleted"),
        };
        CallError::BadOperation(fault, to_single_line(reason))
    }
}

/// A document, and the number of its fields that have a conflict.
#[derive(ComponentType, Lift)]
#[component(record)]
pub struct View {
    pub body: Vec<u8>,
    pub conflicts: u32,
}

pub type WriteParams<'a> = (Option<&'a [u8]>, Request<'a>, Dot<'a>, u64);
pub type WriteResult = (Result<Vec<u8>, Failure>,);
pub type DetailedParams<'a> = (Option<&'a [u8]>, Request<'a>, Details, Dot<'a>, u64);
pub type DetailedResult = (Result<Report, Failure>,);
pub type ReadResult = (Result<View, String>,);
