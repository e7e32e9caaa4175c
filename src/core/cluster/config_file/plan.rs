//! Plans the catalog change that a table's section requests.
//!
//! `tests/model.rs` states the rule without fingerprints, bounds or earlier releases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::applied::{SettingTexts, to_texts};
use super::{
    AppliedFile, AppliedSection, ConfigReport, QUORUM_SETTINGS, SectionName, TableSection,
    effective_settings,
};
use crate::catalog::file_edits::{EditLog, MAX_LOGGED_EDITS, fingerprint};
use crate::catalog::table_spec::TableSpecError;
use crate::catalog::{Catalog, CatalogChange, TableDefinition, table_changes};

/// What a node must do about a table's section. After publishing a change, it plans again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TablePlan {
    /// Nothing is left to change. The node remembers this version of the section.
    Done(AppliedSection),
    /// The section is unedited, and the catalog has never had the table. The node creates it only if
    /// its catalog is complete, and no other node is the [`preferred_creator`].
    Initialize(Box<CatalogChange>),
    /// The section has edits that no node has applied yet.
    Edit(Box<CatalogChange>),
}

/// Compares a table's section with its last applied version and with the catalog.
///
/// # Errors
///
/// Fails if the edits contradict the table's other settings.
pub fn plan_table(
    name: &Arc<str>,
    section: &TableSection,
    applied_file: &AppliedFile,
    catalog: &Catalog,
) -> Result<TablePlan, TableSpecError> {
    let applied = applied_file.0.get(name).cloned().unwrap_or_default();
    let reload = Reload::new(name, section, applied, catalog);
    let Some(current) = catalog.table(name) else { return Ok(reload.plan_creation(section)) };

    // 1. The changes in the section are one edit.
    let mut edit = reload.edited_settings();
    let claims_table = reload.applied.settings.is_none() && !catalog.is_declared_in_file(name);
    if edit.is_empty() && !claims_table {
        return Ok(reload.done());
    }

    // 2. Skip it if the cluster has had all of it since the node's previous file.
    let has_edit = |age| edit.iter().all(|setting| reload.is_in_version(setting, age));
    if let Some(age) = (0..MAX_LOGGED_EDITS).rfind(|age| !edit.is_empty() && has_edit(*age)) {
        return Ok(reload.advance_to(age).done());
    }

    // 3. Otherwise apply what the newest version lacks, and take n, r and w from the same file.
    edit.retain(|setting| !reload.is_in_version(setting, 0));
    if QUORUM_SETTINGS.iter().any(|setting| edit.contains(*setting)) {
        edit.extend(QUORUM_SETTINGS.map(str::to_owned));
    }
    let value = |setting: &String| section.settings.get(setting).cloned().unwrap_or_default();
    let patch = edit.iter().map(|setting| (setting.clone(), value(setting)));
    let definition = table_changes::apply(current, patch.collect())?;
    // An edit is logged even if the table has its values already, because it may reach other nodes
    // after the next change.
    Ok(TablePlan::Edit(reload.change(definition, &reload.old, edit)))
}

/// Two versions of a section on one node, and the cluster's log of the table's versions.
struct Reload<'a> {
    name: &'a Arc<str>,
    catalog: &'a Catalog,
    applied: AppliedSection,
    old: SettingTexts,
    new: SettingTexts,
    /// The table's settings, including the defaults.
    actual: SettingTexts,
    logs: BTreeMap<String, EditLog>,
    /// The last logged edit of each setting that the node's file has had.
    positions: BTreeMap<String, u64>,
}

impl<'a> Reload<'a> {
    fn new(
        name: &'a Arc<str>,
        section: &TableSection,
        applied: AppliedSection,
        catalog: &'a Catalog,
    ) -> Self {
        let (logs, old) = (catalog.edit_logs(name), applied.settings.clone().unwrap_or_default());
        let positions = if applied.generation == Some(catalog.generation(name)) {
            applied.positions.clone()
        } else {
            // The node is new to this table, so only its file shows which edits it has had.
            let logs = logs.iter().filter(|_| applied.settings.is_some());
            let estimates = logs.map(|(setting, log)| {
                (setting.clone(), log.estimate_position(fingerprint(old.get(setting))))
            });
            estimates.filter(|(_, position)| *position > 0).collect()
        };
        let new = to_texts(&section.settings);
        let actual = to_texts(&catalog.table(name).map(effective_settings).unwrap_or_default());
        Reload { name, catalog, applied, old, new, actual, logs, positions }
    }

