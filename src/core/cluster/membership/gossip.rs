//! The gossip protocol: messages, peer selection and message handling.
//!
//! An exchange has up to four messages:
//!
//! ```text
//! a ── Digest: member heartbeats, layout digest, catalog digest ─────────────▶ b
//! a ◀─ Delta: state a is missing; b's requests; b's catalog entry digests ──── b
//! a ── Delta: state b requested; differing catalog entries; a's requests ────▶ b
//! a ◀─ Delta: the catalog entries that a requested ─────────────────────────── b
//! ```
//!
//! The last two are sent only if needed. Catalogs are compared entry by entry, like members, except
//! that 0.1 nodes send the full catalog. A joining node receives the full catalog in the second
//! message, so it is never a member without one.
//!
//! Guarantees: merging is commutative, associative and idempotent, so message loss, duplication and
//! reordering only delay convergence. Two nodes in sync exchange just two messages, of about 45
//! bytes per member. A regular round goes to one random live peer; a change is pushed to three
//! immediately, and each of them forwards it. State from another cluster is never merged.

use std::collections::{BTreeMap, BTreeSet};

use kinfold_causality::cluster_clock;
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_causality::time::Now;
use serde::{Deserialize, Serialize};

use super::origin::ClusterOrigin;
use super::{
    Address, CatalogSource, HeartbeatState, MAX_LAYOUTS, MAX_MEMBERS, Member, Membership,
    MembershipEffect, MembershipFault,
};
use crate::catalog::{Catalog, EntryDigest};
use crate::layout::Layout;
use crate::planted_bugs::{PlantedBug, is_planted};

/// Number of peers to which a metadata change is pushed immediately. With a fanout of three, a
/// change reaches a thousand nodes in about seven hops.
const FANOUT: usize = 3;
/// On average, one in this many gossip rounds also contacts a seed that is not a live member, so
/// that the sides of a network partition find each other again.
const ROUNDS_PER_SEED_CONTACT: u64 = 8;
/// A restarted or paused node resumes serving after this many unanswered gossip rounds, so that it
/// accepts writes even if all peers are down.
const MAX_CATCH_UP_ROUNDS: u32 = 3;
/// A gap between ticks counts as a process pause if it exceeds this many gossip intervals and
/// `MIN_PAUSE_THRESHOLD_MS`.
const PAUSE_THRESHOLD_ROUNDS: u64 = 5;
/// Minimum gap between ticks that counts as a process pause. Matters when the gossip interval is
/// short.
const MIN_PAUSE_THRESHOLD_MS: u64 = 1_000;
/// The [`GossipDigest::legacy_catalog_digest`] to which a peer of 0.8 responds with its full catalog.
const FULL_CATALOG_REQUEST: u64 = u64::MAX;

/// A message of the gossip protocol.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum GossipMessage {
    Digest(Box<GossipDigest>),
    Delta(Box<GossipDelta>),
}

/// Opens a gossip exchange by summarizing the sender's state. A node without a cluster also sends
/// it to poll its seeds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GossipDigest {
    /// The sender's round number, echoed in the response.
    pub round: u64,
    /// The sender's cluster, or `None` if it is still discovering one.
    pub cluster: Option<ClusterId>,
    /// The sender's advertised address.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// Whether the sender would bootstrap a cluster if no seed has one.
    pub may_bootstrap: bool,
    /// The heartbeat state of all members, in id order.
    pub members: Vec<HeartbeatState>,
    /// Version and digest of the sender's newest layout, or (0, 0) if it has none.
    pub layout: (u64, u128),
    /// [`FULL_CATALOG_REQUEST`] from a joining node, and otherwise 0. Only release 0.8 reads it.
    pub legacy_catalog_digest: u64,
    /// The catalog's root digest, or `None` from a joining node, which needs the full catalog.
    pub catalog_digest: Option<u64>,
}

