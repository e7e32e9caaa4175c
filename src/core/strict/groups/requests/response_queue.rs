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

use crate::entry::Index;
use crate::groups::context::RequestSender;
use crate::request::Response;

/// The sequence number of a ReadIndex round in a group's response queue. A request waits for the
/// next round to start.
pub(crate) type ReadRound = u64;

/// A computed response and its recipient.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    pub sender: RequestSender,
    pub response: Response,
    /// True if the request's write is in the log, and so may commit even if this leader is deposed.
    pub is_logged: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ResponseQueue {
    /// The responses that wait for an entry to commit, in log order.
    awaiting_commit: VecDeque<(Index, ReadRound, PendingResponse)>,
    /// The responses that wait only for a ReadIndex round, in round order.
    awaiting_round: VecDeque<(ReadRound, PendingResponse)>,
    commit_index: Index,
    /// The most recently started ReadIndex round.
    started_round: ReadRound,
    requested_round: ReadRound,
    confirmed_round: ReadRound,
    /// Raft's id for the ReadIndex round in flight, if any.
    in_flight_round: Option<u64>,
}

impl ResponseQueue {
    /// Requests the next ReadIndex round for a newly arrived request, and returns its number.
    pub fn next_round(&mut self) -> ReadRound {
        self.requested_round = self.started_round + 1;
        self.requested_round
    }

    /// Returns true if a ReadIndex round is requested and none is in flight.
    pub fn needs_round(&self) -> bool {
        self.in_flight_round.is_none() && self.requested_round > self.started_round
    }

    /// Records the start of a ReadIndex round. `raft_round` is `None` if Raft could not start it.
    pub fn start_round(&mut self, raft_round: Option<u64>) {
        self.started_round += 1;
        self.in_flight_round = raft_round;
    }

    /// Requests a new ReadIndex round if Raft could not start the previous round and responses are
    /// still waiting.
    pub fn retry_round(&mut self) {
        if self.in_flight_round.is_none() && !self.awaiting_round.is_empty() {
            self.next_round();
        }
    }

    /// Releases the responses confirmed by Raft's ReadIndex rounds up to `raft_round`.
    pub fn on_confirmed(&mut self, raft_round: u64, released_responses: &mut Vec<PendingResponse>) {
        if self.in_flight_round.is_some_and(|in_flight_round| in_flight_round <= raft_round) {
            self.in_flight_round = None;
            self.confirmed_round = self.started_round;
            let confirmed_round = self.confirmed_round;
            let is_confirmed =
                |(round, _): &mut (ReadRound, PendingResponse)| *round <= confirmed_round;
            while let Some((_, pending_response)) = self.awaiting_round.pop_front_if(is_confirmed) {
                released_responses.push(pending_response);
            }
        }
    }

    /// Advances the commit index, and releases the responses that need no further ReadIndex round.
    pub fn on_committed(&mut self, index: Index, released_responses: &mut Vec<PendingResponse>) {
        self.commit_index = index;
        let is_committed = |(required_index, ..): &mut (Index, ReadRound, PendingResponse)| {
            *required_index <= index
        };
        while let Some((_, round, pending_response)) =
            self.awaiting_commit.pop_front_if(is_committed)
        {
            self.wait_for_round(round, pending_response, released_responses);
        }
    }

    /// Queues a response until log entry `index` is committed and ReadIndex round `round` is
    /// confirmed. Releases the response immediately if both already hold. Pass 0 to skip either
    /// condition.
    pub fn add(
        &mut self,
        index: Index,
        round: ReadRound,
        pending_response: PendingResponse,
        released_responses: &mut Vec<PendingResponse>,
    ) {
        if index > self.commit_index {
            // Keep the queue sorted by index, even if this response then waits slightly longer.
            let last_index = self.awaiting_commit.back().map_or(0, |(last_index, ..)| *last_index);
            self.awaiting_commit.push_back((index.max(last_index), round, pending_response));
        } else {
            self.wait_for_round(round, pending_response, released_responses);
        }
    }

    fn wait_for_round(
        &mut self,
        round: ReadRound,
        pending_response: PendingResponse,
        released_responses: &mut Vec<PendingResponse>,
    ) {
        if round <= self.confirmed_round {
            released_responses.push(pending_response);
        } else {
            let last_round = self.awaiting_round.back().map_or(0, |(last_round, _)| *last_round);
            self.awaiting_round.push_back((round.max(last_round), pending_response));
        }
    }

    /// Removes and returns the responses to writes that wait for a commit.
    pub fn take_uncommitted_writes(&mut self) -> Vec<PendingResponse> {
        let (writes, reads): (VecDeque<_>, _) =
            std::mem::take(&mut self.awaiting_commit).into_iter().partition(|(.., pending)| {
                pending.is_logged || matches!(pending.response, Response::Written { .. })
            });
        self.awaiting_commit = reads;
        writes.into_iter().map(|(.., pending)| pending).collect()
    }

    /// Empties the queue after losing leadership, and returns the unsent responses.
    pub fn drain(&mut self) -> impl Iterator<Item = PendingResponse> + use<> {
        let queue = std::mem::take(self);
        self.commit_index = queue.commit_index;
        // Never reuse the number of the requested ReadIndex round: requests with store reads in
        // flight still hold that number.
        self.started_round = queue.requested_round.max(queue.started_round);
        self.requested_round = self.started_round;
        self.confirmed_round = queue.confirmed_round;
        let awaiting_commit =
            queue.awaiting_commit.into_iter().map(|(.., pending_response)| pending_response);
        awaiting_commit
            .chain(queue.awaiting_round.into_iter().map(|(_, pending_response)| pending_response))
    }
}
