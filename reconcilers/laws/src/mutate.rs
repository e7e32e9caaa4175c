//! Derives test values from samples by mutating or enlarging them.
//!
//! Results depend only on the random number generator. The module may reject them; cases use mostly
//! accepted values and a few rejected ones.

use serde_json::{Map, Value as Json};

use crate::dice::SampleRng;

/// The number of variants of a string or number. Generated entries are mostly distinct, and
/// numbers still fit into a byte.
const VARIANT_COUNT: usize = 256;
/// The maximum number of bytes added to a collection, which bounds the cost of large entries.
const MAX_ADDED_BYTES: usize = 8 << 10;

/// Returns a small mutation of `value`. JSON usually remains valid.
pub(crate) fn mutate(rng: &mut SampleRng, value: &[u8], pool: &[Vec<u8>]) -> Vec<u8> {
    if let Ok(mut json) = serde_json::from_slice::<Json>(value)
        && !rng.once_in(8)
    {
        // Changing a single field tends to break a value's invariants, such as a stored total or an
        // enum, so try mutations that preserve them.
        let is_changed = match rng.below(4) {
            0 => shift_two_integers(rng, &mut json),
            1 => crossover_field(rng, &mut json, pool),
            _ => false,
        };
        if !is_changed {
            mutate_json(rng, &mut json, pool);
        }
        return json.to_string().into_bytes();
    }
    let mut bytes = value.to_vec();
    let at = rng.below(bytes.len() + 1);
    match rng.below(5) {
        0 => bytes.insert(at, rng.below(256) as u8),
        1 if at < bytes.len() => bytes[at] = bytes[at].wrapping_add(1),
        2 if at < bytes.len() => {
            bytes.remove(at);
        }
        3 => bytes.truncate(at),
        _ => bytes.extend_from_slice(rng.pick::<Vec<u8>>(pool)),
    }
    bytes
}

/// Collects the integers of a JSON document in traversal order.
fn collect_integers<'j>(json: &'j mut Json, integers: &mut Vec<&'j mut Json>) {
    match json {
        Json::Object(fields) => {
            fields.values_mut().for_each(|field| collect_integers(field, integers))
        }
        Json::Array(items) => items.iter_mut().for_each(|item| collect_integers(item, integers)),
        Json::Number(number) if number.is_i64() => integers.push(json),
        _ => {}
    }
}

/// Changes two integers by equal or opposite amounts, which preserves totals. Returns false if
/// there are fewer than two.
fn shift_two_integers(rng: &mut SampleRng, json: &mut Json) -> bool {
    let mut numbers = Vec::new();
    collect_integers(json, &mut numbers);
    if numbers.len() < 2 {
        return false;
    }
    let delta = 1 + rng.below(3) as i64;
    let first = rng.below(numbers.len());
    let second = (first + 1 + rng.below(numbers.len() - 1)) % numbers.len();
    let other = if rng.once_in(3) { -delta } else { delta };
    for (index, delta) in [(first, delta), (second, other)] {
        let number = numbers[index].as_i64().unwrap_or_default();
        *numbers[index] = Json::from(number.saturating_add(delta));
    }
    true
}

/// Replaces a field with the same field of another sample. Returns false if no shared field
/// differs.
fn crossover_field(rng: &mut SampleRng, json: &mut Json, pool: &[Vec<u8>]) -> bool {
    let other = serde_json::from_slice(rng.pick::<Vec<u8>>(pool));
    let (Json::Object(fields), Ok(Json::Object(other))) = (json, other) else {
        return false;
    };
    let differ = |name: &&String| other.get(*name).is_some_and(|theirs| *theirs != fields[*name]);
    let names: Vec<String> = fields.keys().filter(differ).cloned().collect();
    if names.is_empty() {
        return false;
    }
    let name = rng.pick(&names);
    let theirs = &other[name];
    match fields.get_mut(name) {
        // If both are objects, sometimes replace only a nested field.
        Some(ours @ Json::Object(_)) if theirs.is_object() && !rng.once_in(2) => {
            let theirs = vec![theirs.to_string().into_bytes()];
            crossover_field(rng, ours, &theirs);
        }
        Some(ours) => *ours = theirs.clone(),
        None => {}
    }
    true
}

