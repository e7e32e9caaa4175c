//! Validates the key condition of a query, and converts it into a range of stored keys.
//!
//! A key condition has an equality on every partition key attribute. It may also restrict the sort
//! key attributes, from left to right and without gaps. Only the last restricted attribute can use
//! an operator other than `=`.

use std::cmp::Ordering;
use std::ops::Bound::{self, Excluded, Included, Unbounded};

use kinfold_attributes::condition::{Comparison, Condition, Operand};
use kinfold_attributes::index_keys::IndexKeySchema;
use kinfold_attributes::schema::{
    Index, KeyAttribute, MAX_KEY_BYTES, encode_partition_key, encode_sort_key,
};
use kinfold_attributes::{Attributes, Value};
use kinfold_causality::range::SortKeyBounds;
use kinfold_strict::derived::field::IndexedValue;
use kinfold_strict::derived::index::IndexLookup;

use crate::error::{self, Result};
use crate::keys::check_key_length;

/// The restriction that a key condition places on one attribute.
#[derive(Clone, Copy, Debug)]
pub enum KeyPredicate<'v> {
    Equal(&'v Value),
    BeginsWith(&'v Value),
    Range(Bound<&'v Value>, Bound<&'v Value>),
}

/// A key condition that is valid for the key schema of a table or index.
#[derive(Clone, Debug)]
pub struct KeyCondition<'v> {
    /// The value of each partition key attribute.
    pub partition_key: Vec<&'v Value>,
    /// The values of the sort key attributes before the one that `last_predicate` restricts.
    leading_sort_values: Vec<&'v Value>,
    last_predicate: KeyPredicate<'v>,
}

impl<'v> KeyPredicate<'v> {
    /// Parses one conjunct of a key condition, and returns it with the attribute's name.
    pub fn parse(condition: &'v Condition) -> Result<(&'v str, Self)> {
        use Operand::{Path, Value};
        let (path, predicate) = match condition {
            Condition::Compare(Path(path), comparison, Value(value)) => {
                (path, Self::from_comparison(*comparison, value))
            }
            Condition::Compare(Value(value), comparison, Path(path))
                if *comparison != Comparison::BeginsWith =>
            {
                let mirror = |predicate| match predicate {
                    Self::Range(lower, upper) => Self::Range(upper, lower),
                    other => other,
                };
                (path, Self::from_comparison(*comparison, value).map(mirror))
            }
            Condition::Between(Path(path), Value(low), Value(high)) => {
                (path, Ok(Self::Range(Included(low), Included(high))))
            }
            Condition::Any(_) => return Err(error::key_operator("OR")),
            Condition::Not(_) => return Err(error::key_operator("NOT")),
            Condition::In(..) => return Err(error::key_operator("IN")),
            Condition::Exists(_) => return Err(error::key_operator("attribute_exists")),
            _ => return Err(error::key_condition_unsupported()),
        };
        if !path.segments.is_empty() {
            return Err(error::key_condition_unsupported());
        }
        Ok((&path.attribute, predicate?))
    }

    fn from_comparison(comparison: Comparison, value: &'v Value) -> Result<Self> {
        match comparison {
            Comparison::Equal => Ok(Self::Equal(value)),
            Comparison::Less => Ok(Self::Range(Unbounded, Excluded(value))),
            Comparison::LessOrEqual => Ok(Self::Range(Unbounded, Included(value))),
            Comparison::Greater => Ok(Self::Range(Excluded(value), Unbounded)),
            Comparison::GreaterOrEqual => Ok(Self::Range(Included(value), Unbounded)),
            Comparison::BeginsWith => Ok(Self::BeginsWith(value)),
            Comparison::NotEqual => Err(error::key_operator("<>")),
            Comparison::Contains => Err(error::key_operator("contains")),
            Comparison::HasType => Err(error::key_operator("attribute_type")),
        }
    }

    /// Returns the operand of an equality, or `None` for any other operator.
    pub fn equal_value(self) -> Option<&'v Value> {
        match self {
            Self::Equal(value) => Some(value),
            _ => None,
        }
    }

    /// Returns whether a valid key value satisfies the predicate, whose operands must have its type.
    fn matches(self, value: &Value) -> bool {
        let [prefix, start, end] = self.sort_key_bounds();
        let key = encode_sort_key(value);
        key.starts_with(&prefix.unwrap_or_default())
            && start.is_none_or(|start| start <= key)
            && end.is_none_or(|end| key < end)
    }

    fn sort_key_bounds(self) -> [Option<Vec<u8>>; 3] {
        self.bounds(encode_sort_key, |key| [key, vec![0]].concat())
    }

    /// Returns a predicate that holds for all values in both ranges, and for few others. Returns
    /// `self` if either is no range, or if they are disjoint.
    pub fn narrow(self, other: Self) -> Self {
        let (Self::Range(lower, upper), Self::Range(other_lower, other_upper)) = (self, other)
        else {
            return self;
        };
        let tighter = |own: Bound<&'v Value>, other: Bound<&'v Value>, order| match (own, other) {
            (Unbounded, _) => other,
            (Included(left) | Excluded(left), Included(right) | Excluded(right))
                if right.compare(left) == Some(order) =>
            {
                other
            }
            _ => own,
        };
        match (
            tighter(lower, other_lower, Ordering::Greater),
            tighter(upper, other_upper, Ordering::Less),
        ) {
            (Included(low) | Excluded(low), Included(high) | Excluded(high))
                if low.compare(high) != Some(Ordering::Less) =>
            {
                if low == high {
                    Self::Equal(low)
                } else {
                    self
                }
            }
            (lower, upper) => Self::Range(lower, upper),
        }
    }

    /// Checks the type and length of each operand, and returns the size of the largest.
    fn validate(self, key: &KeyAttribute, is_sort_key: bool) -> Result<usize> {
        let operands = match self {
            Self::Equal(value) | Self::BeginsWith(value) => [Included(value), Unbounded],
            Self::Range(lower, upper) => [lower, upper],
        };
        let mut bytes = 0;
        for operand in operands {
            let (Included(value) | Excluded(value)) = operand else { continue };
            if value.type_name() != key.type_name {
                return Err(error::key_condition_type());
            }
            check_key_length(key, value, is_sort_key)?;
            bytes = value.size().max(bytes);
        }
        Ok(bytes)
    }

    /// Encodes the predicate as a prefix, an inclusive start and an exclusive end. `successor`
    /// returns the next greater key.
    fn bounds<T>(self, encode: impl Fn(&Value) -> T, successor: impl Fn(T) -> T) -> [Option<T>; 3] {
        let (lower, upper) = match self {
            Self::BeginsWith(prefix) => return [Some(encode(prefix)), None, None],
            Self::Equal(value) => (Included(value), Included(value)),
            Self::Range(lower, upper) => (lower, upper),
        };
        let encode_bound = |bound: Bound<&Value>, is_upper: bool| match (bound, is_upper) {
            (Unbounded, _) => None,
            (Included(value), false) | (Excluded(value), true) => Some(encode(value)),
            (Included(value), true) | (Excluded(value), false) => Some(successor(encode(value))),
        };
        [None, encode_bound(lower, false), encode_bound(upper, true)]
    }
}

