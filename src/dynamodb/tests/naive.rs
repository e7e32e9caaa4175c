//! A reference model of conditions and updates, written from the DynamoDB developer guide. It works
//! on plain JSON with small integers and shares no code with the implementation.

use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Map, Value, json};

/// The document paths under test, each as an expression path and as a JSON pointer.
const PATHS: [(&str, &str); 6] = [
    ("#a", "/a"),
    ("b", "/b"),
    ("c", "/c"),
    ("a.k", "/a/M/k"),
    ("b[1]", "/b/L/1"),
    ("c[0]", "/c/L/0"),
];

/// Returns the values of the placeholders `:v0`, `:v1` and so on. The first four have ordered
/// types.
pub fn values() -> Vec<Value> {
    vec![
        json!({"S": "a"}),
        json!({"S": "ab"}),
        json!({"N": "2"}),
        json!({"N": "10"}),
        json!({"SS": ["a", "b"]}),
        json!({"SS": ["b"]}),
        json!({"L": [{"S": "a"}, {"N": "2"}]}),
        json!({"M": {"k": {"N": "10"}}}),
        json!({"NULL": true}),
    ]
}

pub fn item() -> impl Strategy<Value = Value> {
    let attributes =
        prop::collection::btree_map(select(&["a", "b", "c"][..]), select(values()), 0..8);
    attributes.prop_map(|all| json!(all))
}

#[derive(Clone, Debug)]
pub enum Test {
    /// A predicate: an index into `PATHS`, an operator or function name, and an index into
    /// `values()`.
    Is(usize, &'static str, usize),
    Not(Box<Test>),
    Both(Box<Test>, &'static str, Box<Test>),
}

pub fn test() -> impl Strategy<Value = Test> {
    let is = |operators: &'static [&'static str], values: std::ops::Range<usize>| {
        (0..PATHS.len(), select(operators), values)
            .prop_map(|(path, it, value)| Test::Is(path, it, value))
    };
    let plain = prop_oneof![
        is(
            &["=", "<>", "contains", "IN", "attribute_exists", "attribute_not_exists", "size"],
            0..9
        ),
        is(&["<", "<=", ">", ">="], 0..4),
        is(&["begins_with"], 0..2),
        is(&["BETWEEN"], 2..4),
    ];
    plain.prop_recursive(4, 12, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|it| Test::Not(Box::new(it))),
            (inner.clone(), select(&["AND", "or"][..]), inner)
                .prop_map(|(one, word, other)| Test::Both(Box::new(one), word, Box::new(other))),
        ]
    })
}

fn number(value: &Value) -> Option<i64> {
    value["N"].as_str()?.parse().ok()
}

fn order(one: &Value, other: &Value) -> Option<std::cmp::Ordering> {
    let strings = one["S"].as_str().zip(other["S"].as_str()).map(|(one, other)| one.cmp(other));
    strings.or(number(one).zip(number(other)).map(|(one, other)| one.cmp(&other)))
}

impl Test {
    /// Formats the condition as an expression, in parentheses only if its precedence is lower than
    /// `parent_precedence`.
    pub fn text(&self, below: u8) -> String {
        let (binds, text) = match self {
            Test::Both(one, word, other) => {
                let binds = if *word == "AND" { 2 } else { 1 };
                (binds, format!("{} {word} {}", one.text(binds), other.text(binds)))
            }
            Test::Not(test) => (3, format!("NOT {}", test.text(3))),
            Test::Is(path, operator, value) => {
                let path = PATHS[*path].0;
                let text = match *operator {
                    "contains" | "begins_with" => format!("{operator}({path}, :v{value})"),
                    "attribute_exists" | "attribute_not_exists" => format!("{operator} ({path})"),
                    "size" => format!("size({path})=:v{value}"),
                    "IN" => format!("{path} IN (:v0,:v{value})"),
                    "BETWEEN" => format!("{path} between :v2 and :v{value}"),
                    _ => format!("{path} {operator} :v{value}"),
                };
                (4, text)
            }
        };
        if binds < below { format!("({text})") } else { text }
    }

