//! Retry, failover and hedging policy, as a state machine without I/O.
//!
//! Every request handled here is safe to retry: it is a read, or each write in it has an
//! `Idempotency-Key`. All kinfold clients follow the same rules, which `docs/clients.md` describes.

use std::collections::VecDeque;
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::RETRY_AFTER;
use tokio::time::Instant;

use crate::client::is_from_starting_node;
use crate::endpoint_health::{EndpointHealth, RequestClass};
use crate::{ClientError, Reply};

/// Maximum number of attempts per request, including the first: more than the nodes that are likely
/// to fail at once, but few enough not to burden an overloaded cluster. Failed connections do not
/// count, except that a round in which every endpoint fails to connect counts as one attempt.
pub const MAX_TRIES: usize = 5;
/// The overall deadline of a call, as a multiple of the client's timeout.
pub(crate) const DEADLINE_TIMEOUT_MULTIPLE: u32 = 3;
/// Number of overload responses after which the client assumes that the entire cluster is
/// overloaded and backs off before each retry.
const CLUSTER_BUSY_THRESHOLD: usize = 2;
/// Initial retry backoff, added to any `Retry-After` delay. It doubles each time, so a few rounds
/// cover a node restart.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// Upper bound on a `Retry-After` delay, since a proxy may ask for an hour.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(5);
/// Interval between health probes while waiting for a long poll or a slow write.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of a health probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Health probe timeout during a single-item write. It is short because the caller is blocked, but
/// longer than typical process pauses.
pub(crate) const WRITE_PROBE_TIMEOUT: Duration = Duration::from_millis(20);

/// Returns true if the status depends on the item's current state. Such a response to an earlier
/// attempt does not predict the outcome of a later one.
fn is_state_dependent(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::NOT_FOUND
            | StatusCode::CONFLICT
            | StatusCode::PRECONDITION_FAILED
            | StatusCode::PRECONDITION_REQUIRED
    )
}

/// An attempt that got no response.
pub(crate) struct AttemptFailure {
    pub error: ClientError,
    /// Whether the node may have received the request.
    pub was_sent: bool,
}

/// The kind of message that an attempt sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptKind {
    Request,
    /// A `/healthz` request that checks whether the node is alive.
    HealthProbe,
}

/// The I/O that the retry state machine asks its driver to perform next.
pub(crate) struct RetryStep {
    /// The endpoint index and the kind of attempt to start, if any.
    pub send: Option<(usize, AttemptKind)>,
    /// How long to wait for the in-flight attempts: at this deadline, the caller must call
    /// `next_step` again.
    pub wait_until: Instant,
}

/// The properties of a request that affect retries and hedging.
#[derive(Clone, Copy)]
pub(crate) struct RequestProfile {
    pub kind: RequestClass,
    pub is_write: bool,
    /// Whether the request writes a single item.
    pub is_item_write: bool,
    /// Size of the request body.
    pub body_bytes: usize,
    /// The long-poll duration, or zero if the request is not a long poll.
    pub long_poll: Duration,
    /// Timeout per attempt.
    pub timeout: Duration,
    /// Whether to retry after 429, 502, 503 and 504 responses.
    pub retry_transient: bool,
}

struct Attempt {
    endpoint_index: usize,
    started_at: Instant,
    attempt_kind: AttemptKind,
    is_in_flight: bool,
    /// Whether the node may have received the request.
    was_sent: bool,
}

/// Retry and hedging state of one call.
pub(crate) struct RetryState<'s> {
    health: &'s EndpointHealth,
    profile: RequestProfile,
    deadline: Instant,
    attempts: Vec<Attempt>,
    /// Index of the latest attempt, while it is in flight.
    current_attempt: Option<usize>,
    /// Whether a health probe to the current attempt's node is outstanding.
    is_probing: bool,
    /// When to next probe, hedge or retry, unless an attempt's result arrives first.
    next_step_at: Instant,
    /// Endpoints not yet tried in the current round (one pass over all endpoints).
    untried_endpoints: VecDeque<usize>,
    /// Whether any endpoint received the request in the current pass over the endpoints. If none
    /// did, the whole pass counts as one attempt.
    was_sent_this_round: bool,
    attempt_count: usize,
    used_hedge_token: bool,
    busy_responses: usize,
    backoff: Duration,
    /// Whether a completed attempt of a write may have been applied.
    may_be_stored: bool,
    best_result: Option<Result<Reply, ClientError>>,
    /// Returns a random backoff factor between 0.5 and 1.
    jitter: fn() -> f64,
}

