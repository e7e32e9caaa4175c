//! A backup run: scans the tables and writes the changes since the previous run to a staging file.
//!
//! Tables are scanned in segments, in parallel across all endpoints. The first run and full runs
//! read every item. Incremental runs read only the hash buckets that changed.
//!
//! Guarantees:
//! - The backup file is updated in one transaction, after the scan is complete.
//! - An interrupted run is resumed, or its staging file is discarded if that is impossible.
//! - Each item is backed up in a state that it had at some point during the run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use rusqlite::OptionalExtension;
use serde_json::json;

use crate::clock::{Clock, SystemClock};
use crate::file::{COLUMNS, File, throw_away};
use crate::history;
use crate::making::majority;
use crate::pauses::Pauses;
use crate::protocol::id::{ItemKey, TableId};
use crate::reading::{Batch, Changed, Job, Reader, Table};
use crate::source::{Cluster, Found, Part, Source, check_clusters};
use crate::sums::{AllSums, ask_sums, kept_sums};
use crate::view::{Ready, View};
use crate::{BackupError, Progress, Watcher, followed, join, keys, logging};

/// Number of segments per table scan. Segments are the unit of parallelism, and a resumed run skips
/// the finished ones.
pub const SEGMENTS: u32 = 16;
/// Maximum number of scanned pages waiting to be written. Each holds several MiB.
const MAX_WAITING: usize = 4;
/// Interval between commits of the staging file. An interrupted run loses at most this much work.
const COMMIT_MS: u64 = 1_000;

/// Options for a backup run.
#[derive(Clone, Debug, Default)]
pub struct BackupPlan {
    pub file: PathBuf,
    /// The tables to back up; empty for all.
    pub tables: Vec<String>,
    /// Retention period for earlier runs, in microseconds. `None` keeps the file's current setting.
    pub keep_us: Option<u64>,
    /// Whether to read every item instead of making an incremental backup.
    pub full: bool,
    /// Read quorum. `None` means a majority of the replicas.
    pub r: Option<u32>,
    /// Dropped tables to remove from the backup file.
    pub forget: Vec<String>,
}

/// Result of a backup run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    pub backup: i64,
    /// Total number of items in the backup file.
    pub items: u64,
    /// Number of items read from the cluster: the changed items and the other items in their hash
    /// buckets.
    pub read: u64,
    /// Number of items created or changed since the previous run.
    pub changed: u64,
    pub gone: u64,
    pub tables: Vec<String>,
    /// Tables that the cluster no longer has.
    pub missing: Vec<String>,
    /// Whether this run resumed an interrupted run.
    pub resumed: bool,
    /// Finish time by the cluster's clock, in microseconds since the Unix epoch.
    pub finished_us: u64,
}

/// Returns the path of the staging file for a backup file.
fn partial(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".partial");
    name.into()
}

/// How long a backup run waits for all endpoints to report their cluster id.
const PATIENCE: Duration = Duration::from_secs(3);

/// Backs up the cluster, resuming an interrupted run if there is one.
pub fn run(
    plan: &BackupPlan,
    sources: &[Source],
    watch: Watcher<'_>,
) -> Result<Report, BackupError> {
    let mut resumed = false;
    let first = match run_once(plan, sources, watch, &mut resumed) {
        Err(error) if resumed && is_of_what_was_left(&error) => {
            logging::say(&format!(
                "kinfold: what an interrupted run left cannot be gone on with ({error}); the backup \
                 begins anew"
            ));
            throw_away(&partial(&plan.file))?;
            run_once(plan, sources, watch, &mut resumed)?
        }
        first => first?,
    };
    if !first.resumed {
        return Ok(first);
    }
    // The resumed run may have staged most of its items long ago, so run again to catch up.
    let rest = run_once(plan, sources, watch, &mut resumed)?;
    Ok(Report {
        read: first.read + rest.read,
        changed: first.changed + rest.changed,
        gone: first.gone + rest.gone,
        resumed: true,
        ..rest
    })
}

