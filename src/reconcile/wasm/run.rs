//! The sandbox: owns the wasmtime engine and the loaded modules, and executes module calls.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use wasmtime::component::{ComponentExportIndex, ComponentNamedList, Lift, Lower};
use wasmtime::{Engine, ResourceLimiter, Store, StoreContextMut, Trap, UpdateDeadline};

use super::abi::{self, Description, Outcome};
use super::compiled::CodeCache;
use super::engine::{
    MAX_CALLS, MAX_CORE_INSTANCES, MAX_MEMORIES, MAX_TABLE_ELEMENTS, MAX_TABLES, engine,
};
use super::epochs::{EPOCH_MS, Epochs};
use super::failure::{Bounds, Failure, InvalidModule, classify, one_line};
use super::limits::SandboxLimits;
use super::module::{Counters, Loaded, compile, encode, link};
use super::words::Words;
use super::workers::may_go_on;
use crate::protocol::catalog::Digest;
use crate::protocol::effect::{GuestSibling, Operation, View};
use crate::protocol::id::ItemKey;
use crate::{ModuleFigures, editions};

/// Maximum number of loaded modules per node, equal to the catalog's limit on reconcilers. Each
/// takes a few hundred kilobytes of compiled code.
pub const MAX_LOADED_MODULES: usize = 1024;
/// A call's time slice in the fast lane: about 20 ms, a thousand times a typical merge.
const QUANTUM_EPOCHS: u64 = 2;
/// The interval at which a long-running call checks for shutdown or cancellation.
const LOOK_EPOCHS: u64 = 50;
/// Allowance on top of the output limit for a result's lengths, names and content types.
const OUTPUT_OVERHEAD_BYTES: u64 = 64 << 10;
/// Output limit for generated law check samples. In practice, the module's memory limit is reached
/// first.
const MAX_SAMPLES_BYTES: u64 = 16 << 20;
/// Maximum length of a rendered view's content type, which is sent as an HTTP header.
const MAX_CONTENT_TYPE_BYTES: usize = 256;

thread_local! {
    /// Total fuel consumed by module calls on this thread.
    static FUEL_BURNT: Cell<u64> = const { Cell::new(0) };
}

/// Returns the total fuel consumed by module calls on this thread. Calls run on the caller's
/// thread, so the difference between two readings is the cost of the calls in between.
pub fn fuel_burnt() -> u64 {
    FUEL_BURNT.get()
}

