//! Group commit: the writes that wait for an item's lock share one quorum read, one local commit and
//! one quorum write.
//!
//! A group consists of either operations and the deletes that read the item, which it [applies](apply), or writes that need a [`merge`];
//! an uncontended write is a group of one. The group holds the lock, and has the latest deadline of
//! its *members*. Keyed writes are [proposed](propose) before the local commit. A group never
//! retries: after a conflict, its members return to the front of the queue and form a new one.
//! Each transition consumes the current [`Stage`] and returns the next.
//!
//! Guarantees: the members are fixed before the read begins, so each sees what its own read would
//! have seen. Each keeps its own result, validation and idempotency key, and none is submitted to
//! the store after its own deadline. No response reveals a state that is not yet stored.

mod apply;
mod merge;
mod propose;

use std::collections::VecDeque;
use std::mem;

use kinfold_causality::dot::Dot;
use kinfold_causality::idempotency::{IdempotencyRecord, IdempotencyStatus};
use kinfold_causality::siblings::SiblingSet;

use self::propose::Proposal;
use super::Event;
use super::attempt::Attempt;
use super::claims::KeyClaims;
use super::envelope::{Envelope, PendingRequestId, Timeout, WRITE_HEDGE_MS, quorum_unmet};
use super::locks::Acquisition;
use super::operations::{PlannedOperation, RunningOperation};
use super::outcomes::repeated_response;
use super::partial_read::{PartialRead, ReadPolicy};
use super::replica_read::{Lookup, ReadInput, ReadResult, ReplicaRead, read_local_row};
use super::replication::{Plan, Replication, WriteResult, on_replica, unknown_ring};
use super::requests::Requests;
use super::write::{Next, SharedState, Write, process_paused};
use crate::io::{Io, Job};
use crate::message::Rejection;
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::put::{PutAction, QuorumWrite};
use crate::replica::{MintParams, Mutation, MutationOutcome, Row};
use crate::write_validation::WriteChecks;

/// What groups need to detect retries, besides the items.
#[derive(Default)]
pub(super) struct RetryState {
    pub key_claims: KeyClaims,
    /// Whether the local store has failed the latest commit of a group.
    has_store_failed: bool,
}

/// Everything besides itself that a group may change.
pub(super) struct GroupContext<'a, 'io> {
    pub io: &'a mut Io<'io>,
    /// Its members, and the lock and the queue of its item.
    pub requests: &'a mut Requests,
    pub retries: &'a mut RetryState,
}

impl GroupContext<'_, '_> {
    /// Takes a member out of its group, and runs its next step, unless it has timed out.
    fn dismiss(
        &mut self,
        member: PendingRequestId,
        step: impl FnOnce(&mut Write, &mut Io<'_>, &SharedState) -> Next,
    ) -> Next {
        self.requests.step_write(self.io, member, |write, io, shared| {
            write.leave_group();
            step(write, io, shared)
        })
    }
}

/// What a group's members have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    /// Puts and deletes, with the time before the read began.
    Merge {
        started_at_us: u64,
    },
    Operations,
}

/// The row that a group is building.
struct Draft {
    /// The local row as it was read.
    base_row: Row,
    /// When it was read, on the monotonic clock.
    loaded_at_ms: u64,
    /// The local row, joined with the quorum read and updated by the planned members.
    row: Row,
    /// The keys and timestamps of the writes in `row`, whose context may be too small for all.
    applied_keys: Vec<(IdempotencyRecord, u64)>,
    /// The records of the keyed members that change nothing.
    outcomes: Vec<IdempotencyRecord>,
    /// Whether a member changes the item.
    has_writes: bool,
}

impl Draft {
    /// Returns the hashes of the keys that the row adds.
    fn key_hashes(&self) -> Vec<u64> {
        let keys = self.applied_keys.iter().map(|(key, _)| key).chain(&self.outcomes);
        keys.map(|key| key.key_hash()).collect()
    }
}

enum Stage {
    Reading(Box<ReplicaRead>),
    /// The group has read this state, and its attempt is taking over contested keys.
    TakingOver(SiblingSet),
    /// The group has read this state. It waits for its lock, or for the item's plain writes.
    Queued(SiblingSet),
    /// The store is reading the row with which this state will be joined.
    LoadingRow(SiblingSet),
    /// The module is merging the siblings of the draft, except `unmerged`.
    Merging {
        draft: Box<Draft>,
        unmerged: Vec<Dot>,
    },
    /// The module is applying the operation of the first waiting member.
    Applying(Box<Draft>, Box<RunningOperation>),
    /// A check of that operation's result is running.
    Validating(Box<Draft>, Box<PlannedOperation>, Box<WriteChecks>),
    Proposing(Box<Proposal>),
    Storing(Box<Draft>, Box<Plan>),
    Replicating(Box<Replication>),
    Ended,
}

