//! Linearizability checker for the client-observed history of one item.
//!
//! The checker searches for a total order that explains every response and respects real time: an
//! operation that completed before another was invoked comes first. Linearizability is a local
//! property, so each item is checked separately.
//!
//! The algorithm is Wing and Gong's backtracking search (*Testing and Verifying Concurrent
//! Objects*, 1993), with memoization of visited states (Lowe, 2017). Versions fix the order of all
//! observed writes, so the search branches only on indeterminate writes, which got no response. If
//! several of these fit, it greedily picks the most constrained one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

use super::request::{Condition, Verdict, Version};

#[cfg(test)]
mod naive;
#[cfg(test)]
mod tests;

/// One operation as its client observed it. All times come from one clock, in any unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client's name, for violation reports.
    pub client: String,
    /// When the request was sent. 0 for a stale read, which may return any earlier state.
    pub begun: u64,
    pub ask: Asked,
    /// The completion time and the response, or `None` if the outcome is unknown.
    pub answer: Option<(u64, Told)>,
}

/// The request of an operation in a checked history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Asked {
    Get,
    Put { value: Bytes, condition: Condition },
    Delete { condition: Condition },
}

/// The response of an operation in a checked history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Told {
    /// The version and value that a read returned, or `None` if the item did not exist.
    Item(Option<(Version, Bytes)>),
    /// The outcome of a write.
    Verdict(Verdict),
}

/// A minimal set of operations that is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Impossible {
    /// The operations in invocation order. Removing any one response makes the history
    /// linearizable.
    pub operations: Vec<Operation>,
}

/// Checks that the operations on one initially absent item are linearizable. Returns a minimal
/// counterexample if they are not.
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

/// Truncates the history to its shortest prefix that is not linearizable.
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

/// Removes responses in ever smaller chunks, as long as the history remains non-linearizable.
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

    /// Returns the operation as if its response was lost, or `None` for reads and rejected writes,
    /// which then constrain nothing.
    fn without_answer(&self) -> Option<Operation> {
        let may_change = !matches!(
            (&self.ask, &self.answer),
            (Asked::Get, _)
                | (_, Some((_, Told::Verdict(Verdict::Unmet { .. } | Verdict::NotFound))))
        );
        may_change.then(|| Operation { answer: None, ..self.clone() })
    }

    /// Returns the value that a read returned, or `None` for writes and absent items.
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

/// A write whose version some client observed, which fixes its position in the order.
#[derive(Clone, Copy)]
struct Step<'a> {
    version: Version,
    /// The index of the write operation that was acknowledged with this version, if any.
    by: Option<usize>,
    /// The written value, if a read returned it.
    value: Option<&'a Bytes>,
}

/// The state of the item at one point of a linearization.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Present {
    Absent,
    /// The item holds the value of the observed write with this index.
    Step(usize),
    /// The item holds a value that no client observed. Its version lies between those of two
    /// observed writes.
    Unseen,
}

/// A partial linearization.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct State {
    /// All completed operations before this position are linearized.
    first: usize,
    /// The positions after `first_pending` that are also linearized.
    others: BTreeSet<usize>,
    /// The index of the next observed write to linearize.
    step: usize,
    present: Present,
    /// The indeterminate operations (those without a response) that are linearized.
    unanswered: BTreeSet<usize>,
}

struct Search<'a> {
    operations: &'a [Operation],
    /// The indexes of the operations that got a response.
    answered: Vec<usize>,
    steps: Vec<Step<'a>>,
    /// The indexes of the puts that got no response, by value. `deletions` lists such deletes.
    puts: BTreeMap<&'a Bytes, Vec<usize>>,
    deletions: Vec<usize>,
    /// The indeterminate puts that are not required to explain the value of any read.
    spare: Vec<usize>,
}

impl<'a> Search<'a> {
    /// Prepares a search. `operations` must be sorted by invocation time.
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

    /// Linearizes all reads and rejections that match the current state, which is always safe.
    /// Returns the earliest completion time of the remaining operations; an operation invoked later
    /// cannot be next.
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

    /// Returns true if the operation is a read or a rejected write whose response matches the
    /// register state.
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

    /// Returns the value of an observed write, or `None` if it is unknown.
    fn value(&self, step: usize) -> Option<&Bytes> {
        let step = self.steps[step];
        match step.by.map(|by| &self.operations[by].ask) {
            Some(Asked::Put { value, .. }) => Some(value),
            _ => step.value,
        }
    }

    /// Returns true if the write would succeed in this register state, just before the observed
    /// write with index `before`.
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

    /// Returns true if one of the versions could belong to an unobserved write just before the
    /// observed write with index `before`.
    fn names_unseen(&self, versions: &[Version], before: usize) -> bool {
        let lower = before.checked_sub(1).map(|last| self.steps[last].version);
        let upper = self.steps.get(before).map(|next| next.version);
        let fits = |it: &Version| Some(*it) > lower && upper.is_none_or(|upper| *it < upper);
        versions.iter().any(fits)
    }

    /// Returns the state after the next observed write, or `None` if that write cannot be
    /// linearized next.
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

    /// Pushes the states that follow an unobserved put or delete, where such a write could explain
    /// the next operation.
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
        // A put that is the only candidate for the next observed write cannot also precede that
        // write.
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

    /// Returns the operations that could have produced the next observed write.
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

    /// Returns true if an operation that can be linearized next found the item absent.
    fn misses_absence(&self, state: &State, horizon: u64) -> bool {
        let rest = self.answered.iter().enumerate().skip(state.first);
        rest.map(|(place, index)| (place, &self.operations[*index]))
            .take_while(|(_, operation)| operation.begun <= horizon)
            .any(|(place, operation)| {
                !state.others.contains(&place) && self.explains(Present::Absent, operation)
            })
    }

    /// Picks the indeterminate write with the strictest condition among those that can be next.
    /// Returns `None` if none can.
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
    /// Adds a completed operation to the linearization.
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

/// Returns the first bytes of a value, escaped and quoted.
fn brief(value: &Bytes) -> String {
    const SHOWN: usize = 24;
    let dots = if value.len() > SHOWN { "..." } else { "" };
    format!("\"{}{dots}\"", value[..value.len().min(SHOWN)].escape_ascii())
}
