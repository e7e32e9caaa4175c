//! Models TTL expiry, interleaved with writes and merges.
//!
//! If two of the three primaries hold the same state, they can atomically agree that all its
//! versions have expired. One of them then sends the remaining causal context to all primaries,
//! including itself. The model has no clock, so any version can expire at any step.

use super::node::{PRIMARIES, Packet};
use super::state::{Because, Message, State};
use super::{Broken, Model};

impl Model {
    /// Returns true if a majority of primaries hold this node's state and so could agree that it
    /// has expired.
    pub(super) fn may_end(&self, state: &State, at: usize) -> bool {
        let held = &state.nodes[at].held;
        let is_same = |other: &usize| state.nodes[*other].held.hash == held.hash;
        state.ends_left > 0
            && held.set.has_versions()
            && (0..PRIMARIES).filter(is_same).count() > PRIMARIES / 2
    }

    /// Marks this node's versions as expired and sends their removal to all primaries.
    pub(super) fn end(&self, state: &mut State, at: usize) {
        state.ends_left -= 1;
        let node = &state.nodes[at];
        for (dot, _) in node.set().siblings() {
            for write in &mut state.ghost.writes {
                write.ended |= write.dot == dot;
            }
        }
        let mut left = node.set().without_versions();
        if self.is(Broken::RemovalCoversUnseen) {
            for other in &state.nodes {
                left.sync(&other.set().without_versions());
            }
        }
        let (set, carries) = (Packet::new(left), node.known);
        let orders = (0..PRIMARIES).map(|to| Message::Store {
            from: at,
            to,
            set: set.clone(),
            carries,
            hint_for: None,
            because: Because::Exchange,
        });
        state.network.extend(orders);
    }
}
