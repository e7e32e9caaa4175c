//! Native Rust reconcilers for the simulator, which need no WebAssembly, threads or clock.
//!
//! [`COUNTER_DIGEST`] selects a counter: an operation adds the integer in its body, and the view is
//! the sum. Any other digest selects a set of lines: a merge is the sorted union, with each line
//! terminated by a newline, an operation adds the lines in its body, and the view is the state
//! itself. A checker can thus see which writes contributed to a value.
//!
//! Guarantees: responses are deterministic and are delivered before `submit` returns. Both
//! reconcilers satisfy the merge laws of `kinfold-laws`. Tombstones contribute nothing, and the
//! result is a deletion only if all siblings are tombstones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{
    ModuleRequest, ModuleResponse, Operation, OperationFault, RenderedView, ResourceLimit,
};

use crate::{ModuleCallback, ModuleRunner};

/// The module digest that selects the native counter.
pub const COUNTER_DIGEST: Digest = Digest([0x63; 32]);

/// A module runner with two native reconcilers: a set of lines and a counter.
#[derive(Clone, Copy, Debug, Default)]
pub struct NativeModuleRunner;

impl NativeModuleRunner {
    /// Executes a request synchronously.
    pub fn execute(request: &ModuleRequest) -> ModuleResponse {
        if request.digest == COUNTER_DIGEST {
            return execute_counter(request);
        }
        let mut state = match &request.siblings[..] {
            [only_sibling] => only_sibling.version.value.clone(),
            siblings => {
                let values: Vec<&Bytes> =
                    siblings.iter().filter_map(|sibling| sibling.version.value.as_ref()).collect();
                (!values.is_empty()).then(|| union_lines(values.iter().map(|value| &value[..])))
            }
        };
        if let Some(operation) = &request.operation {
            let previous_state = state.unwrap_or_default();
            state = Some(union_lines([&previous_state[..], &operation.body[..]].into_iter()));
        }
        let size = state.as_ref().map_or(0, Bytes::len) as u64;
        if size > request.max_output_bytes {
            let limit = request.max_output_bytes;
            return ModuleResponse::Failed(
                format!("gave more than {limit} bytes of output"),
                Some(ResourceLimit::Output),
            );
        }
        let view = state.as_ref().filter(|_| request.render).map(|state| RenderedView {
            body: state.clone(),
            content_type: "text/plain".into(),
            conflicts: 0,
        });
        ModuleResponse::Done { value: state, view, report: None }
    }
}

impl ModuleRunner for NativeModuleRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        callback(Self::execute(&request), 0);
    }
}

/// A counter's state: the contribution of each actor.
type CounterState = BTreeMap<String, ActorTotal>;

/// One actor's contribution to a counter. An actor's operations on an item are sequential, so a
/// later total supersedes an earlier one.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ActorTotal {
    /// The sequence number of the actor's latest operation.
    last_sequence: u64,
    sum: i64,
    /// The amount added under each idempotency key. Simulations are too short to need eviction.
    amounts_by_key: BTreeMap<u64, i64>,
}

fn execute_counter(request: &ModuleRequest) -> ModuleResponse {
    let mut actor_totals = CounterState::new();
    let values = request.siblings.iter().filter_map(|sibling| sibling.version.value.as_ref());
    let mut has_state = false;
    for value in values {
        has_state = true;
        let Some(sibling_state) = parse_counter_state(value) else {
            return ModuleResponse::Failed("invalid counter state".to_owned(), None);
        };
        for (actor, entry) in sibling_state {
            let merged_total = actor_totals.entry(actor).or_default();
            *merged_total = entry.max(std::mem::take(merged_total));
        }
    }
    if let Some(operation) = &request.operation {
        has_state = true;
        let text = String::from_utf8_lossy(&operation.body);
        let Ok(amount) = text.trim().parse::<i64>() else {
            return ModuleResponse::BadOperation {
                reason: "not a whole number".to_owned(),
                fault: OperationFault::Other,
            };
        };
        let actor = format!("{:?}", operation.dot.actor);
        apply_increment(&mut actor_totals, actor, operation, amount);
    }
    if !has_state {
        let (value, view) = (None, None);
        return ModuleResponse::Done { value, view, report: None };
    }
    let format_line = |(actor, entry): (&String, &ActorTotal)| {
        let keyed_amounts = entry.amounts_by_key.iter();
        let keyed_amounts: String = keyed_amounts
            .map(|(idempotency_key, amount)| format!(" {idempotency_key} {amount}"))
            .collect();
        format!("{actor} {} {}{keyed_amounts}\n", entry.last_sequence, entry.sum)
    };
    let state: String = actor_totals.iter().map(format_line).collect();
    ModuleResponse::Done {
        value: Some(state.into()),
        view: request.render.then(|| RenderedView {
            conflicts: 0,
            body: counter_value(&actor_totals).to_string().into(),
            content_type: "text/plain".into(),
        }),
        report: None,
    }
}

