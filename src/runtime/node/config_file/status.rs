//! The progress and drift of the config file, for readiness, errors, the status and metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use kinfold_cluster::catalog::Catalog;
use kinfold_cluster::config_file::{
    AppliedFile, ConfigReport, Declaration, DeclaringFile, Difference, MAX_REPORTED_DIFFERENCES,
    SectionName,
};

use super::ConfigFile;
use crate::lock;

/// The reason why a section of the file is not applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Unapplied {
    /// A healthy cluster is about to allow it. A new node is not ready meanwhile.
    Waiting(String),
    /// An attempt has failed, for example for lack of a quorum.
    Deferred(String),
    /// An operator must first upload a module, or start or upgrade a node.
    Blocked(String),
    /// It has failed a check, which is repeated only after a change of the file or the table.
    Rejected(String),
}

/// The sections that are not applied.
pub(super) type UnappliedSections = BTreeMap<SectionName, Unapplied>;

/// What the task that applies the config file shares with the rest of the node.
#[derive(Default)]
pub(crate) struct ConfigStatus {
    is_initializing: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    file: Arc<ConfigFile>,
    applied: AppliedFile,
    unapplied: UnappliedSections,
    /// The latest report, and the catalog for which it holds.
    report: Option<(Arc<Catalog>, ConfigReport)>,
}

impl ConfigStatus {
    pub(super) fn update(
        &self,
        file: Arc<ConfigFile>,
        applied: &AppliedFile,
        unapplied: UnappliedSections,
    ) {
        *lock(&self.state) = State { file, applied: applied.clone(), unapplied, report: None };
    }

    /// Returns what config files, including this node's, have declared for the table `name`.
    pub fn declaration(&self, catalog: &Catalog, name: &str) -> Declaration {
        let State { file, applied, .. } = &*lock(&self.state);
        declaration(file, applied, catalog, name)
    }

    pub(super) fn set_initializing(&self, is_initializing: bool) {
        self.is_initializing.store(is_initializing, Ordering::Relaxed);
    }

    /// Returns true while a new node waits for the tables and modules of its file.
    pub fn is_initializing(&self) -> bool {
        self.is_initializing.load(Ordering::Relaxed)
    }

    /// Describes a table whose creation has failed and will be retried, if there is one.
    pub fn deferred_table(&self, catalog: &Catalog) -> Option<String> {
        lock(&self.state).unapplied.iter().find_map(|entry| match entry {
            (SectionName::Table(name), Unapplied::Deferred(reason))
                if catalog.generation(name) == 0 =>
            {
                Some(not_created(name, reason))
            }
            _ => None,
        })
    }

    /// Describes why the table `name` is not created yet. Returns `None` unless it is going to be.
    pub fn pending_table(&self, name: &str, catalog: &Catalog) -> Option<String> {
        let state = lock(&self.state);
        if !state.file.tables.contains_key(name) || catalog.generation(name) > 0 {
            return None;
        }
        let reason = match state.unapplied.get(&SectionName::Table(name.into())) {
            None => "the config file is being applied",
            Some(
                Unapplied::Waiting(reason)
                | Unapplied::Deferred(reason)
                | Unapplied::Blocked(reason),
            ) => reason,
            Some(Unapplied::Rejected(_)) => return None,
        };
        Some(not_created(name, reason))
    }

    /// Compares the file with `catalog`.
    pub fn report(&self, catalog: &Arc<Catalog>) -> ConfigReport {
        let State { file, applied, unapplied, report } = &mut *lock(&self.state);
        report.take_if(|(compared, _)| !Arc::ptr_eq(compared, catalog));
        let (_, report) = report.get_or_insert_with(|| {
            let mut differences = differences(file, applied, catalog);
            let difference_count = differences.len() as u64;
            differences.truncate(MAX_REPORTED_DIFFERENCES);
            let sections = file
                .section_names()
                .filter(|name| !matches!(unapplied.get(name), Some(Unapplied::Rejected(_))))
                .collect();
            (
                catalog.clone(),
                ConfigReport { sections, differences, difference_count, ..ConfigReport::default() },
            )
        });
        report.clone()
    }
}

fn not_created(table: &str, reason: &str) -> String {
    format!("the table {table} is not created yet: {reason}")
}

fn declaration(
    file: &ConfigFile,
    applied: &AppliedFile,
    catalog: &Catalog,
    name: &str,
) -> Declaration {
    let mut declaration = Declaration::new(catalog, name);
    declaration.node_file = Some(DeclaringFile::new(&file.path, false).name);
    if let Some(section) = file.tables.get(name).filter(|_| !file.is_example) {
        declaration.pending_removals = applied.pending_removals(name, section);
        declaration.node_settings = section.settings().clone();
    }
    declaration
}

fn differences(file: &ConfigFile, applied: &AppliedFile, catalog: &Catalog) -> Vec<Difference> {
    if file.is_example {
        return Vec::new();
    }
    let modules = file.modules.iter().filter_map(|module| {
        let current = catalog.reconciler(&module.name).map(|reconciler| reconciler.current);
        Difference::of_module(&module.name, module.digest, current)
    });
    let own_file = DeclaringFile::new(&file.path, false);
    let tables = file.tables.iter().flat_map(|(name, section)| {
        let declaration = declaration(file, applied, catalog, name);
        let table = catalog.table(name).map(|table| (table, &declaration));
        Difference::of_table(name, (section, &own_file), table)
    });
    modules.chain(tables).collect()
}
