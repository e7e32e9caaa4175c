//! HTTP tests of authentication, authorization, CORS and rate limits.

mod capabilities;
mod hot_keys;
mod module_logs;
mod redaction;
mod revocation;

use hyper::Method;
use kinfold_base::clock::Stopwatch;
use kinfold_base::secret::{Secrets, SharedSecrets};
use kinfold_base::signing::SignableRequest;
use kinfold_cluster::access::AuthMode;
use serde_json::{Value, json};

use super::{TestResponse, TestServer, serve, serve_with_access_control};
use crate::THROTTLED_RESPONSE_DELAY;
use crate::access::AccessControl;
use crate::access::cors::{AllowedHosts, BrowserPolicy};

const ACCESS_KEYS_PATH: &str = "/v1/access/keys";
const ACTIONS: [&str; 6] = ["read", "write", "define", "operate", "observe", "grant"];

fn cluster_secrets() -> Secrets {
    Secrets::from_bytes([7; 32])
}

fn access_control_with_mode(mode: AuthMode) -> AccessControl {
    AccessControl {
        mode,
        secrets: Some(SharedSecrets::new(cluster_secrets())),
        ..AccessControl::default()
    }
}

impl TestServer {
    /// Sends a request that is signed with the cluster's secret.
    async fn send_signed(
        &self,
        method: Method,
        path: &str,
        body: &Value,
        nonce: u8,
    ) -> TestResponse {
        let body = match body {
            Value::Null => String::new(),
            body => body.to_string(),
        };
        let signable_request =
            SignableRequest { method: method.as_str(), path, body: body.as_bytes() };
        let header = signable_request.sign(
            &cluster_secrets(),
            self.cluster.nodes[0].cluster.cluster_time_us(),
            &[nonce; 16],
        );
        let headers = [("authorization", header.as_str())];
        self.send(method, path, &headers, body).await
    }

    /// Creates an access key with the permissions in `allow` and returns its bearer token.
    async fn create_key(&self, nonce: u8, allow: &[&str]) -> String {
        let body = json!({"name": "test", "allow": allow});
        let reply = self.send_signed(Method::POST, ACCESS_KEYS_PATH, &body, nonce).await;
        reply.assert_status(201);
        reply.json()["key"].as_str().expect("a key").to_owned()
    }

    async fn send_with_key(
        &self,
        method: Method,
        path: &str,
        key: &str,
        body: &str,
    ) -> TestResponse {
        let authorization = format!("Bearer {key}");
        let headers = [("authorization", authorization.as_str())];
        self.send(method, path, &headers, body.to_owned()).await
    }
}

/// Returns the actions that authorize a route. An empty list means that any valid access key is
/// enough; `None` means that the route is public.
fn authorizing_actions(path: &str, method: &str) -> Option<&'static [&'static str]> {
    let is_read = matches!(method, "get" | "head");
    Some(match path {
        "/healthz" | "/readyz" | "/console" | "/console/{file}" => return None,
        "/openapi.json" | "/v1/tables" | "/v1/batch" | "/v1/transaction" | "/v1/cluster/ring" => {
            &[]
        }
        "/v1/tables/{table}/capabilities" => &[],
        _ if path.starts_with("/v1/access/") => &["grant"],
        _ if path.starts_with("/v1/tables/{table}/items/") && !is_read => &["write"],
        // Return a placeholder that matches no single action: restoring items requires both
        // `define` and `write` on one access key.
        "/v1/tables/{table}/copies" if method == "put" => &["define and write"],
        "/v1/tables/{table}/copies" => &["read and observe"],
        _ if path.starts_with("/v1/tables/{table}/") => &["read"],
        "/v1/reconcilers/{name}/logs" => &["read"],
        "/v1/cluster/leave"
        | "/v1/cluster/drain"
        | "/v1/cluster/acknowledge-loss"
        | "/v1/cluster/recover"
        | "/v1/cluster/members/{node}" => &["operate"],
        _ if is_read => &["observe"],
        _ if path.starts_with("/v1/replications/") => &["operate"],
        _ => &["define"],
    })
}

