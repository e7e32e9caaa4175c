//! A backup run: scans the tables and writes the changes since the previous run to a staging file.
//!
//! Tables are scanned in segments, in parallel across all endpoints. The first run and full runs
//! read every item. Incremental runs read only the hash buckets that changed.
//!
//! Guarantees:
//! - The backup file is updated in one transaction, after the scan is complete.
//! - An interrupted run is resumed, or its staging file is discarded if that is impossible.
//! - Each item is backed up in a state that it had at some point during the run. The
//!   [`history`] makes the strict tables consistent.
//! - A run skips a bucket only if the file already has its items.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use kinfold_base::clock::Stopwatch;
use kinfold_base::logging;
use kinfold_causality::id::{ItemKey, TableId};
use rusqlite::OptionalExtension;
use serde_json::json;
use tokio::sync::mpsc;

use crate::bucket_check::{self, BucketCheck};
use crate::checksums::{ChecksumsByPartition, fetch_checksums, load_checksums};
use crate::cluster_client::{
    ClusterClient, ClusterInfo, SegmentRequest, TableInfo, check_endpoints, parse_definition,
};
use crate::cpu_yield::CpuYielder;
use crate::file::{BackupFile, ITEM_COLUMNS, remove_staging_file};
use crate::hold::HistoryHold;
use crate::resolver::{ModuleCache, ValueResolver};
use crate::scanner::{BucketSelection, PageDiff, ScanJob, SegmentScanner, TableScanPlan};
use crate::table_setup::majority_quorum;
use crate::{
    BackupError, Progress, ProgressCallback, access_keys, change_feed, commit, history, host,
    modules, standby, versions, windows,
};

/// Number of segments per table scan. Segments are the unit of parallelism, and a resumed run skips
/// the finished ones.
pub const SCAN_SEGMENTS: u32 = 16;
/// Maximum number of scanned pages waiting to be written. Each holds several MiB.
const MAX_QUEUED_PAGES: usize = 4;
/// Interval between commits of the staging file. An interrupted run loses at most this much work.
const CHECKPOINT_INTERVAL_MS: u64 = 1_000;

/// Options for a backup run.
#[derive(Clone, Debug, Default)]
pub struct BackupPlan {
    pub file: PathBuf,
    /// The tables to back up; empty for all.
    pub tables: Vec<String>,
    /// Retention period for earlier backup runs, in microseconds. `None` keeps the period stored in
    /// the backup file, or else the default.
    pub retention_us: Option<u64>,
    /// Whether to read every item instead of making an incremental backup.
    pub is_full_backup: bool,
    /// Read quorum. `None` means a majority of the replicas.
    pub read_quorum: Option<u32>,
    /// Dropped tables to remove from the backup file.
    pub tables_to_remove: Vec<String>,
}

impl BackupPlan {
    fn includes(&self, table: &TableInfo) -> bool {
        self.tables.is_empty() || self.tables.contains(&table.name)
    }
}

/// Result of a backup run.
#[derive(Clone, Debug, Default)]
pub struct BackupReport {
    pub run_number: i64,
    /// Total number of items in the backup file.
    pub items: u64,
    /// Number of items read from the cluster: the changed items and the other items in their hash
    /// buckets.
    pub items_read: u64,
    /// Number of items created or changed since the previous backup run.
    pub items_changed: u64,
    pub items_deleted: u64,
    /// Number of items that the run lacks, because the only node has read errors.
    pub items_unreadable: u64,
    /// Whether the cluster has lost data, so that no earlier run has expired.
    pub has_data_loss: bool,
    pub tables: Vec<String>,
    /// Tables that the cluster no longer has.
    pub dropped_tables: Vec<String>,
    /// Whether this backup run continued from the checkpoint of an interrupted run.
    pub resumed: bool,
    /// Finish time by the cluster's clock, in microseconds since the Unix epoch.
    pub finished_us: u64,
}

/// Returns the path of the staging file for a backup file.
fn staging_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".partial");
    name.into()
}

