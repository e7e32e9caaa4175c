//! Lets a module validate the `reconciler_options` that it is about to receive.

use std::collections::BTreeMap;

use kinfold_cluster::catalog::{CatalogChange, Table};
use kinfold_reconcile::cancellation::{self, LAW_CHECK_TIMEOUT};
use kinfold_reconcile::dry_run::CallError;

use crate::admin::error::map_join_error;
use crate::dry_run::{Preflight, invalid_module_error, load_module_bytes};
use crate::{AdminError, host};

impl Preflight {
    /// Rejects a change after which a table would have options that its module rejects. A confirmation
    /// does not skip this check.
    pub(crate) async fn check_options(&self, change: &CatalogChange) -> Result<(), AdminError> {
        let before = self.cluster.tables();
        let has_options = match change {
            CatalogChange::SetTable { definition, .. } => definition.reconciler_options.is_some(),
            _ => before.values().any(|table| table.definition.reconciler_options.is_some()),
        };
        if !has_options {
            return Ok(());
        }
        self.cluster.machine().membership().check_members_support(change)?;
        let (mut after, origin) = ((*self.cluster.catalog()).clone(), self.origin());
        after.apply(change, &origin)?;
        let inputs = |table: &Table| {
            Some((table.module.as_ref()?.digest, table.definition.reconciler_options.clone()?))
        };
        let changed = after.resolve().into_values().filter_map(|table| {
            let old = before.get(&table.name).and_then(|old| inputs(old));
            Some((inputs(&table).filter(|new| Some(new) != old.as_ref())?, table))
        });
        let changed = BTreeMap::from_iter(changed);
        if changed.is_empty() {
            return Ok(());
        }

        let modules = self.registry.clone();
        let is_upload = !matches!(change, CatalogChange::SetTable { .. });
        let check = move || {
            let mut sandbox = modules.new_dry_run_sandbox()?;
            for ((digest, options), table) in changed {
                sandbox
                    .prepare(&load_module_bytes(&*modules, digest)?)
                    .map_err(invalid_module_error)?;
                let subject = format!("the reconciler_options of the table {}", table.name);
                let reason = match sandbox.check_options(digest, &options) {
                    Ok(()) => continue,
                    Err(CallError::Busy) => {
                        return Err(AdminError::Busy("the sandbox is busy; try again"));
                    }
                    Err(CallError::Rejected(reason)) => reason,
                    Err(failure) => format!("the module {failure}"),
                };
                return Err(if is_upload {
                    AdminError::InvalidModule(format!("it rejects {subject}: {reason}"))
                } else {
                    AdminError::InvalidTable(format!("reconciler_options: {reason}"))
                });
            }
            Ok(())
        };
        let task = host::spawn_compilation(&self.runtime, || {
            cancellation::run_cancellable(LAW_CHECK_TIMEOUT, || true, check)
        });
        map_join_error(task.await)?
    }
}
