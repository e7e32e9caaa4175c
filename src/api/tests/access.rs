//! HTTP tests of authentication, authorization, CORS and rate limits.

mod ending;

use hyper::Method;
use serde_json::{Value, json};

use super::{Reply, Server, serve, serve_guarded};
use crate::THROTTLED_PAUSE;
use crate::access::Guard;
use crate::access::browsers::{Browsers, Hosts};
use crate::clock::Stopwatch;
use crate::protocol::access::Mode;
use crate::secret::{Secrets, Shared};
use crate::signing::Signed;

const KEYS: &str = "/v1/access/keys";
const ACTIONS: [&str; 6] = ["read", "write", "define", "operate", "observe", "grant"];

fn secrets() -> Secrets {
    Secrets::one([7; 32])
}

fn guard(mode: Mode) -> Guard {
    Guard { mode, secrets: Some(Shared::new(secrets())), ..Guard::default() }
}

impl Server {
    /// Sends a request that is signed with the cluster's secret.
    async fn signed(&self, method: Method, path: &str, body: &Value, nonce: u8) -> Reply {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let signed = Signed { method: method.as_str(), path, body: body.as_bytes() };
        let header = signed.sign(&secrets(), self.world.nodes[0].shared_us(), &[nonce; 16]);
        let headers = [("authorization", header.as_str())];
        self.send(method, path, &headers, body).await
    }

    /// Creates an access key with the permissions in `allow` and returns its bearer token.
    async fn key(&self, nonce: u8, allow: &[&str]) -> String {
        let body = json!({"name": "test", "allow": allow});
        let reply = self.signed(Method::POST, KEYS, &body, nonce).await;
        assert_eq!(reply.status, 201, "{reply:?}");
        reply.json()["key"].as_str().expect("a key").to_owned()
    }

    async fn with_key(&self, method: Method, path: &str, key: &str, body: &str) -> Reply {
        let shown = format!("Bearer {key}");
        let headers = [("authorization", shown.as_str())];
        self.send(method, path, &headers, body.to_owned()).await
    }
}

/// Returns the actions that authorize a route. An empty list means that any valid access key is
/// enough; `None` means that the route is public.
fn opens(path: &str, method: &str) -> Option<&'static [&'static str]> {
    let reads = matches!(method, "get" | "head");
    Some(match path {
        "/healthz" | "/readyz" | "/console" | "/console/{file}" => return None,
        "/openapi.json" | "/v1/tables" | "/v1/batch" | "/v1/transaction" | "/v1/cluster/ring" => {
            &[]
        }
        _ if path.starts_with("/v1/access/") => &["grant"],
        _ if path.starts_with("/v1/tables/{table}/items/") && !reads => &["write"],
        // Restoring items requires both permissions on one access key, so no single action matches.
        "/v1/tables/{table}/copies" if method == "put" => &["define and write"],
        _ if path.starts_with("/v1/tables/{table}/") => &["read"],
        "/v1/cluster/leave"
        | "/v1/cluster/drain"
        | "/v1/cluster/recover"
        | "/v1/cluster/members/{node}" => &["operate"],
        _ if reads => &["observe"],
        _ => &["define"],
    })
}

#[tokio::test]
async fn every_route_is_opened_by_its_action_and_no_other() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let mut keys = Vec::new();
    for (nonce, action) in (1..).zip(ACTIONS) {
        keys.push((action, server.key(nonce, &[&format!("{action}:*")]).await));
    }
    let document = crate::openapi::document();
    let mut tried = 0;
    for (template, methods) in document["paths"].as_object().expect("paths") {
        let methods = methods.as_object().expect("methods").keys();
        for method in methods.filter(|method| *method != "parameters") {
            let path = template.replace("{table}", "raw").replace("{name}", "lines");
            let path = path.replace(['{', '}'], "x");
            let verb: Method = method.to_uppercase().parse().expect("a method");
            let opens = opens(template, method);
            let without = server.send(verb.clone(), &path, &[], "").await;
            assert_eq!(
                without.status == 401,
                opens.is_some(),
                "{method} {template} without a key: {without:?}"
            );
            for (action, key) in &keys {
                let reply = server.with_key(verb.clone(), &path, key, "").await;
                let is_open = opens.is_none_or(|opens| opens.is_empty() || opens.contains(action));
                assert_eq!(
                    reply.status != 403 && reply.status != 401,
                    is_open,
                    "{method} {template} with {action}: {reply:?}"
                );
                tried += 1;
            }
        }
    }
    assert!(tried > 200, "only {tried}");
}

