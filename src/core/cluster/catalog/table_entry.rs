//! A table's catalog entry, together with the definition decoded from its settings.

use std::fmt;
use std::sync::{Arc, OnceLock};

use super::entry::{CatalogEntry, Setting};
use super::entry_digests::EntryDigest;
use super::file_edits::{DECLARED_SETTING, DECLARED_VERSION_BIT};
use super::table_spec;
use super::{CreationVersions, Digest, Introduced, TableDefinition};

/// The two settings that together select a table's merge module.
const MODULE_SETTINGS: [&str; 2] = ["reconciler", "reconciler_digest"];

/// The hidden setting with the time at which the table was last promoted from a standby.
const PROMOTED_SETTING: &str = "promoted at";

/// A table's catalog entry and the definition decoded from it, which always change together.
///
/// Entries are shared copy-on-write between catalog clones and cache their digest. Otherwise each
/// change to one table would copy and hash all the others several times.
#[derive(Clone, PartialEq, Eq)]
pub struct TableEntry(Arc<TableEntryData>);

#[derive(Clone)]
struct TableEntryData {
    entry: CatalogEntry,
    /// The decoded definition, or `None` if the table was dropped.
    definition: Option<TableDefinition>,
    /// Cache of this entry's digest, with the format version used to compute it. Filled on first
    /// use.
    digest: OnceLock<(u32, EntryDigest)>,
}

impl PartialEq for TableEntryData {
    fn eq(&self, other: &Self) -> bool {
        self.entry == other.entry && self.definition == other.definition
    }
}

impl Eq for TableEntryData {}

impl fmt::Debug for TableEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TableEntry")
            .field("entry", &self.0.entry)
            .field("definition", &self.0.definition)
            .finish()
    }
}

impl TableEntry {
    /// Creates an entry with the given `generation` (creation counter of the name) and `version`
    /// (change counter). A `definition` of `None` marks a dropped table.
    pub(crate) fn new(generation: u64, version: u64, definition: Option<TableDefinition>) -> Self {
        let values = definition.as_ref().map(table_spec::to_setting_values);
        let values = values.into_iter().flatten().filter(|(name, value)| {
            // Omit unset (`null`) settings that were added after release 0.1, so that the entry
            // matches what a 0.1 node would write.
            &**value != "null" || table_spec::introduction_of(name) == Some(Introduced::First)
        });
        let mut entry = CatalogEntry::new(generation, version, values);
        entry.settings = entry.settings.filter(|_| definition.is_some());
        TableEntry::from_parts(entry, definition)
    }

    fn from_parts(entry: CatalogEntry, definition: Option<TableDefinition>) -> Self {
        let digest = OnceLock::new();
        TableEntry(Arc::new(TableEntryData { entry, definition, digest }))
    }

    /// Returns the data for modification, cloning it if shared and clearing the cached digest. All
    /// mutations must use this method.
    fn make_mut(&mut self) -> &mut TableEntryData {
        let data = Arc::make_mut(&mut self.0);
        data.digest.take();
        data
    }

    /// Returns the entry's digest for format `version`, calling `compute_digest` if it is not
    /// cached.
    pub(super) fn digest(
        &self,
        version: u32,
        compute_digest: impl Fn() -> EntryDigest,
    ) -> EntryDigest {
        match self.0.digest.get_or_init(|| (version, compute_digest())) {
            (cached_version, digest) if *cached_version == version => *digest,
            _ => compute_digest(),
        }
    }

    pub(crate) fn entry(&self) -> &CatalogEntry {
        &self.0.entry
    }

    pub(crate) fn definition(&self) -> Option<&TableDefinition> {
        self.0.definition.as_ref()
    }

    /// Returns true if a restore or copy created the table and has not finished.
    pub(super) fn is_being_restored(&self) -> bool {
        self.definition().is_some_and(|definition| definition.restoring.is_some())
            && self.entry().is_initial("restoring")
    }

