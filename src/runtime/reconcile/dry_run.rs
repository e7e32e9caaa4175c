//! Dry-runs modules on stored items, isolated from the modules that serve requests.
//!
//! A [`DryRunSandbox`] is a separate sandbox with the production limits.
//!
//! Guarantees: results match production, because the binary, limits and arguments are the same. A
//! dry run does not affect production statistics, uses no production instances and writes nothing
//! to disk. Dropping the sandbox frees everything. A call may consume its entire fuel limit, so do
//! not make calls on a thread that serves clients.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use kinfold_base::clock::Stopwatch;
use kinfold_causality::dot::{Actor, Dot, Epoch};
use kinfold_causality::id::NodeId;
use kinfold_cluster::catalog::{Digest, LawCheckResult, ModuleInfo, ModuleOptions};
use kinfold_protocol::effect::{
    ModuleCost, ModuleRequest, ModuleResponse, ModuleSibling, Operation, RenderedView,
};

use crate::laws::{self, StoredItem, TableSamples, Violation};
use crate::registry::describe_module;
pub use crate::wasm::CallError;
use crate::wasm::{
    CallContext, ConfiguredModule, InvalidModule, LoadedModule, MergeOutcome, Sandbox,
    SandboxError, SandboxLimits, run_blocking, take_debug_output, thread_fuel_consumed,
};

