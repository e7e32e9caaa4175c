//! The quorum reads of a write: before a delete of an editable item, and after a put or a
//! repeated operation whose response has the item.

use std::mem;

use kinfold_causality::dot::ActorKind;
use kinfold_causality::siblings::SiblingSet;

use super::{Ack, Next, SharedState, Stage, Write};
use crate::editing;
use crate::io::Io;
use crate::item::envelope::quorum_unmet;
use crate::item::partial_read::ReadPolicy;
use crate::item::read::{Rendering, render_or_merge};
use crate::item::replica_read::{Lookup, ReadInput, ReadStep, ReplicaRead};
use crate::message::{ItemOperation, Response};

impl Write {
    /// Starts the read that shows whether the client of a delete has seen all edits. Returns `None` if
    /// the write needs no such read, or has had it.
    pub(super) fn read_before_delete(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
    ) -> Option<Next> {
        let has_context =
            matches!(self.change.operation, ItemOperation::Delete { client_context: Some(_) });
        let is_due = self.has_waiting_client() && self.read.is_none();
        let target = &mut self.envelope.target;
        if !(has_context && is_due && target.table.is_editable()) {
            return None;
        }
        target.r = target.r.min(target.w);
        let lookup = Lookup { policy: ReadPolicy::Write, ..Lookup::default() };
        let (read, step) = ReplicaRead::start(io, &mut self.envelope, lookup, None);
        self.read = Some(Box::new(read));
        Some(self.on_delete_read_step(io, shared, step))
    }

    pub(super) fn read_for_response(&mut self, io: &mut Io<'_>) {
        // The write may have reached no more nodes than its own quorum.
        if self.has_partial_read {
            self.envelope.target.r = self.envelope.target.r.min(self.envelope.target.w);
        }
        let lookup = Lookup { policy: ReadPolicy::Client, ..Lookup::default() };
        let (read, step) = ReplicaRead::start(io, &mut self.envelope, lookup, None);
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
        let ItemOperation::Delete { client_context: Some(context) } = &mut self.change.operation
        else {
            unreachable!("only a delete reads before it writes");
        };
        // An edit's version also contains the concurrent edits that it was merged with.
        if !set.is_absent() && editing::has_unseen_writes(context, set.context()) {
            // Keep only the incarnation. A client whose context lists nothing means the current one.
            let read = if context.is_empty() { set.context() } else { &*context };
            let mut incarnation = read.clone();
            incarnation.retain(|actor| actor.kind() == ActorKind::Incarnation);
            self.unused_context = Some(mem::replace(context, incarnation));
        }
        self.has_partial_read = self.read.as_ref().is_some_and(|read| read.partial.is_some());
        self.envelope.rearm_hedge(io);
        self.start(io, shared)
    }

    /// Completes the context in the response to a delete that has lost to an edit. Without what the client had
    /// read, its next save would count as a second creation, and repeat the sums and texts of its copy.
    pub(super) fn add_unused_context(&self, response: Response) -> Response {
        let Some(unused) = &self.unused_context else { return response };
        let (mut response, warnings) = response.split_warnings();
        if let Response::Written { context } = &mut response {
            context.join(unused);
        }
        response.with_warnings(warnings)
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
