//! The transaction coordinator.
//!
//! The first attempt requests all write intents in parallel. On a conflict the coordinator aborts,
//! removes its intents and retries after a random backoff. Retries acquire intents one at a time in
//! key order, waiting for each, so transactions cannot deadlock and one always makes progress.
//!
//! Guarantees: the client gets exactly one response. The reported outcome is in the transaction
//! record, unless the transaction never started. Several coordinators may run the same transaction,
//! and each may crash at any point.

mod two_phase_commit;

use std::collections::BTreeSet;
use std::sync::Arc;

use kinfold_causality::id::{ItemKey, Partition};

use super::read_only::{ReadOnlyTransaction, ReadProgress};
use super::{
    StatusRequester, Transaction, TransactionAttempt, TransactionPart, TransactionRecord,
    TransactionStep,
};
use crate::evaluate::DEDUP_RETENTION_US;
use crate::request::{
    Condition, Rejection, Request, RequestAttempt, RequestKind, Response, StallCause,
    StrictRequestId,
};
use two_phase_commit::timeout_response;

/// The interval of coordinator heartbeats to the transaction record's leader, in milliseconds.
/// After one second without a heartbeat, blocked writers may abort the transaction.
const HEARTBEAT_INTERVAL_MS: u64 = 300;
/// How long after the client's deadline the coordinator reports a timeout, in milliseconds. The
/// delay lets the coordinator's own requests time out first, with more specific errors.
const TIMEOUT_GRACE_MS: u64 = 20;

/// The clocks and the random number generator that a coordinator gets with each event.
pub struct CoordinatorEnv<'m> {
    pub now_ms: u64,
    /// The cluster's time, in microseconds since the Unix epoch.
    pub cluster_time_us: u64,
    /// The random number generator.
    pub rng: &'m mut dyn FnMut() -> u64,
}

/// An effect that a coordinator requests from its runtime.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum CoordinatorAction {
    /// Send a request to an item's leader, and return the response together with `step_id`.
    SendRequest { step_id: StepId, request: Arc<Request>, timeout_ms: u64 },
    /// Send the final response to the client.
    Respond(Response),
}

/// Matches a response to the coordinator's request. Items are identified by their position in the
/// transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct StepId {
    /// The transaction attempt, counted from 0.
    attempt_number: u32,
    step_kind: StepKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum StepKind {
    /// The whole transaction, sent to a single Raft group.
    SingleGroup,
    Read(usize),
    /// Checks whether an earlier client attempt has already decided the transaction.
    QueryStatus,
    WriteIntent(usize),
    /// Reports that the coordinator is still alive.
    Heartbeat,
    Decision,
    ResolveIntent(usize),
    MarkResolved,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum CoordinatorPhase {
    /// All items are in one Raft group, whose leader may commit without write intents.
    SingleGroup,
    Reading(ReadOnlyTransaction),
    /// The coordinator is checking whether a retried transaction is already decided.
    QueryingStatus,
    WritingIntents,
    Deciding(ProposedDecision),
    /// The coordinator is resolving the transaction's remaining write intents.
    ResolvingIntents {
        unresolved_positions: BTreeSet<usize>,
        is_committed: bool,
        /// True if no request to resolve an intent has been rejected so far.
        all_succeeded: bool,
        /// True if another attempt follows once the intents are resolved.
        should_retry: bool,
    },
    BackingOff {
        until_ms: u64,
    },
    MarkingResolved,
    Finished,
}

/// The decision that a coordinator tries to write to the transaction record.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum ProposedDecision {
    Commit,
    /// Abort, because the operation on one of the items was rejected.
    Reject,
    /// Abort and retry, because of a conflict with another transaction.
    Retry,
}

/// The state of the coordinator's request for a write intent on one item.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum IntentStatus {
    NotRequested,
    Requested,
    Acquired(Response),
    /// Another transaction has a write intent on the item.
    Conflict,
    Rejected(Response),
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Coordinator {
    parts: Vec<TransactionPart>,
    is_read_only: bool,
    /// True if the client may retry the transaction with the same request id.
    has_idempotency_key: bool,
    is_client_retry: bool,
    /// True if the client supplied the time of its first attempt.
    has_client_timestamp: bool,
    txn: TransactionAttempt,
    attempt_number: u32,
    phase: CoordinatorPhase,
    intents: Vec<IntentStatus>,
    has_responded: bool,
    /// True if an attempt conflicted with another transaction.
    had_conflict: bool,
    deadline_ms: u64,
    last_heartbeat_ms: u64,
}

