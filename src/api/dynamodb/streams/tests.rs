//! Reads streams on an in-memory cluster, in virtual time.

mod idle;
mod repair;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kinfold_attributes::json;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::{CatalogChange, TableDefinition};
use kinfold_memory_cluster::{MemoryCluster, Setup, VirtualClock, enter_simulation, wait_until};
use kinfold_strict::request::{ChangeQueryStart, Condition, ExpiryPolicy, RequestKind, Version};
use tokio::time::{Instant, sleep};

use super::log::{Head, HistoryState, MAX_RETAINED_SHARDS, Position, Retention, ShardPolicy};
use super::*;
use crate::error::ErrorKind;

const HOUR_MS: i64 = 3_600_000;

/// A cluster with the table `events`, whose stream is enabled.
struct Harness {
    cluster: MemoryCluster,
    clock: VirtualClock,
    /// The values that were written to each item, in order.
    written: BTreeMap<String, Vec<u32>>,
    write_count: u32,
}

impl Harness {
    async fn start(setup: Setup, has_log: bool) -> Self {
        let clock = VirtualClock::default();
        let on_start = Box::new(|node: &Arc<Node>| {
            let mut runner = kinfold_jobs::maintenance::start(node, None);
            crate::start_jobs(node, &mut runner);
            Box::new(runner) as _
        });
        let cluster =
            MemoryCluster::start(Setup { clock: Arc::new(clock.clone()), on_start, ..setup }).await;
        let request = json!({
            "TableName": "events", "BillingMode": "PAY_PER_REQUEST",
            "KeySchema": [{"AttributeName": "id", "KeyType": "HASH"}],
            "AttributeDefinitions": [{"AttributeName": "id", "AttributeType": "S"}],
            "StreamSpecification": {"StreamEnabled": true, "StreamViewType": "NEW_IMAGE"},
        });
        let (request, now_us) = (request.to_string(), cluster.nodes[0].cluster.cluster_time_us());
        let request = Params::parse(request.as_bytes()).expect("JSON");
        let (name, mut schema) =
            crate::tables::create::parse_request(&request, now_us).expect("a table");
        // Stored and restored streams of release 0.4 have no log.
        schema.stream.as_mut().expect("a stream").has_log = has_log;
        cluster.set_table(&name, TableDefinition::default().with_schema(Arc::new(schema))).await;
        Harness { cluster, clock, written: BTreeMap::new(), write_count: 0 }
    }

    fn stream(&self, node: usize) -> Stream<'_> {
        let node = &self.cluster.nodes[node];
        let table = DynamoTable::from_table(&node.tables()["events"]).expect("a schema");
        Stream { node, settings: table.schema.stream.clone().expect("a stream"), table }
    }

    async fn configure(&self, change: impl FnOnce(&mut TableDefinition)) {
        let mut definition = self.stream(0).table.definition.clone();
        change(&mut definition);
        self.cluster.set_table("events", definition).await;
    }

    async fn disable_stream(&self) {
        let ended_us = Some(self.stream(0).node.cluster.cluster_time_us());
        let disable = |table: &mut TableDefinition| {
            let stream = Arc::make_mut(table.schema.as_mut().expect("a schema")).stream.as_mut();
            stream
                .into_iter()
                .for_each(|stream| (stream.is_on, stream.ended_us) = (false, ended_us));
        };
        self.configure(disable).await;
    }

    /// Moves the clock forward, and waits until the cluster time has followed.
    async fn skip_hours(&self, hours: i64) {
        self.clock.step_ms(hours * HOUR_MS);
        sleep(Duration::from_secs(20)).await;
    }

    /// Writes through node 0. A retry writes the same value, so it adds no record.
    async fn put(&self, id: &str, value: u32) {
        let Stream { node, table, .. } = self.stream(0);
        let kind = RequestKind::Put {
            value: json!({"id": {"S": id}, "n": {"N": value.to_string()}}).to_string().into(),
            content_type: json::CONTENT_TYPE.into(),
            expiry: ExpiryPolicy::Never,
            condition: Condition::None,
        };
        let request = vec![node.strict().item_request(
            &table,
            &ItemKey::new(table.id, id.as_bytes(), None),
            kind,
        )];
        wait_until("the item is written", async || {
            node.strict().request_all(request.clone(), Some).await.is_ok()
        })
        .await;
    }

    async fn write(&mut self, count: u32) {
        for value in self.write_count..self.write_count + count {
            let id = (value * value % 41).to_string();
            self.put(&id, value).await;
            if value % 3 == 0 {
                self.put(&id, value).await;
            }
            self.written.entry(id).or_default().push(value);
        }
        self.write_count += count;
    }
}

