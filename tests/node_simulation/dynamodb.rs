//! Clients transfer money in DynamoDB transactions, while a consumer reads the table's stream.
//!
//! Checks that snapshots are balanced, that each transfer is applied once, that the global index
//! converges, and that the stream delivers each update once and in order, across shard rollovers.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::client::{Request, eventually};
use crate::items::{elements, text};
use crate::site::Site;

const TABLE: &str = "Accounts";
const ACCOUNT_IDS: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Account {
    balance: i64,
    updates: i64,
}

type Accounts = BTreeMap<String, Account>;

/// Runs the activity.
pub async fn run(site: Site) {
    let mut consumer = StreamConsumer::new(create_table(&site).await);
    let expected = RefCell::default();
    let client = async || {
        while site.is_active() {
            tokio::join!(transfer(&site, &expected), transfer(&site, &expected), snapshot(&site));
            site.sleep_up_to_ms(2_000).await;
        }
    };
    tokio::join!(client(), async {
        while site.is_active() {
            consumer.poll(&site).await;
            site.sleep_up_to_ms(2_000).await;
        }
    });

    site.settled().await;
    let expected = expected.take();
    assert_eq!(snapshot(&site).await, expected, "the accounts differ from the transfers");
    eventually(format!("the stream and the index reach {expected:?}"), async || {
        consumer.poll(&site).await;
        ensure!(consumer.accounts == expected, "the consumer has {:?}", consumer.accounts);
        let scan = request("Scan", json!({"TableName": TABLE, "IndexName": "ByBalance"}));
        let page = site.expect_success(&scan).await;
        let mut indexed = Vec::from_iter(elements(&page["Items"]).iter().map(parse_account));
        indexed.sort_by(|left, right| left.0.cmp(&right.0));
        ensure!(indexed == Vec::from_iter(expected.clone()), "the index has {indexed:?}");
        Ok(())
    })
    .await;
}

/// Creates a request to the DynamoDB API or its Streams API.
pub fn request(operation: &str, body: Value) -> Request {
    let service = match operation {
        "DescribeStream" | "GetShardIterator" | "GetRecords" => "DynamoDBStreams",
        _ => "DynamoDB",
    };
    Request::new("POST", "/")
        .header("x-amz-target", format!("{service}_20120810.{operation}"))
        .body("application/x-amz-json-1.0", body.to_string())
}

/// Creates the table, and returns the ARN of its stream.
async fn create_table(site: &Site) -> Value {
    let definition = json!({
        "TableName": TABLE,
        "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": [
            {"AttributeName": "id", "AttributeType": "S"},
            {"AttributeName": "balance", "AttributeType": "N"},
        ],
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "GlobalSecondaryIndexes": [{
            "IndexName": "ByBalance",
            "KeySchema": [{"AttributeName": "balance", "KeyType": "HASH"}],
            "Projection": {"ProjectionType": "ALL"},
        }],
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"},
    });
    let response = site.retry(&request("CreateTable", definition)).await;
    assert!(
        response.is_success() || text(&response.json()["__type"]).ends_with("InUseException"),
        "CreateTable failed: {response}"
    );
    site.wait_for_table(TABLE).await;

    let shards = json!({
        "stream_shards": site.choose(&[1, 2]), "stream_rollover": site.choose(&["5s", "1h"]),
    });
    site.expect_success(&Request::new("PATCH", format!("/v1/tables/{TABLE}")).json(shards)).await;
    let describe = request("DescribeTable", json!({"TableName": TABLE}));
    site.expect_success(&describe).await["Table"]["LatestStreamArn"].take()
}

/// Retries a transaction until it commits, also after conflicts with other transactions.
async fn transact(site: &Site, request: Request) -> Value {
    eventually(&request, async || {
        let response = site.retry(&request).await;
        let body = response.json();
        let reasons = body["CancellationReasons"].as_array().into_iter().flatten();
        let mut codes = reasons.map(|reason| &reason["Code"]);
        ensure!(!codes.any(|code| code == "TransactionConflict"), "{response}");
        let error = body["__type"].as_str().unwrap_or_default();
        ensure!(!error.ends_with("TransactionInProgressException"), "{response}");
        assert!(response.is_success(), "{request} failed: {response}");
        Ok(body)
    })
    .await
}

