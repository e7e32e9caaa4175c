//! Model checks transactions by exploring all interleavings of their steps.
//!
//! A model state holds the production coordinators, the rows produced by the production evaluation
//! code, and the in-flight requests. Requests are reordered and duplicated, coordinators crash at
//! any point, blocked writers abort transactions, and deduplication records expire. In every state,
//! the visible values must equal the result of the committed transactions and single writes.

use kinfold_causality::planted_bugs;
use stateright::{Checker, Model, Property};

use super::state::{DEFAULT_BOUNDS, ITEM_COUNT, ModelAction, ModelBounds, State, TransactionPlan};
use crate::planted_bugs::PlantedBug;
use crate::transactions::coordinator::Coordinator;
use crate::transactions::intent::WriteIntent;

/// The `stateright` model of the transaction protocol, optionally with a planted bug.
struct TransactionModel {
    bounds: ModelBounds,
    planted_bug: Option<PlantedBug>,
}

impl TransactionModel {
    fn with_planted_bug<T>(&self, transition: impl FnOnce() -> T) -> T {
        match self.planted_bug {
            Some(bug) => planted_bugs::with_bug(bug, transition),
            None => transition(),
        }
    }
}

impl Model for TransactionModel {
    type State = State;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<State> {
        vec![self.with_planted_bug(|| State::new(self.bounds))]
    }

    fn actions(&self, state: &State, actions: &mut Vec<ModelAction>) {
        if state.violation.is_some() {
            return;
        }
        let budget = &state.remaining_events;
        for (position, (_, reply_to, _)) in state.in_flight_requests.iter().enumerate() {
            actions.push(ModelAction::Deliver(position));
            if budget.max_duplicates > 0 && reply_to.is_some() {
                actions.push(ModelAction::DeliverAndDuplicate(position));
            }
        }
        for (coordinator_id, coordinator) in state.coordinators.iter().enumerate() {
            if coordinator.is_some() && budget.coordinator_crashes > 0 {
                actions.push(ModelAction::CrashCoordinator(coordinator_id));
            }
            if coordinator.as_ref().is_some_and(Coordinator::is_backing_off)
                && budget.max_retries > 0
            {
                actions.push(ModelAction::BackoffElapsed(coordinator_id));
            }
        }
        for item in 0..ITEM_COUNT {
            let has_intent = state.row(item).and_then(WriteIntent::from_row).is_some();
            if has_intent && budget.max_forced_aborts > 0 {
                actions.push(ModelAction::ForceAbort(item));
            }
            if budget.max_writes > 0
                && (!has_intent || self.planted_bug == Some(PlantedBug::WriteIgnoresIntent))
            {
                actions.push(ModelAction::Write(item));
            }
        }
        actions.extend(budget.has_slow_reader.then_some(ModelAction::ReadBegins));
        actions.extend(state.slow_read.is_some().then_some(ModelAction::ReadEnds));
        actions.extend(budget.expires_dedup_records.then_some(ModelAction::ExpireDedupRecords));
    }

    fn next_state(&self, state: &State, action: ModelAction) -> Option<State> {
        let mut next = state.clone();
        self.with_planted_bug(|| next.apply_action(&action));
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("invariants hold", |_, state: &State| state.violation.is_none())]
    }
}

/// Explores all states breadth-first, and returns the first invariant violation, or `None` if there
/// is none.
fn find_violation(bounds: ModelBounds, planted_bug: Option<PlantedBug>) -> Option<String> {
    let checker = TransactionModel { bounds, planted_bug }.checker().spawn_bfs().join();
    let (state_count, depth) = (checker.unique_state_count(), checker.max_depth());
    let violation = checker.discovery("invariants hold");
    let violation = violation.and_then(|path| path.last_state().violation.clone());
    println!("{planted_bug:?}: {state_count} states, {depth} deep: {violation:?}");
    violation
}

