//! Standbys of strict and DynamoDB tables: following, promotion and failing back.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread;

use super::*;
use crate::common::http::with_header;
use crate::common::{StopOnDrop, item_url, item_version, retry_server_errors, wait_until};

const TABLES: [&str; 2] = ["checking", "savings"];
const WRITERS: u64 = 3;

fn set_table(http: &HttpClient, method: Method, name: &str, settings: Value) -> Reply {
    retry_server_errors(|| {
        send_json(http, method.clone(), &format!("/v1/tables/{name}"), &settings)
    })
}

fn promote(http: &HttpClient, name: &str, force: bool) -> Reply {
    http.post(&format!("/v1/replications/{name}/promote?force={force}"), "")
}

/// Returns the sum of the accounts in each table.
fn totals(http: &HttpClient) -> [i64; 2] {
    let balance = |table, account: u64| {
        let reply = http.get(&item_url(table, account.to_string()));
        if reply.status == 404 { 0 } else { reply.json_body().as_i64().expect("a balance") }
    };
    TABLES.map(|table| (0..WRITERS).map(|account| balance(table, account)).sum())
}

/// Transfers single units from checking to savings while `scenario` runs. The scenario gets a
/// function that waits for more transfers. Returns the number of acknowledged transfers.
fn with_transfers(http: &HttpClient, scenario: impl FnOnce(&dyn Fn(u64) -> u64)) -> u64 {
    let (stop, count) = (&AtomicBool::new(false), &AtomicU64::new(0));
    thread::scope(|scope| {
        for writer in 0..WRITERS {
            scope.spawn(move || {
                while !stop.load(Relaxed) {
                    let to = (writer + count.load(Relaxed)) % WRITERS;
                    let requests = [(TABLES[0], writer, -1), (TABLES[1], to, 1)].map(|(table, key, amount)| {
                        json!({"operation": {"table": table, "partition_key": key.to_string(), "body": {"add": amount}}})
                    });
                    let body = json!({"requests": requests});
                    let reply = send_json(http, Method::POST, "/v1/transaction", &body);
                    if reply.status == 200 {
                        count.fetch_add(1, Relaxed);
                    } else if !reply.status.is_server_error() {
                        assert_eq!(reply.problem().code, "read_only");
                        return;
                    }
                }
            });
        }
        let _guard = StopOnDrop(stop);
        scenario(&|more| {
            let target = count.load(Relaxed) + more;
            wait_until("transfers commit", || count.load(Relaxed) >= target);
            target
        });
    });
    count.load(Relaxed)
}

