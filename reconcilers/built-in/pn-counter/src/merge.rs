//! A PN-counter: any replica can increment or decrement it without losing updates.
//!
//! An operation is `{"add":3}` or `{"add":-3}`, with a 64-bit integer, or `{"clear":true}`. The
//! view is the total as JSON: `-3`. An array of operations counts as one addition of their sum, which
//! must fit 64 bits, after its last `clear`.
//!
//! The total counts each operation once, in any merge order, even if several nodes applied a
//! retried operation. An operation that overflows its actor's 64-bit sum is rejected; the total
//! cannot overflow. Tombstones are ignored unless all siblings are tombstones, so a version
//! concurrent with a delete survives in full.
//!
//! Non-canonical states are rejected, so merging a single sibling returns it unchanged.
//! [`PnCounter::render`] fails only on malformed states.
//!
//! # State
//!
//! The textbook PN-counter (Shapiro et al., 2011) keeps two grow-only sums per actor. This one
//! keeps a signed sum, versioned by the dot counter of the actor's last operation. A join takes the
//! sum with the greater counter.
//!
//! This is correct because an actor's states form a chain. An actor belongs to one node, item and
//! epoch. The node stores an operation's result only if its local replica has not changed, and
//! starts a new epoch if it may have lost the replica. The sum with the greater counter therefore
//! includes the other. Counters can have gaps, because the store also uses dots for other writes.
//!
//! On nodes that have seen the item deleted, sums restart from zero with higher counters.
//!
//! # Clearing
//!
//! A clear gives each actor an *offset*: an entry whose id is the actor's with a prefix, with the
//! counter of the last removed operation and the negated sum up to it. Offsets join like sums, so
//! concurrent clears subtract an addition once. Older modules treat them as idle actors.
//!
//! An actor whose sum restarts after a delete gets an offset of zero, which replaces that of any clear
//! of its old sum. Of two offsets with the same counter, one of zero therefore wins.
//!
//! A clear of an earlier version finds that sum from the records of the later operations. It is
//! rejected if one of them has no record.
//!
//! # Retried operations
//!
//! Each actor also records the ids and amounts of its recent operations
//! ([`kinfold_reconciler::names`]). If several actors applied an operation, the view subtracts all
//! but one of the duplicates. The lowest actor keeps the amount; each other actor that sees the
//! duplicate reverts it with its next operation. Any state that includes a revert also includes the
//! lower actor's amount, so exactly one remains in any merge order.
//!
//! ```text
//! ┌─────────┬─────────┬─ each actor, ascending ───────────┬─ its deduplication records, if any ───┐
//! │ version │ entries │ length │ actor │ counter │ sum    │ length │ actor, records │ counter │ 0 │
//! │ 01      │ varint  │ varint │ bytes │ varint  │ zigzag │ encoded as a pseudo-actor             │
//! └─────────┴─────────┴───────────────────────────────────┴───────────────────────────────────────┘
//! ```
//!
//! The merge laws hold because the join is the per-actor maximum of `(counter, sum)`, which
//! operations only increase. Deduplication records come from the state with the greater pair.

use std::mem;

use kinfold_reconciler::bytes::compare;
use kinfold_reconciler::causal::clear::{ClearScope, Request, Step, inseparable};
use kinfold_reconciler::names::{DedupRecords, Named};
use kinfold_reconciler::sorted_map::SortedMap;
use kinfold_reconciler::varint::{self, Fault, Reader};
use kinfold_reconciler::{
    DataType, Deduplicating, Event, Item, Outcome, SampleRng, Sibling, Strict, View, fold_values,
};
use serde::Deserialize;

const VERSION: u8 = 1;
/// Starts the id of an actor's offset.
const OFFSET_PREFIX: &[u8] = b"\xffcleared";

/// The built-in `pn-counter` data type.
pub struct PnCounter;

