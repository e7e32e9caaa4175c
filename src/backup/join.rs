//! Commits a backup run: merges its staging file into the backup file atomically.
//!
//! The first run renames its staging file. Later runs update the backup in one transaction and only
//! read the staging file, because a journal spanning both files would make the backup unrecoverable
//! without the staging file.

use std::fs;
use std::path::Path;

use rusqlite::{Connection, OptionalExtension};
use serde_json::{Map, Value};

use kinfold_api::siblings::rfc3339;

use crate::BackupError;
use crate::file::{CACHE_KIB, COLUMNS, File, INDEX, OTHERS, set_note};
use crate::held::{self, Held};
use crate::item::{Item, Sum, time_us};
use crate::protocol::catalog::Digest;
use crate::run::{BackupPlan, Report};
use crate::source::{Cluster, Found};
use crate::view::Module;

/// A table's metadata, as recorded by the latest backup run that read the table.
pub struct Latest {
    /// The table definition, as the JSON that the cluster returned.
    pub definition: String,
    pub module: Option<String>,
    /// Whether the table had been dropped from the cluster.
    pub is_gone: bool,
    /// Number of items in the table.
    pub items: u64,
    /// Time at which the backup run finished, in RFC 3339 format.
    pub finished_at: String,
    /// Number of the backup run to restore items from.
    pub backup: i64,
    /// Target time of a point-in-time restore, in microseconds since the Unix epoch.
    pub moment_us: Option<u64>,
}

impl Latest {
    /// Returns the table's settings, without the read-only fields of the definition.
    pub fn json(&self) -> Map<String, Value> {
        let mut json: Map<String, Value> =
            serde_json::from_str(&self.definition).unwrap_or_default();
        for shown in ["name", "folds_with"] {
            json.remove(shown);
        }
        json
    }
}

/// Returns the table's metadata from the latest completed run that read it, or `None` if no run
/// did.
pub fn latest(file: &File<'_>, table: &str) -> Result<Option<Latest>, BackupError> {
    latest_by(file, table, i64::MAX)
}

/// Returns the table's metadata as of run number `backup`, or `None` if no run had read it by then.
pub fn latest_by(file: &File<'_>, table: &str, backup: i64) -> Result<Option<Latest>, BackupError> {
    let found = file.connection.query_row(
        "SELECT definition, module, owners_read = 0, tables.items, finished_at
         FROM tables JOIN backups USING (backup)
         WHERE table_name = ?1 AND backup <= ?2 ORDER BY backup DESC LIMIT 1",
        (table, backup),
        |row| {
            Ok(Latest {
                definition: row.get(0)?,
                module: row.get(1)?,
                is_gone: row.get(2)?,
                items: row.get::<_, i64>(3)?.cast_unsigned(),
                finished_at: row.get(4)?,
                backup,
                moment_us: None,
            })
        },
    );
    file.read(found.optional())
}

/// Returns the number and content checksum of the latest completed run, or `None` if there is none.
pub fn newest(file: &File<'_>) -> Result<Option<(i64, Sum)>, BackupError> {
    let newest = "SELECT max(backup) FROM backups";
    let newest: Option<i64> = file.read(file.connection.query_row(newest, [], |row| row.get(0)))?;
    let newest = newest.map(|backup| Ok((backup, sum_by(file, backup)?)));
    newest.transpose()
}

/// Returns the checksum of all items after run number `backup`.
pub fn sum_by(file: &File<'_>, backup: i64) -> Result<Sum, BackupError> {
    let sum = "SELECT checksum FROM backups WHERE backup = ?1";
    let sum = file.connection.query_row(sum, [backup], |row| row.get(0));
    file.read(sum).map(|sum: Vec<u8>| sum_of(&sum))
}

/// Decodes a stored checksum. Returns 0 if it has the wrong length.
pub fn sum_of(bytes: &[u8]) -> Sum {
    bytes.try_into().map_or(0, Sum::from_le_bytes)
}

