//! Executes a [`QuorumWrite`]: sends a locally durable write to the replicas, and stores hints.
//!
//! Guarantees: only a [`Plan`] whose local write has committed becomes a [`Replication`].

use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::SiblingSet;

use super::envelope::{Envelope, Target};
use crate::effect::{StoreError, StoreRequest};
use crate::io::{InternalEvent, Io, Job, PendingRpc};
use crate::message::{Message, Rejection};
use crate::put::{PutAction, QuorumWrite, ReplicaSet};
use crate::replica::Mutation;

/// Returns the error for a write whose replicas cannot be chosen after its module has run.
pub(super) fn unknown_ring() -> StoreError {
    StoreError::Io("the ring is not known any more".to_owned())
}

/// The replicas of a write that the local store has yet to commit.
pub(super) struct Plan {
    quorum: QuorumWrite,
    /// The primaries for which a hint is stored in the same transaction as the local write.
    hints: Vec<NodeId>,
}

/// Whether a write has reached its quorum, or else the number of its acknowledgements.
pub(super) type WriteResult = Result<(), u32>;

impl Plan {
    /// Selects the primaries of every active layout and `n`, so that every read quorum intersects the
    /// write quorum. Returns `None` if no layout is known.
    pub fn new(io: &Io<'_>, target: &Target) -> Option<Self> {
        if io.cluster.write_rings().is_empty() {
            return None;
        }
        let Target { partition, w, .. } = *target;
        let table = io.cluster.table(target.table.id).unwrap_or(&target.table);
        let (mut replica_sets, mut fallbacks) = (Vec::new(), Vec::new());
        for ring in io.cluster.write_rings() {
            for count in table.replicas.written() {
                // `w` exceeds `n` if the forwarding node has another version of the table.
                let (count, quorum) = if count == table.definition.n {
                    (count.max(w), w)
                } else {
                    (count, table.replicas.quorum_among(count, w))
                };
                // Skip removed nodes. The next node in the preference list becomes a regular
                // replica and stores no hint.
                let nodes = ring.preference_list(partition).iter().copied();
                let mut nodes = nodes.filter(|node| !io.cluster.membership.is_removed(*node));
                let primaries = nodes.by_ref().take(count as usize).collect();
                replica_sets.push(ReplicaSet { primaries, quorum: quorum as usize });
                fallbacks.extend(nodes);
            }
        }
        let is_up = |node| io.cluster.is_up(node);
        let (quorum, hints) =
            QuorumWrite::new(&replica_sets, fallbacks, target.strict_quorum, io.me, is_up);
        Some(Plan { quorum, hints })
    }

    /// Submits the local write, with its hints.
    pub fn submit(&self, io: &mut Io<'_>, envelope: &Envelope, mutation: Mutation) {
        let Target { partition, key, .. } = &envelope.target;
        let hints = self.hints.clone();
        let update =
            StoreRequest::Update { partition: *partition, key: key.clone(), mutation, hints };
        io.store(Job::CoordinatorWrite(envelope.id), update);
    }

    /// Submits the local write of siblings that already have dots, with its hints.
    pub fn submit_sync(&self, io: &mut Io<'_>, envelope: &Envelope, set: SiblingSet) {
        let request = envelope.target.sync_request(io, set, self.hints.clone());
        io.store(Job::CoordinatorWrite(envelope.id), request);
    }

    /// Starts to replicate `delta`, once the local write is durable.
    pub fn replicate(
        self,
        io: &mut Io<'_>,
        envelope: &mut Envelope,
        delta: SiblingSet,
        on_stored: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) -> (Replication, Option<WriteResult>) {
        if !self.hints.is_empty() {
            io.queue_event(InternalEvent::HintsStored(self.hints));
        }
        let mut replication = Replication { quorum: self.quorum, delta };
        let result = replication.step(io, envelope, on_stored);
        (replication, result)
    }
}

/// A quorum write in progress.
pub(super) struct Replication {
    quorum: QuorumWrite,
    /// The state to replicate: only the new sibling, or the full sibling set.
    delta: SiblingSet,
}

impl Replication {
    /// Returns whether every replica has the write, or a hint exists for it.
    pub fn is_finished(&self) -> bool {
        self.quorum.is_finished()
    }

    /// Runs a transition of the quorum write. Only one step of a write has a result.
    pub fn step(
        &mut self,
        io: &mut Io<'_>,
        envelope: &mut Envelope,
        transition: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) -> Option<WriteResult> {
        let mut result = None;
        for action in transition(&mut self.quorum) {
            match action {
                PutAction::Store { node, hint_for } => {
                    let (partition, key) = (envelope.target.partition, envelope.target.key.clone());
                    let set = self.delta.clone();
                    let message = |id| Message::Write { id, partition, key, set, hint_for };
                    envelope.send_rpc(io, node, PendingRpc::Write, message);
                }
                PutAction::StoreLocalHint { primary } => {
                    // Store the write again with the hint. If this node is a fallback, it may have
                    // handed off and deleted the row already, and a hint without a row delivers
                    // nothing.
                    let request =
                        envelope.target.sync_request(io, self.delta.clone(), vec![primary]);
                    io.store(Job::CoordinatorHint(primary), request);
                }
                PutAction::RespondSuccess => result = Some(Ok(())),
                PutAction::QuorumUnmet { acks } => result = Some(Err(acks)),
            }
        }
        result
    }
}

/// A replica's response to a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteOutcome {
    Stored,
    DiskFull,
    /// The replica has rejected the write for another reason, or has not responded.
    Failed,
}

impl From<Result<(), Rejection>> for WriteOutcome {
    fn from(response: Result<(), Rejection>) -> Self {
        match response {
            Ok(()) => WriteOutcome::Stored,
            Err(Rejection::Storage(StoreError::Full)) => WriteOutcome::DiskFull,
            Err(_) => WriteOutcome::Failed,
        }
    }
}

/// Returns the transition for a replica's acknowledgement or failure.
pub(super) fn on_replica(
    node: NodeId,
    outcome: WriteOutcome,
) -> impl FnOnce(&mut QuorumWrite) -> Vec<PutAction> {
    move |quorum| match outcome {
        WriteOutcome::Stored => quorum.on_ack(node),
        WriteOutcome::DiskFull => quorum.on_disk_full(node),
        WriteOutcome::Failed => quorum.on_failure(node),
    }
}
