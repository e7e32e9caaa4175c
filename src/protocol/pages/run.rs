//! The state machine of a quorum read of one batch of a key range.
//!
//! Each replica returns a prefix of the range. The rows are joined by key and truncated to the
//! shortest prefix, since beyond it a tombstone on one replica could be missed. (Compare
//! Cassandra's short read protection. Riak's coverage queries read one replica and can miss data.)
//!
//! One primary returns full rows, and the others only state hashes. On a mismatch, their rows are
//! fetched too. In a hash-only scan, all primaries return hashes first.
//!
//! Guarantees: the result joins at least R primaries, and a failed read never counts. Rows from
//! fallbacks are included, but fallbacks do not count towards R because their data is incomplete.
//! Items stored only on fallbacks can be missed.

use super::super::id::{ItemKey, NodeId};
use super::super::sabotage::{Variant, broken};
use super::super::scan::{KeyRange, Row, Rows};
use super::super::siblings::{SiblingSet, StateHash};

/// The progress of a range read on one replica.
#[derive(Debug)]
enum Known {
    Nothing,
    Asked,
    Rows(Rows),
    Failed,
}

#[derive(Debug)]
struct Owner {
    node: NodeId,
    primary: bool,
    /// Whether only hashes were requested from this node.
    brief: bool,
    /// Whether its hashes differ from another replica's, so that its full rows are needed.
    differs: bool,
    known: Known,
}

impl Owner {
    /// Returns whether this is a primary whose full rows were requested or received.
    fn gives_rows(&self) -> bool {
        self.primary && !self.brief && matches!(self.known, Known::Asked | Known::Rows(_))
    }
}

/// Whether a range read has met its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RunState {
    Waiting,
    /// At least R primaries have responded.
    Met,
    /// The quorum cannot be met. Holds the number of primaries that responded.
    Unmet(u32),
}

/// The coordinator's state for one quorum range read.
#[derive(Debug)]
pub(super) struct Run {
    owners: Vec<Owner>,
    r: usize,
    /// Number of primaries to query beyond R, because of slow responses.
    spare: usize,
    /// Whether hashes suffice. Cleared when replicas disagree.
    brief: bool,
}

/// One item, joined across the replicas of a range read.
#[derive(Debug)]
pub(super) struct JoinedRow {
    pub key: ItemKey,
    /// The state hash; `None` if differing states were joined and it must be recomputed.
    pub state: Option<StateHash>,
    /// The joined state; `None` in a hash-only read.
    pub set: Option<SiblingSet>,
    /// When the item stops being readable; see [`ScanRow::visible_until_us`].
    pub until_us: Option<u64>,
}

/// The joined result of a quorum range read.
#[derive(Debug, Default)]
pub(super) struct Joined {
    /// The rows in scan order, including tombstones.
    pub rows: Vec<JoinedRow>,
    /// The last key covered; `None` if the entire range was read.
    pub reached: Option<ItemKey>,
}

impl Run {
    /// Creates a range read. The first `n` nodes of `preference` are the primaries.
    pub fn new(
        preference: &[NodeId],
        n: usize,
        r: usize,
        strict: bool,
        me: NodeId,
        is_up: impl Fn(NodeId) -> bool,
    ) -> Self {
        let is_up = |node: NodeId| node == me || is_up(node);
        let (primaries, others) = preference.split_at(n.min(preference.len()));
        let away = primaries.iter().filter(|node| !is_up(**node)).count();
        let stand_ins = others.iter().filter(|node| is_up(**node));
        let stand_ins = stand_ins.take(if strict { 0 } else { away });
        let owner = |node: &NodeId, primary| Owner {
            node: *node,
            primary,
            brief: false,
            differs: false,
            known: Known::Nothing,
        };
        let mut owners: Vec<Owner> = primaries.iter().map(|node| owner(node, true)).collect();
        // Prefer the local replica, and try nodes that seem down last.
        owners.sort_by_key(|owner| (owner.node != me, !is_up(owner.node)));
        owners.extend(stand_ins.map(|node| owner(node, false)));
        Run { owners, r, spare: 0, brief: false }
    }

    /// Makes the read fetch only state hashes, unless the replicas disagree.
    pub fn of_states(self) -> Self {
        Run { brief: true, ..self }
    }

