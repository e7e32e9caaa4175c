//! Lets a read-modify-write put back the digits of numbers that it has read as floats.
//!
//! It compares three JSON texts: the stored one, the one that the caller's type writes if it is left
//! alone, and the new one. Where the last two have the same float, the stored digits are written.

use std::collections::{BTreeMap, BTreeSet};

use crate::json::{elements, members};

/// A stored JSON value, and what the caller's type writes for it.
#[derive(Clone, Copy)]
pub(crate) struct Version<'a> {
    pub stored: &'a str,
    pub seen: &'a str,
}

/// The stored value at the place of a part of the new one.
#[derive(Clone, Copy)]
struct Counterpart<'a> {
    version: Version<'a>,
    /// False inside an array element that may have taken another's place.
    is_certain: bool,
}

/// Two stored numbers that are the same float, and either of which a new one could stand for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Ambiguous<'a>(pub &'a str, pub &'a str);

/// Returns the JSON text `new` with the stored digits of each float that is unchanged.
pub(crate) fn restore<'a>(new: &'a str, versions: &[Version<'a>]) -> Result<String, Ambiguous<'a>> {
    if !versions.iter().any(Version::has_respelled_float) {
        return Ok(new.to_owned());
    }
    let mut restorer = Restorer::default();
    versions.iter().for_each(|version| restorer.collect(*version));
    restorer.count(new);
    versions.iter().for_each(|version| _ = restorer.collect_containers(*version));
    let counterpart = match *versions {
        [version] => Some(Counterpart { version, is_certain: true }),
        _ => None,
    };
    restorer.visit(new, counterpart)?;
    // Each replaced number is a slice of `new`.
    restorer.replacements.sort_by_key(|(number, _)| number.as_ptr());
    let (mut restored, mut copied) = (String::with_capacity(new.len()), 0);
    for (number, stored) in restorer.replacements {
        let start = number.as_ptr().addr() - new.as_ptr().addr();
        restored.extend([&new[copied..start], stored]);
        copied = start + number.len();
    }
    Ok(restored + &new[copied..])
}

/// Returns the digits of a JSON number without its leading and trailing zeros.
fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_owned()
}

impl<'a> Version<'a> {
    /// Returns whether `seen` is the stored number as an `f64` or an `f32`. Integers are exact.
    pub fn is_float(&self) -> bool {
        let narrowed = |number: &str| number.parse::<f64>().ok().map(|float| float as f32);
        self.seen.contains(['.', 'e'])
            && narrowed(self.seen).is_some_and(|seen| narrowed(self.stored) == Some(seen))
    }

    /// Returns whether the caller's type writes any stored float with other digits.
    fn has_respelled_float(&self) -> bool {
        self.stored != self.seen
            && (self.is_float() || self.parts().any(|part| part.has_respelled_float()))
    }

    fn members(&self) -> BTreeMap<String, Self> {
        let stored = members(self.stored);
        let pair = |(name, seen)| {
            let version = Version { stored: stored.get(&name)?, seen };
            Some((name, version))
        };
        members(self.seen).into_iter().filter_map(pair).collect()
    }

    /// Pairs the members by name, and the elements by position.
    pub fn parts(&self) -> impl Iterator<Item = Self> + use<'a> {
        self.members().into_values().chain(self.elements())
    }

    /// Pairs the elements by position.
    pub fn elements(&self) -> Vec<Self> {
        let pairs = elements(self.stored).into_iter().zip(elements(self.seen));
        pairs.map(|(stored, seen)| Version { stored, seen }).collect()
    }
}

/// What one float stands for.
#[derive(Default)]
struct Float<'a> {
    /// The distinct stored numbers, by their digits.
    originals: BTreeMap<String, &'a str>,
    /// How many more times the new value has it than the stored ones.
    growth: isize,
}

#[derive(Default)]
struct Restorer<'a> {
    floats: BTreeMap<&'a str, Float<'a>>,
    /// The objects and arrays that have an ambiguous float, by the text that the caller's type writes.
    /// `None` marks a text that several distinct ones share.
    containers: BTreeMap<&'a str, Option<Version<'a>>>,
    /// The numbers of the new text to replace, each with the stored one.
    replacements: Vec<(&'a str, &'a str)>,
}

impl<'a> Restorer<'a> {
    fn collect(&mut self, version: Version<'a>) {
        if version.is_float() {
            let float = self.floats.entry(version.seen).or_default();
            float.originals.insert(significant_digits(version.stored), version.stored);
            float.growth -= 1;
        }
        version.parts().for_each(|part| self.collect(part));
    }

    /// Counts the stored floats in a part of the new value.
    fn count(&mut self, new: &str) {
        if let Some(float) = self.floats.get_mut(new) {
            float.growth += 1;
        }
        members(new).into_values().chain(elements(new)).for_each(|part| self.count(part));
    }

    /// Returns whether the value is or has an ambiguous float.
    fn collect_containers(&mut self, version: Version<'a>) -> bool {
        let has_ambiguous =
            version.parts().filter(|part| self.collect_containers(*part)).count() > 0;
        if has_ambiguous {
            let entry = self.containers.entry(version.seen).or_insert(Some(version));
            entry.take_if(|other| other.stored != version.stored);
        }
        has_ambiguous
            || self.floats.get(version.seen).is_some_and(|float| float.originals.len() > 1)
    }

