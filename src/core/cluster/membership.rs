//! Cluster membership: the member list, and the gossip that replicates cluster metadata.
//!
//! Guarantees:
//!
//! - A cluster is bootstrapped once, by the node that is first in its own seed list. All other
//!   nodes join it, in any start order.
//! - Two clusters never merge, or mix their state.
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
//! - Only seeds are asked for an existing cluster. A wiped first seed bootstraps a second one if all
//!   other seeds are wiped too, or if they are down and `require_all_seeds` is off.
//!
//! Submodules: `bootstrap` discovers or creates a cluster. `gossip` exchanges state (Dynamo,
//! section 4.8.1; push-pull as in Demers et al., *Epidemic algorithms*, PODC 1987), and `merge`
//! applies it. `placement` proposes layouts, and `history` selects those used for reads and writes.
//! `data_sync` tracks the data that catalog changes oblige this node to fetch.
//! `departure` decommissions and removes members, and `admission` checks whether a starting node
//! may join. The [`FailureDetector`] tracks which members are up.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use crate::access::SecurityStatus;
use crate::catalog::Catalog;
use crate::detector::FailureDetector;
use crate::layout::Layout;

pub mod admission;
mod bootstrap;
mod clock;
mod data_sync;
mod departure;
mod fault;
mod gossip;
mod history;
pub mod lease;
mod member;
mod merge;
pub mod origin;
mod peer_reports;
mod placement;
mod proximity;
mod readiness;
pub mod startup;
#[cfg(test)]
mod tests;
mod upgrade;

pub use bootstrap::BootstrapOptions;
use bootstrap::BootstrapState;
use clock::ClockFilter;
pub use data_sync::SyncGoal;
use data_sync::{CatalogSource, DataSync};
pub use fault::{LeaveError, MembershipFault, NotReadyReason, RemoveError, StartupPhase};
pub use gossip::{DigestAck, GossipDelta, GossipDigest, GossipMessage, RequestedState};
use history::LayoutHistory;
pub use history::MAX_LAYOUTS;
pub use member::{
    DiskHealth, GossipTiming, HeartbeatState, MAX_MEMBERS, Member, MemberStatus, NodeIdentity,
    layout_fingerprint,
};

/// Maximum number of configured seeds that a node contacts. One response is enough.
pub const MAX_SEEDS: usize = 32;
/// Maximum number of distinct faults reported. Further faults are ignored, so that remote nodes
/// cannot exhaust memory by triggering faults.
pub const MAX_REPORTED_FAULTS: usize = 64;

/// The membership state that a node persists across restarts.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct MembershipRecord {
    /// The node that wrote this record. A node must reject a record with another node's id.
    pub node: NodeId,
    pub incarnation: u64,
    pub cluster: Option<ClusterId>,
    /// All members, including this node.
    pub members: Vec<Member>,
    /// The retained layouts, in ascending version order.
    pub layouts: Vec<Layout>,
    pub catalog: Catalog,
}

impl MembershipRecord {
    /// Marks this node as having lost data. It is then rebuilt like a wiped node, and its replicas
    /// do not count toward quorums until that finishes.
    pub fn mark_data_lost(&mut self) {
        let node = self.node;
        let own_entries = self.members.iter_mut().filter(|member| member.node == node);
        for member in own_entries {
            member.layout_synced = 0;
            member.synced_fingerprint = 0;
        }
    }
}

/// The `host:port` on which a node listens for peers and clients.
pub type Address = Arc<str>;

/// An effect that membership emits for the enclosing state machine to execute.
#[derive(Debug)]
pub enum MembershipEffect {
    Send {
        to: NodeId,
        address: Address,
        message: GossipMessage,
    },
    /// Send a message to an address whose node id is unknown, such as a seed. Call `on_undelivered`
    /// if that fails.
    SendToAddress {
        address: Address,
        message: GossipMessage,
    },
    /// Asks the runtime to store `to_record()` durably and then call `on_persisted` with
    /// `revision`. Appears at most once in each batch of effects.
    Persist {
        revision: u64,
    },
    /// Emitted when any of these changes: the newest partition layout, the layout used for reads,
    /// or the set of layouts that writes must reach.
    LayoutChanged,
    CatalogChanged,
    MembersChanged,
    /// Emitted when peers have seen more recent activity from this node than its own disk records.
    /// The store must start a new incarnation before the next write, so that no version vector
    /// counter is reused.
    RenewIncarnation,
    /// Log a fault for the operator. Each distinct fault is reported once.
    Fault(MembershipFault),
}

