//! The sandbox: owns the wasmtime engine and the loaded modules, and executes module calls.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use kinfold_base::simulated;
use kinfold_causality::id::ItemKey;
use kinfold_cluster::catalog::{Digest, ModuleOptions};
use kinfold_protocol::editing::documents::WriteReport;
use kinfold_protocol::effect::{
    ModuleSibling, Operation, OperationFault, RenderedView, SyncCall, ValidatedWrite,
};
use wasmtime::component::{Component, ComponentExportIndex, ComponentNamedList, Lift, Lower};
use wasmtime::{Engine, ResourceLimiter, Store, StoreHookState, Trap, UpdateDeadline};

use super::abi::{self, MergeOutcome, ModuleDescription};
use super::code_cache::CodeCache;
use super::debug_output::DebugOutput;
use super::document_abi;
use super::engine::{
    MAX_CONCURRENT_CALLS, MAX_CORE_INSTANCES, MAX_MEMORIES, MAX_TABLE_ELEMENTS, MAX_TABLES,
    build_engine,
};
use super::epochs::{EPOCH_MS, EpochTicker, TimeSlice};
use super::failure::{
    CallError, InvalidModule, classify_call_error, is_host_exhausted, to_single_line,
};
use super::inline::{ALLOWANCE, Allowance};
use super::limits::{BASE_MEMORY_BYTES, CallLimits, SandboxLimits, max_call_memory_bytes};
use super::module::{
    ConfiguredModule, LoadedModule, ModuleCallCounters, compile, encode_component, link,
};
use super::shared_memory::{Reservation, SHARED_MEMORY};
use super::simulated::SharedEngine;
use super::wasi::Variation;
use super::workers::on_time_slice_expired;
use crate::audit::ViolationLog;
use crate::laws::ReportCache;
use crate::module_log::ModuleLog;
use crate::registry::{LATEST_BUILT_INS, digest_of};
use crate::{ModuleStats, built_in_updates};

/// Maximum number of loaded modules per node, equal to the catalog's limit on reconcilers. Each
/// takes a few hundred kilobytes of compiled code.
pub const MAX_LOADED_MODULES: usize = 1024;
/// The interval at which a long-running call checks for shutdown or cancellation.
const RECHECK_INTERVAL_EPOCHS: u64 = 50;
/// Extra bytes allowed beyond a module call's output limit, for metadata such as lengths, names and
/// content types.
const OUTPUT_OVERHEAD_BYTES: u64 = 64 << 10;
/// Size limit of the sample values that a module generates for merge property tests. In practice,
/// the module's memory limit is reached first.
const MAX_SAMPLES_BYTES: u64 = 16 << 20;
/// Maximum length of a rendered view's content type, which is sent as an HTTP header.
const MAX_CONTENT_TYPE_BYTES: usize = 256;

thread_local! {
    /// Total fuel consumed by module calls on this thread.
    static FUEL_CONSUMED: Cell<u64> = const { Cell::new(0) };
}

/// Returns the total fuel consumed by module calls on this thread. Calls run on the caller's
/// thread, so the difference between two readings is the cost of the calls in between.
pub fn thread_fuel_consumed() -> u64 {
    FUEL_CONSUMED.get()
}

