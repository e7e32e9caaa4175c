//! Tests arrays of operations through the HTTP API.

use serde_json::{Value, json};

use super::read_converged_value;
use crate::common::http::{HttpClient, with_header};
use crate::common::{Cluster, ClusterConfig, Reply, Request, ResponseExt, item_url};

/// Starts a cluster with one table per type, which has the type's name.
fn start(nodes: usize) -> Cluster {
    let table = |name| format!("[tables.{name}]\nreconciler = \"{name}\"\nn = {nodes}\n");
    let tables = ["or-cart", "or-set", "lww-map", "pn-counter"].map(table).concat();
    Cluster::start(nodes, ClusterConfig::from_toml(&tables))
}

fn post(path: &str, operations: &Value) -> Request {
    Request::post(format!("{path}/operations"), operations.to_string())
}

fn send_with_context(client: &HttpClient, path: &str, context: &str, operations: Value) -> Reply {
    client.send(post(path, &operations).context(context).expect("a valid header"))
}

#[test]
fn guest_cart_that_two_tabs_merge_counts_once() {
    let cluster = start(3);
    let guest = json!([{"add": "apple", "quantity": 2}, {"add": "fig", "quantity": 30}]);
    for round in 0..12 {
        let path = item_url("or-cart", round.to_string());
        std::thread::scope(|scope| {
            for node in [round % 3, (round + 1) % 3] {
                let login = with_header(post(&path, &guest), "idempotency-key", "login");
                let client = cluster.client(node);
                scope.spawn(move || client.send(login).assert_status(200));
            }
        });
        assert_eq!(read_converged_value(&cluster, &path), json!({"apple": 2, "fig": 30}));
    }
}

#[test]
fn removals_in_an_array_take_what_was_read() {
    let cluster = start(1);
    let (client, path) = (cluster.client(0), item_url("or-cart", "ada"));
    let both = json!([{"add": "apple"}, {"add": "pear"}]);
    client.apply_operation(&path, both.clone());
    let read = client.get(&path).context_token();
    client.apply_operation(&path, both);

    let edit = json!([{"remove": "apple"}, {"set": "pear", "quantity": 5}, {"add": "fig"}]);
    let cart = send_with_context(client, &path, &read, edit).json_body();
    assert_eq!(cart, json!({"apple": 1, "fig": 1, "pear": 6}));

    let body = json!([{"add": "plum"}, {"remove": "fig"}]);
    let entry = json!({"table": "or-cart", "partition_key": "ada", "context": read, "body": body});
    let batch = Request::post("/v1/batch", json!({"requests": [{"operation": entry}]}).to_string());
    let answers = client.send(with_header(batch, "content-type", "application/json")).json_body();
    assert_eq!(answers["answers"][0]["value"], json!({"apple": 1, "fig": 1, "pear": 6, "plum": 1}));
}

#[test]
fn context_of_a_404_removes_nothing_and_keeps_the_additions() {
    let cluster = start(1);
    let client = cluster.client(0);
    for (table, add, remove, both) in [
        (
            "or-cart",
            ["a", "b"].map(|it| json!({"add": it})),
            json!({"remove": "a"}),
            json!({"a": 1, "b": 1}),
        ),
        (
            "or-set",
            ["a", "b"].map(|it| json!({"add": it})),
            json!({"remove": "a"}),
            json!(["a", "b"]),
        ),
        (
            "lww-map",
            ["a", "b"].map(|it| json!({"set": {it: 1}})),
            json!({"unset": ["a"]}),
            json!({"a": 1, "b": 1}),
        ),
    ] {
        let path = item_url(table, "ada");
        let absent = client.get(&path).assert_status(404).context_token();
        send_with_context(client, &path, &absent, json!([remove])).assert_status(204);
        client.get(&path).assert_status(404);
        client.apply_operation(&path, add[0].clone());
        let reply = send_with_context(client, &path, &absent, json!([remove, add[1]]));
        assert_eq!(reply.json_body(), both, "{table}");
    }
}

#[test]
fn array_with_a_context_cannot_clear() {
    let cluster = start(1);
    let client = cluster.client(0);
    for (table, add) in [("or-cart", json!({"add": "a"})), ("pn-counter", json!({"add": 1}))] {
        let path = item_url(table, "ada");
        let before = client.apply_operation(&path, add.clone());
        let (read, restart) = (client.get(&path).context_token(), json!([{"clear": true}, add]));
        send_with_context(client, &path, &read, restart.clone()).assert_error(400, "bad_operation");
        assert_eq!(client.apply_operation(&path, restart), before);
    }
}

/// From the ninth request on, each one also compacts an addition of every product.
#[test]
fn longest_arrays_fit_the_sandbox() {
    let cluster = start(1);
    let path = item_url("or-cart", "ada");
    let additions = Value::from_iter((0..1_000).map(|product| json!({"add": product.to_string()})));
    for round in 1..=10 {
        let request = with_header(post(&path, &additions), "idempotency-key", &round.to_string());
        assert_eq!(cluster.client(0).send(request).assert_status(200).json_body()["999"], round);
    }
}
