//! The part of a node that takes part in strict tables: it hands what happens to the node's
//! [`Groups`], and carries out what they ask for.
//!
//! Promises: a node that has no strict tables does nothing for them; each client is answered once; a
//! first seed that may have lost its cluster with its disk helps to found no groups, since they would
//! give away names a second time.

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

/// How often the groups get a tick while nothing is under way.
const IDLE_TICK_MS: u64 = 100;

/// What a client asks of an item in a strict table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StrictItem {
    pub partition: Partition,
    pub key: ItemKey,
    pub ask: Ask,
    /// How the client names its write; if it does not, the node names it.
    pub attempt: Option<Attempt>,
    /// How long the client waits.
    pub timeout_ms: u64,
}

/// A look at strict tables in the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StrictLook {
    /// There are none.
    Nothing,
    /// They cannot be used yet, for this reason.
    NotReady(String),
    /// The other nodes were asked: their answers count under this number.
    Asked(u64),
}

/// This node's part in strict tables.
#[derive(Default)]
pub(super) struct Strict {
    /// What the store had when the node started, until the groups take it.
    kept: Option<Kept>,
    /// None while the node has nothing to do with strict tables.
    groups: Option<Box<Groups>>,
    /// Whether the groups began with what an earlier process had stored.
    is_inherited: bool,
    /// Whether that has turned out to be an older copy. The node takes part in nothing from then on.
    is_outdated: bool,
    /// The nodes that the groups take to be away.
    away: BTreeSet<NodeId>,
    /// The ring that the groups know, and whether this node was up then.
    told: Option<(Arc<Ring>, bool)>,
    ticked_ms: u64,
    /// How many clients wait.
    waiting: usize,
    /// Empty between calls.
    effects: Vec<GroupEffect>,
}

impl Strict {
    /// Takes over what the store had when the node started.
    pub fn keep(&mut self, io: &mut Io<'_>, kept: Kept) {
        let takes_part = kept.founding.is_some() || !kept.groups.is_empty();
        self.kept = Some(kept);
        self.is_inherited = takes_part;
        match takes_part {
            true => self.begin(io),
            false => self.on_tables(io),
        }
    }

    /// The cluster's tables changed.
    pub fn on_tables(&mut self, io: &mut Io<'_>) {
        if self.groups.is_none() && io.cluster.membership.catalog().has_strict() {
            return self.begin(io);
        }
        self.tell_derivations(io);
    }

    /// Tells the groups which tables have histories and indexes.
    fn tell_derivations(&mut self, io: &mut Io<'_>) {
        let tables = io.cluster.tables().values();
        let all = tables.filter_map(|table| derivations::all(table).map(Arc::new));
        let all: Vec<_> = all.collect();
        if !all.is_empty() {
            self.step(io, Event::Derive(all));
        }
    }

    /// Peers remember deeds of this node that it does not. Its members may then have forgotten votes and
    /// entries, so they fall silent, unless there are no other copies.
    pub fn on_renewed(&mut self, io: &mut Io<'_>) {
        let membership = &io.cluster.membership;
        let has_copies = membership.layout().is_some_and(|it| it.replicas() > 1);
        if self.is_inherited && has_copies && membership.has_met_own_deeds() {
            self.is_outdated = true;
            self.groups = None;
            self.waiting = 0;
        }
    }

    /// Whether the node has to start again without what its store has for strict tables.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// The node begins to take part.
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

