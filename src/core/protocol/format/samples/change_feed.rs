//! Sample change feed messages for tests.

use kinfold_causality::id::Partition;

use super::{key, sibling_set};
use crate::anti_entropy::{self, PartitionLogPositions, RootComparison};
use crate::changes::{
    self, ChangeBatch, ChangeLogPosition, ChangeLogRead, ChangeLogStart, ChangedRow,
};
use crate::message::{Message, MessageId, Rejection};
use crate::rpc::{PeerRequest, PeerResponse};

/// Returns one of each change feed request and response.
pub fn messages(id: MessageId) -> Vec<Message> {
    let position = || ChangeLogPosition { log_id: 99, last_read_sequences: vec![300, 0] };
    let log_positions = || PartitionLogPositions { log_id: 99, sequences: vec![300] };
    let read_request = |start| Message::PeerRequest {
        id,
        request: PeerRequest::Changes(changes::ChangeLogRequest::Read(ChangeLogRead {
            table: key().table(),
            partitions: [1, 2, 7].into_iter().map(Partition).collect(),
            start,
            subscribed_at_us: 5_000_000,
            is_within_retention: true,
            limit: 100,
        }))
        .into(),
    };
    let response = ChangeBatch {
        replica_lag_ms: 0,
        rows: vec![ChangedRow {
            key: key(),
            state: sibling_set(b"value").hash(),
            set: sibling_set(b"value"),
        }],
        position: position(),
        done: true,
    };
    vec![
        read_request(ChangeLogStart::Now),
        read_request(ChangeLogStart::Start),
        read_request(ChangeLogStart::After(position())),
        Message::PeerResponse { id, response: PeerResponse::Changes(Ok(response)) },
        Message::PeerResponse {
            id,
            response: PeerResponse::Changes(Err(Rejection::CursorExpired)),
        },
        Message::PeerResponse {
            id,
            response: PeerResponse::AntiEntropy(Ok(
                anti_entropy::AntiEntropyResponse::RootsWithLogPositions {
                    comparisons: vec![RootComparison::Same],
                    log_positions: log_positions(),
                },
            )),
        },
    ]
}
