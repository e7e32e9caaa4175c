//! In-memory circuit breakers that stop failing modules from wasting CPU time.
//!
//! There are two levels. An *item* whose siblings make a module fail backs off: the same siblings
//! are not merged again for a while. After consecutive failures with several sibling sets, the
//! backoff applies to any set that is not smaller. A *module* that fails on many items of a table
//! is quarantined for that table, and its requests fail immediately with the reason. Occasionally
//! one request is admitted as a probe, and several consecutive successful probes lift the
//! quarantine.
//!
//! Guarantees:
//!
//! - A single failing item never quarantines a module, however often it is read. Nor does any
//!   number of large items, on which a correct module can exceed a limit. A built-in module is never
//!   quarantined, because no operator could replace it.
//! - State is kept per digest, so an upload or rollback takes effect immediately.
//! - Merges, operations and write validations are tracked separately, so failing operations do not
//!   block reads.
//! - Rejected writes never prevent the item's next write from being validated.
//! - Decisions are a pure function of the requests, their results and the time.
//! - Requests that did not run (`Overloaded`, `Missing`) are ignored.
//! - Rejecting a value or operation, or leaving a conflict unresolved, never quarantines a module.
//!   An item whose stored values are rejected still backs off, because they would be rejected
//!   again.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kinfold_base::clock::Clock;
use kinfold_causality::id::ItemKey;
use kinfold_causality::time::Now;
use kinfold_cluster::catalog::Digest;
use kinfold_protocol::effect::{ModuleRequest, ModuleResponse, ModuleTask};

use crate::registry::is_built_in_digest;
use crate::wasm::SMALL_INPUT_BYTES;
use crate::{ModuleCallback, ModuleRunner, TableFilter, single_flight};

#[cfg(test)]
mod tests;

/// Maximum number of circuit breakers, equal to the sandbox's limit on loaded modules. A module
/// counts separately for each table. The least recently used breaker is evicted.
pub const MAX_TRACKED_MODULES: usize = 1_024;
/// The size of the sliding window: the number of most recent items over which a module's failure
/// rate is computed.
pub const WINDOW_ITEMS: usize = 64;
/// How long an item's outcome stays in the sliding window.
pub const WINDOW_MS: u64 = 300_000;
/// Minimum number of distinct items on which a module must be failing before it is quarantined.
/// Those items must also make up at least half of the recently processed items.
pub const QUARANTINE_THRESHOLD_ITEMS: usize = 8;
/// Maximum number of failing items tracked per module. The oldest is evicted.
pub const MAX_FAILING_ITEMS: usize = 256;
/// After this many module failures on one item, a request that repeats a failed input is rejected
/// without running the module until the item's backoff ends.
pub const SAME_INPUT_FAILURE_LIMIT: u32 = 2;
/// After this many consecutive module failures on one item, requests with new sibling sets are also
/// rejected without running the module until the item's backoff ends.
pub const ITEM_FAILURE_LIMIT: u32 = 6;
/// Maximum number of failed input hashes stored per item.
const MAX_FAILED_INPUTS: usize = 4;
/// Initial backoff for a failing item. It doubles with each failure, up to [`MAX_ITEM_BACKOFF_MS`].
pub const ITEM_BACKOFF_MS: u64 = 1_000;
pub const MAX_ITEM_BACKOFF_MS: u64 = 30_000;
/// Delay before the first probe (trial request) to a quarantined module. The delay doubles with
/// each failed probe, up to [`MAX_PROBE_BACKOFF_MS`].
pub const PROBE_BACKOFF_MS: u64 = 1_000;
pub const MAX_PROBE_BACKOFF_MS: u64 = 60_000;
/// Extra delay before a request for an item that has already failed may serve as the trial request
/// to a quarantined module. This favours other items for the trial.
const FAILING_ITEM_PROBE_DELAY_MS: u64 = 2_000;
/// Timeout of a probe (a trial request to a quarantined module), after which another probe is
/// admitted.
const PROBE_TIMEOUT_MS: u64 = 30_000;
/// The number of consecutive successful probes (trial requests) that ends a module's quarantine.
pub const REQUIRED_PROBE_SUCCESSES: u32 = 3;

/// The kind of module call. Each kind has its own circuit breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum CallKind {
    Merge,
    /// A write's merge that may exceed the table's size limit, although a read would succeed.
    SizeLimitedMerge,
    ApplyOperation,
    CheckValue,
    ValidateWrite,
}

