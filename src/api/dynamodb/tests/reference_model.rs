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

/// Returns the values of the expression placeholders `:v0`, `:v1` and so on. The first four are
/// strings and numbers, which support `<` and `>`.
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

pub fn arbitrary_item() -> impl Strategy<Value = Value> {
    let attributes =
        prop::collection::btree_map(select(&["a", "b", "c"][..]), select(values()), 0..8);
    attributes.prop_map(|elements| json!(elements))
}

#[derive(Clone, Debug)]
pub enum ModelCondition {
    /// A predicate: an index into `PATHS`, an operator or function name, and an index into
    /// `values()`.
    Predicate(usize, &'static str, usize),
    Not(Box<ModelCondition>),
    Binary(Box<ModelCondition>, &'static str, Box<ModelCondition>),
}

pub fn arbitrary_condition() -> impl Strategy<Value = ModelCondition> {
    let predicate = |operators: &'static [&'static str], values: std::ops::Range<usize>| {
        (0..PATHS.len(), select(operators), values)
            .prop_map(|(path, choice, value)| ModelCondition::Predicate(path, choice, value))
    };
    let leaf = prop_oneof![
        predicate(
            &["=", "<>", "contains", "IN", "attribute_exists", "attribute_not_exists", "size"],
            0..9
        ),
        predicate(&["<", "<=", ">", ">="], 0..4),
        predicate(&["begins_with"], 0..2),
        predicate(&["BETWEEN"], 2..4),
    ];
    leaf.prop_recursive(4, 12, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|choice| ModelCondition::Not(Box::new(choice))),
            (inner.clone(), select(&["AND", "or"][..]), inner).prop_map(
                |(lhs, connective, rhs)| ModelCondition::Binary(
                    Box::new(lhs),
                    connective,
                    Box::new(rhs)
                )
            ),
        ]
    })
}

fn as_number(value: &Value) -> Option<i64> {
    value["N"].as_str()?.parse().ok()
}

fn compare_values(lhs: &Value, rhs: &Value) -> Option<std::cmp::Ordering> {
    let strings = lhs["S"].as_str().zip(rhs["S"].as_str()).map(|(lhs, rhs)| lhs.cmp(rhs));
    strings.or(as_number(lhs).zip(as_number(rhs)).map(|(lhs, rhs)| lhs.cmp(&rhs)))
}

