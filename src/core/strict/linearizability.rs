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

use crate::request::{Condition, Version, WriteOutcome};

#[cfg(test)]
mod tests;

/// One operation as its client observed it. All times come from one clock, in any unit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operation {
    /// The client's name, for violation reports.
    pub client: String,
    /// When the request was sent. 0 for a stale read, which may return any earlier state.
    pub invoked_at: u64,
    pub request: RegisterRequest,
    /// The completion time and the response, or `None` if the outcome is unknown.
    pub response: Option<(u64, RegisterResponse)>,
}

/// The request of an operation in a checked history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterRequest {
    Get,
    Put { value: Bytes, condition: Condition },
    Delete { condition: Condition },
}

/// The response of an operation in a checked history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterResponse {
    /// The version and value that a read returned, or `None` if the item did not exist.
    Item(Option<(Version, Bytes)>),
    /// The outcome of a write.
    Write(WriteOutcome),
}

/// A minimal set of operations that is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct LinearizabilityViolation {
    /// The operations in invocation order. Removing any one response makes the history
    /// linearizable.
    pub operations: Vec<Operation>,
}

/// Checks that the operations on one initially absent item are linearizable. Returns a minimal
/// counterexample if they are not.
pub fn check(operations: &[Operation]) -> Result<(), LinearizabilityViolation> {
    let mut history = operations.to_vec();
    history.sort_by_key(|operation| operation.invoked_at);
    if LinearizationSearch::new(&history).is_linearizable() {
        return Ok(());
    }
    shrink_to_failing_prefix(&mut history);
    remove_irrelevant_responses(&mut history);
    let read_values: BTreeSet<Bytes> =
        history.iter().filter_map(Operation::read_value).cloned().collect();
    history.retain(|operation| match &operation.request {
        RegisterRequest::Put { value, .. } => {
            operation.response.is_some() || read_values.contains(value)
        }
        _ => operation.response.is_some(),
    });
    Err(LinearizabilityViolation { operations: history })
}

/// Truncates the history to its shortest prefix that is not linearizable.
fn shrink_to_failing_prefix(operations: &mut Vec<Operation>) {
    let mut completion_times: Vec<u64> =
        operations.iter().filter_map(Operation::completed_at).collect();
    completion_times.sort_unstable();
    let prefix_until = |end_time: u64| -> Vec<Operation> {
        let invoked_operations =
            operations.iter().filter(|operation| operation.invoked_at <= end_time);
        let is_in_prefix = |operation: &Operation| {
            operation.completed_at().is_none_or(|completed_at| completed_at <= end_time)
        };
        invoked_operations
            .filter_map(|operation| {
                if is_in_prefix(operation) {
                    Some(operation.clone())
                } else {
                    operation.without_response()
                }
            })
            .collect()
    };
    let first_failing_index = completion_times.partition_point(|end_time| {
        LinearizationSearch::new(&prefix_until(*end_time)).is_linearizable()
    });
    if let Some(end_time) = completion_times.get(first_failing_index) {
        *operations = prefix_until(*end_time);
    }
}

/// Removes responses in ever smaller chunks, as long as the history remains non-linearizable.
fn remove_irrelevant_responses(operations: &mut Vec<Operation>) {
    let mut chunk_size = operations.len().div_ceil(2);
    loop {
        let mut chunk_start = 0;
        while chunk_start < operations.len() {
            let chunk_end = (chunk_start + chunk_size).min(operations.len());
            let chunk_without_responses =
                operations[chunk_start..chunk_end].iter().filter_map(Operation::without_response);
            let reduced_history: Vec<Operation> = (operations[..chunk_start].iter().cloned())
                .chain(chunk_without_responses)
                .chain(operations[chunk_end..].iter().cloned())
                .collect();
            if reduced_history == *operations
                || LinearizationSearch::new(&reduced_history).is_linearizable()
            {
                chunk_start = chunk_end;
            } else {
                chunk_start = chunk_end - (operations.len() - reduced_history.len());
                *operations = reduced_history;
            }
        }
        if chunk_size == 1 {
            return;
        }
        chunk_size = chunk_size.div_ceil(2);
    }
}

