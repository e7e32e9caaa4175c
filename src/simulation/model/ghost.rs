//! Ghost state: the true history of a run, with the exact set of writes that each write supersedes.
//!
//! It does not use causal contexts, so it can serve as an oracle for them.
//! [`GhostHistory::is_preserved`] is transitive: a write counts as safely superseded only if its
//! successor is itself preserved.

use crate::protocol::dot::Dot;

/// A bit set of indices into [`GhostHistory::writes`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, PartialOrd, Ord)]
pub struct Known(pub u32);

impl Known {
    pub fn has(self, write: usize) -> bool {
        self.0 & (1 << write) != 0
    }

    pub fn add(&mut self, other: Known) {
        self.0 |= other.0;
    }

    pub fn with(self, write: usize) -> Known {
        Known(self.0 | 1 << write)
    }

    pub fn meets(self, other: Known) -> bool {
        self.0 & other.0 != 0
    }
}

impl std::fmt::Debug for Known {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries((0..32).filter(|write| self.has(*write))).finish()
    }
}

/// The true record of one stored write.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Written {
    pub dot: Dot,
    /// Writes that the client, or the merge that produced this write, had observed.
    pub covers: Known,
    pub deletes: bool,
    /// Whether the write was acknowledged to the client.
    pub acked: bool,
    /// Whether a tombstone GC vote allowed replicas to purge this delete.
    pub reaped: bool,
    /// Whether a majority agreed that the write has expired.
    pub ended: bool,
}

/// All writes of a run, in order of creation.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Ghost {
    pub writes: Vec<Written>,
    /// Whether two writes were assigned the same dot.
    pub minted_twice: bool,
}

impl Ghost {
    /// Records a stored write and returns its index.
    pub fn note(&mut self, dot: Dot, covers: Known, deletes: bool) -> usize {
        self.minted_twice |= self.writes.iter().any(|write| write.dot == dot);
        self.writes.push(Written {
            dot,
            covers,
            deletes,
            acked: false,
            reaped: false,
            ended: false,
        });
        self.writes.len() - 1
    }

    /// Returns true if a write is live, garbage-collected, expired, or superseded by a write that
    /// is itself preserved.
    pub fn is_safe(&self, write: usize, lives: &[bool]) -> bool {
        let it = &self.writes[write];
        it.reaped
            || it.ended
            || lives[write]
            || (write + 1..self.writes.len())
                .any(|later| self.writes[later].covers.has(write) && self.is_safe(later, lives))
    }

    /// Returns true if an acknowledged or garbage-collected write supersedes this one.
    pub fn is_over(&self, write: usize) -> bool {
        self.writes.iter().any(|later| later.covers.has(write) && (later.acked || later.reaped))
    }
}
