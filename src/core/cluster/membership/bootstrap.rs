//! Bootstrap: how a node without persisted state discovers its cluster or creates one.
//!
//! Guarantees: only a node that is first in its own seed list bootstraps a cluster, and only after
//! every other seed has answered that it has none. It announces the cluster only after persisting
//! it. All other nodes poll the seeds until one reports a cluster.
//!
//! With the seed list a, b, c on every node:
//!
//! - a starts first: its connections are refused, and it waits for b and c.
//! - a starts last: b and c report no cluster, so a bootstraps immediately and notifies them, and
//!   they join.
//! - a crashes while bootstrapping: the cluster was not announced before it was durable, so a
//!   either recovers it or bootstraps another. Only one cluster exists.
//! - a was wiped: it waits until b or c reports the cluster, and joins it.
//! - a restarts with its state: this module is not involved.
//!
//! If `require_all_seeds` is off, a seed that stays silent for `seed_timeout_ms` counts as having no
//! cluster.
//!
//! If the seed lists disagree and two nodes would bootstrap, the one with the smaller id does and
//! the other waits, provided that they can reach each other.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kinfold_causality::id::{ClusterId, NodeId};

use super::origin::ClusterOrigin;
use super::{
    Address, GossipMessage, MAX_MEMBERS, MAX_SEEDS, Membership, MembershipEffect, NodeIdentity,
    NotReadyReason,
};
use crate::layout::Layout;
use crate::planted_bugs::{PlantedBug, is_planted};

/// Number of recent requests tracked per seed. Responses to older requests are ignored.
const TRACKED_REQUESTS_PER_SEED: usize = 4;
/// Number of unanswered requests after which the node's readiness status reports a seed as
/// unresponsive.
const MISSED_RESPONSE_THRESHOLD: u32 = 3;

/// The settings and stored state that concern the bootstrap of a node's cluster.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// Whether the node bootstraps a cluster only after every seed has reported that it has none.
    pub require_all_seeds: bool,
    /// The stored origin of the node's cluster.
    pub origin: Option<ClusterOrigin>,
}

impl Default for BootstrapOptions {
    /// Returns the options of a new node with the default config.
    fn default() -> Self {
        BootstrapOptions { require_all_seeds: true, origin: None }
    }
}

/// The state of cluster discovery and bootstrap on this node.
#[derive(Debug)]
pub(super) struct BootstrapState {
    seeds: Vec<Seed>,
    /// The first configured seed address, for status messages.
    first_seed: Option<Address>,
    is_first_seed: bool,
    started_ms: Option<u64>,
    next_poll_ms: u64,
    /// Until this time, this node defers bootstrapping to a node with a smaller id.
    defer_bootstrap_until_ms: u64,
    /// The gossip round and seed index of each recent request.
    recent_requests: VecDeque<(u64, usize)>,
    /// The revision of the membership record that must be durable before the new cluster is
    /// announced.
    pending_revision: Option<u64>,
    /// Nodes that tried to join before the cluster existed, to be notified after bootstrap.
    waiting_nodes: BTreeMap<NodeId, Address>,
    /// When to retry persisting `pending_revision`, or 0 if no retry is scheduled yet.
    persist_retry_at_ms: u64,
    /// Whether this process bootstrapped its cluster.
    pub(super) has_bootstrapped: bool,
    /// Whether another seed was waiting for a cluster when this node bootstrapped.
    has_waiting_seeds: bool,
    expect_joins_until_ms: u64,
    seed_timeout_ms: u64,
    require_all_seeds: bool,
}

#[derive(Debug)]
struct Seed {
    address: Address,
    missed_responses: u32,
    status: SeedStatus,
}

/// The latest result of polling a seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SeedStatus {
    Unknown,
    Unreachable,
    NoCluster,
    /// The seed address resolves to this node.
    LocalNode,
}

