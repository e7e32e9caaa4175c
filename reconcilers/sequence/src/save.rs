//! Saves a full document: diffs it against the version that the client read, and applies the hunks.
//!
//! Runs are never removed from a state, and every edit must decode all of them. If a diff would add
//! too many, the save starts again with fewer and larger hunks.

use std::collections::BTreeMap;

use kinfold_reconciler::VERSION_TOO_OLD;
use kinfold_reconciler::json::text;
use kinfold_reconciler::varint::Fault;

use crate::diff::{self, Hunk};
use crate::draft::Draft;
use crate::entry::{self, MAX_MATCHED_ENTRIES};
use crate::run::{Deletion, ElementKind};

/// The number of runs to which a save may grow a text and a list. A decoded run takes 80 bytes of
/// the sandbox's 16 MiB, and a list also needs memory to match its entries.
const MAX_RUNS: [usize; 2] = [80_000, 42_000];
/// The number of runs that a save may always add, so that small edits of a large state stay small.
const MIN_ADDED_RUNS: usize = 500;
/// The number of runs above which the draft is freed during the diff and then decoded again.
const MAX_RUNS_DURING_DIFF: usize = 10_000;

/// Returns a draft in which the client's copy is `new`. `open` decodes the current state. Fails with
/// [`VERSION_TOO_OLD`] if that no longer has all that the client has read.
pub fn apply_document<'a, const IS_LIST: bool>(
    open: impl Fn() -> Result<Draft<'a>, Fault>,
    new: &'a str,
) -> Result<Draft<'a>, Fault> {
    // A constant, so that each module contains only its own diff.
    let kind = if IS_LIST { ElementKind::Value } else { ElementKind::Char };
    let mut draft = open()?;
    let old = draft.visible_content().ok_or(VERSION_TOO_OLD)?;
    let max_runs = MAX_RUNS[kind as usize].max(draft.run_count() + MIN_ADDED_RUNS);
    let mut unchanged = Some(draft).filter(|draft| draft.run_count() <= MAX_RUNS_DURING_DIFF);
    let mut reopen = || unchanged.take().map_or_else(&open, Ok);
    let mut hunks = match kind {
        ElementKind::Char => diff::diff_texts(&old, new),
        ElementKind::Value => {
            let hunks = diff_entries(&old, new);
            if let Some(draft) = apply_entries(reopen()?, &old, new, &hunks, max_runs) {
                return Ok(draft);
            }
            hunks
        }
    };
    loop {
        let mut draft = reopen()?;
        let (mut position, mut offset) = (0, 0);
        let fits = hunks.iter().all(|hunk| {
            position += kind.count(&new[offset..hunk.new.start]);
            offset = hunk.new.start;
            let (count, content) = (kind.count(&old[hunk.old.clone()]), &new[hunk.new.clone()]);
            if IS_LIST {
                draft.replace(position, count, content);
            } else {
                draft.replace_deduplicated(position, count, content);
            }
            draft.run_count() <= max_runs
        });
        if fits || hunks.len() == 1 {
            return Ok(draft);
        }
        diff::coarsen(&mut hunks);
    }
}

