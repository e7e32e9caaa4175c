//! The coordinator's commit protocol: acquire write intents, write the transaction record, and
//! resolve the intents.

use std::collections::BTreeSet;

use super::{
    Coordinator, CoordinatorAction, CoordinatorEnv, CoordinatorPhase, IntentStatus,
    ProposedDecision, StepKind,
};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::request::{Rejection, Response, StallCause, StrictRequestId, Version, WriteOutcome};
use crate::transactions::responses::{only_rejections, trim_for_record};
use crate::transactions::{TransactionRecord, TransactionStep};

/// How long a transaction coordinator tries to resolve write intents after responding to the
/// client, in milliseconds. The Raft group leaders resolve any intents that remain.
const CLEANUP_TIMEOUT_MS: u64 = 10_000;
/// The maximum backoff before the second attempt, in milliseconds. Doubles with each attempt, up to
/// `MAX_BACKOFF_DOUBLINGS` times.
const INITIAL_BACKOFF_MS: u64 = 8;
const MAX_BACKOFF_DOUBLINGS: u32 = 5;
/// The most time that is reserved for writing the transaction record, in milliseconds. Enough for a
/// Raft write; the rest of the timeout is available for waiting on contended items.
const MAX_DECISION_RESERVE_MS: u64 = 200;

impl Coordinator {
    /// Starts an attempt. The first attempt requests all intents in parallel, and later ones
    /// request them sequentially.
    pub(super) fn begin_attempt(
        &mut self,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        self.phase = CoordinatorPhase::WritingIntents;
        self.last_heartbeat_ms = env.now_ms;
        self.intents = vec![IntentStatus::NotRequested; self.parts.len()];
        while self.request_next_intent(env, actions) && self.attempt_number == 0 {}
    }

    fn request_intent(
        &mut self,
        position: usize,
        env: &CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        self.intents[position] = IntentStatus::Requested;
        let part = &self.parts[position];
        let step = TransactionStep::WriteIntent {
            txn: self.txn,
            kind: part.kind.clone(),
            waits_on_conflict: self.attempt_number > 0,
        };
        let item_location = (part.partition, part.key.clone());
        // Reserve up to a fifth of the remaining time for writing the transaction record.
        let remaining_ms = self.remaining_ms(env);
        let timeout_ms = remaining_ms - (remaining_ms / 5).min(MAX_DECISION_RESERVE_MS);
        let request_id = self.txn.intent_request_id(position);
        self.send_step(
            StepKind::WriteIntent(position),
            item_location,
            (step, request_id),
            timeout_ms,
            actions,
        );
    }

    /// Requests the next write intent in key order. Returns false if all have been requested.
    fn request_next_intent(
        &mut self,
        env: &CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) -> bool {
        let unrequested_positions = (0..self.parts.len())
            .filter(|position| self.intents[*position] == IntentStatus::NotRequested);
        let Some(next_position) =
            unrequested_positions.min_by_key(|position| &self.parts[*position].key)
        else {
            return false;
        };
        self.request_intent(next_position, env, actions);
        true
    }

    pub(super) fn on_intent_response(
        &mut self,
        position: usize,
        response: Response,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        if self.intents[position] != IntentStatus::Requested {
            return;
        }
        if let Response::Rejected(rejection) = &response
            && let Some(cause) = rejection.stall_cause()
            && (cause == StallCause::DiskFull || self.attempt_number > 0)
        {
            // Another attempt cannot help: the disk is full, or the request has used up the timeout
            // in the item's wait queue.
            self.respond(self.stall_response(cause), actions);
        }
        self.intents[position] = match response {
            // Treat a response without the item as a conflict, so that the read-only transaction
            // retries. A response replayed from the deduplication table omits the item.
            Response::Written {
                outcome: WriteOutcome::Done { version },
                returned_item: None,
                ..
            } if self.is_read_only && version > Version(0) => IntentStatus::Conflict,
            Response::Written { ref outcome, .. } if !outcome.is_rejection() => {
                IntentStatus::Acquired(response)
            }
            Response::Rejected(Rejection::TransactionConflict) => IntentStatus::Conflict,
            Response::Rejected(Rejection::QuorumUnmet { .. } | Rejection::Indeterminate(_)) => {
                IntentStatus::Rejected(timeout_response())
            }
            Response::Rejected(
                Rejection::DedupRecordExpired
                | Rejection::IdempotencyKeyReused
                | Rejection::NotReady(_)
                | Rejection::Overloaded,
            ) => {
                // Respond to the client immediately: these rejections apply to the whole
                // transaction, not to one item.
                let is_transient = matches!(
                    response,
                    Response::Rejected(Rejection::NotReady(_) | Rejection::Overloaded)
                );
                let response = if is_transient && self.is_client_retry {
                    self.indeterminate_response()
                } else {
                    response
                };
                self.respond(response, actions);
                IntentStatus::Conflict
            }
            rejection => IntentStatus::Rejected(rejection),
        };
        let any_intent = |predicate: fn(&IntentStatus) -> bool| self.intents.iter().any(predicate);
        if any_intent(|intent| *intent == IntentStatus::Requested) {
            return;
        }
        if any_intent(|intent| matches!(intent, IntentStatus::Rejected(_))) {
            self.record_decision(ProposedDecision::Reject, env, actions);
        } else if any_intent(|intent| *intent == IntentStatus::Conflict) {
            self.had_conflict = true;
            self.record_decision(ProposedDecision::Retry, env, actions);
        } else if !self.request_next_intent(env, actions) {
            self.record_decision(ProposedDecision::Commit, env, actions);
        }
    }

