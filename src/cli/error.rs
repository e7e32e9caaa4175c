//! CLI errors. Each has a one-line message and an exit code.

use std::io;
use std::path::PathBuf;

use hyper::StatusCode;
use kinfold_backup::BackupError;
use kinfold_base::logging::LoggingError;
use kinfold_base::secret::SecretError;
use kinfold_client::{ClientError, Reply};
use kinfold_node::AdminError;
use kinfold_store::sqlite::VacuumError;

use super::check::CheckError;
use super::reconciler::simulate::ModuleSimulationError;
use super::reconciler::{BuildError, NewCrateError};
use crate::config::ConfigError;
use kinfold_bench::BenchError;

/// Exit code for a temporary failure: a retry may succeed.
pub const EXIT_UNAVAILABLE: u8 = 5;
/// Exit code of a dry run or a comparison that found differences or failures.
pub const EXIT_DIFFERS: u8 = 7;
/// Exit code when the endpoint does not have the requested API route.
pub const EXIT_NO_SUCH_PATH: u8 = 8;
/// Exit code of a conditional read whose item has not changed.
const EXIT_NOT_MODIFIED: u8 = 9;

/// An error that makes a command fail.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The request got no response.
    #[error("{}{}", .0, endpoint_hint(.0))]
    Client(#[from] ClientError),
    /// The node returned an error response.
    #[error("{detail} ({code}){hint}")]
    Rejected {
        status: StatusCode,
        code: String,
        detail: String,
        /// A suggested remedy, either empty or starting with a semicolon.
        hint: String,
    },
    /// The item has conflicting siblings that no module merged.
    #[error(
        "{item} has {siblings} unresolved siblings{reason}; view them with --siblings and \
         resolve the conflict: kinfold put {item_words} VALUE --context {context}"
    )]
    UnresolvedSiblings {
        item: String,
        item_words: String,
        siblings: String,
        /// The module's merge error in parentheses, or an empty string.
        reason: String,
        context: String,
    },
    /// The item still matches the ETag of a conditional read.
    #[error("{item} is not modified: it still matches --if-none-match")]
    NotModified { item: String },
    /// A merge module's result depends on the order, grouping or repetition of its inputs. The
    /// counterexample has already been printed.
    #[error("{module} failed the law check (violated: {law}); {advice}")]
    LawViolated { module: String, law: String, advice: &'static str },
    /// The property tests of a merge module could not run any cases. The reason has already been
    /// printed.
    #[error("{module} could not be checked: give the module samples, or use --samples DIR")]
    Unchecked { module: String },
    /// A dry run found that the new module changes read results. The differences have already been
    /// printed.
    #[error(
        "the dry run found differences or failures: of {tried} items tried in {table}, \
             {summary}"
    )]
    DryRunDiffers { table: String, summary: String, tried: u64 },
    /// A dry run found no differences, but the deployment's own check has failed.
    #[error("deploying this module to {table} would fail or need confirmation: {reason}")]
    DryRunRejected { table: String, reason: String },
    /// `reconciler failures` found nothing, but could not look everywhere.
    #[error("{name} fails on none of {tried} tested items, but the check is incomplete: {gaps}")]
    PartlyTested { name: String, tried: u64, gaps: String },
    /// A dry run found stored items that a module cannot merge or read. The items have already been
    /// printed.
    #[error(
        "{name} fails on {failed} of the {tried} items that it must merge or read; push a fixed \
         version, or roll back: kinfold reconciler rollback {name}"
    )]
    DryRunFailed { name: String, failed: u64, tried: u64 },
    /// A module violates a law on a table's real conflicts. The counterexample has already been printed.
    #[error("{module} is not {law} on the table {table}, so its results may be wrong; {advice}")]
    UnlawfulOnTable { module: String, law: String, table: String, advice: String },
    /// Replicated tables differ between two clusters. The items have already been printed.
    #[error(
        "the clusters differ in {items}; check `kinfold replication list` on both, because an \
         eventual table needs a running replication in each direction"
    )]
    ClustersDiffer { items: String },
    /// A config file differs from the cluster. The differences have already been printed.
    #[error(
        "the node's disk cannot read {items}; {file} has all other items, and any earlier versions \
         of these. Restore it on a new disk"
    )]
    BackupIncomplete { file: String, items: String },
    #[error("{file} differs from the cluster; update it, or run `kinfold config apply {file}`")]
    ConfigDiffers { file: String },
    /// `replication verify` has printed problems other than items that differ.
    #[error("the replication has {problems}; see above")]
    ReplicationProblems { problems: String },
    /// A module failed to merge an item's siblings. The siblings have already been printed.
    #[error("{module} failed to merge these siblings: {reason}")]
    MergeFailed { module: String, reason: String },
    /// A streamed response ended before its final line.
    #[error(
        "the response was truncated, possibly because the node is stopping; retry, or use \
         another node"
    )]
    TruncatedResponse,
    /// Some requests of a batch failed. Their responses have already been printed.
    #[error(
        "{failed} of {requests} requests failed; each response gives the reason, and \"stored\" \
         (see --json) shows whether a write is safe to retry"
    )]
    BatchIncomplete { failed: usize, requests: usize },
    /// A simulation violated an invariant.
    #[error("{failed} of {seeds} seeds failed; reproduce the first failure: {first}")]
    InvariantViolated { failed: usize, seeds: u64, first: String },
    /// Some of the simulator's checks were not exercised by any seed of a large run.
    #[error(
        "these checks ran in none of {seeds} seeds, so the result does not cover them: {checks}"
    )]
    ChecksNeverRan { checks: String, seeds: u64 },
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A backup file is corrupt. The details have already been printed.
    #[error("{file}: {count} damaged; create a new backup while the cluster is healthy")]
    CorruptBackup { file: String, count: u64 },
    /// Part of a backup could not be restored. The reasons have already been printed.
    #[error(
        "{missing} of the backup could not be restored (see the output for the reasons); \
         everything else was restored"
    )]
    PartlyRestored { missing: String, is_retryable: bool },
    #[error("{file}: the newest backup{table} was finished {age} ago, more than {most}")]
    StaleBackup { file: String, table: String, age: String, most: String },
    #[error(
        "{file}: the newest backup{table} is dated {at}, which is in the future, so its age is \
         unknown; check the clocks and create a new backup"
    )]
    BackupInFuture { file: String, table: String, at: String },
    #[error(transparent)]
    Bench(#[from] BenchError),
    #[error(transparent)]
    Vacuum(#[from] VacuumError),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    New(#[from] NewCrateError),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    DryRun(#[from] ModuleSimulationError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file that the config refers to is unusable.
    #[error("{file}: {}", causes(.source))]
    BadConfig { file: String, source: anyhow::Error },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// The command-line arguments are invalid.
    #[error("{0}; see --help")]
    Usage(String),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("cannot read standard input: {source}")]
    Input { source: io::Error },
    #[error("cannot write the output: {source}")]
    Output { source: io::Error },
    #[error("cannot listen on {address}: {source}; {advice}")]
    Bind { address: String, source: io::Error, advice: &'static str },
    #[error("cannot start the runtime: {source}")]
    Runtime { source: io::Error },
    #[error("cannot listen for signals: {source}")]
    Signals { source: io::Error },
    /// A node failed to start, or failed while running.
    #[error("node {node}: {}", causes(.source))]
    Node { node: String, source: anyhow::Error },
    #[error(
        "the nodes were not ready after {seconds} s: {detail}; run again with --log info to see why"
    )]
    NotReady { seconds: u64, detail: String },
}

