//! Serves one request of a destination cluster. The source keeps no state between requests.
//!
//! The change feed comes from a single primary, which may be ahead of the others. A fetch therefore
//! reads one replica, then a quorum, then all, until it finds the listed state or a newer write.

use kinfold_causality::id::Partition;
use kinfold_causality::limits::Limit;
use kinfold_causality::siblings::{SiblingSet, StateHash};

use super::join::possibly_forgotten_sibling;
use super::wire::{ListedItem, Position, SourceRequest, SourceResponse};
use super::{CLOCK_TOLERANCE_US, LOCAL_TIMEOUT_MS, Site};
use crate::changes::{
    CatchUpPoint, ChangeFeedCursor, ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart,
    MAX_PAGE_ITEMS, TOMBSTONE_EXTRA_RETENTION_MS,
};
use crate::effect::{ScanPage, ScanPageRequest, ScanPosition};
use crate::message::{ItemRequest, Rejection, Response};
use crate::planted_bugs::{PlantedBug, is_planted};
use crate::replica::large_rows::max_row_bytes;
use crate::scan::KeyRange;

/// Maximum number of change feed pages per response. Listing takes one round trip per response, so
/// this allows 50,000 changes per second at 80 ms.
const MAX_FEED_PAGES: u32 = 4;

/// Maximum number of scanned items per response, for the same rate.
const MAX_SCANNED_ITEMS: u32 = MAX_FEED_PAGES * MAX_PAGE_ITEMS;

/// No more chunks are read once a response, which is built in memory, has this size.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// What the caller of an [`Export`] must do next.
#[derive(Debug)]
pub enum ExportStep {
    /// Read the change feed, and call [`Export::on_changes`].
    ReadChanges(ChangeFeedRequest),
    /// Scan a page, and call [`Export::on_scan`].
    Scan(ScanPageRequest),
    /// Execute the reads, and call [`Export::on_items`] with the responses in the same order.
    ReadItems(Vec<ItemRequest>),
    /// Respond to the destination. This is the last step.
    Respond(Result<SourceResponse, Rejection>),
}

/// The state of a request that a node of the source cluster is serving.
pub struct Export {
    site: Site,
    started_us: u64,
    position: Position,
    listed: Vec<ListedItem>,
    feed_pages: u32,
    backlog_us: Option<u64>,
    scan_quorum: u32,
    wanted: Vec<(ListedItem, SiblingSet)>,
    sets: Vec<Option<SiblingSet>>,
    response_bytes: usize,
    /// The index into `wanted` and the quorum of each read in flight.
    reads: Vec<(usize, u32)>,
}

impl Export {
    /// Starts serving a well-formed request at the cluster time `now_us`.
    pub fn start(site: Site, request: SourceRequest, now_us: u64) -> (Self, ExportStep) {
        let scan = Some((Partition(0), None));
        let mut export = Export {
            started_us: now_us,
            position: Position { cursor: ChangeFeedCursor::default(), scan, rescan: None },
            listed: Vec::new(),
            feed_pages: 0,
            backlog_us: None,
            scan_quorum: if site.are_all_nodes_up { site.replicas } else { site.quorum() },
            wanted: Vec::new(),
            sets: Vec::new(),
            response_bytes: 0,
            reads: Vec::new(),
            site,
        };
        // The feed is followed during the initial copy, which may take longer than its retention.
        let step = match request {
            SourceRequest::List(None) => export.read_changes(ChangeFeedStart::Now),
            SourceRequest::List(Some(position)) => {
                export.position = position;
                export.read_changes(ChangeFeedStart::After(export.position.cursor.clone()))
            }
            SourceRequest::Fetch(wanted) => {
                export.wanted = wanted;
                export.read_items()
            }
        };
        (export, step)
    }

    fn read_changes(&self, start: ChangeFeedStart) -> ExportStep {
        let (table, limit) = (self.site.table.id, MAX_PAGE_ITEMS);
        ExportStep::ReadChanges(ChangeFeedRequest { table, start, limit, wait_ms: 0, raw: true })
    }

