//! A simulated operator, who follows the manual's procedures on a cluster with a few hundred items.
//!
//! The operator decides by one node's `/readyz` and `cluster status`, and proceeds as soon as they
//! are healthy. At that moment, the simulator checks what the status promises: every table accepts
//! writes, and every item that was fully replicated before the step is fully replicated again.
//!
//! `procedures` has the manual's steps, `status` what the operator sees, `clients` the workload,
//! `replicas` the inspection of the disks, and `progress` the detection of stalled steps.

mod clients;
mod procedures;
mod progress;
mod replicas;
mod status;
#[cfg(test)]
mod tests;

use std::rc::Rc;

use kinfold_base::clock::SeededRng;
use kinfold_cluster::catalog::{
    CatalogChange, Consistency, Digest, ModuleInfo, ModuleKind, TableDefinition,
};

use self::clients::Clients;
pub use self::procedures::Procedure;
use self::progress::{Progress, STALL_TIMEOUT_MS};
use crate::Simulation;
use crate::coverage::Check;
use crate::explore::RunResult;
use crate::module_runner::Scenario;
use crate::plan::SimulationPlan;
use crate::random::Choose;
use crate::setup::TableSource;
use crate::tables::module_info;

const EVENTUAL_TABLES: [&str; 3] = ["carts", "orders", "users"];
/// Number of procedures per run. Later ones start from the state that earlier ones left.
const PROCEDURE_COUNT: usize = 3;

/// Success, or the description of a broken guarantee.
type Outcome = Result<(), String>;

/// The state of one run with an operator.
struct Operator {
    sim: Simulation,
    rng: SeededRng,
    clients: Clients,
    /// The definitions that the operator has last set.
    tables: Vec<(&'static str, TableDefinition)>,
    /// Indexes of the clients' items that were fully replicated when the current step began.
    replicated_items: Vec<usize>,
}

/// Runs the procedures that the seed selects.
pub(crate) fn run_seed(seed: u64, plan: SimulationPlan) -> RunResult {
    let mut operator = Operator::new(seed, plan);
    let procedures: Vec<Procedure> =
        (0..PROCEDURE_COUNT).map(|_| operator.rng.choose(&Procedure::ALL)).collect();
    let outcome = operator.run(&procedures);
    let Operator { sim, clients, .. } = operator;
    let violation =
        sim.violation.clone().or(outcome.err().map(|message| sim.new_violation(0, None, message)));
    let strict_items = clients.items.iter().filter(|item| item.table == crate::strict::TABLE);
    RunResult {
        operation_count: clients.request_count,
        acknowledged_writes: clients.items.len() as u64,
        strict_response_count: strict_items.count() as u64,
        ..RunResult::of_simulation(sim, violation)
    }
}

/// Returns the digest of the module that the operator uploads.
fn uploaded_module() -> Digest {
    Digest::of(b"uploaded module")
}

impl Operator {
    /// Draws the tables and starts the nodes.
    fn new(seed: u64, plan: SimulationPlan) -> Self {
        let mut rng = SeededRng::from_seed(seed ^ 0x6f70_6572_6174_6f72);
        let mut tables = Vec::from(EVENTUAL_TABLES.map(|name| {
            let n = rng.choose(&[1, 2, 3, 3, 5]).min(plan.settings.node_count as u32);
            (name, TableDefinition { n, ..TableDefinition::default() })
        }));
        let is_api = plan.settings.setup.table_source == TableSource::Api;
        let config_tables = if is_api { Vec::new() } else { tables.clone() };
        let scenario = Scenario {
            define_tables: Rc::new(move |catalog| {
                for (name, definition) in &config_tables {
                    catalog.propose_table(name, definition.clone());
                }
            }),
            ledger: None,
        };
        if plan.has_strict_table {
            let consistency = Consistency::Strict;
            tables.push((
                crate::strict::TABLE,
                TableDefinition { consistency, ..Default::default() },
            ));
        }
        let mut sim = Simulation::with_scenario(seed, plan.settings, scenario);
        sim.rechecks_admission = true;
        if plan.records_trace {
            sim.enable_tracing();
        }
        let clients = Clients::new(&mut rng, tables.iter().map(|(name, _)| *name).collect());
        Operator { sim, rng, clients, tables, replicated_items: Vec::new() }
    }

