//! CLI errors. Each has a one-line message and an exit code.

use std::io;
use std::path::PathBuf;

use hyper::StatusCode;
use kinfold_backup::BackupError;
use kinfold_base::logging::LoggingError;
use kinfold_base::secret::SecretError;
use kinfold_client::{ClientError, Reply};
use kinfold_node::AdminError;

use super::check::CheckError;
use super::reconciler::simulate::ModuleSimulationError;
use super::reconciler::{BuildError, NewCrateError};
use crate::config::ConfigError;
use kinfold_bench::BenchError;

/// Exit code for a temporary failure: a retry may succeed.
pub const EXIT_UNAVAILABLE: u8 = 5;
/// Exit code of a dry run that found differences or failures.
pub const EXIT_DIFFERS: u8 = 7;
/// Exit code when the endpoint does not have the requested API route.
pub const EXIT_NO_SUCH_PATH: u8 = 8;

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
        "{item} has {siblings} siblings that nobody folded{reason}; see them with --siblings and settle it: kinfold put {item_words} VALUE --context {context}"
    )]
    UnresolvedSiblings {
        item: String,
        item_words: String,
        siblings: String,
        /// The module's merge error in parentheses, or an empty string.
        reason: String,
        context: String,
    },
    /// A module violates a merge law. The counterexample has already been printed.
    #[error("{module} is not lawful: {law} does not hold; {advice}")]
    LawViolated { module: String, law: String, advice: &'static str },
    /// The law check could not run any cases for a module. The reason has already been printed.
    #[error(
        "nothing is known of {module}: give it samples of its own, or check it with --samples DIR"
    )]
    Unchecked { module: String },
    /// A dry run found that the new module changes read results. The differences have already been
    /// printed.
    #[error("not the same everywhere: of {tried} items tried in {table}, {summary}")]
    DryRunDiffers { table: String, summary: String, tried: u64 },
    /// A module cannot merge or read some stored items. These have already been listed.
    #[error(
        "{name} does not take {failed} of the {tried} items that it would have to fold or read; push \
         a version that does, or go back: kinfold reconciler rollback {name}"
    )]
    DryRunFailed { name: String, failed: u64, tried: u64 },
    /// A module failed to merge an item's siblings. The siblings have already been printed.
    #[error("{module} does not fold these versions: {reason}")]
    MergeFailed { module: String, reason: String },
    /// A streamed response ended before its final line.
    #[error(
        "the answer broke off before its end; is the node stopping? try again, or ask another one"
    )]
    TruncatedResponse,
    /// Some requests of a batch failed. Their responses have already been printed.
    #[error(
        "{failed} of {requests} requests failed; each answer says why, and \"stored\" whether a \
         write can be sent again (--json shows it)"
    )]
    BatchIncomplete { failed: usize, requests: usize },
    /// A simulation violated an invariant.
    #[error("{failed} of {seeds} seeds failed; play the first one again: {first}")]
    InvariantViolated { failed: usize, seeds: u64, first: String },
    /// Some of the simulator's checks were not exercised by any seed of a large run.
    #[error(
        "these checks ran in none of {seeds} seeds, so the result does not cover them: {checks}"
    )]
    ChecksNeverRan { checks: String, seeds: u64 },
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A backup file is corrupt. The details have already been printed.
    #[error("{file}: {count} damaged; make a new backup while the cluster is well")]
    CorruptBackup { file: String, count: u64 },
    /// Part of a backup could not be restored. The reasons have already been printed.
    #[error(
        "{missing} of the backup could not be restored, for the reasons that the answer gives; all \
         else is there"
    )]
    PartlyRestored { missing: String, is_retryable: bool },
    #[error("{file}: the newest backup{table} was finished {age} ago, more than {most}")]
    StaleBackup { file: String, table: String, age: String, most: String },
    #[error(
        "{file}: the newest backup{table} is of {at}, which is yet to come: a clock was wrong, then or \
         now; nobody can say how old it is until there is a new one"
    )]
    BackupInFuture { file: String, table: String, at: String },
    #[error(transparent)]
    Bench(#[from] BenchError),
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
    #[error("cannot write the answer: {source}")]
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
    /// route.
    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Client(error) if error.is_unavailable() => EXIT_UNAVAILABLE,
            CliError::Backup(error) if error.is_unavailable() => EXIT_UNAVAILABLE,
            // The config file is invalid, so restarting would not help.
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
            CliError::Unchecked { .. } => 6,
            CliError::TruncatedResponse | CliError::PartlyRestored { is_retryable: true, .. } => {
                EXIT_UNAVAILABLE
            }
            CliError::DryRunDiffers { .. } | CliError::DryRunFailed { .. } => EXIT_DIFFERS,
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
            hint: hint(&code, None),
            code,
            detail: text("detail"),
        }
    }

    /// Adds to a batch rejection how many requests were already sent in earlier batches.
    pub fn with_batch_offset(self, sent: usize) -> CliError {
        match self {
            CliError::Rejected { status, code, detail, hint } if sent > 0 => CliError::Rejected {
                status,
                code,
                detail: format!(
                    "the first {sent} requests were sent before this batch, whose requests count \
                     from 0 again: {detail}"
                ),
                hint,
            },
            other => other,
        }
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
                reason.unwrap_or("the node refused without a reason").to_owned()
            });
        CliError::Rejected {
            status: reply.status,
            hint: hint(&code, reply.header("retry-after")),
            detail: match &*code {
                // Refer to the CLI flag instead of the query parameter.
                "needs_confirm" => detail.replace("?confirm=", "--confirm "),
                _ => detail,
            },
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

/// Returns the suggested remedy for an error code, or an empty string if there is none.
fn hint(code: &str, retry_after: Option<&str>) -> String {
    let advice = match code {
        _ if is_path_unknown(code) => {
            "is --endpoint a kinfold node, and does a proxy in between pass paths on as they are?"
        }
        "no_such_table" => "`kinfold table list` shows the tables, `kinfold table set` makes one",
        "no_such_member" => "`kinfold cluster status` shows the members",
        "no_such_reconciler" => {
            "`kinfold reconciler list` shows the modules, `kinfold reconciler push` adds one"
        }
        "invalid_context" => "`kinfold get --json` gives the item's present context",
        "precondition_failed" => "`kinfold get --json` gives its present etag",
        "invalid_quorum" => "`kinfold table show` shows the table's n",
        "unauthenticated" | "expired" | "revoked" => "show a key with KINFOLD_KEY or --key-file",
        "no_such_key" => "`kinfold access list` shows the keys",
        "wrong_host" => "or name the node by its address with --endpoint",
        "operations_only" => "use `kinfold op`",
        "too_large" => {
            "a table takes larger values after `kinfold table set --max-value-bytes`; a module has 8 MiB at most"
        }
        "quorum_unmet" if retry_after.is_none() => {
            "`kinfold cluster status` shows who is down, or that there are too few nodes (n = 1 is for one alone); read before you repeat a write"
        }
        "quorum_unmet" => {
            "`kinfold cluster status` shows who is down, or that there are too few nodes (n = 1 is for one alone); try again; items can also be read and written with fewer replicas: --r, --w, and both for an operation"
        }
        "reconciler_in_use" => "`kinfold table set --reconciler` gives a table another",
        "quarantined" => "`kinfold reconciler show` says why",
        "storage_full" => "make room on the node's disk",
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
