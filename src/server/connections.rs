//! Accepts and serves connections, and enforces connection limits and timeouts.
//!
//! Guarantees: at most [`MAX_CONNECTIONS`] connections are served, fewer if the open file limit is
//! low. Excess clients are still accepted and get 503 `overloaded`, because waiting in the listen
//! backlog would give them no feedback. If there are too many of those as well, connections are
//! closed unread. Peers and health probes are served even on excess connections, so that an
//! overloaded node does not drop out of its cluster. A client that reads none of its response for
//! [`MAX_WRITE_STALL`] is disconnected, because the response occupies memory until then.
//!
//! All connections run on a dedicated runtime ([`ServerRuntime`]).

mod client_stream;
mod pause_detector;
mod router;

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::Duration;
use std::{io, thread};

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_api::Api;
use kinfold_net::{Acceptor, ChannelBinding, IncomingConnection, ReceiveAge, Stream};
use kinfold_node::metrics::max_open_files;
use kinfold_reconcile::wasm::{INLINE_STACK_BYTES, allow_inline_calls};
use kinfold_transport::http;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::config::ServingConfig;

pub use self::client_stream::MAX_WRITE_STALL;
use self::client_stream::{ClientStream, ConnectionState, ReadGate};
pub use self::pause_detector::PauseDetector;
pub(super) use self::router::ConnectionRouter;
use self::router::Route;
use super::scheduling;
use super::secrets::NodeSecrets;

/// Maximum number of concurrent connections. Each uses a few kilobytes and a file descriptor.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of connections over the limit that are accepted only to send 503. Each closes
/// after one request or after [`OVERFLOW_REQUEST_TIMEOUT`].
const MAX_OVERFLOW_CONNECTIONS: usize = 256;
/// Time that a connection accepted beyond the connection limit gets to send its request.
const OVERFLOW_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for detecting TLS and completing the handshake. Equal to the default timeout for
/// reading request headers.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(75);
/// The error body sent on a plaintext connection when TLS is required. The request has not been
/// parsed, so the body has the error fields of both APIs.
const TLS_REQUIRED_BODY: &str = "{\"type\":\"urn:kinfold:problem:tls_required\",\
    \"title\":\"TLS is required\",\"status\":400,\"code\":\"tls_required\",\
    \"detail\":\"this node requires TLS: use https://\",\
    \"__type\":\"com.amazon.coral.service#AccessDeniedException\",\
    \"message\":\"this node requires TLS: use https://\"}\n";
/// File descriptors reserved for SQLite databases and their WALs, modules, and peer connections.
const RESERVED_FILE_DESCRIPTORS: usize = 256;
/// Delay after a failed `accept`, which usually means that file descriptors ran out. Retrying
/// immediately would spin the CPU.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// How long idle connections stay open after shutdown begins. A request that is already in transit
/// gets a rejection with `Connection: close`. Closing immediately would leave its client unsure
/// whether the write was stored.
pub const SHUTDOWN_LINGER: Duration = Duration::from_millis(250);

/// The name of the threads that serve clients and peers.
const THREAD_NAME: &str = "serving";
/// Stack size of a serving thread: Rust's default, plus room for inline module calls.
const THREAD_STACK_BYTES: usize = (2 << 20) + INLINE_STACK_BYTES;

/// The Tokio runtime that serves clients and peers. On drop, the runtime shuts down in the
/// background, because the dropping thread may not be allowed to block.
///
/// The runtime uses few threads: a request consists of about a dozen small tasks, and moving a task
/// to another thread costs more than running it.
pub struct ServerRuntime {
    handle: Handle,
    flavor: RuntimeFlavor,
}

enum RuntimeFlavor {
    /// A current-thread runtime, which avoids work-stealing overhead. Its thread exits when the
    /// sender is dropped.
    SingleThread { _shutdown: oneshot::Sender<()> },
    /// A multi-threaded runtime, or `None` once it is shutting down.
    MultiThread(Option<Runtime>),
}