/// Records a table's definition and module in the staging file.
pub fn note_table(
    new: &File<'_>,
    found: &Found,
    module: Option<&Module>,
    owners_read: u32,
) -> Result<(), BackupError> {
    let note = || -> rusqlite::Result<()> {
        if let Some(module) = module {
            new.connection.execute(
                "INSERT OR REPLACE INTO modules (digest, name, module) VALUES (?1, ?2, ?3)",
                (&module.digest, &module.name, &module.bytes),
            )?;
        }
        let definition = serde_json::Value::Object(found.json.clone()).to_string();
        let backup: i64 = new.connection.query_row(
            "SELECT CAST(value AS INTEGER) FROM notes WHERE name = 'backup'",
            [],
            |row| row.get(0),
        )?;
        let digest = module.map(|module| &module.digest);
        let values = (backup, &found.name, definition, digest, owners_read);
        new.connection
            .execute(
                "INSERT OR REPLACE INTO tables
                     (backup, table_name, definition, module, owners_read, items)
                 VALUES (?1, ?2, ?3, ?4, ?5, 0)",
                values,
            )
            .map(drop)
    };
    new.read(note())?;
    match module.filter(|module| module.built_in) {
        Some(module) => new.set_note(&built_in(&module.digest), "true"),
        None => Ok(()),
    }
}

/// Metadata key for the hash of the backup's manifest: its runs, tables, modules and access keys.
const FRAME: &str = "frame";

fn frame(connection: &Connection, schema: &str) -> rusqlite::Result<String> {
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

/// Returns true if the runs, tables, modules and access keys match their stored hash. Files from
/// early releases have no hash and always pass.
pub fn has_its_frame(file: &File<'_>) -> Result<bool, BackupError> {
    let noted = file.note(FRAME)?;
    Ok(noted.is_none_or(|noted| frame(&file.connection, "main").is_ok_and(|now| now == noted)))
}

/// Returns the metadata key that marks a module as built-in.
pub fn built_in(digest: &str) -> String {
    format!("built in: {digest}")
}

/// Returns the wrapping sum of the checksums that a query selects.
fn sum(connection: &Connection, sql: &str) -> rusqlite::Result<Sum> {
    let mut statement = connection.prepare(sql)?;
    let mut rows = statement.query([])?;
    let mut sum = Sum::default();
    while let Some(row) = rows.next()? {
        sum = sum.wrapping_add(sum_of(row.get_ref(0)?.as_blob()?));
    }
    Ok(sum)
}

/// Commits the staged items to the backup file as its latest run.
pub fn join(
    plan: &BackupPlan,
    cluster: &Cluster,
    there: &[Found],
    new: File<'_>,
    exists: bool,
    now_us: u64,
) -> Result<Report, BackupError> {
    let path = new.path.to_owned();
    let failed = |source| BackupError::File { path: plan.file.clone(), source };
    // Keep a handle while the file is attached, to protect SQLite's POSIX locks (see `BackupFile`).
    let held = exists.then(|| Held::open(&plan.file)).transpose();
    let _held = held.map_err(failed)?;
    if exists {
        let old = plan.file.to_string_lossy().into_owned();
        let attached = new.connection.execute("ATTACH ?1 AS old", [old]);
        new.read(attached)?;
        new.run(&format!("PRAGMA old.cache_size = -{CACHE_KIB}"))?;
    }
    new.read(new.connection.busy_timeout(OTHERS))?;
    let joined = join_in(plan, cluster, there, &new.connection, exists, now_us);
    let report = new.read(joined).map_err(|error| match error {
        BackupError::Busy(_) => BackupError::InUse(plan.file.clone()),
        other => other,
    })?;
    match exists {
        // The staged data is committed, so the staging file can be deleted.
        true => {
            new.run("DETACH old")?;
            drop(new);
            remove(&path)?;
        }
        false => {
            let renamed = fs::rename(&path, &plan.file).and_then(|()| sync_folder(&plan.file));
            renamed.map_err(failed)?;
            drop(new);
        }
    }
    Ok(report)
}

fn remove(path: &Path) -> Result<(), BackupError> {
    fs::remove_file(path).map_err(|source| BackupError::File { path: path.to_owned(), source })
}

/// Fsyncs the parent directory so that a rename survives a crash.
fn sync_folder(path: &Path) -> std::io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    held::sync_folder(folder.unwrap_or(Path::new(".")))
}

