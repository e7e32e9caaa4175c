//! The command line: parses the arguments, runs one command, and returns an exit code.
//!
//! Promises: answers go to standard output and everything else to standard error; an error is one
//! line that says what to do next; the exit code is 0 only on success, and tells scripts the kind
//! of failure (see `CliError::exit_code`); `--json` gives every answer as one JSON document.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use kinfold_client::{Access, Client, DEFAULT_TIMEOUT};

use crate::logging;
use crate::server::scheduling;
use error::CliError;
use output::Output;

mod access;
mod backup;
mod batch;
mod bench;
mod changes;
mod check;
mod cluster;
mod config;
mod copy;
mod delete;
mod dev;
mod dynamodb;
mod error;
mod explain;
mod get;
mod huge_pages;
mod item;
mod list;
mod manual;
mod moving;
mod op;
mod output;
mod own_node;
mod put;
mod reconciler;
mod restore;
mod serve;
mod shown;
mod simulate;
mod table;
#[cfg(test)]
mod tests;
mod transact;
mod variables;

/// The default endpoint of all commands: the first node of `kinfold dev`.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:8101";
/// How long the runtime's remaining tasks may take to end after their command.
const LINGER: Duration = Duration::from_secs(2);

const AFTER_HELP: &str = "\
Examples:
  kinfold dev                                       three nodes to play with
  kinfold dynamodb                                  the DynamoDB API, for tests
  kinfold serve --config node.toml                  one node of a cluster
  kinfold put profiles alice '{\"name\":\"Alice\"}'     writes a value
  kinfold get profiles alice                        reads it, from any node
  kinfold list events alice                         shows several items
  kinfold op carts alice '{\"add\":\"apple\"}'          changes a data type
  kinfold table set wishes --reconciler cart-union  makes a table
  kinfold cluster status                            shows the nodes
  kinfold backup all.backup                         keeps everything in one file

Exit codes:
  0 done   1 failed   2 wrong usage or config   3 not found
  4 conflict: siblings that nobody folded   5 not available now: try again
  6 unchecked: the law check could try nothing on a module
  7 a dry run found a difference or a failure
  8 the endpoint does not have this path: it is no node, a proxy, or another release
  70 a node stopped after an internal error   74 a node stopped because an fsync failed";

/// A replicated store whose conflicts are folded by WebAssembly modules
#[derive(Parser, Debug)]
#[command(name = "kinfold", version, after_help = AFTER_HELP, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    common: Common,
    #[command(subcommand)]
    command: Command,
}

/// What every command takes.
#[derive(Args, Debug, Clone)]
struct Common {
    /// A node to talk to, or several separated by commas
    #[arg(
        long,
        global = true,
        env = "KINFOLD_ENDPOINT",
        value_name = "URL",
        default_value = DEFAULT_ENDPOINT
    )]
    endpoint: String,
    /// Answer with JSON, for scripts
    #[arg(long, global = true)]
    json: bool,
    /// Show the key in this file; KINFOLD_KEY may hold one, too
    #[arg(long, global = true, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Show the key that comes on standard input. It is no argument, since others on this
    /// machine can see those
    #[arg(
        id = "key_on_stdin",
        long = "key",
        global = true,
        value_name = "-",
        conflicts_with = "key_file"
    )]
    key: Option<String>,
    /// Check the nodes' certificates against the authorities in this PEM file
    #[arg(long, global = true, env = "KINFOLD_CA", value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// The variable with the key that commands send by default.
const KEY_VARIABLE: &str = "KINFOLD_KEY";

impl Common {
    /// Whether the endpoint was given, and is not the default.
    fn names_endpoint(&self) -> bool {
        self.endpoint != DEFAULT_ENDPOINT || std::env::var_os("KINFOLD_ENDPOINT").is_some()
    }

    /// The authorities that check the nodes' certificates.
    fn authorities(&self) -> Result<Access, CliError> {
        let access = Access::default();
        match &self.ca {
            Some(ca) => Ok(access.with_authorities(ca)?),
            None => Ok(access),
        }
    }

    /// The key that nodes get, and the authorities that check their certificates.
    fn access(&self) -> Result<Access, CliError> {
        let access = self.authorities()?;
        let key = match (&self.key_file, self.key.as_deref()) {
            (Some(file), _) => Some(access::read_key(file)?),
            (None, Some("-")) => Some(access::read_key(Path::new("-"))?),
            (None, Some(_)) => {
                let text = "--key takes -, and reads the key from standard input: others could see \
                            it among the arguments, so if this was one, revoke it; put keys into a \
                            file for --key-file, or into KINFOLD_KEY";
                return Err(CliError::Usage(text.to_owned()));
            }
            (None, None) => std::env::var(KEY_VARIABLE).ok(),
        };
        match key.filter(|key| !key.trim().is_empty()) {
            Some(key) => Ok(access.with_key(&key)?),
            None => Ok(access),
        }
    }

    fn client(&self) -> Result<Client, CliError> {
        self.client_for(None)
    }

    /// A client without a key, for requests that are signed.
    fn client_without_key(&self) -> Result<Client, CliError> {
        let access = self.authorities()?;
        Ok(Client::with_access(&self.endpoint, DEFAULT_TIMEOUT, &access)?)
    }

    /// A client that waits at least as long as a server with this timeout.
    fn client_for(&self, timeout_ms: Option<u64>) -> Result<Client, CliError> {
        let asked = Duration::from_millis(timeout_ms.unwrap_or(0));
        // This is longer than the server's own timeout, so that its answer says what failed.
        let patience = asked.saturating_add(Duration::from_secs(5));
        Ok(Client::with_access(&self.endpoint, DEFAULT_TIMEOUT.max(patience), &self.access()?)?)
    }

