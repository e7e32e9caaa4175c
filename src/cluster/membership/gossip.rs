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
//! that 0.1 nodes send the full catalog.
//!
//! Guarantees: merging is commutative, associative and idempotent, so message loss, duplication and
//! reordering only delay convergence. Two nodes in sync exchange just two messages, of about 40
//! bytes per member. A regular round goes to one random live peer; a change is pushed to three
//! immediately, and each of them forwards it. State from another cluster is never merged.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Address, Fault, Gossip, MAX_LAYOUTS, MAX_MEMBERS, Member, Membership, Pulse};
use crate::catalog::{Catalog, PartDigest};
use crate::expiry;
use crate::format;
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;
use crate::time::Now;

/// Number of peers to which a change is pushed immediately. With three, it reaches a thousand nodes
/// in about seven hops.
const FANOUT: usize = 3;
/// Average number of rounds between contacts with a seed that is not a live member. Such a seed may
/// be on the other side of a network partition.
const ROUNDS_PER_SEED: u64 = 8;
/// A restarted or paused node resumes serving after this many gossip rounds without a response. All
/// peers then appear to be down, which must not make it reject writes.
const ROUNDS_ALONE: u32 = 3;
/// A gap between ticks counts as a process pause if it exceeds this many gossip intervals and
/// `MIN_PAUSE_THRESHOLD_MS`.
const ROUNDS_AWAY: u64 = 5;
/// Minimum gap between ticks that counts as a process pause. Matters when the gossip interval is
/// short.
const AWAY_MS: u64 = 1_000;
/// A message of the gossip protocol.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum GossipMessage {
    Summary(Box<Summary>),
    News(Box<News>),
}

/// Opens a gossip exchange by summarizing the sender's state. A node without a cluster also sends
/// it to poll its seeds.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The sender's round number, echoed in the response.
    pub round: u64,
    /// The sender's cluster, or `None` if it is still discovering one.
    pub cluster: Option<ClusterId>,
    /// The sender's advertised address.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// Whether the sender would bootstrap a cluster if no seed has one.
    pub may_found: bool,
    /// The heartbeat state of all members, in id order.
    pub members: Vec<Pulse>,
    /// Version and digest of the sender's newest layout, or (0, 0) if it has none.
    pub layout: (u64, u128),
    /// The catalog digest as release 0.1 computes it.
    pub catalog: u64,
    /// The catalog digest as later releases compute it. `None` from a 0.1 node.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub parts: Option<u64>,
}

/// Sent in response to a gossip digest or to another delta, with the state that the receiver is
/// missing.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct News {
    /// The sender's cluster, or `None` if it has none yet.
    pub cluster: Option<ClusterId>,
    /// The sender's advertised address.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// Whether the sender would bootstrap a cluster if no seed has one.
    pub may_found: bool,
    /// The digest that this delta responds to. `None` in the later messages of an exchange.
    pub answers: Option<Answered>,
    /// Full entries of members that the receiver does not know, or knows only in an older
    /// incarnation.
    pub members: Vec<Member>,
    /// Newer heartbeat state for members that the receiver already knows.
    pub pulses: Vec<Pulse>,
    /// The sender's retained layouts in ascending order, if the receiver does not have the newest.
    /// At most `MAX_LAYOUTS`.
    pub layouts: Vec<Layout>,
    /// The catalog entries that the receiver needs, or the full catalog if either side runs 0.1.
    pub catalog: Option<Catalog>,
    /// The state that the sender requests in return.
    pub wants: Wants,
    /// The sender's catalog entry digests, if the catalogs differ. The receiver sends its differing
    /// entries and requests the sender's.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub parts: Option<Vec<PartDigest>>,
}

/// Identifies the gossip digest that a delta responds to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Answered {
    pub round: u64,
    /// The digest's `wall_us`, echoed for estimating the clock offset.
    pub wall_us: u64,
}

/// The state that one side of a gossip exchange requests from the other.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Wants {
    pub members: Vec<NodeId>,
    pub layouts: bool,
    /// Requests the full catalog. Used only if either side runs 0.1.
    pub catalog: bool,
    /// Ids of the requested catalog entries.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub parts: BTreeSet<u64>,
}

impl Wants {
    fn is_empty(&self) -> bool {
        self.members.is_empty() && !self.layouts && !self.catalog && self.parts.is_empty()
    }
}

/// Schedules gossip rounds and tracks whether this node has caught up with the cluster state.
#[derive(Debug)]
pub(super) struct Rounds {
    first: u64,
    next: u64,
    due_ms: u64,
    urgent_due_ms: u64,
    urgent: bool,
    greet_seeds: bool,
    caught_up: bool,
    /// Whether only the requested catalog entries are missing before this node has caught up.
    awaits_parts: bool,
    alone: u32,
    ticked_ms: Option<u64>,
}

