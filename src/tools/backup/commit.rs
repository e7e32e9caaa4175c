//! Commits a backup run: merges its staging file into the backup file atomically.
//!
//! The first run renames its staging file. Later runs update the backup in one transaction and only
//! read the staging file, because a journal spanning both files would make the backup unrecoverable
//! without the staging file.

use std::fs;
use std::path::Path;

use kinfold_api::siblings::rfc3339;
use kinfold_base::shared_file::{self, SharedFile};
use kinfold_cluster::catalog::Digest;
use rusqlite::{Connection, OptionalExtension};
use serde_json::{Map, Value};

use crate::cluster_client::{ClusterInfo, TableInfo};
use crate::erasure::{self, Erasure};
use crate::file::{
    BUSY_TIMEOUT, BackupFile, CACHE_KIB, CREATE_INDEX_SQL, ITEM_COLUMNS, set_metadata,
};
use crate::item::{BackupItem, Checksum, parse_time_us};
use crate::restore_point::RestorePoint;
use crate::run::{BackupPlan, BackupReport};
use crate::scanner::TableScanPlan;
use crate::{BackupError, modules, windows};

/// How long earlier runs are retained, unless the file or the command says otherwise.
const DEFAULT_RETENTION_US: u64 = 30 * 24 * 3_600_000_000;
/// Key under which a backup adds the digest of the validator's module to a table definition.
const VALIDATOR_DIGEST_KEY: &str = "validator_digest";
/// The keys of a table definition that are not settings.
pub const NON_SETTING_KEYS: [&str; 3] = ["name", "folds_with", VALIDATOR_DIGEST_KEY];

/// A table's metadata, as recorded by the latest backup run that read the table.
pub struct TableBackup {
    /// The table definition, as the JSON that the cluster returned.
    pub definition: String,
    /// Digest of the reconciler's module.
    pub module: Option<String>,
    /// Digest of the validator's module.
    pub validator_module: Option<String>,
    /// Whether the table had been dropped from the cluster.
    pub is_dropped: bool,
    /// Number of items in the table.
    pub items: u64,
    /// Time at which the backup run finished, in RFC 3339 format.
    pub finished_at: String,
    /// Number of the backup run to restore items from.
    pub run_number: i64,
    /// Number of the latest run up to `run_number` that included the table.
    pub recorded_in_run: i64,
    /// The state to which the items are rewound.
    pub restore_point: Option<RestorePoint>,
    /// How the restored table may differ from the table at the requested time.
    pub warnings: Vec<String>,
}

impl TableBackup {
    /// Returns whether the settings may be from between two runs, so that the file may lack a module.
    pub fn has_past_settings(&self) -> bool {
        self.restore_point.as_ref().is_some_and(|point| !point.is_cut)
    }

    /// Returns the table's settings, without the read-only fields of the definition.
    pub fn settings(&self) -> Map<String, Value> {
        let mut json: Map<String, Value> =
            serde_json::from_str(&self.definition).unwrap_or_default();
        for derived_key in NON_SETTING_KEYS {
            json.remove(derived_key);
        }
        json
    }
}

/// Returns a table's metadata from the latest completed backup run that included the table, or
/// `None` if no run did.
pub fn latest_table_backup(
    file: &BackupFile<'_>,
    table: &str,
) -> Result<Option<TableBackup>, BackupError> {
    table_backup_as_of(file, table, i64::MAX)
}

/// Returns the table's metadata as of backup run `run_number`, or `None` if no run had read the
/// table by then.
pub fn table_backup_as_of(
    file: &BackupFile<'_>,
    table: &str,
    run_number: i64,
) -> Result<Option<TableBackup>, BackupError> {
    let result = file.connection.query_row(
        "SELECT definition, module, owners_read = 0, tables.items, finished_at, backup
         FROM tables JOIN backups USING (backup)
         WHERE table_name = ?1 AND backup <= ?2 ORDER BY backup DESC LIMIT 1",
        (table, run_number),
        |row| {
            let definition: String = row.get(0)?;
            let json: Value = serde_json::from_str(&definition).unwrap_or_default();
            Ok(TableBackup {
                definition,
                validator_module: json[VALIDATOR_DIGEST_KEY].as_str().map(str::to_owned),
                module: row.get(1)?,
                is_dropped: row.get(2)?,
                items: row.get::<_, i64>(3)?.cast_unsigned(),
                finished_at: row.get(4)?,
                run_number,
                recorded_in_run: row.get(5)?,
                restore_point: None,
                warnings: Vec::new(),
            })
        },
    );
    file.with_path_context(result.optional())
}

