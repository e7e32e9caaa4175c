//! Routes new connections to the startup placeholder or to the running node.
//!
//! Guarantees: one accept loop runs from startup to shutdown, so no connection waits in the listen
//! backlog while the node starts or repeats its admission check.

use std::sync::Arc;
use std::time::Duration;

use kinfold_api::Api;
use kinfold_net::Acceptor;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::server::secrets::NodeSecrets;

/// The API that serves new connections, and the signal that closes them.
#[derive(Clone)]
pub(super) struct Route {
    pub api: Arc<Api>,
    pub shutdown_rx: watch::Receiver<bool>,
    shutdown_tx: watch::Sender<bool>,
}

/// Owns the accept loop, which stops when the router is dropped.
pub struct ConnectionRouter {
    route: watch::Sender<Option<Route>>,
    accept_task: JoinSet<()>,
}

impl ConnectionRouter {
    /// Starts the accept loop. The first connections stay in the listen backlog until the node has
    /// started, for at most `startup_grace`.
    pub fn start(acceptor: Acceptor, secrets: Arc<NodeSecrets>, startup_grace: Duration) -> Self {
        let (route, mut routes) = watch::channel(None);
        let mut accept_task = JoinSet::new();
        accept_task.spawn(async move {
            let is_started = |route: &Option<Route>| {
                route.as_ref().is_some_and(|route| !route.api.is_starting())
            };
            drop(tokio::time::timeout(startup_grace, routes.wait_for(is_started)).await);
            drop(routes.wait_for(Option::is_some).await);
            super::accept_connections(acceptor, routes, secrets).await;
        });
        ConnectionRouter { route, accept_task }
    }

    /// Routes new connections to `api`, and gracefully closes the connections of the previous API.
    /// Returns the channel that closes the new connections. Each of them holds a receiver.
    pub fn route_to(&self, api: Arc<Api>) -> watch::Sender<bool> {
        let (shutdown_tx, shutdown_rx) = watch::channel(false);
        let route = Route { api, shutdown_rx, shutdown_tx: shutdown_tx.clone() };
        if let Some(previous_route) = self.route.send_replace(Some(route)) {
            previous_route.shutdown_tx.send_replace(true);
        }
        shutdown_tx
    }

    /// Returns whether new connections are routed to the API of a starting node.
    pub fn is_starting(&self) -> bool {
        self.route.borrow().as_ref().is_some_and(|route| route.api.is_starting())
    }

    /// Stops accepting connections. Open connections are unaffected.
    pub async fn stop_accepting(mut self) {
        self.accept_task.shutdown().await;
    }
}
