//! Sample Raft messages, whose encodings [`crate::tests::pins`] compares with those of the released
//! format.

use std::sync::Arc;

use crate::raft::{Message, MessageBody};
use crate::tests::pins::{PinnedSamples, entries, member};

fn sample_message_bodies() -> Vec<MessageBody> {
    vec![
        MessageBody::AppendEntries {
            prev_log: (10, 1),
            entries: entries().into_iter().map(Arc::new).collect(),
            commit_index: 9,
            compaction_index: 8,
            read_round: 7,
            quiesce: true,
        },
        MessageBody::AppendResponse {
            match_index: 10,
            rejected_index: Some(12),
            read_round: 7,
            has_full_state: true,
            compaction_index: 5,
        },
        MessageBody::RequestVote { last_log: (10, 1), pre_vote: true, transfer: false },
        MessageBody::VoteResponse { pre_vote: false, granted: true },
        MessageBody::TimeoutNow,
        MessageBody::ProbeLeader,
        MessageBody::Removed { member: member(1), as_of: (10, 1) },
    ]
}

/// Returns one Raft message of each kind.
pub(crate) fn messages() -> Vec<Message> {
    let message = |body| Message { term: 2, body };
    sample_message_bodies().into_iter().map(message).collect()
}

pub(crate) fn add_samples(golden_samples: &mut PinnedSamples) {
    golden_samples.add_variants("raft-body", &sample_message_bodies());
    golden_samples.add_values("raft-message", &messages());
}
