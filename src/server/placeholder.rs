//! An in-memory placeholder node that serves the port until the real node has started.
//!
//! Guarantees: while the node starts, `/healthz` returns 200 and all other client requests get 503.
//! If the node may not join its cluster, or has left it, the placeholder gives the reason on
//! `/readyz` and serves `/metrics`. It never touches the disk.

use std::sync::Arc;

use kinfold_api::Api;
use kinfold_base::clock::{Clock, SeededRng};
use kinfold_cluster::membership::{
    GossipTiming, Member, MembershipFault, MembershipRecord, NodeIdentity, StartupPhase,
};
use kinfold_node::metrics::Metrics;
use kinfold_node::{NoModules, Node, NodeServices};
use kinfold_protocol::effect::{Effect, Input};
use kinfold_protocol::machine::Machine;
use kinfold_store::memory::MemoryStore;
use kinfold_transport::DeliverFn;
use kinfold_transport::http::HttpTransport;

use super::connections::ConnectionRouter;
use super::peer_gate::{AdmissionStatus, PeerGate};
use super::secrets::NodeSecrets;

/// Creates a node with an in-memory store and no WASM modules, and returns the node and its startup
/// effects. The node stays out of the cluster protocol unless `removed_membership` is set.
fn create_in_memory_node(
    identity: &NodeIdentity,
    removed_membership: Option<MembershipRecord>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
) -> (Arc<Node>, Vec<Effect>) {
    let mut rng = SeededRng::from_system();
    let store = Arc::new(MemoryStore::new(rng.next_u64()));
    let was_removed = removed_membership.is_some();
    let (mut machine, initial_effects) = Machine::new(
        identity.clone(),
        GossipTiming::default(),
        removed_membership,
        0,
        clock.now(),
        Box::new(move || rng.next_u64()),
    );
    if !was_removed {
        machine.exclude_from_cluster(MembershipFault::Starting(StartupPhase::ReadingData));
    }
    let services = NodeServices {
        clock,
        store,
        module_runner: Arc::new(NoModules),
        modules: Arc::new(NoModules),
        metrics,
    };
    let node = Node::new(identity.name.clone(), machine, services);
    (node, initial_effects)
}

/// Starts an in-memory node and its transport. `removed_membership` is the stored membership of a
/// node that has left or was removed.
fn start_in_memory_node(
    identity: &NodeIdentity,
    removed_membership: Option<MembershipRecord>,
    clock: &Arc<dyn Clock>,
    metrics: &Arc<Metrics>,
    secrets: &NodeSecrets,
) -> (Arc<Node>, Arc<HttpTransport>) {
    let was_removed = removed_membership.is_some();
    let (node, initial_effects) =
        create_in_memory_node(identity, removed_membership, clock.clone(), metrics.clone());
    let weak_node = Arc::downgrade(&node);
    let deliver: DeliverFn = Arc::new(move |inputs: &mut Vec<Input>| match weak_node.upgrade() {
        Some(node) => node.driver.step_with_inbox(inputs),
        None => inputs.clear(),
    });
    let peer_identity = secrets.identity(&identity.name, &identity.address);
    let transport = Arc::new(HttpTransport::new(peer_identity.clone(), deliver));
    // Discard the state machine's startup effects unless the node was removed: a node that waits
    // for admission must not act like a new node.
    let initial_effects = if was_removed { initial_effects } else { Vec::new() };
    node.start(transport.clone(), initial_effects, move |cluster| {
        peer_identity.join_cluster(cluster);
    });
    (node, transport)
}

/// An in-memory node that responds to clients and peers while the real node is not running.
pub struct StartupPlaceholder<'a> {
    router: &'a ConnectionRouter,
    peer_gate: PeerGate,
    node: Arc<Node>,
    transport: Arc<HttpTransport>,
    metrics: Arc<Metrics>,
    clock: Arc<dyn Clock>,
    secrets: Arc<NodeSecrets>,
}

impl<'a> StartupPlaceholder<'a> {
    /// Starts a placeholder node and routes new connections to it.
    pub fn open(
        identity: &NodeIdentity,
        router: &'a ConnectionRouter,
        clock: Arc<dyn Clock>,
        secrets: Arc<NodeSecrets>,
    ) -> Self {
        let metrics = Arc::new(Metrics::new());
        let (node, transport) = start_in_memory_node(identity, None, &clock, &metrics, &secrets);
        let peer_gate = PeerGate::new(secrets.identity(&identity.name, &identity.address));
        let placeholder =
            StartupPlaceholder { router, peer_gate, node, transport, metrics, clock, secrets };
        placeholder.report_starting();
        placeholder
    }

    fn api(&self) -> Api {
        let peer_handler = self.peer_gate.handler();
        Api::new(self.node.clone(), self.metrics.clone(), self.clock.clone(), peer_handler)
            .with_dynamodb(kinfold_dynamodb::handler(&self.node))
            .with_access_control(self.secrets.access_control())
    }

    /// Rejects client requests with 503, and holds the requests of peers for the real node. Only
    /// that node has the membership needed to decide whether a peer's data directory is stale.
    pub fn report_starting(&self) {
        self.report_phase(StartupPhase::ReadingData);
        self.peer_gate.hold();
        if self.router.is_starting() {
            // Keep the route, because replacing it would close the held peer connections.
            return;
        }
        self.router.route_to(Arc::new(self.api().for_starting_node()));
    }

    /// Gives `phase` as the reason for the wait, in the log and to clients.
    pub fn report_phase(&self, phase: StartupPhase) {
        self.node.members.deny_admission(MembershipFault::Starting(phase));
    }

    /// Responds to the admission queries of peers, so that nodes that start together do not wait
    /// for each other.
    pub fn serve_admission_queries(&self, status: AdmissionStatus) {
        self.peer_gate.serve_queries(&self.node, status);
    }

    /// Reports this node's cluster to peers that have none, while the real node loads its data.
    pub fn serve_early_queries(&self, status: AdmissionStatus, stored_members: Vec<Member>) {
        self.peer_gate.serve_early_queries(&self.node, status, stored_members);
    }

    /// Reports `reason` on `/readyz` and starts rejecting peer connections.
    pub fn report_rejection(&self, reason: MembershipFault) {
        self.peer_gate.reject_connections();
        self.node.members.deny_admission(reason);
        self.router.route_to(Arc::new(self.api()));
    }

    /// Reports to clients and peers that the node has left the cluster or was removed.
    pub async fn report_removal(&mut self, identity: &NodeIdentity, membership: MembershipRecord) {
        self.transport.close().await;
        self.metrics = Arc::new(Metrics::new());
        (self.node, self.transport) = start_in_memory_node(
            identity,
            Some(membership),
            &self.clock,
            &self.metrics,
            &self.secrets,
        );
        self.peer_gate.accept_connections(self.transport.clone());
        self.router.route_to(Arc::new(self.api()));
    }

    /// Closes the placeholder's transport, before the real node contacts any peer.
    pub async fn close_transport(&self) {
        self.transport.close().await;
    }

    /// Returns the gate at which peers wait for the real node. Clients get 503 until their
    /// connections are routed to that node.
    pub fn into_peer_gate(self) -> PeerGate {
        self.peer_gate
    }
}
