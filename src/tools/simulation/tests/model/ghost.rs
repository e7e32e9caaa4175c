//! Ghost state: the true history of a run, with the exact set of writes that each write supersedes.
//!
//! It does not use causal contexts, so it can serve as an oracle for them.
//! [`GhostHistory::is_preserved`] is transitive: a write counts as safely superseded only if its
//! successor is itself preserved.

use kinfold_causality::dot::Dot;

/// A bit set of indices into [`GhostHistory::writes`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord)]
pub struct WriteMask(pub u32);

impl WriteMask {
    pub fn contains(self, write: usize) -> bool {
        self.0 & (1 << write) != 0
    }

    pub fn union_with(&mut self, other: WriteMask) {
        self.0 |= other.0;
    }

    pub fn with(self, write: usize) -> WriteMask {
        WriteMask(self.0 | 1 << write)
    }

    pub fn intersects(self, other: WriteMask) -> bool {
        self.0 & other.0 != 0
    }
}

impl std::fmt::Debug for WriteMask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries((0..32).filter(|write| self.contains(*write))).finish()
    }
}

/// The model checker's ground-truth record of one stored write.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct GhostWrite {
    pub dot: Dot,
    /// The writes that this write supersedes: those observed by the client or merge that produced
    /// it.
    pub supersedes: WriteMask,
    pub is_delete: bool,
    /// Whether the write was acknowledged to the client.
    pub acked: bool,
    /// Whether a tombstone GC vote allowed replicas to purge this delete.
    pub garbage_collected: bool,
    /// Whether a majority agreed that the write has expired.
    pub expired: bool,
}

/// All writes of a run, in order of creation.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct GhostHistory {
    pub writes: Vec<GhostWrite>,
    /// Whether two writes were assigned the same dot (write id), which violates an invariant.
    pub has_duplicate_dot: bool,
}

impl GhostHistory {
    /// Records a stored write and returns its index.
    pub fn record_write(&mut self, dot: Dot, supersedes: WriteMask, is_delete: bool) -> usize {
        self.has_duplicate_dot |= self.writes.iter().any(|write| write.dot == dot);
        self.writes.push(GhostWrite {
            dot,
            supersedes,
            is_delete,
            acked: false,
            garbage_collected: false,
            expired: false,
        });
        self.writes.len() - 1
    }

    /// Returns true if a write has not been lost: it is still stored, was garbage-collected, has
    /// expired, or is superseded by a write that has not been lost either.
    pub fn is_preserved(&self, write: usize, is_live: &[bool]) -> bool {
        let entry = &self.writes[write];
        entry.garbage_collected
            || entry.expired
            || is_live[write]
            || (write + 1..self.writes.len()).any(|later_index| {
                self.writes[later_index].supersedes.contains(write)
                    && self.is_preserved(later_index, is_live)
            })
    }

    /// Returns true if an acknowledged or garbage-collected write supersedes this one.
    pub fn is_superseded(&self, write: usize) -> bool {
        self.writes.iter().any(|later_write| {
            later_write.supersedes.contains(write)
                && (later_write.acked || later_write.garbage_collected)
        })
    }
}
