//! Imports the catalog of an abandoned cluster when a node moves to another one.

use kinfold_cluster::catalog::{Catalog, TableDefinition};

use crate::{AdminError, CatalogAdmin};

impl CatalogAdmin {
    /// Imports the reconcilers and eventual tables of an abandoned cluster that this cluster lacks.
    pub async fn import_catalog(&self, catalog: &Catalog) -> Result<(), AdminError> {
        for (name, reconciler) in catalog.reconcilers() {
            let module = reconciler.module(reconciler.current);
            let Some(module) = module.filter(|_| self.cluster.catalog().reconciler(name).is_none())
            else {
                continue;
            };
            // A deleted module stays deleted, unless an imported table needs it.
            let local = self.cluster.catalog();
            let is_needed = catalog.tables_using(name).any(|table| local.generation(table) == 0);
            if local.is_reconciler_deleted(name) && !is_needed {
                continue;
            }
            self.driver
                .update_local_catalog(|local| local.propose_reconciler(name, module.clone()))
                .await?;
        }

        // Only the former members have the modules' files. Load them, so that peers can fetch them.

        self.modules.load_all_stored().await?;
        for (name, definition) in catalog.tables() {
            self.import_table(name, definition).await?;
        }
        Ok(())
    }

    /// Creates a table of an abandoned cluster. Returns false if the table is strict, or if this
    /// cluster has ever used the name.
    pub async fn import_table(
        &self,
        name: &str,
        definition: &TableDefinition,
    ) -> Result<bool, AdminError> {
        let catalog = self.cluster.catalog();
        if definition.is_strict() || catalog.table(name).is_some() || catalog.is_deleted(name) {
            return Ok(false);
        }
        // Only the current version of a module is imported, so a pinned one may be missing.
        let mut definition = definition.clone();
        let reconciler = definition.reconciler.as_ref().and_then(|name| catalog.reconciler(name));
        definition
            .reconciler_digest
            .take_if(|digest| reconciler.is_none_or(|entry| entry.module(*digest).is_none()));
        self.driver.update_local_catalog(|local| local.propose_table(name, definition)).await?;
        Ok(true)
    }

    /// Defines a table without consulting the cluster, which only a planted bug does.
    pub(crate) async fn set_table_locally(
        &self,
        name: &str,
        definition: TableDefinition,
    ) -> Result<(), AdminError> {
        self.driver.update_local_catalog(|local| local.set_table(name, definition)).await
    }
}
