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

use kinfold_causality::dot::Dot;
use kinfold_causality::idempotency::MAX_IDEMPOTENCY_KEYS;
use kinfold_causality::siblings::{SiblingSet, Version};
use kinfold_cluster::catalog::DEFAULT_MAX_ACTORS;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use crate::coverage::{Check, Exemption};
use crate::faults::FaultKind;
use crate::history::{ClientWrite, ItemHistory, LateRetry, WriteSet};
use crate::plan::{HINT_LOSS_FAULTS, SILENT_ROLLBACK_FAULTS, SimulationPlan};
use crate::tables::{SHORT_CONTEXT_MAX_ACTORS, WorkloadKind};
use crate::workload::WorkloadRun;
use crate::{NO_REPAIR, Simulation, Violation, expiry};

/// Time allowed for a healed cluster until every node is ready and sees all others as up.
const STABILIZE_TIMEOUT_MS: u64 = 120_000;
/// Time allowed for hinted handoff. Exceeds the longest backoff after a failed delivery.
const HANDOFF_TIMEOUT_MS: u64 = 240_000;
/// Time allowed for the Merkle trees to converge: several anti-entropy intervals.
const CONVERGENCE_TIMEOUT_MS: u64 = 240_000;
/// Time to wait after a read for its read repair to finish.
const READ_REPAIR_WAIT_MS: u64 = 100;

/// Returns whether a Raft member may have lost votes or log entries without detecting it.
pub(super) fn raft_state_may_be_lost(run: &WorkloadRun) -> bool {
    let was_injected = |kind| run.nemesis.fault_counts.contains_key(kind);
    SILENT_ROLLBACK_FAULTS.iter().any(was_injected)
}

fn violation(run: &WorkloadRun, invariant: u8, item: Option<usize>, message: String) -> Violation {
    run.sim.new_violation(invariant, item.map(|item| &run.items[item].item_key), message)
}

/// Runs until every node is ready, all hints are delivered and the replicas have converged. Set
/// `raft_state_lost` if faults may have erased Raft votes or log entries.
pub fn wait_for_convergence(sim: &mut Simulation, raft_state_lost: bool) -> Result<(), Violation> {
    if !sim.run_until(STABILIZE_TIMEOUT_MS, Simulation::is_stable) {
        let reason = sim.instability_reason().unwrap_or_default();
        let message = format!("the cluster did not settle after it was healed: {reason}");
        return Err(sim.new_violation(0, None, message));
    }
    if !sim.run_until(HANDOFF_TIMEOUT_MS, |sim| sim.pending_hints() == 0) {
        let message = format!("{} hints were not delivered", sim.pending_hints());
        return Err(sim.new_violation(2, None, message));
    }
    let replication_result = sim.wait_for_full_replication(raft_state_lost);
    replication_result.map_err(|message| sim.new_violation(0, None, message))?;
    // Disable tombstone GC from here on, because it would remove state that the checks need.
    let repair_settings = sim.settings.repair;
    sim.set_repair_settings(RepairSettings {
        tombstone_grace_ms: 1 << 40,
        anti_entropy_interval_ms: repair_settings.anti_entropy_interval_ms,
        ..RepairSettings::default()
    });
    let converged = sim.run_until(CONVERGENCE_TIMEOUT_MS, |sim| {
        sim.is_stable() && sim.divergence_reason().is_none()
    });
    if !converged {
        let reason = sim.divergence_reason();
        let message = format!("the replicas do not agree: {}", reason.unwrap_or_default());
        return Err(sim.new_violation(2, None, message));
    }
    Ok(())
}

