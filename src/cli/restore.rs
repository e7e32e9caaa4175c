//! `kinfold restore`: recreates tables from a backup, or restores individual items into a live
//! table.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use kinfold_backup::live::{self, Deed, Done};
use kinfold_backup::restore::{self, Failed, Report, RestorePlan};
use serde_json::{Value, json};

use super::Common;
use super::backup::{blocking, many, sources, watcher};
use super::error::CliError;
use super::output::{Output, decode};
use crate::api::expires;

const EXAMPLES: &str = "\
A table is made anew, and can be used when all of it is there. Interrupted, the same command goes
on. With --into, the items of one partition key are written into a live table instead, where they
replace what is there now; nothing is deleted. There, --key names the partition key; an access key
comes from KINFOLD_KEY or --key-file.

Examples:
  kinfold restore all.backup --table carts --as carts_restored
  kinfold restore all.backup --table carts --as carts_before --at 2026-12-18T03:00:00Z
  kinfold restore all.backup --table carts --key alice --into carts --dry-run
  kinfold restore all.backup --all          everything, into a new cluster";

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

pub async fn run(common: &Common, args: RestoreArgs) -> Result<(), CliError> {
    if let Some(into) = args.into.clone() {
        return write(common, args, into).await;
    }
    let output = common.output();
    let plan = RestorePlan {
        file: args.file.clone(),
        table: args.table.zip(args.new_name),
        only_keys: args.keys,
        at_us: point(args.at.as_deref())?,
        never_expires: args.expires.is_some(),
        skip_damaged: args.skip_damaged,
        dry_run: args.dry_run,
    };
    let is_dry = plan.dry_run;
    let sources = sources(common)?;
    let mut watch = watcher(&output);
    let report = blocking(move || restore::restore(&plan, &sources, &mut watch)).await?;
    if output.json {
        let tables = report.tables.iter().map(|table| {
            json!({
                "table": table.table,
                "as": table.name,
                "items": table.items,
                "expired": table.expired,
                "backup_finished_at": table.finished_at,
                "n": table.fewer_copies.map(|(_, n)| n),
            })
        });
        let damaged = report.damaged.iter();
        let damaged = damaged.map(|(name, why)| json!({"name": name, "why": why}));
        let refused = report.tables.iter().flat_map(|table| &table.refused);
        let refused = refused.map(|(name, why)| json!({"name": name, "why": why}));
        let failed = report.failed.iter();
        let failed = failed.map(|failed| json!({"table": failed.name, "why": failed.why}));
        output.json(&json!({
            "backup_finished_at": report.finished_at,
            "tables": tables.collect::<Vec<Value>>(),
            "gone": report.gone,
            "damaged": damaged.collect::<Vec<Value>>(),
            "refused": refused.collect::<Vec<Value>>(),
            "failed": failed.collect::<Vec<Value>>(),
            "keys": report.keys,
            "keys_refused": report.keys_refused,
            "dry_run": is_dry,
        }))?;
    } else {
        show(&output, &report, is_dry)?;
    }
    whole(&report)
}

/// Returns an error if any table or item failed to restore. The details have already been printed.
fn whole(report: &Report) -> Result<(), CliError> {
    let refused: usize = report.tables.iter().map(|table| table.refused.len()).sum();
    let missing = [(report.failed.len(), "table"), (refused, "item")];
    let missing = missing.iter().filter(|(count, _)| *count > 0);
    let missing: Vec<String> = missing.map(|(count, one)| many(*count as u64, one)).collect();
    if missing.is_empty() {
        return Ok(());
    }
    Err(CliError::PartlyRestored {
        missing: missing.join(" and "),
        may_pass: report.failed.iter().any(|failed| failed.may_pass),
    })
}

