//! How a command fails: with one line for people, and an exit code for scripts.

use std::io;
use std::path::PathBuf;

use hyper::StatusCode;
use kinfold_backup::BackupError;
use kinfold_client::{ClientError, Reply};

use super::check::CheckError;
use super::reconciler::simulate::TrialError;
use super::reconciler::{BuildError, NewError};
use crate::bench::BenchError;
use crate::config::ConfigError;
use crate::logging::LoggingError;
use crate::node::AdminError;
use crate::secret::SecretError;

/// The exit code of a command that may succeed later.
pub const UNAVAILABLE: u8 = 5;
/// The exit code of a dry run that found differences.
pub const EXIT_DIFFERS: u8 = 7;
/// The exit code of a command whose path the endpoint does not have.
pub const EXIT_NO_SUCH_PATH: u8 = 8;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The command got no answer.
    #[error("{}{}", .0, where_to_say_it(.0))]
    Client(#[from] ClientError),
    /// The node refused the request.
    #[error("{detail} ({code}){hint}")]
    Refused {
        status: StatusCode,
        code: String,
        detail: String,
        /// Advice, which is empty or begins with a semicolon.
        hint: String,
    },
    /// The item has siblings that no module folded.
    #[error(
        "{item} has {siblings} siblings that nobody folded{reason}; see them with --siblings and settle it: kinfold put {item_words} VALUE --context {context}"
    )]
    Unresolved {
        item: String,
        item_words: String,
        siblings: String,
        /// Why the module did not fold them, in parentheses, or empty.
        reason: String,
        context: String,
    },
    /// A module breaks a law. The counterexample has been shown.
    #[error("{module} is not lawful: {law} does not hold; {advice}")]
    Unlawful { module: String, law: String, advice: &'static str },
    /// The law check had no cases for a module. The reason has been shown.
    #[error(
        "nothing is known of {module}: give it samples of its own, or check it with --samples DIR"
    )]
    Unchecked { module: String },
    /// Clients would get something else with this module. The differences have been shown.
    #[error("not the same everywhere: of {tried} items tried in {table}, {what}")]
    Differs { table: String, what: String, tried: u64 },
    /// A module cannot fold or read stored items. They have been listed.
    #[error(
        "{name} does not take {failed} of the {tried} items that it would have to fold or read; push \
         a version that does, or go back: kinfold reconciler rollback {name}"
    )]
    Fails { name: String, failed: u64, tried: u64 },
    /// A module returned nothing for stored versions. The versions have been shown.
    #[error("{module} does not fold these versions: {reason}")]
    NotFolded { module: String, reason: String },
    /// The answer ended before its last line.
    #[error(
        "the answer broke off before its end; is the node stopping? try again, or ask another one"
    )]
    CutShort,
    /// Some requests of a batch failed. Their answers have been shown.
    #[error(
        "{failed} of {requests} requests failed; each answer says why, and \"stored\" whether a \
         write can be sent again (--json shows it)"
    )]
    Incomplete { failed: usize, requests: usize },
    /// A simulated cluster broke a promise.
    #[error("{failed} of {seeds} seeds failed; play the first one again: {first}")]
    Invariant { failed: usize, seeds: u64, first: String },
    /// Some of the simulator's checks were evaluated in none of many seeds.
    #[error(
        "these checks ran in none of {seeds} seeds, so the result does not cover them: {checks}"
    )]
    ChecksNeverRan { checks: String, seeds: u64 },
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// A backup's file is damaged. The damage has been shown.
    #[error("{file}: {count} damaged; make a new backup while the cluster is well")]
    DamagedFile { file: String, count: u64 },
    /// Something could not be restored. The reasons have been shown.
    #[error(
        "{missing} of the backup could not be restored, for the reasons that the answer gives; all \
         else is there"
    )]
    PartlyRestored { missing: String, may_pass: bool },
    #[error("{file}: the newest backup{table} was finished {age} ago, more than {most}")]
    OldBackup { file: String, table: String, age: String, most: String },
    #[error(
        "{file}: the newest backup{table} is of {at}, which is yet to come: a clock was wrong, then or \
         now; nobody can say how old it is until there is a new one"
    )]
    BackupOfTomorrow { file: String, table: String, at: String },
    #[error(transparent)]
    Bench(#[from] BenchError),
    #[error(transparent)]
    Check(#[from] CheckError),
    #[error(transparent)]
    New(#[from] NewError),
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error(transparent)]
    Trial(#[from] TrialError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file that the config names cannot be used.
    #[error("{file}: {}", causes(.source))]
    BadConfig { file: String, source: anyhow::Error },
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error(transparent)]
    Logging(#[from] LoggingError),
    /// The arguments are wrong.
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
    /// A node could not start, or failed later.
    #[error("node {node}: {}", causes(.source))]
    Node { node: String, source: anyhow::Error },
    #[error(
        "the nodes were not ready after {seconds} s: {detail}; run again with --log info to see why"
    )]
    NotReady { seconds: u64, detail: String },
}

