//! Weighs whether an object or array without a key is an edited version of an old element.
//!
//! Only *distinctive* values count: strings and numbers that no other old element has in the same field.
//! `"name":"Bob"` is one, and `"role":"viewer"` usually is not. The evidence is strong if the distinctive
//! values that an element has kept weigh at least twice as much as those that it has changed.

use std::collections::BTreeMap;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;

use crate::options::Policy;
use crate::tree::{Container, Key, unquote};
use crate::view::View;

/// The weight of a string, or of a number in a field such as `user_id`.
const NAME_WEIGHT: u32 = 2;
/// The weight of other numbers. They are mostly quantities and positions.
const NUMBER_WEIGHT: u32 = 1;

/// One value inside an element.
#[derive(Clone, Copy)]
struct Fact {
    /// The hash of its path in the element.
    field: u64,
    /// The hash of its path and its value.
    hash: u64,
    weight: u32,
    /// Whether it is a nested array, whose change says little about the element's identity.
    is_list: bool,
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
                    let field = hash(1, &(index as u64).to_le_bytes());
                    view.enter(&Key::Id(""), index, |view| collect(view, field, json, &mut facts));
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

    /// Returns the weight of the distinctive values of `old` that `new` lacks. One counts double if `new`
    /// has another element's value in its place.
    fn changed_weight(&mut self, old: usize, new: &[Fact]) -> u32 {
        let new = BTreeMap::from_iter(new.iter().map(|fact| (fact.field, fact)));
        let weight = |evidence: &Self, fact: &Fact| match new.get(&fact.field) {
            _ if fact.is_list || evidence.sole_owner(fact).is_none() => 0,
            Some(other) if other.hash == fact.hash => 0,
            Some(other) if evidence.sole_owner(other).is_some() => 2 * fact.weight,
            _ => fact.weight,
        };
        self.facts(self.old[old]).iter().map(|fact| weight(self, fact)).sum()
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
        Some(Match { old, shared, is_strong: shared >= 2 * self.changed_weight(old, &facts) })
    }

    /// Returns whether `new` has all distinctive values of `old`, and at least half of the others.
    pub fn is_minor_change(&mut self, old: usize, new: &'p str) -> bool {
        let (before, after) = (self.facts(self.old[old]), self.facts(new));
        let mut hashes = Vec::from_iter(after.iter().map(|fact| fact.hash));
        hashes.sort_unstable();
        let values = before.iter().filter(|fact| !fact.is_list);
        let kept = values.clone().filter(|fact| hashes.binary_search(&fact.hash).is_ok()).count();
        Container::of(self.old[old]) == Container::of(new)
            && 2 * kept >= values.count()
            && self.changed_weight(old, &after) == 0
    }
}

/// Appends the facts of the value at the view's path. A value with a policy is expected to change.
fn collect<'p>(view: &mut View<'p, '_>, field: u64, json: &'p str, facts: &mut Vec<Fact>) {
    let is_id = |name: &str| name.ends_with("_id") || name.ends_with("Id");
    let weight = match (json.as_bytes().first(), view.path.last()) {
        (Some(b'{'), _) => {
            for (name, value) in text::members(json) {
                let field = hash(field, name.as_bytes());
                view.enter(&Key::Field(unquote(name)), 0, |view| {
                    collect(view, field, value, facts)
                });
            }
            return;
        }
        (Some(b't' | b'f' | b'n') | None, _) => return,
        _ if !matches!(view.policy(), Policy::Latest | Policy::Whole | Policy::Text) => return,
        (Some(b'"' | b'['), _) => NAME_WEIGHT,
        (_, Some((Key::Field(name), _))) if is_id(name) => NAME_WEIGHT,
        _ => NUMBER_WEIGHT,
    };
    let hash = hash(field, json.as_bytes());
    facts.push(Fact { field, hash, weight, is_list: json.starts_with('[') });
}