/// How long a backup run waits for all endpoints to report their cluster id.
const CLUSTER_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Backs up the cluster, resuming an interrupted run if there is one.
pub fn run_backup(
    plan: &BackupPlan,
    cluster_clients: &[ClusterClient],
    on_progress: ProgressCallback<'_>,
) -> Result<BackupReport, BackupError> {
    let mut resumed = false;
    let first_report = match run_once(plan, cluster_clients, on_progress, &mut resumed) {
        Err(error) if resumed && may_be_caused_by_stale_staging(&error) => {
            logging::print_to_stderr(&format!(
                "kinfold: cannot resume the interrupted run ({error}); restarting the backup"
            ));
            remove_staging_file(&staging_path(&plan.file))?;
            run_once(plan, cluster_clients, on_progress, &mut resumed)?
        }
        first_report => first_report?,
    };
    if !first_report.resumed {
        return Ok(first_report);
    }
    // Run a second, incremental backup, because the resumed run may have read most of its items
    // long ago.
    let catch_up_report = run_once(plan, cluster_clients, on_progress, &mut resumed)?;
    Ok(BackupReport {
        items_read: first_report.items_read + catch_up_report.items_read,
        items_changed: first_report.items_changed + catch_up_report.items_changed,
        items_deleted: first_report.items_deleted + catch_up_report.items_deleted,
        resumed: true,
        ..catch_up_report
    })
}

/// Returns true if the error may be caused by the staging file of an interrupted run, which may be
/// unreadable or hold stale cursors. Keeping such a file would make every run fail.
fn may_be_caused_by_stale_staging(error: &BackupError) -> bool {
    match error {
        BackupError::Rejected { problem, .. } => {
            !problem.is_retryable() && !matches!(problem.status, 401 | 403)
        }
        BackupError::Sqlite { source: sqlite_error, .. } => {
            sqlite_error.sqlite_error_code() != Some(rusqlite::ErrorCode::DiskFull)
        }
        BackupError::NotABackup(_) => true,
        _ => false,
    }
}

