//! Lets a read-modify-write keep the stored fields that the caller's type lacks ("unknown fields").
//!
//! It compares the stored JSON, the one that the caller's type writes if it is left alone, and the new
//! one, and applies the difference between the last two to the first. An object's member is identified
//! by its name, and an array's element by its whole value. Any other match would be a guess.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::json::{elements, members};
use crate::stored_numbers::Version;

/// The new value does not show which of its objects some unknown fields belong to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct UnclearOwner;

/// Returns the stored JSON with the changes that lead from `version.seen` to `new`.
pub(crate) fn apply_changes(version: Version<'_>, new: &str) -> Result<String, UnclearOwner> {
    let mut changes = Changes::default();
    let merged = changes.merge(version, new)?;
    let may_be_edited = changes.has_removed_unknown && changes.has_added_object;
    let may_be_moved = !changes.old_objects.is_disjoint(&changes.new_objects);
    if may_be_edited || may_be_moved { Err(UnclearOwner) } else { Ok(merged) }
}

/// Returns whether the stored value has a field that the caller's type lacks, at any depth.
pub(crate) fn has_unknown_fields(version: Version<'_>) -> bool {
    if version.stored == version.seen {
        return false;
    }
    let seen = members(version.seen);
    let stored = elements(version.stored);
    members(version.stored).keys().any(|name| !seen.contains_key(name))
        // A set has dropped objects that differ only in such fields.
        || stored.iter().skip(elements(version.seen).len()).any(|element| has_object(element))
        || version.parts().any(has_unknown_fields)
}

/// Returns whether a value is or contains an object.
fn has_object(json: &str) -> bool {
    json.starts_with('{') || elements(json).into_iter().any(has_object)
}

/// Returns whether both texts have the same values wherever both have one. If not, the caller's type
/// may have reordered the array that they are in, as a set does.
fn is_same_value(version: Version<'_>) -> bool {
    let Version { stored, seen } = version;
    let parse = |json| serde_json::from_str::<Value>(json).ok();
    match (stored.as_bytes().first(), seen.as_bytes().first()) {
        _ if stored == seen => true,
        (Some(b'{'), Some(b'{')) | (Some(b'['), Some(b'[')) => version.parts().all(is_same_value),
        _ => version.is_float() || parse(stored) == parse(seen),
    }
}

/// What a merge has found that could mean that an object has changed its place.
#[derive(Default)]
struct Changes<'a> {
    has_removed_unknown: bool,
    has_added_object: bool,
    /// The removed or edited objects that have unknown fields, as the caller received them.
    old_objects: BTreeSet<&'a str>,
    /// The new value of each edited object.
    new_objects: BTreeSet<&'a str>,
}

impl<'a> Changes<'a> {
    fn merge(&mut self, version: Version<'a>, new: &'a str) -> Result<String, UnclearOwner> {
        if version.seen == new {
            return Ok(version.stored.to_owned());
        }
        let all_start_with =
            |start| [version.stored, version.seen, new].iter().all(|json| json.starts_with(start));
        if all_start_with('{') {
            self.merge_object(version, new)
        } else if all_start_with('[') {
            self.merge_array(version, new)
        } else {
            self.remove(version);
            Ok(self.add(new).to_owned())
        }
    }

    fn remove(&mut self, version: Version<'a>) {
        if has_unknown_fields(version) {
            self.has_removed_unknown = true;
            self.old_objects.insert(version.seen);
            version.parts().for_each(|part| self.remove(part));
        }
    }

    fn add(&mut self, new: &'a str) -> &'a str {
        self.has_added_object |= has_object(new);
        new
    }

    /// Merges an object. Its members keep their stored order, and new ones follow.
    fn merge_object(&mut self, version: Version<'a>, new: &'a str) -> Result<String, UnclearOwner> {
        if has_unknown_fields(version) {
            self.old_objects.insert(version.seen);
        }
        self.new_objects.insert(new);
        let (seen_members, mut new_members) = (members(version.seen), members(new));
        let mut merged = Vec::new();
        for (name, stored) in in_order(members(version.stored)) {
            let value = match (seen_members.get(&name), new_members.remove(&name)) {
                (None, None) => stored.to_owned(),
                (Some(seen), None) => {
                    self.remove(Version { stored, seen });
                    continue;
                }
                (Some(seen), Some(new)) => self.merge(Version { stored, seen }, new)?,
                // The type has omitted the member because it was empty.
                (None, Some(new)) if stored.starts_with('{') && new.starts_with('{') => {
                    self.merge(Version { stored, seen: "{}" }, new)?
                }
                (None, Some(new)) => self.add(new).to_owned(),
            };
            merged.push(format!("{}:{value}", Value::String(name)));
        }
        for (name, new) in in_order(new_members) {
            // A default that the caller has left alone is not a change.
            if seen_members.get(&name) != Some(&new) {
                merged.push(format!("{}:{}", Value::String(name), self.add(new)));
            }
        }
        Ok(format!("{{{}}}", merged.join(",")))
    }

    /// Merges an array. Each unchanged element keeps its stored text, wherever it has moved.
    fn merge_array(&mut self, version: Version<'a>, new: &'a str) -> Result<String, UnclearOwner> {
        let (mut old, new) = (version.elements(), elements(new));
        let is_aligned = old.len() == elements(version.stored).len()
            && old.iter().all(|element| is_same_value(*element));
        if !is_aligned {
            if has_unknown_fields(version) && !new.is_empty() {
                return Err(UnclearOwner);
            }
            self.remove(version);
            old.retain(|element| is_same_value(*element));
        }
        let has_only_grown =
            old.len() <= new.len() && old.iter().zip(&new).all(|(old, new)| old.seen == *new);
        if has_only_grown {
            let added = new[old.len()..].iter().map(|element| self.add(element));
            let merged = Vec::from_iter(old.iter().map(|element| element.stored).chain(added));
            return Ok(format!("[{}]", merged.join(",")));
        }

        let mut look_alikes = BTreeMap::<&str, (Vec<Version<'a>>, usize)>::new();
        for element in old.into_iter().rev() {
            look_alikes.entry(element.seen).or_default().0.push(element);
        }
        for element in &new {
            look_alikes.entry(element).or_default().1 += 1;
        }
        for (old, new_count) in look_alikes.values().filter(|(_, new_count)| *new_count > 0) {
            let is_clear =
                *new_count <= old.len() && old.iter().all(|it| it.stored == old[0].stored);
            if !is_clear && old.iter().copied().any(has_unknown_fields) {
                return Err(UnclearOwner);
            }
        }
        let merged = Vec::from_iter(new.into_iter().map(|element| {
            let old = look_alikes.get_mut(element).and_then(|(old, _)| old.pop());
            old.map_or_else(|| self.add(element), |old| old.stored)
        }));
        look_alikes.into_values().flat_map(|(old, _)| old).for_each(|old| self.remove(old));
        Ok(format!("[{}]", merged.join(",")))
    }
}

/// Returns the members of one object in the order of its text, of which each value is a slice.
fn in_order(members: BTreeMap<String, &str>) -> Vec<(String, &str)> {
    let mut members = Vec::from_iter(members);
    members.sort_by_key(|(_, value)| value.as_ptr());
    members
}
