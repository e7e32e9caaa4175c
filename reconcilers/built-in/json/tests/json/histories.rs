//! Random histories: clients with stale versions save through replicas that rarely exchange states.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::document::{Details, Format};
use kinfold_reconciler::{SampleRng, SemanticEq};
use serde_json::{Value, json};

use crate::replica::{Context, Doc, Replica, WriteId, details, seeds, set_fields};

const SEEDS: u64 = 150;
const FIELDS: [&str; 6] = ["a", "a", "b", "b", "id", "_id"];
const LONGER_STRING: &str = "a string that is too long for the log even in a conflict";
const STEPS: u64 = 60;

fn index(rng: &mut SampleRng, length: usize) -> usize {
    rng.below(length as u64) as usize
}

pub fn random_value(rng: &mut SampleRng, depth: u64) -> Value {
    match rng.below(if depth == 0 { 3 } else { 8 }) {
        0 => json!(rng.below(3)),
        1 => json!(rng.pick(&["a", "a b", "b c\n", "a long string", LONGER_STRING])),
        2 => Value::Null,
        3 | 4 => (0..rng.below(4)).map(|_| random_value(rng, depth - 1)).collect(),
        _ => (0..rng.below(4))
            .map(|_| (rng.pick(&FIELDS).to_string(), random_value(rng, depth - 1)))
            .collect(),
    }
}

/// A client's copy of the document, and its context.
#[derive(Clone)]
struct Client {
    json: Value,
    seen: Context,
}

/// Runs one history. `save` changes a client's copy and saves it. `check` sees each replica that has changed.
fn run<M>(
    seed: u64,
    initial: &Value,
    model: &mut M,
    save: fn(&mut M, &mut SampleRng, &mut Client, &mut Replica) -> WriteId,
    check: fn(&M, &Replica),
) {
    println!("seed {seed}");
    let (rng, first) = (&mut SampleRng::new(seed), Replica::with(&initial.to_string()));
    let mut clients = vec![Client { json: first.json(), seen: first.context.clone() }; 4];
    let mut replicas = [first.fork(2), first.fork(3), first];
    for _ in 0..STEPS {
        let (client, target) = (&mut clients[index(rng, 4)], index(rng, 3));
        match rng.below(6) {
            0 => {
                let other = replicas[index(rng, 3)].clone();
                replicas[target].receive(&other);
            }
            1 | 2 => {
                *client =
                    Client { json: replicas[target].json(), seen: replicas[target].context.clone() }
            }
            _ => {
                // A coordinator first reads the writes in the client's context.
                while let Some(&(actor, _)) =
                    client.seen.difference(&replicas[target].context).next()
                {
                    let other = replicas[(usize::from(actor) + 1) % 3].clone();
                    replicas[target].receive(&other);
                }
                let id = save(model, rng, client, &mut replicas[target]);
                client.seen.insert(id);
            }
        }
        check(model, &replicas[target]);
    }
    let merged = [[0, 1, 2], [2, 0, 1]].map(|order| {
        let mut merged = Replica::new(4);
        order.into_iter().for_each(|replica| merged.receive(&replicas[replica]));
        check(model, &merged);
        merged
    });
    assert!(Doc::equal(merged[0].bytes(), merged[1].bytes()));
    assert_eq!(
        (merged[0].text(), merged[0].conflicts()),
        (merged[1].text(), merged[1].conflicts())
    );
}

/// Changes a value somewhere, perhaps its type.
pub fn change(rng: &mut SampleRng, value: &mut Value, depth: u64) {
    match (value, rng.below(8)) {
        (Value::Object(object), 0) => drop(object.remove(rng.pick(&FIELDS))),
        (Value::Object(object), choice) if choice < 7 || depth == 3 => {
            let field = object.entry(rng.pick(&FIELDS)).or_insert(Value::Null);
            change(rng, field, depth.saturating_sub(1));
        }
        (Value::Array(array), 0 | 1) => {
            array.insert(index(rng, array.len() + 1), random_value(rng, depth.min(2)))
        }
        (Value::Array(array), choice @ 2..7) if !array.is_empty() => {
            let (at, other) = (index(rng, array.len()), index(rng, array.len()));
            match choice {
                2 => drop(array.remove(at)),
                3 => array.swap(at, other),
                _ => change(rng, &mut array[at], depth.saturating_sub(1)),
            }
        }
        (value, _) => *value = random_value(rng, depth),
    }
}