/// Sent in response to a gossip digest or to another delta, with the state that the receiver is
/// missing.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct GossipDelta {
    /// The sender's cluster, or `None` if it has none yet.
    pub cluster: Option<ClusterId>,
    /// The sender's advertised address.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// Whether the sender would bootstrap a cluster if no seed has one.
    pub may_bootstrap: bool,
    /// The digest that this delta responds to. `None` in the later messages of an exchange.
    pub in_reply_to: Option<DigestAck>,
    /// Full entries of members that the receiver does not know, or knows only in an older
    /// incarnation.
    pub members: Vec<Member>,
    /// Heartbeat states that are newer than the receiver's copies, for members that the receiver
    /// already knows.
    pub heartbeats: Vec<HeartbeatState>,
    /// The sender's retained layouts in ascending order, if the receiver does not have the newest.
    /// At most `MAX_LAYOUTS`.
    pub layouts: Vec<Layout>,
    /// The catalog entries that the receiver needs, or the full catalog if it is joining.
    pub catalog: Option<Catalog>,
    /// The state that the sender requests in return.
    pub requested: RequestedState,
    /// Per-entry digests of the sender's catalog, sent if the two catalogs differ. The receiver
    /// uses the digests to decide which entries to send and request.
    pub entry_digests: Option<Vec<EntryDigest>>,
    /// How the sender's cluster was bootstrapped, if the sender knows.
    pub origin: Option<ClusterOrigin>,
}

/// Identifies the gossip digest that a delta responds to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DigestAck {
    pub round: u64,
    /// The digest's `wall_us`, echoed for estimating the clock offset.
    pub wall_us: u64,
}

/// The state that one side of a gossip exchange requests from the other.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RequestedState {
    pub members: Vec<NodeId>,
    pub layouts: bool,
    /// Unused. The field remains because the encoding is positional.
    pub full_catalog: bool,
    /// Ids of the requested catalog entries.
    pub catalog_entries: BTreeSet<u64>,
}

impl RequestedState {
    fn is_empty(&self) -> bool {
        self.members.is_empty() && !self.layouts && self.catalog_entries.is_empty()
    }
}

/// Schedules gossip rounds and tracks whether this node has caught up with the cluster state.
#[derive(Debug)]
pub(super) struct GossipSchedule {
    first_round: u64,
    next_round: u64,
    next_round_at_ms: u64,
    next_urgent_round_at_ms: u64,
    has_urgent_change: bool,
    contact_all_seeds: bool,
    is_caught_up: bool,
    /// Whether a peer has sent a newer entry of this node than its own record had.
    has_outdated_record: bool,
    /// Whether this node will be caught up with the cluster as soon as the catalog entries that it
    /// requested arrive.
    awaits_catalog_entries: bool,
    catch_up_rounds: u32,
    last_tick_ms: Option<u64>,
}

impl GossipSchedule {
    /// Creates a schedule whose round numbers start at a random value, so that responses to a
    /// previous incarnation are not mistaken for current ones.
    pub(super) fn new(round_seed: u64) -> Self {
        // Start in the lower half of the range, so that round numbers never overflow.
        let first_round = round_seed >> 1;
        GossipSchedule {
            first_round,
            next_round: first_round,
            next_round_at_ms: 0,
            next_urgent_round_at_ms: 0,
            has_urgent_change: true,
            contact_all_seeds: true,
            is_caught_up: false,
            has_outdated_record: false,
            awaits_catalog_entries: false,
            catch_up_rounds: 0,
            last_tick_ms: None,
        }
    }

    /// Schedules an early gossip round to spread a change.
    pub(super) fn schedule_urgent_round(&mut self) {
        self.has_urgent_change = true;
    }

    /// Makes the next gossip round also contact all seeds.
    pub(super) fn contact_all_seeds(&mut self) {
        self.contact_all_seeds = true;
    }

    pub(super) fn mark_caught_up(&mut self) {
        self.is_caught_up = true;
        self.catch_up_rounds = 0;
    }

    /// Makes this node wait for a gossip response again, because its record has proved outdated.
    pub(super) fn mark_record_outdated(&mut self) {
        (self.has_outdated_record, self.is_caught_up, self.catch_up_rounds) = (true, false, 0);
    }

