//! The log of a stream, which gives the records of all partitions one order. It does no I/O.
//!
//! The log is a list of *spans*, each of which points to consecutive rows of one partition's history.
//! Time divides it into *epochs*. A shard is the spans of one epoch for a subset of the partitions.
//!
//! The [`Head`] holds the newest spans, and is replaced by compare-and-set. Older spans are in
//! immutable pages. A writer stores only the pages of a committed head, and does so before it commits a
//! head without them. `model` checks this protocol.
//!
//! The log is derived from the history. If a part of it may be lost, it is *rebuilt*: an empty head with
//! new shards and higher span indexes replaces it, and the next append covers the whole history.
//!
//! The types are a stored format, encoded with postcard.

use std::collections::BTreeMap;
use std::ops::Range;

use kinfold_causality::format::DecodeError;
use kinfold_cluster::catalog::STREAM_RETENTION_MS;
use kinfold_strict::request::Version;
use serde::{Deserialize, Serialize};

/// Maximum number of retained shards, because each append rewrites their list. Beyond it, a rollover
/// waits until old shards expire.
pub const MAX_RETAINED_SHARDS: u32 = 1_024;
/// The digits of a sequence number that hold the version, which is below 2^53.
const VERSION_DIGITS: usize = 16;
/// Added to the span index in a sequence number, so that all numbers have the same length.
const FIRST_NUMBER: u64 = 10_u64.pow(13);
/// Exceeds the average growth of any log, so a stream's age bounds the span indexes of a lost head.
/// Sequence numbers keep their length for 170 years.
const MAX_SPANS_PER_MS: u64 = 16;

/// The rows of a partition's history with versions above `after`, up to `until`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Span {
    pub partition: u32,
    pub after: Version,
    pub until: Version,
    /// When the span was appended, which is after its rows were written. It never decreases.
    pub at_us: u64,
}

/// The place of a record in the log. Version 0 precedes all records of its span.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Position {
    pub span: u64,
    pub version: Version,
}

impl Position {
    /// Returns the position before the records of a span.
    pub fn before(span: u64) -> Self {
        Position { span, version: Version(0) }
    }

    pub fn sequence_number(self) -> String {
        format!("{}{:0VERSION_DIGITS$}", FIRST_NUMBER + self.span, self.version.0)
    }

    pub fn from_sequence_number(text: &str) -> Option<Self> {
        let (span, version) = text.split_at_checked(text.len().checked_sub(VERSION_DIGITS)?)?;
        let span = span.parse::<u64>().ok()?.checked_sub(FIRST_NUMBER)?;
        Some(Position { span, version: Version(version.parse().ok()?) })
    }
}

/// Names the shards that opened together.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct EpochId {
    pub opened_ms: u64,
    /// A power of two. Shard `i` has the partitions whose number is `i` modulo this count.
    pub shard_count: u32,
}

/// The period between two rollovers.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Epoch {
    pub id: EpochId,
    pub parent: Option<EpochId>,
    /// The index of the first span.
    pub start: u64,
    /// The index after the last span, once the epoch has ended.
    pub end: Option<u64>,
    ended_ms: u64,
    /// The last record of each shard. Empty until it has been looked up, soon after the end.
    pub last_records: Vec<Position>,
}

impl Epoch {
    fn open(id: EpochId, parent: Option<EpochId>, start: u64) -> Self {
        Epoch { id, parent, start, end: None, ended_ms: 0, last_records: Vec::new() }
    }

    /// Returns whether the epoch has ended, but its last records are not known yet.
    pub fn needs_last_records(&self) -> bool {
        self.end.is_some() && self.last_records.is_empty()
    }
}

/// The settings that determine a stream's shards.
#[derive(Clone, Copy, Debug)]
pub struct ShardPolicy {
    /// A power of two.
    pub shard_count: u32,
    pub rollover_ms: u64,
    pub retention_ms: u64,
}

/// A table's `history` setting. A later setting compares greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Retention {
    /// The version of the table's catalog entry.
    pub revision: u64,
    pub duration_ms: u64,
}

/// What a node knows about the history from which a log is derived.
#[derive(Clone, Copy, Debug)]
pub struct HistoryState {
    /// The id of the cluster's timeline, which each recovery increases.
    pub timeline: u64,
    pub retention: Retention,
}