#[tokio::test]
async fn whoever_is_unknown_learns_nothing() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let reply = server.get("/v1/tables/raw/items/a").await;
    reply.problem(401, "unauthenticated");
    assert_eq!(reply.header("www-authenticate"), "Bearer");
    let key = server.key(1, &["read,write:raw"]).await;
    let mut said = Vec::new();
    let other_id = format!("kf_{}{}", "a".repeat(16), &key[19..]);
    let other_secret = format!("{}{}", &key[..20], "a".repeat(52));
    for wrong in [&other_id, &other_secret, "kf_", "nonsense"] {
        let reply = server.with_key(Method::GET, "/v1/tables/raw/items/a", wrong, "").await;
        said.push(reply.problem(401, "unauthenticated"));
    }
    said.dedup();
    assert_eq!(said.len(), 1, "{said:?}");
    // A nonexistent table is indistinguishable from a table that the access key has no permission
    // for.
    for table in ["folded", "nowhere"] {
        let path = format!("/v1/tables/{table}/items/a");
        let reply = server.with_key(Method::GET, &path, &key, "").await;
        let detail = reply.problem(403, "forbidden");
        assert!(detail.contains(&format!("read:{table}/a")), "{detail}");
        assert_eq!(reply.json()["missing"], format!("read:{table}/a"));
    }
    let tables = server.with_key(Method::GET, "/v1/tables", &key, "").await;
    assert_eq!(tables.json(), json!({"tables": [{"name": "raw"}]}));
    server.world.nodes[0].drain();
    let detail = server.get("/readyz").await.problem(503, "not_ready");
    assert!(!detail.contains("shutting down"), "{detail}");
}