    /// Returns the nodes to query next, each with whether to request only hashes.
    pub fn next(&mut self) -> Vec<(NodeId, bool)> {
        let is_hopeful =
            |owner: &&Owner| owner.primary && matches!(owner.known, Known::Asked | Known::Rows(_));
        let mut asked = self.owners.iter().filter(is_hopeful).count();
        let mut has_rows = self.owners.iter().any(Owner::gives_rows);
        let mut next = Vec::new();
        for owner in &mut self.owners {
            let is_needed = !owner.primary || owner.differs || asked < self.r + self.spare;
            if !matches!(owner.known, Known::Nothing) || !is_needed {
                continue;
            }
            asked += usize::from(owner.primary);
            // Fetch full rows from fallbacks: they have few, and the primaries are missing most of
            // them.
            owner.brief = self.brief || has_rows && owner.primary && !owner.differs;
            has_rows |= owner.primary;
            owner.known = Known::Asked;
            next.push((owner.node, owner.brief));
        }
        next
    }

    /// Marks replicas with mismatching hashes for a full read, and returns whether there are any.
    /// Call once the quorum is met.
    pub fn differ(&mut self) -> bool {
        if self.brief {
            self.brief = self.has_one_state();
            let known = |owner: &&mut Owner| matches!(owner.known, Known::Rows(_));
            let differ = !self.brief;
            for owner in self.owners.iter_mut().filter(known).filter(|_| differ) {
                owner.known = Known::Nothing;
                owner.differs = true;
            }
            return differ;
        }
        let mut owners = self.owners.iter();
        let place = owners.position(|owner| {
            !owner.brief && owner.primary && matches!(owner.known, Known::Rows(_))
        });
        // If no primary returned full rows, use the first response as the reference.
        let place = place.unwrap_or_else(|| {
            let known = |owner: &Owner| matches!(owner.known, Known::Rows(_));
            self.owners.iter().position(known).unwrap_or_default()
        });
        let (before, rest) = self.owners.split_at_mut(place);
        let Some((whole, after)) = rest.split_first_mut() else {
            return false;
        };
        let Known::Rows(rows) = &whole.known else {
            return false;
        };
        let mut differ = false;
        for owner in before.iter_mut().chain(after).filter(|owner| owner.brief) {
            if matches!(&owner.known, Known::Rows(theirs) if !agree(rows, theirs)) {
                owner.known = Known::Nothing;
                owner.differs = true;
                differ = true;
            }
        }
        if whole.brief {
            whole.known = Known::Nothing;
            whole.differs = true;
            differ = true;
        }
        differ
    }

    /// Returns whether all primaries returned the same hashes and no fallback returned a row.
    fn has_one_state(&self) -> bool {
        let mut known = self.owners.iter().filter_map(|owner| match &owner.known {
            Known::Rows(rows) if owner.primary || !rows.rows.is_empty() => Some((owner, rows)),
            _ => None,
        });
        let Some((_, first)) = known.next() else {
            return true;
        };
        known.all(|(owner, rows)| owner.primary && agree(first, rows))
    }

    /// Records a replica's rows. An invalid response counts as a failure.
    pub fn on_rows(&mut self, node: NodeId, range: &KeyRange, reverse: bool, rows: Rows) {
        let known = match is_sound(range, reverse, &rows) {
            true => Known::Rows(rows),
            false => Known::Failed,
        };
        self.settle(node, known);
    }

    /// Records that a replica failed.
    pub fn on_failure(&mut self, node: NodeId) {
        self.settle(node, Known::Failed);
    }

    fn settle(&mut self, node: NodeId, known: Known) {
        let mut owners = self.owners.iter_mut();
        let owner = owners.find(|owner| owner.node == node && matches!(owner.known, Known::Asked));
        if let Some(owner) = owner {
            owner.known = known;
        }
    }

    /// Hedges a slow read: queries one more primary and stops waiting for fallbacks.
    pub fn on_hedge(&mut self) {
        self.spare += 1;
        for owner in self.owners.iter_mut().filter(|owner| !owner.primary) {
            if matches!(owner.known, Known::Asked) {
                owner.known = Known::Failed;
            }
        }
    }

