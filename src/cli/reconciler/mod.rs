//! `kinfold reconciler`: the commands for the modules that fold siblings, one in each file.
//!
//! Each command consists of its arguments and a `run` function. Texts about modules that several
//! commands show are made here, so that they are the same everywhere.

use clap::Subcommand;
use kinfold_client::path::segment;
use serde_json::Value;

use super::Common;
use super::check::{self, CheckArgs};
use super::error::CliError;
use super::output::cell;

mod build;
mod delete;
mod dry_run;
mod failures;
mod list;
mod new;
mod push;
mod replay;
mod rollback;
mod show;
pub(super) mod simulate;
mod toolchain;
mod vendored;

pub use build::BuildError;
pub use dry_run::expect_changed;
pub use new::NewError;
pub use rollback::PATIENCE_MS;

/// How many hex digits of a digest are shown: enough to distinguish the versions of a module.
const SHORT_DIGEST_CHARS: usize = 12;

#[derive(Subcommand, Debug)]
pub enum ReconcilerCommand {
    /// Make a crate with a merge to begin with
    #[command(after_help = new::EXAMPLES)]
    New(new::NewArgs),
    /// Build a crate into a module
    Build(build::BuildArgs),
    /// Upload a module
    #[command(after_help = push::EXAMPLES)]
    Push(push::PushArgs),
    /// Try a module on what a table stores, and change nothing
    #[command(after_help = dry_run::EXAMPLES)]
    DryRun(dry_run::DryRunArgs),
    /// List the modules
    List,
    /// Show a module, its versions, and how it fares
    Show(show::ShowArgs),
    /// List the stored items that a module cannot fold or read
    #[command(after_help = failures::EXAMPLES)]
    Failures(failures::FailuresArgs),
    /// Make an earlier version of a module current again
    #[command(after_help = rollback::EXAMPLES)]
    Rollback(rollback::RollbackArgs),
    /// Forget a module that no table names
    Delete(delete::DeleteArgs),
    /// Search for siblings that a module folds wrong, without a server
    Check(CheckArgs),
    /// Fold a stored item's versions on this machine
    #[command(after_help = replay::EXAMPLES)]
    Replay(replay::ReplayArgs),
    /// Play clusters that fold with a module while the network between them fails
    Simulate(simulate::SimulateArgs),
}

pub async fn run(common: &Common, command: ReconcilerCommand) -> Result<(), CliError> {
    match command {
        ReconcilerCommand::New(args) => new::run(common, args),
        ReconcilerCommand::Build(args) => build::run(common, &args),
        ReconcilerCommand::Push(args) => push::run(common, args).await,
        ReconcilerCommand::DryRun(args) => dry_run::run(common, args).await,
        ReconcilerCommand::List => list::run(common).await,
        ReconcilerCommand::Show(args) => show::run(common, args).await,
        ReconcilerCommand::Failures(args) => failures::run(common, args).await,
        ReconcilerCommand::Rollback(args) => rollback::run(common, args).await,
        ReconcilerCommand::Delete(args) => delete::run(common, args).await,
        ReconcilerCommand::Check(args) => check::run(common, &args),
        ReconcilerCommand::Replay(args) => replay::run(common, args).await,
        ReconcilerCommand::Simulate(args) => simulate::run(common, &args),
    }
}

/// The path of a module.
fn path(name: &str) -> String {
    format!("/v1/reconcilers/{}", segment(name.as_bytes()))
}

/// The beginning of a digest, for people.
fn short_digest(digest: &Value) -> String {
    let text = cell(digest);
    let hex = text.strip_prefix("sha256:").unwrap_or(&text);
    hex.chars().take(SHORT_DIGEST_CHARS).collect()
}

/// The kind of a module, in a few words.
fn kind(module: &Value) -> String {
    let only = if module["strict_only"] == true { ", strict" } else { "" };
    cell(&module["kind"]) + only
}

/// The result of the law check, in a few words.
fn laws(laws: &Value) -> String {
    match (&laws["verdict"], &laws["law"], &laws["cases"]) {
        (_, Value::String(law), _) => format!("UNLAWFUL: not {law}"),
        (_, _, Value::Number(cases)) => format!("no counterexample in {cases} cases"),
        (verdict, ..) => cell(verdict),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn laws_are_said_in_words() {
        for (answer, words) in [
            (
                json!({"verdict": "no counterexample", "cases": 400}),
                "no counterexample in 400 cases",
            ),
            (json!({"verdict": "unchecked"}), "unchecked"),
            (
                json!({"verdict": "unlawful", "law": "idempotent", "counterexample": "…"}),
                "UNLAWFUL: not idempotent",
            ),
            (Value::Null, "-"),
        ] {
            assert_eq!(laws(&answer), words);
        }
    }
}
