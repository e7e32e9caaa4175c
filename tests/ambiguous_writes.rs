//! Tests that a write to a document, text or list is rejected if its meaning is unclear, and that the remedy
//! in each message works.

use kinfold_client::http::Method;
use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Reply, Request, ResponseExt, SharedCluster, item_url,
};

const TABLE_CONFIG: &str = r#"
[tables.documents]
reconciler = "json"
reconciler_options = { fields = { "/coins" = "sum", "/grid" = "index" } }

[tables.strict]
reconciler = "json"
consistency = "strict"

[tables.texts]
reconciler = "text"

[tables.lists]
reconciler = "list"

[tables.plain]
"#;
/// For each editable table, a value and one that must not be mixed with it.
const VERSIONS: [(&str, [&str; 2]); 3] = [
    ("documents", [r#"{"o":{"admin":true,"name":"Ada"}}"#, r#"{"o":{"name":"Ada"}}"#]),
    ("texts", ["Meet at 9.", "Meet at 10."]),
    ("lists", ["[1,2]", "[2,3]"]),
];

fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(4, ClusterConfig::from_toml(TABLE_CONFIG)))
}

fn keyed(request: Request, key: &str) -> Request {
    with_header(request, "idempotency-key", key)
}

fn after(read: &Reply, request: Request) -> Request {
    with_header(request, "kinfold-context", &read.context_token())
}

fn json_patch(path: &str, operations: &Value) -> Request {
    let request = Request::new(Method::PATCH, path).body(operations.to_string());
    with_header(request, "content-type", "application/json-patch+json")
}

#[test]
fn put_without_a_context_replaces_an_item_only_if_it_says_so() {
    let cluster = shared_cluster();
    // One of the four nodes has no replica, and forwards the requests.
    for (node, (table, [old, new])) in (0..4).flat_map(|node| VERSIONS.map(|it| (node, it))) {
        let (client, path) = (cluster.client(node), item_url(table, "replaced"));
        let replace = |value| Request::put(format!("{path}?replace=true"), value);
        client.send(replace(old)).assert_status(204);
        let key = format!("node-{node}");
        let detail = client
            .send(keyed(Request::put(&path, new), &key))
            .assert_error(428, "precondition_required");
        assert!(detail.contains("Kinfold-Context") && detail.contains("?replace=true"), "{detail}");
        assert_eq!(client.get(&path).text(), old);

        let replaced = client.send(keyed(replace(new), &key)).assert_status(204);
        assert_eq!(client.get(&path).text(), new);
        client.send(after(&replaced, Request::put(&path, old))).assert_status(204);
        let retried = client.send(keyed(replace(new), &key)).assert_status(204);
        assert_eq!(client.get(&path).text(), old, "the retry has no effect");
        client.send(after(&retried, Request::put(&path, new))).assert_error(409, "version_too_old");
        client.send(after(&replaced, replace(new))).assert_error(400, "bad_request");
    }
}

