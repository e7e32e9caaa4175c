//! Checks what clients saw of one item: whether one order of all requests explains every answer.
//!
//! The order must respect real time: what was answered before another request began comes before
//! it. As every promise of strict tables is about single items, each item is checked on its own.
//!
//! The method is Wing and Gong's (*Testing and Verifying Concurrent Objects*, 1993): take one
//! request after the other into the order, whichever may be next, and go back where that leads
//! nowhere, but never twice into the same state (Lowe, 2017). Versions make it fast: the changes
//! that anybody saw have a known order, so there is a choice only where writes without an answer
//! may or may not have happened. Of several that would do, the one is taken that fits fewest other
//! places.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

use super::request::{Condition, Verdict, Version};

#[cfg(test)]
mod naive;
#[cfg(test)]
mod tests;

/// A request as its client knows it. Times are on one clock, in any unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// What explanations call the client.
    pub client: String,
    /// When it was sent. For a stale read: 0, as it may show any earlier state.
    pub begun: u64,
    pub ask: Asked,
    /// When the answer came, and which; none if nobody knows what became of the request.
    pub answer: Option<(u64, Told)>,
}

/// What a client asked.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Asked {
    Get,
    Put { value: Bytes, condition: Condition },
    Delete { condition: Condition },
}

/// What a client was told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Told {
    /// To a read: the item, if there was one.
    Item(Option<(Version, Bytes)>),
    /// To a write.
    Verdict(Verdict),
}

/// These answers contradict each other.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Impossible {
    /// In the order in which they began. Each is needed: without its answer, an order exists.
    pub operations: Vec<Operation>,
}

/// Looks for an order of the operations on one item, which did not exist at first. If there is
/// none, says which few answers contradict each other.
pub fn check(operations: &[Operation]) -> Result<(), Impossible> {
    let mut kept = operations.to_vec();
    kept.sort_by_key(|operation| operation.begun);
    if Search::new(&kept).finds_an_order() {
        return Ok(());
    }
    forget_the_later(&mut kept);
    forget_the_needless(&mut kept);
    let seen: BTreeSet<Bytes> = kept.iter().filter_map(Operation::seen).cloned().collect();
    kept.retain(|operation| match &operation.ask {
        Asked::Put { value, .. } => operation.answer.is_some() || seen.contains(value),
        _ => operation.answer.is_some(),
    });
    Err(Impossible { operations: kept })
}

/// Finds the first moment at which no order explains what was answered by then.
fn forget_the_later(operations: &mut Vec<Operation>) {
    let mut ends: Vec<u64> = operations.iter().filter_map(Operation::ended).collect();
    ends.sort_unstable();
    let until = |end: u64| -> Vec<Operation> {
        let begun = operations.iter().filter(|one| one.begun <= end);
        let known = |one: &Operation| one.ended().is_none_or(|ended| ended <= end);
        begun
            .filter_map(|one| if known(one) { Some(one.clone()) } else { one.without_answer() })
            .collect()
    };
    let first = ends.partition_point(|end| Search::new(&until(*end)).finds_an_order());
    if let Some(end) = ends.get(first) {
        *operations = until(*end);
    }
}

/// Takes away answers, many at once and then fewer, as long as there still is no order.
fn forget_the_needless(operations: &mut Vec<Operation>) {
    let mut many = operations.len().div_ceil(2);
    loop {
        let mut from = 0;
        while from < operations.len() {
            let to = (from + many).min(operations.len());
            let less = operations[from..to].iter().filter_map(Operation::without_answer);
            let fewer: Vec<Operation> = (operations[..from].iter().cloned())
                .chain(less)
                .chain(operations[to..].iter().cloned())
                .collect();
            if fewer == *operations || Search::new(&fewer).finds_an_order() {
                from = to;
            } else {
                from = to - (operations.len() - fewer.len());
                *operations = fewer;
            }
        }
        if many == 1 {
            return;
        }
        many = many.div_ceil(2);
    }
}

impl Operation {
    fn ended(&self) -> Option<u64> {
        self.answer.as_ref().map(|(ended, _)| *ended)
    }

    /// The same if its client never heard an answer; none if that says nothing at all.
    fn without_answer(&self) -> Option<Operation> {
        let may_change = !matches!(
            (&self.ask, &self.answer),
            (Asked::Get, _)
                | (_, Some((_, Told::Verdict(Verdict::Unmet { .. } | Verdict::NotFound))))
        );
        may_change.then(|| Operation { answer: None, ..self.clone() })
    }

    /// The value that a read showed.
    fn seen(&self) -> Option<&Bytes> {
        match &self.answer {
            Some((_, Told::Item(Some((_, value))))) => Some(value),
            _ => None,
        }
    }