/// Adds `amount` to the actor's total, as the `pn-counter` module does, unless the operation's
/// idempotency key was already applied. Also subtracts this actor's earlier increments that an
/// actor with a lower id has duplicated.
fn apply_increment(
    actor_totals: &mut CounterState,
    actor: String,
    operation: &Operation,
    amount: i64,
) {
    let already_applied = |actor_total: &ActorTotal| {
        operation.operation_id.is_some_and(|idempotency_key| {
            actor_total.amounts_by_key.contains_key(&idempotency_key)
        })
    };
    if actor_totals.values().any(already_applied) {
        return;
    }
    let lower_actor_keys = actor_totals.range::<String, _>(..&actor);
    let lower_actor_keys: BTreeSet<u64> = lower_actor_keys
        .flat_map(|(_, actor_total)| actor_total.amounts_by_key.keys().copied())
        .collect();
    let own_total = actor_totals.entry(actor).or_default();
    let retracted_amount = own_total
        .amounts_by_key
        .extract_if(.., |idempotency_key, _| lower_actor_keys.contains(idempotency_key));
    let retracted_amount: i64 = retracted_amount.map(|(_, amount)| amount).sum();
    own_total.last_sequence = operation.dot.counter;
    own_total.sum = own_total.sum.saturating_add(amount - retracted_amount);
    own_total
        .amounts_by_key
        .extend(operation.operation_id.map(|idempotency_key| (idempotency_key, amount)));
}

/// Returns the sum over all actors, counting each idempotency key once.
fn counter_value(actor_totals: &CounterState) -> i64 {
    let mut seen_keys = BTreeSet::new();
    let keyed_amounts = actor_totals.values().flat_map(|actor_total| &actor_total.amounts_by_key);
    let duplicates =
        keyed_amounts.filter(|(idempotency_key, _)| !seen_keys.insert(**idempotency_key));
    let duplicates: i64 = duplicates.map(|(_, amount)| *amount).sum();
    actor_totals.values().map(|actor_total| actor_total.sum).sum::<i64>() - duplicates
}

/// Parses a counter's state. Returns `None` if it is malformed.
fn parse_counter_state(state: &[u8]) -> Option<CounterState> {
    let text = std::str::from_utf8(state).ok()?;
    text.lines()
        .map(|line| {
            let mut words = line.split(' ');
            let actor = words.next()?.to_owned();
            let mut entry = ActorTotal {
                last_sequence: words.next()?.parse().ok()?,
                sum: words.next()?.parse().ok()?,
                amounts_by_key: BTreeMap::new(),
            };
            while let Some(idempotency_key) = words.next() {
                let amount = words.next()?.parse().ok()?;
                entry.amounts_by_key.insert(idempotency_key.parse().ok()?, amount);
            }
            Some((actor, entry))
        })
        .collect()
}

