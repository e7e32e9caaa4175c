//! Which node bootstrapped a cluster, and when. That node's config file defines the first tables.
//!
//! Guarantees: a node learns the origin from the message that makes it a member.

use std::collections::BTreeSet;

use kinfold_causality::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

use super::{Address, Membership};

/// Name of the store's metadata record for the [`ClusterOrigin`]. It is separate from the membership
/// record, which earlier releases must be able to read.
pub const ORIGIN_RECORD: &str = "origin";

/// The circumstances of a cluster's bootstrap. Releases up to 0.4 did not record them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterOrigin {
    pub cluster: ClusterId,
    pub bootstrap_node: NodeId,
    /// The wall clock of `bootstrap_node` at the bootstrap.
    pub bootstrapped_at_us: u64,
    /// Emptied when an origin is loaded or received. Releases 0.5 to 0.8 leave a cluster that has
    /// missing seeds to join another. The empty set makes them stay, as this release does.
    pub missing_seeds: BTreeSet<Address>,
}

impl ClusterOrigin {
    /// Returns the origin as this release stores and sends it, or `None` if it does not describe
    /// `cluster`. A forked directory, for example, still has the origin of the original cluster.
    pub(super) fn adopt(self, cluster: Option<ClusterId>) -> Option<Self> {
        (Some(self.cluster) == cluster)
            .then(|| ClusterOrigin { missing_seeds: BTreeSet::new(), ..self })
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

    /// Adopts a stored or gossiped origin, unless this node already knows its cluster's.
    pub(super) fn merge_origin(&mut self, origin: ClusterOrigin) {
        if self.origin.is_none()
            && let Some(origin) = origin.adopt(self.cluster)
        {
            self.origin = Some(origin);
            self.revision += 1;
        }
    }
}