    /// Writes the commit or abort decision to the transaction record. A rejected attempt needs the
    /// record only if it may have left write intents, or has responses to store for retries.
    pub(super) fn record_decision(
        &mut self,
        proposed_decision: ProposedDecision,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        assert_eq!(self.phase, CoordinatorPhase::WritingIntents, "an attempt is decided only once");
        assert!(
            proposed_decision != ProposedDecision::Commit
                || self.intents.iter().all(|intent| matches!(intent, IntentStatus::Acquired(_))),
            "{:?} cannot commit without all its write intents",
            self.txn
        );

        // Do not store transient rejections, such as a lost quorum, in the transaction record: a
        // retry may succeed.
        let is_transient = |intent: &IntentStatus| matches!(intent, IntentStatus::Rejected(reason) if !matches!(reason, Response::Written { .. }));
        let is_outcome_final = !self.intents.iter().any(is_transient);
        let must_record_responses =
            self.has_idempotency_key && self.is_client_retry && is_outcome_final;
        if proposed_decision == ProposedDecision::Reject
            && self.is_client_retry
            && !is_outcome_final
        {
            // Report the outcome as unknown: an earlier attempt by the client may still commit.
            let response = if self.had_conflict {
                self.stall_response(StallCause::Contention)
            } else {
                self.indeterminate_response()
            };
            self.respond(response, actions);
        }
        let holds_no_intent = |intent: &IntentStatus| {
            matches!(intent, IntentStatus::NotRequested | IntentStatus::Conflict)
        };
        let is_rejected = |intent: &IntentStatus| matches!(intent, IntentStatus::Rejected(reason) if *reason != timeout_response());
        let wrote_no_intents =
            (self.intents.iter()).all(|intent| holds_no_intent(intent) || is_rejected(intent));
        if proposed_decision == ProposedDecision::Reject
            && wrote_no_intents
            && !must_record_responses
        {
            return self.finish_with(self.aborted_response(), actions);
        }
        if proposed_decision != ProposedDecision::Commit && is_planted(PlantedBug::AbortNotRecorded)
        {
            self.respond(self.aborted_response(), actions);
            return self.resolve_intents(false, false, env, actions);
        }
        let item_locations = self.parts.iter();
        let item_locations = item_locations.map(|part| (part.partition, part.key.clone()));
        let decision = TransactionRecord {
            committed: proposed_decision == ProposedDecision::Commit,
            responses: match proposed_decision {
                ProposedDecision::Commit => {
                    self.has_idempotency_key.then(|| trim_for_record(self.responses()))
                }
                ProposedDecision::Reject => must_record_responses
                    .then(|| trim_for_record(only_rejections(self.responses()))),
                ProposedDecision::Retry => None,
            },
            unresolved_items: match proposed_decision {
                ProposedDecision::Commit => item_locations.collect(),
                _ => Vec::new(),
            },
            ..TransactionRecord::aborted(&self.txn)
        };
        self.phase = CoordinatorPhase::Deciding(proposed_decision);
        let timeout_ms = match proposed_decision {
            ProposedDecision::Commit => self.remaining_ms(env),
            _ => self.remaining_ms(env).max(CLEANUP_TIMEOUT_MS),
        };
        let record_location = (self.txn.record_partition, self.txn.record_key());
        let step = TransactionStep::Decide { txn: self.txn, decision };
        let request_id = self.txn.request_id;
        self.send_step(
            StepKind::Decision,
            record_location,
            (step, request_id),
            timeout_ms,
            actions,
        );
    }

