//! The command-line interface: parses arguments, runs one command and returns an exit code.
//!
//! Guarantees: results go to stdout and everything else to stderr. An error is one line and
//! suggests a remedy. The exit code is 0 only on success and identifies the kind of failure (see
//! `CliError::exit_code`). With `--json`, each result is a single JSON document.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use kinfold_base::logging;
use kinfold_client::{Access, Client, DEFAULT_TIMEOUT};
use rustix::fs::Mode;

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
mod confirm;
mod copy;
mod delete;
mod dev;
mod dynamodb;
mod env_vars;
mod error;
mod explain;
mod get;
mod huge_pages;
mod import_export;
mod item;
mod item_cells;
mod list;
mod local_node;
mod manual;
mod op;
mod output;
mod pages;
mod put;
mod query;
mod reconciler;
mod replication;
mod restore;
mod serve;
mod simulate;
mod table;
#[cfg(test)]
mod tests;
mod transact;
mod vacuum;

/// The default endpoint of all commands: the first node of `kinfold dev`.
const DEFAULT_ENDPOINT: &str = "http://127.0.0.1:8101";
/// Gives new directories the mode 700, and new files 600.
const PRIVATE_UMASK: Mode = Mode::RWXG.union(Mode::RWXO);
/// Time that background tasks get to finish after a command returns.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

const AFTER_HELP: &str = "\
Examples:
  kinfold dev                                       start a local three-node cluster
  kinfold dynamodb                                  serve the DynamoDB API, for tests
  kinfold init shop a=10.0.0.1:8101 b=…             prepare a cluster with keys and TLS
  kinfold serve --config node.toml                  run one node of a cluster
  kinfold put profiles alice '{\"name\":\"Alice\"}'     write a value
  kinfold get profiles alice                        read it from any node
  kinfold list events alice                         list items
  kinfold op carts alice '{\"add\":\"apple\"}'          apply an operation
  kinfold table set wishes --reconciler cart-union  create a table
  kinfold cluster status                            show the nodes
  kinfold backup all.backup                         back up all tables to one file

Exit codes:
  0 success   1 failure   2 usage or config error   3 not found
  4 conflict: unresolved siblings   5 temporarily unavailable: retry
  6 unchecked: the law check could not test the module, or `reconciler failures` every item
  7 a dry run, `config diff` or `replication verify` found a difference or a failure
  8 unknown path: the endpoint is not a node, is a proxy, or runs another release
  9 not modified: the item still matches `get --if-none-match`
  70 a node stopped after an internal error   74 a node stopped because an fsync failed";

/// A distributed key-value store that resolves write conflicts with WebAssembly modules
#[derive(Parser, Debug)]
#[command(name = "kinfold", version, after_help = AFTER_HELP, propagate_version = true)]
pub struct Cli {
    #[command(flatten)]
    common: GlobalArgs,
    #[command(subcommand)]
    command: Command,
}

/// Heading of the `--help` section that lists [`GlobalArgs`].
const GLOBAL_OPTIONS_HEADING: &str = "Global options";

/// Options shared by all commands.
#[derive(Args, Debug, Clone)]
struct GlobalArgs {
    /// URL of a node, or several URLs separated by commas
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS_HEADING,
        env = "KINFOLD_ENDPOINT",
        value_name = "URL",
        default_value = DEFAULT_ENDPOINT
    )]
    endpoint: String,
    /// Print results as JSON
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING)]
    json: bool,
    /// Authenticate with the access key in this file (or set KINFOLD_KEY)
    #[arg(long, global = true, help_heading = GLOBAL_OPTIONS_HEADING, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Read the access key from standard input. The key cannot be passed as an argument, because
    /// other local users can see arguments
    #[arg(
        id = "key_on_stdin",
        long = "key",
        global = true,
        help_heading = GLOBAL_OPTIONS_HEADING,
        value_name = "-",
        conflicts_with = "key_file"
    )]
    key: Option<String>,
    /// Verify node certificates against the CA certificates in this PEM file
    #[arg(
        long,
        global = true,
        help_heading = GLOBAL_OPTIONS_HEADING,
        env = "KINFOLD_CA",
        value_name = "FILE"
    )]
    ca: Option<PathBuf>,
}

/// Environment variable that holds the default access key.
const ACCESS_KEY_ENV_VAR: &str = "KINFOLD_KEY";

impl GlobalArgs {
    /// Returns whether the user specified an endpoint instead of using the default.
    fn has_explicit_endpoint(&self) -> bool {
        self.endpoint != DEFAULT_ENDPOINT || std::env::var_os("KINFOLD_ENDPOINT").is_some()
    }

    /// Returns client settings with the CA certificates from `--ca` and no access key.
    fn tls_client_settings(&self) -> Result<Access, CliError> {
        let access = Access::default();
        match &self.ca {
            Some(ca) => Ok(access.with_authorities(ca)?),
            None => Ok(access),
        }
    }