    pub(super) fn has_outdated_record(&self) -> bool {
        self.has_outdated_record
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    /// Returns the next round's number without allocating it.
    pub(super) fn peek_next_round(&self) -> u64 {
        self.next_round
    }

    fn allocate_round(&mut self) -> u64 {
        self.next_round += 1;
        self.next_round - 1
    }

    fn is_own_round(&self, round: u64) -> bool {
        (self.first_round..self.next_round).contains(&round)
    }
}

impl Membership {
    /// Starts a regular or expedited gossip round if one is due.
    pub(super) fn run_gossip_round(
        &mut self,
        now_ms: u64,
        now_us: u64,
        rng: &mut dyn FnMut() -> u64,
    ) {
        let is_regular_round_due = now_ms >= self.gossip.next_round_at_ms;
        let is_urgent_round_due = now_ms >= self.gossip.next_urgent_round_at_ms
            && (self.gossip.has_urgent_change || self.peers_to_confirm().next().is_some());
        if !is_regular_round_due && !is_urgent_round_due {
            return;
        }
        let is_caught_up = self.gossip.is_caught_up;
        let mut peers =
            self.sample_peers(if is_urgent_round_due || !is_caught_up { FANOUT } else { 1 }, rng);
        for peer in self.peers_to_confirm().take(FANOUT) {
            if !peers.iter().any(|(node, _)| *node == peer.node) {
                peers.push((peer.node, peer.address.clone()));
            }
        }
        if is_regular_round_due {
            // Add up to 1/8 interval of jitter, so that nodes that started together do not stay
            // synchronized.
            let jitter_ms = rng() % (self.timing.gossip_interval_ms / 8).max(1);
            self.gossip.next_round_at_ms = now_ms + self.timing.gossip_interval_ms + jitter_ms;
            self.local_member_mut().heartbeat += 1;
            if self.layout_history.awaits_persist() {
                // Request persistence again, in case the store write failed.
                self.persist_requested_revision = 0;
            }
            if !is_caught_up {
                self.gossip.catch_up_rounds += 1;
                if self.gossip.catch_up_rounds > MAX_CATCH_UP_ROUNDS {
                    self.gossip.mark_caught_up();
                }
            }
        }
        self.gossip.has_urgent_change = false;
        self.gossip.next_urgent_round_at_ms = now_ms + self.timing.urgent_interval_ms;
        for (to, address) in &peers {
            let message = GossipMessage::Digest(Box::new(self.build_digest(now_us)));
            self.effects.push(MembershipEffect::Send {
                to: *to,
                address: address.clone(),
                message,
            });
        }
        let contact_all = std::mem::take(&mut self.gossip.contact_all_seeds);
        let contact_one_seed = is_regular_round_due
            && (peers.is_empty() || rng().is_multiple_of(ROUNDS_PER_SEED_CONTACT));
        if contact_all || contact_one_seed {
            self.contact_seeds(contact_all, now_us, rng);
        }
    }

    /// Returns the live peers with which this node must compare catalogs before it can be synced,
    /// or can advance a change of `n`.
    fn peers_to_confirm(&self) -> impl Iterator<Item = &Member> {
        let is_waiting = self.version_to_sync().is_some() || self.is_n_changing();
        let peers = is_waiting.then(|| self.unconfirmed_peers());
        peers.into_iter().flatten().filter(|peer| self.is_up(peer.node))
    }

    /// Picks up to `count` random live peers, or random peers of any state if none is up.
    fn sample_peers(&self, count: usize, rng: &mut dyn FnMut() -> u64) -> Vec<(NodeId, Address)> {
        let all_peers = || self.peers().map(|member| (member.node, member.address.clone()));
        let mut peers: Vec<(NodeId, Address)> =
            all_peers().filter(|(node, _)| self.detector.is_up(*node)).collect();
        if peers.is_empty() {
            peers = all_peers().collect();
        }
        let count = count.min(peers.len());
        for index in 0..count {
            let unpicked_count = (peers.len() - index) as u64;
            peers.swap(index, index + (rng() % unpicked_count) as usize);
        }
        peers.truncate(count);
        peers
    }

