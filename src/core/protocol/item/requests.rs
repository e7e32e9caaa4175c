//! The in-flight reads and writes, with their timers, their memory and the queues of their items.
//!
//! Guarantees: a request is removed as soon as it has ended, and only after it has responded.

use std::collections::BTreeSet;

use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::pending::PendingMap;

use super::Event;
use super::envelope::{Envelope, Kind, PendingRequestId};
use super::locks::Acquisition;
use super::read::Read;
use super::write::{Next, SharedState, Write};
use crate::io::Io;
use crate::message::{MAX_GROUP_SIZE, Rejection};

/// Maximum total payload of a group with several members. Larger writes gain little from sharing a
/// commit, and merging them at once could exceed the limits of one module call.
const MAX_GROUP_BYTES: usize = 64 << 10;

/// The requests of clients and of forwarding peers.
#[derive(Default)]
pub(super) struct Requests {
    pub reads: PendingMap<PendingRequestId, Box<Read>>,
    pub writes: PendingMap<PendingRequestId, Box<Write>>,
    pub shared: SharedState,
    /// When each request and group gets its next [`Event::Timer`].
    pub timers: BTreeSet<(u64, PendingRequestId)>,
    /// Total payload size of all reads, writes, groups and deferred requests.
    pub payload_bytes: usize,
}

/// Replaces a machine's timer at `old_ms`, if the machine has set another.
fn move_timer(timers: &mut BTreeSet<(u64, PendingRequestId)>, old_ms: u64, envelope: &Envelope) {
    if old_ms != envelope.timer_ms {
        timers.remove(&(old_ms, envelope.id));
        timers.insert((envelope.timer_ms, envelope.id));
    }
}

impl Requests {
    /// Keeps a read that has started, unless it has ended already.
    pub fn add_read(&mut self, io: &mut Io<'_>, read: Box<Read>) {
        if read.has_ended() {
            self.close(io, read.envelope(), 0);
        } else {
            self.payload_bytes += read.payload_bytes();
            self.timers.insert((read.envelope().timer_ms, read.envelope().id));
            self.reads.insert(read.envelope().id, read);
        }
    }

    pub fn on_read_event(&mut self, io: &mut Io<'_>, id: PendingRequestId, event: Event) {
        let Some(read) = self.reads.get_mut(&id) else { return event.assert_may_be_late() };
        let (timer_ms, old_bytes) = (read.envelope().timer_ms, read.payload_bytes());
        read.on_event(io, event);
        self.payload_bytes = self.payload_bytes + read.payload_bytes() - old_bytes;
        move_timer(&mut self.timers, timer_ms, read.envelope());
        if read.has_ended() {
            let read = self.reads.remove(&id).expect("it was just found");
            self.close(io, read.envelope(), read.payload_bytes());
        }
    }

    /// Starts a write.
    pub fn add_write(&mut self, io: &mut Io<'_>, write: Box<Write>) -> Next {
        let id = write.envelope().id;
        self.payload_bytes += write.payload_bytes();
        self.timers.insert((write.envelope().timer_ms, id));
        self.writes.insert(id, write);
        self.step_write(io, id, Write::start)
    }

    pub fn on_write_event(&mut self, io: &mut Io<'_>, id: PendingRequestId, event: Event) -> Next {
        match (self.writes.get(&id), &event) {
            (None, _) => event.assert_may_be_late(),
            (_, Event::ForwardResponse { from, response }) => {
                self.shared.backoff.on_response(io, *from, response);
            }
            (Some(write), Event::Timer) if write.is_forwarded() => {
                self.shared.contention.on_slow_forward(io);
            }
            _ => {}
        }
        self.step_write(io, id, |write, io, shared| write.on_event(io, shared, event))
    }

