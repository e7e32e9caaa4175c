//! Verifies the integrity of a backup file without contacting a cluster.
//!
//! Guarantees:
//! - Every item is checked, including archived versions from earlier runs.
//! - Corrupt items are reported by table and key, even if SQLite cannot read their rows.
//! - CRDT values are recomputed with the module stored in the file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use rusqlite::{OptionalExtension, Row};

use crate::file::{COLUMNS, File};
use crate::fitness::Fitness;
use crate::item::{Field, Item, Sum, name_of, time_us};
use crate::join::{Latest, built_in, has_its_frame, latest_by, newest, sum_of};
use crate::protocol::catalog::Digest;
use crate::protocol::format::copies;
use crate::protocol::id::ItemKey;
use crate::source::definition;
use crate::view::{Module, Ready, View};
use crate::{BackupError, Progress, Watcher};

/// Number of row ids fetched per query.
const TOGETHER: i64 = 500;
/// Maximum number of corrupt items listed by name. Any more are only counted.
pub const MAX_NAMED: usize = 1_000;

/// Result of verifying a backup file.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Number of items in the latest backup run.
    pub items: u64,
    pub earlier: u64,
    pub tables: u64,
    pub backups: u64,
    pub finished_at: String,
    pub finished_us: u64,
    /// The least recently backed-up table that was not dropped, and the start time of that run in
    /// microseconds.
    pub oldest: Option<(String, u64)>,
    /// Names of the corrupt items, with the reasons.
    pub damaged: Vec<(String, String)>,
    pub damaged_count: u64,
}

impl Report {
    fn note(&mut self, name: String, why: String) {
        self.damaged_count += 1;
        if self.damaged.len() < MAX_NAMED {
            self.damaged.push((name, why));
        }
    }
}

/// Lazily created value resolvers, by table name.
#[derive(Default)]
struct Views {
    of: BTreeMap<String, Option<View>>,
    /// Digests of the modules that failed their integrity check.
    damaged: BTreeSet<String>,
    /// Tables for which no resolver could be created, with the reasons.
    unusable: Vec<(String, String)>,
    ready: Ready,
}

/// An item row read from the backup file, after checksum verification.
pub enum Found {
    Whole(Box<Kept>),
    Damaged {
        name: String,
        why: String,
        /// The backup run in which the item was replaced or deleted, if known.
        until: Option<i64>,
    },
}

/// An item version and the range of backup runs that contain it.
pub struct Kept {
    pub item: Item,
    checksum: Sum,
    /// The backup run that first stored this version.
    backup: i64,
    until: Option<i64>,
}

impl Kept {
    /// Returns true if this version was current at the end of the given backup run.
    pub fn was_there(&self, backup: i64) -> bool {
        self.backup <= backup && self.until.is_none_or(|until| until > backup)
    }
}

/// Verifies a backup file and reports all corruption found.
pub fn verify(path: &Path, watch: Watcher<'_>) -> Result<Report, BackupError> {
    let file = File::open(path, false)?;
    let (newest_backup, expected) =
        newest(&file)?.ok_or_else(|| BackupError::Empty(path.to_owned()))?;
    let mut report = Report::default();
    check_pages(&file, &mut report)?;
    let mut views = Views { damaged: check_frame(&file, &mut report)?, ..Views::default() };
    let count = tell_backups(&file, newest_backup, &mut report)?;
    let tables = tables(&file, i64::MAX)?;
    for (name, latest) in &tables {
        if let Err(error) = definition(&latest.json()) {
            report.note(name.clone(), error.to_string());
        }
    }
    let mut fitness = Fitness::of(&tables);
    let mut total = Sum::default();
    let mut progress = Progress::default();
    each(&file, None, &mut |found| {
        match found {
            Found::Damaged { name, why, .. } => report.note(name, why),
            Found::Whole(kept) => {
                let item = &kept.item;
                progress.what.clone_from(&item.table);
                match kept.until {
                    Some(_) => report.earlier += 1,
                    None => {
                        report.items += 1;
                        total = total.wrapping_add(kept.checksum);
                        let unfit = fitness.check(item).map(str::to_owned);
                        if let Some(why) = unfit.or_else(|| misread(&file, &mut views, item)) {
                            report.note(item.name(), why);
                        }
                    }
                }
            }
        }
        progress.items += 1;
        if progress.items.is_multiple_of(TOGETHER.cast_unsigned()) {
            watch(&progress);
        }
        Ok(())
    })?;
    for (table, why) in std::mem::take(&mut views.unusable) {
        report.note(table, why);
    }
    if report.damaged_count == 0 {
        for (table, why) in fitness.lacking() {
            report.note(table, why);
        }
    }
    check_places(&file, &mut report)?;
    let is_counted = report.items == count.cast_unsigned() && total == expected;
    let rows = number(&file, "SELECT count(*) FROM items")?.cast_unsigned();
    if report.damaged_count == 0 && (!is_counted || rows != report.items) {
        let why = format!("holds {rows} items, and the newest backup had {count}, or others");
        report.note("the file".to_owned(), why);
    }
    Ok(report)
}