impl DataType for PnCounter {
    const SUMMARY: &str = "A counter: concurrent additions and subtractions all count, each once";

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        Ok(match fold_values(siblings, State::decode, State::join)? {
            Some(state) => Outcome::Merged(state.encode()),
            None => Outcome::Deleted,
        })
    }

    fn apply(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        add(state, operation, event, None)
    }

    fn render(state: &[u8]) -> Result<View, String> {
        Ok(View {
            body: State::decode(state)?.total().to_string().into_bytes(),
            content_type: "application/json",
        })
    }

    /// Generates mostly small deltas, so that sums collide, and occasionally very large ones.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = SampleRng::new(seed);
        let mut operation = || {
            let delta = match rng.below(16) {
                0 => i64::from(i32::MAX),
                1 => i64::from(i32::MIN),
                _ => rng.below(7) as i64 - 3,
            };
            format!("{{\"add\":{delta}}}").into_bytes()
        };
        (0..count).map(|_| operation()).collect()
    }
}

impl Strict for PnCounter {}

impl Deduplicating for PnCounter {
    fn apply_once(
        _: &Item,
        state: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
        operation_id: u64,
    ) -> Result<Vec<u8>, String> {
        add(state, operation, event, Some(operation_id))
    }
}

/// Applies an operation and returns the new state. Retries are deduplicated if `operation_id` is
/// given.
fn add(
    state: Option<&[u8]>,
    operation: &[u8],
    event: &Event,
    operation_id: Option<u64>,
) -> Result<Vec<u8>, String> {
    let Request { clear, changes, .. } = Request::parse(operation, parse_step)?;
    let delta = i64::try_from(changes.into_iter().map(i128::from).sum::<i128>())
        .map_err(|_| "the sum of the array's additions would overflow 64 bits")?;
    let mut state = state.map_or_else(|| Ok(State::default()), State::decode)?;
    if operation_id.is_some_and(|operation_id| state.dedup_log.contains(operation_id)) {
        return Ok(state.encode());
    }
    let (actor, counter) = (&event.dot.actor[..], event.dot.counter);
    let mut offsets = clear.map_or(Ok(Vec::new()), |scope| state.offsets(&scope))?;
    if counter > 1 && state.sums.get(actor).is_none() {
        offsets.push(([OFFSET_PREFIX, actor].concat(), ActorSum { counter: counter - 1, sum: 0 }));
    }
    for (id, offset) in &offsets {
        let entry = state.sums.get_or_default(id);
        *entry = newer_offset(*entry, *offset);
    }
    let duplicates = state.dedup_log.duplicates();
    let reverted = state.dedup_log.yielded(actor, &duplicates, None);
    let reverted: i128 = reverted.iter().map(|record| i128::from(record.amount)).sum();
    let actor_sum = state.sums.get_or_default(actor);
    if counter <= actor_sum.counter {
        return Err(format!(
            "an operation needs a fresh dot: counter {counter} is not above its actor's latest, {}",
            actor_sum.counter
        ));
    }
    let sum = i128::from(actor_sum.sum) - reverted + i128::from(delta);
    let sum = i64::try_from(sum)
        .map_err(|_| format!("adding {delta} would overflow the counter's 64 bits on this node"))?;
    let previous = mem::replace(actor_sum, ActorSum { counter, sum });
    if let Some(operation_id) = operation_id {
        let operation = (operation_id, tag(counter), delta);
        state.dedup_log.note(actor, operation, event.written_at, &duplicates);
    } else {
        // Mark the gap in the records, whose length could otherwise make the tags match again.
        state.dedup_log.moved(actor, tag(previous.counter), 0);
    }
    Ok(state.encode())
}

/// Joins two offsets of one actor.
fn newer_offset(one: ActorSum, other: ActorSum) -> ActorSum {
    std::cmp::max_by_key(one, other, |offset| (offset.counter, offset.sum == 0, offset.sum))
}

/// Returns what a record keeps of its operation's counter: one byte that is never 0.
fn tag(counter: u64) -> u64 {
    counter % 127 + 1
}

