//! `kinfold reconciler check`: runs the law check (property tests of a merge module) locally, as a
//! node does on upload.
//!
//! Guarantees: a counterexample is printed in full, with the command that reproduces it. The exit
//! code is 0 only if some cases ran and none violated a law.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::Args;
use kinfold_base::clock::{Clock, SeededRng, SystemClock};
use kinfold_base::text;
use kinfold_bench::report::format_thousands;
use kinfold_cluster::catalog::{ModuleKind, ModuleOptions};
use kinfold_reconcile::laws::{
    self, Counterexample, DEFAULT_CASES, Report, Samples, SamplesError, Settings, Verdict,
};
use kinfold_reconcile::user_cache;
use kinfold_reconcile::wasm::{
    ConfiguredModule, InvalidModule, LoadedModule, Sandbox, SandboxError, SandboxLimits, link_wasi,
};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::error::CliError;
use super::table::read_options;
use super::{GlobalArgs, item};

/// The number of skipped sample files that a report names.
const MAX_NAMED_SAMPLES: usize = 10;

const EXAMPLES: &str = "\
Replicas merge siblings in any order, in any grouping and more than once. A module that
satisfies the laws gives the same result on all of them. A counterexample includes the seed
that reproduces it. Passing the check is not a proof.

Examples:
  kinfold reconciler check my_merge.wasm
  kinfold reconciler check my_merge.wasm --samples carts/ --cases 100000

Exit codes:
  0 no counterexample   1 counterexample or invalid module   2 usage error
  6 unchecked: the module resolved none of the cases";

/// Test whether a module's merge result depends on the order, grouping or repetition of siblings
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct CheckArgs {
    /// Module file: a WebAssembly component, or a core module with embedded type information
    file: PathBuf,
    /// Generate cases from the files in this directory (one value or operation each) instead of the
    /// module's own samples
    #[arg(long, value_name = "DIR")]
    samples: Option<PathBuf>,
    /// Number of test cases [default: 1000, or as many as a slow module completes in some seconds]
    #[arg(long)]
    cases: Option<u64>,
    /// Random seed, to reproduce an earlier run
    #[arg(long)]
    seed: Option<u64>,
    /// The `reconciler_options` that the module receives
    #[arg(long, value_name = "JSON|FILE")]
    options: Option<String>,
}

/// An error that prevented the property tests of a merge module (the law check) from running.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{}: {source}; nodes would reject it too", file.display())]
    Invalid { file: PathBuf, source: InvalidModule },
    #[error(transparent)]
    Samples(#[from] SamplesError),
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
}

/// The report of a merge module's property tests (the law check), with the command's arguments and
/// duration.
struct LawCheckResult<'a> {
    args: &'a CheckArgs,
    report: Report,
    kind: ModuleKind,
    digest: String,
    elapsed_us: u64,
}

/// Reads a module file, and links its WASI imports as an upload would.
pub fn read_module(file: &Path) -> Result<Bytes, CliError> {
    let bytes = item::read_input(Some(file))?;
    let linked = link_wasi(bytes.into())
        .map_err(|source| CheckError::Invalid { file: file.to_owned(), source })?;
    Ok(linked.bytes)
}

/// Reads the files of `--samples`. A JSON file loses the byte order mark that an editor has added.
pub fn read_samples(dir: &Path) -> Result<Vec<(PathBuf, Vec<u8>)>, SamplesError> {
    let mut files = Samples::read_files(dir)?;
    for (_, bytes) in &mut files {
        normalize_json_file(bytes);
    }
    Ok(files)
}

/// Returns the flags with which another command gets the same samples and options.
pub fn input_flags(samples: Option<&Path>, options: Option<&str>) -> String {
    let samples = samples.map(|dir| format!(" --samples {}", dir.display()));
    let options = options.map(|options| format!(" --options '{}'", options.replace('\'', r"'\''")));
    samples.into_iter().chain(options).collect()
}