    fn condition(&self) -> &Condition {
        match &self.ask {
            Asked::Get => &Condition::None,
            Asked::Put { condition, .. } | Asked::Delete { condition } => condition,
        }
    }
}

/// A change that somebody saw, so its place among the others is known.
#[derive(Clone, Copy)]
struct Step<'a> {
    version: Version,
    /// The operation that was told that it made this version.
    by: Option<usize>,
    /// The value, if a read showed it.
    value: Option<&'a Bytes>,
}

/// The item at some moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Present {
    Absent,
    /// The value of this step.
    Step(usize),
    /// The value of a write that nobody saw: its version is between those of two steps.
    Unseen,
}

/// How far an order got.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct State {
    /// All answered operations before this one are in the order,
    first: usize,
    /// and these after it.
    others: BTreeSet<usize>,
    /// The next change that somebody saw.
    step: usize,
    present: Present,
    /// The operations without an answer that are in the order.
    unanswered: BTreeSet<usize>,
}

struct Search<'a> {
    operations: &'a [Operation],
    /// Those with an answer.
    answered: Vec<usize>,
    steps: Vec<Step<'a>>,
    /// The writes without an answer: puts by their value, and deletions.
    puts: BTreeMap<&'a Bytes, Vec<usize>>,
    deletions: Vec<usize>,
    /// The puts without an answer that no read needs for the value that it showed.
    spare: Vec<usize>,
}

impl<'a> Search<'a> {
    /// The operations are in the order of their beginnings.
    fn new(operations: &'a [Operation]) -> Self {
        let mut steps: Vec<Step<'a>> = Vec::new();
        let mut shown: BTreeMap<Version, Option<&Bytes>> = BTreeMap::new();
        let mut puts: BTreeMap<&Bytes, Vec<usize>> = BTreeMap::new();
        let (mut answered, mut deletions) = (Vec::new(), Vec::new());
        for (index, operation) in operations.iter().enumerate() {
            match (&operation.answer, &operation.ask) {
                (Some(_), _) => answered.push(index),
                (None, Asked::Put { value, .. }) => puts.entry(value).or_default().push(index),
                (None, Asked::Delete { .. }) => deletions.push(index),
                (None, Asked::Get) => {}
            }
            match &operation.answer {
                Some((_, Told::Item(Some((version, value))))) => {
                    shown.insert(*version, Some(value));
                }
                Some((_, Told::Verdict(Verdict::Unmet { version: Some(version) }))) => {
                    shown.entry(*version).or_default();
                }
                Some((_, Told::Verdict(Verdict::Done { version }))) => {
                    steps.push(Step { version: *version, by: Some(index), value: None })
                }
                _ => {}
            }
        }
        for step in &steps {
            shown.remove(&step.version);
        }
        steps.extend(shown.into_iter().map(|(version, value)| Step { version, by: None, value }));
        steps.sort_by_key(|step| step.version);
        let read: BTreeSet<&Bytes> = steps.iter().filter_map(|step| step.value).collect();
        let spare = (puts.iter()).filter(|(value, puts)| puts.len() > 1 || !read.contains(*value));
        let spare = spare.flat_map(|(_, puts)| puts).copied().collect();
        Search { operations, answered, steps, puts, deletions, spare }
    }

    fn finds_an_order(&self) -> bool {
        let mut open = vec![State {
            first: 0,
            others: BTreeSet::new(),
            step: 0,
            present: Present::Absent,
            unanswered: BTreeSet::new(),
        }];
        let mut known = BTreeSet::new();
        while let Some(mut state) = open.pop() {
            let horizon = self.observe(&mut state);
            if state.first == self.answered.len() {
                return true;
            }
            let before = open.len();
            self.unseen_changes(&state, horizon, &mut open);
            let is_fork = open.len() > before;
            if is_fork && !known.insert(state.clone()) {
                open.truncate(before);
                continue;
            }
            open.extend(self.next_step(state, horizon));
        }
        false
    }

    /// Takes all reads and refusals that the present state explains: that is never too early.
    /// Returns when the first of the remaining operations ended: what began later must wait.
    fn observe(&self, state: &mut State) -> u64 {
        loop {
            let mut horizon = u64::MAX;
            let mut fitting = Vec::new();
            for (place, index) in self.answered.iter().enumerate().skip(state.first) {
                let operation = &self.operations[*index];
                if operation.begun > horizon {
                    break;
                }
                if state.others.contains(&place) {
                    continue;
                }
                horizon = horizon.min(operation.ended().unwrap_or(u64::MAX));
                if self.explains(state.present, operation) {
                    fitting.push(place);
                }
            }
            fitting.retain(|place| self.operations[self.answered[*place]].begun <= horizon);
            if fitting.is_empty() {
                return horizon;
            }
            for place in fitting {
                state.take(place);
            }
        }
    }