/// Formats an error and its causes, skipping any cause whose text is already included.
fn causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            let separator = if text.is_empty() { "" } else { ": " };
            text.push_str(separator);
            text.push_str(&cause);
        }
    }
    text
}

impl CliError {
    /// Returns the process exit code: 1 failure, 2 invalid usage or config, 3 not found, 4
    /// conflict, 5 temporarily unavailable, 6 nothing checked, 7 dry run differences, 8 unknown
    /// route, 9 not modified.
    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Client(error) if error.is_unavailable() => EXIT_UNAVAILABLE,
            CliError::Backup(error) if error.is_unavailable() => EXIT_UNAVAILABLE,
            // Use exit code 2 (config error) for an invalid table in the config file, because
            // restarting the node would not help.
            CliError::Node { source, .. }
                if matches!(source.downcast_ref(), Some(AdminError::InvalidTable(_))) =>
            {
                2
            }
            CliError::Backup(BackupError::NoSuchTable(..) | BackupError::NoSuchItem(_)) => 3,
            CliError::Backup(error) if matches!(error.cause(), BackupError::Conflicts { .. }) => 4,
            CliError::Client(
                ClientError::BadEndpoint { .. }
                | ClientError::BadHeader { .. }
                | ClientError::BadPath { .. }
                | ClientError::BadKey
                | ClientError::BadAuthorities { .. },
            )
            | CliError::Secret(_)
            | CliError::Config(_)
            | CliError::BadConfig { .. }
            | CliError::Logging(_)
            | CliError::New(NewCrateError::Name { .. })
            | CliError::Vacuum(VacuumError::NoStore { .. })
            | CliError::Usage(_) => 2,
            CliError::Rejected { status, code, .. } => match *status {
                // Scripts treat exit code 3 as "item not found". A 404 without a kinfold error code
                // comes from some other server, so it gets its own exit code.
                StatusCode::NOT_FOUND if is_path_unknown(code) => EXIT_NO_SUCH_PATH,
                StatusCode::NOT_FOUND => 3,
                StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => 4,
                StatusCode::TOO_MANY_REQUESTS
                | StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::GATEWAY_TIMEOUT => EXIT_UNAVAILABLE,
                _ => 1,
            },
            CliError::Bench(BenchError::Unreachable(_) | BenchError::ProbeFailed(_)) => {
                EXIT_UNAVAILABLE
            }
            CliError::Bench(BenchError::NothingLoaded { .. }) => 3,
            CliError::Bench(
                BenchError::OperationsOnly { .. }
                | BenchError::NoSortKeys { .. }
                | BenchError::BatchUnsupported
                | BenchError::TooLarge { .. }
                | BenchError::Pid { .. },
            ) => 2,
            CliError::UnresolvedSiblings { .. } => 4,
            CliError::NotModified { .. } => EXIT_NOT_MODIFIED,
            CliError::Unchecked { .. } | CliError::PartlyTested { .. } => 6,
            CliError::TruncatedResponse | CliError::PartlyRestored { is_retryable: true, .. } => {
                EXIT_UNAVAILABLE
            }
            CliError::DryRunDiffers { .. }
            | CliError::DryRunRejected { .. }
            | CliError::DryRunFailed { .. }
            | CliError::UnlawfulOnTable { .. }
            | CliError::ConfigDiffers { .. }
            | CliError::ReplicationProblems { .. }
            | CliError::ClustersDiffer { .. } => EXIT_DIFFERS,
            _ => 1,
        }
    }

    /// Returns whether stdout was closed by its reader, as with `| head`.
    pub fn is_broken_pipe(&self) -> bool {
        matches!(self, CliError::Output { source } if source.kind() == io::ErrorKind::BrokenPipe)
    }

    /// Formats the error as a single line. Messages from other libraries may span several.
    pub fn to_one_line(&self) -> String {
        let text = self.to_string();
        text.split(['\n', '\r'])
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Builds an error from a JSON problem document, such as one embedded in a streamed response.
    pub fn from_problem(problem: &serde_json::Value) -> CliError {
        let text = |key: &str| problem[key].as_str().unwrap_or_default().to_owned();
        let status = problem["status"]
            .as_u64()
            .and_then(|status| StatusCode::from_u16(u16::try_from(status).ok()?).ok());
        let code = text("code");
        CliError::Rejected {
            status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            hint: remedy_hint(&code, None),
            detail: with_cli_flags(&code, text("detail")),
            code,
        }
    }

    /// Extends a batch rejection's message with `sent_count`, the number of requests already sent
    /// in earlier batches.
    pub fn with_batch_offset(self, sent_count: usize) -> CliError {
        match self {
            CliError::Rejected { status, code, detail, hint } if sent_count > 0 => {
                CliError::Rejected {
                    status,
                    code,
                    detail: format!(
                        "the first {sent_count} requests were sent before this batch, whose request \
                     indexes restart at 0: {detail}"
                    ),
                    hint,
                }
            }
            other => other,
        }
    }

    /// Replaces the HTTP syntax in a node's error message with the command's own syntax.
    pub fn reworded(mut self, replacements: &[(&str, &str)]) -> CliError {
        if let CliError::Rejected { detail, .. } = &mut self {
            for (http_syntax, cli_syntax) in replacements {
                *detail = detail.replace(http_syntax, cli_syntax);
            }
        }
        self
    }

    /// Builds an error from an unsuccessful HTTP response.
    pub fn from_reply(reply: &Reply) -> CliError {
        let problem = reply.problem();
        let code = if problem.code.is_empty() {
            format!("HTTP {}", reply.status.as_u16())
        } else {
            problem.code
        };
        let detail = [problem.detail, problem.title]
            .into_iter()
            .find(|text| !text.is_empty())
            .unwrap_or_else(|| {
                let reason = reply.status.canonical_reason();
                reason.unwrap_or("the node rejected the request without a reason").to_owned()
            });
        CliError::Rejected {
            status: reply.status,
            hint: remedy_hint(&code, reply.header("retry-after")),
            detail: with_cli_flags(&code, detail),
            code,
        }
    }
}