    /// Returns whether the quorum is met, pending or unattainable.
    pub fn state(&self) -> RunState {
        let count = |of: fn(&Owner) -> bool| self.owners.iter().filter(|owner| of(owner)).count();
        let read = count(|owner| owner.primary && matches!(owner.known, Known::Rows(_)));
        let open = count(|owner| owner.primary && matches!(owner.known, Known::Asked));
        let stand_ins = count(|owner| !owner.primary && matches!(owner.known, Known::Asked));
        match read >= self.r {
            true if stand_ins == 0 => RunState::Met,
            true => RunState::Waiting,
            false if open == 0 => RunState::Unmet(read as u32),
            false => RunState::Waiting,
        }
    }

    /// Returns the most preferred node that responded, if any.
    pub fn read_from(&self) -> Option<NodeId> {
        let mut owners = self.owners.iter();
        let owner = owners.find(|owner| matches!(owner.known, Known::Rows(_)));
        owner.map(|owner| owner.node)
    }

    /// Joins the responses, up to the last key that all of them cover.
    pub fn join(self, reverse: bool) -> Joined {
        let comes_before = |one: &ItemKey, other: &ItemKey| match reverse {
            false => one < other,
            true => one > other,
        };
        let mut joined = Joined::default();
        let mut is_first = true;
        let of_states = self.brief;
        for owner in self.owners {
            let Known::Rows(Rows { rows, done }) = owner.known else {
                continue;
            };
            let last = rows.last().filter(|_| !done).map(|row| row.key.clone());
            joined.reached = match (joined.reached, last) {
                (Some(one), Some(other)) => {
                    let least = comes_before(&one, &other) != broken(Variant::ShortRead);
                    Some(if least { one } else { other })
                }
                // One of the two responses covers the entire range.
                (_, _) if !is_first && broken(Variant::ShortRead) => None,
                (one, other) => one.or(other),
            };
            if !owner.brief || of_states && is_first {
                joined.rows = merge(joined.rows, rows, comes_before);
            }
            is_first = false;
        }
        if let Some(reached) = &joined.reached {
            let is_known = |row: &JoinedRow| !comes_before(reached, &row.key);
            let known = joined.rows.partition_point(is_known);
            joined.rows.truncate(known);
        }
        joined
    }
}

/// Returns whether two responses have the same keys and hashes in the range that both cover.
fn agree(one: &Rows, other: &Rows) -> bool {
    let is_same = |(one, other): (&Row, &Row)| one.key == other.key && one.state == other.state;
    let both = one.rows.len().min(other.rows.len());
    let ends_early = |less: &Rows| less.rows.len() > both || !less.done;
    // A replica that finished the range with fewer rows is missing some.
    let is_whole = one.rows.len() == other.rows.len() || ends_early(one) && ends_early(other);
    is_whole && one.rows.iter().zip(&other.rows).all(is_same)
}

/// Returns whether a response is sorted, within the range and makes progress, so that a faulty peer
/// cannot make a scan loop.
fn is_sound(range: &KeyRange, reverse: bool, answer: &Rows) -> bool {
    let rows = &answer.rows;
    let in_order = rows.is_sorted_by(|one, next| match reverse {
        false => one.key < next.key,
        true => one.key > next.key,
    });
    let in_range = rows.iter().all(|row| range.contains(&row.key));
    in_order && in_range && (answer.done || !rows.is_empty())
}

/// Merge-joins two sorted lists of rows, syncing the states of equal keys.
fn merge(
    mine: Vec<JoinedRow>,
    theirs: Vec<Row>,
    comes_before: impl Fn(&ItemKey, &ItemKey) -> bool,
) -> Vec<JoinedRow> {
    let theirs = theirs.into_iter().map(|row| JoinedRow {
        key: row.key,
        state: Some(row.state),
        set: row.set,
        until_us: row.until_us,
    });
    if mine.is_empty() {
        return theirs.collect();
    }
    let mut merged = Vec::with_capacity(mine.len());
    let mut theirs = theirs.peekable();
    for mut row in mine {
        while let Some(other) = theirs.next_if(|other| comes_before(&other.key, &row.key)) {
            merged.push(other);
        }
        if let Some(other) = theirs.next_if(|other| other.key == row.key)
            && other.state != row.state
            && let (Some(set), Some(theirs)) = (&mut row.set, &other.set)
        {
            set.sync(theirs);
            row.state = None;
            row.until_us = set.until_us();
        }
        merged.push(row);
    }
    merged.extend(theirs);
    merged
}

#[cfg(test)]
mod tests;
