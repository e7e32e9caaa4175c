//! Tracks endpoint latency and liveness to decide when to hedge a request.
//!
//! Guarantees: a hung node delays a request by only a few times its usual latency. A hedging budget
//! keeps the extra load small when the entire cluster is slow. A node that fails to reach a quorum
//! is demoted only if another node serves the same request.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::Problem;

/// Hedge delay before any latency has been measured. Allows for an intercontinental round trip with
/// TLS.
pub const INITIAL_HEDGE_DELAY: Duration = Duration::from_millis(100);
/// Transfer rate assumed when extending the hedge delay for a large request body, to allow for a
/// slow network or disk.
const ASSUMED_BYTES_PER_SECOND: f64 = 10e6;
/// Tokens added to the hedging budget per completed request; each hedged request costs one token.
/// This limits useless hedges to 10 % of requests.
pub const HEDGE_RATIO: f64 = 0.1;
/// Capacity of the hedging token bucket, for the burst when a node starts to hang. Once one hedge
/// succeeds, the node is known to be hung, and other requests fail over without a token.
pub const MAX_HEDGE_TOKENS: f64 = 10.0;
/// Minimum time for which a demoted endpoint is tried last. An isolated node reports ready until it
/// detects that its peers are unreachable, and a needless demotion costs only one forwarding hop.
pub const MIN_DEMOTION: Duration = Duration::from_secs(10);

/// The indices of the endpoints that failed to reach a quorum for one request.
pub type QuorumFailures = BTreeSet<usize>;

/// Classes of requests with similar latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestClass {
    /// A read of a single item.
    Read,
    /// A write of a single item.
    Write,
    /// A data type operation on a single item. Other nodes forward it to the item's first primary.
    Operate,
    /// A request for many items, or one that is not about items.
    Bulk,
    /// A change to a table definition, which waits for all nodes.
    TableAdmin,
}

impl RequestClass {
    const COUNT: usize = 5;

    /// Returns the minimum hedge delay. It allows for brief process pauses and for the varying size
    /// of bulk requests.
    fn min_hedge_delay(self) -> Duration {
        match self {
            RequestClass::Bulk => Duration::from_millis(500),
            RequestClass::TableAdmin => Duration::from_secs(10),
            _ => Duration::from_millis(5),
        }
    }
}

/// Smoothed latency and deviation in seconds, computed like TCP's RTT estimate (RFC 6298).
#[derive(Clone, Copy, Default)]
struct LatencyEstimator {
    mean: f64,
    deviation: f64,
}

impl LatencyEstimator {
    fn add_sample(&mut self, seconds: f64) {
        if self.mean == 0.0 {
            (self.mean, self.deviation) = (seconds, seconds / 2.0);
            return;
        }
        // Clamp outliers, which are poor predictors of the next latency.
        let cap = (2.0 * self.upper_bound_secs()).max(INITIAL_HEDGE_DELAY.as_secs_f64());
        let error = seconds.min(cap) - self.mean;
        self.deviation += (error.abs() - self.deviation) / 4.0;
        self.mean += error / 8.0;
    }

    fn hedge_delay(&self) -> Duration {
        if self.mean == 0.0 {
            return INITIAL_HEDGE_DELAY;
        }
        Duration::from_secs_f64(self.upper_bound_secs())
    }

    fn upper_bound_secs(&self) -> f64 {
        self.mean + 4.0 * self.deviation
    }
}

/// Liveness and latency estimates of one endpoint.
#[derive(Clone, Copy, Default)]
struct EndpointStatus {
    /// Time of the endpoint's latest response.
    last_response: Option<Instant>,
    /// When the endpoint stopped responding, if it is suspected to be down. A suspected endpoint is
    /// tried last until it responds again.
    suspected_since: Option<Instant>,
    /// When the endpoint last failed to reach a quorum that another one reached. While this is set,
    /// only suspected endpoints are tried later.
    demoted_at: Option<Instant>,
    latency_estimates: [LatencyEstimator; RequestClass::COUNT],
}

struct HealthState {
    endpoints: Vec<EndpointStatus>,
    /// Time of the latest response from any endpoint.
    last_response: Option<Instant>,
    hedge_tokens: f64,
}

/// Liveness, latency estimates and the hedging budget of a client's endpoints, by endpoint index.
pub struct EndpointHealth(Mutex<HealthState>);

impl EndpointHealth {
    pub fn new(endpoints: usize) -> Self {
        EndpointHealth(Mutex::new(HealthState {
            endpoints: vec![EndpointStatus::default(); endpoints],
            last_response: None,
            hedge_tokens: MAX_HEDGE_TOKENS,
        }))
    }

    fn state(&self) -> MutexGuard<'_, HealthState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Marks an endpoint as alive and records the latency sample, if there is one.
    pub fn record_response(
        &self,
        endpoint_index: usize,
        now: Instant,
        latency: Option<(RequestClass, Duration)>,
    ) {
        let mut state = self.state();
        state.last_response = Some(now);
        let status = &mut state.endpoints[endpoint_index];
        (status.last_response, status.suspected_since) = (Some(now), None);
        if let Some((request_class, latency)) = latency {
            status.latency_estimates[request_class as usize].add_sample(latency.as_secs_f64());
        }
    }