/// Returns true if the error may be caused by the staging file of an interrupted run, which may be
/// unreadable or hold stale cursors. Keeping such a file would make every run fail.
fn is_of_what_was_left(error: &BackupError) -> bool {
    match error {
        BackupError::Refused { problem, .. } => {
            !problem.may_pass() && !matches!(problem.status, 401 | 403)
        }
        BackupError::Sqlite { source, .. } => {
            source.sqlite_error_code() != Some(rusqlite::ErrorCode::DiskFull)
        }
        BackupError::NotOurs(_) => true,
        _ => false,
    }
}

/// Performs one backup run. Sets `resumed` if it resumes an interrupted run, even when it then
/// fails.
fn run_once(
    plan: &BackupPlan,
    sources: &[Source],
    watch: Watcher<'_>,
    resumed: &mut bool,
) -> Result<Report, BackupError> {
    let first = &sources[0];
    let exists = plan.file.exists();
    let old = match exists {
        true => Some(File::open(&plan.file, false)?),
        false => None,
    };
    let cluster = first.cluster()?;
    let clock = check_clusters(sources, &cluster.id, PATIENCE)?;
    clock.tell();
    let begun_us = clock.now_us();
    if let Some(old) = &old {
        refuse_other(old, &cluster)?;
    }
    let path = partial(&plan.file);
    let new = File::collect(&path)?;
    let there = first.tables()?;
    let tables = choose(plan, first, &cluster, &there, old.as_ref())?;
    *resumed = prepare(plan, &cluster, &tables, old.as_ref(), &new, begun_us)?;
    if !*resumed {
        followed::note_cursors(&tables, first, &cluster, &new)?;
        ask_sums(&tables, &cluster, sources, &new)?;
    }
    let before = match &old {
        Some(old) => kept_sums(old)?,
        None => AllSums::new(),
    };
    let jobs = jobs(&tables, &cluster, &before, &kept_sums(&new)?, &new)?;
    let read = read_all(plan, &cluster, &jobs, sources, &new, watch)?;
    for table in &tables {
        join::note_table(&new, &table.found, table.module.as_ref(), table.r)?;
    }
    keys::note(&new, &first.keys()?)?;
    let newest = old.as_ref().map(join::newest).transpose()?.flatten();
    drop(old);
    // Skip history in a resumed run, whose items may predate its start time. The catch-up run
    // fetches it.
    if !*resumed {
        let run = history::Run {
            backup: newest.map_or(1, |(backup, _)| backup + 1),
            begun_us,
            now_us: clock.now_us(),
        };
        let file = exists.then(|| File::open(&plan.file, true)).transpose()?;
        for table in tables.iter().filter(|it| it.found.definition.is_strict()) {
            history::fetch(file.as_ref().unwrap_or(&new), first, &table.found, run)?;
        }
    }
    let mut report = join::join(plan, &cluster, &there, new, exists, clock.now_us())?;
    report.tables = tables.into_iter().map(|table| table.found.name).collect();
    report.read = read;
    report.resumed = *resumed;
    Ok(report)
}

fn refuse_other(old: &File<'_>, cluster: &Cluster) -> Result<(), BackupError> {
    let theirs = old.note("cluster")?.ok_or_else(|| BackupError::Empty(old.path.to_owned()))?;
    match theirs == cluster.id {
        true => Ok(()),
        false => Err(BackupError::OtherCluster {
            path: old.path.to_owned(),
            theirs,
            ours: cluster.id.clone(),
        }),
    }
}