#[test]
fn bank_survives_forced_promotion_and_fails_back_without_loss() {
    let (east, west) = (start_site(1, 8, ""), start_site(3, 4, ""));
    let (to_east, to_west) = (Link::to(&east), Link::to(&west));
    let (primary, standby) = (east.client(0), west.client(0));
    for table in TABLES {
        let settings = json!({"consistency": "strict", "history": "1h", "reconciler": "counter"});
        set_table(primary, Method::PUT, table, settings);
    }
    with_transfers(primary, |wait_for_transfers| {
        wait_for_transfers(10);
        add(standby, "dr", &to_east, &TABLES).assert_status(201);
        let replicated = wait_for_transfers(20);
        wait_caught_up(standby, "dr");
        wait_for_transfers(kinfold_base::clock::SeededRng::from_system().next_u64() % 40);
        to_east.cut();
        promote(standby, "dr", false).assert_status(503);
        let report = promote(standby, "dr", true).assert_status(200).json_body();
        assert!(report["cut"].is_string() && report["tables"] == json!(TABLES), "{report}");
        let [checking, savings] = totals(standby);
        assert!(
            checking + savings == 0 && savings as u64 + WRITERS >= replicated,
            "{checking}, {savings}"
        );
    });

    for table in TABLES {
        primary.delete(&format!("/v1/tables/{table}?confirm={table}")).assert_status(204);
    }
    let [_, savings_before] = totals(standby);
    let acknowledged = with_transfers(standby, |wait_for_transfers| {
        add(primary, "back", &to_west, &TABLES).assert_status(201);
        wait_caught_up(primary, "back");
        east.nodes[0].kill9();
        wait_for_transfers(20);
        east.restart(0);
        promote(primary, "back", false).assert_status(200);
    });
    // A delayed request of an earlier promotion cannot make the old site writable.
    let late = Request::new(Method::PATCH, "/v1/tables/checking").body(r#"{"read_only": false}"#);
    let late = with_header(late, "x-kinfold-read-only-version", "1");
    standby.send(late).assert_error(409, "replication_conflict");
    let [checking, savings] = totals(primary);
    assert_eq!(checking + savings, 0);
    assert!(savings >= savings_before + acknowledged as i64, "{savings}, {acknowledged}");
    let account = item_url(TABLES[0], "0");
    let before = primary.get(&account);
    primary.apply_operation(&account, json!({"add": 0}));
    let after = primary.get(&account);
    assert_eq!(after.json_body(), before.json_body());
    assert!(item_version(&after) >= item_version(&before) + (1 << 40));
}

fn dynamodb(http: &HttpClient, operation: &str, body: Value) -> Value {
    let is_stream = ["DescribeStream", "GetShardIterator", "GetRecords"].contains(&operation);
    let service = if is_stream { "DynamoDBStreams" } else { "DynamoDB" };
    let request = Request::post("/v1/dynamodb", body.to_string());
    let request = with_header(request, "content-type", "application/x-amz-json-1.0");
    http.send(with_header(request, "x-amz-target", &format!("{service}_20120810.{operation}")))
        .json_body()
}

/// Returns the ARN of the stream of `orders`, and the names of its events.
fn read_stream(http: &HttpClient) -> (Value, Vec<Value>) {
    let arn =
        dynamodb(http, "DescribeTable", json!({"TableName": "orders"}))["Table"]["LatestStreamArn"]
            .take();
    let stream = dynamodb(http, "DescribeStream", json!({"StreamArn": arn}));
    let mut events = Vec::new();
    for shard in stream["StreamDescription"]["Shards"].as_array().expect("shards") {
        let start = json!({"StreamArn": arn, "ShardId": shard["ShardId"], "ShardIteratorType": "TRIM_HORIZON"});
        let page = dynamodb(http, "GetRecords", dynamodb(http, "GetShardIterator", start));
        let records = page["Records"].as_array().expect("records");
        events.extend(records.iter().map(|record| record["eventName"].clone()));
    }
    (arn, events)
}

fn create_orders(http: &HttpClient) {
    let key = |name, kind| json!({"AttributeName": name, "KeyType": kind});
    let index = |name, keys: Value| json!([{"IndexName": name, "KeySchema": keys, "Projection": {"ProjectionType": "ALL"}}]);
    let attributes =
        ["pk", "sk", "tag"].map(|name| json!({"AttributeName": name, "AttributeType": "S"}));
    let table = json!({
        "TableName": "orders", "BillingMode": "PAY_PER_REQUEST", "AttributeDefinitions": attributes,
        "KeySchema": [key("pk", "HASH"), key("sk", "RANGE")],
        "GlobalSecondaryIndexes": index("global", json!([key("tag", "HASH")])),
        "LocalSecondaryIndexes": index("local", json!([key("pk", "HASH"), key("tag", "RANGE")])),
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES"},
    });
    let created = dynamodb(http, "CreateTable", table);
    assert!(created["TableDescription"].is_object(), "{created}");
}

#[test]
fn standby_has_indexes_and_a_stream_and_fails_at_a_gap() {
    let (east, west) = (start_site(1, 4, ""), start_site(1, 8, ""));
    let (primary, standby, link) = (east.client(0), west.client(0), Link::to(&east));
    let item = |sk, tag| json!({"pk": {"S": "p"}, "sk": {"S": sk}, "tag": {"S": tag}});
    let put = |http, sk, tag| {
        dynamodb(http, "PutItem", json!({"TableName": "orders", "Item": item(sk, tag)}))
    };
    set_table(primary, Method::PUT, "locks", json!({"consistency": "strict", "history": "1h"}));
    create_orders(primary);
    put(primary, "1", "old");
    add(standby, "dr", &link, &["orders", "locks"]).assert_status(201);
    wait_caught_up(standby, "dr");

    put(primary, "1", "new");
    put(primary, "2", "new");
    let key = json!({"pk": {"S": "p"}, "sk": {"S": "2"}});
    dynamodb(primary, "DeleteItem", json!({"TableName": "orders", "Key": key}));
    let lock = item_url("locks", "a");
    let token = item_version(&primary.put(&lock, "held"));
    wait_caught_up(standby, "dr");
    assert_eq!(item_version(&standby.get(&lock)), token);
    for index in ["global", "local"] {
        wait_until("the index has the new item", || {
            let page =
                dynamodb(standby, "Scan", json!({"TableName": "orders", "IndexName": index}));
            page["Items"] == json!([item("1", "new")])
        });
    }
    let (arn, events) = read_stream(standby);
    assert_eq!(events, ["INSERT", "MODIFY", "INSERT", "REMOVE"]);
    assert_ne!(arn, read_stream(primary).0);

    assert!(put(standby, "3", "new").to_string().contains("ValidationException"));
    assert_eq!(standby.put(&lock, "stolen").problem().code, "read_only");
    for settings in [json!({"read_only": false}), json!({"read_only": false, "standby": null})] {
        set_table(standby, Method::PATCH, "locks", settings).assert_status(422);
    }

    let ttl = |is_enabled| json!({"TableName": "orders", "TimeToLiveSpecification": {"AttributeName": "due", "Enabled": is_enabled}});
    let ttl_status = || {
        dynamodb(standby, "DescribeTimeToLive", json!({"TableName": "orders"}))["TimeToLiveDescription"]["TimeToLiveStatus"].take()
    };
    dynamodb(primary, "UpdateTimeToLive", ttl(true));
    let updates = json!([{"Delete": {"IndexName": "global"}}]);
    dynamodb(
        primary,
        "UpdateTable",
        json!({"TableName": "orders", "GlobalSecondaryIndexUpdates": updates}),
    );
    let copied =
        retry_server_errors(|| standby.post("/v1/replications/dr/settings", "")).json_body();
    assert_eq!(copied["differences"], json!({"orders": ["ttl", "indexes"], "locks": []}));
    assert_eq!(ttl_status(), "ENABLED");
    // The standby learns of this change no later than of the next write.
    dynamodb(primary, "UpdateTimeToLive", ttl(false));
    put(primary, "1", "newer");
    wait_caught_up(standby, "dr");

    set_table(primary, Method::PATCH, "locks", json!({"history": null})).assert_status(200);
    let status = wait_for_status(standby, "dr", |status| status["state"] == "failed");
    assert!(status["error"].to_string().contains("has a gap"), "{status}");
    promote(standby, "dr", false).assert_status(409);
    primary.put(&lock, "still writable").assert_status(204);
    promote(standby, "dr", true).assert_status(200);
    assert!(item_version(&standby.put(&lock, "taken")) >= token + (1 << 40));
    assert_eq!(put(standby, "3", "new"), json!({}));
    assert_eq!(ttl_status(), "DISABLED");
}

#[test]
fn promoted_standby_rejects_the_retries_that_it_cannot_deduplicate() {
    let (east, west) = (start_site(1, 4, ""), start_site(1, 4, ""));
    let (to_east, primary, standby) = (Link::to(&east), east.client(0), west.client(0));
    let settings = json!({"consistency": "strict", "history": "1h", "reconciler": "counter"});
    set_table(primary, Method::PUT, TABLES[0], settings.clone());
    set_table(standby, Method::PUT, "local", settings);
    let sent = primary.get("/v1/tables").header("date").expect("a date").to_owned();
    let add_one = |table: &str, is_transaction: bool, headers: &[(&'static str, &str)]| {
        let operation = json!({"table": table, "partition_key": "0", "body": {"add": 1}});
        let request = if is_transaction {
            Request::post(
                "/v1/transaction",
                json!({"requests": [{"operation": operation}]}).to_string(),
            )
        } else {
            Request::post(format!("{}/operations", item_url(table, "0")), r#"{"add":1}"#)
        };
        headers.iter().fold(request, |request, (name, value)| with_header(request, name, value))
    };
    let key = ("idempotency-key", "k");
    for is_transaction in [false, true] {
        primary
            .send(add_one(
                TABLES[0],
                is_transaction,
                &[("idempotency-key", &format!("k{is_transaction}"))],
            ))
            .assert_status(200);
    }
    add(standby, "dr", &to_east, &TABLES[..1]).assert_status(201);
    wait_caught_up(standby, "dr");
    promote(standby, "dr", false).assert_status(200);

    for is_transaction in [false, true] {
        let key = ("idempotency-key", &*format!("k{is_transaction}"));
        let (attempt, sent) = (("kinfold-attempt", "2"), ("kinfold-sent", &*sent));
        for headers in [&[key][..], &[key, attempt], &[key, sent], &[key, attempt, sent]] {
            let reply = standby.send(add_one(TABLES[0], is_transaction, headers));
            reply.assert_error(409, "outcome_forgotten");
        }
    }
    // New writes work at once, and other tables are not affected.
    standby.send(add_one(TABLES[0], false, &[])).assert_status(200);
    let first = add_one(TABLES[0], false, &[key, ("kinfold-attempt", "1")]);
    assert_eq!(standby.send(first).assert_status(200).text(), "4");
    standby.send(add_one("local", false, &[key])).assert_status(200);
}

#[test]
fn promoted_standby_rejects_the_retry_of_a_dynamodb_transaction() {
    let (east, west) = (start_site(1, 4, ""), start_site(1, 4, ""));
    let (to_east, primary, standby) = (Link::to(&east), east.client(0), west.client(0));
    create_orders(primary);
    let key = json!({"pk": {"S": "a"}, "sk": {"S": "b"}});
    let transact = |http: &HttpClient, token: &str, attempt: u32| {
        let update = json!({
            "TableName": "orders", "Key": key, "UpdateExpression": "ADD v :one",
            "ExpressionAttributeValues": {":one": {"N": "1"}},
        });
        let body = json!({"ClientRequestToken": token, "TransactItems": [{"Update": update}]});
        let request = Request::post("/v1/dynamodb", body.to_string());
        let request = with_header(request, "content-type", "application/x-amz-json-1.0");
        let request = with_header(request, "x-amz-target", "DynamoDB_20120810.TransactWriteItems");
        let request = with_header(request, "amz-sdk-invocation-id", token);
        http.send(with_header(request, "amz-sdk-request", &format!("attempt={attempt}")))
    };
    transact(primary, "old", 1).assert_status(200);
    add(standby, "dr", &to_east, &["orders"]).assert_status(201);
    wait_caught_up(standby, "dr");
    promote(standby, "dr", false).assert_status(200);

    transact(standby, "old", 2).assert_status(500);
    transact(standby, "new", 1).assert_status(200);
    let item = dynamodb(
        standby,
        "GetItem",
        json!({"TableName": "orders", "Key": key, "ConsistentRead": true}),
    );
    assert_eq!(item["Item"]["v"]["N"], "2");
}
