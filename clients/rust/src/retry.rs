//! Drives the [`RetryState`] state machine: sends the attempts, hedged requests and health probes
//! that it asks for.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use tokio::time::{Instant, sleep_until, timeout_at};

use crate::call::new_idempotency_key;
use crate::client::{SendError, is_from_node, round_trip};
use crate::cluster_time::AttemptCounter;
use crate::endpoint_health::QuorumFailures;
use crate::headers::IDEMPOTENCY_KEY;
use crate::request::IdempotencyKeySource;
use crate::retry_policy::{AttemptFailure, AttemptKind, RequestProfile, RetryState};
use crate::{Client, ClientError, Reply, Request, simulated, wall_clock};

type AttemptFuture<'f> = Pin<Box<dyn Future<Output = Result<Reply, AttemptFailure>> + Send + 'f>>;

/// The in-flight attempts of one call. Dropping this cancels them.
#[derive(Default)]
struct InFlightAttempts<'f>(Vec<Option<AttemptFuture<'f>>>);

impl InFlightAttempts<'_> {
    /// Waits for an attempt to complete and returns its index and result, or `None` at the
    /// deadline.
    async fn next_completed(
        &mut self,
        deadline: Instant,
    ) -> Option<(usize, Result<Reply, AttemptFailure>)> {
        if self.0.iter().all(Option::is_none) {
            sleep_until(deadline).await;
            return None;
        }
        let first_completion = poll_fn(|context| {
            for (attempt_index, slot) in self.0.iter_mut().enumerate() {
                if let Some(future) = slot
                    && let Poll::Ready(result) = future.as_mut().poll(context)
                {
                    *slot = None;
                    return Poll::Ready((attempt_index, result));
                }
            }
            Poll::Pending
        });
        timeout_at(deadline, first_completion).await.ok()
    }
}

/// Final result of a call after all its attempts.
pub(crate) struct CallOutcome {
    pub result: Result<Reply, ClientError>,
    /// Whether any attempt of a write may have been applied, even if `result` is an error.
    pub may_be_stored: bool,
    /// Index of the endpoint that sent the final response, or `None` if no response was final.
    pub served_by: Option<usize>,
}

impl Client {
    /// Sends a request and retries transient failures. The request must be idempotent, such as a
    /// read or a write with an `Idempotency-Key`.
    pub(crate) async fn send_with_retries(&self, request: &Request) -> Result<Reply, ClientError> {
        self.run_attempts(request, true).await.result
    }

    /// Adds a new idempotency key to a single-item write and sends it with retries, like a typed
    /// call. The request must not already have an idempotency key.
    pub async fn send_write(&self, request: Request) -> Result<Reply, ClientError> {
        let mut request = request.header(IDEMPOTENCY_KEY, &new_idempotency_key())?;
        request.key_source = IdempotencyKeySource::Generated;
        self.send_with_retries(&request).await
    }

