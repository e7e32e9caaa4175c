//! Mutation tests for the simulator: some seed must detect each planted bug, and the same seed must
//! pass without it.
//!
//! An entry gives the [bug](kinfold_causality::planted_bugs), a part of the message of the check that
//! must find it, the faults, the node count, the run duration in milliseconds, and the seeds. A slow
//! search starts at the first seed that is known to find the bug.

use std::ops::Range;

use kinfold_causality::limits::Limit;
use kinfold_causality::planted_bugs::{self, Bug, PlantedBug as CausalityBug, assert_found};
use kinfold_cluster::planted_bugs::PlantedBug as ClusterBug;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::planted_bugs::PlantedBug as ProtocolBug;
use kinfold_store::planted_bugs::PlantedBug as StoreBug;
use kinfold_strict::planted_bugs::PlantedBug as StrictBug;

use crate::explore::run_seed;
use crate::faults::FaultSet;
use crate::plan::{SimulationPlan, Tempo};
use crate::planted_bugs::PlantedBug as SimulationBug;
use crate::{FAST_REPAIR, NO_REPAIR};

// The checks that find several bugs.
const FALSE_ABSENCE: &str = "as never written";
const LOST_WRITE: &str = "is lost";
const DIVERGENCE: &str = "invariant 2";
const STALE_READ: &str = "did not see the strict write";
const DUPLICATE_WRITE: &str = "was executed twice";
const REUSED_DOT: &str = "was assigned to two writes";
const RESURRECTION: &str = "the superseded write";
const NOT_LINEARIZABLE: &str = "no order of these requests";

fn fault_plan(
    faults: &str,
    nodes: usize,
    duration_ms: u64,
    repair_settings: RepairSettings,
) -> SimulationPlan {
    let faults: FaultSet = faults.parse().expect("valid fault names");
    let mut plan = SimulationPlan::new(Tempo::Hectic, nodes);
    plan.settings.repair = repair_settings;
    SimulationPlan { faults, duration_ms, ..plan }
}

fn assert_detected(bug: impl Bug, check: &str, plan: SimulationPlan, seeds: Range<u64>) {
    assert_found(bug, check, seeds, |seed| Some(run_seed(seed, plan).violation?.to_string()));
}

macro_rules! planted_bug_tests {
    ($upkeep:ident: $($name:ident: $bug:expr, $check:expr, $faults:literal, $nodes:literal, $lasts_ms:literal, $seeds:expr;)*) => {
        $(#[test]
        #[ignore = "planted bug"]
        fn $name() {
            assert_detected($bug, $check, fault_plan($faults, $nodes, $lasts_ms, $upkeep), $seeds);
        })*
    };
}

// Bugs in anti-entropy, and in mechanisms that depend on its Merkle trees.
planted_bug_tests! {
    FAST_REPAIR:
    detects_tombstone_gc_without_vote:
        ProtocolBug::TombstonesPurgedByAge, RESURRECTION, "partition,kill", 4, 12_000, 10..48;
    detects_one_way_anti_entropy:
        ProtocolBug::AntiEntropyPullOnly, "the replicas do not agree", "kill,loss", 3, 3_000, 5..12;
}

