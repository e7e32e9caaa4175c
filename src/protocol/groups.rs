//! Connects strict tables to the node: passes events to its Raft [`RaftGroups`] and executes their
//! effects.
//!
//! Guarantees: a node without strict tables does no Raft work, and each client gets exactly one
//! response. A first seed that may have lost its disk does not bootstrap Raft groups, since they
//! could assign table names a second time.

pub mod derivations;
pub mod forms;
mod operations;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::effect::{Effect, GuestReply, RequestId, StoreError, StoreReply, StoreRequest, Stored};
use super::id::{ItemKey, NodeId, Partition};
use super::io::{Io, Job};
use super::membership::Status;
use super::message::{Message, MessageId};
use super::ring::Ring;
use super::sabotage::{Variant, broken};
use super::strict::groups::{Effect as GroupEffect, Event, Groups, Message as GroupMessage, Poor};
use super::strict::request::{Ask, Attempt, Name, Refusal, Request, Response};
use super::strict::storage::{Kept, StrictReply};

/// Tick interval for the Raft groups while they are idle.
const IDLE_TICK_MS: u64 = 100;

/// A client request for an item in a strict table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StrictItem {
    pub partition: Partition,
    pub key: ItemKey,
    pub ask: Ask,
    /// The client's request id for deduplication. The node generates one if this is `None`.
    pub attempt: Option<Attempt>,
    /// Time remaining until the client's deadline.
    pub timeout_ms: u64,
}

/// The result of starting a cluster-wide status query of the Raft groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictLook {
    /// The cluster has no strict tables.
    Nothing,
    /// Strict tables are not available yet, for this reason.
    NotReady(String),
    /// The query was sent. Its result will be available under this id.
    Asked(u64),
}

/// The node component that drives the Raft groups of strict tables.
#[derive(Default)]
pub(super) struct Strict {
    /// The Raft state loaded at startup, held until the groups start.
    kept: Option<Kept>,
    /// `None` until the node needs Raft.
    groups: Option<Box<Groups>>,
    /// Whether the groups started from state that an earlier process persisted.
    is_inherited: bool,
    /// Whether the persisted Raft state turned out to be rolled back. The node then stops
    /// participating in Raft.
    is_outdated: bool,
    /// Peers that were reported to the Raft groups as down.
    away: BTreeSet<NodeId>,
    /// The ring last passed to the Raft groups, and whether this node's status was `Up` then.
    told: Option<(Arc<Ring>, bool)>,
    ticked_ms: u64,
    waiting: usize,
    /// Reusable buffer; empty between calls.
    effects: Vec<GroupEffect>,
}

impl Strict {
    /// Loads the persisted Raft state, and starts the groups if needed.
    pub fn keep(&mut self, io: &mut Io<'_>, kept: Kept) {
        let takes_part = kept.founding.is_some() || !kept.groups.is_empty();
        self.kept = Some(kept);
        self.is_inherited = takes_part;
        match takes_part {
            true => self.begin(io),
            false => self.on_tables(io),
        }
    }

    /// Starts the Raft groups when the first strict table appears, and updates their index and
    /// history settings.
    pub fn on_tables(&mut self, io: &mut Io<'_>) {
        if self.groups.is_none() && io.cluster.membership.catalog().has_strict() {
            return self.begin(io);
        }
        self.tell_derivations(io);
    }

    /// Passes the tables' index and history settings to the Raft groups.
    fn tell_derivations(&mut self, io: &mut Io<'_>) {
        let tables = io.cluster.tables().values();
        let all = tables.filter_map(|table| derivations::all(table).map(Arc::new));
        let all: Vec<_> = all.collect();
        if !all.is_empty() {
            self.step(io, Event::Derive(all));
        }
    }

    /// Stops participating in Raft if gossip shows that this node's disk was rolled back, since it
    /// may have lost votes and log entries. A node that has the only replica continues.
    pub fn on_renewed(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let has_copies = membership.layout().is_some_and(|it| it.replicas() > 1);
        if self.is_inherited && has_copies && membership.has_met_own_deeds() {
            self.is_outdated = true;
            self.groups = None;
            self.waiting = 0;
        }
    }