/// The fields that follow a head in its record. Release 0.5 ignores them, and drops them when it writes.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
struct Trailer {
    /// When the log was created or rebuilt, or 0 if that is unknown.
    created_ms: u64,
    timeline: u64,
    /// Every page lasts for this period, except `pages_to_extend`.
    retention: Retention,
    pages_to_extend: Range<u64>,
}

/// The mutable part of a log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Head {
    /// The number of spans in a page.
    pub page_len: u64,
    /// The index of the first of `spans`. The earlier ones are in pages.
    pub paged_count: u64,
    pub spans: Vec<Span>,
    /// The version up to which the spans cover each partition.
    covered: BTreeMap<u32, Version>,
    last_append_us: u64,
    /// The retained epochs, oldest first. Never empty.
    pub epochs: Vec<Epoch>,
    #[serde(skip)]
    trailer: Option<Trailer>,
}

impl Head {
    pub fn new(page_len: u64, shard_count: u32, now_ms: u64) -> Self {
        let epochs = vec![Epoch::open(EpochId { opened_ms: now_ms, shard_count }, None, 0)];
        let (spans, covered) = (Vec::new(), BTreeMap::new());
        Head { page_len, paged_count: 0, spans, covered, last_append_us: 0, epochs, trailer: None }
    }

    /// Makes a new head follow every earlier log of a stream that began at `begun_ms`, so that no shard
    /// id, sequence number or page is reused. `previous` may have been rolled back.
    pub fn succeed(&mut self, previous: Option<&Head>, begun_ms: u64, history: HistoryState) {
        let epoch = &mut self.epochs[0];
        let min_opened_ms = previous.map_or(0, |head| head.last_epoch().id.opened_ms + 1);
        let created_ms = epoch.id.opened_ms.max(min_opened_ms);
        self.paged_count = (created_ms.saturating_sub(begun_ms) * MAX_SPANS_PER_MS)
            .max(previous.map_or(0, Head::span_count))
            .next_multiple_of(self.page_len);
        (epoch.id.opened_ms, epoch.start) = (created_ms, self.paged_count);
        let HistoryState { timeline, retention } = history;
        self.trailer = Some(Trailer { created_ms, timeline, retention, pages_to_extend: 0..0 });
    }