/// Selects the tables to back up and decides between a full and an incremental scan for each.
fn choose(
    plan: &BackupPlan,
    source: &Source,
    cluster: &Cluster,
    all: &[Found],
    old: Option<&File<'_>>,
) -> Result<Vec<Table>, BackupError> {
    let is_there = |name: &&String| all.iter().any(|found| found.name == **name);
    if let Some(name) = plan.forget.iter().find(is_there) {
        return Err(BackupError::Unfit(format!(
            "the cluster has a table {name}, so it is not forgotten; delete it first, or name the \
             tables that you want with --table"
        )));
    }
    let is_wanted = |found: &&Found| plan.tables.is_empty() || plan.tables.contains(&found.name);
    for name in &plan.tables {
        if !all.iter().any(|found| found.name == *name) {
            return Err(BackupError::NoSuchTable(name.clone(), "in the cluster"));
        }
    }
    // Skip partly restored tables: their items are already in a backup.
    let is_whole = |found: &&Found| found.definition.restoring.is_none();
    let summed = match old {
        Some(old) => summed(old)?,
        None => BTreeMap::new(),
    };
    let mut ready = Ready::default();
    let tables = all.iter().filter(is_wanted).filter(is_whole).cloned();
    let tables = tables.map(|found| {
        let module = source.module_of(&found)?;
        let view = View::new(&found.name, found.definition.clone(), module.as_ref(), &mut ready)?;
        let before = old.map(|old| join::latest(old, &found.name)).transpose()?.flatten();
        let digest = module.as_ref().map(|module| module.digest.clone());
        let is_same = before.is_some_and(|before| before.module == digest);
        let n = found.definition.n;
        let r = plan.r.unwrap_or(majority(n, cluster)).min(n);
        let id = table_id(source, &found.name, cluster, r)?;
        // A recreated table has a new id, so its old checksums do not apply. Strict tables have no
        // checksums.
        let is_known = id.is_some_and(|id| summed.get(&found.name) == Some(&id.0));
        let is_whole = plan.full || !is_same || r < majority(n, cluster);
        let noted = old.map(|old| old.note(&followed::note(&found.name)));
        let noted = noted.transpose()?.flatten().filter(|_| !is_whole);
        let since = match noted.filter(|cursor| !cursor.is_empty()).zip(id) {
            Some((cursor, id)) => followed::since(source, cluster, &found, id, cursor)?,
            None => None,
        };
        Ok(Table {
            whole: is_whole || !is_known && since.is_none(),
            checked: plan.full,
            found,
            module,
            view,
            r,
            id,
            since,
        })
    });
    tables.collect()
}

/// Returns the names and ids of the tables that the file's partition checksums cover.
fn summed(old: &File<'_>) -> Result<BTreeMap<String, u64>, BackupError> {
    let noted = old.note("sums_of")?.unwrap_or_default();
    Ok(serde_json::from_str(&noted).unwrap_or_default())
}

/// Returns the table's id, or `None` if the node returns no checksums for it.
fn table_id(
    source: &Source,
    table: &str,
    cluster: &Cluster,
    r: u32,
) -> Result<Option<TableId>, BackupError> {
    let part = Part { table, segment: (1, cluster.partitions), r, states: false, buckets: None };
    let sums = source.sums(&part)?;
    Ok(sums.first().map(|sums| sums.table))
}

/// Resets the staging file for this run. Returns true instead if it holds an interrupted run with
/// the same parameters, which is resumed.
fn prepare(
    plan: &BackupPlan,
    cluster: &Cluster,
    tables: &[Table],
    old: Option<&File<'_>>,
    new: &File<'_>,
    begun_us: u64,
) -> Result<bool, BackupError> {
    let base = old.map(join::newest).transpose()?.flatten();
    let base = base.map(|(backup, checksum)| (backup, checksum.to_string()));
    let tables = tables.iter().map(|table| {
        let module = table.module.as_ref().map(|module| &module.digest);
        // Include the table id, because scan cursors are invalid for a recreated table.
        let id = table.id.map(|id| id.0);
        json!([table.found.name, id, table.r, table.whole, module])
    });
    let this = json!({
        "cluster": cluster.id,
        "base": base,
        "full": plan.full,
        "tables": tables.collect::<Vec<_>>(),
    });
    let this = this.to_string();
    if new.note("run")?.as_deref() == Some(&this) {
        return Ok(true);
    }
    let first_id = match old {
        None => 1,
        Some(old) => {
            let last = old.connection.query_row("SELECT max(id) FROM stored", [], |row| row.get(0));
            let last: Option<i64> = old.read(last)?;
            last.unwrap_or(0) + 1
        }
    };
    new.run(
        "BEGIN;
         DELETE FROM items; DELETE FROM stored; DELETE FROM places; DELETE FROM gone;
         DELETE FROM replaced; DELETE FROM sums;
         DELETE FROM progress; DELETE FROM tables; DELETE FROM modules; DELETE FROM notes;
         DELETE FROM access_keys;",
    )?;
    let backup = base.as_ref().map_or(1, |(backup, _)| backup + 1);
    for (name, value) in [
        ("run", this),
        ("cluster", cluster.id.clone()),
        ("partitions", cluster.partitions.to_string()),
        ("backup", backup.to_string()),
        ("first_id", first_id.to_string()),
        ("begun_us", begun_us.to_string()),
    ] {
        new.set_note(name, &value)?;
    }
    new.run("COMMIT")?;
    Ok(false)
}

