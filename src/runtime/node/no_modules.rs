//! Stub module registry and runner, for tests and for nodes that are excluded from their cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_reconcile::ModuleRunner;
use kinfold_reconcile::dry_run::DryRunSandbox;

use crate::{ModuleError, ModuleRegistry, ModuleStats, UploadCheck, ValidatedUpload};

/// A module registry and runner that has no modules and rejects uploads.
pub struct NoModules;

fn unavailable<T>() -> Result<T, ModuleError> {
    let reason = "the node is not an active cluster member; its /readyz reports the reason";
    Err(ModuleError::Invalid(reason.to_owned()))
}

impl ModuleRegistry for NoModules {
    fn loaded_digests(&self) -> Vec<Digest> {
        Vec::new()
    }

    fn bytes(&self, _: Digest) -> Result<Option<Bytes>, ModuleError> {
        Ok(None)
    }

    fn install(&self, _: Digest, _: &Bytes) -> Result<(), ModuleError> {
        unavailable()
    }

    fn unload(&self, _: Digest) {}

    fn is_idempotent(&self, _: Digest) -> bool {
        false
    }

    fn inspect(&self, _: &Bytes, _: &UploadCheck) -> Result<ValidatedUpload, ModuleError> {
        unavailable()
    }

    fn inspect_use(&self, _: &Bytes, _: &UploadCheck) -> Result<Vec<String>, ModuleError> {
        unavailable()
    }

    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError> {
        unavailable()
    }

    fn stats(&self, _: Digest, _: &dyn Fn(&str) -> bool) -> ModuleStats {
        ModuleStats::default()
    }

    fn log_entries(&self, _: Digest) -> Vec<LogEntry> {
        Vec::new()
    }

    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats> {
        BTreeMap::new()
    }
}

impl ModuleRunner for NoModules {
    fn submit(&self, _: ModuleRequest, on_complete: kinfold_reconcile::ModuleCallback) {
        on_complete(ModuleResponse::Missing, 0);
    }
}
