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
mod lookout;
mod rejoin;
mod reload;
pub mod scheduling;
mod secrets;
mod start;
pub mod supervisor;
mod waiting_room;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use kinfold_net::Listener;
use tokio::sync::{oneshot, watch};

use crate::api::Api;
use crate::api::access::{Guard, signers};
use crate::clock::{Clock, SystemClock};
use crate::config::Config;
use crate::metrics::{Family, gauge};
use crate::node::Node;
use crate::store::Store;
use crate::transport::http::HttpFigures;

use self::admission::{Admission, Entry};
use self::connections::Serving;
pub use self::connections::{MAX_CONNECTIONS, MAX_STALL};
use self::secrets::NodeSecrets;
use self::start::Parts;
use self::waiting_room::Peers;

/// Maximum time that in-flight requests get to finish during shutdown.
pub const DRAIN: Duration = Duration::from_secs(10);
/// The process exit code after a failed fsync: `EX_IOERR` from sysexits.h.
pub const EXIT_FAILED_SYNC: i32 = 74;

/// Returns the gauges for the queues of outgoing peer messages.
fn of_transport(figures: &HttpFigures) -> Vec<Family> {
    vec![
        gauge(
            "kinfold_peer_queue_messages",
            "Messages that wait to be sent to other nodes",
            figures.queued_messages,
        ),
        gauge("kinfold_peer_queue_bytes", "How long those messages are", figures.queued_bytes),
    ]
}

/// Checks that the data directory, secret and certificate named in the config are usable.
///
/// # Errors
/// Fails if `data_dir` is a file, or if the secret or certificate cannot be loaded.
pub fn check(config: &Config) -> anyhow::Result<()> {
    let data_dir = &config.node.data_dir;
    anyhow::ensure!(
        !data_dir.exists() || data_dir.is_dir(),
        "data_dir is {}, which is a file; name a folder",
        data_dir.display()
    );
    NodeSecrets::open(config, config.node.listen).map(drop)
}

/// Returns the reason why peers would reject this node's TLS certificate. Returns `None` if they
/// would accept it or there is no certificate.
pub fn distrust(config: &Config) -> Option<String> {
    let secrets = NodeSecrets::open(config, config.node.listen).ok()?;
    secrets.distrust((SystemClock::new().now().wall_us / 1_000_000) as i64)
}

/// Runs a node on `listener` until `shutdown` completes, then drains it. The reloadable settings of
/// each config from `reloads` take effect immediately.
///
/// # Errors
/// Fails if the data directory is unusable, a table in the config file refers to something that
/// does not exist, or the listener fails.
pub async fn run(
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send + 'static,
    reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    let serving = Serving::new(&config.serving).context("threads to serve on")?;
    let running = serving.handle().spawn(serve(config, listener, shutdown, reloads));
    running.await.context("the node's threads")?
}

async fn serve(
    config: Config,
    listener: Listener,
    shutdown: impl Future<Output = ()> + Send,
    reloads: watch::Receiver<Config>,
) -> anyhow::Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let secrets = Arc::new(NodeSecrets::open(&config, listener.address())?);
    secrets.tell();
    let mut admission = Admission::new(&config, secrets, listener.address(), clock.clone());
    let mut shutdown = std::pin::pin!(shutdown);
    loop {
        let entry = tokio::select! {
            entry = admission.admit(&listener) => entry?,
            () = &mut shutdown => return Ok(()),
            () = supervisor::tell_waiting() => unreachable!("it tells and goes on"),
        };
        let config = reloads.borrow().clone();
        let ends =
            serve_once(&config, &listener, &mut admission, &entry, &clock, &mut shutdown, &reloads);
        if ends.await? {
            return Ok(());
        }
    }
}

/// Adds access control and the DynamoDB handler to the HTTP API, and starts their background tasks.
fn open(api: Api, node: &Arc<Node>, guard: Guard) -> Arc<Api> {
    if let Some(secrets) = guard.secrets.clone() {
        tokio::spawn(signers::renew(Arc::downgrade(node), secrets));
    }
    Arc::new(api.with_dynamodb(kinfold_dynamodb::start(node)).guarded(guard))
}

