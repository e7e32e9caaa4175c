//! Coalesces identical concurrent merges and caches expensive results.
//!
//! Every read merges the item's siblings, and many clients may read one item concurrently. A
//! request identical to one in flight waits for that request's response.
//!
//! Guarantees: a response is shared only between requests with the same module, item, sibling bytes
//! and limits. Operations are never coalesced. The cache holds only successful merges and is
//! bounded by [`MAX_CACHE_BYTES`] or one larger entry. Cheap merges are not cached here; the worker
//! pool caches those of small items.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kinfold_base::clock::Clock;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};

use crate::quarantine::ModuleHealth;
use crate::{ModuleCallback, ModuleRunner};

/// Minimum fuel consumption for a merge result to be cached: on the order of 10 ms, a thousand
/// times a typical merge.
pub const MIN_FUEL_TO_CACHE: u64 = 20_000_000;
/// How long a merge result is cached, to serve repeated reads of a hot item.
pub const CACHE_TTL_MS: u64 = 60_000;
/// Approximate limit on the total size of cached siblings and results, enough for several large
/// items. The newest entry is kept even if it is larger, so that a read whose merge outlasts its
/// timeout succeeds when it is retried.
pub const MAX_CACHE_BYTES: usize = 32 << 20;

/// Hashes the table name and item key of a request.
pub fn hash_item(request: &ModuleRequest) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&request.table, &request.key).hash(&mut hasher);
    hasher.finish()
}

/// Hashes a merge request cheaply, using each sibling's dot (write id) and size instead of its
/// value.
fn hash_request(request: &ModuleRequest) -> u64 {
    let mut hasher = DefaultHasher::new();
    (request.digest, hash_item(request)).hash(&mut hasher);
    for sibling in &request.siblings {
        let size = sibling.version.value.as_ref().map(|value| value.len());
        (sibling.dot, size).hash(&mut hasher);
    }
    hasher.finish()
}

/// A running merge and the callbacks of the identical requests that wait for it.
struct InFlightMerge {
    request: ModuleRequest,
    waiters: Vec<ModuleCallback>,
}

/// The cached result of an expensive merge.
struct CachedMerge {
    request_hash: u64,
    request: ModuleRequest,
    reply: ModuleResponse,
    fuel_consumed: u64,
    size_bytes: usize,
    expires_at_ms: u64,
}

#[derive(Default)]
struct SingleFlightState {
    /// Running merges by request hash. The `Vec` handles hash collisions.
    in_flight_merges: HashMap<u64, Vec<InFlightMerge>>,
    /// Cached merge results, oldest first.
    cached_merges: VecDeque<CachedMerge>,
    cached_bytes: usize,
}

impl SingleFlightState {
    fn evict(&mut self, now_ms: u64) {
        while let Some(oldest_merge) = self.cached_merges.front()
            && ((self.cached_bytes > MAX_CACHE_BYTES && self.cached_merges.len() > 1)
                || now_ms >= oldest_merge.expires_at_ms)
        {
            self.cached_bytes -= oldest_merge.size_bytes;
            self.cached_merges.pop_front();
        }
    }

    /// Returns the cached response and its fuel cost, or `None` on a cache miss.
    fn cached_response(
        &self,
        request_hash: u64,
        request: &ModuleRequest,
    ) -> Option<(ModuleResponse, u64)> {
        let mut cached_merge = self.cached_merges.iter();
        let cached_merge = cached_merge.find(|cached_merge| {
            cached_merge.request_hash == request_hash && cached_merge.request == *request
        })?;
        Some((cached_merge.reply.clone(), cached_merge.fuel_consumed))
    }

    /// Registers `callback` with an identical merge in flight and returns `None`. Returns the
    /// callback if there is no such merge.
    fn join_in_flight(
        &mut self,
        request_hash: u64,
        request: &ModuleRequest,
        callback: ModuleCallback,
    ) -> Option<ModuleCallback> {
        let in_flight_merges = self.in_flight_merges.get_mut(&request_hash).into_iter().flatten();
        match { in_flight_merges }.find(|merge| merge.request == *request) {
            Some(merge) => {
                merge.waiters.push(callback);
                None
            }
            None => Some(callback),
        }
    }

