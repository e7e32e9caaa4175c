//! Startup admission check: decides whether a node may assume the identity stored in its data
//! directory.
//!
//! A data directory can be copied, moved, restored, or started under any name. A starting node
//! therefore compares it with reports from its peers *before* it writes to the directory. The
//! runtime collects the reports, [`AdmissionCheck::decide_admission`] decides, and the runtime executes the
//! decision.
//!
//! Guarantees:
//!
//! - The decision is a deterministic function of the responses.
//! - A rejection needs no disk write and leaves the directory unchanged.
//! - A running node keeps its name.
//! - A node starts if no peer responds, because a cluster-wide power failure looks the same.
//! - A node does not start while a running member is older than the previous release.
//!
//! A copy is not detected while its original is unreachable. When the two meet, one withdraws: the
//! one whose directory was moved, or else the one that started later
//! ([`ProcessInstance::yields_to`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinfold_causality::id::{ClusterId, NodeId, Partition, TableId};
use serde::{Deserialize, Serialize};

use super::lease::HeartbeatLease;
use super::origin::ClusterOrigin;
use super::{
    Address, MemberStatus, MembershipFault, MembershipRecord, NodeIdentity, layout_fingerprint,
};
use crate::format;
use crate::layout::{Layout, PlacementCandidate};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of seed and member addresses that a starting node queries to verify its identity.
/// A few responses are enough, and each query costs a connection.
pub const MAX_QUERIED_ADDRESSES: usize = 128;

/// Identifies one run of a node's process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ProcessInstance {
    /// A random id chosen at startup, unique to this run.
    pub id: u64,
    /// Whether the data directory has been moved or copied from where it was created.
    pub moved: bool,
    /// Wall-clock time at which the process started.
    pub began_us: u64,
}

impl ProcessInstance {
    /// Returns whether this process must give up its node name to `other`, a process running under
    /// the same name. Both processes compute the same winner.
    pub fn yields_to(&self, other: &ProcessInstance) -> bool {
        let precedence = |process: &ProcessInstance| (process.moved, process.began_us, process.id);
        precedence(self) > precedence(other)
    }
}

/// A peer's membership record of the queried node name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MemberReport {
    pub address: Address,
    pub status: MemberStatus,
    pub is_up: bool,
    pub born: u64,
    pub incarnation: u64,
    pub heartbeat: u64,
    /// The node's previous incarnation and the last heartbeat seen from it.
    #[serde(default)]
    pub before: Option<(u64, u64)>,
}

/// The data of which a node holds the only replica: these tables' rows in these partitions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SoleReplicas {
    pub tables: BTreeSet<TableId>,
    pub partitions: BTreeSet<Partition>,
}

/// A peer's response to a starting node's query about a node name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerReport {
    /// Name of the responding node.
    pub name: Arc<str>,
    /// The responder's process instance.
    pub life: ProcessInstance,
    /// Whether the responder is active in a cluster. False while the responder is still running its
    /// own startup checks.
    pub serves: bool,
    pub cluster: Option<ClusterId>,
    /// Empty, and ignored if a peer sets it. Up to release 0.8, the seeds whose cluster the
    /// responder would join in place of its own.
    #[serde(default)]
    pub would_join: Vec<Address>,
    /// The minimum format version of the responder's cluster, or the first version unless it `serves`.
    #[serde(default)]
    pub oldest: u32,
    /// The format version of the responder's release, or `None` up to release 0.8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest: Option<u32>,
    #[serde(default)]
    pub known: Option<MemberReport>,
    /// Whether other fully synced members hold all data assigned to the queried node.
    #[serde(default)]
    pub could_refill: bool,
    /// Set if they hold all of it except for the tables with `n = 1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sole_replicas: Option<SoleReplicas>,
    /// How the responder's cluster was bootstrapped, if the responder knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<ClusterOrigin>,
    /// Empty, and ignored if a peer sets it. Up to release 0.8, the responder's former clusters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub abandoned: Vec<ClusterId>,
}

/// The result of querying one address for a peer report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryOutcome {
    Report(Box<PeerReport>),
    /// A node of this cluster, or of none, runs a release before the previous one.
    TooOld {
        name: Option<Arc<str>>,
    },
    /// No process listens at the address.
    ConnectionRefused,
    /// The address did not resolve, the query timed out, or the response could not be parsed.
    NoResponse,
}

