//! Plans the catalog change that a table's section requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::applied::to_texts;
use super::{
    AppliedFile, AppliedSection, ConfigReport, QUORUM_SETTINGS, SectionName, TableSection,
    effective_settings,
};
use crate::catalog::file_edits::{MAX_LOGGED_EDITS, fingerprint};
use crate::catalog::table_changes;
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
    let logs = catalog.edit_logs(name);
    let value = |setting: &str| fingerprint(new.get(setting));
    let change = |definition, mut changes: BTreeMap<_, _>| {
        // A later edit of a quorum setting needs to know the other two.
        for setting in QUORUM_SETTINGS.into_iter().filter(|setting| !logs.contains_key(*setting)) {
            changes.entry(setting.to_owned()).or_insert((value(setting), value(setting)));
        }
        let file_edit = Some(catalog.file_edit(name, changes, logs_edits));
        Box::new(CatalogChange::SetTable { name: name.clone(), definition, base: None, file_edit })
    };

    let Some(current) = catalog.table(name) else {
        // Only an added section recreates a dropped table. If that table came from another node's
        // file, the section is just the same edit arriving late.
        let is_late = catalog.is_declared_in_file(name) && applied.generation != Some(generation);
        if catalog.is_deleted(name) && (!is_added || is_late) {
            return done(BTreeMap::new());
        }
        let changes = new.keys().map(|setting| (setting.clone(), (None, value(setting))));
        let creation = change(section.definition.clone(), changes.collect());
        let is_unedited = applied.settings.as_ref() == Some(&new);
        return Ok(if is_unedited {
            TablePlan::Initialize(creation)
        } else {
            TablePlan::Edit(creation)
        });
    };

    let mut positions = log_positions(name, &applied, catalog);
    let (old, actual) =
        (applied.settings.unwrap_or_default(), to_texts(&effective_settings(current)));
    let edited =
        old.keys().chain(new.keys()).filter(|setting| old.get(*setting) != new.get(*setting));
    let edited: BTreeSet<&str> = edited.map(String::as_str).collect();
    // Whether the version of this age has the setting's new value, and follows the node's previous one.
    let is_logged = |setting: &str, age| {
        logs.get(setting).is_some_and(|log| {
            // A file that agrees with a change made through the API is ahead of all logged edits.
            let is_ahead = log.position_of(fingerprint(old.get(setting))).is_none()
                && old.get(setting) == actual.get(setting);
            !is_ahead
                && log.number_if(age, value(setting))
                    > Some(positions.get(setting).copied().unwrap_or(0))
        })
    };
    if edited.is_empty() && (!is_added || catalog.is_declared_in_file(name)) {
        return done(positions);
    }
    let has_edit =
        |age: &usize| !edited.is_empty() && edited.iter().all(|setting| is_logged(setting, *age));
    if let Some(age) = (0..MAX_LOGGED_EDITS).rfind(has_edit) {
        for (setting, log) in &logs {
            if let Some(number) = log.number_if(age, value(setting)) {
                let position = positions.entry(setting.clone()).or_default();
                *position = number.max(*position);
            }
        }
        return done(positions);
    }

    // What the newest version has already must not undo a change that was made since.
    let mut settings = edited.clone();
    settings.retain(|setting| !is_logged(setting, 0));
    if QUORUM_SETTINGS.iter().any(|setting| settings.contains(setting)) {
        settings.extend(QUORUM_SETTINGS.into_iter().filter(|setting| {
            let declared = logs.get(*setting).and_then(|log| log.newest());
            edited.contains(setting) || declared.is_some_and(|declared| declared != value(setting))
        }));
    }
    let patch = settings.iter().map(|&setting| {
        (setting.to_owned(), section.settings.get(setting).cloned().unwrap_or_default())
    });
    let definition = table_changes::apply(current, patch.collect())?;
    // An edit is logged even if the table has its values already, because it may reach other nodes
    // after the next change.
    if !logs_edits && definition == *current {
        return done(positions);
    }
    let changes = settings
        .iter()
        .map(|&setting| (setting.to_owned(), (fingerprint(old.get(setting)), value(setting))));
    Ok(TablePlan::Edit(change(definition, changes.collect())))
}

/// Returns the positions of the applied section in the logs of the current table.
fn log_positions(name: &str, applied: &AppliedSection, catalog: &Catalog) -> BTreeMap<String, u64> {
    if applied.generation == Some(catalog.generation(name)) {
        return applied.positions.clone();
    }
    let Some(settings) = &applied.settings else { return BTreeMap::new() };
    let positions = catalog.edit_logs(name).into_iter().filter_map(|(setting, log)| {
        let position = log.estimate_position(fingerprint(settings.get(&setting)));
        (position > 0).then_some((setting, position))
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