    /// Tells the groups which nodes should hold which partitions, if that changed.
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
        // A member that gets no partition has clients all the same.
        nodes.extend(is_up.then_some(io.me));
        let wanted = Event::Wanted {
            owners: owners.collect(),
            nodes: nodes.into_iter().collect(),
            cluster: io.cluster.membership.cluster().map_or(0, |cluster| cluster.0),
            is_first: io.cluster.membership.is_first_seed(),
        };
        self.step(io, wanted);
        // The detector forgets a node that is removed, perhaps before it has missed it.
        let members = io.cluster.membership.members();
        let removed = members.filter(|member| member.status == Status::Removed);
        for node in removed.map(|member| member.node).collect::<Vec<_>>() {
            self.on_away(io, node);
        }
    }

    /// Hands an event to the groups, and carries out what they ask for.
    fn step(&mut self, io: &mut Io<'_>, event: Event) {
        let Some(groups) = &mut self.groups else {
            return;
        };
        groups.step(io.now, event, &mut self.effects);
        // What data types say at once.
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

    /// A data type has carried out an operation.
    pub fn on_guest(&mut self, io: &mut Io<'_>, job: u64, reply: GuestReply) {
        let made = operations::made(reply);
        self.step(io, Event::Ran { job, made });
    }

    /// Why this node does not help to found groups: its seeds may have some.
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

    /// A client asks something.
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

    /// Another node's groups say something.
    pub fn on_message(&mut self, io: &mut Io<'_>, from: NodeId, message: GroupMessage) {
        let membership = &io.cluster.membership;
        let is_member = membership.is_fit() && membership.cluster().is_some();
        // The groups of this very cluster end all doubt; those of an earlier one do not.
        let is_ours = || message.is_founded() && membership.member(from).is_some();
        if is_member && (self.doubt(io).is_none() || is_ours()) {
            self.begin(io);
            self.step(io, Event::Peer { from, message });
        }
    }

    /// A message never left this node.
    pub fn on_undelivered(&mut self, io: &mut Io<'_>, to: NodeId, message: GroupMessage) {
        self.step(io, Event::Undelivered { to, message });
    }

    /// The store has done what the groups asked.
    pub fn on_stored(&mut self, io: &mut Io<'_>, job: u64, reply: Stored) {
        let reply: Result<StrictReply, String> = match reply {
            Ok(StoreReply::Strict(reply)) => Ok(reply),
            Ok(other) => unreachable!("a strict request is not answered by {other:?}"),
            Err(damage @ StoreError::Corrupt(_)) => Ok(StrictReply::Unreadable(damage.to_string())),
            Err(error) => Err(error.to_string()),
        };
        self.step(io, Event::Stored { job, reply });
    }

    /// A peer seems to be away, or its connection broke.
    pub fn on_away(&mut self, io: &mut Io<'_>, node: NodeId) {
        // A connection of a copy of this node breaks under this node's name.
        if self.groups.is_some() && node != io.me && self.away.insert(node) {
            self.step(io, Event::Suspected { node });
        }
    }

    /// Something came from a peer.
    pub fn on_heard(&mut self, io: &mut Io<'_>, node: NodeId) {
        if self.away.remove(&node) {
            self.step(io, Event::Back { node });
        }
    }

    /// Time passed.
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

    /// The node has taken in all inputs that came at the same time.
    pub fn pause(&mut self, io: &mut Io<'_>) {
        self.step(io, Event::Pause);
    }

    /// Whether reads wait for [`Strict::pause`].
    pub fn has_gathered(&self) -> bool {
        self.groups.as_deref().is_some_and(Groups::has_gathered)
    }

    /// The node is about to stop.
    pub fn hand_over(&mut self, io: &mut Io<'_>) {
        self.step(io, Event::Stopping);
    }

    /// Whether no group needs this node as its leader any more.
    pub fn may_stop(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_stop())
    }

    /// Whether no group needs this node, so that it may leave the cluster.
    pub fn may_leave(&self) -> bool {
        self.groups.as_ref().is_none_or(|groups| groups.may_leave())
    }

    /// Begins to look how strict tables are in the whole cluster.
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

    /// What a look found, once it is over.
    pub fn seen(&self, look: u64) -> Option<&[Poor]> {
        self.groups.as_ref().and_then(|groups| groups.seen(look))
    }

    /// Has the other nodes found anew what cannot go on without these, which are gone for good; with
    /// none, gives that up.
    pub fn recover(&mut self, io: &mut Io<'_>, lost: Option<Vec<NodeId>>) {
        self.step(io, Event::Recover { lost });
    }

    /// The partitions that were founded anew; none while that is under way.
    pub fn recovered(&self) -> Option<Vec<Partition>> {
        let groups = self.groups.as_ref();
        groups.map_or(Some(Vec::new()), |groups| groups.recovered())
    }

    /// Whether this node knows groups, so that strict items can be used.
    pub fn has_groups(&self) -> bool {
        let groups = self.groups.as_ref();
        groups.is_some_and(|groups| groups.not_ready().is_none())
    }

    /// How many groups this node belongs to that nobody can use.
    pub fn without_leader(&self) -> u64 {
        let groups = self.groups.as_ref();
        groups.map_or(0, |groups| groups.without_leader() as u64)
    }

    /// How often a row was found that another member does not have as this node has it.
    pub fn rows_differing(&self) -> u64 {
        self.groups.as_deref().map_or(0, Groups::rows_differing)
    }

    /// The node that leads a partition, as far as this one knows.
    pub fn leader(&self, partition: Partition) -> Option<NodeId> {
        self.groups.as_ref()?.leader(partition)
    }

    /// How many clients wait for an answer.
    pub fn unanswered(&self) -> usize {
        self.waiting
    }
}

/// The name of a write that the client did not name. It begins with the time, so that stores append
/// such names instead of inserting them anywhere.
fn drawn(io: &mut Io<'_>) -> Attempt {
    let name = u128::from(io.now.wall_us) << 64 | u128::from((io.dice)());
    Attempt {
        name: Name(name.to_be_bytes()),
        digest: 0,
        // The groups take the present time.
        sent_us: 0,
        is_first: true,
    }
}

fn respond(io: &mut Io<'_>, request: RequestId, response: Response) {
    let response = Box::new(response);
    io.effects.push(Effect::Strict { request, response });
}

/// A number that looks random, from one that counts (Steele and others, *Fast splittable
/// pseudorandom number generators*, 2014).
fn mixed(count: u64) -> u64 {
    let mixed = (count ^ (count >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
