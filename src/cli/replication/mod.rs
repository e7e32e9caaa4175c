//! `kinfold replication`: manages the replications that pull tables from other clusters.

mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use kinfold_causality::duration;
use kinfold_client::{Client, ClientError, Replication, ReplicationSource};
use serde_json::{Value, json};

use super::GlobalArgs;
use super::access::read_key;
use super::confirm::ConfirmArgs;
use super::error::CliError;
use super::output::{Output, array_field, cell, warn};

/// Timeout of slow requests. It exceeds the two waits of a planned promotion, of two minutes each.
const REQUEST_TIMEOUT_MS: u64 = 300_000;

const ADD_HELP: &str = "\
Run this command against the destination cluster. Missing tables are created there. Eventual
tables stay writable: add a replication in each direction. Strict and DynamoDB tables become a
read-only standby. Repeating the command replaces the whole definition, including the key and
the CA, and restarts failed eventual tables.

Examples:
  kinfold replication add west --from http://w1:8101,http://w2:8101 --table carts --table orders
  kinfold replication add west --from https://w1:8101 --table carts \\
      --source-key-file west.key --source-ca west-ca.pem";

#[derive(Subcommand, Debug)]
pub enum ReplicationCommand {
    /// Start pulling tables from another cluster
    #[command(after_help = ADD_HELP)]
    Add {
        #[command(flatten)]
        replication: NameArg,
        /// URLs of the source cluster's nodes, separated by commas
        #[arg(long, required = true, value_name = "URL", value_delimiter = ',')]
        from: Vec<String>,
        /// Table to replicate; repeat the option for more tables
        #[arg(long, required = true, value_delimiter = ',')]
        table: Vec<String>,
        #[command(flatten)]
        credentials: SourceCredentials,
    },
    /// List the replications into this cluster
    List,
    /// Show the state and lag of each table of a replication
    Status(NameArg),
    /// Stop pulling changes; resume before the source's retention period ends
    Pause(NameArg),
    /// Resume a paused replication
    Resume(NameArg),
    /// Compare the tables of both clusters, and list the items that differ
    Verify(verify::VerifyArgs),
    /// Make the standby tables writable, and their source tables read-only
    Promote {
        #[command(flatten)]
        replication: NameArg,
        /// Do not contact the source; the writes after the last consistent cut are lost
        #[arg(long)]
        force: bool,
    },
    /// Delete the failed standby tables, and copy them from the source again
    Resync {
        #[command(flatten)]
        replication: NameArg,
        /// Replace this table instead, even if it is eventual or has not failed; can be repeated
        #[arg(long, value_delimiter = ',')]
        table: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Copy the source's TTL, indexes, history, validation rules, modules and size limits
    SyncSettings(NameArg),
    /// Remove a replication and keep its data; promote or delete its standby tables first
    Remove(NameArg),
}

#[derive(Args, Debug)]
pub struct NameArg {
    /// Name of the replication
    name: String,
}

/// Credentials for the source cluster. The global options apply only to the destination.
#[derive(Args, Debug)]
pub struct SourceCredentials {
    /// Authenticate to the source with the access key in this file; - reads standard input
    #[arg(long, value_name = "FILE")]
    source_key_file: Option<PathBuf>,
    /// Verify the source's certificates against the CA certificates in this PEM file
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
}

impl SourceCredentials {
    fn key(&self) -> Result<Option<String>, CliError> {
        self.source_key_file.as_deref().map(read_key).transpose()
    }

