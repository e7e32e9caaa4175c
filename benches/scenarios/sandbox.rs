//! Runs built-in WebAssembly modules for the in-process nodes.
//!
//! Valgrind has too little address space for the pooling allocator. Under it, the sandbox allocates
//! instances on demand and modules have explicit bounds checks, which adds instructions.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_base::clock::Clock;
use kinfold_cluster::catalog::{Digest, ModuleInfo};
use kinfold_node::{ModuleError, ModuleRegistry, ModuleStats, NoModules};
use kinfold_protocol::module_logs::LogEntry;
use kinfold_reconcile::ModuleRunner;
use kinfold_reconcile::dry_run::DryRunSandbox;
use kinfold_reconcile::quarantine::QuarantineRunner;
use kinfold_reconcile::registry::{UploadCheck, ValidatedUpload, built_ins};
use kinfold_reconcile::single_flight::SingleFlightRunner;
use kinfold_reconcile::version_fallback::VersionFallbackRunner;
use kinfold_reconcile::wasm::{Sandbox, SandboxLimits, WorkerPool, allow_inline_calls};

/// A fixed set of loaded modules, shared by all nodes because compilation is slow under Callgrind.
pub struct BuiltIns {
    sandbox: Arc<Sandbox>,
    /// The name and catalog entry of each module.
    pub modules: Vec<(&'static str, ModuleInfo)>,
}

impl BuiltIns {
    /// Compiles the named modules, or loads them from an earlier run's cache.
    pub fn load(names: &[&str]) -> BuiltIns {
        let limits = SandboxLimits { workers: 1, ..SandboxLimits::default() };
        let cache_dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench-modules");
        let sandbox = Arc::new(Sandbox::new(limits, Some(cache_dir)).expect("a sandbox"));
        let mut modules = Vec::new();
        for &(name, bytes) in built_ins().iter().filter(|(name, _)| names.contains(name)) {
            let module = sandbox.load(bytes).expect("a valid module");
            let info = ModuleInfo {
                eager: module.description().eager,
                built_in: true,
                interfaces: module.interfaces(),
                ..ModuleInfo::new(module.digest(), module.size_bytes(), module.kind(), "")
            };
            modules.push((name, info));
        }
        BuiltIns { sandbox, modules }
    }

    /// Starts one node's worker pool, with the same layers as in the server.
    pub fn start_runner(&self, clock: Arc<dyn Clock>) -> Arc<dyn ModuleRunner> {
        allow_inline_calls();
        let workers = Arc::new(WorkerPool::start(self.sandbox.clone()).expect("worker threads"));
        let quarantine = Arc::new(QuarantineRunner::new(workers, clock.clone()));
        let fallback = Arc::new(VersionFallbackRunner::new(quarantine, clock.clone()));
        Arc::new(SingleFlightRunner::new(fallback))
    }
}

impl ModuleRegistry for BuiltIns {
    fn loaded_digests(&self) -> Vec<Digest> {
        self.modules.iter().map(|(_, module)| module.digest).collect()
    }

    fn bytes(&self, _: Digest) -> Result<Option<Bytes>, ModuleError> {
        Ok(None)
    }

    fn install(&self, digest: Digest, bytes: &Bytes) -> Result<(), ModuleError> {
        NoModules.install(digest, bytes)
    }

    fn unload(&self, _: Digest) {}

    fn is_idempotent(&self, digest: Digest) -> bool {
        self.sandbox.get_module(digest).is_some_and(|module| module.supports_idempotency())
    }

    fn inspect(&self, bytes: &Bytes, check: &UploadCheck) -> Result<ValidatedUpload, ModuleError> {
        NoModules.inspect(bytes, check)
    }

    fn inspect_use(&self, bytes: &Bytes, check: &UploadCheck) -> Result<Vec<String>, ModuleError> {
        NoModules.inspect_use(bytes, check)
    }

    fn new_dry_run_sandbox(&self) -> Result<DryRunSandbox, ModuleError> {
        NoModules.new_dry_run_sandbox()
    }

    fn stats(&self, digest: Digest, is_selected: &dyn Fn(&str) -> bool) -> ModuleStats {
        self.sandbox
            .get_module(digest)
            .map(|module| module.table_stats(is_selected))
            .unwrap_or_default()
    }

    fn log_entries(&self, _: Digest) -> Vec<LogEntry> {
        Vec::new()
    }

    fn all_stats(&self) -> BTreeMap<Digest, ModuleStats> {
        self.sandbox.stats()
    }
}
