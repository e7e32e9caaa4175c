//! Runs the simulation for given random seeds, and minimizes failing runs.
//!
//! Guarantees: a panic in the code under test is reported as an invariant violation. The same seed
//! and simulation plan give the same result. A minimized plan violates the same invariant as the
//! original.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use kinfold_causality::limits::with_limits;

use crate::check::check_invariants;
use crate::coverage::Coverage;
use crate::detection::FailureDetectorStats;
use crate::faults::FaultKind;
use crate::plan::{SimulationPlan, Tempo};
use crate::storage::StorageFactory;
use crate::workload::WorkloadRun;
use crate::{Simulation, Violation};

/// Maximum number of reruns while shrinking a failure.
const MAX_SHRINK_ATTEMPTS: u32 = 60;

/// Number of failing seeds after which a search stops, since they usually share one cause.
pub const MAX_FAILURES: usize = 5;

thread_local! {
    /// Message and source location of this thread's latest panic.
    static LAST_PANIC: std::cell::RefCell<Option<String>> = const { std::cell::RefCell::new(None) };
}

/// Installs a panic hook that records panics for [`run_seed`] to report instead of printing them.
pub fn capture_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = info.to_string();
        LAST_PANIC.with(|last_panic| *last_panic.borrow_mut() = Some(text));
    }));
}

/// Outcome and statistics of a simulation run.
#[derive(Clone, Debug, Default)]
pub struct RunResult {
    pub violation: Option<Violation>,
    /// The events leading up to the violation, if the plan enables tracing.
    pub trace: Vec<String>,
    pub simulated_ms: u64,
    pub event_count: u64,
    pub operation_count: u64,
    pub acknowledged_writes: u64,
    pub rejected_requests: u64,
    /// Number of strict table requests that got a definite result.
    pub strict_response_count: u64,
    pub fault_counts: BTreeMap<FaultKind, u64>,
    pub failure_detector_stats: FailureDetectorStats,
    /// Records which invariant checks were evaluated, and which failures were waived as documented
    /// limitations.
    pub coverage: Coverage,
    pub trace_hash: u64,
}

impl RunResult {
    /// Collects the statistics of a finished simulation, and the trace of its violation.
    pub(crate) fn of_simulation(sim: Simulation, violation: Option<Violation>) -> Self {
        let trace = violation.as_ref().map(|violation| sim.trace_lines(violation.item.as_ref()));
        RunResult {
            violation,
            trace: trace.unwrap_or_default(),
            simulated_ms: sim.now_ms,
            event_count: sim.events_processed,
            trace_hash: sim.trace_hash(),
            failure_detector_stats: sim.failure_detector_stats,
            coverage: sim.coverage,
            ..RunResult::default()
        }
    }

    /// Collects the statistics of a finished run, including those of its clients and faults.
    pub(crate) fn of(run: WorkloadRun, violation: Option<Violation>) -> Self {
        RunResult {
            operation_count: run.operation_count,
            acknowledged_writes: run.acknowledged_writes,
            rejected_requests: run.rejected_requests,
            strict_response_count: run
                .strict_clients
                .as_ref()
                .map_or(0, |clients| clients.completed_requests),
            fault_counts: run.nemesis.fault_counts.clone(),
            ..RunResult::of_simulation(run.sim, violation)
        }
    }

    /// Adds the statistics of another run.
    pub fn merge(&mut self, other: &RunResult) {
        self.simulated_ms += other.simulated_ms;
        self.event_count += other.event_count;
        self.operation_count += other.operation_count;
        self.acknowledged_writes += other.acknowledged_writes;
        self.rejected_requests += other.rejected_requests;
        self.strict_response_count += other.strict_response_count;
        for (kind, count) in &other.fault_counts {
            *self.fault_counts.entry(*kind).or_default() += count;
        }
        self.failure_detector_stats.merge(&other.failure_detector_stats);
        self.coverage.merge(&other.coverage);
    }
}

