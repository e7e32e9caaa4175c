//! Model-checking runs: the protocol must be safe within each set of bounds, and each planted bug
//! must be detected.
//!
//! A run explores every state within its bounds, at any depth, and prints the state count. Each
//! planted bug is checked within bounds where the correct protocol passes, so any counterexample is
//! caused by the bug.

use stateright::{Checker, HasDiscoveries, Model as _};

use super::*;

/// Defaults for all other bounds: two writes and no faults.
const SMALL: Bounds = Bounds {
    writes: 2,
    puts: 2,
    sessions: 1,
    reads: true,
    blind: true,
    coordinators: &[0, 1],
    down: &[&[]],
    in_flight: 4,
    repeats: 0,
    losses: 0,
    lost_acks: false,
    give_ups: false,
    hedges: false,
    exchanges: 0,
    crashes: 0,
    crash_kinds: &[],
    reaps: 0,
    reap_orders: &[[3, 0, 1, 2]],
    ends: 0,
    folds: false,
};

const ANY_CRASH: &[Crash] = &[Crash::Restart, Crash::Wipe, Crash::Restore];

/// Writes and deletes, with and without causal contexts, on two coordinators in any order.
const CONTEXTS: Bounds = Bounds { writes: 3, ..SMALL };

/// A node restarts, loses its disk or is restored from an old copy.
const EPOCHS: Bounds = Bounds {
    writes: 3,
    sessions: 0,
    coordinators: &[0],
    crashes: 1,
    crash_kinds: ANY_CRASH,
    ..SMALL
};

/// Crashes, plus clients whose causal contexts contain dots that the crashed node has lost.
const EPOCHS_AND_CONTEXTS: Bounds = Bounds { puts: 1, crashes: 1, crash_kinds: ANY_CRASH, ..SMALL };

/// A hint is updated while hinted handoff is delivering it.
const HINTS: Bounds = Bounds { puts: 1, coordinators: &[0, 3], down: &[&[1]], ..SMALL };

/// One write with slow primaries, a fallback as coordinator, hedged requests, coordinator timeouts
/// and an unreliable network.
const HEDGES: Bounds = Bounds {
    writes: 1,
    sessions: 0,
    coordinators: &[0, 3],
    down: &[&[], &[1], &[1, 2]],
    in_flight: 3,
    losses: 1,
    lost_acks: true,
    give_ups: true,
    hedges: true,
    ..SMALL
};

/// Hinted handoff combined with a restart or a lost disk.
const HINTS_AND_CRASHES: Bounds = Bounds {
    puts: 1,
    coordinators: &[0],
    down: &[&[], &[1]],
    crashes: 1,
    crash_kinds: &[Crash::Restart, Crash::Wipe],
    ..SMALL
};

/// Siblings are merged before they are stored.
const FOLDS: Bounds = Bounds { writes: 3, folds: true, ..SMALL };

/// An item is written, deleted, garbage-collected and written again.
const REAPING: Bounds = Bounds {
    writes: 3,
    puts: 1,
    reads: false,
    blind: false,
    coordinators: &[0],
    reaps: 1,
    ..SMALL
};

/// Tombstone GC where a primary appears down during the write or the delete.
const REAPING_AND_HINTS: Bounds = Bounds { down: &[&[], &[1]], ..REAPING };

/// Tombstone GC with one duplicated message.
const REAPING_AND_REPEATS: Bounds = Bounds { writes: 2, repeats: 1, ..REAPING };

/// Tombstone GC where a value is deleted while its replication is still in flight.
const REAPING_AMID_WRITES: Bounds = Bounds { writes: 2, puts: 2, hedges: true, ..REAPING };

/// Tombstone GC where a store is restored from an old copy.
const REAPING_AND_CRASHES: Bounds =
    Bounds { writes: 2, crashes: 1, crash_kinds: &[Crash::Restore], ..REAPING };

