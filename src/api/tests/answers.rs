//! Tests of the response headers that caches, proxies, browsers and retrying clients rely on.

use super::*;

const ITEM: &str = "/v1/tables/raw/items/k";

#[tokio::test]
async fn caches_are_told_what_to_keep() {
    let server = serve().await;
    server.write(ITEM, "x").await;
    let fresh = server.get(ITEM).await;
    assert_eq!(fresh.header("cache-control"), "no-cache");
    let known = [("if-none-match", fresh.header("etag"))];
    let same = server.get_with(ITEM, &known).await;
    assert_eq!((same.status.as_u16(), same.header("cache-control")), (304, "no-cache"));
    for path in ["/v1/tables/raw/items/none", "/v1/tables", "/healthz", "/nowhere"] {
        assert_eq!(server.get(path).await.header("cache-control"), "no-store", "{path}");
    }
    assert_eq!(server.put(ITEM, &[], "y").await.header("cache-control"), "no-store");
    let siblings = server.get(ITEM).await;
    assert_eq!((siblings.status.as_u16(), siblings.header("cache-control")), (300, "no-store"));
}

/// Values, scan results and errors can contain untrusted text, so browsers must not run scripts in
/// them (XSS).
#[tokio::test]
async fn what_people_stored_is_no_page_of_the_node() {
    let server = serve().await;
    let page = "<script>fetch('/v1/tables/raw', {method: 'DELETE'})</script>";
    let html = [("content-type", "text/html")];
    server.put(ITEM, &html, page).await;
    let stored = server.get(ITEM).await;
    assert_eq!((stored.header("content-type"), &*stored.body), ("text/html", page.as_bytes()));
    let shown = [("prefer", "return=representation"), html[0]];
    let written = server.put("/v1/tables/raw/items/shown", &shown, page).await;
    assert_eq!((written.status.as_u16(), &*written.body), (200, page.as_bytes()));
    let mut answers = vec![stored, written];
    server.put(ITEM, &html, "<b>beside it</b>").await;
    for (path, status) in [
        (ITEM, 300),
        ("/v1/tables/raw/items/k?siblings=true", 200),
        ("/v1/tables/raw/items/k?explain=true", 200),
        ("/v1/tables/raw/items", 200),
        ("/v1/tables/raw/items/none", 404),
        ("/v1/tables/%3Cscript%3E", 404),
        ("/v1/tables/raw/items/k?%3Cscript%3E", 400),
        ("/%3Cscript%3E", 404),
        ("/v1/reconcilers", 200),
    ] {
        let answer = server.get(path).await;
        assert_eq!(answer.status, status, "{path}: {answer:?}");
        answers.push(answer);
    }
    for answer in answers {
        // JSON needs no content security policy, because browsers render it as text.
        if !answer.header("content-type").ends_with("json") {
            let policy = answer.header("content-security-policy");
            let is_confined = policy.contains("sandbox") && !policy.contains("allow-");
            assert!(is_confined, "{answer:?}");
        }
        assert_eq!(answer.header("x-content-type-options"), "nosniff", "{answer:?}");
    }
    let console = server.get("/console").await;
    let policy = console.header("content-security-policy");
    assert!(!policy.contains("sandbox"), "the console runs: {policy}");
}

#[tokio::test]
async fn a_misspelt_header_is_pointed_out() {
    let server = serve().await;
    let token = server.write(ITEM, "one").await;
    let reply = server.put(ITEM, &[("kinfold-contxt", &token)], "two").await;
    assert_eq!(reply.status, 204);
    assert!(reply.header("kinfold-warning").contains("Kinfold-Context"));
    // Some clients echo response headers in their next request. That causes no warning.
    let echoed = [("kinfold-siblings", "1"), ("kinfold-context", &token)];
    assert!(!server.put(ITEM, &echoed, "three").await.has("kinfold-warning"));
    // The `Kinfold-*` headers of peer connections cause no warning.
    let peer = server.get_with("/internal/v1/peer", &[("kinfold-node", "b")]).await;
    assert!(peer.body == "peer" && !peer.has("kinfold-warning"));
}

#[tokio::test]
async fn operations_may_have_a_byte_order_mark() {
    let server = serve().await;
    let operations = "/v1/tables/counters/items/marked/operations";
    let reply = server.post(operations, "\u{feff}2").await;
    assert_eq!(reply.body, "2", "{reply:?}");
}