/// Returns a scan job for each segment that still needs to be read.
fn jobs<'t>(
    tables: &'t [Table],
    cluster: &Cluster,
    before: &AllSums,
    now: &AllSums,
    new: &File<'_>,
) -> Result<Vec<Job<'t>>, BackupError> {
    let mut jobs = Vec::new();
    let changed: BTreeMap<(u32, u32), Changed> = now
        .iter()
        .filter_map(|(of, sums)| {
            let changed = sums.changed_since(before.get(of)?);
            Some((*of, (sums.width, Arc::new(changed))))
        })
        .collect();
    for table in tables {
        if table.whole {
            let segments = cluster.partitions.min(SEGMENTS);
            for segment in 1..=segments {
                jobs.extend(job(new, table, (segment, segments), None)?);
            }
            continue;
        }
        if let Some((since, _)) = &table.since {
            for (partition, changed) in since {
                let segment = (partition + 1, cluster.partitions);
                jobs.extend(job(new, table, segment, Some(changed.clone()))?);
            }
            continue;
        }
        for partition in 0..cluster.partitions {
            let changed = changed.get(&(table.found.definition.n, partition));
            if changed.is_none_or(|(_, buckets)| !buckets.is_empty()) {
                let segment = (partition + 1, cluster.partitions);
                jobs.extend(job(new, table, segment, changed.cloned())?);
            }
        }
    }
    Ok(jobs)
}

/// Runs all scan jobs, with one thread per connection, and returns the number of items read.
fn read_all(
    plan: &BackupPlan,
    cluster: &Cluster,
    jobs: &[Job<'_>],
    sources: &[Source],
    new: &File<'_>,
    watch: Watcher<'_>,
) -> Result<u64, BackupError> {
    let old = plan.file.exists().then_some(plan.file.as_path());
    let (next, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    let (send, receive) = sync_channel::<Result<Batch, BackupError>>(MAX_WAITING);
    std::thread::scope(|scope| {
        for source in sources {
            let (send, next, is_over) = (send.clone(), &next, &is_over);
            scope.spawn(move || {
                let reader = Reader { source, cluster, old, is_over, send };
                reader.work(jobs, next);
            });
        }
        drop(send);
        let written = collect(new, receive.iter(), watch);
        is_over.store(true, Ordering::Relaxed);
        // Drain the channel so that blocked workers wake up and see the abort flag.
        receive.iter().for_each(drop);
        written
    })
}

/// Returns the job for the unread part of a segment, or `None` if the segment is finished.
fn job<'t>(
    new: &File<'_>,
    table: &'t Table,
    segment: (u32, u32),
    buckets: Option<Changed>,
) -> Result<Option<Job<'t>>, BackupError> {
    let found = new.connection.query_row(
        "SELECT cursor, place, item_key FROM progress WHERE table_name = ?1 AND segment = ?2",
        (&table.found.name, segment.0),
        |row| {
            let cursor: Option<String> = row.get(0)?;
            let (place, key): (Option<u32>, Option<Vec<u8>>) = (row.get(1)?, row.get(2)?);
            let key = key.and_then(|key| ItemKey::decode(&key));
            Ok((cursor, place.zip(key)))
        },
    );
    let (cursor, after) = match new.read(found.optional())? {
        Some((None, _)) => return Ok(None),
        Some(progress) => progress,
        None => (None, None),
    };
    Ok(Some(Job { table, segment, buckets, cursor, after }))
}

