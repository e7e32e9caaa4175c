//! Serves reads and writes of the local replica for coordinators on other nodes.
//!
//! Guarantees: a replica acknowledges only committed writes. A failed read is reported as an error,
//! never as an absent item.

use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, NodeId, Partition};
use kinfold_causality::siblings::{SiblingSet, StateHash};

use crate::effect::{RowOrHash, StoreError, StoreRequest, StoreResult};
use crate::io::{InternalEvent, Io, Job};
use crate::item::claims::{ClaimReport, KeyClaims};
use crate::message::{Message, MessageId, ReadResponse, Rejection};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::{Mutation, MutationOutcome};

/// Returns the rejection to send if this node cannot serve `message`, or `None` if it can. A node
/// that is not an active cluster member rejects all data requests. A rebuilding node accepts writes
/// but rejects reads, because a missing row may not have been copied yet.
pub(crate) fn reject_if_not_ready(io: &mut Io<'_>, message: &Message) -> Option<Message> {
    // A row that was stored before the node has the catalog would be missing from the change log.
    let can_serve = io.cluster.membership.can_participate() && io.cluster.ring().is_some();
    let not_ready_rejection = |reason: &str| Rejection::NotReady(reason.to_owned());
    match message {
        Message::Read { id, partition, key, .. }
        | Message::GroupRead { id, partition, key, .. }
        | Message::TakeOver { id, partition, key, .. }
        | Message::ReadAfterOperations { id, partition, key, .. }
            if !can_serve || !io.cluster.has_complete_replica(key.table(), *partition) =>
        {
            let response = Err(not_ready_rejection("the replica does not hold its data yet"));
            Some(Message::ReadResponse { id: *id, response })
        }
        Message::Write { id, .. } | Message::Propose { id, .. } if !can_serve => {
            let response = Err(not_ready_rejection("the node is not in the cluster"));
            Some(Message::WriteResponse { id: *id, response })
        }
        Message::Write { id, partition, .. } | Message::Propose { id, partition, .. }
            if !io.cluster.has_partition(*partition) =>
        {
            let response = Err(not_ready_rejection("the layout has no such partition"));
            Some(Message::WriteResponse { id: *id, response })
        }
        Message::PeerRequest { id, request } if !can_serve => {
            let response = request.reject(not_ready_rejection("the node is not in the cluster"));
            Some(Message::PeerResponse { id: *id, response })
        }
        _ => None,
    }
}

/// Responds to a coordinator's read with the store's result.
pub(crate) fn on_row_read(
    io: &mut Io<'_>,
    (from, id): (NodeId, MessageId),
    (partition, key): (Partition, &ItemKey),
    ClaimReport { contested, is_in_doubt }: ClaimReport,
    known: Option<&Context>,
    reply: StoreResult<RowOrHash>,
) {
    let response = match reply {
        Ok(RowOrHash::Row(row)) => {
            let set = row.map(|(row, _)| row.set).unwrap_or_default();
            let set = known.map(|known| set.without_values_in(known)).unwrap_or(set);
            io.check_row_size(from, key, &set).map(|()| ReadResponse::State(set))
        }
        Ok(RowOrHash::Hash(state_hash)) => {
            // Use the empty hash if there is no item state, for example if the row holds only this
            // node's write counter.
            let hash = state_hash.unwrap_or(StateHash::EMPTY);
            Ok(ReadResponse::Hash { hash, is_empty: hash == StateHash::EMPTY })
        }
        Err(_) if is_planted(PlantedBug::FailedReadIsAbsent) => {
            Ok(ReadResponse::State(SiblingSet::new()))
        }
        Err(error) => Err(rejection_for(io, partition, error)),
    };
    let message = match response {
        Ok(response) if is_in_doubt => {
            let response = Box::new(response);
            Message::InDoubtReadResponse { id, response, key_hashes: contested }
        }
        Ok(response) if !contested.is_empty() => {
            let response = Box::new(response);
            Message::ContestedReadResponse { id, response, key_hashes: contested }
        }
        response => Message::ReadResponse { id, response },
    };
    io.send(from, message);
}

/// What a coordinator's write is for.
pub(crate) enum PeerWrite {
    /// If `hint_for` is set, this node is a fallback for that primary and also stores a hint.
    Replication { hint_for: Option<NodeId> },
    /// The write is an attempt to store these keys.
    Proposal { key_hashes: Vec<u64> },
}

/// Returns the response to a proposal that this node does not accept.
pub(crate) fn proposal_rejection() -> Rejection {
    Rejection::NotReady("another attempt has the idempotency key".to_owned())
}

/// Stores a write from a coordinator.
pub(crate) fn on_write(
    io: &mut Io<'_>,
    claims: &mut KeyClaims,
    (from, id): (NodeId, MessageId),
    partition: Partition,
    key: ItemKey,
    sibling_set: SiblingSet,
    write: PeerWrite,
) {
    if !sibling_set.is_well_formed() {
        let malformed_state_error = StoreError::Corrupt("a peer sent a malformed state".to_owned());
        let response = Err(Rejection::Storage(malformed_state_error));
        io.send(from, Message::WriteResponse { id, response });
        return;
    }
    if is_planted(PlantedBug::AckBeforeCommit) {
        let response = Ok(());
        io.send(from, Message::WriteResponse { id, response });
    }
    let claimed_keys = claims.begin_write(sibling_set.context());
    let (set, limits) = (sibling_set, io.cluster.context_limits(&key));
    let (mutation, hint_for) = match write {
        // Drop a hint addressed to this node: the write has already reached its target.
        PeerWrite::Replication { hint_for } => {
            (Mutation::Sync { set, limits }, hint_for.filter(|primary| *primary != io.me))
        }
        PeerWrite::Proposal { key_hashes } => {
            (Mutation::Accept { set, new_key_hashes: key_hashes, limits }, None)
        }
    };
    let job = Job::PeerWrite { from, id, partition, hint_for, claimed_keys };
    let hints = hint_for.into_iter().collect();
    io.store(job, StoreRequest::Update { partition, key, mutation, hints });
}

/// Responds to a coordinator's write with the store's result.
pub(crate) fn on_write_finished(
    io: &mut Io<'_>,
    (from, id): (NodeId, MessageId),
    partition: Partition,
    hint_for: Option<NodeId>,
    reply: StoreResult<MutationOutcome>,
) {
    let response = match reply {
        Ok(outcome) if !outcome.is_stored() => Err(proposal_rejection()),
        Ok(_) => {
            if let Some(primary) = hint_for {
                io.queue_event(InternalEvent::HintsStored(vec![primary]));
            }
            Ok(())
        }
        Err(error) => Err(rejection_for(io, partition, error)),
    };
    io.send(from, Message::WriteResponse { id, response });
}

/// Converts a store error into a rejection for the coordinator. On corruption, has
/// anti-entropy replace the row.
fn rejection_for(io: &mut Io<'_>, partition: Partition, error: StoreError) -> Rejection {
    io.reload_trees_if_corrupt(partition, &error);
    match error {
        // A peer must not conclude that this node has no intact copy.
        StoreError::Corrupt(text) if io.has_read_errors() => StoreError::Io(text).into(),
        error => error.into(),
    }
}