/// An error creating a sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("failed to start the WebAssembly engine; are the limits too large for this machine?")]
    Engine(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("failed to open the compiled code cache directory")]
    Cache(#[source] io::Error),
    #[error("failed to spawn a sandbox thread")]
    Thread(#[source] io::Error),
}

/// Compiles WebAssembly modules and calls them under resource limits.
pub struct Sandbox {
    engine: Engine,
    limits: SandboxLimits,
    cache: Option<CodeCache>,
    /// Replaces `cache` in a simulation.
    shared_engine: Option<Arc<SharedEngine>>,
    modules: RwLock<BTreeMap<Digest, Arc<LoadedModule>>>,
    pub(super) epoch_ticker: EpochTicker,
    pub(crate) law_reports: Arc<ReportCache>,
    /// What the audit has found in the merges of this sandbox.
    pub violations: ViolationLog,
}

/// Host-side state of one module call: memory accounting, the remaining time and captured output.
pub(super) struct InstanceState {
    memory_limit_bytes: usize,
    memory_used: usize,
    /// Covers the memory above [`BASE_MEMORY_BYTES`].
    reservation: Reservation<'static>,
    memory_denied: bool,
    /// The number of wasmtime epoch ticks remaining until the call times out.
    epochs_left: u64,
    time_slice: TimeSlice,
    /// Whether the host aborted the call because of overload, shutdown or cancellation.
    is_aborted: bool,
    /// Debug output and panic messages from the module.
    output: DebugOutput,
    variation: Option<Variation>,
}

/// Returns the number of wasmtime epochs until the next timeout check, and deducts them from the
/// call's remaining time.
fn next_epoch_deadline(state: &mut InstanceState, epochs: u64) -> u64 {
    let epochs = epochs.clamp(1, state.epochs_left.max(1));
    state.epochs_left = state.epochs_left.saturating_sub(epochs);
    epochs
}

/// Wasmtime's epoch callback: interrupts a call that has timed out or must be aborted, and
/// otherwise extends its deadline.
fn on_epoch_deadline(
    mut context: StoreHookState<'_, InstanceState>,
) -> wasmtime::Result<UpdateDeadline> {
    let state = context.data_mut();
    if state.epochs_left == 0 {
        return Err(Trap::Interrupt.into());
    }
    if !state.time_slice.is_used_up() {
        return Ok(UpdateDeadline::Continue(next_epoch_deadline(state, 1)));
    }
    if !on_time_slice_expired() {
        state.is_aborted = true;
        return Err(Trap::Interrupt.into());
    }
    Ok(UpdateDeadline::Continue(next_epoch_deadline(state, RECHECK_INTERVAL_EPOCHS)))
}

impl ResourceLimiter for InstanceState {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let growth_bytes = desired.saturating_sub(current);
        if self.output.try_capture(growth_bytes) {
            return Ok(false);
        }
        let new_total_bytes = self.memory_used + growth_bytes;
        let is_allowed = new_total_bytes <= self.memory_limit_bytes;
        if is_allowed {
            let shared_bytes = new_total_bytes.saturating_sub(BASE_MEMORY_BYTES);
            // A waiting call moves to the slow lane, so that it does not occupy a worker.
            if !self.reservation.grow_to(shared_bytes, on_time_slice_expired) {
                self.is_aborted = true;
                return Err(Trap::Interrupt.into());
            }
            self.memory_used = new_total_bytes;
        }
        self.memory_denied |= !is_allowed;
        Ok(is_allowed)
    }

    fn memory_grow_failed(&mut self, error: wasmtime::Error) -> wasmtime::Result<()> {
        // The module would trap, and get the blame for memory that the OS has refused.
        if is_host_exhausted(&error) { Err(error) } else { Ok(()) }
    }

    fn table_growing(
        &mut self,
        _current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        Ok(desired <= MAX_TABLE_ELEMENTS
            || self.variation.map(Variation::table_size) == Some(desired))
    }

    fn instances(&self) -> usize {
        MAX_CORE_INSTANCES as usize
    }

    fn memories(&self) -> usize {
        MAX_MEMORIES as usize
    }

    fn tables(&self) -> usize {
        MAX_TABLES as usize
    }
}

impl Sandbox {
    /// Creates an empty sandbox. Compiled code is cached in `cache_dir`, if given. Cached code runs
    /// unverified, so other users must not be able to write to that directory.
    pub fn new(limits: SandboxLimits, cache_dir: Option<PathBuf>) -> Result<Self, SandboxError> {
        let engine_error = |error: wasmtime::Error| SandboxError::Engine(error.into());
        if simulated::is_active() {
            let shared = SharedEngine::get(&limits).map_err(engine_error)?;
            let sandbox = Sandbox::with_engine(shared.engine.clone(), limits, None)?;
            return Ok(Sandbox { shared_engine: Some(shared), ..sandbox });
        }
        Sandbox::with_engine(build_engine(&limits).map_err(engine_error)?, limits, cache_dir)
    }

    /// Creates a sandbox on an existing engine, which must have been configured with the same
    /// limits.
    pub(super) fn with_engine(
        engine: Engine,
        limits: SandboxLimits,
        cache_dir: Option<PathBuf>,
    ) -> Result<Self, SandboxError> {
        let cache = cache_dir
            .map(|dir| CodeCache::open(dir, &engine))
            .transpose()
            .map_err(SandboxError::Cache)?;
        let epoch_ticker = EpochTicker::start(&engine).map_err(SandboxError::Thread)?;
        let (modules, law_reports) = Default::default();
        Ok(Sandbox {
            engine,
            limits,
            cache,
            shared_engine: None,
            modules,
            epoch_ticker,
            law_reports,
            violations: ViolationLog::default(),
        })
    }

