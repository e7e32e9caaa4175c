//! Tests of the `/copies` endpoint, through which backup and restore read and write items in their
//! stored form.

use std::collections::BTreeSet;

use hyper::Method;
use serde_json::json;

use super::{Reply, Server, serve};
use crate::protocol::format::copies::{self, MEDIA_TYPE, Piece};
use crate::protocol::id::{ItemKey, TableId};
use crate::protocol::merkle::bucket_of;
use crate::protocol::siblings::{SiblingSet, StateHash};

const RAW: &str = "/v1/tables/raw/copies";

fn pieces(reply: &Reply) -> Vec<Piece> {
    assert_eq!(reply.status, 200, "{reply:?}");
    assert_eq!(reply.header("content-type"), MEDIA_TYPE);
    let mut rest = &reply.body[..];
    let mut pieces = Vec::new();
    while let Some(piece) = copies::read(&mut rest).expect("it reads") {
        pieces.push(piece);
    }
    pieces
}

fn document(pieces: &[Piece]) -> Vec<u8> {
    let mut document = Vec::new();
    pieces.iter().cloned().for_each(|piece| copies::write(piece, &mut document));
    document
}

async fn send(server: &Server, method: Method, path: &str, body: Vec<u8>) -> Reply {
    server.send(method, path, &[("content-type", MEDIA_TYPE)], body).await
}

#[tokio::test]
async fn what_is_stored_is_read_page_by_page_or_by_its_keys() {
    let server = serve().await;
    server.write("/v1/tables/raw/items/a", "one").await;
    server.write("/v1/tables/raw/items/b", "two").await;
    let all = pieces(&server.get(RAW).await);
    let [Piece::Item(a, state, set), Piece::Item(b, ..), Piece::End(None)] = &all[..] else {
        panic!("{all:?}");
    };
    assert_eq!(*state, set.hash());
    let states = pieces(&server.get(&format!("{RAW}?states=true&segment=1/1")).await);
    assert_eq!(states[0], Piece::State(a.clone(), *state));

    // Filtering by the bucket of item `b` returns only `b`.
    let (_, partition_key, _) = b.parts();
    let real = ItemKey::new(TableId::of("raw", 1), &partition_key, None);
    let wanted = Piece::Buckets(4096, BTreeSet::from([bucket_of(&real, 4096)]));
    let some = pieces(&send(&server, Method::POST, RAW, document(&[wanted])).await);
    assert_eq!(some, [all[1].clone(), Piece::End(None)]);

    // A lookup by key returns the items in request order.
    let ghost = ItemKey::new(TableId(0), b"ghost", None);
    let named = [ghost, b.clone()].map(|key| Piece::State(key, StateHash::OF_NOTHING));
    let found = pieces(&send(&server, Method::POST, RAW, document(&named)).await);
    assert_eq!(found, [named[0].clone(), all[1].clone(), Piece::End(None)]);

    send(&server, Method::POST, RAW, b"no such thing".to_vec()).await.problem(400, "bad_request");
    for wrong in [Piece::End(None), Piece::Buckets(0, BTreeSet::new())] {
        send(&server, Method::POST, RAW, document(&[wrong])).await.problem(400, "bad_request");
    }
}

#[tokio::test]
async fn only_a_table_that_is_being_restored_takes_copies_and_nothing_else() {
    let server = serve().await;
    server.write("/v1/tables/raw/items/a", "one").await;
    let all = document(&pieces(&server.get(RAW).await));
    let refused = send(&server, Method::PUT, RAW, all.clone()).await;
    refused.problem(422, "invalid_table");

    let json = [("content-type", "application/json")];
    let closed = json!({"restoring": "a run", "r": 1, "w": 1}).to_string();
    assert_eq!(server.put("/v1/tables/back", &json, closed).await.status, 201);
    let back = "/v1/tables/back/items";
    server.get(&format!("{back}/a")).await.problem(503, "not_ready");
    server.get(back).await.problem(503, "not_ready");
    server.put(&format!("{back}/a"), &[], "x").await.problem(503, "not_ready");
    let batch = json!({"requests": [{"get": {"table": "back", "partition_key": "a"}}]});
    server.post("/v1/batch", batch.to_string()).await.problem(503, "not_ready");
    for _ in 0..2 {
        let stored = send(&server, Method::PUT, "/v1/tables/back/copies", all.clone()).await;
        assert_eq!(stored.status, 204, "{stored:?}");
    }
    let open = json!({"restoring": null}).to_string();
    let opened = server.send(Method::PATCH, "/v1/tables/back", &json, open).await;
    assert_eq!(opened.status, 200, "{opened:?}");
    let item = server.get(&format!("{back}/a")).await;
    assert_eq!(item.status, 200);
    assert_eq!(&item.body[..], b"one");
    assert_eq!(item.header("kinfold-siblings"), "1", "twice is once");
}

