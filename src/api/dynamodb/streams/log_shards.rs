//! Reads the shards of a stream that has a [log](super::log).

use std::ops::Range;

use futures_util::future::try_join_all;
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ItemAfterChange, Version,
};
use serde::{Deserialize, Serialize};

use super::history::{MAX_PAGE_BYTES, PartitionHistory};
use super::log::{Epoch, EpochId, Head, Position, Span};
use super::log_spans::{MAX_CLOCK_SKEW_US, SpanReader};
use super::log_writer::{Log, MAX_CONCURRENT_READS};
use super::records::{Record, RecordPage};
use super::{HORIZON_GRACE_US, ShardInfo, Start, Stream, shard_id};
use crate::error::{self, ErrorKind, Result};

/// Maximum number of sequential requests in one read, which bounds its latency when few rows are
/// stream records.
const MAX_ROUNDS: usize = 64;

/// A reader's position.
#[derive(Clone, Serialize, Deserialize)]
pub struct Cursor {
    epoch: EpochId,
    shard: u32,
    /// The position after which the next read starts.
    position: Position,
    /// The time before which records are left out.
    not_before_us: u64,
    /// The time until which trimmed records are skipped, because the reader asked for the oldest.
    follows_horizon_until_us: u64,
}

impl Cursor {
    fn includes(&self, span: &Span) -> bool {
        span.partition % self.epoch.shard_count == self.shard
    }
}

/// Returns all shards, in the order of their ids.
pub async fn list(stream: &Stream<'_>) -> Result<Vec<ShardInfo>> {
    let log = Log::new(stream)?;
    let head = log.update_shards(log.read_head().await?).await?.head;
    let shards = head.epochs.iter().flat_map(|epoch| {
        (0..epoch.id.shard_count).map(|shard| ShardInfo {
            id: shard_id(epoch.id.opened_ms, shard),
            parent: epoch
                .parent
                .map(|parent| shard_id(parent.opened_ms, shard % parent.shard_count)),
            first_number: Position::before(epoch.start).sequence_number(),
            last_number: epoch.last_records.get(shard as usize).map(|last| last.sequence_number()),
        })
    });
    Ok(shards.collect())
}

/// Returns the indexes of an epoch's spans.
fn span_range(head: &Head, epoch: &Epoch) -> Range<u64> {
    epoch.start..epoch.end.unwrap_or(head.span_count())
}

/// Returns the position of `start` in a shard.
pub async fn seek(stream: &Stream<'_>, id: &str, start: Start<'_>) -> Result<Cursor> {
    let (log, now_us) = (Log::new(stream)?, stream.node.cluster.cluster_time_us());
    let find_shard = |head: &Head| {
        let mut shards = head
            .epochs
            .iter()
            .flat_map(|epoch| (0..epoch.id.shard_count).map(move |shard| (epoch, shard)));
        let found = shards.find(|(epoch, shard)| shard_id(epoch.id.opened_ms, *shard) == id);
        found.map(|(epoch, shard)| (epoch.clone(), shard)).ok_or_else(|| error::no_shard(id))
    };
    let mut stored = log.read_head().await?;
    let (epoch, _) = find_shard(&stored.head)?;
    let is_resuming = matches!(start, Start::Number { text, .. }
        if Position::from_sequence_number(text) != Some(Position::before(epoch.start)));
    if epoch.end.is_none() && !is_resuming {
        // The log then has every write that the client has made before, even if it was just rebuilt.
        log.poll_groups(&stored.head).await?;
        stored = log.flush(stored).await?;
    }
    let (epoch, shard) = find_shard(&stored.head)?;
    let (range, mut spans) =
        (span_range(&stored.head, &epoch), SpanReader::new(&log, &stored.head));
    let position = Position::before(range.end);
    let mut cursor =
        Cursor { epoch: epoch.id, shard, position, not_before_us: 0, follows_horizon_until_us: 0 };
    match start {
        Start::Latest => return Ok(cursor),
        Start::Time(time_us) => cursor.not_before_us = time_us,
        Start::Number { text, is_inclusive } => match Position::from_sequence_number(text) {
            Some(position) if position == Position::before(range.start) => {}
            Some(position) if position == cursor.position => return Ok(cursor),
            Some(Position { span: index, version }) if range.contains(&index) => {
                let Some(span) = spans.get(index).await? else {
                    spans.skip_expired(&epoch, index).await?;
                    return Err(error::trimmed());
                };
                if !cursor.includes(&span) || version <= span.after || span.until < version {
                    return Err(error::bad_sequence_number());
                }
                cursor.position =
                    Position { span: index, version: Version(version.0 - u64::from(is_inclusive)) };
                // Report trimmed records at once.
                read_shard(&log, &stored.head, &mut cursor.clone(), 1).await?;
                return Ok(cursor);
            }
            _ => return Err(error::bad_sequence_number()),
        },
    }
    let horizon_us = log.horizon_us(&stored.head);
    let time_us = cursor.not_before_us.max(horizon_us).saturating_sub(MAX_CLOCK_SKEW_US);
    cursor.position = Position::before(spans.find_time(&epoch, range, time_us).await?);
    cursor.follows_horizon_until_us = now_us + HORIZON_GRACE_US;
    Ok(cursor)
}

