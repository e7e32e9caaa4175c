//! `kinfold simulate`: runs deterministic cluster simulations with injected faults, searching for a
//! seed that violates an invariant.
//!
//! Guarantees: each failing seed is printed with the command that reproduces it. The
//! exit code is 0 only if no seed failed and, in a large sample of unmodified plans, every check
//! ran at least once.

mod sites;

use std::collections::BTreeMap;
use std::io::{IsTerminal, Write};
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use kinfold_base::clock::{Clock, SeededRng, SystemClock};
use kinfold_simulation::coverage::format_counts;
use kinfold_simulation::detection::FailureDetectorStats;
use kinfold_simulation::explore::{self, RunResult};
use kinfold_simulation::faults::{FaultSet, UnknownFault};
use kinfold_simulation::plan::{SimulationPlan, Tempo};
use serde_json::{Value, json};

use self::sites::SiteTotals;
use super::GlobalArgs;
use super::error::CliError;
use super::output::Output;

/// How long to search for failing seeds by default.
const DEFAULT_SEARCH_DURATION: Duration = Duration::from_secs(60);
/// Maximum number of seeds simulated in parallel. Larger machines are assumed to be shared with
/// other work.
const MAX_THREADS: usize = 64;
/// Exclusive upper bound for the first random seed, which keeps seeds easy to type.
const MAX_RANDOM_SEED: u64 = 1 << 32;
/// Minimum number of simulated seeds at which the command fails if some invariant check never ran.
/// The rarest check runs in about one seed in twenty, so a smaller sample may miss it by chance.
const FULL_COVERAGE_SEEDS: u64 = 200;
/// One in this many seeds has an operator instead of faults.
const OPERATOR_ONE_IN: u64 = 3;
const MS_PER_MINUTE: f64 = 60_000.0;
const MS_PER_HOUR: f64 = 3_600_000.0;

const EXAMPLES: &str = "\
Runs the real node code on a simulated network, disks and clocks. A seed always reproduces the
same run. Hectic runs inject many faults within seconds; calm runs simulate ten minutes with
production timing. In one seed of three, an operator follows the manual's procedures instead.

With --sites, each seed has a second run, in which an operator promotes, recovers, restores
and clones sites with standby tables. Only the seed and --sites determine that run.

The report lists in how many seeds each check ran. With 200 seeds or more, and without
--faults, --nodes, --sites, --operator and --minutes, a check that never ran fails the command.

Examples:
  kinfold simulate --for 10m                              search for a failing seed
  kinfold simulate --seeds 0..1000 --tempo hectic --strict
  kinfold simulate --seeds 0..100 --tempo hectic --sites 3
  kinfold simulate --seeds 0..100 --operator
  kinfold simulate --seed 7 --minutes 3 --tempo calm --nodes 5
  kinfold simulate --seed 7 --faults kill,partition --trace";

/// Simulate clusters with injected faults and check that no data is lost
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct SimulateArgs {
    /// Run this seed
    #[arg(long, conflicts_with_all = ["seeds", "time"])]
    seed: Option<u64>,
    /// Run this range of seeds (end exclusive)
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    seeds: Option<Range<u64>>,
    /// Run random seeds for this duration, such as 90s or 8h [default: 1m]
    #[arg(long = "for", value_name = "TIME", value_parser = crate::config::units::parse_duration)]
    time: Option<Duration>,
    /// Simulated minutes per run
    #[arg(long)]
    minutes: Option<f64>,
    /// Timing profile of the simulated clusters and clients
    #[arg(long, value_enum, default_value = "both")]
    tempo: TempoArg,
    /// Number of nodes per cluster [default: chosen by the seed]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=50))]
    nodes: Option<u64>,
    /// Comma-separated faults to inject, or none [default: chosen by the seed]
    #[arg(long, value_parser = faults)]
    faults: Option<FaultSet>,
    /// Follow the manual's procedures in every run, instead of injecting faults
    #[arg(long, conflicts_with_all = ["faults", "minutes", "sites"])]
    operator: bool,
    /// Include a strict table in every cluster, regardless of the seed
    #[arg(long)]
    strict: bool,
    /// Run 2 or 3 clusters that replicate over a faulty link, with standbys and promotions
    #[arg(long, conflicts_with = "strict", value_parser = clap::value_parser!(u64).range(2..=3))]
    sites: Option<u64>,
    /// Number of seeds to run in parallel [default: the number of cores]
    #[arg(long)]
    threads: Option<usize>,
    /// Print the event trace of the failing item
    #[arg(long)]
    trace: bool,
}

