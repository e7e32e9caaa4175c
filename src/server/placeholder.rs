//! An in-memory placeholder node that serves the port while the admission check is pending.
//!
//! Guarantees: the placeholder responds to `/healthz`, gives the reason for waiting on `/readyz`,
//! and responds to the admission queries of peers. It never touches the disk. A node that has left
//! the cluster or was removed keeps reporting that for as long as it runs.

use std::sync::Arc;

use anyhow::Context as _;
use kinfold_api::Api;
use kinfold_base::clock::{Clock, SeededRng};
use kinfold_causality::id::ClusterId;
use kinfold_cluster::membership::admission::ProcessInstance;
use kinfold_cluster::membership::{GossipTiming, MembershipFault, MembershipRecord, NodeIdentity};
use kinfold_net::Listener;
use kinfold_node::metrics::Metrics;
use kinfold_node::{NoModules, Node, NodeServices};
use kinfold_protocol::effect::{Effect, Input};
use kinfold_protocol::machine::Machine;
use kinfold_store::memory::MemoryStore;
use kinfold_transport::DeliverFn;
use kinfold_transport::http::{self, HttpTransport, peer_report};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::connections;
use super::secrets::NodeSecrets;

/// The status that a node reports to a peer that is checking whether it may join the cluster (the
/// admission check).
#[derive(Clone, Copy, Debug)]
pub struct AdmissionStatus {
    pub incarnation: ProcessInstance,
    /// The cluster id recorded in the node's data directory. Set only while the node is still
    /// checking whether it may join that cluster.
    pub expected_cluster: Option<ClusterId>,
    /// Whether the node never abandons its cluster to join another one.
    pub is_pinned_to_cluster: bool,
}

/// Determines how incoming peer connections are handled.
#[derive(Clone)]
pub enum PeerConnectionPolicy {
    /// Hold the peer connection open while this node checks whether it may join the cluster. The
    /// node takes over the connection once started, so the peer only sees a delay.
    Wait,
    Reject,
    Accept(Arc<HttpTransport>),
}

/// Returns the handler for `GET /internal/v1/peer`, which accepts peer connections and responds to
/// nodes that ask whether they may join the cluster.
pub fn peer_handler(
    node: &Arc<Node>,
    peer_policy: &watch::Sender<PeerConnectionPolicy>,
    status: AdmissionStatus,
    peer_identity: http::TransportIdentity,
) -> kinfold_api::PeerHandler {
    let node = Arc::downgrade(node);
    let peer_policy = peer_policy.subscribe();
    Box::new(move |request| {
        let Some(name) = peer_report::queried_node_name(request.headers()) else {
            let mut peer_policy = peer_policy.clone();
            return Box::pin(async move {
                let policy = peer_policy
                    .wait_for(|peer_policy| !matches!(peer_policy, PeerConnectionPolicy::Wait))
                    .await;
                let policy = policy.map(|peer_policy| peer_policy.clone());
                match policy {
                    Ok(PeerConnectionPolicy::Accept(transport)) => transport.accept(request),
                    _ => peer_report::not_ready_response(),
                }
            });
        };
        if let Err(response) = peer_identity.authenticate_peer(&request) {
            return Box::pin(std::future::ready(*response));
        }
        let response = match node.upgrade() {
            Some(node) => {
                let mut report = node.peer_report(&name);
                report.life = Some(status.incarnation);
                report.cluster = report.cluster.or(status.expected_cluster);
                if status.is_pinned_to_cluster {
                    report.would_join.clear();
                }
                peer_report::peer_report_response(&report)
            }
            None => peer_report::not_ready_response(),
        };
        Box::pin(std::future::ready(response))
    })
}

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
        machine.exclude_from_cluster(MembershipFault::AdmissionPending);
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