#[test]
fn replace_works_in_a_batch_and_in_a_strict_table_but_not_with_plain_values() {
    let cluster = shared_cluster();
    let client = cluster.client(0);
    for table in ["documents", "strict"] {
        let path = item_url(table, "batched");
        client.send(Request::put(format!("{path}?replace=true"), r#"{"a":1}"#)).assert_status(204);
        let put =
            json!({"table": table, "partition_key": "batched", "value": {"b": 1}, "replace": true});
        client
            .post("/v1/batch", json!({"requests": [{"put": put}]}).to_string())
            .assert_status(200);
        assert_eq!(client.get(&path).text(), r#"{"b":1}"#);
    }
    let plain = Request::put(item_url("plain", "k") + "?replace=true", "1");
    client.send(plain).assert_error(400, "bad_request");
}

#[test]
fn two_creations_after_a_404_merge_and_one_after_a_delete_needs_no_context() {
    let cluster = shared_cluster();
    for (table, values) in [("texts", ["a", "b"]), ("lists", ["[1]", "[2]"])] {
        let path = item_url(table, "created");
        let absent = cluster.client(0).get(&path).assert_status(404);
        for (node, value) in values.into_iter().enumerate() {
            cluster
                .client(node)
                .send(after(&absent, Request::put(&path, value)))
                .assert_status(204);
        }
        let merged = cluster.client(2).get(&path).text();
        assert!(values.iter().all(|it| merged.contains(it.trim_matches(['[', ']']))), "{merged}");
        cluster.client(3).send(Request::delete(&path)).assert_status(204);
        cluster.client(2).send(Request::put(&path, values[0])).assert_status(204);
        assert_eq!(cluster.client(1).get(&path).text(), values[0]);
    }
}

#[test]
fn put_that_changes_a_sum_needs_an_idempotency_key() {
    let cluster = shared_cluster();
    let (client, path) = (cluster.client(1), item_url("documents", "resent"));
    for _ in 0..2 {
        client.send(Request::put(&path, r#"{"coins":10}"#)).assert_status(204);
    }
    let start = client.get(&path);
    let save = after(&start, Request::put(&path, r#"{"coins":15}"#));
    for request in [
        save.clone(),
        Request::put(&path, r#"{"coins":15}"#),
        Request::put(format!("{path}?replace=true"), r#"{"coins":15}"#),
    ] {
        let detail = client.send(request).assert_error(428, "precondition_required");
        assert!(detail.contains("Idempotency-Key"), "{detail}");
    }
    client.send(after(&start, Request::put(&path, r#"{"a":1,"coins":10}"#))).assert_status(204);
    for _ in 0..2 {
        client.send(keyed(save.clone(), "save")).assert_status(204);
    }
    assert_eq!(client.get(&path).text(), r#"{"a":1,"coins":15}"#);
}

#[test]
fn only_a_strict_table_accepts_test() {
    let cluster = shared_cluster();
    let client = cluster.client(2);
    let buy = json!([
        {"op": "test", "path": "/left", "value": 1.0},
        {"op": "replace", "path": "/left", "value": 0},
    ]);
    let [eventual, strict] = ["documents", "strict"].map(|table| item_url(table, "tickets"));
    for path in [&eventual, &strict] {
        client.send(Request::put(path, r#"{"left":1,"price":2.0}"#)).assert_status(204);
    }
    let operation = Request::post(
        format!("{eventual}/operations"),
        buy.to_string().replace("test", r"\u0074est"),
    );
    for request in [json_patch(&eventual, &buy), operation] {
        let detail = client.send(request).assert_error(400, "bad_request");
        assert!(detail.contains("\"strict\""), "{detail}");
    }
    client.send(json_patch(&strict, &buy)).assert_status(200);
    client.send(json_patch(&strict, &buy)).assert_error(409, "operation_refused");
    assert_eq!(client.get(&eventual).text(), r#"{"left":1,"price":2.0}"#);
    assert_eq!(client.get(&strict).text(), r#"{"left":0,"price":2.0}"#);
    // A document that looks like a patch is only a value.
    client.send(Request::put(item_url("documents", "a-patch"), buy.to_string())).assert_status(204);
}

#[test]
fn text_with_another_charset_is_rejected() {
    let cluster = shared_cluster();
    let client = cluster.client(3);
    for (charset, status) in
        [("ISO-8859-1", 415), ("\"utf-16\"", 415), ("UTF-8", 204), ("us-ascii", 204)]
    {
        let request = Request::put(item_url("texts", "charset") + "?replace=true", "tea");
        let media_type = format!("text/plain; Charset={charset}");
        client.send(with_header(request, "content-type", &media_type)).assert_status(status);
    }
}

#[test]
fn patch_that_copies_too_much_is_a_bad_request() {
    let cluster = shared_cluster();
    let client = cluster.client(0);
    let copies = |from: &str, count: usize| {
        Value::from_iter(
            (0..count).map(|n| json!({"op": "copy", "from": from, "path": format!("/c{n}")})),
        )
    };
    for (table, (document, patch)) in ["documents", "strict"].into_iter().flat_map(|table| {
        [
            (json!({"a": 1}), copies("", 40)),
            (json!({"a": "x".repeat(900_000)}), copies("/a", 10)),
            (json!({"a": vec![0; 20_000]}), copies("/a", 999)),
        ]
        .map(|case| (table, case))
    }) {
        let path = item_url(table, "copied");
        client
            .send(Request::put(format!("{path}?replace=true"), document.to_string()))
            .assert_status(204);
        let detail = client.send(json_patch(&path, &patch)).assert_error(400, "bad_operation");
        assert!(detail.contains("MiB"), "{detail}");
    }
}

#[test]
fn save_that_would_lose_or_restore_something_is_too_old() {
    let cluster = shared_cluster();
    let client = cluster.client(1);
    let chapter = "word ".repeat(60_000);
    for (table, [start, first, second]) in [
        ("texts", [&format!("a {chapter}z"), "a z", &format!("A {chapter}z")]),
        ("lists", [r#"[{"id":1}]"#, r#"[{"id":1,"n":"ring"}]"#, r#"[{"id":1,"n":"knock"}]"#]),
    ] {
        let path = item_url(table, "old");
        let read = client.send(Request::put(&path, start.to_owned())).assert_status(204);
        client.send(after(&read, Request::put(&path, first.to_owned()))).assert_status(204);
        client
            .send(after(&read, Request::put(&path, second.to_owned())))
            .assert_error(409, "version_too_old");
        assert_eq!(client.get(&path).text(), first);
    }
}
