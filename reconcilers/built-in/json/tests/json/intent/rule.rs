//! The rule: a successful write is applied as its author meant it, or the item lists a conflict. It changes
//! nothing that its author left alone.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::actions::{ARRAYS, Action, Author, Identity, STATUSES};

/// An accepted write.
pub struct Accepted {
    pub actions: Vec<Action>,
    /// The client's copy afterwards.
    pub document: Value,
}

/// The result of concurrent writes to one version.
pub struct Outcome<'o> {
    pub author: &'o Author,
    pub base: &'o Value,
    pub writes: &'o [Accepted],
    pub document: &'o Value,
    pub conflicts: &'o Value,
}

type Verdict = Result<(), String>;

fn ensure(holds: bool, violation: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(violation()) }
}

impl Outcome<'_> {
    fn actions(&self) -> impl Iterator<Item = &Action> {
        self.writes.iter().flat_map(|write| &write.actions)
    }

    fn conflicts_in(&self, field: &str) -> impl Iterator<Item = &Value> {
        let is_inside = move |conflict: &&Value| {
            conflict["path"].as_str().unwrap().split('/').nth(1) == Some(field)
        };
        self.conflicts.as_array().unwrap().iter().filter(is_inside)
    }

    fn has_conflict(&self, field: &str) -> bool {
        self.conflicts_in(field).next().is_some()
    }

    /// Returns whether a conflict shows this text, so that a user can still choose it.
    fn lists(&self, field: &str, text: &str) -> bool {
        self.conflicts_in(field).any(|conflict| conflict["values"].to_string().contains(text))
    }

    /// Returns whether a conflict names the element at `index`, or lists a version of it. Only that excuses it.
    /// If clients number rows that nothing identifies, a save replaces them all as one block.
    fn is_contested(&self, array: &str, index: Option<usize>, identity: &Identity) -> bool {
        let schema = &self.author.schema;
        let is_one_block = array == "rows" && schema.has_positions && !schema.identifies_rows();
        self.conflicts_in(array).any(|conflict| {
            let path = Vec::from_iter(conflict["path"].as_str().unwrap().split('/'));
            let is_here = conflict["removed"] != 0 && path[2].parse().ok() == index;
            let mut values = conflict["values"].as_array().unwrap().iter();
            is_one_block
                || path.len() == 3 && is_here
                || values
                    .any(|it| path.len() == 3 && self.author.identity(it).as_ref() == Ok(identity))
        })
    }

    /// Returns the first violation of the rule.
    pub fn check(&self) -> Verdict {
        ["name", "email", "phone", "at"]
            .into_iter()
            .try_for_each(|field| self.check_field(field))?;
        self.check_merged_fields()?;
        self.check_text()?;
        ARRAYS.into_iter().try_for_each(|array| self.check_array(array))
    }

    fn is_unset(&self, field: &str) -> bool {
        self.actions().any(|action| matches!(action, Action::Unset(name) if *name == field))
    }

    fn assigned(&self, field: &str) -> Vec<&Value> {
        let values = self.actions().filter_map(|action| match action {
            Action::Set(name, value) if *name == field => Some(value),
            _ => None,
        });
        values.collect()
    }

    fn check_field(&self, field: &str) -> Verdict {
        let (actual, values) = (&self.document[field], self.assigned(field));
        let is_unset = self.is_unset(field);
        if values.is_empty() {
            let expected = if is_unset { &Value::Null } else { &self.base[field] };
            return ensure(actual == expected, || format!("no client has set {field} to {actual}"));
        }
        ensure(values.contains(&actual) || is_unset, || {
            format!("{field} has lost an edit to {actual}")
        })?;
        let is_kept = |value: &&Value| *value == actual || self.lists(field, &value.to_string());
        let is_silent = is_unset && !actual.is_null() && !self.has_conflict(field);
        ensure(values.iter().all(is_kept) && !is_silent, || format!("{field} has lost a write"))
    }

    /// Checks the fields whose policies merge all changes.
    fn check_merged_fields(&self) -> Verdict {
        let (mut expected, mut has_added) = (self.base.clone(), false);
        for action in self.actions() {
            match action {
                Action::AddCoins(amount) => {
                    expected["coins"] = json!(expected["coins"].as_i64().unwrap_or(0) + amount);
                    has_added = true;
                }
                Action::Rate => expected["ratings"].as_array_mut().unwrap().push(json!(5)),
                Action::AddTag(tag) => expected["tags"].as_array_mut().unwrap().push(json!(tag)),
                Action::RemoveTag(tag) => {
                    expected["tags"].as_array_mut().unwrap().retain(|other| other != tag)
                }
                _ => {}
            }
        }
        expected["tags"].as_array_mut().unwrap().sort_by_key(Value::to_string);
        if self.is_unset("coins") && !self.has_conflict("coins") {
            expected["coins"] = Value::Null;
            ensure(!has_added, || "coins were removed and changed without a conflict".into())?;
        }
        let number = |value: &&Value| value.as_i64();
        let best = self.assigned("best").into_iter().max_by_key(number);
        let low = self.assigned("low").into_iter().min_by_key(number);
        let statuses = self.assigned("status").into_iter().chain([&self.base["status"]]);
        let status = statuses.max_by_key(|value| STATUSES.iter().position(|other| value == other));
        for (field, value) in [("best", best), ("low", low), ("status", status)] {
            expected[field] = value.unwrap_or(&self.base[field]).clone();
        }
        ["best", "coins", "low", "ratings", "status", "tags"].into_iter().try_for_each(|field| {
            let (actual, expected) = (&self.document[field], &expected[field]);
            ensure(actual == expected, || format!("{field} is {actual} instead of {expected}"))
        })
    }

    fn check_text(&self) -> Verdict {
        let appended = Vec::from_iter(self.actions().filter_map(|action| match action {
            Action::AppendWord(word) => Some(&word[..]),
            _ => None,
        }));
        if appended.is_empty() {
            return self.check_field("bio");
        }
        let words = |document: &Value| -> Vec<String> {
            let text = document["bio"].as_str().unwrap_or_default();
            text.split_whitespace().map(str::to_owned).collect()
        };
        let (mut actual, mut expected) = (words(self.document), words(self.base));
        // After a removal, the history may have too little of the text to merge two changes of it.
        let is_listed = |word: &str| self.is_unset("bio") && self.lists("bio", word);
        let applied =
            appended.iter().filter(|word| actual.iter().any(|it| it == *word) || !is_listed(word));
        expected.extend(applied.map(|word| word.to_string()));
        actual.sort();
        expected.sort();
        ensure(actual == expected, || format!("the text is {actual:?} instead of {expected:?}"))?;
        ensure(!self.is_unset("bio") || self.has_conflict("bio"), || {
            "a text was not removed".into()
        })
    }

    fn elements<'v>(&self, array: &'v Value) -> Result<Vec<(Identity, &'v Value)>, String> {
        let elements = array.as_array().ok_or("an array is missing")?.iter();
        elements.map(|element| Ok((self.author.identity(element)?, element))).collect()
    }

    fn check_array(&self, array: &str) -> Verdict {
        let elements = self.elements(&self.document[array])?;
        let actual = BTreeMap::from_iter(elements.iter().cloned());
        let is_contested = |identity: &Identity| {
            let index = elements.iter().position(|(other, _)| other == identity);
            self.is_contested(array, index, identity)
        };
        for conflict in self.conflicts_in(array) {
            ensure(conflict["path"] != format!("/{array}"), || {
                format!("{conflict} names no element")
            })?;
        }
        let count = |identity| elements.iter().filter(|(other, _)| other == identity).count();
        ensure(actual.keys().all(|it| count(it) == 1 || is_contested(it)), || {
            format!("{array} has an element twice")
        })?;
        let base = self.elements(&self.base[array])?;
        let is_removed = |identity: &Identity| {
            self.actions().any(|action| {
                matches!(action, Action::Remove(_, old) | Action::Replace { old, .. } if old == identity)
            })
        };
        let is_moved = |identity: &Identity| {
            self.actions().any(|action| matches!(action, Action::Move(moved) if moved == identity))
        };
        for (identity, old) in &base {
            match actual.get(identity) {
                Some(_) if is_removed(identity) && !is_contested(identity) => {
                    return Err(format!("the removed element {identity} is back"));
                }
                Some(new) => self.check_row(identity, old, new, is_contested(identity))?,
                None if is_removed(identity) => {}
                None if self.lists(array, identity) || is_contested(identity) => {}
                None => return Err(format!("the element {identity} is lost")),
            }
        }
        for action in self.actions() {
            let (token, is_applied) = match action {
                Action::Insert(name, new) | Action::Replace { array: name, new, .. }
                    if *name == array =>
                {
                    (new, actual.contains_key(new))
                }
                Action::Edit(identity, field, token) if array == "rows" => {
                    (token, actual.get(identity).is_some_and(|row| row[field] == *token))
                }
                _ => continue,
            };
            ensure(is_applied || self.lists(array, token), || format!("{action:?} is lost"))?;
        }
        let are_all_replacements = self.actions().all(|action| {
            !matches!(action, Action::Insert(name, _) | Action::Remove(name, _) if *name == array)
        });
        let has_keys = array == "rows" && self.author.schema.key.is_some();
        let is_longer = are_all_replacements && !has_keys && elements.len() != base.len();
        ensure(!is_longer, || format!("replacements have changed the length of {array}"))?;

        // A swap of neighbours does not say which of them has moved, so moves excuse a different order.
        let has_moves = base.iter().any(|(identity, _)| is_moved(identity));
        let changes_array = |write: &&Accepted| write.document[array] != self.base[array];
        let writers = Vec::from_iter(self.writes.iter().filter(changes_array));
        for write in writers.iter().filter(|_| writers.len() == 1 || !has_moves) {
            let saved = self.elements(&write.document[array])?;
            let common = |one: &[(Identity, &Value)], other: &[(Identity, &Value)]| {
                let identities =
                    one.iter().map(|(identity, _)| identity.clone()).filter(|it| !is_contested(it));
                Vec::from_iter(identities.filter(|id| other.iter().any(|(other, _)| other == id)))
            };
            let keeps_order = common(&saved, &elements) == common(&elements, &saved);
            ensure(keeps_order, || format!("{array} has changed its order"))?;
        }
        Ok(())
    }

    /// Checks that a row has only the values that were written to it.
    fn check_row(
        &self,
        identity: &Identity,
        old: &Value,
        new: &Value,
        is_contested: bool,
    ) -> Verdict {
        let mut stock = old["stock"].as_i64();
        for action in self.actions() {
            if let Action::AddStock(row, amount) = action
                && row == identity
            {
                stock = Some(stock.unwrap_or(0) + amount);
            }
        }
        // Equal values are one value if their policy is `whole`.
        let is_summed = new["stock"].as_i64() == stock || self.author.schema.has_whole_rows;
        ensure(is_summed || is_contested, || format!("the stock of {new} is not {stock:?}"))?;
        [self.author.schema.label, "note", "role"].into_iter().try_for_each(|field| {
            let is_written = self.actions().any(|action| {
                matches!(action, Action::Edit(row, name, token)
                    if row == identity && *name == field && new[field] == *token)
            });
            ensure(new[field] == old[field] || is_written, || {
                format!("no client has written {new}")
            })
        })
    }
}
