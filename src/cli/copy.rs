//! `kinfold table copy`: copies a live table into a new strict table and switches over to it.

use clap::Args;
use clap::builder::PossibleValuesParser;
use kinfold_backup::BackupError;
use kinfold_backup::copy::{self, CopyPlan, CopyReport};
use serde_json::{Value, json};

use super::GlobalArgs;
use super::backup::{cluster_clients, pluralize, progress_reporter, run_blocking};
use super::error::CliError;
use super::output::Output;

const EXAMPLES: &str = "\
NEW is closed to clients during the copy. It inherits OLD's settings, unless it already exists
and is empty. Rerun the command to resume an interrupted copy. Without --switch, OLD is
unchanged. --switch performs the cutover, during which neither table accepts writes: OLD
rejects them with NEW's name (503 `moved`), the remaining changes are copied, the tables are
compared, and NEW is opened. The cutover requires all nodes to be up. A warning lists the
settings that NEW does not inherit.

Examples:
  kinfold table copy stock stock2 --consistency strict            copy while stock is in use
  kinfold table copy stock stock2 --consistency strict --switch   cut over to stock2
  kinfold table set stock --moved-to ''                           make stock writable again";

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

pub async fn run(global_args: &GlobalArgs, args: CopyArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let plan = CopyPlan { from: args.old, to: args.new, switch_over: args.switch };
    let sources = cluster_clients(global_args)?;
    let mut on_progress = progress_reporter(&output);
    let task_plan = plan.clone();
    let result =
        run_blocking(move || copy::copy_table(&task_plan, &sources, &mut on_progress)).await;
    if let Err(CliError::Backup(error)) = &result {
        print_conflicts(&output, error)?;
    }
    print_result(&output, &plan, &result?)
}

/// Prints the items that could not be copied because of conflicts.
fn print_conflicts(output: &Output, error: &BackupError) -> Result<(), CliError> {
    let BackupError::Conflicts { conflicts, more, .. } = error.cause() else {
        return Ok(());
    };
    if output.json {
        let entries = conflicts.iter();
        let entries = entries.map(|(name, reason)| json!({"name": name, "why": reason}));
        let entries: Vec<Value> = entries.collect();
        return output.json(&json!({"conflicts": entries, "more": more}));
    }
    for (name, reason) in conflicts {
        output.line(&format!("{name}: {reason}"))?;
    }
    match more {
        0 => Ok(()),
        more => output.line(&format!("and {more} more")),
    }
}

fn print_result(output: &Output, plan: &CopyPlan, result: &CopyReport) -> Result<(), CliError> {
    let CopyPlan { from, to, .. } = plan;
    if output.json {
        return output.json(&json!({
            "from": from,
            "to": to,
            "items": result.items,
            "sent": result.sent_items,
            "resumed": result.resumed,
            "dropped_settings": result.dropped_settings,
            "switched": result.is_switched_over,
            "closed_ms": result.write_downtime.as_millis() as u64,
        }));
    }
    if result.was_already_complete {
        return output.line(&format!("{to} has already replaced {from}"));
    }
    let items = pluralize(result.items, "item");
    output.line(&if result.is_switched_over {
        format!(
            "{to} has the {items} of {from}, and has replaced it; writes were blocked for {:.1} s",
            result.write_downtime.as_secs_f64()
        )
    } else {
        format!(
            "{to} has the {items} of {from}, and stays closed: rerun with --switch to copy the \
             remaining changes and open it"
        )
    })
}
