//! Explain requests: reads that report how their response was computed.
//!
//! The coordinator performs a normal quorum read, but fetches full states instead of hashes, and
//! records each replica's response and the module's outcome.
//!
//! The response and side effects, including read repair, are those of a normal read. Replicas that
//! respond after the quorum is met are not included; use `r=all` to wait for them.

use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::SiblingSet;

use super::{ItemCoordinator, PendingRequest, PendingRequestId};
use crate::effect::{ModuleCost, ModuleResponse};
use crate::io::Io;
use crate::message::{
    Explanation, MergeOutcome, MergeReport, ReadResponse, ReplicaObservation, ReplicaReport,
    Response,
};

/// The replica responses and merge result recorded for an explain request.
#[derive(Debug, Default)]
pub(super) struct ReadTrace {
    replicas: Vec<(NodeId, ReplicaObservation)>,
    set: SiblingSet,
    merge: Option<MergeReport>,
}

/// Classifies a module's response for the explanation.
fn outcome(reply: &ModuleResponse) -> MergeOutcome {
    match reply {
        ModuleResponse::Done { value: Some(_), .. } => MergeOutcome::Done,
        ModuleResponse::Done { value: None, .. } => MergeOutcome::Deleted,
        ModuleResponse::Unresolved => MergeOutcome::Unresolved,
        ModuleResponse::Failed(..)
        | ModuleResponse::Rejected(_)
        | ModuleResponse::BadOperation { .. } => MergeOutcome::Failed,
        ModuleResponse::Missing => MergeOutcome::Missing,
        ModuleResponse::Overloaded => MergeOutcome::Overloaded,
        ModuleResponse::Quarantined(_) => MergeOutcome::Quarantined,
    }
}

impl PendingRequest {
    /// Returns whether replicas may respond with only a hash. False for explain requests.
    pub(super) fn allows_digest_reads(&self) -> bool {
        self.trace.is_none()
    }

    /// Records that a replica was queried.
    pub(super) fn trace_request(&mut self, node: NodeId) {
        if let Some(trace) = &mut self.trace
            && trace.replicas.iter().all(|(traced_node, _)| *traced_node != node)
        {
            trace.replicas.push((node, ReplicaObservation::NoResponse));
        }
    }

    fn trace_replica(&mut self, node: NodeId, observation: impl FnOnce() -> ReplicaObservation) {
        if let Some(trace) = &mut self.trace
            && let Some((_, entry)) = trace.replicas.iter_mut().find(|(entry, _)| *entry == node)
        {
            *entry = observation();
        }
    }

    fn trace_response(&mut self, node: NodeId, response: &ReadResponse) {
        self.trace_replica(node, || match response {
            ReadResponse::State(set) if set.is_empty() => ReplicaObservation::Empty,
            ReadResponse::State(set) => ReplicaObservation::State {
                hash: set.hash(),
                siblings: set.siblings().map(|(dot, _)| dot).collect(),
            },
            ReadResponse::Hash { is_empty: true, .. } => ReplicaObservation::Empty,
            ReadResponse::Hash { hash, .. } => {
                ReplicaObservation::State { hash: *hash, siblings: Vec::new() }
            }
        });
    }

    /// Records the joined state of the read quorum.
    pub(super) fn trace_joined_state(&mut self, set: &SiblingSet) {
        if let Some(trace) = &mut self.trace {
            trace.set = set.clone();
        }
    }

    /// Records the outcome and cost of the module call.
    pub(super) fn trace_merge(&mut self, reply: &ModuleResponse, cost: ModuleCost) {
        if let Some(trace) = &mut self.trace {
            let outcome = outcome(reply);
            trace.merge = Some(MergeReport { outcome, cost });
        }
    }
}

impl ItemCoordinator {
    pub(super) fn trace_response(
        &mut self,
        id: PendingRequestId,
        node: NodeId,
        response: &ReadResponse,
    ) {
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.trace_response(node, response);
        }
    }

    pub(super) fn trace_failure(&mut self, id: PendingRequestId, node: NodeId) {
        if let Some(pending_request) = self.requests.get_mut(&id) {
            pending_request.trace_replica(node, || ReplicaObservation::Failed);
        }
    }

    /// Wraps the response in an explanation if the client requested one.
    pub(super) fn attach_explanation(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        response: Response,
    ) -> Response {
        let ring = io.cluster.read_ring();
        let Some(pending_request) = self.requests.get_mut(&id) else {
            return response;
        };
        let Some(trace) = pending_request.trace.take() else {
            return response;
        };
        let n = pending_request.table.replicas.read() as usize;
        let partition = pending_request.item.partition;
        let is_primary = |node: NodeId| {
            let ring = ring.as_ref();
            ring.is_some_and(|ring| ring.primaries(partition, n).contains(&node))
        };
        let to_report =
            |(node, observation)| ReplicaReport { node, is_primary: is_primary(node), observation };
        let name = pending_request.table.definition.reconciler.clone();
        let digest = pending_request.table.module.as_ref().map(|module| module.digest);
        Response::Explained(Box::new(Explanation {
            response,
            set: trace.set,
            replicas: trace.replicas.into_iter().map(to_report).collect(),
            module: name.zip(digest),
            merge: trace.merge,
        }))
    }
}
