//! Mutation tests for the simulator: some seed must detect each planted bug, and the same seed must
//! pass without it.
//!
//! To add a bug, declare it in the [`protocol crate`](crate::protocol::planted_bugs), check for it
//! where it takes effect, and add an entry here. An entry gives the faults, the node count, the run
//! duration in milliseconds and the maximum number of seeds.

use super::explore::{Played, play};
use super::faults::FaultSet;
use super::plan::{SimulationPlan, Tempo};
use super::{HECTIC_UPKEEP, NO_UPKEEP};
use crate::protocol::machine::Upkeep;
use crate::protocol::sabotage::{self, Variant};

fn plan(faults: &str, nodes: usize, lasts_ms: u64, upkeep: Upkeep) -> SimulationPlan {
    let faults: FaultSet = faults.parse().expect("names of faults");
    let mut plan = SimulationPlan::new(Tempo::Hectic, nodes);
    plan.settings.upkeep = upkeep;
    SimulationPlan { faults, lasts_ms, ..plan }
}

fn is_found(variant: Variant, plan: SimulationPlan, seeds: u64) {
    let (nodes, faults) = (plan.settings.nodes, plan.faults);
    let broken = |seed| -> Played { sabotage::with(variant, || play(seed, plan)) };
    let found = (0..seeds).find_map(|seed| Some((seed, broken(seed).violation?)));
    let Some((seed, violation)) = found else {
        panic!("{variant:?} goes unnoticed in {seeds} seeds of {nodes} nodes under {faults}");
    };
    println!("{variant:?}, seed {seed}: {violation}");
    let sound = play(seed, plan).violation;
    assert_eq!(sound, None, "seed {seed} fails without {variant:?} as well");
}

macro_rules! mutants {
    ($upkeep:ident: $($name:ident: $variant:ident, $faults:literal, $nodes:literal, $lasts_ms:literal, $seeds:literal;)*) => {
        $(#[test]
        #[ignore = "full tier"]
        fn $name() {
            is_found(Variant::$variant, plan($faults, $nodes, $lasts_ms, $upkeep), $seeds);
        })*
    };
}

// Bugs in anti-entropy, and in mechanisms that depend on its Merkle trees.
mutants! {
    HECTIC_UPKEEP:
    reaping_by_time: ReapedByTime, "partition,kill", 4, 12_000, 48;
    an_exchange_one_way: ExchangeOneWay, "kill,loss", 3, 3_000, 12;
}

// Disable anti-entropy, which would mask many of these bugs.
mutants! {
    NO_UPKEEP:
    a_reused_epoch: EpochReused, "wipe", 3, 3_000, 12;
    an_epoch_that_a_copy_brings_back: LifeGoesOn, "old-copy,one-way,partition", 3, 6_000, 24;
    a_vector_that_covers_the_cloud: VectorCoversCloud, "partition,loss", 3, 3_000, 4;
    a_hint_dropped_before_the_ack: HintDroppedEarly, "partition,loss,one-way", 3, 6_000, 24;
    a_token_that_covers_unseen_siblings: TokenCoversUnseen, "none", 3, 3_000, 4;
    an_ack_before_the_commit: AckBeforeCommit, "kill,slow-disk,disk-full", 3, 3_000, 24;
    a_fallback_whose_emptiness_counts: EmptyFallbackCounts, "partition,kill", 6, 3_000, 24;
    a_forward_carried_out_twice: ForwardTwice, "duplication", 6, 3_000, 4;
    a_sync_that_keeps_dominated_siblings: SyncKeepsDominated, "none", 3, 3_000, 4;
    a_delta_with_the_context_of_the_row: DeltaCarriesRow, "partition,loss", 3, 3_000, 8;
    a_read_repair_that_reaches_nobody: RepairReachesNobody, "kill,loss", 3, 3_000, 12;
    a_slow_primary_without_a_hint: SlowPrimaryUnhinted, "loss,one-way", 3, 3_000, 12;
    a_truncation_on_one_path_only: TruncatedOnOnePath, "kill,wipe,loss", 5, 9_000, 40;
    a_failed_read_taken_for_absence: FailedReadIsAbsent, "read-errors", 3, 3_000, 12;
    an_answer_one_ack_too_early: AnsweredOneEarly, "delay,loss", 3, 3_000, 48;
    a_strict_quorum_of_fallbacks: StrictCountsAnyone, "partition", 6, 3_000, 24;
    a_swap_without_a_comparison: SwapWithoutCompare, "none", 3, 3_000, 48;
    a_strange_hash_that_counts: StrangeHashCounts, "delay,loss", 3, 3_000, 8;
    a_clock_that_rules: WallClockRules, "clock-drift", 3, 3_000, 4;
    a_row_in_two_batches: RowInTwoBatches, "torn-writes", 3, 3_000, 24;
    an_epoch_that_a_lying_disk_brings_back: LifeGoesOn, "lying-disk,one-way,partition", 3, 6_000, 48;
    a_wiped_disk_that_counts_before_it_is_filled: UnfilledCounts, "wipe,partition,kill", 3, 6_000, 48;
    a_namesake_that_is_ignored: NamesakeIgnored, "twin", 3, 6_000, 24;
    a_directory_that_is_anyones: AnyonesMemory, "wrong-name", 3, 3_000, 12;
    a_snapshot_that_passes_for_the_disk: SnapshotUnnoticed, "snapshot", 3, 12_000, 48;
    a_second_cluster_that_stays: SecondClusterStays, "founding", 3, 3_000, 12;
    a_forward_tried_again_blindly: ForwardRetriedBlindly, "kill,slow-node", 6, 3_000, 24;
}

