//! Plans the catalog change that a table's section requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::applied::{SettingTexts, to_texts};
use super::{
    AppliedFile, AppliedSection, ConfigReport, SectionName, TableSection, effective_settings,
};
use crate::catalog::file_edits::{EditLog, FileEdit, fingerprint};
use crate::catalog::settings::SETTINGS;
use crate::catalog::table_changes::{self, SettingsPatch};
use crate::catalog::table_spec::TableSpecError;
use crate::catalog::{Catalog, CatalogChange};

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

/// Compares a table's section with its last applied version and with the catalog. `logs_edits` is
/// false while a member's release cannot store the log of edits.
///
/// # Errors
///
/// Fails if the edits contradict the table's other settings.
pub fn plan_table(
    name: &Arc<str>,
    section: &TableSection,
    applied_file: &AppliedFile,
    catalog: &Catalog,
    logs_edits: bool,
) -> Result<TablePlan, TableSpecError> {
    let applied = applied_file.0.get(name).cloned().unwrap_or_default();
    let (new, generation) = (to_texts(&section.settings), catalog.generation(name));
    let is_added = applied.settings.is_none();
    let done = |positions| {
        let settings = Some(new.clone());
        Ok(TablePlan::Done(AppliedSection { settings, generation: Some(generation), positions }))
    };
    let change = |definition, logs| {
        let planned_at = catalog.table_revision(name);
        let file_edit = Some(Box::new(FileEdit { planned_at, logs: logs_edits.then_some(logs) }));
        Box::new(CatalogChange::SetTable { name: name.clone(), definition, base: None, file_edit })
    };

    let Some(current) = catalog.table(name) else {
        // Only an added section recreates a dropped table. If that table came from another node's
        // file, the section is just the same edit arriving late.
        let is_late = catalog.is_declared_in_file(name) && applied.generation != Some(generation);
        if catalog.is_deleted(name) && (!is_added || is_late) {
            return done(BTreeMap::new());
        }
        let creation = change(section.definition.clone(), initial_logs(&new));
        let is_unedited = applied.settings.as_ref() == Some(&new);
        return Ok(if is_unedited {
            TablePlan::Initialize(creation)
        } else {
            TablePlan::Edit(creation)
        });
    };

    // Separate the edits that another node has applied from the new ones.
    let mut positions = log_positions(name, &applied, catalog);
    let old = applied.settings.unwrap_or_default();
    let (mut patch, mut logs) = (SettingsPatch::new(), BTreeMap::new());
    let settings: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for setting in settings.into_iter().filter(|setting| old.get(*setting) != new.get(*setting)) {
        let (from, to) = (fingerprint(old.get(setting)), fingerprint(new.get(setting)));
        let mut log = catalog.edit_log(name, setting);
        // A file that agrees with a change made through the API is ahead of all logged edits.
        let is_ahead = log.position_of(from).is_none()
            && old.get(setting) == to_texts(&effective_settings(current)).get(setting);
        match log.find_after(positions.get(setting).copied().unwrap_or(0), to) {
            Some(number) if !is_ahead => {
                positions.insert(setting.clone(), number);
            }
            _ => {
                log.push(from, to);
                logs.insert(setting.clone(), log);
                patch.insert(
                    setting.clone(),
                    section.settings.get(setting).cloned().unwrap_or_default(),
                );
            }
        }
    }

    // An edit is logged even if the table has its value already, because it may reach other nodes
    // after the next change.
    let needs_log = !logs.is_empty() || (is_added && !catalog.is_declared_in_file(name));
    if !needs_log {
        return done(positions);
    }
    let definition = table_changes::apply(current, patch)?;
    if !logs_edits && definition == *current {
        return done(positions);
    }
    Ok(TablePlan::Edit(change(definition, logs)))
}

/// Returns the logs of a table that is created with these settings.
fn initial_logs(settings: &SettingTexts) -> BTreeMap<String, EditLog> {
    let mut logs: BTreeMap<String, EditLog> = BTreeMap::new();
    for (setting, json) in settings {
        logs.entry(setting.clone()).or_default().push(None, fingerprint(Some(json)));
    }
    logs
}

/// Returns the positions of the applied section in the logs of the current table.
fn log_positions(name: &str, applied: &AppliedSection, catalog: &Catalog) -> BTreeMap<String, u64> {
    if applied.generation == Some(catalog.generation(name)) {
        return applied.positions.clone();
    }
    let Some(settings) = &applied.settings else { return BTreeMap::new() };
    let positions = SETTINGS.iter().filter_map(|setting| {
        let value = fingerprint(settings.get(setting.name));
        let position = catalog.edit_log(name, setting.name).estimate_position(value);
        (position > 0).then(|| (setting.name.to_owned(), position))
    });
    positions.collect()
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