/// Finds the first item whose replicas differ, and appends each replica's state to the violation's
/// message.
pub(super) fn describe_divergence(run: &WorkloadRun, mut violation: Violation) -> Violation {
    let sim = &run.sim;
    let replica_states = |history: &ItemHistory| -> Vec<SiblingSet> {
        let stored_state_on = |node| sim.stored_state(node, history.table.name, &history.key);
        let sibling_sets = sim.members().into_iter().map(stored_state_on);
        sibling_sets.filter(|set| !set.is_empty()).collect()
    };
    let replicas_differ =
        |sibling_sets: &Vec<SiblingSet>| sibling_sets.windows(2).any(|pair| pair[0] != pair[1]);
    let mut items = run.items.iter().map(|history| (history, replica_states(history)));
    if let Some((history, sibling_sets)) =
        items.find(|(_, sibling_sets)| replicas_differ(sibling_sets))
    {
        violation.item = Some(history.item_key.clone());
        violation.message +=
            &format!("; of {}/{:?}: {sibling_sets:?}", history.table.name, history.key);
    }
    violation
}

/// Reads an item with `r = n`, which triggers read repair of stale replicas.
fn read_from_all_replicas(
    run: &mut WorkloadRun,
    item_index: usize,
    node: usize,
) -> Result<SiblingSet, Violation> {
    let history = &run.items[item_index];
    let replica_count = history.table.replication_factor.min(run.sim.members().len() as u32);
    let id = run.sim.send_request(node, history.table.name, &history.key, |request| ItemRequest {
        operation: ItemOperation::Get { raw: true },
        r: replica_count,
        strict_quorum: true,
        timeout_ms: 10_000,
        ..request
    });
    run.sim.run_until(11_000, |sim| sim.responses.contains_key(&id));
    run.sim.run(READ_REPAIR_WAIT_MS);
    match run.sim.responses.remove(&id) {
        Some(Response::Siblings { set, .. }) => Ok(set),
        Some(Response::Absent { context: None }) => Ok(SiblingSet::new()),
        // The item has expired, so use the merged stored rows for the checks.
        Some(Response::Absent { .. }) if run.plan.uses_ttl => {
            let history = &run.items[item_index];
            let mut merged_siblings = SiblingSet::new();
            for node in run.sim.members() {
                merged_siblings.sync(&run.sim.stored_state(node, history.table.name, &history.key));
            }
            Ok(merged_siblings)
        }
        other => {
            let message = format!("a read of a healed cluster gave {other:?}");
            Err(violation(run, 0, Some(item_index), message))
        }
    }
}

/// Returns the member at index `choice`, modulo the member count.
fn pick_member(run: &WorkloadRun, choice: usize) -> usize {
    let members = run.sim.members();
    members[choice % members.len()]
}

/// Reads every item from all its replicas, rotating through the coordinators.
pub(super) fn read_all_items(run: &mut WorkloadRun) -> Result<(), Violation> {
    for item in 0..run.items.len() {
        read_from_all_replicas(run, item, pick_member(run, item))?;
    }
    Ok(())
}

/// Checks convergence (invariant 2): every primary stores exactly `set`, and other nodes store
/// nothing. If a primary `may_lack_expiry` tombstones, compares only the causal contexts.
fn check_replicas(
    run: &mut WorkloadRun,
    item_index: usize,
    set: &SiblingSet,
    may_lack_expiry: bool,
) -> Result<(), Violation> {
    let history = &run.items[item_index];
    let preference_list = run.sim.preference_list(history.table.name, &history.key);
    let replica_count = (history.table.replication_factor as usize).min(preference_list.len());
    for node in run.sim.members() {
        let stored_siblings = run.sim.stored_state(node, history.table.name, &history.key);
        let is_primary = preference_list[..replica_count].contains(&run.sim.node_id(node));
        let expected = if is_primary { set.clone() } else { SiblingSet::new() };
        let has_every_write = stored_siblings.context() == expected.context();
        // The invariant covers values and contexts. An item's past is no part of the state hash.
        let has_converged = has_every_write && stored_siblings.siblings().eq(expected.siblings());
        if differs_only_in_retry_timestamps(&stored_siblings, &expected)
            && context_may_be_truncated(history.table.workload_kind, set)
        {
            run.sim.coverage.record_exemption(Exemption::RetryTimestampTruncated);
        } else if !has_converged && may_lack_expiry && has_every_write {
            run.sim.coverage.record_exemption(Exemption::ExpiryWithoutHints);
        } else if !has_converged {
            let name = history.name();
            let mut message = format!("{name} on n{node} is {stored_siblings:?}, not {expected:?}");
            if stored_siblings.hash() == expected.hash() {
                let mut pairs = stored_siblings.siblings().zip(expected.siblings());
                message += &format!("; differing versions: {:?}", pairs.find(|(a, b)| a != b));
            }
            return Err(violation(run, 2, Some(item_index), message));
        }
    }
    Ok(())
}

