//! What the body of a request does to the client's document.

use kinfold_reconciler::document::{Format, WriteError};
use kinfold_reconciler::json::text;

use crate::patch::{self, IncrementRule, JsonPatch, Patched};
use crate::scope::Scope;
use crate::tree::Container;

/// A parsed request.
pub enum Change<'b> {
    /// The body is the client's new document.
    Replace,
    MergePatch(&'b str),
    JsonPatch(JsonPatch<'b>),
}

impl<'b> Change<'b> {
    /// Parses a body that is valid JSON with sorted keys.
    pub fn parse(format: Format, body: &'b str) -> Result<Self, WriteError> {
        match (format, Container::of(body)) {
            (Format::Whole, _) => Ok(Change::Replace),
            (Format::MergePatch, _) | (Format::Patch, Some(Container::Object)) => {
                Ok(Change::MergePatch(body))
            }
            (Format::JsonPatch, _) | (Format::Patch, Some(Container::Array)) => {
                JsonPatch::parse(body).map(Change::JsonPatch)
            }
            (Format::Patch, None) => Err(WriteError::Invalid(
                r#"an operation is a merge patch, like {"name":"Ada"}, or a JSON Patch, like [{"op":"remove","path":"/name"}]"#.into(),
            )),
        }
    }

    pub fn is_patch(&self) -> bool {
        !matches!(self, Change::Replace)
    }

    pub fn merge_patch(&self) -> Option<&'b str> {
        if let Change::MergePatch(patch) = self { Some(patch) } else { None }
    }

    pub fn scope(&self) -> Scope<'_> {
        match self {
            Change::Replace => Scope::All,
            Change::MergePatch(patch) => Scope::of_merge_patch(patch),
            Change::JsonPatch(patch) => Scope::of_paths(patch.paths()),
        }
    }

    /// Returns the client's new document, or `None` if that is the body.
    pub fn apply(
        &'b self,
        old: &'b str,
        can_increment: IncrementRule<'_>,
    ) -> Result<Option<Patched<'b>>, WriteError> {
        Ok(match self {
            Change::Replace => None,
            Change::MergePatch(patch) => Some(patch::merge_patch(old, patch)),
            Change::JsonPatch(patch) => Some(patch.apply(old, can_increment)?),
        })
    }
}

/// Returns whether `new` has each field of `old`, at any depth outside of arrays.
pub fn has_all_fields(old: &str, new: &str) -> bool {
    if !old.starts_with('{') || !new.starts_with('{') || old == new {
        return true;
    }
    let mut given = text::members(new);
    text::members(old).all(|(name, old)| {
        given.find(|(other, _)| *other == name).is_some_and(|(_, new)| has_all_fields(old, new))
    })
}
