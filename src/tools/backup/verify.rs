//! Verifies the integrity of a backup file without contacting a cluster.
//!
//! Guarantees:
//! - Every item is checked, including archived versions from earlier runs.
//! - Corrupt items are reported by table and key, even if SQLite cannot read their rows.
//! - CRDT values are recomputed with the module stored in the file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::format::backup_stream;
use rusqlite::{OptionalExtension, Row};

use crate::cluster_client::parse_definition;
use crate::commit::{
    TableBackup, built_in_metadata_key, decode_checksum, latest_run, manifest_is_intact,
    table_backup_as_of,
};
use crate::file::{BackupFile, ITEM_COLUMNS};
use crate::item::{BackupItem, Checksum, TextOrBytes, item_name, parse_time_us};
use crate::resolver::{ModuleCache, ReconcilerModule, ValueResolver};
use crate::validation::RestoreValidator;
use crate::{BackupError, Progress, ProgressCallback};

/// Number of row ids fetched per query.
const ID_BATCH_SIZE: i64 = 500;
/// Maximum number of corrupt items listed by name. Any more are only counted.
pub const MAX_LISTED_CORRUPT_ITEMS: usize = 1_000;

/// Result of verifying a backup file.
#[derive(Clone, Debug, Default)]
pub struct VerifyReport {
    /// Number of items in the latest backup run.
    pub item_count: u64,
    pub archived_item_count: u64,
    pub table_count: u64,
    pub run_count: u64,
    pub finished_at: String,
    pub finished_us: u64,
    /// Name of the table with the oldest backup, ignoring dropped tables, and that backup's start
    /// time in microseconds since the Unix epoch.
    pub stalest_table: Option<(String, u64)>,
    /// Names of the corrupt items, with the reasons.
    pub corrupt_items: Vec<(String, String)>,
    pub corrupt_count: u64,
}

impl VerifyReport {
    fn record_corruption(&mut self, name: String, reason: String) {
        self.corrupt_count += 1;
        if self.corrupt_items.len() < MAX_LISTED_CORRUPT_ITEMS {
            self.corrupt_items.push((name, reason));
        }
    }
}

/// Lazily created value resolvers, by table name.
#[derive(Default)]
struct ResolverCache {
    by_table: BTreeMap<String, Option<ValueResolver>>,
    /// Digests of the modules that failed their integrity check.
    corrupt_modules: BTreeSet<String>,
    /// Tables whose definition or reconciler module could not be loaded, each with the error
    /// message.
    unusable_tables: Vec<(String, String)>,
    module_cache: ModuleCache,
}

/// An item row read from the backup file, after checksum verification.
pub enum CheckedRow {
    Intact(Box<StoredItem>),
    Corrupt {
        name: String,
        reason: String,
        /// The backup run in which the item was replaced or deleted, if known.
        superseded_by_run: Option<i64>,
    },
}

/// An item version and the range of backup runs that contain it.
pub struct StoredItem {
    pub item: BackupItem,
    checksum: Checksum,
    /// The number of the backup run that first stored this item version.
    first_run: i64,
    superseded_by_run: Option<i64>,
}

impl StoredItem {
    /// Returns true if this item version was current at the end of the given backup run.
    pub fn existed_in_run(&self, run_number: i64) -> bool {
        self.first_run <= run_number
            && self.superseded_by_run.is_none_or(|superseded_by_run| superseded_by_run > run_number)
    }
}