/// Returns true if the sets differ, but only in the timestamps of writes with an idempotency key.
fn differs_only_in_retry_timestamps(set: &SiblingSet, other: &SiblingSet) -> bool {
    let mut pairs = set.siblings().zip(other.siblings());
    set != other
        && set.hash() == other.hash()
        && pairs.all(|((_, version), (_, other))| {
            let retimed = Version { written_at_us: other.written_at_us, ..version.clone() };
            version == other || version.idempotency_dot().is_some() && retimed == *other
        })
}

/// Checks all invariants at the end of a run.
pub fn check_invariants(run: &mut WorkloadRun) -> Result<(), Violation> {
    if let Some(violation) = &run.sim.violation {
        return Err(violation.clone());
    }
    let raft_state_lost = raft_state_may_be_lost(run);
    wait_for_convergence(&mut run.sim, raft_state_lost)
        .map_err(|violation| describe_divergence(run, violation))?;
    run.abandon_pending_requests();
    if run.plan.uses_ttl && run.plan.settings.repair != NO_REPAIR {
        expiry::wait_for_expired_removal(&mut run.sim, &run.items)?;
    }
    let item_count = run.items.len();
    if !run.plan.faults.contains_any(&HINT_LOSS_FAULTS) {
        // No hints were lost, so every primary must have the merged state even before read repair.
        run.sim.run(2_000);
        if run.plan.settings.repair == NO_REPAIR {
            // Record that this run tested hinted handoff: anti-entropy is off, so it cannot have
            // repaired the replicas.
            run.sim.coverage.record(Check::HintedHandoff);
        }
        for item_index in 0..item_count {
            let history = &run.items[item_index];
            let mut merged_siblings = SiblingSet::new();
            for node in 0..run.sim.len() {
                merged_siblings.sync(&run.sim.stored_state(node, history.table.name, &history.key));
            }
            // A proposal gets hints with its coordinator's commit. Without one, only anti-entropy
            // delivers it, and the write was never acknowledged.
            let lacks_hints = run.plan.settings.repair == NO_REPAIR
                && run.sim.audit.open_proposals.iter().any(|(key, _)| *key == history.item_key);
            if history.table.workload_kind != (WorkloadKind::Register { truncates_context: true }) {
                // Expiry tombstones get no hints. Only anti-entropy delivers a missed one.
                let may_have_expired =
                    history.writes.iter().any(|write| !write.is_definitely_live(run.sim.now_ms));
                let may_lack_expiry = may_have_expired && run.plan.settings.repair == NO_REPAIR;
                match check_replicas(run, item_index, &merged_siblings, may_lack_expiry) {
                    Err(_) if lacks_hints => {
                        run.sim.coverage.record_exemption(Exemption::ProposalWithoutHints);
                    }
                    result => result?,
                }
            }
        }
    }
    read_all_items(run)?;
    // Invariant 6: reading converged data causes no writes.
    let row_writes_before_reads = run.sim.row_writes;
    for item_index in 0..item_count {
        let set = read_from_all_replicas(run, item_index, pick_member(run, item_index + 1))?;
        run.sim.coverage.record(Check::Convergence);
        check_replicas(run, item_index, &set, false)?;
        let result = match run.items[item_index].table.workload_kind {
            WorkloadKind::Register { .. } => {
                let (sim, history) = (&mut run.sim, &run.items[item_index]);
                check_register(sim, history, &set)
                    .and_then(|()| check_no_resurrection(sim, history, &set))
            }
            WorkloadKind::Lines | WorkloadKind::Set => {
                run.sim.coverage.record(Check::Sets);
                check_set(&run.items[item_index], &set)
            }
            WorkloadKind::Counter => {
                run.sim.coverage.record(Check::Counters);
                check_counter(run, item_index)
            }
        };
        result.map_err(|(invariant, message)| {
            let name = run.items[item_index].name();
            violation(run, invariant, Some(item_index), format!("{name}: {message}"))
        })?;
    }
    run.sim.coverage.record(Check::ReadOnlyReads);
    if run.sim.row_writes != row_writes_before_reads {
        let message = "reads of converged data wrote something".to_owned();
        return Err(violation(run, 6, None, message));
    }
    check_strict_table(run)?;
    if let Some(backup) = run.backup_client.take() {
        backup.check_restore(&mut run.sim, &run.plan, &run.items)?;
    }
    if let Some(consumer) = run.change_consumer.take() {
        consumer.check_mirror(&mut run.sim, &run.plan, &run.items)?;
    }
    match &run.sim.violation {
        Some(violation) => Err(violation.clone()),
        None => Ok(()),
    }
}

