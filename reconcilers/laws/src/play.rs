//! Checks the data type law on a history in which replicas apply operations, merge each other's
//! states and delete the item. A strict data type has a single replica.
//!
//! With an editable type, every second operation becomes the save of a client that has applied it to
//! the replica's previous version.
//!
//! Each step is checked as it runs. At the end, the merge laws are checked on the final states and
//! some stale ones, and the replicas sync in two different orders to check convergence.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::case::{
    Action, History, MAX_REPLICAS, SiblingSet, default_item, dot, infer_content_type,
};
use crate::finding::{Law, Side, Violation};
use crate::probe::{BoxedViolation, CaseOutcome, check_merge_laws};
use crate::subject::{
    Answer, Dot, Event, Failure, Item, Kind, Outcome, Sibling, Subject, View, results_equivalent,
    stand_in, values_equivalent,
};

struct HistoryRunner<'a> {
    subject: &'a dyn Subject,
    item: &'a Item,
    /// The current state of each replica.
    replicas: Vec<Option<Sibling>>,
    /// All distinct states reached so far.
    past_states: Vec<Sibling>,
    /// The error of the first rejected operation, if any.
    rejection: Option<String>,
    applied: bool,
    /// Whether the host failed to run a merge, for example because the check timed out.
    has_skipped_merge: Cell<bool>,
}

/// Runs a history and checks the laws on the resulting states.
pub(crate) fn run_history(
    subject: &dyn Subject,
    history: &History,
) -> Result<CaseOutcome, BoxedViolation> {
    let mut runner = HistoryRunner {
        subject,
        item: &history.item,
        replicas: vec![None; MAX_REPLICAS],
        past_states: Vec::new(),
        rejection: None,
        applied: false,
        has_skipped_merge: Cell::new(false),
    };
    let mut now_us = 1;
    // Each replica's writes, and its state and writes before its latest step.
    let mut writes = vec![BTreeSet::<Dot>::new(); MAX_REPLICAS];
    let mut previous = vec![(None::<Sibling>, BTreeSet::new()); MAX_REPLICAS];
    for (index, step) in history.steps.iter().enumerate() {
        now_us += step.delay_us;
        let ours = runner.replicas[step.replica].clone();
        // A write's timestamp never precedes the state it was applied to, regardless of clock skew.
        let seen_us = ours.as_ref().map_or(0, |ours| ours.written_at_us);
        let event = Event {
            // Use the step number as the counter, so that each actor's dots are unique and
            // increasing.
            dot: dot(step.replica, index as u64 + 1),
            written_at_us: seen_us.max(now_us + history.clock_skew_us[step.replica]),
        };
        let current = (ours.clone(), writes[step.replica].clone());
        let (read, seen) = std::mem::replace(&mut previous[step.replica], current);
        let unseen = Vec::from_iter(writes[step.replica].difference(&seen).cloned());
        let new_writes = match &step.action {
            Action::Merge(other) => writes[*other].clone(),
            _ => BTreeSet::from([event.dot.clone()]),
        };
        writes[step.replica].extend(new_writes);
        let next = match &step.action {
            Action::Delete => ours.map(|_| Sibling {
                value: None,
                content_type: String::new(),
                written_at_us: event.written_at_us,
                dot: event.dot,
            }),
            Action::Merge(other) => {
                let theirs = runner.replicas[*other].clone();
                runner.merge_and_render(ours, theirs)?
            }
            Action::Apply(operation) => {
                let is_save =
                    index % 2 == 1 && ours.as_ref().is_some_and(|ours| ours.value.is_some());
                match read
                    .filter(|_| is_save)
                    .and_then(|read| runner.edited(&read, operation, &event))
                {
                    Some(document) => runner.apply(ours, &document, Some(&unseen), &event)?,
                    None => runner.apply(ours, operation, None, &event)?,
                }
            }
        };
        if let Some(next) = &next
            && !runner.past_states.contains(next)
        {
            runner.check_migration(next)?;
            runner.past_states.push(next.clone());
        }
        runner.replicas[step.replica] = next;
    }
    if runner.is_strict() {
        return Ok(match runner.rejection {
            _ if runner.applied => CaseOutcome::Resolved(None),
            Some(reason) => CaseOutcome::Rejected(reason),
            None => CaseOutcome::SingleSibling,
        });
    }
    let outcome = check_merge_laws(subject, &runner.final_siblings(history))?;
    runner.check_convergence()?;
    Ok(match (outcome, runner.rejection) {
        _ if runner.has_skipped_merge.get() => CaseOutcome::Aborted,
        (CaseOutcome::SingleSibling | CaseOutcome::Resolved(_), _) if runner.applied => {
            CaseOutcome::Resolved(None)
        }
        (CaseOutcome::SingleSibling, Some(reason)) => CaseOutcome::Rejected(reason),
        (outcome, _) => outcome,
    })
}

