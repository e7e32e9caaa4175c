//! Tests of the `/copies` endpoint, through which backup and restore read and write items in their
//! stored form.

use std::collections::BTreeSet;

use hyper::Method;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::merkle::bucket_of;
use kinfold_causality::siblings::{SiblingSet, StateHash};
use kinfold_protocol::format::backup_stream::{self, BackupRecord, MEDIA_TYPE};
use serde_json::json;

use super::{TestResponse, TestServer, serve};

const RAW_COPIES_PATH: &str = "/v1/tables/raw/copies";

fn decode_records(reply: &TestResponse) -> Vec<BackupRecord> {
    reply.assert_status(200);
    assert_eq!(reply.header("content-type"), MEDIA_TYPE);
    let mut rest = &reply.body[..];
    let mut records = Vec::new();
    while let Some(record) = backup_stream::read(&mut rest).expect("a valid record") {
        records.push(record);
    }
    records
}

fn encode_records(records: &[BackupRecord]) -> Vec<u8> {
    let mut document = Vec::new();
    records.iter().cloned().for_each(|record| backup_stream::write(record, &mut document));
    document
}

async fn send_records(
    server: &TestServer,
    method: Method,
    path: &str,
    body: Vec<u8>,
) -> TestResponse {
    server.send(method, path, &[("content-type", MEDIA_TYPE)], body).await
}

#[tokio::test]
async fn stored_items_are_read_by_page_bucket_or_key() {
    let server = serve().await;
    server.put_text("/v1/tables/raw/items/a", "one").await;
    server.put_text("/v1/tables/raw/items/b", "two").await;
    let all_records = decode_records(&server.get(RAW_COPIES_PATH).await);
    let [
        BackupRecord::Item(key_a, state_hash, sibling_set),
        BackupRecord::Item(key_b, ..),
        BackupRecord::End(None),
    ] = &all_records[..]
    else {
        panic!("{all_records:?}");
    };
    assert_eq!(*state_hash, sibling_set.hash());
    let hash_records =
        decode_records(&server.get(&format!("{RAW_COPIES_PATH}?states=true&segment=1/1")).await);
    assert_eq!(hash_records[0], BackupRecord::ItemHash(key_a.clone(), *state_hash));

    // Filtering by the bucket of item `b` returns only `b`.
    let (_, partition_key, _) = key_b.parts();
    let item_key = ItemKey::new(TableId::from_name("raw", 1), &partition_key, None);
    let bucket_filter =
        BackupRecord::BucketFilter(4096, BTreeSet::from([bucket_of(&item_key, 4096)]));
    let filtered_records = decode_records(
        &send_records(&server, Method::POST, RAW_COPIES_PATH, encode_records(&[bucket_filter]))
            .await,
    );
    assert_eq!(filtered_records, [all_records[1].clone(), BackupRecord::End(None)]);

    // A lookup by key returns the items in request order.
    let missing_key = ItemKey::new(TableId(0), b"ghost", None);
    let requested_records =
        [missing_key, key_b.clone()].map(|key| BackupRecord::ItemHash(key, StateHash::EMPTY));
    let found_records = decode_records(
        &send_records(&server, Method::POST, RAW_COPIES_PATH, encode_records(&requested_records))
            .await,
    );
    assert_eq!(
        found_records,
        [requested_records[0].clone(), all_records[1].clone(), BackupRecord::End(None)]
    );

    send_records(&server, Method::POST, RAW_COPIES_PATH, b"no such thing".to_vec())
        .await
        .assert_problem(400, "bad_request");
    for invalid in [BackupRecord::End(None), BackupRecord::BucketFilter(0, BTreeSet::new())] {
        send_records(&server, Method::POST, RAW_COPIES_PATH, encode_records(&[invalid]))
            .await
            .assert_problem(400, "bad_request");
    }
}

