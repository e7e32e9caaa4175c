//! What a node remembers of its config file, in order to find the edits in the next version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{TableSection, TableSections, effective_settings};
use crate::catalog::table_changes::SettingsPatch;
use crate::catalog::{Digest, TableDefinition};
use crate::format::record::ConfigTables;

/// The JSON text of each setting. Text is compared, because parsing can change a number.
pub(super) type SettingTexts = BTreeMap<String, String>;

pub(super) fn to_texts(settings: &SettingsPatch) -> SettingTexts {
    settings.iter().map(|(name, value)| (name.clone(), value.to_string())).collect()
}

/// The last applied version of a `[tables.NAME]` section.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedSection {
    /// The explicit settings, or `None` if the file has no such section.
    pub(super) settings: Option<SettingTexts>,
    /// The generation of the table that the section referred to, or `None` if it has not been
    /// compared with the catalog yet.
    pub(super) generation: Option<u64>,
    /// The section's position in that table's log of edits, by setting. The default is 0.
    pub(super) positions: BTreeMap<String, u64>,
    /// The settings that a removed section had.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) former_settings: BTreeSet<String>,
}

impl AppliedSection {
    fn new(settings: &SettingsPatch) -> Self {
        AppliedSection { settings: Some(to_texts(settings)), ..AppliedSection::default() }
    }

    /// Recovers the explicit settings from a complete definition. A default counts as explicit if
    /// the file specifies it now, so that an unchanged file has no edits.
    fn from_definition(definition: &TableDefinition, section: Option<&TableSection>) -> Self {
        let defaults = effective_settings(&TableDefinition::default());
        let mut settings = effective_settings(definition);
        settings.retain(|name, value| {
            defaults.get(name) != Some(value)
                || section.is_some_and(|section| section.settings.get(name) == Some(value))
        });
        AppliedSection::new(&settings)
    }
}

/// The last applied version of each table's section, including removed sections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AppliedFile(pub(super) BTreeMap<Arc<str>, AppliedSection>);

/// Name of the node's metadata record that holds its [`AppliedFile`].
pub const APPLIED_FILE_RECORD: &str = "config-sections";
/// What this release leaves in the record `config-tables`: no tables. Release 0.8 reads
/// [`APPLIED_FILE_RECORD`] only if it has the digest of that record.
pub const NO_DEFINITIONS: &[u8] = &[0];

/// The stored form of an [`AppliedFile`].
#[derive(Serialize, Deserialize)]
pub struct SectionsRecord<T = AppliedFile> {
    /// The digest of the record `config-tables` when this record was written.
    pub definitions_digest: String,
    pub tables: T,
}

impl AppliedFile {
    /// Takes a new node's file as applied, so that none of it counts as an edit.
    pub fn unedited(tables: &TableSections) -> Self {
        let sections = tables
            .iter()
            .map(|(name, section)| (name.clone(), AppliedSection::new(&section.settings)));
        AppliedFile(sections.collect())
    }

    /// Records that a section needs no further change.
    pub fn update(&mut self, name: &Arc<str>, section: AppliedSection) {
        self.0.insert(name.clone(), section);
    }

    /// Returns the settings that the last applied version of a section had, and `section` omits.
    pub fn pending_removals(&self, name: &str, section: &TableSection) -> BTreeSet<String> {
        let applied = self.0.get(name).and_then(|applied| applied.settings.as_ref());
        let settings = applied.into_iter().flat_map(BTreeMap::keys);
        settings.filter(|setting| !section.settings.contains_key(*setting)).cloned().collect()
    }

    /// Records the removal of the sections that `tables` lacks, which changes no table. Returns the
    /// names of those that had settings, and were not removed before.
    pub fn retain(&mut self, tables: &TableSections) -> Vec<Arc<str>> {
        let removed = self.0.iter_mut().filter(|(name, _)| !tables.contains_key(*name));
        let names = removed.filter_map(|(name, section)| {
            section.former_settings = section.settings.take()?.into_keys().collect();
            (!section.former_settings.is_empty()).then(|| name.clone())
        });
        names.collect()
    }

    /// Encodes the [`APPLIED_FILE_RECORD`].
    pub fn encode(&self) -> Vec<u8> {
        let definitions_digest = Digest::of(NO_DEFINITIONS).to_string();
        serde_json::to_vec(&SectionsRecord { definitions_digest, tables: self })
            .expect("the record encodes as JSON")
    }

    /// Decodes the [`APPLIED_FILE_RECORD`].
    ///
    /// # Errors
    ///
    /// Fails if the record is malformed.
    pub fn decode(record: &[u8]) -> serde_json::Result<Self> {
        Ok(serde_json::from_slice::<SectionsRecord>(record)?.tables)
    }

    /// Converts complete definitions, in which defaults look like explicit values. `tables`
    /// is the current file.
    pub fn from_definitions(definitions: &ConfigTables, tables: &TableSections) -> Self {
        let sections = definitions.iter().map(|(name, definition)| {
            let name = name.as_str();
            (name.into(), AppliedSection::from_definition(definition, tables.get(name)))
        });
        AppliedFile(sections.collect())
    }
}
