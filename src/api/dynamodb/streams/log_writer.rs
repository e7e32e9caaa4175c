//! Stores a stream's [log](super::log), and extends it.
//!
//! There is no leader. Any node appends the history rows that its replicas have committed, and a reader
//! at the end of the log does so first.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kinfold_causality::format::DecodeError;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::STREAM_RETENTION_MS;
use kinfold_node::HistoryTail;
use kinfold_node::strict_client::{SystemRecord, SystemTable};
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::request::Version;

use super::Stream;
use super::history::PartitionHistory;
use super::log::{Head, HistoryState, Retention, ShardPolicy, Span};
use super::log_shards;
use crate::error::{self, Result};

/// Number of spans in a page. Each append rewrites up to this many.
const PAGE_LEN: u64 = 128;
/// How long a shard stays open by default, as in DynamoDB.
const DEFAULT_ROLLOVER_MS: u64 = 4 * 3_600_000;
/// How long a page outlives its shard, to allow for a late rollover.
const PAGE_GRACE_MS: u64 = 3_600_000;
/// The TTL of a head, which outlasts the longest history. It removes the head of a deleted stream.
const HEAD_TTL_US: u64 = 40 * 86_400 * 1_000_000;
/// Maximum number of Raft groups that are read at once. Each can return a large row.
pub const MAX_CONCURRENT_READS: usize = 32;
/// How often a writer retries after another one has replaced the head.
pub const MAX_ATTEMPTS: usize = 16;

/// A committed head.
pub struct StoredHead {
    pub head: Head,
    pub version: Version,
}

/// The log of one stream.
pub struct Log<'a> {
    pub stream: &'a Stream<'a>,
    /// The rows that this node knows to be missing from the log.
    pub tail: Arc<HistoryTail>,
}

fn decode_error(_: DecodeError) -> error::Error {
    error::internal("the log of the stream cannot be decoded")
}

impl<'a> Log<'a> {
    pub fn new(stream: &'a Stream<'a>) -> Result<Self> {
        let prefix =
            derivations::history_definition(&stream.table).ok_or_else(error::trimmed)?.key_prefix;
        Ok(Log {
            stream,
            tail: stream.node.feeds.history_tail(stream.table.id, prefix, stream.settings.begun_us),
        })
    }

    pub fn policy(&self) -> ShardPolicy {
        let definition = &self.stream.table.definition;
        let max_shards = self.stream.node.cluster.partition_count().max(1);
        ShardPolicy {
            shard_count: definition.stream_shards.unwrap_or(1).next_power_of_two().min(max_shards),
            rollover_ms: definition.stream_rollover.unwrap_or(DEFAULT_ROLLOVER_MS),
            retention_ms: definition.history.unwrap_or(STREAM_RETENTION_MS),
        }
    }

    /// Returns this node's view of the history. Its timeline is current after a read of the head.
    pub fn history_state(&self) -> HistoryState {
        let Stream { node, table, .. } = self.stream;
        let revision =
            table.creation_versions.as_ref().map_or(0, |versions| versions.entry_version);
        let retention = Retention { revision, duration_ms: self.policy().retention_ms };
        HistoryState { timeline: node.cluster.timeline().id, retention }
    }

    /// Returns the time before which records have expired.
    pub fn horizon_us(&self, head: &Head) -> u64 {
        self.now_ms().saturating_sub(head.retention_ms(self.policy())) * 1_000
    }

    /// Returns the cluster time.
    pub fn now_ms(&self) -> u64 {
        self.stream.node.cluster.cluster_time_us() / 1_000
    }

