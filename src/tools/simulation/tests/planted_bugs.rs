//! Mutation tests for the simulator: some seed must detect each planted bug, and the same seed must
//! pass without it.
//!
//! To add a bug, declare it in the [`protocol crate`](kinfold_causality::planted_bugs), check for it
//! where it takes effect, and add an entry here. An entry gives the faults, the node count, the run
//! duration in milliseconds and the maximum number of seeds.

use kinfold_causality::limits::Limit;
use kinfold_causality::planted_bugs::{self, PlantedBug};
use kinfold_protocol::machine::RepairSettings;

use crate::explore::{RunResult, run_seed};
use crate::faults::FaultSet;
use crate::plan::{SimulationPlan, Tempo};
use crate::{FAST_REPAIR, NO_REPAIR};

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

fn assert_detected(bug: PlantedBug, plan: SimulationPlan, seeds: u64) {
    let (nodes, faults) = (plan.settings.node_count, plan.faults);
    let run_with_bug = |seed| -> RunResult { planted_bugs::with_bug(bug, || run_seed(seed, plan)) };
    let first_failure = (0..seeds).find_map(|seed| Some((seed, run_with_bug(seed).violation?)));
    let Some((seed, violation)) = first_failure else {
        panic!("{bug:?} was not detected in {seeds} seeds of {nodes} nodes under {faults}");
    };
    println!("{bug:?}, seed {seed}: {violation}");
    let bug_free_violation = run_seed(seed, plan).violation;
    assert_eq!(bug_free_violation, None, "seed {seed} fails without {bug:?} as well");
}

macro_rules! planted_bug_tests {
    ($upkeep:ident: $($name:ident: $variant:ident, $faults:literal, $nodes:literal, $lasts_ms:literal, $seeds:literal;)*) => {
        $(#[test]
        #[ignore = "full tier"]
        fn $name() {
            assert_detected(PlantedBug::$variant, fault_plan($faults, $nodes, $lasts_ms, $upkeep), $seeds);
        })*
    };
}

// Bugs in anti-entropy, and in mechanisms that depend on its Merkle trees.
planted_bug_tests! {
    FAST_REPAIR:
    detects_tombstone_gc_without_vote: TombstonesPurgedByAge, "partition,kill", 4, 12_000, 48;
    detects_one_way_anti_entropy: AntiEntropyPullOnly, "kill,loss", 3, 3_000, 12;
}

// Run the following planted bug tests without anti-entropy, which would repair the damage and mask
// many of the bugs.
planted_bug_tests! {
    NO_REPAIR:
    detects_reused_epoch: EpochReused, "wipe", 3, 3_000, 12;
    detects_epoch_reuse_after_rollback: IncarnationReused, "old-copy,one-way,partition", 3, 6_000, 24;
    detects_context_covering_gaps: VectorCoversCloud, "partition,loss", 3, 3_000, 4;
    detects_hint_dropped_before_ack: HintDroppedEarly, "partition,loss,one-way", 3, 6_000, 24;
    detects_context_covering_unseen_siblings: TokenCoversUnseen, "none", 3, 3_000, 4;
    detects_ack_before_commit: AckBeforeCommit, "kill,slow-disk,disk-full", 3, 3_000, 24;
    detects_empty_fallback_in_read_quorum: EmptyFallbackCounts, "partition,kill", 6, 3_000, 24;
    detects_forwarded_write_executed_twice: DuplicateForwardApplied, "duplication", 6, 3_000, 4;
    detects_sync_keeping_dominated_siblings: SyncKeepsDominated, "none", 3, 3_000, 4;
    detects_delta_with_full_row_context: DeltaCarriesRow, "partition,loss", 3, 3_000, 8;
    detects_missing_read_repair: ReadRepairSkipped, "kill,loss", 3, 3_000, 12;
    detects_missing_hint_for_slow_primary: SlowPrimaryUnhinted, "loss,one-way", 3, 3_000, 12;
    detects_inconsistent_context_truncation: WriteSkipsTruncation, "kill,wipe,loss", 5, 9_000, 40;
    detects_read_error_treated_as_absent: FailedReadIsAbsent, "read-errors", 3, 3_000, 12;
    detects_response_before_write_quorum: WriteQuorumOffByOne, "delay,loss", 3, 3_000, 48;
    detects_fallback_in_strict_quorum: StrictQuorumCountsFallbacks, "partition", 6, 3_000, 24;
    detects_swap_without_compare: SwapWithoutCompare, "none", 3, 3_000, 48;
    detects_mismatched_hash_in_read_quorum: MismatchedDigestCounts, "delay,loss", 3, 3_000, 8;
    detects_timestamp_ignoring_causality: TimestampIgnoresCausality, "clock-drift", 3, 3_000, 4;
    detects_non_atomic_row_write: NonAtomicRowUpdate, "torn-writes", 3, 3_000, 24;
    detects_epoch_reuse_after_lost_fsync: IncarnationReused, "lying-disk,one-way,partition", 3, 6_000, 48;
    detects_rebuilding_node_in_quorum: RebuildingReplicaCounts, "wipe,partition,kill", 3, 6_000, 48;
    detects_ignored_duplicate_node_name: DuplicateNodeNameIgnored, "twin", 3, 6_000, 24;
    detects_use_of_other_nodes_data_dir: ForeignDataDirAccepted, "wrong-name", 3, 3_000, 12;
    detects_ignored_snapshot_rollback: DiskRollbackUndetected, "snapshot", 3, 12_000, 48;
    detects_persistent_second_cluster: SingletonClusterNeverJoins, "founding", 3, 3_000, 12;
    detects_unsafe_retry_of_forwarded_write: ForwardRetriedBlindly, "kill,slow-node", 6, 3_000, 24;
}

