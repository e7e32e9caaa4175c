//! A simulated client that scans a table page by page during writes and faults.
//!
//! Each page covers the key range between its start cursor and the next cursor. The strict quorum
//! guarantees are checked for every item in that range: a write that was acknowledged before the
//! request and not superseded is present, and a deleted item is absent. Ranges do not overlap, so
//! no item appears twice.

#[cfg(test)]
pub(super) mod tests;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::{ItemKey, Partition, RingPosition, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_protocol::effect::{Input, RequestId, ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::Response;
use kinfold_protocol::scan::KeyRange;

use crate::Simulation;
use crate::check::check_read;
use crate::coverage::Check;
use crate::history::ItemHistory;
use crate::plan::SimulationPlan;
use crate::random::Choose;

/// The table to scan, chosen because it has the most keys.
const TABLE: &str = "cold";

/// A simulated client that scans a table repeatedly.
pub struct ScanClient {
    rng: SeededRng,
    /// Id, parameters and send time of the page request in flight.
    pending_request: Option<(RequestId, ScanPageRequest, u64)>,
    /// Position at which the next page starts.
    cursor: ScanPosition,
    reverse: bool,
    /// Number of pages received.
    pub pages_received: u64,
}

impl ScanClient {
    /// Creates a scan client whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        ScanClient {
            rng: SeededRng::from_seed(seed ^ 0x6c69_7374_6c69_7374),
            pending_request: None,
            cursor: ScanPosition::default(),
            reverse: false,
            pages_received: 0,
        }
    }

    /// Checks the pending page if it has arrived, then requests the next one.
    pub fn step(&mut self, sim: &mut Simulation, plan: &SimulationPlan, items: &[ItemHistory]) {
        if let Some((id, scan, sent_at_ms)) = self.pending_request.take() {
            match sim.scan_responses.remove(&id) {
                // Keep waiting for the scan page, but only until a timeout, because a crashed node
                // never responds.
                None if sim.now_ms < sent_at_ms + 2 * scan.timeout_ms => {
                    self.pending_request = Some((id, scan, sent_at_ms));
                    return;
                }
                Some(Ok(page)) => {
                    self.pages_received += 1;
                    check_page(sim, plan, items, &scan, &page, sent_at_ms);
                    self.cursor = page.next_position.unwrap_or_default();
                    if self.cursor == ScanPosition::default() {
                        self.reverse = self.rng.next_u64().is_multiple_of(2);
                    }
                }
                // Retry the page on a random node.
                Some(Err(_)) | None => {}
            }
        }
        let node = self.rng.index(sim.len());
        let Some(table) = sim.table_id(TABLE).filter(|_| sim.is_up(node)) else {
            return;
        };
        let limit = 1 + self.rng.below(6) as u32;
        let scan = ScanPageRequest {
            reverse: self.reverse,
            // Sometimes omit the values, as backups do.
            hash_only: limit.is_multiple_of(3),
            r: 1 + self.rng.below(3) as u32,
            low_priority: self.rng.below(4) == 0,
            ..page_request(table, self.cursor.clone(), limit)
        };
        let id = sim.request_page(node, scan.clone());
        self.pending_request = Some((id, scan, sim.now_ms));
    }
}

/// Creates a request for a page of unmerged siblings from two primaries.
pub(super) fn page_request(table: TableId, position: ScanPosition, limit: u32) -> ScanPageRequest {
    ScanPageRequest {
        table,
        position,
        last_partition: Partition(u32::MAX),
        range: KeyRange::for_table(table),
        buckets: None,
        reverse: false,
        limit,
        raw: true,
        hash_only: false,
        include_deleted: false,
        r: 2,
        strict_quorum: true,
        low_priority: false,
        timeout_ms: 1_000,
    }
}

impl Simulation {
    /// Sends a scan request for one page to a node.
    pub(super) fn request_page(&mut self, node: usize, scan: ScanPageRequest) -> RequestId {
        let request = self.next_request_id();
        self.step(node, Input::ScanPage { request, params: scan });
        request
    }

    /// Returns the partition count according to the first running node, or `None` if it is unknown.
    fn partition_count(&self) -> Option<u32> {
        let machine = self.nodes.iter().find_map(|sim_node| sim_node.machine.as_ref())?;
        Some(machine.ring()?.layout().partitions())
    }
}

/// Returns true if an item comes after the cursor in scan order.
fn is_after_cursor(
    cursor: &ScanPosition,
    partition: Partition,
    key: &ItemKey,
    reverse: bool,
) -> bool {
    let sorts_after =
        |cursor_key: &ItemKey| if reverse { key < cursor_key } else { key > cursor_key };
    partition > cursor.partition
        || partition == cursor.partition && cursor.after.as_ref().is_none_or(sorts_after)
}

