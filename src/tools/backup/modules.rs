//! Backs up and restores the current version of each uploaded module.
//!
//! Guarantees: a restore never changes the version that a table outside the restore uses. A restored
//! table that needs another version than the current one is pinned to it, and each pin is reported.

use std::collections::BTreeMap;

use kinfold_base::logging;
use kinfold_cluster::catalog::TableDefinition;
use kinfold_reconcile::registry::is_built_in;
use serde_json::json;

use crate::cluster_client::{ClusterClient, TableInfo, parse_definition};
use crate::file::BackupFile;
use crate::resolver::ReconcilerModule;
use crate::restore::{RestorePlan, RestoreReport, RestoreTarget};
use crate::run::BackupPlan;
use crate::scanner::TableScanPlan;
use crate::{BackupError, verify};

/// The digest of each module's current version, by module name.
type Versions = BTreeMap<String, String>;

/// Returns the metadata key for the versions that were current in a run.
pub fn versions_metadata_key(run_number: i64) -> String {
    format!("modules of {run_number}")
}

/// Returns the versions that were current in a run. Releases up to 0.5 record none.
fn recorded_versions(file: &BackupFile<'_>, run_number: i64) -> Result<Versions, BackupError> {
    let json = file.metadata(&versions_metadata_key(run_number))?.unwrap_or_default();
    Ok(serde_json::from_str(&json).unwrap_or_default())
}

/// Stages the current versions, including those that no table uses. A run of selected tables updates
/// only their modules.
pub fn save_current_versions(
    plan: &BackupPlan,
    tables: &[TableScanPlan],
    cluster_client: &ClusterClient,
    (backup_file, staging_file): (Option<&BackupFile<'_>>, &BackupFile<'_>),
    run_number: i64,
) -> Result<(), BackupError> {
    let is_selected = |name: &str| {
        let mut names = tables.iter().flat_map(|table| table.info.definition.module_names());
        plan.tables.is_empty() || names.any(|used| **used == *name)
    };
    let previous = backup_file.map(|file| recorded_versions(file, run_number - 1)).transpose()?;
    let mut versions = previous.unwrap_or_default();
    versions.retain(|name, _| !is_selected(name));

    for (name, digest) in cluster_client.uploaded_modules()? {
        if !is_selected(&name) {
            continue;
        }
        if verify::load_module(staging_file, &digest)?.is_none() {
            let module = match cluster_client.download_module(Some(&name), digest.parse().ok()) {
                // No backed-up table uses this version, so the items are worth saving without it.
                Err(error @ BackupError::Rejected { .. }) => {
                    logging::print_to_stderr(&format!(
                        "kinfold: warning: the backup omits the module {name}: {error}"
                    ));
                    None
                }
                module => module?,
            };
            let Some(module) = module else { continue };
            staging_file.with_path_context(staging_file.connection.execute(
                "INSERT OR REPLACE INTO modules (digest, name, module) VALUES (?1, ?2, ?3)",
                (&module.digest, &module.name, &module.bytes),
            ))?;
        }
        versions.insert(name, digest);
    }
    staging_file.set_metadata(&versions_metadata_key(run_number), &json!(versions).to_string())
}

/// Returns whether every node has `module` under `name`, so that a restore neither uploads nor pins it.
pub fn is_built_in_as(module: &ReconcilerModule, name: &str) -> bool {
    module.built_in && is_built_in(name)
}

/// Returns the warning for a table that is pinned, or `None` if it uses the current version.
pub fn pin_warning(table: &str, definition: &TableDefinition) -> Option<String> {
    let (name, digest) = definition.reconciler.as_ref().zip(definition.reconciler_digest)?;
    Some(format!(
        "the table is pinned to version {digest} of {name}, so pushes do not affect it; `kinfold \
         table set {table} --reconciler {name}` switches it to the current version"
    ))
}

/// Returns whether a new current version of the module `name` would change the table.
fn uses_current_version(definition: &TableDefinition, name: &str) -> bool {
    definition.validator.as_deref() == Some(name)
        || definition.reconciler.as_deref() == Some(name) && definition.reconciler_digest.is_none()
}

/// The step of a restore that precedes the creation of its tables.
pub struct ModuleRestore<'a> {
    pub plan: &'a RestorePlan,
    pub file: &'a BackupFile<'a>,
    pub cluster_client: &'a ClusterClient,
    /// The cluster's tables before the restore.
    pub existing: &'a [TableInfo],
}

