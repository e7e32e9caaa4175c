//! Table definitions that bypass the checks and the other nodes. Only tests make them.

use kinfold_cluster::catalog::TableDefinition;

use crate::{AdminError, CatalogAdmin};

impl CatalogAdmin {
    /// Adds a table to this node's catalog, unless the cluster already knows the name.
    pub async fn propose_table(
        &self,
        name: &str,
        definition: TableDefinition,
    ) -> Result<(), AdminError> {
        self.driver.update_local_catalog(|local| local.propose_table(name, definition)).await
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
