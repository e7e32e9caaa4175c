//! `kinfold table copy`: copies a live table into a new strict table and switches over to it.

use clap::Args;
use clap::builder::PossibleValuesParser;
use kinfold_backup::BackupError;
use kinfold_backup::copy::{self, Copied, CopyPlan};
use serde_json::{Value, json};

use super::Common;
use super::backup::{blocking, many, sources, watcher};
use super::error::CliError;
use super::output::Output;

const EXAMPLES: &str = "\
NEW is closed to clients while it is filled, and gets OLD's settings, unless it is there already and
empty. Interrupted, the same command goes on. Without --switch OLD stays as it is. --switch then
takes some time in which no table takes writes: OLD refuses them with NEW's name (503 `moved`), the
rest is copied, both are compared, and NEW is opened. All nodes have to be up for that.

Examples:
  kinfold table copy stock stock2 --consistency strict            while clients go on
  kinfold table copy stock stock2 --consistency strict --switch   then stock2 takes its place
  kinfold table set stock --moved-to ''                           has stock take writes again";

/// Copy a live table into a new strict table
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct CopyArgs {
    /// Source table
    old: String,
    /// Destination table to create
    new: String,
    /// Consistency model of the new table; strict tables are linearizable
    #[arg(long, required = true, value_parser = PossibleValuesParser::new(["strict"]))]
    consistency: String,
    /// Switch over to NEW after copying; OLD then rejects writes
    #[arg(long)]
    switch: bool,
}

pub async fn run(common: &Common, args: CopyArgs) -> Result<(), CliError> {
    let output = common.output();
    let plan = CopyPlan { from: args.old, to: args.new, switch: args.switch };
    let sources = sources(common)?;
    let mut watch = watcher(&output);
    let asked = plan.clone();
    let copied = blocking(move || copy::copy(&asked, &sources, &mut watch)).await;
    if let Err(CliError::Backup(error)) = &copied {
        list_conflicts(&output, error)?;
    }
    show(&output, &plan, &copied?)
}

/// Prints the items that could not be copied because of conflicts.
fn list_conflicts(output: &Output, error: &BackupError) -> Result<(), CliError> {
    let BackupError::Conflicts { conflicts, more, .. } = error.cause() else {
        return Ok(());
    };
    if output.json {
        let named = conflicts.iter();
        let named = named.map(|(name, why)| json!({"name": name, "why": why}));
        let named: Vec<Value> = named.collect();
        return output.json(&json!({"conflicts": named, "more": more}));
    }
    for (name, why) in conflicts {
        output.line(&format!("{name}: {why}"))?;
    }
    match more {
        0 => Ok(()),
        more => output.line(&format!("and {more} more")),
    }
}

fn show(output: &Output, plan: &CopyPlan, copied: &Copied) -> Result<(), CliError> {
    let CopyPlan { from, to, .. } = plan;
    if output.json {
        return output.json(&json!({
            "from": from,
            "to": to,
            "items": copied.items,
            "sent": copied.sent,
            "resumed": copied.resumed,
            "switched": copied.switched,
            "closed_ms": copied.closed.as_millis() as u64,
        }));
    }
    if copied.was_done {
        return output.line(&format!("{to} has taken the place of {from} already"));
    }
    let items = many(copied.items, "item");
    output.line(&match copied.switched {
        true => format!(
            "{to} has the {items} of {from}, and has taken its place; neither took writes for {:.1} s",
            copied.closed.as_secs_f64()
        ),
        false => format!(
            "{to} has the {items} of {from}, and stays closed: the same command with --switch copies \
             what has changed by then, and opens it"
        ),
    })
}
