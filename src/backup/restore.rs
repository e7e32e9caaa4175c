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
use std::time::Duration;

use kinfold_api::siblings::rfc3339;
use serde_json::json;

use crate::clock::{Clock, SystemClock};
use crate::file::File;
use crate::filling::Filling;
use crate::fitness::Fitness;
use crate::item::time_us;
use crate::join::{Latest, has_its_frame, latest_by, sum_by};
use crate::making::{self, CLOSED, Wanted, end_empty, fewer_copies, is_empty};
use crate::protocol::format::copies::Piece;
use crate::protocol::id::ItemKey;
use crate::protocol::siblings::SiblingSet;
use crate::source::{Cluster, Found as There, Source, check_clusters};
use crate::verify::{self, Found, each};
use crate::{BackupError, Progress, Watcher, history, keys};

/// Number of items between progress reports while the backup file is verified.
const TOLD_EVERY: u64 = 500;
/// How long a restore waits for all endpoints to report their cluster id. Long enough for a node to
/// restart.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum number of corrupt items listed in an error message.
const NAMED: usize = 8;

/// Options for a restore.
#[derive(Clone, Debug, Default)]
pub struct RestorePlan {
    pub file: PathBuf,
    /// The table to restore and its new name. `None` restores all tables under their original
    /// names.
    pub table: Option<(String, String)>,
    /// Whether only the access keys are restored.
    pub only_keys: bool,
    /// Restore from the latest run that finished by this time, or exactly to this time for tables
    /// with history. `None` selects the latest run.
    pub at_us: Option<u64>,
    /// Whether to remove the expiry time from restored items.
    pub never_expires: bool,
    /// Whether to skip corrupt items instead of failing.
    pub skip_damaged: bool,
    /// Whether to only report the result, without writing anything.
    pub dry_run: bool,
}

/// Result of restoring one table.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    pub table: String,
    pub name: String,
    pub items: u64,
    /// Number of items skipped because they have expired since the backup.
    pub expired: u64,
    /// Finish time of the latest backup run that read the table.
    pub finished_at: String,
    /// The original and the reduced replication factor, if the cluster is too small for the
    /// original.
    pub fewer_copies: Option<(u32, u32)>,
    /// Items that the cluster rejected, with the reasons. The table was opened without them.
    pub refused: Vec<(String, String)>,
}

/// A table whose restore failed.
#[derive(Clone, Debug)]
pub struct Failed {
    pub name: String,
    pub why: String,
    /// Whether the failure is transient, so that a retry may succeed.
    pub may_pass: bool,
    /// Whether the table was created and is still closed to clients. Rerunning the command resumes
    /// its restore.
    pub is_closed: bool,
    /// Whether the restore failed because no node responded.
    is_silence: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Finish time of the backup run that was restored.
    pub finished_at: String,
    pub tables: Vec<Restored>,
    /// Tables that could not be restored.
    pub failed: Vec<Failed>,
    /// Tables that had been dropped at the time of the backup. They are restored only when
    /// requested by name.
    pub gone: Vec<String>,
    /// Items skipped because they are corrupt, with the reasons.
    pub damaged: Vec<(String, String)>,
    /// Number of access keys restored.
    pub keys: usize,
    /// The error, if some access keys could not be restored.
    pub keys_refused: Option<String>,
}

/// A table to restore and the state of its destination.
pub struct Target {
    /// The table's name in the backup file.
    pub name: String,
    pub to: String,
    pub latest: Latest,
    /// Id of this restore run, stored in the table's `restoring` setting.
    run: String,
    /// Whether this resumes an interrupted restore.
    pub resumed: bool,
    /// An existing empty table with the target name, which is dropped first.
    replaces: Option<There>,
}