/// Converts a JSON file to UTF-8 without a byte order mark. Returns false if it is not JSON.
pub fn normalize_json_file(bytes: &mut Vec<u8>) -> bool {
    let json = text::as_utf8(bytes).ok();
    let Some(json) = json.filter(|json| serde_json::from_slice::<IgnoredAny>(json).is_ok()) else {
        return false;
    };
    *bytes = json.into_owned();
    true
}

/// Converts a table's `reconciler_options`, and fails unless the module accepts them.
pub fn check_options(
    sandbox: &Sandbox,
    module: &LoadedModule,
    options: Value,
) -> Result<Option<ModuleOptions>, CliError> {
    let invalid = |error: &dyn std::fmt::Display| CliError::Usage(format!("--options: {error}"));
    let options: Option<ModuleOptions> =
        serde_json::from_value(options).map_err(|error| invalid(&error))?;
    if let Some(options) = &options {
        sandbox.check_options(module, options).map_err(|error| invalid(&error))?;
    }
    Ok(options)
}

/// Returns a note for each of the first sample files that a merge function rejects.
fn skipped_samples(
    sandbox: &Sandbox,
    module: ConfiguredModule<'_>,
    files: &[(PathBuf, Vec<u8>)],
) -> Vec<String> {
    let values = files.iter().filter(|_| module.kind() == ModuleKind::Reconciler);
    let notes = values.filter_map(|(path, value)| {
        let error = laws::check_value(sandbox, module, value).err()?;
        Some(format!("{} was skipped: the module {error}", path.display()))
    });
    notes.take(MAX_NAMED_SAMPLES).collect()
}

/// Runs the property tests of a merge module (the law check), blocking the current thread.
pub fn run(global_args: &GlobalArgs, args: &CheckArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let bytes = read_module(&args.file)?;
    let files = args.samples.as_deref().map(read_samples).transpose().map_err(CheckError::from)?;
    let samples = files.as_ref().map_or(Samples::Module, |files| {
        Samples::Given(files.iter().map(|(_, sample)| sample.clone()).collect())
    });
    let seed = args.seed.unwrap_or_else(|| SeededRng::from_system().next_u64());
    let sandbox =
        Sandbox::new(SandboxLimits::default(), user_cache::open()).map_err(CheckError::from)?;
    let prepared_module = sandbox
        .prepare(&bytes)
        .map_err(|source| CheckError::Invalid { file: args.file.clone(), source })?;
    let options = args.options.as_deref().map_or(Ok(Value::Null), read_options)?;
    let options = check_options(&sandbox, &prepared_module, options)?;
    let module = prepared_module.with_options(options.as_ref());
    let settings = Settings::new(seed, args.cases.unwrap_or(DEFAULT_CASES));
    let clock = SystemClock::new();
    let started_us = clock.now().wall_us;
    let template = "{bar:32} {human_pos} of {human_len} cases, {per_sec}, {eta} left";
    let bar = output.progress_bar(Some(settings.cases), template);
    let check = if args.cases.is_some() { laws::check } else { laws::check_default };
    let mut report = check(&sandbox, module, &samples, settings, &mut |completed_cases| {
        bar.set_position(completed_cases);
        ControlFlow::Continue(())
    });
    bar.finish_and_clear();
    report.notes.extend(skipped_samples(&sandbox, module, &files.unwrap_or_default()));
    let result = LawCheckResult {
        args,
        report,
        kind: prepared_module.kind(),
        digest: prepared_module.digest().to_string(),
        elapsed_us: clock.now().wall_us.saturating_sub(started_us),
    };
    if output.json {
        output.json(&result.to_json())?;
    } else {
        output.line(&result.format_report())?;
    }
    let module = args.file.display().to_string();
    match result.report.verdict {
        Verdict::NoCounterexample { .. } => Ok(()),
        Verdict::Unchecked { .. } => Err(CliError::Unchecked { module }),
        Verdict::Violated(counterexample) => Err(CliError::LawViolated {
            module,
            law: counterexample.law.name().to_owned(),
            advice: "fix the module and check it again with the same --seed",
        }),
    }
}

