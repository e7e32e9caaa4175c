//! Finds which element of an old array each element of a saved one stems from.
//!
//! Guarantees: two different elements are [kept](Source::Kept) as one only if they have the same key, are
//! scalars in the same place, or on strong evidence. Any other guess is a [replacement](Source::Replaces),
//! which a concurrent change cannot merge with, and therefore turns into a conflict.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_reconciler::json::text;
use kinfold_sequence::embedded::diff_lines;

use super::evidence::Evidence;
use crate::options::ElementKey;
use crate::patch::Source;
use crate::tree::Container;
use crate::view::View;

/// How many inserted or removed strings the search for a changed one looks past, which keeps it linear.
const MAX_SKIPPED: usize = 16;

/// A range of old elements, and the range of new ones in its place.
type Hunk = (Range<usize>, Range<usize>);

/// The sources of a new array's elements, as far as they are known.
pub struct Pairing<'p> {
    old: &'p [&'p str],
    new: &'p [&'p str],
    key: ElementKey<'p>,
    /// For each key that occurs at most once in each array, its old and its new index.
    ids: BTreeMap<&'p str, [Option<usize>; 2]>,
    is_claimed: Vec<bool>,
    sources: Vec<Source>,
}

fn is_scalar(json: &str) -> bool {
    Container::of(json).is_none()
}

fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Returns the length of the common prefix and suffix of two strings, if that is at least half of the shorter.
/// Otherwise, and for other values, returns 0.
fn similarity(old: &str, new: &str) -> usize {
    let (Some(old), Some(new)) = (old.strip_prefix('"'), new.strip_prefix('"')) else { return 0 };
    let is_equal = |(old, new): &(u8, u8)| old == new;
    let prefix = old.bytes().zip(new.bytes()).take_while(is_equal).count();
    // The closing quotes are always equal.
    let suffix = old.bytes().rev().zip(new.bytes().rev()).skip(1).take_while(is_equal).count();
    let is_similar = 2 * (prefix + suffix) >= old.len().min(new.len());
    if is_similar { prefix + suffix } else { 0 }
}

