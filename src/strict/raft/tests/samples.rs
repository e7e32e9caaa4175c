//! Samples of Raft messages, whose encodings [`crate::tests::pins`] pins.

use std::sync::Arc;

use crate::raft::{Body, Message};
use crate::tests::pins::{Pins, entries, member};

fn bodies() -> Vec<Body> {
    vec![
        Body::Append {
            before: (10, 1),
            entries: entries().into_iter().map(Arc::new).collect(),
            committed: 9,
            common: 8,
            round: 7,
            rest: true,
        },
        Body::Appended { matched: 10, refused: Some(12), round: 7, whole: true, floor: 5 },
        Body::Ask { last: (10, 1), trial: true, urged: false },
        Body::Answer { trial: false, granted: true },
        Body::Stand,
        Body::Knock,
        Body::Dismissed { member: member(1), by: (10, 1) },
    ]
}

/// Returns one Raft message of each kind.
pub(crate) fn messages() -> Vec<Message> {
    let message = |body| Message { term: 2, body };
    bodies().into_iter().map(message).collect()
}

pub(crate) fn pin(pins: &mut Pins) {
    pins.variants("raft-body", &bodies());
    pins.values("raft-message", &messages());
}
