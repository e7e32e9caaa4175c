//! Rows that are too large to send: other rows pass them, and a client can resolve them.

use std::ops::Range;

use kinfold_causality::context::ContextLimits;
use kinfold_causality::limits::{Limit, Limits, with_limits};
use kinfold_protocol::effect::StoreRequest;
use kinfold_protocol::hint::HINT_BATCH_SIZE;
use kinfold_protocol::machine::RepairSettings;
use kinfold_protocol::message::{ItemRequest, Response};
use kinfold_protocol::replica::large_rows::MAX_OVERSIZED_ITEMS;

use crate::client_requests::put_text;
use crate::disk::execute_sync;
use crate::tests::disk_errors::report;
use crate::tests::maintenance_costs::{row_count, single_version};
use crate::tests::repair::key;
use crate::{FAST_REPAIR, NO_REPAIR, RAW_TABLE, SimSettings, Simulation};

const TIMEOUT_MS: u64 = 120_000;
/// The lowered limit, which a value of this size exceeds together with its metadata.
const ROW_BYTES: usize = 2_000;
/// Enough rows that a rebuild pulls them in key order.
const ITEMS: usize = 100;

/// Runs `test` on four nodes with one partition, and passes it their indexes in preference order.
fn with_cluster(repair: RepairSettings, test: impl FnOnce(&mut Simulation, [usize; 4])) {
    let limits = Limits::PRODUCTION.with(Limit::RowBytes, ROW_BYTES);
    with_limits(limits.with(Limit::TransferBytes, ROW_BYTES), || {
        let settings = SimSettings { partitions: 1, repair, ..SimSettings::fault_free(4) };
        let mut sim = Simulation::new(0, settings);
        assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
        let preference_list = sim.preference_list(RAW_TABLE, &key(0));
        let mut nodes = [0, 1, 2, 3];
        nodes.sort_by_key(|node| {
            preference_list.iter().position(|id| *id == sim.node_id(*node)).unwrap_or(usize::MAX)
        });
        test(&mut sim, nodes);
    });
}

/// Stores all items on a node, of which those in `oversized` exceed the limit.
fn store_items(
    sim: &mut Simulation,
    node: usize,
    oversized: Range<usize>,
    hint_for: Option<usize>,
) {
    for index in 0..ITEMS {
        let (partition, key) = sim.locate_item(RAW_TABLE, &key(index)).expect("a ring");
        let value = vec![0; if oversized.contains(&index) { ROW_BYTES } else { 1 }];
        let hints = hint_for.iter().map(|target| sim.node_id(*target)).collect();
        let request = StoreRequest::sync(
            partition,
            key,
            single_version(value.into(), None),
            ContextLimits::new(20),
            hints,
        );
        execute_sync(sim.nodes[node].disk.memory(), request).expect("the row is stored");
    }
    sim.crash(node);
    sim.start(node);
}

fn request(
    sim: &mut Simulation,
    node: usize,
    customize: impl FnOnce(ItemRequest) -> ItemRequest,
) -> Response {
    let id = sim.send_request(node, RAW_TABLE, &key(0), customize);
    assert!(sim.run_until(TIMEOUT_MS, |sim| sim.responses.contains_key(&id)));
    sim.responses.remove(&id).expect("a response")
}

/// Follows the advice of the cluster status for the first item.
fn resolve(sim: &mut Simulation, node: usize) {
    let response = request(sim, node, |request| ItemRequest { r: 3, ..request });
    let Response::Siblings { set, .. } = response else { panic!("{response:?}") };
    let operation = put_text(set.context().clone(), "resolved".into());
    let response = request(sim, node, |request| ItemRequest { operation, w: 3, ..request });
    assert!(matches!(response, Response::Written { .. }), "{response:?}");
}

#[test]
fn anti_entropy_and_rebuild_skip_and_report_an_oversized_row() {
    // The node with the smaller id starts a session, so the row is both pushed and pulled.
    for rank in 0..3 {
        with_cluster(FAST_REPAIR, |sim, nodes| {
            let (holder, other) = (nodes[rank], nodes[(rank + 1) % 3]);
            store_items(sim, holder, 0..1, None);
            sim.run(15_000);
            assert_eq!(row_count(sim, other), ITEMS - 1);

            sim.lose_disk(other);
            sim.start(other);
            sim.run(15_000);
            assert_eq!((sim.instability_reason(), row_count(sim, other)), (None, ITEMS - 1));
            let (_, item) = sim.locate_item(RAW_TABLE, &key(0)).expect("a ring");
            assert_eq!(report(sim, holder, false).oversized_items, [item]);
            let response = request(sim, other, |request| ItemRequest { r: 3, ..request });
            assert!(matches!(response, Response::Rejected(_)), "{response:?}");

            resolve(sim, holder);
            sim.run(5_000);
            assert_eq!(sim.divergence_reason(), None);
            assert_eq!(report(sim, holder, false).oversized_items, []);
        });
    }
}

#[test]
fn oversized_rows_block_no_hints_and_their_report_is_bounded() {
    with_cluster(NO_REPAIR, |sim, [primary, _, _, fallback]| {
        store_items(sim, fallback, 0..HINT_BATCH_SIZE, Some(primary));
        sim.run(15_000);
        assert_eq!(sim.pending_hints(), 0);
        assert_eq!(row_count(sim, primary), ITEMS - HINT_BATCH_SIZE);
        assert_eq!(row_count(sim, fallback), HINT_BATCH_SIZE);
        assert_eq!(report(sim, fallback, false).oversized_items.len(), MAX_OVERSIZED_ITEMS);
    });
}

#[test]
fn handoff_keeps_an_oversized_row_until_it_is_resolved() {
    with_cluster(NO_REPAIR, |sim, nodes @ [primary, _, _, former_primary]| {
        store_items(sim, primary, 0..1, None);
        store_items(sim, former_primary, 0..1, None);
        sim.run(15_000);
        assert_eq!(nodes.map(|node| row_count(sim, node)), [ITEMS, ITEMS - 1, ITEMS - 1, 1]);

        resolve(sim, primary);
        assert!(sim.run_until(TIMEOUT_MS, |sim| row_count(sim, former_primary) == 0));
        assert_eq!(report(sim, former_primary, false).oversized_items, []);
    });
}