#[tokio::test]
async fn restoring_table_accepts_only_restore_writes() {
    let server = serve().await;
    server.put_text("/v1/tables/raw/items/a", "one").await;
    let all_records = encode_records(&decode_records(&server.get(RAW_COPIES_PATH).await));
    let rejected_response =
        send_records(&server, Method::PUT, RAW_COPIES_PATH, all_records.clone()).await;
    rejected_response.assert_problem(422, "invalid_table");

    let json_headers = [("content-type", "application/json")];
    let restoring = json!({"restoring": "a run", "r": 1, "w": 1}).to_string();
    assert_eq!(server.put("/v1/tables/back", &json_headers, restoring).await.status, 201);
    let items_path = "/v1/tables/back/items";
    server.get(&format!("{items_path}/a")).await.assert_problem(503, "not_ready");
    server.get(items_path).await.assert_problem(503, "not_ready");
    server.put(&format!("{items_path}/a"), &[], "x").await.assert_problem(503, "not_ready");
    let batch = json!({"requests": [{"get": {"table": "back", "partition_key": "a"}}]});
    server.post("/v1/batch", batch.to_string()).await.assert_problem(503, "not_ready");
    for _ in 0..2 {
        let restore_response =
            send_records(&server, Method::PUT, "/v1/tables/back/copies", all_records.clone()).await;
        restore_response.assert_status(204);
    }
    let finish_restore = json!({"restoring": null}).to_string();
    let patch_response =
        server.send(Method::PATCH, "/v1/tables/back", &json_headers, finish_restore).await;
    patch_response.assert_status(200);
    let item = server.get(&format!("{items_path}/a")).await;
    assert_eq!(item.status, 200);
    assert_eq!(&item.body[..], b"one");
    assert_eq!(item.header("kinfold-siblings"), "1", "restoring is idempotent");
}