/// An error creating a sandbox.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("the WebAssembly engine does not start; are the limits too large for this machine?")]
    Engine(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the folder for compiled code cannot be used")]
    Cache(#[source] io::Error),
    #[error("a thread of the sandbox does not start")]
    Thread(#[source] io::Error),
}

/// Compiles WebAssembly modules and calls them under resource limits.
pub struct Sandbox {
    engine: Engine,
    limits: SandboxLimits,
    cache: Option<CodeCache>,
    loaded: RwLock<BTreeMap<Digest, Arc<Loaded>>>,
    pub(super) epochs: Epochs,
}

/// Host-side state of one module call: memory accounting, the remaining time and captured output.
pub(super) struct Guest {
    memory_bytes: usize,
    memory_used: usize,
    memory_denied: bool,
    /// Epochs remaining until the wall-clock timeout.
    epochs_left: u64,
    /// Whether the host aborted the call because of overload, shutdown or cancellation.
    is_cut_short: bool,
    /// Debug output and panic messages from the module.
    words: Words,
}

/// Returns the number of epochs until the call's next check, and deducts it from the remaining
/// time.
fn next_look(guest: &mut Guest, epochs: u64) -> u64 {
    let epochs = epochs.clamp(1, guest.epochs_left.max(1));
    guest.epochs_left = guest.epochs_left.saturating_sub(epochs);
    epochs
}

/// Wasmtime's epoch callback: interrupts a call that has timed out or must be aborted, and
/// otherwise extends its deadline.
fn look(mut context: StoreContextMut<'_, Guest>) -> wasmtime::Result<UpdateDeadline> {
    let guest = context.data_mut();
    if guest.epochs_left == 0 {
        return Err(Trap::Interrupt.into());
    }
    if !may_go_on() {
        guest.is_cut_short = true;
        return Err(Trap::Interrupt.into());
    }
    Ok(UpdateDeadline::Continue(next_look(guest, LOOK_EPOCHS)))
}

impl ResourceLimiter for Guest {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let more = desired.saturating_sub(current);
        if self.words.hear(more) {
            return Ok(false);
        }
        let used = self.memory_used + more;
        let allowed = used <= self.memory_bytes;
        if allowed {
            self.memory_used = used;
        }
        self.memory_denied |= !allowed;
        Ok(allowed)
    }

    fn table_growing(
        &mut self,
        _current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        Ok(desired <= MAX_TABLE_ELEMENTS)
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
        let engine = engine(&limits).map_err(|error| SandboxError::Engine(error.into()))?;
        Sandbox::on(engine, limits, cache_dir)
    }

    /// Creates a sandbox on an existing engine, which must have been configured with the same
    /// limits.
    pub(super) fn on(
        engine: Engine,
        limits: SandboxLimits,
        cache_dir: Option<PathBuf>,
    ) -> Result<Self, SandboxError> {
        let cache = cache_dir
            .map(|folder| CodeCache::open(folder, &engine))
            .transpose()
            .map_err(SandboxError::Cache)?;
        let epochs = Epochs::of(&engine).map_err(SandboxError::Thread)?;
        Ok(Sandbox { engine, limits, cache, loaded: RwLock::default(), epochs })
    }

    /// Returns the resource limits applied to each call.
    pub fn limits(&self) -> &SandboxLimits {
        &self.limits
    }

    /// Wraps a core module in a component, as [`Sandbox::prepare`] does. A component is returned
    /// unchanged.
    pub fn encode(&self, bytes: &[u8]) -> Result<Vec<u8>, InvalidModule> {
        encode(&self.engine, bytes)
    }

    /// Compiles a module without registering it for requests. Blocks for tens of milliseconds.
    pub fn prepare(&self, bytes: &[u8]) -> Result<Arc<Loaded>, InvalidModule> {
        let digest = Digest::of(bytes);
        if let Some(loaded) = self.loaded(digest) {
            return Ok(loaded);
        }
        // A built-in module keeps its released digest, but its latest build is executed.
        let (code, code_digest) = match editions::newest(digest) {
            Some(newest) => (newest, Digest::of(newest)),
            None => (bytes, digest),
        };
        let cached = self.cache.as_ref().and_then(|cache| cache.get(&self.engine, code_digest));
        let component = match cached {
            Some(component) => component,
            None => {
                let component = compile(&self.engine, &encode(&self.engine, code)?)?;
                // Link first, so that invalid modules are not cached.
                link(&self.engine, &component)?;
                if let Some(cache) = &self.cache {
                    cache.put(code_digest, &component);
                }
                component
            }
        };
        let (pre, exports) = link(&self.engine, &component)?;
        let mut loaded = Loaded {
            digest,
            size_bytes: bytes.len() as u64,
            description: Description {
                summary: String::new(),
                version: String::new(),
                eager: false,
            },
            is_for_strict: false,
            pre,
            exports,
            counters: Counters::default(),
        };
        let index = loaded.exports.describe;
        let (description,) = self
            .call::<_, abi::DescribeResult>(&loaded, index, (), OUTPUT_OVERHEAD_BYTES)
            .map_err(InvalidModule::NoDescription)?;
        loaded.description = Description {
            summary: one_line(&description.summary),
            version: one_line(&description.version),
            ..description
        };
        let data_type = loaded.exports.data_type.as_ref();
        if let Some(strict) = data_type.and_then(|exports| exports.strict) {
            let (is_only,) = self
                .call::<_, abi::IsOnlyResult>(&loaded, strict.is_only, (), OUTPUT_OVERHEAD_BYTES)
                .map_err(InvalidModule::NoDescription)?;
            loaded.is_for_strict = is_only;
        }
        Ok(Arc::new(loaded))
    }

    /// Compiles a module and registers it for requests. Blocks during compilation.
    pub fn load(&self, bytes: &[u8]) -> Result<Arc<Loaded>, InvalidModule> {
        let prepared = self.prepare(bytes)?;
        let mut modules = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        let room = modules.len() < MAX_LOADED_MODULES || modules.contains_key(&prepared.digest);
        if !room {
            return Err(InvalidModule::TooMany { limit: MAX_LOADED_MODULES });
        }
        // If two threads load the same module concurrently, keep the first instance and its
        // statistics.
        Ok(modules.entry(prepared.digest).or_insert(prepared).clone())
    }

    /// Returns the module with this digest, or `None` if it is not loaded.
    pub fn loaded(&self, digest: Digest) -> Option<Arc<Loaded>> {
        let modules = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        modules.get(&digest).cloned()
    }

    /// Unloads a module that no table uses. Running calls are unaffected.
    pub fn unload(&self, digest: Digest) {
        let mut modules = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        modules.remove(&digest);
    }

    /// Returns the execution statistics of each loaded module.
    pub fn figures(&self) -> BTreeMap<Digest, ModuleFigures> {
        let modules = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        let figures = modules.iter().map(|(digest, loaded)| (*digest, loaded.figures()));
        figures.collect()
    }

    /// Calls one function in a fresh instance.
    fn call<Params, Return>(
        &self,
        loaded: &Loaded,
        index: ComponentExportIndex,
        params: Params,
        max_output_bytes: u64,
    ) -> Result<Return, Failure>
    where
        Params: ComponentNamedList + Lower,
        Return: ComponentNamedList + Lift + 'static,
    {
        let mut guest = Guest {
            memory_bytes: self.limits.memory_bytes,
            memory_used: 0,
            memory_denied: false,
            epochs_left: self.limits.deadline_ms.div_ceil(EPOCH_MS).max(1) + 1,
            is_cut_short: false,
            words: Words::default(),
        };
        let in_hand = self.epochs.begin();
        if in_hand.running > MAX_CALLS as u64 {
            return Err(Failure::Busy);
        }
        let quantum = next_look(&mut guest, QUANTUM_EPOCHS);
        let mut store = Store::new(&self.engine, guest);
        store.limiter(|guest| guest);
        store.set_epoch_deadline(quantum);
        store.epoch_deadline_callback(look);
        let hostcall_fuel = max_output_bytes.saturating_add(OUTPUT_OVERHEAD_BYTES);
        store.set_hostcall_fuel(usize::try_from(hostcall_fuel).unwrap_or(usize::MAX));
        let run = |store: &mut Store<Guest>| {
            store.set_fuel(self.limits.fuel)?;
            let instance = loaded.pre.instantiate(&mut *store)?;
            let func = instance.get_typed_func::<Params, Return>(&mut *store, &index)?;
            func.call(&mut *store, params)
        };
        let result = run(&mut store);
        let left = store.get_fuel().unwrap_or(0);
        let burnt = self.limits.fuel.saturating_sub(left);
        let counters = &loaded.counters;
        counters.fuel.fetch_add(burnt, Ordering::Relaxed);
        counters.fuel_peak.fetch_max(burnt, Ordering::Relaxed);
        let memory_peak = store.data().memory_used as u64;
        counters.memory_peak.fetch_max(memory_peak, Ordering::Relaxed);
        FUEL_BURNT.set(FUEL_BURNT.get().wrapping_add(burnt));
        let words = std::mem::take(&mut store.data_mut().words);
        let result = result.map_err(|error| {
            if store.data().is_cut_short {
                return Failure::Busy;
            }
            let bounds = Bounds {
                fuel: self.limits.fuel,
                deadline_ms: self.limits.deadline_ms,
                memory_bytes: self.limits.memory_bytes,
                output_bytes: max_output_bytes,
            };
            classify(&error, store.data().memory_denied, &bounds).in_its_words(words.text())
        });
        words.keep();
        result
    }

    /// Merges `siblings`, in the given order, by calling the module's `fold` export.
    pub fn fold(
        &self,
        loaded: &Loaded,
        call: &Call<'_>,
        siblings: &[GuestSibling],
    ) -> Result<Outcome, Failure> {
        let actors: Vec<[u8; 16]> =
            siblings.iter().map(|sibling| sibling.dot.actor.to_bytes()).collect();
        let lowered: Vec<abi::Sibling<'_>> = siblings
            .iter()
            .zip(&actors)
            .map(|(sibling, actor)| abi::Sibling::of(sibling, actor))
            .collect();
        let (outcome,) = self.call::<abi::FoldParams<'_>, abi::FoldResult>(
            loaded,
            loaded.exports.fold,
            (call.item(), &lowered),
            call.max_output_bytes,
        )?;
        let outcome = outcome.map_err(|reason| Failure::Refused(one_line(&reason)))?;
        if let Outcome::Merged(value) = &outcome {
            call.check_size(value.len())?;
        }
        Ok(outcome)
    }

    /// Returns the reason if `operation` is invalid regardless of the item's state. Returns `None`
    /// if it is well-formed or the module has no `check` export.
    pub fn fault_of(&self, loaded: &Loaded, operation: &[u8]) -> Result<Option<String>, Failure> {
        let exports = loaded.exports.data_type.as_ref();
        let Some(strict) = exports.and_then(|exports| exports.strict) else {
            return Ok(None);
        };
        let params: abi::CheckParams<'_> = (operation,);
        let (checked,) =
            self.call::<_, abi::CheckResult>(loaded, strict.check, params, OUTPUT_OVERHEAD_BYTES)?;
        Ok(checked.err().map(|reason| one_line(&reason)))
    }

    /// Applies an operation to a state. Fails with [`CallError::Rejected`] if the module rejects
    /// the operation.
    pub fn apply(
        &self,
        loaded: &Loaded,
        call: &Call<'_>,
        state: Option<&[u8]>,
        operation: &Operation,
    ) -> Result<Bytes, Failure> {
        let exports = loaded.exports.data_type.as_ref();
        let exports = exports.ok_or_else(takes_no_operations)?;
        let actor = operation.dot.actor.to_bytes();
        let dot = abi::Dot { actor: &actor, counter: operation.dot.counter };
        let (item, body, written_at) = (call.item(), &operation.body[..], operation.written_at_us);
        let max_bytes = call.max_output_bytes;
        let (state,) = match (&operation.basis, exports.apply_once.zip(operation.name)) {
            (Some(basis), _) => {
                let takes_none = || Failure::Refused("this module takes no edits".to_owned());
                let index = exports.edit.ok_or_else(takes_none)?;
                let change = abi::Change::of(body, basis);
                let params: abi::EditParams<'_> = (item, state, change, dot, written_at);
                self.call::<_, abi::ApplyResult>(loaded, index, params, max_bytes)?
            }
            (None, Some((index, name))) => {
                let attempt = abi::Attempt { dot, written_at, name };
                let params: abi::ApplyOnceParams<'_> = (item, state, body, attempt);
                self.call::<_, abi::ApplyResult>(loaded, index, params, max_bytes)?
            }
            _ => {
                let event = abi::Event { dot, written_at };
                let params: abi::ApplyParams<'_> = (item, state, body, event);
                self.call::<_, abi::ApplyResult>(loaded, exports.apply, params, max_bytes)?
            }
        };
        let state = state.map_err(|reason| Failure::Refused(one_line(&reason)))?;
        call.check_size(state.len())?;
        Ok(state.into())
    }

    /// Returns true if the module considers two values equivalent. Returns false if it does not
    /// export the `meaning` interface.
    pub fn calls_equal(&self, loaded: &Loaded, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        let Some(index) = loaded.exports.equal else {
            return Ok(false);
        };
        let (is_equal,) = self.call(loaded, index, (one, other), OUTPUT_OVERHEAD_BYTES)?;
        Ok(is_equal)
    }

    /// Renders a data type's internal state as the value that clients read.
    pub fn render(
        &self,
        loaded: &Loaded,
        state: &[u8],
        max_output_bytes: u64,
    ) -> Result<View, Failure> {
        let exports = loaded.exports.data_type.as_ref();
        let index = exports.ok_or_else(takes_no_operations)?.render;
        let (view,) = self.call::<abi::RenderParams<'_>, abi::RenderResult>(
            loaded,
            index,
            (state,),
            max_output_bytes,
        )?;
        let view = view.map_err(|reason| Failure::Refused(one_line(&reason)))?;
        check_size(view.body.len(), max_output_bytes)?;
        let fits = view.content_type.len() <= MAX_CONTENT_TYPE_BYTES;
        if !fits || view.content_type.chars().any(char::is_control) {
            return Err(Failure::Malformed("the view's content type is no header".to_owned()));
        }
        Ok(View { body: view.body.into(), content_type: view.content_type.into() })
    }

    /// Generates sample values for the law check. Returns `None` if the module has no generator.
    pub fn samples(
        &self,
        loaded: &Loaded,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let index = loaded.exports.generate;
        index.map(|index| self.generate(loaded, index, seed, count)).transpose()
    }

    /// Generates sample operations for the law check. Returns `None` if the module is not a data
    /// type.
    pub fn operations(
        &self,
        loaded: &Loaded,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let exports = loaded.exports.data_type.as_ref();
        exports.map(|exports| self.generate(loaded, exports.operations, seed, count)).transpose()
    }

    fn generate(
        &self,
        loaded: &Loaded,
        index: ComponentExportIndex,
        seed: u64,
        count: u32,
    ) -> Result<Vec<Vec<u8>>, Failure> {
        let params: abi::GenerateParams = (seed, count);
        let (samples,) =
            self.call::<_, abi::GenerateResult>(loaded, index, params, MAX_SAMPLES_BYTES)?;
        Ok(samples)
    }

    /// Instantiates the module and calls `describe`. Benchmarks use this to measure the fixed
    /// overhead of a call.
    pub fn describe(&self, loaded: &Loaded) -> Result<Description, Failure> {
        let index = loaded.exports.describe;
        let result = self.call::<_, abi::DescribeResult>(loaded, index, (), OUTPUT_OVERHEAD_BYTES);
        result.map(|(description,)| description)
    }
}

fn takes_no_operations() -> Failure {
    Failure::Malformed("the module is no data type: it takes no operations".to_owned())
}

fn check_size(size: usize, limit_bytes: u64) -> Result<(), Failure> {
    if size as u64 > limit_bytes {
        return Err(Failure::OutputTooLarge { limit_bytes });
    }
    Ok(())
}

/// The table, item key and output limit shared by all module calls for one item.
pub struct Call<'a> {
    table: &'a str,
    partition_key: Vec<u8>,
    sort_key: Option<Vec<u8>>,
    max_output_bytes: u64,
}

impl<'a> Call<'a> {
    /// Creates the call context for the item `key` in `table`.
    pub fn new(table: &'a str, key: &ItemKey, max_output_bytes: u64) -> Self {
        let (_, partition_key, sort_key) = key.parts();
        Call { table, partition_key, sort_key, max_output_bytes }
    }

    fn item(&self) -> abi::Item<'_> {
        abi::Item {
            table: self.table,
            partition_key: &self.partition_key,
            sort_key: self.sort_key.as_deref(),
        }
    }

    fn check_size(&self, size: usize) -> Result<(), Failure> {
        check_size(size, self.max_output_bytes)
    }
}
