//! Enforces client deadlines on writes.
//!
//! A write gets its timestamp when it is submitted to the store. If that happened after the client
//! had seen a failure, it could overwrite writes made since. Requests therefore carry their
//! remaining timeout. Each node subtracts queueing and transit time ([`Message::deduct_elapsed`]),
//! and starts nothing once it reaches zero. After a process pause, a node rejects all writes that
//! it has not yet submitted, since their clients may have timed out.
//!
//! Guarantees: no write is submitted to a store after its deadline, by the coordinator's clock. A
//! write submitted in time may commit later, but keeps its timestamp.
//!
//! [`Message::deduct_elapsed`]: super::super::message::Message::deduct_elapsed

use std::collections::VecDeque;

use super::super::io::Io;
use super::super::message::{Refusal, Response};
use super::super::sabotage::{Variant, broken};
use super::early::Early;
use super::{Items, Slot, SlotId, Stage};

/// Returns the rejection for a request that arrived after its deadline.
pub(super) fn came_late() -> Refusal {
    Refusal::NotReady(
        "the request came after its client's time was over, and nothing was done".into(),
    )
}

/// Returns the rejection for a write that was waiting when the process was paused.
fn stood_still() -> Refusal {
    let why =
        "it stood still for a while, and has done nothing of what it was asked before; ask again";
    Refusal::NotReady(why.into())
}

impl Slot {
    /// Returns whether a local or remote store may already have the write.
    fn may_be_stored(&self) -> bool {
        self.delta.is_some()
            || matches!(
                self.stage,
                Stage::Forwarded
                    | Stage::Storing
                    | Stage::Swapping { .. }
                    | Stage::SwappingOperation { .. }
                    | Stage::Remembering { .. }
            )
    }
}

impl Items {
    /// Returns whether the client is still waiting. If not, fails and removes the request.
    pub(super) fn is_awaited(&mut self, io: &mut Io<'_>, id: SlotId) -> bool {
        let Some(slot) = self.slots.get(&id) else {
            return false;
        };
        if !slot.answered && io.now.monotonic_ms < slot.deadline_ms {
            return true;
        }
        if !slot.answered {
            io.counters.quorum_unmet += 1;
            let unmet = Refusal::unmet(slot.item.w, 0, slot.may_be_done);
            self.answer(io, id, Response::Refused(unmet));
        }
        self.abandon(io, id);
        false
    }

    /// Rejects all writes that have not been submitted to a store, after a process pause.
    pub fn on_standstill(&mut self, io: &mut Io<'_>) {
        if broken(Variant::StandstillUnnoticed) {
            return;
        }
        let is_late =
            |slot: &Slot| !slot.answered && !slot.item.ask.is_read() && !slot.may_be_stored();
        let late: Vec<SlotId> =
            self.slots.iter().filter(|(_, slot)| is_late(slot)).map(|(id, _)| *id).collect();
        for id in late {
            self.answer(io, id, Response::Refused(stood_still()));
            self.abandon(io, id);
        }
        let (writes, reads) = std::mem::take(&mut self.early)
            .into_iter()
            .partition::<VecDeque<_>, _>(Early::is_write);
        self.early = reads;
        for early in writes {
            self.bytes -= early.bytes();
            self.turn_away(io, early.origin(), stood_still());
        }
    }
}