#[tokio::test]
async fn every_route_is_authorized_only_by_its_action() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let mut keys = Vec::new();
    for (nonce, action) in (1..).zip(ACTIONS) {
        keys.push((action, server.create_key(nonce, &[&format!("{action}:*")]).await));
    }
    let document = crate::openapi::document();
    let mut checked_count = 0;
    for (template, methods) in document["paths"].as_object().expect("paths") {
        let methods = methods.as_object().expect("methods").keys();
        for method in methods.filter(|method| *method != "parameters") {
            let path = template.replace("{table}", "raw").replace("{name}", "lines");
            let path = path.replace(['{', '}'], "x");
            let verb: Method = method.to_uppercase().parse().expect("a method");
            let actions = authorizing_actions(template, method);
            let anonymous_response = server.send(verb.clone(), &path, &[], "").await;
            assert_eq!(
                anonymous_response.status == 401,
                actions.is_some(),
                "{method} {template} without a key: {anonymous_response:?}"
            );
            for (action, key) in &keys {
                let reply = server.send_with_key(verb.clone(), &path, key, "").await;
                let is_allowed =
                    actions.is_none_or(|actions| actions.is_empty() || actions.contains(action));
                assert_eq!(
                    reply.status != 403 && reply.status != 401,
                    is_allowed,
                    "{method} {template} with {action}: {reply:?}"
                );
                checked_count += 1;
            }
        }
    }
    assert!(checked_count > 200, "only {checked_count}");
}

#[tokio::test]
async fn unauthorized_responses_leak_no_information() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let reply = server.get("/v1/tables/raw/items/a").await;
    reply.assert_problem(401, "unauthenticated");
    assert_eq!(reply.header("www-authenticate"), "Bearer");
    let key = server.create_key(1, &["read,write:raw"]).await;
    let mut details = Vec::new();
    let other_id = format!("kf_{}{}", "a".repeat(16), &key[19..]);
    let other_secret = format!("{}{}", &key[..20], "a".repeat(52));
    for invalid_key in [&other_id, &other_secret, "kf_", "nonsense"] {
        let reply =
            server.send_with_key(Method::GET, "/v1/tables/raw/items/a", invalid_key, "").await;
        details.push(reply.assert_problem(401, "unauthenticated"));
    }
    details.dedup();
    assert_eq!(details.len(), 1, "{details:?}");
    // A nonexistent table is indistinguishable from a table that the access key has no permission
    // for.
    for table in ["folded", "nowhere"] {
        let path = format!("/v1/tables/{table}/items/a");
        let reply = server.send_with_key(Method::GET, &path, &key, "").await;
        let detail = reply.assert_problem(403, "forbidden");
        assert!(detail.contains(&format!("read:{table}/a")), "{detail}");
        assert_eq!(reply.json()["missing"], format!("read:{table}/a"));
    }
    let tables = server.send_with_key(Method::GET, "/v1/tables", &key, "").await;
    assert_eq!(tables.json(), json!({"tables": [{"name": "raw"}]}));
    server.cluster.nodes[0].begin_shutdown();
    let detail = server.get("/readyz").await.assert_problem(503, "not_ready");
    assert!(!detail.contains("shutting down"), "{detail}");
}

