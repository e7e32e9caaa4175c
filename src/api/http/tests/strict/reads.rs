//! Tests of scans, the change feed, `explain` and backup reads on strict tables.

use serde_json::{Value, json};

use super::*;

async fn serve_table_with_sort_keys(extra_settings: &str) -> TestServer {
    let server = serve().await;
    let table = format!(r#"{{"consistency":"strict","sort_keys":true{extra_settings}}}"#);
    server.put("/v1/tables/orders", &[], table).await.assert_status(201);
    server
}

fn sort_keys(page: &Value) -> Vec<&str> {
    let items = page["items"].as_array().expect("a page has items").iter();
    items.filter_map(|item| item["sort_key"].as_str()).collect()
}

#[tokio::test]
async fn range_query_behaves_as_on_eventual_tables() {
    let server = serve_table_with_sort_keys("").await;
    let list = "/v1/tables/orders/items/alice";
    for (key, value) in [("0001", "a"), ("0002", "b"), ("0003", "c"), ("1000", "d")] {
        assert_eq!(server.put(&format!("{list}/{key}"), &[], value).await.status, 204);
    }
    server.put("/v1/tables/orders/items/bob/7", &[], "x").await;
    for (query, expected) in [
        ("", &["0001", "0002", "0003", "1000"][..]),
        ("prefix=000", &["0001", "0002", "0003"]),
        ("start=0002&end=0003", &["0002"]),
        ("reverse=true&end=1000", &["0003", "0002", "0001"]),
        ("prefix=%ff", &[]),
        ("r=quorum&quorum=strict", &["0001", "0002", "0003", "1000"]),
    ] {
        let page = server.get(&format!("{list}?{query}")).await;
        assert_eq!(sort_keys(&page.json()), expected, "{query}");
        assert_eq!(page.json()["cursor"], Value::Null);
    }
    let get_response = server.get(&format!("{list}/0002")).await;
    let first = server.get(&format!("{list}?limit=2")).await.json();
    let item = &first["items"][1];
    assert_eq!(item["value"], "b");
    assert_eq!(item["etag"], get_response.header("etag"));
    assert_eq!(item["context"], get_response.header("kinfold-context"));
    assert_eq!(item["version"].to_string(), get_response.header("kinfold-version"));
    assert_eq!(item.get("siblings"), None);
    let cursor = first["cursor"].as_str().expect("a cursor for the next page");
    let rest = server.get(&format!("{list}?limit=2&keys_only=true&cursor={cursor}")).await.json();
    assert_eq!((sort_keys(&rest), &rest["cursor"]), (vec!["0003", "1000"], &Value::Null));
    let fields: Vec<&String> = rest["items"][0].as_object().unwrap().keys().collect();
    let metadata_fields = ["context", "etag", "partition_key", "sort_key", "version"];
    assert_eq!(fields, metadata_fields);
    for query in ["r=1", "siblings=true", "quorum=sloppy"] {
        assert_eq!(server.get(&format!("{list}?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn table_scan_is_paginated() {
    let server = serve_strict_table().await;
    let mut expected = Vec::new();
    for number in 10..40 {
        expected.push(number.to_string());
        let path = format!("{TABLE_PATH}/items/{number}");
        assert_eq!(server.put(&path, &[], "x").await.status, 204);
    }
    let mut scanned_keys = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = server.get(&format!("{TABLE_PATH}/items?limit=7&cursor={cursor}")).await;
        let page = page.json();
        let items = page["items"].as_array().expect("items");
        scanned_keys
            .extend(items.iter().map(|item| item["partition_key"].as_str().unwrap().to_owned()));
        match page["cursor"].as_str() {
            Some(next) => cursor = next.to_owned(),
            None => break,
        }
        assert_eq!(items.len(), 7, "every page but the last is full");
    }
    scanned_keys.sort_unstable();
    assert_eq!(scanned_keys, expected);
    let expiring_item_path = format!("{TABLE_PATH}/items/10?expires=1s");
    assert_eq!(server.put(&expiring_item_path, &[], "x").await.status, 204);
    server.cluster.clock.advance_ms(1_100);
    let unexpired_page = server.get(&format!("{TABLE_PATH}/items?limit=99")).await.json();
    assert_eq!(unexpired_page["items"].as_array().unwrap().len(), 29);
}

#[tokio::test]
async fn change_feed_returns_latest_state_of_each_item() {
    let server = serve_table_with_sort_keys(r#","changes":"7d""#).await;
    let path = "/v1/tables/orders/changes";
    let initial_page = server.get(path).await.json();
    assert_eq!(initial_page["items"], json!([]));
    let items = "/v1/tables/orders/items/alice";
    server.put(&format!("{items}/1"), &[], "old").await;
    let create_response = server.put(&format!("{items}/1"), &[], "new").await;
    server.put(&format!("{items}/2"), &[], "x").await;
    let delete_response = server.delete(&format!("{items}/2"), &[]).await;
    let cursor = initial_page["cursor"].as_str().expect("a cursor");
    let response = server.get(&format!("{path}?cursor={cursor}")).await.json();
    let [update, deletion] = &response["items"].as_array().expect("items")[..] else {
        panic!("{response}");
    };
    assert_eq!((&update["value"], &update["sort_key"]), (&json!("new"), &json!("1")));
    assert_eq!(update["version"].to_string(), create_response.header("kinfold-version"));
    assert_eq!(update["etag"], create_response.header("etag"));
    assert_eq!((&deletion["deleted"], &deletion["sort_key"]), (&json!(true), &json!("2")));
    assert_eq!(deletion["version"].to_string(), delete_response.header("kinfold-version"));
    assert_eq!(deletion.get("etag"), None);
    let cursor = response["cursor"].as_str().expect("a cursor");
    let rest = server.get(&format!("{path}?cursor={cursor}")).await.json();
    assert_eq!(rest["items"], json!([]));
    let all = server.get(&format!("{path}?cursor=start&limit=1")).await.json();
    assert_eq!(all["items"].as_array().expect("items").len(), 1);
    let without_feed = serve_strict_table().await;
    without_feed.get(&format!("{TABLE_PATH}/changes")).await.assert_problem(409, "no_changes_kept");
}

#[tokio::test]
async fn explain_reports_leader_and_version() {
    let server = serve_strict_table().await;
    let path = format!("{ITEM_PATH}?explain=true");
    for other in ["stale=true", "wait=1s"] {
        let invalid_query_response = server.get(&format!("{path}&{other}")).await;
        invalid_query_response.assert_problem(400, "bad_request");
    }
    let missing = server.get(&path).await.json();
    assert_eq!((&missing["status"], &missing["outcome"]), (&json!(404), &json!("absent")));
    let create_response =
        server.put(ITEM_PATH, &[("content-type", "application/json")], "[1]").await;
    let response = server.get(&path).await.json();
    assert_eq!((&response["value"], &response["outcome"]), (&json!([1]), &json!("value")));
    assert_eq!(response["etag"], create_response.header("etag"));
    assert_eq!(
        (&response["leader"], &response["replicas"][0]["saw"]),
        (&json!("a"), &json!("state"))
    );
    let trace = response["story"].as_str().expect("a trace");
    assert!(trace.contains(create_response.header("kinfold-version")), "{trace}");
}

#[tokio::test]
async fn restore_preserves_item_versions() {
    let server = serve_strict_table().await;
    let create_response = server.put(ITEM_PATH, &[("content-type", "text/plain")], "a").await;
    let version = |reply: &TestResponse| -> u64 {
        reply.header("kinfold-version").parse().expect("a number")
    };
    let copies = server.get(&format!("{TABLE_PATH}/copies?r=1")).await;
    copies.assert_status(200);
    let restore = async |table: &str| {
        let path = format!("/v1/tables/{table}");
        let restoring_definition = r#"{"consistency":"strict","restoring":"run"}"#;
        assert_eq!(server.put(&path, &[], restoring_definition).await.status, 201);
        server.get(&format!("{path}/items/k")).await.assert_problem(503, "not_ready");
        let headers = [("content-type", "application/vnd.kinfold.copies")];
        let mut body = copies.body.to_vec();
        body.truncate(body.len() - 7);
        server.put(&format!("{path}/copies?w=2"), &headers, body).await.assert_status(204);
        server.send(Method::PATCH, &path, &[], r#"{"restoring":null}"#).await.assert_status(200);
        server.get(&format!("{path}/items/k")).await
    };
    let under_new_name = restore("again").await;
    assert_eq!(
        (&*under_new_name.body, version(&under_new_name)),
        (&b"a"[..], version(&create_response))
    );
    server.delete(&format!("{TABLE_PATH}?confirm=locks"), &[]).await.assert_status(204);
    let under_old_name = restore("locks").await;
    assert_eq!(&*under_old_name.body, b"a");
    assert!(
        version(&under_old_name) > version(&create_response),
        "versions keep increasing when a table name is reused"
    );
}