/// Runs the simulation for one seed and checks all invariants.
pub fn run_seed(seed: u64, plan: SimulationPlan) -> RunResult {
    let run = || match plan.settings.site_count {
        _ if plan.has_operator => Ok(crate::operator::run_seed(seed, plan)),
        1 => Ok(run_with_faults(seed, plan, None)),
        _ => crate::replication::run_seed(seed, plan),
    };
    let outcome = with_limits(plan.limits, || catch_unwind(run));
    let outcome = outcome.unwrap_or_else(|panic| Err(format!("panic: {}", panic_text(&*panic))));
    let mut result = outcome.unwrap_or_else(|message| RunResult {
        violation: Some(Violation { invariant: 0, item: None, at_ms: 0, message }),
        ..RunResult::default()
    });
    result.coverage.record_limits();
    result
}

/// Runs a plan's workload and faults in one cluster, on the given storage or on in-memory stores. The
/// caller applies the plan's limits.
pub fn run_with_faults(
    seed: u64,
    plan: SimulationPlan,
    storage: Option<StorageFactory>,
) -> RunResult {
    // Unwind safety: after a panic, `run` is only read to build the report.
    let mut run = None;
    let outcome =
        catch_unwind(AssertUnwindSafe(|| match WorkloadRun::with_storage(seed, plan, storage) {
            Ok(new_run) => {
                let run = run.insert(new_run);
                run.run_workload();
                check_invariants(run)
            }
            Err(message) => Err(Violation { invariant: 0, item: None, at_ms: 0, message }),
        }));
    let violation = match outcome {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation),
        Err(panic) => Some(Violation {
            invariant: 0,
            item: None,
            at_ms: run.as_ref().map_or(0, |run| run.sim.now_ms),
            message: format!("panic: {}", panic_text(&*panic)),
        }),
    };
    let Some(run) = run else {
        return RunResult { violation, ..RunResult::default() };
    };
    RunResult::of(run, violation)
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = LAST_PANIC.with(|last_panic| last_panic.borrow_mut().take()) {
        return text;
    }
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "no message".to_owned())
}

/// Searches for a shorter plan with fewer fault kinds that violates the same invariant. Returns
/// `plan` if there is none.
pub fn shrink_plan(seed: u64, plan: SimulationPlan, violation: &Violation) -> SimulationPlan {
    if plan.has_operator {
        return plan;
    }
    let mut attempts = 0;
    let mut still_fails = |plan: SimulationPlan| {
        attempts += 1;
        attempts <= MAX_SHRINK_ATTEMPTS
            && run_seed(seed, plan)
                .violation
                .is_some_and(|new_violation| new_violation.invariant == violation.invariant)
    };
    let mut smallest_plan = plan;
    // First try ending the run at the time of the violation.
    let shorter_plan =
        SimulationPlan { duration_ms: plan.duration_ms.min(violation.at_ms), ..plan };
    if still_fails(shorter_plan) {
        smallest_plan = shorter_plan;
    }
    for _ in 0..2 {
        for kind in smallest_plan.faults.kinds() {
            let plan_with_fewer_faults =
                SimulationPlan { faults: smallest_plan.faults.without(kind), ..smallest_plan };
            if still_fails(plan_with_fewer_faults) {
                smallest_plan = plan_with_fewer_faults;
            }
        }
        let mut step_ms = smallest_plan.duration_ms / 2;
        while step_ms > 0 && step_ms >= plan.duration_ms / 64 {
            let shorter_plan = SimulationPlan {
                duration_ms: smallest_plan.duration_ms - step_ms,
                ..smallest_plan
            };
            if still_fails(shorter_plan) {
                smallest_plan = shorter_plan;
            }
            step_ms = (step_ms / 2).min(smallest_plan.duration_ms / 2);
        }
    }
    smallest_plan
}

/// Returns the command line that reproduces this run.
pub fn replay_command(seed: u64, plan: &SimulationPlan) -> String {
    let tempo_name = match plan.tempo {
        Tempo::Hectic => "hectic",
        Tempo::Calm => "calm",
    };
    let mode_flag = match plan.settings.site_count {
        1 if plan.has_strict_table => " --strict".to_owned(),
        1 => String::new(),
        site_count => format!(" --sites {site_count}"),
    };
    let scenario = if plan.has_operator {
        "--operator".to_owned()
    } else {
        format!("--minutes {} --faults {}", plan.duration_ms as f64 / 60_000.0, plan.faults)
    };
    format!(
        "kinfold simulate --seed {seed} --tempo {tempo_name}{mode_flag} --nodes {} {scenario} --trace",
        plan.settings.node_count,
    )
}
