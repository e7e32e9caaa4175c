//! Tests of the response headers that caches, proxies, browsers and retrying clients rely on.

use kinfold_protocol::replication::wire::FORMAT_HEADER;

use super::*;

const ITEM_PATH: &str = "/v1/tables/raw/items/k";

#[tokio::test]
async fn responses_set_cache_control() {
    let server = serve().await;
    server.put_text(ITEM_PATH, "x").await;
    let first_response = server.get(ITEM_PATH).await;
    assert_eq!(first_response.header("cache-control"), "no-cache");
    let conditional_headers = [("if-none-match", first_response.header("etag"))];
    let not_modified = server.get_with_headers(ITEM_PATH, &conditional_headers).await;
    assert_eq!(
        (not_modified.status.as_u16(), not_modified.header("cache-control")),
        (304, "no-cache")
    );
    for path in ["/v1/tables/raw/items/none", "/v1/tables", "/healthz", "/nowhere"] {
        assert_eq!(server.get(path).await.header("cache-control"), "no-store", "{path}");
    }
    assert_eq!(server.put(ITEM_PATH, &[], "y").await.header("cache-control"), "no-store");
    let siblings = server.get(ITEM_PATH).await;
    assert_eq!((siblings.status.as_u16(), siblings.header("cache-control")), (300, "no-store"));
}

/// Values, scan results and errors can contain untrusted text, so browsers must not run scripts in
/// them (XSS).
#[tokio::test]
async fn untrusted_content_is_sandboxed() {
    let server = serve().await;
    let page = "<script>fetch('/v1/tables/raw', {method: 'DELETE'})</script>";
    let html_headers = [("content-type", "text/html")];
    server.put(ITEM_PATH, &html_headers, page).await;
    let get_response = server.get(ITEM_PATH).await;
    assert_eq!(
        (get_response.header("content-type"), &*get_response.body),
        ("text/html", page.as_bytes())
    );
    let headers = [("prefer", "return=representation"), html_headers[0]];
    let put_response = server.put("/v1/tables/raw/items/shown", &headers, page).await;
    assert_eq!((put_response.status.as_u16(), &*put_response.body), (200, page.as_bytes()));
    let mut responses = vec![get_response, put_response];
    server.put(ITEM_PATH, &html_headers, "<b>beside it</b>").await;
    for (path, status) in [
        (ITEM_PATH, 300),
        ("/v1/tables/raw/items/k?siblings=true", 200),
        ("/v1/tables/raw/items/k?explain=true", 200),
        ("/v1/tables/raw/items", 200),
        ("/v1/tables/raw/items/none", 404),
        ("/v1/tables/%3Cscript%3E", 404),
        ("/v1/tables/raw/items/k?%3Cscript%3E", 400),
        ("/%3Cscript%3E", 404),
        ("/v1/reconcilers", 200),
    ] {
        let response = server.get(path).await;
        assert_eq!(response.status, status, "{path}: {response:?}");
        responses.push(response);
    }
    for response in responses {
        // Skip the sandbox check for JSON responses: browsers render JSON as text and run no
        // scripts in it.
        if !response.header("content-type").ends_with("json") {
            let policy = response.header("content-security-policy");
            let is_sandboxed = policy.contains("sandbox") && !policy.contains("allow-");
            assert!(is_sandboxed, "{response:?}");
        }
        assert_eq!(response.header("x-content-type-options"), "nosniff", "{response:?}");
    }
    let console = server.get("/console").await;
    let policy = console.header("content-security-policy");
    assert!(!policy.contains("sandbox"), "the console must not be sandboxed: {policy}");
}

#[tokio::test]
async fn misspelled_header_gets_warning() {
    let server = serve().await;
    let token = server.put_text(ITEM_PATH, "one").await;
    let reply = server.put(ITEM_PATH, &[("kinfold-contxt", &token)], "two").await;
    assert_eq!(reply.status, 204);
    assert!(reply.header("kinfold-warning").contains("Kinfold-Context"));
    // A client may echo `Kinfold-*` response headers in its next request without getting a
    // misspelled-header warning.
    let echoed_headers = [("kinfold-siblings", "1"), ("kinfold-context", &token)];
    assert!(!server.put(ITEM_PATH, &echoed_headers, "three").await.has_header("kinfold-warning"));
    // The `Kinfold-*` headers that peer nodes send do not trigger the misspelled-header warning.
    let peer = server.get_with_headers("/internal/v1/peer", &[("kinfold-node", "b")]).await;
    assert!(peer.body == "peer" && !peer.has_header("kinfold-warning"));
    // Nor does the header that a linked cluster sends.
    let linked = server.get_with_headers(ITEM_PATH, &[(FORMAT_HEADER, "9")]).await;
    assert!(!linked.has_header("kinfold-warning"), "{linked:?}");
}

#[tokio::test]
async fn operations_may_have_a_byte_order_mark() {
    let server = serve().await;
    let operations = "/v1/tables/counters/items/marked/operations";
    let reply = server.post(operations, "\u{feff}2").await;
    assert_eq!(reply.body, "2", "{reply:?}");
}