impl ServerRuntime {
    /// Starts the Tokio runtime. Storage and WASM worker threads spawned from the runtime inherit
    /// its OS scheduling policy.
    pub fn new(config: &ServingConfig) -> io::Result<Self> {
        let scheduling = config.scheduling;
        let init_thread = move || {
            scheduling::apply(scheduling);
            allow_inline_calls();
        };
        if config.thread_count() > 1 {
            let runtime = Builder::new_multi_thread()
                .worker_threads(config.thread_count())
                .thread_name(THREAD_NAME)
                .thread_stack_size(THREAD_STACK_BYTES)
                .on_thread_start(init_thread)
                .enable_all()
                .build()?;
            return Ok(ServerRuntime {
                handle: runtime.handle().clone(),
                flavor: RuntimeFlavor::MultiThread(Some(runtime)),
            });
        }
        let runtime =
            Builder::new_current_thread().thread_name(THREAD_NAME).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (shutdown_tx, shutdown_rx) = oneshot::channel::<()>();
        let builder = thread::Builder::new().name(THREAD_NAME.into());
        builder.stack_size(THREAD_STACK_BYTES).spawn(move || {
            init_thread();
            if runtime.block_on(shutdown_rx).is_ok() {
                unreachable!("the shutdown sender is only ever dropped");
            }
            runtime.shutdown_background();
        })?;
        Ok(ServerRuntime { handle, flavor: RuntimeFlavor::SingleThread { _shutdown: shutdown_tx } })
    }

    /// Returns the handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for ServerRuntime {
    fn drop(&mut self) {
        if let RuntimeFlavor::MultiThread(runtime) = &mut self.flavor
            && let Some(runtime) = runtime.take()
        {
            runtime.shutdown_background();
        }
    }
}

/// Returns the number of connections to allow, given the process's open file limit.
fn connection_limit(max_files: usize) -> usize {
    let client_descriptors =
        max_files.saturating_sub(RESERVED_FILE_DESCRIPTORS + MAX_OVERFLOW_CONNECTIONS);
    // Allow some connections even if the file limit is lower than the reserved descriptors.
    client_descriptors.max(max_files / 4 + 1).min(MAX_CONNECTIONS)
}

/// Accepts connections and serves each on the current route. Never returns.
async fn accept_connections(
    acceptor: Acceptor,
    routes: watch::Receiver<Option<Route>>,
    secrets: Arc<NodeSecrets>,
) {
    // If the file limit is unknown, rely on the accept backoff when descriptors run out.
    let max_connections =
        max_open_files().map_or(MAX_CONNECTIONS, |max_files| connection_limit(max_files as usize));
    if max_connections < MAX_CONNECTIONS {
        tracing::info!(connections = max_connections, "the limit on open files bounds connections");
    }
    let permits = Arc::new(Semaphore::new(max_connections));
    let overflow_permits = Arc::new(Semaphore::new(MAX_OVERFLOW_CONNECTIONS));
    let pause_detector = Arc::new(PauseDetector::new());
    let mut detector_task = pin!(pause_detector.run());
    loop {
        let accepted = tokio::select! {
            biased;
            () = &mut detector_task => unreachable!("the pause detector never returns"),
            accepted = acceptor.accept() => accepted,
        };
        let (stream, remote_addr) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let Route { api, shutdown_rx, .. } =
            routes.borrow().clone().expect("accepting begins after the first route is set");
        let secrets = secrets.clone();
        if let Ok(permit) = permits.clone().try_acquire_owned() {
            let pause_detector = pause_detector.clone();
            let connection_gauge_guard = api.metrics().track_connection();
            tokio::spawn(async move {
                if let Some(stream) = negotiate_tls(stream, &secrets).await {
                    let channel_binding = stream.channel_binding();
                    serve_connection(
                        stream,
                        Some(remote_addr),
                        (channel_binding, pause_detector),
                        api,
                        shutdown_rx,
                    )
                    .await;
                }
                drop((permit, connection_gauge_guard));
            });
        } else if let Ok(permit) = overflow_permits.clone().try_acquire_owned() {
            tokio::spawn(async move {
                if let Some(stream) = negotiate_tls(stream, &secrets).await {
                    serve_overflow_connection(stream, remote_addr, api).await;
                }
                drop(permit);
            });
        } else {
            tracing::debug!("closed a connection unread: too many connections over the limit");
        }
    }
}

/// Performs the TLS handshake if the client starts one. Returns `None` if the handshake fails, or
/// if the connection is plaintext and TLS is required.
async fn negotiate_tls(incoming: IncomingConnection, secrets: &NodeSecrets) -> Option<Stream> {
    let mut stream = match tokio::time::timeout(TLS_HANDSHAKE_TIMEOUT, incoming.handshake()).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake failed");
            return None;
        }
        Err(_) => return None,
    };
    if stream.channel_binding().is_some() || !secrets.record_plaintext_connection() {
        return Some(stream);
    }
    // Send the rejection in plaintext. Ignore write errors, because the client may have
    // disconnected.
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: \
         application/problem+json\r\nContent-Length: {}\r\n\r\n{TLS_REQUIRED_BODY}",
        TLS_REQUIRED_BODY.len()
    );
    let _written = stream.write_all(response.as_bytes()).await;
    let _closed = stream.shutdown().await;
    None
}