/// An error preparing a module for a dry run.
#[derive(Debug, thiserror::Error)]
pub enum DryRunError {
    #[error(transparent)]
    Sandbox(#[from] SandboxError),
    #[error(transparent)]
    Invalid(#[from] InvalidModule),
}

/// An isolated sandbox for dry runs of modules.
pub struct DryRunSandbox {
    sandbox: Sandbox,
    modules: BTreeMap<Digest, Arc<LoadedModule>>,
}

impl DryRunSandbox {
    /// Creates an empty sandbox with the given limits. See [`Sandbox::new`] for `cache_dir`.
    pub fn new(limits: SandboxLimits, cache_dir: Option<PathBuf>) -> Result<Self, DryRunError> {
        Ok(DryRunSandbox { sandbox: Sandbox::new(limits, cache_dir)?, modules: BTreeMap::new() })
    }

    /// Creates an empty sandbox that has the limits of `production`, and reuses its compiled code and
    /// law checks.
    pub fn beside(production: &Sandbox) -> Result<Self, DryRunError> {
        Ok(DryRunSandbox { sandbox: production.new_isolated()?, modules: BTreeMap::new() })
    }

    /// Compiles a module and returns its metadata, without property-testing its merge function.
    /// Blocks during compilation.
    pub fn prepare(&mut self, bytes: &[u8]) -> Result<ModuleInfo, DryRunError> {
        let module = self.sandbox.load(bytes)?;
        let info = describe_module(&module, LawCheckResult::Unchecked);
        self.modules.insert(info.digest, module);
        Ok(info)
    }

    /// Property-tests a prepared module's merge laws, as is done for uploads, and records the result
    /// in `info`. Returns the warnings. May block for several seconds.
    pub fn check_laws(
        &self,
        info: &mut ModuleInfo,
        items: &TableSamples,
        seed: u64,
    ) -> Vec<String> {
        let Some(module) = self.modules.get(&info.digest) else { return Vec::new() };
        let findings = laws::check_upload(&self.sandbox, module, items, seed);
        info.law_check = findings.to_result(true);
        info.is_law_check_cut_short = findings.is_cut_short;
        findings.notes(true)
    }

    /// Checks the laws of a prepared module on an item's siblings.
    pub fn find_violation(&self, digest: Digest, item: &StoredItem) -> Option<Violation> {
        let result = laws::check_conflict(&self.sandbox, self.modules.get(&digest)?, item);
        drop(take_debug_output());
        Some(Violation::of_stored_item(result.err()?, item.name()))
    }

    /// Fails unless a prepared module accepts these options.
    pub fn check_options(&self, digest: Digest, options: &ModuleOptions) -> Result<(), CallError> {
        self.sandbox.check_options(&self.modules[&digest], options)
    }

    /// Returns whether a prepared module considers two values equivalent.
    pub fn values_equal(&self, digest: Digest, one: &[u8], other: &[u8]) -> bool {
        self.modules
            .get(&digest)
            .is_some_and(|module| self.sandbox.values_equal(module, one, other) == Ok(true))
    }

    /// Computes the result that a read would return: merges multiple siblings, passes a single one
    /// through, and renders the result for a data type.
    pub fn run(&self, request: &ModuleRequest) -> (ModuleResponse, ModuleCost) {
        self.run_measured(request, |call, module| match &request.siblings[..] {
            [only_sibling] => self.render(request, module, only_sibling.version.value.clone()),
            siblings => self.fold(request, module, call, siblings),
        })
    }

    /// Executes a request as the worker pool does, including its operation.
    pub fn execute(&self, request: &ModuleRequest) -> (ModuleResponse, ModuleCost) {
        self.run_measured(request, |_, _| Ok(run_blocking(&self.sandbox, request)))
    }

    /// Returns up to `count` of a module's sample operations, or none if it cannot generate any.
    pub fn sample_operations(&self, digest: Digest, seed: u64, count: u32) -> Vec<Bytes> {
        let module = self.modules.get(&digest);
        let samples =
            module.and_then(|module| self.sandbox.sample_operations(module, seed, count).ok()?);
        samples.into_iter().flatten().take(count as usize).map(Bytes::from).collect()
    }

    /// Drains the output and panic messages that modules have produced. Must be called on the
    /// thread that ran them.
    pub fn take_output(&self) -> String {
        take_debug_output()
    }

    /// Works like [`Self::run`], but calls the merge function even for a single sibling. This
    /// checks that a data type module accepts its own stored state as merge input, as it must when
    /// a replica rejoins.
    pub fn force_merge(&self, request: &ModuleRequest) -> (ModuleResponse, ModuleCost) {
        self.run_measured(request, |call, module| {
            self.fold(request, module, call, &request.siblings)
        })
    }

    /// Applies `operations` in order to a nonexistent item and returns the rendered result.
    pub fn apply_operations(
        &self,
        request: &ModuleRequest,
        operations: impl Iterator<Item = Bytes>,
    ) -> ModuleResponse {
        let actor = Actor { node: NodeId::from_name("a trial"), epoch: Epoch(0) };
        let result = self.run_measured(request, |call, module| {
            let mut state: Option<Bytes> = None;
            for (body, counter) in operations.zip(1..) {
                let operation = Operation {
                    edit_base: None,
                    body,
                    dot: Dot { actor, counter },
                    written_at_us: counter,
                    operation_id: None,
                };
                let apply_result = self.sandbox.apply(module, call, state.as_deref(), &operation);
                state = Some(apply_result?);
            }
            self.render(request, module, state)
        });
        result.0
    }

    fn run_measured(
        &self,
        request: &ModuleRequest,
        work: impl FnOnce(&CallContext<'_>, ConfiguredModule<'_>) -> Result<ModuleResponse, CallError>,
    ) -> (ModuleResponse, ModuleCost) {
        let Some(module) = self.modules.get(&request.digest) else {
            return (ModuleResponse::Missing, ModuleCost::default());
        };
        let call = CallContext::new(&request.table, &request.key, request.max_read_bytes());
        let (stopwatch, fuel_before) = (Stopwatch::start(), thread_fuel_consumed());
        let reply = match work(&call, module.with_options(request.options.as_ref())) {
            Ok(reply) => reply,
            Err(CallError::Busy) => ModuleResponse::Overloaded,
            Err(failure) => failure.into(),
        };
        let cost = ModuleCost {
            fuel: thread_fuel_consumed().wrapping_sub(fuel_before),
            time_us: stopwatch.elapsed_ns() / 1_000,
        };
        (reply, cost)
    }

    fn fold(
        &self,
        request: &ModuleRequest,
        module: ConfiguredModule<'_>,
        call: &CallContext<'_>,
        siblings: &[ModuleSibling],
    ) -> Result<ModuleResponse, CallError> {
        match self.sandbox.fold(module, call, siblings)? {
            MergeOutcome::Merged(value) => self.render(request, module, Some(value.into())),
            MergeOutcome::Deleted => self.render(request, module, None),
            MergeOutcome::Unresolved => Ok(ModuleResponse::Unresolved),
        }
    }

    fn render(
        &self,
        request: &ModuleRequest,
        module: ConfiguredModule<'_>,
        value: Option<Bytes>,
    ) -> Result<ModuleResponse, CallError> {
        let view: Option<RenderedView> = match &value {
            Some(state) if module.kind().takes_operations() => {
                let call = CallContext::new(&request.table, &request.key, request.max_read_bytes());
                let state = self.sandbox.migrate(module, &call, state.clone())?;
                Some(self.sandbox.render(module, &state, request.max_read_bytes())?)
            }
            _ => None,
        };
        Ok(ModuleResponse::Done { value, view, report: None })
    }
}