/// Mutates a JSON document by changing a value, adding or removing a key, or changing a type.
fn mutate_json(rng: &mut SampleRng, json: &mut Json, pool: &[Vec<u8>]) {
    match json {
        Json::Object(fields) if !fields.is_empty() && !rng.once_in(8) => {
            let names: Vec<String> = fields.keys().cloned().collect();
            let name = rng.pick(&names).clone();
            match rng.below(6) {
                0 => {
                    fields.remove(&name);
                }
                1 => {
                    let copy = fields[&name].clone();
                    fields.insert(format!("{name}{}", rng.below(3)), copy);
                }
                2 => {
                    // Add or overwrite fields from another sample.
                    let other = serde_json::from_slice(rng.pick::<Vec<u8>>(pool));
                    if let Ok(Json::Object(other)) = other {
                        fields.extend(other);
                    }
                }
                _ => {
                    if let Some(field) = fields.get_mut(&name) {
                        mutate_json(rng, field, pool);
                    }
                }
            }
        }
        Json::Array(items) if !items.is_empty() && !rng.once_in(8) => {
            let at = rng.below(items.len());
            match rng.below(5) {
                0 => {
                    items.remove(at);
                }
                1 => {
                    let copy = items[at].clone();
                    items.push(copy);
                }
                2 => items.reverse(),
                _ => mutate_json(rng, &mut items[at], pool),
            }
        }
        Json::Number(number) => {
            *json = match (number.as_i64(), rng.below(4)) {
                (Some(integer), 0) => Json::from(integer.saturating_add(1)),
                (Some(integer), 1) => Json::from(integer.saturating_sub(1)),
                (Some(integer), 2) if !rng.once_in(4) => Json::from(integer),
                (_, 3) => Json::from(0.1 + rng.below(30) as f64 / 10.0),
                _ => Json::from(rng.below(4)),
            };
        }
        Json::String(text) => match rng.below(3) {
            0 => text.push(char::from(b'a' + rng.below(3) as u8)),
            1 => {
                text.pop();
            }
            _ => *text = char::from(b'a' + rng.below(3) as u8).to_string(),
        },
        other => {
            let kinds = [
                Json::Null,
                Json::from(true),
                Json::from(rng.below(4)),
                Json::from("a"),
                Json::Array(vec![Json::from(1)]),
                Json::Object(Map::new()),
            ];
            *other = rng.pick(&kinds).clone();
        }
    }
}

/// Enlarges `value` to about `bytes` by adding keys, elements or lines.
pub(crate) fn grow(rng: &mut SampleRng, value: &[u8], bytes: usize) -> Vec<u8> {
    match serde_json::from_slice::<Json>(value) {
        Ok(Json::Object(fields)) if !fields.is_empty() => {
            let first: Vec<(String, Json)> = fields.clone().into_iter().collect();
            let mut grown = fields;
            let mut size = value.len();
            while size < bytes {
                let (name, field) = rng.pick(&first).clone();
                let name = format!("{name}-{}", rng.below(bytes));
                size += name.len() + field.to_string().len() + 4;
                grown.insert(name, field);
            }
            Json::Object(grown).to_string().into_bytes()
        }
        Ok(Json::Array(items)) if !items.is_empty() => {
            let mut grown = items.clone();
            let mut size = value.len();
            while size < bytes {
                let item = match rng.pick(&items) {
                    Json::String(text) => Json::from(format!("{text}-{}", rng.below(bytes))),
                    Json::Number(_) => Json::from(rng.below(bytes)),
                    other => other.clone(),
                };
                size += item.to_string().len() + 1;
                grown.push(item);
            }
            Json::Array(grown).to_string().into_bytes()
        }
        Ok(Json::String(text)) => {
            let mut grown = text;
            while grown.len() < bytes {
                grown.push_str(&format!("-{}", rng.below(bytes)));
            }
            Json::from(grown).to_string().into_bytes()
        }
        // Numbers cannot be enlarged.
        Ok(_) => value.to_vec(),
        Err(_) => {
            let mut grown = value.to_vec();
            while grown.len() < bytes {
                grown.extend_from_slice(format!("{}\n", rng.below(bytes)).as_bytes());
                grown.extend_from_slice(value);
            }
            grown
        }
    }
}