/// Performs one backup run. Sets `resumed` to true when continuing an interrupted run, even if an
/// error is then returned.
fn run_once(
    plan: &BackupPlan,
    cluster_clients: &[ClusterClient],
    on_progress: ProgressCallback<'_>,
    resumed: &mut bool,
) -> Result<BackupReport, BackupError> {
    let cluster_client = &cluster_clients[0];
    let backup_exists = plan.file.exists();
    let backup_file = if backup_exists { Some(BackupFile::open(&plan.file, false)?) } else { None };
    let cluster = cluster_client.fetch_cluster_info()?;
    let clock = check_endpoints(cluster_clients, &cluster.id, CLUSTER_CHECK_TIMEOUT)?;
    clock.warn_if_skewed();
    if let Some(backup_file) = &backup_file {
        check_same_cluster(backup_file, &cluster)?;
    }
    let path = staging_path(&plan.file);
    let staging_file = BackupFile::open_staging(&path)?;
    let cluster_tables = cluster_client.tables()?;
    let strict_tables = Vec::from_iter(cluster_tables.iter().filter(|table| {
        plan.includes(table) && table.definition.is_strict() && table.definition.restoring.is_none()
    }));
    let run_name = format!("{} {}", plan.file.display(), host::local_now_us());
    let hold = HistoryHold::start(cluster_client, &strict_tables, &run_name)?;
    let standbys = standby::apply_last_cuts(cluster_client, strict_tables.iter().copied());
    let started_us = clock.now_us();
    let mut cuts = Vec::new();
    for table in strict_tables {
        if hold.is_some() || table.definition.history.is_some() {
            cuts.push((table, cluster_client.fetch_history_watermark(&table.name)?));
        }
    }
    // Finish the transactions that a standby has begun to apply in the meantime.
    let complete_standbys = standby::apply_last_cuts(cluster_client, standbys);
    let tables =
        plan_table_scans(plan, cluster_client, &cluster, &cluster_tables, backup_file.as_ref())?;
    *resumed =
        prepare_staging(plan, &cluster, &tables, backup_file.as_ref(), &staging_file, started_us)?;
    if *resumed {
        // Items that were read before the cut cannot be rewound to it.
        for (table, _) in &cuts {
            discard_staged_items(&staging_file, &table.name)?;
        }
    } else {
        change_feed::save_cursors(&tables, cluster_client, &cluster, &staging_file)?;
        fetch_checksums(&tables, &cluster, cluster_clients, &staging_file)?;
    }
    let previous_checksums = match &backup_file {
        Some(backup_file) => load_checksums(backup_file)?,
        None => ChecksumsByPartition::new(),
    };
    let jobs = plan_scan_jobs(
        &tables,
        &cluster,
        &previous_checksums,
        &load_checksums(&staging_file)?,
        &staging_file,
    )?;
    let (items_read, items_unreadable) =
        run_scan_jobs(plan, &cluster, &jobs, cluster_clients, &staging_file, on_progress)?;
    let bucket_check = BucketCheck {
        cluster: &cluster,
        cluster_tables: &cluster_tables,
        tables: &tables,
        backup_file: backup_file.as_ref(),
        staging_file: &staging_file,
    };
    bucket_check.run(&previous_checksums)?;
    for table in &tables {
        commit::record_table(&staging_file, table)?;
    }
    access_keys::save_access_keys(&staging_file, &cluster_client.access_keys()?)?;
    let latest_run = backup_file.as_ref().map(commit::latest_run).transpose()?.flatten();
    let run_number = latest_run.map_or(1, |(run_number, _)| run_number + 1);
    let files = (backup_file.as_ref(), &staging_file);
    modules::save_current_versions(plan, &tables, cluster_client, files, run_number)?;
    drop(backup_file);
    let backup_file = backup_exists.then(|| BackupFile::open(&plan.file, true)).transpose()?;
    let history_file = backup_file.as_ref().unwrap_or(&staging_file);
    windows::discard_uncommitted(history_file, run_number)?;
    let run = history::BackupRunInfo {
        run_number,
        started_us,
        clock,
        complete_standbys: &complete_standbys,
    };
    for (table, cut) in &cuts {
        history::fetch_history(history_file, cluster_client, (table, cut), run)?;
    }
    drop(hold);
    if let Some(table) = tables.iter().find(|table| table.info.definition.is_strict()) {
        versions::save_highest(history_file, cluster_client, &table.info.name)?;
    }
    drop(backup_file);
    let has_data_loss = items_unreadable > 0 || cluster_client.has_data_loss()?;
    let mut report = commit::commit_run(
        plan,
        &cluster,
        &cluster_tables,
        staging_file,
        backup_exists,
        commit::RunEnd { now_us: clock.now_us(), has_data_loss },
    )?;
    report.tables = tables.into_iter().map(|table| table.info.name).collect();
    report.items_read = items_read;
    report.items_unreadable = items_unreadable;
    report.resumed = *resumed;
    Ok(report)
}

fn check_same_cluster(
    backup_file: &BackupFile<'_>,
    cluster: &ClusterInfo,
) -> Result<(), BackupError> {
    let backup_cluster_id = backup_file
        .metadata("cluster")?
        .ok_or_else(|| BackupError::NoCompleteBackup(backup_file.path.to_owned()))?;
    if backup_cluster_id == cluster.id {
        Ok(())
    } else {
        Err(BackupError::ClusterMismatch {
            path: backup_file.path.to_owned(),
            file_cluster: backup_cluster_id,
            current_cluster: cluster.id.clone(),
        })
    }
}