/// An item expires concurrently with writes and merges.
const EXPIRING: Bounds = Bounds { in_flight: 5, ends: 1, folds: true, ..SMALL };

/// Explores all states within `bounds`, prints their count and panics if a property is violated.
fn check(name: &str, bounds: Bounds) {
    let reaps = bounds.reaps > 0;
    let model = Model { bounds, broken: Broken::Nothing };
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!(
        "{name}: {} states, {} steps between them, at most {} from the beginning",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth() - 1
    );
    let mut reaped = false;
    for (found, path) in checker.discoveries() {
        if found == A_REAP {
            reaped = true;
        } else {
            panic!("{name}: it is not so that {found}: {:#?}", path.into_actions());
        }
    }
    assert!(checker.is_done(), "{name}: all states were walked");
    assert_eq!(reaped, reaps, "{name}: something is reaped");
}

/// Finds the shortest counterexample with a planted bug, and asserts that the correct model has none
/// of that length.
fn finds(broken: Broken, bounds: Bounds, harm: &'static str) {
    let search = |broken| {
        let bounds = bounds.clone();
        let checker = Model { bounds, broken }.checker();
        checker.finish_when(HasDiscoveries::AnyFailures)
    };
    let checker = search(broken).spawn_bfs().join();
    let found = checker.discoveries();
    let path = found.get(harm).cloned();
    let path = path.unwrap_or_else(|| panic!("{broken:?} went unseen: {:?}", found.keys()));
    let actions = path.into_actions().len();
    println!(
        "{broken:?}: {harm:?} does not hold after {actions} actions; found within {} states",
        checker.unique_state_count()
    );
    let control = search(Broken::Nothing).target_max_depth(depth_covering(actions));
    let found = control.spawn_bfs().join().discovery(harm);
    assert!(found.is_none(), "{harm:?} fails without {broken:?} too");
}

#[test]
#[ignore = "full tier"]
fn contexts_hold() {
    check("contexts", CONTEXTS);
}

#[test]
#[ignore = "full tier"]
fn epochs_hold() {
    check("epochs", EPOCHS);
    check("epochs and contexts", EPOCHS_AND_CONTEXTS);
}

#[test]
#[ignore = "full tier"]
fn hints_hold() {
    check("hints", HINTS);
    check("hints and crashes", HINTS_AND_CRASHES);
}

#[test]
#[ignore = "full tier"]
fn hedges_hold() {
    check("hedges", HEDGES);
}

#[test]
#[ignore = "full tier"]
fn folds_hold() {
    check("folds", FOLDS);
}

#[test]
#[ignore = "full tier"]
fn expiring_holds() {
    check("expiring", EXPIRING);
    let one = Bounds { writes: 3, coordinators: &[0], in_flight: 4, ..EXPIRING };
    check("expiring among three writes", one);
}

#[test]
#[ignore = "full tier"]
fn reaping_holds() {
    check("reaping", REAPING);
    check("reaping and hints", REAPING_AND_HINTS);
    check("reaping and repeats", REAPING_AND_REPEATS);
}

#[test]
#[ignore = "full tier"]
fn reaping_amid_writes_holds() {
    check("reaping amid writes", REAPING_AMID_WRITES);
}

#[test]
#[ignore = "full tier"]
fn reaping_and_crashes_hold() {
    check("reaping and crashes", REAPING_AND_CRASHES);
}

// Long exhaustive runs: `cargo test --release --lib at_length -- --ignored --nocapture`. The full
// tier skips them with `--skip at_length`. They are separate tests because their run times differ
// by orders of magnitude. Runs of around 100,000 states finish in minutes even in a debug build;
// each `ignore` reason gives the size.

const BOTH_ORDERS: &[[usize; 4]] = &[[3, 0, 1, 2], [0, 1, 2, 3]];

macro_rules! at_length {
    ($($test:ident, $why:literal: $bounds:expr;)*) => {
        $(#[test]
        #[ignore = $why]
        fn $test() {
            check(stringify!($test), $bounds);
        })*
    };
}