impl<'s> RetryState<'s> {
    pub fn new(
        health: &'s EndpointHealth,
        profile: RequestProfile,
        now: Instant,
        jitter: fn() -> f64,
    ) -> Self {
        let timeout_multiple = if profile.retry_transient { DEADLINE_TIMEOUT_MULTIPLE } else { 1 };
        RetryState {
            health,
            profile: RequestProfile { timeout: profile.timeout + profile.long_poll, ..profile },
            deadline: now + profile.timeout * timeout_multiple + profile.long_poll,
            attempts: Vec::new(),
            current_attempt: None,
            is_probing: false,
            next_step_at: now,
            untried_endpoints: VecDeque::new(),
            was_sent_this_round: false,
            attempt_count: 0,
            used_hedge_token: false,
            busy_responses: 0,
            backoff: INITIAL_BACKOFF,
            may_be_stored: false,
            best_result: None,
            jitter,
        }
    }

    /// Returns what to send next and how long to wait, or `None` once the deadline or the attempt
    /// limit is reached. `order` lists the endpoints for a new pass over all endpoints.
    pub fn next_step(
        &mut self,
        now: Instant,
        order: impl FnOnce() -> Vec<usize>,
    ) -> Option<RetryStep> {
        let mut send = None;
        if let Some(current_attempt) = self.current_attempt
            && now >= self.next_step_at
        {
            send = self.on_overdue(current_attempt, now);
        }
        if now >= self.deadline
            || (self.current_attempt.is_none() && self.attempt_count >= MAX_TRIES)
        {
            return None;
        }
        if self.current_attempt.is_none() && now >= self.next_step_at {
            if self.untried_endpoints.is_empty() {
                self.was_sent_this_round = false;
                self.untried_endpoints = order().into();
            }
            let endpoint_index = self.untried_endpoints.pop_front()?;
            self.current_attempt = Some(self.attempts.len());
            self.attempt_count += 1;
            self.start_attempt(endpoint_index, AttemptKind::Request, now);
            self.next_step_at = now + self.hedge_delay(endpoint_index);
            send = Some((endpoint_index, AttemptKind::Request));
        }
        let wait_until = self.next_step_at.min(self.deadline);
        Some(RetryStep { send, wait_until })
    }

    fn start_attempt(
        &mut self,
        endpoint_index: usize,
        attempt_kind: AttemptKind,
        started_at: Instant,
    ) {
        self.attempts.push(Attempt {
            endpoint_index,
            started_at,
            attempt_kind,
            is_in_flight: true,
            was_sent: true,
        });
    }

    /// Returns how long to wait for an endpoint before probing it or hedging the request.
    fn hedge_delay(&self, endpoint_index: usize) -> Duration {
        let RequestProfile { kind, timeout, is_write, .. } = self.profile;
        if self.health.endpoint_count() == 1 {
            return timeout;
        }
        // Data type operations and batches are expensive to execute twice, so wait longer for them.
        let is_costly_to_duplicate =
            is_write && matches!(kind, RequestClass::Operate | RequestClass::Bulk);
        if !self.profile.long_poll.is_zero() || is_costly_to_duplicate {
            return PROBE_INTERVAL;
        }
        let estimate = self.health.hedge_delay(endpoint_index, kind, self.profile.body_bytes);
        estimate.min(timeout)
    }

