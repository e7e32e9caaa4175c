//! Caches the latest merge result and view of each item, so that repeated reads of an unchanged item do
//! not instantiate its module, and so that a read whose merge outlasts its timeout succeeds when it is
//! retried.
//!
//! The cache is below the circuit breakers, to which a hit is a successful call.
//!
//! Guarantees: a result is returned only for a request with the same settings and siblings. Modules are
//! deterministic, so entries need no invalidation. Failures are not cached, and neither are cheap calls that
//! print, so the module's log is complete. The size is bounded by [`MAX_CACHE_BYTES`], apart from the newest
//! expensive result.

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasher;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleSibling, ModuleTask};

use super::scheduler::JobKey;
use super::workers::Execution;

/// Approximate limit on the cache's memory, enough for 50,000 counters or 600 documents of 50 kB.
pub const MAX_CACHE_BYTES: usize = 32 << 20;
/// Maximum size of a cheap result, so that a few large items cannot evict all others.
const MAX_CHEAP_BYTES: usize = 2 << 20;
/// The fuel from which a result is expensive: on the order of 10 ms, a thousand times a typical merge.
const MIN_EXPENSIVE_FUEL: u64 = 20_000_000;
/// The share of the cache in which cheap results do not evict expensive ones.
const EXPENSIVE_SHARE_BYTES: usize = MAX_CACHE_BYTES / 2;
/// How long an expensive result is kept. It covers a client's retries.
const EXPENSIVE_TTL_MS: u64 = 60_000;

/// A FIFO cache with one result per module and item.
#[derive(Default)]
pub(super) struct ResultCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    by_key: HashMap<JobKey, Box<Entry>>,
    cheap: Queue,
    expensive: Queue,
    insertions: u64,
}

/// Some of the entries, oldest first.
#[derive(Default)]
struct Queue {
    /// By [`Entry::sequence`].
    keys: BTreeMap<u64, JobKey>,
    size_bytes: usize,
}

struct Entry {
    /// The request, with a [`fingerprint`] in place of each value.
    request: ModuleRequest,
    /// For a single sibling, this has only the view. Its value is that sibling's.
    execution: Execution,
    size_bytes: usize,
    sequence: u64,
    inserted_at_ms: u64,
}

/// Returns false for requests that do not repeat, such as operations and validations.
fn is_cacheable(request: &ModuleRequest) -> bool {
    matches!(request.task, ModuleTask::Merge | ModuleTask::Conflicts) && request.operation.is_none()
}

/// Returns the size and a hash of a value. A sibling's dot is not enough to identify it: a merge result has
/// that of its newest input, whichever older ones it includes.
fn fingerprint(value: &Bytes) -> Bytes {
    let hash = foldhash::quality::FixedState::default().hash_one(&value[..]);
    [(value.len() as u64).to_le_bytes(), hash.to_le_bytes()].concat().into()
}

fn without_values(request: &ModuleRequest) -> ModuleRequest {
    let mut request = request.clone();
    for sibling in &mut request.siblings {
        sibling.version.value = sibling.version.value.as_ref().map(fingerprint);
    }
    request
}

impl ResultCache {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the result of an equal request, or `None` on a miss.
    pub fn get(&self, key: JobKey, request: &ModuleRequest) -> Option<Execution> {
        if !is_cacheable(request) || !self.lock().by_key.contains_key(&key) {
            return None;
        }
        let wanted = without_values(request);
        let mut execution = {
            let entries = self.lock();
            entries.by_key.get(&key).filter(|entry| entry.request == wanted)?.execution.clone()
        };
        if let ([sibling], ModuleResponse::Done { value, .. }) =
            (&request.siblings[..], &mut execution.reply)
        {
            value.clone_from(&sibling.version.value);
        }
        Some(execution)
    }

    /// Replaces the item's entry, if the result can be cached.
    pub fn insert(&self, key: JobKey, request: &ModuleRequest, execution: &Execution, now_ms: u64) {
        let Some(entry) = Entry::new(request, execution, now_ms).map(Box::new) else {
            return;
        };
        let mut entries = self.lock();
        entries.remove(key);
        entries.push(key, entry);
        while let Some(key) = entries.next_eviction(now_ms) {
            entries.remove(key);
        }
    }
}