    /// Creates an empty sandbox with its own instances. It reads this one's compiled code, and shares
    /// the results of law checks.
    pub(crate) fn new_isolated(&self) -> Result<Self, SandboxError> {
        let mut cache = self.cache.clone();
        cache.iter_mut().for_each(|cache| cache.is_read_only = true);
        let law_reports = self.law_reports.clone();
        Ok(Sandbox { cache, law_reports, ..Sandbox::new(self.limits.clone(), None)? })
    }

    /// Returns the resource limits applied to each call.
    pub fn limits(&self) -> &SandboxLimits {
        &self.limits
    }

    /// Wraps a core module in a component, as [`Sandbox::prepare`] does. A component is returned
    /// unchanged.
    pub fn encode(&self, bytes: &[u8]) -> Result<Vec<u8>, InvalidModule> {
        encode_component(&self.engine, bytes)
    }

    /// Compiles a module without registering it for requests. Blocks for tens of milliseconds.
    pub fn prepare(&self, bytes: &[u8]) -> Result<Arc<LoadedModule>, InvalidModule> {
        let digest = digest_of(bytes);
        if let Some(module) = self.get_module(digest) {
            return Ok(module);
        }
        // For a built-in module, compile the latest build, but keep identifying the module by the
        // digest of its first release.
        let (code, code_digest) = match built_in_updates::latest_build(digest) {
            Some(latest_build) => (latest_build, digest_of(latest_build)),
            None => (bytes, digest),
        };
        let component = match &self.shared_engine {
            Some(shared) => shared.component(code_digest, code)?,
            None => load_or_compile(&self.engine, self.cache.as_ref(), code_digest, code)?,
        };
        let (instance_pre, exports) = link(&self.engine, &component)?;
        let mut module = LoadedModule {
            digest,
            size_bytes: bytes.len() as u64,
            description: ModuleDescription {
                summary: String::new(),
                version: String::new(),
                eager: false,
            },
            is_strict_only: false,
            allows_mutation: true,
            // The module's initial memory may be part of what it declares.
            declared_memory_bytes: u64::MAX,
            instance_pre,
            exports,
            counters: ModuleCallCounters::default(),
            inline_backoff: AtomicU32::new(0),
            log: ModuleLog::default(),
        };
        let declared_memory = module.exports.memory_bytes.map_or(Ok((0,)), |index| {
            self.call::<_, (u64,)>((&module).into(), index, (), self.query_limits(0))
        });
        (module.declared_memory_bytes,) = declared_memory.map_err(InvalidModule::DescribeFailed)?;
        let description = self.describe(&module).map_err(InvalidModule::DescribeFailed)?;
        module.description = ModuleDescription {
            summary: to_single_line(&description.summary),
            version: to_single_line(&description.version),
            ..description
        };
        let data_type = module.exports.data_type.as_ref();
        let strict_exports = data_type.and_then(|exports| exports.strict);
        let read_flag = |index| {
            let result =
                self.call::<_, abi::FlagResult>((&module).into(), index, (), self.query_limits(0));
            result.map(|(flag,)| flag).map_err(InvalidModule::DescribeFailed)
        };
        let is_strict_only =
            strict_exports.map_or(Ok(false), |exports| read_flag(exports.is_strict_only))?;
        let allows_mutation = module.exports.allows_mutation.map_or(Ok(true), read_flag)?;
        Ok(Arc::new(LoadedModule { is_strict_only, allows_mutation, ..module }))
    }

    /// Compiles a module and registers it for requests. Blocks during compilation.
    pub fn load(&self, bytes: &[u8]) -> Result<Arc<LoadedModule>, InvalidModule> {
        let module = self.prepare(bytes)?;
        let mut modules = self.modules.write().unwrap_or_else(PoisonError::into_inner);
        let has_capacity =
            modules.len() < MAX_LOADED_MODULES || modules.contains_key(&module.digest);
        if !has_capacity {
            return Err(InvalidModule::TooManyModules { limit: MAX_LOADED_MODULES });
        }
        // If two threads load the same module concurrently, keep the first instance and its
        // statistics.
        Ok(modules.entry(module.digest).or_insert(module).clone())
    }

