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

mod patience;
mod pulse;

use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::thread;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_net::{Acceptor, Arriving, Binding, Dated, Stream};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, oneshot, watch};

use crate::api::Api;
use crate::config::ServingConfig;
use crate::metrics::max_files;
use crate::transport::http;

pub use self::patience::MAX_STALL;
use self::patience::{Door, Hand, Impatient};
pub use self::pulse::Pulse;
use super::scheduling;
use super::secrets::NodeSecrets;

/// Maximum number of concurrent connections. Each uses a few kilobytes and a file descriptor.
pub const MAX_CONNECTIONS: usize = 16_384;
/// Maximum number of connections over the limit that are accepted only to send 503. Each closes
/// after one request or after [`OVERFLOW_REQUEST_TIMEOUT`].
const MAX_TURNED_AWAY: usize = 256;
/// Time that a connection over the limit gets to send its request.
const TURN_AWAY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for detecting TLS and completing the handshake. Equal to the default timeout for
/// reading request headers.
const GREETING_TIMEOUT: Duration = Duration::from_secs(75);
/// The error body sent on a plaintext connection when TLS is required.
const NO_TLS: &str = "{\"type\":\"urn:kinfold:problem:tls_required\",\
    \"title\":\"TLS is required\",\"status\":400,\"code\":\"tls_required\",\
    \"detail\":\"this node speaks TLS only: ask for https://\"}\n";
/// File descriptors reserved for SQLite databases and their WALs, modules, and peer connections.
const OWN_FILES: usize = 256;
/// Delay after a failed `accept`, which usually means that file descriptors ran out. Retrying
/// immediately would spin the CPU.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How long idle connections stay open after shutdown begins. A request that is already in transit
/// gets a rejection with `Connection: close`. Closing immediately would leave its client unsure
/// whether the write was stored.
pub const LINGER: Duration = Duration::from_millis(250);

/// The name of the threads that serve clients and peers.
const THREAD_NAME: &str = "serving";

/// The Tokio runtime that serves clients and peers. Dropping it shuts it down in the background,
/// because it may be dropped where blocking is not allowed.
///
/// The runtime uses few threads: a request consists of about a dozen small steps, and moving a step
/// to another thread costs more than running it.
pub struct Serving {
    handle: Handle,
    threads: Threads,
}

enum Threads {
    /// A current-thread runtime, which avoids work-stealing overhead. Its thread exits when the
    /// sender is dropped.
    One { _until: oneshot::Sender<()> },
    /// A multi-threaded runtime, or `None` once it is shutting down.
    Many(Option<Runtime>),
}

impl Serving {
    /// Starts the runtime. The store and module threads that it spawns inherit its scheduling
    /// policy.
    pub fn new(wanted: &ServingConfig) -> io::Result<Self> {
        let scheduling = wanted.scheduling;
        if wanted.thread_count() > 1 {
            let runtime = Builder::new_multi_thread()
                .worker_threads(wanted.thread_count())
                .thread_name(THREAD_NAME)
                .on_thread_start(move || scheduling::apply(scheduling))
                .enable_all()
                .build()?;
            return Ok(Serving {
                handle: runtime.handle().clone(),
                threads: Threads::Many(Some(runtime)),
            });
        }
        let runtime =
            Builder::new_current_thread().thread_name(THREAD_NAME).enable_all().build()?;
        let handle = runtime.handle().clone();
        let (until, ended) = oneshot::channel::<()>();
        thread::Builder::new().name(THREAD_NAME.into()).spawn(move || {
            scheduling::apply(scheduling);
            if runtime.block_on(ended).is_ok() {
                unreachable!("nobody sends anything");
            }
            runtime.shutdown_background();
        })?;
        Ok(Serving { handle, threads: Threads::One { _until: until } })
    }

    /// Returns the handle for spawning tasks on this runtime.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Serving {
    fn drop(&mut self) {
        if let Threads::Many(runtime) = &mut self.threads
            && let Some(runtime) = runtime.take()
        {
            runtime.shutdown_background();
        }
    }
}

/// Returns the number of connections to allow, given the process's open file limit.
fn room_with(max_files: usize) -> usize {
    let for_clients = max_files.saturating_sub(OWN_FILES + MAX_TURNED_AWAY);
    // Allow some connections even if the file limit is lower than the reserved descriptors.
    for_clients.max(max_files / 4 + 1).min(MAX_CONNECTIONS)
}