/// Runs a query that returns a single integer.
fn number(file: &File<'_>, sql: &str) -> Result<i64, BackupError> {
    file.read(file.connection.query_row(sql, [], |row| row.get(0)))
}

/// Adds run and table statistics to the report and returns the item count of the latest run.
fn tell_backups(file: &File<'_>, newest: i64, report: &mut Report) -> Result<i64, BackupError> {
    report.backups = number(file, "SELECT count(*) FROM backups")?.cast_unsigned();
    let tables = number(file, "SELECT count(DISTINCT table_name) FROM tables")?;
    report.tables = tables.cast_unsigned();
    let last = file.connection.query_row(
        "SELECT finished_at, items FROM backups WHERE backup = ?1",
        [newest],
        |row| Ok((row.get(0)?, row.get(1)?)),
    );
    let (finished_at, count): (String, i64) = file.read(last)?;
    report.finished_us = time_us(&finished_at).unwrap_or_default();
    report.finished_at = finished_at;
    let oldest = file.connection.query_row(
        "SELECT table_name, begun_at FROM tables AS one JOIN backups USING (backup)
         WHERE owners_read > 0
             AND backup = (SELECT max(backup) FROM tables WHERE table_name = one.table_name)
         ORDER BY backup LIMIT 1",
        [],
        |row| Ok((row.get(0)?, row.get::<_, String>(1)?)),
    );
    let oldest = file.read(oldest.optional())?;
    report.oldest = oldest.map(|(table, at)| (table, time_us(&at).unwrap_or_default()));
    Ok(count)
}

/// Reports items that are missing from the key index, and archived items without stored state.
fn check_places(file: &File<'_>, report: &mut Report) -> Result<(), BackupError> {
    let unplaced = "SELECT count(*) FROM items WHERE id NOT IN (SELECT id FROM places)";
    let unplaced = number(file, unplaced)?;
    if unplaced > 0 {
        let why = format!("the next run would not find {unplaced} of its items");
        report.note("the file".to_owned(), why);
    }
    let lost = "SELECT count(*) FROM earlier_items WHERE id NOT IN (SELECT id FROM stored)";
    let lost = number(file, lost)?;
    if lost > 0 {
        let why = format!("{lost} of its earlier items cannot be restored");
        report.note("the file".to_owned(), why);
    }
    Ok(())
}

/// Returns every table in the file, with its metadata as of run number `backup`.
pub fn tables(file: &File<'_>, backup: i64) -> Result<Vec<(String, Latest)>, BackupError> {
    let names = || -> rusqlite::Result<Vec<String>> {
        let sql = "SELECT DISTINCT table_name FROM tables WHERE backup <= ?1 ORDER BY table_name";
        let mut names = file.connection.prepare(sql)?;
        names.query_map([backup], |row| row.get(0))?.collect()
    };
    let mut tables = Vec::new();
    for name in file.read(names())? {
        let latest = latest_by(file, &name, backup)?;
        tables.extend(latest.map(|latest| (name, latest)));
    }
    Ok(tables)
}

/// Checks the manifest hash and each module's digest. Returns the digests of the corrupt modules.
fn check_frame(file: &File<'_>, report: &mut Report) -> Result<BTreeSet<String>, BackupError> {
    if !has_its_frame(file)? {
        let why = "what it says of runs, tables, modules or access keys was changed";
        report.note("the file".to_owned(), why.to_owned());
    }
    let mut damaged = BTreeSet::new();
    let digests = || -> rusqlite::Result<Vec<String>> {
        let mut digests = file.connection.prepare("SELECT digest FROM modules")?;
        digests.query_map([], |row| row.get(0))?.collect()
    };
    for digest in file.read(digests())? {
        if let Err(error) = module(file, &digest) {
            report.note(format!("module {digest}"), error.to_string());
            damaged.insert(digest);
        }
    }
    Ok(damaged)
}

