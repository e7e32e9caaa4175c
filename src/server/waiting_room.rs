//! An in-memory placeholder node that serves the port while the admission check is pending.
//!
//! Guarantees: the placeholder responds to `/healthz`, gives the reason for waiting on `/readyz`,
//! and responds to the admission queries of peers. It never touches the disk. A node that has left
//! the cluster or was removed keeps reporting that for as long as it runs.

use std::sync::Arc;

use anyhow::Context as _;
use kinfold_net::Listener;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

use super::connections;
use super::secrets::NodeSecrets;
use crate::api::{self, Api};
use crate::clock::{Clock, Dice};
use crate::metrics::Metrics;
use crate::node::{NoModules, Node, Ports};
use crate::protocol::effect::{Effect, Input};
use crate::protocol::id::ClusterId;
use crate::protocol::machine::Machine;
use crate::protocol::membership::admission::Life;
use crate::protocol::membership::{Fault, Identity, Pace, Persisted};
use crate::store::memory::MemoryStore;
use crate::transport::Deliver;
use crate::transport::http::ask;
use crate::transport::http::{self, HttpTransport};

/// The status that a node reports in response to a peer's admission query.
#[derive(Clone, Copy, Debug)]
pub struct Presence {
    pub life: Life,
    /// The cluster recorded in the node's data directory. Only set while the node has not been
    /// admitted.
    pub waits_for: Option<ClusterId>,
    /// Whether the node never abandons its cluster to join another one.
    pub stays: bool,
}

/// Determines how incoming peer connections are handled.
#[derive(Clone)]
pub enum Peers {
    /// Hold the connection while the admission check is pending. The real node then takes it over,
    /// so the peer only sees a slow start.
    Wait,
    KeepOff,
    Talk(Arc<HttpTransport>),
}

/// Returns the handler for `GET /internal/v1/peer`, which serves admission queries and accepts peer
/// connections.
pub fn peer_handler(
    node: &Arc<Node>,
    peers: &watch::Sender<Peers>,
    presence: Presence,
    wire: http::Identity,
) -> api::PeerHandler {
    let node = Arc::downgrade(node);
    let peers = peers.subscribe();
    Box::new(move |request| {
        let Some(name) = ask::asked_about(request.headers()) else {
            let mut peers = peers.clone();
            return Box::pin(async move {
                let decided = peers.wait_for(|peers| !matches!(peers, Peers::Wait)).await;
                let decided = decided.map(|peers| peers.clone());
                match decided {
                    Ok(Peers::Talk(transport)) => transport.accept(request),
                    _ => ask::keep_off(),
                }
            });
        };
        if let Err(answer) = wire.admit(&request) {
            return Box::pin(std::future::ready(*answer));
        }
        let response = match node.upgrade() {
            Some(node) => {
                let mut said = node.testify(&name);
                said.life = Some(presence.life);
                said.cluster = said.cluster.or(presence.waits_for);
                if presence.stays {
                    said.would_join.clear();
                }
                ask::answer(&said)
            }
            None => ask::keep_off(),
        };
        Box::pin(std::future::ready(response))
    })
}

/// Creates a node with an in-memory store and no modules, and returns it with its initial effects.
/// The node takes no part in the cluster unless `removed_membership` is set.
fn make_node(
    identity: &Identity,
    gone: Option<Persisted>,
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
) -> (Arc<Node>, Vec<Effect>) {
    let mut dice = Dice::from_system();
    let store = Arc::new(MemoryStore::new(dice.next_u64()));
    let is_gone = gone.is_some();
    let (mut machine, first) = Machine::new(
        identity.clone(),
        Pace::default(),
        gone,
        0,
        clock.now(),
        Box::new(move || dice.next_u64()),
    );
    if !is_gone {
        machine.keep_out(Fault::Asking);
    }
    let ports =
        Ports { clock, store, guests: Arc::new(NoModules), modules: Arc::new(NoModules), metrics };
    let node = Node::new(identity.name.clone(), machine, ports);
    (node, first)
}

/// An in-memory node that responds to requests until the real node is admitted.
pub struct WaitingRoom {
    node: Arc<Node>,
    transport: Arc<HttpTransport>,
    peers: watch::Sender<Peers>,
    accepting: JoinHandle<()>,
    close: oneshot::Sender<()>,
    stop: watch::Sender<bool>,
}

impl WaitingRoom {
    /// Starts a placeholder node on `listener`. `removed_membership` is the stored membership of a
    /// node that has left or was removed.
    pub fn open(
        identity: &Identity,
        gone: Option<Persisted>,
        presence: Presence,
        listener: &Listener,
        clock: Arc<dyn Clock>,
        secrets: &Arc<NodeSecrets>,
        is_of_first: bool,
    ) -> anyhow::Result<Self> {
        let is_gone = gone.is_some();
        let metrics = Arc::new(Metrics::new());
        let (node, first) = make_node(identity, gone, clock.clone(), metrics.clone());
        let receiver = Arc::downgrade(&node);
        let deliver: Deliver = Arc::new(move |inputs: &mut Vec<Input>| match receiver.upgrade() {
            Some(node) => node.step_with_waiting(inputs),
            None => inputs.clear(),
        });
        let wire = secrets.identity(&identity.name, &identity.address);
        let asked = wire.clone();
        let transport = Arc::new(HttpTransport::new(wire.clone(), deliver));
        // A node that is only waiting for admission must not run the startup effects of a new node.
        let first = if is_gone { first } else { Vec::new() };
        node.start(transport.clone(), first, move |cluster| {
            wire.join_cluster(cluster);
        });
        let peers = watch::Sender::new(match is_gone {
            true => Peers::Talk(transport.clone()),
            false => Peers::Wait,
        });
        let peer = peer_handler(&node, &peers, presence, asked);
        let api = Api::new(node.clone(), metrics, clock, peer);
        let api = api.with_dynamodb(kinfold_dynamodb::in_waiting_room(&node));
        let api = Arc::new(api.guarded(secrets.guard(is_of_first)));
        let acceptor = listener.acceptor(secrets.certificate());
        let acceptor = acceptor.context("the listener")?;
        let (stop, stopped) = watch::channel(false);
        let (close, closed) = oneshot::channel::<()>();
        let closed = async move {
            // Dropping the sender also signals the close.
            let _gone = closed.await;
        };
        let accepting =
            tokio::spawn(connections::serve(acceptor, api, secrets.clone(), stopped, closed));
        Ok(WaitingRoom { node, transport, peers, accepting, close, stop })
    }

    /// Reports `reason` on `/readyz` and starts rejecting peer connections.
    pub fn say(&self, fault: Fault) {
        self.peers.send_replace(Peers::KeepOff);
        self.node.keep_out(fault);
    }

    /// Stops the placeholder and releases the listener for the real node. Connected clients get
    /// their responses first. Waiting peers are held until the returned sender sets a new policy.
    pub async fn close(self) -> anyhow::Result<watch::Sender<Peers>> {
        drop(self.close);
        self.accepting.await.context("accepting connections")?;
        self.stop.send_replace(true);
        self.transport.close().await;
        Ok(self.peers)
    }
}