    /// Sends a gossip digest to the nodes waiting to join, and to the seeds that are not live
    /// members: all such seeds if `contact_all` is set, otherwise one at random.
    fn contact_seeds(&mut self, contact_all: bool, now_us: u64, rng: &mut dyn FnMut() -> u64) {
        let is_live_member = |address: &Address| {
            self.peers()
                .any(|member| member.address == *address && self.detector.is_up(member.node))
        };
        let mut seeds: Vec<Address> = self
            .bootstrap
            .seed_addresses()
            .filter(|address| !is_live_member(address))
            .cloned()
            .collect();
        if !contact_all && !seeds.is_empty() {
            let index = (rng() % seeds.len() as u64) as usize;
            seeds = vec![seeds.swap_remove(index)];
        }
        for address in seeds {
            let message = GossipMessage::Digest(Box::new(self.build_digest(now_us)));
            self.effects.push(MembershipEffect::SendToAddress { address, message });
        }
        for (to, address) in self.bootstrap.take_waiting_nodes() {
            let message = GossipMessage::Digest(Box::new(self.build_digest(now_us)));
            self.effects.push(MembershipEffect::Send { to, address, message });
        }
    }

    /// Marks this node as not caught up if its process was paused. On the first tick, registers the
    /// persisted members with the failure detector instead.
    pub(super) fn detect_local_pause(&mut self, now_ms: u64) {
        let Some(last_tick_ms) = self.gossip.last_tick_ms.replace(now_ms) else {
            let persisted_peers: Vec<NodeId> = self.peers().map(|member| member.node).collect();
            persisted_peers.into_iter().for_each(|node| self.detector.add_peer(node, now_ms));
            return;
        };
        let tick_gap_ms = now_ms.saturating_sub(last_tick_ms);
        if tick_gap_ms
            > MIN_PAUSE_THRESHOLD_MS.max(PAUSE_THRESHOLD_ROUNDS * self.timing.gossip_interval_ms)
        {
            self.gossip.is_caught_up = false;
            self.gossip.catch_up_rounds = 0;
            self.gossip.schedule_urgent_round();
        }
    }

    fn newest_layout_id(&self) -> (u64, u128) {
        self.layout_history.newest().map_or((0, 0), |entry| entry.id)
    }

    /// Builds a digest of this node's state with a new round number.
    pub(super) fn build_digest(&mut self, now_us: u64) -> GossipDigest {
        let round = self.gossip.allocate_round();
        let (legacy_catalog_digest, catalog_digest) =
            if self.cluster.is_none() && !is_planted(PlantedBug::RebuildIgnoresLateTables) {
                (FULL_CATALOG_REQUEST, None)
            } else {
                (0, Some(self.catalog_digest))
            };
        GossipDigest {
            round,
            cluster: self.cluster(),
            address: self.identity.address.clone(),
            wall_us: now_us,
            may_bootstrap: self.bootstrap.may_bootstrap(),
            members: self.members.values().map(Member::heartbeat_state).collect(),
            layout: self.newest_layout_id(),
            legacy_catalog_digest,
            catalog_digest,
        }
    }

    pub(super) fn on_digest(
        &mut self,
        from: NodeId,
        digest: GossipDigest,
        now_ms: u64,
        now_us: u64,
    ) {
        if from == self.identity.node {
            self.on_digest_with_own_id(digest);
            return;
        }
        if !self.bootstrap.is_durable() {
            // Ignore the digest until the newly bootstrapped cluster is durable: until then,
            // neither "no cluster" nor the cluster id is a safe response. The peer will retry.
            return;
        }
        match (self.cluster, digest.cluster) {
            (None, None) => {
                self.on_bootstrap_candidate(from, digest.may_bootstrap, now_ms);
                self.bootstrap.on_join_request(from, &digest.address);
                let delta = self.empty_delta(Some(&digest), now_us);
                self.send_delta(from, digest.address, delta);
            }
            (None, Some(_)) => {
                // The peer is in a cluster. Join only through a seed, or through a peer that
                // already lists this node as a member.
                self.bootstrap.poll_seeds_now();
                if digest.members.iter().any(|heartbeat| heartbeat.node == self.identity.node) {
                    let message = GossipMessage::Digest(Box::new(self.build_digest(now_us)));
                    self.effects.push(MembershipEffect::Send {
                        to: from,
                        address: digest.address,
                        message,
                    });
                }
            }
            (Some(local_cluster), Some(peer_cluster)) if local_cluster != peer_cluster => {
                self.report_fault(MembershipFault::ClusterIdMismatch {
                    address: digest.address.clone(),
                    peer_cluster,
                    local_cluster,
                });
                // Respond anyway, so that the peer also reports the cluster id mismatch.
                let delta = self.empty_delta(Some(&digest), now_us);
                self.send_delta(from, digest.address, delta);
            }
            (Some(_), peer_cluster) => {
                let mut delta = self.empty_delta(Some(&digest), now_us);
                if peer_cluster.is_some() {
                    delta.requested.members = self.merge_heartbeats(&digest.members, now_ms);
                    self.on_message_from(from, now_ms);
                } else {
                    // Request the peer's full entry, because its incarnation may change when it
                    // joins.
                    delta.requested.members = vec![from];
                }
                let is_joining = peer_cluster.is_none();
                self.fill_delta(&mut delta, &digest, is_joining);
                self.send_delta(from, digest.address, delta);
            }
        }
    }

