//! Tests of change history and secondary indexes.

use std::time::Duration;

use super::*;
use crate::protocol::groups::{StrictItem, derivations};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::scan::KeyRange;
use crate::protocol::strict::derived::{Chore, hidden};
use crate::protocol::strict::request::{Ask, Listing, Part, Response as Told};

const ORDERS: &str = "/v1/tables/orders";
const AS_JSON: [(&str, &str); 1] = [("content-type", "application/json")];
/// Maximum number of times that a test polls for background work to finish.
const MAX_LOOKS: usize = 6_000;

async fn serve_orders(more: Value) -> Server {
    let server = serve().await;
    let mut definition = json!({"consistency": "strict", "sort_keys": true});
    let settings = definition.as_object_mut().expect("settings");
    settings.extend(more.as_object().expect("settings").clone());
    let made = server.put(ORDERS, &[], definition.to_string()).await;
    assert_eq!(made.status, 201, "{made:?}");
    server
}

async fn change(server: &Server, settings: Value) {
    let changed = server.send(Method::PATCH, ORDERS, &[], settings.to_string());
    assert_eq!(changed.await.status, 200);
}

async fn put(server: &Server, key: &str, value: Value) -> Reply {
    let path = format!("{ORDERS}/items/{key}");
    server.put(&path, &AS_JSON, value.to_string()).await
}