/// Parses one operation. A change is the amount to add.
fn parse_step(json: &[u8]) -> Result<Step<i64>, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawOperation {
        add: Option<i64>,
        clear: Option<bool>,
    }

    let expected = |reason: &str| {
        format!(
            "an operation on a counter is {{\"add\":-3}}, with a 64-bit integer, or \
             {{\"clear\":true}}: {reason}"
        )
    };
    // Reject arrays, which serde would accept as a struct's fields in order.
    if json.trim_ascii_start().first() != Some(&b'{') {
        return Err(expected("expected a JSON object"));
    }
    let fields: RawOperation =
        serde_json::from_slice(json).map_err(|error| expected(&error.to_string()))?;
    match (fields.add, fields.clear) {
        // A comma means a second key, even if its value is null.
        (Some(delta), None) if !json.contains(&b',') => Ok(Step::Change(delta)),
        (None, Some(true)) if !json.contains(&b',') => Ok(Step::Clear),
        _ => Err(expected("expected exactly one of them")),
    }
}

/// A decoded counter with one sum per actor. Actors borrow from the encoded state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State<'a> {
    sums: SortedMap<&'a [u8], ActorSum>,
    dedup_log: DedupRecords<'a>,
}

/// One actor's sum, versioned by its dot counter. Nodes never write two sums with the same counter,
/// but comparing the sum second keeps the join commutative even then.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ActorSum {
    counter: u64,
    sum: i64,
}

impl<'a> State<'a> {
    /// Returns the sum over all actors, minus duplicated operations.
    fn total(&self) -> i128 {
        let sums = self.sums.values().map(|actor_sum| i128::from(actor_sum.sum));
        let duplicates = self.dedup_log.duplicates();
        let duplicated = duplicates.values().flat_map(|group| &group[1..]);
        sums.sum::<i128>() - duplicated.map(|(_, record)| i128::from(record.amount)).sum::<i128>()
    }

    /// Returns the id and the value of each offset that removes the additions in `scope`.
    fn offsets(&self, scope: &ClearScope) -> Result<Vec<(Vec<u8>, ActorSum)>, String> {
        let duplicates = self.dedup_log.duplicates();
        let mut offsets = Vec::new();
        for &(actor, ActorSum { counter: newest, sum }) in self.sums.iter() {
            let counter = scope.last_removed(actor).min(newest);
            if counter == 0 || actor.starts_with(OFFSET_PREFIX) {
                continue;
            }
            let records = Vec::from_iter(self.dedup_log.of_actor(actor));
            let (read, later) = usize::try_from(newest - counter)
                .ok()
                .and_then(|count| records.len().checked_sub(count))
                .map(|start| records.split_at(start))
                .filter(|(_, later)| {
                    later
                        .iter()
                        .rev()
                        .zip((0..=newest).rev())
                        .all(|(record, counter)| record.counter == tag(counter))
                })
                .ok_or_else(|| {
                    inseparable(
                        "the counter cannot separate what you read from the later additions, because \
                         they are too many or lack idempotency keys; read the counter again",
                    )
                })?;
            let is_uncounted = |record: &&Named| {
                duplicates.get(&record.name).is_some_and(|group| group[0].0 != actor)
            };
            let kept: i128 = later
                .iter()
                .chain(read.iter().filter(is_uncounted))
                .map(|record| i128::from(record.amount))
                .sum();
            let sum = i64::try_from(kept - i128::from(sum))
                .map_err(|_| "clearing would overflow the counter's 64 bits")?;
            offsets.push(([OFFSET_PREFIX, actor].concat(), ActorSum { counter, sum }));
        }
        Ok(offsets)
    }