impl Operation {
    fn completed_at(&self) -> Option<u64> {
        self.response.as_ref().map(|(completed_at, _)| *completed_at)
    }

    /// Returns a copy of the operation as if its response had been lost. Returns `None` for reads
    /// and rejected writes, which are irrelevant to linearizability without a response.
    fn without_response(&self) -> Option<Operation> {
        let may_change_item = !matches!(
            (&self.request, &self.response),
            (RegisterRequest::Get, _)
                | (
                    _,
                    Some((
                        _,
                        RegisterResponse::Write(
                            WriteOutcome::ConditionFailed { .. } | WriteOutcome::NotFound
                        )
                    ))
                )
        );
        may_change_item.then(|| Operation { response: None, ..self.clone() })
    }

    /// Returns the value that a read returned, or `None` for writes and absent items.
    fn read_value(&self) -> Option<&Bytes> {
        match &self.response {
            Some((_, RegisterResponse::Item(Some((_, value))))) => Some(value),
            _ => None,
        }
    }

    fn condition(&self) -> &Condition {
        match &self.request {
            RegisterRequest::Get => &Condition::None,
            RegisterRequest::Put { condition, .. } | RegisterRequest::Delete { condition } => {
                condition
            }
        }
    }
}

/// A write whose item version some client observed. The version fixes the write's position in the
/// linearization.
#[derive(Clone, Copy)]
struct ObservedWrite<'a> {
    version: Version,
    /// The index of the write operation that was acknowledged with this version, if any.
    operation_index: Option<usize>,
    /// The written value, if a read returned it.
    value: Option<&'a Bytes>,
}

/// The state of the item at one point of a linearization.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum RegisterState {
    Absent,
    /// The item holds the value of the observed write with this index.
    Observed(usize),
    /// The item holds a value that no client observed, written between two observed writes.
    Unobserved,
}

/// A partial linearization.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct SearchState {
    /// All completed operations before this position are linearized.
    first_pending_position: usize,
    /// The positions of the completed operations after `first_pending_position` that are already
    /// linearized.
    linearized_out_of_order: BTreeSet<usize>,
    /// The index of the next observed write to linearize.
    next_write_index: usize,
    register: RegisterState,
    /// The indeterminate operations (those without a response) that are linearized.
    linearized_indeterminate_ops: BTreeSet<usize>,
}

struct LinearizationSearch<'a> {
    operations: &'a [Operation],
    /// The indexes of the operations that got a response.
    completed_operations: Vec<usize>,
    observed_writes: Vec<ObservedWrite<'a>>,
    /// The indexes of the puts that got no response, grouped by the value written.
    indeterminate_puts: BTreeMap<&'a Bytes, Vec<usize>>,
    indeterminate_deletes: Vec<usize>,
    /// The indexes of the puts that got no response and are not needed to explain the value of any
    /// read.
    unread_puts: Vec<usize>,
}

