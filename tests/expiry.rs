//! Tests item expiry (TTL) on real server processes.

use kinfold_client::Reply;
use serde_json::json;

use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, Request, ResponseExt, eventually, item_url, wait_for_response,
    wait_until,
};

const TABLE_CONFIG: &str = "exchange_interval = \"1s\"

[tables.sessions]
reconciler = \"lww\"
expire_after = \"1h\"

[tables.raw]

[tables.counters]
reconciler = \"pn-counter\"

[tables.documents]
reconciler = \"json\"
expire_after = \"1h\"

[tables.leases]
consistency = \"strict\"
expire_after = \"1h\"
";

/// Parses the `Kinfold-Expires` header as Unix seconds. Returns `None` if the item has no expiry
/// time.
fn expires_at_s(response: &Reply) -> Option<u64> {
    let expires_at: jiff::Timestamp = response.header("kinfold-expires")?.parse().expect("a time");
    Some(expires_at.as_second().try_into().expect("after 1970"))
}

#[test]
fn item_expires_on_all_nodes_and_can_be_recreated() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    // The table's TTL is the default; a write can override or disable it.
    let session = item_url("sessions", "a");
    cluster.client(0).put(&session, "table").assert_status(204);
    let table_expiry_s = expires_at_s(&cluster.client(1).get(&session).assert_status(200))
        .expect("the table sets a TTL");
    let write_url = format!("{session}?expires=2d");
    cluster.client(0).put(&write_url, "write").assert_status(204);
    let write_expiry_s = expires_at_s(&cluster.client(1).get(&session).assert_status(200))
        .expect("the write sets a TTL");
    // The expiry times differ by 47 hours plus the time between the two writes.
    let elapsed_s = write_expiry_s - table_expiry_s - 47 * 3_600;
    assert!(elapsed_s < 60, "{elapsed_s}");
    let write_url = format!("{session}?expires=never");
    cluster.client(0).put(&write_url, "never").assert_status(204);
    assert_eq!(expires_at_s(&cluster.client(1).get(&session).assert_status(200)), None);

    // With two concurrent writes, the item exists until both have expired.
    let mut attempts = 0;
    let raw_item_url = eventually("the second write arrives before the first expires", || {
        attempts += 1;
        let raw_item_url = item_url("raw", format!("a{attempts}"));
        let [short_ttl_url, long_ttl_url] =
            ["1s", "4s"].map(|ttl| format!("{raw_item_url}?expires={ttl}&w=all"));
        cluster.client(0).put(&short_ttl_url, "short").assert_status(204);
        cluster.client(1).put(&long_ttl_url, "long").assert_status(204);
        let response = cluster.client(2).get(&format!("{raw_item_url}?siblings=true"));
        let has_two_siblings = response.status == 200 && response.siblings().len() == 2;
        has_two_siblings.then_some(raw_item_url).ok_or_else(|| response.text())
    });
    let not_found = wait_for_response(404, || cluster.client(2).get(&raw_item_url));
    assert!(not_found.context().is_some(), "the 404 must have a context for the expired writes");
    // Check every node: each uses its own clock, so the expiry time can differ by milliseconds.
    let is_expired = |path: &str| (0..3).all(|node| cluster.client(node).get(path).status == 404);
    wait_until("the item has expired on all nodes", || {
        is_expired(&format!("{raw_item_url}?siblings=true"))
    });
    wait_until("a scan returns no items", || {
        let listing = cluster.client(0).get("/v1/tables/raw/items").assert_status(200);
        listing.json_body()["items"] == json!([])
    });
    // A blind write after expiry does not conflict with the expired values.
    cluster.client(0).put(&raw_item_url, "new").assert_status(204);
    assert_eq!(cluster.client(1).get_text(&raw_item_url), "new");

    // An operation on an expired counter starts from zero.
    let counter = item_url("counters", "a");
    cluster
        .client(0)
        .post(&format!("{counter}/operations?expires=1s"), "{\"add\":5}")
        .assert_status(200);
    wait_until("the counter has expired", || is_expired(&counter));
    let count = cluster.client(2).apply_operation(&counter, json!({"add": 1}));
    assert_eq!(count, json!(1));
}

