//! Tests that deletes, `clear` and other removals take away what their client has read, or fail.

use serde_json::{Value, json};

use super::read_converged_value;
use crate::common::http::{HttpClient, with_header};
use crate::common::{
    Cluster, ClusterConfig, Reply, Request, ResponseExt, item_url, wait_for_response,
};

const CLEAR: &str = r#"{"clear": true}"#;
const TYPES: [&str; 3] = ["or-cart", "or-set", "lww-map"];

/// Starts a cluster with one table per type, which has the type's name and these settings.
fn start(nodes: usize, settings: &str) -> Cluster {
    let table = |name| format!("[tables.{name}]\nreconciler = \"{name}\"\n{settings}\n");
    Cluster::start(nodes, ClusterConfig::from_toml(&TYPES.map(table).concat()))
}

fn add(client: &HttpClient, table: &str, element: &str) {
    let operation =
        if table == "lww-map" { json!({"set": {element: 1}}) } else { json!({"add": element}) };
    client.apply_operation(&item_url(table, "ada"), operation);
}

/// Returns the view of an item to which each of `elements` was added once.
fn view(table: &str, elements: &[&str]) -> Value {
    if table == "or-set" {
        json!(elements)
    } else {
        elements.iter().map(|element| (*element, 1)).collect()
    }
}

fn read_context(client: &HttpClient, table: &str) -> String {
    client.get(&item_url(table, "ada")).assert_status(200).context_token()
}

fn operation(table: &str, context: &str, body: &str) -> Request {
    let path = format!("{}/operations", item_url(table, "ada"));
    Request::post(path, body.to_owned()).context(context).expect("a valid header")
}

fn clear(table: &str, context: &str) -> Request {
    operation(table, context, CLEAR)
}

/// Sends one request to the batch or transaction endpoint.
fn send_one(client: &HttpClient, path: &str, request: Value) -> Reply {
    let batch = Request::post(path, json!({"requests": [request]}).to_string());
    client.send(with_header(batch, "content-type", "application/json"))
}

fn batched_operation(table: &str, context: &str, body: Value) -> Value {
    json!({"operation": {"table": table, "partition_key": "ada", "context": context, "body": body}})
}

#[test]
fn delete_and_clear_remove_what_was_read() {
    let cluster = start(1, "n = 1");
    let client = cluster.client(0);
    for table in TYPES {
        let path = item_url(table, "ada");
        let delete = |context: &str| {
            let request = Request::delete(&path).context(context).expect("a valid header");
            client.send(request).assert_status(204).warnings().collect::<String>()
        };
        add(client, table, "television");
        add(client, table, "pen");
        let paid = read_context(client, table);
        add(client, table, "pen");

        assert_eq!(delete(&paid), "");
        assert_eq!(client.get(&path).json_body(), view(table, &["pen"]));
        let request = json!({"delete": {"table": table, "partition_key": "ada", "context": paid}});
        let batch = send_one(client, "/v1/batch", request).json_body();
        assert_eq!(batch["answers"][0]["status"], 204);

        let checkout = || with_header(clear(table, &paid), "idempotency-key", "order-1");
        assert_eq!(client.send(checkout()).json_body(), view(table, &["pen"]));
        let with_pen = read_context(client, table);
        add(client, table, "ink");
        client.send(with_header(checkout(), "prefer", "return=minimal")).assert_status(204);
        assert_eq!(client.send(clear(table, &paid)).json_body(), view(table, &["ink", "pen"]));

        let batch = |body| send_one(client, "/v1/batch", batched_operation(table, &with_pen, body));
        batch(json!({"add": "pen"})).assert_error(400, "bad_request");
        let cleared = batch(json!({"clear": true})).json_body();
        assert_eq!(cleared["answers"][0]["value"], view(table, &["ink"]));

        assert_eq!(client.apply_operation(&path, json!({"clear": true})), view(table, &[]));
        assert_eq!(delete(&read_context(client, table)), "");
    }
}

