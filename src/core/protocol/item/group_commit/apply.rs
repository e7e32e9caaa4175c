//! Applies the [operations](crate::item::operations) of a group, with one module call each, to the
//! local row joined with a quorum read. A retry of an applied operation returns the current state.

use kinfold_causality::idempotency::IdempotencyStatus;
use kinfold_causality::siblings::SiblingSet;

use super::{Draft, Group, GroupContext, Stage};
use crate::effect::ModuleResponse;
use crate::io::Job;
use crate::item::operations::{PlannedOperation, RunningOperation};
use crate::item::validation::{self, Validation};
use crate::item::write::Ack;
use crate::message::{Rejection, Response};
use crate::write_validation::CheckStep;

/// How long a group keeps starting module calls. It then commits what it has, so that slow
/// operations do not make the earlier ones miss their deadlines.
const MAX_APPLY_MS: u64 = 50;

impl Group {
    /// Starts the quorum read. With R = 1, reads only the local row, unless the local replica is
    /// incomplete.
    pub(super) fn read_for_operations(&mut self, cx: &mut GroupContext<'_, '_>) -> Stage {
        let target = &self.envelope.target;
        let is_complete = !target.table.replicas.is_copying()
            && cx.io.cluster.has_complete_replica(target.table.id, target.partition);
        if target.r > 1 || !is_complete {
            self.start_read(cx, is_complete && target.is_read_optional())
        } else {
            self.load_row(cx, SiblingSet::new())
        }
    }

    /// Removes the retries of applied operations and the contested ones, and starts to apply the others.
    pub(super) fn apply_operations(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: Box<Draft>,
    ) -> Stage {
        let set = &draft.row.set;
        for (member, status) in self.take_repeated_keys(cx.requests, set) {
            cx.dismiss(member, |write, io, shared| match status {
                IdempotencyStatus::KeyReused => write.reject(io, Rejection::KeyReused),
                _ => write.store_duplicate(io, shared, set.clone()),
            });
        }
        self.waiting.retain(|id| {
            let key = cx.requests.writes.get(id).and_then(|member| member.change().idempotency);
            let is_contested = key
                .zip(self.attempt.as_ref())
                .is_some_and(|(key, attempt)| attempt.is_contested(key));
            if is_contested {
                cx.dismiss(*id, |write, io, _| write.back_off(io));
            }
            !is_contested
        });
        self.apply_next(cx, draft)
    }

    /// Calls the module for the first waiting member that is in time, or commits the group.
    fn apply_next(&mut self, cx: &mut GroupContext<'_, '_>, mut draft: Box<Draft>) -> Stage {
        while cx.io.now.monotonic_ms < draft.loaded_at_ms + MAX_APPLY_MS
            && let Some(&id) = self.waiting.front()
        {
            if !cx.requests.is_in_time(cx.io, id) {
                self.waiting.pop_front();
                continue;
            }
            let mint_params = self.mint_params(cx);
            let member = cx.requests.expect_write(id);
            let operation =
                member.operation().expect("operations are not grouped with other writes");
            match operation.start(cx.io, &draft.row, mint_params) {
                Ok((call, running)) => {
                    cx.io.run_module(Job::CoordinatorModuleCall(self.envelope.id), call);
                    return Stage::Applying(draft, Box::new(running));
                }
                Err(rejection) => self.record_outcome(cx, &mut draft, Err(rejection)),
            }
        }
        self.commit(cx, draft)
    }

    /// Handles the module's result for the first waiting member.
    pub(super) fn on_applied(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut draft: Box<Draft>,
        running: RunningOperation,
        reply: ModuleResponse,
    ) -> Stage {
        let member = self.waiting.front().and_then(|id| cx.requests.writes.get(id));
        match member
            .and_then(|member| member.operation())
            .map(|operation| operation.finish(cx.io, running, reply))
        {
            Some(Ok((operation, Some(step)))) => {
                return self.validate(cx, draft, Box::new(operation), step);
            }
            Some(outcome) => {
                self.record_outcome(cx, &mut draft, outcome.map(|(operation, _)| operation))
            }
            // The member has timed out.
            None => drop(self.waiting.pop_front()),
        }
        self.apply_next(cx, draft)
    }

    /// Continues the validation of the first waiting member's result.
    pub(super) fn validate(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut draft: Box<Draft>,
        operation: Box<PlannedOperation>,
        step: CheckStep,
    ) -> Stage {
        match validation::execute(cx.io, &self.envelope, step) {
            Validation::Running(checks) => Stage::Validating(draft, operation, checks),
            Validation::Finished(verdict) => {
                self.record_outcome(cx, &mut draft, verdict.map(|()| *operation));
                self.apply_next(cx, draft)
            }
        }
    }

    /// Plans or rejects the first waiting member. There is none if the whole group has timed out.
    fn record_outcome(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: &mut Draft,
        outcome: Result<PlannedOperation, Rejection>,
    ) {
        let Some(id) = self.waiting.pop_front() else { return };
        let response = match outcome {
            Ok(operation) => {
                draft.row = operation.row;
                draft.applied_keys.extend(operation.applied_key);
                operation.response
            }
            Err(rejection) if self.planned.is_empty() => {
                cx.dismiss(id, |write, io, _| write.reject(io, rejection));
                return;
            }
            // The rejection may depend on earlier operations, so it waits for their commit.
            Err(rejection) => Response::Rejected(rejection),
        };
        // A member that has timed out prevents the commit.
        self.planned.push(id);
        if let Some(member) = cx.requests.writes.get_mut(&id) {
            member.on_planned(Ack::Ready(response));
        }
    }
}
