//! Gossip: what members tell one another, to which members, and how a node merges what it hears.
//!
//! An exchange has up to four legs:
//!
//! ```text
//! a ── Summary: members' pulses, layout and catalog by their digests ───▶ b
//! a ◀─ News: what a lacks; what b wants; b's catalog in short ─────────── b
//! a ── News: what b wanted; what b lacks of the catalog; what a wants ──▶ b
//! a ◀─ News: what a wanted of the catalog ────────────────────────────── b
//! ```
//!
//! The last two are sent only if there is anything to say. Nodes compare the catalog part by part,
//! as they do members; nodes of 0.1 send all of it.
//!
//! Promises: merging is commutative, associative and idempotent, so loss, repetition and reordering
//! only cost time; when two nodes know the same, they exchange only two messages of some forty
//! bytes per member. In each round a node chooses one random live peer; a change goes to three at
//! once, and on from each of them. A node takes nothing from another cluster.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Address, Fault, Gossip, MAX_LAYOUTS, MAX_MEMBERS, Member, Membership, Pulse};
use crate::catalog::{Catalog, PartDigest};
use crate::expiry;
use crate::format;
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;
use crate::time::Now;

/// To how many peers a change goes at once: with three, all of a thousand nodes have it after some
/// seven hops.
const FANOUT: usize = 3;
/// How many rounds pass, on average, between two contacts to a seed that is no live member: it may
/// know a part of the cluster that this node cannot see any more.
const ROUNDS_PER_SEED: u64 = 8;
/// After this many rounds without an answer, a node that was away serves again: all other members
/// seem to be gone, and writes are never refused for that.
const ROUNDS_ALONE: u32 = 3;
/// A node that did nothing for this many rounds, and for `AWAY_MS`, was away.
const ROUNDS_AWAY: u64 = 5;
/// See `ROUNDS_AWAY`: this matters in clusters with short rounds.
const AWAY_MS: u64 = 1_000;
/// What members tell one another about the cluster.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum GossipMessage {
    Summary(Box<Summary>),
    News(Box<News>),
}

/// First leg: a summary of what the sender knows. A node without a cluster asks its seeds with it,
/// too.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Summary {
    /// The number of the round, which the answer repeats.
    pub round: u64,
    /// None: the sender looks for a cluster.
    pub cluster: Option<ClusterId>,
    /// Where the sender is reached.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// Whether the sender founds a cluster if no seed has one.
    pub may_found: bool,
    /// All members, in the order of their ids.
    pub members: Vec<Pulse>,
    /// Version and digest of the latest layout; (0, 0) without one.
    pub layout: (u64, u128),
    /// The catalog's digest as 0.1 makes it.
    pub catalog: u64,
    /// The catalog's digest as later releases make it; none from a node of 0.1.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub parts: Option<u64>,
}

/// The later legs: what the receiver lacks.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct News {
    /// None: the sender has no cluster either.
    pub cluster: Option<ClusterId>,
    /// Where the sender is reached.
    pub address: Address,
    /// The sender's wall clock.
    pub wall_us: u64,
    /// As in a summary.
    pub may_found: bool,
    /// The summary that this answers; none in the third leg.
    pub answers: Option<Answered>,
    /// Entries that the receiver does not have, or of an older incarnation.
    pub members: Vec<Member>,
    /// The changed fields of entries that the receiver has.
    pub pulses: Vec<Pulse>,
    /// All layouts that the sender has at hand, ascending, if the receiver lacks the latest one; at
    /// most `MAX_LAYOUTS`.
    pub layouts: Vec<Layout>,
    /// What the receiver lacks of the catalog. To and from nodes of 0.1, this is the whole catalog.
    pub catalog: Option<Catalog>,
    /// What the sender asks for in return.
    pub wants: Wants,
    /// The digests of the sender's catalog, if it differs from the receiver's. The receiver sends
    /// the parts that it knows better, and asks for the others.
    #[serde(
        skip_serializing_if = "format::before::<4, _>",
        deserialize_with = "format::since::<4, _, _>"
    )]
    pub parts: Option<Vec<PartDigest>>,
}

/// The summary that a news message answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Answered {
    pub round: u64,
    /// The summary's `wall_us`, to compute the difference of the clocks.
    pub wall_us: u64,
}

/// What one side asks of the other.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Wants {
    pub members: Vec<NodeId>,
    pub layouts: bool,
    /// The whole catalog: nodes of 0.1 ask for it in this way, and are asked so.
    pub catalog: bool,
    /// Parts of the catalog, by their ids.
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