// Run the following planted bug tests without anti-entropy, which would repair the damage and mask
// many of the bugs.
planted_bug_tests! {
    NO_REPAIR:
    detects_reused_epoch:
        CausalityBug::EpochReused, REUSED_DOT, "wipe", 3, 3_000, 0..12;
    detects_epoch_reuse_after_rollback:
        ProtocolBug::IncarnationReused, REUSED_DOT, "old-copy,one-way,partition", 3, 6_000, 0..24;
    detects_context_covering_gaps:
        CausalityBug::VectorCoversCloud, LOST_WRITE, "partition,loss", 3, 3_000, 0..24;
    detects_hint_dropped_before_ack:
        ProtocolBug::HintDroppedEarly, DIVERGENCE, "partition,loss,one-way", 3, 6_000, 5..24;
    detects_context_covering_unseen_siblings:
        ProtocolBug::TokenCoversUnseen, LOST_WRITE, "none", 3, 3_000, 0..4;
    detects_ack_before_commit:
        ProtocolBug::AckBeforeCommit, STALE_READ, "kill,slow-disk,disk-full", 3, 3_000, 0..24;
    detects_empty_fallback_in_read_quorum:
        ProtocolBug::EmptyFallbackCounts, FALSE_ABSENCE, "partition,kill", 6, 3_000, 0..24;
    detects_forwarded_write_executed_twice:
        ProtocolBug::DuplicateForwardApplied, DUPLICATE_WRITE, "duplication", 6, 3_000, 0..4;
    detects_sync_keeping_dominated_siblings:
        CausalityBug::SyncKeepsDominated, DIVERGENCE, "none", 3, 3_000, 0..4;
    detects_delta_with_full_row_context:
        CausalityBug::DeltaCarriesRow, LOST_WRITE, "partition,loss", 3, 3_000, 0..8;
    detects_missing_read_repair:
        ProtocolBug::ReadRepairSkipped, DIVERGENCE, "kill,loss", 3, 3_000, 0..12;
    detects_missing_hint_for_slow_primary:
        ProtocolBug::SlowPrimaryUnhinted, DIVERGENCE, "loss,one-way", 3, 3_000, 0..12;
    detects_inconsistent_context_truncation:
        CausalityBug::WriteSkipsTruncation, "reads of converged data wrote", "kill,wipe,loss", 5, 9_000, 34..400;
    detects_read_error_treated_as_absent:
        ProtocolBug::FailedReadIsAbsent, FALSE_ABSENCE, "read-errors", 3, 3_000, 0..12;
    detects_response_before_write_quorum:
        ProtocolBug::WriteQuorumOffByOne, STALE_READ, "delay,loss", 3, 3_000, 0..48;
    detects_fallback_in_strict_quorum:
        ProtocolBug::StrictQuorumCountsFallbacks, FALSE_ABSENCE, "partition", 6, 3_000, 0..24;
    detects_swap_without_compare:
        CausalityBug::SwapWithoutCompare, DIVERGENCE, "none", 3, 3_000, 5..48;
    detects_mismatched_hash_in_read_quorum:
        ProtocolBug::MismatchedDigestCounts, FALSE_ABSENCE, "delay,loss", 3, 3_000, 0..8;
    detects_timestamp_ignoring_causality:
        CausalityBug::TimestampIgnoresCausality, "is not after its causal context", "clock-drift", 3, 3_000, 0..4;
    detects_non_atomic_row_write:
        SimulationBug::NonAtomicRowUpdate, FALSE_ABSENCE, "torn-writes", 3, 3_000, 0..24;
    detects_epoch_reuse_after_lost_fsync:
        ProtocolBug::IncarnationReused, REUSED_DOT, "lying-disk,one-way,partition", 3, 6_000, 0..48;
    detects_rebuilding_node_in_quorum:
        ProtocolBug::RebuildingReplicaCounts, FALSE_ABSENCE, "wipe,partition,kill", 3, 6_000, 12..48;
    detects_ignored_duplicate_node_name:
        ClusterBug::DuplicateNodeNameIgnored, "a read of a healed cluster gave", "twin", 3, 6_000, 0..24;
    detects_use_of_other_nodes_data_dir:
        ClusterBug::ForeignDataDirAccepted, "changed its disk", "wrong-name", 3, 3_000, 0..12;
    detects_ignored_snapshot_rollback:
        ClusterBug::DiskRollbackUndetected, STALE_READ, "snapshot", 3, 12_000, 0..48;
    detects_second_cluster:
        ClusterBug::BootstrapWithoutSeeds, "did not settle", "founding", 3, 3_000, 0..12;
    detects_unsafe_retry_of_forwarded_write:
        ProtocolBug::ForwardRetriedBlindly, DUPLICATE_WRITE, "kill,slow-node", 6, 3_000, 0..24;
}