/// The timing profile of simulated clusters and clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum TempoArg {
    /// Runs of a few seconds with frequent faults
    Hectic,
    /// Runs of several minutes with production timings
    Calm,
    /// Hectic for even seeds, calm for odd seeds
    Both,
}

fn seeds(text: &str) -> Result<Range<u64>, String> {
    let parsed = text
        .split_once("..")
        .and_then(|(from, to)| Some(from.trim().parse().ok()?..to.trim().parse().ok()?));
    match parsed {
        Some(range) if range.start < range.end => Ok(range),
        _ => Err("expected a range of seeds, such as 0..1000".to_owned()),
    }
}

fn faults(text: &str) -> Result<FaultSet, UnknownFault> {
    text.parse()
}

impl SimulateArgs {
    fn plan(&self, seed: u64) -> SimulationPlan {
        let tempo = match self.tempo {
            TempoArg::Hectic => Tempo::Hectic,
            TempoArg::Calm => Tempo::Calm,
            TempoArg::Both if seed.is_multiple_of(2) => Tempo::Hectic,
            TempoArg::Both => Tempo::Calm,
        };
        let mut plan = SimulationPlan::from_seed(seed, tempo);
        if self.strict {
            plan = plan.with_strict_table();
        }
        if let Some(sites) = self.sites {
            plan = plan.with_sites(sites as usize);
        }
        if let Some(minutes) = self.minutes {
            plan.duration_ms = (minutes * MS_PER_MINUTE) as u64;
        }
        if let Some(nodes) = self.nodes {
            plan.settings.node_count = nodes as usize;
        }
        if let Some(faults) = self.faults {
            plan = plan.with_faults(faults);
        }
        let is_operator_seed =
            SeededRng::from_seed(seed).next_u64().is_multiple_of(OPERATOR_ONE_IN);
        if self.operator || is_operator_seed && !self.restricts_scenarios() {
            plan = plan.with_operator(seed);
        }
        plan
    }

    /// Returns whether an option excludes some of the scenarios that seeds can select.
    fn restricts_scenarios(&self) -> bool {
        self.operator
            || self.faults.is_some()
            || self.nodes.is_some()
            || self.minutes.is_some()
            || self.sites.is_some()
    }

    /// Returns whether a run of `seeds` seeds must have exercised every invariant check. False for
    /// small samples, and if an option such as `--faults` could make a check inapplicable.
    fn expects_every_check(&self, seeds: u64) -> bool {
        seeds >= FULL_COVERAGE_SEEDS && !self.restricts_scenarios()
    }

    /// Returns the seeds to run. Without `--seed` or `--seeds`, the range starts at a random seed
    /// and is open-ended.
    fn seed_range(&self) -> Range<u64> {
        match (self.seed, &self.seeds) {
            (Some(seed), _) => seed..seed.saturating_add(1),
            (None, Some(range)) => range.clone(),
            (None, None) => {
                let first_seed = SeededRng::from_system().next_u64() % MAX_RANDOM_SEED;
                first_seed..u64::MAX
            }
        }
    }
}

/// Results aggregated over all simulation runs.
#[derive(Default)]
struct SimulationTotals {
    seed_count: u64,
    stats: RunResult,
    failed_runs: Vec<(u64, RunResult)>,
    sites: SiteTotals,
}

impl SimulationTotals {
    fn failure_count(&self) -> usize {
        self.failed_runs.len() + self.sites.failures.len()
    }
}