    /// Updates the settings in which `definition` differs from `base`, or from the current
    /// definition if `base` is `None`.
    pub(super) fn set(&mut self, base: Option<&TableDefinition>, definition: &TableDefinition) {
        let was_being_restored = self.is_being_restored();
        let creation_versions =
            self.definition().and_then(|previous| CreationVersions::from_entry(self, previous));
        let table = self.make_mut();
        let mut values = table_spec::to_setting_values(definition);
        if let (Some(current), Some(settings)) = (&table.definition, &mut table.entry.settings) {
            let before = table_spec::to_setting_values(base.unwrap_or(current));
            let is_changed = |value: &NamedValue| !before.contains(value);
            // Write `reconciler` and `reconciler_digest` together if either changes, because a
            // pinned digest is valid only for one reconciler.
            let is_module_setting = |value: &NamedValue| MODULE_SETTINGS.contains(&&*value.0);
            let module_changed =
                values.iter().any(|value| is_changed(value) && is_module_setting(value));
            if module_changed {
                settings.retain(|name, _| !MODULE_SETTINGS.contains(&&**name));
            }
            values
                .retain(|value| is_changed(value) || (module_changed && is_module_setting(value)));
        }
        let before = table.definition.take();
        table.entry.update(values);
        table.definition = table.entry.settings.as_ref().map(table_spec::from_settings);
        if let (Some(before), Some(after)) = (&before, &table.definition) {
            let completes_restore = was_being_restored && after.restoring.is_none();
            creation_versions.unwrap_or_default().record_changes(
                &mut table.entry,
                before,
                after,
                completes_restore,
            );
        }
    }

    /// Stores a setting that is not part of the definition.
    pub(super) fn set_hidden_setting(&mut self, name: &str, version: u64, value: Arc<str>) {
        if let Some(settings) = &mut self.make_mut().entry.settings {
            settings.insert(name.into(), Setting { version, value });
        }
    }

    /// Changes such a setting in a new version of the table, unless that was dropped.
    pub(super) fn update_hidden_setting(&mut self, name: &str, value: String) {
        if self.definition().is_some() {
            self.make_mut().entry.update([(name.into(), value.into())]);
        }
    }

    /// Makes the next change of an existing table get a version above `version`.
    pub(super) fn skip_to_version(&mut self, version: u64) {
        if self.definition().is_some() && self.entry().version < version {
            self.make_mut().entry.version = version;
        }
    }

    pub(super) fn promoted_us(&self) -> Option<u64> {
        self.entry().settings.as_ref()?.get(PROMOTED_SETTING)?.value.parse().ok()
    }

    /// Like [`Self::set`], but also records the time of a promotion.
    pub(super) fn set_at(
        &mut self,
        base: Option<&TableDefinition>,
        definition: &TableDefinition,
        at_us: u64,
    ) {
        let is_standby = |table: &Self| table.definition().is_some_and(|it| it.standby.is_some());
        let was_standby = is_standby(self);
        self.set(base, definition);
        if was_standby && !is_standby(self) {
            self.set_hidden_setting(
                PROMOTED_SETTING,
                self.entry().version,
                at_us.to_string().into(),
            );
        }
    }

    /// Removes the settings for which `is_supported` is false. Used for the entries that release 0.1 has stored.
    pub(crate) fn retain_settings(&mut self, is_supported: impl Fn(&str) -> bool) {
        if let Some(settings) = &mut self.make_mut().entry.settings {
            settings.retain(|name, _| is_supported(name));
        }
    }

    pub(super) fn delete(&mut self) -> bool {
        let table = self.make_mut();
        table.definition = None;
        if table
            .entry
            .settings
            .as_ref()
            .is_some_and(|settings| settings.contains_key(DECLARED_SETTING))
        {
            table.entry.version |= DECLARED_VERSION_BIT;
        }
        table.entry.delete()
    }

    pub(super) fn merge(&mut self, other: &TableEntry) -> bool {
        if self == other {
            return false;
        }
        let table = self.make_mut();
        let has_changed = table.entry.merge(&other.0.entry);
        if has_changed {
            table.definition = table.entry.settings.as_ref().map(table_spec::from_settings);
        }
        has_changed
    }
}

impl From<CatalogEntry> for TableEntry {
    fn from(entry: CatalogEntry) -> Self {
        let definition = entry.settings.as_ref().map(table_spec::from_settings);
        TableEntry::from_parts(entry, definition)
    }
}

/// Returns the initial generation (a counter hashed into the table id) of a new table: normally 1.
/// A restored table derives its generation from the restore id, so that causal contexts from a
/// same-named table in the source cluster are not valid here.
pub(super) fn first_generation(definition: &TableDefinition) -> u64 {
    match &definition.restoring {
        None => 1,
        Some(restore_id) => {
            let [a, b, c, d, ..] = Digest::of(restore_id.as_bytes()).0;
            2 + u64::from(u32::from_le_bytes([a, b, c, d]))
        }
    }
}

/// A setting's name and its value as JSON.
pub(super) type NamedValue = (Arc<str>, Arc<str>);