    /// Handles the result of [`ExportStep::ReadChanges`].
    pub fn on_changes(&mut self, page: Result<ChangeFeedPage, Rejection>) -> ExportStep {
        let page = match page {
            Ok(page) => page,
            Err(rejection) => return ExportStep::Respond(Err(rejection)),
        };
        // The log is pruned in periods, so a change can outlive the tombstone that it refers to.
        if self.may_miss_deletes()
            && page.items.iter().any(|item| item.state_hash == StateHash::EMPTY)
        {
            return ExportStep::Respond(Err(Rejection::CursorExpired));
        }
        let unpurged = page.items.into_iter().filter(|item| item.state_hash != StateHash::EMPTY);
        self.listed.extend(unpurged.map(|item| ListedItem {
            key: item.key,
            hash: item.state_hash,
            replaceable_after_us: item.written_at_us,
        }));
        self.feed_pages += 1;
        if page.has_more && self.feed_pages < MAX_FEED_PAGES {
            return self.read_changes(ChangeFeedStart::After(page.cursor));
        }
        // A time from before the clock was set back says nothing about the age of the backlog.
        let latest_us = self.started_us + LOCAL_TIMEOUT_MS * 1_000 + CLOCK_TOLERANCE_US;
        let times = page.cursor.sources.iter().map(|source| source.caught_up.at_us);
        let age_us = |at_us| {
            if at_us > latest_us { u64::MAX } else { self.started_us.saturating_sub(at_us) }
        };
        let unread_us = page.has_more.then(|| times.map(age_us).max().unwrap_or(u64::MAX));
        let missed_us = page.replica_lag_ms.saturating_mul(1_000);
        self.backlog_us = unread_us.max(Some(missed_us).filter(|us| *us > 0));
        self.position.cursor = page.cursor;
        self.scan()
    }

    /// Returns whether the request's cursor is too old to have passed every purged tombstone.
    fn may_miss_deletes(&self) -> bool {
        let retention_ms = self.site.table.definition.changes.unwrap_or(0);
        self.position.cursor.sources.iter().any(|source| {
            let now = CatchUpPoint { at_us: self.started_us, ..source.caught_up };
            source.caught_up.is_within_retention(now, retention_ms) != Some(true)
        })
    }

    fn scans_all_replicas(&self) -> bool {
        self.scan_quorum == self.site.replicas
    }

    /// Scans the next page, or responds if there is nothing to scan.
    fn scan(&mut self) -> ExportStep {
        let rescan = self.position.rescan.as_ref().filter(|_| self.scans_all_replicas());
        let Some((partition, after)) = self.position.scan.as_ref().or(rescan).cloned() else {
            return self.respond_with_page();
        };
        let table = self.site.table.id;
        ExportStep::Scan(ScanPageRequest {
            table,
            // The position is untrusted, and must not lead the scan into another table.
            position: ScanPosition { partition, after: after.filter(|key| key.table() == table) },
            last_partition: Partition(self.site.partitions - 1),
            range: KeyRange::for_table(table),
            buckets: None,
            reverse: false,
            limit: MAX_SCANNED_ITEMS,
            raw: true,
            hash_only: true,
            include_deleted: true,
            r: self.scan_quorum,
            strict_quorum: true,
            low_priority: false,
            timeout_ms: LOCAL_TIMEOUT_MS,
        })
    }

    /// Handles the result of [`ExportStep::Scan`].
    pub fn on_scan(&mut self, page: Result<ScanPage, Rejection>) -> ExportStep {
        let page = match page {
            Ok(page) => page,
            Err(_) if self.scan_quorum > self.site.quorum() => {
                self.scan_quorum = self.site.quorum();
                return self.scan();
            }
            Err(rejection) => return ExportStep::Respond(Err(rejection)),
        };
        // Only a scan that is going to be repeated may settle for another state.
        let replaceable_after_us = if self.scans_all_replicas() { u64::MAX } else { 0 };
        self.listed.extend(page.items.into_iter().map(|item| ListedItem {
            key: item.key,
            hash: item.state_hash,
            replaceable_after_us,
        }));
        if !self.scans_all_replicas() && self.position.rescan.is_none() {
            self.position.rescan = self.position.scan.clone();
        }
        let next = page.next_position.map(|next| (next.partition, next.after));
        match self.position.scan {
            Some(_) => self.position.scan = next,
            None => self.position.rescan = next,
        }
        self.respond_with_page()
    }