#[test]
#[ignore = "planted bug"]
fn detects_rebuild_planned_before_the_catalog_arrives() {
    let mut plan = fault_plan("wipe,delay", 3, 3_000, FAST_REPAIR);
    plan.settings.setup.table_source = crate::setup::TableSource::Api;
    assert_detected(
        ClusterBug::RebuildIgnoresLateTables,
        "reports that it is rebuilt",
        plan,
        0..12,
    );
}

#[test]
#[ignore = "planted bug"]
fn detects_stale_trees_after_a_crash() {
    let mut plan = fault_plan("kill", 3, 3_000, NO_REPAIR);
    plan.limits = plan.limits.with(Limit::BufferedLeaves, 8);
    assert_detected(StoreBug::LeafJournalSkipped, "recovers differ from its rows", plan, 0..8);
}

/// Without idempotency keys, a retried write would be applied twice.
#[test]
#[ignore = "planted bug"]
fn detects_ignored_idempotency_keys() {
    let plan = fault_plan("none", 3, 3_000, NO_REPAIR).with_duplicate_writes();
    assert_detected(CausalityBug::IdempotencyKeysIgnored, DUPLICATE_WRITE, plan, 0..4);
}

/// Replicas must still recognize idempotency keys that were evicted from an item's causal context.
/// Otherwise a late retry would resurrect a superseded write.
#[test]
#[ignore = "planted bug"]
fn detects_loss_of_evicted_idempotency_keys() {
    let plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_late_retries();
    assert_detected(CausalityBug::EvictedKeysIgnored, RESURRECTION, plan, 4..12);
}

/// Without operation ids, a CRDT operation executed by two nodes would be counted twice.
#[test]
#[ignore = "planted bug"]
fn detects_operations_without_deduplication() {
    let plan = fault_plan("partition,delay", 4, 3_000, NO_REPAIR).with_duplicate_writes();
    assert_detected(ProtocolBug::OperationIdsOmitted, "the counter shows", plan, 0..8);
}

/// Checks that the full-node simulation detects three planted Raft bugs. The Raft group simulator
/// covers the other strict table bugs.
#[test]
#[ignore = "planted bug"]
fn detects_raft_group_bugs() {
    for (bug, check, faults) in [
        (StrictBug::DuplicateRequestAccepted, NOT_LINEARIZABLE, "duplication,read-errors"),
        (StrictBug::FollowerLogLossIgnored, "is under-replicated", "lying-disk,wipe"),
        (StrictBug::ReadIndexSkipped, NOT_LINEARIZABLE, "partition,pause"),
    ] {
        assert_detected(bug, check, strict_plan(faults), 0..24);
    }
}

#[test]
#[ignore = "planted bug"]
fn detects_response_before_commit() {
    let plan = strict_plan("partition,kill,pause");
    assert_detected(StrictBug::AnsweredUncommitted, "was reported as Done", plan, 100..200);
}

fn strict_plan(faults: &str) -> SimulationPlan {
    SimulationPlan {
        faults: faults.parse().expect("names of faults"),
        duration_ms: 120_000,
        ..SimulationPlan::new(Tempo::Calm, 3).with_strict_table()
    }
}

/// Checks that the simulation detects responses that misstate the outcome of a strict write.
#[test]
#[ignore = "planted bug"]
fn detects_misreported_outcomes() {
    for (bug, check) in [
        (StrictBug::AbortReportsProvisionalWrites, "a transfer aborted, but reported"),
        (StrictBug::RetryIgnoresEarlierAttempt, NOT_LINEARIZABLE),
        (StrictBug::TransactionRetryIgnoresEarlierAttempt, "was reported as NotDone"),
    ] {
        assert_detected(bug, check, strict_plan("partition,kill,pause"), 0..48);
    }
}

