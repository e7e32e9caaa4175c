//! Birth: how a node without a memory finds its cluster, or founds one.
//!
//! Promises: only the first seed of its own list founds a cluster, and only when no other seed of
//! the list knows one; the founder tells others of the cluster only when it will remember it
//! itself. Every other node asks until a seed answers with a cluster.
//!
//! How the start orders of the seeds a, b, c (in that order, in every list) end:
//!
//! - a before the others: they refuse connections; after `patience_ms` of that, a founds. The
//!   others find the cluster when they start.
//! - a after the others: both say "no cluster"; a founds at once and tells its seeds, which ask at
//!   once.
//! - a dies while founding: no node heard of the cluster before it was durable. a remembers it, or
//!   founds another one, which is the only one.
//! - a was wiped: b or c answers with the cluster, and a joins it. They may be restarting at the
//!   same time, so a does not believe a refused connection at once.
//! - a restarts with its memory: it does not need this module.
//!
//! If lists disagree about the first seed: of two nodes that would found, the one with the smaller
//! id does and the other waits, if they can reach one another.

use std::collections::{BTreeMap, VecDeque};

use super::{
    Address, Gossip, GossipMessage, Identity, MAX_MEMBERS, MAX_SEEDS, Membership, NotReady,
};
use crate::id::{ClusterId, NodeId};
use crate::layout::Layout;

/// How many questions to each seed are remembered. An answer that comes later than this many
/// further questions is ignored.
const QUESTIONS_REMEMBERED: usize = 4;
/// A seed that left this many questions unanswered counts as silent in the explanation why the node
/// is not ready.
const QUESTIONS_UNTIL_SILENT: u32 = 3;

/// What this node knows about the beginning of its cluster.
#[derive(Debug)]
pub(super) struct Birth {
    seeds: Vec<Seed>,
    /// The first address of the configured list, for people.
    first: Option<Address>,
    is_first: bool,
    started_ms: Option<u64>,
    next_question_ms: u64,
    /// Until this time, this node lets a node with a smaller id found the cluster.
    yield_until_ms: u64,
    /// The round of each question, and the seed that it went to.
    questions: VecDeque<(u64, usize)>,
    /// The revision that must be durable before this node tells others of the cluster.
    founding: Option<u64>,
    /// The nodes that asked before there was a cluster: this node tells them when there is one.
    waiting: BTreeMap<NodeId, Address>,
    /// When to ask for that revision again; 0: it has not been asked for.
    insist_after_ms: u64,
    /// Whether this node founded its cluster, in this run.
    pub(super) has_founded: bool,
    /// Whether a seed was alive and waiting when this node founded.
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

/// The result of asking a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Unknown,
    Unreachable,
    NoCluster,
    /// The address leads back to this node.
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

    /// The seeds' addresses, without this node's own.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        let others = self.seeds.iter().filter(|seed| seed.outcome != Outcome::Myself);
        others.map(|seed| &seed.address)
    }

    /// Whether this node founds a cluster if no seed has one.
    pub(super) fn may_found(&self) -> bool {
        self.is_first
    }

    /// Whether this node may tell others of its cluster.
    pub(super) fn is_durable(&self) -> bool {
        self.founding.is_none()
    }

    /// A revision is durable. Returns whether the founder was waiting for it.
    pub(super) fn on_durable(&mut self, revision: u64, now_ms: u64) -> bool {
        let done = self.founding.is_some_and(|founding| revision >= founding);
        if done {
            self.founding = None;
            self.company_until_ms = now_ms + self.patience_ms;
        }
        done
    }

    /// Whether seeds that were waiting when this node founded are about to join.
    pub(super) fn expects_others(&self, now_ms: u64) -> bool {
        self.has_company && now_ms < self.company_until_ms
    }

    /// Asks the seeds again without waiting, because another node knows more than before.
    pub(super) fn ask_soon(&mut self) {
        self.next_question_ms = 0;
    }

    /// The message of this round was not delivered. Returns whether it was a question to a seed.
    pub(super) fn on_unreachable(&mut self, round: u64) -> bool {
        self.settle(round, Outcome::Unreachable)
    }

    /// The question of this round came back to its sender.
    pub(super) fn on_myself(&mut self, round: u64) {
        if self.settle(round, Outcome::Myself) {
            let myself = |seed: &Seed| {
                seed.outcome == Outcome::Myself && Some(&seed.address) == self.first.as_ref()
            };
            self.is_first |= self.seeds.iter().any(myself);
        }
    }

    /// The seed asked in this round knows no cluster.
    pub(super) fn on_no_cluster(&mut self, round: u64) {
        self.settle(round, Outcome::NoCluster);
    }

    /// A node looks for a cluster, and this node has none to offer yet.
    pub(super) fn on_asked(&mut self, from: NodeId, address: &Address) {
        if self.waiting.len() < MAX_MEMBERS || self.waiting.contains_key(&from) {
            self.waiting.insert(from, address.clone());
        }
    }

    /// Takes the nodes that asked before there was a cluster.
    pub(super) fn waiting(&mut self) -> BTreeMap<NodeId, Address> {
        std::mem::take(&mut self.waiting)
    }

    /// A node with a smaller id would found a cluster, too: this node lets it.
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

    /// Whether every other seed had enough time to answer.
    fn is_time_to_found(&self, now_ms: u64) -> bool {
        let waited_ms = now_ms.saturating_sub(self.started_ms.unwrap_or(now_ms));
        let settled = self.seeds.iter().all(|seed| match seed.outcome {
            Outcome::NoCluster | Outcome::Myself => true,
            Outcome::Unreachable => waited_ms >= self.patience_ms,
            Outcome::Unknown => waited_ms >= 2 * self.patience_ms,
        });
        self.is_first && settled && now_ms >= self.yield_until_ms
    }

    /// Why a node that looks for a cluster is not ready.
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
    /// The seeds that may know an older cluster of this first seed: they have not denied it, and have not
    /// joined this one. Seeds may be listed under other addresses than their own, so there are none once
    /// the cluster has had a member for each.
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

    /// One step of looking for a cluster.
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

    /// Founds a cluster. Other nodes hear of it only when it is durable.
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

    /// Asks again for the revision to be made durable, because the store may have failed.
    pub(super) fn insist(&mut self, now_ms: u64) {
        if self.birth.insist_after_ms == 0 {
            self.birth.insist_after_ms = now_ms + self.pace.patience_ms;
        } else if now_ms >= self.birth.insist_after_ms {
            self.birth.insist_after_ms = now_ms + self.pace.patience_ms;
            self.asked_revision = 0;
        }
    }

    /// Meets a peer that has no cluster either, and lets it found one if it has the smaller id.
    pub(super) fn meet_founder(&mut self, peer: NodeId, may_found: bool, now_ms: u64) {
        if may_found && peer < self.identity.node {
            self.birth.yield_to(now_ms, self.pace.patience_ms);
        }
    }
}
