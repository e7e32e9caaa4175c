//! Tests strict tables during a rolling upgrade from 0.3 or later and a downgrade.
//!
//! In every mixed-version state, a client runs conditional writes, transactions, index queries and
//! DynamoDB updates through all nodes. A wiped node also receives Raft snapshots from the other
//! release.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use hyper::Method;
use serde_json::{Value, json};

use super::release::Release;
use super::rolling::restart_with_release;
use crate::common::http::with_header;
use crate::common::{
    Cluster, ClusterConfig, DEFAULT_PARTITIONS, Reply, Request, ResponseExt,
    assert_no_logged_errors, eventually, item_url, wait_fully_replicated, wait_until,
};

/// Client rounds to complete after each node restart: enough to use every node several times.
const ROUNDS_PER_STEP: u64 = 9;
/// Enough accounts that a transaction spans Raft groups with different leaders.
const ACCOUNT_COUNT: u64 = 4;

/// Sends a request to one node after another, starting at `first`, until its outcome is known.
fn retry(cluster: &Cluster, first: u64, request: Request) -> Reply {
    let mut nodes = (0..3).cycle().skip(first as usize % 3);
    eventually("a node reports the outcome", || {
        let node = cluster.client(nodes.next().expect("a cycle is endless"));
        let reply = node.try_send(request.clone()).map_err(|error| error.to_string())?;
        match reply.status.as_u16() {
            500.. => Err(reply.text()),
            _ => Ok(reply),
        }
    })
}

fn dynamodb_request(operation: &str, body: Value) -> Request {
    let request = Request::post("/v1/dynamodb", body.to_string());
    let request = with_header(request, "content-type", "application/x-amz-json-1.0");
    with_header(request, "x-amz-target", &format!("DynamoDB_20120810.{operation}"))
}

fn create_tables(cluster: &Cluster) {
    let accounts =
        json!({"consistency": "strict", "history": "1h", "indexes": {"by_round": "/round"}});
    cluster.client(0).put("/v1/tables/accounts", accounts.to_string()).assert_status(201);
    let counters = json!({
        "TableName": "counters",
        "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": [{"AttributeName": "pk", "AttributeType": "S"}],
        "KeySchema": [{"AttributeName": "pk", "KeyType": "HASH"}],
    });
    cluster.client(0).send(dynamodb_request("CreateTable", counters)).assert_status(200);
    cluster.nodes.iter().for_each(wait_fully_replicated);
}

/// Runs one round of requests, and checks that the previous round's writes were applied exactly
/// once.
fn run_round(cluster: &Cluster, round: u64) {
    let send = |request| retry(cluster, round, request);
    let with_idempotency_key =
        |request, label| with_header(request, "idempotency-key", &format!("{label}-{round}"));

    let path = item_url("accounts", "register");
    let put = Request::put(&path, round.to_string());
    let put = if round == 1 {
        with_header(put, "if-none-match", "*")
    } else {
        let read = send(Request::get(&path)).assert_status(200);
        assert_eq!(read.text(), (round - 1).to_string());
        with_header(put, "if-match", read.header("etag").expect("an ETag"))
    };
    send(with_idempotency_key(put, "put")).assert_status(204);

    let puts = (0..ACCOUNT_COUNT).map(|account| {
        let value = json!({"round": round});
        json!({"put": {"table": "accounts", "partition_key": format!("a{account}"), "value": value}})
    });
    let body = json!({"requests": puts.collect::<Vec<_>>()}).to_string();
    send(with_idempotency_key(Request::post("/v1/transaction", body), "transaction"))
        .assert_status(200);

    let increment = json!({
        "TableName": "counters",
        "Key": {"pk": {"S": "rounds"}},
        "UpdateExpression": "ADD n :one",
        "ExpressionAttributeValues": {":one": {"N": "1"}},
        "ReturnValues": "ALL_NEW",
    });
    let invocation = format!("update-{round}");
    let update = with_header(
        dynamodb_request("UpdateItem", increment),
        "amz-sdk-invocation-id",
        &invocation,
    );
    let update_response = send(update).assert_status(200).json_body();
    assert_eq!(update_response["Attributes"]["n"]["N"], round.to_string());

    wait_until("the index has this round's accounts", || {
        let query = Request::get(format!("/v1/tables/accounts/indexes/by_round/{round}"));
        let page = send(query).assert_status(200).json_body();
        page["items"].as_array().map(Vec::len) == Some(ACCOUNT_COUNT as usize)
    });
}

