//! Rebuilds and handoffs in storage order, with concurrent writes and crashes of either side. Limits are
//! lowered, so that a hundred items are worth a pass over a file.

use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_cluster::catalog::TableDefinition;
use kinfold_protocol::machine::RepairSettings;
use kinfold_simulated_host::Seeds;
use kinfold_simulation::SimSettings;

use super::plan::Plan;
use super::{Outcome, Run};
use crate::host::Hosts;

const SEEDS: Seeds<u64> = Seeds {
    run: run_seed,
    command: "cargo test --test sqlite_cluster -- --ignored --nocapture transfer_seeds",
};
const TABLE: &str = "items";
const ITEMS: u64 = 100;
/// At this rate, a rebuild takes a few seconds.
const BYTES_PER_SECOND: u64 = 15_000;
const INTERRUPTIONS: usize = 3;

impl Run {
    /// Runs until the nodes have read a few more pages in storage order, or have stopped doing so.
    fn run_into_pass(&mut self) {
        let page_count = self.hosts.file_page_count() + 1 + self.random.below(12);
        self.sim.run_until(5_000, |_| self.hosts.file_page_count() >= page_count);
    }

    fn interrupt_passes(&mut self) {
        for _ in 0..INTERRUPTIONS {
            self.run_into_pass();
            let node = self.random.choose(&self.sim.members());
            self.sim.terminate(node, self.random.one_in(2));
            self.write_items(&[TABLE.into()], 4, None);
            self.sim.run(self.random.choose(&[0, 500, 4_000]));
            self.start(node);
        }
    }

    fn replace_disk(&mut self, node: usize) {
        self.sim.lose_disk(node);
        self.start(node);
    }

    fn rebuild_and_resize(&mut self) -> Outcome {
        self.operate(|run| run.set_table(TABLE, TableDefinition::default()))?;
        self.write_items(&[TABLE.into()], ITEMS, None);
        self.wait_for(|run| run.sim.divergence_reason())?;

        self.replace_disk(2);
        if self.random.one_in(2) {
            // If this is the source, its rebuild gives the row ids to other items.
            self.run_into_pass();
            self.replace_disk(self.random.choose(&[0, 1]));
            self.has_lost_write_quorum = true;
        }
        self.interrupt_passes();
        self.operate(|run| {
            if run.random.one_in(2) {
                run.sim.join_node();
            } else {
                run.sim.leave(run.random.choose(&[0, 1, 2]));
            }
            run.interrupt_passes();
            run.end_faults()
        })?;
        self.wait_for_repairs()
    }
}

/// Returns the number of pages that were read in storage order.
fn run_seed(seed: u64) -> u64 {
    let settings = Plan::from_seed(seed).settings;
    let repair = RepairSettings { transfer_bytes_per_second: BYTES_PER_SECOND, ..settings.repair };
    with_limits(Limits::PRODUCTION.with(Limit::TransferRows, 4), || {
        let settings =
            SimSettings { node_count: 3, partitions: 2 * settings.partitions, repair, ..settings };
        let mut run = Run::new(seed, settings, &Hosts::default());
        assert_eq!((run.rebuild_and_resize(), run.sim.violation), (Ok(()), None), "seed {seed}");
        run.hosts.file_page_count()
    })
}

#[test]
fn interrupted_passes_lose_no_item() {
    for seed in 0..4 {
        assert!(run_seed(seed) >= ITEMS / 4, "seed {seed} used the key order");
    }
}

#[test]
#[ignore = "manual: the stage sqlite-seeds runs it"]
fn transfer_seeds() {
    SEEDS.run_from_env();
}