/// Reads parents before their children, and keeps only sequence numbers between calls.
#[derive(Default, PartialEq, Debug)]
struct Consumer {
    numbers: BTreeMap<String, Vec<String>>,
    finished: Vec<String>,
    received: BTreeMap<String, Vec<u32>>,
}

impl Consumer {
    async fn try_poll(&mut self, stream: &Stream<'_>, limit: u32) -> Result<()> {
        for shard in log_shards::list(stream).await? {
            let is_waiting =
                shard.parent.as_ref().is_some_and(|parent| !self.finished.contains(parent));
            if is_waiting || self.finished.contains(&shard.id) {
                continue;
            }
            let numbers = self.numbers.entry(shard.id.clone()).or_default();
            let start = numbers
                .last()
                .map_or(Start::Time(0), |text| Start::Number { text, is_inclusive: false });
            let mut cursor = log_shards::seek(stream, &shard.id, start).await?;
            loop {
                let page = log_shards::read(stream, &mut cursor, limit).await?;
                assert!(page.records.len() <= limit as usize);
                for record in &page.records {
                    assert!(
                        record.sequence_number > *numbers.last().unwrap_or(&shard.first_number)
                    );
                    numbers.push(record.sequence_number.clone());
                    let image: Value =
                        json::serialize_item(record.new_image.as_ref().expect("a put"))
                            .parse()
                            .expect("JSON");
                    let field =
                        |path| image.pointer(path).and_then(Value::as_str).expect("a field");
                    self.received
                        .entry(field("/id/S").into())
                        .or_default()
                        .push(field("/n/N").parse().expect("a number"));
                }
                if let Some(last_number) = shard.last_number.as_ref().filter(|_| page.has_ended) {
                    assert_eq!(last_number, numbers.last().unwrap_or(&shard.first_number));
                    self.finished.push(shard.id.clone());
                }
                if page.has_ended || page.records.is_empty() {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn poll(&mut self, stream: &Stream<'_>, limit: u32) {
        wait_until("the stream is read", async || self.try_poll(stream, limit).await.is_ok()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn records_arrive_once_and_in_order_through_crashes_rollovers_and_splits() {
    let _simulation = enter_simulation(0);
    for seed in 0..3 {
        let names = ["a", "b", "c", "d", "e"][..3 + seed as usize].to_vec();
        let (partitions, latency) =
            ([32, 4, 8][seed as usize], Duration::from_millis(1 + seed * 9));
        let mut harness =
            Harness::start(Setup { names, partitions, latency, seed, ..Setup::default() }, true)
                .await;
        assert_eq!(log_shards::list(&harness.stream(1)).await.expect("shards").len(), 1);
        let mut consumer = Consumer::default();
        for round in 0..8 {
            let victim = 1 + round % 2;
            harness.write(20).await;
            harness.cluster.kill(victim);
            harness.write(20).await;
            if round % 3 != 2 {
                consumer.poll(&harness.stream(3 - victim), [1, 7, 1_000][seed as usize]).await;
            }
            harness.cluster.restart(victim);
            wait_until("the cluster is ready", async || harness.cluster.is_ready()).await;
            match round {
                1 | 6 => harness.skip_hours(5).await,
                3 => harness.configure(|table| table.stream_shards = Some(3)).await,
                4 => harness.configure(|table| table.stream_shards = Some(1)).await,
                _ => {}
            }
        }
        harness.disable_stream().await;
        harness.put("after the end", 0).await;
        consumer.poll(&harness.stream(1), 100).await;
        assert_eq!(consumer.received, harness.written, "seed {seed}");
        assert_eq!(consumer.finished.len(), 1 + 1 + 4 + 4);

        let mut second = Consumer::default();
        second.poll(&harness.stream(2), 1_000).await;
        assert_eq!(second, consumer, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn record_is_readable_within_a_second_on_a_node_without_its_replica() {
    let _simulation = enter_simulation(0);
    let setup = Setup { names: vec!["a", "b", "c", "d", "e"], partitions: 16, ..Setup::default() };
    let mut harness = Harness::start(setup, true).await;
    harness.write(1).await;
    let shard = log_shards::list(&harness.stream(0)).await.expect("shards").remove(0).id;
    let mut cursor =
        log_shards::seek(&harness.stream(0), &shard, Start::Latest).await.expect("a cursor");
    for round in 0..200 {
        harness.write(1).await;
        let (stream, written_at) = (harness.stream(round % 5), Instant::now());
        while log_shards::read(&stream, &mut cursor, 10).await.expect("a page").records.is_empty() {
            assert!(written_at.elapsed() < Duration::from_secs(1));
            sleep(Duration::from_millis(20)).await;
        }
    }
    // The spans fill more than a page.
    let mut consumer = Consumer::default();
    consumer.poll(&harness.stream(0), 1_000).await;
    assert_eq!(consumer.received, harness.written);
}

#[tokio::test(start_paused = true)]
async fn reader_fails_only_if_an_unread_record_was_trimmed() {
    let _simulation = enter_simulation(0);
    let mut harness = Harness::start(Setup::default(), true).await;
    harness.configure(|table| table.stream_rollover = Some(24 * HOUR_MS as u64)).await;
    harness.write(20).await;
    let (mut current, mut late) = (Consumer::default(), Consumer::default());
    late.poll(&harness.stream(0), 10).await;
    harness.write(20).await;
    current.poll(&harness.stream(0), 10).await;
    harness.skip_hours(20).await;
    harness.write(5).await;
    harness.skip_hours(5).await;
    sleep(Duration::from_secs(120)).await;

    let stream = harness.stream(1);
    assert_eq!(late.try_poll(&stream, 10).await.expect_err("a gap").kind, ErrorKind::TrimmedData);
    current.try_poll(&stream, 10).await.expect("no gap");
    assert_eq!(current.received, harness.written);
    let mut new = Consumer::default();
    new.try_poll(&stream, 10).await.expect("no gap");
    assert_eq!(new.received.values().flatten().count(), 5);
}

#[tokio::test(start_paused = true)]
async fn stream_of_an_earlier_release_keeps_a_shard_per_partition() {
    let _simulation = enter_simulation(0);
    let mut harness = Harness::start(Setup::default(), false).await;
    harness.write(30).await;
    harness.skip_hours(5).await;
    let (stream, mut count) = (harness.stream(1), 0);
    let shards = partition_shards::list(&stream);
    assert!(shards.len() == 4 && shards.iter().all(|shard| shard.last_number.is_none()));
    for shard in shards {
        let mut cursor =
            partition_shards::seek(&stream, &shard.id, Start::Time(0)).await.expect("a cursor");
        let first =
            partition_shards::read(&stream, &mut cursor, 0, 1).await.expect("a page").records;
        let start = Start::Number { text: &first[0].sequence_number, is_inclusive: true };
        assert_eq!(first[0].sequence_number.len(), 26);
        let mut cursor = partition_shards::seek(&stream, &shard.id, start).await.expect("a cursor");
        count += partition_shards::read(&stream, &mut cursor, 0, 100)
            .await
            .expect("a page")
            .records
            .len();
    }
    assert_eq!(count, 30);
}

#[tokio::test(start_paused = true)]
async fn shard_settings_cause_a_warning_if_the_stream_ignores_them() {
    let _simulation = enter_simulation(0);
    for has_log in [false, true] {
        let harness = Harness::start(Setup::default(), has_log).await;
        let Stream { node, table, .. } = harness.stream(0);
        for (stream_shards, stream_rollover) in [(None, None), (Some(2), None), (None, Some(5_000))]
        {
            let definition =
                TableDefinition { stream_shards, stream_rollover, ..table.definition.clone() };
            let is_ignored = !has_log && definition != table.definition;
            let change = CatalogChange::SetTable {
                name: "events".into(),
                definition,
                base: None,
                file_edit: None,
            };
            let (warnings, _) =
                node.admin.check_table_change(&change, true, true).await.expect("a valid change");
            assert_eq!(warnings.len(), usize::from(is_ignored), "{warnings:?}");
        }
    }
}

#[test]
fn iterator_of_release_0_3_is_accepted() {
    let json = r#"{"stream":"arn","partition":3,"begin":{"After":7},"made_us":9}"#;
    let iterator = ShardIterator::decode(&URL_SAFE_NO_PAD.encode(json)).expect("an iterator");
    let expected = ChangeQueryStart::After(Version(7));
    assert!(matches!(iterator.cursor, Cursor::Partition(cursor) if cursor.begin == expected));
}

#[test]
fn iterator_of_release_0_5_keeps_its_encoding() {
    let pinned = URL_SAFE_NO_PAD.encode(concat!(
        r#"{"stream":"arn","made_us":9,"epoch":{"opened_ms":3,"shard_count":2},"shard":1,"#,
        r#""position":{"span":4,"version":5},"not_before_us":6,"follows_horizon_until_us":7}"#,
    ));
    let iterator = ShardIterator::decode(&pinned).expect("an iterator");
    assert!(matches!(iterator.cursor, Cursor::Log(_)));
    assert_eq!(iterator.encode(), pinned);
}

#[test]
fn head_of_release_0_6_keeps_its_encoding() {
    let mut head = Head::new(2, 4, 3);
    let retention = Retention { revision: 6, duration_ms: 7 };
    head.succeed(None, 2, HistoryState { timeline: 5, retention });
    head.paged_count = 20;
    let retention = Retention { revision: 11, duration_ms: 12 };
    head.record_history(HistoryState { timeline: 5, retention });
    assert_eq!((head.generation(), head.pages_to_extend()), (Some(3), 8..10));

    // The trailer follows the bytes of release 0.5.
    let pinned: [&[u8]; 2] =
        [&[2, 20, 0, 0, 0, 1, 3, 4, 0, 16, 0, 0, 0], &[1, 3, 5, 11, 12, 8, 10]];
    assert_eq!(head.encode(), pinned.concat());
    assert_eq!(Head::decode(&pinned.concat()), Ok(head));
}

#[test]
fn rollover_waits_while_too_many_shards_are_retained() {
    let policy = ShardPolicy { shard_count: 32, rollover_ms: 1, retention_ms: 100 };
    let mut head = Head::new(2, 32, 0);
    let mut rollovers = Vec::new();
    for now_ms in 1..=101 {
        if head.is_rollover_due(policy, now_ms) {
            head.roll_over(policy, now_ms);
            rollovers.push(now_ms);
        }
        assert!(head.epochs.len() as u32 * 32 <= MAX_RETAINED_SHARDS);
    }
    assert_eq!(rollovers[29..], [30, 31, 101]);
}

#[test]
fn stored_format_and_sequence_numbers_are_unchanged() {
    let mut head = Head::new(128, 1, 5);
    head.append(3, (Version(6), Version(7)), 8);
    head.roll_over(ShardPolicy { shard_count: 2, rollover_ms: 1, retention_ms: 100 }, 9);
    let last = Position { span: 0, version: Version(7) };
    head.epochs[0].last_records.push(last);
    let spans = [128, 1, 0, 1, 3, 6, 7, 8, 1, 3, 7, 8];
    let epochs = [2, 5, 1, 0, 0, 1, 1, 9, 1, 0, 7, 9, 2, 1, 5, 1, 1, 0, 0, 0];
    assert_eq!(postcard::to_vec(&head).expect("bytes"), [&spans[..], &epochs].concat());
    assert_eq!(last.sequence_number(), "100000000000000000000000000007");

    let old_bytes = [&spans[..], &epochs].concat();
    assert_eq!(Head::decode(&old_bytes), Ok(head.clone()));
    let mut new = head.clone();
    new.record_history(HistoryState {
        timeline: 2,
        retention: Retention { revision: 3, duration_ms: 4 },
    });
    assert_eq!(new.encode(), [&old_bytes[..], &[1, 0, 2, 3, 4, 0, 0]].concat());
    assert_eq!(postcard::from_bytes(&new.encode()), Ok(head), "as release 0.5 decodes it");
    assert_eq!(Head::decode(&new.encode()), Ok(new));
}
