//! Explain requests: reads that report how their response was computed.
//!
//! The coordinator performs a normal quorum read, but fetches full states instead of hashes, and
//! records each replica's response and the module's outcome.
//!
//! The response and side effects, including read repair, are those of a normal read. Replicas that
//! respond after the quorum is met are not included; use `r=all` to wait for them.

use kinfold_causality::id::NodeId;
use kinfold_causality::siblings::SiblingSet;

use super::envelope::Target;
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

impl ReadTrace {
    /// Records that a replica was queried.
    pub fn on_request(&mut self, node: NodeId) {
        if self.replicas.iter().all(|(traced_node, _)| *traced_node != node) {
            self.replicas.push((node, ReplicaObservation::NoResponse));
        }
    }

    /// Records a replica's response, or its failure if that is `None`.
    pub fn on_response(&mut self, node: NodeId, response: Option<&ReadResponse>) {
        let (_, observation) =
            (self.replicas.iter_mut().find(|(traced_node, _)| *traced_node == node))
                .expect("only a queried replica responds");
        *observation = match response {
            None => ReplicaObservation::Failed,
            Some(ReadResponse::State(set)) if set.is_empty() => ReplicaObservation::Empty,
            Some(ReadResponse::State(set)) => ReplicaObservation::State {
                hash: set.hash(),
                siblings: set.siblings().map(|(dot, _)| dot).collect(),
            },
            Some(ReadResponse::Hash { is_empty: true, .. }) => ReplicaObservation::Empty,
            Some(ReadResponse::Hash { hash, .. }) => {
                ReplicaObservation::State { hash: *hash, siblings: Vec::new() }
            }
        };
    }

    /// Records the joined state of the read quorum.
    pub fn on_quorum(&mut self, set: &SiblingSet) {
        self.set = set.clone();
    }

    /// Records the outcome and cost of the module call.
    pub fn on_merge(&mut self, reply: &ModuleResponse, cost: ModuleCost) {
        self.merge = Some(MergeReport { outcome: outcome(reply), cost });
    }

    /// Wraps the response in its explanation.
    pub fn explain(self, io: &Io<'_>, target: &Target, response: Response) -> Response {
        let (table, ring) = (&target.table, io.cluster.read_ring());
        let n = table.replicas.read() as usize;
        let to_report = |(node, observation)| {
            let is_primary =
                ring.is_some_and(|ring| ring.primaries(target.partition, n).contains(&node));
            ReplicaReport { node, is_primary, observation }
        };
        let digest = table.module.as_ref().map(|module| module.digest);
        Response::Explained(Box::new(Explanation {
            response,
            set: self.set,
            replicas: self.replicas.into_iter().map(to_report).collect(),
            module: table.definition.reconciler.clone().zip(digest),
            merge: self.merge,
        }))
    }
}
