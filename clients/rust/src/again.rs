//! Drives the [`RetryState`] state machine: sends the attempts, hedged requests and health probes
//! that it asks for.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use tokio::time::{Instant, sleep_until, timeout_at};

use crate::call::fresh_key;
use crate::client::{Attempt, exchange, is_of_node};
use crate::cluster_time::Attempts;
use crate::delivery::{About, Delivery, Loss, What};
use crate::headers::IDEMPOTENCY_KEY;
use crate::request::Named;
use crate::{Client, ClientError, Reply, Request, wall};

type Flight<'f> = Pin<Box<dyn Future<Output = Result<Reply, Loss>> + Send + 'f>>;

/// The in-flight attempts of one call. Dropping this cancels them.
#[derive(Default)]
struct Flights<'f>(Vec<Option<Flight<'f>>>);

impl Flights<'_> {
    /// Waits for an attempt to complete and returns its index and result, or `None` at the
    /// deadline.
    async fn land(&mut self, until: Instant) -> Option<(usize, Result<Reply, Loss>)> {
        if self.0.iter().all(Option::is_none) {
            sleep_until(until).await;
            return None;
        }
        let first = poll_fn(|context| {
            for (number, slot) in self.0.iter_mut().enumerate() {
                if let Some(flight) = slot
                    && let Poll::Ready(said) = flight.as_mut().poll(context)
                {
                    *slot = None;
                    return Poll::Ready((number, said));
                }
            }
            Poll::Pending
        });
        timeout_at(until, first).await.ok()
    }
}

/// Final result of a call after all its attempts.
pub(crate) struct Delivered {
    pub answer: Result<Reply, ClientError>,
    /// Whether any attempt of a write may have been applied, even if `result` is an error.
    pub may_be_stored: bool,
}

impl Client {
    /// Sends a request and retries transient failures. The request must be idempotent, such as a
    /// read or a write with an `Idempotency-Key`.
    pub(crate) async fn send_until_final(&self, request: &Request) -> Result<Reply, ClientError> {
        self.deliver(request, true).await.answer
    }

    /// Adds a new idempotency key to a single-item write and sends it with retries, like a typed
    /// call. The request must not already have an idempotency key.
    pub async fn send_write(&self, request: Request) -> Result<Reply, ClientError> {
        let mut request = request.header(IDEMPOTENCY_KEY, &fresh_key())?;
        request.named = Named::Anew;
        self.send_until_final(&request).await
    }

    /// Sends a request with failover and hedging. If `retry_transient` is set, also retries after
    /// 429, 502, 503 and 504 responses.
    pub(crate) async fn deliver(&self, request: &Request, repeats: bool) -> Delivered {
        // Reject an invalid request up front, so that it does not count as an endpoint failure.
        if let Err(error) = self.build(request) {
            return Delivered { answer: Err(error), may_be_stored: false };
        }
        let inner = &*self.inner;
        let about = About {
            kind: request.kind(),
            is_write: !request.is_read(),
            is_of_item: request.named != Named::No,
            body: request.body.len(),
            wait: request.wait(),
            timeout: inner.timeout,
            repeats,
        };
        let look = Request::get("/healthz");
        let attempts = Attempts::new(wall::moment());
        let attempts = (request.named == Named::Anew).then_some(&attempts);
        let mut delivery = Delivery::new(&inner.standing, about, Instant::now(), jitter);
        let mut flights = Flights::default();
        let mut asked = Vec::new();
        self.learn_if_due();
        while let Some(step) = delivery.next(Instant::now(), || self.order(request)) {
            if let Some((place, what)) = step.send {
                let (sent, attempts) = match what {
                    What::Request => (request, attempts),
                    What::Look => (&look, None),
                };
                asked.push(place);
                let flight = self.send_to(place, sent, attempts);
                flights.0.push(Some(Box::pin(flight)));
            }
            let Some((attempt, said)) = flights.land(step.until).await else {
                continue;
            };
            let place = said.is_ok().then_some(asked[attempt]);
            if delivery.take(attempt, said, Instant::now()) {
                place.into_iter().for_each(|place| self.prefer(place));
                break;
            }
        }
        let may_be_stored = delivery.may_be_stored();
        let answer = delivery.result().unwrap_or_else(|| {
            let last = asked.last().copied().unwrap_or_default();
            Err(ClientError::TimedOut {
                endpoint: inner.endpoints[last].url.clone(),
                after: inner.timeout,
            })
        });
        Delivered { answer, may_be_stored }
    }

    /// Sends one attempt to one endpoint. If `attempts` is given, adds the attempt number and
    /// first-sent time as headers.
    pub(crate) async fn send_to(
        &self,
        place: usize,
        request: &Request,
        attempts: Option<&Attempts>,
    ) -> Result<Reply, Loss> {
        let endpoint = &self.inner.endpoints[place];
        let lost = |error| Loss { error, was_sent: true };
        loop {
            let mut message = self.build(request).map_err(lost)?;
            endpoint.address(&mut message, &request.path).map_err(lost)?;
            let time = &self.inner.time;
            if let Some(attempts) = attempts {
                attempts.count(time, place, wall::moment(), message.headers_mut());
            }
            return match exchange(endpoint, message).await {
                Ok(reply) if !is_of_node(&reply) => {
                    Err(lost(ClientError::NoNode { endpoint: endpoint.url.clone() }))
                }
                Ok(reply) => {
                    time.hear(place, &reply.headers, wall::moment);
                    Ok(reply)
                }
                // A pooled connection was closed while idle, and the others probably were too.
                // Reconnect without marking the node as failed.
                Err(Attempt::Stale(_)) => {
                    endpoint.forget();
                    continue;
                }
                Err(Attempt::Failed(error)) => Err(lost(error)),
                Err(Attempt::NotSent(source, _)) => {
                    attempts.into_iter().for_each(Attempts::was_not_sent);
                    Err(Loss { error: self.unreachable(Some(source)), was_sent: false })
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
    getrandom::fill(&mut bytes).ok();
    f64::from(u32::from_ne_bytes(bytes)) / f64::from(u32::MAX)
}