/// Returns the number and content checksum of the latest completed backup run, or `None` if no run
/// has completed.
pub fn latest_run(file: &BackupFile<'_>) -> Result<Option<(i64, Checksum)>, BackupError> {
    let latest_run_number = "SELECT max(backup) FROM backups";
    let latest_run_number: Option<i64> =
        file.with_path_context(file.connection.query_row(latest_run_number, [], |row| row.get(0)))?;
    let latest_run_number =
        latest_run_number.map(|run_number| Ok((run_number, checksum_after_run(file, run_number)?)));
    latest_run_number.transpose()
}

/// Returns the checksum of all items after backup run `run_number`.
pub fn checksum_after_run(file: &BackupFile<'_>, run_number: i64) -> Result<Checksum, BackupError> {
    let checksum = "SELECT checksum FROM backups WHERE backup = ?1";
    let checksum = file.connection.query_row(checksum, [run_number], |row| row.get(0));
    file.with_path_context(checksum).map(|checksum: Vec<u8>| decode_checksum(&checksum))
}

/// Decodes a stored checksum. Returns 0 if it has the wrong length.
pub fn decode_checksum(bytes: &[u8]) -> Checksum {
    bytes.try_into().map_or(0, Checksum::from_le_bytes)
}

/// Records a table's definition and modules in the backup run's staging file.
pub fn record_table(
    staging_file: &BackupFile<'_>,
    plan: &TableScanPlan,
) -> Result<(), BackupError> {
    let (table, module) = (&plan.info, plan.module.as_ref());
    let insert_table_rows = || -> rusqlite::Result<()> {
        for module in plan.validator.iter().chain(module) {
            staging_file.connection.execute(
                "INSERT OR REPLACE INTO modules (digest, name, module) VALUES (?1, ?2, ?3)",
                (&module.digest, &module.name, &module.bytes),
            )?;
        }
        let mut definition = Value::Object(table.json.clone());
        if let Some(validator) = &plan.validator {
            definition[VALIDATOR_DIGEST_KEY] = validator.digest.as_str().into();
        }
        let run_number: i64 = staging_file.connection.query_row(
            "SELECT CAST(value AS INTEGER) FROM notes WHERE name = 'backup'",
            [],
            |row| row.get(0),
        )?;
        let digest = module.map(|module| &module.digest);
        let values = (run_number, &table.name, definition.to_string(), digest, plan.read_quorum);
        staging_file
            .connection
            .execute(
                "INSERT OR REPLACE INTO tables
                     (backup, table_name, definition, module, owners_read, items)
                 VALUES (?1, ?2, ?3, ?4, ?5, 0)",
                values,
            )
            .map(drop)
    };
    staging_file.with_path_context(insert_table_rows())?;
    match module.filter(|module| module.built_in) {
        Some(module) => staging_file.set_metadata(&built_in_metadata_key(&module.digest), "true"),
        None => Ok(()),
    }
}

/// Metadata key for the hash of the backup's manifest: its runs, tables, modules and access keys.
const MANIFEST_HASH_KEY: &str = "frame";

fn manifest_hash(connection: &Connection, schema: &str) -> rusqlite::Result<String> {
    let mut rows = connection.prepare(&format!(
        "SELECT json_array('table', backup, table_name, definition, module, owners_read, items)
             FROM {schema}.tables
         UNION ALL SELECT json_array('backup', backup, begun_at, finished_at, items, hex(checksum))
             FROM {schema}.backups
         UNION ALL SELECT json_array('module', digest, name) FROM {schema}.modules
         UNION ALL SELECT json_array('key', id, key) FROM {schema}.access_keys
         ORDER BY 1"
    ))?;
    let rows = rows.query_map([], |row| row.get::<_, String>(0))?;
    let rows: Vec<String> = rows.collect::<Result<_, _>>()?;
    Ok(Digest::of(rows.join("\n").as_bytes()).to_string())
}