impl<'v> KeyCondition<'v> {
    /// Validates predicates, given in any order, against the key schema and combines them.
    pub fn new(
        mut predicates: Vec<(&str, KeyPredicate<'v>)>,
        keys: &IndexKeySchema,
    ) -> Result<Self> {
        let mut take_predicates = |attributes: &[KeyAttribute], is_sort_key: bool| {
            let (mut taken, mut bytes) = (Vec::new(), 0);
            for key in attributes {
                if is_sort_key && predicates.is_empty() {
                    break;
                }
                let position = predicates.iter().position(|(name, _)| *name == key.name);
                let position = position.ok_or_else(|| error::key_condition_missing(&key.name))?;
                let (_, predicate) = predicates.remove(position);
                bytes += predicate.validate(key, is_sort_key)?;
                taken.push(predicate);
            }
            if bytes <= MAX_KEY_BYTES[usize::from(is_sort_key)] {
                Ok(taken)
            } else if is_sort_key {
                Err(error::sort_key_too_long())
            } else {
                Err(error::partition_key_too_long())
            }
        };
        let partition = take_predicates(&keys.partition, false)?;
        let mut sort = take_predicates(&keys.sort, true)?;
        let last_predicate = sort.pop().unwrap_or(KeyPredicate::Range(Unbounded, Unbounded));
        let equal_values =
            |predicates: Vec<KeyPredicate<'v>>, attributes: &[KeyAttribute], key_type| {
                let values = predicates.into_iter().zip(attributes).map(|(predicate, key)| {
                    predicate.equal_value().ok_or_else(|| {
                        if keys.is_multi_attribute() {
                            error::key_needs_equality(key_type, &key.name)
                        } else {
                            error::key_condition_unsupported()
                        }
                    })
                });
                values.collect::<Result<Vec<_>>>()
            };
        let partition_key = equal_values(partition, &keys.partition, "HASH")?;
        let leading_sort_values = equal_values(sort, &keys.sort, "RANGE")?;
        if !predicates.is_empty() {
            return Err(error::key_condition_unsupported());
        }
        Ok(KeyCondition { partition_key, leading_sort_values, last_predicate })
    }

    /// Returns whether an item of the condition's partition has a matching sort key.
    pub fn matches_sort_key(&self, item: &Attributes, keys: &IndexKeySchema) -> bool {
        let leading = self.leading_sort_values.iter().map(|value| KeyPredicate::Equal(value));
        let mut predicates = leading.chain([self.last_predicate]).zip(&keys.sort);
        predicates.all(|(predicate, key)| {
            key.value_in(item).is_some_and(|value| predicate.matches(value))
        })
    }

    /// Returns the stored partition key, for a query on a table or a local index.
    pub fn table_partition_key(&self) -> Vec<u8> {
        encode_partition_key(self.partition_key[0])
    }

    /// Returns the range of stored sort keys, for a query on a table.
    pub fn sort_key_bounds(&self) -> SortKeyBounds {
        let [prefix, start, end] = self.last_predicate.sort_key_bounds();
        SortKeyBounds { prefix: prefix.unwrap_or_default(), start, end }
    }

    /// Returns the range of index entries, for a query on `index`.
    pub fn index_lookup(&self, index: &Index) -> IndexLookup {
        let encode = |value: &Value| {
            IndexedValue::from_attribute(value).expect("operands are validated key values")
        };
        let encode_all = |values: &[&Value]| values.iter().copied().map(encode).collect::<Vec<_>>();
        let [mut prefix, mut start, mut end] =
            self.last_predicate.bounds(encode, |value| value.successor());
        if index.keys.sort.len() > 1 {
            // Express `begins_with` as a range, because a tuple prefix matches only entire values.
            if let Some(prefix) = prefix {
                (end, start) = (Some(prefix.prefix_end()), Some(prefix));
            }
            let leading = encode_all(&self.leading_sort_values);
            let append = |last: IndexedValue| IndexedValue::tuple(leading.iter().chain([&last]));
            (start, end) = (start.map(append), end.map(append));
            prefix = Some(IndexedValue::tuple(&leading));
        }
        let value = (!index.is_local)
            .then(|| IndexedValue::from_components(encode_all(&self.partition_key)));
        IndexLookup { partition_key: self.table_partition_key(), value, prefix, start, end }
    }
}
