//! Which releases can use a cluster's data: those of linked sites, and those to which it can downgrade.

use std::sync::Arc;

use kinfold_causality::expiry::EXPIRY_CHANGE_FORMAT_VERSION;

use super::{
    Catalog, CatalogChange, CatalogChangeError, ModuleInfo, TableDefinition, TableEntry,
    set_register,
};
use crate::access::PEER_TLS_FORMAT_VERSION;
use crate::format;

/// The hidden setting with the oldest format of the sites from which a table replicates.
const LINKED_FORMAT_SETTING: &str = "linked format";
/// Formats that features can require without leaving a trace in the catalog.
const RELEASE_0_2_FORMAT: u32 = 4;
const RELEASE_0_4_FORMAT: u32 = 6;

/// Returns the release that introduced a format version.
pub fn release_of_format(version: u32) -> String {
    format!("0.{}", version.saturating_sub(format::FIRST_VERSION) + 1)
}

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
        let CatalogChange::SetTable { name, definition, .. } = change else { return Ok(()) };
        let in_use = self.table(name).map_or(0, TableDefinition::min_format_version);
        match definition.required_format().zip(self.linked_format(name)) {
            Some(((setting, version), linked)) if version > linked.max(in_use) => {
                Err(CatalogChangeError::InvalidTable(format!(
                    "{setting}: this value needs release {} at every linked site; upgrade them first",
                    release_of_format(version)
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
        self.require_format_version(module.required_format().map_or(0, |(_, version)| version));
    }

    /// Returns the oldest format that can open the cluster's data, and the feature that needs it, if any.
    /// `row_format` is the newest format of this node's rows.
    pub fn oldest_usable_format(&self, row_format: u32) -> (u32, Option<String>) {
        let of_tables = self.tables().flat_map(|(name, table)| {
            let module = self.gated_feature_of(table).map(|(text, it)| (Arc::from(text), it));
            let setting =
                table.required_format().map(|(it, since)| (format!("`{it}`").into(), since));
            let features = [module, table.gated_schema_feature(), setting].into_iter().flatten();
            features.map(move |(feature, since)| (format!("table {name}: {feature}"), since))
        });
        let of_modules = self.reconcilers().flat_map(|(name, versions)| {
            let uploaded = versions.modules.iter().filter(|module| !module.built_in);
            let features = uploaded.filter_map(ModuleInfo::required_format);
            features.map(move |(feature, since)| (format!("module {name}: {feature}"), since))
        });
        let newest = of_tables.chain(of_modules).max_by_key(|(_, since)| *since);
        // An earlier release may have stored a setting without knowing what it needs.
        let in_use = newest.as_ref().map_or(0, |(_, since)| *since);
        let version = self.min_format_version.max(row_format).max(in_use);
        let visible = newest.filter(|_| in_use == version);
        // The catalog stores only the version, so the feature itself may be gone.
        let other = || match version {
            ..=format::FIRST_VERSION => None,
            EXPIRY_CHANGE_FORMAT_VERSION if row_format == version => {
                Some("an operation or edit with `expires`")
            }
            EXPIRY_CHANGE_FORMAT_VERSION => {
                Some("an operation or edit with `expires`, or a feature that is no longer in use")
            }
            PEER_TLS_FORMAT_VERSION => Some("TLS between nodes that enforce access keys"),
            RELEASE_0_2_FORMAT => Some(
                "a config file's table, an access key, a TTL, an idempotency key or a change of n",
            ),
            RELEASE_0_4_FORMAT => Some("replication, or a feature that is no longer in use"),
            _ => Some("a feature that is no longer in use"),
        };
        (version, visible.map(|(feature, _)| feature).or_else(|| other().map(str::to_owned)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn newest_format_belongs_to_this_release() {
        assert!(env!("CARGO_PKG_VERSION").starts_with(&(release_of_format(format::NEWEST) + ".")));
    }

    #[test]
    fn oldest_usable_format_names_its_feature() {
        let mut catalog = Catalog::default();
        catalog.set_table("plain", TableDefinition::default());
        assert_eq!(catalog.oldest_usable_format(0), (format::FIRST_VERSION, None));
        let frozen = serde_json::from_value(json!({"read_only": true})).expect("a valid table");
        catalog.set_table("frozen", frozen);
        assert_eq!(catalog.oldest_usable_format(4), (6, Some("table frozen: `read_only`".into())));
        let (version, feature) = catalog.oldest_usable_format(9);
        assert!(version == 9 && feature.is_some_and(|feature| feature.contains("`expires`")));
    }

    #[test]
    fn linked_format_reaches_other_nodes_and_can_be_cleared() {
        let mut catalog = Catalog::default();
        catalog.set_table("t", TableDefinition::default());
        let mut peer = catalog.clone();
        for version in [Some(8), Some(9), None] {
            catalog.set_linked_format("t", version);
            peer.merge(&catalog);
            assert_eq!(peer.resolve()["t"].linked_format, version);
        }
    }
}