impl LawCheckResult<'_> {
    fn kind(&self) -> &'static str {
        self.kind.display_name()
    }

    fn cases_per_second(&self) -> u64 {
        self.report.tried * 1_000_000 / self.elapsed_us.max(1)
    }

    fn to_json(&self) -> Value {
        let report = &self.report;
        let mut document = json!({
            "kind": self.kind(),
            "digest": self.digest,
            "seed": report.seed,
            "tried": report.tried,
            "cut_short": report.is_cut_short,
            "unresolved": report.unresolved,
            "refused": report.refused,
            "calls": report.calls,
            "took_ms": self.elapsed_us / 1000,
            "cases_per_second": self.cases_per_second(),
            "largest_output_bytes": report.largest_output_bytes,
            "notes": report.notes,
        });
        if let Some(usage) = &report.usage {
            document["fuel"] = json!({
                "most_of_a_call": usage.fuel_peak,
                "limit": usage.fuel_limit,
            });
            document["memory_bytes"] = json!({
                "most_of_a_call": usage.memory_peak_bytes,
                "limit": usage.memory_limit_bytes,
            });
        }
        match &report.verdict {
            Verdict::NoCounterexample { cases } => {
                document["verdict"] = json!("no counterexample");
                document["cases"] = json!(cases);
            }
            Verdict::Unchecked { reason } => {
                document["verdict"] = json!("unchecked");
                document["reason"] = json!(reason);
            }
            Verdict::Violated(counterexample) => {
                document["verdict"] = json!("unlawful");
                document["counterexample"] = counterexample.to_json();
                document["text"] = json!(counterexample.report(&self.rerun_command()));
            }
        }
        document
    }

    /// Returns the command line that repeats this check, without `--seed` and `--cases`.
    fn rerun_command(&self) -> String {
        let CheckArgs { file, samples, options, .. } = self.args;
        format!(
            "kinfold reconciler check {}{}",
            file.display(),
            input_flags(samples.as_deref(), options.as_deref())
        )
    }

    fn format_report(&self) -> String {
        let report = &self.report;
        let file = self.args.file.display();
        let kind = self.kind();
        let verdict = match &report.verdict {
            Verdict::Violated(counterexample) => return self.format_violation(counterexample),
            Verdict::NoCounterexample { cases } => {
                let limit = if report.is_cut_short { "; the check was cut short" } else { "" };
                format!("no counterexample in {cases} cases (seed {}){limit}", report.seed)
            }
            Verdict::Unchecked { reason } => format!("UNCHECKED: {reason} with --samples"),
        };
        let mut lines = vec![format!("{file}: {kind}, {verdict}")];
        lines.extend(self.format_stats());
        lines.extend(report.notes.iter().map(|note| format!("  note: {note}")));
        lines.join("\n")
    }

    fn format_violation(&self, counterexample: &Counterexample) -> String {
        let mut lines = vec![counterexample.report(&self.rerun_command())];
        lines.extend(self.format_stats());
        lines.join("\n")
    }

    /// Formats the check's throughput and the peak resource use of a single module call.
    fn format_stats(&self) -> Vec<String> {
        let report = &self.report;
        let mut lines = vec![format!(
            "  {} cases tried in {:.1} s ({} per second), {} calls",
            format_thousands(report.tried),
            self.elapsed_us as f64 / 1e6,
            format_thousands(self.cases_per_second()),
            format_thousands(report.calls),
        )];
        if let Some(usage) = &report.usage {
            lines.push(format!(
                "  maximum per call: fuel {} of {}, memory {} of {} KiB, output {} of {} bytes",
                format_thousands(usage.fuel_peak),
                format_thousands(usage.fuel_limit),
                format_thousands(usage.memory_peak_bytes >> 10),
                format_thousands(usage.memory_limit_bytes >> 10),
                format_thousands(report.largest_output_bytes),
                format_thousands(usage.output_limit_bytes),
            ));
        }
        lines
    }
}
