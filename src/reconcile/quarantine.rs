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
//! - A single failing item never quarantines a module, however often it is read.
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

use super::{Done, Guests, sharing};
use crate::clock::Clock;
use crate::protocol::catalog::Digest;
use crate::protocol::effect::{GuestReply, GuestRequest};
use crate::protocol::id::ItemKey;
use crate::protocol::time::Now;

#[cfg(test)]
mod tests;

/// Maximum number of circuit breakers, equal to the sandbox's limit on loaded modules. A module
/// counts separately for each table. The least recently used breaker is evicted.
pub const MAX_MODULES: usize = 1_024;
/// The size of the sliding window: the number of most recent items over which a module's failure
/// rate is computed.
pub const JUDGED_ITEMS: usize = 64;
/// How long an item's outcome stays in the sliding window.
pub const JUDGED_MS: u64 = 300_000;
/// Minimum number of items whose latest request failed before a module is quarantined. They must
/// also make up at least half of the sliding window.
pub const QUARANTINE_ITEMS: usize = 8;
/// Maximum number of failing items tracked per module. The oldest is evicted.
pub const MAX_FAILING_ITEMS: usize = 256;
/// The number of failures after which an item's previously failed inputs are subject to backoff.
pub const TRIES: u32 = 2;
/// The number of consecutive failures after which an item backs off even for new sibling sets.
pub const STRIKES: u32 = 6;
/// Maximum number of failed input hashes stored per item.
const MAX_SETS: usize = 4;
/// Initial backoff for a failing item. It doubles with each failure, up to [`MAX_ITEM_BACKOFF_MS`].
pub const ITEM_WAIT_MS: u64 = 1_000;
pub const MAX_ITEM_WAIT_MS: u64 = 30_000;
/// Delay before the first probe of a quarantined module. It doubles with each failed probe, up to
/// [`MAX_PROBE_BACKOFF_MS`].
pub const PROBE_WAIT_MS: u64 = 1_000;
pub const MAX_PROBE_WAIT_MS: u64 = 60_000;
/// Extra delay before an item that is known to fail may serve as the probe, so that other items get
/// priority.
const PROBE_PATIENCE_MS: u64 = 2_000;
/// How long a probe may be in flight before another is admitted.
const PROBE_LOST_MS: u64 = 30_000;
/// The number of consecutive successful probes that lifts a quarantine.
pub const PROBES: u32 = 3;

/// The kind of module call. Each kind has its own circuit breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Lane {
    Fold,
    Operate,
    Check,
}

/// The properties of a module request on which quarantine decisions are based.
#[derive(Clone, Debug)]
pub struct Case {
    digest: Digest,
    lane: Lane,
    table: Arc<str>,
    key: ItemKey,
    item: u64,
    /// A hash of the siblings and the operation.
    set: u64,
    siblings: usize,
}

impl Case {
    /// Summarizes a request. This is cheap, because sibling values are not hashed.
    pub fn of(request: &GuestRequest) -> Self {
        let mut set = DefaultHasher::new();
        for sibling in &request.siblings {
            // A dot uniquely identifies a version of an item, so the value need not be hashed.
            let size = sibling.version.value.as_ref().map(|value| value.len());
            (sibling.dot, size).hash(&mut set);
        }
        let operation = request.operation.as_ref();
        operation.map(|it| (&it.body, &it.basis)).hash(&mut set);
        Case {
            digest: request.digest,
            lane: match operation {
                _ if request.check => Lane::Check,
                None => Lane::Fold,
                Some(_) => Lane::Operate,
            },
            table: request.table.clone(),
            key: request.key.clone(),
            item: sharing::item_of(request),
            set: set.finish(),
            siblings: request.siblings.len(),
        }
    }

    fn place(&self) -> Place {
        (self.digest, self.lane, self.table.clone())
    }
}

/// An item whose siblings make the module fail.
#[derive(Debug)]
struct Failing {
    failures: u32,
    sets: VecDeque<u64>,
    /// The smallest number of siblings with which the item has failed.
    fewest: usize,
    wait_until_ms: u64,
    last_ms: u64,
    error: String,
    /// True if the module rejected the item's values, false if it trapped or exceeded a limit.
    is_refused: bool,
}

