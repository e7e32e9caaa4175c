//! Model-checking runs: the protocol must be safe within each set of bounds, and each planted bug
//! must be detected.
//!
//! A run explores every state within its bounds, at any depth, and prints the state count. Each
//! planted bug is checked within bounds where the correct protocol passes, so any counterexample is
//! caused by the bug.

use stateright::{Checker, HasDiscoveries, Model as _};

use super::*;

/// Model checker bounds from which all other bounds are derived: two writes and no faults.
const BASE_BOUNDS: ModelBounds = ModelBounds {
    writes: 2,
    concurrent_puts: 2,
    sessions: 1,
    allows_reads: true,
    blind_writes: true,
    coordinators: &[0, 1],
    down_sets: &[&[]],
    max_in_flight_messages: 4,
    duplicates: 0,
    losses: 0,
    lost_acks: false,
    timeouts: false,
    allows_hedging: false,
    anti_entropy_syncs: 0,
    max_crashes: 0,
    crash_kinds: &[],
    gc_rounds: 0,
    gc_vote_orders: &[[3, 0, 1, 2]],
    max_expirations: 0,
    merges_siblings: false,
};

const ALL_CRASH_KINDS: &[CrashKind] = &[CrashKind::Restart, CrashKind::Wipe, CrashKind::Restore];

/// Model bounds for writes and deletes, with and without causal contexts, on two coordinators in
/// any order.
const CONTEXT_BOUNDS: ModelBounds = ModelBounds { writes: 3, ..BASE_BOUNDS };

/// Model bounds in which a node restarts, loses its disk or is restored from an old backup.
const EPOCH_BOUNDS: ModelBounds = ModelBounds {
    writes: 3,
    sessions: 0,
    coordinators: &[0],
    max_crashes: 1,
    crash_kinds: ALL_CRASH_KINDS,
    ..BASE_BOUNDS
};

/// Model bounds with one crash, and with clients whose causal contexts refer to writes that the
/// crashed node has lost.
const EPOCH_CONTEXT_BOUNDS: ModelBounds =
    ModelBounds { concurrent_puts: 1, max_crashes: 1, crash_kinds: ALL_CRASH_KINDS, ..BASE_BOUNDS };

/// Model bounds in which a new write can update a hint while hinted handoff is delivering that
/// hint.
const HINT_BOUNDS: ModelBounds =
    ModelBounds { concurrent_puts: 1, coordinators: &[0, 3], down_sets: &[&[1]], ..BASE_BOUNDS };

/// Model bounds for one write with slow primaries, a fallback node as coordinator, hedged requests,
/// timeouts and message loss.
const HEDGING_BOUNDS: ModelBounds = ModelBounds {
    writes: 1,
    sessions: 0,
    coordinators: &[0, 3],
    down_sets: &[&[], &[1], &[1, 2]],
    max_in_flight_messages: 3,
    losses: 1,
    lost_acks: true,
    timeouts: true,
    allows_hedging: true,
    ..BASE_BOUNDS
};

/// Model bounds for hinted handoff combined with a restart or a lost disk.
const HINT_CRASH_BOUNDS: ModelBounds = ModelBounds {
    concurrent_puts: 1,
    coordinators: &[0],
    down_sets: &[&[], &[1]],
    max_crashes: 1,
    crash_kinds: &[CrashKind::Restart, CrashKind::Wipe],
    ..BASE_BOUNDS
};

/// Model bounds in which the coordinator merges siblings before storing a write.
const MERGE_BOUNDS: ModelBounds = ModelBounds { writes: 3, merges_siblings: true, ..BASE_BOUNDS };

/// Model bounds in which an item is written, deleted, garbage-collected and written again.
const GC_BOUNDS: ModelBounds = ModelBounds {
    writes: 3,
    concurrent_puts: 1,
    allows_reads: false,
    blind_writes: false,
    coordinators: &[0],
    gc_rounds: 1,
    ..BASE_BOUNDS
};

/// Model bounds for tombstone GC when a primary appears down during the write or the delete.
const GC_HINT_BOUNDS: ModelBounds = ModelBounds { down_sets: &[&[], &[1]], ..GC_BOUNDS };

/// Model bounds for tombstone GC with one duplicated message.
const GC_DUPLICATE_BOUNDS: ModelBounds = ModelBounds { writes: 2, duplicates: 1, ..GC_BOUNDS };

/// Model bounds for tombstone GC when a value is deleted while still being replicated.
const GC_CONCURRENT_WRITE_BOUNDS: ModelBounds =
    ModelBounds { writes: 2, concurrent_puts: 2, allows_hedging: true, ..GC_BOUNDS };

/// Model bounds for tombstone GC when a store is restored from an old backup.
const GC_CRASH_BOUNDS: ModelBounds =
    ModelBounds { writes: 2, max_crashes: 1, crash_kinds: &[CrashKind::Restore], ..GC_BOUNDS };

