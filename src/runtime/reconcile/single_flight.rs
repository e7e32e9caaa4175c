//! Coalesces identical concurrent merges.
//!
//! Every read merges the item's siblings, and many clients may read one item concurrently. A
//! request identical to one in flight waits for that request's response.
//!
//! Guarantees: a response is shared only between requests with the same module, item, sibling bytes
//! and limits. Operations are never coalesced.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};

use crate::quarantine::ModuleHealth;
use crate::{ModuleCallback, ModuleRunner};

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

#[derive(Default)]
struct SingleFlightState {
    /// Running merges by request hash. The `Vec` handles hash collisions.
    in_flight_merges: HashMap<u64, Vec<InFlightMerge>>,
}

impl SingleFlightState {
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
}

/// Wraps a module runner to coalesce identical merges.
pub struct SingleFlightRunner {
    inner: Arc<dyn ModuleRunner>,
    state: Arc<Mutex<SingleFlightState>>,
}

fn lock(state: &Mutex<SingleFlightState>) -> MutexGuard<'_, SingleFlightState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SingleFlightRunner {
    /// Creates a runner that forwards distinct requests to `inner`.
    pub fn new(inner: Arc<dyn ModuleRunner>) -> Self {
        SingleFlightRunner { inner, state: Arc::default() }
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
        let (state, original_request) = (self.state.clone(), request.clone());
        let notify_waiters = move |reply: ModuleResponse, fuel| {
            let waiters = lock(&state).take_waiters(request_hash, &original_request);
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
        let runner = SingleFlightRunner::new(inner.clone());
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
}
