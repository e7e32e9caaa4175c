//! The job that keeps the logs of streams current. It runs on every node.
//!
//! Guarantees: every committed history row is appended. A replica that committed the row has it in its
//! tail, unless its node has restarted since. Each node therefore polls all groups when it starts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use kinfold_causality::id::{Partition, TableId};
use kinfold_jobs::maintenance::stream_cleanup::visible_streams;
use kinfold_jobs::{Job, Policy, Step};
use kinfold_node::{HistoryTail, Node};
use kinfold_strict::request::Version;

use super::log::Head;
use super::log_writer::Log;
use super::{Stream, stream_label};
use crate::context::DynamoTable;
use crate::error::Result;

/// Interval between checks of the tail. A row is appended at its second check, so that one node
/// usually appends it for all replicas.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The job.
pub struct StreamLogJob(pub Arc<Node>);

/// One stream.
#[derive(Clone, PartialEq)]
pub struct Target {
    table_name: Arc<str>,
    table: TableId,
    begun_us: u64,
}

/// What a node knows about one log.
#[derive(Default)]
pub struct State {
    /// Keeps the tail subscribed between steps.
    tail: Option<Arc<HistoryTail>>,
    has_polled: bool,
    /// A recent head.
    head: Option<Head>,
    /// The tail at the previous check.
    overdue: BTreeMap<Partition, Version>,
}

impl StreamLogJob {
    fn stream(&self, target: &Target) -> Option<Stream<'_>> {
        let table = DynamoTable::from_table(self.0.tables().get(&target.table_name)?)?;
        let settings =
            table.schema.streams().find(|stream| stream.begun_us == target.begun_us)?.clone();
        (table.id == target.table).then(|| Stream { node: &self.0, table, settings })
    }
}

impl Job for StreamLogJob {
    const NAME: &'static str = "stream_log";
    const POLICY: Policy =
        Policy { is_leader_only: false, max_concurrent_steps: 16, ..Policy::DEFAULT };
    type Target = Target;
    type State = State;

    fn targets(&self) -> BTreeMap<String, Target> {
        let (tables, now_us) = (self.0.tables(), self.0.cluster.cluster_time_us());
        let targets = tables.values().flat_map(|table| {
            visible_streams(&table.definition, now_us).filter(|stream| stream.has_log).map(
                |stream| {
                    let target = Target {
                        table_name: table.name.clone(),
                        table: table.id,
                        begun_us: stream.begun_us,
                    };
                    (format!("{}/{}", table.name, stream_label(stream)), target)
                },
            )
        });
        targets.collect()
    }

    async fn step(&self, target: &Target, state: &mut State) -> anyhow::Result<Step> {
        let Some(stream) = self.stream(target) else {
            return Ok(Step::Blocked("the table has changed".to_owned()));
        };
        update_log(&stream, state).await.map_err(|error| anyhow!(error.message))
    }
}

async fn update_log(stream: &Stream<'_>, state: &mut State) -> Result<Step> {
    let log = Log::new(stream)?;
    state.tail = Some(log.tail.clone());
    let overdue = std::mem::replace(&mut state.overdue, log.tail.pending());
    let is_current =
        |head: &Head| overdue.iter().all(|(group, until)| *until <= head.covered(group.0));
    if state.has_polled
        && state.head.as_ref().is_some_and(|head| is_current(head) && !log.needs_maintenance(head))
    {
        return Ok(Step::Idle(CHECK_INTERVAL));
    }
    let mut stored = log.read_head().await?;
    let needs_poll = !state.has_polled && !stored.head.is_closed();
    let poll_result = if needs_poll { log.poll_groups(&stored.head).await } else { Ok(()) };
    if needs_poll || !is_current(&stored.head) {
        stored = log.flush(stored).await?;
    }
    poll_result?;
    state.has_polled = true;
    state.head = Some(log.maintain(stored).await?.head);
    Ok(Step::Idle(CHECK_INTERVAL))
}
