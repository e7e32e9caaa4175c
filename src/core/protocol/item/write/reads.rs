//! The quorum read after a put or a repeated operation whose response has the item.

use super::{Ack, Next, Stage, Write};
use crate::io::Io;
use crate::item::envelope::quorum_unmet;
use crate::item::partial_read::ReadPolicy;
use crate::item::read::{Rendering, render_or_merge};
use crate::item::replica_read::{Lookup, ReadInput, ReadStep, ReplicaRead};
use crate::message::{ItemOperation, Response};

impl Write {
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

    pub(super) fn step_read(&mut self, io: &mut Io<'_>, input: ReadInput) -> Next {
        // A local failure has discarded the read, or the write has none.
        let Some(read) = &mut self.read else { return Next::Wait };
        let step = read.step(io, &mut self.envelope, input);

        self.on_response_read_step(io, step);
        Next::Wait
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