/// An in-memory node that serves health checks and peer queries while the real node waits for
/// permission to join the cluster.
pub struct StartupPlaceholder {
    node: Arc<Node>,
    transport: Arc<HttpTransport>,
    peer_policy: watch::Sender<PeerConnectionPolicy>,
    accept_task: JoinHandle<()>,
    stop_accepting_tx: oneshot::Sender<()>,
    stop_tx: watch::Sender<bool>,
}

impl StartupPlaceholder {
    /// Starts a placeholder node on `listener`. `removed_membership` is the stored membership of a
    /// node that has left or was removed.
    pub fn open(
        identity: &NodeIdentity,
        removed_membership: Option<MembershipRecord>,
        status: AdmissionStatus,
        listener: &Listener,
        clock: Arc<dyn Clock>,
        secrets: &Arc<NodeSecrets>,
        created_by_v0_1: bool,
    ) -> anyhow::Result<Self> {
        let was_removed = removed_membership.is_some();
        let metrics = Arc::new(Metrics::new());
        let (node, initial_effects) =
            create_in_memory_node(identity, removed_membership, clock.clone(), metrics.clone());
        let weak_node = Arc::downgrade(&node);
        let deliver: DeliverFn =
            Arc::new(move |inputs: &mut Vec<Input>| match weak_node.upgrade() {
                Some(node) => node.step_with_inbox(inputs),
                None => inputs.clear(),
            });
        let peer_identity = secrets.identity(&identity.name, &identity.address);
        let handler_identity = peer_identity.clone();
        let transport = Arc::new(HttpTransport::new(peer_identity.clone(), deliver));
        // Discard the state machine's startup effects unless the node was removed: a node that
        // waits for admission must not act like a new node.
        let initial_effects = if was_removed { initial_effects } else { Vec::new() };
        node.start(transport.clone(), initial_effects, move |cluster| {
            peer_identity.join_cluster(cluster);
        });
        let peer_policy = watch::Sender::new(if was_removed {
            PeerConnectionPolicy::Accept(transport.clone())
        } else {
            PeerConnectionPolicy::Wait
        });
        let handle_peer_request = peer_handler(&node, &peer_policy, status, handler_identity);
        let api = Api::new(node.clone(), metrics, clock, handle_peer_request);
        let api = api.with_dynamodb(kinfold_dynamodb::start_placeholder(&node));
        let api = Arc::new(api.with_access_control(secrets.access_control(created_by_v0_1)));
        let acceptor = listener.acceptor(secrets.certificate());
        let acceptor = acceptor.context("failed to set up the listener")?;
        let (stop_tx, stop_rx) = watch::channel(false);
        let (stop_accepting_tx, stop_accepting_rx) = oneshot::channel::<()>();
        let stop_accepting_rx = async move {
            // Ignore the receive error: dropping the sender is the signal to stop accepting
            // connections.
            let _result = stop_accepting_rx.await;
        };
        let accept_task = tokio::spawn(connections::serve(
            acceptor,
            api,
            secrets.clone(),
            stop_rx,
            stop_accepting_rx,
        ));
        Ok(StartupPlaceholder {
            node,
            transport,
            peer_policy,
            accept_task,
            stop_accepting_tx,
            stop_tx,
        })
    }

    /// Reports `reason` on `/readyz` and starts rejecting peer connections.
    pub fn report_rejection(&self, reason: MembershipFault) {
        self.peer_policy.send_replace(PeerConnectionPolicy::Reject);
        self.node.deny_admission(reason);
    }

    /// Stops the placeholder node and releases the listener for the real node. Connected clients
    /// get their responses first. Pending peer connections wait until the caller accepts or rejects
    /// them through the returned channel.
    pub async fn close(self) -> anyhow::Result<watch::Sender<PeerConnectionPolicy>> {
        drop(self.stop_accepting_tx);
        self.accept_task.await.context("accepting connections")?;
        self.stop_tx.send_replace(true);
        self.transport.close().await;
        Ok(self.peer_policy)
    }
}
