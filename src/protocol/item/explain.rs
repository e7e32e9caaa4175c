//! Explain requests: reads that report how their response was computed.
//!
//! The coordinator performs a normal quorum read, but fetches full states instead of hashes, and
//! records each replica's response and the module's outcome.
//!
//! The response and side effects, including read repair, are those of a normal read. Replicas that
//! respond after the quorum is met are not included; use `r=all` to wait for them.

use super::super::effect::{GuestCost, GuestReply};
use super::super::id::NodeId;
use super::super::io::Io;
use super::super::message::{
    Explanation, FoldOutcome, FoldReport, ReadAnswer, Response, Saw, Witness,
};
use super::super::siblings::SiblingSet;
use super::{Items, Slot, SlotId};

/// The replica responses and merge result recorded for an explain request.
#[derive(Debug, Default)]
pub(super) struct Notebook {
    witnesses: Vec<(NodeId, Saw)>,
    set: SiblingSet,
    fold: Option<FoldReport>,
}

/// Classifies a module's response for the explanation.
fn outcome(reply: &GuestReply) -> FoldOutcome {
    match reply {
        GuestReply::Done { value: Some(_), .. } => FoldOutcome::Done,
        GuestReply::Done { value: None, .. } => FoldOutcome::Deleted,
        GuestReply::Unresolved => FoldOutcome::Unresolved,
        GuestReply::Failed(_) | GuestReply::Refused(_) | GuestReply::BadOperation { .. } => {
            FoldOutcome::Failed
        }
        GuestReply::Missing => FoldOutcome::Missing,
        GuestReply::Overloaded => FoldOutcome::Overloaded,
        GuestReply::Quarantined(_) => FoldOutcome::Quarantined,
    }
}

impl Slot {
    /// Returns whether replicas may respond with only a hash. False for explain requests.
    pub(super) fn takes_hashes(&self) -> bool {
        self.notebook.is_none()
    }

    /// Records that a replica was queried.
    pub(super) fn note_asked(&mut self, node: NodeId) {
        if let Some(notebook) = &mut self.notebook
            && notebook.witnesses.iter().all(|(known, _)| *known != node)
        {
            notebook.witnesses.push((node, Saw::Silent));
        }
    }

    fn note(&mut self, node: NodeId, saw: impl FnOnce() -> Saw) {
        if let Some(notebook) = &mut self.notebook
            && let Some((_, known)) =
                notebook.witnesses.iter_mut().find(|(known, _)| *known == node)
        {
            *known = saw();
        }
    }

    fn note_answer(&mut self, node: NodeId, answer: &ReadAnswer) {
        self.note(node, || match answer {
            ReadAnswer::State(set) if set.is_empty() => Saw::Nothing,
            ReadAnswer::State(set) => Saw::State {
                hash: set.hash(),
                siblings: set.siblings().map(|(dot, _)| dot).collect(),
            },
            ReadAnswer::Hash { is_empty: true, .. } => Saw::Nothing,
            ReadAnswer::Hash { hash, .. } => Saw::State { hash: *hash, siblings: Vec::new() },
        });
    }

    /// Records the joined state of the read quorum.
    pub(super) fn note_read(&mut self, set: &SiblingSet) {
        if let Some(notebook) = &mut self.notebook {
            notebook.set = set.clone();
        }
    }

    /// Records the outcome and cost of the module call.
    pub(super) fn note_fold(&mut self, reply: &GuestReply, cost: GuestCost) {
        if let Some(notebook) = &mut self.notebook {
            let outcome = outcome(reply);
            notebook.fold = Some(FoldReport { outcome, cost });
        }
    }
}

impl Items {
    pub(super) fn note_answer(&mut self, id: SlotId, node: NodeId, answer: &ReadAnswer) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.note_answer(node, answer);
        }
    }

    pub(super) fn note_failure(&mut self, id: SlotId, node: NodeId) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.note(node, || Saw::Failed);
        }
    }

    /// Wraps the response in an explanation if the client requested one.
    pub(super) fn explained(&mut self, io: &mut Io<'_>, id: SlotId, told: Response) -> Response {
        let ring = io.cluster.reading_ring();
        let Some(slot) = self.slots.get_mut(&id) else {
            return told;
        };
        let Some(notebook) = slot.notebook.take() else {
            return told;
        };
        let n = slot.table.definition.n as usize;
        let partition = slot.item.partition;
        let is_primary = |node: NodeId| {
            let ring = ring.as_ref();
            ring.is_some_and(|ring| ring.primaries(partition, n).contains(&node))
        };
        let witness = |(node, saw)| Witness { node, primary: is_primary(node), saw };
        let name = slot.table.definition.reconciler.clone();
        let digest = slot.table.module.as_ref().map(|module| module.digest);
        Response::Explained(Box::new(Explanation {
            told,
            set: notebook.set,
            witnesses: notebook.witnesses.into_iter().map(witness).collect(),
            module: name.zip(digest),
            fold: notebook.fold,
        }))
    }
}
