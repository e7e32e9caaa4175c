//! Microbenchmarks for the HTTP API: a get and a put, from request bytes to response bytes.
//!
//! `api/…` runs the production connection handler ([`connections::serve_connection`]) and [`Api`]
//! against a single node with an in-memory store. `http/…` serves canned copies of the same
//! responses with hyper alone, as a lower bound. Sockets are in-memory buffers.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold::server::connections;
use kinfold_api::Api;
use kinfold_api::access::AccessControl;
use kinfold_base::clock::{Clock, ManualClock, SystemClock};
use kinfold_causality::id::NodeId;
use kinfold_cluster::access::{AccessKey, AuthMode, KeyCreator, KeyId, RateLimits, Secret, Token};
use kinfold_cluster::catalog::{
    Catalog, CatalogChange, ChangeOrigin, MAX_KEYS, QuorumSize, TableDefinition,
};
use kinfold_net::ReceiveAge;
use kinfold_node::metrics::Metrics;
use kinfold_node::{NoModules, Node, NodeServices};
use kinfold_protocol::effect::{Address, Input};
use kinfold_protocol::message::Message;
use kinfold_store::memory::MemoryStore;
use kinfold_transport::Transport;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::{SMALL_VALUE_BYTES, Scenario, memory_cluster};

/// Maximum number of times that the connection is polled to read a request, query the store and
/// write the response.
const MAX_POLLS: usize = 16;
/// Number of items written in rotation. Each write supersedes the item's previous value.
const ITEM_COUNT: usize = 64;
/// Amount by which the manual clock advances per step while the node starts.
const CLOCK_STEP_MS: u64 = 100;
const MAX_STARTUP_STEPS: u32 = 1_000;

/// Returns all HTTP API scenarios.
pub fn scenarios() -> Vec<Scenario> {
    let name =
        |component: &str, label: &str| format!("{component}/{label} of {SMALL_VALUE_BYTES} bytes");
    let connect = || InMemoryConnection::with_node(|_| {}, AccessControl::default());
    let mut scenarios = vec![put_scenario(name("api", "put"), connect())];
    let mut connection = connect();
    for (label, request) in [("put", build_put_request(1, "")), ("get", build_get_request(1, ""))] {
        let response = connection.send_and_parse(&request);
        let baseline = InMemoryConnection::new(|_, socket| serve_canned_response(response, socket));
        scenarios.push(repeated_request_scenario(
            name("http", label) + ", bare",
            baseline,
            request,
        ));
    }
    scenarios.push(repeated_request_scenario(
        name("api", "get"),
        connection,
        build_get_request(1, ""),
    ));
    // Measure the cost of authenticating and of rejecting an access key.
    let key = add_access_keys(&mut Catalog::default()).reveal();
    for (label, presented_key) in [("with a key", &*key), ("refused", "none")] {
        let init_catalog = |catalog: &mut Catalog| {
            add_access_keys(catalog);
        };
        let access_control = AccessControl { mode: AuthMode::Enforce, ..AccessControl::default() };
        let mut connection = InMemoryConnection::with_node(init_catalog, access_control);
        let header = |key: &str| format!("Authorization: Bearer {key}\r\n");
        connection.send_and_parse(&build_put_request(1, &header(&key)));
        let request = build_get_request(1, &header(presented_key));
        scenarios.push(repeated_request_scenario(format!("api/get {label}"), connection, request));
    }
    scenarios
}

