//! Backs up a simulated cluster while clients write and everything fails, and restores the backup.
//!
//! What must hold: each page of the backup fulfils the promises for lists, so that no earlier
//! acknowledged write is missing, and nothing deleted is in it; a table that is restored from it,
//! with every item sent twice, is equal to the backup.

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

/// The table that is backed up: it has the most keys.
const TABLE: &str = "cold";
/// The table into which the backup is restored.
const RESTORED: &str = "restored";
/// The name of the restore.
const RUN: &str = "run";
/// How long a healthy cluster may take for a change of tables, or for a backup.
const DONE_WITHIN_MS: u64 = 60_000;

/// A client that makes one backup after the other.
pub struct Backup {
    dice: Dice,
    asked: Option<(RequestId, PageAsk, u64)>,
    place: Place,
    taken: BTreeMap<ItemKey, SiblingSet>,
    /// The last complete backup.
    whole: Option<BTreeMap<ItemKey, SiblingSet>>,
}

impl Backup {
    /// The client for this seed.
    pub fn new(seed: u64) -> Self {
        Backup {
            dice: Dice::from_seed(seed ^ 0x6261_636b_7570_7321),
            asked: None,
            place: Place::default(),
            taken: BTreeMap::new(),
            whole: None,
        }
    }

    /// Takes the page that has arrived, and asks for the next.
    pub fn step(&mut self, world: &mut World, plan: &SimulationPlan, items: &[History]) {
        if let Some((id, ask, asked_ms)) = self.asked.take() {
            match world.pages.remove(&id) {
                // A node that ends sends no answers.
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
                // The client asks another node for the page again.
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

    /// Restores the last backup into a new table of a cluster that has come to rest, and compares
    /// the table with it.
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
        // A client that got no answer sends everything again, perhaps to another node.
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

/// Makes the table for the restore. Returns whether all live nodes know it.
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

/// Asks for the restored item that has this key in the old table, and waits.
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

    /// This many take some seconds, and have every kind of fault among them.
    const SEEDS: u64 = 24;

    #[test]
    #[ignore = "full tier"]
    fn the_ledger_holds_across_backup_and_restore() {
        for seed in 0..SEEDS {
            let mut plan = SimulationPlan::of_seed(seed, Tempo::Hectic);
            plan.backs_up = true;
            // Nodes of 0.1 know no pages, and other tests cover items that expire meanwhile.
            plan.settings.mixes_releases = false;
            plan.expires = false;
            // The ledger does not say which of two attempts a backup finds.
            plan.sends_late = false;
            assert_eq!(play(seed, plan).violation, None, "seed {seed}, {}", plan.faults);
        }
    }
}
