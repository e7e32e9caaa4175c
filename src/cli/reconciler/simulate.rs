//! `kinfold reconciler simulate`: runs a module in simulated clusters with injected faults, and
//! checks that the replicas converge.
//!
//! Guarantees: the exit code is 0 only if all items converged and the module merged at least one
//! conflict. On divergence, the command prints the relevant writes, the order in which they were
//! merged, the two results, and the command that reproduces the run.

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use kinfold_base::clock::SeededRng;
use kinfold_reconcile::laws::SamplesError;
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::{Sandbox, SandboxError, SandboxLimits};
use kinfold_simulation::faults::{FaultKind, FaultSet};
use kinfold_simulation::module_simulation::duplicates::operation_counted_twice;
use kinfold_simulation::module_simulation::ledger::MergeStats;
use kinfold_simulation::module_simulation::module::{ModuleSetupError, load_module_under_test};
use kinfold_simulation::module_simulation::report::{FailureReport, build_report, format_value};
use kinfold_simulation::module_simulation::{
    ALLOWED_FAULTS, ClusterPlan, ModuleUnderTest, RoundResult, run_round, shrink,
};
use serde_json::{Value, json};

use crate::cli::error::CliError;
use crate::cli::output::Output;
use crate::cli::table::read_options;
use crate::cli::{GlobalArgs, check};

/// Exclusive upper bound for random seeds, which keeps them easy to type.
const MAX_RANDOM_SEED: u64 = 1 << 32;
const MS_PER_MINUTE: f64 = 60_000.0;
/// Maximum value of `--minutes`: one week of simulated time.
const MAX_MINUTES: f64 = 10_080.0;

pub const EXAMPLES: &str = "\
Simulates clusters with the real node code and sandbox. Clients write the module's samples
concurrently through all nodes, during network faults, crashes and clock skew. After the
cluster heals, the same writes must have the same result in every merge order. A seed always
reproduces the same run.

Examples:
  kinfold reconciler simulate my_merge.wasm
  kinfold reconciler simulate my_merge.wasm --samples carts/ --minutes 60
  kinfold reconciler simulate my_merge.wasm --seed 7 --faults partition --trace";

/// Check that a module converges in simulated clusters with network faults
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct SimulateArgs {
    /// Module file: a WebAssembly component, or a core module with embedded type information
    file: PathBuf,
    /// Random seed, to reproduce an earlier run
    #[arg(long)]
    seed: Option<u64>,
    /// Simulated minutes of writes under faults
    #[arg(long, default_value_t = 2.0)]
    minutes: f64,
    /// Number of nodes per cluster
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Use the files in this directory (one value or operation each) as the simulated writes,
    /// instead of the module's own samples
    #[arg(long, visible_alias = "operations", value_name = "DIR")]
    samples: Option<PathBuf>,
    /// The `reconciler_options` that the module receives
    #[arg(long, value_name = "JSON|FILE")]
    options: Option<String>,
    /// Comma-separated faults to inject, or none [default: chosen by the seed]
    #[arg(long, value_parser = faults)]
    faults: Option<FaultSet>,
    /// Print the full event trace of the diverging item
    #[arg(long)]
    trace: bool,
}

fn faults(text: &str) -> Result<FaultSet, String> {
    let set: FaultSet = text
        .parse()
        .map_err(|error: kinfold_simulation::faults::UnknownFault| error.to_string())?;
    let supported_faults = FaultSet::from_kinds(&ALLOWED_FAULTS);
    match set.kinds().find(|kind| !supported_faults.contains(*kind)) {
        None => Ok(set),
        Some(kind) => Err(format!(
            "the fault {} removes data or replicas, so it cannot test a module; supported \
             faults: {supported_faults}",
            kind.name()
        )),
    }
}

