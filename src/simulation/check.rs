//! Checks the invariants of the protocol against what a run's clients saw and what its stores hold.
//! The numbers are those of the protocol page.
//!
//! Some are checked during a run. `disk.rs` checks 5, and that a write is carried out once and is
//! later than what it saw, where a store changes a row. This file checks 4, 8 and the promises of
//! strict quorums where a client gets an answer. The others are checked once the faults are over. 7
//! is 1 in runs that crash. 9 has a test of its own.

use std::collections::{BTreeMap, BTreeSet};

use super::coverage::{Check, Exemption};
use super::history::{History, LateRetry, Seen, Write};
use super::plan::{AMNESIC, HINTS_ARE_LOST_BY, SimulationPlan};
use super::tables::Kind;
use super::workload::Run;
use super::{NO_UPKEEP, Violation, World, expiry};
use crate::protocol::catalog::DEFAULT_MAX_ACTORS;
use crate::protocol::dot::Dot;
use crate::protocol::machine::{DEFAULT_BACKGROUND_PERCENT, Upkeep};
use crate::protocol::message::{Ask, ItemRequest, Response};
use crate::protocol::once::{MAX_KEYS, is_key};
use crate::protocol::siblings::SiblingSet;

use super::faults::FaultKind;

/// How long a healed cluster may take until every node serves and sees all others.
const SETTLES_WITHIN_MS: u64 = 120_000;
/// How long it may take until all hints are delivered: longer than the longest
/// pause after a target failed.
const HINTS_WITHIN_MS: u64 = 240_000;
/// How long it may take until the trees agree: some exchange intervals.
const AGREES_WITHIN_MS: u64 = 240_000;
/// How long after a read its repairs take at most.
const REPAIRS_WITHIN_MS: u64 = 100;

/// How many actors contexts keep by default.
const MAX_ACTORS: usize = DEFAULT_MAX_ACTORS as usize;

/// Returns whether a Raft member may have lost votes or log entries without detecting it.
pub(super) fn members_may_forget(run: &Run) -> bool {
    let has_struck = |kind| run.nemesis.counts.contains_key(kind);
    AMNESIC.iter().any(has_struck)
}

fn violation(run: &Run, invariant: u8, item: Option<usize>, what: String) -> Violation {
    Violation {
        invariant,
        item: item.map(|item| run.items[item].item.clone()),
        at_ms: run.world.now_ms,
        what,
    }
}

/// Waits until every node serves, no hint is left and the replicas agree. `may_forget`: members of
/// strict groups may have forgotten what they agreed to.
pub(super) fn settle(world: &mut World, may_forget: bool) -> Result<(), Violation> {
    let violation = |world: &World, invariant, what| Violation {
        invariant,
        item: None,
        at_ms: world.now_ms,
        what,
    };
    if !world.run_until(SETTLES_WITHIN_MS, World::is_settled) {
        let why = world.unrest().unwrap_or_default();
        let what = format!("the cluster did not settle after it was healed: {why}");
        return Err(violation(world, 0, what));
    }
    if !world.run_until(HINTS_WITHIN_MS, |world| world.hints() == 0) {
        let what = format!("{} hints were not delivered", world.hints());
        return Err(violation(world, 2, what));
    }
    let whole = world.make_strict_whole(may_forget);
    whole.map_err(|what| violation(world, 0, what))?;
    // Nothing may be forgotten from here on, because that would blur the checks.
    let upkeep = world.settings.upkeep;
    world.set_upkeep(Upkeep {
        reap_after_ms: 1 << 40,
        background_percent: DEFAULT_BACKGROUND_PERCENT,
        ..upkeep
    });
    let agreed = world
        .run_until(AGREES_WITHIN_MS, |world| world.is_settled() && world.disagreement().is_none());
    if !agreed {
        let why = world.disagreement();
        let what = format!("the replicas do not agree: {}", why.unwrap_or_default());
        return Err(violation(world, 2, what));
    }
    Ok(())
}

