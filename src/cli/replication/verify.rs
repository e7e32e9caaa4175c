//! `kinfold replication verify`: connects to both clusters and compares the replicated tables.

use std::time::Duration;

use clap::Args;
use kinfold_backup::BackupError;
use kinfold_backup::cluster_client::ClusterClient;
use kinfold_backup::comparison::{ComparisonReport, Difference, compare_table};
use kinfold_base::clock::Stopwatch;
use kinfold_client::{Access, Client, ClientError, ReplicatedTable, Replication};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::{NameArg, REQUEST_TIMEOUT_MS, SourceCredentials};
use crate::cli::backup::{pluralize, progress_reporter, run_blocking};
use crate::cli::error::CliError;
use crate::cli::output::{Output, warn};

/// Maximum wait for changes in flight. A replication that lags more cannot be verified yet.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The lag that is assumed if the source key may not read the status of the reverse direction.
const ASSUMED_LAG: Duration = Duration::from_secs(5);
/// Interval between status requests while waiting for changes in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const HELP: &str = "\
Reads every item from both clusters, so both access keys need the read permission. The
destination never reveals its stored source key: pass one with --source-key-file. Items that
differ are read again after the replications have caught up, so clients can keep writing.
Exits with code 7 if an item or a setting differs, or if a table is missing or has failed.
Lists up to 1,000 items per table.";

#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub struct VerifyArgs {
    #[command(flatten)]
    replication: NameArg,
    /// URLs of the source's nodes, if this machine cannot reach the replication's URLs
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    #[command(flatten)]
    credentials: SourceCredentials,
}

/// The result for one table.
struct TableReport {
    name: String,
    report: ComparisonReport,
    /// What is wrong besides the items.
    problems: Vec<String>,
}

pub async fn run(client: &Client, output: &Output, args: VerifyArgs) -> Result<(), CliError> {
    let replication = client.replication(&args.replication.name).await?;
    let source = ClusterClient::new(source_client(&replication, &args)?, Handle::current());
    let destination = ClusterClient::new(client.clone(), Handle::current());
    let mut on_progress = progress_reporter(output);
    let settings = match client.compare_replication_settings(&replication.name).await {
        Ok(settings) => settings,
        Err(error) => {
            warn(&format!("using the last known settings of the source: {error}"));
            replication
                .tables
                .iter()
                .map(|table| (table.name.clone(), table.differences.clone()))
                .collect()
        }
    };
    // The comparison of the settings has updated the status.
    let replication = client.replication(&replication.name).await?;
    let reports = run_blocking(move || {
        check_source(&source, &replication)?;
        let mut reports = Vec::new();
        for ReplicatedTable { name, state, error, .. } in replication.tables {
            let mut problems = Vec::from_iter(error.filter(|_| state == "failed"));
            if let Some(settings) = settings.get(&name).filter(|settings| !settings.is_empty()) {
                problems.push(format!(
                    "these settings differ: {}; `kinfold replication sync-settings {}` copies the source's",
                    settings.join(", "), replication.name
                ));
            }
            let catch_up = || wait_for_replications([&source, &destination], &name);
            let report = match compare_table(&name, &source, &destination, &catch_up, &mut on_progress) {
                Err(error) if is_missing([&source, &destination], &name) => {
                    problems.push(format!("not compared: {error}"));
                    ComparisonReport::default()
                }
                report => report?,
            };
            reports.push(TableReport { name, report, problems });
        }
        Ok(reports)
    })
    .await?;
    if output.json { print_json(output, &reports) } else { print_text(output, &reports) }?;
    let problems = reports.iter().map(|table| table.problems.len() as u64).sum();
    match reports.iter().map(|table| table.report.different).sum() {
        0 if problems == 0 => Ok(()),
        0 => Err(CliError::ReplicationProblems { problems: pluralize(problems, "problem") }),
        count => Err(CliError::ClustersDiffer { items: pluralize(count, "item") }),
    }
}

/// Returns whether either cluster lacks the table, which may have been dropped during its scan.
fn is_missing(clusters: [&ClusterClient; 2], table: &str) -> bool {
    clusters.iter().any(|cluster| {
        cluster.tables().is_ok_and(|tables| tables.iter().all(|info| info.name != table))
    })
}