impl Rounds {
    /// Creates a schedule whose round numbers start at a random value, so that responses to a
    /// previous incarnation are not mistaken for current ones.
    pub(super) fn new(start_dice: u64) -> Self {
        // Start in the lower half of the range, so that round numbers never overflow.
        let first = start_dice >> 1;
        Rounds {
            first,
            next: first,
            due_ms: 0,
            urgent_due_ms: 0,
            urgent: true,
            greet_seeds: true,
            caught_up: false,
            awaits_parts: false,
            alone: 0,
            ticked_ms: None,
        }
    }

    /// Schedules an early gossip round to spread a change.
    pub(super) fn hurry(&mut self) {
        self.urgent = true;
    }

    /// Makes the next gossip round also contact all seeds.
    pub(super) fn greet_seeds(&mut self) {
        self.greet_seeds = true;
    }

    pub(super) fn caught_up(&mut self) {
        self.caught_up = true;
        self.alone = 0;
    }

    pub(super) fn is_caught_up(&self) -> bool {
        self.caught_up
    }

    /// Returns the next round's number without allocating it.
    pub(super) fn upcoming(&self) -> u64 {
        self.next
    }

    fn next_round(&mut self) -> u64 {
        self.next += 1;
        self.next - 1
    }

    fn is_mine(&self, round: u64) -> bool {
        (self.first..self.next).contains(&round)
    }
}

impl Membership {
    /// Starts a regular or expedited gossip round if one is due.
    pub(super) fn gossip(&mut self, now_ms: u64, now_us: u64, dice: &mut dyn FnMut() -> u64) {
        let regular = now_ms >= self.gossip.due_ms;
        let urgent = self.gossip.urgent && now_ms >= self.gossip.urgent_due_ms;
        if !regular && !urgent {
            return;
        }
        let caught_up = self.gossip.caught_up;
        let peers = self.draw_peers(if urgent || !caught_up { FANOUT } else { 1 }, dice);
        if regular {
            // Add up to 1/8 interval of jitter, so that nodes that started together do not stay
            // synchronized.
            let jitter_ms = dice() % (self.pace.gossip_interval_ms / 8).max(1);
            self.gossip.due_ms = now_ms + self.pace.gossip_interval_ms + jitter_ms;
            self.me_mut().heartbeat += 1;
            if self.history.awaits_disk() {
                // Request persistence again, in case the store write failed.
                self.asked_revision = 0;
            }
            if !caught_up {
                self.gossip.alone += 1;
                if self.gossip.alone > ROUNDS_ALONE {
                    self.gossip.caught_up();
                }
            }
        }
        self.gossip.urgent = false;
        self.gossip.urgent_due_ms = now_ms + self.pace.urgent_interval_ms;
        for (to, address) in &peers {
            let message = GossipMessage::Summary(Box::new(self.summary(now_us)));
            self.out.push(Gossip::Send { to: *to, address: address.clone(), message });
        }
        let greet_all = std::mem::take(&mut self.gossip.greet_seeds);
        let greet_one = regular && (peers.is_empty() || dice().is_multiple_of(ROUNDS_PER_SEED));
        if greet_all || greet_one {
            self.contact_seeds(greet_all, now_us, dice);
        }
    }

    /// Picks up to `count` random live peers, or random peers of any state if none is up.
    fn draw_peers(&self, count: usize, dice: &mut dyn FnMut() -> u64) -> Vec<(NodeId, Address)> {
        let all = || self.others().map(|member| (member.node, member.address.clone()));
        let mut peers: Vec<(NodeId, Address)> =
            all().filter(|(node, _)| self.detector.is_up(*node)).collect();
        if peers.is_empty() {
            peers = all().collect();
        }
        let count = count.min(peers.len());
        for place in 0..count {
            let rest = (peers.len() - place) as u64;
            peers.swap(place, place + (dice() % rest) as usize);
        }
        peers.truncate(count);
        peers
    }

    /// Sends a digest to all seeds that are not live members, or to a random one, and to any nodes
    /// waiting to join.
    fn contact_seeds(&mut self, all: bool, now_us: u64, dice: &mut dyn FnMut() -> u64) {
        let is_live_member = |address: &Address| {
            self.others().any(|m| m.address == *address && self.detector.is_up(m.node))
        };
        let mut seeds: Vec<Address> =
            self.birth.addresses().filter(|address| !is_live_member(address)).cloned().collect();
        if !all && !seeds.is_empty() {
            let index = (dice() % seeds.len() as u64) as usize;
            seeds = vec![seeds.swap_remove(index)];
        }
        for address in seeds {
            let message = GossipMessage::Summary(Box::new(self.summary(now_us)));
            self.out.push(Gossip::Contact { address, message });
        }
        for (to, address) in self.birth.waiting() {
            let message = GossipMessage::Summary(Box::new(self.summary(now_us)));
            self.out.push(Gossip::Send { to, address, message });
        }
    }

