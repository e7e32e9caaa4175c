//! Tests of scans, the change feed, `explain` and backup reads on strict tables.

use serde_json::{Value, json};

use super::*;

async fn serve_sorted(more: &str) -> Server {
    let server = serve().await;
    let table = format!(r#"{{"consistency":"strict","sort_keys":true{more}}}"#);
    let made = server.put("/v1/tables/orders", &[], table).await;
    assert_eq!(made.status, 201, "{made:?}");
    server
}

fn keys(page: &Value) -> Vec<&str> {
    let items = page["items"].as_array().expect("a page has items").iter();
    items.filter_map(|item| item["sort_key"].as_str()).collect()
}

#[tokio::test]
async fn a_partition_key_is_listed_as_in_eventual_tables() {
    let server = serve_sorted("").await;
    let list = "/v1/tables/orders/items/alice";
    for (key, value) in [("0001", "a"), ("0002", "b"), ("0003", "c"), ("1000", "d")] {
        assert_eq!(server.put(&format!("{list}/{key}"), &[], value).await.status, 204);
    }
    server.put("/v1/tables/orders/items/bob/7", &[], "x").await;
    for (query, found) in [
        ("", &["0001", "0002", "0003", "1000"][..]),
        ("prefix=000", &["0001", "0002", "0003"]),
        ("start=0002&end=0003", &["0002"]),
        ("reverse=true&end=1000", &["0003", "0002", "0001"]),
        ("prefix=%ff", &[]),
        ("r=quorum&quorum=strict", &["0001", "0002", "0003", "1000"]),
    ] {
        let page = server.get(&format!("{list}?{query}")).await;
        assert_eq!(keys(&page.json()), found, "{query}");
        assert_eq!(page.json()["cursor"], Value::Null);
    }
    let one = server.get(&format!("{list}/0002")).await;
    let first = server.get(&format!("{list}?limit=2")).await.json();
    let item = &first["items"][1];
    assert_eq!(item["value"], "b");
    assert_eq!(item["etag"], one.header("etag"));
    assert_eq!(item["context"], one.header("kinfold-context"));
    assert_eq!(item["version"].to_string(), one.header("kinfold-version"));
    assert_eq!(item.get("siblings"), None);
    let cursor = first["cursor"].as_str().expect("more follows");
    let rest = server.get(&format!("{list}?limit=2&keys_only=true&cursor={cursor}")).await.json();
    assert_eq!((keys(&rest), &rest["cursor"]), (vec!["0003", "1000"], &Value::Null));
    let members: Vec<&String> = rest["items"][0].as_object().unwrap().keys().collect();
    let heads = ["context", "etag", "partition_key", "sort_key", "version"];
    assert_eq!(members, heads);
    for query in ["r=1", "siblings=true", "quorum=sloppy"] {
        assert_eq!(server.get(&format!("{list}?{query}")).await.status, 400, "{query}");
    }
}

#[tokio::test]
async fn a_whole_table_is_listed_page_by_page() {
    let server = serve_strict().await;
    let mut wanted = Vec::new();
    for number in 10..40 {
        wanted.push(number.to_string());
        let path = format!("{TABLE}/items/{number}");
        assert_eq!(server.put(&path, &[], "x").await.status, 204);
    }
    let mut found = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = server.get(&format!("{TABLE}/items?limit=7&cursor={cursor}")).await;
        let page = page.json();
        let items = page["items"].as_array().expect("items");
        found.extend(items.iter().map(|item| item["partition_key"].as_str().unwrap().to_owned()));
        match page["cursor"].as_str() {
            Some(next) => cursor = next.to_owned(),
            None => break,
        }
        assert_eq!(items.len(), 7, "a page is full as long as more follows");
    }
    found.sort_unstable();
    assert_eq!(found, wanted);
    let expires = format!("{TABLE}/items/10?expires=1s");
    assert_eq!(server.put(&expires, &[], "x").await.status, 204);
    server.world.clock.advance_ms(1_100);
    let left = server.get(&format!("{TABLE}/items?limit=99")).await.json();
    assert_eq!(left["items"].as_array().unwrap().len(), 29);
}