/// Checks that a page reflects the writes acknowledged before it was requested.
pub(super) fn check_page(
    sim: &mut Simulation,
    plan: &SimulationPlan,
    items: &[ItemHistory],
    scan: &ScanPageRequest,
    page: &ScanPage,
    sent_at_ms: u64,
) {
    let Some(partitions) = sim.partition_count() else {
        return;
    };
    sim.coverage.record(Check::Lists);
    let mut matched_items = 0;
    for history in items.iter().filter(|history| history.table.name == TABLE) {
        let partition = RingPosition::from_key(TABLE, &history.key).partition(partitions);
        let is_after_cursor =
            |cursor| is_after_cursor(cursor, partition, &history.item_key, scan.reverse);
        let is_in_page_range = is_after_cursor(&scan.position)
            && !page.next_position.as_ref().is_some_and(is_after_cursor);
        let mut matching_items = page.items.iter().filter(|item| item.key == history.item_key);
        let item = matching_items.next();
        let occurrences = usize::from(item.is_some()) + matching_items.count();
        matched_items += occurrences;
        if occurrences > usize::from(is_in_page_range) {
            sim.report_violation(3, Some(&history.item_key), || {
                format!("a scan from {:?} returned the item {occurrences} times", scan.position)
            });
        }
        match item.map(|item| &item.response) {
            Some(_) if scan.hash_only => {}
            Some(Response::Siblings { set, .. }) => {
                check_read(sim, plan, history, set, scan.r, true, sent_at_ms);
                for required_write in required_writes(plan, history, scan.r, sent_at_ms) {
                    if let Some(resurrected_write) =
                        find_superseded_sibling(history, required_write, set)
                    {
                        sim.report_violation(3, Some(&history.item_key), || {
                            format!(
                                "a scan returned write {resurrected_write}, which write {required_write} had \
                                 replaced"
                            )
                        });
                    }
                }
            }
            Some(other) => sim.report_violation(4, Some(&history.item_key), || {
                format!("a scan returned {other:?}")
            }),
            None if is_in_page_range => {
                let required_write = required_writes(plan, history, scan.r, sent_at_ms);
                if let Some(lost_write) = first_live_write(history, required_write) {
                    sim.report_violation(1, Some(&history.item_key), || {
                        format!(
                            "a scan (r={}) sent at {sent_at_ms} ms from {:?} to {:?} missed the \
                             item, although write {lost_write} was acknowledged before",
                            scan.r, scan.position, page.next_position
                        )
                    });
                }
            }
            None => {}
        }
    }
    if matched_items < page.items.len() {
        sim.report_violation(4, None, || "a scan returned items that no client wrote".to_owned());
    }
}

/// Returns a write that is still in `set` although `write` superseded it, if there is one.
fn find_superseded_sibling(history: &ItemHistory, write: usize, set: &SiblingSet) -> Option<usize> {
    let is_returned = |write: usize| {
        let value = history.writes[write].value.as_ref();
        value.is_some() && set.siblings().any(|(_, version)| version.value.as_ref() == value)
    };
    let superseded_writes = &history.writes[write].observed_writes;
    (0..history.writes.len())
        .find(|write| superseded_writes.contains(*write) && is_returned(*write))
}

/// Returns the first of `writes` that is neither a delete nor superseded, if any.
fn first_live_write(history: &ItemHistory, writes: Vec<usize>) -> Option<usize> {
    let is_superseded = |write: usize| {
        let mut writes = history.writes.iter();
        writes.any(|other_write| other_write.observed_writes.contains(write))
    };
    writes
        .into_iter()
        .find(|write| history.writes[*write].value.is_some() && !is_superseded(*write))
}

/// Returns the writes that a strict-quorum read of `r` replicas must observe.
fn required_writes(
    plan: &SimulationPlan,
    history: &ItemHistory,
    r: u32,
    sent_at_ms: u64,
) -> Vec<usize> {
    let n = history.table.replication_factor.min(plan.settings.node_count as u32);
    let quorum_writes = history.quorum_writes.iter();
    quorum_writes
        .filter(|quorum_write| {
            quorum_write.write_quorum + r > n && quorum_write.acked_at_ms < sent_at_ms
        })
        .filter(|quorum_write| plan.guarantees_quorum_reads(quorum_write.write_quorum))
        .map(|quorum_write| quorum_write.write_index)
        .collect()
}
