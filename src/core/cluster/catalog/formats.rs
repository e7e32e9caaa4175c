//! Keeps a table within what the releases of its linked sites support.

use super::{Catalog, CatalogChange, CatalogChangeError, ModuleInfo, TableEntry, set_register};
use crate::format::{NEWEST, release_name};

/// The hidden setting with the oldest format of the sites from which a table replicates.
const LINKED_FORMAT_SETTING: &str = "linked format";

impl TableEntry {
    pub(super) fn linked_format(&self) -> Option<u32> {
        self.entry().settings.as_ref()?.get(LINKED_FORMAT_SETTING)?.value.parse().ok()
    }
}

impl Catalog {
    /// Returns the oldest format of a table's linked sites, or `None` if no site is behind.
    pub fn linked_format(&self, table: &str) -> Option<u32> {
        self.tables.get(table)?.linked_format()
    }

    /// Sets the result of [`Self::linked_format`].
    pub fn set_linked_format(&mut self, table: &str, version: Option<u32>) {
        if let Some(entry) = self.tables.get_mut(table).filter(|it| it.linked_format() != version) {
            entry.update_hidden_setting(
                LINKED_FORMAT_SETTING,
                serde_json::json!(version).to_string(),
            );
        }
    }

    /// Rejects a change that gives a table a setting which one of its linked sites lacks.
    pub(crate) fn check_linked_sites_support(
        &self,
        change: &CatalogChange,
    ) -> Result<(), CatalogChangeError> {
        match change {
            CatalogChange::SetTables(changes) => {
                changes.iter().try_for_each(|change| self.check_linked_sites_support(change))
            }
            CatalogChange::SetTable { name, definition, .. }
                if let Some(setting) = definition.new_setting()
                    && self.linked_format(name).is_some_and(|linked| linked < NEWEST) =>
            {
                Err(CatalogChangeError::InvalidTable(format!(
                    "{setting}: this value needs release {} at every linked site; upgrade them first",
                    release_name(NEWEST)
                )))
            }
            _ => Ok(()),
        }
    }

    /// Replaces what the catalog knows of one version of a module, without deploying it.
    pub fn correct_module(&mut self, name: &str, module: &ModuleInfo) {
        let Some(mut definition) = self.reconciler(name).cloned() else { return };
        let mut versions = definition.modules.iter_mut();
        let Some(version) = versions.find(|it| it.digest == module.digest && *it != module) else {
            return;
        };
        *version = module.clone();
        set_register(&mut self.reconcilers, name, definition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::TableDefinition;

    #[test]
    fn newest_format_belongs_to_this_release() {
        assert!(env!("CARGO_PKG_VERSION").starts_with(&format!("{}.", release_name(NEWEST))));
    }

    #[test]
    fn linked_format_reaches_other_nodes_and_can_be_cleared() {
        let mut catalog = Catalog::default();
        catalog.set_table("t", TableDefinition::default());
        let mut peer = catalog.clone();
        for version in [Some(NEWEST - 1), Some(NEWEST), None] {
            catalog.set_linked_format("t", version);
            peer.merge(&catalog);
            assert_eq!(peer.resolve()["t"].linked_format, version);
        }
    }
}