fn join_in(
    plan: &BackupPlan,
    cluster: &Cluster,
    there: &[Found],
    connection: &Connection,
    exists: bool,
    now_us: u64,
) -> rusqlite::Result<Report> {
    let number = |sql: &str| connection.query_row(sql, [], |row| row.get::<_, i64>(0));
    let note = |name: &str| {
        let sql = "SELECT CAST(value AS INTEGER) FROM notes WHERE name = ?1";
        connection.query_row(sql, [name], |row| row.get::<_, i64>(0))
    };
    let (backup, begun_us) = (note("backup")?, note("begun_us")?.cast_unsigned());
    let changed = number("SELECT count(*) FROM main.items")?;
    let gone = number("SELECT count(*) FROM main.gone")?;
    let collected = sum(connection, "SELECT checksum FROM main.stored")?;
    connection.execute_batch("BEGIN")?;
    let keep_us = kept_for(plan, connection, exists)?;
    let (file, mut total) = match exists {
        true => {
            let until = keep_us.map(|_| backup);
            ("old", merge(connection, plan.full, until, collected)?)
        }
        false => ("main", collected),
    };
    for table in &plan.forget {
        total = forget(connection, file, table, total)?;
    }
    let missing = match plan.tables.is_empty() {
        true => mark_missing(connection, file, backup, there)?,
        false => Vec::new(),
    };
    if let Some(keep_us) = keep_us {
        set_note(connection, file, "keep_us", &keep_us.to_string())?;
    }
    if !exists {
        end_collecting(connection)?;
    }
    let items = count_items(connection, file, backup)?;
    connection.execute(
        &format!(
            "INSERT INTO {file}.backups
                 (backup, begun_at, finished_at, release, cluster, items, checksum)
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)"
        ),
        (
            backup,
            rfc3339(begun_us),
            rfc3339(now_us),
            env!("CARGO_PKG_VERSION"),
            &cluster.id,
            items,
            &total.to_le_bytes()[..],
        ),
    )?;
    let from_us = kept_from(connection, file, backup, now_us, keep_us)?;
    trim(connection, file, from_us)?;
    set_note(connection, file, FRAME, &frame(connection, file)?)?;
    connection.execute_batch("COMMIT")?;
    Ok(Report {
        backup,
        items: items.cast_unsigned(),
        changed: changed.cast_unsigned(),
        gone: gone.cast_unsigned(),
        missing,
        finished_us: now_us,
        ..Report::default()
    })
}

/// Returns the retention period for earlier runs: from the plan if set, otherwise from the backup
/// file.
fn kept_for(
    plan: &BackupPlan,
    connection: &Connection,
    exists: bool,
) -> rusqlite::Result<Option<u64>> {
    if plan.keep_us.is_some() || !exists {
        return Ok(plan.keep_us);
    }
    let kept =
        connection.query_row("SELECT value FROM old.notes WHERE name = 'keep_us'", [], |row| {
            row.get::<_, String>(0)
        });
    Ok(kept.optional()?.and_then(|text| text.parse().ok()))
}

/// Selects the ids of the items that this run replaces or deletes.
const TOUCHED: &str = "SELECT id FROM main.gone UNION SELECT id FROM main.replaced";

/// Merges the staged items into the backup and returns the new total checksum. If `until_run` is
/// set to this run's number, superseded item versions are archived.
fn merge(
    connection: &Connection,
    is_full: bool,
    until: Option<i64>,
    collected: Sum,
) -> rusqlite::Result<Sum> {
    if is_full {
        // Delete orphaned items that are missing from the `places` index, where no run would find
        // them. The full run has staged them again.
        connection
            .execute_batch("DELETE FROM old.items WHERE id NOT IN (SELECT id FROM old.places)")?;
    }
    let before = "SELECT checksum FROM old.backups ORDER BY backup DESC LIMIT 1";
    let touched = format!("SELECT checksum FROM old.stored WHERE id IN ({TOUCHED})");
    let total =
        collected.wrapping_add(sum(connection, before)?).wrapping_sub(sum(connection, &touched)?);
    if let Some(backup) = until {
        keep_earlier(connection, backup)?;
    }
    if is_full {
        forget_damaged(connection)?;
    }
    take_over(connection)?;
    if !is_full {
        return Ok(total);
    }
    // A full run recomputes the total checksum, so that earlier corruption does not carry over.
    connection.execute_batch(
        "DELETE FROM old.stored WHERE id NOT IN (SELECT id FROM old.items)
             AND id NOT IN (SELECT id FROM old.earlier_items);
         DELETE FROM old.earlier_items WHERE id NOT IN (SELECT id FROM old.stored)",
    )?;
    let all = "SELECT checksum FROM old.stored WHERE id IN (SELECT id FROM old.items)";
    sum(connection, all)
}

