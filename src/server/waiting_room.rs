//! The waiting room: where a node waits until it is known whether it may take part.
//!
//! Promises: it listens, answers `/healthz`, says on `/readyz` why the node waits, and tells other
//! nodes that ask what this node is; it never touches the disk. A node whose directory says that it
//! left or was removed goes on telling so, as long as it is asked to run.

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

/// What a node says of itself to other nodes that start.
#[derive(Clone, Copy, Debug)]
pub struct Presence {
    pub life: Life,
    /// The cluster that its directory names, while the node takes no part.
    pub waits_for: Option<ClusterId>,
    /// Whether its cluster never joins another one.
    pub stays: bool,
}

/// What becomes of peers that connect.
#[derive(Clone)]
pub enum Peers {
    /// Admission has not decided yet. The node that comes after the waiting room answers these
    /// peers, as if it had only taken long to start.
    Wait,
    KeepOff,
    Talk(Arc<HttpTransport>),
}

/// Answers `GET /internal/v1/peer`: questions about names, and peers that connect.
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

/// A node without a disk and modules, and what a new node does first. It is kept out of its cluster,
/// unless it is `gone` from there.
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

/// A node that waits.
pub struct WaitingRoom {
    node: Arc<Node>,
    transport: Arc<HttpTransport>,
    peers: watch::Sender<Peers>,
    accepting: JoinHandle<()>,
    close: oneshot::Sender<()>,
    stop: watch::Sender<bool>,
}

impl WaitingRoom {
    /// Opens the waiting room on this listener. `gone` is the membership of a node that left or was
    /// removed.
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
        // A node that only waits does not do what a new node does first.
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
            // A dropped sender means the same as a message from it.
            let _gone = closed.await;
        };
        let accepting =
            tokio::spawn(connections::serve(acceptor, api, secrets.clone(), stopped, closed));
        Ok(WaitingRoom { node, transport, peers, accepting, close, stop })
    }

    /// Lets the node say that it waits for this reason.
    pub fn say(&self, fault: Fault) {
        self.peers.send_replace(Peers::KeepOff);
        self.node.keep_out(fault);
    }

    /// Closes the waiting room and leaves the listener to the next one. Connected clients are
    /// answered before their connections close; peers are answered when the returned sender says
    /// what becomes of them.
    pub async fn close(self) -> anyhow::Result<watch::Sender<Peers>> {
        drop(self.close);
        self.accepting.await.context("accepting connections")?;
        self.stop.send_replace(true);
        self.transport.close().await;
        Ok(self.peers)
    }
}