impl BootstrapState {
    pub(super) fn new(identity: &NodeIdentity) -> Self {
        let mut seeds: Vec<Seed> = Vec::new();
        for address in &identity.seeds {
            let is_duplicate = seeds.iter().any(|seed| seed.address == *address);
            if *address != identity.address && !is_duplicate && seeds.len() < MAX_SEEDS {
                seeds.push(Seed {
                    address: address.clone(),
                    missed_responses: 0,
                    status: SeedStatus::Unknown,
                });
            }
        }
        let first_seed = identity.seeds.first().cloned();
        BootstrapState {
            seeds,
            is_first_seed: first_seed
                .as_ref()
                .is_none_or(|first_seed| *first_seed == identity.address),
            first_seed,
            started_ms: None,
            next_poll_ms: 0,
            defer_bootstrap_until_ms: 0,
            recent_requests: VecDeque::new(),
            pending_revision: None,
            waiting_nodes: BTreeMap::new(),
            persist_retry_at_ms: 0,
            has_bootstrapped: false,
            has_waiting_seeds: false,
            expect_joins_until_ms: 0,
            seed_timeout_ms: 0,
            require_all_seeds: BootstrapOptions::default().require_all_seeds,
        }
    }

    /// Returns the seed addresses, excluding this node's own.
    pub(super) fn seed_addresses(&self) -> impl Iterator<Item = &Address> {
        let other_seeds = self.seeds.iter().filter(|seed| seed.status != SeedStatus::LocalNode);
        other_seeds.map(|seed| &seed.address)
    }

    /// Returns whether this node would bootstrap a cluster if no seed has one.
    pub(super) fn may_bootstrap(&self) -> bool {
        self.is_first_seed
    }

    /// Returns false while a newly bootstrapped cluster is not persisted yet and must not be
    /// announced.
    pub(super) fn is_durable(&self) -> bool {
        self.pending_revision.is_none()
    }

    /// Records that `revision` is durable. Returns true if that completes the bootstrap.
    pub(super) fn on_durable(&mut self, revision: u64, now_ms: u64) -> bool {
        let completes_bootstrap =
            self.pending_revision.is_some_and(|pending_revision| revision >= pending_revision);
        if completes_bootstrap {
            self.pending_revision = None;
            self.expect_joins_until_ms = now_ms + self.seed_timeout_ms;
        }
        completes_bootstrap
    }

    /// Returns whether seeds that were waiting at bootstrap are still expected to join shortly.
    pub(super) fn expects_joins(&self, now_ms: u64) -> bool {
        self.has_waiting_seeds && now_ms < self.expect_joins_until_ms
    }

    /// Polls the seeds on the next tick, because a peer has shown that a cluster exists.
    pub(super) fn poll_seeds_now(&mut self) {
        self.next_poll_ms = 0;
    }

    /// Marks the seed polled in `round` as unreachable. Returns false if that round was not a seed
    /// poll.
    pub(super) fn on_unreachable(&mut self, round: u64) -> bool {
        self.record_seed_status(round, SeedStatus::Unreachable)
    }

    /// Records that the seed polled in `round` is this node itself.
    pub(super) fn on_own_request(&mut self, round: u64) {
        if self.record_seed_status(round, SeedStatus::LocalNode) {
            let is_local_first_seed = |seed: &Seed| {
                seed.status == SeedStatus::LocalNode
                    && Some(&seed.address) == self.first_seed.as_ref()
            };
            self.is_first_seed |= self.seeds.iter().any(is_local_first_seed);
        }
    }

    /// Records that the seed polled in `round` is not in a cluster.
    pub(super) fn on_no_cluster(&mut self, round: u64) {
        self.record_seed_status(round, SeedStatus::NoCluster);
    }

    fn seeds_without_response(&self) -> impl Iterator<Item = &Address> {
        let has_no_response =
            |seed: &&Seed| matches!(seed.status, SeedStatus::Unknown | SeedStatus::Unreachable);
        self.seeds.iter().filter(has_no_response).map(|seed| &seed.address)
    }

