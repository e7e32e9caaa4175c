//! Membership: which nodes belong to the cluster, and what all of them must know.
//!
//! Promises: a cluster is founded once, by the first seed of its own list, and every other node
//! joins it, in whatever order they start; two clusters never mix; members, layout and catalog
//! spread to every node through gossip and end up equal; a node that was in a cluster needs no seed
//! to find it again; a node that forgot its own past learns it from its peers. A crash is not a
//! departure.
//!
//! Does not promise that all nodes know the same at once, nor that two halves of a cluster that
//! cannot reach one another agree on the next layout meanwhile: the greater (version, digest) wins
//! when they meet, and the version after it holds what the other half wanted. Nor that a member
//! which operators removed on either side of such a split can be told from one that was dead. If
//! the first seed is wiped and none of its other seeds answers within `Pace::patience_ms`, it
//! founds a second cluster, because its situation looks exactly like a first start. It gives that
//! cluster up when the two meet.
//!
//! The parts: `birth` finds or founds a cluster, `gossip` exchanges what nodes know (Dynamo,
//! section 4.8.1; push-pull as in Demers et al., *Epidemic algorithms*, PODC 1987), `merge` takes
//! it in, `placement` proposes layouts, `history` says which of them reads and writes use,
//! `departure` has members leave or removed, and `admission` decides whether a starting node may
//! take part. The [`Detector`] decides which members this node believes to be alive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::access::Posture;
use super::catalog::{Catalog, CatalogChange, ChangeRefused};
use super::detector::Detector;
use super::id::{ClusterId, NodeId};
use super::layout::Layout;

pub mod admission;
mod birth;
mod clock;
mod departure;
mod fault;
mod gossip;
mod history;
pub mod lease;
mod member;
mod merge;
mod placement;
mod readiness;
#[cfg(test)]
mod tests;
mod witness;

use birth::Birth;
use clock::ClockFilter;
pub use fault::{Fault, LeaveRefused, NotReady, RemoveRefused};
pub use gossip::{Answered, GossipMessage, News, Summary, Wants};
use history::History;
pub use history::MAX_LAYOUTS;
pub use member::{Identity, MAX_MEMBERS, Member, Pace, Pulse, Status, tag_of};

/// How many of the configured seeds a node asks: one answer is enough.
pub const MAX_SEEDS: usize = 32;
/// How many different faults this node reports before it ignores further ones: other nodes cause
/// them, and each costs memory.
pub const MAX_FAULTS: usize = 64;

/// What a node must remember to be the same node after a restart.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Persisted {
    /// The node to which this memory belongs: another node must not take it for its own.
    pub node: NodeId,
    pub incarnation: u64,
    pub cluster: Option<ClusterId>,
    /// All members, including this node.
    pub members: Vec<Member>,
    /// The layouts at hand, ascending by version.
    pub layouts: Vec<Layout>,
    pub catalog: Catalog,
}

impl Persisted {
    /// Notes that the node lost items that it once held. It is then filled like a wiped node, and
    /// until that is done its copies do not count.
    pub fn lost_items(&mut self) {
        let node = self.node;
        let mine = self.members.iter_mut().filter(|member| member.node == node);
        for member in mine {
            member.layout_synced = 0;
            member.synced_tag = 0;
        }
    }
}

/// The digests of the catalog, as each kind of peer compares them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CatalogDigest {
    /// For nodes of 0.1.
    whole: u64,
    parts: u64,
}

impl CatalogDigest {
    fn of(catalog: &Catalog) -> Self {
        CatalogDigest { whole: catalog.digest(), parts: catalog.whole_digest() }
    }
}

/// Where a node listens for peers and clients, `host:port`.
pub type Address = Arc<str>;

/// What the membership asks of the machine.
#[derive(Debug)]
pub enum Gossip {
    Send {
        to: NodeId,
        address: Address,
        message: GossipMessage,
    },
    /// Send this to the node that listens at the address. If it is not delivered, pass it to
    /// `on_undelivered`.
    Contact {
        address: Address,
        message: GossipMessage,
    },
    /// Store `persisted()` durably, then call `on_persisted` with this number.
    /// At most one per call.
    Persist {
        revision: u64,
    },
    /// The latest layout changed, or the one that reads use, or those that writes use.
    LayoutChanged,
    CatalogChanged,
    MembersChanged,
    /// Peers remember deeds of this node that it does not remember itself: its store must take a
    /// new incarnation before it mints another dot.
    RenewIncarnation,
    /// For the log and the operator; each is reported once.
    Fault(Fault),
}