    pub fn holds(&self, item: &Value) -> bool {
        let (found, operator, value) = match self {
            Test::Not(test) => return !test.holds(item),
            Test::Both(one, "AND", other) => return one.holds(item) && other.holds(item),
            Test::Both(one, _, other) => return one.holds(item) || other.holds(item),
            Test::Is(path, operator, value) => {
                (item.pointer(PATHS[*path].1), *operator, &values()[*value])
            }
        };
        let Some(found) = found else {
            return ["<>", "attribute_not_exists"].contains(&operator);
        };
        let strings = found["S"].as_str().zip(value["S"].as_str());
        let has = |all: &Value, one: &Value| all.as_array().is_some_and(|all| all.contains(one));
        let members = |it: &Value| it.as_array().map(Vec::len).or(it.as_object().map(Map::len));
        let size = ["SS", "L", "M"]
            .iter()
            .find_map(|it| members(&found[it]))
            .or(found["S"].as_str().map(str::len));
        let order = order(found, value);
        match operator {
            "=" => found == value,
            "<>" => found != value,
            "IN" => found == value || *found == values()[0],
            "attribute_exists" => true,
            "attribute_not_exists" => false,
            "size" => size.is_some_and(|size| Some(size as i64) == number(value)),
            "begins_with" => strings.is_some_and(|(all, first)| all.starts_with(first)),
            "contains" => {
                strings.is_some_and(|(all, part)| all.contains(part))
                    || has(&found["SS"], &value["S"])
                    || has(&found["L"], value)
            }
            "BETWEEN" => number(found).is_some_and(|it| it >= 2 && Some(it) <= number(value)),
            "<" => order.is_some_and(|it| it.is_lt()),
            "<=" => order.is_some_and(|it| it.is_le()),
            ">" => order.is_some_and(|it| it.is_gt()),
            _ => order.is_some_and(|it| it.is_ge()),
        }
    }
}

/// One update action: the target attribute, then the action name with the indexes of its path and
/// value operands.
pub type Change = (&'static str, (&'static str, usize, usize));

pub fn changes() -> impl Strategy<Value = Vec<Change>> {
    let action =
        |actions: &'static [&'static str], values| (select(actions), 0..PATHS.len(), values);
    let change = prop_oneof![
        action(&["copy", "if_not_exists", "REMOVE"], 0..9usize),
        action(&["+", "-"], 2..4),
        action(&["list_append"], 6..7),
        action(&["ADD"], 2..6),
        action(&["DELETE"], 4..6),
    ];
    let changes = prop::collection::btree_map(select(&["a", "b", "c"][..]), change, 1..3);
    changes.prop_map(|all| all.into_iter().collect())
}

pub fn update_text(changes: &[Change]) -> String {
    let mut sections = std::collections::BTreeMap::<&str, Vec<String>>::new();
    for (name, (action, path, value)) in changes {
        let path = PATHS[*path].0;
        let (section, text) = match *action {
            "REMOVE" => (*action, (*name).to_owned()),
            "ADD" | "DELETE" => (*action, format!("{name} :v{value}")),
            "copy" => ("set", format!("{name} = {path}")),
            "+" | "-" => ("set", format!("{name} = {path} {action} :v{value}")),
            _ => ("set", format!("{name} = {action}({path}, :v{value})")),
        };
        sections.entry(section).or_default().push(text);
    }
    sections.iter().map(|(section, all)| format!("{section} {} ", all.join(", "))).collect()
}

/// Applies an update to `old`. Returns `None` if DynamoDB would reject it.
pub fn update(changes: &[Change], old: &Value) -> Option<Value> {
    let mut new = old.as_object()?.clone();
    let of_number = |number: i64| json!({"N": number.to_string()});
    for (name, (action, path, value)) in changes {
        let (read, value) = (old.pointer(PATHS[*path].1), &values()[*value]);
        let left = match (*action, old.get(name)) {
            ("REMOVE", _) | ("DELETE", None) => None,
            ("copy", _) => Some(read?.clone()),
            ("if_not_exists", _) => Some(read.unwrap_or(value).clone()),
            ("+", _) => Some(of_number(number(read?)? + number(value)?)),
            ("-", _) => Some(of_number(number(read?)? - number(value)?)),
            ("list_append", _) => Some(
                json!({"L": ([read?["L"].as_array()?.clone(), value["L"].as_array()?.clone()].concat())}),
            ),
            ("ADD", None) => Some(value.clone()),
            ("ADD", Some(own)) if number(own).is_some() => {
                Some(of_number(number(own)? + number(value)?))
            }
            (_, own) => {
                let (own, given) = (own?["SS"].as_array()?, value["SS"].as_array()?);
                let mut all: Vec<&Value> = own.iter().filter(|it| !given.contains(it)).collect();
                all.extend(given.iter().filter(|_| *action == "ADD"));
                (!all.is_empty()).then(|| json!({ "SS": all }))
            }
        };
        new.remove(*name);
        new.extend(left.map(|left| ((*name).to_owned(), left)));
    }
    Some(new.into())
}