    /// Records a node that wants to join before this node has a cluster.
    pub(super) fn on_join_request(&mut self, from: NodeId, address: &Address) {
        if self.waiting_nodes.len() < MAX_MEMBERS || self.waiting_nodes.contains_key(&from) {
            self.waiting_nodes.insert(from, address.clone());
        }
    }

    /// Drains the nodes that tried to join before the cluster existed.
    pub(super) fn take_waiting_nodes(&mut self) -> BTreeMap<NodeId, Address> {
        std::mem::take(&mut self.waiting_nodes)
    }

    /// Postpones bootstrapping, because a node with a smaller id is also about to bootstrap.
    pub(super) fn defer_to_peer(&mut self, now_ms: u64, seed_timeout_ms: u64) {
        self.defer_bootstrap_until_ms = now_ms + seed_timeout_ms;
    }

    fn record_seed_status(&mut self, round: u64, status: SeedStatus) -> bool {
        let Some(&(_, seed)) =
            self.recent_requests.iter().find(|(request_round, _)| *request_round == round)
        else {
            return false;
        };
        let seed = &mut self.seeds[seed];
        seed.missed_responses = 0;
        if seed.status != SeedStatus::LocalNode {
            seed.status = status;
        }
        true
    }

    /// Returns whether this node is the first seed, is not deferring to a peer, and need not wait
    /// for any other seed.
    fn should_bootstrap(&self, now_ms: u64) -> bool {
        let waited_ms = now_ms.saturating_sub(self.started_ms.unwrap_or(now_ms));
        let waits_for_all_seeds =
            self.require_all_seeds && !is_planted(PlantedBug::BootstrapWithoutSeeds);
        let all_seeds_resolved = self.seeds.iter().all(|seed| match seed.status {
            SeedStatus::NoCluster | SeedStatus::LocalNode => true,
            _ if waits_for_all_seeds => false,
            SeedStatus::Unreachable => waited_ms >= self.seed_timeout_ms,
            SeedStatus::Unknown => waited_ms >= 2 * self.seed_timeout_ms,
        });
        self.is_first_seed && all_seeds_resolved && now_ms >= self.defer_bootstrap_until_ms
    }

    /// Returns the not-ready reason of a node that is still discovering its cluster.
    pub(super) fn not_ready_reason(&self) -> NotReadyReason {
        let missing_seeds: Vec<&str> = self.seeds_without_response().map(|seed| &**seed).collect();
        if self.is_first_seed && self.require_all_seeds && !missing_seeds.is_empty() {
            return NotReadyReason::AwaitingSeeds { seeds: missing_seeds.join(", ") };
        }
        let status = |status| self.seeds.iter().any(|seed| seed.status == status);
        let is_unresponsive = |seed: &Seed| match seed.status {
            SeedStatus::Unreachable | SeedStatus::LocalNode => true,
            SeedStatus::Unknown => seed.missed_responses >= MISSED_RESPONSE_THRESHOLD,
            SeedStatus::NoCluster => false,
        };
        if let Some(first_seed) = self.first_seed.clone().filter(|_| status(SeedStatus::NoCluster))
        {
            return NotReadyReason::NoClusterYet { first_seed };
        }
        if self.is_first_seed || !self.seeds.iter().all(is_unresponsive) {
            return NotReadyReason::DiscoveringCluster;
        }
        let seeds: Vec<String> = self.seed_addresses().map(ToString::to_string).collect();
        NotReadyReason::SeedsUnreachable { seeds: seeds.join(", ") }
    }
}

impl Membership {
    /// Applies `options`. Must be called before the first message is delivered.
    pub fn set_bootstrap_options(&mut self, options: BootstrapOptions) {
        self.bootstrap.require_all_seeds = options.require_all_seeds;
        if let Some(origin) = options.origin {
            self.merge_origin(origin);
        }
    }