#[tokio::test]
async fn access_key_is_created_used_updated_and_revoked() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin_key = server.create_key(1, &["read,write,grant:*"]).await;
    let body = r#"{"name": " shop ", "allow": "Write, read : raw", "expires": "1h"}"#;
    let create_response =
        server.send_with_key(Method::POST, ACCESS_KEYS_PATH, &admin_key, body).await;
    create_response.assert_status(201);
    let create_response = create_response.json();
    assert_eq!(create_response["name"], "shop");
    assert_eq!(create_response["allow"], json!(["read,write:raw"]));
    // The access key expires one hour after the test clock's start time.
    let expires = create_response["expires"].as_str().unwrap();
    assert!(expires.starts_with("2023-11-14T23:13:2"), "{expires}");
    assert_eq!(create_response["unconfirmed"], json!([]));
    let (id, key) =
        (create_response["id"].as_str().unwrap(), create_response["key"].as_str().unwrap());
    assert_eq!(create_response["made_by"], admin_key[3..19]);
    let item = "/v1/tables/raw/items/a";
    let get = |key: &str| {
        let key = key.to_owned();
        let server = &server;
        async move { server.send_with_key(Method::GET, item, &key, "").await }
    };
    get(key).await.assert_problem(404, "not_found");

    // An access key's secret is returned only at creation, never in a listing.
    let listing = server.send_with_key(Method::GET, ACCESS_KEYS_PATH, &admin_key, "").await;
    assert_eq!(listing.json()["keys"].as_array().map(Vec::len), Some(2));
    let text = String::from_utf8_lossy(&listing.body).into_owned();
    assert!(!text.contains(&key[20..]) && !text.contains("hash"), "{text}");

    let path = format!("{ACCESS_KEYS_PATH}/{id}");
    let patch = |body: &'static str| server.send_with_key(Method::PATCH, &path, &admin_key, body);
    patch(r#"{"allow": ["define:raw"]}"#).await.assert_problem(403, "forbidden");
    patch(r#"{"allow": []}"#).await.assert_problem(400, "bad_request");
    patch(r#"{"alow": []}"#).await.assert_problem(400, "bad_request");
    assert_eq!(patch(r#"{"allow": ["write:raw"]}"#).await.status, 200);
    get(key).await.assert_problem(403, "forbidden");
    assert_eq!(patch(r#"{"allow": ["read:raw"]}"#).await.status, 200);
    get(key).await.assert_problem(404, "not_found");

    // Access key expiry uses the cluster-wide time, so a local clock that is a day ahead does not
    // expire the access key.
    server.clock.advance_ms(86_400_000);
    get(key).await.assert_problem(404, "not_found");
    server.cluster.clock.advance_ms(3_600_000);
    get(key).await.assert_problem(401, "expired");
    let renew_response = patch(r#"{"expires": null}"#).await;
    assert_eq!(renew_response.json()["expires"], Value::Null);
    get(key).await.assert_problem(404, "not_found");

    let revoke_response = server.send_with_key(Method::DELETE, &path, &admin_key, "").await;
    assert_eq!(revoke_response.json()["revoked"], json!([id]));
    get(key).await.assert_problem(401, "revoked");
    patch("{}").await.assert_problem(404, "no_such_key");
}

#[tokio::test]
async fn access_key_cannot_escalate_privileges() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let tenant_key = server.create_key(1, &["read,write,grant:raw/t1", "read:folded"]).await;
    let create = |allow: &str| {
        let body = json!({"name": "x", "allow": [allow]}).to_string();
        let (server, tenant_key) = (&server, &tenant_key);
        async move { server.send_with_key(Method::POST, ACCESS_KEYS_PATH, tenant_key, &body).await }
    };
    for (allow, status) in [
        ("read:raw/t1", 201),
        ("read,write,grant:raw/t1%2F", 201),
        ("read:raw/t", 403),
        ("read:raw", 403),
        ("read:*", 403),
        ("define:raw", 403),
        // The tenant's access key can read the table `folded` but lacks the `grant` permission
        // needed to delegate that access.
        ("read:folded", 403),
    ] {
        assert_eq!(create(allow).await.status, status, "{allow}");
    }
    // The listing shows only the access keys that the caller created, and omits the caller's own
    // access key.
    let listing = server.send_with_key(Method::GET, ACCESS_KEYS_PATH, &tenant_key, "").await;
    assert_eq!(listing.json()["keys"].as_array().map(Vec::len), Some(2));
    let child = create("read,grant:raw/t1").await.json();
    let child = child["key"].as_str().expect("a key");
    let body = r#"{"name": "y", "allow": ["read:raw/t1x"]}"#;
    let grandchild = server.send_with_key(Method::POST, ACCESS_KEYS_PATH, child, body).await.json();
    let reader = grandchild["key"].as_str().expect("a key");
    let item = "/v1/tables/raw/items/t1x";
    server.send_with_key(Method::GET, item, reader, "").await.assert_status(404);
    // Revoking an access key also revokes all access keys created with it, transitively.
    let path = format!("{ACCESS_KEYS_PATH}/{}", &tenant_key[3..19]);
    let revoke_response = server.send_signed(Method::DELETE, &path, &Value::Null, 2).await;
    assert_eq!(revoke_response.json()["revoked"].as_array().map(Vec::len), Some(5));
    let reply = server.send_with_key(Method::GET, item, reader, "").await;
    reply.assert_problem(401, "revoked");
}

#[tokio::test]
async fn child_key_expires_no_later_than_its_parent() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let body = json!({"name": "a", "allow": ["read,grant:*"], "expires": "1h"});
    let create_response = server.send_signed(Method::POST, ACCESS_KEYS_PATH, &body, 1).await.json();
    let parent_key = create_response["key"].as_str().expect("a key");
    for (expires, status) in [("\"1h\"", 201), ("\"2h\"", 403), ("null", 403)] {
        let body = format!(r#"{{"name": "b", "allow": ["read:raw"], "expires": {expires}}}"#);
        let reply = server.send_with_key(Method::POST, ACCESS_KEYS_PATH, parent_key, &body).await;
        assert_eq!(reply.status, status, "{expires}: {reply:?}");
    }
    let body = r#"{"name": "b", "allow": ["read:raw"]}"#;
    let reply = server.send_with_key(Method::POST, ACCESS_KEYS_PATH, parent_key, body).await;
    assert_eq!(reply.json()["expires"], create_response["expires"]);
}

#[tokio::test]
async fn signed_request_creates_one_key_and_authorizes_nothing_else() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Warn)).await;
    let body = json!({"name": "first", "allow": ["grant:*"]});
    server.send_signed(Method::POST, ACCESS_KEYS_PATH, &body, 1).await.assert_status(201);
    // Replaying an intercepted signed request must not create a second access key.
    let replay_response = server.send_signed(Method::POST, ACCESS_KEYS_PATH, &body, 1).await;
    replay_response.assert_problem(409, "key_exists");
    // An anonymous client cannot create an access key, even when authentication is not enforced.
    let reply = server.post(ACCESS_KEYS_PATH, body.to_string()).await;
    reply.assert_problem(401, "unauthenticated");
    let auth_off = serve().await;
    let detail = auth_off.post(ACCESS_KEYS_PATH, body.to_string()).await;
    let detail = detail.assert_problem(401, "unauthenticated");
    assert!(detail.contains("kinfold access init"), "{detail}");
    let auth_on = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let reply = auth_on.send_signed(Method::GET, "/v1/tables", &Value::Null, 1).await;
    reply.assert_problem(401, "unauthenticated");
}

#[tokio::test]
async fn prefix_permission_allows_matching_items_but_not_table_scan() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let key = server.create_key(1, &["read,write:sorted/t1"]).await;
    let put = |path: &'static str| server.send_with_key(Method::PUT, path, &key, "1");
    assert_eq!(put("/v1/tables/sorted/items/t1/a").await.status, 204);
    assert_eq!(put("/v1/tables/sorted/items/%741%2F/a").await.status, 204);
    put("/v1/tables/sorted/items/t2/a").await.assert_problem(403, "forbidden");
    let get = |path: &'static str| server.send_with_key(Method::GET, path, &key, "");
    let list = get("/v1/tables/sorted/items/t1").await;
    assert_eq!(list.json()["items"].as_array().map(Vec::len), Some(1));
    get("/v1/tables/sorted/items").await.assert_problem(403, "forbidden");
    assert_eq!(get("/v1/tables/sorted/items/t1?count=true").await.json()["count"], 1);
    get("/v1/tables/sorted/items?count=true").await.assert_problem(403, "forbidden");
    get("/v1/tables/sorted/items/t2?count=true").await.assert_problem(403, "forbidden");
    // The whole batch is rejected if any of its requests lacks a permission.
    let batch = |keys: [&str; 2]| {
        let put = |key: &str| json!({"put": {"table": "sorted", "partition_key": key, "sort_key": "b", "value": 1}});
        let body = json!({ "requests": keys.map(put) }).to_string();
        let (server, key) = (&server, &key);
        async move { server.send_with_key(Method::POST, "/v1/batch", key, &body).await }
    };
    batch(["t1", "t2"]).await.assert_problem(403, "forbidden");
    // The permission error takes precedence over an earlier invalid request (here, a missing sort
    // key).
    for (other, status, code) in [("t2", 403, "forbidden"), ("t1", 400, "bad_request")] {
        let put = |key: &str| json!({"put": {"table": "sorted", "partition_key": key, "value": 1}});
        let body = json!({"requests": [put("t1"), put(other)]}).to_string();
        let reply = server.send_with_key(Method::POST, "/v1/batch", &key, &body);
        reply.await.assert_problem(status, code);
    }
    get("/v1/tables/sorted/items/t1/b").await.assert_problem(404, "not_found");
    assert_eq!(batch(["t1", "t1/"]).await.status, 200);
    assert_eq!(get("/v1/tables/sorted/items/t1/b").await.status, 200);
}

#[tokio::test]
async fn write_response_omits_value_without_read_permission() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let writer = server.create_key(1, &["write:*"]).await;
    let reader_writer = server.create_key(2, &["read,write:*"]).await;
    let operations = "/v1/tables/counters/items/a/operations";
    let batch = json!({"requests": [
        {"operation": {"table": "counters", "partition_key": "a", "body": 2}}
    ]});
    for (key, status) in [(&reader_writer, 200), (&writer, 204)] {
        let reply = server.send_with_key(Method::POST, operations, key, "2").await;
        assert_eq!(reply.status, status, "{reply:?}");
        assert!(reply.has_header("kinfold-context"));
        assert_eq!(reply.body.is_empty(), status == 204);
        let authorization = format!("Bearer {key}");
        let headers =
            [("authorization", authorization.as_str()), ("prefer", "return=representation")];
        let reply = server.put("/v1/tables/raw/items/a", &headers, "x").await;
        assert_eq!(reply.status, status, "{reply:?}");
        let body = batch.to_string();
        let reply = server.send_with_key(Method::POST, "/v1/batch", key, &body).await;
        let response = &reply.json()["answers"][0];
        assert_eq!(response.get("value").is_some(), status == 200, "{response}");
    }
}

#[tokio::test]
async fn warn_mode_serves_and_counts_unauthorized_requests() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Warn)).await;
    let key = server.create_key(1, &["read:raw"]).await;
    server.put_text("/v1/tables/raw/items/a", "x").await;
    let item = "/v1/tables/raw/items/a";
    assert_eq!(server.send_with_key(Method::PUT, item, &key, "y").await.status, 204);
    assert_eq!(server.send_with_key(Method::GET, item, &key, "").await.status, 300);
    let metrics = server.get("/metrics").await;
    let metrics = String::from_utf8_lossy(&metrics.body).into_owned();
    for expected_line in [
        r#"kinfold_insufficient_keys_total{action="write",reason="no_key"} 1"#,
        r#"kinfold_insufficient_keys_total{action="write",reason="no_grant"} 1"#,
    ] {
        assert!(metrics.contains(expected_line), "{expected_line} in {metrics}");
    }
    assert!(!metrics.contains(r#"action="read",reason="no_grant""#));
}

#[tokio::test]
async fn allowed_page_can_read_the_rejections_of_an_overloaded_or_paused_node() {
    let origins = vec!["https://shop.example".parse().expect("a site")];
    let server = serve_with_access_control(AccessControl {
        browser_policy: BrowserPolicy::new(origins, None),
        ..AccessControl::default()
    })
    .await;
    let (item, origin) = ("/v1/tables/raw/items/a", ("origin", "https://shop.example"));
    let _held = super::fill(&server.limiter);
    let preflight = [origin, ("access-control-request-method", "PUT")];
    let preflight = server.send(Method::OPTIONS, item, &preflight, "").await;
    preflight.assert_status(204);
    for name in ["traceparent", "cache-control"] {
        assert!(preflight.header("access-control-allow-headers").contains(name));
    }
    for (header, code) in
        [(("accept", "*/*"), "overloaded"), (super::QUEUED_DURING_PAUSE, "not_ready")]
    {
        let rejection = server.put(item, &[origin, header], "x").await;
        rejection.assert_problem(503, code);
        assert_eq!(rejection.header("access-control-allow-origin"), origin.1);
        assert_eq!(rejection.header("vary"), "Origin");
        for name in ["retry-after", "preference-applied", "accept-patch"] {
            assert!(rejection.header("access-control-expose-headers").contains(name));
        }
        let stranger = server.put(item, &[("origin", "https://evil.example"), header], "x").await;
        assert!(!stranger.has_header("access-control-allow-origin"));
    }
}

#[tokio::test]
async fn cross_origin_requests_require_allowed_origin() {
    let origins = vec!["https://shop.example".parse().expect("a site")];
    let hosts = AllowedHosts { names: vec!["test".into()] };
    let server = serve_with_access_control(AccessControl {
        browser_policy: BrowserPolicy::new(origins, Some(hosts)),
        ..AccessControl::default()
    })
    .await;
    let item = "/v1/tables/raw/items/a";
    let origin_headers =
        |origin: &'static str| [("origin", origin), ("sec-fetch-site", "cross-site")];
    let disallowed_origin_response =
        server.put(item, &origin_headers("https://evil.example"), "x").await;
    disallowed_origin_response.assert_problem(403, "cross_site");
    assert!(!disallowed_origin_response.has_header("access-control-allow-origin"));
    let allowed_origin_response =
        server.put(item, &origin_headers("https://shop.example"), "x").await;
    assert_eq!(allowed_origin_response.status, 204);
    assert_eq!(
        allowed_origin_response.header("access-control-allow-origin"),
        "https://shop.example"
    );
    assert_eq!(allowed_origin_response.header("vary"), "Origin");
    let exposed_headers = allowed_origin_response.header("access-control-expose-headers");
    assert!(exposed_headers.contains("kinfold-context") && exposed_headers.contains("etag"));
    let preflight = |origin: &'static str| {
        let server = &server;
        async move {
            let headers = [("origin", origin), ("access-control-request-method", "PUT")];
            server.send(Method::OPTIONS, item, &headers, "").await
        }
    };
    let preflight_response = preflight("https://shop.example").await;
    assert_eq!(preflight_response.status, 204);
    assert!(preflight_response.header("access-control-allow-methods").contains("PUT"));
    let headers = preflight_response.header("access-control-allow-headers");
    assert!(headers.contains("authorization"));
    preflight("https://evil.example").await.assert_problem(403, "cross_site");
    assert_eq!(server.get(item).await.status, 200);
    // An unknown `Host` is rejected, which prevents DNS rebinding.
    let stream = tokio::net::TcpStream::connect(server.address).await;
    let mut stream = stream.expect("the server is listening");
    let request = b"GET /v1/tables HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    tokio::io::AsyncWriteExt::write_all(&mut stream, request).await.expect("sent");
    let mut response = String::new();
    tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut response).await.expect("a response");
    assert!(response.starts_with("HTTP/1.1 421 "), "{response}");
    assert!(response.contains("hosts in the [access] section"), "{response}");
}

