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
use serde_json::json;

use super::super::Common;
use super::super::error::CliError;
use super::super::item;
use super::super::output::Output;
use crate::clock::Dice;
use crate::reconcile::laws::{Samples, SamplesError};
use crate::reconcile::wasm::{Sandbox, SandboxError, SandboxLimits};
use crate::simulation::faults::{FaultKind, FaultSet};
use crate::simulation::trial::ledger::Figures;
use crate::simulation::trial::module::{Untried, subject};
use crate::simulation::trial::tell::{Story, story};
use crate::simulation::trial::{ClusterPlan, FAULTS, Played, Subject, play, shrink};

/// Exclusive upper bound for random seeds, which keeps them easy to type.
const RANDOM_SEEDS: u64 = 1 << 32;
const MS_PER_MINUTE: f64 = 60_000.0;
/// Maximum value of `--minutes`: one week of simulated time.
const MAX_MINUTES: f64 = 10_080.0;

pub const EXAMPLES: &str = "\
Whole clusters are simulated, with the real nodes and the module in the real sandbox.
Clients write the module's samples at all nodes at once while links fail, nodes stop
and clocks are off. In the end everything heals, and what the same writes became by
different paths must be the same. The same seed gives the same run.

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
    /// Write the files in this directory (one value or operation each) instead of the module's own
    /// samples
    #[arg(long, visible_alias = "operations", value_name = "DIR")]
    samples: Option<PathBuf>,
    /// Comma-separated faults to inject, or none [default: chosen by the seed]
    #[arg(long, value_parser = faults)]
    faults: Option<FaultSet>,
    /// Print the full event trace of the diverging item
    #[arg(long)]
    trace: bool,
}

fn faults(text: &str) -> Result<FaultSet, String> {
    let set: FaultSet =
        text.parse().map_err(|error: crate::simulation::faults::UnknownFault| error.to_string())?;
    let possible = FaultSet::of(&FAULTS);
    match set.kinds().find(|kind| !possible.has(*kind)) {
        None => Ok(set),
        Some(kind) => Err(format!(
            "{} takes away what was written, or who holds it, which says nothing of a \
             module; there are: {possible}",
            kind.name()
        )),
    }
}

