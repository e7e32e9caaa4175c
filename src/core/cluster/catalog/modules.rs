//! Catalog metadata for reconcilers and their module versions.

use std::sync::Arc;

use kinfold_causality::format;
use serde::{Deserialize, Serialize};

use super::{Digest, Table, TableDefinition};

/// The format version that introduced [`ModuleInterfaces`] and [`ModuleKind::Validator`].
const INTERFACES_FORMAT_VERSION: u32 = 6;
/// The format version that introduced `reconciler_options` and document types.
const OPTIONS_FORMAT_VERSION: u32 = 9;
/// The size above which a built-in module is large.
const MAX_SMALL_BUILT_IN_BYTES: u64 = 256 << 10;

/// The role that a WASM module declares: merging values, applying operations to a data type, or
/// validating writes. See `wit/reconciler.wit`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ModuleKind {
    /// Merges the values that clients write.
    Reconciler,
    /// A CRDT module: merges replica states and applies client operations. Clients never write
    /// values directly.
    DataType,
    /// Applies operations in strict tables only, because its states cannot be merged.
    StrictType,
    /// A data type that also lets clients write back an edited copy of the value they read, along
    /// with the item version of that read.
    EditableType,
    /// Only validates writes, so it cannot be a table's reconciler.
    Validator,
}

/// The optional WIT interfaces of a module that do not determine its [`ModuleKind`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ModuleInterfaces {
    /// Whether the module can be a table's validator. Always true for [`ModuleKind::Validator`].
    pub validate: bool,
    /// Whether the module converts states that its other versions wrote.
    pub migration: bool,
    /// Whether the module receives its table's `reconciler_options`.
    #[serde(
        skip_serializing_if = "format::needs::<OPTIONS_FORMAT_VERSION, _>",
        deserialize_with = "format::since::<OPTIONS_FORMAT_VERSION, _, _>"
    )]
    pub options: bool,
    /// Whether the module's view is a JSON document that clients PUT and PATCH.
    #[serde(
        skip_serializing_if = "format::needs::<OPTIONS_FORMAT_VERSION, _>",
        deserialize_with = "format::since::<OPTIONS_FORMAT_VERSION, _, _>"
    )]
    pub document: bool,
}

impl ModuleKind {
    /// Returns whether clients send operations instead of values.
    pub fn takes_operations(self) -> bool {
        !matches!(self, ModuleKind::Reconciler | ModuleKind::Validator)
    }

    /// Returns the module kind's human-readable name.
    pub fn display_name(self) -> &'static str {
        match self {
            ModuleKind::Reconciler => "reconciler",
            ModuleKind::DataType | ModuleKind::EditableType => "data type",
            ModuleKind::StrictType => "data type for strict tables",
            ModuleKind::Validator => "validator",
        }
    }
}

/// The result of checking at upload that a module's merge obeys the merge laws, such as
/// commutativity.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LawCheckResult {
    /// No counterexample was found in `cases` test cases.
    NoCounterexample { cases: u64 },
    /// The merge laws (such as commutativity) could not be checked, because the module rejected all
    /// sample values.
    Unchecked,
    /// The module violates the merge law named `law`. The upload was accepted anyway, but the
    /// module merges siblings only on read.
    Unlawful { law: Arc<str>, counterexample: Arc<str> },
    /// The check was skipped: the module is built into the server and covered by the server's test
    /// suite.
    BuiltIn,
}

/// One version of a reconciler's module.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModuleInfo {
    pub digest: Digest,
    pub size_bytes: u64,
    pub kind: ModuleKind,
    /// Whether siblings may be merged as soon as they arise, instead of on read.
    pub eager: bool,
    pub summary: Arc<str>,
    pub version: Arc<str>,
    pub law_check: LawCheckResult,
    /// Whether the module is compiled into the server.
    pub built_in: bool,
    #[serde(
        skip_serializing_if = "format::needs::<INTERFACES_FORMAT_VERSION, _>",
        deserialize_with = "format::since::<INTERFACES_FORMAT_VERSION, _, _>"
    )]
    pub interfaces: ModuleInterfaces,
    /// Whether the law check ran out of fuel or time, so that `law_check` covers only some of its
    /// cases. Always false for a module that was uploaded while a member ran a release before 0.6.
    #[serde(
        skip_serializing_if = "format::needs::<8, _>",
        deserialize_with = "format::since::<8, _, _>"
    )]
    pub is_law_check_cut_short: bool,
}

