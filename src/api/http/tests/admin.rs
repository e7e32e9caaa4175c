//! Tests of the admin endpoints for tables, reconcilers and the cluster.

use hyper::Method;
use kinfold_cluster::catalog::{Digest, QuorumSize, TableDefinition};
use kinfold_node::Node;
use serde_json::json;

use super::*;

#[tokio::test]
async fn protected_table_is_deleted_only_after_protection_is_disabled() {
    let (server, path) = (serve().await, "/v1/tables/kept");
    for (consistency, disabled) in [("eventual", json!(false)), ("strict", json!(null))] {
        let protected = json!({"consistency": consistency, "deletion_protection": true});
        assert_eq!(server.put(path, &[], protected.to_string()).await.status, 201);
        // A PUT that omits the setting keeps it.
        let redefined =
            server.put(path, &[], json!({"consistency": consistency}).to_string()).await;
        assert_eq!(redefined.json()["deletion_protection"], true);
        let confirmed_path = format!("{path}?confirm=kept");
        server.delete(&confirmed_path, &[]).await.assert_problem(409, "deletion_protected");
        let patch = json!({"deletion_protection": disabled}).to_string();
        assert_eq!(server.send(Method::PATCH, path, &[], patch).await.status, 200);
        assert_eq!(server.delete(&confirmed_path, &[]).await.status, 204);
    }
}