/// Prints a restore report in human-readable form.
fn show(output: &Output, report: &Report, is_dry: bool) -> Result<(), CliError> {
    for (name, why) in &report.damaged {
        output.line(&format!("left out: {name}: {why}"))?;
    }
    for table in &report.tables {
        let expired = match table.expired {
            0 => String::new(),
            expired => format!("; {expired} had expired since, and stayed away"),
        };
        output.line(&format!(
            "{}: {}{}, from the backup of {}{expired}",
            table.name,
            many(table.items, "item"),
            if is_dry { " would be restored" } else { "" },
            table.finished_at
        ))?;
        if let Some((had, has)) = table.fewer_copies {
            output.line(&format!(
                "{0}: n is {has} here and was {had}, since the cluster is too small to serve it \
                 otherwise; `kinfold table set {0} --n {had}` when there are more nodes",
                table.name
            ))?;
        }
    }
    for (name, why) in report.tables.iter().flat_map(|table| &table.refused) {
        output.line(&format!("left out: {name}: {why}"))?;
    }
    for Failed { name, why, is_closed, .. } in &report.failed {
        let next = match is_closed {
            true => "it stays closed, and the same command goes on with it".to_owned(),
            false => format!("--table {name} --as {name} tries it alone"),
        };
        output.line(&format!("not restored: {name}: {why}; {next}"))?;
    }
    for table in &report.gone {
        output.line(&format!(
            "left out: {table}, which was gone when the backup was made; --table {table} --as \
             {table} brings it back"
        ))?;
    }
    if report.keys > 0 {
        let keys = many(report.keys as u64, "access key");
        output.line(&format!("{keys} restored"))?;
    }
    if let Some(why) = &report.keys_refused {
        output.line(&format!(
            "some access keys were not made again: {why}; --keys brings them once that is settled, \
             and `kinfold access create` makes new ones"
        ))?;
    }
    Ok(())
}

/// Parses the `--at` timestamp into microseconds since the Unix epoch.
fn point(text: Option<&str>) -> Result<Option<u64>, CliError> {
    let point = text.map(|text| {
        expires::point(text.trim()).ok_or_else(|| {
            CliError::Usage(format!("--at is {text:?}; write a time like 2026-12-18T03:00:00Z"))
        })
    });
    point.transpose()
}

/// Restores the items of one partition key into a live table.
async fn write(common: &Common, args: RestoreArgs, into: String) -> Result<(), CliError> {
    let output = common.output();
    let given = args.key_base64.as_deref();
    let given = given.map(|text| {
        decode(text).ok_or_else(|| CliError::Usage("--key-base64 is no base64".to_owned()))
    });
    // Here the global `--key` option is the partition key. In all other commands it refers to the
    // access key.
    let partition_key = match (given.transpose()?, &common.key) {
        (Some(key), None) => key,
        (None, Some(key)) => key.clone().into_bytes(),
        _ => {
            let text = "with --into, name one partition key: --key alice, or --key-base64";
            return Err(CliError::Usage(text.to_owned()));
        }
    };
    let common = Common { key: None, ..common.clone() };
    let plan = live::LiveRestorePlan {
        file: args.file,
        table: args.table.unwrap_or_default(),
        partition_key,
        sort_key: args.sort_key.map(OsString::into_encoded_bytes),
        into,
        at_us: point(args.at.as_deref())?,
        never_expires: args.expires.is_some(),
        skip_damaged: args.skip_damaged,
        dry_run: args.dry_run,
    };
    let is_dry = plan.dry_run;
    let sources = sources(&common)?;
    let mut watch = watcher(&output);
    let done = blocking(move || live::write(&plan, &sources, &mut watch)).await?;
    if output.json {
        let items = done.iter().map(|Done { name, deed }| {
            json!({"item": name, "done": deed_of(deed, false), "dry_run": is_dry})
        });
        return output.json(&json!({"items": items.collect::<Vec<Value>>()}));
    }
    for Done { name, deed } in &done {
        output.line(&format!("{name}: {}", deed_of(deed, is_dry)))?;
    }
    Ok(())
}

/// Describes what the restore did with an item, or would do in a dry run.
fn deed_of(deed: &Deed, is_dry: bool) -> String {
    let would = if is_dry { "would be " } else { "" };
    match deed {
        Deed::Same => "is the same now".to_owned(),
        Deed::Written(1) => format!("{would}written"),
        Deed::Written(values) => format!("{would}written, with {values} siblings"),
        Deed::Operated(operations) => format!("{would}changed by {operations}"),
        Deed::Expired => "has expired since, and stays away; see --expires".to_owned(),
        Deed::Damaged(why) => format!("left out: {why}"),
    }
}