/// Restores the tables and access keys that the plan selects.
pub fn restore(
    plan: &RestorePlan,
    sources: &[Source],
    watch: Watcher<'_>,
) -> Result<Report, BackupError> {
    let file = File::open(&plan.file, false)?;
    file.read_through()?;
    if plan.only_keys {
        return restore_keys(plan, sources, &file, backup_at(&file, plan.at_us)?.1);
    }
    let (backup, finished_at, mut names) = names(&file, plan)?;
    let gone = names.extract_if(.., |(_, latest)| plan.table.is_none() && latest.is_gone);
    let gone = gone.map(|(name, _)| name).collect();
    let mut report =
        Report { finished_at, gone, damaged: damage(&file, &names, watch)?, ..Report::default() };
    if !plan.skip_damaged && !report.damaged.is_empty() {
        return Err(damaged(&report.damaged));
    }
    check_frame(&file, plan)?;
    check_modules(&file, &names)?;
    let source = &sources[0];
    let cluster = source.cluster()?;
    let clock = check_clusters(sources, &cluster.id, PATIENCE)?;
    clock.tell();
    let there = source.tables()?;
    // The run id depends only on the selected backup run, because the file may gain newer runs
    // before an interrupted restore resumes.
    let scope = if plan.table.is_none() { "all" } else { "one" };
    let moment_us = names.iter().filter_map(|(_, it)| it.moment_us).max();
    let moment = moment_us.map_or(String::new(), |at_us| format!("@{at_us}"));
    let identity = format!("{:032x}/{backup}/{scope}{moment}/", sum_by(&file, backup)?);
    let restore = Restore {
        plan,
        source,
        cluster: &cluster,
        // All tables are created before the first is opened. So if one is still closed by this
        // restore, the non-empty tables were loaded by an earlier attempt.
        goes_on: there.iter().any(|there| is_filled_by(there, &identity)),
        identity,
    };
    let targets = restore.targets(&there, names)?;
    let filling = Filling { plan, file: &file, cluster: &cluster, clock, sources };
    if plan.dry_run {
        for target in &targets {
            report.tables.push(rehearse(&filling, target)?);
        }
        return Ok(report);
    }
    bring(&filling, targets, &mut report, watch)?;
    if plan.table.is_none()
        && let Err(error) = keys::bring(&file, source, clock, &mut report)
    {
        report.keys_refused = Some(error.to_string());
    }
    Ok(report)
}

/// Restores only the access keys.
fn restore_keys(
    plan: &RestorePlan,
    sources: &[Source],
    file: &File<'_>,
    finished_at: String,
) -> Result<Report, BackupError> {
    let mut report = Report { finished_at, ..Report::default() };
    check_frame(file, plan)?;
    let clock = check_clusters(sources, &sources[0].cluster()?.id, PATIENCE)?;
    keys::bring(file, &sources[0], clock, &mut report)?;
    Ok(report)
}

/// Computes a table's report without writing, assuming that the cluster would accept every item.
fn rehearse(filling: &Filling<'_>, target: &Target) -> Result<Restored, BackupError> {
    let mut restored = target.begin(filling.cluster)?;
    history::each_item(filling.file, &target.name, &target.latest, &mut |key, set| {
        restored.take(filling.plan, (key, set), filling.clock.now_us());
        Ok(())
    })?;
    Ok(restored)
}

/// Creates all tables, then loads and opens them one at a time. A failed table is reported and does
/// not block the others. In a single-table restore, the failure is returned as an error.
fn bring(
    filling: &Filling<'_>,
    targets: Vec<Target>,
    report: &mut Report,
    watch: Watcher<'_>,
) -> Result<(), BackupError> {
    let mut made = Vec::new();
    for target in targets {
        let done = report.tried(filling, &target, false, || target.make(filling))?;
        made.extend(done.map(|()| target));
    }
    for target in &made {
        let restored = report.tried(filling, target, true, || {
            let restored = filling.fill(target, watch)?;
            filling.sources[0].change_table(&target.to, &json!({"restoring": null}))?;
            Ok(restored)
        })?;
        report.tables.extend(restored);
    }
    Ok(())
}

impl Report {
    /// Runs one restore step for a table. On failure, records the reason and returns `None`. Once
    /// the cluster has been unreachable, later steps are skipped.
    fn tried<T>(
        &mut self,
        filling: &Filling<'_>,
        target: &Target,
        is_closed: bool,
        work: impl FnOnce() -> Result<T, BackupError>,
    ) -> Result<Option<T>, BackupError> {
        let name = target.to.clone();
        if let Some(silence) = self.failed.iter().find(|failed| failed.is_silence) {
            let failed = Failed { name, is_closed, ..silence.clone() };
            self.failed.push(failed);
            return Ok(None);
        }
        match work() {
            Ok(done) => Ok(Some(done)),
            Err(error) if filling.plan.table.is_some() => Err(error),
            Err(error) => {
                self.failed.push(Failed {
                    name,
                    why: error.to_string(),
                    may_pass: error.is_unavailable(),
                    is_closed,
                    is_silence: matches!(error, BackupError::Client(_)),
                });
                Ok(None)
            }
        }
    }
}

impl Target {
    /// Creates the table, closed to clients, unless an earlier attempt already did.
    fn make(&self, filling: &Filling<'_>) -> Result<(), BackupError> {
        if self.resumed {
            return Ok(());
        }
        let source = &filling.sources[0];
        if let Some(there) = &self.replaces {
            end_empty(source, filling.cluster, there)?;
        }
        let wanted = Wanted {
            name: &self.to,
            latest: &self.latest,
            run: &self.run,
            is_alone: filling.plan.table.is_some(),
        };
        making::make(filling.file, source, filling.cluster, &wanted)
    }