    /// Marks this node as not caught up if its process was paused. On the first tick, registers the
    /// persisted members with the failure detector instead.
    pub(super) fn notice_pause(&mut self, now_ms: u64) {
        let Some(ticked_ms) = self.gossip.ticked_ms.replace(now_ms) else {
            let remembered: Vec<NodeId> = self.others().map(|member| member.node).collect();
            remembered.into_iter().for_each(|node| self.detector.expect(node, now_ms));
            return;
        };
        let slept_ms = now_ms.saturating_sub(ticked_ms);
        if slept_ms > AWAY_MS.max(ROUNDS_AWAY * self.pace.gossip_interval_ms) {
            self.gossip.caught_up = false;
            self.gossip.alone = 0;
            self.gossip.hurry();
        }
    }

    fn newest_stamp(&self) -> (u64, u128) {
        self.history.newest().map_or((0, 0), |placed| placed.stamp)
    }

    /// Builds a digest of this node's state with a new round number.
    pub(super) fn summary(&mut self, now_us: u64) -> Summary {
        let round = self.gossip.next_round();
        Summary {
            round,
            cluster: self.cluster(),
            address: self.identity.address.clone(),
            wall_us: now_us,
            may_found: self.birth.may_found(),
            members: self.members.values().map(Member::pulse).collect(),
            layout: self.newest_stamp(),
            catalog: self.catalog_digest.whole,
            parts: Some(self.catalog_digest.parts),
        }
    }

    pub(super) fn on_summary(&mut self, from: NodeId, summary: Summary, now_ms: u64, now_us: u64) {
        if from == self.identity.node {
            self.on_namesake(summary);
            return;
        }
        if !self.birth.is_durable() {
            // Do not respond until the bootstrap is durable: a crash could falsify either response.
            // The peer will retry.
            return;
        }
        match (self.cluster, summary.cluster) {
            (None, None) => {
                self.meet_founder(from, summary.may_found, now_ms);
                self.birth.on_asked(from, &summary.address);
                let news = self.news(Some(&summary), now_us);
                self.send_news(from, summary.address, news);
            }
            (None, Some(_)) => {
                // The peer is in a cluster. Join only through a seed, or through a peer that
                // already lists this node as a member.
                self.birth.ask_soon();
                if summary.members.iter().any(|pulse| pulse.node == self.identity.node) {
                    let message = GossipMessage::Summary(Box::new(self.summary(now_us)));
                    self.out.push(Gossip::Send { to: from, address: summary.address, message });
                }
            }
            (Some(ours), Some(theirs)) if ours != theirs => {
                self.fault(Fault::OtherCluster { address: summary.address.clone(), theirs, ours });
                // Respond anyway, so that the peer also reports the cluster id mismatch.
                let news = self.news(Some(&summary), now_us);
                self.send_news(from, summary.address, news);
            }
            (Some(_), theirs) => {
                let mut news = self.news(Some(&summary), now_us);
                if theirs.is_some() {
                    news.wants.members = self.merge_pulses(&summary.members, now_ms);
                    self.on_heard(from, now_ms);
                } else {
                    // Request the peer's full entry, because its incarnation may change when it
                    // joins.
                    news.wants.members = vec![from];
                }
                let seeks = theirs.is_none();
                self.add_missing(&mut news, &summary, seeks);
                self.send_news(from, summary.address, news);
            }
        }
    }

