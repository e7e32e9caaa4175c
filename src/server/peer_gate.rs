//! Handles `GET /internal/v1/peer`: peer connections, and the admission queries of starting peers.
//!
//! Guarantees: a request that arrives while this node starts is held and then passed to the started
//! node, so the peer only sees a delay. The peer's dial timeout bounds the wait. A peer that has no
//! cluster yet gets an early response, because after a timeout it could bootstrap a second cluster.

use std::sync::{Arc, Weak};

use kinfold_causality::id::{ClusterId, NodeId};
use kinfold_cluster::membership::Member;
use kinfold_cluster::membership::admission::{PeerReport, ProcessInstance};
use kinfold_cluster::membership::origin::ClusterOrigin;
use kinfold_node::Node;
use kinfold_transport::http::{HttpTransport, TransportIdentity, peer_report};
use tokio::sync::watch;

/// The status that a node reports to a peer that is checking whether it may join the cluster (the
/// admission check).
#[derive(Clone, Debug)]
pub struct AdmissionStatus {
    pub incarnation: ProcessInstance,
    /// The cluster id recorded in the node's data directory. Set only while the node is still
    /// checking whether it may join that cluster.
    pub expected_cluster: Option<ClusterId>,
    /// The stored origin of `expected_cluster`.
    pub expected_origin: Option<ClusterOrigin>,
}

/// Determines how incoming peer connections are handled.
#[derive(Clone, Default)]
enum ConnectionPolicy {
    #[default]
    Hold,
    Reject,
    Accept(Arc<HttpTransport>),
}

#[derive(Default)]
struct GateState {
    connections: ConnectionPolicy,
    /// The node that responds to admission queries, or `None` to hold them.
    reporter: Option<Reporter>,
    /// The node that responds to peers without a cluster while other queries are held.
    early_reporter: Option<Reporter>,
}

impl GateState {
    /// Returns the node that responds to a query, or `None` if the query must be held.
    fn reporter(&self, accepts_early_report: bool) -> Option<&Reporter> {
        self.reporter.as_ref().or(self.early_reporter.as_ref().filter(|_| accepts_early_report))
    }
}

/// A node that responds to admission queries.
struct Reporter {
    /// Kept alive by the API that serves the port.
    node: Weak<Node>,
    status: AdmissionStatus,
    /// The members in the data directory, if `node` is a placeholder that does not know them. A
    /// peer needs their addresses to detect that its name is in use.
    stored_members: Vec<Member>,
}

impl Reporter {
    /// Returns this node's record of the node `name`, or `None` if this node has stopped.
    fn report(&self, name: &str) -> Option<PeerReport> {
        let Reporter { node, status, stored_members } = self;
        let mut report = node.upgrade()?.members.peer_report(name, status.incarnation);
        report.cluster = report.cluster.or(status.expected_cluster);
        report.origin = report.origin.or_else(|| status.expected_origin.clone());
        let id = NodeId::from_name(name);
        let stored_member = stored_members.iter().find(|member| member.node == id);
        report.known = report.known.or(stored_member.map(Member::report));
        Some(report)
    }
}

/// Holds, rejects or accepts the requests of peers, depending on the startup phase.
#[derive(Clone)]
pub struct PeerGate {
    state: watch::Sender<GateState>,
    identity: TransportIdentity,
}

impl PeerGate {
    /// Creates a gate that holds all requests.
    pub fn new(identity: TransportIdentity) -> Self {
        PeerGate { state: watch::Sender::new(GateState::default()), identity }
    }

    /// Holds connections and admission queries.
    pub fn hold(&self) {
        self.state.send_replace(GateState::default());
    }

    /// Responds to admission queries from the membership of `node`.
    pub fn serve_queries(&self, node: &Arc<Node>, status: AdmissionStatus) {
        let reporter = Reporter { node: Arc::downgrade(node), status, stored_members: Vec::new() };
        self.state.send_modify(|state| state.reporter = Some(reporter));
    }

    /// Like [`Self::serve_queries`], but only for peers that have no cluster yet.
    pub fn serve_early_queries(
        &self,
        node: &Arc<Node>,
        status: AdmissionStatus,
        stored_members: Vec<Member>,
    ) {
        let reporter = Reporter { node: Arc::downgrade(node), status, stored_members };
        self.state.send_modify(|state| state.early_reporter = Some(reporter));
    }

    /// Passes connections to `transport`.
    pub fn accept_connections(&self, transport: Arc<HttpTransport>) {
        self.state.send_modify(|state| state.connections = ConnectionPolicy::Accept(transport));
    }

    /// Rejects connections with 503.
    pub fn reject_connections(&self) {
        self.state.send_modify(|state| state.connections = ConnectionPolicy::Reject);
    }

    /// Returns a request handler that follows the state of this gate.
    pub fn handler(&self) -> kinfold_api::PeerHandler {
        let gate = self.clone();
        Box::new(move |request| {
            let mut state = gate.state.subscribe();
            let Some(name) = peer_report::queried_node_name(request.headers()) else {
                return Box::pin(async move {
                    let is_decided =
                        |state: &GateState| !matches!(state.connections, ConnectionPolicy::Hold);
                    let policy =
                        state.wait_for(is_decided).await.map(|state| state.connections.clone());
                    match policy {
                        Ok(ConnectionPolicy::Accept(transport)) => transport.accept(request),
                        _ => peer_report::not_ready_response(),
                    }
                });
            };
            if let Err(response) = gate.identity.authenticate_peer(&request) {
                return Box::pin(std::future::ready(*response));
            }
            // An early report says that this node is not serving, so it would let a peer with the
            // same name take that name over.
            let is_early = peer_report::is_from_unjoined_node(request.headers())
                && *name != *gate.identity.name;
            Box::pin(async move {
                let state = state.wait_for(|state| state.reporter(is_early).is_some()).await;
                match state.ok().and_then(|state| state.reporter(is_early)?.report(&name)) {
                    Some(report) => peer_report::peer_report_response(&report),
                    None => peer_report::not_ready_response(),
                }
            })
        })
    }
}
