//! Merges the list entries that an edit inserted with their concurrent versions in the state.
//!
//! If the merged entry differs from the client's, both are inserted with the same origin, as if one
//! value had been moved twice. The client's version is newer, so it supersedes the merged entry in
//! the client's copy. It is also a [shadow](super), so readers see only the merged entry.
//!
//! A list has no place for a conflict. An edit is therefore rejected if a concurrent one has changed the same
//! field differently, or if one of the two has deleted an entry that the other has changed or moved.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use super::{Draft, Visibility, is_concurrent};
use crate::entry::{self, MAX_MATCHED_ENTRIES};
use crate::run::{Deletion, EditStamp, ElementId, Run};

/// The number of runs to which merges may grow a draft, so that it fits the sandbox's memory. A
/// merge adds about three.
const MAX_RUNS_AFTER_MERGES: usize = 72_000;
/// The number of entries that an edit may always merge, so that small edits of a large state do.
const MIN_MERGES: usize = 500;

/// An entry of the draft, with its location.
#[derive(Clone, Copy)]
struct Entry<'r, 'a> {
    slot: &'r (Run<'a>, Visibility),
    value: &'a str,
    /// The index among all entries that have content, including deleted ones.
    index: u32,
    /// The index in its run.
    offset: u32,
    /// The number of preceding runs that this edit left unchanged in the client's copy.
    own_gap: u32,
    /// The number of those runs that no concurrent edit deleted either.
    shared_gap: u32,
}

/// Identifies the entries that are versions of each other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Identity<'a> {
    Id(&'a str),
    /// A value without an id, in an [`Entry::shared_gap`].
    Value(u32, &'a str),
}

impl<'a> Entry<'_, 'a> {
    fn lineage(&self) -> Lineage<'a> {
        let (run, _) = self.slot;
        let origin = || run.origin.as_deref().copied().unwrap_or_else(|| run.id_at(self.offset));
        entry::id(self.value).map_or_else(|| Lineage::Origin(origin()), Lineage::Id)
    }

    fn identity(&self) -> Identity<'a> {
        entry::id(self.value).map_or(Identity::Value(self.shared_gap, self.value), Identity::Id)
    }
}

/// Identifies an entry across its changes and moves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lineage<'a> {
    Id(&'a str),
    /// The element that a value without an id was first inserted as.
    Origin(ElementId),
}

/// What has become of an entry that both this edit and a concurrent one have deleted from its place.
#[derive(Default)]
struct Successors {
    has_ours: bool,
    has_theirs: bool,
    /// Whether theirs stays after this edit.
    keeps_theirs: bool,
}

/// A change to one entry of the draft.
enum Action<'a> {
    Delete,
    /// Turns the client's entry into a shadow of this edit's insertion.
    Shadow(EditStamp),
    /// Replaces the entry with the merged entry, which gets this id offset.
    InsertMerged(u32, Cow<'a, str>),
    /// Replaces the client's entry with a shadow that supersedes the merged entry at this offset.
    ShadowMerged(u32),
}

/// Actions with the [`Entry::index`] that they apply to.
type Plan<'a> = Vec<(u32, Action<'a>)>;

impl<'a> Draft<'a> {
    /// Returns the values that concurrent edits inserted at the cursor, each with its index among
    /// them.
    pub fn concurrent_values(&self) -> BTreeSet<(&'a str, u32)> {
        let hidden = self
            .after
            .iter()
            .take_while(|(_, visibility)| self.has_base && *visibility != Visibility::Visible);
        let runs = hidden.filter(|(run, visibility)| is_concurrent(run, *visibility));
        let values = runs.flat_map(|(run, _)| run.content.split_inclusive('\n'));
        values.zip(0..).take(MAX_MATCHED_ENTRIES).collect()
    }

    /// Moves the cursor past the first `count` of the [`Draft::concurrent_values`].
    pub fn skip_concurrent_values(&mut self, mut count: u32) {
        while count > 0 {
            let is_counted =
                self.after.front().is_some_and(|(run, visibility)| is_concurrent(run, *visibility));
            let slot = self.split_after_cursor(if is_counted { count } else { u32::MAX });
            count -= if is_counted { slot.0.len } else { 0 };
            self.before.push_back(slot);
        }
    }

    /// Deduplicates entries by id, and also by value if `by_value` is set. Returns the new state, or
    /// `None` if the edit conflicts with a concurrent one.
    pub fn finish_list(mut self, by_value: bool) -> Option<Vec<u8>> {
        let Some(unseen_stamp) = self.unseen_stamp else {
            return Some(self.encode());
        };
        self.seek(0);
        let mut plan = self.plan_merges(by_value && self.has_base)?;
        if self.has_deleted_shadow {
            self.plan_shadowed_deletions(&mut plan);
        }
        // A shadow follows its merged entry.
        plan.sort_unstable_by_key(|(index, action)| {
            (*index, matches!(action, Action::ShadowMerged(_)))
        });
        if self.contradicts_deletion(&plan) {
            return None;
        }
        // Shorten the draft's lifetime, so that it can borrow merged entries from the plan.
        let mut draft: Draft<'_> = self;
        draft.execute(&plan, unseen_stamp);
        Some(draft.encode())
    }