    /// Polls the seeds when due, and bootstraps a cluster if none exists and this node is the first
    /// seed.
    pub(super) fn discover_cluster(
        &mut self,
        now_ms: u64,
        now_us: u64,
        rng: &mut dyn FnMut() -> u64,
    ) {
        self.bootstrap.seed_timeout_ms = self.timing.seed_timeout_ms;
        self.bootstrap.started_ms.get_or_insert(now_ms);
        if now_ms >= self.bootstrap.next_poll_ms {
            self.bootstrap.next_poll_ms = now_ms + self.timing.seed_poll_interval_ms;
            for index in 0..self.bootstrap.seeds.len() {
                if self.bootstrap.seeds[index].status != SeedStatus::LocalNode {
                    self.poll_seed(index, now_us);
                }
            }
        }
        if self.join_blocker.is_none() && self.bootstrap.should_bootstrap(now_ms) {
            self.bootstrap_cluster(ClusterId(rng()), now_us);
        }
    }

    fn poll_seed(&mut self, index: usize, now_us: u64) {
        let digest = self.build_digest(now_us);
        let bootstrap = &mut self.bootstrap;
        bootstrap.recent_requests.push_back((digest.round, index));
        if bootstrap.recent_requests.len() > TRACKED_REQUESTS_PER_SEED * bootstrap.seeds.len() {
            bootstrap.recent_requests.pop_front();
        }
        let seed = &mut bootstrap.seeds[index];
        seed.missed_responses = seed.missed_responses.saturating_add(1);
        self.effects.push(MembershipEffect::SendToAddress {
            address: seed.address.clone(),
            message: GossipMessage::Digest(Box::new(digest)),
        });
    }

    /// Bootstraps a new cluster. It is announced only once it is durable.
    fn bootstrap_cluster(&mut self, cluster: ClusterId, now_us: u64) {
        self.cluster = Some(cluster);
        self.catalog.require_format_version(self.identity.wire_version);
        self.catalog_digest = self.catalog.root_digest();
        // The tables that are already defined depend on the format.
        self.effects.push(MembershipEffect::CatalogChanged);
        self.origin = Some(ClusterOrigin {
            cluster,
            bootstrap_node: self.identity.node,
            bootstrapped_at_us: now_us,
            missing_seeds: BTreeSet::new(),
        });
        let bootstrap_node = self.candidate_of(self.local_member());
        let NodeIdentity { partitions, replicas, .. } = self.identity;
        self.bootstrap.has_bootstrapped = true;
        self.bootstrap.has_waiting_seeds =
            self.bootstrap.seeds.iter().any(|seed| seed.status == SeedStatus::NoCluster);
        self.gossip.mark_caught_up();
        self.add_layout(Layout::bootstrap(partitions, replicas, bootstrap_node));
        self.mark_newest_synced();
        self.advance_layouts();
        self.bootstrap.pending_revision = Some(self.revision);
        self.bootstrap.persist_retry_at_ms = 0;
    }

    /// Periodically repeats the request to persist the new cluster, in case the store write failed.
    pub(super) fn retry_persist(&mut self, now_ms: u64) {
        if self.bootstrap.persist_retry_at_ms == 0 {
            self.bootstrap.persist_retry_at_ms = now_ms + self.timing.seed_timeout_ms;
        } else if now_ms >= self.bootstrap.persist_retry_at_ms {
            self.bootstrap.persist_retry_at_ms = now_ms + self.timing.seed_timeout_ms;
            self.persist_requested_revision = 0;
        }
    }

    /// Handles contact between two nodes without a cluster. Postpones this node's bootstrap if the
    /// peer may also bootstrap and has the smaller id.
    pub(super) fn on_bootstrap_candidate(
        &mut self,
        peer: NodeId,
        may_bootstrap: bool,
        now_ms: u64,
    ) {
        if may_bootstrap && peer < self.identity.node {
            self.bootstrap.defer_to_peer(now_ms, self.timing.seed_timeout_ms);
        }
    }
}