/// An error with its causes, without repeating texts that it already contains.
fn causes(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            let before = if text.is_empty() { "" } else { ": " };
            text.push_str(before);
            text.push_str(&cause);
        }
    }
    text
}

impl CliError {
    /// The exit code of the process: 1 failed, 2 wrong usage or config, 3 not found, 4 conflict, 5
    /// not available at the moment, 6 nothing could be checked, 7 not the same, 8 no such path.
    pub fn exit_code(&self) -> u8 {
        match self {
            CliError::Client(error) if error.is_unavailable() => UNAVAILABLE,
            CliError::Backup(error) if error.is_unavailable() => UNAVAILABLE,
            // The fault is in the config file, so another start would not help.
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
            | CliError::New(NewError::Name { .. })
            | CliError::Usage(_) => 2,
            CliError::Refused { status, code, .. } => match *status {
                // Scripts take 3 for "there is no such item". A 404 without one of kinfold's codes
                // comes from a server that has no items.
                StatusCode::NOT_FOUND if is_path_unknown(code) => EXIT_NO_SUCH_PATH,
                StatusCode::NOT_FOUND => 3,
                StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => 4,
                StatusCode::TOO_MANY_REQUESTS
                | StatusCode::SERVICE_UNAVAILABLE
                | StatusCode::GATEWAY_TIMEOUT => UNAVAILABLE,
                _ => 1,
            },
            CliError::Bench(BenchError::Unreachable(_) | BenchError::Look(_)) => UNAVAILABLE,
            CliError::Bench(BenchError::NothingLoaded { .. }) => 3,
            CliError::Bench(
                BenchError::OperationsOnly { .. }
                | BenchError::NoSortKeys { .. }
                | BenchError::NoBatches
                | BenchError::TooLarge { .. }
                | BenchError::Pid { .. },
            ) => 2,
            CliError::Unresolved { .. } => 4,
            CliError::Unchecked { .. } => 6,
            CliError::CutShort | CliError::PartlyRestored { may_pass: true, .. } => UNAVAILABLE,
            CliError::Differs { .. } | CliError::Fails { .. } => EXIT_DIFFERS,
            _ => 1,
        }
    }

    /// Whether the reader of the output has closed it, as `| head` does.
    pub fn is_closed_output(&self) -> bool {
        matches!(self, CliError::Output { source } if source.kind() == io::ErrorKind::BrokenPipe)
    }

    /// The error in one line: texts from other sources may have more.
    pub fn line(&self) -> String {
        let text = self.to_string();
        text.split(['\n', '\r'])
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// The error in an answer that had already begun.
    pub fn refused_late(problem: &serde_json::Value) -> CliError {
        let text = |key: &str| problem[key].as_str().unwrap_or_default().to_owned();
        let status = problem["status"]
            .as_u64()
            .and_then(|status| StatusCode::from_u16(u16::try_from(status).ok()?).ok());
        let code = text("code");
        CliError::Refused {
            status: status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
            hint: hint(&code, None),
            code,
            detail: text("detail"),
        }
    }

    /// Adds to an error how many requests of earlier batches were carried out.
    pub fn in_batch(self, done: usize) -> CliError {
        match self {
            CliError::Refused { status, code, detail, hint } if done > 0 => CliError::Refused {
                status,
                code,
                detail: format!(
                    "the first {done} requests were sent before this batch, whose requests count \
                     from 0 again: {detail}"
                ),
                hint,
            },
            other => other,
        }
    }

    /// The error for an answer that is no success.
    pub fn refused(reply: &Reply) -> CliError {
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
        CliError::Refused {
            status: reply.status,
            hint: hint(&code, reply.header("retry-after")),
            detail: match &*code {
                // The command line has a flag for this.
                "needs_confirm" => detail.replace("?confirm=", "--confirm "),
                _ => detail,
            },
            code,
        }
    }
}

/// How this program is told another endpoint.
fn where_to_say_it(error: &ClientError) -> &'static str {
    match error {
        ClientError::Unreachable { .. } => " with --endpoint",
        _ => "",
    }
}

/// Whether a 404 means that the path is unknown, and not the named item.
fn is_path_unknown(code: &str) -> bool {
    matches!(code, "no_such_path" | "HTTP 404")
}

/// Advice for a refusal, by its code.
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

/// The answer, if it is a success.
pub fn expect_success(reply: Reply) -> Result<Reply, CliError> {
    if reply.status.is_success() { Ok(reply) } else { Err(CliError::refused(&reply)) }
}
