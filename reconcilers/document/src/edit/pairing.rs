//! Finds which element of an old array each element of a saved one stems from.
//!
//! 1. Objects with the same unique key are one element. So are objects without a key that have the same
//!    unique `name` or `title`. Those are the *identified* elements.
//! 2. Among the others, the common start and end are unchanged, and so is a value that occurs once in both.
//! 3. Whatever lies between is replaced as a block.
//!
//! Guarantees: two different values are [kept](Source::Kept) as one element only if they are identified, or a
//! JSON Patch says so.

use std::borrow::Cow;
use std::ops::Range;

use kinfold_reconciler::bytes::hash;
use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::longest_increasing_subsequence;

use crate::options::{ElementKey, is_label};
use crate::patch::Source;
use crate::tree::Container;

/// The fields that identify an object without a key, as JSON. An earlier one takes precedence.
const NAMES: [&str; 2] = [r#""name""#, r#""title""#];
/// The default keys and the names.
const MAX_LABELS: usize = 5;
/// The indexes of the two versions in an array that has something for each.
const OLD: usize = 0;
const NEW: usize = 1;

/// What distinguishes an element from the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Identity {
    None,
    Name,
    Key,
}

/// An object that has a key or a name, which need not be unique.
struct Labelled<'p> {
    side: usize,
    index: usize,
    /// The value of each identifying field.
    labels: [Option<&'p str>; MAX_LABELS],
}

/// How a new array stems from an old one.
pub struct Pairs {
    /// For each new element.
    pub sources: Vec<Source>,
    /// For each old element.
    pub identities: Vec<Identity>,
    /// The same for each new element.
    pub new_identities: Vec<Identity>,
    /// The old elements of replaced blocks for which the new block is too short, each with a hash of that.
    pub surplus: Vec<(usize, u32)>,
}

impl Pairs {
    /// Pairs the elements with the same index.
    pub fn by_index(old_length: usize, new_length: usize) -> Self {
        let source = |index| if index < old_length { Source::Kept(index) } else { Source::New };
        let [identities, new_identities] =
            [old_length, new_length].map(|it| vec![Identity::None; it]);
        let sources = (0..new_length).map(source).collect();
        Pairs { sources, identities, new_identities, surplus: Vec::new() }
    }
}

/// The sources of a new array's elements, as far as they are known.
pub struct Pairing<'p> {
    /// The elements as canonical JSON.
    values: [&'p [Cow<'p, str>]; 2],
    key: ElementKey<'p>,
    identities: [Vec<Identity>; 2],
    /// The old and the new index of the elements with the same name.
    namesakes: Vec<[usize; 2]>,
    is_claimed: Vec<bool>,
    sources: Vec<Source>,
}

/// Calls `visit` with the old and the new item of each value that occurs at most once on either side.
/// `items` have a value, a side and a payload.
fn for_each_unique(
    mut items: Vec<(&str, usize, usize)>,
    mut visit: impl FnMut([Option<usize>; 2]),
) {
    items.sort_unstable();
    for equal in items.chunk_by(|one, next| one.0 == next.0) {
        match *equal {
            [(_, OLD, old), (_, NEW, new)] => visit([Some(old), Some(new)]),
            [(_, OLD, old)] => visit([Some(old), None]),
            [(_, _, new)] => visit([None, Some(new)]),
            _ => {}
        }
    }
}

