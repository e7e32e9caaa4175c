//! Tests of the admin endpoints for tables, reconcilers and the cluster.

use hyper::Method;
use serde_json::json;

use super::*;
use crate::node::Node;
use crate::protocol::catalog::{Digest, QuorumSize, TableDefinition};

#[tokio::test]
async fn tables_are_made_changed_shown_and_ended() {
    let server = serve_world(World::of(&["a", "b", "c"]).await, Guard::default()).await;
    let path = "/v1/tables/carts";
    let body = r#"{"n": 3, "r": 2, "w": "all", "reconciler": "lines", "max_value_bytes": "1MiB", "quorum": "strict"}"#;
    let reply = server.put(path, &[("content-type", "application/json")], body).await;
    assert_eq!(reply.status, 201, "{reply:?}");
    let Value::Object(said) = json!({
        "name": "carts", "n": 3, "r": 2, "w": "all", "reconciler": "lines",
        "max_value_bytes": 1 << 20, "max_siblings": 100, "max_actors": 20, "quorum": "strict",
        "sort_keys": false, "check_values": false,
    }) else {
        panic!("not an object")
    };
    // The response also includes all other settings, with their default values.
    let mut expected = TableDefinition::default().to_json();
    expected.extend(said);
    let expected = Value::Object(expected);
    assert_eq!(reply.json(), expected);
    let shown = server.get(path).await;
    let mut document = shown.json();
    let folds_with = document["folds_with"].take();
    assert_eq!(folds_with["reconciler"], "lines");
    assert_eq!(folds_with["pinned"], false);
    document.as_object_mut().unwrap().remove("folds_with");
    assert_eq!(document, expected);
    let list = server.get("/v1/tables").await.json();
    let names: Vec<_> = list["tables"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["carts", "counters", "few", "folded", "raw", "sorted"]);
    assert_eq!(list["tables"][0], expected);

    // A PUT of the definition that GET returned is a no-op.
    let before = server.world.definition("carts");
    assert_eq!(server.put(path, &[], shown.body).await.status, 200);
    assert_eq!(server.world.definition("carts"), before);
    // Raising `n` above the cluster size succeeds, with a warning that gives the member count.
    let reply = server.put(path, &[], r#"{"n": 4, "r": 1}"#).await;
    assert_eq!(reply.status, 200);
    assert!(reply.json()["warnings"][0].as_str().unwrap().contains("3 members"));
    assert_eq!(server.get(path).await.json().get("warnings"), None);
    assert_eq!(server.world.definition("carts").unwrap().r, QuorumSize::Count(1));

    let detail = server.delete(path, &[]).await.problem(400, "bad_request");
    assert!(detail.contains("confirm=carts"), "{detail}");
    let reply = server.delete(&format!("{path}?confirm=cart"), &[]).await;
    reply.problem(400, "bad_request");
    let reply = server.delete(&format!("{path}?confirm=carts"), &[]).await;
    assert_eq!((reply.status.as_u16(), reply.body.len()), (204, 0));
    server.get(path).await.problem(404, "no_such_table");
    let reply = server.delete(&format!("{path}?confirm=carts"), &[]).await;
    reply.problem(404, "no_such_table");
}

#[tokio::test]
async fn definitions_are_checked() {
    let server = serve().await;
    for (body, names) in [
        (r#"{"r": 4}"#, "r: 4"),
        (r#"{"n": 2, "w": 3}"#, "w: 3"),
        (r#"{"n": 0}"#, "n: 0"),
        (r#"{"reconciler": "unheard-of"}"#, "unheard-of"),
        (r#"{"replicas": 3}"#, "replicas"),
        (r#"{"name": "other"}"#, "other"),
        (r#"{"max_value_bytes": "a lot"}"#, "max_value_bytes"),
        (r#"{"sort_keys": "yes"}"#, "sort_keys"),
        (r#"{"warnings": []}"#, "warnings"),
    ] {
        let detail = server.put("/v1/tables/t", &[], body).await.problem(422, "invalid_table");
        assert!(detail.contains(names), "{body}: {detail}");
    }
    let foreign = Digest::of(b"sum");
    let body = json!({"reconciler": "lines", "reconciler_digest": foreign.to_string()});
    let reply = server.put("/v1/tables/t", &[], body.to_string()).await;
    reply.problem(422, "invalid_table");
    for body in ["", "{", "[]", "3"] {
        server.put("/v1/tables/t", &[], body).await.problem(400, "bad_request");
    }
    for name in ["a%20b", "%FF", "..%2f", &"x".repeat(129)] {
        let reply = server.put(&format!("/v1/tables/{name}"), &[], "{}").await;
        reply.problem(422, "invalid_table");
    }
    let reply = server.put("/v1/tables/raw", &[], r#"{"sort_keys": true}"#).await;
    reply.problem(422, "invalid_table");
    let reply = server.put("/v1/tables/t", &[("content-type", "text/html")], "{}").await;
    reply.problem(415, "unsupported_media_type");
    let reply = server.put("/v1/tables/t", &[], vec![b' '; 70_000]).await;
    reply.problem(413, "too_large");
    let reply = server.put("/v1/tables/t?force=true", &[], "{}").await;
    reply.problem(400, "bad_request");
    let reply = server.post("/v1/tables/t", "{}").await;
    reply.problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD, PUT, PATCH, DELETE");
    assert_eq!(server.world.definition("t"), None);
}

#[tokio::test]
async fn a_patch_changes_what_it_names() {
    let server = serve().await;
    let patch =
        async |path: &str, body: &str| server.send(Method::PATCH, path, &[], body.to_owned()).await;
    let path = "/v1/tables/counters";
    let before = server.world.definition("counters").unwrap();
    assert_eq!(patch(path, r#"{"n": 2}"#).await.status, 200);
    let after = TableDefinition { n: 2, ..before.clone() };
    assert_eq!(server.world.definition("counters"), Some(after));
    // A PATCH with the body of a GET is a no-op, even if an editor added a byte order mark.
    let shown = server.get(path).await.body;
    let saved = [&b"\xef\xbb\xbf"[..], &shown].concat();
    let reply = server.send(Method::PATCH, path, &[], saved).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    assert_eq!(patch(path, r#"{"n": null}"#).await.status, 200);
    assert_eq!(server.world.definition("counters"), Some(before));
    let reply = patch(path, r#"{"replicas": null}"#).await;
    let detail = reply.problem(422, "invalid_table");
    assert!(detail.starts_with("replicas"), "{detail}");
    let reply = patch("/v1/tables/none", "{}").await;
    reply.problem(404, "no_such_table");
    let reply = patch("/v1/tables/sorted", r#"{"sort_keys": false}"#).await;
    reply.problem(422, "invalid_table");
}

#[tokio::test]
async fn what_would_make_items_unreadable_has_to_be_confirmed() {
    let server = serve_world(World::of(&["a", "b", "c"]).await, Guard::default()).await;
    let path = "/v1/tables/counters";
    // The table is empty, so changing its reconciler needs no confirmation.
    assert_eq!(server.put(path, &[], "{}").await.status, 200);
    let counts = r#"{"reconciler": "sum"}"#;
    assert_eq!(server.put(path, &[], counts).await.status, 200);
    let operations = format!("{path}/items/k/operations");
    assert_eq!(server.post(&operations, "1").await.status, 200);

    let before = server.world.definition("counters");
    for body in [r#"{"w": 1}"#, r#"{"reconciler": "lines"}"#] {
        let detail = server.put(path, &[], body).await.problem(409, "needs_confirm");
        assert!(detail.contains("?confirm=counters") && detail.contains("PATCH"), "{detail}");
        let reply = server.put(&format!("{path}?confirm=raw"), &[], body).await;
        reply.problem(409, "needs_confirm");
    }
    assert_eq!(server.world.definition("counters"), before);
    assert_eq!(server.get(&format!("{path}/items/k")).await.body, "1");
    let whole = r#"{"reconciler": "sum", "w": 1}"#;
    let put = server.put(path, &[], whole).await;
    assert_eq!(put.status, 200, "{put:?}");
    let confirmed = format!("{path}?confirm=counters");
    assert_eq!(server.put(&confirmed, &[], "{}").await.status, 200);
    // Switching from plain values to a CRDT also needs confirmation, because they are not valid
    // CRDT states.
    server.write("/v1/tables/raw/items/k", "x").await;
    let reply = server.put("/v1/tables/raw", &[], counts).await;
    reply.problem(409, "needs_confirm");
}

#[tokio::test]
async fn changes_that_may_surprise_come_with_a_warning() {
    let server = serve_world(World::of(&["a", "b", "c"]).await, Guard::default()).await;
    let warnings = |reply: &Reply| reply.json()["warnings"].as_array().cloned().unwrap_or_default();
    let patch =
        async |body: &'static str| server.send(Method::PATCH, "/v1/tables/raw", &[], body).await;
    let one = patch(r#"{"n": 2, "r": 2}"#).await;
    // The table is empty, so there is no warning about rebalancing.
    assert_eq!(warnings(&one).len(), 1, "{one:?}");
    let text = warnings(&one)[0].to_string();
    assert!(text.contains("while a node restarts"), "{text}");
    server.write("/v1/tables/raw/items/k", "x").await;
    let two = patch(r#"{"n": 3}"#).await;
    let text = warnings(&two)[0].to_string();
    assert!(text.contains("n goes from 2 to 3") && text.contains("reads may miss"), "{text}");
    let many = server.put("/v1/tables/t", &[], r#"{"n": 9, "r": 1}"#).await;
    let text = json!(warnings(&many)).to_string();
    assert!(text.contains("w needs 5 nodes and there is 3: writes are refused"), "{text}");
    assert!(!text.contains("reads are refused"), "{text}");
    let whole = server.put("/v1/tables/t", &[], r#"{"n": 3}"#).await;
    let text = json!(warnings(&whole)).to_string();
    assert!(text.contains("back to their defaults: r;"), "{text}");
}

#[tokio::test]
async fn modules_are_uploaded_shown_and_rolled_back() {
    let server = serve().await;
    let path = "/v1/reconcilers/mine";
    let wasm = [("content-type", "application/wasm")];
    let reply = server.put(path, &wasm, "\0asm one").await;
    assert_eq!(reply.status, 201, "{reply:?}");
    let first = Digest::of(b"\0asm one").to_string();
    assert_eq!(
        reply.json(),
        json!({
            "name": "mine", "digest": first, "size_bytes": 8, "kind": "reconciler",
            "laws": {"verdict": "no counterexample", "cases": 100, "text": "no counterexample in 100 cases"},
        })
    );
    assert_eq!(server.put(path, &[], "\0asm one").await.status, 200);
    let untold = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(server.put(path, &untold, "\0asm two").await.status, 201);
    server.put("/v1/tables/t", &[], r#"{"reconciler": "mine"}"#).await;

    let shown = server.get(path).await.json();
    assert_eq!(shown["name"], "mine");
    assert_eq!(shown["digest"], Digest::of(b"\0asm two").to_string());
    assert_eq!(shown["tables"], json!(["t"]));
    assert_eq!(shown["versions"].as_array().unwrap().len(), 2);
    assert_eq!((&shown["folds"], &shown["failures"]), (&json!(9), &json!(3)));
    let list = server.get("/v1/reconcilers").await.json();
    assert_eq!(list["reconcilers"][1], shown);

    let accept = [("accept", "application/wasm")];
    let bytes = server.get_with(path, &accept).await;
    assert_eq!(bytes.body, "\0asm two");
    assert_eq!(bytes.header("content-type"), "application/wasm");
    let reply = server.get_with(path, &[("accept", "text/html")]).await;
    reply.problem(406, "not_acceptable");
    // The node has learned of the module through gossip but has not downloaded it yet.
    let reply = server.get_with("/v1/reconcilers/sum", &accept).await;
    reply.problem(503, "not_ready");

    let rollback = format!("{path}/rollback");
    let reply = server.post(&rollback, json!({"digest": first}).to_string()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
    assert_eq!(reply.json()["digest"], first);
    assert_eq!(server.get_with(path, &accept).await.body, "\0asm one");
    let unknown = json!({"digest": Digest::of(b"?").to_string()}).to_string();
    let reply = server.post(&rollback, unknown.clone()).await;
    reply.problem(404, "no_such_reconciler");
    let reply = server.post("/v1/reconcilers/none/rollback", unknown).await;
    reply.problem(404, "no_such_reconciler");
    // A rollback without a digest restores the previous module version, so a second rollback undoes
    // the first.
    let second = Digest::of(b"\0asm two").to_string();
    for (from, to) in [(&first, &second), (&second, &first)] {
        server.world.clock.advance_ms(1);
        let told = server.post(&rollback, "{}").await.json();
        let expected = json!({"from": from, "to": to, "changed": true});
        assert_eq!(told["rolled_back"], expected);
    }
    let shown = server.get(path).await.json();
    let history = shown["history"].as_array().unwrap();
    assert_eq!(history.len(), 5);
    assert_eq!(history[0]["deed"], "uploaded");
    assert_eq!(history[4]["deed"], "rolled back");
    assert_eq!(history[4]["digest"], first);
    assert_eq!(shown["previous"], second);
    let version = &shown["versions"][1];
    assert_eq!((&version["current"], &version["pinned_by"]), (&json!(false), &json!([])));
    for body in [r#"{"digest": "x"}"#, r#"{"digest": 3}"#] {
        server.post(&rollback, body).await.problem(400, "bad_request");
    }
    let extra = json!({"digest": first, "now": true}).to_string();
    server.post(&rollback, extra).await.problem(400, "bad_request");
    server.get("/v1/reconcilers/none").await.problem(404, "no_such_reconciler");

    let detail = server.delete(path, &[]).await.problem(400, "bad_request");
    assert!(detail.contains("confirm=mine"), "{detail}");
    let confirmed = format!("{path}?confirm=mine");
    let reply = server.delete(&confirmed, &[]).await;
    assert_eq!(reply.json()["tables"], json!(["t"]));
    let detail = reply.problem(409, "reconciler_in_use");
    assert!(detail.contains("the table t"), "{detail}");
    server.delete("/v1/tables/t?confirm=t", &[]).await;
    assert_eq!(server.delete(&confirmed, &[]).await.status, 204);
    server.get(path).await.problem(404, "no_such_reconciler");
    let reply = server.delete(&confirmed, &[]).await;
    reply.problem(404, "no_such_reconciler");
}

#[tokio::test]
async fn modules_are_refused_with_the_reason() {
    let server = serve().await;
    let path = "/v1/reconcilers/mine";
    server.put(path, &[], "not wasm").await.problem(422, "invalid_module");
    server.put(path, &[], "").await.problem(422, "invalid_module");
    for name in ["none", "a%20b"] {
        let reply = server.put(&format!("/v1/reconcilers/{name}"), &[], "\0asm").await;
        reply.problem(422, "invalid_module");
    }
    let reply = server.put(path, &[("content-type", "application/json")], "\0asm").await;
    reply.problem(415, "unsupported_media_type");
    let reply = server.put(path, &[], "\0asm unlawful").await;
    reply.problem(422, "law_violated");
    assert_eq!(reply.json()["counterexample"]["law"], "order-free");
    let reply = server.put(&format!("{path}?accept=anything"), &[], "\0asm").await;
    reply.problem(400, "bad_request");
    let reply = server.put(path, &[], vec![0; (8 << 20) + 1]).await;
    reply.problem(413, "too_large");
    server.get(path).await.problem(404, "no_such_reconciler");

    let reply = server.put(&format!("{path}?accept=unlawful"), &[], "\0asm unlawful").await;
    assert_eq!(reply.status, 201);
    assert_eq!(reply.json()["laws"]["verdict"], "unlawful");
    assert_eq!(server.get(path).await.json()["laws"]["law"], "order-free");
}

#[tokio::test]
async fn the_cluster_and_the_ring_are_shown() {
    let server = serve_world(World::of(&["a", "b"]).await, Guard::default()).await;
    let cluster = server.get("/v1/cluster").await.json();
    let member = json!({
        "node": "b", "address": "b:8101", "release": "0.3", "status": "up", "up": true,
        "zone": "zone of b", "weight": 1.0, "partitions": 256, "hints": 0, "clock_offset_us": 0,
        "access": "off", "secrets": [],
    });
    assert_eq!(cluster["members"][1], member);
    let keys: Vec<_> = cluster.as_object().unwrap().keys().collect();
    assert_eq!(
        keys,
        [
            "cluster",
            "layout_read",
            "layout_version",
            "members",
            "node",
            "partitions",
            "strays",
            "transfers",
            "under_replicated"
        ]
    );
    for (method, away) in [(Method::POST, true), (Method::DELETE, false)] {
        let answer = server.send(method, "/v1/cluster/drain", &[], "").await;
        assert_eq!(answer.status, 200);
        assert_eq!(server.world.nodes[0].sends_away(), away);
    }
    let whole = server.get("/v1/cluster/ring").await.json();
    let mut owners = whole["owners"][0].as_array().unwrap().clone();
    owners.sort_by_key(Value::as_u64);
    assert_eq!(owners, [0, 1]);
    let nodes = whole["nodes"].as_array().unwrap();
    assert!(nodes.contains(&json!({"node": "b", "address": "b:8101"})));
    // The ring position equals the output of `printf 'raw\0alice' | md5sum`.
    let ring = server.get("/v1/cluster/ring/raw/%61lice").await.json();
    let position = crate::protocol::id::Position::of("raw", b"alice");
    assert_eq!(ring["position"], position.to_string());
    assert_eq!(ring["partition"], position.partition(256).0);
    let place = json!({"node": "a", "address": "a:8101", "up": true, "primary": true});
    let places = ring["preference_list"].as_array().unwrap();
    assert!(places.len() == 2 && places.contains(&place), "{places:?}");
    server.get("/v1/cluster/ring/none/k").await.problem(404, "no_such_table");
    server.get("/v1/cluster/ring/raw/").await.problem(400, "bad_request");
}

#[tokio::test]
async fn operators_see_how_a_node_is() {
    let server = serve().await;
    assert_eq!(server.get("/healthz").await.body, "ok\n");
    assert_eq!(server.get("/readyz").await.status, 200);
    let reply = server.post("/healthz", "").await;
    reply.problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD");
    server.get("/metrics?name=x").await.problem(400, "bad_request");

    server.write("/v1/tables/raw/items/k", "x").await;
    server.get("/v1/tables/raw/items/k").await;
    server.world.nodes[0].drain();
    // A node that is not ready may have a stale catalog. It returns 503, because a client would
    // treat 404 as authoritative.
    let unknown = server.get("/v1/tables/unheard/items/k").await;
    unknown.problem(503, "not_ready");
    let detail = server.get("/readyz").await.problem(503, "not_ready");
    assert!(detail.contains("shutting down"));
    assert_eq!(server.get("/healthz").await.status, 200);
    let head = server.send(Method::HEAD, "/readyz", &[], "").await;
    assert_eq!((head.status.as_u16(), head.body.len()), (503, 0));
    let metrics = server.get("/metrics").await;
    assert!(metrics.header("content-type").starts_with("application/openmetrics-text"));
    let text = String::from_utf8(metrics.body.to_vec()).unwrap();
    for line in [
        r#"kinfold_requests_total{kind="put",status="204",code=""} 1"#,
        r#"kinfold_requests_total{kind="health",status="503",code="not_ready"} 2"#,
        r#"kinfold_read_siblings_count 1"#,
        "kinfold_requests_in_flight 1",
    ] {
        assert!(text.lines().any(|shown| shown == line), "{line}\n{text}");
    }
    let plain = server.get_with("/metrics", &[("accept", "text/plain")]).await;
    assert!(plain.header("content-type").starts_with("text/plain; version=0.0.4"));
    let text = String::from_utf8(plain.body.to_vec()).unwrap();
    assert!(text.contains("# TYPE kinfold_requests_total counter\n"), "{text}");
    let openapi = server.get("/openapi.json").await.json();
    assert_eq!(openapi["openapi"], "3.1.0");
}

#[tokio::test]
async fn peers_are_handed_over() {
    let server = serve().await;
    let reply = server.get("/internal/v1/peer").await;
    assert_eq!(reply.body, "peer");
    let upgrade = [("connection", "upgrade"), ("upgrade", "kinfold-peer/1")];
    let reply = server.get_with("/internal/v1/peer", &upgrade).await;
    assert_eq!(reply.status, 101);
    assert_eq!(reply.header("upgrade"), "kinfold-peer/1");
}

#[tokio::test]
async fn members_leave_and_are_removed_or_it_is_said_why_not() {
    let world = World::of(&["a", "b", "c"]).await;
    let server = serve_world(world, Guard::default()).await;
    let remove = |name: &str| {
        let path = format!("/v1/cluster/members/{name}");
        let server = &server;
        async move { server.delete(&path, &[]).await }
    };
    let detail = remove("b").await.problem(409, "member_is_up");
    assert!(detail.contains("kinfold cluster leave"), "{detail}");
    for unknown in ["nobody", "%FF", "a%20b"] {
        remove(unknown).await.problem(404, "no_such_member");
    }
    let reply = server.get("/v1/cluster/members/c").await;
    reply.problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "DELETE");
    let reply = server.get("/v1/cluster/members").await;
    reply.problem(404, "no_such_path");

    let reply = server.get("/v1/cluster/leave").await;
    reply.problem(405, "method_not_allowed");
    let reply = server.post("/v1/cluster/leave?now=true", "").await;
    reply.problem(400, "bad_request");
    let reply = server.post("/v1/cluster/leave", "").await;
    assert_eq!(reply.status, 202);
    let told = reply.json();
    assert_eq!((&told["node"], &told["status"]), (&json!("a"), &json!("leaving")));
    let warnings = told["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "quorums can be met: {told}");
    let warning = warnings[0].to_string();
    assert!(warning.contains("2 nodes stay") && warning.contains("counters, few"), "{warning}");

    let alone = serve().await;
    let reply = alone.post("/v1/cluster/leave", "").await;
    let detail = reply.problem(409, "last_member");
    assert!(detail.contains("let another node join"), "{detail}");
}

#[tokio::test]
async fn a_member_that_is_down_can_be_removed() {
    let server = serve_world(World::of(&["a", "b"]).await, Guard::default()).await;
    server.world.cut(true);
    let is_alone = |node: &Node| node.cluster_view().members.iter().any(|other| !other.up);
    server.world.pass_until(is_alone).await;
    let reply = server.delete("/v1/cluster/members/b", &[]).await;
    assert_eq!(reply.status, 202, "{reply:?}");
    assert_eq!(reply.json(), json!({"node": "b", "status": "removed"}));
}