#[test]
fn delete_of_a_counter_leaves_only_a_racing_addition() {
    let config = ClusterConfig::from_toml("[tables.likes]\nreconciler = \"pn-counter\"\n");
    let cluster = Cluster::start(3, config);
    for round in 0..60 {
        let (path, client) = (item_url("likes", round.to_string()), cluster.client(round % 3));
        client.apply_operation(&path, json!({"add": 100}));
        let billed = client.get(&path).context_token();
        let delete = std::thread::scope(|scope| {
            let other = cluster.client((round + 1) % 3);
            let add = Request::post(format!("{path}/operations"), r#"{"add":1}"#);
            scope.spawn(move || {
                other.send(with_header(add, "idempotency-key", "one")).assert_status(200)
            });
            client.send(Request::delete(&path).context(&billed).expect("a valid header"))
        });
        delete.assert_status(204);
        assert_eq!(client.get(&format!("{path}?r=all")).json_body(), 1, "round {round}");
    }
}

#[test]
fn recreated_item_has_no_contents_that_a_replica_kept_from_before_the_delete() {
    let cluster = start(2, "n = 2\nr = 1\nw = 1");
    for table in TYPES {
        add(cluster.client(0), table, "television");
        read_converged_value(&cluster, &item_url(table, "ada"));
    }
    cluster.nodes[1].kill9();
    TYPES.iter().for_each(|table| add(cluster.client(0), table, "pen"));
    cluster.nodes[0].kill9();
    cluster.nodes[1].start();
    cluster.wait_for_peer_status(1, 0, false);
    for table in TYPES {
        wait_for_response(204, || cluster.client(1).delete(&item_url(table, "ada")));
        add(cluster.client(1), table, "ink");
    }
    cluster.restart(0);
    assert!(cluster.wait_healthy());
    for table in TYPES {
        let merged = read_converged_value(&cluster, &item_url(table, "ada"));
        assert_eq!(merged, view(table, &["ink", "pen"]));
    }
}

#[test]
fn removal_from_a_cart_is_exact_or_changes_nothing() {
    let cluster = start(1, "n = 1");
    let (client, table, path) = (cluster.client(0), "or-cart", item_url("or-cart", "ada"));
    let removals: [&dyn Fn(&str) -> Request; 3] = [
        &|paid| clear(table, paid),
        &|paid| operation(table, paid, r#"{"remove":"screw"}"#),
        &|paid| Request::delete(&path).context(paid).expect("a valid header"),
    ];
    for (later, left) in [(7, 7), (8, 108)] {
        for removal in removals {
            client.apply_operation(&path, json!({"set": "screw", "quantity": 0}));
            client.apply_operation(&path, json!({"add": "screw", "quantity": 100}));
            let paid = read_context(client, table);
            (0..later).for_each(|_| add(client, table, "screw"));
            let response = client.send(removal(&paid));
            assert_eq!(response.status == 409, left != later, "{}", response.text());
            assert_eq!(response.warnings().next(), None);
            assert_eq!(client.get(&path).json_body(), json!({"screw": left}));
        }
    }
    let paid = read_context(client, table);
    (0..8).for_each(|_| add(client, table, "screw"));
    let batch =
        send_one(client, "/v1/batch", batched_operation(table, &paid, json!({"clear": true})));
    assert_eq!(batch.json_body()["answers"][0]["code"], "operation_refused");
}

#[test]
fn removal_of_elements_keeps_the_additions_that_it_has_not_read() {
    let cluster = start(3, "");
    let removals = [
        ("or-cart", json!({"remove": "apple"}), json!({"apple": 1, "fig": 1})),
        ("or-cart", json!({"set": "apple", "quantity": 3}), json!({"apple": 4, "fig": 1})),
        ("or-set", json!({"remove": "apple"}), json!(["apple", "fig"])),
        ("or-set", json!({"remove_all": ["apple", "fig"]}), json!(["apple"])),
        ("lww-map", json!({"unset": ["apple", "fig"]}), json!({"apple": 1})),
    ];
    for (table, removal, expected) in removals {
        // The later addition has the same coordinator as the removal, or another one.
        for (adder, is_batch) in [(0, false), (1, false), (1, true)] {
            let client = cluster.client(0);
            client.apply_operation(&item_url(table, "ada"), json!({"clear": true}));
            add(client, table, "apple");
            add(client, table, "fig");
            let read = read_context(client, table);
            add(cluster.client(adder), table, "apple");
            let result = if is_batch {
                let request = batched_operation(table, &read, removal.clone());
                send_one(client, "/v1/batch", request).json_body()["answers"][0]["value"].clone()
            } else {
                client.send(operation(table, &read, &removal.to_string())).json_body()
            };
            assert_eq!(result, expected, "{table}: {removal}");
            assert_eq!(read_converged_value(&cluster, &item_url(table, "ada")), expected);
        }
    }
}

#[test]
fn delete_of_a_merged_cart_union_is_rejected() {
    let config = "[tables.baskets]\nreconciler = \"cart-union\"\nn = 1\n";
    let cluster = Cluster::start(1, ClusterConfig::from_toml(config));
    let (client, path) = (cluster.client(0), item_url("baskets", "ada"));
    let put =
        |product: usize| client.put(&path, format!(r#"{{"{product}":1}}"#)).assert_status(204);
    (0..16).for_each(|product| drop(put(product)));
    let paid = read_context(client, "baskets");
    // This one exceeds the limit of siblings, so it is merged with the others.
    put(16);
    let delete = |context: &str| {
        client.send(Request::delete(&path).context(context).expect("a valid header"))
    };
    let before = client.get(&path);
    delete(&paid).assert_error(409, "version_too_old");
    assert_eq!(client.get(&path).context_token(), before.context_token());
    delete(&before.context_token()).assert_status(204);
    client.get(&path).assert_status(404);
}

#[test]
fn clear_of_a_counter_subtracts_what_was_read_once() {
    let cluster = Cluster::start(
        3,
        ClusterConfig::from_toml("[tables.likes]\nreconciler = \"pn-counter\"\n"),
    );
    let (client, path) = (cluster.client(0), item_url("likes", "ada"));
    let add = |node: usize, amount: i64| {
        let request =
            Request::post(format!("{path}/operations"), json!({"add": amount}).to_string());
        cluster
            .client(node)
            .send(with_header(request, "idempotency-key", &amount.to_string()))
            .assert_status(200);
    };
    (0..3).for_each(|node| add(node, 100 << node));
    let billed = read_context(client, "likes");
    (0..3).for_each(|node| add(node, 1 << node));
    for node in 0..2 {
        let request =
            with_header(clear("likes", &billed), "idempotency-key", &format!("clear-{node}"));
        assert_eq!(cluster.client(node).send(request).json_body(), 7);
    }

    let billed = read_context(client, "likes");
    client.apply_operation(&path, json!({"add": 10}));
    client.send(clear("likes", &billed)).assert_error(409, "operation_refused");
    let delete = client.send(Request::delete(&path).context(&billed).expect("a valid header"));
    delete.assert_error(409, "operation_refused");
    assert_eq!(client.get(&path).json_body(), 17);
    assert_eq!(client.apply_operation(&path, json!({"clear": true})), 0);

    // The retry of a delete finds nothing to subtract.
    for node in 0..3 {
        client.apply_operation(&path, json!({"add": 5}));
        let delete =
            Request::delete(&path).context(&read_context(client, "likes")).expect("a valid header");
        client.send(delete.clone()).assert_status(204);
        cluster.client(node).send(delete).assert_status(204);
        client.get(&path).assert_status(404);
    }
}

#[test]
fn clear_works_on_a_replica_that_lacks_what_was_read() {
    let cluster = start(2, "n = 2\nr = 1\nw = 1");
    cluster.nodes[1].kill9();
    let contexts = TYPES.map(|table| {
        add(cluster.client(0), table, "television");
        add(cluster.client(0), table, "pen");
        let paid = read_context(cluster.client(0), table);
        add(cluster.client(0), table, "pen");
        paid
    });
    cluster.nodes[0].kill9();
    cluster.nodes[1].start();
    cluster.wait_for_peer_status(1, 0, false);
    for (table, paid) in TYPES.into_iter().zip(contexts) {
        wait_for_response(404, || cluster.client(1).get(&item_url(table, "ada")));
        add(cluster.client(1), table, "ink");
        assert_eq!(cluster.client(1).send(clear(table, &paid)).json_body(), view(table, &["ink"]));
    }
    cluster.restart(0);
    assert!(cluster.wait_healthy());
    for table in TYPES {
        let merged = read_converged_value(&cluster, &item_url(table, "ada"));
        assert_eq!(merged, view(table, &["ink", "pen"]));
    }
}

#[test]
fn clear_removes_the_writes_of_truncated_actors() {
    let cluster = start(3, "max_actors = 2\nw = 3");
    for table in TYPES {
        for (node, element) in [(0, "a"), (1, "b"), (2, "c"), (0, "d")] {
            add(cluster.client(node), table, element);
        }
        let paid = read_context(cluster.client(0), table);
        add(cluster.client(0), table, "pen");
        assert_eq!(cluster.client(2).send(clear(table, &paid)).json_body(), view(table, &["pen"]));
    }
}

#[test]
fn context_of_a_clear_is_a_condition_in_a_strict_table() {
    let cluster = start(1, "consistency = \"strict\"");
    let client = cluster.client(0);
    for table in TYPES {
        wait_for_response(404, || client.get(&item_url(table, "ada")));
        add(client, table, "television");
        let stale = read_context(client, table);
        add(client, table, "pen");
        client.send(clear(table, &stale)).assert_status(412);
        for (context, status) in [(stale, 409), (read_context(client, table), 200)] {
            let request = batched_operation(table, &context, json!({"clear": true}));
            send_one(client, "/v1/transaction", request).assert_status(status);
        }
        assert_eq!(client.get(&item_url(table, "ada")).json_body(), view(table, &[]));
    }
}

#[test]
fn context_of_a_response_without_a_view_is_rejected() {
    for (settings, [clear_status, delete_status]) in
        [("n = 1", [400, 400]), ("consistency = \"strict\"", [412, 412])]
    {
        let cluster = start(1, settings);
        let client = cluster.client(0);
        let (table, path) = ("or-cart", item_url("or-cart", "ada"));
        wait_for_response(404, || client.get(&path));
        add(client, table, "lamp");
        // The second request is a retry.
        for _ in 0..2 {
            let request = Request::post(format!("{path}/operations"), r#"{"add":"pear"}"#);
            let request = with_header(request, "idempotency-key", "pear");
            let response = client.send(with_header(request, "prefer", "return=minimal"));
            let context = response.assert_status(204).context_token();
            client.send(clear(table, &context)).assert_status(clear_status);
            let delete = Request::delete(&path).context(&context).expect("a valid header");
            client.send(delete).assert_status(delete_status);
            assert_eq!(client.get(&path).json_body(), view(table, &["lamp", "pear"]));
        }
    }
}
