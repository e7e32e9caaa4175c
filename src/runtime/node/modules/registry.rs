//! The interface to the storage and compilation of modules.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_cluster::catalog::{Digest, ModuleInterfaces};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_protocol::module_violations::ModuleViolation;
use kinfold_reconcile::dry_run::DryRunSandbox;

use crate::{ModuleStats, UploadCheck, ValidatedUpload};

/// The reason that a WebAssembly module was rejected or could not be stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ModuleError {
    #[error("{0}")]
    Invalid(String),
    #[error("{text}")]
    LawViolation { text: String, counterexample: serde_json::Value },
    #[error("the module could not be stored: {0}")]
    Storage(String),
}

/// Stores, validates and loads a node's WebAssembly modules. All methods may block.
pub trait ModuleRegistry: Send + Sync + 'static {
    /// Returns the digests of the modules that are ready to run on this node.
    fn loaded_digests(&self) -> Vec<Digest>;
    /// Returns a module's bytes as uploaded, or `None` if it is not stored on this node.
    fn bytes(&self, digest: Digest) -> Result<Option<Bytes>, ModuleError>;
    /// Stores a module under its digest and prepares it for execution.
    fn install(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError>;
    /// Unloads a compiled module and removes its code. Its bytes remain stored.
    fn unload(&self, digest: Digest);
    /// Returns whether a loaded module deduplicates retried operations.
    fn is_idempotent(&self, digest: Digest) -> bool;
    /// Returns the optional interfaces of a loaded module.
    fn interfaces(&self, _digest: Digest) -> Option<ModuleInterfaces> {
        None
    }
    /// Validates a module and returns its metadata. Rejects a module whose merge function is not
    /// commutative, associative and idempotent, unless `check` accepts that.
    fn inspect(&self, bytes: &Bytes, check: &UploadCheck) -> Result<ValidatedUpload, ModuleError>;
    /// Like [`Self::inspect`], for a module that has passed it, and only for the items in `check`.
    /// Returns the warnings.
    fn inspect_use(&self, bytes: &Bytes, check: &UploadCheck) -> Result<Vec<String>, ModuleError>;
    /// Creates a WebAssembly sandbox for dry runs, isolated from the sandboxes that serve requests.
    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError>;
    /// Returns a module's execution statistics for the selected tables.
    fn stats(&self, digest: Digest, is_selected: &dyn Fn(&str) -> bool) -> ModuleStats;
    /// Returns the execution statistics of all modules.
    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats>;
    /// Returns a module's recent log entries on this node. Does no I/O.
    fn log_entries(&self, digest: Digest) -> Vec<LogEntry>;
    /// Returns the law violations that this node's audit has found. Does no I/O.
    fn violations(&self) -> Vec<ModuleViolation> {
        Vec::new()
    }
}