/// Selects the tables to back up and decides between a full and an incremental scan for each.
fn plan_table_scans(
    plan: &BackupPlan,
    cluster_client: &ClusterClient,
    cluster: &ClusterInfo,
    cluster_tables: &[TableInfo],
    backup_file: Option<&BackupFile<'_>>,
) -> Result<Vec<TableScanPlan>, BackupError> {
    let exists_in_cluster = |name: &&String| cluster_tables.iter().any(|info| info.name == **name);
    if let Some(name) = plan.tables_to_remove.iter().find(exists_in_cluster) {
        return Err(BackupError::Unsupported(format!(
            "cannot forget table {name}, which still exists in the cluster; delete it first, or \
             select the tables to back up with --table"
        )));
    }
    for name in &plan.tables {
        if !cluster_tables.iter().any(|info| info.name == *name) {
            return Err(BackupError::NoSuchTable(name.clone(), "in the cluster"));
        }
    }
    // Skip partly restored tables: their items are already in a backup.
    let is_open_to_clients = |info: &&TableInfo| info.definition.restoring.is_none();
    let checksummed_tables = match backup_file {
        Some(backup_file) => load_checksummed_tables(backup_file)?,
        None => BTreeMap::new(),
    };
    let mut module_cache = ModuleCache::default();
    let tables = cluster_tables
        .iter()
        .filter(|info| plan.includes(info))
        .filter(is_open_to_clients)
        .cloned();
    let tables = tables.map(|info| {
        let module = cluster_client.download_table_module(&info)?;
        let resolver = ValueResolver::new(
            &info.name,
            info.definition.clone(),
            module.as_ref(),
            &mut module_cache,
        )?;
        let previous_backup = backup_file
            .map(|backup_file| commit::latest_table_backup(backup_file, &info.name))
            .transpose()?
            .flatten();
        let digest = module.as_ref().map(|module| module.digest.clone());
        let is_module_unchanged = previous_backup
            .as_ref()
            .is_some_and(|previous_backup| previous_backup.module == digest);
        let (was_checked, previous_replication_factor) =
            match backup_file.zip(previous_backup.as_ref()) {
                Some((backup_file, previous)) => (
                    bucket_check::was_checked(backup_file, &info.name, previous.recorded_in_run)?,
                    parse_definition(&previous.settings()).ok().map(|definition| definition.n),
                ),
                None => (false, None),
            };
        let replication_factor = info.definition.n;
        let read_quorum = plan
            .read_quorum
            .unwrap_or(majority_quorum(replication_factor, cluster))
            .min(replication_factor);
        let id = fetch_table_id(cluster_client, &info.name, cluster, read_quorum)?;
        // Use the stored checksums only if the table id still matches, because a recreated table
        // has a new id. Each replication factor has its own checksums, and strict tables have none.
        let has_checksums = id.is_some_and(|id| checksummed_tables.get(&info.name) == Some(&id.0))
            && previous_replication_factor == Some(replication_factor);
        let needs_full_scan = plan.is_full_backup
            || !is_module_unchanged
            || !(was_checked || info.definition.is_strict())
            || read_quorum < majority_quorum(replication_factor, cluster);
        let stored_cursor = backup_file
            .map(|backup_file| backup_file.metadata(&change_feed::cursor_metadata_key(&info.name)));
        let stored_cursor = stored_cursor.transpose()?.flatten().filter(|_| !needs_full_scan);
        let feed_changes = match stored_cursor.filter(|cursor| !cursor.is_empty()).zip(id) {
            Some((cursor, id)) => {
                change_feed::changed_buckets_since(cluster_client, cluster, &info, id, cursor)?
            }
            None => None,
        };
        Ok(TableScanPlan {
            full_scan: needs_full_scan || !has_checksums && feed_changes.is_none(),
            verify_stored_items: plan.is_full_backup,
            validator: cluster_client
                .download_module(info.definition.validator.as_deref(), None)?,
            info,
            module,
            resolver,
            read_quorum,
            id,
            feed_changes,
        })
    });
    tables.collect()
}

/// Returns the names and ids of the tables that the file's partition checksums cover.
fn load_checksummed_tables(
    backup_file: &BackupFile<'_>,
) -> Result<BTreeMap<String, u64>, BackupError> {
    let table_ids_json = backup_file.metadata("sums_of")?.unwrap_or_default();
    Ok(serde_json::from_str(&table_ids_json).unwrap_or_default())
}

/// Returns the table's id, taken from a partition checksum response, or `None` if the node returns
/// no checksums.
fn fetch_table_id(
    cluster_client: &ClusterClient,
    table: &str,
    cluster: &ClusterInfo,
    read_quorum: u32,
) -> Result<Option<TableId>, BackupError> {
    let request = SegmentRequest {
        table,
        segment: (1, cluster.partitions),
        read_quorum,
        hashes_only: false,
        skips_unreadable: false,
        buckets: None,
    };
    let checksums = cluster_client.partition_checksums(&request)?;
    Ok(checksums.first().map(|checksums| checksums.table))
}