    pub(super) fn on_news(&mut self, from: NodeId, news: News, now_ms: u64, now_us: u64) {
        if from == self.identity.node || !self.birth.is_durable() {
            return;
        }
        let answered = news.answers.filter(|answered| self.gossip.is_mine(answered.round));
        if !self.is_of_cluster(from, &news, answered, now_ms) {
            return;
        }
        for member in news.members {
            self.merge_member(member, now_ms);
        }
        // Missing member entries are not requested here; the next round delivers them.
        let _wanted = self.merge_pulses(&news.pulses, now_ms);
        for layout in news.layouts.into_iter().take(MAX_LAYOUTS) {
            self.merge_layout(layout, &news.address);
        }
        let mut their_catalog = None;
        if let Some(catalog) = news.catalog {
            their_catalog = Some(catalog.digest());
            self.catalog.merge(&catalog);
            self.catalog_may_have_changed();
            if std::mem::take(&mut self.gossip.awaits_parts) {
                self.gossip.caught_up();
            }
        }
        let theirs = news.parts.unwrap_or_default();
        let (better, lacking) = self.catalog.compare(&theirs);
        self.on_heard(from, now_ms);
        if let Some(answered) = answered {
            // A response proves that the peer has merged that round's digest, including any
            // departure announced in it.
            self.farewell = self.farewell.filter(|&first| answered.round < first);
            // This node must not serve until it has the peer's catalog entries.
            self.gossip.awaits_parts = !lacking.is_empty() && !self.gossip.caught_up;
            if lacking.is_empty() {
                self.gossip.caught_up();
            }
            let clock = self.clocks.entry(from).or_default();
            let base_us = expiry::base_us(Now { wall_us: now_us, monotonic_ms: now_ms });
            clock.add(answered.wall_us, news.wall_us, now_us, base_us);
        }
        if news.wants.is_empty() && better.is_empty() && lacking.is_empty() {
            return;
        }
        let mut reply = self.news(None, now_us);
        let wanted = news.wants.members.iter().take(MAX_MEMBERS);
        reply.members = wanted.filter_map(|node| self.members.get(node).cloned()).collect();
        if news.wants.layouts {
            reply.layouts = self.layouts();
        }
        if news.wants.catalog && their_catalog != Some(self.catalog_digest.whole) {
            reply.catalog = Some(self.catalog.clone());
        }
        let parts: BTreeSet<u64> = &news.wants.parts | &better;
        if !parts.is_empty() {
            reply.catalog = Some(self.catalog.only(&parts));
        }
        reply.wants.parts = lacking;
        self.send_news(from, news.address, reply);
    }

    /// Returns whether `delta` comes from this node's cluster. A node without a cluster may join
    /// the sender's as a result.
    fn is_of_cluster(
        &mut self,
        from: NodeId,
        news: &News,
        answered: Option<Answered>,
        now_ms: u64,
    ) -> bool {
        match (self.cluster, news.cluster) {
            (None, None) => {
                self.meet_founder(from, news.may_found, now_ms);
                if let Some(answered) = answered {
                    self.birth.on_no_cluster(answered.round);
                }
                false
            }
            (None, Some(cluster)) => answered.is_some() && self.adopt(cluster, news),
            (Some(ours), Some(theirs)) if ours != theirs => {
                self.fault(Fault::OtherCluster { address: news.address.clone(), theirs, ours });
                false
            }
            // The peer had no cluster when it sent this delta, and will join later.
            (Some(_), None) => false,
            (Some(_), Some(_)) => true,
        }
    }

    /// Handles a digest from this node's own id: either its own seed poll, or another node with the
    /// same name.
    fn on_namesake(&mut self, summary: Summary) {
        if self.gossip.is_mine(summary.round) {
            self.birth.on_myself(summary.round);
        } else if summary.address != self.identity.address {
            self.fault(Fault::SameName { address: summary.address });
        }
    }

    /// Builds a delta that has only the sender's details and the digest that it responds to.
    fn news(&self, answers: Option<&Summary>, now_us: u64) -> News {
        News {
            cluster: self.cluster(),
            address: self.identity.address.clone(),
            wall_us: now_us,
            may_found: self.birth.may_found(),
            answers: answers
                .map(|summary| Answered { round: summary.round, wall_us: summary.wall_us }),
            members: Vec::new(),
            pulses: Vec::new(),
            layouts: Vec::new(),
            catalog: None,
            wants: Wants::default(),
            parts: None,
        }
    }

    /// Sends a delta to the address that the peer just advertised, which may be newer than the one
    /// in the member list.
    fn send_news(&mut self, to: NodeId, address: Address, news: News) {
        self.out.push(Gossip::Send { to, address, message: GossipMessage::News(Box::new(news)) });
    }

    /// Adds the state that the digest's sender is missing, and requests the state that this node is
    /// missing. A joining node gets everything and contributes only its catalog.
    fn add_missing(&self, news: &mut News, summary: &Summary, seeks: bool) {
        let theirs: BTreeMap<NodeId, &Pulse> = if seeks {
            BTreeMap::new()
        } else {
            summary.members.iter().map(|pulse| (pulse.node, pulse)).collect()
        };
        for member in self.members.values() {
            match theirs.get(&member.node) {
                Some(pulse) if pulse.rank() >= member.rank() => {}
                Some(pulse) if pulse.life() == member.pulse().life() => {
                    news.pulses.push(member.pulse());
                }
                _ => news.members.push(member.clone()),
            }
        }
        news.wants.layouts = !seeks && self.newest_stamp() < summary.layout;
        if seeks || self.newest_stamp() > summary.layout {
            news.layouts = self.layouts();
        }
        match summary.parts {
            Some(parts) if parts != self.catalog_digest.parts => {
                news.parts = Some(self.catalog.part_digests());
            }
            None if summary.catalog != self.catalog_digest.whole => {
                news.wants.catalog = true;
                news.catalog = Some(self.catalog.clone());
            }
            _ => {}
        }
    }
}