/// Starts and runs a node that passed the admission check. Returns true after a shutdown request,
/// and false if the node has to repeat the check.
async fn serve_once(
    config: &Config,
    listener: &Listener,
    admission: &mut Admission,
    entry: &Entry,
    clock: &Arc<dyn Clock>,
    shutdown: &mut (impl Future<Output = ()> + Send + Unpin),
    reloads: &watch::Receiver<Config>,
) -> anyhow::Result<bool> {
    let parts = start::start(config, admission, entry, clock).await?;
    let (node, metrics, transport) = (&parts.node, &parts.metrics, &parts.transport);
    let told = tokio::spawn(supervisor::tell_start(Arc::downgrade(node)));
    // Peers and clients share a port. From here on, peer connections are handed to the transport.
    entry.peers.send_replace(Peers::Talk(transport.clone()));
    let secrets = admission.secrets().clone();
    let wire = admission.wire().clone();
    let peer = waiting_room::peer_handler(node, &entry.peers, admission.presence(entry), wire);
    let counting = (secrets.clone(), clock.clone(), transport.clone());
    metrics.show(Box::new(move || {
        let (secrets, clock, transport) = &counting;
        let mut families = secrets.families(&**clock);
        families.extend(of_transport(&transport.figures()));
        families
    }));
    let api = Api::new(node.clone(), metrics.clone(), clock.clone(), peer);
    let api = api.with_idle_timeout(config.serving.idle_timeout);
    let api = open(api, node, secrets.guard(entry.is_of_first));
    tokio::spawn(secrets.clone().watch(Arc::downgrade(node), clock.clone()));
    let reloading = reload::follow(reloads.clone(), Arc::downgrade(node));
    let reloading = tokio::spawn(reloading);
    let acceptor = listener.acceptor(secrets.certificate());
    let acceptor = acceptor.context("the listener")?;
    let (stop, stopped) = watch::channel(false);
    let (close, closed) = oneshot::channel::<()>();
    let closed = async move {
        // Dropping the sender also signals the close.
        let _gone = closed.await;
    };
    let accepting = tokio::spawn(connections::serve(acceptor, api, secrets, stopped, closed));
    let is_over = tokio::select! {
        () = shutdown => true,
        () = admission.watch(node, entry) => false,
    };
    reloading.abort();
    told.abort();
    if is_over {
        supervisor::tell_stopping();
    }
    let delay = reloads.borrow().serving.stop_delay;
    if is_over && !delay.is_zero() {
        tracing::info!(node = %config.node.name, ?delay, "stopping soon: /readyz says so");
        node.stop_soon();
        tokio::time::sleep(delay).await;
    }
    if is_over {
        node.hand_over().await;
    }
    drop(close);
    accepting.await.context("accepting connections")?;
    if is_over {
        listener.end();
    }
    parts.stop(stop).await?;
    Ok(is_over)
}

impl Parts {
    /// Drains in-flight requests, closes client connections through `stop`, and closes the
    /// transport and the store.
    async fn stop(self, stop: watch::Sender<bool>) -> anyhow::Result<()> {
        let node = self.node;
        tracing::info!(node = %node.name(), "draining");
        node.drain();
        stop.send_replace(true);
        let drained = async {
            while node.waiting() > 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            // Wait for the connections to close: the last responses to clients and peers may still
            // be in transit.
            stop.closed().await;
        };
        if tokio::time::timeout(DRAIN, drained).await.is_err() {
            tracing::warn!("some requests were not finished in {DRAIN:?}");
        }
        // Peers learn of the shutdown from rejections. Linger so that requests they have already
        // forwarded are rejected too, instead of being lost with the connection.
        tokio::time::sleep(connections::LINGER).await;
        self.transport.close().await;
        let (workers, store) = (self.workers, self.store);
        let closing = tokio::task::spawn_blocking(move || {
            workers.close();
            store.close();
        });
        closing.await?;
        tracing::info!(node = %node.name(), "stopped");
        Ok(())
    }
}
