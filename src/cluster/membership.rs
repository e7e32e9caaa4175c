//! Cluster membership: the member list, and the gossip that replicates cluster metadata.
//!
//! Guarantees:
//!
//! - A cluster is bootstrapped once, by the node that is first in its own seed list. All other
//!   nodes join it, in any start order.
//! - Two clusters never mix their state.
//! - The member list, layout and catalog converge on all nodes.
//! - A former member can rejoin without a seed, and a node that lost its own state recovers it from
//!   its peers.
//! - A crash does not remove a member.
//!
//! Limitations:
//!
//! - Metadata is only eventually consistent. The sides of a network partition may propose different
//!   layouts. The greater (version, digest) wins when it heals, and the following version includes
//!   the other side's changes.
//! - A member removed by an operator during a network partition cannot be distinguished from one
//!   that was dead.
//! - If the first seed is wiped and no other seed responds within the seed timeout, it bootstraps a
//!   second cluster, because that looks exactly like a first start. It abandons that cluster when
//!   the two meet.
//!
//! Submodules: `bootstrap` discovers or creates a cluster. `gossip` exchanges state (Dynamo,
//! section 4.8.1; push-pull as in Demers et al., *Epidemic algorithms*, PODC 1987), and `merge`
//! applies it. `placement` proposes layouts, and `history` selects those used for reads and writes.
//! `departure` decommissions and removes members, and `admission` checks whether a starting node
//! may join. The [`FailureDetector`] tracks which members are up.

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

/// Maximum number of configured seeds that a node contacts. One response is enough.
pub const MAX_SEEDS: usize = 32;
/// Maximum number of distinct faults reported. Later ones are ignored, because remote nodes can
/// trigger them and each uses memory.
pub const MAX_FAULTS: usize = 64;

/// The membership state that a node persists across restarts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Persisted {
    /// The node that wrote this record. Any other node must reject it.
    pub node: NodeId,
    pub incarnation: u64,
    pub cluster: Option<ClusterId>,
    /// All members, including this node.
    pub members: Vec<Member>,
    /// The retained layouts, in ascending version order.
    pub layouts: Vec<Layout>,
    pub catalog: Catalog,
}

impl Persisted {
    /// Marks this node as having lost data. It is then rebuilt like a wiped node, and its replicas
    /// do not count toward quorums until that finishes.
    pub fn lost_items(&mut self) {
        let node = self.node;
        let mine = self.members.iter_mut().filter(|member| member.node == node);
        for member in mine {
            member.layout_synced = 0;
            member.synced_tag = 0;
        }
    }
}

/// The catalog's digests in the legacy and the current format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CatalogDigest {
    /// The digest that nodes running 0.1 compare.
    whole: u64,
    parts: u64,
}

impl CatalogDigest {
    fn of(catalog: &Catalog) -> Self {
        CatalogDigest { whole: catalog.digest(), parts: catalog.whole_digest() }
    }
}

/// The `host:port` on which a node listens for peers and clients.
pub type Address = Arc<str>;

/// An effect that membership emits for the enclosing state machine to execute.
#[derive(Debug)]
pub enum Gossip {
    Send {
        to: NodeId,
        address: Address,
        message: GossipMessage,
    },
    /// Send a message to an address whose node id is unknown, such as a seed. Call `on_undelivered`
    /// if that fails.
    Contact {
        address: Address,
        message: GossipMessage,
    },
    /// Store `to_record()` durably, then call `on_persisted` with `revision`. Emitted at most once
    /// per call.
    Persist {
        revision: u64,
    },
    /// The newest layout, the read layout or the set of write layouts changed.
    LayoutChanged,
    CatalogChanged,
    MembersChanged,
    /// Peers have seen later activity from this node than it has on record. Its store must start a
    /// new incarnation before it allocates another dot.
    RenewIncarnation,
    /// Log a fault for the operator. Each distinct fault is reported once.
    Fault(Fault),
}