/// Verifies a backup file and reports all corruption found.
pub fn verify(path: &Path, on_progress: ProgressCallback<'_>) -> Result<VerifyReport, BackupError> {
    let file = BackupFile::open(path, false)?;
    let (latest_run_number, expected_checksum) =
        latest_run(&file)?.ok_or_else(|| BackupError::NoCompleteBackup(path.to_owned()))?;
    let mut report = VerifyReport::default();
    check_sqlite_integrity(&file, &mut report)?;
    let mut resolvers = ResolverCache {
        corrupt_modules: check_manifest(&file, &mut report)?,
        ..ResolverCache::default()
    };
    let expected_item_count = summarize_runs(&file, latest_run_number, &mut report)?;
    let tables = tables_as_of(&file, i64::MAX)?;
    for (name, table_backup) in &tables {
        if let Err(error) = parse_definition(&table_backup.settings()) {
            report.record_corruption(name.clone(), error.to_string());
        }
    }
    let mut validator = RestoreValidator::new(&tables);
    let mut total_checksum = Checksum::default();
    let mut progress = Progress::default();
    for_each_row(&file, None, &mut |checked_row| {
        match checked_row {
            CheckedRow::Corrupt { name, reason, .. } => report.record_corruption(name, reason),
            CheckedRow::Intact(stored_item) => {
                let item = &stored_item.item;
                progress.stage.clone_from(&item.table);
                match stored_item.superseded_by_run {
                    Some(_) => report.archived_item_count += 1,
                    None => {
                        report.item_count += 1;
                        total_checksum = total_checksum.wrapping_add(stored_item.checksum);
                        let validation_error = validator.check_item(item).map(str::to_owned);
                        if let Some(reason) = validation_error
                            .or_else(|| check_resolved_value(&file, &mut resolvers, item))
                        {
                            report.record_corruption(item.name(), reason);
                        }
                    }
                }
            }
        }
        progress.items += 1;
        if progress.items.is_multiple_of(ID_BATCH_SIZE.cast_unsigned()) {
            on_progress(&progress);
        }
        Ok(())
    })?;
    for (table, reason) in std::mem::take(&mut resolvers.unusable_tables) {
        report.record_corruption(table, reason);
    }
    if report.corrupt_count == 0 {
        for (table, reason) in validator.count_mismatches() {
            report.record_corruption(table, reason);
        }
    }
    check_orphans(&file, &mut report)?;
    let totals_match = report.item_count == expected_item_count.cast_unsigned()
        && total_checksum == expected_checksum;
    let row_count = query_i64(&file, "SELECT count(*) FROM items")?.cast_unsigned();
    if report.corrupt_count == 0 && (!totals_match || row_count != report.item_count) {
        let reason = format!(
            "its {row_count} items do not match the {expected_item_count} items of the newest backup"
        );
        report.record_corruption("the file".to_owned(), reason);
    }
    Ok(report)
}

/// Runs a query that returns a single integer.
fn query_i64(file: &BackupFile<'_>, sql: &str) -> Result<i64, BackupError> {
    file.with_path_context(file.connection.query_row(sql, [], |row| row.get(0)))
}

/// Adds run and table statistics to the report and returns the item count of the latest run.
fn summarize_runs(
    file: &BackupFile<'_>,
    latest_run_number: i64,
    report: &mut VerifyReport,
) -> Result<i64, BackupError> {
    report.run_count = query_i64(file, "SELECT count(*) FROM backups")?.cast_unsigned();
    let table_count = query_i64(file, "SELECT count(DISTINCT table_name) FROM tables")?;
    report.table_count = table_count.cast_unsigned();
    let latest_run_row = file.connection.query_row(
        "SELECT finished_at, items FROM backups WHERE backup = ?1",
        [latest_run_number],
        |row| Ok((row.get(0)?, row.get(1)?)),
    );
    let (finished_at, item_count): (String, i64) = file.with_path_context(latest_run_row)?;
    report.finished_us = parse_time_us(&finished_at).unwrap_or_default();
    report.finished_at = finished_at;
    let stalest_table_row = file.connection.query_row(
        "SELECT table_name, begun_at FROM tables AS one JOIN backups USING (backup)
         WHERE owners_read > 0
             AND backup = (SELECT max(backup) FROM tables WHERE table_name = one.table_name)
         ORDER BY backup LIMIT 1",
        [],
        |row| Ok((row.get(0)?, row.get::<_, String>(1)?)),
    );
    let stalest_table_row = file.with_path_context(stalest_table_row.optional())?;
    report.stalest_table = stalest_table_row
        .map(|(table, started_at)| (table, parse_time_us(&started_at).unwrap_or_default()));
    Ok(item_count)
}

