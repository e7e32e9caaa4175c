//! Fixtures for tests in this and other crates. The server does not use them.

use bytes::Bytes;

use crate::context::Context;
use crate::dot::{Actor, Dot, Epoch};
use crate::id::NodeId;
use crate::random::Rng;
use crate::replica::{ClientWrite, MintParams, Row, plan_write};
use crate::siblings::{SiblingSet, Version};

impl Rng {
    /// Returns a number in `min..=max`.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max - min + 1)
    }

    /// Returns true with a probability of `permille` in 1,000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1_000) < permille
    }
}

/// Returns fixed test parameters for generating dots (write ids) on node 1.
pub fn mint_params(fresh_epoch: u64) -> MintParams {
    MintParams { node: NodeId(1), incarnation: 7, now_us: 1_000, fresh_epoch: Epoch(fresh_epoch) }
}

/// Returns the delta of a blind write on another node.
pub fn peer_delta(counter: u64, value: &'static str) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(99), epoch: Epoch(9) }, counter };
    let version =
        Version::new(Some(Bytes::from_static(value.as_bytes())), "text/plain".into(), 500);
    SiblingSet::delta(&Context::new(), dot, version)
}

/// Builds a test row from writes given as `(is_from_peer, client_read_row_first, peer_counter,
/// value)`. An empty value is a delete.
pub fn row_from_writes(writes: Vec<(bool, bool, u64, String)>) -> Row {
    let mut row = Row::default();
    for (is_from_peer, has_read, counter, value) in writes {
        if is_from_peer {
            row.set.sync(&peer_delta(counter, "theirs"));
            continue;
        }
        let write = ClientWrite::new(
            if has_read { row.set.context().clone() } else { Context::new() },
            (!value.is_empty()).then(|| Bytes::from(value)),
            "text/plain".into(),
        );
        row = plan_write(row, &write, &mint_params(5)).0;
    }
    row
}

/// Generates rows with up to five writes.
#[cfg(test)]
pub(crate) fn arbitrary_rows() -> impl proptest::strategy::Strategy<Value = Row> {
    use proptest::prelude::*;

    let write = (any::<bool>(), any::<bool>(), 1u64..4, "[a-z]{0,40}");
    prop::collection::vec(write, 0..6).prop_map(row_from_writes)
}
