//! Falls back to other versions of a module for items that the current version rejects.
//!
//! After an upload or rollback, the current version may reject or fail on stored data. The other
//! versions are then tried in turn. If one accepts the item, the version change caused a
//! regression.
//!
//! Guarantees: if the current version cannot read a data type's state, a version that could have
//! written it serves reads and operations, so the item stays usable. Plain client values are merged
//! only by the current version, which may reject them deliberately. In both cases the item is
//! reported as *regressed* until [`REGRESSION_TTL_MS`] after the last request for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kinfold_base::clock::Clock;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse};

use crate::quarantine::{LastFailure, ModuleHealth};
use crate::{ModuleCallback, ModuleRunner, TableFilter, single_flight};

/// How long an item that only another module version can read is still reported after the last
/// request for the item. Long enough for a monitoring alert to fire.
pub const REGRESSION_TTL_MS: u64 = 3_600_000;
/// Maximum number of rejected items tracked per module. The least recently requested is evicted.
pub const MAX_TRACKED_ITEMS: usize = 1_024;
/// How long to cache the result of checking whether another module version accepts a rejected item.
const RECHECK_INTERVAL_MS: u64 = 60_000;

/// An item that the current module version rejects or fails on.
#[derive(Clone, Debug)]
struct RejectedItem {
    failure: LastFailure,
    /// Whether another version of the module accepts the item.
    is_regressed: bool,
    checked_at_ms: u64,
    last_request_ms: u64,
}

/// Tracks the rejected items of each module.
#[derive(Default, Debug)]
struct RejectionTracker {
    rejected_items_by_module: BTreeMap<Digest, BTreeMap<u64, RejectedItem>>,
}

impl RejectionTracker {
    /// Returns whether another module version accepts the item, or `None` if that has not been
    /// checked recently.
    fn cached_is_regressed(&mut self, request: &ModuleRequest, now: Now) -> Option<bool> {
        let items = self.rejected_items_by_module.get_mut(&request.digest)?;
        let item = items.get_mut(&single_flight::hash_item(request))?;
        item.last_request_ms = now.monotonic_ms;
        (now.monotonic_ms < item.checked_at_ms + RECHECK_INTERVAL_MS).then_some(item.is_regressed)
    }

    fn record_rejection(
        &mut self,
        request: &ModuleRequest,
        error: &str,
        is_regressed: bool,
        now: Now,
    ) {
        let items = self.rejected_items_by_module.entry(request.digest).or_default();
        let failure = LastFailure {
            error: error.to_owned(),
            at_us: now.wall_us,
            table: request.table.clone(),
            key: request.key.clone(),
        };
        let item = RejectedItem {
            failure,
            is_regressed,
            checked_at_ms: now.monotonic_ms,
            last_request_ms: now.monotonic_ms,
        };
        items.insert(single_flight::hash_item(request), item);
        if items.len() > MAX_TRACKED_ITEMS {
            let oldest_item = items.iter().min_by_key(|(_, item)| item.last_request_ms);
            if let Some(item) = oldest_item.map(|(item, _)| *item) {
                items.remove(&item);
            }
        }
    }

    fn remove(&mut self, request: &ModuleRequest) {
        if let Some(items) = self.rejected_items_by_module.get_mut(&request.digest) {
            items.remove(&single_flight::hash_item(request));
            if items.is_empty() {
                self.rejected_items_by_module.remove(&request.digest);
            }
        }
    }

    /// Returns, for each module, the latest failures on recently requested items that only another
    /// version of the module accepts.
    fn regressed_items(
        &self,
        is_selected: TableFilter<'_>,
        now: Now,
    ) -> BTreeMap<Digest, Vec<LastFailure>> {
        let is_recent_regression = |item: &&RejectedItem| {
            item.is_regressed
                && now.monotonic_ms < item.last_request_ms.saturating_add(REGRESSION_TTL_MS)
        };
        let modules = self.rejected_items_by_module.iter();
        let modules = modules.map(|(digest, items)| {
            let items = items.values().filter(is_recent_regression);
            let items = items.filter(|item| is_selected(*digest, &item.failure.table));
            (*digest, items.map(|item| item.failure.clone()).collect())
        });
        modules.filter(|(_, items): &(_, Vec<_>)| !items.is_empty()).collect()
    }
}

/// Wraps a module runner to try other module versions when the current one rejects an item.
#[derive(Clone)]
pub struct VersionFallbackRunner {
    inner: Arc<dyn ModuleRunner>,
    clock: Arc<dyn Clock>,
    tracker: Arc<Mutex<RejectionTracker>>,
    /// Set once a rejection has been recorded. Until then, successful merges skip the tracker's
    /// lock.
    has_rejections: Arc<AtomicBool>,
}