/// Returns a message suffix that mentions `--endpoint` if the node was unreachable.
fn endpoint_hint(error: &ClientError) -> &'static str {
    match error {
        ClientError::Unreachable { .. } => " with --endpoint",
        _ => "",
    }
}

/// Returns whether a 404's error code means an unknown route rather than a missing resource.
fn is_path_unknown(code: &str) -> bool {
    matches!(code, "no_such_path" | "HTTP 404")
}

/// Makes a rejection refer to the CLI's flags instead of query parameters.
fn with_cli_flags(code: &str, detail: String) -> String {
    if code == "needs_confirm" {
        detail.replace("?confirm=", "--yes or --confirm ")
    } else {
        detail
    }
}

/// Returns the suggested remedy for an error code, or an empty string if there is none.
fn remedy_hint(code: &str, retry_after: Option<&str>) -> String {
    let advice = match code {
        _ if is_path_unknown(code) => {
            "check that --endpoint is a kinfold node and that any proxy forwards paths unchanged"
        }
        "no_such_table" => "`kinfold table list` shows the tables, `kinfold table set` creates one",
        "no_such_replication" => "`kinfold replication list` shows the replications",
        "no_such_member" => "`kinfold cluster status` shows the members",
        "no_such_reconciler" => {
            "`kinfold reconciler list` shows the modules, `kinfold reconciler push` adds one"
        }
        "invalid_context" => "`kinfold get --json` shows the item's current context",
        "precondition_failed" => "`kinfold get --json` shows the item's current etag",
        "invalid_quorum" => "`kinfold table show` shows the table's n",
        "unauthenticated" | "expired" | "revoked" => {
            "provide an access key with KINFOLD_KEY or --key-file"
        }
        "no_such_key" => "`kinfold access list` shows the keys",
        "wrong_host" => "or set --endpoint to the node's IP address",
        "operations_only" => "use `kinfold op`",
        "too_large" => {
            "raise the table's limit with `kinfold table set --max-value-bytes`; modules are \
             limited to 8 MiB"
        }
        "quorum_unmet" if retry_after.is_none() => {
            "`kinfold cluster status` shows whether nodes are down or too few (use n = 1 for a \
             single node); read before you retry a write"
        }
        "quorum_unmet" => {
            "`kinfold cluster status` shows whether nodes are down or too few (use n = 1 for a \
             single node); try again, or lower the quorum: --r, --w, or both for an operation"
        }
        "reconciler_in_use" => "`kinfold table set --reconciler` changes a table's reconciler",
        "deletion_protected" => "use `kinfold table set NAME --deletion-protection false`",
        "quarantined" => "`kinfold reconciler show` shows the reason",
        "storage_full" => "free disk space on the node",
        "throttled" | "overloaded" | "not_ready" => {
            return match retry_after {
                Some(seconds) => format!("; try again in {seconds} s"),
                None => "; try again in a moment".to_owned(),
            };
        }
        _ => return String::new(),
    };
    format!("; {advice}")
}

/// Returns the response if its status is 2xx, and an error otherwise.
pub fn expect_success(reply: Reply) -> Result<Reply, CliError> {
    if reply.status.is_success() { Ok(reply) } else { Err(CliError::from_reply(&reply)) }
}
