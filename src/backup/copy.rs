//! Fills a strict table from another one that clients go on using, and has it take that one's place.
//!
//! The new table is closed to clients until it does (`target.rs`). The old one keeps its changes: first
//! everything is copied, then what changed since (`carrier.rs`). To switch, the old table refuses
//! writes, and every node has that on its disk before the rest is copied and both tables are compared
//! (`switch.rs`).
//!
//! Promises: the same command goes on after a break, and ends an earlier one that still runs; no write
//! that a client was told is done is missing in the new table, and none is in it twice; the old table
//! takes writes again if a switch fails before the new one was opened.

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

/// For how long the old table keeps its changes if it kept none: a copy that broke off can go on
/// within that time without reading everything again.
const KEPT: &str = "1d";
/// The most changes that an answer has. One with fewer has all there were.
const TOGETHER: usize = 1_000;
/// How long to follow a table that changes faster than it is copied.
const MAX_CHASE: Duration = Duration::from_secs(600);

/// What the operator asks for.
#[derive(Clone, Debug, Default)]
pub struct CopyPlan {
    pub from: String,
    pub to: String,
    /// Whether the new table takes the old one's place.
    pub switch: bool,
}

/// What was done.
#[derive(Clone, Debug, Default)]
pub struct Copied {
    /// How many items the new table has.
    pub items: u64,
    /// How many were written or deleted there by this run.
    pub sent: u64,
    /// Whether an earlier run had begun.
    pub resumed: bool,
    /// Whether the new table has taken the old one's place.
    pub switched: bool,
    /// Whether an earlier run had done all.
    pub was_done: bool,
    /// For how long no table took writes.
    pub closed: Duration,
}

/// Copies a table.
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

/// Whether the new table has taken the old one's place already.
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

/// A reader of the old table's changes.
struct Follower {
    source: Source,
    table: String,
    cursor: String,
}

impl Follower {
    /// Begins with what changes from now on.
    fn begin(source: &Source, table: &Found) -> Result<Self, BackupError> {
        let mut follower =
            Follower { source: source.clone(), table: table.name.clone(), cursor: String::new() };
        follower.cursor = follower.ask()?.cursor;
        Ok(follower)
    }

    /// The next changes. The client repeats what may pass.
    fn ask(&self) -> Result<Changes, BackupError> {
        let call = self.source.client().table(&self.table).changes();
        let call = match self.cursor.is_empty() {
            true => call,
            false => call.since(&self.cursor).parameter("limit", TOGETHER),
        };
        Ok(self.source.wait(call.into_future())?)
    }

    /// Copies what changed. Returns how many items that were, and whether more may follow at once.
    fn step(
        &mut self,
        carrier: &Carrier<'_>,
        watch: Watcher<'_>,
    ) -> Result<(usize, bool), BackupError> {
        let changes = match self.ask() {
            Ok(changes) => changes,
            // The nodes that had these changes are gone, or it took too long.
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

    /// Copies what changed until little is left.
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

    /// Copies what changed until nothing is left.
    fn finish(&mut self, carrier: &Carrier<'_>, watch: Watcher<'_>) -> Result<(), BackupError> {
        while self.step(carrier, watch)?.0 > 0 {}
        Ok(())
    }
}

/// How many owners have to agree on each item of a table when none may be missed.
fn all(table: &Found, cluster: &Cluster) -> u32 {
    table.definition.n.min(cluster.members)
}
