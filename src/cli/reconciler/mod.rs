//! `kinfold reconciler`: commands that manage the WASM modules that merge siblings.
//!
//! Each submodule has one command's arguments and its `run` function. This module has the
//! formatting helpers that they share.

use clap::Subcommand;
use kinfold_client::path::segment;
use serde_json::Value;

use super::GlobalArgs;
use super::check::{self, CheckArgs};
use super::error::CliError;
use super::output::cell;

mod build;
mod delete;
mod dry_run;
mod failures;
mod go;
mod javascript;
mod list;
mod logs;
mod new;
mod pull;
pub(super) mod push;
mod replay;
mod rollback;
mod show;
pub(super) mod simulate;
mod toolchain;
mod vendored;

pub use build::BuildError;
pub use dry_run::expect_change_applied;
pub use new::NewCrateError;
pub use rollback::MODULE_CHANGE_TIMEOUT_MS;
pub use toolchain::TOOLCHAIN_DIR_ENV_VAR;

/// Number of hex digits shown of a digest. Enough to distinguish the versions of a module.
const SHORT_DIGEST_CHARS: usize = 12;

#[derive(Subcommand, Debug)]
pub enum ReconcilerCommand {
    /// Create a module project in Rust, TypeScript or JavaScript
    #[command(after_help = new::EXAMPLES)]
    New(new::NewArgs),
    /// Compile a project into a module
    Build(build::BuildArgs),
    /// Upload a module
    #[command(after_help = push::EXAMPLES)]
    Push(push::PushArgs),
    /// Download a module
    Pull(pull::PullArgs),
    /// Test a module against a table's stored items without changing anything
    #[command(after_help = dry_run::EXAMPLES)]
    DryRun(dry_run::DryRunArgs),
    /// List modules
    List,
    /// Show a module's versions, history and health
    Show(show::ShowArgs),
    /// List the stored items that a module cannot merge or read
    #[command(after_help = failures::EXAMPLES)]
    Failures(failures::FailuresArgs),
    /// Show a module's recent panics and messages from all nodes
    #[command(after_help = logs::EXAMPLES)]
    Logs(logs::LogsArgs),
    /// Roll a module back to an earlier version
    #[command(after_help = rollback::EXAMPLES)]
    Rollback(rollback::RollbackArgs),
    /// Delete a module that no table uses
    Delete(delete::DeleteArgs),
    /// Test a module locally for violations of the merge laws
    Check(CheckArgs),
    /// Merge a stored item's siblings locally, for debugging
    #[command(after_help = replay::EXAMPLES)]
    Replay(replay::ReplayArgs),
    /// Check that a module converges in simulated clusters with network faults
    Simulate(simulate::SimulateArgs),
}

pub async fn run(global_args: &GlobalArgs, command: ReconcilerCommand) -> Result<(), CliError> {
    match command {
        ReconcilerCommand::New(args) => new::run(global_args, args),
        ReconcilerCommand::Build(args) => build::run(global_args, &args),
        ReconcilerCommand::Push(args) => push::run(global_args, args).await,
        ReconcilerCommand::Pull(args) => pull::run(global_args, args).await,
        ReconcilerCommand::DryRun(args) => dry_run::run(global_args, args).await,
        ReconcilerCommand::List => list::run(global_args).await,
        ReconcilerCommand::Show(args) => show::run(global_args, args).await,
        ReconcilerCommand::Failures(args) => failures::run(global_args, args).await,
        ReconcilerCommand::Logs(args) => logs::run(global_args, args).await,
        ReconcilerCommand::Rollback(args) => rollback::run(global_args, args).await,
        ReconcilerCommand::Delete(args) => delete::run(global_args, args).await,
        ReconcilerCommand::Check(args) => check::run(global_args, &args),
        ReconcilerCommand::Replay(args) => replay::run(global_args, args).await,
        ReconcilerCommand::Simulate(args) => simulate::run(global_args, &args),
    }
}

/// Returns the HTTP path of a reconciler.
/// Returns the URL path of a module.
pub(super) fn reconciler_path(name: &str) -> String {
    format!("/v1/reconcilers/{}", segment(name.as_bytes()))
}

/// Abbreviates a module digest for display.
fn short_digest(digest: &Value) -> String {
    let text = cell(digest);
    let hex = text.strip_prefix("sha256:").unwrap_or(&text);
    hex.chars().take(SHORT_DIGEST_CHARS).collect()
}

/// Formats a module's kind, noting whether it is for strict tables only.
fn format_kind(module: &Value) -> String {
    let strict_suffix = if module["strict_only"] == true { ", strict" } else { "" };
    cell(&module["kind"]) + strict_suffix
}

/// Summarizes the result of a module's merge property tests (the law check) in one phrase.
fn format_law_check(laws: &Value) -> String {
    let result = match (&laws["verdict"], &laws["law"], &laws["cases"]) {
        (_, Value::String(law), _) => return format!("VIOLATED: not {law}"),
        (_, _, Value::Number(cases)) => format!("no counterexample in {cases} cases"),
        (verdict, ..) => cell(verdict),
    };
    if laws["cut_short"] == true {
        return format!("{result}; the check was cut short by its fuel or time limit");
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn law_check_results_are_summarized() {
        for (response, expected) in [
            (
                json!({"verdict": "no counterexample", "cases": 400}),
                "no counterexample in 400 cases",
            ),
            (
                json!({"verdict": "no counterexample", "cases": 40, "cut_short": true}),
                "no counterexample in 40 cases; the check was cut short by its fuel or time limit",
            ),
            (json!({"verdict": "unchecked"}), "unchecked"),
            (
                json!({"verdict": "unlawful", "law": "idempotent", "counterexample": "…"}),
                "VIOLATED: not idempotent",
            ),
            (Value::Null, "-"),
        ] {
            assert_eq!(format_law_check(&response), expected);
        }
    }
}