/// Asserts that the invariants hold within the bounds, and that each planted bug violates the one whose
/// message has the given text.
fn assert_invariants_and_detect_bugs(bounds: ModelBounds, bugs: &[(PlantedBug, &str)]) {
    assert_eq!(find_violation(bounds, None), None);
    for (bug, check) in bugs {
        let violation = find_violation(bounds, Some(*bug));
        assert!(
            violation.as_ref().is_some_and(|text| text.contains(check)),
            "{bug:?}: {violation:?}"
        );
    }
}

#[test]
#[ignore = "full tier"]
fn two_transactions_and_a_reader_are_linearizable() {
    let bounds = ModelBounds { max_retries: 1, has_slow_reader: true, ..DEFAULT_BOUNDS };
    assert_invariants_and_detect_bugs(
        bounds,
        &[
            (PlantedBug::IntentReadAsAborted, "and should be"),
            (PlantedBug::IntentReadAsCommitted, "and should be"),
        ],
    );
}

#[test]
#[ignore = "full tier"]
fn single_writes_and_forced_aborts_preserve_atomicity() {
    let bounds = ModelBounds {
        transaction_plans: &[(1, TransactionPlan::CheckFirstWriteSecond("a"))],
        max_forced_aborts: 1,
        max_writes: 1,
        max_duplicates: 1,
        coordinator_crashes: 1,
        ..DEFAULT_BOUNDS
    };
    let bugs = [
        (PlantedBug::WriteIgnoresIntent, "a checked item changed"),
        (PlantedBug::PendingIntentDropped, "and should be"),
        (PlantedBug::ConditionCheckWithoutIntent, "a checked item changed"),
        (PlantedBug::IntentWrittenTwice, "and should be"),
    ];
    assert_invariants_and_detect_bugs(bounds, &bugs);
}

#[test]
#[ignore = "full tier"]
fn intent_is_resolved_only_for_its_own_transaction() {
    let bounds = ModelBounds { max_duplicates: 1, ..DEFAULT_BOUNDS };
    assert_invariants_and_detect_bugs(
        bounds,
        &[(PlantedBug::ForeignIntentResolved, "and should be")],
    );
}

#[test]
#[ignore = "full tier"]
fn two_coordinators_of_one_transaction_agree() {
    let bounds = ModelBounds {
        transaction_plans: &[
            (3, TransactionPlan::WriteBoth("a")),
            (3, TransactionPlan::WriteBoth("a")),
            (4, TransactionPlan::WriteBoth("b")),
        ],
        ..DEFAULT_BOUNDS
    };
    assert_invariants_and_detect_bugs(bounds, &[(PlantedBug::AbortNotRecorded, "and should be")]);
    // The first transaction has one item, so it commits without write intents.
    let bounds = ModelBounds {
        transaction_plans: &[
            (3, TransactionPlan::WriteFirst("a")),
            (3, TransactionPlan::WriteFirst("a")),
            (4, TransactionPlan::WriteBoth("b")),
        ],
        max_writes: 1,
        ..DEFAULT_BOUNDS
    };
    assert_invariants_and_detect_bugs(bounds, &[]);
}

#[test]
#[ignore = "full tier"]
fn transaction_is_not_decided_again_after_its_record_expires() {
    let bounds = ModelBounds {
        transaction_plans: &[(1, TransactionPlan::WriteBoth("a"))],
        max_forced_aborts: 2,
        coordinator_crashes: 1,
        expires_dedup_records: true,
        ..DEFAULT_BOUNDS
    };
    assert_invariants_and_detect_bugs(
        bounds,
        &[
            (PlantedBug::TransactionRecordExpiresEarly, "and should be"),
            (PlantedBug::PausedCoordinatorCommits, "and should be"),
        ],
    );
}

#[test]
#[ignore = "full tier"]
fn read_only_transactions_see_consistent_snapshots() {
    let bounds = ModelBounds {
        transaction_plans: &[(1, TransactionPlan::WriteBoth("a")), (2, TransactionPlan::ReadBoth)],
        max_writes: 1,
        ..DEFAULT_BOUNDS
    };
    let bugs = [
        (PlantedBug::ReadOnlySkipsValidation, "never existed"),
        (PlantedBug::ReadOnlyIgnoresIntents, "never existed"),
    ];
    assert_invariants_and_detect_bugs(bounds, &bugs);
}