    /// Returns client settings with the user's access key and CA certificates.
    fn client_settings(&self) -> Result<Access, CliError> {
        let access = self.tls_client_settings()?;
        let key = match (&self.key_file, self.key.as_deref()) {
            (Some(file), _) => Some(access::read_key(file)?),
            (None, Some("-")) => Some(access::read_key(Path::new("-"))?),
            (None, Some(_)) => {
                let text = "--key accepts only -, which reads the key from standard input. Other \
                            users can see arguments, so if you passed a real key, revoke it; use \
                            --key-file or KINFOLD_KEY instead";
                return Err(CliError::Usage(text.to_owned()));
            }
            (None, None) => std::env::var(ACCESS_KEY_ENV_VAR).ok(),
        };
        match key.filter(|key| !key.trim().is_empty()) {
            Some(key) => Ok(access.with_key(&key)?),
            None => Ok(access),
        }
    }

    fn client(&self) -> Result<Client, CliError> {
        self.client_with_timeout(None)
    }

    /// Returns a client that sends no access key, for requests signed with the cluster secret.
    fn client_without_key(&self) -> Result<Client, CliError> {
        let access = self.tls_client_settings()?;
        Ok(Client::with_access(&self.endpoint, DEFAULT_TIMEOUT, &access)?)
    }

    /// Returns a client whose timeout is longer than the server-side timeout `timeout_ms`.
    fn client_with_timeout(&self, timeout_ms: Option<u64>) -> Result<Client, CliError> {
        let server_timeout = Duration::from_millis(timeout_ms.unwrap_or(0));
        // Let the server time out first, because its error response explains what failed.
        let timeout = server_timeout.saturating_add(Duration::from_secs(5));
        Ok(Client::with_access(
            &self.endpoint,
            DEFAULT_TIMEOUT.max(timeout),
            &self.client_settings()?,
        )?)
    }

    fn output(&self) -> Output {
        Output::new(self.json)
    }
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Run a node
    Serve(serve::ServeArgs),
    /// Write the config files, secret and certificates of a new cluster
    Init(access::new_cluster::NewClusterArgs),
    /// Run a three-node development cluster in one process
    Dev(dev::DevArgs),
    /// Run a single node for applications that use the Amazon DynamoDB API
    Dynamodb(dynamodb::DynamoDbArgs),
    /// Read an item
    Get(get::GetArgs),
    /// Write an item
    Put(put::PutArgs),
    /// Delete an item
    Delete(delete::DeleteArgs),
    /// Apply an operation to an item in a data-type table
    #[command(after_help = op::EXAMPLES, override_usage = "kinfold op [OPTIONS] TABLE KEY [SORT_KEY] JSON")]
    Op(op::OpArgs),
    /// Change some fields of a JSON document
    #[command(after_help = op::PATCH_EXAMPLES, override_usage = "kinfold patch [OPTIONS] TABLE KEY [SORT_KEY] JSON")]
    Patch(op::OpArgs),
    /// List the items of a table or partition key
    List(Box<list::ListArgs>),
    /// Query a secondary index
    Query(Box<query::QueryArgs>),
    /// Send a batch of item requests
    Batch(batch::BatchArgs),
    /// Run a transaction
    Transact(transact::TransactArgs),
    /// Read or follow a table's change feed or history
    Changes(changes::ChangesArgs),
    /// Create a backup file, or update one incrementally
    Backup(backup::BackupArgs),
    /// Restore tables from a backup
    Restore(restore::RestoreArgs),
    /// Import items from DynamoDB export, CSV or NDJSON files
    Import(import_export::import::ImportArgs),
    /// Export a table to DynamoDB export, CSV or NDJSON files
    Export(import_export::export::ExportArgs),
    /// Manage tables
    #[command(subcommand)]
    Table(table::TableCommand),
    /// Manage reconcilers, the modules that merge conflicting writes
    #[command(subcommand)]
    Reconciler(reconciler::ReconcilerCommand),
    /// Inspect the cluster and decommission nodes
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Replicate tables from other clusters
    #[command(subcommand)]
    Replication(replication::ReplicationCommand),
    /// Manage access keys, the cluster secret and TLS certificates
    #[command(subcommand)]
    Access(access::AccessCommand),
    /// Validate a node's config, compare it with a cluster, or deploy it
    #[command(subcommand)]
    Config(Box<config::ConfigCommand>),
    /// Shrink a stopped node's database files, and convert those created before release 0.4
    Vacuum(vacuum::VacuumArgs),
    /// Run a load test and report throughput and latency
    Bench(Box<bench::BenchArgs>),
    /// Simulate clusters with injected faults and check that no data is lost
    Simulate(Box<simulate::SimulateArgs>),
    /// Print shell completions
    Completions(manual::CompletionsArgs),
    /// Generate man pages
    Man(manual::ManArgs),
}