    /// Restores every float of a part of the new value that is known to be the stored `version`.
    fn restore_all(&mut self, new: &'a str, version: Version<'a>) {
        if version.is_float() {
            self.replacements.push((new, version.stored));
        }
        let (new_members, new_elements) = (members(new), elements(new));
        let members = version.members().into_iter().map(|(name, old)| (new_members[&name], old));
        let elements = new_elements.into_iter().zip(version.elements());
        members.chain(elements).for_each(|(new, old)| self.restore_all(new, old));
    }

    fn visit(&mut self, new: &'a str, old: Option<Counterpart<'a>>) -> Result<(), Ambiguous<'a>> {
        if let Some(&Some(unchanged)) = self.containers.get(new) {
            self.restore_all(new, unchanged);
            return Ok(());
        }
        if new.starts_with('{') {
            let old_members = old.map(|old| old.version.members()).unwrap_or_default();
            return members(new).into_iter().try_for_each(|(name, member)| {
                let pair = old.zip(old_members.get(&name).copied());
                self.visit(member, pair.map(|(old, version)| Counterpart { version, ..old }))
            });
        }
        if new.starts_with('[') {
            let new_elements = elements(new);
            let pairs = old.map(|old| pair_elements(&new_elements, old)).unwrap_or_default();
            return new_elements.into_iter().enumerate().try_for_each(|(index, element)| {
                self.visit(element, pairs.get(index).copied().flatten())
            });
        }
        let Some(float) = self.floats.get(new) else { return Ok(()) };
        let mut originals = float.originals.values().copied();
        let (first, second) =
            (originals.next().expect("a float has an original"), originals.next());
        let in_place = old.filter(|old| old.version.seen == new && old.version.is_float());
        // A further fraction is probably the caller's own, but a further large integer is a copied id.
        let is_moved_or_copied = float.growth <= 0 || !first.contains(['.', 'e', 'E']);
        match (in_place, second) {
            // If one of two equal floats is gone, the other may have taken its place.
            (Some(old), _) if second.is_none() || old.is_certain && float.growth == 0 => {
                self.replacements.push((new, old.version.stored));
            }
            (_, Some(second)) => return Err(Ambiguous(first, second)),
            _ if is_moved_or_copied && significant_digits(first) != significant_digits(new) => {
                self.replacements.push((new, first));
            }
            _ => {}
        }
        Ok(())
    }
}

/// Finds the stored element for each element of a new array. A pair is certain if the array has only
/// grown, if the element is unchanged and has no look-alike, or if no other element was edited.
fn pair_elements<'a>(new: &[&'a str], array: Counterpart<'a>) -> Vec<Option<Counterpart<'a>>> {
    let old = array.version.elements();
    let has_only_grown =
        old.len() <= new.len() && old.iter().zip(new).all(|(old, new)| old.seen == *new);
    // `None` marks a text that several distinct elements share.
    let mut old_by_text = BTreeMap::new();
    for element in &old {
        let entry = old_by_text.entry(element.seen).or_insert(Some(*element));
        entry.take_if(|other| other.stored != element.stored);
    }
    let kept = BTreeSet::from_iter(new.iter().copied());
    let has_one_edit = new.iter().filter(|text| !old_by_text.contains_key(*text)).count() == 1
        && old_by_text.len() == old.len()
        && old.iter().filter(|old| !kept.contains(old.seen)).count() == 1;
    let pair = |(index, text): (usize, &&str)| {
        if let (false, Some(&Some(version))) = (has_only_grown, old_by_text.get(text)) {
            return Some(Counterpart { version, ..array });
        }
        let version = *old.get(index)?;
        let is_the_edit = has_one_edit && !kept.contains(version.seen);
        Some(Counterpart {
            version,
            is_certain: array.is_certain && (has_only_grown || is_the_edit),
        })
    };
    new.iter().enumerate().map(pair).collect()
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Reading {
        level: f32,
        total: f64,
        ids: BTreeSet<u64>,
    }

    fn update(stored: &str, change: fn(&mut Reading)) -> String {
        let mut reading: Reading = serde_json::from_str(stored).expect("a reading");
        let seen = serde_json::to_string(&reading).expect("JSON");
        change(&mut reading);
        let new = serde_json::to_string(&reading).expect("JSON");
        restore(&new, &[Version { stored, seen: &seen }]).expect("no number is ambiguous")
    }

    #[test]
    fn typed_fields_keep_their_digits_unless_they_are_changed() {
        let stored = r#"{"level":0.123456789,"total":0.30000000000000004,"ids":[9007199254740993,9007199254740992]}"#;
        assert_eq!(
            update(stored, |reading| reading.total = 0.3),
            r#"{"level":0.123456789,"total":0.3,"ids":[9007199254740992,9007199254740993]}"#
        );
        assert_eq!(
            update(r#"{"level":1,"total":5,"ids":[]}"#, |reading| reading.level = 5.0),
            r#"{"level":5.0,"total":5,"ids":[]}"#
        );
    }

    #[test]
    fn number_that_could_be_either_of_two_is_an_error() {
        let (first, second) = ("0.10000000000000000001", "0.10000000000000000002");
        let stored = format!("[{first},{second}]");
        let version = Version { stored: &stored, seen: "[0.1,0.1]" };
        assert_eq!(restore("[0.1]", &[version]), Err(Ambiguous(first, second)));
        assert_eq!(restore("[0.1,0.1,2]", &[version]), Ok(format!("[{first},{second},2]")));
    }
}
