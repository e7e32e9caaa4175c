//! The job that keeps the logs of streams current. It runs on every node.
//!
//! A stream's task sleeps until its tail has rows or its shards are due, so an idle stream sends no
//! requests between rollovers.
//!
//! Guarantees: every committed history row is appended. A replica that committed the row normally has
//! it in its tail, and the [poll job](super::poll_job) finds the other rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::Table;
use kinfold_jobs::maintenance::stream_cleanup::visible_streams;
use kinfold_jobs::{Job, Policy, Runner, Step};
use kinfold_node::{HistoryTail, Node};
use kinfold_strict::request::Version;

use super::log::Head;
use super::log_writer::Log;
use super::poll_job::StreamPollJob;
use super::{Stream, stream_label};
use crate::context::DynamoTable;
use crate::error::Result;

/// How long a row stays in the tail, so that one node usually appends it for all replicas.
const APPEND_DELAY: Duration = Duration::from_millis(250);
/// Maximum time between two checks of the cached head, because the cluster time can jump.
const MAX_IDLE_TIME: Duration = Duration::from_secs(60);

/// Starts the jobs that streams need.
pub fn start(node: &Arc<Node>, runner: &mut Runner) {
    let is_poll_requested = Arc::new(AtomicBool::new(false));
    runner.add(StreamLogJob { node: node.clone(), is_poll_requested: is_poll_requested.clone() });
    runner.add(StreamPollJob { node: node.clone(), is_poll_requested });
}

struct StreamLogJob {
    node: Arc<Node>,
    is_poll_requested: Arc<AtomicBool>,
}

/// One stream. Its task starts again when the table's settings change, and after a recovery.
#[derive(Clone, PartialEq)]
pub(super) struct Target {
    table: Arc<Table>,
    begun_us: u64,
    timeline: u64,
}

impl Target {
    /// Returns the stream with its current settings, or `None` if it no longer exists.
    pub fn stream<'a>(&self, node: &'a Node) -> Option<Stream<'a>> {
        let table = DynamoTable::from_table(node.tables().get(&self.table.name)?)?;
        let settings = visible_streams(&table.definition, node.cluster.cluster_time_us())
            .find(|stream| stream.begun_us == self.begun_us)?
            .clone();
        (table.id == self.table.id).then_some(Stream { node, table, settings })
    }
}

/// What a node knows about one log.
#[derive(Default)]
struct State {
    /// Keeps the tail subscribed between steps.
    tail: Option<Arc<HistoryTail>>,
    /// A recent head.
    head: Option<Head>,
    /// The last known [`Head::generation`].
    generation: Option<u64>,
    /// The rows that have been in the tail for [`APPEND_DELAY`].
    overdue: BTreeMap<Partition, Version>,
}

impl Job for StreamLogJob {
    const NAME: &'static str = "stream_log";
    const POLICY: Policy = Policy {
        is_leader_only: false,
        max_concurrent_steps: 16,
        caches_targets: true,
        ..Policy::DEFAULT
    };
    type Target = Target;
    type State = State;

    fn targets(&self) -> BTreeMap<String, Target> {
        let cluster = &self.node.cluster;
        let (now_us, timeline) = (cluster.cluster_time_us(), cluster.timeline().id);
        let mut targets = BTreeMap::new();
        for table in cluster.tables().values() {
            for stream in visible_streams(&table.definition, now_us).filter(|it| it.has_log) {
                let target = Target { table: table.clone(), begun_us: stream.begun_us, timeline };
                targets.insert(format!("{}/{}", table.name, stream_label(stream)), target);
            }
        }
        targets
    }

    async fn step(&self, target: &Target, state: &mut State) -> anyhow::Result<Step> {
        let Some(stream) = target.stream(&self.node) else {
            return Ok(Step::Blocked("the table has changed".to_owned()));
        };
        self.update_log(&stream, state).await.map_err(|error| anyhow!(error.message))
    }

    async fn wait_for_work(&self, state: &mut State) {
        if let Some(tail) = &state.tail {
            state.overdue = tail.wait_for_pending().await;
        }
        tokio::time::sleep(APPEND_DELAY).await;
    }
}

impl StreamLogJob {
    async fn update_log(&self, stream: &Stream<'_>, state: &mut State) -> Result<Step> {
        let log = Log::new(stream)?;
        if state.tail.replace(log.tail.clone()).is_none() {
            // The tail lacks the rows that were committed before it existed.
            self.is_poll_requested.store(true, Ordering::Release);
        }
        if let Some(head) = &state.head
            && log.tail.pending().is_empty()
            && !log.needs_maintenance(head)
        {
            return Ok(Step::Idle(idle_time(&log, head)));
        }

        let mut stored = log.read_head().await?;
        if state.overdue.iter().any(|(group, until)| *until > stored.head.covered(group.0)) {
            stored = log.flush(stored).await?;
        }
        let head = state.head.insert(log.maintain(stored).await?.head);
        state.overdue.clear();
        if let Some(generation) = head.generation()
            && state.generation.replace(generation).is_some_and(|old| old != generation)
        {
            // The log was lost, and its replacement starts empty.
            self.is_poll_requested.store(true, Ordering::Release);
        }
        Ok(Step::Idle(idle_time(&log, head)))
    }
}

/// Returns how long a log needs no step, unless it gets new rows.
fn idle_time(log: &Log<'_>, head: &Head) -> Duration {
    let now_ms = log.stream.node.cluster.cluster_time_us() / 1_000;
    if log.needs_maintenance(head) {
        return APPEND_DELAY;
    }
    // A rollover that is overdue waits for old shards to expire.
    let open_epoch = head.epochs.last().filter(|_| !head.is_closed());
    let remaining_ms = open_epoch
        .and_then(|epoch| (epoch.id.opened_ms + log.policy().rollover_ms).checked_sub(now_ms));
    remaining_ms.map_or(MAX_IDLE_TIME, Duration::from_millis).clamp(APPEND_DELAY, MAX_IDLE_TIME)
}