/// Reads up to `limit` records, and advances the cursor. An idle shard costs one request.
pub async fn read(stream: &Stream<'_>, cursor: &mut Cursor, limit: u32) -> Result<RecordPage> {
    let log = Log::new(stream)?;
    let stored = log.read_head().await?;
    let mut page = read_shard(&log, &stored.head, cursor, limit).await?;
    if page.records.is_empty()
        && !page.has_ended
        && cursor.position.span == stored.head.span_count()
    {
        let stored = if stream.settings.is_on {
            log.flush(stored).await?
        } else {
            log.update_shards(stored).await?
        };
        page = read_shard(&log, &stored.head, cursor, limit).await?;
    }
    Ok(page)
}

/// One `GetRecords` call, or a search for the last record.
struct ShardReader<'a> {
    stream: &'a Stream<'a>,
    follows_horizon: bool,
    horizon_us: u64,
    log_created_us: u64,
    limit: usize,
    records: Vec<Record>,
    bytes: usize,
    rounds: usize,
}

impl<'a> ShardReader<'a> {
    fn new(log: &Log<'a>, head: &Head, follows_horizon: bool, limit: u32) -> Self {
        ShardReader {
            stream: log.stream,
            follows_horizon,
            horizon_us: log.horizon_us(head),
            log_created_us: head.generation().unwrap_or(0) * 1_000,
            limit: limit as usize,
            records: Vec::new(),
            bytes: 0,
            rounds: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.records.len() >= self.limit || self.bytes >= MAX_PAGE_BYTES as usize
    }

    /// Reads the rows of a span after a version. `concurrency` reads share the size of a response.
    async fn fetch(&self, span: Span, after: Version, concurrency: usize) -> Result<ChangeBatch> {
        // No row has version 1, and a read after version 0 would not report trimmed rows.
        let start = ChangeQueryStart::After(after.max(span.after).max(Version(1)));
        let (limit, max_bytes) =
            ((self.limit - self.records.len()) as u32, MAX_PAGE_BYTES / concurrency as u32);
        let query = ChangeQuery { start, limit, max_bytes, until: Some(span.until) };
        if after >= span.until {
            return Ok(ChangeBatch::empty_at(after));
        }
        let history = PartitionHistory { stream: self.stream, partition: span.partition };
        if self.follows_horizon {
            return history.read_retained(query).await;
        }
        match history.read(query).await {
            // In a rebuilt log, one span has a partition's whole history, whose start keeps expiring.
            // A reader that failed for that would never get past these spans.
            Err(error)
                if error.kind == ErrorKind::TrimmedData
                    && after == Version(0)
                    && span.at_us > self.horizon_us
                    && history.trim_state().await?.trimmed_until_us + MAX_CLOCK_SKEW_US
                        < self.log_created_us =>
            {
                history.read_retained(query).await
            }
            batch => batch,
        }
    }

    /// Takes the records of the cursor's span, of which `batch` has the first. Returns whether the
    /// span is finished.
    async fn take_span(
        &mut self,
        cursor: &mut Cursor,
        span: Span,
        mut batch: ChangeBatch,
    ) -> Result<bool> {
        let history = PartitionHistory { stream: self.stream, partition: span.partition };
        loop {
            for row in &batch.changes {
                if self.is_full() {
                    return Ok(false);
                }
                cursor.position.version = row.version;
                let record = Record::from_row(history, row, cursor.position.sequence_number())?;
                if let (Some(record), ItemAfterChange::Item(item)) = (record, &row.new_state)
                    && row.changed_at_us >= cursor.not_before_us
                {
                    self.bytes += item.value.len();
                    self.records.push(record);
                }
            }
            // A deposed leader can be caught up before the end of the span.
            if batch.cursor >= span.until {
                return Ok(true);
            }
            self.rounds += 1;
            if self.is_full() || batch.is_caught_up || self.rounds >= MAX_ROUNDS {
                return Ok(false);
            }
            batch = self.fetch(span, batch.cursor, 1).await?;
        }
    }
}

/// Reads the records of a shard that `head` has.
async fn read_shard(
    log: &Log<'_>,
    head: &Head,
    cursor: &mut Cursor,
    limit: u32,
) -> Result<RecordPage> {
    let epoch =
        head.epochs.iter().find(|epoch| epoch.id == cursor.epoch).ok_or_else(error::trimmed)?;
    let range = span_range(head, epoch);
    if !(range.start..=range.end).contains(&cursor.position.span) {
        return Err(error::bad_iterator());
    }
    let now_us = log.stream.node.cluster.cluster_time_us();
    let follows_horizon = now_us < cursor.follows_horizon_until_us;
    let mut reader = ShardReader::new(log, head, follows_horizon, limit);
    let mut span_reader = SpanReader::new(log, head);
    'rounds: while cursor.position.span < range.end
        && !reader.is_full()
        && reader.rounds < MAX_ROUNDS
    {
        reader.rounds += 1;
        let first = cursor.position;
        let Some(spans) = span_reader.spans_from(first.span).await? else {
            let next = span_reader.skip_expired(epoch, first.span).await?;
            if !follows_horizon {
                return Err(error::trimmed());
            }
            cursor.position = Position::before(next.min(range.end));
            continue;
        };
        let page_end = range.end.min(first.span + spans.len() as u64);
        let mut own_spans = (first.span..page_end)
            .zip(spans.iter().copied())
            .filter(|(_, span)| cursor.includes(span));
        let wave = Vec::from_iter(
            own_spans.by_ref().take(MAX_CONCURRENT_READS.min(reader.limit - reader.records.len())),
        );
        let wave_end = own_spans.next().map_or(page_end, |(index, _)| index);
        let start = |index| first.max(Position::before(index));
        let fetches =
            wave.iter().map(|(index, span)| reader.fetch(*span, start(*index).version, wave.len()));
        for ((index, span), batch) in wave.iter().zip(try_join_all(fetches).await?) {
            cursor.position = start(*index);
            if !reader.take_span(cursor, *span, batch).await? {
                break 'rounds;
            }
        }
        cursor.position = Position::before(wave_end);
    }
    if follows_horizon && reader.records.is_empty() && cursor.position.span < range.end {
        // After the retention period was raised, hours of spans can precede the oldest record.
        cursor.follows_horizon_until_us = now_us + HORIZON_GRACE_US;
    }
    Ok(RecordPage { records: reader.records, has_ended: epoch.end == Some(cursor.position.span) })
}

/// Returns the last record of each shard of an epoch that has ended.
pub async fn find_last_records(log: &Log<'_>, head: &Head, epoch: &Epoch) -> Result<Vec<Position>> {
    let searches = (0..epoch.id.shard_count).map(|shard| find_last_record(log, head, epoch, shard));
    try_join_all(searches).await
}

/// Returns the position of a shard's last record. If it has none, returns the start of the shard, and
/// if the search exceeds its bound, the end of the shard.
async fn find_last_record(
    log: &Log<'_>,
    head: &Head,
    epoch: &Epoch,
    shard: u32,
) -> Result<Position> {
    let (range, mut spans) = (span_range(head, epoch), SpanReader::new(log, head));
    let end = Position::before(range.end);
    let mut cursor = Cursor {
        epoch: epoch.id,
        shard,
        position: end,
        not_before_us: 0,
        follows_horizon_until_us: 0,
    };
    let mut rounds = 0..MAX_ROUNDS;
    for index in range.clone().rev().take(MAX_ROUNDS * head.page_len as usize) {
        let Some(span) = spans.get(index).await? else { return Ok(end) };
        cursor.position = Position::before(index);
        let (mut last, mut is_finished) = (None, !cursor.includes(&span));
        while !is_finished {
            if rounds.next().is_none() {
                return Ok(end);
            }
            let mut reader = ShardReader::new(log, head, true, super::MAX_RECORDS as u32);
            let batch = reader.fetch(span, cursor.position.version, 1).await?;
            is_finished = reader.take_span(&mut cursor, span, batch).await?;
            last = reader.records.pop().or(last);
        }
        if let Some(last) =
            last.and_then(|record| Position::from_sequence_number(&record.sequence_number))
        {
            return Ok(last);
        }
    }
    Ok(if cursor.position.span == range.start { Position::before(range.start) } else { end })
}