#[tokio::test]
async fn copy_into_strict_table_accepts_only_current_run() {
    let server = serve().await;
    for (key, value) in [("a", "one"), ("b", "two")] {
        server.put_text(&format!("/v1/tables/raw/items/{key}"), value).await;
    }
    let all_records = decode_records(&server.get(RAW_COPIES_PATH).await);
    let strict_path = "/v1/tables/firm";
    let settings = json!({"consistency": "strict", "restoring": "copy of raw,1"}).to_string();
    let json_headers = [("content-type", "application/json")];
    assert_eq!(server.put(strict_path, &json_headers, settings).await.status, 201);
    let copy_records = async |run: &str, records: &[BackupRecord]| {
        let path = format!("{strict_path}/copies?run=copy%20of%20raw%2C{run}&background=false");
        send_records(&server, Method::PUT, &path, encode_records(records)).await
    };
    copy_records("1", &all_records[..2]).await.assert_status(204);
    let BackupRecord::Item(a, ..) = &all_records[0] else {
        panic!("{all_records:?}");
    };
    let empty = SiblingSet::new();
    let deleted = BackupRecord::Item(a.clone(), empty.hash(), empty);
    for _ in 0..2 {
        assert_eq!(copy_records("1", std::slice::from_ref(&deleted)).await.status, 204);
    }
    copy_records("2", &all_records[..1]).await.assert_problem(422, "invalid_table");
    let restoring = server.get(&format!("{strict_path}/items/b")).await;
    let detail = restoring.assert_problem(503, "not_ready");
    assert!(detail.contains("kinfold table copy raw firm"), "{detail}");
    // Redefining the table, as applications do at startup, must not make a partially copied table
    // available.
    server.put(strict_path, &json_headers, r#"{"consistency":"strict"}"#).await.assert_status(200);
    let restoring = server.get(&format!("{strict_path}/items/b")).await;
    restoring.assert_problem(503, "not_ready");
    let patch_response =
        server.send(Method::PATCH, strict_path, &json_headers, r#"{"restoring":null}"#).await;
    patch_response.assert_status(200);
    assert_eq!(&*server.get(&format!("{strict_path}/items/b")).await.body, b"two");
    let deleted = server.get(&format!("{strict_path}/items/a")).await;
    deleted.assert_problem(404, "not_found");
}

#[tokio::test]
async fn moved_table_rejects_writes_and_names_destination() {
    let server = serve().await;
    let item = "/v1/tables/raw/items/a";
    server.put_text(item, "one").await;
    let json_headers = [("content-type", "application/json")];
    let patch = async |settings: &'static str| {
        server.send(Method::PATCH, "/v1/tables/raw", &json_headers, settings).await
    };
    patch(r#"{"moved_to":"raw"}"#).await.assert_problem(422, "invalid_table");
    patch(r#"{"moved_to":"no name"}"#).await.assert_problem(422, "invalid_table");
    let moved = patch(r#"{"moved_to":"firm"}"#).await.json();
    assert_eq!(moved["unconfirmed"], json!([]), "{moved}");
    // Redefining the table does not clear `moved_to`, so writes are still rejected.
    let definition = r#"{"n":1,"r":1,"w":1,"max_value_bytes":1000}"#;
    server.put("/v1/tables/raw", &json_headers, definition).await.assert_status(200);
    let rejected_response = server.put(item, &[], "two").await;
    rejected_response.assert_problem(503, "moved");
    assert_eq!(rejected_response.json()["moved_to"], "firm");
    assert_eq!(rejected_response.json()["stored"], "no");
    let retry = server.put(item, &[("idempotency-key", "k")], "two").await;
    assert_eq!(retry.json()["stored"], "maybe");
    let keyed = json!({"table": "raw", "partition_key": "a", "value": 1, "idempotency_key": "k"});
    let retry = server.post("/v1/batch", json!({"requests": [{"put": keyed}]}).to_string()).await;
    assert_eq!(retry.json()["stored"], "maybe");
    let put = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let get = json!({"get": {"table": "raw", "partition_key": "a"}});
    let batch = |requests| json!({ "requests": [requests] }).to_string();
    let rejected_response = server.post("/v1/batch", batch(put)).await;
    rejected_response.assert_problem(503, "moved");
    assert_eq!(server.post("/v1/batch", batch(get)).await.status, 200);
    assert_eq!(&*server.get(item).await.body, b"one");
    assert_eq!(patch(r#"{"moved_to":""}"#).await.status, 200);
    assert_eq!(server.put(item, &[], "two").await.status, 204);
}

#[tokio::test]
async fn backup_and_restore_are_exempt_from_table_rate_limits() {
    let server = serve().await;
    for key in 0..30 {
        let path = format!("/v1/tables/raw/items/{key}");
        server.put_text(&path, "value").await;
    }
    let all_records = encode_records(&decode_records(&server.get(RAW_COPIES_PATH).await));
    let json_headers = [("content-type", "application/json")];
    let limits = json!({"reads_per_second": 1, "writes_per_second": 1});
    let limits_body = json!({ "limits": limits }).to_string();
    let path = "/v1/tables/raw";
    server.send(Method::PATCH, path, &json_headers, limits_body).await.assert_status(200);
    let restoring = json!({"restoring": "a run", "r": 1, "w": 1, "limits": limits}).to_string();
    server.put("/v1/tables/back", &json_headers, restoring).await.assert_status(201);
    let restore_response =
        send_records(&server, Method::PUT, "/v1/tables/back/copies", all_records).await;
    restore_response.assert_status(204);
    let finish_restore = json!({"restoring": null}).to_string();
    server.send(Method::PATCH, "/v1/tables/back", &json_headers, finish_restore).await;
    for background_path in [RAW_COPIES_PATH, "/v1/tables/raw/items?background=true"] {
        assert_eq!(server.get(background_path).await.status, 200);
    }
    // Backup and restore used none of the rate limit, so clients still get the full burst of 10
    // requests.
    for _ in 0..10 {
        assert_eq!(server.get("/v1/tables/raw/items/0").await.status, 200);
        server.put("/v1/tables/back/items/0", &[], "new").await.assert_status(204);
    }
    let read = server.get("/v1/tables/raw/items/0").await;
    read.assert_problem(429, "throttled");
    let put = server.put("/v1/tables/back/items/0", &[], "new").await;
    put.assert_problem(429, "throttled");
}
