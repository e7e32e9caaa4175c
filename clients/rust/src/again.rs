//! Carries out a [`Delivery`]: sends requests, and repeats those that may be sent twice.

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

/// The attempts of a call. Attempts that are still under way when the call ends are cancelled.
#[derive(Default)]
struct Flights<'f>(Vec<Option<Flight<'f>>>);

impl Flights<'_> {
    /// Waits until this time for the first attempt that gives a result.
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

/// The result of a delivery.
pub(crate) struct Delivered {
    pub answer: Result<Reply, ClientError>,
    /// Whether an attempt of a write may have been stored, whatever the answer says.
    pub may_be_stored: bool,
}

impl Client {
    /// Sends a request until its answer is final. The request is a read, or a write with an
    /// `Idempotency-Key`: however often it arrives, it is done once.
    pub(crate) async fn send_until_final(&self, request: &Request) -> Result<Reply, ClientError> {
        self.deliver(request, true).await.answer
    }

    /// Sends a write of one item under a new idempotency key, and repeats it until its answer is
    /// final, as calls on tables do. The request has no such key yet.
    pub async fn send_write(&self, request: Request) -> Result<Reply, ClientError> {
        let mut request = request.header(IDEMPOTENCY_KEY, &fresh_key())?;
        request.named = Named::Anew;
        self.send_until_final(&request).await
    }

    /// Sends a request until its answer is final. `repeats` says whether it is also repeated when a
    /// node is busy.
    pub(crate) async fn deliver(&self, request: &Request, repeats: bool) -> Delivered {
        // A request that cannot be built is the caller's mistake, and no node's fault.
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

    /// Sends a request to one endpoint, once, and tells it which attempt this is.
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
                // The connection was closed while it was idle, and the others may have been, too.
                // This says nothing about the node.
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

/// A random factor between a half and one, so that clients that were refused together do not come
/// back together.
fn jitter() -> f64 {
    0.5 + random() / 2.0
}

/// A random number between zero and one.
pub(crate) fn random() -> f64 {
    let mut bytes = [0; 4];
    // Without random bytes, clients that were refused together do come back together.
    getrandom::fill(&mut bytes).ok();
    f64::from(u32::from_ne_bytes(bytes)) / f64::from(u32::MAX)
}
