//! Runs seeded histories on the latest and on released builds. States and views must be identical,
//! and both must reject the same inputs, though not with the same words.

use std::fmt::Debug;

use bytes::Bytes;
use kinfold_laws::SampleRng;
use kinfold_protocol::effect::Operation;

use super::fixture::{Build, START_US, clear_scope, operation};

/// The builds of release 0.5, as the reference for operation ids, which the first releases lack.
const PN_COUNTER_0_5: &[u8] = include_bytes!("../prebuilt/test/0.5/pn-counter.wasm");
const OR_CART_0_5: &[u8] = include_bytes!("../prebuilt/test/0.5/or-cart.wasm");

const HOUR_US: u64 = 3_600_000_000;
const REPLICAS: usize = 4;

/// Generates a JSON text.
type Generator = fn(&mut SampleRng) -> String;

fn pick(rng: &mut SampleRng, choices: &'static str) -> &'static str {
    let choices = Vec::from_iter(choices.split('|'));
    choices[rng.below(choices.len())]
}

fn list(rng: &mut SampleRng, max_len: usize, item: Generator) -> String {
    Vec::from_iter((0..rng.below(max_len + 1)).map(|_| item(rng))).join(",")
}

fn string(rng: &mut SampleRng) -> String {
    let (start, end) =
        (pick(rng, "|a|member-0000000001"), pick(rng, r#"| |!|a|,|é|😀|\n|\"|\\|\u0001|\u0061"#));
    format!("\"{start}{end}\"")
}

fn value(rng: &mut SampleRng) -> String {
    match rng.below(8) {
        0 => pick(rng, "null|true|false").to_owned(),
        1 | 2 => pick(rng, "-0|1|1.0|9|10|-2|-10|0.5|1e-6|1e-7|1e3|9007199254740991").to_owned(),
        3 => format!("[{}]", list(rng, 2, value)),
        4 => format!("{{{}}}", list(rng, 2, member)),
        _ => string(rng),
    }
}

fn member(rng: &mut SampleRng) -> String {
    format!("{}: {}", string(rng), value(rng))
}

fn set_operation(rng: &mut SampleRng) -> String {
    let name = pick(rng, "add|remove");
    if rng.once_in(2) {
        format!(r#"{{"{name}":{}}}"#, value(rng))
    } else {
        format!(r#"{{"{name}_all":[{}]}}"#, list(rng, 12, value))
    }
}

fn map_operation(rng: &mut SampleRng) -> String {
    if rng.once_in(3) {
        format!(r#"{{"unset":[{}]}}"#, list(rng, 6, string))
    } else {
        format!(r#"{{"set":{{{}}}}}"#, list(rng, 6, member))
    }
}

fn counter_operation(rng: &mut SampleRng) -> String {
    format!(r#"{{"add":{}}}"#, pick(rng, "1|1|1|0|-1|64|-70000|9007199254740991"))
}

fn cart_operation(rng: &mut SampleRng) -> String {
    let item = if rng.once_in(3) { string(rng) } else { r#""a""#.to_owned() };
    match rng.below(40) {
        0 => format!(r#"{{"remove":{item}}}"#),
        1 => format!(r#"{{"set":{item},"quantity":{}}}"#, rng.below(3)),
        _ => format!(r#"{{"add":{item},"quantity":{}}}"#, pick(rng, "1|1|200|9007199254740991")),
    }
}

fn corrupt(rng: &mut SampleRng, state: &[u8]) -> Bytes {
    let (mut state, at) = (state.to_vec(), rng.below(state.len()));
    match rng.below(6) {
        0 => state.truncate(at),
        1 => state.insert(at + 1, 0),
        2 => state[at] = *rng.pick(b"\0\x01\"\\ 0"),
        _ => state[at] ^= 1 << rng.below(8),
    }
    state.into()
}

/// Returns the number of offsets in a counter's state.
fn offset_count(state: &[u8]) -> usize {
    state.windows(8).filter(|window| window == b"\xffcleared").count()
}

struct Pair {
    latest: Build,
    reference: Build,
    /// Whether the latest build fills a field of its records that the reference leaves at 0.
    tags_records: bool,
}

impl Pair {
    fn with_first_release(name: &str) -> Self {
        Pair {
            latest: Build::latest(name),
            reference: Build::first_released(name),
            tags_records: name == "pn-counter",
        }
    }

    /// Makes a call on both builds. Returns their common result, or `None` if both reject it.
    #[track_caller]
    fn call<T: PartialEq + Debug>(&self, call: impl Fn(&Build) -> Result<T, String>) -> Option<T> {
        let (actual, expected) = (call(&self.latest), call(&self.reference));
        assert_eq!(actual.as_ref().ok(), expected.as_ref().ok(), "{actual:?}, {expected:?}");
        actual.ok()
    }

    /// Applies an operation with both builds. If their records differ, the states must still have the
    /// same view, and the same size unless the latest records that a counter's sum has restarted.
    #[track_caller]
    fn apply(&self, state: Option<&[u8]>, operation: &Operation) -> Option<Bytes> {
        if !self.tags_records {
            return self.call(|build| build.apply(state, operation));
        }
        let latest = self.latest.apply(state, operation).ok();
        let has_restarted =
            latest.as_deref().is_some_and(|new| offset_count(new) > state.map_or(0, offset_count));
        self.call(|build| {
            let state = build.apply(state, operation)?;
            Ok(((!has_restarted).then_some(state.len()), self.reference.render(&state).ok()))
        })?;
        latest
    }

    /// Applies operations on replicas that merge occasionally. Operation ids collide, and expire in
    /// every other history. Each state is also tried in a corrupted form.
    fn check_histories(&self, generate: Generator, has_ids: bool) {
        for seed in 0..6 {
            let mut rng = SampleRng::new(seed);
            let mut states: [Option<Bytes>; REPLICAS] = Default::default();
            let mut counter = 0;
            for step in 0..100 {
                let at = rng.below(REPLICAS);
                counter += *rng.pick(&[1, 1, 1, 1 << (3 * seed)]);
                let id = (has_ids && !rng.once_in(8)).then(|| step + rng.roll() % 4);
                let counter = if states[at].is_some() { counter } else { 1 };
                let mut operation = operation(&generate(&mut rng), at as u64, counter, id);
                operation.written_at_us += (seed % 2 * step + rng.roll() % 2) * 2 * HOUR_US;
                let Some(state) = self.apply(states[at].as_deref(), &operation) else {
                    continue;
                };
                self.call(|build| build.render(&state)).expect("the state is valid");

                let corrupted = corrupt(&mut rng, &state);
                operation.dot.counter += 1;
                operation.operation_id = id.map(|id| id + 1);
                self.apply(Some(&corrupted), &operation);
                self.call(|build| build.render(&corrupted));
                self.call(|build| build.fold(&[Some(state.clone()), Some(corrupted.clone())]));

                let mut siblings = vec![Some(state)];
                siblings.extend(states.iter().filter(|_| rng.once_in(4)).cloned());
                states[at] = self.call(|build| build.fold(&siblings)).expect("they are valid");
            }
            assert!(states.iter().all(Option::is_some), "seed {seed}");
        }
    }

    /// Clears an earlier read on a replica that may be ahead of it or behind it. Both builds must
    /// merge the result to the same view as if the read's own state had been cleared.
    fn check_clears(&self, generate: Generator) {
        let mut rng = SampleRng::new(1);
        // Each state comes with its version vector.
        let mut replicas: [(Option<Bytes>, [u64; REPLICAS]); REPLICAS] = Default::default();
        let (mut reads, mut compared_count, mut rejected_count) = (Vec::new(), 0, 0);
        let fold =
            |states: &[Option<Bytes>]| self.call(|build| build.fold(states)).expect("valid states");
        let view = |states: &[Option<Bytes>]| {
            let state = fold(states).expect("a state");
            self.call(|build| build.render(&state)).expect("a valid state")
        };
        for counter in 1..200 {
            let at = rng.below(REPLICAS);
            let (mut state, mut seen) = replicas[at].clone();
            if rng.once_in(3) {
                let (other_state, other_seen) = rng.pick(&replicas).clone();
                state = fold(&[state, other_state]);
                seen = std::array::from_fn(|node| seen[node].max(other_seen[node]));
            }
            reads.push(rng.pick(&replicas).clone());
            let mut next = operation(&generate(&mut rng), at as u64, counter, None);
            let result = if rng.once_in(5) {
                let (read, read_seen) = rng.pick(&reads[reads.len().saturating_sub(8)..]);
                next.body = clear_scope(read_seen);
                let actual = match self.latest.apply(state.as_deref(), &next) {
                    Err(reason) if reason.starts_with("inseparable") => {
                        rejected_count += 1;
                        continue;
                    }
                    result => result.expect("a valid scope"),
                };
                compared_count += 1;
                let clear_all = operation(r#"{"clear":true}"#, REPLICAS as u64, 1, None);
                let emptied = self.latest.apply(read.as_deref(), &clear_all).ok();
                assert_eq!(view(&[emptied.clone(), read.clone()]).len(), "{}".len());
                assert_eq!(view(&[Some(actual.clone()), read.clone()]), view(&[state, emptied]));
                seen = std::array::from_fn(|node| seen[node].max(read_seen[node]));
                Some(actual)
            } else {
                self.call(|build| build.apply(state.as_deref(), &next))
            };
            if result.is_some() {
                seen[at] = counter;
                replicas[at] = (result, seen);
            }
        }
        assert!(compared_count > 4 * rejected_count, "{rejected_count} clears were rejected");
    }

    /// Takes two actors past the window of 256 operation ids. The ids are unique, because release
    /// 0.5 counts unresolved duplicates towards the window.
    fn check_eviction(&self, generate: Generator) {
        let (mut rng, mut state) = (SampleRng::new(1), None::<Bytes>);
        for step in 1..600 {
            let mut operation = operation(&generate(&mut rng), step % 2, step, Some(rng.roll()));
            operation.written_at_us = START_US + step * HOUR_US / 500;
            state = self.apply(state.as_deref(), &operation);
            assert!(state.is_some(), "step {step}");
        }
    }
}

#[test]
fn or_set_matches_its_release() {
    let pair = Pair::with_first_release("or-set");
    pair.check_histories(set_operation, false);

    // The deepest element must fit the module's stack, and a deeper one must not overflow it.
    for (depth, is_valid) in [(63, true), (10_000, false)] {
        let element = format!("{}1e-7{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
        let add = operation(&format!(r#"{{"add":{element}}}"#), 1, 1, None);
        assert_eq!(pair.call(|build| build.render(&build.apply(None, &add)?)).is_some(), is_valid);
    }
}

#[test]
fn lww_map_matches_its_release() {
    Pair::with_first_release("lww-map").check_histories(map_operation, false);
}

#[test]
fn pn_counter_matches_its_releases() {
    let mut pair = Pair::with_first_release("pn-counter");
    pair.check_histories(counter_operation, false);
    pair.reference = Build::load(PN_COUNTER_0_5);
    pair.check_histories(counter_operation, true);
    pair.check_eviction(counter_operation);
}

#[test]
fn or_cart_matches_release_0_5() {
    let pair = Pair {
        latest: Build::latest("or-cart"),
        reference: Build::load(OR_CART_0_5),
        tags_records: false,
    };
    pair.check_histories(cart_operation, false);
    pair.check_histories(cart_operation, true);
    pair.check_eviction(cart_operation);
}

#[test]
fn released_builds_merge_cleared_states() {
    Pair::with_first_release("or-set").check_clears(set_operation);
    Pair::with_first_release("lww-map").check_clears(map_operation);
    let mut carts = Pair::with_first_release("or-cart");
    carts.check_clears(cart_operation);
    carts.reference = Build::load(OR_CART_0_5);
    carts.check_clears(cart_operation);
}

#[test]
fn released_builds_merge_the_states_of_arrays() {
    let mut carts = Pair::with_first_release("or-cart");
    carts.reference = Build::load(OR_CART_0_5);
    for (pair, generate) in [
        (Pair::with_first_release("or-set"), set_operation as Generator),
        (Pair::with_first_release("lww-map"), map_operation),
        (Pair::with_first_release("pn-counter"), counter_operation),
        (carts, cart_operation),
    ] {
        let mut rng = SampleRng::new(1);
        let (mut states, mut applied_count) = (<[Option<Bytes>; REPLICAS]>::default(), 0);
        for counter in 1..60 {
            let (at, array) = (rng.below(REPLICAS), format!("[{}]", list(&mut rng, 4, generate)));
            let array = operation(&array, at as u64, counter, Some(counter));
            let Ok(state) = pair.latest.apply(states[at].as_deref(), &array) else { continue };
            let siblings = [Some(state), rng.pick(&states).clone()];
            let view = |build: &Build| build.render(&build.fold(&siblings)?.expect("a state"));
            pair.call(view).expect("the states are valid");
            states[at] = pair.latest.fold(&siblings).expect("the states are valid");
            applied_count += 1;
        }
        assert!(applied_count > 20, "only {applied_count} arrays were valid");
    }
}

#[test]
fn counter_matches_its_release() {
    let pair = Pair::with_first_release("counter");
    let (mut rng, mut state) = (SampleRng::new(1), None::<Bytes>);
    for step in 1..50 {
        let add = operation(&counter_operation(&mut rng), 1, step, None);
        state = pair.call(|build| build.apply(state.as_deref(), &add));
        pair.call(|build| build.render(state.as_ref().expect("the operation is valid")));
    }
}

#[test]
fn cart_union_and_lww_match_their_releases() {
    let entry: Generator =
        |rng| format!("{}: {}", string(rng), pick(rng, "0|1|10|18446744073709551615"));
    for name in ["cart-union", "lww"] {
        let (pair, mut rng) = (Pair::with_first_release(name), SampleRng::new(1));
        for _ in 0..300 {
            let carts = Vec::from_iter((0..=rng.below(4)).map(|_| {
                let cart = Bytes::from(format!("{{{}}}", list(&mut rng, 30, entry)));
                match rng.below(8) {
                    0 => None,
                    1 => Some(corrupt(&mut rng, &cart)),
                    _ => Some(cart),
                }
            }));
            pair.call(|build| build.fold(&carts));
        }
    }
}
