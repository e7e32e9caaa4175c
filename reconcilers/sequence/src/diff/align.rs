//! Aligns two token sequences within a work budget.
//!
//! Myers' algorithm handles a region with few differences. Any other region is first split at
//! *anchors*, token sequences that occur once in each version, as in patience diff. A region that
//! has no similarity, or that is left when the budget is exhausted, is replaced entirely.

use super::tokens::Tokens;
use super::{Hunk, Point, push_joined};

/// The work budget of one diff, in comparisons of short tokens. It keeps the alignment below half
/// of the default fuel limit.
const WORK_BUDGET: usize = 4_500_000;
/// The maximum edit distance of one Myers search, whose time and memory are quadratic in it.
const MAX_DISTANCE: usize = 192;
/// The maximum number of anchor candidates, which take 512 KiB. Larger regions are sampled.
const MAX_CANDIDATES: usize = 1 << 15;
/// The anchor lengths to try, in tokens. Long anchors are unique even in a small alphabet, and
/// short ones survive dense edits.
const ANCHOR_LENGTHS: [usize; 3] = [16, 4, 1];

/// The old and the new version.
pub type Versions<'a> = [&'a Tokens<'a>; 2];

/// Computes alignments that share one work budget.
pub struct Aligner {
    budget: usize,
}

impl Aligner {
    pub fn new() -> Self {
        Aligner { budget: WORK_BUDGET }
    }

    pub fn is_exhausted(&self) -> bool {
        self.budget == 0
    }

    /// Charges the budget for one step that reads `bytes` bytes.
    fn charge(&mut self, bytes: usize) {
        self.budget = self.budget.saturating_sub(1 + bytes / 32);
    }

    /// Appends the hunks of `region`. The tokens between the hunks have equal [`Tokens::key`]s.
    pub fn align(&mut self, versions: Versions<'_>, region: Hunk, hunks: &mut Vec<Hunk>) {
        let mut pending = vec![(region, &ANCHOR_LENGTHS[..])];
        while let Some((region, mut lengths)) = pending.pop() {
            let start = self.match_forward(versions, region.start(), region.end());
            let end = self.match_backward(versions, start, region.end());
            let region = Hunk::between(start, end);
            if !region.is_replacement() || self.is_exhausted() {
                self.push_compacted(versions, hunks, region);
                continue;
            }
            let (mut edits, reached) = self.search(versions, &region);
            if reached != end {
                let mut anchors = Vec::new();
                while anchors.is_empty()
                    && let Some(length) = lengths.split_off_first()
                {
                    anchors = self.anchors(versions, &region, *length);
                }
                if !anchors.is_empty() {
                    pending.extend(split(&region, &anchors).rev().map(|part| (part, lengths)));
                    continue;
                }
                // Repetitive text has no anchors. Continue from the furthest point if at least a
                // third of the text up to there matched.
                if 3 * total_size(&edits) <= 2 * Hunk::between(start, reached).size() {
                    pending.push((Hunk::between(reached, end), lengths));
                } else {
                    edits = vec![region];
                }
            }
            edits.into_iter().for_each(|edit| self.push_compacted(versions, hunks, edit));
        }
    }

    /// Appends a hunk. Joins an insertion or deletion with the previous hunk if it can be shifted
    /// there, because the tokens between the two then matched by coincidence.
    fn push_compacted(&mut self, versions: Versions<'_>, hunks: &mut Vec<Hunk>, mut hunk: Hunk) {
        while hunk.size() > 0
            && !hunk.is_replacement()
            && !self.is_exhausted()
            && let Some(last) = hunks.last()
        {
            let end = self.match_backward(versions, last.end(), hunk.end());
            if Hunk::between(last.end(), end).is_replacement() {
                break;
            }
            hunk = Hunk::between(last.start(), end);
            hunks.pop();
        }
        push_joined(hunks, hunk);
    }

    fn is_match(&mut self, [old, new]: Versions<'_>, tokens: Hunk) -> bool {
        self.charge(tokens.size());
        old.key(tokens.old) == new.key(tokens.new)
    }

    /// Returns the end of the common prefix.
    fn match_forward(&mut self, versions: Versions<'_>, mut start: Point, end: Point) -> Point {
        while start[0] < end[0] && start[1] < end[1] {
            let next = [versions[0].after(start[0]), versions[1].after(start[1])];
            if !self.is_match(versions, Hunk::between(start, next)) {
                break;
            }
            start = next;
        }
        start
    }

    /// Returns the start of the common suffix.
    fn match_backward(&mut self, versions: Versions<'_>, start: Point, mut end: Point) -> Point {
        while start[0] < end[0] && start[1] < end[1] {
            let previous = [versions[0].before(end[0]), versions[1].before(end[1])];
            if !self.is_match(versions, Hunk::between(previous, end)) {
                break;
            }
            end = previous;
        }
        end
    }