impl<'a> LinearizationSearch<'a> {
    /// Prepares a search. `operations` must be sorted by invocation time.
    fn new(operations: &'a [Operation]) -> Self {
        let mut observed_writes: Vec<ObservedWrite<'a>> = Vec::new();
        let mut observed_versions: BTreeMap<Version, Option<&Bytes>> = BTreeMap::new();
        let mut indeterminate_puts: BTreeMap<&Bytes, Vec<usize>> = BTreeMap::new();
        let (mut completed_operations, mut indeterminate_deletes) = (Vec::new(), Vec::new());
        for (index, operation) in operations.iter().enumerate() {
            match (&operation.response, &operation.request) {
                (Some(_), _) => completed_operations.push(index),
                (None, RegisterRequest::Put { value, .. }) => {
                    indeterminate_puts.entry(value).or_default().push(index)
                }
                (None, RegisterRequest::Delete { .. }) => indeterminate_deletes.push(index),
                (None, RegisterRequest::Get) => {}
            }
            match &operation.response {
                Some((_, RegisterResponse::Item(Some((version, value))))) => {
                    observed_versions.insert(*version, Some(value));
                }
                Some((
                    _,
                    RegisterResponse::Write(WriteOutcome::ConditionFailed {
                        version: Some(version),
                    }),
                )) => {
                    observed_versions.entry(*version).or_default();
                }
                Some((_, RegisterResponse::Write(WriteOutcome::Done { version }))) => {
                    observed_writes.push(ObservedWrite {
                        version: *version,
                        operation_index: Some(index),
                        value: None,
                    })
                }
                _ => {}
            }
        }
        for observed_write in &observed_writes {
            observed_versions.remove(&observed_write.version);
        }
        observed_writes.extend(
            observed_versions.into_iter().map(|(version, value)| ObservedWrite {
                version,
                operation_index: None,
                value,
            }),
        );
        observed_writes.sort_by_key(|observed_write| observed_write.version);
        let read_values: BTreeSet<&Bytes> =
            observed_writes.iter().filter_map(|observed_write| observed_write.value).collect();
        let unread_puts = (indeterminate_puts.iter())
            .filter(|(value, puts)| puts.len() > 1 || !read_values.contains(*value));
        let unread_puts = unread_puts.flat_map(|(_, puts)| puts).copied().collect();
        LinearizationSearch {
            operations,
            completed_operations,
            observed_writes,
            indeterminate_puts,
            indeterminate_deletes,
            unread_puts,
        }
    }

    fn is_linearizable(&self) -> bool {
        let mut stack = vec![SearchState {
            first_pending_position: 0,
            linearized_out_of_order: BTreeSet::new(),
            next_write_index: 0,
            register: RegisterState::Absent,
            linearized_indeterminate_ops: BTreeSet::new(),
        }];
        let mut visited_states = BTreeSet::new();
        while let Some(mut state) = stack.pop() {
            let earliest_completion = self.linearize_reads(&mut state);
            if state.first_pending_position == self.completed_operations.len() {
                return true;
            }
            let stack_len = stack.len();
            self.push_unobserved_writes(&state, earliest_completion, &mut stack);
            let has_alternatives = stack.len() > stack_len;
            if has_alternatives && !visited_states.insert(state.clone()) {
                stack.truncate(stack_len);
                continue;
            }
            stack.extend(self.apply_next_observed_write(state, earliest_completion));
        }
        false
    }

    /// Linearizes every read and rejected write whose response matches the current register state;
    /// this choice never needs backtracking. Returns the earliest completion time among the
    /// remaining operations.
    fn linearize_reads(&self, state: &mut SearchState) -> u64 {
        loop {
            let mut earliest_completion = u64::MAX;
            let mut matching_positions = Vec::new();
            for (position, index) in
                self.completed_operations.iter().enumerate().skip(state.first_pending_position)
            {
                let operation = &self.operations[*index];
                if operation.invoked_at > earliest_completion {
                    break;
                }
                if state.linearized_out_of_order.contains(&position) {
                    continue;
                }
                earliest_completion =
                    earliest_completion.min(operation.completed_at().unwrap_or(u64::MAX));
                if self.explains_response(state.register, operation) {
                    matching_positions.push(position);
                }
            }
            matching_positions.retain(|position| {
                self.operations[self.completed_operations[*position]].invoked_at
                    <= earliest_completion
            });
            if matching_positions.is_empty() {
                return earliest_completion;
            }
            for position in matching_positions {
                state.mark_linearized(position);
            }
        }
    }

    fn observed_item_version(&self, register: RegisterState) -> Option<Version> {
        match register {
            RegisterState::Observed(write_index) => Some(self.observed_writes[write_index].version),
            RegisterState::Absent | RegisterState::Unobserved => None,
        }
    }

