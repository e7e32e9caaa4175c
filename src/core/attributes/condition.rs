//! The condition AST, shared by write conditions, filters, key conditions, legacy parameters and
//! PartiQL.
//!
//! Evaluation never fails. Values of different types are unequal. A missing attribute is unequal to
//! everything, and every other comparison with it is false.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use crate::nesting::nested;
use crate::path::Path;
use crate::{Attributes, Value};

/// An operand of a comparison.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operand {
    Path(Path),
    Value(Value),
    /// `size()`: the length of a string or binary, or the number of elements in a collection.
    Size(#[serde(deserialize_with = "nested")] Box<Operand>),
}

/// A binary comparison operator or function.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    BeginsWith,
    /// `contains()`: the right operand is a substring of a string or binary, or an element of a set
    /// or list.
    Contains,
    /// `attribute_type()`: the right operand names the type of the left.
    HasType,
}

/// A boolean expression over an item's attributes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    Compare(Operand, Comparison, Operand),
    /// `a BETWEEN low AND high`, with inclusive bounds.
    Between(Operand, Operand, Operand),
    In(Operand, Vec<Operand>),
    Exists(Path),
    Not(#[serde(deserialize_with = "nested")] Box<Condition>),
    All(#[serde(deserialize_with = "nested")] Vec<Condition>),
    Any(#[serde(deserialize_with = "nested")] Vec<Condition>),
}

impl Operand {
    fn evaluate<'v>(&'v self, item: &'v Attributes) -> Option<Cow<'v, Value>> {
        let size = match self {
            Operand::Path(path) => return path.get(item).map(Cow::Borrowed),
            Operand::Value(value) => return Some(Cow::Borrowed(value)),
            Operand::Size(operand) => match &*operand.evaluate(item)? {
                Value::String(text) => text.encode_utf16().count(),
                Value::Binary(bytes) => bytes.len(),
                Value::StringSet(set) => set.len(),
                Value::NumberSet(set) => set.len(),
                Value::BinarySet(set) => set.len(),
                Value::List(list) => list.len(),
                Value::Map(map) => map.len(),
                Value::Number(_) | Value::Boolean(_) | Value::Null => return None,
            },
        };
        Some(Cow::Owned(Value::Number(size.into())))
    }

    fn path(&self) -> Option<&Path> {
        match self {
            Operand::Path(path) => Some(path),
            Operand::Value(_) => None,
            Operand::Size(operand) => operand.path(),
        }
    }
}

impl Comparison {
    fn evaluate(self, left: &Operand, right: &Operand, item: &Attributes) -> bool {
        let (Some(left), Some(right)) = (left.evaluate(item), right.evaluate(item)) else {
            return self == Comparison::NotEqual;
        };
        let ordering_satisfies =
            |predicate: fn(Ordering) -> bool| left.compare(&right).is_some_and(predicate);
        match self {
            Comparison::Equal => left == right,
            Comparison::NotEqual => left != right,
            Comparison::Less => ordering_satisfies(Ordering::is_lt),
            Comparison::LessOrEqual => ordering_satisfies(Ordering::is_le),
            Comparison::Greater => ordering_satisfies(Ordering::is_gt),
            Comparison::GreaterOrEqual => ordering_satisfies(Ordering::is_ge),
            Comparison::BeginsWith => {
                let operand_bytes = left.bytes().zip(right.bytes());
                ordering_satisfies(|_| true)
                    && operand_bytes.is_some_and(|(bytes, prefix)| bytes.starts_with(prefix))
            }
            Comparison::Contains => contains(&left, &right),
            Comparison::HasType => {
                matches!(&*right, Value::String(type_name) if type_name == left.type_name())
            }
        }
    }
}

fn contains(haystack: &Value, needle: &Value) -> bool {
    match (haystack, needle) {
        (Value::String(haystack), Value::String(needle)) => haystack.contains(needle),
        (Value::Binary(haystack), Value::Binary(needle)) => {
            memchr::memmem::find(haystack, needle).is_some()
        }
        (Value::StringSet(set), Value::String(member)) => set.contains(member),
        (Value::NumberSet(set), Value::Number(member)) => set.contains(member),
        (Value::BinarySet(set), Value::Binary(member)) => set.contains(member),
        (Value::List(list), element) => list.contains(element),
        _ => false,
    }
}

impl Condition {
    /// Wraps the condition in `NOT`.
    pub fn negated(self) -> Self {
        Condition::Not(Box::new(self))
    }

    /// Returns whether the item satisfies the condition. Pass an empty map for a missing item.
    pub fn evaluate(&self, item: &Attributes) -> bool {
        match self {
            Condition::Compare(operand, comparison, right) => {
                comparison.evaluate(operand, right, item)
            }
            Condition::Between(subject, low, high) => {
                Comparison::GreaterOrEqual.evaluate(subject, low, item)
                    && Comparison::LessOrEqual.evaluate(subject, high, item)
            }
            Condition::In(subject, children) => {
                children.iter().any(|operand| Comparison::Equal.evaluate(subject, operand, item))
            }
            Condition::Exists(path) => path.get(item).is_some(),
            Condition::Not(condition) => !condition.evaluate(item),
            Condition::All(children) => children.iter().all(|condition| condition.evaluate(item)),
            Condition::Any(children) => children.iter().any(|condition| condition.evaluate(item)),
        }
    }

    /// Returns all document paths that the condition references.
    pub fn paths(&self) -> Vec<&Path> {
        let operands = match self {
            Condition::Compare(left, _, right) => vec![left, right],
            Condition::Between(operand, low, high) => vec![operand, low, high],
            Condition::In(operand, children) => [operand].into_iter().chain(children).collect(),
            Condition::Exists(path) => return vec![path],
            Condition::Not(condition) => return condition.paths(),
            Condition::All(children) | Condition::Any(children) => {
                return children.iter().flat_map(Condition::paths).collect();
            }
        };
        operands.into_iter().filter_map(Operand::path).collect()
    }

    /// Flattens nested `AND`s into a list of conditions.
    pub fn conjuncts(&self) -> Vec<&Condition> {
        match self {
            Condition::All(children) => children.iter().flat_map(Condition::conjuncts).collect(),
            condition => vec![condition],
        }
    }
}
