//! A table's catalog entry, together with the definition decoded from its settings.

use std::fmt;
use std::sync::{Arc, OnceLock};

use super::entry::Entry;
use super::parts::PartDigest;
use super::table_spec;
use super::{Births, Digest, TableDefinition};
use crate::format;

/// The two settings that together select a table's merge module.
const NAME_A_MODULE: [&str; 2] = ["reconciler", "reconciler_digest"];

/// A table's catalog entry and the definition decoded from it, which always change together.
///
/// Entries are shared copy-on-write between catalog clones and cache their digest. Otherwise each
/// change to one table would copy and hash all the others several times.
#[derive(Clone, PartialEq, Eq)]
pub struct TableEntry(Arc<Shared>);

#[derive(Clone)]
struct Shared {
    entry: Entry,
    /// The decoded definition, or `None` if the table was dropped.
    definition: Option<TableDefinition>,
    /// The first digest computed, with the format version that it was computed for.
    digest: OnceLock<(u32, PartDigest)>,
}

impl PartialEq for Shared {
    fn eq(&self, other: &Self) -> bool {
        self.entry == other.entry && self.definition == other.definition
    }
}

impl Eq for Shared {}

impl fmt::Debug for TableEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableEntry")
            .field("entry", &self.0.entry)
            .field("definition", &self.0.definition)
            .finish()
    }
}

impl TableEntry {
    /// Creates an entry with the given generation and version. A `definition` of `None` marks a
    /// dropped table.
    pub(crate) fn new(generation: u64, version: u64, definition: Option<TableDefinition>) -> Self {
        let values = definition.as_ref().map(table_spec::to_values);
        let values = values.into_iter().flatten().filter(|(name, value)| {
            // Keep null values only for the settings that release 0.1 writes; see `to_values`.
            &**value != "null" || table_spec::since(name) == Some(format::FIRST)
        });
        let mut entry = Entry::new(generation, version, values);
        entry.settings = entry.settings.filter(|_| definition.is_some());
        TableEntry::of(entry, definition)
    }

    fn of(entry: Entry, definition: Option<TableDefinition>) -> Self {
        let digest = OnceLock::new();
        TableEntry(Arc::new(Shared { entry, definition, digest }))
    }

    /// Returns the data for modification, cloning it if shared and clearing the cached digest. All
    /// mutations must use this method.
    fn edit(&mut self) -> &mut Shared {
        let shared = Arc::make_mut(&mut self.0);
        shared.digest.take();
        shared
    }

    /// Returns the entry's digest for format `version`, calling `compute` if it is not cached.
    pub(super) fn digest(&self, version: u32, make: impl Fn() -> PartDigest) -> PartDigest {
        match self.0.digest.get_or_init(|| (version, make())) {
            (covered, digest) if *covered == version => *digest,
            _ => make(),
        }
    }

    pub(crate) fn entry(&self) -> &Entry {
        &self.0.entry
    }

    pub(crate) fn definition(&self) -> Option<&TableDefinition> {
        self.0.definition.as_ref()
    }

    /// Updates the settings in which `definition` differs from `base`, or from the current
    /// definition if `base` is `None`.
    pub(super) fn set(&mut self, seen: Option<&TableDefinition>, definition: &TableDefinition) {
        let table = self.edit();
        let mut values = table_spec::to_values(definition);
        if let (Some(known), Some(settings)) = (&table.definition, &mut table.entry.settings) {
            let before = table_spec::to_values(seen.unwrap_or(known));
            let is_new = |value: &NamedValue| !before.contains(value);
            // A pinned digest is valid only for its reconciler, so changing either setting writes
            // both.
            let of_module = |value: &NamedValue| NAME_A_MODULE.contains(&&*value.0);
            let module = values.iter().any(|value| is_new(value) && of_module(value));
            if module {
                settings.retain(|name, _| !NAME_A_MODULE.contains(&&**name));
            }
            values.retain(|value| is_new(value) || (module && of_module(value)));
        }
        let before = table.definition.take();
        let births = before.as_ref().and_then(|it| Births::of(&table.entry, it));
        table.entry.change(values);
        table.definition = table.entry.settings.as_ref().map(table_spec::from_settings);
        if let (Some(before), Some(now)) = (&before, &table.definition) {
            births.unwrap_or_default().note(&mut table.entry, before, now);
        }
    }

    /// Keeps only the settings that the entry's sender supports, since it cannot have set the
    /// others.
    pub(crate) fn keep(&mut self, known: impl Fn(&str) -> bool) {
        if let Some(settings) = &mut self.edit().entry.settings {
            settings.retain(|name, _| known(name));
        }
    }

    pub(super) fn delete(&mut self) -> bool {
        let table = self.edit();
        table.definition = None;
        table.entry.delete()
    }

    pub(super) fn merge(&mut self, other: &TableEntry) -> bool {
        if self == other {
            return false;
        }
        let table = self.edit();
        let changed = table.entry.merge(&other.0.entry);
        if changed {
            table.definition = table.entry.settings.as_ref().map(table_spec::from_settings);
        }
        changed
    }
}

impl From<Entry> for TableEntry {
    fn from(entry: Entry) -> Self {
        let definition = entry.settings.as_ref().map(table_spec::from_settings);
        TableEntry::of(entry, definition)
    }
}

/// Returns the first generation of a new table. A restored table gets one derived from the restore
/// id, because the source cluster may have had a table of the same name, and clients' causal
/// contexts from that table must not be valid for this one.
pub(super) fn first_life(definition: &TableDefinition) -> u64 {
    match &definition.restoring {
        None => 1,
        Some(run) => {
            let [a, b, c, d, ..] = Digest::of(run.as_bytes()).0;
            2 + u64::from(u32::from_le_bytes([a, b, c, d]))
        }
    }
}

/// A setting's name and its value as JSON.
pub(super) type NamedValue = (Arc<str>, Arc<str>);
