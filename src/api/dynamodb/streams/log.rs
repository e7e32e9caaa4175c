//! The log of a stream, which gives the records of all partitions one order. It does no I/O.
//!
//! The log is a list of *spans*, each of which points to consecutive rows of one partition's history.
//! Time divides it into *epochs*. A shard is the spans of one epoch for a subset of the partitions.
//!
//! The [`Head`] holds the newest spans, and is replaced by compare-and-set. Older spans are in
//! immutable pages. A writer stores only the pages of a committed head, and does so before it commits a
//! head without them. `model` checks this protocol.
//!
//! The types are a stored format, encoded with postcard.

use std::collections::BTreeMap;

use kinfold_strict::request::Version;
use serde::{Deserialize, Serialize};

/// Maximum number of retained shards, because each append rewrites their list. Beyond it, a rollover
/// waits until old shards expire.
pub const MAX_RETAINED_SHARDS: u32 = 1_024;
/// The digits of a sequence number that hold the version, which is below 2^53.
const VERSION_DIGITS: usize = 16;
/// Added to the span index in a sequence number, so that all numbers have the same length.
const FIRST_NUMBER: u64 = 10_u64.pow(13);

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

/// The mutable part of a log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Head {
    /// The number of spans in a page.
    pub page_len: u64,
    /// The number of spans before `spans`, all of which are in pages.
    pub paged_count: u64,
    pub spans: Vec<Span>,
    /// The version up to which the spans cover each partition.
    covered: BTreeMap<u32, Version>,
    last_append_us: u64,
    /// The retained epochs, oldest first. Never empty.
    pub epochs: Vec<Epoch>,
}

impl Head {
    pub fn new(page_len: u64, shard_count: u32, now_ms: u64) -> Self {
        let epochs = vec![Epoch::open(EpochId { opened_ms: now_ms, shard_count }, None, 0)];
        let (spans, covered) = (Vec::new(), BTreeMap::new());
        Head { page_len, paged_count: 0, spans, covered, last_append_us: 0, epochs }
    }

    /// Returns the number of spans in the log.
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

    fn is_retained(epoch: &Epoch, policy: ShardPolicy, now_ms: u64) -> bool {
        epoch.end.is_none() || now_ms < epoch.ended_ms + policy.retention_ms
    }

    /// Returns whether the open shards are old enough to close, or too few.
    pub fn is_rollover_due(&self, policy: ShardPolicy, now_ms: u64) -> bool {
        let EpochId { opened_ms, shard_count } = self.last_epoch().id;
        let retained = self.epochs.iter().filter(|epoch| Self::is_retained(epoch, policy, now_ms));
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
            self.epochs.iter().take_while(|epoch| !Self::is_retained(epoch, policy, now_ms));
        self.epochs.drain(..expired.count());
    }
}
