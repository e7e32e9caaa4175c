//! The destination's state machine: a pipeline that lists, compares, fetches and stores items.
//!
//! The stages overlap, so the round-trip time does not limit throughput. Each stops while the next
//! is full, so memory does not grow with the backlog.
//!
//! Guarantees: the checkpoint covers a page only once it and all earlier pages are applied.

use std::collections::{BTreeMap, VecDeque};

use kinfold_causality::id::ItemKey;
use kinfold_causality::siblings::SiblingSet;

use super::join::{forgets_superseded_sibling, join, relist_forgotten_sibling};
use super::wire::{ListedItem, MAX_FETCH_ITEMS, Position, SourceRequest, SourceResponse};
use super::{CLOCK_TOLERANCE_US, Checkpoint, Site};
use crate::changes::TOMBSTONE_EXTRA_RETENTION_MS;
use crate::message::{ItemOperation, ItemRequest, Response};
use crate::planted_bugs::{PlantedBug, is_planted};

/// Maximum number of pages in the pipeline: one for each stage.
const MAX_PAGES: usize = 4;

/// Maximum number of fetches in flight: 50,000 items per second at a round-trip time of 80 ms.
const MAX_FETCHES: usize = 4;

/// Maximum number of chunks that are written concurrently.
const MAX_CONCURRENT_CHUNKS: usize = 8;

/// Number of queued items for each additional concurrent chunk. A replication that keeps up thus
/// delays clients by one chunk at most.
const BACKLOG_PER_CHUNK: usize = 256;

/// Size of the sibling sets in a stage at which the stage before it stops.
const MAX_STAGE_BYTES: usize = 16 << 20;

/// Size up to which a fetched item fits in a frame of any format, beside all siblings that local
/// clients can write. A larger one is measured first, because the comparison may have failed or read
/// an outdated state.
const MAX_UNMEASURED_BYTES: usize = 18 << 20;

/// Interval between listings while the source changes. Adds to the lag, but batches the changes.
const MIN_POLL_INTERVAL_US: u64 = 50_000;

/// Interval between listings of an idle source. Keeps the lag of the next write below a second.
const MAX_POLL_INTERVAL_US: u64 = 400_000;

/// Age at which the pipeline is discarded, for example after a process pause. Its values must not
/// be written after they were deleted and their tombstones purged.
const MAX_PAGE_AGE_US: u64 = TOMBSTONE_EXTRA_RETENTION_MS / 2 * 1_000;

/// A request that the caller of a [`Puller`] must execute.
#[derive(Debug)]
pub enum PullAction {
    /// Send the request to the source, and call [`Puller::on_source_response`].
    Send(SourceRequest),
    /// Execute the requests in the local cluster, and call [`Puller::on_item_responses`] with the
    /// responses in the same order.
    Execute(Vec<ItemRequest>),
}

/// Why a [`Puller`] must be discarded. Its checkpoint remains valid.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullError {
    /// A new puller may continue from the checkpoint.
    Retry(String),
    /// Changes may have been missed, so both directions must stop until an operator intervenes.
    Gap(String),
    /// The siblings of both clusters are too large for one item, and were not stored. The checkpoint
    /// cannot pass the item until a client resolves the siblings in either cluster.
    ItemTooLarge { key: ItemKey, bytes: usize, max_bytes: usize },
}

/// What the source reports about its table.
#[derive(Clone, Copy, Debug)]
pub struct SourceStatus {
    /// The table's `changes` setting.
    pub retention_ms: u64,
    /// The source has applied this cluster's changes up to this local cluster time; 0 during its
    /// initial copy. `None` if it does not replicate the table from this cluster.
    pub reverse_applied_until_us: Option<u64>,
}

/// A listed page, and what the checkpoint becomes once it is applied.
struct Page {
    requested_us: u64,
    item_count: usize,
    remaining_items: usize,
    position: Position,
    /// `None` if the age of the source's backlog is unknown.
    applied_until_us: Option<u64>,
    purge_before_us: Option<u64>,
}

/// An item in the pipeline.
struct Item {
    page_id: u64,
    listed: ListedItem,
    /// Empty at first, then the local state, and finally its join with the source's.
    set: SiblingSet,
    /// Whether to fetch the item again once it is stored; see [`forgets_superseded_sibling`].
    needs_refetch: bool,
}

/// The items that wait for one kind of request, and those whose request is in flight.
#[derive(Default)]
struct Stage {
    queue: VecDeque<Item>,
    in_flight: BTreeMap<u64, Vec<Item>>,
    bytes: usize,
}

