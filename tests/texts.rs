//! Tests how the `text` and `list` data types use causal contexts over HTTP, and a module whose
//! merge results are equivalent but not byte-identical. The edit semantics are tested in
//! `reconcilers/sequence`.

use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, ClusterHandle, Reply, Request, ResponseExt, SharedCluster, eventually,
    item_url, read_module, wait_for_response, wait_until,
};

const TABLE_CONFIG: &str = r#"
[tables.notes]
reconciler = "text"

[tables.forgetful]
reconciler = "text"
max_actors = 2

[tables.plans]
reconciler = "list"

[tables.minutes]
reconciler = "text"
consistency = "strict"
"#;

fn shared_cluster() -> ClusterHandle {
    static CLUSTER: SharedCluster = SharedCluster::new();
    CLUSTER.get(|| Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG)))
}

fn operation_request(path: &str, operation: Value, context: &str) -> Request {
    let request = Request::post(format!("{path}/operations"), operation.to_string());
    with_header(request, "kinfold-context", context)
}

/// Reads an item's merged value and context from all replicas.
fn read(cluster: &Cluster, path: &str) -> Reply {
    cluster.client(0).get(&format!("{path}?r=all")).assert_status(200)
}

#[test]
fn repeated_concurrent_saves_preserve_both_users_edits() {
    let (cluster, path) = (shared_cluster(), item_url("notes", "saved"));
    cluster.client(0).put(&path, "tea\n").assert_status(204);
    let start = read(&cluster, &path);
    assert_eq!(start.header("content-type"), Some("text/plain; charset=utf-8"));
    let (mut top, mut bottom) = (String::new(), String::new());
    let mut contexts = [start.context_token(), start.context_token()];
    // Alternate 70 saves between two users, which creates more gaps in each user's causal context
    // than an ordinary write's token can encode.
    for number in 0..70 {
        top += &format!("a{number}\n");
        bottom += &format!("b{number}\n");
        for (edited_value, context) in
            [format!("{top}tea\n"), format!("tea\n{bottom}")].into_iter().zip(&mut contexts)
        {
            *context = cluster
                .client(1)
                .put_with_context(&path, edited_value, context)
                .assert_status(204)
                .context_token();
        }
    }
    assert_eq!(read(&cluster, &path).text(), format!("{top}tea\n{bottom}"));

    let request = Request::put(&path, format!("{top}coffee\n"));
    let request = with_header(request, "kinfold-context", &contexts[0]);
    let result = cluster
        .client(2)
        .send(with_header(request, "prefer", "return=representation"))
        .assert_status(200);
    assert_eq!(result.text(), format!("{top}coffee\n{bottom}"));
    cluster.client(0).put_with_context(&path, "", &result.context_token()).assert_status(204);
    assert_eq!(read(&cluster, &path).text(), "");
}

#[test]
fn edit_positions_refer_to_version_in_context() {
    let (cluster, path) = (shared_cluster(), item_url("notes", "typed"));
    let old_context = cluster.client(0).write(&path, "añ fox");
    let first = json!({"at": 0, "insert": "Look: "}).to_string();
    cluster.client(1).post(&format!("{path}/operations"), first).assert_status(200);

    let insert = operation_request(&path, json!({"at": 3, "insert": "old"}), &old_context);
    let own_edit =
        cluster.client(2).send(with_header(insert, "prefer", "return=minimal")).assert_status(204);
    let insert =
        operation_request(&path, json!({"at": 6, "insert": " "}), &own_edit.context_token());
    assert_eq!(cluster.client(0).send(insert).assert_status(200).text(), "Look: añ old fox");

    let out_of_range = operation_request(&path, json!({"at": 7, "delete": 1}), &old_context);
    let rejection = cluster.client(0).send(out_of_range).assert_error(400, "bad_operation");
    assert!(rejection.contains("there are 6 code points"), "{rejection}");
    let rejection = cluster
        .client(0)
        .put(&format!("{path}?replace=true"), &b"caf\xe9"[..])
        .assert_error(400, "bad_operation");
    assert!(rejection.contains("save it as UTF-8"), "{rejection}");
    assert_eq!(read(&cluster, &path).text(), "Look: añ old fox");
}

#[test]
fn retried_save_is_applied_once() {
    let (cluster, path) = (shared_cluster(), item_url("notes", "again"));
    let save = |node: usize, text: &str, context: &str| {
        let request = with_header(Request::put(&path, text.to_owned()), "idempotency-key", text);
        cluster.client(node).send(with_header(request, "kinfold-context", context))
    };
    let start = cluster.client(0).write(&path, "b");
    save(0, "a-b", &start).assert_status(204);
    let first = save(1, "b-c", &start).assert_status(204).context_token();
    assert_eq!(save(2, "b-c", &start).assert_status(204).context_token(), first);
    // Once its coordinator has written again, the dot of the first save is unknown.
    let mut context = first;
    for (node, text) in ["b-c-d", "b-c-d-e", "b-c-d-e-f"].into_iter().enumerate() {
        context = save(node, text, &context).assert_status(204).context_token();
    }
    save(1, "b-c", &start).assert_error(409, "stored_before");
    assert_eq!(read(&cluster, &path).text(), "a-b-c-d-e-f");
}