/// One node's membership state machine.
#[derive(Debug)]
pub struct Membership {
    identity: Identity,
    pace: Pace,
    cluster: Option<ClusterId>,
    birth: Birth,
    /// All members, including this node.
    members: BTreeMap<NodeId, Member>,
    history: History,
    /// Whether this process started with an empty data directory.
    came_empty: bool,
    /// Whether this node has reported itself ready for clients since it started.
    has_invited: bool,
    /// The first gossip round that announces this node's departure. Cleared once a member responds
    /// to that round or a later one.
    farewell: Option<u64>,
    catalog: Catalog,
    catalog_digest: CatalogDigest,
    detector: Detector,
    clocks: BTreeMap<NodeId, ClockFilter>,
    /// Each member's previous incarnation and the last heartbeat seen from it.
    lives_before: BTreeMap<NodeId, (u64, u64)>,
    gossip: gossip::Rounds,
    placement: placement::Quiet,
    /// Counts the changes that must be persisted. `requested_revision` is its value at the last
    /// `Persist` effect.
    revision: u64,
    asked_revision: u64,
    faults: BTreeSet<Fault>,
    /// The fault, if any, that prevents this node from serving.
    fatal: Option<Fault>,
    /// Number of times since startup that another node has claimed this node's identity.
    impostures: u32,
    out: Vec<Gossip>,
}

impl Membership {
    /// Creates the state of a starting node. `round_seed` is a random number. The runtime must
    /// store `to_record()` before the first tick; otherwise the next start could reuse this
    /// incarnation.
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

    /// Drives failure detection, bootstrap, layout proposals and gossip. Call every few tens of
    /// milliseconds. `now_ms` is the monotonic clock and `now_us` the wall clock.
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

    /// Handles a gossip message from a peer.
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

    /// Notifies the failure detector that a message of any kind arrived from `from`.
    pub fn on_heard(&mut self, from: NodeId, now_ms: u64) {
        if self.is_another(from) {
            self.detector.on_heard(from, now_ms);
        }
    }

    /// Returns whether `node` is another member that has not been removed.
    fn is_another(&self, node: NodeId) -> bool {
        let belongs = |member: &Member| member.status != Status::Removed;
        node != self.identity.node && self.members.get(&node).is_some_and(belongs)
    }

    /// Handles an undeliverable message. `round` is set if it was a gossip digest, and `to` is
    /// meaningless for `SendToAddress`. Do not call this for a full send queue, which is not a peer
    /// failure.
    pub fn on_undelivered(&mut self, to: NodeId, round: Option<u64>, now_ms: u64) {
        if round.is_some_and(|round| self.birth.on_unreachable(round)) {
            return;
        }
        self.on_disconnected(to, now_ms);
    }

    /// Reports a request timeout to the failure detector.
    pub fn on_timeout(&mut self, peer: NodeId, now_ms: u64) {
        if peer != self.identity.node && self.members.contains_key(&peer) {
            self.detector.on_timeout(peer, now_ms);
        }
    }

    /// Reports a broken connection to the failure detector.
    pub fn on_disconnected(&mut self, peer: NodeId, now_ms: u64) {
        if self.is_another(peer) {
            self.detector.on_failure(peer, now_ms);
        }
    }

    /// Handles the completion of the `Persist` effect for `revision`.
    pub fn on_persisted(&mut self, revision: u64, now_ms: u64) -> Vec<Gossip> {
        if self.birth.on_durable(revision, now_ms) {
            // Announce the new cluster to the waiting nodes on the next tick.
            self.gossip.hurry();
            self.gossip.greet_seeds();
            self.out.extend([Gossip::MembersChanged, Gossip::LayoutChanged]);
        }
        self.announce_reading(revision);
        self.settle_layouts();
        self.take()
    }

    /// Returns the state that must survive a restart.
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

    /// Returns a member's entry as it is persisted. The local entry includes the new read layout,
    /// which is gossiped only once it is durable.
    fn as_remembered(&self, member: &Member) -> Member {
        let mut entry = member.clone();
        if entry.node == self.identity.node {
            entry.layout_read = self.history.read();
        }
        entry
    }

    /// Returns the revision of the state in `to_record()`, to pass to `on_persisted`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether this node is first in its own seed list, or the list is empty.
    pub fn is_first_seed(&self) -> bool {
        let first = self.identity.seeds.first();
        first.is_none_or(|first| *first == self.identity.address)
    }