/// One node's part in membership.
#[derive(Debug)]
pub struct Membership {
    identity: Identity,
    pace: Pace,
    cluster: Option<ClusterId>,
    birth: Birth,
    /// All members, including this node.
    members: BTreeMap<NodeId, Member>,
    history: History,
    /// Whether this life began with an empty disk.
    came_empty: bool,
    /// Whether this node wanted clients to come at some time in this life.
    has_invited: bool,
    /// The round from which on this node's gossip says that it has left, until a member has
    /// answered such a round.
    farewell: Option<u64>,
    catalog: Catalog,
    catalog_digest: CatalogDigest,
    detector: Detector,
    clocks: BTreeMap<NodeId, ClockFilter>,
    /// For each member, the incarnation before the present one, and the last heartbeat that was
    /// heard of it.
    lives_before: BTreeMap<NodeId, (u64, u64)>,
    gossip: gossip::Rounds,
    placement: placement::Quiet,
    /// Counts the changes that must be persisted; and the count at the last `Persist`.
    revision: u64,
    asked_revision: u64,
    faults: BTreeSet<Fault>,
    /// The fault that keeps this node from serving at all.
    fatal: Option<Fault>,
    /// How often another node claimed to be this one in this life.
    impostures: u32,
    out: Vec<Gossip>,
}

impl Membership {
    /// A node that starts. `start_dice` is one random number. The shell stores `persisted()` before
    /// the first tick: if a start were forgotten, the next one would use its incarnation again.
    pub fn new(
        identity: Identity,
        pace: Pace,
        persisted: Option<Persisted>,
        start_dice: u64,
    ) -> Self {
        let node = identity.node;
        let foreign = persisted.as_ref().is_some_and(|memory| memory.node != node);
        let memory = persisted.filter(|_| !foreign);
        let incarnation = memory.as_ref().map_or(1, |memory| memory.incarnation + 1);
        let (cluster, entries, layouts, catalog) = match memory {
            Some(memory) => (memory.cluster, memory.members, memory.layouts, memory.catalog),
            None => (None, Vec::new(), Vec::new(), Catalog::default()),
        };
        let mut members: BTreeMap<NodeId, Member> =
            entries.into_iter().map(|member| (member.node, member)).collect();
        let before = members.remove(&node);
        let read = before.as_ref().map_or(0, |entry| entry.layout_read);
        let history = History::remembered(layouts, read);
        let seen = history.newest().map_or(0, |placed| placed.stamp.0);
        let me = Member::starting(&identity, incarnation, seen, before.as_ref());
        let removed = me.status == Status::Removed;
        members.insert(node, me);
        let catalog_digest = CatalogDigest::of(&catalog);
        let mut membership = Membership {
            birth: Birth::new(&identity),
            detector: Detector::new(pace.gossip_interval_ms),
            gossip: gossip::Rounds::new(start_dice),
            identity,
            pace,
            came_empty: cluster.is_none(),
            has_invited: false,
            cluster,
            members,
            history,
            farewell: None,
            catalog,
            catalog_digest,
            clocks: BTreeMap::new(),
            lives_before: BTreeMap::new(),
            placement: placement::Quiet::default(),
            revision: 1,
            asked_revision: 1,
            faults: BTreeSet::new(),
            fatal: None,
            impostures: 0,
            out: Vec::new(),
        };
        if foreign {
            membership.become_unfit(Fault::ForeignMemory);
        } else if removed {
            membership.become_unfit(Fault::Removed);
        }
        membership.settle_layouts();
        membership
    }

    /// Time passed. Call it every few dozen milliseconds; it paces itself.
    /// `now_ms` is monotonic, `now_us` the wall clock.
    pub fn tick(&mut self, now_ms: u64, now_us: u64, dice: &mut dyn FnMut() -> u64) -> Vec<Gossip> {
        if self.may_gossip() {
            self.detector.tick(now_ms);
            self.notice_pause(now_ms);
            if self.cluster.is_none() {
                self.seek(now_ms, now_us, dice);
            } else if self.birth.is_durable() {
                self.propose(now_ms);
                self.gossip(now_ms, now_us, dice);
            } else {
                self.insist(now_ms);
            }
            self.settle_layouts();
        }
        self.note_invitation(now_ms);
        self.take()
    }