fn lock(tracker: &Mutex<RejectionTracker>) -> MutexGuard<'_, RejectionTracker> {
    tracker.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the reason if the module rejected its input, failed or left the conflict unresolved, and
/// `None` otherwise.
fn failure_reason(reply: &ModuleResponse) -> Option<&str> {
    match reply {
        ModuleResponse::Rejected(reason)
        | ModuleResponse::Failed(reason, _)
        | ModuleResponse::Quarantined(reason) => Some(reason),
        ModuleResponse::Unresolved => Some("the module declines to merge"),
        ModuleResponse::Done { .. }
        | ModuleResponse::BadOperation { .. }
        | ModuleResponse::Missing
        | ModuleResponse::Overloaded => None,
    }
}

fn is_for_data_type(request: &ModuleRequest) -> bool {
    request.render || request.operation.is_some()
}

/// A request that the current module version rejected, held while other versions are tried.
struct PendingFallback {
    request: ModuleRequest,
    original_response: ModuleResponse,
    /// The response for a version that this node could not run, if there was one.
    unavailable_response: Option<ModuleResponse>,
    fuel_consumed: u64,
    callback: ModuleCallback,
}

impl VersionFallbackRunner {
    /// Creates a runner that executes all module versions on `inner`.
    pub fn new(inner: Arc<dyn ModuleRunner>, clock: Arc<dyn Clock>) -> Self {
        VersionFallbackRunner {
            inner,
            clock,
            tracker: Arc::default(),
            has_rejections: Arc::default(),
        }
    }

    fn on_response(
        &self,
        request: ModuleRequest,
        original_response: ModuleResponse,
        fuel_consumed: u64,
        callback: ModuleCallback,
    ) {
        if failure_reason(&original_response).is_none() {
            let succeeded = matches!(original_response, ModuleResponse::Done { .. });
            if succeeded && self.has_rejections.load(Ordering::Relaxed) {
                lock(&self.tracker).remove(&request);
            }
            return callback(original_response, fuel_consumed);
        }
        let is_data_type = is_for_data_type(&request);
        // Other versions run on plain values only to classify a failure, and there was none.
        if !is_data_type && matches!(original_response, ModuleResponse::Quarantined(_)) {
            return callback(original_response, fuel_consumed);
        }
        let cached_is_regressed =
            lock(&self.tracker).cached_is_regressed(&request, self.clock.now());
        // Return the failure without trying other module versions if the item was checked recently
        // and either holds plain values (which only the current version may merge) or was rejected
        // by all versions.
        if cached_is_regressed.is_some_and(|is_regressed| !is_data_type || !is_regressed) {
            return callback(original_response, fuel_consumed);
        }
        let pending_fallback = PendingFallback {
            request,
            original_response,
            unavailable_response: None,
            fuel_consumed,
            callback,
        };
        self.try_fallback_version(pending_fallback, 0);
    }

    /// Runs the request with the fallback module version at `index`, and continues with the next
    /// version if this one also rejects the item.
    fn try_fallback_version(&self, pending_fallback: PendingFallback, index: usize) {
        let Some(fallback_digest) = pending_fallback.request.fallback_digests.get(index).copied()
        else {
            // A version that did not run may accept the state, so the client must retry.
            if is_for_data_type(&pending_fallback.request)
                && let Some(response) = pending_fallback.unavailable_response
            {
                return (pending_fallback.callback)(response, pending_fallback.fuel_consumed);
            }
            self.record_rejection(&pending_fallback, false);
            return (pending_fallback.callback)(
                pending_fallback.original_response,
                pending_fallback.fuel_consumed,
            );
        };
        let fallback_request = ModuleRequest {
            digest: fallback_digest,
            fallback_digests: Arc::default(),
            is_fallback_module: true,
            is_associative: false,
            ..pending_fallback.request.clone()
        };
        let runner = self.clone();
        let on_response = move |reply: ModuleResponse, fuel| {
            let mut pending_fallback = pending_fallback;
            pending_fallback.fuel_consumed += fuel;
            if !matches!(reply, ModuleResponse::Done { .. } | ModuleResponse::BadOperation { .. }) {
                if matches!(reply, ModuleResponse::Missing | ModuleResponse::Overloaded) {
                    pending_fallback.unavailable_response = Some(reply);
                }
                return runner.try_fallback_version(pending_fallback, index + 1);
            }
            runner.record_rejection(&pending_fallback, true);
            let is_data_type = is_for_data_type(&pending_fallback.request);
            let response = if is_data_type { reply } else { pending_fallback.original_response };
            (pending_fallback.callback)(response, pending_fallback.fuel_consumed);
        };
        self.inner.submit(fallback_request, Box::new(on_response));
    }