/// Checks the guarantees of the strict (Raft) table, if the run has one. Skips guarantees that do
/// not hold under the injected faults.
fn check_strict_table(run: &mut WorkloadRun) -> Result<(), Violation> {
    let fault_counts = &run.nemesis.fault_counts;
    let any_injected =
        |kinds: &[FaultKind]| kinds.iter().any(|kind| fault_counts.contains_key(kind));
    let expect_linearizable = !raft_state_may_be_lost(run);
    if run.sim.strict_store_resets > 0
        && expect_linearizable
        && !any_injected(&[FaultKind::SnapshotRollback])
    {
        let message = "a node discarded its strict table data without any data loss".to_owned();
        return Err(violation(run, 0, None, message));
    }
    let has_clock_faults = any_injected(&[FaultKind::ClockStep, FaultKind::ClockDrift]);
    let clocks_are_accurate = !has_clock_faults || run.plan.settings.max_wrong_clocks == 1;
    match &mut run.strict_clients {
        Some(clients) => {
            if !expect_linearizable {
                run.sim.coverage.record_exemption(Exemption::RaftStateLost);
            }
            if !clocks_are_accurate {
                run.sim.coverage.record_exemption(Exemption::ClocksWrong);
            }
            clients.check(&mut run.sim, expect_linearizable, clocks_are_accurate)
        }
        None => Ok(()),
    }
}

type CheckResult = Result<(), (u8, String)>;

/// Checks a register for lost writes (invariant 1), resurrected writes (3) and phantom values (4).
fn check_register(sim: &mut Simulation, history: &ItemHistory, set: &SiblingSet) -> CheckResult {
    let mut visible_dots = BTreeMap::new();
    for (dot, version) in set.siblings() {
        let Some(value) = &version.value else {
            continue;
        };
        match history.write_index_of(value) {
            Some(write_index) => visible_dots.insert(write_index, dot),
            None => return Err((4, format!("no client wrote {}", value.escape_ascii()))),
        };
    }
    // A write may be superseded by any later write whose context covers it, even an unacknowledged
    // one.
    let (mut maybe_superseded, mut definitely_superseded) =
        (WriteSet::default(), WriteSet::default());
    for write in &history.writes {
        maybe_superseded.union_with(&write.observed_writes);
        if write.acknowledged && write.must_survive {
            definitely_superseded.union_with(&write.observed_writes);
        }
    }
    for (write_index, write) in history.writes.iter().enumerate() {
        let Some(value) = &write.value else { continue };
        let value = value.escape_ascii();
        let must_be_durable =
            write.acknowledged && write.must_survive && write.is_definitely_live(sim.now_ms);
        if must_be_durable && !maybe_superseded.contains(write_index) {
            sim.coverage.record(Check::Durability);
            if !visible_dots.contains_key(&write_index) {
                let message = format!("the acknowledged write {value} is lost: {set:?}");
                return Err((1, message));
            }
        }
        if !definitely_superseded.contains(write_index) {
            continue;
        }
        sim.coverage.record(Check::Superseded);
        let Some(&dot) = visible_dots.get(&write_index) else {
            continue;
        };
        if is_excused_by_truncation(sim, history, set, dot) {
            continue;
        }
        // Report the resurrected value, except in another documented case (`docs/guarantees.md`): a
        // client retry reached new primaries after its idempotency key was evicted, and was
        // executed as a new write.
        let retry = retry_that_created(sim, write, dot);
        if !(retry.is_some_and(|retry| retry.has_new_primaries)
            && may_have_evicted_idempotency_keys(set))
        {
            return Err((3, format!("the superseded write {value} is back: {set:?}")));
        }
        sim.coverage.record_exemption(Exemption::RetryAtNewPrimaries);
    }
    Ok(())
}