    /// Gossip from a peer arrived.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: GossipMessage,
        now_ms: u64,
        now_us: u64,
    ) -> Vec<Gossip> {
        if self.may_gossip() {
            match message {
                GossipMessage::Summary(summary) => self.on_summary(from, *summary, now_ms, now_us),
                GossipMessage::News(news) => self.on_news(from, *news, now_ms, now_us),
            }
            self.settle_layouts();
        }
        self.take()
    }

    /// A message came from a member, whatever it said.
    pub fn on_heard(&mut self, from: NodeId, now_ms: u64) {
        if self.is_another(from) {
            self.detector.on_heard(from, now_ms);
        }
    }

    /// Whether this is another node that belongs to the cluster.
    fn is_another(&self, node: NodeId) -> bool {
        let belongs = |member: &Member| member.status != Status::Removed;
        node != self.identity.node && self.members.get(&node).is_some_and(belongs)
    }

    /// A message was not delivered; `round` is its round if it was a summary. For a contact, `to`
    /// has no meaning. (Do not call this for full queues, which are no fault of the peer.)
    pub fn on_undelivered(&mut self, to: NodeId, round: Option<u64>, now_ms: u64) {
        if round.is_some_and(|round| self.birth.on_unreachable(round)) {
            return;
        }
        self.on_disconnected(to, now_ms);
    }

    /// A request to a peer went unanswered.
    pub fn on_timeout(&mut self, peer: NodeId, now_ms: u64) {
        if peer != self.identity.node && self.members.contains_key(&peer) {
            self.detector.on_timeout(peer, now_ms);
        }
    }

    /// The connection to a peer broke.
    pub fn on_disconnected(&mut self, peer: NodeId, now_ms: u64) {
        if self.is_another(peer) {
            self.detector.on_failure(peer, now_ms);
        }
    }

    /// What `Persist` asked for under this number is durable.
    pub fn on_persisted(&mut self, revision: u64, now_ms: u64) -> Vec<Gossip> {
        if self.birth.on_durable(revision, now_ms) {
            // Nodes that wait for this cluster are told at the next tick.
            self.gossip.hurry();
            self.gossip.greet_seeds();
            self.out.extend([Gossip::MembersChanged, Gossip::LayoutChanged]);
        }
        self.announce_reading(revision);
        self.settle_layouts();
        self.take()
    }

    /// What this node must remember over a restart.
    pub fn persisted(&self) -> Persisted {
        Persisted {
            node: self.identity.node,
            incarnation: self.me().incarnation,
            cluster: self.cluster,
            members: self.members.values().map(|m| self.as_remembered(m)).collect(),
            layouts: self.layouts(),
            catalog: self.catalog.clone(),
        }
    }

    /// The member's entry as this node's disk has it. A node announces the layout from which it
    /// reads only when that is on its disk.
    fn as_remembered(&self, member: &Member) -> Member {
        let mut entry = member.clone();
        if entry.node == self.identity.node {
            entry.layout_read = self.history.read();
        }
        entry
    }

    /// The revision that `persisted()` describes, for `on_persisted`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether this node is the first in its own list of seeds, or has none.
    pub fn is_first_seed(&self) -> bool {
        let first = self.identity.seeds.first();
        first.is_none_or(|first| *first == self.identity.address)
    }

    /// The cluster, once this node is in one that it will remember.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.birth.is_durable())
    }

    /// Whether this node founded its cluster since it started.
    pub fn has_founded(&self) -> bool {
        self.birth.has_founded
    }

    /// Which nodes should hold which partitions, by the latest decision; none until this node is in
    /// a cluster.
    pub fn layout(&self) -> Option<&Layout> {
        self.history.newest().map(|placed| &placed.layout)
    }

    /// All layouts at hand, ascending by version.
    fn layouts(&self) -> Vec<Layout> {
        let all = self.history.all();
        all.map(|placed| placed.layout.clone()).collect()
    }

    /// Tables and reconcilers.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Changes the catalog. The change spreads at once.
    pub fn change_catalog<R>(
        &mut self,
        change: impl FnOnce(&mut Catalog) -> R,
    ) -> (R, Vec<Gossip>) {
        let result = change(&mut self.catalog);
        self.catalog_may_have_changed();
        (result, self.take())
    }

    /// The members that do not know this format version. One that is down counts, too: when it
    /// comes back, it must be able to follow the catalog.
    pub fn older_than(&self, version: u32) -> impl Iterator<Item = &Member> {
        let members = self.members.values();
        members
            .filter(move |member| member.status != Status::Removed && member.wire_version < version)
    }

    /// Whether every member knows this format version.
    pub fn all_speak(&self, version: u32) -> bool {
        self.older_than(version).next().is_none()
    }

    /// Whether every member knows what the change uses.
    ///
    /// # Errors
    /// Names the members that have to be upgraded first.
    pub fn all_know(&self, change: &CatalogChange) -> Result<(), ChangeRefused> {
        // Earlier releases do not know all built-in modules, and would store values in their tables.
        let of_module = match change {
            CatalogChange::SetTable { definition, .. } => self.catalog().novelty_of(definition),
            _ => None,
        };
        let of_module = of_module.map(|what| (what.into(), super::catalog::SINCE_STRICT_TYPES));
        let needed = of_module.into_iter().chain(change.needed());
        let Some((what, since)) = needed.max_by_key(|(_, since)| *since) else {
            return Ok(());
        };
        let members = self.older_than(since);
        let nodes: Vec<Arc<str>> = members.map(|member| member.name.clone()).collect();
        if nodes.is_empty() {
            return Ok(());
        }
        Err(ChangeRefused::NodesTooOld { what, since, nodes })
    }

    /// All members by id, including this node and removed ones.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// One member's entry.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// The address of a member.
    pub fn address(&self, node: NodeId) -> Option<&Address> {
        self.members.get(&node).map(|member| &member.address)
    }

    /// This node's own entry.
    pub fn me(&self) -> &Member {
        &self.members[&self.identity.node]
    }

    /// Whether requests should go to the node. This node itself is always up, and a removed node
    /// never is.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.identity.node || (!self.is_removed(node) && self.detector.is_up(node))
    }

    /// Whether a part should ask another node instead of this one, see [`Detector::is_silent`].
    pub fn is_silent(&self, node: NodeId, now_ms: u64) -> bool {
        !self.is_up(node) || self.detector.is_silent(node, now_ms)
    }

    /// Whether the node was a member and has been removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.status == Status::Removed)
    }

    /// Whether this node takes part in gossip. A removed node does so for as long as it runs, to
    /// say that it was removed: other members may not have heard that before it was stopped.
    fn may_gossip(&self) -> bool {
        matches!(self.fatal, None | Some(Fault::Removed))
    }

    /// Whether this node may take part at all. An unfit node must not even return what it holds for
    /// others, because it does not belong to their cluster.
    pub fn is_fit(&self) -> bool {
        self.fatal.is_none()
    }

    /// The detector, which decides which members this node believes to be alive.
    pub fn detector(&self) -> &Detector {
        &self.detector
    }

    /// The detector, for probes and failed requests.
    pub fn detector_mut(&mut self) -> &mut Detector {
        &mut self.detector
    }

    /// For how long there has been no sign of life from any other member; none where there is no
    /// other member. After a start, before the first such sign, this is the longest time there is.
    pub fn silent_ms(&self, now_ms: u64) -> Option<u64> {
        self.others().next()?;
        if self.clocks.is_empty() {
            return Some(u64::MAX);
        }
        let last_ms = self.detector.last_sign_ms()?;
        Some(now_ms.saturating_sub(last_ms))
    }

    /// Tells the other members how closed this node is.
    pub fn set_posture(&mut self, posture: Posture) {
        let me = self.me_mut();
        if me.posture != posture {
            me.posture = posture;
            me.heartbeat += 1;
            self.gossip.hurry();
        }
    }

    /// The other members that are not removed.
    fn others(&self) -> impl Iterator<Item = &Member> {
        self.members
            .values()
            .filter(|member| member.node != self.identity.node && member.status != Status::Removed)
    }

    fn me_mut(&mut self) -> &mut Member {
        self.members
            .get_mut(&self.identity.node)
            .expect("this node is in its own list from the start")
    }

    /// Notes a change that other members must hear of soon, and that a restart must not lose.
    fn members_changed(&mut self) {
        self.revision += 1;
        self.placement.disturb();
        self.history.unsettle();
        self.gossip.hurry();
        self.out.push(Gossip::MembersChanged);
    }

    fn catalog_may_have_changed(&mut self) {
        let digest = CatalogDigest::of(&self.catalog);
        if digest != self.catalog_digest {
            self.catalog_digest = digest;
            self.revision += 1;
            self.gossip.hurry();
            self.out.push(Gossip::CatalogChanged);
        }
    }

    fn become_unfit(&mut self, fault: Fault) {
        self.fatal = Some(fault.clone());
        self.fault(fault);
    }

    fn fault(&mut self, fault: Fault) {
        if self.faults.len() < MAX_FAULTS && self.faults.insert(fault.clone()) {
            self.out.push(Gossip::Fault(fault));
        }
    }

    /// Takes the requests to the machine, with each kind of change named once.
    fn take(&mut self) -> Vec<Gossip> {
        let mut seen = [false; 4];
        let mut out = std::mem::take(&mut self.out);
        out.retain(|gossip| {
            let kind = match gossip {
                Gossip::MembersChanged => 0,
                Gossip::LayoutChanged => 1,
                Gossip::CatalogChanged => 2,
                Gossip::RenewIncarnation => 3,
                _ => return true,
            };
            !std::mem::replace(&mut seen[kind], true)
        });
        if self.revision > self.asked_revision {
            self.asked_revision = self.revision;
            // This comes before all messages, for shells that work in order.
            out.insert(0, Gossip::Persist { revision: self.revision });
        }
        out
    }
}
