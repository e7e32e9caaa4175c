//! Finds a field of a JSON value that its Rust type ignores.
//!
//! Serde reports such fields only for types that opt in, and not inside flattened fields or tagged
//! enums. So the value is serialized again, and each field that has vanished is a candidate. It may
//! be known nevertheless, as an alias, an omitted default or an entry that was cut off. To check, the
//! value is parsed once more with nonsense in that field, which only an ignored field tolerates.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::bytes::hash;

/// The maximum number of candidates to test in one value, because each test parses all of it.
const MAX_CANDIDATES: usize = 32;

/// The number of an object's names that identify its variant. A larger object is a map.
const MAX_NEIGHBOURS: usize = 32;

/// An occurrence of a field.
struct Field<'a, 'p> {
    /// A hash of the path and of a scalar value. Array indexes are left out, because a set reorders its elements.
    identity: u64,
    name: &'a str,
    parent: &'a Map<String, Value>,
    path: &'p [Step<'a>],
}

/// Returns the JSON Pointer of a field in `json` that was ignored when it was parsed as `parsed`.
pub(super) fn find<T: Serialize + DeserializeOwned>(json: &[u8], parsed: &T) -> Option<String> {
    // Most values, and all results of earlier merges, need no more than this comparison.
    if serde_json::to_vec(parsed).is_ok_and(|serialized| is_spaced_copy(json, &serialized)) {
        return None;
    }
    let input: Value = serde_json::from_slice(json).ok()?;
    let output = serde_json::to_value(parsed).ok()?;
    if input == output {
        return None;
    }
    candidates(&input, &output).find(|pointer| is_ignored::<T>(&input, pointer, &output))
}

/// Returns whether `json` is the same text as `compact`, apart from whitespace between its tokens.
fn is_spaced_copy(json: &[u8], compact: &[u8]) -> bool {
    if json.len() <= compact.len() {
        return json == compact;
    }
    let (mut is_in_string, mut is_escaped) = (false, false);
    let is_significant = |byte: &&u8| {
        is_in_string ^= **byte == b'"' && !is_escaped;
        is_escaped = **byte == b'\\' && !is_escaped;
        is_in_string || !byte.is_ascii_whitespace()
    };
    json.iter().filter(is_significant).eq(compact)
}

/// Returns the JSON Pointers of up to [`MAX_CANDIDATES`] fields that `output` lacks: one for each name at
/// each depth, and then one for each other set of neighbours, which may be another variant of an enum.
fn candidates(input: &Value, output: &Value) -> impl Iterator<Item = String> {
    let mut lost = BTreeMap::<u64, i64>::new();
    for (value, change) in [(input, 1), (output, -1)] {
        visit(value, 0, &mut Vec::new(), &mut |field| {
            *lost.entry(field.identity).or_default() += change
        });
    }
    let (mut seen, mut by_name, mut by_variant) = (BTreeSet::new(), Vec::new(), Vec::new());
    visit(input, 0, &mut Vec::new(), &mut |field| {
        if lost[&field.identity] <= 0 {
            return;
        }
        let name = hash(field.path.len() as u64, field.name.as_bytes());
        let neighbours = field.parent.keys().take(MAX_NEIGHBOURS);
        let variant = neighbours.fold(name, |seed, other| hash(seed, other.as_bytes()));
        let list = if seen.insert(name) { &mut by_name } else { &mut by_variant };
        if seen.insert(variant) && list.len() < MAX_CANDIDATES {
            list.push(String::from_iter(field.path.iter().map(Step::to_pointer)));
        }
    });
    by_name.into_iter().chain(by_variant).take(MAX_CANDIDATES)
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

/// Calls `on_field` with each field in `value`, whose path has the hash `path_hash`.
fn visit<'a>(
    value: &'a Value,
    path_hash: u64,
    path: &mut Vec<Step<'a>>,
    on_field: &mut dyn FnMut(Field<'a, '_>),
) {
    match value {
        Value::Object(parent) => {
            for (name, field) in parent {
                let path_hash = hash(path_hash, name.as_bytes());
                let identity = match field {
                    Value::Object(_) | Value::Array(_) => path_hash,
                    scalar => hash(!path_hash, scalar.to_string().as_bytes()),
                };
                path.push(Step::Field(name));
                on_field(Field { identity, name, parent, path });
                visit(field, path_hash, path, on_field);
                path.pop();
            }
        }
        Value::Array(elements) => {
            for (index, element) in elements.iter().enumerate() {
                path.push(Step::Element(index));
                visit(element, path_hash, path, on_field);
                path.pop();
            }
        }
        _ => {}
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
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(tag = "type")]
    enum Prize {
        Coins { amount: u32 },
        Badge { name: String },
        Title { name: String, amount: u32 },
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
    fn field_that_only_another_variant_has_is_found() {
        let (coins, title) = (
            json!({"type": "Coins", "amount": 1}),
            json!({"type": "Title", "name": "", "amount": 2}),
        );
        let badge = json!({"type": "Badge", "name": "", "amount": 1});
        for (player, pointer) in [
            (json!({"prizes": [coins, title, badge]}), "/prizes/2/amount"),
            (
                json!({"friends": {"a": {"prizes": [coins]}, "b": {"prizes": [badge]}}}),
                "/friends/b/prizes/0/amount",
            ),
        ] {
            assert_eq!(unknown_field(&player.to_string()).as_deref(), Some(pointer), "{player}");
        }
    }

    #[test]
    fn only_whitespace_between_tokens_is_ignored() {
        let compact = br#"{"a\"b":["\\",1],"cd":2}"#;
        assert!(is_spaced_copy(b"{ \"a\\\"b\": [\"\\\\\", 1],\r\n\t\"cd\": 2}\n", compact));
        assert!(!is_spaced_copy(br#"{"a\" b":["\\",1],"cd":2}"#, compact));
        assert!(!is_spaced_copy(br#"{"a\"b":["\\",1],"c d":2}"#, compact));
    }

    #[test]
    fn declared_field_may_vanish() {
        let prizes = r#"[{"type":"Coins","amount":2},{"type":"Coins","amount":1}]"#;
        let json = format!(r#"{{"stage":1,"note":null,"retired":true,"prizes":{prizes}}}"#);
        assert_eq!(unknown_field(&json), None);
    }
}