/// Applies all staged deletions, items and metadata to the backup file.
fn take_over(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "DELETE FROM old.stored WHERE id IN (SELECT id FROM main.gone);
         DELETE FROM old.items WHERE id IN (SELECT id FROM main.gone);
         DELETE FROM old.places WHERE (table_name, place, item_key) IN
             (SELECT table_name, place, item_key FROM main.gone);
         UPDATE old.items SET value = new.value, content_type = new.content_type,
             written_at = new.written_at, expires = new.expires, siblings = new.siblings,
             conflict = new.conflict, value_bytes = new.value_bytes, backup = new.backup
             FROM main.items AS new WHERE new.id = items.id;
         INSERT INTO old.items ({COLUMNS}) SELECT {COLUMNS} FROM main.items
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
                 OR name LIKE 'changes of %';"
    ))
}

/// Turns the first run's staging file into a backup file: drops the staging state and builds the
/// index.
fn end_collecting(connection: &Connection) -> rusqlite::Result<()> {
    connection.execute_batch(&format!(
        "DROP TABLE gone; DROP TABLE replaced; DROP TABLE progress; DELETE FROM notes WHERE name IN
             ('run', 'backup', 'first_id', 'begun_us');
         {INDEX}"
    ))
}

/// Records the item count of each table in this run and returns the total number of items in the
/// file.
fn count_items(connection: &Connection, file: &str, backup: i64) -> rusqlite::Result<i64> {
    connection.execute(
        &format!(
            "UPDATE {file}.tables SET items =
                 (SELECT count(*) FROM {file}.places WHERE places.table_name = tables.table_name)
             WHERE backup = ?1"
        ),
        [backup],
    )?;
    let items = format!("SELECT count(*) FROM {file}.items");
    connection.query_row(&items, [], |row| row.get(0))
}

/// Copies replaced and deleted items to `earlier_items`, under new ids.
fn keep_earlier(connection: &Connection, backup: i64) -> rusqlite::Result<()> {
    let columns = COLUMNS.strip_suffix(", id").unwrap_or(COLUMNS);
    connection.execute_batch(&format!(
        "CREATE TEMP TABLE moved AS SELECT id AS old_id, row_number() OVER (ORDER BY id) +
             max((SELECT max(id) FROM old.stored),
                 (SELECT ifnull(max(id), 0) FROM main.stored)) AS new_id
         FROM ({TOUCHED});
         INSERT INTO old.earlier_items ({columns}, id, until_backup)
             SELECT {columns}, new_id, {backup} FROM temp.moved JOIN old.items ON id = old_id;
         INSERT INTO old.stored (id, checksum, state, row)
             SELECT new_id, checksum, state, row FROM temp.moved JOIN old.stored ON id = old_id;
         DROP TABLE temp.moved;"
    ))
}

/// Deletes archived item versions with a bad checksum. They cannot be repaired, because no node has
/// them any more.
fn forget_damaged(connection: &Connection) -> rusqlite::Result<()> {
    let mut damaged = Vec::new();
    let select = format!(
        "SELECT {COLUMNS}, row, checksum FROM old.earlier_items JOIN old.stored USING (id)"
    );
    let mut items = connection.prepare(&select)?;
    let mut rows = items.query([])?;
    while let Some(row) = rows.next()? {
        let checksum = sum_of(row.get_ref(15)?.as_blob()?);
        if Item::read(row).is_ok_and(|item| item.checksum() != checksum) {
            damaged.push(row.get::<_, i64>(13)?);
        }
    }
    for id in damaged {
        for table in ["stored", "earlier_items"] {
            connection.execute(&format!("DELETE FROM old.{table} WHERE id = ?1"), [id])?;
        }
    }
    Ok(())
}