/// The query outcome for each address.
pub type QueryOutcomes = BTreeMap<Address, QueryOutcome>;

/// The node identity and membership recorded in a data directory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredIdentity {
    pub node: NodeId,
    pub cluster: Option<ClusterId>,
    pub status: MemberStatus,
    /// The node's last recorded address.
    pub address: Option<Address>,
    pub join_incarnation: u64,
    pub incarnation: u64,
    /// The recorded addresses of the other members.
    pub peer_addresses: Vec<Address>,
    /// The persisted upper bound on the heartbeat counter that the node has gossiped, if any.
    pub lease: Option<HeartbeatLease>,
    /// By how long one of the directory's database files is older than the others, or 0.
    pub file_lag_us: u64,
}

impl StoredIdentity {
    /// Extracts the node's identity from its membership record. `lease` is the persisted upper
    /// bound on the node's heartbeat counter.
    pub fn from_record(record: &MembershipRecord, lease: Option<HeartbeatLease>) -> Self {
        let local_member = record.members.iter().find(|member| member.node == record.node);
        let peers = record
            .members
            .iter()
            .filter(|member| member.node != record.node && member.status != MemberStatus::Removed);
        StoredIdentity {
            node: record.node,
            cluster: record.cluster,
            status: local_member.map_or(MemberStatus::Joining, |local_member| local_member.status),
            address: local_member.map(|local_member| local_member.address.clone()),
            join_incarnation: local_member.map_or(1, |local_member| local_member.join_incarnation),
            incarnation: record.incarnation,
            peer_addresses: peers.map(|member| member.address.clone()).collect(),
            // Ignore a heartbeat lease from an earlier incarnation: release 0.1 did not renew it.
            lease: lease.filter(|lease| lease.incarnation == record.incarnation),
            file_lag_us: 0,
        }
    }

    /// Returns whether a peer has seen a higher heartbeat counter from this node than the upper
    /// bound stored on disk, which shows that the data directory is an old copy.
    fn is_older_than(&self, member: &MemberReport) -> bool {
        let exceeds_lease = |incarnation: u64, heartbeat: u64| {
            let lease = self.lease.filter(|_| incarnation == self.incarnation);
            lease.is_some_and(|lease| heartbeat > lease.heartbeat)
        };
        exceeds_lease(member.incarnation, member.heartbeat)
            || member
                .before
                .is_some_and(|(incarnation, heartbeat)| exceeds_lease(incarnation, heartbeat))
    }
}

/// The inputs for checking that a node may use the identity in its data directory, at startup or
/// while running.
#[derive(Clone, Debug)]
pub struct AdmissionCheck<'a> {
    pub identity: &'a NodeIdentity,
    pub process: ProcessInstance,
    /// The identity in the data directory, or `None` if the directory is empty.
    pub stored_identity: Option<&'a StoredIdentity>,
    /// Whether an operator created this cluster as an independent copy of another.
    pub is_forked: bool,
    /// See [`DataDirState::disk_was_full`](super::startup::DataDirState::disk_was_full).
    pub disk_was_full: bool,
    /// Minimum age of a tombstone before it may be purged.
    pub tombstone_grace_us: u64,
    pub now_us: u64,
    /// Whether the node is already active in its cluster.
    pub is_serving: bool,
}

/// The result of the admission check, for the runtime to execute.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AdmissionDecision {
    /// Query these additional peer addresses, then repeat the admission check.
    QueryMore(Vec<Address>),
    /// Start the node. If `is_stale`, the data directory is an old copy, and the node must resync
    /// before its replicas count toward quorums.
    Start { is_stale: bool },
    /// The directory is so old that tombstones may have been purged since. Move its items aside and
    /// rebuild from the other members. The `kept` items have no other replica, and are copied back.
    DiscardAndRebuild { staleness_us: u64, kept: SoleReplicas },
    /// Do not start yet, and retry: the fault may be transient.
    Wait(MembershipFault),
    /// Do not start until an operator intervenes.
    Reject(MembershipFault),
}

