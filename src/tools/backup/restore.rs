//! Restores tables from a backup.
//!
//! A restore never mixes backed-up rows with live rows, because newer writes would shadow them and
//! deleted items would reappear. It loads a table that is closed to clients, and opens it after
//! verifying the item count. The table's `restoring` setting holds the run id, so that the same
//! command can resume after an interruption and a different restore cannot.
//!
//! Guarantees: corruption is detected before anything is written. Items that have expired since the
//! backup are skipped unless the operator asks to keep them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kinfold_attributes::schema::Schema;
use kinfold_causality::siblings::SiblingSet;

use serde_json::json;

use crate::cluster_client::{
    ClusterClient, ClusterInfo, TableInfo as ExistingTable, check_endpoints, parse_definition,
};
use crate::commit::{TableBackup, checksum_after_run, manifest_is_intact};
use crate::file::BackupFile;
use crate::item::parse_time_us;
use crate::loader::TableLoader;
use crate::modules::{self, ModuleRestore};
use crate::table_setup::{
    self, PENDING_RECREATION, TableSpec, drop_empty_table, is_table_empty, reduced_replication,
};
use crate::validation::RestoreValidator;
use crate::verify::{self, CheckedRow, for_each_row};
use crate::{
    BackupError, Progress, ProgressCallback, access_keys, expiry, history, host, restore_point,
    standby, versions,
};

/// Number of items between progress reports while the backup file is verified.
const PROGRESS_INTERVAL_ITEMS: u64 = 500;
/// How long a restore waits for all endpoints to report their cluster id. Long enough for a node to
/// restart.
pub const CLUSTER_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of corrupt items listed in an error message.
const MAX_LISTED_CORRUPT_ITEMS: usize = 8;

/// Options for a restore.
#[derive(Clone, Debug, Default)]
pub struct RestorePlan {
    pub file: PathBuf,
    /// The table to restore and its new name. `None` restores all tables under their original
    /// names.
    pub table: Option<(String, String)>,
    /// Whether only the access keys are restored.
    pub only_access_keys: bool,
    /// Time to restore to. Tables with a change history are restored to exactly this time; other
    /// tables come from the latest backup run finished by then. `None` selects the latest backup
    /// run.
    pub at_us: Option<u64>,
    /// Whether to remove the expiry time from restored items.
    pub never_expires: bool,
    /// Whether to skip corrupt items instead of failing.
    pub skip_corrupt: bool,
    /// Whether to only report the result, without writing anything.
    pub dry_run: bool,
}

impl RestorePlan {
    /// Returns the name under which a backed-up table is restored.
    fn target_name(&self, source_name: &str) -> String {
        self.table.as_ref().map_or(source_name, |(_, target_name)| target_name).to_owned()
    }
}

/// Result of restoring one table.
#[derive(Clone, Debug, Default)]
pub struct TableRestoreReport {
    pub source_name: String,
    pub target_name: String,
    pub items: u64,
    /// Number of items skipped because they have expired since the backup.
    pub expired_items: u64,
    /// Number of restored items that expire within [`expiry::WARNING_HOURS`].
    pub expiring_items: u64,
    /// How the restored table may differ from the table at the requested time.
    pub warnings: Vec<String>,
    /// The table's DynamoDB schema, whose TTL setting determines when items expire.
    schema: Option<Arc<Schema>>,
    /// Finish time of the latest backup run that read the table.
    pub finished_at: String,
    /// The original and the reduced replication factor, if the cluster has too few nodes for the
    /// table's original quorums.
    pub reduced_replication: Option<(u32, u32)>,
    /// Items that the cluster rejected, with the reasons. The restored table was opened to clients
    /// without these items.
    pub rejected_items: Vec<(String, String)>,
}

