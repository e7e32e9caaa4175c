//! Admission checks, departures and removals of members.
//!
//! Guarantees: an acknowledged leave or removal spreads by gossip. It is durable on this node, except
//! for a leave on a full disk.

pub(crate) mod recovery;

use std::sync::Arc;
use std::time::Duration;

use kinfold_cluster::access::SecurityStatus;
use kinfold_cluster::membership::admission::{PeerReport, ProcessInstance, StoredIdentity};
use kinfold_cluster::membership::{MemberStatus, MembershipFault, RemoveError};
use kinfold_protocol::effect::StoreError;
use kinfold_protocol::machine::Machine;
use kinfold_protocol::message::Rejection;

use crate::{AdminError, ClusterState, Driver, Readiness};

/// Maximum wait for Raft leadership transfers at shutdown. Far longer than a transfer takes, but
/// short compared with the grace period for in-flight requests.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks for the completion of the transfers.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Changes the cluster's membership, and this node's role in it.
pub struct MemberAdmin {
    driver: Arc<Driver>,
    cluster: Arc<ClusterState>,
    readiness: Arc<Readiness>,
    /// Serializes read-modify-write changes to the membership.
    admin_lock: tokio::sync::Mutex<()>,
}

impl MemberAdmin {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        cluster: &Arc<ClusterState>,
        readiness: &Arc<Readiness>,
    ) -> Arc<Self> {
        Arc::new(MemberAdmin {
            driver: driver.clone(),
            cluster: cluster.clone(),
            readiness: readiness.clone(),
            admin_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Returns this node's knowledge of the member `name`, for a peer that is starting under that
    /// name.
    pub fn peer_report(&self, name: &str, process: ProcessInstance) -> PeerReport {
        self.cluster.machine().peer_report(name, process)
    }

    /// Prevents this node from participating in the cluster because of `fault`.
    pub fn deny_admission(&self, fault: MembershipFault) {
        self.driver.lock().exclude_from_cluster(fault);
    }

    /// Returns the node's current identity, with the incarnation and lease that were stored at
    /// startup.
    pub fn identity_record(&self, startup_record: Option<&StoredIdentity>) -> StoredIdentity {
        self.cluster.machine().membership().running_identity(startup_record)
    }

    /// Returns whether the node has detected that its strict-table data is stale (restored from a
    /// backup), and must restart.
    pub fn is_strict_outdated(&self) -> bool {
        self.cluster.machine().is_raft_state_rolled_back()
    }

    /// Sets the security status that this node gossips to its peers.
    pub fn set_security_status(&self, status: SecurityStatus) {
        self.driver.lock().set_security_status(status);
    }

    /// Starts decommissioning this node. Idempotent.
    pub async fn leave(&self) -> Result<(), AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.readiness.ensure_ready()?;
        let result = self.driver.update_machine(Machine::leave_cluster);
        result.map_err(AdminError::Leave)?;
        match self.driver.update_cluster_state(|_, _| ((), Vec::new())).await {
            // Leaving is a remedy for a full disk. A restart then cancels it.
            Ok(()) | Err(AdminError::Rejected(Rejection::Storage(StoreError::Full))) => {}
            Err(error) => return Err(error),
        }
        tracing::info!(node = %self.cluster.name(), "leaving the cluster");
        Ok(())
    }

    /// Stops decommissioning this node. Idempotent.
    pub async fn cancel_leave(&self) -> Result<(), AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.driver.update_cluster_state(Machine::cancel_leave).await?.map_err(AdminError::Leave)
    }

    /// Returns the members that would receive this node's data if it left, each with its share. Returns
    /// none if the node is leaving already.
    pub fn shares_after_leaving(&self) -> Vec<(Arc<str>, f64)> {
        let machine = self.cluster.machine();
        if machine.membership().local_member().status >= MemberStatus::Leaving {
            return Vec::new();
        }
        let shares = machine.membership().shares_after_leaving().into_iter();
        shares.map(|(member, share)| (member.name.clone(), share)).collect()
    }

    /// Removes a failed member, given its name or id, and returns its name.
    pub async fn remove(&self, member: &str) -> Result<String, AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.readiness.ensure_ready()?;
        let member_to_remove = {
            let machine = self.cluster.machine();
            let mut members = machine.membership().members();
            members
                .find(|candidate| {
                    *candidate.name == *member || candidate.node.to_string() == member
                })
                .map(|candidate| (candidate.node, candidate.name.to_string()))
        };
        let (node, name) = member_to_remove.ok_or(AdminError::Remove(RemoveError::UnknownNode))?;
        self.driver
            .update_cluster_state(|machine, now| machine.remove_member(now, node))
            .await?
            .map_err(AdminError::Remove)?;
        tracing::info!(node = %self.cluster.name(), member = %name, "removed a member");
        Ok(name)
    }

    /// Transfers leadership of this node's Raft groups before shutdown, so that clients need not
    /// wait for elections (Ongaro's thesis, §3.10).
    pub async fn transfer_leadership(&self) {
        self.driver.update_machine(|machine, now| ((), machine.transfer_leadership(now)));
        let transfers_done = async {
            while !self.cluster.machine().has_transferred_leadership() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(LEADERSHIP_TRANSFER_TIMEOUT, transfers_done).await.is_err() {
            tracing::warn!(
                "no other node took over strict tables within {LEADERSHIP_TRANSFER_TIMEOUT:?}"
            );
        }
    }
}
