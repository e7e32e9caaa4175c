//! Converts DynamoDB's legacy parameters into expression syntax trees: `Expected`, `KeyConditions`,
//! `QueryFilter`, `ScanFilter`, `ConditionalOperator`, `AttributeUpdates` and `AttributesToGet`.
//!
//! Names in these parameters always refer to top-level attributes, even if they contain dots or are
//! reserved words.

use kinfold_attributes::Value;
use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::path::Path;
use kinfold_attributes::update::{Change, Term, Update};

use super::conditions::{ORDERED, check_limits, joined};
use super::updates::{ADDED, SETS};
use crate::error::{self, Result};
use crate::members::{Bounds, Members};

const OPERATORS: [&str; 13] = [
    "IN",
    "NULL",
    "BETWEEN",
    "LT",
    "NOT_CONTAINS",
    "EQ",
    "GT",
    "NOT_NULL",
    "NE",
    "LE",
    "BEGINS_WITH",
    "GE",
    "CONTAINS",
];

/// Reads an optional enum parameter. Fails if its value is not in `allowed`.
fn word(members: &Members<'_>, name: &str, words: &[&'static str]) -> Result<Option<&'static str>> {
    let mut bounds = Bounds::default();
    let word = bounds.word(members, name, words)?;
    bounds.done().map(|()| word)
}

/// Combines the legacy conditions in `param` into one. Returns `None` if there are no conditions.
pub fn condition(request: &Members<'_>, member: &str) -> Result<Option<Condition>> {
    let Some(attributes) = request.object(member)? else {
        return Ok(None);
    };
    let one = |name| {
        let said = attributes.object(name)?.unwrap_or_default();
        let (operator, values) = match word(&said, "ComparisonOperator", &OPERATORS)? {
            operator if member == "Expected" => expected(name, &said, operator)?,
            Some(operator) => (operator, said.values("AttributeValueList")?),
            None => return Err(error::required("ComparisonOperator")),
        };
        compare(Path::of(name), operator, values)
    };
    let all = attributes.names().map(one).collect::<Result<Vec<_>>>()?;
    let join = match word(request, "ConditionalOperator", &["OR", "AND"])? {
        Some("OR") if member != "KeyConditions" => Condition::Any,
        _ => Condition::All,
    };
    Ok((!all.is_empty()).then(|| joined(all, join)))
}

/// Returns the operator and operands of an `Expected` entry. Also accepts the older
/// `Value`/`Exists` form.
fn expected(
    name: &str,
    said: &Members<'_>,
    operator: Option<&'static str>,
) -> Result<(&'static str, Vec<Value>)> {
    let (value, exists) = (said.value("Value")?, said.get::<bool>("Exists")?);
    match (operator, said.has("AttributeValueList"), value, exists) {
        (Some(operator), _, None, None) => Ok((operator, said.values("AttributeValueList")?)),
        (Some(operator), false, Some(value), None) => Ok((operator, vec![value])),
        (Some(_), ..) | (_, true, ..) => Err(error::expected_mixed(name)),
        (.., None, Some(false)) => Ok(("NULL", Vec::new())),
        (.., Some(_), Some(false)) => Err(error::expected_value("cannot be used", false, name)),
        (.., Some(value), _) => Ok(("EQ", vec![value])),
        (.., None, Some(true)) => Err(error::expected_value("must be provided", true, name)),
        (.., None, None) => Err(error::expected_value("must be provided", "null", name)),
    }
}

fn compare(path: Path, operator: &str, values: Vec<Value>) -> Result<Condition> {
    let types: &[&str] = match operator {
        "EQ" | "NE" | "IN" => &Value::TYPES,
        "CONTAINS" | "NOT_CONTAINS" => &["S", "N", "B", "BOOL", "NULL"],
        "BEGINS_WITH" => &["S", "B"],
        _ => &ORDERED,
    };
    if let Some(wrong) = values.iter().find(|value| !types.contains(&value.type_name())) {
        return Err(error::argument_type(operator, wrong.type_name()));
    }
    let it = Operand::Path(path.clone());
    let operand = |value: &Value| Operand::Value(value.clone());
    let (comparison, value) = match (operator, &values[..]) {
        ("NULL", []) => return Ok(Condition::Exists(path).negated()),
        ("NOT_NULL", []) => return Ok(Condition::Exists(path)),
        ("IN", [_, ..]) => return Ok(Condition::In(it, values.iter().map(operand).collect())),
        ("BETWEEN", [low, high]) => {
            check_limits(low, high).map_err(|error| error::invalid(error.message))?;
            return Ok(Condition::Between(it, operand(low), operand(high)));
        }
        ("NOT_CONTAINS", [value]) => {
            let contains = Condition::Compare(it, Comparison::Contains, operand(value));
            return Ok(Condition::All(vec![Condition::Exists(path), contains.negated()]));
        }
        ("EQ", [value]) => (Comparison::Equal, value),
        ("NE", [value]) => (Comparison::Unequal, value),
        ("LT", [value]) => (Comparison::Less, value),
        ("LE", [value]) => (Comparison::AtMost, value),
        ("GT", [value]) => (Comparison::Greater, value),
        ("GE", [value]) => (Comparison::AtLeast, value),
        ("CONTAINS", [value]) => (Comparison::Contains, value),
        ("BEGINS_WITH", [value]) => (Comparison::BeginsWith, value),
        _ => return Err(error::argument_count(operator)),
    };
    Ok(Condition::Compare(it, comparison, operand(value)))
}

/// Converts the legacy `AttributeUpdates` parameter into an update.
pub fn update(request: &Members<'_>) -> Result<Update> {
    let attributes = request.object("AttributeUpdates")?.unwrap_or_default();
    let one = |name: &str| {
        if name.is_empty() {
            return Err(error::bad_name());
        }
        let (said, path) = (attributes.object(name)?.unwrap_or_default(), Path::of(name));
        let action = word(&said, "Action", &["ADD", "DELETE", "PUT"])?.unwrap_or("PUT");
        let change = match (action, said.value("Value")?) {
            ("DELETE", None) => Change::Remove,
            (_, None) => return Err(error::action_lacks_value()),
            ("PUT", Some(value)) => Change::Set(Term::Value(value)),
            ("DELETE", Some(set)) if SETS.contains(&set.type_name()) => Change::Delete(set),
            ("ADD", Some(more)) if ADDED.contains(&more.type_name()) => Change::Add(more),
            ("ADD", Some(list @ Value::List(_))) => {
                let none = Term::Value(Value::List(Vec::new()));
                let old = Term::IfMissing(path.clone(), Box::new(none));
                Change::Set(Term::Append(Box::new(old), Box::new(Term::Value(list))))
            }
            (_, Some(value)) => return Err(error::action_type(action, value.type_name())),
        };
        Ok((path, change))
    };
    attributes.names().map(one).collect::<Result<_>>().map(Update)
}

/// Converts the legacy `AttributesToGet` parameter into a projection. Returns `None` if it is
/// absent.
pub fn projection(request: &Members<'_>) -> Result<Option<Vec<Path>>> {
    let Some(mut names) = request.get::<Vec<String>>("AttributesToGet")? else {
        return Ok(None);
    };
    let mut bounds = Bounds::default();
    bounds.length("attributesToGet", "[]", names.len(), 1..=i64::MAX);
    bounds.done()?;
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(error::attribute_twice(&pair[0])),
        None => Ok(Some(names.iter().map(|name| Path::of(name)).collect())),
    }
}