/// Accepts connections and serves them on the current runtime until `shutdown` completes.
pub async fn serve(
    acceptor: Acceptor,
    api: Arc<Api>,
    secrets: Arc<NodeSecrets>,
    stopped: watch::Receiver<bool>,
    shutdown: impl Future<Output = ()>,
) {
    // If the file limit is unknown, rely on the accept backoff when descriptors run out.
    let count = max_files().map_or(MAX_CONNECTIONS, |files| room_with(files as usize));
    if count < MAX_CONNECTIONS {
        tracing::info!(connections = count, "the limit on open files bounds connections");
    }
    let room = Arc::new(Semaphore::new(count));
    let doorstep = Arc::new(Semaphore::new(MAX_TURNED_AWAY));
    let pulse = Arc::new(Pulse::new());
    let mut beating = pin!(pulse.go_on());
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            accepted = acceptor.accept() => accepted,
            () = &mut shutdown => return,
            () = &mut beating => unreachable!("it beats for ever"),
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if let Ok(permit) = room.clone().try_acquire_owned() {
            let (api, secrets, stopped) = (api.clone(), secrets.clone(), stopped.clone());
            let pulse = pulse.clone();
            let connected = api.metrics().connected();
            tokio::spawn(async move {
                if let Some(stream) = greet(stream, &secrets).await {
                    let binding = stream.binding();
                    attend(stream, Some(from), (binding, pulse), api, stopped).await;
                }
                drop((permit, connected));
            });
        } else if let Ok(permit) = doorstep.clone().try_acquire_owned() {
            let (api, secrets) = (api.clone(), secrets.clone());
            tokio::spawn(async move {
                if let Some(stream) = greet(stream, &secrets).await {
                    turn_away(stream, from, api).await;
                }
                drop(permit);
            });
        } else {
            tracing::debug!("a connection was closed unread: too many are being turned away");
        }
    }
}

/// Performs the TLS handshake if the client starts one. Returns `None` if the handshake fails, or
/// if the connection is plaintext and TLS is required.
async fn greet(arriving: Arriving, secrets: &NodeSecrets) -> Option<Stream> {
    let mut stream = match tokio::time::timeout(GREETING_TIMEOUT, arriving.greet()).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, "a connection was not encrypted");
            return None;
        }
        Err(_) => return None,
    };
    if stream.binding().is_some() || !secrets.on_plain() {
        return Some(stream);
    }
    // Send the rejection in plaintext. Ignore write errors, because the client may have
    // disconnected.
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Type: \
         application/problem+json\r\nContent-Length: {}\r\n\r\n{NO_TLS}",
        NO_TLS.len()
    );
    let _told = stream.write_all(answer.as_bytes()).await;
    let _ended = stream.shutdown().await;
    None
}

/// Waits until the server begins to shut down.
async fn told_to_stop(stopped: &mut watch::Receiver<bool>) {
    // A dropped sender also counts as shutdown.
    let _gone = stopped.wait_for(|stop| *stop).await.map(drop);
}

/// State shared by all requests on one connection.
struct Attended<A> {
    api: A,
    stopping: watch::Receiver<bool>,
    hand: Arc<Hand>,
}