    /// Returns the module with this digest, or `None` if it is not loaded.
    pub fn get_module(&self, digest: Digest) -> Option<Arc<LoadedModule>> {
        let modules = self.modules.read().unwrap_or_else(PoisonError::into_inner);
        modules.get(&digest).cloned()
    }

    /// Unloads a module that no table uses, and removes its compiled code. Running calls are unaffected.
    pub fn unload(&self, digest: Digest) {
        self.modules.write().unwrap_or_else(PoisonError::into_inner).remove(&digest);
        self.remove_code(digest);
    }

    /// Removes the compiled code of an uploaded module, unless it is loaded.
    pub(crate) fn remove_code(&self, digest: Digest) {
        if let Some(cache) = &self.cache
            && self.get_module(digest).is_none()
            && built_in_code_digests().all(|built_in| built_in != digest)
        {
            cache.remove(digest);
        }
    }

    /// Removes all compiled code except that of `digests` and of the built-in modules.
    pub fn retain_code(&self, digests: &[Digest]) {
        if let Some(cache) = &self.cache {
            cache.retain(digests.iter().copied().chain(built_in_code_digests()));
        }
    }

    /// Returns the memory limit of a module's small calls.
    pub(crate) fn memory_limit_bytes(&self, module: &LoadedModule) -> usize {
        self.module_limits(module, self.query_limits(0)).memory_bytes
    }

    fn module_limits(&self, module: &LoadedModule, call: CallLimits) -> CallLimits {
        self.limits.for_module(call, module.declared_memory_bytes, max_call_memory_bytes())
    }

    /// Returns the execution statistics of each loaded module.
    pub fn stats(&self) -> BTreeMap<Digest, ModuleStats> {
        let modules = self.modules.read().unwrap_or_else(PoisonError::into_inner);
        let stats = modules.iter().map(|(digest, module)| (*digest, module.stats()));
        stats.collect()
    }

    /// Returns the limits of a call that returns only a flag or a short text.
    fn query_limits(&self, input_bytes: usize) -> CallLimits {
        self.limits.for_call(input_bytes, OUTPUT_OVERHEAD_BYTES)
    }

    /// Calls one function in a fresh instance.
    fn call<Params, Return>(
        &self,
        module: ConfiguredModule<'_>,
        export_index: ComponentExportIndex,
        params: Params,
        limits: CallLimits,
    ) -> Result<Return, CallError>
    where
        Params: ComponentNamedList + Lower,
        Return: ComponentNamedList + Lift + 'static,
    {
        let (limits, allowance) = (self.module_limits(&module, limits), ALLOWANCE.get());
        let (fuel, memory_limit_bytes) = match allowance {
            Some(inline) => {
                (limits.fuel.min(inline.fuel), limits.memory_bytes.min(inline.memory_bytes))
            }
            None => (limits.fuel, limits.memory_bytes),
        };
        let mut state = InstanceState {
            memory_limit_bytes,
            memory_used: 0,
            reservation: SHARED_MEMORY.reservation(),
            memory_denied: false,
            epochs_left: limits.deadline_ms.div_ceil(EPOCH_MS).max(1) + 1,
            time_slice: TimeSlice::default(),
            is_aborted: false,
            output: DebugOutput::default(),
            variation: module.variation,
        };
        let call_guard = self.epoch_ticker.begin_call();
        if call_guard.concurrent_calls > MAX_CONCURRENT_CALLS as u64 {
            return Err(CallError::Busy);
        }
        let first_deadline = next_epoch_deadline(&mut state, 1);
        let mut store = Store::new(&self.engine, state);
        store.limiter(|state| state);
        store.set_epoch_deadline(first_deadline);
        store.epoch_deadline_callback(on_epoch_deadline);
        let hostcall_fuel = limits.output_bytes.saturating_add(OUTPUT_OVERHEAD_BYTES);
        store.set_hostcall_fuel(usize::try_from(hostcall_fuel).unwrap_or(usize::MAX));
        let instantiate_and_call = |store: &mut Store<InstanceState>| {
            store.set_fuel(fuel)?;
            let instance = module.instance_pre.instantiate(&mut *store)?;
            if let Some((index, options)) = module.exports.set_options.zip(module.options) {
                let set =
                    instance.get_typed_func::<abi::CheckParams<'_>, ()>(&mut *store, &index)?;
                set.call(&mut *store, (options.as_bytes(),))?;
            }
            if let Some(index) = module.exports.disable_rule.filter(|_| module.is_rule_disabled) {
                instance.get_typed_func::<(), ()>(&mut *store, &index)?.call(&mut *store, ())?;
            }
            let func = instance.get_typed_func::<Params, Return>(&mut *store, &export_index)?;
            func.call(&mut *store, params)
        };
        let result = instantiate_and_call(&mut store);
        let remaining_fuel = store.get_fuel().unwrap_or(0);
        let consumed_fuel = fuel.saturating_sub(remaining_fuel);
        let counters = &module.counters;
        counters.fuel_peak.fetch_max(consumed_fuel, Ordering::Relaxed);
        let memory_peak = store.data().memory_used as u64;
        counters.memory_peak.fetch_max(memory_peak, Ordering::Relaxed);
        FUEL_CONSUMED.set(FUEL_CONSUMED.get().wrapping_add(consumed_fuel));
        if let Some(inline) = allowance {
            ALLOWANCE.set(Some(Allowance { fuel: inline.fuel - consumed_fuel, ..inline }));
            // Discard even a successful result: a module can handle a denied allocation, and can
            // overrun its fuel after wasmtime's last check.
            if remaining_fuel == 0 || store.data().memory_denied {
                return Err(CallError::Busy);
            }
        }
        let output = std::mem::take(&mut store.data_mut().output);
        let result = result.map_err(|error| {
            if store.data().is_aborted {
                return CallError::Busy;
            }
            classify_call_error(&error, store.data().memory_denied, &limits)
                .with_panic_message(output.text())
        });
        output.append_to_thread_buffer();
        result
    }

