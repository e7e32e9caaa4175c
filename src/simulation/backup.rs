//! Backs up a simulated cluster during writes and faults, then restores the backup.
//!
//! Invariants: every backup page meets the scan guarantees, so it contains all previously
//! acknowledged writes and no deleted items. A table restored from the backup equals it, even if
//! every item is sent twice.

use std::collections::BTreeMap;

use super::history::History;
use super::lists::on_page;
use super::plan::SimulationPlan;
use super::{Violation, World};
use crate::clock::Dice;
use crate::protocol::catalog::{CatalogChange, TableDefinition};
use crate::protocol::effect::{PageAsk, Place, RequestId};
use crate::protocol::id::{ItemKey, Partition};
use crate::protocol::message::{Ask, ItemRequest, Response};
use crate::protocol::restored::restored;
use crate::protocol::scan::KeyRange;
use crate::protocol::siblings::SiblingSet;

/// The table to back up, chosen because it has the most keys.
const TABLE: &str = "cold";
const RESTORED: &str = "restored";
const RUN: &str = "run";
/// Time allowed for a healthy cluster to complete a backup or propagate a catalog change.
const DONE_WITHIN_MS: u64 = 60_000;

/// A simulated client that takes backups continuously.
pub struct Backup {
    dice: Dice,
    asked: Option<(RequestId, PageAsk, u64)>,
    place: Place,
    taken: BTreeMap<ItemKey, SiblingSet>,
    /// The most recent complete backup.
    whole: Option<BTreeMap<ItemKey, SiblingSet>>,
}

impl Backup {
    /// Creates a backup client whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        Backup {
            dice: Dice::from_seed(seed ^ 0x6261_636b_7570_7321),
            asked: None,
            place: Place::default(),
            taken: BTreeMap::new(),
            whole: None,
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
                    on_page(world, plan, items, &ask, &page, asked_ms);
                    for item in page.items {
                        if let Response::Siblings { set, .. } = item.response {
                            self.taken.insert(item.key, set);
                        }
                    }
                    if page.next.is_none() {
                        self.whole = Some(std::mem::take(&mut self.taken));
                    }
                    self.place = page.next.unwrap_or_default();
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
        let ask = PageAsk {
            table,
            place: self.place.clone(),
            last: Partition(u32::MAX),
            range: KeyRange::of_table(table),
            buckets: None,
            reverse: false,
            limit: 1 + below(6) as u32,
            raw: true,
            brief: false,
            deleted: false,
            r: 2,
            strict: true,
            background: true,
            timeout_ms: 1_000,
        };
        let id = world.list(node, ask.clone());
        self.asked = Some((id, ask, world.now_ms));
    }

    /// Restores the latest backup into a new table of the healed cluster and checks that they are
    /// equal.
    pub fn check(
        mut self,
        world: &mut World,
        plan: &SimulationPlan,
        items: &[History],
    ) -> Result<(), Violation> {
        let until_ms = world.now_ms + DONE_WITHIN_MS;
        while self.whole.is_none() && world.now_ms < until_ms {
            self.step(world, plan, items);
            world.run(world.settings.tick_ms);
        }
        let violation = |world: &World, item: Option<&ItemKey>, what: String| Violation {
            invariant: 1,
            item: item.cloned(),
            at_ms: world.now_ms,
            what,
        };
        let Some(whole) = self.whole else {
            return Err(violation(world, None, "no backup comes to its end".to_owned()));
        };
        if !make_table(world) {
            return Err(violation(world, None, "no table can be made".to_owned()));
        }
        // Send every item twice, through different nodes, as a retrying client would.
        for turn in 0..2 {
            for (key, set) in &whole {
                let set = restored(set, RUN);
                let told = ask(world, turn, key, |request| ItemRequest {
                    ask: Ask::Restore { set },
                    ..request
                });
                if !matches!(told, Some(Response::Written { .. })) {
                    let what = format!("an item is not restored: {told:?}");
                    return Err(violation(world, Some(key), what));
                }
            }
        }
        for history in items.iter().filter(|history| history.table.name == TABLE) {
            let key = &history.item;
            let told = ask(world, 0, key, |request| ItemRequest { r: 3, ..request });
            let is_same = match (&told, whole.get(key)) {
                (Some(Response::Siblings { set, .. }), Some(kept)) => *set == restored(kept, RUN),
                (Some(Response::Absent { context: None }), None) => true,
                _ => false,
            };
            if !is_same {
                let name = history.name();
                let what =
                    format!("{name} was restored as {told:?}, and kept as {:?}", whole.get(key));
                return Err(violation(world, Some(key), what));
            }
        }
        Ok(())
    }
}

/// Creates the target table of the restore. Returns false if it does not reach all running nodes in
/// time.
fn make_table(world: &mut World) -> bool {
    let change = CatalogChange::SetTable {
        name: RESTORED.into(),
        definition: TableDefinition { restoring: Some(RUN.into()), ..TableDefinition::default() },
        seen: None,
    };
    let node = world.members()[0];
    world.publish(node, change, 10_000);
    world.run_until(DONE_WITHIN_MS, |world| {
        let mut machines = world.nodes.iter().filter_map(|sim| sim.machine.as_ref());
        machines.all(|machine| machine.tables().contains_key(RESTORED))
    })
}

/// Sends a request for `key` to the restored table and waits. Returns `None` on timeout.
fn ask(
    world: &mut World,
    choice: usize,
    key: &ItemKey,
    request: impl FnOnce(ItemRequest) -> ItemRequest,
) -> Option<Response> {
    let members = world.members();
    let (_, partition_key, _) = key.parts();
    let node = members[choice % members.len()];
    let id = world.ask(node, RESTORED, &partition_key, request);
    world.run_until(DONE_WITHIN_MS, |world| world.responses.contains_key(&id));
    world.responses.remove(&id)
}

#[cfg(test)]
mod tests {
    use super::super::explore::play;
    use super::super::plan::Tempo;
    use super::*;

    /// Enough seeds to cover every fault kind within a few seconds.
    const SEEDS: u64 = 24;

    #[test]
    #[ignore = "full tier"]
    fn the_ledger_holds_across_backup_and_restore() {
        for seed in 0..SEEDS {
            let mut plan = SimulationPlan::of_seed(seed, Tempo::Hectic);
            plan.backs_up = true;
            // Version 0.1 nodes do not support scans, and other tests cover expiry during a backup.
            plan.settings.mixes_releases = false;
            plan.expires = false;
            // With late retries, the history cannot determine which attempt a backup should
            // contain.
            plan.sends_late = false;
            assert_eq!(play(seed, plan).violation, None, "seed {seed}, {}", plan.faults);
        }
    }
}
