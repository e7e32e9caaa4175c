//! A node that cannot run a table's module rejects reads, and neither reports conflicts nor skips
//! items.

use std::rc::Rc;

use kinfold_causality::context::Context;
use kinfold_causality::id::Partition;
use kinfold_cluster::catalog::{Catalog, TableDefinition};
use kinfold_protocol::changes::{ChangeFeedPage, ChangeFeedRequest, ChangeFeedStart};
use kinfold_protocol::effect::{ModuleResponse, PageItem, ScanPage, ScanPageRequest, ScanPosition};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Rejection, Response};
use kinfold_reconcile::native::NativeModuleRunner;

use crate::client_requests::put_text;
use crate::module_runner::{ModuleBehavior, Scenario};
use crate::scans::page_request;
use crate::tables::{UNION_TABLE, propose_replicated_tables};
use crate::{SimSettings, Simulation};

/// A table whose reconciler is not in the catalog.
const ORPHAN_TABLE: &str = "orphan";
const TIMEOUT_MS: u64 = 120_000;
const GET: ItemOperation = ItemOperation::Get { raw: false };
const SCAN_START: ScanPosition = ScanPosition { partition: Partition(0), after: None };
const UNAVAILABLE: [ModuleBehavior; 2] = [ModuleBehavior::Missing, ModuleBehavior::Overloaded];

fn start_cluster(node_count: usize) -> Simulation {
    let define_tables = Rc::new(|catalog: &mut Catalog| {
        propose_replicated_tables(catalog);
        let reconciler = Some("unknown".into());
        catalog.propose_table(ORPHAN_TABLE, TableDefinition { reconciler, ..Default::default() });
    });
    let settings = SimSettings { partitions: 8, ..SimSettings::fault_free(node_count) };
    let mut sim = Simulation::with_scenario(1, settings, Scenario { define_tables, ledger: None });
    assert!(sim.run_until(TIMEOUT_MS, Simulation::is_stable));
    sim
}

fn send(sim: &mut Simulation, table: &str, key: u8, operation: ItemOperation) -> Response {
    let id = sim.send_request(0, table, &[key], |item| ItemRequest { operation, w: 3, ..item });
    assert!(sim.run_until(TIMEOUT_MS, |sim| sim.responses.contains_key(&id)));
    sim.responses.remove(&id).unwrap()
}

fn put(content_type: &str, return_item: bool) -> ItemOperation {
    let (value, content_type) = ("c\n".into(), content_type.into());
    ItemOperation::Put { client_context: Context::new(), value, content_type, return_item }
}

fn write_conflict(sim: &mut Simulation, table: &str, key: u8) {
    for value in ["a\n", "b\n"] {
        let response = send(sim, table, key, put_text(Context::new(), value.into()));
        assert!(matches!(response, Response::Written { .. }), "{response:?}");
    }
}

fn sibling_count(sim: &mut Simulation, table: &str, key: u8) -> usize {
    match send(sim, table, key, ItemOperation::Get { raw: true }) {
        Response::Siblings { set, .. } => set.len(),
        response => panic!("{response:?}"),
    }
}

fn scan(sim: &mut Simulation, table: &str, position: ScanPosition) -> Result<ScanPage, Rejection> {
    let request = page_request(sim.table_id(table).unwrap(), position, 100);
    let id = sim.request_page(0, ScanPageRequest { raw: false, ..request });
    assert!(sim.run_until(TIMEOUT_MS, |sim| sim.scan_responses.contains_key(&id)));
    sim.scan_responses.remove(&id).unwrap()
}

fn changes(sim: &mut Simulation, start: ChangeFeedStart) -> Result<ChangeFeedPage, Rejection> {
    let table = sim.table_id(UNION_TABLE).unwrap();
    let request = ChangeFeedRequest { table, start, limit: 100, wait_ms: 0, raw: false };
    let id = sim.request_changes(0, request);
    assert!(sim.run_until(TIMEOUT_MS, |sim| sim.change_feed_responses.contains_key(&id)));
    sim.change_feed_responses.remove(&id).unwrap()
}

