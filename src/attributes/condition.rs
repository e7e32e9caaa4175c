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
    Unequal,
    Less,
    AtMost,
    Greater,
    AtLeast,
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
    fn of<'v>(&'v self, item: &'v Attributes) -> Option<Cow<'v, Value>> {
        let size = match self {
            Operand::Path(path) => return path.get(item).map(Cow::Borrowed),
            Operand::Value(value) => return Some(Cow::Borrowed(value)),
            Operand::Size(operand) => match &*operand.of(item)? {
                Value::String(text) => text.encode_utf16().count(),
                Value::Binary(bytes) => bytes.len(),
                Value::Strings(set) => set.len(),
                Value::Numbers(set) => set.len(),
                Value::Binaries(set) => set.len(),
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
    fn holds(self, one: &Operand, other: &Operand, item: &Attributes) -> bool {
        let (Some(one), Some(other)) = (one.of(item), other.of(item)) else {
            return self == Comparison::Unequal;
        };
        let is = |wanted: fn(Ordering) -> bool| one.order(&other).is_some_and(wanted);
        match self {
            Comparison::Equal => one == other,
            Comparison::Unequal => one != other,
            Comparison::Less => is(Ordering::is_lt),
            Comparison::AtMost => is(Ordering::is_le),
            Comparison::Greater => is(Ordering::is_gt),
            Comparison::AtLeast => is(Ordering::is_ge),
            Comparison::BeginsWith => {
                let both = one.bytes().zip(other.bytes());
                is(|_| true) && both.is_some_and(|(all, first)| all.starts_with(first))
            }
            Comparison::Contains => contains(&one, &other),
            Comparison::HasType => matches!(&*other, Value::String(it) if it == one.type_name()),
        }
    }
}

fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::String(whole), Value::String(part)) => whole.contains(part),
        (Value::Binary(whole), Value::Binary(part)) => memchr::memmem::find(whole, part).is_some(),
        (Value::Strings(set), Value::String(member)) => set.contains(member),
        (Value::Numbers(set), Value::Number(member)) => set.contains(member),
        (Value::Binaries(set), Value::Binary(member)) => set.contains(member),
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
    pub fn holds(&self, item: &Attributes) -> bool {
        match self {
            Condition::Compare(one, comparison, other) => comparison.holds(one, other, item),
            Condition::Between(it, low, high) => {
                Comparison::AtLeast.holds(it, low, item) && Comparison::AtMost.holds(it, high, item)
            }
            Condition::In(it, all) => all.iter().any(|one| Comparison::Equal.holds(it, one, item)),
            Condition::Exists(path) => path.get(item).is_some(),
            Condition::Not(condition) => !condition.holds(item),
            Condition::All(all) => all.iter().all(|condition| condition.holds(item)),
            Condition::Any(all) => all.iter().any(|condition| condition.holds(item)),
        }
    }

    /// Returns all document paths that the condition references.
    pub fn paths(&self) -> Vec<&Path> {
        let operands = match self {
            Condition::Compare(one, _, other) => vec![one, other],
            Condition::Between(it, low, high) => vec![it, low, high],
            Condition::In(it, all) => [it].into_iter().chain(all).collect(),
            Condition::Exists(path) => return vec![path],
            Condition::Not(condition) => return condition.paths(),
            Condition::All(all) | Condition::Any(all) => {
                return all.iter().flat_map(Condition::paths).collect();
            }
        };
        operands.into_iter().filter_map(Operand::path).collect()
    }

    /// Flattens nested `AND`s into a list of conditions.
    pub fn parts(&self) -> Vec<&Condition> {
        match self {
            Condition::All(all) => all.iter().flat_map(Condition::parts).collect(),
            one => vec![one],
        }
    }
}
