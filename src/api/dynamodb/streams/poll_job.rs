//! The job that finds the history rows which a node's tails have missed. It runs on every node.
//!
//! A tail misses the rows that are older than it or arrive in a snapshot, and a node can fail before
//! it appends its tail. The job therefore polls when a tail is new, when a node fails or returns, and
//! at a long interval.
//!
//! Guarantees: a poll costs one request per Raft group for all streams together, and only the groups
//! that failed are retried.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::anyhow;
use kinfold_causality::id::{NodeId, Partition};
use kinfold_jobs::{Job, Policy, Step};
use kinfold_node::Node;
use kinfold_node::strict_client::{SystemTable, table_request};
use kinfold_strict::derived::history::HistoryEnd;
use kinfold_strict::request::{RequestKind, Response};
use tokio::time::Instant;

use super::poll::poll_each;
use crate::context::response_error;
use crate::error::Result;

/// Interval between checks for a reason to poll. Streams that start within it share a poll.
const CHECK_INTERVAL: Duration = Duration::from_millis(400);
/// Maximum time between polls, which bounds the delay of a row that was missed for any other reason.
/// It is long because a poll wakes all idle Raft groups.
pub const POLL_INTERVAL: Duration = Duration::from_secs(600);
/// Maximum number of groups per step, so that a step ends in time even if none responds.
const MAX_GROUPS_PER_STEP: usize = 256;

/// The job.
pub struct StreamPollJob {
    pub node: Arc<Node>,
    /// Whether a stream has asked for a poll of all groups since the latest one started.
    pub is_poll_requested: Arc<AtomicBool>,
}

/// The progress of the latest poll.
#[derive(Default)]
pub struct State {
    started_at: Option<Instant>,
    /// The members that were up when it started.
    members: Vec<NodeId>,
    /// The groups that have not responded since then, in the order of their turns.
    remaining: Vec<Partition>,
}

impl Job for StreamPollJob {
    const NAME: &'static str = "stream_poll";
    const POLICY: Policy = Policy { is_leader_only: false, ..Policy::DEFAULT };
    type Target = ();
    type State = State;

    fn targets(&self) -> BTreeMap<String, ()> {
        let has_streams = self.node.feeds.has_history_tails();
        has_streams.then(|| ("all streams".to_owned(), ())).into_iter().collect()
    }

    async fn step(&self, (): &(), state: &mut State) -> anyhow::Result<Step> {
        self.poll_all_streams(state).await.map_err(|error| anyhow!(error.message))
    }
}

impl StreamPollJob {
    async fn poll_all_streams(&self, state: &mut State) -> Result<Step> {
        let is_requested = self.is_poll_requested.swap(false, Ordering::AcqRel);
        let members = Vec::from_iter(self.node.cluster.serving_members().into_keys());
        let is_due = state.started_at.is_none_or(|time| time.elapsed() >= POLL_INTERVAL);
        if is_requested || is_due || members != state.members {
            // The remaining groups keep their turns, so that frequent requests starve none.
            let queued = BTreeSet::from_iter(state.remaining.iter().copied());
            let groups = self.node.strict().groups().into_iter();
            state.remaining.extend(groups.filter(|group| !queued.contains(group)));
            state.started_at = Some(Instant::now());
            state.members = members;
        }
        // Update the tails together, so that each stream compares its head once.
        for (group, ends) in poll_batch(&mut state.remaining, |group| self.read_ends(group)).await?
        {
            self.node.feeds.observe_history_ends(group, &ends);
        }
        Ok(if state.remaining.is_empty() { Step::Idle(CHECK_INTERVAL) } else { Step::Continue })
    }

    async fn read_ends(&self, group: Partition) -> Result<Vec<HistoryEnd>> {
        let request =
            table_request(SystemTable::StreamLogs.id(), group, RequestKind::ReadHistoryEnds);
        match self.node.requests.execute_strict(request).await {
            Response::HistoryEnds(ends) => Ok(ends),
            other => Err(response_error(other)),
        }
    }
}

/// Polls and removes the first groups, and returns their responses. Moves the groups that fail to the
/// end, and returns an error only if all of them do.
pub async fn poll_batch<T, F: Future<Output = Result<T>>>(
    remaining: &mut Vec<Partition>,
    poll: impl Fn(Partition) -> F,
) -> Result<Vec<(Partition, T)>> {
    let groups = remaining.drain(..remaining.len().min(MAX_GROUPS_PER_STEP)).collect();
    let (mut responses, mut last_error) = (Vec::new(), None);
    for (group, result) in poll_each(groups, poll).await {
        match result {
            Ok(response) => responses.push((group, response)),
            Err(error) => {
                remaining.push(group);
                last_error = Some(error);
            }
        }
    }
    last_error.filter(|_| responses.is_empty()).map_or(Ok(responses), Err)
}