/// One node's membership state machine.
#[derive(Debug)]
pub struct Membership {
    identity: NodeIdentity,
    timing: GossipTiming,
    cluster: Option<ClusterId>,
    origin: Option<origin::ClusterOrigin>,
    bootstrap: BootstrapState,
    /// All members, including this node.
    members: BTreeMap<NodeId, Member>,
    layout_history: LayoutHistory,
    /// Whether this process started with an empty data directory.
    started_with_empty_data_dir: bool,
    /// Whether this node has reported itself ready for clients since it started.
    has_been_ready: bool,
    /// The first gossip round that announces this node's departure. Cleared once a member responds
    /// to that round or a later one.
    leave_announcement_round: Option<u64>,
    /// The revision that must be durable before this node stops leaving.
    cancel_leave_after_revision: Option<u64>,
    catalog: Catalog,
    catalog_digest: u64,
    data_sync: DataSync,
    detector: FailureDetector,
    peer_clocks: BTreeMap<NodeId, ClockFilter>,
    /// For each member that restarted: the previous incarnation number and that incarnation's last
    /// known heartbeat.
    previous_incarnations: BTreeMap<NodeId, (u64, u64)>,
    gossip: gossip::GossipSchedule,
    proposal_debouncer: placement::ProposalDebouncer,
    /// Counts the membership changes that must be persisted. `persist_requested_revision` holds
    /// this counter's value at the last `Persist` effect.
    revision: u64,
    persist_requested_revision: u64,
    reported_faults: BTreeSet<MembershipFault>,
    /// The fault, if any, that prevents this node from serving.
    fatal_fault: Option<MembershipFault>,
    /// Why this node has not joined the cluster that a seed has described.
    join_blocker: Option<MembershipFault>,
    /// Number of times since startup that another node has claimed this node's identity.
    identity_conflicts: u32,
    effects: Vec<MembershipEffect>,
}

impl Membership {
    /// Creates the state of a starting node. `round_seed` is a random number. The runtime must
    /// store `to_record()` before the first tick; otherwise the next start could reuse this
    /// incarnation.
    pub fn new(
        identity: NodeIdentity,
        timing: GossipTiming,
        persisted_record: Option<MembershipRecord>,
        round_seed: u64,
    ) -> Self {
        let node = identity.node;
        let is_foreign_record = persisted_record.as_ref().is_some_and(|record| record.node != node);
        let record = persisted_record.filter(|_| !is_foreign_record);
        let incarnation = record.as_ref().map_or(1, |record| record.incarnation + 1);
        let (cluster, entries, layouts, mut catalog) = match record {
            Some(record) => (record.cluster, record.members, record.layouts, record.catalog),
            None => (None, Vec::new(), Vec::new(), Catalog::default()),
        };
        // The admission check has found no running member that this would cut off.
        catalog.require_format_version(crate::format::OLDEST_PEER);
        let mut members: BTreeMap<NodeId, Member> =
            entries.into_iter().map(|member| (member.node, member)).collect();
        let previous_entry = members.remove(&node);
        let read_layout_version = previous_entry.as_ref().map_or(0, |entry| entry.layout_read);
        let layout_history = LayoutHistory::from_persisted(layouts, read_layout_version);
        let newest_layout_version = layout_history.newest().map_or(0, |entry| entry.id.0);
        let local_member = Member::at_startup(
            &identity,
            incarnation,
            newest_layout_version,
            previous_entry.as_ref(),
        );
        let is_removed = local_member.status == MemberStatus::Removed;
        members.insert(node, local_member);
        let catalog_digest = catalog.root_digest();
        let mut membership = Membership {
            origin: None,
            bootstrap: BootstrapState::new(&identity),
            detector: FailureDetector::new(timing.gossip_interval_ms),
            gossip: gossip::GossipSchedule::new(round_seed),
            identity,
            timing,
            started_with_empty_data_dir: cluster.is_none(),
            has_been_ready: false,
            cluster,
            members,
            layout_history,
            leave_announcement_round: None,
            cancel_leave_after_revision: None,
            data_sync: DataSync::new(&catalog),
            catalog,
            catalog_digest,
            peer_clocks: BTreeMap::new(),
            previous_incarnations: BTreeMap::new(),
            proposal_debouncer: placement::ProposalDebouncer::default(),
            revision: 1,
            persist_requested_revision: 1,
            reported_faults: BTreeSet::new(),
            fatal_fault: None,
            join_blocker: None,
            identity_conflicts: 0,
            effects: Vec::new(),
        };
        if is_foreign_record {
            membership.set_fatal_fault(MembershipFault::ForeignDataDir);
        } else if is_removed {
            membership.set_fatal_fault(MembershipFault::Removed);
        }
        membership.advance_layouts();
        membership
    }

