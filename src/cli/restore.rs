//! `kinfold restore`: recreates tables from a backup, or restores individual items into a live
//! table.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use kinfold_api::expires;
use kinfold_backup::expiry::WARNING_HOURS;
use kinfold_backup::live_restore::{self, ItemRestoreResult, RestoreAction};
use kinfold_backup::restore::{self, RestorePlan, RestoreReport, TableRestoreFailure};
use kinfold_base::logging;
use serde_json::{Value, json};

use super::GlobalArgs;
use super::backup::{cluster_clients, pluralize, progress_reporter, run_blocking};
use super::error::CliError;
use super::output::{self, Output, decode_base64};

const EXAMPLES: &str = "\
Creates a new table, which becomes available when it is fully restored. Rerun the command to
resume an interrupted restore. --into instead writes the items of one partition key into a
live table, overwriting their current values and deleting nothing. Here --key is the partition
key; provide an access key with KINFOLD_KEY or --key-file.

Examples:
  kinfold restore all.backup --table carts --as carts_restored
  kinfold restore all.backup --table carts --as carts_before --at 2026-12-18T03:00:00Z
  kinfold restore all.backup --table carts --key alice --into carts --dry-run
  kinfold restore all.backup --all          everything, into a new cluster";

const ROLLBACK_ADVICE: &str = "\
--into cannot undo all changes made since the backup. To roll an item back, delete it with \
`kinfold delete`, then rerun this command. Deleting a Yjs document disconnects its clients with \
code 4404, and they must discard their local copies";

/// Restore tables from a backup
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct RestoreArgs {
    /// Backup file created by `kinfold backup`
    file: PathBuf,
    /// Table to restore
    #[arg(long, value_name = "NAME", required_unless_present_any = ["all", "keys"])]
    table: Option<String>,
    /// Name for the restored table; must not be in use
    #[arg(
        id = "new_name",
        long = "as",
        value_name = "NAME",
        required_unless_present_any = ["all", "into", "keys"]
    )]
    new_name: Option<String>,
    /// Restore all tables under their original names
    #[arg(long, conflicts_with_all = ["table", "new_name"])]
    all: bool,
    /// Restore only the access keys
    #[arg(long, conflicts_with_all = ["table", "new_name", "all", "into", "dry_run"])]
    keys: bool,
    /// Restore the items of one partition key into this live table
    #[arg(long, value_name = "TABLE", conflicts_with_all = ["all", "new_name"])]
    into: Option<String>,
    /// Partition key in base64, for binary keys
    #[arg(long, value_name = "BASE64", requires = "into")]
    key_base64: Option<String>,
    /// Restore only the item with this sort key
    #[arg(long, value_name = "SORT_KEY", requires = "into")]
    sort_key: Option<OsString>,
    /// Show what would be restored, without writing
    #[arg(long)]
    dry_run: bool,
    /// Point in time to restore, such as 2026-12-18T03:00:00Z; tables without history use the
    /// latest backup before that time
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// With `never`, also restore expired items, and remove the TTL from all items
    #[arg(long, value_name = "never", value_parser = ["never"])]
    expires: Option<String>,
    /// Skip corrupt items and list them
    #[arg(long)]
    skip_damaged: bool,
}

