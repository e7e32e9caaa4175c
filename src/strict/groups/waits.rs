//! Responses that a leader has computed but must not send yet.
//!
//! A response may depend on uncommitted entries, and on this member still being the leader when the
//! request arrived. One ReadIndex round confirms leadership for all requests that arrived before it
//! began.
//!
//! Guarantees: a response is released only after the entries it depends on are committed, and after
//! a ReadIndex round that began after the request arrived. If leadership is lost first, it is never
//! released.

use std::collections::VecDeque;

use super::super::entry::Index;
use super::super::request::Response;
use super::shell::Asker;

/// The sequence number of a ReadIndex round in a group's response queue. A request waits for the
/// next round to start.
pub(super) type Round = u64;

/// A computed response and its recipient.
#[derive(Debug)]
pub(super) struct Ready {
    pub asker: Asker,
    pub response: Response,
    /// True if the request's write is in the log, and so may commit even if this leader is deposed.
    pub is_logged: bool,
}

#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The responses that wait for an entry to commit, in log order.
    for_entries: VecDeque<(Index, Round, Ready)>,
    /// The responses that wait only for a ReadIndex round, in round order.
    for_rounds: VecDeque<(Round, Ready)>,
    committed: Index,
    /// The most recently started ReadIndex round.
    begun: Round,
    wanted: Round,
    confirmed: Round,
    /// Raft's id for the ReadIndex round in flight, if any.
    under_way: Option<u64>,
}

impl Waits {
    /// Requests the next ReadIndex round for a newly arrived request, and returns its number.
    pub fn next_round(&mut self) -> Round {
        self.wanted = self.begun + 1;
        self.wanted
    }

    /// Returns true if a ReadIndex round is requested and none is in flight.
    pub fn wants_round(&self) -> bool {
        self.under_way.is_none() && self.wanted > self.begun
    }

    /// Records the start of a ReadIndex round. `raft_round` is `None` if Raft could not start it.
    pub fn begin(&mut self, number: Option<u64>) {
        self.begun += 1;
        self.under_way = number;
    }

    /// Requests another ReadIndex round if responses are waiting for one that Raft could not start.
    pub fn renew(&mut self) {
        if self.under_way.is_none() && !self.for_rounds.is_empty() {
            self.next_round();
        }
    }

    /// Releases the responses confirmed by Raft's ReadIndex rounds up to `raft_round`.
    pub fn on_confirmed(&mut self, number: u64, given: &mut Vec<Ready>) {
        if self.under_way.is_some_and(|under_way| under_way <= number) {
            self.under_way = None;
            self.confirmed = self.begun;
            let confirmed = self.confirmed;
            let is_due = |(round, _): &mut (Round, Ready)| *round <= confirmed;
            while let Some((_, ready)) = self.for_rounds.pop_front_if(is_due) {
                given.push(ready);
            }
        }
    }

    /// Advances the commit index, and releases the responses that need no further ReadIndex round.
    pub fn on_committed(&mut self, index: Index, given: &mut Vec<Ready>) {
        self.committed = index;
        let is_due = |(waited_for, ..): &mut (Index, Round, Ready)| *waited_for <= index;
        while let Some((_, round, ready)) = self.for_entries.pop_front_if(is_due) {
            self.wait_for_round(round, ready, given);
        }
    }

    /// Queues a response until `index` is committed and `round` is confirmed, or releases it
    /// immediately. Pass 0 for a condition that does not apply.
    pub fn add(&mut self, index: Index, round: Round, ready: Ready, given: &mut Vec<Ready>) {
        if index > self.committed {
            // Keep the queue sorted by index, even if this response then waits slightly longer.
            let last = self.for_entries.back().map_or(0, |(last, ..)| *last);
            self.for_entries.push_back((index.max(last), round, ready));
        } else {
            self.wait_for_round(round, ready, given);
        }
    }

    fn wait_for_round(&mut self, round: Round, ready: Ready, given: &mut Vec<Ready>) {
        if round <= self.confirmed {
            given.push(ready);
        } else {
            let last = self.for_rounds.back().map_or(0, |(last, _)| *last);
            self.for_rounds.push_back((round.max(last), ready));
        }
    }

    /// Empties the queue after losing leadership, and returns the unsent responses.
    pub fn end(&mut self) -> impl Iterator<Item = Ready> + use<> {
        let waits = std::mem::take(self);
        self.committed = waits.committed;
        // Skip the requested round, whose number is held by requests with store reads still in
        // flight.
        self.begun = waits.wanted.max(waits.begun);
        self.wanted = self.begun;
        self.confirmed = waits.confirmed;
        let for_entries = waits.for_entries.into_iter().map(|(.., ready)| ready);
        for_entries.chain(waits.for_rounds.into_iter().map(|(_, ready)| ready))
    }
}