/// When the next rounds are due, and whether this node knows the present state of the cluster.
#[derive(Debug)]
pub(super) struct Rounds {
    first: u64,
    next: u64,
    due_ms: u64,
    urgent_due_ms: u64,
    urgent: bool,
    greet_seeds: bool,
    caught_up: bool,
    /// Whether this node only waits for parts of the catalog before it knows that state.
    awaits_parts: bool,
    alone: u32,
    ticked_ms: Option<u64>,
}

impl Rounds {
    /// The numbers of rounds begin at a random one, so that an answer to an earlier life of this
    /// node does not count for this one.
    pub(super) fn new(start_dice: u64) -> Self {
        // Half of the range is left, so the numbers never run out.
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

    /// Something changed, so the next round begins early.
    pub(super) fn hurry(&mut self) {
        self.urgent = true;
    }

    /// The next round also goes to all seeds.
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

    /// The number that the next round will have.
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
    /// Begins the rounds that are due.
    pub(super) fn gossip(&mut self, now_ms: u64, now_us: u64, dice: &mut dyn FnMut() -> u64) {
        let regular = now_ms >= self.gossip.due_ms;
        let urgent = self.gossip.urgent && now_ms >= self.gossip.urgent_due_ms;
        if !regular && !urgent {
            return;
        }
        let caught_up = self.gossip.caught_up;
        let peers = self.draw_peers(if urgent || !caught_up { FANOUT } else { 1 }, dice);
        if regular {
            // An eighth of jitter keeps nodes that started together from staying in step.
            let jitter_ms = dice() % (self.pace.gossip_interval_ms / 8).max(1);
            self.gossip.due_ms = now_ms + self.pace.gossip_interval_ms + jitter_ms;
            self.me_mut().heartbeat += 1;
            if self.history.awaits_disk() {
                // The store may have failed, so the node asks it again.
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

    /// Random live peers; if this node believes none to be alive, random ones.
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

    /// Contacts all seeds that are no live members, or one of them.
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

    /// If this node did not run for a while, it does not know the present state of the cluster.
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

    /// A summary of what this node knows, under a new round number.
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
            // If this node died at this moment, both "I have a cluster" and "I have none" would
            // turn out wrong. The other node will ask again.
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
                // The other node has a cluster. This node joins only the cluster of a seed, or of a
                // node that knows it from before.
                self.birth.ask_soon();
                if summary.members.iter().any(|pulse| pulse.node == self.identity.node) {
                    let message = GossipMessage::Summary(Box::new(self.summary(now_us)));
                    self.out.push(Gossip::Send { to: from, address: summary.address, message });
                }
            }
            (Some(ours), Some(theirs)) if ours != theirs => {
                self.fault(Fault::OtherCluster { address: summary.address.clone(), theirs, ours });
                // The news make the other side report the same fault.
                let news = self.news(Some(&summary), now_us);
                self.send_news(from, summary.address, news);
            }
            (Some(_), theirs) => {
                let mut news = self.news(Some(&summary), now_us);
                if theirs.is_some() {
                    news.wants.members = self.merge_pulses(&summary.members, now_ms);
                    self.on_heard(from, now_ms);
                } else {
                    // The other node will have another incarnation once it has joined.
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
        // Whole entries that this node would have to ask for come with the next round.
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
            // A node that answers a round has taken in its summary.
            self.farewell = self.farewell.filter(|&first| answered.round < first);
            // This node cannot serve before it knows the tables that the others know.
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

    /// Whether news come from this node's cluster. A node without one may join theirs by this.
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
            // The other node had no cluster when it wrote this; it will join.
            (Some(_), None) => false,
            (Some(_), Some(_)) => true,
        }
    }

    /// A message came from a node with this node's id.
    fn on_namesake(&mut self, summary: Summary) {
        if self.gossip.is_mine(summary.round) {
            self.birth.on_myself(summary.round);
        } else if summary.address != self.identity.address {
            self.fault(Fault::SameName { address: summary.address });
        }
    }

    /// News without content: the sender, and the summary that it answers.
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

    /// The message goes to the address that the peer has just given, which may be newer than the
    /// member list.
    fn send_news(&mut self, to: NodeId, address: Address, news: News) {
        self.out.push(Gossip::Send { to, address, message: GossipMessage::News(Box::new(news)) });
    }

    /// Adds what the sender of the summary lacks, and what this node wants from it. A node that
    /// looks for a cluster lacks everything and offers nothing but its catalog.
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