/// Returns true if the backup's manifest (its runs, tables, modules and access keys) matches the
/// stored manifest hash. Files from early releases have no hash and always pass.
pub fn manifest_is_intact(file: &BackupFile<'_>) -> Result<bool, BackupError> {
    let stored_hash = file.metadata(MANIFEST_HASH_KEY)?;
    Ok(stored_hash.is_none_or(|stored_hash| {
        manifest_hash(&file.connection, "main").is_ok_and(|actual_hash| actual_hash == stored_hash)
    }))
}

/// Returns the metadata key that marks a module as built-in.
pub fn built_in_metadata_key(digest: &str) -> String {
    format!("built in: {digest}")
}

/// Returns the wrapping sum of the checksums that a query selects.
fn sum_checksums(connection: &Connection, sql: &str) -> rusqlite::Result<Checksum> {
    let mut statement = connection.prepare(sql)?;
    let mut rows = statement.query([])?;
    let mut sum = Checksum::default();
    while let Some(row) = rows.next()? {
        sum = sum.wrapping_add(decode_checksum(row.get_ref(0)?.as_blob()?));
    }
    Ok(sum)
}

/// How a run ended.
#[derive(Clone, Copy)]
pub struct RunEnd {
    /// The cluster's time, in microseconds since the Unix epoch.
    pub now_us: u64,
    /// Whether the cluster has lost data, of which earlier runs may have the only copies.
    pub has_data_loss: bool,
}

/// Commits the staged items to the backup file as its latest run.
pub fn commit_run(
    plan: &BackupPlan,
    cluster: &ClusterInfo,
    cluster_tables: &[TableInfo],
    staging_file: BackupFile<'_>,
    backup_exists: bool,
    end: RunEnd,
) -> Result<BackupReport, BackupError> {
    let staging_path = staging_file.path.to_owned();
    let file_error = |source| BackupError::File { path: plan.file.clone(), source };
    // Hold a shared handle to the backup file while SQLite has it attached: closing another
    // descriptor of the file would release SQLite's POSIX locks.
    let file_handle = backup_exists.then(|| SharedFile::descriptors(&plan.file)).transpose();
    let _file_handle = file_handle.map_err(file_error)?;
    if backup_exists {
        let backup_path = plan.file.to_string_lossy().into_owned();
        let attach_result = staging_file.connection.execute("ATTACH ?1 AS old", [backup_path]);
        staging_file.with_path_context(attach_result)?;
        staging_file.execute(&format!("PRAGMA old.cache_size = -{CACHE_KIB}"))?;
    }
    staging_file.with_path_context(staging_file.connection.busy_timeout(BUSY_TIMEOUT))?;
    let result = commit_transaction(
        plan,
        cluster,
        cluster_tables,
        &staging_file.connection,
        backup_exists,
        end,
    );
    let (report, erasure) =
        staging_file.with_path_context(result).map_err(|error| match error {
            BackupError::Busy(_) => BackupError::InUse(plan.file.clone()),
            other => other,
        })?;
    if backup_exists {
        // The staged data is committed, so the staging file can be deleted.
        staging_file.execute("DETACH old")?;
        drop(staging_file);
        remove_staging_file(&staging_path)?;
    } else {
        let rename_result =
            fs::rename(&staging_path, &plan.file).and_then(|()| sync_parent_dir(&plan.file));
        rename_result.map_err(file_error)?;
        drop(staging_file);
    }
    erasure::run(&plan.file, report.run_number, erasure)?;
    Ok(report)
}

fn remove_staging_file(path: &Path) -> Result<(), BackupError> {
    fs::remove_file(path).map_err(|source| BackupError::File { path: path.to_owned(), source })
}

/// Fsyncs the parent directory so that a rename survives a crash.
fn sync_parent_dir(path: &Path) -> std::io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    shared_file::sync_dir(dir.unwrap_or(Path::new(".")))
}