/// The properties of a module request on which quarantine decisions are based.
#[derive(Clone, Debug)]
pub struct RequestSummary {
    digest: Digest,
    call_kind: CallKind,
    table: Arc<str>,
    key: ItemKey,
    item_hash: u64,
    /// A hash of the siblings, the operation and the write to validate.
    input_hash: u64,
    sibling_count: usize,
    /// Whether a failure says something about the module, and not only about this item.
    counts_towards_quarantine: bool,
}

impl RequestSummary {
    /// Summarizes a request. This is cheap, because sibling values are not hashed.
    pub fn from_request(request: &ModuleRequest) -> Self {
        let mut input_hash = DefaultHasher::new();
        for sibling in &request.siblings {
            // Hash the dot (write id) and size instead of the value: the dot uniquely identifies a
            // sibling.
            let size = sibling.version.value.as_ref().map(|value| value.len());
            (sibling.dot, size).hash(&mut input_hash);
        }
        let operation = request.operation.as_ref();
        operation.map(|op| (&op.body, &op.edit_base)).hash(&mut input_hash);
        (&request.task, &request.options).hash(&mut input_hash);
        RequestSummary {
            digest: request.digest,
            call_kind: match request.task {
                ModuleTask::CheckValue => CallKind::CheckValue,
                ModuleTask::Validate(_) => CallKind::ValidateWrite,
                _ if operation.is_some() => CallKind::ApplyOperation,
                _ if request.stored_bytes() as u64 > request.max_output_bytes => {
                    CallKind::SizeLimitedMerge
                }
                ModuleTask::Merge
                | ModuleTask::Conflicts
                | ModuleTask::Migrate
                | ModuleTask::Sync(_) => CallKind::Merge,
            },
            table: request.table.clone(),
            key: request.key.clone(),
            item_hash: single_flight::hash_item(request),
            input_hash: input_hash.finish(),
            sibling_count: request.siblings.len(),
            counts_towards_quarantine: request.input_bytes() <= SMALL_INPUT_BYTES
                && !is_built_in_digest(request.digest),
        }
    }

    fn breaker_key(&self) -> BreakerKey {
        (self.digest, self.call_kind, self.table.clone())
    }
}

/// An item whose siblings make the module fail.
#[derive(Debug)]
struct FailingItem {
    failure_count: u32,
    failed_input_hashes: VecDeque<u64>,
    /// The smallest sibling count among this item's failed module calls. A request with fewer
    /// siblings may still run during the backoff.
    min_sibling_count: usize,
    backoff_until_ms: u64,
    updated_at_ms: u64,
    error: String,
    /// True if the module rejected the item's values, false if it trapped or exceeded a limit.
    is_rejected: bool,
}

#[derive(Debug)]
struct Quarantine {
    since_us: u64,
    failed_probes: u32,
    successful_probes: u32,
    next_probe_ms: u64,
    /// The start time of the running probe (trial request to the quarantined module), if any.
    probe_started_ms: Option<u64>,
}

impl Quarantine {
    fn new(now: Now) -> Self {
        Quarantine {
            since_us: now.wall_us,
            failed_probes: 0,
            successful_probes: 0,
            next_probe_ms: now.monotonic_ms + PROBE_BACKOFF_MS,
            probe_started_ms: None,
        }
    }
}

#[derive(Debug, Default)]
struct CircuitBreaker {
    /// The sliding window of `(item hash, succeeded, time in ms)`, oldest first.
    recent_outcomes: VecDeque<(u64, bool, u64)>,
    failing_items: BTreeMap<u64, FailingItem>,
    quarantine: Option<Quarantine>,
    last_failure: Option<LastFailure>,
    short_circuit_count: u64,
    updated_at_ms: u64,
}

/// A module's last failure, and the item that it failed on.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastFailure {
    pub error: String,
    pub at_us: u64,
    pub table: Arc<str>,
    pub key: ItemKey,
}

/// A module's failure and quarantine status on this node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ModuleHealth {
    /// When the module was quarantined, in microseconds since the Unix epoch; `None` if it is not
    /// quarantined.
    pub quarantined_since_us: Option<u64>,
    pub last_failure: Option<LastFailure>,
    /// The number of items in backoff because their siblings make the module fail.
    pub failing_item_count: u64,
    /// The number of requests that failed fast without running the module.
    pub short_circuit_count: u64,
    /// The last failure of each item that this module version rejects but another version accepts.
    pub regressed_items: Vec<LastFailure>,
}

/// A circuit breaker's decision on whether to run a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    Run {
        is_probe: bool,
    },
    /// Fail fast with this response, without running the module.
    ShortCircuit(ModuleResponse),
}

