//! Zeroes a page on every replica of a strict table, which few random seeds do.

use kinfold_simulation::SimSettings;

use super::operator::{STRICT_TABLE, strict_table};
use super::plan::Plan;
use super::{Outcome, Run};
use crate::MAX_SEARCH_SEEDS;
use crate::host::Hosts;

/// Enough items for several pages.
const ITEMS: u64 = 30;

#[test]
fn salvaged_raft_replicas_are_merged() {
    // A merge needs damage that no WAL covers, to rows that are not in the key index yet.
    for (first_seed, node_count) in [(2, 2), (3, 3)] {
        let is_reached = (first_seed..).take(MAX_SEARCH_SEEDS).any(|seed| {
            println!("seed {seed}, {node_count} nodes");
            let settings = SimSettings { node_count, ..Plan::from_seed(seed).settings };
            let mut run = Run::new(seed, settings, &Hosts::default());
            assert_eq!(damage_and_repair(&mut run), Ok(()));
            run.reported_losses().iter().any(|loss| !loss.tables.is_empty())
        });
        assert!(is_reached, "no seed reports the loss of unknown items");
    }
}

/// Damages every replica, and checks that each item is then intact or reported as lost.
fn damage_and_repair(run: &mut Run) -> Outcome {
    run.operate(|run| run.set_table(STRICT_TABLE, strict_table()))?;
    run.write_items(&[STRICT_TABLE.into()], ITEMS, None);
    run.sim.run(1_000);
    for node in 0..run.sim.len() {
        let index = run.random.below(ITEMS) as usize;
        run.damage_copy(node, index, false);
        run.damage_copy(node, ITEMS as usize - 1, true);
    }
    run.end_faults()?;
    run.wait_for_repairs()
}
