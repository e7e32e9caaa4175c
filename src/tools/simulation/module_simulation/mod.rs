//! Module simulation: runs a user's module in a simulated cluster of real state machines, under
//! fault injection.
//!
//! Clients concurrently write the module's samples (or apply its operations) on all nodes, with and
//! without a causal context, so that versions are merged in many orders. The [`ledger`] records the
//! inputs of each value.
//!
//! Checked properties: values derived from the same writes are equal, regardless of merge order;
//! every merge returns a value; after the faults end, all replicas store the same bytes and all
//! nodes return the same response.
//!
//! Guarantees: the same module, seed and plan reproduce the same run. Every merge in a
//! counterexample was computed by the module itself, for a node or for the checker. A run without a
//! counterexample reports its stats and never claims that the module is correct.
//!
//! [`derivation`] models how values were computed, `shrink` minimizes a counterexample, [`report`]
//! formats it, and [`module`] runs the module in the sandbox.

pub mod derivation;
pub mod duplicates;
pub mod ledger;
pub mod module;
pub mod report;
mod shrink;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;

use self::derivation::{DerivationId, DerivationKind, RequestTemplate, TestableModule};
use self::ledger::{Counterexample, MergeStats, VersionLedger};
pub use self::shrink::shrink;
use kinfold_base::clock::SeededRng;
use kinfold_causality::context::Context;
use kinfold_causality::id::{ItemKey, TableId};
use kinfold_causality::siblings::SiblingSet;
use kinfold_cluster::catalog::{
    Catalog, Digest, LawCheckResult, ModuleInfo, ModuleKind, TableDefinition,
};
use kinfold_protocol::effect::{ModuleRequest, ModuleTask, RequestId};
use kinfold_protocol::message::{ItemOperation, ItemRequest, Response};

use crate::check::wait_for_convergence;
use crate::faults::{FaultKind, FaultSet, Nemesis};
use crate::module_runner::Scenario;
use crate::plan::{SimulationPlan, Tempo};
use crate::random::Choose;
use crate::{Simulation, Violation};

/// Maximum simulated duration of one round of a module simulation. Each round uses a new cluster.
/// The limit lets every fault kind occur several times while keeping write histories cheap to
/// check.
pub const ROUND_MS: u64 = 6_000;
/// Number of clients. Each client reuses the causal contexts that it has received.
const CLIENT_COUNT: usize = 4;
const ITEMS_PER_TABLE: usize = 2;
const FAULT_INTERVAL_MS: u64 = 60;
const BOOTSTRAP_TIMEOUT_MS: u64 = 60_000;
/// Maximum time that a read may take once the cluster has healed.
const READ_TIMEOUT_MS: u64 = 11_000;
/// Number of different orders in which the final check merges the remaining siblings.
const MERGE_ORDER_COUNT: usize = 4;
/// Maximum number of client writes that the end-of-run check passes to the module in one merge
/// call.
const MAX_FINAL_MERGE_WRITES: usize = 96;
/// Maximum number of actors (writers) in a causal context. High enough to avoid truncation, which
/// would cause anomalies unrelated to the module under test.
const MAX_ACTORS: u32 = 1_000;

/// Faults allowed in a module simulation: those that neither lose acknowledged writes nor change
/// the membership.
pub const ALLOWED_FAULTS: [FaultKind; 14] = [
    FaultKind::Delay,
    FaultKind::Loss,
    FaultKind::Duplication,
    FaultKind::OneWayCut,
    FaultKind::Partition,
    FaultKind::Clog,
    FaultKind::SlowNode,
    FaultKind::SlowDisk,
    FaultKind::Pause,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::TornWrites,
    FaultKind::ClockStep,
    FaultKind::ClockDrift,
];

/// The module being simulated, with its metadata and sample inputs.
pub struct ModuleUnderTest {
    pub module: Rc<dyn TestableModule>,
    pub digest: Digest,
    pub kind: ModuleKind,
    pub merges_eagerly: bool,
    /// Values or operations for clients to write. Never empty.
    pub samples: Vec<Bytes>,
    /// True if the sample values are generic fallbacks that the module did not supply. Rejecting
    /// such a sample is not a module bug.
    pub may_reject_samples: bool,
}

/// Parameters for one round of a module simulation.
#[derive(Clone, Copy, Debug)]
pub struct ClusterPlan {
    pub seed: u64,
    pub node_count: usize,
    pub duration_ms: u64,
    pub faults: FaultSet,
    /// Whether to record an event trace for each item.
    pub records_trace: bool,
}