/// Adds the maximum number of access keys to the catalog and returns one of them.
fn add_access_keys(catalog: &mut Catalog) -> Token {
    let change_origin = ChangeOrigin { at_us: 1, node_name: "a".into() };
    let token = |number: u64| {
        let mut id = KeyId([7; 10]);
        id.0[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        let secret = Secret([number as u8; 32]);
        Token { id, secret }
    };
    for number in 0..MAX_KEYS as u64 {
        let Token { id, secret } = token(number);
        let key = AccessKey {
            name: "shop".into(),
            secret_hash: secret.hash(),
            grants: vec!["read,write:*".parse().expect("a grant")],
            expires_at_us: Some(u64::MAX),
            created_by: KeyCreator::ClusterSecret,
            created_at_us: 1,
            limits: RateLimits::default(),
            is_revoked: false,
            child_keys_stay_valid: false,
            signing_secret: None,
        };
        let change = CatalogChange::SetKey { id, key: Box::new(key), base: None };
        catalog.apply(&change, &change_origin).expect("the key limit is not exceeded");
    }
    token(MAX_KEYS as u64 / 2)
}

/// Builds a GET request as curl sends it, with extra headers.
fn build_get_request(item: usize, headers: &str) -> Bytes {
    let table = memory_cluster::TABLE;
    Bytes::from(format!(
        "GET /v1/tables/{table}/items/user:{item:08} HTTP/1.1\r\nHost: 127.0.0.1:8101\r\n\
         User-Agent: curl/8.5.0\r\nAccept: */*\r\n{headers}\r\n"
    ))
}

/// Builds a PUT request as curl sends it, with extra headers.
fn build_put_request(item: usize, headers: &str) -> Bytes {
    let table = memory_cluster::TABLE;
    let mut text = format!(
        "PUT /v1/tables/{table}/items/user:{item:08} HTTP/1.1\r\nHost: 127.0.0.1:8101\r\n\
         User-Agent: curl/8.5.0\r\nAccept: */*\r\nContent-Type: application/json\r\n\
         {headers}Content-Length: {SMALL_VALUE_BYTES}\r\n\r\n"
    )
    .into_bytes();
    text.resize(text.len() + SMALL_VALUE_BYTES, b'v');
    Bytes::from(text)
}

type ServerFuture = Pin<Box<dyn Future<Output = ()>>>;

/// A transport that drops all messages, for a node without peers.
struct NullTransport;

impl Transport for NullTransport {
    fn send(&self, _: NodeId, _: &Address, _: Message) {}

    fn send_to_address(&self, _: &Address, _: Message) {}
}

/// Starts a single in-memory node with one table. `init_catalog` can add more catalog entries.
fn start_node(runtime: &Runtime, init_catalog: impl FnOnce(&mut Catalog)) -> Arc<Node> {
    let _runtime_guard = runtime.enter();
    let clock = Arc::new(ManualClock::default());
    // Start the clock at a realistic wall time, because a time of zero counts as earlier than every
    // timestamp.
    clock.advance_ms(1_700_000_000_000);
    let (mut machine, mut initial_effects) =
        memory_cluster::new_machine(0, &["127.0.0.1:8101".into()], 1, clock.now());
    let quorum_of_one = QuorumSize::Count(1);
    let definition =
        TableDefinition { r: quorum_of_one, w: quorum_of_one, ..TableDefinition::default() };
    let ((), effects) = machine.change_catalog(clock.now(), |catalog| {
        catalog.set_table(memory_cluster::TABLE, definition);
        init_catalog(catalog);
    });
    initial_effects.extend(effects);
    let services = NodeServices {
        clock: clock.clone(),
        store: Arc::new(MemoryStore::new(1)),
        module_runner: Arc::new(NoModules),
        modules: Arc::new(NoModules),
        metrics: Arc::new(Metrics::new()),
    };
    let node = Node::new("n0".into(), machine, services);
    node.start(Arc::new(NullTransport), initial_effects, |_| {});
    runtime.block_on(async {
        for _ in 0..MAX_STARTUP_STEPS {
            if node.readiness.check().is_ok() {
                return;
            }
            clock.advance_ms(CLOCK_STEP_MS);
            node.driver.step(Input::Tick);
            tokio::task::yield_now().await;
        }
        panic!("{MAX_STARTUP_STEPS} steps, and the node is not ready");
    });
    node
}

/// Serves a connection with plain hyper, returning a canned response to every request.
fn serve_canned_response(
    (status, headers, body): (StatusCode, HeaderMap, Bytes),
    socket: InMemorySocket,
) -> ServerFuture {
    let service = service_fn(move |request: Request<Incoming>| {
        let (headers, body) = (headers.clone(), body.clone());
        async move {
            let read = request.into_body().collect().await.expect("read request body");
            assert!(matches!(read.to_bytes().len(), 0 | SMALL_VALUE_BYTES));
            YieldOnce::default().await;
            let mut response = Response::new(Full::new(body));
            *response.status_mut() = status;
            *response.headers_mut() = headers;
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(socket), service);
    Box::pin(async move { connection.await.expect("serve connection") })
}

/// Creates a scenario that sends the same request repeatedly.
fn repeated_request_scenario(
    name: String,
    connection: InMemoryConnection,
    request: Bytes,
) -> Scenario {
    let connection = Rc::new(RefCell::new(connection));
    let setup_connection = connection.clone();
    Scenario::new(
        name,
        move || setup_connection.borrow().assert_idle(),
        move |()| connection.borrow_mut().send(&request).len(),
    )
}

/// Creates a scenario that overwrites several items in rotation, each with its current causal
/// context.
fn put_scenario(name: String, connection: InMemoryConnection) -> Scenario {
    let connection = Rc::new(RefCell::new(connection));
    let (setup_connection, mut item) = (connection.clone(), 0);
    let make_request = move || {
        item = (item + 1) % ITEM_COUNT;
        let mut connection = setup_connection.borrow_mut();
        let (status, headers, _) = connection.send_and_parse(&build_get_request(item, ""));
        let token = headers.get("kinfold-context").filter(|_| status == StatusCode::OK);
        let context =
            token.map(|token| format!("Kinfold-Context: {}\r\n", token.to_str().expect("text")));
        build_put_request(item, &context.unwrap_or_default())
    };
    let work = move |request: Bytes| connection.borrow_mut().send(&request).len();
    Scenario::new(name, make_request, work).with_batch_size(ITEM_COUNT)
}

/// An in-memory HTTP connection and the server future that handles it.
struct InMemoryConnection {
    buffers: Arc<Mutex<SocketBuffers>>,
    server: ServerFuture,
    /// The Tokio runtime that drives the node.
    runtime: Runtime,
}

impl InMemoryConnection {
    fn new(serve: impl FnOnce(&Runtime, InMemorySocket) -> ServerFuture) -> InMemoryConnection {
        let buffers = Arc::<Mutex<SocketBuffers>>::default();
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let server = serve(&runtime, InMemorySocket(buffers.clone()));
        InMemoryConnection { buffers, server, runtime }
    }

    /// Creates a connection to the real API of a new node, whose catalog is set up by
    /// `init_catalog`.
    fn with_node(
        init_catalog: impl FnOnce(&mut Catalog),
        access_control: AccessControl,
    ) -> InMemoryConnection {
        InMemoryConnection::new(|runtime, socket| {
            let node = start_node(runtime, init_catalog);
            let peer = |_| -> Pin<Box<dyn Future<Output = _> + Send>> { panic!("no peer calls") };
            let api = Api::new(
                node,
                Arc::new(Metrics::new()),
                Arc::new(SystemClock::new()),
                Box::new(peer),
            );
            let api = Arc::new(api.with_access_control(access_control));
            let pause_detector = Arc::new(connections::PauseDetector::new());
            Box::pin(async move {
                // The shutdown signal is never sent.
                let (_stop, stop_receiver) = watch::channel(false);
                connections::serve_connection(
                    socket,
                    None,
                    (None, pause_detector),
                    api,
                    stop_receiver,
                )
                .await;
            })
        })
    }

    fn buffers(&self) -> MutexGuard<'_, SocketBuffers> {
        self.buffers.lock().expect("lock is not poisoned")
    }

    /// Sends a request and polls the connection and the node until the response is written. Returns
    /// its bytes.
    fn send(&mut self, request: &Bytes) -> Vec<u8> {
        self.buffers().request_bytes = request.clone();
        for _ in 0..MAX_POLLS {
            let server = &mut self.server;
            self.runtime.block_on(async {
                let poll_result =
                    poll_fn(|context| Poll::Ready(server.as_mut().poll(context))).await;
                assert!(poll_result.is_pending(), "the connection ended");
                tokio::task::yield_now().await;
            });
            let response_bytes = std::mem::take(&mut self.buffers().response_bytes);
            if !response_bytes.is_empty() {
                return response_bytes;
            }
        }
        panic!("no response after {MAX_POLLS} polls");
    }

    /// Sends a request and returns the status, headers and body, without the headers that hyper
    /// adds.
    fn send_and_parse(&mut self, request: &Bytes) -> (StatusCode, HeaderMap, Bytes) {
        let response = self.send(request);
        let text = String::from_utf8(response).expect("text");
        let (head, body) = text.split_once("\r\n\r\n").expect("a head");
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1));
        let status = status.and_then(|status| status.parse().ok());
        let headers = lines.filter_map(|line| {
            let (name, value) = line.split_once(": ").expect("a field");
            let written_by_hyper = matches!(name, "content-length" | "date");
            (!written_by_hyper).then(|| {
                let name = HeaderName::from_bytes(name.as_bytes()).expect("a name");
                (name, HeaderValue::from_str(value).expect("a value"))
            })
        });
        let body = Bytes::copy_from_slice(body.as_bytes());
        (status.expect("a status"), headers.collect(), body)
    }

    /// Asserts that no request or response bytes are buffered.
    fn assert_idle(&self) {
        let buffers = self.buffers();
        assert!(buffers.request_bytes.is_empty() && buffers.response_bytes.is_empty());
    }
}

