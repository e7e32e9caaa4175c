//! The state machine of a put, a delete, a restore or an operation.
//!
//! One of the first N reachable nodes in the preference list coordinates the write, so that only
//! replicas mint dots; other nodes [`forward`] it. The coordinator stores it locally, and then
//! replicates it. A write that needs the module or the item's state becomes a [`member`] of a group instead.
//!
//! A write gets its timestamp when it is submitted to the store. If that happened after the client
//! had seen a failure, it could overwrite writes made since. Requests therefore carry their
//! remaining timeout. Each node subtracts queueing and transit time ([`Message::deduct_elapsed`]),
//! and starts nothing once it reaches zero. After a process pause, a node rejects all writes that
//! it has not yet submitted, since their clients may have timed out.
//!
//! Guarantees: no write is submitted to a store after its deadline, by the coordinator's clock. A
//! write submitted in time may commit later, but keeps its timestamp. A failed store request writes
//! nothing, and a node does not coordinate an item that it cannot read. The returned context token
//! covers only the client's context and its own write.
//!
//! [`Message::deduct_elapsed`]: crate::message::Message::deduct_elapsed

pub(super) mod forward;
mod member;
mod reads;

use std::mem;

use kinfold_causality::siblings::SiblingSet;

use self::forward::{FORWARD_HEDGE_MS, ForwardBackoff, Routing};
use super::Event;
use super::change::Change;
use super::contention::Contention;
use super::ended_actors::EndedActors;
use super::envelope::{Envelope, Origin, PendingRequestId, Timeout, WRITE_HEDGE_MS, quorum_unmet};
use super::locks::ItemLocks;
use super::read::finish_merge;
use super::replica_read::{ReadInput, ReplicaRead};
use super::replication::{Plan, Replication, WriteResult, on_replica};
use super::validation::{self, Validation};
use crate::editing::documents::WriteWarning;
use crate::effect::{ModuleResponse, StoreError};
use crate::io::Io;
use crate::message::{ItemOperation, Rejection, Response};
use crate::put::{PutAction, QuorumWrite};
use crate::replica::{AppliedWrite, Mutation, MutationOutcome, SiblingLimits};
use crate::write_validation::{CheckStep, WriteChecks, has_rules};

/// Returns the rejection for a write that was waiting when the process was paused.
pub(super) fn process_paused() -> Rejection {
    Rejection::NotReady("the node was paused and discarded its queued requests; retry".into())
}

/// The state of other writes that a write may read.
#[derive(Default)]
pub(super) struct SharedState {
    pub locks: ItemLocks,
    pub backoff: ForwardBackoff,
    pub contention: Contention,
    pub ended_actors: EndedActors,
}

/// What the owner of a write must do after a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Next {
    Wait,
    /// Start a group with the write, or queue it for the item's lock.
    JoinGroup,
    /// Remove the write, and cancel what it waits for.
    End,
}

/// How an applied write is acknowledged once it has its quorum.
pub(super) enum Ack {
    /// With this response.
    Ready(Response),
    /// With a read of the item, for which a put has asked.
    Item,
    /// With a read of the item, because the request repeats an applied operation.
    Duplicate,
    /// That read has found these siblings, and the module is merging them.
    Merging(SiblingSet),
    Sent,
}

enum Stage {
    /// Nothing is stored or running.
    Idle,
    /// Another node coordinates the write.
    Forwarded,
    Validating(Box<WriteChecks>),
    /// The local store is assigning the write a dot and storing it.
    Storing(Plan),
    /// The local store is joining `set` with its row: a restored item, or the state that has a
    /// repeated operation.
    Syncing {
        plan: Plan,
        set: SiblingSet,
        ack: Ack,
    },
    /// Another attempt has claimed the operation's key. This one waits until its lease has ended.
    BackingOff,
    /// The write waits for the item's lock.
    Queued,
    /// The write has an `ack` once the group's row includes it. The store may have that row once it
    /// `is_submitted`.
    InGroup {
        group: PendingRequestId,
        ack: Option<Ack>,
        is_submitted: bool,
    },
    /// The write is durable here. There is no `replication` if its group has reached the quorum.
    Stored {
        replication: Option<Replication>,
        ack: Ack,
    },
}