/// A table whose restore failed.
#[derive(Clone, Debug)]
pub struct TableRestoreFailure {
    pub name: String,
    pub reason: String,
    /// Whether the failure is transient, so that a retry may succeed.
    pub is_retryable: bool,
    /// Whether the table was created and is still closed to clients. Rerunning the command resumes
    /// its restore.
    pub is_closed_to_clients: bool,
    /// Whether the restore failed because no node responded.
    is_cluster_unreachable: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct RestoreReport {
    /// Finish time of the backup run that was restored.
    pub finished_at: String,
    pub tables: Vec<TableRestoreReport>,
    /// Tables that could not be restored.
    pub failed_tables: Vec<TableRestoreFailure>,
    /// Tables that had been dropped at the time of the backup. They are restored only when
    /// requested by name.
    pub dropped_tables: Vec<String>,
    /// Tables whose first restore point is after the requested time.
    pub later_tables: Vec<String>,
    /// Items skipped because they are corrupt, with the reasons.
    pub corrupt_items: Vec<(String, String)>,
    /// The modules whose current version the restore has set, each with that version's digest.
    pub modules: BTreeMap<String, String>,
    /// Warnings about modules, and about tables that an earlier attempt has created.
    pub warnings: Vec<String>,
    /// Number of access keys restored.
    pub restored_access_keys: usize,
    /// The number of access keys that the cluster already has, or has revoked.
    pub skipped_access_keys: usize,
    /// The error, if some access keys could not be restored.
    pub access_key_error: Option<String>,
}

/// A table to restore and the state of its destination.
pub struct RestoreTarget {
    /// The table's name in the backup file.
    pub source_name: String,
    pub target_name: String,
    pub table_backup: TableBackup,
    /// Id of this restore run, stored in the table's `restoring` setting.
    run_id: String,
    /// Whether this resumes an interrupted restore.
    pub resumed: bool,
    /// An existing empty table with the target name, which is dropped before the restored table is
    /// created.
    table_to_replace: Option<ExistingTable>,
}

/// Restores the tables and access keys that the plan selects.
pub fn restore(
    plan: &RestorePlan,
    cluster_clients: &[ClusterClient],
    on_progress: ProgressCallback<'_>,
) -> Result<RestoreReport, BackupError> {
    let file = BackupFile::open(&plan.file, false)?;
    file.use_scan_cache()?;
    if plan.only_access_keys {
        return restore_only_access_keys(
            plan,
            cluster_clients,
            &file,
            latest_run_finished_by(&file, plan.at_us)?.1,
        );
    }
    let mut report = RestoreReport::default();
    let ((run_number, finished_at), tables) = select_tables(&file, plan, &mut report)?;
    report.finished_at = finished_at;
    report.corrupt_items = find_corrupt_items(&file, &tables, on_progress)?;
    if !plan.skip_corrupt && !report.corrupt_items.is_empty() {
        return Err(corruption_error(&report.corrupt_items));
    }
    check_manifest(&file, plan)?;
    check_modules(&file, &tables)?;
    let cluster_client = &cluster_clients[0];
    let cluster = cluster_client.fetch_cluster_info()?;
    let clock = check_endpoints(cluster_clients, &cluster.id, CLUSTER_CHECK_TIMEOUT)?;
    clock.warn_if_skewed();
    let existing = cluster_client.tables()?;
    // Derive the restore's run id from the selected backup run, not the latest one: the file may
    // gain newer backup runs before an interrupted restore resumes.
    let scope = if plan.table.is_none() { "all" } else { "one" };
    let restore_point_us = tables
        .iter()
        .filter_map(|(_, table_backup)| Some(table_backup.restore_point.as_ref()?.at_us))
        .max();
    let time_suffix = restore_point_us.map_or(String::new(), |at_us| format!("@{at_us}"));
    // `--expires never` affects the table and the items already loaded, so it cannot change on resume.
    let expiry_suffix = if plan.never_expires { "+never" } else { "" };
    let run_id_prefix = format!(
        "{:032x}/{run_number}/{scope}{time_suffix}{expiry_suffix}/",
        checksum_after_run(&file, run_number)?
    );
    let restore = RestorePlanner {
        plan,
        cluster_client,
        cluster: &cluster,
        // The restore is resuming if some table's `restoring` setting still matches the run id
        // prefix. Non-empty tables are then known to come from the earlier attempt, because a
        // restore creates all tables before opening any to clients.
        is_resuming: existing.iter().any(|existing| is_being_restored_by(existing, &run_id_prefix)),
        run_id_prefix,
    };
    let target_names = Vec::from_iter(tables.iter().map(|(name, _)| plan.target_name(name)));
    let mut targets = restore.pending_targets(&existing, tables)?;
    let modules = ModuleRestore { plan, file: &file, cluster_client, existing: &existing };
    modules.run(run_number, &mut targets, &mut report)?;
    // An earlier attempt may have been interrupted before it could report the tables it pinned.
    let is_replaced =
        |name| targets.iter().any(|target| target.target_name == name && !target.resumed);
    for table in existing.iter().filter(|table| target_names.contains(&table.name)) {
        let warning = modules::pin_warning(&table.name, &table.definition);
        let warning = warning.filter(|_| !is_replaced(&*table.name));
        report.warnings.extend(warning.map(|warning| format!("{}: {warning}", table.name)));
    }
    let loader = TableLoader { plan, file: &file, cluster: &cluster, clock, cluster_clients };
    if plan.dry_run {
        for target in &targets {
            report.tables.push(dry_run_table(&loader, target)?);
        }
        return Ok(report);
    }
    restore_tables(&loader, targets, &mut report, on_progress)?;
    if plan.table.is_none()
        && let Err(error) =
            access_keys::restore_access_keys(&file, cluster_client, clock, &mut report)
    {
        report.access_key_error = Some(error.to_string());
    }
    Ok(report)
}

/// Restores only the access keys.
fn restore_only_access_keys(
    plan: &RestorePlan,
    cluster_clients: &[ClusterClient],
    file: &BackupFile<'_>,
    finished_at: String,
) -> Result<RestoreReport, BackupError> {
    let mut report = RestoreReport { finished_at, ..RestoreReport::default() };
    check_manifest(file, plan)?;
    let clock = check_endpoints(
        cluster_clients,
        &cluster_clients[0].fetch_cluster_info()?.id,
        CLUSTER_CHECK_TIMEOUT,
    )?;
    access_keys::restore_access_keys(file, &cluster_clients[0], clock, &mut report)?;
    Ok(report)
}

/// Computes a table's restore report without writing anything, assuming that the cluster would
/// accept every item.
fn dry_run_table(
    loader: &TableLoader<'_>,
    target: &RestoreTarget,
) -> Result<TableRestoreReport, BackupError> {
    let mut table_report = target.empty_report(loader.cluster)?;
    history::for_each_item(
        loader.file,
        &target.source_name,
        &target.table_backup,
        &mut |_, set| {
            table_report.prepare_item(loader.plan, set, loader.clock.now_us());
            Ok(())
        },
    )?;
    Ok(table_report)
}

/// Creates all tables, then loads each table and opens it to clients. A failed table is reported
/// and does not block the other tables. In a single-table restore, the failure is returned as an
/// error.
fn restore_tables(
    loader: &TableLoader<'_>,
    targets: Vec<RestoreTarget>,
    report: &mut RestoreReport,
    on_progress: ProgressCallback<'_>,
) -> Result<(), BackupError> {
    let mut created_targets = Vec::new();
    for target in targets {
        let outcome =
            report.try_restore_step(loader, &target, false, || target.create_table(loader))?;
        created_targets.extend(outcome.map(|()| target));
    }
    for target in &created_targets {
        let table_report = report.try_restore_step(loader, target, true, || {
            if parse_definition(&target.table_backup.settings())?.is_strict() {
                let TableLoader { file, cluster, clock, cluster_clients, .. } = *loader;
                let name = &target.target_name;
                versions::raise_above_backup(file, &cluster_clients[0], cluster, clock, name)?;
            }
            let table_report = loader.load_table(target, on_progress)?;
            loader.cluster_clients[0]
                .patch_table(&target.target_name, &json!({"restoring": null}))?;
            Ok(table_report)
        })?;
        report.tables.extend(table_report);
    }
    Ok(())
}

impl RestoreReport {
    /// Runs `step`, which creates or loads one table. On failure, records the reason and returns
    /// `None`. Skips the call if an earlier table failed because the cluster was unreachable.
    fn try_restore_step<T>(
        &mut self,
        loader: &TableLoader<'_>,
        target: &RestoreTarget,
        is_closed_to_clients: bool,
        step: impl FnOnce() -> Result<T, BackupError>,
    ) -> Result<Option<T>, BackupError> {
        let name = target.target_name.clone();
        if let Some(unreachable_failure) =
            self.failed_tables.iter().find(|failure| failure.is_cluster_unreachable)
        {
            let failure =
                TableRestoreFailure { name, is_closed_to_clients, ..unreachable_failure.clone() };
            self.failed_tables.push(failure);
            return Ok(None);
        }
        match step() {
            Ok(outcome) => Ok(Some(outcome)),
            Err(error) if loader.plan.table.is_some() => Err(error),
            Err(error) => {
                self.failed_tables.push(TableRestoreFailure {
                    name,
                    reason: error.to_string(),
                    is_retryable: error.is_unavailable(),
                    is_closed_to_clients,
                    is_cluster_unreachable: matches!(error, BackupError::Client(_)),
                });
                Ok(None)
            }
        }
    }
}

impl RestoreTarget {
    /// Creates the target table with client access blocked, unless an earlier restore attempt
    /// already created it.
    fn create_table(&self, loader: &TableLoader<'_>) -> Result<(), BackupError> {
        if self.resumed {
            return Ok(());
        }
        let cluster_client = &loader.cluster_clients[0];
        if let Some(existing) = &self.table_to_replace {
            drop_empty_table(cluster_client, loader.cluster, existing)?;
        }
        let spec = TableSpec {
            name: &self.target_name,
            backup: &self.table_backup,
            run_id: &self.run_id,
            never_expires: loader.plan.never_expires,
            is_single_table_restore: loader.plan.table.is_some(),
        };
        let create =
            || table_setup::create_table(loader.file, cluster_client, loader.cluster, &spec);
        match create() {
            // A node's config file creates a table as soon as the restore has uploaded its module.
            Err(BackupError::Rejected { operation, problem })
                if problem.code == "precondition_failed" && !spec.is_single_table_restore =>
            {
                let existing = self.replaceable_table(loader)?;
                let existing = existing.ok_or(BackupError::Rejected { operation, problem })?;
                drop_empty_table(cluster_client, loader.cluster, &existing)?;
                create()
            }
            result => result,
        }
    }