/// Runs `PRAGMA integrity_check` and reports its findings.
fn check_pages(file: &File<'_>, report: &mut Report) -> Result<(), BackupError> {
    let checked = || -> rusqlite::Result<Vec<String>> {
        let mut check = file.connection.prepare("PRAGMA integrity_check(8)")?;
        check.query_map([], |row| row.get(0))?.collect()
    };
    let said = match checked() {
        Ok(said) => said,
        Err(error) => vec![error.to_string()],
    };
    for why in said.into_iter().filter(|said| said != "ok") {
        report.note("the file".to_owned(), why.replace('\n', " "));
    }
    Ok(())
}

/// Resolves an item's stored siblings again and compares the result with the stored value. Returns
/// a description of the problem, or `None` if there is none.
fn misread(file: &File<'_>, views: &mut Views, item: &Item) -> Option<String> {
    let stored = item.stored.as_ref()?;
    let key = item.key();
    let (set, state) = match copies::read_row(&key, stored) {
        Ok(read) => read,
        Err(damage) => return Some(damage.to_string()),
    };
    if !views.of.contains_key(&item.table) {
        // Record the error and continue, so that the other tables are still checked.
        let view = view_of(file, &item.table, &views.damaged, &mut views.ready);
        let view = view.unwrap_or_else(|error| {
            let why = error.to_string();
            views.unusable.push((item.table.clone(), why));
            None
        });
        views.of.insert(item.table.clone(), view);
    }
    let now = views.of.get(&item.table)?.as_ref()?.item(&key, state, set);
    (now.value != item.value).then(|| "its module reads it otherwise now".to_owned())
}

/// Creates a resolver from a table's latest definition and module. Returns `None` if the table is
/// unknown or its module is corrupt.
fn view_of(
    file: &File<'_>,
    table: &str,
    damaged: &BTreeSet<String>,
    ready: &mut Ready,
) -> Result<Option<View>, BackupError> {
    let latest = latest_by(file, table, i64::MAX)?;
    let is_damaged = |latest: &Latest| {
        let module = latest.module.as_ref();
        module.is_some_and(|digest| damaged.contains(digest))
    };
    let Some(latest) = latest.filter(|latest| !is_damaged(latest)) else {
        return Ok(None);
    };
    let json = serde_json::from_str(&latest.definition).unwrap_or_default();
    let module = latest.module.map(|digest| module(file, &digest)).transpose()?;
    let view = View::new(table, definition(&json)?, module.flatten().as_ref(), ready)?;
    Ok(Some(view))
}

/// Loads a module from the backup and verifies its digest. Returns `None` if the file does not have
/// it.
pub fn module(file: &File<'_>, digest: &str) -> Result<Option<Module>, BackupError> {
    let is_built_in = file.note(&built_in(digest))?.is_some();
    let found = file.connection.query_row(
        "SELECT name, module FROM modules WHERE digest = ?1",
        [digest],
        |row| {
            Ok(Module {
                name: row.get(0)?,
                digest: digest.to_owned(),
                bytes: row.get(1)?,
                built_in: is_built_in,
                // The real kind is determined when the module is compiled.
                is_data_type: false,
            })
        },
    );
    let found: Option<Module> = file.read(found.optional())?;
    match found {
        Some(module) if Digest::of(&module.bytes).to_string() != module.digest => {
            Err(BackupError::Damaged(format!(
                "the module {} ({digest}) is damaged in the file",
                module.name
            )))
        }
        found => Ok(found),
    }
}