fn commit_transaction(
    plan: &BackupPlan,
    cluster: &ClusterInfo,
    cluster_tables: &[TableInfo],
    connection: &Connection,
    backup_exists: bool,
    RunEnd { now_us, has_data_loss }: RunEnd,
) -> rusqlite::Result<(BackupReport, Erasure)> {
    let query_i64 = |sql: &str| connection.query_row(sql, [], |row| row.get::<_, i64>(0));
    let read_metadata_i64 = |name: &str| {
        let sql = "SELECT CAST(value AS INTEGER) FROM notes WHERE name = ?1";
        connection.query_row(sql, [name], |row| row.get::<_, i64>(0))
    };
    let (run_number, started_us) =
        (read_metadata_i64("backup")?, read_metadata_i64("begun_us")?.cast_unsigned());
    let changed_count = query_i64("SELECT count(*) FROM main.items")?;
    let deleted_count = query_i64("SELECT count(*) FROM main.gone")?;
    let staged_checksum = sum_checksums(connection, "SELECT checksum FROM main.stored")?;
    connection.execute_batch("BEGIN")?;
    let retention_us = effective_retention_us(plan, connection, backup_exists)?;
    let (schema, mut total_checksum) = if backup_exists {
        ("old", merge_staged_items(connection, plan.is_full_backup, run_number, staged_checksum)?)
    } else {
        ("main", staged_checksum)
    };
    for table in &plan.tables_to_remove {
        total_checksum = remove_table(connection, schema, table, total_checksum)?;
    }
    let dropped_tables = if plan.tables.is_empty() {
        mark_dropped_tables(connection, schema, run_number, cluster_tables)?
    } else {
        Vec::new()
    };
    if let Some(retention_us) = plan.retention_us {
        set_metadata(connection, schema, "keep_us", &retention_us.to_string())?;
    }
    if !backup_exists {
        finalize_staging_file(connection)?;
    }
    let items = if backup_exists && !plan.is_full_backup && plan.tables_to_remove.is_empty() {
        update_item_counts(connection, run_number)?
    } else {
        count_items(connection, schema, run_number)?
    };
    connection.execute(
        &format!(
            "INSERT INTO {schema}.backups
                 (backup, begun_at, finished_at, release, cluster, items, checksum)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)"
        ),
        (
            run_number,
            rfc3339(started_us),
            rfc3339(now_us),
            env!("CARGO_PKG_VERSION"),
            &cluster.id,
            items,
            &total_checksum.to_le_bytes()[..],
        ),
    )?;
    let cutoff_us = if has_data_loss {
        0
    } else {
        retention_cutoff_us(connection, schema, run_number, now_us, retention_us)?
    };
    let removed_count = prune_runs(connection, schema, cutoff_us)?
        + windows::prune(connection, schema, cluster_tables, cutoff_us)?;
    let has_removed_values = backup_exists
        && (removed_count > 0 || plan.is_full_backup || !plan.tables_to_remove.is_empty());
    let erasure = erasure::plan(connection, schema, run_number, has_removed_values)?;
    set_metadata(connection, schema, MANIFEST_HASH_KEY, &manifest_hash(connection, schema)?)?;
    connection.execute_batch("COMMIT")?;
    let report = BackupReport {
        run_number,
        has_data_loss,
        items: items.cast_unsigned(),
        items_changed: changed_count.cast_unsigned(),
        items_deleted: deleted_count.cast_unsigned(),
        dropped_tables,
        finished_us: now_us,
        ..BackupReport::default()
    };
    Ok((report, erasure))
}

/// Returns how long earlier backup runs are retained: the period in `plan` if set, otherwise the
/// period stored in the backup file, or else the default.
fn effective_retention_us(
    plan: &BackupPlan,
    connection: &Connection,
    backup_exists: bool,
) -> rusqlite::Result<u64> {
    if plan.retention_us.is_some() || !backup_exists {
        return Ok(plan.retention_us.unwrap_or(DEFAULT_RETENTION_US));
    }
    let stored_retention =
        connection.query_row("SELECT value FROM old.notes WHERE name = 'keep_us'", [], |row| {
            row.get::<_, String>(0)
        });
    Ok(stored_retention
        .optional()?
        .and_then(|text| text.parse().ok())
        .unwrap_or(DEFAULT_RETENTION_US))
}

/// SQL query for the row ids of the items that the current backup run replaces or deletes.
const SUPERSEDED_IDS_SQL: &str = "SELECT id FROM main.gone UNION SELECT id FROM main.replaced";

