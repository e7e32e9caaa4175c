//! Cutover from the source table to the target table at the end of a table copy.
//!
//! Guarantees:
//! - Before the final changes are copied, every node has persisted that the source table is
//!   read-only, so no node accepts a write later, even after downtime.
//! - The target table is opened to clients only once both tables are equal.
//! - If the cutover fails before that, the source table becomes writable again.

use std::time::Duration;

use serde_json::json;

use super::carrier::Carrier;
use super::{CopyPlan, Follower, unfit};
use crate::clock::Stopwatch;
use crate::source::Source;
use crate::{BackupError, Watcher};

/// Timeout for every node to persist that the source table is read-only, and separately for hinted
/// handoff to drain.
const MAX_WAIT: Duration = Duration::from_secs(20);
const WAIT: Duration = Duration::from_millis(100);
/// Maximum number of comparison passes. Each pass copies the items that still differ.
const MAX_COMPARED: u32 = 5;

/// Fails if a node is down, because it could accept writes to the source table when it returns.
/// Then waits for hinted handoff to drain.
pub fn check_members(sources: &[Source], table: &str) -> Result<(), BackupError> {
    let members = sources[0].members()?;
    let away = members.iter().filter(|member| !member.is_up);
    let away: Vec<&str> = away.map(|member| &*member.name).collect();
    match away.is_empty() {
        true => wait_for_hints(sources),
        false => Err(BackupError::Away { table: table.to_owned(), nodes: away.join(", ") }),
    }
}

/// Waits until none of the given nodes has pending hints.
fn wait_for_hints(sources: &[Source]) -> Result<(), BackupError> {
    let begun = Stopwatch::start();
    for source in sources {
        while source.members()?.iter().any(|member| member.hints > 0) {
            if begun.elapsed_ns() > MAX_WAIT.as_nanos() as u64 {
                return Err(BackupError::Behind);
            }
            std::thread::sleep(WAIT);
        }
    }
    Ok(())
}

/// Blocks writes to the source table, copies the remaining changes with read quorum `r` and opens
/// the target table to clients.
pub fn switch(
    plan: &CopyPlan,
    carrier: &Carrier<'_>,
    r: u32,
    follower: &mut Follower,
    watch: Watcher<'_>,
) -> Result<(), BackupError> {
    let source = follower.source.clone();
    // A node may have gone down since the copy started.
    check_members(&carrier.sources, &plan.from)?;
    let carrier = carrier.in_haste(r);
    let moved = close(&source, plan, &carrier.sources)
        .and_then(|()| follower.finish(&carrier, watch))
        .and_then(|()| equal(&carrier, plan, watch))
        .and_then(|()| check_closed(&source, plan));
    if let Err(error) = moved {
        return Err(BackupError::NotSwitched {
            table: plan.from.clone(),
            is_open: open_again(&source, plan, carrier.run()),
            source: Box::new(error),
        });
    }
    // From here on the source table stays read-only even on error, because the target table may
    // already be open.
    source.change_table(&plan.to, &json!({"restoring": null}))?;
    Ok(())
}

/// Makes the source table read-only and waits until every node has persisted that.
fn close(source: &Source, plan: &CopyPlan, sources: &[Source]) -> Result<(), BackupError> {
    let begun = Stopwatch::start();
    let has_time = || begun.elapsed_ns() < MAX_WAIT.as_nanos() as u64;
    loop {
        let told = source.change_table(&plan.from, &json!({ "moved_to": plan.to }))?;
        let unconfirmed = told["unconfirmed"].as_array().cloned();
        match unconfirmed {
            Some(nodes) if nodes.is_empty() => break,
            Some(_) if has_time() => std::thread::sleep(WAIT),
            nodes => {
                let nodes = nodes.unwrap_or_default();
                let names: Vec<&str> = nodes.iter().filter_map(|name| name.as_str()).collect();
                return Err(BackupError::Away {
                    table: plan.from.clone(),
                    nodes: names.join(", "),
                });
            }
        }
    }
    wait_for_hints(sources)
}

/// Makes the source table writable again. Returns false if that fails, or if another copy run has
/// taken over and needs the table read-only.
fn open_again(source: &Source, plan: &CopyPlan, run: &str) -> bool {
    let Ok(tables) = source.tables() else {
        return false;
    };
    let new = tables.iter().find(|table| table.name == plan.to);
    let is_taken = new.is_some_and(|new| new.definition.restoring.as_deref() != Some(run));
    let open = json!({"moved_to": null});
    !is_taken && source.change_table(&plan.from, &open).is_ok()
}

/// Fails if another client made the source table writable again during the cutover.
fn check_closed(source: &Source, plan: &CopyPlan) -> Result<(), BackupError> {
    let tables = source.tables()?;
    let old = tables.iter().find(|table| table.name == plan.from);
    let moved_to = old.and_then(|old| old.definition.moved_to.as_deref());
    match moved_to == Some(&*plan.to) {
        true => Ok(()),
        false => unfit(format!("somebody had {} take writes again", plan.from)),
    }
}

/// Repeats the compare-and-copy pass until the two tables are equal.
fn equal(carrier: &Carrier<'_>, plan: &CopyPlan, watch: Watcher<'_>) -> Result<(), BackupError> {
    for _ in 0..MAX_COMPARED {
        let differing = carrier.compare(watch)?;
        carrier.check_conflicts()?;
        if differing == 0 {
            return Ok(());
        }
    }
    unfit(format!(
        "{} and {} differ again and again, though nobody writes to them",
        plan.from, plan.to
    ))
}
