//! Executes a [`QuorumRead`]: queries the local store and the peers, and performs read repair.
//!
//! A replica that cannot respond counts as failed, never as empty. In an outage, a read may end
//! [without its quorum](super::partial_read).

use std::mem;

use kinfold_causality::context::Context;
use kinfold_causality::id::NodeId;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::delayed_reads::DelayedRead;
use super::envelope::{Envelope, PendingRequestId, Target};
use super::explain::ReadTrace;
use super::partial_read::{Decision, PartialRead, PartialReadTimer, ReadPolicy};
use crate::effect::{StoreRequest, StoreResult};
use crate::get::{GetAction, QuorumRead};
use crate::io::{InternalEvent, Io, Job, PendingRpc};
use crate::message::{MAX_GROUP_SIZE, Message, MessageId, ReadResponse};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::Row;

/// What a read asks of each replica, besides the item.
#[derive(Default)]
pub(super) struct Lookup {
    /// The idempotency keys to look up.
    pub keys: Vec<IdempotencyRecord>,
    /// Whether to [claim](super::claims) them.
    pub claims_keys: bool,
    /// Whether every replica sends its state, instead of only a hash.
    pub needs_full_states: bool,
    /// Whether a complete local replica suffices for R = 1, so that no peer is asked.
    pub prefers_local: bool,
    /// Whether every live primary must respond, [after its operations](super::delayed_reads).
    pub awaits_operations: bool,
    /// Whether `keys` has those of the siblings that an earlier round has found.
    pub is_repeated: bool,
    pub policy: ReadPolicy,
}

impl Lookup {
    fn message(
        &self,
        target: &Target,
        hash_only: bool,
        known: Option<Box<Context>>,
    ) -> impl FnOnce(MessageId) -> Message + use<> {
        let (partition, key, keys) = (target.partition, target.key.clone(), self.keys.clone());
        let (claims_keys, awaits_operations) = (self.claims_keys, self.awaits_operations);
        move |id| {
            if awaits_operations {
                Message::ReadAfterOperations { id, partition, key, hash_only }
            } else if claims_keys || keys.len() > 1 || known.is_some() {
                Message::GroupRead { id, partition, key, hash_only, keys, claims_keys, known }
            } else {
                Message::Read { id, partition, key, hash_only, idempotency: keys.first().copied() }
            }
        }
    }
}

/// An input of a [`ReplicaRead`].
pub(super) enum ReadInput {
    Local(StoreResult<Option<(Row, StateHash)>>),
    /// A peer's response, or `None` if it has failed.
    Peer(NodeId, Option<ReadResponse>),
    Hedge,
    Deadline,
}

/// The joined state of R replicas and its hash, or the number of replicas that responded.
pub(super) type ReadResult = Result<(SiblingSet, StateHash), u32>;

/// The stale primaries that a read has found, with the state that they need.
#[derive(Default)]
pub(super) struct Repairs(Vec<(NodeId, SiblingSet)>);

impl Repairs {
    /// Sends the state to each primary, and ignores the responses.
    pub fn send(self, io: &mut Io<'_>, target: &Target) {
        for (node, set) in self.0 {
            io.counters.read_repairs += 1;
            if is_planted(PlantedBug::ReadRepairSkipped) {
                continue;
            }
            if node == io.me {
                let request = target.sync_request(io, set, Vec::new());
                io.store(Job::LocalReadRepair, request);
            } else {
                let (partition, key) = (target.partition, target.key.clone());
                let message = |id| Message::Write { id, partition, key, set, hint_for: None };
                io.send_rpc(node, PendingRpc::ReadRepair, message);
            }
        }
    }
}

/// What one step leaves to the read's owner. Only one step of a read has a result.
pub(super) type ReadStep = (Option<ReadResult>, Repairs);

/// A quorum read in progress.
pub(super) struct ReplicaRead {
    /// `None` if no layout was known. The owner then times out.
    quorum: Option<QuorumRead>,
    lookup: Lookup,
    /// The peers that are asked after the local store, so that they can omit the values it has.
    deferred_peers: Vec<NodeId>,
    /// The record of an explain request, until its response.
    pub trace: Option<Box<ReadTrace>>,
    timer: PartialReadTimer,
    /// Set if the result lacks the quorum.
    pub partial: Option<PartialRead>,
    /// The records of the [outcomes](kinfold_causality::outcomes) that the replicas have for the keys.
    pub outcomes: Vec<IdempotencyRecord>,
}

