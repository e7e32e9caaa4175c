//! Backs up a simulated cluster during writes and faults, then restores the backup.
//!
//! Invariants: every backup page meets the scan guarantees, so it contains all previously
//! acknowledged writes and no deleted items. A table restored from the backup equals it, even if
//! every item is sent twice.

use std::collections::BTreeMap;

use kinfold_base::clock::SeededRng;
use kinfold_causality::id::ItemKey;
use kinfold_causality::restore::rewrite_for_restore;
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{CatalogChange, TableDefinition};
use kinfold_protocol::effect::{RequestId, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use crate::history::ItemHistory;
use crate::plan::SimulationPlan;
use crate::random::Choose;
use crate::scans::{check_page, page_request};
use crate::{Simulation, Violation};

/// The table to back up, chosen because it has the most keys.
const TABLE: &str = "cold";
const RESTORED_TABLE: &str = "restored";
const RESTORE_RUN_ID: &str = "run";
/// Time allowed for a healthy cluster to complete a backup or propagate a catalog change.
const STEP_TIMEOUT_MS: u64 = 60_000;

/// A simulated client that takes backups continuously.
pub struct BackupClient {
    rng: SeededRng,
    pending_request: Option<(RequestId, ScanPageRequest, u64)>,
    cursor: ScanPosition,
    partial_backup: BTreeMap<ItemKey, SiblingSet>,
    /// The most recent complete backup.
    completed_backup: Option<BTreeMap<ItemKey, SiblingSet>>,
}

impl BackupClient {
    /// Creates a backup client whose random choices derive from `seed`.
    pub fn new(seed: u64) -> Self {
        BackupClient {
            rng: SeededRng::from_seed(seed ^ 0x6261_636b_7570_7321),
            pending_request: None,
            cursor: ScanPosition::default(),
            partial_backup: BTreeMap::new(),
            completed_backup: None,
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
                    check_page(sim, plan, items, &scan, &page, sent_at_ms);
                    for item in page.items {
                        if let Response::Siblings { set, .. } = item.response {
                            self.partial_backup.insert(item.key, set);
                        }
                    }
                    if page.next_position.is_none() {
                        self.completed_backup = Some(std::mem::take(&mut self.partial_backup));
                    }
                    self.cursor = page.next_position.unwrap_or_default();
                }
                // Retry the page on a random node.
                Some(Err(_)) | None => {}
            }
        }
        let node = self.rng.index(sim.len());
        let Some(table) = sim.table_id(TABLE).filter(|_| sim.is_up(node)) else {
            return;
        };
        let mut scan = page_request(table, self.cursor.clone(), 1 + self.rng.below(6) as u32);
        scan.low_priority = true;
        let id = sim.request_page(node, scan.clone());
        self.pending_request = Some((id, scan, sim.now_ms));
    }

    /// Restores the latest backup into a new table of the healed cluster, and checks that the table
    /// equals the backup.
    pub fn check_restore(
        mut self,
        sim: &mut Simulation,
        plan: &SimulationPlan,
        items: &[ItemHistory],
    ) -> Result<(), Violation> {
        let deadline_ms = sim.now_ms + STEP_TIMEOUT_MS;
        while self.completed_backup.is_none() && sim.now_ms < deadline_ms {
            self.step(sim, plan, items);
            sim.run(sim.settings.tick_ms);
        }
        let Some(completed_backup) = self.completed_backup else {
            return Err(sim.new_violation(1, None, "no backup completed".to_owned()));
        };
        if !create_restore_table(sim) {
            return Err(sim.new_violation(
                1,
                None,
                "failed to create the table for the restore".to_owned(),
            ));
        }
        // Send every item twice, through different nodes, as a retrying client would.
        for attempt in 0..2 {
            for (key, set) in &completed_backup {
                let set = rewrite_for_restore(set, RESTORE_RUN_ID);
                let response = request_restored_item(sim, attempt, key, |request| ItemRequest {
                    operation: ItemOperation::Restore { set },
                    ..request
                });
                if !matches!(response, Some(Response::Written { .. })) {
                    let message = format!("an item is not restored: {response:?}");
                    return Err(sim.new_violation(1, Some(key), message));
                }
            }
        }
        for history in items.iter().filter(|history| history.table.name == TABLE) {
            let key = &history.item_key;
            let response =
                request_restored_item(sim, 0, key, |request| ItemRequest { r: 3, ..request });
            let matches_backup = match (&response, completed_backup.get(key)) {
                (Some(Response::Siblings { set, .. }), Some(backed_up_siblings)) => {
                    *set == rewrite_for_restore(backed_up_siblings, RESTORE_RUN_ID)
                }
                (Some(Response::Absent { context: None }), None) => true,
                _ => false,
            };
            if !matches_backup {
                let name = history.name();
                let message = format!(
                    "{name} was restored as {response:?}, but backed up as {:?}",
                    completed_backup.get(key)
                );
                return Err(sim.new_violation(1, Some(key), message));
            }
        }
        Ok(())
    }
}

/// Creates the target table of the restore. Returns false if the table definition does not reach
/// all running nodes in time.
fn create_restore_table(sim: &mut Simulation) -> bool {
    let change = CatalogChange::SetTable {
        name: RESTORED_TABLE.into(),
        definition: TableDefinition {
            restoring: Some(RESTORE_RUN_ID.into()),
            ..TableDefinition::default()
        },
        base: None,
        file_edit: None,
    };
    let node = sim.members()[0];
    sim.publish(node, change, 10_000);
    sim.run_until(STEP_TIMEOUT_MS, |sim| {
        let mut machines = sim.nodes.iter().filter_map(|sim_node| sim_node.machine.as_ref());
        machines.all(|machine| machine.tables().contains_key(RESTORED_TABLE))
    })
}

/// Sends a request for `key` to the restored table and waits. Returns `None` on timeout.
fn request_restored_item(
    sim: &mut Simulation,
    member_index: usize,
    key: &ItemKey,
    customize_request: impl FnOnce(ItemRequest) -> ItemRequest,
) -> Option<Response> {
    let members = sim.members();
    let (_, partition_key, _) = key.parts();
    let node = members[member_index % members.len()];
    let id = sim.send_request(node, RESTORED_TABLE, &partition_key, customize_request);
    sim.run_until(STEP_TIMEOUT_MS, |sim| sim.responses.contains_key(&id));
    sim.responses.remove(&id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::explore::run_seed;
    use crate::plan::Tempo;

    /// Number of random seeds to test: enough to cover every fault kind in a few seconds.
    const SEED_COUNT: u64 = 24;

    #[test]
    #[ignore = "full tier"]
    fn backup_and_restore_preserve_acknowledged_writes() {
        for seed in 0..SEED_COUNT {
            let mut plan = SimulationPlan::from_seed(seed, Tempo::Hectic);
            plan.runs_backups = true;
            // Disable mixed versions and TTLs: version 0.1 nodes do not support scans, and other
            // tests cover expiry during a backup.
            plan.uses_ttl = false;
            // Disable delayed client retries: the checker could not tell which attempt of a write a
            // backup should contain.
            plan.late_retries = false;
            assert_eq!(run_seed(seed, plan).violation, None, "seed {seed}, {}", plan.faults);
        }
    }
}