at_length! {
    epochs_with_exchange_at_length, "long tier: walks 119,865 states, at most 13 from the beginning":
    Bounds { exchanges: 1, ..EPOCHS };
    epochs_and_contexts_with_exchange_at_length,
    "long tier: walks 96,765 states, at most 10 from the beginning":
    Bounds { exchanges: 1, ..EPOCHS_AND_CONTEXTS };
    two_clients_at_length, "long tier: walks 42,391 states, at most 11 from the beginning":
    Bounds { sessions: 2, ..CONTEXTS };
    hedges_at_length, "long tier: walks some millions of states: in a release build":
    Bounds { writes: 2, puts: 1, losses: 0, lost_acks: false, ..HEDGES };
    reaping_hints_and_a_new_value_at_length,
    "long tier: walks some millions of states: in a release build":
    Bounds { writes: 3, repeats: 1, reap_orders: BOTH_ORDERS, ..REAPING_AND_HINTS };
    reaping_amid_given_up_writes_at_length,
    "long tier: walks some millions of states: in a release build":
    Bounds { give_ups: true, exchanges: 1, reap_orders: BOTH_ORDERS, ..REAPING_AMID_WRITES };
    reaping_and_any_crash_at_length, "long tier: walks some millions of states: in a release build":
    Bounds {
        crash_kinds: ANY_CRASH,
        down: &[&[], &[1]],
        reap_orders: BOTH_ORDERS,
        ..REAPING_AND_CRASHES
    };
}

macro_rules! found {
    ($($test:ident: $broken:ident within $bounds:ident breaks $harm:ident;)*) => {
        $(#[test]
        #[ignore = "full tier"]
        fn $test() {
            finds(Broken::$broken, $bounds, $harm);
        })*
    };
}

found! {
    a_reused_epoch: ReusedEpoch within EPOCHS_AND_CONTEXTS breaks MINTED_ONCE;
    a_wiped_node_that_goes_on: WipedNodeGoesOn within EPOCHS breaks MINTED_ONCE;
    a_restored_node_that_goes_on: RestoredNodeGoesOn within EPOCHS breaks MINTED_ONCE;
    a_vector_that_covers_the_cloud: VectorCoversCloud within CONTEXTS breaks NOTHING_LOST;
    a_token_that_covers_the_unseen: TokenCoversUnseen within CONTEXTS breaks NOTHING_LOST;
    a_sync_that_drops_the_unseen: SyncDropsUnseen within CONTEXTS breaks NOTHING_LOST;
    a_hint_dropped_before_the_ack: HintDroppedBeforeAck within HINTS_AND_CRASHES breaks NOTHING_LOST;
    a_renewed_hint_dropped_by_an_old_ack: HintDroppedByTarget within HINTS breaks NOBODY_FORGOTTEN;
    a_hint_beside_no_write: HintWithoutWrite within HEDGES breaks NOBODY_FORGOTTEN;
    a_reap_by_time_alone: ReapByTimeAlone within REAPING breaks NOTHING_BACK;
    a_reap_that_ignores_hints: ReapIgnoresHints within REAPING_AND_HINTS breaks NOTHING_BACK;
    a_reap_in_one_round: ReapInOneRound within REAPING_AMID_WRITES breaks NOTHING_BACK;
    a_reap_among_late_messages: ReapAmongLateMessages within REAPING_AND_REPEATS breaks NOTHING_BACK;
    a_reap_that_does_not_compare: ReapUncompared within REAPING breaks NOTHING_LOST;
    a_removal_that_covers_the_unseen: RemovalCoversUnseen within EXPIRING breaks COVERS_WHAT_WAS_SEEN;
    a_store_put_back_to_before_a_reap: RestorePastReap within REAPING_AND_CRASHES breaks NOTHING_BACK;
}