/// Reports items that are missing from the item key index, and archived item versions that have no
/// row in the SQL table `stored`.
fn check_orphans(file: &BackupFile<'_>, report: &mut VerifyReport) -> Result<(), BackupError> {
    let unindexed = "SELECT count(*) FROM items WHERE id NOT IN (SELECT id FROM places)";
    let unindexed = query_i64(file, unindexed)?;
    if unindexed > 0 {
        let reason =
            format!("{unindexed} of its items are missing from the index that the next run uses");
        report.record_corruption("the file".to_owned(), reason);
    }
    let orphaned = "SELECT count(*) FROM earlier_items WHERE id NOT IN (SELECT id FROM stored)";
    let orphaned = query_i64(file, orphaned)?;
    if orphaned > 0 {
        let reason = format!("{orphaned} of its earlier items cannot be restored");
        report.record_corruption("the file".to_owned(), reason);
    }
    Ok(())
}

/// Returns every table in the file, with its metadata as of run number `backup`.
pub fn tables_as_of(
    file: &BackupFile<'_>,
    backup: i64,
) -> Result<Vec<(String, TableBackup)>, BackupError> {
    let names = || -> rusqlite::Result<Vec<String>> {
        let sql = "SELECT DISTINCT table_name FROM tables WHERE backup <= ?1 ORDER BY table_name";
        let mut names = file.connection.prepare(sql)?;
        names.query_map([backup], |row| row.get(0))?.collect()
    };
    let mut tables = Vec::new();
    for name in file.with_path_context(names())? {
        let table_backup = table_backup_as_of(file, &name, backup)?;
        tables.extend(table_backup.map(|table_backup| (name, table_backup)));
    }
    Ok(tables)
}

/// Verifies the hash of the backup's metadata and the digest of each WASM module. Returns the
/// digests of the corrupt modules.
fn check_manifest(
    file: &BackupFile<'_>,
    report: &mut VerifyReport,
) -> Result<BTreeSet<String>, BackupError> {
    if !manifest_is_intact(file)? {
        let reason = "the metadata (runs, tables, modules or access keys) was changed";
        report.record_corruption("the file".to_owned(), reason.to_owned());
    }
    let mut corrupt_modules = BTreeSet::new();
    let digests = || -> rusqlite::Result<Vec<String>> {
        let mut digests = file.connection.prepare("SELECT digest FROM modules")?;
        digests.query_map([], |row| row.get(0))?.collect()
    };
    for digest in file.with_path_context(digests())? {
        if let Err(error) = load_module(file, &digest) {
            report.record_corruption(format!("module {digest}"), error.to_string());
            corrupt_modules.insert(digest);
        }
    }
    Ok(corrupt_modules)
}

/// Runs `PRAGMA integrity_check` and reports its findings.
fn check_sqlite_integrity(
    file: &BackupFile<'_>,
    report: &mut VerifyReport,
) -> Result<(), BackupError> {
    let run_check = || -> rusqlite::Result<Vec<String>> {
        let mut check_statement = file.connection.prepare("PRAGMA integrity_check(8)")?;
        check_statement.query_map([], |row| row.get(0))?.collect()
    };
    let messages = match run_check() {
        Ok(messages) => messages,
        Err(error) => vec![error.to_string()],
    };
    for reason in messages.into_iter().filter(|messages| messages != "ok") {
        report.record_corruption("the file".to_owned(), reason.replace('\n', " "));
    }
    Ok(())
}

/// Resolves an item's stored siblings again and compares the result with the stored value. Returns
/// a description of the problem, or `None` if there is none.
fn check_resolved_value(
    file: &BackupFile<'_>,
    resolvers: &mut ResolverCache,
    item: &BackupItem,
) -> Option<String> {
    let encoded_siblings = item.encoded_siblings.as_ref()?;
    let key = item.key();
    let (sibling_set, state_hash) = match backup_stream::decode_row(&key, encoded_siblings) {
        Ok(decoded_row) => decoded_row,
        Err(corruption) => return Some(corruption.to_string()),
    };
    if !resolvers.by_table.contains_key(&item.table) {
        // If the table's value resolver cannot be created, record the error and continue, so that
        // the other tables are still checked.
        let resolver = create_table_resolver(
            file,
            &item.table,
            &resolvers.corrupt_modules,
            &mut resolvers.module_cache,
        );
        let resolver = resolver.unwrap_or_else(|error| {
            let reason = error.to_string();
            resolvers.unusable_tables.push((item.table.clone(), reason));
            None
        });
        resolvers.by_table.insert(item.table.clone(), resolver);
    }
    let recomputed_item =
        resolvers.by_table.get(&item.table)?.as_ref()?.backup_item(&key, state_hash, sibling_set);
    (recomputed_item.value != item.value)
        .then(|| "the module now returns a different value".to_owned())
}