/// Returns the sort keys from all pages of an index query, or `None` while the index is being
/// built.
async fn look_up(server: &Server, what: &str) -> Option<Vec<String>> {
    let path = format!("{ORDERS}/indexes/{}", what.replace('"', "%22"));
    let and = if path.contains('?') { '&' } else { '?' };
    let (mut keys, mut cursor) = (Vec::new(), String::new());
    loop {
        let page = server.get(&format!("{path}{and}cursor={cursor}")).await;
        if page.status == 503 {
            page.problem(503, "index_building");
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
async fn until(server: &Server, what: &str, holds: impl AsyncFn() -> bool) {
    for _ in 0..MAX_LOOKS {
        if holds().await {
            return;
        }
        server.world.clock.advance_ms(50);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("it never comes about: {what}");
}

/// Waits until an index query returns exactly these sort keys.
async fn finds(server: &Server, what: &str, keys: &[&str]) {
    let is_so = async || look_up(server, what).await.is_some_and(|found| found == keys);
    until(server, &format!("{what} gives {keys:?}"), is_so).await;
}

/// Sends an internal request directly to a partition's Raft group, bypassing the HTTP API.
async fn ask(server: &Server, partition: Partition, ask: Ask) -> Told {
    let node = &server.world.nodes[0];
    let item = StrictItem {
        partition,
        key: ItemKey::new(node.tables()["orders"].id, b"any", None),
        ask,
        attempt: None,
        timeout_ms: 5_000,
    };
    node.strict(item).await
}

/// Returns the keys of all rows in `range`, across all partitions.
async fn rows(server: &Server, range: KeyRange) -> Vec<(Partition, ItemKey)> {
    let mut rows = Vec::new();
    for partition in (0..server.world.nodes[0].partition_count()).map(Partition) {
        let listing = Listing {
            range: range.clone(),
            reverse: false,
            limit: 1_000,
            max_bytes: 1 << 20,
            part: Part::Heads,
            background: false,
        };
        let Told::Listed(listed) = ask(server, partition, Ask::List(listing)).await else {
            panic!("{partition:?} lists nothing");
        };
        rows.extend(listed.items.into_iter().map(|(key, _)| (partition, key)));
    }
    rows
}

#[tokio::test]
async fn items_are_found_by_a_field_and_sorted_by_another() {
    let server = serve_orders(json!({"indexes": {"by_day": ["/customer", "/day"]}})).await;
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
    let text = r#"{"customer":"42","day":1}"#;
    server.put(&format!("{ORDERS}/items/g/7"), &[], text).await;
    for (what, keys) in [
        (r#"by_day/"42""#, &["3", "2", "4", "1"][..]),
        (r#"by_day/"42"?reverse=true&limit=1"#, &["1", "4", "2", "3"]),
        (r#"by_day/"42"?start=10&end="2026-02"&keys_only=true"#, &["2", "4"]),
        (r#"by_day/"42"?prefix="2026""#, &["1"]),
        ("by_day/42.0", &["5"]),
        ("by_day/true", &[]),
    ] {
        finds(&server, what, keys).await;
    }
    let page = server.get(&format!("{ORDERS}/indexes/by_day/42")).await;
    let listed = server.get(&format!("{ORDERS}/items/e")).await;
    assert_eq!(page.json()["items"], listed.json()["items"]);
    put(&server, "e/5", json!({"customer": "42", "day": 0})).await;
    server.delete(&format!("{ORDERS}/items/a/1"), &[]).await;
    // Even while the index is stale, a query never returns an item whose indexed value has changed.
    assert_eq!(look_up(&server, "by_day/42").await, Some(Vec::new()));
    finds(&server, r#"by_day/"42"?keys_only=true"#, &["5", "3", "2", "4"]).await;
    finds(&server, "by_day/42?keys_only=true", &[]).await;
}

#[tokio::test]
async fn an_index_within_a_partition_key_is_exact() {
    let by_day = json!({"keys": ["/day"], "within": true});
    let server = serve_orders(json!({"indexes": {"by_day": by_day}})).await;
    let large = "x".repeat(5_000);
    for (key, day) in [("a/1", 3), ("a/2", 1), ("b/3", 1), ("a/4", 2), ("a/2", 3)] {
        let more = if key == "a/4" { &large[..] } else { "" };
        put(&server, key, json!({"day": day, "more": more})).await;
    }
    for (what, keys) in [
        ("by_day?partition_key=a&limit=2", &["4", "1", "2"][..]),
        ("by_day?partition_key=a&start=3&reverse=true", &["2", "1"]),
        ("by_day/3?partition_key=a", &["1", "2"]),
        ("by_day/1?partition_key=a", &[]),
        ("by_day/1?partition_key=b", &["3"]),
    ] {
        assert_eq!(look_up(&server, what).await.expect(what), keys, "{what}");
    }
}

#[tokio::test]
async fn mistakes_are_told_and_change_nothing() {
    let within = json!({"keys": ["/a", "/b"], "within": true});
    let server = serve_orders(json!({"indexes": {"one": "/a", "within": within}})).await;
    for (what, why) in [
        ("one/ada", "goes in quotes"),
        ("one/null", "a string, a number or a boolean"),
        ("one", "needs a value"),
        ("one/1?start=1", "no second field"),
        ("one/1?partition_key=a", "leave partition_key out"),
        ("within/1", "name one with ?partition_key="),
        ("within/1?partition_key=a&prefix=1", "only a string"),
    ] {
        let refused = server.get(&format!("{ORDERS}/indexes/{what}")).await;
        let detail = refused.problem(400, "bad_request");
        assert!(detail.contains(why), "{what}: {detail}");
    }
    let unknown = server.get(&format!("{ORDERS}/indexes/two/1")).await;
    assert!(unknown.problem(404, "no_such_index").contains("one, within"));
    let long = json!({"a": "x".repeat(1_025)});
    let refused = put(&server, "k/1", long.clone()).await;
    assert!(refused.problem(422, "value_refused").contains("/a"));
    let part = |key, value| json!({"put": {"table": "orders", "partition_key": "k", "sort_key": key, "value": value}});
    let both = json!({"requests": [part("1", long), part("2", json!({"a": 1}))]});
    let refused = server.post("/v1/transaction", both.to_string()).await;
    refused.problem(409, "transaction_refused");
    let listed = server.get(&format!("{ORDERS}/items/k")).await;
    assert_eq!(listed.json()["items"], json!([]));
    for (key, value) in [("indexes", json!({"a": "/a"})), ("history", json!("1h"))] {
        let eventual = json!({ key: value }).to_string();
        let refused = server.put("/v1/tables/other", &[], eventual).await;
        assert!(refused.problem(422, "invalid_table").contains("strict"));
    }
    let history = server.get(&format!("{ORDERS}/changes?every=true")).await;
    assert!(history.problem(409, "no_changes_kept").contains("--history"));
}

#[tokio::test]
async fn an_index_is_added_dropped_and_added_again_while_the_table_has_items() {
    let server = serve_orders(json!({})).await;
    // The items span more Raft groups than a node may scan concurrently.
    let keys: Vec<String> = (100..220).map(|number| number.to_string()).collect();
    for key in &keys {
        put(&server, &format!("p{key}/{key}"), json!({"colour": "red"})).await;
    }
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    let lookup = r#"by_colour/"red"?keys_only=true&limit=7"#;
    let all = KeyRange::of_table(hidden(server.world.nodes[0].tables()["orders"].id));
    for gone in 0..2 {
        change(&server, json!({"indexes": {"by_colour": "/colour"}})).await;
        let is_complete = async || {
            let found = look_up(&server, lookup).await;
            found.inspect(|found| assert_eq!(found, &keys[gone..])).is_some()
        };
        until(&server, "the index is complete", is_complete).await;
        change(&server, json!({"indexes": null})).await;
        let is_gone = async || rows(&server, all.clone()).await.is_empty();
        until(&server, "its rows are gone", is_gone).await;
        server.delete(&format!("{ORDERS}/items/p100/100"), &[]).await;
    }
}

#[tokio::test]
async fn an_index_that_is_wrong_is_mended_and_goes_with_its_table() {
    let server = serve_orders(json!({"indexes": {"by_colour": "/colour"}})).await;
    for key in ["a/1", "b/2", "c/3"] {
        put(&server, key, json!({"colour": "red"})).await;
    }
    let lookup = r#"by_colour/"red"?keys_only=true"#;
    finds(&server, lookup, &["1", "2", "3"]).await;
    let node = &server.world.nodes[0];
    let table = node.tables()["orders"].clone();
    let index = derivations::index(&table, "by_colour").expect("it has it");
    // Corrupt the index in two ways: remove an index entry, and remove an item but leave its entry.
    let entries = rows(&server, index.shelf.range(table.id)).await;
    let item = (node.partition("orders", b"c"), ItemKey::new(table.id, b"c", Some(b"3")));
    for (partition, key) in [entries[0].clone(), item] {
        let (keys, revision) = (vec![key], u64::MAX);
        let remove = Ask::Chore(Box::new(Chore::Remove { keys, revision }));
        ask(&server, partition, remove).await;
    }
    finds(&server, lookup, &["2", "3"]).await;
    assert_eq!(node.compare_indexes(&table).await, Ok(2));
    finds(&server, lookup, &["1", "2"]).await;
    assert_eq!(node.compare_indexes(&table).await, Ok(0));
    let deleted = server.delete(&format!("{ORDERS}?confirm=orders"), &[]).await;
    assert_eq!(deleted.status, 204);
    server.put(ORDERS, &[], r#"{"consistency":"strict"}"#).await;
    assert_eq!(rows(&server, KeyRange::of_table(hidden(table.id))).await, []);
}

#[tokio::test]
async fn a_history_has_every_change_with_the_item_before_it() {
    let server = serve_orders(json!({"history": "1h"})).await;
    let path = format!("{ORDERS}/changes?every=true");
    let begun = server.get(&path).await.json();
    let first = put(&server, "a/1", json!(1)).await;
    put(&server, "a/1", json!(2)).await;
    let gone = server.delete(&format!("{ORDERS}/items/a/1"), &[]).await;
    let part = |key, value| json!({"put": {"table": "orders", "partition_key": key, "sort_key": "1", "value": value}});
    let both = json!({"requests": [part("a", 3), part("b", 4)]});
    server.post("/v1/transaction", both.to_string()).await;
    put(&server, "a/1?expires=1s", json!(5)).await;
    let ended = async || server.get(&format!("{ORDERS}/items/a/1")).await.status == 404;
    until(&server, "the item ends", ended).await;
    let cursor_of = |page: &Value| page["cursor"].as_str().expect("a cursor").to_owned();
    let (mut cursor, mut all) = (cursor_of(&begun), Vec::new());
    loop {
        let page = server.get(&format!("{path}&limit=2&cursor={cursor}")).await.json();
        cursor = cursor_of(&page);
        match page["items"].as_array().expect("items") {
            items if items.is_empty() => break,
            items => all.extend(items.clone()),
        }
    }
    let (of_a, of_b): (Vec<Value>, Vec<Value>) =
        all.into_iter().partition(|it| it["partition_key"] == "a");
    let both = |change: &Value| json!([change["old"]["value"], change["value"]]);
    let wanted = json!([[null, 1], [1, 2], [2, null], [null, 3], [3, 5], [5, null]]);
    assert_eq!(of_a.iter().map(both).collect::<Value>(), wanted);
    assert_eq!(of_a[0]["version"].to_string(), first.header("kinfold-version"));
    assert_eq!(of_a[1]["old"]["etag"], first.header("etag"));
    assert_eq!(of_a[2]["version"].to_string(), gone.header("kinfold-version"));
    assert_eq!((&of_a[2]["deleted"], &of_a[5]["expired"]), (&json!(true), &json!(true)));
    assert!(of_a[3]["transaction"].is_string() && of_a[4].get("transaction").is_none());
    assert_eq!((of_b.len(), &of_b[0]["transaction"]), (1, &of_a[3]["transaction"]));
    // Extending the retention period does not revive an expired cursor.
    change(&server, json!({"history": "7d"})).await;
    server.world.clock.advance_ms(3_600_000);
    pass(&server, 2_000).await;
    let late = server.get(&format!("{path}&cursor={cursor}")).await;
    late.problem(410, "cursor_expired");
    let start = format!("{path}&cursor=start");
    let is_empty = async || server.get(&start).await.json()["items"] == json!([]);
    until(&server, "the records end", is_empty).await;
}
