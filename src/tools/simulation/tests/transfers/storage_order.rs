//! Transfers in storage order. Pages are small, so that a few thousand items are worth a pass.

use super::*;

fn with_small_pages(run: impl FnOnce()) {
    with_limits(Limits::PRODUCTION.with(Limit::TransferRows, 50), run);
}

fn rows_scanned(sim: &Simulation) -> usize {
    sim.nodes.iter().map(|node| node.disk.sequential_rows_read).sum()
}

fn source(sim: &Simulation) -> usize {
    (0..2).max_by_key(|node| sim.nodes[*node].disk.sequential_rows_read).expect("two peers")
}

/// Checks that n2 has every item at the moment when the cluster is stable again.
fn finish_rebuild(sim: &mut Simulation) {
    assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
    assert_eq!((row_count(sim, 2), &sim.violation), (ITEMS, &None), "the rebuild is incomplete");
}

#[test]
fn rebuild_reads_each_file_once_and_keeps_to_the_rate() {
    with_small_pages(|| {
        for (seed, partitions) in [(0, 1), (1, 32)] {
            let mut sim = rebuilding_cluster(seed, partitions, ITEMS / 4);
            let total = rebuild_status(&sim).and_then(|status| status.progress).map(|it| it.total);
            assert!(matches!(total, Some(19_000_000..22_000_000)), "{total:?}");
            let elapsed_ms = run_until_row_count(&mut sim, 2, |count| count == ITEMS);
            assert!((14_000..20_000).contains(&elapsed_ms), "{partitions}: {elapsed_ms} ms");
            finish_rebuild(&mut sim);
            assert_eq!((rows_scanned(&sim), rows_read(&sim)), (ITEMS, 0), "{partitions}");
        }
    });
}

#[test]
fn pass_resumes_after_a_restart_of_either_side() {
    assert_detects(PlantedBug::PullStartsOver, "rows are read twice", || {
        with_small_pages(|| {
            let mut sim = rebuilding_cluster(1, 1, ITEMS / 3);
            for node in [source(&sim), 2] {
                sim.crash(node);
                sim.start(node);
                sim.run(5_000);
            }
            finish_rebuild(&mut sim);
            assert!(
                (ITEMS..ITEMS * 11 / 10).contains(&rows_scanned(&sim)),
                "rows are read twice: {}",
                rows_scanned(&sim)
            );
        });
    });
}

#[test]
fn another_source_takes_over_from_one_that_is_down_or_wiped() {
    with_small_pages(|| {
        for (percent, is_wiped) in [(50, false), (20, true), (70, true)] {
            let mut sim = rebuilding_cluster(0, 1, ITEMS * percent / 100);
            let source = source(&sim);
            if is_wiped {
                // Its own rebuild assigns the same row ids again.
                sim.lose_disk(source);
            } else {
                sim.crash(source);
                run_until_row_count(&mut sim, 2, |count| count == ITEMS);
            }
            sim.start(source);
            finish_rebuild(&mut sim);
        }
    });
}

#[test]
fn final_comparison_finds_the_row_that_a_pass_has_skipped() {
    assert_detects(PlantedBug::RebuildTrustsFilePull, "the rebuild is incomplete", || {
        with_small_pages(|| {
            let mut sim = rebuilding_cluster(2, 1, ITEMS / 2);
            sim.set_repair_settings(NO_REPAIR);
            let (partition, item) = sim.locate_item(RAW_TABLE, &key(ITEMS - 1)).expect("a ring");
            assert!(sim.nodes[source(&sim)].disk.memory().corrupt_row(partition, &item));
            finish_rebuild(&mut sim);
        });
    });
}

#[test]
fn pass_continues_at_its_cursor_after_a_failed_write() {
    with_small_pages(|| {
        let mut sim = rebuilding_cluster(0, 1, ITEMS / 2);
        sim.nodes[2].disk.has_only_reserve = true;
        sim.run(1_000);
        sim.nodes[2].disk.has_only_reserve = false;
        finish_rebuild(&mut sim);
        assert!((ITEMS + 1..ITEMS * 11 / 10).contains(&rows_scanned(&sim)));
        assert_eq!(rows_read(&sim), 0, "the pass has left no gap");
    });
}

#[test]
fn small_part_of_a_file_is_pulled_in_key_order() {
    with_small_pages(|| {
        let mut sim = filled_cluster(0, 32, FAST_REPAIR);
        // This node starts the comparisons, so it pulls.
        let node = (0..3).min_by_key(|node| sim.node_id(*node)).expect("three nodes");
        sim.crash(node);
        // Remove one of the eight partitions of each file.
        for (partition, key, row) in sim.nodes[node].disk.memory().rows() {
            let items = Vec::from_iter((partition.0 < 4).then(|| (key, row.set.hash())));
            let request = StoreRequest::DeleteRows { partition, items, hints: false };
            execute_sync(sim.nodes[node].disk.memory(), request).expect("the row is deleted");
        }
        sim.start(node);
        run_until_row_count(&mut sim, node, |count| count == ITEMS);
        assert_eq!(rows_scanned(&sim), 0);
    });
}

#[test]
fn leaving_node_deletes_in_storage_order_only_what_its_primaries_have() {
    assert_detects(
        PlantedBug::FilePassDeletesUnconfirmedRows,
        "the last intact copy is deleted",
        || {
            with_small_pages(|| {
                let mut sim = filled_cluster(0, 16, NO_REPAIR);
                assert!(sim.leave(2));
                assert!(
                    sim.run_until(TIMEOUT_MS, |sim| sim.nodes[2].disk.sequential_rows_read > 0)
                );
                let last_key = key(ITEMS - 1);
                let (partition, item) = sim.locate_item(RAW_TABLE, &last_key).expect("a ring");
                for primary in &mut sim.nodes[..2] {
                    primary.disk.memory().corrupt_row(partition, &item);
                    primary.disk.has_only_reserve = true;
                }
                run_until_row_count(&mut sim, 2, |count| count <= 1);
                sim.run(3_000);
                assert!(sim.has_row(2, RAW_TABLE, &last_key), "the last intact copy is deleted");
                assert_eq!(rows_scanned(&sim), ITEMS);
                assert!(sim.nodes[2].disk.bulk_rows_read < 50, "few rows are listed in key order");

                sim.nodes.iter_mut().for_each(|node| node.disk.has_only_reserve = false);
                run_until_row_count(&mut sim, 2, |count| count == 0);
                assert_eq!([0, 1].map(|node| row_count(&sim, node)), [ITEMS; 2]);
            });
        },
    );
}
