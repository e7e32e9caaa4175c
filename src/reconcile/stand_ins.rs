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

use super::quarantine::{LastFailure, Trouble};
use super::{Done, Guests, sharing};
use crate::clock::Clock;
use crate::protocol::catalog::Digest;
use crate::protocol::effect::{GuestReply, GuestRequest};
use crate::protocol::time::Now;

/// How long an item is reported as regressed after its last request. This is longer than an alert
/// takes to fire.
pub const KEEP_MS: u64 = 3_600_000;
/// Maximum number of rejected items tracked per module. The least recently requested is evicted.
pub const MAX_ITEMS: usize = 1_024;
/// Minimum interval between fallback attempts for an item when their result would not change the
/// response.
const ASK_AGAIN_MS: u64 = 60_000;

/// An item that the current module version rejects or fails on.
#[derive(Clone, Debug)]
struct Refused {
    failure: LastFailure,
    /// Whether another version of the module accepts the item.
    is_regressed: bool,
    asked_ms: u64,
    last_ms: u64,
}

/// Tracks the rejected items of each module.
#[derive(Default, Debug)]
struct Memory {
    modules: BTreeMap<Digest, BTreeMap<u64, Refused>>,
}

impl Memory {
    /// Returns whether another module version accepts the item, or `None` if that has not been
    /// checked recently.
    fn known(&mut self, request: &GuestRequest, now: Now) -> Option<bool> {
        let items = self.modules.get_mut(&request.digest)?;
        let item = items.get_mut(&sharing::item_of(request))?;
        item.last_ms = now.monotonic_ms;
        (now.monotonic_ms < item.asked_ms + ASK_AGAIN_MS).then_some(item.is_regressed)
    }

    fn note(&mut self, request: &GuestRequest, error: &str, is_regressed: bool, now: Now) {
        let items = self.modules.entry(request.digest).or_default();
        let failure = LastFailure {
            error: error.to_owned(),
            at_us: now.wall_us,
            table: request.table.clone(),
            key: request.key.clone(),
        };
        let item = Refused {
            failure,
            is_regressed,
            asked_ms: now.monotonic_ms,
            last_ms: now.monotonic_ms,
        };
        items.insert(sharing::item_of(request), item);
        if items.len() > MAX_ITEMS {
            let quiet = items.iter().min_by_key(|(_, item)| item.last_ms);
            if let Some(item) = quiet.map(|(item, _)| *item) {
                items.remove(&item);
            }
        }
    }

    fn forget(&mut self, request: &GuestRequest) {
        if let Some(items) = self.modules.get_mut(&request.digest) {
            items.remove(&sharing::item_of(request));
            if items.is_empty() {
                self.modules.remove(&request.digest);
            }
        }
    }

    /// Returns, per module, the last failure of each recently requested item that only another
    /// version accepts.
    fn regressed(&self, now: Now) -> BTreeMap<Digest, Vec<LastFailure>> {
        let lately = |item: &&Refused| {
            item.is_regressed && now.monotonic_ms < item.last_ms.saturating_add(KEEP_MS)
        };
        let modules = self.modules.iter();
        let modules = modules.map(|(digest, items)| {
            let items = items.values().filter(lately);
            (*digest, items.map(|item| item.failure.clone()).collect())
        });
        modules.filter(|(_, items): &(_, Vec<_>)| !items.is_empty()).collect()
    }
}

/// Wraps a module runner to try other module versions when the current one rejects an item.
#[derive(Clone)]
pub struct StandIns {
    guests: Arc<dyn Guests>,
    clock: Arc<dyn Clock>,
    memory: Arc<Mutex<Memory>>,
    /// Set once a rejection has been recorded. Until then, successful merges skip the tracker's
    /// lock.
    remembers: Arc<AtomicBool>,
}

fn lock(memory: &Mutex<Memory>) -> MutexGuard<'_, Memory> {
    memory.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the reason if the module rejected its input, failed or left the conflict unresolved, and
/// `None` otherwise.
fn complaint(reply: &GuestReply) -> Option<&str> {
    match reply {
        GuestReply::Refused(reason)
        | GuestReply::Failed(reason)
        | GuestReply::Quarantined(reason) => Some(reason),
        GuestReply::Unresolved => Some("it declines to decide"),
        GuestReply::Done { .. }
        | GuestReply::BadOperation { .. }
        | GuestReply::Missing
        | GuestReply::Overloaded => None,
    }
}

/// A request that the current module version rejected, held while other versions are tried.
struct Open {
    request: GuestRequest,
    reply: GuestReply,
    fuel: u64,
    done: Done,
}

impl StandIns {
    /// Creates a runner that executes all module versions on `inner`.
    pub fn new(guests: Arc<dyn Guests>, clock: Arc<dyn Clock>) -> Self {
        StandIns { guests, clock, memory: Arc::default(), remembers: Arc::default() }
    }

    fn answered(&self, request: GuestRequest, reply: GuestReply, fuel: u64, done: Done) {
        if complaint(&reply).is_none() {
            let is_taken = matches!(reply, GuestReply::Done { .. });
            if is_taken && self.remembers.load(Ordering::Relaxed) {
                lock(&self.memory).forget(&request);
            }
            return done(reply, fuel);
        }
        let keeps_states = request.render || request.operation.is_some();
        let known = lock(&self.memory).known(&request, self.clock.now());
        // Skip the fallback if it cannot change the response: it never serves plain values, and
        // serves a data type's state only if it accepts that state.
        if known.is_some_and(|is_regressed| !keeps_states || !is_regressed) {
            return done(reply, fuel);
        }
        let open = Open { request, reply, fuel, done };
        self.ask_next(open, 0);
    }

    /// Tries the fallback version at `index`, and continues with the next one if it also rejects
    /// the item.
    fn ask_next(&self, open: Open, place: usize) {
        let Some(other) = open.request.others.get(place).copied() else {
            self.note(&open, false);
            return (open.done)(open.reply, open.fuel);
        };
        let asked = GuestRequest {
            digest: other,
            others: Arc::default(),
            is_stand_in: true,
            ..open.request.clone()
        };
        let this = self.clone();
        let answered = move |reply: GuestReply, fuel| {
            let mut open = open;
            open.fuel += fuel;
            if !matches!(reply, GuestReply::Done { .. } | GuestReply::BadOperation { .. }) {
                return this.ask_next(open, place + 1);
            }
            this.note(&open, true);
            let keeps_states = open.request.render || open.request.operation.is_some();
            let told = if keeps_states { reply } else { open.reply };
            (open.done)(told, open.fuel);
        };
        self.guests.submit(asked, Box::new(answered));
    }

    fn note(&self, open: &Open, is_regressed: bool) {
        let error = complaint(&open.reply).unwrap_or_default();
        let now = self.clock.now();
        lock(&self.memory).note(&open.request, error, is_regressed, now);
        self.remembers.store(true, Ordering::Relaxed);
    }
}

impl Guests for StandIns {
    fn submit(&self, request: GuestRequest, done: Done) {
        // New writes are validated by the current version only.
        if request.check || request.others.is_empty() {
            return self.guests.submit(request, done);
        }
        let (this, asked) = (self.clone(), request.clone());
        let answered = move |reply, fuel| this.answered(asked, reply, fuel, done);
        self.guests.submit(request, Box::new(answered));
    }

    fn troubles(&self) -> BTreeMap<Digest, Trouble> {
        let mut troubles = self.guests.troubles();
        let regressed = lock(&self.memory).regressed(self.clock.now());
        for (digest, items) in regressed {
            troubles.entry(digest).or_default().regressed = items;
        }
        troubles
    }
}