impl ModelCondition {
    /// Formats the condition as an expression, in parentheses only if its precedence is lower than
    /// `parent_precedence`.
    pub fn to_expression(&self, parent_precedence: u8) -> String {
        let (precedence, text) = match self {
            ModelCondition::Binary(lhs, connective, rhs) => {
                let precedence = if *connective == "AND" { 2 } else { 1 };
                (
                    precedence,
                    format!(
                        "{} {connective} {}",
                        lhs.to_expression(precedence),
                        rhs.to_expression(precedence)
                    ),
                )
            }
            ModelCondition::Not(inner) => (3, format!("NOT {}", inner.to_expression(3))),
            ModelCondition::Predicate(path, operator, value) => {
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
        if precedence < parent_precedence { format!("({text})") } else { text }
    }

    pub fn evaluate(&self, item: &Value) -> bool {
        let (actual, operator, value) = match self {
            ModelCondition::Not(inner) => return !inner.evaluate(item),
            ModelCondition::Binary(lhs, "AND", rhs) => {
                return lhs.evaluate(item) && rhs.evaluate(item);
            }
            ModelCondition::Binary(lhs, _, rhs) => return lhs.evaluate(item) || rhs.evaluate(item),
            ModelCondition::Predicate(path, operator, value) => {
                (item.pointer(PATHS[*path].1), *operator, &values()[*value])
            }
        };
        let Some(actual) = actual else {
            return ["<>", "attribute_not_exists"].contains(&operator);
        };
        let strings = actual["S"].as_str().zip(value["S"].as_str());
        let array_contains = |haystack: &Value, lhs: &Value| {
            haystack.as_array().is_some_and(|haystack| haystack.contains(lhs))
        };
        let member_count = |x: &Value| x.as_array().map(Vec::len).or(x.as_object().map(Map::len));
        let size = ["SS", "L", "M"]
            .iter()
            .find_map(|x| member_count(&actual[x]))
            .or(actual["S"].as_str().map(str::len));
        let order = compare_values(actual, value);
        match operator {
            "=" => actual == value,
            "<>" => actual != value,
            "IN" => actual == value || *actual == values()[0],
            "attribute_exists" => true,
            "attribute_not_exists" => false,
            "size" => size.is_some_and(|size| Some(size as i64) == as_number(value)),
            "begins_with" => strings.is_some_and(|(haystack, prefix)| haystack.starts_with(prefix)),
            "contains" => {
                strings.is_some_and(|(haystack, part)| haystack.contains(part))
                    || array_contains(&actual["SS"], &value["S"])
                    || array_contains(&actual["L"], value)
            }
            "BETWEEN" => as_number(actual).is_some_and(|x| x >= 2 && Some(x) <= as_number(value)),
            "<" => order.is_some_and(|x| x.is_lt()),
            "<=" => order.is_some_and(|x| x.is_le()),
            ">" => order.is_some_and(|x| x.is_gt()),
            _ => order.is_some_and(|x| x.is_ge()),
        }
    }
}

/// One update action: the target attribute, then the action name with the indexes of its path and
/// value operands.
pub type ModelUpdateAction = (&'static str, (&'static str, usize, usize));

pub fn arbitrary_update() -> impl Strategy<Value = Vec<ModelUpdateAction>> {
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
    changes.prop_map(|elements| elements.into_iter().collect())
}

pub fn update_text(changes: &[ModelUpdateAction]) -> String {
    let mut clauses = std::collections::BTreeMap::<&str, Vec<String>>::new();
    for (name, (action, path, value)) in changes {
        let path = PATHS[*path].0;
        let (clause, text) = match *action {
            "REMOVE" => (*action, (*name).to_owned()),
            "ADD" | "DELETE" => (*action, format!("{name} :v{value}")),
            "copy" => ("set", format!("{name} = {path}")),
            "+" | "-" => ("set", format!("{name} = {path} {action} :v{value}")),
            _ => ("set", format!("{name} = {action}({path}, :v{value})")),
        };
        clauses.entry(clause).or_default().push(text);
    }
    clauses.iter().map(|(clause, elements)| format!("{clause} {} ", elements.join(", "))).collect()
}

/// Applies the update actions `changes` to the item `old`. Returns `None` if DynamoDB would reject
/// the update.
pub fn apply_update(changes: &[ModelUpdateAction], old: &Value) -> Option<Value> {
    let mut new_item = old.as_object()?.clone();
    let number_value = |number: i64| json!({"N": number.to_string()});
    for (name, (action, path, value)) in changes {
        let (path_operand, value) = (old.pointer(PATHS[*path].1), &values()[*value]);
        let result = match (*action, old.get(name)) {
            ("REMOVE", _) | ("DELETE", None) => None,
            ("copy", _) => Some(path_operand?.clone()),
            ("if_not_exists", _) => Some(path_operand.unwrap_or(value).clone()),
            ("+", _) => Some(number_value(as_number(path_operand?)? + as_number(value)?)),
            ("-", _) => Some(number_value(as_number(path_operand?)? - as_number(value)?)),
            ("list_append", _) => Some(
                json!({"L": ([path_operand?["L"].as_array()?.clone(), value["L"].as_array()?.clone()].concat())}),
            ),
            ("ADD", None) => Some(value.clone()),
            ("ADD", Some(current)) if as_number(current).is_some() => {
                Some(number_value(as_number(current)? + as_number(value)?))
            }
            (_, current) => {
                let (current, operand_set) = (current?["SS"].as_array()?, value["SS"].as_array()?);
                let mut elements: Vec<&Value> =
                    current.iter().filter(|element| !operand_set.contains(element)).collect();
                elements.extend(operand_set.iter().filter(|_| *action == "ADD"));
                (!elements.is_empty()).then(|| json!({ "SS": elements }))
            }
        };
        new_item.remove(*name);
        new_item.extend(result.map(|result| ((*name).to_owned(), result)));
    }
    Some(new_item.into())
}
