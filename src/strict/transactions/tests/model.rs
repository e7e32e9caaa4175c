//! Model checks transactions by exploring all interleavings of their steps.
//!
//! A model state holds the production coordinators, the rows produced by the production evaluation
//! code, and the in-flight requests. Requests are reordered and duplicated, coordinators crash at
//! any point, blocked writers abort transactions, and deduplication records expire. In every state,
//! the visible values must equal the result of the committed transactions and single writes.

use stateright::{Checker, Model, Property};

use super::super::claim::Claim;
use super::super::coordinator::Coordinator;
use super::world::{Action, BOUNDS, Bounds, ITEMS, Plan, State};
use crate::sabotage::{self, Variant};

/// The `stateright` model of the transaction protocol, optionally with a planted bug.
struct Machine {
    bounds: Bounds,
    broken: Option<Variant>,
}

impl Machine {
    fn advance<T>(&self, what: impl FnOnce() -> T) -> T {
        match self.broken {
            Some(variant) => sabotage::with(variant, what),
            None => what(),
        }
    }
}

impl Model for Machine {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.advance(|| State::new(self.bounds))]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.wrong.is_some() {
            return;
        }
        let left = &state.left;
        for (place, (_, who, _)) in state.flying.iter().enumerate() {
            actions.push(Action::Deliver(place));
            if left.copies > 0 && who.is_some() {
                actions.push(Action::DeliverOne(place));
            }
        }
        for (number, coordinator) in state.coordinators.iter().enumerate() {
            if coordinator.is_some() && left.ends > 0 {
                actions.push(Action::End(number));
            }
            if coordinator.as_ref().is_some_and(Coordinator::rests) && left.pauses > 0 {
                actions.push(Action::Rested(number));
            }
        }
        for item in 0..ITEMS {
            let is_claimed = state.row(item).and_then(Claim::of).is_some();
            if is_claimed && left.strangers > 0 {
                actions.push(Action::Clear(item));
            }
            if left.writes > 0 && (!is_claimed || self.broken == Some(Variant::WriteIgnoresClaim)) {
                actions.push(Action::Write(item));
            }
        }
        actions.extend(left.reads.then_some(Action::ReadBegins));
        actions.extend(state.slow.is_some().then_some(Action::ReadEnds));
        actions.extend(left.forgets.then_some(Action::TimePasses));
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.advance(|| next.happen(&action));
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("all is well", |_, state: &State| state.wrong.is_none())]
    }
}

/// Explores all states breadth-first, and returns the first invariant violation, or `None` if there
/// is none.
fn search(bounds: Bounds, broken: Option<Variant>) -> Option<String> {
    let checker = Machine { bounds, broken }.checker().spawn_bfs().join();
    let (states, depth) = (checker.unique_state_count(), checker.max_depth());
    let wrong = checker.discovery("all is well");
    let wrong = wrong.and_then(|path| path.last_state().wrong.clone());
    println!("{broken:?}: {states} states, {depth} deep: {wrong:?}");
    wrong
}

/// Asserts that the invariants hold within the bounds, and that each planted bug violates them.
fn check(bounds: Bounds, variants: &[Variant]) {
    assert_eq!(search(bounds, None), None);
    for variant in variants {
        let found = search(bounds, Some(*variant));
        assert!(found.is_some(), "{variant:?} was not found");
    }
}

#[test]
#[ignore = "full tier"]
fn two_transactions_and_a_reader_have_one_order() {
    let bounds = Bounds { pauses: 1, reads: true, ..BOUNDS };
    check(bounds, &[Variant::ClaimReadAsOld, Variant::ClaimReadAsNew]);
}

#[test]
#[ignore = "full tier"]
fn single_writes_and_strangers_break_no_transaction() {
    let bounds = Bounds {
        plans: &[(1, Plan::Second("a"))],
        strangers: 1,
        writes: 1,
        copies: 1,
        ends: 1,
        ..BOUNDS
    };
    let variants = [
        Variant::WriteIgnoresClaim,
        Variant::ClaimDroppedUndecided,
        Variant::CheckUnclaimed,
        Variant::ClaimMadeTwice,
    ];
    check(bounds, &variants);
}

#[test]
#[ignore = "full tier"]
fn claims_end_for_their_own_transaction() {
    let bounds = Bounds { copies: 1, ..BOUNDS };
    check(bounds, &[Variant::ClaimSettledBlindly]);
}

#[test]
#[ignore = "full tier"]
fn two_coordinators_of_one_transaction_agree() {
    let bounds = Bounds {
        plans: &[(3, Plan::Both("a")), (3, Plan::Both("a")), (4, Plan::Both("b"))],
        ..BOUNDS
    };
    check(bounds, &[Variant::AbortUnwritten]);
    // The first transaction has one item, so it commits without write intents.
    let bounds = Bounds {
        plans: &[(3, Plan::First("a")), (3, Plan::First("a")), (4, Plan::Both("b"))],
        writes: 1,
        ..BOUNDS
    };
    check(bounds, &[]);
}

#[test]
#[ignore = "full tier"]
fn what_is_forgotten_is_not_decided_anew() {
    let bounds =
        Bounds { plans: &[(1, Plan::Both("a"))], strangers: 2, ends: 1, forgets: true, ..BOUNDS };
    check(bounds, &[Variant::HomeGoesByTime, Variant::SleeperCommits]);
}

#[test]
#[ignore = "full tier"]
fn pictures_are_moments() {
    let bounds = Bounds { plans: &[(1, Plan::Both("a")), (2, Plan::Picture)], writes: 1, ..BOUNDS };
    let variants = [Variant::PictureTakenOnce, Variant::PictureIgnoresClaims];
    check(bounds, &variants);
}
