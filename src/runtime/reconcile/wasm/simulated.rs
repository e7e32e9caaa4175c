//! What a sandbox uses instead of its own threads, engine and code cache in a
//! [simulation](kinfold_base::simulated).
//!
//! Guarantees: modules run on the simulation's thread. No epoch passes, so only fuel ends a call.
//! All runs of a process share engines and compiled code, and cannot observe what is cached.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::{panic, thread};

use kinfold_cluster::catalog::Digest;
use wasmtime::Engine;
use wasmtime::component::Component;

use super::code_cache::CodeCache;
use super::engine::build_engine;
use super::failure::InvalidModule;
use super::inline;
use super::limits::SandboxLimits;
use super::sandbox::load_or_compile;
use crate::user_cache;

/// The work of a worker thread for one queued request.
pub type WorkerStep = Box<dyn FnOnce() + Send>;

thread_local! {
    static SCHEDULE_STEP: Cell<fn(WorkerStep)> = const { Cell::new(|step| step()) };
}

/// Lets `schedule` decide when the requests that this thread queues will run. By default, they run
/// at once. With `allows_inline_calls`, small requests bypass the queue, as on a serving thread.
pub fn simulate_workers(schedule: fn(WorkerStep), allows_inline_calls: bool) {
    SCHEDULE_STEP.set(schedule);
    inline::IS_ALLOWED.set(allows_inline_calls);
}

/// Passes a step to this thread's simulation.
pub(super) fn schedule(step: WorkerStep) {
    SCHEDULE_STEP.get()(step);
}

/// An engine and the code that it has compiled, kept until the process exits.
pub(super) struct SharedEngine {
    pub engine: Engine,
    disk_cache: Option<CodeCache>,
    components: Mutex<BTreeMap<Digest, Component>>,
}

impl SharedEngine {
    /// Returns the engine for `limits`, of which only those on memory affect it.
    pub fn get(limits: &SandboxLimits) -> wasmtime::Result<Arc<Self>> {
        static ENGINES: Mutex<BTreeMap<(usize, bool), Arc<SharedEngine>>> =
            Mutex::new(BTreeMap::new());
        get_or_create(&ENGINES, (limits.memory_bytes, limits.scaled.memory), || {
            let engine = build_engine(limits)?;
            let disk_cache = user_cache::open().and_then(|dir| CodeCache::open(dir, &engine).ok());
            Ok(Arc::new(SharedEngine { engine, disk_cache, components: Mutex::default() }))
        })
    }

    /// Returns the compiled form of `code`.
    pub fn component(&self, digest: Digest, code: &[u8]) -> Result<Component, InvalidModule> {
        get_or_create(&self.components, digest, || {
            load_or_compile(&self.engine, self.disk_cache.as_ref(), digest, code)
        })
    }
}

/// Returns a cached value. On a miss, waits for `create` on another thread, which cannot touch the
/// simulation's disk, entropy or log.
fn get_or_create<K: Ord, V: Clone + Send, E: Send>(
    cache: &Mutex<BTreeMap<K, V>>,
    key: K,
    create: impl FnOnce() -> Result<V, E> + Send,
) -> Result<V, E> {
    let mut cache = cache.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(value) = cache.get(&key) {
        return Ok(value.clone());
    }
    let result = thread::scope(|scope| scope.spawn(create).join());
    let value = result.unwrap_or_else(|payload| panic::resume_unwind(payload))?;
    Ok(cache.entry(key).or_insert(value).clone())
}
