//! Compares the greedy linearizability search with an exhaustive search on short histories.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

/// The distance between observed versions, which leaves versions free for unobserved writes.
const APART: u64 = 100;

/// A reference model of one item, with the last version assigned to it.
#[derive(Clone, Default)]
struct Register {
    item: Option<(Version, Bytes)>,
    last: u64,
}

impl Register {
    /// Executes a request. A successful write gets `version`.
    fn answer(&mut self, ask: &Asked, version: Version) -> Told {
        let (value, condition) = match ask {
            Asked::Get => return Told::Item(self.item.clone()),
            Asked::Put { value, condition } => (Some(value), condition),
            Asked::Delete { condition } => (None, condition),
        };
        let present = self.item.as_ref().map(|(version, _)| *version);
        let holds = match condition {
            Condition::None => true,
            Condition::Exists => present.is_some(),
            Condition::Absent => present.is_none(),
            Condition::Is(versions) => present.is_some_and(|it| versions.contains(&it)),
        };
        if !holds {
            return Told::Verdict(Verdict::Unmet { version: present });
        }
        if value.is_none() && present.is_none() {
            return Told::Verdict(Verdict::NotFound);
        }
        self.item = value.map(|value| (version, value.clone()));
        self.last = version.0;
        Told::Verdict(Verdict::Done { version })
    }
}

/// Returns true if some order of the operations is a valid linearization, using versions up to
/// `max_version`.
fn has_order(register: &Register, left: &[&Operation], most: u64) -> bool {
    let Some(horizon) = left.iter().filter_map(|it| it.ended()).min() else {
        return true;
    };
    let named = (APART..=most).step_by(APART as usize);
    let above = named.filter(|version| *version > register.last);
    let versions: Vec<u64> = above.chain([register.last + 1]).collect();
    let can_be_next = |place: usize| {
        let (operation, mut rest) = (left[place], left.to_vec());
        rest.remove(place);
        for version in &versions {
            let mut after = register.clone();
            let told = after.answer(&operation.ask, Version(*version));
            let changes = after.last != register.last;
            let fits = (operation.answer.as_ref()).map_or(changes, |(_, it)| *it == told);
            if fits && has_order(&after, &rest, most) {
                return true;
            }
            if !changes {
                break;
            }
        }
        false
    };
    (0..left.len()).any(|place| left[place].begun <= horizon && can_be_next(place))
}

/// The random bytes from which one operation is generated.
type Throws = [u8; 5];

/// Generates a request. Its condition can refer only to a version that a client has observed.
fn asked(number: u64, known: Version, [kind, condition, ..]: Throws) -> Asked {
    let condition = match condition % 5 {
        0 | 1 => Condition::None,
        2 => Condition::Exists,
        3 => Condition::Absent,
        _ => Condition::Is(vec![known]),
    };
    let value = Bytes::from(number.to_string());
    match kind % 6 {
        0 | 1 => Asked::Get,
        2 => Asked::Delete { condition },
        _ => Asked::Put { value, condition },
    }
}

/// Generates a history of a correct register in which half of the writes get no response.
fn history(throws: &[Throws]) -> Vec<Operation> {
    let (mut register, mut known) = (Register::default(), Version(0));
    let operation = |(number, throws): (u64, &Throws)| {
        let [_, _, before, after, fate] = throws.map(u64::from);
        let ask = asked(number, known, *throws);
        let is_lost = ask != Asked::Get && fate % 2 == 0;
        let is_done = !is_lost || fate % 8 != 0;
        let told = is_done.then(|| register.answer(&ask, Version(number * APART)));
        if !is_lost && let Some((version, _)) = &register.item {
            known = *version;
        }
        let at = 30 + 10 * number;
        Operation {
            client: "someone".into(),
            begun: at - before % 30,
            ask,
            answer: told.filter(|_| !is_lost).map(|it| (at + after % 15, it)),
        }
    };
    (1..).zip(throws).map(operation).collect()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 20_000,
        rng_seed: RngSeed::Fixed(11),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn what_a_sound_item_answers_has_an_order(throws in prop::collection::vec(any::<Throws>(), 1..16)) {
        let operations = history(&throws);
        let lines: Vec<String> = operations.iter().map(Operation::to_string).collect();
        prop_assert!(check(&operations).is_ok(), "{:#?}", lines);
    }

    /// Perturbs a valid history by removing one operation or moving it in time.
    #[test]
    fn an_order_is_found_only_if_there_is_one(
        throws in prop::collection::vec(any::<Throws>(), 2..8),
        place: prop::sample::Index,
        moved in prop::option::of(0..120_u64),
    ) {
        let mut operations = history(&throws);
        let mut odd = operations.remove(place.index(throws.len()));
        if let Some(begun) = moved {
            odd.begun = begun;
            odd.answer = odd.answer.map(|(_, told)| (begun + 5, told));
            operations.push(odd);
        }
        let all: Vec<&Operation> = operations.iter().collect();
        let exists = || has_order(&Register::default(), &all, throws.len() as u64 * APART);
        let lines: Vec<String> = operations.iter().map(Operation::to_string).collect();
        prop_assert!(check(&operations).is_err() || exists(), "{:#?}", lines);
    }
}