/// A write of a client or of a forwarding peer.
pub(super) struct Write {
    envelope: Envelope,
    /// `None` once the response is sent.
    origin: Option<Origin>,
    change: Change,
    stage: Stage,
    /// The read for the response. Its read repair may outlast any stage.
    read: Option<Box<ReplicaRead>>,
    routing: Routing,
    /// Number of this write's groups that conflicted with another coordinator.
    conflict_count: u32,
    /// Whether the write has proceeded without its read quorum.
    pub has_partial_read: bool,
    /// What this write adds to the in-flight bytes. Its group takes them over with the commit.
    payload_bytes: usize,
}

impl Write {
    pub fn new(envelope: Envelope, origin: Origin, change: Change) -> Box<Self> {
        Box::new(Write {
            envelope,
            origin: Some(origin),
            payload_bytes: change.operation.size_bytes(),
            change,
            stage: Stage::Idle,
            read: None,
            routing: Routing::default(),
            conflict_count: 0,
            has_partial_read: false,
        })
    }

    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    pub fn change(&self) -> &Change {
        &self.change
    }

    pub fn payload_bytes(&self) -> usize {
        self.payload_bytes
    }

    pub fn has_responded(&self) -> bool {
        self.origin.is_none()
    }

    /// Returns whether the write has responded, and only waits for replicas.
    pub fn is_only_replicating(&self) -> bool {
        self.has_responded() && matches!(self.stage, Stage::Stored { ack: Ack::Sent, .. })
    }

    /// Returns whether the local store is assigning the write a dot.
    pub fn is_minting(&self) -> bool {
        matches!(self.stage, Stage::Storing(_))
    }

    /// Returns whether another node coordinates the write.
    pub fn is_forwarded(&self) -> bool {
        matches!(self.stage, Stage::Forwarded)
    }

    fn has_waiting_client(&self) -> bool {
        self.origin.is_some_and(Origin::is_client)
    }

    /// Returns whether the store or a module has yet to respond.
    fn has_pending_job(&self) -> bool {
        matches!(
            self.stage,
            Stage::Validating(_)
                | Stage::Storing(_)
                | Stage::Syncing { .. }
                | Stage::Stored { ack: Ack::Merging(_), .. }
        )
    }

    /// Returns whether a local or remote store may already have the write.
    fn may_be_stored(&self) -> bool {
        match self.stage {
            Stage::Idle | Stage::Validating(_) | Stage::BackingOff | Stage::Queued => false,
            Stage::Forwarded | Stage::Storing(_) | Stage::Syncing { .. } | Stage::Stored { .. } => {
                true
            }
            Stage::InGroup { is_submitted, .. } => is_submitted,
        }
    }

    /// Returns `End` if the write has responded and has nothing in flight, and otherwise `next`.
    pub fn or_end(&self, next: Next) -> Next {
        let has_ended = self.has_responded()
            && !self.has_pending_job()
            && self.read.as_ref().is_none_or(|read| read.is_finished())
            && !matches!(&self.stage, Stage::Stored { replication: Some(replication), .. } if !replication.is_finished());
        if has_ended { Next::End } else { next }
    }

    /// Starts the write. Called again to try another coordinator.
    pub fn start(&mut self, io: &mut Io<'_>, shared: &SharedState) -> Next {
        if self.check_deadline(io) == Next::End {
            return Next::End;
        }
        if let Some(next) = self.route(io, shared) {
            return next;
        }
        let target = &self.envelope.target;
        match &self.change.operation {
            _ if self.change.reads_item() => Next::JoinGroup,
            ItemOperation::Restore { set } => {
                if let Some(plan) = Plan::new(io, target) {
                    let ack = Ack::Ready(Response::Written { context: set.context().clone() });
                    self.sync(io, plan, set.clone(), ack);
                }
                Next::Wait
            }
            _ if !has_rules(&target.table) => self.store(io, shared, true),
            operation => {
                let new = match operation {
                    ItemOperation::Put { value, content_type, .. } => {
                        Some((value.clone(), content_type.clone()))
                    }
                    _ => None,
                };
                let expires_at_us = new.as_ref().and(self.change.expiry_us(io, &target.table));
                let step = validation::first_step(io, target, new, expires_at_us, None);
                self.validate(io, shared, step)
            }
        }
    }