/// Returns whether the replicas may have forgotten that the sibling `dot` is superseded, and records that.
/// They forget an actor only after `max_actors` others have written later.
fn is_excused_by_truncation(
    sim: &mut Simulation,
    history: &ItemHistory,
    set: &SiblingSet,
    dot: Dot,
) -> bool {
    let (_, version) =
        set.siblings().find(|(sibling, _)| *sibling == dot).expect("it is a sibling");
    let later_actors = set.context().iter().filter(|(actor, counters)| {
        !actor.is_idempotency_key()
            && *actor != dot.actor
            && counters.newest_us >= version.written_at_us
    });
    // An actor that has written again since is among the newest itself.
    let has_returned = set.context().max_counter(dot.actor) > dot.counter;
    let is_excused =
        later_actors.count() + usize::from(has_returned) >= max_actors(history.table.workload_kind);
    if is_excused {
        sim.coverage.record_exemption(Exemption::ActorTruncated);
    }
    is_excused
}

/// Returns the client's delayed retry of `write` if that retry created the sibling identified by
/// `dot`, otherwise `None`.
fn retry_that_created(sim: &Simulation, write: &ClientWrite, dot: Dot) -> Option<LateRetry> {
    let retry = write.late_retry;
    retry.filter(|retry| sim.audit.was_dot_created_since(dot, retry.sent_ms))
}

/// Checks that values that expired before the item was recreated do not reappear (invariant 3).
fn check_no_resurrection(
    sim: &mut Simulation,
    history: &ItemHistory,
    set: &SiblingSet,
) -> CheckResult {
    let Some(recreation_index) = expiry::last_recreating_write(&sim.audit, history) else {
        return Ok(());
    };
    sim.coverage.record(Check::TtlNoResurrection);
    for (dot, version) in set.siblings() {
        let Some(value) = &version.value else {
            continue;
        };
        let earlier_write_index =
            history.write_index_of(value).filter(|write| *write < recreation_index);
        // Report a value that was written before the item expired and was recreated. Allow the
        // value if a delayed client retry stored it, because that write took effect after the
        // recreation.
        if earlier_write_index
            .is_some_and(|index| retry_that_created(sim, &history.writes[index], dot).is_none())
            && !is_excused_by_truncation(sim, history, set, dot)
        {
            let value = value.escape_ascii();
            return Err((3, format!("the expired value {value} is back: {set:?}")));
        }
    }
    Ok(())
}

/// Checks a set item, stored as one element per line: every acknowledged element must be present
/// (invariant 1), and every element must have been added by a client (invariant 4).
fn check_set(history: &ItemHistory, set: &SiblingSet) -> CheckResult {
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
    if let Some(lost_line) = history.lines_acknowledged.difference(&lines).next() {
        return Err((1, format!("the acknowledged line {lost_line} is lost: {set:?}")));
    }
    match lines.difference(&history.lines_sent).next() {
        Some(phantom_line) => Err((4, format!("no client wrote the line {phantom_line}"))),
        None => Ok(()),
    }
}

