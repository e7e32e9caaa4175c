//! Reads that report how their answer came about.
//!
//! An explained read is an ordinary read with a notebook: the coordinator asks every replica for
//! its whole state instead of a hash, and notes what each replica answered and what the module did.
//! Promises: the explanation shows the response that a plain read at that moment would have given,
//! and which replicas it came from; an explained read changes nothing that a plain read would not
//! (read repair works as usual). Not promised: the answers of replicas that the read did not need;
//! `r=all` waits for them.

use super::super::effect::{GuestCost, GuestReply};
use super::super::id::NodeId;
use super::super::io::Io;
use super::super::message::{
    Explanation, FoldOutcome, FoldReport, ReadAnswer, Response, Saw, Witness,
};
use super::super::siblings::SiblingSet;
use super::{Items, Slot, SlotId};

/// What the coordinator notes during the read.
#[derive(Debug, Default)]
pub(super) struct Notebook {
    witnesses: Vec<(NodeId, Saw)>,
    set: SiblingSet,
    fold: Option<FoldReport>,
}

/// How a module's work ended.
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
    /// Whether a replica may answer with a hash.
    pub(super) fn takes_hashes(&self) -> bool {
        self.notebook.is_none()
    }

    /// The coordinator asks a replica.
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

    /// R replicas' states were joined to this.
    pub(super) fn note_read(&mut self, set: &SiblingSet) {
        if let Some(notebook) = &mut self.notebook {
            notebook.set = set.clone();
        }
    }

    /// The module is done.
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

    /// The response, with its explanation if the client asked for one.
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