impl Entries {
    fn queue_of(&mut self, entry: &Entry) -> &mut Queue {
        if is_expensive(&entry.execution) { &mut self.expensive } else { &mut self.cheap }
    }

    fn push(&mut self, key: JobKey, mut entry: Box<Entry>) {
        self.insertions += 1;
        entry.sequence = self.insertions;
        let queue = self.queue_of(&entry);
        queue.keys.insert(entry.sequence, key);
        queue.size_bytes += entry.size_bytes;
        self.by_key.insert(key, entry);
    }

    fn remove(&mut self, key: JobKey) {
        if let Some(entry) = self.by_key.remove(&key) {
            let queue = self.queue_of(&entry);
            queue.keys.remove(&entry.sequence);
            queue.size_bytes -= entry.size_bytes;
        }
    }

    /// Returns an entry that has expired or does not fit, if there is one.
    fn next_eviction(&self, now_ms: u64) -> Option<JobKey> {
        let oldest = |queue: &Queue| queue.keys.values().next().copied();
        let is_expired =
            |key: &JobKey| now_ms >= self.by_key[key].inserted_at_ms + EXPENSIVE_TTL_MS;
        if let Some(key) = oldest(&self.expensive).filter(is_expired) {
            return Some(key);
        }
        let newest = self.expensive.keys.values().next_back();
        let expensive_bytes =
            self.expensive.size_bytes - newest.map_or(0, |key| self.by_key[key].size_bytes);
        if self.cheap.size_bytes + expensive_bytes <= MAX_CACHE_BYTES {
            return None;
        }
        oldest(if expensive_bytes > EXPENSIVE_SHARE_BYTES { &self.expensive } else { &self.cheap })
    }
}

fn is_expensive(execution: &Execution) -> bool {
    execution.fuel >= MIN_EXPENSIVE_FUEL
}