    fn ca(&self) -> Result<Option<String>, CliError> {
        self.source_ca.as_deref().map(read_key).transpose()
    }
}

pub async fn run(global_args: &GlobalArgs, command: ReplicationCommand) -> Result<(), CliError> {
    let is_slow = matches!(
        command,
        ReplicationCommand::Add { .. }
            | ReplicationCommand::Promote { .. }
            | ReplicationCommand::Resync { .. }
            | ReplicationCommand::SyncSettings(_)
            | ReplicationCommand::Verify(_)
    );
    let client = global_args.client_with_timeout(is_slow.then_some(REQUEST_TIMEOUT_MS))?;
    execute(&client, &global_args.output(), command).await.map_err(|error| match error {
        // Give a rejection the same exit code and remedy as in other commands.
        CliError::Client(ClientError::Refused(problem)) if !problem.code.is_empty() => {
            CliError::from_problem(
                &json!({"status": problem.status, "code": problem.code, "detail": problem.detail}),
            )
        }
        other => other,
    })
}

async fn execute(
    client: &Client,
    output: &Output,
    command: ReplicationCommand,
) -> Result<(), CliError> {
    match command {
        ReplicationCommand::Add { replication, from, table, credentials } => {
            let (key, ca) = (credentials.key()?, credentials.ca()?);
            let source = ReplicationSource { from, tables: table, key, ca };
            add(client, output, &replication.name, &source).await
        }
        ReplicationCommand::List => print_list(output, &client.replications().await?),
        ReplicationCommand::Status(NameArg { name }) => {
            print_status(output, &client.replication(&name).await?)
        }
        ReplicationCommand::Pause(NameArg { name }) => {
            print_status(output, &client.set_replication_paused(&name, true).await?)
        }
        ReplicationCommand::Resume(NameArg { name }) => {
            print_status(output, &client.set_replication_paused(&name, false).await?)
        }
        ReplicationCommand::Verify(args) => verify::run(client, output, args).await,
        ReplicationCommand::Promote { replication, force } => {
            let report = client.promote_replication(&replication.name, force).await?;
            print_promotion(output, &report)
        }
        ReplicationCommand::Resync { replication: NameArg { name }, table, confirm } => {
            let is_confirmed = confirm.is_confirmed(&name)?;
            print_status(output, &client.resync_replication(&name, &table, is_confirmed).await?)
        }
        ReplicationCommand::SyncSettings(NameArg { name }) => {
            let differences = client.sync_replication_settings(&name).await?;
            if output.json {
                return output.json(&json!({"differences": differences}));
            }
            differences.iter().try_for_each(|(table, settings)| {
                match settings.join(", ").as_str() {
                    "" => output.line(&format!("{table}: the settings already match")),
                    settings => output.line(&format!("{table}: copied {settings}")),
                }
            })
        }
        ReplicationCommand::Remove(NameArg { name }) => {
            client.remove_replication(&name).await?;
            if output.json {
                return output.json(&json!({"removed": name}));
            }
            output.line(&format!("removed the replication {name}; its tables keep their data"))
        }
    }
}

/// Creates or replaces a replication, and warns about each table that it no longer includes.
async fn add(
    client: &Client,
    output: &Output,
    name: &str,
    source: &ReplicationSource,
) -> Result<(), CliError> {
    let old_tables = match client.replication(name).await {
        // The replication is new, or the access key may change it but not read it.
        Err(ClientError::Refused(problem)) if matches!(problem.status, 403 | 404) => Vec::new(),
        old => old?.tables,
    };
    let replication = client.add_replication(name, source).await?;
    for table in old_tables.iter().filter(|table| !source.tables.contains(&table.name)) {
        warn(&format!("stopped replicating {}, because --table does not list it", table.name));
    }
    print_status(output, &replication)
}

fn format_lag(lag_ms: u64) -> String {
    let lag = Duration::from_millis(lag_ms);
    match lag.as_secs() {
        0..60 => format!("{:.1}s", lag.as_secs_f64()),
        seconds => duration::format(Duration::from_secs(seconds)),
    }
}

fn print_list(output: &Output, replications: &[Replication]) -> Result<(), CliError> {
    if output.json {
        return output.json(&json!({"replications": replications}));
    }
    let rows = replications.iter().map(|replication| {
        vec![
            replication.name.clone(),
            replication.state.clone(),
            format_lag(replication.lag_ms),
            replication.tables.len().to_string(),
            replication.from.join(", "),
            cell(&json!(replication.error)),
        ]
    });
    output.table(&["replication", "state", "lag", "tables", "from", "error"], rows.collect())
}

fn print_status(output: &Output, replication: &Replication) -> Result<(), CliError> {
    if output.json {
        return output.json(&json!(replication));
    }
    let Replication { name, state, from, tables, .. } = replication;
    output.line(&format!("{name}: {state}, from {}", from.join(", ")))?;
    let rows = tables.iter().map(|table| {
        let (lag, node) = (format_lag(table.lag_ms), cell(&json!(table.node)));
        vec![table.name.clone(), table.mode.clone(), table.state.clone(), lag, node]
    });
    output.table(&["table", "mode", "state", "lag", "node"], rows.collect())?;
    for table in tables {
        for (severity, message) in [("error", &table.error), ("warning", &table.warning)] {
            if let Some(message) = message {
                output.line(&format!("{severity}: {}: {message}", table.name))?;
            }
        }
    }
    Ok(())
}

fn print_promotion(output: &Output, report: &Value) -> Result<(), CliError> {
    if output.json {
        return output.json(report);
    }
    let tables: Vec<String> = array_field(report, "tables").iter().map(cell).collect();
    let consequence = if report["forced"] == true {
        format!(
            "writes after {} are lost; keep clients away from the source, which may still \
             accept writes",
            cell(&report["cut"])
        )
    } else if report["lossless"] == true {
        "no write was lost, and the source tables are read-only".to_owned()
    } else {
        "the source tables are read-only; writes may be missing if either site was recovered or \
         rolled back"
            .to_owned()
    };
    array_field(report, "warnings").iter().filter_map(Value::as_str).for_each(warn);
    output.line(&format!("promoted {}: {consequence}", tables.join(", ")))
}