    fn join(mut self, other: State<'a>) -> State<'a> {
        let newest = |sums: &SortedMap<&[u8], ActorSum>, actor: &[u8]| {
            sums.get(actor).map_or(0, |actor_sum| actor_sum.counter)
        };
        self.dedup_log
            .join(other.dedup_log, |actor| (newest(&self.sums, actor), newest(&other.sums, actor)));
        self.sums = self.sums.join(other.sums, |id, ours, theirs| match ours.zip(theirs) {
            Some((one, other)) if id.starts_with(OFFSET_PREFIX) => Some(newer_offset(one, other)),
            _ => ours.max(theirs),
        });
        self
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        varint::put(&mut out, (self.sums.len() + self.dedup_log.len()) as u64);
        for (actor, actor_sum) in self.sums.iter() {
            varint::put_bytes(&mut out, actor);
            varint::put(&mut out, actor_sum.counter);
            varint::put_signed(&mut out, actor_sum.sum);
            if self.dedup_log.encode(actor, &mut out) {
                varint::put(&mut out, actor_sum.counter);
                varint::put_signed(&mut out, 0);
            }
        }
        out
    }

    fn decode(bytes: &'a [u8]) -> Result<State<'a>, String> {
        decode_state(bytes).map_err(|error| format!("invalid pn-counter state: {error}"))
    }
}

fn decode_state(bytes: &[u8]) -> Result<State<'_>, Fault> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != VERSION {
        return Err("unknown format version");
    }
    let mut state = State::default();
    let (mut previous, mut last) = (None, None);
    for _ in 0..reader.number()? {
        let entry = reader.bytes()?;
        let actor_sum = ActorSum { counter: reader.number()?, sum: reader.signed()? };
        if actor_sum.counter == 0
            || previous.is_some_and(|previous| compare(previous, entry).is_ge())
        {
            return Err("actors are not in order");
        }
        previous = Some(entry);
        if !state.dedup_log.decode(last, entry, actor_sum.counter)? {
            last = Some((entry, actor_sum.counter));
            *state.sums.get_or_default(entry) = actor_sum;
        } else if actor_sum.sum != 0 {
            return Err("a deduplication entry has a nonzero sum");
        }
    }
    reader.end()?;
    Ok(state)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kinfold_histories::{Histories, Model, run_workload, scoped};
    use kinfold_reconciler::Dot;
    use kinfold_reconciler::names::{KEPT_US, MAX_NAMES};
    use kinfold_reconciler::testing::{Replica, event, item, join, meet, view};
    use proptest::prelude::*;

    use super::*;

    fn add(state: Option<&[u8]>, delta: i64, actor: u8, counter: u64) -> Result<Vec<u8>, String> {
        PnCounter::apply(
            &item(),
            state,
            format!("{{\"add\":{delta}}}").as_bytes(),
            &event(actor, counter),
        )
    }

    #[test]
    fn counts_up_and_down() {
        let one = add(None, 5, 1, 1).unwrap();
        let two = add(Some(&one), -8, 1, 7).unwrap();
        assert_eq!((view::<PnCounter>(&one), view::<PnCounter>(&two)), ("5".into(), "-3".into()));
    }

    #[test]
    fn concurrent_additions_count_once_each() {
        let base = add(None, 10, 1, 1).unwrap();
        let left = add(Some(&base), -4, 1, 2).unwrap();
        let right = add(Some(&base), 3, 2, 2).unwrap();
        assert_eq!(view::<PnCounter>(&join::<PnCounter>(&[&left, &right])), "9");
        assert_eq!(view::<PnCounter>(&join::<PnCounter>(&[&right, &left, &base, &right])), "9");
    }

