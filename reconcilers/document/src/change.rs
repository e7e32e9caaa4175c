//! What the body of a request does to the client's document.

use kinfold_reconciler::document::{Base, Format, Write, WriteError};

use crate::patch::{self, IncrementRule, JsonPatch, Patched};
use crate::scope::Scope;

/// A parsed request.
pub struct Change<'b> {
    body: &'b str,
    kind: Kind<'b>,
}

enum Kind<'b> {
    /// The body is the client's new document.
    Replace,
    /// The same from a PUT without a context, which removes no field.
    SetFields,
    MergePatch,
    JsonPatch(JsonPatch<'b>),
}

impl<'b> Change<'b> {
    /// `body` is canonical, and `format` is not [`Format::Patch`].
    pub fn parse(write: &Write, format: Format, body: &'b str) -> Result<Self, WriteError> {
        let kind = match format {
            Format::MergePatch => Kind::MergePatch,
            Format::JsonPatch => Kind::JsonPatch(JsonPatch::parse(body)?),
            _ if write.base == Base::Current && !write.is_strict => Kind::SetFields,
            _ => Kind::Replace,
        };
        Ok(Change { body, kind })
    }

    pub fn scope(&self) -> Scope<'_> {
        match &self.kind {
            Kind::Replace | Kind::SetFields => Scope::All,
            Kind::MergePatch => Scope::of_merge_patch(self.body),
            Kind::JsonPatch(patch) => Scope::of_paths(patch.paths()),
        }
    }

    pub fn needs_old_document(&self) -> bool {
        !matches!(self.kind, Kind::Replace)
    }

    pub fn sets_fields(&self) -> bool {
        matches!(self.kind, Kind::SetFields)
    }

    /// Returns whether the change is right whatever the old values were, as only increments are.
    pub fn is_relative(&self) -> bool {
        matches!(&self.kind, Kind::JsonPatch(patch) if patch.has_only_increments())
    }

    /// Returns the client's new document, or `None` if that is the body.
    pub fn apply(
        self,
        old: &'b str,
        can_increment: IncrementRule<'_>,
    ) -> Result<Option<Patched<'b>>, WriteError> {
        Ok(match self.kind {
            Kind::Replace => None,
            Kind::SetFields if patch::has_all_fields(old, self.body) => None,
            Kind::SetFields => Some(patch::set_fields(old, self.body)),
            Kind::MergePatch => Some(patch::merge_patch(old, self.body)),
            Kind::JsonPatch(patch) => Some(patch.apply(old, can_increment)?),
        })
    }
}
