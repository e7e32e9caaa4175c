//! Bootstrap: how a node without persisted state discovers its cluster or creates one.
//!
//! Guarantees: only a node that is first in its own seed list bootstraps a cluster, and only if no
//! other seed reports one. It announces the cluster only after persisting it. All other nodes poll
//! the seeds until one reports a cluster.
//!
//! With the seed list a, b, c on every node:
//!
//! - a starts first: its connections are refused, and it bootstraps after `seed_timeout_ms`. The
//!   others join when they start.
//! - a starts last: b and c report no cluster, so a bootstraps immediately and notifies them, and
//!   they join.
//! - a crashes while bootstrapping: the cluster was not announced before it was durable, so a
//!   either recovers it or bootstraps another. Only one cluster exists.
//! - a was wiped: b or c reports the cluster, and a joins it. They may be restarting too, which is
//!   why a waits after a refused connection.
//! - a restarts with its state: this module is not involved.
//!
//! If the seed lists disagree and two nodes would bootstrap, the one with the smaller id does and
//! the other waits, provided that they can reach each other.

use std::collections::{BTreeMap, VecDeque};

use super::{
    Address, Gossip, GossipMessage, Identity, MAX_MEMBERS, MAX_SEEDS, Membership, NotReady,
};
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;

/// Number of recent requests tracked per seed. Responses to older requests are ignored.
const QUESTIONS_REMEMBERED: usize = 4;
/// After this many requests without a response, the not-ready reason lists a seed as unresponsive.
const QUESTIONS_UNTIL_SILENT: u32 = 3;

/// The state of cluster discovery and bootstrap on this node.
#[derive(Debug)]
pub(super) struct Birth {
    seeds: Vec<Seed>,
    /// The first configured seed address, for status messages.
    first: Option<Address>,
    is_first: bool,
    started_ms: Option<u64>,
    next_question_ms: u64,
    /// Until this time, this node defers bootstrapping to a node with a smaller id.
    yield_until_ms: u64,
    /// The gossip round and seed index of each recent request.
    questions: VecDeque<(u64, usize)>,
    /// The revision that must be durable before the new cluster is announced.
    founding: Option<u64>,
    /// Nodes that tried to join before the cluster existed. They are notified once it does.
    waiting: BTreeMap<NodeId, Address>,
    /// When to retry persisting `pending_revision`, or 0 if no retry is scheduled yet.
    insist_after_ms: u64,
    /// Whether this process bootstrapped its cluster.
    pub(super) has_founded: bool,
    /// Whether another seed was waiting for a cluster when this node bootstrapped.
    has_company: bool,
    company_until_ms: u64,
    patience_ms: u64,
}

#[derive(Debug)]
struct Seed {
    address: Address,
    asked: u32,
    outcome: Outcome,
}

/// The latest result of polling a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Unknown,
    Unreachable,
    NoCluster,
    /// The seed address resolves to this node.
    Myself,
}

impl Birth {
    pub(super) fn new(identity: &Identity) -> Self {
        let mut seeds: Vec<Seed> = Vec::new();
        for address in &identity.seeds {
            let known = seeds.iter().any(|seed| seed.address == *address);
            if *address != identity.address && !known && seeds.len() < MAX_SEEDS {
                seeds.push(Seed { address: address.clone(), asked: 0, outcome: Outcome::Unknown });
            }
        }
        let first = identity.seeds.first().cloned();
        Birth {
            seeds,
            is_first: first.as_ref().is_none_or(|first| *first == identity.address),
            first,
            started_ms: None,
            next_question_ms: 0,
            yield_until_ms: 0,
            questions: VecDeque::new(),
            founding: None,
            waiting: BTreeMap::new(),
            insist_after_ms: 0,
            has_founded: false,
            has_company: false,
            company_until_ms: 0,
            patience_ms: 0,
        }
    }