#[track_caller]
fn assert_retryable(response: Response) {
    let is_retryable =
        matches!(response, Response::Rejected(Rejection::NotReady(_) | Rejection::Overloaded));
    assert!(is_retryable, "{response:?}");
}

/// Returns the sorted keys of these items, each of which must have the merged value.
fn merged_keys(items: &[PageItem]) -> Vec<u8> {
    for PageItem { response, .. } in items {
        assert!(
            matches!(response, Response::Value(item) if item.value == "a\nb\n"),
            "{response:?}"
        );
    }
    let mut keys: Vec<u8> = items.iter().map(|item| item.key.parts().1[0]).collect();
    keys.sort_unstable();
    keys
}

#[test]
fn reads_are_rejected_until_the_module_runs() {
    let sim = &mut start_cluster(3);
    let start = ChangeFeedStart::After(changes(sim, ChangeFeedStart::Now).unwrap().cursor);
    write_conflict(sim, UNION_TABLE, 1);
    sim.run(1_000);
    for behavior in UNAVAILABLE {
        sim.nodes[0].module_behavior = behavior;
        assert_retryable(send(sim, UNION_TABLE, 1, GET));
        assert_retryable(Response::Rejected(scan(sim, UNION_TABLE, SCAN_START).unwrap_err()));
        assert_retryable(Response::Rejected(changes(sim, start.clone()).unwrap_err()));
        assert_eq!(sibling_count(sim, UNION_TABLE, 1), 2);
    }
    sim.nodes[0].module_behavior = ModuleBehavior::Normal;
    assert_eq!(merged_keys(&changes(sim, start).unwrap().items), [1]);
}

#[test]
fn unknown_reconciler_exposes_neither_conflicts_nor_states() {
    let sim = &mut start_cluster(3);
    write_conflict(sim, ORPHAN_TABLE, 1);
    send(sim, ORPHAN_TABLE, 2, put("application/octet-stream", false));
    for (key, siblings) in [(1, 2), (2, 1)] {
        assert_retryable(send(sim, ORPHAN_TABLE, key, GET));
        assert_eq!(sibling_count(sim, ORPHAN_TABLE, key), siblings);
    }
    assert_retryable(Response::Rejected(scan(sim, ORPHAN_TABLE, SCAN_START).unwrap_err()));
    assert!(matches!(send(sim, ORPHAN_TABLE, 3, put("text/plain", true)), Response::Value(_)));
}

#[test]
fn scan_resumes_at_the_item_that_was_not_merged() {
    let sim = &mut start_cluster(3);
    let keys: Vec<u8> = (1..=40).collect();
    keys.iter().for_each(|key| write_conflict(sim, UNION_TABLE, *key));
    sim.execute_module = |request| match request.key.parts().1[0] {
        7 => ModuleResponse::Overloaded,
        _ => NativeModuleRunner::execute(request),
    };
    let mut page = scan(sim, UNION_TABLE, SCAN_START).unwrap();
    let position = page.next_position.expect("a short page");
    assert_eq!(scan(sim, UNION_TABLE, position.clone()).unwrap_err(), Rejection::Overloaded);

    sim.execute_module = NativeModuleRunner::execute;
    page.items.extend(scan(sim, UNION_TABLE, position).unwrap().items);
    assert_eq!(merged_keys(&page.items), keys);
}

#[test]
fn stored_write_that_cannot_return_the_item_is_not_repeated() {
    for behavior in UNAVAILABLE {
        // With five nodes, the writes of some keys are forwarded.
        let sim = &mut start_cluster(5);
        sim.nodes.iter_mut().for_each(|node| node.module_behavior = behavior);
        for key in 1..=16 {
            write_conflict(sim, UNION_TABLE, key);
            let response = send(sim, UNION_TABLE, key, put("text/plain", true));
            assert_eq!(response, Response::Rejected(Rejection::quorum_unmet(3, 0, true)));
            assert_eq!(sibling_count(sim, UNION_TABLE, key), 3);
        }
    }
}
