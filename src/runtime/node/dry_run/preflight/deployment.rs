//! Runs the check of a deployment on behalf of a dry run.

use std::sync::Arc;

use kinfold_cluster::catalog::{Catalog, ModuleInfo, Table, table_spec};

use super::{Preflight, TableChange};
use crate::dry_run::ModuleSource;
use crate::{AdminError, cluster_events};

/// The change that a dry run previews: a table switches to the current version of the reconciler
/// `name`, which is the candidate.
pub(in crate::dry_run) struct Deployment {
    pub name: Arc<str>,
    change: TableChange,
    /// Whether the table switches between plain values and a data type, or between two data types.
    changes_format: bool,
}

impl Deployment {
    /// Describes the switch of `old_table` to `candidate`. `new_table` is a copy with the candidate's
    /// options.
    pub fn new(
        catalog: &Catalog,
        (old_table, mut new_table): (Arc<Table>, Table),
        name: Arc<str>,
        candidate: &ModuleInfo,
    ) -> Self {
        let is_earlier_version = catalog.reconciler(&name).is_some_and(|versions| {
            versions.current != candidate.digest && versions.module(candidate.digest).is_some()
        });
        let is_strict_rollback = old_table.definition.is_strict()
            && old_table.definition.reconciler.as_ref() == Some(&name)
            && is_earlier_version;

        new_table.definition.reconciler = Some(name.clone());
        new_table.definition.reconciler_digest = None;
        new_table.module = Some(candidate.clone());
        new_table.reconciler_deleted = false;
        if new_table.definition.validator.as_ref() == Some(&name) {
            new_table.validator = Some(candidate.clone());
        }
        let mut catalog = catalog.clone();
        catalog.set_reconciler(&name, candidate.clone());
        let changes_format = cluster_events::makes_items_unreadable(
            &catalog,
            &old_table.definition,
            &new_table.definition,
        );
        let change = TableChange { old_table, new_table: Arc::new(new_table), is_strict_rollback };
        Deployment { name, change, changes_format }
    }

    /// Returns the table as it would be after the deployment.
    pub fn new_table(&self) -> &Arc<Table> {
        &self.change.new_table
    }
}

impl Preflight {
    /// Fails if the stored items would stop an unconfirmed deployment.
    pub(in crate::dry_run) async fn check_deployment(
        &self,
        deployment: &Deployment,
        modules: &ModuleSource,
    ) -> Result<(), AdminError> {
        let Deployment { name, change, changes_format } = deployment;
        let Table { id, definition, .. } = &*change.old_table;
        if change.new_table.validator.as_ref().is_some_and(|module| !module.interfaces.validate) {
            return Err(AdminError::InvalidModule(format!(
                "the table uses {name} as its validator, but this module does not export the \
                 `validate` interface"
            )));
        }
        if *changes_format && self.scans.may_hold_items(*id).await {
            let current = definition.reconciler.as_deref().unwrap_or(table_spec::NO_RECONCILER);
            return Err(AdminError::ConfirmationRequired(format!(
                "the items are stored in the format of {current}, and could not be read with {name}"
            )));
        }
        self.check_tables(vec![change.clone()], name, modules).await.map(drop)
    }
}