    /// Handles the response to writing the transaction record: success, an earlier decision, or a
    /// failure.
    pub(super) fn on_decide_response(
        &mut self,
        proposed_decision: ProposedDecision,
        response: Response,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        match (response, proposed_decision) {
            (Response::TransactionStatus(Some(decision)), _) => {
                self.on_existing_decision(*decision, env, actions)
            }
            (Response::Written { .. }, ProposedDecision::Commit) => {
                self.respond(self.committed_response(), actions);
                self.resolve_intents(true, false, env, actions);
            }
            (Response::Written { .. }, ProposedDecision::Reject) => {
                self.respond(self.aborted_response(), actions);
                self.resolve_intents(false, false, env, actions);
            }
            (Response::Written { .. }, ProposedDecision::Retry) => {
                self.resolve_intents(false, true, env, actions)
            }
            // Finish without resolving the write intents: the Raft group leaders clean up any that
            // remain. On a retry, the coordinator of an earlier attempt may still commit them.
            (Response::Rejected(rejection), ProposedDecision::Commit)
                if !self.is_client_retry || rejection == Rejection::DedupRecordExpired =>
            {
                self.finish_with(Response::Rejected(rejection), actions);
            }
            (Response::Rejected(rejection), _)
                if rejection.stall_cause() == Some(StallCause::DiskFull) =>
            {
                self.finish_with(self.stall_response(StallCause::DiskFull), actions)
            }
            (_, ProposedDecision::Commit) => {
                self.finish_with(self.indeterminate_response(), actions)
            }
            _ if !self.is_client_retry => self.finish_with(self.aborted_response(), actions),
            _ => self.finish_with(self.indeterminate_response(), actions),
        }
    }

    /// Adopts the decision in an existing transaction record.
    pub(super) fn on_existing_decision(
        &mut self,
        decision: TransactionRecord,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        if decision.digest != self.txn.digest {
            self.respond(Response::Rejected(Rejection::IdempotencyKeyReused), actions);
            return self.resolve_intents(false, false, env, actions);
        }
        let (committed, should_retry) = (decision.committed, decision.responses.is_none());
        let is_resolved = committed && decision.unresolved_items.is_empty();
        let response = match decision.responses {
            Some(responses) => {
                // For an aborted transaction, replay only the rejections. Records written by
                // release 0.3 also hold success responses for writes that never took effect.
                let responses = if committed { responses } else { only_rejections(responses) };
                Some(Response::Transaction { is_committed: committed, responses })
            }
            None => committed.then(|| self.committed_response()),
        };
        if let Some(response) = response {
            self.respond(response, actions);
        }
        if is_resolved {
            self.phase = CoordinatorPhase::Finished;
            return;
        }
        self.resolve_intents(committed, should_retry && !committed, env, actions);
    }

    /// Resolves every write intent that this attempt may have written.
    pub(super) fn resolve_intents(
        &mut self,
        is_committed: bool,
        should_retry: bool,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        assert!(
            !(is_committed && should_retry),
            "{:?} is committed and cannot run again",
            self.txn
        );
        let may_have_intent = |position: &usize| {
            let intent = self.intents.get(*position);
            // After a commit, resolve all items, since another coordinator may have written their
            // intents.
            let holds_no_intent = |intent: &IntentStatus| {
                matches!(intent, IntentStatus::NotRequested | IntentStatus::Conflict)
            };
            is_committed || intent.is_some_and(|intent| !holds_no_intent(intent))
        };
        let unresolved_positions: BTreeSet<usize> =
            (0..self.parts.len()).filter(may_have_intent).collect();
        for position in &unresolved_positions {
            let part = &self.parts[*position];
            let step = TransactionStep::ResolveIntent { txn: self.txn, committed: is_committed };
            let item_location = (part.partition, part.key.clone());
            // Generated request ids start with a timestamp, so that stores insert them in append
            // order.
            let request_id = u128::from(env.cluster_time_us) << 64 | u128::from((env.rng)());
            let step = (step, StrictRequestId(request_id.to_be_bytes()));
            self.send_step(
                StepKind::ResolveIntent(*position),
                item_location,
                step,
                CLEANUP_TIMEOUT_MS,
                actions,
            );
        }
        let has_no_intents = unresolved_positions.is_empty();
        self.phase = CoordinatorPhase::ResolvingIntents {
            unresolved_positions,
            is_committed,
            all_succeeded: true,
            should_retry,
        };
        if has_no_intents {
            self.on_intents_resolved(env, actions);
        }
    }

