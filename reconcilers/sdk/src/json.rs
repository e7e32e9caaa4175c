//! Adapters for merging typed JSON values.
//!
//! You implement the merge of two values, and the adapter handles the error-prone parts:
//!
//! - tombstones are skipped, and the item is deleted only if all siblings are tombstones;
//! - a value that fails to parse is rejected with [`JsonMerge::EXPECTED`] and the parse error,
//!   independent of sibling order;
//! - so is a value with a field that the type lacks, because the merge would drop it. To drop a field
//!   deliberately, declare it with `#[serde(default, skip_serializing)]`;
//! - output is canonical (no whitespace, sorted object keys), so equal values have equal bytes,
//!   even from a `HashMap`.
//!
//! The adapter does not sort arrays (use a `BTreeSet`, not a `HashSet` or `Vec`), or enforce the merge
//! laws, which the law check tests. It also does not normalize numbers such as `1` and `1.0` in a
//! `serde_json::Value`; use [`text`] for that.

pub mod text;
mod unknown_fields;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{DataType, Event, Item, Outcome, Reconciler, SampleRng, Sibling, View, fold_values};

const INVALID_STATE: &str = "invalid state for this data type";

/// A JSON value with a pairwise merge. Every implementor is a [`Reconciler`].
pub trait JsonMerge: Serialize + DeserializeOwned {
    /// A one-line description of the merge.
    const SUMMARY: &'static str;
    /// Describes a valid value, with an example. Used as the prefix of parse errors.
    const EXPECTED: &'static str;
    /// Whether siblings may be merged before a client reads them. See [`Reconciler::EAGER`].
    const EAGER: bool = false;
    /// See [`Reconciler::MUTATE_SAMPLES`].
    const MUTATE_SAMPLES: bool = true;

    /// Merges two values. Must be commutative, associative and idempotent, like a union, a maximum,
    /// or one of those per field.
    fn merge(self, other: Self) -> Self;

    /// Generates a value for the law check. Good samples collide: use few keys, small numbers and
    /// some empty values.
    fn sample(rng: &mut SampleRng) -> Self;
}

/// A CRDT whose state and operations are JSON. Every implementor is a [`DataType`].
pub trait JsonDataType: Serialize + DeserializeOwned + Default {
    /// The operation that clients send. `Serialize` is needed only for samples.
    type Operation: Serialize + DeserializeOwned;
    /// The representation returned to clients.
    type View: Serialize;

    /// A one-line description of the data type.
    const SUMMARY: &'static str;
    /// Describes a valid operation, with an example. Used as the prefix of parse errors.
    const EXPECTED: &'static str;
    /// Whether siblings may be merged before a client reads them. See [`DataType::EAGER`].
    const EAGER: bool = true;
    /// See [`Reconciler::MUTATE_SAMPLES`].
    const MUTATE_SAMPLES: bool = true;

    /// Joins two states. Must be commutative, associative and idempotent.
    fn join(self, other: Self) -> Self;

    /// Applies an operation, or rejects it with an error. The new state must include the old one:
    /// `before.join(after)` equals `after`.
    fn apply(&mut self, operation: Self::Operation, event: &Event) -> Result<(), String>;

    /// Returns the client-visible representation of the state.
    fn view(&self) -> Self::View;

    /// Generates an operation for the law check. Good samples conflict with each other.
    fn sample(rng: &mut SampleRng) -> Self::Operation;
}

impl<M: JsonMerge> Reconciler for M {
    const SUMMARY: &'static str = M::SUMMARY;
    const EAGER: bool = M::EAGER;
    const MUTATE_SAMPLES: bool = M::MUTATE_SAMPLES;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let read = |value: &[u8]| parse_completely::<M>(value, M::EXPECTED);
        let Some(mut merged) = fold_values(siblings, read, M::merge)? else {
            return Ok(Outcome::Deleted);
        };
        // A merge may normalize its result, for example by truncating a list. Merging a single value
        // with a copy gives it the same form, as idempotence requires.
        let mut values = siblings.iter().filter_map(|sibling| sibling.value.as_deref());
        if let (Some(only_value), None) = (values.next(), values.next()) {
            merged = merged.merge(parse(only_value, M::EXPECTED)?);
        }
        canonical(&merged).map(Outcome::Merged)
    }

    fn samples(seed: u64, count: u32) -> Vec<Vec<u8>> {
        samples(seed, count, M::sample)
    }
}

impl<D: JsonDataType> DataType for D {
    const SUMMARY: &'static str = D::SUMMARY;
    const EAGER: bool = D::EAGER;
    const MUTATE_SAMPLES: bool = D::MUTATE_SAMPLES;

    fn fold(_: &Item, siblings: &[Sibling]) -> Result<Outcome, String> {
        let read = |state: &[u8]| parse_completely::<D>(state, INVALID_STATE);
        match fold_values(siblings, read, D::join)? {
            Some(state) => canonical(&state).map(Outcome::Merged),
            None => Ok(Outcome::Deleted),
        }
    }

