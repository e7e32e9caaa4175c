//! Tests that the law check finds merges that truncate collections larger than any sample.

mod native;

use std::collections::{BTreeMap, BTreeSet};

use kinfold_laws::{Failure, Law, Outcome, Verdict, View};
use native::{NativeSubject, assert_violates, report, values};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The number of cases of an upload.
const CASES: u64 = 1_000;

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, Failure> {
    serde_json::from_slice(json).map_err(|_| Failure::Refused("malformed".into()))
}

/// Builds a pairwise JSON merge, which returns a single sibling unchanged.
fn pairwise<T: Serialize + DeserializeOwned>(
    samples: &[&str],
    merge: impl Fn(T, T) -> T + 'static,
) -> NativeSubject {
    NativeSubject::fold("truncation", samples, move |siblings| {
        let parsed: Vec<T> = values(siblings).map(parse).collect::<Result<_, _>>()?;
        let merged = parsed.into_iter().reduce(&merge);
        Ok(merged
            .map_or(Outcome::Deleted, |value| Outcome::Merged(serde_json::to_vec(&value).unwrap())))
    })
}

fn capped_union<T: Ord>(mut one: BTreeSet<T>, other: BTreeSet<T>, cap: usize) -> BTreeSet<T> {
    one.extend(other);
    one.into_iter().take(cap).collect()
}

#[test]
fn truncated_map_is_not_idempotent() {
    for cap in [5, 100] {
        let merge = move |mut one: BTreeMap<String, u32>, other: BTreeMap<String, u32>| {
            for (name, score) in other {
                let best = one.entry(name).or_default();
                *best = score.max(*best);
            }
            one.into_iter().take(cap).collect()
        };
        let subject = pairwise(&["{}", r#"{"ann":1}"#, r#"{"bob":2}"#], merge);
        assert_violates(&subject, &[Law::Idempotent], CASES);
    }
}

#[test]
fn truncated_nested_records_are_not_idempotent() {
    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Board {
        top: BTreeSet<(String, u8)>,
    }
    let subject = |cap| {
        pairwise(&[r#"{"top":[["ann",1]]}"#, r#"{"top":[["bob",2]]}"#], move |one: Board, other| {
            Board { top: capped_union(one.top, other.top, cap) }
        })
    };
    for cap in [5, 100] {
        assert_violates(&subject(cap), &[Law::Idempotent], CASES);
    }
    let verdict = report(&subject(usize::MAX), 1, 50).verdict;
    assert!(matches!(verdict, Verdict::NoCounterexample { .. }), "{verdict:?}");
}

#[test]
fn data_type_that_truncates_only_in_merge_is_found() {
    let subject =
        pairwise(&[r#""ann""#, r#""bob""#], |one, other| capped_union::<String>(one, other, 10));
    let subject = subject.data_type(
        |state, operation, _| {
            let mut names: BTreeSet<String> = parse(state.unwrap_or(b"[]"))?;
            names.insert(parse(operation)?);
            Ok(serde_json::to_vec(&names).unwrap())
        },
        |state| Ok(View { body: state.to_vec(), content_type: String::new() }),
    );
    assert_violates(&subject, &[Law::DataType, Law::Idempotent], CASES);
}