impl Entry {
    /// Returns `None` if the result must not be cached.
    fn new(request: &ModuleRequest, execution: &Execution, now_ms: u64) -> Option<Self> {
        let ModuleResponse::Done { value, view, report: None } = &execution.reply else {
            return None;
        };
        if !is_cacheable(request) {
            return None;
        }
        let value = value.as_ref().filter(|_| request.siblings.len() > 1);
        let metadata_bytes = |sibling: &ModuleSibling| {
            size_of_val(sibling) + size_of::<[u64; 2]>() + sibling.version.content_type.len()
        };
        let size_bytes = size_of::<(Entry, [JobKey; 2])>()
            + request.key.as_bytes().len()
            + request.siblings.iter().map(metadata_bytes).sum::<usize>()
            + value.map_or(0, Bytes::len)
            + view.as_ref().map_or(0, |view| view.body.len() + view.content_type.len());
        if !is_expensive(execution) && (execution.has_output || size_bytes > MAX_CHEAP_BYTES) {
            return None;
        }
        let reply =
            ModuleResponse::Done { value: value.cloned(), view: view.clone(), report: None };
        Some(Entry {
            request: without_values(request),
            execution: Execution { reply, ..*execution },
            size_bytes,
            sequence: 0,
            inserted_at_ms: now_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use kinfold_causality::dot::{Actor, Dot};
    use kinfold_causality::siblings::Version;
    use kinfold_cluster::catalog::Digest;
    use kinfold_protocol::effect::RenderedView;

    use super::*;
    use crate::samples;

    const DIGEST: Digest = Digest([0; 32]);

    /// Returns the read of one sibling, whose dot is the same for any value.
    fn read_of(value: &[u8]) -> ModuleRequest {
        let dot = Dot { actor: Actor::from_bytes([1; 16]), counter: 1 };
        let version = Version::new(Some(Bytes::copy_from_slice(value)), "".into(), 1);
        samples::merge(DIGEST, vec![ModuleSibling { dot, version }])
    }

    fn result(request: &ModuleRequest, view_bytes: usize, fuel: u64) -> Execution {
        let view = RenderedView {
            body: vec![0; view_bytes].into(),
            content_type: "".into(),
            conflicts: 0,
        };
        let value = request.siblings[0].version.value.clone();
        let reply = ModuleResponse::Done { value, view: Some(view), report: None };
        Execution { reply, fuel, has_output: false }
    }

    impl ResultCache {
        fn add(&self, item: u64, view_bytes: usize, fuel: u64, now_ms: u64) {
            let request = read_of(b"");
            self.insert((DIGEST, item), &request, &result(&request, view_bytes, fuel), now_ms);
        }

        fn has(&self, item: u64) -> bool {
            self.get((DIGEST, item), &read_of(b"")).is_some()
        }

        fn size_bytes(&self) -> usize {
            self.lock().by_key.values().map(|entry| entry.size_bytes).sum()
        }
    }

    #[test]
    fn single_sibling_takes_only_the_space_of_its_view() {
        let (cache, request) = (ResultCache::default(), read_of(&[1; 500_000]));
        let execution = result(&request, 50_000, 1);
        cache.insert((DIGEST, 0), &request, &execution, 0);
        assert!(cache.get((DIGEST, 0), &request).is_some_and(|it| it.reply == execution.reply));
        assert!(cache.size_bytes() < 51_000);
    }

    #[test]
    fn merge_result_with_the_same_dot_and_size_is_a_miss() {
        let (cache, request) = (ResultCache::default(), read_of(b"5"));
        cache.insert((DIGEST, 0), &request, &result(&request, 1, 1), 0);
        assert!(cache.get((DIGEST, 0), &read_of(b"7")).is_none());
    }

    #[test]
    fn full_cache_evicts_oldest_items() {
        let (cache, view_bytes) = (ResultCache::default(), MAX_CHEAP_BYTES / 8);
        let last_item = (MAX_CACHE_BYTES / view_bytes) as u64;
        for item in 0..=last_item {
            // The second result replaces the first.
            for _ in 0..2 {
                cache.add(item, view_bytes, 1, 0);
                assert!(cache.size_bytes() <= MAX_CACHE_BYTES);
            }
        }
        assert_eq!([0, last_item / 10, last_item].map(|it| cache.has(it)), [false, true, true]);
    }

    #[test]
    fn results_that_are_large_or_have_log_output_are_cached_only_if_expensive() {
        for fuel in [MIN_EXPENSIVE_FUEL - 1, MIN_EXPENSIVE_FUEL] {
            let (cache, request) = (ResultCache::default(), read_of(b""));
            cache.add(0, MAX_CHEAP_BYTES, fuel, 0);
            let printing = Execution { has_output: true, ..result(&request, 1, fuel) };
            cache.insert((DIGEST, 1), &request, &printing, 0);
            assert_eq!([cache.has(0), cache.has(1)], [fuel == MIN_EXPENSIVE_FUEL; 2]);
        }
    }

    #[test]
    fn cheap_results_evict_no_expensive_one_until_it_expires() {
        let cache = ResultCache::default();
        cache.add(0, 1 << 20, MIN_EXPENSIVE_FUEL, 0);
        cache.add(1, MAX_CACHE_BYTES + 1, MIN_EXPENSIVE_FUEL, 1);
        (2..100).for_each(|item| cache.add(item, 1 << 20, 1, 1));
        assert_eq!([0, 1, 2, 99].map(|item| cache.has(item)), [true, true, false, true]);
        cache.add(100, 1, 1, EXPENSIVE_TTL_MS);
        assert_eq!([cache.has(0), cache.has(1)], [false, true]);

        // Only the newest result may exceed the limit.
        cache.add(101, 1, MIN_EXPENSIVE_FUEL, EXPENSIVE_TTL_MS);
        assert_eq!([1, 99, 101].map(|item| cache.has(item)), [false, true, true]);
        assert!(cache.size_bytes() <= MAX_CACHE_BYTES);
    }
}