impl<'p> Pairing<'p> {
    pub fn new(old: &'p [&'p str], new: &'p [&'p str], key: ElementKey<'p>) -> Self {
        let key = key.common_to(old.iter().chain(new).copied());
        let (mut ids, mut repeated) = (BTreeMap::<_, [Option<usize>; 2]>::new(), Vec::new());
        for (side, values) in [old, new].into_iter().enumerate() {
            for (index, json) in values.iter().enumerate() {
                if let Some(id) = key.of(json)
                    && ids.entry(id).or_default()[side].replace(index).is_some()
                {
                    repeated.push(id);
                }
            }
        }
        repeated.into_iter().for_each(|id| _ = ids.remove(id));
        let (is_claimed, sources) = (vec![false; old.len()], vec![Source::New; new.len()]);
        Pairing { old, new, key, ids, is_claimed, sources }
    }

    /// Returns the key of an element, unless another element has the same.
    fn unique_id(&self, json: &'p str) -> Option<&'p str> {
        self.key.of(json).filter(|id| self.ids.contains_key(id))
    }

    /// Returns whether an element can become the other without a change of its key.
    fn keeps_key(&self, old: usize, new: usize) -> bool {
        self.key.of(self.old[old]).is_none_or(|id| Some(id) == self.key.of(self.new[new]))
    }

    fn assign(&mut self, new: usize, source: Source) {
        self.sources[new] = source;
        source.index().into_iter().for_each(|old| self.is_claimed[old] = true);
    }

    fn pair_by_key(&mut self) {
        let pairs = self.ids.values().filter_map(|[old, new]| old.zip(*new));
        for (old, new) in Vec::from_iter(pairs) {
            self.assign(new, Source::Kept(old));
        }
    }

    /// Returns the sources that a JSON Patch has `stated`, unless keys contradict them.
    pub fn follow(mut self, stated: impl Iterator<Item = Source>) -> Vec<Source> {
        self.pair_by_key();
        for (new, source) in stated.enumerate() {
            let Some(old) = source.index() else { continue };
            if self.sources[new] != Source::New || self.is_claimed[old] {
                if self.sources[new] == Source::Kept(old) && source == Source::Moved(old) {
                    self.sources[new] = source;
                }
                continue;
            }
            let (before, after) = (self.old[old], self.new[new]);
            let source = match source {
                Source::Replaces(_) if before == after || is_scalar(before) && is_scalar(after) => {
                    Source::Kept(old)
                }
                _ if before != after && !self.keeps_key(old, new) => Source::Replaces(old),
                source => source,
            };
            self.assign(new, source);
        }
        self.sources
    }

    /// Infers the sources from the values. `view` is at the array.
    pub fn infer(mut self, view: &mut View<'p, '_>) -> Vec<Source> {
        let has_sums = view.options.has_sum_below(&view.path);
        let (hunks, is_fixed_layout) = self.align(has_sums);
        let end = (self.old.len()..self.old.len(), self.new.len()..self.new.len());
        let mut next = (0, 0);
        for (removed, inserted) in hunks.iter().chain([&end]) {
            for (old, new) in (next.0..removed.start).zip(next.1..) {
                self.assign(new, Source::Kept(old));
            }
            next = (removed.end, inserted.end);
        }
        self.pair_by_key();
        if !is_fixed_layout {
            self.pair_moved_values();
        }
        if has_sums {
            self.pair_renamed_elements();
        }

        let (old, new) = self.leftovers(&(0..self.old.len(), 0..self.new.len()));
        let has_containers = old.iter().any(|old| !is_scalar(self.old[*old]))
            && new.iter().any(|new| !is_scalar(self.new[*new]));
        let mut evidence = has_containers.then(|| Evidence::new(view, self.old));
        if let Some(evidence) = evidence.as_mut().filter(|_| !is_fixed_layout) {
            self.pair_by_evidence(evidence, new);
        }
        for hunk in &hunks {
            let (old, new) = self.leftovers(hunk);
            let is_same_place = old.len() == new.len();
            for (old, new) in self.pair_in_order(&old, &new) {
                let is_edit = match (is_scalar(self.old[old]), &mut evidence) {
                    (true, _) => is_scalar(self.new[new]),
                    _ if !is_same_place || !self.keeps_key(old, new) => false,
                    (false, Some(evidence)) => evidence.is_edit_in_place(old, self.new[new]),
                    (false, None) => false,
                };
                self.assign(new, if is_edit { Source::Kept(old) } else { Source::Replaces(old) });
            }
        }
        self.sources
    }

    /// Pairs each element of a hunk's shorter side with one of the other side, in order. Where there is a choice,
    /// a string gets the most similar one, and any other value the first.
    fn pair_in_order(&self, old: &[usize], new: &[usize]) -> Vec<(usize, usize)> {
        let (count, surplus) = (old.len().min(new.len()), old.len().abs_diff(new.len()));
        let pair = |index: usize, skipped: usize| match old.len() < new.len() {
            true => (old[index], new[index + skipped]),
            false => (old[index + skipped], new[index]),
        };
        let (mut pairs, mut skipped) = (Vec::with_capacity(count), 0);
        for index in 0..count {
            let choices = skipped..=surplus.min(skipped + MAX_SKIPPED);
            if skipped < surplus {
                let score = |(old, new): (usize, usize)| similarity(self.old[old], self.new[new]);
                skipped =
                    choices.min_by_key(|it| Reverse(score(pair(index, *it)))).unwrap_or(skipped);
            }
            pairs.push(pair(index, skipped));
        }
        pairs
    }

    /// Returns the elements of a hunk that may still be paired. A new element may have gained a key.
    fn leftovers(&self, (old, new): &Hunk) -> (Vec<usize>, Vec<usize>) {
        let is_open =
            |old: &usize| !self.is_claimed[*old] && self.unique_id(self.old[*old]).is_none();
        let new = new.clone().filter(|new| self.sources[*new] == Source::New);
        (old.clone().filter(is_open).collect(), new.collect())
    }

    /// Returns the places in which the arrays differ, apart from edits of elements with a key. Also returns
    /// whether the array has a *fixed layout*, like a seating plan or a grid, in which an index is a place.
    fn align(&self, has_sums: bool) -> (Vec<Hunk>, bool) {
        // No JSON value starts with `#`.
        let line = |json: &'p str| self.unique_id(json).map_or((None, json), |id| (Some('#'), id));
        let [old, new] = [self.old, self.new].map(|values| {
            let mut lines = String::new();
            for json in values {
                let (marker, text) = line(json);
                lines.extend(marker);
                lines.push_str(text);
                lines.push('\n');
            }
            lines
        });
        let hunks = diff_lines(&old, &new);
        match self.align_by_index(&hunks, has_sums, |old, new| old == new || line(old) == line(new))
        {
            Some(hunks) => (hunks, true),
            None => (hunks, false),
        }
    }

    /// Returns the hunks of a comparison by index, if that explains the change better than the `diff` does. Among
    /// numbers, rows, vacancies and repeated values, a diff finds moves that no client has made.
    fn align_by_index(
        &self,
        diff: &[Hunk],
        has_sums: bool,
        is_same: impl Fn(&'p str, &'p str) -> bool,
    ) -> Option<Vec<Hunk>> {
        let (old, new) = (self.old, self.new);
        let appended = new.len().checked_sub(old.len())?;
        let changed =
            Vec::from_iter((0..old.len()).filter(|index| !is_same(old[*index], new[*index])));
        // A single change cannot be a move.
        if changed.is_empty() || changed.len() + appended < 2 {
            return None;
        }
        let sorted = |values: &[&'p str]| {
            let mut values = values.to_vec();
            values.sort_unstable();
            values
        };
        let are_edited_numbers =
            old.iter().chain(new).all(|json| is_number(json)) && sorted(old) != sorted(new);
        let are_edited_sums = are_edited_numbers && has_sums && appended == 0;
        let diff_cost: usize = diff.iter().map(|(old, new)| old.len().max(new.len())).sum();
        // In an array that grows, only plain values are places. A record may have moved aside for a new one.
        let may_be_places = appended == 0 || old.iter().chain(new).all(|json| is_scalar(json));
        if !may_be_places || changed.len() + appended > diff_cost && !are_edited_sums {
            return None;
        }
        let is_place = |json: &str| json.starts_with('[') || json.contains("null");
        let is_ambiguous = are_edited_numbers
            || changed.iter().any(|index| is_place(old[*index]) || is_place(new[*index]))
            || sorted(old).windows(2).any(|pair| pair[0] == pair[1]);
        let runs =
            changed.chunk_by(|one, next| one + 1 == *next).map(|run| run[0]..run[0] + run.len());
        let tail = (appended > 0).then_some((old.len()..old.len(), old.len()..new.len()));
        is_ambiguous.then(|| runs.map(|run| (run.clone(), run)).chain(tail).collect())
    }

    /// Pairs values that were removed in one place and inserted in another. A scalar must occur only once,
    /// because equal ones are often unrelated.
    fn pair_moved_values(&mut self) {
        let (old, new) = self.leftovers(&(0..self.old.len(), 0..self.new.len()));
        if old.is_empty() || new.is_empty() {
            return;
        }
        let mut removed = BTreeMap::<&str, (Vec<usize>, usize)>::new();
        old.into_iter().rev().for_each(|old| removed.entry(self.old[old]).or_default().0.push(old));
        for json in self.old {
            removed.get_mut(json).into_iter().for_each(|(_, occurrences)| *occurrences += 1);
        }
        for new in new {
            if let Some((indexes, occurrences)) = removed.get_mut(self.new[new])
                && (*occurrences == 1 || !is_scalar(self.new[new]))
                && let Some(old) = indexes.pop()
            {
                self.assign(new, Source::Kept(old));
            }
        }
    }

    /// Lets a new element replace a removed one that differs only in its key. As an insertion, it would add its
    /// sums to those of another client that makes the same correction.
    fn pair_renamed_elements(&mut self) {
        let other_fields = |json: &'p str, id: &str| {
            Vec::from_iter(text::members(json).filter(|(_, value)| *value != id))
        };
        let mut removed = BTreeMap::new();
        for (id, indexes) in &self.ids {
            if let [Some(old), None] = *indexes {
                removed.insert(other_fields(self.old[old], id), old);
            }
        }
        let added = self
            .ids
            .iter()
            .filter_map(|(id, [old, new])| Some((*id, new.filter(|_| old.is_none())?)));
        for (id, new) in Vec::from_iter(added) {
            if let Some(old) = removed.remove(&other_fields(self.new[new], id))
                && self.sources[new] == Source::New
            {
                self.assign(new, Source::Replaces(old));
            }
        }
    }

    /// Pairs each of these new elements with the old one that shares the most distinctive values with it.
    fn pair_by_evidence(&mut self, evidence: &mut Evidence<'_, 'p, '_>, new: Vec<usize>) {
        let mut matches = Vec::new();
        for new in new {
            let is_open = |old: usize| !self.is_claimed[old] && self.keeps_key(old, new);
            matches.extend(evidence.best_match(self.new[new], is_open).map(|best| (best, new)));
        }
        matches.sort_by_key(|(best, new)| (best.old, Reverse(best.shared), *new));
        for rivals in matches.chunk_by(|one, next| one.0.old == next.0.old) {
            let (best, new) = rivals[0];
            let is_tied = rivals.get(1).is_some_and(|(next, _)| next.shared == best.shared);
            let is_edit = best.is_strong && !is_tied;
            self.assign(
                new,
                if is_edit { Source::Kept(best.old) } else { Source::Replaces(best.old) },
            );
        }
    }
}
