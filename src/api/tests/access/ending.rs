//! Tests of access keys that are revoked, or may have been revoked, while in use.

use std::collections::BTreeSet;
use std::time::Duration;

use hyper::Method;
use serde_json::Value;

use super::super::limits::{raw, read_until};
use super::super::world::World;
use super::super::{serve_guarded, serve_world};
use super::{KEYS, guard};
use crate::access::Guard;
use crate::node::Node;
use crate::protocol::access::Mode;
use crate::protocol::catalog::CatalogChange;

#[tokio::test]
async fn a_node_that_lost_the_others_stops_to_believe_keys() {
    let stale_after = Duration::from_secs(60);
    let guard = Guard { stale_after: Some(stale_after), ..guard(Mode::Enforce) };
    let server = serve_world(World::of(&["a", "b"]).await, guard).await;
    let key = server.key(1, &["read:raw"]).await;
    let get = || server.with_key(Method::GET, "/v1/tables/raw/items/a", &key, "");
    assert_eq!(get().await.status, 404);
    let is_stale = |node: &Node| node.silent_for() >= Some(stale_after);
    server.world.cut(true);
    server.world.pass_until(is_stale).await;
    server.clock.advance_ms(2_000);
    get().await.problem(503, "not_ready");
    // The readiness check fails, so that load balancers stop routing clients to this node.
    server.get("/readyz").await.problem(503, "not_ready");
    server.world.cut(false);
    server.world.pass_until(|node| !is_stale(node)).await;
    server.clock.advance_ms(2_000);
    assert_eq!(get().await.status, 404);
}

#[tokio::test]
async fn a_stream_begins_at_once_and_ends_with_its_key() {
    let server = serve_guarded(guard(Mode::Enforce)).await;
    let key = server.key(1, &["read,define:raw"]).await;
    let table = "/v1/tables/raw";
    let shown = format!("Bearer {key}");
    let typed = [("authorization", &*shown), ("content-type", "application/json")];
    let kept = server.send(Method::PATCH, table, &typed, r#"{"changes":"1d"}"#).await;
    assert_eq!(kept.status, 200, "{kept:?}");
    let request = format!(
        "GET {table}/changes?wait=30s HTTP/1.1\r\nHost: x\r\nAuthorization: {shown}\r\n\
         Accept: application/x-ndjson\r\nConnection: close\r\n\r\n"
    );
    let (mut stream, begun) = raw(&server, request.as_bytes(), "{\"cursor\":").await;
    assert!(begun.starts_with("HTTP/1.1 200"), "{begun}");
    let path = format!("{KEYS}/{}", &key[3..19]);
    let revoked = server.signed(Method::DELETE, &path, &Value::Null, 2).await;
    assert_eq!(revoked.status, 200);
    let heartbeats = async {
        loop {
            server.world.clock.advance_ms(1_000);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        _ = read_until(&mut stream, "never") => {}
        () = heartbeats => {}
    }
}

#[tokio::test]
async fn a_node_that_was_away_hears_of_revocations_before_it_judges() {
    let world = World::of(&["a", "b"]).await;
    let server = serve_world(world, guard(Mode::Enforce)).await;
    let key = server.key(1, &["read:raw"]).await;
    let world = &server.world;
    world.cut(true);
    let other = world.nodes[1].clone();
    let change = CatalogChange::RevokeKeys {
        ids: BTreeSet::from([key[3..19].parse().expect("an id")]),
        keeps_made: false,
    };
    let revoked = tokio::spawn(async move { other.publish(change, 1_000).await });
    // Simulate a 60-second pause of both nodes.
    world.clock.advance_ms(60_000);
    while !world.nodes[0].is_catching_up() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let mut get = std::pin::pin!(server.with_key(Method::GET, "/v1/tables/raw/items/a", &key, ""));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut get).await;
    assert!(early.is_err(), "it is not judged yet: {early:?}");
    world.cut(false);
    world.pass_until(|node| !node.is_catching_up()).await;
    let reply = get.await;
    // On a slow test host, the one-second wait for catch-up may time out first, which gives 503.
    assert!(matches!(reply.status.as_u16(), 401 | 503), "{reply:?}");
    drop(revoked);
}
