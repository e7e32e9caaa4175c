//! Has the new table take the old one's place.
//!
//! Promises: before the rest is copied, every node has on its disk that the old table takes no more
//! writes, so none takes one later, whenever it was away; the new table is opened only when both are
//! equal; if something fails before that, the old one takes writes again.

use std::time::Duration;

use serde_json::json;

use super::carrier::Carrier;
use super::{CopyPlan, Follower, unfit};
use crate::clock::Stopwatch;
use crate::source::Source;
use crate::{BackupError, Watcher};

/// How long to wait until every node has stored that the old table takes no more writes, and how long
/// until it has got what others kept for it.
const MAX_WAIT: Duration = Duration::from_secs(20);
/// How long to wait before nodes are asked again.
const WAIT: Duration = Duration::from_millis(100);
/// How often the tables are compared, since each time what differs is copied again.
const MAX_COMPARED: u32 = 5;

/// Refuses to switch while a node is away: it could take writes to the old table when it is back. Then
/// waits until others have given it what was written meanwhile.
pub fn check_members(sources: &[Source], table: &str) -> Result<(), BackupError> {
    let members = sources[0].members()?;
    let away = members.iter().filter(|member| !member.is_up);
    let away: Vec<&str> = away.map(|member| &*member.name).collect();
    match away.is_empty() {
        true => wait_for_hints(sources),
        false => Err(BackupError::Away { table: table.to_owned(), nodes: away.join(", ") }),
    }
}

/// Waits until the nodes that are asked keep no writes for others.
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

/// Has the new table take the old one's place. `r` owners must agree on what the old one has.
pub fn switch(
    plan: &CopyPlan,
    carrier: &Carrier<'_>,
    r: u32,
    follower: &mut Follower,
    watch: Watcher<'_>,
) -> Result<(), BackupError> {
    let source = follower.source.clone();
    // Much may have happened since the copy began.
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
    // From here on the old table stays closed: the new one may be open already.
    source.change_table(&plan.to, &json!({"restoring": null}))?;
    Ok(())
}

/// Has the old table refuse writes, and waits until every node has stored that.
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

/// Has the old table take writes again, unless another run has taken over, which needs it closed.
/// Returns whether it does.
fn open_again(source: &Source, plan: &CopyPlan, run: &str) -> bool {
    let Ok(tables) = source.tables() else {
        return false;
    };
    let new = tables.iter().find(|table| table.name == plan.to);
    let is_taken = new.is_some_and(|new| new.definition.restoring.as_deref() != Some(run));
    let open = json!({"moved_to": null});
    !is_taken && source.change_table(&plan.from, &open).is_ok()
}

/// Fails if somebody has had the old table take writes again meanwhile.
fn check_closed(source: &Source, plan: &CopyPlan) -> Result<(), BackupError> {
    let tables = source.tables()?;
    let old = tables.iter().find(|table| table.name == plan.from);
    let moved_to = old.and_then(|old| old.definition.moved_to.as_deref());
    match moved_to == Some(&*plan.to) {
        true => Ok(()),
        false => unfit(format!("somebody had {} take writes again", plan.from)),
    }
}

/// Compares the tables until they are equal.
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