    #[test]
    fn clear_does_not_apply_to_a_sum_that_has_restarted_after_a_delete() {
        // The delete takes counter 2 if the same actor coordinates it.
        for (amount, next_counter) in [(100, 2), (100, 3), (-100, 2), (-100, 3)] {
            let base = add(None, amount, 1, 1).unwrap();
            let cleared =
                PnCounter::apply(&item(), Some(&base), br#"{"clear":true}"#, &event(2, 1));
            let (cleared, restarted) = (cleared.unwrap(), add(None, 1, 1, next_counter).unwrap());
            for siblings in [[&cleared, &restarted], [&restarted, &cleared]] {
                let joined = join::<PnCounter>(&siblings.map(|state| &state[..]));
                assert_eq!(view::<PnCounter>(&joined), "1");
                let later =
                    PnCounter::apply(&item(), Some(&joined), br#"{"clear":true}"#, &event(2, 2));
                assert_eq!(view::<PnCounter>(&later.unwrap()), "0");
            }
        }
    }

    #[test]
    fn newer_counter_wins_over_larger_sum() {
        let high = add(None, 10, 1, 1).unwrap();
        let low = add(Some(&high), -9, 1, 2).unwrap();
        assert_eq!(view::<PnCounter>(&join::<PnCounter>(&[&high, &low])), "1");
    }

    #[test]
    fn an_overflow_rejects_the_operation_and_the_total_is_exact() {
        let full = add(None, i64::MAX, 1, 1).unwrap();
        assert!(add(Some(&full), 1, 1, 2).unwrap_err().contains("64 bits"));
        assert!(add(Some(&full), -1, 1, 2).is_ok());
        let fuller = add(Some(&full), i64::MAX, 2, 2).unwrap();
        assert_eq!(view::<PnCounter>(&fuller), (2 * i128::from(i64::MAX)).to_string());
        let empty = add(None, i64::MIN, 1, 1).unwrap();
        assert_eq!(view::<PnCounter>(&empty), i64::MIN.to_string());
        assert!(add(Some(&empty), -1, 1, 2).is_err());
    }

    #[test]
    fn rejects_invalid_operation_with_expected_format() {
        for invalid in [
            "",
            "{}",
            "3",
            "{\"add\":\"3\"}",
            "{\"add\":1.0}",
            "{\"add\":1e3}",
            "{\"add\":null}",
            "{\"add\":9223372036854775808}",
            "{\"add\":1,\"add\":2}",
            "{\"add\":1,\"sub\":2}",
            "{\"add\":1}}",
        ] {
            let error = PnCounter::apply(&item(), None, invalid.as_bytes(), &event(1, 1))
                .expect_err(invalid);
            assert!(error.starts_with("an operation on a counter is {\"add\":-3}"), "{error}");
        }
    }

    /// Applies `{"add":delta}` with an id, as the operation of `actor` with this counter.
    fn add_once(state: Option<&[u8]>, delta: i64, (actor, counter): (u8, u64), id: u64) -> Vec<u8> {
        let operation = format!("{{\"add\":{delta}}}");
        PnCounter::apply_once(&item(), state, operation.as_bytes(), &event(actor, counter), id)
            .unwrap()
    }

    /// Clears the operations of actor 1 up to `read`, as the first operation of `actor`.
    fn clear(state: &[u8], read: u64, actor: u8) -> Result<Vec<u8>, String> {
        let counters = [read.to_be_bytes(); 2].concat();
        let scope = [&b"\0clear\x01"[..], &event(1, 1).dot.actor, &counters].concat();
        PnCounter::apply(&item(), Some(state), &scope, &event(actor, 1))
    }

    #[test]
    fn concurrent_clears_subtract_each_addition_once() {
        let mut state = None;
        for counter in 1..=3 {
            state =
                Some(add_once(state.as_deref(), 10_i64.pow(counter as u32), (1, counter), counter));
        }
        let state = state.unwrap();
        let (first, second) = (clear(&state, 1, 2).unwrap(), clear(&state, 2, 3).unwrap());
        assert_eq!(view::<PnCounter>(&first), "1100");
        assert_eq!(view::<PnCounter>(&join::<PnCounter>(&[&first, &second, &state])), "1000");
    }

    #[test]
    fn clear_subtracts_a_duplicate_once() {
        let state =
            join::<PnCounter>(&[&add_once(None, 5, (1, 1), 7), &add_once(None, 5, (2, 1), 7)]);
        let cleared =
            PnCounter::apply(&item(), Some(&state), br#"{"clear":true}"#, &event(3, 1)).unwrap();
        assert_eq!(view::<PnCounter>(&cleared), "0");
        assert_eq!(view::<PnCounter>(&add(Some(&cleared), 1, 2, 2).unwrap()), "1");
    }

    #[test]
    fn clear_is_rejected_unless_every_later_addition_has_a_record() {
        let first = add_once(None, 100, (1, 1), 1);
        let (mut keyed, mut unkeyed) = (first.clone(), first);
        for counter in 2..=MAX_NAMES as u64 + 2 {
            assert_eq!(view::<PnCounter>(&clear(&keyed, 1, 2).unwrap()), (counter - 2).to_string());
            keyed = add_once(Some(&keyed), 1, (1, counter), counter);
            unkeyed = add(Some(&unkeyed), 1, 1, counter).unwrap();
            assert!(clear(&unkeyed, counter - 1, 2).is_err());
        }
        assert!(clear(&keyed, 1, 2).unwrap_err().contains("read the counter again"));
    }

    #[test]
    fn rejects_malformed_states() {
        let good = add(None, 1, 1, 1).unwrap();
        for cut in 0..good.len() {
            assert!(PnCounter::render(&good[..cut]).is_err(), "cut at {cut}");
        }
        assert!(PnCounter::render(&[&good[..], &[0]].concat()).is_err(), "bytes left over");
        let error = PnCounter::render(b"17").unwrap_err();
        assert!(error.starts_with("invalid pn-counter state: "), "{error}");
        assert!(
            PnCounter::render(&[1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1])
                .is_err()
        );
    }

    /// The state has one sum per actor, regardless of the number of operations.
    #[test]
    fn states_stay_small() {
        let (mut replicas, largest) = run_workload::<PnCounter>(|_, _| r#"{"add":7}"#.to_owned());
        let mut last = replicas.remove(0);
        for replica in &replicas {
            last.receive(replica);
        }
        assert_eq!(last.view(), "70000");
        assert!(largest < 128, "{largest} bytes");
    }

    /// A reference model that stores every operation, by operation id if it has one and otherwise
    /// by dot.
    #[derive(Clone, Default)]
    struct CounterModel {
        by_dot: BTreeMap<Dot, i64>,
        by_operation_id: BTreeMap<u64, i64>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        Add(i64),
        /// A retryable operation with this id.
        Retryable(u64),
    }

    impl Model<PnCounter> for CounterModel {
        type Step = Step;

        fn step(&mut self, replica: &mut Replica<PnCounter>, step: &Step) {
            match *step {
                Step::Add(step) => {
                    replica.does(&format!("{{\"add\":{step}}}"));
                    self.by_dot.insert(replica.dot(), step);
                }
                Step::Retryable(operation_id) => {
                    // Powers of two give every subset of operations a distinct sum.
                    let step = 100 << operation_id;
                    let operation = match operation_id % 2 {
                        0 => format!(r#"{{"add":{step}}}"#),
                        _ => format!(r#"[{{"add":{}}},{{"add":-7}}]"#, step + 7),
                    };
                    replica.does_once(&operation, operation_id);
                    self.by_operation_id.insert(operation_id, step);
                }
            }
        }

        fn merge_from(&mut self, other: &CounterModel) {
            self.by_dot.extend(other.by_dot.clone());
            self.by_operation_id.extend(other.by_operation_id.clone());
        }

        fn view(&self) -> Option<String> {
            let all = self.by_dot.values().chain(self.by_operation_id.values());
            Some(all.sum::<i64>().to_string())
        }
    }

    fn histories() -> Histories<PnCounter, CounterModel> {
        Histories::new((-3..4i64).prop_map(Step::Add))
    }

    kinfold_histories::tests!(PnCounter, histories(), r#"{"add":1}"#);

    #[test]
    fn array_applies_its_operations_in_order() {
        histories().check_arrays();
    }

    #[test]
    fn retried_array_with_a_clear_counts_once() {
        let (mut a, mut b) = (Replica::<PnCounter>::new(1), Replica::new(2));
        b.receive(a.does(r#"{"add":100}"#));
        for replica in [&mut a, &mut b] {
            replica.does_once(r#"[{"add":10},{"clear":true},{"add":1},{"add":2}]"#, 7);
        }
        assert_eq!(meet(&mut a, &mut b), "3");
        b.does(r#"{"add":1}"#);
        assert_eq!(meet(&mut a, &mut b), "4");
    }

    #[test]
    fn rejects_an_array_that_overflows_or_clears_with_a_scope() {
        let mut replica = Replica::<PnCounter>::new(1);
        let read = replica.does(r#"[{"add":9223372036854775807}]"#).dot();
        for (array, reason) in [
            (r#"[{"add":-9223372036854775808},{"add":-1}]"#, "64 bits"),
            (&scoped(&read, r#"[{"clear":true}]"#), "cannot contain clear"),
            ("[3]", "operation at index 0: an operation on a counter is"),
        ] {
            let error = replica.apply(array).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn retries_are_deduplicated_across_replicas() {
        let steps = prop_oneof![
            1 => (-3..4i64).prop_map(Step::Add),
            2 => (0..6u64).prop_map(Step::Retryable),
        ];
        let histories = Histories::<PnCounter, CounterModel>::new(steps);
        histories.check_against_model();
        histories.check_data_type_law();
    }

    /// A retry across a partition is deduplicated as long as each node applies fewer than
    /// `MAX_NAMES` other operations.
    #[test]
    fn retry_on_three_partitioned_replicas_counts_once() {
        for (others, expected) in [(MAX_NAMES - 1, true), (MAX_NAMES, false)] {
            let mut replicas: Vec<Replica<PnCounter>> = (1..=3).map(Replica::new).collect();
            for (at, replica) in (1..).zip(&mut replicas) {
                replica.does_once(r#"{"add":1}"#, 7);
                for other in 0..others as u64 {
                    replica.does_once(r#"{"add":1}"#, at << 32 | other);
                }
            }
            let mut merged = replicas.remove(0);
            for replica in &replicas {
                merged.receive(replica);
            }
            let sum = (1 + 3 * others).to_string();
            assert_eq!(merged.view() == sum, expected, "{others} others");
            // The total must not change after a replica has evicted the retried operation's id.
            for other in 0..2 * MAX_NAMES as u64 {
                merged.does_once(r#"{"add":0}"#, 9 << 32 | other);
            }
            assert_eq!(merged.view() == sum, expected, "{others} others, and later");
        }
    }

    /// A busy counter retains only the newest operation ids, and an idle one only those of the last
    /// day.
    #[test]
    fn dedup_log_is_bounded_by_count_and_age() {
        let (mut replica, day) = (Replica::<PnCounter>::new(1), KEPT_US);
        for operation_id in 0..10_000 {
            replica.at(day + operation_id).does_once(r#"{"add":1}"#, operation_id);
        }
        let size = replica.state().unwrap().len();
        assert!(size < 11 * MAX_NAMES + 64, "{size} bytes");
        replica.at(3 * day).does_once(r#"{"add":1}"#, 10_000);
        assert_eq!(replica.view(), "10001");
        let size = replica.state().unwrap().len();
        assert!(size < 80, "{size} bytes");
    }

    #[test]
    fn only_the_latest_actors_keep_operation_ids() {
        let (mut previous, mut sizes) = (Replica::<PnCounter>::new(0), Vec::new());
        for restart in 1..=60 {
            let mut replica = Replica::<PnCounter>::new(restart);
            replica.at(u64::from(restart) * 100_000_000).receive(&previous);
            let first_id = u64::from(restart) * 100;
            // After its first operation, each actor gets retries of the last actor's.
            for operation_id in [first_id].into_iter().chain(first_id - 10..first_id + 100) {
                replica.does_once(r#"{"add":1}"#, operation_id);
            }
            sizes.push(replica.state().unwrap().len());
            previous = replica;
        }
        assert_eq!(previous.view(), "6010");
        assert!(sizes[59] - sizes[29] < 30 * 24, "{sizes:?}");
    }
}
