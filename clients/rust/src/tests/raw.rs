//! Tests raw requests, connection handling and endpoint parsing.

use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use tokio::io::AsyncWriteExt;

use super::*;
use crate::endpoint::Endpoint;
use crate::headers::CONTEXT;
use crate::path::item_path;
use crate::{Access, Client, ClientError, Reply, Request, servers};

/// Starts a server that echoes the request's body and causal context.
fn echo_server() -> MockServer {
    MockServer::new(|request| {
        let token = request.header(&CONTEXT).unwrap_or_default();
        let body = std::str::from_utf8(&request.body).expect("text");
        mock_response(200, &[(CONTEXT, token)], body)
    })
}

#[tokio::test]
async fn requests_are_encoded_and_reuse_one_connection() {
    let server = echo_server();
    let client = Client::new(&server.url).unwrap();
    let path = item_path("carts", b"al/ice\0\xff..", Some(b"a b"));
    let request = Request::put(path, &b"value"[..]).query("r", "2").query("w", "all");
    let reply = client.send(request.context("token").unwrap()).await.unwrap();
    assert_eq!(reply.status, StatusCode::OK);
    assert_eq!(
        server.requests()[0].request_line,
        "PUT /v1/tables/carts/items/al%2Fice%00%FF%2E%2E/a%20b?r=2&w=all"
    );
    assert_eq!(reply.context(), Some("token"));
    assert_eq!(&reply.body[..], b"value");
    for _ in 0..5 {
        client.get("/x").await.unwrap();
        client.post("/x", "y").await.unwrap();
        client.delete("/x").await.unwrap();
    }
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn endpoint_path_prefix_is_prepended() {
    let server = echo_server();
    let url = &server.url;
    let client = Client::new(&format!("{url}/store/")).unwrap();
    client.get("/v1/tables?x=1").await.unwrap();
    assert_eq!(server.requests()[0].request_line, "GET /store/v1/tables?x=1");
    let access = Access::default();
    assert!(servers(&format!("{url}/store"), &access).is_err());
    let nodes = servers(url, &access).unwrap();
    assert_eq!(nodes[0].address(), url.trim_start_matches("http://"));
}

#[tokio::test]
async fn https_request_is_not_sent_without_tls_handshake() {
    let (listener, url) = listen();
    let acceptor = listener.acceptor(None).unwrap();
    let server = tokio::spawn(async move {
        let (stream, _) = acceptor.accept().await.unwrap();
        let mut stream = stream.handshake().await.unwrap();
        let mut hello = [0; 1];
        stream.read_exact(&mut hello).await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        hello
    });
    let error = Client::new(&url.replace("http:", "https:"))
        .unwrap()
        .put("/x", "secret")
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::Untrusted { .. }), "{error}");
    // 22 is the content type of a TLS handshake record.
    assert_eq!(server.await.unwrap(), [22]);
}

#[tokio::test]
async fn connection_failure_fails_over_to_next_endpoint() {
    let server = echo_server();
    let client = Client::new(&format!("{}, {}", unused_url(), server.url)).unwrap();
    for _ in 0..2 {
        assert_eq!(client.put("/x", "y").await.unwrap().status, StatusCode::OK);
    }
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn unreachable_error_suggests_starting_a_node() {
    let url = unused_url();
    let error = Client::new(&url).unwrap().get("/x").await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with(&format!("cannot connect to {url} (")), "{text}");
    assert!(text.contains("kinfold dev"), "{text}");
    assert!(error.is_unavailable());
}

#[tokio::test]
async fn maximum_timeout_does_not_overflow() {
    let (server, other) = (echo_server(), echo_server());
    for endpoints in [server.url.clone(), format!("{},{}", server.url, other.url)] {
        let client = Client::with_timeout(&endpoints, Duration::MAX).unwrap();
        client.get("/x").await.unwrap();
        client.put("/x", "y").await.unwrap();
        client.table("t").put("k", "v").await.unwrap();
        client.table("t").changes().wait("30s").await.unwrap_err();
    }
}

#[tokio::test]
async fn raw_write_does_not_fail_over_once_sent() {
    let first_url = disconnecting_server();
    let second_server = echo_server();
    let client = Client::new(&format!("{first_url},{}", second_server.url)).unwrap();
    // Skip the initial health probe, so that the write goes to the first endpoint.
    client.inner.has_probed.store(true, Ordering::Relaxed);
    let error = client.put("/x", "y").await.unwrap_err();
    assert!(matches!(error, ClientError::Broken { .. }), "{error}");
    assert_eq!(second_server.connections(), 0);
}