impl ReplicaRead {
    pub fn start(
        io: &mut Io<'_>,
        envelope: &mut Envelope,
        lookup: Lookup,
        trace: Option<Box<ReadTrace>>,
    ) -> (Self, ReadStep) {
        let mut read = ReplicaRead {
            quorum: None,
            lookup,
            deferred_peers: Vec::new(),
            trace,
            timer: PartialReadTimer::default(),
            partial: None,
            outcomes: Vec::new(),
        };
        let Some(ring) = io.cluster.read_ring() else { return (read, ReadStep::default()) };
        let lookup = &read.lookup;
        let target = &envelope.target;
        let preference_list = ring.preference_list(target.partition);
        let (n, mut r) = io.cluster.read_quorum(&target.table, preference_list, target.r);
        if lookup.awaits_operations {
            let is_live = |node: &&NodeId| **node == io.me || io.cluster.is_up(**node);
            r = preference_list[..n].iter().filter(is_live).count().max(1);
        }
        let is_local_only = lookup.prefers_local
            && r == 1
            && preference_list[..n].contains(&io.me)
            && io.cluster.has_complete_replica(target.table.id, target.partition);
        let local_node = [io.me];
        let (preference_list, n) =
            if is_local_only { (&local_node[..], 1) } else { (preference_list, n) };
        let (mut quorum, mut actions) = QuorumRead::new(
            &io.cluster.local_zone_first(preference_list, n),
            n,
            r,
            target.strict_quorum || lookup.awaits_operations,
            io.me,
            |node| io.cluster.is_up(node),
        );
        if lookup.policy.counts_only_primaries() {
            quorum.count_only_primaries();
        }
        let local_read = GetAction::ReadReplica { node: io.me, hash_only: false };
        if lookup.needs_full_states && read.trace.is_none() && actions.contains(&local_read) {
            actions.retain(|action| match action {
                GetAction::ReadReplica { node, .. } if *node != io.me => {
                    read.deferred_peers.push(*node);
                    false
                }
                _ => true,
            });
        }
        read.quorum = Some(quorum);
        read.end_if_partial(io, envelope, false, &mut actions);
        let step = read.execute(io, envelope, actions);
        (read, step)
    }

    /// Returns whether the read has looked up more keys than it was given.
    pub fn is_repeated(&self) -> bool {
        self.lookup.is_repeated
    }

    /// Returns whether the owner's timer only checks if the read may end without its quorum.
    pub fn is_polling(&self) -> bool {
        self.timer.is_running()
    }

    /// Returns whether the result lacks its quorum of primaries because of an outage.
    pub fn lacks_primaries(&self) -> bool {
        self.partial.is_some() || self.quorum.as_ref().is_some_and(QuorumRead::lacks_primaries)
    }

    /// Returns whether no replica has yet to respond.
    pub fn is_finished(&self) -> bool {
        self.quorum.as_ref().is_none_or(QuorumRead::is_finished)
    }

    pub fn step(&mut self, io: &mut Io<'_>, envelope: &mut Envelope, input: ReadInput) -> ReadStep {
        let Some(quorum) = &mut self.quorum else { return ReadStep::default() };
        let mut record = |node, response: Option<&ReadResponse>| {
            self.trace.iter_mut().for_each(|trace| trace.on_response(node, response));
        };
        let deferred_peers = mem::take(&mut self.deferred_peers).into_iter();
        let deferred_peers = deferred_peers.filter(|_| !matches!(input, ReadInput::Deadline));
        let deferred_reads = Vec::from_iter(
            deferred_peers.map(|node| GetAction::ReadReplica { node, hash_only: false }),
        );
        let (is_timer, is_deadline) =
            (matches!(input, ReadInput::Hedge), matches!(input, ReadInput::Deadline));
        let mut actions = match input {
            ReadInput::Local(Ok(row)) => {
                let (mut set, mut hash) = row
                    .map_or((SiblingSet::new(), StateHash::EMPTY), |(row, hash)| (row.set, hash));
                let outcomes = set.take_outcomes();
                if !outcomes.is_empty() {
                    hash = set.hash();
                    self.outcomes.extend(outcomes);
                }
                let response = ReadResponse::State(set);
                record(io.me, Some(&response));
                quorum.on_response_with_hash(io.me, response, hash)
            }
            ReadInput::Local(Err(_)) if is_planted(PlantedBug::FailedReadIsAbsent) => {
                quorum.on_response(io.me, ReadResponse::State(SiblingSet::new()))
            }
            ReadInput::Local(Err(_)) => {
                record(io.me, None);
                quorum.on_failure(io.me)
            }
            ReadInput::Peer(node, response) => {
                let mut response = response.filter(|response| match response {
                    ReadResponse::State(set) => set.is_well_formed(),
                    ReadResponse::Hash { .. } => true,
                });
                if let Some(ReadResponse::State(set)) = &mut response {
                    self.outcomes.extend(set.take_outcomes());
                }
                record(node, response.as_ref());
                match response {
                    Some(response) => quorum.on_response(node, response),
                    None => quorum.on_failure(node),
                }
            }
            ReadInput::Hedge if self.timer.is_running() => Vec::new(),
            ReadInput::Hedge => quorum.on_hedge(),
            ReadInput::Deadline => quorum.on_timeout(),
        };
        actions.splice(..0, deferred_reads);
        if !is_deadline {
            self.end_if_partial(io, envelope, is_timer, &mut actions);
        }
        self.execute(io, envelope, actions)
    }

