//! How a cluster was bootstrapped, and whether it is still provisional.
//!
//! To a first seed with an empty disk, an outage of the other seeds looks like a first start. A
//! cluster that it bootstraps without a response from all of them is *provisional*: a missing seed
//! may belong to the original cluster. The [admission check](super::admission) then makes every
//! member rejoin that one.
//!
//! Guarantees: a node learns the origin from the message that makes it a member. The set of missing
//! seeds only shrinks, so a confirmed cluster never becomes provisional again. A provisional cluster
//! starts no Raft groups, because two histories of a strict table could not be merged.

use std::collections::BTreeSet;

use kinfold_causality::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::{Address, MAX_SEEDS, Membership};

/// Name of the store's metadata record for the [`ClusterOrigin`]. It is separate from the membership
/// record, which earlier releases must be able to read.
pub const ORIGIN_RECORD: &str = "origin";

/// The circumstances of a cluster's bootstrap. Releases up to 0.4 did not record them, and their
/// clusters count as confirmed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterOrigin {
    pub cluster: ClusterId,
    pub bootstrap_node: NodeId,
    /// The wall clock of `bootstrap_node` at the bootstrap.
    pub bootstrapped_at_us: u64,
    /// The seeds that did not respond before the bootstrap, and have not joined since.
    pub missing_seeds: BTreeSet<Address>,
}

impl ClusterOrigin {
    /// Returns whether a seed may belong to an earlier cluster.
    pub fn is_provisional(&self) -> bool {
        !self.missing_seeds.is_empty()
    }

    /// Returns whether this cluster was bootstrapped first. The order is total, so two clusters
    /// never yield to each other.
    pub(super) fn predates(&self, other: &ClusterOrigin) -> bool {
        (self.bootstrapped_at_us, self.cluster) < (other.bootstrapped_at_us, other.cluster)
    }

    /// Encodes the origin as JSON, so that later releases can add fields.
    pub fn to_bytes(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings encode into memory")
    }
}

impl Membership {
    /// Returns the cluster's origin, or `None` if it is unknown or this node has no cluster.
    pub fn origin(&self) -> Option<&ClusterOrigin> {
        self.origin.as_ref()
    }

    /// Returns the seeds whose absence makes the cluster provisional.
    pub fn missing_seeds(&self) -> impl Iterator<Item = &Address> {
        self.origin.iter().flat_map(|origin| &origin.missing_seeds)
    }

    /// Merges a stored or gossiped origin. Ignores one that is invalid or describes another cluster.
    pub(super) fn merge_origin(&mut self, origin: ClusterOrigin) {
        if Some(origin.cluster) != self.cluster || origin.missing_seeds.len() > MAX_SEEDS {
            return;
        }
        if self.origin.is_some() {
            self.retain_missing_seeds(|_, seed| origin.missing_seeds.contains(seed));
        } else {
            self.origin = Some(origin);
            self.revision += 1;
        }
    }

    /// Removes the seeds that have joined from the missing seeds.
    pub(super) fn update_missing_seeds(&mut self) {
        let Some(origin) = self.origin.as_ref().filter(|origin| origin.is_provisional()) else {
            return;
        };
        // The operator gives up on a seed by removing it from the bootstrap node's config. The lists
        // of other nodes prove nothing, because one address is enough to join.
        let has_full_seed_list = origin.bootstrap_node == self.identity.node
            || self.is_removed(origin.bootstrap_node) && self.is_first_seed();
        let is_confirmed = has_full_seed_list
            && self.bootstrap.seed_addresses().all(|seed| self.has_seed_joined(seed));
        self.retain_missing_seeds(|membership, seed| {
            !is_confirmed && !membership.has_seed_joined(seed)
        });
    }

    /// Returns whether a current or former member has this seed address.
    pub(super) fn has_seed_joined(&self, seed: &Address) -> bool {
        self.members.values().any(|member| member.address == *seed)
            || self.bootstrap.is_member_alias(seed)
    }

    fn retain_missing_seeds(&mut self, is_missing: impl Fn(&Self, &Address) -> bool) {
        let seeds = self.missing_seeds().filter(|seed| is_missing(self, seed)).cloned().collect();
        if let Some(origin) = self.origin.as_mut().filter(|origin| origin.missing_seeds != seeds) {
            origin.missing_seeds = seeds;
            self.revision += 1;
            self.gossip.schedule_urgent_round();
        }
    }
}