/// The bytes in transit on an in-memory connection, in each direction.
#[derive(Default)]
struct SocketBuffers {
    request_bytes: Bytes,
    response_bytes: Vec<u8>,
}

/// The server side of an in-memory connection.
struct InMemorySocket(Arc<Mutex<SocketBuffers>>);

impl ReceiveAge for InMemorySocket {
    fn last_receive_age_ms(&self) -> Option<u64> {
        Some(0)
    }
}

impl InMemorySocket {
    fn buffers(&self) -> MutexGuard<'_, SocketBuffers> {
        self.0.lock().expect("lock is not poisoned")
    }
}

impl AsyncRead for InMemorySocket {
    fn poll_read(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut buffers = self.buffers();
        if buffers.request_bytes.is_empty() {
            return Poll::Pending;
        }
        let length = buffers.request_bytes.len().min(buffer.remaining());
        let request_bytes = buffers.request_bytes.split_to(length);
        buffer.put_slice(&request_bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for InMemorySocket {
    fn poll_write(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.buffers().response_bytes.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut buffers = self.buffers();
        let before = buffers.response_bytes.len();
        for piece in bytes {
            buffers.response_bytes.extend_from_slice(piece);
        }
        Poll::Ready(Ok(buffers.response_bytes.len() - before))
    }
}

/// A future that is pending on its first poll and ready on its second.
#[derive(Default)]
struct YieldOnce(bool);

impl Future for YieldOnce {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<()> {
        if self.0 {
            return Poll::Ready(());
        }
        self.0 = true;
        Poll::Pending
    }
}
