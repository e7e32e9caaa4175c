//! Reads the part of a partition's history between the start and the end of a stream.

use kinfold_causality::id::Partition;
use kinfold_protocol::strict_tables::derivations;
use kinfold_strict::derived::history::TrimState;
use kinfold_strict::request::{
    ChangeBatch, ChangeQuery, ChangeQueryStart, ChangedItem, Rejection, RequestKind, Response,
    Version,
};

use super::Stream;
use crate::context::response_error;
use crate::error::{self, Result};

/// The size of a `GetRecords` response in DynamoDB.
pub const MAX_PAGE_BYTES: u32 = 1 << 20;
/// How often a read skips trimmed rows that were not stream records. Another attempt is needed only
/// if the history is trimmed again between two requests.
const MAX_READ_ATTEMPTS: usize = 8;

/// The history of one partition.
#[derive(Clone, Copy)]
pub struct PartitionHistory<'a> {
    pub stream: &'a Stream<'a>,
    pub partition: u32,
}

/// Returns a query for up to `limit` rows.
pub fn query(start: ChangeQueryStart, limit: u32) -> ChangeQuery {
    ChangeQuery { start, limit, max_bytes: MAX_PAGE_BYTES, until: None }
}

impl PartitionHistory<'_> {
    /// Returns the time before which history rows do not belong to the stream.
    fn start_us(&self) -> u64 {
        if self.stream.settings.is_late { self.stream.settings.begun_us } else { 0 }
    }

    fn is_after_end(&self, row: &ChangedItem) -> bool {
        self.stream.settings.ended_us.is_some_and(|ended_us| row.changed_at_us > ended_us)
    }

    /// Returns true if the row was written while the stream was enabled.
    pub fn contains(&self, row: &ChangedItem) -> bool {
        row.changed_at_us >= self.start_us() && !self.is_after_end(row)
    }

    /// Returns true if the stream is disabled and has no records after this page.
    pub fn ends_with(&self, page: &ChangeBatch) -> bool {
        !self.stream.settings.is_on
            && (page.is_caught_up || page.changes.last().is_some_and(|row| self.is_after_end(row)))
    }

    /// Reads history rows. Returns `None` if a row after the start was trimmed.
    async fn try_read(&self, query: ChangeQuery) -> Result<Option<ChangeBatch>> {
        let history =
            derivations::history_definition(&self.stream.table).ok_or_else(error::trimmed)?;
        let kind = RequestKind::ReadHistory(history.key_prefix, query);
        match self
            .stream
            .node
            .requests
            .execute_strict(self.stream.table.partition_request(self.partition, kind))
            .await
        {
            Response::Changes(page) => Ok(Some(page)),
            Response::Rejected(Rejection::CursorExpired) => Ok(None),
            other => Err(response_error(other)),
        }
    }

    /// Reads history rows. Fails if a stream record after the start was trimmed.
    pub async fn read(&self, mut query: ChangeQuery) -> Result<ChangeBatch> {
        for _ in 0..MAX_READ_ATTEMPTS {
            if let Some(page) = self.try_read(query).await? {
                return Ok(page);
            }
            let ChangeQueryStart::After(cursor) = query.start else { break };
            let state = self.trim_state().await?;
            let has_lost_records =
                cursor < state.last_trimmed_change && state.trimmed_until_us >= self.start_us();
            if has_lost_records || state.last_trimmed <= cursor {
                break;
            }
            query.start = ChangeQueryStart::After(state.last_trimmed);
        }
        Err(error::trimmed())
    }

    /// Reads history rows, and skips those that were trimmed.
    pub async fn read_retained(&self, query: ChangeQuery) -> Result<ChangeBatch> {
        match self.try_read(query).await? {
            Some(page) => Ok(page),
            None => self.read(ChangeQuery { start: ChangeQueryStart::Oldest, ..query }).await,
        }
    }

    /// Returns which rows have been trimmed.
    pub async fn trim_state(&self) -> Result<TrimState> {
        let (Stream { node, table, .. }, groups) = (self.stream, [Partition(self.partition)]);
        Ok(node.strict().history_trim_states(table, &groups).await.map_err(error::internal)?[0])
    }

    /// Returns the position after the newest row.
    pub async fn latest(&self) -> Result<Version> {
        Ok(self.read(query(ChangeQueryStart::Now, 1)).await?.cursor)
    }

    /// Fails if a stream record after `position` was trimmed. `written_us` is the time of the
    /// record at that position.
    pub async fn check_retained(&self, position: Version, written_us: u64) -> Result<()> {
        let expires_at_us =
            written_us + self.stream.table.definition.history.unwrap_or_default() * 1_000;
        self.read(query(ChangeQueryStart::After(position), 1)).await?;
        let groups = [Partition(self.partition)];
        let may_have_gap = self.stream.node.strict().may_have_untracked_gap(
            &self.stream.table,
            &groups,
            expires_at_us,
        );
        if may_have_gap.await.map_err(error::internal)? { Err(error::trimmed()) } else { Ok(()) }
    }

    /// Returns the position before the stream's first retained row that was written at or after
    /// `time_us`. Uses a binary search, because the history may be weeks older than the stream.
    pub async fn seek(&self, time_us: u64) -> Result<Version> {
        let time_us = time_us.max(self.start_us());
        let oldest = self.read(query(ChangeQueryStart::Oldest, 1)).await?;
        if let Some(row) = oldest.changes.first().filter(|row| row.changed_at_us >= time_us) {
            return Ok(Version(row.version.0.saturating_sub(1)));
        }
        if oldest.is_caught_up {
            return Ok(oldest.cursor);
        }
        let (mut low, mut high) = (oldest.cursor.0, self.latest().await?.0);
        while low < high {
            let middle = low.midpoint(high);
            let page = self.try_read(query(ChangeQueryStart::After(Version(middle)), 1)).await?;
            match page.as_ref().map(|page| page.changes.first()) {
                None => low = middle + 1,
                Some(Some(row)) if row.changed_at_us < time_us => low = row.version.0,
                Some(_) => high = middle,
            }
        }
        Ok(Version(low))
    }
}