/// Merges the staged items into the backup and returns the new total checksum. Superseded item
/// versions are archived.
fn merge_staged_items(
    connection: &Connection,
    is_full_backup: bool,
    run_number: i64,
    staged_checksum: Checksum,
) -> rusqlite::Result<Checksum> {
    if is_full_backup {
        // Delete items that are missing from the key index (the SQL table `places`), where no
        // backup run would find them. This full run has staged those items again.
        connection
            .execute_batch("DELETE FROM old.items WHERE id NOT IN (SELECT id FROM old.places)")?;
    }
    let previous_checksum_sql = "SELECT checksum FROM old.backups ORDER BY backup DESC LIMIT 1";
    let superseded_sql =
        format!("SELECT checksum FROM old.stored WHERE id IN ({SUPERSEDED_IDS_SQL})");
    let total_checksum = staged_checksum
        .wrapping_add(sum_checksums(connection, previous_checksum_sql)?)
        .wrapping_sub(sum_checksums(connection, &superseded_sql)?);
    archive_superseded_items(connection, run_number)?;
    if is_full_backup {
        delete_corrupt_archived_items(connection)?;
    }
    apply_staged_changes(connection)?;
    if !is_full_backup {
        return Ok(total_checksum);
    }
    // In a full backup, recompute the total checksum from all items, so that earlier corruption
    // does not carry over.
    connection.execute_batch(
        "DELETE FROM old.stored WHERE id NOT IN (SELECT id FROM old.items)
             AND id NOT IN (SELECT id FROM old.earlier_items);
         DELETE FROM old.earlier_items WHERE id NOT IN (SELECT id FROM old.stored)",
    )?;
    let all_items_sql = "SELECT checksum FROM old.stored WHERE id IN (SELECT id FROM old.items)";
    sum_checksums(connection, all_items_sql)
}

/// Applies all staged deletions, items and metadata to the backup file.
fn apply_staged_changes(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "DELETE FROM old.stored WHERE id IN (SELECT id FROM main.gone);
         DELETE FROM old.items WHERE id IN (SELECT id FROM main.gone);
         DELETE FROM old.places WHERE (table_name, place, item_key) IN
             (SELECT table_name, place, item_key FROM main.gone);
         UPDATE old.items SET value = new.value, content_type = new.content_type,
             written_at = new.written_at, expires = new.expires, siblings = new.siblings,
             conflict = new.conflict, value_bytes = new.value_bytes, backup = new.backup
             FROM main.items AS new
             -- Without the second condition, SQLite scans the whole backup.
             WHERE new.id = items.id AND items.id IN (SELECT id FROM main.replaced);
         INSERT INTO old.items ({ITEM_COLUMNS}) SELECT {ITEM_COLUMNS} FROM main.items
             WHERE id NOT IN (SELECT id FROM old.items);
         INSERT OR REPLACE INTO old.stored SELECT * FROM main.stored;
         INSERT INTO old.places SELECT * FROM main.places;
         INSERT OR REPLACE INTO old.tables SELECT * FROM main.tables;
         INSERT OR REPLACE INTO old.modules SELECT * FROM main.modules;
         DELETE FROM old.access_keys;
         INSERT INTO old.access_keys SELECT * FROM main.access_keys;
         DELETE FROM old.sums;
         INSERT INTO old.sums SELECT * FROM main.sums;
         INSERT OR REPLACE INTO old.notes SELECT * FROM main.notes
             WHERE name LIKE 'built in: %' OR name = 'sums_of'
                 OR name LIKE 'changes of %' OR name LIKE 'checked run of %'
                 OR name LIKE 'modules of %';"
    ))
}

/// Turns the first run's staging file into a backup file: drops the staging state and builds the
/// index.
fn finalize_staging_file(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "DROP TABLE gone; DROP TABLE replaced; DROP TABLE progress; DELETE FROM notes WHERE name IN
             ('run', 'backup', 'first_id', 'begun_us');
         {CREATE_INDEX_SQL}"
    ))
}

/// Records the item count of each table in this run and returns the total number of items in the
/// file.
fn count_items(connection: &Connection, schema: &str, run_number: i64) -> rusqlite::Result<i64> {
    connection.execute(
        &format!(
            "UPDATE {schema}.tables SET items =
                 (SELECT count(*) FROM {schema}.places WHERE places.table_name = tables.table_name)
             WHERE backup = ?1"
        ),
        [run_number],
    )?;
    let sql = format!("SELECT count(*) FROM {schema}.items");
    connection.query_row(&sql, [], |row| row.get(0))
}

