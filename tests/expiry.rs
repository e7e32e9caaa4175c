//! Tests item expiry (TTL) on real server processes.

use std::time::UNIX_EPOCH;

use crate::common::http::runtime;
use crate::common::{Cluster, Expect, Plan, eventually, item, until};
use kinfold_client::{Answer, Ask, Client, Found, Reply};
use serde_json::json;

const TABLES: &str = "exchange_interval = \"1s\"

[tables.sessions]
reconciler = \"lww\"
expire_after = \"1h\"

[tables.raw]

[tables.counters]
reconciler = \"pn-counter\"

[tables.baskets]
reconciler = \"cart-union\"
";

/// Parses the `Kinfold-Expires` header as Unix seconds. Returns `None` if the item has no expiry
/// time.
fn ends_s(reply: &Reply) -> Option<u64> {
    let ends = humantime::parse_rfc3339(reply.header("kinfold-expires")?).expect("a time");
    let since = ends.duration_since(UNIX_EPOCH).expect("after 1970");
    Some(since.as_secs())
}

#[test]
fn an_item_ends_everywhere_and_what_follows_is_new() {
    let cluster = Cluster::start(3, Plan::with(TABLES));
    // The table's TTL is the default; a write can override or disable it.
    let session = item("sessions", "a");
    cluster.at(0).put(&session, "table").is(204);
    let by_table = ends_s(&cluster.at(1).get(&session).is(200)).expect("the table says so");
    let write = format!("{session}?expires=2d");
    cluster.at(0).put(&write, "write").is(204);
    let by_write = ends_s(&cluster.at(1).get(&session).is(200)).expect("the write says so");
    // The expiry times differ by 47 hours plus the time between the two writes.
    let later_s = by_write - by_table - 47 * 3_600;
    assert!(later_s < 60, "{later_s}");
    let write = format!("{session}?expires=never");
    cluster.at(0).put(&write, "never").is(204);
    assert_eq!(ends_s(&cluster.at(1).get(&session).is(200)), None);

    // With two concurrent writes, the item exists until both have expired.
    let mut tries = 0;
    let raw = eventually("the second writes before the first has ended", || {
        tries += 1;
        let raw = item("raw", format!("a{tries}"));
        let [short, long] = ["1s", "4s"].map(|after| format!("{raw}?expires={after}&w=all"));
        cluster.at(0).put(&short, "short").is(204);
        cluster.at(1).put(&long, "long").is(204);
        let reply = cluster.at(2).get(&format!("{raw}?siblings=true"));
        let are_two = reply.status == 200 && reply.siblings().len() == 2;
        are_two.then_some(raw).ok_or_else(|| reply.text())
    });
    let gone = eventually("both have ended", || {
        let reply = cluster.at(2).get(&raw);
        match reply.status.as_u16() {
            404 => Ok(reply),
            _ => Err(reply.text()),
        }
    });
    assert!(gone.context().is_some(), "it covers what has ended");
    // Each node uses its own clock, so expiry can differ by milliseconds.
    let is_gone = |path: &str| (0..3).all(|node| cluster.at(node).get(path).status == 404);
    until("it has ended everywhere", || is_gone(&format!("{raw}?siblings=true")));
    until("no list has any", || {
        let listed = cluster.at(0).get("/v1/tables/raw/items").is(200);
        listed.document()["items"] == json!([])
    });
    // A blind write after expiry does not conflict with the expired values.
    cluster.at(0).put(&raw, "new").is(204);
    assert_eq!(cluster.at(1).get(&raw).is(200).text(), "new");

    // An operation on an expired counter starts from zero.
    let counter = item("counters", "a");
    cluster.at(0).post(&format!("{counter}/operations?expires=1s"), "{\"add\":5}").is(200);
    until("the counter has ended", || is_gone(&counter));
    let counted = cluster.at(2).operate(&counter, json!({"add": 1}));
    assert_eq!(counted, json!(1));
}

#[test]
fn what_has_ended_is_removed_and_stays_away() {
    const ITEMS: usize = 600;
    let cluster = Cluster::start(3, Plan::with(TABLES));
    let client = Client::new(&cluster.seeds().join(",")).expect("endpoints");
    let put = |number: usize| {
        Ask::put("sessions", format!("{number}"), "short", "text/plain").expires("5s")
    };
    let asks: Vec<Ask> = (0..ITEMS).map(put).collect();
    let answers = runtime().block_on(client.batch(&asks)).expect("answers");
    for answer in answers {
        assert!(matches!(answer, Answer::Written(_)), "{answer:?}");
    }
    // Kill one node, so that it misses the removal.
    cluster.nodes[2].kill9();
    let removed = || {
        let count = |node: usize| {
            let metrics = cluster.at(node).get("/metrics").is(200).text();
            let line = metrics
                .lines()
                .find_map(|line| line.strip_prefix("kinfold_expired_items_removed_total "));
            line.expect("it is told").parse::<usize>().expect("a number")
        };
        count(0) + count(1)
    };
    until("a majority has removed them", || removed() >= ITEMS);
    cluster.restart(2);
    assert!(cluster.settle());
    let found = runtime().block_on(client.table("sessions").get("7").into_future());
    assert_eq!(found.expect("an answer").found, Found::Absent);
    let basket = item("baskets", "7");
    cluster.at(2).get(&basket).is(404);
}

#[test]
fn ends_that_cannot_be_meant_are_refused() {
    let cluster = Cluster::start(1, Plan::with(TABLES));
    let raw = item("raw", "a");
    for wrong in ["30", "1797724800000", "2020-01-01T00:00:00Z", "5M", "tomorrow", ""] {
        let refused = cluster.at(0).put(&format!("{raw}?expires={wrong}"), "v").is(400);
        assert!(refused.text().contains("30d"), "{wrong}: {}", refused.text());
    }
    cluster.at(0).get(&format!("{raw}?r=1")).is(404);
    let delete = kinfold_client::Request::delete(format!("{raw}?expires=1d"));
    assert_eq!(cluster.at(0).send(delete).status.as_u16(), 400);
    let table = json!({"expire_after": "100ms"}).to_string();
    cluster.at(0).put("/v1/tables/short", table).is(422);
}
