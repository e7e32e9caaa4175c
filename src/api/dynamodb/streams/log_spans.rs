//! Reads the spans of a [log](super::log), and distinguishes a lost page from an expired one.
//!
//! Guarantees: a missing page counts as expired only if the history retains no record that precedes the
//! next page. Otherwise the log is rebuilt.

use std::collections::BTreeMap;
use std::ops::Range;

use futures_util::{StreamExt, TryStreamExt, stream};
use kinfold_strict::request::{ChangeQueryStart, Version};

use super::history::{PartitionHistory, query};
use super::log::{Epoch, Head, Span};
use super::log_writer::{Log, MAX_CONCURRENT_READS};
use crate::error::{self, Result};

/// How far the clock of the node that appends a span may be behind that of the rows' leader.
pub const MAX_CLOCK_SKEW_US: u64 = 5_000_000;
/// How many pages after a missing one are searched for an earlier record, which bounds a read's latency.
/// A record is appended within seconds, and these pages take minutes to fill.
const MAX_SEARCHED_PAGES: u64 = 1_024;

/// Reads spans, and caches one page.
pub struct SpanReader<'a> {
    log: &'a Log<'a>,
    head: &'a Head,
    page: Option<(u64, Option<Vec<Span>>)>,
}

impl<'a> SpanReader<'a> {
    /// Creates a reader for the spans that `head` has committed.
    pub fn new(log: &'a Log<'a>, head: &'a Head) -> Self {
        SpanReader { log, head, page: None }
    }

    /// Returns the spans from an existing one to the end of its page, or `None` if that is missing.
    pub async fn spans_from(&mut self, index: u64) -> Result<Option<&[Span]>> {
        if let Some(offset) = index.checked_sub(self.head.paged_count) {
            return Ok(Some(&self.head.spans[offset as usize..]));
        }
        let (number, offset) = (index / self.head.page_len, index % self.head.page_len);
        if self.page.as_ref().is_none_or(|(cached, _)| *cached != number) {
            self.page = Some((number, self.log.read_page(number).await?));
        }
        Ok(self.page.as_ref().and_then(|(_, spans)| spans.as_ref()?.get(offset as usize..)))
    }

    /// Returns a span, or `None` if its page is missing.
    pub async fn get(&mut self, index: u64) -> Result<Option<Span>> {
        Ok(self.spans_from(index).await?.and_then(|spans| spans.first().copied()))
    }

    /// Returns the index of the first span in `range` that was appended at or after `time_us`.
    pub async fn find_time(
        &mut self,
        epoch: &Epoch,
        range: Range<u64>,
        time_us: u64,
    ) -> Result<u64> {
        let index = self.search(range.clone(), time_us).await?;
        if index > range.start && self.get(index - 1).await?.is_none() {
            self.skip_expired(epoch, index - 1).await?;
        }
        Ok(index)
    }

    /// Searches for a time by bisection, in which a missing span counts as earlier.
    async fn search(&mut self, mut range: Range<u64>, time_us: u64) -> Result<u64> {
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            match self.get(middle).await? {
                Some(span) if span.at_us >= time_us => range.end = middle,
                _ => range.start = middle + 1,
            }
        }
        Ok(range.start)
    }

    /// Returns the index after the expired spans, given one of `epoch` whose page is missing. If a page
    /// is lost instead, rebuilds the log and fails.
    pub async fn skip_expired(&mut self, epoch: &Epoch, missing: u64) -> Result<u64> {
        let (log, end) = (self.log, self.head.span_count());
        let next = self.search(missing + 1..end, 0).await?;
        if self.head.is_retained(epoch, log.policy(), log.now_ms())
            && self.has_records_before(next).await?
        {
            // If another reader has rebuilt the log, it starts at a higher index.
            log.read_or_rebuild(|head| head.epochs[0].start < next).await?;
            return Err(error::stream_rebuilt());
        }
        Ok(next)
    }

    /// Returns whether the history retains a record that was appended before the span `first`.
    async fn has_records_before(&mut self, first: u64) -> Result<bool> {
        let until_us =
            self.get(first).await?.map_or(u64::MAX, |span| span.at_us + MAX_CLOCK_SKEW_US);
        let mut oldest = self.oldest_rows(self.log.horizon_us(self.head)..until_us).await?;
        let end = self.head.span_count().min(first + MAX_SEARCHED_PAGES * self.head.page_len);
        for index in first..end {
            if oldest.is_empty() {
                break;
            }
            if let Some(span) = self.get(index).await?
                && let Some(&version) = oldest.get(&span.partition)
            {
                if version <= span.after {
                    return Ok(true);
                } else if version <= span.until {
                    oldest.remove(&span.partition);
                }
            }
        }
        Ok(!oldest.is_empty())
    }

    /// Returns each partition's first row in a period, if the log has appended it.
    async fn oldest_rows(&self, period_us: Range<u64>) -> Result<BTreeMap<u32, Version>> {
        let (stream, head, period_us) = (self.log.stream, self.head, &period_us);
        let oldest_row = |partition| async move {
            let (history, covered) =
                (PartitionHistory { stream, partition }, head.covered(partition));
            if period_us.is_empty() || covered == Version(0) {
                return Ok(None);
            }
            let start = ChangeQueryStart::After(history.seek(period_us.start).await?);
            let row = history.read_retained(query(start, 1)).await?.changes.pop().filter(|row| {
                row.version <= covered && row.changed_at_us < period_us.end && history.contains(row)
            });
            Result::Ok(row.map(|row| (partition, row.version)))
        };
        let reads = stream::iter(0..stream.node.cluster.partition_count()).map(oldest_row);
        let rows: Vec<_> = reads.buffered(MAX_CONCURRENT_READS).try_collect().await?;
        Ok(rows.into_iter().flatten().collect())
    }
}