#[test]
fn write_with_keep_changes_no_expiry_time_and_brings_back_no_expired_value() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let get = |path: &str| cluster.client(0).get(path);
    let keep = |path: &str, read: &Reply| {
        cluster.client(1).put_with_context(
            &format!("{path}?expires=keep"),
            "2",
            &read.context_token(),
        )
    };
    let tables = [("raw", false), ("sessions", true), ("documents", true), ("leases", true)];
    let mut expiring = Vec::new();
    for (table, has_default_ttl) in tables {
        let path = item_url(table, "new");
        keep(&path, &get(&path).assert_status(404)).assert_status(204);
        assert_eq!(expires_at_s(&get(&path)).is_some(), has_default_ttl, "{table}");

        for expires in ["never", "2d"] {
            let path = item_url(table, expires);
            cluster.client(2).put(&format!("{path}?expires={expires}"), "1").assert_status(204);
            let before = get(&path).assert_status(200);
            keep(&path, &before).assert_status(204);
            let put = json!({
                "table": table, "partition_key": expires, "value": 3, "expires": "keep",
                "context": get(&path).context_token(),
            });
            let batch = json!({"requests": [{"put": put}]}).to_string();
            cluster.client(2).post("/v1/batch", batch).assert_status(200);
            let after = get(&path).assert_status(200);
            assert_eq!(after.text(), "3");
            assert_eq!(after.header("kinfold-expires"), before.header("kinfold-expires"), "{path}");
        }

        // The response has the context of the value, however soon that expires.
        let path = item_url(table, "short");
        let written = cluster.client(0).put(&format!("{path}?expires=1s"), "1").assert_status(204);
        expiring.push((path, written, has_default_ttl));
    }
    for (path, written, has_default_ttl) in expiring {
        wait_for_response(404, || cluster.client(1).get(&path));
        let (status, code) = if path.contains("leases") {
            (412, "precondition_failed")
        } else {
            (409, "version_too_old")
        };
        keep(&path, &written).assert_error(status, code);
        keep(&path, &wait_for_response(404, || get(&path))).assert_status(204);
        assert_eq!(
            expires_at_s(&get(&path).assert_status(200)).is_some(),
            has_default_ttl,
            "{path}"
        );
    }
    let unconditional = format!("{}?expires=keep", item_url("leases", "new"));
    cluster.client(0).put(&unconditional, "1").assert_error(400, "bad_request");

    // A newer value is not taken for a new item, whichever nodes coordinate the writes.
    for number in 0..30 {
        let path = item_url("raw", format!("paid-{number}"));
        let client = cluster.client(number % 3);
        let read = client.put(&format!("{path}?expires=1h"), "1").assert_status(204);
        client
            .put_with_context(&format!("{path}?expires=never"), "3", &read.context_token())
            .assert_status(204);
        keep(&path, &read).assert_status(204);
    }

    // A retry succeeds, although the value that it replaced has since been deleted.
    let path = item_url("raw", "2d");
    let put = Request::put(format!("{path}?expires=keep"), "4");
    let put = with_header(put, "kinfold-context", &get(&path).context_token());
    let put = with_header(put, "idempotency-key", "once");
    cluster.client(0).send(put.clone()).assert_status(204);
    cluster.client(0).send(Request::delete(format!("{path}?w=all"))).assert_status(204);
    cluster.client(1).send(put).assert_status(204);
    get(&path).assert_status(404);
}

#[test]
fn strict_write_returns_its_expiry_time() {
    let cluster = Cluster::start(3, ClusterConfig::from_toml(TABLE_CONFIG));
    let stored = |key: &str| {
        let read = cluster.client(0).get(&item_url("leases", key)).assert_status(200);
        read.header("kinfold-expires").map(str::to_owned)
    };
    for (key, query) in [("default", ""), ("set", "?expires=2d"), ("never", "?expires=never")] {
        let put = Request::put(format!("{}{query}", item_url("leases", key)), "1");
        let put = with_header(put, "idempotency-key", key);
        // The later requests are retries.
        for node in 0..3 {
            let written = wait_for_response(204, || cluster.client(node).send(put.clone()));
            assert_eq!(written.header("kinfold-expires"), stored(key).as_deref(), "{key}");
        }
        assert_eq!(stored(key).is_none(), key == "never");
    }
    // The larger transaction spans several Raft groups.
    for (path, item_count) in [("/v1/batch", 2), ("/v1/transaction", 1), ("/v1/transaction", 8)] {
        let put = |key: usize| json!({"put": {"table": "leases", "partition_key": key.to_string(), "value": 1}});
        let body = json!({"requests": Vec::from_iter((0..item_count).map(put))});
        let response = cluster.client(1).post(path, body.to_string()).assert_status(200);
        for key in 0..item_count {
            let expected = stored(&key.to_string()).expect("the table sets a TTL");
            assert_eq!(response.json_body()["answers"][key]["expires"], expected, "{path}");
        }
    }
}
