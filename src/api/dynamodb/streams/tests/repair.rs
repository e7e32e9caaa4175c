//! The log keeps or regains every record that the history has.

use kinfold_node::strict_client::{SystemRecord, SystemTable};

use super::*;
use crate::streams::log_writer::Log;

/// Returns the record of the head or a page.
fn log_record<'a>(stream: &Stream<'a>, name: impl std::fmt::Display) -> SystemRecord<'a> {
    let key = format!("{:016x}/{}/{name}", stream.table.id.0, stream.settings.begun_us);
    stream.node.strict().record(SystemTable::StreamLogs, key)
}

impl Harness {
    /// Starts with a head as release 0.5 stores it, but with small pages.
    async fn with_page_len(setup: Setup, page_len: u64) -> Self {
        let harness = Harness::start(setup, true).await;
        harness
            .store_as_release_0_5(&Head::new(
                page_len,
                1,
                harness.head().await.epochs[0].id.opened_ms,
            ))
            .await;
        harness
    }

    async fn store_as_release_0_5(&self, head: &Head) {
        let bytes = postcard::to_vec(head).expect("bytes");
        log_record(&self.stream(0), "head").put(bytes.into()).await.expect("a write");
    }

    async fn head(&self) -> Head {
        Log::new(&self.stream(0)).expect("a log").read_head().await.expect("a head").head
    }

    /// Writes records that get one span each.
    async fn write_spans(&mut self, count: u32) {
        for _ in 0..count {
            self.write(1).await;
            let stream = self.stream(0);
            let log = Log::new(&stream).expect("a log");
            let stored = log.read_head().await.expect("a head");
            log.poll_groups(&stored.head).await.expect("a poll");
            log.flush(stored).await.expect("an append");
        }
    }

    async fn lose(&self, name: &str) {
        let record = log_record(&self.stream(0), name);
        assert!(record.get().await.expect("a read").is_some(), "{name}");
        record.delete(Condition::None).await.expect("a deletion");
    }

