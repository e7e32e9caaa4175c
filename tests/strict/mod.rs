//! Integration tests of strict (linearizable, Raft-replicated) tables on real nodes.

mod bank;
mod contention;
mod corruption;
mod counters;
mod indexes;
mod leader_failover;
mod membership;
mod module_upgrades;
mod recovery;
mod status;
mod stock;
mod table_copy;
mod table_names;
mod witness;

use hyper::Method;
use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, HttpClient, Node, Reply, Request, ResponseExt, eventually, item_url,
    item_version, wait_for_response, wait_fully_replicated, wait_until,
};

/// Config of the strict table that most tests use.
const STRICT_TABLE_CONFIG: &str = "[tables.locks]\nconsistency = \"strict\"\n";

fn etag(response: &Reply) -> String {
    response.header("etag").expect("an ETag").to_owned()
}

/// Starts three nodes and then creates a strict table, so that it has three replicas from the start
/// and tolerates one failure.
fn start_replicated_cluster() -> Cluster {
    let cluster = Cluster::start(3, ClusterConfig::default());
    cluster.client(0).create_table("locks", json!({"consistency": "strict"}));
    // Wait until strict tables are available.
    wait_for_response(404, || cluster.client(0).get(&item_url("locks", "none")));
    cluster
}

/// Builds a PUT request with one extra header.
fn put_with_header(path: &str, value: &str, name: &'static str, header_value: &str) -> Request {
    with_header(Request::put(path, value.to_owned()), name, header_value)
}

/// Creates, conditionally updates, deletes and recreates an item, sending each request to the next
/// node.
fn check_item_lifecycle(nodes: &[&HttpClient], path: &str) {
    let mut rotation = nodes.iter().cycle();
    let mut next_node = || *rotation.next().expect("there is a node");
    next_node().get(path).assert_error(404, "not_found");
    let create_response =
        next_node().send(put_with_header(path, "a", "if-none-match", "*")).assert_status(204);
    let rejection = next_node().send(put_with_header(path, "b", "if-none-match", "*"));
    assert_eq!(
        (item_version(&rejection), etag(&rejection)),
        (item_version(&create_response), etag(&create_response))
    );
    rejection.assert_error(412, "precondition_failed");
    let read = next_node().get(path).assert_status(200);
    assert_eq!(
        (read.text(), item_version(&read)),
        ("a".to_owned(), item_version(&create_response))
    );
    let update_response =
        next_node().put_with_context(path, "c", &read.context_token()).assert_status(204);
    assert!(item_version(&update_response) > item_version(&create_response));
    let stale_write = next_node().put_with_context(path, "d", &read.context_token());
    stale_write.assert_error(412, "precondition_failed");
    assert_eq!(next_node().get_text(path), "c");
    let delete = with_header(Request::delete(path), "if-match", &etag(&update_response));
    let delete_response = next_node().send(delete).assert_status(204);
    assert!(item_version(&delete_response) > item_version(&update_response));
    next_node().delete(path).assert_error(404, "not_found");
    let recreate_response = next_node().put(path, "e").assert_status(204);
    assert!(item_version(&recreate_response) > item_version(&delete_response));
}

#[test]
fn strict_items_and_idempotency_keys_survive_restart() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    let node = cluster.client(0);
    check_item_lifecycle(&[node], &item_url("locks", "a"));
    let idempotent_put =
        || put_with_header(&item_url("locks", "b"), "first", "idempotency-key", "5c1d");
    let first = node.send(idempotent_put()).assert_status(204);
    let second = node.put(&item_url("locks", "b"), "second").assert_status(204);
    for restart in [false, true] {
        if restart {
            cluster.nodes[0].kill9();
            cluster.restart(0);
        }
        let retry = node.send(idempotent_put()).assert_status(204);
        assert_eq!(item_version(&retry), item_version(&first));
        let read = node.get(&item_url("locks", "b")).assert_status(200);
        assert_eq!(
            (read.text(), item_version(&read)),
            ("second".to_owned(), item_version(&second))
        );
        assert_eq!(node.get_text(&item_url("locks", "a")), "e");
    }
}

#[test]
fn reads_on_any_node_see_latest_write() {
    let cluster = Cluster::start(3, ClusterConfig::default());
    cluster.client(0).create_table("locks", json!({"consistency": "strict"}));
    let nodes: Vec<&HttpClient> = (0..3).map(|node| cluster.client(node)).collect();
    // Use enough items that every node is the Raft leader for some of them.
    for number in 0..12 {
        check_item_lifecycle(&nodes, &item_url("locks", format!("k{number}")));
    }
    let path = item_url("locks", "counted");
    let mut last_version = 0;
    for number in 0..30 {
        let put_response = nodes[number % 3].put(&path, number.to_string()).assert_status(204);
        assert!(item_version(&put_response) > last_version);
        last_version = item_version(&put_response);
        let read = nodes[(number + 1) % 3].get(&path).assert_status(200);
        assert_eq!((read.text(), item_version(&read)), (number.to_string(), last_version));
    }
    // Stale reads may lag, but eventually return the latest value.
    wait_until("every member has the last value", || {
        let stale_read = |node: &&HttpClient| node.get(&format!("{path}?stale=true"));
        nodes.iter().all(|node| stale_read(node).text() == "29")
    });
}

#[test]
fn strict_table_definition_rejects_incompatible_settings() {
    let cluster = Cluster::start(1, ClusterConfig::from_toml(STRICT_TABLE_CONFIG));
    let node = cluster.client(0);
    let path = "/v1/tables/locks";
    let definition = node.get(path).assert_status(200).json_body();
    assert_eq!(definition["consistency"], "strict");
    for eventual_setting in ["n", "r", "w", "quorum", "fold_above", "max_siblings", "max_actors"] {
        assert_eq!(definition[eventual_setting], Value::Null, "{eventual_setting}");
    }
    node.put(path, definition.to_string()).assert_status(200);
    node.put(path, json!({"consistency": "strict", "n": 1}).to_string()).assert_status(200);
    let assert_rejected = |method: Method, body: Value| {
        let request = Request::new(method, path).body(body.to_string());
        node.send(request).assert_error(422, "invalid_table");
    };
    assert_rejected(Method::PUT, json!({"consistency": "strict", "n": 3}));
    assert_rejected(Method::PUT, json!({}));
    assert_rejected(Method::PATCH, json!({"consistency": "eventual"}));
    assert_rejected(Method::PATCH, json!({"reconciler": "lww"}));
    let run = |arguments: &[&str]| cluster.nodes[0].cli(arguments).assert_exit_code(0).text();
    run(&["table", "set", "names", "--consistency", "strict"]);
    assert!(run(&["table", "show", "names"]).contains("strict"));
    assert_eq!(node.get("/v1/tables/names").json_body()["consistency"], "strict");
}
