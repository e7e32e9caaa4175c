//! Rules for upgrading the module of a strict table: which versions may still apply operations, and
//! when the stored items need a migration.

use std::collections::BTreeSet;

use super::{Catalog, DeployAction, Digest, ModuleInfo, Table, TableDefinition};

impl Catalog {
    /// Returns the versions of reconciler `name` that may apply a table's operations if `module`
    /// cannot read a state.
    pub(super) fn operation_fallbacks(
        &self,
        definition: &TableDefinition,
        name: &str,
        module: &ModuleInfo,
    ) -> Vec<Digest> {
        if !definition.is_strict() || definition.reconciler_digest.is_some() {
            return self.fallback_digests(name, module, |_| true);
        }
        if module.interfaces.migration {
            return Vec::new();
        }
        // A version that was uploaded after the current one was rolled back or never deployed.
        // Unlike the history, the upload order does not depend on clocks.
        let versions = self.reconciler(name).into_iter().flat_map(|versions| &versions.modules);
        let older: BTreeSet<Digest> = versions
            .map(|version| version.digest)
            .take_while(|digest| *digest != module.digest)
            .collect();
        let permitted = &older - &self.rolled_back_digests(name);
        self.fallback_digests(name, module, |digest| permitted.contains(digest))
    }

    /// Returns the versions that a rollback deactivated or skipped, unless they were deployed again.
    fn rolled_back_digests(&self, name: &str) -> BTreeSet<Digest> {
        let (mut deployed, mut rolled_back) = (Vec::new(), BTreeSet::new());
        for entry in self.history(name) {
            if entry.action == DeployAction::RolledBack {
                let retained_count = if rolled_back.contains(&entry.digest) {
                    // Undoing an earlier rollback deactivates only the current version.
                    deployed.len().saturating_sub(1)
                } else {
                    deployed.iter().rposition(|digest| *digest == entry.digest).unwrap_or(0)
                };
                rolled_back.extend(deployed.drain(retained_count..));
            }
            rolled_back.remove(&entry.digest);
            deployed.push(entry.digest);
        }
        rolled_back
    }

    /// Returns an id that changes whenever a strict table switches to another module version, even
    /// to one that it used before. Returns `None` if the table cannot need a migration.
    pub fn deployment_id(&self, table: &Table) -> Option<String> {
        let definition = &table.definition;
        let module =
            table.module.as_ref().filter(|_| definition.is_strict() && table.is_data_type())?;
        let name = definition.reconciler.as_deref()?;
        let entry = self.tables.get(&table.name)?.entry();
        let follows_pushes =
            definition.reconciler_digest.is_none() && self.reconciler(name)?.modules.len() > 1;
        let pushed_at_us =
            self.history(name).next_back().filter(|_| follows_pushes).map(|change| change.at_us);
        if pushed_at_us.is_none() && entry.is_initial("reconciler") {
            return None;
        }
        let setting_version = entry.settings.as_ref()?.get("reconciler")?.version;
        Some(format!(
            "{:016x}/{setting_version}/{}/{}",
            table.id.0,
            pushed_at_us.unwrap_or(0),
            module.digest
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::catalog::{CatalogChange, ChangeOrigin, Consistency, ModuleKind};

    /// The only version that exports `migrate`.
    const MIGRATING: i8 = 9;

    fn digest(version: i8) -> Digest {
        Digest([version.unsigned_abs(); 32])
    }

    /// Pushes each positive version, and rolls back to each negative one.
    fn catalog_after(deployments: &[i8]) -> Catalog {
        let mut catalog = Catalog::default();
        for (&version, at_us) in deployments.iter().zip(1..) {
            let (name, digest) = ("account".into(), digest(version));
            let mut module = ModuleInfo::new(digest, 1, ModuleKind::DataType, "");
            module.interfaces.migration = version == MIGRATING;
            let change = if version > 0 {
                CatalogChange::SetReconciler { name, module }
            } else {
                CatalogChange::RollBack { name, digest: Some(digest) }
            };
            catalog.apply(&change, &ChangeOrigin { at_us, node_name: "a".into() }).unwrap();
        }
        let eventual =
            TableDefinition { reconciler: Some("account".into()), ..TableDefinition::default() };
        let strict = TableDefinition { consistency: Consistency::Strict, ..eventual.clone() };
        catalog.set_table(
            "pinned",
            TableDefinition { reconciler_digest: Some(digest(1)), ..strict.clone() },
        );
        catalog.set_table("strict", strict);
        catalog.set_table("eventual", eventual);
        catalog
    }

    #[test]
    fn rolled_back_and_migrated_versions_apply_no_operations() {
        let cases: [(&[i8], &[i8]); 8] = [
            (&[1, 2, 3], &[2, 1]),
            (&[1, 2, -1], &[]),
            (&[1, 2, 3, -2], &[1]),
            (&[1, 2, -1, 3], &[1]),
            (&[1, 2, 3, 4, -1, 5], &[1]),
            (&[1, 2, -1, 2, 3], &[2, 1]),
            (&[1, 2, 3, -2, -3], &[1]),
            (&[1, 2, MIGRATING], &[]),
        ];
        for (deployments, expected) in cases {
            let tables = catalog_after(deployments).resolve();
            let expected: Arc<[Digest]> = expected.iter().copied().map(digest).collect();
            assert_eq!(tables["strict"].operation_fallbacks, expected, "{deployments:?}");
            assert_eq!(tables["strict"].fallback_modules, tables["eventual"].fallback_modules);
            for name in ["pinned", "eventual"] {
                assert_eq!(tables[name].operation_fallbacks, tables[name].fallback_modules);
            }
        }
    }

    #[test]
    fn each_deployment_to_a_strict_table_has_its_own_id() {
        let id = |catalog: &Catalog, table: &str| catalog.deployment_id(&catalog.resolve()[table]);
        assert_eq!(id(&catalog_after(&[1]), "strict"), None);
        let mut catalog = catalog_after(&[1, 2]);
        assert_eq!((id(&catalog, "pinned"), id(&catalog, "eventual")), (None, None));
        assert_ne!(id(&catalog, "strict"), id(&catalog_after(&[1, 2, -1, 2]), "strict"));
        let definition = catalog.table("pinned").unwrap().clone();
        catalog.set_table(
            "pinned",
            TableDefinition { reconciler_digest: Some(digest(2)), ..definition },
        );
        assert!(id(&catalog, "pinned").is_some());
    }
}