    /// Removes a finished merge and returns the callbacks that were waiting for it.
    fn take_waiters(&mut self, request_hash: u64, request: &ModuleRequest) -> Vec<ModuleCallback> {
        let Some(in_flight_merges) = self.in_flight_merges.get_mut(&request_hash) else {
            return Vec::new();
        };
        let index = in_flight_merges.iter().position(|merge| merge.request == *request);
        let merge = index.map(|index| in_flight_merges.swap_remove(index));
        if in_flight_merges.is_empty() {
            self.in_flight_merges.remove(&request_hash);
        }
        merge.map_or_else(Vec::new, |merge| merge.waiters)
    }

    fn cache_result(
        &mut self,
        request_hash: u64,
        request: ModuleRequest,
        reply: &ModuleResponse,
        fuel_consumed: u64,
        now_ms: u64,
    ) {
        let ModuleResponse::Done { value, view, .. } = reply else {
            return;
        };
        let output_bytes = value.as_ref().map_or(0, |value| value.len());
        let total_bytes =
            request.stored_bytes() + output_bytes + view.as_ref().map_or(0, |view| view.body.len());
        if fuel_consumed < MIN_FUEL_TO_CACHE {
            return;
        }
        self.cached_bytes += total_bytes;
        self.cached_merges.push_back(CachedMerge {
            request_hash,
            request,
            reply: reply.clone(),
            fuel_consumed,
            size_bytes: total_bytes,
            expires_at_ms: now_ms + CACHE_TTL_MS,
        });
        self.evict(now_ms);
    }
}

/// Wraps a module runner to coalesce identical merges and cache expensive ones.
pub struct SingleFlightRunner {
    inner: Arc<dyn ModuleRunner>,
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<SingleFlightState>>,
}

fn lock(state: &Mutex<SingleFlightState>) -> MutexGuard<'_, SingleFlightState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SingleFlightRunner {
    /// Creates a runner that forwards distinct requests to `inner`.
    pub fn new(inner: Arc<dyn ModuleRunner>, clock: Arc<dyn Clock>) -> Self {
        SingleFlightRunner { inner, clock, state: Arc::default() }
    }
}

