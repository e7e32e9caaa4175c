//! Reads a key range from Raft groups, page by page.
//!
//! Guarantees: each page is a linearizable snapshot of its part of the range. The position never
//! moves past a page that was not returned.

use std::collections::VecDeque;

use kinfold_causality::id::{ItemKey, Partition, TableId};
use kinfold_causality::range::KeyRange;
use kinfold_protocol::message::Rejection;
use kinfold_protocol::strict_tables::StrictItemRequest;
use kinfold_strict::request::{
    Item, RangeScan, RangeScanPage, Rejection as StrictRejection, RequestKind, Response,
    ScanProjection,
};
use serde::{Deserialize, Serialize};

use super::{BACKGROUND_TIMEOUT_MS, StrictClient, table_request};
use crate::scans::strict::MAX_PAGE_BYTES;

/// The position of a scan. It can be serialized, to resume the scan on another node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pager {
    table: TableId,
    range: KeyRange,
    /// The groups that may have more rows, in reading order, each with the last key read.
    pub pending: VecDeque<(Partition, Option<ItemKey>)>,
}

/// The limits of one read. The default is a background read of one row.
#[derive(Clone, Copy, Debug)]
pub struct PageOptions {
    /// Number of groups from which a page is read at the same time.
    pub groups: usize,
    /// Maximum number of rows in each page.
    pub rows: usize,
    /// Size limit of all pages together. Each page includes its first row, however large.
    pub bytes: u32,
    pub projection: ScanProjection,
    pub reverse: bool,
    /// Whether client requests take priority.
    pub background: bool,
    pub timeout_ms: u64,
}

impl Default for PageOptions {
    fn default() -> Self {
        PageOptions {
            groups: 1,
            rows: 1,
            bytes: MAX_PAGE_BYTES,
            projection: ScanProjection::Values,
            reverse: false,
            background: true,
            timeout_ms: BACKGROUND_TIMEOUT_MS,
        }
    }
}

/// Consecutive rows of one Raft group.
#[derive(Debug)]
pub struct GroupPage {
    pub group: Partition,
    /// The rows. There may be none although more follow.
    pub items: Vec<(ItemKey, Item)>,
    /// The last key scanned, or `None` if the group has no more rows.
    pub resume_after: Option<ItemKey>,
}

impl Pager {
    /// Starts a scan of `range` in `groups`. The scan fails if `table` is dropped.
    pub fn new(
        table: TableId,
        range: KeyRange,
        groups: impl IntoIterator<Item = Partition>,
    ) -> Self {
        Pager { table, range, pending: groups.into_iter().map(|group| (group, None)).collect() }
    }

    /// Starts a scan of all items that `table` has in `groups`.
    pub fn for_table(table: TableId, groups: impl IntoIterator<Item = Partition>) -> Self {
        Pager::new(table, KeyRange::for_table(table), groups)
    }

    /// Makes the scan of the first group start after `key`.
    pub fn after(mut self, key: Option<ItemKey>) -> Self {
        if let Some((_, last_key)) = self.pending.front_mut() {
            *last_key = key;
        }
        self
    }

    /// Returns whether all rows have been read.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Reads the next page of each of the first groups. Fails if any of them fails.
    pub async fn next(
        &mut self,
        client: StrictClient<'_>,
        options: PageOptions,
    ) -> Result<Vec<GroupPage>, Rejection> {
        let pages: Result<Vec<_>, _> = self.read(client, options).await.into_iter().collect();
        let pages = pages.map_err(|rejection| client.0.to_scan_rejection(rejection))?;
        self.advance(&pages.iter().collect::<Vec<_>>());
        Ok(pages)
    }

    /// Like [`Self::next`], but keeps the rows in the order of their groups: the result ends with
    /// the first group that has more rows or has failed.
    pub async fn next_in_order(
        &mut self,
        client: StrictClient<'_>,
        options: PageOptions,
    ) -> Vec<Result<GroupPage, StrictRejection>> {
        let mut pages = self.read(client, options).await;
        let complete = pages
            .iter()
            .take_while(|page| matches!(page, Ok(GroupPage { resume_after: None, .. })));
        pages.truncate(complete.count() + 1);
        self.advance(&pages.iter().flatten().collect::<Vec<_>>());
        pages
    }

    async fn read(
        &self,
        client: StrictClient<'_>,
        options: PageOptions,
    ) -> Vec<Result<GroupPage, StrictRejection>> {
        let PageOptions { rows, bytes, projection, reverse, background, timeout_ms, .. } = options;
        let count = options.groups.min(self.pending.len());
        let requests = self.pending.range(..count).map(|(group, last_key)| {
            let range = last_key
                .iter()
                .fold(self.range.clone(), |range, key| range.advance_past(key, reverse));
            let (limit, max_bytes) = (rows as u32, bytes / count as u32);
            let scan = RangeScan { range, reverse, limit, max_bytes, projection, background };
            let request = table_request(self.table, *group, RequestKind::Scan(scan));
            StrictItemRequest { timeout_ms, ..request }
        });
        let responses = client.execute(requests.collect()).await;
        let pages =
            self.pending.iter().zip(responses).map(|(&(group, _), response)| match response {
                Response::ScanPage(RangeScanPage { items, resume_after }) => {
                    Ok(GroupPage { group, items, resume_after })
                }
                Response::Rejected(rejection) => Err(rejection),
                _ => Err(StrictRejection::NotReady("unexpected response to a scan".to_owned())),
            });
        pages.collect()
    }

    fn advance(&mut self, pages: &[&GroupPage]) {
        self.pending.drain(..pages.len());
        for page in pages.iter().rev().filter(|page| page.resume_after.is_some()) {
            self.pending.push_front((page.group, page.resume_after.clone()));
        }
    }
}