    /// Returns the seed addresses, excluding this node's own.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        let others = self.seeds.iter().filter(|seed| seed.outcome != Outcome::Myself);
        others.map(|seed| &seed.address)
    }

    /// Returns whether this node would bootstrap a cluster if no seed has one.
    pub(super) fn may_found(&self) -> bool {
        self.is_first
    }

    /// Returns false while a newly bootstrapped cluster is not persisted yet and must not be
    /// announced.
    pub(super) fn is_durable(&self) -> bool {
        self.founding.is_none()
    }

    /// Records that `revision` is durable. Returns true if that completes the bootstrap.
    pub(super) fn on_durable(&mut self, revision: u64, now_ms: u64) -> bool {
        let done = self.founding.is_some_and(|founding| revision >= founding);
        if done {
            self.founding = None;
            self.company_until_ms = now_ms + self.patience_ms;
        }
        done
    }

    /// Returns whether seeds that were waiting at bootstrap are still expected to join shortly.
    pub(super) fn expects_others(&self, now_ms: u64) -> bool {
        self.has_company && now_ms < self.company_until_ms
    }

    /// Polls the seeds on the next tick, because a peer has shown that a cluster exists.
    pub(super) fn ask_soon(&mut self) {
        self.next_question_ms = 0;
    }

    /// Marks the seed polled in `round` as unreachable. Returns false if that round was not a seed
    /// poll.
    pub(super) fn on_unreachable(&mut self, round: u64) -> bool {
        self.settle(round, Outcome::Unreachable)
    }

    /// Records that the seed polled in `round` is this node itself.
    pub(super) fn on_myself(&mut self, round: u64) {
        if self.settle(round, Outcome::Myself) {
            let myself = |seed: &Seed| {
                seed.outcome == Outcome::Myself && Some(&seed.address) == self.first.as_ref()
            };
            self.is_first |= self.seeds.iter().any(myself);
        }
    }

    /// Records that the seed polled in `round` is not in a cluster.
    pub(super) fn on_no_cluster(&mut self, round: u64) {
        self.settle(round, Outcome::NoCluster);
    }

    /// Records a node that wants to join before this node has a cluster.
    pub(super) fn on_asked(&mut self, from: NodeId, address: &Address) {
        if self.waiting.len() < MAX_MEMBERS || self.waiting.contains_key(&from) {
            self.waiting.insert(from, address.clone());
        }
    }

    /// Drains the nodes that tried to join before the cluster existed.
    pub(super) fn waiting(&mut self) -> BTreeMap<NodeId, Address> {
        std::mem::take(&mut self.waiting)
    }

    /// Postpones bootstrapping, because a node with a smaller id is also about to bootstrap.
    pub(super) fn yield_to(&mut self, now_ms: u64, patience_ms: u64) {
        self.yield_until_ms = now_ms + patience_ms;
    }

    fn settle(&mut self, round: u64, outcome: Outcome) -> bool {
        let Some(&(_, seed)) = self.questions.iter().find(|(asked, _)| *asked == round) else {
            return false;
        };
        let seed = &mut self.seeds[seed];
        seed.asked = 0;
        if seed.outcome != Outcome::Myself {
            seed.outcome = outcome;
        }
        true
    }

    /// Returns whether this node is the first seed, is not deferring to a peer, and every other
    /// seed has reported no cluster or timed out.
    fn is_time_to_found(&self, now_ms: u64) -> bool {
        let waited_ms = now_ms.saturating_sub(self.started_ms.unwrap_or(now_ms));
        let settled = self.seeds.iter().all(|seed| match seed.outcome {
            Outcome::NoCluster | Outcome::Myself => true,
            Outcome::Unreachable => waited_ms >= self.patience_ms,
            Outcome::Unknown => waited_ms >= 2 * self.patience_ms,
        });
        self.is_first && settled && now_ms >= self.yield_until_ms
    }

    /// Returns the not-ready reason of a node that is still discovering its cluster.
    pub(super) fn not_ready(&self) -> NotReady {
        let outcome = |outcome| self.seeds.iter().any(|seed| seed.outcome == outcome);
        let mute = |seed: &Seed| match seed.outcome {
            Outcome::Unreachable | Outcome::Myself => true,
            Outcome::Unknown => seed.asked >= QUESTIONS_UNTIL_SILENT,
            Outcome::NoCluster => false,
        };
        if let Some(first) = self.first.clone().filter(|_| outcome(Outcome::NoCluster)) {
            return NotReady::NoClusterYet { first };
        }
        if self.is_first || !self.seeds.iter().all(mute) {
            return NotReady::Seeking;
        }
        let seeds: Vec<String> = self.addresses().map(ToString::to_string).collect();
        NotReady::NoSeedAnswers { seeds: seeds.join(", ") }
    }
}

