//! Sample messages for item expiry and restores.

use bytes::Bytes;

use super::{context, dot, key};
use crate::exchange::Ask;
use crate::expiry::Expiry;
use crate::id::Partition;
use crate::message::{Message, MessageId};
use crate::questions::Question;
use crate::siblings::{SiblingSet, Version};

/// Returns a sibling set whose value has an expiry time.
pub fn expiring() -> SiblingSet {
    let expires = Some(Expiry { at_us: 5_000_000, since_us: 20 });
    let version = Version {
        expires,
        ..Version::new(Some(Bytes::from_static(b"value")), "text/plain".into(), 30)
    };
    SiblingSet::delta(&context(), dot(9), version)
}

/// Returns a write, an expiry confirmation and a restore of an expiring item.
pub fn messages(id: MessageId) -> [Message; 3] {
    let partition = Partition(3);
    [
        Message::Write { id, partition, key: key(), set: expiring(), hint_for: None },
        Message::Ask {
            id,
            question: Question::Exchange(Ask::Ended {
                partition,
                items: vec![(key(), expiring().hash())],
            })
            .into(),
        },
        super::forward(id.0, crate::message::Ask::Restore { set: expiring() }),
    ]
}