    /// Returns the value of the head's record.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(self, &self.trailer)).expect("a head encodes into memory")
    }

    /// Decodes a record of this or an earlier release.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        match postcard::take_from_bytes(bytes)? {
            (head, []) => Ok(head),
            (head, rest) => Ok(Head { trailer: postcard::from_bytes(rest)?, ..head }),
        }
    }

    /// Returns when the log was created or rebuilt, in milliseconds, or `None` if release 0.5 wrote the head.
    pub fn generation(&self) -> Option<u64> {
        self.trailer.as_ref().map(|trailer| trailer.created_ms)
    }

    /// Returns whether a recovery may have rolled back the head or lost pages.
    pub fn predates_recovery(&self, history: HistoryState) -> bool {
        self.trailer.as_ref().is_some_and(|trailer| trailer.timeline < history.timeline)
    }

    /// Returns how long shards and pages must last. The policy is from a catalog that may be stale.
    pub fn retention_ms(&self, policy: ShardPolicy) -> u64 {
        let recorded = self.trailer.as_ref().map_or(0, |trailer| trailer.retention.duration_ms);
        recorded.max(policy.retention_ms)
    }

    /// Returns whether [`Head::record_history`] would change the head.
    pub fn is_behind(&self, history: HistoryState) -> bool {
        self.trailer.as_ref().is_none_or(|Trailer { retention, .. }| {
            *retention < history.retention && retention.duration_ms != history.retention.duration_ms
        })
    }

    /// Adopts a later retention period. If it is longer, all pages must be extended.
    pub fn record_history(&mut self, history: HistoryState) {
        if !self.is_behind(history) {
            return;
        }
        // Release 0.5 may have written its pages under the shortest retention period.
        let trailer = self.trailer.get_or_insert(Trailer {
            created_ms: 0,
            timeline: history.timeline,
            retention: Retention { revision: 0, duration_ms: STREAM_RETENTION_MS },
            pages_to_extend: 0..0,
        });
        if trailer.retention.duration_ms < history.retention.duration_ms {
            trailer.pages_to_extend =
                self.epochs[0].start / self.page_len..self.paged_count / self.page_len;
        }
        trailer.retention = history.retention;
    }

    /// Returns the pages whose TTL may be too short.
    pub fn pages_to_extend(&self) -> Range<u64> {
        self.trailer.as_ref().map_or(0..0, |trailer| trailer.pages_to_extend.clone())
    }

    /// Notes that `pages` last for `retention_ms`. Returns false if that is no progress.
    pub fn mark_extended(&mut self, pages: &Range<u64>, retention_ms: u64) -> bool {
        let Some(Trailer { retention, pages_to_extend, .. }) = &mut self.trailer else {
            return false;
        };
        let is_progress =
            retention_ms >= retention.duration_ms && pages.contains(&pages_to_extend.start);
        if is_progress {
            pages_to_extend.start = pages.end;
        }
        is_progress
    }

    /// Returns the index after the last span.
    pub fn span_count(&self) -> u64 {
        self.paged_count + self.spans.len() as u64
    }

    /// Returns the version up to which the log covers a partition.
    pub fn covered(&self, partition: u32) -> Version {
        self.covered.get(&partition).copied().unwrap_or_default()
    }

    fn last_epoch(&self) -> &Epoch {
        self.epochs.last().expect("a log has an epoch")
    }

    /// Returns whether the log has ended with its stream.
    pub fn is_closed(&self) -> bool {
        self.last_epoch().end.is_some()
    }

    /// Removes the full pages, and returns them with their numbers.
    pub fn take_full_pages(&mut self) -> Vec<(u64, Vec<Span>)> {
        let mut pages = Vec::new();
        while self.spans.len() as u64 >= self.page_len {
            pages.push((
                self.paged_count / self.page_len,
                self.spans.drain(..self.page_len as usize).collect(),
            ));
            self.paged_count += self.page_len;
        }
        pages
    }

    /// Extends the log to version `until` of a partition. Leaves out the rows up to `skipped`.
    pub fn append(&mut self, partition: u32, (skipped, until): (Version, Version), now_us: u64) {
        assert!(!self.is_closed(), "a closed log is immutable");
        let after = self.covered(partition).max(skipped);
        self.covered.insert(partition, after.max(until));
        if after < until {
            self.last_append_us = self.last_append_us.max(now_us);
            self.spans.push(Span { partition, after, until, at_us: self.last_append_us });
        }
    }

    /// Returns whether an epoch can have records that have not expired.
    pub fn is_retained(&self, epoch: &Epoch, policy: ShardPolicy, now_ms: u64) -> bool {
        epoch.end.is_none() || now_ms < epoch.ended_ms + self.retention_ms(policy)
    }

    /// Returns whether the open shards are old enough to close, or too few.
    pub fn is_rollover_due(&self, policy: ShardPolicy, now_ms: u64) -> bool {
        let EpochId { opened_ms, shard_count } = self.last_epoch().id;
        let retained = self.epochs.iter().filter(|epoch| self.is_retained(epoch, policy, now_ms));
        let retained_shards: u32 = retained.map(|epoch| epoch.id.shard_count).sum();
        !self.is_closed()
            && (now_ms >= opened_ms + policy.rollover_ms || shard_count < policy.shard_count)
            && retained_shards + shard_count.max(policy.shard_count) <= MAX_RETAINED_SHARDS
    }

    /// Closes the open shards.
    pub fn close(&mut self, now_ms: u64) {
        let end = self.span_count();
        let epoch = self.epochs.last_mut().expect("a log has an epoch");
        assert!(epoch.end.replace(end).is_none(), "an epoch ends once");
        epoch.ended_ms = now_ms;
    }

    /// Closes the open shards, opens their children, and forgets the expired shards.
    pub fn roll_over(&mut self, policy: ShardPolicy, now_ms: u64) {
        self.close(now_ms);
        let parent = self.last_epoch().id;
        // A shard has one parent, so shards cannot merge.
        let shard_count = parent.shard_count.max(policy.shard_count);
        let id = EpochId { opened_ms: now_ms.max(parent.opened_ms + 1), shard_count };
        self.epochs.push(Epoch::open(id, Some(parent), self.span_count()));
        let expired =
            self.epochs.iter().take_while(|epoch| !self.is_retained(epoch, policy, now_ms)).count();
        self.epochs.drain(..expired);
    }
}
