//! The messages that nodes exchange about a room. Any of them may be lost.

use std::time::Duration;

use bytes::Bytes;
use kinfold_causality::incarnation::ItemIncarnation;
use serde::{Deserialize, Serialize};

/// How long an announcement is valid. It allows for two lost ones.
pub const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(16);

/// A message about one room. Append new variants at the end; older releases ignore them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Sent to all nodes while the room is open, and in response to a newcomer's announcement.
    Announce { is_new: bool },
    /// Sent when the room closes.
    Depart,
    /// A message of the client protocol: a change of presence, or an update to a first incarnation.
    Forward(Bytes),
    /// A message with an update to a later incarnation.
    ForwardUpdate(ItemIncarnation, Bytes),
    /// The sender's replica may have changed. Repeated for each announcement until it is acknowledged.
    Changed { version: u64 },
    /// Acknowledges `Changed`.
    ChangeSeen { version: u64 },
    /// Asks the room's clients to send their presence again.
    RenewPresence,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_encoding() {
        let payload = Bytes::from_static(&[7]);
        for (message, pinned) in [
            (PeerMessage::Announce { is_new: true }, vec![0_u8, 1]),
            (PeerMessage::Depart, vec![1]),
            (PeerMessage::Forward(payload.clone()), vec![2, 1, 7]),
            (PeerMessage::ForwardUpdate(ItemIncarnation(9), payload), vec![3, 9, 1, 7]),
            (PeerMessage::Changed { version: 9 }, vec![4, 9]),
            (PeerMessage::ChangeSeen { version: 9 }, vec![5, 9]),
            (PeerMessage::RenewPresence, vec![6]),
        ] {
            assert_eq!(postcard::to_vec(&message).expect("bytes"), pinned);
        }
    }
}