/// Runs `kinfold simulate`.
pub fn run(global_args: &GlobalArgs, args: &SimulateArgs) -> Result<(), CliError> {
    let output = global_args.output();
    if args.minutes.is_some_and(|minutes| !(0.0..1e9).contains(&minutes)) {
        return Err(CliError::Usage("--minutes must be a non-negative number".to_owned()));
    }
    if args.operator && args.nodes.is_some_and(|nodes| nodes < 3) {
        return Err(CliError::Usage("--operator needs at least 3 nodes".to_owned()));
    }
    if let Ok(name) = std::env::var("KINFOLD_BROKEN") {
        kinfold_causality::planted_bugs::enable_for_process(name);
    }
    explore::capture_panics();
    sites::print_panics();
    let clock = SystemClock::new();
    let range = args.seed_range();
    let is_open_ended = args.seed.is_none() && args.seeds.is_none();
    let time_limit_ms = match args.time {
        Some(time) => Some(time),
        None => is_open_ended.then_some(DEFAULT_SEARCH_DURATION),
    }
    .map(|time| time.as_millis() as u64);
    let totals = run_seeds(args, &range, time_limit_ms, &clock);
    let elapsed_real_ms = clock.now().monotonic_ms.max(1);
    if std::io::stderr().is_terminal() {
        eprint!("\x1b[K");
    }
    let failures: Vec<FailedSeed> = totals
        .failed_runs
        .iter()
        .map(|(seed, result)| FailedSeed::shrink(*seed, args.plan(*seed), result, args.trace))
        .chain(totals.sites.failures.iter().cloned())
        .collect();
    print_report(&output, &totals, &failures, elapsed_real_ms)?;
    if args.trace {
        for failure in &failures {
            failure.print_trace(&output)?;
        }
    }
    if let Some(first) = failures.first() {
        return Err(CliError::InvariantViolated {
            failed: failures.len(),
            seeds: totals.seed_count,
            first: first.command.clone(),
        });
    }
    let unexercised_checks = totals.stats.coverage.unevaluated_checks();
    if args.expects_every_check(totals.seed_count) && !unexercised_checks.is_empty() {
        return Err(CliError::ChecksNeverRan {
            checks: unexercised_checks.join(", "),
            seeds: totals.seed_count,
        });
    }
    Ok(())
}

fn run_seeds(
    args: &SimulateArgs,
    range: &Range<u64>,
    time_limit_ms: Option<u64>,
    clock: &SystemClock,
) -> SimulationTotals {
    let next_seed = AtomicU64::new(range.start);
    let should_stop = AtomicBool::new(false);
    let totals = Mutex::new(SimulationTotals::default());
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let seed_count = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
    let threads = args.threads.unwrap_or(cores).clamp(1, MAX_THREADS).min(seed_count);
    let worker = || {
        loop {
            let elapsed_ms = clock.now().monotonic_ms;
            if should_stop.load(Ordering::Relaxed)
                || time_limit_ms.is_some_and(|limit_ms| elapsed_ms >= limit_ms)
            {
                return;
            }
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= range.end {
                return;
            }
            let result = explore::run_seed(seed, args.plan(seed));
            // A seed that has already failed is reported only once.
            let site_count = args.sites.filter(|_| result.violation.is_none());
            let site_run = site_count.map(|site_count| sites::run_seed(seed, site_count));
            let mut totals = totals.lock().expect("no thread panics while holding the lock");
            totals.seed_count += 1;
            totals.stats.merge(&result);
            if result.violation.is_some() {
                // Record the failed run; it is minimized and reported after the search.
                totals.failed_runs.push((seed, result));
            }
            if let Some(run) = site_run {
                totals.sites.add(run);
            }
            if totals.failure_count() >= explore::MAX_FAILURES {
                should_stop.store(true, Ordering::Relaxed);
            }
            print_progress(&totals, elapsed_ms, time_limit_ms);
        }
    };
    // This thread is inside a Tokio runtime, so it cannot run the one of a site simulation.
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(worker);
        }
    });
    totals.into_inner().expect("no thread panics while holding the lock")
}

/// Updates the progress line on stderr, if it is a terminal.
fn print_progress(totals: &SimulationTotals, elapsed_ms: u64, time_limit_ms: Option<u64>) {
    if !std::io::stderr().is_terminal() {
        return;
    }
    let hours = totals.stats.simulated_ms as f64 / MS_PER_HOUR;
    let limit_suffix = time_limit_ms
        .map_or(String::new(), |time_limit_ms| format!(" of {}", time_limit_ms / 1000));
    eprint!(
        "\r{} s{limit_suffix}: {} seeds, {hours:.1} simulated hours, {} failed\x1b[K\r",
        elapsed_ms / 1000,
        totals.seed_count,
        totals.failure_count()
    );
    // Ignore errors, because progress output is optional.
    drop(std::io::stderr().flush());
}

/// A seed whose simulation failed, with the command that reproduces the failure.
#[derive(Clone)]
struct FailedSeed {
    seed: u64,
    description: String,
    command: String,
    trace: Vec<String>,
}

impl FailedSeed {
    fn shrink(seed: u64, plan: SimulationPlan, result: &RunResult, records_trace: bool) -> Self {
        let violation = result.violation.as_ref().expect("a failed run has a violation");
        let plan = explore::shrink_plan(seed, plan, violation);
        let rerun = explore::run_seed(seed, SimulationPlan { records_trace, ..plan });
        let description = rerun.violation.as_ref().unwrap_or(violation).to_string();
        let command = explore::replay_command(seed, &plan);
        FailedSeed { seed, description, command, trace: rerun.trace }
    }

