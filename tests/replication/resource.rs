//! Tests `/v1/replications`: validation, table creation, status, identity and the loss of nodes.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::thread;

use hyper::Method;
use serde_json::{Value, json};

use super::{Link, add, send_json, start_site, wait_caught_up, wait_for_status};
use crate::common::{
    HttpClient, ResponseExt, item_url, read_module, wait_for_response, wait_until,
};

const PATH: &str = "/v1/replications/east";

fn put_table(http: &HttpClient, name: &str, definition: Value) {
    http.put(&format!("/v1/tables/{name}?timeout_ms=60000"), definition.to_string())
        .assert_status(201);
}

fn drop_table(http: &HttpClient, name: &str) {
    http.delete(&format!("/v1/tables/{name}?confirm={name}&timeout_ms=60000")).assert_status(204);
}

/// Starts a server that sends `response` to one request, and returns its URL.
fn mock_source(response: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    thread::spawn(move || {
        let (mut stream, _) = listener.accept()?;
        BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        stream.write_all(response.as_bytes())
    });
    url
}

/// Waits until a table has `state` and an error that contains `text`.
#[track_caller]
fn wait_for_error(http: &HttpClient, table: usize, state: &str, text: &str) -> Value {
    wait_for_status(http, "east", |status| {
        let table = &status["tables"][table];
        table["state"] == state && table["error"].as_str().is_some_and(|error| error.contains(text))
    })
}

#[test]
fn invalid_replications_change_nothing() {
    let (source, destination) = (start_site(1, 4, ""), start_site(1, 4, ""));
    let (east, west, link) = (source.client(0), destination.client(0), Link::to(&source));
    for name in ["good", "sorted", "limited", "mixed"] {
        put_table(east, name, json!({"n": 1, "changes": "1h"}));
    }
    put_table(east, "no-feed", json!({"n": 1}));
    put_table(east, "no-history", json!({"consistency": "strict"}));
    put_table(east, "full", json!({"consistency": "strict", "history": "1h"}));
    put_table(
        east,
        "typed",
        json!({"consistency": "strict", "history": "1h", "reconciler": "counter"}),
    );
    put_table(west, "typed", json!({"consistency": "strict"}));
    put_table(west, "sorted", json!({"n": 1, "sort_keys": true}));
    put_table(west, "limited", json!({"n": 1, "max_actors": 5}));
    put_table(west, "mixed", json!({"consistency": "strict"}));
    put_table(west, "full", json!({"consistency": "strict"}));
    wait_until("the table has an item", || {
        west.put(&item_url("full", "k"), "v").status.is_success()
    });
    let tables = west.get("/v1/tables").json_body();

    let (url, cut_link) = (&link.urls()[0], Link::to(&source));
    cut_link.cut();
    let mock = |status: &str, rest: &str| json!({"from": [mock_source(format!("HTTP/1.1 {status}\r\n{rest}"))]});
    let location = format!("location: {url}/v1/tables/good/replication?format=1\r\n\r\n");
    let key = format!("kf_{}_{}", "a".repeat(16), "a".repeat(52));
    for (change, expected) in [
        (json!({"from": []}), "from: expected"),
        (json!({"from": url}), "from: expected"),
        (json!({"from": [url.replace("http", "ftp")]}), "scheme"),
        (json!({"from": [url.replace("//", "//user:confidential@")]}), "credentials"),
        (json!({"from": cut_link.urls()}), "unreachable"),
        (json!({"from": [url, destination.nodes[0].endpoint()], "tables": ["full"]}), "itself"),
        (mock("307 Temporary Redirect", &location), "redirects are not followed"),
        (mock("200 OK", "\r\nconfidential"), "expected a kinfold table description"),
        (mock("404 Not Found", "\r\nconfidential"), "not from a kinfold node"),
        (mock("200 OK", &format!("\r\n{}", " ".repeat(33 << 20))), "sent more than"),
        (json!({"tables": null}), "tables: expected"),
        (json!({"tables": ["a/b"]}), "tables: a name"),
        (json!({"tables": ["good", "missing"]}), "no_such_table"),
        (json!({"tables": ["good", "no-feed"]}), "kinfold table set no-feed --changes"),
        (json!({"tables": ["good", "no-history"]}), "kinfold table set no-history --history"),
        (json!({"tables": ["good", "sorted"]}), "sort_keys differs"),
        (json!({"tables": ["good", "mixed"]}), "consistency differs"),
        (json!({"tables": ["good", "limited"]}), "max_actors"),
        (json!({"tables": ["good", "full"]}), "must be empty"),
        (json!({"tables": ["good", "typed"]}), "only one side has a reconciler"),
        (json!({"key": "kf_confidential"}), "key: "),
        (json!({"key": key}), "no secret"),
        (json!({"ca": "confidential"}), "ca: "),
        (json!({"ca": "-----BEGIN PRIVATE KEY-----"}), "without a private key"),
        (json!({"table": "good"}), "unknown field"),
    ] {
        let mut body = json!({"from": [url], "tables": ["good"]});
        for (field, value) in change.as_object().expect("an object") {
            body[field] = value.clone();
        }
        let detail =
            send_json(west, Method::PUT, PATH, &body).assert_error(422, "invalid_replication");
        assert!(detail.contains(expected) && !detail.contains("confidential"), "{body}: {detail}");
    }
    assert_eq!(west.get("/v1/tables").json_body(), tables);
    assert_eq!(west.get("/v1/replications").json_body(), json!({"replications": []}));
    west.delete(PATH).assert_error(404, "no_such_replication");
    east.get("/v1/tables/good/replication?format=2").assert_error(409, "replication_conflict");

    // Replications must not overlap, form a cycle of standbys, or abandon a standby.
    drop_table(west, "full");
    add(west, "east", &link, &["good", "full"]).assert_status(201);
    for (name, table) in [("second", "good"), ("second", "full"), ("east", "good")] {
        add(west, name, &link, &[table]).assert_error(422, "invalid_replication");
    }
    add(east, "west", &Link::to(&destination), &["full"]).assert_error(422, "invalid_replication");
    send_json(west, Method::PATCH, PATH, &json!({"paused": 1}))
        .assert_error(422, "invalid_replication");
    west.delete(PATH).assert_error(409, "replication_conflict");
    drop_table(west, "full");
    west.delete(PATH).assert_status(204);
    west.get(PATH).assert_error(404, "no_such_replication");
    west.get("/v1/tables/good").assert_status(200);
}