/// Calls `visit` for each item row of the file or of one table, including corrupt rows. Reads one
/// row at a time to bound memory, since a single item can be very large.
pub fn each(
    file: &File<'_>,
    table: Option<&str>,
    visit: &mut dyn FnMut(Found) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let places: &[&str] = match table {
        Some(_) => &["items", "earlier_items"],
        None => &["stored"],
    };
    for place in places {
        let mut last = 0;
        loop {
            let ids = file.read(ids(file, place, table, last))?;
            let Some(&to) = ids.last() else {
                break;
            };
            for id in ids {
                visit(match with_id(file, id) {
                    Ok(Some(found)) => found,
                    Ok(None) => lost(file, id, "its row is gone"),
                    Err(error) => lost(file, id, &error.to_string()),
                })?;
            }
            last = to;
        }
    }
    if table.is_some() {
        return Ok(());
    }
    // Find deleted rows through the `places` index, which has a second copy of each key.
    let gone = || -> rusqlite::Result<Vec<i64>> {
        let gone = "SELECT id FROM places WHERE id NOT IN (SELECT id FROM stored) LIMIT ?1";
        let mut gone = file.connection.prepare(gone)?;
        gone.query_map([MAX_NAMED as i64], |row| row.get(0))?.collect()
    };
    for id in file.read(gone())? {
        visit(lost(file, id, "it is gone from the file"))?;
    }
    Ok(())
}

/// Returns the next batch of row ids from `sql_table`, optionally only for the items of `table`.
fn ids(
    file: &File<'_>,
    place: &str,
    table: Option<&str>,
    after: i64,
) -> rusqlite::Result<Vec<i64>> {
    let wanted = match table {
        Some(_) => "AND table_name = ?3",
        None => "AND ?3 IS NULL",
    };
    let next = format!("SELECT id FROM {place} WHERE id > ?1 {wanted} ORDER BY id LIMIT ?2");
    let mut next = file.connection.prepare_cached(&next)?;
    next.query_map((after, TOGETHER, table), |row| row.get(0))?.collect()
}

/// Reads a current or archived item by row id. Returns `None` if the row does not exist.
fn with_id(file: &File<'_>, id: i64) -> rusqlite::Result<Option<Found>> {
    for (items, until) in [("items", "NULL"), ("earlier_items", "until_backup")] {
        let mut select = file.connection.prepare_cached(&format!(
            "SELECT {COLUMNS}, row, checksum, {until} FROM {items} JOIN stored USING (id)
             WHERE id = ?1"
        ))?;
        let found = select.query_row([id], read).optional()?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// Reads all items with a partition key, including archived versions.
pub fn of_key(
    file: &File<'_>,
    table: &str,
    partition_key: &[u8],
) -> Result<Vec<Found>, BackupError> {
    let key = Field::new(partition_key.to_vec());
    let (text, bytes) = match &key {
        Field::Text(text) => (Some(text), None),
        Field::Bytes(bytes) => (None, Some(bytes)),
    };
    let of = |items: &str, until: &str| {
        format!(
            "SELECT {COLUMNS}, row, checksum, {until} FROM {items} JOIN stored USING (id)
             WHERE partition_key IS ?1 AND table_name = ?2 AND partition_key_bytes IS ?3"
        )
    };
    let (now, earlier) = (of("items", "NULL"), of("earlier_items", "until_backup"));
    let found = || -> rusqlite::Result<Vec<Found>> {
        let select = format!("{now} UNION ALL {earlier} ORDER BY sort_key, sort_key_bytes");
        let mut select = file.connection.prepare(&select)?;
        select.query_map((text, table, bytes), read)?.collect()
    };
    file.read(found())
}

fn read(row: &Row<'_>) -> rusqlite::Result<Found> {
    let item = Item::read(row)?;
    let checksum = sum_of(&row.get::<_, Vec<u8>>(15)?);
    Ok(match item.checksum() == checksum {
        true => Found::Whole(Box::new(Kept {
            item,
            checksum,
            backup: row.get(12)?,
            until: row.get(16)?,
        })),
        false => Found::Damaged {
            name: item.name(),
            why: "its checksum is wrong".to_owned(),
            until: row.get(16)?,
        },
    })
}

/// Describes an unreadable item, recovering its key from the `places` index if possible.
fn lost(file: &File<'_>, id: i64, why: &str) -> Found {
    let named = file.connection.query_row(
        "SELECT table_name, item_key FROM places WHERE id = ?1",
        [id],
        |row| Ok((row.get::<_, String>(0)?, row.get::<_, Vec<u8>>(1)?)),
    );
    let name = named.ok().and_then(|(table, key)| Some(name_of(&table, &ItemKey::decode(&key)?)));
    Found::Damaged {
        name: name.unwrap_or_else(|| format!("item {id}")),
        why: why.to_owned(),
        until: None,
    }
}