#[test]
#[ignore = "full tier"]
fn detects_rebuild_planned_before_the_catalog_arrives() {
    let mut plan = fault_plan("wipe,delay", 3, 3_000, FAST_REPAIR);
    plan.settings.setup.table_source = crate::setup::TableSource::Api;
    assert_detected(PlantedBug::RebuildIgnoresLateTables, plan, 12);
}

#[test]
#[ignore = "full tier"]
fn detects_stale_trees_after_a_crash() {
    let mut plan = fault_plan("kill", 3, 3_000, NO_REPAIR);
    plan.limits = plan.limits.with(Limit::BufferedLeaves, 8);
    assert_detected(PlantedBug::LeafJournalSkipped, plan, 8);
}

/// Without idempotency keys, a retried write would be applied twice.
#[test]
#[ignore = "full tier"]
fn detects_ignored_idempotency_keys() {
    let plan = fault_plan("none", 3, 3_000, NO_REPAIR).with_duplicate_writes();
    assert_detected(PlantedBug::IdempotencyKeysIgnored, plan, 4);
}

/// Replicas must still recognize idempotency keys that were evicted from an item's causal context.
/// Otherwise a late retry would resurrect a superseded write.
#[test]
#[ignore = "full tier"]
fn detects_loss_of_evicted_idempotency_keys() {
    let plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_late_retries();
    assert_detected(PlantedBug::EvictedKeysIgnored, plan, 12);
}

/// Without operation ids, a CRDT operation executed by two nodes would be counted twice.
#[test]
#[ignore = "full tier"]
fn detects_operations_without_deduplication() {
    let plan = fault_plan("partition,delay", 4, 3_000, NO_REPAIR).with_duplicate_writes();
    assert_detected(PlantedBug::OperationIdsOmitted, plan, 8);
}

/// Checks that the full-node simulation detects five planted Raft bugs. The Raft group simulator
/// covers the other strict table bugs.
#[test]
#[ignore = "full tier"]
fn detects_raft_group_bugs() {
    let bugs = [
        (PlantedBug::BootstrapWithoutSeeds, "founding"),
        (PlantedBug::DuplicateRequestAccepted, "duplication,read-errors"),
        (PlantedBug::FollowerLogLossIgnored, "lying-disk,wipe"),
        (PlantedBug::AnsweredUncommitted, "partition,kill,pause"),
        (PlantedBug::ReadIndexSkipped, "partition,pause"),
    ];
    for (bug, faults) in bugs {
        let plan = SimulationPlan {
            faults: faults.parse().expect("names of faults"),
            duration_ms: 120_000,
            ..SimulationPlan::new(Tempo::Calm, 3).with_strict_table()
        };
        assert_detected(bug, plan, 24);
    }
}

