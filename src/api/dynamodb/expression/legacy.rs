//! Converts DynamoDB's legacy parameters into expression syntax trees: `Expected`, `KeyConditions`,
//! `QueryFilter`, `ScanFilter`, `ConditionalOperator`, `AttributeUpdates` and `AttributesToGet`.
//!
//! Names in these parameters always refer to top-level attributes, even if they contain dots or are
//! reserved words.

use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::expression::{
    ADD_OPERAND_TYPES, ORDERED_TYPES, SET_TYPES, check_between_bounds, join_conditions,
};
use kinfold_attributes::path::Path;
use kinfold_attributes::update::{SetOperand, Update, UpdateAction};
use kinfold_attributes::{Value, json};

use crate::error::{self, Error, Result};
use crate::params::{ParamValidator, Params};

const COMPARISON_OPERATORS: [&str; 13] = [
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
fn parse_enum(
    params: &Params<'_>,
    name: &str,
    allowed: &[&'static str],
) -> Result<Option<&'static str>> {
    let mut validator = ParamValidator::default();
    let enum_value = validator.enum_value(params, name, allowed)?;
    validator.finish().map(|()| enum_value)
}

/// Validates an attribute name and returns its document path.
fn attribute_path(name: &str) -> Result<Path> {
    json::validate_name(name)?;
    Ok(Path::top_level(name))
}

/// Combines the legacy conditions in `param` into one. Returns `None` if there are no conditions.
pub fn parse_condition(request: &Params<'_>, param: &str) -> Result<Option<Condition>> {
    if !request.has(param) && !request.has("ConditionalOperator") {
        return Ok(None);
    }
    let attributes = request.object(param)?.unwrap_or_default();
    let parse_entry = |name| {
        let entry = attributes.object(name)?.unwrap_or_default();
        let (operator, values) =
            match parse_enum(&entry, "ComparisonOperator", &COMPARISON_OPERATORS)? {
                operator if param == "Expected" => parse_expected(name, &entry, operator)?,
                Some(operator) => (operator, entry.values("AttributeValueList")?),
                None => return Err(error::required("ComparisonOperator")),
            };
        build_comparison(attribute_path(name)?, operator, values)
    };
    let conditions = attributes.names().map(parse_entry).collect::<Result<Vec<_>>>()?;
    let operator = parse_enum(request, "ConditionalOperator", &["OR", "AND"])?;
    let join = match (operator.filter(|_| param != "KeyConditions"), conditions.len()) {
        (Some(_), 0) => return Err(error::operator_without_conditions()),
        (Some(_), 1) => return Err(error::operator_with_one_condition()),
        (Some("OR"), _) => Condition::Any,
        _ => Condition::All,
    };
    Ok((!conditions.is_empty()).then(|| join_conditions(conditions, join)))
}

/// Returns the operator and operands of an `Expected` entry. Also accepts the older
/// `Value`/`Exists` form.
fn parse_expected(
    name: &str,
    entry: &Params<'_>,
    operator: Option<&'static str>,
) -> Result<(&'static str, Vec<Value>)> {
    let (value, exists) = (entry.value("Value")?, entry.get::<bool>("Exists")?);
    match (operator, entry.has("AttributeValueList"), value, exists) {
        (Some(operator), _, None, None) => Ok((operator, entry.values("AttributeValueList")?)),
        (Some(operator), false, Some(value), None) => Ok((operator, vec![value])),
        (Some(_), ..) | (_, true, ..) => Err(error::expected_mixed(name)),
        (.., None, Some(false)) => Ok(("NULL", Vec::new())),
        (.., Some(_), Some(false)) => Err(error::expected_value("cannot be used", false, name)),
        (.., Some(value), _) => Ok(("EQ", vec![value])),
        (.., None, Some(true)) => Err(error::expected_value("must be provided", true, name)),
        (.., None, None) => Err(error::expected_value("must be provided", "null", name)),
    }
}

fn build_comparison(path: Path, operator: &str, values: Vec<Value>) -> Result<Condition> {
    let types: &[&str] = match operator {
        "EQ" | "NE" => &Value::TYPE_NAMES,
        "IN" | "CONTAINS" | "NOT_CONTAINS" => &["S", "N", "B", "BOOL", "NULL"],
        "BEGINS_WITH" => &["S", "B"],
        _ => &ORDERED_TYPES,
    };
    if let Some(invalid_value) = values.iter().find(|value| !types.contains(&value.type_name())) {
        return Err(error::argument_type(operator, invalid_value.type_name()));
    }
    let attribute = Operand::Path(path.clone());
    let operand = |value: &Value| Operand::Value(value.clone());
    let (comparison, value) = match (operator, &values[..]) {
        ("NULL", []) => return Ok(Condition::Exists(path).negated()),
        ("NOT_NULL", []) => return Ok(Condition::Exists(path)),
        ("IN", [first, rest @ ..]) => {
            if rest.iter().any(|value| value.type_name() != first.type_name()) {
                return Err(error::argument_types_differ());
            }
            return Ok(Condition::In(attribute, values.into_iter().map(Operand::Value).collect()));
        }
        ("BETWEEN", [low, high]) => {
            check_between_bounds(low, high)
                .map_err(|error| error::invalid(Error::from(error).message))?;
            return Ok(Condition::Between(attribute, operand(low), operand(high)));
        }
        ("NOT_CONTAINS", [value]) => {
            let contains = Condition::Compare(attribute, Comparison::Contains, operand(value));
            return Ok(Condition::All(vec![Condition::Exists(path), contains.negated()]));
        }
        ("EQ", [value]) => (Comparison::Equal, value),
        ("NE", [value]) => (Comparison::NotEqual, value),
        ("LT", [value]) => (Comparison::Less, value),
        ("LE", [value]) => (Comparison::LessOrEqual, value),
        ("GT", [value]) => (Comparison::Greater, value),
        ("GE", [value]) => (Comparison::GreaterOrEqual, value),
        ("CONTAINS", [value]) => (Comparison::Contains, value),
        ("BEGINS_WITH", [value]) => (Comparison::BeginsWith, value),
        _ => return Err(error::argument_count(operator)),
    };
    Ok(Condition::Compare(attribute, comparison, operand(value)))
}

/// Converts the legacy `AttributeUpdates` parameter into an update.
pub fn parse_update(request: &Params<'_>) -> Result<Update> {
    let attributes = request.object("AttributeUpdates")?.unwrap_or_default();
    let parse_entry = |name: &str| {
        let (path, entry) = (attribute_path(name)?, attributes.object(name)?.unwrap_or_default());
        let action = parse_enum(&entry, "Action", &["ADD", "DELETE", "PUT"])?.unwrap_or("PUT");
        let change = match (action, entry.value("Value")?) {
            ("DELETE", None) => UpdateAction::Remove,
            (_, None) => return Err(error::action_missing_value()),
            ("PUT", Some(value)) => UpdateAction::Set(SetOperand::Value(value)),
            ("DELETE", Some(set)) if SET_TYPES.contains(&set.type_name()) => {
                UpdateAction::Delete(set)
            }
            ("ADD", Some(addend)) if ADD_OPERAND_TYPES.contains(&addend.type_name()) => {
                UpdateAction::Add(addend)
            }
            ("ADD", Some(list @ Value::List(_))) => {
                let empty_list = SetOperand::Value(Value::List(Vec::new()));
                let existing_list = SetOperand::IfNotExists(path.clone(), Box::new(empty_list));
                UpdateAction::Set(SetOperand::ListAppend(
                    Box::new(existing_list),
                    Box::new(SetOperand::Value(list)),
                ))
            }
            (_, Some(value)) => return Err(error::action_type(action, value.type_name())),
        };
        Ok((path, change))
    };
    attributes.names().map(parse_entry).collect::<Result<_>>().map(Update)
}

/// Converts the legacy `AttributesToGet` parameter into a projection. Returns `None` if it is
/// absent.
pub fn parse_projection(request: &Params<'_>) -> Result<Option<Vec<Path>>> {
    let Some(mut names) = request.get::<Vec<String>>("AttributesToGet")? else {
        return Ok(None);
    };
    let mut validator = ParamValidator::default();
    validator.check_length("attributesToGet", "[]", names.len(), 1..=i64::MAX);
    validator.finish()?;
    names.sort_unstable();
    match names.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(error::duplicate_attribute(&pair[0])),
        None => names.iter().map(|name| attribute_path(name)).collect::<Result<_>>().map(Some),
    }
}
