//! Tests of the HTTP API over TCP, backed by real nodes with in-memory storage.

mod access;
mod admin;
mod batches;
mod config_files;
mod copies;
mod explain;
mod filters;
mod items;
mod limits;
mod lists;
mod memory;
mod openapi;
mod rejections;
mod response_headers;
mod settings;
mod strict;
mod table_definitions;
pub(crate) mod test_cluster;

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kinfold_base::clock::ManualClock;
use kinfold_node::metrics::Metrics;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use self::test_cluster::TestCluster;
use crate::access::AccessControl;
use crate::limiter::{ConcurrencyLimiter, RequestPermit};
use crate::{Api, PeerHandler};

/// The header of a request that the test server treats as queued while its process was paused.
const QUEUED_DURING_PAUSE: (&str, &str) = ("x-test-queued", "true");

/// An API server on a local port, and the test cluster behind it.
struct TestServer {
    address: std::net::SocketAddr,
    cluster: TestCluster,
    clock: ManualClock,
    limiter: Arc<ConcurrencyLimiter>,
}

/// An HTTP response with a fully buffered body.
#[derive(Debug)]
struct TestResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl TestResponse {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .unwrap_or_else(|| panic!("{name} is missing: {self:?}"))
            .to_str()
            .unwrap()
    }

    fn has_header(&self, name: &str) -> bool {
        self.headers.contains_key(name)
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("no JSON: {self:?}"))
    }

    #[track_caller]
    fn assert_status(&self, status: u16) {
        assert_eq!(self.status, status, "{self:?}");
    }

    /// Asserts that the response is a well-formed problem+json error with the given status and
    /// code. Returns the error's `detail` field.
    fn assert_problem(&self, status: u16, code: &str) -> String {
        self.assert_status(status);
        assert_eq!(self.header("content-type"), "application/problem+json");
        assert!(self.has_header("x-request-id"), "{self:?}");
        let body = self.json();
        assert_eq!(body["code"], code, "{body}");
        assert_eq!(body["status"], status);
        assert_eq!(body["type"], format!("urn:kinfold:problem:{code}"));
        assert!(!body["title"].as_str().unwrap().is_empty());
        assert_eq!(self.has_header("retry-after"), status == 503 || status == 429);
        body["detail"].as_str().unwrap().to_owned()
    }
}

fn build_api(cluster: &TestCluster, clock: &ManualClock, peer_handler: PeerHandler) -> Api {
    let clock = Arc::new(clock.clone());
    Api::new(cluster.nodes[0].clone(), cluster.nodes[0].metrics.clone(), clock, peer_handler)
}

async fn serve() -> TestServer {
    serve_with_access_control(AccessControl::default()).await
}

async fn serve_with_access_control(access_control: AccessControl) -> TestServer {
    serve_cluster(TestCluster::new().await, access_control).await
}

async fn serve_nodes(names: &[&'static str]) -> TestServer {
    serve_cluster(TestCluster::with_nodes(names).await, AccessControl::default()).await
}

async fn serve_cluster(cluster: TestCluster, access_control: AccessControl) -> TestServer {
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
    let api = Arc::new(build_api(&cluster, &clock, peer).with_access_control(access_control));
    let limiter = api.limiter().clone();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let api = api.clone();
            let connection = api.connection_builder();
            let service = service_fn(move |request: Request<Incoming>| {
                let api = api.clone();
                async move {
                    if request.headers().contains_key(QUEUED_DURING_PAUSE.0) {
                        return Ok(api.reject_stale_request(request));
                    }
                    Ok::<_, std::convert::Infallible>(api.handle(request, None).await)
                }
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
    TestServer { address, cluster, clock, limiter }
}

impl TestServer {
    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> TestResponse {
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
        TestResponse { status: parts.status, headers: parts.headers, body }
    }

    async fn get(&self, path: &str) -> TestResponse {
        self.send(Method::GET, path, &[], "").await
    }

    async fn get_with_headers(&self, path: &str, headers: &[(&str, &str)]) -> TestResponse {
        self.send(Method::GET, path, headers, "").await
    }

    async fn put(
        &self,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> TestResponse {
        self.send(Method::PUT, path, headers, body).await
    }

    async fn post(&self, path: &str, body: impl Into<Bytes>) -> TestResponse {
        self.send(Method::POST, path, &[], body).await
    }

    async fn delete(&self, path: &str, headers: &[(&str, &str)]) -> TestResponse {
        self.send(Method::DELETE, path, headers, "").await
    }

    /// Writes a text value, asserts a 204 response, and returns the causal context token.
    async fn put_text(&self, path: &str, value: &'static str) -> String {
        let response = self.put(path, &[("content-type", "text/plain")], value).await;
        response.assert_status(204);
        response.header("kinfold-context").to_owned()
    }
}

/// Takes all slots of a limiter.
fn fill(limiter: &ConcurrencyLimiter) -> Vec<RequestPermit<'_>> {
    std::iter::from_fn(|| limiter.try_acquire().ok()).collect()
}

#[tokio::test]
async fn client_and_background_limiters_are_independent() {
    let clock = ManualClock::default();
    let cluster = TestCluster::start_isolated(&["a"]);
    let api = build_api(&cluster, &clock, Box::new(|_| unreachable!()));
    let (client_limiter, background_limiter) = (&api.limiter, &api.background_limiter);
    for (full_limiter, other_limiter) in
        [(client_limiter, background_limiter), (background_limiter, client_limiter)]
    {
        let permits = fill(full_limiter);
        assert!(full_limiter.try_acquire().is_err());
        assert!(other_limiter.try_acquire().is_ok());
        drop(permits);
    }
}

#[test]
fn api_and_metrics_are_send_and_sync() {
    // `Metrics` and `Api` must be `Send + Sync`, because concurrent tasks share them.
    fn assert_send_sync<T: Send + Sync>() {}
    assert_send_sync::<Metrics>();
    assert_send_sync::<Api>();
}