impl Stage {
    fn push(&mut self, item: Item) {
        self.bytes += item.set.max_encoded_bytes();
        // The rest of a partial fetch goes back before the items of later pages.
        match self.queue.front() {
            Some(first) if item.page_id <= first.page_id => self.queue.push_front(item),
            _ => self.queue.push_back(item),
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= MAX_STAGE_BYTES
    }

    fn is_empty(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    fn may_start_chunk(&self) -> bool {
        let limit = self.queue.len().div_ceil(BACKLOG_PER_CHUNK).min(MAX_CONCURRENT_CHUNKS);
        self.in_flight.len() < limit
    }

    fn start(&mut self, id: u64, max_items: usize) -> &[Item] {
        let items = self.queue.drain(..max_items.min(self.queue.len())).collect();
        self.in_flight.entry(id).or_insert(items)
    }

    fn finish(&mut self, id: u64) -> Option<Vec<Item>> {
        let items = self.in_flight.remove(&id)?;
        self.bytes -= items.iter().map(|item| item.set.max_encoded_bytes()).sum::<usize>();
        Some(items)
    }
}

/// A [`SourceRequest::List`] in flight.
struct Listing {
    id: u64,
    requested_us: u64,
    /// [`Puller::acknowledged_us`] when the request was sent.
    acknowledged_us: u64,
}

/// Replicates one table from one source cluster. All times are on the local cluster clock.
pub struct Puller {
    site: Site,
    checkpoint: Checkpoint,
    /// The time up to which the source has applied this cluster's changes.
    acknowledged_us: u64,
    listing: Option<Listing>,
    last_listing_us: u64,
    poll_interval_us: u64,
    pages: BTreeMap<u64, Page>,
    applied_pages: usize,
    applied_items: u64,
    comparing: Stage,
    fetching: Stage,
    /// Large items, which are joined with a quorum's current state before they are stored.
    measuring: Stage,
    storing: Stage,
    /// The first [`PullError::ItemTooLarge`]. It is returned once all other items are stored.
    deferred_error: Option<PullError>,
    last_id: u64,
}

impl Puller {
    /// Creates a puller that continues after `checkpoint`.
    pub fn new(site: Site, checkpoint: Checkpoint) -> Self {
        Puller {
            site,
            acknowledged_us: checkpoint.purge_before_us,
            checkpoint,
            listing: None,
            last_listing_us: 0,
            poll_interval_us: 0,
            pages: BTreeMap::new(),
            applied_pages: 0,
            applied_items: 0,
            comparing: Stage::default(),
            fetching: Stage::default(),
            measuring: Stage::default(),
            storing: Stage::default(),
            deferred_error: None,
            last_id: 0,
        }
    }

    /// Returns the progress, which the caller may store at any time.
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    /// Returns the number of listed items that the checkpoint has passed since [`Self::new`].
    pub fn applied_items(&self) -> u64 {
        self.applied_items
    }

    /// Returns the number of pages that the checkpoint has passed since [`Self::new`].
    pub fn applied_pages(&self) -> usize {
        self.applied_pages
    }

    /// Returns when to call [`Self::poll`] if no response arrives; `u64::MAX` to wait for one.
    pub fn next_poll_us(&self) -> u64 {
        if self.may_list() { self.last_listing_us + self.poll_interval_us } else { u64::MAX }
    }

    fn may_list(&self) -> bool {
        self.listing.is_none() && self.pages.len() < MAX_PAGES
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Records the source's status, which was requested at `now_us`.
    pub fn on_source_status(&mut self, status: SourceStatus, now_us: u64) {
        self.checkpoint.source_retention_ms = Some(status.retention_ms);
        self.acknowledged_us = status.reverse_applied_until_us.unwrap_or(now_us);
    }

    /// Returns the requests that can start now, with their ids. Call this after every response.
    pub fn poll(&mut self, now_us: u64) -> Result<Vec<(u64, PullAction)>, PullError> {
        self.check_pipeline(now_us)?;
        if self.last_id == 0 {
            self.checkpoint.age_cursor(now_us);
        }
        let mut actions = Vec::new();
        // The absolute difference keeps the puller running if the clock is set back.
        if self.may_list() && now_us.abs_diff(self.last_listing_us) >= self.poll_interval_us {
            let (id, acknowledged_us) = (self.next_id(), self.acknowledged_us);
            self.listing = Some(Listing { id, requested_us: now_us, acknowledged_us });
            self.last_listing_us = now_us;
            let position = self.pages.values().next_back().map(|page| &page.position);
            let position = position.or(self.checkpoint.position.as_ref()).cloned();
            actions.push((id, PullAction::Send(SourceRequest::List(position))));
        }
        // Read one chunk at a time, because the size of the local items is not known in advance.
        if self.comparing.in_flight.is_empty()
            && !self.comparing.queue.is_empty()
            && !self.fetching.is_full()
        {
            // The previous puller may have left items on a single replica. Read repair spreads them.
            let r = if self.applied_pages < MAX_PAGES { self.site.quorum() } else { 1 };
            let id = self.next_id();
            let items = self.comparing.start(id, self.site.chunk_items()).iter();
            let reads = items.map(|item| self.site.read(&item.listed.key, r));
            actions.push((id, PullAction::Execute(reads.collect())));
        }
        while self.may_fetch() {
            let id = self.next_id();
            let items = self.fetching.start(id, MAX_FETCH_ITEMS).iter();
            let wanted = items
                .map(|item| (item.listed.clone(), item.set.without_values_in(item.set.context())));
            actions.push((id, PullAction::Send(SourceRequest::Fetch(wanted.collect()))));
        }
        if self.measuring.may_start_chunk() && !self.storing.is_full() {
            let id = self.next_id();
            let items = self.measuring.start(id, 1).iter();
            let reads = items.map(|item| self.site.read(&item.listed.key, self.site.quorum()));
            actions.push((id, PullAction::Execute(reads.collect())));
        }
        while self.storing.may_start_chunk() {
            let id = self.next_id();
            let writes = self.storing.start(id, self.site.chunk_items()).iter().map(|item| {
                self.site
                    .request(&item.listed.key, ItemOperation::Restore { set: item.set.clone() })
            });
            actions.push((id, PullAction::Execute(writes.collect())));
        }
        Ok(actions)
    }

    /// Fails if the pipeline's times are no longer valid, or if it cannot make further progress.
    fn check_pipeline(&self, now_us: u64) -> Result<(), PullError> {
        if self.last_listing_us > now_us + CLOCK_TOLERANCE_US {
            return Err(PullError::Retry("the clock was set back".to_owned()));
        }
        if self.pages.values().any(|page| now_us > page.requested_us + MAX_PAGE_AGE_US) {
            return Err(PullError::Retry("applying a page of changes timed out".to_owned()));
        }
        let stages = [&self.comparing, &self.fetching, &self.measuring, &self.storing];
        match &self.deferred_error {
            Some(error) if stages.into_iter().all(Stage::is_empty) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Returns whether there is capacity for a fetch, and no reason to wait for more items.
    fn may_fetch(&self) -> bool {
        let Some(first) = self.fetching.queue.front() else {
            return false;
        };
        let mut comparing = self.comparing.in_flight.values().flatten();
        let is_growing = comparing.any(|item| item.page_id == first.page_id);
        (!is_growing || self.fetching.queue.len() >= MAX_FETCH_ITEMS)
            && self.fetching.in_flight.len() < MAX_FETCHES
            && !self.measuring.is_full()
            && !self.storing.is_full()
    }

    /// Handles the response to a [`PullAction::Send`].
    pub fn on_source_response(
        &mut self,
        id: u64,
        response: SourceResponse,
    ) -> Result<(), PullError> {
        let invalid = || PullError::Retry("the source sent an invalid response".to_owned());
        match response {
            SourceResponse::Page { items, position, backlog_us } => {
                let listing =
                    self.listing.take_if(|listing| listing.id == id).ok_or_else(invalid)?;
                self.on_page(&listing, items, position, backlog_us);
            }
            SourceResponse::Sets(sets) => {
                let items = self.fetching.finish(id).ok_or_else(invalid)?;
                if !(1..=items.len()).contains(&sets.len())
                    || !sets.iter().flatten().all(SiblingSet::is_well_formed)
                {
                    return Err(invalid());
                }
                let mut sets = sets.into_iter();
                for mut item in items {
                    match sets.next() {
                        Some(Some(set)) => {
                            join(&mut item.set, &set);
                            let max_actors = self.site.table.definition.max_actors as usize;
                            relist_forgotten_sibling(&mut item.set, set.context(), max_actors);
                            item.needs_refetch =
                                forgets_superseded_sibling(&item.set, &set, max_actors);
                            if item.set.max_encoded_bytes() > MAX_UNMEASURED_BYTES {
                                self.measuring.push(item);
                            } else {
                                self.storing.push(item);
                            }
                        }
                        Some(None) => self.complete(&item),
                        None => self.fetching.push(item),
                    }
                }
            }
        }
        self.advance_checkpoint();
        Ok(())
    }

    fn on_page(
        &mut self,
        listing: &Listing,
        items: Vec<ListedItem>,
        position: Position,
        backlog_us: Option<u64>,
    ) {
        // A backlog without items consists of writes that the source's replica has yet to fetch.
        let has_more = backlog_us.is_some() && !items.is_empty();
        self.poll_interval_us = if has_more || position.scan.is_some() {
            0
        } else if items.is_empty() {
            (self.poll_interval_us * 2).clamp(MIN_POLL_INTERVAL_US, MAX_POLL_INTERVAL_US)
        } else {
            MIN_POLL_INTERVAL_US
        };
        let page = Page {
            requested_us: listing.requested_us,
            item_count: items.len(),
            remaining_items: items.len(),
            position,
            applied_until_us: listing.requested_us.checked_sub(backlog_us.unwrap_or(0)),
            // The source's acknowledgement counts only after everything it had logged by then.
            purge_before_us: backlog_us.is_none().then_some(listing.acknowledged_us),
        };
        self.pages.insert(listing.id, page);
        for listed in items {
            self.comparing.push(Item {
                page_id: listing.id,
                listed,
                set: SiblingSet::new(),
                needs_refetch: false,
            });
        }
    }

    /// Handles the responses to a [`PullAction::Execute`].
    pub fn on_item_responses(
        &mut self,
        id: u64,
        responses: Vec<Response>,
    ) -> Result<(), PullError> {
        if let Some(items) = self.comparing.finish(id) {
            for (item, response) in items.into_iter().zip(responses) {
                match response {
                    Response::Siblings { set, .. } if set.hash() == item.listed.hash => {
                        self.complete(&item)
                    }
                    Response::Siblings { set, .. } => self.fetching.push(Item { set, ..item }),
                    // The comparison only saves bandwidth, so fetch an unreadable item in full.
                    _ => self.fetching.push(item),
                }
            }
        } else if let Some(items) = self.measuring.finish(id) {
            for (item, response) in items.into_iter().zip(responses) {
                self.store_if_within_limit(item, response)?;
            }
        } else if let Some(items) = self.storing.finish(id) {
            for (item, response) in items.into_iter().zip(responses) {
                if let Response::Rejected(rejection) = response {
                    return Err(PullError::Retry(format!(
                        "failed to store a replicated item: {rejection}"
                    )));
                }
                if item.needs_refetch {
                    self.fetching.push(Item { set: SiblingSet::new(), ..item });
                } else {
                    self.complete(&item);
                }
            }
        }
        self.advance_checkpoint();
        Ok(())
    }

    /// Queues a large item for storing, unless its join with the `local` state is too large.
    fn store_if_within_limit(&mut self, mut item: Item, local: Response) -> Result<(), PullError> {
        if let Response::Rejected(rejection) = local {
            return Err(PullError::Retry(format!("failed to read a large item: {rejection}")));
        }
        if let Response::Siblings { set, .. } = local {
            item.set.sync(&set);
        }
        let bytes = item.set.max_encoded_bytes();
        if bytes <= self.site.max_row_bytes {
            self.storing.push(item);
        } else {
            let key = item.listed.key;
            let error = PullError::ItemTooLarge { key, bytes, max_bytes: self.site.max_row_bytes };
            self.deferred_error.get_or_insert(error);
        }
        Ok(())
    }

    fn complete(&mut self, item: &Item) {
        if let Some(page) = self.pages.get_mut(&item.page_id) {
            page.remaining_items -= 1;
        }
    }

    fn advance_checkpoint(&mut self) {
        while let Some(first) = self.pages.first_entry()
            && (first.get().remaining_items == 0
                || is_planted(PlantedBug::ReplicationCheckpointsEarly))
        {
            let (page, checkpoint) = (first.remove(), &mut self.checkpoint);
            checkpoint.position = Some(page.position);
            if let Some(applied_until_us) = page.applied_until_us {
                // What was applied stays applied, unless its time is from a clock that was ahead.
                let previous_us =
                    Some(checkpoint.applied_until_us).filter(|us| *us <= page.requested_us);
                checkpoint.applied_until_us = applied_until_us.max(previous_us.unwrap_or(0));
            }
            checkpoint.purge_before_us = page.purge_before_us.unwrap_or(checkpoint.purge_before_us);
            self.applied_pages += 1;
            self.applied_items += page.item_count as u64;
        }
    }
}