/// Model bounds for tombstone GC when the fallback node votes last, gets a late copy of the deleted
/// value, and a node loses its disk.
const GC_WIPE_BOUNDS: ModelBounds = ModelBounds {
    down_sets: &[&[1]],
    max_in_flight_messages: 3,
    max_crashes: 1,
    crash_kinds: &[CrashKind::Wipe],
    gc_vote_orders: &[[0, 1, 2, 3]],
    ..GC_DUPLICATE_BOUNDS
};

/// Model bounds in which an item expires concurrently with writes and merges.
const EXPIRY_BOUNDS: ModelBounds = ModelBounds {
    max_in_flight_messages: 5,
    max_expirations: 1,
    merges_siblings: true,
    ..BASE_BOUNDS
};

/// Explores all states within `bounds`, prints their count and panics if a property is violated.
fn check_model(name: &str, bounds: ModelBounds) {
    let expects_gc = bounds.gc_rounds > 0;
    let model = ReplicationModel { bounds, bug: ModelBug::NoBug };
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!(
        "{name}: {} states, {} transitions, max depth {}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth() - 1
    );
    let mut saw_gc = false;
    for (property, path) in checker.discoveries() {
        if property == GC_IS_REACHABLE {
            saw_gc = true;
        } else {
            panic!("{name}: property violated: {property}: {:#?}", path.into_actions());
        }
    }
    assert!(checker.is_done(), "{name}: the search is incomplete");
    assert_eq!(saw_gc, expects_gc, "{name}: tombstone GC must occur if and only if it is enabled");
}

/// Finds the shortest counterexample with a planted bug, and asserts that the correct model has none
/// of that length.
fn assert_bug_detected(bug: ModelBug, bounds: ModelBounds, property: &'static str) {
    let build_checker = |bug| {
        let bounds = bounds.clone();
        let checker = ReplicationModel { bounds, bug }.checker();
        checker.finish_when(HasDiscoveries::AnyFailures)
    };
    let checker = build_checker(bug).spawn_bfs().join();
    let discoveries = checker.discoveries();
    let path = discoveries.get(property).cloned();
    let path = path.unwrap_or_else(|| panic!("{bug:?} was not detected: {:?}", discoveries.keys()));
    let actions = path.into_actions().len();
    println!(
        "{bug:?}: {property:?} does not hold after {actions} actions; found within {} states",
        checker.unique_state_count()
    );
    let bug_free_checker = build_checker(ModelBug::NoBug).target_max_depth(depth_covering(actions));
    let discoveries = bug_free_checker.spawn_bfs().join().discovery(property);
    assert!(discoveries.is_none(), "{property:?} fails without {bug:?} too");
}

