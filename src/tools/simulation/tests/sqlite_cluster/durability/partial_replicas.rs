//! Zeroes a page on every replica of a strict table, which few random seeds do.

use kinfold_simulation::SimSettings;

use super::operator::{STRICT_TABLE, strict_table};
use super::plan::Plan;
use super::{Outcome, Run};
use crate::host::Hosts;

/// Enough items for several pages.
const ITEMS: u64 = 30;

#[test]
fn salvaged_raft_replicas_are_merged() -> Outcome {
    // With these seeds, the last rows are not in the key index yet.
    for seed in [2, 3] {
        let node_count = 2 + seed as usize % 2;
        let settings = SimSettings { node_count, ..Plan::from_seed(seed).settings };
        let mut run = Run::new(seed, settings, &Hosts::default());
        run.operate(|run| run.set_table(STRICT_TABLE, strict_table()))?;
        run.write_items(&[STRICT_TABLE.into()], ITEMS, None);
        run.sim.run(1_000);
        for node in 0..node_count {
            let index = run.random.below(ITEMS) as usize;
            run.damage_copy(node, index, false);
            run.damage_copy(node, ITEMS as usize - 1, true);
        }
        run.end_faults()?;
        run.wait_for_repairs()?;
        assert!(run.reported_losses().iter().any(|loss| !loss.tables.is_empty()), "seed {seed}");
    }
    Ok(())
}