impl Coordinator {
    /// Starts a client's transaction. `attempt` supplies its request id.
    pub fn begin(
        transaction: Transaction,
        attempt: &RequestAttempt,
        timeout_ms: u64,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) -> Self {
        let started_us = match (attempt.sent_us, attempt.is_first) {
            (0, true) => env.cluster_time_us,
            // A retry without a timestamp is assumed to be as old as the deduplication retention
            // period.
            (0, false) => env.cluster_time_us.saturating_sub(DEDUP_RETENTION_US),
            (sent_us, _) => sent_us,
        };
        let first_part = transaction.parts.first();
        let mut coordinator = Coordinator {
            is_read_only: transaction.is_read_only(),
            has_idempotency_key: attempt.digest != 0,
            is_client_retry: !attempt.is_first,
            has_client_timestamp: attempt.sent_us != 0,
            txn: TransactionAttempt {
                request_id: attempt.request_id,
                digest: attempt.digest,
                record_partition: first_part
                    .map_or(Partition(0), |first_part| first_part.partition),
                started_us,
            },
            attempt_number: 0,
            phase: CoordinatorPhase::Finished,
            intents: Vec::new(),
            has_responded: false,
            had_conflict: false,
            deadline_ms: env.now_ms + timeout_ms,
            last_heartbeat_ms: env.now_ms,
            parts: transaction.parts,
        };
        if coordinator.is_client_retry && !coordinator.is_read_only {
            coordinator.phase = CoordinatorPhase::QueryingStatus;
            coordinator.query_status(
                StepKind::QueryStatus,
                StatusRequester::Coordinator,
                env,
                actions,
            );
        } else if coordinator.can_commit_in_one_entry() {
            coordinator.phase = CoordinatorPhase::SingleGroup;
            coordinator.send_to_single_group(env, actions);
        } else {
            coordinator.begin_distributed(env, actions);
        }
        coordinator
    }

    /// Returns true if the transaction can commit in one log entry: all items are in one Raft
    /// group, and no operation needs an asynchronous WASM module call.
    fn can_commit_in_one_entry(&self) -> bool {
        let mut parts = self.parts.iter();
        parts.all(|part| {
            part.partition == self.txn.record_partition && part.kind.operation().is_none()
        })
    }

    fn send_to_single_group(&self, env: &CoordinatorEnv<'_>, actions: &mut Vec<CoordinatorAction>) {
        let parts = self.parts.clone();
        let request = Request {
            partition: self.txn.record_partition,
            key: self.parts[0].key.clone(),
            kind: RequestKind::Transact(Box::new(Transaction { parts })),
            attempt: self.request_attempt(self.txn.request_id),
        };
        let step_id =
            StepId { attempt_number: self.attempt_number, step_kind: StepKind::SingleGroup };
        actions.push(CoordinatorAction::SendRequest {
            step_id,
            request: Arc::new(request),
            timeout_ms: self.remaining_ms(env),
        });
    }

    /// Starts a transaction that cannot commit in a single log entry, and so needs separate
    /// requests for each item.
    fn begin_distributed(
        &mut self,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        if !self.is_read_only {
            return self.begin_attempt(env, actions);
        }
        self.phase = CoordinatorPhase::Reading(ReadOnlyTransaction::new(self.parts.len()));
        self.read_all_items(env, actions);
    }

    /// Creates a coordinator that resolves the intents of a decided transaction whose original
    /// coordinator has failed.
    pub fn recover(
        txn: TransactionAttempt,
        decision: TransactionRecord,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) -> Self {
        let parts = decision.unresolved_items.into_iter().map(|(partition, key)| TransactionPart {
            partition,
            key,
            kind: RequestKind::Get,
        });
        let mut coordinator = Coordinator {
            parts: parts.collect(),
            is_read_only: false,
            has_idempotency_key: false,
            is_client_retry: false,
            has_client_timestamp: false,
            txn,
            attempt_number: 0,
            phase: CoordinatorPhase::Finished,
            intents: Vec::new(),
            has_responded: true,
            had_conflict: false,
            deadline_ms: env.now_ms,
            last_heartbeat_ms: env.now_ms,
        };
        coordinator.resolve_intents(decision.committed, false, env, actions);
        coordinator
    }

    /// Returns true if the coordinator has no work left.
    pub fn is_finished(&self) -> bool {
        self.phase == CoordinatorPhase::Finished
    }

