//! Copies a live table into a new strict table, and switches clients over to it.
//!
//! The new table is unavailable to clients until the switchover. All items are copied first, and
//! the source table's change feed then supplies later changes. For the switchover, the source table
//! becomes read-only. Once every node has persisted that, the remaining changes are copied and the
//! two tables are compared.
//!
//! Guarantees: rerunning the command resumes an interrupted copy and fences off any earlier run.
//! Every acknowledged write is in the new table exactly once. If the switchover fails before the
//! new table becomes available, the source table accepts writes again.

mod carrier;
mod switch;
mod target;

use std::time::Duration;

use kinfold_client::{Changes, ClientError};
use serde_json::json;

use self::carrier::Carrier;
use crate::clock::{Clock, Stopwatch, SystemClock};
use crate::making::majority;
use crate::protocol::catalog::settings::COPY_OF;
use crate::protocol::id::ItemKey;
use crate::restore::PATIENCE;
use crate::source::{Cluster, Found, Source, check_clusters};
use crate::{BackupError, Watcher};

/// Change feed retention to enable on a source table that has none. An interrupted copy can resume
/// within this period without rereading everything.
const KEPT: &str = "1d";
/// Page size for reading the change feed. A shorter page means that the reader has caught up.
const TOGETHER: usize = 1_000;
/// How long to keep catching up with a table that changes faster than it can be copied.
const MAX_CHASE: Duration = Duration::from_secs(600);

/// The parameters of a table copy.
#[derive(Clone, Debug, Default)]
pub struct CopyPlan {
    pub from: String,
    pub to: String,
    /// Whether to switch over to the new table after copying.
    pub switch: bool,
}

/// The outcome of a table copy.
#[derive(Clone, Debug, Default)]
pub struct Copied {
    /// Number of items in the new table.
    pub items: u64,
    /// Number of items that this run wrote to or deleted from the new table.
    pub sent: u64,
    /// Whether this run resumed an earlier one.
    pub resumed: bool,
    /// Whether the switchover to the new table is complete.
    pub switched: bool,
    /// Whether an earlier run had already completed the copy and the switchover.
    pub was_done: bool,
    /// How long neither table accepted writes during the switchover.
    pub closed: Duration,
}

/// Copies `plan.from` into the strict table `plan.to`, and switches over if requested.
pub fn copy(
    plan: &CopyPlan,
    sources: &[Source],
    watch: Watcher<'_>,
) -> Result<Copied, BackupError> {
    let source = &sources[0];
    let cluster = source.cluster()?;
    let clock = check_clusters(sources, &cluster.id, PATIENCE)?;
    clock.tell();
    let tables = source.tables()?;
    let there = |name: &str| tables.iter().find(|there| there.name == name);
    let old = there(&plan.from)
        .ok_or_else(|| BackupError::NoSuchTable(plan.from.clone(), "in the cluster"))?;
    if is_done(plan, old, there(&plan.to))? {
        return Ok(Copied { switched: true, was_done: true, ..Copied::default() });
    }
    if plan.switch {
        switch::check_members(sources, &plan.from)?;
    }
    let run = format!("{COPY_OF}{},{}", plan.from, SystemClock::new().now().wall_us);
    let target = target::prepare(source, &cluster, old, there(&plan.to), &plan.to, &run)?;
    if old.definition.changes.is_none() {
        source.change_table(&plan.from, &json!({ "changes": KEPT }))?;
    }
    let r = majority(old.definition.n, &cluster);
    let carrier = Carrier::new(sources, &cluster, clock, old, &target, r);
    let mut follower = Follower::begin(source, old)?;
    match target.resumed {
        true => drop(carrier.compare(watch)?),
        false => carrier.copy(watch)?,
    }
    follower.catch_up(&carrier, watch)?;
    carrier.check_conflicts()?;
    let mut copied = Copied { resumed: target.resumed, ..Copied::default() };
    if plan.switch {
        let begun = Stopwatch::start();
        switch::switch(plan, &carrier, all(old, &cluster), &mut follower, watch)?;
        copied.switched = true;
        copied.closed = Duration::from_nanos(begun.elapsed_ns());
    }
    (copied.items, copied.sent) = carrier.told();
    Ok(copied)
}