    fn version(&self, present: Present) -> Option<Version> {
        match present {
            Present::Step(step) => Some(self.steps[step].version),
            Present::Absent | Present::Unseen => None,
        }
    }

    /// Whether the present state is what a read or a refusal says.
    fn explains(&self, present: Present, operation: &Operation) -> bool {
        let is_absent = present == Present::Absent;
        match &operation.answer {
            Some((_, Told::Item(None))) => is_absent,
            Some((_, Told::Item(Some((version, value))))) => match present {
                Present::Step(step) => {
                    self.steps[step].version == *version && self.value(step) == Some(value)
                }
                _ => false,
            },
            Some((_, Told::Verdict(Verdict::NotFound))) => {
                is_absent && matches!(operation.condition(), Condition::None | Condition::Absent)
            }
            Some((_, Told::Verdict(Verdict::Unmet { version }))) => {
                let is_known = is_absent || self.version(present).is_some();
                let holds = match operation.condition() {
                    Condition::None => true,
                    Condition::Exists => !is_absent,
                    Condition::Absent => is_absent,
                    Condition::Is(versions) => version.is_some_and(|it| versions.contains(&it)),
                };
                is_known && *version == self.version(present) && !holds
            }
            _ => false,
        }
    }

    /// The value that a step gave the item, if it is known.
    fn value(&self, step: usize) -> Option<&Bytes> {
        let step = self.steps[step];
        match step.by.map(|by| &self.operations[by].ask) {
            Some(Asked::Put { value, .. }) => Some(value),
            _ => step.value,
        }
    }

    /// Whether a write could be carried out on the present state, before the given step.
    fn allows(&self, present: Present, before: usize, operation: &Operation) -> bool {
        let is_absent = present == Present::Absent;
        let is_possible = !is_absent || matches!(operation.ask, Asked::Put { .. });
        let holds = match (operation.condition(), present) {
            (Condition::None, _) => true,
            (Condition::Exists, _) => !is_absent,
            (Condition::Absent, _) => is_absent,
            (Condition::Is(_), Present::Absent) => false,
            (Condition::Is(versions), Present::Step(step)) => {
                versions.contains(&self.steps[step].version)
            }
            (Condition::Is(versions), Present::Unseen) => self.names_unseen(versions, before),
        };
        is_possible && holds
    }

    /// Whether one of these versions may belong to a write that nobody saw, just before the step.
    fn names_unseen(&self, versions: &[Version], before: usize) -> bool {
        let lower = before.checked_sub(1).map(|last| self.steps[last].version);
        let upper = self.steps.get(before).map(|next| next.version);
        let fits = |it: &Version| Some(*it) > lower && upper.is_none_or(|upper| *it < upper);
        versions.iter().any(fits)
    }

    /// The state after the next change that somebody saw, if that one can be next.
    fn next_step(&self, mut state: State, horizon: u64) -> Option<State> {
        let step = self.steps.get(state.step)?;
        let last = state.step.checked_sub(1).map(|last| self.steps[last].version);
        if last == Some(step.version) {
            return None;
        }
        let mut is_put = true;
        if let Some(by) = step.by {
            let operation = &self.operations[by];
            if operation.begun > horizon || !self.allows(state.present, state.step, operation) {
                return None;
            }
            is_put = matches!(operation.ask, Asked::Put { .. });
            let place = self.answered.partition_point(|index| *index < by);
            state.take(place);
        } else {
            let writer = match step.value {
                Some(value) => self.choose(&state, horizon, self.puts.get(value)?)?,
                None => self.choose(&state, horizon, &self.spare)?,
            };
            state.unanswered.insert(writer);
        }
        state.present = if is_put { Present::Step(state.step) } else { Present::Absent };
        state.step += 1;
        Some(state)
    }