/// Returns whether a peer has reported that it belongs to a cluster.
pub fn has_found_cluster(outcomes: &QueryOutcomes) -> bool {
    reports(outcomes).any(|(_, report)| report.cluster.is_some())
}

impl AdmissionCheck<'_> {
    /// Returns the addresses to query first: this node's previous address, the seeds and the
    /// recorded members.
    pub fn initial_addresses(&self) -> Vec<Address> {
        let stored_identity = self.stored_identity.into_iter();
        let previous_address =
            stored_identity.clone().filter_map(|stored_identity| stored_identity.address.as_ref());
        let members =
            stored_identity.flat_map(|stored_identity| stored_identity.peer_addresses.iter());
        let mut seen_addresses = BTreeSet::from([&self.identity.address]);
        let addresses = previous_address.chain(&self.identity.seeds).chain(members);
        let addresses = addresses.filter(|address| seen_addresses.insert(*address)).cloned();
        addresses.take(MAX_QUERIED_ADDRESSES).collect()
    }

    /// Decides whether this node may start, based on the peer responses collected so far.
    pub fn decide_admission(&self, outcomes: &QueryOutcomes) -> AdmissionDecision {
        if let Some(rejection) = self.check_directory() {
            return rejection;
        }
        if let Some(fault) = self.check_releases(outcomes) {
            return AdmissionDecision::Wait(fault);
        }
        if let Some(decision) = self.check_name_conflict(outcomes) {
            return decision;
        }
        if let Some(decision) = self.check_cluster_id(outcomes) {
            return decision;
        }
        self.check_staleness(outcomes)
    }

    /// Rejects a directory that belongs to another node or to a removed one. Returns `None` if the
    /// check passes.
    fn check_directory(&self) -> Option<AdmissionDecision> {
        let stored_identity = self.stored_identity.filter(|_| !self.is_serving)?;
        if stored_identity.node != self.identity.node {
            if is_planted(PlantedBug::ForeignDataDirAccepted) {
                return None;
            }
            return Some(AdmissionDecision::Reject(MembershipFault::ForeignDataDir));
        }
        (stored_identity.status == MemberStatus::Removed)
            .then_some(AdmissionDecision::Reject(MembershipFault::Removed))
    }

    /// Returns whether a peer that is too old would keep this node from starting or joining. A node that
    /// serves its cluster only rejects that peer's connections.
    pub fn waits_for_old_peers(&self) -> bool {
        !self.is_serving || self.local_cluster().is_none()
    }

    /// Returns the cluster that the data directory belongs to.
    pub fn local_cluster(&self) -> Option<ClusterId> {
        self.stored_identity?.cluster
    }

    /// Returns a fault if a peer's release is too old for this one, or its cluster too new.
    fn check_releases(&self, outcomes: &QueryOutcomes) -> Option<MembershipFault> {
        outcomes.iter().find_map(|(address, outcome)| {
            let address = address.clone();
            match outcome {
                QueryOutcome::TooOld { name } if self.waits_for_old_peers() => {
                    Some(MembershipFault::PeerTooOld { name: name.clone(), address })
                }
                QueryOutcome::Report(report)
                    if report.oldest > format::NEWEST
                        && self.local_cluster().is_none_or(|it| report.cluster == Some(it)) =>
                {
                    Some(MembershipFault::ReleaseTooOld { address })
                }
                _ => None,
            }
        })
    }

    fn is_own_report(&self, report: &PeerReport) -> bool {
        report.life.id == self.process.id
    }

    /// Returns the queried addresses, other than the advertised one, that turned out to belong to
    /// this process.
    pub fn own_address_aliases<'r>(
        &self,
        outcomes: &'r QueryOutcomes,
    ) -> impl Iterator<Item = &'r Address> {
        let (process_id, local_address) = (self.process.id, self.identity.address.clone());
        reports(outcomes)
            .filter(move |(address, report)| {
                **address != local_address && report.life.id == process_id
            })
            .map(|(address, _)| address)
    }

    /// Checks whether another running process has a better claim to this node's name. Returns
    /// `None` if there is no conflict.
    fn check_name_conflict(&self, outcomes: &QueryOutcomes) -> Option<AdmissionDecision> {
        if is_planted(PlantedBug::DuplicateNodeNameIgnored) {
            return None;
        }
        let name_in_use_fault =
            |address: &Address| MembershipFault::NameInUse { address: address.clone() };
        let local_cluster = self.local_cluster();
        // The same name in a different cluster is not a conflict.
        let is_other_cluster = |report: &PeerReport| {
            local_cluster.is_some()
                && report.cluster != local_cluster
                && (self.is_forked || report.cluster.is_some())
        };
        let has_same_name = |report: &PeerReport| {
            NodeId::from_name(&report.name) == self.identity.node && !is_other_cluster(report)
        };
        for (address, report) in reports(outcomes) {
            if !has_same_name(report) || self.is_own_report(report) || !report.serves {
                continue;
            }
            if !self.is_serving || self.process.yields_to(&report.life) {
                return Some(AdmissionDecision::Reject(name_in_use_fault(address)));
            }
        }
        let mut addresses_to_query = BTreeSet::new();
        for member in reports(outcomes).filter_map(|(_, report)| self.member_report(report)) {
            if member.address == self.identity.address || member.status == MemberStatus::Removed {
                continue;
            }
            match outcomes.get(&member.address) {
                None if outcomes.len() < MAX_QUERIED_ADDRESSES => {
                    addresses_to_query.insert(member.address.clone());
                }
                // Delay startup: another process with this node's name did not respond, but a
                // member still sees that process as up.
                Some(QueryOutcome::NoResponse) if member.is_up && !self.is_serving => {
                    return Some(AdmissionDecision::Wait(name_in_use_fault(&member.address)));
                }
                _ => {}
            }
        }
        (!addresses_to_query.is_empty())
            .then(|| AdmissionDecision::QueryMore(addresses_to_query.into_iter().collect()))
    }

    /// Returns the peer's record of this node, or `None` if the peer has no record or belongs to a
    /// different cluster.
    fn member_report<'t>(&self, report: &'t PeerReport) -> Option<&'t MemberReport> {
        let local_cluster = self.local_cluster();
        let member = report.known.as_ref()?;
        (local_cluster.is_none() || report.cluster == local_cluster).then_some(member)
    }

    /// Checks that this node's cluster id matches its peers'. Returns `None` if it does.
    fn check_cluster_id(&self, outcomes: &QueryOutcomes) -> Option<AdmissionDecision> {
        let stored_identity = self.stored_identity?;
        let local_cluster = stored_identity.cluster?;
        let is_cluster_peer = |report: &PeerReport| {
            report.cluster == Some(local_cluster) && !self.is_own_report(report)
        };
        if self.is_forked || reports(outcomes).any(|(_, report)| is_cluster_peer(report)) {
            return None;
        }
        // A seed of another cluster does not stop a running node: the seed may be the one to blame.
        let is_starting_alone = !self.is_serving && stored_identity.peer_addresses.is_empty();
        let fault = reports(outcomes).find_map(|(address, report)| {
            let peer_cluster = report.cluster.filter(|cluster| *cluster != local_cluster)?;
            let address = address.clone();
            if is_starting_alone && self.identity.seeds.contains(&address) {
                return Some(MembershipFault::SeedInOtherCluster {
                    address,
                    peer_cluster,
                    local_cluster,
                });
            }
            let peer_lists_this_node =
                report.known.as_ref().is_some_and(|member| member.address == self.identity.address);
            peer_lists_this_node.then_some(MembershipFault::ClusterIdMismatch {
                address,
                peer_cluster,
                local_cluster,
            })
        });
        fault.map(AdmissionDecision::Wait)
    }

    /// Checks whether peers have seen later activity from this node than its data directory
    /// records.
    fn check_staleness(&self, outcomes: &QueryOutcomes) -> AdmissionDecision {
        let normal_start = AdmissionDecision::Start { is_stale: false };
        let Some(stored_identity) =
            self.stored_identity.filter(|stored_identity| stored_identity.cluster.is_some())
        else {
            return normal_start;
        };
        let relevant_reports =
            || reports(outcomes).filter(|(_, report)| self.member_report(report).is_some());
        let reported_membership =
            || relevant_reports().filter_map(|(_, report)| self.member_report(report));
        let is_removed = |reported_membership: &MemberReport| {
            reported_membership.status == MemberStatus::Removed
                && reported_membership.born >= stored_identity.join_incarnation
        };
        if !self.is_serving && reported_membership().any(is_removed) {
            return AdmissionDecision::Reject(MembershipFault::Removed);
        }
        let has_later_incarnation = |reported_membership: &MemberReport| {
            (reported_membership.born, reported_membership.incarnation)
                > (stored_identity.join_incarnation, stored_identity.incarnation)
                && !self.is_serving
        };
        let is_dir_stale = reported_membership().any(|reported_membership| {
            has_later_incarnation(reported_membership)
                || stored_identity.is_older_than(reported_membership)
        });
        // The store itself requests a resync for an old file, which suffices unless it is too old.
        let is_file_too_old = stored_identity.file_lag_us > self.tombstone_grace_us
            && reported_membership().next().is_some();
        if !is_dir_stale && !is_file_too_old || is_planted(PlantedBug::DiskRollbackUndetected) {
            return normal_start;
        }
        let lease = stored_identity.lease.filter(|_| is_dir_stale);
        let staleness_us = lease.map_or(0, |lease| self.now_us.saturating_sub(lease.alive_us));
        let staleness_us = staleness_us.max(stored_identity.file_lag_us);
        if staleness_us <= self.tombstone_grace_us || is_planted(PlantedBug::StaleDiskMerged) {
            return AdmissionDecision::Start { is_stale: true };
        }
        let mut kept_by_peer = relevant_reports().map(|(_, report)| {
            report.could_refill.then(SoleReplicas::default).or_else(|| report.sole_replicas.clone())
        });
        let kept = kept_by_peer.next().flatten();
        if let Some(kept) =
            kept.filter(|kept| kept_by_peer.all(|other| other.as_ref() == Some(kept)))
        {
            AdmissionDecision::DiscardAndRebuild { staleness_us, kept }
        } else if self.disk_was_full && !reported_membership().any(has_later_incarnation) {
            // Only the lease is outdated, and no tombstone is purged until this node has stored it.
            // Waiting could deadlock: a peer whose disk was also full must rebuild from this node.
            AdmissionDecision::Start { is_stale: true }
        } else {
            let staleness_hours = staleness_us / 3_600_000_000;
            AdmissionDecision::Wait(MembershipFault::DataDirTooOld { hours: staleness_hours })
        }
    }
}

