//! Tests that the law check detects subtly broken merges on every seed, and passes unusual but
//! correct ones.

mod native;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use kinfold_laws::{Failure, Law, Outcome, Sibling};
use native::{NativeSubject, assert_violates, counterexamples_by_seed, values};
use serde_json::{Map, Value as Json};

type FoldResult = Result<Outcome, Failure>;

fn outcome_of(sibling: Option<&&Sibling>) -> FoldResult {
    Ok(match sibling.and_then(|sibling| sibling.value.clone()) {
        Some(value) => Outcome::Merged(value),
        None => Outcome::Deleted,
    })
}

fn rejected(text: &str) -> Failure {
    Failure::Refused(text.to_owned())
}

fn words(siblings: &[&Sibling]) -> BTreeSet<Vec<u8>> {
    values(siblings)
        .flat_map(|value| value.split(|byte| *byte == b' '))
        .filter(|word| !word.is_empty())
        .map(<[u8]>::to_vec)
        .collect()
}

fn join_words<'a>(words: impl IntoIterator<Item = &'a Vec<u8>>) -> FoldResult {
    let words: Vec<&[u8]> = words.into_iter().map(Vec::as_slice).collect();
    Ok(Outcome::Merged(words.join(&b' ')))
}

/// A JSON object and its write timestamp.
type TimestampedObject = (u64, Map<String, Json>);

fn objects(siblings: &[&Sibling]) -> Result<Vec<TimestampedObject>, Failure> {
    let mut objects = Vec::new();
    for sibling in siblings {
        if let Some(value) = &sibling.value {
            let object = serde_json::from_slice(value).map_err(|_| rejected("no object"))?;
            objects.push((sibling.written_at_us, object));
        }
    }
    Ok(objects)
}

fn json(value: impl Into<Json>) -> FoldResult {
    Ok(Outcome::Merged(value.into().to_string().into_bytes()))
}