/// Prepares the staging file. Returns true if the file holds an interrupted run with the same
/// parameters, which is then resumed. Otherwise resets the file and returns false.
fn prepare_staging(
    plan: &BackupPlan,
    cluster: &ClusterInfo,
    tables: &[TableScanPlan],
    backup_file: Option<&BackupFile<'_>>,
    staging_file: &BackupFile<'_>,
    started_us: u64,
) -> Result<bool, BackupError> {
    let previous_run = backup_file.map(commit::latest_run).transpose()?.flatten();
    let previous_run =
        previous_run.map(|(run_number, checksum)| (run_number, checksum.to_string()));
    let tables = tables.iter().map(|table| {
        let module = table.module.as_ref().map(|module| &module.digest);
        // Include the table id in the backup run's fingerprint, because scan cursors are invalid
        // for a recreated table.
        let id = table.id.map(|id| id.0);
        let (n, uses_feed) = (table.info.definition.n, table.feed_changes.is_some());
        json!([table.info.name, id, n, table.read_quorum, table.full_scan, uses_feed, module])
    });
    let run_fingerprint = json!({
        "cluster": cluster.id,
        "base": previous_run,
        "full": plan.is_full_backup,
        "tables": tables.collect::<Vec<_>>(),
    });
    let run_fingerprint = run_fingerprint.to_string();
    if staging_file.metadata("run")?.as_deref() == Some(&run_fingerprint) {
        return Ok(true);
    }
    let first_row_id = match backup_file {
        None => 1,
        Some(backup_file) => {
            let max_id =
                backup_file
                    .connection
                    .query_row("SELECT max(id) FROM stored", [], |row| row.get(0));
            let max_id: Option<i64> = backup_file.with_path_context(max_id)?;
            max_id.unwrap_or(0) + 1
        }
    };
    staging_file.execute(
        "BEGIN;
         DELETE FROM items; DELETE FROM stored; DELETE FROM places; DELETE FROM gone;
         DELETE FROM replaced; DELETE FROM sums;
         DELETE FROM progress; DELETE FROM tables; DELETE FROM modules; DELETE FROM notes;
         DELETE FROM access_keys;",
    )?;
    let run_number = previous_run.as_ref().map_or(1, |(run_number, _)| run_number + 1);
    for (name, value) in [
        ("run", run_fingerprint),
        ("cluster", cluster.id.clone()),
        ("partitions", cluster.partitions.to_string()),
        ("backup", run_number.to_string()),
        ("first_id", first_row_id.to_string()),
        ("begun_us", started_us.to_string()),
    ] {
        staging_file.set_metadata(name, &value)?;
    }
    staging_file.execute("COMMIT")?;
    Ok(false)
}

/// Removes what an interrupted run has read of a table.
fn discard_staged_items(staging_file: &BackupFile<'_>, table: &str) -> Result<(), BackupError> {
    let discard = || -> rusqlite::Result<()> {
        let transaction = staging_file.connection.unchecked_transaction()?;
        for staged in ["stored", "replaced"] {
            let ids = "SELECT id FROM items WHERE table_name = ?1";
            transaction.execute(&format!("DELETE FROM {staged} WHERE id IN ({ids})"), [table])?;
        }
        for staged in ["items", "places", "gone", "progress"] {
            transaction.execute(&format!("DELETE FROM {staged} WHERE table_name = ?1"), [table])?;
        }
        transaction.commit()
    };
    staging_file.with_path_context(discard())
}

