//! Scripted versions of the failures that random seeds have found, which outlast changes to the seeds.

use kinfold_causality::planted_bugs::assert_detects;
use kinfold_cluster::catalog::{QuorumSize, TableDefinition};
use kinfold_protocol::storage_reports::StorageReportRequest;
use kinfold_simulation::SimSettings;
use kinfold_strict::planted_bugs::PlantedBug;

use super::clients::Item;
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
fn loss_is_not_forgotten_when_its_node_crashes_before_it_is_recorded() {
    let lose_item = |table: &str| -> Outcome {
        let mut run = cluster(1)?;
        run.write_items(&[table.into()], 1, None);
        run.sim.run(1_000);
        run.damage_copy(0, ITEMS as usize, false);
        run.hosts.get(0).rejects_loss_record.set(true);
        run.end_faults()?;
        let item = run.items[ITEMS as usize].clone();
        run.send_get(&item);
        run.sim.run(5_000);
        assert_eq!(run.reported_losses()[0].items, [item.key], "the loss is in memory");

        run.sim.crash(0);
        run.hosts.get(0).rejects_loss_record.set(false);
        run.operate(Run::check_items)
    };
    assert_eq!(lose_item(TABLE), Ok(()));
    assert_detects(PlantedBug::LossRecordNotAwaited, "is not reported", || {
        assert_eq!(lose_item(STRICT_TABLE), Ok(()));
    });
}

#[test]
fn loss_is_not_forgotten_when_its_node_leaves() -> Outcome {
    let mut run = cluster(2)?;
    run.write_items(&[TABLE.into()], ITEMS, None);
    (ITEMS as usize..run.items.len()).for_each(|index| run.damage_copy(1, index, false));
    assert!(run.items.iter().any(|item| item.may_be_lost));
    run.operate(|run| run.decommission(1))?;
    assert!(run.sim.is_removed(1), "the node has not left");
    let losses = &run.sim.acknowledged_losses;
    for item in run.items.iter().filter(|item| item.may_be_lost) {
        let is_listed = losses.iter().any(|loss| loss.items.contains(&item.key));
        assert!(is_listed, "the node left before the operator saw the loss of {item}");
    }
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
    assert!(run.sim.is_removed(1), "the node has not left");
    run.wait_for_repairs()
}

/// Writes items to the eventual table, and destroys their rows and the last one's key on `nodes`.
/// Asserts that the status then names the table, because it cannot name that key.
fn lose_unknown_keys(run: &mut Run, nodes: &[usize]) -> Outcome {
    let first_item = run.items.len();
    run.write_items(&[TABLE.into()], 4 * ITEMS, None);
    for &node in nodes {
        (first_item..run.items.len()).for_each(|index| run.damage_copy(node, index, true));
        run.destroy_key(node, run.items.len() - 1);
    }
    run.operate(Run::wait_for_repairs)?;

    let losses = run.reported_losses();
    let is_listed = |item: &&Item| losses.iter().any(|loss| loss.items.contains(&item.key));
    let mut lost_items = run.items[first_item..].iter().filter(|item| item.may_be_lost);
    let unlisted_item = lost_items.find(|item| !is_listed(item)).expect("a key is destroyed");
    assert!(
        losses.iter().any(|loss| loss.tables.contains(&unlisted_item.key.table())),
        "{losses:?}"
    );
    Ok(())
}

#[test]
fn keys_that_both_replicas_have_lost_are_reported() -> Outcome {
    let mut run = cluster(2)?;
    // With `w = 1`, one node's loss alone would be reported.
    let table = TableDefinition { n: 2, w: QuorumSize::Count(2), ..TableDefinition::default() };
    run.operate(|run| run.set_table(TABLE, table))?;
    lose_unknown_keys(&mut run, &[0, 1])
}

#[test]
fn keys_that_a_single_node_loses_after_an_earlier_loss_are_reported() -> Outcome {
    let mut run = cluster(1)?;
    run.write_items(&[TABLE.into()], 1, None);
    run.damage_copy(0, ITEMS as usize, false);
    run.operate(Run::wait_for_repairs)?;
    let first_loss = run.reported_losses().remove(0);
    assert!(
        first_loss.items.contains(&run.items[ITEMS as usize].key) && first_loss.tables.is_empty()
    );

    lose_unknown_keys(&mut run, &[0])?;
    assert!(run.reported_losses()[0].items.contains(&first_loss.items[0]));
    Ok(())
}