/// An error from simulating a module.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error("{}: {source}", file.display())]
    Untried { file: PathBuf, source: Untried },
    #[error(transparent)]
    Samples(#[from] SamplesError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    /// The replicas diverged. Their values have already been printed.
    #[error("{module} does not converge; play it again: {command}")]
    Diverges { module: String, command: String },
    #[error("{module} decided none of the conflicts: {advice}")]
    Undecided { module: String, advice: &'static str },
}

/// Statistics summed over all simulated clusters.
#[derive(Default)]
struct Total {
    clusters: u64,
    figures: Figures,
    simulated_ms: u64,
    asked: u64,
    acknowledged: u64,
    unavailable: u64,
    faults: BTreeMap<FaultKind, u64>,
}

impl Total {
    /// Adds one simulated cluster's results to the totals.
    fn add(&mut self, played: &Played) {
        self.clusters += 1;
        self.figures.join(&played.figures);
        self.simulated_ms += played.simulated_ms;
        self.asked += played.asked;
        self.acknowledged += played.acknowledged;
        self.unavailable += played.unavailable;
        for (kind, count) in &played.faults {
            *self.faults.entry(*kind).or_default() += count;
        }
    }
}

/// Runs the simulation, blocking the current thread.
pub fn run(common: &Common, args: &SimulateArgs) -> Result<(), CliError> {
    let output = common.output();
    if !(0.0..=MAX_MINUTES).contains(&args.minutes) {
        return Err(CliError::Usage(format!("--minutes is a time, at most {MAX_MINUTES}")));
    }
    let bytes = item::read_input(Some(&args.file))?;
    let given = match &args.samples {
        None => None,
        Some(folder) => match Samples::from_dir(folder).map_err(TrialError::from)? {
            Samples::Given(samples) => Some(samples),
            Samples::Module => None,
        },
    };
    let seed = args.seed.unwrap_or_else(|| Dice::from_system().next_u64() % RANDOM_SEEDS);
    let sandbox = Sandbox::new(SandboxLimits::default(), None).map_err(TrialError::from)?;
    let sandbox = Arc::new(sandbox);
    // Generate samples from a fixed seed, so that any cluster's run can be reproduced from that
    // cluster's seed alone.
    let subject = subject(&sandbox, &bytes, given, 0)
        .map_err(|source| TrialError::Untried { file: args.file.clone(), source })?;
    let lasts_ms = (args.minutes * MS_PER_MINUTE).round() as u64;
    let plans = ClusterPlan::rounds(seed, args.nodes as usize, lasts_ms);
    let mut total = Total::default();
    let is_watched = std::io::stderr().is_terminal() && !output.json;
    for plan in &plans {
        let plan = ClusterPlan { faults: args.faults.unwrap_or(plan.faults), ..*plan };
        let played = play(&subject, plan);
        total.add(&played);
        if is_watched {
            progress(&total, plans.len());
        }
        if played.trouble.is_some() {
            // An explicit seed and fault list reproduce an already shrunk run, so do not shrink
            // again.
            let is_named = args.seed.is_some() && args.faults.is_some();
            let (plan, played) = if is_named {
                (plan, played)
            } else {
                if is_watched {
                    eprint!("\rmaking it smaller\x1b[K\r");
                }
                shrink(&subject, plan, played)
            };
            let story = story(&subject, &played, plan.nodes);
            if is_watched {
                eprint!("\x1b[K");
            }
            let story = story.expect("a run that fails has a story");
            return Err(diverges(&output, args, &subject, &plan, &total, &story)?);
        }
    }
    if is_watched {
        eprint!("\x1b[K");
    }
    converges(&output, args, &subject, seed, &total, sandbox.limits().fuel)
}

/// Updates the progress line on stderr.
fn progress(total: &Total, of: usize) {
    eprint!(
        "\r{} of {of} clusters, {} writes, {} conflicts folded\x1b[K\r",
        total.clusters, total.acknowledged, total.figures.folds
    );
    // Ignore errors, because progress output is optional.
    drop(std::io::stderr().flush());
}

/// Returns the command line that reproduces this run.
fn command(args: &SimulateArgs, plan: &ClusterPlan) -> String {
    let samples = args.samples.as_ref();
    let samples =
        samples.map_or_else(String::new, |folder| format!(" --samples {}", folder.display()));
    // Five decimal places of a minute preserve millisecond precision.
    let minutes = format!("{:.5}", plan.lasts_ms as f64 / MS_PER_MINUTE);
    format!(
        "kinfold reconciler simulate {}{samples} --seed {} --nodes {} --minutes {} --faults {}",
        args.file.display(),
        plan.seed,
        plan.nodes,
        minutes.trim_end_matches('0').trim_end_matches('.'),
        plan.faults
    )
}

fn kind(subject: &Subject) -> &'static str {
    subject.kind.in_words()
}

fn figures(total: &Total) -> serde_json::Value {
    let faults: BTreeMap<&str, u64> =
        total.faults.iter().map(|(kind, count)| (kind.name(), *count)).collect();
    let folds = &total.figures;
    json!({
        "clusters": total.clusters,
        "simulated_minutes": total.simulated_ms as f64 / MS_PER_MINUTE,
        "writes": {
            "asked": total.asked, "acknowledged": total.acknowledged,
            "unavailable": total.unavailable,
        },
        "folds": {
            "conflicts": folds.folds, "most_siblings": folds.most_siblings,
            "unresolved": folds.unresolved, "refused": folds.refused,
            "compared": folds.compared, "max_fuel": folds.max_fuel,
        },
        "faults": faults,
    })
}

