//! Applies the [operations](crate::item::operations) of a group, with one module call each, and its
//! [deletes](crate::item::deletes). They change the local row, joined with a quorum read.

use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::outcomes::Outcome;
use kinfold_causality::siblings::SiblingSet;

use super::{Draft, Group, GroupContext, Stage};
use crate::effect::ModuleResponse;
use crate::io::Job;
use crate::item::deletes;
use crate::item::envelope::{PendingRequestId, quorum_unmet};
use crate::item::operations::{PlannedOperation, RunningOperation};
use crate::item::outcomes::final_outcome;
use crate::item::partial_read::ReadPolicy;
use crate::item::rendering::unknown_cluster_time;
use crate::item::validation::{self, Validation};
use crate::item::write::Ack;
use crate::message::Response;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::write_validation::CheckStep;

/// How long a group keeps starting module calls. It then commits what it has, so that slow
/// operations do not make the earlier ones miss their deadlines.
const MAX_APPLY_MS: u64 = 50;

/// Returns the record to store for a member with this response, if its retries must get the same.
fn outcome_record(
    cx: &GroupContext<'_, '_>,
    member: PendingRequestId,
    response: &Response,
) -> Option<IdempotencyRecord> {
    let change = cx.requests.writes.get(&member)?.change();
    let (key, outcome) = (change.idempotency?, final_outcome(response)?);
    (!is_planted(PlantedBug::OutcomeNotRecorded))
        .then(|| key.with_outcome(change.operation.client_context(), outcome))
}

impl Group {
    /// Starts the quorum read. With R = 1, reads only the local row, unless the local replica is
    /// incomplete, or is a fallback and would report a delete's item as absent.
    pub(super) fn read_for_operations(&mut self, cx: &mut GroupContext<'_, '_>) -> Stage {
        let (target, cluster) = (&self.envelope.target, cx.io.cluster);
        let is_complete = !target.table.replicas.is_copying()
            && cluster.has_complete_replica(target.table.id, target.partition);
        let is_delete = |id: &_| !cx.requests.expect_write(*id).change().operation.is_operation();
        let is_primary = || {
            let n = target.table.replicas.read() as usize;
            cluster
                .read_ring()
                .is_some_and(|ring| ring.primaries(target.partition, n).contains(&cx.io.me))
        };
        if target.r == 1 && is_complete && (!self.waiting.iter().any(is_delete) || is_primary()) {
            return self.load_row(cx, SiblingSet::new());
        }
        let is_optional = is_complete && target.is_read_optional();
        self.start_read(cx, if is_optional { ReadPolicy::Optional } else { ReadPolicy::Write })
    }

    /// Calls the module for the first waiting member that is in time, or commits the group.
    pub(super) fn apply_next(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut draft: Box<Draft>,
    ) -> Stage {
        while cx.io.now.monotonic_ms < draft.loaded_at_ms + MAX_APPLY_MS
            && let Some(&id) = self.waiting.front()
        {
            if !cx.requests.is_in_time(cx.io, id) {
                self.waiting.pop_front();
                continue;
            }
            let mint_params = self.mint_params(cx);
            let member = cx.requests.expect_write(id);
            let item =
                self.envelope.target.table.lifecycle(&draft.row.set, cx.io.cluster_time_us());
            if item.needs_cluster_time() {
                self.record_outcome(
                    cx,
                    &mut draft,
                    Err(Response::Rejected(unknown_cluster_time())),
                );
                continue;
            }
            let request = (member.change(), &self.envelope.target);
            if member.operation().is_none() && !deletes::needs_clear(request, &item) {
                match deletes::plan(cx.io, request, &draft.row, mint_params) {
                    Ok((delete, Some(step))) => {
                        return self.validate(cx, draft, Box::new(delete), step);
                    }
                    outcome => {
                        self.record_outcome(cx, &mut draft, outcome.map(|(delete, _)| delete))
                    }
                }
                continue;
            }
            let operation = member.module_operation();
            match operation.start(cx.io, (&draft.row, self.partial.is_some()), mint_params) {
                Ok((call, running)) => {
                    cx.io.run_module(Job::CoordinatorModuleCall(self.envelope.id), call);
                    return Stage::Applying(draft, Box::new(running));
                }
                Err(rejection) => {
                    self.record_outcome(cx, &mut draft, Err(Response::Rejected(rejection)))
                }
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
        match member.map(|member| member.module_operation().finish(cx.io, running, reply)) {
            Some(Ok((operation, Some(step)))) => {
                return self.validate(cx, draft, Box::new(operation), step);
            }
            Some(outcome) => {
                let outcome = outcome.map(|(operation, _)| operation).map_err(Response::Rejected);
                self.record_outcome(cx, &mut draft, outcome)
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
                self.record_outcome(
                    cx,
                    &mut draft,
                    verdict.map(|()| *operation).map_err(Response::Rejected),
                );
                self.apply_next(cx, draft)
            }
        }
    }

    /// Returns whether the item may seem absent or incomplete only because its primaries are missing.
    /// Fallbacks have only the writes of the outage.
    fn may_have_missed_item(&self, draft: &Draft) -> bool {
        let (target, Some(read)) = (&self.envelope.target, &self.partial) else { return false };
        let has_too_few = !target.is_read_optional() || read.primary_count < target.w as usize;
        read.primary_count == 0 || draft.row.set.is_empty() && has_too_few
    }

    /// Plans the first waiting member, whose `outcome` is an error if it changes nothing. There is no
    /// member if the whole group has timed out.
    fn record_outcome(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        draft: &mut Draft,
        outcome: Result<PlannedOperation, Response>,
    ) {
        let Some(id) = self.waiting.pop_front() else { return };
        let response = match outcome {
            Ok(operation) => {
                (draft.row, draft.has_writes) = (operation.row, true);
                draft.applied_keys.extend(operation.applied_key);
                operation.response
            }
            Err(mut response) => {
                let needs_item =
                    final_outcome(&response).is_some_and(|it| it != Outcome::BadOperation);
                if needs_item && self.may_have_missed_item(draft) {
                    let got = self.partial.as_ref().map_or(0, |it| it.primary_count as u32);
                    response =
                        Response::Rejected(quorum_unmet(cx.io, self.envelope.target.r, got, false));
                }
                let record = outcome_record(cx, id, &response);
                // Otherwise the response waits for the commit of its record, or of the earlier
                // operations on which it may depend.
                if record.is_none() && self.planned.is_empty() {
                    cx.dismiss(id, |write, io, _| write.finish(io, response));
                    return;
                }
                draft.outcomes.extend(record);
                response
            }
        };
        // A member that has timed out prevents the commit.
        self.planned.push(id);
        if let Some(member) = cx.requests.writes.get_mut(&id) {
            member.on_planned(Ack::Ready(response));
        }
    }
}