    /// Returns whether only one of this edit and a concurrent one has kept an entry that both have deleted from
    /// its place. `plan` is sorted by index.
    fn contradicts_deletion(&self, plan: &Plan<'a>) -> bool {
        let contested = self.entries(|run, _| {
            self.has_deleted(run) && !self.has_inserted(run) && run.deletion.stamps().len() > 1
        });
        // A shadow without an id has no link to its original.
        let contested = contested
            .filter(|it| it.slot.0.shadowed_edit().is_none() || entry::id(it.value).is_some());
        let contested =
            contested.take(MAX_MATCHED_ENTRIES).map(|it| (it.lineage(), Successors::default()));
        let mut contested = BTreeMap::from_iter(contested);
        if contested.is_empty() {
            return false;
        }
        for entry in self.entries(|run, _| run.deletion == Deletion::Live) {
            let Some(successors) = contested.get_mut(&entry.lineage()) else { continue };
            let (run, visibility) = entry.slot;
            if self.has_inserted(run) {
                successors.has_ours = true;
            } else if *visibility != Visibility::Visible {
                let is_deleted =
                    plan.binary_search_by_key(&entry.index, |(index, _)| *index).is_ok();
                successors.has_theirs = true;
                // A superseded run is deleted with the one that the client has seen.
                successors.keeps_theirs |= *visibility == Visibility::Hidden && !is_deleted;
            }
        }
        contested.values().any(|it| if it.has_ours { !it.has_theirs } else { it.keeps_theirs })
    }

    /// Iterates over the entries of the runs that `filter` accepts. The cursor must be at 0.
    fn entries(
        &self,
        filter: impl Fn(&Run<'a>, Visibility) -> bool,
    ) -> impl Iterator<Item = Entry<'_, 'a>> {
        let (mut end, mut own_gap, mut shared_gap) = (0, 0, 0);
        self.after.iter().flat_map(move |slot @ (run, visibility)| {
            if *visibility == Visibility::Visible && !self.has_inserted(run) {
                own_gap += 1;
                shared_gap += u32::from(run.deletion == Deletion::Live);
            }
            let start = end;
            end += if run.content.is_empty() { 0 } else { run.len };
            let values = if filter(run, *visibility) { run.content } else { "" };
            let values = values.split_inclusive('\n').zip(start..);
            values.map(move |(value, index)| Entry {
                slot,
                value,
                index,
                offset: index - start,
                own_gap,
                shared_gap,
            })
        })
    }

    /// Returns `None` if two versions of an entry do not merge.
    fn plan_merges(&self, by_value: bool) -> Option<Plan<'a>> {
        let inserted =
            self.entries(|run, _| self.has_inserted(run) && run.deletion == Deletion::Live);
        // Concurrent moves of a value without an id are deduplicated by their origin.
        let can_match = |entry: &Entry<'_, '_>| {
            (by_value && entry.slot.0.origin.is_none()) || entry::id(entry.value).is_some()
        };
        let capacity = MAX_RUNS_AFTER_MERGES.saturating_sub(self.run_count()) / 3;
        let inserted =
            inserted.filter(can_match).take(capacity.clamp(MIN_MERGES, MAX_MATCHED_ENTRIES));
        let mut ours: Vec<_> = inserted.map(|entry| (entry.identity(), entry)).collect();
        ours.sort_unstable_by(|one, other| (&one.0, one.1.index).cmp(&(&other.0, other.1.index)));
        let matches = |entry: &Entry<'_, 'a>| {
            let identity = entry.identity();
            ours.partition_point(|(own, _)| *own < identity)
                ..ours.partition_point(|(own, _)| *own <= identity)
        };
        let (mut plan, mut bases, mut theirs) =
            (Plan::new(), vec![None; ours.len()], vec![None::<Entry<'_, 'a>>; ours.len()]);
        let deleted = self.entries(|run, _| self.has_deleted(run) && !self.has_inserted(run));
        for base in deleted.filter(|base| entry::id(base.value).is_some()) {
            if let [slot] = &mut bases[matches(&base)] {
                *slot = Some(base);
            }
        }
        let concurrent = self.entries(|run, visibility| {
            let is_merged =
                visibility == Visibility::Superseded && run.origin.as_deref() == Some(&run.first);
            is_concurrent(run, visibility) || (is_merged && run.deletion == Deletion::Live)
        });
        for entry in concurrent.filter(can_match) {
            let range = matches(&entry);
            match &mut theirs[range.clone()] {
                // Of several concurrent moves, only the newest is in effect.
                [Some(other)]
                    if other.slot.0.origin.is_some()
                        && other.slot.0.origin == entry.slot.0.origin =>
                {
                    let is_newer = entry.slot.0.first > other.slot.0.first;
                    let older = if is_newer { std::mem::replace(other, entry) } else { entry };
                    plan.push((older.index, Action::Delete));
                }
                [slot @ None] => *slot = Some(entry),
                // Pair repeated entries in order, and only if they are equal.
                slots => {
                    let free = slots.partition_point(Option::is_some);
                    if free < slots.len() && ours[range.start + free].1.value == entry.value {
                        slots[free] = Some(entry);
                    }
                }
            }
        }
        for (((_, ours), base), theirs) in ours.iter().zip(bases).zip(theirs) {
            // If only this edit replaced the base, the concurrent entry just has the same id.
            if let Some(theirs) = theirs
                && base.is_none_or(|base| base.slot.0.deletion.stamps().len() > 1)
            {
                self.plan_merge(base, *ours, theirs, &mut plan)?;
            }
        }
        Some(plan)
    }