/// Creates a resolver from a table's latest definition and module. Returns `None` if the table is
/// unknown or its module is corrupt.
fn create_table_resolver(
    file: &BackupFile<'_>,
    table: &str,
    corrupt_modules: &BTreeSet<String>,
    module_cache: &mut ModuleCache,
) -> Result<Option<ValueResolver>, BackupError> {
    let table_backup = table_backup_as_of(file, table, i64::MAX)?;
    let is_corrupt = |table_backup: &TableBackup| {
        let module = table_backup.module.as_ref();
        module.is_some_and(|digest| corrupt_modules.contains(digest))
    };
    let Some(table_backup) = table_backup.filter(|table_backup| !is_corrupt(table_backup)) else {
        return Ok(None);
    };
    let json = serde_json::from_str(&table_backup.definition).unwrap_or_default();
    let module = table_backup.module.map(|digest| load_module(file, &digest)).transpose()?;
    let resolver = ValueResolver::new(
        table,
        parse_definition(&json)?,
        module.flatten().as_ref(),
        module_cache,
    )?;
    Ok(Some(resolver))
}

/// Loads a module from the backup and verifies its digest. Returns `None` if the file does not have
/// it.
pub fn load_module(
    file: &BackupFile<'_>,
    digest: &str,
) -> Result<Option<ReconcilerModule>, BackupError> {
    let is_built_in = file.metadata(&built_in_metadata_key(digest))?.is_some();
    let result = file.connection.query_row(
        "SELECT name, module FROM modules WHERE digest = ?1",
        [digest],
        |row| {
            Ok(ReconcilerModule {
                name: row.get(0)?,
                digest: digest.to_owned(),
                bytes: row.get(1)?,
                built_in: is_built_in,
                // Placeholder: whether the module is a data type is determined later, when the
                // module is compiled.
                is_data_type: false,
            })
        },
    );
    let result: Option<ReconcilerModule> = file.with_path_context(result.optional())?;
    match result {
        Some(module) if Digest::of(&module.bytes).to_string() != module.digest => {
            Err(BackupError::Corrupt(format!(
                "the module {} ({digest}) is damaged in the file",
                module.name
            )))
        }
        result => Ok(result),
    }
}

/// Calls `visit` for each item row of the file or of one table, including corrupt rows. Reads one
/// row at a time to bound memory, since a single item can be very large.
pub fn for_each_row(
    file: &BackupFile<'_>,
    table: Option<&str>,
    visit: &mut dyn FnMut(CheckedRow) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let sql_tables: &[&str] = match table {
        Some(_) => &["items", "earlier_items"],
        None => &["stored"],
    };
    for sql_table in sql_tables {
        let mut cursor = 0;
        loop {
            let ids = file.with_path_context(next_row_ids(file, sql_table, table, cursor))?;
            let Some(&last_id) = ids.last() else {
                break;
            };
            for id in ids {
                visit(match read_by_id(file, id) {
                    Ok(Some(result)) => result,
                    Ok(None) => unreadable_row(file, id, "the stored row is missing"),
                    Err(error) => unreadable_row(file, id, &error.to_string()),
                })?;
            }
            cursor = last_id;
        }
    }
    if table.is_some() {
        return Ok(());
    }
    // Find item rows that are missing from the file by using the key index (the SQL table
    // `places`), which has a second copy of each item key.
    let missing_ids = || -> rusqlite::Result<Vec<i64>> {
        let missing_ids = "SELECT id FROM places WHERE id NOT IN (SELECT id FROM stored) LIMIT ?1";
        let mut missing_ids = file.connection.prepare(missing_ids)?;
        missing_ids.query_map([MAX_LISTED_CORRUPT_ITEMS as i64], |row| row.get(0))?.collect()
    };
    for id in file.with_path_context(missing_ids())? {
        visit(unreadable_row(file, id, "the item is missing from the file"))?;
    }
    Ok(())
}