/// The outcome of a request that the circuit breaker admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallOutcome<'a> {
    Succeeded,
    /// The module rejected the item's values.
    Rejected(&'a str),
    Failed(&'a str),
    /// The module did not run, for example because the queue was full.
    NotRun,
}

impl<'a> CallOutcome<'a> {
    /// Classifies a module's response.
    pub fn from_response(reply: &'a ModuleResponse) -> Self {
        match reply {
            ModuleResponse::Done { .. }
            | ModuleResponse::Unresolved
            | ModuleResponse::BadOperation { .. } => CallOutcome::Succeeded,
            ModuleResponse::Rejected(reason) => CallOutcome::Rejected(reason),
            ModuleResponse::Failed(reason, _) => CallOutcome::Failed(reason),
            ModuleResponse::Missing
            | ModuleResponse::Overloaded
            | ModuleResponse::Quarantined(_) => CallOutcome::NotRun,
        }
    }
}

/// Identifies a circuit breaker by module, call kind and table, so that bad values in one table
/// cannot block merges in another.
type BreakerKey = (Digest, CallKind, Arc<str>);

/// The circuit breakers of all modules on this node.
#[derive(Debug, Default)]
pub struct QuarantineTracker {
    breakers: BTreeMap<BreakerKey, CircuitBreaker>,
}

/// Computes an exponential backoff, capped at `max_ms`.
fn backoff_ms(initial_ms: u64, doublings: u32, max_ms: u64) -> u64 {
    initial_ms.saturating_mul(1 << doublings.min(32)).min(max_ms)
}

impl CircuitBreaker {
    fn record_outcome(&mut self, item_hash: u64, succeeded: bool, now_ms: u64) {
        self.recent_outcomes.retain(|(hash, _, at_ms)| {
            *hash != item_hash && now_ms.saturating_sub(*at_ms) < WINDOW_MS
        });
        self.recent_outcomes.push_back((item_hash, succeeded, now_ms));
        if self.recent_outcomes.len() > WINDOW_ITEMS {
            self.recent_outcomes.pop_front();
        }
    }

    fn exceeds_failure_threshold(&self) -> bool {
        let failure_count =
            self.recent_outcomes.iter().filter(|(_, succeeded, _)| !succeeded).count();
        failure_count >= QUARANTINE_THRESHOLD_ITEMS
            && 2 * failure_count >= self.recent_outcomes.len()
    }

    fn last_error(&self) -> &str {
        let last_failure = self.last_failure.as_ref();
        last_failure.map_or("unknown error", |last_failure| &last_failure.error)
    }
}

impl QuarantineTracker {
    /// Decides whether to run a request or to fail it fast.
    pub fn admit(&mut self, summary: &RequestSummary, now: Now) -> Admission {
        let now_ms = now.monotonic_ms;
        let Some(breaker) = self.breakers.get_mut(&summary.breaker_key()) else {
            return Admission::Run { is_probe: false };
        };
        let failing_item = breaker.failing_items.get(&summary.item_hash);
        if let Some(failing_item) =
            failing_item.filter(|failing_item| now_ms < failing_item.backoff_until_ms)
        {
            let same_input_blocked = failing_item.failure_count >= SAME_INPUT_FAILURE_LIMIT
                && failing_item.failed_input_hashes.contains(&summary.input_hash);
            // A write on which a validator fails is not stored, so the item's next write may pass.
            let item_blocked = summary.call_kind != CallKind::ValidateWrite
                && failing_item.failure_count >= ITEM_FAILURE_LIMIT
                && summary.sibling_count >= failing_item.min_sibling_count;
            if same_input_blocked || item_blocked {
                breaker.short_circuit_count += 1;
                let text = format!("{}; it is retried later", failing_item.error);
                return Admission::ShortCircuit(if failing_item.is_rejected {
                    ModuleResponse::Rejected(text)
                } else {
                    ModuleResponse::Failed(text, None)
                });
            }
        }
        let is_failing = failing_item.is_some();
        let reason = breaker.last_error().to_owned();
        let Some(quarantine) = &mut breaker.quarantine else {
            return Admission::Run { is_probe: false };
        };
        let extra_delay_ms = if is_failing { FAILING_ITEM_PROBE_DELAY_MS } else { 0 };
        let is_probe_due = now_ms >= quarantine.next_probe_ms + extra_delay_ms;
        let no_probe_in_flight = quarantine
            .probe_started_ms
            .is_none_or(|started_ms| now_ms >= started_ms + PROBE_TIMEOUT_MS);
        if is_probe_due && no_probe_in_flight {
            quarantine.probe_started_ms = Some(now_ms);
            return Admission::Run { is_probe: true };
        }
        breaker.short_circuit_count += 1;
        Admission::ShortCircuit(ModuleResponse::Quarantined(format!(
            "the module failed on many items, most recently with: {reason}"
        )))
    }

    /// Records the outcome of an admitted request, and starts or lifts the quarantine if needed.
    pub fn report_outcome(
        &mut self,
        summary: &RequestSummary,
        is_probe: bool,
        outcome: CallOutcome<'_>,
        now: Now,
    ) {
        let now_ms = now.monotonic_ms;
        let breaker_key = summary.breaker_key();
        let outcome = match outcome {
            // Count a rejected write as a success: its value is never stored, so it must not delay
            // the item's next write.
            CallOutcome::Rejected(_)
                if matches!(summary.call_kind, CallKind::CheckValue | CallKind::ValidateWrite) =>
            {
                CallOutcome::Succeeded
            }
            other => other,
        };
        if outcome == CallOutcome::NotRun {
            let breaker = self.breakers.get_mut(&breaker_key);
            if let Some(quarantine) = breaker.and_then(|breaker| breaker.quarantine.as_mut())
                && is_probe
            {
                quarantine.probe_started_ms = None;
            }
            return;
        }
        let breaker = self.breakers.entry(breaker_key).or_default();
        breaker.updated_at_ms = now_ms;
        match outcome {
            CallOutcome::Succeeded => {
                breaker.failing_items.remove(&summary.item_hash);
                breaker.record_outcome(summary.item_hash, true, now_ms);
            }
            CallOutcome::Rejected(reason) => {
                breaker.record_failure(summary, reason, true, now);
                breaker.record_outcome(summary.item_hash, true, now_ms);
            }
            CallOutcome::Failed(error) => {
                breaker.record_failure(summary, error, false, now);
                if summary.counts_towards_quarantine {
                    breaker.record_outcome(summary.item_hash, false, now_ms);
                }
            }
            CallOutcome::NotRun => unreachable!("handled above"),
        }
        let succeeded = !matches!(outcome, CallOutcome::Failed(_));
        let exceeds_failure_threshold = !succeeded && breaker.exceeds_failure_threshold();
        match &mut breaker.quarantine {
            Some(quarantine) if is_probe && succeeded => {
                quarantine.probe_started_ms = None;
                quarantine.successful_probes += 1;
                // After a successful probe, admit the next one immediately.
                quarantine.next_probe_ms = now_ms;
                if quarantine.successful_probes >= REQUIRED_PROBE_SUCCESSES {
                    breaker.quarantine = None;
                    breaker.recent_outcomes.clear();
                    tracing::info!(digest = %summary.digest, "module quarantine lifted");
                }
            }
            Some(quarantine) if is_probe => {
                quarantine.probe_started_ms = None;
                quarantine.successful_probes = 0;
                quarantine.failed_probes += 1;
                let doublings = quarantine.failed_probes;
                quarantine.next_probe_ms =
                    now_ms + backoff_ms(PROBE_BACKOFF_MS, doublings, MAX_PROBE_BACKOFF_MS);
            }
            Some(_) => {}
            None if exceeds_failure_threshold => {
                tracing::warn!(
                    digest = %summary.digest, table = %summary.table, error = breaker.last_error(),
                    "module failed on many items and is quarantined for this table"
                );
                breaker.quarantine = Some(Quarantine::new(now));
            }
            None => {}
        }
        self.evict_idle_breakers();
    }

    fn evict_idle_breakers(&mut self) {
        while self.breakers.len() > MAX_TRACKED_MODULES {
            let least_recent_breaker =
                self.breakers.iter().min_by_key(|(_, breaker)| breaker.updated_at_ms);
            let Some(breaker_key) =
                least_recent_breaker.map(|(breaker_key, _)| breaker_key.clone())
            else {
                return;
            };
            self.breakers.remove(&breaker_key);
        }
    }

    /// Returns the status of every module that has failed, including those that have recovered.
    pub fn module_health(&self, is_selected: TableFilter<'_>) -> BTreeMap<Digest, ModuleHealth> {
        let mut module_health = BTreeMap::<Digest, ModuleHealth>::new();
        for ((digest, _, table), breaker) in &self.breakers {
            if breaker.last_failure.is_none() || !is_selected(*digest, table) {
                continue;
            }
            let health = module_health.entry(*digest).or_default();
            let since_us = breaker.quarantine.as_ref().map(|entry| entry.since_us);
            health.quarantined_since_us = match (health.quarantined_since_us, since_us) {
                (Some(entry), Some(other)) => Some(entry.min(other)),
                (entry, other) => entry.or(other),
            };
            let failure_time =
                |failure: &Option<LastFailure>| failure.as_ref().map(|entry| entry.at_us);
            if failure_time(&breaker.last_failure) > failure_time(&health.last_failure) {
                health.last_failure.clone_from(&breaker.last_failure);
            }
            health.failing_item_count += breaker.failing_items.len() as u64;
            health.short_circuit_count += breaker.short_circuit_count;
        }
        module_health
    }
}

impl CircuitBreaker {
    fn record_failure(
        &mut self,
        summary: &RequestSummary,
        error: &str,
        is_rejected: bool,
        now: Now,
    ) {
        let now_ms = now.monotonic_ms;
        self.last_failure = Some(LastFailure {
            error: error.to_owned(),
            at_us: now.wall_us,
            table: summary.table.clone(),
            key: summary.key.clone(),
        });
        let failing_item =
            self.failing_items.entry(summary.item_hash).or_insert_with(|| FailingItem {
                failure_count: 0,
                failed_input_hashes: VecDeque::new(),
                min_sibling_count: summary.sibling_count,
                backoff_until_ms: 0,
                updated_at_ms: now_ms,
                error: String::new(),
                is_rejected,
            });
        failing_item.is_rejected = is_rejected;
        failing_item.failure_count += 1;
        failing_item.min_sibling_count = failing_item.min_sibling_count.min(summary.sibling_count);
        failing_item.updated_at_ms = now_ms;
        error.clone_into(&mut failing_item.error);
        failing_item.backoff_until_ms = now_ms
            + backoff_ms(ITEM_BACKOFF_MS, failing_item.failure_count - 1, MAX_ITEM_BACKOFF_MS);
        if !failing_item.failed_input_hashes.contains(&summary.input_hash) {
            failing_item.failed_input_hashes.push_back(summary.input_hash);
            if failing_item.failed_input_hashes.len() > MAX_FAILED_INPUTS {
                failing_item.failed_input_hashes.pop_front();
            }
        }
        while self.failing_items.len() > MAX_FAILING_ITEMS {
            let oldest_item =
                self.failing_items.iter().min_by_key(|(_, entry)| entry.updated_at_ms);
            let Some(item_hash) = oldest_item.map(|(item_hash, _)| *item_hash) else {
                return;
            };
            self.failing_items.remove(&item_hash);
        }
    }
}

/// Wraps a module runner with per-item backoff and per-module quarantine.
pub struct QuarantineRunner {
    inner: Arc<dyn ModuleRunner>,
    clock: Arc<dyn Clock>,
    tracker: Arc<Mutex<QuarantineTracker>>,
}

fn lock(tracker: &Mutex<QuarantineTracker>) -> MutexGuard<'_, QuarantineTracker> {
    tracker.lock().unwrap_or_else(PoisonError::into_inner)
}

