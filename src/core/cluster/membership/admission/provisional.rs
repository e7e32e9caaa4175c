//! Decides whether a member of a [provisional cluster](crate::membership::origin) has met the
//! original cluster.

use super::{
    AdmissionCheck, AdmissionDecision, PeerReport, QueryOutcomes, StoredIdentity, reports,
};
use crate::membership::origin::ClusterOrigin;
use crate::membership::{Address, MemberStatus};
use crate::planted_bugs::{PlantedBug, is_planted};

impl AdmissionCheck<'_> {
    /// Returns the decision to join the original cluster, or `None` if no report comes from it.
    /// Always returns `None` in a confirmed cluster.
    pub(super) fn find_original_cluster(
        &self,
        stored: &StoredIdentity,
        outcomes: &QueryOutcomes,
    ) -> Option<AdmissionDecision> {
        let local_cluster = stored.cluster?;
        let bug = if stored.peer_addresses.is_empty() {
            PlantedBug::SingletonClusterNeverJoins
        } else {
            PlantedBug::ProvisionalClusterNeverRejoins
        };
        if stored.status == MemberStatus::Removed || is_planted(bug) {
            return None;
        }
        reports(outcomes).find_map(|(address, report)| {
            let peer_cluster = report.cluster.filter(|cluster| *cluster != local_cluster)?;
            let has_member_rejoined = report.abandoned.contains(&local_cluster);
            let must_rejoin = match &stored.origin {
                Some(origin) if !origin.is_provisional() => false,
                Some(origin) => {
                    has_member_rejoined || self.is_original_cluster(stored, origin, address, report)
                }
                // This node joined while it, or the seed that it contacted, ran an earlier release.
                None => has_member_rejoined,
            };
            must_rejoin.then(|| AdmissionDecision::Join { address: address.clone(), peer_cluster })
        })
    }

    fn is_original_cluster(
        &self,
        stored: &StoredIdentity,
        origin: &ClusterOrigin,
        address: &Address,
        report: &PeerReport,
    ) -> bool {
        if is_planted(PlantedBug::OriginalClusterYields) {
            return true;
        }

        // A member that reports another cluster without having rejoined has lost its disk.
        let is_seed =
            origin.missing_seeds.contains(address) || self.identity.seeds.contains(address);
        if !is_seed || stored.peer_addresses.contains(address) {
            return false;
        }

        let is_only_member = stored.peer_addresses.is_empty();
        match &report.origin {
            Some(other) if other.is_provisional() => other.predates(origin),
            // A confirmed cluster never yields. It came first, whatever the clocks say, if it knows
            // the node that bootstrapped this one.
            Some(other) => {
                let knows_bootstrap_node = origin.bootstrap_node == stored.node
                    && report
                        .known
                        .as_ref()
                        .is_some_and(|own| own.address == self.identity.address);
                other.predates(origin) || knows_bootstrap_node || is_only_member
            }
            // Use the tie-breaker of earlier releases with a single node that is willing to join.
            None if report.would_join.contains(&self.identity.address) => {
                is_only_member && report.cluster < Some(origin.cluster)
            }
            None => true,
        }
    }
}
