//! Reads and writes of this node's own replica that another node coordinates.
//!
//! Promises: a replica acknowledges only what its store has committed; a replica that failed to
//! read says so, and never that it holds nothing.

use super::super::effect::{StoreError, StoreReply, StoreRequest, Stored};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::message::{Message, MessageId, ReadAnswer, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::siblings::{SiblingSet, StateHash};

/// The refusal for a peer that asks for more than this node may do. A node that is unfit neither
/// gives nor takes data. While it is being refilled, a node accepts writes but refuses reads: a
/// missing row may not have been copied yet.
pub(crate) fn refuses(io: &mut Io<'_>, message: &Message) -> Option<Message> {
    let fit = io.cluster.membership.is_fit();
    let refusal = |why: &str| Refusal::NotReady(why.to_owned());
    match message {
        Message::Read { id, partition, .. } if !fit || !io.cluster.is_filled(*partition) => {
            let answer = Err(refusal("it does not hold its data yet"));
            Some(Message::ReadAnswer { id: *id, answer })
        }
        Message::Write { id, .. } if !fit => {
            let answer = Err(refusal("it is not in the cluster"));
            Some(Message::WriteAnswer { id: *id, answer })
        }
        Message::Write { id, partition, .. } if !io.cluster.has_partition(*partition) => {
            let answer = Err(refusal("the layout has no such partition"));
            Some(Message::WriteAnswer { id: *id, answer })
        }
        Message::Ask { id, question } if !fit => {
            let answer = question.refuse(refusal("it is not in the cluster"));
            Some(Message::Answer { id: *id, answer })
        }
        _ => None,
    }
}

/// The row was read, or could not be.
pub(crate) fn on_row(
    io: &mut Io<'_>,
    (from, id): (NodeId, MessageId),
    partition: Partition,
    reply: Stored,
) {
    let answer = match reply {
        Ok(StoreReply::Row(row)) => {
            Ok(ReadAnswer::State(row.map(|(row, _)| row.set).unwrap_or_default()))
        }
        Ok(StoreReply::State(state)) => {
            // A row may hold only its memory of minting, without any state.
            let hash = state.unwrap_or(StateHash::OF_NOTHING);
            Ok(ReadAnswer::Hash { hash, is_empty: hash == StateHash::OF_NOTHING })
        }
        Ok(other) => unreachable!("a read is answered by a row, not {other:?}"),
        Err(_) if broken(Variant::FailedReadIsAbsent) => Ok(ReadAnswer::State(SiblingSet::new())),
        Err(error) => Err(refusal(io, partition, error)),
    };
    io.send(from, Message::ReadAnswer { id, answer });
}

/// A coordinator asks this node to store a write, as a stand-in for `hint_for` if that is set.
pub(crate) fn on_write(
    io: &mut Io<'_>,
    (from, id): (NodeId, MessageId),
    partition: Partition,
    key: ItemKey,
    set: SiblingSet,
    hint_for: Option<NodeId>,
) {
    if !set.is_well_formed() {
        let malformed = StoreError::Corrupt("a peer sent a malformed state".to_owned());
        let answer = Err(Refusal::Storage(malformed));
        io.send(from, Message::WriteAnswer { id, answer });
        return;
    }
    // A hint for this node itself is not needed: the write has arrived.
    let hint_for = hint_for.filter(|primary| *primary != io.me);
    if broken(Variant::AckBeforeCommit) {
        let answer = Ok(());
        io.send(from, Message::WriteAnswer { id, answer });
    }
    let job = Job::PeerWrite { from, id, partition, hint_for };
    let max_actors = io.cluster.max_actors(&key);
    let hints = hint_for.into_iter().collect();
    let request = StoreRequest::sync(partition, key, set, max_actors, hints);
    io.store(job, request);
}

/// The write is stored, or is not.
pub(crate) fn on_written(
    io: &mut Io<'_>,
    (from, id): (NodeId, MessageId),
    partition: Partition,
    hint_for: Option<NodeId>,
    reply: Stored,
) {
    let answer = match reply {
        Ok(_) => {
            if let Some(primary) = hint_for {
                io.errand(Errand::HintsNoted(vec![primary]));
            }
            Ok(())
        }
        Err(error) => Err(refusal(io, partition, error)),
    };
    io.send(from, Message::WriteAnswer { id, answer });
}

/// What a coordinator is told when the store failed. An exchange replaces a row that cannot be
/// read, once the trees know of it.
fn refusal(io: &mut Io<'_>, partition: Partition, error: StoreError) -> Refusal {
    match error {
        StoreError::Overloaded => Refusal::Overloaded,
        error => {
            if matches!(error, StoreError::Corrupt(_)) {
                io.errand(Errand::Suspect(partition));
            }
            Refusal::Storage(error)
        }
    }
}