fn merged(state: &[u8]) -> Answer {
    Ok(Outcome::Merged(state.to_vec()))
}

fn side(formula: &str, description: &str, result: Answer) -> Side {
    Side {
        formula: formula.to_owned(),
        words: description.to_owned(),
        answer: result,
        within: vec![],
    }
}

fn violation(law: Law, left: Side, right: Side, siblings: Vec<Sibling>) -> BoxedViolation {
    Box::new(Violation { law, left, right, siblings })
}

/// Converts a render result to a merge result for reporting.
fn view_as_result(view: Result<View, Failure>) -> Answer {
    view.map(|view| Outcome::Merged(view.body))
}

impl HistoryRunner<'_> {
    fn final_siblings(&self, history: &History) -> SiblingSet {
        let mut siblings: Vec<Sibling> = self.replicas.iter().flatten().cloned().collect();
        if !self.past_states.is_empty() {
            let stale = history.stale_states.iter();
            siblings.extend(
                stale.map(|index| self.past_states[index % self.past_states.len()].clone()),
            );
        }
        // Put the intermediate (stale) states first, so that truncation does not leave only final
        // states.
        siblings.reverse();
        siblings.truncate(history.max_final_siblings);
        siblings.sort_by(|one, other| one.dot.cmp(&other.dot));
        // Replicas that merged the same states hold identical siblings.
        siblings.dedup();
        SiblingSet { item: history.item.clone(), siblings, is_large: false }
    }

    fn is_strict(&self) -> bool {
        self.subject.kind() == Kind::Strict
    }

    /// Returns the law that an unusable state violates: `Operable` for a strict data type,
    /// otherwise `merge_law`.
    fn law(&self, merge_law: Law) -> Law {
        if self.is_strict() { Law::Operable } else { merge_law }
    }

    fn fold(&self, siblings: &[&Sibling]) -> Answer {
        self.subject.fold(self.item, siblings)
    }

    /// Checks that migrating a state that this module version wrote does not change it.
    fn check_migration(&self, sibling: &Sibling) -> Result<(), BoxedViolation> {
        let Some(state) = &sibling.value else {
            return Ok(());
        };
        match self.subject.migrate(self.item, state) {
            Ok(migrated) if values_equivalent(self.subject, Some(&migrated), Some(state)) => Ok(()),
            Err(Failure::Unavailable(_)) => Ok(()),
            result => Err(violation(
                Law::Stable,
                side("a", "a current state", merged(state)),
                side("migrate(a)", "after migration", result.map(Outcome::Merged)),
                vec![sibling.clone()],
            )),
        }
    }

    /// Checks that a state renders. The first state is rendered twice to check determinism, which
    /// catches a module that keeps data from one call to the next.
    fn check_render(&self, sibling: &Sibling, origin: &str) -> Result<(), BoxedViolation> {
        let Some(state) = &sibling.value else {
            return Ok(());
        };
        let view = self.subject.render(state);
        let left = || side("a", origin, merged(state));
        let one = |view| side("render(a)", "the rendered view", view_as_result(view));
        match &view {
            Err(Failure::Unavailable(_)) => Ok(()),
            Err(_) => {
                Err(violation(self.law(Law::DataType), left(), one(view), vec![sibling.clone()]))
            }
            Ok(_) if !self.past_states.is_empty() => Ok(()),
            Ok(_) => match self.subject.render(state) {
                repeated if repeated == view => Ok(()),
                Err(Failure::Unavailable(_)) => Ok(()),
                repeated => Err(violation(
                    Law::Deterministic,
                    one(view),
                    side("render(a)", "again", view_as_result(repeated)),
                    vec![sibling.clone()],
                )),
            },
        }
    }

    /// Merges two replicas' states and checks that the result renders.
    fn merge_and_render(
        &self,
        ours: Option<Sibling>,
        theirs: Option<Sibling>,
    ) -> Result<Option<Sibling>, BoxedViolation> {
        let merged = self.merge(ours, theirs)?;
        if let Some(merged) = &merged {
            self.check_render(merged, "the merge of two states")?;
        }
        Ok(merged)
    }

    fn merge(
        &self,
        ours: Option<Sibling>,
        theirs: Option<Sibling>,
    ) -> Result<Option<Sibling>, BoxedViolation> {
        let (ours, theirs) = match (ours, theirs) {
            (Some(ours), Some(theirs)) if ours != theirs => (ours, theirs),
            (ours, theirs) => return Ok(ours.or(theirs)),
        };
        let mut inputs = [&ours, &theirs];
        inputs.sort_by(|one, other| one.dot.cmp(&other.dot));
        let value = match self.fold(&inputs) {
            Ok(Outcome::Merged(value)) => Some(value),
            Ok(Outcome::Deleted) => None,
            Ok(Outcome::Unresolved) => return Ok(Some(ours)),
            Err(Failure::Unavailable(_)) => {
                self.has_skipped_merge.set(true);
                return Ok(Some(ours));
            }
            Err(failure) => {
                let siblings: Vec<Sibling> = inputs.into_iter().cloned().collect();
                let state = siblings[0].value.clone();
                let left = side(
                    "a",
                    "a reachable state",
                    Ok(state.map_or(Outcome::Deleted, Outcome::Merged)),
                );
                let right = side("fold(a, b)", "merged with another state", Err(failure));
                return Err(violation(Law::Closed, left, right, siblings));
            }
        };
        Ok(Some(stand_in(&inputs, value)))
    }

    /// Returns the view of `read` after an operation, or `None` if no client could save that.
    fn edited(&self, read: &Sibling, operation: &[u8], event: &Event) -> Option<Vec<u8>> {
        let state =
            read.value.as_deref().filter(|_| self.subject.is_editable() && !self.is_strict())?;
        let state = self.subject.apply(self.item, Some(state), operation, event).ok()?;
        Some(self.subject.render(&state).ok()?.body)
    }

    /// Applies an operation or, with `unseen`, saves it as a document.
    fn apply(
        &mut self,
        ours: Option<Sibling>,
        operation: &[u8],
        unseen: Option<&[Dot]>,
        event: &Event,
    ) -> Result<Option<Sibling>, BoxedViolation> {
        let before = ours.as_ref().and_then(|ours| ours.value.clone());
        let apply_to = |item: &Item| match before.as_deref().zip(unseen) {
            Some((state, unseen)) => self.subject.edit(item, state, operation, unseen, event),
            None => self.subject.apply(item, before.as_deref(), operation, event),
        };
        let function = if unseen.is_some() { "edit" } else { "apply" };
        let applied = apply_to(self.item);
        // An intervening operation on another item must not affect the result.
        if !self.applied {
            let mut other_item = default_item();
            other_item.table = "another-table".to_owned();
            drop(apply_to(&other_item));
        }
        let repeated = apply_to(self.item);
        let unavailable =
            |result: &Result<Vec<u8>, Failure>| matches!(result, Err(Failure::Unavailable(_)));
        if unavailable(&applied) || unavailable(&repeated) {
            return Ok(ours);
        }
        let operation_text = crate::text::display_value(operation);
        let formula = match &before {
            Some(_) => format!("{function}(a, {operation_text})"),
            None => format!("apply(nothing, {operation_text})"),
        };
        let siblings = || ours.clone().into_iter().collect::<Vec<_>>();
        let result = |result: Result<Vec<u8>, Failure>| result.map(Outcome::Merged);
        if applied != repeated {
            return Err(violation(
                Law::Deterministic,
                side(&formula, "once", result(applied)),
                side(&formula, "again", result(repeated)),
                siblings(),
            ));
        }
        let value = match applied {
            Ok(value) => value,
            Err(Failure::Refused(reason)) => {
                self.rejection.get_or_insert(reason);
                return Ok(ours);
            }
            Err(failure) => {
                let state = match &before {
                    Some(state) => side("a", "the previous state", merged(state)),
                    None => side("nothing", "no item yet", Ok(Outcome::Deleted)),
                };
                let right = side(&formula, "one operation on it", Err(failure));
                return Err(violation(self.law(Law::Closed), state, right, siblings()));
            }
        };
        self.applied = true;
        let after = Sibling {
            content_type: infer_content_type(Some(&value)),
            value: Some(value),
            written_at_us: event.written_at_us,
            dot: event.dot.clone(),
        };
        self.check_render(&after, &format!("the state after {operation_text}"))?;
        if !self.is_strict() {
            self.check_inflationary(ours.as_ref(), &after, &formula)?;
        }
        Ok(Some(after))
    }

    /// Checks that an operation is inflationary: merging the old and new states yields the new
    /// state.
    fn check_inflationary(
        &self,
        before: Option<&Sibling>,
        after: &Sibling,
        formula: &str,
    ) -> Result<(), BoxedViolation> {
        let Some(before) = before.filter(|before| before.value.is_some()) else {
            return Ok(());
        };
        let expected = Ok(after.value.clone().map_or(Outcome::Deleted, Outcome::Merged));
        let mut inputs = [before, after];
        inputs.sort_by(|one, other| one.dot.cmp(&other.dot));
        let joined = self.fold(&inputs);
        if results_equivalent(self.subject, &joined, &expected)
            || matches!(joined, Err(Failure::Unavailable(_)))
        {
            return Ok(());
        }
        let left = side(&format!("b = {formula}"), "the state after the operation", expected);
        let formula = if inputs[0] == before { "fold(a, b)" } else { "fold(b, a)" };
        let right = side(formula, "merged with the previous state", joined);
        let siblings = vec![before.clone(), after.clone()];
        Err(violation(Law::DataType, left, right, siblings))
    }

    /// Checks that replicas converge when states propagate around a ring, in either direction.
    fn check_convergence(&self) -> Result<(), BoxedViolation> {
        let start: Vec<Sibling> = self.replicas.iter().flatten().cloned().collect();
        let count = start.len();
        if count < 2 {
            return Ok(());
        }
        let mut final_states: Vec<(String, Sibling)> = Vec::new();
        for (step, direction) in [(1, "forwards"), (count - 1, "backwards")] {
            let mut states: Vec<Option<Sibling>> = start.iter().cloned().map(Some).collect();
            for round in 0..2 * count {
                let from = (round * step) % count;
                let to = (from + step) % count;
                states[to] = self.merge(states[to].clone(), states[from].clone())?;
            }
            for (index, state) in states.into_iter().enumerate() {
                let label = format!("replica {} after syncing {direction}", index + 1);
                final_states.extend(state.map(|state| (label, state)));
            }
        }
        // Replicas that missed a merge can differ through no fault of the module.
        if self.has_skipped_merge.get() {
            return Ok(());
        }
        let Some(((label, first), others)) = final_states.split_first() else {
            return Ok(());
        };
        for (other, state) in others {
            if !values_equivalent(self.subject, state.value.as_deref(), first.value.as_deref()) {
                let to_side = |label: &str, state: &Sibling| {
                    let value = state.value.clone();
                    side("all states", label, Ok(value.map_or(Outcome::Deleted, Outcome::Merged)))
                };
                let (left, right) = (to_side(label, first), to_side(other, state));
                return Err(violation(Law::DataType, left, right, start));
            }
        }
        Ok(())
    }
}