    /// Plans for a table that does not exist.
    fn plan_creation(mut self, section: &TableSection) -> TablePlan {
        let (catalog, name) = (self.catalog, self.name);
        // Only an added section recreates a dropped table. If that table came from another node's
        // file, the section is just the same edit arriving late.
        let is_late = catalog.is_declared_in_file(name)
            && self.applied.generation != Some(catalog.generation(name));
        if catalog.is_deleted(name) && (self.applied.settings.is_some() || is_late) {
            self.positions.clear();
            return self.done();
        }
        let settings = self.new.keys().cloned().collect();
        let creation = self.change(section.definition.clone(), &SettingTexts::new(), settings);
        if self.applied.settings == Some(self.new) {
            TablePlan::Initialize(creation)
        } else {
            TablePlan::Edit(creation)
        }
    }

    /// Returns the settings that were added, changed or removed. A section that comes back also
    /// removes what it had before.
    fn edited_settings(&self) -> BTreeSet<String> {
        let settings = self.old.keys().chain(self.new.keys());
        let changed = settings.filter(|setting| self.old.get(*setting) != self.new.get(*setting));
        let is_same_table = self.applied.generation == Some(self.catalog.generation(self.name));
        let former = self.applied.former_settings.iter().filter(|_| is_same_table);
        changed.chain(former).cloned().collect()
    }

    /// Returns whether the version of this age has the setting's new value, and follows the node's
    /// previous file.
    fn is_in_version(&self, setting: &str, age: usize) -> bool {
        let Some(log) = self.logs.get(setting) else { return false };
        let old = self.old.get(setting);
        // A file that agrees with a change made through the API is ahead of all logged edits.
        let is_ahead =
            log.position_of(fingerprint(old)).is_none() && old == self.actual.get(setting);
        let position = self.positions.get(setting).copied().unwrap_or(0);
        !is_ahead && log.number_if(age, fingerprint(self.new.get(setting))) > Some(position)
    }

    /// Records that the new file has had the version of this age, in each setting where they agree.
    fn advance_to(mut self, age: usize) -> Self {
        for (setting, log) in &self.logs {
            if let Some(number) = log.number_if(age, fingerprint(self.new.get(setting))) {
                let position = self.positions.entry(setting.clone()).or_default();
                *position = number.max(*position);
            }
        }
        self
    }

    /// Returns the change that stores `definition`, and logs the step from `old` for `settings`.
    fn change(
        &self,
        definition: TableDefinition,
        old: &SettingTexts,
        settings: BTreeSet<String>,
    ) -> Box<CatalogChange> {
        let changes = settings.into_iter().map(|setting| {
            let step = (fingerprint(old.get(&setting)), fingerprint(self.new.get(&setting)));
            (setting, step)
        });
        let file_edit = Some(self.catalog.file_edit(self.name, changes.collect()));
        let name = self.name.clone();
        Box::new(CatalogChange::SetTable { name, definition, base: None, file_edit })
    }

    fn done(self) -> TablePlan {
        TablePlan::Done(AppliedSection {
            settings: Some(self.new),
            generation: Some(self.catalog.generation(self.name)),
            positions: self.positions,
            former_settings: BTreeSet::new(),
        })
    }
}

/// Returns the node that creates a table or module from its unedited file, or `None` if no report
/// declares it. The node that bootstrapped the cluster comes first, then the others by name.
pub fn preferred_creator<'r>(
    section: &SectionName,
    reports: &'r BTreeMap<Arc<str>, ConfigReport>,
    bootstrap_node: Option<&str>,
) -> Option<&'r Arc<str>> {
    let candidates = reports.iter().filter(|(_, report)| report.sections.contains(section));
    candidates.map(|(node, _)| node).min_by_key(|node| (Some(&***node) != bootstrap_node, *node))
}