    async fn read_all(&self) -> Consumer {
        let mut consumer = Consumer::default();
        consumer.try_poll(&self.stream(0), 7).await.expect("no error");
        consumer
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_keeps_the_records_of_surviving_items() {
    let _simulation = enter_simulation(0);
    for (seed, is_disabled) in [(0, false), (1, true), (2, false)] {
        let setup =
            Setup { names: vec!["a", "b", "c", "d"], partitions: 8, seed, ..Setup::default() };
        let mut harness = Harness::with_page_len(setup, 2 + seed).await;
        harness.write_spans(30).await;
        if is_disabled {
            harness.disable_stream().await;
        }
        let before = harness.read_all().await;
        sleep(Duration::from_secs(1)).await;
        (1..4).for_each(|node| harness.cluster.kill(node));
        let node = harness.cluster.nodes[0].clone();
        wait_until("the cluster is recovered", async || {
            node.members.recover(&["b", "c", "d"]).await.is_ok()
        })
        .await;

        let (table, mut surviving) = (harness.stream(0).table, harness.written.clone());
        for id in harness.written.keys() {
            let key = ItemKey::new(table.id, id.as_bytes(), None);
            let get = node.strict().item_request(&table, &key, RequestKind::Get);
            if node.strict().get_all(vec![get]).await.expect("a read")[0].is_none() {
                surviving.remove(id);
            }
        }
        let after = harness.read_all().await;
        assert_eq!(after.received, surviving, "seed {seed}");
        assert_eq!(after.finished.len(), usize::from(is_disabled));
        assert!(before.numbers.values().flatten().max() < after.numbers.values().flatten().min());
    }
}

#[tokio::test(start_paused = true)]
async fn lost_page_or_head_is_reported_and_rebuilt() {
    let _simulation = enter_simulation(0);
    for name in ["0", "2", "3", "4", "head"] {
        let mut harness = Harness::with_page_len(Setup::default(), 3).await;
        harness.write_spans(17).await;
        let (stream, mut consumer) = (harness.stream(1), Consumer::default());
        let shard = log_shards::list(&stream).await.expect("shards").remove(0).id;
        let mut cursor = log_shards::seek(&stream, &shard, Start::Latest).await.expect("a cursor");
        harness.lose(name).await;
        assert_eq!(consumer.try_poll(&stream, 100).await.is_ok(), name == "head", "{name}");
        let error = log_shards::read(&stream, &mut cursor, 1).await.err().expect("an old iterator");
        assert_eq!(error.kind, ErrorKind::TrimmedData);
        harness.write(5).await;
        assert_eq!(harness.read_all().await.received, harness.written, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_pages_cause_no_rebuild() {
    let _simulation = enter_simulation(0);
    for (count, history_hours) in [(8, 24), (9, 24), (8, 100)] {
        let mut harness = Harness::with_page_len(Setup::default(), 3).await;
        harness.write_spans(count).await;
        let shard = harness.head().await.epochs[0].id;
        // The shard closes late, so it outlives its pages.
        harness.skip_hours(40).await;
        assert_eq!(log_shards::list(&harness.stream(0)).await.expect("shards").len(), 2);
        harness.configure(|table| table.history = Some(history_hours * HOUR_MS as u64)).await;
        assert!(log_record(&harness.stream(0), 0).get().await.expect("a read").is_none());
        harness.written.clear();
        harness.write_spans(5).await;
        let (stream, id) = (harness.stream(1), shard_id(shard.opened_ms, 0));
        let mut cursor = log_shards::seek(&stream, &id, Start::Time(0)).await.expect("a cursor");
        let page = log_shards::read(&stream, &mut cursor, 100).await.expect("a page");
        assert!(page.has_ended && page.records.is_empty());
        let mut consumer = Consumer { finished: vec![id], ..Consumer::default() };
        consumer.try_poll(&stream, 100).await.expect("no gap");
        assert_eq!(consumer.received, harness.written);
        assert_eq!(harness.head().await.epochs[0].id, shard);
    }
}

#[tokio::test(start_paused = true)]
async fn longer_history_keeps_checkpoints_valid() {
    let _simulation = enter_simulation(0);
    for (count, is_disabled, is_from_release_0_5) in
        [(70, false, false), (9, true, false), (9, false, true)]
    {
        let mut harness = Harness::with_page_len(Setup::default(), 1).await;
        harness.write_spans(1).await;
        let mut consumer = harness.read_all().await;
        harness.write_spans(count).await;
        harness.skip_hours(20).await;
        if is_disabled {
            harness.disable_stream().await;
            sleep(Duration::from_secs(5)).await;
        }
        if is_from_release_0_5 {
            harness.store_as_release_0_5(&harness.head().await).await;
        }
        harness.configure(|table| table.history = Some(48 * HOUR_MS as u64)).await;
        sleep(Duration::from_secs(20)).await;
        harness.skip_hours(20).await;
        consumer.try_poll(&harness.stream(1), 100).await.expect("no gap");
        assert_eq!(consumer.received, harness.written);

        let page = log_record(&harness.stream(0), 0);
        harness.skip_hours(15).await;
        assert!(page.get().await.expect("a read").is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_reader_passes_the_expiring_start_of_a_rebuilt_log() {
    let _simulation = enter_simulation(0);
    let mut harness = Harness::start(Setup::default(), true).await;
    harness.write(20).await;
    harness.skip_hours(23).await;
    harness.write_spans(30).await;
    harness.lose("head").await;
    harness.read_all().await;
    harness.skip_hours(2).await;
    let stream = harness.stream(1);
    let shard = log_shards::list(&stream).await.expect("shards").remove(0).id;
    let mut cursor = log_shards::seek(&stream, &shard, Start::Time(0)).await.expect("a cursor");
    harness.skip_hours(1).await;
    let page = log_shards::read(&stream, &mut cursor.clone(), 100).await.expect("a page");
    assert_eq!(page.records.len(), 30);

    harness.skip_hours(22).await;
    let error = log_shards::read(&stream, &mut cursor, 100).await.err().expect("a gap");
    assert_eq!(error.kind, ErrorKind::TrimmedData);
}

#[tokio::test(start_paused = true)]
async fn new_records_follow_trimmed_rows_that_the_log_never_had() {
    let _simulation = enter_simulation(0);
    let mut harness = Harness::start(Setup::default(), true).await;
    harness.write_spans(10).await;
    harness.skip_hours(45 * 24).await;
    let opened_ms = harness.head().await.epochs[0].id.opened_ms;
    harness.store_as_release_0_5(&Head::new(128, 1, opened_ms)).await;
    let shard = shard_id(opened_ms, 0);
    let mut cursor =
        log_shards::seek(&harness.stream(0), &shard, Start::Latest).await.expect("a cursor");
    harness.write_spans(10).await;
    let page = log_shards::read(&harness.stream(1), &mut cursor, 100).await.expect("a page");
    assert_eq!(page.records.len(), 10);
}