    fn print_trace(&self, output: &Output) -> Result<(), CliError> {
        if output.json {
            return Ok(());
        }
        output.line(&format!("\nseed {}: {}", self.seed, self.description))?;
        for line in &self.trace {
            output.line(&format!("  {line}"))?;
        }
        Ok(())
    }
}

fn percentiles_json(times_ms: &[u64]) -> Value {
    let percentile = |percent| FailureDetectorStats::percentile_ms(times_ms, percent);
    json!({
        "count": times_ms.len(),
        "p50_ms": percentile(50),
        "p99_ms": percentile(99),
    })
}

/// Formats the count, median and p99 of failure detection times.
fn format_detection_times(times_ms: &[u64]) -> String {
    let percentile = |percent| {
        let ms = FailureDetectorStats::percentile_ms(times_ms, percent).unwrap_or(0);
        ms as f64 / 1000.0
    };
    let (p50, p99) = (percentile(50), percentile(99));
    format!("{} times, median {p50:.2} s, p99 {p99:.2} s", times_ms.len())
}

fn print_report(
    output: &Output,
    totals: &SimulationTotals,
    failures: &[FailedSeed],
    elapsed_real_ms: u64,
) -> Result<(), CliError> {
    let stats = &totals.stats;
    let simulated_hours = stats.simulated_ms as f64 / MS_PER_HOUR;
    let hours_per_hour = stats.simulated_ms as f64 / elapsed_real_ms as f64;
    let faults: BTreeMap<&str, u64> =
        stats.fault_counts.iter().map(|(kind, count)| (kind.name(), *count)).collect();
    let (detection, coverage) = (&stats.failure_detector_stats, &stats.coverage);
    if output.json {
        let failed: Vec<Value> = failures
            .iter()
            .map(|failure| {
                json!({"seed": failure.seed, "what": failure.description, "command": failure.command})
            })
            .collect();
        return output.json(&json!({
            "seeds": totals.seed_count,
            "simulated_hours": simulated_hours,
            "simulated_hours_per_hour": hours_per_hour,
            "events": stats.event_count,
            "operations": stats.operation_count,
            "acknowledged": stats.acknowledged_writes,
            "unavailable": stats.rejected_requests,
            "strict_answers": stats.strict_response_count,
            "faults": faults,
            "checks": coverage.checks().collect::<BTreeMap<_, _>>(),
            "limits": coverage.limits().collect::<BTreeMap<_, _>>(),
            "exemptions": coverage.exemptions().collect::<BTreeMap<_, _>>(),
            "procedures": totals.sites.procedures,
            "remedies": totals.sites.remedies,
            "detection": {
                "killed": percentiles_json(&detection.kill_detection_ms),
                "silent": percentiles_json(&detection.silent_detection_ms),
                "false_positives": detection.false_positives,
                "excused": detection.fault_induced_suspicions,
                "short_pauses": detection.short_pauses,
            },
            "failed": failed,
        }));
    }
    output.line(&format!(
        "{} seeds, {simulated_hours:.2} simulated hours ({hours_per_hour:.0} per hour), {} events",
        totals.seed_count, stats.event_count
    ))?;
    output.line(&format!(
        "{} operations: {} writes acknowledged, {} rejected; {} responses from strict tables",
        stats.operation_count,
        stats.acknowledged_writes,
        stats.rejected_requests,
        stats.strict_response_count
    ))?;
    let counts: Vec<String> =
        faults.iter().map(|(name, count)| format!("{name} {count}")).collect();
    output.line(&format!("faults: {}", counts.join(", ")))?;
    let checks = format_counts(coverage.checks());
    output.line(&format!("seeds in which each check ran: {checks}"))?;
    let limits = format_counts(coverage.limits());
    output.line(&format!("times that each internal limit was reached: {limits}"))?;
    let exemptions = format_counts(coverage.exemptions());
    output.line(&format!("seeds that hit a documented limit: {exemptions}"))?;
    output.line(&format!(
        "killed processes detected {}; unresponsive hosts {}",
        format_detection_times(&detection.kill_detection_ms),
        format_detection_times(&detection.silent_detection_ms)
    ))?;
    output.line(&format!(
        "{} nodes wrongly marked down, {} because of a fault; {} pauses of up to 2 s",
        detection.false_positives, detection.fault_induced_suspicions, detection.short_pauses
    ))?;
    totals.sites.print(output)?;
    for failure in failures {
        output.line(&format!("seed {} failed: {}", failure.seed, failure.description))?;
        output.line(&format!("  {}", failure.command))?;
    }
    Ok(())
}
