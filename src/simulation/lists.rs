//! A simulated client that scans a table page by page during writes and faults.
//!
//! Each page covers the key range between its start cursor and the next cursor. The strict quorum
//! guarantees are checked for every item in that range: a write that was acknowledged before the
//! request and not superseded is present, and a deleted item is absent. Ranges do not overlap, so
//! no item appears twice.

#[cfg(test)]
pub(super) mod tests;

use super::World;
use super::check::on_shown;
use super::coverage::Check;
use super::history::History;
use super::plan::SimulationPlan;
use crate::clock::Dice;
use crate::protocol::effect::{Input, Page, PageAsk, Place, RequestId};
use crate::protocol::id::{ItemKey, Partition, Position};
use crate::protocol::message::Response;
use crate::protocol::scan::KeyRange;
use crate::protocol::siblings::SiblingSet;

/// The table to scan, chosen because it has the most keys.
const TABLE: &str = "cold";

/// A simulated client that scans a table repeatedly.
pub struct Reader {
    dice: Dice,
    /// Id, parameters and send time of the page request in flight.
    asked: Option<(RequestId, PageAsk, u64)>,
    /// Position at which the next page starts.
    place: Place,
    reverse: bool,
    /// Number of pages received.
    pub pages: u64,
}

impl Reader {
    /// Creates a scan client whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        Reader {
            dice: Dice::from_seed(seed ^ 0x6c69_7374_6c69_7374),
            asked: None,
            place: Place::default(),
            reverse: false,
            pages: 0,
        }
    }

    /// Checks the pending page if it has arrived, then requests the next one.
    pub fn step(&mut self, world: &mut World, plan: &SimulationPlan, items: &[History]) {
        if let Some((id, ask, asked_ms)) = self.asked.take() {
            match world.pages.remove(&id) {
                // Wait only until a timeout, because a crashed node never responds.
                None if world.now_ms < asked_ms + 2 * ask.timeout_ms => {
                    self.asked = Some((id, ask, asked_ms));
                    return;
                }
                Some(Ok(page)) => {
                    self.pages += 1;
                    on_page(world, plan, items, &ask, &page, asked_ms);
                    self.place = page.next.unwrap_or_default();
                    if self.place == Place::default() {
                        self.reverse = self.dice.next_u64().is_multiple_of(2);
                    }
                }
                // Retry the page on a random node.
                Some(Err(_)) | None => {}
            }
        }
        let mut below = |bound: u64| self.dice.next_u64() % bound;
        let node = below(world.len() as u64) as usize;
        let Some(table) = world.table_id(TABLE).filter(|_| world.is_up(node)) else {
            return;
        };
        let limit = 1 + below(6) as u32;
        let ask = PageAsk {
            table,
            place: self.place.clone(),
            last: Partition(u32::MAX),
            range: KeyRange::of_table(table),
            buckets: None,
            reverse: self.reverse,
            limit,
            raw: true,
            // Sometimes omit the values, as backups do.
            brief: limit.is_multiple_of(3),
            deleted: false,
            r: 1 + below(3) as u32,
            strict: true,
            background: below(4) == 0,
            timeout_ms: 1_000,
        };
        let id = world.list(node, ask.clone());
        self.asked = Some((id, ask, world.now_ms));
    }
}

impl World {
    /// Sends a scan request for one page to a node.
    pub(super) fn list(&mut self, node: usize, ask: PageAsk) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        self.step(node, Input::Page { request, ask });
        request
    }

    /// Returns the partition count according to the first running node, or `None` if it is unknown.
    fn partitions(&self) -> Option<u32> {
        let machine = self.nodes.iter().find_map(|sim| sim.machine.as_ref())?;
        Some(machine.ring()?.layout().partitions())
    }
}