#[tokio::test]
async fn read_only_table_rejects_every_kind_of_write() {
    let server = serve().await;
    for table in ["eventual", "strict"] {
        let (path, definition) =
            (format!("/v1/tables/{table}"), json!({"consistency": table, "n": 1}));
        assert_eq!(server.put(&path, &[], definition.to_string()).await.status, 201);
        let item = format!("{path}/items/a");
        server.put_text(&item, "one").await;
        let change = server.send(Method::PATCH, &path, &[], r#"{"read_only":true}"#).await;
        assert_eq!(change.json()["unconfirmed"], json!([]));
        // A PUT that omits the setting keeps it.
        assert_eq!(server.put(&path, &[], definition.to_string()).await.status, 200);

        server.put(&item, &[], "two").await.assert_problem(409, "read_only");
        server.delete(&item, &[]).await.assert_problem(409, "read_only");
        server.post(&format!("{item}/operations"), "{}").await.assert_problem(409, "read_only");
        let put =
            json!({"requests": [{"put": {"table": table, "partition_key": "a", "value": 1}}]});
        server.post("/v1/batch", put.to_string()).await.assert_problem(409, "read_only");
        if table == "strict" {
            server.post("/v1/transaction", put.to_string()).await.assert_problem(409, "read_only");
        }
        assert_eq!(&*server.get(&item).await.body, b"one");

        server.send(Method::PATCH, &path, &[], r#"{"read_only":false}"#).await;
        server.put_text(&item, "two").await;
    }
}

#[tokio::test]
async fn json_schema_is_checked_against_stored_items() {
    let server = serve().await;
    for consistency in ["eventual", "strict"] {
        let path = format!("/v1/tables/{consistency}");
        let patch = async |query: &str, settings: Value| {
            server.send(Method::PATCH, &format!("{path}{query}"), &[], settings.to_string()).await
        };
        let definition = json!({"consistency": consistency, "n": 1});
        assert_eq!(server.put(&path, &[], definition.to_string()).await.status, 201);
        for (key, value) in [("number", "1"), ("list", "[]")] {
            assert_eq!(server.put(&format!("{path}/items/{key}"), &[], value).await.status, 204);
        }
        let schema_of_size =
            |bytes: usize| json!({"json_schema": {"title": "x".repeat(bytes - 12)}});
        for settings in [
            json!({"json_schema": {"type": "int"}}),
            json!({"json_schema": {"$ref": "other.json"}}),
            schema_of_size((64 << 10) + 1),
            json!({"validator": "missing"}),
            json!({"validator": "lines"}),
        ] {
            patch("", settings).await.assert_problem(422, "invalid_table");
        }
        assert_eq!(patch("", schema_of_size(64 << 10)).await.status, 200);
        let wrapped = patch("", json!({"json_schema": {"$jsonSchema": {"required": ["a"]}}})).await;
        assert!(wrapped.json()["warnings"].to_string().contains("enforces nothing"));

        let numbers = json!({"json_schema": {"type": "number"}});
        let rejection = patch("", numbers.clone()).await;
        assert!(rejection.assert_problem(409, "needs_confirm").starts_with("1 of 2 sampled"));
        assert_eq!(rejection.json()["invalid_items"][0]["name"], "list");
        assert_eq!(patch(&format!("?confirm={consistency}"), numbers).await.status, 200);
        // An unchanged or removed schema needs no confirmation.
        assert_eq!(server.put(&path, &[], server.get(&path).await.body).await.status, 200);
        assert_eq!(patch("", json!({"json_schema": null})).await.status, 200);
        assert_eq!(server.get(&path).await.json().get("json_schema"), None);
    }
}

#[tokio::test]
async fn tables_are_created_updated_listed_and_dropped() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    let path = "/v1/tables/carts";
    let body = r#"{"n": 3, "r": 2, "w": "all", "reconciler": "lines", "max_value_bytes": "1MiB", "quorum": "strict"}"#;
    let reply = server.put(path, &[("content-type", "application/json")], body).await;
    reply.assert_status(201);
    let Value::Object(settings) = json!({
        "name": "carts", "n": 3, "r": 2, "w": "all", "reconciler": "lines",
        "max_value_bytes": 1 << 20, "max_siblings": 100, "max_actors": 20, "quorum": "strict",
        "sort_keys": false, "check_values": false,
    }) else {
        panic!("not an object")
    };
    // The response also includes all other settings, with their default values.
    let mut expected = TableDefinition::default().to_json();
    expected.extend(settings);
    let expected = Value::Object(expected);
    assert_eq!(reply.json(), expected);
    let get_response = server.get(path).await;
    let mut document = get_response.json();
    let folds_with = document["folds_with"].take();
    assert_eq!(folds_with["reconciler"], "lines");
    assert_eq!(folds_with["pinned"], false);
    document.as_object_mut().unwrap().remove("folds_with");
    assert_eq!(document, expected);
    let list = server.get("/v1/tables").await.json();
    let names: Vec<_> =
        list["tables"].as_array().unwrap().iter().map(|table| &table["name"]).collect();
    assert_eq!(names, ["carts", "counters", "few", "folded", "raw", "sorted"]);
    assert_eq!(list["tables"][0], expected);

    // A PUT of the definition that GET returned is a no-op.
    let definition_before = server.cluster.definition("carts");
    assert_eq!(server.put(path, &[], get_response.body).await.status, 200);
    assert_eq!(server.cluster.definition("carts"), definition_before);
    // Raising the replication factor `n` above the cluster size succeeds, with a warning that gives
    // the member count.
    let reply = server.send(Method::PATCH, path, &[], r#"{"n": 4, "r": 1}"#).await;
    assert_eq!(reply.status, 200);
    assert!(reply.json()["warnings"][0].as_str().unwrap().contains("3 members"));
    assert_eq!(server.get(path).await.json().get("warnings"), None);
    assert_eq!(server.cluster.definition("carts").unwrap().r, QuorumSize::Count(1));

    let detail = server.delete(path, &[]).await.assert_problem(400, "bad_request");
    assert!(detail.contains("confirm=carts"), "{detail}");
    let reply = server.delete(&format!("{path}?confirm=cart"), &[]).await;
    reply.assert_problem(400, "bad_request");
    let reply = server.delete(&format!("{path}?confirm=carts"), &[]).await;
    assert_eq!((reply.status.as_u16(), reply.body.len()), (204, 0));
    server.get(path).await.assert_problem(404, "no_such_table");
    let reply = server.delete(&format!("{path}?confirm=carts"), &[]).await;
    reply.assert_problem(404, "no_such_table");
}

#[tokio::test]
async fn invalid_table_definitions_are_rejected() {
    let server = serve().await;
    for (body, expected_text) in [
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
        let detail =
            server.put("/v1/tables/t", &[], body).await.assert_problem(422, "invalid_table");
        assert!(detail.contains(expected_text), "{body}: {detail}");
    }
    let foreign_digest = Digest::of(b"sum");
    let body = json!({"reconciler": "lines", "reconciler_digest": foreign_digest.to_string()});
    let reply = server.put("/v1/tables/t", &[], body.to_string()).await;
    reply.assert_problem(422, "invalid_table");
    for body in ["", "{", "[]", "3"] {
        server.put("/v1/tables/t", &[], body).await.assert_problem(400, "bad_request");
    }
    for name in ["a%20b", "%FF", "..%2f", &"x".repeat(129)] {
        let reply = server.put(&format!("/v1/tables/{name}"), &[], "{}").await;
        reply.assert_problem(422, "invalid_table");
    }
    let reply = server.put("/v1/tables/raw", &[], r#"{"sort_keys": true}"#).await;
    reply.assert_problem(422, "invalid_table");
    let reply = server.put("/v1/tables/t", &[("content-type", "text/html")], "{}").await;
    reply.assert_problem(415, "unsupported_media_type");
    let reply = server.put("/v1/tables/t", &[], vec![b' '; 530_000]).await;
    reply.assert_problem(413, "too_large");
    let reply = server.put("/v1/tables/t?force=true", &[], "{}").await;
    reply.assert_problem(400, "bad_request");
    let reply = server.post("/v1/tables/t", "{}").await;
    reply.assert_problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD, PUT, PATCH, DELETE");
    assert_eq!(server.cluster.definition("t"), None);
}

#[tokio::test]
async fn patch_changes_only_the_given_settings() {
    let server = serve().await;
    let patch =
        async |path: &str, body: &str| server.send(Method::PATCH, path, &[], body.to_owned()).await;
    let path = "/v1/tables/counters";
    let definition_before = server.cluster.definition("counters").unwrap();
    assert_eq!(patch(path, r#"{"n": 2}"#).await.status, 200);
    let definition_after = TableDefinition { n: 2, ..definition_before.clone() };
    assert_eq!(server.cluster.definition("counters"), Some(definition_after));
    // A PATCH with the body of a GET is a no-op, even if an editor added a byte order mark.
    let get_response = server.get(path).await.body;
    let body_with_bom = [&b"\xef\xbb\xbf"[..], &get_response].concat();
    server.send(Method::PATCH, path, &[], body_with_bom).await.assert_status(200);
    assert_eq!(patch(path, r#"{"n": null}"#).await.status, 200);
    assert_eq!(server.cluster.definition("counters"), Some(definition_before));
    let reply = patch(path, r#"{"replicas": null}"#).await;
    let detail = reply.assert_problem(422, "invalid_table");
    assert!(detail.starts_with("replicas"), "{detail}");
    let reply = patch("/v1/tables/none", "{}").await;
    reply.assert_problem(404, "no_such_table");
    let reply = patch("/v1/tables/sorted", r#"{"sort_keys": false}"#).await;
    reply.assert_problem(422, "invalid_table");
}

#[tokio::test]
async fn incompatible_reconciler_change_requires_confirmation() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    let path = "/v1/tables/counters";
    let confirm_path = format!("{path}?confirm=counters");
    server.put(&confirm_path, &[], "{}").await.assert_status(200);
    // The table is empty, so changing its reconciler needs no confirmation.
    let sum_definition = r#"{"reconciler": "sum"}"#;
    assert_eq!(server.put(path, &[], sum_definition).await.status, 200);
    let operations = format!("{path}/items/k/operations");
    assert_eq!(server.post(&operations, "1").await.status, 200);

    let definition_before = server.cluster.definition("counters");
    for body in [r#"{"w": 1}"#, r#"{"reconciler": "lines"}"#] {
        let detail = server.put(path, &[], body).await.assert_problem(409, "needs_confirm");
        assert!(detail.contains("?confirm=counters") && detail.contains("PATCH"), "{detail}");
        assert!(detail.contains("stored in the format of sum"), "{detail}");
        let reply = server.put(&format!("{path}?confirm=raw"), &[], body).await;
        reply.assert_problem(409, "needs_confirm");
    }
    assert_eq!(server.cluster.definition("counters"), definition_before);
    assert_eq!(server.get(&format!("{path}/items/k")).await.body, "1");
    let full_definition = r#"{"reconciler": "sum", "w": 1}"#;
    server.put(path, &[], full_definition).await.assert_status(200);
    assert_eq!(server.put(&confirm_path, &[], "{}").await.status, 200);
    // Switching a table from plain values to a CRDT needs confirmation, because the stored plain
    // values are not valid CRDT states.
    server.put_text("/v1/tables/raw/items/k", "x").await;
    let reply = server.send(Method::PATCH, "/v1/tables/raw", &[], sum_definition).await;
    reply.assert_problem(409, "needs_confirm");
}

#[tokio::test]
async fn risky_table_changes_return_warnings() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    // After a change of `n`, creating a table waits for gossip, which the manual clock stops.
    assert_eq!(server.put("/v1/tables/t", &[], "{}").await.status, 201);
    let warnings =
        |reply: &TestResponse| reply.json()["warnings"].as_array().cloned().unwrap_or_default();
    let patch =
        async |body: &'static str| server.send(Method::PATCH, "/v1/tables/raw", &[], body).await;
    let first = patch(r#"{"n": 2, "r": 2}"#).await;
    // The table is empty, so there is no warning about rebalancing.
    assert_eq!(warnings(&first).len(), 1, "{first:?}");
    let text = warnings(&first)[0].to_string();
    assert!(text.contains("while a node restarts"), "{text}");
    server.put_text("/v1/tables/raw/items/k", "x").await;
    let second = patch(r#"{"n": 3}"#).await;
    let text = warnings(&second)[0].to_string();
    assert!(text.contains("n goes from 2 to 3") && text.contains("keep all nodes up"), "{text}");
    assert!(warnings(&second)[1].to_string().contains("r = 2 and w = 1 with n = 3"), "{second:?}");
    let all = server.put("/v1/tables/t", &[], r#"{"n": 3, "r": 3}"#).await;
    let text = json!(warnings(&all)).to_string();
    assert!(text.contains("with r = 2 and w = 2, they succeed"), "{text}");
    let oversized = server.put("/v1/tables/t", &[], r#"{"n": 9, "r": 1}"#).await;
    let text = json!(warnings(&oversized)).to_string();
    assert!(text.contains("w needs 5 nodes, but the cluster has 3: writes are rejected"), "{text}");
    assert!(!text.contains("reads are rejected"), "{text}");
}

#[tokio::test]
async fn law_check_that_was_cut_short_is_remembered() {
    let server = serve().await;
    let path = "/v1/reconcilers/mine";
    for status in [201, 200] {
        let reply = server.put(path, &[("content-type", "application/wasm")], "\0asm slow").await;
        reply.assert_status(status);
        assert_eq!(reply.json()["laws"]["cut_short"], true);
        assert_eq!(server.get(path).await.json()["versions"][0]["laws"], reply.json()["laws"]);
    }
}

#[tokio::test]
async fn modules_are_uploaded_listed_and_rolled_back() {
    let server = serve().await;
    let path = "/v1/reconcilers/mine";
    let wasm_headers = [("content-type", "application/wasm")];
    let reply = server.put(path, &wasm_headers, "\0asm one").await;
    reply.assert_status(201);
    let first_digest = Digest::of(b"\0asm one").to_string();
    assert_eq!(
        reply.json(),
        json!({
            "name": "mine", "digest": first_digest, "size_bytes": 8, "kind": "reconciler",
            "laws": {"verdict": "no counterexample", "cases": 100, "text": "no counterexample in 100 cases"},
        })
    );
    assert_eq!(server.put(path, &[], "\0asm one").await.status, 200);
    let curl_default_type = [("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(server.put(path, &curl_default_type, "\0asm two").await.status, 201);
    server.put("/v1/tables/t", &[], r#"{"reconciler": "mine"}"#).await;

    let get_response = server.get(path).await.json();
    assert_eq!(get_response["name"], "mine");
    assert_eq!(get_response["digest"], Digest::of(b"\0asm two").to_string());
    assert_eq!(get_response["tables"], json!(["t"]));
    assert_eq!(get_response["versions"].as_array().unwrap().len(), 2);
    assert_eq!((&get_response["folds"], &get_response["failures"]), (&json!(9), &json!(3)));
    let list = server.get("/v1/reconcilers").await.json();
    assert_eq!(list["reconcilers"][1], get_response);

    let accept = [("accept", "application/wasm")];
    let bytes = server.get_with_headers(path, &accept).await;
    assert_eq!(bytes.body, "\0asm two");
    assert_eq!(bytes.header("content-type"), "application/wasm");
    let reply = server.get_with_headers(path, &[("accept", "text/html")]).await;
    reply.assert_problem(406, "not_acceptable");
    // Fetching the `sum` module returns 503: the node has learned of the module through gossip but
    // has not downloaded the binary yet.
    let reply = server.get_with_headers("/v1/reconcilers/sum", &accept).await;
    reply.assert_problem(503, "not_ready");

    let rollback_path = format!("{path}/rollback");
    let reply = server.post(&rollback_path, json!({"digest": first_digest}).to_string()).await;
    reply.assert_status(200);
    assert_eq!(reply.json()["digest"], first_digest);
    assert_eq!(server.get_with_headers(path, &accept).await.body, "\0asm one");
    let unknown_digest_body = json!({"digest": Digest::of(b"?").to_string()}).to_string();
    let reply = server.post(&rollback_path, unknown_digest_body.clone()).await;
    reply.assert_problem(404, "no_such_reconciler");
    let reply = server.post("/v1/reconcilers/none/rollback", unknown_digest_body).await;
    reply.assert_problem(404, "no_such_reconciler");
    // A rollback without a digest restores the previous module version, so a second rollback undoes
    // the first.
    let second_digest = Digest::of(b"\0asm two").to_string();
    for (from, to) in [(&first_digest, &second_digest), (&second_digest, &first_digest)] {
        server.cluster.clock.advance_ms(1);
        let response = server.post(&rollback_path, "{}").await.json();
        let expected = json!({"from": from, "to": to, "changed": true});
        assert_eq!(response["rolled_back"], expected);
    }
    let get_response = server.get(path).await.json();
    let history = get_response["history"].as_array().unwrap();
    assert_eq!(history.len(), 5);
    assert_eq!(history[0]["deed"], "uploaded");
    assert_eq!(history[4]["deed"], "rolled back");
    assert_eq!(history[4]["digest"], first_digest);
    assert_eq!(get_response["previous"], second_digest);
    let version = &get_response["versions"][1];
    assert_eq!((&version["current"], &version["pinned_by"]), (&json!(false), &json!([])));
    for body in [r#"{"digest": "x"}"#, r#"{"digest": 3}"#] {
        server.post(&rollback_path, body).await.assert_problem(400, "bad_request");
    }
    let extra_field_body = json!({"digest": first_digest, "now": true}).to_string();
    server.post(&rollback_path, extra_field_body).await.assert_problem(400, "bad_request");
    server.get("/v1/reconcilers/none").await.assert_problem(404, "no_such_reconciler");

    let detail = server.delete(path, &[]).await.assert_problem(400, "bad_request");
    assert!(detail.contains("confirm=mine"), "{detail}");
    let confirm_path = format!("{path}?confirm=mine");
    let reply = server.delete(&confirm_path, &[]).await;
    assert_eq!(reply.json()["tables"], json!(["t"]));
    let detail = reply.assert_problem(409, "reconciler_in_use");
    assert!(detail.contains("the table t"), "{detail}");
    server.delete("/v1/tables/t?confirm=t", &[]).await;
    assert_eq!(server.delete(&confirm_path, &[]).await.status, 204);
    server.get(path).await.assert_problem(404, "no_such_reconciler");
    let reply = server.delete(&confirm_path, &[]).await;
    reply.assert_problem(404, "no_such_reconciler");
}

#[tokio::test]
async fn invalid_modules_are_rejected_with_reason() {
    let server = serve().await;
    let path = "/v1/reconcilers/mine";
    server.put(path, &[], "not wasm").await.assert_problem(422, "invalid_module");
    server.put(path, &[], "").await.assert_problem(422, "invalid_module");
    for name in ["none", "a%20b"] {
        let reply = server.put(&format!("/v1/reconcilers/{name}"), &[], "\0asm").await;
        reply.assert_problem(422, "invalid_module");
    }
    let reply = server.put(path, &[("content-type", "application/json")], "\0asm").await;
    reply.assert_problem(415, "unsupported_media_type");
    let reply = server.put(path, &[], "\0asm unlawful").await;
    reply.assert_problem(422, "law_violated");
    assert_eq!(reply.json()["counterexample"]["law"], "order-free");
    let reply = server.put(&format!("{path}?accept=anything"), &[], "\0asm").await;
    reply.assert_problem(400, "bad_request");
    let reply = server.put(path, &[], vec![0; (32 << 20) + 1]).await;
    reply.assert_problem(413, "too_large");
    assert!(reply.json()["detail"].to_string().contains("import fewer libraries"));
    server.get(path).await.assert_problem(404, "no_such_reconciler");

    let reply = server.put(&format!("{path}?accept=unlawful"), &[], "\0asm unlawful").await;
    assert_eq!(reply.status, 201);
    assert_eq!(reply.json()["laws"]["verdict"], "unlawful");
    assert_eq!(server.get(path).await.json()["laws"]["law"], "order-free");
}

#[tokio::test]
async fn cluster_status_and_ring_are_reported() {
    let server = serve_nodes(&["a", "b"]).await;
    let cluster = server.get("/v1/cluster").await.json();
    let member = json!({
        "node": "b", "address": "b:8101", "release": "0.9", "status": "up", "up": true,
        "zone": "zone of b", "weight": 1.0, "partitions": 256, "hints": 0, "clock_offset_us": 0,
        "access": "off", "secrets": [], "disk": "fine",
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
            "oldest_release",
            "partitions",
            "strays",
            "transfers",
            "under_replicated"
        ]
    );
    for (method, is_draining) in [(Method::POST, true), (Method::DELETE, false)] {
        server.send(method, "/v1/cluster/drain", &[], "").await.assert_status(200);
        assert_eq!(server.cluster.nodes[0].readiness.is_diverting_clients(), is_draining);
    }
    let full_ring = server.get("/v1/cluster/ring").await.json();
    let mut primaries = full_ring["owners"][0].as_array().unwrap().clone();
    primaries.sort_by_key(Value::as_u64);
    assert_eq!(primaries, [0, 1]);
    let nodes = full_ring["nodes"].as_array().unwrap();
    assert!(nodes.contains(&json!({"node": "b", "address": "b:8101"})));
    // The ring position equals the output of `printf 'raw\0alice' | md5sum`.
    let ring = server.get("/v1/cluster/ring/raw/%61lice").await.json();
    let position = kinfold_causality::id::RingPosition::from_key("raw", b"alice");
    assert_eq!(ring["position"], position.to_string());
    assert_eq!(ring["partition"], position.partition(256).0);
    let entry = json!({"node": "a", "address": "a:8101", "up": true, "primary": true});
    let preference_list = ring["preference_list"].as_array().unwrap();
    assert!(preference_list.len() == 2 && preference_list.contains(&entry), "{preference_list:?}");
    server.get("/v1/cluster/ring/none/k").await.assert_problem(404, "no_such_table");
    server.get("/v1/cluster/ring/raw/").await.assert_problem(400, "bad_request");
}

#[tokio::test]
async fn health_readiness_and_metrics_reflect_node_state() {
    let server = serve().await;
    assert_eq!(server.get("/healthz").await.body, "ok\n");
    assert_eq!(server.get("/readyz").await.status, 200);
    let reply = server.post("/healthz", "").await;
    reply.assert_problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "GET, HEAD");
    server.get("/metrics?name=x").await.assert_problem(400, "bad_request");

    server.put_text("/v1/tables/raw/items/k", "x").await;
    server.get("/v1/tables/raw/items/k").await;
    server.cluster.nodes[0].begin_shutdown();
    // A node that is not ready returns 503 for an unknown table: the node's catalog may be stale,
    // and a client would treat 404 as authoritative.
    let unknown = server.get("/v1/tables/unheard/items/k").await;
    unknown.assert_problem(503, "not_ready");
    let detail = server.get("/readyz").await.assert_problem(503, "not_ready");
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
        assert!(text.lines().any(|actual| actual == line), "{line}\n{text}");
    }
    let plain = server.get_with_headers("/metrics", &[("accept", "text/plain")]).await;
    assert!(plain.header("content-type").starts_with("text/plain; version=0.0.4"));
    let text = String::from_utf8(plain.body.to_vec()).unwrap();
    assert!(text.contains("# TYPE kinfold_requests_total counter\n"), "{text}");
    let openapi = server.get("/openapi.json").await.json();
    assert_eq!(openapi["openapi"], "3.1.0");
}

#[tokio::test]
async fn peer_connections_are_passed_to_transport() {
    let server = serve().await;
    let reply = server.get("/internal/v1/peer").await;
    assert_eq!(reply.body, "peer");
    let upgrade = [("connection", "upgrade"), ("upgrade", "kinfold-peer/1")];
    let reply = server.get_with_headers("/internal/v1/peer", &upgrade).await;
    assert_eq!(reply.status, 101);
    assert_eq!(reply.header("upgrade"), "kinfold-peer/1");
}

#[tokio::test]
async fn leave_and_remove_succeed_or_report_reason() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    let remove = |name: &str| {
        let path = format!("/v1/cluster/members/{name}");
        let server = &server;
        async move { server.delete(&path, &[]).await }
    };
    let detail = remove("b").await.assert_problem(409, "member_is_up");
    assert!(detail.contains("kinfold cluster leave"), "{detail}");
    for unknown in ["nobody", "%FF", "a%20b"] {
        remove(unknown).await.assert_problem(404, "no_such_member");
    }
    let reply = server.get("/v1/cluster/members/c").await;
    reply.assert_problem(405, "method_not_allowed");
    assert_eq!(reply.header("allow"), "DELETE");
    let reply = server.get("/v1/cluster/members").await;
    reply.assert_problem(404, "no_such_path");

    let reply = server.get("/v1/cluster/leave").await;
    reply.assert_problem(405, "method_not_allowed");
    let reply = server.post("/v1/cluster/leave?now=true", "").await;
    reply.assert_problem(400, "bad_request");
    let reply = server.post("/v1/cluster/leave", "").await;
    assert_eq!(reply.status, 202);
    let response = reply.json();
    assert_eq!((&response["node"], &response["status"]), (&json!("a"), &json!("leaving")));
    let warnings = response["warnings"].as_array().unwrap();
    assert_eq!(warnings.len(), 1, "quorums can be met: {response}");
    let warning = warnings[0].to_string();
    assert!(warning.contains("2 nodes remain") && warning.contains("counters, few"), "{warning}");

    let single_node = serve().await;
    let reply = single_node.post("/v1/cluster/leave", "").await;
    let detail = reply.assert_problem(409, "last_member");
    assert!(detail.contains("let another node join"), "{detail}");
}

#[tokio::test]
async fn cancelling_a_leave_on_another_node_names_the_right_one() {
    let server = serve_nodes(&["a", "b", "c"]).await;
    server.delete("/v1/cluster/leave", &[]).await.assert_status(200);
    server.cluster.nodes[1].members.leave().await.expect("b may leave");
    let sees_leave =
        |node: &Node| node.cluster.view().members.iter().any(|other| other.status == "leaving");
    server.cluster.advance_until(sees_leave).await;
    let detail = server.delete("/v1/cluster/leave", &[]).await.assert_problem(400, "bad_request");
    assert!(detail.contains("but b is") && detail.contains("--cancel --endpoint"), "{detail}");
}

#[tokio::test]
async fn down_member_can_be_removed() {
    let server = serve_nodes(&["a", "b"]).await;
    server.cluster.set_partitioned(true);
    let sees_member_down =
        |node: &Node| node.cluster.view().members.iter().any(|other| !other.is_up);
    server.cluster.advance_until(sees_member_down).await;
    let reply = server.delete("/v1/cluster/members/b", &[]).await;
    reply.assert_status(202);
    assert_eq!(reply.json(), json!({"node": "b", "status": "removed"}));
}