    pub(super) fn on_delta(&mut self, from: NodeId, delta: GossipDelta, now_ms: u64, now_us: u64) {
        if from == self.identity.node || !self.bootstrap.is_durable() {
            return;
        }
        let in_reply_to =
            delta.in_reply_to.filter(|in_reply_to| self.gossip.is_own_round(in_reply_to.round));
        if !self.check_or_join_cluster(from, &delta, in_reply_to, now_ms) {
            return;
        }
        if let Some(origin) = delta.origin {
            self.merge_origin(origin);
        }
        for member in delta.members {
            self.merge_member(member, now_ms);
        }
        // Missing member entries are not requested here; the next round delivers them.
        let _missing_members = self.merge_heartbeats(&delta.heartbeats, now_ms);
        for layout in delta.layouts.into_iter().take(MAX_LAYOUTS) {
            self.merge_layout(layout, &delta.address);
        }
        if let (Some(ack), None, None) = (in_reply_to, &delta.catalog, &delta.entry_digests) {
            self.data_sync.confirm(from, ack.round);
        }
        if let Some(catalog) = delta.catalog {
            self.catalog.merge(&catalog);
            self.on_catalog_updated(CatalogSource::Gossip);
            if std::mem::take(&mut self.gossip.awaits_catalog_entries) {
                self.gossip.mark_caught_up();
            }
        }
        let catalogs_differ = delta.entry_digests.is_some();
        let peer_digests = delta.entry_digests.unwrap_or_default();
        let (entry_ids_to_send, entry_ids_to_fetch) = self.catalog.diff(&peer_digests);
        self.on_message_from(from, now_ms);
        if let Some(in_reply_to) = in_reply_to {
            // Stop announcing this node's departure once a peer responds to a gossip round that
            // carried the announcement.
            self.leave_announcement_round = self
                .leave_announcement_round
                .filter(|&first_round| in_reply_to.round < first_round);
            // Count as caught up, and so ready to serve, only once the peer's differing catalog
            // entries have arrived.
            self.gossip.awaits_catalog_entries =
                !entry_ids_to_fetch.is_empty() && !self.gossip.is_caught_up;
            if entry_ids_to_fetch.is_empty() {
                self.gossip.mark_caught_up();
            }
            let clock = self.peer_clocks.entry(from).or_default();
            let local_offset_us =
                cluster_clock::wall_clock_offset_us(Now { wall_us: now_us, monotonic_ms: now_ms });
            clock.add_sample(in_reply_to.wall_us, delta.wall_us, now_us, local_offset_us);
        }
        if delta.requested.is_empty() && !catalogs_differ {
            return;
        }
        let mut reply = self.empty_delta(None, now_us);
        let requested_members = delta.requested.members.iter().take(MAX_MEMBERS);
        reply.members =
            requested_members.filter_map(|node| self.members.get(node).cloned()).collect();
        if delta.requested.layouts {
            reply.layouts = self.layouts();
        }
        let entry_ids: BTreeSet<u64> = &delta.requested.catalog_entries | &entry_ids_to_send;
        // If only the minimum format versions differ, send that field without any entry.
        if !entry_ids.is_empty() || catalogs_differ && entry_ids_to_fetch.is_empty() {
            reply.catalog = Some(self.catalog.subset(&entry_ids));
        }
        reply.requested.catalog_entries = entry_ids_to_fetch;
        self.send_delta(from, delta.address, reply);
    }

