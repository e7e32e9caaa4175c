//! A [`Source`] for simulations and tests. It calls nodes in the same process, as the HTTP handlers
//! do.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use kinfold_cluster::catalog::{CatalogChange, Digest, Table, TableDefinition};
use kinfold_node::{AdminError, Node};
use kinfold_protocol::message::Rejection;
use kinfold_protocol::replication::{SourceRequest, SourceResponse};
use kinfold_strict::standby::messages::{PullRequest, PullResponse};
use tokio::time::{sleep, timeout};

use crate::description::{TableDescription, check_identity};
use crate::source::{ReadOnlyStatus, Source, SourceConfig, SourceError, SourceFuture, SourceTable};
use crate::successor::{self, Change};
use crate::{CHANGE_TIMEOUT_MS, Error, Replicator, standby};

/// Timeout of a request to one node. It outlasts the source's own timeouts, as over HTTP.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The kinds of request, which can fail separately.
#[derive(Clone, Copy, PartialEq)]
pub enum Traffic {
    Metadata,
    Items,
}

/// A node and its replicator.
#[derive(Clone)]
pub struct Server {
    pub node: Arc<Node>,
    pub replicator: Arc<Replicator>,
}

/// The latest replicator of each node of a cluster, by node name.
#[derive(Clone, Default)]
pub struct Servers(Arc<Mutex<BTreeMap<String, Weak<Replicator>>>>);

impl Servers {
    /// Adds a node that has started. It serves requests until it shuts down.
    pub fn register(&self, node: &Node, replicator: &Arc<Replicator>) {
        self.0.lock().unwrap().insert(node.name().to_owned(), Arc::downgrade(replicator));
    }

    /// Returns the running nodes, ordered by name.
    pub fn running(&self) -> Vec<Server> {
        let replicators = self.0.lock().unwrap();
        let servers = replicators.values().filter_map(|replicator| {
            let replicator = replicator.upgrade()?;
            Some(Server { node: replicator.node.upgrade()?, replicator })
        });
        servers.filter(|server| !server.node.readiness.is_shutting_down()).collect()
    }
}

/// Receives the outcome of each request over a link.
type Observer = Arc<dyn Fn(&dyn Debug) + Send + Sync>;

/// The network path from a destination cluster to its source.
#[derive(Clone)]
pub struct Link {
    servers: Servers,
    latency: Duration,
    failing: Arc<Mutex<Vec<Traffic>>>,
    observer: Option<Observer>,
}

impl Link {
    /// Creates a link that delays each request and each response by `latency`.
    pub fn new(servers: Servers, latency: Duration) -> Self {
        Link { servers, latency, failing: Arc::default(), observer: None }
    }

    /// Passes the server, the table and the response or error of each request to `observer`.
    pub fn with_observer(self, observer: impl Fn(&dyn Debug) + Send + Sync + 'static) -> Self {
        Link { observer: Some(Arc::new(observer)), ..self }
    }

    /// Creates a client for a node of the destination.
    pub fn connect(&self, node: Weak<Node>, config: &SourceConfig) -> Arc<dyn Source> {
        Arc::new(Client { link: self.clone(), node, preferred: config.first_url.into() })
    }

    /// Makes exactly these kinds of request fail, including those that await their response.
    pub fn fail(&self, traffic: &[Traffic]) {
        *self.failing.lock().unwrap() = traffic.to_vec();
    }
}

struct Client {
    link: Link,
    node: Weak<Node>,
    /// The index of the server to try first, modulo their number.
    preferred: AtomicUsize,
}

fn unreachable(reason: &str) -> SourceError {
    SourceError::Unreachable(reason.to_owned())
}

/// Converts an error to the status and the code of its HTTP response.
fn rejection(error: Error) -> SourceError {
    let (status, code) = match error {
        Error::Mismatch { code, .. } => (409, code),
        Error::Conflict(_) => (409, "replication_conflict"),
        Error::Admin(AdminError::NoSuchTable) => (404, "no_such_table"),
        Error::Admin(AdminError::Rejected(Rejection::CursorExpired)) => (410, "cursor_expired"),
        _ => (503, "not_ready"),
    };
    SourceError::Rejected { status, code: code.to_owned(), detail: error.to_string() }
}

fn resolve(node: &Node, table: &SourceTable) -> Result<Arc<Table>, Error> {
    node.replication.cluster_id()?;
    if let Some(identity) = &table.identity {
        check_identity(node, &table.name, identity)?;
    }
    Ok(node.tables().get(&*table.name).cloned().ok_or(AdminError::NoSuchTable)?)
}