    /// Returns the table that has the target's name, or `None` unless it is empty and unprotected.
    fn replaceable_table(
        &self,
        loader: &TableLoader<'_>,
    ) -> Result<Option<ExistingTable>, BackupError> {
        let cluster_client = &loader.cluster_clients[0];
        let table = cluster_client.tables()?.into_iter().find(|table| {
            table.name == self.target_name
                && table.definition.restoring.is_none()
                && safeguard_of(table).is_none()
        });
        let Some(table) = table else { return Ok(None) };
        standby::reject_as_target(&table)?;
        Ok(is_table_empty(cluster_client, loader.cluster, &table)?.then_some(table))
    }

    /// Returns the table's initial report, with zero item counts.
    pub fn empty_report(&self, cluster: &ClusterInfo) -> Result<TableRestoreReport, BackupError> {
        Ok(TableRestoreReport {
            source_name: self.source_name.clone(),
            target_name: self.target_name.clone(),
            finished_at: self.table_backup.finished_at.clone(),
            reduced_replication: reduced_replication(&self.table_backup.settings(), cluster)?,
            warnings: self.table_backup.warnings.clone(),
            schema: parse_definition(&self.table_backup.settings())?.schema,
            ..TableRestoreReport::default()
        })
    }
}

impl TableRestoreReport {
    /// Counts a backed-up item in this report and returns the state to send to the cluster, or
    /// `None` if the item has expired.
    pub fn prepare_item(
        &mut self,
        plan: &RestorePlan,
        set: SiblingSet,
        now_us: u64,
    ) -> Option<SiblingSet> {
        let (set, expires_at_us) = if plan.never_expires {
            (set.without_expiry(), None)
        } else {
            expiry::apply_ttl_setting(self.schema.as_deref(), set, now_us)
        };
        if set.is_expired(now_us) {
            self.expired_items += 1;
            return None;
        }
        self.expiring_items +=
            u64::from(expires_at_us.is_some_and(|at_us| expiry::is_imminent(at_us, now_us)));
        self.items += 1;
        Some(set)
    }
}

/// Fails if the backup's table definitions, modules or access keys do not match their stored hash,
/// unless `plan.skip_corrupt` is set.
fn check_manifest(file: &BackupFile<'_>, plan: &RestorePlan) -> Result<(), BackupError> {
    if plan.skip_corrupt || manifest_is_intact(file)? {
        Ok(())
    } else {
        Err(BackupError::Corrupt(
            "nothing was restored, because the file's metadata (tables, modules or access keys) \
             was changed after the backup; --skip-damaged uses it anyway"
                .to_owned(),
        ))
    }
}

/// Fails if a backed-up module of any of `tables` is corrupt.
fn check_modules(
    file: &BackupFile<'_>,
    tables: &[(String, TableBackup)],
) -> Result<(), BackupError> {
    let digests = tables.iter().flat_map(|(_, backup)| [&backup.module, &backup.validator_module]);
    for digest in digests.flatten() {
        verify::load_module(file, digest)?;
    }
    Ok(())
}

/// Returns the number and finish time of the latest backup run that finished by `at_us`.
pub fn latest_run_finished_by(
    file: &BackupFile<'_>,
    at_us: Option<u64>,
) -> Result<(i64, String), BackupError> {
    let backups = || -> rusqlite::Result<Vec<(i64, String)>> {
        let sql = "SELECT backup, finished_at FROM backups ORDER BY backup DESC";
        let mut backups = file.connection.prepare(sql)?;
        backups.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    };
    let backups = file.with_path_context(backups())?;
    let oldest_run = backups.last().cloned();
    let oldest_run =
        oldest_run.ok_or_else(|| BackupError::NoCompleteBackup(file.path.to_owned()))?;
    let finished_in_time = |(_, finished_at): &(i64, String)| {
        at_us.is_none_or(|at_us| {
            parse_time_us(finished_at).is_some_and(|finished_us| finished_us <= at_us)
        })
    };
    backups.into_iter().find(finished_in_time).ok_or_else(|| {
        BackupError::Unsupported(format!(
            "the file has no backup at that time; its oldest was finished at {}",
            oldest_run.1
        ))
    })
}

/// Backed-up tables, each with its name.
type TableBackups = Vec<(String, TableBackup)>;

/// Returns the number and finish time of the backup run to restore, and one table as of `at_us`.
pub(crate) fn select_table(
    file: &BackupFile<'_>,
    table: &str,
    at_us: Option<u64>,
) -> Result<((i64, String), TableBackup), BackupError> {
    let run = latest_run_finished_by(file, at_us);
    match restore_point::select(file, table, at_us, run.as_ref().ok())? {
        // A table's history can reach back before the first run.
        Some(backup) => Ok((run.or_else(|_| latest_run_finished_by(file, None))?, backup)),
        None => {
            let location = if at_us.is_some() { "in the file at that time" } else { "in the file" };
            run.and(Err(BackupError::NoSuchTable(table.to_owned(), location)))
        }
    }
}

/// Returns the number and finish time of the backup run to restore, and the requested tables as of
/// the requested time. Adds the tables that `--all` cannot restore to `report`.
fn select_tables(
    file: &BackupFile<'_>,
    plan: &RestorePlan,
    report: &mut RestoreReport,
) -> Result<((i64, String), TableBackups), BackupError> {
    if let Some((name, _)) = &plan.table {
        let (run, backup) = select_table(file, name, plan.at_us)?;
        return Ok((run, vec![(name.clone(), backup)]));
    }
    let (run, mut tables) = (latest_run_finished_by(file, plan.at_us)?, Vec::new());
    for (name, _) in verify::tables_as_of(file, i64::MAX)? {
        match restore_point::select(file, &name, plan.at_us, Some(&run)) {
            Ok(None) => report.later_tables.push(name),
            Ok(Some(TableBackup { is_dropped: true, .. }))
            | Err(BackupError::NoRestorePoint { is_dropped: true, .. }) => {
                report.dropped_tables.push(name)
            }
            Err(error @ BackupError::NoRestorePoint { .. }) => {
                report.failed_tables.push(TableRestoreFailure {
                    name,
                    reason: error.to_string(),
                    is_retryable: false,
                    is_closed_to_clients: false,
                    is_cluster_unreachable: false,
                })
            }
            backup => tables.extend(backup?.map(|backup| (name, backup))),
        }
    }
    Ok((run, tables))
}

/// Verifies the backed-up items of these tables and returns the corrupt ones, with reasons.
fn find_corrupt_items(
    file: &BackupFile<'_>,
    tables: &[(String, TableBackup)],
    on_progress: ProgressCallback<'_>,
) -> Result<Vec<(String, String)>, BackupError> {
    let run_number_by_table: BTreeMap<&str, i64> =
        tables.iter().map(|(name, table_backup)| (&**name, table_backup.run_number)).collect();
    let oldest_run = run_number_by_table.values().copied().min().unwrap_or_default();
    let mut corrupt_items = Vec::new();
    let mut validator = RestoreValidator::new(tables);
    let mut progress = Progress { stage: "checking the file".to_owned(), ..Progress::default() };
    for_each_row(file, None, &mut |row| {
        progress.items += 1;
        if progress.items.is_multiple_of(PROGRESS_INTERVAL_ITEMS) {
            on_progress(&progress);
        }
        match row {
            CheckedRow::Corrupt { superseded_by_run, .. }
                if superseded_by_run
                    .is_some_and(|superseding_run| superseding_run <= oldest_run) => {}
            CheckedRow::Corrupt { name, reason, .. } if validator.may_contain(&name) => {
                corrupt_items.push((name, reason))
            }
            CheckedRow::Intact(stored_item)
                if run_number_by_table
                    .get(&*stored_item.item.table)
                    .is_some_and(|run| stored_item.existed_in_run(*run)) =>
            {
                let reason = validator.check_item(&stored_item.item);
                corrupt_items
                    .extend(reason.map(|reason| (stored_item.item.name(), reason.to_owned())));
            }
            _ => {}
        }
        Ok(())
    })?;
    if corrupt_items.is_empty() {
        corrupt_items.extend(validator.count_mismatches());
    }
    Ok(corrupt_items)
}

fn corruption_error(corrupt_items: &[(String, String)]) -> BackupError {
    let listed_items: Vec<String> = corrupt_items
        .iter()
        .take(MAX_LISTED_CORRUPT_ITEMS)
        .map(|(name, reason)| format!("{name} ({reason})"))
        .collect();
    let more = match corrupt_items.len().saturating_sub(MAX_LISTED_CORRUPT_ITEMS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    BackupError::Corrupt(format!(
        "nothing was restored, because these are damaged: {}{more}; --skip-damaged skips them",
        listed_items.join(", ")
    ))
}

/// Returns true if the table is being loaded by a restore whose run id starts with `run_id_prefix`.
fn is_being_restored_by(existing_table: &ExistingTable, run_id_prefix: &str) -> bool {
    let run_id = existing_table.definition.restoring.as_ref();
    run_id.is_some_and(|run_id| run_id.starts_with(run_id_prefix))
}

/// Describes the setting that forbids replacing a table, and names its flag. Returns `None` if there
/// is no such setting.
fn safeguard_of(table: &ExistingTable) -> Option<(&'static str, &'static str)> {
    if table.definition.is_deletion_protected() {
        Some(("has deletion protection", "--deletion-protection"))
    } else {
        table.definition.read_only.then_some(("is read-only", "--read-only"))
    }
}

/// Decides for each backed-up table whether to start, resume or skip its restore.
struct RestorePlanner<'a> {
    plan: &'a RestorePlan,
    cluster_client: &'a ClusterClient,
    cluster: &'a ClusterInfo,
    /// Prefix of the restore's run id. Encodes the backup run, the scope (one table or all) and the
    /// restore time.
    run_id_prefix: String,
    /// Whether an earlier attempt of the same restore is unfinished.
    is_resuming: bool,
}

impl RestorePlanner<'_> {
    /// Returns the tables that still need to be restored.
    fn pending_targets(
        &self,
        existing: &[ExistingTable],
        tables: Vec<(String, TableBackup)>,
    ) -> Result<Vec<RestoreTarget>, BackupError> {
        let mut targets = Vec::new();
        for (name, table_backup) in tables {
            let target_name = self.plan.target_name(&name);
            let existing = existing.iter().find(|existing| existing.name == target_name);
            targets.extend(self.plan_target(existing, name, target_name, table_backup)?);
        }
        Ok(targets)
    }