    /// Returns true if the operation is a read or a rejected write whose response matches the
    /// register state.
    fn explains_response(&self, register: RegisterState, operation: &Operation) -> bool {
        let is_absent = register == RegisterState::Absent;
        match &operation.response {
            Some((_, RegisterResponse::Item(None))) => is_absent,
            Some((_, RegisterResponse::Item(Some((version, value))))) => match register {
                RegisterState::Observed(write_index) => {
                    self.observed_writes[write_index].version == *version
                        && self.observed_value(write_index) == Some(value)
                }
                _ => false,
            },
            Some((_, RegisterResponse::Write(WriteOutcome::NotFound))) => {
                is_absent && matches!(operation.condition(), Condition::None | Condition::Absent)
            }
            Some((_, RegisterResponse::Write(WriteOutcome::ConditionFailed { version }))) => {
                let is_state_known = is_absent || self.observed_item_version(register).is_some();
                let condition_holds = match operation.condition() {
                    Condition::None => true,
                    Condition::Exists => !is_absent,
                    Condition::Absent => is_absent,
                    Condition::VersionIn(versions) => {
                        version.is_some_and(|candidate| versions.contains(&candidate))
                    }
                };
                is_state_known
                    && *version == self.observed_item_version(register)
                    && !condition_holds
            }
            _ => false,
        }
    }

    /// Returns the value of an observed write, or `None` if it is unknown.
    fn observed_value(&self, write: usize) -> Option<&Bytes> {
        let write = self.observed_writes[write];
        match write.operation_index.map(|writer| &self.operations[writer].request) {
            Some(RegisterRequest::Put { value, .. }) => Some(value),
            _ => write.value,
        }
    }

    /// Returns true if the write `operation` would succeed on `register`, when ordered just before
    /// the observed write at `next_write_index`.
    fn allows_write(
        &self,
        register: RegisterState,
        next_write_index: usize,
        operation: &Operation,
    ) -> bool {
        let is_absent = register == RegisterState::Absent;
        let is_put_or_item_exists =
            !is_absent || matches!(operation.request, RegisterRequest::Put { .. });
        let condition_holds = match (operation.condition(), register) {
            (Condition::None, _) => true,
            (Condition::Exists, _) => !is_absent,
            (Condition::Absent, _) => is_absent,
            (Condition::VersionIn(_), RegisterState::Absent) => false,
            (Condition::VersionIn(versions), RegisterState::Observed(write_index)) => {
                versions.contains(&self.observed_writes[write_index].version)
            }
            (Condition::VersionIn(versions), RegisterState::Unobserved) => {
                self.matches_unobserved_version(versions, next_write_index)
            }
        };
        is_put_or_item_exists && condition_holds
    }

    /// Returns true if any of `versions` lies strictly between the item versions of the observed
    /// write at `next_write_index` and its predecessor. Such a version could come from a write that
    /// no client saw.
    fn matches_unobserved_version(&self, versions: &[Version], next_write_index: usize) -> bool {
        let lower_bound = next_write_index
            .checked_sub(1)
            .map(|previous_index| self.observed_writes[previous_index].version);
        let upper_bound =
            self.observed_writes.get(next_write_index).map(|next_write| next_write.version);
        let is_within_bounds = |candidate: &Version| {
            Some(*candidate) > lower_bound
                && upper_bound.is_none_or(|upper_bound| *candidate < upper_bound)
        };
        versions.iter().any(is_within_bounds)
    }