/// Adds to a violation what replicas that do not agree hold of the first item that differs.
pub(super) fn name_difference(run: &Run, mut violation: Violation) -> Violation {
    let world = &run.world;
    let held = |history: &History| -> Vec<SiblingSet> {
        let at = |node| world.stored(node, history.table.name, &history.key);
        let sets = world.members().into_iter().map(at);
        sets.filter(|set| !set.is_empty()).collect()
    };
    let differs = |sets: &Vec<SiblingSet>| sets.windows(2).any(|pair| pair[0] != pair[1]);
    let mut all = run.items.iter().map(|history| (history, held(history)));
    if let Some((history, sets)) = all.find(|(_, sets)| differs(sets)) {
        violation.item = Some(history.item.clone());
        violation.what += &format!("; of {}/{:?}: {sets:?}", history.table.name, history.key);
    }
    violation
}

/// Reads an item from all replicas, which repairs those that differ.
fn read_all(run: &mut Run, item: usize, node: usize) -> Result<SiblingSet, Violation> {
    let history = &run.items[item];
    let n = history.table.n.min(run.world.members().len() as u32);
    let id = run.world.ask(node, history.table.name, &history.key, |request| ItemRequest {
        ask: Ask::Get { raw: true },
        r: n,
        strict: true,
        timeout_ms: 10_000,
        ..request
    });
    run.world.run_until(11_000, |world| world.responses.contains_key(&id));
    run.world.run(REPAIRS_WITHIN_MS);
    match run.world.responses.remove(&id) {
        Some(Response::Siblings { set, .. }) => Ok(set),
        Some(Response::Absent { context: None }) => Ok(SiblingSet::new()),
        // The item has expired: the stored rows are compared all the same.
        Some(Response::Absent { .. }) if run.plan.expires => {
            let history = &run.items[item];
            let mut joined = SiblingSet::new();
            for node in run.world.members() {
                joined.sync(&run.world.stored(node, history.table.name, &history.key));
            }
            Ok(joined)
        }
        other => {
            let what = format!("a read of a healed cluster gave {other:?}");
            Err(violation(run, 0, Some(item), what))
        }
    }
}

/// One of the members.
fn some_member(run: &Run, choice: usize) -> usize {
    let members = run.world.members();
    members[choice % members.len()]
}

/// Reads every item through some node.
pub(super) fn read_everything(run: &mut Run) -> Result<(), Violation> {
    for item in 0..run.items.len() {
        read_all(run, item, some_member(run, item))?;
    }
    Ok(())
}

/// 2: every owner holds this, and all other nodes nothing.
fn check_replicas(run: &Run, item: usize, set: &SiblingSet) -> Result<(), Violation> {
    let history = &run.items[item];
    let preference = run.world.preference(history.table.name, &history.key);
    let n = (history.table.n as usize).min(preference.len());
    for node in run.world.members() {
        let stored = run.world.stored(node, history.table.name, &history.key);
        let is_primary = preference[..n].contains(&run.world.node_id(node));
        let expected = if is_primary { set.clone() } else { SiblingSet::new() };
        if stored != expected {
            let name = history.name();
            let what = format!("{name} on n{node} is {stored:?}, not {expected:?}");
            return Err(violation(run, 2, Some(item), what));
        }
    }
    Ok(())
}

