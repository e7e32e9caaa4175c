//! Tests of the HTTP API over TCP, backed by real nodes with in-memory storage.

mod access;
mod admin;
mod answers;
mod batches;
mod copies;
mod items;
mod limits;
mod lists;
mod openapi;
mod refusals;
// Skipped in `next-release` builds, which have an extra, undocumented setting.
#[cfg(not(feature = "next-release"))]
mod settings;
mod strict;
pub(crate) mod world;

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use self::world::World;
use super::access::Guard;
use super::gate::{Gate, MAX_ITEM_BYTES};
use super::room::Room;
use super::{Api, PeerHandler, dispatch};
use crate::clock::ManualClock;
use crate::metrics::Metrics;

/// An API server on a local port, and the test cluster behind it.
struct Server {
    address: std::net::SocketAddr,
    world: World,
    clock: ManualClock,
    gate: Arc<Gate>,
}

/// An HTTP response with a fully buffered body.
#[derive(Debug)]
struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .unwrap_or_else(|| panic!("{name} is missing: {self:?}"))
            .to_str()
            .unwrap()
    }

    fn has(&self, name: &str) -> bool {
        self.headers.contains_key(name)
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no JSON: {self:?}"))
    }

    /// Asserts that the response is a well-formed problem+json error with this status and code.
    /// Returns its detail.
    fn problem(&self, status: u16, code: &str) -> String {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert!(self.has("x-request-id"), "{self:?}");
        let body = self.json();
        assert_eq!(body["code"], code, "{body}");
        assert_eq!(body["status"], status);
        assert_eq!(body["type"], format!("urn:kinfold:problem:{code}"));
        assert!(!body["title"].as_str().unwrap().is_empty());
        assert_eq!(self.has("retry-after"), status == 503 || status == 429);
        body["detail"].as_str().unwrap().to_owned()
    }
}

fn api(world: &World, clock: &ManualClock, peer: PeerHandler) -> Api {
    let clock = Arc::new(clock.clone());
    Api::new(world.nodes[0].clone(), world.metrics.clone(), clock, peer)
}

async fn serve() -> Server {
    serve_guarded(Guard::default()).await
}

async fn serve_guarded(guard: Guard) -> Server {
    serve_world(World::new().await, guard).await
}

async fn serve_world(world: World, guard: Guard) -> Server {
    let clock = ManualClock::default();
    let peer: PeerHandler = Box::new(|request: Request<Incoming>| {
        Box::pin(async move {
            let mut response = Response::new(Full::new(Bytes::from("peer")));
            let upgrade = request.headers().get("upgrade").cloned();
            if let Some(upgrade) = upgrade {
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                response.headers_mut().insert("upgrade", upgrade);
            }
            response
        })
    });
    let api = Arc::new(api(&world, &clock, peer).guarded(guard));
    let gate = api.gate().clone();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let api = api.clone();
            let connection = api.connection();
            let service = service_fn(move |request| {
                let api = api.clone();
                async move { Ok::<_, std::convert::Infallible>(api.handle(request, None).await) }
            });
            tokio::spawn(async move {
                // Ignore connection errors, because some tests disconnect mid-request.
                let _ = connection
                    .serve_connection(TokioIo::new(stream), service)
                    .with_upgrades()
                    .await;
            });
        }
    });
    Server { address, world, clock, gate }
}

impl Server {
    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Reply {
        let stream = TcpStream::connect(self.address).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(async move {
            let _ = connection.await;
        });
        let mut request = Request::builder().method(method).uri(path).header("host", "test");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let request = request.body(Full::new(body.into())).unwrap();
        let response = sender.send_request(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Reply { status: parts.status, headers: parts.headers, body }
    }

    async fn get(&self, path: &str) -> Reply {
        self.send(Method::GET, path, &[], "").await
    }

    async fn get_with(&self, path: &str, headers: &[(&str, &str)]) -> Reply {
        self.send(Method::GET, path, headers, "").await
    }

    async fn put(&self, path: &str, headers: &[(&str, &str)], body: impl Into<Bytes>) -> Reply {
        self.send(Method::PUT, path, headers, body).await
    }

    async fn post(&self, path: &str, body: impl Into<Bytes>) -> Reply {
        self.send(Method::POST, path, &[], body).await
    }

    async fn delete(&self, path: &str, headers: &[(&str, &str)]) -> Reply {
        self.send(Method::DELETE, path, headers, "").await
    }

    /// Writes a text value, asserts a 204 response, and returns the causal context token.
    async fn write(&self, path: &str, value: &'static str) -> String {
        let reply = self.put(path, &[("content-type", "text/plain")], value).await;
        assert_eq!(reply.status, 204, "{reply:?}");
        reply.header("kinfold-context").to_owned()
    }
}

#[tokio::test]
async fn large_answers_count_until_they_have_left() {
    let clock = ManualClock::default();
    let world = World::starting(&["a"]);
    let api = api(&world, &clock, Box::new(|_| unreachable!()));
    let small = Response::new(Full::new(Bytes::from("small")));
    let large = Bytes::from(vec![0; MAX_ITEM_BYTES as usize]);
    let large = Response::new(Full::new(large));
    let large = dispatch::hold(&api.gate, large, Room::default()).await;
    assert!(api.gate().is_full());
    let small = dispatch::hold(&api.gate, small, Room::default()).await;
    drop(large);
    assert!(!api.gate().is_full());
    assert_eq!(small.into_body().size_hint().exact(), Some(5));
}

#[tokio::test]
async fn neither_clients_nor_upkeep_take_the_others_room() {
    let clock = ManualClock::default();
    let world = World::starting(&["a"]);
    let api = api(&world, &clock, Box::new(|_| unreachable!()));
    let (clients, upkeep) = (&api.gate, &api.upkeep);
    for (full, other) in [(clients, upkeep), (upkeep, clients)] {
        let held = full.hold(Bytes::from(vec![0; MAX_ITEM_BYTES as usize]));
        assert!(full.enter().is_err());
        assert!(other.enter().is_ok());
        drop(held);
    }
}

#[test]
fn counting_is_shared() {
    // Both types are shared between concurrent tasks.
    fn shared<T: Send + Sync>() {}
    shared::<Metrics>();
    shared::<Api>();
}
