//! The sandbox itself: the engine, the loaded modules, and calls.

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

/// How many modules a node may have loaded. Each is some hundred kilobytes of compiled code; a
/// catalog names at most as many reconcilers.
pub const MAX_LOADED_MODULES: usize = 1024;
/// How many epochs a call may take in the quick lane: some 20 ms, a thousand times what a fold of
/// usual values takes.
const QUANTUM_EPOCHS: u64 = 2;
/// After how many epochs a slow call is checked again, in case the sandbox closes.
const LOOK_EPOCHS: u64 = 50;
/// What a result may hold besides its bytes: lengths, names, content types.
const OUTPUT_OVERHEAD_BYTES: u64 = 64 << 10;
/// How large samples for the law check, a description or an error may be; a guest's memory is the
/// stricter limit.
const MAX_SAMPLES_BYTES: u64 = 16 << 20;
/// The longest content type that a view may carry: it becomes a header.
const MAX_CONTENT_TYPE_BYTES: usize = 256;

thread_local! {
    /// See [`fuel_burnt`].
    static FUEL_BURNT: Cell<u64> = const { Cell::new(0) };
}

/// How much fuel the calls of this thread have burnt in all. A call runs on the thread that makes
/// it, so the difference before and after some calls is what they took.
pub fn fuel_burnt() -> u64 {
    FUEL_BURNT.get()
}

/// Why a sandbox cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum SandboxError {
    #[error("the WebAssembly engine does not start; are the limits too large for this machine?")]
    Engine(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the folder for compiled code cannot be used")]
    Cache(#[source] io::Error),
    #[error("a thread of the sandbox does not start")]
    Thread(#[source] io::Error),
}

/// Compiles modules and calls them.
pub struct Sandbox {
    engine: Engine,
    limits: SandboxLimits,
    cache: Option<CodeCache>,
    loaded: RwLock<BTreeMap<Digest, Arc<Loaded>>>,
    pub(super) epochs: Epochs,
}

/// What is known of a running guest: the size of its memories in all, and whether it asked for more
/// than it may have.
pub(super) struct Guest {
    memory_bytes: usize,
    memory_used: usize,
    memory_denied: bool,
    /// How many epochs are left of its wall-clock backstop.
    epochs_left: u64,
    /// Whether it was told to end to make room for others.
    is_cut_short: bool,
    /// The text that it has printed.
    words: Words,
}

/// How many epochs a call runs before its next check, at most as many as it has left.
fn next_look(guest: &mut Guest, epochs: u64) -> u64 {
    let epochs = epochs.clamp(1, guest.epochs_left.max(1));
    guest.epochs_left = guest.epochs_left.saturating_sub(epochs);
    epochs
}

/// Decides whether a call that has run for so long may go on.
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
    /// A sandbox without modules. It stores compiled code in `cache_dir`, if there is one;
    /// `compiled.rs` says who must not be able to write there.
    pub fn new(limits: SandboxLimits, cache_dir: Option<PathBuf>) -> Result<Self, SandboxError> {
        let engine = engine(&limits).map_err(|error| SandboxError::Engine(error.into()))?;
        Sandbox::on(engine, limits, cache_dir)
    }

    /// A sandbox on this engine, which was made for the same limits.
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

    /// The limits of every call.
    pub fn limits(&self) -> &SandboxLimits {
        &self.limits
    }

    /// Makes a component of a core module with an embedded type, as it is done when a module
    /// arrives; a component stays as it is. [`Sandbox::prepare`] does this, too.
    pub fn encode(&self, bytes: &[u8]) -> Result<Vec<u8>, InvalidModule> {
        encode(&self.engine, bytes)
    }

    /// Makes a module from uploaded bytes, without keeping it loaded. Blocks while it compiles
    /// (tens of milliseconds).
    pub fn prepare(&self, bytes: &[u8]) -> Result<Arc<Loaded>, InvalidModule> {
        let digest = Digest::of(bytes);
        if let Some(loaded) = self.loaded(digest) {
            return Ok(loaded);
        }
        // A built-in has the digest of its released bytes, but its last edition runs.
        let (code, code_digest) = match editions::newest(digest) {
            Some(newest) => (newest, Digest::of(newest)),
            None => (bytes, digest),
        };
        let cached = self.cache.as_ref().and_then(|cache| cache.get(&self.engine, code_digest));
        let component = match cached {
            Some(component) => component,
            None => {
                let component = compile(&self.engine, &encode(&self.engine, code)?)?;
                // A module that breaks the contract is not worth storing.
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

    /// Makes a module from uploaded bytes and keeps it for requests. Blocks while it compiles.
    pub fn load(&self, bytes: &[u8]) -> Result<Arc<Loaded>, InvalidModule> {
        let prepared = self.prepare(bytes)?;
        let mut modules = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        let room = modules.len() < MAX_LOADED_MODULES || modules.contains_key(&prepared.digest);
        if !room {
            return Err(InvalidModule::TooMany { limit: MAX_LOADED_MODULES });
        }
        // If two threads load it at once, the first one stays, with its figures.
        Ok(modules.entry(prepared.digest).or_insert(prepared).clone())
    }

    /// A loaded module.
    pub fn loaded(&self, digest: Digest) -> Option<Arc<Loaded>> {
        let modules = self.loaded.read().unwrap_or_else(PoisonError::into_inner);
        modules.get(&digest).cloned()
    }

    /// Unloads a module that no table needs any more; calls that are running go on.
    pub fn unload(&self, digest: Digest) {
        let mut modules = self.loaded.write().unwrap_or_else(PoisonError::into_inner);
        modules.remove(&digest);
    }

    /// The figures of each loaded module.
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

    /// Folds siblings, in the order in which they are given.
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

    /// Why an operation that the module has refused is none, whatever the state is; none if the
    /// state forbids it, or if the module does not say.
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

    /// Applies an operation; [`Failure::Refused`] stands for the module's "bad operation".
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

    /// Whether the module says that two values mean the same. One without `meaning` does not.
    pub fn calls_equal(&self, loaded: &Loaded, one: &[u8], other: &[u8]) -> Result<bool, Failure> {
        let Some(index) = loaded.exports.equal else {
            return Ok(false);
        };
        let (is_equal,) = self.call(loaded, index, (one, other), OUTPUT_OVERHEAD_BYTES)?;
        Ok(is_equal)
    }

    /// Renders a state for a client.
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

    /// The module's own sample values; empty if it has none.
    pub fn samples(
        &self,
        loaded: &Loaded,
        seed: u64,
        count: u32,
    ) -> Result<Option<Vec<Vec<u8>>>, Failure> {
        let index = loaded.exports.generate;
        index.map(|index| self.generate(loaded, index, seed, count)).transpose()
    }

    /// The module's own sample operations; empty if it takes none.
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

    /// Makes an instance and calls `describe`: this is what a call costs before any merging. For
    /// the benchmark.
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

/// The arguments that every call about an item has.
pub struct Call<'a> {
    table: &'a str,
    partition_key: Vec<u8>,
    sort_key: Option<Vec<u8>>,
    max_output_bytes: u64,
}

impl<'a> Call<'a> {
    /// A call about this item of the table with this name.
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