    /// Merges `siblings`, in the given order, by calling the module's `fold` export.
    pub fn fold<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        call_context: &CallContext<'_>,
        siblings: &[ModuleSibling],
    ) -> Result<MergeOutcome, CallError> {
        let module = module.into();
        let actors: Vec<[u8; 16]> =
            siblings.iter().map(|sibling| sibling.dot.actor.to_bytes()).collect();
        let wit_siblings: Vec<abi::Sibling<'_>> = siblings
            .iter()
            .zip(&actors)
            .map(|(sibling, actor)| abi::Sibling::new(sibling, actor))
            .collect();
        let input_bytes = siblings.iter().map(ModuleSibling::value_bytes).sum();
        let (outcome,) = self.call::<abi::FoldParams<'_>, abi::FoldResult>(
            module,
            module.exports.fold.ok_or_else(|| missing_interface_error("reconcile"))?,
            (call_context.item(), &wit_siblings),
            self.limits.for_call(input_bytes, call_context.max_output_bytes),
        )?;
        let outcome = outcome.map_err(|reason| CallError::Rejected(to_single_line(&reason)))?;
        if let MergeOutcome::Merged(value) = &outcome {
            call_context.check_size(value.len())?;
        }
        Ok(outcome)
    }

    /// Validates a write. Fails with [`CallError::Rejected`] if the module rejects it.
    pub fn validate<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        call_context: &CallContext<'_>,
        write: &ValidatedWrite,
    ) -> Result<(), CallError> {
        let module = module.into();
        let (item, old, new) = (call_context.item(), write.old.as_deref(), write.new.as_deref());
        // Allow the rejection message to quote both values.
        let input_bytes: usize = old.into_iter().chain(new).map(<[u8]>::len).sum();
        let mut limits =
            self.limits.for_call(input_bytes, OUTPUT_OVERHEAD_BYTES + input_bytes as u64);
        // The limit applies per value, so that an item that could be inserted can be overwritten.
        limits.fuel = limits.fuel.saturating_mul(1 + u64::from(old.and(new).is_some()));
        let (result,): abi::CheckResult = match (module.exports.validate_ttl, new, write.ttl_ms) {
            (Some(index), Some(new), Some(ttl_ms)) => {
                let params: abi::ValidateTtlParams<'_> = (item, old, new, ttl_ms);
                self.call(module, index, params, limits)?
            }
            _ => {
                let index =
                    module.exports.validate.ok_or_else(|| missing_interface_error("validate"))?;
                let params: abi::ValidateParams<'_> = (item, old, new);
                self.call(module, index, params, limits)?
            }
        };
        result.map_err(|reason| CallError::Rejected(to_single_line(&reason)))
    }

    /// Calls a function of the interface `sync`. Fails with [`CallError::Rejected`] if the module
    /// rejects the input or lacks that interface.
    pub fn sync<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        call: &SyncCall,
        max_bytes: u64,
    ) -> Result<Bytes, CallError> {
        let module = module.into();
        let exports = module.exports.data_type.as_ref().and_then(|exports| exports.sync);
        let exports = exports
            .ok_or_else(|| CallError::Rejected("the module does not export `sync`".to_owned()))?;
        let limits = self.limits.for_call(call.input_bytes(), max_bytes);
        let (result,): abi::ApplyResult = match call {
            SyncCall::Combine { operations } => {
                let operations = Vec::from_iter(operations.iter().map(|operation| &operation[..]));
                self.call(module, exports.combine, (&operations[..],), limits)
            }
            SyncCall::Summarize { view } => {
                self.call(module, exports.summarize, (&view[..],), limits)
            }
            SyncCall::Diff { view, summary } => {
                self.call(module, exports.diff, (&view[..], &summary[..]), limits)
            }
            SyncCall::Inspect { view } => self.call(module, exports.inspect, (&view[..],), limits),
        }?;
        result.map(Bytes::from).map_err(|reason| CallError::Rejected(to_single_line(&reason)))
    }

    /// Converts a state to the module's current format, or returns it unchanged if the module does
    /// not export `migration`. Fails with [`CallError::Rejected`] if the module cannot read it.
    pub fn migrate<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        call_context: &CallContext<'_>,
        state: Bytes,
    ) -> Result<Bytes, CallError> {
        let module = module.into();
        let Some(index) = module.exports.data_type.as_ref().and_then(|exports| exports.migrate)
        else {
            return Ok(state);
        };
        let params: abi::MigrateParams<'_> = (call_context.item(), &state);
        let limits = self.limits.for_call(state.len(), call_context.max_output_bytes);
        let (result,) = self.call::<_, abi::ApplyResult>(module, index, params, limits)?;
        let migrated = result.map_err(|reason| CallError::Rejected(to_single_line(&reason)))?;
        call_context.check_size(migrated.len())?;
        Ok(migrated.into())
    }

    /// Returns the reason if `operation` is invalid regardless of the item's state. Returns `None`
    /// if it is well-formed or the module has no `check` export.
    pub fn validate_operation<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        operation: &[u8],
    ) -> Result<Option<String>, CallError> {
        let module = module.into();
        let exports = module.exports.data_type.as_ref();
        let Some(strict_exports) = exports.and_then(|exports| exports.strict) else {
            return Ok(None);
        };
        let params: abi::CheckParams<'_> = (operation,);
        let (check_result,) = self.call::<_, abi::CheckResult>(
            module,
            strict_exports.check,
            params,
            self.query_limits(operation.len()),
        )?;
        Ok(check_result.err().map(|reason| to_single_line(&reason)))
    }

    /// Applies an operation to a state. Fails with [`CallError::BadOperation`] if the module
    /// rejects the operation.
    pub fn apply<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        call_context: &CallContext<'_>,
        state: Option<&[u8]>,
        operation: &Operation,
    ) -> Result<Bytes, CallError> {
        Ok(self.apply_with_report(module.into(), call_context, state, operation)?.0)
    }

    /// Like [`Self::apply`], but also returns what a document type says about the operation.
    pub(super) fn apply_with_report(
        &self,
        module: ConfiguredModule<'_>,
        call_context: &CallContext<'_>,
        state: Option<&[u8]>,
        operation: &Operation,
    ) -> Result<(Bytes, Option<Box<WriteReport>>), CallError> {
        let exports = module.exports.data_type.as_ref();
        let exports = exports.ok_or_else(not_a_data_type_error)?;
        let actor = operation.dot.actor.to_bytes();
        let dot = abi::Dot { actor: &actor, counter: operation.dot.counter };
        let (item, body, written_at) =
            (call_context.item(), &operation.body[..], operation.written_at_us);
        let input_bytes = state.map_or(0, <[u8]>::len) + body.len();
        let limits = self.limits.for_call(input_bytes, call_context.max_output_bytes);
        if let Some(document) = exports.document {
            let request = document_abi::Request::new(operation);
            let (state, report) = if let Some(write) = document.detailed_write {
                let params =
                    (state, request, document_abi::Details::new(operation), dot, written_at);
                let (report,): document_abi::DetailedResult =
                    self.call(module, write, params, limits)?;
                report?.split()
            } else {
                let params = (state, request, dot, written_at);
                let (state,): document_abi::WriteResult =
                    self.call(module, document.write, params, limits)?;
                (state?, None)
            };
            call_context.check_size(state.len())?;
            return Ok((state.into(), report));
        }
        let rejection =
            |reason: &str| CallError::BadOperation(OperationFault::Other, to_single_line(reason));
        let (state,) = match (&operation.edit_base, exports.apply_once.zip(operation.operation_id))
        {
            (Some(edit_base), _) => {
                let export_index =
                    exports.edit.ok_or_else(|| rejection("this module does not support edits"))?;
                let edit = abi::ClientEdit::new(body, edit_base);
                let params: abi::EditParams<'_> = (item, state, edit, dot, written_at);
                self.call::<_, abi::ApplyResult>(module, export_index, params, limits)?
            }
            (None, Some((export_index, operation_id))) => {
                let metadata =
                    abi::IdempotentOperationMetadata { dot, written_at, name: operation_id };
                let params: abi::ApplyIdempotentParams<'_> = (item, state, body, metadata);
                self.call::<_, abi::ApplyResult>(module, export_index, params, limits)?
            }
            _ => {
                let metadata = abi::OperationMetadata { dot, written_at };
                let params: abi::ApplyParams<'_> = (item, state, body, metadata);
                self.call::<_, abi::ApplyResult>(module, exports.apply, params, limits)?
            }
        };
        let state = state.map_err(|reason| rejection(&reason))?;
        call_context.check_size(state.len())?;
        Ok((state.into(), None))
    }

    /// Returns true if the module considers two values equivalent. Returns false if it does not
    /// export the `meaning` interface.
    pub fn values_equal<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        a: &[u8],
        b: &[u8],
    ) -> Result<bool, CallError> {
        let module = module.into();
        let Some(index) = module.exports.equal else {
            return Ok(false);
        };
        let (is_equal,) = self.call(module, index, (a, b), self.query_limits(a.len() + b.len()))?;
        Ok(is_equal)
    }

    /// Renders a data type's internal state as the value that clients read.
    pub fn render<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        state: &[u8],
        max_output_bytes: u64,
    ) -> Result<RenderedView, CallError> {
        let module = module.into();
        let exports = module.exports.data_type.as_ref();
        let exports = exports.ok_or_else(not_a_data_type_error)?;
        let limits = self.limits.for_call(state.len(), max_output_bytes);
        if let Some(document) = exports.document {
            let (view,): document_abi::ReadResult =
                self.call(module, document.read, (state,), limits)?;
            return document_view(view, max_output_bytes);
        }
        let (view,): abi::RenderResult = self.call(module, exports.render, (state,), limits)?;
        let view = view.map_err(|reason| CallError::Rejected(to_single_line(&reason)))?;
        check_size(view.body.len(), max_output_bytes)?;
        let is_within_limit = view.content_type.len() <= MAX_CONTENT_TYPE_BYTES;
        if !is_within_limit || view.content_type.chars().any(char::is_control) {
            return Err(CallError::Malformed(
                "the view's content type is not a valid header value".to_owned(),
            ));
        }
        Ok(RenderedView {
            body: view.body.into(),
            content_type: view.content_type.into(),
            conflicts: 0,
        })
    }

    /// Renders the conflicts of a document.
    pub(super) fn conflicts(
        &self,
        module: ConfiguredModule<'_>,
        state: &[u8],
        max_output_bytes: u64,
    ) -> Result<RenderedView, CallError> {
        let exports = module.exports.data_type.as_ref().and_then(|exports| exports.document);
        let index = exports.ok_or_else(|| missing_interface_error("document"))?.conflicts;
        let limits = self.limits.for_call(state.len(), max_output_bytes);
        let (body,): abi::ApplyResult = self.call(module, index, (state,), limits)?;
        document_view(body.map(|body| document_abi::View { body, conflicts: 0 }), max_output_bytes)
    }

    /// Fails with [`CallError::Rejected`] unless a table may give the module these options.
    pub fn check_options(
        &self,
        module: &LoadedModule,
        options: &ModuleOptions,
    ) -> Result<(), CallError> {
        let no_options = || CallError::Rejected("the module takes no options".to_owned());
        let (index, options) =
            (module.exports.check_options.ok_or_else(no_options)?, options.as_bytes());
        let (result,): abi::CheckResult =
            self.call(module.into(), index, (options,), self.query_limits(options.len()))?;
        result.map_err(|reason| CallError::Rejected(to_single_line(&reason)))
    }

    /// Generates sample values for property tests of the merge function. Returns `None` if the
    /// module has no generator.
    pub fn samples<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, CallError> {
        let module = module.into();
        let index = module.exports.generate;
        index.map(|index| self.call_sample_generator(module, index, seed, count)).transpose()
    }

    /// Generates sample operations for property tests of the merge function. Returns `None` if the
    /// module is not a data type.
    pub fn sample_operations<'m>(
        &self,
        module: impl Into<ConfiguredModule<'m>>,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, CallError> {
        let module = module.into();
        let exports = module.exports.data_type.as_ref();
        exports
            .map(|exports| self.call_sample_generator(module, exports.operations, seed, count))
            .transpose()
    }

    fn call_sample_generator(
        &self,
        module: ConfiguredModule<'_>,
        export_index: ComponentExportIndex,
        seed: u64,
        count: u32,
    ) -> Result<Vec<Vec<u8>>, CallError> {
        let params: abi::GenerateParams = (seed, count);
        let limits = self.limits.for_call(0, MAX_SAMPLES_BYTES);
        let (samples,) =
            self.call::<_, abi::GenerateResult>(module, export_index, params, limits)?;
        Ok(samples)
    }

    /// Instantiates the module and calls `describe`. A validator has no such export and gets a
    /// fixed description.
    pub fn describe(&self, module: &LoadedModule) -> Result<ModuleDescription, CallError> {
        let Some(index) = module.exports.describe else {
            let summary = "Validates writes".to_owned();
            return Ok(ModuleDescription { summary, version: String::new(), eager: false });
        };
        let result =
            self.call::<_, abi::DescribeResult>(module.into(), index, (), self.query_limits(0));
        result.map(|(description,)| description)
    }
}