    /// Adds the states after a change that nobody saw, where that can explain what comes next.
    fn unseen_changes(&self, state: &State, horizon: u64, open: &mut Vec<State>) {
        let writers = self.next_writers(state, horizon);
        let is_allowed = |present| {
            let mut writers = writers.iter().map(|writer| &self.operations[*writer]);
            writers.any(|writer| self.allows(present, state.step, writer))
        };
        let is_blocked = !writers.is_empty() && !is_allowed(state.present);
        if state.present != Present::Absent
            && ((is_blocked && is_allowed(Present::Absent)) || self.misses_absence(state, horizon))
            && let Some(deletion) = self.choose(state, horizon, &self.deletions)
        {
            let mut after = state.clone();
            after.present = Present::Absent;
            after.unanswered.insert(deletion);
            open.push(after);
        }
        // The only one that can have made the next change is not the one before it.
        let is_free = |put: &&usize| writers.len() > 1 || !writers.contains(put);
        let puts = self.spare.iter().filter(is_free);
        if is_blocked
            && is_allowed(Present::Unseen)
            && let Some(put) = self.choose(state, horizon, puts)
        {
            let mut after = state.clone();
            after.present = Present::Unseen;
            after.unanswered.insert(put);
            open.push(after);
        }
    }

    /// The operations that may have made the next change that somebody saw.
    fn next_writers(&self, state: &State, horizon: u64) -> Vec<usize> {
        let Some(step) = self.steps.get(state.step) else {
            return Vec::new();
        };
        if let Some(by) = step.by {
            return vec![by];
        }
        let puts: Vec<&usize> = match step.value {
            Some(value) => self.puts.get(value).into_iter().flatten().collect(),
            None => self.spare.iter().collect(),
        };
        let can_be = |put: &&usize| {
            self.operations[**put].begun <= horizon && !state.unanswered.contains(put)
        };
        puts.into_iter().filter(can_be).copied().collect()
    }

    /// Whether an operation that can be next was told that there is no item.
    fn misses_absence(&self, state: &State, horizon: u64) -> bool {
        let rest = self.answered.iter().enumerate().skip(state.first);
        rest.map(|(place, index)| (place, &self.operations[*index]))
            .take_while(|(_, operation)| operation.begun <= horizon)
            .any(|(place, operation)| {
                !state.others.contains(&place) && self.explains(Present::Absent, operation)
            })
    }

    /// Of some writes without an answer, the one that can be next and fits fewest other places.
    fn choose<'b>(
        &self,
        state: &State,
        horizon: u64,
        among: impl IntoIterator<Item = &'b usize>,
    ) -> Option<usize> {
        let fits = |index: &usize| {
            let operation = &self.operations[*index];
            operation.begun <= horizon
                && !state.unanswered.contains(index)
                && self.allows(state.present, state.step, operation)
        };
        let freedom = |index: &usize| match self.operations[*index].condition() {
            Condition::Is(_) => 0,
            Condition::Exists | Condition::Absent => 1,
            Condition::None => 2,
        };
        among.into_iter().copied().filter(fits).min_by_key(freedom)
    }
}

impl State {
    /// Takes an answered operation into the order.
    fn take(&mut self, place: usize) {
        self.others.insert(place);
        while self.others.remove(&self.first) {
            self.first += 1;
        }
    }
}

impl fmt::Display for Impossible {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no order of these requests explains their answers:")?;
        self.operations.iter().try_for_each(|operation| write!(f, "\n  {operation}"))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ended = self.ended().map_or("?".into(), |ended| ended.to_string());
        write!(f, "{}..{ended} {}: ", self.begun, self.client)?;
        match &self.ask {
            Asked::Get => write!(f, "get")?,
            Asked::Put { value, .. } => write!(f, "put {}", brief(value))?,
            Asked::Delete { .. } => write!(f, "delete")?,
        }
        match self.condition() {
            Condition::None => {}
            Condition::Exists => write!(f, " if there is one")?,
            Condition::Absent => write!(f, " if there is none")?,
            Condition::Is(versions) => {
                write!(f, " if it is")?;
                for version in versions {
                    write!(f, " {}", version.0)?;
                }
            }
        }
        match &self.answer {
            None => write!(f, " -> no answer"),
            Some((_, Told::Item(None))) => write!(f, " -> none"),
            Some((_, Told::Item(Some((version, value))))) => {
                write!(f, " -> {}, version {}", brief(value), version.0)
            }
            Some((_, Told::Verdict(verdict))) => match verdict {
                Verdict::Done { version } => write!(f, " -> done, version {}", version.0),
                Verdict::NotFound => write!(f, " -> not found"),
                Verdict::Unmet { version: None } => write!(f, " -> refused, there is none"),
                Verdict::Unmet { version: Some(version) } => {
                    write!(f, " -> refused, it is {}", version.0)
                }
                other => write!(f, " -> {other:?}"),
            },
        }
    }
}

/// The beginning of a value, in quotes.
fn brief(value: &Bytes) -> String {
    const SHOWN: usize = 24;
    let dots = if value.len() > SHOWN { "..." } else { "" };
    format!("\"{}{dots}\"", value[..value.len().min(SHOWN)].escape_ascii())
}
