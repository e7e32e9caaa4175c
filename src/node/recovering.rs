//! Disaster recovery: continues without permanently lost nodes, even if they formed a majority.
//!
//! Guarantees: a rejected request changes nothing. The lost nodes are removed from the cluster only
//! after the Raft groups can operate without them.

use std::sync::Arc;
use std::time::Duration;

use super::{AdminError, Node};
use crate::protocol::id::NodeId;
use crate::protocol::membership::{RemoveRefused, Status};
use crate::protocol::message::Refusal;

/// Time allowed for the surviving nodes to reconfigure: many times the few disk commits needed.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval between checks for the completion of a forced reconfiguration.
const LOOK: Duration = Duration::from_millis(10);

/// The result of recovering from the permanent loss of nodes.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The names of the lost nodes.
    pub lost: Vec<Arc<str>>,
    /// The partitions whose Raft groups were forcibly reconfigured and may have lost their latest
    /// writes.
    pub partitions: Vec<u32>,
}

impl Node {
    /// Removes permanently lost nodes, given by name or id, after forcibly reconfiguring the Raft
    /// groups that need it.
    pub async fn recover(&self, lost: &[&str]) -> Result<Recovered, AdminError> {
        let _turn = self.changing.lock().await;
        self.ready_to_change()?;
        let lost = self.lost_members(lost)?;
        let nodes = lost.iter().map(|(node, _)| *node).collect();
        let partitions = self.found_anew(nodes).await?;
        for (node, name) in &lost {
            self.decide(|machine, now| machine.remove(now, *node))
                .await?
                .map_err(AdminError::Remove)?;
            tracing::warn!(node = %self.name(), member = %name, "a member was given up");
        }
        Ok(Recovered { lost: lost.into_iter().map(|(_, name)| name).collect(), partitions })
    }

    /// Resolves names or ids to members. Fails if any of them is up, or if any other member is
    /// down.
    fn lost_members(&self, lost: &[&str]) -> Result<Vec<(NodeId, Arc<str>)>, AdminError> {
        let machine = self.machine.lock();
        let membership = machine.membership();
        let mut found = Vec::new();
        for name in lost {
            let mut members = membership.members();
            let member = members
                .find(|member| *member.name == **name || member.node.to_string() == **name)
                .ok_or(AdminError::Remove(RemoveRefused::Unknown))?;
            if machine.is_up(member.node) {
                let name = member.name.clone();
                return Err(AdminError::Remove(RemoveRefused::IsUp { name }));
            }
            found.push((member.node, member.name.clone()));
        }
        let is_missing = |node: NodeId| found.iter().all(|(lost, _)| *lost != node);
        let others = membership.members().filter(|member| {
            let counts = member.status != Status::Removed && !machine.is_up(member.node);
            counts && is_missing(member.node)
        });
        let others: Vec<&str> = others.map(|member| &*member.name).collect();
        match others.is_empty() {
            true => Ok(found),
            false => Err(AdminError::Refused(Refusal::NotReady(format!(
                "{} does not answer either, and may have what the lost nodes had; start it, or name \
                 it as lost, too. Nothing was changed",
                others.join(", ")
            )))),
        }
    }

    /// Forcibly reconfigures the Raft groups without the lost nodes, and returns the affected
    /// partitions.
    async fn found_anew(&self, lost: Vec<NodeId>) -> Result<Vec<u32>, AdminError> {
        let recover = |lost| {
            let effects = self.machine.lock().recover_strict(self.ports.clock.now(), lost);
            self.perform(effects);
        };
        recover(Some(lost));
        let recovered = async {
            loop {
                if let Some(partitions) = self.machine.lock().strict_recovered() {
                    return partitions;
                }
                tokio::time::sleep(LOOK).await;
            }
        };
        if let Ok(partitions) = tokio::time::timeout(PATIENCE, recovered).await {
            return Ok(partitions.iter().map(|partition| partition.0).collect());
        }
        recover(None);
        Err(AdminError::Refused(Refusal::NotReady(
            "the nodes that are left did not agree in time; look at their logs, and ask again, which \
             does no harm"
                .to_owned(),
        )))
    }
}