const COLOURS: &[&str] = &["red", "green", "blue", "teal"];
const WORDS: &[&str] = &["a", "b c", "c", "a d", "e f", ""];
const OBJECTS: &[&str] = &[r#"{"a":1}"#, r#"{"a":2,"b":1}"#, r#"{"b":2}"#, r#"{"c":1}"#, "{}"];
const NUMBERS: &[&str] = &["1", "2", "3", "7", "10"];

#[test]
fn correct_merges_pass() {
    let correct: Vec<NativeSubject> = vec![
        NativeSubject::fold("the greatest value", COLOURS, |siblings| {
            Ok(values(siblings)
                .max()
                .map_or(Outcome::Deleted, |value| Outcome::Merged(value.to_vec())))
        }),
        NativeSubject::fold("newest, then the greatest value", COLOURS, |siblings| {
            outcome_of(
                siblings.iter().max_by_key(|sibling| (sibling.written_at_us, &sibling.value)),
            )
        }),
        NativeSubject::fold("a deletion wins over all", COLOURS, |siblings| {
            match siblings.iter().any(|sibling| sibling.value.is_none()) {
                true => Ok(Outcome::Deleted),
                false => outcome_of(siblings.iter().max_by_key(|sibling| &sibling.value)),
            }
        }),
        NativeSubject::fold("the three least words", WORDS, |siblings| {
            join_words(words(siblings).iter().take(3))
        }),
        NativeSubject::fold("a union that refuses more than three", WORDS, |siblings| {
            let words = words(siblings);
            match words.len() {
                0..=3 => join_words(&words),
                _ => Err(rejected("more than three words")),
            }
        }),
        NativeSubject::fold("unresolved where fields differ", OBJECTS, |siblings| {
            let mut union = Map::new();
            for (_, object) in objects(siblings)? {
                for (name, field) in object {
                    if union.get(&name).is_some_and(|existing| *existing != field) {
                        return Ok(Outcome::Unresolved);
                    }
                    union.insert(name, field);
                }
            }
            json(union)
        }),
        NativeSubject::fold("one type of value only", COLOURS, |siblings| {
            if values(siblings).any(|value| !value.is_ascii()) {
                return Err(rejected("no ASCII"));
            }
            outcome_of(siblings.iter().max_by_key(|sibling| &sibling.value))
        }),
        NativeSubject::fold("panics on what is no JSON, alone too", OBJECTS, |siblings| {
            let objects = objects(siblings).map_err(|_| Failure::Trapped("unwrap".into()))?;
            let names = objects.into_iter().flat_map(|(_, object)| object);
            let union: Map<String, Json> = names.map(|(name, _)| (name, Json::from(1))).collect();
            json(union)
        }),
    ];
    for subject in correct {
        for (seed, verdict) in counterexamples_by_seed(&subject, 400) {
            assert_eq!(verdict, None, "{}, seed {seed}", subject.name);
        }
    }
}

/// Returns broken merges, each with the laws that it may be reported to violate.
fn broken_merges() -> Vec<(NativeSubject, &'static [Law])> {
    use Law::*;
    let call_count = Cell::new(0u32);
    vec![
        (
            NativeSubject::fold("newest by the second, then the dot", COLOURS, |siblings| {
                let second = |sibling: &Sibling| sibling.written_at_us / 1_000_000;
                outcome_of(
                    siblings.iter().max_by_key(|sibling| (second(sibling), sibling.dot.clone())),
                )
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("newest by 32 bits of the time", COLOURS, |siblings| {
                let low = |sibling: &Sibling| (sibling.written_at_us as u32, sibling.dot.clone());
                outcome_of(siblings.iter().max_by_key(|sibling| low(sibling)))
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("the greatest dot, whatever the time", COLOURS, |siblings| {
                outcome_of(siblings.iter().max_by_key(|sibling| &sibling.dot))
            }),
            &[Regroupable, Idempotent, OrderFree],
        ),
        (
            NativeSubject::fold("the longest, then whichever", COLOURS, |siblings| {
                outcome_of(
                    siblings.iter().max_by_key(|sibling| sibling.value.as_ref().map(Vec::len)),
                )
            }),
            &[OrderFree],
        ),
        (
            NativeSubject::fold("newest, or the longer if they are near", COLOURS, |siblings| {
                let newest = siblings.iter().map(|sibling| sibling.written_at_us).max().unwrap();
                let near = siblings.iter().filter(|sibling| sibling.written_at_us + 1_000 > newest);
                outcome_of(near.max_by_key(|sibling| {
                    (sibling.value.as_ref().map(Vec::len), &sibling.value, &sibling.dot)
                }))
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("a deletion wins if it is the newest", WORDS, |siblings| {
                let newest =
                    siblings.iter().max_by_key(|sibling| (sibling.written_at_us, &sibling.dot));
                match newest.and_then(|newest| newest.value.as_ref()) {
                    Some(_) => join_words(&words(siblings)),
                    None => Ok(Outcome::Deleted),
                }
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("field by field, the newest document's", OBJECTS, |siblings| {
                let mut objects = objects(siblings)?;
                objects
                    .sort_by_key(|(time, object)| (*time, Json::from(object.clone()).to_string()));
                json(objects.into_iter().fold(Map::new(), |mut all, (_, object)| {
                    all.extend(object);
                    all
                }))
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("the value of most votes", COLOURS, |siblings| {
                let mut votes: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
                for sibling in siblings {
                    votes.entry(&sibling.value).or_default().insert(&sibling.dot);
                }
                let winner = votes.into_iter().max_by_key(|(value, dots)| (dots.len(), *value));
                Ok(match winner.and_then(|(value, _)| value.clone()) {
                    Some(value) => Outcome::Merged(value),
                    None => Outcome::Deleted,
                })
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("the median", NUMBERS, |siblings| {
                let mut numbers: Vec<&[u8]> = values(siblings).collect();
                numbers.sort();
                numbers.dedup();
                Ok(match numbers.get(numbers.len() / 2) {
                    Some(middle) => Outcome::Merged(middle.to_vec()),
                    None => Outcome::Deleted,
                })
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("exclusive or, each write once", NUMBERS, |siblings| {
                let by_dot: BTreeMap<_, _> =
                    siblings.iter().map(|sibling| (&sibling.dot, sibling)).collect();
                let mut xor = 0;
                for sibling in by_dot.values().filter_map(|sibling| sibling.value.as_ref()) {
                    let number: u64 =
                        serde_json::from_slice(sibling).map_err(|_| rejected("no"))?;
                    xor ^= number;
                }
                json(xor)
            }),
            &[Regroupable, Idempotent, OrderFree],
        ),
        (
            NativeSubject::fold("the first four siblings, sorted", WORDS, |siblings| {
                join_words(&words(&siblings[..siblings.len().min(4)]))
            }),
            &[OrderFree, Idempotent, Regroupable],
        ),
        (
            NativeSubject::fold("pairs of siblings, an odd one left out", WORDS, |siblings| {
                let even = siblings.len() / 2 * 2;
                join_words(&words(&siblings[..even.max(1)]))
            }),
            &[OrderFree, Idempotent],
        ),
        (
            NativeSubject::fold("a union cut at 1,000 bytes", WORDS, |siblings| {
                match join_words(&words(siblings)) {
                    Ok(Outcome::Merged(mut value)) => {
                        value.truncate(1000);
                        Ok(Outcome::Merged(value))
                    }
                    other => other,
                }
            }),
            &[Regroupable, Idempotent, Closed],
        ),
        (
            NativeSubject::fold("undecided above two values", COLOURS, |siblings| {
                let distinct: BTreeSet<_> = siblings.iter().map(|sibling| &sibling.value).collect();
                match distinct.len() {
                    0..=2 => outcome_of(siblings.iter().max_by_key(|sibling| &sibling.value)),
                    _ => Ok(Outcome::Unresolved),
                }
            }),
            &[Regroupable, Idempotent],
        ),
        (
            NativeSubject::fold("unites JSON, keeps the newest of the rest", OBJECTS, |siblings| {
                let is_json = |sibling: &&&Sibling| sibling.content_type == "application/json";
                let live = siblings.iter().filter(|sibling| sibling.value.is_some());
                if live.clone().all(|sibling| is_json(&sibling)) {
                    let text = |value: &Json| value.to_string();
                    let mut union = Map::new();
                    for (_, object) in objects(siblings)? {
                        for (name, field) in object {
                            let existing = union.entry(name).or_insert(field.clone());
                            if text(existing) < text(&field) {
                                *existing = field;
                            }
                        }
                    }
                    return json(union);
                }
                outcome_of(live.max_by_key(|sibling| (sibling.written_at_us, &sibling.dot)))
            }),
            &[Regroupable, Idempotent, Closed],
        ),
        (
            NativeSubject::fold("names in the spelling that came first", WORDS, |siblings| {
                let mut spelled: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
                for value in values(siblings) {
                    for word in value.split(|byte| *byte == b' ') {
                        let folded = word.to_ascii_lowercase();
                        spelled.entry(folded).or_insert(word.to_vec());
                    }
                }
                join_words(spelled.values().filter(|word| !word.is_empty()))
            })
            .with_samples(&["Ann", "ann", "bob Ann", "BOB"]),
            &[OrderFree],
        ),
        (
            NativeSubject::fold(
                "remembers the last answer when asked of one",
                COLOURS,
                move |siblings| {
                    call_count.set(call_count.get() + 1);
                    if siblings.len() == 1 && call_count.get() > 40 {
                        return Ok(Outcome::Merged(vec![call_count.get() as u8]));
                    }
                    outcome_of(siblings.iter().max_by_key(|sibling| &sibling.value))
                },
            ),
            &[Deterministic, Idempotent, Closed],
        ),
        (
            NativeSubject::fold("counts its siblings", COLOURS, |siblings| json(siblings.len())),
            &[Idempotent],
        ),
        (
            NativeSubject::fold("refuses five siblings, as if they were four", WORDS, |siblings| {
                match siblings.len() {
                    5 => Err(Failure::Trapped("index out of bounds".into())),
                    _ => join_words(&words(siblings)),
                }
            }),
            &[Closed],
        ),
        (
            NativeSubject::fold("adds a version to the document", OBJECTS, |siblings| {
                let mut union = Map::new();
                let mut version = 0;
                for (_, object) in objects(siblings)? {
                    version = version.max(object.get("v").and_then(Json::as_u64).unwrap_or(0));
                    union.extend(
                        object
                            .into_iter()
                            .filter(|(name, _)| name != "v")
                            .map(|(name, _)| (name, Json::from(1))),
                    );
                }
                union.insert("v".to_owned(), Json::from(version + 1));
                json(union)
            }),
            &[Idempotent],
        ),
    ]
}

#[test]
fn broken_merges_fail_on_every_seed() {
    for (subject, laws) in broken_merges() {
        assert_violates(&subject, laws, 4_000);
    }
}