    /// Runs a step of a write. Returns `End` without it if the write has ended.
    pub fn step_write(
        &mut self,
        io: &mut Io<'_>,
        id: PendingRequestId,
        step: impl FnOnce(&mut Write, &mut Io<'_>, &SharedState) -> Next,
    ) -> Next {
        let Some(write) = self.writes.get_mut(&id) else { return Next::End };
        let (was_minting, timer_ms) = (write.is_minting(), write.envelope().timer_ms);
        let next = step(write, io, &self.shared);
        let (next, envelope) = (write.or_end(next), write.envelope());
        match (was_minting, write.is_minting()) {
            (false, true) => self.shared.locks.begin_plain_write(&envelope.target.key),
            (true, false) => self.shared.locks.end_plain_write(io, &envelope.target.key),
            _ => {}
        }
        move_timer(&mut self.timers, timer_ms, envelope);
        if next == Next::End {
            let write = self.writes.remove(&id).expect("a write ends once");
            assert!(write.has_responded(), "a write has ended without a response");
            if write.is_queued() {
                self.shared.locks.leave(io, &write.envelope().target.key, id);
            }
            self.close(io, write.envelope(), write.payload_bytes());
        }
        next
    }

    /// Replaces a group's timer at `old_ms`, if the group has set another.
    pub fn move_timer(&mut self, old_ms: u64, group: &Envelope) {
        move_timer(&mut self.timers, old_ms, group);
    }

    /// Returns whether a write's client is still waiting. If not, the write ends.
    pub fn is_in_time(&mut self, io: &mut Io<'_>, id: PendingRequestId) -> bool {
        self.step_write(io, id, |write, io, _| write.check_deadline(io)) != Next::End
    }

    /// Returns a write that cannot have ended, because it holds or awaits a lock, or is in time.
    pub fn expect_write(&self, id: PendingRequestId) -> &Write {
        self.writes.get(&id).expect("the write has not ended")
    }

    /// Like [`Self::expect_write`].
    pub fn expect_write_mut(&mut self, id: PendingRequestId) -> &mut Write {
        self.writes.get_mut(&id).expect("the write has not ended")
    }

    /// Frees what a request or a group has used.
    pub fn close(&mut self, io: &mut Io<'_>, envelope: &Envelope, payload_bytes: usize) {
        self.release_payload(payload_bytes);
        self.timers.remove(&(envelope.timer_ms, envelope.id));
        envelope.cancel_rpcs(io);
    }

    pub fn release_payload(&mut self, bytes: usize) {
        self.payload_bytes =
            self.payload_bytes.checked_sub(bytes).expect("bytes are released once");
    }

    /// Locks the item of the write `first`, and returns the members of its group. Returns `None` if
    /// the write was queued or rejected instead.
    pub fn lock_and_gather(
        &mut self,
        io: &mut Io<'_>,
        first: PendingRequestId,
    ) -> Option<Vec<PendingRequestId>> {
        if !self.is_in_time(io, first) {
            return None;
        }
        let write = self.writes.get_mut(&first).expect("the write is in time");
        match self.shared.locks.acquire(io, write.envelope()) {
            Acquisition::Held => {
                let mut members = vec![first];
                members.extend(self.take_compatible_waiters(io, first));
                return Some(members);
            }
            Acquisition::Queued => write.on_queued(),
            Acquisition::QueueFull => {
                self.step_write(io, first, |write, io, _| write.reject(io, Rejection::Overloaded));
            }
        }
        None
    }

    /// Removes and returns the writes at the front of the item's queue that can join `first`.
    pub fn take_compatible_waiters(
        &mut self,
        io: &Io<'_>,
        first: PendingRequestId,
    ) -> Vec<PendingRequestId> {
        let first = self.writes.get(&first).expect("the first member has not ended");
        let (target, change) = (&first.envelope().target, first.change());
        let max_size = if change.reads_item() {
            MAX_GROUP_SIZE
        } else {
            // Each write is one more sibling in the module's input.
            MAX_GROUP_SIZE.min(target.table.definition.max_siblings as usize / 2)
        };
        let key_hash = |write: &Write| write.change().idempotency.map(IdempotencyRecord::key_hash);
        let (mut key_hashes, mut bytes) = (BTreeSet::new(), change.operation.size_bytes());
        self.shared.locks.take_waiters(&target.key, max_size.saturating_sub(1), |id| {
            if id.kind == Kind::Group {
                return false;
            }
            let waiter = self.writes.get(&id).expect("a write that ends leaves the queue");
            bytes += waiter.change().operation.size_bytes();
            bytes <= MAX_GROUP_BYTES
                && waiter.can_share_commit(io, first)
                // A second attempt waits for the next group, which finds the first one's key.
                && key_hash(waiter).is_none_or(|hash| Some(hash) != key_hash(first) && key_hashes.insert(hash))
        })
    }

    /// Returns members of the group that holds the lock to the front of the queue, in this order.
    pub fn requeue(
        &mut self,
        group: PendingRequestId,
        members: impl DoubleEndedIterator<Item = PendingRequestId>,
    ) {
        for id in members.rev() {
            if let Some(member) = self.writes.get_mut(&id) {
                member.on_queued();
                self.shared.locks.requeue(group, member.envelope());
            }
        }
    }
}
