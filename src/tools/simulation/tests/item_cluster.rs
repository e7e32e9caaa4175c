//! A simulated cluster with the real built-in modules, and requests for one item in it.

use std::rc::Rc;
use std::sync::{LazyLock, OnceLock};

use kinfold_causality::context::Context;
use kinfold_causality::idempotency::IdempotencyRecord;
use kinfold_cluster::catalog::{Catalog, Digest, ModuleInfo, TableDefinition};
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, RequestId};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};
use kinfold_reconcile::native::COUNTER_DIGEST;
use kinfold_reconcile::wasm::{Sandbox, SandboxLimits, run_blocking};
use kinfold_reconcile::{registry, user_cache};
use serde_json::Value;

use crate::client_requests::put_text;
use crate::module_runner::Scenario;
use crate::{SimSettings, Simulation};

pub const KEY: &[u8] = b"hot";
pub const TIMEOUT_MS: u64 = 2_000;

/// The built-in modules. `pn-counter` has the digest that simulated nodes know to deduplicate.
pub static MODULES: LazyLock<Vec<(&str, ModuleInfo)>> = LazyLock::new(|| {
    let mut modules = registry::describe_built_ins();
    modules.iter_mut().find(|(name, _)| *name == "pn-counter").unwrap().1.digest = COUNTER_DIGEST;
    modules
});

pub fn run_built_in(request: &ModuleRequest) -> ModuleResponse {
    static SANDBOX: LazyLock<Sandbox> =
        LazyLock::new(|| Sandbox::new(SandboxLimits::default(), user_cache::open()).unwrap());
    static DIGESTS: [OnceLock<Digest>; 16] = [const { OnceLock::new() }; _];
    let index = MODULES.iter().position(|(_, module)| module.digest == request.digest).unwrap();
    let load = || SANDBOX.load(registry::built_ins()[index].1).unwrap().digest();
    run_blocking(
        &SANDBOX,
        &ModuleRequest { digest: *DIGESTS[index].get_or_init(load), ..request.clone() },
    )
}

/// Returns settings without faults, whose latencies depend on the seed.
pub fn settings(seed: u64, node_count: usize) -> SimSettings {
    SimSettings {
        delay_max_ms: 1 + seed % 4,
        max_commit_latency_ms: seed % 3 * 4,
        ..SimSettings::fault_free(node_count)
    }
}

/// Starts a cluster with these tables and their settings, and waits until it is stable.
pub fn start(seed: u64, settings: SimSettings, tables: &[(&'static str, Value)]) -> Simulation {
    let tables = tables.to_vec();
    let define_tables = move |catalog: &mut Catalog| {
        for (table, settings) in &tables {
            let definition =
                TableDefinition::from_json(settings.as_object().unwrap().clone()).unwrap();
            let is_used = |(name, _): &&(&str, _)| definition.reconciler.as_deref() == Some(*name);
            if let Some((name, module)) = MODULES.iter().find(is_used) {
                catalog.propose_reconciler(name, module.clone());
            }
            catalog.propose_table(table, definition);
        }
    };
    let scenario = Scenario { define_tables: Rc::new(define_tables), ledger: None };
    let mut sim = Simulation::with_scenario(seed, settings, scenario);
    sim.execute_module = run_built_in;
    assert!(sim.run_until(120_000, Simulation::is_stable));
    sim
}

/// Cuts a node off from all others, in both directions.
pub fn isolate(sim: &mut Simulation, node: usize) {
    for peer in (0..sim.len()).filter(|peer| *peer != node) {
        sim.cut_link(node, peer);
        sim.cut_link(peer, node);
    }
}

/// Sends a write like [`send`], with other request fields from `customize`, and returns its response.
pub fn execute(
    sim: &mut Simulation,
    (node, table): (usize, &str),
    (number, operation): (u64, ItemOperation),
    customize: impl FnOnce(ItemRequest) -> ItemRequest,
) -> Response {
    let id =
        sim.send_request(node, table, KEY, |request| customize(keyed(request, number, operation)));
    wait_for(sim, id)
}

/// Adds an operation to a request, and to a write the idempotency key derived from `number`.
pub fn keyed(request: ItemRequest, number: u64, operation: ItemOperation) -> ItemRequest {
    let key = IdempotencyRecord::new(&request.key, &number.to_be_bytes(), &[]);
    let idempotency = (!operation.is_read()).then_some(key);
    ItemRequest { operation, idempotency, timeout_ms: TIMEOUT_MS, ..request }
}

pub fn operation(body: &str) -> ItemOperation {
    ItemOperation::ApplyOperation {
        operation: body.to_owned().into(),
        minimal_response: false,
        incarnation: None,
    }
}

pub fn add_one() -> ItemOperation {
    operation(r#"{"add":1}"#)
}

pub fn put(value: &str) -> ItemOperation {
    put_text(Context::new(), value.to_owned().into())
}

/// Sends a write whose idempotency key is derived from `number`.
pub fn send(
    sim: &mut Simulation,
    node: usize,
    table: &str,
    number: u64,
    operation: ItemOperation,
) -> RequestId {
    sim.send_request(node, table, KEY, |request| keyed(request, number, operation))
}

pub fn wait_for(sim: &mut Simulation, id: RequestId) -> Response {
    assert!(sim.run_until(2 * TIMEOUT_MS, |sim| sim.responses.contains_key(&id)));
    sim.responses.remove(&id).unwrap()
}

pub fn text(response: Response) -> String {
    match response {
        Response::Value(value) => String::from_utf8_lossy(&value.value).into_owned(),
        other => panic!("expected a value, got {other:?}"),
    }
}

/// Heals the cluster, and reads the item from all its primaries.
pub fn final_value(sim: &mut Simulation, table: &str) -> String {
    sim.heal();
    sim.run(2 * TIMEOUT_MS);
    assert!(sim.run_until(240_000, |sim| sim.is_stable() && sim.pending_hints() == 0));
    for machine in (0..sim.len()).filter_map(|node| sim.machine(node)) {
        assert_eq!(machine.counters().requests_in_flight, 0, "a request or group has leaked");
    }
    let operation = ItemOperation::Get { raw: false };
    let id = sim.send_request(sim.members()[0], table, KEY, |request| ItemRequest {
        operation,
        r: 3,
        ..request
    });
    let response = wait_for(sim, id);
    assert_eq!(sim.violation, None);
    text(response)
}