#[tokio::test]
async fn rate_limited_request_gets_retry_after() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin_key = server.create_key(1, &["read,write,define,grant:*"]).await;
    let path = "/v1/tables/raw";
    let limits = r#"{"limits": {"reads_per_second": 1, "writes_per_second": "2"}}"#;
    let patch_response = server.send_with_key(Method::PATCH, path, &admin_key, limits).await;
    assert_eq!(
        patch_response.json()["limits"],
        json!({"reads_per_second": 1, "writes_per_second": 2})
    );
    let get = || server.send_with_key(Method::GET, "/v1/tables/raw/items/a", &admin_key, "");
    for _ in 0..10 {
        assert_eq!(get().await.status, 404);
    }
    let stopwatch = Stopwatch::start();
    let throttled_response = get().await;
    // The server delays the 429 response, to slow down clients that do not back off.
    assert!(u128::from(stopwatch.elapsed_ns()) >= THROTTLED_RESPONSE_DELAY.as_nanos());
    let detail = throttled_response.assert_problem(429, "throttled");
    assert!(detail.contains("reads_per_second of the table raw is 1"), "{detail}");
    assert_eq!(throttled_response.header("retry-after"), "1");
    assert_eq!(throttled_response.json()["limit"], "reads_per_second");
    // The read limit does not affect writes or other tables.
    let other =
        server.send_with_key(Method::GET, "/v1/tables/folded/items/a", &admin_key, "").await;
    assert_eq!(other.status, 404);
    // The rate limiter admits or rejects a batch as a whole.
    let put = |key: &str| json!({"put": {"table": "raw", "partition_key": key, "value": 1}});
    let batch = |count: usize| {
        let keys: Vec<Value> = (0..count).map(|key| put(&format!("k{key}"))).collect();
        let body = json!({ "requests": keys }).to_string();
        let (server, admin_key) = (&server, &admin_key);
        async move { server.send_with_key(Method::POST, "/v1/batch", admin_key, &body).await }
    };
    assert_eq!(batch(15).await.status, 200);
    let detail = batch(6).await.assert_problem(429, "throttled");
    assert!(detail.contains("writes_per_second"), "{detail}");
    assert_eq!(batch(5).await.status, 200);

    // An access key has its own rate limits and cannot create another access key with higher
    // limits.
    let body = r#"{"name": "x", "allow": ["read,write,grant:folded"], "limits": {"bytes_per_second": 10}}"#;
    let create_response =
        server.send_with_key(Method::POST, ACCESS_KEYS_PATH, &admin_key, body).await.json();
    let key = create_response["key"].as_str().expect("a key");
    let item = "/v1/tables/folded/items/b";
    let value = "x".repeat(200);
    // A full token bucket admits a request larger than its capacity, and its balance goes negative.
    assert_eq!(server.send_with_key(Method::PUT, item, key, &value).await.status, 204);
    let throttled_response = server.send_with_key(Method::PUT, item, key, "y").await;
    let detail = throttled_response.assert_problem(429, "throttled");
    assert!(detail.contains("bytes_per_second of the key"), "{detail}");
    for (limits, status) in [("{}", 403), (r#"{"bytes_per_second": 11}"#, 403), ("null", 201)] {
        let body = format!(r#"{{"name": "y", "allow": ["read:folded"], "limits": {limits}}}"#);
        let reply = server.send_with_key(Method::POST, ACCESS_KEYS_PATH, key, &body).await;
        assert_eq!(reply.status, status, "{limits}: {reply:?}");
    }
}

#[tokio::test]
async fn clients_cannot_bypass_rate_limit_with_background_scans() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let admin_key = server.create_key(1, &["read,define,grant:*"]).await;
    let client = server.create_key(2, &["read,write:raw"]).await;
    let backup_key = server.create_key(3, &["read,observe:*"]).await;
    let limits = r#"{"limits": {"reads_per_second": 1}}"#;
    let patch_response = server.send_with_key(Method::PATCH, "/v1/tables/raw", &admin_key, limits);
    assert_eq!(patch_response.await.status, 200);
    let scan_paths = ["/v1/tables/raw/items?background=true", "/v1/tables/raw/copies"];
    // Run more backup scans than the table's token bucket would admit (10 reads), to check that
    // backup scans consume no tokens.
    for _ in 0..6 {
        for path in scan_paths {
            let page = server.send_with_key(Method::GET, path, &backup_key, "").await;
            assert_eq!(page.status, 200, "{path}: {page:?}");
        }
    }
    let [scan, copies] = scan_paths;
    for _ in 0..10 {
        server.send_with_key(Method::GET, scan, &client, "").await.assert_status(200);
    }
    server.send_with_key(Method::GET, scan, &client, "").await.assert_problem(429, "throttled");
    server.send_with_key(Method::GET, copies, &client, "").await.assert_problem(403, "forbidden");
    for path in scan_paths {
        let page = server.send_with_key(Method::GET, path, &backup_key, "").await;
        assert_eq!(page.status, 200, "{path}: {page:?}");
    }
}