    /// Returns the table's initial report, with zero item counts.
    pub fn begin(&self, cluster: &Cluster) -> Result<Restored, BackupError> {
        Ok(Restored {
            table: self.name.clone(),
            name: self.to.clone(),
            finished_at: self.latest.finished_at.clone(),
            fewer_copies: fewer_copies(&self.latest.json(), cluster)?,
            ..Restored::default()
        })
    }
}

impl Restored {
    /// Counts an item and returns the record to send, or `None` if the item has expired.
    pub fn take(
        &mut self,
        plan: &RestorePlan,
        (key, set): (ItemKey, SiblingSet),
        now_us: u64,
    ) -> Option<Piece> {
        let set = match plan.never_expires {
            true => set.without_end(),
            false if set.has_ended(now_us) => {
                self.expired += 1;
                return None;
            }
            false => set,
        };
        self.items += 1;
        Some(Piece::Item(key, set.hash(), set))
    }
}

/// Fails if the backup's tables, modules or access keys do not match their stored hash, unless the
/// plan skips corruption.
fn check_frame(file: &File<'_>, plan: &RestorePlan) -> Result<(), BackupError> {
    match plan.skip_damaged || has_its_frame(file)? {
        true => Ok(()),
        false => Err(BackupError::Damaged(
            "nothing was restored, because what the file says of tables, modules or access keys was \
             changed since it was written; --skip-damaged takes it as it is"
                .to_owned(),
        )),
    }
}

/// Fails if the module of any of these tables is corrupt.
fn check_modules(file: &File<'_>, names: &[(String, Latest)]) -> Result<(), BackupError> {
    for digest in names.iter().filter_map(|(_, latest)| latest.module.as_ref()) {
        verify::module(file, digest)?;
    }
    Ok(())
}

/// Returns the number and finish time of the latest backup run that finished by `at_us`.
pub fn backup_at(file: &File<'_>, at_us: Option<u64>) -> Result<(i64, String), BackupError> {
    let backups = || -> rusqlite::Result<Vec<(i64, String)>> {
        let sql = "SELECT backup, finished_at FROM backups ORDER BY backup DESC";
        let mut backups = file.connection.prepare(sql)?;
        backups.query_map([], |row| Ok((row.get(0)?, row.get(1)?)))?.collect()
    };
    let backups = file.read(backups())?;
    let oldest = backups.last().cloned();
    let oldest = oldest.ok_or_else(|| BackupError::Empty(file.path.to_owned()))?;
    let was_there = |(_, finished_at): &(i64, String)| {
        at_us.is_none_or(|at_us| time_us(finished_at).is_some_and(|finished| finished <= at_us))
    };
    backups.into_iter().find(was_there).ok_or_else(|| {
        BackupError::Unfit(format!(
            "the file has no backup from then; its oldest was finished at {}",
            oldest.1
        ))
    })
}

/// Backed-up tables, each with its name.
type Named = Vec<(String, Latest)>;

/// Returns the number and finish time of the backup run to restore, and the requested tables as of
/// the requested time.
fn names(file: &File<'_>, plan: &RestorePlan) -> Result<(i64, String, Named), BackupError> {
    let is_wanted = |name: &String| plan.table.as_ref().is_none_or(|(table, _)| table == name);
    let mut moments = history::moments(file, plan.at_us)?;
    moments.retain(|name, _| is_wanted(name));
    let (mut all, (backup, finished_at)) = match backup_at(file, plan.at_us) {
        Ok(run) => (verify::tables(file, run.0)?, run),
        // A table's history can reach back before the first backup run, so a point-in-time restore
        // may still be possible.
        Err(_) if plan.table.is_some() && !moments.is_empty() => {
            (Vec::new(), backup_at(file, None)?)
        }
        Err(error) => return Err(error),
    };
    all.retain(|(name, _)| is_wanted(name));
    for (name, (run, moment_us)) in moments {
        let is_gone = all.iter().any(|(other, it)| *other == name && it.is_gone);
        all.retain(|(other, _)| *other != name);
        let latest = latest_by(file, &name, run)?.map(|latest| Latest {
            is_gone,
            finished_at: rfc3339(moment_us),
            moment_us: Some(moment_us),
            ..latest
        });
        all.extend(latest.map(|latest| (name, latest)));
    }
    all.sort_by(|(one, _), (other, _)| one.cmp(other));
    match (&plan.table, all.is_empty()) {
        (Some((table, _)), true) => Err(BackupError::NoSuchTable(table.clone(), "in the file")),
        _ => Ok((backup, finished_at, all)),
    }
}

