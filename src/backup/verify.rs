//! Checks whether a file is whole, and can be read without a cluster.
//!
//! Promises: every item is checked, the earlier ones included; damaged items are named by table and
//! key, even where SQLite cannot read them any more; values of data types are read by the module
//! that the file has.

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

/// How many ids are read at a time.
const TOGETHER: i64 = 500;
/// How many damaged items are named; further ones are only counted.
pub const MAX_NAMED: usize = 1_000;

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Items as of the newest backup, and earlier ones.
    pub items: u64,
    pub earlier: u64,
    pub tables: u64,
    pub backups: u64,
    pub finished_at: String,
    pub finished_us: u64,
    /// Of the tables that the cluster had, the one that was read longest ago, and when that began.
    pub oldest: Option<(String, u64)>,
    /// The names of damaged items, with the reasons.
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

/// The views of the tables, by name: with them the tables' modules read items.
#[derive(Default)]
struct Views {
    of: BTreeMap<String, Option<View>>,
    /// Modules that cannot be run.
    damaged: BTreeSet<String>,
    /// Tables whose items cannot be read, with the reasons.
    unusable: Vec<(String, String)>,
    ready: Ready,
}

/// One item of the file.
pub enum Found {
    Whole(Box<Kept>),
    Damaged {
        name: String,
        why: String,
        /// The run by which the item was gone, if that is known.
        until: Option<i64>,
    },
}

/// An item, with the runs that had it.
pub struct Kept {
    pub item: Item,
    checksum: Sum,
    /// The run that found it, and the one by which it was gone.
    backup: i64,
    until: Option<i64>,
}

impl Kept {
    /// Whether the item was there when this run was finished.
    pub fn was_there(&self, backup: i64) -> bool {
        self.backup <= backup && self.until.is_none_or(|until| until > backup)
    }
}

/// Checks a whole file.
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

/// The only number that a query returns.
fn number(file: &File<'_>, sql: &str) -> Result<i64, BackupError> {
    file.read(file.connection.query_row(sql, [], |row| row.get(0)))
}

/// Reports the file's backups and tables, and returns how many items the newest backup had.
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

/// Reports items that lack what the next run or a restore needs of them.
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

/// The file's tables, each as the last run that read it found it, up to this run.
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

/// Checks whether tables, modules and access keys are those that were written. Returns the digests
/// of the modules that are not.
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

/// SQLite's own check of its pages.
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

/// What is wrong with a data type's item; none if its module gives the value that people see.
fn misread(file: &File<'_>, views: &mut Views, item: &Item) -> Option<String> {
    let stored = item.stored.as_ref()?;
    let key = item.key();
    let (set, state) = match copies::read_row(&key, stored) {
        Ok(read) => read,
        Err(damage) => return Some(damage.to_string()),
    };
    if !views.of.contains_key(&item.table) {
        // A fault in one table must not hide the others.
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

/// A view of a table's items, with its last definition and module.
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

/// A module in the file.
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
                // This is found out when the module runs.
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

/// Calls back with every item of the file, or of one of its tables, damaged ones included: one at a
/// time, since a single item may take as much memory as many usual ones.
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
    // The places have a second copy of each key.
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

/// The next ids in a table of the file, for the items of one of the cluster's tables, or of all.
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

/// The item with this id, as of the newest backup or an earlier one.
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

/// The items of a partition key, earlier ones included.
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

/// An item that cannot be read. The places have a second copy of its key.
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
