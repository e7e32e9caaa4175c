//! Disaster recovery: continues without permanently lost nodes, even if they formed a majority.
//!
//! Guarantees: a rejected request changes nothing. The lost nodes are removed from the cluster only
//! after the Raft groups can operate without them.

use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_cluster::membership::{MemberStatus, RemoveError};
use kinfold_protocol::message::Rejection;

use crate::{AdminError, MemberAdmin};

/// Timeout for the surviving nodes to reconfigure their Raft groups. Generous, because
/// reconfiguration needs only a few disk commits.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks for the completion of a forced reconfiguration.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of recovering from the permanent loss of nodes.
#[derive(Clone, Debug)]
pub struct RecoveryResult {
    /// The names of the lost nodes.
    pub lost_nodes: Vec<Arc<str>>,
    /// The partitions whose Raft groups were forcibly reconfigured and may have lost their latest
    /// writes.
    pub partitions: Vec<u32>,
}

impl MemberAdmin {
    /// Removes permanently lost nodes, given by name or id, after forcibly reconfiguring the Raft
    /// groups that need it.
    pub async fn recover(&self, lost_members: &[&str]) -> Result<RecoveryResult, AdminError> {
        let _guard = self.admin_lock.lock().await;
        self.readiness.ensure_ready()?;
        let lost_members = self.resolve_lost_members(lost_members)?;
        let nodes = lost_members.iter().map(|(node, _)| *node).collect();
        let partitions = self.force_reconfiguration(nodes).await?;
        for (node, name) in &lost_members {
            self.driver
                .update_cluster_state(|machine, now| machine.remove_member(now, *node))
                .await?
                .map_err(AdminError::Remove)?;
            tracing::warn!(node = %self.cluster.name(), member = %name, "removed a permanently lost member");
        }
        Ok(RecoveryResult {
            lost_nodes: lost_members.into_iter().map(|(_, name)| name).collect(),
            partitions,
        })
    }

    /// Looks up the lost members by name or id. Fails if a listed member is up, or if an unlisted
    /// member is down.
    fn resolve_lost_members(&self, lost: &[&str]) -> Result<Vec<(NodeId, Arc<str>)>, AdminError> {
        let machine = self.cluster.machine();
        let membership = machine.membership();
        let mut lost_members = Vec::new();
        for name in lost {
            let mut members = membership.members();
            let member = members
                .find(|member| *member.name == **name || member.node.to_string() == **name)
                .ok_or(AdminError::Remove(RemoveError::UnknownNode))?;
            if machine.is_up(member.node) {
                let name = member.name.clone();
                return Err(AdminError::Remove(RemoveError::NodeIsUp { name }));
            }
            lost_members.push((member.node, member.name.clone()));
        }
        let is_unlisted = |node: NodeId| lost_members.iter().all(|(lost, _)| *lost != node);
        let other_down_members = membership.members().filter(|member| {
            let is_down = member.status != MemberStatus::Removed && !machine.is_up(member.node);
            is_down && is_unlisted(member.node)
        });
        let other_down_members: Vec<&str> =
            other_down_members.map(|member| &*member.name).collect();
        if other_down_members.is_empty() {
            Ok(lost_members)
        } else {
            Err(AdminError::Rejected(Rejection::NotReady(format!(
                "{} does not respond either, and may have the lost nodes' data; start it, or \
                 name it as lost, too. Nothing was changed",
                other_down_members.join(", ")
            ))))
        }
    }

    /// Forcibly reconfigures the Raft groups without the lost nodes, and returns the affected
    /// partitions.
    async fn force_reconfiguration(&self, lost_nodes: Vec<NodeId>) -> Result<Vec<u32>, AdminError> {
        let set_recovery_request = |lost_nodes| {
            self.driver
                .update_machine(|machine, now| ((), machine.force_raft_recovery(now, lost_nodes)));
        };
        set_recovery_request(Some(lost_nodes));
        let completion = async {
            loop {
                if let Some(partitions) = self.cluster.machine().recovered_partitions() {
                    return partitions;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if let Ok(partitions) = tokio::time::timeout(RECOVERY_TIMEOUT, completion).await {
            return Ok(partitions.iter().map(|partition| partition.0).collect());
        }
        set_recovery_request(None);
        Err(AdminError::Rejected(Rejection::NotReady(
            "the remaining nodes did not agree in time; check their logs and retry, which is safe"
                .to_owned(),
        )))
    }
}