    pub fn on_event(&mut self, io: &mut Io<'_>, shared: &SharedState, event: Event) -> Next {
        match event {
            Event::LocalRead(reply) => self.step_read(io, ReadInput::Local(reply)),
            Event::ReplicaRead { from, response, .. } => {
                self.step_read(io, ReadInput::Peer(from, response))
            }
            Event::LocalWrite(Ok(outcome)) => self.on_local_write(io, outcome),
            Event::LocalWrite(Err(error)) => self.fail(io, shared, error),
            Event::ReplicaWrite { from, outcome } => {
                let is_replicating = self.step_replication(io, on_replica(from, outcome));
                assert!(is_replicating, "only a stored write is sent to replicas");
                Next::Wait
            }
            Event::RowLoaded(_) | Event::Verdict { .. } => {
                unreachable!("only a group has {event:?}")
            }
            Event::Module(reply, _) => self.on_module_response(io, shared, reply),
            Event::ForwardResponse { response, .. } => {
                self.on_forward_response(io, shared, *response)
            }
            Event::ForwardLost { was_never_sent } => {
                self.on_forward_lost(io, shared, was_never_sent)
            }
            Event::LockAcquired => {
                assert!(self.is_queued(), "only a queued write is given the lock");
                Next::JoinGroup
            }
            Event::Timer => self.on_timer(io),
            Event::Evicted => self.on_deadline(io),
            Event::ProcessPause if self.has_responded() || self.may_be_stored() => Next::Wait,
            Event::ProcessPause => {
                self.reject(io, process_paused());
                Next::End
            }
        }
    }

    /// Returns `End`, after a rejection, unless the client is still waiting.
    pub fn check_deadline(&mut self, io: &mut Io<'_>) -> Next {
        if self.has_responded() {
            return Next::End;
        }
        if !self.envelope.is_past_deadline(io) {
            return Next::Wait;
        }
        let rejection = quorum_unmet(io, self.envelope.target.w, 0, false);
        self.reject(io, rejection);
        Next::End
    }

    fn validate(&mut self, io: &mut Io<'_>, shared: &SharedState, step: CheckStep) -> Next {
        match validation::execute(io, &self.envelope, step) {
            Validation::Running(checks) => {
                self.stage = Stage::Validating(checks);
                Next::Wait
            }
            Validation::Finished(Ok(())) => self.store(io, shared, true),
            Validation::Finished(Err(rejection)) => self.reject(io, rejection),
        }
    }