    /// Drives failure detection, bootstrap, layout proposals and gossip. Call every few tens of
    /// milliseconds. `now_ms` is the monotonic clock and `now_us` the wall clock.
    pub fn tick(
        &mut self,
        now_ms: u64,
        now_us: u64,
        rng: &mut dyn FnMut() -> u64,
    ) -> Vec<MembershipEffect> {
        if self.may_gossip() {
            self.detector.tick(now_ms);
            self.unconfirm_failed_peers();
            self.detect_local_pause(now_ms);
            if self.cluster.is_none() {
                self.discover_cluster(now_ms, now_us, rng);
            } else if self.bootstrap.is_durable() {
                self.propose_layout_if_due(now_ms);
                self.advance_changes_of_n();
                self.complete_upgrade();
                self.run_gossip_round(now_ms, now_us, rng);
            } else {
                self.retry_persist(now_ms);
            }
            self.advance_layouts();
        }
        self.record_readiness(now_ms);
        self.take_effects()
    }

    /// Handles a gossip message from a peer.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: GossipMessage,
        now_ms: u64,
        now_us: u64,
    ) -> Vec<MembershipEffect> {
        if self.may_gossip() {
            match message {
                GossipMessage::Digest(digest) => self.on_digest(from, *digest, now_ms, now_us),
                GossipMessage::Delta(delta) => self.on_delta(from, *delta, now_ms, now_us),
            }
            self.advance_layouts();
        }
        self.take_effects()
    }

    /// Notifies the failure detector that a message of any kind arrived from `from`.
    pub fn on_message_from(&mut self, from: NodeId, now_ms: u64) {
        if self.is_peer(from) {
            self.detector.on_message_from(from, now_ms);
        }
    }

    /// Returns whether `node` is another member that has not been removed.
    fn is_peer(&self, node: NodeId) -> bool {
        let is_member = |member: &Member| member.status != MemberStatus::Removed;
        node != self.identity.node && self.members.get(&node).is_some_and(is_member)
    }

    /// Reports an undeliverable message to seed discovery or to the failure detector. `round` is
    /// the gossip round if the message was a digest. Do not call this for a full send queue, which
    /// is not a peer failure.
    pub fn on_undelivered(&mut self, to: NodeId, round: Option<u64>, now_ms: u64) {
        if round.is_some_and(|round| self.bootstrap.on_unreachable(round)) {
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
        if self.is_peer(peer) {
            self.detector.on_failure(peer, now_ms);
        }
    }

    /// Handles the completion of the `Persist` effect for `revision`.
    pub fn on_persisted(&mut self, revision: u64, now_ms: u64) -> Vec<MembershipEffect> {
        if self.bootstrap.on_durable(revision, now_ms) {
            // Announce the new cluster to the waiting nodes on the next tick.
            self.gossip.schedule_urgent_round();
            self.gossip.contact_all_seeds();
            self.effects
                .extend([MembershipEffect::MembersChanged, MembershipEffect::LayoutChanged]);
        }
        self.finish_cancelled_leave(revision);
        self.announce_read_layout(revision);
        self.advance_layouts();
        self.take_effects()
    }

    /// Returns the state that must survive a restart.
    pub fn to_record(&self) -> MembershipRecord {
        MembershipRecord {
            node: self.identity.node,
            incarnation: self.persisted_entry(self.local_member()).incarnation,
            cluster: self.cluster,
            members: self.members.values().map(|member| self.persisted_entry(member)).collect(),
            layouts: self.layouts(),
            catalog: self.catalog.clone(),
        }
    }

    /// Returns a copy of a member's entry for persisting. For this node, the copy records the
    /// version of the partition layout used for reads, which must be durable before it is gossiped.
    fn persisted_entry(&self, member: &Member) -> Member {
        let mut entry = member.clone();
        if entry.node == self.identity.node {
            entry.layout_read = self.layout_history.read_version();
            if !self.late_tables().is_empty() {
                // The record does not say which tables are late, so a restart must distrust all.
                entry.layout_synced = 0;
            }
            if self.cancel_leave_after_revision.is_some() {
                entry.cancel_leave();
            }
        }
        entry
    }

    /// Returns the revision of the state in `to_record()`, to pass to `on_persisted`.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns whether this node is first in its own seed list, or the list is empty.
    pub fn is_first_seed(&self) -> bool {
        let first_seed = self.identity.seeds.first();
        first_seed.is_none_or(|first_seed| *first_seed == self.identity.address)
    }

    /// Returns the cluster id, or `None` until this node has joined a cluster or durably
    /// bootstrapped one.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.bootstrap.is_durable())
    }

    /// Returns whether this process bootstrapped its cluster.
    pub fn has_bootstrapped(&self) -> bool {
        self.bootstrap.has_bootstrapped
    }

    /// Returns the newest layout, or `None` until this node is in a cluster.
    pub fn layout(&self) -> Option<&Layout> {
        self.layout_history.newest().map(|entry| &entry.layout)
    }

    /// Returns the retained layouts in ascending version order.
    fn layouts(&self) -> Vec<Layout> {
        let entries = self.layout_history.iter();
        entries.map(|entry| entry.layout.clone()).collect()
    }

    /// Returns the local copy of the catalog.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Applies `change` to the catalog and schedules an immediate gossip round.
    pub fn change_catalog<R>(
        &mut self,
        change: impl FnOnce(&mut Catalog) -> R,
    ) -> (R, Vec<MembershipEffect>) {
        let result = change(&mut self.catalog);
        self.stage_changes_of_n();
        self.on_catalog_updated(CatalogSource::Operator);
        (result, self.take_effects())
    }

    /// Merges a catalog change that a peer is publishing.
    pub fn merge_catalog(&mut self, update: &Catalog) -> Vec<MembershipEffect> {
        self.catalog.merge(update);
        self.on_catalog_updated(CatalogSource::Operator);
        self.take_effects()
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
    pub fn local_member(&self) -> &Member {
        &self.members[&self.identity.node]
    }

    /// Returns whether requests should be sent to `node`. The local node is always up, and a
    /// removed peer never is.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.identity.node || (!self.is_removed(node) && self.detector.is_up(node))
    }

    /// Returns whether callers should prefer another node over `node`; see
    /// [`FailureDetector::is_unresponsive`].
    pub fn is_unresponsive(&self, node: NodeId, now_ms: u64) -> bool {
        !self.is_up(node) || self.detector.is_unresponsive(node, now_ms)
    }

    /// Returns whether `node` is a former member that was removed.
    pub fn is_removed(&self, node: NodeId) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.status == MemberStatus::Removed)
    }

    /// Returns whether this node may gossip. A removed node keeps gossiping while it runs, because
    /// some members may not have learned of its removal yet.
    fn may_gossip(&self) -> bool {
        matches!(self.fatal_fault, None | Some(MembershipFault::Removed))
    }

    /// Returns false after a fatal fault. The node then does not belong to the cluster, and must
    /// not serve even its stored data to peers.
    pub fn can_participate(&self) -> bool {
        self.fatal_fault.is_none()
    }

    /// Returns the failure detector.
    pub fn detector(&self) -> &FailureDetector {
        &self.detector
    }

    /// Returns the failure detector, for scheduling probes and reporting failures.
    pub fn detector_mut(&mut self) -> &mut FailureDetector {
        &mut self.detector
    }

    /// Returns the time since any peer was last seen alive, or `None` if there are no peers.
    /// Returns `u64::MAX` until the first gossip response after startup.
    pub fn isolated_for_ms(&self, now_ms: u64) -> Option<u64> {
        self.peers().next()?;
        if self.peer_clocks.is_empty() {
            return Some(u64::MAX);
        }
        let last_peer_seen_ms = self.detector.last_seen_any_ms()?;
        Some(now_ms.saturating_sub(last_peer_seen_ms))
    }

    /// Updates this node's security status and gossips it.
    pub fn set_security_status(&mut self, security_status: SecurityStatus) {
        let local_member = self.local_member_mut();
        if local_member.security_status != security_status {
            local_member.security_status = security_status;
            local_member.heartbeat += 1;
            self.gossip.schedule_urgent_round();
        }
    }

    /// Sets the number of partitions whose repair keeps failing on this node. The next heartbeat
    /// carries it to the peers.
    pub fn set_failing_repairs(&mut self, partition_count: u32) {
        self.local_member_mut().failing_repairs = partition_count;
    }

    /// Sets whether this node holds hints. The next heartbeat reports it.
    pub fn set_has_hints(&mut self, has_hints: bool) {
        self.local_member_mut().has_hints = has_hints;
    }

    /// Updates the state of this node's disk, and gossips a change.
    pub fn set_disk_health(&mut self, health: DiskHealth) {
        let local_member = self.local_member_mut();
        if local_member.disk != health {
            local_member.disk = health;
            local_member.heartbeat += 1;
            self.gossip.schedule_urgent_round();
        }
    }

    /// Returns the gossiped state of a member's disk.
    pub fn disk_health(&self, node: NodeId) -> DiskHealth {
        self.members.get(&node).map_or(DiskHealth::Fine, |member| member.disk)
    }

    /// Returns the other members, excluding removed ones.
    fn peers(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|member| {
            member.node != self.identity.node && member.status != MemberStatus::Removed
        })
    }

    fn local_member_mut(&mut self) -> &mut Member {
        self.members
            .get_mut(&self.identity.node)
            .expect("this node is in its own list from the start")
    }

    /// Schedules a member list change to be persisted and gossiped promptly.
    fn on_members_changed(&mut self) {
        self.revision += 1;
        self.proposal_debouncer.on_members_changed();
        self.layout_history.mark_dirty();
        self.gossip.schedule_urgent_round();
        self.effects.push(MembershipEffect::MembersChanged);
    }

    /// Schedules the catalog to be persisted and gossiped, if it has changed.
    fn on_catalog_updated(&mut self, source: CatalogSource) {
        let digest = self.catalog.root_digest();
        if digest != self.catalog_digest {
            self.catalog_digest = digest;
            self.find_late_tables(source);
            self.revision += 1;
            self.gossip.schedule_urgent_round();
            self.effects.push(MembershipEffect::CatalogChanged);
        }
    }

    fn set_fatal_fault(&mut self, fault: MembershipFault) {
        self.fatal_fault = Some(fault.clone());
        self.report_fault(fault);
    }

    fn report_fault(&mut self, fault: MembershipFault) {
        if self.reported_faults.len() < MAX_REPORTED_FAULTS
            && self.reported_faults.insert(fault.clone())
        {
            self.effects.push(MembershipEffect::Fault(fault));
        }
    }

    /// Drains the pending effects, deduplicating change notifications, and adds a `Persist` effect
    /// if needed.
    fn take_effects(&mut self) -> Vec<MembershipEffect> {
        let mut seen_kinds = [false; 4];
        let mut effects = std::mem::take(&mut self.effects);
        effects.retain(|effect| {
            let kind = match effect {
                MembershipEffect::MembersChanged => 0,
                MembershipEffect::LayoutChanged => 1,
                MembershipEffect::CatalogChanged => 2,
                MembershipEffect::RenewIncarnation => 3,
                _ => return true,
            };
            !std::mem::replace(&mut seen_kinds[kind], true)
        });
        if self.revision > self.persist_requested_revision {
            self.persist_requested_revision = self.revision;
            // Put `Persist` before all messages, for runtimes that execute effects in order.
            effects.insert(0, MembershipEffect::Persist { revision: self.revision });
        }
        effects
    }
}