/// Shows that the torn-writes fault is needed: ordinary crashes do not expose the planted bug that
/// updates a row in two separate commits.
#[test]
#[ignore = "planted bug"]
fn non_atomic_row_write_is_invisible_without_torn_writes() {
    for seed in 0..8 {
        let plan = fault_plan("kill,power-loss,slow-disk", 3, 1_500, NO_REPAIR);
        let result =
            planted_bugs::with_bug(SimulationBug::NonAtomicRowUpdate, || run_seed(seed, plan));
        assert_eq!(result.violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "planted bug"]
fn detects_expiry_by_local_clock() {
    let plan = fault_plan("clock-drift", 3, 3_000, FAST_REPAIR).with_ttl();
    assert_detected(ProtocolBug::ExpiryByLocalClock, "reported the item as expired", plan, 0..8);
}

#[test]
#[ignore = "planted bug"]
fn detects_resurrected_expired_version() {
    let plan = fault_plan("partition,kill", 3, 6_000, FAST_REPAIR).with_ttl();
    assert_detected(CausalityBug::ExpiredValueResurrected, "the expired value", plan, 57..96);
}

#[test]
#[ignore = "planted bug"]
fn detects_expiry_removing_unseen_writes() {
    let plan = fault_plan("partition", 3, 6_000, FAST_REPAIR).with_ttl();
    assert_detected(CausalityBug::RemovalCoversUnseen, LOST_WRITE, plan, 45..48);
}

/// Tests short read protection with a scripted scenario, because random runs rarely make the
/// primaries diverge enough to cause a short read.
#[test]
#[ignore = "planted bug"]
fn detects_missing_short_read_protection() {
    assert!(crate::scans::tests::scan_includes_write_on_single_primary());
    assert!(!planted_bugs::with_bug(
        ProtocolBug::ShortRead,
        crate::scans::tests::scan_includes_write_on_single_primary
    ));
}

#[test]
#[ignore = "planted bug"]
fn detects_scan_cursor_skipping_items() {
    let plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_scans();
    assert_detected(ProtocolBug::CursorSkips, "missed the item", plan, 0..8);
}

/// Uses 16 partitions so that some hold only tombstones, at which a buggy scan stops early.
#[test]
#[ignore = "planted bug"]
fn detects_scan_stopping_at_tombstones() {
    let mut plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_scans();
    plan.settings.partitions = 16;
    assert_detected(ProtocolBug::StopsAtTombstones, "missed the item", plan, 0..24);
}

#[test]
#[ignore = "planted bug"]
fn detects_transfer_missing_from_change_log() {
    let plan = fault_plan("partition,kill", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(StoreBug::TransferUnlogged, "a change feed reader has", plan, 0..24);
}

#[test]
#[ignore = "planted bug"]
fn detects_feed_cursor_ahead_of_commit() {
    let plan = fault_plan("none", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(StoreBug::CursorAheadOfCommit, "did not catch up", plan, 0..8);
}

#[test]
#[ignore = "planted bug"]
fn detects_feed_replay_after_failover() {
    let plan = fault_plan("none", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(
        ProtocolBug::FeedRestartsOnFailover,
        "expected no changes after a failover",
        plan,
        0..8,
    );
}

/// Returns a plan whose network stalls and pauses last for seconds, long enough for requests to
/// outlive their deadlines.
fn long_fault_plan(faults: &str) -> SimulationPlan {
    SimulationPlan {
        faults: faults.parse().expect("names of faults"),
        duration_ms: 120_000,
        ..SimulationPlan::new(Tempo::Calm, 6)
    }
}

#[test]
#[ignore = "planted bug"]
fn detects_forwarded_write_past_deadline() {
    assert_detected(
        ProtocolBug::TransitTimeIgnored,
        "after its client timed out",
        long_fault_plan("clog"),
        0..24,
    );
}

#[test]
#[ignore = "planted bug"]
fn detects_stale_write_after_process_pause() {
    assert_detected(
        ProtocolBug::ProcessPauseIgnored,
        "after its client timed out",
        long_fault_plan("pause"),
        0..24,
    );
}

/// Uses a scripted scenario with two concurrent writes, of which the later one expires first.
#[test]
#[ignore = "planted bug"]
fn detects_expiry_missing_from_change_feed() {
    assert_eq!(crate::change_feed::tests::expiry::unreported_expirations(), [] as [String; 0]);
    let unreported_expirations = planted_bugs::with_bug(
        ProtocolBug::LwwLosersDelayExpiry,
        crate::change_feed::tests::expiry::unreported_expirations,
    );
    assert!(!unreported_expirations.is_empty());
}