/// Returns the sorted, deduplicated union of the lines in `values`.
fn union_lines<'a>(values: impl Iterator<Item = &'a [u8]>) -> Bytes {
    let lines: BTreeSet<&[u8]> = values
        .flat_map(|value| value.split(|byte| *byte == b'\n'))
        .filter(|line| !line.is_empty())
        .collect();
    let mut joined = Vec::new();
    for line in lines {
        joined.extend_from_slice(line);
        joined.push(b'\n');
    }
    joined.into()
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use kinfold_causality::dot::{Actor, Dot, Epoch};
    use kinfold_causality::id::NodeId;
    use kinfold_causality::siblings::Version;
    use kinfold_cluster::catalog::Digest;
    use kinfold_laws::{
        Answer, Failure, Item, Kind, Outcome, Samples, Settings, Sibling, Subject, Verdict,
    };
    use kinfold_protocol::effect::ModuleSibling;

    use super::*;
    use crate::samples;

    struct NativeSubject;

    fn dot(node: u64) -> Dot {
        let actor = Actor { node: NodeId(node), epoch: Epoch(1) };
        Dot { actor, counter: 1 }
    }

    fn sibling(number: u64, value: Option<Bytes>) -> ModuleSibling {
        ModuleSibling { dot: dot(number), version: Version::new(value, "".into(), 1) }
    }

    fn request(siblings: &[ModuleSibling]) -> ModuleRequest {
        samples::merge(Digest::of(b"native"), siblings.to_vec())
    }

    impl Subject for NativeSubject {
        fn kind(&self) -> Kind {
            Kind::Reconciler
        }
        fn samples(&self, _seed: u64, _count: u32) -> Result<Option<Vec<Vec<u8>>>, Failure> {
            let samples = ["a\n", "b\n", "a\nb\n", "c\n", ""];
            Ok(Some(samples.map(|text| text.as_bytes().to_vec()).to_vec()))
        }
        fn fold(&self, _item: &Item, siblings: &[&Sibling]) -> Answer {
            let mut siblings: Vec<ModuleSibling> = (1..)
                .zip(siblings)
                .map(|(number, input)| sibling(number, input.value.clone().map(Bytes::from)))
                .collect();
            // The runner returns a single sibling unchanged, so duplicate it to force a real merge.
            if let [only_sibling] = &siblings[..] {
                siblings.push(only_sibling.clone());
            }
            match NativeModuleRunner::execute(&request(&siblings)) {
                ModuleResponse::Done { value: Some(value), .. } => {
                    Ok(Outcome::Merged(value.to_vec()))
                }
                ModuleResponse::Done { value: None, .. } => Ok(Outcome::Deleted),
                other => Err(Failure::Refused(format!("{other:?}"))),
            }
        }
    }

    #[test]
    fn line_union_satisfies_merge_laws() {
        let report = kinfold_laws::check(
            &NativeSubject,
            &Samples::Module,
            Settings::new(7, 300),
            &mut |_| ControlFlow::Continue(()),
        );
        match report.verdict {
            Verdict::NoCounterexample { cases } => assert!(cases > 200, "{cases}"),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn counter_sums_actors_without_double_counting() {
        let add = |siblings: &[ModuleSibling], number: u64, amount: &'static str| {
            let mut module_request = request(siblings);
            module_request.digest = COUNTER_DIGEST;
            module_request.render = true;
            module_request.operation = Some(samples::operation(amount, dot(number)));
            match NativeModuleRunner::execute(&module_request) {
                ModuleResponse::Done { value: Some(state), view: Some(view), .. } => {
                    (state, String::from_utf8_lossy(&view.body).into_owned())
                }
                concurrent_state => panic!("{concurrent_state:?}"),
            }
        };
        let sibling = |number, state: &Bytes| sibling(number, Some(state.clone()));
        let (base_state, _) = add(&[], 1, "5");
        let (decremented_state, _) = add(&[sibling(1, &base_state)], 2, "-2");
        let (concurrent_state, _) = add(&[sibling(1, &base_state)], 3, "10");
        let siblings = [
            sibling(1, &base_state),
            sibling(2, &decremented_state),
            sibling(3, &concurrent_state),
        ];
        let (_, sum) = add(&siblings, 4, "0");
        assert_eq!(sum, "13", "5 was seen by both");
    }

    #[test]
    fn operations_add_lines() {
        let mut module_request = request(&[]);
        module_request.operation = Some(samples::operation("b\na", dot(1)));
        module_request.render = true;
        let ModuleResponse::Done { value, view, .. } = NativeModuleRunner::execute(&module_request)
        else {
            panic!("expected a successful response");
        };
        assert_eq!(value.as_deref(), Some(&b"a\nb\n"[..]));
        assert_eq!(view.map(|view| view.body), value);
    }
}