#[derive(Debug)]
struct Quarantine {
    since_us: u64,
    failed_probes: u32,
    good_probes: u32,
    next_probe_ms: u64,
    /// The start time of the probe in flight, if any.
    probing_ms: Option<u64>,
}

impl Quarantine {
    fn begin(now: Now) -> Self {
        Quarantine {
            since_us: now.wall_us,
            failed_probes: 0,
            good_probes: 0,
            next_probe_ms: now.monotonic_ms + PROBE_WAIT_MS,
            probing_ms: None,
        }
    }
}

#[derive(Debug, Default)]
struct Record {
    /// The sliding window of `(item hash, succeeded, time in ms)`, oldest first.
    judged: VecDeque<(u64, bool, u64)>,
    failing: BTreeMap<u64, Failing>,
    quarantine: Option<Quarantine>,
    last_failure: Option<LastFailure>,
    spared: u64,
    last_ms: u64,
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
pub struct Trouble {
    /// When the module was quarantined, in microseconds since the Unix epoch; `None` if it is not
    /// quarantined.
    pub quarantined_since_us: Option<u64>,
    pub last_failure: Option<LastFailure>,
    /// The number of items in backoff because their siblings make the module fail.
    pub failing_items: u64,
    /// The number of requests that failed fast without running the module.
    pub spared: u64,
    /// The last failure of each item that this module version rejects but another version accepts.
    pub regressed: Vec<LastFailure>,
}

/// A circuit breaker's decision on whether to run a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    Run {
        probe: bool,
    },
    /// Fail fast with this response, without running the module.
    Spare(GuestReply),
}