impl Membership {
    /// Returns the seeds that may belong to an earlier cluster of this first seed: they have
    /// neither reported having no cluster nor joined this one. Seeds may be listed under aliases,
    /// so the result is empty once the cluster has as many members as seeds.
    pub fn silent_seeds(&self) -> Vec<&Address> {
        let birth = &self.birth;
        if !birth.is_first || self.members.len() > birth.addresses().count() {
            return Vec::new();
        }
        let is_member = |seed: &Seed| self.members.values().any(|it| it.address == seed.address);
        let is_silent =
            |seed: &Seed| matches!(seed.outcome, Outcome::Unknown | Outcome::Unreachable);
        let seeds = birth.seeds.iter();
        let silent = seeds.filter(|seed| is_silent(seed) && !is_member(seed));
        silent.map(|seed| &seed.address).collect()
    }

    /// Polls the seeds when due, and bootstraps a cluster if none exists and this node is entitled
    /// to.
    pub(super) fn seek(&mut self, now_ms: u64, now_us: u64, dice: &mut dyn FnMut() -> u64) {
        self.birth.patience_ms = self.pace.patience_ms;
        self.birth.started_ms.get_or_insert(now_ms);
        if now_ms >= self.birth.next_question_ms {
            self.birth.next_question_ms = now_ms + self.pace.seek_interval_ms;
            for index in 0..self.birth.seeds.len() {
                if self.birth.seeds[index].outcome != Outcome::Myself {
                    self.ask_seed(index, now_us);
                }
            }
        }
        if self.birth.is_time_to_found(now_ms) {
            self.found(ClusterId(dice()));
        }
    }

    fn ask_seed(&mut self, index: usize, now_us: u64) {
        let summary = self.summary(now_us);
        let birth = &mut self.birth;
        birth.questions.push_back((summary.round, index));
        if birth.questions.len() > QUESTIONS_REMEMBERED * birth.seeds.len() {
            birth.questions.pop_front();
        }
        let seed = &mut birth.seeds[index];
        seed.asked = seed.asked.saturating_add(1);
        self.out.push(Gossip::Contact {
            address: seed.address.clone(),
            message: GossipMessage::Summary(Box::new(summary)),
        });
    }

    /// Bootstraps a new cluster. It is announced only once it is durable.
    fn found(&mut self, cluster: ClusterId) {
        self.cluster = Some(cluster);
        let founder = self.candidate_of(self.me());
        let Identity { partitions, replicas, .. } = self.identity;
        self.birth.has_founded = true;
        self.birth.has_company =
            self.birth.seeds.iter().any(|seed| seed.outcome == Outcome::NoCluster);
        self.gossip.caught_up();
        self.take_layout(Layout::founding(partitions, replicas, founder));
        self.take_as_synced();
        self.settle_layouts();
        self.birth.founding = Some(self.revision);
        self.birth.insist_after_ms = 0;
    }

    /// Periodically repeats the request to persist the new cluster, in case the store write failed.
    pub(super) fn insist(&mut self, now_ms: u64) {
        if self.birth.insist_after_ms == 0 {
            self.birth.insist_after_ms = now_ms + self.pace.patience_ms;
        } else if now_ms >= self.birth.insist_after_ms {
            self.birth.insist_after_ms = now_ms + self.pace.patience_ms;
            self.asked_revision = 0;
        }
    }

    /// Handles contact with a peer that has no cluster either. Defers to it if it may bootstrap and
    /// has the smaller id.
    pub(super) fn meet_founder(&mut self, peer: NodeId, may_found: bool, now_ms: u64) {
        if may_found && peer < self.identity.node {
            self.birth.yield_to(now_ms, self.pace.patience_ms);
        }
    }
}
