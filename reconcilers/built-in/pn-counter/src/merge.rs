//! A counter that goes up and down on every replica, and loses no step.
//!
//! The operation is `{"add":3}` or `{"add":-3}`, an integer of 64 bits; the view
//! is the number, as JSON: `-3`.
//!
//! Promises: the view is the sum of the operations that were applied, each once,
//! in whatever order replicas hear of each other, also where a client sent one again and
//! several nodes carried it out. A sum that an actor's 64 bits
//! cannot hold refuses the operation; the sum of all actors cannot overflow. A
//! tombstone of the whole item contributes nothing, and only tombstones leave
//! the item deleted: versions that a deletion did not see survive it, whole.
//!
//! The fold of one sibling is that sibling: a state is canonical or refused.
//! [`PnCounter::render`] fails only on bytes that no operation and no fold made.
//!
//! # State
//!
//! One pair for each actor: the dot counter of its last operation, and the sum
//! of its operations, in place of the two growing sums of the textbook's
//! PN-counter (Shapiro et al., 2011): a sum that may fall too is safe because its
//! counter rises. Of two pairs the join takes the one with the greater counter.
//!
//! That is right because an actor's states grow one out of the other. An actor
//! is one node's, for one item, in one epoch; the node applies an operation to
//! its own copy, and stores the result only if the copy is still what it read;
//! a node that may have lost its copy mints under a fresh epoch. So the pair with
//! the greater counter has counted all that the other has. Gaps between
//! counters mean nothing: the store spends dots on other things too.
//!
//! A deletion of the whole item starts the sums again from zero, under higher
//! counters, wherever it was seen.
//!
//! # Operations that are sent again
//!
//! Beside its sum each actor has the names of the operations that it counted lately, with
//! their amounts ([`kinfold_reconciler::names`]). One that several actors have counted is in the
//! sum of each, so the view takes it off again, but for one. The lowest of them keeps it: any
//! other that sees it there takes it out of its own sum with its next operation. So whoever took
//! it back had seen it counted, and so has every state that has heard of that; in the end exactly
//! one is left, in whatever order states met.
//!
//! ```text
//! ┌─────────┬─────────┬─ each actor, ascending ─────────────┬─ its names, if any ──────────┐
//! │ version │ entries │ length │ actor │ counter │ sum      │ length │ actor, names │ counter │ 0 │
//! │ 01      │ varint  │ varint │ bytes │ varint  │ zigzag   │ as if this were an actor         │
//! └─────────┴─────────┴─────────────────────────────────────┴──────────────────────────────┘
//! ```
//!
//! Why it is lawful: of one actor, pairs are totally ordered by (counter, sum),
//! the join is the maximum of each actor, and an operation only raises a pair. An actor's names
//! go with its pair.

use std::collections::BTreeMap;

use kinfold_reconciler::names::Names;
use kinfold_reconciler::varint::{self, Fault, Reader};
use kinfold_reconciler::{
    CountsOnce, DataType, Dice, Event, Item, Outcome, Sibling, Strict, View, fold_values,
};
use serde::Deserialize;

const VERSION: u8 = 1;

/// What a table calls `pn-counter`.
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

    /// Operations for the law check: small, so that sums collide, and now and then
    /// large, so that they come near the edge.
    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        let mut rng = Dice::new(seed);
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

impl CountsOnce for PnCounter {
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

/// The state after an operation, which has a name if it may be sent again.
fn add(
    state: Option<&[u8]>,
    operation: &[u8],
    event: &Event,
    operation_id: Option<u64>,
) -> Result<Vec<u8>, String> {
    let delta = parse(operation)?;
    let mut state = state.map_or_else(|| Ok(State::default()), State::decode)?;
    if operation_id.is_some_and(|operation_id| state.dedup_log.contains(operation_id)) {
        return Ok(state.encode());
    }
    let (actor, counter) = (&event.dot.actor[..], event.dot.counter);
    let duplicates = state.dedup_log.twins();
    let reverted = state.dedup_log.yielded(actor, &duplicates, None);
    let reverted: i128 = reverted.iter().map(|record| i128::from(record.amount)).sum();
    let actor_sum = state.sums.entry(actor).or_default();
    if counter <= actor_sum.counter {
        return Err(format!(
            "an operation needs a fresh dot: {counter} is not above {}, which its actor has used",
            actor_sum.counter
        ));
    }
    let sum = i128::from(actor_sum.sum) - reverted + i128::from(delta);
    let sum = i64::try_from(sum).map_err(|_| {
        format!("adding {delta} would take the counter out of 64 bits on this node")
    })?;
    *actor_sum = ActorSum { counter, sum };
    if let Some(operation_id) = operation_id {
        let operation = (operation_id, 0, delta);
        state.dedup_log.note(actor, operation, event.written_at, &duplicates);
    }
    Ok(state.encode())
}

fn parse(json: &[u8]) -> Result<i64, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RawOperation {
        add: i64,
    }

    let expected = |reason: &str| {
        format!("an operation on a counter is {{\"add\":-3}}, an integer of 64 bits: {reason}")
    };
    // serde would take an array for the fields in their order.
    if json.trim_ascii_start().first() != Some(&b'{') {
        return Err(expected("this is no JSON object"));
    }
    let fields: RawOperation =
        serde_json::from_slice(json).map_err(|error| expected(&error.to_string()))?;
    Ok(fields.add)
}