    /// Returns whether the node must discard its Raft state and restart.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Starts the Raft groups, unless they are running or their stored state is outdated.
    fn begin(&mut self, io: &mut Io<'_>) {
        if self.groups.is_some() || self.is_outdated {
            return;
        }
        let kept = self.kept.take().unwrap_or_default();
        let mut seed = (io.dice)();
        let dice = move || {
            seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
            mixed(seed)
        };
        let groups = Groups::new(io.me, kept, io.now, Box::new(dice));
        self.groups = Some(Box::new(groups));
        let cluster = io.cluster;
        let members = cluster.membership.members().map(|member| member.node);
        let away = members.filter(|node| *node != cluster.membership.me().node);
        for node in away.filter(|node| !cluster.is_up(*node)) {
            self.on_away(io, node);
        }
        self.tell_derivations(io);
        self.tell_ring(io);
    }

    /// Passes the desired replica placement to the Raft groups, if it changed.
    fn tell_ring(&mut self, io: &mut Io<'_>) {
        let Some(ring) = io.cluster.ring() else {
            return;
        };
        let is_up = io.cluster.membership.me().status == Status::Up;
        let is_told = |told: &(Arc<Ring>, bool)| Arc::ptr_eq(&told.0, ring) && told.1 == is_up;
        if self.told.as_ref().is_some_and(is_told) {
            return;
        }
        self.told = Some((ring.clone(), is_up));
        let layout = ring.layout();
        let replicas = layout.replicas() as usize;
        let owners = (0..layout.partitions()).map(|partition| {
            let partition = Partition(partition);
            (partition, ring.primaries(partition, replicas).to_vec())
        });
        let mut nodes: BTreeSet<NodeId> = layout.nodes().iter().copied().collect();
        let members = io.cluster.membership.members();
        let leaving = members.filter(|member| member.status == Status::Leaving);
        nodes.extend(leaving.map(|member| member.node));
        // Include this node even if it has no partitions, since it still serves clients.
        nodes.extend(is_up.then_some(io.me));
        let wanted = Event::Wanted {
            owners: owners.collect(),
            nodes: nodes.into_iter().collect(),
            cluster: io.cluster.membership.cluster().map_or(0, |cluster| cluster.0),
            is_first: io.cluster.membership.is_first_seed(),
        };
        self.step(io, wanted);
        // Report removed nodes as down: the failure detector may drop them before it suspects them.
        let members = io.cluster.membership.members();
        let removed = members.filter(|member| member.status == Status::Removed);
        for node in removed.map(|member| member.node).collect::<Vec<_>>() {
            self.on_away(io, node);
        }
    }

