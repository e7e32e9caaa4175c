//! Collects the health of the Raft groups from all members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_protocol::strict_tables::StrictStatusQuery;
use kinfold_strict::groups::{Degradation, UnderReplicated};

use crate::Diagnostics;

/// Interval between checks for the completion of a status query.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Safety timeout for a cluster-wide status query. The state machine normally completes it within
/// two seconds.
const STATUS_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Cluster-wide availability and replication status of strict tables.
#[derive(Clone, Debug, Default)]
pub struct StrictTablesStatus {
    /// The reason that strict tables are not ready yet, or `None` if they are.
    pub not_ready_reason: Option<String>,
    /// The partitions without a quorum of replicas that can persist writes.
    pub unavailable_partitions: DegradedPartitions,
    /// The partitions with too few healthy replicas, including the unavailable ones.
    pub under_replicated_partitions: DegradedPartitions,
}

/// Partitions with missing replicas, and the nodes that should hold those replicas.
#[derive(Clone, Debug, Default)]
pub struct DegradedPartitions {
    pub partitions: Vec<u32>,
    /// Names of the replica nodes that are down.
    pub down_nodes: BTreeSet<Arc<str>>,
    /// Names of the replica nodes that are up, but have lost their data or are still receiving a
    /// snapshot.
    pub nodes_without_data: BTreeSet<Arc<str>>,
    /// Names of the replica nodes that are up but degraded, each with the most specific cause.
    pub degraded_nodes: BTreeMap<Arc<str>, Degradation>,
}

impl DegradedPartitions {
    fn add(&mut self, group: &UnderReplicated, name_of: impl Fn(&NodeId) -> Arc<str>) {
        self.partitions.push(group.partition.0);
        self.down_nodes.extend(group.down_nodes.iter().map(&name_of));
        self.nodes_without_data.extend(group.incomplete_nodes.iter().map(&name_of));
        for (node, cause) in &group.degraded_nodes {
            let known_cause = self.degraded_nodes.entry(name_of(node)).or_insert(*cause);
            *known_cause = (*cause).min(*known_cause);
        }
    }
}

impl Diagnostics {
    /// Queries all nodes for the health of their Raft groups. Returns `None` if there are no strict
    /// tables or the query times out.
    pub async fn strict_status(&self) -> Option<StrictTablesStatus> {
        let query =
            self.driver.update_machine(|machine, now| machine.start_strict_status_query(now));
        let query = match query {
            StrictStatusQuery::NoStrictTables => return None,
            StrictStatusQuery::NotReady(reason) => {
                let not_ready_reason = Some(reason);
                return Some(StrictTablesStatus {
                    not_ready_reason,
                    ..StrictTablesStatus::default()
                });
            }
            StrictStatusQuery::Pending(query) => query,
        };
        let completion = async {
            loop {
                if let Some(status) = self.status_query_result(query) {
                    return status;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // Apply a timeout, because the status query may never complete if the node is shutting
        // down.
        tokio::time::timeout(STATUS_QUERY_TIMEOUT, completion).await.ok()
    }

    /// Returns the result of a status query with node names resolved, or `None` while it is in
    /// progress.
    fn status_query_result(&self, query_id: u64) -> Option<StrictTablesStatus> {
        let machine = self.cluster.machine();
        let name_of = |node: &NodeId| {
            let member = machine.membership().member(*node);
            member.map_or_else(|| Arc::from(node.to_string()), |member| member.name.clone())
        };
        let mut status = StrictTablesStatus::default();
        for group in machine.strict_status_result(query_id)? {
            status.under_replicated_partitions.add(group, name_of);
            if !group.is_available {
                status.unavailable_partitions.add(group, name_of);
            }
        }
        Some(status)
    }
}