/// Returns the next batch of row ids from `sql_table`, optionally only for the items of `table`.
fn next_row_ids(
    file: &BackupFile<'_>,
    sql_table: &str,
    table: Option<&str>,
    after_id: i64,
) -> rusqlite::Result<Vec<i64>> {
    let table_filter_sql = match table {
        Some(_) => "AND table_name = ?3",
        None => "AND ?3 IS NULL",
    };
    let query =
        format!("SELECT id FROM {sql_table} WHERE id > ?1 {table_filter_sql} ORDER BY id LIMIT ?2");
    let mut query = file.connection.prepare_cached(&query)?;
    query.query_map((after_id, ID_BATCH_SIZE, table), |row| row.get(0))?.collect()
}

/// Reads a current or archived item by row id. Returns `None` if the row does not exist.
fn read_by_id(file: &BackupFile<'_>, id: i64) -> rusqlite::Result<Option<CheckedRow>> {
    for (sql_table, until_column) in [("items", "NULL"), ("earlier_items", "until_backup")] {
        let mut select_item = file.connection.prepare_cached(&format!(
            "SELECT {ITEM_COLUMNS}, row, checksum, {until_column} FROM {sql_table} JOIN stored USING (id)
             WHERE id = ?1"
        ))?;
        let result = select_item.query_row([id], parse_row).optional()?;
        if result.is_some() {
            return Ok(result);
        }
    }
    Ok(None)
}

/// Reads all backed-up items that have the given partition key, including archived item versions.
pub fn read_partition_key(
    file: &BackupFile<'_>,
    table: &str,
    partition_key: &[u8],
) -> Result<Vec<CheckedRow>, BackupError> {
    let key = TextOrBytes::new(partition_key.to_vec());
    let (text, bytes) = match &key {
        TextOrBytes::Text(text) => (Some(text), None),
        TextOrBytes::Bytes(bytes) => (None, Some(bytes)),
    };
    let select_from = |sql_table: &str, until_column: &str| {
        format!(
            "SELECT {ITEM_COLUMNS}, row, checksum, {until_column} FROM {sql_table} JOIN stored USING (id)
             WHERE partition_key IS ?1 AND table_name = ?2 AND partition_key_bytes IS ?3"
        )
    };
    let (current_sql, archived_sql) =
        (select_from("items", "NULL"), select_from("earlier_items", "until_backup"));
    let query = || -> rusqlite::Result<Vec<CheckedRow>> {
        let select =
            format!("{current_sql} UNION ALL {archived_sql} ORDER BY sort_key, sort_key_bytes");
        let mut select = file.connection.prepare(&select)?;
        select.query_map((text, table, bytes), parse_row)?.collect()
    };
    file.with_path_context(query())
}

fn parse_row(row: &Row<'_>) -> rusqlite::Result<CheckedRow> {
    let item = BackupItem::from_row(row)?;
    let checksum = decode_checksum(&row.get::<_, Vec<u8>>(15)?);
    Ok(if item.checksum() == checksum {
        CheckedRow::Intact(Box::new(StoredItem {
            item,
            checksum,
            first_run: row.get(12)?,
            superseded_by_run: row.get(16)?,
        }))
    } else {
        CheckedRow::Corrupt {
            name: item.name(),
            reason: "checksum mismatch".to_owned(),
            superseded_by_run: row.get(16)?,
        }
    })
}

/// Describes an unreadable item, recovering its key from the `places` index if possible.
fn unreadable_row(file: &BackupFile<'_>, id: i64, reason: &str) -> CheckedRow {
    let index_entry = file.connection.query_row(
        "SELECT table_name, item_key FROM places WHERE id = ?1",
        [id],
        |row| Ok((row.get::<_, String>(0)?, row.get::<_, Vec<u8>>(1)?)),
    );
    let name =
        index_entry.ok().and_then(|(table, key)| Some(item_name(&table, &ItemKey::decode(&key)?)));
    CheckedRow::Corrupt {
        name: name.unwrap_or_else(|| format!("item {id}")),
        reason: reason.to_owned(),
        superseded_by_run: None,
    }
}