/// Checks that an upgraded node rejects a multi-attribute index key while a peer runs 0.3.
fn assert_multi_attribute_keys_rejected(cluster: &Cluster, index: usize) {
    let definitions = ["a", "b"].map(|name| json!({"AttributeName": name, "AttributeType": "S"}));
    let keys = ["a", "b"].map(|name| json!({"AttributeName": name, "KeyType": "HASH"}));
    let update = json!({
        "TableName": "counters",
        "AttributeDefinitions": definitions,
        "GlobalSecondaryIndexUpdates": [{"Create": {
            "IndexName": "multi", "KeySchema": keys, "Projection": {"ProjectionType": "ALL"},
        }}],
    });
    let response = cluster.client(index).send(dynamodb_request("UpdateTable", update));
    let message = response.assert_status(400).text();
    assert!(message.contains("index multi requires kinfold 0.4"), "{message}");
}

/// Checks that an upgraded node rejects the validation settings while a peer runs 0.3.
fn assert_validation_settings_rejected(cluster: &Cluster, index: usize) {
    // The stored items violate this schema, but a confirmation would not help.
    for settings in [json!({"json_schema": {"type": "null"}}), json!({"validator": "rules"})] {
        for (method, table) in
            [(Method::PUT, "new"), (Method::PATCH, "accounts"), (Method::PATCH, "counters")]
        {
            let request =
                Request::new(method, format!("/v1/tables/{table}")).body(settings.to_string());
            cluster.client(index).send(request).assert_error(409, "nodes_too_old");
        }
    }
    let settings =
        json!({"consistency": "strict", "reconciler": "cart-union", "check_values": true});
    cluster
        .client(index)
        .put("/v1/tables/new", settings.to_string())
        .assert_error(409, "nodes_too_old");
}

/// Checks that a cluster is neither a destination nor a source while a peer runs 0.3.
fn assert_replication_rejected(cluster: &Cluster, index: usize) {
    let http = cluster.client(index);
    let body = json!({"from": [cluster.nodes[index].endpoint()], "tables": ["accounts"]});
    http.put("/v1/replications/new", body.to_string()).assert_error(409, "nodes_too_old");
    http.get("/v1/tables/accounts/replication?format=1").assert_error(409, "nodes_too_old");
}

/// Tries to create a table with a JSON Schema that requires release 0.5.
fn create_table_with_lookahead(cluster: &Cluster, index: usize) -> Reply {
    let settings = json!({"json_schema": {"pattern": "^(?!admin)"}});
    let path = format!("/v1/tables/lookahead{index}?timeout_ms=60000");
    cluster.client(index).put(&path, settings.to_string())
}

/// Checks that an upgraded node accepts a JSON Schema while a peer runs the old release, and that
/// nodes of both releases enforce it.
fn assert_json_schema_enforced(cluster: &Cluster, index: usize) {
    let table = format!("checked{index}");
    let path = format!("/v1/tables/{table}");
    let settings = json!({"consistency": "strict", "json_schema": {"type": "number"}});
    cluster
        .client(index)
        .put(&format!("{path}?timeout_ms=60000"), settings.to_string())
        .assert_status(201);
    for node in &cluster.nodes {
        wait_until("the node knows the table", || node.http().get(&path).status == 200);
    }
    for node in 0..3 {
        let put = |value| retry(cluster, node, Request::put(item_url(&table, "item"), value));
        put("null").assert_error(422, "value_refused");
        put("1").assert_status(204);
    }
}

