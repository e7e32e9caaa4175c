//! A linearizable counter with an optional lower bound, for stock, seats, balances or order
//! numbers.
//!
//! | operation | effect |
//! | --- | --- |
//! | `{"add":1}`, `{"add":-1}` | adds; an item that does not exist yet counts as 0 |
//! | `{"set":10}` | sets the number |
//! | `{"set":10,"min":0}`, `{"add":-1,"min":0}` | also sets a persistent lower bound of 0 |
//! | `{"set":10,"min":null}` | also removes the lower bound |
//!
//! The view is the value after the operation. An operation that would violate the bound or overflow
//! 64 bits is rejected with an error that includes the current value. An array of operations is applied
//! atomically, in order, and each of them must keep the bound.

use kinfold_reconciler::{Event, JsonStrictType, SampleRng};
use serde::{Deserialize, Deserializer, Serialize};

/// The state of the built-in `counter`: a value and an optional lower bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Counter {
    value: i64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    min: Option<i64>,
}

/// A counter operation: exactly one of `add` and `set`, and optionally a new lower bound.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Operation {
    #[serde(deserialize_with = "deserialize_present", skip_serializing_if = "Option::is_none")]
    pub add: Option<i64>,
    #[serde(deserialize_with = "deserialize_present", skip_serializing_if = "Option::is_none")]
    pub set: Option<i64>,
    /// The new lower bound. `Some(None)`, sent as `null`, removes the bound.
    #[serde(deserialize_with = "deserialize_present", skip_serializing_if = "Option::is_none")]
    pub min: Option<Option<i64>>,
}

/// Deserializes a field without treating `null` as absent, because JavaScript serializes `NaN` as
/// `null`.
fn deserialize_present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

impl JsonStrictType for Counter {
    type Operation = Operation;
    type View = i64;

    const SUMMARY: &str =
        "A counter for strict tables: each change gives the new number, and none goes below min";
    const EXPECTED: &str =
        r#"an operation on a counter is {"add":-1} or {"set":10,"min":0}, with integers"#;
    const ACCEPTS_ARRAYS: bool = true;

    fn check(operation: &Operation) -> Result<(), String> {
        let reason = match *operation {
            Operation { add: None, set: None, .. } => "add or set is required".to_owned(),
            Operation { add: Some(_), set: Some(_), .. } => {
                "add and set are mutually exclusive".to_owned()
            }
            Operation { set: Some(set), min: Some(Some(min)), .. } if set < min => {
                format!("cannot set {set}, which is below the given min")
            }
            _ => return Ok(()),
        };
        Err(format!("{}: {reason}", Self::EXPECTED))
    }

    fn apply(&mut self, operation: Operation, _: &Event) -> Result<(), String> {
        let before = self.value;
        let after = match operation {
            Operation { set: Some(set), .. } => set,
            Operation { add, .. } => {
                let delta = add.unwrap_or(0);
                before.checked_add(delta).ok_or_else(|| {
                    format!("the counter is {before}, and adding {delta} would overflow 64 bits")
                })?
            }
        };
        let min = operation.min.unwrap_or(self.min);
        if let Some(min) = min.filter(|min| after < *min) {
            return Err(format!(
                "the counter is {before} and would become {after}, but it may not go below {min}"
            ));
        }
        *self = Counter { value: after, min };
        Ok(())
    }

    fn view(&self) -> i64 {
        self.value
    }

    /// Generates small deltas and bounds, so that bounds are hit, and occasionally an extreme
    /// delta.
    fn sample(rng: &mut SampleRng) -> Operation {
        let small = |rng: &mut SampleRng| rng.below(7) as i64 - 3;
        let extremes = [i64::MAX, i64::MIN];
        let mut operation = Operation::default();
        match rng.below(16) {
            0 => operation.add = Some(rng.pick(&extremes)),
            1..=4 => operation.set = Some(small(rng)),
            _ => operation.add = Some(small(rng)),
        }
        match rng.below(8) {
            0 => operation.min = Some(None),
            1 => operation.min = Some(Some(-3)),
            _ => {}
        }
        operation
    }
}

