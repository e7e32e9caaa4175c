//! The state machine of a get or an explain: a quorum read, then a merge of the siblings if needed.
//!
//! The merge is never stored. The machine outlives its response until read repair has finished.

use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::Event;
use super::envelope::{Envelope, Origin, READ_HEDGE_MS, Target, Timeout, quorum_unmet};
use super::partial_read::ReadPolicy;
use super::rendering::{
    RenderStep, absent_response, merged_response, render_item, unknown_cluster_time,
};
use super::replica_read::{Lookup, ReadInput, ReadStep, ReplicaRead};
use crate::editing::documents::WriteWarning;
use crate::effect::ModuleResponse;
use crate::io::{Io, Job};
use crate::message::{ItemOperation, ItemRequest, Rejection, Response};

/// What the client wants of the item.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Value,
    Siblings,
    /// See [`ItemOperation::GetStoredState`].
    StoredState,
}

/// A get or an explain.
pub(super) struct Read {
    envelope: Envelope,
    /// `None` once the response is sent.
    origin: Option<Origin>,
    form: Form,
    replicas: ReplicaRead,
    /// The siblings that the module is merging.
    merging: Option<SiblingSet>,
    /// Whether the response goes to a client of this node.
    is_for_client: bool,
    /// Whether fallbacks have stood in for primaries, so that the item may lack most of its contents.
    is_partial: bool,
    /// The size of the quorum's state, which the read keeps for read repair.
    state_bytes: usize,
}

impl Read {
    pub fn start(
        io: &mut Io<'_>,
        mut envelope: Envelope,
        origin: Origin,
        item: &ItemRequest,
    ) -> Box<Self> {
        let form = match item.operation {
            ItemOperation::GetStoredState => Form::StoredState,
            ItemOperation::Get { raw: true } | ItemOperation::GetAfterOperations => Form::Siblings,
            _ => Form::Value,
        };
        let trace = matches!(item.operation, ItemOperation::Explain).then(Box::default);
        let is_internal =
            form == Form::StoredState || item.operation == ItemOperation::GetAfterOperations;
        let lookup = Lookup {
            policy: if is_internal { ReadPolicy::Quorum } else { ReadPolicy::Client },
            needs_full_states: trace.is_some(),
            prefers_local: form == Form::StoredState,
            awaits_operations: item.operation == ItemOperation::GetAfterOperations,
            ..Lookup::default()
        };
        let (replicas, step) = ReplicaRead::start(io, &mut envelope, lookup, trace);
        let origin = Some(origin);
        let mut read = Box::new(Read {
            envelope,
            origin,
            form,
            replicas,
            merging: None,
            is_for_client: !is_internal && origin.is_some_and(Origin::is_client),
            is_partial: false,
            state_bytes: 0,
        });
        read.on_read_step(io, step);
        read
    }

    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    pub fn has_responded(&self) -> bool {
        self.origin.is_none()
    }

    /// Returns what this read adds to the in-flight bytes.
    pub fn payload_bytes(&self) -> usize {
        self.state_bytes
    }

    pub fn has_ended(&self) -> bool {
        self.has_responded() && self.merging.is_none() && self.replicas.is_finished()
    }

    pub fn on_event(&mut self, io: &mut Io<'_>, event: Event) {
        match event {
            Event::LocalRead(reply) => self.step_read(io, ReadInput::Local(reply)),
            Event::ReplicaRead { from, response, .. } => {
                self.step_read(io, ReadInput::Peer(from, response))
            }
            Event::Module(reply, cost) => {
                let set = self.merging.take().expect("only a merge calls the module");
                self.replicas.trace.iter_mut().for_each(|trace| trace.on_merge(&reply, cost));
                let response = finish_merge(io, &self.envelope.target, set, reply);
                self.respond_once(io, response);
            }
            Event::Timer => match self.envelope.on_timer(io, READ_HEDGE_MS, 1) {
                Timeout::NotYet => {}
                Timeout::Hedge => {
                    io.counters.hedged += u64::from(!self.replicas.is_polling());
                    self.step_read(io, ReadInput::Hedge);
                }
                Timeout::Deadline => self.on_deadline(io),
            },
            Event::Evicted => self.step_read(io, ReadInput::Deadline),
            event => unreachable!("a read has no {event:?}"),
        }
    }