    /// Returns the record of a page, or of the head.
    fn record(&self, page: Option<u64>) -> SystemRecord<'_> {
        let Stream { node, table, settings } = self.stream;
        let name = page.map_or_else(|| "head".to_owned(), |page| page.to_string());
        let key = format!("{:016x}/{}/{name}", table.id.0, settings.begun_us);
        node.strict().record(SystemTable::StreamLogs, key)
    }

    /// Reads a page. Returns `None` if it has expired or is lost.
    pub async fn read_page(&self, page: u64) -> Result<Option<Vec<Span>>> {
        let item = self.record(Some(page)).get().await?;
        item.map(|item| postcard::from_bytes(&item.value).map_err(decode_error)).transpose()
    }

    /// Stores a page so that it outlasts the shards that were open at `since_us`. Never shortens its
    /// TTL, because the retention period may have been raised since `head` was read.
    pub async fn store_page(
        &self,
        head: &Head,
        page: u64,
        spans: &[Span],
        since_us: u64,
    ) -> Result<()> {
        let policy = self.policy();
        let lifetime_ms = head.retention_ms(policy) + policy.rollover_ms + PAGE_GRACE_MS;
        let expires_at_us = since_us + lifetime_ms * 1_000;
        let record = self.record(Some(page)).with_expiry_us(expires_at_us);
        let value = Bytes::from(postcard::to_vec(spans).expect("a page encodes into memory"));
        let mut expected = None;
        for _ in 0..MAX_ATTEMPTS {
            if record.compare_and_set(expected, value.clone()).await?.is_some() {
                return Ok(());
            }
            match record.get().await? {
                Some(item) if item.value == value && item.expires_at_us >= Some(expires_at_us) => {
                    return Ok(());
                }
                item => expected = item.map(|item| item.version),
            }
        }
        Err(error::stream_busy())
    }

    /// Reads the head. Creates it if the stream is new, and rebuilds the log if the head is lost or
    /// predates a recovery.
    pub async fn read_head(&self) -> Result<StoredHead> {
        self.read_or_rebuild(|_| false).await
    }

    /// Like [`Log::read_head`], but also rebuilds a log whose head satisfies `is_damaged`.
    pub async fn read_or_rebuild(&self, is_damaged: impl Fn(&Head) -> bool) -> Result<StoredHead> {
        for _ in 0..MAX_ATTEMPTS {
            let (item, history) = (self.record(None).get().await?, self.history_state());
            let mut previous = None;
            if let Some(item) = &item {
                let head = Head::decode(&item.value).map_err(decode_error)?;
                if !head.predates_recovery(history) && !is_damaged(&head) {
                    return Ok(self.on_committed(head, item.version));
                }
                previous = Some(head);
            }
            let mut head = Head::new(PAGE_LEN, self.policy().shard_count, self.now_ms());
            head.succeed(previous.as_ref(), self.stream.settings.begun_us / 1_000, history);
            if let Some(stored) = self.commit(item.map(|item| item.version), head).await? {
                if previous.is_some() {
                    tracing::warn!(table = %self.stream.table.name, "rebuilt a stream from the history after a recovery or data loss; restart its consumers at TRIM_HORIZON");
                }
                return Ok(stored);
            }
        }
        Err(error::stream_busy())
    }

    /// Replaces the head. Returns `None` if its version is no longer `expected`.
    pub async fn commit(
        &self,
        expected: Option<Version>,
        mut head: Head,
    ) -> Result<Option<StoredHead>> {
        head.record_history(self.history_state());
        let record = self.record(None).with_ttl_us(HEAD_TTL_US);
        let version = record.compare_and_set(expected, head.encode().into()).await?;
        Ok(version.map(|version| self.on_committed(head, version)))
    }

    fn on_committed(&self, head: Head, version: Version) -> StoredHead {
        self.tail
            .acknowledge(|group, version| head.is_closed() || version <= head.covered(group.0));
        StoredHead { head, version }
    }

    /// Returns the successor of a committed head that includes the tail.
    async fn with_tail(&self, mut head: Head) -> Result<Head> {
        for (page, spans) in head.take_full_pages() {
            self.store_page(&head, page, &spans, self.now_ms() * 1_000).await?;
        }
        let range = |(Partition(partition), until): (Partition, Version)| {
            let has_older_rows =
                self.stream.settings.is_late && head.covered(partition) == Version(0);
            let history = PartitionHistory { stream: self.stream, partition };
            async move {
                let skipped = if has_older_rows { history.seek(0).await? } else { Version(0) };
                Result::Ok((partition, (skipped, until)))
            }
        };
        let ranges = stream::iter(self.tail.pending()).map(range).buffered(MAX_CONCURRENT_READS);
        let ranges: Vec<_> = ranges.try_collect().await?;
        let now_us = self.stream.node.cluster.cluster_time_us();
        ranges.into_iter().for_each(|(partition, range)| head.append(partition, range, now_us));
        Ok(head)
    }

    /// Appends the tail as of this call, unless another writer does.
    pub async fn flush(&self, mut stored: StoredHead) -> Result<StoredHead> {
        let required = self.tail.pending();
        for _ in 0..MAX_ATTEMPTS {
            let StoredHead { head, version } = &stored;
            if head.is_closed()
                || required.iter().all(|(group, until)| *until <= head.covered(group.0))
            {
                return Ok(stored);
            }
            stored = match self.commit(Some(*version), self.with_tail(stored.head).await?).await? {
                Some(stored) => stored,
                None => self.read_head().await?,
            };
        }
        Err(error::stream_busy())
    }

    fn must_end_epoch(&self, head: &Head) -> bool {
        if self.stream.settings.is_on {
            head.is_rollover_due(self.policy(), self.now_ms())
        } else {
            !head.is_closed()
        }
    }

    /// Returns whether [`Log::update_shards`] has work.
    pub fn has_outdated_shards(&self, head: &Head) -> bool {
        self.must_end_epoch(head) || head.epochs.iter().any(|epoch| epoch.needs_last_records())
    }

    /// Closes the shards if they are due or the stream is disabled, and finds their last records.
    pub async fn update_shards(&self, mut stored: StoredHead) -> Result<StoredHead> {
        let is_on = self.stream.settings.is_on;
        if self.must_end_epoch(&stored.head) {
            self.poll_before_closing(&stored.head).await?;
            stored = self.read_head().await?;
        }
        let mut last_records = None;
        for _ in 0..MAX_ATTEMPTS {
            let StoredHead { mut head, version } = stored;
            if let Some(index) = head.epochs.iter().position(|epoch| epoch.needs_last_records()) {
                let epoch = &head.epochs[index];
                let records = match last_records.take().filter(|(id, _)| *id == epoch.id) {
                    Some((_, records)) => records,
                    None => log_shards::find_last_records(self, &head, epoch).await?,
                };
                last_records = Some((epoch.id, records.clone()));
                head.epochs[index].last_records = records;
            } else if last_records.is_none() && self.must_end_epoch(&head) {
                head = self.with_tail(head).await?;
                if is_on {
                    head.roll_over(self.policy(), self.now_ms())
                } else {
                    head.close(self.now_ms())
                }
            } else {
                return Ok(StoredHead { head, version });
            }
            stored = match self.commit(Some(version), head).await? {
                Some(stored) => stored,
                None => self.read_head().await?,
            };
        }
        Err(error::stream_busy())
    }
}