    /// Returns true if the coordinator is waiting to start its next attempt.
    #[cfg(test)]
    pub fn is_backing_off(&self) -> bool {
        matches!(self.phase, CoordinatorPhase::BackingOff { .. })
    }

    /// Handles the response to a request. Responses to earlier attempts are ignored.
    pub fn on_response(
        &mut self,
        step_id: StepId,
        response: Response,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        if step_id.attempt_number != self.attempt_number {
            return;
        }
        match (step_id.step_kind, &mut self.phase) {
            (StepKind::SingleGroup, CoordinatorPhase::SingleGroup) => match response {
                Response::Rejected(Rejection::TransactionConflict) => {
                    self.begin_distributed(env, actions)
                }
                response => self.finish_with(response, actions),
            },
            (StepKind::Read(position), CoordinatorPhase::Reading(read_transaction))
                if read_transaction.is_pending(position) =>
            {
                let progress = read_transaction.on_response(position, response);
                self.on_read_progress(progress, env, actions);
            }
            (StepKind::QueryStatus, CoordinatorPhase::QueryingStatus) => match response {
                Response::TransactionStatus(Some(decision)) => {
                    self.on_existing_decision(*decision, env, actions)
                }
                Response::TransactionStatus(None) => self.begin_attempt(env, actions),
                Response::Rejected(Rejection::DedupRecordExpired) => {
                    self.finish_with(response, actions)
                }
                _ => self.finish_with(self.indeterminate_response(), actions),
            },
            (StepKind::Heartbeat, CoordinatorPhase::WritingIntents) => {
                if let Response::TransactionStatus(Some(decision)) = response {
                    self.on_existing_decision(*decision, env, actions);
                }
            }
            (StepKind::WriteIntent(position), CoordinatorPhase::WritingIntents) => {
                self.on_intent_response(position, response, env, actions)
            }
            (StepKind::Decision, CoordinatorPhase::Deciding(proposed_decision)) => {
                let proposed_decision = *proposed_decision;
                self.on_decide_response(proposed_decision, response, env, actions);
            }
            (
                StepKind::ResolveIntent(position),
                CoordinatorPhase::ResolvingIntents { unresolved_positions, all_succeeded, .. },
            ) => {
                *all_succeeded &= !matches!(response, Response::Rejected(_));
                if unresolved_positions.remove(&position) && unresolved_positions.is_empty() {
                    self.on_intents_resolved(env, actions);
                }
            }
            (StepKind::MarkResolved, CoordinatorPhase::MarkingResolved) => {
                self.phase = CoordinatorPhase::Finished
            }
            _ => {}
        }
        assert!(
            self.has_responded || !self.is_finished(),
            "{:?} ended without a response",
            self.txn
        );
    }

    /// Handles the client deadline, the retry backoff and the heartbeat timer.
    pub fn tick(&mut self, env: &mut CoordinatorEnv<'_>, actions: &mut Vec<CoordinatorAction>) {
        if !self.has_responded && env.now_ms >= self.deadline_ms + TIMEOUT_GRACE_MS {
            self.time_out(env, actions);
        }
        match self.phase {
            CoordinatorPhase::BackingOff { until_ms } if env.now_ms >= until_ms => {
                self.attempt_number += 1;
                self.txn = self.txn.next_attempt();
                if self.is_client_retry && !self.is_read_only {
                    // Do not queue for intents under an attempt that an earlier coordinator aborted.
                    self.intents.clear();
                    self.phase = CoordinatorPhase::QueryingStatus;
                    self.query_status(
                        StepKind::QueryStatus,
                        StatusRequester::Coordinator,
                        env,
                        actions,
                    );
                } else {
                    self.begin_attempt(env, actions);
                }
            }
            CoordinatorPhase::WritingIntents
                if env.now_ms >= self.last_heartbeat_ms + HEARTBEAT_INTERVAL_MS =>
            {
                self.last_heartbeat_ms = env.now_ms;
                self.query_status(StepKind::Heartbeat, StatusRequester::Coordinator, env, actions);
            }
            _ => {}
        }
    }

    fn respond(&mut self, response: Response, actions: &mut Vec<CoordinatorAction>) {
        if !std::mem::replace(&mut self.has_responded, true) {
            // Report an unknown outcome if the response does not match this transaction's parts.
            // The check is needed because the response may come from a peer's transaction record.
            let response = if response.matches_transaction(self.parts.len()) {
                response
            } else {
                self.indeterminate_response()
            };
            actions.push(CoordinatorAction::Respond(response));
        }
    }