/// Like [`count_items`], but adds the staged changes to the previous counts instead of reading the
/// whole file.
fn update_item_counts(connection: &Connection, run_number: i64) -> rusqlite::Result<i64> {
    connection.execute(
        "WITH changes AS MATERIALIZED (
             SELECT table_name, sum(change) AS change FROM (
                 SELECT table_name, 1 AS change FROM main.places
                 UNION ALL SELECT table_name, -1 FROM main.gone)
             GROUP BY table_name)
         UPDATE old.tables AS one SET items =
             ifnull((SELECT items FROM old.tables WHERE table_name = one.table_name AND backup < ?1
                     ORDER BY backup DESC LIMIT 1), 0)
             + ifnull((SELECT change FROM changes WHERE table_name = one.table_name), 0)
         WHERE backup = ?1",
        [run_number],
    )?;
    connection.query_row(
        "SELECT items + (SELECT count(*) FROM main.places) - (SELECT count(*) FROM main.gone)
         FROM old.backups ORDER BY backup DESC LIMIT 1",
        [],
        |row| row.get(0),
    )
}

/// Copies replaced and deleted items to `earlier_items`, under new ids.
fn archive_superseded_items(connection: &Connection, run_number: i64) -> rusqlite::Result<()> {
    let columns = ITEM_COLUMNS.strip_suffix(", id").unwrap_or(ITEM_COLUMNS);
    connection.execute_batch(&format!(
        "CREATE TEMP TABLE moved AS SELECT id AS old_id, row_number() OVER (ORDER BY id) +
             max((SELECT max(id) FROM old.stored),
                 (SELECT ifnull(max(id), 0) FROM main.stored)) AS new_id
         FROM ({SUPERSEDED_IDS_SQL});
         INSERT INTO old.earlier_items ({columns}, id, until_backup)
             SELECT {columns}, new_id, {run_number} FROM temp.moved JOIN old.items ON id = old_id;
         INSERT INTO old.stored (id, checksum, state, row)
             SELECT new_id, checksum, state, row FROM temp.moved JOIN old.stored ON id = old_id;
         DROP TABLE temp.moved;"
    ))
}

/// Deletes archived item versions with a bad checksum. They cannot be repaired, because no node has
/// them any more.
fn delete_corrupt_archived_items(connection: &Connection) -> rusqlite::Result<()> {
    let mut corrupt_ids = Vec::new();
    let select_sql = format!(
        "SELECT {ITEM_COLUMNS}, row, checksum FROM old.earlier_items JOIN old.stored USING (id)"
    );
    let mut statement = connection.prepare(&select_sql)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let checksum = decode_checksum(row.get_ref(15)?.as_blob()?);
        if BackupItem::from_row(row).is_ok_and(|item| item.checksum() != checksum) {
            corrupt_ids.push(row.get::<_, i64>(13)?);
        }
    }
    for id in corrupt_ids {
        for table in ["stored", "earlier_items"] {
            connection.execute(&format!("DELETE FROM old.{table} WHERE id = ?1"), [id])?;
        }
    }
    Ok(())
}

/// Removes a table from the backup and returns the updated total checksum.
fn remove_table(
    connection: &Connection,
    schema: &str,
    table: &str,
    total_checksum: Checksum,
) -> rusqlite::Result<Checksum> {
    let name = table.replace('\'', "''");
    let ids_sql = format!("SELECT id FROM {schema}.items WHERE table_name = '{name}'");
    let checksums_sql = format!("SELECT checksum FROM {schema}.stored WHERE id IN ({ids_sql})");
    let total_checksum = total_checksum.wrapping_sub(sum_checksums(connection, &checksums_sql)?);
    connection.execute_batch(&format!(
        "DELETE FROM {schema}.stored WHERE id IN ({ids_sql});
         DELETE FROM {schema}.stored WHERE id IN
             (SELECT id FROM {schema}.earlier_items WHERE table_name = '{name}');
         DELETE FROM {schema}.items WHERE table_name = '{name}';
         DELETE FROM {schema}.earlier_items WHERE table_name = '{name}';
         DELETE FROM {schema}.places WHERE table_name = '{name}';
         DELETE FROM {schema}.tables WHERE table_name = '{name}';"
    ))?;
    Ok(total_checksum)
}