    /// Returns the state after the next observed write, or `None` if that write cannot be
    /// linearized next.
    fn apply_next_observed_write(
        &self,
        mut state: SearchState,
        earliest_completion: u64,
    ) -> Option<SearchState> {
        let observed_write = self.observed_writes.get(state.next_write_index)?;
        let last =
            state.next_write_index.checked_sub(1).map(|last| self.observed_writes[last].version);
        if last == Some(observed_write.version) {
            return None;
        }
        let mut is_put = true;
        if let Some(writer_index) = observed_write.operation_index {
            let operation = &self.operations[writer_index];
            if operation.invoked_at > earliest_completion
                || !self.allows_write(state.register, state.next_write_index, operation)
            {
                return None;
            }
            is_put = matches!(operation.request, RegisterRequest::Put { .. });
            let position = self.completed_operations.partition_point(|index| *index < writer_index);
            state.mark_linearized(position);
        } else {
            let writer_index = match observed_write.value {
                Some(value) => self.choose_indeterminate_write(
                    &state,
                    earliest_completion,
                    self.indeterminate_puts.get(value)?,
                )?,
                None => {
                    self.choose_indeterminate_write(&state, earliest_completion, &self.unread_puts)?
                }
            };
            state.linearized_indeterminate_ops.insert(writer_index);
        }
        state.register = if is_put {
            RegisterState::Observed(state.next_write_index)
        } else {
            RegisterState::Absent
        };
        state.next_write_index += 1;
        Some(state)
    }

    /// Pushes the search states in which an unacknowledged put or delete has taken effect, if the
    /// next operation may depend on such a write.
    fn push_unobserved_writes(
        &self,
        state: &SearchState,
        earliest_completion: u64,
        stack: &mut Vec<SearchState>,
    ) {
        let candidate_writers = self.next_writers(state, earliest_completion);
        let allows_next_write = |register| {
            let mut candidate_writers =
                candidate_writers.iter().map(|writer| &self.operations[*writer]);
            candidate_writers
                .any(|writer| self.allows_write(register, state.next_write_index, writer))
        };
        let is_next_write_blocked =
            !candidate_writers.is_empty() && !allows_next_write(state.register);
        if state.register != RegisterState::Absent
            && ((is_next_write_blocked && allows_next_write(RegisterState::Absent))
                || self.expects_absent_item(state, earliest_completion))
            && let Some(delete_index) = self.choose_indeterminate_write(
                state,
                earliest_completion,
                &self.indeterminate_deletes,
            )
        {
            let mut next_state = state.clone();
            next_state.register = RegisterState::Absent;
            next_state.linearized_indeterminate_ops.insert(delete_index);
            stack.push(next_state);
        }
        // If only one put could have produced the next observed item version, reserve that put
        // instead of linearizing it earlier.
        let can_precede_next_write = |put_index: &&usize| {
            candidate_writers.len() > 1 || !candidate_writers.contains(put_index)
        };
        let puts = self.unread_puts.iter().filter(can_precede_next_write);
        if is_next_write_blocked
            && allows_next_write(RegisterState::Unobserved)
            && let Some(put_index) =
                self.choose_indeterminate_write(state, earliest_completion, puts)
        {
            let mut next_state = state.clone();
            next_state.register = RegisterState::Unobserved;
            next_state.linearized_indeterminate_ops.insert(put_index);
            stack.push(next_state);
        }
    }

    /// Returns the operations that could have produced the next observed write.
    fn next_writers(&self, state: &SearchState, earliest_completion: u64) -> Vec<usize> {
        let Some(observed_write) = self.observed_writes.get(state.next_write_index) else {
            return Vec::new();
        };
        if let Some(writer_index) = observed_write.operation_index {
            return vec![writer_index];
        }
        let put_indexes: Vec<&usize> = match observed_write.value {
            Some(value) => self.indeterminate_puts.get(value).into_iter().flatten().collect(),
            None => self.unread_puts.iter().collect(),
        };
        let is_candidate = |put_index: &&usize| {
            self.operations[**put_index].invoked_at <= earliest_completion
                && !state.linearized_indeterminate_ops.contains(put_index)
        };
        put_indexes.into_iter().filter(is_candidate).copied().collect()
    }

