//! One run of keys, read from r of its owners and joined, as a machine.
//!
//! Each owner says how far it went. The run joins items by key, and ends at the smallest of these
//! places: beyond it one owner may know more than the others, so the run could miss a deletion.
//! (Compare the short reads of Cassandra's range queries; Riak's coverage queries ask one owner and
//! miss what it lacks.)
//!
//! One owner returns its rows, the others only the hashes of their states. Owners whose hashes
//! differ are asked for their rows, too. If the page needs only hashes, all owners return hashes
//! first.
//!
//! Promises: the result is joined from at least r of the partition's owners; a node that could not
//! read does not count. Not promised: a run of items that only stand-ins hold. Stand-ins cannot
//! tell what is missing, so they do not count, but their rows are joined, too.

use super::super::id::{ItemKey, NodeId};
use super::super::sabotage::{Variant, broken};
use super::super::scan::{KeyRange, Row, Rows};
use super::super::siblings::{SiblingSet, StateHash};

/// What the run knows of one node.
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
    /// Whether the node was asked for hashes only.
    brief: bool,
    /// Whether its hashes differ from another owner's rows, so that its own rows are needed.
    differs: bool,
    known: Known,
}

impl Owner {
    /// Whether the node has returned its rows, or is to return them.
    fn gives_rows(&self) -> bool {
        self.primary && !self.brief && matches!(self.known, Known::Asked | Known::Rows(_))
    }
}

/// How far the run has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RunState {
    Waiting,
    /// Enough owners have answered.
    Met,
    /// Too few owners will answer; this many have.
    Unmet(u32),
}

/// A run that is being read.
#[derive(Debug)]
pub(super) struct Run {
    owners: Vec<Owner>,
    r: usize,
    /// How many more nodes are asked than needed, because some are slow.
    spare: usize,
    /// Whether hashes are enough, as long as all owners have the same.
    brief: bool,
}

/// A row of a run.
#[derive(Debug)]
pub(super) struct JoinedRow {
    pub key: ItemKey,
    /// The hash of the joined state; none if no owner has this state.
    pub state: Option<StateHash>,
    /// None where the hash is enough.
    pub set: Option<SiblingSet>,
    /// See [`Row::until_us`].
    pub until_us: Option<u64>,
}

/// The result of a run.
#[derive(Debug, Default)]
pub(super) struct Joined {
    /// In the order of the run, tombstones included.
    pub rows: Vec<JoinedRow>,
    /// The last key that the run went through; none when it went through the whole range.
    pub reached: Option<ItemKey>,
}

impl Run {
    /// A run in a partition with this preference list, whose first `n` nodes are its owners.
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
        // This node is the cheapest to ask. Nodes that seem down are asked last, but they are
        // asked.
        owners.sort_by_key(|owner| (owner.node != me, !is_up(owner.node)));
        owners.extend(stand_ins.map(|node| owner(node, false)));
        Run { owners, r, spare: 0, brief: false }
    }

    /// The same run for a page that needs only the hashes of states.
    pub fn of_states(self) -> Self {
        Run { brief: true, ..self }
    }

    /// The nodes to ask next, and whether hashes are enough from each.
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
            // Stand-ins hold few items, and most of those are new to the owners.
            owner.brief = self.brief || has_rows && owner.primary && !owner.differs;
            has_rows |= owner.primary;
            owner.known = Known::Asked;
            next.push((owner.node, owner.brief));
        }
        next
    }

    /// Whether some owners must be asked for their rows, because their hashes differ from those of
    /// another owner's rows. Call this once enough nodes have answered.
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
        // No owner has returned rows, so those of the first node that answered are compared.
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

    /// Whether all owners have the same states, and no stand-in has any.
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

    /// A node returned its rows of this range.
    pub fn on_rows(&mut self, node: NodeId, range: &KeyRange, reverse: bool, rows: Rows) {
        let known = match is_sound(range, reverse, &rows) {
            true => Known::Rows(rows),
            false => Known::Failed,
        };
        self.settle(node, known);
    }

    /// A node cannot answer.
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

    /// Some nodes are slow: the run asks one more owner, and does not wait for stand-ins.
    pub fn on_hedge(&mut self) {
        self.spare += 1;
        for owner in self.owners.iter_mut().filter(|owner| !owner.primary) {
            if matches!(owner.known, Known::Asked) {
                owner.known = Known::Failed;
            }
        }
    }

    /// Whether enough owners have answered.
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

    /// The first node that counted.
    pub fn read_from(&self) -> Option<NodeId> {
        let mut owners = self.owners.iter();
        let owner = owners.find(|owner| matches!(owner.known, Known::Rows(_)));
        owner.map(|owner| owner.node)
    }

    /// Joins the answers, up to the place that all of them reached.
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
                // One of them went through the whole range.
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

/// Whether two owners have the same items as far as both went.
fn agree(one: &Rows, other: &Rows) -> bool {
    let is_same = |(one, other): (&Row, &Row)| one.key == other.key && one.state == other.state;
    let both = one.rows.len().min(other.rows.len());
    let ends_early = |less: &Rows| less.rows.len() > both || !less.done;
    // An owner that went through the whole range and has fewer items lacks some that the other has.
    let is_whole = one.rows.len() == other.rows.len() || ends_early(one) && ends_early(other);
    is_whole && one.rows.iter().zip(&other.rows).all(is_same)
}

/// Whether an answer lies in the range, is in order, and moves on. A peer's answer must not send a
/// page round in circles.
fn is_sound(range: &KeyRange, reverse: bool, answer: &Rows) -> bool {
    let rows = &answer.rows;
    let in_order = rows.is_sorted_by(|one, next| match reverse {
        false => one.key < next.key,
        true => one.key > next.key,
    });
    let in_range = rows.iter().all(|row| range.contains(&row.key));
    in_order && in_range && (answer.done || !rows.is_empty())
}

/// Joins two lists of rows that are in the same order.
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