/// The outcome of a request that the circuit breaker admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fared<'a> {
    Well,
    /// The module rejected the item's values.
    Refused(&'a str),
    Badly(&'a str),
    /// The module did not run, for example because the queue was full.
    Not,
}

impl<'a> Fared<'a> {
    /// Classifies a module's response.
    pub fn of(reply: &'a GuestReply) -> Self {
        match reply {
            GuestReply::Done { .. } | GuestReply::Unresolved | GuestReply::BadOperation { .. } => {
                Fared::Well
            }
            GuestReply::Refused(reason) => Fared::Refused(reason),
            GuestReply::Failed(reason) => Fared::Badly(reason),
            GuestReply::Missing | GuestReply::Overloaded | GuestReply::Quarantined(_) => Fared::Not,
        }
    }
}

/// Identifies a circuit breaker by module, call kind and table, so that bad values in one table
/// cannot block merges in another.
type Place = (Digest, Lane, Arc<str>);

/// The circuit breakers of all modules on this node.
#[derive(Debug, Default)]
pub struct Ward {
    records: BTreeMap<Place, Record>,
}

/// Computes an exponential backoff, capped at `max_ms`.
fn wait_ms(first_ms: u64, times: u32, most_ms: u64) -> u64 {
    first_ms.saturating_mul(1 << times.min(32)).min(most_ms)
}

impl Record {
    fn judge(&mut self, item: u64, well: bool, now_ms: u64) {
        self.judged.retain(|(known, _, at_ms)| {
            *known != item && now_ms.saturating_sub(*at_ms) < JUDGED_MS
        });
        self.judged.push_back((item, well, now_ms));
        if self.judged.len() > JUDGED_ITEMS {
            self.judged.pop_front();
        }
    }

    fn fails_widely(&self) -> bool {
        let failing = self.judged.iter().filter(|(_, well, _)| !well).count();
        failing >= QUARANTINE_ITEMS && 2 * failing >= self.judged.len()
    }

    fn last_error(&self) -> &str {
        let last = self.last_failure.as_ref();
        last.map_or("it fails", |last| &last.error)
    }
}

impl Ward {
    /// Decides whether to run a request or to fail it fast.
    pub fn admit(&mut self, case: &Case, now: Now) -> Admission {
        let now_ms = now.monotonic_ms;
        let Some(record) = self.records.get_mut(&case.place()) else {
            return Admission::Run { probe: false };
        };
        let failing = record.failing.get(&case.item);
        if let Some(failing) = failing.filter(|failing| now_ms < failing.wait_until_ms) {
            let same = failing.failures >= TRIES && failing.sets.contains(&case.set);
            let any = failing.failures >= STRIKES && case.siblings >= failing.fewest;
            if same || any {
                record.spared += 1;
                let text = format!("{}; it is tried again after a while", failing.error);
                return Admission::Spare(match failing.is_refused {
                    true => GuestReply::Refused(text),
                    false => GuestReply::Failed(text),
                });
            }
        }
        let is_failing = failing.is_some();
        let reason = record.last_error().to_owned();
        let Some(quarantine) = &mut record.quarantine else {
            return Admission::Run { probe: false };
        };
        let patience_ms = if is_failing { PROBE_PATIENCE_MS } else { 0 };
        let due = now_ms >= quarantine.next_probe_ms + patience_ms;
        let alone = quarantine.probing_ms.is_none_or(|begun_ms| now_ms >= begun_ms + PROBE_LOST_MS);
        if due && alone {
            quarantine.probing_ms = Some(now_ms);
            return Admission::Run { probe: true };
        }
        record.spared += 1;
        Admission::Spare(GuestReply::Quarantined(format!(
            "it fails on many items, last with: {reason}"
        )))
    }

    /// Records the outcome of an admitted request, and starts or lifts the quarantine if needed.
    pub fn report(&mut self, case: &Case, probe: bool, fared: Fared<'_>, now: Now) {
        let now_ms = now.monotonic_ms;
        let place = case.place();
        let fared = match fared {
            // A rejected write is never stored, so it must not cause a backoff for the next write.
            Fared::Refused(_) if case.lane == Lane::Check => Fared::Well,
            other => other,
        };
        if fared == Fared::Not {
            let record = self.records.get_mut(&place);
            if let Some(quarantine) = record.and_then(|record| record.quarantine.as_mut())
                && probe
            {
                quarantine.probing_ms = None;
            }
            return;
        }
        let record = self.records.entry(place).or_default();
        record.last_ms = now_ms;
        match fared {
            Fared::Well => {
                record.failing.remove(&case.item);
                record.judge(case.item, true, now_ms);
            }
            Fared::Refused(reason) => {
                record.note_failure(case, reason, true, now);
                record.judge(case.item, true, now_ms);
            }
            Fared::Badly(error) => {
                record.note_failure(case, error, false, now);
                record.judge(case.item, false, now_ms);
            }
            Fared::Not => unreachable!("dealt with above"),
        }
        let well = !matches!(fared, Fared::Badly(_));
        let fails_widely = !well && record.fails_widely();
        match &mut record.quarantine {
            Some(quarantine) if probe && well => {
                quarantine.probing_ms = None;
                quarantine.good_probes += 1;
                // After a successful probe, admit the next one immediately.
                quarantine.next_probe_ms = now_ms;
                if quarantine.good_probes >= PROBES {
                    record.quarantine = None;
                    record.judged.clear();
                    tracing::info!(digest = %case.digest, "a module is out of quarantine");
                }
            }
            Some(quarantine) if probe => {
                quarantine.probing_ms = None;
                quarantine.good_probes = 0;
                quarantine.failed_probes += 1;
                let times = quarantine.failed_probes;
                quarantine.next_probe_ms =
                    now_ms + wait_ms(PROBE_WAIT_MS, times, MAX_PROBE_WAIT_MS);
            }
            Some(_) => {}
            None if fails_widely => {
                tracing::warn!(
                    digest = %case.digest, table = %case.table, error = record.last_error(),
                    "a module fails on many items of a table and is quarantined for it"
                );
                record.quarantine = Some(Quarantine::begin(now));
            }
            None => {}
        }
        self.forget_the_quiet();
    }

    fn forget_the_quiet(&mut self) {
        while self.records.len() > MAX_MODULES {
            let quiet = self.records.iter().min_by_key(|(_, record)| record.last_ms);
            let Some(place) = quiet.map(|(place, _)| place.clone()) else {
                return;
            };
            self.records.remove(&place);
        }
    }

    /// Returns the status of every module that has failed, including those that have recovered.
    pub fn troubles(&self) -> BTreeMap<Digest, Trouble> {
        let mut troubles = BTreeMap::<Digest, Trouble>::new();
        for ((digest, ..), record) in &self.records {
            if record.last_failure.is_none() {
                continue;
            }
            let trouble = troubles.entry(*digest).or_default();
            let since_us = record.quarantine.as_ref().map(|one| one.since_us);
            trouble.quarantined_since_us = match (trouble.quarantined_since_us, since_us) {
                (Some(one), Some(other)) => Some(one.min(other)),
                (one, other) => one.or(other),
            };
            let newest = |failure: &Option<LastFailure>| failure.as_ref().map(|one| one.at_us);
            if newest(&record.last_failure) > newest(&trouble.last_failure) {
                trouble.last_failure.clone_from(&record.last_failure);
            }
            trouble.failing_items += record.failing.len() as u64;
            trouble.spared += record.spared;
        }
        troubles
    }
}

impl Record {
    fn note_failure(&mut self, case: &Case, error: &str, is_refused: bool, now: Now) {
        let now_ms = now.monotonic_ms;
        self.last_failure = Some(LastFailure {
            error: error.to_owned(),
            at_us: now.wall_us,
            table: case.table.clone(),
            key: case.key.clone(),
        });
        let failing = self.failing.entry(case.item).or_insert_with(|| Failing {
            failures: 0,
            sets: VecDeque::new(),
            fewest: case.siblings,
            wait_until_ms: 0,
            last_ms: now_ms,
            error: String::new(),
            is_refused,
        });
        failing.is_refused = is_refused;
        failing.failures += 1;
        failing.fewest = failing.fewest.min(case.siblings);
        failing.last_ms = now_ms;
        error.clone_into(&mut failing.error);
        failing.wait_until_ms =
            now_ms + wait_ms(ITEM_WAIT_MS, failing.failures - 1, MAX_ITEM_WAIT_MS);
        if !failing.sets.contains(&case.set) {
            failing.sets.push_back(case.set);
            if failing.sets.len() > MAX_SETS {
                failing.sets.pop_front();
            }
        }
        while self.failing.len() > MAX_FAILING_ITEMS {
            let oldest = self.failing.iter().min_by_key(|(_, one)| one.last_ms);
            let Some(item) = oldest.map(|(item, _)| *item) else {
                return;
            };
            self.failing.remove(&item);
        }
    }
}

/// Wraps a module runner with per-item backoff and per-module quarantine.
pub struct Guarded {
    guests: Arc<dyn Guests>,
    clock: Arc<dyn Clock>,
    ward: Arc<Mutex<Ward>>,
}

fn lock(ward: &Mutex<Ward>) -> MutexGuard<'_, Ward> {
    ward.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Guarded {
    /// Creates a runner that forwards admitted requests to `inner`.
    pub fn new(guests: Arc<dyn Guests>, clock: Arc<dyn Clock>) -> Self {
        Guarded { guests, clock, ward: Arc::default() }
    }
}

impl Guests for Guarded {
    fn submit(&self, request: GuestRequest, done: Done) {
        if request.is_stand_in {
            // Fallback requests bypass the circuit breaker: failing on another version's state does
            // not make this module unhealthy.
            return self.guests.submit(request, done);
        }
        let case = Case::of(&request);
        let admission = lock(&self.ward).admit(&case, self.clock.now());
        let probe = match admission {
            Admission::Run { probe } => probe,
            Admission::Spare(reply) => return done(reply, 0),
        };
        let (ward, clock) = (self.ward.clone(), self.clock.clone());
        let report = move |reply: GuestReply, fuel| {
            lock(&ward).report(&case, probe, Fared::of(&reply), clock.now());
            done(reply, fuel);
        };
        self.guests.submit(request, Box::new(report));
    }

    fn troubles(&self) -> BTreeMap<Digest, Trouble> {
        lock(&self.ward).troubles()
    }
}
