//! The membership information and peer messages that replication between clusters needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_cluster::catalog::CatalogChangeError;
use kinfold_cluster::membership::MemberStatus;
use kinfold_protocol::replication_reports::REPLICATION_FORMAT_VERSION;
use kinfold_strict::standby::timeline::Timeline;

use crate::{AdminError, Node};

impl Node {
    /// Returns the cluster's id. Fails if this node is not ready, or if a member's release predates
    /// replication.
    pub fn replication_cluster_id(&self) -> Result<ClusterId, AdminError> {
        self.ensure_ready()?;
        let (machine, min_version) = (self.machine.lock(), REPLICATION_FORMAT_VERSION);
        let outdated = machine.membership().members_below_format(min_version);
        let nodes: Vec<Arc<str>> = outdated.map(|member| member.name.clone()).collect();
        if !nodes.is_empty() {
            let feature = "replication between clusters".into();
            return Err(CatalogChangeError::NodesTooOld { feature, min_version, nodes }.into());
        }
        machine.membership().cluster().ok_or(AdminError::Busy("the node has not joined a cluster"))
    }

    /// Returns the cluster's id, or `None` if this node has not joined one.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.machine.lock().membership().cluster()
    }

    /// Returns the timeline of the Raft groups. It is current after a successful request to them.
    pub fn timeline(&self) -> Timeline {
        self.machine.lock().timeline().unwrap_or_default()
    }

    /// Durably excludes the releases that predate replication from the cluster.
    pub async fn require_replication_format(&self) -> Result<(), AdminError> {
        let version = REPLICATION_FORMAT_VERSION;
        if self.catalog().min_format_version() < version {
            self.update_local_catalog(|catalog| catalog.require_format_version(version)).await?;
        }
        Ok(())
    }

    /// Returns the number of members that have not been removed.
    pub fn member_count(&self) -> u32 {
        let machine = self.machine.lock();
        let members = machine.membership().members();
        members.filter(|member| member.status != MemberStatus::Removed).count() as u32
    }

    /// Returns the names of the members that are up and are neither joining nor leaving.
    pub fn serving_members(&self) -> BTreeMap<NodeId, Arc<str>> {
        let machine = self.machine.lock();
        let members = machine.membership().members();
        members
            .filter(|member| member.status == MemberStatus::Up && machine.is_up(member.node))
            .map(|member| (member.node, member.name.clone()))
            .collect()
    }

    /// Sends this node's replication status to its live peers.
    pub fn broadcast_replication_report(&self, report: &Bytes) {
        self.update_machine(|machine, _| ((), machine.broadcast_replication_report(report)));
    }

    /// Returns each peer's latest replication status since the previous call.
    pub fn take_replication_reports(&self) -> BTreeMap<NodeId, Bytes> {
        self.machine.lock().take_replication_reports()
    }
}
