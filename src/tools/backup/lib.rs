//! Backup and restore. A backup is a single SQLite file that any SQLite client can open. This crate
//! is a client of the cluster's HTTP API.
//!
//! - [`mod@file`]: the backup file and its SQL schema;
//! - [`item`]: a backed-up item, in readable and in restorable form;
//! - [`resolver`]: merges and renders items locally, as a node would;
//! - [`cluster_client`]: requests to the cluster;
//! - [`host`]: threads and the wall clock, which a simulation replaces;
//! - [`run`]: an incremental backup run, whose worker threads find changed items and add them to
//!   the file at the end;
//! - [`verify`]: checks that a backup file is complete and readable;
//! - [`restore`]: recreates tables from a backup;
//! - [`live_restore`]: restores individual items into a live table;
//! - [`comparison`]: compares a replicated table in two clusters;
//! - [`copy`]: copies a live table into a new strict table, without a file.
//!
//! Guarantees: the file always holds a complete backup, even if a run is interrupted. Corrupt items
//! are reported and never restored silently. Memory use is bounded by a few thousand items.

use std::io;
use std::path::{Path, PathBuf};

use kinfold_client::{ClientError, Problem};
use kinfold_protocol::format::backup_stream::BackupStreamError;
use kinfold_reconcile::dry_run::DryRunError;

mod access_keys;
mod bucket_check;
mod change_feed;
mod checksums;
mod clocks;
pub mod cluster_client;
mod commit;
pub mod comparison;
pub mod copy;
mod cpu_yield;
mod erasure;
pub mod expiry;
pub mod file;
mod history;
mod hold;
pub mod host;
pub mod item;
pub mod live_restore;
mod loader;
mod modules;
mod operations;
pub mod planted_bugs;
pub mod resolver;
pub mod restore;
mod restore_point;
pub mod run;
mod scanner;
mod standby;
mod table_setup;
mod validation;
pub mod verify;
mod versions;
mod windows;
mod write_window;

/// An error from a backup, restore or table copy.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster rejected a request.
    #[error("{operation}: {problem}")]
    Rejected { operation: String, problem: Box<Problem> },
    #[error(
        "too few primaries of table {table} responded for {} of its partitions ({}); the file is \
         unchanged. `kinfold cluster status` shows which nodes are down; rerun the command to \
         resume, or use --r 1 to back up the available data",
        partitions.len(), format_partitions(partitions)
    )]
    QuorumUnavailable { table: String, partitions: Vec<u32> },
    #[error("another run is writing {}; wait for it to finish", .0.display())]
    Busy(PathBuf),
    #[error(
        "another program has {} open; close it, then rerun the command to resume",
        .0.display()
    )]
    InUse(PathBuf),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Sqlite { path: PathBuf, source: rusqlite::Error },
    #[error("{} is not a backup and was left unchanged; specify another file", .0.display())]
    NotABackup(PathBuf),
    #[error(
        "{} was written by a newer kinfold (format {found}; this release supports {supported}); \
         use the newer release",
        path.display()
    )]
    NewerFormat { path: PathBuf, found: i64, supported: i64 },
    #[error(
        "{} holds backups of another cluster ({file_cluster}; this one is {current_cluster}), \
         and was left unchanged: specify another file for this cluster",
        path.display()
    )]
    ClusterMismatch { path: PathBuf, file_cluster: String, current_cluster: String },
    #[error("{} contains no complete backup", .0.display())]
    NoCompleteBackup(PathBuf),
    /// Some items cannot be copied into a strict table, which stores only one value per item.
    #[error(
        "{} of {table} cannot be copied (see the output for the reasons); fix them in {table}, \
         then rerun the command to resume",
        match (conflicts.len() as u64 + more, more) {
            (1, _) => "an item".to_owned(),
            (count, _) => format!("{count} items"),
        }
    )]
    Conflicts {
        table: String,
        /// The name of each listed item and the reason why it cannot be copied.
        conflicts: Vec<(String, String)>,
        /// Number of further conflicting items that are not listed.
        more: u64,
    },
    /// Some nodes are down and have not recorded that the source table is read-only.
    #[error(
        "{nodes} is down, and would accept writes to {table} when it returns: start it, or \
         remove it from the cluster, then try again"
    )]
    NodesDown { table: String, nodes: String },
    /// Nodes that were down have not yet received all hinted writes.
    #[error("nodes that were down have not caught up yet: try again in a minute")]
    HandoffPending,
    /// Differences between two clusters cannot be distinguished from changes in flight.
    #[error(
        "cannot verify {table}, because its replication has not caught up; check `kinfold \
         replication list` on both clusters, and try again"
    )]
    ReplicationBehind { table: String },
    /// The table was copied, but the switchover to the new table failed.
    #[error(
        "{source}; {}",
        if *accepts_writes {
            format!("{table} still accepts writes; rerun the command to resume")
        } else {
            format!(
                "{table} still rejects writes: rerun the command to resume, or make it writable \
                 with `kinfold table set {table} --moved-to ''`"
            )
        }
    )]
    SwitchoverFailed { table: String, accepts_writes: bool, source: Box<BackupError> },
    #[error("there is no table {0:?} {1}")]
    NoSuchTable(String, &'static str),
    #[error("the file has no item {0} at that time")]
    NoSuchItem(String),
    /// The cluster lacks some of the changes that were made while the backup read a table.
    #[error(
        "the backup of {0} would not be consistent, because the table or its history was recreated, \
         or the backup was paused for over a minute or ran for over a day; rerun the command"
    )]
    HistoryInterrupted(String),
    /// The file cannot reproduce the table's state at the requested time.
    #[error("cannot restore table {table} to {at}: {reason}")]
    NoRestorePoint {
        table: String,
        at: String,
        reason: String,
        /// Whether the previous backup found that the table had been dropped.
        is_dropped: bool,
    },
    #[error("failed to parse the node's response: {0}")]
    Copy(#[from] BackupStreamError),
    #[error("the module {digest} failed to load: {source}")]
    Module { digest: String, source: DryRunError },
    /// Corruption in the backup file prevents the operation.
    #[error("{0}")]
    Corrupt(String),
    /// The operation is not possible with these arguments or in the cluster's current state.
    #[error("{0}")]
    Unsupported(String),
}