/// Creates a client of the source. It never sends the destination's access key.
fn source_client(replication: &Replication, args: &VerifyArgs) -> Result<Client, CliError> {
    let mut access = match args.credentials.key()? {
        Some(key) => Access::default().with_key(&key)?,
        None if replication.has_key => {
            let text = "the source cluster requires an access key; pass one with --source-key-file";
            return Err(CliError::Usage(text.to_owned()));
        }
        None => Access::default(),
    };
    if let Some(pem) = args.credentials.ca()?.or_else(|| replication.ca.clone()) {
        access = access.with_authorities_pem(&pem)?;
    }
    let endpoints = args.from.clone().unwrap_or_else(|| replication.from.join(","));
    Ok(Client::with_access(&endpoints, Duration::from_millis(REQUEST_TIMEOUT_MS), &access)?)
}

/// Fails if the URLs lead to another cluster from this machine than from the destination's nodes.
fn check_source(source: &ClusterClient, replication: &Replication) -> Result<(), BackupError> {
    let cluster = source.fetch_cluster_info()?.id;
    if cluster == replication.source_cluster {
        return Ok(());
    }
    Err(BackupError::Unsupported(format!(
        "the URLs belong to cluster {cluster}, but the replication pulls from cluster {}; specify \
         that cluster's nodes with --from",
        replication.source_cluster
    )))
}

/// Waits until every running replication of `table` into either cluster has applied the changes that
/// preceded this call. Warns about the replications that have stopped.
fn wait_for_replications(clusters: [&ClusterClient; 2], table: &str) -> Result<(), BackupError> {
    let stopwatch = Stopwatch::start();
    for cluster in clusters {
        loop {
            let elapsed = Duration::from_nanos(stopwatch.elapsed_ns());
            let has_caught_up = match cluster.block_on(cluster.client().replications()) {
                Err(ClientError::Refused(problem)) if problem.code == "forbidden" => {
                    elapsed > ASSUMED_LAG
                }
                replications => lag_is_below(&replications?, table, elapsed),
            };
            if has_caught_up {
                break;
            }
            if elapsed > CATCH_UP_TIMEOUT {
                return Err(BackupError::ReplicationBehind { table: table.to_owned() });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Returns whether all running replications of `table` lag by less than `limit`. If so, prints a
/// warning for each paused or failed one.
fn lag_is_below(replications: &[Replication], table: &str, limit: Duration) -> bool {
    let mut warnings = Vec::new();
    for Replication { name, tables, .. } in replications {
        let Some(status) = tables.iter().find(|status| status.name == table) else {
            continue;
        };
        match status.state.as_str() {
            "following" if Duration::from_millis(status.lag_ms) < limit => {}
            state @ ("paused" | "failed") => warnings.push(format!(
                "{table} has the state {state} in the replication {name}, so its \
                 pending changes count as differences"
            )),
            _ => return false,
        }
    }
    for warning in warnings {
        warn(&warning);
    }
    true
}

fn difference_code(difference: Difference) -> &'static str {
    match difference {
        Difference::OnlyInSource => "only_in_source",
        Difference::OnlyInDestination => "only_in_destination",
        Difference::Unequal => "different",
    }
}

fn print_json(output: &Output, reports: &[TableReport]) -> Result<(), CliError> {
    let tables = reports.iter().map(|TableReport { name, report, problems }| {
        let differences = report.differences.iter();
        let differences =
            differences.map(|(item, kind)| json!({"item": item, "kind": difference_code(*kind)}));
        json!({
            "name": name,
            "problems": problems,
            "items": report.items,
            "in_flight": report.in_flight,
            "different": report.different,
            "differences": differences.collect::<Value>(),
        })
    });
    output.json(&json!({"tables": tables.collect::<Value>()}))
}

fn print_text(output: &Output, reports: &[TableReport]) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for TableReport { name, report, problems } in reports {
        let ComparisonReport { items, in_flight, different, differences } = report;
        for problem in problems {
            output.line(&format!("{name}: {problem}"))?;
        }
        for (item, kind) in differences {
            output.line(&format!("{item}: {}", difference_code(*kind).replace('_', " ")))?;
        }
        let unlisted = different - differences.len() as u64;
        if unlisted > 0 {
            output.line(&format!("and {unlisted} more in {name}"))?;
        }
        rows.push(vec![
            name.clone(),
            items.to_string(),
            in_flight.to_string(),
            different.to_string(),
        ]);
    }
    output.numeric_table(&["table", "items", "in flight", "different"], rows, 1)
}