/// Returns a scan job for each segment that still needs to be read.
fn plan_scan_jobs<'t>(
    tables: &'t [TableScanPlan],
    cluster: &ClusterInfo,
    previous_checksums: &ChecksumsByPartition,
    current_checksums: &ChecksumsByPartition,
    staging_file: &BackupFile<'_>,
) -> Result<Vec<ScanJob<'t>>, BackupError> {
    let mut jobs = Vec::new();
    let changed_buckets: BTreeMap<(u32, u32), BucketSelection> = current_checksums
        .iter()
        .filter_map(|(partition_id, checksums)| {
            let changed_buckets = checksums.changed_since(previous_checksums.get(partition_id)?);
            Some((*partition_id, (checksums.width, Arc::new(changed_buckets))))
        })
        .collect();
    for table in tables {
        if table.full_scan {
            let segments = cluster.partitions.min(SCAN_SEGMENTS);
            for segment in 1..=segments {
                jobs.extend(remaining_scan_job(staging_file, table, (segment, segments), None)?);
            }
            continue;
        }
        if let Some((feed_changes, _)) = &table.feed_changes {
            for (partition, changed_buckets) in feed_changes {
                let segment = (partition + 1, cluster.partitions);
                jobs.extend(remaining_scan_job(
                    staging_file,
                    table,
                    segment,
                    Some(changed_buckets.clone()),
                )?);
            }
            continue;
        }
        for partition in 0..cluster.partitions {
            let changed_buckets = changed_buckets.get(&(table.info.definition.n, partition));
            if changed_buckets.is_none_or(|(_, buckets)| !buckets.is_empty()) {
                let segment = (partition + 1, cluster.partitions);
                jobs.extend(remaining_scan_job(
                    staging_file,
                    table,
                    segment,
                    changed_buckets.cloned(),
                )?);
            }
        }
    }
    Ok(jobs)
}

/// Runs all scan jobs, with one thread per connection, and returns the numbers of items that were
/// read and unreadable.
fn run_scan_jobs(
    plan: &BackupPlan,
    cluster: &ClusterInfo,
    jobs: &[ScanJob<'_>],
    cluster_clients: &[ClusterClient],
    staging_file: &BackupFile<'_>,
    on_progress: ProgressCallback<'_>,
) -> Result<(u64, u64), BackupError> {
    let unreadable_count = &AtomicU64::new(0);
    let backup_path = plan.file.exists().then_some(plan.file.as_path());
    let next_job_index = &AtomicUsize::new(0);
    let (diff_sender, mut receiver) = mpsc::channel(MAX_QUEUED_PAGES);
    let scan = move |index: usize| {
        let cluster_client = &cluster_clients[index];
        let scanner =
            SegmentScanner { cluster_client, cluster, backup_path, unreadable_count, diff_sender };
        scanner.run_jobs(jobs, next_job_index);
    };
    // After an error, dropping the receiver stops the workers.
    let page_diffs = std::iter::from_fn(move || cluster_clients[0].block_on(receiver.recv()));
    let stage = || stage_diffs(staging_file, page_diffs, on_progress);
    let items_read = host::with_workers(cluster_clients, scan, stage).0?;
    Ok((items_read, unreadable_count.load(Ordering::Relaxed)))
}

/// Returns a scan job for the unread part of a table segment, or `None` if the segment has been
/// fully scanned.
fn remaining_scan_job<'t>(
    staging_file: &BackupFile<'_>,
    table: &'t TableScanPlan,
    segment: (u32, u32),
    buckets: Option<BucketSelection>,
) -> Result<Option<ScanJob<'t>>, BackupError> {
    let checkpoint = staging_file.connection.query_row(
        "SELECT cursor, place, item_key FROM progress WHERE table_name = ?1 AND segment = ?2",
        (&table.info.name, segment.0),
        |row| {
            let cursor: Option<String> = row.get(0)?;
            let (partition, key): (Option<u32>, Option<Vec<u8>>) = (row.get(1)?, row.get(2)?);
            let key = key.and_then(|key| ItemKey::decode(&key));
            Ok((cursor, partition.zip(key)))
        },
    );
    let (cursor, last_key) = match staging_file.with_path_context(checkpoint.optional())? {
        Some((None, _)) => return Ok(None),
        Some(progress) => progress,
        None => (None, None),
    };
    Ok(Some(ScanJob { table, segment, buckets, cursor, last_key }))
}

