//! An operator follows the procedures that can separate a DynamoDB stream from its table's history.
//!
//! After each one, a new consumer must receive every surviving record that has not expired, once. A
//! consumer that was reading before must receive the new records too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use kinfold_simulated_host::Crash;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::client::{Request, eventually};
use crate::cluster::Cluster;
use crate::config_files;
use crate::dynamodb::request;
use crate::items::{elements, text};
use crate::site::Site;

const TABLE: &str = "Events";
/// Number of separately appended records that fill more than a page of the stream's log.
const RECORDS_PER_PAGE: usize = 135;
/// The time in which background jobs react to a setting or remove expired rows.
const JOB_DELAY: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Procedure {
    /// Raises `history`, and lets the earlier retention period pass.
    RaiseHistory,
    /// Stops all nodes for longer than any retention period.
    LongShutdown,
    /// Recovers from the loss of all nodes but one, which had fallen behind.
    Recover,
}

struct Operator {
    site: Site,
    /// Reads each record as soon as it is written.
    consumer: Consumer,
    /// The items whose records the history must have. Each item is written once.
    retained: BTreeSet<String>,
    clock_offset_ms: i64,
}

/// Runs all procedures, in the order that the cluster's seed selects.
pub async fn run(cluster: Cluster) {
    let site = Site::new(cluster, false);
    config_files::bootstrap(&site, site.choose(&[4, 3])).await;
    let definition = json!({
        "TableName": TABLE,
        "BillingMode": "PAY_PER_REQUEST",
        "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
        "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
        "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "KEYS_ONLY"},
    });
    let table = site.expect_success(&request("CreateTable", definition)).await;
    site.wait_for_table(TABLE).await;
    let consumer = Consumer::new(&table["TableDescription"]["LatestStreamArn"]);
    let mut operator = Operator { site, consumer, retained: BTreeSet::new(), clock_offset_ms: 0 };
    operator.write(10).await;
    let mut procedures = vec![Procedure::RaiseHistory, Procedure::LongShutdown, Procedure::Recover];
    while !procedures.is_empty() {
        let index = operator.site.cluster.random(procedures.len() as u64);
        operator.follow(procedures.remove(index as usize)).await;
    }
}

impl Operator {
    async fn follow(&mut self, procedure: Procedure) {
        let site = self.site.clone();
        site.cluster.trace(format_args!("the operator begins {procedure:?}"));
        match procedure {
            Procedure::RaiseHistory => {
                self.write(RECORDS_PER_PAGE).await;
                let settings = json!({"history": site.choose(&["3d", "35d"])});
                let change = Request::new("PATCH", format!("/v1/tables/{TABLE}")).json(settings);
                site.expect_success(&change).await;
                sleep(JOB_DELAY).await;
                self.shut_down_for(site.choose(&[31, 70])).await;
            }
            Procedure::LongShutdown => {
                // The history is trimmed first, and the head of the log expires afterwards.
                self.shut_down_for(36 * 24).await;
                self.shut_down_for(site.choose(&[41, 400]) * 24).await;
                self.retained.clear();
                self.consumer = Consumer::new(&self.consumer.arn);
                self.consumer.poll(&site, "LATEST").await;
            }
            Procedure::Recover => self.recover().await,
        }
        self.write(10).await;
        let mut new = Consumer::new(&self.consumer.arn);
        new.poll(&site, "TRIM_HORIZON").await;
        new.received.sort();
        assert_eq!(new.received, Vec::from_iter(self.retained.clone()), "after {procedure:?}");
    }

    /// Writes new items, and waits for each one's record.
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let id = self.site.cluster.random(u64::MAX).to_string();
            let put = request("PutItem", json!({"TableName": TABLE, "Item": {"id": {"S": id}}}));
            self.site.expect_success(&put).await;
            eventually("the consumer receives a new record", async || {
                self.consumer.poll(&self.site, "TRIM_HORIZON").await;
                ensure!(self.consumer.received.contains(&id), "{id} is missing");
                Ok(())
            })
            .await;
            self.retained.insert(id);
        }
    }

    async fn shut_down_for(&mut self, hours: i64) {
        let (cluster, nodes) = (&self.site.cluster, self.site.nodes());
        self.clock_offset_ms += hours * 3_600_000;
        nodes.iter().for_each(|&node| cluster.crash(node, Crash::PowerLoss));
        for &node in &nodes {
            cluster.set_clock_offset_ms(node, self.clock_offset_ms);
            cluster.start(node);
        }
        for node in nodes {
            cluster.wait_until_ready(node).await;
        }
        sleep(JOB_DELAY).await;
        // Iterators last 15 minutes.
        self.consumer.iterators.clear();
    }

    async fn recover(&mut self) {
        let (site, survivor) = (self.site.clone(), self.site.any_node());
        site.cluster.stop(survivor).await;
        self.write(5).await;
        let mut lost = Vec::new();
        for node in site.nodes().into_iter().filter(|node| *node != survivor) {
            site.cluster.crash(node, Crash::PowerLoss);
            site.remove_node(node);
            lost.push(format!("n{node}"));
        }
        site.cluster.start(survivor);
        let recover = Request::new("POST", format!("/v1/cluster/recover?lost={}", lost.join(",")));
        site.wait_for_success(survivor, &recover).await;
        let page = site.expect_success(&request("Scan", json!({"TableName": TABLE}))).await;
        self.retained
            .retain(|id| elements(&page["Items"]).iter().any(|item| item["id"]["S"] == *id));
    }
}

/// Reads all shards that the stream lists, and panics at an error.
struct Consumer {
    arn: Value,
    /// The next iterator of each shard. It is null at the end of a closed shard.
    iterators: BTreeMap<String, Value>,
    received: Vec<String>,
}

impl Consumer {
    fn new(arn: &Value) -> Self {
        Consumer { arn: arn.clone(), iterators: BTreeMap::new(), received: Vec::new() }
    }

    /// Reads a page of each shard, which has room for all its records. New shards begin at `start`.
    async fn poll(&mut self, site: &Site, start: &str) {
        let call = async |operation, body| site.expect_success(&request(operation, body)).await;
        let stream = call("DescribeStream", json!({"StreamArn": self.arn})).await;
        for shard in elements(&stream["StreamDescription"]["Shards"]) {
            let id = text(&shard["ShardId"]);
            let position =
                json!({"StreamArn": self.arn, "ShardId": id, "ShardIteratorType": start});
            let iterator = match self.iterators.get(id) {
                Some(Value::Null) => continue,
                Some(iterator) => iterator.clone(),
                None => call("GetShardIterator", position).await["ShardIterator"].take(),
            };
            let page = call("GetRecords", json!({"ShardIterator": iterator})).await;
            for record in elements(&page["Records"]) {
                self.received.push(text(&record["dynamodb"]["Keys"]["id"]["S"]).to_owned());
            }
            self.iterators.insert(id.to_owned(), page["NextShardIterator"].clone());
        }
    }
}