    /// Returns whether `delta` comes from this node's cluster. A node without a cluster may join
    /// the sender's as a result.
    fn check_or_join_cluster(
        &mut self,
        from: NodeId,
        delta: &GossipDelta,
        in_reply_to: Option<DigestAck>,
        now_ms: u64,
    ) -> bool {
        match (self.cluster, delta.cluster) {
            (None, None) => {
                self.on_bootstrap_candidate(from, delta.may_bootstrap, now_ms);
                if let Some(in_reply_to) = in_reply_to {
                    self.bootstrap.on_no_cluster(in_reply_to.round);
                }
                false
            }
            (None, Some(cluster)) => in_reply_to.is_some() && self.join_cluster(cluster, delta),
            (Some(local_cluster), Some(peer_cluster)) if local_cluster != peer_cluster => {
                self.report_fault(MembershipFault::ClusterIdMismatch {
                    address: delta.address.clone(),
                    peer_cluster,
                    local_cluster,
                });
                false
            }
            // Ignore the delta: the peer had no cluster when sending it, and will join later.
            (Some(_), None) => false,
            (Some(_), Some(_)) => true,
        }
    }

    /// Handles a gossip digest that carries this node's own id: either this node polled itself as a
    /// seed, or another node has the same name.
    fn on_digest_with_own_id(&mut self, digest: GossipDigest) {
        if self.gossip.is_own_round(digest.round) {
            self.bootstrap.on_own_request(digest.round);
        } else if digest.address != self.identity.address {
            self.report_fault(MembershipFault::DuplicateName { address: digest.address });
        }
    }

    /// Builds a delta that has only the sender's details and the digest that it responds to.
    pub(super) fn empty_delta(
        &self,
        in_reply_to: Option<&GossipDigest>,
        now_us: u64,
    ) -> GossipDelta {
        GossipDelta {
            cluster: self.cluster(),
            address: self.identity.address.clone(),
            wall_us: now_us,
            may_bootstrap: self.bootstrap.may_bootstrap(),
            in_reply_to: in_reply_to
                .map(|digest| DigestAck { round: digest.round, wall_us: digest.wall_us }),
            members: Vec::new(),
            heartbeats: Vec::new(),
            layouts: Vec::new(),
            catalog: None,
            requested: RequestedState::default(),
            entry_digests: None,
            origin: self.origin.clone(),
        }
    }

    /// Sends a delta to the address that the peer just advertised, which may be newer than the one
    /// in the member list.
    fn send_delta(&mut self, to: NodeId, address: Address, delta: GossipDelta) {
        self.effects.push(MembershipEffect::Send {
            to,
            address,
            message: GossipMessage::Delta(Box::new(delta)),
        });
    }

    /// Fills `delta` with the state that the peer lacks and with requests for the state that this
    /// node lacks. A joining peer receives all members and layouts.
    fn fill_delta(&self, delta: &mut GossipDelta, digest: &GossipDigest, is_joining: bool) {
        let peer_heartbeats: BTreeMap<NodeId, &HeartbeatState> = if is_joining {
            BTreeMap::new()
        } else {
            digest.members.iter().map(|heartbeat| (heartbeat.node, heartbeat)).collect()
        };
        for member in self.members.values() {
            match peer_heartbeats.get(&member.node) {
                Some(heartbeat) if heartbeat.precedence() >= member.precedence() => {}
                Some(heartbeat)
                    if heartbeat.incarnation_id() == member.heartbeat_state().incarnation_id() =>
                {
                    delta.heartbeats.push(member.heartbeat_state());
                }
                _ => delta.members.push(member.clone()),
            }
        }
        delta.requested.layouts = !is_joining && self.newest_layout_id() < digest.layout;
        if is_joining || self.newest_layout_id() > digest.layout {
            delta.layouts = self.layouts();
        }
        match digest.catalog_digest {
            Some(peer_digest) if peer_digest != self.catalog_digest => {
                delta.entry_digests = Some(self.catalog.entry_digests());
            }
            Some(_) => {}
            None => delta.catalog = Some(self.catalog.clone()),
        }
    }
}