/// The writes that share one commit.
pub(super) struct Group {
    envelope: Envelope,
    work: Work,
    stage: Stage,
    /// The members that the row does not include yet, oldest first. Any member may have timed out.
    waiting: VecDeque<PendingRequestId>,
    /// The members whose response is valid once the row is stored, oldest first.
    planned: Vec<PendingRequestId>,
    /// The idempotency keys of all members.
    keys: Vec<IdempotencyRecord>,
    /// Decides whether the group may store its row. Without one, it stores the row locally first.
    attempt: Option<Attempt>,
    /// The local row as the quorum read has found it.
    local_row: Option<Row>,
    /// Whether the group started with several members.
    is_contended: bool,
    /// Whether its first member is an operation that has conflicted too often.
    is_starving: bool,
    /// Set if the group continues without its read quorum, so that a member may be an unnoticed retry.
    partial: Option<PartialRead>,
    /// The records of outcomes that the replicas have for `keys`.
    known_outcomes: Vec<IdempotencyRecord>,
    /// Whether the members have been completed or rejected.
    has_responded: bool,
    /// What the submitted members added to the in-flight bytes.
    payload_bytes: usize,
}

impl Group {
    /// Starts a group, which takes the lock from its first member.
    pub fn start(
        cx: &mut GroupContext<'_, '_>,
        envelope: Envelope,
        members: Vec<PendingRequestId>,
    ) -> Box<Self> {
        cx.requests.shared.locks.transfer(members[0], &envelope);
        let mut keys = Vec::new();
        for &id in &members {
            let member = cx.requests.expect_write_mut(id);
            member.on_joined(envelope.id);
            keys.extend(member.change().idempotency);
        }
        let first = cx.requests.expect_write(members[0]);
        let work = if first.change().reads_item() {
            Work::Operations
        } else {
            Work::Merge { started_at_us: cx.io.timestamp_us() }
        };
        let mut group = Box::new(Group {
            envelope,
            work,
            stage: Stage::Ended,
            is_contended: members.len() > 1,
            is_starving: first.is_starving(),
            waiting: members.into(),
            planned: Vec::new(),
            keys,
            attempt: None,
            local_row: None,
            partial: None,
            known_outcomes: Vec::new(),
            has_responded: false,
            payload_bytes: 0,
        });
        group.stage = match work {
            Work::Merge { .. } => group.read_for_merge(cx),
            _ => group.read_for_operations(cx),
        };
        group
    }

    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended)
    }

    /// Returns whether the group will not change the local row any more.
    pub fn has_committed(&self) -> bool {
        matches!(self.stage, Stage::Replicating(_) | Stage::Ended)
    }

    /// Returns whether the group's members have their quorum, and it only waits for replicas.
    pub fn is_only_replicating(&self) -> bool {
        self.has_responded && matches!(self.stage, Stage::Replicating(_))
    }

    /// Frees what a group that has ended has used, and passes on its lock.
    pub fn close(&self, cx: &mut GroupContext<'_, '_>) {
        assert!(
            self.waiting.is_empty() && self.planned.is_empty(),
            "a group has stranded a member"
        );
        cx.requests.shared.locks.release_if_held(
            cx.io,
            &self.envelope.target.key,
            self.envelope.id,
        );
        cx.requests.close(cx.io, &self.envelope, self.payload_bytes);
    }

    pub fn on_event(&mut self, cx: &mut GroupContext<'_, '_>, event: Event) {
        self.stage = match (mem::replace(&mut self.stage, Stage::Ended), event) {
            (stage, Event::ReplicaRead { from, response, claim_report }) => {
                if let Some(attempt) = &mut self.attempt {
                    attempt.on_claim_report(claim_report);
                }
                match stage {
                    Stage::TakingOver(set) => self.on_handover(cx, set, (from, response)),
                    stage => self.step_read(cx, stage, ReadInput::Peer(from, response)),
                }
            }
            (stage, Event::Verdict { from, verdict }) => self.on_verdict(cx, stage, from, verdict),
            (Stage::Queued(quorum_state), Event::LockAcquired) => self.load_row(cx, quorum_state),
            (Stage::LoadingRow(quorum_state), Event::RowLoaded(Ok(row))) => {
                self.on_row_loaded(cx, row.map(|(row, _)| row).unwrap_or_default(), &quorum_state)
            }
            (Stage::LoadingRow(_), Event::RowLoaded(Err(error))) => {
                self.dismiss_all(cx, |write, io, shared| write.fail(io, shared, error.clone()))
            }
            (Stage::Storing(..), Event::LocalWrite(Err(error))) => {
                cx.retries.has_store_failed = true;
                self.abandon_commit(cx);
                self.dismiss_all(cx, |write, io, shared| write.fail(io, shared, error.clone()))
            }
            (stage, Event::LocalRead(reply)) => self.step_read(cx, stage, ReadInput::Local(reply)),
            (Stage::Merging { draft, unmerged }, Event::Module(reply, _)) => {
                self.on_merged(cx, draft, &unmerged, reply)
            }
            (Stage::Applying(draft, operation), Event::Module(reply, _)) => {
                self.on_applied(cx, draft, *operation, reply)
            }
            (Stage::Validating(draft, operation, checks), Event::Module(reply, _)) => {
                self.validate(cx, draft, operation, checks.on_response(reply))
            }
            (Stage::Storing(draft, plan), Event::LocalWrite(Ok(outcome)))
                if outcome.is_stored() =>
            {
                self.replicate(cx, *draft, *plan)
            }
            (Stage::Storing(..), Event::LocalWrite(Ok(MutationOutcome::Conflict(_)))) => {
                cx.io.counters.cas_conflicts += 1;
                cx.requests.shared.contention.record(cx.io, &self.envelope.target.key);
                self.abandon_commit(cx);
                self.dismiss_all(cx, Write::on_conflict)
            }
            (Stage::Replicating(replication), Event::ReplicaWrite { from, outcome }) => {
                self.step_replication(cx, replication, on_replica(from, outcome))
            }
            (stage, Event::Timer) => self.on_timer(cx, stage),
            (Stage::Replicating(replication), Event::Evicted) => {
                self.end_replication(cx, replication)
            }
            (
                stage @ (Stage::Proposing(..) | Stage::Storing(..) | Stage::Replicating(_)),
                Event::ProcessPause,
            ) => stage,
            (stage, Event::ProcessPause) if self.has_responded => stage,
            (stage, Event::ProcessPause) => {
                self.reject_all(cx, process_paused());
                self.abort(cx, &stage)
            }
            (_, event) => unreachable!("the group's stage has no {event:?}"),
        };
    }

    fn mint_params(&self, cx: &mut GroupContext<'_, '_>) -> MintParams {
        cx.requests.shared.ended_actors.mint_params(cx.io, &self.envelope.target.key)
    }

    fn start_read(&mut self, cx: &mut GroupContext<'_, '_>, policy: ReadPolicy) -> Stage {
        cx.requests.shared.locks.start_read(cx.io, &self.envelope);
        if self.waiting.iter().any(|id| cx.requests.expect_write(*id).is_proposed()) {
            self.start_attempt(cx);
        }
        let lookup = Lookup {
            keys: self.keys.clone(),
            claims_keys: self.attempt.is_some(),
            // The replicas of a contended item differ, so a hash would only add a round trip.
            needs_full_states: self.is_contended,
            policy,
            ..Lookup::default()
        };
        // The group's own write repairs the replicas.
        let (read, (result, _)) = ReplicaRead::start(cx.io, &mut self.envelope, lookup, None);
        self.on_read_result(cx, Box::new(read), result)
    }

    fn step_read(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        stage: Stage,
        input: ReadInput,
    ) -> Stage {
        // Slow replicas respond after the read has its quorum, or was abandoned.
        let Stage::Reading(mut read) = stage else { return stage };
        if let ReadInput::Local(Ok(row)) = &input {
            self.local_row = Some(row.as_ref().map(|(row, _)| row.clone()).unwrap_or_default());
        }
        let (result, _) = read.step(cx.io, &mut self.envelope, input);
        // A row with other keys restored does not have the stored row's hash.
        self.local_row.take_if(|_| read.is_repeated());
        self.on_read_result(cx, read, result)
    }

    fn on_read_result(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut read: Box<ReplicaRead>,
        result: Option<ReadResult>,
    ) -> Stage {
        match result {
            None => Stage::Reading(read),
            Some(Ok((set, _))) => {
                self.known_outcomes.append(&mut read.outcomes);
                self.partial = read.partial.take();
                // Only a merge proceeds alone, and then keeps its writes apart.
                let is_alone = self.partial.as_ref().is_some_and(|it| it.acceptors.is_empty());
                self.attempt.take_if(|_| is_alone);
                self.on_quorum_state(cx, set)
            }
            Some(Err(responses)) => {
                let rejection = quorum_unmet(cx.io, self.envelope.target.r, responses, false);
                self.reject_all(cx, rejection);
                Stage::Ended
            }
        }
    }

    fn lock_and_load_row(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        quorum_state: SiblingSet,
    ) -> Stage {
        match cx.requests.shared.locks.acquire(cx.io, &self.envelope) {
            Acquisition::Held => self.load_row(cx, quorum_state),
            Acquisition::Queued => Stage::Queued(quorum_state),
            Acquisition::QueueFull => unreachable!("the queue always has room for a group"),
        }
    }

    fn load_row(&mut self, cx: &mut GroupContext<'_, '_>, quorum_state: SiblingSet) -> Stage {
        if (self.work == Work::Operations || self.attempt.is_some())
            && !is_planted(PlantedBug::OperationOvertakesPlainWrite)
            && !cx.requests.shared.locks.start_operations(&self.envelope)
        {
            return Stage::Queued(quorum_state);
        }
        if is_planted(PlantedBug::LateRequestSharesRead) {
            self.add_late_members(cx);
        }
        let is_current = cx.requests.shared.locks.is_read_current(&self.envelope);
        if let Some(row) = self.local_row.take().filter(|_| is_current) {
            return self.on_row_loaded(cx, row, &quorum_state);
        }
        read_local_row(cx.io, &self.envelope, &self.keys, Job::LoadRow);
        Stage::LoadingRow(quorum_state)
    }

    /// Implements [`PlantedBug::LateRequestSharesRead`].
    fn add_late_members(&mut self, cx: &mut GroupContext<'_, '_>) {
        let first = self.waiting.front().copied().filter(|id| cx.requests.writes.get(id).is_some());
        for id in
            first.map(|first| cx.requests.take_compatible_waiters(cx.io, first)).unwrap_or_default()
        {
            cx.requests.expect_write_mut(id).on_joined(self.envelope.id);
            self.waiting.push_back(id);
        }
    }

    fn on_row_loaded(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut base_row: Row,
        quorum_state: &SiblingSet,
    ) -> Stage {
        if self.has_responded || self.envelope.is_past_deadline(cx.io) {
            self.time_out(cx, false);
            return Stage::Ended;
        }
        self.known_outcomes.extend(base_row.set.take_outcomes());
        let mut row = base_row.clone();
        row.set.sync(quorum_state);
        if self.is_contended && row.set.siblings().any(|(dot, _)| dot.actor.node != cx.io.me) {
            cx.requests.shared.contention.record(cx.io, &self.envelope.target.key);
        }
        let loaded_at_ms = cx.io.now.monotonic_ms;
        self.dismiss_retries(cx, &row.set);
        let draft = Box::new(Draft {
            base_row,
            loaded_at_ms,
            row,
            applied_keys: Vec::new(),
            outcomes: Vec::new(),
            has_writes: false,
        });
        match self.work {
            Work::Merge { started_at_us } => self.merge_writes(cx, draft, started_at_us),
            Work::Operations => self.apply_next(cx, draft),
        }
    }

    /// Gives each retry the outcome of its first attempt, or makes it wait for that. `set` is the item.
    fn dismiss_retries(&mut self, cx: &mut GroupContext<'_, '_>, set: &SiblingSet) {
        self.waiting.retain(|&id| {
            let Some(member) = cx.requests.writes.get_mut(&id) else { return true };
            if self.work == Work::Operations {
                member.has_partial_read = self.partial.is_some();
            }
            let Some(key) = member.change().idempotency else { return true };
            let client_context = member.change().operation.client_context();
            let outcome = key.outcome_in(client_context, &self.known_outcomes);
            let is_contested = self.attempt.as_ref().is_some_and(|it| it.is_contested(key));
            let status = key.status_in(set.context());
            if status == IdempotencyStatus::New && outcome.is_none() && !is_contested {
                return true;
            }
            cx.dismiss(id, |write, io, shared| match (status, outcome) {
                (IdempotencyStatus::AlreadyApplied, _) => {
                    write.store_duplicate(io, shared, set.clone())
                }
                (_, Some(outcome)) => write.finish(io, repeated_response(outcome, set)),
                (IdempotencyStatus::KeyReused, None) => write.reject(io, Rejection::KeyReused),
                (IdempotencyStatus::New, None) => write.back_off(io),
            });
            false
        });
    }

    /// Submits the row to the store. The members that it does not include return to the queue.
    fn commit(&mut self, cx: &mut GroupContext<'_, '_>, mut draft: Box<Draft>) -> Stage {
        cx.requests.shared.locks.assert_held(&self.envelope);
        cx.requests.requeue(self.envelope.id, self.waiting.drain(..));
        let is_in_time = self.planned.iter().all(|member| cx.requests.is_in_time(cx.io, *member))
            || is_planted(PlantedBug::GroupIgnoresDeadlines);
        if self.planned.is_empty() || !is_in_time {
            return self.dismiss_all(cx, |_, _, _| Next::JoinGroup);
        }
        // Select the replicas only now, since nodes may have gone up or down while the module ran.
        let Some(plan) = Plan::new(cx.io, &self.envelope.target) else {
            return self
                .dismiss_all(cx, |write, io, shared| write.fail(io, shared, unknown_ring()));
        };
        for id in &self.planned {
            self.payload_bytes +=
                cx.requests.writes.get_mut(id).map_or(0, |member| member.on_submitted());
        }
        let mutation = self.mutation(cx.io, &mut draft);
        self.propose(cx, draft, Box::new(plan), mutation)
    }

    fn store(
        &self,
        cx: &mut GroupContext<'_, '_>,
        draft: Box<Draft>,
        plan: Box<Plan>,
        mutation: Mutation,
    ) -> Stage {
        plan.submit(cx.io, &self.envelope, mutation);
        Stage::Storing(draft, plan)
    }

    /// Builds the mutation that stores the row.
    ///
    /// A compare-and-swap leaves a single version, but rarely succeeds while peers write the item too.
    /// The row is then joined with the current one, and their writes remain as siblings. So is a
    /// proposed row, which can no longer be withdrawn.
    fn mutation(&self, io: &Io<'_>, draft: &mut Draft) -> Mutation {
        let base_row = mem::take(&mut draft.base_row);
        let limits = io.cluster.context_limits(&self.envelope.target.key);
        // A replica rejects the proposal if it has an outcome for one of the keys that this omits.
        let outcomes = [&draft.outcomes[..], &self.known_outcomes].concat();
        if !draft.has_writes {
            draft.row.set = SiblingSet::new();
            draft.row.set.add_outcomes(&outcomes);
            return Mutation::Sync { set: draft.row.set.clone(), limits };
        }
        let may_swap = !self.is_contended && !self.is_starving && self.partial.is_none();
        if may_swap && self.attempt.is_none() && outcomes.is_empty() {
            return Mutation::Replace { expected: base_row.set.hash(), row: draft.row.clone() };
        }
        draft.row.set.add_outcomes(&outcomes);
        // Exceed the context's limit, so that each replica's store evicts the oldest keys and retains them.
        if !is_planted(PlantedBug::GroupKeysDropped) {
            for &(key, written_at_us) in &draft.applied_keys {
                draft.row.set.record_idempotency_key(key, written_at_us);
            }
        }
        Mutation::Join { last_minted: base_row.last_minted, planned: draft.row.clone(), limits }
    }

    /// Passes on the lock, and replicates the row that the store has committed.
    fn replicate(&mut self, cx: &mut GroupContext<'_, '_>, draft: Draft, plan: Plan) -> Stage {
        let key = &self.envelope.target.key;
        cx.retries.has_store_failed = false;
        if let Some(attempt) = &mut self.attempt {
            attempt.on_stored(&mut cx.retries.key_claims);
        }
        cx.requests.shared.locks.release_if_held(cx.io, key, self.envelope.id);
        self.envelope.rearm_hedge(cx.io);
        let (replication, result) =
            plan.replicate(cx.io, &mut self.envelope, draft.row.set, |quorum| {
                match &mut self.attempt {
                    Some(attempt) => attempt.start_replication(quorum),
                    None => quorum.on_stored(),
                }
            });
        self.on_write_result(cx, Box::new(replication), result)
    }

    fn step_replication(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        mut replication: Box<Replication>,
        transition: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) -> Stage {
        let result = replication.step(cx.io, &mut self.envelope, transition);
        self.on_write_result(cx, replication, result)
    }

    fn on_write_result(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        replication: Box<Replication>,
        result: Option<WriteResult>,
    ) -> Stage {
        match result {
            Some(Ok(())) => {
                self.has_responded = true;
                for member in self.planned.drain(..) {
                    cx.io.counters.quorum_met += 1;
                    cx.requests.step_write(cx.io, member, |write, io, _| write.on_group_quorum(io));
                }
            }
            Some(Err(acks)) => {
                let rejection = quorum_unmet(cx.io, self.envelope.target.w, acks, true);
                self.reject_all(cx, rejection);
            }
            None => {}
        }
        if replication.is_finished() { Stage::Ended } else { Stage::Replicating(replication) }
    }

    fn on_timer(&mut self, cx: &mut GroupContext<'_, '_>, stage: Stage) -> Stage {
        match self.envelope.on_timer(cx.io, WRITE_HEDGE_MS, 1) {
            Timeout::NotYet => stage,
            Timeout::Hedge => {
                let is_polling = matches!(&stage, Stage::Reading(read) if read.is_polling());
                cx.io.counters.hedged += u64::from(!is_polling);
                match stage {
                    Stage::Proposing(proposal) => {
                        let step = self.expect_attempt().on_timeout(&cx.retries.key_claims);
                        self.step_proposal(cx, proposal, step)
                    }
                    Stage::TakingOver(set) => {
                        let step = self.expect_attempt().on_timeout(&cx.retries.key_claims);
                        self.step_takeover(cx, set, step)
                    }
                    Stage::Replicating(replication) => {
                        self.step_replication(cx, replication, QuorumWrite::on_hedge)
                    }
                    stage => self.step_read(cx, stage, ReadInput::Hedge),
                }
            }
            Timeout::Deadline => match stage {
                Stage::Replicating(replication) => self.end_replication(cx, replication),
                Stage::Proposing(..) => {
                    self.abandon_commit(cx);
                    self.time_out(cx, true);
                    Stage::Ended
                }
                Stage::Reading(_) | Stage::TakingOver(_) | Stage::Queued(_) => {
                    let stage = self.step_read(cx, stage, ReadInput::Deadline);
                    self.time_out(cx, false);
                    self.abort(cx, &stage)
                }
                // The store or the module has yet to respond.
                stage => {
                    self.time_out(cx, true);
                    self.envelope.extend_deadline(cx.io);
                    stage
                }
            },
        }
    }

    /// Ends the group with hints for the replicas that have not acknowledged its write.
    fn end_replication(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        replication: Box<Replication>,
    ) -> Stage {
        self.step_replication(cx, replication, QuorumWrite::on_timeout);
        Stage::Ended
    }

    /// Ends the group in any stage before its commit.
    fn abort(&self, cx: &mut GroupContext<'_, '_>, stage: &Stage) -> Stage {
        if matches!(stage, Stage::Queued(_)) {
            cx.requests.shared.locks.leave(cx.io, &self.envelope.target.key, self.envelope.id);
        }
        Stage::Ended
    }

    /// Rejects the members at the deadline, unless they have their responses.
    fn time_out(&mut self, cx: &mut GroupContext<'_, '_>, may_be_stored: bool) {
        if !self.has_responded {
            let rejection = quorum_unmet(cx.io, self.envelope.target.w, 0, may_be_stored);
            self.reject_all(cx, rejection);
        }
    }

    fn reject_all(&mut self, cx: &mut GroupContext<'_, '_>, rejection: Rejection) {
        self.has_responded = true;
        self.dismiss_all(cx, |write, io, _| write.reject(io, rejection.clone()));
    }

    /// Ends a group that has stored nothing, and runs the next step of each member, oldest first. Those
    /// that need another group return to the queue.
    fn dismiss_all(
        &mut self,
        cx: &mut GroupContext<'_, '_>,
        step: impl Fn(&mut Write, &mut Io<'_>, &SharedState) -> Next,
    ) -> Stage {
        let members = self.planned.drain(..).chain(self.waiting.drain(..));
        let retrying =
            Vec::from_iter(members.filter(|member| cx.dismiss(*member, &step) == Next::JoinGroup));
        cx.requests.requeue(self.envelope.id, retrying.into_iter());
        Stage::Ended
    }
}