impl<'p> Pairing<'p> {
    /// Identifies the elements, and pairs those with the same key.
    pub fn new(old: &'p [Cow<'p, str>], new: &'p [Cow<'p, str>], key: ElementKey<'p>) -> Self {
        let mut pairing = Pairing {
            values: [old, new],
            key,
            identities: [old, new].map(|values| vec![Identity::None; values.len()]),
            namesakes: Vec::new(),
            is_claimed: vec![false; old.len()],
            sources: vec![Source::New; new.len()],
        };
        let fields = [key.fields(), &NAMES].concat();
        let objects = pairing.labelled(&fields);
        for field in 0..fields.len() {
            let identity = if field < key.fields().len() { Identity::Key } else { Identity::Name };
            pairing.identify(&objects, field, identity);
        }
        pairing
    }

    fn labelled(&self, fields: &[&str]) -> Vec<Labelled<'p>> {
        let mut objects = Vec::new();
        for (side, values) in self.values.into_iter().enumerate() {
            for (index, json) in values.iter().enumerate().filter(|(_, it)| it.starts_with('{')) {
                let mut labels = [None; MAX_LABELS];
                for (name, value) in text::members(json) {
                    if let Some(field) = fields.iter().position(|field| *field == name) {
                        labels[field] = Some(value).filter(|value| is_label(value));
                    }
                }
                if labels != [None; MAX_LABELS] {
                    objects.push(Labelled { side, index, labels });
                }
            }
        }
        objects
    }

    /// Gives `identity` to the objects with a unique value in one field. Two of them are the same element
    /// unless they differ in an earlier field.
    fn identify(&mut self, objects: &[Labelled<'p>], field: usize, identity: Identity) {
        let candidates = objects.iter().enumerate().filter_map(|(number, it)| {
            let is_open = self.identities[it.side][it.index] <= identity;
            Some((it.labels[field].filter(|_| is_open)?, it.side, number))
        });
        for_each_unique(candidates.collect(), |numbers| {
            let pair = numbers.map(|number| number.map(|number| &objects[number]));
            pair.iter().flatten().for_each(|it| self.identities[it.side][it.index] = identity);
            let [Some(old), Some(new)] = pair else { return };
            let mut earlier = old.labels.iter().zip(&new.labels).take(field);
            let is_other = earlier.any(|(old, new)| old.is_some() && new.is_some() && old != new);
            match identity {
                _ if is_other => {}
                Identity::Key => self.assign(new.index, Source::Kept(old.index)),
                _ => self.namesakes.push([old.index, new.index]),
            }
        });
    }

    /// Sets the source of a new element, unless one of the two is already paired.
    fn assign(&mut self, new: usize, source: Source) {
        let is_taken = source.index().is_some_and(|old| self.is_claimed[old]);
        if self.sources[new] == Source::New && !is_taken {
            self.sources[new] = source;
            source.index().into_iter().for_each(|old| self.is_claimed[old] = true);
        }
    }

    fn finish(self, surplus: Vec<(usize, u32)>) -> Pairs {
        let [identities, new_identities] = self.identities;
        Pairs { sources: self.sources, identities, new_identities, surplus }
    }

    /// Returns the sources that a JSON Patch has `stated`, unless keys contradict them.
    pub fn follow(mut self, stated: impl Iterator<Item = Source>) -> Pairs {
        for (new, source) in stated.enumerate() {
            let Some(old) = source.index() else {
                // The patch has added another element with the key of one that it has removed.
                if let Source::Kept(old) = self.sources[new]
                    && self.values[OLD][old] != self.values[NEW][new]
                {
                    self.sources[new] = Source::Replaces(old);
                }
                continue;
            };
            if self.sources[new] == Source::Kept(old) && source == Source::Moved(old) {
                self.sources[new] = source;
            }
            let (before, after) = (&self.values[OLD][old], &self.values[NEW][new]);
            let changes_key =
                || self.key.of(before).is_some_and(|it| Some(it) != self.key.of(after));
            let source = match source {
                Source::Replaces(_) if before == after || self.are_scalars(old, new) => {
                    Source::Kept(old)
                }
                _ if before != after && changes_key() => Source::Replaces(old),
                source => source,
            };
            self.assign(new, source);
        }
        self.finish(Vec::new())
    }

    fn are_scalars(&self, old: usize, new: usize) -> bool {
        [&self.values[OLD][old], &self.values[NEW][new]]
            .iter()
            .all(|it| Container::of(it).is_none())
    }

    /// Infers the sources from the values. `has_policy` says whether the new element at an index has one.
    pub fn infer(mut self, mut has_policy: impl FnMut(usize) -> bool) -> Pairs {
        for [old, new] in std::mem::take(&mut self.namesakes) {
            self.assign(new, Source::Kept(old));
        }
        // Identified elements say best where the common start and end are, unless they interrupt them.
        let mut indexes = self.values.map(|values| Vec::from_iter(0..values.len()));
        self.pair_start_and_end(&mut indexes);
        for (indexes, identities) in indexes.iter_mut().zip(&self.identities) {
            indexes.retain(|index| identities[*index] == Identity::None);
        }
        self.pair_start_and_end(&mut indexes);
        if indexes.iter().all(|rest| !rest.is_empty()) {
            self.pair_unique_values();
        }

        let (mut surplus, mut start) = (Vec::new(), [0, 0]);
        let end = [self.values[NEW].len(), self.values[OLD].len()];
        for [new, old] in self.anchors().into_iter().chain([end]) {
            if start[OLD] < old && start[NEW] < new {
                let block = [start[OLD]..old, start[NEW]..new];
                surplus.extend(self.replace_block(block, &mut has_policy));
            }
            start = [old + 1, new + 1];
        }
        self.finish(surplus)
    }

    /// Pairs the common start and end of these old and new elements, and leaves the others in `indexes`.
    fn pair_start_and_end(&mut self, [old, new]: &mut [Vec<usize>; 2]) {
        let mut pair = |(old, new): &(&usize, &usize)| {
            let is_open = self.sources[**new] == Source::New && !self.is_claimed[**old];
            if is_open && self.values[OLD][**old] == self.values[NEW][**new] {
                self.assign(**new, Source::Kept(**old));
            }
            self.sources[**new] == Source::Kept(**old)
        };
        let start = old.iter().zip(&*new).take_while(&mut pair).count();
        let end = old[start..].iter().rev().zip(new[start..].iter().rev()).take_while(pair).count();
        for indexes in [old, new] {
            indexes.truncate(indexes.len() - end);
            indexes.drain(..start);
        }
    }

    fn pair_unique_values(&mut self) {
        let mut values = Vec::new();
        for (side, identities) in self.identities.iter().enumerate() {
            let others = (0..identities.len()).filter(|it| identities[*it] == Identity::None);
            values.extend(others.map(|index| (&*self.values[side][index], side, index)));
        }
        for_each_unique(values, |pair| {
            if let [Some(old), Some(new)] = pair {
                self.assign(new, Source::Kept(old));
            }
        });
    }

    /// Returns the new and the old index of as many pairs as keep their order, and marks the others as moved.
    fn anchors(&mut self) -> Vec<[usize; 2]> {
        let pairs =
            self.sources.iter().enumerate().filter_map(|(new, it)| Some([new, it.index()?]));
        let pairs = Vec::from_iter(pairs);
        if pairs.is_sorted_by_key(|[_, old]| *old) {
            return pairs;
        }
        pairs.iter().for_each(|[new, old]| self.sources[*new] = Source::Moved(*old));
        let anchors = longest_increasing_subsequence(pairs);
        anchors.iter().for_each(|[new, old]| self.sources[*new] = Source::Kept(*old));
        anchors
    }

    /// Lets the unpaired new elements between two anchors replace the old ones, in order. An element with a
    /// key is removed instead. Returns the old elements that get no replacement, unless none does.
    fn replace_block(
        &mut self,
        [old, new]: [Range<usize>; 2],
        has_policy: &mut dyn FnMut(usize) -> bool,
    ) -> Vec<(usize, u32)> {
        let is_open =
            |it: &usize| !self.is_claimed[*it] && self.identities[OLD][*it] != Identity::Key;
        let old = Vec::from_iter(old.filter(is_open));
        let new = Vec::from_iter(new.filter(|new| self.sources[*new] == Source::New));
        if old.is_empty() || new.is_empty() {
            return Vec::new();
        }
        for (offset, new) in new.iter().copied().enumerate() {
            let source = match old.get(offset).copied() {
                Some(old) if self.are_scalars(old, new) && !has_policy(new) => {
                    Source::Overwrites(old)
                }
                Some(old) => Source::Replaces(old),
                None if self.identities[NEW][new] == Identity::Key => Source::New,
                None => Source::Extends,
            };
            self.assign(new, source);
        }
        if old.len() <= new.len() {
            return Vec::new();
        }
        let values = new.iter().map(|new| self.values[NEW][*new].as_bytes());
        let block = values.fold(old.len() as u64, hash) as u32;
        old[new.len()..].iter().map(|old| (*old, block)).collect()
    }
}