/// Adds up to `entries` distinct entries to one array or object of `value`, at any depth. `selector`
/// chooses the collection. Values without one are enlarged with [`grow`].
pub(crate) fn grow_collection(
    rng: &mut SampleRng,
    value: &[u8],
    selector: usize,
    entries: usize,
) -> Vec<u8> {
    let mut json = serde_json::from_slice(value).unwrap_or(Json::Null);
    let Some(collection) = select_collection(&mut json, selector) else {
        return grow(rng, value, (entries * (value.len() + 4)).min(MAX_ADDED_BYTES));
    };
    let (first, mut added_bytes) = (rng.below(VARIANT_COUNT), 0);
    let originals: Vec<(String, Json)> = match &*collection {
        Json::Object(fields) => fields.clone().into_iter().collect(),
        other => other
            .as_array()
            .into_iter()
            .flatten()
            .map(|item| (String::new(), item.clone()))
            .collect(),
    };
    // Enums and other constrained fields reject variants, so some attempts vary only a few fields.
    let fields_to_vary = if rng.once_in(2) { u64::MAX } else { rng.roll() };
    for variant in (first..first + entries).map(|variant| variant % VARIANT_COUNT) {
        let (name, mut entry) = rng.pick(&originals).clone();
        added_bytes += name.len() + entry.to_string().len();
        if added_bytes > MAX_ADDED_BYTES {
            break;
        }
        vary_json(&mut entry, variant, fields_to_vary);
        if let Json::Array(items) = collection {
            items.push(entry);
        } else {
            collection[format!("{name}{variant}")] = entry;
        }
    }
    json.to_string().into_bytes()
}

/// Returns the non-empty array or object of `json` that `selector` chooses, or `None` if there is
/// none.
fn select_collection(json: &mut Json, selector: usize) -> Option<&mut Json> {
    let is_collection = |json: &Json| match json {
        Json::Array(items) => !items.is_empty(),
        Json::Object(fields) => !fields.is_empty(),
        _ => false,
    };
    let nested_count = children(json).into_iter().filter(|child| is_collection(child)).count();
    if nested_count == 0 || selector.is_multiple_of(3) {
        return is_collection(json).then_some(json);
    }
    let selector = selector / 3;
    let mut nested = children(json).into_iter().filter(|child| is_collection(child));
    select_collection(nested.nth(selector % nested_count)?, selector / nested_count)
}

fn children(json: &mut Json) -> Vec<&mut Json> {
    match json {
        Json::Array(items) => items.iter_mut().collect(),
        Json::Object(fields) => fields.values_mut().collect(),
        _ => Vec::new(),
    }
}

/// Returns a value with the structure of `value`, but with other strings and numbers.
pub(crate) fn vary(rng: &mut SampleRng, value: &[u8]) -> Vec<u8> {
    let variant = rng.below(VARIANT_COUNT);
    let Ok(mut json) = serde_json::from_slice(value) else {
        return [value, variant.to_string().as_bytes()].concat();
    };
    // Vary three in four fields.
    vary_json(&mut json, variant, rng.roll() | rng.roll());
    json.to_string().into_bytes()
}

/// Replaces strings and numbers with their `variant`. Each bit of `mask` selects one field.
fn vary_json(json: &mut Json, variant: usize, mask: u64) {
    match json {
        Json::String(text) if mask & 1 == 1 => text.push_str(&variant.to_string()),
        Json::Number(_) if mask & 1 == 1 => *json = Json::from(variant),
        _ => {
            for (child, index) in children(json).into_iter().zip(0..) {
                vary_json(child, variant, mask.rotate_right(index));
            }
        }
    }
}
