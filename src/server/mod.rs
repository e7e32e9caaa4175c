//! Runs a server node until shutdown.
//!
//! `start` assembles the node's components, and `connections` accepts connections.
//!
//! Guarantees: after `shutdown` and the configured stop delay, new requests are rejected, in-flight
//! requests get up to [`DRAIN_TIMEOUT`] to finish, and the store closes cleanly. If an fsync fails,
//! the process exits with [`EXIT_FAILED_SYNC`] before it responds to any client.

mod admission;
pub mod connections;
mod directory;
mod file_modes;
mod health_warnings;
mod host;
pub mod memory;
mod migrate;
mod module_files;
mod peer_gate;
mod placeholder;
mod reload;
mod replication_source;
pub mod scheduling;
mod secrets;
mod sole_replicas;
mod start;
pub mod supervisor;
mod unfinished_import;
mod unused_modules;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kinfold_api::Api;
use kinfold_base::clock::Clock;
use kinfold_causality::time::PAUSE_THRESHOLD_MS;
use kinfold_jobs::{Runner, maintenance};
use kinfold_net::Listener;
use kinfold_node::metrics::{MetricFamily, gauge};
use kinfold_replication::Replicator;
use kinfold_store::Store;
use kinfold_transport::http::TransportStats;
use kinfold_yjs::YjsApi;
use tokio::sync::watch;

use self::admission::{AdmissionController, StartupState};
use self::connections::{ConnectionRouter, ServerRuntime};
pub use self::connections::{MAX_CONNECTIONS, MAX_WRITE_STALL};
pub use self::host::Host;
use self::host::SystemHost;
pub use self::module_files::{check_module_files, check_table_options};
use self::peer_gate::PeerGate;
pub use self::reload::config_file;
use self::secrets::NodeSecrets;
use self::start::NodeComponents;
use crate::config::Config;

/// Maximum time that in-flight requests get to finish during shutdown.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The process exit code after a failed fsync: `EX_IOERR` from sysexits.h.
pub const EXIT_FAILED_SYNC: i32 = 74;
/// How long `kinfold dynamodb` queues early connections before it responds with 503. It compiles no
/// modules and starts within milliseconds, and test suites often connect as soon as the port opens.
/// Must stay below `PAUSE_THRESHOLD_MS`, because writes that were queued for longer are rejected.
const FAST_STARTUP_GRACE: Duration = Duration::from_millis(PAUSE_THRESHOLD_MS / 2);

/// Returns the gauges for the queues of outgoing peer messages.
fn transport_metrics(stats: &TransportStats) -> Vec<MetricFamily> {
    vec![
        gauge(
            "kinfold_peer_queue_messages",
            "Messages queued for other nodes",
            stats.queued_messages,
        ),
        gauge(
            "kinfold_peer_queue_bytes",
            "Size of the messages queued for other nodes",
            stats.queued_bytes,
        ),
    ]
}

/// Checks that the data directory, secret, certificate and module files in the config are usable.
///
/// # Errors
///
/// Fails if `data_dir` is a file, or if the secret, certificate or a module cannot be loaded.
pub fn check_config_files(config: &Config) -> anyhow::Result<()> {
    let data_dir = &config.node.data_dir;
    anyhow::ensure!(
        !data_dir.exists() || data_dir.is_dir(),
        "data_dir is {}, which is a file; specify a directory",
        data_dir.display()
    );
    module_files::read_modules(config)?;
    NodeSecrets::open(config, config.node.listen).map(drop)
}

/// Returns the reason why clients would reject this node's TLS certificate, or `None` if the
/// certificate is acceptable or none is configured.
pub fn certificate_problem(config: &Config) -> Option<String> {
    let secrets = NodeSecrets::open(config, config.node.listen).ok()?;
    secrets.certificate_problem((SystemHost::default().clock().now().wall_us / 1_000_000) as i64)
}

/// Runs a node on `listener` until `shutdown` completes, then drains the node's requests. Each
/// config received on `reloads` updates the reloadable settings immediately.
///
/// # Errors
///
/// Fails if the data directory is unusable, a table in the config file is invalid,
/// or the listener fails.
pub async fn run(
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    let data_dir = &config.node.data_dir;
    file_modes::restrict_data_dir(data_dir)
        .with_context(|| format!("cannot use the data directory {}", data_dir.display()))?;
    let runtime =
        ServerRuntime::new(&config.serving).context("failed to start the server threads")?;
    let host = Arc::new(SystemHost::default());
    let task = runtime.handle().spawn(serve(host, config, listener, shutdown, reloads));
    task.await.context("the server task failed")?
}