/// Checks a run that has been played.
pub fn check(run: &mut Run) -> Result<(), Violation> {
    if let Some(violation) = &run.world.violation {
        return Err(violation.clone());
    }
    let may_forget = members_may_forget(run);
    settle(&mut run.world, may_forget).map_err(|violation| name_difference(run, violation))?;
    run.give_up();
    if run.plan.expires && run.plan.settings.upkeep != NO_UPKEEP {
        expiry::wait_removed(&mut run.world, &run.items)?;
    }
    let items = run.items.len();
    if !run.plan.faults.has_any(&HINTS_ARE_LOST_BY) {
        // Hints alone have brought every replica up to date: the nodes that hold most hold
        // everything.
        run.world.run(2_000);
        if run.plan.settings.upkeep == NO_UPKEEP {
            // Otherwise anti-entropy may have done the work.
            run.world.coverage.record(Check::HintedHandoff);
        }
        for item in 0..items {
            let history = &run.items[item];
            let mut joined = SiblingSet::new();
            for node in 0..run.world.len() {
                joined.sync(&run.world.stored(node, history.table.name, &history.key));
            }
            if history.table.kind != (Kind::Register { forgets: true }) {
                check_replicas(run, item, &joined)?;
            }
        }
    }
    read_everything(run)?;
    // 6: reads of converged data write nothing.
    let writes = run.world.row_writes;
    for item in 0..items {
        let set = read_all(run, item, some_member(run, item + 1))?;
        run.world.coverage.record(Check::Convergence);
        check_replicas(run, item, &set)?;
        let checked = match run.items[item].table.kind {
            kind @ Kind::Register { .. } => {
                let forgets = forgets(kind, &set);
                let (world, history) = (&mut run.world, &run.items[item]);
                match check_register(world, history, &set, forgets) {
                    Ok(()) if !forgets => check_ended(world, history, &set),
                    checked => checked,
                }
            }
            Kind::Lines | Kind::Set => {
                run.world.coverage.record(Check::Sets);
                check_lines(&run.items[item], &set)
            }
            Kind::Counter => {
                run.world.coverage.record(Check::Counters);
                check_counter(run, item)
            }
        };
        checked.map_err(|(invariant, what)| {
            let name = run.items[item].name();
            violation(run, invariant, Some(item), format!("{name}: {what}"))
        })?;
    }
    run.world.coverage.record(Check::ReadOnlyReads);
    if run.world.row_writes != writes {
        let what = "reads of converged data wrote something".to_owned();
        return Err(violation(run, 6, None, what));
    }
    check_strict(run)?;
    if let Some(backup) = run.backup.take() {
        backup.check(&mut run.world, &run.plan, &run.items)?;
    }
    if let Some(follower) = run.follower.take() {
        follower.check(&mut run.world, &run.plan, &run.items)?;
    }
    match &run.world.violation {
        Some(violation) => Err(violation.clone()),
        None => Ok(()),
    }
}

/// The promises of a strict table, if the run has one, as far as they hold under its faults.
fn check_strict(run: &mut Run) -> Result<(), Violation> {
    let counts = &run.nemesis.counts;
    let struck = |kinds: &[FaultKind]| kinds.iter().any(|kind| counts.contains_key(kind));
    let has_order = !members_may_forget(run);
    if run.world.strict_set_aside > 0 && has_order && !struck(&[FaultKind::Snapshot]) {
        let what = "a node that had lost nothing set its strict items aside".to_owned();
        return Err(violation(run, 0, None, what));
    }
    let is_off = struck(&[FaultKind::ClockStep, FaultKind::ClockDrift]);
    let has_time = !is_off || run.plan.settings.wrong_clocks == 1;
    match &mut run.strict {
        Some(clients) => clients.check(&mut run.world, has_order, has_time),
        None => Ok(()),
    }
}

type Checked = Result<(), (u8, String)>;