#[tokio::test]
async fn initial_probe_skips_hung_endpoint() {
    let (_hung_listener, first_url) = listen();
    let second_server = echo_server();
    let client = Client::new(&format!("{first_url},{}", second_server.url)).unwrap();
    client.put("/x", "y").await.unwrap();
    assert_eq!(second_server.connections(), 1);
}

/// Starts a server that sends one response per connection and then closes it without a `Connection:
/// close` header.
fn one_response_server(response: &'static str) -> String {
    let (listener, url) = listen();
    let acceptor = listener.acceptor(None).unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = acceptor.accept().await.unwrap();
            let mut stream = stream.handshake().await.expect("plaintext needs no handshake");
            let mut request_head = Vec::new();
            while !request_head.ends_with(b"\r\n\r\n") {
                request_head.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    url
}

#[tokio::test]
async fn closed_pooled_connection_is_replaced() {
    let url =
        one_response_server("HTTP/1.1 200 OK\r\nx-request-id: 1\r\ncontent-length: 0\r\n\r\n");
    let client = Client::new(&url).unwrap();
    for _ in 0..3 {
        client.get("/x").await.unwrap();
        // Let the client notice the closed connection before the next request, as it would while
        // idle.
        while client.inner.endpoints[0]
            .idle
            .lock()
            .unwrap()
            .iter()
            .any(|connection| connection.sender.is_ready())
        {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn request_to_silent_server_times_out() {
    let (_silent_listener, url) = listen();
    let client = Client::with_timeout(&url, Duration::from_millis(20)).unwrap();
    let error = client.get("/x").await.unwrap_err();
    assert!(matches!(error, ClientError::TimedOut { .. }), "{error}");
}

#[test]
fn endpoint_syntax_is_validated() {
    for (valid_endpoint, url) in [
        ("http://127.0.0.1:8101", "http://127.0.0.1:8101"),
        ("http://[::1]:8101/", "http://[::1]:8101"),
        ("node-a:8101", "http://node-a:8101"),
        ("http://proxy/", "http://proxy"),
        ("https://proxy/store/eu/", "https://proxy/store/eu"),
        ("https://[::1]:8443", "https://[::1]:8443"),
    ] {
        assert_eq!(Endpoint::parse(valid_endpoint, &Access::default()).unwrap().url, url);
    }
    for invalid_endpoint in
        ["", "https://h_:1:2", "ftp://h:1", "h", "http://h:1/a?b", "u@h:1", "h:x"]
    {
        let text = Client::new(invalid_endpoint).err().expect(invalid_endpoint).to_string();
        assert!(text.contains("http://127.0.0.1:8101"), "{text}");
    }
}

#[test]
fn problem_is_parsed_or_defaults_for_non_json_body() {
    let reply = |body: &'static str| Reply {
        status: StatusCode::NOT_FOUND,
        headers: HeaderMap::new(),
        body: body.into(),
    };
    let problem = reply(r#"{"type":"about:blank","code":"no_such_table","detail":"d"}"#).problem();
    assert_eq!((&*problem.code, &*problem.detail), ("no_such_table", "d"));
    let unparsed_problem = reply("<html>").problem();
    assert_eq!(
        (unparsed_problem.status, &*unparsed_problem.code, &*unparsed_problem.detail),
        (404, "", "")
    );
}

#[tokio::test]
async fn response_without_request_id_is_rejected() {
    let url = one_response_server("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi");
    let client = Client::new(&url).unwrap();
    let error = client.put("/v1/tables/carts/items/ada", "").await;
    assert!(matches!(error, Err(ClientError::NoNode { .. })), "{error:?}");
}

#[test]
fn invalid_port_does_not_fall_back_to_default() {
    for endpoint in [
        "http://127.0.0.1:81011",
        "http://127.0.0.1:8101x",
        "http://127.0.0.1:",
        "http://127.0.0.1:-1",
        "https://127.0.0.1:84433",
        "http://[::1]:81011",
        "127.0.0.1",
    ] {
        let result = Client::new(endpoint).map(drop);
        assert!(matches!(result, Err(ClientError::BadEndpoint { .. })), "{endpoint}");
    }
    for endpoint in ["http://127.0.0.1", "https://[::1]", "http://[::1]:81", "a.example:8101"] {
        Client::new(endpoint).map(drop).expect(endpoint);
    }
}

#[tokio::test]
async fn failover_drops_path_prefix_of_previous_endpoint() {
    let server = MockServer::new(|_| mock_response(204, &[], ""));
    let client = Client::new(&format!("{}/proxy,{}", unused_url(), server.url)).expect("endpoints");
    // Simulate a proxy that went down after the initial health probe.
    client.inner.has_probed.store(true, Ordering::Relaxed);
    client.put("/x?a=1", "v").await.expect("a response");
    assert_eq!(server.requests()[0].request_line, "PUT /x?a=1");
}