/// Writes the changed and deleted items of each scanned page to the staging file, and returns the
/// number of items read.
fn stage_diffs(
    staging_file: &BackupFile<'_>,
    page_diffs: impl Iterator<Item = Result<PageDiff, BackupError>>,
    on_progress: ProgressCallback<'_>,
) -> Result<u64, BackupError> {
    let read_metadata_i64 = |name: &str| -> Result<i64, BackupError> {
        let text = staging_file.metadata(name)?.unwrap_or_default();
        Ok(text.parse().unwrap_or(1))
    };
    let run_number = read_metadata_i64("backup")?;
    let max_id =
        staging_file.connection.query_row("SELECT max(id) FROM places", [], |row| row.get(0));
    let max_id: Option<i64> = staging_file.with_path_context(max_id)?;
    let mut next_row_id = max_id.map_or(read_metadata_i64("first_id")?, |max_id| max_id + 1);
    let mut progress = Progress::default();
    let mut since_commit = Stopwatch::start();
    staging_file.execute("BEGIN")?;
    for page_diff in page_diffs {
        let page_diff = match page_diff {
            Ok(page_diff) => page_diff,
            Err(error) => {
                // Commit the progress so far, so that the next run can resume.
                staging_file.execute("COMMIT")?;
                return Err(error);
            }
        };
        progress.stage.clone_from(&page_diff.table);
        progress.items += page_diff.items_read;
        progress.bytes += page_diff.bytes;
        staging_file.with_path_context(stage_diff(
            staging_file,
            &page_diff,
            run_number,
            &mut next_row_id,
        ))?;
        if since_commit.elapsed_ms() >= CHECKPOINT_INTERVAL_MS {
            since_commit = Stopwatch::start();
            staging_file.execute("COMMIT; BEGIN")?;
        }
        on_progress(&progress);
    }
    staging_file.execute("COMMIT")?;
    Ok(progress.items)
}

fn stage_diff(
    staging_file: &BackupFile<'_>,
    page_diff: &PageDiff,
    run_number: i64,
    next_row_id: &mut i64,
) -> rusqlite::Result<()> {
    let sql = format!(
        "INSERT INTO items ({ITEM_COLUMNS}) VALUES (?1,?2,?3,?4,?5,?6,?7,?8,?9,?10,?11,?12,?13,?14)"
    );
    let connection = &staging_file.connection;
    let mut insert_item = connection.prepare_cached(&sql)?;
    let mut insert_state = connection
        .prepare_cached("INSERT INTO stored (id, checksum, state, row) VALUES (?1, ?2, ?3, ?4)")?;
    let mut position = connection.prepare_cached(
        "INSERT INTO places (table_name, place, item_key, id) VALUES (?1, ?2, ?3, ?4)",
    )?;
    let mut mark_replaced = connection.prepare_cached("INSERT INTO replaced (id) VALUES (?1)")?;
    let mut yielder = CpuYielder::start();
    for changed_item in &page_diff.changed_items {
        yielder.yield_if_due();
        // A changed item keeps its row id and its index entry.
        let id = match changed_item.row_id {
            Some(id) => {
                mark_replaced.execute([id])?;
                id
            }
            None => {
                *next_row_id += 1;
                *next_row_id - 1
            }
        };
        changed_item.item.insert(&mut insert_item, run_number, id)?;
        let checksum = changed_item.checksum.to_le_bytes();
        insert_state.execute((
            id,
            &checksum[..],
            &changed_item.state_hash.0[..],
            &changed_item.item.encoded_siblings,
        ))?;
        if changed_item.row_id.is_none() {
            position.execute((
                &page_diff.table,
                changed_item.partition,
                changed_item.key.as_bytes(),
                id,
            ))?;
        }
    }
    let mut insert_deletion = connection.prepare_cached(
        "INSERT OR REPLACE INTO gone (id, table_name, place, item_key) VALUES (?1, ?2, ?3, ?4)",
    )?;
    for (id, position, key) in &page_diff.deleted_items {
        insert_deletion.execute((id, &page_diff.table, position, key.as_bytes()))?;
    }
    let (position, key) =
        page_diff.last_key.as_ref().map(|(position, key)| (*position, key.as_bytes())).unzip();
    connection
        .prepare_cached(
            "INSERT OR REPLACE INTO progress (table_name, segment, cursor, place, item_key)
             VALUES (?1, ?2, ?3, ?4, ?5)",
        )?
        .execute((&page_diff.table, page_diff.segment, &page_diff.cursor, position, key))
        .map(drop)
}

#[cfg(test)]
mod tests;
