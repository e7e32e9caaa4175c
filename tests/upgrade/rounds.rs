//! The client that uses strict and `json` tables during a rolling upgrade.
//!
//! Each round runs a conditional write, a transaction, an index query, a DynamoDB update and two
//! concurrent saves of a document, and checks that each took effect exactly once.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use serde_json::{Value, json};

use crate::common::http::with_header;
use crate::common::{
    Cluster, Reply, Request, ResponseExt, eventually, item_url, wait_fully_replicated, wait_until,
};

/// The tables that a linked site replicates.
pub const LINKED_TABLES: [&str; 2] = ["accounts", "tickets"];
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

/// Creates the tables that the rounds use.
pub fn create_tables(cluster: &Cluster) {
    let tickets = json!({"reconciler": "json", "changes": "1d"});
    cluster
        .client(0)
        .put("/v1/tables/tickets?timeout_ms=60000", tickets.to_string())
        .assert_status(201);
    let ticket = json!({"notes": [], "round": 0}).to_string();
    cluster.client(0).put(&item_url("tickets", "a"), ticket).assert_status(204);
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
    let put =
        with_header(Request::put(&path, round.to_string()), "content-type", "application/json");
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

    // Two nodes save the same version of a document, each with another change.
    let path = item_url("tickets", "a");
    let read = send(Request::get(&path)).assert_status(200);
    let notes = |last: u64| Value::from_iter((1..=last).map(|id| json!({"id": id})));
    assert_eq!(read.json_body(), json!({"notes": notes(round - 1), "round": round - 1}));
    for (node, field, value) in [(round, "notes", notes(round)), (round + 1, "round", json!(round))]
    {
        let mut ticket = read.json_body();
        ticket[field] = value;
        let save = Request::put(&path, ticket.to_string());
        let save = with_header(save, "kinfold-context", &read.context_token());
        retry(cluster, node, with_idempotency_key(save, field)).assert_status(204);
    }

    wait_until("the index has this round's accounts", || {
        let query = Request::get(format!("/v1/tables/accounts/indexes/by_round/{round}"));
        let page = send(query).assert_status(200).json_body();
        page["items"].as_array().map(Vec::len) == Some(ACCOUNT_COUNT as usize)
    });
}

/// Runs rounds until `upgrade` returns. Its argument waits for some further rounds.
pub fn run_rounds(cluster: &Cluster, upgrade: impl FnOnce(&dyn Fn())) {
    let (rounds, stop) = (AtomicU64::new(0), AtomicBool::new(false));
    thread::scope(|scope| {
        let _stop_client = scopeguard::guard((), |()| stop.store(true, Ordering::Relaxed));
        let client = scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                run_round(cluster, rounds.load(Ordering::Relaxed) + 1);
                rounds.fetch_add(1, Ordering::Relaxed);
            }
        });
        upgrade(&|| {
            let target = rounds.load(Ordering::Relaxed) + ROUNDS_PER_STEP;
            wait_until("the client makes progress", || {
                assert!(!client.is_finished(), "the client failed");
                rounds.load(Ordering::Relaxed) >= target
            });
        });
    });
}

/// Checks that a linked site, which has caught up, has what the last round wrote.
pub fn assert_site_has_the_last_round(cluster: &Cluster, site: &Cluster) {
    for path in
        [item_url("accounts", "register"), item_url("accounts", "a0"), item_url("tickets", "a")]
    {
        let read = |cluster: &Cluster| cluster.client(0).get(&path).assert_status(200).json_body();
        assert_eq!(read(site), read(cluster), "{path}");
    }
}
