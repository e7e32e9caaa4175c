//! What an update makes of an item.
//!
//! Promises: all parts read the item as it was before, so `SET a = b, b = a` swaps, and places in lists are
//! those of the old list; no update holds much more in memory than an item may have.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::nesting::nested;
use crate::path::Path;
use crate::value::MAX_LEVELS;
use crate::{Attributes, Fault, MAX_ITEM_BYTES, Value, size_of_item};

/// What an attribute is set to.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Term {
    Path(Path),
    Value(Value),
    /// What is at the path, or else this.
    IfMissing(Path, #[serde(deserialize_with = "nested")] Box<Term>),
    /// Two lists in a row.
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

/// What happens at one place.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    Set(Term),
    Remove,
    /// Adds a number, or the members of a set.
    Add(Value),
    /// Takes the members of a set away.
    Delete(Value),
}

/// Changes at places of which none lies within another.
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
    /// What is at the place afterwards.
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
    /// How many bytes the values have that it brings along.
    pub fn size(&self) -> usize {
        let sizes = self.0.iter().map(|(_, change)| match change {
            Change::Set(term) => term.size(),
            Change::Remove => 0,
            Change::Add(value) | Change::Delete(value) => value.size(),
        });
        sizes.sum()
    }

    /// The item after it.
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
        // From the end, so that no element moves before its turn.
        for path in gone.into_iter().rev() {
            path.set(&mut new, None);
        }
        match size_of_item(&new) {
            0..=MAX_ITEM_BYTES => Ok(new),
            _ => Err(Fault::GrewTooLarge),
        }
    }
}