impl QuarantineRunner {
    /// Creates a runner that forwards admitted requests to `inner`.
    pub fn new(inner: Arc<dyn ModuleRunner>, clock: Arc<dyn Clock>) -> Self {
        QuarantineRunner { inner, clock, tracker: Arc::default() }
    }
}

impl ModuleRunner for QuarantineRunner {
    fn submit(&self, request: ModuleRequest, callback: ModuleCallback) {
        if request.is_fallback_module
            || matches!(request.task, ModuleTask::Migrate | ModuleTask::Sync(_))
        {
            // Bypass the circuit breaker for a fallback module version: failing on a state written
            // by another module version does not make the fallback unhealthy. A migration is
            // throttled and visits each item once, so a quarantine would make it skip valid items.
            // A failed `sync` call concerns one client, which must not lock out the others.
            return self.inner.submit(request, callback);
        }
        let summary = RequestSummary::from_request(&request);
        let admission = lock(&self.tracker).admit(&summary, self.clock.now());
        let is_probe = match admission {
            Admission::Run { is_probe } => is_probe,
            Admission::ShortCircuit(reply) => return callback(reply, 0),
        };
        let (tracker, clock) = (self.tracker.clone(), self.clock.clone());
        let on_complete = move |reply: ModuleResponse, fuel| {
            lock(&tracker).report_outcome(
                &summary,
                is_probe,
                CallOutcome::from_response(&reply),
                clock.now(),
            );
            callback(reply, fuel);
        };
        self.inner.submit(request, Box::new(on_complete));
    }

    fn module_health(&self, is_selected: TableFilter<'_>) -> BTreeMap<Digest, ModuleHealth> {
        lock(&self.tracker).module_health(is_selected)
    }
}