    fn record_rejection(&self, pending_fallback: &PendingFallback, is_regressed: bool) {
        // A quarantined module has not run, so it may well accept this item.
        if matches!(pending_fallback.original_response, ModuleResponse::Quarantined(_)) {
            return;
        }
        let error = failure_reason(&pending_fallback.original_response).unwrap_or_default();
        let now = self.clock.now();
        lock(&self.tracker).record_rejection(&pending_fallback.request, error, is_regressed, now);
        self.has_rejections.store(true, Ordering::Relaxed);
    }
}

impl ModuleRunner for VersionFallbackRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        // Skip the fallback for write validation, which only the current module version performs,
        // and when no other versions exist.
        if request.task.is_write_check() || request.fallback_digests.is_empty() {
            return self.inner.submit(request, callback);
        }
        let (runner, request_copy) = (self.clone(), request.clone());
        let on_response =
            move |reply, fuel| runner.on_response(request_copy, reply, fuel, callback);
        self.inner.submit(request, Box::new(on_response));
    }

    fn module_health(&self, is_selected: TableFilter<'_>) -> BTreeMap<Digest, ModuleHealth> {
        let mut health = self.inner.module_health(is_selected);
        let regressed_items = lock(&self.tracker).regressed_items(is_selected, self.clock.now());
        for (digest, items) in regressed_items {
            health.entry(digest).or_default().regressed_items = items;
        }
        health
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use kinfold_base::clock::ManualClock;

    use super::*;
    use crate::samples;

    /// Gives one preset response in the current version, and another in the other versions.
    struct StubRunner {
        current: ModuleResponse,
        fallback: Mutex<ModuleResponse>,
    }

    impl ModuleRunner for StubRunner {
        fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
            let response = if request.is_fallback_module {
                self.fallback.lock().unwrap().clone()
            } else {
                self.current.clone()
            };
            callback(response, 0);
        }
    }

    #[test]
    fn unavailable_version_does_not_count_as_rejecting_the_state() {
        let stub = Arc::new(StubRunner {
            current: ModuleResponse::Rejected("unknown state".to_owned()),
            fallback: Mutex::new(ModuleResponse::Missing),
        });
        let runner = VersionFallbackRunner::new(stub.clone(), Arc::new(ManualClock::default()));
        let request = ModuleRequest {
            render: true,
            fallback_digests: [Digest::of(b"old")].into(),
            ..samples::merge(Digest::of(b"new"), Vec::new())
        };
        let done = ModuleResponse::Done { value: None, view: None, report: None };
        for response in [ModuleResponse::Missing, ModuleResponse::Overloaded, done] {
            *stub.fallback.lock().unwrap() = response.clone();
            let (sender, receiver) = mpsc::channel();
            runner.submit(request.clone(), Box::new(move |reply, _| sender.send(reply).unwrap()));
            assert_eq!(receiver.recv(), Ok(response));
        }
    }

    #[test]
    fn item_that_a_quarantine_skips_is_not_a_regression() {
        let done = ModuleResponse::Done { value: None, view: None, report: None };
        let failed = ModuleResponse::Failed("trap".to_owned(), None);
        let skipped = ModuleResponse::Quarantined("trap".to_owned());
        for (current, render) in
            [(&failed, false), (&failed, true), (&skipped, false), (&skipped, true)]
        {
            let stub = StubRunner { current: current.clone(), fallback: Mutex::new(done.clone()) };
            let runner =
                VersionFallbackRunner::new(Arc::new(stub), Arc::new(ManualClock::default()));
            let request = ModuleRequest {
                render,
                fallback_digests: [Digest::of(b"old")].into(),
                ..samples::merge(Digest::of(b"new"), Vec::new())
            };
            let (sender, receiver) = mpsc::channel();
            runner.submit(request, Box::new(move |reply, _| sender.send(reply).unwrap()));
            assert_eq!(&receiver.recv().unwrap(), if render { &done } else { current });
            let health = runner.module_health(&|_, _| true);
            let is_regressed = health.values().any(|health| !health.regressed_items.is_empty());
            assert_eq!(is_regressed, *current == failed);
        }
    }
}
