//! Tests the client over loopback connections, using mock servers and deliberately misbehaving
//! sockets.

mod attempts;
mod definitions;
mod feeds;
mod hedging;
mod isolation;
mod lists_and_batches;
mod raw;
mod retries;
mod transactions;
mod typed;
mod updates;

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::header::HeaderName;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Response};
use hyper_util::rt::TokioIo;
use kinfold_net::Listener;
use tokio::io::AsyncReadExt;

use crate::Client;

/// Binds a free loopback port and returns the listener and its URL.
fn listen() -> (Listener, String) {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let url = format!("http://{}", listener.address());
    (listener, url)
}

/// Returns the URL of a loopback port with no listener.
fn unused_url() -> String {
    listen().1
}

/// Starts a server that reads part of one request and disconnects. Returns its URL.
fn disconnecting_server() -> String {
    let (listener, url) = listen();
    let acceptor = listener.acceptor(None).unwrap();
    tokio::spawn(async move {
        let (stream, _) = acceptor.accept().await.unwrap();
        let mut stream = stream.handshake().await.expect("plaintext needs no handshake");
        stream.read_exact(&mut [0; 4]).await.unwrap();
    });
    url
}

/// A request received by the mock server.
#[derive(Clone, Debug)]
struct RecordedRequest {
    /// The method and URI, such as `GET /x`.
    request_line: String,
    headers: HeaderMap,
    body: Bytes,
}

impl RecordedRequest {
    fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Builds a response with the request id header that real nodes set.
fn mock_response(status: u16, headers: &[(HeaderName, &str)], body: &str) -> Response<Full<Bytes>> {
    let mut response = Response::builder().status(status).header("x-request-id", "1");
    for (name, value) in headers {
        response = response.header(name, *value);
    }
    let body = Full::new(Bytes::from(body.to_owned()));
    response.body(body).expect("valid response")
}

fn client_with_response(
    status: u16,
    headers: &[(HeaderName, &str)],
    body: &str,
) -> (Client, MockServer) {
    let response = mock_response(status, headers, body);
    let server = MockServer::new(move |_| response.clone());
    (Client::new(&server.url).expect("an endpoint"), server)
}

/// An HTTP server that returns scripted responses and records requests.
struct MockServer {
    url: String,
    connections: Arc<AtomicUsize>,
    requests: Arc<Mutex<Vec<RecordedRequest>>>,
}

impl MockServer {
    /// Starts a server that handles each request with `respond` until the test's runtime shuts
    /// down.
    fn new(
        respond: impl Fn(&RecordedRequest) -> Response<Full<Bytes>> + Send + Sync + 'static,
    ) -> MockServer {
        let (listener, url) = listen();
        let mock = MockServer { url, connections: Arc::default(), requests: Arc::default() };
        let (connections, requests) = (mock.connections.clone(), mock.requests.clone());
        let respond = Arc::new(respond);
        let acceptor = listener.acceptor(None).expect("a runtime");
        tokio::spawn(async move {
            loop {
                let (stream, _) = acceptor.accept().await.expect("a connection");
                let stream = stream.handshake().await.expect("plaintext needs no handshake");
                connections.fetch_add(1, Ordering::SeqCst);
                let (respond, requests) = (respond.clone(), requests.clone());
                let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
                    let (respond, requests) = (respond.clone(), requests.clone());
                    async move {
                        let (parts, body) = request.into_parts();
                        let request = RecordedRequest {
                            request_line: format!("{} {}", parts.method, parts.uri),
                            headers: parts.headers,
                            body: body.collect().await.expect("a body").to_bytes(),
                        };
                        // Do not record the client's background ring refresh.
                        if request.request_line.ends_with("/v1/cluster/ring") {
                            return Ok(mock_response(404, &[], ""));
                        }
                        let response = respond(&request);
                        requests.lock().expect("no panic").push(request);
                        Ok::<_, Infallible>(response)
                    }
                });
                let connection =
                    http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tokio::spawn(async move { connection.await.ok() });
            }
        });
        mock
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    fn request_lines(&self) -> Vec<String> {
        self.requests().into_iter().map(|request| request.request_line).collect()
    }

    /// Returns the requests received so far.
    fn requests(&self) -> Vec<RecordedRequest> {
        self.requests.lock().expect("no panic").clone()
    }
}