fn diverges(
    output: &Output,
    args: &SimulateArgs,
    subject: &Subject,
    plan: &ClusterPlan,
    total: &Total,
    story: &Story,
) -> Result<CliError, CliError> {
    let module = args.file.display().to_string();
    let command = command(args, plan);
    if output.json {
        output.json(&json!({
            "verdict": "diverges", "kind": kind(subject), "digest": subject.digest.to_string(),
            "seed": plan.seed, "divergence": story.to_json(), "command": command,
            "figures": figures(total),
        }))?;
    } else {
        output.line(&format!("{module} does not converge: {}\n", story.headline))?;
        for line in story.lines() {
            output.line(&line)?;
        }
        output.line("")?;
        let needs = match plan.faults == FaultSet::NONE {
            true => {
                "no fault was needed: clients that write at the same time are enough".to_owned()
            }
            false => format!("it took these faults: {}", plan.faults),
        };
        let left_out = story.of_writes.saturating_sub(story.steps.len());
        let left_out = match left_out {
            0 => String::new(),
            count => format!("; {count} more writes were in it that make no difference"),
        };
        output.line(&format!("  {needs}{left_out}"))?;
        if let Some(law) = story.law {
            output.line(&format!(
                "  the module is not {law}: kinfold reconciler check {module} looks for the law alone"
            ))?;
        }
        output.line(&format!("  again: {command}"))?;
        if args.trace {
            let told = ClusterPlan { story: true, ..*plan };
            output.line("")?;
            for line in play(subject, told).story {
                output.line(&format!("  {line}"))?;
            }
        }
    }
    Ok(TrialError::Diverges { module, command }.into())
}

/// Formats the numbers of merged, unresolved and rejected conflicts.
fn conflicts(folds: &Figures) -> String {
    let mut conflicts =
        format!("{} folded, of up to {} versions", folds.folds, folds.most_siblings);
    if folds.unresolved > 0 {
        conflicts.push_str(&format!("; {} left to clients", folds.unresolved));
    }
    if folds.refused > 0 {
        conflicts.push_str(&format!("; {} refused by the module", folds.refused));
    }
    conflicts
}

/// Formats the number of injected faults of each kind.
fn struck(faults: &BTreeMap<FaultKind, u64>) -> String {
    let faults: Vec<String> =
        faults.iter().map(|(kind, count)| format!("{} {count}", kind.name())).collect();
    match faults.is_empty() {
        true => "none".to_owned(),
        false => faults.join(", "),
    }
}

fn converges(
    output: &Output,
    args: &SimulateArgs,
    subject: &Subject,
    seed: u64,
    total: &Total,
    fuel: u64,
) -> Result<(), CliError> {
    let module = args.file.display().to_string();
    let folds = &total.figures;
    let undecided = folds.folds == 0 || folds.compared == 0;
    let verdict = if undecided { "undecided" } else { "converges" };
    if output.json {
        output.json(&json!({
            "verdict": verdict, "kind": kind(subject), "digest": subject.digest.to_string(),
            "seed": seed, "figures": figures(total),
        }))?;
    }
    if undecided {
        let advice = match subject.lenient {
            true => "give it values that it accepts with --samples DIR",
            false => "play longer with --minutes, or give it other values with --samples DIR",
        };
        return Err(TrialError::Undecided { module, advice }.into());
    }
    if output.json {
        return Ok(());
    }
    let minutes = total.simulated_ms as f64 / MS_PER_MINUTE;
    output.line(&format!(
        "{module} converges: no divergence in {} clusters of {} nodes, \
         {minutes:.1} simulated minutes (seed {seed})\n",
        total.clusters, args.nodes
    ))?;
    let line = |name: &str, text: String| output.line(&format!("  {name:<10} {text}"));
    line(
        "writes",
        format!(
            "{} acknowledged, {} not (a node or a quorum was away)",
            total.acknowledged,
            total.asked.saturating_sub(total.acknowledged)
        ),
    )?;
    line("conflicts", conflicts(folds))?;
    line(
        "paths",
        format!("{} values made of the same writes in different ways, all alike", folds.compared),
    )?;
    line("replicas", "equal byte for byte once healed; every node reads the same".to_owned())?;
    line("faults", struck(&total.faults))?;
    line("fuel", format!("at most {} of {fuel} for one call", folds.max_fuel))
}