    /// Handles an overdue response by waiting longer, probing the node or failing over. Returns the
    /// health probe to send, if any.
    fn on_overdue(&mut self, current_attempt: usize, now: Instant) -> Option<(usize, AttemptKind)> {
        let Attempt { endpoint_index, started_at, .. } = self.attempts[current_attempt];
        let (elapsed, timeout) = (now - started_at, self.profile.timeout);
        let is_long_poll = !self.profile.long_poll.is_zero();
        let probe_timeout = match self.profile.kind {
            RequestClass::Write => WRITE_PROBE_TIMEOUT,
            _ => PROBE_TIMEOUT,
        };
        // For a write or long poll, keep waiting and probe the node instead of hedging, as long as
        // the node may be alive. A hedged write would execute twice, and nodes collapse the
        // duplicates only after later writes.
        let may_be_alive = !self.is_probing && !self.health.is_hung(endpoint_index, started_at);
        if (is_long_poll || self.profile.is_write) && elapsed < timeout && may_be_alive {
            let hedge_delay = self.hedge_delay(endpoint_index);
            if let Some(last_response) = self.health.last_response(endpoint_index)
                && last_response + hedge_delay > now
            {
                self.next_step_at = last_response + hedge_delay;
                return None;
            }
            self.start_attempt(endpoint_index, AttemptKind::HealthProbe, now);
            (self.is_probing, self.next_step_at) = (true, now + probe_timeout);
            return Some((endpoint_index, AttemptKind::HealthProbe));
        }
        let since = if self.is_probing { now - probe_timeout } else { started_at };
        let is_hung = self.health.record_timeout(endpoint_index, since, now)
            || (self.is_probing && is_long_poll);
        // Count the request as sent: a hung node has received the request and may still process it.
        self.was_sent_this_round = true;
        let has_attempts_left = self.attempt_count < MAX_TRIES;
        if elapsed >= timeout || (is_hung && has_attempts_left) {
            self.fail_over(now, None);
        } else if !self.untried_endpoints.is_empty()
            && has_attempts_left
            && self.health.try_take_hedge_token()
        {
            self.used_hedge_token = true;
            self.fail_over(now, None);
        } else {
            self.next_step_at = (now + self.hedge_delay(endpoint_index)).min(started_at + timeout);
        }
        None
    }

    /// Moves to the next endpoint. Backs off first if all endpoints have been tried or
    /// `retry_after` is set.
    fn fail_over(&mut self, now: Instant, retry_after: Option<Duration>) {
        (self.current_attempt, self.is_probing, self.next_step_at) = (None, false, now);
        if retry_after.is_some() || self.untried_endpoints.is_empty() {
            self.next_step_at +=
                retry_after.unwrap_or_default() + self.backoff.mul_f64((self.jitter)());
            self.backoff *= 2;
            self.untried_endpoints.clear();
            self.attempt_count += usize::from(!self.was_sent_this_round);
            if !self.profile.retry_transient {
                self.attempt_count = MAX_TRIES;
            }
        }
    }