    /// Replaces a failure or a further wait with a partial result, if the read's policy allows that now.
    fn end_if_partial(
        &mut self,
        io: &Io<'_>,
        envelope: &mut Envelope,
        is_timer: bool,
        actions: &mut Vec<GetAction>,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let is_failure = |action: &GetAction| matches!(action, GetAction::QuorumUnmet { .. });
        let (policy, has_failed) = (self.lookup.policy, actions.iter().any(is_failure));
        if quorum.has_responded() && !has_failed {
            return;
        }
        match self.timer.decide(io, envelope, (policy, quorum), has_failed, is_timer) {
            Decision::Wait => {}
            Decision::AskAllPrimaries => actions.extend(quorum.query_all_primaries()),
            Decision::End => {
                actions.retain(|action| matches!(action, GetAction::Repair { .. }));
                actions.insert(0, quorum.respond_now());
                self.partial = Some(PartialRead::of(quorum, io.me));
            }
        }
    }

    /// Returns the writes whose values a peer may omit. An explain request shows every value.
    fn known_writes(&self) -> Option<Box<Context>> {
        let may_omit = self.trace.is_none();
        self.quorum.as_ref().filter(|_| may_omit)?.known_writes().map(Box::new)
    }

    /// Returns whether the read must be repeated, to look up its [suspect keys](QuorumRead::suspect_keys).
    fn add_suspect_keys(&mut self) -> bool {
        let Lookup { keys, is_repeated: is_repeated @ false, awaits_operations: false, .. } =
            &mut self.lookup
        else {
            return false;
        };
        let mut suspects = self.quorum.iter().flat_map(QuorumRead::suspect_keys).peekable();
        *is_repeated = suspects.peek().is_some() && !is_planted(PlantedBug::ReadIgnoresEvictedKeys);
        if *is_repeated {
            keys.extend(suspects.take(MAX_GROUP_SIZE - keys.len()));
        }
        *is_repeated
    }

    fn execute(
        &mut self,
        io: &mut Io<'_>,
        envelope: &mut Envelope,
        actions: Vec<GetAction>,
    ) -> ReadStep {
        let (mut result, mut repairs, mut is_rebuilding) = (None, Repairs::default(), false);
        for action in actions {
            match action {
                GetAction::ReadReplica { node, hash_only } => {
                    self.trace.iter_mut().for_each(|trace| trace.on_request(node));
                    let target = &envelope.target;
                    if node != io.me {
                        let hash_only = hash_only && !self.lookup.needs_full_states;
                        let known = if hash_only { None } else { self.known_writes() };
                        let message = self.lookup.message(target, hash_only, known);
                        envelope.send_rpc(io, node, PendingRpc::Read, message);
                    } else if !io.cluster.has_complete_replica(target.key.table(), target.partition)
                    {
                        is_rebuilding = true;
                    } else if self.lookup.awaits_operations {
                        let (job, key) = (Job::CoordinatorRead(envelope.id), target.key.clone());
                        let read =
                            DelayedRead { job, partition: target.partition, key, hash_only: false };
                        io.queue_event(InternalEvent::ReadAfterOperations(Box::new(read)));
                    } else {
                        read_local_row(io, envelope, &self.lookup.keys, Job::CoordinatorRead);
                    }
                }
                GetAction::Respond { .. } if self.add_suspect_keys() => {
                    envelope.cancel_rpcs(io);
                    let (lookup, trace) = (mem::take(&mut self.lookup), self.trace.take());
                    let (read, step) = ReplicaRead::start(io, envelope, lookup, trace);
                    *self = read;
                    return step;
                }
                GetAction::Respond { set, hash } => result = Some(Ok((set, hash))),
                GetAction::QuorumUnmet { responses } => result = Some(Err(responses)),
                GetAction::Repair { node, set } => repairs.0.push((node, set)),
            }
        }
        if !is_rebuilding {
            return (result, repairs);
        }
        // The local read fails, so that a row not yet transferred does not count as absent.
        assert!(result.is_none(), "a read that queries a new replica has no result yet");
        self.step(io, envelope, ReadInput::Peer(io.me, None))
    }
}

/// Asks the local store for the item's row, with the state of these idempotency keys.
pub(super) fn read_local_row(
    io: &mut Io<'_>,
    envelope: &Envelope,
    keys: &[IdempotencyRecord],
    job: fn(PendingRequestId) -> Job,
) {
    let Target { partition, key, .. } = &envelope.target;
    let request = StoreRequest::read(*partition, key.clone(), keys, false);
    io.store(job(envelope.id), request);
}