impl ClusterPlan {
    /// Derives a plan from a seed. Enables about half of the fault kinds (swarm testing), because
    /// faults can mask each other.
    pub fn from_seed(seed: u64, node_count: usize, duration_ms: u64) -> Self {
        let mut rng = SeededRng::from_seed(seed ^ 0x7472_6961_6c21_2121);
        let faults = ALLOWED_FAULTS.into_iter().filter(|_| rng.next_u64().is_multiple_of(2));
        let faults = faults.fold(FaultSet::NONE, FaultSet::with);
        ClusterPlan { seed, node_count, duration_ms, faults, records_trace: false }
    }

    /// Splits a simulation of the given total duration into rounds, and returns a plan for each.
    pub fn rounds(seed: u64, nodes: usize, duration_ms: u64) -> Vec<ClusterPlan> {
        let count = duration_ms.div_ceil(ROUND_MS).max(1);
        (0..count)
            .map(|round| {
                let remaining_ms = duration_ms - round * ROUND_MS;
                ClusterPlan::from_seed(seed.wrapping_add(round), nodes, remaining_ms.min(ROUND_MS))
            })
            .collect()
    }
}

/// The reason that a simulation round failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RoundFailure {
    /// The module returned an error or violated a required merge property, such as commutativity.
    Module(Counterexample),
    /// The cluster did not converge, or its replicas or responses differ.
    Cluster(Violation),
}

/// The outcome and stats of one simulation round.
pub struct RoundResult {
    pub failure: Option<RoundFailure>,
    /// Simulated time at which the round failed or finished.
    pub ended_at_ms: u64,
    pub ledger: Box<VersionLedger>,
    pub stats: MergeStats,
    pub simulated_ms: u64,
    pub writes_sent: u64,
    pub writes_acknowledged: u64,
    pub writes_rejected: u64,
    pub fault_counts: BTreeMap<FaultKind, u64>,
    /// The last events before the failure, if the plan enabled tracing.
    pub trace: Vec<String>,
}

/// The simulated tables: name, and the sibling count above which a write triggers a merge.
const TABLES: [(&str, Option<u32>); 3] =
    [("trial-1", Some(1)), ("trial-3", Some(3)), ("trial", None)];

fn catalog_initializer(module_under_test: &ModuleUnderTest) -> impl Fn(&mut Catalog) + 'static {
    let info = ModuleInfo {
        eager: module_under_test.merges_eagerly,
        summary: "the module under test".into(),
        // Mark the module as having passed the merge property checks. Otherwise nodes would skip
        // eager merges, and fewer of the module's bugs would show.
        law_check: LawCheckResult::NoCounterexample { cases: 0 },
        ..ModuleInfo::new(module_under_test.digest, 0, module_under_test.kind, "1")
    };
    move |catalog| {
        catalog.propose_reconciler("trial", info.clone());
        for (name, fold_above) in TABLES {
            let definition = TableDefinition {
                reconciler: Some("trial".into()),
                fold_above,
                max_actors: MAX_ACTORS,
                ..TableDefinition::default()
            };
            catalog.propose_table(name, definition);
        }
    }
}

struct Item {
    table: &'static str,
    key: Vec<u8>,
}

struct SimulationRound<'a> {
    module_under_test: &'a ModuleUnderTest,
    plan: ClusterPlan,
    sim: Simulation,
    rng: SeededRng,
    items: Vec<Item>,
    /// The latest causal context, indexed by client and then by item.
    client_contexts: Vec<Vec<Context>>,
    pending_requests: BTreeMap<RequestId, (usize, usize, bool)>,
    writes_sent: u64,
    writes_acknowledged: u64,
    writes_rejected: u64,
}

/// Builds the template for requests that the checker sends directly to the module.
fn request_template(module_under_test: &ModuleUnderTest) -> RequestTemplate {
    RequestTemplate {
        request: ModuleRequest {
            options: None,
            digest: module_under_test.digest,
            table: TABLES[0].0.into(),
            key: ItemKey::new(TableId(0), b"-", None),
            siblings: Vec::new(),
            operation: None,
            task: ModuleTask::Merge,
            render: false,
            max_output_bytes: TableDefinition::default().max_value_bytes,
            fallback_digests: Arc::default(),
            is_fallback_module: false,
            is_associative: false,
        },
    }
}

