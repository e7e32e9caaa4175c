//! Tests the client over loopback connections, using mock servers and deliberately misbehaving
//! sockets.

mod attempts;
mod hanging;
mod many;
mod raw;
mod repeated;
mod transactions;
mod typed;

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

/// Binds a free loopback port and returns the listener and its URL.
fn listen() -> (Listener, String) {
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let url = format!("http://{}", listener.address());
    (listener, url)
}

/// Returns the URL of a loopback port with no listener.
fn nowhere() -> String {
    listen().1
}

/// A request received by the mock server.
#[derive(Clone, Debug)]
struct Asked {
    /// The method and URI, such as `GET /x`.
    line: String,
    headers: HeaderMap,
    body: Bytes,
}

impl Asked {
    fn header(&self, name: &HeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// Builds a response with the request id header that real nodes set.
fn answer(status: u16, headers: &[(HeaderName, &str)], body: &str) -> Response<Full<Bytes>> {
    let mut answer = Response::builder().status(status).header("x-request-id", "1");
    for (name, value) in headers {
        answer = answer.header(name, *value);
    }
    let body = Full::new(Bytes::from(body.to_owned()));
    answer.body(body).expect("an answer")
}

/// An HTTP server that returns scripted responses and records requests.
struct Mock {
    url: String,
    connections: Arc<AtomicUsize>,
    asked: Arc<Mutex<Vec<Asked>>>,
}

impl Mock {
    /// Starts a server that handles each request with `respond` until the test's runtime shuts
    /// down.
    fn new(respond: impl Fn(&Asked) -> Response<Full<Bytes>> + Send + Sync + 'static) -> Mock {
        let (listener, url) = listen();
        let mock = Mock { url, connections: Arc::default(), asked: Arc::default() };
        let (connections, asked) = (mock.connections.clone(), mock.asked.clone());
        let respond = Arc::new(respond);
        let acceptor = listener.acceptor(None).expect("a runtime");
        tokio::spawn(async move {
            loop {
                let (stream, _) = acceptor.accept().await.expect("a connection");
                let stream = stream.greet().await.expect("it is plain");
                connections.fetch_add(1, Ordering::SeqCst);
                let (respond, asked) = (respond.clone(), asked.clone());
                let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
                    let (respond, asked) = (respond.clone(), asked.clone());
                    async move {
                        let (parts, body) = request.into_parts();
                        let request = Asked {
                            line: format!("{} {}", parts.method, parts.uri),
                            headers: parts.headers,
                            body: body.collect().await.expect("a body").to_bytes(),
                        };
                        // Do not record the client's background ring refresh.
                        if request.line.ends_with("/v1/cluster/ring") {
                            return Ok(answer(404, &[], ""));
                        }
                        let answer = respond(&request);
                        asked.lock().expect("no panic").push(request);
                        Ok::<_, Infallible>(answer)
                    }
                });
                let served = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
                tokio::spawn(async move { served.await.ok() });
            }
        });
        mock
    }

    fn connections(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    /// Returns the requests received so far.
    fn asked(&self) -> Vec<Asked> {
        self.asked.lock().expect("no panic").clone()
    }
}