#[test]
fn tables_are_created_and_stay_comparable_with_the_source() {
    let (source, destination) = (start_site(1, 4, ""), start_site(1, 8, ""));
    let (east, west, link) = (source.client(0), destination.client(0), Link::to(&source));
    // A validator is transferred like a merge module, and its law check is much faster.
    let validator = read_module("test/accounts/validator.wasm");
    east.put("/v1/reconcilers/rules?timeout_ms=60000", validator).assert_status(201);
    let notes = json!({"n": 1, "changes": "1h", "reconciler": "lww"});
    put_table(east, "notes", notes.clone());
    put_table(
        east,
        "accounts",
        json!({"consistency": "strict", "history": "1h", "validator": "rules", "indexes": {"by": "/a"}}),
    );
    let add_tables = || add(west, "east", &link, &["notes", "accounts"]);
    add_tables().assert_status(201);
    for (table, setting) in
        [("notes", "folds_with"), ("accounts", "validator"), ("accounts", "indexes")]
    {
        let read = |http: &HttpClient| {
            http.get(&format!("/v1/tables/{table}")).json_body()[setting].take()
        };
        assert_eq!(read(west), read(east), "{setting}");
    }
    wait_caught_up(west, "east");
    assert_eq!(add_tables().assert_status(200).json_body()["state"], "following");

    // A table pauses while its modules or limits differ.
    for (key, change) in
        [("digests", json!({"reconciler": "none"})), ("max_actors", json!({"max_actors": 30}))]
    {
        let patch =
            |http| send_json(http, Method::PATCH, "/v1/tables/notes?confirm=notes", &change);
        patch(east).assert_status(200);
        wait_for_error(west, 0, "paused", key);
        east.put(&item_url("notes", key), "v").assert_status(204);
        west.get(&item_url("notes", key)).assert_status(404);
        patch(west).assert_status(200);
        wait_caught_up(west, "east");
        west.get(&item_url("notes", key)).assert_status(200);
    }

    // A table that is created again on either side is a different table.
    drop_table(east, "notes");
    put_table(east, "notes", notes.clone());
    let status = wait_for_error(west, 0, "failed", "dropped at the source");
    assert_eq!([&status["state"], &status["tables"][1]["state"]], ["failed", "following"]);
    drop_table(west, "notes");
    put_table(west, "notes", notes);
    wait_for_error(west, 0, "failed", "dropped at the destination");
    let metrics = west.get("/metrics").text();
    assert!(metrics.contains(r#"kinfold_replication_failed{replication="east",table="notes"} 1"#));
    add_tables().assert_status(200);
    wait_caught_up(west, "east");

    // So is a table of a new cluster at the same address.
    source.nodes[0].kill9();
    source.nodes[0].wipe_data();
    source.restart(0);
    wait_for_error(west, 1, "failed", "another cluster");
}

#[test]
fn replication_survives_lost_nodes_and_every_node_reports_it() {
    let source = start_site(3, 4, "[tables.notes]\nchanges = \"1h\"");
    let (destination, link) = (start_site(3, 8, ""), Link::to(&source));
    let write = |key| {
        wait_for_response(204, || source.client(2).put(&item_url("notes", key), "v"));
    };
    let exists = |http: &HttpClient, key| {
        matches!(http.get(&item_url("notes", key)).status.as_u16(), 200 | 300)
    };
    write("first");
    add(destination.client(0), "east", &link, &["notes"]).assert_status(201);
    let status = wait_caught_up(destination.client(1), "east");
    let owner = destination.node_index(status["tables"][0]["node"].as_str().expect("a node"));
    let west = destination.client((owner + 1) % 3);

    let pause = |paused| {
        send_json(west, Method::PATCH, PATH, &json!({"paused": paused})).assert_status(200)
    };
    pause(true);
    let status = wait_for_status(west, "east", |status| status["lag_ms"].as_u64() > Some(1_000));
    assert_eq!(status["state"], "paused");
    link.cut();
    pause(false);
    for node in &destination.nodes {
        let status = wait_for_error(node.http(), 0, "following", "unreachable");
        wait_for_status(node.http(), "east", |later| {
            later["lag_ms"].as_u64() > status["lag_ms"].as_u64()
        });
        assert!(node.http().get("/metrics").text().contains("kinfold_replication_lag_seconds{"));
    }

    destination.nodes[owner].kill9();
    source.nodes[0].kill9();
    link.heal();
    write("second");
    wait_until("another node continues", || exists(west, "second"));

    wait_for_status(west, "east", |status| status["error"].is_null());
}
