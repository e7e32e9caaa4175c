//! Serves reads and writes of the local replica for coordinators on other nodes.
//!
//! Guarantees: a replica acknowledges only committed writes. A failed read is reported as an error,
//! never as an absent item.

use super::super::effect::{StoreError, StoreReply, StoreRequest, Stored};
use super::super::id::{ItemKey, NodeId, Partition};
use super::super::io::{Errand, Io, Job};
use super::super::message::{Message, MessageId, ReadAnswer, Refusal};
use super::super::sabotage::{Variant, broken};
use super::super::siblings::{SiblingSet, StateHash};

/// Returns the rejection to send if this node cannot serve `message`, or `None` if it can. A node
/// that is not an active cluster member rejects all data requests. A rebuilding node accepts writes
/// but rejects reads, because a missing row may not have been copied yet.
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

/// Responds to a coordinator's read with the store's result.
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
            // A row may hold only its dot allocation record and no item state.
            let hash = state.unwrap_or(StateHash::OF_NOTHING);
            Ok(ReadAnswer::Hash { hash, is_empty: hash == StateHash::OF_NOTHING })
        }
        Ok(other) => unreachable!("a read is answered by a row, not {other:?}"),
        Err(_) if broken(Variant::FailedReadIsAbsent) => Ok(ReadAnswer::State(SiblingSet::new())),
        Err(error) => Err(refusal(io, partition, error)),
    };
    io.send(from, Message::ReadAnswer { id, answer });
}

/// Stores a write from a coordinator. If `hint_for` is set, this node is a fallback for that
/// primary and also stores a hint.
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
    // A node needs no hint for itself: the write has reached its target.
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

/// Responds to a coordinator's write with the store's result.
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

/// Converts a store error into a rejection for the coordinator. On corruption, schedules a
/// partition scrub so that anti-entropy replaces the row.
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