/// Checks that a counter is within the bounds set by its acknowledged and indeterminate increments
/// (invariants 1 and 4).
fn check_counter(run: &mut WorkloadRun, item_index: usize) -> CheckResult {
    let node = pick_member(run, 0);
    let member_count = run.sim.members().len() as u32;
    let history = &run.items[item_index];
    let id = run.sim.send_request(node, history.table.name, &history.key, |request| ItemRequest {
        operation: ItemOperation::Get { raw: false },
        r: request.r.min(member_count),
        ..request
    });
    run.sim.run(1_500);
    let (lower_bound, upper_bound) = (
        history.acknowledged_sum + history.indeterminate_negative_sum,
        history.acknowledged_sum + history.indeterminate_positive_sum,
    );
    let actual = match run.sim.responses.remove(&id) {
        Some(Response::Value(value)) => String::from_utf8_lossy(&value.value).parse::<i64>().ok(),
        Some(Response::Absent { .. }) => Some(0),
        _ => None,
    };
    match actual {
        None => Err((0, "a counter of a healed cluster has no value".to_owned())),
        Some(actual) if actual < lower_bound => {
            Err((1, format!("the counter shows {actual}, at least {lower_bound} were added")))
        }
        Some(actual) if actual > upper_bound => {
            Err((4, format!("the counter shows {actual}, at most {upper_bound} were added")))
        }
        Some(_) => Ok(()),
    }
}

/// Returns true if the causal context entry `dot` stands for an idempotency key that may have been
/// evicted, because the item holds the maximum number of idempotency keys.
fn may_be_evicted_idempotency_key(dot: Dot, set: &SiblingSet) -> bool {
    dot.actor.is_idempotency_key() && may_have_evicted_idempotency_keys(set)
}

/// Returns true if an item's causal context holds the maximum number of idempotency keys, so that
/// the oldest may have been evicted.
fn may_have_evicted_idempotency_keys(set: &SiblingSet) -> bool {
    let idempotency_keys = set.context().iter().filter(|(actor, _)| actor.is_idempotency_key());
    idempotency_keys.count() >= MAX_IDEMPOTENCY_KEYS
}

/// Checks the siblings that a register read returned. Each must have been written by a client
/// (invariant 4). With strict quorums and R + W > N, they must cover every write acknowledged
/// before the read, unless a disk has lost data.
pub(super) fn check_read(
    sim: &mut Simulation,
    plan: &SimulationPlan,
    history: &ItemHistory,
    set: &SiblingSet,
    r: u32,
    strict: bool,
    sent_at_ms: u64,
) {
    for (_, version) in set.siblings() {
        if let Some(value) = &version.value
            && history.write_index_of(value).is_none()
        {
            let value = value.escape_ascii().to_string();
            sim.report_violation(4, Some(&history.item_key), || format!("no client wrote {value}"));
        }
    }
    let n = history.table.replication_factor.min(plan.settings.node_count as u32);
    for quorum_write in history.quorum_writes.iter().filter(|_| strict) {
        let (w, acked_at_ms) = (quorum_write.write_quorum, quorum_write.acked_at_ms);
        let value = history.writes[quorum_write.write_index].value.as_ref();
        let Some(&dot) = value.and_then(|value| sim.dot_by_value.get(value)) else { continue };
        if acked_at_ms >= sent_at_ms || w + r <= n {
            continue;
        }
        let is_guaranteed = plan.guarantees_quorum_reads(w);
        if is_guaranteed {
            sim.coverage.record(Check::QuorumReads);
        }
        if has_seen_write(sim, history, set, (quorum_write.write_index, dot)) {
            continue;
        }
        if !is_guaranteed {
            sim.coverage.record_exemption(Exemption::ReadAfterDataLoss);
            continue;
        }
        sim.report_violation(1, Some(&history.item_key), || {
            format!(
                "a strict read (r={r}) sent at {sent_at_ms} ms did not see the strict \
                 write of {dot:?} (w={w}), acknowledged at {acked_at_ms} ms: {set:?}"
            )
        });
    }
}

