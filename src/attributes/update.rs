//! Evaluates update expressions.
//!
//! Guarantees: all actions read the item as it was before the update, so `SET a = b, b = a` swaps,
//! and list indexes refer to the old list. Memory use stays close to the maximum item size.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::nesting::nested;
use crate::path::Path;
use crate::value::MAX_LEVELS;
use crate::{Attributes, Fault, MAX_ITEM_BYTES, Value, size_of_item};

/// The right-hand side of a `SET` action.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Term {
    Path(Path),
    Value(Value),
    /// `if_not_exists()`: the value at the path, or the default if there is none.
    IfMissing(Path, #[serde(deserialize_with = "nested")] Box<Term>),
    /// `list_append()`: the concatenation of two lists.
    Append(
        #[serde(deserialize_with = "nested")] Box<Term>,
        #[serde(deserialize_with = "nested")] Box<Term>,
    ),
    Plus(
        #[serde(deserialize_with = "nested")] Box<Term>,
        #[serde(deserialize_with = "nested")] Box<Term>,
    ),
    Minus(
        #[serde(deserialize_with = "nested")] Box<Term>,
        #[serde(deserialize_with = "nested")] Box<Term>,
    ),
}

/// The action that an update applies to one path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    Set(Term),
    Remove,
    /// `ADD`: increments a number or adds elements to a set.
    Add(Value),
    /// `DELETE`: removes elements from a set.
    Delete(Value),
}

/// An update expression: actions on non-overlapping paths.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Update(pub Vec<(Path, Change)>);

impl Term {
    fn size(&self) -> usize {
        match self {
            Term::Path(_) => 0,
            Term::Value(value) => value.size(),
            Term::IfMissing(_, other) => other.size(),
            Term::Append(one, other) | Term::Plus(one, other) | Term::Minus(one, other) => {
                one.size() + other.size()
            }
        }
    }

    fn of(&self, item: &Attributes) -> Result<Value, Fault> {
        let (one, other) = match self {
            Term::Path(path) => return path.get(item).cloned().ok_or(Fault::MissingOperand),
            Term::Value(value) => return Ok(value.clone()),
            Term::IfMissing(path, other) => {
                return path.get(item).cloned().map_or_else(|| other.of(item), Ok);
            }
            Term::Append(one, other) | Term::Plus(one, other) | Term::Minus(one, other) => {
                (one.of(item)?, other.of(item)?)
            }
        };
        match (self, one, other) {
            (Term::Append(..), Value::List(mut one), Value::List(other)) => {
                one.extend(other);
                let list = Some(Value::List(one)).filter(|list| list.size() <= MAX_ITEM_BYTES);
                list.ok_or(Fault::GrewTooLarge)
            }
            (Term::Plus(..), Value::Number(one), Value::Number(other)) => {
                one.plus(&other).map(Value::Number)
            }
            (Term::Minus(..), Value::Number(one), Value::Number(other)) => {
                one.plus(&other.negated()).map(Value::Number)
            }
            _ => Err(Fault::WrongOperand),
        }
    }
}

impl Change {
    /// Returns the value at `path` after this action, or `None` if it is removed.
    fn leaves(&self, path: &Path, item: &Attributes) -> Result<Option<Value>, Fault> {
        fn without<T: Ord + Clone>(all: &BTreeSet<T>, gone: &BTreeSet<T>) -> Option<BTreeSet<T>> {
            Some(all - gone).filter(|left| !left.is_empty())
        }
        use Value::{Binaries, Number, Numbers, Strings};
        Ok(match (self, path.get(item)) {
            (Change::Set(term), _) => Some(term.of(item)?),
            (Change::Remove, _) | (Change::Delete(_), None) => None,
            (Change::Add(value), None) => Some(value.clone()),
            (Change::Add(Number(more)), Some(Number(old))) => Some(Number(old.plus(more)?)),
            (Change::Add(Strings(more)), Some(Strings(old))) => Some(Strings(old | more)),
            (Change::Add(Numbers(more)), Some(Numbers(old))) => Some(Numbers(old | more)),
            (Change::Add(Binaries(more)), Some(Binaries(old))) => Some(Binaries(old | more)),
            (Change::Delete(Strings(gone)), Some(Strings(old))) => without(old, gone).map(Strings),
            (Change::Delete(Numbers(gone)), Some(Numbers(old))) => without(old, gone).map(Numbers),
            (Change::Delete(Binaries(gone)), Some(Binaries(old))) => {
                without(old, gone).map(Binaries)
            }
            _ => return Err(Fault::WrongOperand),
        })
    }
}

impl Update {
    /// Returns the total size of the literal values in the update, in bytes.
    pub fn size(&self) -> usize {
        let sizes = self.0.iter().map(|(_, change)| match change {
            Change::Set(term) => term.size(),
            Change::Remove => 0,
            Change::Add(value) | Change::Delete(value) => value.size(),
        });
        sizes.sum()
    }

    /// Applies the update to `old` and returns the new item.
    pub fn apply(&self, old: &Attributes) -> Result<Attributes, Fault> {
        let mut changes: Vec<&(Path, Change)> = self.0.iter().collect();
        changes.sort_unstable_by_key(|(path, _)| path);
        let (mut new, mut gone, mut bytes) = (old.clone(), Vec::new(), 0);
        for (path, change) in changes {
            let Some(value) = change.leaves(path, old)? else {
                gone.extend(path.get(old).map(|_| path));
                continue;
            };
            bytes += value.size();
            if bytes > MAX_ITEM_BYTES {
                return Err(Fault::GrewTooLarge);
            }
            if path.steps.len() + value.levels() > MAX_LEVELS {
                return Err(Fault::TooDeep);
            }
            path.set(&mut new, Some(value)).ok_or(Fault::NoSuchPlace)?;
        }
        // Remove in reverse order, so that the remaining list indexes stay valid.
        for path in gone.into_iter().rev() {
            path.set(&mut new, None);
        }
        match size_of_item(&new) {
            0..=MAX_ITEM_BYTES => Ok(new),
            _ => Err(Fault::GrewTooLarge),
        }
    }
}