pub async fn run(global_args: &GlobalArgs, args: RestoreArgs) -> Result<(), CliError> {
    if let Some(into) = args.into.clone() {
        return restore_into_live_table(global_args, args, into).await;
    }
    let output = global_args.output();
    let plan = RestorePlan {
        file: args.file.clone(),
        table: args.table.zip(args.new_name),
        only_access_keys: args.keys,
        at_us: parse_restore_time(args.at.as_deref())?,
        never_expires: args.expires.is_some(),
        skip_corrupt: args.skip_damaged,
        dry_run: args.dry_run,
    };
    let is_dry_run = plan.dry_run;
    let cluster_connections = cluster_clients(global_args)?;
    let mut on_progress = progress_reporter(&output);
    let report =
        run_blocking(move || restore::restore(&plan, &cluster_connections, &mut on_progress))
            .await?;
    if output.json {
        let tables = report.tables.iter().map(|table| {
            json!({
                "table": table.source_name,
                "as": table.target_name,
                "items": table.items,
                "expired": table.expired_items,
                "expiring": table.expiring_items,
                "warnings": table.warnings,
                "backup_finished_at": table.finished_at,
                "n": table.reduced_replication.map(|(_, n)| n),
            })
        });
        let corrupt_items = report.corrupt_items.iter();
        let corrupt_items =
            corrupt_items.map(|(name, reason)| json!({"name": name, "why": reason}));
        let rejected_items = report.tables.iter().flat_map(|table| &table.rejected_items);
        let rejected_items =
            rejected_items.map(|(name, reason)| json!({"name": name, "why": reason}));
        let failed = report.failed_tables.iter();
        let failed = failed.map(|failed| json!({"table": failed.name, "why": failed.reason}));
        output.json(&json!({
            "backup_finished_at": report.finished_at,
            "tables": tables.collect::<Vec<Value>>(),
            "gone": report.dropped_tables,
            "damaged": corrupt_items.collect::<Vec<Value>>(),
            "refused": rejected_items.collect::<Vec<Value>>(),
            "failed": failed.collect::<Vec<Value>>(),
            "modules": report.modules,
            "warnings": report.warnings,
            "keys": report.restored_access_keys,
            "keys_refused": report.access_key_error,
            "dry_run": is_dry_run,
        }))?;
    } else {
        print_report(&output, &report, is_dry_run)?;
    }
    for table in &report.tables {
        for warning in &table.warnings {
            logging::print_to_stderr(&format!(
                "kinfold: warning: {}: {warning}",
                table.target_name
            ));
        }
        warn_if_expiring(&table.target_name, table.expiring_items);
    }
    report.warnings.iter().for_each(|warning| output::warn(warning));
    for table in &report.later_tables {
        logging::print_to_stderr(&format!(
            "kinfold: warning: {table} is skipped, because the file has no restore point for it at \
             that time; if the table existed then, restore it with --table and a later --at"
        ));
    }
    check_complete(&report)
}

/// Prints a warning if `count` restored items are about to expire.
fn warn_if_expiring(table: &str, count: u64) {
    if count > 0 {
        logging::print_to_stderr(&format!(
            "kinfold: warning: {table}: {} will expire within {WARNING_HOURS} hours; restore with \
             --expires never to remove the TTL",
            pluralize(count, "item")
        ));
    }
}

