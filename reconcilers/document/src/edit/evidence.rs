//! Weighs whether an object or array without a key is an edited version of an old element.
//!
//! Only *distinctive* values count: strings and numbers that no other old element has in the same field.
//! `"name":"Bob"` is one, and `"role":"viewer"` usually is not. The evidence is strong if the distinctive
//! values that an element has kept weigh at least twice as much as those that it has changed, and it has not
//! changed all of its [names](is_name).

use std::collections::{BTreeMap, BTreeSet};

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;

use crate::options::Policy;
use crate::tree::{Container, Key, unquote};
use crate::view::View;

/// The weight of a string, or of any value of a name.
const TEXT_WEIGHT: u32 = 2;
/// The weight of other numbers. They are mostly quantities and positions.
const NUMBER_WEIGHT: u32 = 1;

/// Returns whether a field usually says what an element is.
fn is_name(field: &str) -> bool {
    const NAMES: [&str; 9] =
        ["code", "email", "id", "key", "name", "sku", "slug", "title", "username"];
    NAMES.contains(&field)
        || ["_id", "Id", "_name", "Name"].iter().any(|suffix| field.ends_with(suffix))
}

/// One value inside an element.
#[derive(Clone, Copy)]
struct Fact {
    /// The hash of its path in the element.
    field: u64,
    /// The hash of its value and its path, without its index if the element is an array.
    hash: u64,
    weight: u32,
    /// Whether it is a nested array, whose change says little about the element's identity.
    is_list: bool,
    is_name: bool,
}

/// The old element that has most in common with a new one.
#[derive(Clone, Copy)]
pub struct Match {
    pub old: usize,
    /// The weight of the distinctive values that both have.
    pub shared: u32,
    pub is_strong: bool,
}

/// The facts of an array's old elements.
pub struct Evidence<'e, 'p, 'v> {
    view: &'e mut View<'p, 'v>,
    old: &'p [&'p str],
    /// The hash of each fact and the index of its element, sorted.
    owners: Vec<(u64, usize)>,
}

impl<'e, 'p, 'v> Evidence<'e, 'p, 'v> {
    /// `view` is at the array.
    pub fn new(view: &'e mut View<'p, 'v>, old: &'p [&'p str]) -> Self {
        let mut evidence = Evidence { view, old, owners: Vec::new() };
        for (index, json) in old.iter().enumerate() {
            let facts = evidence.facts(json);
            evidence.owners.extend(facts.into_iter().map(|fact| (fact.hash, index)));
        }
        evidence.owners.sort_unstable();
        evidence
    }

    fn facts(&mut self, element: &'p str) -> Vec<Fact> {
        let mut facts = Vec::new();
        // No policy names this index, so only those for all elements apply.
        self.view.enter(&Key::Id(""), usize::MAX, |view| match Container::of(element) {
            Some(Container::Array) => {
                for (index, json) in text::items(element).enumerate() {
                    let first = facts.len();
                    view.enter(&Key::Id(""), index, |view| collect(view, 1, json, &mut facts));
                    for fact in &mut facts[first..] {
                        fact.field = hash(fact.field, &(index as u64).to_le_bytes());
                    }
                }
            }
            Some(Container::Object) => collect(view, 0, element, &mut facts),
            None => {}
        });
        facts
    }

    /// Returns the old element that has a fact, if exactly one has it.
    fn sole_owner(&self, fact: &Fact) -> Option<usize> {
        let first = self.owners.partition_point(|(hash, _)| *hash < fact.hash);
        let mut owners = self.owners[first..].iter().take_while(|(hash, _)| *hash == fact.hash);
        owners.next().filter(|_| owners.next().is_none()).map(|(_, owner)| *owner)
    }

    /// Returns the weight of the distinctive values of `old` that `new` has kept, or `None` if it has changed
    /// too many for strong evidence.
    fn kept_weight(&mut self, old: usize, new: &'p str) -> Option<u32> {
        let (before, after) = (self.facts(self.old[old]), self.facts(new));
        let hashes = BTreeSet::from_iter(after.iter().map(|fact| fact.hash));
        let by_field = BTreeMap::from_iter(after.iter().map(|fact| (fact.field, fact)));
        let (mut kept, mut changed, mut keeps_name, mut changes_name) = (0, 0, false, false);
        for fact in before.iter().filter(|fact| self.sole_owner(fact).is_some()) {
            if hashes.contains(&fact.hash) {
                kept += fact.weight;
                keeps_name |= fact.is_name;
                continue;
            }
            changes_name |= fact.is_name;
            changed += match by_field.get(&fact.field) {
                _ if fact.is_list => 0,
                // A row of a grid stays the same row if a cell is cleared.
                None if new.starts_with('[') => 0,
                // Another element's value suggests that this is that element.
                Some(other) if self.sole_owner(other).is_some() => 2 * fact.weight,
                _ => fact.weight,
            };
        }
        let is_same_kind = Container::of(self.old[old]) == Container::of(new);
        (is_same_kind && kept >= 2 * changed && (keeps_name || !changes_name)).then_some(kept)
    }

    /// Returns the best match among the old elements that `is_open` accepts, or `None` if none shares a
    /// distinctive value with `new`.
    pub fn best_match(&mut self, new: &'p str, is_open: impl Fn(usize) -> bool) -> Option<Match> {
        let (facts, mut votes) = (self.facts(new), BTreeMap::<usize, u32>::new());
        for fact in &facts {
            self.sole_owner(fact)
                .into_iter()
                .for_each(|old| *votes.entry(old).or_default() += fact.weight);
        }
        let (old, shared) =
            votes.into_iter().filter(|(old, _)| is_open(*old)).max_by_key(|(_, shared)| *shared)?;
        Some(Match { old, shared, is_strong: self.kept_weight(old, new).is_some() })
    }

    /// Returns whether `new`, which is in the place of `old`, is an edit of it. Without distinctive values,
    /// an array must have kept its length, and an object half of its values.
    pub fn is_edit_in_place(&mut self, old: usize, new: &'p str) -> bool {
        match self.kept_weight(old, new) {
            None => false,
            Some(1..) => true,
            Some(0) if new.starts_with('[') => {
                text::items(self.old[old]).count() == text::items(new).count()
            }
            Some(0) => {
                let hashes = BTreeSet::from_iter(self.facts(new).iter().map(|fact| fact.hash));
                let mut values = self.facts(self.old[old]);
                values.retain(|fact| !fact.is_list);
                2 * values.iter().filter(|fact| hashes.contains(&fact.hash)).count() >= values.len()
            }
        }
    }
}

/// Appends the facts of the value at the view's path. A value with a policy is expected to change.
fn collect<'p>(view: &mut View<'p, '_>, field: u64, json: &'p str, facts: &mut Vec<Fact>) {
    let is_name = matches!(view.path.last(), Some((Key::Field(name), _)) if is_name(name));
    let weight = match json.as_bytes().first() {
        Some(b'{') => {
            for (name, value) in text::members(json) {
                let field = hash(field, name.as_bytes());
                view.enter(&Key::Field(unquote(name)), 0, |view| {
                    collect(view, field, value, facts)
                });
            }
            return;
        }
        Some(b't' | b'f' | b'n') | None => return,
        _ if !matches!(view.policy(), Policy::Latest | Policy::Whole | Policy::Text) => return,
        Some(b'"' | b'[') => TEXT_WEIGHT,
        _ if is_name => TEXT_WEIGHT,
        _ => NUMBER_WEIGHT,
    };
    let hash = hash(field, json.as_bytes());
    facts.push(Fact { field, hash, weight, is_list: json.starts_with('['), is_name });
}