/// 1, 3 and 4 for a register.
fn check_register(
    world: &mut World,
    history: &History,
    set: &SiblingSet,
    forgets: bool,
) -> Checked {
    let mut shown = BTreeMap::new();
    for (dot, version) in set.siblings() {
        let Some(value) = &version.value else {
            continue;
        };
        match history.write_of(value) {
            Some(number) => shown.insert(number, dot),
            None => return Err((4, format!("nobody wrote {}", value.escape_ascii()))),
        };
    }
    // A client that had a write in its context may have superseded it, whether its own later write
    // was acknowledged or not.
    let (mut may_be_over, mut must_be_over) = (Seen::default(), Seen::default());
    for write in &history.writes {
        may_be_over.join(&write.seen);
        if write.acknowledged && write.survives {
            must_be_over.join(&write.seen);
        }
    }
    for (number, write) in history.writes.iter().enumerate() {
        let Some(value) = &write.value else { continue };
        let value = value.escape_ascii();
        let is_stored = write.acknowledged && write.survives && write.lasts(world.now_ms);
        if is_stored && !may_be_over.contains(number) {
            world.coverage.record(Check::Durability);
            if !shown.contains_key(&number) {
                let what = format!("the acknowledged write {value} is lost: {set:?}");
                return Err((1, what));
            }
        }
        if forgets || !must_be_over.contains(number) {
            continue;
        }
        world.coverage.record(Check::Superseded);
        let Some(&dot) = shown.get(&number) else {
            continue;
        };
        // `docs/guarantees.md` documents this limit: the retry was executed as a new write.
        let retry = minting_retry(world, write, dot);
        if !(retry.is_some_and(|retry| retry.has_new_primaries) && has_evicted_keys(set)) {
            return Err((3, format!("the superseded write {value} is back: {set:?}")));
        }
        world.coverage.exempt(Exemption::RetryAtNewPrimaries);
    }
    Ok(())
}

/// Returns the late retry that minted this version, if the version comes from one.
fn minting_retry(world: &World, write: &Write, dot: Dot) -> Option<LateRetry> {
    let retry = write.late_retry;
    retry.filter(|retry| world.audit.is_minted_since(dot, retry.sent_ms))
}

/// Checks invariant 3 for values that had expired when their register was written again.
fn check_ended(world: &mut World, history: &History, set: &SiblingSet) -> Checked {
    let Some(recreation) = expiry::last_recreation(&world.audit, history) else {
        return Ok(());
    };
    world.coverage.record(Check::TtlNoResurrection);
    for (dot, version) in set.siblings() {
        let Some(value) = &version.value else {
            continue;
        };
        let earlier = history.write_of(value).filter(|write| *write < recreation);
        // A write that only its late retry executed is in effect a later write.
        if earlier.is_some_and(|it| minting_retry(world, &history.writes[it], dot).is_none()) {
            let value = value.escape_ascii();
            return Err((3, format!("the expired value {value} is back: {set:?}")));
        }
    }
    Ok(())
}

/// 1 and 4 for lines: every acknowledged line is there, and no other.
fn check_lines(history: &History, set: &SiblingSet) -> Checked {
    let lines: BTreeSet<String> = set
        .siblings()
        .filter_map(|(_, version)| version.value.as_ref())
        .flat_map(|value| {
            String::from_utf8_lossy(value)
                .lines()
                .filter(|line| !line.is_empty())
                .map(str::to_owned)
                .collect::<Vec<_>>()
        })
        .collect();
    if let Some(lost) = history.lines_acknowledged.difference(&lines).next() {
        return Err((1, format!("the acknowledged line {lost} is lost: {set:?}")));
    }
    match lines.difference(&history.lines_asked).next() {
        Some(strange) => Err((4, format!("nobody wrote the line {strange}"))),
        None => Ok(()),
    }
}

/// 1 and 4 for a counter: it shows the sum of all acknowledged operations, and of any of those
/// whose outcome is unknown.
fn check_counter(run: &mut Run, item: usize) -> Checked {
    let node = some_member(run, 0);
    let history = &run.items[item];
    let id = run.world.ask(node, history.table.name, &history.key, |request| ItemRequest {
        ask: Ask::Get { raw: false },
        ..request
    });
    run.world.run(1_500);
    let (least, most) = (history.sum + history.less, history.sum + history.more);
    let shown = match run.world.responses.remove(&id) {
        Some(Response::Value(value)) => String::from_utf8_lossy(&value.value).parse::<i64>().ok(),
        Some(Response::Absent { .. }) => Some(0),
        _ => None,
    };
    match shown {
        None => Err((0, "a counter of a healed cluster has no value".to_owned())),
        Some(shown) if shown < least => {
            Err((1, format!("the counter shows {shown}, at least {least} were added")))
        }
        Some(shown) if shown > most => {
            Err((4, format!("the counter shows {shown}, at most {most} were added")))
        }
        Some(_) => Ok(()),
    }
}