/// A pair for each actor. Actors are borrowed from the bytes that were decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State<'a> {
    sums: BTreeMap<&'a [u8], ActorSum>,
    dedup_log: Names<'a>,
}

/// Greater is later: the counter decides. (The sum is in the order for states
/// that no store makes, two sums under one dot, so that these too are joined the
/// same way everywhere.)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ActorSum {
    counter: u64,
    sum: i64,
}

impl<'a> State<'a> {
    /// The sum over all actors, in which each operation counts once.
    fn total(&self) -> i128 {
        let sums = self.sums.values().map(|actor_sum| i128::from(actor_sum.sum));
        let duplicates = self.dedup_log.twins();
        let duplicated = duplicates.values().flat_map(|group| &group[1..]);
        sums.sum::<i128>() - duplicated.map(|(_, record)| i128::from(record.amount)).sum::<i128>()
    }

    fn join(mut self, other: State<'a>) -> State<'a> {
        let newest = |sums: &BTreeMap<&[u8], ActorSum>, actor: &[u8]| {
            sums.get(actor).map_or(0, |actor_sum| actor_sum.counter)
        };
        self.dedup_log
            .join(other.dedup_log, |actor| (newest(&self.sums, actor), newest(&other.sums, actor)));
        for (actor, theirs) in other.sums {
            let ours = self.sums.entry(actor).or_default();
            *ours = theirs.max(*ours);
        }
        self
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = vec![VERSION];
        varint::put(&mut out, (self.sums.len() + self.dedup_log.len()) as u64);
        for (actor, actor_sum) in &self.sums {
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
        decode_state(bytes)
            .map_err(|error| format!("this is not the state of a pn-counter: {error}"))
    }
}

fn decode_state(bytes: &[u8]) -> Result<State<'_>, Fault> {
    let mut reader = Reader::new(bytes);
    if reader.byte()? != VERSION {
        return Err("its first byte names no version that this module knows");
    }
    let mut state = State::default();
    let (mut previous, mut last) = (None, None);
    for _ in 0..reader.number()? {
        let entry = reader.bytes()?;
        let actor_sum = ActorSum { counter: reader.number()?, sum: reader.signed()? };
        if actor_sum.counter == 0 || previous.is_some_and(|previous| previous >= entry) {
            return Err("actors are not in order");
        }
        previous = Some(entry);
        if !state.dedup_log.decode(last, entry, actor_sum.counter)? {
            last = Some((entry, actor_sum.counter));
            state.sums.insert(entry, actor_sum);
        } else if actor_sum.sum != 0 {
            return Err("names have a sum");
        }
    }
    reader.end()?;
    Ok(state)
}

#[cfg(test)]
mod tests {
    use kinfold_histories::{Histories, Model, run_workload};
    use kinfold_reconciler::Dot;
    use kinfold_reconciler::names::{KEPT_US, MAX_NAMES};
    use kinfold_reconciler::testing::{Replica, event, item, join, view};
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

    /// A sum that fell is still the later one: its counter says so.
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
            "[3]",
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

    #[test]
    fn rejects_malformed_states() {
        let good = add(None, 1, 1, 1).unwrap();
        for cut in 0..good.len() {
            assert!(PnCounter::render(&good[..cut]).is_err(), "cut at {cut}");
        }
        assert!(PnCounter::render(&[&good[..], &[0]].concat()).is_err(), "bytes left over");
        let error = PnCounter::render(b"17").unwrap_err();
        assert!(error.starts_with("this is not the state of a pn-counter: "), "{error}");
        assert!(
            PnCounter::render(&[1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1])
                .is_err()
        );
    }

    /// One pair for each actor, whatever the number of operations.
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

    /// Every operation that a replica has heard of, by its name or else by its dot.
    #[derive(Clone, Default)]
    struct CounterModel {
        by_dot: BTreeMap<Dot, i64>,
        by_operation_id: BTreeMap<u64, i64>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        Add(i64),
        /// One that clients send again: the same name is the same operation.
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
                    // No two sums of these are equal.
                    let step = 100 << operation_id;
                    replica.does_once(&format!("{{\"add\":{step}}}"), operation_id);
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
    fn retries_are_deduplicated_across_replicas() {
        let steps = prop_oneof![
            1 => (-3..4i64).prop_map(Step::Add),
            2 => (0..6u64).prop_map(Step::Retryable),
        ];
        let histories = Histories::<PnCounter, CounterModel>::new(steps);
        histories.check_against_model();
        histories.check_data_type_law();
    }

    /// Whatever else each node counts while they do not hear each other, up to the bound.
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
            // It stays so when one of them has long forgotten what was sent again.
            for other in 0..2 * MAX_NAMES as u64 {
                merged.does_once(r#"{"add":0}"#, 9 << 32 | other);
            }
            assert_eq!(merged.view() == sum, expected, "{others} others, and later");
        }
    }

    /// A busy counter carries the newest names of its nodes, and one that is seldom written
    /// those of a day.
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
}
