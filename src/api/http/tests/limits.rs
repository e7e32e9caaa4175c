//! Tests of request size limits, early rejection, and the state of the connection afterwards.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const ITEM_PATH: &str = "/v1/tables/raw/items/k";

/// Sends `request` on a new TCP connection and reads until `delimiter` arrives or the server closes
/// the connection.
pub async fn send_raw(server: &TestServer, request: &[u8], delimiter: &str) -> (TcpStream, String) {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let text = read_until(&mut stream, delimiter).await;
    (stream, text)
}

pub async fn read_until(stream: &mut TcpStream, delimiter: &str) -> String {
    let mut text = String::new();
    let mut chunk = [0; 4096];
    while !text.contains(delimiter) {
        let length = stream.read(&mut chunk).await.unwrap();
        if length == 0 {
            break;
        }
        text.push_str(&String::from_utf8_lossy(&chunk[..length]));
    }
    text
}

#[tokio::test]
async fn value_size_limit_is_enforced() {
    let server = serve().await;
    let reply = server.put(ITEM_PATH, &[], vec![7; 1000]).await;
    assert_eq!(reply.status, 204);
    for size in [1001, 3 << 20] {
        // A client that writes its whole body before reading must still get the response, not a
        // connection reset.
        let reply = server.put(ITEM_PATH, &[], vec![7; size]).await;
        let detail = reply.assert_problem(413, "too_large");
        assert!(detail.contains("1000"), "{detail}");
    }
    let operations = "/v1/tables/counters/items/k/operations";
    let reply = server.post(operations, vec![b' '; 1001]).await;
    reply.assert_problem(413, "too_large");
}

#[tokio::test]
async fn rejected_request_body_is_drained() {
    let server = serve().await;
    let length = 40 << 20;
    let head = format!("PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    // Like some proxies, this client reads the response only after it has sent the whole body.
    let chunk = vec![7; 1 << 20];
    for _ in 0..length / chunk.len() {
        stream.write_all(&chunk).await.expect("the connection stays open");
    }
    let text = read_until(&mut stream, "too_large").await;
    assert!(text.starts_with("HTTP/1.1 413"), "{text}");
}

#[tokio::test]
async fn oversized_content_length_is_rejected_before_body() {
    let server = serve().await;
    let request =
        format!("PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: 99999999999\r\n\r\n");
    let (_, text) = send_raw(&server, request.as_bytes(), "too_large").await;
    assert!(text.starts_with("HTTP/1.1 413"), "{text}");
    assert!(text.to_lowercase().contains("connection: close"), "{text}");
}

#[tokio::test]
async fn expect_continue_gets_100_only_for_acceptable_body() {
    let server = serve().await;
    let head = |length: usize| {
        format!(
            "PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: {length}\r\n\r\n"
        )
    };
    let (_, text) = send_raw(&server, head(1001).as_bytes(), "too_large").await;
    assert!(text.starts_with("HTTP/1.1 413"), "{text}");
    let (mut stream, text) = send_raw(&server, head(3).as_bytes(), "\r\n\r\n").await;
    assert!(text.starts_with("HTTP/1.1 100"), "{text}");
    stream.write_all(b"abc").await.unwrap();
    let text = read_until(&mut stream, "\r\n\r\n").await;
    assert!(text.starts_with("HTTP/1.1 204"), "{text}");
}

#[tokio::test]
async fn rejected_expect_continue_closes_connection() {
    let server = serve().await;
    let request = format!(
        "PUT {ITEM_PATH}?x=1 HTTP/1.1\r\nHost: x\r\nExpect: 100-continue\r\nContent-Length: 5\r\n\r\n"
    );
    let (mut stream, text) = send_raw(&server, request.as_bytes(), "bad_request").await;
    assert!(text.starts_with("HTTP/1.1 400"), "{text}");
    // Send more bytes and expect no response: the server cannot know whether they are the rejected
    // request's body or a new request.
    let _ =
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2).as_slice()).await;
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest).await;
    let rest = String::from_utf8_lossy(&rest);
    assert!(!rest.contains("HTTP/1.1"), "{rest}");
}