    /// Delivers an event to the Raft groups and executes their effects.
    fn step(&mut self, io: &mut Io<'_>, event: Event) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        groups.step(io.now, event, &mut self.effects);
        // Module calls that failed immediately; their results are delivered after the loop.
        let mut made = Vec::new();
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            match effect {
                GroupEffect::Send { to, message } => {
                    let id = MessageId(io.next_id());
                    let message = Box::new(message);
                    io.send(to, Message::Strict { id, message });
                }
                GroupEffect::Store { job, request } => {
                    io.store(Job::Strict(job), StoreRequest::Strict(request));
                }
                GroupEffect::Run { job, run } => {
                    let now = operations::run(io, job, *run);
                    made.extend(now.map(|made| Event::Ran { job, made }));
                }
                GroupEffect::Respond { request, response } => {
                    self.waiting = self.waiting.saturating_sub(1);
                    respond(io, RequestId(request), response);
                }
                GroupEffect::Fault { text } => io.effects.push(Effect::Fault { text }),
            }
        }
        self.effects = effects;
        for event in made {
            self.step(io, event);
        }
    }

    /// Passes the result of a module's operation to the Raft groups.
    pub fn on_guest(&mut self, io: &mut Io<'_>, job: u64, reply: GuestReply) {
        let made = operations::made(reply);
        self.step(io, Event::Ran { job, made });
    }

    /// Returns why this node must not bootstrap Raft groups, or `None` if it may. Seeds that have
    /// not responded might already have groups.
    fn doubt(&self, io: &Io<'_>) -> Option<String> {
        if self.groups.is_some() || broken(Variant::SeedsUnheard) {
            return None;
        }
        let silent = io.cluster.membership.silent_seeds();
        let silent: Vec<String> = silent.iter().map(ToString::to_string).collect();
        (!silent.is_empty()).then(|| {
            format!(
                "strict tables begin when all its seeds have answered, which may know older ones; \
                 start {}, or take them from its `seeds` and restart it",
                silent.join(" and ")
            )
        })
    }

    /// Passes a client request to the Raft groups, or rejects it if the node is not ready.
    pub fn on_client(&mut self, io: &mut Io<'_>, request: RequestId, item: StrictItem) {
        let ready = io.cluster.readiness(io.now.monotonic_ms);
        let refusal = match ready {
            Err(why) => Some(why),
            Ok(()) if self.is_outdated => Some(
                "its data directory is an older copy, and it is about to get strict tables from the \
                 others; ask another node"
                    .to_owned(),
            ),
            Ok(()) if item.timeout_ms == 0 => Some(
                "the request came when its time was over, or waited while the node stood still; \
                 nothing was done, so send it again"
                    .to_owned(),
            ),
            Ok(()) => self.doubt(io),
        };
        if let Some(why) = refusal {
            return respond(io, request, Response::Refused(Refusal::NotReady(why)));
        }
        self.begin(io);
        let attempt = item.attempt.unwrap_or_else(|| drawn(io));
        self.waiting += 1;
        let ask = Request { partition: item.partition, key: item.key, ask: item.ask, attempt };
        let event =
            Event::Client { request: request.0, ask: Arc::new(ask), timeout_ms: item.timeout_ms };
        self.step(io, event);
    }

    /// Handles a message from a peer's Raft groups.
    pub fn on_message(&mut self, io: &mut Io<'_>, from: NodeId, message: GroupMessage) {
        let membership = &io.cluster.membership;
        let is_member = membership.is_fit() && membership.cluster().is_some();
        // A message from this cluster's bootstrapped groups makes it safe to start. One from an
        // earlier cluster does not.
        let is_ours = || message.is_founded() && membership.member(from).is_some();
        if is_member && (self.doubt(io).is_none() || is_ours()) {
            self.begin(io);
            self.step(io, Event::Peer { from, message });
        }
    }

    /// Notifies the Raft groups that a message was never sent.
    pub fn on_undelivered(&mut self, io: &mut Io<'_>, to: NodeId, message: GroupMessage) {
        self.step(io, Event::Undelivered { to, message });
    }

    /// Passes a store result to the Raft groups.
    pub fn on_stored(&mut self, io: &mut Io<'_>, job: u64, reply: Stored) {
        let reply: Result<StrictReply, String> = match reply {
            Ok(StoreReply::Strict(reply)) => Ok(reply),
            Ok(other) => unreachable!("a strict request is not answered by {other:?}"),
            Err(damage @ StoreError::Corrupt(_)) => Ok(StrictReply::Unreadable(damage.to_string())),
            Err(error) => Err(error.to_string()),
        };
        self.step(io, Event::Stored { job, reply });
    }

    /// Notifies the Raft groups that a peer is suspected or disconnected.
    pub fn on_away(&mut self, io: &mut Io<'_>, node: NodeId) {
        // Ignore this node's own id, which a disconnecting clone of it would report.
        if self.groups.is_some() && node != io.me && self.away.insert(node) {
            self.step(io, Event::Suspected { node });
        }
    }

    /// Clears the suspicion of a peer after receiving a message from it.
    pub fn on_heard(&mut self, io: &mut Io<'_>, node: NodeId) {
        if self.away.remove(&node) {
            self.step(io, Event::Back { node });
        }
    }

    /// Ticks the Raft groups, at a lower rate while they are idle.
    pub fn tick(&mut self, io: &mut Io<'_>) {
        let Some(groups) = &self.groups else {
            return;
        };
        let now_ms = io.now.monotonic_ms;
        if groups.is_busy() || now_ms >= self.ticked_ms + IDLE_TICK_MS {
            self.ticked_ms = now_ms;
            self.tell_ring(io);
            self.step(io, Event::Tick);
        }
    }

    /// Signals the end of an input batch, so that its reads share one ReadIndex round.
    pub fn pause(&mut self, io: &mut Io<'_>) {
        self.step(io, Event::Pause);
    }

    /// Returns whether any reads are waiting for [`StrictTables::flush_batch`].
    pub fn has_gathered(&self) -> bool {
        self.groups.as_deref().is_some_and(Groups::has_gathered)
    }

    /// Starts transferring Raft leadership to other nodes before shutdown.
    pub fn hand_over(&mut self, io: &mut Io<'_>) {
        self.step(io, Event::Stopping);
    }

    /// Returns whether no Raft group still needs this node as its leader.
    pub fn may_stop(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_stop())
    }

    /// Returns whether no Raft group still needs this node, so that it can be decommissioned.
    pub fn may_leave(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_leave())
    }

    /// Starts a cluster-wide status query of the Raft groups.
    pub fn look(&mut self, io: &mut Io<'_>) -> StrictLook {
        if !io.cluster.membership.catalog().has_strict() {
            return StrictLook::Nothing;
        }
        let why = self.groups.as_ref().and_then(|groups| groups.not_ready());
        if let Some(Refusal::NotReady(why)) = why {
            return StrictLook::NotReady(why);
        }
        self.step(io, Event::Look);
        let groups = self.groups.as_ref();
        groups.map_or(StrictLook::Nothing, |groups| StrictLook::Asked(groups.last_look()))
    }

    /// Returns the under-replicated partitions that a status query found, or `None` while it is
    /// running.
    pub fn seen(&self, look: u64) -> Option<&[Poor]> {
        self.groups.as_ref().and_then(|groups| groups.seen(look))
    }

    /// Starts a forced reconfiguration of the groups that lost their quorum with the permanently
    /// failed `lost_nodes`. `None` cancels it.
    pub fn recover(&mut self, io: &mut Io<'_>, lost: Option<Vec<NodeId>>) {
        self.step(io, Event::Recover { lost });
    }

    /// Returns the partitions that were forcibly reconfigured, or `None` while recovery is in
    /// progress.
    pub fn recovered(&self) -> Option<Vec<Partition>> {
        let groups = self.groups.as_ref();
        groups.map_or(Some(Vec::new()), |groups| groups.recovered())
    }

    /// Returns whether the Raft groups are bootstrapped and can accept requests.
    pub fn has_groups(&self) -> bool {
        let groups = self.groups.as_ref();
        groups.is_some_and(|groups| groups.not_ready().is_none())
    }

    /// Returns the number of this node's Raft groups that have no leader.
    pub fn without_leader(&self) -> u64 {
        let groups = self.groups.as_ref();
        groups.map_or(0, |groups| groups.without_leader() as u64)
    }

    /// Returns the number of row mismatches found between this node and other replicas.
    pub fn rows_differing(&self) -> u64 {
        self.groups.as_deref().map_or(0, Groups::rows_differing)
    }

    /// Returns the partition's Raft leader, or `None` if it is unknown.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        self.groups.as_ref()?.leader(partition)
    }

    /// Returns the number of client requests that await a response.
    pub fn unanswered(&self) -> usize {
        self.waiting
    }
}

/// Generates a request id for a write that has none. The id starts with a timestamp, so that
/// inserts into the deduplication table are sequential.
fn drawn(io: &mut Io<'_>) -> Attempt {
    let name = u128::from(io.now.wall_us) << 64 | u128::from((io.dice)());
    Attempt {
        name: Name(name.to_be_bytes()),
        digest: 0,
        // Zero makes the Raft groups substitute the current time.
        sent_us: 0,
        is_first: true,
    }
}

fn respond(io: &mut Io<'_>, request: RequestId, response: Response) {
    let response = Box::new(response);
    io.effects.push(Effect::Strict { request, response });
}

/// Applies the SplitMix64 output function to a counter (Steele et al., *Fast Splittable
/// Pseudorandom Number Generators*, 2014).
fn mixed(count: u64) -> u64 {
    let mixed = (count ^ (count >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
