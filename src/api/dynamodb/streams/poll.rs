//! Asks the Raft groups for the history rows that one stream's log lacks. Unlike the local replicas,
//! they know every acknowledged write.

use futures_util::{StreamExt, stream};
use kinfold_causality::id::Partition;
use kinfold_strict::request::{ChangeQuery, ChangeQueryStart, Version};

use super::history::PartitionHistory;
use super::log::Head;
use super::log_writer::{Log, MAX_CONCURRENT_READS};
use crate::error::{ErrorKind, Result};

/// Polls each group, and returns the results in any order.
pub async fn poll_each<T, F: Future<Output = Result<T>>>(
    groups: Vec<Partition>,
    poll: impl Fn(Partition) -> F,
) -> Vec<(Partition, Result<T>)> {
    let polls = stream::iter(groups).map(|group| {
        let result = poll(group);
        async move { (group, result.await) }
    });
    polls.buffer_unordered(MAX_CONCURRENT_READS).collect().await
}

impl Log<'_> {
    /// Adds the rows that `head` lacks to the tail. After an error, the other groups have been asked.
    pub async fn poll_groups(&self, head: &Head) -> Result<()> {
        let groups = self.stream.node.strict().groups();
        let results = poll_each(groups, |group| self.poll_group(head, group)).await;
        results.into_iter().try_for_each(|(_, result)| result)
    }

    /// Adds one group's rows that `head` lacks to the tail.
    pub async fn poll_group(&self, head: &Head, group: Partition) -> Result<()> {
        let history = PartitionHistory { stream: self.stream, partition: group.0 };
        // The request queues reserve `max_bytes` for each read.
        let probe = |start, until| ChangeQuery { start, limit: 1, max_bytes: 1, until };
        let latest = history.read(probe(ChangeQueryStart::Now, None)).await?.cursor;
        // No row has version 1, and a read after version 0 would not report trimmed rows.
        let covered = head.covered(group.0).max(Version(1));
        if latest <= covered {
            return Ok(());
        }
        // The group's version also counts the writes to other tables.
        match history.read(probe(ChangeQueryStart::After(covered), Some(latest))).await {
            Ok(page) if page.changes.is_empty() && page.cursor == latest => {}
            Err(error) if error.kind != ErrorKind::TrimmedData => return Err(error),
            _ => self.tail.observe(group, latest),
        }
        Ok(())
    }

    /// Polls the groups before the open shards close, unless that is the rollover of an idle stream.
    pub async fn poll_before_closing(&self, head: &Head) -> Result<()> {
        if !self.stream.settings.is_on {
            return self.poll_groups(head).await;
        }
        let is_idle = head.epochs.last().is_some_and(|epoch| epoch.start == head.span_count())
            && self.tail.pending().is_empty();
        if !is_idle {
            // The children take the rows of a group that does not respond.
            let _ignored = self.poll_groups(head).await;
        }
        Ok(())
    }
}
