//! The quorum reads of a write: before a delete, to find what it removes, and after a put or a
//! repeated operation whose response has the item.

use kinfold_causality::context::Context;
use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::incarnation::INCARNATION_ACTOR;
use kinfold_causality::siblings::SiblingSet;

use super::{Ack, Next, SharedState, Stage, Write};
use crate::editing;
use crate::io::Io;
use crate::item::envelope::quorum_unmet;
use crate::item::read::{Rendering, render_or_merge};
use crate::item::replica_read::{Lookup, ReadInput, ReadStep, ReplicaRead};
use crate::message::{ItemOperation, Response};

impl Write {
    /// Starts the read of a delete without a context, or of an editable item. Returns `None` if the
    /// write needs no such read, or has had it.
    pub(super) fn read_before_delete(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
    ) -> Option<Next> {
        let target = &self.envelope.target;
        match self.change.operation {
            ItemOperation::Delete { client_context: None } => {
                if target.is_read_optional() {
                    self.stage = Stage::ReadingIfAvailable;
                }
                Some(self.read_for_delete(io, shared))
            }
            ItemOperation::Delete { .. }
                if target.table.is_editable()
                    && self.has_waiting_client()
                    && self.read.is_none() =>
            {
                Some(self.read_from_write_quorum(io, shared))
            }
            _ => None,
        }
    }

    /// Starts the read of a delete, from no more replicas than its write needs.
    pub(super) fn read_from_write_quorum(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Next {
        self.stage = Stage::Idle;
        let target = &mut self.envelope.target;
        target.r = target.r.min(target.w);
        self.read_for_delete(io, shared)
    }

    fn read_for_delete(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Next {
        let lookup = Lookup { keys: Vec::from_iter(self.change.idempotency), ..Lookup::default() };
        let (read, step) = ReplicaRead::start(io, &mut self.envelope, lookup, None);
        self.read = Some(Box::new(read));
        self.on_delete_read_step(io, shared, step)
    }

    pub(super) fn read_for_response(&mut self, io: &mut Io<'_>) {
        let (read, step) = ReplicaRead::start(io, &mut self.envelope, Lookup::default(), None);
        self.read = Some(Box::new(read));
        self.on_response_read_step(io, step);
    }

    pub(super) fn step_read(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        input: ReadInput,
    ) -> Next {
        // A local failure has discarded the read, or the write has none.
        let Some(read) = &mut self.read else { return Next::Wait };
        let step = read.step(io, &mut self.envelope, input);
        if matches!(self.change.operation, ItemOperation::Delete { .. }) {
            return self.on_delete_read_step(io, shared, step);
        }
        self.on_response_read_step(io, step);
        Next::Wait
    }

    fn on_delete_read_step(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        (result, repairs): ReadStep,
    ) -> Next {
        let next = match result {
            None => Next::Wait,
            Some(Ok((set, _))) => self.delete_after_read(io, shared, &set),
            Some(Err(_))
                if matches!(self.stage, Stage::ReadingIfAvailable)
                    && !self.envelope.is_past_deadline(io) =>
            {
                self.read_from_write_quorum(io, shared)
            }
            Some(Err(responses)) => {
                let rejection = quorum_unmet(io, self.envelope.target.r, responses, false);
                self.respond_once(io, Response::Rejected(rejection));
                Next::Wait
            }
        };
        if next != Next::End {
            repairs.send(io, &self.envelope.target);
        }
        next
    }

    /// Continues a delete with the joined state of its read.
    fn delete_after_read(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        set: &SiblingSet,
    ) -> Next {
        self.stage = Stage::Idle;
        let ItemOperation::Delete { client_context } = &mut self.change.operation else {
            unreachable!("only a delete reads before it writes");
        };
        let is_duplicate = (self.change.idempotency)
            .is_some_and(|key| key.status_in(set.context()) == IdempotencyStatus::AlreadyApplied);
        match client_context {
            // An edit's version also contains the concurrent edits that it was merged with.
            Some(context)
                if !set.is_absent() && editing::has_unseen_writes(context, set.context()) =>
            {
                // Keep only the incarnation. A client whose context lists nothing means the current one.
                let read = if context.is_empty() { set.context() } else { &*context };
                let mut incarnation = read.clone();
                incarnation.retain(|actor| actor == INCARNATION_ACTOR);
                *context = incarnation;
            }
            Some(_) => {}
            // A retry must not remove the writes made since its first attempt.
            None if is_duplicate => *client_context = Some(Context::new()),
            None if set.is_absent()
                || self.envelope.target.table.has_expired(set, io.cluster_time_us()) =>
            {
                let context = (!set.is_empty()).then(|| set.context().clone());
                self.respond_once(io, Response::Absent { context });
                return Next::Wait;
            }
            None => *client_context = Some(set.context().clone()),
        }
        self.start(io, shared)
    }

    fn on_response_read_step(&mut self, io: &mut Io<'_>, (result, repairs): ReadStep) {
        let Stage::Stored { ack, .. } = &mut self.stage else {
            unreachable!("only a stored write reads its response")
        };
        let is_put = matches!(ack, Ack::Item);
        let response = match result {
            None => None,
            Some(Err(responses)) => {
                Some(Response::Rejected(quorum_unmet(io, self.envelope.target.r, responses, true)))
            }
            Some(Ok((set, hash))) => {
                // The write is stored, even if the item cannot be rendered. Its rejection must not
                // make a client or a forwarding node apply it again.
                self.routing.may_be_applied = true;
                io.counters.quorum_met += u64::from(is_put);
                if let ItemOperation::ApplyOperation { minimal_response: true, .. } =
                    self.change.operation
                {
                    Some(Response::Written { context: set.context().clone() })
                } else {
                    match render_or_merge(io, &self.envelope, set, hash) {
                        Rendering::Done(response) => Some(response),
                        Rendering::Merging(set) => {
                            *ack = Ack::Merging(set);
                            None
                        }
                    }
                }
            }
        };
        if let Some(response) = response {
            self.respond_once(io, response);
        }
        repairs.send(io, &self.envelope.target);
    }
}