#[tokio::test]
async fn a_strict_table_is_filled_from_an_eventual_one_by_one_run_at_a_time() {
    let server = serve().await;
    for (key, value) in [("a", "one"), ("b", "two")] {
        server.write(&format!("/v1/tables/raw/items/{key}"), value).await;
    }
    let all = pieces(&server.get(RAW).await);
    let firm = "/v1/tables/firm";
    let settings = json!({"consistency": "strict", "restoring": "copy of raw,1"}).to_string();
    let json = [("content-type", "application/json")];
    assert_eq!(server.put(firm, &json, settings).await.status, 201);
    let fill = async |run: &str, pieces: &[Piece]| {
        let path = format!("{firm}/copies?run=copy%20of%20raw%2C{run}&background=false");
        send(&server, Method::PUT, &path, document(pieces)).await
    };
    let filled = fill("1", &all[..2]).await;
    assert_eq!(filled.status, 204, "{filled:?}");
    let Piece::Item(a, ..) = &all[0] else {
        panic!("{all:?}");
    };
    let nothing = SiblingSet::new();
    let gone = Piece::Item(a.clone(), nothing.hash(), nothing);
    for _ in 0..2 {
        assert_eq!(fill("1", std::slice::from_ref(&gone)).await.status, 204);
    }
    fill("2", &all[..1]).await.problem(422, "invalid_table");
    let closed = server.get(&format!("{firm}/items/b")).await;
    let detail = closed.problem(503, "not_ready");
    assert!(detail.contains("kinfold table copy raw firm"), "{detail}");
    // Redefining the table, as applications do at startup, must not make a partially copied table
    // available.
    let defined = server.put(firm, &json, r#"{"consistency":"strict"}"#).await;
    assert_eq!(defined.status, 200, "{defined:?}");
    let closed = server.get(&format!("{firm}/items/b")).await;
    closed.problem(503, "not_ready");
    let open = server.send(Method::PATCH, firm, &json, r#"{"restoring":null}"#).await;
    assert_eq!(open.status, 200, "{open:?}");
    assert_eq!(&*server.get(&format!("{firm}/items/b")).await.body, b"two");
    let gone = server.get(&format!("{firm}/items/a")).await;
    gone.problem(404, "not_found");
}

#[tokio::test]
async fn a_table_that_has_moved_says_where_writes_go() {
    let server = serve().await;
    let item = "/v1/tables/raw/items/a";
    server.write(item, "one").await;
    let json = [("content-type", "application/json")];
    let change = async |settings: &'static str| {
        server.send(Method::PATCH, "/v1/tables/raw", &json, settings).await
    };
    change(r#"{"moved_to":"raw"}"#).await.problem(422, "invalid_table");
    change(r#"{"moved_to":"no name"}"#).await.problem(422, "invalid_table");
    let moved = change(r#"{"moved_to":"firm"}"#).await.json();
    assert_eq!(moved["unconfirmed"], json!([]), "{moved}");
    // Redefining the table does not clear `moved_to`, so writes are still rejected.
    assert_eq!(server.put("/v1/tables/raw", &json, r#"{"n":1,"r":1,"w":1}"#).await.status, 200);
    let refused = server.put(item, &[], "two").await;
    refused.problem(503, "moved");
    assert_eq!(refused.json()["moved_to"], "firm");
    let put = json!({"put": {"table": "raw", "partition_key": "a", "value": 1}});
    let get = json!({"get": {"table": "raw", "partition_key": "a"}});
    let batch = |requests| json!({ "requests": [requests] }).to_string();
    let refused = server.post("/v1/batch", batch(put)).await;
    refused.problem(503, "moved");
    assert_eq!(server.post("/v1/batch", batch(get)).await.status, 200);
    assert_eq!(&*server.get(item).await.body, b"one");
    assert_eq!(change(r#"{"moved_to":""}"#).await.status, 200);
    assert_eq!(server.put(item, &[], "two").await.status, 204);
}

#[tokio::test]
async fn a_tables_limits_are_for_its_clients() {
    let server = serve().await;
    for key in 0..30 {
        let path = format!("/v1/tables/raw/items/{key}");
        server.write(&path, "value").await;
    }
    let all = document(&pieces(&server.get(RAW).await));
    let json = [("content-type", "application/json")];
    let limits = json!({"reads_per_second": 1, "writes_per_second": 1});
    let limited = json!({ "limits": limits }).to_string();
    let path = "/v1/tables/raw";
    let set = server.send(Method::PATCH, path, &json, limited).await;
    assert_eq!(set.status, 200, "{set:?}");
    let closed = json!({"restoring": "a run", "r": 1, "w": 1, "limits": limits}).to_string();
    let made = server.put("/v1/tables/back", &json, closed).await;
    assert_eq!(made.status, 201, "{made:?}");
    let stored = send(&server, Method::PUT, "/v1/tables/back/copies", all).await;
    assert_eq!(stored.status, 204, "{stored:?}");
    let open = json!({"restoring": null}).to_string();
    server.send(Method::PATCH, "/v1/tables/back", &json, open).await;
    for upkeep in [RAW, "/v1/tables/raw/items?background=true"] {
        assert_eq!(server.get(upkeep).await.status, 200);
    }
    // Clients still have exactly the full burst capacity: ten seconds at one request per second.
    for _ in 0..10 {
        assert_eq!(server.get("/v1/tables/raw/items/0").await.status, 200);
        let put = server.put("/v1/tables/back/items/0", &[], "new").await;
        assert_eq!(put.status, 204, "{put:?}");
    }
    let read = server.get("/v1/tables/raw/items/0").await;
    read.problem(429, "throttled");
    let put = server.put("/v1/tables/back/items/0", &[], "new").await;
    put.problem(429, "throttled");
}