/// Runs `work` and returns its result, or `None` if shutdown begins first. Neither receiver may
/// have seen the shutdown signal yet.
///
/// The waker is registered with the channel only once. Later polls just compare the channel's
/// version, which is cheaper than `select!`.
async fn unless_told<T>(
    mut work: Pin<&mut impl Future<Output = T>>,
    stopping: &watch::Receiver<bool>,
    stopped: &mut watch::Receiver<bool>,
) -> Option<T> {
    let mut told = pin!(told_to_stop(stopped));
    let mut asked_by: Option<Waker> = None;
    poll_fn(|context| {
        if let Poll::Ready(ended) = work.as_mut().poll(context) {
            return Poll::Ready(Some(ended));
        }
        let waker = context.waker();
        let is_asked = asked_by.as_ref().is_some_and(|by| by.will_wake(waker));
        // Poll the receiver only if the waker or the value changed, or the sender was dropped.
        if is_asked && matches!(stopping.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        asked_by = Some(waker.clone());
        // Bypass Tokio's cooperative budget. A task with no budget left would get `Pending` without
        // registering its waker, and would miss the shutdown signal.
        pin!(tokio::task::coop::unconstrained(told.as_mut())).poll(context).map(|()| None)
    })
    .await
}

/// Serves HTTP on one connection until the client disconnects or `stopped` becomes true. `binding`
/// is the TLS channel binding, if any.
pub async fn attend<S>(
    stream: S,
    from: Option<SocketAddr>,
    (binding, pulse): (Option<Binding>, Arc<Pulse>),
    api: Arc<Api>,
    mut stopped: watch::Receiver<bool>,
) where
    S: AsyncRead + AsyncWrite + Dated + Unpin + Send + 'static,
{
    let door = Door::new(api.gate().clone(), pulse);
    let attended = Arc::new(Attended { api, stopping: stopped.clone(), hand: door.hand.clone() });
    let asked = attended.clone();
    let stream = Impatient::new(stream).with(door);
    // Peer authentication is bound to this connection.
    let connection = Arc::new(http::Connection::new(binding));
    let service = service_fn(move |mut request: Request<Incoming>| {
        if request.uri().path() == http::PEER_PATH {
            request.extensions_mut().insert(connection.clone());
        }
        let attended = asked.clone();
        let hand = &attended.hand;
        hand.is_busy.store(true, Ordering::Relaxed);
        let is_late = hand.has_waited.swap(false, Ordering::Relaxed) && !request.method().is_safe();
        async move {
            let mut response = match is_late {
                true => attended.api.refuse_late(request),
                false => attended.api.handle(request, from).await,
            };
            let stays = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            // Close keep-alive connections, so that their clients reconnect to another node.
            let ends = is_late || *attended.stopping.borrow() || attended.api.sends_away();
            if ends && !stays {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            // An upgraded peer connection is exempt from client backpressure.
            attended.hand.is_peers.store(stays, Ordering::Relaxed);
            attended.hand.is_busy.store(stays, Ordering::Relaxed);
            Ok::<_, Infallible>(response)
        }
    });
    let connection =
        attended.api.connection().serve_connection(TokioIo::new(stream), service).with_upgrades();
    let mut connection = std::pin::pin!(connection);
    let ended = match unless_told(connection.as_mut(), &attended.stopping, &mut stopped).await {
        Some(ended) => ended,
        None => match tokio::time::timeout(LINGER, connection.as_mut()).await {
            Ok(ended) => ended,
            Err(_) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        },
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended early");
    }
}

/// Handles a single request on a connection over the limit. Clients get 503; peers and health
/// probes are served.
async fn turn_away(stream: Stream, from: SocketAddr, api: Arc<Api>) {
    let connection = Arc::new(http::Connection::new(stream.binding()));
    let builder = api.connection();
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        let api = api.clone();
        async move { Ok::<_, Infallible>(api.turn_away(request, Some(from)).await) }
    });
    let connection =
        builder.serve_connection(TokioIo::new(Impatient::new(stream)), service).with_upgrades();
    match tokio::time::timeout(TURN_AWAY_TIMEOUT, connection).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "a connection ended early"),
        Err(_) => tracing::debug!("one that there was no room for said nothing"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_bound_connections() {
        assert_eq!(room_with(1 << 20), MAX_CONNECTIONS);
        assert_eq!(room_with(1024), 1024 - OWN_FILES - MAX_TURNED_AWAY);
        assert!((1..256).contains(&room_with(256)));
        assert!(room_with(0) >= 1);
    }

    #[tokio::test]
    async fn the_word_to_stop_is_heard_whatever_happens_meanwhile() {
        for word in [Some(true), None] {
            let (stop, mut stopped) = watch::channel(false);
            let stopping = stopped.clone();
            let mut left = 5;
            let busy = pin!(poll_fn(|context| {
                if left > 0 {
                    left -= 1;
                    context.waker().wake_by_ref();
                }
                Poll::<()>::Pending
            }));
            let served = unless_told(busy, &stopping, &mut stopped);
            let telling = async move {
                for _ in 0..10 {
                    tokio::task::yield_now().await;
                }
                if let Some(word) = word {
                    stop.send(word).expect("it is heard");
                    std::future::pending::<()>().await;
                }
            };
            let heard = async {
                tokio::select! {
                    biased;
                    heard = served => heard,
                    () = async { telling.await; std::future::pending().await } => unreachable!(),
                }
            };
            let heard = tokio::time::timeout(Duration::from_secs(60), heard).await;
            assert_eq!(heard.expect("it is heard"), None, "{word:?}");
        }
        // A task that has exhausted its cooperative budget must still see the signal.
        let (stop, mut stopped) = watch::channel(false);
        let stopping = stopped.clone();
        let heard = tokio::spawn(async move {
            let busy = pin!(poll_fn(|context| {
                while tokio::task::coop::has_budget_remaining() {
                    let used = pin!(tokio::task::coop::consume_budget()).poll(context);
                    assert!(used.is_ready(), "there was budget");
                }
                Poll::<()>::Pending
            }));
            unless_told(busy, &stopping, &mut stopped).await
        });
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        stop.send(true).expect("it is heard");
        let heard = tokio::time::timeout(Duration::from_secs(60), heard).await;
        assert_eq!(heard.expect("it is heard").expect("it ends"), None);
        let (_stop, mut stopped) = watch::channel(false);
        let stopping = stopped.clone();
        let done = pin!(std::future::ready(7));
        assert_eq!(unless_told(done, &stopping, &mut stopped).await, Some(7));
    }
}
