//! Tests of scans and range queries, both paginated and streamed.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{TestServer, serve};

async fn write_orders(server: &TestServer) {
    for (key, value) in [("0001", "a"), ("0002", "b"), ("0003", "c"), ("1000", "d")] {
        server.put_text(&format!("/v1/tables/sorted/items/alice/{key}"), value).await;
    }
    server.put_text("/v1/tables/sorted/items/bob/0001", "x").await;
}

fn sort_keys(page: &Value) -> Vec<&str> {
    let items = page["items"].as_array().expect("a page has items").iter();
    items.map(|item| item["sort_key"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn range_query_returns_matching_sort_keys_in_order() {
    let server = serve().await;
    write_orders(&server).await;
    let list_path = "/v1/tables/sorted/items/alice";
    let all = server.get(list_path).await;
    all.assert_status(200);
    assert_eq!(all.header("content-type"), "application/json");
    let all = all.json();
    assert_eq!(sort_keys(&all), ["0001", "0002", "0003", "1000"]);
    assert_eq!(all["cursor"], Value::Null);
    for (query, expected) in [
        ("prefix=000", &["0001", "0002", "0003"][..]),
        ("start=0002&end=0003", &["0002"]),
        ("start=0002", &["0002", "0003", "1000"]),
        ("reverse=true&end=1000", &["0003", "0002", "0001"]),
        ("prefix=000&start=0003&end=2", &["0003"]),
        ("prefix=%ff", &[]),
        ("prefix=&start=&cursor=", &["0001", "0002", "0003", "1000"]),
    ] {
        let page = server.get(&format!("{list_path}?{query}")).await;
        assert_eq!(sort_keys(&page.json()), expected, "{query}");
    }
    let empty = server.get("/v1/tables/sorted/items/carol").await;
    assert_eq!(empty.json(), json!({"items": [], "cursor": null}));
}

#[tokio::test]
async fn listed_item_matches_get_response() {
    let server = serve().await;
    let path = "/v1/tables/sorted/items/alice/%00%ff";
    let headers = [("content-type", "application/json; charset=utf-8")];
    let big_number = "{\"n\": 12345678901234567890.10}\n";
    assert_eq!(server.put(path, &headers, big_number).await.status, 204);
    let get_response = server.get(path).await;
    let page = server.get("/v1/tables/sorted/items/alice").await;
    let text = String::from_utf8(page.body.to_vec()).unwrap();
    assert!(text.contains("{\"n\": 12345678901234567890.10}"), "{text}");
    let item = &page.json()["items"][0];
    assert_eq!(item["partition_key"], "alice");
    assert_eq!(item["sort_key_base64"], "AP8=");
    assert_eq!(item.get("sort_key"), None);
    assert_eq!(item["etag"], get_response.header("etag"));
    assert_eq!(item["context"], get_response.header("kinfold-context"));
    assert_eq!(item["content_type"], get_response.header("content-type"));
    assert_eq!(item["siblings"], 1);
    assert!(item["written_at"].as_str().unwrap().starts_with("2023-"));
    let keys_only = server.get("/v1/tables/sorted/items/alice?keys_only=true").await.json();
    let fields: Vec<&String> = keys_only["items"][0].as_object().unwrap().keys().collect();
    assert_eq!(fields, ["context", "etag", "partition_key", "sort_key_base64"]);
}

#[tokio::test]
async fn conflicts_and_deletions_do_not_fail_scan() {
    let server = serve().await;
    let path = |key: &str| format!("/v1/tables/folded/items/{key}");
    for (key, value) in [("ok", "1"), ("torn", "poison"), ("torn", "2"), ("gone", "3")] {
        server.put_text(&path(key), value).await;
    }
    assert_eq!(server.delete(&path("gone"), &[]).await.status, 204);
    let page = server.get("/v1/tables/folded/items").await.json();
    let items = page["items"].as_array().unwrap();
    assert_eq!(items.len(), 2, "{page}");
    let find = |key: &str| items.iter().find(|item| item["partition_key"] == key).unwrap();
    assert_eq!(find("ok")["value"], "1");
    let conflicted_item = find("torn");
    assert_eq!(conflicted_item["conflict"].as_array().unwrap().len(), 2);
    assert_eq!(conflicted_item["siblings"], 2);
    assert!(conflicted_item["reason"].as_str().unwrap().starts_with("trap"));
    assert_eq!(conflicted_item.get("value"), None);
    let siblings_page = server.get("/v1/tables/folded/items?siblings=true").await;
    let siblings_page = siblings_page.json();
    for item in siblings_page["items"].as_array().unwrap() {
        let first = &item["conflict"][0];
        assert!(first["dot"].is_string() && first["written_at"].is_string());
        assert!(first["value"].is_string(), "{first}");
    }
}

#[tokio::test]
async fn cursor_resumes_only_the_query_that_issued_it() {
    let server = serve().await;
    write_orders(&server).await;
    let list_path = "/v1/tables/sorted/items/alice?limit=3";
    let first = server.get(list_path).await.json();
    let cursor = first["cursor"].as_str().unwrap();
    let next = server.get(&format!("{list_path}&cursor={cursor}")).await.json();
    assert_eq!(sort_keys(&next), ["1000"]);
    assert_eq!(next["cursor"], Value::Null);
    for other in [
        "/v1/tables/sorted/items/bob?",
        "/v1/tables/sorted/items/alice?prefix=0&",
        "/v1/tables/sorted/items/alice?reverse=true&",
        "/v1/tables/sorted/items?",
        "/v1/tables/raw/items?",
    ] {
        let reply = server.get(&format!("{other}cursor={cursor}")).await;
        reply.assert_problem(400, "invalid_cursor");
    }
    let bad_cursor_response = server.get("/v1/tables/sorted/items?cursor=None").await;
    bad_cursor_response.assert_problem(400, "invalid_cursor");
    // Dropping and recreating a table invalidates its cursors.
    let drop_response = server.delete("/v1/tables/sorted?confirm=sorted", &[]).await;
    assert!(drop_response.status.is_success(), "{drop_response:?}");
    let create_response = server.put("/v1/tables/sorted", &[], "{\"sort_keys\":true}").await;
    assert!(create_response.status.is_success(), "{create_response:?}");
    let reply = server.get(&format!("{list_path}&cursor={cursor}")).await;
    reply.assert_problem(400, "invalid_cursor");
}

#[tokio::test]
async fn scan_segments_cover_each_item_exactly_once() {
    let server = serve().await;
    let mut written_keys = BTreeSet::new();
    for number in 0..40 {
        server.put_text(&format!("/v1/tables/raw/items/k{number}"), "x").await;
        written_keys.insert(format!("k{number}"));
    }
    let mut scanned_keys = Vec::new();
    for segment in 1..=7 {
        let mut cursor = String::new();
        loop {
            let path = format!("/v1/tables/raw/items?segment={segment}/7&limit=2&cursor={cursor}");
            let page = server.get(&path).await.json();
            for item in page["items"].as_array().unwrap() {
                scanned_keys.push(item["partition_key"].as_str().unwrap().to_owned());
            }
            match page["cursor"].as_str() {
                Some(next) => cursor = next.to_owned(),
                None => break,
            }
        }
    }
    assert_eq!(scanned_keys.len(), 40);
    assert_eq!(scanned_keys.into_iter().collect::<BTreeSet<_>>(), written_keys);
}

#[tokio::test]
async fn ndjson_stream_has_one_item_per_line_and_final_cursor() {
    let server = serve().await;
    let headers = [("content-type", "application/json")];
    for number in 0..5 {
        let path = format!("/v1/tables/sorted/items/alice/{number}");
        server.put(&path, &headers, "{\n  \"n\": 1\r\n}\n").await;
    }
    let accept = [("accept", "application/x-ndjson")];
    let lines = async |query: &str| -> Vec<Value> {
        let path = format!("/v1/tables/sorted/items/alice{query}");
        let reply = server.get_with_headers(&path, &accept).await;
        assert_eq!(reply.header("content-type"), "application/x-ndjson");
        let text = String::from_utf8(reply.body.to_vec()).unwrap();
        assert!(text.ends_with('\n'));
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    };
    let all = lines("").await;
    assert_eq!(all.len(), 6);
    assert_eq!(all[0]["value"], json!({"n": 1}));
    assert_eq!(all[5], json!({"cursor": null}));
    let first_page = lines("?limit=3").await;
    assert_eq!(first_page.len(), 4);
    let cursor = first_page[3]["cursor"].as_str().unwrap();
    let rest = lines(&format!("?cursor={cursor}")).await;
    assert_eq!(rest.len(), 3);
    assert_eq!(rest[0]["sort_key"], "3");
}

#[tokio::test]
async fn invalid_scan_requests_are_rejected() {
    let server = serve().await;
    let list_path = "/v1/tables/sorted/items/alice";
    for query in [
        "limit=0",
        "limit=1001",
        "limit=-1",
        "limit=ten",
        "keys_only=true&siblings=true",
        "segment=1/2",
        "w=2",
        "frob=1",
        "prefix=%f",
        "timeout_ms=0",
    ] {
        let reply = server.get(&format!("{list_path}?{query}")).await;
        reply.assert_problem(400, "bad_request");
    }
    for query in
        ["segment=0/2", "segment=3/2", "segment=2", "segment=", "segment=1/257", "prefix=a"]
    {
        let reply = server.get(&format!("/v1/tables/raw/items?{query}")).await;
        reply.assert_problem(400, "bad_request");
    }
    server.get(&format!("{list_path}?r=4")).await.assert_problem(400, "invalid_quorum");
    server.get("/v1/tables/none/items").await.assert_problem(404, "no_such_table");
    let accept = [("accept", "text/html")];
    server.get_with_headers(list_path, &accept).await.assert_problem(406, "not_acceptable");
    let post_response = server.post("/v1/tables/raw/items", "{}").await;
    post_response.assert_problem(405, "method_not_allowed");
    server.put(list_path, &[], "x").await.assert_problem(400, "bad_request");
    // The cluster has one node, so `r=2` cannot be met.
    let quorum_two_path = format!("{list_path}?r=2");
    server.get(&quorum_two_path).await.assert_problem(503, "quorum_unmet");
    let accept = [("accept", "application/x-ndjson")];
    let stream = server.get_with_headers(&quorum_two_path, &accept).await;
    stream.assert_problem(503, "quorum_unmet");
}
