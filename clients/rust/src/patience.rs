//! Tracks endpoint latency and liveness to decide when to hedge a request.
//!
//! Guarantees: a hung node delays a request by only a few times its usual latency. A hedging budget
//! keeps the extra load small when the entire cluster is slow.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// Hedge delay before any latency has been measured. Allows for an intercontinental round trip with
/// TLS.
pub const AT_FIRST: Duration = Duration::from_millis(100);
/// Transfer rate assumed when extending the hedge delay for a large request body, to allow for a
/// slow network or disk.
const BYTES_A_SECOND: f64 = 10e6;
/// Hedge tokens earned per completed request. Limits unsuccessful hedges to a fraction that an
/// overloaded cluster barely notices.
pub const SHARE: f64 = 0.1;
/// Capacity of the hedging token bucket, for the burst when a node starts to hang. Once one hedge
/// succeeds, the node is known to be hung, and other requests fail over without a token.
pub const RESERVE: f64 = 10.0;

/// Classes of requests with similar latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A read of a single item.
    Read,
    /// A write of a single item.
    Write,
    /// A data type operation on a single item. Other nodes forward it to the item's first primary.
    Operate,
    /// A request for many items, or one that is not about items.
    Many,
    /// A change to a table definition, which waits for all nodes.
    Table,
}

impl Kind {
    const COUNT: usize = 5;

    /// Returns the minimum hedge delay. It allows for brief process pauses and for the varying size
    /// of bulk requests.
    fn least(self) -> Duration {
        match self {
            Kind::Many => Duration::from_millis(500),
            Kind::Table => Duration::from_secs(10),
            _ => Duration::from_millis(5),
        }
    }
}

/// Smoothed latency and deviation in seconds, computed like TCP's RTT estimate (RFC 6298).
#[derive(Clone, Copy, Default)]
struct Usual {
    mean: f64,
    deviation: f64,
}

impl Usual {
    fn took(&mut self, seconds: f64) {
        if self.mean == 0.0 {
            (self.mean, self.deviation) = (seconds, seconds / 2.0);
            return;
        }
        // Clamp outliers, which are poor predictors of the next latency.
        let most = (2.0 * self.seconds()).max(AT_FIRST.as_secs_f64());
        let off = seconds.min(most) - self.mean;
        self.deviation += (off.abs() - self.deviation) / 4.0;
        self.mean += off / 8.0;
    }

    fn patience(&self) -> Duration {
        if self.mean == 0.0 {
            return AT_FIRST;
        }
        Duration::from_secs_f64(self.seconds())
    }

    fn seconds(&self) -> f64 {
        self.mean + 4.0 * self.deviation
    }
}

/// Liveness and latency estimates of one endpoint.
#[derive(Clone, Copy, Default)]
struct Seen {
    /// Time of the endpoint's latest response.
    heard: Option<Instant>,
    /// When the endpoint stopped responding. It is tried last until it responds again.
    silent_since: Option<Instant>,
    usual: [Usual; Kind::COUNT],
}

struct State {
    endpoints: Vec<Seen>,
    /// Time of the latest response from any endpoint.
    heard: Option<Instant>,
    reserve: f64,
}

/// Liveness, latency estimates and the hedging budget of a client's endpoints, by endpoint index.
pub struct Standing(Mutex<State>);

impl Standing {
    pub fn new(endpoints: usize) -> Self {
        Standing(Mutex::new(State {
            endpoints: vec![Seen::default(); endpoints],
            heard: None,
            reserve: RESERVE,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks an endpoint as alive and records the latency sample, if there is one.
    pub fn answered(&self, place: usize, now: Instant, took: Option<(Kind, Duration)>) {
        let mut state = self.state();
        state.heard = Some(now);
        let seen = &mut state.endpoints[place];
        (seen.heard, seen.silent_since) = (Some(now), None);
        if let Some((kind, took)) = took {
            seen.usual[kind as usize].took(took.as_secs_f64());
        }
    }

    /// Marks an endpoint as suspected after a connection failure or timeout.
    pub fn failed(&self, place: usize, now: Instant) {
        let silent = &mut self.state().endpoints[place].silent_since;
        *silent = silent.or(Some(now));
    }

    /// Marks an endpoint as suspected if it has not responded to anything after `since`. Returns
    /// true if it is known to be hung.
    pub fn is_silent(&self, place: usize, since: Instant, now: Instant) -> bool {
        let mut state = self.state();
        let seen = &mut state.endpoints[place];
        if seen.heard <= Some(since) {
            seen.silent_since = seen.silent_since.or(Some(now));
        }
        drop(state);
        self.hangs(place, since)
    }

    /// Returns true if the endpoint is suspected and has not responded after `since`, while another
    /// endpoint has responded since the suspicion began.
    pub fn hangs(&self, place: usize, since: Instant) -> bool {
        let state = self.state();
        let seen = &state.endpoints[place];
        // If the endpoint has responded to another request meanwhile, it is alive and only this
        // request is slow.
        let is_quiet = seen.heard <= Some(since);
        is_quiet && seen.silent_since.is_some() && state.heard > seen.silent_since
    }

    /// Returns the number of endpoints.
    pub fn count(&self) -> usize {
        self.state().endpoints.len()
    }

    /// Returns the time of an endpoint's latest response, or `None` if it has never responded.
    pub fn heard(&self, place: usize) -> Option<Instant> {
        self.state().endpoints[place].heard
    }

    /// Returns true if the endpoint is suspected to be down and should be tried last.
    pub fn is_avoided(&self, place: usize) -> bool {
        self.state().endpoints[place].silent_since.is_some()
    }

    /// Returns true if any endpoint is suspected to be down.
    pub fn is_any_avoided(&self) -> bool {
        let state = self.state();
        state.endpoints.iter().any(|one| one.silent_since.is_some())
    }

    /// Returns how long to wait for an endpoint's response before hedging the request.
    pub fn patience(&self, place: usize, kind: Kind, body: usize) -> Duration {
        let usual = self.state().endpoints[place].usual[kind as usize].patience();
        usual.max(kind.least()) + Duration::from_secs_f64(body as f64 / BYTES_A_SECOND)
    }

    /// Takes a token from the hedging budget. Returns false if the budget is exhausted.
    pub fn pay(&self) -> bool {
        let mut state = self.state();
        let may = state.reserve >= 1.0;
        state.reserve -= f64::from(u8::from(may));
        may
    }

    /// Refills the hedging budget after a response. A hedge that won gets its token refunded.
    pub fn earn(&self, was_second: bool) {
        let mut state = self.state();
        let share = if was_second { 1.0 } else { SHARE };
        state.reserve = (state.reserve + share).min(RESERVE);
    }
}