impl Client {
    /// Transmits a request or a response. Fails if the link is cut, or if either node has crashed.
    async fn transmit(&self, traffic: Traffic, server: &Node) -> Result<(), SourceError> {
        let has_crashed = self.node.upgrade().is_none_or(|node| node.readiness.is_shutting_down());
        sleep(self.link.latency).await;
        if self.link.failing.lock().unwrap().contains(&traffic) {
            return Err(unreachable("the link is cut"));
        }
        if has_crashed || server.readiness.is_shutting_down() {
            return Err(unreachable("the connection was reset"));
        }
        Ok(())
    }

    /// Runs `handler` on one server after another, until one gives a final response.
    fn call<'a, T: Debug + Send, F>(
        &'a self,
        traffic: Traffic,
        table: &SourceTable,
        handler: impl FnOnce(Server, Arc<Table>) -> F + Clone + Send + Sync + 'a,
    ) -> SourceFuture<'a, T>
    where
        F: Future<Output = Result<T, Error>> + Send,
    {
        let table = table.clone();
        Box::pin(async move {
            let servers = self.link.servers.running();
            let first = self.preferred.load(Ordering::Relaxed);
            let mut result = Err(unreachable("no node is running"));
            for offset in 0..servers.len() {
                let index = (first % servers.len() + offset) % servers.len();
                let server = &servers[index];
                let round_trip = timeout(REQUEST_TIMEOUT, async {
                    self.transmit(traffic, &server.node).await?;
                    let table = resolve(&server.node, &table).map_err(rejection)?;
                    let response = handler.clone()(server.clone(), table).await;
                    self.transmit(traffic, &server.node).await?;
                    response.map_err(rejection)
                });
                result = round_trip.await.unwrap_or_else(|_| Err(unreachable("timed out")));
                if let Some(observer) = &self.link.observer {
                    observer(&(server.node.name(), &table.name, &result));
                }
                if matches!(result, Ok(_) | Err(SourceError::Rejected { status: ..500, .. })) {
                    break;
                }
                self.preferred.store(index + 1, Ordering::Relaxed);
            }
            result
        })
    }
}

impl Source for Client {
    fn describe(&self, table: &SourceTable) -> SourceFuture<'_, TableDescription> {
        self.call(Traffic::Metadata, table, |Server { node, replicator }, table| async move {
            replicator.describe(&node, &table.name).await
        })
    }

    fn module(&self, table: &SourceTable, digest: Digest) -> SourceFuture<'_, Bytes> {
        self.call(Traffic::Metadata, table, move |Server { node, .. }, _| async move {
            Ok(node.modules.bytes(digest).ok_or(AdminError::NoSuchReconciler)?)
        })
    }

    fn items(
        &self,
        table: &SourceTable,
        request: SourceRequest,
    ) -> SourceFuture<'_, SourceResponse> {
        self.call(Traffic::Items, table, |Server { node, .. }, table| async move {
            let site = node.replication.site(table.id)?;
            Ok(node.replication.export(site, request).await?)
        })
    }

    fn history(&self, table: &SourceTable, request: PullRequest) -> SourceFuture<'_, PullResponse> {
        self.call(Traffic::Items, table, |Server { node, .. }, table| async move {
            standby::export(&node, &table, request).await
        })
    }

    fn set_read_only(
        &self,
        table: &SourceTable,
        change: Option<Change>,
    ) -> SourceFuture<'_, ReadOnlyStatus> {
        self.call(Traffic::Metadata, table, move |Server { node, .. }, table| async move {
            let name = table.name.clone();
            let _guard = node.admin.table_edit_lock().lock_owned().await;
            let prepared = match &change {
                Some(change) => Some(successor::prepare(&node, &name, change).await?),
                None => None,
            };
            let base = node.catalog().table(&name).ok_or(AdminError::NoSuchTable)?.clone();
            let read_only = change.map_or(base.read_only, |change| change.setting.is_set);
            let definition = TableDefinition { read_only, ..base.clone() };
            let change = CatalogChange::SetTable {
                name,
                definition,
                base: Some(Box::new(base)),
                file_edit: None,
            };
            let outcome = node.admin.publish_catalog_change(change, CHANGE_TIMEOUT_MS).await?;
            if let Some(prepared) = prepared {
                prepared.finish(&node).await?;
            }
            Ok(ReadOnlyStatus { read_only, unconfirmed: Some(outcome.unconfirmed_nodes) })
        })
    }
}
