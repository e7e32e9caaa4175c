//! Tests of change history and secondary indexes.

use std::time::Duration;

use kinfold_causality::id::TableId;
use kinfold_node::strict_client::{PageOptions, Pager};
use kinfold_protocol::scan::KeyRange;
use kinfold_strict::derived::hidden_table_id;

use super::*;

const ORDERS_PATH: &str = "/v1/tables/orders";
const JSON_HEADERS: [(&str, &str); 1] = [("content-type", "application/json")];
/// Maximum number of times that a test polls for background work to finish.
const MAX_POLLS: usize = 6_000;

async fn serve_orders_table(extra_settings: Value) -> TestServer {
    let server = serve().await;
    let mut definition = json!({"consistency": "strict", "sort_keys": true});
    let settings = definition.as_object_mut().expect("settings");
    settings.extend(extra_settings.as_object().expect("settings").clone());
    let create_response = server.put(ORDERS_PATH, &[], definition.to_string()).await;
    assert_eq!(create_response.status, 201, "{create_response:?}");
    server
}

async fn patch_table(server: &TestServer, settings: Value) {
    let patch_request = server.send(Method::PATCH, ORDERS_PATH, &[], settings.to_string());
    assert_eq!(patch_request.await.status, 200);
}

async fn put(server: &TestServer, key: &str, value: Value) -> TestResponse {
    let path = format!("{ORDERS_PATH}/items/{key}");
    server.put(&path, &JSON_HEADERS, value.to_string()).await
}

/// Returns the sort keys from all pages of an index query, or `None` while the index is being
/// built.
async fn query_index(server: &TestServer, query: &str) -> Option<Vec<String>> {
    let path = format!("{ORDERS_PATH}/indexes/{}", query.replace('"', "%22"));
    let separator = if path.contains('?') { '&' } else { '?' };
    let (mut keys, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = server.get(&format!("{path}{separator}cursor={cursor}")).await;
        if page.status == 503 {
            page.assert_problem(503, "index_building");
            return None;
        }
        let page = page.json();
        let items = page["items"].as_array().unwrap_or_else(|| panic!("{page}"));
        let key = |item: &Value| item["sort_key"].as_str().expect("a key").to_owned();
        keys.extend(items.iter().map(key));
        match page["cursor"].as_str() {
            Some(next) => cursor = next.to_owned(),
            None => return Some(keys),
        }
    }
}

