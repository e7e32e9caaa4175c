//! Counts the background work of idle streams, and checks that it still finds every record.

use kinfold_causality::id::Partition;

use super::super::log_writer::Log;
use super::super::poll_job::{POLL_INTERVAL, poll_batch};
use super::*;

/// Enough time for failure detection, elections and the work that follows them.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// Returns the sum of a counter's samples.
fn counter(node: &Node, name: &str) -> u32 {
    let metrics = node.exporter.render();
    let samples = metrics.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u32>().expect("a count")).sum()
}

impl Harness {
    /// Returns the most requests that any node sends to the Raft groups in a period.
    async fn requests_during(&self, period: Duration) -> u32 {
        let (nodes, name) = (&self.cluster.nodes, "kinfold_strict_requests");
        let before = Vec::from_iter(nodes.iter().map(|node| counter(node, name)));
        sleep(period).await;
        assert!(nodes.iter().all(|node| counter(node, "kinfold_background_failures") == 0));
        nodes.iter().zip(before).map(|(node, before)| counter(node, name) - before).max().unwrap()
    }

    fn log_steps(&self) -> u64 {
        let jobs = self.cluster.nodes[0].diagnostics.local_jobs().into_iter();
        jobs.filter(|job| job.name == "stream_log").map(|job| job.steps).sum()
    }

    fn restart_all(&mut self) {
        let nodes = 0..self.cluster.nodes.len();
        nodes.clone().for_each(|node| self.cluster.kill(node));
        nodes.for_each(|node| self.cluster.restart(node));
    }

    /// Returns the length of the log. Unlike a consumer, this appends nothing.
    async fn span_count(&self) -> u64 {
        let stream = self.stream(0);
        Log::new(&stream).expect("a log").read_head().await.expect("a head").head.span_count()
    }

    /// Writes a record whose notification is lost on every node.
    async fn write_unnoticed(&self, value: u32) {
        self.put(&value.to_string(), value).await;
        for _ in 0..100 {
            for node in 0..self.cluster.nodes.len() {
                Log::new(&self.stream(node)).expect("a log").tail.acknowledge(|_, _| true);
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_cost_grows_with_the_sum_of_streams_and_partitions() {
    let _simulation = enter_simulation(0);
    for (streams, partitions) in [(12, 64), (36, 32)] {
        let mut harness = Harness::start(Setup { partitions, ..Setup::default() }, true).await;
        harness.write(20).await;
        let definition = harness.stream(0).table.definition.clone();
        for number in 1..streams {
            let (name, mut definition) = (format!("idle{number}"), definition.clone());
            if number % 6 == 0 {
                // Enable this stream on an existing table.
                let schema = Arc::make_mut(definition.schema.as_mut().expect("a schema"));
                let stream = schema.stream.take().map(|it| StreamSettings { is_late: true, ..it });
                let plain = TableDefinition::default().with_schema(Arc::new(schema.clone()));
                harness.cluster.set_table(&name, plain).await;
                schema.stream = stream;
            }
            harness.cluster.set_table(&name, definition).await;
        }
        sleep(SETTLE_TIME).await;

        // Only one group has a trim state to maintain for an empty stream.
        let node = &harness.cluster.nodes[0];
        let (table, groups) = (node.tables()["idle1"].clone(), node.strict().groups());
        let states = node.strict().history_trim_states(&table, &groups).await.expect("states");
        assert_eq!(states.iter().filter(|state| !state.has_untracked_past).count(), 1);

        let steps = harness.log_steps();
        assert!(harness.requests_during(SETTLE_TIME).await < streams);
        assert!(harness.log_steps() - steps <= streams.into());

        for event in ["node down", "node up", "restart", "rollover"] {
            match event {
                "node down" => harness.cluster.kill(1),
                "node up" => harness.cluster.restart(1),
                "restart" => harness.restart_all(),
                _ => harness.clock.step_ms(5 * HOUR_MS),
            }
            let period = if event == "rollover" { 4 * SETTLE_TIME } else { SETTLE_TIME };
            let requests = harness.requests_during(period).await;
            assert!(requests <= 3 * partitions + 6 * streams, "{event}: {requests} requests");
        }
        let stream = harness.stream(0);
        let stored = Log::new(&stream).expect("a log").read_head().await.expect("a head");
        assert_eq!(stored.head.epochs.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn record_is_appended_although_its_notification_is_lost() {
    let _simulation = enter_simulation(0);
    let mut harness = Harness::start(Setup::default(), true).await;
    sleep(SETTLE_TIME).await;
    for (value, event) in (0..).zip(["restart", "table change", "nothing", "node down"]) {
        let count = harness.span_count().await;
        harness.write_unnoticed(value).await;
        assert_eq!(harness.span_count().await, count);
        match event {
            "restart" => harness.restart_all(),
            "table change" => harness.configure(|table| table.stream_shards = Some(1)).await,
            "node down" => harness.cluster.kill(2),
            _ => sleep(POLL_INTERVAL).await,
        }
        sleep(SETTLE_TIME).await;
        assert_eq!(harness.span_count().await, count + 1, "{event}");
    }
}

#[tokio::test(start_paused = true)]
async fn longest_rollover_keeps_the_first_shard_open_for_a_day() {
    let _simulation = enter_simulation(0);
    let harness = Harness::start(Setup::default(), true).await;
    harness.configure(|table| table.stream_rollover = Some(24 * HOUR_MS as u64)).await;
    for (hours, shards) in [(0, 1), (23, 1), (1, 2)] {
        harness.skip_hours(hours).await;
        assert_eq!(log_shards::list(&harness.stream(0)).await.expect("shards").len(), shards);
    }
}

#[tokio::test]
async fn only_the_groups_that_failed_are_polled_again() {
    let poll = |group: Partition| async move {
        if group.0 % 100 == 7 { Err(error::stream_busy()) } else { Ok(()) }
    };
    let mut remaining = Vec::from_iter((0..300).map(Partition));
    for makes_progress in [true, true, false] {
        assert_eq!(poll_batch(&mut remaining, poll).await.is_ok(), makes_progress);
    }
    assert_eq!(remaining, [7, 107, 207].map(Partition));
}