    fn finish_with(&mut self, response: Response, actions: &mut Vec<CoordinatorAction>) {
        self.respond(response, actions);
        self.phase = CoordinatorPhase::Finished;
    }

    /// Returns the time until the client's deadline.
    fn remaining_ms(&self, env: &CoordinatorEnv<'_>) -> u64 {
        self.deadline_ms.saturating_sub(env.now_ms)
    }

    fn request_attempt(&self, request_id: StrictRequestId) -> RequestAttempt {
        RequestAttempt {
            request_id,
            digest: self.txn.digest,
            sent_us: self.txn.started_us,
            is_first: true,
        }
    }

    fn send_step(
        &self,
        step_kind: StepKind,
        (partition, key): (Partition, ItemKey),
        (step, request_id): (TransactionStep, StrictRequestId),
        timeout_ms: u64,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        // Have the leader check the client's timestamp when it looks for a retry's outcome.
        let is_first = !(step_kind == StepKind::QueryStatus && self.has_client_timestamp);
        let request = Request {
            partition,
            key,
            kind: RequestKind::TransactionStep(Box::new(step)),
            attempt: RequestAttempt { is_first, ..self.request_attempt(request_id) },
        };
        let step_id = StepId { attempt_number: self.attempt_number, step_kind };
        actions.push(CoordinatorAction::SendRequest {
            step_id,
            request: Arc::new(request),
            timeout_ms,
        });
    }

    fn query_status(
        &self,
        step_kind: StepKind,
        requester: StatusRequester,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        let record_location = (self.txn.record_partition, self.txn.record_key());
        let step = TransactionStep::QueryStatus { txn: self.txn, requester };
        let timeout_ms = self.remaining_ms(env);
        self.send_step(
            step_kind,
            record_location,
            (step, StrictRequestId([0; 16])),
            timeout_ms,
            actions,
        );
    }

    /// Starts one round of reads of all items of a read-only transaction.
    fn read_all_items(&self, env: &CoordinatorEnv<'_>, actions: &mut Vec<CoordinatorAction>) {
        for (position, part) in self.parts.iter().enumerate() {
            let item_location = (part.partition, part.key.clone());
            let step = (TransactionStep::Read, StrictRequestId([0; 16]));
            self.send_step(
                StepKind::Read(position),
                item_location,
                step,
                self.remaining_ms(env),
                actions,
            );
        }
    }

    fn on_read_progress(
        &mut self,
        progress: Result<ReadProgress, Box<Response>>,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        match progress {
            Ok(ReadProgress::Pending) => {}
            Ok(ReadProgress::ReadAgain) => self.read_all_items(env, actions),
            Ok(ReadProgress::Complete(items)) => {
                let responses = items.into_iter().map(|item| Some(Response::Item(item)));
                let response =
                    Response::Transaction { is_committed: true, responses: responses.collect() };
                self.finish_with(response, actions);
            }
            Ok(ReadProgress::Contended) => {
                self.had_conflict = true;
                for part in &mut self.parts {
                    part.kind = RequestKind::Check { condition: Condition::None };
                }
                self.begin_attempt(env, actions);
            }
            Err(rejection) => self.finish_with(*rejection, actions),
        }
    }

    /// Responds to the client after its deadline has passed, and aborts an attempt that is still
    /// acquiring intents.
    fn time_out(&mut self, env: &mut CoordinatorEnv<'_>, actions: &mut Vec<CoordinatorAction>) {
        let response = match &self.phase {
            _ if self.is_read_only && self.had_conflict => {
                self.stall_response(StallCause::Contention)
            }
            _ if self.is_read_only => timeout_response(),
            CoordinatorPhase::Deciding(ProposedDecision::Commit)
            | CoordinatorPhase::SingleGroup => self.indeterminate_response(),
            _ if self.had_conflict => self.stall_response(StallCause::Contention),
            _ if self.is_client_retry => self.indeterminate_response(),
            _ => self.aborted_response(),
        };
        self.respond(response, actions);
        match self.phase {
            CoordinatorPhase::WritingIntents => {
                self.record_decision(ProposedDecision::Retry, env, actions)
            }
            CoordinatorPhase::SingleGroup
            | CoordinatorPhase::Reading(_)
            | CoordinatorPhase::QueryingStatus
            | CoordinatorPhase::BackingOff { .. } => {
                self.phase = CoordinatorPhase::Finished;
            }
            _ => {}
        }
    }
}