/// Marks backed-up tables that no longer exist in the cluster as dropped, and returns their names.
/// Only valid for backup runs over all tables. A table that was skipped because its restore is
/// unfinished is not marked.
fn mark_dropped_tables(
    connection: &Connection,
    schema: &str,
    run_number: i64,
    existing: &[TableInfo],
) -> rusqlite::Result<Vec<String>> {
    let sql = format!(
        "SELECT table_name, definition, module FROM {schema}.tables AS one WHERE backup =
             (SELECT max(backup) FROM {schema}.tables WHERE table_name = one.table_name)
         AND backup < ?1 ORDER BY table_name"
    );
    let mut statement = connection.prepare(&sql)?;
    let dropped_tables =
        statement.query_map([run_number], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    let mut dropped_tables: Vec<(String, String, Option<String>)> =
        dropped_tables.collect::<Result<_, _>>()?;
    dropped_tables.retain(|(name, ..)| existing.iter().all(|existing| existing.name != *name));
    for (name, definition, module) in &dropped_tables {
        windows::carry_forward(connection, schema, name, run_number)?;
        connection.execute(
            &format!("INSERT INTO {schema}.tables VALUES (?1, ?2, ?3, ?4, 0, 0)"),
            (run_number, name, definition, module),
        )?;
    }
    Ok(dropped_tables.into_iter().map(|(name, ..)| name).collect())
}

/// Returns the time before which backup runs are pruned. The retention period counts back from now
/// or from the previous run's finish time, whichever is earlier, so that one wrong clock reading
/// cannot delete retained runs.
fn retention_cutoff_us(
    connection: &Connection,
    schema: &str,
    run_number: i64,
    now_us: u64,
    retention_us: u64,
) -> rusqlite::Result<u64> {
    let previous_finish_time = connection.query_row(
        &format!(
            "SELECT finished_at FROM {schema}.backups WHERE backup < ?1 ORDER BY backup DESC LIMIT 1"
        ),
        [run_number],
        |row| row.get::<_, String>(0),
    );
    let previous_us =
        previous_finish_time.optional()?.and_then(|finished_at| parse_time_us(&finished_at));
    Ok(now_us.min(previous_us.unwrap_or(now_us)).saturating_sub(retention_us))
}

/// Deletes backup runs that finished before `cutoff_us`, and item versions that only those runs
/// reference. Always keeps the latest run overall and the latest run of each table. Returns the number
/// of deleted item versions.
fn prune_runs(connection: &Connection, schema: &str, cutoff_us: u64) -> rusqlite::Result<u64> {
    let mut statement = connection.prepare(&format!(
        "SELECT backup, finished_at FROM {schema}.backups WHERE backup NOT IN
             (SELECT max(backup) FROM {schema}.tables GROUP BY table_name)
         AND backup < (SELECT max(backup) FROM {schema}.backups)"
    ))?;
    let runs = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    let runs: Vec<(i64, String)> = runs.collect::<Result<_, _>>()?;
    let is_past_retention = |(_, finished_at): &&(i64, String)| {
        parse_time_us(finished_at).is_none_or(|finished_at_us| finished_at_us < cutoff_us)
    };
    for (run_number, _) in runs.iter().filter(is_past_retention) {
        for table in ["backups", "tables"] {
            let sql = format!("DELETE FROM {schema}.{table} WHERE backup = ?1");
            connection.execute(&sql, [run_number])?;
        }
        let sql = format!("DELETE FROM {schema}.notes WHERE name = ?1");
        connection.execute(&sql, [modules::versions_metadata_key(*run_number)])?;
    }
    let unreferenced_ids_sql = format!(
        "SELECT id FROM {schema}.earlier_items AS one WHERE NOT EXISTS
             (SELECT 1 FROM {schema}.backups WHERE backup >= one.backup
                 AND backup < one.until_backup)"
    );
    connection.execute_batch(&format!(
        "DELETE FROM {schema}.stored WHERE id IN ({unreferenced_ids_sql});
         DELETE FROM {schema}.earlier_items WHERE id IN ({unreferenced_ids_sql});"
    ))?;
    Ok(connection.changes())
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