    fn on_module_response(
        &mut self,
        io: &mut Io<'_>,
        shared: &SharedState,
        reply: ModuleResponse,
    ) -> Next {
        match mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Validating(checks) => self.validate(io, shared, checks.on_response(reply)),
            Stage::Stored { replication, ack: Ack::Merging(set) } => {
                self.stage = Stage::Stored { replication, ack: Ack::Sent };
                let response = finish_merge(io, &self.envelope.target, set, reply);
                self.respond_once(io, response);
                Next::Wait
            }
            _ => unreachable!("the write has called no module"),
        }
    }

    /// Submits a put or a delete to the local store. If it `may_join_group`, the write is merged if the
    /// item has too many siblings. If not, it becomes one more.
    fn store(&mut self, io: &mut Io<'_>, shared: &SharedState, may_join_group: bool) -> Next {
        if self.check_deadline(io) == Next::End {
            return Next::End;
        }
        let target = &self.envelope.target;
        let Some(plan) = Plan::new(io, target) else { return Next::Wait };
        let mint_params = shared.ended_actors.mint_params(io, &target.key);
        let write = self.change.client_write(io, &target.table, self.change.client_context());
        let mut limits = SiblingLimits {
            context: io.cluster.context_limits(&target.key),
            ..target.table.limits()
        };
        // A write without a context adds a sibling to an item that is being merged already.
        let is_being_merged = limits.merge_threshold.is_some()
            && write.client_context.is_empty()
            && shared.locks.is_locked(&target.key);
        if !may_join_group {
            limits.merge_threshold = None;
        } else if is_being_merged || shared.locks.excludes_plain_writes(&target.key) {
            return Next::JoinGroup;
        }
        plan.submit(io, &self.envelope, Mutation::Write { write, mint_params, limits });
        self.stage = Stage::Storing(plan);
        Next::Wait
    }

    fn sync(&mut self, io: &mut Io<'_>, plan: Plan, set: SiblingSet, ack: Ack) {
        plan.submit_sync(io, &self.envelope, set.clone());
        self.stage = Stage::Syncing { plan, set, ack };
    }

    fn on_local_write(&mut self, io: &mut Io<'_>, outcome: MutationOutcome) -> Next {
        let (plan, delta, ack) = match (mem::replace(&mut self.stage, Stage::Idle), outcome) {
            (Stage::Storing(plan), MutationOutcome::Written(applied_write)) => {
                let ack = self.ack_for(&applied_write);
                (plan, applied_write.delta, ack)
            }
            (Stage::Syncing { plan, set, ack }, MutationOutcome::Synced { .. }) => (plan, set, ack),
            (Stage::Storing(_), MutationOutcome::NeedsMerge(_)) => return Next::JoinGroup,
            (Stage::Storing(_), MutationOutcome::KeyReused) => {
                return self.reject(io, Rejection::KeyReused);
            }
            (Stage::Storing(_), MutationOutcome::TooManySiblings(count)) => {
                return self.reject(io, Rejection::TooManySiblings { siblings: count as u32 });
            }
            (_, outcome) => unreachable!("the write has requested no {outcome:?}"),
        };
        let (replication, result) =
            plan.replicate(io, &mut self.envelope, delta, QuorumWrite::on_stored);
        self.stage = Stage::Stored { replication: Some(replication), ack };
        self.on_write_result(io, result);
        Next::Wait
    }

    /// Returns how to acknowledge a put or a delete that a row includes.
    pub fn ack_for(&self, applied_write: &AppliedWrite) -> Ack {
        match self.change.operation {
            ItemOperation::Put { return_item: true, .. } => Ack::Item,
            _ => Ack::Ready(Response::Written {
                context: self.change.response_context(applied_write),
            }),
        }
    }

    /// Runs a transition of the quorum write. Returns false if there is none.
    fn step_replication(
        &mut self,
        io: &mut Io<'_>,
        transition: impl FnOnce(&mut QuorumWrite) -> Vec<PutAction>,
    ) -> bool {
        let Stage::Stored { replication: Some(replication), .. } = &mut self.stage else {
            return false;
        };
        let result = replication.step(io, &mut self.envelope, transition);
        self.on_write_result(io, result);
        true
    }

    fn on_write_result(&mut self, io: &mut Io<'_>, result: Option<WriteResult>) {
        match result {
            Some(Ok(())) => {
                io.counters.quorum_met += 1;
                self.acknowledge(io);
            }
            Some(Err(acks)) => {
                let rejection = quorum_unmet(io, self.envelope.target.w, acks, true);
                self.reject(io, rejection);
            }
            None => {}
        }
    }

    /// Responds to a write that has reached its quorum, or starts the read for its response.
    fn acknowledge(&mut self, io: &mut Io<'_>) {
        let Stage::Stored { ack, .. } = &mut self.stage else {
            unreachable!("only a stored write has a quorum")
        };
        match mem::replace(ack, Ack::Sent) {
            _ if self.origin.is_none() => {}
            Ack::Ready(response) => self.respond_once(io, response),
            needs_read @ (Ack::Item | Ack::Duplicate) => {
                *ack = needs_read;
                self.read_for_response(io);
            }
            Ack::Merging(_) | Ack::Sent => unreachable!("a write reaches its quorum once"),
        }
    }

    /// Handles a local store failure in which nothing was written. Forwards the write if possible,
    /// because another primary may have an intact row and free space.
    pub fn fail(&mut self, io: &mut Io<'_>, shared: &SharedState, error: StoreError) -> Next {
        (self.stage, self.read) = (Stage::Idle, None);
        if error == StoreError::Overloaded
            || self.routing.local_error.is_some()
            || !self.has_waiting_client()
        {
            return self.reject(io, error.into());
        }
        self.routing.local_error = Some(error);
        self.start(io, shared)
    }

    fn on_timer(&mut self, io: &mut Io<'_>) -> Next {
        let timeout = match self.stage {
            Stage::BackingOff if !self.envelope.is_past_deadline(io) => {
                self.stage = Stage::Idle;
                self.envelope.set_timer(self.envelope.deadline_ms);
                return Next::JoinGroup;
            }
            // Allow for the coordinator's own requests to the replicas too.
            Stage::Forwarded => self.envelope.on_timer(io, FORWARD_HEDGE_MS, 2),
            _ => self.envelope.on_timer(io, WRITE_HEDGE_MS, 1),
        };
        match timeout {
            Timeout::NotYet => Next::Wait,
            Timeout::Hedge => {
                let is_polling = self.read.as_ref().is_some_and(|read| read.is_polling());
                io.counters.hedged += u64::from(self.group().is_none() && !is_polling);
                if self.is_forwarded() {
                    self.hedge_forward(io);
                }
                let next = self.step_read(io, ReadInput::Hedge);
                self.step_replication(io, QuorumWrite::on_hedge);
                next
            }
            Timeout::Deadline => self.on_deadline(io),
        }
    }

    fn on_deadline(&mut self, io: &mut Io<'_>) -> Next {
        self.step_read(io, ReadInput::Deadline);
        self.step_replication(io, QuorumWrite::on_timeout);
        if matches!(self.stage, Stage::Stored { ack: Ack::Merging(_), .. })
            && self.has_waiting_client()
        {
            self.reject(io, Rejection::MergeTimedOut);
        } else if !self.has_responded() {
            let may_be_stored = self.has_pending_job() || self.may_be_stored();
            let rejection = quorum_unmet(io, self.envelope.target.w, 0, may_be_stored);
            self.reject(io, rejection);
        }
        if !self.has_pending_job() {
            return Next::End;
        }
        self.envelope.extend_deadline(io);
        Next::Wait
    }

    /// Sends the response, unless the write has timed out or another attempt has responded.
    fn respond_once(&mut self, io: &mut Io<'_>, response: Response) {
        if let Some(origin) = self.origin.take() {
            let response = match response {
                // The item was deleted after the first attempt. Its retry has succeeded all the same.
                Response::Absent { context } if self.change.operation.is_operation() => {
                    Response::Written { context: context.unwrap_or_default() }
                }
                response => self.mark_if_indeterminate(response),
            };

            origin.respond(io, self.warn_if_partial(response));
        }
    }

    /// Adds the warning to the success of a write without its read quorum.
    fn warn_if_partial(&self, response: Response) -> Response {
        if !self.has_partial_read {
            return response;
        }
        let (response, mut warnings) = response.split_warnings();
        if matches!(response, Response::Value(_) | Response::Written { .. }) {
            warnings.push(WriteWarning::PartialRead);
        }
        response.with_warnings(warnings)
    }

    /// Sends a response that needs no store.
    pub fn finish(&mut self, io: &mut Io<'_>, response: Response) -> Next {
        self.respond_once(io, response);
        self.or_end(Next::Wait)
    }

    pub fn reject(&mut self, io: &mut Io<'_>, rejection: Rejection) -> Next {
        self.finish(io, Response::Rejected(rejection))
    }
}