/// Advances the test clock until `condition` is true. Panics after `MAX_POLLS` attempts.
async fn wait_until(server: &TestServer, description: &str, condition: impl AsyncFn() -> bool) {
    for _ in 0..MAX_POLLS {
        if condition().await {
            return;
        }
        server.cluster.clock.advance_ms(50);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until: {description}");
}

/// Waits until an index query returns exactly these sort keys.
async fn wait_for_index_results(server: &TestServer, query: &str, keys: &[&str]) {
    let matches =
        async || query_index(server, query).await.is_some_and(|found_keys| found_keys == keys);
    wait_until(server, &format!("{query} gives {keys:?}"), matches).await;
}

/// Returns whether any partition has index or history rows of `table`.
async fn has_derived_rows(server: &TestServer, table: TableId) -> bool {
    let (node, range) = (&server.cluster.nodes[0], KeyRange::for_table(hidden_table_id(table)));
    let mut pager = Pager::new(node.tables()["orders"].id, range, node.strict().groups());
    while !pager.is_done() {
        let pages = pager.next(node.strict(), PageOptions::default()).await.expect("a page");
        if !pages[0].items.is_empty() {
            return true;
        }
    }
    false
}

#[tokio::test]
async fn global_index_matches_first_field_and_sorts_by_second() {
    let server = serve_orders_table(json!({"indexes": {"by_day": ["/customer", "/day"]}})).await;
    for (key, customer, day) in [
        ("a/1", json!("42"), json!("2026-02")),
        ("b/2", json!("42"), json!(10)),
        ("c/3", json!("42"), json!(9.5)),
        ("d/4", json!("42"), json!("2025-12")),
        ("e/5", json!(42), json!(1)),
        ("f/6", json!("42"), json!(null)),
    ] {
        put(&server, key, json!({"customer": customer, "day": day})).await;
    }
    for (query, keys) in [
        (r#"by_day/"42""#, &["3", "2", "4", "1"][..]),
        (r#"by_day/"42"?reverse=true&limit=1"#, &["1", "4", "2", "3"]),
        (r#"by_day/"42"?start=10&end="2026-02"&keys_only=true"#, &["2", "4"]),
        (r#"by_day/"42"?prefix="2026""#, &["1"]),
        ("by_day/42.0", &["5"]),
        ("by_day/true", &[]),
    ] {
        wait_for_index_results(&server, query, keys).await;
    }
    let page = server.get(&format!("{ORDERS_PATH}/indexes/by_day/42")).await;
    let scan_page = server.get(&format!("{ORDERS_PATH}/items/e")).await;
    assert_eq!(page.json()["items"], scan_page.json()["items"]);
    put(&server, "e/5", json!({"customer": "42", "day": 0})).await;
    server.delete(&format!("{ORDERS_PATH}/items/a/1"), &[]).await;
    // Even while the index is stale, a query never returns an item whose indexed value has changed.
    assert_eq!(query_index(&server, "by_day/42").await, Some(Vec::new()));
    wait_for_index_results(&server, r#"by_day/"42"?keys_only=true"#, &["5", "3", "2", "4"]).await;
    wait_for_index_results(&server, "by_day/42?keys_only=true", &[]).await;
}

#[tokio::test]
async fn local_index_is_strongly_consistent() {
    let by_day = json!({"keys": ["/day"], "within": true});
    let server = serve_orders_table(json!({"indexes": {"by_day": by_day}})).await;
    let large = "x".repeat(5_000);
    for (key, day) in [("a/1", 3), ("a/2", 1), ("b/3", 1), ("a/4", 2), ("a/2", 3)] {
        let padding = if key == "a/4" { &large[..] } else { "" };
        put(&server, key, json!({"day": day, "more": padding})).await;
    }
    for (query, keys) in [
        ("by_day?partition_key=a&limit=2", &["4", "1", "2"][..]),
        ("by_day?partition_key=a&start=3&reverse=true", &["2", "1"]),
        ("by_day/3?partition_key=a", &["1", "2"]),
        ("by_day/1?partition_key=a", &[]),
        ("by_day/1?partition_key=b", &["3"]),
    ] {
        assert_eq!(query_index(&server, query).await.expect(query), keys, "{query}");
    }
}

#[tokio::test]
async fn invalid_index_requests_are_rejected_without_side_effects() {
    let local_index = json!({"keys": ["/a", "/b"], "within": true});
    let server = serve_orders_table(json!({"indexes": {"one": "/a", "within": local_index}})).await;
    for (query, expected_text) in [
        ("one/ada", "goes in quotes"),
        ("one/null", "a JSON string, number or boolean"),
        ("one", "needs a value"),
        ("one/1?start=1", "no second field"),
        ("one/1?partition_key=a", "omit partition_key"),
        ("within/1", "specify one with ?partition_key="),
        ("within/1?partition_key=a&prefix=1", "only a string"),
    ] {
        let rejected_response = server.get(&format!("{ORDERS_PATH}/indexes/{query}")).await;
        let detail = rejected_response.assert_problem(400, "bad_request");
        assert!(detail.contains(expected_text), "{query}: {detail}");
    }
    let unknown_index_response = server.get(&format!("{ORDERS_PATH}/indexes/two/1")).await;
    assert!(unknown_index_response.assert_problem(404, "no_such_index").contains("one, within"));
    let oversized_value = json!({"a": "x".repeat(1_025)});
    let rejected_response = put(&server, "k/1", oversized_value.clone()).await;
    assert!(rejected_response.assert_problem(422, "value_refused").contains("/a"));
    let put_request = |key, value| json!({"put": {"table": "orders", "partition_key": "k", "sort_key": key, "value": value}});
    let transaction =
        json!({"requests": [put_request("1", oversized_value), put_request("2", json!({"a": 1}))]});
    let rejected_response = server.post("/v1/transaction", transaction.to_string()).await;
    rejected_response.assert_problem(409, "transaction_refused");
    let scan_page = server.get(&format!("{ORDERS_PATH}/items/k")).await;
    assert_eq!(scan_page.json()["items"], json!([]));
    for (key, value) in [("indexes", json!({"a": "/a"})), ("history", json!("1h"))] {
        let eventual_definition = json!({ key: value }).to_string();
        let rejected_response = server.put("/v1/tables/other", &[], eventual_definition).await;
        assert!(rejected_response.assert_problem(422, "invalid_table").contains("strict"));
    }
    let history = server.get(&format!("{ORDERS_PATH}/changes?every=true")).await;
    assert!(history.assert_problem(409, "no_changes_kept").contains("--history"));
}

#[tokio::test]
async fn oversized_field_that_predates_an_index_is_tolerated_until_it_changes() {
    let server = serve_orders_table(json!({})).await;
    let (old, new) = ("x".repeat(2_000), "y".repeat(2_000));
    put(&server, "k/1", json!({"a": old, "b": 1})).await;
    patch_table(&server, json!({"indexes": {"both": ["/a", "/b"]}})).await;
    assert!(put(&server, "k/1", json!({"a": old, "b": 2})).await.status.is_success());
    let write = |key, value| json!({"put": {"table": "orders", "partition_key": key, "sort_key": "1", "value": value}});
    let writes = json!({"requests": [write("k", json!({"a": old})), write("other", json!({}))]});
    assert_eq!(server.post("/v1/transaction", writes.to_string()).await.status, 200);
    for value in [json!({"a": new, "b": 2}), json!({"a": old, "b": new})] {
        put(&server, "k/1", value).await.assert_problem(422, "value_refused");
    }
}

#[tokio::test]
async fn index_is_added_dropped_and_rebuilt_on_populated_table() {
    let server = serve_orders_table(json!({})).await;
    // Write enough items to span more Raft groups than a node may scan concurrently while building
    // an index.
    let keys: Vec<String> = (100..220).map(|number| number.to_string()).collect();
    for key in &keys {
        put(&server, &format!("p{key}/{key}"), json!({"colour": "red"})).await;
    }
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let lookup = r#"by_colour/"red"?keys_only=true&limit=7"#;
    let table = server.cluster.nodes[0].tables()["orders"].id;
    for deleted_count in 0..2 {
        patch_table(&server, json!({"indexes": {"by_colour": "/colour"}})).await;
        let is_complete = async || {
            let found_keys = query_index(&server, lookup).await;
            found_keys
                .inspect(|found_keys| assert_eq!(found_keys, &keys[deleted_count..]))
                .is_some()
        };
        wait_until(&server, "the index is complete", is_complete).await;
        patch_table(&server, json!({"indexes": null})).await;
        let is_purged = async || !has_derived_rows(&server, table).await;
        wait_until(&server, "the index rows are deleted", is_purged).await;
        server.delete(&format!("{ORDERS_PATH}/items/p100/100"), &[]).await;
    }
}

#[tokio::test]
async fn index_is_dropped_with_its_table() {
    let server = serve_orders_table(json!({"indexes": {"by_colour": "/colour"}})).await;
    for key in ["a/1", "b/2", "c/3"] {
        put(&server, key, json!({"colour": "red"})).await;
    }
    let lookup = r#"by_colour/"red"?keys_only=true"#;
    wait_for_index_results(&server, lookup, &["1", "2", "3"]).await;
    let node = &server.cluster.nodes[0];
    let table = node.tables()["orders"].clone();
    let delete_response = server.delete(&format!("{ORDERS_PATH}?confirm=orders"), &[]).await;
    assert_eq!(delete_response.status, 204);
    server.put(ORDERS_PATH, &[], r#"{"consistency":"strict"}"#).await;
    assert!(!has_derived_rows(&server, table.id).await);
}

#[tokio::test]
async fn history_records_every_change_with_previous_value() {
    let server = serve_orders_table(json!({"history": "1h"})).await;
    let path = format!("{ORDERS_PATH}/changes?every=true");
    let initial_page = server.get(&path).await.json();
    let first = put(&server, "a/1", json!(1)).await;
    put(&server, "a/1", json!(2)).await;
    let delete_response = server.delete(&format!("{ORDERS_PATH}/items/a/1"), &[]).await;
    let put_request = |key, value| json!({"put": {"table": "orders", "partition_key": key, "sort_key": "1", "value": value}});
    let both = json!({"requests": [put_request("a", 3), put_request("b", 4)]});
    server.post("/v1/transaction", both.to_string()).await;
    put(&server, "a/1?expires=1s", json!(5)).await;
    let is_expired = async || server.get(&format!("{ORDERS_PATH}/items/a/1")).await.status == 404;
    wait_until(&server, "the item expires", is_expired).await;
    let cursor_of = |page: &Value| page["cursor"].as_str().expect("a cursor").to_owned();
    let (mut cursor, mut changes) = (cursor_of(&initial_page), Vec::new());
    loop {
        let page = server.get(&format!("{path}&limit=2&cursor={cursor}")).await.json();
        cursor = cursor_of(&page);
        match page["items"].as_array().expect("items") {
            items if items.is_empty() => break,
            items => changes.extend(items.clone()),
        }
    }
    let (changes_a, changes_b): (Vec<Value>, Vec<Value>) =
        changes.into_iter().partition(|change| change["partition_key"] == "a");
    let both = |change: &Value| json!([change["old"]["value"], change["value"]]);
    let expected = json!([[null, 1], [1, 2], [2, null], [null, 3], [3, 5], [5, null]]);
    assert_eq!(changes_a.iter().map(both).collect::<Value>(), expected);
    assert_eq!(changes_a[0]["version"].to_string(), first.header("kinfold-version"));
    assert_eq!(changes_a[1]["old"]["etag"], first.header("etag"));
    assert_eq!(changes_a[2]["version"].to_string(), delete_response.header("kinfold-version"));
    assert_eq!((&changes_a[2]["deleted"], &changes_a[5]["expired"]), (&json!(true), &json!(true)));
    assert!(changes_a[3]["transaction"].is_string() && changes_a[4].get("transaction").is_none());
    assert_eq!((changes_b.len(), &changes_b[0]["transaction"]), (1, &changes_a[3]["transaction"]));
}

async fn read_history(server: &TestServer, query: &str) -> TestResponse {
    server.get(&format!("{ORDERS_PATH}/changes?every=true&{query}")).await
}

async fn history_complete_since_us(server: &TestServer) -> u64 {
    let node = &server.cluster.nodes[0];
    node.strict().history_complete_since_us(&node.tables()["orders"]).await.expect("a history")
}

#[tokio::test]
async fn history_cursor_expires_only_if_it_has_lost_records() {
    let server = serve_orders_table(json!({"history": "1h"})).await;
    let cursor_after = async |query| {
        let page = read_history(&server, query).await.json();
        format!("cursor={}", page["cursor"].as_str().expect("a cursor"))
    };
    put(&server, "a/1", json!(1)).await;
    advance_time(&server, 2_000).await;
    put(&server, "b/1", json!(2)).await;
    let lagging = cursor_after("cursor=start&limit=1").await;
    let caught_up = cursor_after("cursor=start").await;
    let created_us = history_complete_since_us(&server).await;

    patch_table(&server, json!({"history": "7d"})).await;
    server.cluster.clock.advance_ms(3_600_000);
    advance_time(&server, 2_000).await;
    assert_eq!(read_history(&server, &lagging).await.json()["items"][0]["value"], 2);
    assert_eq!(history_complete_since_us(&server).await, created_us);

    patch_table(&server, json!({"history": "30m"})).await;
    let is_empty =
        async || read_history(&server, "cursor=start").await.json()["items"] == json!([]);
    wait_until(&server, "the records are trimmed", is_empty).await;
    patch_table(&server, json!({"history": "7d"})).await;
    read_history(&server, &lagging).await.assert_problem(410, "cursor_expired");
    assert_eq!(read_history(&server, &caught_up).await.json()["items"], json!([]));
    assert!(history_complete_since_us(&server).await > created_us + 1_000_000);
}

#[tokio::test]
async fn table_with_an_index_takes_only_json() {
    let server = serve_orders_table(json!({"indexes": {"by_day": "/day"}})).await;
    let path = format!("{ORDERS_PATH}/items/ada/1");
    for (content_type, value, cause) in [
        ("application/x-www-form-urlencoded", r#"{"day":1}"#, "send application/json"),
        ("application/json", "{day:1}", "correct the value"),
    ] {
        let response = server.put(&path, &[("content-type", content_type)], value).await;
        assert!(response.assert_problem(415, "unsupported_media_type").contains(cause));
    }
    let requests = ["application/json", "text/plain"].map(|content_type| {
        json!({"put": {"table": "orders", "partition_key": "ada", "sort_key": content_type,
            "value": "{}", "content_type": content_type}})
    });
    for route in ["/v1/batch", "/v1/transaction"] {
        let response = server.post(route, json!({"requests": requests}).to_string()).await;
        assert!(
            response
                .assert_problem(400, "bad_request")
                .starts_with("request 1: a table with an index")
        );
    }
    assert_eq!(server.get(&format!("{ORDERS_PATH}/items/ada")).await.json()["items"], json!([]));
    let headers = [("content-type", "Application/LD+JSON; charset=utf-8")];
    server.put(&path, &headers, "\u{feff}{\"day\":1}").await.assert_status(204);
    patch_table(&server, json!({"indexes": null})).await;
    server.put(&path, &[], "text").await.assert_status(204);
}

#[tokio::test]
async fn new_index_with_a_wildcard_is_rejected() {
    let server = serve_orders_table(json!({})).await;
    for keys in [json!("/lines/*/sku"), json!(["/a", "/*"])] {
        let settings = json!({"consistency": "strict", "indexes": {"a": keys}}).to_string();
        for (method, path) in [(Method::PATCH, ORDERS_PATH), (Method::PUT, "/v1/tables/other")] {
            let response = server.send(method, path, &[], settings.clone()).await;
            assert!(response.assert_problem(422, "invalid_table").contains("wildcard"));
        }
    }
    patch_table(&server, json!({"indexes": {"a": "/a*b"}})).await;
}

#[tokio::test]
async fn item_is_found_in_order_before_its_index_entry_has_moved() {
    let server = serve_orders_table(json!({"indexes": {"top": ["/board", "/score"]}})).await;
    let save = async |name: &str, score: u32| {
        put(&server, &format!("{name}/{name}"), json!({"board": 1, "score": score})).await
    };
    for (name, score) in [("a", 30), ("b", 20), ("c", 10)] {
        save(name, score).await;
    }
    wait_for_index_results(&server, "top/1?keys_only=true", &["c", "b", "a"]).await;
    // So many updates make the node delay their delivery, and the clock is paused.
    for score in 100..400 {
        save("b", score).await;
    }
    save("b", 40).await;
    let stale_order = query_index(&server, "top/1?keys_only=true").await;
    save("b", 5).await;
    assert_eq!(query_index(&server, "top/1?keys_only=true").await, stale_order);
    assert_eq!(query_index(&server, "top/1").await.expect("built"), ["b", "c", "a"]);
    assert_eq!(query_index(&server, "top/1?reverse=true").await.expect("built"), ["a", "c", "b"]);
    assert_eq!(query_index(&server, "top/1?start=8").await.expect("built"), ["c", "a"]);
    let mut paged = query_index(&server, "top/1?limit=1").await.expect("built");
    paged.sort();
    assert_eq!(paged, ["a", "b", "c"]);
}
