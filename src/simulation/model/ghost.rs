//! The true history of a run, which no node knows: every write with the exact set of writes that it
//! supersedes.
//!
//! Nothing here uses contexts, so it can check the causality that nodes and clients carry.
//! Promises: [`Ghost::is_safe`] follows chains of superseding writes to their end, so a write
//! counts as superseded only if what superseded it survived in its turn.

use crate::protocol::dot::Dot;

/// A set of writes, by their places in [`Ghost::writes`].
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

/// One write that a node stored.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Written {
    pub dot: Dot,
    /// The writes that its client, or the fold that made it, had seen.
    pub covers: Known,
    pub deletes: bool,
    /// Whether a client got the answer that it is stored.
    pub acked: bool,
    /// Whether the vote decided that its replicas may forget it.
    pub reaped: bool,
    /// Whether a majority agreed that it has ended.
    pub ended: bool,
}

/// All writes, in the order in which they were minted.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Ghost {
    pub writes: Vec<Written>,
    /// Whether two writes got one dot.
    pub minted_twice: bool,
}

impl Ghost {
    /// Notes a stored write, and returns its place.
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

    /// Whether a write lives (`lives` says so for each), was reaped, has ended, or was superseded
    /// by a write that is safe itself.
    pub fn is_safe(&self, write: usize, lives: &[bool]) -> bool {
        let it = &self.writes[write];
        it.reaped
            || it.ended
            || lives[write]
            || (write + 1..self.writes.len())
                .any(|later| self.writes[later].covers.has(write) && self.is_safe(later, lives))
    }

    /// Whether an acknowledged or reaped write superseded this one.
    pub fn is_over(&self, write: usize) -> bool {
        self.writes.iter().any(|later| later.covers.has(write) && (later.acked || later.reaped))
    }
}