    /// Plans one merged entry: at the client's position if the client moved it, and otherwise at
    /// the position of the concurrent version.
    fn plan_merge(
        &self,
        base: Option<Entry<'_, 'a>>,
        ours: Entry<'_, 'a>,
        theirs: Entry<'_, 'a>,
        plan: &mut Plan<'a>,
    ) -> Option<()> {
        let merged = entry::merge(base.map_or("{}", |base| base.value), ours.value, theirs.value)?;
        let is_moved =
            ours.slot.0.origin.is_some() || base.is_some_and(|base| base.own_gap != ours.own_gap);
        if !is_moved && merged == theirs.value && theirs.slot.1 == Visibility::Hidden {
            plan.push((ours.index, Action::Shadow(theirs.slot.0.first.stamp)));
            return Some(());
        }
        plan.push((theirs.index, Action::Delete));
        if !is_moved || merged != ours.value {
            // Each merge adds more actions than the two offsets that it uses.
            let offset = self.next_id.offset + plan.len() as u32;
            let index = if is_moved { ours.index } else { theirs.index };
            plan.push((index, Action::InsertMerged(offset, merged)));
            plan.push((ours.index, Action::ShadowMerged(offset)));
        }
        Some(())
    }

    /// Plans to delete the originals of the shadows that this edit deleted and did not renew.
    fn plan_shadowed_deletions(&self, plan: &mut Plan<'a>) {
        let mut deleted = BTreeMap::<_, usize>::new();
        let shadows = self.entries(|run, _| {
            self.has_deleted(run) && run.origin.is_none() && run.shadowed_edit().is_some()
        });
        for shadow in shadows.take(MAX_MATCHED_ENTRIES) {
            *deleted.entry((shadow.slot.0.shadowed_edit(), shadow.value)).or_default() += 1;
        }
        let renewed: BTreeMap<_, _> = plan
            .iter()
            .filter_map(|(index, action)| match action {
                Action::Shadow(edit) => Some((*index, *edit)),
                _ => None,
            })
            .collect();
        for entry in self.entries(|run, _| self.has_inserted(run)) {
            deleted.remove(&(renewed.get(&entry.index).copied(), entry.value));
        }
        for entry in self.entries(is_concurrent) {
            if let Some(count @ 1..) =
                deleted.get_mut(&(Some(entry.slot.0.first.stamp), entry.value))
            {
                *count -= 1;
                plan.push((entry.index, Action::Delete));
            }
        }
    }

    /// Applies a plan that is sorted by index. Positions are not maintained afterwards.
    fn execute(&mut self, plan: &'a Plan<'_>, unseen_stamp: EditStamp) {
        let mut next_index = 0;
        for actions in plan.chunk_by(|one, other| one.0 == other.0) {
            let (mut run, visibility) = loop {
                let is_purged = self.after.front().is_some_and(|(run, _)| run.content.is_empty());
                let distance = if is_purged { u32::MAX } else { actions[0].0 - next_index };
                let slot = self.split_after_cursor(distance.max(1));
                next_index += if is_purged { 0 } else { slot.0.len };
                if distance == 0 {
                    break slot;
                }
                self.before.push_back(slot);
            };
            let value = run.content;
            run.deletion = match actions[0].1 {
                Action::Shadow(edit) => Deletion::Single(edit, 0),
                _ => self.own_deletion(),
            };
            self.before.push_back((run, visibility));
            for (_, action) in actions {
                let (origin, offset, content, deletion) = match action {
                    Action::Delete | Action::Shadow(_) => continue,
                    Action::InsertMerged(offset, merged) => {
                        (*offset, *offset, &merged[..], Deletion::Live)
                    }
                    Action::ShadowMerged(offset) => {
                        (*offset, offset + 1, value, Deletion::Single(unseen_stamp, 0))
                    }
                };
                let id = |offset| ElementId { offset, ..self.next_id };
                let (first, origin) = (id(offset), Some(Box::new(id(origin))));
                let run = Run { first, len: 1, is_keystrokes: false, deletion, origin, content };
                self.before.push_back((run, Visibility::Visible));
            }
        }
    }
}
