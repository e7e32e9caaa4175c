//! Client requests on strict tables, Raft group health, and leadership transfer at shutdown.
//!
//! Guarantees: every request gets exactly one response. A write interrupted by shutdown is reported
//! as possibly applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kinfold_causality::id::NodeId;
use kinfold_protocol::effect::{Input, RequestId};
use kinfold_protocol::strict_tables::{StrictItemRequest, StrictStatusQuery};
use kinfold_strict::groups::{Degradation, UnderReplicated};
use kinfold_strict::request::{Rejection, Response};
use tokio::sync::oneshot;

use crate::strict_client::StrictClient;
use crate::{Node, lock};

/// Maximum wait for Raft leadership transfers at shutdown. Far longer than a transfer takes, but
/// short compared with the grace period for in-flight requests.
const LEADERSHIP_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks for the completion of a status query or leadership transfer.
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

fn shutting_down_response() -> Response {
    Response::Rejected(Rejection::NotReady("the node is shutting down".to_owned()))
}

impl Node {
    /// Returns the client for the node's own requests to the Raft groups.
    pub fn strict(&self) -> StrictClient<'_> {
        StrictClient(self)
    }

    /// Starts a request on a strict table immediately, and returns a future for its response.
    pub fn execute_strict(
        &self,
        item_request: StrictItemRequest,
    ) -> impl Future<Output = Response> + use<> {
        let pending_response = (!self.is_shutting_down.load(Ordering::Relaxed)).then(|| {
            let (input, pending_response) = self.register_strict_request(item_request);
            self.submit_input(input);
            pending_response
        });
        async move {
            match pending_response {
                Some(pending_response) => pending_response.await,
                None => shutting_down_response(),
            }
        }
    }

    /// Executes strict requests as a batch that shares network messages and commits. Returns the
    /// responses in request order.
    pub async fn execute_strict_batch(&self, items: Vec<StrictItemRequest>) -> Vec<Response> {
        if self.is_shutting_down.load(Ordering::Relaxed) {
            return items.iter().map(|_| shutting_down_response()).collect();
        }
        let items = items.into_iter();
        let (inputs, pending_responses): (Vec<Input>, Vec<_>) =
            items.map(|item| self.register_strict_request(item)).unzip();
        if !inputs.is_empty() {
            self.step_all(inputs);
        }
        let mut responses = Vec::with_capacity(pending_responses.len());
        for pending_response in pending_responses {
            responses.push(pending_response.await);
        }
        responses
    }

    /// Assigns a request id, and returns the state machine input and a future for the response.
    fn register_strict_request(
        &self,
        item_request: StrictItemRequest,
    ) -> (Input, impl Future<Output = Response> + use<>) {
        let is_read = item_request.kind.is_read();
        let request_id = RequestId(self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let (response_sender, response) = oneshot::channel();
        lock(&self.pending_strict_requests).insert(request_id, response_sender);
        let pending_response = async move {
            match response.await {
                Ok(response) => response,
                Err(_) if is_read => shutting_down_response(),
                Err(_) => Response::Rejected(Rejection::QuorumUnmet { may_have_applied: true }),
            }
        };
        let item_request = Box::new(item_request);
        (Input::Strict { request: request_id, item: item_request }, pending_response)
    }

    /// Completes a strict request. The response is discarded if the client has disconnected.
    pub(super) fn send_strict_response(&self, request: RequestId, response: Response) {
        if let Some(client) = lock(&self.pending_strict_requests).remove(&request) {
            let _ignored = client.send(response);
        }
    }

    /// Returns the effective and the configured replication factor of strict tables. The effective
    /// factor is capped at the node count.
    pub fn strict_replica_counts(&self) -> (u32, u32) {
        let machine = self.machine.lock();
        let Some(layout) = machine.membership().layout() else {
            return (1, 1);
        };
        let node_count = u32::try_from(layout.nodes().len()).unwrap_or(u32::MAX);
        (layout.replicas().min(node_count), layout.replicas())
    }

    /// Queries all nodes for the health of their Raft groups. Returns `None` if there are no strict
    /// tables or the query times out.
    pub async fn strict_status(&self) -> Option<StrictTablesStatus> {
        let query = self.update_machine(|machine, now| machine.start_strict_status_query(now));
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
        let machine = self.machine.lock();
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

    /// Transfers leadership of this node's Raft groups before shutdown, so that clients need not
    /// wait for elections (Ongaro's thesis, §3.10).
    pub async fn transfer_leadership(&self) {
        self.update_machine(|machine, now| ((), machine.transfer_leadership(now)));
        let transfers_done = async {
            while !self.machine.lock().has_transferred_leadership() {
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