#[cfg(test)]
mod tests {
    use kinfold_reconciler::strict::Only;
    use kinfold_reconciler::testing::{self, event, item, view};
    use kinfold_reconciler::{DataType, Strict};
    use proptest::prelude::*;
    use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};

    use super::*;

    type StrictCounter = Only<Counter>;

    fn apply(state: Option<&[u8]>, operation: &str) -> Result<Vec<u8>, String> {
        StrictCounter::apply(&item(), state, operation.as_bytes(), &event(1, 1))
    }

    /// Applies the operations in order and returns the rendered state.
    fn view_after(operations: &[&str]) -> String {
        let mut state = None;
        for operation in operations {
            state = Some(apply(state.as_deref(), operation).expect(operation));
        }
        view::<StrictCounter>(&state.expect("an operation"))
    }

    #[test]
    fn enforces_lower_bound() {
        assert_eq!(view_after(&[r#"{"add":1}"#, r#"{"add":1}"#]), "2");
        assert_eq!(view_after(&[r#"{"add":-1}"#]), "-1");
        let stock = apply(None, r#"{"set":2,"min":0}"#).unwrap();
        assert_eq!(
            apply(Some(&stock), r#"{"add":-3}"#).unwrap_err(),
            "the counter is 2 and would become -1, but it may not go below 0"
        );
        // The bound persists until it is replaced or removed.
        assert!(apply(Some(&stock), r#"{"set":-1}"#).is_err());
        let low = [r#"{"set":2,"min":0}"#, r#"{"add":-3,"min":-5}"#, r#"{"add":-4}"#];
        assert_eq!(view_after(&low), "-5");
        assert_eq!(view_after(&[r#"{"set":2,"min":0}"#, r#" {"add":-3, "min":null}"#]), "-1");
        assert!(apply(Some(&stock), r#"{"add":0,"min":3}"#).is_err());
    }

    #[test]
    fn check_distinguishes_invalid_operation_from_state_conflict() {
        for invalid in [
            "",
            "{}",
            "3",
            "null",
            r#"{"add":"3"}"#,
            r#"{"add":1.5}"#,
            r#"{"add":null}"#,
            r#"{"set":1,"add":null}"#,
            r#"{"add":9223372036854775808}"#,
            r#"{"add":1,"add":2}"#,
            r#"{"add":1,"set":2}"#,
            r#"{"min":0}"#,
            r#"{"add":1,"max":2}"#,
            r#"{"add":1}}"#,
            r#"{"set":1,"min":5}"#,
            r#"{"add":1,"min":"0"}"#,
        ] {
            let error = StrictCounter::check(invalid.as_bytes()).expect_err(invalid);
            assert!(error.starts_with(Counter::EXPECTED), "{error}");
            assert_eq!(apply(None, invalid), Err(error));
        }
        let full = apply(None, r#"{"set":9223372036854775807}"#).unwrap();
        assert!(apply(Some(&full), r#"{"add":1}"#).unwrap_err().contains("64 bits"));
        assert_eq!(StrictCounter::check(br#"{"add":1}"#), Ok(()));
    }

    #[test]
    fn each_operation_of_an_array_keeps_the_bound() {
        assert_eq!(view_after(&[r#"[{"set":2,"min":0},{"add":-2},{"add":5}]"#]), "5");
        let overdrawn = r#"[{"set":2,"min":0},{"add":-3},{"add":5}]"#;
        let error = apply(None, overdrawn).unwrap_err();
        assert!(error.starts_with("operation at index 1: the counter is 2"), "{error}");
        assert_eq!(StrictCounter::check(overdrawn.as_bytes()), Ok(()));
        for invalid in [r#"[{"add":1},3]"#, r#"[{"add":1},[3]]"#, r#"[{"add":1},{"min":0}]"#] {
            let error = StrictCounter::check(invalid.as_bytes()).unwrap_err();
            assert!(error.starts_with("operation at index 1: an operation on a"), "{error}");
        }
    }

    #[test]
    fn rejects_malformed_states() {
        for invalid in [&b""[..], b"17", b"{}", br#"{"value":1,"max":2}"#, br#"{"value":"1"}"#] {
            assert!(StrictCounter::render(invalid).is_err());
            assert!(apply(Some(invalid), r#"{"add":1}"#).is_err());
        }
    }

    #[test]
    fn passes_law_check() {
        testing::check_strict_type::<Counter>();
    }

    fn operations() -> impl Strategy<Value = Operation> {
        let number = || prop_oneof![9 => -9..10i64, 1 => any::<i64>()];
        let change = prop_oneof![
            3 => number().prop_map(|add| (Some(add), None)),
            1 => number().prop_map(|set| (None, Some(set))),
        ];
        let min = prop_oneof![
            6 => Just(None),
            1 => Just(Some(None)),
            2 => number().prop_map(|min| Some(Some(min))),
        ];
        (change, min).prop_map(|((add, set), min)| Operation { add, set, min })
    }

    /// Compares the counter with a 128-bit model, using a fixed seed.
    #[test]
    fn matches_reference_model() {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[7; 32]);
        let mut runner = TestRunner::new_with_rng(ProptestConfig::with_cases(512), rng);
        let histories = prop::collection::vec(operations(), 1..24);
        runner
            .run(&histories, |history| {
                let (mut state, mut number, mut bound) = (None::<Vec<u8>>, 0i128, None::<i64>);
                for operation in history {
                    let json = serde_json::to_string(&operation).unwrap();
                    let delta = operation.add.unwrap_or(0);
                    let after = operation.set.map_or(number + i128::from(delta), i128::from);
                    let min = operation.min.unwrap_or(bound);
                    let is_allowed = min.is_none_or(|min| after >= i128::from(min));
                    match apply(state.as_deref(), &json) {
                        Ok(next) => {
                            prop_assert!(is_allowed && i64::try_from(after).is_ok(), "{json}");
                            (number, bound) = (after, min);
                            prop_assert_eq!(view::<StrictCounter>(&next), number.to_string());
                            state = Some(next);
                        }
                        // A rejected operation leaves the state unchanged.
                        Err(_) => {
                            prop_assert!(!is_allowed || i64::try_from(after).is_err(), "{json}");
                        }
                    }
                }
                Ok(())
            })
            .unwrap();
    }
}
