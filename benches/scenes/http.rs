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
use kinfold::api::Api;
use kinfold::api::access::Guard;
use kinfold::clock::{Clock, Dice, ManualClock, SystemClock};
use kinfold::metrics::Metrics;
use kinfold::node::{NoModules, Node, Ports};
use kinfold::protocol::access::{Key, KeyId, Limits, Maker, Mode, Secret, Token};
use kinfold::protocol::catalog::{
    Catalog, CatalogChange, MAX_KEYS, QuorumSize, Stamp, TableDefinition,
};
use kinfold::protocol::effect::{Address, Input};
use kinfold::protocol::id::NodeId;
use kinfold::protocol::machine::Machine;
use kinfold::protocol::membership::{Identity, Pace};
use kinfold::protocol::message::Message;
use kinfold::server::connections;
use kinfold::store::memory::MemoryStore;
use kinfold::transport::Transport;
use kinfold_net::Dated;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;

use super::{SMALL_BYTES, Scene, world};

const PARTITIONS: u32 = 256;
/// Maximum number of times that the connection is polled to read a request, query the store and
/// write the response.
const MAX_TURNS: usize = 16;
/// Number of items written in rotation. Each write supersedes the item's previous value.
const ITEMS: usize = 64;
/// Amount by which the manual clock advances per step while the node starts.
const STEP_MS: u64 = 100;
const MAX_STEPS: u32 = 1_000;

/// Returns all HTTP API scenarios.
pub fn scenes() -> Vec<Scene> {
    let name = |part: &str, what: &str| format!("{part}/{what} of {SMALL_BYTES} bytes");
    let open = || Exchange::with_node(|_| {}, Guard::default());
    let mut scenes = vec![puts(name("api", "put"), open())];
    let mut exchange = open();
    for (what, request) in [("put", put(1, "")), ("get", get(1, ""))] {
        let answer = exchange.ask(&request);
        let bare = Exchange::new(|_, wire| bare(answer, wire));
        scenes.push(scene(name("http", what) + ", bare", bare, request));
    }
    scenes.push(scene(name("api", "get"), exchange, get(1, "")));
    // Measure the cost of authenticating and of rejecting an access key.
    let key = add_keys(&mut Catalog::default()).reveal();
    for (what, shown) in [("with a key", &*key), ("refused", "none")] {
        let add = |catalog: &mut Catalog| {
            add_keys(catalog);
        };
        let guard = Guard { mode: Mode::Enforce, ..Guard::default() };
        let mut exchange = Exchange::with_node(add, guard);
        let header = |key: &str| format!("Authorization: Bearer {key}\r\n");
        exchange.ask(&put(1, &header(&key)));
        let request = get(1, &header(shown));
        scenes.push(scene(format!("api/get {what}"), exchange, request));
    }
    scenes
}

/// Adds the maximum number of access keys to the catalog and returns one of them.
fn add_keys(catalog: &mut Catalog) -> Token {
    let by = Stamp { at_us: 1, by: "a".into() };
    let token = |number: u64| {
        let mut id = KeyId([7; 10]);
        id.0[..8].copy_from_slice(&number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes());
        let secret = Secret([number as u8; 32]);
        Token { id, secret }
    };
    for number in 0..MAX_KEYS as u64 {
        let Token { id, secret } = token(number);
        let key = Key {
            name: "shop".into(),
            hash: secret.hash(),
            allow: vec!["read,write:*".parse().expect("a grant")],
            expires_us: Some(u64::MAX),
            made_by: Maker::Secret,
            made_us: 1,
            limits: Limits::default(),
            is_revoked: false,
            keeps_made: false,
            signing: None,
        };
        let change = CatalogChange::SetKey { id, key: Box::new(key), seen: None };
        catalog.apply(&change, &by).expect("there is room");
    }
    token(MAX_KEYS as u64 / 2)
}

/// Builds a GET request as curl sends it, with extra headers.
fn get(item: usize, fields: &str) -> Bytes {
    let table = world::TABLE;
    Bytes::from(format!(
        "GET /v1/tables/{table}/items/user:{item:08} HTTP/1.1\r\nHost: 127.0.0.1:8101\r\n\
         User-Agent: curl/8.5.0\r\nAccept: */*\r\n{fields}\r\n"
    ))
}