/// Runs a node like [`run`], but on `host` and on the current runtime.
///
/// # Errors
///
/// Fails like [`run`].
pub async fn serve(
    host: Arc<dyn Host>,
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send,
    mut reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    let clock = host.clock();
    let secrets = Arc::new(NodeSecrets::open(&config, listener.address())?);
    let acceptor = listener.acceptor(secrets.certificate());
    let acceptor = acceptor.context("failed to set up the listener")?;
    let startup_grace = if config.node.has_built_ins { Duration::ZERO } else { FAST_STARTUP_GRACE };
    let router = ConnectionRouter::start(acceptor, secrets.clone(), startup_grace);
    let mut admission =
        AdmissionController::new(&config, secrets, listener.address(), clock.clone());
    let mut shutdown = std::pin::pin!(shutdown);
    let mut placeholder = admission.open_placeholder(&router);
    // The strict tables that the node wrote without peers, before it had to repeat the admission check.
    let mut tables_written_alone = Vec::new();
    loop {
        let startup_state = tokio::select! {
            biased;
            () = &mut shutdown => return Ok(()),
            startup_state = admission.wait_for_admission(&mut placeholder) => startup_state?,
            () = supervisor::notify_waiting() => unreachable!("the notification loop never returns"),
        };
        placeholder.close_transport().await;
        // A reload after this point stays unseen, so the node applies it once it has started.
        let config = reloads.borrow_and_update().clone();
        let components =
            start::start(&config, &admission, &startup_state, &host, &placeholder).await?;
        let peer_gate = placeholder.into_peer_gate();
        let node = &components.node;
        if !startup_state.keeps_strict_tables {
            node.storage.report_discarded_writes(&tables_written_alone);
        }
        peer_gate.serve_queries(node, admission.admission_status());
        peer_gate.accept_connections(components.transport.clone());
        let secrets = admission.secrets();
        let (api, yjs, _jobs) = build_api(&config, &components, &peer_gate, secrets, &clock);
        let stop_tx = router.route_to(api);
        let is_stopping =
            run_admitted_node(&components, &mut admission, &startup_state, &mut shutdown, &reloads)
                .await;
        // The rooms need a running node to store their last edits.
        yjs.shut_down().await;
        if is_stopping {
            router.stop_accepting().await;
            listener.shutdown();
            return components.stop(stop_tx).await;
        }
        placeholder = admission.open_placeholder(&router);
        let storage = node.storage.clone();
        components.stop(stop_tx).await?;
        tables_written_alone = storage.strict_tables_written_alone();
    }
}

/// Builds the HTTP, DynamoDB and Yjs APIs of a started node, and starts its jobs.
fn build_api(
    config: &Config,
    components: &NodeComponents,
    peer_gate: &PeerGate,
    secrets: &Arc<NodeSecrets>,
    clock: &Arc<dyn Clock>,
) -> (Arc<Api>, Arc<YjsApi>, Runner) {
    let NodeComponents { node, metrics, transport, .. } = components;
    let access_control = secrets.access_control();
    let mut jobs = maintenance::start(node, access_control.secrets.clone());
    kinfold_dynamodb::start_jobs(node, &mut jobs);
    let connector = Box::new(replication_source::connect);
    let replicator = Replicator::new(node, access_control.secrets.clone(), connector);
    replicator.start(node, &mut jobs);
    let yjs = YjsApi::start(node, access_control.secrets.clone());
    let yjs_metrics = yjs.metrics();
    let metric_sources = (secrets.clone(), clock.clone(), transport.clone(), replicator.clone());
    metrics.register_collector(Box::new(move || {
        let (secrets, clock, transport, replicator) = &metric_sources;
        let mut families = secrets.metric_families(&**clock);
        families.extend(transport_metrics(&transport.stats()));
        families.extend(replicator.metric_families());
        families.extend(yjs_metrics.families());
        families
    }));
    tokio::spawn(secrets.clone().reload_periodically(Arc::downgrade(node), clock.clone()));
    node.indexes.set_emulator(config.node.is_emulator);
    let api = Api::new(node.clone(), metrics.clone(), clock.clone(), peer_gate.handler())
        .with_idle_timeout(config.serving.idle_timeout)
        .with_dynamodb(kinfold_dynamodb::handler(node))
        .with_yjs(yjs.clone())
        .with_replicator(replicator)
        .with_access_control(access_control);
    (Arc::new(api), yjs, jobs)
}

/// Waits until a running node must stop. Returns true after a shutdown request and the stop delay,
/// and false if the node must repeat the admission check.
async fn run_admitted_node(
    NodeComponents { node, config_applier, .. }: &NodeComponents,
    admission: &mut AdmissionController,
    startup_state: &StartupState,
    shutdown: &mut (impl Future<Output = ()> + Send + Unpin),
    reloads: &watch::Receiver<Config>,
) -> bool {
    let notify_task = tokio::spawn(supervisor::notify_when_ready(Arc::downgrade(node)));
    let reload_task = tokio::spawn(reload::apply_reloads(
        reloads.clone(),
        Arc::downgrade(node),
        config_applier.clone(),
    ));
    let is_shutdown_requested = tokio::select! {
        biased;
        () = shutdown => true,
        () = admission.monitor_admission(node, startup_state) => false,
    };
    reload_task.abort();
    notify_task.abort();
    if !is_shutdown_requested {
        return false;
    }
    supervisor::notify_stopping();
    let delay = reloads.borrow().serving.stop_delay;
    if !delay.is_zero() {
        tracing::info!(node = %node.name(), ?delay, "stopping soon: /readyz now reports not ready");
        node.readiness.announce_shutdown();
        tokio::time::sleep(delay).await;
    }
    node.members.transfer_leadership().await;
    true
}

impl NodeComponents {
    /// Drains in-flight requests, closes client connections through `stop`, and closes the
    /// transport and the store.
    async fn stop(mut self, stop: watch::Sender<bool>) -> anyhow::Result<()> {
        let node = self.node;
        tracing::info!(node = %node.name(), "draining");
        node.begin_shutdown();
        self.monitors.shutdown().await;
        stop.send_replace(true);
        let wait_for_drain = async {
            while node.requests.in_flight_requests() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            // Wait for the connections to close: the last responses to clients and peers may still
            // be in transit.
            stop.closed().await;
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, wait_for_drain).await.is_err() {
            tracing::warn!("some requests were not finished in {DRAIN_TIMEOUT:?}");
        }
        // Keep peer connections open briefly, so that requests already forwarded to this node get a
        // rejection instead of being lost. The rejections also tell peers of the shutdown.
        tokio::time::sleep(connections::SHUTDOWN_LINGER).await;
        self.transport.close().await;
        let (workers, store) = (self.workers, self.store);
        let close_task = host::spawn_blocking(move || {
            workers.close();
            store.close();
        });
        close_task.await?;
        tracing::info!(node = %node.name(), "stopped");
        Ok(())
    }
}
