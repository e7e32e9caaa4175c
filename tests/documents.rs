//! Tests tables of JSON documents together with their neighbours. The merge itself is tested in
//! `reconcilers/built-in/json`.

use kinfold_client::http::Method;
use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Reply, Request, ResponseExt, SharedCluster,
    concurrently, item_url, wait_for_response,
};

const TABLE_CONFIG: &str = r#"
[tables.players]
reconciler = "json"
changes = "1h"
json_schema = { properties = { age = { type = "integer" } } }

[tables.players.reconciler_options.fields]
"/coins" = "sum"
"/status" = { order = ["placed", "paid"] }

[tables.orders]
reconciler = "json"
reconciler_options = { on_delete = "delete-wins" }

[tables.sessions]
reconciler = "json"
reconciler_options = { on_delete = "delete-wins" }
fold_above = 4

[tables.users]
reconciler = "json"
consistency = "strict"
indexes = { by_city = "/city" }
reconciler_options = { fields = { "/status" = { order = ["placed", "paid"] } } }

[tables.plain]
"#;
const MERGE_PATCH: &str = "application/merge-patch+json";
const JSON_PATCH: &str = "application/json-patch+json";

fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

fn patch(path: &str, media_type: &str, body: Value) -> Request {
    with_header(
        Request::new(Method::PATCH, path).body(body.to_string()),
        "content-type",
        media_type,
    )
}

fn put(path: &str, document: Value) -> Request {
    Request::put(path, document.to_string())
}

fn after(read: &Reply, request: Request) -> Request {
    with_header(request, "kinfold-context", &read.context_token())
}

fn read(cluster: &Cluster, path: &str) -> Reply {
    cluster.client(0).get(path).assert_status(200)
}

fn body(reply: &Reply) -> Value {
    reply.json().expect("JSON")
}

#[test]
fn concurrent_saves_merge_by_field_and_show_their_conflicts() {
    let (cluster, path) = (shared_cluster(), item_url("players", "ada"));
    let send = |node: usize, request| cluster.client(node).send(request);
    send(0, Request::put(&path, "\u{feff}{\"coins\":10,\"name\":\"A\",\"old\":1}"))
        .assert_status(204);
    let start = read(&cluster, &path);
    assert_eq!(start.header("kinfold-conflicts"), None);
    let save = |node: usize, read: &Reply, document: Value| {
        let request = with_header(put(&path, document), "idempotency-key", &node.to_string());
        send(node, after(read, request)).assert_status(204)
    };
    let own = save(1, &start, json!({"coins": 15, "name": "Ada"}));
    save(2, &start, json!({"coins": 7, "name": "Anne", "old": 1, "age": 36}));
    save(0, &own, json!({"coins": 16, "name": "Ada"}));

    let merged = read(&cluster, &path);
    assert_eq!(body(&merged), json!({"age": 36, "coins": 13, "name": "Anne"}));
    assert_eq!(merged.header("kinfold-conflicts"), Some("1"));
    let conflicts = read(&cluster, &format!("{path}?view=conflicts"));
    assert_eq!(body(&conflicts), json!([{"path": "/name", "values": ["Anne", "Ada"]}]));
    let scan = body(&read(&cluster, "/v1/tables/players/items"));
    assert!(scan["items"].as_array().unwrap().iter().any(|item| item["conflicts"] == 1), "{scan}");

    let resolved = send(1, after(&conflicts, patch(&path, MERGE_PATCH, json!({"name": "Anne"}))))
        .assert_status(200);
    assert_eq!((body(&resolved), resolved.header("kinfold-conflicts")), (body(&merged), None));
}

#[test]
fn simultaneous_retries_add_to_a_sum_once() {
    let (cluster, path) = (shared_cluster(), item_url("players", "retried"));
    cluster.client(0).send(put(&path, json!({"coins": 0}))).assert_status(204);
    let start = read(&cluster, &path);
    for round in 0..10 {
        concurrently(0..3, |node| {
            let request = after(&start, patch(&path, MERGE_PATCH, json!({"coins": 1})));
            let request = with_header(request, "idempotency-key", &format!("round-{round}"));
            wait_for_response(200, || cluster.client(node).send(request.clone()));
        });
    }
    assert_eq!(body(&read(&cluster, &path)), json!({"coins": 10}));
}