/// Wipes and restarts a node, so that it needs a snapshot from every Raft group.
fn wipe(cluster: &Cluster, index: usize) {
    let node = &cluster.nodes[index];
    assert!(node.stop().success());
    node.wipe_data();
    node.start();
    assert!(cluster.wait_healthy(), "another process took the node's port");
    cluster.nodes.iter().for_each(wait_fully_replicated);
}

/// Upgrades a cluster under traffic and downgrades it again. Calls `check_upgraded_node` with the
/// index of each node that was upgraded while a peer still runs the old release.
fn upgrade_and_downgrade(old_version: &str, check_upgraded_node: fn(&Cluster, usize)) {
    let Some(old_release) = Release::earlier(old_version) else {
        return;
    };
    let new_release = Release::under_test();
    let cluster =
        old_release.start_cluster(ClusterConfig::default().with_partitions(DEFAULT_PARTITIONS));
    create_tables(&cluster);

    let (rounds, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop_client = scopeguard::guard((), |()| stop.store(true, Ordering::Relaxed));
        let client = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                run_round(&cluster, rounds.load(Ordering::Relaxed) + 1);
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        let wait_for_rounds = || {
            let target = rounds.load(Ordering::Relaxed) + ROUNDS_PER_STEP;
            wait_until("the client makes progress", || {
                assert!(!client.is_finished(), "the client failed");
                rounds.load(Ordering::Relaxed) >= target
            });
        };
        wait_for_rounds();
        for (release, is_upgrade) in [(&new_release, true), (&old_release, false)] {
            for index in [2, 1, 0] {
                restart_with_release(&cluster, index, release);
                cluster.nodes.iter().for_each(wait_fully_replicated);
                if is_upgrade && index > 0 {
                    check_upgraded_node(&cluster, index);
                }
                if index == 2 {
                    // Wipe this node while both peers still run the other release, so that it must
                    // install Raft snapshots from that release.
                    wipe(&cluster, index);
                }
                wait_for_rounds();
            }
        }
    });
    assert_no_logged_errors(&cluster);
}

#[test]
fn strict_tables_survive_rolling_upgrade_from_0_3_and_downgrade() {
    upgrade_and_downgrade("0.3", |cluster, index| {
        assert_multi_attribute_keys_rejected(cluster, index);
        assert_validation_settings_rejected(cluster, index);
        assert_replication_rejected(cluster, index);
    });
}

#[test]
#[ignore = "long tier"]
fn strict_tables_survive_rolling_upgrade_from_0_4_and_downgrade() {
    upgrade_and_downgrade("0.4", |cluster, index| {
        create_table_with_lookahead(cluster, index).assert_error(409, "nodes_too_old");
        assert_json_schema_enforced(cluster, index);
    });
}

#[test]
#[ignore = "long tier"]
fn strict_tables_survive_rolling_upgrade_from_0_5_and_downgrade() {
    upgrade_and_downgrade("0.5", |cluster, index| {
        create_table_with_lookahead(cluster, index).assert_status(201);
        let lookbehind = json!({"json_schema": {"pattern": r"(?<=\d+)px"}}).to_string();
        cluster.client(index).put("/v1/tables/new", lookbehind).assert_error(409, "nodes_too_old");
        assert_json_schema_enforced(cluster, index);
    });
}

#[test]
#[ignore = "long tier"]
fn strict_tables_survive_rolling_upgrade_from_0_6_and_downgrade() {
    upgrade_and_downgrade("0.6", |cluster, index| {
        let lookbehind = json!({"json_schema": {"pattern": r"(?<=\d+)px"}}).to_string();
        let path = format!("/v1/tables/lookbehind{index}?timeout_ms=60000");
        cluster.client(index).put(&path, lookbehind).assert_status(201);
        assert_json_schema_enforced(cluster, index);
    });
}

#[test]
#[ignore = "long tier"]
fn strict_tables_survive_rolling_upgrade_from_0_7_and_downgrade() {
    upgrade_and_downgrade("0.7", assert_json_schema_enforced);
}

#[test]
fn strict_tables_survive_rolling_upgrade_from_0_8_and_downgrade() {
    upgrade_and_downgrade("0.8", assert_json_schema_enforced);
}