impl ModuleInfo {
    /// Describes a user's module that is unchecked and has no summary or optional feature.
    pub fn new(digest: Digest, size_bytes: u64, kind: ModuleKind, version: &str) -> Self {
        ModuleInfo {
            digest,
            size_bytes,
            kind,
            eager: false,
            summary: "".into(),
            version: version.into(),
            law_check: LawCheckResult::Unchecked,
            built_in: false,
            interfaces: ModuleInterfaces::default(),
            is_law_check_cut_short: false,
        }
    }

    /// Returns whether this is a built-in module that takes several seconds to compile.
    pub fn is_large_built_in(&self) -> bool {
        self.built_in && self.size_bytes > MAX_SMALL_BUILT_IN_BYTES
    }

    /// Returns whether the module declares eager merging and is not known to violate a merge law.
    pub fn merges_eagerly(&self) -> bool {
        self.eager && !matches!(self.law_check, LawCheckResult::Unlawful { .. })
    }

    /// Returns why this module of reconciler `name` is incompatible with `table` and a suggested
    /// fix, or `None` if it is compatible.
    pub fn incompatibility_with_advice(
        &self,
        name: &str,
        table: &TableDefinition,
    ) -> Option<(String, &'static str)> {
        let advice = if self.kind == ModuleKind::Validator {
            "name it in the setting `validator` instead"
        } else if self.ignores_options_of(table) {
            "remove the table's reconciler_options"
        } else if table.is_strict() {
            "leave it out, or name a data type, which takes operations, or set check_values"
        } else {
            "create the table with consistency = \"strict\", which is fixed at creation, or name \
             another reconciler"
        };
        let reason = self.incompatibility(table)?;
        Some((format!("{name:?} {reason}"), advice))
    }

    /// Returns why this module is incompatible with `table`, as a phrase to follow the module's
    /// name, or `None` if it is compatible.
    pub fn incompatibility(&self, table: &TableDefinition) -> Option<&'static str> {
        match self.kind {
            ModuleKind::Validator => Some("only validates writes"),
            _ if self.ignores_options_of(table) => Some("takes no options"),
            ModuleKind::StrictType if !table.is_strict() => {
                Some("is for strict tables only, because its states do not merge")
            }
            ModuleKind::Reconciler if table.is_strict() && !table.check_values => {
                Some("merges siblings, and items of strict tables have none")
            }
            _ => None,
        }
    }

    fn ignores_options_of(&self, table: &TableDefinition) -> bool {
        table.reconciler_options.is_some() && !self.interfaces.options
    }
}

/// A reconciler's current module digest and its retained module versions, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReconcilerDefinition {
    pub current: Digest,
    pub modules: Vec<ModuleInfo>,
}

impl ReconcilerDefinition {
    /// Returns the module version with `digest`, or `None` if the reconciler does not have it.
    pub fn module(&self, digest: Digest) -> Option<&ModuleInfo> {
        self.modules.iter().find(|module| module.digest == digest)
    }
}

impl Table {
    /// Returns whether clients may write back an edited copy of the value they read. Always false
    /// for strict tables, which keep no earlier item versions.
    pub fn is_editable(&self) -> bool {
        let kind = self.module.as_ref().map(|module| module.kind);
        kind == Some(ModuleKind::EditableType) && !self.definition.is_strict()
    }

    /// Returns whether the table's items are JSON documents that clients PUT and PATCH.
    pub fn has_documents(&self) -> bool {
        self.module.as_ref().is_some_and(|module| module.interfaces.document)
    }
}