#[tokio::test]
async fn a_key_is_made_used_changed_and_revoked() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let admin = server.key(1, &["read,write,grant:*"]).await;
    let body = r#"{"name": " shop ", "allow": "Write, read : raw", "expires": "1h"}"#;
    let made = server.with_key(Method::POST, KEYS, &admin, body).await;
    assert_eq!(made.status, 201, "{made:?}");
    let made = made.json();
    assert_eq!(made["name"], "shop");
    assert_eq!(made["allow"], json!(["read,write:raw"]));
    // The key expires one hour after the test clock's start time.
    let expires = made["expires"].as_str().unwrap();
    assert!(expires.starts_with("2023-11-14T23:13:2"), "{expires}");
    assert_eq!(made["unconfirmed"], json!([]));
    let (id, key) = (made["id"].as_str().unwrap(), made["key"].as_str().unwrap());
    assert_eq!(made["made_by"], admin[3..19]);
    let item = "/v1/tables/raw/items/a";
    let get = |key: &str| {
        let key = key.to_owned();
        let server = &server;
        async move { server.with_key(Method::GET, item, &key, "").await }
    };
    get(key).await.problem(404, "not_found");

    // The secret is only returned at creation, never in a listing.
    let all = server.with_key(Method::GET, KEYS, &admin, "").await;
    assert_eq!(all.json()["keys"].as_array().map(Vec::len), Some(2));
    let text = String::from_utf8_lossy(&all.body).into_owned();
    assert!(!text.contains(&key[20..]) && !text.contains("hash"), "{text}");

    let path = format!("{KEYS}/{id}");
    let change = |body: &'static str| server.with_key(Method::PATCH, &path, &admin, body);
    change(r#"{"allow": ["define:raw"]}"#).await.problem(403, "forbidden");
    change(r#"{"allow": []}"#).await.problem(400, "bad_request");
    change(r#"{"alow": []}"#).await.problem(400, "bad_request");
    assert_eq!(change(r#"{"allow": ["write:raw"]}"#).await.status, 200);
    get(key).await.problem(403, "forbidden");
    assert_eq!(change(r#"{"allow": ["read:raw"]}"#).await.status, 200);
    get(key).await.problem(404, "not_found");

    // Key expiry uses the cluster-wide time, so a local clock that is a day ahead does not expire
    // the key.
    server.clock.advance_ms(86_400_000);
    get(key).await.problem(404, "not_found");
    server.world.clock.advance_ms(3_600_000);
    get(key).await.problem(401, "expired");
    let again = change(r#"{"expires": null}"#).await;
    assert_eq!(again.json()["expires"], Value::Null);
    get(key).await.problem(404, "not_found");

    let gone = server.with_key(Method::DELETE, &path, &admin, "").await;
    assert_eq!(gone.json()["revoked"], json!([id]));
    get(key).await.problem(401, "revoked");
    change("{}").await.problem(404, "no_such_key");
}

#[tokio::test]
async fn nobody_gives_more_than_they_have() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let tenant = server.key(1, &["read,write,grant:raw/t1", "read:folded"]).await;
    let make = |allow: &str| {
        let body = json!({"name": "x", "allow": [allow]}).to_string();
        let (server, tenant) = (&server, &tenant);
        async move { server.with_key(Method::POST, KEYS, tenant, &body).await }
    };
    for (allow, status) in [
        ("read:raw/t1", 201),
        ("read,write,grant:raw/t1%2F", 201),
        ("read:raw/t", 403),
        ("read:raw", 403),
        ("read:*", 403),
        ("define:raw", 403),
        // The tenant's key can read this table but has no `grant` permission on it.
        ("read:folded", 403),
    ] {
        assert_eq!(make(allow).await.status, status, "{allow}");
    }
    // The listing only shows the keys that the caller can manage: those it created, but not its
    // own.
    let all = server.with_key(Method::GET, KEYS, &tenant, "").await;
    assert_eq!(all.json()["keys"].as_array().map(Vec::len), Some(2));
    let made = make("read,grant:raw/t1").await.json();
    let made = made["key"].as_str().expect("a key");
    let body = r#"{"name": "y", "allow": ["read:raw/t1x"]}"#;
    let grandchild = server.with_key(Method::POST, KEYS, made, body).await.json();
    let reader = grandchild["key"].as_str().expect("a key");
    let item = "/v1/tables/raw/items/t1x";
    let reply = server.with_key(Method::GET, item, reader, "").await;
    assert_eq!(reply.status, 404);
    // Revocation cascades to all keys that the revoked key created, transitively.
    let path = format!("{KEYS}/{}", &tenant[3..19]);
    let revoked = server.signed(Method::DELETE, &path, &Value::Null, 2).await;
    assert_eq!(revoked.json()["revoked"].as_array().map(Vec::len), Some(5));
    let reply = server.with_key(Method::GET, item, reader, "").await;
    reply.problem(401, "revoked");
}

#[tokio::test]
async fn an_end_is_no_later_than_that_of_the_maker() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let body = json!({"name": "a", "allow": ["read,grant:*"], "expires": "1h"});
    let made = server.signed(Method::POST, KEYS, &body, 1).await.json();
    let maker = made["key"].as_str().expect("a key");
    for (expires, status) in [("\"1h\"", 201), ("\"2h\"", 403), ("null", 403)] {
        let body = format!(r#"{{"name": "b", "allow": ["read:raw"], "expires": {expires}}}"#);
        let reply = server.with_key(Method::POST, KEYS, maker, &body).await;
        assert_eq!(reply.status, status, "{expires}: {reply:?}");
    }
    let body = r#"{"name": "b", "allow": ["read:raw"]}"#;
    let reply = server.with_key(Method::POST, KEYS, maker, body).await;
    assert_eq!(reply.json()["expires"], made["expires"]);
}

#[tokio::test]
async fn a_signature_makes_one_key_and_opens_nothing_else() {
    let server = serve_guarded(guard(Mode::Warn)).await;
    let body = json!({"name": "first", "allow": ["grant:*"]});
    let first = server.signed(Method::POST, KEYS, &body, 1).await;
    assert_eq!(first.status, 201);
    // Replaying an intercepted request must not create a second key.
    let again = server.signed(Method::POST, KEYS, &body, 1).await;
    again.problem(409, "key_exists");
    // An anonymous client cannot create an access key, even when authentication is not enforced.
    let reply = server.post(KEYS, body.to_string()).await;
    reply.problem(401, "unauthenticated");
    let open = serve().await;
    let detail = open.post(KEYS, body.to_string()).await;
    let detail = detail.problem(401, "unauthenticated");
    assert!(detail.contains("kinfold access init"), "{detail}");
    let closed = serve_guarded(guard(Mode::Enforce)).await;
    let reply = closed.signed(Method::GET, "/v1/tables", &Value::Null, 1).await;
    reply.problem(401, "unauthenticated");
}

#[tokio::test]
async fn a_prefix_opens_its_items_and_no_list() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let key = server.key(1, &["read,write:sorted/t1"]).await;
    let put = |path: &'static str| server.with_key(Method::PUT, path, &key, "1");
    assert_eq!(put("/v1/tables/sorted/items/t1/a").await.status, 204);
    assert_eq!(put("/v1/tables/sorted/items/%741%2F/a").await.status, 204);
    put("/v1/tables/sorted/items/t2/a").await.problem(403, "forbidden");
    let get = |path: &'static str| server.with_key(Method::GET, path, &key, "");
    let list = get("/v1/tables/sorted/items/t1").await;
    assert_eq!(list.json()["items"].as_array().map(Vec::len), Some(1));
    get("/v1/tables/sorted/items").await.problem(403, "forbidden");
    // The whole batch is rejected if any of its requests lacks a permission.
    let batch = |keys: [&str; 2]| {
        let put = |key: &str| json!({"put": {"table": "sorted", "partition_key": key, "sort_key": "b", "value": 1}});
        let body = json!({ "requests": keys.map(put) }).to_string();
        let (server, key) = (&server, &key);
        async move { server.with_key(Method::POST, "/v1/batch", key, &body).await }
    };
    batch(["t1", "t2"]).await.problem(403, "forbidden");
    // The permission error takes precedence over an earlier invalid request (here, a missing sort
    // key).
    for (other, status, code) in [("t2", 403, "forbidden"), ("t1", 400, "bad_request")] {
        let put = |key: &str| json!({"put": {"table": "sorted", "partition_key": key, "value": 1}});
        let body = json!({"requests": [put("t1"), put(other)]}).to_string();
        let reply = server.with_key(Method::POST, "/v1/batch", &key, &body);
        reply.await.problem(status, code);
    }
    get("/v1/tables/sorted/items/t1/b").await.problem(404, "not_found");
    assert_eq!(batch(["t1", "t1/"]).await.status, 200);
    assert_eq!(get("/v1/tables/sorted/items/t1/b").await.status, 200);
}

#[tokio::test]
async fn whoever_may_not_read_is_shown_nothing_of_what_a_write_came_to() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let writer = server.key(1, &["write:*"]).await;
    let both = server.key(2, &["read,write:*"]).await;
    let operations = "/v1/tables/counters/items/a/operations";
    let batch = json!({"requests": [
        {"operation": {"table": "counters", "partition_key": "a", "body": 2}}
    ]});
    for (key, status) in [(&both, 200), (&writer, 204)] {
        let reply = server.with_key(Method::POST, operations, key, "2").await;
        assert_eq!(reply.status, status, "{reply:?}");
        assert!(reply.has("kinfold-context"));
        assert_eq!(reply.body.is_empty(), status == 204);
        let shown = format!("Bearer {key}");
        let wishes = [("authorization", shown.as_str()), ("prefer", "return=representation")];
        let reply = server.put("/v1/tables/raw/items/a", &wishes, "x").await;
        assert_eq!(reply.status, status, "{reply:?}");
        let body = batch.to_string();
        let reply = server.with_key(Method::POST, "/v1/batch", key, &body).await;
        let answer = &reply.json()["answers"][0];
        assert_eq!(answer.get("value").is_some(), status == 200, "{answer}");
    }
}

#[tokio::test]
async fn warnings_serve_and_count() {
    let server = serve_guarded(guard(Mode::Warn)).await;
    let key = server.key(1, &["read:raw"]).await;
    server.write("/v1/tables/raw/items/a", "x").await;
    let item = "/v1/tables/raw/items/a";
    assert_eq!(server.with_key(Method::PUT, item, &key, "y").await.status, 204);
    assert_eq!(server.with_key(Method::GET, item, &key, "").await.status, 300);
    let metrics = server.get("/metrics").await;
    let metrics = String::from_utf8_lossy(&metrics.body).into_owned();
    for counted in [
        r#"kinfold_insufficient_keys_total{action="write",reason="no_key"} 1"#,
        r#"kinfold_insufficient_keys_total{action="write",reason="no_grant"} 1"#,
    ] {
        assert!(metrics.contains(counted), "{counted} in {metrics}");
    }
    assert!(!metrics.contains(r#"action="read",reason="no_grant""#));
}

#[tokio::test]
async fn pages_of_other_sites_need_to_be_named() {
    let sites = vec!["https://shop.example".parse().expect("a site")];
    let hosts = Hosts { names: vec!["test".into()], only_warns: false };
    let server =
        serve_guarded(Guard { browsers: Browsers::new(sites, Some(hosts)), ..Guard::default() })
            .await;
    let item = "/v1/tables/raw/items/a";
    let from = |origin: &'static str| [("origin", origin), ("sec-fetch-site", "cross-site")];
    let evil = server.put(item, &from("https://evil.example"), "x").await;
    evil.problem(403, "cross_site");
    assert!(!evil.has("access-control-allow-origin"));
    let shop = server.put(item, &from("https://shop.example"), "x").await;
    assert_eq!(shop.status, 204);
    assert_eq!(shop.header("access-control-allow-origin"), "https://shop.example");
    assert_eq!(shop.header("vary"), "Origin");
    let exposed = shop.header("access-control-expose-headers");
    assert!(exposed.contains("kinfold-context") && exposed.contains("etag"));
    let preflight = |origin: &'static str| {
        let server = &server;
        async move {
            let asks = [("origin", origin), ("access-control-request-method", "PUT")];
            server.send(Method::OPTIONS, item, &asks, "").await
        }
    };
    let allowed = preflight("https://shop.example").await;
    assert_eq!(allowed.status, 204);
    assert!(allowed.header("access-control-allow-methods").contains("PUT"));
    let headers = allowed.header("access-control-allow-headers");
    assert!(headers.contains("authorization"));
    preflight("https://evil.example").await.problem(403, "cross_site");
    assert_eq!(server.get(item).await.status, 200);
    // An unknown `Host` is rejected, which prevents DNS rebinding.
    let stream = tokio::net::TcpStream::connect(server.address).await;
    let mut stream = stream.expect("it listens");
    let request = b"GET /v1/tables HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    tokio::io::AsyncWriteExt::write_all(&mut stream, request).await.expect("sent");
    let mut answer = String::new();
    tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut answer).await.expect("an answer");
    assert!(answer.starts_with("HTTP/1.1 421 "), "{answer}");
    assert!(answer.contains("hosts in the [access] section"), "{answer}");
}

#[tokio::test]
async fn whoever_is_over_a_limit_is_told_when_to_come_again() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let admin = server.key(1, &["read,write,define,grant:*"]).await;
    let path = "/v1/tables/raw";
    let limits = r#"{"limits": {"reads_per_second": 1, "writes_per_second": "2"}}"#;
    let set = server.with_key(Method::PATCH, path, &admin, limits).await;
    assert_eq!(set.json()["limits"], json!({"reads_per_second": 1, "writes_per_second": 2}));
    let get = || server.with_key(Method::GET, "/v1/tables/raw/items/a", &admin, "");
    for _ in 0..10 {
        assert_eq!(get().await.status, 404);
    }
    let begun = Stopwatch::start();
    let over = get().await;
    // The server delays the 429 response, to slow down clients that do not back off.
    assert!(u128::from(begun.elapsed_ns()) >= THROTTLED_PAUSE.as_nanos());
    let detail = over.problem(429, "throttled");
    assert!(detail.contains("reads_per_second of the table raw is 1"), "{detail}");
    assert_eq!(over.header("retry-after"), "1");
    assert_eq!(over.json()["limit"], "reads_per_second");
    // The read limit does not affect writes or other tables.
    let other = server.with_key(Method::GET, "/v1/tables/folded/items/a", &admin, "").await;
    assert_eq!(other.status, 404);
    // The rate limiter admits or rejects a batch as a whole.
    let put = |key: &str| json!({"put": {"table": "raw", "partition_key": key, "value": 1}});
    let batch = |count: usize| {
        let keys: Vec<Value> = (0..count).map(|key| put(&format!("k{key}"))).collect();
        let body = json!({ "requests": keys }).to_string();
        let (server, admin) = (&server, &admin);
        async move { server.with_key(Method::POST, "/v1/batch", admin, &body).await }
    };
    assert_eq!(batch(15).await.status, 200);
    let detail = batch(6).await.problem(429, "throttled");
    assert!(detail.contains("writes_per_second"), "{detail}");
    assert_eq!(batch(5).await.status, 200);

    // An access key has its own rate limits and cannot create a key with higher ones.
    let body = r#"{"name": "x", "allow": ["read,write,grant:folded"], "limits": {"bytes_per_second": 10}}"#;
    let made = server.with_key(Method::POST, KEYS, &admin, body).await.json();
    let key = made["key"].as_str().expect("a key");
    let item = "/v1/tables/folded/items/b";
    let value = "x".repeat(200);
    // A full token bucket admits a request larger than its capacity, and its balance goes negative.
    assert_eq!(server.with_key(Method::PUT, item, key, &value).await.status, 204);
    let over = server.with_key(Method::PUT, item, key, "y").await;
    let detail = over.problem(429, "throttled");
    assert!(detail.contains("bytes_per_second of the key"), "{detail}");
    for (limits, status) in [("{}", 403), (r#"{"bytes_per_second": 11}"#, 403), ("null", 201)] {
        let body = format!(r#"{{"name": "y", "allow": ["read:folded"], "limits": {limits}}}"#);
        let reply = server.with_key(Method::POST, KEYS, key, &body).await;
        assert_eq!(reply.status, status, "{limits}: {reply:?}");
    }
}

#[tokio::test]
async fn no_client_reads_past_a_tables_limits_as_upkeep() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let admin = server.key(1, &["read,define,grant:*"]).await;
    let client = server.key(2, &["read,write:raw"]).await;
    let backup = server.key(3, &["read,observe:*"]).await;
    let limits = r#"{"limits": {"reads_per_second": 1}}"#;
    let set = server.with_key(Method::PATCH, "/v1/tables/raw", &admin, limits);
    assert_eq!(set.await.status, 200);
    let lists = ["/v1/tables/raw/items?background=true", "/v1/tables/raw/copies"];
    // The token bucket holds ten seconds of burst capacity. Backup scans must not consume it.
    for _ in 0..6 {
        for path in lists {
            let page = server.with_key(Method::GET, path, &backup, "").await;
            assert_eq!(page.status, 200, "{path}: {page:?}");
        }
    }
    for path in lists.repeat(5) {
        let page = server.with_key(Method::GET, path, &client, "").await;
        assert_eq!(page.status, 200, "{path}: {page:?}");
    }
    for path in lists {
        let over = server.with_key(Method::GET, path, &client, "").await;
        over.problem(429, "throttled");
        let page = server.with_key(Method::GET, path, &backup, "").await;
        assert_eq!(page.status, 200, "{path}: {page:?}");
    }
}

#[tokio::test]
async fn a_key_of_a_backup_works_in_another_cluster() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let shop = server.key(1, &["read:raw"]).await;
    let backup = server.key(2, &["read,observe:*"]).await;
    let path = format!("{KEYS}?hashes=true");
    let refused = server.with_key(Method::GET, &path, &shop, "").await;
    refused.problem(403, "forbidden");
    let kept = server.with_key(Method::GET, &path, &backup, "").await.json();
    let keys = kept["keys"].as_array().expect("keys");
    let kept = keys
        .iter()
        .find(|key| shop.contains(key["id"].as_str().expect("an id")))
        .expect("the shop's key");

    let other = serve_guarded(guard(Mode::Enforce)).await;
    let raw = "/v1/tables/raw/items/a";
    let unknown = other.with_key(Method::GET, raw, &shop, "").await;
    unknown.problem(401, "unauthenticated");
    let body = json!({
        "name": kept["name"], "allow": kept["allow"], "expires": null, "limits": kept["limits"],
        "hash": kept["hash"],
    });
    let path = format!("{KEYS}/{}", kept["id"].as_str().expect("an id"));
    // Restoring an access key requires the same permissions as creating it.
    let weak = other.key(3, &["define,write:*"]).await;
    let refused = other.with_key(Method::PUT, &path, &weak, &body.to_string()).await;
    refused.problem(403, "forbidden");
    let made = other.signed(Method::PUT, &path, &body, 4).await;
    assert_eq!(made.status, 201, "{made:?}");
    let found = other.with_key(Method::GET, raw, &shop, "").await;
    found.problem(404, "not_found");
}
