//! `kinfold backup`: incremental backups of all items into one SQLite file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use kinfold_api::siblings::rfc3339;
use kinfold_backup::cluster_client::ClusterClient;
use kinfold_backup::run::BackupPlan;
use kinfold_backup::{Progress, verify};
use kinfold_base::clock::{Clock, Stopwatch, SystemClock};
use kinfold_causality::duration;
use kinfold_client::Client;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::GlobalArgs;
use super::error::CliError;
use super::output::Output;

const EXAMPLES: &str = "\
The first run makes a full backup, and later runs are incremental. The file changes only when
a run completes; an interrupted run resumes. Nodes give client requests priority.

Examples:
  kinfold backup all.backup                 all tables
  kinfold backup all.backup --keep 90d      retain earlier backups for restore --at
  kinfold backup verify all.backup --max-age 26h
  sqlite3 all.backup \"select value from items where partition_key = 'alice'\"";

/// Timeout for one backup request. It is long because nodes serve backup reads at background
/// priority.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent requests per endpoint, so that a node can read the next page while it sends the
/// current one.
const REQUESTS_PER_ENDPOINT: usize = 2;
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// How far a backup's timestamp may be ahead of the local clock, in microseconds.
const MAX_CLOCK_SKEW_US: u64 = 60_000_000;

/// Create a backup file, or update one incrementally
#[derive(Args, Debug)]
#[command(
    after_help = EXAMPLES,
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub struct BackupArgs {
    /// SQLite backup file; created if it does not exist
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Back up only this table; can be repeated
    #[arg(long, value_name = "NAME")]
    table: Vec<String>,
    /// Keep overwritten and deleted items restorable for this duration; the setting is saved in the
    /// backup file, and is 30d at first
    #[arg(long, value_name = "SPAN")]
    keep: Option<String>,
    /// Read all items, including those that appear unchanged
    #[arg(long)]
    full: bool,
    /// Number of replicas to read for each item, instead of a majority
    #[arg(long, value_name = "R")]
    r: Option<u32>,
    /// Remove a dropped table from the backup file
    #[arg(long, value_name = "TABLE")]
    forget: Vec<String>,
    /// Write backup metrics to this file, for the Prometheus node exporter
    #[arg(long, value_name = "FILE")]
    metrics: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<BackupCommand>,
}

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Verify a backup file offline
    Verify {
        file: PathBuf,
        /// Fail if the latest backup is older than this duration, such as 26h
        #[arg(long, value_name = "SPAN")]
        max_age: Option<String>,
    },
}

/// Parses the duration given for `flag`, such as `30d`, into milliseconds.
fn parse_duration_flag(flag: &str, text: &str) -> Result<u64, CliError> {
    duration::parse_ms(text).ok_or_else(|| {
        CliError::Usage(format!(
            "invalid {flag} {text:?}; expected a duration with a unit, such as 30d or 26h; {}",
            duration::SYNTAX_HINT
        ))
    })
}

/// Creates one client per concurrent request. Each starts at a different endpoint to spread the
/// load.
pub fn cluster_clients(global_args: &GlobalArgs) -> Result<Vec<ClusterClient>, CliError> {
    let endpoints: Vec<&str> = global_args.endpoint.split(',').collect();
    let count = (endpoints.len() * REQUESTS_PER_ENDPOINT).min(MAX_CONCURRENT_REQUESTS);
    let access = global_args.client_settings()?;
    let sources = (0..count).map(|index| {
        let mut endpoints = endpoints.clone();
        let count = endpoints.len();
        endpoints.rotate_left(index % count);
        let client = Client::with_access(&endpoints.join(","), REQUEST_TIMEOUT, &access)?;
        Ok(ClusterClient::new(client, Handle::current()))
    });
    sources.collect()
}

/// Returns a callback that draws a progress spinner on stderr, unless `--json` is set.
pub fn progress_reporter(output: &Output) -> impl FnMut(&Progress) + Send + use<> {
    let bar = output.progress_bar(None, "{spinner} {msg}: {human_pos} items, {per_sec}, {elapsed}");
    move |progress| {
        bar.set_message(progress.stage.clone());
        bar.set_position(progress.items);
    }
}

/// Runs `work` on Tokio's blocking thread pool, propagating panics.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, kinfold_backup::BackupError> + Send + 'static,
) -> Result<T, CliError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Ok(result?),
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