/// Removes a table from the backup and returns the updated total checksum.
fn forget(connection: &Connection, file: &str, table: &str, total: Sum) -> rusqlite::Result<Sum> {
    let name = table.replace('\'', "''");
    let ids = format!("SELECT id FROM {file}.items WHERE table_name = '{name}'");
    let of_items = format!("SELECT checksum FROM {file}.stored WHERE id IN ({ids})");
    let total = total.wrapping_sub(sum(connection, &of_items)?);
    connection.execute_batch(&format!(
        "DELETE FROM {file}.stored WHERE id IN ({ids});
         DELETE FROM {file}.stored WHERE id IN
             (SELECT id FROM {file}.earlier_items WHERE table_name = '{name}');
         DELETE FROM {file}.items WHERE table_name = '{name}';
         DELETE FROM {file}.earlier_items WHERE table_name = '{name}';
         DELETE FROM {file}.places WHERE table_name = '{name}';
         DELETE FROM {file}.tables WHERE table_name = '{name}';"
    ))?;
    Ok(total)
}

/// Marks the tables that no longer exist in the cluster as dropped and returns their names. Only
/// valid for runs over all tables. A partly restored table is skipped by the run but is not marked.
fn mark_missing(
    connection: &Connection,
    file: &str,
    backup: i64,
    there: &[Found],
) -> rusqlite::Result<Vec<String>> {
    let latest = format!(
        "SELECT table_name, definition, module FROM {file}.tables AS one WHERE backup =
             (SELECT max(backup) FROM {file}.tables WHERE table_name = one.table_name)
         AND backup < ?1 ORDER BY table_name"
    );
    let mut statement = connection.prepare(&latest)?;
    let missing =
        statement.query_map([backup], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    let mut missing: Vec<(String, String, Option<String>)> = missing.collect::<Result<_, _>>()?;
    missing.retain(|(name, ..)| there.iter().all(|there| there.name != *name));
    for (name, definition, module) in &missing {
        connection.execute(
            &format!("INSERT INTO {file}.tables VALUES (?1, ?2, ?3, ?4, 0, 0)"),
            (backup, name, definition, module),
        )?;
    }
    Ok(missing.into_iter().map(|(name, ..)| name).collect())
}

/// Returns the time before which runs are pruned. Uses the earlier of now and the previous run's
/// finish time, so that one wrong clock reading, as after a power failure, cannot delete retained
/// runs.
fn kept_from(
    connection: &Connection,
    file: &str,
    backup: i64,
    now_us: u64,
    keep_us: Option<u64>,
) -> rusqlite::Result<u64> {
    let Some(keep_us) = keep_us else {
        return Ok(now_us);
    };
    let before = connection.query_row(
        &format!(
            "SELECT finished_at FROM {file}.backups WHERE backup < ?1 ORDER BY backup DESC LIMIT 1"
        ),
        [backup],
        |row| row.get::<_, String>(0),
    );
    let before_us = before.optional()?.and_then(|at| time_us(&at));
    Ok(now_us.min(before_us.unwrap_or(now_us)).saturating_sub(keep_us))
}

/// Deletes runs that finished before `cutoff_us`, and item versions that only those runs reference.
/// Always keeps the latest run, and the latest run of each table.
fn trim(connection: &Connection, file: &str, from_us: u64) -> rusqlite::Result<()> {
    let mut statement = connection.prepare(&format!(
        "SELECT backup, finished_at FROM {file}.backups WHERE backup NOT IN
             (SELECT max(backup) FROM {file}.tables GROUP BY table_name)
         AND backup < (SELECT max(backup) FROM {file}.backups)"
    ))?;
    let runs = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?;
    let runs: Vec<(i64, String)> = runs.collect::<Result<_, _>>()?;
    let is_old = |(_, at): &&(i64, String)| time_us(at).is_none_or(|at_us| at_us < from_us);
    for (backup, _) in runs.iter().filter(is_old) {
        for table in ["backups", "tables"] {
            let sql = format!("DELETE FROM {file}.{table} WHERE backup = ?1");
            connection.execute(&sql, [backup])?;
        }
    }
    let idle = format!(
        "SELECT id FROM {file}.earlier_items AS one WHERE NOT EXISTS
             (SELECT 1 FROM {file}.backups WHERE backup >= one.backup
                 AND backup < one.until_backup)"
    );
    connection.execute_batch(&format!(
        "DELETE FROM {file}.stored WHERE id IN ({idle});
         DELETE FROM {file}.earlier_items WHERE id IN ({idle});"
    ))
}