    fn apply(
        _: &Item,
        before: Option<&[u8]>,
        operation: &[u8],
        event: &Event,
    ) -> Result<Vec<u8>, String> {
        let mut state = before.map_or_else(|| Ok(D::default()), parse_state::<D>)?;
        D::apply(&mut state, parse(operation, D::EXPECTED)?, event)?;
        canonical(&state)
    }

    fn render(bytes: &[u8]) -> Result<View, String> {
        Ok(View {
            body: canonical(&parse_state::<D>(bytes)?.view())?,
            content_type: "application/json",
        })
    }

    fn operations(seed: u64, count: u32) -> Vec<Vec<u8>> {
        samples(seed, count, D::sample)
    }
}

/// Deserializes JSON, prefixing any error with `expected`.
pub fn parse<T: DeserializeOwned>(json: &[u8], expected: &str) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| format!("{expected}: {error}"))
}

/// Like [`parse`], but fails if `T` ignores one of the fields.
fn parse_completely<T: Serialize + DeserializeOwned>(
    json: &[u8],
    expected: &str,
) -> Result<T, String> {
    let value = parse(json, expected)?;
    match unknown_fields::find(json, &value) {
        Some(path) => Err(format!("{expected}: unknown field {path}, which a merge would drop")),
        None => Ok(value),
    }
}

/// Serializes a value as canonical JSON, without whitespace and with sorted keys.
pub fn canonical<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    let serialized = serde_json::to_value(value).and_then(|mut value| {
        // A no-op unless another crate enables serde_json's `preserve_order` feature.
        value.sort_all_objects();
        serde_json::to_vec(&value)
    });
    serialized.map_err(|error| format!("failed to serialize the result as JSON: {error}"))
}

pub(crate) fn parse_state<D: DeserializeOwned>(bytes: &[u8]) -> Result<D, String> {
    parse(bytes, INVALID_STATE)
}