/// Verifies the backed-up items of these tables and returns the corrupt ones, with reasons.
fn damage(
    file: &File<'_>,
    names: &[(String, Latest)],
    watch: Watcher<'_>,
) -> Result<Vec<(String, String)>, BackupError> {
    let runs: BTreeMap<&str, i64> = names.iter().map(|(name, it)| (&**name, it.backup)).collect();
    let oldest = runs.values().copied().min().unwrap_or_default();
    let mut damaged = Vec::new();
    let mut fitness = Fitness::of(names);
    let mut progress = Progress { what: "checking the file".to_owned(), ..Progress::default() };
    each(file, None, &mut |found| {
        progress.items += 1;
        if progress.items.is_multiple_of(TOLD_EVERY) {
            watch(&progress);
        }
        match found {
            Found::Damaged { until, .. } if until.is_some_and(|until| until <= oldest) => {}
            Found::Damaged { name, why, .. } if fitness.has(&name) => damaged.push((name, why)),
            Found::Whole(kept)
                if runs.get(&*kept.item.table).is_some_and(|run| kept.was_there(*run)) =>
            {
                let why = fitness.check(&kept.item);
                damaged.extend(why.map(|why| (kept.item.name(), why.to_owned())));
            }
            _ => {}
        }
        Ok(())
    })?;
    if damaged.is_empty() {
        damaged.extend(fitness.lacking());
    }
    Ok(damaged)
}

fn damaged(damaged: &[(String, String)]) -> BackupError {
    let named: Vec<String> =
        damaged.iter().take(NAMED).map(|(name, why)| format!("{name} ({why})")).collect();
    let more = match damaged.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    BackupError::Damaged(format!(
        "nothing was restored, because these are damaged: {}{more}; --skip-damaged leaves them out",
        named.join(", ")
    ))
}

/// Returns true if the table is being loaded by a restore whose run id starts with `run_id_prefix`.
fn is_filled_by(there: &There, identity: &str) -> bool {
    let run = there.definition.restoring.as_ref();
    run.is_some_and(|run| run.starts_with(identity))
}

/// Decides for each table whether to create, resume or skip it.
struct Restore<'a> {
    plan: &'a RestorePlan,
    source: &'a Source,
    cluster: &'a Cluster,
    /// Identifies the backup run, the scope (one table or all) and the restore time.
    identity: String,
    /// Whether an earlier attempt of the same restore is unfinished.
    goes_on: bool,
}

impl Restore<'_> {
    /// Returns the tables that still need to be restored.
    fn targets(
        &self,
        there: &[There],
        names: Vec<(String, Latest)>,
    ) -> Result<Vec<Target>, BackupError> {
        let mut targets = Vec::new();
        for (name, latest) in names {
            let to = match &self.plan.table {
                Some((_, to)) => to.clone(),
                None => name.clone(),
            };
            let there = there.iter().find(|there| there.name == to);
            targets.extend(self.target(there, name, to, latest)?);
        }
        Ok(targets)
    }

    /// Plans the restore of one table. Returns `None` if an earlier attempt completed it, and an
    /// error if the target name is in use.
    fn target(
        &self,
        there: Option<&There>,
        name: String,
        to: String,
        latest: Latest,
    ) -> Result<Option<Target>, BackupError> {
        let fresh = || format!("{}{}", self.identity, SystemClock::new().now().wall_us);
        let is_whole = self.plan.table.is_none();
        let (run, resumed) = match there {
            None => (fresh(), false),
            Some(there) => match &there.definition.restoring {
                Some(run) if is_filled_by(there, &self.identity) => (run.to_string(), true),
                // An earlier attempt was interrupted before it dropped the empty table.
                Some(run) if is_whole && **run == *CLOSED => (fresh(), false),
                Some(_) => {
                    return Err(BackupError::Unfit(format!(
                        "the table {to} is being restored from another backup: name that one with \
                         --at, or end it with `kinfold table delete {to} --yes`"
                    )));
                }
                None if is_whole && is_empty(self.source, self.cluster, there)? => (fresh(), false),
                None if is_whole && self.goes_on => return Ok(None),
                None => {
                    return Err(BackupError::Unfit(format!(
                        "there is a table {to} with items, and nothing was restored; --table and \
                         --as make a table of another name"
                    )));
                }
            },
        };
        Ok(Some(Target {
            name,
            to,
            latest,
            run,
            resumed,
            replaces: there.filter(|_| !resumed).cloned(),
        }))
    }
}