/// Returns true if an item comes after the cursor in scan order.
fn is_behind(place: &Place, partition: Partition, key: &ItemKey, reverse: bool) -> bool {
    let follows = |after: &ItemKey| match reverse {
        false => key > after,
        true => key < after,
    };
    partition > place.partition
        || partition == place.partition && place.after.as_ref().is_none_or(follows)
}

/// Checks that a page reflects the writes acknowledged before it was requested.
pub(super) fn on_page(
    world: &mut World,
    plan: &SimulationPlan,
    items: &[History],
    ask: &PageAsk,
    page: &Page,
    asked_ms: u64,
) {
    let Some(partitions) = world.partitions() else {
        return;
    };
    world.coverage.record(Check::Lists);
    let mut shown = 0;
    for history in items.iter().filter(|history| history.table.name == TABLE) {
        let partition = Position::of(TABLE, &history.key).partition(partitions);
        let is_behind = |place| is_behind(place, partition, &history.item, ask.reverse);
        let is_covered = is_behind(&ask.place) && !page.next.as_ref().is_some_and(is_behind);
        let mut found = page.items.iter().filter(|item| item.key == history.item);
        let item = found.next();
        let times = usize::from(item.is_some()) + found.count();
        shown += times;
        if times > usize::from(is_covered) {
            world.violated(3, Some(&history.item), || {
                format!("a list that goes on from {:?} shows it {times} times", ask.place)
            });
        }
        match item.map(|item| &item.response) {
            Some(_) if ask.brief => {}
            Some(Response::Siblings { set, .. }) => {
                on_shown(world, plan, history, set, ask.r, true, asked_ms);
                for promised in promised(plan, history, ask.r, asked_ms) {
                    if let Some(back) = replaced_by(history, promised, set) {
                        world.violated(3, Some(&history.item), || {
                            format!(
                                "a list shows write {back}, which write {promised} had replaced"
                            )
                        });
                    }
                }
            }
            Some(other) => {
                world.violated(4, Some(&history.item), || format!("a list has {other:?}"))
            }
            None if is_covered => {
                let promised = promised(plan, history, ask.r, asked_ms);
                if let Some(lost) = untouched(history, promised) {
                    world.violated(1, Some(&history.item), || {
                        format!(
                            "a list (r={}) asked at {asked_ms} ms from {:?} to {:?} lacks it, \
                             although write {lost} was acknowledged before",
                            ask.r, ask.place, page.next
                        )
                    });
                }
            }
            None => {}
        }
    }
    if shown < page.items.len() {
        world.violated(4, None, || "a list has items that nobody wrote".to_owned());
    }
}

/// Returns a write that is still in `set` although `write` superseded it, if there is one.
fn replaced_by(history: &History, write: usize, set: &SiblingSet) -> Option<usize> {
    let is_shown = |write: usize| {
        let value = history.writes[write].value.as_ref();
        value.is_some() && set.siblings().any(|(_, version)| version.value.as_ref() == value)
    };
    let seen = &history.writes[write].seen;
    (0..history.writes.len()).find(|write| seen.contains(*write) && is_shown(*write))
}

/// Returns the first of `writes` that is neither a delete nor superseded, if any.
fn untouched(history: &History, writes: Vec<usize>) -> Option<usize> {
    let is_touched = |write: usize| {
        let mut writes = history.writes.iter();
        writes.any(|other| other.seen.contains(write))
    };
    writes.into_iter().find(|write| history.writes[*write].value.is_some() && !is_touched(*write))
}

/// Returns the writes that a strict-quorum read of `r` replicas must observe.
fn promised(plan: &SimulationPlan, history: &History, r: u32, asked_ms: u64) -> Vec<usize> {
    let n = history.table.n.min(plan.settings.nodes as u32);
    let strict = history.strict.iter();
    strict
        .filter(|promised| promised.w + r > n && promised.at_ms < asked_ms)
        .filter(|promised| plan.promises_reads(promised.w))
        .map(|promised| promised.write)
        .collect()
}