/// Waits until the server begins to shut down.
async fn wait_for_shutdown(shutdown_rx: &mut watch::Receiver<bool>) {
    // A dropped sender also counts as shutdown.
    let _result = shutdown_rx.wait_for(|stop| *stop).await.map(drop);
}

/// State shared by all requests on one connection.
struct ConnectionContext<A> {
    api: A,
    shutdown_flag: watch::Receiver<bool>,
    state: Arc<ConnectionState>,
}

/// Runs `work` and returns its result, or `None` if shutdown begins first. `shutdown_flag` and
/// `shutdown_rx` watch the same channel, and must not have seen the shutdown signal yet.
///
/// The waker is registered with the channel only once. Later polls just call `has_changed`, which
/// is cheaper than `select!`.
async fn run_until_shutdown<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    shutdown_flag: &watch::Receiver<bool>,
    shutdown_rx: &mut watch::Receiver<bool>,
) -> Option<T> {
    let mut shutdown = pin!(wait_for_shutdown(shutdown_rx));
    let mut registered_waker: Option<Waker> = None;
    poll_fn(|context| {
        if let Poll::Ready(result) = work.as_mut().poll(context) {
            return Poll::Ready(Some(result));
        }
        let waker = context.waker();
        let is_registered =
            registered_waker.as_ref().is_some_and(|previous_waker| previous_waker.will_wake(waker));
        // Skip polling the shutdown receiver unless the waker changed, the shutdown flag changed,
        // or the sender was dropped.
        if is_registered && matches!(shutdown_flag.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        registered_waker = Some(waker.clone());
        // Bypass Tokio's cooperative budget. A task with no budget left would get `Pending` without
        // registering its waker, and would miss the shutdown signal.
        pin!(tokio::task::coop::unconstrained(shutdown.as_mut())).poll(context).map(|()| None)
    })
    .await
}

/// Serves HTTP on one connection until the client disconnects or `shutdown_rx` becomes true.
/// `binding` is the TLS channel binding, if any.
pub async fn serve_connection<S>(
    stream: S,
    remote_addr: Option<SocketAddr>,
    (binding, pause_detector): (Option<ChannelBinding>, Arc<PauseDetector>),
    api: Arc<Api>,
    mut shutdown_rx: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + ReceiveAge + Unpin + Send + 'static,
{
    let read_gate = ReadGate::new(api.limiter().clone(), pause_detector);
    let ctx = Arc::new(ConnectionContext {
        api,
        shutdown_flag: shutdown_rx.clone(),
        state: read_gate.state.clone(),
    });
    let service_ctx = ctx.clone();
    let stream = ClientStream::new(stream).with_read_gate(read_gate);
    // Create per-connection authentication state, so that a peer's handshake is valid only on this
    // connection.
    let connection = Arc::new(http::ConnectionAuth::new(binding));
    let service = service_fn(move |mut request: Request<Incoming>| {
        let is_peer_request = request.uri().path() == http::PEER_PATH;
        if is_peer_request {
            request.extensions_mut().insert(connection.clone());
        }
        let ctx = service_ctx.clone();
        let state = &ctx.state;
        state.has_active_request.store(true, Ordering::Relaxed);
        let body_bytes =
            request.body().size_hint().exact().and_then(|bytes| i64::try_from(bytes).ok());
        state.head_bytes.store(-body_bytes.unwrap_or(i64::MAX), Ordering::Relaxed);
        let is_stale =
            state.request_is_stale.swap(false, Ordering::Relaxed) && !request.method().is_safe();
        async move {
            let mut response = if is_stale {
                ctx.api.reject_stale_request(request)
            } else {
                ctx.api.handle(request, remote_addr).await
            };
            let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            // Close the keep-alive connection, so that the client reconnects, if this node is
            // starting, stopping or draining or the request was queued during a process pause.
            let should_close = is_stale
                || *ctx.shutdown_flag.borrow()
                || ctx.api.is_starting()
                || ctx.api.is_draining();
            // A peer responds to an authentication challenge on the same connection.
            if should_close && !is_peer_request && !is_upgrade {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            // A connection that a peer or a WebSocket has upgraded is exempt from client backpressure.
            ctx.state.is_peer.store(is_upgrade, Ordering::Relaxed);
            ctx.state.has_active_request.store(is_upgrade, Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let connection = ctx
        .api
        .connection_builder()
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let result =
        match run_until_shutdown(connection.as_mut(), &ctx.shutdown_flag, &mut shutdown_rx).await {
            Some(result) => result,
            None => match tokio::time::timeout(SHUTDOWN_LINGER, connection.as_mut()).await {
                Ok(result) => result,
                Err(_) => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            },
        };
    if let Err(error) = result {
        tracing::debug!(%error, "connection closed with an error");
    }
}

/// Handles a single request on a connection accepted beyond the connection limit. Clients get 503;
/// peers and health probes are served.
async fn serve_overflow_connection(stream: Stream, remote_addr: SocketAddr, api: Arc<Api>) {
    let connection = Arc::new(http::ConnectionAuth::new(stream.channel_binding()));
    let builder = api.connection_builder();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let api = api.clone();
        async move {
            Ok::<_, Infallible>(api.handle_over_connection_limit(request, Some(remote_addr)).await)
        }
    });
    let connection =
        builder.serve_connection(TokioIo::new(ClientStream::new(stream)), service).with_upgrades();
    match tokio::time::timeout(OVERFLOW_REQUEST_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "connection closed with an error"),
        Err(_) => tracing::debug!("a connection over the limit timed out"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_file_limit_bounds_connections() {
        assert_eq!(connection_limit(1 << 20), MAX_CONNECTIONS);
        assert_eq!(
            connection_limit(1024),
            1024 - RESERVED_FILE_DESCRIPTORS - MAX_OVERFLOW_CONNECTIONS
        );
        assert!((1..256).contains(&connection_limit(256)));
        assert!(connection_limit(0) >= 1);
    }

    #[tokio::test]
    async fn busy_connection_sees_shutdown_signal() {
        for signal in [Some(true), None] {
            let (shutdown_tx, mut shutdown_rx) = watch::channel(false);
            let shutdown_flag = shutdown_rx.clone();
            let mut remaining_wakes = 5;
            let busy_future = pin!(poll_fn(|context| {
                if remaining_wakes > 0 {
                    remaining_wakes -= 1;
                    context.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            }));
            let connection = run_until_shutdown(busy_future, &shutdown_flag, &mut shutdown_rx);
            let send_signal = async move {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                if let Some(signal) = signal {
                    shutdown_tx.send(signal).expect("the receiver is alive");
                    std::future::pending::<()>().await;
                }
            };
            let outcome = async {
                tokio::select! {
                    biased;
                    outcome = connection => outcome,
                    () = async { send_signal.await; std::future::pending().await } => unreachable!(),
                }
            };
            let outcome = tokio::time::timeout(Duration::from_secs(60), outcome).await;
            assert_eq!(outcome.expect("shutdown is noticed"), None, "{signal:?}");
        }
        // A task that has exhausted its Tokio cooperative scheduling budget must still see the
        // shutdown signal.
        let (shutdown_tx, mut shutdown_rx) = watch::channel(false);
        let shutdown_flag = shutdown_rx.clone();
        let outcome = tokio::spawn(async move {
            let busy_future = pin!(poll_fn(|context| {
                while tokio::task::coop::has_budget_remaining() {
                    let budget_poll = pin!(tokio::task::coop::consume_budget()).poll(context);
                    assert!(budget_poll.is_ready(), "there was budget");
                }
                Poll::<()>::Pending
            }));
            run_until_shutdown(busy_future, &shutdown_flag, &mut shutdown_rx).await
        });
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        shutdown_tx.send(true).expect("the receiver is alive");
        let outcome = tokio::time::timeout(Duration::from_secs(60), outcome).await;
        assert_eq!(outcome.expect("shutdown is noticed").expect("the task finishes"), None);
        let (_stop, mut shutdown_rx) = watch::channel(false);
        let shutdown_flag = shutdown_rx.clone();
        let ready_future = pin!(std::future::ready(7));
        assert_eq!(
            run_until_shutdown(ready_future, &shutdown_flag, &mut shutdown_rx).await,
            Some(7)
        );
    }
}