/// Returns whether the result of a read reflects a write. A context drops the dot of a write only if
/// that is superseded or has expired.
fn has_seen_write(
    sim: &Simulation,
    history: &ItemHistory,
    set: &SiblingSet,
    (index, dot): (usize, Dot),
) -> bool {
    let may_have_dropped_dot = may_be_evicted_idempotency_key(dot, set)
        || context_may_be_truncated(history.table.workload_kind, set);
    let may_be_gone = || {
        !history.writes[index].is_definitely_live(sim.now_ms)
            || history.writes.iter().any(|write| write.observed_writes.contains(index))
    };
    set.context().covers(dot) || may_have_dropped_dot && may_be_gone()
}

/// Checks a read that reported an item as never written. Reports a false "not found" (invariant 8)
/// if all primaries had acknowledged a write before the read.
pub(super) fn check_absent_read(
    sim: &mut Simulation,
    plan: &SimulationPlan,
    history: &ItemHistory,
    sent_at_ms: u64,
) {
    let n = history.table.replication_factor.min(plan.settings.node_count as u32);
    let is_guaranteed = plan.guarantees_quorum_reads(n);
    if is_guaranteed {
        sim.coverage.record(Check::AbsentReads);
    }
    let fully_acked_write = history.quorum_writes.iter().find(|quorum_write| {
        quorum_write.write_quorum == n && quorum_write.acked_at_ms < sent_at_ms
    });
    if fully_acked_write.is_some() && !is_guaranteed {
        sim.coverage.record_exemption(Exemption::ReadAfterDataLoss);
    } else if let Some(quorum_write) = fully_acked_write {
        let at_ms = quorum_write.acked_at_ms;
        sim.report_violation(8, Some(&history.item_key), || {
            format!(
                "a read sent at {sent_at_ms} ms reported the item as never written, after all \
                 primaries acknowledged a write at {at_ms} ms"
            )
        });
    }
}

/// Returns the number of actors to which the item's causal context is truncated.
fn max_actors(kind: WorkloadKind) -> usize {
    let is_short = kind == WorkloadKind::Register { truncates_context: true };
    (if is_short { SHORT_CONTEXT_MAX_ACTORS } else { DEFAULT_MAX_ACTORS }) as usize
}

/// Returns true if the causal context has reached its limit, and so may have been truncated.
fn context_may_be_truncated(kind: WorkloadKind, set: &SiblingSet) -> bool {
    let actors = set.context().iter().filter(|(actor, _)| !actor.is_idempotency_key());
    actors.count() >= max_actors(kind)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kinfold_causality::context::Context;
    use kinfold_causality::dot::Actor;
    use kinfold_causality::idempotency::IdempotencyRecord;

    use super::*;

    #[test]
    fn retry_timestamp_exemption_rejects_other_differences() {
        let key_dot = IdempotencyRecord::from_hashes(77, 88).dot();
        let set = |counter, version: &Version| {
            let dot = Dot { actor: Actor::from_bytes([1; 16]), counter };
            let mut context = Context::new();
            // Later times in the context keep the version's timestamp out of the state hash.
            context.add(Dot { counter: 3, ..dot }, 30);
            context.add(key_dot, 30);
            SiblingSet::delta(&context, dot, version.clone())
        };
        let retimed = |version: &Version| Version { written_at_us: 20, ..version.clone() };
        let unkeyed = Version::new(Some(Bytes::from("a")), "text/plain".into(), 10);
        let keyed = Version { origin_dot: Some(key_dot), ..unkeyed.clone() };
        let other_value = Version { value: Some(Bytes::from("b")), ..retimed(&keyed) };

        assert!(differs_only_in_retry_timestamps(&set(1, &keyed), &set(1, &retimed(&keyed))));
        for (one, other) in [
            (set(1, &keyed), set(1, &keyed)),
            (set(1, &keyed), set(2, &retimed(&keyed))),
            (set(1, &keyed), set(1, &other_value)),
            (set(1, &unkeyed), set(1, &retimed(&unkeyed))),
        ] {
            assert!(!differs_only_in_retry_timestamps(&one, &other), "{one:?}, {other:?}");
        }
    }
}
