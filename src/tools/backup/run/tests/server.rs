//! Real nodes with in-memory stores behind the HTTP API, whose tables can change at a chosen point
//! of a backup's scan. Time is virtual while the test waits for background work.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_api::Api;
use kinfold_causality::planted_bugs::with_bug;
use kinfold_client::{Client, Request};
use kinfold_memory_cluster::{MemoryCluster, Setup, wait_until};
use kinfold_protocol::machine::RepairSettings;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::BackupError;
use crate::cluster_client::{ClusterClient, parse_definition};
use crate::planted_bugs::PlantedBug;
use crate::run::{BackupPlan, BackupReport, run_backup};

const TOMBSTONE_GRACE_MS: u64 = 1_000;
/// Virtual time within which the nodes purge a tombstone, or finish a change of `n`.
const SETTLE_TIME: Duration = Duration::from_secs(10);
/// Longer than any test, also in virtual time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(86_400);

/// A change of the cluster.
#[derive(Clone, Debug)]
pub enum Change {
    Put(&'static str, Vec<u64>),
    Delete(&'static str, Vec<u64>),
    /// Changes a table's settings, and waits until that has taken effect.
    Configure(&'static str, Value),
    /// Waits until the tombstones have been purged.
    Purge,
}

/// What happens when a backup requests a page of items.
#[derive(Clone, Debug)]
pub enum BeforePage {
    Apply(Vec<Change>),
    /// Rejects the request, which interrupts the backup.
    Reject,
}

/// A cluster of three nodes, of which the first serves HTTP.
pub struct Server {
    _cluster: MemoryCluster,
    api: Api,
    client: Client,
    /// The events for the next page requests, one each.
    script: Mutex<VecDeque<BeforePage>>,
    /// The bug that the backups have.
    bug: Option<PlantedBug>,
}

impl Server {
    /// Starts the cluster and creates the tables.
    pub async fn start(tables: &[(&str, Value)], bug: Option<PlantedBug>) -> Arc<Self> {
        let setup = Setup { partitions: 2, latency: Duration::ZERO, ..Setup::default() };
        let clock = setup.clock.clone();
        tokio::time::pause();
        let cluster = MemoryCluster::new(setup);
        wait_until("the cluster is ready", async || cluster.is_ready()).await;
        for node in &cluster.nodes {
            node.storage.set_repair_settings(RepairSettings {
                anti_entropy_interval_ms: TOMBSTONE_GRACE_MS,
                tombstone_grace_ms: TOMBSTONE_GRACE_MS,
                background_percent: Some(100),
                ..RepairSettings::default()
            });
        }
        for (name, settings) in tables {
            let definition =
                parse_definition(settings.as_object().expect("an object")).expect("valid");
            cluster.set_table(name, definition).await;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        tokio::time::resume();

        let node = cluster.nodes[0].clone();
        let no_peers = Box::new(|_| unreachable!("the nodes use an in-memory network"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        let server = Arc::new(Server {
            _cluster: cluster,
            api: Api::new(node.clone(), node.metrics.clone(), clock, no_peers),
            client: Client::with_timeout(&address, REQUEST_TIMEOUT).expect("an endpoint"),
            script: Mutex::default(),
            bug,
        });
        tokio::spawn(server.clone().serve(listener));
        server
    }

    async fn serve(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).expect("a TCP socket");
            let server = self.clone();
            let service = service_fn(move |request| {
                let server = server.clone();
                async move {
                    let is_rejected = server.run_script(is_page_request(&request)).await;
                    let mut response = server.api.handle(request, None).await;
                    if is_rejected {
                        *response.status_mut() = StatusCode::FORBIDDEN;
                    }
                    Ok::<_, Infallible>(response)
                }
            });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    /// Runs the next event before a page request. Returns whether to reject the request.
    async fn run_script(&self, is_page_request: bool) -> bool {
        let event = self.script.lock().unwrap().pop_front_if(|_| is_page_request);
        if let Some(BeforePage::Apply(changes)) = &event {
            self.apply(changes).await;
        }
        matches!(event, Some(BeforePage::Reject))
    }

    /// Applies the changes in order. Each write reaches all replicas.
    pub async fn apply(&self, changes: &[Change]) {
        let path = |table, key| format!("/v1/tables/{table}/items/{key}?w=all");
        for change in changes {
            match change {
                Change::Put(table, keys) => {
                    for key in keys {
                        self.send(Request::put(path(table, key), "value")).await;
                    }
                }
                Change::Delete(table, keys) => {
                    for key in keys {
                        self.send(Request::delete(path(table, key))).await;
                    }
                }
                Change::Configure(table, settings) => {
                    let request = Request::new(Method::PATCH, format!("/v1/tables/{table}"));
                    let request = request.query("confirm", table).body(settings.to_string());
                    self.send(request.content_type("application/json").expect("a header")).await;
                    settle().await;
                }
                Change::Purge => settle().await,
            }
        }
    }

    async fn send(&self, request: Request) {
        let reply = self.client.send(request).await.expect("a response");
        // A history may delete an item that does not exist.
        assert!(
            reply.status.is_success() || reply.problem().code == "not_found",
            "{}",
            reply.problem()
        );
    }

    /// Runs a backup that requests one page at a time, with one event of `script` before each.
    pub async fn backup(
        &self,
        plan: &BackupPlan,
        script: Vec<BeforePage>,
    ) -> Result<BackupReport, BackupError> {
        *self.script.lock().unwrap() = script.into();
        let clients = [ClusterClient::new(self.client.clone(), Handle::current())];
        let (plan, bug, (sender, result)) = (plan.clone(), self.bug, oneshot::channel());
        // Tokio does not advance virtual time during `spawn_blocking`.
        std::thread::spawn(move || {
            let run = || run_backup(&plan, &clients, &mut |_| {});
            sender.send(bug.map_or_else(run, |bug| with_bug(bug, run))).is_ok()
        });
        result.await.expect("the backup does not panic")
    }
}

fn is_page_request(request: &hyper::Request<Incoming>) -> bool {
    let uri = request.uri();
    uri.path().ends_with("/copies") && !uri.query().is_some_and(|query| query.contains("sums"))
}

async fn settle() {
    tokio::time::pause();
    tokio::time::sleep(SETTLE_TIME).await;
    tokio::time::resume();
}