    fn respond_with_page(&mut self) -> ExportStep {
        ExportStep::Respond(Ok(SourceResponse::Page {
            items: std::mem::take(&mut self.listed),
            position: self.position.clone(),
            backlog_us: self.backlog_us,
        }))
    }

    /// Repeats the reads that need more replicas, or else reads the next chunk, or else responds.
    fn read_items(&mut self) -> ExportStep {
        if self.reads.is_empty() {
            let start = self.sets.len();
            let end = self.wanted.len().min(start + self.site.chunk_items());
            if start == end || self.response_bytes >= MAX_RESPONSE_BYTES {
                return self.respond_with_sets();
            }
            self.sets.resize(end, None);
            self.reads = (start..end).map(|index| (index, self.first_quorum(index))).collect();
        }
        let reads =
            self.reads.iter().map(|(index, r)| self.site.read(&self.wanted[*index].0.key, *r));
        ExportStep::ReadItems(reads.collect())
    }

    /// Responds with the sets that fit in a response. The destination requests the others again.
    fn respond_with_sets(&mut self) -> ExportStep {
        let mut sets = std::mem::take(&mut self.sets);
        let mut total_bytes = 0;
        let first_excess = sets.iter().position(|set| {
            total_bytes += set.as_ref().map_or(0, SiblingSet::max_encoded_bytes);
            Limit::RowBytes.count_if(total_bytes > max_row_bytes())
        });
        if first_excess == Some(0) {
            return ExportStep::Respond(Err(Rejection::NotReady(format!(
                "the item {:?} is too large to transfer; read it, and write one merged value with \
                 its context",
                self.wanted[0].0.key
            ))));
        }
        sets.truncate(first_excess.unwrap_or(sets.len()));
        ExportStep::Respond(Ok(SourceResponse::Sets(sets)))
    }

    /// Returns how many replicas to read first. An old state needs a quorum: its replica may have
    /// missed a delete whose tombstone the destination has purged since.
    fn first_quorum(&self, index: usize) -> u32 {
        let age_us = self.started_us.saturating_sub(self.wanted[index].0.replaceable_after_us);
        if age_us / 1_000 > TOMBSTONE_EXTRA_RETENTION_MS { self.site.quorum() } else { 1 }
    }

    /// Handles the result of [`ExportStep::ReadItems`].
    pub fn on_items(&mut self, responses: Vec<Response>) -> ExportStep {
        for ((index, r), response) in std::mem::take(&mut self.reads).into_iter().zip(responses) {
            let (listed, known) = &self.wanted[index];
            let is_sufficient = |set: &SiblingSet| {
                r == self.site.replicas
                    || set.newest_us() > listed.replaceable_after_us
                    || set.hash() == listed.hash
                    || is_planted(PlantedBug::ReplicationAcceptsStaleRead)
            };
            match response {
                Response::Siblings { set, .. } if is_sufficient(&set) => {
                    let is_omitted =
                        set.is_absent() && is_planted(PlantedBug::ReplicationSkipsTombstones);
                    let max_actors = self.site.table.definition.max_actors as usize;
                    let is_needed = known.clone().sync(&set)
                        || possibly_forgotten_sibling(known, set.context(), max_actors).is_some();
                    if is_needed && !is_omitted {
                        let set = set.without_values_in(known.context());
                        self.response_bytes += set.max_encoded_bytes();
                        self.sets[index] = Some(set);
                    }
                }
                _ if r < self.site.quorum() => self.reads.push((index, self.site.quorum())),
                _ if r < self.site.replicas => self.reads.push((index, self.site.replicas)),
                Response::Rejected(rejection) => return ExportStep::Respond(Err(rejection)),
                _ => return ExportStep::Respond(Err(Rejection::quorum_unmet(r, 0, false))),
            }
        }
        self.read_items()
    }
}