/// Runs one simulation round on a new cluster.
pub fn run_round(module_under_test: &ModuleUnderTest, plan: ClusterPlan) -> RoundResult {
    let ledger = VersionLedger::new(
        module_under_test.module.clone(),
        request_template(module_under_test),
        module_under_test.may_reject_samples,
    );
    let ledger = Box::new(ledger);
    let scenario = Scenario {
        define_tables: Rc::new(catalog_initializer(module_under_test)),
        ledger: Some(ledger),
    };
    let settings = SimulationPlan::new(Tempo::Hectic, plan.node_count).settings;
    let mut round = SimulationRound {
        module_under_test,
        plan,
        sim: Simulation::with_scenario(plan.seed, settings, scenario),
        rng: SeededRng::from_seed(plan.seed ^ 0x6d6f_6475_6c65_2121),
        items: Vec::new(),
        client_contexts: Vec::new(),
        pending_requests: BTreeMap::new(),
        writes_sent: 0,
        writes_acknowledged: 0,
        writes_rejected: 0,
    };
    if plan.records_trace {
        round.sim.enable_tracing();
    }
    for (table, _) in TABLES {
        for index in 0..ITEMS_PER_TABLE {
            let key = format!("k{index}").into_bytes();
            round.items.push(Item { table, key });
        }
    }
    round.client_contexts = vec![vec![Context::new(); round.items.len()]; CLIENT_COUNT];
    let mut nemesis = None;
    let outcome = round.run_workload(&mut nemesis);
    let ended_at_ms = round.sim.now_ms;
    let ledger = round.sim.scenario.ledger.take().expect("the ledger was set above");
    let failure = match (&ledger.counterexample, outcome) {
        (Some(counterexample), _) => Some(RoundFailure::Module(counterexample.clone())),
        (None, Err(violation)) => Some(RoundFailure::Cluster(violation)),
        (None, Ok(())) => None,
    };
    let item = match &failure {
        Some(RoundFailure::Module(counterexample)) => {
            Some(ledger.derivations[shrink::failing_derivation(counterexample)].item_key.clone())
        }
        Some(RoundFailure::Cluster(violation)) => violation.item.clone(),
        None => None,
    };
    let trace = match &failure {
        Some(_) => round.sim.trace_lines(item.as_ref()),
        None => Vec::new(),
    };
    RoundResult {
        failure,
        ended_at_ms,
        stats: ledger.stats,
        ledger,
        simulated_ms: round.sim.now_ms,
        writes_sent: round.writes_sent,
        writes_acknowledged: round.writes_acknowledged,
        writes_rejected: round.writes_rejected,
        fault_counts: nemesis.map_or_else(BTreeMap::new, |nemesis| nemesis.fault_counts),
        trace,
    }
}