/// Diffs two lists, aligning entries by id where they have one. An entry that was updated in place
/// gets its own hunk.
fn diff_entries(old: &str, new: &str) -> Vec<Hunk> {
    let keys = [old, new].map(|list| {
        let mut keys = String::with_capacity(list.len());
        for value in list.split_inclusive('\n') {
            match entry::id(value) {
                // No JSON value starts with `#`.
                Some(id) => keys.extend(["#", &text::normalized(id), "\n"]),
                None => keys.push_str(&text::normalized(value)),
            }
        }
        keys
    });
    let key_hunks = diff::diff_lists(&keys[0], &keys[1]);
    if keys == [old, new] {
        return key_hunks;
    }
    let mut offsets = [0, 0];
    // Returns the byte range of the next `count` entries of one side.
    let mut take = |side: usize, count: u32| {
        let start = offsets[side];
        let values = [old, new][side][start..].split_inclusive('\n').take(count as usize);
        offsets[side] += values.map(str::len).sum::<usize>();
        start..offsets[side]
    };
    let count = |keys: &str| ElementKind::Value.count(keys);
    let (mut hunks, mut matched_from) = (Vec::new(), 0);
    let end = Hunk { old: keys[0].len()..keys[0].len(), new: 0..0 };
    for hunk in key_hunks.into_iter().chain([end]) {
        for _ in 0..count(&keys[0][matched_from..hunk.old.start]) {
            let pair = Hunk { old: take(0, 1), new: take(1, 1) };
            if !text::is_equal(&old[pair.old.clone()], &new[pair.new.clone()]) {
                diff::push_bounded(&mut hunks, pair);
            }
        }
        matched_from = hunk.old.end;
        let (old, new) = (take(0, count(&keys[0][hunk.old])), take(1, count(&keys[1][hunk.new])));
        diff::push_bounded(&mut hunks, Hunk { old, new });
    }
    hunks
}

/// Applies the hunks of a list. A value deleted at one position and inserted at another is a move.
/// Returns `None` if the hunks delete too many entries or the draft exceeds `max_runs`.
fn apply_entries<'a>(
    mut draft: Draft<'a>,
    old: &str,
    new: &'a str,
    hunks: &[Hunk],
    max_runs: usize,
) -> Option<Draft<'a>> {
    let count = |values: &str| ElementKind::Value.count(values);
    // The original id of each deleted value, keyed by the value and its position.
    let mut deleted = BTreeMap::new();
    let (mut position, mut offset) = (0, 0);
    for hunk in hunks {
        position += count(&old[offset..hunk.old.start]);
        offset = hunk.old.end;
        for value in old[hunk.old.clone()].split_inclusive('\n') {
            deleted.insert((value, position), draft.origin_at(position));
            position += 1;
            if deleted.len() > MAX_MATCHED_ENTRIES {
                return None;
            }
        }
    }
    (position, offset) = (0, 0);
    for hunk in hunks {
        position += count(&new[offset..hunk.new.start]);
        let removed = count(&old[hunk.old.clone()]);
        draft.seek(position);
        let (values, concurrent) =
            (new[hunk.new.clone()].split_inclusive('\n'), draft.concurrent_values());
        let find_duplicate = |value, from: u32| {
            let next = concurrent.range((value, from)..).next();
            next.filter(|(other, _)| *other == value).map(|(_, index)| *index)
        };
        if removed > 0 && values.clone().all(|value| find_duplicate(value, 0).is_none()) {
            // Put a replacement directly before the old entries, so that concurrent insertions
            // stay on their side of it.
            draft.skip_hidden_while(|_| true);
        }
        // Consecutive new values are inserted as one run, which starts at `pending_from`.
        let (mut pending_from, mut skipped) = (hunk.new.start, 0);
        offset = hunk.new.start;
        for value in values {
            // Put a duplicate directly after its original, so that the entries stay in order
            // whichever of the two remains.
            if let Some(index) = find_duplicate(value, skipped) {
                draft.insert_at_cursor(&new[pending_from..offset], Deletion::Live);
                draft.skip_concurrent_values(index + 1 - skipped);
                (pending_from, skipped) = (offset, index + 1);
            }
            let source = deleted.range((value, 0)..).next().filter(|(key, _)| key.0 == value);
            if let Some((&key, &origin)) = source {
                deleted.remove(&key);
                draft.insert_at_cursor(&new[pending_from..offset], Deletion::Live);
                draft.insert_moved(value, origin);
                pending_from = offset + value.len();
            }
            (position, offset) = (position + 1, offset + value.len());
            if draft.run_count() > max_runs {
                return None;
            }
        }
        draft.insert_at_cursor(&new[pending_from..offset], Deletion::Live);
        draft.delete(position, removed);
    }
    (draft.run_count() <= max_runs).then_some(draft)
}
