//! Makes tables from a backup.
//!
//! A restore never mixes old rows with live ones: newer writes would hide them, and deleted items
//! would come back. It fills a table that clients cannot use yet, and opens it when all items are
//! there and counted. The setting `restoring` names the run that fills the table, so that the same
//! command continues after a break and another one does not.
//!
//! Promises: damage is found before anything is written; items that have expired meanwhile are left
//! out, unless the operator wants them.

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

/// After how many items of the file the check reports its progress.
const TOLD_EVERY: u64 = 500;
/// How long a restore waits until all endpoints have said which cluster they belong to: as long as
/// a node takes to restart.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// How many damaged items an error names.
const NAMED: usize = 8;

/// What the operator asks for.
#[derive(Clone, Debug, Default)]
pub struct RestorePlan {
    pub file: PathBuf,
    /// A table of the file and its new name; none for all tables under their own names.
    pub table: Option<(String, String)>,
    /// Whether only the access keys are restored.
    pub only_keys: bool,
    /// The time of the backup: the newest one that was finished by then counts, and a table with a history is
    /// restored as of that very time. None for the newest of all.
    pub at_us: Option<u64>,
    /// Whether items are restored without their ends.
    pub never_expires: bool,
    /// Whether damaged items are left out.
    pub skip_damaged: bool,
    /// Whether nothing is written.
    pub dry_run: bool,
}

/// A table that was restored.
#[derive(Clone, Debug, Default)]
pub struct Restored {
    pub table: String,
    pub name: String,
    pub items: u64,
    /// Items that have expired since the backup, and were left out.
    pub expired: u64,
    /// When the last run that read the table was finished.
    pub finished_at: String,
    /// How many replicas of its items there were, and how many there are in this cluster, if that
    /// is too small for as many.
    pub fewer_copies: Option<(u32, u32)>,
    /// Items that the cluster refused, with the reasons: the table was opened without them.
    pub refused: Vec<(String, String)>,
}

/// A table that was not restored.
#[derive(Clone, Debug)]
pub struct Failed {
    pub name: String,
    pub why: String,
    /// Whether the same restore may succeed later.
    pub may_pass: bool,
    /// Whether the table exists and is closed, and the same command continues with it.
    pub is_closed: bool,
    /// Whether no node answered.
    is_silence: bool,
}

/// The result of a restore.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// When the backup was finished.
    pub finished_at: String,
    pub tables: Vec<Restored>,
    /// Tables that could not be restored.
    pub failed: Vec<Failed>,
    /// Tables that were gone when the backup was made: they are restored only by name.
    pub gone: Vec<String>,
    /// Items that were left out because they are damaged, with the reasons.
    pub damaged: Vec<(String, String)>,
    /// How many access keys exist again.
    pub keys: usize,
    /// Why the other access keys were not restored.
    pub keys_refused: Option<String>,
}

/// A table that is to be restored.
pub struct Target {
    /// Its name in the file, and its new name.
    pub name: String,
    pub to: String,
    pub latest: Latest,
    /// The value of the table's setting `restoring`.
    run: String,
    /// Whether an earlier attempt is continued.
    pub resumed: bool,
    /// The empty table that has this name at present.
    replaces: Option<There>,
}

/// Restores tables through these clients.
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
    // The identity does not depend on the file's present content: there may be newer backups when
    // the restore continues.
    let scope = if plan.table.is_none() { "all" } else { "one" };
    let moment_us = names.iter().filter_map(|(_, it)| it.moment_us).max();
    let moment = moment_us.map_or(String::new(), |at_us| format!("@{at_us}"));
    let identity = format!("{:032x}/{backup}/{scope}{moment}/", sum_by(&file, backup)?);
    let restore = Restore {
        plan,
        source,
        cluster: &cluster,
        // All tables are made before the first is opened. So while one of them is still closed,
        // tables with items were filled by the same command.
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

/// Brings back the access keys alone.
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

/// What a table's report would say, if the cluster took every item.
fn rehearse(filling: &Filling<'_>, target: &Target) -> Result<Restored, BackupError> {
    let mut restored = target.begin(filling.cluster)?;
    history::each_item(filling.file, &target.name, &target.latest, &mut |key, set| {
        restored.take(filling.plan, (key, set), filling.clock.now_us());
        Ok(())
    })?;
    Ok(restored)
}

/// Makes all tables, and then fills and opens one after the other. A table that fails does not keep
/// the others closed; if only one table is restored, its failure is the error.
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
    /// Does a step for a table, or notes why it failed. If no node answers, the step is not tried
    /// for the other tables.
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
    /// Makes the table, closed to clients, unless an earlier attempt has made it.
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

    /// The table's report, before any item has been sent.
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
    /// Counts an item, and returns what of it is sent; none when it has expired.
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

/// Refuses a file whose tables, modules or access keys are not those that were written.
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

/// Refuses a file where a module of these tables is damaged.
fn check_modules(file: &File<'_>, names: &[(String, Latest)]) -> Result<(), BackupError> {
    for digest in names.iter().filter_map(|(_, latest)| latest.module.as_ref()) {
        verify::module(file, digest)?;
    }
    Ok(())
}

/// The newest backup that was finished by a time.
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

/// Tables of a file, by their names.
type Named = Vec<(String, Latest)>;

/// The requested tables as they were at that time, after the run that counts for them and its end.
fn names(file: &File<'_>, plan: &RestorePlan) -> Result<(i64, String, Named), BackupError> {
    let is_wanted = |name: &String| plan.table.as_ref().is_none_or(|(table, _)| table == name);
    let mut moments = history::moments(file, plan.at_us)?;
    moments.retain(|name, _| is_wanted(name));
    let (mut all, (backup, finished_at)) = match backup_at(file, plan.at_us) {
        Ok(run) => (verify::tables(file, run.0)?, run),
        // A history reaches back beyond the first run, but nothing else does.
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

/// The damaged items of these tables.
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

/// Whether a table is being filled from this backup.
fn is_filled_by(there: &There, identity: &str) -> bool {
    let run = there.definition.restoring.as_ref();
    run.is_some_and(|run| run.starts_with(identity))
}

/// What the tables of a restore have in common.
struct Restore<'a> {
    plan: &'a RestorePlan,
    source: &'a Source,
    cluster: &'a Cluster,
    /// The backup that is restored, and whether all tables are.
    identity: String,
    /// Whether an earlier attempt is unfinished.
    goes_on: bool,
}

impl Restore<'_> {
    /// The tables that are still to be restored.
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

    /// Decides how a table is restored, or returns why that is impossible; none if it was restored
    /// before.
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
                // An earlier attempt ended before it could delete the table.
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