fn reports(outcomes: &QueryOutcomes) -> impl Iterator<Item = (&Address, &PeerReport)> {
    outcomes.iter().filter_map(|(address, outcome)| match outcome {
        QueryOutcome::Report(report) => Some((address, &**report)),
        QueryOutcome::TooOld { .. }
        | QueryOutcome::ConnectionRefused
        | QueryOutcome::NoResponse => None,
    })
}

/// Derives the id of a cluster forked from `original_cluster`. All copies forked under the same
/// `name` get the same id.
pub fn forked_cluster_id(original_cluster: ClusterId, name: &str) -> ClusterId {
    ClusterId(NodeId::from_name(&format!("copy\0{original_cluster}\0{name}")).0)
}

impl MembershipRecord {
    /// Converts this record into that of a new single-node cluster. Keeps the catalog, and drops
    /// the other members and the layouts. Returns false if the record has no cluster.
    pub fn fork_cluster(&mut self, name: &str) -> bool {
        let (Some(original_cluster), Some(last_layout)) = (self.cluster, self.layouts.last())
        else {
            return false;
        };
        let node = self.node;
        self.members.retain(|member| member.node == node);
        let Some(local_member) = self.members.first_mut() else {
            return false;
        };
        let bootstrap_node = PlacementCandidate {
            node,
            weight_milli: local_member.weight_milli,
            zone: local_member.zone.clone(),
        };
        let layout =
            Layout::bootstrap(last_layout.partitions(), last_layout.replicas(), bootstrap_node);
        local_member.status = MemberStatus::Up;
        (local_member.layout_seen, local_member.layout_synced, local_member.layout_read) =
            (1, 1, 1);
        local_member.synced_fingerprint = layout_fingerprint(layout.digest());
        self.layouts = vec![layout];
        self.cluster = Some(forked_cluster_id(original_cluster, name));
        true
    }
}

#[cfg(test)]
mod tests;