    fn output(&self) -> Output {
        Output::new(self.json)
    }
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run one node
    Serve(serve::ServeArgs),
    /// Run three nodes in one process, to try things out
    Dev(dev::DevArgs),
    /// Run one node for programs that are written for Amazon DynamoDB
    Dynamodb(dynamodb::DynamoDbArgs),
    /// Read an item
    Get(get::GetArgs),
    /// Write an item
    Put(put::PutArgs),
    /// Delete an item
    Delete(delete::DeleteArgs),
    /// Apply an operation to an item of a data-type table
    Op(op::OpArgs),
    /// List items
    List(Box<list::ListArgs>),
    /// Send many requests for items at once
    Batch(batch::BatchArgs),
    /// Do several things at one moment, or none of them
    Transact(transact::TransactArgs),
    /// Show which items changed, or follow them
    Changes(changes::ChangesArgs),
    /// Keep all items in one file, or add to it what changed since
    Backup(backup::BackupArgs),
    /// Make tables of a backup
    Restore(restore::RestoreArgs),
    /// Write the items of files into a table: exports of DynamoDB, CSV, NDJSON
    Import(moving::import::ImportArgs),
    /// Write the items of a table to such files
    Export(moving::export::ExportArgs),
    /// Look after tables
    #[command(subcommand)]
    Table(table::TableCommand),
    /// Look after the modules that fold siblings
    #[command(subcommand)]
    Reconciler(reconciler::ReconcilerCommand),
    /// Look at the cluster, and let nodes go
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Look after keys, the cluster's secret and certificates
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Check what a node is told, and show what counts
    #[command(subcommand)]
    Config(Box<config::ConfigCommand>),
    /// Load a cluster, and say how fast it is
    Bench(Box<bench::BenchArgs>),
    /// Play clusters under faults, and check that nothing is lost
    Simulate(Box<simulate::SimulateArgs>),
    /// Print completions for a shell
    Completions(manual::CompletionsArgs),
    /// Write man pages
    Man(manual::ManArgs),
}

/// Runs the command that the arguments name, and returns its exit code.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    let result = dispatch(cli);
    logging::flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is_closed_output() => ExitCode::SUCCESS,
        Err(error) => {
            logging::say(&format!("kinfold: {}", error.line()));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Handles arguments that name no command to run: prints help, the version, or one line about the
/// mistake.
fn refuse(error: &clap::Error) -> ExitCode {
    use clap::error::ErrorKind;
    let is_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if is_help {
        // If this cannot be printed, there is no other place to report it.
        let _ = error.print();
    } else {
        logging::say(&format!("kinfold: {}", usage_line(error)));
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(1))
}

/// The mistake in the arguments with clap's own tip, but without the usage, which is on further
/// lines.
fn usage_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let said = text
        .split("\n\n")
        .filter(|part| !part.starts_with("Usage:") && !part.starts_with("For more information"))
        .map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect::<Vec<_>>()
        .join("; ");
    let said = said.strip_prefix("error: ").unwrap_or(&said);
    format!("{said}; see --help")
}

fn dispatch(cli: Cli) -> Result<(), CliError> {
    let serves = matches!(cli.command, Command::Serve(_) | Command::Dev(_) | Command::Dynamodb(_));
    if !serves {
        huge_pages::refuse();
        // A node writes these warnings to its log.
        for warning in variables::warnings() {
            logging::say(&format!("kinfold: warning: {warning}"));
        }
    }
    // These commands read on several threads, which block.
    let reads_much = matches!(cli.command, Command::Backup(_) | Command::Restore(_));
    if reads_much {
        scheduling::stand_back();
    }
    // Clients wait for this one at its end.
    let copies = matches!(cli.command, Command::Table(table::TableCommand::Copy(_)));
    let mut builder = if serves || reads_much || copies {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        // A command that sends a single request needs no further threads.
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = builder.enable_all().build().map_err(|source| CliError::Runtime { source })?;
    let result = runtime.block_on(execute(cli));
    runtime.shutdown_timeout(LINGER);
    result
}

async fn execute(cli: Cli) -> Result<(), CliError> {
    let common = &cli.common;
    match cli.command {
        Command::Serve(args) => serve::run(common, args).await,
        Command::Dev(args) => dev::run(common, args).await,
        Command::Dynamodb(args) => dynamodb::run(common, args).await,
        Command::Get(args) => get::run(common, args).await,
        Command::Put(args) => put::run(common, args).await,
        Command::Delete(args) => delete::run(common, args).await,
        Command::Op(args) => op::run(common, args).await,
        Command::List(args) => list::run(common, *args).await,
        Command::Batch(args) => batch::run(common, args).await,
        Command::Transact(args) => transact::run(common, args).await,
        Command::Changes(args) => changes::run(common, args).await,
        Command::Backup(args) => backup::run(common, args).await,
        Command::Restore(args) => restore::run(common, args).await,
        Command::Import(args) => moving::import::run(common, args).await,
        Command::Export(args) => moving::export::run(common, args).await,
        Command::Table(command) => table::run(common, command).await,
        Command::Reconciler(command) => reconciler::run(common, command).await,
        Command::Cluster(command) => cluster::run(common, command).await,
        Command::Access(command) => access::run(common, command).await,
        Command::Bench(args) => bench::run(common, *args).await,
        Command::Simulate(args) => simulate::run(common, &args),
        Command::Config(command) => config::run(common, *command),
        Command::Completions(args) => manual::completions(&args),
        Command::Man(args) => manual::man(&args),
    }
}