/// Builds a PUT request as curl sends it, with extra headers.
fn put(item: usize, fields: &str) -> Bytes {
    let table = world::TABLE;
    let mut text = format!(
        "PUT /v1/tables/{table}/items/user:{item:08} HTTP/1.1\r\nHost: 127.0.0.1:8101\r\n\
         User-Agent: curl/8.5.0\r\nAccept: */*\r\nContent-Type: application/json\r\n\
         {fields}Content-Length: {SMALL_BYTES}\r\n\r\n"
    )
    .into_bytes();
    text.resize(text.len() + SMALL_BYTES, b'v');
    Bytes::from(text)
}

type Served = Pin<Box<dyn Future<Output = ()>>>;

/// A transport that drops all messages, for a node without peers.
struct Alone;

impl Transport for Alone {
    fn send(&self, _: NodeId, _: &Address, _: Message) {}

    fn contact(&self, _: &Address, _: Message) {}
}

/// Starts a single in-memory node with one table. `init_catalog` can add more catalog entries.
fn node(runtime: &Runtime, add: impl FnOnce(&mut Catalog)) -> Arc<Node> {
    let _inside = runtime.enter();
    let clock = Arc::new(ManualClock::default());
    // Start at a realistic wall time, because zero is treated as earlier than any timestamp.
    clock.advance_ms(1_700_000_000_000);
    let address = Address::from("127.0.0.1:8101");
    let identity = Identity {
        node: NodeId::of("a"),
        name: "a".into(),
        address: address.clone(),
        weight_milli: 1000,
        zone: "z".into(),
        wire_version: 3,
        seeds: vec![address],
        partitions: PARTITIONS,
        replicas: 3,
    };
    let mut dice = Dice::from_seed(1);
    let (mut machine, mut first) = Machine::new(
        identity,
        Pace::default(),
        None,
        1,
        clock.now(),
        Box::new(move || dice.next_u64()),
    );
    let one = QuorumSize::Count(1);
    let definition = TableDefinition { r: one, w: one, ..TableDefinition::default() };
    let ((), effects) = machine.change_catalog(clock.now(), |catalog| {
        catalog.set_table(world::TABLE, definition);
        add(catalog);
    });
    first.extend(effects);
    let ports = Ports {
        clock: clock.clone(),
        store: Arc::new(MemoryStore::new(1)),
        guests: Arc::new(NoModules),
        modules: Arc::new(NoModules),
        metrics: Arc::new(Metrics::new()),
    };
    let node = Node::new("a".into(), machine, ports);
    node.start(Arc::new(Alone), first, |_| {});
    runtime.block_on(async {
        for _ in 0..MAX_STEPS {
            if node.readiness().is_ok() {
                return;
            }
            clock.advance_ms(STEP_MS);
            node.step(Input::Tick);
            tokio::task::yield_now().await;
        }
        panic!("{MAX_STEPS} steps, and the node is not ready");
    });
    node
}