/// Writes page diffs to the staging file as they arrive and returns the number of items read.
fn collect(
    new: &File<'_>,
    batches: impl Iterator<Item = Result<Batch, BackupError>>,
    watch: Watcher<'_>,
) -> Result<u64, BackupError> {
    let number = |name: &str| -> Result<i64, BackupError> {
        let text = new.note(name)?.unwrap_or_default();
        Ok(text.parse().unwrap_or(1))
    };
    let backup = number("backup")?;
    let last = new.connection.query_row("SELECT max(id) FROM places", [], |row| row.get(0));
    let last: Option<i64> = new.read(last)?;
    let mut next_id = last.map_or(number("first_id")?, |last| last + 1);
    let mut progress = Progress::default();
    let clock = SystemClock::new();
    let mut kept_ms = clock.now().monotonic_ms;
    new.run("BEGIN")?;
    for batch in batches {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) => {
                // Commit the progress so far, so that the next run can resume.
                new.run("COMMIT")?;
                return Err(error);
            }
        };
        progress.what.clone_from(&batch.table);
        progress.items += batch.seen;
        progress.bytes += batch.bytes;
        new.read(write(new, &batch, backup, &mut next_id))?;
        let now_ms = clock.now().monotonic_ms;
        if now_ms >= kept_ms + COMMIT_MS {
            new.run("COMMIT; BEGIN")?;
            kept_ms = now_ms;
        }
        watch(&progress);
    }
    new.run("COMMIT")?;
    Ok(progress.items)
}

fn write(new: &File<'_>, batch: &Batch, backup: i64, next_id: &mut i64) -> rusqlite::Result<()> {
    let sql = format!(
        "INSERT INTO items ({COLUMNS}) VALUES (?1,?2,?3,?4,?5,?6,?7,?8,?9,?10,?11,?12,?13,?14)"
    );
    let connection = &new.connection;
    let mut insert = connection.prepare_cached(&sql)?;
    let mut store = connection
        .prepare_cached("INSERT INTO stored (id, checksum, state, row) VALUES (?1, ?2, ?3, ?4)")?;
    let mut place = connection.prepare_cached(
        "INSERT INTO places (table_name, place, item_key, id) VALUES (?1, ?2, ?3, ?4)",
    )?;
    let mut replace = connection.prepare_cached("INSERT INTO replaced (id) VALUES (?1)")?;
    let mut pauses = Pauses::begin();
    for fresh in &batch.found {
        pauses.take();
        // A changed item keeps its row id and its index entry.
        let id = match fresh.id {
            Some(id) => {
                replace.execute([id])?;
                id
            }
            None => {
                *next_id += 1;
                *next_id - 1
            }
        };
        fresh.item.insert(&mut insert, backup, id)?;
        let checksum = fresh.checksum.to_le_bytes();
        store.execute((id, &checksum[..], &fresh.state.0[..], &fresh.item.stored))?;
        if fresh.id.is_none() {
            place.execute((&batch.table, fresh.place, fresh.key.as_bytes(), id))?;
        }
    }
    let mut gone = connection.prepare_cached(
        "INSERT OR REPLACE INTO gone (id, table_name, place, item_key) VALUES (?1, ?2, ?3, ?4)",
    )?;
    for (id, place, key) in &batch.gone {
        gone.execute((id, &batch.table, place, key.as_bytes()))?;
    }
    let (place, key) = batch.after.as_ref().map(|(place, key)| (*place, key.as_bytes())).unzip();
    connection
        .prepare_cached(
            "INSERT OR REPLACE INTO progress (table_name, segment, cursor, place, item_key)
             VALUES (?1, ?2, ?3, ?4, ?5)",
        )?
        .execute((&batch.table, batch.segment, &batch.cursor, place, key))
        .map(drop)
}