impl SimulationRound<'_> {
    fn ledger(&mut self) -> &mut VersionLedger {
        let ledger = self.sim.scenario.ledger.as_deref_mut();
        ledger.expect("the ledger is set while the round runs")
    }

    fn has_failed(&mut self) -> bool {
        self.ledger().counterexample.is_some() || self.sim.violation.is_some()
    }

    fn violation(&self, item: Option<usize>, message: String) -> Violation {
        let item = item.map(|item| &self.items[item]);
        let item = item.and_then(|item| {
            let id = self.sim.table_id(item.table)?;
            Some(ItemKey::new(id, &item.key, None))
        });
        Violation { invariant: 2, item, at_ms: self.sim.now_ms, message }
    }

    fn run_workload(&mut self, nemesis: &mut Option<Nemesis>) -> Result<(), Violation> {
        if !self.sim.run_until(BOOTSTRAP_TIMEOUT_MS, Simulation::is_stable) {
            return Err(self.violation(None, "no cluster formed".to_owned()));
        }
        let plan = self.plan;
        let nemesis =
            nemesis.insert(Nemesis::new(plan.seed, plan.faults, FAULT_INTERVAL_MS, &mut self.sim));
        let deadline_ms = self.sim.now_ms + plan.duration_ms;
        let mut item_index = 0;
        while self.sim.now_ms < deadline_ms {
            nemesis.step(&mut self.sim);
            self.send_random_request(item_index);
            // Pick a delay before the next request that is often zero, so that several writes to
            // one item get the same timestamp.
            let gap_ms = (self.rng.next_u64() % 32).saturating_sub(16);
            if gap_ms > 0 {
                item_index = self.rng.index(self.items.len());
            }
            self.sim.run(gap_ms);
            self.collect_responses();
            if self.has_failed() {
                return self.outcome();
            }
        }
        nemesis.heal_all(&mut self.sim);
        self.sim.heal();
        self.sim.run(2_000);
        self.collect_responses();
        wait_for_convergence(&mut self.sim, false)?;
        for item in 0..self.items.len() {
            self.check_item_convergence(item)?;
            if self.has_failed() {
                break;
            }
        }
        self.outcome()
    }

    fn outcome(&self) -> Result<(), Violation> {
        match &self.sim.violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(()),
        }
    }

    /// Sends a random request from a random client to a random node, unless that node is down.
    fn send_random_request(&mut self, item_index: usize) {
        let client_index = self.rng.index(CLIENT_COUNT);
        let node = self.rng.index(self.sim.len());
        if !self.sim.is_up(node) {
            return;
        }
        let sample = self.rng.index(self.module_under_test.samples.len());
        let sample = self.module_under_test.samples[sample].clone();
        let context = match self.rng.index(2) {
            0 => Context::new(),
            _ => self.client_contexts[client_index][item_index].clone(),
        };
        let operation = match (self.rng.index(8), self.module_under_test.kind) {
            (0 | 1, _) => ItemOperation::Get { raw: false },
            (_, kind) if kind.takes_operations() => ItemOperation::ApplyOperation {
                operation: sample,
                minimal_response: false,
                incarnation: None,
            },
            (2, _) => ItemOperation::Delete { client_context: Some(context) },
            _ => ItemOperation::Put {
                client_context: context,
                content_type: content_type(&sample).into(),
                value: sample,
                return_item: false,
            },
        };
        let is_write = !matches!(operation, ItemOperation::Get { .. });
        let (r, w) = (1 + self.rng.index(3) as u32, 1 + self.rng.index(3) as u32);
        let Item { table, key } = &self.items[item_index];
        let id = self.sim.send_request(node, table, key, |request| ItemRequest {
            operation,
            r,
            w,
            ..request
        });
        self.writes_sent += u64::from(is_write);
        self.pending_requests.insert(id, (client_index, item_index, is_write));
    }

    fn collect_responses(&mut self) {
        for (id, response) in std::mem::take(&mut self.sim.responses) {
            let Some((client_index, item_index, is_write)) = self.pending_requests.remove(&id)
            else {
                continue;
            };
            let client_context = &mut self.client_contexts[client_index][item_index];
            match response.split_warnings().0 {
                Response::Value(value) => *client_context = value.context,
                Response::Siblings { set, .. } => *client_context = set.context().clone(),
                Response::Written { context } => *client_context = context,
                Response::Absent { context } => *client_context = context.unwrap_or_default(),
                Response::Rejected(_) => {
                    self.writes_rejected += u64::from(is_write);
                    continue;
                }
                Response::Warned(..) => unreachable!("warnings are not nested"),
                Response::Explained(_) => unreachable!("clients never send explain requests"),
            }
            self.writes_acknowledged += u64::from(is_write);
        }
    }

    fn read(&mut self, node: usize, item_index: usize, raw: bool) -> Result<Response, Violation> {
        let Item { table, key } = &self.items[item_index];
        let replica_count = self.sim.len().min(3) as u32;
        let id = self.sim.send_request(node, table, key, |request| ItemRequest {
            operation: ItemOperation::Get { raw },
            r: replica_count,
            strict_quorum: true,
            timeout_ms: 10_000,
            ..request
        });
        self.sim.run_until(READ_TIMEOUT_MS, |sim| sim.responses.contains_key(&id));
        match self.sim.responses.remove(&id) {
            None | Some(Response::Rejected(_)) => Err(self
                .violation(Some(item_index), "a read of a healed cluster was rejected".to_owned())),
            Some(response) => Ok(response),
        }
    }

    /// Checks that all replicas of an item are identical, that all nodes return the same value, and
    /// that the remaining siblings merge to that value in any order.
    fn check_item_convergence(&mut self, item_index: usize) -> Result<(), Violation> {
        let sibling_set = match self.read(0, item_index, true)? {
            Response::Siblings { set: sibling_set, .. } => sibling_set,
            _ => SiblingSet::new(),
        };
        let mut first_response = None;
        for node in 0..self.sim.len() {
            let Item { table, key } = &self.items[item_index];
            let replica_count = self.sim.len().min(3);
            let primaries = self.sim.preference_list(table, key);
            let is_primary = primaries[..replica_count].contains(&self.sim.node_id(node));
            if is_primary && self.sim.stored_state(node, table, key) != sibling_set {
                let name = format!("{table}/{}", key.escape_ascii());
                let message = format!("{name} differs on n{node} once everything has healed");
                return Err(self.violation(Some(item_index), message));
            }
            let response = match self.read(node, item_index, false)? {
                Response::Value(value) => Some(value.value),
                _ => None,
            };
            let first_response = first_response.get_or_insert_with(|| response.clone());
            if *first_response != response {
                let message =
                    format!("n{node} and n0 return different results for the same siblings");
                return Err(self.violation(Some(item_index), message));
            }
        }
        self.check_merge_orders(&sibling_set);
        Ok(())
    }

    /// Checks that an item's final siblings merge to the same value regardless of order and
    /// grouping, and that merging the original client writes in one call gives that value too.
    fn check_merge_orders(&mut self, set: &SiblingSet) {
        let at_ms = self.sim.now_ms;
        let random_values: Vec<u64> = (0..64).map(|_| self.rng.next_u64()).collect();
        let ledger = self.ledger();
        let sibling_ids = set.siblings().map(|(dot, version)| ledger.find_version(dot, version));
        let Some(sibling_ids) = sibling_ids.collect::<Option<Vec<DerivationId>>>() else {
            return;
        };
        let Some(&first_sibling_id) = sibling_ids.first() else {
            return;
        };
        let item = ledger.derivations[first_sibling_id].item_key.clone();
        let full_merge_id = match sibling_ids.len() {
            1 => first_sibling_id,
            _ => match ledger.merge(&item, DerivationKind::Merge, sibling_ids.clone(), at_ms) {
                Ok(full_merge_id) => full_merge_id,
                // Skip the check if the merge fails: the preceding client reads have already
                // reported that failure.
                Err(_) => return,
            },
        };
        for iteration in 0..MERGE_ORDER_COUNT {
            let mut merge_order = sibling_ids.clone();
            // Try descending order of dots (write identifiers) first: nodes always merge in
            // ascending order, so the run has not tested this order.
            merge_order.sort_by_key(|id| std::cmp::Reverse(ledger.derivations[*id].sibling.dot));
            let shuffle_len = if iteration == 0 { 0 } else { merge_order.len() };
            for index in (1..shuffle_len).rev() {
                let swap_index = random_values[(iteration * 16 + index) % random_values.len()]
                    as usize
                    % (index + 1);
                merge_order.swap(index, swap_index);
            }
            ledger.compare_with_merge(
                full_merge_id,
                DerivationKind::ReorderedMerge,
                merge_order.clone(),
            );
            // Merge pairwise, like a replica that receives the versions one at a time.
            let mut partial_merge_id = merge_order[0];
            for (position, next_id) in merge_order.iter().enumerate().skip(1) {
                if position + 1 == merge_order.len() {
                    ledger.compare_with_merge(
                        full_merge_id,
                        DerivationKind::Merge,
                        vec![partial_merge_id, *next_id],
                    );
                } else if let Ok(merged_id) = ledger.merge(
                    &item,
                    DerivationKind::Merge,
                    vec![partial_merge_id, *next_id],
                    at_ms,
                ) {
                    partial_merge_id = merged_id;
                }
            }
        }
        let writes: BTreeSet<DerivationId> =
            ledger.derivations[full_merge_id].contributing_writes.clone();
        let mut merge_inputs: Vec<DerivationId> = writes.into_iter().collect();
        let includes_all_writes = merge_inputs.len() <= MAX_FINAL_MERGE_WRITES;
        merge_inputs.drain(..merge_inputs.len().saturating_sub(MAX_FINAL_MERGE_WRITES));
        if !includes_all_writes {
            // There are too many writes for one merge call, so merge the current siblings with only
            // the newest writes again, which must not change a CRDT's value. Skip this check for
            // non-CRDT reconcilers, whose merges need not be idempotent.
            if self.module_under_test.kind == ModuleKind::Reconciler {
                return;
            }
            merge_inputs.extend(
                sibling_ids
                    .iter()
                    .filter(|id| !merge_inputs.contains(id))
                    .copied()
                    .collect::<Vec<_>>(),
            );
        }
        self.ledger().compare_with_merge(full_merge_id, DerivationKind::Merge, merge_inputs);
    }
}

/// Returns the content type that clients send with a sample: JSON if it parses, otherwise binary.
fn content_type(sample: &[u8]) -> &'static str {
    match serde_json::from_slice::<serde::de::IgnoredAny>(sample) {
        Ok(_) => "application/json",
        Err(_) => "application/octet-stream",
    }
}