#[test]
fn any_document_is_saved_exactly_and_an_unchanged_copy_changes_nothing() {
    let save = |(): &mut (), rng: &mut SampleRng, client: &mut Client, replica: &mut Replica| {
        let (before, mut unchanged) = ((replica.json(), replica.conflicts()), replica.clone());
        unchanged.put(&client.json.to_string(), &client.seen);
        assert_eq!((unchanged.json(), unchanged.conflicts()), before, "saved {}", client.json);

        let is_current = client.seen == replica.context;
        change(rng, &mut client.json, 3);
        let operation_id = (rng.below(2) == 0).then(|| rng.below(u64::MAX));
        let may_be_duplicate = operation_id.is_some_and(|id| id % 3 == 0);
        let details = Details { operation_id, may_be_duplicate, ..details(Some(&client.seen)) };
        let body = client.json.to_string();
        let id = replica.write_with(Format::Whole, &body, Some(&client.seen), &details).unwrap();
        assert!(
            !is_current || replica.json() == client.json,
            "{} became {}",
            client.json,
            replica.text()
        );
        id
    };
    for seed in seeds(SEEDS) {
        let policies =
            [r#"{"/a":"text","/b/*":"whole","/*/a":"max"}"#, r#"{"/a":{"key":"b"}}"#, "{}"];
        set_fields(policies[seed as usize % policies.len()]);
        run(seed, &json!({"a": [1, {"id": 1}], "b": {"a": 1}}), &mut (), save, |(), _| {});
    }
}

/// One change of a document with a fixed structure. Every written value is new.
enum Change {
    /// Sets or removes the field with this JSON Pointer.
    Field(String, Option<u64>),
    Add(i64),
    Insert(&'static str, u64),
    Delete(&'static str, u64),
}

/// The reference model: all changes in the order of time, each with its write and what its client had seen.
type Model = Vec<(WriteId, Context, Change)>;

fn numbers(array: &Value) -> Vec<u64> {
    array.as_array().unwrap().iter().map(|number| number.as_u64().unwrap()).collect()
}

fn save_change(
    model: &mut Model,
    rng: &mut SampleRng,
    client: &mut Client,
    replica: &mut Replica,
) -> WriteId {
    let (new, array) = (model.len() as u64, rng.pick(&["list", "set"]));
    let change = match rng.below(5) {
        0 => {
            let difference = rng.below(9) as i64 - 4;
            client.json["sum"] = json!(client.json["sum"].as_i64().unwrap() + difference);
            Change::Add(difference)
        }
        1 | 2 => {
            let elements = client.json[array].as_array_mut().unwrap();
            let at = index(rng, elements.len() + 1);
            if at < elements.len() && rng.below(3) == 0 {
                Change::Delete(array, elements.remove(at).as_u64().unwrap())
            } else {
                elements.insert(at, json!(new));
                Change::Insert(array, new)
            }
        }
        _ => {
            let (parent, name) = (rng.pick(&["", "/o", "/o/o"]), rng.pick(&["x", "y"]));
            let object = client.json.pointer_mut(parent).unwrap().as_object_mut().unwrap();
            let is_removed = rng.below(3) == 0 && object.remove(name).is_some();
            let value = (!is_removed).then_some(new);
            object.extend(value.map(|value| (name.to_owned(), json!(value))));
            Change::Field(format!("{parent}/{name}"), value)
        }
    };
    let id = replica.put(&client.json.to_string(), &client.seen);
    let (saved, merged) = (numbers(&client.json["list"]), numbers(&replica.json()["list"]));
    let common = |list: &[u64], other: &[u64]| {
        Vec::from_iter(list.iter().copied().filter(|n| other.contains(n)))
    };
    assert_eq!(
        common(&merged, &saved),
        common(&saved, &merged),
        "the list keeps the client's order"
    );
    model.push((id, client.seen.clone(), change));
    id
}

fn compare_with_model(model: &Model, replica: &Replica) {
    let mut expected = json!({"list": [], "o": {"o": {}}, "set": [], "sum": 0});
    let (mut sum, mut arrays) = (0, BTreeMap::<_, BTreeSet<_>>::new());
    let mut fields = BTreeMap::<_, Vec<(WriteId, Option<u64>)>>::new();
    for (id, seen, change) in model.iter().filter(|(id, ..)| replica.context.contains(id)) {
        match change {
            Change::Add(difference) => sum += difference,
            Change::Insert(array, value) => drop(arrays.entry(*array).or_default().insert(*value)),
            Change::Delete(array, value) => drop(arrays.entry(*array).or_default().remove(value)),
            Change::Field(path, value) => {
                let concurrent = fields.entry(path).or_default();
                concurrent.retain(|(other, _)| !seen.contains(other));
                concurrent.insert(0, (*id, *value));
            }
        }
    }
    expected["sum"] = json!(sum);
    arrays.into_iter().for_each(|(array, values)| expected[array] = json!(values));
    let mut conflicts = Vec::new();
    for (path, concurrent) in fields {
        let mut values =
            Vec::from_iter(concurrent.iter().filter_map(|(_, value)| value.map(Value::from)));
        let Some(winner) = values.first() else { continue };
        let (parent, name) = path.rsplit_once('/').unwrap();
        expected.pointer_mut(parent).unwrap()[name] = winner.clone();
        if values.len() < concurrent.len() {
            values.push(Value::Null);
            conflicts.push(json!({"path": path, "removed": values.len() - 1, "values": values}));
        } else if values.len() > 1 {
            conflicts.push(json!({"path": path, "values": values}));
        }
    }
    let mut actual = replica.json();
    actual["list"].as_array_mut().unwrap().sort_by_key(Value::as_u64);
    assert_eq!((actual, replica.conflicts()), (expected, json!(conflicts)));
}

#[test]
fn fields_arrays_and_sums_match_the_reference_model() {
    set_fields(r#"{"/set":"set","/sum":"sum"}"#);
    for seed in seeds(SEEDS) {
        let initial = json!({"list": [], "o": {"o": {}}, "set": [], "sum": 0});
        run(seed, &initial, &mut Model::new(), save_change, compare_with_model);
    }
}