#[test]
#[ignore = "full tier"]
fn causal_contexts_preserve_invariants() {
    check_model("contexts", CONTEXT_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn crashes_preserve_invariants() {
    check_model("epochs", EPOCH_BOUNDS);
    check_model("epochs and contexts", EPOCH_CONTEXT_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn hinted_handoff_preserves_invariants() {
    check_model("hints", HINT_BOUNDS);
    check_model("hints and crashes", HINT_CRASH_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn hedged_writes_preserve_invariants() {
    check_model("hedges", HEDGING_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn merges_preserve_invariants() {
    check_model("merges", MERGE_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn expiry_preserves_invariants() {
    check_model("expiring", EXPIRY_BOUNDS);
    let single_coordinator =
        ModelBounds { writes: 3, coordinators: &[0], max_in_flight_messages: 4, ..EXPIRY_BOUNDS };
    check_model("expiring among three writes", single_coordinator);
}

#[test]
#[ignore = "full tier"]
fn tombstone_gc_preserves_invariants() {
    check_model("tombstone GC", GC_BOUNDS);
    check_model("tombstone GC with hints", GC_HINT_BOUNDS);
    check_model("tombstone GC with duplicates", GC_DUPLICATE_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn tombstone_gc_with_concurrent_writes_preserves_invariants() {
    check_model("tombstone GC with concurrent writes", GC_CONCURRENT_WRITE_BOUNDS);
}

#[test]
#[ignore = "full tier"]
fn tombstone_gc_with_crashes_preserves_invariants() {
    check_model("tombstone GC with crashes", GC_CRASH_BOUNDS);
    check_model("tombstone GC with a lost disk", GC_WIPE_BOUNDS);
}

// Long exhaustive runs: `cargo test --lib at_length -- --ignored --nocapture`. The full
// tier skips them. They are separate tests because their run times differ by orders of magnitude.
// Runs of around 100,000 states finish in minutes even in a debug build; each `ignore` reason gives
// the size.

const BOTH_GC_ORDERS: &[[usize; 4]] = &[[3, 0, 1, 2], [0, 1, 2, 3]];

/// Model bounds for tombstone GC with concurrent writes, to which timeouts or anti-entropy are added.
/// With both, and four messages in flight, the search needs more than 10 GB of memory.
const GC_RACE_BOUNDS: ModelBounds = ModelBounds {
    max_in_flight_messages: 3,
    gc_vote_orders: BOTH_GC_ORDERS,
    ..GC_CONCURRENT_WRITE_BOUNDS
};

macro_rules! at_length {
    ($($test:ident, $why:literal: $bounds:expr;)*) => {
        $(#[test]
        #[ignore = $why]
        fn $test() {
            check_model(stringify!($test), $bounds);
        })*
    };
}

at_length! {
    epochs_with_anti_entropy_at_length, "long tier: explores 119,865 states, max depth 13":
    ModelBounds { anti_entropy_syncs: 1, ..EPOCH_BOUNDS };
    epochs_and_contexts_with_anti_entropy_at_length,
    "long tier: explores 96,765 states, max depth 10":
    ModelBounds { anti_entropy_syncs: 1, ..EPOCH_CONTEXT_BOUNDS };
    two_clients_at_length, "long tier: explores 42,391 states, max depth 11":
    ModelBounds { sessions: 2, ..CONTEXT_BOUNDS };
    hedges_at_length, "long tier: explores 2,530,108 states, max depth 32":
    ModelBounds { writes: 2, concurrent_puts: 1, losses: 0, lost_acks: false, ..HEDGING_BOUNDS };
    gc_with_hints_and_rewrite_at_length,
    "long tier: explores 397,331 states, max depth 45":
    ModelBounds { writes: 3, duplicates: 1, gc_vote_orders: BOTH_GC_ORDERS, ..GC_HINT_BOUNDS };
    gc_with_timed_out_writes_at_length,
    "long tier: explores 1,124,755 states, max depth 51":
    ModelBounds { timeouts: true, ..GC_RACE_BOUNDS };
    gc_with_anti_entropy_at_length, "long tier: explores 101,406 states, max depth 41":
    ModelBounds { anti_entropy_syncs: 1, ..GC_RACE_BOUNDS };
    gc_with_timed_out_writes_and_anti_entropy_at_length,
    "long tier: explores 105,231 states, max depth 43":
    ModelBounds { timeouts: true, anti_entropy_syncs: 1, max_in_flight_messages: 2, ..GC_RACE_BOUNDS };
    gc_with_any_crash_at_length, "long tier: explores 208,753 states, max depth 37":
    ModelBounds {
        crash_kinds: ALL_CRASH_KINDS,
        down_sets: &[&[], &[1]],
        gc_vote_orders: BOTH_GC_ORDERS,
        ..GC_CRASH_BOUNDS
    };
}

macro_rules! planted_bug_tests {
    ($($test:ident: $broken:ident within $bounds:ident breaks $harm:ident;)*) => {
        $(#[test]
        #[ignore = "planted bug"]
        fn $test() {
            assert_bug_detected(ModelBug::$broken, $bounds, $harm);
        })*
    };
}

planted_bug_tests! {
    detects_reused_epoch: ReusedEpoch within EPOCH_CONTEXT_BOUNDS breaks UNIQUE_DOTS;
    detects_wiped_node_keeping_epoch: WipedNodeReusesEpoch within EPOCH_BOUNDS breaks UNIQUE_DOTS;
    detects_restored_node_keeping_epoch: RestoreKeepsIncarnation within EPOCH_BOUNDS breaks UNIQUE_DOTS;
    detects_version_vector_covering_gaps: ContextCoversGaps within CONTEXT_BOUNDS breaks NO_LOST_WRITES;
    detects_token_covering_unseen_writes: TokenCoversUnseen within CONTEXT_BOUNDS breaks NO_LOST_WRITES;
    detects_sync_dropping_unseen_writes: SyncDropsUnseen within CONTEXT_BOUNDS breaks NO_LOST_WRITES;
    detects_hint_dropped_before_ack: HintDroppedBeforeAck within HINT_CRASH_BOUNDS breaks NO_LOST_WRITES;
    detects_updated_hint_dropped_by_stale_ack: HintDroppedByTarget within HINT_BOUNDS breaks HINTS_COVER_PRIMARIES;
    detects_hint_without_write: HintWithoutWrite within HEDGING_BOUNDS breaks HINTS_COVER_PRIMARIES;
    detects_gc_by_age_only: GcWithoutVote within GC_BOUNDS breaks NO_RESURRECTION;
    detects_gc_ignoring_hints: GcIgnoresHints within GC_HINT_BOUNDS breaks NO_RESURRECTION;
    detects_single_round_gc: GcInOneRound within GC_CONCURRENT_WRITE_BOUNDS breaks NO_RESURRECTION;
    detects_two_round_gc: GcInTwoRounds within GC_WIPE_BOUNDS breaks NO_RESURRECTION;
    detects_gc_with_delayed_messages: GcIgnoresLateMessages within GC_DUPLICATE_BOUNDS breaks NO_RESURRECTION;
    detects_gc_without_comparison: GcWithoutCompare within GC_BOUNDS breaks NO_LOST_WRITES;
    detects_expiry_covering_unseen_writes: RemovalCoversUnseen within EXPIRY_BOUNDS breaks EXACT_CONTEXTS;
    detects_store_restored_to_before_gc: RestoreFromBeforeGc within GC_CRASH_BOUNDS breaks NO_RESURRECTION;
}