impl Command {
    /// Returns whether the command copies items to files. A backup sets its file's mode itself, because
    /// another user reads its metrics.
    fn writes_items_to_files(&self) -> bool {
        matches!(
            self,
            Command::Export(_)
                | Command::Vacuum(_)
                | Command::Reconciler(reconciler::ReconcilerCommand::Replay(_))
        )
    }
}

/// Parses `arguments`, runs the command and returns its exit code.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments = dynamodb::local_flags::translate(arguments.into_iter().collect());
    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        Err(error) => return report_parse_error(&error),
    };
    let result = dispatch(cli);
    logging::flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) if error.is_broken_pipe() => ExitCode::SUCCESS,
        Err(error) => {
            logging::print_to_stderr(&format!("kinfold: {}", error.to_one_line()));
            ExitCode::from(error.exit_code())
        }
    }
}

/// Handles a clap error by printing the help, the version, or a one-line usage error.
fn report_parse_error(error: &clap::Error) -> ExitCode {
    use clap::error::ErrorKind;
    let is_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if is_help {
        // Ignore a failure to print, because there is nowhere to report it.
        let _ = error.print();
    } else {
        logging::print_to_stderr(&format!("kinfold: {}", usage_line(error)));
    }
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(1))
}

/// Condenses a clap error and its tip into one line, dropping the usage section.
fn usage_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let message = text
        .split("\n\n")
        .filter(|part| !part.starts_with("Usage:") && !part.starts_with("For more information"))
        .map(|part| part.split_whitespace().collect::<Vec<_>>().join(" "))
        .collect::<Vec<_>>()
        .join("; ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    format!("{message}; see --help")
}

fn dispatch(cli: Cli) -> Result<(), CliError> {
    let runs_node =
        matches!(cli.command, Command::Serve(_) | Command::Dev(_) | Command::Dynamodb(_));
    if runs_node || cli.command.writes_items_to_files() {
        rustix::process::umask(PRIVATE_UMASK);
    }
    if !runs_node {
        huge_pages::disable();
        // Print warnings about unknown environment variables to stderr. Commands that run a node
        // write them to the node's log instead.
        for warning in env_vars::warnings() {
            output::warn(&warning);
        }
    }
    // Run backup and restore at idle CPU priority and on a multi-threaded runtime, because they do
    // blocking reads on several threads.
    let is_backup_or_restore = matches!(cli.command, Command::Backup(_) | Command::Restore(_));
    if is_backup_or_restore {
        scheduling::use_idle_priority();
    }
    // A table copy also needs several threads, but keeps normal CPU priority because client writes
    // are blocked during its cutover.
    let is_table_copy = matches!(cli.command, Command::Table(table::TableCommand::Copy(_)));
    let mut builder = if runs_node || is_backup_or_restore || is_table_copy {
        tokio::runtime::Builder::new_multi_thread()
    } else {
        // A command that sends a single request needs no further threads.
        tokio::runtime::Builder::new_current_thread()
    };
    let runtime = builder.enable_all().build().map_err(|source| CliError::Runtime { source })?;
    let result = runtime.block_on(execute(cli));
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    result
}

async fn execute(cli: Cli) -> Result<(), CliError> {
    let global_args = &cli.common;
    match cli.command {
        Command::Serve(args) => serve::run(global_args, args).await,
        Command::Init(args) => access::new_cluster::run(&global_args.output(), &args),
        Command::Dev(args) => dev::run(global_args, args).await,
        Command::Dynamodb(args) => dynamodb::run(global_args, args).await,
        Command::Get(args) => get::run(global_args, args).await,
        Command::Put(args) => put::run(global_args, args).await,
        Command::Delete(args) => delete::run(global_args, args).await,
        Command::Op(args) => op::run(global_args, args, false).await,
        Command::Patch(args) => op::run(global_args, args, true).await,
        Command::List(args) => list::run(global_args, *args).await,
        Command::Query(args) => query::run(global_args, *args).await,
        Command::Batch(args) => batch::run(global_args, args).await,
        Command::Transact(args) => transact::run(global_args, args).await,
        Command::Changes(args) => changes::run(global_args, args).await,
        Command::Backup(args) => backup::run(global_args, args).await,
        Command::Restore(args) => restore::run(global_args, args).await,
        Command::Import(args) => import_export::import::run(global_args, args).await,
        Command::Export(args) => import_export::export::run(global_args, args).await,
        Command::Table(command) => table::run(global_args, command).await,
        Command::Reconciler(command) => reconciler::run(global_args, command).await,
        Command::Cluster(command) => cluster::run(global_args, command).await,
        Command::Replication(command) => replication::run(global_args, command).await,
        Command::Access(command) => access::run(global_args, command).await,
        Command::Bench(args) => bench::run(global_args, *args).await,
        Command::Simulate(args) => simulate::run(global_args, &args),
        Command::Config(command) => config::run(global_args, *command).await,
        Command::Vacuum(args) => vacuum::run(global_args, &args),
        Command::Completions(args) => manual::completions(&args),
        Command::Man(args) => manual::man(&args),
    }
}
