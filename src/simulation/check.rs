//! Checks the protocol's invariants, using the client history and the contents of the stores.
//! Invariant numbers are those of the protocol specification.
//!
//! - On every row change, the simulated disk checks that dots are unique (5), and that a write is
//!   executed once and is timestamped after its causal predecessors.
//! - On every response, this module checks for phantom values (4), false "not found" results (8)
//!   and the strict quorum guarantee.
//! - The other invariants are checked after all faults have ended. Invariant 7 is durability (1) in
//!   runs with crashes, and 9 has its own test.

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

/// Time allowed for a healed cluster until every node is ready and sees all others as up.
const SETTLES_WITHIN_MS: u64 = 120_000;
/// Time allowed for hinted handoff. Exceeds the longest backoff after a failed delivery.
const HINTS_WITHIN_MS: u64 = 240_000;
/// Time allowed for the Merkle trees to converge: several anti-entropy intervals.
const AGREES_WITHIN_MS: u64 = 240_000;
/// Time to wait after a read for its read repair to finish.
const REPAIRS_WITHIN_MS: u64 = 100;

/// Default number of actors at which causal contexts are truncated.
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

/// Runs until every node is ready, all hints are delivered and the replicas have converged. Set
/// `raft_state_lost` if faults may have erased Raft votes or log entries.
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
    // Disable tombstone GC from here on, because it would remove state that the checks need.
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

/// Adds the replica states of the first diverged item to a violation.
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

/// Reads an item with `r = n`, which triggers read repair of stale replicas.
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
        // The item has expired, so use the merged stored rows for the checks.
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

/// Returns the member at index `choice`, modulo the member count.
fn some_member(run: &Run, choice: usize) -> usize {
    let members = run.world.members();
    members[choice % members.len()]
}

/// Reads every item from all its replicas, rotating through the coordinators.
pub(super) fn read_everything(run: &mut Run) -> Result<(), Violation> {
    for item in 0..run.items.len() {
        read_all(run, item, some_member(run, item))?;
    }
    Ok(())
}

/// Checks convergence (invariant 2): every primary stores exactly `set`, and other nodes store
/// nothing.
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

/// Checks all invariants at the end of a run.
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
        // No hints were lost, so every primary must have the merged state even before read repair.
        run.world.run(2_000);
        if run.plan.settings.upkeep == NO_UPKEEP {
            // Count this as coverage of hinted handoff only if anti-entropy could not have done the
            // repair.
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
    // Invariant 6: reading converged data causes no writes.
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

/// Checks the guarantees of the strict table, if the run has one, except those that the injected
/// faults void.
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

/// Checks a register for lost writes (invariant 1), resurrected writes (3) and phantom values (4).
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
    // A write may be superseded by any later write whose context covers it, even an unacknowledged
    // one.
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

/// Returns the write's late retry if it created the version with this dot, otherwise `None`.
fn minting_retry(world: &World, write: &Write, dot: Dot) -> Option<LateRetry> {
    let retry = write.late_retry;
    retry.filter(|retry| world.audit.is_minted_since(dot, retry.sent_ms))
}

/// Checks that values that expired before the item was recreated do not reappear (invariant 3).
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
        // If only the late retry was executed, the write effectively happened after the recreation.
        if earlier.is_some_and(|it| minting_retry(world, &history.writes[it], dot).is_none()) {
            let value = value.escape_ascii();
            return Err((3, format!("the expired value {value} is back: {set:?}")));
        }
    }
    Ok(())
}

/// Checks that a set of lines has every acknowledged line (invariant 1) and no line that was never
/// added (4).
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

/// Checks that a counter is within the bounds set by its acknowledged and indeterminate increments
/// (invariants 1 and 4).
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

/// Returns true if `dot` stands for an idempotency key that newer keys may have evicted from the
/// context.
fn is_forgotten(dot: Dot, set: &SiblingSet) -> bool {
    is_key(dot.actor) && has_evicted_keys(set)
}

/// Returns whether an item's context is full of idempotency keys, so that it may have dropped some.
fn has_evicted_keys(set: &SiblingSet) -> bool {
    let keys = set.context().iter().filter(|(actor, _)| is_key(*actor));
    keys.count() >= MAX_KEYS
}

/// Checks the siblings that a register read returned. Each must have been written by a client
/// (invariant 4). With strict quorums and R + W > N, they must cover every write acknowledged
/// before the read, unless disks are rolled back or membership changes.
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

/// Checks a read that reported an item as never written. That violates invariant 8 if all primaries
/// had acknowledged a write before the read.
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

/// Returns true if the causal context may have been truncated, which can resurrect superseded
/// versions. That happens with a low actor limit or when the item reaches the default limit.
fn forgets(kind: Kind, set: &SiblingSet) -> bool {
    kind == (Kind::Register { forgets: true }) || {
        let actors = set.context().iter().filter(|(actor, _)| !is_key(*actor));
        actors.count() >= MAX_ACTORS
    }
}