    /// Runs Myers' greedy search on a region without a common prefix. Returns the furthest point
    /// reached and the hunks that lead to it.
    fn search(&mut self, versions: Versions<'_>, region: &Hunk) -> (Vec<Hunk>, Point) {
        let end = region.end();
        // `rows[d][i]` is the furthest point after `d` edits, of which `i` are deletions.
        let mut rows = vec![vec![Some(region.start())]];
        let best_edit = |previous: &[Option<Point>], deletions: usize| {
            let edit = |index: usize, side: usize| {
                let from = (*previous.get(index)?).filter(|from| from[side] < end[side])?;
                let mut to = from;
                to[side] = versions[side].after(from[side]);
                Some(Hunk::between(from, to))
            };
            match (edit(deletions.wrapping_sub(1), 0), edit(deletions, 1)) {
                (Some(delete), Some(insert)) if delete.old.end > insert.old.end => Some(delete),
                (delete, insert) => insert.or(delete),
            }
        };
        let (mut reached, mut distance, mut deletions) = (region.start(), 0, 0);
        while reached != end && rows.len() <= MAX_DISTANCE && !self.is_exhausted() {
            let mut row = vec![None; rows.len() + 1];
            for (index, slot) in row.iter_mut().enumerate() {
                let edit = best_edit(&rows[rows.len() - 1], index);
                self.charge(edit.as_ref().map_or(0, Hunk::size));
                let Some(edit) = edit.filter(|_| !self.is_exhausted()) else { continue };
                let point = *slot.insert(self.match_forward(versions, edit.end(), end));
                if point[0] + point[1] > reached[0] + reached[1] {
                    (reached, distance, deletions) = (point, rows.len(), index);
                }
            }
            rows.push(row);
        }
        let mut edits = Vec::new();
        for row in rows[..distance].iter().rev() {
            let edit = best_edit(row, deletions).expect("the search followed this path");
            deletions -= usize::from(edit.new.is_empty());
            edits.push(edit);
        }
        let mut hunks = Vec::new();
        edits.into_iter().rev().for_each(|edit| push_joined(&mut hunks, edit));
        (hunks, reached)
    }

    /// Returns the start of the middle token of each anchor of `length` tokens, in order. A hash
    /// collision only yields a poor split point.
    pub fn anchors(&mut self, versions: Versions<'_>, region: &Hunk, length: usize) -> Vec<Point> {
        const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let oldest_weight = MULTIPLIER.wrapping_pow(length as u32);
        let (mut candidates, mut max_hash) = (Vec::new(), u64::MAX);
        for (side, range) in [region.old.clone(), region.new.clone()].into_iter().enumerate() {
            let (mut window, mut hash) = (vec![(0_u64, 0); length], 0_u64);
            for (index, token) in versions[side].within(range).enumerate() {
                self.charge(token.len());
                let key_hash =
                    versions[side].key(token.clone()).iter().fold(1, |hash: u64, byte| {
                        (hash.rotate_left(23) ^ u64::from(*byte)).wrapping_mul(MULTIPLIER)
                    });
                let (oldest, _) =
                    std::mem::replace(&mut window[index % length], (key_hash, token.start));
                hash = hash.wrapping_mul(MULTIPLIER).wrapping_add(key_hash);
                hash = hash.wrapping_sub(oldest.wrapping_mul(oldest_weight));
                while candidates.len() == MAX_CANDIDATES {
                    max_hash /= 2;
                    candidates.retain(|(hash, _, _)| *hash < max_hash);
                }
                if index + 1 >= length && hash < max_hash {
                    candidates.push((hash, side, window[(index - length / 2) % length].1));
                }
            }
        }
        // Sorting costs about three comparisons of tokens per candidate.
        self.budget = self.budget.saturating_sub(3 * candidates.len());
        candidates.sort_unstable();
        let groups = candidates.chunk_by(|one, other| one.0 == other.0);
        let unique = groups.filter_map(|group| match group {
            [(_, 0, old), (_, 1, new)] => Some([*old, *new]),
            _ => None,
        });
        longest_increasing_subsequence(unique.collect())
    }
}

/// Returns the number of bytes that the hunks delete or insert.
pub fn total_size(hunks: &[Hunk]) -> usize {
    hunks.iter().map(Hunk::size).sum()
}

/// Splits a region at ascending points.
pub fn split(region: &Hunk, points: &[Point]) -> impl DoubleEndedIterator<Item = Hunk> {
    (0..=points.len()).map(|index| {
        let start = points[..index].last().copied().unwrap_or(region.start());
        Hunk::between(start, points.get(index).copied().unwrap_or(region.end()))
    })
}

/// Returns the largest subset of `points` that is in the same order in both versions.
pub fn longest_increasing_subsequence(mut points: Vec<[usize; 2]>) -> Vec<[usize; 2]> {
    points.sort_unstable();
    let (mut tails, mut predecessors) = (Vec::<usize>::new(), Vec::new());
    for (index, point) in points.iter().enumerate() {
        let length = tails.partition_point(|tail| points[*tail][1] < point[1]);
        predecessors.push(tails[..length].last().copied());
        match tails.get_mut(length) {
            Some(tail) => *tail = index,
            None => tails.push(index),
        }
    }
    let indexes = std::iter::successors(tails.last().copied(), |index| predecessors[*index]);
    let mut subsequence: Vec<_> = indexes.map(|index| points[index]).collect();
    subsequence.reverse();
    subsequence
}
