//! Reads the items of one page of a scan or index query, and applies its `filter` and `count`.
//!
//! A filter runs on the node that answers the client, on the value that a GET would return. A replica
//! alone could match an outdated value, or miss one that matches only after the merge.
//!
//! Guarantees: a page's position covers exactly the items that were examined. Every item that is read
//! counts against the rate limits.

use std::collections::BTreeSet;

use kinfold_attributes::filter::Filter;
use kinfold_base::clock::Stopwatch;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::Table;
use kinfold_node::{EntryKeys, Node};
use kinfold_protocol::effect::{PageItem, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::Response;

use super::{DEFAULT_LIMIT, MAX_LIMIT, Scan};
use crate::access::rate_limits::usage;
use crate::limiter::RequestPermit;
use crate::problem::Problem;
use crate::query::Query;
use crate::siblings::views::{self, ReadForm};

/// The time after which a page with a filter or a count ends, so that the client sees progress.
const MAX_PAGE_MS: u64 = 1_000;
/// The size at which a filtered page ends, as other pages do.
const MAX_PAGE_BYTES: usize = 4 << 20;
/// The factor by which the reads of a filtered page grow, starting from its limit.
const READ_GROWTH: u32 = 4;
/// The number of items per read of a count that needs no values.
const MAX_COUNTED_KEYS: u32 = 10_000;

/// Which of the items in its range a scan returns, and whether it only counts them.
pub(super) struct Selection {
    pub filter: Option<Filter>,
    pub is_count: bool,
}

/// The selected items of a page.
#[derive(Default)]
pub(super) struct SelectedPage {
    /// Empty for a count.
    pub items: Vec<PageItem>,
    pub count: u64,
    /// The start of the next page, or `None` if the scan is complete.
    pub next_position: Option<ScanPosition>,
}

/// An item that was read, with its place in the index if it was found there.
type Candidate = (PageItem, Option<EntryKeys>);

impl Selection {
    /// Parses `filter`, `params` and `count`, and rejects the parameters that contradict them.
    pub fn from_query(query: &Query, form: ReadForm) -> Result<Self, Problem> {
        let filter = match (query.get("filter"), query.get("params")) {
            (Some(text), params) => {
                Some(Filter::parse(text, params.unwrap_or("[]")).map_err(Problem::bad_request)?)
            }
            (None, Some(_)) => {
                return Err(Problem::bad_request("params has the values of a filter; add filter"));
            }
            (None, None) => None,
        };
        if let Some(parameter) = form.parameter().filter(|_| filter.is_some()) {
            return Err(Problem::bad_request(format_args!(
                "a filter applies to the merged value; leave out {parameter}"
            )));
        }
        let is_count = query.flag("count")?;
        let listing_parameter = (form.parameter())
            .or(query.flag("keys_only")?.then_some("keys_only=true"))
            .or(query.get("limit").filter(|limit| !limit.is_empty()).map(|_| "limit"));
        if let Some(parameter) = listing_parameter.filter(|_| is_count) {
            return Err(Problem::bad_request(format_args!(
                "count=true returns no items; leave out {parameter}"
            )));
        }
        Ok(Selection { filter, is_count })
    }

    /// Returns whether a page may need several reads.
    fn reads_repeatedly(&self) -> bool {
        self.filter.is_some() || self.is_count
    }

    /// Returns whether an item passes the filter. Unmerged siblings do if any of them does.
    fn includes(&self, table: &Table, item: &PageItem) -> bool {
        let Some(filter) = &self.filter else { return true };
        any_value(&item.response, |value| {
            let (_, partition_key, sort_key) = item.key.parts();
            filter.matches(partition_key, sort_key, &table.definition.plain_value(value))
        })
    }
}

/// Returns whether `predicate` holds for the value of a response, or for one of its siblings.
fn any_value(response: &Response, mut predicate: impl FnMut(&[u8]) -> bool) -> bool {
    match response {
        Response::Value(value) => predicate(&value.value),
        Response::Siblings { set, .. } => {
            set.siblings().filter_map(|(_, version)| version.value.as_deref()).any(predicate)
        }
        _ => false,
    }
}

fn value_bytes(item: &PageItem) -> usize {
    let mut bytes = 0;
    any_value(&item.response, |value| {
        bytes += value.len();
        false
    });
    bytes
}

/// A page while its items are read.
#[derive(Default)]
struct PageBuilder {
    matches: Vec<Candidate>,
    count: u64,
    bytes: usize,
    /// The items that were found in an index. One that is moving has two entries.
    indexed_items: BTreeSet<ItemKey>,
    is_full: bool,
}

impl Scan {
    /// Returns whether each page must be a single read. A range query or local index query of a strict
    /// table never shows part of a transaction.
    fn has_snapshot_pages(&self) -> bool {
        let ScanPageRequest { position, last_partition, .. } = &self.page_request;
        self.table.definition.is_strict()
            && position.partition == *last_partition
            && self.index.as_ref().is_none_or(|index| index.is_local)
    }

    /// Reads items until the page is full, the scan is complete or a second has passed. A failed read
    /// ends a page that has advanced, and the next page starts with it.
    pub(super) async fn select_page(
        &self,
        node: &Node,
        permit: &RequestPermit<'_>,
        timeout_ms: u64,
    ) -> Result<SelectedPage, Problem> {
        let (stopwatch, mut page) = (Stopwatch::start(), PageBuilder::default());
        let mut request = self.page_request.clone();
        let max_limit = if request.hash_only { MAX_COUNTED_KEYS } else { MAX_LIMIT };
        if self.selection.is_count {
            request.limit = max_limit;
        } else if self.selection.filter.is_some() && self.has_snapshot_pages() {
            request.limit = request.limit.max(DEFAULT_LIMIT);
        }
        let mut next_position =
            self.read_into(&mut page, node, permit, &request, timeout_ms).await?;
        while let Some(position) = &next_position {
            let elapsed_ms = stopwatch.elapsed_ms();
            let is_late = elapsed_ms >= MAX_PAGE_MS.min(self.page_request.timeout_ms / 2);
            if !self.selection.reads_repeatedly()
                || self.has_snapshot_pages()
                || page.is_full
                || is_late
                || self.rate_limits.admit(node, usage::SINGLE_READ).is_err()
            {
                break;
            }
            request.position = position.clone();
            request.limit = (request.limit * READ_GROWTH).min(max_limit);
            let remaining_ms = self.page_request.timeout_ms - elapsed_ms;
            match self.read_into(&mut page, node, permit, &request, remaining_ms).await {
                Ok(position) => next_position = position,
                Err(_) => break,
            }
        }
        if self.index.is_some() {
            // An item keeps its old entry for a moment after its sort field has changed.
            page.matches.sort_by(|(_, first), (_, second)| {
                let [first, second] =
                    [first, second].map(|keys| keys.as_ref().map(|it| &it.current));
                if request.reverse { second.cmp(&first) } else { first.cmp(&second) }
            });
        }
        let items = page.matches.into_iter().map(|(item, _)| item).collect();
        Ok(SelectedPage { items, count: page.count, next_position })
    }

    /// Reads once, and adds the matches to `page`. Returns the position after the last item examined.
    /// An error leaves the page unchanged.
    async fn read_into(
        &self,
        page: &mut PageBuilder,
        node: &Node,
        permit: &RequestPermit<'_>,
        request: &ScanPageRequest,
        mut timeout_ms: u64,
    ) -> Result<Option<ScanPosition>, Problem> {
        let _reads =
            permit.reserve_page(self.table.id, request.limit as usize, &mut timeout_ms).await?;
        let timeout_ms = request.timeout_ms.min(timeout_ms);
        let (candidates, mut next_position) =
            self.read(node, ScanPageRequest { timeout_ms, ..request.clone() }).await?;
        if let Some((PageItem { response: Response::Value(value), .. }, _)) = candidates.first() {
            permit.record_value(self.table.id, value.value.len());
        }
        let table = views::current_table(node, &self.table);
        if self.selection.filter.is_some() {
            for (item, _) in &candidates {
                views::ensure_no_states(&table, &item.key, &item.response, self.state_access)?;
            }
        }
        // The response is charged for the items that it returns.
        let (read_count, kept_count, kept_bytes) =
            (candidates.len(), page.matches.len(), page.bytes);
        let read_bytes: usize = candidates.iter().map(|(item, _)| value_bytes(item)).sum();
        let mut candidates = candidates.into_iter().peekable();
        while let Some((item, entry_keys)) = candidates.next() {
            let is_repeated = entry_keys.is_some() && !page.indexed_items.insert(item.key.clone());
            if is_repeated || !self.selection.includes(&table, &item) {
                continue;
            }
            page.count += 1;
            if self.selection.is_count {
                continue;
            }
            page.bytes += value_bytes(&item);
            page.is_full =
                page.count >= self.page_request.limit.into() || page.bytes >= MAX_PAGE_BYTES;
            if page.is_full && candidates.peek().is_some() {
                next_position = Some(self.position_after(node, &item, entry_keys.as_ref()));
            }
            page.matches.push((item, entry_keys));
            if page.is_full {
                break;
            }
        }
        if self.selection.reads_repeatedly() {
            let dropped_count = read_count - (page.matches.len() - kept_count);
            let dropped_bytes = read_bytes - (page.bytes - kept_bytes);
            self.rate_limits.charge(node, usage::for_page(dropped_count, dropped_bytes));
        }
        Ok(next_position)
    }

    async fn read(
        &self,
        node: &Node,
        request: ScanPageRequest,
    ) -> Result<(Vec<Candidate>, Option<ScanPosition>), Problem> {
        let Some(index) = &self.index else {
            let page = node.scans.scan_page(request).await?;
            let candidates = page.items.into_iter().map(|item| (item, None));
            return Ok((candidates.collect(), page.next_position));
        };
        let page = Box::pin(node.indexes.query_index(&self.table, index, request)).await?;
        let candidates = page.items.into_iter().map(|(item, keys)| (item, Some(keys)));
        Ok((candidates.collect(), page.next_position))
    }

    fn position_after(
        &self,
        node: &Node,
        item: &PageItem,
        keys: Option<&EntryKeys>,
    ) -> ScanPosition {
        match keys {
            Some(keys) => ScanPosition {
                partition: self.page_request.last_partition,
                after: Some(keys.found.clone()),
            },
            None => ScanPosition {
                partition: node.cluster.partition(&self.table.name, &item.key.partition_key()),
                after: Some(item.key.clone()),
            },
        }
    }
}