    /// Sends a request with failover and hedging. If `retry_transient` is set, also retries after
    /// 429, 502, 503 and 504 responses.
    pub(crate) async fn run_attempts(
        &self,
        request: &Request,
        retry_transient: bool,
    ) -> CallOutcome {
        // Reject an invalid request up front, so that it does not count as an endpoint failure.
        if let Err(error) = self.build_http_request(request) {
            return CallOutcome { result: Err(error), may_be_stored: false, served_by: None };
        }
        let inner = &*self.inner;
        let profile = RequestProfile {
            kind: request.request_class(),
            is_write: !request.is_read(),
            is_item_write: request.key_source != IdempotencyKeySource::Unset,
            body_bytes: request.body.len(),
            long_poll: request.long_poll_duration(),
            timeout: inner.timeout,
            retry_transient,
        };
        let health_probe = Request::get("/healthz");
        let attempts = AttemptCounter::new(wall_clock::read_clocks());
        let attempts = (request.key_source == IdempotencyKeySource::Generated).then_some(&attempts);
        let mut retry_state = RetryState::new(&inner.health, profile, Instant::now(), jitter);
        let mut in_flight = InFlightAttempts::default();
        let mut attempt_endpoints = Vec::new();
        let (mut quorum_failures, mut served_by) = (QuorumFailures::new(), None);
        self.refresh_ring_if_due();
        while let Some(step) =
            retry_state.next_step(Instant::now(), || self.endpoint_order(request, &quorum_failures))
        {
            if let Some((endpoint_index, attempt_kind)) = step.send {
                let (outgoing_request, attempts) = match attempt_kind {
                    AttemptKind::Request => (request, attempts),
                    AttemptKind::HealthProbe => (&health_probe, None),
                };
                attempt_endpoints.push((endpoint_index, attempt_kind));
                let future = self.send_to(endpoint_index, outgoing_request, attempts);
                in_flight.0.push(Some(Box::pin(future)));
            }
            let Some((attempt_index, result)) = in_flight.next_completed(step.wait_until).await
            else {
                continue;
            };
            let ((endpoint_index, attempt_kind), now) =
                (attempt_endpoints[attempt_index], Instant::now());
            if let (Ok(reply), AttemptKind::Request) = (&result, attempt_kind) {
                let problem = (reply.status.as_u16() >= 429).then(|| reply.problem());
                inner.health.record_outcome(
                    &mut quorum_failures,
                    endpoint_index,
                    problem.as_ref(),
                    now,
                );
            }
            let is_response = result.is_ok();
            if retry_state.on_result(attempt_index, result, now) {
                if is_response {
                    self.set_preferred_endpoint(endpoint_index);
                    if let Some(table) = &request.feed_table {
                        inner.feed_endpoints.set(table, endpoint_index);
                    }
                    served_by = Some(endpoint_index);
                }
                break;
            }
        }
        let may_be_stored = retry_state.may_be_stored();
        let result = retry_state.result().unwrap_or_else(|| {
            let last_endpoint_index = attempt_endpoints.last().map_or(0, |(index, _)| *index);
            Err(ClientError::TimedOut {
                endpoint: inner.endpoints[last_endpoint_index].url.clone(),
                after: inner.timeout,
            })
        });
        CallOutcome { result, may_be_stored, served_by }
    }

    /// Sends one attempt to one endpoint. If `attempts` is given, adds the attempt number and
    /// first-sent time as headers.
    pub(crate) async fn send_to(
        &self,
        endpoint_index: usize,
        request: &Request,
        attempts: Option<&AttemptCounter>,
    ) -> Result<Reply, AttemptFailure> {
        let endpoint = &self.inner.endpoints[endpoint_index];
        let failure = |error| AttemptFailure { error, was_sent: true };
        loop {
            let mut message = self.build_http_request(request).map_err(failure)?;
            endpoint.prepare_request(&mut message, &request.path).map_err(failure)?;
            let time = &self.inner.cluster_time;
            if let Some(attempts) = attempts {
                attempts.add_headers(time, wall_clock::read_clocks(), message.headers_mut());
            }
            return match round_trip(endpoint, message).await {
                Ok(reply) if !is_from_node(&reply) => {
                    Err(failure(ClientError::NoNode { endpoint: endpoint.url.clone() }))
                }
                Ok(reply) => {
                    time.observe(endpoint_index, &reply.headers, wall_clock::read_clocks);
                    Ok(reply)
                }
                // Clear the pool and retry without marking the node as failed: one pooled
                // connection was closed while idle, so the others probably were too.
                Err(SendError::StaleConnection(_)) => {
                    endpoint.clear_pool();
                    continue;
                }
                Err(SendError::Failed(error)) => Err(failure(error)),
                Err(SendError::NotSent(source, _)) => {
                    attempts.into_iter().for_each(AttemptCounter::undo_attempt);
                    Err(AttemptFailure {
                        error: self.unreachable_error(Some(source)),
                        was_sent: false,
                    })
                }
            };
        }
    }
}

/// Returns a random backoff factor between 0.5 and 1, so that clients do not retry in lockstep.
fn jitter() -> f64 {
    0.5 + random() / 2.0
}

/// Returns a random number between 0 and 1.
pub(crate) fn random() -> f64 {
    let mut bytes = [0; 4];
    // Ignore errors: without entropy, retries merely lose their jitter.
    simulated::fill_random(&mut bytes).ok();
    f64::from(u32::from_ne_bytes(bytes)) / f64::from(u32::MAX)
}
