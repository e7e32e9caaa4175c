//! Sample messages for item expiry and restores.

use bytes::Bytes;
use kinfold_causality::expiry::{Expiry, ExpiryChange};
use kinfold_causality::id::Partition;
use kinfold_causality::siblings::{SiblingSet, Version};

use super::{context, dot, key};
use crate::anti_entropy::AntiEntropyRequest;
use crate::message::{Message, MessageId};
use crate::rpc::PeerRequest;

/// Returns a sibling set whose value has an expiry time.
pub fn expiring_set() -> SiblingSet {
    let expires = Some(Expiry { at_us: 5_000_000, created_at_us: 20, change: None });
    let version = Version {
        expires,
        ..Version::new(Some(Bytes::from_static(b"value")), "text/plain".into(), 30)
    };
    SiblingSet::delta(&context(), dot(9), version)
}

/// Returns a sibling set whose expiry an operation has changed, which needs format 9.
pub fn set_with_changed_expiry() -> SiblingSet {
    let (context, mut versions) = expiring_set().into_parts();
    let mut version = versions.next().expect("the set has a version");
    let change = Some(ExpiryChange { set_at_us: 30, replaces_us: 25 });
    version.expires = version.expires.map(|expiry| Expiry { change, ..expiry });
    SiblingSet::delta(&context, dot(9), version)
}

/// Returns a write, an expiry confirmation and a restore of an expiring item.
pub fn messages(id: MessageId) -> [Message; 3] {
    let partition = Partition(3);
    [
        Message::Write { id, partition, key: key(), set: expiring_set(), hint_for: None },
        Message::PeerRequest {
            id,
            request: PeerRequest::AntiEntropy(AntiEntropyRequest::ConfirmExpired {
                partition,
                items: vec![(key(), expiring_set().hash())],
            })
            .into(),
        },
        super::forward_message(
            id.0,
            crate::message::ItemOperation::Restore { set: expiring_set() },
        ),
    ]
}
