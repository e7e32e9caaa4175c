//! Derives test values from samples by mutating or enlarging them.
//!
//! Results depend only on the random number generator. The module may reject them; cases use mostly
//! accepted values and a few rejected ones.

use serde_json::{Map, Value as Json};

use crate::dice::Dice;

/// Returns a small mutation of `value`. JSON usually remains valid.
pub(crate) fn mutate(rng: &mut Dice, value: &[u8], pool: &[Vec<u8>]) -> Vec<u8> {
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
fn shift_two_integers(rng: &mut Dice, json: &mut Json) -> bool {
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
fn crossover_field(rng: &mut Dice, json: &mut Json, pool: &[Vec<u8>]) -> bool {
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
fn mutate_json(rng: &mut Dice, json: &mut Json, pool: &[Vec<u8>]) {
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
pub(crate) fn grow(rng: &mut Dice, value: &[u8], bytes: usize) -> Vec<u8> {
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