async fn transfer(site: &Site, expected: &RefCell<Accounts>) {
    let from = site.choose(&ACCOUNT_IDS);
    let to = site.choose(&Vec::from_iter(ACCOUNT_IDS.into_iter().filter(|id| *id != from)));
    let amount = 1 + site.cluster.random(1_000) as i64;
    let changes = [(from, -amount), (to, amount)];
    let updates = changes.map(|(id, change)| {
        json!({"Update": {
            "TableName": TABLE,
            "Key": {"id": {"S": id}},
            "UpdateExpression": "ADD balance :change, updates :one",
            "ExpressionAttributeValues": {":change": {"N": change.to_string()}, ":one": {"N": "1"}},
        }})
    });
    let token = site.cluster.random(u64::MAX).to_string();
    let body = json!({"TransactItems": updates, "ClientRequestToken": token});
    transact(site, request("TransactWriteItems", body)).await;

    let mut expected = expected.borrow_mut();
    for (id, change) in changes {
        let account = expected.entry(id.to_owned()).or_default();
        account.balance += change;
        account.updates += 1;
    }
}

/// Reads all accounts in one transaction, and asserts that their balances add up to zero.
async fn snapshot(site: &Site) -> Accounts {
    let gets = ACCOUNT_IDS.map(|id| json!({"Get": {"TableName": TABLE, "Key": {"id": {"S": id}}}}));
    let body = transact(site, request("TransactGetItems", json!({"TransactItems": gets}))).await;
    let items = elements(&body["Responses"]).iter().filter_map(|response| response.get("Item"));
    let accounts: Accounts = items.map(parse_account).collect();
    let total: i64 = accounts.values().map(|account| account.balance).sum();
    assert_eq!(total, 0, "a snapshot has part of a transfer: {accounts:?}");
    accounts
}

fn parse_account(item: &Value) -> (String, Account) {
    let number = |name| text(&item[name]["N"]).parse().expect("an integer");
    let account = Account { balance: number("balance"), updates: number("updates") };
    (text(&item["id"]["S"]).to_owned(), account)
}

/// Reads each shard after its parent, as the Kinesis Client Library does.
struct StreamConsumer {
    arn: Value,
    /// The next iterator of each shard that has been read. It is null at the end of a closed shard.
    iterators: BTreeMap<String, Value>,
    accounts: Accounts,
}

impl StreamConsumer {
    fn new(arn: Value) -> Self {
        StreamConsumer { arn, iterators: BTreeMap::new(), accounts: Accounts::new() }
    }

    fn is_finished(&self, shard: &str) -> bool {
        self.iterators.get(shard).is_some_and(Value::is_null)
    }

    async fn poll(&mut self, site: &Site) {
        let describe = request("DescribeStream", json!({"StreamArn": self.arn}));
        let stream = site.expect_success(&describe).await;
        for shard in elements(&stream["StreamDescription"]["Shards"]) {
            let (id, parent) = (text(&shard["ShardId"]), shard["ParentShardId"].as_str());
            if !self.is_finished(id) && parent.is_none_or(|parent| self.is_finished(parent)) {
                self.read_page(site, id).await;
            }
        }
    }

    async fn read_page(&mut self, site: &Site, shard: &str) {
        if !self.iterators.contains_key(shard) {
            let start = json!({
                "StreamArn": self.arn, "ShardId": shard, "ShardIteratorType": "TRIM_HORIZON",
            });
            let mut body = site.expect_success(&request("GetShardIterator", start)).await;
            self.iterators.insert(shard.to_owned(), body["ShardIterator"].take());
        }
        let limit = site.choose(&[3, 100]);
        let position = json!({"ShardIterator": self.iterators[shard], "Limit": limit});
        let page = site.expect_success(&request("GetRecords", position)).await;
        for record in elements(&page["Records"]) {
            let (id, account) = parse_account(&record["dynamodb"]["NewImage"]);
            let previous = self.accounts.insert(id, account).unwrap_or_default();
            assert_eq!(account.updates, previous.updates + 1, "a record is out of order: {record}");
        }
        self.iterators.insert(shard.to_owned(), page["NextShardIterator"].clone());
    }
}
