//! Tests of filters and counts in scans, range queries and index queries.

use hyper::Method;
use kinfold_net::path::segment;
use serde_json::{Value, json};

use super::{TestServer, serve};

const ORDER_COUNT: u64 = 60;

fn filter(text: &str, params: &Value) -> String {
    format!("filter={}&params={}", segment(text.as_bytes()), segment(params.to_string().as_bytes()))
}

/// Returns all pages of a request.
async fn pages(server: &TestServer, path: &str) -> Vec<Value> {
    let (mut pages, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(text) = cursor {
        let response = server.get(&format!("{path}&cursor={text}")).await;
        response.assert_status(200);
        cursor = response.json()["cursor"].as_str().map(str::to_owned);
        pages.push(response.json());
    }
    pages
}

async fn items(server: &TestServer, path: &str) -> Vec<Value> {
    let pages = pages(server, path).await;
    pages.iter().flat_map(|page| page["items"].as_array().expect("items").clone()).collect()
}

async fn count(server: &TestServer, path: &str) -> u64 {
    let pages = pages(server, &format!("{path}&count=true")).await;
    pages.iter().map(|page| page["count"].as_u64().expect("a count")).sum()
}

/// Creates the table `orders`. Every third order is open, and every tenth is deleted again.
async fn serve_orders(mut settings: Value) -> TestServer {
    let server = serve().await;
    settings["sort_keys"] = json!(true);
    server.put("/v1/tables/orders", &[], settings.to_string()).await.assert_status(201);
    for number in 0..ORDER_COUNT {
        let path = format!("/v1/tables/orders/items/c{}/{number:02}", number % 4);
        let order = json!({"shop": "main", "total": number, "is_open": number % 3 == 0});
        let headers = [("content-type", "application/json")];
        server.put(&path, &headers, order.to_string()).await.assert_status(204);
        if number % 10 == 0 {
            server.delete(&path, &[]).await.assert_status(204);
        }
    }
    server
}

#[tokio::test]
async fn filter_and_count_agree_with_the_unfiltered_listing() {
    let indexes =
        json!({"local": {"keys": ["/total"], "within": true}, "global": ["/shop", "/total"]});
    let scans = ["items?", "items?segment=2/2", "items/c1?start=05", "items/c3?reverse=true"];
    let queries = ["indexes/local?partition_key=c1", "indexes/global/%22main%22?reverse=true"];
    for (settings, paths) in [
        (json!({"n": 1}), scans.to_vec()),
        (json!({"n": 1, "reconciler": "lines"}), scans.to_vec()),
        (json!({"consistency": "strict", "indexes": indexes}), [&scans[..], &queries].concat()),
    ] {
        let server = serve_orders(settings).await;
        assert_eq!(count(&server, "/v1/tables/orders/items?").await, ORDER_COUNT / 10 * 9);
        while paths.len() > scans.len()
            && count(&server, &format!("/v1/tables/orders/{}", queries[1])).await
                < ORDER_COUNT / 10 * 9
        {
            super::strict::advance_time(&server, 100).await;
        }
        for path in paths.iter().map(|path| format!("/v1/tables/orders/{path}")) {
            let mut expected = items(&server, &path).await;
            assert_eq!(count(&server, &path).await, expected.len() as u64, "{path}");
            expected.retain(|item| {
                item["value"]["is_open"] == true && item["value"]["total"].as_u64() > Some(4)
            });
            assert!(expected.len() >= 2, "{path}");
            let path = format!(
                "{path}&{}",
                filter("value.is_open = true AND value.total > ?", &json!([4]))
            );
            assert_eq!(count(&server, &path).await, expected.len() as u64, "{path}");
            for limit in [1, 2, 7, 1_000] {
                let path = format!("{path}&limit={limit}");
                assert_eq!(items(&server, &path).await, expected, "{path}");
                let sizes = pages(&server, &path)
                    .await
                    .into_iter()
                    .map(|page| page["items"].as_array().map(Vec::len));
                assert!(sizes.max() <= Some(Some(limit)), "{path}");
            }
            let keys = items(&server, &format!("{path}&keys_only=true")).await;
            assert!(
                keys.iter().map(|it| &it["sort_key"]).eq(expected.iter().map(|it| &it["sort_key"]))
            );
            assert!(keys.iter().all(|item| item.get("value").is_none()));
            let headers = [("accept", "application/x-ndjson")];
            let stream = server.get_with_headers(&format!("{path}&limit=2"), &headers).await.body;
            let lines = serde_json::Deserializer::from_slice(&stream).into_iter::<Value>();
            let streamed =
                lines.map(|line| line.expect("JSON")).filter(|line| line.get("cursor").is_none());
            assert_eq!(Vec::from_iter(streamed), expected[..2], "{path}");
        }
    }
}

#[tokio::test]
async fn filter_sees_the_merged_value_or_any_unmerged_sibling() {
    let server = serve().await;
    for amount in ["2", "3"] {
        server.post("/v1/tables/counters/items/a/operations", amount).await.assert_status(200);
        server.put_text("/v1/tables/raw/items/a", amount).await;
    }
    for (table, value, expected) in
        [("counters", 5, 1), ("counters", 3, 0), ("raw", 2, 1), ("raw", 3, 1), ("raw", 5, 0)]
    {
        let path = format!("/v1/tables/{table}/items?filter=value+=+{value}");
        assert_eq!(count(&server, &path).await, expected, "{path}");
    }
}

#[tokio::test]
async fn count_omits_expired_items() {
    let server = serve().await;
    server.put_text("/v1/tables/raw/items/a?expires=10s", "1").await;
    server.put_text("/v1/tables/raw/items/b", "1").await;
    assert_eq!(count(&server, "/v1/tables/raw/items?").await, 2);
    super::strict::advance_time(&server, 10_001).await;
    assert_eq!(count(&server, "/v1/tables/raw/items?").await, 1);
}

#[tokio::test]
async fn plus_is_a_space_only_in_the_filter_and_its_parameters() {
    let server = serve().await;
    server.put_text("/v1/tables/sorted/items/p/a+b", r#""c d""#).await;
    server.put_text("/v1/tables/sorted/items/p/a+c", r#""c+d""#).await;
    for (value, sort_key) in [("c+d", "a+b"), ("c%2Bd", "a+c")] {
        let path =
            format!("/v1/tables/sorted/items/p?prefix=a+&filter=value+=+?&params=[%22{value}%22]");
        let found = items(&server, &path).await;
        assert_eq!(Vec::from_iter(found.iter().map(|item| &item["sort_key"])), [sort_key]);
    }
}

#[tokio::test]
async fn contradictory_parameters_are_rejected() {
    let server = serve().await;
    for (query, cause) in [
        ("filter=", "Syntax error"),
        ("filter=total=1", "like value.status"),
        ("params=[1]", "add filter"),
        ("filter=value=1&siblings=true", "leave out siblings=true"),
        ("count=true&limit=5", "leave out limit"),
        ("count=true&keys_only=true", "leave out keys_only"),
        ("count=1", "true or false"),
    ] {
        let response = server.get(&format!("/v1/tables/raw/items?{query}")).await;
        let detail = response.assert_problem(400, "bad_request");
        assert!(detail.contains(cause), "{query}: {detail}");
    }
    let headers = [("accept", "application/x-ndjson")];
    let response = server.get_with_headers("/v1/tables/raw/items?count=true", &headers).await;
    response.assert_problem(406, "not_acceptable");
}

#[tokio::test]
async fn rate_limit_charges_the_items_that_are_not_returned() {
    for query in ["count=true", "filter=value.total=-1"] {
        let server = serve_orders(json!({"n": 1})).await;
        let limits = json!({"limits": {"reads_per_second": 2}}).to_string();
        server.send(Method::PATCH, "/v1/tables/orders", &[], limits).await.assert_status(200);
        server.get(&format!("/v1/tables/orders/items?{query}")).await.assert_status(200);
        server.get("/v1/tables/orders/items/c1/01").await.assert_problem(429, "throttled");
    }
}

#[tokio::test]
async fn filtered_page_of_a_strict_range_query_is_one_read() {
    let server = serve().await;
    let settings = json!({"consistency": "strict", "sort_keys": true}).to_string();
    server.put("/v1/tables/orders", &[], settings).await.assert_status(201);
    let put = |number: u32| json!({"put": {"table": "orders", "partition_key": "a", "sort_key": format!("{number:03}"), "value": number}});
    let batch = json!({"requests": Vec::from_iter((0..150).map(put))}).to_string();
    server.post("/v1/batch", batch).await.assert_status(200);
    // The two matches lie in different reads, between which a transaction could change both.
    let pages = pages(&server, "/v1/tables/orders/items/a?filter=value+IN+(0,149)").await;
    let sizes = pages.iter().map(|page| page["items"].as_array().expect("items").len());
    assert_eq!(Vec::from_iter(sizes), [1, 1]);
}
