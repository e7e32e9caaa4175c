//! The startup rule: what an [admitted](super::admission) node does with its data directory.
//!
//! The server and the simulator both execute the plan of [`DataDirState::plan_startup`].

use super::admission::{AdmissionDecision, StoredIdentity};
use super::lease::{HeartbeatLease, LEASE_RECORD};
use super::origin::{ClusterOrigin, ORIGIN_RECORD};
use super::{Membership, MembershipRecord};

/// The metadata of a data directory that determines how its node starts.
#[derive(Clone, Debug)]
pub struct DataDirState {
    pub membership: Option<MembershipRecord>,
    lease: Option<HeartbeatLease>,
    origin: Option<ClusterOrigin>,
    /// Whether the node last ran release 0.4 or earlier with a full disk, and so exceeded its lease.
    pub disk_was_full: bool,
    /// See [`StoredIdentity::file_lag_us`].
    pub file_lag_us: u64,
}

/// What happens to the items of eventual tables at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ItemsAction {
    Keep,
    /// Keep the items, and fetch the missing ones before counting toward quorums.
    Resync,
    /// Set the items aside and rebuild them, but keep the node's membership.
    Rebuild,
}

/// The steps that prepare a data directory for its node's start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StartupPlan {
    pub items: ItemsAction,
    /// Whether the Raft state stays in use. Otherwise the node rejoins its groups as a new member,
    /// because it would vote as if it had never seen writes that it acknowledged.
    pub keeps_strict_tables: bool,
}

impl StartupPlan {
    /// Returns whether the node must start with [`MembershipRecord::mark_data_lost`].
    pub fn has_lost_data(&self) -> bool {
        matches!(self.items, ItemsAction::Resync | ItemsAction::Rebuild)
    }
}

impl DataDirState {
    /// Decodes the state. `read_record` returns the store's metadata record of the given name.
    pub fn new(
        membership: Option<MembershipRecord>,
        read_record: impl Fn(&str) -> Option<Vec<u8>>,
        has_disk_full_marker: bool,
    ) -> Self {
        let lease = read_record(LEASE_RECORD).and_then(|bytes| HeartbeatLease::from_bytes(&bytes));
        DataDirState {
            membership,
            lease,
            origin: read_record(ORIGIN_RECORD)
                .and_then(|bytes| serde_json::from_slice(&bytes).ok()),
            disk_was_full: has_disk_full_marker && lease.is_some_and(HeartbeatLease::is_legacy),
            file_lag_us: 0,
        }
    }

    /// Returns the identity to compare with the peers' records, or `None` for an empty directory.
    pub fn stored_identity(&self) -> Option<StoredIdentity> {
        let identity = StoredIdentity::from_record(self.membership.as_ref()?, self.lease);
        Some(StoredIdentity { file_lag_us: self.file_lag_us, ..identity })
    }

    /// Returns the origin of the directory's cluster, or `None` if that is not recorded.
    pub fn origin(&self) -> Option<ClusterOrigin> {
        self.origin.clone()?.adopt(self.membership.as_ref()?.cluster)
    }

    /// Returns the metadata records to store, before the membership record, when the node starts.
    pub fn startup_records(&self) -> Vec<(&'static str, Vec<u8>)> {
        Vec::from_iter(self.origin().map(|origin| (ORIGIN_RECORD, origin.to_bytes())))
    }

    /// Returns the steps that execute `decision`, or `None` if the node may not start.
    pub fn plan_startup(&self, decision: &AdmissionDecision) -> Option<StartupPlan> {
        // Stale Raft state is still the best there is if it is the only replica. A node with a full
        // disk acknowledged no log entries, so it lost none.
        let layout = self.membership.as_ref().and_then(|record| record.layouts.last());
        let keeps_stale_state =
            self.disk_was_full || layout.is_some_and(|layout| layout.replicas() == 1);
        let (items, keeps_strict_tables) = match decision {
            AdmissionDecision::Start { is_stale: false } => (ItemsAction::Keep, true),
            AdmissionDecision::Start { is_stale: true } => (ItemsAction::Resync, keeps_stale_state),
            AdmissionDecision::DiscardAndRebuild { .. } => {
                (ItemsAction::Rebuild, keeps_stale_state)
            }
            AdmissionDecision::QueryMore(_)
            | AdmissionDecision::Wait(_)
            | AdmissionDecision::Reject(_) => return None,
        };
        Some(StartupPlan { items, keeps_strict_tables })
    }
}

impl Membership {
    /// Returns the identity of this running node for its periodic admission check, with the
    /// incarnation and lease that its data directory had `at_startup`.
    pub fn running_identity(&self, at_startup: Option<&StoredIdentity>) -> StoredIdentity {
        let local_member = self.local_member();
        StoredIdentity {
            node: local_member.node,
            cluster: self.cluster(),
            status: local_member.status,
            address: None,
            join_incarnation: local_member.join_incarnation,
            incarnation: at_startup.map_or(0, |identity| identity.incarnation),
            peer_addresses: self.peers().map(|member| member.address.clone()).collect(),
            lease: at_startup.and_then(|identity| identity.lease),
            file_lag_us: 0,
        }
    }
}
