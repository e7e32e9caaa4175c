//! Shrinks a counterexample: first to a shorter run with fewer faults, then to fewer and simpler
//! writes.
//!
//! The result still reproduces the failure with the real module, but is not necessarily minimal.
//! Shrinking takes at most [`MAX_SHRINK_RUNS`] runs and [`MAX_SHRINK_EVALUATIONS`] evaluations.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::derivation::{Evaluation, Number};
use super::ledger::{Finding, Ledger};
use super::{ClusterPlan, Played, Subject, Trouble, play};
use crate::protocol::effect::{GuestReply, GuestSibling};

const MAX_RUNS: u32 = 24;
const MAX_CALLS: u32 = 4_000;

/// Returns the id of the derivation that a counterexample refers to.
pub(super) fn subject_of(finding: &Finding) -> Number {
    match finding {
        Finding::Apart { one, .. } => *one,
        Finding::Failed { fold, .. } => *fold,
        Finding::Unshown { state, .. } => *state,
    }
}

/// Returns true if both runs failed with the same kind of failure.
fn is_alike(one: &Option<Trouble>, other: &Option<Trouble>) -> bool {
    use Finding::{Apart, Failed, Unshown};
    match (one, other) {
        (Some(Trouble::Module(one)), Some(Trouble::Module(other))) => match (one, other) {
            (Apart { reordered: one, .. }, Apart { reordered: other, .. }) => one == other,
            (Failed { .. }, Failed { .. }) | (Unshown { .. }, Unshown { .. }) => true,
            _ => false,
        },
        (Some(Trouble::Cluster(_)), Some(Trouble::Cluster(_))) => true,
        _ => false,
    }
}

/// Searches for a shorter plan with fewer fault kinds that fails in the same way. Returns that plan
/// and its result, or the originals if none is found.
pub fn shrink(subject: &Subject, plan: ClusterPlan, played: Played) -> (ClusterPlan, Played) {
    let mut left = MAX_RUNS;
    let (mut least, mut best) = (plan, played);
    let mut attempt = |least: &mut ClusterPlan, best: &mut Played, plan: ClusterPlan| {
        if left == 0 {
            return;
        }
        left -= 1;
        let again = play(subject, plan);
        if is_alike(&again.trouble, &best.trouble) {
            (*least, *best) = (plan, again);
        }
    };
    // Try the simplest case first: no faults at all.
    let calm = ClusterPlan { faults: super::FaultSet::NONE, ..least };
    attempt(&mut least, &mut best, calm);
    for kind in least.faults.kinds().collect::<Vec<_>>() {
        let fewer = ClusterPlan { faults: least.faults.without(kind), ..least };
        attempt(&mut least, &mut best, fewer);
    }
    let mut step_ms = least.lasts_ms / 2;
    while step_ms > 0 && step_ms >= plan.lasts_ms / 64 {
        let shorter = ClusterPlan { lasts_ms: least.lasts_ms - step_ms, ..least };
        attempt(&mut least, &mut best, shorter);
        step_ms = (step_ms / 2).min(least.lasts_ms / 2);
    }
    (least, best)
}

/// The writes needed to reproduce a counterexample, with the simplest value for each.
pub(super) struct Essence {
    pub without: BTreeSet<Number>,
    pub instead: BTreeMap<Number, Bytes>,
    /// The writes that remain after shrinking, in their original order.
    pub writes: Vec<Number>,
    /// Number of writes before shrinking.
    pub of: usize,
}

/// Re-evaluates a derivation with writes omitted or replaced. Returns `None` if no write remains.
pub(super) fn evaluate(
    ledger: &Ledger,
    number: Number,
    without: &BTreeSet<Number>,
    instead: &BTreeMap<Number, Bytes>,
) -> Result<Option<GuestSibling>, String> {
    Evaluation::new(&ledger.all, &*ledger.guest, &ledger.asking, without, instead).of(number)
}

/// Returns true if the counterexample still reproduces with the given writes omitted or replaced.
fn stands(
    ledger: &Ledger,
    finding: &Finding,
    without: &BTreeSet<Number>,
    instead: &BTreeMap<Number, Bytes>,
) -> bool {
    let value = |number| evaluate(ledger, number, without, instead);
    match finding {
        Finding::Apart { one, other, .. } => match (value(*one), value(*other)) {
            (Ok(Some(one)), Ok(Some(other))) => {
                !(ledger.guest).is_same(&one.version.value, &other.version.value)
            }
            _ => false,
        },
        Finding::Failed { fold, .. } => value(*fold).is_err(),
        Finding::Unshown { state, .. } => match value(*state) {
            Ok(Some(state)) => {
                let item = &ledger.all[subject_of(finding)].item;
                let mut request = ledger.asking.fold(item, vec![state]);
                request.render = true;
                let answer = ledger.guest.answer(&request);
                matches!(answer, GuestReply::Failed(_) | GuestReply::Refused(_))
            }
            _ => false,
        },
    }
}

/// Drops the writes that a counterexample does not need, and replaces the remaining values with
/// simpler samples.
pub(super) fn essence(ledger: &Ledger, finding: &Finding, pool: &[Bytes]) -> Essence {
    let mut writes = ledger.all[subject_of(finding)].writes.clone();
    if let Finding::Apart { other, .. } = finding {
        writes.extend(&ledger.all[*other].writes);
    }
    let of = writes.len();
    let mut left = MAX_CALLS;
    let mut try_it = |without: &BTreeSet<Number>, instead: &BTreeMap<Number, Bytes>| {
        left = left.saturating_sub(1);
        left > 0 && stands(ledger, finding, without, instead)
    };
    let (mut without, mut instead) = (BTreeSet::new(), BTreeMap::new());
    let mut smaller = true;
    while smaller {
        smaller = false;
        for write in writes.clone() {
            without.insert(write);
            if try_it(&without, &instead) {
                writes.remove(&write);
                smaller = true;
            } else {
                without.remove(&write);
            }
        }
    }
    let mut plain: Vec<&Bytes> = pool.iter().collect();
    plain.sort_by_key(|value| (value.len(), *value));
    plain.dedup();
    for &write in &writes {
        for value in &plain {
            let before = instead.insert(write, (*value).clone());
            if try_it(&without, &instead) {
                break;
            }
            match before {
                Some(before) => instead.insert(write, before),
                None => instead.remove(&write),
            };
        }
    }
    Essence { without, instead, writes: writes.into_iter().collect(), of }
}
