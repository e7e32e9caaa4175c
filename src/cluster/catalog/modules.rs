//! What the catalog says about reconcilers and their modules.

use std::borrow::Cow;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Catalog, Digest, Register, Table, TableDefinition};

/// The format version since which modules can be for strict tables only, or be edited.
pub const SINCE_STRICT_TYPES: u32 = 5;

/// The kind of a module, as the module itself says; see `wit/reconciler.wit`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ModuleKind {
    /// Folds values that clients write.
    Reconciler,
    /// Also takes operations; clients never write values.
    DataType,
    /// Takes operations in strict tables only: its states do not merge. It came with format version
    /// 5, see [`ReconcilerDefinition::as_known_to`].
    StrictType,
    /// A data type that also takes changed copies of its view, and is told what their clients had seen. It
    /// came with format version 5, too.
    EditedType,
}

impl ModuleKind {
    /// Whether clients send operations instead of values.
    pub fn takes_operations(self) -> bool {
        self != ModuleKind::Reconciler
    }

    /// What a module of this kind is called where nodes are too old for it; none if all releases know it.
    pub(crate) fn novelty(self) -> Option<&'static str> {
        match self {
            ModuleKind::Reconciler | ModuleKind::DataType => None,
            ModuleKind::StrictType => Some("a module for strict tables"),
            ModuleKind::EditedType => Some("a data type that is edited"),
        }
    }

    /// The kind in words.
    pub fn in_words(self) -> &'static str {
        match self {
            ModuleKind::Reconciler => "reconciler",
            ModuleKind::DataType | ModuleKind::EditedType => "data type",
            ModuleKind::StrictType => "data type for strict tables",
        }
    }
}

/// The result of the law check when a module was uploaded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Lawfulness {
    /// No counterexample in this many cases.
    NoCounterexample { cases: u64 },
    /// The module accepted none of the samples.
    Unchecked,
    /// The module broke this law. It was admitted all the same, and is never folded eagerly.
    Unlawful { law: Arc<str>, counterexample: Arc<str> },
    /// The module is compiled into the server, whose own tests check these very bytes.
    BuiltIn,
}

/// One version of a reconciler's module.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ModuleInfo {
    pub digest: Digest,
    pub size_bytes: u64,
    pub kind: ModuleKind,
    /// Whether the module may fold siblings as soon as they meet.
    pub eager: bool,
    pub summary: Arc<str>,
    pub version: Arc<str>,
    pub lawfulness: Lawfulness,
    /// Whether it is compiled into the server.
    pub built_in: bool,
}

impl ModuleInfo {
    /// Whether the module folds eagerly, and is not known to break a law.
    pub fn folds_eagerly(&self) -> bool {
        self.eager && !matches!(self.lawfulness, Lawfulness::Unlawful { .. })
    }

    /// Why this module of the reconciler `name` is of no use for a table, and what to do instead;
    /// none if it is of use.
    pub fn misfit(&self, name: &str, table: &TableDefinition) -> Option<(String, &'static str)> {
        let advice = match table.is_strict() {
            true => "leave it out, or name a data type, which takes operations",
            false => {
                "make the table with consistency = \"strict\", which is fixed when it is made, or \
                 name another reconciler"
            }
        };
        let why = self.is_useless(table)?;
        Some((format!("{name:?} {why}"), advice))
    }

    /// Why this module is of no use for a table, in words that follow its name; none if it is of use.
    pub fn is_useless(&self, table: &TableDefinition) -> Option<&'static str> {
        match self.kind {
            ModuleKind::StrictType if !table.is_strict() => {
                Some("is for strict tables only, because its states do not merge")
            }
            ModuleKind::Reconciler if table.is_strict() => {
                Some("folds siblings, and items of strict tables have none")
            }
            _ => None,
        }
    }
}

/// A reconciler: a name and the digests that it has had, oldest first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReconcilerDefinition {
    pub current: Digest,
    pub modules: Vec<ModuleInfo>,
}

impl ReconcilerDefinition {
    /// What the catalog knows of one of the reconciler's digests.
    pub fn module(&self, digest: Digest) -> Option<&ModuleInfo> {
        self.modules.iter().find(|module| module.digest == digest)
    }

    /// The definition for releases that know this format version; none if it is none for them. Those
    /// without strict tables are not told of modules for these: while such releases take part, there
    /// are only built-in ones, which each node knows by itself.
    pub fn as_known_to(&self, version: u32) -> Option<Cow<'_, Self>> {
        let is_known =
            |module: &ModuleInfo| module.kind.novelty().is_none() || version >= SINCE_STRICT_TYPES;
        if self.modules.iter().all(is_known) {
            return Some(Cow::Borrowed(self));
        }
        let mut known = self.clone();
        known.modules.retain(is_known);
        known.module(self.current)?;
        Some(Cow::Owned(known))
    }
}

impl Catalog {
    /// The same as [`ModuleKind::novelty`] of the reconciler that a table names.
    pub(crate) fn novelty_of(&self, table: &TableDefinition) -> Option<&'static str> {
        let reconciler = self.reconcilers.get(table.reconciler.as_ref()?)?;
        let mut modules = reconciler.value.as_ref()?.modules.iter();
        modules.find_map(|module| module.kind.novelty())
    }

    /// Notes the format version that a table needs.
    pub(super) fn raise_for(&mut self, table: &TableDefinition) {
        let of_module = self.novelty_of(table).map_or(0, |_| SINCE_STRICT_TYPES);
        self.raise(table.since().max(of_module));
    }
}

impl Table {
    /// Whether clients may also write changed copies. In a strict table nobody has an earlier version.
    pub fn is_edited(&self) -> bool {
        let kind = self.module.as_ref().map(|module| module.kind);
        kind == Some(ModuleKind::EditedType) && !self.definition.is_strict()
    }
}

impl Register<ReconcilerDefinition> {
    /// The same of a name; a deletion is known to all.
    pub(crate) fn as_known_to(
        &self,
        version: u32,
    ) -> Option<Register<Cow<'_, ReconcilerDefinition>>> {
        let value = match &self.value {
            Some(definition) => Some(definition.as_known_to(version)?),
            None => None,
        };
        Some(Register { generation: self.generation, version: self.version, value })
    }
}
