//! Requests whose clients have given up.
//!
//! A write gets its dot and its time when a store takes it. If that happened after its client was
//! told that it had failed, the write would count as newer than what clients have written since,
//! and replace it. So the client's remaining time travels with the request: each node subtracts the
//! time that the request waited and travelled ([`Message::spend`]), and begins nothing when none is
//! left. A node that stood still does not know which clients gave up meanwhile, and ends all writes
//! that it had not begun to store.
//!
//! Promises: no write goes to a store after its client's time, by the clock of the coordinator. A
//! store may carry out later what it got before; such a write has the time at which the store got
//! it.
//!
//! [`Message::spend`]: super::super::message::Message::spend

use std::collections::VecDeque;

use super::super::io::Io;
use super::super::message::{Refusal, Response};
use super::super::sabotage::{Variant, broken};
use super::early::Early;
use super::{Items, Slot, SlotId, Stage};

/// The refusal of a request that arrived after its client's time.
pub(super) fn came_late() -> Refusal {
    Refusal::NotReady(
        "the request came after its client's time was over, and nothing was done".into(),
    )
}

/// The refusal of a request that this node had not carried out when it stood still.
fn stood_still() -> Refusal {
    let why =
        "it stood still for a while, and has done nothing of what it was asked before; ask again";
    Refusal::NotReady(why.into())
}

impl Slot {
    /// Whether a store, here or at another node, may have the write already.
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
    /// Whether the client still waits for this write. If not, the write ends here.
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

    /// The node stood still: writes that it has not begun to store end.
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