pub(crate) fn samples<T: Serialize>(
    seed: u64,
    count: u32,
    mut sample: impl FnMut(&mut SampleRng) -> T,
) -> Vec<Vec<u8>> {
    let mut rng = SampleRng::new(seed);
    let generated = (0..count).map(|_| sample(&mut rng));
    // Skip samples that fail to serialize. The law check reports if it has no usable samples.
    generated.filter_map(|value| canonical(&value).ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap};

    use serde::Deserialize;

    use super::*;
    use crate::Dot;

    #[derive(Serialize, Deserialize)]
    struct HighScores(HashMap<String, u32>);

    impl JsonMerge for HighScores {
        const SUMMARY: &str = "The highest of each name";
        const EXPECTED: &str = r#"scores are an object of numbers, like {"ann":3}"#;

        fn merge(mut self, other: Self) -> Self {
            for (name, score) in other.0 {
                let highest = self.0.entry(name).or_default();
                *highest = score.max(*highest);
            }
            self
        }

        fn sample(rng: &mut SampleRng) -> Self {
            let names = (0..rng.below(4)).map(|_| rng.pick(&["ann", "bob", "eve"]));
            let names: Vec<_> = names.collect();
            HighScores(
                names.into_iter().map(|name| (name.to_owned(), rng.below(3) as u32)).collect(),
            )
        }
    }

    crate::export!(HighScores);

    fn item() -> Item {
        Item { table: "scores".to_owned(), partition_key: b"game".to_vec(), sort_key: None }
    }

    fn dot(counter: u64) -> Dot {
        Dot { actor: vec![0xab, counter as u8], counter }
    }

    fn siblings(values: &[Option<&str>]) -> Vec<Sibling> {
        let numbered = values.iter().zip(1..);
        numbered
            .map(|(value, counter)| Sibling {
                value: value.map(|text| text.as_bytes().to_vec()),
                content_type: "application/json".to_owned(),
                written_at: 7,
                dot: dot(counter),
            })
            .collect()
    }

    fn fold(values: &[Option<&str>]) -> Result<Outcome, String> {
        <HighScores as Reconciler>::fold(&item(), &siblings(values))
    }

    #[test]
    fn hash_map_keys_are_serialized_in_order() {
        let names: Vec<String> = (0..50).map(|n| format!("{n:02}")).collect();
        let scores: HashMap<&String, u32> = names.iter().map(|name| (name, 1)).collect();
        let value = serde_json::to_string(&scores).unwrap();
        let sorted: Vec<String> = names.iter().map(|name| format!("\"{name}\":1")).collect();
        let expected = format!("{{{}}}", sorted.join(","));
        assert_eq!(fold(&[Some(&value)]), Ok(Outcome::Merged(expected.into_bytes())));
    }

    #[test]
    fn merge_ignores_tombstones() {
        let merged = Ok(Outcome::Merged(br#"{"ann":2,"bob":1}"#.to_vec()));
        assert_eq!(fold(&[Some(r#"{"ann":2}"#), None, Some(r#"{ "bob": 1, "ann": 1 }"#)]), merged);
        assert_eq!(fold(&[None, None]), Ok(Outcome::Deleted));
    }

    #[derive(Serialize, Deserialize)]
    struct TopThree {
        scores: std::collections::BTreeSet<u64>,
    }

    impl JsonMerge for TopThree {
        const SUMMARY: &str = "The three highest scores";
        const EXPECTED: &str = "scores";

        fn merge(self, other: Self) -> Self {
            TopThree { scores: (&self.scores | &other.scores).into_iter().rev().take(3).collect() }
        }

        fn sample(rng: &mut SampleRng) -> Self {
            TopThree { scores: (0..rng.below(6)).map(|_| rng.below(9)).collect() }
        }
    }

    #[test]
    fn single_value_is_truncated_like_a_merged_one() {
        let value = Some(r#"{"scores":[1,2,3,4]}"#);
        let expected = Ok(Outcome::Merged(br#"{"scores":[2,3,4]}"#.to_vec()));
        for values in [&[value][..], &[value, None], &[value, value]] {
            assert_eq!(<TopThree as Reconciler>::fold(&item(), &siblings(values)), expected);
        }
    }

    #[test]
    fn merge_fails_instead_of_dropping_a_field() {
        let values = siblings(&[Some(r#"{"scores":[1]}"#), Some(r#"{"scores":[],"nick":"Ann"}"#)]);
        let error = <TopThree as Reconciler>::fold(&item(), &values).unwrap_err();
        assert_eq!(error, "scores: unknown field /nick, which a merge would drop");
    }

    #[test]
    fn parse_error_is_independent_of_sibling_order() {
        let one = fold(&[Some("[]"), Some("{}"), Some(r#"{"ann":-1}"#)]);
        let other = fold(&[Some(r#"{"ann":-1}"#), Some("[]"), Some("{}")]);
        assert_eq!(one, other);
        let error = one.unwrap_err();
        assert!(
            error.starts_with("scores are an object of numbers, like {\"ann\":3}: "),
            "{error}"
        );
    }

    #[test]
    fn samples_are_valid_and_deterministic() {
        let samples = <HighScores as Reconciler>::samples(7, 30);
        assert_eq!(samples, <HighScores as Reconciler>::samples(7, 30));
        assert_ne!(samples, <HighScores as Reconciler>::samples(8, 30));
        assert_eq!(samples.len(), 30);
        for sample in &samples {
            assert!(parse::<HighScores>(sample, "").is_ok());
        }
    }

    /// Notes keyed by the dot of the write that created them.
    #[derive(Serialize, Deserialize, Default)]
    struct Notes(BTreeMap<String, String>);

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Note {
        note: String,
    }

    impl JsonDataType for Notes {
        type Operation = Note;
        type View = Vec<String>;
        const SUMMARY: &str = "Notes that are never lost";
        const EXPECTED: &str = r#"an operation is {"note":"a text"}"#;

        fn join(mut self, other: Self) -> Self {
            self.0.extend(other.0);
            self
        }

        fn apply(&mut self, operation: Note, event: &Event) -> Result<(), String> {
            if operation.note.is_empty() {
                return Err("there is nothing to note".to_owned());
            }
            self.0.insert(event.dot.to_string(), operation.note);
            Ok(())
        }

        fn view(&self) -> Vec<String> {
            self.0.values().cloned().collect()
        }

        fn sample(rng: &mut SampleRng) -> Note {
            Note { note: rng.pick(&["milk", "eggs"]).to_owned() }
        }
    }

    fn note(state: Option<&[u8]>, operation: &str, counter: u64) -> Result<Vec<u8>, String> {
        let event = Event { dot: dot(counter), written_at: 0 };
        <Notes as DataType>::apply(&item(), state, operation.as_bytes(), &event)
    }

    #[test]
    fn concurrent_operations_join_and_render() {
        let left = note(None, r#"{"note":"milk"}"#, 1).unwrap();
        assert_eq!(left, br#"{"ab01:1":"milk"}"#);
        let right = note(Some(&left), r#"{"note":"eggs"}"#, 2).unwrap();
        let left = note(Some(&left), r#"{"note":"salt"}"#, 3).unwrap();
        let states = [left, right].map(|state| String::from_utf8(state).unwrap());
        let states = siblings(&[Some(&states[0]), Some(&states[1])]);
        let joined = <Notes as DataType>::fold(&item(), &states).unwrap();
        let view = <Notes as DataType>::render(&joined.into_value().unwrap()).unwrap();
        assert_eq!(view.body, br#"["milk","eggs","salt"]"#);
    }

    #[test]
    fn rejected_operation_reports_reason() {
        assert_eq!(note(None, r#"{"note":""}"#, 1).unwrap_err(), "there is nothing to note");
        let error = note(None, r#"{"nite":"a"}"#, 1).unwrap_err();
        assert!(
            error.starts_with(r#"an operation is {"note":"a text"}: unknown field `nite`"#),
            "{error}"
        );
        assert!(note(Some(b"[]"), r#"{"note":"a"}"#, 1).unwrap_err().starts_with("invalid state"));
    }
}