/// Returns the digests under which the built-in modules are compiled.
fn built_in_code_digests() -> impl Iterator<Item = Digest> {
    LATEST_BUILT_INS.iter().map(|(_, code)| digest_of(code))
}

/// Loads the compiled form of `code` from the cache, or compiles and caches it.
pub(super) fn load_or_compile(
    engine: &Engine,
    cache: Option<&CodeCache>,
    digest: Digest,
    code: &[u8],
) -> Result<Component, InvalidModule> {
    if let Some(component) = cache.and_then(|cache| cache.get(engine, digest)) {
        return Ok(component);
    }
    let component = compile(engine, &encode_component(engine, code)?)?;
    // Link first, so that invalid modules are not cached.
    link(engine, &component)?;
    if let Some(cache) = cache {
        cache.put(digest, &component);
    }
    Ok(component)
}

fn document_view(
    view: Result<document_abi::View, String>,
    max_bytes: u64,
) -> Result<RenderedView, CallError> {
    let view = view.map_err(|reason| CallError::Rejected(to_single_line(&reason)))?;
    check_size(view.body.len(), max_bytes)?;
    Ok(RenderedView {
        body: view.body.into(),
        content_type: "application/json".into(),
        conflicts: view.conflicts,
    })
}

fn missing_interface_error(name: &str) -> CallError {
    CallError::Malformed(format!("the module does not export the `{name}` interface"))
}

fn not_a_data_type_error() -> CallError {
    CallError::Malformed("the module is not a data type: it takes no operations".to_owned())
}

fn check_size(size: usize, limit_bytes: u64) -> Result<(), CallError> {
    if size as u64 > limit_bytes {
        return Err(CallError::OutputTooLarge { limit_bytes });
    }
    Ok(())
}

/// The table, item key and output limit shared by all module calls for one item.
pub struct CallContext<'a> {
    table: &'a str,
    partition_key: Vec<u8>,
    sort_key: Option<Vec<u8>>,
    max_output_bytes: u64,
}

impl<'a> CallContext<'a> {
    /// Creates the call context for the item `key` in `table`.
    pub fn new(table: &'a str, key: &ItemKey, max_output_bytes: u64) -> Self {
        let (_, partition_key, sort_key) = key.parts();
        CallContext { table, partition_key, sort_key, max_output_bytes }
    }

    fn item(&self) -> abi::Item<'_> {
        abi::Item {
            table: self.table,
            partition_key: &self.partition_key,
            sort_key: self.sort_key.as_deref(),
        }
    }

    fn check_size(&self, size: usize) -> Result<(), CallError> {
        check_size(size, self.max_output_bytes)
    }
}