/// Returns whether the switchover has already completed. Fails if the source table moved elsewhere,
/// or is read-only from an unfinished switchover that this run would not complete.
fn is_done(plan: &CopyPlan, old: &Found, new: Option<&Found>) -> Result<bool, BackupError> {
    let is_open = new.is_some_and(|new| new.definition.restoring.is_none());
    match old.definition.moved_to.as_deref() {
        Some(new) if new != plan.to => {
            unfit(format!("the table {new} has taken the place of {}", plan.from))
        }
        Some(_) if !is_open && !plan.switch => unfit(format!(
            "{0} takes no writes, since an earlier run was to switch: add --switch to end that, or have \
             {0} take them again with `kinfold table set {0} --moved-to ''`",
            plan.from
        )),
        moved => Ok(moved.is_some() && is_open),
    }
}

fn unfit<T>(why: String) -> Result<T, BackupError> {
    Err(BackupError::Unfit(why))
}

/// Reads the source table's change feed during a copy.
struct Follower {
    source: Source,
    table: String,
    cursor: String,
}

impl Follower {
    /// Starts reading at the current end of the change feed.
    fn begin(source: &Source, table: &Found) -> Result<Self, BackupError> {
        let mut follower =
            Follower { source: source.clone(), table: table.name.clone(), cursor: String::new() };
        follower.cursor = follower.ask()?.cursor;
        Ok(follower)
    }

    /// Fetches the next page of changes. The client retries transient errors.
    fn ask(&self) -> Result<Changes, BackupError> {
        let call = self.source.client().table(&self.table).changes();
        let call = match self.cursor.is_empty() {
            true => call,
            false => call.since(&self.cursor).parameter("limit", TOGETHER),
        };
        Ok(self.source.wait(call.into_future())?)
    }

    /// Copies one page of changes. Returns the number of items and whether more changes may be
    /// waiting.
    fn step(
        &mut self,
        carrier: &Carrier<'_>,
        watch: Watcher<'_>,
    ) -> Result<(usize, bool), BackupError> {
        let changes = match self.ask() {
            Ok(changes) => changes,
            // The cursor is no longer valid, because it expired or its nodes are gone. Restart the
            // feed and compare the tables in full.
            Err(BackupError::Client(ClientError::Refused(problem)))
                if matches!(&*problem.code, "cursor_expired" | "invalid_cursor") =>
            {
                self.cursor.clear();
                self.cursor = self.ask()?.cursor;
                carrier.compare(watch)?;
                return Ok((TOGETHER, true));
            }
            Err(error) => return Err(error),
        };
        let keys = changes.items.iter().map(|change| Carrier::key(&change.key));
        let keys: Vec<ItemKey> = keys.collect();
        carrier.refresh(keys, watch)?;
        self.cursor = changes.cursor;
        Ok((changes.items.len(), changes.items.len() >= TOGETHER))
    }

    /// Copies changes until less than a full page remains. Fails after `MAX_CATCH_UP_DURATION`.
    fn catch_up(&mut self, carrier: &Carrier<'_>, watch: Watcher<'_>) -> Result<(), BackupError> {
        let begun = Stopwatch::start();
        while self.step(carrier, watch)?.1 {
            if begun.elapsed_ns() > MAX_CHASE.as_nanos() as u64 {
                return unfit(format!(
                    "{} changes faster than it can be copied: try again when less is written",
                    self.table
                ));
            }
        }
        Ok(())
    }

    /// Copies changes until the change feed is empty.
    fn finish(&mut self, carrier: &Carrier<'_>, watch: Watcher<'_>) -> Result<(), BackupError> {
        while self.step(carrier, watch)?.0 > 0 {}
        Ok(())
    }
}

/// Returns the read quorum that covers every replica of a table, so that no write can be missed.
fn all(table: &Found, cluster: &Cluster) -> u32 {
    table.definition.n.min(cluster.members)
}