    /// Plans the restore of one table. Returns `None` if an earlier attempt completed it, and an
    /// error if the target name is in use.
    fn plan_target(
        &self,
        existing_table: Option<&ExistingTable>,
        source_name: String,
        target_name: String,
        table_backup: TableBackup,
    ) -> Result<Option<RestoreTarget>, BackupError> {
        existing_table.map_or(Ok(()), standby::reject_as_target)?;
        let new_run_id = || format!("{}{}", self.run_id_prefix, host::local_now_us());
        let restores_all_tables = self.plan.table.is_none();
        let (run_id, resumed) = match existing_table {
            None => (new_run_id(), false),
            Some(existing_table) => match &existing_table.definition.restoring {
                Some(run_id) if is_being_restored_by(existing_table, &self.run_id_prefix) => {
                    (run_id.to_string(), true)
                }
                // Start this table over with a new run id: an earlier restore attempt was
                // interrupted before it dropped the empty table.
                Some(run_id) if restores_all_tables && **run_id == *PENDING_RECREATION => {
                    (new_run_id(), false)
                }
                Some(_) => {
                    return Err(BackupError::Unsupported(format!(
                        "the table {target_name} is being restored from another backup or with other \
                         options: use the same --at and --expires, or abort the restore with \
                         `kinfold table delete {target_name} --yes`"
                    )));
                }
                None if restores_all_tables
                    && is_table_empty(self.cluster_client, self.cluster, existing_table)? =>
                {
                    (new_run_id(), false)
                }
                None if restores_all_tables && self.is_resuming => return Ok(None),
                None => {
                    return Err(BackupError::Unsupported(format!(
                        "table {target_name} already has items, so nothing was restored; use \
                         --table and --as to restore under another name"
                    )));
                }
            },
        };
        if let Some((reason, flag)) = existing_table.filter(|_| !resumed).and_then(safeguard_of) {
            // An earlier attempt has completed this table if the backup has no items for it.
            if self.is_resuming && table_backup.items == 0 {
                return Ok(None);
            }
            return Err(BackupError::Unsupported(format!(
                "nothing was restored, because the empty table {target_name} {reason} and would \
                 be replaced; run `kinfold table set {target_name} {flag} false` first"
            )));
        }
        Ok(Some(RestoreTarget {
            source_name,
            target_name,
            table_backup,
            run_id,
            resumed,
            table_to_replace: existing_table.filter(|_| !resumed).cloned(),
        }))
    }
}