#[tokio::test]
async fn changes_tell_each_item_as_it_is() {
    let server = serve_sorted(r#","changes":"7d""#).await;
    let path = "/v1/tables/orders/changes";
    let begun = server.get(path).await.json();
    assert_eq!(begun["items"], json!([]));
    let items = "/v1/tables/orders/items/alice";
    server.put(&format!("{items}/1"), &[], "old").await;
    let made = server.put(&format!("{items}/1"), &[], "new").await;
    server.put(&format!("{items}/2"), &[], "x").await;
    let gone = server.delete(&format!("{items}/2"), &[]).await;
    let cursor = begun["cursor"].as_str().expect("a cursor");
    let told = server.get(&format!("{path}?cursor={cursor}")).await.json();
    let [one, other] = &told["items"].as_array().expect("items")[..] else {
        panic!("{told}");
    };
    assert_eq!((&one["value"], &one["sort_key"]), (&json!("new"), &json!("1")));
    assert_eq!(one["version"].to_string(), made.header("kinfold-version"));
    assert_eq!(one["etag"], made.header("etag"));
    assert_eq!((&other["deleted"], &other["sort_key"]), (&json!(true), &json!("2")));
    assert_eq!(other["version"].to_string(), gone.header("kinfold-version"));
    assert_eq!(other.get("etag"), None);
    let cursor = told["cursor"].as_str().expect("a cursor");
    let rest = server.get(&format!("{path}?cursor={cursor}")).await.json();
    assert_eq!(rest["items"], json!([]));
    let all = server.get(&format!("{path}?cursor=start&limit=1")).await.json();
    assert_eq!(all["items"].as_array().expect("items").len(), 1);
    let none = serve_strict().await;
    none.get(&format!("{TABLE}/changes")).await.problem(409, "no_changes_kept");
}

#[tokio::test]
async fn an_explanation_names_the_leader_and_the_version() {
    let server = serve_strict().await;
    let path = format!("{ITEM}?explain=true");
    for other in ["stale=true", "wait=1s"] {
        let both = server.get(&format!("{path}&{other}")).await;
        both.problem(400, "bad_request");
    }
    let nothing = server.get(&path).await.json();
    assert_eq!((&nothing["status"], &nothing["outcome"]), (&json!(404), &json!("absent")));
    let made = server.put(ITEM, &[("content-type", "application/json")], "[1]").await;
    let told = server.get(&path).await.json();
    assert_eq!((&told["value"], &told["outcome"]), (&json!([1]), &json!("value")));
    assert_eq!(told["etag"], made.header("etag"));
    assert_eq!((&told["leader"], &told["replicas"][0]["saw"]), (&json!("a"), &json!("state")));
    let story = told["story"].as_str().expect("a story");
    assert!(story.contains(made.header("kinfold-version")), "{story}");
}

#[tokio::test]
async fn copies_bring_items_back_with_their_versions() {
    let server = serve_strict().await;
    let made = server.put(ITEM, &[("content-type", "text/plain")], "a").await;
    let version =
        |reply: &Reply| -> u64 { reply.header("kinfold-version").parse().expect("a number") };
    let copies = server.get(&format!("{TABLE}/copies?r=1")).await;
    assert_eq!(copies.status, 200, "{copies:?}");
    let restore = async |table: &str| {
        let path = format!("/v1/tables/{table}");
        let closed = r#"{"consistency":"strict","restoring":"run"}"#;
        assert_eq!(server.put(&path, &[], closed).await.status, 201);
        server.get(&format!("{path}/items/k")).await.problem(503, "not_ready");
        let form = [("content-type", "application/vnd.kinfold.copies")];
        let mut body = copies.body.to_vec();
        body.truncate(body.len() - 7);
        let sent = server.put(&format!("{path}/copies?w=2"), &form, body).await;
        assert_eq!(sent.status, 204, "{sent:?}");
        let open = server.send(Method::PATCH, &path, &[], r#"{"restoring":null}"#).await;
        assert_eq!(open.status, 200, "{open:?}");
        server.get(&format!("{path}/items/k")).await
    };
    let again = restore("again").await;
    assert_eq!((&*again.body, version(&again)), (&b"a"[..], version(&made)));
    let gone = server.delete(&format!("{TABLE}?confirm=locks"), &[]).await;
    assert_eq!(gone.status, 204);
    let back = restore("locks").await;
    assert_eq!(&*back.body, b"a");
    assert!(version(&back) > version(&made), "the name was used before");
}
