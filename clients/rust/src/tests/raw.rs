//! Tests raw requests, connection handling and endpoint parsing.

use std::sync::atomic::Ordering;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::endpoint::Endpoint;
use crate::headers::CONTEXT;
use crate::path::item_path;
use crate::{Access, Client, ClientError, Reply, Request, servers};

/// Starts a server that echoes the request's body and causal context.
fn echo() -> Mock {
    Mock::new(|asked| {
        let token = asked.header(&CONTEXT).unwrap_or_default();
        let body = std::str::from_utf8(&asked.body).expect("text");
        answer(200, &[(CONTEXT, token)], body)
    })
}

#[tokio::test]
async fn requests_arrive_as_asked_on_one_kept_connection() {
    let server = echo();
    let client = Client::new(&server.url).unwrap();
    let path = item_path("carts", b"al/ice\0\xff..", Some(b"a b"));
    let request = Request::put(path, &b"value"[..]).query("r", "2").query("w", "all");
    let reply = client.send(request.context("token").unwrap()).await.unwrap();
    assert_eq!(reply.status, StatusCode::OK);
    assert_eq!(
        server.asked()[0].line,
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
async fn a_proxy_may_have_the_nodes_under_a_path() {
    let server = echo();
    let url = &server.url;
    let client = Client::new(&format!("{url}/store/")).unwrap();
    client.get("/v1/tables?x=1").await.unwrap();
    assert_eq!(server.asked()[0].line, "GET /store/v1/tables?x=1");
    let access = Access::default();
    assert!(servers(&format!("{url}/store"), &access).is_err());
    let nodes = servers(url, &access).unwrap();
    assert_eq!(nodes[0].address(), url.trim_start_matches("http://"));
}

#[tokio::test]
async fn nothing_is_sent_to_a_server_that_shows_no_certificate() {
    let (listener, url) = listen();
    let acceptor = listener.acceptor(None).unwrap();
    let server = tokio::spawn(async move {
        let (stream, _) = acceptor.accept().await.unwrap();
        let mut stream = stream.greet().await.unwrap();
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
async fn the_next_endpoint_is_tried_when_one_takes_no_connection() {
    let server = echo();
    let client = Client::new(&format!("{}, {}", nowhere(), server.url)).unwrap();
    for _ in 0..2 {
        assert_eq!(client.put("/x", "y").await.unwrap().status, StatusCode::OK);
    }
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn nothing_there_says_what_to_do() {
    let url = nowhere();
    let error = Client::new(&url).unwrap().get("/x").await.unwrap_err();
    let text = error.to_string();
    assert!(text.starts_with(&format!("nothing answers at {url} (")), "{text}");
    assert!(text.contains("kinfold dev"), "{text}");
    assert!(error.is_unavailable());
}

#[tokio::test]
async fn who_has_all_the_time_of_the_world_is_answered() {
    let (server, other) = (echo(), echo());
    for endpoints in [server.url.clone(), format!("{},{}", server.url, other.url)] {
        let client = Client::with_timeout(&endpoints, Duration::MAX).unwrap();
        client.get("/x").await.unwrap();
        client.put("/x", "y").await.unwrap();
        client.table("t").put("k", "v").await.unwrap();
        client.table("t").changes().wait("30s").await.unwrap_err();
    }
}

#[tokio::test]
async fn a_write_that_was_sent_is_never_sent_to_another() {
    let (breaking, first) = listen();
    let acceptor = breaking.acceptor(None).unwrap();
    tokio::spawn(async move {
        let (stream, _) = acceptor.accept().await.unwrap();
        let mut stream = stream.greet().await.expect("it is plain");
        // Read part of the request, then close the connection without responding.
        stream.read_exact(&mut [0; 4]).await.unwrap();
    });
    let second = echo();
    let client = Client::new(&format!("{first},{}", second.url)).unwrap();
    // Skip the initial health probe, so that the write goes to the first endpoint.
    client.inner.has_looked.store(true, Ordering::Relaxed);
    let error = client.put("/x", "y").await.unwrap_err();
    assert!(matches!(error, ClientError::Broken { .. }), "{error}");
    assert_eq!(second.connections(), 0);
}

#[tokio::test]
async fn a_write_is_not_sent_to_who_hangs_from_the_start() {
    let (_hanging, first) = listen();
    let second = echo();
    let client = Client::new(&format!("{first},{}", second.url)).unwrap();
    client.put("/x", "y").await.unwrap();
    assert_eq!(second.connections(), 1);
}

/// Starts a server that sends one response per connection and then closes it without a `Connection:
/// close` header.
fn answers_once(answer: &'static str) -> String {
    let (listener, url) = listen();
    let acceptor = listener.acceptor(None).unwrap();
    tokio::spawn(async move {
        loop {
            let (stream, _) = acceptor.accept().await.unwrap();
            let mut stream = stream.greet().await.expect("it is plain");
            let mut seen = Vec::new();
            while !seen.ends_with(b"\r\n\r\n") {
                seen.push(stream.read_u8().await.unwrap());
            }
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    url
}

#[tokio::test]
async fn a_kept_connection_that_was_closed_is_replaced() {
    let url = answers_once("HTTP/1.1 200 OK\r\nx-request-id: 1\r\ncontent-length: 0\r\n\r\n");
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
            .any(|kept| kept.sender.is_ready())
        {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn waiting_ends() {
    let (_silent, url) = listen();
    let client = Client::with_timeout(&url, Duration::from_millis(20)).unwrap();
    let error = client.get("/x").await.unwrap_err();
    assert!(matches!(error, ClientError::TimedOut { .. }), "{error}");
}

#[test]
fn endpoints_are_checked() {
    for (good, url) in [
        ("http://127.0.0.1:8101", "http://127.0.0.1:8101"),
        ("http://[::1]:8101/", "http://[::1]:8101"),
        ("node-a:8101", "http://node-a:8101"),
        ("http://proxy/", "http://proxy"),
        ("https://proxy/store/eu/", "https://proxy/store/eu"),
        ("https://[::1]:8443", "https://[::1]:8443"),
    ] {
        assert_eq!(Endpoint::parse(good, &Access::default()).unwrap().url, url);
    }
    for bad in ["", "https://h_:1:2", "ftp://h:1", "h", "http://h:1/a?b", "u@h:1", "h:x"] {
        let text = Client::new(bad).err().expect(bad).to_string();
        assert!(text.contains("http://127.0.0.1:8101"), "{text}");
    }
}

#[test]
fn problems_are_read_where_there_are_any() {
    let reply = |body: &'static str| Reply {
        status: StatusCode::NOT_FOUND,
        headers: HeaderMap::new(),
        body: body.into(),
    };
    let problem = reply(r#"{"type":"about:blank","code":"no_such_table","detail":"d"}"#).problem();
    assert_eq!((&*problem.code, &*problem.detail), ("no_such_table", "d"));
    let unknown = reply("<html>").problem();
    assert_eq!((unknown.status, &*unknown.code, &*unknown.detail), (404, "", ""));
}

#[tokio::test]
async fn another_web_server_is_no_node() {
    let url = answers_once("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi");
    let client = Client::new(&url).unwrap();
    let error = client.put("/v1/tables/carts/items/ada", "").await;
    assert!(matches!(error, Err(ClientError::NoNode { .. })), "{error:?}");
}

#[test]
fn a_port_that_is_none_is_no_usual_one() {
    for endpoint in [
        "http://127.0.0.1:81011",
        "http://127.0.0.1:8101x",
        "http://127.0.0.1:",
        "http://127.0.0.1:-1",
        "https://127.0.0.1:84433",
        "http://[::1]:81011",
        "127.0.0.1",
    ] {
        let refused = Client::new(endpoint).map(drop);
        assert!(matches!(refused, Err(ClientError::BadEndpoint { .. })), "{endpoint}");
    }
    for endpoint in ["http://127.0.0.1", "https://[::1]", "http://[::1]:81", "a.example:8101"] {
        Client::new(endpoint).map(drop).expect(endpoint);
    }
}