    fn run(&mut self, procedures: &[Procedure]) -> Outcome {
        self.set_up().map_err(|problem| format!("setup: {problem}"))?;
        for &procedure in procedures {
            self.sim.trace_event(None, || format!("the operator begins {procedure:?}"));
            self.follow(procedure).map_err(|problem| format!("{procedure:?}: {problem}"))?;
        }
        self.wait_for(|sim| sim.instability_reason())?;
        self.clients.read_all_items(&mut self.sim)
    }

    /// Waits for the cluster to form, creates the missing tables and a module, and writes the items.
    fn set_up(&mut self) -> Outcome {
        self.wait_for(|sim| sim.instability_reason())?;
        let module = module_info(uploaded_module(), ModuleKind::Reconciler, "");
        let module = ModuleInfo { built_in: false, ..module };
        self.publish(0, CatalogChange::SetReconciler { name: "custom".into(), module })?;
        for (name, definition) in self.tables.clone() {
            if definition.is_strict() {
                self.sim.create_strict_table()?;
            } else if self.sim.table_id(name).is_none() {
                let change = CatalogChange::SetTable {
                    name: name.into(),
                    definition,
                    base: None,
                    file_edit: None,
                };
                self.publish(0, change)?;
            }
        }
        let items_per_table = self.rng.choose(&[10, 40, 100]);
        self.clients.write_to_every_table(&mut self.sim, 0, items_per_table)?;
        self.clients.is_active = true;
        self.pass_time(1_000)
    }

    fn publish(&mut self, node: usize, change: CatalogChange) -> Outcome {
        let id = self.sim.publish(node, change, STALL_TIMEOUT_MS);
        self.wait_for(|sim| match sim.publish_outcomes.get(&id) {
            Some(Ok(_)) => None,
            outcome => Some(format!("a catalog change returned {outcome:?}")),
        })
    }

    /// Runs the cluster and its clients until `find_problem` returns `None`. Fails if the cluster
    /// stops making progress before that.
    fn wait_for(
        &mut self,
        mut find_problem: impl FnMut(&mut Simulation) -> Option<String>,
    ) -> Outcome {
        let item_count = self.clients.items.len();
        let mut progress = Progress::new(self.sim.now_ms);
        while let Some(problem) = find_problem(&mut self.sim) {
            if progress.is_sample_due(self.sim.now_ms) {
                progress.record(self.sim.now_ms, self.copy_states(item_count));
            }
            if progress.is_stalled() {
                return Err(format!("no progress for {STALL_TIMEOUT_MS} ms: {problem}"));
            }
            self.clients.step(&mut self.sim)?;
        }
        Ok(())
    }

    fn pass_time(&mut self, duration_ms: u64) -> Outcome {
        let end_ms = self.sim.now_ms + duration_ms;
        while self.sim.now_ms < end_ms {
            self.clients.step(&mut self.sim)?;
        }
        Ok(())
    }

    /// Performs `action`, waits until the node that it returns reports good health, and checks that
    /// report.
    fn step(&mut self, action: impl FnOnce(&mut Self) -> Result<usize, String>) -> Outcome {
        self.record_replicated_items();
        let observer = action(self)?;
        self.wait_for(|sim| status::find_problem(sim, observer))?;
        self.sim.trace_event(None, || format!("n{observer} reports good health"));
        self.sim.coverage.record(Check::HealthyStatus);
        self.check_replicas(observer)
            .and_then(|()| self.clients.write_to_every_table(&mut self.sim, observer, 2))
            .map_err(|problem| format!("n{observer} reports good health, but {problem}"))
    }
}