#[tokio::test]
async fn backed_up_access_key_works_in_another_cluster() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let shop_key = server.create_key(1, &["read:raw"]).await;
    let backup_key = server.create_key(2, &["read,observe:*"]).await;
    let path = format!("{ACCESS_KEYS_PATH}?hashes=true");
    let rejected_response = server.send_with_key(Method::GET, &path, &shop_key, "").await;
    rejected_response.assert_problem(403, "forbidden");
    let exported = server.send_with_key(Method::GET, &path, &backup_key, "").await.json();
    let keys = exported["keys"].as_array().expect("keys");
    let exported = keys
        .iter()
        .find(|key| shop_key.contains(key["id"].as_str().expect("an id")))
        .expect("the shop's key");

    let other_server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let item_path = "/v1/tables/raw/items/a";
    let unknown_key_response =
        other_server.send_with_key(Method::GET, item_path, &shop_key, "").await;
    unknown_key_response.assert_problem(401, "unauthenticated");
    let body = json!({
        "name": exported["name"], "allow": exported["allow"], "expires": null, "limits": exported["limits"],
        "hash": exported["hash"],
    });
    let path = format!("{ACCESS_KEYS_PATH}/{}", exported["id"].as_str().expect("an id"));
    // Restoring an access key requires the same permissions as creating it.
    let unprivileged_key = other_server.create_key(3, &["define,write:*"]).await;
    let rejected_response =
        other_server.send_with_key(Method::PUT, &path, &unprivileged_key, &body.to_string()).await;
    rejected_response.assert_problem(403, "forbidden");
    other_server.send_signed(Method::PUT, &path, &body, 4).await.assert_status(201);
    let authorized_response =
        other_server.send_with_key(Method::GET, item_path, &shop_key, "").await;
    authorized_response.assert_problem(404, "not_found");
}

#[tokio::test]
async fn restored_key_keeps_a_creator_that_descends_from_the_caller() {
    let server = serve_with_access_control(access_control_with_mode(AuthMode::Enforce)).await;
    let caller = server.create_key(1, &["read,grant:*"]).await;
    let stranger = server.create_key(2, &["read,grant:*"]).await;
    let restore = async |id: &str, made_by: &str| {
        let hash = format!("{}=", "A".repeat(43));
        let body = json!({"name": id, "allow": ["read,grant:*"], "hash": hash, "made_by": made_by});
        let path = format!("{ACCESS_KEYS_PATH}/{id}");
        let response = server.send_with_key(Method::PUT, &path, &caller, &body.to_string()).await;
        response.json()["made_by"].clone()
    };
    let [lead, child, other] = ["a", "b", "c"].map(|letter| letter.repeat(16));
    assert_eq!(restore(&lead, "secret").await, caller[3..19]);
    assert_eq!(restore(&child, &lead).await, lead);
    assert_eq!(restore(&other, &stranger[3..19]).await, caller[3..19]);
}