    fn step_read(&mut self, io: &mut Io<'_>, input: ReadInput) {
        let step = self.replicas.step(io, &mut self.envelope, input);
        self.on_read_step(io, step);
    }

    fn on_read_step(&mut self, io: &mut Io<'_>, (result, repairs): ReadStep) {
        match result {
            Some(Ok((set, hash))) => self.on_quorum(io, set, hash),
            Some(Err(responses)) => {
                let rejection = quorum_unmet(io, self.envelope.target.r, responses, false);
                self.respond_once(io, Response::Rejected(rejection));
            }
            None => {}
        }
        repairs.send(io, &self.envelope.target);
    }

    fn on_quorum(&mut self, io: &mut Io<'_>, set: SiblingSet, hash: StateHash) {
        io.counters.quorum_met += 1;
        self.state_bytes = set.max_encoded_bytes();
        self.is_partial = self.is_for_client && self.replicas.lacks_primaries();
        let table = &self.envelope.target.table;
        let item = || table.lifecycle(&set, io.cluster_time_us());
        let response = match self.form {
            Form::Siblings if item().needs_cluster_time() => {
                Response::Rejected(unknown_cluster_time())
            }
            Form::Siblings if set.is_empty() || item().has_expired() => {
                absent_response(table, &set, item())
            }
            Form::Siblings | Form::StoredState => {
                Response::Siblings { set, reason: None, raw: true }
            }
            Form::Value => {
                self.replicas.trace.iter_mut().for_each(|trace| trace.on_quorum(&set));
                match render_or_merge(io, &self.envelope, set, hash) {
                    Rendering::Done(response) => response,
                    Rendering::Merging(set) => return self.merging = Some(set),
                }
            }
        };
        self.respond_once(io, response);
    }

    fn on_deadline(&mut self, io: &mut Io<'_>) {
        self.step_read(io, ReadInput::Deadline);
        if let Some(origin) = self.origin {
            let rejection = if self.merging.is_some() && origin.is_client() {
                Rejection::MergeTimedOut
            } else {
                quorum_unmet(io, self.envelope.target.r, 0, false)
            };
            self.respond_once(io, Response::Rejected(rejection));
        }
        if self.merging.is_some() {
            self.envelope.extend_deadline(io);
        }
    }

    fn respond_once(&mut self, io: &mut Io<'_>, response: Response) {
        let Some(origin) = self.origin.take() else { return };
        let is_result = !matches!(response, Response::Rejected(_));
        let response = match self.replicas.trace.take() {
            Some(trace) => trace.explain(io, &self.envelope.target, response),
            None if self.is_partial && is_result => {
                response.with_warnings(vec![WriteWarning::PartialRead])
            }
            None => response,
        };
        origin.respond(io, response);
    }
}

/// The result of [`render_or_merge`].
pub(super) enum Rendering {
    Done(Response),
    /// The module is merging these siblings. Pass its response to [`finish_merge`].
    Merging(SiblingSet),
}

/// Returns the response with an item's value, or calls the module for it. `hash` is that of `set`.
pub(super) fn render_or_merge(
    io: &mut Io<'_>,
    envelope: &Envelope,
    set: SiblingSet,
    hash: StateHash,
) -> Rendering {
    let Target { table, key, .. } = &envelope.target;
    match render_item(table, key, set, hash, io.cluster_time_us()) {
        RenderStep::Respond(response) => {
            io.unmerged_items.remove(key);
            Rendering::Done(response)
        }
        RenderStep::Merge(set, request) => {
            io.counters.read_merges += 1;
            io.run_module(Job::CoordinatorModuleCall(envelope.id), *request);
            Rendering::Merging(set)
        }
    }
}

/// Returns the response with an item's value, once the module has merged its siblings.
pub(super) fn finish_merge(
    io: &mut Io<'_>,
    target: &Target,
    set: SiblingSet,
    reply: ModuleResponse,
) -> Response {
    let now_ms = io.now.monotonic_ms;
    io.unmerged_items.on_merge(&target.key, &reply, now_ms);
    merged_response(&target.table, set, reply, io.cluster_time_us())
}