/// An error from simulating a module.
#[derive(Debug, thiserror::Error)]
pub enum ModuleSimulationError {
    #[error("{}: {source}", file.display())]
    SetupFailed { file: PathBuf, source: ModuleSetupError },
    #[error(transparent)]
    Samples(#[from] SamplesError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The replicas diverged. Their values have already been printed.
    #[error("{module} does not converge; reproduce with: {command}")]
    Diverges { module: String, command: String },
    #[error("{module} resolved none of the conflicts: {advice}")]
    Inconclusive { module: String, advice: &'static str },
}

/// Statistics summed over all simulated clusters.
#[derive(Default)]
struct SimulationTotals {
    clusters: u64,
    stats: MergeStats,
    simulated_ms: u64,
    attempted_writes: u64,
    acknowledged_writes: u64,
    rejected_writes: u64,
    faults: BTreeMap<FaultKind, u64>,
}

impl SimulationTotals {
    /// Adds one simulated cluster's results to the totals.
    fn add(&mut self, result: &RoundResult) {
        self.clusters += 1;
        self.stats.accumulate(&result.stats);
        self.simulated_ms += result.simulated_ms;
        self.attempted_writes += result.writes_sent;
        self.acknowledged_writes += result.writes_acknowledged;
        self.rejected_writes += result.writes_rejected;
        for (kind, count) in &result.fault_counts {
            *self.faults.entry(*kind).or_default() += count;
        }
    }
}

/// Runs the simulation, blocking the current thread.
pub fn run(global_args: &GlobalArgs, args: &SimulateArgs) -> Result<(), CliError> {
    let output = global_args.output();
    if !(0.0..=MAX_MINUTES).contains(&args.minutes) {
        return Err(CliError::Usage(format!(
            "--minutes must be a duration of at most {MAX_MINUTES}"
        )));
    }
    let bytes = check::read_module(&args.file)?;
    let files = args.samples.as_deref().map(check::read_samples).transpose();
    let samples = files
        .map_err(ModuleSimulationError::from)?
        .map(|files| files.into_iter().map(|(_, sample)| sample).collect());
    let seed = args.seed.unwrap_or_else(|| SeededRng::from_system().next_u64() % MAX_RANDOM_SEED);
    let sandbox = Sandbox::new(SandboxLimits::default(), user_cache::open())
        .map_err(ModuleSimulationError::from)?;
    let sandbox = Arc::new(sandbox);
    let setup_error =
        |source| ModuleSimulationError::SetupFailed { file: args.file.clone(), source };
    let module = sandbox.load(&bytes).map_err(|error| setup_error(error.into()))?;
    let options = args.options.as_deref().map_or(Ok(Value::Null), read_options)?;
    let options = check::check_options(&sandbox, &module, options)?;
    // Generate samples from a fixed seed, so that any cluster's run can be reproduced from that
    // cluster's seed alone.
    let module_under_test =
        load_module_under_test(&sandbox, &bytes, options, samples, 0).map_err(setup_error)?;
    let duration_ms = (args.minutes * MS_PER_MINUTE).round() as u64;
    let plans = ClusterPlan::rounds(seed, args.nodes as usize, duration_ms);
    let mut totals = SimulationTotals::default();
    let show_progress = std::io::stderr().is_terminal() && !output.json;
    for plan in &plans {
        let plan = ClusterPlan { faults: args.faults.unwrap_or(plan.faults), ..*plan };
        let result = run_round(&module_under_test, plan);
        totals.add(&result);
        if show_progress {
            print_progress(&totals, plans.len());
        }
        if result.failure.is_some() {
            // Skip shrinking when both `--seed` and `--faults` are given: the user is replaying a
            // run that was already shrunk.
            let is_replay = args.seed.is_some() && args.faults.is_some();
            let (plan, result) = if is_replay {
                (plan, result)
            } else {
                if show_progress {
                    eprint!("\rshrinking the counterexample\x1b[K\r");
                }
                shrink(&module_under_test, plan, result)
            };
            let trace = build_report(&module_under_test, &result, plan.node_count);
            if show_progress {
                eprint!("\x1b[K");
            }
            let trace = trace.expect("a failed run has a trace");
            return Err(report_divergence(
                &output,
                args,
                &module_under_test,
                &plan,
                &totals,
                &trace,
            )?);
        }
    }
    if show_progress {
        eprint!("\x1b[K");
    }
    report_convergence(&output, args, &module_under_test, seed, &totals, sandbox.limits().fuel)
}

/// Updates the progress line on stderr.
fn print_progress(totals: &SimulationTotals, cluster_count: usize) {
    eprint!(
        "\r{} of {cluster_count} clusters, {} writes, {} conflicts merged\x1b[K\r",
        totals.clusters, totals.acknowledged_writes, totals.stats.merge_count
    );
    // Ignore errors, because progress output is optional.
    drop(std::io::stderr().flush());
}

/// Returns the command line that reproduces this run.
fn repro_command(args: &SimulateArgs, plan: &ClusterPlan) -> String {
    let samples = check::input_flags(args.samples.as_deref(), args.options.as_deref());
    // Five decimal places of a minute preserve millisecond precision.
    let minutes = format!("{:.5}", plan.duration_ms as f64 / MS_PER_MINUTE);
    format!(
        "kinfold reconciler simulate {}{samples} --seed {} --nodes {} --minutes {} --faults {}",
        args.file.display(),
        plan.seed,
        plan.node_count,
        minutes.trim_end_matches('0').trim_end_matches('.'),
        plan.faults
    )
}

fn kind(module_under_test: &ModuleUnderTest) -> &'static str {
    module_under_test.kind.display_name()
}

fn totals_to_json(totals: &SimulationTotals) -> serde_json::Value {
    let faults: BTreeMap<&str, u64> =
        totals.faults.iter().map(|(kind, count)| (kind.name(), *count)).collect();
    let merge_stats = &totals.stats;
    json!({
        "clusters": totals.clusters,
        "simulated_minutes": totals.simulated_ms as f64 / MS_PER_MINUTE,
        "writes": {
            "asked": totals.attempted_writes, "acknowledged": totals.acknowledged_writes,
            "unavailable": totals.rejected_writes,
        },
        "folds": {
            "conflicts": merge_stats.merge_count, "most_siblings": merge_stats.max_siblings,
            "unresolved": merge_stats.unresolved_count, "refused": merge_stats.rejected_count,
            "compared": merge_stats.pairs_compared, "max_fuel": merge_stats.max_fuel,
        },
        "faults": faults,
    })
}

fn report_divergence(
    output: &Output,
    args: &SimulateArgs,
    module_under_test: &ModuleUnderTest,
    plan: &ClusterPlan,
    totals: &SimulationTotals,
    trace: &FailureReport,
) -> Result<CliError, CliError> {
    let module = args.file.display().to_string();
    let command = repro_command(args, plan);
    if output.json {
        output.json(&json!({
            "verdict": "diverges", "kind": kind(module_under_test), "digest": module_under_test.digest.to_string(),
            "seed": plan.seed, "divergence": trace.to_json(), "command": command,
            "figures": totals_to_json(totals),
        }))?;
    } else {
        output.line(&format!("{module} does not converge: {}\n", trace.headline))?;
        for line in trace.lines() {
            output.line(&line)?;
        }
        output.line("")?;
        let required_faults = if plan.faults == FaultSet::NONE {
            "no fault was needed: concurrent writes are enough".to_owned()
        } else {
            format!("required faults: {}", plan.faults)
        };
        let omitted = trace.original_write_count.saturating_sub(trace.write_steps.len());
        let omitted = match omitted {
            0 => String::new(),
            count => format!("; {count} irrelevant writes omitted"),
        };
        output.line(&format!("  {required_faults}{omitted}"))?;
        if let Some(law) = trace.violated_law {
            output.line(&format!(
                "  the module is not {law}: kinfold reconciler check {module}{} tests the law \
                 directly",
                check::input_flags(args.samples.as_deref(), args.options.as_deref())
            ))?;
        }
        output.line(&format!("  reproduce: {command}"))?;
        if args.trace {
            let traced_plan = ClusterPlan { records_trace: true, ..*plan };
            output.line("")?;
            for line in run_round(module_under_test, traced_plan).trace {
                output.line(&format!("  {line}"))?;
            }
        }
    }
    Ok(ModuleSimulationError::Diverges { module, command }.into())
}

/// Formats the numbers of merged, unresolved and rejected conflicts.
fn format_conflicts(merge_stats: &MergeStats) -> String {
    let mut conflicts = format!(
        "{} merged, with up to {} siblings",
        merge_stats.merge_count, merge_stats.max_siblings
    );
    if merge_stats.unresolved_count > 0 {
        conflicts.push_str(&format!("; {} left to clients", merge_stats.unresolved_count));
    }
    if merge_stats.rejected_count > 0 {
        conflicts.push_str(&format!("; {} rejected by the module", merge_stats.rejected_count));
    }
    conflicts
}

/// Formats the number of injected faults of each kind.
fn format_fault_counts(faults: &BTreeMap<FaultKind, u64>) -> String {
    let faults: Vec<String> =
        faults.iter().map(|(kind, count)| format!("{} {count}", kind.name())).collect();
    if faults.is_empty() { "none".to_owned() } else { faults.join(", ") }
}

fn report_convergence(
    output: &Output,
    args: &SimulateArgs,
    module_under_test: &ModuleUnderTest,
    seed: u64,
    totals: &SimulationTotals,
    fuel: u64,
) -> Result<(), CliError> {
    let module = args.file.display().to_string();
    let merge_stats = &totals.stats;
    let is_inconclusive = merge_stats.merge_count == 0 || merge_stats.pairs_compared == 0;
    let verdict = if is_inconclusive { "undecided" } else { "converges" };
    let counted_twice =
        operation_counted_twice(module_under_test).map(|operation| format_value(operation));
    if output.json {
        output.json(&json!({
            "verdict": verdict, "kind": kind(module_under_test), "digest": module_under_test.digest.to_string(),
            "seed": seed, "figures": totals_to_json(totals), "counted_twice": counted_twice,
        }))?;
    }
    if is_inconclusive {
        let advice = if module_under_test.may_reject_samples {
            "provide values that the module accepts with --samples DIR"
        } else {
            "increase --minutes, or provide other values with --samples DIR"
        };
        return Err(ModuleSimulationError::Inconclusive { module, advice }.into());
    }
    if output.json {
        return Ok(());
    }
    let minutes = totals.simulated_ms as f64 / MS_PER_MINUTE;
    output.line(&format!(
        "{module} converges: no divergence in {} clusters of {} nodes, \
         {minutes:.1} simulated minutes (seed {seed})\n",
        totals.clusters, args.nodes
    ))?;
    let line = |name: &str, text: String| output.line(&format!("  {name:<10} {text}"));
    line(
        "writes",
        format!(
            "{} acknowledged, {} not (a node or a quorum was unavailable)",
            totals.acknowledged_writes,
            totals.attempted_writes.saturating_sub(totals.acknowledged_writes)
        ),
    )?;
    line("conflicts", format_conflicts(merge_stats))?;
    line(
        "paths",
        format!(
            "{} values merged from the same writes in different orders, all equal",
            merge_stats.pairs_compared
        ),
    )?;
    line("replicas", "byte-identical after healing; every node returns the same value".to_owned())?;
    if let Some(operation) = counted_twice {
        line(
            "retries",
            format!(
                "{operation} counts twice if two replicas apply it, which takes r=1, w=1 or two \
                 faults; implement apply-once to deduplicate that too"
            ),
        )?;
    }
    line("faults", format_fault_counts(&totals.faults))?;
    line("fuel", format!("at most {} of {fuel} for one call", merge_stats.max_fuel))
}
