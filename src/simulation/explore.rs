//! Runs seeds and shrinks failing runs.
//!
//! Guarantees: a panic in the code under test is reported as a violation. The same seed and plan
//! give the same result. A shrunk plan violates the same invariant as the original.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Violation;
use super::check::check;
use super::coverage::Coverage;
use super::detection::Detection;
use super::faults::FaultKind;
use super::plan::{SimulationPlan, Tempo};
use super::workload::Run;

/// Maximum number of reruns while shrinking a failure.
const MAX_ATTEMPTS: u32 = 60;

/// Number of failing seeds after which a search stops, since they usually share one cause.
pub const MAX_FAILURES: usize = 5;

thread_local! {
    /// Message and source location of this thread's latest panic.
    static LAST_PANIC: std::cell::RefCell<Option<String>> = const { std::cell::RefCell::new(None) };
}

/// Installs a panic hook that records panics for [`run_seed`] to report instead of printing them.
pub fn quiet_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = info.to_string();
        LAST_PANIC.with(|last| *last.borrow_mut() = Some(text));
    }));
}

/// Outcome and statistics of a simulation run.
#[derive(Clone, Debug, Default)]
pub struct Played {
    pub violation: Option<Violation>,
    /// The events leading up to the violation, if the plan enables tracing.
    pub story: Vec<String>,
    pub simulated_ms: u64,
    pub events: u64,
    pub operations: u64,
    pub acknowledged: u64,
    pub unavailable: u64,
    /// Number of strict table requests that got a definite result.
    pub strict_answers: u64,
    pub faults: BTreeMap<FaultKind, u64>,
    pub detection: Detection,
    /// The checks that were evaluated, and the exemptions that were needed.
    pub coverage: Coverage,
    pub trace_hash: u64,
}

impl Played {
    /// Adds the statistics of another run.
    pub fn join(&mut self, other: &Played) {
        self.simulated_ms += other.simulated_ms;
        self.events += other.events;
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.unavailable += other.unavailable;
        self.strict_answers += other.strict_answers;
        for (kind, count) in &other.faults {
            *self.faults.entry(*kind).or_default() += count;
        }
        self.detection.join(&other.detection);
        self.coverage.join(&other.coverage);
    }
}

/// Runs the simulation for one seed and checks all invariants.
pub fn play(seed: u64, plan: SimulationPlan) -> Played {
    // Unwind safety: after a panic, `run` is only read to build the report.
    let mut run = None;
    let outcome = catch_unwind(AssertUnwindSafe(|| match Run::new(seed, plan) {
        Ok(formed) => {
            let run = run.insert(formed);
            run.play();
            check(run)
        }
        Err(what) => Err(Violation { invariant: 0, item: None, at_ms: 0, what }),
    }));
    let violation = match outcome {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation),
        Err(panic) => Some(Violation {
            invariant: 0,
            item: None,
            at_ms: run.as_ref().map_or(0, |run| run.world.now_ms),
            what: format!("panic: {}", panic_text(&*panic)),
        }),
    };
    let Some(run) = run else {
        return Played { violation, ..Played::default() };
    };
    let story = match &violation {
        Some(violation) => run.world.story(violation.item.as_ref()),
        None => Vec::new(),
    };
    Played {
        violation,
        story,
        simulated_ms: run.world.now_ms,
        events: run.world.happened,
        operations: run.operations,
        acknowledged: run.acknowledged,
        unavailable: run.unavailable,
        strict_answers: run.strict.as_ref().map_or(0, |clients| clients.answered),
        faults: run.nemesis.counts.clone(),
        trace_hash: run.world.trace_hash(),
        detection: run.world.detection,
        coverage: run.world.coverage,
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = LAST_PANIC.with(|last| last.borrow_mut().take()) {
        return text;
    }
    panic
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "without a word".to_owned())
}

/// Searches for a shorter plan with fewer fault kinds that violates the same invariant. Returns
/// `plan` if there is none.
pub fn shrink(seed: u64, plan: SimulationPlan, violation: &Violation) -> SimulationPlan {
    let mut attempts = 0;
    let mut fails = |plan: SimulationPlan| {
        attempts += 1;
        attempts <= MAX_ATTEMPTS
            && play(seed, plan)
                .violation
                .is_some_and(|found| found.invariant == violation.invariant)
    };
    let mut least = plan;
    // First try ending the run at the time of the violation.
    let shorter = SimulationPlan { lasts_ms: plan.lasts_ms.min(violation.at_ms), ..plan };
    if fails(shorter) {
        least = shorter;
    }
    for _ in 0..2 {
        for kind in least.faults.kinds() {
            let fewer = SimulationPlan { faults: least.faults.without(kind), ..least };
            if fails(fewer) {
                least = fewer;
            }
        }
        let mut step_ms = least.lasts_ms / 2;
        while step_ms > 0 && step_ms >= plan.lasts_ms / 64 {
            let shorter = SimulationPlan { lasts_ms: least.lasts_ms - step_ms, ..least };
            if fails(shorter) {
                least = shorter;
            }
            step_ms = (step_ms / 2).min(least.lasts_ms / 2);
        }
    }
    least
}

/// Returns the command line that reproduces this run.
pub fn command(seed: u64, plan: &SimulationPlan) -> String {
    let tempo = match plan.tempo {
        Tempo::Hectic => "hectic",
        Tempo::Calm => "calm",
    };
    let strict = if plan.strict { " --strict" } else { "" };
    format!(
        "kinfold simulate --seed {seed} --tempo {tempo}{strict} --nodes {} --minutes {} --faults {} --trace",
        plan.settings.nodes,
        plan.lasts_ms as f64 / 60_000.0,
        plan.faults
    )
}