    pub(super) fn on_intents_resolved(
        &mut self,
        env: &mut CoordinatorEnv<'_>,
        actions: &mut Vec<CoordinatorAction>,
    ) {
        let CoordinatorPhase::ResolvingIntents {
            is_committed, all_succeeded, should_retry, ..
        } = self.phase
        else {
            return;
        };
        self.phase = CoordinatorPhase::Finished;
        if should_retry && !self.has_responded {
            // An attempt that an earlier coordinator aborted is skipped without a backoff.
            let max_backoff_ms = if self.intents.is_empty() {
                1
            } else {
                INITIAL_BACKOFF_MS << self.attempt_number.min(MAX_BACKOFF_DOUBLINGS)
            };
            self.phase = CoordinatorPhase::BackingOff {
                until_ms: env.now_ms + 1 + (env.rng)() % max_backoff_ms,
            };
        } else if is_committed && all_succeeded {
            self.phase = CoordinatorPhase::MarkingResolved;
            let record_location = (self.txn.record_partition, self.txn.record_key());
            let request_id = u128::from(env.cluster_time_us) << 64 | u128::from((env.rng)());
            let step = (
                TransactionStep::MarkResolved { txn: self.txn },
                StrictRequestId(request_id.to_be_bytes()),
            );
            self.send_step(
                StepKind::MarkResolved,
                record_location,
                step,
                CLEANUP_TIMEOUT_MS,
                actions,
            );
        }
    }

    /// Returns the per-item responses for the client.
    pub(super) fn responses(&self) -> Vec<Option<Response>> {
        let responses = self.intents.iter().map(|intent| match intent {
            IntentStatus::Acquired(Response::Written { returned_item, .. })
                if self.is_read_only =>
            {
                Some(Response::Item(returned_item.clone()))
            }
            IntentStatus::Acquired(response) | IntentStatus::Rejected(response) => {
                Some(response.clone())
            }
            IntentStatus::Requested => Some(timeout_response()),
            IntentStatus::Conflict => Some(Response::Rejected(Rejection::TransactionConflict)),
            IntentStatus::NotRequested => None,
        });
        responses.collect()
    }

    pub(super) fn committed_response(&self) -> Response {
        Response::Transaction { is_committed: true, responses: self.responses() }
    }

    /// Builds the response that reports why the transaction aborted. A read-only transaction
    /// returns no partial results.
    pub(super) fn aborted_response(&self) -> Response {
        let item_rejection = self.intents.iter().find_map(|intent| match intent {
            IntentStatus::Rejected(reason) if *reason != timeout_response() => Some(reason),
            _ => None,
        });
        match item_rejection {
            Some(rejection) if self.is_read_only => rejection.clone(),
            Some(_) => Response::Transaction {
                is_committed: false,
                responses: only_rejections(self.responses()),
            },
            None if self.had_conflict => self.stall_response(StallCause::Contention),
            None => timeout_response(),
        }
    }

    /// Returns the response for a transaction that this coordinator will not commit. On a retry,
    /// the coordinator of an earlier attempt still may.
    pub(super) fn stall_response(&self, cause: StallCause) -> Response {
        let may_commit = self.is_client_retry && !self.is_read_only;
        Response::Rejected(if may_commit { Rejection::Indeterminate(cause) } else { cause.into() })
    }

    /// Returns the response for a transaction that may or may not have committed.
    pub(super) fn indeterminate_response(&self) -> Response {
        let may_have_applied = !(self.is_client_retry
            && is_planted(PlantedBug::TransactionRetryIgnoresEarlierAttempt));
        Response::Rejected(Rejection::QuorumUnmet { may_have_applied })
    }
}

/// Returns the rejection for an item whose leader did not respond in time.
pub(super) fn timeout_response() -> Response {
    Response::Rejected(Rejection::QuorumUnmet { may_have_applied: false })
}