pub async fn run(global_args: &GlobalArgs, args: BackupArgs) -> Result<(), CliError> {
    let output = global_args.output();
    let Some(file) = args.file else {
        let Some(BackupCommand::Verify { file, max_age }) = args.command else {
            return Err(CliError::Usage("specify a backup file".to_owned()));
        };
        return verify_backup(&output, file, max_age.as_deref()).await;
    };
    let keep_ms =
        args.keep.as_deref().map(|text| parse_duration_flag("--keep", text)).transpose()?;
    let plan = BackupPlan {
        file: file.clone(),
        tables: args.table,
        retention_us: keep_ms.map(|keep_ms| keep_ms.saturating_mul(1_000)),
        is_full_backup: args.full,
        read_quorum: args.r,
        tables_to_remove: args.forget,
    };
    let sources = cluster_clients(global_args)?;
    let mut on_progress = progress_reporter(&output);
    let stopwatch = Stopwatch::start();
    let report =
        run_blocking(move || kinfold_backup::run::run_backup(&plan, &sources, &mut on_progress))
            .await?;
    let elapsed_ms = stopwatch.elapsed_ns() / 1_000_000;
    if report.has_data_loss {
        kinfold_base::logging::print_to_stderr(
            "kinfold: warning: the cluster has lost data, so no earlier backup expires until you run \
             `kinfold cluster acknowledge-loss`; see `kinfold cluster status`",
        );
    }
    if report.items_unreadable > 0 {
        let items = pluralize(report.items_unreadable, "item");
        return Err(CliError::BackupIncomplete { file: file.display().to_string(), items });
    }
    if let Some(path) = &args.metrics {
        let text = format_metrics(&file, report.finished_us / 1_000_000, report.items, elapsed_ms);
        write_atomically(path, &text)?;
    }
    if output.json {
        return output.json(&json!({
            "file": file,
            "backup": report.run_number,
            "items": report.items,
            "read": report.items_read,
            "changed": report.items_changed,
            "gone": report.items_deleted,
            "tables": report.tables,
            "missing": report.dropped_tables,
            "resumed": report.resumed,
            "took_ms": elapsed_ms,
        }));
    }
    let seconds = elapsed_ms as f64 / 1_000.0;
    let resumed_suffix = if report.resumed { ", resuming an interrupted run" } else { "" };
    output.line(&format!(
        "{}: {} of {}; {} read, {} new or changed, {} gone, in {seconds:.1} s{resumed_suffix}",
        file.display(),
        pluralize(report.items, "item"),
        pluralize(report.tables.len() as u64, "table"),
        report.items_read,
        report.items_changed,
        report.items_deleted,
    ))?;
    for table in &report.dropped_tables {
        output.line(&format!(
            "table {table} no longer exists in the cluster; its items stay in the file until you \
             use --forget {table}"
        ))?;
    }
    Ok(())
}

/// Formats a count with a singular or plural noun: `1 item`, `2 items`.
pub fn pluralize(count: u64, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

/// Formats a backup's metrics in the Prometheus text format.
fn format_metrics(file: &Path, finished_s: u64, items: u64, elapsed_ms: u64) -> String {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let seconds = elapsed_ms as f64 / 1_000.0;
    let gauges = [
        (
            "finished_seconds",
            "Completion time of the newest backup, since the Unix epoch",
            finished_s.to_string(),
        ),
        ("items", "Items in the newest backup", items.to_string()),
        ("took_seconds", "Duration of the newest backup", seconds.to_string()),
    ];
    let lines = gauges.map(|(metric, help, value)| {
        let metric = format!("kinfold_backup_{metric}");
        format!(
            "# HELP {metric} {help}\n# TYPE {metric} gauge\n{metric}{{file=\"{name}\"}} {value}\n"
        )
    });
    lines.concat()
}

/// Replaces a file atomically, so that a concurrent reader never sees a partial write.
fn write_atomically(path: &Path, text: &str) -> Result<(), CliError> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    let temp_path = PathBuf::from(temp_path);
    let write_result =
        std::fs::write(&temp_path, text).and_then(|()| std::fs::rename(&temp_path, path));
    write_result.map_err(|source| CliError::File { path: path.to_owned(), source })
}

async fn verify_backup(
    output: &Output,
    file: PathBuf,
    max_age: Option<&str>,
) -> Result<(), CliError> {
    let max_age_ms = max_age.map(|text| parse_duration_flag("--max-age", text)).transpose()?;
    let mut on_progress = progress_reporter(output);
    let path = file.clone();
    let report = run_blocking(move || verify::verify(&path, &mut on_progress)).await?;
    let now_us = SystemClock::new().now().wall_us;
    let age = Duration::from_secs(now_us.saturating_sub(report.finished_us) / 1_000_000);
    let display_path = |path: &Path| path.display().to_string();
    if output.json {
        let corrupt_items = report.corrupt_items.iter();
        let corrupt_items =
            corrupt_items.map(|(name, reason)| json!({"name": name, "why": reason}));
        output.json(&json!({
            "file": file,
            "finished_at": report.finished_at,
            "age_seconds": age.as_secs(),
            "backups": report.run_count,
            "tables": report.table_count,
            "items": report.item_count,
            "earlier_items": report.archived_item_count,
            "damaged": corrupt_items.collect::<Vec<Value>>(),
            "damaged_count": report.corrupt_count,
        }))?;
    } else {
        for (name, reason) in &report.corrupt_items {
            output.line(&format!("damaged: {name}: {reason}"))?;
        }
        output.line(&format!(
            "{}: {} of {}, and {} earlier ones; the newest of {} was finished at {}",
            file.display(),
            pluralize(report.item_count, "item"),
            pluralize(report.table_count, "table"),
            report.archived_item_count,
            pluralize(report.run_count, "backup"),
            report.finished_at,
        ))?;
    }
    if report.corrupt_count > 0 {
        return Err(CliError::CorruptBackup {
            file: display_path(&file),
            count: report.corrupt_count,
        });
    }
    let (table, oldest_us) = match report.stalest_table {
        Some((table, at_us)) => (format!(" of table {table}"), at_us),
        None => (String::new(), report.finished_us),
    };
    let age = Duration::from_secs(now_us.saturating_sub(oldest_us) / 1_000_000);
    // Reject a backup dated in the future: it would keep passing `--max-age` even if backups
    // stopped.
    if max_age_ms.is_some() && oldest_us > now_us.saturating_add(MAX_CLOCK_SKEW_US) {
        return Err(CliError::BackupInFuture {
            file: display_path(&file),
            table,
            at: rfc3339(oldest_us),
        });
    }
    match max_age_ms {
        Some(limit_ms) if age.as_millis() > u128::from(limit_ms) => Err(CliError::StaleBackup {
            file: display_path(&file),
            table,
            age: duration::format(age),
            most: max_age.unwrap_or_default().to_owned(),
        }),
        _ => Ok(()),
    }
}