impl ModuleRunner for SingleFlightRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        // Skip coalescing for operations and write validations, which never repeat: each operation
        // has a unique id, and each write is validated once.
        if request.operation.is_some()
            || request.task.is_write_check()
            || request.siblings.is_empty()
        {
            return self.inner.submit(request, callback);
        }
        let request_hash = hash_request(&request);
        let callback = {
            let mut state = lock(&self.state);
            if !state.cached_merges.is_empty() {
                state.evict(self.clock.now().monotonic_ms);
                if let Some((reply, fuel)) = state.cached_response(request_hash, &request) {
                    drop(state);
                    return callback(reply, fuel);
                }
            }
            let Some(callback) = state.join_in_flight(request_hash, &request, callback) else {
                return;
            };
            state
                .in_flight_merges
                .entry(request_hash)
                .or_default()
                .push(InFlightMerge { request: request.clone(), waiters: Vec::new() });
            callback
        };
        let (state, clock, original_request) =
            (self.state.clone(), self.clock.clone(), request.clone());
        let notify_waiters = move |reply: ModuleResponse, fuel| {
            let waiters = {
                let mut state = lock(&state);
                let waiters = state.take_waiters(request_hash, &original_request);
                if fuel >= MIN_FUEL_TO_CACHE {
                    state.cache_result(
                        request_hash,
                        original_request,
                        &reply,
                        fuel,
                        clock.now().monotonic_ms,
                    );
                }
                waiters
            };
            for waiter in waiters {
                waiter(reply.clone(), fuel);
            }
            callback(reply, fuel);
        };
        self.inner.submit(request, Box::new(notify_waiters));
    }

    fn module_health(
        &self,
        is_selected: crate::TableFilter<'_>,
    ) -> std::collections::BTreeMap<Digest, ModuleHealth> {
        self.inner.module_health(is_selected)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;
    use kinfold_base::clock::SystemClock;
    use kinfold_causality::dot::{Actor, Dot};
    use kinfold_causality::id::{ItemKey, TableId};
    use kinfold_causality::siblings::Version;
    use kinfold_protocol::effect::ModuleSibling;

    use super::*;
    use crate::samples;

    /// A fake runner that holds requests until the test completes them.
    #[derive(Default)]
    struct ManualRunner(Mutex<Vec<(ModuleRequest, ModuleCallback)>>);

    impl ModuleRunner for ManualRunner {
        fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
            self.0.lock().unwrap().push((request, callback));
        }
    }

    impl ManualRunner {
        fn pending_count(&self) -> usize {
            self.0.lock().unwrap().len()
        }

        fn complete_next(&self, fuel: u64) {
            let (request, callback) = self.0.lock().unwrap().remove(0);
            let value = request.siblings[0].version.value.clone();
            callback(ModuleResponse::Done { value, view: None, report: None }, fuel);
        }
    }

    fn merge_request(value: &'static str) -> ModuleRequest {
        let sibling = ModuleSibling {
            dot: Dot { actor: Actor::from_bytes([1; 16]), counter: 1 },
            version: Version::new(Some(Bytes::from_static(value.as_bytes())), "".into(), 1),
        };
        ModuleRequest {
            key: ItemKey::new(TableId::from_name("t", 1), b"k", None),
            max_output_bytes: 100,
            ..samples::merge(Digest::of(b"m"), vec![sibling])
        }
    }

    fn new_runner() -> (Arc<ManualRunner>, SingleFlightRunner) {
        let inner = Arc::new(ManualRunner::default());
        let runner = SingleFlightRunner::new(inner.clone(), Arc::new(SystemClock::new()));
        (inner, runner)
    }

    fn submit_merge(
        runner: &SingleFlightRunner,
        value: &'static str,
    ) -> mpsc::Receiver<Option<Bytes>> {
        let (tx, rx) = mpsc::channel();
        let callback = move |reply, _| match reply {
            ModuleResponse::Done { value, .. } => tx.send(value).expect("the test waits"),
            other => panic!("{other:?}"),
        };
        runner.submit(merge_request(value), Box::new(callback));
        rx
    }

    #[test]
    fn concurrent_identical_merges_run_once() {
        let (inner, runner) = new_runner();
        let readers: Vec<_> = (0..16).map(|_| submit_merge(&runner, "a")).collect();
        // Submit a merge that differs only in the sibling's bytes, not in its write id or length,
        // and so must not be coalesced. Merging overlapping sibling sets can produce such siblings.
        let other = submit_merge(&runner, "b");
        assert_eq!(inner.pending_count(), 2);
        inner.complete_next(1);
        for reader in readers {
            assert_eq!(reader.try_recv(), Ok(Some(Bytes::from_static(b"a"))));
        }
        assert!(other.try_recv().is_err());
        inner.complete_next(1);
        assert_eq!(other.try_recv(), Ok(Some(Bytes::from_static(b"b"))));
        assert!(lock(&runner.state).in_flight_merges.is_empty());
    }

    #[test]
    fn oversized_merge_is_cached_until_the_next_one() {
        let (inner, runner) = new_runner();
        let large = &*"x".repeat(MAX_CACHE_BYTES).leak();
        for value in [large, "a", large] {
            let _timed_out = submit_merge(&runner, value);
            inner.complete_next(MIN_FUEL_TO_CACHE);
            assert!(submit_merge(&runner, value).try_recv().is_ok());
            assert_eq!(lock(&runner.state).cached_merges.len(), 1);
        }
    }

    #[test]
    fn only_expensive_merges_are_cached() {
        let (inner, runner) = new_runner();
        let expensive_result = submit_merge(&runner, "a");
        inner.complete_next(MIN_FUEL_TO_CACHE);
        assert!(
            expensive_result.try_recv().is_ok() && submit_merge(&runner, "a").try_recv().is_ok()
        );
        assert_eq!(inner.pending_count(), 0);
        let cheap_result = submit_merge(&runner, "b");
        inner.complete_next(MIN_FUEL_TO_CACHE - 1);
        assert!(cheap_result.try_recv().is_ok() && submit_merge(&runner, "b").try_recv().is_err());
        assert_eq!(inner.pending_count(), 1);
        lock(&runner.state).evict(u64::MAX);
        assert_eq!(lock(&runner.state).cached_bytes, 0);
        assert!(
            submit_merge(&runner, "a").try_recv().is_err(),
            "the merge runs again after eviction"
        );
    }
}
