//! Row fixtures for tests in this and other crates. The server does not use them.

use bytes::Bytes;

use crate::context::Context;
use crate::dot::{Actor, Dot, Epoch};
use crate::id::NodeId;
use crate::replica::{Draft, Minting, Row, plan_write};
use crate::siblings::{SiblingSet, Version};

/// Returns fixed parameters for minting dots on node 1.
pub fn minting(fresh_epoch: u64) -> Minting {
    Minting { node: NodeId(1), incarnation: 7, now_us: 1_000, fresh_epoch: Epoch(fresh_epoch) }
}

/// Returns the delta of a blind write on another node.
pub fn foreign_set(counter: u64, value: &'static str) -> SiblingSet {
    let dot = Dot { actor: Actor { node: NodeId(99), epoch: Epoch(9) }, counter };
    let version = Version {
        value: Some(Bytes::from_static(value.as_bytes())),
        content_type: "text/plain".into(),
        written_at_us: 500,
        stands_for: None,
        expires: None,
    };
    SiblingSet::delta(&Context::new(), dot, version)
}

/// Builds a row from a sequence of writes. Each is a tuple: whether another node made it, whether
/// its client had read the row, the other node's counter, and the value (empty for a delete).
pub fn row_after(writes: Vec<(bool, bool, u64, String)>) -> Row {
    let mut row = Row::default();
    for (foreign, informed, counter, value) in writes {
        if foreign {
            row.set.sync(&foreign_set(counter, "theirs"));
            continue;
        }
        let draft = Draft {
            client: if informed { row.set.context().clone() } else { Context::new() },
            value: (!value.is_empty()).then(|| Bytes::from(value)),
            content_type: "text/plain".into(),
            once: None,
            ends_us: None,
            now_us: 0,
            #[cfg(feature = "next-release")]
            next_release: None,
        };
        row = plan_write(row, &draft, &minting(5)).0;
    }
    row
}

/// Generates rows with up to five writes.
#[cfg(test)]
pub(crate) fn rows() -> impl proptest::strategy::Strategy<Value = Row> {
    use proptest::prelude::*;

    let write = (any::<bool>(), any::<bool>(), 1u64..4, "[a-z]{0,40}");
    prop::collection::vec(write, 0..6).prop_map(row_after)
}