    /// Records an endpoint's response to one request. `quorum_failures` collects the endpoints that
    /// failed to reach a quorum for that request, which are demoted if another endpoint serves it.
    pub fn record_outcome(
        &self,
        quorum_failures: &mut QuorumFailures,
        endpoint_index: usize,
        problem: Option<&Problem>,
        now: Instant,
    ) {
        if problem.is_some_and(|problem| problem.code == "quorum_unmet") {
            quorum_failures.insert(endpoint_index);
            return;
        }
        let is_served = problem.is_none_or(|problem| problem.status < 500 && problem.status != 429);
        // If this endpoint failed too, the quorum was unavailable to it as well.
        if is_served && !quorum_failures.contains(&endpoint_index) {
            for failed_index in quorum_failures.iter() {
                self.state().endpoints[*failed_index].demoted_at = Some(now);
            }
        }
    }

    /// Returns when the endpoint was demoted, or `None` if it is not demoted.
    pub fn demoted_at(&self, endpoint_index: usize) -> Option<Instant> {
        self.state().endpoints[endpoint_index].demoted_at
    }

    /// Returns true if any endpoint is demoted.
    pub fn is_any_demoted(&self) -> bool {
        self.state().endpoints.iter().any(|status| status.demoted_at.is_some())
    }

    /// Ends the demotion that began at `demoted_at`, unless the endpoint was demoted again since.
    pub fn restore(&self, endpoint_index: usize, demoted_at: Instant) {
        self.state().endpoints[endpoint_index].demoted_at.take_if(|latest| *latest == demoted_at);
    }

    /// Marks an endpoint as suspected after a connection failure or timeout.
    pub fn record_failure(&self, endpoint_index: usize, now: Instant) {
        let suspected_since = &mut self.state().endpoints[endpoint_index].suspected_since;
        *suspected_since = suspected_since.or(Some(now));
    }

    /// Marks an endpoint as suspected if it has not responded to anything after `since`. Returns
    /// true if it is known to be hung.
    pub fn record_timeout(&self, endpoint_index: usize, since: Instant, now: Instant) -> bool {
        let mut state = self.state();
        let status = &mut state.endpoints[endpoint_index];
        if status.last_response <= Some(since) {
            status.suspected_since = status.suspected_since.or(Some(now));
        }
        drop(state);
        self.is_hung(endpoint_index, since)
    }

    /// Returns true if the endpoint appears hung: it is suspected to be down, it has not responded
    /// after `since`, and another endpoint has responded since the suspicion began.
    pub fn is_hung(&self, endpoint_index: usize, since: Instant) -> bool {
        let state = self.state();
        let status = &state.endpoints[endpoint_index];
        // If the endpoint has responded to another request meanwhile, it is alive and only this
        // request is slow.
        let no_response_since = status.last_response <= Some(since);
        no_response_since
            && status.suspected_since.is_some()
            && state.last_response > status.suspected_since
    }

    /// Returns the number of endpoints.
    pub fn endpoint_count(&self) -> usize {
        self.state().endpoints.len()
    }

    /// Returns the time of an endpoint's latest response, or `None` if it has never responded.
    pub fn last_response(&self, endpoint_index: usize) -> Option<Instant> {
        self.state().endpoints[endpoint_index].last_response
    }

    /// Returns true if the endpoint is suspected to be down and should be tried last.
    pub fn is_suspected(&self, endpoint_index: usize) -> bool {
        self.state().endpoints[endpoint_index].suspected_since.is_some()
    }

    /// Returns true if any endpoint is suspected to be down.
    pub fn is_any_suspected(&self) -> bool {
        let state = self.state();
        state.endpoints.iter().any(|status| status.suspected_since.is_some())
    }

    /// Returns how long to wait for an endpoint's response before hedging the request.
    pub fn hedge_delay(
        &self,
        endpoint_index: usize,
        request_class: RequestClass,
        body_bytes: usize,
    ) -> Duration {
        let estimate = self.state().endpoints[endpoint_index].latency_estimates
            [request_class as usize]
            .hedge_delay();
        estimate.max(request_class.min_hedge_delay())
            + Duration::from_secs_f64(body_bytes as f64 / ASSUMED_BYTES_PER_SECOND)
    }

    /// Takes a token from the hedging budget. Returns false if the budget is exhausted.
    pub fn try_take_hedge_token(&self) -> bool {
        let mut state = self.state();
        let has_token = state.hedge_tokens >= 1.0;
        state.hedge_tokens -= f64::from(u8::from(has_token));
        has_token
    }

    /// Refills the hedging budget after a response. A hedge that won gets its token refunded.
    pub fn refill_hedge_tokens(&self, hedge_won: bool) {
        let mut state = self.state();
        let refill = if hedge_won { 1.0 } else { HEDGE_RATIO };
        state.hedge_tokens = (state.hedge_tokens + refill).min(MAX_HEDGE_TOKENS);
    }
}