/// Whether a write's key may have been forgotten, because there are later ones.
fn is_forgotten(dot: Dot, set: &SiblingSet) -> bool {
    is_key(dot.actor) && has_evicted_keys(set)
}

/// Returns whether an item's context is full of idempotency keys, so that it may have dropped some.
fn has_evicted_keys(set: &SiblingSet) -> bool {
    let keys = set.context().iter().filter(|(actor, _)| is_key(*actor));
    keys.count() >= MAX_KEYS
}

/// A client got a register's siblings. 4: a client wrote each of them. The promise of strict
/// quorums: with R + W > N, the shown versions have seen everything that was acknowledged before
/// the read began. (This does not hold where disks return to an earlier state, nor while members
/// change.)
pub(super) fn on_shown(
    world: &mut World,
    plan: &SimulationPlan,
    history: &History,
    set: &SiblingSet,
    r: u32,
    strict: bool,
    asked_ms: u64,
) {
    for (_, version) in set.siblings() {
        if let Some(value) = &version.value
            && history.write_of(value).is_none()
        {
            let value = value.escape_ascii().to_string();
            world.violated(4, Some(&history.item), || format!("nobody wrote {value}"));
        }
    }
    if strict && !forgets(history.table.kind, set) {
        let n = history.table.n.min(plan.settings.nodes as u32);
        let strict = history.strict.iter();
        for promised in strict.filter(|promised| plan.promises_reads(promised.w)) {
            let value = history.writes[promised.write].value.as_ref();
            let dot = value.and_then(|value| world.dots.get(value)).copied();
            let Some(dot) = dot.filter(|dot| !is_forgotten(*dot, set)) else {
                continue;
            };
            let before = promised.at_ms < asked_ms;
            if !before || promised.w + r <= n {
                continue;
            }
            world.coverage.record(Check::QuorumReads);
            if !set.context().covers(dot) {
                world.violated(1, Some(&history.item), || {
                    let w = promised.w;
                    format!(
                        "a strict read (r={r}) asked at {asked_ms} ms did not see the strict \
                         write of {dot:?} (w={w}), acknowledged at {} ms: {set:?}",
                        promised.at_ms
                    )
                });
            }
        }
    }
}

/// A client heard that an item was never written. 8: that is impossible once all owners have
/// acknowledged a write.
pub(super) fn on_absent(
    world: &mut World,
    plan: &SimulationPlan,
    history: &History,
    asked_ms: u64,
) {
    let n = history.table.n.min(plan.settings.nodes as u32);
    if !plan.promises_reads(n) {
        return;
    }
    world.coverage.record(Check::AbsentReads);
    let known = history.strict.iter().find(|promised| promised.w == n && promised.at_ms < asked_ms);
    if let Some(promised) = known {
        let at_ms = promised.at_ms;
        world.violated(8, Some(&history.item), || {
            format!(
                "a read asked at {asked_ms} ms says that nothing was ever there, after all \
                 primaries acknowledged a write at {at_ms} ms"
            )
        });
    }
}

/// Whether truncation may have let a superseded version come back: in a table that keeps few
/// actors, or in an item with as many writers as contexts keep.
fn forgets(kind: Kind, set: &SiblingSet) -> bool {
    kind == (Kind::Register { forgets: true }) || {
        let actors = set.context().iter().filter(|(actor, _)| !is_key(*actor));
        actors.count() >= MAX_ACTORS
    }
}