/// Returns an error if any table or item failed to restore. The details have already been printed.
fn check_complete(report: &RestoreReport) -> Result<(), CliError> {
    let rejected_items: usize = report.tables.iter().map(|table| table.rejected_items.len()).sum();
    let missing = [(report.failed_tables.len(), "table"), (rejected_items, "item")];
    let missing = missing.iter().filter(|(count, _)| *count > 0);
    let missing: Vec<String> =
        missing.map(|(count, noun)| pluralize(*count as u64, noun)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(CliError::PartlyRestored {
        missing: missing.join(" and "),
        is_retryable: report.failed_tables.iter().any(|failed| failed.is_retryable),
    })
}

/// Prints a restore report in human-readable form.
fn print_report(output: &Output, report: &RestoreReport, is_dry_run: bool) -> Result<(), CliError> {
    for (name, reason) in &report.corrupt_items {
        output.line(&format!("skipped: {name}: {reason}"))?;
    }
    for (name, digest) in &report.modules {
        let verb = if is_dry_run { "would become" } else { "is" };
        output.line(&format!("module {name}: {digest} {verb} the current version"))?;
    }
    for table in &report.tables {
        let expired = match table.expired_items {
            0 => String::new(),
            expired => format!("; {expired} expired and not restored (see --expires never)"),
        };
        output.line(&format!(
            "{}: {}{}, from the backup of {}{expired}",
            table.target_name,
            pluralize(table.items, "item"),
            if is_dry_run { " would be restored" } else { "" },
            table.finished_at
        ))?;
        if let Some((original_n, current_n)) = table.reduced_replication {
            output.line(&format!(
                "{0}: n is {current_n} here and was {original_n}, because the cluster has too \
                 few nodes; run `kinfold table set {0} --n {original_n}` after adding nodes",
                table.target_name
            ))?;
        }
    }
    for (name, reason) in report.tables.iter().flat_map(|table| &table.rejected_items) {
        output.line(&format!("skipped: {name}: {reason}"))?;
    }
    for TableRestoreFailure { name, reason, is_closed_to_clients, .. } in &report.failed_tables {
        let remedy = if *is_closed_to_clients {
            "the table stays closed; rerun the command to resume".to_owned()
        } else {
            format!("--table {name} --as {name} retries only this table")
        };
        output.line(&format!("not restored: {name}: {reason}; {remedy}"))?;
    }
    for table in &report.dropped_tables {
        output.line(&format!(
            "skipped: {table}, which was deleted before the backup; --table {table} --as {table} \
             restores it"
        ))?;
    }
    if report.restored_access_keys > 0 {
        let keys = pluralize(report.restored_access_keys as u64, "access key");
        output.line(&format!("{keys} restored"))?;
    }
    if report.skipped_access_keys > 0 {
        let keys = pluralize(report.skipped_access_keys as u64, "access key");
        output.line(&format!("skipped: {keys} that the cluster has, or has revoked"))?;
    }
    if let Some(reason) = &report.access_key_error {
        output.line(&format!(
            "some access keys were not restored: {reason}; fix the cause and rerun with --keys, \
             or create new keys with `kinfold access create`"
        ))?;
    }
    Ok(())
}

/// Parses the `--at` timestamp into microseconds since the Unix epoch.
fn parse_restore_time(text: Option<&str>) -> Result<Option<u64>, CliError> {
    let timestamp_us = text.map(|text| {
        expires::parse_timestamp(text.trim()).ok_or_else(|| {
            CliError::Usage(format!(
                "invalid --at {text:?}; expected a time like 2026-12-18T03:00:00Z"
            ))
        })
    });
    timestamp_us.transpose()
}

/// Restores the items of one partition key into a live table.
async fn restore_into_live_table(
    global_args: &GlobalArgs,
    args: RestoreArgs,
    target_table: String,
) -> Result<(), CliError> {
    let output = global_args.output();
    let decoded_key = args.key_base64.as_deref();
    let decoded_key = decoded_key.map(|text| {
        decode_base64(text)
            .ok_or_else(|| CliError::Usage("--key-base64 is not valid base64".to_owned()))
    });
    // Here the global `--key` option is the partition key. In all other commands it refers to the
    // access key.
    let partition_key = match (decoded_key.transpose()?, &global_args.key) {
        (Some(key), None) => key,
        (None, Some(key)) => key.clone().into_bytes(),
        _ => {
            let text = "--into requires one partition key: --key alice, or --key-base64";
            return Err(CliError::Usage(text.to_owned()));
        }
    };
    let global_args = GlobalArgs { key: None, ..global_args.clone() };
    let plan = live_restore::LiveRestorePlan {
        file: args.file,
        table: args.table.unwrap_or_default(),
        partition_key,
        sort_key: args.sort_key.map(OsString::into_encoded_bytes),
        target_table: target_table.clone(),
        at_us: parse_restore_time(args.at.as_deref())?,
        never_expires: args.expires.is_some(),
        skip_corrupt: args.skip_damaged,
        dry_run: args.dry_run,
    };
    let is_dry_run = plan.dry_run;
    let cluster_connections = cluster_clients(&global_args)?;
    let mut on_progress = progress_reporter(&output);
    let results = run_blocking(move || {
        live_restore::restore_items(&plan, &cluster_connections, &mut on_progress)
    })
    .await?;
    warn_if_expiring(&target_table, results.iter().filter(|item| item.is_expiring).count() as u64);
    if results.iter().any(|item| item.action.keeps_later_changes()) {
        output::warn(ROLLBACK_ADVICE);
    }
    if output.json {
        let items = results.iter().map(|ItemRestoreResult { name, action, .. }| {
            json!({
                "item": name,
                "done": describe_action(action, false),
                "keeps_later_changes": action.keeps_later_changes(),
                "dry_run": is_dry_run,
            })
        });
        return output.json(&json!({"items": items.collect::<Vec<Value>>()}));
    }
    for ItemRestoreResult { name, action, .. } in &results {
        output.line(&format!("{name}: {}", describe_action(action, is_dry_run)))?;
    }
    Ok(())
}

/// Describes what the restore did with an item, or would do in a dry run.
fn describe_action(action: &RestoreAction, is_dry_run: bool) -> String {
    let dry_run_prefix = if is_dry_run { "would be " } else { "" };
    match action {
        RestoreAction::Unchanged => "is the same now".to_owned(),
        RestoreAction::Written(1) => format!("{dry_run_prefix}written"),
        RestoreAction::Written(values) => {
            format!("{dry_run_prefix}written, with {values} siblings")
        }
        RestoreAction::FieldKept(reason) => format!("written, but {reason}"),
        RestoreAction::OperationsApplied(operations) => {
            format!("{dry_run_prefix}changed by {operations}")
        }
        RestoreAction::PartlyRestored(operations) => {
            format!(
                "{dry_run_prefix}changed by {operations}, but keeps changes made since the backup"
            )
        }
        RestoreAction::NotRestored => {
            "not restored: it keeps changes made since the backup".to_owned()
        }
        RestoreAction::Expired => "has expired since, and stays away; see --expires".to_owned(),
        RestoreAction::Corrupt(reason) => format!("left out: {reason}"),
    }
}
