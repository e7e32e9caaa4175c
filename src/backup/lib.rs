//! Backups: stores the items of a cluster in one SQLite file that any program can open, and
//! restores them from there.
//!
//! - [`mod@file`]: the file and its tables;
//! - [`item`]: one item, as people see it and as a restore needs it;
//! - [`view`]: folds and renders items here as a node does;
//! - [`source`]: the requests to a cluster;
//! - [`run`]: a run, whose threads find what changed (`reading.rs`), and which adds it to the file
//!   at its end (`join.rs`);
//! - [`verify`]: checks whether a file is whole and can be read;
//! - [`restore`]: makes tables from a file (`making.rs`, `filling.rs`), and [`live`]: writes items
//!   of a file into a live table;
//! - [`copy`]: fills a strict table from another one that is in use, without any file.
//!
//! Promises: a file is a whole backup at any time, however a run ends; damaged items are named and
//! never restored silently; no part of this needs more memory than some thousand items take.

// The crates that this one builds on.
use kinfold_base::{clock, held, logging};
use kinfold_protocol as protocol;
use kinfold_reconcile as reconcile;

use std::io;
use std::path::{Path, PathBuf};

use kinfold_client::{ClientError, Problem};

use crate::protocol::format::copies::CopyError;
use crate::reconcile::trial::TrialError;

mod clocks;
pub mod copy;
pub mod file;
mod filling;
mod fitness;
mod followed;
mod history;
pub mod item;
mod join;
mod keys;
pub mod live;
mod making;
mod operations;
mod pauses;
mod reading;
pub mod restore;
pub mod run;
pub mod source;
mod sums;
pub mod verify;
pub mod view;

/// Why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster refuses the request.
    #[error("{what}: {problem}")]
    Refused { what: String, problem: Box<Problem> },
    #[error(
        "too few owners of table {table} answer for {} of its partitions ({}); nothing of the file \
         was changed. `kinfold cluster status` shows who is down; the same command goes on from \
         here, and --r 1 takes what there is",
        partitions.len(), listed(partitions)
    )]
    Unreadable { table: String, partitions: Vec<u32> },
    #[error("another run is writing {}; wait for it", .0.display())]
    Busy(PathBuf),
    #[error(
        "another program has {} open; the same command goes on from here when it is closed",
        .0.display()
    )]
    InUse(PathBuf),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("{}: {source}", path.display())]
    Sqlite { path: PathBuf, source: rusqlite::Error },
    #[error("{} is no backup, and stays as it is; name another file", .0.display())]
    NotOurs(PathBuf),
    #[error(
        "{} was written by a newer kinfold (format {found}; this one knows {known}); use that one",
        path.display()
    )]
    Newer { path: PathBuf, found: i64, known: i64 },
    #[error(
        "{} holds backups of another cluster ({theirs}; this one is {ours}), and stays as it is: \
         name another file for this cluster",
        path.display()
    )]
    OtherCluster { path: PathBuf, theirs: String, ours: String },
    #[error("{} holds no backup that is whole", .0.display())]
    Empty(PathBuf),
    /// Items that a table with one value for each cannot take.
    #[error(
        "{} of {table} cannot go over, for the reasons that the answer gives; settle them in {table}, \
         then the same command goes on",
        match (conflicts.len() as u64 + more, more) {
            (1, _) => "an item".to_owned(),
            (count, _) => format!("{count} items"),
        }
    )]
    Conflicts {
        table: String,
        /// Their names, with the reasons.
        conflicts: Vec<(String, String)>,
        /// How many there are besides.
        more: u64,
    },
    /// Nodes have not stored that a table takes no more writes.
    #[error(
        "{nodes} is away, and would take writes to {table} when it is back: start it, or remove it from \
         the cluster, then try again"
    )]
    Away { table: String, nodes: String },
    /// Nodes that were away lack writes that others keep for them.
    #[error(
        "nodes that were away have not got all that was written meanwhile: try again in a minute"
    )]
    Behind,
    /// A copy is there, but could not take the old table's place.
    #[error(
        "{source}; {}",
        match is_open {
            true => format!("{table} takes writes as before, and the same command goes on"),
            false => format!(
                "{table} still refuses writes: the same command goes on, or `kinfold table set {table} \
                 --moved-to ''` has it take them again"
            ),
        }
    )]
    NotSwitched { table: String, is_open: bool, source: Box<BackupError> },
    #[error("there is no table {0:?} {1}")]
    NoSuchTable(String, &'static str),
    #[error("the file has no item {0} from then")]
    NoSuchItem(String),
    #[error("the answer of the node cannot be read: {0}")]
    Copy(#[from] CopyError),
    #[error("the module {digest} does not start: {source}")]
    Module { digest: String, source: TrialError },
    /// The file is damaged in a way that prevents the operation.
    #[error("{0}")]
    Damaged(String),
    /// The operation is not possible in this way.
    #[error("{0}")]
    Unfit(String),
}

impl BackupError {
    fn sqlite(path: &Path, source: rusqlite::Error) -> Self {
        let extended = source.sqlite_error().map(|error| error.extended_code);
        match source.sqlite_error_code() {
            // Another run ended while this one had the file open, and renamed or deleted it.
            _ if extended == Some(rusqlite::ffi::SQLITE_READONLY_DBMOVED) => {
                BackupError::Busy(path.to_owned())
            }
            Some(rusqlite::ErrorCode::DatabaseBusy) => BackupError::Busy(path.to_owned()),
            Some(rusqlite::ErrorCode::NotADatabase) => BackupError::NotOurs(path.to_owned()),
            _ => BackupError::Sqlite { path: path.to_owned(), source },
        }
    }

    /// What went wrong, where an error also says what became of it.
    pub fn cause(&self) -> &BackupError {
        match self {
            BackupError::NotSwitched { source, .. } => source.cause(),
            other => other,
        }
    }

    /// Whether the same operation may succeed later.
    pub fn is_unavailable(&self) -> bool {
        match self {
            BackupError::Client(error) => error.is_unavailable(),
            BackupError::Refused { problem, .. } => problem.may_pass(),
            BackupError::NotSwitched { source, .. } => source.is_unavailable(),
            BackupError::Unreadable { .. }
            | BackupError::Busy(_)
            | BackupError::InUse(_)
            | BackupError::Away { .. }
            | BackupError::Behind => true,
            _ => false,
        }
    }
}

/// How many partitions an error names before it only counts them.
const LISTED: usize = 16;

fn listed(partitions: &[u32]) -> String {
    let names: Vec<String> = partitions.iter().take(LISTED).map(u32::to_string).collect();
    match partitions.len().saturating_sub(LISTED) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

/// The progress of an operation, for people who wait.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The present step.
    pub what: String,
    /// How many items were processed, and how many bytes arrived.
    pub items: u64,
    pub bytes: u64,
}

/// Called with the progress several times a second.
pub type Watcher<'a> = &'a mut dyn FnMut(&Progress);