    /// Handles the result of an attempt, given by its zero-based index. Returns true if the result
    /// is final.
    pub fn on_result(
        &mut self,
        attempt_index: usize,
        result: Result<Reply, AttemptFailure>,
        now: Instant,
    ) -> bool {
        self.attempts[attempt_index].is_in_flight = false;
        let Attempt { endpoint_index, started_at, attempt_kind, .. } = self.attempts[attempt_index];
        let is_latest_attempt = self.current_attempt == Some(attempt_index);
        match result {
            Ok(_) if attempt_kind == AttemptKind::HealthProbe => {
                self.health.record_response(endpoint_index, now, None);
                (self.is_probing, self.next_step_at) = (false, now + PROBE_INTERVAL);
                false
            }
            Err(_) if attempt_kind == AttemptKind::HealthProbe => false,
            Err(AttemptFailure { error, was_sent }) => {
                self.health.record_failure(endpoint_index, now);
                let is_final = matches!(error, ClientError::NoNode { .. });
                self.attempts[attempt_index].was_sent = was_sent;
                // Keep the most informative result: a response, then a failure after sending, then
                // a failure to connect.
                let is_more_informative = match &self.best_result {
                    Some(Ok(_)) => false,
                    Some(Err(_)) => was_sent || !self.may_be_stored,
                    None => true,
                };
                if is_final || is_more_informative {
                    self.best_result = Some(Err(error));
                }
                self.may_be_stored |= was_sent && self.profile.is_write;
                self.was_sent_this_round |= was_sent;
                self.attempt_count -= usize::from(!was_sent);
                if is_latest_attempt {
                    self.fail_over(now, None);
                }
                is_final
            }
            Ok(reply)
                if is_state_dependent(reply.status) && self.was_resent_after(attempt_index) =>
            {
                self.health.record_response(endpoint_index, now, None);
                false
            }
            Ok(reply) => {
                self.was_sent_this_round = true;
                let is_failure = self.profile.is_write && reply.status.as_u16() >= 400;
                self.may_be_stored |= is_failure && reply.problem().is_outcome_unknown();
                let has_other_node =
                    !self.untried_endpoints.is_empty() || self.has_request_in_flight();
                let is_transient = (self.profile.retry_transient && is_transient(reply.status))
                    || (is_from_starting_node(&reply) && has_other_node);
                let is_latency_sample = !is_transient && self.profile.long_poll.is_zero();
                let latency = is_latency_sample.then_some((self.profile.kind, now - started_at));
                self.health.record_response(endpoint_index, now, latency);
                if !is_transient {
                    self.health.refill_hedge_tokens(self.used_hedge_token && is_latest_attempt);
                    self.best_result = Some(Ok(reply));
                    return true;
                }
                // Count the response as a sign of cluster-wide overload, unless the node is merely
                // not ready.
                self.busy_responses += usize::from(reply.problem().code != "not_ready");
                if is_latest_attempt {
                    // Back off before failing over if another endpoint would not help: on a rate
                    // limit (which is cluster-wide), after repeated overload responses, or if no
                    // endpoint is left.
                    let is_cluster_wide = reply.status == StatusCode::TOO_MANY_REQUESTS
                        || self.busy_responses >= CLUSTER_BUSY_THRESHOLD
                        || self.untried_endpoints.is_empty();
                    self.fail_over(now, is_cluster_wide.then(|| retry_after_delay(&reply)));
                }
                self.best_result = Some(Ok(reply));
                false
            }
        }
    }

    /// Returns true if the request is a single-item write that was retried after the given attempt.
    fn was_resent_after(&self, attempt_index: usize) -> bool {
        let mut later_attempts = self.attempts[attempt_index + 1..].iter();
        self.profile.is_item_write
            && later_attempts
                .any(|other| other.was_sent && other.attempt_kind == AttemptKind::Request)
    }

    fn has_request_in_flight(&self) -> bool {
        let mut attempts = self.attempts.iter();
        attempts.any(|other| other.is_in_flight && other.attempt_kind == AttemptKind::Request)
    }

    /// Returns true if any attempt of a write may have been applied, regardless of the final
    /// result.
    pub fn may_be_stored(&self) -> bool {
        self.may_be_stored || (self.profile.is_write && self.has_request_in_flight())
    }

    /// Returns the most informative response or error, or `None` if the call timed out without one.
    pub fn result(self) -> Option<Result<Reply, ClientError>> {
        let is_timeout = self.has_request_in_flight() && !self.may_be_stored;
        let is_unreachable = matches!(self.best_result, Some(Err(ClientError::Unreachable { .. })));
        self.best_result.filter(|_| !(is_timeout && is_unreachable))
    }
}

/// Returns true if a retry, later or on another node, may succeed.
fn is_transient(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::TOO_MANY_REQUESTS
            | StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT
    )
}

/// Returns the response's `Retry-After` delay, capped at `MAX_RETRY_AFTER`, or zero if it has none.
fn retry_after_delay(reply: &Reply) -> Duration {
    let retry_after = reply.header(RETRY_AFTER.as_str());
    let retry_after = retry_after.and_then(|seconds| seconds.parse().ok());
    retry_after.map_or(Duration::ZERO, Duration::from_secs).min(MAX_RETRY_AFTER)
}