    /// Returns true if an operation that can be linearized next found the item absent.
    fn expects_absent_item(&self, state: &SearchState, earliest_completion: u64) -> bool {
        let remaining_operations =
            self.completed_operations.iter().enumerate().skip(state.first_pending_position);
        remaining_operations
            .map(|(position, index)| (position, &self.operations[*index]))
            .take_while(|(_, operation)| operation.invoked_at <= earliest_completion)
            .any(|(position, operation)| {
                !state.linearized_out_of_order.contains(&position)
                    && self.explains_response(RegisterState::Absent, operation)
            })
    }

    /// Picks the write with the strictest precondition among the unanswered writes that can be
    /// linearized next. Returns `None` if there is no such write.
    fn choose_indeterminate_write<'b>(
        &self,
        state: &SearchState,
        earliest_completion: u64,
        candidates: impl IntoIterator<Item = &'b usize>,
    ) -> Option<usize> {
        let can_be_linearized_next = |index: &usize| {
            let operation = &self.operations[*index];
            operation.invoked_at <= earliest_completion
                && !state.linearized_indeterminate_ops.contains(index)
                && self.allows_write(state.register, state.next_write_index, operation)
        };
        let condition_rank = |index: &usize| match self.operations[*index].condition() {
            Condition::VersionIn(_) => 0,
            Condition::Exists | Condition::Absent => 1,
            Condition::None => 2,
        };
        candidates.into_iter().copied().filter(can_be_linearized_next).min_by_key(condition_rank)
    }
}

impl SearchState {
    /// Adds a completed operation to the linearization.
    fn mark_linearized(&mut self, position: usize) {
        self.linearized_out_of_order.insert(position);
        while self.linearized_out_of_order.remove(&self.first_pending_position) {
            self.first_pending_position += 1;
        }
    }
}

impl fmt::Display for LinearizabilityViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no order of these requests explains their responses:")?;
        self.operations.iter().try_for_each(|operation| write!(f, "\n  {operation}"))
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let completed_at =
            self.completed_at().map_or("?".into(), |completed_at| completed_at.to_string());
        write!(f, "{}..{completed_at} {}: ", self.invoked_at, self.client)?;
        match &self.request {
            RegisterRequest::Get => write!(f, "get")?,
            RegisterRequest::Put { value, .. } => write!(f, "put {}", format_value_prefix(value))?,
            RegisterRequest::Delete { .. } => write!(f, "delete")?,
        }
        match self.condition() {
            Condition::None => {}
            Condition::Exists => write!(f, " if there is one")?,
            Condition::Absent => write!(f, " if there is none")?,
            Condition::VersionIn(versions) => {
                write!(f, " if it is")?;
                for version in versions {
                    write!(f, " {}", version.0)?;
                }
            }
        }
        match &self.response {
            None => write!(f, " -> no response"),
            Some((_, RegisterResponse::Item(None))) => write!(f, " -> none"),
            Some((_, RegisterResponse::Item(Some((version, value))))) => {
                write!(f, " -> {}, version {}", format_value_prefix(value), version.0)
            }
            Some((_, RegisterResponse::Write(outcome))) => match outcome {
                WriteOutcome::Done { version } => write!(f, " -> done, version {}", version.0),
                WriteOutcome::NotFound => write!(f, " -> not found"),
                WriteOutcome::ConditionFailed { version: None } => {
                    write!(f, " -> rejected, not found")
                }
                WriteOutcome::ConditionFailed { version: Some(version) } => {
                    write!(f, " -> rejected, found {}", version.0)
                }
                other => write!(f, " -> {other:?}"),
            },
        }
    }
}

/// Returns the first bytes of a value, escaped and quoted.
fn format_value_prefix(value: &Bytes) -> String {
    const PREVIEW_BYTES: usize = 24;
    let ellipsis = if value.len() > PREVIEW_BYTES { "..." } else { "" };
    format!("\"{}{ellipsis}\"", value[..value.len().min(PREVIEW_BYTES)].escape_ascii())
}