    /// Returns the cluster id, or `None` until this node has joined a cluster or durably
    /// bootstrapped one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.birth.is_durable())
    }

    /// Returns whether this process bootstrapped its cluster.
    pub fn has_founded(&self) -> bool {
        self.birth.has_founded
    }

    /// Returns the newest layout, or `None` until this node is in a cluster.
    pub fn layout(&self) -> Option<&Layout> {
        self.history.newest().map(|placed| &placed.layout)
    }

    /// Returns the retained layouts in ascending version order.
    fn layouts(&self) -> Vec<Layout> {
        let all = self.history.all();
        all.map(|placed| placed.layout.clone()).collect()
    }

    /// Returns the local copy of the catalog.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Applies `change` to the catalog and schedules an immediate gossip round.
    pub fn change_catalog<R>(
        &mut self,
        change: impl FnOnce(&mut Catalog) -> R,
    ) -> (R, Vec<Gossip>) {
        let result = change(&mut self.catalog);
        self.catalog_may_have_changed();
        (result, self.take())
    }

    /// Returns the members that do not support format `version`. Members that are down are
    /// included, because they must be able to decode the catalog when they return.
    pub fn older_than(&self, version: u32) -> impl Iterator<Item = &Member> {
        let members = self.members.values();
        members
            .filter(move |member| member.status != Status::Removed && member.wire_version < version)
    }

    /// Returns whether every member supports format `version`.
    pub fn all_speak(&self, version: u32) -> bool {
        self.older_than(version).next().is_none()
    }

    /// Checks that every member supports the features that `change` uses.
    ///
    /// # Errors
    ///
    /// Returns an error that names the members to upgrade first.
    pub fn all_know(&self, change: &CatalogChange) -> Result<(), ChangeRefused> {
        // Earlier releases are missing some built-in modules, and would store plain values in
        // tables that use them.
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

    /// Returns all members in id order, including this node and removed members.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Returns a member's entry, or `None` if the node is unknown.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }

    /// Returns a member's address, or `None` if the node is unknown.
    pub fn address(&self, node: NodeId) -> Option<&Address> {
        self.members.get(&node).map(|member| &member.address)
    }

    /// Returns this node's own member entry.
    pub fn me(&self) -> &Member {
        &self.members[&self.identity.node]
    }

    /// Returns whether requests should be sent to `node`. The local node is always up, and a
    /// removed peer never is.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.identity.node || (!self.is_removed(node) && self.detector.is_up(node))
    }

    /// Returns whether callers should prefer another node over `node`; see
    /// [`FailureDetector::is_unresponsive`].
    pub fn is_silent(&self, node: NodeId, now_ms: u64) -> bool {
        !self.is_up(node) || self.detector.is_silent(node, now_ms)
    }

    /// Returns whether `node` is a former member that was removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.status == Status::Removed)
    }

    /// Returns whether this node may gossip. A removed node keeps gossiping while it runs, because
    /// some members may not have learned of its removal yet.
    fn may_gossip(&self) -> bool {
        matches!(self.fatal, None | Some(Fault::Removed))
    }

    /// Returns false after a fatal fault. The node then does not belong to the cluster, and must
    /// not serve even its stored data to peers.
    pub fn is_fit(&self) -> bool {
        self.fatal.is_none()
    }

    /// Returns the failure detector.
    pub fn detector(&self) -> &Detector {
        &self.detector
    }

    /// Returns the failure detector, for scheduling probes and reporting failures.
    pub fn detector_mut(&mut self) -> &mut Detector {
        &mut self.detector
    }

    /// Returns the time since any peer was last seen alive, or `None` if there are no peers.
    /// Returns `u64::MAX` until the first gossip response after startup.
    pub fn silent_ms(&self, now_ms: u64) -> Option<u64> {
        self.others().next()?;
        if self.clocks.is_empty() {
            return Some(u64::MAX);
        }
        let last_ms = self.detector.last_sign_ms()?;
        Some(now_ms.saturating_sub(last_ms))
    }

    /// Updates this node's security status and gossips it.
    pub fn set_posture(&mut self, posture: Posture) {
        let me = self.me_mut();
        if me.posture != posture {
            me.posture = posture;
            me.heartbeat += 1;
            self.gossip.hurry();
        }
    }

    /// Returns the other members, excluding removed ones.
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

    /// Schedules a member list change to be persisted and gossiped promptly.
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

    /// Drains the pending effects, deduplicating change notifications, and adds a `Persist` effect
    /// if needed.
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
            // Put `Persist` before all messages, for runtimes that execute effects in order.
            out.insert(0, Gossip::Persist { revision: self.revision });
        }
        out
    }
}