/// Serves a connection with plain hyper, returning a canned response to every request.
fn bare((status, fields, body): (StatusCode, HeaderMap, Bytes), wire: Wire) -> Served {
    let service = service_fn(move |request: Request<Incoming>| {
        let (fields, body) = (fields.clone(), body.clone());
        async move {
            let read = request.into_body().collect().await.expect("it comes");
            assert!(matches!(read.to_bytes().len(), 0 | SMALL_BYTES));
            Pause::default().await;
            let mut response = Response::new(Full::new(body));
            *response.status_mut() = status;
            *response.headers_mut() = fields;
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new().serve_connection(TokioIo::new(wire), service);
    Box::pin(async move { connection.await.expect("it is served") })
}

/// Creates a scenario that sends the same request repeatedly.
fn scene(name: String, exchange: Exchange, request: Bytes) -> Scene {
    let exchange = Rc::new(RefCell::new(exchange));
    let ready = exchange.clone();
    Scene::new(
        name,
        move || ready.borrow().rest(),
        move |()| exchange.borrow_mut().answer(&request).len(),
    )
}

/// Creates a scenario that overwrites several items in rotation, each with its current causal
/// context.
fn puts(name: String, exchange: Exchange) -> Scene {
    let exchange = Rc::new(RefCell::new(exchange));
    let (ready, mut item) = (exchange.clone(), 0);
    let make = move || {
        item = (item + 1) % ITEMS;
        let mut exchange = ready.borrow_mut();
        let (status, fields, _) = exchange.ask(&get(item, ""));
        let seen = fields.get("kinfold-context").filter(|_| status == StatusCode::OK);
        let context =
            seen.map(|seen| format!("Kinfold-Context: {}\r\n", seen.to_str().expect("text")));
        put(item, &context.unwrap_or_default())
    };
    let work = move |request: Bytes| exchange.borrow_mut().answer(&request).len();
    Scene::new(name, make, work).in_batches_of(ITEMS)
}

/// An in-memory HTTP connection and the server future that handles it.
struct Exchange {
    ends: Arc<Mutex<Ends>>,
    served: Served,
    /// The Tokio runtime that drives the node.
    runtime: Runtime,
}

impl Exchange {
    fn new(serve: impl FnOnce(&Runtime, Wire) -> Served) -> Exchange {
        let ends = Arc::<Mutex<Ends>>::default();
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime");
        let served = serve(&runtime, Wire(ends.clone()));
        Exchange { ends, served, runtime }
    }

    /// Creates a connection to the real API of a new node, whose catalog is set up by
    /// `init_catalog`.
    fn with_node(add: impl FnOnce(&mut Catalog), guard: Guard) -> Exchange {
        Exchange::new(|runtime, wire| {
            let node = node(runtime, add);
            let peer = |_| -> Pin<Box<dyn Future<Output = _> + Send>> { panic!("no peer calls") };
            let api = Api::new(
                node,
                Arc::new(Metrics::new()),
                Arc::new(SystemClock::new()),
                Box::new(peer),
            );
            let api = Arc::new(api.guarded(guard));
            let pulse = Arc::new(connections::Pulse::new());
            Box::pin(async move {
                // The shutdown signal is never sent.
                let (_stop, stopped) = watch::channel(false);
                connections::attend(wire, None, (None, pulse), api, stopped).await;
            })
        })
    }

    fn ends(&self) -> MutexGuard<'_, Ends> {
        self.ends.lock().expect("sound")
    }

    /// Sends a request and polls the connection and the node until the response is written. Returns
    /// its bytes.
    fn answer(&mut self, request: &Bytes) -> Vec<u8> {
        self.ends().given = request.clone();
        for _ in 0..MAX_TURNS {
            let served = &mut self.served;
            self.runtime.block_on(async {
                let polled = poll_fn(|context| Poll::Ready(served.as_mut().poll(context))).await;
                assert!(polled.is_pending(), "the connection ended");
                tokio::task::yield_now().await;
            });
            let taken = std::mem::take(&mut self.ends().taken);
            if !taken.is_empty() {
                return taken;
            }
        }
        panic!("no answer after {MAX_TURNS} turns");
    }

    /// Sends a request and returns the status, headers and body, without the headers that hyper
    /// adds.
    fn ask(&mut self, request: &Bytes) -> (StatusCode, HeaderMap, Bytes) {
        let answer = self.answer(request);
        let text = String::from_utf8(answer).expect("text");
        let (head, body) = text.split_once("\r\n\r\n").expect("a head");
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1));
        let status = status.and_then(|status| status.parse().ok());
        let fields = lines.filter_map(|line| {
            let (name, value) = line.split_once(": ").expect("a field");
            let written_by_hyper = matches!(name, "content-length" | "date");
            (!written_by_hyper).then(|| {
                let name = HeaderName::from_bytes(name.as_bytes()).expect("a name");
                (name, HeaderValue::from_str(value).expect("a value"))
            })
        });
        let body = Bytes::copy_from_slice(body.as_bytes());
        (status.expect("a status"), fields.collect(), body)
    }

    /// Asserts that no request or response bytes are buffered.
    fn rest(&self) {
        let ends = self.ends();
        assert!(ends.given.is_empty() && ends.taken.is_empty());
    }
}

/// The bytes in transit on an in-memory connection, in each direction.
#[derive(Default)]
struct Ends {
    given: Bytes,
    taken: Vec<u8>,
}

/// The server side of an in-memory connection.
struct Wire(Arc<Mutex<Ends>>);

impl Dated for Wire {
    fn waited_ms(&self) -> Option<u64> {
        Some(0)
    }
}

impl Wire {
    fn ends(&self) -> MutexGuard<'_, Ends> {
        self.0.lock().expect("sound")
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut ends = self.ends();
        if ends.given.is_empty() {
            return Poll::Pending;
        }
        let many = ends.given.len().min(buffer.remaining());
        let given = ends.given.split_to(many);
        buffer.put_slice(&given);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Wire {
    fn poll_write(
        self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.ends().taken.extend_from_slice(bytes);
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
        let mut ends = self.ends();
        let before = ends.taken.len();
        for piece in bytes {
            ends.taken.extend_from_slice(piece);
        }
        Poll::Ready(Ok(ends.taken.len() - before))
    }
}

/// A future that is pending on its first poll and ready on its second.
#[derive(Default)]
struct Pause(bool);

impl Future for Pause {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<()> {
        if self.0 {
            return Poll::Ready(());
        }
        self.0 = true;
        Poll::Pending
    }
}
