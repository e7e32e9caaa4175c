//! Finds a field of a JSON value that its Rust type ignores.
//!
//! Serde reports such fields only for types that opt in, and not inside flattened fields or tagged
//! enums. So the value is serialized again, and each field that has vanished is a candidate. It may
//! be known nevertheless, as an alias, an omitted default or an entry that was cut off. To check, the
//! value is parsed once more with nonsense in that field, which only an ignored field tolerates.

use std::collections::BTreeSet;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The maximum number of candidates to test in one value, because each test parses all of it.
const MAX_CANDIDATES: usize = 32;

/// A field's depth, the name of the field that contains it, and its own name. Array indexes are left
/// out, because a set reorders its elements.
type Field<'a> = (usize, &'a str, &'a str);

/// Returns the JSON Pointer of a field in `json` that was ignored when it was parsed as `parsed`.
pub(super) fn find<T: Serialize + DeserializeOwned>(json: &[u8], parsed: &T) -> Option<String> {
    // Most values, and all results of earlier merges, need no more than this comparison.
    if serde_json::to_vec(parsed).is_ok_and(|serialized| serialized == json) {
        return None;
    }
    let input: Value = serde_json::from_slice(json).ok()?;
    let output = serde_json::to_value(parsed).ok()?;
    if input == output {
        return None;
    }
    let mut kept_fields = BTreeSet::new();
    visit(&output, "", &mut Vec::new(), &mut |field, _| {
        kept_fields.insert(field);
    });

    let (mut names, mut candidates) = (BTreeSet::new(), Vec::new());
    visit(&input, "", &mut Vec::new(), &mut |field @ (depth, _, name), path| {
        let is_candidate = !kept_fields.contains(&field) && names.insert((depth, name));
        if is_candidate && candidates.len() < MAX_CANDIDATES {
            candidates.push(String::from_iter(path.iter().map(Step::to_pointer)));
        }
    });
    candidates.into_iter().find(|pointer| is_ignored::<T>(&input, pointer, &output))
}

/// One step on the way to a nested value.
enum Step<'a> {
    Field(&'a str),
    Element(usize),
}

impl Step<'_> {
    fn to_pointer(&self) -> String {
        match self {
            Step::Field(name) => format!("/{}", name.replace('~', "~0").replace('/', "~1")),
            Step::Element(index) => format!("/{index}"),
        }
    }
}

/// Calls `on_field` with each field in `value`, and its path.
fn visit<'a>(
    value: &'a Value,
    parent: &'a str,
    path: &mut Vec<Step<'a>>,
    on_field: &mut dyn FnMut(Field<'a>, &[Step<'a>]),
) {
    for (name, field) in value.as_object().into_iter().flatten() {
        path.push(Step::Field(name));
        on_field((path.len(), parent, name), path);
        visit(field, name, path, on_field);
        path.pop();
    }
    for (index, element) in value.as_array().into_iter().flatten().enumerate() {
        path.push(Step::Element(index));
        visit(element, parent, path, on_field);
        path.pop();
    }
}

/// Returns whether `input` gives the same `output` whatever it has at `pointer`.
fn is_ignored<T: Serialize + DeserializeOwned>(
    input: &Value,
    pointer: &str,
    output: &Value,
) -> bool {
    let mut changed = input.clone();
    let Some(field) = changed.pointer_mut(pointer) else { return false };
    *field = json!([[["?"]]]);
    // A `Value` would be a second deserializer, which doubles the code of the module.
    let parsed = serde_json::to_vec(&changed).and_then(|json| serde_json::from_slice::<T>(&json));
    parsed.and_then(|parsed| serde_json::to_value(&parsed)).is_ok_and(|parsed| parsed == *output)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(tag = "type")]
    enum Prize {
        Coins { amount: u32 },
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Player {
        #[serde(alias = "stage")]
        level: u32,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<Value>,
        #[serde(skip_serializing)]
        retired: bool,
        prizes: BTreeSet<Prize>,
        friends: BTreeMap<String, Player>,
    }

    fn unknown_field(json: &str) -> Option<String> {
        find(json.as_bytes(), &serde_json::from_str::<Player>(json).expect("a player"))
    }

    #[test]
    fn ignored_field_is_found_at_any_depth() {
        for (json, pointer) in [
            (r#"{"level":1,"nick":"Ann"}"#, "/nick"),
            (r#"{"note":null,"Level":1}"#, "/Level"),
            (r#"{"prizes":[{"type":"Coins","amount":1,"level":2}]}"#, "/prizes/0/level"),
            (r#"{"friends":{"a/b":{"stage":1,"nick":null}}}"#, "/friends/a~1b/nick"),
        ] {
            assert_eq!(unknown_field(json).as_deref(), Some(pointer), "{json}");
        }
    }

    #[test]
    fn declared_field_may_vanish() {
        let prizes = r#"[{"type":"Coins","amount":2},{"type":"Coins","amount":1}]"#;
        let json = format!(r#"{{"stage":1,"note":null,"retired":true,"prizes":{prizes}}}"#);
        assert_eq!(unknown_field(&json), None);
    }
}