impl BackupError {
    fn sqlite(path: &Path, source: rusqlite::Error) -> Self {
        let extended = source.sqlite_error().map(|error| error.extended_code.get());
        match source.sqlite_error_code() {
            // Report the backup as busy: a concurrent backup run renamed or deleted the file while
            // this run had it open.
            _ if extended == Some(rusqlite::ffi::SQLITE_READONLY_DBMOVED) => {
                BackupError::Busy(path.to_owned())
            }
            Some(rusqlite::ErrorCode::DatabaseBusy) => BackupError::Busy(path.to_owned()),
            Some(rusqlite::ErrorCode::NotADatabase) => BackupError::NotABackup(path.to_owned()),
            _ => BackupError::Sqlite { path: path.to_owned(), source },
        }
    }

    /// Returns the underlying error of a failed switchover, or `self` for any other error.
    pub fn cause(&self) -> &BackupError {
        match self {
            BackupError::SwitchoverFailed { source, .. } => source.cause(),
            other => other,
        }
    }

    /// Returns whether the error is temporary, so that a retry may succeed.
    pub fn is_unavailable(&self) -> bool {
        match self {
            BackupError::Client(error) => error.is_unavailable(),
            BackupError::Rejected { problem, .. } => problem.is_retryable(),
            BackupError::SwitchoverFailed { source, .. } => source.is_unavailable(),
            BackupError::QuorumUnavailable { .. }
            | BackupError::Busy(_)
            | BackupError::InUse(_)
            | BackupError::HistoryInterrupted(_)
            | BackupError::NodesDown { .. }
            | BackupError::ReplicationBehind { .. }
            | BackupError::HandoffPending => true,
            _ => false,
        }
    }
}

/// Maximum number of partitions listed in an error message. The rest are only counted.
const MAX_LISTED_PARTITIONS: usize = 16;

fn format_partitions(partitions: &[u32]) -> String {
    let listed_partitions: Vec<String> =
        partitions.iter().take(MAX_LISTED_PARTITIONS).map(u32::to_string).collect();
    match partitions.len().saturating_sub(MAX_LISTED_PARTITIONS) {
        0 => listed_partitions.join(", "),
        unlisted_count => format!("{} and {unlisted_count} more", listed_partitions.join(", ")),
    }
}

/// The progress of a backup, restore or copy, for display.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// Description of the current stage.
    pub stage: String,
    /// Number of items processed so far.
    pub items: u64,
    pub bytes: u64,
}

/// A callback that receives progress updates several times per second.
pub type ProgressCallback<'a> = &'a mut dyn FnMut(&Progress);
