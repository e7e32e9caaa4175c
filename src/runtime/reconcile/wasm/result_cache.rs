//! Caches the latest merge result and view of small items, so that repeated reads of an unchanged
//! item do not instantiate its module.
//!
//! The cache is below the circuit breakers, to which a hit is a successful call. Results for large
//! items are cached by [`single_flight`](crate::single_flight), if they were expensive.
//!
//! Guarantees: a result is returned only for an equal request, including the siblings' values.
//! Modules are deterministic, so entries need no invalidation. Requests that fail or print are not
//! cached, so the module's log is complete. The size is bounded by [`MAX_CACHE_BYTES`].

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask};

use super::scheduler::JobKey;
use super::workers::Execution;

/// Approximate limit on the cache's memory, enough for several thousand counters or carts.
const MAX_CACHE_BYTES: usize = 8 << 20;
/// Maximum size of an entry, so that a few large items cannot evict all others. It fits a counter
/// with full idempotency windows, as both input and result.
const MAX_ENTRY_BYTES: usize = 64 << 10;

/// A FIFO cache with one result per module and item.
#[derive(Default)]
pub(super) struct ResultCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    by_key: HashMap<JobKey, Box<Entry>>,
    /// The keys of `by_key`, oldest first.
    order: VecDeque<JobKey>,
    size_bytes: usize,
}

struct Entry {
    request: ModuleRequest,
    execution: Execution,
    size_bytes: usize,
}

/// Returns false for requests that do not repeat, such as operations and validations.
fn is_cacheable(request: &ModuleRequest) -> bool {
    request.task == ModuleTask::Merge && request.operation.is_none()
}

impl ResultCache {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of an equal request, or `None` on a miss.
    pub fn get(&self, key: JobKey, request: &ModuleRequest) -> Option<Execution> {
        if !is_cacheable(request) {
            return None;
        }
        let entries = self.lock();
        let entry = entries.by_key.get(&key).filter(|entry| entry.request == *request)?;
        Some(entry.execution.clone())
    }

    /// Replaces the item's entry, if the result can be cached.
    pub fn insert(&self, key: JobKey, request: &ModuleRequest, execution: &Execution) {
        let Some(entry) = Entry::new(request, execution).map(Box::new) else {
            return;
        };
        let mut entries = self.lock();
        entries.size_bytes += entry.size_bytes;
        match entries.by_key.insert(key, entry) {
            Some(replaced) => entries.size_bytes -= replaced.size_bytes,
            None => entries.order.push_back(key),
        }
        while entries.size_bytes > MAX_CACHE_BYTES {
            let oldest = entries.order.pop_front().and_then(|key| entries.by_key.remove(&key));
            entries.size_bytes -= oldest.expect("a full cache has entries").size_bytes;
        }
    }
}

impl Entry {
    /// Copies a request and its result. Returns `None` if they must not be cached.
    fn new(request: &ModuleRequest, execution: &Execution) -> Option<Self> {
        let ModuleResponse::Done { value, view, report: None } = &execution.reply else {
            return None;
        };
        if !is_cacheable(request) || execution.has_output {
            return None;
        }
        let metadata_bytes =
            |sibling: &ModuleSibling| size_of_val(sibling) + sibling.version.content_type.len();
        let size_bytes = size_of::<(Entry, [JobKey; 2])>()
            + request.key.as_bytes().len()
            + request.siblings.iter().map(metadata_bytes).sum::<usize>()
            + request.input_bytes()
            + value.as_ref().map_or(0, Bytes::len)
            + view.as_ref().map_or(0, |view| view.body.len() + view.content_type.len());
        if size_bytes > MAX_ENTRY_BYTES {
            return None;
        }

        // Copy the values, because a slice would keep a whole network or storage buffer alive.
        let copy = |value: &Option<Bytes>| value.as_deref().map(Bytes::copy_from_slice);
        let mut request = request.clone();
        for sibling in &mut request.siblings {
            sibling.version.value = copy(&sibling.version.value);
        }
        let reply = ModuleResponse::Done { value: copy(value), view: view.clone(), report: None };
        Some(Entry { request, execution: Execution { reply, ..*execution }, size_bytes })
    }
}

#[cfg(test)]
mod tests {
    use kinfold_cluster::catalog::Digest;

    use super::*;
    use crate::samples;

    fn result(value_bytes: usize) -> Execution {
        let reply = ModuleResponse::Done {
            value: Some(vec![0; value_bytes].into()),
            view: None,
            report: None,
        };
        Execution { reply, fuel: 1, has_output: false }
    }

    #[test]
    fn full_cache_evicts_oldest_items() {
        let (cache, request) = (ResultCache::default(), samples::merge(Digest([0; 32]), vec![]));
        let value_bytes = MAX_ENTRY_BYTES / 2;
        let last_item = (MAX_CACHE_BYTES / value_bytes) as u64;
        for item in 0..=last_item {
            // The second result replaces the first.
            for _ in 0..2 {
                cache.insert((request.digest, item), &request, &result(value_bytes));
                assert!(cache.lock().size_bytes <= MAX_CACHE_BYTES);
            }
        }
        let is_cached = |item| cache.get((request.digest, item), &request).is_some();
        assert_eq!([0, last_item / 10, last_item].map(is_cached), [false, true, true]);
    }

    #[test]
    fn large_results_and_those_with_log_output_are_not_cached() {
        let (cache, request) = (ResultCache::default(), samples::merge(Digest([0; 32]), vec![]));
        for execution in [result(MAX_ENTRY_BYTES), Execution { has_output: true, ..result(1) }] {
            cache.insert((request.digest, 0), &request, &execution);
            assert!(cache.get((request.digest, 0), &request).is_none());
        }
    }
}