/// Without idempotency keys, a retried write would be applied twice.
#[test]
#[ignore = "full tier"]
fn a_key_that_nobody_remembers() {
    let plan = plan("none", 3, 3_000, NO_UPKEEP).sending_again();
    is_found(Variant::KeysForgotten, plan, 4);
}

/// If evicted idempotency keys were lost, a late retry would resurrect a superseded write.
#[test]
#[ignore = "full tier"]
fn a_key_that_is_forgotten_when_others_came() {
    let plan = plan("none", 3, 6_000, NO_UPKEEP).sending_late();
    is_found(Variant::OlderKeysForgotten, plan, 12);
}

/// Without operation ids, a CRDT operation executed by two nodes would be counted twice.
#[test]
#[ignore = "full tier"]
fn an_operation_that_modules_do_not_know_again() {
    let plan = plan("partition,delay", 4, 3_000, NO_UPKEEP).sending_again();
    is_found(Variant::OperationsUnnamed, plan, 8);
}

/// The remaining strict table bugs are covered by the Raft group simulator.
#[test]
#[ignore = "full tier"]
fn strict_groups_that_are_broken() {
    let variants = [
        (Variant::SeedsUnheard, "founding"),
        (Variant::AskedTwice, "duplication,read-errors"),
        (Variant::ForgetterIgnored, "lying-disk,wipe"),
        (Variant::AnsweredUncommitted, "partition,kill,pause"),
        (Variant::ReadUnconfirmed, "partition,pause"),
    ];
    for (variant, faults) in variants {
        let plan = SimulationPlan {
            faults: faults.parse().expect("names of faults"),
            lasts_ms: 120_000,
            ..SimulationPlan::new(Tempo::Calm, 3).with_strict()
        };
        is_found(variant, plan, 24);
    }
}

/// Crashes that only lose uncommitted writes cannot expose a row written in two commits.
#[test]
#[ignore = "full tier"]
fn only_torn_writes_show_a_row_in_two_batches() {
    for seed in 0..8 {
        let plan = plan("kill,power-loss,slow-disk", 3, 1_500, NO_UPKEEP);
        let played = sabotage::with(Variant::RowInTwoBatches, || play(seed, plan));
        assert_eq!(played.violation, None, "seed {seed}");
    }
}

#[test]
#[ignore = "full tier"]
fn a_node_that_follows_its_own_clock() {
    let plan = plan("clock-drift", 3, 3_000, HECTIC_UPKEEP).expiring();
    is_found(Variant::OwnClockExpires, plan, 8);
}

#[test]
#[ignore = "full tier"]
fn an_expired_version_that_comes_back() {
    let plan = plan("partition,kill", 3, 6_000, HECTIC_UPKEEP).expiring();
    is_found(Variant::ExpiredComesBack, plan, 96);
}

#[test]
#[ignore = "full tier"]
fn a_removal_that_covers_what_it_did_not_see() {
    let plan = plan("partition", 3, 6_000, HECTIC_UPKEEP).expiring();
    is_found(Variant::RemovalCoversUnseen, plan, 48);
}

/// Uses a scripted scenario, because primaries rarely diverge enough in random runs.
#[test]
#[ignore = "full tier"]
fn a_page_that_believes_one_owner_too_far() {
    assert!(super::lists::tests::shows_what_one_owner_alone_has());
    assert!(!sabotage::with(
        Variant::ShortRead,
        super::lists::tests::shows_what_one_owner_alone_has
    ));
}

#[test]
#[ignore = "full tier"]
fn a_cursor_that_skips() {
    let plan = plan("none", 3, 6_000, NO_UPKEEP).listing();
    is_found(Variant::CursorSkips, plan, 8);
}

/// With few items in each partition, some partitions hold only tombstones.
#[test]
#[ignore = "full tier"]
fn a_page_that_stops_at_tombstones() {
    let mut plan = plan("none", 3, 6_000, NO_UPKEEP).listing();
    plan.settings.partitions = 16;
    is_found(Variant::StopsAtTombstones, plan, 24);
}

#[test]
#[ignore = "full tier"]
fn a_transfer_that_enters_no_log() {
    let plan = plan("partition,kill", 3, 3_000, HECTIC_UPKEEP).following();
    is_found(Variant::TransferUnlogged, plan, 24);
}

#[test]
#[ignore = "full tier"]
fn a_place_that_outruns_its_commit() {
    let plan = plan("none", 3, 3_000, HECTIC_UPKEEP).following();
    is_found(Variant::PlaceOutrunsCommit, plan, 8);
}

#[test]
#[ignore = "full tier"]
fn a_feed_that_starts_over() {
    let plan = plan("none", 3, 3_000, HECTIC_UPKEEP).following();
    is_found(Variant::FeedStartsOver, plan, 8);
}

/// Returns a plan whose network stalls and pauses last for seconds, long enough for requests to
/// outlive their deadlines.
fn slow_plan(faults: &str) -> SimulationPlan {
    SimulationPlan {
        faults: faults.parse().expect("names of faults"),
        lasts_ms: 120_000,
        ..SimulationPlan::new(Tempo::Calm, 6)
    }
}

#[test]
#[ignore = "full tier"]
fn a_forward_that_outlives_its_client() {
    is_found(Variant::TimeStandsStill, slow_plan("clog"), 24);
}

#[test]
#[ignore = "full tier"]
fn a_standstill_that_nobody_notices() {
    is_found(Variant::StandstillUnnoticed, slow_plan("pause"), 24);
}

/// Uses a scripted scenario with two concurrent writes, of which the later one expires first.
#[test]
#[ignore = "full tier"]
fn an_end_of_which_nobody_hears() {
    assert_eq!(super::change_readers::ends::unheard(), [] as [String; 0]);
    let unheard = sabotage::with(Variant::LosersOutlive, super::change_readers::ends::unheard);
    assert!(!unheard.is_empty());
}