#[test]
fn save_requires_a_read_before_the_context_gets_too_long() {
    let cluster =
        Cluster::start(1, ClusterConfig::from_toml("[tables.notes]\nreconciler = 'text'\nn = 1"));
    let (client, path) = (cluster.client(0), item_url("notes", "long"));
    let mut context = client.write(&path, "0");
    let append = Request::post(format!("{path}/operations"), r#"{"insert":" unseen"}"#);
    let appended = client.send(with_header(append, "prefer", "return=minimal")).context_token();
    // From here on, the context needs one dot for each save.
    let last_save = (1..1_000).find(|number| {
        let response = client.put_with_context(&path, number.to_string(), &context);
        if response.status != 204 {
            assert!(response.assert_error(409, "stored_before").contains("read the item"));
            return true;
        }
        context = response.context_token();
        assert!(context.len() < 2_000, "{} characters after {number} saves", context.len());
        false
    });
    let last_save = last_save.expect("the context reaches its limit");
    assert_eq!(client.get_text(&path), format!("{last_save} unseen"));

    // The client that appended has seen only its own text.
    client.put_with_context(&path, "", &appended).assert_status(204);
    assert_eq!(client.get_text(&path), last_save.to_string());
}

#[test]
fn text_survives_context_truncation() {
    let (cluster, path) = (shared_cluster(), item_url("forgetful", "long"));
    let oldest_context = cluster.client(0).write(&path, "start");
    for node in [1, 2, 0, 1] {
        let current = read(&cluster, &path);
        let edited_value = format!("{} {node}", current.text());
        cluster
            .client(node)
            .put_with_context(&path, edited_value, &current.context_token())
            .assert_status(204);
    }
    let rejection = cluster
        .client(0)
        .put_with_context(&path, "start!", &oldest_context)
        .assert_error(409, "version_too_old");
    assert!(rejection.contains("read the item again"), "{rejection}");
    assert_eq!(read(&cluster, &path).text(), "start 1 2 0 1");
}

#[test]
fn list_merges_move_with_batched_save() {
    let (cluster, path) = (shared_cluster(), item_url("plans", "today"));
    let start = cluster.client(0).write(&path, r#"["wash", {"buy": 1}, "rest"]"#);
    let move_request = operation_request(&path, json!({"at": 2, "move": 1, "to": 0}), &start);
    cluster.client(1).send(move_request).assert_status(200);
    let edited_value = json!(["wash", "rest", {"buy": 1}, "cook"]);
    let put = json!({"table": "plans", "partition_key": "today", "value": edited_value, "context": start});
    let batch = json!({"requests": [{"put": put}]}).to_string();
    cluster.client(2).post("/v1/batch", batch).assert_status(200);
    let merged_list = read(&cluster, &path).json_body();
    let mut values: Vec<String> =
        merged_list.as_array().expect("a list").iter().map(Value::to_string).collect();
    assert_eq!(values.pop().as_deref(), Some("\"cook\""));
    values.sort();
    assert_eq!(values, ["\"rest\"", "\"wash\"", "{\"buy\":1}"], "each once");
}

#[test]
fn a_strict_text_takes_operations_only() {
    let (cluster, path) = (shared_cluster(), item_url("minutes", "one"));
    let post_operation =
        |body: Value| cluster.client(0).post(&format!("{path}/operations"), body.to_string());
    wait_until("a leader is elected", || cluster.client(0).get(&path).status.as_u16() == 404);
    post_operation(json!({"insert": "ac"})).assert_status(200);
    assert_eq!(post_operation(json!({"at": 1, "insert": "b"})).assert_status(200).text(), "abc");
    post_operation(json!({"at": 9, "insert": "b"})).assert_error(409, "operation_refused");
    post_operation(json!({"at": 9})).assert_error(400, "bad_operation");
    cluster.client(0).put(&path, "abcd").assert_error(405, "operations_only");
}

/// Two nodes merge the same words in different orders while they cannot communicate.
#[test]
fn equivalent_merge_results_with_different_bytes_converge() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(""));
    let module = read_module("test/unsorted.wasm");
    let response = cluster.client(0).put("/v1/reconcilers/words", module);
    assert_eq!(response.assert_status(201).json_body()["laws"]["verdict"], "no counterexample");
    cluster.client(0).create_table("words", json!({"reconciler": "words", "r": 1, "w": 1}));
    let path = item_url("words", "colours");
    for node in &cluster.nodes {
        wait_for_response(204, || node.http().put(&item_url("words", "other"), ""));
    }
    [1, 2].into_iter().for_each(|node| cluster.nodes[node].kill9());
    for (node, words) in [(0, ["red", "blue"]), (1, ["blue", "red"])] {
        if node == 1 {
            cluster.nodes[0].kill9();
            cluster.nodes[1].start();
        }
        for word in words {
            let put = || cluster.client(node).try_send(Request::put(&path, word));
            wait_until("the write succeeds", || put().is_ok_and(|reply| reply.status == 204));
        }
        assert_eq!(cluster.client(node).get_text(&path), words.join(" "));
    }
    [0, 2].into_iter().for_each(|node| cluster.nodes[node].start());
    // With `r = 1`, each node reads only its own replica, so convergence does not depend on read
    // repair.
    let result = eventually("all have the same versions", || {
        let get = |node| {
            cluster
                .client(node)
                .try_send(Request::get(&path))
                .ok()
                .filter(|response| response.status == 200)
        };
        let result = |reply: Reply| {
            (reply.context_token(), reply.header("etag").map(str::to_owned), reply.text())
        };
        let results: Vec<_> = (0..3).filter_map(get).map(result).collect();
        let all_equal = results.len() == 3 && results.iter().all(|entry| *entry == results[0]);
        all_equal.then(|| results[0].2.clone()).ok_or(format!("{results:?}"))
    });
    assert!(["red blue", "blue red"].contains(&&result[..]), "{result}");
}