/// Checks that the simulation detects responses that misstate the outcome of a strict write.
#[test]
#[ignore = "full tier"]
fn detects_misreported_outcomes() {
    for bug in [
        PlantedBug::AbortReportsProvisionalWrites,
        PlantedBug::RetryIgnoresEarlierAttempt,
        PlantedBug::TransactionRetryIgnoresEarlierAttempt,
    ] {
        let plan = SimulationPlan {
            faults: "partition,kill,pause".parse().expect("names of faults"),
            duration_ms: 120_000,
            ..SimulationPlan::new(Tempo::Calm, 3).with_strict_table()
        };
        assert_detected(bug, plan, 48);
    }
}

/// Shows that the torn-writes fault is needed: ordinary crashes do not expose the planted bug that
/// updates a row in two separate commits.
#[test]
#[ignore = "full tier"]
fn non_atomic_row_write_is_invisible_without_torn_writes() {
    for seed in 0..8 {
        let plan = fault_plan("kill,power-loss,slow-disk", 3, 1_500, NO_REPAIR);
        let result =
            planted_bugs::with_bug(PlantedBug::NonAtomicRowUpdate, || run_seed(seed, plan));
        assert_eq!(result.violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "full tier"]
fn detects_expiry_by_local_clock() {
    let plan = fault_plan("clock-drift", 3, 3_000, FAST_REPAIR).with_ttl();
    assert_detected(PlantedBug::ExpiryByLocalClock, plan, 8);
}

#[test]
#[ignore = "full tier"]
fn detects_resurrected_expired_version() {
    let plan = fault_plan("partition,kill", 3, 6_000, FAST_REPAIR).with_ttl();
    assert_detected(PlantedBug::ExpiredValueResurrected, plan, 96);
}

#[test]
#[ignore = "full tier"]
fn detects_expiry_removing_unseen_writes() {
    let plan = fault_plan("partition", 3, 6_000, FAST_REPAIR).with_ttl();
    assert_detected(PlantedBug::RemovalCoversUnseen, plan, 48);
}

/// Tests short read protection with a scripted scenario, because random runs rarely make the
/// primaries diverge enough to cause a short read.
#[test]
#[ignore = "full tier"]
fn detects_missing_short_read_protection() {
    assert!(crate::scans::tests::scan_includes_write_on_single_primary());
    assert!(!planted_bugs::with_bug(
        PlantedBug::ShortRead,
        crate::scans::tests::scan_includes_write_on_single_primary
    ));
}

#[test]
#[ignore = "full tier"]
fn detects_scan_cursor_skipping_items() {
    let plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_scans();
    assert_detected(PlantedBug::CursorSkips, plan, 8);
}

/// Uses 16 partitions so that some hold only tombstones, at which a buggy scan stops early.
#[test]
#[ignore = "full tier"]
fn detects_scan_stopping_at_tombstones() {
    let mut plan = fault_plan("none", 3, 6_000, NO_REPAIR).with_scans();
    plan.settings.partitions = 16;
    assert_detected(PlantedBug::StopsAtTombstones, plan, 24);
}

#[test]
#[ignore = "full tier"]
fn detects_transfer_missing_from_change_log() {
    let plan = fault_plan("partition,kill", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(PlantedBug::TransferUnlogged, plan, 24);
}

#[test]
#[ignore = "full tier"]
fn detects_feed_cursor_ahead_of_commit() {
    let plan = fault_plan("none", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(PlantedBug::CursorAheadOfCommit, plan, 8);
}

#[test]
#[ignore = "full tier"]
fn detects_feed_replay_after_failover() {
    let plan = fault_plan("none", 3, 3_000, FAST_REPAIR).with_change_feed();
    assert_detected(PlantedBug::FeedRestartsOnFailover, plan, 8);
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
#[ignore = "full tier"]
fn detects_forwarded_write_past_deadline() {
    assert_detected(PlantedBug::TransitTimeIgnored, long_fault_plan("clog"), 24);
}

#[test]
#[ignore = "full tier"]
fn detects_stale_write_after_process_pause() {
    assert_detected(PlantedBug::ProcessPauseIgnored, long_fault_plan("pause"), 24);
}

/// Uses a scripted scenario with two concurrent writes, of which the later one expires first.
#[test]
#[ignore = "full tier"]
fn detects_expiry_missing_from_change_feed() {
    assert_eq!(crate::change_feed::tests::expiry::unreported_expirations(), [] as [String; 0]);
    let unreported_expirations = planted_bugs::with_bug(
        PlantedBug::LwwLosersDelayExpiry,
        crate::change_feed::tests::expiry::unreported_expirations,
    );
    assert!(!unreported_expirations.is_empty());
}
