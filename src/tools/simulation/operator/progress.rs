//! Distinguishes a slow step from a stalled one.
//!
//! A step makes progress while nodes gain or drop copies of the items that existed at its start. Each
//! copy counts once in each direction, so neither client writes nor a transfer that keeps restarting
//! can prolong a step forever.

use std::collections::BTreeSet;

use kinfold_protocol::hint::HINT_BACKOFF_MAX_MS;

/// Time without progress after which a step has stalled. Allows for two failed attempts at the longest
/// backoff of any repair.
pub(super) const STALL_TIMEOUT_MS: u64 = 3 * HINT_BACKOFF_MAX_MS;
/// Interval between samples, each of which reads every item on every node. Most steps end sooner.
pub(super) const SAMPLE_INTERVAL_MS: u64 = 10_000;

/// Whether a node stores an item.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct CopyState {
    pub node: usize,
    pub item_index: usize,
    pub is_stored: bool,
}

/// The progress of one step.
pub(super) struct Progress {
    seen_states: BTreeSet<CopyState>,
    last_sample_ms: u64,
    last_progress_ms: u64,
}

impl Progress {
    /// Starts tracking a step that begins at `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Progress { seen_states: BTreeSet::new(), last_sample_ms: now_ms, last_progress_ms: now_ms }
    }

    /// Returns true if it is time to call [`Self::record`].
    pub fn is_sample_due(&self, now_ms: u64) -> bool {
        now_ms >= self.last_sample_ms + SAMPLE_INTERVAL_MS
    }

    /// Records a sample. Any state that no earlier sample had counts as progress.
    pub fn record(&mut self, now_ms: u64, states: impl IntoIterator<Item = CopyState>) {
        self.last_sample_ms = now_ms;
        for state in states {
            if self.seen_states.insert(state) {
                self.last_progress_ms = now_ms;
            }
        }
    }

    /// Returns true if the samples have shown no progress for [`STALL_TIMEOUT_MS`].
    pub fn is_stalled(&self) -> bool {
        self.last_sample_ms >= self.last_progress_ms + STALL_TIMEOUT_MS
    }
}