impl ModuleRestore<'_> {
    /// Makes the versions of run `run_number` current where that is safe, and adds a warning to each
    /// table that will be pinned or have another validator. A dry run only reports.
    pub fn run(
        &self,
        run_number: i64,
        targets: &mut [RestoreTarget],
        report: &mut RestoreReport,
    ) -> Result<(), BackupError> {
        for (name, digest) in self.backed_up_versions(run_number, targets)? {
            let current_digest = self.current_digest(&name, report)?;
            if current_digest.as_ref() == Some(&digest) {
                continue;
            }
            if current_digest.is_some() {
                if self.plan.table.is_some() {
                    continue;
                }
                if let Some(table) = self.other_table_using(&name, targets) {
                    report.warnings.push(format!(
                        "the module {name} keeps its current version, because the table {table} \
                         uses it; the version in the backup is {digest}"
                    ));
                    continue;
                }
            }
            match self.activate(&name, &digest) {
                Ok(false) => {}
                Ok(true) => drop(report.modules.insert(name, digest)),
                // One module must not block the whole restore. Its tables are pinned, or fail.
                Err(error) => report.warnings.push(format!(
                    "version {digest} of the module {name} was not made current: {error}; upload \
                     it with `kinfold reconciler push`"
                )),
            }
        }
        for target in targets {
            let warnings =
                [self.reconciler_warning(target, report)?, self.validator_warning(target, report)?];
            target.table_backup.warnings.extend(warnings.into_iter().flatten());
        }
        Ok(())
    }

    /// Returns the version that should be current for each module that the restore covers.
    fn backed_up_versions(
        &self,
        run_number: i64,
        targets: &[RestoreTarget],
    ) -> Result<Versions, BackupError> {
        let (mut names, mut used_versions) = (Vec::new(), Vec::new());
        for RestoreTarget { table_backup, .. } in targets {
            let definition = parse_definition(&table_backup.settings())?;
            names.extend(definition.module_names().map(ToString::to_string));
            let is_pinned = definition.reconciler_digest.is_some();
            for (is_validator, name, digest) in [
                (false, definition.reconciler.filter(|_| !is_pinned), &table_backup.module),
                (true, definition.validator, &table_backup.validator_module),
            ] {
                if let Some((name, digest)) = name.zip(digest.clone()) {
                    let priority = (is_validator, table_backup.recorded_in_run);
                    used_versions.push((priority, (name.to_string(), digest)));
                }
            }
        }
        let mut versions = recorded_versions(self.file, run_number)?;
        versions.retain(|name, _| self.plan.table.is_none() || names.contains(name));
        // Tables from different runs may need different versions. A validator's version wins, because
        // it cannot be pinned, and otherwise that of the latest run.
        used_versions.sort();
        versions.extend(used_versions.into_iter().map(|(_, version)| version));
        Ok(versions)
    }

    /// Returns a table that uses the current version of a module, and that the restore leaves alone.
    fn other_table_using(&self, name: &str, targets: &[RestoreTarget]) -> Option<&str> {
        let table = self.existing.iter().find(|table| {
            uses_current_version(&table.definition, name)
                && targets.iter().all(|target| target.target_name != table.name)
        });
        table.map(|table| &*table.name)
    }

    /// Makes a backed-up version current. Returns false if it is built in or not in the file.
    fn activate(&self, name: &str, digest: &str) -> Result<bool, BackupError> {
        let Some(module) = self.load_uploaded(name, digest)? else { return Ok(false) };
        if !self.plan.dry_run {
            self.cluster_client.activate_module(&module)?;
        }
        Ok(true)
    }

    /// Loads a version of the module `name`. Returns `None` if it is built in or not in the file.
    fn load_uploaded(
        &self,
        name: &str,
        digest: &str,
    ) -> Result<Option<ReconcilerModule>, BackupError> {
        let module = verify::load_module(self.file, digest)?;
        let module = module.filter(|module| !is_built_in_as(module, name));
        // The file stores each version once, possibly under another name.
        Ok(module.map(|module| ReconcilerModule { name: name.to_owned(), ..module }))
    }

    /// Returns the digest of a module's current version, as it would be after the changes in
    /// `report`, or `None` if there is no such module.
    fn current_digest(
        &self,
        name: &str,
        report: &RestoreReport,
    ) -> Result<Option<String>, BackupError> {
        match report.modules.get(name) {
            Some(digest) => Ok(Some(digest.clone())),
            None => Ok(self.cluster_client.module_digests(name)?.map(|(digest, _)| digest)),
        }
    }

    /// Returns a warning if the restore will create the table with a pin.
    fn reconciler_warning(
        &self,
        target: &RestoreTarget,
        report: &RestoreReport,
    ) -> Result<Option<String>, BackupError> {
        if target.resumed {
            return Ok(None);
        }
        let backup = &target.table_backup;
        let mut definition = parse_definition(&backup.settings())?;
        match definition.reconciler.as_deref().zip(backup.module.as_ref()) {
            None if backup.has_past_settings() => {}
            Some((name, digest)) if self.load_uploaded(name, digest)?.is_some() => {
                let other_version =
                    self.current_digest(name, report)?.filter(|current| current != digest);
                let new_pin = other_version.and_then(|_| digest.parse().ok());
                definition.reconciler_digest = definition.reconciler_digest.or(new_pin);
            }
            _ => return Ok(None),
        }
        Ok(pin_warning(&target.target_name, &definition))
    }

    /// Returns a warning if the table will use another version of its validator than in the backup.
    fn validator_warning(
        &self,
        target: &RestoreTarget,
        report: &RestoreReport,
    ) -> Result<Option<String>, BackupError> {
        let backup = &target.table_backup;
        let definition = parse_definition(&backup.settings())?;
        let Some((name, digest)) = definition.validator.zip(backup.validator_module.as_ref())
        else {
            return Ok(None);
        };
        Ok(self.current_digest(&name, report)?.filter(|current| current != digest).map(|_| {
            format!(
                "the table uses the cluster's current version of the validator {name}; the version \
                 in the backup is {digest}"
            )
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket_check::was_checked;

    #[test]
    fn metadata_of_release_0_6_is_readable() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("all.backup");
        let file = BackupFile::open_staging(&path).expect("opens");
        file.set_metadata("modules of 2", r#"{"mine":"sha256:ab"}"#).expect("writes");
        file.set_metadata("checked run of users", "2").expect("writes");

        let expected = Versions::from([("mine".into(), "sha256:ab".into())]);
        assert_eq!(recorded_versions(&file, 2).expect("reads"), expected);
        assert!(was_checked(&file, "users", 2).expect("reads"));
    }
}
