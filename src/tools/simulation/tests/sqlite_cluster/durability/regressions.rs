//! Scripted versions of the failures that random seeds have found, which outlast changes to the seeds.

use kinfold_protocol::storage_reports::StorageReportRequest;
use kinfold_simulation::SimSettings;

use super::operator::{STRICT_TABLE, strict_table};
use super::plan::Plan;
use super::{Outcome, Run};
use crate::host::Hosts;

const TABLE: &str = "eventual";
const ITEMS: u64 = 8;

/// Returns a cluster with items in a strict table, and an empty eventual table with `n = 1`.
fn cluster(node_count: usize) -> Outcome<Run> {
    let settings = SimSettings { node_count, ..Plan::from_seed(0).settings };
    let mut run = Run::new(0, settings, &Hosts::default());
    run.operate(|run| {
        run.set_table(STRICT_TABLE, strict_table()).and_then(|()| run.set_n(TABLE, 1))
    })?;
    run.write_items(&[STRICT_TABLE.into()], ITEMS, None);
    Ok(run)
}

#[test]
fn restart_during_a_change_of_n_keeps_the_raft_groups() -> Outcome {
    let mut run = cluster(1)?;
    for (n, delay_ms) in [2, 1].into_iter().cycle().zip((0..400).step_by(50)) {
        run.set_n(TABLE, n)?;
        run.sim.run(delay_ms);
        run.sim.crash(0);
        run.operate(Run::check_items)?;
    }
    Ok(())
}

#[test]
fn join_finishes_if_its_snapshot_is_the_first_to_read_a_lost_row() -> Outcome {
    let mut run = cluster(1)?;
    run.sim.run(1_000);
    (0..ITEMS as usize).for_each(|index| run.damage_copy(0, index, false));
    run.operate(Run::join)?;
    run.wait_for_repairs()
}

#[test]
fn loss_is_not_forgotten_when_its_node_leaves() -> Outcome {
    let mut run = cluster(2)?;
    run.write_items(&[TABLE.into()], ITEMS, None);
    (ITEMS as usize..run.items.len()).for_each(|index| run.damage_copy(1, index, false));
    assert!(run.items.iter().any(|item| item.may_be_lost));
    run.operate(|run| run.decommission(1))?;
    run.wait_for_repairs()
}

#[test]
fn loss_of_unreplicated_writes_is_reported_although_the_peer_is_intact() -> Outcome {
    let mut run = cluster(2)?;
    run.operate(|run| run.set_n(TABLE, 2))?;
    run.sim.crash(1);
    run.write_items(&[TABLE.into()], 4 * ITEMS, None);
    (ITEMS as usize..run.items.len()).for_each(|index| run.damage_copy(0, index, true));
    assert!(run.items.iter().any(|item| item.may_be_lost));
    run.operate(Run::wait_for_repairs)?;

    // The key index names most of the lost rows, but not the latest ones.
    let request = StorageReportRequest { acknowledge: false };
    let report = run.sim.update_machine(0, |machine, now| machine.storage_report(now, &request));
    let table = run.items[ITEMS as usize].key.table();
    assert_eq!(report.map(|report| report.loss.tables), Some([table].into()));
    Ok(())
}

#[test]
fn node_leaves_although_a_quorum_needs_its_full_disk() -> Outcome {
    let mut run = cluster(2)?;
    run.fill_disk(1)?;
    // The pending writes then outlast their leaders.
    run.sim.crash(0);
    run.start(0);
    run.wait_for(|run| run.sim.instability_reason())?;
    run.decommission(1)?;
    run.wait_for_repairs()
}

/// In the first seed, both replicas of an item lose its key. In the second, a single node loses keys
/// after an earlier loss.
#[test]
fn loss_of_unknown_keys_is_reported() {
    for seed in [184, 1_045] {
        crate::SEEDS.assert_passes(seed);
    }
}