#[tokio::test]
async fn chunked_body_is_rejected_at_size_limit() {
    let server = serve().await;
    let mut request =
        format!("PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            .into_bytes();
    for _ in 0..3 {
        request.extend_from_slice(b"190\r\n");
        request.extend_from_slice(&[b'x'; 400]);
        request.extend_from_slice(b"\r\n");
    }
    // The final chunk is never sent: the server must reject the request without waiting for it.
    let (_, text) = send_raw(&server, &request, "too_large").await;
    assert!(text.starts_with("HTTP/1.1 413"), "{text}");
    // A chunked body within the size limit is reassembled in order.
    let mut request =
        format!("PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n")
            .into_bytes();
    request.extend_from_slice(b"2\r\nab\r\n1\r\nc\r\n3\r\ndef\r\n0\r\n\r\n");
    let (_, text) = send_raw(&server, &request, "\r\n\r\n").await;
    assert!(text.starts_with("HTTP/1.1 204"), "{text}");
    assert_eq!(server.get(ITEM_PATH).await.body, "abcdef");
}

#[tokio::test]
async fn connection_is_reusable_after_rejection() {
    let server = serve().await;
    // The server rejects the request from its headers alone. The body arrives afterwards.
    let request = format!("PUT {ITEM_PATH}?x=1 HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n");
    let (mut stream, text) = send_raw(&server, request.as_bytes(), "bad_request").await;
    assert!(text.starts_with("HTTP/1.1 400"), "{text}");
    stream.write_all(b"helloGET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
    let text = read_until(&mut stream, "ok").await;
    assert!(text.contains("HTTP/1.1 200"), "{text}");
}

#[tokio::test]
async fn key_length_limits_are_enforced() {
    let server = serve().await;
    let path = |length: usize| format!("/v1/tables/raw/items/{}", "%41".repeat(length));
    assert_eq!(server.put(&path(2048), &[], "x").await.status, 204);
    server.put(&path(2049), &[], "x").await.assert_problem(413, "too_large");
    let path = |length: usize| format!("/v1/tables/sorted/items/p/{}", "s".repeat(length));
    assert_eq!(server.put(&path(1024), &[], "x").await.status, 204);
    server.put(&path(1025), &[], "x").await.assert_problem(413, "too_large");
    for path in
        ["/v1/tables/raw/items/", "/v1/tables/sorted/items//s", "/v1/tables/sorted/items/p/"]
    {
        let detail = server.get(path).await.assert_problem(400, "bad_request");
        assert!(detail.contains("is empty"), "{detail}");
    }
}

#[tokio::test]
async fn truncated_body_writes_nothing() {
    let server = serve().await;
    let request = format!("PUT {ITEM_PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhel");
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = Vec::new();
    // Wait for the server to close the connection, ignoring any response.
    let _ = stream.read_to_end(&mut rest).await;
    server.get(ITEM_PATH).await.assert_problem(404, "not_found");
}

#[tokio::test]
async fn body_with_an_undecoded_coding_is_rejected_on_every_route() {
    let server = serve().await;
    server.put("/v1/tables/locks", &[], r#"{"consistency": "strict"}"#).await.assert_status(201);
    let send = async |route: &str, codings: &str| {
        let head = format!("{route} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json");
        let request = format!("{head}\r\n{codings}\r\n\r\n2\r\n{{}}\r\n0\r\n\r\n");
        send_raw(&server, request.as_bytes(), "\r\n\r\n").await.1
    };
    for route in [
        "PUT /v1/tables/raw/items/coded",
        "PUT /v1/tables/locks/items/coded",
        "POST /v1/tables/counters/items/coded/operations",
        "POST /v1/batch",
        "POST /v1/transaction",
        "PUT /v1/tables/coded",
    ] {
        for codings in [
            "Transfer-Encoding: gzip, chunked",
            "Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked",
            "Transfer-Encoding: chunked, chunked",
            "Content-Encoding: gzip\r\nTransfer-Encoding: chunked",
            "Content-Encoding: identity\r\nContent-Encoding: br\r\nTransfer-Encoding: chunked",
            "Content-Transfer-Encoding: base64\r\nTransfer-Encoding: chunked",
        ] {
            let response = send(route, codings).await;
            assert!(response.starts_with("HTTP/1.1 415"), "{route}, {codings}: {response}");
        }
    }
    for path in ["raw/items/coded", "locks/items/coded", "counters/items/coded", "coded"] {
        server.get(&format!("/v1/tables/{path}")).await.assert_status(404);
    }
    let identities = "Content-Transfer-Encoding: Binary\r\nTransfer-Encoding: Chunked";
    let response = send("PUT /v1/tables/raw/items/coded", identities).await;
    assert!(response.starts_with("HTTP/1.1 204"), "{response}");
}

#[tokio::test]
async fn unsupported_content_headers_are_rejected() {
    let server = serve().await;
    let reply = server.put(ITEM_PATH, &[("content-encoding", "gzip")], "x").await;
    reply.assert_problem(415, "unsupported_media_type");
    server.put(ITEM_PATH, &[("content-encoding", "identity")], "x").await.assert_status(204);
    let reply = server.put(ITEM_PATH, &[("content-range", "bytes 0-0/2")], "x").await;
    reply.assert_problem(400, "bad_request");
    let long_content_type = "a/".to_owned() + &"b".repeat(300);
    let reply = server.put(ITEM_PATH, &[("content-type", &long_content_type)], "x").await;
    reply.assert_problem(400, "bad_request");
}

#[tokio::test]
async fn request_id_is_echoed_or_generated() {
    let server = serve().await;
    let reply = server.get_with_headers("/healthz", &[("x-request-id", "abc-1")]).await;
    assert_eq!(reply.header("x-request-id"), "abc-1");
    let first = server.get_with_headers("/healthz", &[("x-request-id", "a b")]).await;
    let second = server.get("/healthz").await;
    assert!(first.header("x-request-id").starts_with("a-"));
    assert_ne!(first.header("x-request-id"), second.header("x-request-id"));
    assert_eq!(server.get("/nowhere").await.header("x-request-id").split('-').next(), Some("a"));
}

#[tokio::test]
async fn partial_pipelined_request_does_not_delay_response() {
    let server = serve().await;
    let request = b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\nGET /hea";
    let timeout = std::time::Duration::from_secs(30);
    let result = tokio::time::timeout(timeout, send_raw(&server, request, "ok\n")).await;
    let (_, text) = result.expect("a partial pipelined request delayed the response");
    assert!(text.starts_with("HTTP/1.1 200"), "{text}");
}

#[tokio::test]
async fn malformed_http_gets_error_response() {
    let server = serve().await;
    let many_headers = "X: y\r\n".repeat(1000);
    for (request, status) in [
        ("NONSENSE\r\n\r\n".to_owned(), "400"),
        (format!("GET /healthz HTTP/1.1\r\n{many_headers}\r\n"), "431"),
        (format!("PUT {ITEM_PATH} HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n"), "400"),
    ] {
        let (_, text) = send_raw(&server, request.as_bytes(), "\r\n\r\n").await;
        assert!(text.starts_with(&format!("HTTP/1.1 {status}")), "{text}");
    }
}

#[tokio::test]
async fn only_large_item_reads_wait_for_memory_permit() {
    let server = serve().await;
    let json_headers = [("content-type", "application/json")];
    let limit = r#"{"max_value_bytes": "4MiB"}"#;
    for table in ["raw", "folded", "sorted"] {
        let path = format!("/v1/tables/{table}");
        server.send(Method::PATCH, &path, &json_headers, limit).await.assert_status(200);
    }
    server.put("/v1/reconcilers/adds", &[], "\0asm data type").await;
    let table = r#"{"reconciler": "adds", "r": 1, "w": 1, "max_value_bytes": "4MiB"}"#;
    server.put("/v1/tables/sets", &json_headers, table).await.assert_status(201);
    let operations_path = "/v1/tables/sets/items/k/operations";
    let value = Bytes::from(vec![b'v'; 2 << 20]);
    let batch = r#"{"requests":[{"get":{"table":"raw","partition_key":"k"}},
        {"get":{"table":"raw","partition_key":"other"}}]}"#;
    for path in [ITEM_PATH, "/v1/tables/folded/items/k", "/v1/tables/sorted/items/p/k"] {
        assert_eq!(server.put(path, &[], value.clone()).await.status, 204);
    }
    assert_eq!(server.post(operations_path, value).await.status, 200);
    let reads = [
        ITEM_PATH,
        "/v1/tables/raw/items/k?explain=true",
        "/v1/tables/raw/items/k?siblings=true",
        "/v1/tables/raw/items",
        "/v1/tables/sorted/items/p",
    ];
    for path in reads {
        // Large reads succeed one after another, because each read releases its memory permit.
        assert_eq!(server.get(path).await.status, 200, "{path}");
    }
    let mut permit = server.limiter.try_acquire().expect("a slot");
    permit.reserve_large_item(u64::from(u32::MAX), &mut 60_000).await.expect("the whole budget");
    let with_short_timeout =
        |path: &str| format!("{path}{}timeout_ms=20", if path.contains('?') { '&' } else { '?' });
    for path in reads {
        let detail = server.get(&with_short_timeout(path)).await.assert_problem(503, "overloaded");
        assert!(detail.contains("2 MiB"), "{detail}");
    }
    let writes = [
        server.post(&with_short_timeout(operations_path), "v").await,
        server.put(&with_short_timeout("/v1/tables/folded/items/k"), &[], "v").await,
        server.delete(&with_short_timeout(ITEM_PATH), &[]).await,
    ];
    for reply in writes {
        reply.assert_problem(503, "overloaded");
    }
    let batch_response =
        server.send(Method::POST, "/v1/batch?timeout_ms=200", &json_headers, batch).await.json();
    let statuses = [0, 1].map(|index| batch_response["answers"][index]["status"].clone());
    assert_eq!(statuses, [503, 404], "{batch_response}");
    // Blind writes and reads of small items need no memory permit.
    assert_eq!(server.put(ITEM_PATH, &[], "v").await.status, 204);
    assert_eq!(server.get("/v1/tables/raw/items/other").await.status, 404);
    drop(permit);
    assert!(server.get(&with_short_timeout(ITEM_PATH)).await.status.as_u16() < 400);
}