#[test]
fn bad_writes_change_nothing_in_either_table_type() {
    let cluster = shared_cluster();
    for table in ["players", "users"] {
        let (client, path) = (cluster.client(1), item_url(table, "careful"));
        client.send(put(&path, json!({"a": 1}))).assert_status(204);
        let partly_valid =
            json!([{"op": "remove", "path": "/a"}, {"op": "replace", "path": "/b", "value": 1}]);
        for (request, status, code, place) in [
            (Request::put(&path, "{\"a\":2,}"), 400, "bad_operation", "byte 7"),
            (Request::put(&path, "{\"a\":2,\"a\":3}"), 400, "bad_operation", "\"a\""),
            (Request::put(&path, "[".repeat(100_000)), 400, "bad_operation", "deep"),
            (patch(&path, JSON_PATCH, json!({"a": 2})), 400, "bad_operation", "an array"),
            (patch(&path, JSON_PATCH, partly_valid), 409, "operation_refused", "operation 1"),
            (patch(&path, MERGE_PATCH, json!({"status": "lost"})), 422, "value_refused", "/status"),
            (patch(&path, "text/plain", json!({})), 415, "unsupported_media_type", MERGE_PATCH),
        ] {
            let detail = client.send(request).assert_error(status, code);
            assert!(detail.contains(place), "{table}: {detail}");
        }
        assert_eq!(read(&cluster, &path).text(), r#"{"a":1}"#);
    }
    let client = cluster.client(0);
    client
        .send(patch(&item_url("players", "careful"), MERGE_PATCH, json!({"age": "old"})))
        .assert_error(422, "value_refused");
    let detail = client
        .send(patch(&item_url("plain", "k"), MERGE_PATCH, json!({})))
        .assert_error(405, "method_not_allowed");
    assert!(detail.contains("--reconciler json"), "{detail}");
}

#[test]
fn version_that_is_too_old_may_patch_only_unchanged_fields() {
    let (cluster, path) = (shared_cluster(), item_url("orders", "old"));
    let send = |request| cluster.client(0).send(request);
    send(put(&path, json!({"a": 0, "b": 0}))).assert_status(204);
    // The history would have to keep the name of the removed field.
    send(patch(&path, MERGE_PATCH, json!({"a": {"x".repeat(600_000): 0}}))).assert_status(200);
    let start = read(&cluster, &path);
    send(patch(&path, MERGE_PATCH, json!({"a": 1}))).assert_status(200);
    send(after(&start, put(&path, body(&start)))).assert_error(409, "version_too_old");
    send(after(&start, patch(&path, MERGE_PATCH, json!({"a": 2}))))
        .assert_error(409, "version_too_old");
    let patched = send(after(&start, patch(&path, MERGE_PATCH, json!({"b": 1}))));
    assert_eq!(body(&patched.assert_status(200)), json!({"a": 1, "b": 1}));
}

#[test]
fn edit_brings_a_deleted_document_back_unless_deletes_win() {
    let cluster = shared_cluster();
    let send = |node: usize, request| cluster.client(node).send(request);
    let [kept, gone] = ["players", "orders"].map(|table| item_url(table, "deleted"));
    let [kept_read, gone_read] = [&kept, &gone].map(|path| {
        send(0, put(path, json!({"a": 1}))).assert_status(204);
        let start = read(&cluster, path);
        send(1, after(&start, Request::delete(path))).assert_status(204);
        start
    });
    send(2, after(&kept_read, put(&kept, json!({"a": 1, "b": 1})))).assert_status(204);
    assert_eq!(body(&read(&cluster, &kept)), json!({"a": 1, "b": 1}));

    let stale_put =
        || send(2, after(&gone_read, put(&gone, json!({"a": 2})))).assert_error(404, "not_found");
    stale_put();
    send(0, patch(&gone, MERGE_PATCH, json!({"a": 2}))).assert_error(404, "not_found");
    let absent = cluster.client(0).get(&gone).assert_status(404);
    let created = send(1, after(&absent, put(&gone, json!({"b": 1})))).assert_status(204);
    send(0, patch(&gone, MERGE_PATCH, json!({"c": 1}))).assert_status(200);
    send(2, after(&created, put(&gone, json!({"b": 2})))).assert_status(204);
    stale_put();
    assert_eq!(body(&read(&cluster, &gone)), json!({"b": 2, "c": 1}));

    // The delete has not seen the patch.
    let deleted = send(0, after(&created, Request::delete(&gone))).assert_status(204);
    assert_eq!(deleted.header("kinfold-warning"), None);
    cluster.client(1).get(&gone).assert_status(404);
    send(2, put(&gone, json!({"d": 1}))).assert_status(204);
    assert_eq!(body(&read(&cluster, &gone)), json!({"d": 1}));
}

/// Leaves a document with a TTL and a concurrent tombstone, as a race of a patch and a delete does.
/// The table's `fold_above` keeps the delete from merging them. Returns the 404 of a read.
fn lose_to_a_delete(cluster: &Cluster, path: &str) -> Reply {
    let send = |node: usize, request| cluster.client(node).send(request);
    send(0, put(&format!("{path}?w=all&expires=1h"), json!({"secret": 1}))).assert_status(204);
    let start = read(cluster, path);
    let everywhere = format!("{path}?w=all");
    send(1, patch(&everywhere, MERGE_PATCH, json!({"seen": 1}))).assert_status(200);
    send(2, after(&start, Request::delete(&everywhere))).assert_status(204);
    let stored = cluster.client(0).get(&format!("{path}?states=true")).siblings();
    let tombstones = stored.iter().filter(|sibling| sibling.value.is_none()).count();
    assert_eq!((stored.len(), tombstones), (2, 1), "the race has left both siblings");
    cluster.client(0).get(path).assert_status(404)
}

#[test]
fn patch_does_not_revive_a_document_that_has_lost_to_a_delete() {
    let cluster = shared_cluster();
    let patches = [
        (MERGE_PATCH, json!({"seen": 2})),
        (JSON_PATCH, json!([{"op": "add", "path": "/seen", "value": 2}])),
    ];
    for (node, (media_type, body)) in patches.into_iter().enumerate() {
        let path = item_url("sessions", format!("lost-{node}"));
        lose_to_a_delete(&cluster, &path);
        cluster.client(node).send(patch(&path, media_type, body)).assert_error(404, "not_found");
        cluster.client(2).get(&format!("{path}?r=all")).assert_status(404);
    }
}

#[test]
fn new_document_inherits_nothing_from_one_that_has_lost_to_a_delete() {
    let cluster = shared_cluster();
    for (node, (query, has_context)) in
        [("", false), ("", true), ("?expires=keep", true)].into_iter().enumerate()
    {
        let path = item_url("sessions", format!("replaced-{node}"));
        let absent = lose_to_a_delete(&cluster, &path);
        let request = put(&format!("{path}{query}"), json!({"new": 1}));
        let request = if has_context { after(&absent, request) } else { request };
        cluster.client(node).send(request).assert_status(204);
        let created = read(&cluster, &format!("{path}?r=all"));
        assert_eq!(body(&created), json!({"new": 1}), "{query} {has_context}");
        assert_eq!(created.header("kinfold-expires"), None, "{query} {has_context}");
    }
}

#[test]
fn write_based_on_a_deleted_document_spares_its_successor() {
    let cluster = shared_cluster();
    let send = |node: usize, request| cluster.client(node).send(request);
    for (table, status, code) in [("players", 409, "version_too_old"), ("orders", 404, "not_found")]
    {
        let path = item_url(table, "succeeded");
        send(0, put(&path, json!({"life": 0}))).assert_status(204);
        for life in 1..=2 {
            let old = read(&cluster, &path);
            send(1, after(&old, Request::delete(&path))).assert_status(204);
            send(2, after(&old, patch(&path, MERGE_PATCH, json!({"a": 1}))))
                .assert_error(404, "not_found");
            let created = send(2, put(&path, json!({"life": life}))).assert_status(204);
            send(0, patch(&path, MERGE_PATCH, json!({"b": 1}))).assert_status(200);

            send(0, after(&old, Request::delete(&path))).assert_error(409, "version_too_old");
            for request in [put(&path, json!({"a": 1})), patch(&path, MERGE_PATCH, json!({"a": 1}))]
            {
                send(1, after(&old, request)).assert_error(status, code);
            }
            // The old delete does not lock out the successor's clients either.
            send(1, after(&created, put(&path, json!({"life": life, "c": 1})))).assert_status(204);
            assert_eq!(
                body(&read(&cluster, &path)),
                json!({"life": life, "b": 1, "c": 1}),
                "{table}"
            );
        }
    }
}

#[test]
fn write_based_on_an_expired_document_spares_its_successor() {
    let cluster = shared_cluster();
    let send = |request| cluster.client(0).send(request);
    for (table, status, code) in [("players", 409, "version_too_old"), ("orders", 404, "not_found")]
    {
        let path = item_url(table, "expired");
        let old = send(put(&format!("{path}?expires=1s"), json!({"coins": 10}))).assert_status(204);
        let absent = wait_for_response(404, || cluster.client(1).get(&path));
        send(after(&old, patch(&path, MERGE_PATCH, json!({"a": 1}))))
            .assert_error(404, "not_found");
        for field in ["b", "c"] {
            send(after(&absent, put(&path, json!({field: 1})))).assert_status(204);
        }
        send(after(&old, put(&path, json!({"coins": 11})))).assert_error(status, code);
        assert_eq!(body(&read(&cluster, &path)), json!({"b": 1, "c": 1}));
    }
}

#[test]
fn save_restores_a_deleted_document_only_if_that_loses_no_edit_and_no_ttl() {
    let cluster = shared_cluster();
    let send = |request| cluster.client(0).send(request);
    for (key, query, has_later_edit) in [("edited", "", true), ("expiring", "?expires=1h", false)] {
        let path = item_url("players", key);
        let old = send(put(&format!("{path}{query}"), json!({"coins": 10}))).assert_status(204);
        if has_later_edit {
            send(patch(&path, MERGE_PATCH, json!({"coins": 0}))).assert_status(200);
        }
        send(Request::delete(&path)).assert_status(204);
        send(after(&old, put(&path, json!({"coins": 10, "a": 1}))))
            .assert_error(409, "version_too_old");
        cluster.client(1).get(&path).assert_status(404);
    }
}

#[test]
fn context_of_a_minimal_patch_works_for_the_next_one() {
    let (cluster, path) = (shared_cluster(), item_url("players", "minimal"));
    let send = |request| cluster.client(0).send(with_header(request, "prefer", "return=minimal"));
    send(put(&path, json!({"coins": 10, "name": "Ada"}))).assert_status(204);
    let increment = patch(&path, JSON_PATCH, json!([{"op": "incr", "path": "/coins", "value": 5}]));
    let mut last = send(increment.clone()).assert_status(204);
    for request in [
        increment,
        patch(&path, MERGE_PATCH, json!({"name": "Bob"})),
        patch(&path, MERGE_PATCH, json!({"a": 1})),
    ] {
        last = send(after(&last, request)).assert_status(204);
    }
    assert_eq!(body(&read(&cluster, &path)), json!({"a": 1, "coins": 20, "name": "Bob"}));
}

#[test]
fn increment_needs_no_read_in_either_table_type() {
    let cluster = shared_cluster();
    let increment = |path: &str, field: &str| {
        patch(path, JSON_PATCH, json!([{"op": "incr", "path": field, "value": 0.1}]))
    };
    for table in ["players", "users"] {
        let path = item_url(table, "incremented");
        concurrently(0..9, |client| {
            let key = format!("client-{client}");
            let request = with_header(increment(&path, "/coins"), "idempotency-key", &key);
            wait_for_response(200, || cluster.client(client % 3).send(request.clone()));
        });
        assert_eq!(read(&cluster, &path).text(), r#"{"coins":0.9}"#, "{table}");
    }
    let request = increment(&item_url("players", "incremented"), "/age");
    let detail = cluster.client(0).send(request).assert_error(422, "value_refused");
    assert!(detail.contains("\"sum\""), "{detail}");
}

#[test]
fn appends_with_different_idempotency_keys_are_all_kept() {
    let (cluster, path) = (shared_cluster(), item_url("players", "rated"));
    cluster.client(0).send(put(&path, json!({"ratings": [3]}))).assert_status(204);
    let save = after(&read(&cluster, &path), put(&path, json!({"ratings": [3, 5]})));
    for node in 0..3 {
        cluster.client(node).send(save.clone()).assert_status(204);
        for key in ["ada", "bob"] {
            let reply =
                cluster.client(node).send(with_header(save.clone(), "idempotency-key", key));
            assert!(node > 0 || reply.status == 204, "{}", reply.text());
        }
    }
    assert_eq!(body(&read(&cluster, &path)), json!({"ratings": [3, 5, 5, 5]}));
}

#[test]
fn write_warns_if_a_field_was_kept() {
    let cluster = shared_cluster();
    // Each node is asked, so that some warnings come from another coordinator.
    let warning = |node: usize, request| {
        let reply = cluster.client(node % 3).send(request);
        assert!(reply.status.is_success(), "{}", reply.text());
        reply.header("kinfold-warning").unwrap_or_default().to_owned()
    };
    for table in ["players", "users"] {
        let path = item_url(table, "warned");
        assert_eq!(warning(0, put(&path, json!({"status": "paid"}))), "");
        let entry =
            json!({"table": table, "partition_key": "warned", "value": {"status": "placed"}});
        let batch = Request::post("/v1/batch", json!({"requests": [{"put": entry}]}).to_string());
        let backwards = [
            put(&path, json!({"status": "placed"})),
            patch(&path, MERGE_PATCH, json!({"status": "placed"})),
            patch(
                &path,
                JSON_PATCH,
                json!([{"op": "replace", "path": "/status", "value": "placed"}]),
            ),
            with_header(batch, "content-type", "application/json"),
        ];
        for (node, request) in backwards.into_iter().enumerate() {
            let text = warning(node, request);
            assert!(text.starts_with("not_changed: \"/status\""), "{table}: {text}");
        }
        assert_eq!(warning(1, patch(&path, MERGE_PATCH, json!({"status": "paid"}))), "");
    }
}

#[test]
fn strict_table_accepts_patches_and_indexes_them() {
    let (cluster, path) = (shared_cluster(), item_url("users", "ada"));
    let client = cluster.client(0);
    client.send(put(&path, json!({"old": 1}))).assert_status(204);
    client.send(put(&path, json!({"city": "Rome"}))).assert_status(204);
    let start = read(&cluster, &path);
    let patched = client
        .send(after(&start, patch(&path, MERGE_PATCH, json!({"city": "Oslo"}))))
        .assert_status(200);
    assert_eq!(body(&patched), json!({"city": "Oslo"}));
    client.send(after(&start, put(&path, json!({})))).assert_error(412, "precondition_failed");
    assert_eq!(read(&cluster, &format!("{path}?view=conflicts")).text(), "[]");
    crate::common::wait_until("the index has the patched field", || {
        cluster.nodes[1].cli(&["query", "users", "by_city", "Oslo"]).text().contains("ada")
    });
}

#[test]
fn batches_and_the_cli_patch_documents() {
    let (cluster, path) = (shared_cluster(), item_url("players", "batched"));
    cluster.nodes[0].cli(&["patch", "players", "batched", r#"{"tags":["a"]}"#]).assert_exit_code(0);
    let context = read(&cluster, &path).context_token();
    let prepend = r#"[{"op":"add","path":"/tags/0","value":"b"}]"#;
    assert_eq!(
        cluster.nodes[1].cli(&["patch", "players", "batched", prepend]).json(),
        json!({"tags": ["b", "a"]})
    );
    let requests = json!({"requests": [
        {"operation": {"table": "players", "partition_key": "batched", "context": context, "body": [{"op": "remove", "path": "/tags/0"}]}},
        {"put": {"table": "users", "partition_key": "batched", "value": {"b": 1, "a": 1}}},
    ]});
    let request = with_header(
        Request::post("/v1/batch", requests.to_string()),
        "content-type",
        "application/json",
    );
    cluster.client(2).send(request).assert_status(200);
    assert_eq!(body(&read(&cluster, &path)), json!({"tags": ["b"]}));
    assert_eq!(read(&cluster, &item_url("users", "batched")).text(), r#"{"a":1,"b":1}"#);
}

fn change_table(cluster: &Cluster, table: &str, settings: Value) -> Reply {
    cluster.client(0).send(patch(&format!("/v1/tables/{table}"), "application/json", settings))
}

#[test]
fn table_of_plain_values_switches_with_its_siblings() {
    let cluster = shared_cluster();
    let client = cluster.client(0);
    for (table, settings) in [("from-lww", json!({"reconciler": "lww"})), ("from-none", json!({}))]
    {
        let [single, siblings, text] =
            ["single", "siblings", "text"].map(|key| item_url(table, key));
        client.create_table(table, settings.clone());
        client.write(&format!("{single}?w=all"), r#"{ "b": 1.0, "a": 1 }"#);
        client.write(&format!("{text}?w=all"), "not JSON");
        if table == "from-none" {
            client.write(&siblings, r#"{"a":1}"#);
            client.write(&siblings, r#"{"b":1}"#);
        }
        let before = read(&cluster, &single);

        let rejection =
            change_table(&cluster, table, json!({"reconciler": "json"})).assert_status(409).text();
        assert!(
            rejection.contains("1 could not be read any more") && rejection.contains("items/text"),
            "{rejection}"
        );
        client.delete(&format!("{text}?w=all")).assert_status(204);
        change_table(&cluster, table, json!({"reconciler": "json"})).assert_status(200);
        cluster.wait_for_table(table, &json!({"reconciler": "json"}));

        wait_for_response(200, || client.send(patch(&single, MERGE_PATCH, json!({"c": 1}))));
        wait_for_response(204, || client.send(after(&before, put(&single, json!({"a": 2})))));
        assert_eq!(body(&read(&cluster, &single)), json!({"a": 2, "c": 1}));
        if table == "from-none" {
            assert_eq!(
                body(&wait_for_response(200, || client.get(&siblings))),
                json!({"a": 1, "b": 1})
            );
        }
        change_table(&cluster, table, json!({"reconciler": "lww"}))
            .assert_error(409, "needs_confirm");
    }
}

#[test]
fn options_are_validated_and_tried_on_stored_items() {
    let (cluster, path) = (shared_cluster(), item_url("tuned", "k"));
    let client = cluster.client(0);
    client.create_table("tuned", json!({"reconciler": "json"}));
    let change = |settings| change_table(&cluster, "tuned", settings);
    let detail = change(json!({"reconciler_options": {"fields": {"n": "max"}}}))
        .assert_error(422, "invalid_table");
    assert!(detail.contains("reconciler_options: fields: \"n\": a JSON Pointer"), "{detail}");
    let detail = change_table(
        &cluster,
        "plain",
        json!({"reconciler": "lww", "reconciler_options": {"n": 1}}),
    );
    assert!(detail.assert_error(422, "invalid_table").contains("takes no options"));

    client.send(put(&path, json!({"n": 0}))).assert_status(204);
    let start = read(&cluster, &path);
    for n in [9, 1] {
        client
            .send(after(&start, put(&format!("{path}?w=all"), json!({"n": n}))))
            .assert_status(204);
    }
    assert_eq!(body(&read(&cluster, &path)), json!({"n": 1}));
    let options = json!({"fields": {"/n": "max"}});
    change(json!({"reconciler_options": options})).assert_error(409, "needs_confirm");
    let etag = read(&cluster, &path).header("etag").map(str::to_owned);
    let arguments =
        ["table", "set", "tuned", "--reconciler-options", &options.to_string(), "--yes"];
    cluster.nodes[0].cli(&arguments).assert_exit_code(0);
    cluster.wait_for_table("tuned", &json!({"reconciler_options": options}));
    let tuned = read(&cluster, &path);
    assert_eq!(body(&tuned), json!({"n": 9}));
    assert_ne!(tuned.header("etag"), etag.as_deref());
}

#[test]
fn backups_and_copies_keep_documents_and_options() {
    let (cluster, dir) = (shared_cluster(), tempfile::tempdir().unwrap());
    let (client, path) = (cluster.client(0), item_url("saved", "k"));
    let cli = |arguments: &[&str]| cluster.nodes[0].cli(arguments).assert_exit_code(0);
    let options = json!({"fields": {"/n": "max"}});
    client.create_table("saved", json!({"reconciler": "json", "reconciler_options": options}));
    client.send(put(&path, json!({"n": 0}))).assert_status(204);
    let start = read(&cluster, &path);
    for n in [9, 1] {
        client.send(after(&start, put(&path, json!({"n": n})))).assert_status(204);
    }
    let file = dir.path().join("backup.db").display().to_string();
    cli(&["backup", &file, "--table", "saved"]);

    client.send(patch(&path, MERGE_PATCH, json!({"n": 2, "later": true}))).assert_status(200);
    cli(&["restore", &file, "--table", "saved", "--key", "k", "--into", "saved"]);
    cli(&["restore", &file, "--table", "saved", "--as", "restored"]);
    cli(&["table", "copy", "restored", "copied", "--consistency", "strict", "--switch"]);
    for table in ["saved", "restored", "copied"] {
        cluster.wait_for_table(table, &json!({"reconciler_options": options}));
        assert_eq!(
            body(&wait_for_response(200, || client.get(&item_url(table, "k")))),
            json!({"n": 9}),
            "{table}"
        );
    }
}

#[test]
fn restore_reports_a_field_that_cannot_move_backwards() {
    let (cluster, dir) = (shared_cluster(), tempfile::tempdir().unwrap());
    let (client, path) = (cluster.client(0), item_url("shipments", "k"));
    let options = json!({"fields": {"/status": {"order": ["placed", "paid"]}}});
    client.create_table("shipments", json!({"reconciler": "json", "reconciler_options": options}));
    client.send(put(&path, json!({"status": "placed", "n": 1}))).assert_status(204);
    let file = dir.path().join("backup.db").display().to_string();
    cluster.nodes[0].cli(&["backup", &file, "--table", "shipments"]).assert_exit_code(0);
    client.send(put(&path, json!({"status": "paid", "n": 2}))).assert_status(204);

    let restore =
        ["restore", &file, "--table", "shipments", "--key", "k", "--into", "shipments", "--json"];
    let item = &cluster.nodes[0].cli(&restore).json()["items"][0];
    assert_eq!(item["keeps_later_changes"], true, "{item}");
    assert!(item["done"].as_str().unwrap().contains("\"/status\" keeps its value"), "{item}");
    assert_eq!(body(&read(&cluster, &path)), json!({"status": "paid", "n": 1}));
}

#[test]
fn patch_in_plain_json_has_the_format_of_its_shape() {
    let cluster = shared_cluster();
    for table in ["players", "users"] {
        let path = item_url(table, "shaped");
        let send = |patch_body| {
            let request = patch(&path, "application/json; charset=utf-8", patch_body);
            cluster.client(0).send(request)
        };
        send(json!({"list": [1], "old": 1})).assert_status(200);
        send(json!([{"op": "add", "path": "/list/-", "value": 2}])).assert_status(200);
        assert_eq!(body(&send(json!({"old": null}))), json!({"list": [1, 2]}));
        send(json!(5)).assert_error(400, "bad_operation");
    }
}

#[test]
fn every_404_of_an_item_has_a_context_for_a_concurrent_creation() {
    let cluster = shared_cluster();
    let client = cluster.client(0);
    let header_of = |request: Request| client.send(request).assert_status(404).context_token();
    let batch_context = |key: &str| {
        let batch = json!({"requests": [{"get": {"table": "orders", "partition_key": key}}]});
        let reply = client.post("/v1/batch", batch.to_string()).assert_status(200);
        body(&reply)["answers"][0]["context"].as_str().expect("a context").to_owned()
    };
    let path = |key: &str| item_url("orders", key);
    for (key, context) in [
        ("get", header_of(Request::get(path("get")))),
        ("siblings", header_of(Request::get(path("siblings") + "?siblings=true"))),
        ("conflicts", header_of(Request::get(path("conflicts") + "?view=conflicts"))),
        ("delete", header_of(Request::delete(path("delete")))),
        ("batch", batch_context("batch")),
    ] {
        for (node, name) in [(1, "ada"), (2, "bob")] {
            let document = json!({"likes": [name]}).to_string();
            cluster
                .client(node)
                .put_with_context(&path(key), document, &context)
                .assert_status(204);
        }
        let likes = body(&read(&cluster, &path(key)))["likes"].take();
        assert_eq!(likes.as_array().map(Vec::len), Some(2), "{key}: {likes}");
    }

    // The context of a rejected write must not let a retry create the item again.
    let (old, path) = (read(&cluster, &path("get")), path("get"));
    client.send(Request::delete(&path)).assert_status(204);
    let rejection = client.send(after(&old, put(&path, json!({})))).assert_status(404);
    client.send(after(&rejection, put(&path, json!({})))).assert_error(404, "not_found");
}

#[test]
fn command_line_shows_the_number_of_conflicts() {
    let (cluster, path) = (shared_cluster(), item_url("players", "torn"));
    let absent = cluster.client(0).get(&path).assert_status(404);
    let get = |flags: &[&str]| {
        cluster.nodes[0].cli(&[&["get", "players", "torn"], flags].concat()).assert_exit_code(0)
    };
    for (city, count) in [("Rome", 0), ("Oslo", 1)] {
        cluster
            .client(0)
            .send(after(&absent, put(&path, json!({"city": city}))))
            .assert_status(204);
        assert_eq!(get(&["--json"]).json()["conflicts"], count);
        assert_eq!(get(&[]).stderr.contains("1 conflict,"), count == 1);
    }
}

#[test]
fn delete_that_would_lose_to_an_edit_is_rejected() {
    let (cluster, path) = (shared_cluster(), item_url("players", "undone"));
    let send = |node: usize, request| cluster.client(node).send(request);
    send(0, put(&path, json!({"coins": 10, "cards": ["ace"]}))).assert_status(204);
    let start = read(&cluster, &path);
    let edited = send(1, patch(&path, MERGE_PATCH, json!({"name": "A"}))).assert_status(200);
    send(2, after(&start, Request::delete(&path))).assert_error(409, "version_too_old");
    let unchanged = read(&cluster, &path);
    assert_eq!(body(&unchanged), body(&edited));
    assert_eq!(unchanged.context_token(), edited.context_token());
    send(2, after(&unchanged, Request::delete(&path))).assert_status(204);
    cluster.client(0).get(&path).assert_status(404);
}

#[test]
fn operation_with_a_reserved_prefix_is_rejected() {
    let cluster = shared_cluster();
    for table in ["players", "users"] {
        let (client, path) = (cluster.client(0), item_url(table, "prefixed"));
        wait_for_response(204, || client.send(put(&path, json!({"name": "Ada"}))));
        let operation = [&[0xF6], &br#"{"name":"Eve"}"#[..]].concat();
        client.send(Request::post(format!("{path}/operations"), operation)).assert_status(400);
        assert_eq!(body(&read(&cluster, &path)), json!({"name": "Ada"}));
    }
}

#[test]
fn past_expiry_does_not_deny_an_earlier_attempt() {
    let client = shared_cluster();
    let client = client.client(0);
    const PAST: &str = "2020-01-01T00:00:00Z";
    for table in ["players", "users"] {
        let single = put(&format!("{}?expires={PAST}", item_url(table, "late")), json!({}));
        let entry = json!({
            "table": table, "partition_key": "late", "value": {}, "expires": PAST, "idempotency_key": "k",
        });
        let batch = Request::post("/v1/batch", json!({"requests": [{"put": entry}]}).to_string());
        for request in [with_header(single, "idempotency-key", "k"), batch] {
            let first = with_header(request.clone(), "kinfold-attempt", "1");
            assert_eq!(body(&client.send(first).assert_status(400))["stored"], "no", "{table}");
            assert_eq!(
                body(&client.send(request).assert_status(400))["stored"],
                "maybe",
                "{table}"
            );
        }
    }
}

#[test]
fn export_names_a_document_whose_conflicts_it_omits() {
    let (cluster, dir) = (shared_cluster(), tempfile::tempdir().unwrap());
    let (client, path) = (cluster.client(0), item_url("drafts", "disputed"));
    client.create_table("drafts", json!({"reconciler": "json"}));
    client.send(put(&path, json!({"n": 0}))).assert_status(204);
    let start = read(&cluster, &path);
    for n in [1, 2] {
        client.send(after(&start, put(&path, json!({"n": n})))).assert_status(204);
    }
    let file = dir.path().join("drafts.ndjson").display().to_string();
    let export = cluster.nodes[0].cli(&["export", "drafts", &file, "--json"]).json();
    let warning = export["warnings"][0].as_str().unwrap_or_default();
    assert!(warning.contains("conflicts") && warning.contains("disputed"), "{export}");
}
